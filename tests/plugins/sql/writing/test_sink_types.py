"""The types, keys and schema changes of the SQL sink. Plain SELECT and the catalogue are the oracles."""

import asyncio
import datetime as dt
import json
import os
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, Field, JsonText, Permanent, Schema, build_schema, parse_type
from plugins.postgresql import copy as postgresql_copy
from plugins.sql.writing.schema_manager import MAX_ALTER_ATTEMPTS, SchemaManager
from tests.plugins.generated_types import FLAT_TYPES, TYPES, generate_values
from tests.plugins.sql.writing.loader import Loader, commit_sink, db, pg, to_columns
from tests.plugins.sql.writing.warehouse import Warehouse, open_warehouse

__all__ = ["db", "pg"]


FIRST, LAST = dt.datetime.min, dt.datetime.max  # noqa: DTZ901
EVERY_TYPE: dict[str, tuple[list[Any], str, str, str]] = {
    "boolean": ([True, False], "boolean", "tinyint", "BOOLEAN"),
    "int8": ([-128, 127], "smallint", "tinyint", "INTEGER"),
    "uint16": ([0, 65535], "integer", "smallint unsigned", "INTEGER"),
    "int64": ([-(2**63), 2**63 - 1], "bigint", "bigint", "INTEGER"),
    "uint64": ([0, 2**64 - 1], "numeric(20,0)", "bigint unsigned", "DECIMAL_TEXT(20,0)"),
    "float32": ([0.5, -(2.0**17)], "real", "float", "REAL"),
    "float64": ([5e-324, 1.7976931348623157e308], "double precision", "double", "REAL"),
    "decimal(15,2)": ([Decimal("-0.01"), Decimal("9" * 13 + ".99")], "numeric(15,2)", "decimal(15,2)", "DECIMAL(15,2)"),
    "decimal(38,9)": ([Decimal("1E-9"), Decimal("9" * 29)], "numeric(38,9)", "decimal(38,9)", "DECIMAL_TEXT(38,9)"),
    "decimal": ([Decimal("1E-30"), Decimal("1E+30")], "numeric", "decimal(65,30)", "DECIMAL_TEXT"),
    "text": (["", '007\n"\\u0000\\.🙂'], "text", "longtext", "TEXT"),
    "text(3)": (["1.0", "🙂🙂🙂"], "character varying(3)", "varchar(3)", "TEXT"),
    "binary": ([b"", b"\0\xff'\\"], "bytea", "longblob", "BLOB"),
    "date": ([FIRST.date(), LAST.date()], "date", "date", "DATE"),
    "time": ([FIRST.time(), LAST.time()], "time without time zone", "time(6)", "TIME"),
    "datetime": ([FIRST, LAST], "timestamp without time zone", "datetime(6)", "DATETIME"),
    "timestamp": (
        [FIRST.replace(tzinfo=dt.UTC), dt.datetime(2040, 1, 1, 0, 0, 0, 1, dt.UTC)],
        *("timestamp with time zone", "datetime(6)", "TIMESTAMPTZ"),
    ),
    "duration": ([dt.timedelta(seconds=-1.5), dt.timedelta(hours=838)], "interval", "time(6)", "TEXT"),
    "uuid": ([uuid.UUID(int=0), uuid.UUID(int=2**128 - 1)], "uuid", "char(36)", "UUID"),
    "json": ([JsonText("null"), JsonText('"12"')], "jsonb", "json", "JSON_TEXT"),
    "list<int32>": ([[], [1, None]], "integer[]", "json", "JSON_TEXT"),
    "struct<a: text>": ([{"a": None}, {"a": "b"}], "jsonb", "json", "JSON_TEXT"),
}
"""A type -> its extreme values, and its column in PostgreSQL, MySQL and SQLite."""


