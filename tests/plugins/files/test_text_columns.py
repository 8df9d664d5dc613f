"""CSV and JSON Lines give the same rows and dead letters on both paths. Python's csv and json are the oracle."""

import csv
import gzip
import io
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa  # noqa: F401 -- small files are read as columns only if it is imported already
import pytest
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st

from collect_node._data.types import JSON
from collect_node.plugin import Field, Permanent, Range, Since
from plugins.files.formats import csv_columns
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.jsonl import JsonlSource
from plugins.files.formats.jsonl_columns import parse_records
from plugins.files.reading import blocks, lines
from plugins.files.reading.columns import build_column
from tests.plugins.files.typed_copy import Copy, copy_to_parquet

generated = settings(deadline=None, max_examples=25, database=None, phases=[Phase.generate])  # shrinking takes minutes
COLUMN_TYPES = {"id": "int64", "price": "decimal(9,2)", "ratio": "float64", "day": "date", "note": "text"}
ODD_TEXTS = st.sampled_from(
    ["", " ", "NA", "null", "007", "0x1F", "+5", "-0", " 7", "1e3", "1.005", "-0.50", ".5", "1.", "inf", "NaN", "1_0",
     "0.12345678901234567891", "10.357019999999999", "9223372036854775808", "12345678.00", "2024-02-30", "0000-00-00",
     "2024-01-31T10:00:00", "infinity", "\ufeffx", "id", "#x"]
)  # fmt: skip
NOTES = st.text('ab,;"\n\r é\\😀', max_size=5) | ODD_TEXTS
ODD_CSV = st.sampled_from(
    [b"", b"\r", b"1,2", b"1,2,3,4,5,6", b"1,1.50,2,2024-01-01,x,", b'1,1.50,2,2024-01-01,"ab"c', b"# a,b,c,d,e",
     b'1,1.50,2,2024-01-01,"open', b'1,1.50,2,2024-01-01,5" pipe', b"1,1.50,2,2024-01-01,\xff", b",,,,",
     b"1,1.50,2,2024-01-01,a\rb", b"1,1.50,2,2024-01-01,a\x00b", b"id,price,ratio,day,note",
     b"\xef\xbb\xbf1,1.50,2,2024-01-01,x"]
)  # fmt: skip
_JSON_LINE = b'{"id":%b,"price":%b,"ratio":%b,"day":"2024-01-01","note":%b}'
_GOOD_JSON = _JSON_LINE % (b"1", b"1.5", b"0.5", b'"x"')
ODD_VALUES = st.sampled_from(
    [b"1", b"1.0", b"null", b"true", b'"7"', b'""', b"[1]", b'{"a": 1.50}', b"18446744073709551617", b"1e400", b"-0",
     b"9007199254740993", b"0.12345678901234567891", b"0.30000000000000004", b'"\xff"', b'"\\ud800"', b"NaN"]
)  # fmt: skip
ODD_JSON = st.builds(_JSON_LINE.__mod__, st.tuples(*[ODD_VALUES | st.just(b"null")] * 4)) | st.sampled_from(
    [b"", b" ", b"{}", b"[1]", b"null", b'{"id":1}', b'{"id":1,"id":2}', b'{"id":', _GOOD_JSON * 2, _GOOD_JSON + b" ",
     b"\xef\xbb\xbf" + _GOOD_JSON, _GOOD_JSON.replace(b",", b",\n", 1), _GOOD_JSON.replace(b"{", b'{"id":5,')]
)  # fmt: skip
RECORDS = st.fixed_dictionaries(
    {
        "id": st.integers(-20, 20) | st.integers(-(10**14), 10**14),
        "price": st.decimals(-9999, 9999, places=2).map(str),
        "ratio": st.floats(-1e6, 1e6) | st.integers(0, 9),
        "day": st.dates().map(str),
        "note": NOTES,
    }
)
REQUESTS: st.SearchStrategy[Any] = st.sampled_from(
    [
        {},
        {"hints": {"shards": 3}},
        {"mode": "incremental", "since": Since("id", 0)},
        {"mode": "range", "range": Range(field="id", from_=-9, to=9, step=6)},
    ]
)
CSV_OPTIONS = st.sampled_from(
    [
        {},
        {"null": ["NA", "007"], "file_field": "file"},
        {"types": {"id": "integer", "price": "decimal(9,2)", "ratio": "number", "day": "date", "note": "text"}},
        {"comment": "#", "null_padding": True, "encoding": "latin-1"},
        {"infer": False, "quotechar": "", "escape": "\\"},
    ]
)


