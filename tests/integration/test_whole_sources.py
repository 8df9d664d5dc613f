"""A source is read whole, or the user is told: hidden rows, and a source that went back. One node runs all sources."""

import contextlib
import json
import re
import sqlite3
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from aiohttp import web
from pymongo import MongoClient
from redis import Redis

from collect_node import AsyncClient, ProblemError, RunFailed
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node.plugin import Permanent
from collect_node.plugin.testing import make_context
from node.features.sites.uplink.reports import list_rewinds
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.sink import SqlSink
from plugins.sqlalchemy.sink import SqlAlchemySink
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase, query_sqlite
from tests.plugins.http_server import serve_api
from tests.support.waiting import HANG_TIMEOUT

pytestmark = [
    pytest.mark.core,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]
Table = dict[str, Any]
SetIds = Callable[[list[int]], None]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("whole")
    (root / "node.toml").write_text('[network]\nallow = ["127.0.0.0/8"]\n')
    with contextlib.closing(RunningNode(root, file=root / "node.toml")) as node:
        node.run(wait_until_ready(node.app))
        yield node


@pytest.fixture
async def client(running: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([running.url]) as connected:
        yield connected


def build_spec(source: Table, **more: Any) -> Table:
    name = f"t{uuid.uuid4().hex[:8]}"
    return {"name": name, "source": source, "sink": {"plugin": "jsonl", "path": f"out/{name}"}, **more}


# ---- hidden rows


@pytest.fixture(scope="module")
def secured(postgresql: str) -> str:
    """The URL of a database in which the user sees 2 of the 10 rows of `t`, also through the view `v`."""
    base = ScratchDatabase(postgresql)
    base.run(
        "CREATE TABLE t AS SELECT generate_series(1, 10) AS id",
        "ALTER TABLE t ADD PRIMARY KEY (id), ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY few ON t USING (id % 5 = 0)",
        f"CREATE ROLE {base.name} LOGIN IN ROLE pg_read_all_data",
        "CREATE VIEW v AS SELECT * FROM t",
        f"ALTER VIEW v OWNER TO {base.name}",
    )
    return base.url.replace("postgres@", f"{base.name}@")


@pytest.mark.parametrize("route", ["table", "schema", "view", "query", "pgbouncer", "sqlalchemy"])
async def test_hidden_rows_are_an_error_unless_allowed(
    request: pytest.FixtureRequest, client: AsyncClient, secured: str, route: str
) -> None:
    selections = {"schema": {"schema": "public"}, "view": {"table": "v"}, "query": {"query": "SELECT id FROM t"}}
    source: Table = {"plugin": "sql", "url": secured, **selections.get(route, {"table": "t"})}
    if route == "pgbouncer":  # it signs in as a superuser, but the owner of the view is subject to the policy
        source |= {"url": f"{request.getfixturevalue(route)}/{secured.rpartition('/')[2]}", "table": "v"}
    elif route == "sqlalchemy":
        source |= {"plugin": route, "url": secured.replace("postgresql:", "postgresql+psycopg:")}
    spec = build_spec(source)
    with pytest.raises(ProblemError, match="row-level security"):
        await client.request("POST", "/v1/tasks/try", dict, body=json.dumps(spec).encode())
    with pytest.raises(RunFailed, match=r"row-level security.*allow_hidden_rows"):
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)
    allowed = build_spec(source | {"allow_hidden_rows": True})
    await client.wait(await client.submit(allowed), timeout=HANG_TIMEOUT)
    run = (await client.get_task(allowed["name"])).run
    assert run is not None
    assert run.records.written == 2


@pytest.mark.parametrize("plugin", [SqlSink, SqlAlchemySink])
async def test_a_comparison_sees_all_rows_of_the_sink(secured: str, plugin: Any) -> None:
    url = secured if plugin is SqlSink else secured.replace("postgresql:", "postgresql+psycopg:")

    async def count_rows(*, allowed: bool) -> int:
        sink = plugin()
        await sink.initialize(make_context(plugin.Options(url=url, table="t", allow_hidden_rows=allowed)))
        try:
            batches = sink.read_copy(CopyContext(task="task", key=("id",)), RowSelection())
            return sum([len(batch.records) async for batch in batches])
        finally:
            await sink.shutdown()

    with pytest.raises(Permanent, match="row-level security"):
        await count_rows(allowed=False)
    assert await count_rows(allowed=True) == 2


async def test_a_table_with_hidden_rows_is_still_listed(secured: str) -> None:
    source = SqlSource()
    await source.initialize(make_context(SqlSource.Options(url=secured, schema="public")))
    try:
        assert [stream.name for stream in await source.discover()] == ["t"]
    finally:
        await source.shutdown()


