"""A run in the memory of its steward. The next steward rebuilds it from the facts in the ledger."""

import functools
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable
from typing import Any

from collect_node.plugin import Since
from gossip.identity import NodeId
from node.core.forecast.streams import storable
from node.core.protocol.jobs import JobKey, missing_cursor, unusable
from node.core.scheduling.timing import Pace
from node.spec.effective import Effective
from sharding.ownership import Token
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.facts import Ended, Fields, Live, PlannedShard, Totals
from state.merge import Request

LEASED = ("leased", "running")
OPEN = ("pending", *LEASED)
_BEGUN = "begun"
_NOTHING = Totals()
ADDING = ("append", "upsert")
"""Modes of a sink in which even a full run keeps what earlier runs have written."""
PATIENCE = 30.0
"""Seconds for which a cancelled run tries to complete a publish that may have begun."""


class LiveShard:
    """One shard of a run: its plan, its progress, and the node that runs it."""

    __slots__ = (
        "_by_state",
        "_failed_at",
        "_state",
        "at_ms",
        "attempt",
        "base",
        "code",
        "error",
        "high",
        "key",
        "node",
        "plan",
        "position",
        "rate",
        "reached",
        "retry_at",
        "retry_ms",
        "since",
        "spent",
        "stalled",
        "stuck_since",
        "totals",
        "waits",
    )  # fmt: skip

    def __init__(self, plan: PlannedShard, by_state: "ByState | None" = None) -> None:
        self.plan = plan
        self.key = plan.key
        self._state = "pending"
        self._by_state = by_state
        self.node: NodeId | None = None
        self.rate: float | None = None
        """The last rate that its executor was told."""
        self.attempt = 1
        self.stalled = 0
        """Failed attempts in a row that did not advance the position."""
        self.waits = 0
        """Attempts since the last progress that ended because the source asked to wait."""
        self.stuck_since = 0.0
        self._failed_at: Any = None
        self.position: Any = None
        self.reached: Any = None
        """How far the current attempt has read, committed or not."""
        self.base = _NOTHING
        """Totals of the attempts before the current lease."""
        self.totals = _NOTHING
        self.error = ""
        self.code = ""
        self.high: Any = None
        self.retry_at = 0.0
        self.retry_ms = 0
        self.since = 0.0
        self.at_ms = 0
        self.spent: model.Spent = ()

    @property
    def state(self) -> str:
        return self._state

    @state.setter
    def state(self, state: str) -> None:
        if self._by_state is not None:
            del self._by_state[self._state][self.key]
            self._by_state[state][self.key] = self
        self._state = state
        self._begin()

    def _begin(self) -> None:
        if self._by_state is not None:
            self._by_state[_BEGUN][self.key] = self

    def live(self, token: Token) -> Live:
        return Live(
            token, self.state, self.node or "", self.attempt, self.position, self.totals, self.error, self.code,
            self.at_ms, self.retry_ms, self.high, self.spent,
        )  # fmt: skip

    def ended(self, token: Token, at_ms: int) -> Ended:
        return Ended(
            self.key, token, self.state, self.position, self.totals, self.node or "", self.attempt, self.error,
            self.code, self.high, at_ms, self.spent,
        )  # fmt: skip

    def count_failure(self, now: float, *, waits: bool) -> None:
        """Count a failed attempt. If it has advanced the position, the count starts again, because the next one may
        get further too.
        """
        if self.position != self._failed_at or not self.stalled + self.waits:
            self.stalled, self.waits, self.stuck_since = 0, 0, now
        self._failed_at = self.position
        if waits:
            self.waits += 1
        else:
            self.stalled += 1

    def release(self) -> None:
        """The lease is over, but the shard is not done. It can be leased again, from its last known position."""
        self.state = "pending"
        self.node = self.reached = None
        self.base = self.totals = _committed(self.totals)

    def resume_from(self, ended: Ended) -> None:
        """Continue where the shard of an earlier run has stopped."""
        self.position, self.high = ended.position, ended.high
        self.base = self.totals = ended.totals
        if ended.position is not None or ended.totals != _NOTHING:
            self._begin()

    def restore_live(self, live: Live) -> None:
        self._begin()
        self.attempt, self.position = live.attempt, live.position
        self.stalled = 0 if live.position is not None else live.attempt - 1
        self._failed_at = live.position
        self.base = self.totals = _committed(live.totals)
        self.error, self.code, self.high, self.at_ms = live.error, live.code, live.high, live.at_ms

    def restore_end(self, ended: Ended) -> None:
        self.state, self.position, self.attempt = ended.state, ended.position, ended.attempt
        self.base = self.totals = ended.totals
        self.error, self.code, self.high = ended.error, ended.code, ended.high
        self.node = NodeId(ended.node) if ended.node else None
        self.at_ms, self.spent = ended.at_ms, ended.spent


