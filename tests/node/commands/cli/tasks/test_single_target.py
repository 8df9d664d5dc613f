"""One target can be tried and compared. A list gets no further than its task may."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from collect_node import AsyncClient, ProblemError
from node.commands.cli.app import run_command
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.plugins.databases import query_sqlite
from tests.plugins.http_server import respond_with, serve_api

pytestmark = pytest.mark.costly


@pytest.fixture(scope="module")
def own_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"), settings={"network.allow": "127.0.0.1/32"})) as node:
        node.run(wait_until_ready(node.app))
        yield node


def create_shops(folder: Path, name: str, table: str = "t") -> dict[str, Any]:
    """Return a task that collects two databases."""
    for shop, last in (("a", 9), ("b", 2)):
        rows = f"INSERT INTO t VALUES (1, '{shop}'), ({last}, '{shop}')"
        query_sqlite(folder / f"{name}-{shop}.db", f"CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT); {rows}")
    (folder / "list.csv").write_text("id\n../a\na\nb\n")
    return {
        "name": name,
        "mode": "incremental",
        "incremental": {"field": "id"},
        "targets": {"source": {"plugin": "csv", "path": "list.csv"}},
        "source": {"plugin": "sql", "path": name + "-{target.id}.db"} | ({"table": table} if table else {}),
        "sink": {"plugin": "sql", "path": f"{name}.db", "table": table or "{stream}"},
    }


def test_a_target_is_tried(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path("task.json").write_text(json.dumps(create_shops(tmp_path, "tried")))
    assert run_command(["try", "task.json"]) == 0
    shown = capsys.readouterr()
    assert "the target a, of 3" in shown.out
    assert "the target ../a would fail" in shown.err
    assert run_command(["try", "task.json", "--target", "b", "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["records"] == [{"id": 1, "v": "b"}, {"id": 2, "v": "b"}]
    assert run_command(["try", "task.json", "--target", "bb"]) == 1
    assert "did you mean 'b'?" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("table", [pytest.param("t", marks=pytest.mark.core), ""])
async def test_a_target_is_compared_and_repaired_alone(own_node: RunningNode, table: str) -> None:
    name = f"compared{table}"
    sink = own_node.root / f"{name}.db"
    async with AsyncClient(own_node.url) as client:
        await client.submit(create_shops(own_node.root, name, table))
        assert (await wait_for_task(client, name)).state == "partial"
        query_sqlite(own_node.root / f"{name}-b.db", "INSERT INTO t VALUES (3, 'newer')")
        result = await client.diff(name, target="b")
        assert (result.state, result.streams[0].newer) == ("equal", 1), result
        query_sqlite(sink, "UPDATE t SET v = 'wrong' WHERE id = 1; DELETE FROM t WHERE id = 2")
        result = await client.diff(name, target="b", repair=True)
        assert result.streams[0].repaired == 2, result
        rows = query_sqlite(sink, "SELECT _target, id, v FROM t ORDER BY 1, 2")
        assert rows == [("a", 1, "wrong"), ("a", 9, "a"), ("b", 1, "b"), ("b", 2, "b")]
        with pytest.raises(ProblemError, match="name one with --target"):
            await client.diff(name)


@pytest.mark.slow
@pytest.mark.parametrize("table", ["t", ""])
async def test_a_target_is_reloaded_alone(own_node: RunningNode, table: str) -> None:
    name = f"reloaded{table}"
    async with AsyncClient(own_node.url) as client:
        without_overlap = {"incremental": {"field": "id", "lag": 0}}  # so only a reload finds a row below the cursor
        await client.submit(create_shops(own_node.root, name, table) | without_overlap)
        await wait_for_task(client, name)
        for shop in "ab":
            query_sqlite(own_node.root / f"{name}-{shop}.db", "UPDATE t SET id = 0 WHERE id = 1")
        with pytest.raises(ProblemError, match=r"rows of b.*--target b --reload"):
            await client.control_task(name, "run", {"targets": ["b"], "full_refresh": True})

        for options in ({"targets": ["b"], "reload": True}, {}):
            await client.control_task(name, "run", options)
            await wait_for_task(client, name)
    rows = query_sqlite(own_node.root / f"{name}.db", "SELECT _target || id FROM t ORDER BY 1")
    assert [row for (row,) in rows] == ["a1", "a9", "b0", "b1", "b2"]


@pytest.mark.slow
async def test_the_folder_of_a_target_is_compared(own_node: RunningNode) -> None:
    task = create_shops(own_node.root, "folder") | {"mode": "full", "incremental": None}
    async with AsyncClient(own_node.url) as client:
        await client.submit(task | {"sink": {"plugin": "parquet", "path": "lake"}})
        await wait_for_task(client, "folder")
        query_sqlite(own_node.root / "folder-b.db", "DELETE FROM t WHERE id = 1")
        (table,) = (await client.diff("folder", target="b")).streams
        assert (table.sink_rows, table.extra, table.missing, table.changed, table.error) == (2, 1, 0, 0, None)


@pytest.mark.slow
@pytest.mark.parametrize("table", ["t", ""])
async def test_an_edit_of_the_list_keeps_all_rows(own_node: RunningNode, table: str) -> None:
    name = f"edited{table}"
    task = create_shops(own_node.root, name, table)
    async with AsyncClient(own_node.url) as client:
        await client.submit(task)
        await wait_for_task(client, name)
        plan = await client.plan_edit(name, task | {"targets": {"values": [{"id": "c"}], "rate": "5/s"}})
        assert (plan.starts_over, plan.losses) == (False, [])
        assert (await client.plan_edit(name, task | {"source": task["source"] | {"path": "{target.id}.db"}})).losses
        assert (await client.plan_edit(name, task | {"transform": [{"plugin": "fields", "drop": ["v"]}]})).losses
        with pytest.raises(ProblemError, match="its key cannot change"):
            await client.apply(task | {"targets": task["targets"] | {"key": "db"}}, yes=True)


@pytest.mark.slow
async def test_a_corrected_row_leaves_no_missing_target(own_node: RunningNode) -> None:
    task = create_shops(own_node.root, "corrected")
    (own_node.root / "list.csv").write_text('id\na\nb,"1"\n')
    async with AsyncClient(own_node.url) as client:
        await client.submit(task)
        assert "(row 2)" in str((await wait_for_task(client, "corrected")).last_error)
        (own_node.root / "list.csv").write_text("id\na\nb\n")
        await client.run(task)
        assert (await client.list_targets("corrected")).states == {"succeeded": 2}


@pytest.mark.slow
@pytest.mark.core
async def test_a_list_has_only_the_rights_of_its_task(own_node: RunningNode) -> None:
    async def list_errors(name: str, values: dict[str, str], tenant: str = "default", **source: Any) -> dict[str, str]:
        targets = (
            {"values": [{"id": key, "url": url} for key, url in values.items()]} if values else {"source": listing}
        )
        (task,) = await client.submit(
            {
                "name": name, "tenant": tenant, "targets": targets, "retry": {"attempts": 1},
                "source": {"plugin": "http", "url": "{target.url}", **source},
                "sink": {"plugin": "jsonl", "path": name},
            }
        )  # fmt: skip
        ended = await wait_for_task(client, task.id)
        return ended.targets.errors if ended.targets and values else {"": str(ended.last_error)}

    async with AsyncClient(own_node.url) as client, serve_api() as api:
        api.handler = respond_with(lambda: web.json_response([{"id": 1}]))
        listing = {"plugin": "http", "url": (url := api.build_url())}
        for name, hosts in (("a", ["127.0.0.1"]), ("b", ["b.example.org"]), ("c", None), ("d", ["127.0.0.2"])):
            await client.store_secret(f"KEY_{name}", f"hunter-{name}", hosts=hosts)
        headers = {"X-Key": {"secret": "KEY_{target.id}"}}
        values = {"a": url, "b": url, "c": url, "d": api.build_url(host="127.0.0.2"), "e": "file:///etc/passwd"}
        errors = await list_errors("secrets", values, headers=headers)
        for name, error in zip("bcde", ("may go only to", "exactly one host", "loopback", "https URL"), strict=True):
            assert error in errors[name]
        await client.create_tenant("guest", {})
        assert "may not use" in (await list_errors("foreign", {"a": url}, "guest", headers=headers))["a"]
        assert "loopback" in (await list_errors("private", {"a": url}, "guest"))["a"]
        assert "loopback" in (await list_errors("listing", {}, "guest"))[""]
        assert {request.headers.get("X-Key") for request in api.requests} == {"hunter-a"}
