"""Databases as a source, on real servers. `test_reading` has the cases of SQLite."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node._data.exact_json import JsonText
from collect_node.plugin import CollectContext, CollectError, CollectRequest, Permanent, Range, Record, Since
from collect_node.plugin.testing import make_context
from plugins.shared.network.net import NetworkRules
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.shared.reading import boundary
from plugins.sql.reading import scan, sizing
from plugins.sql.reading.source import SqlSource
from tests.plugins.databases import ScratchDatabase, base, mysql, postgres
from tests.plugins.sample_data import collect_run, make_request
from tests.support.waiting import NEVER, block_until

__all__ = ["base", "mysql", "postgres"]

pytestmark = pytest.mark.core


async def read_rows(base: ScratchDatabase, request: CollectRequest | None = None, **options: Any) -> list[Record]:
    chosen = SqlSource.Options(url=base.url, **options)
    return (await collect_run(SqlSource, chosen, Path(), request))[1]


def list_wrong_options(base: ScratchDatabase) -> dict[str, dict[str, Any]]:
    """Map the pattern of each expected error to the options that cause it."""
    other = base.url.replace(base.name, "nothing")
    return {
        "source-missing: .*check the database": {"url": other, "table": "t"},
        "source-missing: .*has no table 'town'; did you mean towns?": {"table": "town"},
        "source-missing: .*has no table 'x'; check the name; it has: Mixed, towns": {"table": "x"},
        "unreachable: .*it does not encrypt connections": {"table": "towns", "tls": "on"},
        "field: towns: has no field 'nam'; did you mean name?": {"table": "towns", "key": "nam"},
        "query: .*syntax error|error in your SQL syntax": {"query": "SELEC 1", "key": "id"},
        "query: .*syntax.*;": {"query": "SELECT 1 AS id; DROP TABLE towns", "key": "id"},
        "query: .*syntax": {"query": "DELETE FROM towns", "key": "id"},
    }


async def test_errors_name_the_remedy(base: ScratchDatabase) -> None:
    quote = '"{}"' if base.server.startswith("postgresql") else "`{}`"
    base.run(
        "CREATE TABLE towns (id int PRIMARY KEY, name varchar(9))",
        "INSERT INTO towns VALUES (1, NULL)",
        f"CREATE TABLE {quote.format('Mixed')} (id int)",
    )
    errors = {}
    for expected, options in list_wrong_options(base).items():
        source = SqlSource()
        await source.initialize(make_context(SqlSource.Options(**{"url": base.url, **options})))
        try:
            await source.plan(make_request())
        except CollectError as error:
            errors[expected] = f"{error.code}: {error}"
        await source.shutdown()
    for expected in list_wrong_options(base):
        with pytest.raises(CollectError, match=expected):
            raise CollectError(errors.get(expected, "no error"))


async def test_the_network_rules_hold(base: ScratchDatabase) -> None:
    source = SqlSource()
    context = make_context(SqlSource.Options(url=base.url, table="t"))
    await source.initialize(msgspec.structs.replace(context, network=NetworkRules()))
    with pytest.raises(Permanent, match=r"127\.0\.0\.1, which is loopback; to allow it, add"):
        await source.plan(make_request())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"table": "t"}, "url: is missing"),
        ({"url": "oracle://h/d", "table": "t"}, "url: must begin with duckdb:, mysql://, postgresql://"),
        ({"url": "mysql://u:secret@h/d", "table": "t"}, "password: is part of the URL"),
        ({"url": "mysql://h/d#x", "table": "t"}, "url: must have the form"),
        ({"url": "mysql://h:port/d", "table": "t"}, "url: must have the form"),
        ({"url": "mysql://h/d", "table": "t"}, "url: must name the user"),
        ({"url": "mysql://u@h/d", "table": "t", "query": "SELECT 1"}, "query: cannot be used with table or schema"),
        ({"url": "mysql://u@h/d", "schema": "*"}, "schema: can be * only for PostgreSQL and DuckDB"),
        (
            {"url": "mysql://u@h/d", "table": "t", "query": "SELECT 1", "key": "id"},
            "query: cannot be used with table",
        ),
        (
            {"url": "mysql://u@h/d", "table": "t", "password": "open"},
            "must name a secret, not contain its value",
        ),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(SqlSource.Options, options)
    assert message in str(caught.value).replace("/", "", 1)
    assert "u:secret" not in str(caught.value.problems)


MYSQL_TYPES = {
    "id bigint unsigned PRIMARY KEY": ("18446744073709551615", 18446744073709551615, "uint64"),
    "price decimal(10,2)": ("12.50", 12.5, "decimal(10,2)"),
    "exact decimal(30,20)": ("0.12345678901234567890", "0.12345678901234567890", "decimal(30,20)"),
    "whole decimal(18,0)": ("123456789012345678", 123456789012345678, "decimal(18,0)"),
    "real4 float": ("1.2345678", 1.2345678, "float32"),
    "real8 double": ("0.1", 0.1, "float64"),
    "local_at datetime(6)": ("'2024-01-05 10:00:00.123456'", "2024-01-05T10:00:00.123456", "datetime"),
    "never datetime": ("'0000-00-00'", "0000-00-00T00:00:00", "datetime(s)"),
    "at timestamp(3) NULL": ("'2024-01-05 10:00:00.120'", "2024-01-05T10:00:00.12Z", "timestamp(ms)"),
    "day date": ("'2024-01-05'", "2024-01-05", "date"),
    "took time(1)": ("'-25:06:17.5'", "-25:06:17.5", "time(ms)"),
    "y year": ("2024", 2024, "int16"),
    "flag boolean": ("TRUE", True, "boolean"),
    "bits bit(9)": ("300", 300, "uint64"),
    "raw blob": ("x'00ff'", "AP8=", "binary"),
    "name varchar(9) CHARACTER SET latin1": ("'é'", "é", "text(9)"),
    "letter enum('a','b')": ("'b'", "b", "text"),
    "data json": ("""'{"a": [1, null, "é"]}'""", JsonText('{"a": [1, null, "é"]}'), "json"),
    "empty int": ("NULL", None, "int32"),
}
POSTGRESQL_TYPES = {
    "id uuid PRIMARY KEY": (f"'{(uuid := '01234567-89ab-cdef-0123-456789abcdef')}'", uuid, "uuid"),
    "price numeric(10,2)": ("12.50", 12.5, "decimal(10,2)"),
    "exact numeric": ("0.12345678901234567890", "0.12345678901234567890", "decimal"),
    "real4 real": ("1.1", 1.1, "float32"),
    "real8 double precision": ("'-infinity'", "-inf", "float64"),
    "local_at timestamp": ("'2024-01-05 10:00:00.123456'", "2024-01-05T10:00:00.123456", "datetime"),
    "at timestamptz": ("'2024-01-05 10:00:00.12+05:30'", "2024-01-05T04:30:00.12Z", "timestamp"),
    "never timestamptz": ("'infinity'", "infinity", "timestamp"),
    "day date": ("'2024-01-05'", "2024-01-05", "date"),
    "took interval": ("'1 day 2 hours'", "P1DT2H", "interval"),
    "flag boolean": ("true", True, "boolean"),
    "raw bytea": (r"'\x00ff'", "AP8=", "binary"),
    "name char(3)": ("'é'", "é  ", "text(3)"),
    "data jsonb": ("""'{"a": [1, null, "é"]}'""", JsonText('{"a": [1, null, "é"]}'), "json"),
    "numbers int[]": ("'{1,NULL,3}'", [1, None, 3], "list<int32>"),
    "times timestamptz[]": ("'{2024-01-05 10:00+00}'", ["2024-01-05T10:00:00Z"], "list<timestamp>"),
    "address inet": ("'10.0.0.1/8'", "10.0.0.1/8", "text"),
    "empty int": ("NULL", None, "int32"),
}


@pytest.mark.parametrize(("server", "types"), [("mysql", MYSQL_TYPES), ("postgres", POSTGRESQL_TYPES)])
@pytest.mark.slow
async def test_values_lose_nothing(
    server: str, types: dict[str, tuple[str, Any, str]], request: pytest.FixtureRequest
) -> None:
    base = request.getfixturevalue(server)
    base.run(
        *(["SET sql_mode = ''"] if server == "mysql" else []),
        f"CREATE TABLE t ({', '.join(types)})",
        f"INSERT INTO t VALUES ({', '.join(literal for literal, _, _ in types.values())})",
    )
    names = [definition.partition(" ")[0] for definition in types]
    [record] = await read_rows(base, table="t")
    assert record == dict(zip(names, (value for _, value, _ in types.values()), strict=True))
    assert [type(value) for value in record.values()] == [type(value) for _, value, _ in types.values()]
    source = SqlSource()
    await source.initialize(make_context(SqlSource.Options(url=base.url, table="t")))
    [stream] = await source.discover()
    await source.shutdown()
    assert (stream.name, stream.schema.key) == ("t", ("id",))
    assert [(field.name, str(field.type)) for field in stream.schema.fields] == [
        *zip(names, (kind for _, _, kind in types.values()), strict=True)
    ]


@pytest.mark.parametrize("name", ['we"`ird; --', "select", "Mixed Case", "100 %s ? $1 :x", "ü.b"])
async def test_names_are_quoted(base: ScratchDatabase, name: str) -> None:
    quote = '"' if base.server.startswith("postgresql") else "`"
    quoted = f"{quote}{name.replace(quote, quote * 2)}{quote}"
    base.run(f"CREATE TABLE {quoted} ({quoted} int PRIMARY KEY)", f"INSERT INTO {quoted} VALUES (1), (2)")
    since = make_request(mode="incremental", since=Since(name, 1))
    assert await read_rows(base, table=name) == [{name: 1}, {name: 2}]
    assert await read_rows(base, since, table=name, key=name) == [{name: 2}]
    assert await read_rows(base, query=f"SELECT * FROM {quoted} -- '%s' ?", key=name) == [{name: 1}, {name: 2}]


@pytest.mark.parametrize(
    ("columns", "values"),
    [
        ("a int, b varchar(9), PRIMARY KEY (a, b)", [(a, b) for a in (1, 2, 3) for b in ("x", "y", "ö")]),
        ("a varchar(20) PRIMARY KEY, b int", [(f"k{number:02d}'", number) for number in range(30)]),
        ("a decimal(30,10) PRIMARY KEY, b int", [(f"{number}.0000000001", number) for number in range(9)]),
        (
            "a timestamp(6) NOT NULL, b int, UNIQUE (a)",
            [(f"2024-01-05 10:00:00.00000{n}", n) for n in range(9)],
        ),
        ("a int PRIMARY KEY, b int", [(number, number) for number in (-(2**31), -3, 0, 7, 2**31 - 1)]),
    ],
    ids=["composite", "text", "decimal", "time", "sparse"],
)
@pytest.mark.parametrize("count", [1, 4])
async def test_keys_cut_a_table_into_shards(
    base: ScratchDatabase, columns: str, values: list[tuple[Any, ...]], count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pages of two rows end everywhere, also between rows whose first columns are equal."""
    monkeypatch.setattr(sizing, "MIN_ROWS_TO_SHARD", 1)
    monkeypatch.setattr(scan, "PAGE_ROWS", 2)
    base.run(f"CREATE TABLE t ({columns})")
    for a, b in values:
        base.run(f"INSERT INTO t VALUES ('{str(a).replace(chr(39), chr(39) * 2)}', '{b}')")
    options = SqlSource.Options(url=base.url, table="t")
    plans, records, _ = await collect_run(SqlSource, options, Path(), make_request(hints={"shards": count}))
    assert len(records) == len(values)
    assert sorted(str(record["b"]) for record in records) == sorted(str(b) for _, b in values)
    assert (len(plans) > 1) == (count > 1)


