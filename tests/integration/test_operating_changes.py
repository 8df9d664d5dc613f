"""Operate a task that follows a real PostgreSQL server. The server's catalogue and a plain SELECT are the oracle."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import aiohttp
import pytest

from collect_node import ProblemError, RunFailed
from collect_node.schema.tasks import Task
from node.commands.cli.session import Endpoint
from node.commands.cli.tasks.move import _transfer_task
from node.commands.cli.tasks.show import format_task
from tests.scenarios.mesh import wait_until
from tests.support.mesh_settings import change_settings
from tests.support.postgresql_replication import Replication, start_replication
from tui.model.rows import describe_task

pytestmark = [pytest.mark.processes, pytest.mark.slow]
TABLES = "".join(f"CREATE TABLE {name} (id int PRIMARY KEY, v int); INSERT INTO {name} VALUES (1, 1);" for name in "ab")
FOREVER = {"idle_timeout": "never"}


@pytest.fixture
async def task(postgresql_logical: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(postgresql_logical, tmp_path) as replication:
        yield replication


def list_remains(task: Replication) -> list[str]:
    """Name the slots and the publications of the source."""
    slots = "SELECT slot_name AS name FROM pg_replication_slots WHERE database = current_database()"
    return [row["name"] for row in task.source.fetch_rows(f"{slots} UNION ALL SELECT pubname FROM pg_publication")]


async def wait_for_task(task: Replication, holds: Callable[[Task], object]) -> Task:
    async def fetch_task() -> Task | None:
        return current if holds(current := await task.client.get_task("follow")) else None

    return await wait_until(fetch_task, "the state of the task", 120, 0.2)


async def wait_for_differences(task: Replication, names: list[str]) -> None:
    await wait_until(lambda: asyncio.to_thread(lambda: sorted(task.list_differences()) == names), f"{names}", 120, 0.3)


async def test_an_endless_task_is_reloaded_changed_and_cancelled(task: Replication) -> None:
    client = task.client
    await task.change_source(TABLES)
    await client.submit(task.build_spec(FOREVER))
    await wait_for_task(task, lambda current: current.changes and current.changes.streaming == 2)
    task.sink.run("UPDATE a SET v = 0", "UPDATE b SET v = 0")
    with pytest.raises(ProblemError, match="its tables are a, b"):
        await client.start_run("follow", full_refresh=True, streams="c", yes=True)
    await client.start_run("follow", full_refresh=True, streams="a", yes=True)
    await task.change_source("INSERT INTO a VALUES (2, 2); INSERT INTO b VALUES (2, 2)")
    await wait_for_differences(task, ["b"])
    assert sorted(row["v"] for row in task.sink.fetch_rows("SELECT v FROM b")) == [0, 2]

    await client.start_run("follow", full_refresh=True, yes=True)
    await wait_for_differences(task, [])
    changed = await client.replace_task("follow", task.build_spec(FOREVER, streams={"a": {"skip": True}}), yes=True)
    assert not any("slot" in text for text in changed.warnings)
    await wait_for_task(task, lambda current: current.changes and current.changes.streaming == 1)
    await task.change_source("INSERT INTO a VALUES (3, 3); INSERT INTO b VALUES (3, 3)")
    await wait_for_differences(task, ["a"])

    assert "was dropped" in (await client.control_task("follow", "cancel")).warnings[0]
    cancelled = await wait_for_task(task, lambda current: current.state == "cancelled")
    assert cancelled.changes
    assert (cancelled.changes.slot, list_remains(task)) == (None, [])
    await task.change_source("DELETE FROM b WHERE id = 1")
    await client.start_run("follow", full_refresh=True, yes=True)
    await wait_for_differences(task, ["a"])
    warnings: list[str] = []
    assert await client.control_tasks("delete", all=True, on_warning=warnings.append) == 1
    assert (warnings, list_remains(task)) == ([], [])


async def test_a_slot_that_stays_comes_with_the_statements_that_drop_it(task: Replication) -> None:
    await task.run_task(TABLES)
    other = task.build_spec({"url": "postgresql://nobody@127.0.0.1:1/other"})
    [moved] = [text for text in (await task.client.replace_task("follow", other, yes=True)).warnings if "slot" in text]
    [failed] = (await task.client.delete_task("follow")).warnings
    assert "was not dropped" in failed
    [statements] = {re.findall(r"`(SELECT .*?)`", text)[0] for text in (moved, failed)}
    assert len(list_remains(task)) == 2
    await task.change_source(statements)
    assert list_remains(task) == []


@pytest.mark.campaign
async def test_a_move_keeps_the_slot(task: Replication, postgresql_logical: str, tmp_path: Path) -> None:

    await task.run_task(TABLES)
    (tmp_path / "other").mkdir()
    async with start_replication(postgresql_logical, tmp_path / "other") as other:
        source, target = (Endpoint(url=(at.mesh.nodes[0].url,)) for at in (task, other))
        await asyncio.to_thread(_transfer_task, await task.client.get_task("follow"), source, target)
        await task.change_source("INSERT INTO a VALUES (2, 2)")
        await other.client.run("follow", timeout=120)
        assert task.list_differences() == []
        assert ((await other.client.delete_task("follow")).warnings, list_remains(task)) == ([], [])


async def test_a_paused_task_shows_its_tables_and_raises_an_alert(task: Replication) -> None:
    client = task.client
    await task.change_source(f"{TABLES} CREATE TABLE log (v int)")
    await client.submit(task.build_spec(FOREVER))
    await wait_for_task(task, lambda current: current.changes and current.changes.streaming == 2)
    await task.change_source("DROP TABLE b")
    shown = await wait_for_task(task, lambda current: current.changes and current.changes.streaming == 1)
    text, slot = format_task(shown, {}), list_remains(task)[0]
    assert re.search(rf"(?s)lag +[\d.]+ s, [\d,]+ bytes.*{slot}.*b is dropped.*log is stopped.*REPLICA IDENTITY", text)
    node = task.mesh.nodes[0]
    headers = {"Authorization": f"Bearer {(node.data / 'api.token').read_text().strip()}"}
    async with aiohttp.request("GET", f"{node.url}/metrics/tasks", headers=headers) as answer:
        metrics = await answer.text()
    assert {*re.findall(r"collect_task_change_lag_(\w+)\{", metrics)} == {"seconds", "bytes"}, metrics

    assert slot in (await client.control_task("follow", "pause")).warnings[0]
    await change_settings(client, {"alerts.slot_lag": 1, "alerts.wait": 1})

    async def find_alert() -> bool:
        return any(at.rule == "replication_slot" and slot in at.examples[0].text for at in await client.list_alerts())

    await wait_until(find_alert, "the alert", 120, 0.5)
    await task.change_source("INSERT INTO a SELECT generate_series(100, 50000)")
    grown = await wait_for_task(task, lambda now: now.changes and (now.changes.lag_bytes or 0) > 2_000_000)
    assert re.search(r"keeps [\d,]{9,} bytes of log", format_task(grown, {}))
    assert re.match(r"lag .+, .+ bytes, .*stopped", describe_task(grown))


async def test_a_slot_is_noticed_before_the_first_checkpoint(task: Replication) -> None:
    await change_settings(task.client, {"alerts.slot_lag": 1, "alerts.wait": 1})
    with pytest.raises(RunFailed, match="no table 'typo'"):
        await task.run_task(TABLES, streams={"typo": {"skip": True}})

    async def find_alert() -> bool:
        return any(at.rule == "replication_slot" for at in await task.client.list_alerts())

    await wait_until(find_alert, "the alert", 120, 0.5)
    await change_settings(task.client, {"retention.default:follow": {"tasks": 1}})
    assert "replication slot" in str(await task.client.request("POST", "/v1/retention", object, json={}))
    await task.client.delete_task("follow")
    assert list_remains(task) == []


async def test_dead_letters_are_not_replayed_into_a_mirror(task: Replication) -> None:
    await task.run_task(TABLES)
    task.sink.run("ALTER TABLE a ADD CHECK (v < 10)")
    with pytest.raises(RunFailed, match="--full-refresh --stream") as failure:
        await task.run_task("UPDATE a SET v = 10")
    assert "--dead-letters" not in str(failure.value)
    assert "table a has 1 dead letter" in format_task(await task.client.get_task("follow"), {})
    with pytest.raises(ProblemError, match=r"newer rows.*--full-refresh --stream"):
        await task.client.control_task("follow", "retry", {"dead_letters": True})
    await task.change_source("UPDATE a SET v = 9")
    await task.client.wait(
        await task.client.start_run("follow", full_refresh=True, streams="a", yes=True), timeout=120, check=False
    )
    assert task.list_differences() == []