def read_as(given_value: Any, stored: Any) -> Any:
    """Read what a driver returns as a value of the class that was given, with the standard library only."""
    match given_value, stored:
        case JsonText(), str():
            return stored
        case list() | dict(), str():
            return json.loads(stored)
        case Decimal() | uuid.UUID(), _:
            return type(given_value)(str(stored))
        case dt.date() | dt.time(), str():
            return type(given_value).fromisoformat(stored)
        case dt.datetime(), dt.datetime():
            return stored.replace(tzinfo=given_value.tzinfo)
        case dt.time(), dt.timedelta():
            return (FIRST + stored).time()
        case dt.timedelta(), str():
            hours, minutes, seconds = map(float, stored.lstrip("-").split(":"))
            return dt.timedelta(hours=hours, minutes=minutes, seconds=seconds) * (-1 if stored[0] == "-" else 1)
    return int(stored) if type(given_value) is int else stored


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["replace", "upsert"])
async def test_every_type_keeps_its_extreme_values(db: Loader, mode: str) -> None:
    names = {f"c{index}": word for index, word in enumerate(EVERY_TYPE)}
    schema = build_schema(("id",), id="int32", **names)
    rows = [{"id": n + 1, **{name: EVERY_TYPE[word][0][n] for name, word in names.items()}} for n in (0, 1)]
    rows.insert(0, {"id": 0, **dict.fromkeys(names)})
    for records in (rows, to_columns(rows, schema)):
        assert await db.load(records, schema, mode) == []
        stored = db.run_sql("SELECT * FROM t")
        assert stored[0] == (0, *[None] * len(names))
        for row, found in zip(rows[1:], stored[1:], strict=True):
            assert [*map(read_as, row.values(), found)] == [*row.values()]
        place, declared = {"postgresql": 1, "sqlite": 3}.get(db.server, 2), db.read_columns()
        assert declared.pop("id").endswith("!*")
        json_type = "longtext" if db.server == "mariadb" else "json"
        expected = {name: EVERY_TYPE[word][place] for name, word in names.items()}
        assert declared == {name: json_type if kind == "json" else kind for name, kind in expected.items()}
    assert db.told == []


async def test_special_values_are_stored_or_refused(db: Loader) -> None:
    odd = [("f", float("nan")), ("f", float("-inf")), ("n", Decimal("NaN")), ("d", "infinity"), ("d", "-0043-03-15")]
    odd += [("d", "0000-00-00"), ("s", "a\0b"), ("t", "24:00:00")]
    schema = build_schema(("id",), id="int32", f="float64", n="decimal(5,2)", d="date", s="text", t="time")
    letters = await db.load([{"id": n, name: value} for n, (name, value) in enumerate(odd)], schema)
    refused = {"postgresql": [6], "sqlite": [0]}.get(db.server, [0, 1, 2, 3, 4])
    assert sorted(letter["id"] for letter in letters) == refused
    text = "CHAR" if db.server.startswith("m") else "text"
    cast = ", ".join(f"CAST({name} AS {text})" for name in "fndt")
    stored = {row[0]: row[1] for row in db.run_sql(f"SELECT id, coalesce({cast}, s) AS v FROM t")}
    assert stored == {
        "postgresql": {0: "NaN", 1: "-Infinity", 2: "NaN", 3: "infinity", 4: "0044-03-15 BC", 5: None, 7: "24:00:00"},
        "sqlite": {1: "-Inf", 2: "NaN", **{n: odd[n][1] for n in range(3, 8)}},
    }.get(db.server, {5: "0000-00-00", 6: "a\0b", 7: "24:00:00.000000"})
    assert db.told == ["('d', 'a zero date was stored as null', 1)"] * (db.server == "postgresql")


