"""The documented commands take the shortcuts. The rows are the same without them, so no other test would notice.

`test_statements.py` shows the same for small tables in groups: into SQL, into files, and with a user's function. It
also covers the tables of targets.
"""

import asyncio
import json
from contextlib import closing
from pathlib import Path

import duckdb
import pytest
from aiohttp import web

from node.startup.app import NodeApp
from tests.node.commands.copy import traced_worker
from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.statement_counts import COUNTED, server
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import query_sqlite
from tests.plugins.http_server import serve_api
from tests.support.command_line import run_cli, write_file
from tests.support.psql import create_database, run_psql

__all__ = ["server"]

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]

ROWS = 3000
TASKS = 60
MAX_ONE_COMMIT_STATEMENTS = 50
"""For a task that stores and publishes its rows with one commit. The ordinary steps take 70 or more."""
MAX_TARGET_STATEMENTS = 55
"""For one line of a list, even if it shares its commit with no other. The ordinary steps take 84."""


def reset_statements(server):
    run_psql(f"{server}/postgres", "SELECT pg_stat_statements_reset()")


def count_statements(server):
    (statements,) = run_psql(f"{server}/postgres", f"SELECT sum(calls) {COUNTED}")
    return int(statements)


def name_row_form(statement):
    """Tell from the options of a COPY statement in which form the sink has had its rows."""
    if "FORMAT 'text'" in statement:
        return "undecoded"
    return "dicts" if "ESCAPE" in statement else "Arrow"


def list_row_forms(server):
    statements = run_psql(f"{server}/postgres", f"SELECT query {COUNTED} AND query LIKE 'COPY % FROM STDIN%'")
    return set(map(name_row_form, statements))


@pytest.mark.parametrize("flags", [("--table", "items"), ()], ids=["shard", "group"])
def test_rows_between_two_postgresql_databases_stay_undecoded(server, flags):
    shop = create_database(server, f"CREATE TABLE items AS SELECT generate_series(1, {ROWS}) AS id, 'a' AS note")
    copy = create_database(server)
    reset_statements(server)
    read_result(shop, copy, *flags)

    assert list_row_forms(server) == {"undecoded"}
    assert run_psql(copy, "SELECT count(DISTINCT id) FROM items") == [str(ROWS)]


@pytest.mark.parametrize(
    ("source", "flags"),
    [("items.csv", ()), ("items.jsonl", ()), ("items.parquet", ()), ("shop.db", ("--table", "items"))],
    ids=["csv", "jsonl", "parquet", "sql"],
)
def test_rows_travel_as_arrow_columns(server, source, flags):
    if source == "shop.db":
        numbers = f"WITH RECURSIVE n (id) AS (SELECT 1 UNION SELECT id + 1 FROM n WHERE id < {ROWS})"
        query_sqlite(Path(source), "CREATE TABLE items (id INTEGER PRIMARY KEY, note TEXT)")
        query_sqlite(Path(source), f"INSERT INTO items {numbers} SELECT id, 'a' FROM n")
    else:
        duckdb.execute(f"COPY (SELECT range AS id, 'a' AS note FROM range({ROWS})) TO '{source}'")
    copy = create_database(server)
    reset_statements(server)
    read_result(source, copy, *flags)

    assert list_row_forms(server) == {"Arrow"}
    assert run_psql(copy, "SELECT count(DISTINCT id) FROM items") == [str(ROWS)]


@pytest.fixture(scope="module")
def traced_node(tmp_path_factory):
    root = tmp_path_factory.mktemp("node")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(traced_worker.TRACE_VARIABLE, str(root / "pipelines"))
        patch.setattr(NodeApp, "worker_registry", f"{traced_worker.__name__}:build_registry")
        with closing(RunningNode(root)) as node:
            node.run(wait_until_ready(node.app))
            yield node


@pytest.fixture
def collect(traced_node, capsys, monkeypatch):
    """Run a command against the node, whose trace is empty."""
    monkeypatch.setenv("COLLECT_URL", traced_node.url)
    monkeypatch.setenv("COLLECT_TOKEN", traced_node.app.api_token.path.read_text().strip())
    (traced_node.root / "pipelines").write_text("")
    return lambda *arguments: run_cli(capsys, *arguments)


def count_pipelines(node):
    return len((node.root / "pipelines").read_text().splitlines())


