"""Property test: rows and columns of the SQL source have the same values, and those of a plain SELECT.

The oracle is the driver with its own decoding, which the source does not use for most types.
"""

import asyncio
import datetime as dt
import itertools
import math
import uuid
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node._data import arrow
from collect_node._data.exact_json import JsonText, from_json
from collect_node._data.types import Type, parse_type
from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.evolution import SchemaEvolution
from collect_node.plugin import Batch, CollectContext, Columns, Range, RecordsRefused, Schema, Since
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.sql.reading import scan
from plugins.sql.reading.source import SqlSource
from tests.plugins.databases import Session, open_session
from tests.plugins.generated_types import generate_values
from tests.plugins.sample_data import make_request

pytestmark = pytest.mark.costly

POSTGRESQL = {
    "boolean": "boolean",
    "smallint": "int16",
    "bigint": "int64",
    "real": "float32",
    "float8": "float64",
    "numeric(10,2)": "decimal(10,2)",
    "numeric(18,0)": "decimal(18,0)",
    "numeric(50,20)": "decimal(50,20)",
    "price": "decimal(12,4)",
    "text": "text",
    "varchar(5)": "text(5)",
    "bytea": "binary",
    "date": "date",
    "time": "time",
    "timestamp": "datetime",
    "timestamp(3)": "datetime(ms)",
    "timestamptz": "timestamp",
    "uuid": "uuid",
    "json": "json",
    "int[]": "list<int32>",
    "text[]": "list<text>",
    "float8[]": "list<float64>",
    "bytea[]": "list<binary>",
    "boolean[]": "list<boolean>",
    "price[]": "list<decimal(12,4)>",
    "timestamptz[]": "list<timestamp>",
}
MYSQL = {
    "boolean": "boolean",
    "tinyint": "int8",
    "int unsigned": "uint32",
    "bigint": "int64",
    "bigint unsigned": "uint64",
    "double": "float64",
    "decimal(10,2)": "decimal(10,2)",
    "decimal(65,30)": "decimal(65,30)",
    "text": "text",
    "varchar(5)": "text(5)",
    "blob": "binary",
    "date": "date",
    "time(6)": "time",
    "datetime": "datetime(s)",
    "datetime(6)": "datetime",
}
SQLITE = {
    "integer": "int64",
    "double": "float64",
    "varchar(9)": "text",
    "blob": "binary",
    "boolean": "boolean",
    "date": "date",
}
TYPES = {"postgresql": POSTGRESQL, "mariadb": MYSQL, "mysql8": MYSQL, "mysql9": MYSQL, "sqlite": SQLITE}
ODD_TEXTS = ["", "\ufeff", '"', "\\N", "\\.", "NULL", "a\r\nb", "\n", "{,}"]
EXAMPLES = settings(
    max_examples=20, phases=[Phase.generate], deadline=None, database=None, suppress_health_check=list(HealthCheck)
)
_numbers = itertools.count()


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 4)
    monkeypatch.setattr(scan, "MAX_ESTIMATED_ROWS", 4)
    monkeypatch.setattr(scan, "FIRST_ROWS", 1)


async def read_batches(
    session: Session, folder: Path, options: dict[str, Any], *, columns: bool, **request: Any
) -> list[Batch]:
    source, asked = SqlSource(), replace(make_request(), **request)
    context = make_context(SqlSource.Options(url=session.url, **options), roots=FolderRoots(folder))
    await source.initialize(context)
    try:
        plans, asked = await source.plan(asked), replace(asked, schema=source.schema)
        contexts = [CollectContext(request=asked, shard=at, batch_records=4, accepts_columns=columns) for at in plans]
        return [batch for context in contexts async for batch in source.collect(context)]
    finally:
        await source.shutdown()


def store_batches(batches: Sequence[Batch]) -> tuple[list[str], list[Any]]:
    """What a sink with the limits of Arrow stores, and the ids of its dead letters."""
    evolution = SchemaEvolution(
        make_context(None), Schema(), on_special=lambda _, kind, value: arrow.require_arrow_value(kind, value)
    )
    stored, refused = list[str](), list[Any]()
    for batch in batches:
        try:
            columns = evolution.convert_batch(batch)
        except RecordsRefused as refusal:
            refused += [error.record["id"] for error in refusal.errors]
            columns = evolution.convert_batch(
                replace(batch, records=[row for row in batch.records if row["id"] not in refused])
            )
        stored += map(repr, zip(*(map(normalize_value, values) for values in columns.values()), strict=True))
    return stored, refused


def normalize_value(value: Any) -> Any:
    match value:
        case JsonText():
            return from_json(value.encode())
        case list():
            return [*map(normalize_value, value)]
        case Decimal():
            return value.as_integer_ratio() if value.is_finite() else str(value)
        case float():
            return value + 0.0
    return str(value) if isinstance(value, uuid.UUID) else to_json_value(value)


