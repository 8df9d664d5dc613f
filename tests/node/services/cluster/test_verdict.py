"""The verdict on the data: "complete" and "fresh" are said only of what was checked."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from collect_node import AsyncClient
from collect_node.schema.alerts import AlertExample, AlertGroup, Severity
from collect_node.schema.cluster import MeshOverview
from node.base.calls import TaskScan
from node.commands.cli.cluster.mesh import _format_cluster_summary, _list_affected_tasks
from node.services.cluster.verdict import judge_data, merge_scans
from tests.node.running import RunningNode, wait_until_ready
from tests.scenarios.mesh import wait_until
from tests.support.live_view import render_text
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState


def make_scan(rule: str, task: str, severity: Severity = "critical") -> TaskScan:
    examples = [AlertExample(task, "text", task)]
    return TaskScan([AlertGroup(id=rule, tenant="default", rule=rule, cause="", severity=severity, examples=examples)])


@pytest.mark.parametrize(
    ("tasks", "scan", "headline"),
    [
        ({"scheduled": 2}, TaskScan(fresh=2, compared=2), "Your data is complete and fresh"),
        ({"scheduled": 2}, TaskScan(fresh=2, compared=1), "Your data is fresh"),
        ({"succeeded": 1}, TaskScan(compared=1), "Your data was complete when it was compared"),
        ({"scheduled": 1, "cancelled": 1}, TaskScan(fresh=1, compared=1), "No problem is known"),
        ({"scheduled": 1, "partial": 1}, TaskScan(), "1 task ended with an incomplete copy"),
        ({"failed": 2}, make_scan("late", "a"), "2 tasks are failing"),
        ({"scheduled": 1}, make_scan("diff", "a", "warning"), "1 task has warnings"),
        ({"scheduled": 2}, merge_scans([make_scan("late", "a"), make_scan("late", "b")]), "2 tasks are behind"),
    ],
)
def test_the_headline_names_the_worst_finding(tasks: dict[str, int], scan: TaskScan, headline: str) -> None:
    assert judge_data(tasks, scan, is_scanned=True).headline == headline


def test_nothing_is_claimed_while_a_node_has_not_reported() -> None:
    verdict = judge_data({"scheduled": 1}, TaskScan(fresh=1, compared=1), is_scanned=False)
    assert verdict.headline == "Checking your tasks"


async def wait_for_headline(client: AsyncClient, headline: str) -> None:
    async def has_headline() -> bool:
        verdict = (await client.get_cluster()).verdict
        return verdict is not None and verdict.headline == headline

    await wait_until(has_headline, headline)


@pytest.mark.costly
async def test_the_verdict_follows_what_was_checked_and_is_the_same_everywhere(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    source = {"plugin": "sql", "path": "shop.db", "table": "t"}
    task = {"name": "t", "source": source, "sink": source | {"path": "copy.db"}, "schedule": "0 0 1 1 *"}
    with closing(RunningNode(tmp_path)) as node:
        node.run(wait_until_ready(node.app))
        async with AsyncClient([node.url]) as client:
            await client.change_settings({"alerts.wait": 1})
            await client.submit_task(task)
            await wait_for_headline(client, "No problem is known")
            await client.control_task("t", "run")
            await wait_for_headline(client, "Your data is fresh")
            await client.diff("t")
            await wait_for_headline(client, "Your data is complete and fresh")
            with closing(sqlite3.connect(tmp_path / "copy.db")) as db:
                db.executescript("DELETE FROM t WHERE id = 1")
            await client.diff("t")
            await wait_for_headline(client, headline := "1 task differs from its source")
            cluster = await client.get_cluster()
            overview = await client.request("GET", "/v1/overview", MeshOverview)
            assert overview.verdict == cluster.verdict
            summary = _format_cluster_summary(cluster, await _list_affected_tasks(client))
    assert headline in summary
    assert "  t; `collect show TASK`" in summary
    assert headline in render_text(Snapshot(cluster=overview), UiState()).splitlines()[1]
