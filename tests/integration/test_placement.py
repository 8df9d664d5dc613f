"""Sources and sinks on different nodes. Each node has its own folders and secrets; plain SQL is the oracle."""

import asyncio
import contextlib
import csv
import functools
import itertools
import json
import random
import sqlite3
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from collect_node import AsyncClient, ProblemError, RunFailed
from collect_node.schema.connections import ConnectionSpec
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, Node, NodeSetup, fetch_task, set_rate, wait_for_end, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]
AT_A, AT_B = {"placement": {"nodes": ["a"]}}, {"placement": {"nodes": ["b"]}}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, RunningNode]]:
    """Each has a default root of its own, and a further one that is named after it."""
    started: dict[str, RunningNode] = {}
    with contextlib.ExitStack() as stack:
        for name in "ab":
            folder = tmp_path_factory.mktemp(name)
            (folder / "own").mkdir()
            (config := folder / "node.toml").write_text(
                f'[roots.default]\npath = "{folder}"\n[roots.only{name}]\npath = "{folder}/own"\n'
                '[network]\nallow = ["127.0.0.1"]\n'
            )
            token = started["a"].token if started else None
            started[name] = stack.enter_context(contextlib.closing(RunningNode(folder, name, join=token, file=config)))
        started["a"].run(wait_until_ready(*(node.app for node in started.values())))
        yield started


@pytest.fixture
async def client(nodes: dict[str, RunningNode]) -> AsyncIterator[AsyncClient]:
    async def know_each_other() -> bool:
        return all(len(node.app.core.scheduler.node_info) == 2 for node in nodes.values())

    await wait_until(know_each_other, "the nodes have exchanged their facts")
    async with AsyncClient([nodes["a"].url]) as opened:
        yield opened


def query(file: Path, statement: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(file)) as connection, connection:
        return connection.execute(statement).fetchall()


def insert_rows(file: Path, table: str, ids: range) -> None:
    rng = random.Random(ids.start)
    texts = [None, "", "é\n\"'", "🙂" * 50]
    rows = [(n, rng.choice(texts), rng.uniform(-1e9, 1e9), rng.randbytes(9), rng.getrandbits(63)) for n in ids]
    columns = "id INTEGER PRIMARY KEY, note TEXT, amount REAL, data BLOB, big INTEGER"
    with contextlib.closing(sqlite3.connect(file)) as connection, connection:
        connection.execute(f"CREATE TABLE IF NOT EXISTS {table} ({columns})")
        connection.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?)", rows)


def read_rows(file: Path, table: str) -> list[Any]:
    return query(file, f"SELECT id, note, amount, data, big FROM {table} ORDER BY id")


async def run_new_task(client: AsyncClient, spec: dict[str, Any]) -> str:
    await client.wait(tasks := await client.submit(spec), timeout=120)
    return tasks[0].id


async def test_tables_arrive_and_can_be_compared_repaired_and_erased(
    nodes: dict[str, RunningNode], client: AsyncClient
) -> None:
    source, copy = nodes["a"].root / "shop.db", nodes["b"].root / "copy.db"
    insert_rows(source, "orders", range(30_000))
    insert_rows(source, "refunds", range(10))
    spec: dict[str, Any] = {
        "name": "shop",
        "mode": "incremental",
        "incremental": {"field": "id"},
        "limits": {"shards": 8},
        "source": {"plugin": "sql", "path": "shop.db", "schema": "main", **AT_A},
        "sink": {"plugin": "sqlite", "path": "copy.db", "table": "{stream}", **AT_B},
    }
    await run_new_task(client, spec)
    insert_rows(source, "orders", range(30_000, 30_100))
    spec["source"]["placement"] = {"nodes": ["a", "b"]}
    await client.apply(spec)
    await client.run("shop", timeout=120)
    task = await client.get_task("shop")
    assert task.run is not None
    assert task.run.records.written < 1000  # the new placement has kept the cursor
    assert [read_rows(copy, table) for table in ("orders", "refunds")] == [
        read_rows(source, table) for table in ("orders", "refunds")
    ]
    assert not (nodes["a"].root / "copy.db").exists()

    query(copy, "UPDATE orders SET note = 'wrong' WHERE id = 7")
    query(copy, "DELETE FROM orders WHERE id = 8")
    await client.diff("shop", repair=True)
    assert read_rows(copy, "orders") == read_rows(source, "orders")

    await client.erase_records("id", ["9"], task="shop", yes=True)
    assert query(copy, "SELECT count(*) FROM orders WHERE id = 9") == [(0,)]


