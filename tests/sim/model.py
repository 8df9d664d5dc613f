"""Model sources and sinks for the simulator: known content, commits with and without compare-and-set, and a runner.

A source is the numbers `0..n`. A full collection of it is planned into ranges that depend on who plans, as with a
collector that looks at its host; the keys of shards name their ranges. An incremental source grows between runs.
"""

import itertools
import json
import random
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from collect_node.plugin import ShardPlan
from node.core.protocol.jobs import AlikeSuccesses, BundleReport, Job, JobBundle, JobCounts, JobKey, JobReport, Jobs
from node.core.protocol.wire import ReportState, WireReport, unpack_report
from sharding.ownership import Token
from tests.sim import secrecy
from tests.sim.clock import Clock

COMMIT_INTERVAL = 0.25
"""Seconds between two commits of a running shard."""
RECORDS_PER_COMMIT = 7
"""Records a commit in the mean: more where it took longer, so that two executions of a shard cut it at other places."""
WORKER_DEATH_CHANCE = 0.03
"""The chance that a worker dies between the commit of a job of a bundle and its report."""

NOTHING: Mapping[str, Any] = {}

FindHostFailure = Callable[[Job], dict[str, Any] | None]
"""Returns the fields of the report if the job fails on this host now."""

ShardKey = tuple[str, str, str]
"""(task, run, shard)"""


class ModelSink:
    """Shared by all nodes, as a shared store is. Keeps what was committed, in order, by place.

    `sizes`: (source name, run) -> what the source holds for that run, where it grows. `emitted`: when something
    of a task last reached the sink.
    """

    def __init__(self) -> None:
        self.positions: dict[ShardKey, int] = {}
        self.records: dict[ShardKey, list[int]] = {}
        self.by_run: dict[tuple[str, str], list[ShardKey]] = {}
        self.published: dict[tuple[str, str], tuple[str, ...]] = {}
        self.plans: dict[tuple[str, str], tuple[ShardPlan, ...]] = {}
        self.sizes: dict[tuple[str, str], int] = {}
        self.emitted: dict[str, float] = {}
        self.executions: Counter[ShardKey] = Counter()
        self.refused = 0
        self.accepted: Callable[[ShardKey, Token], None] = lambda _place, _token: None
        """Told of each commit that was taken, with the token of the lease under which it was made."""

    def commit(self, place: ShardKey, start: int, expected: int, to: int, token: Token) -> bool:
        """Compare-and-set of the shard's position, atomic with the records."""
        if self.positions.get(place, start) != expected:
            self.refused += 1
            return False
        self.positions[place] = to
        self.append(place, expected, to)
        self.accepted(place, token)
        return True

    def append(self, place: ShardKey, start: int, to: int) -> None:
        """What a sink does that knows no positions."""
        if place not in self.records:
            self.records[place] = []
            self.by_run.setdefault(place[:2], []).append(place)
        self.records[place].extend(range(start, to))

    def agree(self, run: tuple[str, str], plan: tuple[ShardPlan, ...]) -> tuple[ShardPlan, ...]:
        """The first plan of the run counts, whoever made it."""
        return self.plans.setdefault(run, plan)

    def publish(self, run: tuple[str, str], shards: tuple[str, ...]) -> None:
        """Shards add up: a run may be published with some of its shards, and again with more."""
        known = self.published.get(run, ())
        self.published[run] = (*known, *(shard for shard in shards if shard not in known))

    def get_published_rows(self, task: str, run: str) -> list[int]:
        """The published records of a run, sorted."""
        shards = self.published.get((task, run), ())
        return sorted(r for shard in shards for r in self.records.get((task, run, shard), ()))


def make_spec(
    records: int,
    *,
    sharded: bool,
    fail: int = 0,
    name: str = "",
    sink: str = "model",
    grows: bool = False,
    secret: bool = True,
    urls: Mapping[str, str] = NOTHING,
    more: Mapping[str, Any] = NOTHING,
) -> bytes:
    """A task of the model plugins. The first `fail` attempts of its first shard fail, in the first run. `more`: further
    keys of the task. `urls`: the address of the "source" or the "sink"."""
    source: dict[str, Any] = {
        "plugin": "model" if sharded or grows else "solo",
        "records": records,
        "fail": fail,
        "name": name,
    }
    if secret:
        source["password"] = {"secret": secrecy.NAME}
    task: dict[str, Any] = {"source": source, "sink": [{"plugin": sink}], **more}
    if "source" in urls:
        source["url"] = urls["source"]
    if "sink" in urls:
        task["sink"][0]["url"] = urls["sink"]
    if grows:
        task |= {"mode": "incremental", "incremental": {"field": "n"}}
        task |= {"retry": {"attempts": 2, "delay": 0.2, "strategy": "fixed"}}
    return json.dumps(task, sort_keys=True).encode()