NATIVE_COLUMNS = {
    "postgresql": {
        "char(5)": "'ab'", "inet": "'10.0.0.1/8'", "timestamptz(2)": "'infinity'", "json": """'{"a":  1.10}'""",
        "numeric": "'NaN'", "money": "'-1234.56'", "int[]": "'{{1,2},{3,NULL}}'", "bytea[]": r"ARRAY['\x00'::bytea]",
        "interval": "'1 mon -3 days 04:05'", "bit(3)": "'010'", "date": "'0044-03-15 BC'", "real": "1.1", "oid": "7",
        "jsonb[]": """ARRAY['[1]'::jsonb, 'null', NULL]""", "tstzrange": "'[2024-01-01,)'", "float8[]": "'{NaN,0.1}'",
    },
    "mysql": {
        "enum('a','it''s')": "'it''s'", "set('x','y')": "'y,x'", "mediumint unsigned": "7", "year": "2155",
        "bit(64)": "0x8000000000000001", "bit(1)": "1", "varchar(9) CHARACTER SET latin1": "'é'", "binary(3)": "0x01",
        "time(1)": "'-838:59:58.5'", "timestamp(3) NULL": "'2038-01-19 03:14:07.5'", "tinyint(1)": "7", "float": "1.1",
        "json": """'{"a": [1.5, null]}'""", "point": "ST_GeomFromText('POINT(1 2)')", "decimal(65,30)": "0.1",
    },
    "sqlite": {
        "": "x'00ff'", "INTEGER": "'many'", "VARCHAR(3)": "'longer'", "DATETIME": "'2024-01-31 10:00'", "BLOB": "x'01'",
        "NUMERIC": "1.5", "BOOLEAN": "1", "REAL": "9e999", "DECIMAL(10,2)": "0.125",
    },
}  # fmt: skip


@pytest.mark.costly
async def test_a_copy_within_one_system_is_exact(db: Loader) -> None:
    columns = NATIVE_COLUMNS.get(db.server, NATIVE_COLUMNS["mysql"])
    definition = ", ".join(f"c{index} {kind}" for index, kind in enumerate(columns))
    db.run_sql(
        f"CREATE TABLE t (a int NOT NULL, b varchar(9) NOT NULL, n int NOT NULL, {definition}, PRIMARY KEY (b, a)); "
        f"INSERT INTO t (a, b, n) VALUES (1, '', 0); INSERT INTO t VALUES (2, 'x', 0, {', '.join(columns.values())})"
    )
    select = "SELECT t::text FROM t" if db.server == "postgresql" else "SELECT * FROM t"
    expected = (db.read_columns(), db.run_sql(select))
    db.run_sql("ALTER TABLE t RENAME TO source")
    for _ in range(2):
        report = await db.warehouse.load_batches(source={"plugin": "sql", "url": db.warehouse.url, "table": "source"})
        assert (report.error, [letter.reason for one in db.warehouse.reports for letter in one.letters]) == ("", [])
        assert (db.read_columns(), db.run_sql(select)) == expected


async def test_a_forged_or_missing_declaration_gives_the_plain_type(db: Loader) -> None:
    system = "mysql" if db.server.startswith("m") else db.server
    forged = ["text, x int", "text primary key", "text default 'x'", "text); DROP TABLE t; --", "text references t"]
    forged += ["mood", "serial", "void"] * (db.server != "sqlite")
    fields = [Field(f"c{n}", parse_type("text"), native=(system, text)) for n, text in enumerate(forged)]
    assert await db.load([{field.name: "a" for field in fields}], Schema(tuple(fields))) == []
    assert {kind.lower().removeprefix("long") for kind in db.read_columns().values()} == {"text"}


async def test_distinct_keys_stay_distinct_and_wide_rows_fit(db: Loader) -> None:
    wide = {f"c{index}": "text(2000)" for index in range(20)}
    schema = build_schema(("id", "k", "b"), id="text", k="text(1000)", b="binary", **wide)
    rows = [{"id": key, "k": "é" * 200, "b": b"\0", "c0": "x" * 2000} for key in ("a", "A", "a ", "á")]
    assert await db.load(rows, schema) == []
    assert sorted(key for (key,) in db.run_sql("SELECT id FROM t")) == ["A", "a", "a ", "á"]
    assert {name for name, kind in db.read_columns().items() if kind.endswith("*")} == {"id", "k", "b"}