async def test_folders_on_different_nodes_need_no_placement(
    nodes: dict[str, RunningNode], client: AsyncClient, tmp_path: Path
) -> None:
    rows = [{"id": str(n), "text": f"é,{n}\n"} for n in range(3000)]
    with (nodes["a"].root / "own/in.csv").open("w", newline="") as file:
        (writer := csv.DictWriter(file, ["id", "text"])).writeheader()
        writer.writerows(rows)
    spec = {
        "source": {"plugin": "csv", "path": "onlya:in.csv", "types": {"id": "text"}},
        "sink": {"plugin": "jsonl", "path": "onlyb:out"},
    }
    assert (await client.try_task(spec))["records"]
    task = await run_new_task(client, spec)
    await client.export_records(task, tmp_path / "export")
    assert (
        sorted(map(json.loads, (tmp_path / "export").read_text().splitlines()), key=lambda row: int(row["id"])) == rows
    )
    assert list((nodes["b"].root / "own/out").rglob("*.jsonl"))
    assert not [line async for line in client.verify_data(deep=True) if task in str(line.finding)]


async def test_each_sink_has_its_own_node(nodes: dict[str, RunningNode], client: AsyncClient) -> None:
    sinks = [{"plugin": "sqlite", "path": "both.db", "table": "t", **at} for at in (AT_A, AT_B)]
    await run_new_task(client, {"source": {"plugin": "bench", "records": 5000}, "sink": sinks})
    first, second = (query(node.root / "both.db", "SELECT * FROM t ORDER BY 1") for node in nodes.values())
    assert len(first) == 5000
    assert first == second


async def test_records_refused_at_commit_are_dead_letters_and_steps_run_at_the_sink(
    nodes: dict[str, RunningNode], client: AsyncClient, postgresql: str
) -> None:
    base, source = ScratchDatabase(postgresql), nodes["a"].root / "checked.db"
    insert_rows(source, "t", range(5000))
    base.run("CREATE TABLE t (id bigint CHECK (id % 1000 <> 7), note text, amount float8, data bytea, big bigint)")
    await client.add_connection("warehouse", ConnectionSpec(url=base.url, allow_sql=True))
    spec = {
        "name": "checked",
        "source": {"plugin": "sql", "path": "checked.db", "table": "t", **AT_A},
        "sink": {"connection": "warehouse", "table": "t", "mode": "upsert", "key": ["id"], **AT_B},
        "limits": {"batch_records": 300},
        "steps": [{"sql": "CREATE TABLE IF NOT EXISTS counted AS SELECT count(*) AS n FROM t"}],
    }
    base.run("ALTER TABLE t ADD PRIMARY KEY (id)")
    with pytest.raises(RunFailed, match="5 dead letters"):
        await run_new_task(client, spec)
    letters = await client.list_dead_letters("checked")
    assert sorted(letter.record["id"] for letter in letters.items) == list(range(7, 5000, 1000))
    assert base.fetch_rows("SELECT n FROM counted") == [{"n": 4995}]

    base.run("ALTER TABLE t DROP CONSTRAINT t_id_check")
    await client.control_task("checked", "retry", {"dead_letters": True})

    async def is_complete() -> bool:
        return [tuple(row.values()) for row in base.fetch_rows("SELECT * FROM t ORDER BY id")] == read_rows(source, "t")

    await wait_until(is_complete, "the dead letters are replayed")


async def test_a_slow_sink_holds_the_source_back(client: AsyncClient) -> None:
    """The first page is larger than a message between nodes."""
    pages = [[{"page": n, "text": random.Random(n).randbytes(10 if n else 5 << 20).hex()}] for n in range(30)]
    received, leads = list[Any](), list[int]()

    async def serve_page(request: web.Request) -> web.Response:
        number = int(request.query["page"]) - 1
        leads.append(number - len(received))
        return web.json_response(pages[number] if number < len(pages) else [])

    async def accept_records(request: web.Request) -> web.Response:
        await asyncio.sleep(0.05)
        received.append(await request.json())
        return web.json_response({})

    app = web.Application(client_max_size=1 << 30)
    app.add_routes([web.get("/", serve_page), web.post("/", accept_records)])
    async with TestServer(app) as server:
        url = str(server.make_url("/"))
        source = {"plugin": "http", "url": url, "params": {"page": "{page}"}, **AT_A}
        await run_new_task(client, {"source": source, "sink": {"plugin": "http", "url": url, "batch_size": 1, **AT_B}})
    assert [page[0]["page"] for page in received] == list(range(30))
    assert received == pages
    assert max(leads) <= 3


