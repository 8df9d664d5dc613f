"""`collect diff` on real nodes and a real PostgreSQL server. The differences are planted with plain SQL."""

import asyncio
import contextlib
import json
import random
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.diff import DiffResult
from tests.node.features.diff.routes import list_rows
from tests.scenarios.mesh import wait_for_end, wait_until
from tests.support.postgresql_replication import BANK, Replication, connect, generate_transaction, start_replication

pytestmark = [pytest.mark.core, pytest.mark.processes, pytest.mark.slow]
ACTIVE_SLOTS = "SELECT 1 FROM pg_replication_slots WHERE active AND database = current_database()"
USERS = """CREATE TABLE users (id int PRIMARY KEY, email text, seen timestamptz NOT NULL);
INSERT INTO users SELECT n, n || '@example.org', '2024-01-01Z'::timestamptz + n * interval '1.001 s'
FROM generate_series(1, 12000) AS n"""


@pytest.fixture
async def task(postgresql_logical: str, tmp_path: Path) -> AsyncIterator[Replication]:
    async with start_replication(postgresql_logical, tmp_path) as replication:
        yield replication


async def change_sink(task: Replication, script: str) -> None:
    async with connect(task.sink) as connection:
        await connection.execute(script)


async def run_command(task: Replication, *words: str) -> tuple[int, str]:
    command = [str(Path(sys.executable).with_name("collect")), *words, "--url", task.mesh.nodes[0].url]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return await process.wait(), output.decode()


@contextlib.asynccontextmanager
async def keep_writing(task: Replication) -> AsyncIterator[None]:
    """Change random rows, count up in one row, and flip the others of its table back and forth."""
    stop, chance = asyncio.Event(), random.Random(1)

    async def write_rows() -> None:
        async with connect(task.source) as connection:
            while not stop.is_set():
                await connection.execute(generate_transaction(chance))
                await connection.execute("UPDATE hot SET n = CASE id WHEN 0 THEN n + 1 ELSE (random() < 0.5)::int END")
                await asyncio.sleep(0.02)

    writer = asyncio.create_task(write_rows())
    try:
        yield
    finally:
        stop.set()
        await writer


@pytest.mark.campaign
async def test_a_mirror_in_use_raises_no_false_alarm_and_is_repaired(task: Replication) -> None:
    hot = "CREATE TABLE hot (id int PRIMARY KEY, n int); INSERT INTO hot SELECT generate_series(0, 50), 0"
    await task.change_source(f"{BANK}; {USERS}; {hot}")
    await task.client.submit(task.build_spec({"idle_timeout": "never"}))

    async def is_loaded() -> bool:
        changes = (await task.client.get_task("follow")).changes
        return changes is not None and changes.streaming == 5

    await wait_until(is_loaded, "the first load", 120)
    await change_sink(
        task,
        "DELETE FROM users WHERE id IN (1, 12000); UPDATE users SET email = NULL WHERE id = 6000; "
        "INSERT INTO users VALUES (-5, '', now()); UPDATE notes SET body = 'x' WHERE id = 24000",
    )
    planted = {
        ("users", "missing", 1), ("users", "missing", 12000), ("users", "changed", 6000, "email"),
        ("users", "extra", -5), ("notes", "changed", "0", 24000, "body"),
    }  # fmt: skip
    async with keep_writing(task):
        found = await task.client.diff("follow")
        assert (found.state, list_rows(found)) == ("different", planted), found
        assert not any(stream.error for stream in found.streams)
        assert len([at for at in await task.client.list_shards(found.companion) if at.id.startswith("users/")]) == 4
        repaired = await task.client.diff("follow", repair=True, streams=["users", "notes"], yes=True)
        assert (repaired.state, list_rows(repaired)) == ("repaired", planted), repaired
    await wait_until(lambda: asyncio.to_thread(lambda: not task.list_differences()), "an equal mirror")
    assert (await task.client.diff("follow")).state == "equal"
    assert [at.name for at in (await task.client.list_tasks()).items] == ["follow"]
    await task.client.delete_task("follow")
    with pytest.raises(ProblemError, match="deleted"):
        await task.client.get_task(found.companion)