async def test_a_repeated_key_is_never_dropped_silently(db: Loader) -> None:
    schema = build_schema(("id",), id="int32", v="text")
    letters = await db.load([{"id": 1, "v": "a"}, {"id": 1, "v": "b"}], schema)
    assert len(letters) + len(db.run_sql("SELECT * FROM t")) == 2
    assert letters or "no primary key (id)" in db.told[0]
    await db.load([{"id": 1, "v": "a"}], schema)
    assert db.read_columns()["id"].endswith("*")


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["replace", "upsert", "append"])
@pytest.mark.campaign("*mysql8*")
async def test_columns_are_added_and_widened_and_other_changes_need_a_new_start(db: Loader, mode: str) -> None:
    await db.load([], build_schema(("id",), id="int32", rate="decimal(10,2)", zip="int32"), mode)
    db.run_sql("CREATE INDEX mine ON t (rate)")
    await db.load(
        [{"id": 1, "rate": "1.25"}], build_schema(("id",), id="int32", rate="decimal(10,2)", zip="int32"), mode
    )
    wider = build_schema(("id",), id="int64", rate="decimal(22,4)", zip="int32", day="date")
    assert await db.load([{"id": 2**40, "rate": "0.0049"}], wider, mode) == []
    stored = sorted(Decimal(str(rate)) for (rate,) in db.run_sql("SELECT rate FROM t"))
    assert stored == [Decimal("0.0049"), Decimal("1.25")][: 1 if mode == "replace" else 2]
    assert db.told[-2:] == [
        "column rate was widened from decimal(10,2) to decimal(22,4)",
        "column day was added as date",
    ]
    changed = build_schema(("id",), id="text(9)", rate="decimal(22,4)", zip="text")
    with pytest.raises(Permanent, match=r"is now text.*--full-refresh"):
        await db.load([{"id": "x", "zip": "01067"}], changed, mode)
    db.generation += 1
    assert await db.load([{"id": "x", "zip": "01067"}], changed, mode) == []
    assert db.run_sql("SELECT id, zip FROM t") == [("x", "01067")]
    assert db.read_columns()["id"].endswith("*") == (mode != "append")
    db.run_sql("DROP INDEX mine" + " ON t" * db.server.startswith("m"))


@pytest.mark.costly
async def test_a_changed_key_needs_a_new_start(db: Loader) -> None:
    rows = [{"id": 1, "k": 1}, {"id": 1, "k": 2}]
    await db.load(rows[:1], build_schema(("id",), id="int32", k="int32"))
    db.run_sql("CREATE VIEW w AS SELECT k FROM t")
    with pytest.raises(Permanent, match=r"the primary key is now \(id, k\)"):
        await db.load(rows, build_schema(("id", "k"), id="int32", k="int32"))
    db.generation += 1
    assert await db.load(rows, build_schema(("id", "k"), id="int32", k="int32")) == []
    assert [kind[-2:] for kind in db.read_columns().values()] == ["!*", "!*"]
    assert db.run_sql("SELECT * FROM w") == [(1,), (2,)]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "append"])
async def test_large_integers_are_not_rounded_when_a_fraction_arrives(db: Loader, mode: str) -> None:
    await db.load([{"id": 1, "n": 2**53 + 1}], Schema(), mode)
    assert await db.load([{"id": 2, "n": 0.5}], Schema(), mode) == []
    assert [Decimal(str(n)) for _, n in db.run_sql("SELECT id, n FROM t")] == [2**53 + 1, Decimal("0.5")]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "replace"])
