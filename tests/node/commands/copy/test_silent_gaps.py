"""A copy tells of repeated rows, of fields without a column and of rejected rows, also in a fresh container."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node import Client
from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import read_error, read_result
from tests.node.commands.copy.copy_warnings import NO_COLUMN, copy_afresh, copy_at_home, select_messages
from tests.node.commands.copy.rejected_orders import ORDERS, REJECTED, add_orders, create_strict_table
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import query_sqlite
from tests.plugins.shared.tables.stores import STORES

pytestmark = pytest.mark.slow

NO_KEY = "the copy has no key"


@pytest.fixture
def url(_home: None) -> Iterator[str]:
    """The address of the file `items`, as an API."""
    with ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/items"
        server.shutdown()


def serve_rows(*rows: dict[str, Any]) -> None:
    Path("items").write_text(json.dumps(rows))


# ---- no key


@pytest.mark.core
def test_an_edited_row_without_a_key_stops_until_a_remedy_is_taken(url: str) -> None:
    command = (url, "out.db", "--incremental", "at")
    serve_rows({"ID": 1, "at": 1})
    assert copy_afresh(*command) == []
    serve_rows({"ID": 1, "at": 2})
    for _ in range(2):
        _, error = read_error(*command)
        assert NO_KEY in error
        assert "add --key ID and repeat the command with --full-refresh" in error
        assert "add --write-mode append" in error
    assert query_sqlite(Path("out.db"), "SELECT count(*) FROM items") == [(1,)]

    serve_rows({"ID": 1, "at": 2}, {"ID": 2, "at": 3})
    assert copy_afresh(*command, "--write-mode", "append") == []
    assert query_sqlite(Path("out.db"), "SELECT count(*) FROM items") == [(3,)]  # it has kept the cursor

    assert copy_afresh(*command, "--key", "ID", "--full-refresh", "--yes") == []
    assert query_sqlite(Path("out.db"), "SELECT ID, at FROM items") == [(1, 2), (2, 3)]


@pytest.mark.parametrize(
    "arguments",
    [
        ("out.db", "--incremental", "at", "--write-mode", "append"),
        ("out.db", "--incremental", "id"),
        ("out/", "--incremental", "at"),
        ("out.db",),
    ],
)
def test_an_append_that_is_meant_or_harmless_does_not_warn(url: str, arguments: tuple[str, ...]) -> None:
    serve_rows({"id": 1, "at": 1}, {"id": 2, "at": 1})
    assert copy_afresh(url, *arguments) == []


@pytest.mark.core
@pytest.mark.parametrize(
    "nights",
    [
        pytest.param([[1, 2], [3], [4, 5]], id="events"),
        pytest.param([[1, 1, 2], [2], [1]], id="readings of two devices"),
        pytest.param([[None], [None]], id="no ids"),
    ],
)
def test_a_feed_is_appended_without_a_word(url: str, nights: list[list[int | None]]) -> None:
    for night, ids in enumerate(nights):
        serve_rows(*({"id": value, "at": night, "number": number} for number, value in enumerate(ids)))
        assert copy_afresh(url, "out.db", "--incremental", "at") == []
    assert query_sqlite(Path("out.db"), "SELECT count(*) FROM items") == [(sum(map(len, nights)),)]


def test_an_id_counts_only_within_its_target(url: str) -> None:
    Path("list.csv").write_text("id\na\nb\n")
    command = (url + "-{target.id}", "out.db", "--sink-table", "t", "--incremental", "at", "--targets", "list.csv")
    for night, ids in enumerate([(1, 2), (2, 1), (1, 3)]):
        for target, value in zip("ab", ids, strict=True):
            Path(f"items-{target}").write_text(json.dumps([{"id": value, "at": night}]))
        result = read_result(*command, code=3 if night == 2 else 0)
    assert [*result.failed_targets] == ["a"]


@pytest.mark.parametrize("sink", ["duckdb", "postgresql", "delta", "iceberg", "sqlalchemy", "clickhouse"])
def test_an_edited_row_of_a_file_stops_too(
    sink: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    store = STORES[sink](request.getfixturevalue)
    task = {
        "mode": "incremental",
        "incremental": {"field": "night"},
        "source": {"plugin": "csv", "path": "in-*.csv"},
        "sink": {"plugin": "sql" if sink in ("duckdb", "postgresql") else sink, **store.locate_table("copied")},
    }
    Path("task.toml").write_text(format_task_file(task))
    for night in (1, 2):
        Path(f"in-{night}.csv").write_text(f"id,night\n{night},{night}\n")
        assert read_result("task.toml").warnings == []
    Path("in-3.csv").write_text("id,night\n1,3\n")
    assert 'set key = ["id"]' in read_error("task.toml")[1]
    assert len(store.read_table("copied")) == 2


# ---- null in every row


@pytest.mark.parametrize(
    "sink",
    [pytest.param("duckdb", marks=pytest.mark.core), "postgresql", "delta", "iceberg", "sqlalchemy", "clickhouse"],
)
def test_a_null_field_is_named_once(
    url: str, sink: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    store = STORES[sink](request.getfixturevalue)
    plugin = "sql" if sink in ("duckdb", "postgresql") else sink
    task = {
        "mode": "incremental",
        "incremental": {"field": "id"},
        "source": {"plugin": "http", "url": url},
        "sink": {"plugin": plugin, **store.locate_table("copied")},
    }
    Path("task.toml").write_text(format_task_file(task))
    nights: list[tuple[dict[str, Any], list[str]]] = [
        ({"closed": None, "note": "a"}, ["closed"]),
        ({"closed": None, "note": None, "owner": None}, ["owner"]),
        ({"closed": None, "note": None, "owner": None}, []),
        ({"closed": 7}, []),
    ]
    for key, (row, named) in enumerate(nights):
        serve_rows({"id": key, **row})
        assert select_messages(copy_afresh("task.toml"), NO_COLUMN) == named
    assert {row["id"]: row["closed"] for row in store.read_table("copied")} == {0: None, 1: None, 2: None, 3: 7}


@pytest.mark.parametrize("copy", [copy_afresh, copy_at_home])
def test_the_first_value_of_a_null_field_leaves_no_gap(url: str, copy: Any) -> None:
    command = (url, "out.duckdb", "--incremental", "id", "--key", "id")
    serve_rows({"id": 1, "closed": None})
    copy(*command)

    serve_rows({"id": 2, "closed": 7, "owner": "ann"})
    assert copy(*command) == [], "a new field of an API says nothing about its earlier rows"


@pytest.mark.parametrize("copy", [copy_afresh, copy_at_home])
@pytest.mark.parametrize("options", [(), ("--key", "id")])
def test_a_full_copy_names_a_null_field_once(url: str, copy: Any, options: tuple[str, ...]) -> None:
    serve_rows({"id": 1, "closed": None}, {"id": 2, "closed": None})
    named = [select_messages(copy(url, "out.duckdb", *options), NO_COLUMN) for _ in range(3)]
    assert named == [["closed"], [], []]


@pytest.mark.parametrize(
    "arguments", [("out.db",), ("out.parquet",), ("out.duckdb", "--set", "sink.types.closed=text")]
)
def test_a_null_field_with_a_column_is_not_named(url: str, arguments: tuple[str, ...]) -> None:
    serve_rows({"id": 1, "closed": None}, {"id": 2, "closed": None})
    assert copy_afresh(url, *arguments) == []

    if arguments[0] == "out.db":
        assert query_sqlite(Path("out.db"), "SELECT closed FROM items") == [(None,), (None,)]
        return
    is_file = arguments[0] == "out.parquet"
    with duckdb.connect(":memory:" if is_file else "out.duckdb") as db:
        assert "closed" in (db.read_parquet("out.parquet") if is_file else db.table("items")).columns


def test_a_value_in_another_shard_counts() -> None:
    Path("in").mkdir()
    for number in range(3):
        row = {"id": number, "closed": None, "late": 5 if number == 1 else None, "pad": "x" * 500}
        Path(f"in/{number}.jsonl").write_text(f"{json.dumps(row)}\n" * 3000)
    warnings = copy_afresh("in/*.jsonl", "out.duckdb", "--sink-table", "t", "--set", "limits.shards=3")
    assert select_messages(warnings, NO_COLUMN) == ["closed"]


def test_a_task_warns_of_its_key_and_names_a_null_field_once(url: str, tmp_path: Path) -> None:
    task: dict[str, Any] = {
        "name": "items",
        "mode": "incremental",
        "incremental": {"field": "at"},
        "source": {"plugin": "http", "url": url},
        "sink": {"plugin": "sql", "path": "out.duckdb", "table": "items"},
    }
    (tmp_path / "node").mkdir()
    with contextlib.closing(RunningNode(tmp_path / "node", settings={"network.allow": "127.0.0.1/32"})) as node:
        node.run(wait_until_ready(node.app))
        token = (node.app.config.node.data_dir / "api.token").read_text().strip()
        with Client(node.url, token=token) as client:
            for version, named in ((1, ["closed"]), (2, [])):
                serve_rows({"id": version, "at": version, "closed": None})
                run = client.run(task).tasks[0].run
                assert run is not None
                assert (select_messages(run.notes, NO_COLUMN), run.new_fields) == (named, {})
                assert run.warnings == []

            serve_rows({"id": 1, "at": 3})
            run = client.run(task, check=False).tasks[0].run
            assert run is not None
            assert 'set key = ["id"] in the sink' in (run.error or "")

            appending = {**task, "sink": {**task["sink"], "mode": "append"}}
            client.apply(appending)
            run = client.run(appending).tasks[0].run
            assert run is not None
            assert run.warnings == []
    with duckdb.connect(tmp_path / "node/out.duckdb") as db:
        assert db.sql('SELECT "at" FROM items ORDER BY 1').fetchall() == [(1,), (2,), (3,)]


# ---- rejected rows


@pytest.mark.parametrize("copy", [pytest.param(copy_afresh, marks=pytest.mark.core), copy_at_home])
def test_rejected_rows_are_told_until_they_are_reloaded(copy: Any) -> None:
    command = (*ORDERS, "--write-mode", "upsert")
    create_strict_table()
    add_orders(5554443332224)
    assert select_messages(copy(*command, code=3), REJECTED) == []
    assert select_messages(copy(*command), REJECTED) == ["1 row, which the copy may lack"]
    add_orders(5554443332225, 5554443332226)
    assert select_messages(copy(*command, code=3), REJECTED) == ["1 row, which the copy may lack"]
    assert select_messages(copy(*command), REJECTED) == ["3 rows, which the copy may lack"]
    assert b"555444333222" not in Path("dwh.db").read_bytes()

    query_sqlite(Path("shop.db"), "UPDATE orders SET qty = 2 WHERE qty > 5554443332224")
    assert select_messages(copy(*command, "--reload", code=3), REJECTED) == []
    assert select_messages(copy(*command), REJECTED) == ["1 row, which the copy may lack"]
    query_sqlite(Path("shop.db"), "UPDATE orders SET qty = 2")
    assert (copy(*command, "--reload"), copy(*command)) == ([], [])
    rows = "SELECT * FROM orders ORDER BY id"
    assert query_sqlite(Path("dwh.db"), rows) == query_sqlite(Path("shop.db"), rows)


@pytest.mark.parametrize("copy", [copy_afresh, copy_at_home])
def test_rejected_rows_of_one_of_several_tables_can_be_dismissed(copy: Any) -> None:
    command = (*ORDERS, "--table", "items", "--write-mode", "append")
    create_strict_table()
    add_orders(50)
    add_orders(table="items")
    copy(*command, code=3)
    for _ in range(2):
        (warning,) = copy(*command)
        assert "1 row of orders" in warning
        assert "--full-refresh" in warning
    assert (copy(*command, "--set", "expect.dismiss=rejected"), copy(*command)) == ([], [])


@pytest.mark.parametrize("is_read_again", [False, True])
def test_retries_count_a_rejected_row_at_the_cursor_once(is_read_again: bool) -> None:
    create_strict_table()
    add_orders(1)
    query_sqlite(Path("shop.db"), "UPDATE orders SET qty = 50 WHERE id = 2")
    command = (*ORDERS, "--key", "id", *(("--set", "incremental.lag=0") if is_read_again else ()))
    copy_afresh(*command, code=3)
    for _ in range(2):
        warnings = copy_afresh(*command, code=3 if is_read_again else 0)
        assert select_messages(warnings, REJECTED) == ["1 row, which the copy may lack"]


@pytest.mark.parametrize("sink", ["out/", "out.duckdb", "delta:lake"])
def test_rejected_lines_of_an_inbox_are_told_until_a_full_refresh(sink: str) -> None:
    command = ("in/*.jsonl", sink, "--set", "mode=incremental", "--set", "source.min_age=0")
    Path("in").mkdir()
    Path("in/1.jsonl").write_text('{"id": 1}\n{"id":\n{"id": 3}\n')
    copy_afresh(*command, code=3)
    assert select_messages(copy_afresh(*command), REJECTED) == ["1 row, which the copy may lack"]
    Path("in/2.jsonl").write_text('{"id": 4}\n')
    assert select_messages(copy_afresh(*command), REJECTED) == ["1 row, which the copy may lack"]

    Path("in/1.jsonl").write_text('{"id": 1}\n{"id": 2}\n{"id": 3}\n')
    assert (copy_afresh(*command, "--full-refresh", "--yes"), copy_afresh(*command)) == ([], [])


def test_rejected_rows_of_a_target_are_told() -> None:
    command = ("{target.id}.db", *ORDERS[1:], "--targets", "list.csv", "--set", "sink.types.qty=int64")
    Path("list.csv").write_text("id\na\nb\n")
    add_orders(*[1] * 200, "many", file="a.db")
    add_orders(file="b.db")
    copy_afresh(*command, code=3)
    assert len(select_messages(copy_afresh(*command), REJECTED)) == 1
    assert (copy_afresh(*command, "--set", "expect.dismiss=rejected"), copy_afresh(*command)) == ([], [])
