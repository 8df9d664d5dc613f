"""A run that would lose or overwrite rows, or cannot rule that out, is refused or warns."""

import asyncio
import contextlib
import os
import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from aiohttp import web
from yarl import URL

from collect_node import AsyncClient, ProblemError
from collect_node.schema.tasks import Task
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.plugins.databases import ScratchDatabase, query_file
from tests.plugins.http_server import serve_api
from tests.plugins.kafka.consumers import wait_for_messages

pytestmark = pytest.mark.costly

MASK = [{"plugin": "fields", "mask": {"name": "redact"}}]
PEOPLE = ("CREATE TABLE t (id int PRIMARY KEY, name text)", "INSERT INTO t VALUES (1, 'Ann')")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    settings = {"network.allow": "127.0.0.1"}
    with contextlib.closing(RunningNode(tmp_path_factory.mktemp("node"), settings=settings)) as started:
        started.run(wait_until_ready(started.app))
        yield started


@contextlib.asynccontextmanager
async def open_alias(url: str) -> AsyncIterator[str]:
    """Yield the address of a server at another port."""

    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
        await asyncio.gather(pipe(reader, server_writer), pipe(server_reader, writer))

    with contextlib.closing(await asyncio.start_server(forward, "127.0.0.1", 0)) as relay:
        yield str(URL(url).with_port(relay.sockets[0].getsockname()[1]))


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url) as opened:
        yield opened


async def run_task(client: AsyncClient, **spec: Any) -> Task:
    (submitted,) = await client.submit({"name": uuid.uuid4().hex, "retry": {"attempts": 1}, **spec})
    return await wait_for_task(client, submitted.id)


async def run_again(client: AsyncClient, task: Task) -> Task:
    await client.control_task(task.id, "run", {})
    return await wait_for_task(client, task.id)


@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
@pytest.mark.parametrize("selection", ["table", "schema", "query"])
async def test_an_alias_of_the_source_is_not_written(
    client: AsyncClient, request: pytest.FixtureRequest, server: str, selection: str
) -> None:
    original = ScratchDatabase(request.getfixturevalue(server))
    other = ScratchDatabase(original.server)
    original.run(*PEOPLE)
    schema = "public" if server == "postgresql" else original.name
    chosen = {"table": "t", "schema": schema, "query": "SELECT id, name FROM t"}[selection]
    source = {"plugin": "sql", "url": original.url, selection: chosen}
    sink = {"plugin": "sql", "table": "{stream}" if selection == "schema" else "t", "mode": "upsert", "key": ["id"]}
    async with open_alias(original.url) as alias:
        task = await run_task(client, source=source, transform=MASK, sink={**sink, "url": alias})
    assert original.read_table("t") == [{"id": 1, "name": "Ann"}]
    assert "in the same database" in str(task)
    task = await run_task(client, source=source, sink={**sink, "url": other.url})
    assert (task.state, other.read_table("t")) == ("succeeded", [{"id": 1, "name": "Ann"}])


async def test_a_link_to_the_source_is_not_written(client: AsyncClient, node: RunningNode) -> None:
    with contextlib.closing(sqlite3.connect(node.root / "original.db")) as db:
        db.executescript(";".join(PEOPLE))
    os.link(node.root / "original.db", node.root / "link.db")
    sink = {"plugin": "sql", "path": "link.db", "table": "t", "mode": "upsert", "key": ["id"]}
    source = {"plugin": "sql", "path": "original.db", "table": "t"}
    task = await run_task(client, source=source, transform=MASK, sink=sink)
    assert "in the same database" in str(task)
    with contextlib.closing(sqlite3.connect(node.root / "original.db")) as db:
        assert db.execute("SELECT name FROM t").fetchall() == [("Ann",)]


@pytest.mark.parametrize(("server", "lag"), [("mariadb", {}), ("mariadb", {"lag": 5}), ("postgresql", {})])
@pytest.mark.parametrize("keyed", [False, True])
async def test_late_commits_need_no_warning(
    client: AsyncClient, request: pytest.FixtureRequest, server: str, lag: dict[str, int], *, keyed: bool
) -> None:
    database = ScratchDatabase(request.getfixturevalue(server))
    database.run(*PEOPLE)
    source = {"plugin": "sql", "url": database.url, "table": "t"}
    sink: dict[str, Any] = {"plugin": "jsonl", "path": uuid.uuid4().hex}
    if keyed:
        sink |= {"plugin": "sqlite", "table": "t", "key": ["id"]}
    task = await run_task(client, mode="incremental", incremental={"field": "id", **lag}, source=source, sink=sink)
    assert (task.state, task.warnings) == ("succeeded", [])
    database.run("INSERT INTO t VALUES (2, 'Bob')")
    assert (await run_again(client, task)).warnings == []