async def test_a_shard_follows_the_changes_of_another(db: Loader, mode: str) -> None:
    """Binary integers in a column that has become a float would be stored as other numbers."""
    context: dict[str, Any] = {"mode": mode, "key": ("id",) * (mode == "upsert"), "replaces": mode == "replace"}
    slow, fast = [await db.open_sink(shard, **context) for shard in "ab"]
    schema = Schema(tuple(replace(field, inferred=True) for field in build_schema(id="int64", n="int64").fields))
    for position, sink, records in (
        (None, slow, to_columns([{"id": 1, "n": 1}], schema)),
        (None, fast, [{"id": 2, "n": 0.5, "more": True}]),
        (1, slow, to_columns([{"id": 3, "n": 3}], schema)),
    ):
        await sink.write(Batch("s", records, position, (position or 0) + 1, schema=schema))
        await sink.commit(position, Checkpoint((position or 0) + 1))
    await db.publish(slow, "a", "b")
    await asyncio.gather(slow.shutdown(), fast.shutdown())
    assert db.run_sql("SELECT id, n, more FROM t") == [(1, 1, None), (2, 0.5, True), (3, 3, None)]


async def test_a_column_that_the_user_has_changed_is_left_alone(pg: Loader) -> None:
    schema = build_schema(id="int32", n="float64")
    await pg.load([{"id": 1, "n": 0.5}], schema)
    pg.run_sql("ALTER TABLE t ALTER n TYPE numeric(3,1)")
    assert await pg.load([{"id": 1, "n": 0.5}, {"id": 2, "n": 0.25}], schema) == [{"id": 2, "n": 0.25}]
    assert pg.read_columns()["n"] == "numeric(3,1)"


