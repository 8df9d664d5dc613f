"""What clients do: submit, submit again, control, and start runs again, through whatever node answers."""

import functools
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec
from pyroaring import BitMap

from node.core.user_facts import (
    FactWrite,
    Submission,
    SubmitOrigin,
    build_bulk_command_fact,
    build_command_fact,
    build_submit_facts,
    derive_run_id,
    split_submit,
)
from node.runtime.calls import SlotRouter
from state.commands import COMMAND_TYPES, Command
from state.merge import TERMINAL, pick_run_fact
from state.summaries import is_run_pruned
from tests.sim.batches import choose_batch
from tests.sim.disk import RecordId
from tests.sim.model import NOTHING, RECORDS_PER_COMMIT, make_spec
from tests.sim.node import SimNode

if TYPE_CHECKING:
    from tests.sim.world import World

FIRST_TENANT, SECOND_TENANT = "default", "other"
"""Tenants"""
KINDS = ("pause", "resume", "resume", "cancel", "priority", "delete")


@dataclass
class SubmittedTask:
    """A task as its client knows it. `acked`: the durability that the answer said (0: none yet); `names`: the
    envelopes that hold it; `excused`: every disk that held it was replaced by an older one."""

    id: str
    slot: int
    submission: str
    index: int
    raw: bytes
    tenant: str
    batch: str = ""
    names: list[RecordId] = field(default_factory=list)
    acked: int = 0
    excused: bool = False
    cancelled: bool = False
    may_fail: bool = False
    """Whether one of its own jobs has met an error that is not retried."""
    deleted: list[RecordId] = field(default_factory=list)
    runs: dict[str, list[RecordId]] = field(default_factory=dict)
    """Further runs that were asked for, with the envelopes that ask."""

    @property
    def is_incremental(self) -> bool:
        return b'"incremental"' in self.raw

    @property
    def has_plain_sink(self) -> bool:
        return b'"plain"' in self.raw