def count_task_statements(server, collect, name, source):
    """Submit two tasks with this source, and count for the second. The first also creates the state tables."""
    copy = create_database(server)
    collect("connections", "add", f"{name}-dwh", copy)
    for table in ("first", "second"):
        task = {"source": source, "sink": {"connection": f"{name}-dwh", "table": table}}
        reset_statements(server)
        collect("submit", write_file(f"{name}-{table}.json", json.dumps(task)), "--wait")

    statements = count_statements(server)
    assert run_psql(copy, "SELECT id, price FROM second") == ["1|5"]
    return statements


def test_a_tiny_file_is_copied_while_it_is_planned(server, traced_node, collect):
    (traced_node.root / "tiny.csv").write_text("id,price\n1,5\n")
    source = {"plugin": "csv", "path": "tiny.csv"}
    assert count_task_statements(server, collect, "tiny", source) <= MAX_ONE_COMMIT_STATEMENTS


async def answer_with_price(request):
    return web.json_response({"id": int(request.path.rpartition("/")[2]), "price": 5})


async def test_a_single_small_task_is_stored_with_one_commit(server, collect):
    async with serve_api() as api:
        api.handler = answer_with_price
        await asyncio.to_thread(collect, "connections", "add", "single", api.build_url("/"))
        source = {"connection": "single", "url": "items/1"}
        statements = await asyncio.to_thread(count_task_statements, server, collect, "single", source)
    assert statements <= MAX_ONE_COMMIT_STATEMENTS


async def test_each_line_of_a_list_is_stored_with_one_commit(server):
    copy = create_database(server)
    write_file("skus.csv", "\n".join(["sku", *map(str, range(TASKS))]))
    reset_statements(server)
    async with serve_api() as api:
        api.handler = answer_with_price
        await asyncio.to_thread(read_result, api.build_url("/prices/{target.sku}"), copy, "--targets", "skus.csv")

    assert count_statements(server) / TASKS <= MAX_TARGET_STATEMENTS
    assert run_psql(copy, "SELECT count(DISTINCT id) FROM prices") == [str(TASKS)]


async def submit_batch_of_urls(collect, name, **sections):
    """Follow "Send a batch" in docs/guides/many-urls.md. `name`: of the batch, the API's connection and its rate."""
    async with serve_api() as api:
        api.handler = answer_with_price
        urls = [api.build_url(f"/items/{number}") for number in range(TASKS)]
        tasks = [{"source": {"connection": name, "url": url}, "limits": {"rate_key": name}} | sections for url in urls]
        write_file("tasks.jsonl", "\n".join(map(json.dumps, tasks)))
        for command in (
            f"connections add {name} {api.build_url('/')}",
            f"config set rates.{name} 1000/s",
            f"submit --bulk tasks.jsonl --batch {name} --idempotency-key {name}-1 --wait",
        ):
            await asyncio.to_thread(collect, *command.split())


@pytest.mark.parametrize(
    ("name", "transforms", "price"),
    [
        ("plain", [], "price"),
        ("renamed", [{"plugin": "fields", "rename": {"price": "cost"}}], "cost"),
        ("computed", [{"plugin": "fields", "compute": {"cost": "price * 1"}}], "cost"),
    ],
    ids=["plain", "renamed", "computed"],
)
async def test_small_tasks_need_no_pipeline_and_share_commits(server, traced_node, collect, name, transforms, price):
    copy = create_database(server)
    await asyncio.to_thread(collect, "connections", "add", f"{name}-dwh", copy)
    sink = {"connection": f"{name}-dwh", "table": "prices", "key": ["id"]}
    await submit_batch_of_urls(collect, name, sink=sink, transform=transforms)

    assert run_psql(copy, f"SELECT count(*) FROM prices WHERE {price} = 5") == [str(TASKS)]
    assert count_pipelines(traced_node) < TASKS / 2
    (transactions,) = run_psql(copy, "SELECT count(DISTINCT xmin::text) FROM prices")
    assert int(transactions) < TASKS


async def test_small_tasks_share_files(traced_node, collect):
    await submit_batch_of_urls(collect, "files", sink={"plugin": "parquet", "path": "prices", "mode": "append"})

    parts = f"read_parquet('{traced_node.root}/prices/**/*.parquet', filename = true)"
    rows, files = duckdb.execute(f"SELECT count(*), count(DISTINCT filename) FROM {parts}").fetchone()
    assert files < rows == TASKS
    assert count_pipelines(traced_node) < TASKS / 2