@pytest.mark.slow
@pytest.mark.parametrize(
    "server", ["postgresql", pytest.param("postgresql without pgpq", marks=pytest.mark.slow), "mariadb", "sqlite"]
)
def test_columns_and_rows_give_the_same_table(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: str
) -> None:
    db = Loader(open_warehouse(request, tmp_path, server.split(maxsplit=1)[0]))
    if "pgpq" in server:
        monkeypatch.setattr(postgresql_copy, "_has_pgpq", lambda: False)

    @settings(
        max_examples=int(os.environ.get("SQL_CASES", "8")),
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(
        st.lists(FLAT_TYPES | FLAT_TYPES | TYPES, min_size=1, max_size=4),
        st.sampled_from(["replace", "upsert"]),
        st.data(),
    )
    def compare(kinds: list[Any], mode: str, data: st.DataObject) -> None:
        schema = Schema((Field("id", parse_type("int64")), *(Field(f"c{n}", kind) for n, kind in enumerate(kinds))))
        values = {field.name: generate_values(field.type) for field in schema.fields[1:]}
        rows = data.draw(st.lists(st.fixed_dictionaries({"id": st.integers(0, 30), **values}), min_size=1, max_size=6))
        results = []
        for records in (rows, to_columns(rows, schema)):
            db.table = f"t{db.runs}"
            asyncio.run(db.load([], schema, mode))
            letters = asyncio.run(db.load(records, schema, mode))
            stored = db.run_sql(f"SELECT {'t::text' if db.server == 'postgresql' else '*'} FROM {db.table} AS t")
            results.append((sorted(letter["id"] for letter in letters), stored))
        assert results[0] == results[1]

    compare()


SWAP_SCHEMA = build_schema(("id",), id="int32", v="text")
DEPENDENTS = [
    "CREATE VIEW w AS SELECT * FROM t",
    "CREATE INDEX ON t (v)",
    "GRANT SELECT ON t TO pg_monitor",
    "GRANT SELECT (v) ON t TO pg_monitor",
    "COMMENT ON COLUMN t.v IS 'mine'",
    "CREATE TABLE child (t int REFERENCES t)",
    "CREATE TABLE child () INHERITS (t)",
    "CREATE TABLE holder (rows t[])",
    "CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    "CREATE PUBLICATION p FOR ALL TABLES",
    "ALTER TABLE t ENABLE ROW LEVEL SECURITY",
    "ALTER TABLE t OWNER TO pg_monitor",
    "ALTER TABLE t ALTER v SET DEFAULT 'x'",
    "ALTER TABLE t ALTER v SET (n_distinct = 5)",
    "ALTER TABLE t ADD note text",
    "ALTER TABLE t SET (fillfactor = 50)",
]


async def test_a_table_is_swapped_only_if_nothing_depends_on_it(pg: Loader) -> None:
    for number, statement in enumerate(["SELECT 1", *DEPENDENTS]):
        pg.run_sql("DROP PUBLICATION IF EXISTS p; DROP SCHEMA IF EXISTS public, _collect CASCADE; CREATE SCHEMA public")
        await pg.load([{"id": 1, "v": "old"}], SWAP_SCHEMA)
        before = pg.run_sql(f"{statement}; SELECT 't'::regclass::oid")
        await pg.load([{"id": 2, "v": "new"}], SWAP_SCHEMA)
        assert (pg.run_sql("SELECT 't'::regclass::oid") == before) == bool(number), statement
        assert pg.run_sql("SELECT id, v FROM t") == [(2, "new")]
        assert pg.read_columns()["id"] == "integer!*"


@pytest.mark.parametrize("first_read", ["SELECT 1", "SELECT * FROM t"])
async def test_a_reader_with_a_snapshot_keeps_seeing_the_old_rows(pg: Loader, first_read: str) -> None:
    await pg.load([{"id": 1, "v": "old"}], SWAP_SCHEMA)
    reader = await asyncpg.connect(pg.warehouse.url)
    try:
        await reader.execute(f"BEGIN ISOLATION LEVEL {'READ COMMITTED' if '*' in first_read else 'REPEATABLE READ'}")
        await reader.execute(first_read)
        await pg.load([{"id": 2, "v": "new"}], SWAP_SCHEMA)
        assert await reader.fetchval("SELECT v FROM t") == ("new" if "*" in first_read else "old")
    finally:
        await reader.close()
    assert pg.run_sql("SELECT * FROM t") == [(2, "new")]


async def test_rows_of_an_unfinished_shard_are_not_swapped_in(pg: Loader) -> None:
    sinks = [await pg.open_sink(shard, mode="replace", replaces=True) for shard in "ab"]
    for number, sink in enumerate(sinks):
        await sink.write(Batch("s", [{"id": number}], None, 1, schema=SWAP_SCHEMA))
        await commit_sink(sink)
    for _ in range(2):
        await pg.publish(sinks[0], "a")
        assert pg.run_sql("SELECT id FROM t") == [(0,)]
    await asyncio.gather(*(sink.shutdown() for sink in sinks))


async def test_a_zero_date_in_a_required_column_costs_no_row(pg: Loader) -> None:
    schema = Schema((Field("day", parse_type("date"), nullable=False),))
    await pg.load([{"day": "2024-01-31"}], schema)
    assert await pg.load([{"day": "0000-00-00"}], schema) == []
    assert pg.run_sql("SELECT * FROM t") == [(None,)]


async def test_an_empty_stream_gets_its_table_without_a_commit(db: Loader) -> None:
    sink = await db.open_sink()
    await sink.write(Batch("s", [], None, None, schema=SWAP_SCHEMA))
    await db.publish(sink, "0")
    await sink.shutdown()
    assert {*db.read_columns()} == {"id", "v"}


async def test_sqlite_keeps_triggers_and_referring_rows_when_a_column_is_widened(tmp_path: Path) -> None:
    db = Loader(Warehouse(tmp_path, "sqlite"))
    await db.load([{"id": 1, 'a"b': 1}], Schema(), "upsert")
    db.run_sql(
        "CREATE TABLE child (t REFERENCES t ON DELETE CASCADE); INSERT INTO child VALUES (1); "
        "CREATE VIEW w AS SELECT id FROM t; "
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO child VALUES (NEW.id);END"
    )
    await db.load([{"id": 2, 'a"b': 0.5}], Schema(), "upsert")
    assert db.read_columns() == {"id": "INTEGER!*", 'a"b': "REAL"}
    assert db.run_sql("SELECT * FROM child") == db.run_sql("SELECT * FROM w") == [(1,), (2,)]


COERCED: dict[str, list[tuple[str, Any, Any]]] = {
    "postgresql": [
        ("timestamp(2)", "2024-01-01T10:00:00.12", "2024-01-01T10:00:00.123"),
        ("interval(0)", "PT1S", "PT1.5S"),
        ("interval day", "P1D", "P1DT2H"),
        ("name", "x" * 63, "x" * 64),
    ],
    "mysql": [
        ("datetime(4)", "2024-01-01T10:00:00.1234", "2024-01-01T10:00:00.12345"),
        ("double(8,2)", 1.01, 1.005),
        ("float(8,2)", 1.01, 1.005),
        ("char(3)", " a", "a "),
        ("year", 2024, 24),
        ("binary(2)", b"ab", b"a"),
        ("enum('a','b')", "b", "2"),
        ("set('a','b')", "a,b", "A"),
    ],
    "sqlite": [("STRING", "a", "007")],
}
"""Declarations, each with a value that it keeps and one that the database changes without an error."""


@pytest.mark.parametrize("mode", ["upsert", "replace"])
async def test_a_value_that_the_database_would_change_is_refused(db: Loader, mode: str) -> None:
    cases = COERCED.get(db.server, COERCED["mysql"])
    db.run_sql(f"CREATE TABLE t (id int PRIMARY KEY, {', '.join(f'c{n} {case[0]}' for n, case in enumerate(cases))})")
    kept = {"id": -1} | {f"c{n}": case[1] for n, case in enumerate(cases)}
    changed = [kept | {"id": n, f"c{n}": case[2]} for n, case in enumerate(cases)]
    assert await db.load([kept, *changed], Schema(), mode) == changed
    assert db.run_sql("SELECT id FROM t") == [(-1,)]


async def test_a_column_follows_a_declaration_that_holds_more(db: Loader) -> None:
    system = db.server if db.server in COERCED else "mysql"
    kind, *steps = {
        "postgresql": ("text", ("cidr", "10.0.0.0/8"), ("text", "10.1")),
        "mysql": ("binary", ("binary(2)", b"ab"), ("varbinary(9)", b"a")),
        "sqlite": ("text", ("CLOB", "a"), ("TEXT", "b")),
    }[system]
    for number, (declaration, value) in enumerate(steps):
        schema = Schema((Field("id", parse_type("int32")), Field("v", parse_type(kind), native=(system, declaration))))
        assert await db.load([{"id": number, "v": value}], schema, "upsert") == []
    assert db.run_sql("SELECT id, v FROM t") == [(number, value) for number, (_, value) in enumerate(steps)]


async def test_a_new_member_of_an_enum_is_added(mariadb: str, tmp_path: Path) -> None:
    db = Loader(Warehouse(tmp_path, "mariadb", mariadb))
    for number, members in enumerate(["'a'", "'a','b'", "'c'"]):
        column = Field("e", parse_type("text"), native=("mysql", f"enum({members})"))
        schema = Schema((Field("id", parse_type("int32")), column))
        assert await db.load([{"id": number, "e": members[-2]}], schema, "upsert") == []
    assert db.run_sql("SELECT e FROM t") == [("a",), ("b",), ("c",)]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "replace", "append"])