# ---- a source that went back


@contextlib.asynccontextmanager
async def open_ids(request: pytest.FixtureRequest, node: RunningNode, kind: str) -> AsyncIterator[tuple[Table, SetIds]]:
    """Yield the `[source]` of a task, and a function that replaces the rows there by rows with these ids."""
    name = f"ids{uuid.uuid4().hex[:8]}"
    if kind == "http":
        rows: list[Table] = []

        async def answer(_: web.Request) -> web.Response:
            return web.json_response(rows)

        def replace_records(ids: list[int]) -> None:
            rows[:] = [{"id": number} for number in ids]

        async with serve_api() as api:
            api.handler = answer
            yield {"plugin": kind, "url": api.build_url()}, replace_records
    elif kind == "mongodb":
        url = request.getfixturevalue(kind)
        with MongoClient[Table](url, directConnection=True) as mongo:

            def replace_documents(ids: list[int]) -> None:
                mongo[name].t.delete_many({})
                for number in ids:
                    mongo[name].t.insert_one({"_id": number, "id": number})

            yield {"plugin": kind, "url": f"{url}/{name}", "collection": "t"}, replace_documents
    else:
        with contextlib.closing(sqlite3.connect(node.root / f"{name}.db", isolation_level=None)) as db:
            db.execute("CREATE TABLE t (id integer PRIMARY KEY)")

            def replace_rows(ids: list[int]) -> None:
                db.execute("DELETE FROM t")
                db.executemany("INSERT INTO t VALUES (?)", [(number,) for number in ids])

            sources = {
                "sql": {"plugin": "sql", "path": f"{name}.db", "table": "t"},
                "streams": {"plugin": "sql", "path": f"{name}.db", "schema": "main"},
                "sqlalchemy": {"plugin": "sqlalchemy", "url": f"sqlite:///{name}.db", "table": "t"},
            }
            yield sources[kind], replace_rows


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize("kind", ["sql", "streams", "sqlalchemy", "mongodb"])
@pytest.mark.parametrize("lag", [{}, {"lag": 3}], ids=["overlap", "lag"])
@pytest.mark.core("overlap-*")
async def test_a_database_that_went_back_is_mended(request, running, client, kind, keyed, lag):
    """Each row arrives once, whether it is late or follows a restore."""
    async with open_ids(request, running, kind) as (source, set_ids):
        spec = build_spec(source, mode="incremental", incremental={"field": "id", "start": 5} | lag)
        name = spec["name"]
        table = "{stream}" if kind == "streams" else "t"
        mode = {"mode": "upsert", "key": ["id"]} if keyed else {"mode": "append"}
        spec["sink"] = {"plugin": "sql", "path": f"{name}.db", "table": table} | mode

        async def run_with(*ids):
            set_ids(list(ids))
            await client.run(name, timeout=HANG_TIMEOUT)
            assert not (await client.get_task(name)).warnings
            return [key for (key,) in query_sqlite(running.root / f"{name}.db", "SELECT id FROM t ORDER BY id")]

        set_ids([1])
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)
        assert await run_with(10, 100) == [10, 100]
        assert await run_with(2, 10, 98, 100) == [10, 98, 100], "a late row, but none below `start`"
        assert await run_with() == [10, 98, 100]
        assert await run_with(10, 99) == [10, 98, 99, 100]
        assert await run_with(10) == [10, 98, 99, 100]
        assert await run_with(10, 11) == [10, 11, 98, 99, 100]
        assert await run_with(10, 11, 12, 200) == [10, 11, 12, 98, 99, 100, 200]


