"""What a node finds after a restart, and when an alert about a stopped table ends."""

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from collect_node import AsyncClient
from collect_node._plugin.changes import ChangePosition, TableState, build_stop_alert
from collect_node.schema.alerts import AlertExample
from node.base.calls import find_handlers
from node.core.protocol.jobs import JobCounts
from node.services.alerts.change_lag import ChangeWatcher
from node.services.alerts.raised import RaisedAlert, is_table_stopped
from node.services.alerts.scan import SymptomScanner
from node.services.alerts.settings import SETTINGS
from node.services.alerts.symptoms import Symptom
from state.storage.archive_index import RowSearch
from tests.node.core.forecast.scheduled_task import ScheduledTask
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.alerts.inbox import configure_alerts, wait_for_alert
from tests.scenarios.mesh import wait_until
from tests.support.failing_tasks import FAILING


@pytest.mark.parametrize(
    ("tables", "seconds_later", "expected"),
    [
        ({"t 1": TableState(status="stopped")}, 7200, True),
        ({"t 1": TableState(code="key", load="again")}, 60, True),
        ({"t 1": TableState(live=True)}, 60, False),
        ({"t 2": TableState(status="stopped")}, 60, False),
        ({"t 1": TableState(live=True)}, -60, None),
        ({"t 1": TableState(status="dropped")}, 60, None),
    ],
)
def test_the_checkpoint_decides_whether_a_table_is_still_stopped(
    tables: dict[str, TableState], seconds_later: int, *, expected: bool | None
) -> None:
    text, fault = build_stop_alert("t 1", "it has no primary key")
    symptom = Symptom("default", "plugin", text, AlertExample("mirror", text))
    alert = RaisedAlert(symptom, fault.table, boottime=0, wall_ms=1_000_000)
    assert is_table_stopped(alert, ChangePosition(log=1, tables=tables, at=1000 + seconds_later)) is expected


@pytest.mark.slow
async def test_a_failed_task_is_found_in_the_archive(tmp_path: Path) -> None:
    """No steward claims a slot whose tasks are all archived."""

    async def is_archived() -> bool:
        archive = node.app.driver.storage.submissions.archive
        return bool(archive.counts) and not archive.has_staged_writes

    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await configure_alerts(client, {"wait": "1h"})
            await wait_for_task(client, (await client.submit_task(FAILING)).id)
        await wait_until(is_archived, "the task is archived")
    with closing(RunningNode(tmp_path)) as node:
        async with AsyncClient([node.url]) as client:
            await configure_alerts(client, {"wait": 0})
            await wait_for_alert(client, "failed")


@pytest.mark.costly
async def test_dead_letters_of_an_old_archived_task_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its last run succeeded, so the state of the task does not give them away."""
    monkeypatch.setattr("node.services.alerts.scan.RECENT_END_MS", 0)
    (tmp_path / "in.jsonl").write_text('{"id": 1}\nbroken\n')
    source, sink = {"plugin": "jsonl", "path": "in.jsonl"}, {"plugin": "jsonl", "path": "out"}

    async def archived_as_succeeded() -> bool:
        archive = node.app.driver.storage.submissions.archive
        return (
            any(counts["default", "succeeded"] for counts in archive.counts.values()) and not archive.has_staged_writes
        )

    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await configure_alerts(client, {"wait": "1h"})
            task = await client.submit_task({"mode": "incremental", "source": source, "sink": sink})
            await wait_for_task(client, task.id)
            await client.control_task(task.id, "run")
        await wait_until(archived_as_succeeded, "the task is archived")
    with closing(RunningNode(tmp_path)) as node:
        async with AsyncClient([node.url]) as client:
            await configure_alerts(client, {"wait": 0, "resolve_after": 0})
            await wait_for_alert(client, "1 dead letter")
            assert (await client.discard_dead_letters(task.id, yes=True)).dead_letters == 0

            async def is_healthy() -> bool:
                return not (await client.get_cluster()).warnings

            await wait_until(is_healthy, "the alert is resolved")


@pytest.mark.costly
@pytest.mark.parametrize(("calm_runs", "alerts"), [(0, False), (3, True)])
async def test_a_slow_run_just_after_a_restart_raises_no_alert(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calm_runs: int, *, alerts: bool
) -> None:
    feed = ScheduledTask()
    monkeypatch.setattr("node.services.alerts.scan.read_wall_ms", lambda: feed.harness.wall)
    async with open_host(feed.harness, tmp_path) as host:
        host.settings.declare_settings(SETTINGS)
        scan = SymptomScanner(host)
        host.rpc.register_operations(find_handlers(scan.stalls))
        await scan.scan_symptoms(())
        for _ in range(calm_runs):
            feed.run(JobCounts(1000, 1000))
        assert len(feed.run(JobCounts(400, 400), seconds=70)) == 2
        await scan.scan_symptoms(())
    causes = [group.cause for group in scan.groups or () if group.rule == "anomaly"]
    assert (len(causes), "duration above normal" in causes) == (1 + alerts, alerts)


@pytest.mark.costly
async def test_an_archived_failure_is_opened_only_when_it_matters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.advance()
    hours_later = 0
    monkeypatch.setattr("node.services.alerts.scan.read_wall_ms", lambda: harness.wall + hours_later * 3_600_000)
    opened = []
    monkeypatch.setattr(ChangeWatcher, "watch_task", lambda _, task: opened.append(str(task.id)))

    async def count_failed(scan: SymptomScanner) -> int:
        opened.clear()
        await scan.scan_symptoms(())
        return sum(group.count for group in scan.groups or () if group.rule == "failed")

    async with open_host(harness, tmp_path) as host:
        host.settings.declare_settings(SETTINGS)
        compactor = host.driver.compactor
        [plain], [mirror] = harness.submit(make_spec()), harness.submit(make_spec())
        for task, position in ((plain, None), (mirror, {"log": 1})):
            harness.end_job(harness.only_job("solo", task), "failed", error="gone", retryable=False, position=position)
        harness.advance(compactor.policy.settled + 1)
        for slot in list(harness.core.replicator.ledgers):
            compactor.compact_slot(slot)

        scan = SymptomScanner(host)
        assert (await count_failed(scan), len(opened)) == (2, 2)
        hours_later = 2
        assert (await count_failed(scan), opened) == (2, [])
        hours_later = 48
        assert (await count_failed(SymptomScanner(host)), opened) == (0, [mirror])

        hours_later = 2
        compactor.submissions.delete_row(*next(compactor.submissions.search_rows(RowSearch())))
        assert await count_failed(scan) == 1


@pytest.mark.costly
async def test_only_frequent_failures_of_one_off_tasks_make_the_mesh_unhealthy(tmp_path: Path) -> None:
    good = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}

    async def submit(spec: object, count: int) -> None:
        await client.submit_bulk(b"\n".join([msgspec.json.encode(spec)] * count))

    async def is_failing() -> bool:
        cluster = await client.get_cluster()
        assert cluster.health is not None
        assert cluster.verdict is not None
        return (cluster.health.state, cluster.verdict.tone) == ("failing", "failed")

    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await configure_alerts(client, {"wait": 0})
            await submit(good, 100)
            await submit(FAILING, 1)
            assert (await wait_for_alert(client, "failed")).severity == "warning"
            cluster = await client.get_cluster()
            assert cluster.health is not None
            assert cluster.verdict is not None
            assert not [concern for concern in cluster.health.concerns if concern.id.startswith("alert")]
            assert (cluster.verdict.tone, cluster.verdict.headline) == ("warning", "1 task has failed")

            await submit(FAILING, 20)
            await wait_until(is_failing, "the mesh is failing")
