"""What needs a capability that a sink lacks is refused beforehand."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from collect_node.client.client import AsyncClient
from collect_node.client.errors import ProblemError
from node.core.protocol.jobs import StoppedReport, convert_report
from tests.node.execution.pipeline.real_jobs import query_sqlite
from tests.node.running import RunningNode, module_node, wait_for_task
from tests.support.waiting import wait_until

__all__ = ["module_node"]

RULE = {"records": "30d", "field": "created_at"}
SINKS: dict[str, dict[str, Any]] = {
    "clickhouse": {"url": "clickhouse://127.0.0.1:1/shop", "table": "orders"},
    "sqlalchemy": {"url": "firebird://127.0.0.1:1/shop", "table": "orders"},
    "delta": {"path": "delta/orders"},
    "iceberg": {"path": "iceberg/orders"},
}


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url) as connected:
        yield connected


def build_task(name: str, sink: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"name": name, "schedule": "0 0 29 2 *", "source": {"plugin": "bench"}, "sink": sink, **more}


@pytest.mark.costly
@pytest.mark.parametrize("plugin", SINKS)
async def test_erasure_and_retention_are_refused(client: AsyncClient, plugin: str) -> None:
    task = build_task(plugin, {"plugin": plugin, **SINKS[plugin]}, tenant=plugin)
    obstacle = f"the sink {plugin} cannot delete rows"
    await client.change_settings({f"retention.{plugin}": RULE})
    with pytest.raises(ProblemError, match=obstacle):
        await client.submit(task)

    await client.change_settings({f"retention.{plugin}:{plugin}": {}})  # the remedy
    await client.submit(task)
    with pytest.raises(ProblemError, match=obstacle):
        await client.change_settings({f"retention.{plugin}:{plugin}": RULE})
    with pytest.raises(ProblemError, match=obstacle):
        await client.change_settings({f"retention.{plugin}:{plugin}": None})
    with pytest.raises(ProblemError, match=f"nothing was erased: task {plugin}: {obstacle}"):
        await client.erase_records("id", ["1"], task=plugin, yes=True)


@pytest.mark.costly
async def test_an_erasure_reports_the_sink_that_it_leaves_out(client: AsyncClient) -> None:
    sinks = [{"plugin": "jsonl", "path": "both"}, {"plugin": "delta", "path": "delta/both"}]
    await client.wait(await client.submit({"name": "both", "source": {"plugin": "bench"}, "sink": sinks}))
    (report,) = await client.erase_records("id", ["1"], task="both", yes=True)
    assert "the sink delta cannot delete rows" in str(report.problem)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sink", [{"plugin": "sql", "path": "all.db", "table": "t"}, {"plugin": "jsonl", "path": "all"}]
)
async def test_a_rule_expires_the_records_of_other_jobs_only_if_it_says_so(
    node: RunningNode, client: AsyncClient, sink: dict[str, str]
) -> None:
    (node.root / "old.csv").write_text("id,created_at\n1,2001-01-01T00:00:00Z\n")
    names = [f"{sink['plugin']}-{role}" for role in ("owner", "guest")]
    task = {"source": {"plugin": "csv", "path": "old.csv"}, "sink": sink | {"mode": "append"}}
    for name in names:
        await client.wait(await client.submit({"name": name, **task}))
    for name in names:
        await client.change_settings({f"retention.default:{name}": RULE})
        (report,) = await client.apply_retention(task=name)
        assert "add shared = true" in str(report.problem)
    await client.change_settings({f"retention.default:{names[0]}": {**RULE, "shared": True}})
    (report,) = await client.apply_retention(task=names[0])
    assert (report.records, report.problem) == (2, None)


@pytest.mark.slow
async def test_an_erasure_reports_that_an_unfinished_plan_may_have_copied_tables(
    node: RunningNode, client: AsyncClient
) -> None:
    (node.root / "empty.db").touch()
    sink = {"plugin": "sql", "path": "unplanned.db", "table": "{stream}"}
    task = await client.submit_task({"source": {"plugin": "sql", "path": "empty.db"}, "sink": sink})
    await wait_for_task(client, task.id)
    (report,) = await client.erase_records("id", ["1"], task=task.id, yes=True)
    assert "has not finished planning" in str(report.problem)


@pytest.mark.slow
async def test_an_erasure_minds_the_new_table_of_a_cancelled_plan(
    node: RunningNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = node.root / "growing.db"
    copy = node.root / "grown.db"
    for name in "abcde":
        query_sqlite(source, f"CREATE TABLE {name} AS SELECT 2 AS id")
    sink = {"plugin": "sql", "path": copy.name, "table": "{stream}"}
    spec = {"name": "growing", "source": {"plugin": "sql", "path": source.name, "schema": "main"}, "sink": sink}
    await client.wait(await client.submit(spec))
    query_sqlite(source, "CREATE TABLE new AS SELECT 1 AS id")
    handle = node.app.core.handle_runner_reports
    held: list[Any] = []

    def hold_plan(reports: list[Any], now: float, wall_ms: int) -> None:
        held.extend(report for report in reports if getattr(report, "state", "") == "planned")
        passed_on = [convert_report(report, StoppedReport) if report in held else report for report in reports]
        handle(passed_on, now, wall_ms)

    with monkeypatch.context() as patch:
        patch.setattr(node.app.core, "handle_runner_reports", hold_plan)
        await client.control_task("growing", "run")
        await wait_until(lambda: held, "the plan has copied its tables")
        await client.control_task("growing", "cancel")
        await wait_for_task(client, "growing")
    assert query_sqlite(copy, "SELECT id FROM new") == [(1,)]
    (report,) = await client.erase_records("id", ["1"], task="growing", yes=True)
    assert "has not finished planning" in str(report.problem)

    await client.replace_task("growing", spec | {"streams": {"new": {"skip": True}}}, yes=True)
    await client.run("growing")
    (report,) = await client.erase_records("id", ["1"], task="growing", yes=True)
    assert "planning" not in str(report.problem)
    assert query_sqlite(copy, "SELECT id FROM new") == []


@pytest.mark.parametrize(
    ("sink", "obstacle"),
    [({"plugin": "discard"}, "cannot be read back"), ({"plugin": "jsonl", "path": "files"}, "cannot repair")],
)
async def test_a_comparison_or_a_repair_is_refused(client: AsyncClient, sink: dict[str, Any], obstacle: str) -> None:
    with pytest.raises(ProblemError, match=obstacle):
        await client.submit(build_task(sink["plugin"], sink, diff={"schedule": "0 3 * * *", "repair": True}))
    await client.submit(build_task(sink["plugin"], sink))
    with pytest.raises(ProblemError, match=obstacle):
        await client.start_diff(sink["plugin"], repair=True)