async def test_a_run_leaves_the_node_of_its_sink_when_that_is_paused(
    nodes: dict[str, RunningNode], client: AsyncClient
) -> None:
    source, copy = nodes["a"].root / "slow.db", nodes["b"].root / "paused.db"
    insert_rows(source, "t", range(5000))
    await client.submit(
        {
            "name": "paused",
            "source": {"plugin": "sql", "path": "slow.db", "table": "t", **AT_A},
            "sink": {"plugin": "sqlite", "path": "paused.db", "table": "t", "mode": "append", **AT_B},
            "limits": {"rate": 10, "shards": 1},
        }
    )

    async def has_read() -> bool:
        run = (await client.get_task("paused")).run
        return run is not None and run.records.read > 0

    async def is_waiting() -> bool:
        reason = str((await client.get_task("paused")).reason)
        return "for its sink" in reason and "node b is paused" in reason

    await wait_until(has_read, "the run has begun", 120)
    await client.control_node("b", "pause")
    try:
        await wait_until(is_waiting, "the run waits for a node")
        # Before the next lease, which would otherwise keep the tiny batches of the low rate.
        task = await client.update_task("paused", {"limits": {"rate": 1e6}})
    finally:
        await client.control_node("b", "resume")
    await client.wait([task], timeout=120)
    assert read_rows(copy, "t") == read_rows(source, "t")
    assert await client.list_errors("paused") == []


async def test_tenants_that_copy_in_opposite_directions_do_not_wait_for_each_other(client: AsyncClient) -> None:
    """Each node has one worker, which the reading job holds. No request is answered until both sinks have sent one."""
    callers, both = set[str](), asyncio.Event()

    async def accept_records(request: web.Request) -> web.Response:
        callers.add(request.path)
        if len(callers) == 2:
            both.set()
        await both.wait()
        return web.json_response({})

    app = web.Application()
    app.add_routes([web.post("/{tenant}", accept_records)])
    await client.create_tenant("north", {"networks": ["127.0.0.1"]})
    async with TestServer(app) as server:
        specs = [
            {
                "tenant": tenant,
                "source": {"plugin": "bench", "records": 1, **reader},
                "sink": {"plugin": "http", "url": str(server.make_url(f"/{tenant}")), **writer},
            }
            for tenant, reader, writer in (("north", AT_A, AT_B), ("default", AT_B, AT_A))
        ]
        for task in await asyncio.gather(*(run_new_task(client, spec) for spec in specs)):
            assert "sink-node-lost" not in [error.code for error in await client.list_errors(task)]


async def test_a_remote_sink_that_hangs_is_stopped_with_its_run(client: AsyncClient) -> None:
    connections = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    async with await asyncio.start_server(lambda *ends: connections.put_nowait(ends), "127.0.0.1") as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        sink = {"plugin": "http", "url": url, "batch_size": 1, "timeout": 600, **AT_B}
        (task,) = await client.submit({"source": {"plugin": "bench", "records": 5, **AT_A}, "sink": sink})
        reader, writer = await asyncio.wait_for(connections.get(), 120)
        with contextlib.closing(writer):
            await client.control_task(task.id, "cancel")
            await asyncio.wait_for(reader.read(), 120)


async def test_the_notices_and_errors_of_a_remote_sink_reach_the_run(
    nodes: dict[str, RunningNode], client: AsyncClient
) -> None:
    insert_rows(nodes["a"].root / "wide.db", "t", range(3))
    query(nodes["b"].root / "narrow.db", "CREATE TABLE t (id INTEGER PRIMARY KEY)")
    source = {"plugin": "sql", "path": "wide.db", "table": "t", **AT_A}
    sink = {"plugin": "sqlite", "path": "narrow.db", "table": "t", "key": ["id"], **AT_B}
    run = (await client.get_task(await run_new_task(client, {"source": source, "sink": sink}))).run
    assert run is not None
    assert "amount" in str(run.schema_changes)

    (nodes["b"].root / "text.db").write_text("not a database, " * 100)
    with pytest.raises(RunFailed, match=r"sink sqlite: .*not a"):
        await run_new_task(client, {"source": source, "sink": sink | {"path": "text.db"}, "retry": {"attempts": 1}})


async def test_mistakes_are_explained(client: AsyncClient) -> None:
    source, sink = {"plugin": "bench", "records": 1}, {"plugin": "jsonl", "path": "never"}
    with pytest.raises(ProblemError) as refused:
        await client.submit(
            {"source": source | {"placement": {"node": 1}}, "sink": sink | {"placement": {"nodes": ["z"]}}}
        )
    assert [at.pointer for at in refused.value.problem.errors] == ["/source/placement/node", "/sink/placement/nodes/0"]

    async def explain(spec: dict[str, Any]) -> str:
        (task,) = await client.submit({"source": source, **spec})

        async def read_reason() -> str | None:
            return (await client.get_task(task.id)).reason

        return await wait_until(read_reason, "the task has a reason")

    reason = await explain({"sink": sink | {"placement": {"labels": {"disk": "ssd"}}}})
    assert "no node can run it: for its sink, " in reason
    assert "has label disk=(none)" in reason
    assert "set placement in [source] or [sink]" in await explain({"sink": sink | {"path": "onlyb:never"}, **AT_A})


