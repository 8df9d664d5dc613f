"""Tables that are merged into one do not overwrite each other's rows."""

import json
from pathlib import Path
from typing import Any

import duckdb
import openpyxl
import pytest

from tests.node.commands.copy.conftest import read_error, read_result
from tests.node.commands.copy.sqlite_files import run_sql

pytestmark = pytest.mark.costly
MERGE = ("logs.db", "dwh.db", "--set", "sink.table=log", "--set", "combine_streams=true")
SHARED = "log_0 and log_1 have rows with the same key (id)"


def create_logs(*ids: list[int]) -> None:
    run_sql("logs.db", "PRAGMA journal_mode = WAL")
    for number, table in enumerate(ids):
        run_sql("logs.db", f"CREATE TABLE log_{number} (id INTEGER PRIMARY KEY, region TEXT)")
        for key in table:
            run_sql("logs.db", f"INSERT INTO log_{number} VALUES ({key}, 'r{number}')")


def read_copy() -> list[Any]:
    return run_sql("dwh.db", "SELECT region, id FROM log ORDER BY 1, 2")


def write_task(key: list[str], **changes: Any) -> str:
    task = {
        "source": {"plugin": "sql", "path": "logs.db"},
        "sink": {"plugin": "sql", "path": "dwh.db", "table": "log", "mode": "upsert", "key": key},
        "combine_streams": True,
    }
    Path("task.json").write_text(json.dumps(task | changes))
    return "task.json"


def test_a_shared_key_is_refused_until_the_key_tells_the_tables_apart() -> None:
    create_logs([1, 2], [2, 3])
    assert SHARED in read_error(*MERGE, "--key", "id")[1]
    assert read_result(*MERGE, "--key", "region", "--key", "id").warnings == []
    assert read_copy() == [("r0", 1), ("r0", 2), ("r1", 2), ("r1", 3)]


def test_a_new_row_does_not_overwrite_the_row_of_an_earlier_run() -> None:
    with duckdb.connect("logs.duckdb") as db:
        for table in ("log_0", "log_1"):
            db.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, region TEXT, changed TIMESTAMP)")
        db.execute("INSERT INTO log_0 VALUES (1, 'r0', '2024-01-03'), (3, 'r0', '2024-01-01')")
        db.execute("INSERT INTO log_1 VALUES (2, 'r1', '2024-01-02')")
    source = {"plugin": "sql", "path": "logs.duckdb"}
    task = write_task(["id"], source=source, mode="incremental", incremental={"field": "changed"})
    read_result(task)

    with duckdb.connect("logs.duckdb") as db:
        db.execute("INSERT INTO log_1 VALUES (3, 'r1', '2024-02-01')")
    assert SHARED in read_error(task)[1]
    assert read_copy() == [("r0", 1), ("r0", 3), ("r1", 2)]


def test_a_field_that_names_the_table_tells_them_apart() -> None:
    create_logs([1], [1])
    steps = [{"plugin": "fields", "stream": f"log_{number}", "set": {"shard": number}} for number in range(2)]
    assert read_result(write_task(["shard", "id"], transform=steps)).warnings == []
    assert read_copy() == [("r0", 1), ("r1", 1)]


def test_one_label_for_all_tables_merges_them_too() -> None:
    create_logs([1], [1])
    source = {"plugin": "sql", "path": "logs.db", "stream": "log"}
    assert SHARED in read_error(write_task(["id"], source=source, combine_streams=False))[1]


def test_a_shared_key_stops_only_if_both_rows_pass_the_filter() -> None:
    create_logs([1], [1, 2])
    job = (*MERGE, "--key", "id", "--where", "region = 'r0' OR id = 2")
    assert read_result(*job).warnings == []

    run_sql("logs.db", "INSERT INTO log_0 VALUES (2, 'r0')")
    _, message = read_error(*job)
    assert SHARED in message
    assert read_copy() == [("r0", 1), ("r1", 2)]
    assert read_result(*job, "--set", message.rpartition("--set ")[2]).warnings == []


@pytest.mark.parametrize(("key", "code"), [("row['id']", 3), ("row['id'] + int(row['region'][1])", 0)])
def test_keys_that_a_function_may_change_are_counted(key: str, code: int) -> None:
    create_logs([1], [1])
    Path("steps.py").write_text(f"def keep(row):\n    return row | {{'id': {key}}}\n")
    result = read_result(*MERGE, "--key", "id", "--transform", "steps.py:keep", code=code)
    assert len(read_copy()) == (1 if code else 2)
    assert ("1 of their rows were overwritten" in str(result.error), result.warnings) == (bool(code), [])


@pytest.mark.parametrize("second_id", [1, 2])
def test_the_sheets_of_a_workbook_are_compared(second_id: int) -> None:
    book = openpyxl.Workbook()
    book.remove(book.worksheets[0])
    for number, key in enumerate([1, second_id]):
        sheet = book.create_sheet(f"log_{number}")
        sheet.append(["id", "region"])
        sheet.append([key, f"r{number}"])
    book.save("logs.xlsx")

    task = write_task(["id"], source={"plugin": "excel", "path": "logs.xlsx", "sheet": "*"})
    if second_id == 1:
        assert SHARED in read_error(task)[1]
    else:
        assert read_result(task).warnings == []
        assert read_copy() == [("r0", 1), ("r1", 2)]
