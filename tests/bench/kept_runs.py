"""What the history of a task costs its steward, and how long schedules that are due together block it.

It drives the core of one node. A real run also costs a worker, the disk and the network, none of which depends on the
history, so the ratios of a real node are closer to 1.

`make bench ONLY=kept-runs` runs it with a simulated clock, disk and worker, and limits.toml has its limits. A run
includes its alert check, its row in a list of tasks, and the compaction of its slot.
"""

import gc
import statistics
import time
import tracemalloc
from collections.abc import Callable, Iterator

from node.core.scheduling.state import KEEP_RUNS
from node.core.task_view import format_timestamp
from node.services.alerts.symptoms import find_symptoms
from tests.node.core.harness import CoreHarness, make_spec

Figure = tuple[str, float, str]
SOURCES = {"one job": "solo", "planned": "many"}
HOUR = 3600


class HourlyTask:
    """An incremental task on a node of its own. `source`: see `make_spec`."""

    def __init__(self, source: str) -> None:
        self.harness = CoreHarness()
        self.harness.set_members()
        spec = make_spec(source, schedule="0 * * * *", mode="incremental", incremental={"field": "n"})
        (self.id,) = self.harness.submit(spec, name="hourly")
        self._ledger = self.harness.core.replicator.ledgers[self.harness.get_reader(self.id).id.slot]
        self._runs = 0

    def complete_runs(self, count: int = 1) -> None:
        """Do for each run what a node does: run it, check it for alerts, list it, and compact the slot."""
        harness = self.harness
        for _ in range(count):
            self._runs += 1
            harness.advance(HOUR - harness.wall / 1000 % HOUR + 1, pace=HOUR + 1)
            if plans := harness.find_jobs("plan"):
                harness.end_plan(plans[0], "0")
            (job,) = harness.jobs.values()
            harness.end_job(job, written=100 + self._runs % 7, max_cursor=self._runs)
            harness.advance(1.5, pace=1.5)
            if plans:
                harness.end_job(harness.only_job("publish"))

            reader = harness.get_reader(self.id)
            list(find_symptoms(reader.live_task, {}, now_ms=harness.wall, linger=0))
            assert reader.describe_task().last_run == "succeeded"
            harness.count_tasks()
            self._ledger.compact()
            self._ledger.encode_snapshot()
            forget_recorded_effects(harness)


def forget_recorded_effects(harness: CoreHarness) -> None:
    for recorded in (harness.log, harness.started, harness.notices, harness.levels, harness.rates):
        recorded.clear()


def measure_memory(source: str) -> tuple[float, float]:
    """Return the bytes that each further kept run takes: on the steward with its forecast, and after a restart."""

    def measure_traced() -> int:
        # These two belong to the node. They have a fixed limit, but fill up during the measurement.
        format_timestamp.cache_clear()
        task.harness.core.replicator._by_envelope = {}
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    def measure_both() -> tuple[int, int]:
        steward = measure_traced()
        restarted = task.harness.restart()
        restarted.set_members()
        return steward, measure_traced() - steward

    tracemalloc.start()
    try:
        task = HourlyTask(source)
        task.complete_runs(10)
        few = measure_both()
        task.complete_runs(KEEP_RUNS - 10)
        many = measure_both()
    finally:
        tracemalloc.stop()
    return (many[0] - few[0]) / (KEEP_RUNS - 10), (many[1] - few[1]) / (KEEP_RUNS - 10)


def _measure_cpu(work: Callable[[], object]) -> float:
    began = time.thread_time()
    work()
    return time.thread_time() - began


def measure_run_times(source: str) -> tuple[float, float, float]:
    """Return the CPU seconds of a run: about the 20th, after 200, and on average from one pruning to the next.

    The young and the old task run in turn, so that a busy host slows both down alike.
    """
    old = HourlyTask(source)
    old.complete_runs(KEEP_RUNS)
    cycle = KEEP_RUNS // 4 + 1
    young_times, old_times = [], []
    for _ in range(2 * cycle // 17):
        young = HourlyTask(source)
        young.complete_runs(11)
        for _ in range(17):
            young_times.append(_measure_cpu(young.complete_runs))
            old_times.append(_measure_cpu(old.complete_runs))

    young_time = statistics.median(young_times)
    with_pruning = young_time * sum(old_times[-cycle:]) / sum(young_times[-cycle:])
    return young_time, statistics.median(old_times[: cycle - 1]), with_pruning


def measure_turns(count: int, *, restarts: bool) -> list[float]:
    """Return the CPU seconds of each tick until `count` tasks on one schedule have started their runs."""
    harness = CoreHarness()
    harness.set_members()
    for number in range(count):
        harness.submit(make_spec(schedule="0 0 * * *"), name=f"task-{number}")

    until_due = 24 * HOUR - harness.wall / 1000 % (24 * HOUR)
    if restarts:
        harness = harness.restart(after=until_due)
    else:
        harness.now += until_due
    gc.collect()
    turns = [_measure_cpu(harness.set_members)] if restarts else []
    tasks = harness.core.scheduler.tasks
    while sum(task.run is not None for task in tasks.values()) < count:
        turns.append(_measure_cpu(lambda: harness.advance(0.05)))
    return turns


def measure_figures() -> Iterator[Figure]:
    for label, source in SOURCES.items():
        steward, restarted = measure_memory(source)
        yield f"bytes a kept run, {label}", steward, ""
        if label == "planned":
            yield "bytes a kept run, restarted", restarted, ""

    for label, source in SOURCES.items():
        young, old, with_pruning = measure_run_times(source)
        yield f"a run after 200 over 20, {label}", old / young, f"{old * 1e6:,.0f} and {young * 1e6:,.0f} µs"
        yield f"the same with pruning, {label}", with_pruning / young, ""

    for name, restarts in (("longest turn of 2,000 due, %", False), ("the same after a restart, %", True)):
        turns = measure_turns(2000, restarts=restarts)
        yield name, 100 * max(turns) / sum(turns), f"{max(turns) * 1e3:.1f} of {sum(turns) * 1e3:,.0f} ms"
