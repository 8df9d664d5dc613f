"""`--transform` and `--limit`, and the functions that `collect_node.copy` takes."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from collect_node import InvalidInput, copy
from collect_node.client.functions import hash_function
from node.commands.copy.arguments import CopyArguments, build_task, resolve_address
from node.commands.copy.job import prepare_jobs
from node.commands.terminal.failures import UsageError
from plugins.catalog.registry import Registry
from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.sqlite_files import query


@pytest.fixture(autouse=True)
def _shop(_home: None) -> None:
    query("shop.db", "CREATE TABLE a (id INTEGER PRIMARY KEY, v TEXT)")
    query("shop.db", "INSERT INTO a VALUES (1, 'ada'), (2, 'grace'), (3, 'alan')")


@pytest.mark.costly
def test_an_incremental_copy_notices_that_its_function_was_edited() -> None:
    command = ("shop.db", "out.db", "--incremental", "id", "--transform", "f.py:run")
    Path("f.py").write_text("def run(row):\n    return {**row, 'v': row['v'].upper()}\n")
    read_result(*command)
    Path("f.py").write_text("def run(row):\n    return {**row, 'v': row['v'].title()}\n")
    assert "updated them by key" in str(read_result(*command).warnings)
    assert query("out.db", "SELECT v FROM a ORDER BY id") == [("Ada",), ("Grace",), ("Alan",)]


@pytest.mark.costly
def test_the_functions_of_the_caller_run_in_its_process() -> None:
    Path("in.csv").write_text("id,price\n1,2.99\n2,0.00\n3,1.50\n")
    seen = []

    def divide(row: dict[str, Any]) -> dict[str, Any]:
        seen.append(row["id"])
        return {**row, "share": 3 // row["price"]}

    def keep_first(table: pa.Table) -> pa.Table:
        return table.slice(0, 1)

    result = copy("in.csv", "out.parquet", transform=[divide, lambda row: row | {"n": 1}, keep_first], check=False)
    assert (result.state, result.dead_letters, set(seen)) == ("partial", 1, {1, 2, 3})
    assert f"{__file__}, line {divide.__code__.co_firstlineno + 2}" in Path(str(result.dead_letters_file)).read_text()
    assert pq.read_table("out.parquet").to_pylist() == [{"id": 1, "price": Decimal("2.99"), "share": 1, "n": 1}]


@pytest.mark.slow
def test_a_function_that_changes_its_own_state_continues_its_copy() -> None:
    seen = []

    def note(row: dict[str, Any]) -> dict[str, Any]:
        seen.append(row["id"])
        return row

    copy("shop.db", "out.db", incremental="id", transform=note)
    query("shop.db", "INSERT INTO a VALUES (4, 'new')")
    assert copy("shop.db", "out.db", incremental="id", transform=note).rows == 2
    assert copy("shop.db", "out.db", incremental="id", transform=lambda row: row).rows == 4


def test_the_digest_of_a_function_covers_what_it_uses() -> None:
    def build(rates: Any, body: str = "x * rates['EUR']") -> str:
        names = {"rates": rates}
        exec(f"def scale(x): return {body}\ndef run(row): return scale(row)", names)
        return hash_function(names["run"])

    assert build({"EUR": 1}) == build({"EUR": 1})
    assert len({build({"EUR": 1}), build({"EUR": 2}), build({"EUR": 1}, "x + rates['EUR']")}) == 3


@pytest.mark.parametrize(("function", "reason"), [(7, "not a function"), (lambda: 1, "one argument")])
def test_a_wrong_function_is_refused_at_once(function: Any, reason: str) -> None:
    with pytest.raises(InvalidInput, match=reason):
        copy("shop.db", "out.db", transform=function)


@pytest.mark.slow
@pytest.mark.parametrize("sink", ["out.db", "out.csv"])
def test_a_sample_asks_before_it_replaces_a_whole_copy(sink: str) -> None:
    def count_rows() -> int:
        return len(query(sink, "SELECT * FROM a") if sink == "out.db" else Path(sink).read_text().splitlines()[1:])

    read_result("shop.db", sink, "-t", "a", "--limit", "2")
    assert count_rows() == 2
    read_result("shop.db", sink, "-t", "a")
    error = read_result("shop.db", sink, "-t", "a", "--limit", "1", code=2).error
    assert error is not None
    assert "would replace a complete copy" in error.message
    assert count_rows() == 3


@pytest.mark.costly
def test_a_sample_counts_the_written_rows_of_all_files_and_stops_reading() -> None:
    for part in range(3):
        pq.write_table(pa.table({"n": range(part * 1000, part * 1000 + 1000)}), f"in-{part}.parquet")
    seen = set()

    def keep_some(row: dict[str, Any]) -> Any:
        seen.add(row["n"])
        return None if row["n"] % 400 else row

    assert copy("in-*.parquet", "out.parquet", transform=keep_some, limit=4).rows == 4
    assert pq.read_table("out.parquet")["n"].to_pylist() == [0, 400, 800, 1200]
    assert max(seen) < 2000


@pytest.mark.parametrize(
    ("source", "options", "reason"),
    [
        ("shop.db", {"incremental": "id"}, "skip the rows"),
        ("shop.db", {"key": ("id",), "settings": ("sink.on_delete=delete",)}, "remove all other rows"),
        ("postgresql://me@localhost/shop", {"follow": True}, "--follow"),
        ("amqp://localhost/", {"settings": ("source.queue=q",)}, "only once"),
    ],
)
def test_a_sample_is_refused_where_it_would_lose_rows(source: str, options: dict[str, Any], reason: str) -> None:
    registry = Registry.from_entry_points()
    arguments = CopyArguments(source=source, sink="out.db", limit=1, **options)
    connections = {"source": resolve_address("source", source), "sink": resolve_address("sink", "out.db")}
    with pytest.raises(UsageError, match=reason):
        prepare_jobs(build_task(arguments, connections, registry), registry, Path())