async def test_a_table_without_transactions_is_reported(client: AsyncClient, node: RunningNode, mariadb: str) -> None:
    database = ScratchDatabase(mariadb)
    database.run("CREATE TABLE t (id int) ENGINE = MyISAM")
    (node.root / "ids.jsonl").write_text('{"id": 1}\n')
    sink = {"plugin": "sql", "url": database.url, "table": "t", "mode": "append"}
    task = await run_task(client, source={"plugin": "jsonl", "path": "ids.jsonl"}, sink=sink)
    (warning,) = task.warnings
    database.run(warning.partition("run `")[2].removesuffix("`"))
    assert (await run_again(client, task)).warnings == []


@pytest.mark.parametrize("in_source", [True, False])
async def test_a_pattern_of_a_change_stream_must_match(client: AsyncClient, mariadb: str, *, in_source: bool) -> None:
    origin = ScratchDatabase(mariadb)
    origin.run(*PEOPLE)
    source = {"plugin": "mysql-changes", "url": origin.url, "idle_timeout": 0.1}
    sink = {"plugin": "sql", "path": f"pattern{in_source}.db", "table": "{stream}"}
    spec: dict[str, Any] = {"source": source | {"tables": ["t*", "zz*"]}}
    if not in_source:  # as `collect copy --table` writes it
        spec = {"source": source, "streams": {"*": {"skip": True}, "t*": {"skip": False}, "zz*": {"skip": False}}}
    task = await run_task(client, mode="incremental", sink=sink, **spec)
    assert "has no table 'zz*'" in str(task.last_error), task
    origin.run("CREATE TABLE zz1 (id int PRIMARY KEY)")
    assert (await run_again(client, task)).state == "succeeded"
    origin.run("DROP TABLE zz1")
    assert "has no table 'zz*'" not in str((await run_again(client, task)).last_error), "it has matched once"


async def test_a_mirror_without_transactions_is_reported(client: AsyncClient, mariadb: str) -> None:
    origin = ScratchDatabase(mariadb)
    copy = ScratchDatabase(mariadb)
    origin.run(*PEOPLE)
    copy.run(f"{PEOPLE[0]} ENGINE = MyISAM")
    source = {"plugin": "mysql-changes", "url": origin.url, "idle_timeout": 0.1}
    sink = {"plugin": "sql", "url": copy.url, "table": "{stream}"}
    task = await run_task(client, mode="incremental", source=source, sink=sink)
    assert "has the engine MyISAM" in str(task.warnings), task


@pytest.mark.parametrize(
    ("paging", "fault", "expected"),
    [("offset", "", ""), ("offset", "delete", ""), ("cursor", "", ""), ("cursor", "stop", "ended after 6")],
)
async def test_records_that_the_total_of_an_api_misses_are_read_or_stop_the_run(
    client: AsyncClient, paging: str, fault: str, expected: str
) -> None:
    items = [{"id": number} for number in range(10)]

    async def answer(request: web.Request) -> web.Response:
        start = int(request.query["at"])
        if fault == "delete" and start == 3:
            del items[0]
        following = {"next": start + 3} if paging == "cursor" and start + 3 < (6 if fault == "stop" else 10) else {}
        return web.json_response({"items": items[start : start + 3], "total": len(items), **following})

    async with serve_api() as api:
        api.handler = answer
        source = {"plugin": "http", "url": api.build_url(), "records": "items", "params": {"at": f"{{{paging}:0}}"}}
        source |= {"next": "next"} if paging == "cursor" else {}
        task = await run_task(client, source=source, sink={"plugin": "jsonl", "path": uuid.uuid4().hex})
    assert task.run is not None
    if expected:
        assert (task.state, expected in str(task.run.error)) == ("failed", True)
    else:
        assert (task.state, task.warnings, task.run.records.written) == ("succeeded", [], 10)


@pytest.mark.parametrize("moves", [False, True])
async def test_a_new_mask_names_the_copies_that_it_does_not_reach(
    client: AsyncClient, node: RunningNode, *, moves: bool
) -> None:
    (node.root / "names.jsonl").write_text('{"name": "Ann"}\n')
    spec = {"source": {"plugin": "jsonl", "path": "names.jsonl"}, "sink": {"plugin": "jsonl", "path": f"old{moves}"}}
    task = await run_task(client, **spec)
    spec |= {"sink": {"plugin": "jsonl", "path": "new"}} if moves else {}
    edited = await client.replace_task(task.id, {**spec, "name": task.name, "transform": MASK})
    assert ("the new mask of name does not reach" in str(edited.warnings)) == moves


