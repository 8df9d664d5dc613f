"""A copy of CSV files goes on as it has begun: it remembers their layouts, and keeps its text columns and names."""

import json
import shutil
from pathlib import Path

import duckdb
import pytest

from tests.node.commands.copy.conftest import locate_state, read_result
from tests.plugins.databases import query_file

pytestmark = [pytest.mark.slow, pytest.mark.core]

HEADER = "id;price;count;day\n"
BUSY_DAY = f"{HEADER}1;12,50;1.200;31/01/2024\n"
QUIET_DAY = f"{HEADER}2;7;3.000;01/02/2024\n"


def read_copy(columns="count, CAST(day AS text)"):
    return query_file(Path("out.duckdb"), f"SELECT {columns} FROM sales ORDER BY id")


@pytest.mark.parametrize("options", [(), ("--key", "id"), ("--incremental", "id")])
def test_a_quiet_day_is_read_like_the_others(options):
    for text in (BUSY_DAY, QUIET_DAY, QUIET_DAY):
        Path("sales.csv").write_text(text)
        read_result("sales.csv", "out.duckdb", *options)
        shutil.rmtree(locate_state())
    assert read_copy()[-1] == (3000, "2024-02-01")


def test_a_single_file_is_remembered_too():
    for text in (BUSY_DAY, QUIET_DAY):
        Path("sales.csv").write_text(text)
        read_result("sales.csv", "out.parquet")
    assert duckdb.sql("SELECT count, CAST(day AS text) FROM 'out.parquet'").fetchall() == [(3000, "2024-02-01")]


def test_a_text_column_keeps_getting_the_text_as_written():
    Path("sales.csv").write_text(f"{HEADER}1;free;5;soon\n")
    read_result("sales.csv", "out.duckdb", "--key", "id")
    Path("sales.csv").write_text(f"{HEADER}2;12,50;1.200;31.01.2024\n")
    read_result("sales.csv", "out.duckdb", "--key", "id")
    assert read_copy("price, count, day")[1] == ("12,50", 1200, "31.01.2024")


def test_a_transform_gets_the_text_as_written():
    Path("sales.csv").write_text(BUSY_DAY)
    read_result("sales.csv", "out.duckdb", "--where", "price = '12,50'")
    assert read_copy("price, count") == [("12,50", 1200)]


def test_a_file_with_another_name_does_not_turn_thousands_into_fractions():
    arguments = ("out.duckdb", "--sink-table", "sales", "--write-mode", "append")
    Path("monday.csv").write_text(BUSY_DAY)
    Path("tuesday.csv").write_text("id;price;count\n2;7;3.000\n")
    Path("wednesday.csv").write_text("id,price,count\n3,7,0.125\n4,7,1.250\n")
    read_result("monday.csv", *arguments)
    assert "misread-numbers" in read_result("tuesday.csv", *arguments, code=1).error.message
    read_result(
        "tuesday.csv", *arguments, "--set", "source.types.count=number", "--set", "source.formats.count=1.234,5"
    )
    read_result("wednesday.csv", *arguments)
    assert read_copy("count") == [(1200,), (3000,), (0.125,), (1.25,)]


@pytest.mark.parametrize("sink", ["out.duckdb", "out.db", "out/"])
def test_weights_with_three_decimals_are_no_doubt(sink):
    for row in ("1\t2.000", "2\t1.250"):
        Path("sales.csv").write_text(f"id\tkilograms\n{row}\n")
        assert read_result("sales.csv", sink).warnings == []


def test_a_first_fraction_with_three_decimals_arrives_once_its_doubt_is_accepted():
    arguments = ("sales.csv", "out.duckdb", "--key", "id")
    Path("sales.csv").write_text("id\tkilograms\n1\t2\n")
    read_result(*arguments)
    Path("sales.csv").write_text("id\tkilograms\n2\t1.250\n")
    assert "If it is 1.2, accept this doubt" in read_result(*arguments, code=1).error.message
    read_result(*arguments, "--set", "expect.dismiss=misread-numbers")
    assert read_copy("kilograms") == [(2,), (1.25,)]


