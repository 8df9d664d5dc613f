"""Creates tasks in the slots that this node holds."""

from typing import Any

import msgspec

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import TERMINAL, ProblemItem
from node.clock import wall_ms
from node.core import user_facts
from node.core.task_view import TaskReader
from node.core.user_facts import FactOf, Origin, Submission
from node.problems import Refused, refuse
from node.services.tasks.group_commit import SINCE
from node.services.tasks.read import TaskReads, plain
from node.services.tasks.write import TaskWrites, require_disks, run_name
from node.spec.effective import decode_spec
from node.spec.problems import differences, shown
from sharding.ids import TaskId, batch_name
from sharding.slots import task_digest
from state.entries import Batch
from state.ledger import Ledger


class Submits:
    """Arguments and answers are plain data: other nodes call this."""

    def __init__(self, reads: TaskReads, writes: TaskWrites) -> None:
        self.core, self.reads, self.writes = writes.core, reads, writes

    async def submit(self, arguments: dict[str, Any]) -> Any:
        """Create all groups of tasks in one slot, or none. Repeating the request changes nothing.

        Returns `{created, level, tasks}`: the number of disks, and the task of each group that is a single task.
        With `each`, it returns all tasks of larger groups too.
        """
        self.writes.check_intake()
        submissions = msgspec.convert(arguments["submissions"], list[Submission], builtin_types=(bytes,))
        slot, facts, new, created = submissions[0].slot, list[FactOf](), list[Submission](), False
        for submission in submissions:
            self.writes.driver.compactor.unarchive(slot, submission.batch)
            ledger = self.core.replicator.ledger(slot)
            entry = ledger.batches.get(submission.batch)
            if entry is not None and entry.parts:
                back, wishes = self._again(ledger, entry, submission, arguments)
                created, facts = created or back, facts + wishes
            else:
                new.append(submission)
                facts += self._facts_of(submission, arguments)
        level = await self._write(submissions, facts, arguments["durability"])
        for submission in new:
            entry = ledger.batches.get(submission.batch)
            if entry is not None and entry.content != submission.content:
                raise _outrun(submission)
        told = [one for one in submissions if len(one.ids) == 1 or arguments.get("each")]
        tasks = [plain(self.reads.known(task).task()) for one in told for task in one.ids]
        return {"created": created or bool(new), "level": level, "tasks": tasks}

    async def submitted(self, arguments: dict[str, Any]) -> Any:
        """The answer of `submit` for one task of a resent batch. Raises Refused 404 if the task is unknown."""
        reader = self.reads.known(arguments["id"])
        if reader.raw != arguments["spec"]:
            raise _key_reused()
        task = plain(reader.task())
        level = await self._disks(reader.id.slot, [arguments["id"]], arguments["durability"])
        return {"created": False, "level": level, "tasks": [task]}

    async def stored(self, arguments: dict[str, Any]) -> bool:
        """Returns once this disk has the tasks. Raises Refused if one of them is unknown, or the write fails."""
        for task in arguments["ids"]:
            self.reads.known(task)
        await self.writes.write(arguments["slot"], [])  # it is durable only after all earlier writes
        return True

    async def _write(self, submissions: list[Submission], facts: list[FactOf], durability: int | None) -> int:
        """The number of disks that have the tasks. No facts means that the tasks already existed."""
        slot = submissions[0].slot
        if facts:
            return await self.writes.write(slot, facts, durability=durability)
        return await self._disks(slot, [submission.ids[-1] for submission in submissions], durability)

    async def _disks(self, slot: int, ids: list[str], durability: int | None) -> int:
        """The number of disks that have these known tasks. Their first request may still wait for its disks."""
        await self.writes.write(slot, [])
        peers = [] if durability == 1 else self.core.replicator.peers(slot)
        if any(self.core.protocol_of(peer) < SINCE for peer in peers):
            return 2  # such a replica cannot be asked
        answers = await self.writes.driver.rpc.call_all(peers, "stored", {"slot": slot, "ids": ids})
        return require_disks(1 + any(answers.values()), durability)

    def _facts_of(self, submission: Submission, arguments: dict[str, Any]) -> list[FactOf]:
        """The facts that create the tasks."""
        self._check_name(submission, arguments["tenant"])
        origin = Origin(
            node=arguments["origin"],
            writer=self.core.writer,
            roots=arguments["roots"],
            slots=self.core.config.slots,
        )
        return user_facts.submit_facts(
            submission, origin, tenant=arguments["tenant"], key=arguments["key"], now_ms=wall_ms()
        )

    def _check_name(self, submission: Submission, tenant: str) -> None:
        """A name stands for one task, or for the tasks of its `sinks`. Raises Refused if it would stand for both."""
        if submission.name is None:
            return
        slot, (name, several, _) = submission.slot, submission.name.partition(".")
        if several:
            self.writes.driver.compactor.unarchive(slot, batch_name(task_digest(tenant, name)))
        prefix = f"{name}."
        for batch, entry in self.core.replicator.ledger(slot).batches.items():
            taken = entry.name == name if several else (entry.name or "").startswith(prefix)
            if taken and entry.tenant == tenant and not self._reader(slot, batch).desired.deleted:
                raise name_taken(name, several=bool(several))

    def _reader(self, slot: int, batch: str) -> TaskReader:
        return TaskReader(self.core, TaskId(slot, batch, 0), wall_ms())

    def _again(
        self, ledger: Ledger, entry: Batch, submission: Submission, arguments: dict[str, Any]
    ) -> tuple[bool, list[FactOf]]:
        """The batch exists: this is the same request again, or a named task that is submitted once more.

        Returns whether the task comes back after it was deleted, and the facts to write.
        """
        key = arguments["key"]
        if submission.name is None:
            if entry.content != submission.content:
                raise _outrun(submission)
            return False, []
        reader = self._reader(submission.slot, submission.batch)
        repeated = entry.key == key or user_facts.already_requested(entry, "run", key, [0])
        spec = reader.effective.spec if repeated else reader.effective.current
        submitted, deleted = decode_spec(submission.specs[0]), reader.desired.deleted
        if not deleted and without_range(spec) != without_range(submitted):
            raise _differs(submission, spec, submitted)
        if repeated and deleted:
            # The request was delayed: a node that was frozen still answers what it had received.
            detail = (
                f"task {submission.name}, created by this request (Idempotency-Key), has since been deleted"
            )
            raise refuse(409, "deleted", f"{detail}; to create it again, use another key")
        force = arguments["force"]
        anew = spec.mode == "incremental" and not deleted and force
        if repeated or (not deleted and goes_on(spec, reader.state()[0], force=force)):
            return False, []

        def wish(kind: str, values: dict[str, Any], run: str = "") -> FactOf:
            return self.writes.wish(ledger, submission.batch, 0, kind, key, values, run)

        facts = []
        if deleted:
            self._check_name(submission, arguments["tenant"])
            facts += [
                wish("undelete", {}),
                wish("replace", {"spec": submission.specs[0], "generation": 1}),
            ]
        elif anew or spec.range != submitted.range:
            facts.append(wish("replace", {"spec": submission.specs[0], "generation": int(anew)}))
        facts.append(wish("run", {"force": True} if force else {}, run_name("submit", reader, key)))
        return deleted, facts


