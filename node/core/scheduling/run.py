"""A run in the memory of its steward. The next steward rebuilds it from the facts in the ledger."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import list_gaps
from collect_node._plugin.outcomes import GAP
from collect_node.plugin import Since
from node.core.forecast.streams import trim_profiles
from node.core.protocol.jobs import JobKey, JobKind, PlannedReport, explain_missing_cursor, explain_unusable_run
from node.core.scheduling.shards import LEASED_STATES, OPEN_STATES, LiveShard, ShardSet
from node.core.scheduling.streams import RunStreams
from node.core.scheduling.timing import ThroughputMeter
from node.spec.effective import EffectiveSpec
from sharding.ownership import Token
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.facts import (
    BoundNames,
    EndedShard,
    Fields,
    PlannedShard,
    StreamPlan,
    Totals,
    make_publish_key,
    split_shard_key,
)
from state.merge import RunRequest

ADDITIVE_MODES = ("append", "upsert")
"""Modes of a sink in which even a full run keeps what earlier runs have written."""
CANCEL_PUBLISH_TIMEOUT = 30.0
"""Seconds for which a cancelled run tries to complete a publish that may have begun."""
MAX_TAKEOVERS = 20
"""The most takeovers that a run remembers. A change stream is one run for months."""
SAME_TAKEOVER_MS = 60_000
"""Shards that pass between the same two nodes within this time count as one takeover."""


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class LiveRun:
    """A run in progress, in the memory of its steward.

    Attributes:
        solo: Whether one job reads and publishes everything.
        min_records: The fewest records with which the run is published.
        phase: "plan", "wait" (until the plan is durable), "shards", "publish" or "steps".
        step: The job that plans, publishes or runs the task's `[[steps]]`. It is tracked like a shard.

    """

    request: RunRequest
    name: str
    effective: EffectiveSpec
    """The task's spec and generation as they were when the run began. They never change."""
    fingerprint: str
    generation: int
    token: Token
    scheduled_ms: int
    started_ms: int
    load_ms: int
    solo: bool
    min_records: int
    phase: str
    shards: ShardSet
    step: LiveShard
    crashes: int
    """How often the task has hung or crashed a worker of its own since its last progress."""
    host_failures: tuple[model.HostFailure, ...] = ()
    """The hosts on which jobs of the task have failed, oldest first."""
    takeovers: tuple[model.Takeover, ...] = ()
    plugin_versions: dict[str, str] = field(default_factory=dict)
    """The version of each outside plugin with which the run began, by "kind:name"."""
    has_begun: bool = False
    """Whether this steward or an earlier one may have leased a job of the run."""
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
    bound_names: BoundNames | None = None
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
    has_copied_facts: bool = False
    """Whether this steward has written its own copy of what other stewards recorded about the run."""
    repeats: int = 0
    """How often this steward has repeated shards that a sink had lost."""
    sink_generation: int | None = None
    published_plan: PlannedReport | None = None
    """The report of a planning job that has also copied and published the run. It is kept until the plan is durable."""
    schema: Any = None
    """The types that the plan has inferred."""
    only_stream: StreamPlan | None = None
    """The key and the mode that the plan has chosen for the sinks of a task with a single stream."""
    stream_runs: RunStreams | None = None
    """The run's streams, if it has several. It then stays in the phase "shards" until all are published."""
    cursor: Any = None
    """The cursor that the run leaves, once it is published."""
    loaded: model.FinishedLoad | None = None
    upstream: dict[str, str] = field(default_factory=dict)
    due_ms: int = 0
    """The time that its jobs fill into `{due}`; 0 if the task does not use that."""
    skipped_ms: tuple[int, ...] = ()

    def restore_from_facts(self, facts: RunFacts) -> None:
        """Rebuild the run from the ledger. No shard counts as leased, so shards that still run are leased again."""
        self.has_begun = True
        if (fact := merge.pick_run_fact(facts.facts)) is not None:
            self.started_ms = fact.started_ms
            self.scheduled_ms = fact.scheduled_ms
            self.origin = fact.origin
            self.since = fact.since
            self.ranges = list(fact.ranges)
            self.generation = fact.generation
            self.crashes = fact.crashes
            self.host_failures = fact.host_failures
            self.takeovers = fact.takeovers
            self.plugin_versions = fact.plugin_versions
            self.load_ms = fact.load_ms or fact.started_ms
            self.upstream = fact.upstream
            self.due_ms = fact.due_ms or self.due_ms
            self.skipped_ms = fact.skipped_ms

        plan = merge.pick_plan(facts)
        if plan is not None and not self.solo:
            self.adopt_stored_plan(plan)
        for key, ended in facts.ended.items():
            if key in self.shards:
                self.shards[key].restore_outcome(ended)
        progress = dict(merge.merge_live_shards(facts))
        for key in [key for key in progress if key in self.shards]:
            self.shards[key].restore_progress(progress.pop(key))
        self.letter_count = len([i for i in facts.letters if i not in facts.cleared])

        self.advance_phase()
        if fact is not None and fact.loaded is not None:
            self.published = fact.published
            self.cursor = fact.cursor
            self.begin_steps(fact.loaded)
            if self.step.key in progress:
                self.step.position = progress[self.step.key].position  # the number of steps that have succeeded
        self.maybe_published = self.phase == "publish"

    def record_takeover(self, takeover: model.Takeover) -> None:
        """Add a takeover to the next fact of the run, unless another shard has just passed between the same nodes."""
        recent = (known for known in self.takeovers if takeover.at_ms - known.at_ms < SAME_TAKEOVER_MS)
        moves = {(known.node, known.former) for known in recent if not known.is_steward}
        if takeover.is_steward or (takeover.node, takeover.former) not in moves:
            self.takeovers = (*self.takeovers, takeover)[-MAX_TAKEOVERS:]
            self.facts_dirty = True

    def pin_versions(self, versions: Mapping[str, str]) -> None:
        """Record the versions of outside plugins that a job of the run uses, unless an earlier job has set them."""
        if versions.keys() - self.plugin_versions.keys():
            self.plugin_versions = {**versions, **self.plugin_versions}
            self.facts_dirty = True

    def begin_steps(self, loaded: model.FinishedLoad) -> None:
        """Move on to the task's `[[steps]]`. A run that only retries them has no shards."""
        self.loaded = loaded
        self.phase = "steps"
        self.facts_dirty = True
        self.step = LiveShard(PlannedShard("steps"), "steps")
        if not self.published:
            self.shards = ShardSet()

    def adopt_stored_plan(self, plan: model.RunPlan) -> None:
        self.adopt_plan(plan.shards, plan.schema, plan.streams)
        if plan.warnings or plan.choices:
            self.shards.add_totals(Totals(fields=plan.choices, warnings=plan.warnings, notices=plan.notices))

    def adopt_plan(self, shards: list[PlannedShard], schema: Any = None, streams: Sequence[StreamPlan] = ()) -> None:
        self.shards = ShardSet(shards)
        self.schema = schema
        self.phase = "shards"
        if streams and streams[0].name:
            self.stream_runs = RunStreams(streams, self.shards, self.min_records)
        elif streams:
            self.only_stream = streams[0]

    def is_stream_publish(self, shard: LiveShard) -> bool:
        """Check whether the shard publishes one of several streams."""
        return self.stream_runs is not None and shard.key == make_publish_key(split_shard_key(shard.key)[0])

    def advance_phase(self, ended: LiveShard | None = None) -> None:
        """Move on to publishing if every shard has succeeded, and `explain_publish_blocker` finds no obstacle.

        In a run over ranges, it is enough that all shards have ended and those of one part have succeeded. In a run of
        several streams, each is published on its own; `ended` is the shard that has just ended, or None to check all.
        """
        if self.stream_runs is not None:
            closed = self.stream_runs.advance_streams(ended) if self.phase == "shards" else ()
            self.unrecorded_ends += [shard.to_ended_shard(self.token, self.started_ms) for shard in closed]
            return

        if self.phase != "shards" or self.solo or self.shards.open_count:
            return
        if self.explain_publish_blocker():
            return
        # The ledger still has a repeated shard as succeeded. If it has failed, its range must not count as covered.
        if not self.list_failed_shards() or (self.ranges and self.list_publishable_shards() and not self.repeats):
            attempt = self.step.attempt + 1 if self.repeats else 1
            self.phase = "publish"
            self.step = LiveShard(PlannedShard("publish"), "publish", attempt=attempt)

    def repeat_shards(self, lost: Collection[str]) -> None:
        """Go back from publishing, and run the finished shards in `lost` again, because a sink lacks their rows.

        The ledger still shows them as finished. A steward that takes over therefore tries to publish, and finds the
        loss again.
        """
        before = self.shards
        self.shards = ShardSet(shard.plan for shard in self.shards.values())
        earlier = before.sum_totals()
        self.shards.add_totals(Totals(warnings=earlier.warnings, notices=earlier.notices))
        for key, shard in self.shards.items():
            if key in lost:
                shard.attempt = before[key].attempt + 1
                shard.totals = Totals(fields=before[key].totals.fields)
            else:
                shard.restore_outcome(before[key].to_ended_shard(self.token, before[key].at_ms))
        self.phase = "shards"
        self.step.state = "failed"
        self.repeats += 1

    def explain_publish_blocker(self) -> str:
        """Return why the collected records may not be published; "" if they may."""
        if self.effective.spec.has_target_scopes:  # each was checked and published by itself
            return ""
        max_cursor = next((shard.max_cursor for shard in self.shards.values() if shard.max_cursor is not None), None)
        totals = self.shards.sum_totals()
        refused = explain_unusable_run(totals.read, totals.written, totals.drops, min_records=self.min_records)
        return refused or explain_missing_cursor(self.lower_bound, max_cursor, totals.written)

    def list_replaced_streams(self) -> set[str]:
        """Return the streams in which the run replaces what earlier runs have written. "" stands for a single one."""
        spec = self.effective.spec
        if self.request.kind == "letters":
            return set()
        if self.stream_runs is None:
            replaces = spec.mode == "full" and any(sink.get("mode") not in ADDITIVE_MODES for sink in spec.sink)
            return {""} if replaces else set()

        full = (stream for stream in self.stream_runs.list_published_streams() if stream.mode == "full")
        return {stream.name for stream in full if any(sink.mode not in ADDITIVE_MODES for sink in stream.sinks)}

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
        shards = self.shards.list_shards_in_states(*LEASED_STATES)
        if self.step.state in LEASED_STATES:
            shards.append(self.step)
        return shards

    def find_retried_shard(self) -> LiveShard | None:
        """Return an open shard, or `step`, whose last attempt has failed, if no later one has made progress."""
        for shard in (*self.shards.list_begun_shards(), self.step):
            if shard.error and shard.state in OPEN_STATES and not shard.has_recovered:
                return shard
        return None

    def make_job_key(self, task: str, shard: LiveShard) -> JobKey:
        if shard is self.step:
            return JobKey(task, self.name, shard.key)
        if self.is_stream_publish(shard):
            return JobKey(task, self.name, JobKind.PUBLISH, shard.key)
        return JobKey(task, self.name, JobKind.SOLO if self.solo else JobKind.SHARD, shard.key)

    def find_shard(self, key: JobKey) -> LiveShard | None:
        if key.kind in (JobKind.PLAN, JobKind.PUBLISH, JobKind.STEPS) and not key.shard:
            return self.step if self.step.key == key.kind and self.phase in (key.kind, "wait") else None
        return self.shards.get(key.shard)

    def record_new_fields(self, fields: Fields) -> Fields:
        """Remember these fields, and return those that no shard of the run has reported before.

        Only the new ones are stored, because thousands of shards report the same fields.
        """
        new: Fields = {}
        for stream, names in fields.items():
            known = self.reported_fields.get(stream, ())
            if more := [name for name in names if name not in known]:
                new[stream] = more
        self.reported_fields = model.merge_fields(self.reported_fields, new)
        return new

    def can_cancel(self, now: float, *, awaits_reports: bool) -> bool:
        """Check whether a cancelled run can end as cancelled now. The first call sets `cancelled_since`.

        A run that may have been published cannot, because the next run would collect its records again. So the steward
        waits for the executor's report, or has the run published again, for at most `CANCEL_PUBLISH_TIMEOUT` seconds.

        With `awaits_reports`, the run also waits for the last report of each job. A task batch needs that to count the
        rows of a commit that was under way. An outside plugin needs it because a blocking call cannot be interrupted,
        and must be over before a retry repeats it.
        """
        if self.cancelled_since is None:
            self.cancelled_since = now

        leased = self.list_leased_shards()
        if awaits_reports and (leased or self.published_plan is not None):
            return False
        if any(map(self.is_stream_publish, leased)):
            return False
        # The job that plans a small run also publishes it. Its cursor counts once that plan is durable.
        if self.phase in ("plan", "wait") and self.effective.spec.mode != "full":
            return self.phase == "plan" and not leased
        if self.phase != "publish":  # a solo job publishes too
            return not (self.solo and self.effective.spec.incremental is not None and leased)
        awaits_publish = self.maybe_published and now < self.cancelled_since + CANCEL_PUBLISH_TIMEOUT
        return not (leased or awaits_publish)

    def to_fact(self, state: str, *, finished_ms: int = 0, error: str = "") -> model.RunFact:
        totals = self.shards.sum_totals()
        profiles = trim_profiles(self.streams, totals.read) if finished_ms and self.streams else {}
        # The next steward needs the definition of an open run, unless that is the submitted one.
        spec = self.effective.raw if self.effective.revision and state == "running" else b""

        return model.RunFact(
            token=self.token,
            state=state,
            scheduled_ms=self.scheduled_ms,
            started_ms=self.started_ms,
            finished_ms=finished_ms,
            origin=self.origin,
            revision=self.effective.revision,
            generation=self.generation,
            totals=totals,
            error=error,
            cursor=self.cursor,
            ranges=self.ranges,
            shards=self.shards.count_states(),
            since=self.since,
            published=self.published,
            crashes=self.crashes,
            load_ms=self.load_ms,
            streams=profiles,
            sink_generation=self.sink_generation,
            loaded=self.loaded,
            upstream=self.upstream,
            error_code=self._find_error_code() if error else "",
            fingerprint=self.fingerprint,
            spec=spec,
            fault=self.find_fault() if error else None,
            host_failures=self.host_failures,
            takeovers=self.takeovers,
            plugin_versions=self.plugin_versions,
            due_ms=self.due_ms,
            skipped_ms=self.skipped_ms,
        )

    def _find_error_code(self) -> str:
        return next((job.code for job in (self.step, *self.list_failed_shards()) if job.code), "")

    def find_gap(self) -> tuple[str, Fault] | None:
        """Return the text and the fault of the first gap in the run's rows that the task does not accept, or None."""
        notices = self.shards.sum_totals().notices or {}
        for text in list_gaps(notices):
            notice = notices[text]
            if notice.kind not in self.effective.spec.expect.dismissed:
                return text, Fault(code=GAP, notice=notice.kind, table=notice.table)
        return None

    def find_fault(self) -> Fault | None:
        """Return the `Fault` of the run's error, from `step`, a failed shard, a stream's plan or a target; or None."""
        plans = self.stream_runs.plans.values() if self.stream_runs else ()
        faults = [job.fault for job in (self.step, *self.list_failed_shards())] + [plan.fault for plan in plans]
        return next(filter(None, faults), None) or self._find_target_fault()

    def _find_target_fault(self) -> Fault | None:
        """Return the cause and the remedies of the first failed target that the run was asked for, if it has any."""
        chosen = self.request.targets
        parts = [shard.totals.targets for shard in self.shards.values() if shard.totals.targets]
        faults = {target: fault for part in parts for target, _, fault in part.errors if not chosen or target in chosen}
        first = faults[min(faults)] if faults else None
        if first is None or not (first.cause or first.remedies):
            return None
        return Fault(cause=first.cause, remedies=first.remedies)
