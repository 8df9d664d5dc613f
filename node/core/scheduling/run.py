"""A run in the memory of its steward. The next steward rebuilds it from the facts in the ledger."""

import functools
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import Since
from gossip.identity import NodeId
from node.core.forecast.streams import trim_profiles
from node.core.protocol.jobs import JobKey, explain_missing_cursor, explain_unusable_run
from node.core.scheduling.timing import ThroughputMeter
from node.spec.effective import EffectiveSpec
from sharding.ownership import Token
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.facts import EndedShard, Fields, PlannedShard, ShardProgress, Totals
from state.merge import RunRequest

LEASED_STATES = ("leased", "running")
OPEN_STATES = ("pending", *LEASED_STATES)
_BEGUN = "begun"
_ZERO_TOTALS = Totals()
ADDITIVE_MODES = ("append", "upsert")
"""Modes of a sink in which even a full run keeps what earlier runs have written."""
CANCEL_PUBLISH_TIMEOUT = 30.0
"""Seconds for which a cancelled run tries to complete a publish that may have begun."""


@dataclass(slots=True, eq=False, repr=False)
class LiveShard:
    """One shard of a run: its plan, its progress, and the node that runs it."""

    plan: PlannedShard
    key: str
    _by_state: "ByState | None" = None
    _state: str = "pending"
    node: NodeId | None = None
    rate: float | None = None
    """The last rate that its executor was told."""
    attempt: int = 1
    stalled_attempts: int = 0
    """Failed attempts in a row that did not advance the position."""
    throttled_attempts: int = 0
    """Attempts since the last progress that ended because the source asked to wait."""
    stuck_since: float = 0.0
    _failed_position: Any = None
    position: Any = None
    reached: Any = None
    """How far the current attempt has read, committed or not."""
    base: Totals = _ZERO_TOTALS
    """Totals of the attempts before the current lease."""
    totals: Totals = _ZERO_TOTALS
    error: str = ""
    code: str = ""
    max_cursor: Any = None
    retry_at: float = 0.0
    retry_ms: int = 0
    leased_at: float = 0.0
    at_ms: int = 0
    spent: model.StageTimes = ()

    @property
    def state(self) -> str:
        return self._state

    @state.setter
    def state(self, state: str) -> None:
        if self._by_state is not None:
            del self._by_state[self._state][self.key]
            self._by_state[state][self.key] = self
        self._state = state
        self._mark_begun()

    def _mark_begun(self) -> None:
        if self._by_state is not None:
            self._by_state[_BEGUN][self.key] = self

    def to_progress(self, token: Token) -> ShardProgress:
        return ShardProgress(
            token, self.state, self.node or "", self.attempt, self.position, self.totals, self.error, self.code,
            self.at_ms, self.retry_ms, self.max_cursor, self.spent,
        )  # fmt: skip

    def to_ended_shard(self, token: Token, at_ms: int) -> EndedShard:
        return EndedShard(
            self.key, token, self.state, self.position, self.totals, self.node or "", self.attempt, self.error,
            self.code, self.max_cursor, at_ms, self.spent,
        )  # fmt: skip

    def count_failure(self, now: float, *, throttled: bool) -> None:
        """Count a failed attempt. If it has advanced the position, the count starts again, because the next one may
        get further too.
        """
        if self.position != self._failed_position or not self.stalled_attempts + self.throttled_attempts:
            self.stalled_attempts, self.throttled_attempts, self.stuck_since = 0, 0, now
        self._failed_position = self.position
        if throttled:
            self.throttled_attempts += 1
        else:
            self.stalled_attempts += 1

    def release(self) -> None:
        """End the lease of a shard that is not done. It can be leased again, from its last known position."""
        self.state = "pending"
        self.node = self.reached = None
        self.base = self.totals = _trim_to_committed_totals(self.totals)

    def resume_from_shard(self, ended: EndedShard) -> None:
        """Continue where the shard of an earlier run has stopped."""
        self.position, self.max_cursor = ended.position, ended.high
        self.base = self.totals = ended.totals
        if ended.position is not None or ended.totals != _ZERO_TOTALS:
            self._mark_begun()

    def restore_progress(self, progress: ShardProgress) -> None:
        self._mark_begun()
        self.attempt, self.position = progress.attempt, progress.position
        self.stalled_attempts = 0 if progress.position is not None else progress.attempt - 1
        self._failed_position = progress.position
        self.base = self.totals = _trim_to_committed_totals(progress.totals)
        self.error, self.code, self.max_cursor, self.at_ms = (
            progress.error,
            progress.code,
            progress.high,
            progress.at_ms,
        )

    def restore_outcome(self, ended: EndedShard) -> None:
        self.state, self.position, self.attempt = ended.state, ended.position, ended.attempt
        self.base = self.totals = ended.totals
        self.error, self.code, self.max_cursor = ended.error, ended.code, ended.high
        self.node = NodeId(ended.node) if ended.node else None
        self.at_ms, self.spent = ended.at_ms, ended.spent