@pytest.fixture(autouse=True, scope="module")
def use_tiny_blocks() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocks, "TABLE_BLOCK_BYTES", 256)
        for name in ("MIN_TABLE_BYTES", "MIN_IMPORT_BYTES", "MIN_TABLE_RECORDS"):
            patch.setattr(blocks, name, 1)
        patch.setattr(csv_columns, "MIN_BYTES_PER_QUOTE", 20)
        patch.setattr(lines.read_bytes, "__defaults__", (None, 100))
        yield


def format_csv(record: dict[str, Any], end: str = "\r\n") -> bytes:
    text = io.StringIO()
    csv.writer(text).writerow(record[name] for name in COLUMN_TYPES)
    return (text.getvalue().removesuffix("\r\n") + end).encode()


def format_json(record: dict[str, Any]) -> bytes:
    return json.dumps(record | {"price": float(record["price"])}, ensure_ascii=False).encode()


def _describe_rows(copy: Copy) -> list[str]:
    return [repr(sorted(row.items())) for row in copy.rows]


async def compare_paths(source: Any, content: bytes, clean: bytes, data: st.DataObject, **options: Any) -> Copy:
    """Copy as rows, and as columns. Then stop on one path at any batch, and resume on the other.

    The types are inferred from the `clean` content, as if the sample had missed the rest.
    """
    request, is_compressed = data.draw(REQUESTS), data.draw(st.booleans())
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "part=1").mkdir()

        async def copy(**changes: Any) -> Copy:
            given = source.Options(path="part=1/x", **options)
            return await copy_to_parquet(source, given, folder, request=request, **changes)

        (folder / "part=1" / "x").write_bytes(clean)
        as_text = ["id", "day", *["price"] * (source is CsvSource)] if data.draw(st.booleans()) else []
        same = {"schema": (await copy()).schema, "types": COLUMN_TYPES | dict.fromkeys(as_text, "text")}
        (folder / "part=1" / "x").write_bytes(gzip.compress(content) if is_compressed else content)
        rows = await copy(paths=[False], **same)
        switches = data.draw(st.lists(st.booleans(), min_size=2, max_size=6))
        for paths, size in (([True], 1000), (switches, data.draw(st.integers(1, 5)))):
            other = await copy(paths=paths, batch_records=size, **same)
            assert _describe_rows(other) == _describe_rows(rows)
            assert other.letters == rows.letters
            assert (other.changed, other.dropped, other.ends) == (rows.changed, rows.dropped, rows.ends)
    return rows


@pytest.mark.slow
@generated
@given(st.lists(RECORDS, min_size=1, max_size=15), CSV_OPTIONS, st.sampled_from(["\n", "\r\n"]), st.data())
async def test_both_paths_read_polluted_csv_alike(
    records: list[dict[str, Any]], options: dict[str, Any], end: str, data: st.DataObject
) -> None:
    header, rows = f"{','.join(COLUMN_TYPES)}{end}".encode(), [format_csv(record, end) for record in records]
    changes = st.dictionaries(st.sampled_from(list(COLUMN_TYPES)), ODD_TEXTS, min_size=1, max_size=2)
    odd = ODD_CSV.map(lambda line: line + end.encode()) | changes.map(lambda new: format_csv(records[0] | new, end))
    polluted = b"".join(data.draw(st.permutations(rows + data.draw(st.lists(odd, max_size=4)))))
    content = header + polluted.removesuffix(data.draw(st.sampled_from([b"", end.encode()])))
    clean = header + b"1,1.50,0.5,2024-01-01,x\n2,2.50,0.25,2024-01-02,y\n"
    try:
        await compare_paths(
            CsvSource, content, clean, data, delimiter=",", header="skip", columns=[*COLUMN_TYPES], **options
        )
    except Permanent as error:  # the file is refused when it is opened, before a path is chosen
        assume("is taken for the header" not in str(error))
        raise