def test_misread_numbers_stop_the_run_until_a_refresh():
    Path("sales.csv").write_text(QUIET_DAY)
    read_result("sales.csv", "out.duckdb", "--key", "id")
    Path("sales.csv").write_text(QUIET_DAY + BUSY_DAY.removeprefix(HEADER))
    assert "misread-numbers" in read_result("sales.csv", "out.duckdb", "--key", "id", code=1).error.message
    assert read_copy("count") == [(3,)]
    read_result("sales.csv", "out.duckdb", "--key", "id", "--full-refresh", "--yes")
    read_result("sales.csv", "out.duckdb", "--key", "id")
    assert read_copy("count") == [(1200,), (3000,)]


@pytest.mark.parametrize("sink", ["out.duckdb", "out/"])
@pytest.mark.parametrize(("first", "second", "name"), [("1,a", "2, b", " city"), ("1, a", "2,b", "city")])
def test_a_copy_keeps_its_names(sink, first, second, name):
    options = ("--format", "jsonl") if sink == "out/" else ()
    for line in (first, second):
        Path("sales.csv").write_text(f"id, city\n{line}\n")
        read_result("sales.csv", sink, *options)
    if options:
        [file] = Path("out").rglob("[!_.]*.jsonl")
        assert list(json.loads(file.read_text())) == ["id", name]
    else:
        assert [row[0] for row in query_file(Path("out.duckdb"), "DESCRIBE sales")] == ["id", name]


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("firmware", ("1.9", "1.10", "2.0"), "VARCHAR"),
        ("version", ("1.8", "1.9"), "VARCHAR"),
        ("appVersion", ("1.10", "2.5"), "VARCHAR"),
        ("version", ("1", "2"), "BIGINT"),
        ("conversion", ("1.10", "2.5"), "DOUBLE"),
        ("price", ("1.9", "1.10", "2.05"), "DOUBLE"),
    ],
)
def test_versions_stay_text_and_other_fractions_are_numbers(name, values, expected):
    Path("sales.csv").write_text(f"id,{name}\n" + "".join(f"{row},{value}\n" for row, value in enumerate(values)))
    read_result("sales.csv", "out.duckdb")
    assert read_copy(f"typeof({name})")[0] == (expected,)


@pytest.mark.parametrize("file", ["sales.csv", "sales.xml"])
def test_a_copy_with_versions_as_numbers_goes_on_until_one_would_change(file):
    def write_versions(*versions):
        rows = list(enumerate(("1", "1", *versions)))
        if file.endswith("csv"):
            Path(file).write_text("id,version\n" + "".join(f"{key},{version}\n" for key, version in rows))
        else:
            elements = (f"<sale><id>{key}</id><version>{version}</version></sale>" for key, version in rows)
            Path(file).write_text(f"<sales>{''.join(elements)}</sales>")

    arguments = (file, "out.duckdb", "--key", "id")
    for versions in ((), ("1.9",)):
        write_versions(*versions)
        read_result(*arguments)

    write_versions("1.9", "1.10")
    assert "1.10 would be 1.1" in read_result(*arguments, code=1).error.message
    assert read_copy("version") == [(1,), (1,), (1.9,)]
    read_result(*arguments, "--full-refresh", "--yes")
    assert read_copy("version") == [("1",), ("1",), ("1.9",), ("1.10",)]


def test_coordinates_beside_decimal_commas_are_no_thousands():
    Path("sales.csv").write_text("id;price;count;lat;lon\n1;12,50;1.200;52.520;13,405\n")
    result = read_result("sales.csv", "out.duckdb")
    assert read_copy("count, lat, CAST(lon AS text)") == [(1200, "52.520", "13.405")]
    assert any("lat is text" in note for note in result.notes)