async def test_the_columns_that_were_not_compared_are_named(task: Replication) -> None:
    await task.change_source(
        "CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED); INSERT INTO t VALUES (1);"
        "CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1)"
    )
    shapes = """
        CREATE TYPE same AS (a int); CREATE DOMAIN pairs AS pair[]; CREATE TYPE nest AS (list pairs);
        CREATE TABLE shapes (id int PRIMARY KEY, p pair, n nest, s same, low int[], edited int[], usual int[])"""
    await task.change_source(
        f"CREATE TYPE pair AS (x int, y int); {shapes};"
        "INSERT INTO shapes VALUES (1, (1, 2), NULL, ROW(1), '[0:1]={1,2}', '{1,2}', '{1,2}')"
    )
    await change_sink(task, f"CREATE TYPE pair AS (y int, x int); {shapes}")
    await task.client.submit(task.build_spec({"idle_timeout": "never"}))

    async def is_loaded() -> bool:
        changes = (await task.client.get_task("follow")).changes
        return changes is not None and changes.streaming == 3

    await wait_until(is_loaded, "the first load", 120)
    await change_sink(task, "ALTER TABLE t ADD remark text DEFAULT 'mine'; UPDATE shapes SET edited = '[5:6]={1,2}'")
    found = await task.client.diff("follow")
    assert found.state == "equal"
    notes = {stream.name: stream.notes for stream in found.streams}
    assert {note.partition(" was not compared: ")[0] for note in notes.pop("shapes")} == {
        f"column {name}" for name in ("p", "n", "low", "edited")
    }
    assert notes == {
        "plain": [],
        "t": [
            "column remark was not compared: only the sink has it",
            "column twice was not compared: it is generated, and so is not in the log",
        ],
    }


async def test_now_means_the_start_of_the_last_run(task: Replication) -> None:
    await task.change_source(USERS.replace("12000", "9"))
    steps = [
        {"plugin": "fields", "where": "seen < now()", "compute": {"copied": "now()"}, "set": {"run": "{run}"}},
        {"plugin": "fields", "compute": {"label": "upper(run)"}},
    ]
    await task.client.run({
        "name": "users", "transform": steps,
        "source": {"plugin": "sql", "url": task.source.url, "table": "users"},
        "sink": {"plugin": "sql", "url": task.sink.url, "table": "users"},
    })  # fmt: skip
    await task.change_source("INSERT INTO users VALUES (0, '', now())")
    assert (await task.client.diff("users")).state == "equal"
    await change_sink(task, "UPDATE users SET copied = now() WHERE id = 9")
    assert [row[1:] for row in list_rows(await task.client.diff("users"))] == [("changed", 9, "copied")]


@pytest.mark.campaign
async def test_an_incremental_task_is_compared_after_its_transforms(task: Replication) -> None:
    await task.change_source(USERS)
    await task.client.store_secret("MASK", "a key of some length")
    fields = {
        "plugin": "fields", "where": "id != 7", "rename": {"id": "user_id"}, "set": {"loaded": "{load_time}"},
        "mask": {"email": "hash"}, "mask_key": {"secret": "MASK"},
    }  # fmt: skip
    await task.client.run({
        "name": "users", "mode": "incremental", "incremental": {"field": "seen"}, "transform": [fields],
        "source": {"plugin": "sql", "url": task.source.url, "schema": "public"},
        "sink": {"plugin": "sql", "url": task.sink.url, "table": "{stream}"},
    })  # fmt: skip
    await task.change_source(
        "UPDATE users SET seen = now() WHERE id = 3; INSERT INTO users VALUES (0, '', now()); "
        "DELETE FROM users WHERE id = 4"
    )
    code, text = await run_command(task, "diff", "users")
    summary = "users   11,999 rows   equal; 2 newer than the last run, 1 kept only in the sink"
    assert (code, text.splitlines()[0], text.splitlines()[3]) == (0, summary, "  kept      user_id = 4"), text
    await change_sink(task, "UPDATE users SET email = 'x' WHERE user_id = 9")
    code, text = await run_command(task, "diff", "users", "-o", "jsonl")
    assert (code, [json.loads(line)["key"] for line in text.splitlines()]) == (1, [{"user_id": 9}])
    assert "1 changed (email)" in (await run_command(task, "show", "users"))[1]
    assert (await task.client.diff("users", repair=True)).state == "repaired"
    assert len(task.sink.fetch_rows("SELECT email FROM users WHERE user_id = 9")[0]["email"]) > 20
    unknown = await task.client.diff("users", streams=["user"])
    assert (unknown.state, unknown.error) == ("incomplete", "the task has no table 'user'; it has users")