@pytest.mark.parametrize("keyed", [False, True])
async def test_an_api_that_went_back_is_reported(
    request: pytest.FixtureRequest, running: RunningNode, client: AsyncClient, keyed: bool
) -> None:
    async with open_ids(request, running, "http") as (source, set_ids):
        spec = build_spec(source, mode="incremental", incremental={"field": "id", "start": 5})
        name = spec["name"]
        if keyed:
            spec["sink"] = {"plugin": "sql", "path": f"{name}.db", "table": "t", "mode": "upsert", "key": ["id"]}
            spec["incremental"]["lag"] = 3

        async def run_with(*ids: int) -> str:
            set_ids([*ids])
            await client.run(name, timeout=HANG_TIMEOUT)
            task = await client.get_task(name)
            assert task.run is not None
            assert len(list_rewinds(task, ["earlier"])) == len(task.run.warnings), "a site would report it"
            for report, warning in zip(list_rewinds(task, []), task.run.warnings, strict=True):
                assert report.replace(" --site SITE", "") == warning
                assert f"--site SITE {'--reload' if keyed else '--full-refresh'}" in report
            return "".join(task.run.warnings)

        set_ids([1])
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)
        assert not await run_with(1), "`start` is not a cursor"
        assert not await run_with(10, 100)
        assert not await run_with(), "it has no rows"
        assert "went back" in await run_with(10, 99)
        assert not await run_with(10, 101), "the newest row was only deleted"
        warning = await run_with(10)
        await client.apply(spec | {"expect": {"dismiss": re.findall(r'"(rewind-\w+)"', warning)}})
        assert not await run_with(10)


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize(
    ("later", "is_restored"),
    [
        pytest.param([[(1, "a"), (2, "new")]], True, id="below the cursor"),
        pytest.param([[(1, "a"), (2, "new"), (3, "new"), (4, "new")]], True, id="past the cursor"),
        pytest.param([[], [(1, "a"), (3, "new")]], True, id="after an empty answer"),
        pytest.param([[(1, "a")], [(1, "a"), (4, "d")]], False, id="newest rows deleted"),
        pytest.param([[(1, "a"), (2, "b"), (3, "c"), (4, "d")]] * 2, False, id="replica caught up"),
    ],
)
async def test_an_api_that_gives_out_its_ids_again_stops(running, client, keyed, later, is_restored):
    rows = [(1, "a"), (2, "b"), (3, "c")]

    async def answer(_):
        return web.json_response([{"id": number, "text": text} for number, text in rows])

    async with serve_api() as api:
        api.handler = answer
        spec = build_spec({"plugin": "http", "url": api.build_url()}, mode="incremental", incremental={"field": "id"})
        name = spec["name"]
        mode = {"mode": "upsert", "key": ["id"]} if keyed else {"mode": "append"}
        spec["sink"] = {"plugin": "sql", "path": f"{name}.db", "table": "t", **mode}
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)

        def read_copy():
            with contextlib.closing(sqlite3.connect(running.root / f"{name}.db")) as db:
                return db.execute("SELECT id, text FROM t ORDER BY id").fetchall()

        for answer_rows in [[(1, "a")], *later[:-1]]:  # the API first goes back
            rows[:] = answer_rows
            await client.run(name, timeout=HANG_TIMEOUT)
        rows[:] = later[-1]
        if not is_restored:
            await client.run(name, timeout=HANG_TIMEOUT)
            assert read_copy() == [(1, "a"), (2, "b"), (3, "c"), (4, "d")]
            return

        remedy = "--reload" if keyed else "--full-refresh"
        for _ in range(2):
            with pytest.raises(RunFailed, match=f"restored from a backup.*{remedy}.*restored-source"):
                await client.run(name, timeout=HANG_TIMEOUT)
        assert read_copy() == [(1, "a"), (2, "b"), (3, "c")]

        await client.run(name, reload=keyed, full_refresh=not keyed, yes=True, timeout=HANG_TIMEOUT)
        await client.run(name, timeout=HANG_TIMEOUT)
        assert set(rows) <= set(read_copy())


async def test_a_redis_stream_that_went_back_is_reported(client: AsyncClient, redis: str) -> None:
    source = {"plugin": "redis-stream", "url": redis, "key": "went-back", "idle_timeout": 0.01}
    spec = build_spec(source, mode="incremental")
    with Redis.from_url(redis) as server:
        server.xadd("went-back", {"n": 1}, id="100-0")
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)
        assert not (await client.get_task(spec["name"])).warnings
        server.delete("went-back")
        server.xadd("went-back", {"n": 2}, id="9-0")
    with pytest.raises(RunFailed, match=r"went back.*lost-messages"):
        await client.run(spec["name"], timeout=HANG_TIMEOUT)


async def test_a_restored_redis_stream_with_times_as_ids_misses_nothing(client: AsyncClient, redis: str) -> None:
    source = {"plugin": "redis-stream", "url": redis, "key": "restored", "idle_timeout": 0.01}
    spec = build_spec(source, mode="incremental")
    with Redis.from_url(redis) as server:
        server.xadd("restored", {"n": 1})
        backup: Any = server.dump("restored")
        server.xadd("restored", {"n": 2})
        await client.wait(await client.submit(spec), timeout=HANG_TIMEOUT)
        server.restore("restored", 0, backup, replace=True)
    await client.run(spec["name"], timeout=HANG_TIMEOUT)
    assert "went back" in str((await client.get_task(spec["name"])).warnings)
