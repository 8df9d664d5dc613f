"""Learns from the finished runs of one task, and reports which of them were unusual."""

import datetime as dt
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import islice, takewhile
from typing import NamedTuple

from collect_node.plurals import format_count
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Anomaly, ForecastRange
from node.core.forecast.baseline import Baseline, Season
from node.core.forecast.prediction import MovingAverage
from node.core.forecast.streams import MAX_STREAMS, SchemaTracker
from node.core.protocol.run_notes import select_source_fields
from node.spec.effective import EffectiveSpec
from node.spec.schedule import find_next_instant, load_timezone
from node.spec.units import format_duration
from sharding.ownership import NO_TOKEN
from state import merge
from state.entries import RunFacts, TaskFacts
from state.facts import FactKind, RunFact, RunSample, StreamProfile, Totals, decode_checked_fact, encode_fact
from state.summaries import is_run_pruned

MAX_RECENT_RUNS = 60
"""The number of latest runs that a node checks for anomalies when it reads a task's history, and keeps with them."""
MAX_TRAINING_RUNS = 2100
"""Runs that a node learns from: a week of runs every five minutes."""
SAMPLES_PER_HOUR = 3
"""Pruned runs that are remembered for each hour of the week. Their median tolerates one unusual run."""
MIN_SHARED_RUNS = 10
"""From this many runs on, a node keeps what it has learned about a task even if it is not the steward."""
GOOD_STATES = ("succeeded", "partial")
DEADLINE_MISSED = "deadline missed"


class RunMetric(NamedTuple):
    """A quantity that is measured for each run.

    Attributes:
        min_delta: The smallest absolute difference from the expected value that can be unusual.
        min_ratio: The smallest such difference as a fraction of the expected value.
        two_sided: Whether values below the expected one can be unusual too.

    """

    formatter: Callable[[float], str]
    min_delta: float
    min_ratio: float
    two_sided: bool = False

    def create_baseline(self) -> Baseline:
        return Baseline(min_delta=self.min_delta, min_ratio=self.min_ratio)


RUN_METRICS = {
    "records": RunMetric(partial(format_count, noun="row"), 2, 0.18, two_sided=True),
    "bytes": RunMetric(partial(format_count, noun="byte"), 1024, 0.18, two_sided=True),
    "duration": RunMetric(format_duration, 60, 0.5),  # a cold cache or a busy host adds seconds to any run
    "errors": RunMetric(partial(format_count, noun="failed attempt"), 3, 1.0),
    "dead_letters": RunMetric(partial(format_count, noun="dead letter"), 3, 0.5),
}


def _count_failed_attempts(run: RunFacts) -> int:
    return sum(shard.attempt - 1 for shard in run.ended.values())


