"""Which replica answers a request about tasks. Any node takes any request.

A write goes to this node if it is a replica of the task's slot, else to the steward, else to the other replicas one
after the other. A read goes to the steward, or to a copy in this region. If the first node does not know the task, all
others are asked at once: a replica may have heard of it already.
"""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import (
    TERMINAL,
    Coverage,
    ErrorEntry,
    LogEntry,
    ProblemItem,
    ResultPage,
    Run,
    Shard,
    Task,
    TaskExplanation,
    is_selected,
)
from gossip.identity import NodeId
from node.core import user_facts
from node.core.user_facts import Submission
from node.problems import Refused, refuse
from node.runtime.calls import NoAnswer, Operation, Routes, at_once
from node.runtime.quotas import over_quota
from node.service import Host
from node.services.tasks.control import Controls
from node.services.tasks.export import Exporter, exported
from node.services.tasks.group_commit import SINCE, GroupCommit, Terms, may_join, member_of
from node.services.tasks.home_region import HomeRegions, LatencyProbe, NearestRegions
from node.services.tasks.order import ordered
from node.services.tasks.read import TaskReads, why
from node.services.tasks.roots import TaskRoots
from node.services.tasks.submit import Submits
from node.services.tasks.write import TaskWrites
from node.spec.check import Checked, Precedent, SpecChecker
from node.spec.effective import remember
from sharding.ids import TaskId, parse
from sharding.slots import region_of, shown

CALL_TIMEOUT = 3.0
"""Seconds that a replica has to answer before the next one is asked."""
READ_TIMEOUT = 0.8
"""The timeout instead if this node can answer itself, though its answer may be a second older."""

ONLY_HOME = frozenset({"needs", "task-history"})
"""Reads that only the home region can answer."""


class Submitted(msgspec.Struct, kw_only=True):
    """`ids`: in the order of the specs. `created`: False if the tasks existed already. `tasks`: those of a single spec,
    or of `sinks`. `key`: the key for resending the request.
    """

    key: str
    ids: list[str]
    created: bool
    durability: int
    tasks: list[Task] = []


class Query(msgspec.Struct, kw_only=True):
    """A filter of tasks, and which page of the result. `sort`: one of `ORDERS`; None: by id."""

    state: tuple[str, ...] = ()
    tenant: str | None = None
    name: str | None = None
    last_run: str | None = None
    sort: str | None = None
    limit: int = 100
    cursor: str | None = None