@pytest.mark.slow
@generated
@given(st.lists(RECORDS, min_size=1, max_size=15), st.sampled_from([b"\n", b"\r\n"]), st.data())
async def test_both_paths_read_polluted_json_lines_alike(
    records: list[dict[str, Any]], end: bytes, data: st.DataObject
) -> None:
    rows = data.draw(st.permutations([*map(format_json, records), *data.draw(st.lists(ODD_JSON, max_size=4))]))
    content = end.join([_GOOD_JSON, *rows]) + data.draw(st.sampled_from([b"", end]))
    types = data.draw(st.sampled_from([{}, {"price": "decimal(9,2)", "day": "date"}]))
    await compare_paths(JsonlSource, content, _GOOD_JSON + b"\n", data, types=types)


@pytest.mark.parametrize("value", [b'{"a": 1}', b"[1]"])
async def test_a_nested_cursor_value_is_reported_also_if_it_is_the_only_odd_one(tmp_path: Path, value: bytes) -> None:
    (tmp_path / "x").write_bytes(b'{"id": 1}\n{"id": -1}\n{"id": %b}\n' % value)
    request = {"mode": "incremental", "since": Since("id", 0)}
    copy = await copy_to_parquet(JsonlSource, JsonlSource.Options(path="x"), tmp_path, request=request, paths=[False])
    assert copy.dropped == {"not above the cursor": 1, "no value in 'id' that can be compared with the cursor": 1}


@pytest.mark.costly
@settings(generated, max_examples=15)
@given(st.lists(RECORDS, min_size=1, max_size=30))
async def test_the_columns_have_the_values_that_python_reads(records: list[dict[str, Any]]) -> None:
    text = f"{','.join(COLUMN_TYPES)}\n".encode() + b"".join(map(format_csv, records))
    json_lines = [format_json(record) + b"\n" for record in records]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "x.csv").write_bytes(text)
        (folder / "x.jsonl").write_bytes(b"".join(json_lines))
        as_text = dict.fromkeys(COLUMN_TYPES, "text")
        from_csv = await copy_to_parquet(CsvSource, CsvSource.Options(path="x.csv"), folder, types=as_text)
        from_json = await copy_to_parquet(JsonlSource, JsonlSource.Options(path="x.jsonl"), folder)
    assert from_csv.rows == list(csv.DictReader(io.StringIO(text.decode(), newline="")))
    assert from_json.rows == list(map(json.loads, json_lines))
    assert from_csv.columnar_rows == from_json.columnar_rows == len(records)


@pytest.mark.slow
@settings(generated, max_examples=300)
@given(st.lists(st.sampled_from(["a" * 30, ",", '"', '""', '","', "\n", "\r\n", "\r", " "]), max_size=12).map("".join))
def test_arrow_reads_a_regular_block_as_python_does(text: str) -> None:
    block = csv_columns.cut_regular_records(text.encode(), ",", '"')
    for width in (1, 2, 3):
        if (table := csv_columns.parse_texts(block, "utf-8", "abc"[:width], ",", '"')) is not None:
            expected = list(csv.reader(io.StringIO(block.decode(), newline="\n"), strict=True))
            assert [list(row.values()) for row in table.to_pylist()] == expected


_LEAVES = (
    st.none() | st.booleans() | st.integers(-(10**9), 10**9) | st.sampled_from([1.5, 1e2, -0.0, "null"]) | st.text()
)
_VALUES = st.recursive(
    _LEAVES, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3)
)


@pytest.mark.costly
@settings(generated, max_examples=50)
@given(st.lists(_VALUES.filter(lambda value: isinstance(value, list | dict | None)), min_size=1, max_size=5))
def test_a_column_of_documents_has_the_texts_of_the_row_path(documents: list[Any]) -> None:
    block = "".join(json.dumps({"doc": document}) + "\n" for document in documents).encode()
    table = parse_records(block, (Field("doc", JSON, inferred=True),), {})
    by_value = build_column(documents, JSON)
    assert table is not None
    assert by_value is not None
    texts = table["doc"].to_pylist()
    assert texts == by_value.to_pylist()
    assert [text and json.loads(text) for text in texts] == documents