class Workload:
    def __init__(self, world: "World") -> None:
        self.world = world
        self.rng = world.rng
        self._simple = random.Random(f"{world.seed}:simple")
        """Decides on simple tasks alone"""
        self._bulk = random.Random(f"{world.seed}:bulk")
        """Decides on bulk commands alone"""
        self.tasks: list[SubmittedTask] = []
        self.owners: dict[str, str] = {}
        """Tenants by task"""
        self._submissions: list[tuple[Submission, str, list[SubmittedTask]]] = []
        self._answers: dict[tuple[str, int, int], Callable[[int], None]] = {}
        self._keys = Counter[str]()
        """Used by each tenant, and for wishes"""

    # ---- answers

    def on_write_settled(self, node: SimNode, write_id: int, level: int) -> None:
        answer = self._answers.pop((node.name, node.life, write_id), None)
        if answer is not None:
            answer(level)

    def _write_facts(
        self, node: SimNode, slot: int, facts: list[FactWrite], answer: Callable[[list[RecordId], int], None]
    ) -> list[RecordId]:
        write_id, names = node.write(slot, facts)
        self._answers[node.name, node.life, write_id] = functools.partial(answer, names)
        node.flush()
        return names

    # ---- submits

    def submit_tasks(
        self,
        *,
        records: int | None = None,
        region: str | None = None,
        through: SimNode | None = None,
        more: Mapping[str, Any] = NOTHING,
    ) -> list[SubmittedTask]:
        """`region`: its home, any if none is named. `through`: the node that is asked; any that answers. `more`:
        further keys of the task."""
        regions = self.world.regions
        region = region or (regions[0] if len(regions) == 1 else self.rng.choice(regions))
        tenant, key = self._tenant_and_key()
        if self.rng.random() < self.world.pausing and self.world.may_pause(region):
            more = {**more, "on_partition": "pause"}
            self.world.hits["task that pauses"] += 1
        raws = [self._draw_spec(f"{tenant}-{key}-{i}", records, more) for i in range(self.rng.randint(1, 4))]
        return self._submit_specs(raws, tenant, key, region, through)

    def submit_untracked(self, raw: bytes, key: str = "apart") -> SubmittedTask | None:
        """A task that other clients and the checkers of single runs leave alone."""
        if not self._submit_specs([raw], FIRST_TENANT, key, self.world.regions[0], None):
            return None
        self._submissions.pop()
        return self.tasks.pop()

    def submit_named(self, raw: bytes, name: str, through: SimNode) -> SubmittedTask | None:
        """An untracked task with a name, at home in the region of the node."""
        region = through.config.region
        if not self._submit_specs([raw], FIRST_TENANT, f"{name}-{region}", region, through, name):
            return None
        self._submissions.pop()
        return self.tasks.pop()

    def maybe_burst(self, chance: float) -> list[SubmittedTask]:
        return self.submit_burst() if self._simple.random() < chance else []

    def submit_burst(self) -> list[SubmittedTask]:
        """Small tasks, more than one node takes at once: most nodes have some leased in bulk, and some tasks wait."""
        tenant, key = self._tenant_and_key()
        raws = [self._draw_small_spec(f"{tenant}-{key}-{i}") for i in range(self._simple.randint(12, 36))]
        self.world.hits["burst of small tasks"] += 1
        return self._submit_specs(raws, tenant, key, self._simple.choice(self.world.regions), None)

    def submit_backlog(self, raws: list[bytes]) -> list[SubmittedTask]:
        tenant, key = self._tenant_and_key()
        return self._submit_specs(raws, tenant, key, self.world.regions[0], None)

    def _draw_small_spec(self, name: str) -> bytes:
        sink = "plain" if self._simple.random() < 0.2 else "model"
        fail = int(self._simple.random() < 0.03)
        return make_spec(
            self._simple.randint(0, RECORDS_PER_COMMIT), fail=fail, sharded=False, secret=False, name=name, sink=sink
        )

    def _submit_specs(
        self, raws: list[bytes], tenant: str, key: str, region: str, through: SimNode | None, name: str | None = None
    ) -> list[SubmittedTask]:
        (submission,) = split_submit(raws, tenant=tenant, key=key, region=region, name=name, slots=self.world.slots)
        tasks = [
            SubmittedTask(task, submission.slot, submission.id, i, raw, tenant, choose_batch(self.world.seed, key))
            for i, (task, raw) in enumerate(zip(submission.ids, submission.specs, strict=True))
        ]
        self.owners.update(dict.fromkeys(submission.ids, tenant))
        if not self._send_submission(submission, key, tasks, through):
            return []
        self.tasks.extend(tasks)
        self._submissions.append((submission, key, tasks))
        return tasks

    def _tenant_and_key(self) -> tuple[str, str]:
        """A tenth is of the second tenant, which counts its keys as the first one does."""
        tenant = SECOND_TENANT if self.rng.random() < 0.1 else FIRST_TENANT
        self._keys[tenant] += 1
        return tenant, f"key-{self._keys[tenant]}"

    def _draw_spec(self, name: str, records: int | None, more: Mapping[str, Any]) -> bytes:
        chance = self.rng.random()
        size = self.rng.randint(0, 90) if records is None else records
        if chance < 0.1 and records is None:
            return make_spec(size + 1, sharded=True, grows=True, name=name, fail=self.rng.choice((0, 0, 99)))
        sharded = self.rng.random() < 0.6
        return make_spec(
            size,
            sharded=sharded,
            fail=self.rng.choice((0, 0, 0, 1)) if records is None else 0,
            name=name,
            sink="plain" if chance > 0.8 else "model",
            secret=sharded or self._simple.random() < 0.5,  # what needs none is leased in bulk
            more=more,
        )

    def submit_again(self) -> None:
        """A client that lost the answer asks again, through another node."""
        if not self._submissions:
            return
        submission, key, tasks = self.rng.choice(self._submissions[-20:])
        if not any(task.excused for task in tasks) and self._send_submission(submission, key, tasks):
            self.world.hits["submitted again"] += 1

    def _send_submission(
        self, submission: Submission, key: str, tasks: list[SubmittedTask], through: SimNode | None = None
    ) -> bool:
        node = (
            self._pick_replica(submission.slot) if through is None else self.find_write_target(through, submission.slot)
        )
        if node is None:
            return False
        known = node.find_entry(submission.slot, submission.id)
        tenant = tasks[0].tenant
        if known is not None and known.parts:
            assert known.tenant == tenant, f"I22: {key} of {tenant} is taken for that of {known.tenant}"
            self.world.hits["repeat recognised"] += 1
            return True
        origin = SubmitOrigin(node=node.name, writer=node.core.writer, slots=self.world.slots, batch=tasks[0].batch)
        facts = build_submit_facts(submission, origin, tenant=tenant, key=key, now_ms=node.wall)

        def answer(names: list[RecordId], level: int) -> None:
            for task in tasks:
                task.acked = max(task.acked, level)
            self._check_acknowledgement(names, level)

        for name in self._write_facts(node, submission.slot, facts, answer):
            for task in tasks:
                task.names.append(name)
        return True

    def _check_acknowledgement(self, names: list[RecordId], level: int) -> None:
        """I1: what was acknowledged with n is on n disks at that moment, or was on one that is gone."""
        self.world.hits[f"acknowledged on {level}"] += 1
        for name in names:
            holders = self.world.count_copies(name) + self.world.injector.withdrawn[name]
            assert holders >= level, f"I1: {name} was acknowledged on {level} disks and is on {holders}"

    def _pick_replica(self, slot: int) -> SimNode | None:
        """A random node if it replicates the slot; else whom it forwards to."""
        able = [node for node in self.world.members if node.is_responsive]
        if not able:
            return None
        node = self.rng.choice(able)
        if is_replica(node, slot):
            return node
        return next((n for n in able if is_replica(n, slot)), None)

    def find_write_target(self, node: SimNode, slot: int) -> SimNode | None:
        """To whom this node gives a write, as the service does."""
        names = SlotRouter(node.core).list_replicas(slot)
        replicas = [self.world.find_node(name) for name in names]
        return next((replica for replica in replicas if replica is not None and replica.is_responsive), None)

    # ---- control

    def send_random_command(self, among: list[SubmittedTask] | None = None) -> None:
        """Pause, resume, cancel, delete or re-prioritise a task through a node that holds it."""
        known = [task for task in among or self.tasks if task.acked and not task.excused]
        if not known:
            return
        task = self.rng.choice(known)
        node = self._pick_replica(task.slot)
        if node is None or self.find_entry(node, task) is None:
            return
        if task.is_incremental and self.rng.random() < 0.7:
            self.run_again(node, task)
        else:
            self.send_command(node, task, self.rng.choice(KINDS), priority=self.rng.randint(0, 9))

    def send_bulk_command(self, tasks: list[SubmittedTask]) -> None:
        """Give a random half of one submission's tasks the same command, in one fact."""
        chosen = [task for task in tasks if task.acked and not task.excused and self._bulk.random() < 0.5]
        node = self._pick_replica(chosen[0].slot) if chosen else None
        if node is None or self.find_entry(node, chosen[0]) is None:
            return

        first = chosen[0]
        kind = self._bulk.choice(KINDS)
        self._keys["wish"] += 1
        node.compactor.restore_submission(first.slot, first.submission)
        fact = build_bulk_command_fact(
            node.core.replicator.ledgers[first.slot], first.submission, BitMap(task.index for task in chosen),
            msgspec.convert({"priority": self._bulk.randint(0, 9)}, COMMAND_TYPES[kind]),
            writer=node.core.writer, key=f"wish-{self._keys['wish']}", now_ms=node.wall,
        )  # fmt: skip
        self._write_command_fact(node, chosen, kind, fact)

    @staticmethod
    def find_entry(node: SimNode, task: SubmittedTask) -> object | None:
        entry = node.find_entry(task.slot, task.submission)
        return entry if entry is not None and task.index in entry.present else None

    def send_command(
        self, node: SimNode, task: SubmittedTask, kind: str, run: str = "", *, by: str = "", priority: int = 5
    ) -> list[RecordId]:
        command = msgspec.convert({"priority": priority, "run": run}, COMMAND_TYPES[kind])
        return self.write_command(node, task, command, by=by)

    def write_command(self, node: SimNode, task: SubmittedTask, command: Command, *, by: str = "") -> list[RecordId]:
        kind = command.kind
        self._keys["wish"] += 1
        node.compactor.restore_submission(task.slot, task.submission)
        fact = build_command_fact(
            node.core.replicator.ledgers[task.slot], task.submission, [task.index], command,
            writer=node.core.writer,
            key=f"wish-{self._keys['wish']}", now_ms=node.wall, by=by,
        )  # fmt: skip
        return self._write_command_fact(node, [task], kind, fact)

    def _write_command_fact(
        self, node: SimNode, tasks: list[SubmittedTask], kind: str, fact: FactWrite
    ) -> list[RecordId]:
        self.world.hits[kind] += 1
        for task in tasks:
            task.cancelled |= kind in ("cancel", "delete")

        def answer(names: list[RecordId], level: int) -> None:
            self._check_acknowledgement(names, level)
            if kind == "delete" and level:
                for task in tasks:
                    task.deleted += names

        return self._write_facts(node, tasks[0].slot, [fact], answer)

    def run_again(self, node: SimNode, task: SubmittedTask) -> bool:
        """Another run of an incremental task whose source has grown, once all runs before are over everywhere."""
        wanted = ["0-submit", *task.runs]
        if task.cancelled or not all(self.has_run_ended(node, task, run) for run in wanted):
            return False
        self._keys["wish"] += 1
        key = f"run-{self._keys['wish']}"
        run = derive_run_id("run", task.tenant, key, now_ms=node.wall, revision=len(wanted), known=wanted)
        source = self.world.get_source_options(task)
        before = self.world.sink.sizes.get((source["name"], wanted[-1]), source["records"])
        self.world.sink.sizes[source["name"], run] = before + self.rng.randint(1, 30)
        task.runs[run] = self.send_command(node, task, "run", run)
        return True

    def has_run_ended(self, node: SimNode, task: SubmittedTask, run: str) -> bool:
        entry = node.find_entry(task.slot, task.submission)
        facts = entry.tasks.get(task.index) if entry is not None else None
        known = pick_run_fact(facts.runs[run].facts) if facts is not None and run in facts.runs else None
        return known.state in TERMINAL if known else facts is not None and is_run_pruned(facts.summaries, run)


def is_replica(node: SimNode, slot: int) -> bool:
    """Whether it is one of the slot's replicas, not the copy of another region."""
    return node.name in node.core.ownership.placement.get_replicas(slot)