ByState = defaultdict[str, dict[str, LiveShard]]
"""State -> key -> shard; shards are in the order in which they entered the state. `_BEGUN`: see `Shards.begun`."""


class Shards(dict[str, LiveShard]):
    """The shards of a run by key, with an index by state, because there may be a hundred thousand of them."""

    def __init__(self, plans: Iterable[PlannedShard] = ()) -> None:
        self._by_state: ByState = defaultdict(OrderedDict)  # a dict is slow to find its first item after deletions
        super().__init__((plan.key, LiveShard(plan, self._by_state)) for plan in plans)
        self._by_state["pending"].update(self)
        self.weight = sum(shard.plan.weight for shard in self.values())
        self._ended, self._succeeded = _NOTHING, 0.0

    def begun(self) -> list[LiveShard]:
        """The open shards on which work has begun. Those that have ended since the last call go into the sums."""
        begun = self._by_state[_BEGUN]
        for shard in [shard for shard in begun.values() if shard.state not in OPEN]:
            del begun[shard.key]
            self._ended = self._ended.plus(shard.totals)
            self._succeeded += shard.plan.weight * (shard.state == "succeeded")
        return list(begun.values())

    def totals(self) -> Totals:
        running = [shard.totals for shard in self.begun()]
        return functools.reduce(Totals.plus, running, self._ended)

    def add(self, unreported: Totals) -> None:
        self._ended = self._ended.plus(unreported)

    def weight_done(self) -> float:
        running = sum(weight_before(shard.plan, shard.reached or shard.position) for shard in self.begun())
        return self._succeeded + running

    def within(self, *states: str) -> list[LiveShard]:
        """The shards in these states."""
        return [shard for state in states for shard in self._by_state[state].values()]

    def count(self, *states: str) -> int:
        return sum(len(self._by_state[state]) for state in states)

    def leasable(self, now: float) -> LiveShard | None:
        """The first shard that waits for a node, and not for its retry."""
        return next((shard for shard in self._by_state["pending"].values() if shard.retry_at <= now), None)

    def states(self) -> dict[str, int]:
        """State -> number of shards, without the states that no shard has."""
        return {state: len(shards) for state, shards in self._by_state.items() if shards and state != _BEGUN}


