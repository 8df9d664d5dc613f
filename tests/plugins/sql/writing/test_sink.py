"""Databases as a sink, on real servers. `test_sqlite_sink` has the cases of SQLite."""

from typing import Any

import pytest

from collect_node.plugin import (
    Batch,
    Checkpoint,
    Permanent,
    Record,
    RecordError,
    RecordsRefused,
    RunSummary,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import make_context
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.sql.writing.sink import SqlSink
from tests.plugins.databases import ScratchDatabase, base, mysql, postgres

__all__ = ["base", "mysql", "postgres"]

pytestmark = pytest.mark.core

R1, R2, R3 = "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"
KEYED: dict[str, Any] = {"mode": "upsert", "key": ("id",)}


async def write_run(
    base: ScratchDatabase, *batches: list[Record], run: str = R1, fields: dict[str, str] | None = None, **options: Any
) -> None:
    """Write the batches in a run of their own, each with a commit, and publish it."""
    names = ("mode", "key", "shard", "reports_deletes")
    context: dict[str, Any] = {name: options.pop(name) for name in names if name in options}
    chosen = SqlSink.Options(**{"url": base.url, "table": "t", **options})
    sink = SqlSink()
    await sink.initialize(make_context(chosen))
    try:
        position = (await sink.open(SinkContext(**{"task": "t", "run": run, "shard": "0", **context}))).position
        for end, records in enumerate(batches, (position or 0) + 1):
            await sink.write(Batch("s", records, position, end, schema=build_schema(**fields or {})))
            await sink.commit(position, Checkpoint(end))
            position = end
        await sink.publish(RunSummary(task="t", run=run, shards=("0",), records=len(batches[0]), replaces=True))
    finally:
        await sink.shutdown()


def read_column_types(base: ScratchDatabase, table: str = "t") -> dict[str, str]:
    schema = "table_schema = DATABASE()" if base.server.startswith("mysql") else "table_schema = 'public'"
    rows = base.fetch_rows(
        f"SELECT column_name AS name, data_type AS kind FROM information_schema.columns WHERE {schema} "
        f"AND table_name = '{table}' AND column_name NOT LIKE '%collect%'"
    )
    return {row["name"]: row["kind"] for row in rows}


async def test_columns_follow_the_values_and_grow(base: ScratchDatabase) -> None:
    await write_run(
        base,
        [{"id": 1, "n": 1, "none": None}, {"id": 2, "n": None, "flag": True}],
        [{"id": 3, "n": 2.5, "more": [1, {"a": None}], "none": None}],
        [{"id": 4, "n": "4", "none": "x"}],
        **KEYED,
    )
    text, number = ("longtext", "bigint") if base.server.startswith("mysql") else ("text", "bigint")
    assert {name: kind for name, kind in read_column_types(base).items() if name in ("id", "n", "none")} == {
        "id": number,
        "n": "double" if base.server.startswith("mysql") else "double precision",
        "none": text,
    }
    stored = {row["id"]: row for row in base.read_table("t")}
    assert [str(stored[id_]["n"]).removesuffix(".0") for id_ in (1, 2, 3, 4)] == ["1", "None", "2.5", "4"]
    assert str(stored[3]["more"]).replace(" ", "") == '[1,{"a":null}]'


@pytest.mark.parametrize("mode", [KEYED, {"mode": "append"}], ids=["upsert", "append"])
async def test_types_of_the_source_and_of_the_task(base: ScratchDatabase, mode: dict[str, Any]) -> None:
    row = {
        "id": "7",
        "at": "2024-01-05T10:00:00.5+02:00",
        "day": "2024-01-05",
        "price": "12.50",
        "raw": "AP8=",
        "data": {"a": 1},
        "late": "9999-12-31T00:00:00Z",
    }
    fields = {
        "at": "timestamp",
        "day": "date",
        "price": "text",
        "raw": "binary",
        "data": "json",
        "late": "timestamp",
    }
    await write_run(base, [row], fields=fields, types={"id": "integer", "price": "decimal(10,2)"}, **mode)
    [stored] = base.read_table("t")
    assert (stored["id"], str(stored["price"]), bytes(stored["raw"])) == (7, "12.50", b"\0\xff")
    assert str(stored["at"]).removesuffix("+00:00") == "2024-01-05 08:00:00.500000"
    assert (str(stored["day"]), str(stored["late"])[:10]) == ("2024-01-05", "9999-12-31")


async def test_one_odd_value_does_not_turn_a_column_into_text(base: ScratchDatabase) -> None:
    await write_run(base, [{"id": 1, "at": "2024-01-05"}], fields={"at": "date"}, **KEYED)
    for odd in ({"id": 2, "at": "hidden"}, {"id": "two"}):
        with pytest.raises(RecordsRefused, match="does not fit into"):
            await write_run(base, [odd], fields={"at": "date"}, run=R2, **KEYED)
    assert read_column_types(base) == {"id": "bigint", "at": "date"}


async def test_an_integer_column_of_the_sink_grows_beyond_64_bits(base: ScratchDatabase) -> None:
    await write_run(base, [{"id": 1, "n": 1}], [{"id": 2, "n": 2**64 - 1}], **KEYED)
    assert [(row["id"], int(row["n"])) for row in base.read_table("t")] == [(1, 1), (2, 2**64 - 1)]


async def test_text_fits_columns_with_types(base: ScratchDatabase) -> None:
    """A CSV file has text only. The database reads it as the types of its columns."""
    base.run("CREATE TABLE t (id int PRIMARY KEY, price decimal(5,2), at timestamp NULL)")
    await write_run(
        base, [{"id": "1", "price": "2.5", "at": "2024-01-05T10:00:00Z"}, {"id": "2", "price": None}], **KEYED
    )
    assert [(row["id"], str(row["price"])) for row in base.read_table("t")] == [(1, "2.50"), (2, "None")]
    assert set(read_column_types(base).values()) & {"text", "longtext"} == set()


@pytest.mark.parametrize("on_delete", ["keep", "delete", "soft_delete"])
async def test_rows_missing_from_the_source_follow_the_delete_option(base: ScratchDatabase, on_delete: str) -> None:
    base.run("CREATE TABLE t (id int PRIMARY KEY, v int)", "INSERT INTO t VALUES (9, 9)")
    await write_run(base, [{"id": 1, "v": 1}, {"id": 2, "v": 1}, {"id": 3, "v": 1}], on_delete=on_delete, **KEYED)
    await write_run(base, [{"id": 2, "v": 2}], on_delete=on_delete, run=R2, **KEYED)
    stored = {row["id"]: row.get("_deleted_at") is not None for row in base.read_table("t")}
    assert (
        stored
        == {
            "keep": {1: False, 2: False, 3: False, 9: False},
            "delete": {2: False, 9: False},
            "soft_delete": {1: True, 2: False, 3: True, 9: False},
        }[on_delete]
    )
    assert {*read_column_types(base)} == {"id", "v", *(["_deleted_at"] if on_delete == "soft_delete" else [])}
    await write_run(base, [{"id": 3, "v": 3}], on_delete=on_delete, run=R3, **KEYED)
    assert {row["id"]: row["v"] for row in base.read_table("t") if row.get("_deleted_at") is None}.get(3) == 3


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
async def test_delete_changes_follow_the_delete_option(base: ScratchDatabase, on_delete: str) -> None:
    rows = [{"id": 1, "v": "a", "_change": "read"}, {"id": 2, "v": "b", "_change": "read"}]
    await write_run(
        base,
        rows,
        [{"id": 1, "_change": "delete"}, {"id": 3, "_change": "delete"}],
        on_delete=on_delete,
        reports_deletes=True,
        **KEYED,
    )
    left = [(row["id"], row["v"]) for row in base.read_table("t") if row.get("_deleted_at") is None]
    assert left == [(2, "b")]
    assert len(base.read_table("t")) == (1 if on_delete == "delete" else 2)


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
@pytest.mark.parametrize(
    ("declaration", "value"),
    [
        ("bigint", "n"),
        ('text COLLATE "C"', "'k' || n"),
        ("char(8)", "n::text"),
        ("numeric(8, 2)", "n / 4.0"),
        ("uuid", "md5(n::text)::uuid"),
        ("timestamptz", "timestamptz '2026-01-01 00:00Z' + n * interval '1 h'"),
    ],
)
async def test_many_deletes_match_their_whole_key(
    postgres: ScratchDatabase, declaration: str, value: str, on_delete: str
) -> None:
    """PostgreSQL gets the keys as a list of values. They are more than one statement takes."""
    postgres.run(
        f"CREATE TABLE t (shop text, id {declaration}, n int, _deleted_at timestamptz, PRIMARY KEY (shop, id))",
        f"INSERT INTO t SELECT shop, {value}, n FROM generate_series(1, 700) n, unnest(ARRAY['a', 'b']) shop",
    )
    doomed = "(shop = 'a') = (n % 3 = 0)"
    keys = postgres.fetch_rows(f"SELECT shop, to_json(id) #>> '{{}}' AS id FROM t WHERE {doomed}")
    expected = postgres.fetch_rows(f"SELECT shop, n FROM t WHERE NOT {doomed} ORDER BY 1, 2")
    changes = [{**key, "_change": "delete"} for key in keys]
    await write_run(postgres, changes, on_delete=on_delete, reports_deletes=True, mode="upsert", key=("shop", "id"))
    assert postgres.fetch_rows("SELECT shop, n FROM t WHERE _deleted_at IS NULL ORDER BY 1, 2") == expected


async def test_each_stream_gets_its_own_table(base: ScratchDatabase) -> None:
    sink = SqlSink()
    await sink.initialize(make_context(SqlSink.Options(url=base.url, table="copy_{stream}")))
    await sink.open(SinkContext(task="t", run=R1, shard="0"))
    with pytest.raises(Permanent, match="the source has no table name to put into"):
        await sink.write(Batch("", [{"id": 1}], None, 1))
    for end, stream in enumerate(("a", "b", "a"), 1):
        await sink.write(Batch(stream, [{"id": end}], None, end))
    await sink.commit(None, Checkpoint(3))
    await sink.publish(RunSummary(task="t", run=R1, shards=("0",), records=3, replaces=True))
    await sink.shutdown()
    assert [row["id"] for row in base.read_table("copy_a")] == [1, 3]
    assert [row["id"] for row in base.read_table("copy_b")] == [2]


async def test_an_upsert_never_changes_another_row(mysql: ScratchDatabase, postgres: ScratchDatabase) -> None:
    """MySQL updates the row that has the same value in any unique index."""
    for database, message in (
        (mysql, "a row with another key has the same value"),
        (postgres, "duplicate key"),
    ):
        database.run("CREATE TABLE t (id int PRIMARY KEY, mail varchar(9) UNIQUE)", "INSERT INTO t VALUES (1, 'a')")
        with pytest.raises(RecordsRefused, match=message):
            await write_run(database, [{"id": 2, "mail": "a"}], **KEYED)
        assert database.read_table("t") == [{"id": 1, "mail": "a"}]


async def test_records_that_postgresql_cannot_hold_are_refused(postgres: ScratchDatabase) -> None:
    with pytest.raises(RecordError, match="holds a NUL character, which PostgreSQL cannot store"):
        await write_run(postgres, [{"id": 1, "v": "a"}, {"id": 2, "v": "a\0b"}])


@pytest.mark.parametrize("count", [1, 3000])
async def test_texts_arrive_as_they_are(base: ScratchDatabase, count: int) -> None:
    """Also what the way to the server could take for something else."""
    texts = ["", "NULL", r"\N", "a\\", "'", '"', "a,b", "x\r\ny\n", "\t", "%s", "é🙂", " a ", "{}", "\\'; --"]
    texts += ["null", r"C:\new\u0041", "\\\n", "\x01\b\f", "a\n\\.\nb", '\\"', "],["]
    rows = [
        {"id": number, "v": texts[number % len(texts)], "n": None if number % 2 else "x"} for number in range(count)
    ]
    await write_run(base, rows, **KEYED)
    assert sorted(base.read_table("t"), key=lambda row: row["id"]) == rows


async def test_an_infinite_number_does_not_become_null(postgres: ScratchDatabase) -> None:
    rows = [{"id": number, "v": value} for number, value in enumerate([1e-7, None, float("-inf"), 0.0])]
    await write_run(postgres, rows, **KEYED)
    assert sorted(postgres.read_table("t"), key=lambda row: row["id"]) == rows


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"table": "a\nb"}, r"table: 'a\nb' is not a valid"),
        ({"table": "t", "types": {"a": "int"}}, "types: a: 'int' is not a type"),
        *(
            ({"table": "t", "types": {"a": kind}}, f"types: a: {kind[:100]!r} is not a type")
            for kind in (
                "decimal(1,1) CHECK(f())",
                "text(1)--",
                "text(\N{FULLWIDTH DIGIT ONE})",
                "text()",
                "name",
                "",
            )
        ),
        ({"table": "t", "schema": "a\0"}, "schema: contains a control character"),
        ({"table": "t", "path": "shop.db"}, "path: cannot be used with url"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(SqlSink.Options, {"url": "mysql://u@h/d", **options})
    assert message in str(caught.value).replace("/", "", 1)