def format_literal(value: Any, server: str) -> str:
    match value:
        case None:
            return "NULL"
        case list():
            return f"ARRAY[{', '.join(format_literal(item, server) for item in value)}]::text[]"
        case bytes():
            return f"'\\x{value.hex()}'" if server == "postgresql" else f"x'{value.hex()}'"
        case bool():
            return str(value)
        case float() if server != "postgresql":
            return repr(value) if math.isfinite(value) else "NULL"
    text = (str(value) if isinstance(value, str | float | dt.date | dt.time) else str(to_json_value(value))).replace(
        "\0", ""
    )
    text = text.replace("\\", "\\\\") if server in ("mariadb", "mysql8", "mysql9") else text
    return "'" + text.replace("'", "''") + "'"


def generate_stored_values(kind: Type) -> st.SearchStrategy[Any]:
    if kind.kind == "list":
        return st.none() | st.lists(generate_stored_values(kind.children[0].type), max_size=3)
    if kind.kind == "text":
        return generate_values(kind) | st.sampled_from(ODD_TEXTS)
    plain = generate_values(kind).filter(lambda value: kind.kind == "json" or not isinstance(value, str))
    # the driver takes the first and the last date for infinity
    return plain.filter(lambda value: not isinstance(value, dt.date) or 1000 <= value.year < 9999)


def convert_selected(value: Any, kind: Type) -> Any:
    """The drivers return some types as others."""
    if value is None or kind.kind not in ("json", "boolean", "time", "date"):
        return value
    return JsonText(value) if kind.kind == "json" else convert_value(value, kind)


@pytest.mark.parametrize("server", TYPES)
def test_rows_and_columns_equal_a_select(request: pytest.FixtureRequest, server: str, tmp_path: Path) -> None:
    with open_session(request, server, tmp_path) as session:
        if server == "postgresql":
            session.run("CREATE DOMAIN price AS numeric(12,4)")
        elif server != "sqlite":
            session.run("ALTER DATABASE CHARACTER SET utf8mb4")
        columnar: list[Batch] = []

        @EXAMPLES
        @given(st.data())
        def check_table(data: st.DataObject) -> None:
            name, shape = f"t{next(_numbers)}", data.draw(st.sampled_from(["table", "keyless", "query"]))
            natives = data.draw(st.lists(st.sampled_from([*TYPES[server]]), min_size=4, max_size=8))
            kinds = [parse_type(TYPES[server][native]) for native in natives]
            rows = data.draw(st.lists(st.tuples(*map(generate_stored_values, kinds)), min_size=2, max_size=9))
            declared = ", ".join(f"c{index} {native}" for index, native in enumerate(natives))
            session.run(f"CREATE TABLE {name} (id int {'PRIMARY KEY' * (shape == 'table')}, {declared})")
            casts = [f"::{native}" * (server == "postgresql") for native in natives]
            for number, row in enumerate(rows):
                literals = (format_literal(value, server) + cast for value, cast in zip(row, casts, strict=True))
                session.run(f"INSERT INTO {name} VALUES ({number}, {', '.join(literals)})")
            is_query = shape == "query" and server != "sqlite"
            options = {"query": f"SELECT * FROM {name}", "key": "id"} if is_query else {"table": name}
            mode = data.draw(st.sampled_from(MODES))
            as_rows, as_columns = (
                asyncio.run(read_batches(session, tmp_path, options, columns=columns, **mode))
                for columns in (False, True)
            )
            assert [field.type for field in as_rows[0].schema.fields[1:]] == kinds or (
                is_query and server != "postgresql"
            )
            assert as_rows[0].schema.key == (("id",) if shape == "table" else ())
            assert as_rows[-1].end == as_columns[-1].end
            expected = [
                repr((row[0], *map(normalize_value, map(convert_selected, row[1:], kinds))))
                for row in session.run(f"SELECT * FROM {name} ORDER BY id")
            ]
            stored, refused = store_batches(as_rows)
            assert (stored, refused) == store_batches(as_columns)
            assert sorted(stored) == [row for number, row in enumerate(expected) if number not in refused]
            assert all("NaN" in expected[number] for number in refused)
            columnar.extend(batch for batch in as_columns if isinstance(batch.records, Columns))

        check_table()
        assert columnar


