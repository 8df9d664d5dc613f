"""One result of a list takes the fields and types of its late lines. The csv module and pyarrow judge the files."""

import csv
import io
import json
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.node.commands.copy.conftest import read_result, run_copy
from tests.node.commands.copy.url_lists import LIST, find_retry_options, write_list
from tests.node.features.targets.sites import Sites, sites

__all__ = ["sites"]
pytestmark = pytest.mark.slow

ONE_BY_ONE = ("--set=targets.one_result=true", "--set=limits.batch_records=1", "--set=limits.concurrency=1")

# For each field: the usual value and its spelling as text, then the same for a late value of another type.
MIXED_FIELDS: dict[str, tuple[tuple[Any, str], tuple[Any, str]]] = {
    "size": ((40, "40"), ("XL", "XL")),
    "weight": ((2.0, "2"), ("light", "light")),
    "version": ((1.5, "1.5"), ("1.10", "1.10")),
    "code": ((7, "7"), ("007", "007")),
    "stock": ((True, "true"), (5, "5")),
    "is_new": ((True, "true"), ("maybe", "maybe")),
    "seen_at": (("2024-01-01T23:30:00-05:00", "2024-01-02T04:30:00Z"), ("never", "never")),
    "seller": ((7, "7"), ({"id": 7}, '{"id":7}')),
}


def serve_documents(sites: Sites, documents: list[dict[str, Any]]) -> str:
    """List one target for each document, and return the source."""
    sites.documents = {f"p{number:02}": document for number, document in enumerate(documents)}
    write_list(sites.documents)
    return f"{sites.urls[0]}/api/{{target.id}}"


def build_mixed_rows(count: int, odd: int) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return documents of which only the one at the index `odd` has other types, and the rows that they must become."""
    documents = []
    rows = []
    for number in range(count):
        values = {name: late if number == odd else usual for name, (usual, late) in MIXED_FIELDS.items()}
        common = {"n": number, "shop": f"s{number % 2}"}
        documents.append(common | {name: value for name, (value, _) in values.items()})
        rows.append({"n": number} | {name: text for name, (_, text) in values.items()})
    return documents, rows


def select_mixed_fields(table: pa.Table) -> list[dict[str, Any]]:
    return list(table.select(["n", *MIXED_FIELDS]).sort_by("n").to_pylist())


def read_parquet_files(path: str) -> pa.Table:
    """Fail unless all files have the same columns."""
    files = [Path(path)] if Path(path).is_file() else sorted(Path(path).rglob("*~*.parquet"))
    return pa.concat_tables([pq.ParquetFile(file).read() for file in files])


@pytest.mark.core("out.csv-1")
@pytest.mark.parametrize(("sink", "shards"), [("out.csv", 1), ("out.csv", 3), ("-", 1), ("out/", 2)])
def test_late_fields_reach_a_csv_file(sites: Sites, sink: str, shards: int) -> None:
    chance = random.Random(f"{sink} {shards}")
    values = ["007", "1.10", 'a "b", c', "two\nlines", "Köln"]
    documents = [
        {"n": str(number)} | {f"field{chance.randrange(number + 1)}": chance.choice(values) for _ in range(2)}
        for number in range(24)
    ]
    source = serve_documents(sites, documents)
    done = run_copy(source, sink, "--format=csv", *LIST, *ONE_BY_ONE, f"--set=limits.shards={shards}")
    assert done.returncode == 0, done.stderr

    texts = [done.stdout] if sink == "-" else [file.read_text() for file in Path().glob("out*/**/*~*.csv")]
    if sink == "out.csv":
        texts = [Path(sink).read_text()]
    rows = [row for text in texts for row in csv.DictReader(io.StringIO(text))]
    empty = {name: "" for document in documents for name in document}
    expected = [empty | document | {"_target": name} for name, document in sites.documents.items()]
    assert sorted(rows, key=lambda row: row["_target"]) == expected


def test_named_csv_columns_do_not_grow(sites: Sites) -> None:
    source = serve_documents(sites, [{"n": 0}, {"n": 1, "discount": 5}])
    result = read_result(source, "out.csv", *LIST, *ONE_BY_ONE, '--set=sink.columns=["n", "_target"]', code=3)
    assert (result.dead_letters, Path("out.csv").read_text()) == (1, "n,_target\n0,p00\n")


@pytest.mark.core("out.parquet-*")
@pytest.mark.parametrize(
    ("sink", "shards", "odd", "options"),
    [
        ("out.parquet", 1, 5, []),
        ("out.parquet", 2, 1, []),  # the second shard begins with the odd line, so each guesses its own types
        ("out/", 3, 5, []),
        ("out/", 1, 5, ['--set=sink.partition=["shop"]']),
    ],
)
def test_a_guessed_type_widens(sites: Sites, sink: str, shards: int, odd: int, options: list[str]) -> None:
    documents, rows = build_mixed_rows(12, odd)
    source = serve_documents(sites, documents)
    result = read_result(source, sink, *LIST, *ONE_BY_ONE, f"--set=limits.shards={shards}", *options)
    assert select_mixed_fields(read_parquet_files(sink)) == rows
    for name in MIXED_FIELDS:
        assert sum(f"column {name} was widened" in warning for warning in result.warnings) == 1, result.warnings


def test_equal_types_stay_without_a_warning(sites: Sites) -> None:
    source = serve_documents(sites, [{"n": 1, "code": "007"}, {"n": 2, "code": "1.10"}, {"n": 3, "discount": 5}])
    assert read_result(source, "out.parquet", *LIST, *ONE_BY_ONE).warnings == []
    columns = pq.read_table("out.parquet", columns=["n", "code", "discount"]).sort_by("n").to_pydict()
    assert columns == {"n": [1, 2, 3], "code": ["007", "1.10", None], "discount": [None, None, 5]}


def test_a_named_type_does_not_widen(sites: Sites) -> None:
    source = serve_documents(sites, [{"size": 40}, {"size": "XL"}])
    result = read_result(source, "out.parquet", *LIST, *ONE_BY_ONE, "--set=sink.types.size=integer", code=3)
    assert (result.dead_letters, pq.read_table("out.parquet")["size"].to_pylist()) == (1, [40])


def test_the_retry_of_a_failed_line_widens_its_folder(sites: Sites) -> None:
    source = serve_documents(sites, [{"size": 40}, {"size": "XL"}])
    sites.broken = {"p01"}
    retry = find_retry_options(read_result(source, "out/", *LIST, *ONE_BY_ONE, code=3))

    sites.broken = set()
    read_result(source, "out/", *ONE_BY_ONE, *retry)
    assert sorted(pq.read_table(sorted(map(str, Path("out").rglob("*.parquet"))))["size"].to_pylist()) == ["40", "XL"]
    files = sorted(Path("out").rglob("*~*.parquet"))
    assert {size for file in files for size in pq.read_table(file)["size"].to_pylist()} == {40, "XL"}


def test_json_lines_on_standard_output_keep_each_value(sites: Sites) -> None:
    documents, _ = build_mixed_rows(6, 3)
    done = run_copy(serve_documents(sites, documents), "-", *LIST, *ONE_BY_ONE)
    expected = [document | {"_target": name} for name, document in sites.documents.items()]
    assert sorted(map(json.loads, done.stdout.splitlines()), key=lambda row: row["n"]) == expected