def decode_spec(raw: bytes) -> dict[str, Any]:
    task: dict[str, Any] = json.loads(raw)
    return task


class ModelRunner:
    """The runner of one life of one node; its timers end with that life."""

    def __init__(
        self,
        clock: Clock,
        sink: ModelSink,
        rng: random.Random,
        report: Callable[[JobReport | BundleReport], None],
        later: Callable[..., None],
        find_host_failure: FindHostFailure,
    ) -> None:
        self._find_host_failure = find_host_failure
        self.clock, self.sink, self.rng, self.report, self.later = clock, sink, rng, report, later
        self.jobs: dict[JobKey, Job] = {}
        self.specs: dict[JobKey, dict[str, Any]] = {}
        self.stopping: dict[JobKey, bool] = {}
        self.counts: dict[JobKey, JobCounts] = {}
        self.opened: dict[JobKey, int | None] = {}
        self.bundled: dict[JobKey, JobBundle] = {}

    def run_all(self, jobs: Jobs) -> None:
        if isinstance(jobs, JobBundle):
            self.bundled.update(dict.fromkeys(jobs.specs, jobs))
        for job in jobs:
            self.run(job)

    def run(self, job: Job) -> None:
        assert job.key not in self.jobs, f"{job.key} is given to the runner twice"
        self.jobs[job.key] = job
        self.specs[job.key] = decode_spec(job.spec)
        self.counts[job.key] = JobCounts()
        self.later(self.rng.uniform(0.01, 0.05), lambda: self._begin_job(job))

    def stop(self, key: JobKey, *, drain: bool) -> None:
        if key in self.jobs:
            self.stopping[key] = drain

    def finish(self, job: Job | None) -> None:
        if job is not None and self.jobs.get(job.key) is job:
            self.stopping.setdefault(job.key, True)

    # ---- steps

    def _begin_job(self, job: Job) -> None:
        source = self.specs[job.key]["source"]
        if failure := self._find_host_failure(job):
            self._end_job(job, "failed", **failure)
        elif job.key.kind == "plan":
            plan = tuple(self._plan_shards(job))
            if self._has_compare_and_set(job):
                plan = self.sink.agree((job.key.task, job.sink_run), plan)
            self._end_job(job, "planned", plans=plan, notes={job.key.run: True} if b"schedule" in job.spec else {})
        elif job.key.kind == "publish":
            assert job.results is not None
            self.sink.publish((job.key.task, job.sink_run), job.results.shards)
            self._end_job(job, "done")
        elif self._should_fail(job, source):
            self._end_job(job, "failed", **secrecy.build_failure_report(source))
        else:
            self._open_sink(job)

    @staticmethod
    def _should_fail(job: Job, source: dict[str, Any]) -> bool:
        first = job.plan is None or job.plan.start == 0
        return first and job.key.run == "0-submit" and source["fail"] >= job.attempt

    def _plan_shards(self, job: Job) -> list[ShardPlan]:
        """Return ranges of random sizes. An incremental run starts after its cursor."""
        start = job.since.value + 1 if job.since is not None and job.since.value is not None else 0
        end = self._get_source_size(job)
        cuts = {self.rng.randint(start, end) for _ in range(self.rng.randint(0, 2))} if end > start else set()
        edges = sorted({start, max(start, end), *cuts})
        return [ShardPlan(key=f"{a}-{b}", start=a, end=b) for a, b in itertools.pairwise(edges)]

    def _get_source_size(self, job: Job) -> int:
        source = self.specs[job.key]["source"]
        if "schedule" in self.specs[job.key]:
            return self.sink.sizes.setdefault((source["name"], job.key.run), len(self.sink.sizes) + 1)
        size: int = self.sink.sizes.get((source["name"], job.key.run), source["records"])
        return size

    def _get_bounds(self, job: Job) -> tuple[int, int]:
        return (job.plan.start, job.plan.end) if job.plan is not None else (0, self._get_source_size(job))

    def _get_shard_key(self, job: Job) -> ShardKey:
        return (job.key.task, job.sink_run, job.key.shard)

    def _has_compare_and_set(self, job: Job) -> bool:
        return bool(self.specs[job.key]["sink"][0]["plugin"] == "model")

    def _open_sink(self, job: Job) -> None:
        start, _ = self._get_bounds(job)
        self.sink.executions[self._get_shard_key(job)] += 1
        if self._has_compare_and_set(job):
            position = self.sink.positions.get(self._get_shard_key(job), start)
            self.opened[job.key] = position - start
        else:
            position = start if job.resume is None else job.resume
            self.opened[job.key] = None
        self._read_chunk(job, position)

    def _read_chunk(self, job: Job, position: int) -> None:
        """Read a chunk, hold it for a while as a sink would, commit it, report."""
        if job.key in self.stopping and not self.stopping[job.key]:
            self._end_job(job, "stopped", position=position)
            return
        part = self.rng.uniform(0.5, 1.5)
        to = min(position + round(part * RECORDS_PER_COMMIT), self._get_bounds(job)[1])
        self.later(part * COMMIT_INTERVAL, lambda: self._commit_chunk(job, position, to))

    def _commit_chunk(self, job: Job, position: int, to: int) -> None:
        place, (start, end) = self._get_shard_key(job), self._get_bounds(job)
        if not self._has_compare_and_set(job):
            self.sink.append(place, position, to)
            self._count_records(job, position, to)
        elif self.sink.commit(place, start, position, to, job.token):
            self._count_records(job, position, to)
        else:
            to = self.sink.positions.get(place, start)
        if job.key in self.bundled and self._has_compare_and_set(job) and self.rng.random() < WORKER_DEATH_CHANCE:
            self._leave_bundle(job.key, "worker died")
            self.counts[job.key] = JobCounts()
            self._open_sink(job)
        elif to >= end:
            if job.key.kind == "solo":
                self.sink.publish(place[:2], (place[2],))
            self._end_job(job, "done", position=to, max_cursor=to - 1 if to > start else None)
        elif job.key in self.stopping:
            self._end_job(job, "stopped", position=to)
        elif failure := self._find_host_failure(job):  # the commit is stored, but its answer is lost
            self._end_job(job, "failed", **failure)
        else:
            self._leave_bundle(job.key, "slow")
            self.report(self._build_report(job, "progress", position=to, max_cursor=to - 1 if to > start else None))
            self._read_chunk(job, to)

    def _count_records(self, job: Job, position: int, to: int) -> None:
        self.sink.emitted[job.key.task] = self.clock.now
        counts = self.counts[job.key]
        counts.read += to - position
        counts.written += to - position

    # ---- reports

    def _build_report(self, job: Job, state: ReportState, **fields: Any) -> JobReport:
        counts = self.counts[job.key]
        copy = JobCounts(counts.read, counts.written, counts.skipped, counts.dead, counts.bytes)
        wire = WireReport(
            key=job.key, state=state, token=job.token, counts=copy, initial_records=self.opened.get(job.key),
            seconds=0.1, base=job.base,
            **fields,
        )  # fmt: skip
        return unpack_report(wire)

    def _end_job(self, job: Job, state: ReportState, **fields: Any) -> None:
        report = self._build_report(job, state, **fields)
        for table in (self.jobs, self.specs, self.stopping, self.counts, self.opened):
            table.pop(job.key, None)
        if job.key in self.bundled and state == "done" and not report.initial_records:
            bundle = self.bundled.pop(job.key)
            alike = AlikeSuccesses(replace(report.counts, bytes=0), [job.key], [report.counts.bytes])
            self.report(BundleReport(bundle, [alike]))
        else:
            self._leave_bundle(job.key, state)
            self.report(report)

    def _leave_bundle(self, key: JobKey, why: str) -> None:
        """A job leaves its bundle with any report but a plain success. `why`: for `coverage`."""
        self.bundled.pop(key, None)
