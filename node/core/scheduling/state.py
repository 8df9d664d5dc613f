"""What the parts of a steward share: its slots, live tasks, timers, and the facts to write."""

import heapq
import random
from collections.abc import Callable, Iterator
from itertools import chain

from collect_node.schema.spec import Retry
from gossip.identity import NodeId
from node.core.protocol.effects import Effect, Notice
from node.core.scheduling.queue import Backlog, BulkGroup, Item
from node.core.scheduling.task import LiveTask, TaskIndex, WorkKey
from sharding.ids import TaskId
from sharding.ownership import Ownership, Token, next_token
from state import facts as model
from state.facts import FIRST_RUN, Fact
from state.merge import Request
from state.replication.lag import CatchUp
from state.replication.replicator import Replicator

KEEP_RUNS = 200
"""Runs that are kept per task. Each takes about 4 KB of memory, and adds a little to the cost of every later run."""
FEW = 16
"""If more small tasks than this end together, one notice gives their number, instead of one notice for each."""


class SchedulerState:
    """Owned by one `Steward`. `now`: seconds on the boot-time clock. `wall_ms`: milliseconds since the epoch. `mine`:
    the slots that this node stewards, with the tokens of its claims (None until the first lease).

    `has_all(slot, node)`: whether this replica has all data that this node has of a slot. Asked when this node is no
    longer a replica itself. `region_has_no_voters(slot)`: whether no node of the slot's home region votes on its lease
    any more.
    """

    def __init__(
        self,
        replicator: Replicator,
        ownership: Ownership,
        *,
        boot: int,
        region: str,
        rng: random.Random,
        mine: dict[int, Token | None],
        has_all: Callable[[int, NodeId], bool],
        region_has_no_voters: Callable[[int], bool],
    ) -> None:
        self.replicator = replicator
        self.ownership = ownership
        self.me = ownership.me
        self.boot = boot
        self.region = region
        self.rng = rng
        self.writer = replicator.writer
        self.has_all, self.region_has_no_voters, self.mine = has_all, region_has_no_voters, mine
        self.catch_up = CatchUp(replicator.synced)
        self.now = 0.0
        self.wall_ms = 0
        self.mesh_id = ""
        """Tells this mesh's submits from those of another mesh with the same Idempotency-Key."""
        self.keep_runs = KEEP_RUNS
        self.default_retry = Retry()
        """For tasks that have no retry policy of their own."""
        self.unsaved: dict[tuple[int, str], int] = {}
        """(slot, batch) -> the log write that makes the newest request of a user about this batch durable here."""
        self._left: set[int] = set()
        self.tasks = TaskIndex()
        self.bulk: dict[tuple[int, str], list[BulkGroup]] = {}
        self.backlog = Backlog()
        self.effects: list[Effect] = []
        self.unrecorded: dict[WorkKey, LiveTask] = {}
        """Tasks whose run has something to record."""
        self.rates_changed: dict[WorkKey, LiveTask] = {}
        """Tasks whose rate must be divided among the shards again."""
        self._facts: dict[int, list[tuple[str | None, str, Fact]]] = {}
        self._timers: list[tuple[float, int, WorkKey]] = []
        self._serial = 0

    def serial(self) -> int:
        """A number that this writer has not used yet. It makes the key of an immutable fact unique."""
        self._serial += 1
        return self._serial

    def items(self) -> Iterator[Item]:
        """All work that is live."""
        return chain(self.tasks.values(), *self.bulk.values())

    def has_work(self, slot: int) -> bool:
        """Whether any task of the slot is live."""
        return any(
            (slot, name) in self.bulk or any((slot, name, index) in self.tasks for index in entry.tasks)
            for name, entry in self.replicator.ledger(slot).batches.items()
        )

    def may_have(self, slot: int, node: NodeId) -> bool:
        """Whether the replica has enough of the slot's data to steward it."""
        if self.me in self.ownership.placement.owners(slot):
            return node in self.replicator.synced
        return self.has_all(slot, node)

    def next_run(self, work: LiveTask) -> Request | None:
        """The run of the task that may start here now, or None.

        The end of the previous run must be in the ledger first, because the new run starts from the cursor, the
        coverage and the dead letters that it has left. A paused task starts a run only to end it, if the run was
        cancelled.
        """
        if (work.id.slot, work.id.batch) in self.unsaved or work.run is not None or work.ending:
            return None
        request = work.next_request() if self.may_run(work) else None
        if request is None or work.awaits_wish(request):
            return None
        return None if work.desired.paused and not work.cancelled(request) else request

    def may_run(self, work: LiveTask) -> bool:
        """Whether the task may run in this region.

        It may in its home region. If that region is dead it may run elsewhere, unless it is pinned. A task with
        `on_partition = "pause"` waits until the home region has no voters left, because this node cannot tell a dead
        region from an unreachable one.
        """
        if work.id.region == self.region:
            return True
        if work.effective.spec.placement.region not in (None, self.region):
            return False
        return not work.pauses or self.region_has_no_voters(work.id.slot)

    def token(self, slot: int) -> Token:
        """The token of this node's claim to the slot. The claim is written when it is first needed."""
        token = self.mine[slot]
        if token is None:
            claim = self.replicator.ledger(slot).claim()
            ours = claim[1:] == (self.me, self.boot) and slot not in self._left
            token = claim if ours else next_token(claim, self.me, self.boot)
            self._left.discard(slot)
            if token != claim:
                self.write(slot, None, model.key_of("e", self.writer), model.StewardClaim(token[0]))
            self.mine[slot] = token
        return token

    def overtaken(self, slot: int) -> bool:
        """Whether another claim to the slot is larger than this node's."""
        held = self.mine[slot]
        return held is not None and held < self.replicator.ledger(slot).claim()

    def leave(self, slot: int) -> None:
        """Stop stewarding the slot. The next steward needs a newer token, even if it is this node again: jobs
        leased under the old token may keep running, and their reports go unrecorded.
        """
        del self.mine[slot]
        self._left.add(slot)

    def write(self, slot: int, batch: str | None, key: str, fact: Fact) -> None:
        """Write the fact with the next flush."""
        self._facts.setdefault(slot, []).append((batch, key, fact))

    def fact_key(self, kind: str, work: LiveTask, run: str, *, numbered: bool = False) -> str:
        parts: list[object] = [work.id.batch, work.id.place, run, self.writer]
        if numbered:
            parts.append(self.serial())
        return model.key_of(kind, *parts)

    def write_for(self, work: LiveTask, kind: str, run: str, fact: Fact, *, numbered: bool = False) -> None:
        self.write(work.id.slot, work.id.batch, self.fact_key(kind, work, run, numbered=numbered), fact)

    def write_plan(self, work: LiveTask, run: str, plan: model.Plan) -> None:
        slot, batch, place = work.id
        for key, fact in model.build_plan_facts(plan, batch, place, run, self.writer):
            self.write(slot, batch, key, fact)

    @property
    def busy(self) -> bool:
        """Whether anything waits to be leased or written."""
        return bool(self.backlog.waiting or self.unrecorded or self._facts)

    def flush_facts(self) -> dict[int, int]:
        """Pass the collected facts on to replication. Returns slot -> id of the write."""
        write_ids: dict[int, int] = {}
        while self._facts:
            facts, self._facts = self._facts, {}
            for slot, items in facts.items():
                write_ids[slot] = self.replicator.write(slot, items, self.now)
        return write_ids

    def wake(self, work: LiveTask, at: float) -> None:
        """Look at the task again at the time `at`."""
        if not work.wake_at or at < work.wake_at:
            work.wake_at = at
            self._serial += 1
            heapq.heappush(self._timers, (at, self._serial, work.key))

    def due(self) -> list[LiveTask]:
        """The tasks to look at now."""
        found = []
        while self._timers and self._timers[0][0] <= self.now:
            at, _, key = heapq.heappop(self._timers)
            work = self.tasks.get(key)
            if work is not None and work.wake_at <= at:
                work.wake_at = 0.0
                found.append(work)
        return found

    def notice(self, work: LiveTask, state: str, **data: object) -> None:
        fields = {
            "task": str(work.id),
            "tenant": work.tenant,
            "name": work.entry.name,
            "state": state,
            **data,
        }
        self.effects.append(Notice("task", fields))

    def notice_bulk(self, group: BulkGroup) -> None:
        """Report the bulk tasks that have succeeded: a few one by one, many as a number."""
        ended = group.ended()
        entry = self.replicator.ledger(group.slot).batches.get(group.batch)
        fields: dict[str, object] = {
            "tenant": group.tenant,
            "name": entry.name if entry else None,
            "state": "succeeded",
            "run": FIRST_RUN,
        }
        if len(ended) <= FEW:
            for index in ended:
                task = str(TaskId(group.slot, group.batch, index))
                self.effects.append(Notice("task", {"task": task, **fields}))
        else:
            first = str(TaskId(group.slot, group.batch, ended[0]))
            self.effects.append(Notice("batch", {"first": first, "tasks": len(ended), **fields}))

    def group_of(self, slot: int, batch: str, index: int) -> BulkGroup | None:
        """The bulk group in which the task is leased, if any."""
        for group in self.bulk.get((slot, batch), ()):
            if index in group.leased:
                return group
        return None