class TaskRouter:
    """`ref` is the id of a task, a unique id prefix, or a name together with the tenant.

    With a `tenant`, the tasks of all other tenants are treated as missing.
    """

    def __init__(self, host: Host) -> None:
        self._host, self.core, self._rpc = host, host.core, host.rpc
        self.routes = Routes(host.core)
        self.nearest = NearestRegions(host.core, host.rpc)
        self.home_regions = HomeRegions(host.core, self.routes, self.nearest)
        self.roots = TaskRoots(host.core, host.registry, host.health)
        self._reads = TaskReads(host.core, host.driver.compactor)
        self._writes = TaskWrites(host.driver, host.health.check_intake)
        self._groups = GroupCommit(self._write_group)
        self.precedent: Precedent | None = None
        """Kept from an earlier submit, because clients tend to send similar tasks in a row."""

    def operations(self) -> Mapping[str, Operation]:
        """The calls that other nodes may make to this node."""
        reads, controls = self._reads, Controls(self._reads, self._writes, self._host.registry)
        submits = Submits(reads, self._writes)
        return {
            "submit": submits.submit,
            "submitted": submits.submitted,
            "stored": submits.stored,
            "control": controls.control,
            "belongs": reads.belongs,
            "task": reads.task,
            "runs": reads.runs,
            "shards": reads.shards,
            "coverage": reads.coverage,
            "task-log": reads.log,
            "errors": reads.errors,
            "letters": reads.letters,
            "needs": reads.needs,
            "query": reads.query,
            "sorted": reads.sorted,
            "resolve": reads.resolve,
            "piece": Exporter(self._host.roots, self._host.quotas.policy_of).piece,
            "nearness": LatencyProbe(self._host.rules).operation,
        }

    def checker(self, own: str | None = None) -> SpecChecker:
        """Checks specs against what this node and the mesh have now. `own`: the tenant of the sender's token."""
        host = self._host
        return SpecChecker(host.registry, host.health.spec_context, tenants=host.quotas.tenants, own=own)

    # ---- routing

    async def ask_slot(
        self, slot: int, operation: str, arguments: dict[str, Any], *, write: bool = False
    ) -> Any:
        """The answer of a replica of the slot. Raises Refused: the replica's, 404 if no replica knows the task, or 503
        if some of them did not answer.
        """
        nodes = self.routes.replicas(slot, near=not write and operation not in ONLY_HOME)
        here = self.core.me in nodes
        if write and self.core.me in self.core.ownership.placement.owners(slot):
            nodes = [self.core.me, *(node for node in nodes if node != self.core.me)]
        timeout = READ_TIMEOUT if here and not write else CALL_TIMEOUT
        unknown: Refused | None = None
        silent = False
        for some in [nodes[n : n + 1] for n in range(len(nodes))] if write else [nodes[:1], nodes[1:]]:
            questions = (self._rpc.call(node, operation, arguments, timeout=timeout) for node in some)
            async with contextlib.nullcontext(questions) if write else at_once(*questions) as answers:
                for answer in answers:
                    try:
                        return await answer
                    except NoAnswer:
                        silent = True
                    except Refused as refused:
                        if refused.problem.status != 404:
                            raise
                        unknown = refused
        self._require_compared()
        cut_off = self.routes.region_is_dead(slot)
        if unknown is not None and not silent and not cut_off:
            raise unknown
        if unknown is not None and cut_off:
            raise _unanswered(
                f"no node of region {region_of(slot)} can be reached, and its copy has no such task"
            )
        which = "not every" if unknown is not None else "no"
        raise _unanswered(f"{which} live replica of slot {self._shown(slot)} answered")

    def _shown(self, slot: int) -> str:
        """The slot's name, without the region if it is this node's."""
        return shown(slot, self.core.config.region)

    def _require_compared(self) -> None:
        """Raises Refused 503 if this node has just started: a task that it does not know may still exist."""
        if not self._host.health.answers:
            raise refuse(
                503,
                "comparing",
                "this node is comparing its state with its peers; ask another one",
                retry_after=1.0,
            )

    async def _id(self, ref: str, tenant: str | None) -> TaskId:
        """Raises Refused 404, 409."""
        task = parse(ref)
        if task is None:
            return await self._by_name(ref, tenant)
        if tenant:
            await self.ask_slot(task.slot, "belongs", {"id": str(task), "tenant": tenant})
        return task

    async def _by_name(self, ref: str, tenant: str | None) -> TaskId:
        named = await self.home_regions.named(ref, tenant or "default", self.ask_slot)
        if named is None and (
            sinks := await self.home_regions.sinks(ref, tenant or "default", self.ask_slot)
        ):
            message = f"task {ref} has several sinks; name one of its tasks"
            errors = [ProblemItem(pointer="", message=message, allowed=list(sinks))]
            raise refuse(409, "several-sinks", message, errors=errors)
        return named or await self._by_prefix(ref, tenant)

    async def _by_prefix(self, ref: str, tenant: str | None) -> TaskId:
        if not any(ref.startswith(f"{region}-") for region in self.routes.regions()):
            raise refuse(
                404, "not-found", f"there is no task {ref!r}; give an id, the beginning of one, or a name"
            )
        by_node, _ = self.routes.by_node()
        arguments = {
            "prefix": ref,
            "tenant": tenant,
            "slots": [slot for some in by_node.values() for slot in some],
        }
        answers = await self._rpc.call_all(self.core.ownership.live(), "resolve", arguments)
        found = {task for answer in answers.values() for task in answer or ()}
        if len(found) != 1:
            what = "no task" if not found else f"more than one task ({', '.join(sorted(found)[:3])} …)"
            raise refuse(
                404 if not found else 409,
                "not-found" if not found else "ambiguous",
                f"{ref!r} is the beginning of {what}",
            )
        task = parse(found.pop())
        assert task is not None
        return task

    async def _ask(self, ref: str, tenant: str | None, operation: str, **arguments: Any) -> Any:
        task = await self._id(ref, tenant)
        return await self.ask_slot(task.slot, operation, {"id": str(task), **arguments})

    # ---- submit and change

    async def submit(
        self, specs: Sequence[Checked], *, key: str | None, durability: int | None, force: bool = False
    ) -> Submitted:
        """Create tasks of one tenant, all in one slot: one with a name, one for each of its `sinks`, or up to
        GROUP_LINES without a name. `key`: None if the client has sent none.
        """
        tenant, datas = specs[0].tenant, await self.admit(specs)
        if len(specs) == 1:
            remember(datas[0], specs[0].spec)
        roots = self.roots.used_by(specs)
        region = await self.home_regions.home(specs, self.ask_slot, tied=self.roots.tied(roots))
        if durability is None and self._host.config.state.durability == 1:
            durability = 1  # the setting 2 stays None, because it accepts one disk if no second one answers
        terms = Terms(tenant, region, tuple(roots.items()), durability, force)
        joins = len(specs) == 1 and may_join(specs[0])
        if joins and key is None and self.core.protocol >= SINCE:
            self._host.quotas.reserve(tenant, 1)
            key, answer = await self._groups.join(terms, datas[0])
            return self._submitted(key, answer, specs)
        key = key or uuid.uuid4().hex
        if specs[0].name is not None:
            groups = [group for one in specs for group in self._place(terms, key, [one.data], one.name)]
        elif (member := member_of(key)) and (answer := await self._find_member(terms, *member, datas[0])):
            return self._submitted(key, answer, specs)
        else:
            groups = self._place(terms, key, datas)
        answer = await self._write(terms, key, groups, reserved=await self._reserve(tenant, groups))
        return self._submitted(key, answer, specs, [task for group in groups for task in group.ids])

    def _place(self, terms: Terms, key: str, specs: list[bytes], name: str | None = None) -> list[Submission]:
        slots = self.core.config.slots
        return user_facts.group(
            specs, tenant=terms.tenant, key=key, region=terms.region, name=name, slots=slots
        )

    async def _write(
        self, terms: Terms, key: str, groups: list[Submission], *, reserved: int, each: bool = False
    ) -> Any:
        """The answer of `Submits.submit`. The quotas get `reserved` tasks back if none was created."""
        arguments: dict[str, Any] = {
            "tenant": terms.tenant, "key": key, "durability": terms.durability, "force": terms.force,
            "origin": self.core.me, "roots": dict(terms.roots), "submissions": groups, "each": each,
        }  # fmt: skip
        try:
            answer = await self.ask_slot(groups[0].slot, "submit", arguments, write=True)
        except Refused as refused:
            self._host.quotas.release(terms.tenant, 0 if refused.problem.state_changed else reserved)
            raise
        if not answer["created"]:
            self._host.quotas.release(terms.tenant, reserved)
        return answer

    async def _write_group(self, terms: Terms, key: str, specs: list[bytes]) -> Any:
        return await self._write(terms, key, self._place(terms, key, specs), reserved=len(specs), each=True)

    async def _find_member(self, terms: Terms, key: str, place: int, spec: bytes) -> Any:
        """The answer to a resent member of the group with this key. None if no replica knows it."""
        (group,) = self._place(terms, key, [spec])
        task = TaskId(group.slot, group.batch, place)
        arguments = {"id": str(task), "spec": spec, "durability": terms.durability}
        try:
            return await self.ask_slot(task.slot, "submitted", arguments)
        except Refused as refused:
            if refused.problem.status != 404:
                raise
        return None

    def _submitted(
        self, key: str, answer: Any, specs: Sequence[Checked], ids: list[str] | None = None
    ) -> Submitted:
        told = zip(answer["tasks"], specs, strict=False)
        tasks = [self._task(task, checked) for task, checked in told if task]
        return Submitted(
            key=key,
            ids=ids or [tasks[0].id],
            created=answer["created"],
            durability=answer["level"],
            tasks=tasks,
        )

    async def _reserve(self, tenant: str, groups: Sequence[Submission]) -> int:
        """Count the tasks against the quotas, and return their number. A resent request is not counted again."""
        count = sum(len(group.ids) for group in groups)
        try:
            self._host.quotas.reserve(tenant, count)
        except Refused:
            with contextlib.suppress(Refused):
                for group in groups:
                    await self.ask_slot(group.slot, "task", {"id": group.ids[0]})
                return 0
            raise
        return count

    async def admit(self, specs: Sequence[Checked]) -> list[bytes]:
        """The canonical specs of one tenant. Raises Refused if a quota or a service does not admit them."""
        if (exhausted := self._host.quotas.exhausted(specs[0].tenant)) is not None:
            raise over_quota(exhausted)
        return await self.ask_services(specs)

    async def ask_services(self, specs: Sequence[Checked]) -> list[bytes]:
        """As `admit`, but a tenant at its quota passes: it may still change its tasks."""
        datas = [checked.data for checked in specs]
        for service in self._host.services:
            for check in service.checks:
                await check(specs[0].tenant, datas)
        return datas

    def _task(self, answer: Any, checked: Checked | None = None) -> Task:
        task = msgspec.convert(answer, Task)
        task.warnings += self.roots.warnings(
            checked.spec if checked else msgspec.convert(task.spec, TaskSpec)
        )
        task.warnings += checked.hints if checked else ()
        return task

    async def control(
        self,
        ref: str,
        action: str,
        arguments: dict[str, Any],
        *,
        tenant: str | None,
        if_match: int | None,
        key: str,
    ) -> Task:
        """`action`: pause, resume, cancel, delete, discard, or one of these with arguments:

        retry    strategy, attempts, delay, max_delay (numbers, optional); or the dead letters to replay: letters (a
                 list, edited or not), codes, ids, or dead_letters = True for all
        patch    priority, limits, retry
        replace  spec (canonical bytes)
        state    cursor (JSON bytes); without it the task starts over

        Returns the task after the change; for delete, as it was before.
        """
        task = await self._id(ref, tenant)
        wanted = {"id": str(task), "action": action, "arguments": arguments, "if_match": if_match, "key": key}
        return msgspec.convert(await self.ask_slot(task.slot, "control", wanted, write=True), Task)

    async def control_many(self, action: str, query: Query, arguments: dict[str, Any], *, key: str) -> int:
        """Like `control`, for all matching tasks. Returns how many were changed."""
        changed = 0
        cursor: str | None = None
        while True:
            page = await self.query(msgspec.structs.replace(query, cursor=cursor, limit=500))
            results = await asyncio.gather(
                *(
                    self.control(
                        task.id, action, arguments, tenant=None, if_match=None, key=f"{key}/{task.id}"
                    )
                    for task in page.items
                    if is_selected(task, action, query.state)
                ),
                return_exceptions=True,
            )
            for result in results:
                if isinstance(result, Refused) and result.problem.status != 409:
                    raise result
                if isinstance(result, BaseException) and not isinstance(result, Refused):
                    raise result
                changed += isinstance(result, Task)
            cursor = page.next
            if cursor is None:
                return changed

    # ---- read

    async def get(self, ref: str, *, tenant: str | None) -> Task:
        return self._task(await self._ask(ref, tenant, "task"))

    async def runs(self, ref: str, *, tenant: str | None) -> list[Run]:
        return msgspec.convert(await self._ask(ref, tenant, "runs"), list[Run])

    async def shards(
        self, ref: str, *, tenant: str | None, run: str | None, page: slice, by_state: bool = False
    ) -> list[Shard]:
        answer = await self._ask(
            ref, tenant, "shards", run=run, page=[page.start, page.stop], by_state=by_state
        )
        whole = isinstance(answer, list)  # from a node of protocol 1
        return msgspec.convert(answer[page] if whole else answer["items"], list[Shard])

    async def coverage(self, ref: str, *, tenant: str | None) -> Coverage:
        return msgspec.convert(await self._ask(ref, tenant, "coverage"), Coverage)

    async def log(self, ref: str, *, tenant: str | None) -> list[LogEntry]:
        return msgspec.convert(await self._ask(ref, tenant, "task-log"), list[LogEntry])

    async def errors(self, ref: str, *, tenant: str | None) -> list[ErrorEntry]:
        return msgspec.convert(await self._ask(ref, tenant, "errors"), list[ErrorEntry])

    async def dead_letters(
        self, ref: str, *, tenant: str | None, cursor: str | None = None, limit: int = 1000
    ) -> ResultPage:
        answer = await self._ask(ref, tenant, "letters", after=cursor, limit=limit)
        return ResultPage(items=answer["items"], next=answer["next"])

    async def why(self, ref: str, *, tenant: str | None) -> TaskExplanation:
        needs = await self._ask(ref, tenant, "needs")
        found = why(needs)
        if found.state not in TERMINAL:
            found.reasons[:0] = self._host.quotas.delays(needs["task"]["tenant"])
        return found

    async def query(self, query: Query) -> ResultPage:
        """One page over all slots. Each node is asked once; the answers are merged by id, or as `sort` says."""
        if query.sort:
            return await self._sorted(query, query.sort)
        after = parse(query.cursor) if query.cursor else None
        if query.cursor and after is None:
            raise _bad_cursor()
        arguments = {"limit": query.limit, "after": list(after) if after is not None else None}
        answers, missing = await self._ask_all("query", query, arguments, first=after.slot if after else 0)
        items = [msgspec.convert(item, Task) for answer in answers for item in answer]
        items.sort(key=lambda task: parse(task.id) or ())
        more = len(items) > query.limit
        items = items[: query.limit]
        return ResultPage(
            items=items, next=items[-1].id if more and items else None, partial=bool(missing), missing=missing
        )

    async def _sorted(self, query: Query, by: str) -> ResultPage:
        """The cursor is the number of tasks before the page."""
        cursor = query.cursor or "0"
        if not (cursor.isascii() and cursor.isdigit() and len(cursor) < 10):
            raise _bad_cursor()
        end = int(cursor) + query.limit
        answers, missing = await self._ask_all("sorted", query, {"sort": by, "limit": end})
        found = ordered([task for answer in answers for task in answer["tasks"]], by)
        return ResultPage(
            items=msgspec.convert(found[int(cursor) : end], list[Task]),
            next=str(end) if len(found) > end else None,
            partial=bool(missing),
            missing=missing,
            unsorted=any(answer["more"] for answer in answers),
        )

    async def _ask_all(
        self, operation: str, query: Query, arguments: dict[str, Any], *, first: int = 0
    ) -> tuple[list[Any], list[str]]:
        """The nodes' answers for the slots from `first` on, and the slots for which no node answered."""
        self._require_compared()
        by_node, missing = self.routes.by_node()
        base = {
            "state": list(query.state), "tenant": query.tenant, "name": query.name, "last_run": query.last_run,
            **arguments,
        }  # fmt: skip

        async def ask(node: NodeId, slots: list[int]) -> Any:
            wanted = {**base, "slots": [slot for slot in slots if slot >= first]}
            with contextlib.suppress(NoAnswer):
                return await self._rpc.call(node, operation, wanted, timeout=CALL_TIMEOUT)
            mine = [slot for slot in slots if self.core.replicates(slot)]
            missing.extend(slot for slot in slots if slot not in set(mine))
            read = self._reads.sorted if operation == "sorted" else self._reads.query
            return await read({**wanted, "slots": mine})

        answers = await asyncio.gather(*(ask(node, slots) for node, slots in sorted(by_node.items())))
        return answers, [self._shown(slot) for slot in sorted(missing)]

    async def export(self, ref: str, *, tenant: str | None) -> AsyncIterator[bytes]:
        """The published rows as the bytes of one file, in the sink's format. A refusal comes before the first byte."""

        async def ask(node: str, arguments: dict[str, Any]) -> Any:
            try:
                return await self._rpc.call(NodeId(node), "piece", arguments, timeout=CALL_TIMEOUT)
            except NoAnswer as error:
                raise refuse(503, "no-answer", str(error)) from None

        async for chunk in exported(await self._ask(ref, tenant, "needs"), ask):
            yield chunk


def _bad_cursor() -> Refused:
    return refuse(400, "cursor", "this cursor was not made by this mesh")


def _unanswered(detail: str) -> Refused:
    return refuse(503, "no-replica", detail, retry_after=1.0)