@pytest.mark.campaign
async def test_a_change_stream_and_a_full_run_survive_the_loss_of_either_node(
    postgresql_logical: str, tmp_path: Path
) -> None:
    """No placement: the readers have only the password of the source, and the writers only that of the sink."""
    source, sink = ScratchDatabase(postgresql_logical), ScratchDatabase(postgresql_logical)
    source.run("CREATE TABLE t (id int PRIMARY KEY, n numeric)", "INSERT INTO t VALUES (0, 0)")
    source.run("CREATE TABLE log (n int)", "ALTER TABLE log REPLICA IDENTITY FULL", "INSERT INTO log VALUES (0)")

    def give_secret(name: str) -> NodeSetup:
        return NodeSetup(("env", f"COLLECT_SECRET_{name[:-1]}=unused-password"))

    mesh = Mesh(tmp_path, ["in1", "in2", "out1", "out2"], place=lambda name: give_secret(name.upper()))
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    spec = {
        "name": "follow",
        "mode": "incremental",
        "source": {
            "plugin": "postgresql-changes",
            "url": source.url,
            "password": {"secret": "IN"},
            "idle_timeout": "never",
        },
        "sink": {
            "plugin": "sql",
            "url": sink.url,
            "password": {"secret": "OUT"},
            "table": "{stream}",
            "on_delete": "delete",
        },
    }
    shop, copy = ScratchDatabase(postgresql_logical), ScratchDatabase(postgresql_logical)
    shop.run(
        "CREATE TABLE t AS SELECT n AS id, md5(n::text) FROM generate_series(1, 50000) AS n",
        "ALTER TABLE t ADD PRIMARY KEY (id)",
    )
    full = {
        "name": "full",
        "source": {"plugin": "sql", "url": shop.url, "password": {"secret": "IN"}, "table": "t"},
        "sink": {"plugin": "sql", "url": copy.url, "password": {"secret": "OUT"}, "table": "t", "mode": "append"},
        "limits": {"rate": 200, "shards": 6},
    }

    async def write_changes() -> None:
        for n in itertools.count(1):
            script = (
                f"INSERT INTO t VALUES ({n}, {n}.10); DELETE FROM t WHERE id = {n // 3}; INSERT INTO log VALUES ({n})"
            )
            await asyncio.to_thread(source.run, *script.split(";"))
            await asyncio.sleep(0.05)

    def read_tables(base: ScratchDatabase) -> list[Any]:
        with contextlib.suppress(asyncpg.UndefinedTableError):
            return [base.fetch_rows("SELECT id, n FROM t ORDER BY id"), base.fetch_rows("SELECT n FROM log ORDER BY n")]
        return [[], []]

    async def wait_for_progress() -> None:
        goal = len(read_tables(source)[1]) + 5

        async def has_arrived() -> bool:
            task = await fetch_task(next(node for node in mesh.nodes if node.running), "follow")
            assert task.state not in ("failed", "succeeded"), task
            return len(read_tables(sink)[1]) >= goal

        await wait_until(has_arrived, "new changes arrive", every=0.3)

    async def find_busy_node(side: str) -> Node | None:
        base = sink if side == "out" else source
        return next((node for node in mesh.nodes if node.name.startswith(side) and is_connected(node, base)), None)

    async def is_equal() -> bool:
        return read_tables(source) == read_tables(sink)

    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        await wait_until(lambda: client.submit(spec), "the secrets are known")
        await client.submit(full)
        writer = asyncio.create_task(write_changes())
        try:
            for side in ("out", "in"):
                await wait_for_progress()
                busy = await wait_until(functools.partial(find_busy_node, side), "a node is connected")
                await busy.kill()
                await wait_for_progress()
                await busy.start()
        finally:
            writer.cancel()
        await wait_until(is_equal, "the copy equals the source", 180, 0.3)
        await client.delete_task("follow")
        await set_rate(mesh.nodes[0], "full", 1e6)
        assert (await wait_for_end(mesh.nodes[0], "full", 120)).state == "succeeded"
        assert copy.fetch_rows("SELECT id, md5 FROM t ORDER BY id") == shop.fetch_rows("SELECT * FROM t ORDER BY id")


def is_connected(node: Node, base: ScratchDatabase) -> bool:
    rows = base.fetch_rows("SELECT client_port FROM pg_stat_activity WHERE datname = current_database()")
    workers = psutil.Process(node.pid).children()
    return any(
        at.laddr.port in {row["client_port"] for row in rows} for worker in workers for at in worker.net_connections()
    )
