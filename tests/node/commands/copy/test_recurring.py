"""The later calls of a job keep the rows that an upsert keeps, and name the data that they cannot copy."""

import asyncio
import json
import re
import shutil
import uuid
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from pymongo import MongoClient

from tests.node.commands.copy.conftest import locate_state, read_error, read_result
from tests.node.commands.copy.recurring_copies import CURSOR, create_table, read_ids
from tests.node.commands.copy.sqlite_files import run_sql
from tests.plugins.http_server import FakeApi

pytestmark = pytest.mark.slow
KEY = ("--key", "id")
SAME_NAME = ("--set", "name=shop")


def dismiss_warning(warning: str) -> tuple[str, str]:
    return "--set", re.findall(r"expect\.dismiss=\S+", warning)[0]


@pytest.mark.parametrize("options", [(*KEY, "--table", "t", *SAME_NAME), SAME_NAME, ()])
def test_two_sources_take_turns_in_one_table(options: tuple[str, ...]) -> None:
    create_table("east.db", 1, 2)
    create_table("west.db", 101)
    arguments = ("copy.db", *CURSOR, *options, "--yes")
    read_result("east.db", *arguments)
    read_result("west.db", *arguments)
    run_sql("east.db", "UPDATE t SET id = 3, at = 3 WHERE id = 1")
    read_result("east.db", *arguments)
    assert read_ids() == [1, 2, 3, 101]
    assert read_result("east.db", *arguments).warnings == []


def test_a_new_table_and_a_lost_state_keep_the_rows_of_a_refreshed_copy() -> None:
    create_table("shop.db", 1, 2)
    arguments = ("shop.db", "copy.db", *CURSOR, "--yes")
    read_result(*arguments)
    read_result(*arguments, "--full-refresh")
    run_sql("shop.db", "DELETE FROM t WHERE id = 1")
    create_table("shop.db", 5, name="new")
    run_sql("shop.db", "CREATE TABLE plain AS SELECT 7 AS id")
    run_sql("copy.db", "CREATE TABLE plain AS SELECT 8 AS id")
    shutil.rmtree(locate_state())
    assert "would replace data" in read_error(*arguments[:-1], code=2)[1]
    read_result(*arguments)
    assert [*map(read_ids, ("t", "new", "plain"))] == [[1, 2], [5], [7]]


def test_an_upsert_that_cannot_keep_the_rows_is_refused() -> None:
    create_table("east.db", 1)
    create_table("west.db", 101)
    arguments = ("copy.db", *CURSOR, *KEY, *SAME_NAME, "--yes")
    read_result("east.db", *arguments)
    read_result("east.db", *arguments, "--full-refresh")
    Path("copy.db").unlink()
    read_result("west.db", *arguments)
    mask = 'transform=[{"plugin": "fields", "drop": ["at"]}]'
    assert "this copy hides" in read_error("west.db", *arguments, "--set", mask, code=2)[1]
    assert read_ids() == [101]
    read_result("east.db", *arguments)  # its state folder is of a newer generation than the sink
    assert read_ids() == [1, 101]


def test_two_sources_fill_a_deleted_table_again() -> None:
    create_table("east.db", 1)
    create_table("west.db", 101)
    arguments = ("copy.db", *CURSOR, *KEY, "--yes")
    read_result("east.db", *arguments)
    read_result("east.db", *arguments, "--full-refresh")
    Path("copy.db").unlink()
    read_result("west.db", *arguments)
    read_result("east.db", *arguments)
    assert read_ids() == [1, 101]


def add_on_delete(sink: str, on_delete: str) -> tuple[str, ...]:
    """Add the option after two rows are gone, and return the arguments of the refresh that the warning names."""
    create_table("shop.db", 1, 2, 3)
    keeping = ("shop.db", sink, *KEY)
    deleting = (*keeping, "--set", f"sink.on_delete={on_delete}")
    read_result(*keeping)
    run_sql("shop.db", "DELETE FROM t WHERE id < 3")
    _, warning = read_error(*deleting, code=3)
    assert re.search(
        r"keeps 2 rows .* on_delete .* other writers.* if nothing else writes there, .* --full-refresh\.", warning
    )
    assert read_result(*deleting).warnings == []
    read_result(*keeping)
    assert read_error(*deleting, code=3)[1] == warning
    return (*deleting, "--full-refresh", "--yes")


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
def test_a_late_on_delete_counts_the_rows_that_it_misses(on_delete: str) -> None:
    assert read_result(*add_on_delete("copy.db", on_delete)).warnings == []
    assert read_ids() == [3]


@pytest.mark.core
def test_a_late_on_delete_counts_the_documents_that_it_misses(mongodb: str) -> None:
    url = f"{mongodb}/t{uuid.uuid4().hex}?directConnection=true"
    refresh = add_on_delete(url, "delete")
    with MongoClient[dict[str, Any]](url) as client:
        assert read_result(*refresh).warnings == []
        assert client.get_default_database().t.distinct("at") == [3]