async def test_files_are_compared_by_type_and_results_can_be_erased(task: Replication) -> None:
    await task.change_source("CREATE TABLE t (id text PRIMARY KEY, v text); INSERT INTO t VALUES ('ann', '1.0')")
    spec: dict[str, Any] = {"name": "t", "source": {"plugin": "sql", "url": task.source.url, "table": "t"}}
    await task.client.run(spec | {"sink": [{"plugin": plugin, "path": f"t.{plugin}"} for plugin in ("csv", "jsonl")]})
    assert (await task.client.diff("t")).state == "equal"
    await task.change_source("UPDATE t SET v = '1'; INSERT INTO t VALUES ('bob', '')")
    result = await task.client.diff("t", quick=True)
    assert [(stream.changed, stream.missing) for stream in result.streams] == [(1, 1), (1, 1)]

    diff_task = await task.client.get_task(result.companion)
    with pytest.raises(ProblemError, match="reserved"):
        await task.client.submit(spec | {"name": diff_task.name, "sink": {"plugin": "discard"}})
    await task.client.create_tenant("other", {})
    assert not await task.client.erase_records("id", ["bob"], tenant="other", yes=True)
    assert sum(report.runs for report in await task.client.erase_records("id", ["bob"], task="t", yes=True)) == 2
    with pytest.raises(ProblemError, match="not been compared"):
        await task.client.get_diff("t")
    assert (await task.client.diff("t")).state == "different"


async def test_a_busy_row_that_the_copy_does_not_follow_is_a_difference(task: Replication) -> None:
    await task.change_source(f"{BANK}; CREATE TABLE hot (id int PRIMARY KEY, n int); INSERT INTO hot VALUES (0, 0)")
    source, sink = ({"plugin": "sql", "url": base.url, "table": "hot"} for base in (task.source, task.sink))
    await task.client.run({"name": "hot", "source": source, "sink": sink})
    await task.change_source("UPDATE hot SET n = 1")
    async with keep_writing(task):
        assert (await task.client.diff("hot", quick=True)).rows == 0  # the servers have counted
        assert list_rows(await task.client.diff("hot")) == {("", "changed", 0, "n")}
    node = task.mesh.nodes[0]
    headers = {"Authorization": f"Bearer {(node.data / 'api.token').read_text().strip()}"}
    async with aiohttp.request("GET", f"{node.url}/metrics", headers=headers) as response:
        metrics = await response.text()
    totals = [float(line.split()[-1]) for line in metrics.splitlines() if line.startswith("collect_runs_total")]
    assert sum(totals) == 1
    assert sum(float(line.split()[-1]) for line in metrics.splitlines() if line.startswith("collect_tasks{")) == 1


async def test_dead_letters_are_named_as_a_cause(task: Replication) -> None:
    await task.change_source("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (2)")
    await change_sink(task, "CREATE TABLE t (id int PRIMARY KEY CHECK (id < 2))")
    source, sink = ({"plugin": "sql", "url": base.url, "table": "t"} for base in (task.source, task.sink))
    await wait_for_end(
        task.mesh.nodes[0], (await task.client.submit_task({"name": "t", "source": source, "sink": sink})).id
    )
    (stream,) = (await task.client.diff("t", repair=True)).streams
    assert (stream.missing, stream.repaired) == (1, 0)
    assert any("it has 1 dead letter" in note for note in stream.notes), stream