async def test_a_query_without_a_unique_key_keeps_equal_rows_together(
    base: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "PAGE_ROWS", 3)
    base.run("CREATE TABLE t (id int PRIMARY KEY, team int)")
    base.run(f"INSERT INTO t VALUES {', '.join(f'({number}, {number % 3})' for number in range(40))}")
    records = await read_rows(base, query="SELECT team, id FROM t", key="team")
    assert sorted(record["id"] for record in records) == [*range(40)]


@pytest.mark.parametrize("index", [True, False])
async def test_more_nulls_than_a_run_can_note(
    base: ScratchDatabase, index: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without keys in the sinks they are set aside, by the first run too."""
    monkeypatch.setattr(boundary, "MAX_KEYS", 0)
    time = "datetime(6)" if base.server.startswith("mysql") else "timestamp"
    base.run(f"CREATE TABLE t (id int PRIMARY KEY, at {time})", *(["CREATE INDEX i ON t (at)"] if index else []))
    base.run("INSERT INTO t VALUES (1, '2024-01-05 10:00:00.000001'), (2, NULL), (3, '2024-01-05 10:00:00.000002')")
    options = SqlSource.Options(url=base.url, table="t")

    async def run(since: Since) -> tuple[list[int], list[int]]:
        _, records, rejected = await collect_run(
            SqlSource, options, Path(), make_request(mode="incremental", since=since)
        )
        return sorted(record["id"] for record in records), sorted(letter.raw["id"] for letter in rejected)

    cursor = "2024-01-05T10:00:00.000002"
    assert await run(Since("at")) == ([1, 3], [2])
    assert await run(Since("at", keyed=True)) == ([1, 2, 3], [])
    base.run("INSERT INTO t VALUES (4, '2024-01-05 10:00:00.000002'), (5, '2024-01-05 10:00:00.000003'), (6, NULL)")
    assert await run(Since("at", cursor)) == ([5], [2, 6])
    assert await run(Since("at", cursor, inclusive=True, keyed=True)) == ([2, 3, 4, 5, 6], [])


async def test_rows_that_change_during_a_run_are_left_to_the_next(base: ScratchDatabase) -> None:
    """Otherwise the cursor could pass a row that changed after it was read."""
    base.run(
        "CREATE TABLE t (id int PRIMARY KEY, version int NOT NULL)",
        "INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)",
    )
    source, request = SqlSource(), make_request(mode="incremental", since=Since("version"))
    await source.initialize(make_context(SqlSource.Options(url=base.url, table="t")))
    plans = await source.plan(request)
    base.run("UPDATE t SET version = 4 WHERE id = 1", "UPDATE t SET version = 5 WHERE id = 3")
    contexts = [CollectContext(request=request, shard=plan) for plan in plans]
    batches = [batch for context in contexts async for batch in source.collect(context)]
    await source.shutdown()
    assert [record["id"] for batch in batches for record in batch.records] == [2]
    assert [record["id"] for record in await read_rows(base, make_request(since=Since("version", 2)), table="t")] == [
        1,
        3,
    ]


@pytest.mark.parametrize(
    ("field", "bound", "message"),
    [
        (
            "id",
            "2024-01-01",
            "holds integer values; if these are seconds since 1970, write 1704067200 for this time",
        ),
        ("at", 5, "holds date values; 5 cannot be compared"),
    ],
)
async def test_a_range_of_another_kind_is_refused(base: ScratchDatabase, field: str, bound: Any, message: str) -> None:
    base.run("CREATE TABLE t (id int PRIMARY KEY, at date)")
    to = "2024-02-01" if isinstance(bound, str) else 9
    with pytest.raises(Permanent, match=message):
        await read_rows(base, make_request(mode="range", range=Range(field=field, from_=bound, to=to)), table="t")


async def test_all_tables_of_a_schema_are_read(base: ScratchDatabase) -> None:
    schema = base.name if base.server.startswith("mysql") else "public"
    for table in ("a", "Ü x", "audit_1"):
        quoted = f'"{table}"' if schema == "public" else f"`{table}`"
        base.run(
            f"CREATE TABLE {quoted} (id int PRIMARY KEY, at timestamp NULL)",
            f"INSERT INTO {quoted} (id) VALUES (1)",
        )
    options = SqlSource.Options(url=base.url, schema=schema, exclude=["audit_*"])
    source, request = SqlSource(), make_request()
    await source.initialize(make_context(options))
    by_stream = {}
    for plan in await source.plan(request):
        async for batch in source.collect(CollectContext(request=request, shard=plan)):
            by_stream[batch.stream] = batch.records
    assert by_stream == {"a": [{"id": 1, "at": None}], "Ü x": [{"id": 1, "at": None}]}
    await source.plan(make_request(mode="incremental", since=Since("at")))
    with pytest.raises(Permanent, match="the field 'id' is not a time, so one cursor cannot serve several tables"):
        await source.plan(make_request(mode="incremental", since=Since("id")))
    with pytest.raises(Permanent, match="a range of several tables cannot be recorded"):
        await source.plan(make_request(mode="range", range=Range(field="id", from_=1, to=2)))
    await source.shutdown()


async def test_a_source_cannot_write(base: ScratchDatabase) -> None:
    base.run("CREATE TABLE t (id int PRIMARY KEY)")
    if base.server.startswith("mysql"):
        base.run(
            "SET GLOBAL log_bin_trust_function_creators = 1",
            "CREATE FUNCTION f() RETURNS int MODIFIES SQL DATA BEGIN INSERT INTO t VALUES (1); RETURN 1; END",
        )
    else:
        base.run("CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (1) RETURNING 1'")
    with pytest.raises(Permanent, match="a source may only read"):
        await read_rows(base, query="SELECT f() AS id", key="id")
    assert base.read_table("t") == []


async def test_a_source_rolls_back_what_a_read_only_transaction_allows(postgres: ScratchDatabase) -> None:
    postgres.run("SELECT lo_from_bytea(4242, 'abc')")
    query = "SELECT 1 AS id, (SELECT count(lo_unlink(oid)) FROM pg_largeobject_metadata) AS n"
    with contextlib.suppress(Permanent):  # since version 16 the server refuses it
        await read_rows(postgres, query=query, key="id")
    assert len(postgres.read_table("pg_largeobject_metadata")) == 1


async def test_a_query_stays_in_a_read_only_transaction_after_a_page_was_cut(
    mysql: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cutting a page replaces the connection."""
    monkeypatch.setattr(scan, "MAX_PAGE_BYTES", 1000)
    mysql.run("CREATE TABLE t (id int, note text)", "INSERT INTO t SELECT seq, repeat('x', 100) FROM seq_1_to_30")
    records = await read_rows(mysql, query="SELECT id, note, 1 - @@in_transaction AS outside FROM t", key="id")
    assert [record["outside"] for record in records] == [0] * 30


async def test_a_cancelled_query_ends_on_the_server(base: ScratchDatabase) -> None:
    if base.server.startswith("mysql"):
        sleep = f"SELECT sleep({NEVER}) AS id"
        busy = (
            f"SELECT 1 FROM information_schema.processlist WHERE info LIKE '%sleep({NEVER})%' "
            "AND info NOT LIKE '%list%'"
        )
    else:
        sleep = f"SELECT 1 AS id FROM pg_sleep({NEVER})"
        busy = (
            f"SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND query LIKE '%pg_sleep({NEVER})%' "
            "AND pid <> pg_backend_pid()"
        )
    source = SqlSource()
    await source.initialize(make_context(SqlSource.Options(url=base.url, query=sleep, key="id")))
    task = asyncio.create_task(source.plan(make_request()))
    await asyncio.to_thread(block_until, lambda: bool(base.fetch_rows(busy)))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await source.shutdown()
    await asyncio.to_thread(block_until, lambda: not base.fetch_rows(busy))


async def test_large_values_end_a_page(base: ScratchDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rest of the page is not read into memory."""
    monkeypatch.setattr(scan, "MAX_PAGE_BYTES", 200_000)
    text = "longtext" if base.server.startswith("mysql") else "text"
    base.run(f"CREATE TABLE t (id int PRIMARY KEY, note {text})")
    base.run(f"INSERT INTO t VALUES {', '.join(f'({number}, repeat(0, 1000))' for number in range(2000))}".replace(
        "repeat(0,", "repeat('x',"))  # fmt: skip
    assert [record["id"] for record in await read_rows(base, table="t")] == [*range(2000)]