@pytest.mark.core
def test_a_refresh_deletes_documents_unless_some_are_from_elsewhere(mongodb: str) -> None:
    url = f"{mongodb}/t{uuid.uuid4().hex}?directConnection=true"
    arguments = ("shop.db", url, *KEY, *CURSOR, "--yes")
    create_table("shop.db", 1, 2, 3)
    read_result(*arguments)
    assert read_result(*arguments, "--full-refresh").warnings == []
    run_sql("shop.db", "DELETE FROM t WHERE id < 3")
    read_error(*arguments[:-1], "--full-refresh", code=2)
    assert read_result(*arguments, "--full-refresh").warnings == []
    assert read_result(*arguments).warnings == []
    with MongoClient[dict[str, Any]](url) as client:
        copy = client.get_default_database().t
        assert copy.distinct("at") == [3]

        copy.insert_one({"id": 9, "at": 9})
        _, warning = read_error(*arguments, "--full-refresh", code=3)
        assert "keeps 1 document" in warning
        assert copy.distinct("at") == [3, 9]
        assert client.get_default_database()["_collect_keys"].count_documents({}) == 0


@pytest.mark.parametrize("options", [("--table", "t"), ()])
def test_a_new_column_is_filled_by_the_next_run(options: tuple[str, ...]) -> None:
    create_table("shop.db", 1, 2)
    arguments = ("shop.db", "copy.db", *CURSOR, *options)
    read_result(*arguments)
    run_sql("shop.db", "ALTER TABLE t ADD currency text DEFAULT 'EUR'")
    assert read_result(*arguments).warnings == []
    assert run_sql("copy.db", "SELECT currency FROM t") == [("EUR",)] * 2


def test_a_reload_fills_an_accepted_column() -> None:
    create_table("shop.db", 1, 2)
    drop = 'transform=[{"plugin": "fields", "drop": ["at"]}]'
    arguments = ("shop.db", "copy.db", "--table", "t", *CURSOR, *KEY, "--set", drop)
    read_result(*arguments)
    run_sql("shop.db", "ALTER TABLE t ADD currency text DEFAULT 'EUR'")
    read_result(*arguments)
    run_sql("shop.db", "UPDATE t SET at = 3 WHERE id = 2")
    warnings = str(read_result(*arguments, "--accept-new").warnings)
    assert "--full-refresh" not in warnings
    assert warnings.count("repeat the command with --reload") == 1
    assert read_result(*arguments, "--reload").warnings == []
    assert run_sql("copy.db", "SELECT currency FROM t") == [("EUR",)] * 2


def test_a_new_column_of_a_folder_gets_a_note() -> None:
    create_table("shop.db", 1)
    arguments = ("shop.db", "lake/", "--format", "jsonl", *CURSOR)
    read_result(*arguments)
    run_sql("shop.db", "ALTER TABLE t ADD currency text DEFAULT 'EUR'")
    result = read_result(*arguments)
    assert (result.warnings, "NULL in the earlier rows: currency" in str(result.notes)) == ([], True)


async def test_an_api_reads_a_new_parent_whole() -> None:
    pages: dict[str, Any] = {"/all": [{"id": "a"}], "/a": [{"id": 5, "at": 5}], "/b": [{"id": 2, "at": 2}]}

    async def serve_page(request: web.Request) -> web.Response:
        return web.json_response(pages[request.path])

    async def list_warnings(*options: str) -> list[str]:
        parent = f"source.parent={json.dumps({'url': api.build_url('/all')})}"
        arguments = (api.build_url("/{parent.id}"), "copy.db", "--sink-table", "t", "--set", parent, *KEY, *CURSOR)
        return (await asyncio.to_thread(read_result, *arguments, *options)).warnings

    api = FakeApi()
    api.handler = serve_page
    await api.start()
    try:
        assert await list_warnings() == []
        assert await list_warnings() == []
        assert await list_warnings("--full-refresh", "--yes") == []
        pages["/all"].append({"id": "b"})
        pages["/a"].append({"id": 6, "at": 6, "currency": "EUR"})
        assert await list_warnings() == []
        assert read_ids() == [2, 5, 6]
        assert await list_warnings("--reload") == []
    finally:
        await api.server.close()
    assert read_ids() == [2, 5, 6]


def test_an_upsert_follows_a_run_of_other_state_that_has_a_later_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other host's clock is ahead. The same happens if both runs start within one second."""
    create_table("shop.db", 1, 2)
    arguments = ("shop.db", "copy.db", *KEY, *CURSOR, "--yes")
    read_result(*arguments)
    Path("sitecustomize.py").write_text("import time\ntime.time_ns = lambda now=time.time_ns: now() + 3600 * 10**9\n")
    with monkeypatch.context() as other_host:
        other_host.setenv("PYTHONPATH", str(Path.cwd()))
        other_host.setenv("XDG_STATE_HOME", str(Path("other").resolve()))
        read_result(*arguments)
    run_sql("shop.db", "UPDATE t SET id = 3, at = 3 WHERE id = 2")
    read_result(*arguments)
    assert read_ids() == [1, 2, 3]