@pytest.mark.campaign
async def test_a_schedule_raises_an_alert_and_results_are_bounded(task: Replication) -> None:
    await task.change_source(USERS)
    spec: dict[str, Any] = {
        "name": "users",
        "source": {"plugin": "sql", "url": task.source.url, "table": "users"},
        "sink": [
            {"plugin": "sql", "url": task.sink.url, "table": "users"},
            {"plugin": "parquet", "path": "lake"},
            {"plugin": "discard"},
        ],
        "limits": {"shards": 1},
    }
    await task.client.run(spec)
    quick = await task.client.diff("users", quick=True)
    assert [quick.state, *(at.state for at in quick.streams)] == ["incomplete", "equal", "equal", "incomplete"], quick
    await change_sink(task, "UPDATE users SET email = ''")
    await task.client.apply(spec | {"diff": {"schedule": "every 2s"}})

    async def find_alert() -> str | None:
        alerts = await task.client.list_alerts()
        return next((str(at) for at in alerts if "rows differ" in str(at)), None)

    await task.client.change_settings({"alerts.wait": 0})
    assert "12,000 in the sink" in await wait_until(find_alert, "the alert")
    await task.client.apply(spec)
    stream = (await task.client.diff("users")).streams[0]
    assert (stream.changed, stream.truncated) == (12000, True)
    assert 1000 < len(stream.differences) < 12000


@pytest.mark.campaign
async def test_an_idle_task_catches_up_and_a_paused_one_says_so(task: Replication) -> None:
    await task.change_source(USERS)
    await task.client.run(task.build_spec(schedule="0 0 1 1 *"))
    await task.change_source("DELETE FROM users WHERE id = 1")
    assert (await task.client.diff("follow")).state == "equal"
    await task.client.control_task("follow", "pause")
    await wait_until(lambda: asyncio.to_thread(lambda: not task.source.fetch_rows(ACTIVE_SLOTS)), "the pause")
    await task.change_source("DELETE FROM users WHERE id = 2")
    (stream,) = (await task.client.diff("follow")).streams
    assert (stream.extra, "the task is paused" in stream.notes[0]) == (1, True)


@pytest.mark.campaign
async def test_a_comparison_survives_a_node_and_stays_in_its_tenant(postgresql_logical: str, tmp_path: Path) -> None:
    async with start_replication(postgresql_logical, tmp_path, "abc") as task:
        await task.change_source(USERS)
        source, sink = ({"plugin": "sql", "url": base.url, "table": "users"} for base in (task.source, task.sink))
        (copy,) = (await task.client.run({"name": "users", "source": source, "sink": sink})).tasks
        await change_sink(task, "DELETE FROM users WHERE id % 1000 = 0")
        await task.client.create_tenant("other", {})
        for role, tenant, status in (("operator", "other", 404), ("viewer", None, 403)):
            token = await task.client.create_access_token(role, role=role, tenant=tenant)
            async with AsyncClient(task.client.url, token.token) as stranger:
                with pytest.raises(ProblemError) as refusal:
                    await stranger.start_diff(copy.id, repair=True)
            assert refusal.value.problem.status == status
        started = await task.client.start_diff("users", rate="2000/s")

        async def find_executor() -> str | None:
            shards = await task.client.list_shards(started.companion)
            return next((shard.node for shard in shards if shard.state == "running"), None)

        async def find_result() -> DiffResult | None:
            with contextlib.suppress(ProblemError):
                if (result := await task.client.get_diff(copy.id, run=started.run)).state != "running":
                    return result
            return None

        await task.mesh.get_node(await wait_until(find_executor, "a shard")).kill()
        result = await wait_until(find_result, "the result", 120, 0.5)
        assert list_rows(result) == {("", "missing", n) for n in range(1000, 12001, 1000)}, result
        assert result.streams[0].rows == 12000