MODES: list[dict[str, Any]] = [
    {},
    {"mode": "incremental", "since": Since("id", None, inclusive=True, keyed=True)},
    {"mode": "incremental", "since": Since("id", -1)},
    {"mode": "range", "range": Range(field="id", from_=0, to=100), "ranges": [(0, 100)]},
]
ODD_VALUES = {
    "postgresql": [
        ("numeric(10,0)", "'NaN'", "decimal(10,0)", "NaN"),
        ("numeric", "'-Infinity'", "decimal", "-Infinity"),
        ("numeric(2,-3)", "12000", "decimal(5,0)", 12000),
        ("numeric(2,4)", "0.0012", "decimal(4,4)", 0.0012),
        ("real", "'-Infinity'", "float32", "-inf"),
        ("real", "1.1", "float32", 1.1),
        ("money", "-1234.5", "decimal(19,2)", "-1234.50"),
        ("money[]", "'{1234.5}'", "list<decimal(19,2)>", ["1234.50"]),
        ("date", "'infinity'", "date", "infinity"),
        ("date", "'0044-03-15 BC'", "date", "-0043-03-15"),
        ("date", "'12345-01-01'", "date", "12345-01-01"),
        ("timestamptz", "'0001-03-15 10:00:00.5+00 BC'", "timestamp", "0000-03-15T10:00:00.5Z"),
        ("timestamp(0)", "'-infinity'", "datetime(s)", "-infinity"),
        ("time", "'24:00'", "time", "24:00:00"),
        ("timetz", "'10:00+02'", "text", "10:00:00+02"),
        ("interval day to second(3)", "'-1 day 0.5 s'", "interval", "P-1DT0.5S"),
        ("char(3)", "'a'", "text(3)", "a  "),
        ("bit(3)", "B'101'", "text", "101"),
        ("inet", "'10.0.0.1/8'", "text", "10.0.0.1/8"),
        ("int4range", "'[1,5)'", "text", "[1,5)"),
        ("oid", "4294967295", "uint32", 2**32 - 1),
        ("jsonb", "'null'", "json", JsonText("null")),
        ("jsonb", "'0.12345678901234567890123'", "json", JsonText("0.12345678901234567890123")),
        ("jsonb[]", "ARRAY['[1]', 'null']::jsonb[]", "list<json>", [JsonText("[1]"), JsonText("null")]),
        ("int[]", "'{{1,2},{3,NULL}}'", "list<int32>", [[1, 2], [3, None]]),
        ("text[][]", "'{{a},{NULL}}'", "list<list<text>>", [["a"], [None]]),
        ("text[][]", "'{ab}'", "list<list<text>>", ["ab"]),
        ("box[]", "'{(1,1),(0,0);(2,2),(0,0)}'", "list<text>", ["(1,1),(0,0)", "(2,2),(0,0)"]),
        ("mood", "'fine'", "text", "fine"),
        ("mood[]", "'{fine}'", "list<text>", ["fine"]),
    ],
    "mariadb": [
        ("tinyint(1)", "1", "boolean", True),
        ("tinyint(1)", "-7", "int8", -7),
        ("bit(1)", "0", "boolean", False),
        ("bit(64)", "18446744073709551615", "uint64", 2**64 - 1),
        ("mediumint unsigned zerofill", "7", "uint32", 7),
        ("year", "2024", "int16", 2024),
        ("float", "1.1", "float32", 1.1),
        ("decimal(4,1) unsigned", "1.5", "decimal(4,1)", 1.5),
        ("enum('a(1)', 'b')", "'b'", "text", "b"),
        ("set('a', 'b')", "'a,b'", "text", "a,b"),
        ("json", "'null'", "json", JsonText("null")),
        ("point", "point(0, 0)", "binary", "AAAAAAEBAAAAAAAAAAAAAAAAAAAAAAAAAA=="),
        ("time", "'23:59:59'", "time(s)", "23:59:59"),
        ("time(1)", "'-00:00:01.5'", "duration(ms)", "-00:00:01.5"),
        ("time", "'838:59:59'", "duration(s)", "838:59:59"),
        ("date", "'0000-00-00'", "date", "0000-00-00"),
        ("datetime(3)", "'2024-00-00 00:00:00'", "datetime(ms)", "2024-00-00T00:00:00"),
        ("timestamp(6) NULL", "from_unixtime(1.5)", "timestamp", "1970-01-01T00:00:01.5Z"),
    ],
    "sqlite": [
        ("", "1.5", "float64", 1.5),
        ("numeric", "7", "int64", 7),
        ("decimal(10,2)", "1.5", "decimal(10,2)", 1.5),
        ("integer", "'n/a'", "text", "n/a"),
        ("real", "9e999", "float64", "inf"),
        ("blob", "'abcd'", "text", "abcd"),
        ("text", "x'00ff'", "binary", "AP8="),
        ("datetime", "1700000000", "int64", 1700000000),
        ("datetime", "'2024-01-31 10:00:00'", "datetime", "2024-01-31 10:00:00"),
        ("datetime", "'2024-01-31T10:00:00+02:00'", "timestamp", "2024-01-31T10:00:00+02:00"),
        ("json", "'{\"a\": 1}'", "json", {"a": 1}),
        ("json", "'{'", "text", "{"),
    ],
}
"""Declaration, literal, type and value."""
ODD_VALUES["mysql8"] = ODD_VALUES["mariadb"]
ODD_VALUES["mysql9"] = ODD_VALUES["mariadb"]