async def test_dead_letters_hold_back_deletes(client: AsyncClient, node: RunningNode) -> None:
    rows = node.root / "rows.jsonl"
    rows.write_text('{"id": 1}\n{"id": 2}\n')
    sink = {"plugin": "sql", "path": "rows.db", "table": "t", "mode": "upsert", "key": ["id"], "on_delete": "delete"}
    task = await run_task(client, source={"plugin": "jsonl", "path": "rows.jsonl"}, sink=sink)
    assert task.warnings == []
    rows.write_text('{"id": 1}\n{"id": 2,,}\n')
    assert "on_delete is held back" in str((await run_again(client, task)).warnings)
    assert query_sqlite(node, "rows.db", "SELECT id FROM t ORDER BY id") == [(1,), (2,)]
    rows.write_text('{"id": 1}\n')
    await run_again(client, task)
    assert query_sqlite(node, "rows.db", "SELECT id FROM t") == [(1,)]


def query_sqlite(node: RunningNode, name: str, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(node.root / name)) as db:
        return db.execute(statement).fetchall()


async def test_a_change_that_is_too_large_for_kafka_is_never_replayed(
    client: AsyncClient, mariadb: str, kafka: str
) -> None:
    database = ScratchDatabase(mariadb)
    database.run("CREATE TABLE t (id int PRIMARY KEY, body longtext)")
    database.run("INSERT INTO t VALUES (1, repeat('x', 3000000)), (2, 'x')")
    topic = uuid.uuid4().hex
    source = {"plugin": "mysql-changes", "url": database.url, "idle_timeout": 0.1}
    sink = {"plugin": "kafka", "url": kafka, "topic": topic, "format": "json"}
    task = await run_task(client, mode="incremental", source=source, sink=sink)
    assert task.dead_letters == 1, task
    assert [message.key() for message in wait_for_messages(kafka, topic, 1)] == [b"2"]
    assert [stream.can_replay for stream in await client.get_streams(task.id)] == [False]
    with pytest.raises(ProblemError, match="could overwrite newer rows"):
        await client.control_task(task.id, "retry", {"dead_letters": True}, yes=True)


async def test_the_last_file_wins_and_a_replay_asks(client: AsyncClient, node: RunningNode) -> None:
    for day, count in enumerate((4000, 400, 4000, 400), 1):
        lines = [f'{{"id": {number}, "day": {day}}}\n' for number in range(count)]
        (node.root / f"day{day}.jsonl").write_text("".join(lines) + '{"id": 1, "day": "oops"}\n' * (day == 1))
    sink = {"plugin": "sql", "path": "days.db", "table": "t", "mode": "upsert", "key": ["id"]}
    source = {"plugin": "jsonl", "path": "day?.jsonl"}
    task = await run_task(client, source=source, sink=sink | {"types": {"day": "integer"}}, limits={"shards": 8})
    assert query_sqlite(node, "days.db", "SELECT day, count(*) FROM t GROUP BY day") == [(3, 3600), (4, 400)]
    with pytest.raises(ProblemError, match=r"could overwrite newer rows.*nothing is lost unless") as refused:
        await client.control_task(task.id, "retry", {"dead_letters": True})
    assert [loss.is_certain for loss in refused.value.problem.losses] == [False]
    await client.control_task(task.id, "retry", {"dead_letters": True}, yes=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["versions.db", "versions.duckdb"])
async def test_a_late_file_does_not_replace_newer_versions(client: AsyncClient, node: RunningNode, name: str) -> None:
    (folder := node.root / f"in-{name}").mkdir()
    (folder / "1.csv").write_text("id,version\n1,5\n1,4\n2,2\n")
    sink = {"plugin": "sql", "path": name, "table": "t", "mode": "upsert", "key": ["id"]}
    source = {"plugin": "csv", "path": f"{folder.name}/*.csv", "min_age": 0}
    task = await run_task(client, source=source, sink=sink, mode="incremental", incremental={"field": "version"})
    (folder / "2.csv").write_text("id,version\n1,3\n2,3\n3,1\n")
    assert (await run_again(client, task)).warnings == []
    query = "SELECT id, version FROM t ORDER BY id"
    rows = query_sqlite(node, name, query) if name.endswith(".db") else query_file(node.root / name, query)
    assert rows == [(1, 5), (2, 3), (3, 1)]
