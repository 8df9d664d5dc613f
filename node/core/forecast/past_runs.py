"""Learns from the finished runs of one task, and reports which of them were unusual."""

import datetime as dt
from collections.abc import Callable, Iterator
from typing import NamedTuple

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Anomaly, ForecastRange
from node.core.forecast.baseline import Baseline, Season
from node.core.forecast.prediction import MovingAverage
from node.core.forecast.streams import MOST_STREAMS, Schemas
from node.spec.effective import Effective
from node.spec.schedule import next_instant, zone
from node.spec.units import duration_text
from sharding.ownership import NO_TOKEN
from state import merge
from state.entries import RunFacts, TaskFacts
from state.facts import RunFact, Sample, StreamProfile, Totals
from state.summaries import is_past

RECENT = 60
"""Runs that are judged when a node begins to learn, and whose anomalies are kept."""
OLDEST = 2100
"""Runs that a node learns from: a week of runs every five minutes."""
SAMPLES = 3
"""Pruned runs that are remembered for each hour of the week. Their median tolerates one unusual run."""
GOOD = ("succeeded", "partial")
MISSED = "deadline missed"


class Figure(NamedTuple):
    """A quantity measured for each run. `least`, `share`: see `Baseline`. `falls`: low values are unusual too."""

    text: Callable[[float], str]
    least: float
    share: float
    falls: bool = False

    def baseline(self) -> Baseline:
        return Baseline(least=self.least, share=self.share)


FIGURES = {
    "records": Figure("{:,.0f} records".format, 2, 0.18, falls=True),
    "bytes": Figure("{:,.0f} bytes".format, 1024, 0.18, falls=True),
    "duration": Figure(duration_text, 5, 0.5),
    "errors": Figure("{:,.0f} failed attempts".format, 3, 1.0),
    "dead_letters": Figure("{:,.0f} dead letters".format, 3, 0.5),
}


def _errors(run: RunFacts) -> int:
    return sum(shard.attempt - 1 for shard in run.ended.values())


