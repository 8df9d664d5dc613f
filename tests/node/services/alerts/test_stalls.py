"""Which runs count as stalled. The real scheduler runs on a clock that the test moves."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.faults import Fault
from node.base.calls import find_handlers
from node.core.protocol.jobs import JobCounts
from node.services.alerts import stalls
from node.services.alerts.scan import SymptomScanner
from node.services.alerts.settings import SETTINGS
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.partitions import NAMES, TTL, PartitionedMesh
from tests.node.host import open_host

STREAM: dict[str, Any] = {"source": {"plugin": "solo", "idle_timeout": "never"}, "mode": "incremental"}
MINUTES = range(1, 9)
"""Long enough for a run to stall, and then the queue behind it."""


class StallScanner:
    """One node with a single place for jobs."""

    def __init__(self, harness: CoreHarness, scan: SymptomScanner) -> None:
        self.harness, self._scan = harness, scan

    async def scan_after_a_minute(self, rule: str = "stalled") -> dict[str | None, str]:
        """Return task -> text for the tasks with this symptom. Call it right after the jobs have reported."""
        await self._scan.scan_symptoms(())
        self.harness.advance(60, pace=60)
        groups = [group for group in self._scan.groups or () if group.rule == rule]
        return {example.task: example.text for group in groups for example in group.examples}


@pytest.fixture
async def watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StallScanner]:
    harness = CoreHarness(concurrency=1)
    harness.set_members()
    monkeypatch.setattr(stalls, "read_boottime", lambda: harness.now)
    monkeypatch.setattr(stalls, "read_wall_ms", lambda: harness.wall)
    async with open_host(harness, tmp_path) as host:
        host.settings.declare_settings(SETTINGS)
        scan = SymptomScanner(host)
        host.rpc.register_operations(find_handlers(scan.stalls))
        yield StallScanner(harness, scan)


@pytest.mark.parametrize("source", ["solo", "many"])
async def test_a_job_that_never_reports_is_stalled_until_it_is_paused(watch: StallScanner, source: str) -> None:
    (task,) = watch.harness.submit(make_spec(source))
    scans = [await watch.scan_after_a_minute() for _ in MINUTES]
    assert (scans[2], list(scans[-1])) == ({}, [task])
    watch.harness.send_command(task, "pause")
    assert await watch.scan_after_a_minute() == {}


async def test_reports_without_new_records_are_no_progress(watch: StallScanner) -> None:
    (task,) = watch.harness.submit(make_spec())
    for _ in MINUTES:
        watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=5, position=5)
        stalled = await watch.scan_after_a_minute()
    assert stalled == {task: "no progress for more than 3 min: the source or a sink does not answer"}
    watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=6, position=6)
    assert await watch.scan_after_a_minute() == {}


async def test_attempts_that_read_the_same_records_again_are_no_progress(watch: StallScanner) -> None:
    (task,) = watch.harness.submit(make_spec(retry={"attempts": 100, "strategy": "fixed"}))
    for attempt in MINUTES:
        job = watch.harness.only_job("solo")
        watch.harness.end_job(job, "progress", counts=JobCounts(read=9 - attempt % 2), attempt=attempt)
        await watch.scan_after_a_minute()
        watch.harness.end_job(job, "failed", error="the sink is full", attempt=attempt)
        stalled = await watch.scan_after_a_minute()
    assert stalled == {task: "no progress for more than 3 min: the sink is full"}


async def test_a_task_may_wait_behind_a_run_that_progresses(watch: StallScanner) -> None:
    watch.harness.submit(make_spec())
    watch.harness.submit(make_spec(), make_spec(mode="incremental"))
    for minute in MINUTES:
        watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=minute, position=minute)
        assert await watch.scan_after_a_minute() == {}


async def test_an_idle_stream_is_not_stalled_but_the_tasks_behind_it_are(watch: StallScanner) -> None:
    watch.harness.submit(make_spec(**STREAM))
    watch.harness.core.executor.concurrency = 0  # a stream itself takes no place from others
    waiting = watch.harness.submit(make_spec(), make_spec(mode="incremental"))
    for _ in MINUTES:
        watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=5, position=5, reached=5)
        stalled = await watch.scan_after_a_minute()
    assert stalled == dict.fromkeys(waiting, f"no progress for more than 3 min: {stalls.QUEUE_STUCK}")


@pytest.mark.parametrize("reports", [True, False])
async def test_a_stream_that_cannot_commit_or_falls_silent_is_stalled(watch: StallScanner, *, reports: bool) -> None:
    (task,) = watch.harness.submit(make_spec(**STREAM))
    watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=5, position=5, reached=5)
    for _ in MINUTES:
        if reports:
            watch.harness.end_job(
                watch.harness.only_job("solo"), "progress", counts=JobCounts(7, 5), position=5, reached=7
            )
        stalled = await watch.scan_after_a_minute()
    assert list(stalled) == [task]


async def test_the_failure_of_a_stream_ends_when_it_reads_again(watch: StallScanner) -> None:
    (task,) = watch.harness.submit(make_spec(**STREAM, name="feed"))
    watch.harness.end_job(watch.harness.only_job("solo"), "failed", error="the sink is full", retryable=False)
    watch.harness.send_command(task, "retry", run="1-retry", origin="0-submit")
    assert list(await watch.scan_after_a_minute("failed")) == [task]
    watch.harness.end_job(watch.harness.only_job("solo"), "progress", written=5, position=5, reached=5)
    assert await watch.scan_after_a_minute("failed") == {}


async def test_a_very_low_rate_limit_is_no_stall(watch: StallScanner) -> None:
    watch.harness.submit(make_spec(mode="incremental", limits={"rate": 1 / 3600}))
    assert [await watch.scan_after_a_minute() for _ in MINUTES][-1] == {}


async def test_the_outage_of_a_stream_is_reported_until_an_attempt_lasts(watch: StallScanner) -> None:
    (task,) = watch.harness.submit(make_spec(**STREAM))
    fault = Fault(code="unreachable", side="sink", plugin="sql")
    watch.harness.end_job(
        watch.harness.only_job("solo"), "failed", error="sink sql: down", code="unreachable", position=5, fault=fault
    )
    assert await watch.scan_after_a_minute() == {task: "sink sql: down"}
    watch.harness.end_job(watch.harness.only_job("solo"), "progress", position=5)
    assert await watch.scan_after_a_minute() == {}


@pytest.mark.costly
async def test_a_task_without_a_majority_is_blocked_at_once_and_only_on_that_side(tmp_path: Path) -> None:
    mesh = PartitionedMesh()
    mesh.harnesses[0].submit(make_spec(**STREAM, defaults={"on_partition": "pause"}))
    mesh.run(3.0)
    mesh.cut = "a"
    mesh.set_dead_pairs(frozenset(frozenset({"a", name}) for name in NAMES[1:]))
    mesh.run(3 * TTL)

    causes = {}
    for harness in mesh.harnesses:
        async with open_host(harness, tmp_path) as host:
            host.settings.declare_settings(SETTINGS)
            detector = stalls.StallDetector(host)
            await detector.begin_scan()
            for task in harness.core.scheduler.tasks.values():
                causes |= {(harness.name, found.rule): found.cause for found in detector.check_task(task)}
    assert list(causes) == [("a", "blocked")]
    assert "no majority" in causes["a", "blocked"]