ByState = defaultdict[str, dict[str, LiveShard]]
"""State -> key -> shard, in the order in which the shards entered the state. `_BEGUN`: see
`ShardSet.list_begun_shards`.
"""


class ShardSet(dict[str, LiveShard]):
    """The shards of a run by key, with an index by state, because there may be a hundred thousand of them."""

    def __init__(self, plans: Iterable[PlannedShard] = ()) -> None:
        self._by_state: ByState = defaultdict(OrderedDict)  # a dict is slow to find its first item after deletions
        super().__init__((plan.key, LiveShard(plan, plan.key, self._by_state)) for plan in plans)
        self._by_state["pending"].update(self)
        self.weight = sum(shard.plan.weight for shard in self.values())
        self._ended, self._succeeded = _ZERO_TOTALS, 0.0

    def list_begun_shards(self) -> list[LiveShard]:
        """Return the open shards on which work has begun. Those that ended since the last call go into the sums."""
        begun = self._by_state[_BEGUN]
        for shard in [shard for shard in begun.values() if shard.state not in OPEN_STATES]:
            del begun[shard.key]
            self._ended = self._ended.add(shard.totals)
            self._succeeded += shard.plan.weight * (shard.state == "succeeded")
        return list(begun.values())

    def sum_totals(self) -> Totals:
        running = [shard.totals for shard in self.list_begun_shards()]
        return functools.reduce(Totals.add, running, self._ended)

    def add_totals(self, unreported: Totals) -> None:
        self._ended = self._ended.add(unreported)

    def sum_weight_done(self) -> float:
        running = sum(
            interpolate_weight(shard.plan, shard.reached or shard.position) for shard in self.list_begun_shards()
        )
        return self._succeeded + running

    def list_shards_in_states(self, *states: str) -> list[LiveShard]:
        return [shard for state in states for shard in self._by_state[state].values()]

    @property
    def open_count(self) -> int:
        """How many shards have not ended."""
        return sum(len(self._by_state[state]) for state in OPEN_STATES)

    def find_leasable_shard(self, now: float) -> LiveShard | None:
        """Return the first shard that waits for a node, and not for its retry."""
        return next((shard for shard in self._by_state["pending"].values() if shard.retry_at <= now), None)

    def count_states(self) -> dict[str, int]:
        """Count the shards in each state, leaving out the states that no shard has."""
        return {state: len(shards) for state, shards in self._by_state.items() if shards and state != _BEGUN}


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class LiveRun:
    """A run in progress. `phase`: plan, wait (until the plan is durable), shards, publish.

    `solo`: one job does everything. `min_records`: with fewer records the run is not published. `step`: the plan or
    publish job, which is treated like a shard.
    """

    request: RunRequest
    name: str
    effective: EffectiveSpec
    generation: int
    token: Token
    scheduled_ms: int
    started_ms: int
    solo: bool
    min_records: int
    phase: str
    shards: ShardSet
    step: LiveShard
    crashes: int
    """How often the task has hung or crashed a worker of its own since its last progress."""
    streams: dict[str, model.StreamProfile] = field(default_factory=dict)
    throughput: ThroughputMeter = field(default_factory=ThroughputMeter)
    origin: str = ""
    since: Any = None
    ranges: list[tuple[Any, Any]] = field(default_factory=list)
    error: str = ""
    letter_count: int = 0
    published: bool = False
    known_fields: Fields | None = None
    """The fields that published runs have found; None until a job needs them."""
    reported_fields: Fields = field(default_factory=dict)
    """The fields that the shards of this run have reported."""
    maybe_published: bool = False
    """Whether an executor may have published the run, or may be doing so, without having reported it."""
    cancelled_since: float | None = None
    """When this steward first saw that the run is cancelled."""
    facts_dirty: bool = True
    retries: list[float] = field(default_factory=list)
    """A heap of the times at which failed jobs may be leased again."""
    unrecorded_ends: list[EndedShard] = field(default_factory=list)
    repeats: int = 0
    """How often this steward has repeated shards that a sink had lost."""
    sink_generation: int | None = None
    schema: Any = None
    """The types that the plan has inferred."""

    def restore_from_facts(self, facts: RunFacts) -> None:
        """Rebuild the run from the ledger. No shard counts as leased, so shards that still run are leased again."""
        if (fact := merge.pick_run_fact(facts.facts)) is not None:
            self.started_ms, self.scheduled_ms = fact.started_ms, fact.scheduled_ms
            self.origin, self.since, self.ranges = fact.origin, fact.since, list(fact.ranges)
            self.generation, self.crashes = fact.generation, fact.crashes
        plan = merge.pick_plan(facts)
        if plan is not None and not self.solo:
            self.adopt_plan(plan.shards, plan.schema)
        for key, ended in facts.ended.items():
            if key in self.shards:
                self.shards[key].restore_outcome(ended)
        for key, live in merge.merge_live_shards(facts).items():
            if key in self.shards:
                self.shards[key].restore_progress(live)
        self.letter_count = len([i for i in facts.letters if i not in facts.cleared])
        self.advance_phase()
        self.maybe_published = self.phase == "publish"

    def adopt_plan(self, shards: list[PlannedShard], schema: Any = None) -> None:
        self.shards, self.schema = ShardSet(shards), schema
        self.phase = "shards"

    def advance_phase(self) -> None:
        """Move on to publishing when every shard has ended. All must have succeeded. In a run over ranges, it is enough
        that all shards of one part have.
        """
        if self.phase != "shards" or self.solo or self.shards.open_count or self.explain_publish_blocker():
            return
        # The ledger still has a repeated shard as succeeded. If it has failed, its range must not count as covered.
        if not self.list_failed_shards() or (self.ranges and self.list_publishable_shards() and not self.repeats):
            attempt = self.step.attempt + 1 if self.repeats else 1
            self.phase = "publish"
            self.step = LiveShard(PlannedShard("publish"), "publish", attempt=attempt)

    def repeat_shards(self, lost: Collection[str]) -> None:
        """Go back from publishing, and run these finished shards again from what the sinks still have.

        The ledger keeps their ends. A steward that takes over therefore publishes, and finds the loss again.
        """
        before, self.shards = self.shards, ShardSet(shard.plan for shard in self.shards.values())
        for key, shard in self.shards.items():
            if key in lost:
                shard.attempt = before[key].attempt + 1
                shard.totals = Totals(fields=before[key].totals.fields)
            else:
                shard.restore_outcome(before[key].to_ended_shard(self.token, before[key].at_ms))
        self.phase, self.step.state = "shards", "failed"
        self.repeats += 1

    def explain_publish_blocker(self) -> str:
        """Return why the collected records may not be published; "" if they may."""
        max_cursor = next((shard.max_cursor for shard in self.shards.values() if shard.max_cursor is not None), None)
        totals = self.shards.sum_totals()
        refused = explain_unusable_run(totals.read, totals.written, totals.drops, min_records=self.min_records)
        return refused or explain_missing_cursor(self.lower_bound, max_cursor, totals.written)

    @property
    def replaces_output(self) -> bool:
        """Whether the run replaces what earlier runs have written."""
        spec = self.effective.spec
        full = spec.mode == "full" and self.request.kind != "letters"
        return full and any(sink.get("mode") not in ADDITIVE_MODES for sink in spec.sink)

    @property
    def resumes_by_position(self) -> bool:
        """Whether the run continues where the last one ended, without a field as a cursor."""
        return self.solo and self.effective.spec.mode == "incremental" and self.effective.spec.incremental is None

    @property
    def lower_bound(self) -> Since | None:
        """The cursor from which an incremental run reads."""
        if not self.since:
            return None
        section = self.effective.spec.incremental
        return Since(section.field if section else "", *self.since)

    def list_failed_shards(self) -> list[LiveShard]:
        return self.shards.list_shards_in_states("failed", "cancelled")

    def list_publishable_shards(self) -> tuple[str, ...]:
        """Return the shards that may be published. A part of a range is published only if all its shards succeeded;
        otherwise the next run collects the whole part again. If a shard that covers no part has failed, returns none.
        """
        missing = {repr(shard.plan.covers) for shard in self.list_failed_shards()}
        if repr(None) in missing:
            return ()
        done = (shard for shard in self.shards.values() if shard.state == "succeeded" or self.solo)
        return tuple(sorted(shard.key for shard in done if repr(shard.plan.covers) not in missing))

    def list_leased_shards(self) -> list[LiveShard]:
        return self.shards.list_shards_in_states(*LEASED_STATES) + [self.step] * (self.step.state in LEASED_STATES)

    def make_job_key(self, task: str, shard: LiveShard) -> JobKey:
        if shard is self.step:
            return JobKey(task, self.name, shard.key)
        return JobKey(task, self.name, "solo" if self.solo else "shard", shard.key)

    def find_shard(self, key: JobKey) -> LiveShard | None:
        if key.kind in ("plan", "publish"):
            return self.step if self.step.key == key.kind and self.phase in (key.kind, "wait") else None
        return self.shards.get(key.shard)

    def record_new_fields(self, fields: Fields) -> Fields:
        """Return the fields that no shard has reported before. Only these are stored, as thousands of shards repeat
        them.
        """
        new: Fields = {}
        for stream, names in fields.items():
            known = self.reported_fields.get(stream, ())
            if more := [name for name in names if name not in known]:
                new[stream] = more
        self.reported_fields = model.merge_fields(self.reported_fields, new)
        return new

    def can_cancel(self, now: float) -> bool:
        """Check whether a cancelled run can end as cancelled now.

        A run that may have been published cannot, because the next run would collect its records again. So the
        steward waits for the executor's report, or has the run published again, for at most `CANCEL_PUBLISH_TIMEOUT`
        seconds.
        """
        self.cancelled_since = now if self.cancelled_since is None else self.cancelled_since
        if self.phase != "publish":
            return not (self.solo and self.effective.spec.incremental is not None and self.list_leased_shards())
        return not (
            self.list_leased_shards() or (self.maybe_published and now < self.cancelled_since + CANCEL_PUBLISH_TIMEOUT)
        )

    def to_fact(self, state: str, *, finished_ms: int = 0, cursor: Any = None, error: str = "") -> model.RunFact:
        return model.RunFact(
            token=self.token,
            state=state,
            scheduled_ms=self.scheduled_ms,
            started_ms=self.started_ms,
            finished_ms=finished_ms,
            origin=self.origin,
            revision=self.effective.revision,
            generation=self.generation,
            totals=self.shards.sum_totals(),
            error=error,
            cursor=cursor,
            ranges=self.ranges,
            shards=self.shards.count_states(),
            since=self.since,
            published=self.published,
            crashes=self.crashes,
            streams=trim_profiles(self.streams, self.shards.sum_totals().read) if finished_ms and self.streams else {},
            checked=True,
            sink_generation=self.sink_generation,
        )


def interpolate_weight(plan: PlannedShard, position: Any) -> float:
    """Return the part of a shard's weight that lies before `position`; 0 if its positions are not numbers."""
    start = plan.start or 0
    if not all(isinstance(number, int | float) for number in (position, start, plan.end)) or plan.end <= start:
        return 0.0
    return plan.weight * float(max(0.0, min(1.0, (position - start) / (plan.end - start))))


def _trim_to_committed_totals(totals: Totals) -> Totals:
    """Return the totals on which the next attempt builds. It reads again what was read after the last commit."""
    return replace(totals, read=min(totals.read, totals.written + totals.skipped + totals.dead))