async def test_shards_that_change_a_table_at_once_lose_nothing(db: Loader, mode: str) -> None:
    rows = [{"id": n, "n": value, f"own{n}": n} for n, value in enumerate([1, 0.5, 2, 0.25])]
    context: dict[str, Any] = {"mode": mode, "key": ("id",) * (mode == "upsert"), "replaces": mode == "replace"}
    sinks = [await db.open_sink(str(n), **context) for n in range(len(rows))]
    for sink, row in zip(sinks, rows, strict=True):
        await sink.write(Batch("s", [row], None, 1))
    assert await asyncio.gather(*map(commit_sink, sinks)) == [[]] * len(rows)
    await db.publish(sinks[0], *"0123")
    await asyncio.gather(*(sink.shutdown() for sink in sinks))
    stored = db.run_sql("SELECT id, n, coalesce(own0, own1, own2, own3) AS own FROM t")
    assert stored == [tuple(row.values()) for row in rows]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "append"])
async def test_each_of_many_writers_gets_its_column(db: Loader, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another writer adds a column each time, just before this one, and more often than it has attempts."""
    db.run_sql("CREATE TABLE t (id bigint PRIMARY KEY)")
    rivals = [f"rival{number}" for number in range(2 * MAX_ALTER_ATTEMPTS)]
    change_table = SchemaManager.change_table

    async def lose_race(schemas: SchemaManager, name: str, *arguments: Any, **options: Any) -> bool:
        if name == "t" and rivals:
            rival = schemas._db.editor.choose_column(Field(rivals.pop(), parse_type("int64")))
            assert await change_table(schemas, name, await schemas.track_table(name), [rival])
            return False
        return await change_table(schemas, name, *arguments, **options)

    monkeypatch.setattr(SchemaManager, "change_table", lose_race)
    schema = build_schema((), id="int64", own="int64")
    assert await db.load([{"id": 1, "own": 7}], schema, mode) == []
    assert not rivals
    assert db.run_sql("SELECT id, own FROM t") == [(1, 7)]


@pytest.mark.costly
async def test_shards_that_stage_for_a_prepared_table_at_once_lose_nothing(db: Loader) -> None:
    db.run_sql("CREATE TABLE t (id bigint PRIMARY KEY)")
    sinks = [await db.open_sink(shard, mode="replace", replaces=True) for shard in "0123"]
    for number, sink in enumerate(sinks):
        await sink.write(Batch("s", [{"id": number}], None, 1))
    assert await asyncio.gather(*map(commit_sink, sinks)) == [[]] * len(sinks)
    await db.publish(sinks[0], *"0123")
    await asyncio.gather(*(sink.shutdown() for sink in sinks))
    assert db.run_sql("SELECT * FROM t") == [(0,), (1,), (2,), (3,)]


async def test_a_new_start_under_a_view_fails_only_if_the_old_types_do_not_fit(pg: Loader) -> None:
    await pg.load([{"id": 1}], build_schema(id="int64"))
    pg.run_sql("CREATE VIEW w AS SELECT id FROM t")
    pg.generation += 1
    await pg.load([{"id": 2}], build_schema(("id",), id="int32"))
    assert pg.read_columns() == {"id": "bigint!*"}
    assert "keeps its wider types" in pg.told[0]
    pg.generation += 1
    with pytest.raises(Permanent, match="drop the view"):
        await pg.load([{"id": "x"}], build_schema(("id",), id="text"))
    assert pg.run_sql("SELECT * FROM w") == [(2,)]


async def test_a_json_column_that_drops_a_repeated_key_says_so(db: Loader) -> None:
    texts = ['{"a": 1, "a": 2}', '[{"b": {"c:": 1, "c\\u003a": 2}}]', '{"a": {"a": "a:1"}}', "7"]
    schema = Schema((Field("id", parse_type("int32")), Field("doc", parse_type("json"))))
    assert await db.load([{"id": n, "doc": JsonText(text)} for n, text in enumerate(texts)], schema) == []
    stored = [str(doc) for _, doc in db.run_sql("SELECT id, doc FROM t")]
    dropped = sum(text.count("1") > doc.count("1") for text, doc in zip(texts, stored, strict=True))
    assert dropped == (2 if db.server in ("postgresql", "mysql8") else 0)
    notice = str(("doc", "a JSON object that repeats a key kept only one value of that key", dropped))
    assert [told for told in db.told if "repeats a key" in told] == [notice] * bool(dropped)