def select_run_samples(old_runs: TaskFacts, desired: merge.DesiredState) -> list[RunSample]:
    """Return the figures to keep of pruned runs for forecasts: the last `SAMPLES_PER_HOUR` of each hour of the week.

    The samples of earlier summaries are included, and the oldest comes first.
    """
    by_time = {item.scheduled_ms: item for summary in old_runs.summaries for item in summary.samples}
    # Retries, replays and runs of some targets do only a part of the work, so they are no samples.
    limited_runs = {request.run for request in desired.requests if request.kind != "run" or request.targets}
    for name, run in old_runs.runs.items():
        fact = merge.pick_run_fact(run.facts)
        if fact and fact.state in GOOD_STATES and not fact.error and name not in limited_runs:
            streams = {stream: item.records for stream, item in fact.streams.items() if len(fact.streams) > 1}
            by_time[fact.scheduled_ms] = RunSample(
                fact.generation, fact.scheduled_ms, fact.started_ms, fact.finished_ms,
                fact.totals.read, fact.totals.bytes, fact.totals.dead, _count_failed_attempts(run), streams,
            )  # fmt: skip

    hours: dict[int, list[int]] = {}  # hour of the week -> scheduled times
    for ms in sorted(by_time):
        hours.setdefault(ms // 3_600_000 % (7 * 24), []).append(ms)
    return [by_time[ms] for ms in sorted(ms for times in hours.values() for ms in times[-SAMPLES_PER_HOUR:])]


def _sample_to_run(sample: RunSample) -> RunFact:
    return RunFact(
        NO_TOKEN, "succeeded", sample.scheduled_ms, sample.started_ms, sample.finished_ms,
        generation=sample.generation, totals=Totals(read=sample.read, bytes=sample.bytes, dead=sample.dead),
        streams={stream: StreamProfile(records) for stream, records in sample.streams.items()},
    )  # fmt: skip


def measure_run(fact: RunFact, errors: int) -> dict[str, float]:
    metrics = {
        "records": fact.totals.read,
        "bytes": fact.totals.bytes,
        "duration": (fact.finished_ms - fact.started_ms) / 1000,
        "errors": errors,
        "dead_letters": fact.totals.dead,
    }
    return {name: max(0, value) for name, value in metrics.items()}


class PastRun(NamedTuple):
    """A finished run with its anomalies.

    If the user has marked the run as normal, `normal` holds its values by metric and stream.
    """

    encoded_fact: bytes
    state: str
    anomalies: list[Anomaly]
    normal: dict[tuple[str, str], float]

    @property
    def fact(self) -> RunFact:
        fact: RunFact = decode_checked_fact(FactKind.RUN, self.encoded_fact)
        return fact


class PastRuns:
    """The finished runs of one task, and what they predict.

    Attributes:
        recent: The latest runs by id, oldest first.
        last_good: The last run that has delivered its records.
        metrics: The measurements of that run, by the names in `RUN_METRICS`.

    """

    def __init__(self, facts: TaskFacts, effective: EffectiveSpec, desired: merge.DesiredState) -> None:
        self.effective = effective
        self.desired = desired
        self._late_changes = facts.runs.late_changes
        self.recent: dict[str, PastRun] = {}
        self.last_good: RunFact | None = None
        self.metrics: dict[str, float] = {}
        self._baselines: dict[str, Baseline] = {}
        self._streams: dict[str, Baseline] = {}
        self._schemas = SchemaTracker()
        self._milliseconds = MovingAverage()
        self._seasonal = effective.spec.is_periodic and _has_seasons(effective.spec.schedule)
        self._last_learned = ""
        self._backfill_end_ms = 0

    def is_current(self, facts: TaskFacts, effective: EffectiveSpec) -> bool:
        """Check whether these statistics still hold: the task has the same spec, and no earlier run has changed."""
        return self.effective is effective and self._late_changes == facts.runs.late_changes

    def learn_new_runs(self, facts: TaskFacts, desired: merge.DesiredState) -> None:
        """Learn from the runs that have ended since the last call."""
        if facts.runs.newest <= self._last_learned:
            return

        summary = merge.pick_largest_summary(facts) if self.last_good is None else None
        if summary:  # begin with the samples of the pruned runs
            for sample in summary.samples:
                self._learn_run(_sample_to_run(sample), sample.errors, None, judge=False)

        kinds = {request.run: "targets" if request.targets else request.kind for request in desired.requests}
        kinds |= {request.run: "backfill" for request in desired.requests if request.due_ms is not None}
        names = takewhile(lambda name: name > self._last_learned, reversed(facts.runs))

        # Oldest first; the newest run has the age 0.
        for age, name in reversed(list(enumerate(islice(names, MAX_TRAINING_RUNS)))):
            fact = merge.pick_run_fact(facts.runs[name].facts)
            if fact is None or fact.state not in merge.TERMINAL or is_run_pruned(facts.summaries, name):
                continue
            self._last_learned = name
            anomalies = self._learn_run(
                fact, _count_failed_attempts(facts.runs[name]), kinds.get(name), judge=age < MAX_RECENT_RUNS
            )

            # If the user has marked an unusual run as normal, its values replace its anomalies.
            accepted = self._iter_measurements(fact) if anomalies and name in desired.normal else ()
            normal = {(metric, stream): value for metric, stream, _, value in accepted}
            self.recent[name] = PastRun(encode_fact(fact), fact.state, [] if normal else anomalies, normal)
            if len(self.recent) > MAX_RECENT_RUNS:
                del self.recent[next(iter(self.recent))]

    def _learn_run(self, fact: RunFact, errors: int, kind: str | None, *, judge: bool) -> list[Anomaly]:
        """Learn from one run, and return its anomalies.

        `kind` is the kind of the run's request, or "targets" if the run has collected only some of the task's targets.
        """
        if kind == "backfill":  # it says nothing about the age of the newest data, and has no deadline
            self._backfill_end_ms = fact.finished_ms
            return []
        if fact.state not in GOOD_STATES or fact.error:
            return []
        if kind in ("letters", "targets") or fact.generation != self.effective.generation:
            return []

        spec = self.effective.spec
        first = self.last_good is None
        self.metrics = measure_run(fact, errors)
        self.last_good = fact
        anomalies = list(self._schemas.detect_changes(fact.streams))
        # All fields are new in the first run. Later, this finds the new fields that the sampled profiles have missed.
        if not anomalies and not first:
            anomalies = list(_report_new_fields(fact))

        # A retry does only a part of the work. The first incremental run reads all existing data.
        if kind != "retry" and not (first and spec.mode == "incremental"):
            self._milliseconds.add(self.metrics["duration"] * 1000)
            if not spec.skips_targets:  # the size of such a run depends on how much has changed
                anomalies += self._find_anomalies(fact, judge=judge)
        return [*_check_expectations(spec, fact, self._backfill_end_ms), *(anomalies if spec.expect.anomalies else ())]

    def _find_anomalies(self, fact: RunFact, *, judge: bool) -> list[Anomaly]:
        """Record the run's measurements in the baselines. With `judge`, also return those that are unusual."""
        season = self._get_season(fact.scheduled_ms)
        by_metric: dict[str, list[Anomaly]] = {}
        for name, stream, baseline, value in self._iter_measurements(fact):
            if not judge:
                baseline.record_value(season, value)
                continue

            metric = RUN_METRICS[name]
            usual = baseline.check_and_record_value(season, value)
            if usual is None or not (value > usual or metric.two_sided):
                continue
            normal = (run.normal.get((name, stream)) for run in self.recent.values())
            if any(known is not None and baseline.is_near_expected(value, known) for known in normal):
                continue  # the user has marked such a value as normal

            label = "rows" if name == "records" else name.replace("_", " ")
            cause = f"{label} {'above' if value > usual else 'below'} normal"
            text = f"{metric.formatter(value)} instead of about {metric.formatter(usual)}"
            by_metric.setdefault(name, []).append(Anomaly(cause, f"{stream}: {text}" if stream else text))

        if "records" in by_metric:
            by_metric.pop("bytes", None)  # it would only repeat that anomaly
        return [anomaly for anomalies in by_metric.values() for anomaly in anomalies[:10]]

    def _iter_measurements(self, fact: RunFact) -> Iterator[tuple[str, str, Baseline, float]]:
        """Yield (metric, stream, baseline, value) for the whole run, then for each stream if it has several."""
        self._baselines = self._baselines or {name: metric.create_baseline() for name, metric in RUN_METRICS.items()}
        for name, baseline in self._baselines.items():
            yield name, "", baseline, self.metrics[name]

        if len(fact.streams) > 1:
            for stream in fact.streams:
                if stream not in self._streams and len(self._streams) < MAX_STREAMS:
                    self._streams[stream] = RUN_METRICS["records"].create_baseline()
        if fact.streams:  # a known stream that this run lacks counts with 0 records
            for stream, baseline in self._streams.items():
                profile = fact.streams.get(stream)
                yield "records", stream, baseline, max(0, profile.records) if profile else 0

    def _get_season(self, ms: int) -> Season:
        if not self._seasonal:
            return ()
        local = dt.datetime.fromtimestamp(ms / 1000, load_timezone(self.effective.spec.timezone))
        return local.hour, local.weekday()

    @property
    def learning(self) -> bool:
        return not self._baselines or self._baselines["records"].learning

    def predict_records(self, due_ms: int) -> ForecastRange | None:
        """Predict how many records a run that is due at this time will read."""
        return self._baselines["records"].predict_band(self._get_season(due_ms)) if self._baselines else None

    def predict_duration(self) -> ForecastRange | None:
        """Predict how many seconds the next run will take."""
        ms = self._milliseconds.predict_band()
        return None if ms is None else ForecastRange(ms.low / 1000, ms.expected / 1000, ms.high / 1000)


def find_past_runs(facts: TaskFacts, effective: EffectiveSpec, desired: merge.DesiredState) -> PastRuns:
    """Return the cached `PastRuns` of a task if it is still valid, or else a new one.

    The caller must call its `learn_new_runs`.
    """
    known = facts.forecast
    if isinstance(known, PastRuns) and (known.effective.raw, known.desired) == (effective.raw, desired):
        known.effective = effective  # each reader decodes its own
        if known.is_current(facts, effective):
            return known

    past_runs = PastRuns(facts, effective, desired)
    if len(facts.runs) >= MIN_SHARED_RUNS:
        facts.forecast = past_runs
    return past_runs


@lru_cache(maxsize=1024)
def _has_seasons(schedule: str) -> bool:
    """Check whether forecasts for this schedule should depend on the hour of the week.

    They do if it is due at most once a minute and at least once a week.
    """
    first = find_next_instant(schedule, "UTC", dt.datetime(2001, 1, 1, tzinfo=dt.UTC))
    return dt.timedelta(minutes=1) <= find_next_instant(schedule, "UTC", first) - first <= dt.timedelta(days=7)


def _report_new_fields(fact: RunFact) -> Iterator[Anomaly]:
    for stream, names in select_source_fields(fact.totals.fields).items():
        yield Anomaly("fields changed", f"{stream or 'the source'} has new fields: {', '.join(names[:10])}")


def _check_expectations(spec: TaskSpec, fact: RunFact, backfill_end_ms: int) -> Iterator[Anomaly]:
    """Compare a run with `[expect]`. Its wait for the runs for past times, until `backfill_end_ms`, does not count."""
    max_records = spec.expect.max_records
    deadline = spec.expect.deadline
    if max_records is not None and fact.totals.read > max_records:
        yield Anomaly(
            "too many rows", f"{format_count(fact.totals.read, 'row')}, but expect.max_records is {max_records:,}"
        )
    if deadline is not None:
        overrun = (fact.finished_ms - max(fact.scheduled_ms, backfill_end_ms)) / 1000 - deadline
        if overrun > 0:
            yield Anomaly(DEADLINE_MISSED, f"ended {format_duration(overrun)} after its deadline")