def _outrun(submission: Submission) -> Refused:
    """Another request took the key or the name. If two replicas accept one each at the same moment, each learns of the
    other while it waits for the second disk. If it learns of it later, the task's `warnings` say so.
    """
    if submission.name is None:
        return _key_reused()
    detail = f"task {submission.name} was submitted with another spec at the same time; read it, and change it with PUT"
    return refuse(409, "other-spec", detail)


def _key_reused() -> Refused:
    return refuse(409, "key-reused", "this Idempotency-Key was used for another request; use a new key")


def name_taken(name: str, *, several: bool) -> Refused:
    """`several`: the new task has `sinks`, and the existing one does not."""
    detail = f"task {name} exists, with {'one sink' if several else 'several sinks'}"
    remedy = f"use another name, or `collect delete {name}` first, which keeps its rows"
    return refuse(409, "name-taken", f"{detail}; {remedy}")


def goes_on(spec: TaskSpec, state: str, *, force: bool) -> bool:
    """Whether a resubmitted task needs no new run, because it collects new data automatically."""
    return spec.mode == "incremental" and not force and state not in TERMINAL


def without_range(spec: TaskSpec) -> dict[str, Any]:
    """The spec for comparison: the same name with another range is the same task."""
    fields: dict[str, Any] = msgspec.to_builtins(spec)
    if spec.range is not None:
        fields["range"] = spec.range.field
    return fields


def _differs(submission: Submission, spec: TaskSpec, submitted: TaskSpec) -> Refused:
    found = differences(msgspec.to_builtins(spec), msgspec.to_builtins(submitted))
    errors = [
        ProblemItem(pointer=pointer, message=f"the task has {_text(now)}", value=shown(wanted))
        for pointer, (now, wanted) in found.items()
    ]
    remedy = "`collect apply FILE` changes the task, as does PUT"
    detail = f"task {submission.name} exists with another spec; {remedy}"
    return refuse(409, "other-spec", detail, errors=errors)


def _text(value: Any) -> str:
    if value is None:
        return "nothing here"
    return "another value" if (told := shown(value)) is None else msgspec.json.encode(told).decode()