class LiveRun:
    """A run in progress. `phase`: plan, wait (until the plan is durable), shards, publish.

    `solo`: one job does everything. `least`: with fewer records the run is not published. `step`: the plan or publish
    job, which is treated like a shard.
    """

    __slots__ = (
        "cancelled_since",
        "crashes",
        "effective",
        "error",
        "facts_dirty",
        "found",
        "generation",
        "known",
        "least",
        "maybe_published",
        "name",
        "origin",
        "pace",
        "phase",
        "published",
        "ranges",
        "repeats",
        "request",
        "retries",
        "scheduled_ms",
        "shards",
        "since",
        "sink_generation",
        "solo",
        "started_ms",
        "step",
        "streams",
        "token",
        "unrecorded_ends",
        "with_letters",
    )  # fmt: skip

    def __init__(
        self, request: Request, effective: Effective, token: Token, now_ms: int, *, solo: bool, least: int = 0
    ) -> None:
        self.request = request
        self.name = request.run
        self.effective = effective
        self.generation = effective.generation
        self.token = token
        self.scheduled_ms = request.at_ms
        self.streams: dict[str, model.StreamProfile] = {}
        self.started_ms = now_ms
        self.pace = Pace()
        self.origin = ""
        self.solo, self.least = solo, least
        self.phase = "shards" if solo else "plan"
        self.shards = Shards([PlannedShard("0")] if solo else ())
        self.step = LiveShard(PlannedShard("plan"))
        self.since: Any = None
        self.ranges: list[tuple[Any, Any]] = []
        self.error = ""
        self.crashes = 0
        """How often the task has hung or crashed a worker of its own since its last progress."""
        self.with_letters = 0
        self.published = False
        self.known: Fields | None = None
        """The fields that published runs have found; None until a job needs them."""
        self.found: Fields = {}
        """The fields that the shards of this run have reported."""
        self.maybe_published = False
        """Whether an executor may have published the run, or may be doing so, without having reported it."""
        self.cancelled_since: float | None = None
        """When this steward first saw that the run is cancelled."""
        self.facts_dirty = True
        self.retries: list[float] = []
        """A heap of the times at which failed jobs may be leased again."""
        self.unrecorded_ends: list[Ended] = []
        self.repeats = 0
        """How often this steward has repeated shards that a sink had lost."""
        self.sink_generation: int | None = None

    def restore(self, facts: RunFacts) -> None:
        """Rebuild the run from the ledger. No shard counts as leased, so shards that still run are leased again."""
        known = merge.run_fact(facts.facts)
        if known is not None:
            self.started_ms, self.scheduled_ms = known.started_ms, known.scheduled_ms
            self.origin, self.since, self.ranges = known.origin, known.since, list(known.ranges)
            self.generation, self.crashes = known.generation, known.crashes
        plan = merge.plan_of(facts)
        if plan is not None and not self.solo:
            self.adopt_plan(plan.shards)
        for key, ended in facts.ended.items():
            if key in self.shards:
                self.shards[key].restore_end(ended)
        for key, live in merge.live_shards(facts).items():
            if key in self.shards:
                self.shards[key].restore_live(live)
        self.with_letters = len([i for i in facts.letters if i not in facts.cleared])
        self.advance()
        self.maybe_published = self.phase == "publish"

    def adopt_plan(self, shards: list[PlannedShard]) -> None:
        self.shards = Shards(shards)
        self.phase = "shards"

    def advance(self) -> None:
        """Move on to publishing when every shard has ended. All must have succeeded. In a run over ranges, it is enough
        that all shards of one part have.
        """
        if self.phase != "shards" or self.solo or self.open or self.unpublishable():
            return
        # The ledger still has a repeated shard as succeeded. If it has failed, its range must not count as covered.
        if not self.failed() or (self.ranges and self.finished() and not self.repeats):
            attempt = self.step.attempt + 1 if self.repeats else 1
            self.phase = "publish"
            self.step = LiveShard(PlannedShard("publish"))
            self.step.attempt = attempt

    def repeat_shards(self, lost: Collection[str]) -> None:
        """Go back from publishing, and run these finished shards again from what the sinks still have.

        The ledger keeps their ends. A steward that takes over therefore publishes, and finds the loss again.
        """
        before, self.shards = self.shards, Shards(shard.plan for shard in self.shards.values())
        for key, shard in self.shards.items():
            if key in lost:
                shard.attempt = before[key].attempt + 1
                shard.totals = Totals(fields=before[key].totals.fields)
            else:
                shard.restore_end(before[key].ended(self.token, before[key].at_ms))
        self.phase, self.step.state = "shards", "failed"
        self.repeats += 1

    def unpublishable(self) -> str:
        """Why the collected records may not be published; "" if they may."""
        high = next((shard.high for shard in self.shards.values() if shard.high is not None), None)
        totals = self.totals()
        refused = unusable(totals.read, totals.written, totals.drops, least=self.least)
        return refused or missing_cursor(self.lower_bound, high, totals.written)

    @property
    def replaces(self) -> bool:
        """Whether the run replaces what earlier runs have written."""
        spec = self.effective.spec
        full = spec.mode == "full" and self.request.kind != "letters"
        return full and any(sink.get("mode") not in ADDING for sink in spec.sink)

    @property
    def continues(self) -> bool:
        """Whether the run continues where the last one ended, without a field as a cursor."""
        return self.solo and self.effective.spec.mode == "incremental" and self.effective.spec.incremental is None

    @property
    def lower_bound(self) -> Since | None:
        """The cursor from which an incremental run reads."""
        section = self.effective.spec.incremental
        field = section.field if section is not None else ""
        return Since(field, *self.since) if self.since else None

    @property
    def open(self) -> int:
        """How many shards have not ended."""
        return self.shards.count(*OPEN)

    def failed(self) -> list[LiveShard]:
        return self.shards.within("failed", "cancelled")

    def finished(self) -> tuple[str, ...]:
        """The shards that may be published. A part of a range is published only if all its shards succeeded; otherwise
        the next run collects the whole part again. If a shard that covers no part has failed, nothing is published.
        """
        missing = {repr(shard.plan.covers) for shard in self.failed()}
        if repr(None) in missing:
            return ()
        done = (shard for shard in self.shards.values() if shard.state == "succeeded" or self.solo)
        return tuple(sorted(shard.key for shard in done if repr(shard.plan.covers) not in missing))

    def leased(self) -> list[LiveShard]:
        return self.shards.within(*LEASED) + [self.step] * (self.step.state in LEASED)

    def job_key(self, task: str, shard: LiveShard) -> JobKey:
        if shard is self.step:
            return JobKey(task, self.name, shard.key)
        return JobKey(task, self.name, "solo" if self.solo else "shard", shard.key)

    def shard_of(self, key: JobKey) -> LiveShard | None:
        if key.kind in ("plan", "publish"):
            return self.step if self.step.key == key.kind and self.phase in (key.kind, "wait") else None
        return self.shards.get(key.shard)

    def fresh(self, fields: Fields) -> Fields:
        """The fields that no shard has reported before. Only these are stored, as thousands of shards repeat them."""
        new: Fields = {}
        for stream, names in fields.items():
            known = self.found.get(stream, ())
            if more := [name for name in names if name not in known]:
                new[stream] = more
        self.found = model.united(self.found, new)
        return new

    def totals(self) -> Totals:
        return self.shards.totals()

    def cancellable(self, now: float) -> bool:
        """Whether a cancelled run can end as cancelled now.

        A run that may have been published cannot, because the next run would collect its records again. So the
        steward waits for the executor's report, or has the run published again, for at most `PATIENCE` seconds.
        """
        self.cancelled_since = now if self.cancelled_since is None else self.cancelled_since
        if self.phase != "publish":
            return not (self.solo and self.effective.spec.incremental is not None and self.leased())
        return not (self.leased() or (self.maybe_published and now < self.cancelled_since + PATIENCE))

    def fact(self, state: str, *, finished_ms: int = 0, cursor: Any = None, error: str = "") -> model.RunFact:
        return model.RunFact(
            token=self.token,
            state=state,
            scheduled_ms=self.scheduled_ms,
            started_ms=self.started_ms,
            finished_ms=finished_ms,
            origin=self.origin,
            revision=self.effective.revision,
            generation=self.generation,
            totals=self.totals(),
            error=error,
            cursor=cursor,
            ranges=self.ranges,
            shards=self.shards.states(),
            since=self.since,
            published=self.published,
            crashes=self.crashes,
            streams=storable(self.streams, self.totals().read) if finished_ms and self.streams else {},
            checked=True,
            sink_generation=self.sink_generation,
        )


def weight_before(plan: PlannedShard, at: Any) -> float:
    """The part of a shard's weight that lies before the position `at`; 0 if its positions are not numbers."""
    start = plan.start or 0
    if not all(isinstance(number, int | float) for number in (at, start, plan.end)) or plan.end <= start:
        return 0.0
    return plan.weight * float(max(0.0, min(1.0, (at - start) / (plan.end - start))))


def _committed(totals: Totals) -> Totals:
    """The totals on which the next attempt builds. It reads again what was read after the last commit."""
    read = totals.written + totals.skipped + totals.dead
    return Totals(
        min(totals.read, read),
        totals.written,
        totals.skipped,
        totals.dead,
        totals.bytes,
        totals.drops,
        totals.fields,
    )