@pytest.mark.parametrize("server", ODD_VALUES)
@pytest.mark.campaign("mariadb")
async def test_odd_values_are_exact(request: pytest.FixtureRequest, server: str, tmp_path: Path) -> None:
    setup = {"postgresql": "CREATE TYPE mood AS ENUM ('fine')", "sqlite": "SELECT 1"}.get(server, "SET sql_mode = ''")
    with open_session(request, server, tmp_path) as session:
        session.run(setup)
        for number, (native, literal, word, value) in enumerate(ODD_VALUES[server]):
            session.run(f"CREATE TABLE t{number} (id int PRIMARY KEY, c {native})")
            session.run(f"INSERT INTO t{number} VALUES (1, {literal}), (2, NULL), (3, {literal})")
            [as_rows], [as_columns] = [
                await read_batches(session, tmp_path, {"table": f"t{number}"}, columns=columns)
                for columns in (False, True)
            ]
            assert str(as_rows.schema.fields[1].type) == word, native
            assert [(type(row["c"]), row["c"]) for row in as_rows.records[:2]] == [
                (type(value), value),
                (type(None), None),
            ]
            assert store_batches([as_rows]) == store_batches([as_columns]), native


ARRAY_ITEMS = {
    "text": f"(ARRAY[{', '.join(format_literal(text, 'postgresql') for text in ODD_TEXTS)}, 'é,'])[1 + n % 10] || tail",
    "varchar(9)": "'v' || n",
    "bigint": "(random() - 0.5) * 1e19",
    "real": "CASE n % 9 WHEN 0 THEN '-Infinity' ELSE random() * 10 ^ (n % 60 - 30) END",
    "float8": "CASE n % 9 WHEN 0 THEN 'NaN' ELSE random() * 10 ^ (n % 600 - 300) END",
    "numeric(12,4)": "(random() - 0.5) * 1e6",
    "boolean": "n % 3 = 0",
    "uuid": "gen_random_uuid()",
    "date": "date '1900-01-01' + n * 99",
    "timestamp": "timestamp '2000-01-01' + random() * interval '9 years'",
    "timestamptz": "now() - random() * interval '9 years'",
}


@pytest.mark.slow
async def test_arrow_parses_arrays(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(arrow, "_build_nested_array")  # the way of single values
    tail = """(ARRAY['', '', '\\', '",'])[1 + n % 4]"""
    items = f"generate_series(id, id + id % 5 - 1) n, LATERAL (SELECT {tail} AS tail) tails"
    arrays = ", ".join(
        f"CASE WHEN id % 13 > 0 THEN ARRAY(SELECT CASE WHEN n % 7 > 0 THEN ({item})::{native} END FROM {items}) END"
        f"::{native}[] AS c{index}"
        for index, (native, item) in enumerate(ARRAY_ITEMS.items())
    )
    with open_session(request, "postgresql", Path()) as session:
        session.run(f"CREATE TABLE t AS SELECT id, {arrays} FROM generate_series(1, 200) id")
        session.run("ALTER TABLE t ADD PRIMARY KEY (id)")
        batches = await read_batches(session, Path(), {"table": "t"}, columns=True)
        expected = [repr(tuple(map(normalize_value, row))) for row in session.run("SELECT * FROM t ORDER BY id")]
    assert all(isinstance(batch.records, Columns) for batch in batches)
    assert store_batches(batches) == (expected, [])


@pytest.mark.parametrize("server", ["postgresql", "mariadb"])
async def test_wide_rows_make_small_batches(
    request: pytest.FixtureRequest, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first row of the first page is narrow, so the estimate is wrong and the statement must be cut off."""
    monkeypatch.setattr(scan, "PAGE_ROWS", 1000)
    monkeypatch.setattr(scan, "MAX_PAGE_BYTES", 20_000)
    monkeypatch.setattr("plugins.mysql.dialect.FETCH_ROWS", 4)
    with open_session(request, server, Path()) as session:
        session.run("CREATE TABLE t (id int PRIMARY KEY, c text)")
        session.run(
            f"INSERT INTO t VALUES {', '.join(f'({n}, repeat(chr(34), {n % 50 and 3000}))' for n in range(400))}"
        )
        batches = await read_batches(session, Path(), {"table": "t"}, columns=True)
    assert [(row["id"], len(row["c"])) for batch in batches for row in batch.records] == [
        (n, n % 50 and 3000) for n in range(400)
    ]