def samples_of(old: TaskFacts, desired: merge.Desired) -> list[Sample]:
    """The samples to keep from these runs and summaries, oldest first."""
    found = {one.scheduled_ms: one for summary in old.summaries for one in summary.samples}
    partial = {request.run for request in desired.requests if request.kind != "run"}
    for name, run in old.runs.items():
        if (fact := merge.run_fact(run.facts)) and fact.state in GOOD and name not in partial:
            streams = {stream: one.records for stream, one in fact.streams.items() if len(fact.streams) > 1}
            found[fact.scheduled_ms] = Sample(
                fact.generation, fact.scheduled_ms, fact.started_ms, fact.finished_ms,
                fact.totals.read, fact.totals.bytes, fact.totals.dead, _errors(run), streams,
            )  # fmt: skip
    hours: dict[int, list[int]] = {}
    for ms in sorted(found):
        hours.setdefault(ms // 3_600_000 % (7 * 24), []).append(ms)
    return [found[ms] for ms in sorted(ms for same in hours.values() for ms in same[-SAMPLES:])]


def _as_run(sample: Sample) -> RunFact:
    return RunFact(
        NO_TOKEN, "succeeded", sample.scheduled_ms, sample.started_ms, sample.finished_ms,
        generation=sample.generation, totals=Totals(read=sample.read, bytes=sample.bytes, dead=sample.dead),
        streams={stream: StreamProfile(records) for stream, records in sample.streams.items()},
    )  # fmt: skip


def figures_of(fact: RunFact, errors: int) -> dict[str, float]:
    found = {
        "records": fact.totals.read,
        "bytes": fact.totals.bytes,
        "duration": (fact.finished_ms - fact.started_ms) / 1000,
        "errors": errors,
        "dead_letters": fact.totals.dead,
    }
    return {name: max(0, value) for name, value in found.items()}


class PastRun(NamedTuple):
    """`normal`: (figure, stream) -> value, if the user marked the run as normal."""

    fact: RunFact
    anomalies: list[Anomaly]
    normal: dict[tuple[str, str], float]


class PastRuns:
    """`recent`: by id, oldest first. `last_good`: the last run that delivered its records. `figures`: its figures."""

    def __init__(self, effective: Effective) -> None:
        self.effective = effective
        self.recent: dict[str, PastRun] = {}
        self.last_good: RunFact | None = None
        self.figures: dict[str, float] = {}
        self._baselines: dict[str, Baseline] = {}
        self._streams: dict[str, Baseline] = {}
        self._schemas = Schemas()
        self._milliseconds = MovingAverage()
        self._seasonal = _has_seasons(effective.spec)
        self._seen: set[str] = set()

    def catch_up(self, facts: TaskFacts, desired: merge.Desired) -> None:
        """Learn from the runs that have ended since the last call."""
        if self._seen == facts.runs.keys():
            return
        if self.last_good is None and (summary := merge.fullest(facts)):
            for sample in summary.samples:
                self._learn(_as_run(sample), sample.errors, None, judge=False)
        self._seen &= facts.runs.keys()
        kinds = {request.run: request.kind for request in desired.requests}
        names = sorted(facts.runs.keys() - self._seen)
        self._seen.update(names[:-OLDEST])
        for age, name in reversed(list(enumerate(reversed(names[-OLDEST:])))):
            fact = merge.run_fact(facts.runs[name].facts)
            if fact is None or fact.state not in merge.TERMINAL or is_past(facts.summaries, name):
                continue
            self._seen.add(name)
            found = self._learn(fact, _errors(facts.runs[name]), kinds.get(name), judge=age < RECENT)
            accepted = self._measured(fact) if found and name in desired.normal else ()
            normal = {(figure, stream): value for figure, stream, _, value in accepted}
            self.recent[name] = PastRun(fact, [] if normal else found, normal)
            if len(self.recent) > RECENT:
                del self.recent[next(iter(self.recent))]

    def _learn(self, fact: RunFact, errors: int, kind: str | None, *, judge: bool) -> list[Anomaly]:
        if fact.state not in GOOD or kind == "letters" or fact.generation != self.effective.generation:
            return []
        spec, first = self.effective.spec, self.last_good is None
        self.last_good, self.figures = fact, figures_of(fact, errors)
        found = list(self._schemas.changes(fact.streams)) or ([] if first else list(_new_fields(fact)))
        # A retry does only a part of the work. The first incremental run reads all existing data.
        if kind != "retry" and not (first and spec.mode == "incremental"):
            self._milliseconds.add(self.figures["duration"] * 1000)
            found += self._compared(fact, judge=judge)
        return [*_out_of_bounds(spec, fact), *(found if spec.expect.anomalies else ())]

    def _compared(self, fact: RunFact, *, judge: bool) -> list[Anomaly]:
        season = self._season(fact.scheduled_ms)
        found: dict[str, list[Anomaly]] = {}
        for name, stream, baseline, value in self._measured(fact):
            figure = FIGURES[name]
            if not judge:
                baseline.remember(season, value)
            elif (usual := baseline.add(season, value)) is not None and (value > usual or figure.falls):
                normal = (run.normal.get((name, stream)) for run in self.recent.values())
                if any(known is not None and baseline.near(value, known) for known in normal):
                    continue
                cause = f"{name.replace('_', ' ')} {'above' if value > usual else 'below'} normal"
                text = f"{figure.text(value)} instead of about {figure.text(usual)}"
                found.setdefault(name, []).append(Anomaly(cause, f"{stream}: {text}" if stream else text))
        if "records" in found:
            found.pop("bytes", None)  # it would only repeat that anomaly
        return [anomaly for same in found.values() for anomaly in same[:10]]

    def _measured(self, fact: RunFact) -> Iterator[tuple[str, str, Baseline, float]]:
        """Yields (figure, stream, baseline, value) for the whole run, then for each stream if it has several."""
        self._baselines = self._baselines or {name: figure.baseline() for name, figure in FIGURES.items()}
        for name, baseline in self._baselines.items():
            yield name, "", baseline, self.figures[name]
        for stream in fact.streams if len(fact.streams) > 1 else ():
            if stream not in self._streams and len(self._streams) < MOST_STREAMS:
                self._streams[stream] = FIGURES["records"].baseline()
        for stream, baseline in self._streams.items() if fact.streams else ():
            profile = fact.streams.get(stream)
            yield "records", stream, baseline, max(0, profile.records) if profile else 0

    def _season(self, ms: int) -> Season:
        if not self._seasonal:
            return ()
        local = dt.datetime.fromtimestamp(ms / 1000, zone(self.effective.spec.timezone))
        return local.hour, local.weekday()

    @property
    def learning(self) -> bool:
        return not self._baselines or self._baselines["records"].learning

    def records(self, due_ms: int) -> ForecastRange | None:
        """How many records a run that is due at this time will read."""
        return self._baselines["records"].predict(self._season(due_ms)) if self._baselines else None

    def seconds(self) -> ForecastRange | None:
        """How long the next run will take."""
        ms = self._milliseconds.predict()
        return None if ms is None else ForecastRange(ms.low / 1000, ms.expected / 1000, ms.high / 1000)


def _has_seasons(spec: TaskSpec) -> bool:
    """Whether the task runs at most once a minute and at least once a week."""
    if spec.schedule is None:
        return False
    first = next_instant(spec.schedule, "UTC", dt.datetime(2001, 1, 1, tzinfo=dt.UTC))
    return dt.timedelta(minutes=1) <= next_instant(spec.schedule, "UTC", first) - first <= dt.timedelta(days=7)


def _new_fields(fact: RunFact) -> Iterator[Anomaly]:
    for stream, names in fact.totals.fields.items():
        yield Anomaly("fields changed", f"{stream or 'the source'} has new fields: {', '.join(names[:10])}")


def _out_of_bounds(spec: TaskSpec, fact: RunFact) -> Iterator[Anomaly]:
    most, deadline = spec.expect.max_records, spec.expect.deadline
    if most is not None and fact.totals.read > most:
        yield Anomaly("too many records", f"{fact.totals.read:,} records, but expect.max_records is {most:,}")
    if deadline is not None and (over := (fact.finished_ms - fact.scheduled_ms) / 1000 - deadline) > 0:
        yield Anomaly(MISSED, f"ended {duration_text(over)} after its deadline")
