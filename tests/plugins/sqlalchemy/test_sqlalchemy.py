"""The SQLAlchemy plugins on an embedded Firebird. Its own driver, without SQLAlchemy, is the judge."""
# ruff: noqa: DTZ001 -- Firebird 3 has no time zones

import contextlib
import datetime as dt
import itertools
import random
import socket
import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest
import sqlalchemy as sa
from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._data.exact_json import from_json, to_json
from collect_node._plugin.changes import ChangeStep
from collect_node._plugin.copies import ALL_ROWS, CopyContext, Repair, RowSelection
from collect_node._plugin.options import InvalidOption
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    JsonText,
    Permanent,
    RecordsRefused,
    Retryable,
    ShardPlan,
    Since,
    SinkContext,
    build_schema,
)
from collect_node.plugin.testing import FolderRoots, SinkTarget, check_failure, check_sink, check_source, make_context
from collect_node.schema.connections import ConnectionSpec
from node.execution.row_comparison.repair import repair_rows
from node.spec.connections import build_connection
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules
from plugins.sqlalchemy import tables
from plugins.sqlalchemy.reading import select_after
from plugins.sqlalchemy.sink import SqlAlchemySink
from plugins.sqlalchemy.source import SqlAlchemySource
from plugins.sqlalchemy.state import SinkTableState, define_tables
from tests.support.sqlalchemy_databases import URL, Database

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Cursor disposed:ResourceWarning"),  # SQLAlchemy leaves some to the driver
]


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    if not Path("/usr/sbin/firebird").exists():
        pytest.skip("Firebird is not installed")
    database = Database(tmp_path)
    yield database
    database.connection.close()


@pytest.mark.parametrize("mode", sorted(SqlAlchemySink.modes))
async def test_the_sink_meets_the_contract(db: Database, mode: str) -> None:
    def create_target(name: str) -> SinkTarget:
        table = name.replace("-", "_") + "_rows"
        options, key = SqlAlchemySink.Options(url=URL, table=table), ("id",) * (mode == "upsert")
        return SinkTarget(options=options, roots=db.roots, stored=lambda: db.read_table(table), mode=mode, key=key)

    await check_sink(SqlAlchemySink, create_target, seeds=2)


@pytest.mark.core
@pytest.mark.parametrize("key", [", PRIMARY KEY (name, price, id)", ""])
async def test_the_source_meets_the_contract(db: Database, key: str) -> None:
    columns = (
        "id int NOT NULL, name varchar(9) NOT NULL COLLATE UNICODE_CI, price numeric(18,4) NOT NULL, seen timestamp"
    )
    db.execute(f"CREATE TABLE t ({columns}{key})")
    chance = random.Random(1)
    for number in range(20):
        name, price = chance.choice(["a", "A", "ü", "b ", ""]), Decimal(10**18 - chance.randint(1, 3)).scaleb(-4)
        seen = dt.datetime(2024, 1, 1 + number, 0, 0, 0, 100) if number % 7 else None
        db.execute("INSERT INTO t VALUES (?, ?, ?, ?)", number, name, price, seen)
    options = SqlAlchemySource.Options(url=URL, table="t")
    for since, where in [
        (None, "true"),
        (Since("id", 11), "id > 11"),
        (Since("seen", "2024-01-17T00:00:00.0001Z", inclusive=True, keyed=True), "id >= 16 OR seen IS NULL"),
    ]:
        request = CollectRequest(task="a", run="1", mode="incremental" if since else "full", since=since)
        rows = await check_source(SqlAlchemySource, options, roots=db.roots, request=request, sizes=(6,))
        expected = db.execute(f"SELECT id, name, price FROM t WHERE {where} ORDER BY id")
        found = sorted((row["id"], row["name"], Decimal(row["price"])) for row in rows)
        assert found == [tuple(row.values()) for row in expected]


VALUES: dict[str, tuple[Any, Any]] = {
    "boolean": (False, False),
    "int8": (-128, -128),
    "int64": (-(2**63), -(2**63)),
    "uint64": (2**64 - 1, str(2**64 - 1)),
    "float32": (0.10000000149011612, 0.10000000149011612),
    "float64": (float("-inf"), float("-inf")),
    "number": (1.2345678901234567e-300, 1.2345678901234567e-300),
    "decimal(18,4)": (Decimal("-99999999999999.9999"), Decimal("-99999999999999.9999")),
    "decimal(38,1)": (Decimal("9" * 37 + ".5"), "9" * 37 + ".5"),
    "decimal": (Decimal("1E-30"), "0." + "0" * 29 + "1"),
    "text(3)": ("😀ü ", "😀ü "),
    "text": ("a\0'%s" * 9000, "a\0'%s" * 9000),
    "binary": (b"\0\xff", b"\0\xff"),
    "date": (dt.date(1, 1, 1), dt.date(1, 1, 1)),
    "time(ms)": (dt.time(23, 59, 59, 999000), dt.time(23, 59, 59, 999000)),
    "datetime(s)": (dt.datetime(9999, 12, 31, 1, 2, 3), dt.datetime(9999, 12, 31, 1, 2, 3)),
    "datetime": (dt.datetime(2024, 1, 1, 0, 0, 0, 1), "2024-01-01T00:00:00.000001"),
    "datetime(ns)": ("2024-01-01T00:00:00.000000001", "2024-01-01T00:00:00.000000001"),
    "timestamp": (dt.datetime(2024, 1, 1, tzinfo=dt.UTC), "2024-01-01T00:00:00Z"),
    "duration": (dt.timedelta(hours=838), "838:00:00"),
    "interval": ("P1M", "P1M"),
    "uuid": (uuid.UUID(int=1), str(uuid.UUID(int=1))),
    "json": (JsonText('{"a":null}'), '{"a":null}'),
    "list<date>": ([dt.date(2024, 1, 1), None], '["2024-01-01",null]'),
    "struct<a: binary>": ({"a": b"a"}, '{"a":"YQ=="}'),
}
"""Type -> a value, and what Firebird must hold."""
SCHEMA = build_schema(("id",), id="int64", **{f"c{number}": word for number, word in enumerate(VALUES)})


async def test_every_type_is_stored_exactly(db: Database) -> None:
    given, stored = ({f"c{n}": pair[side] for n, pair in enumerate(VALUES.values())} for side in (0, 1))
    rows = [{"id": 1} | given, {"id": 2} | dict.fromkeys(given)]
    for _ in range(2):
        await db.load(rows, SCHEMA, mode="upsert", key=["id"])
        assert db.read_table() == [{"id": 1} | stored, rows[1]]
    sink = await db.create_sink()
    assert [row async for batch in sink.read_copy(CopyContext(task="a"), ALL_ROWS) for row in batch.records] == rows
    await sink.shutdown()
    read = await check_source(
        SqlAlchemySource, SqlAlchemySource.Options(url=URL, table="t"), roots=db.roots, sizes=(9,)
    )
    assert [read[0][name] for name in ("c4", "c6", "c11", "c12")] == [stored["c4"], stored["c6"], stored["c11"], "AP8="]


@pytest.mark.parametrize("crash", ["", "_create_table", "write_chunks"])
async def test_columns_are_added_and_widened(db: Database, crash: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await db.load([{"id": 1, "Order": 1}])
    await db.load([{"id": 2, "Order": 2, "a b%": "x"}])
    if crash:
        original = getattr(tables.DestinationTable, crash)

        def die_afterwards(*arguments: Any, **named: Any) -> None:
            original(*arguments, **named)
            if not named:
                raise InterruptedError

        with monkeypatch.context() as patch, pytest.raises(InterruptedError):  # noqa: PT012
            patch.setattr(tables.DestinationTable, crash, die_afterwards)
            await db.load([{"id": 3, "Order": 0.5}])
    await db.load([{"id": 3, "Order": 0.5}])
    assert [tuple(row.values()) for row in db.read_table()] == [(1, 1, None), (2, 2, "x"), (3, 0.5, None)]
    await db.load([{"id": "new"}], generation=1)
    assert db.read_table() == [{"id": "new"}]
    assert db.execute('SELECT * FROM "_collect_chunks"') == []


async def test_a_column_is_added_beside_the_values_of_the_user(db: Database) -> None:
    db.execute("CREATE TABLE t (id BIGINT NOT NULL PRIMARY KEY, note VARCHAR(9))")
    await db.load([{"id": 1}], replaces=True)
    db.execute("UPDATE t SET note = 'mine'")
    assert await db.load([{"id": 1, "n": 2}], replaces=True) == []
    assert db.read_table() == [{"id": 1, "note": "mine", "n": 2}]


async def test_a_unique_index_applies_and_is_not_dropped(db: Database) -> None:
    await db.load([{"id": 1, "n": 1}])
    db.execute("CREATE UNIQUE INDEX own ON t (id)")
    assert await db.load([{"id": 1, "n": 2}, {"id": 2, "n": 2}]) == [{"id": 1, "n": 2}]
    with pytest.raises(Permanent, match="has not made"):
        await db.load([{"id": 3, "n": 0.5}])
    assert db.read_table() == [{"id": 1, "n": 1}, {"id": 2, "n": 2}]


async def test_a_table_with_a_key_is_widened(db: Database) -> None:
    for row in ({"id": 1, "b": "x", "n": 1}, {"id": 2, "b": "x", "n": 0.5}):
        await db.load([row], mode="upsert", key=["b", "id"])
    assert [row["n"] for row in db.read_table()] == [1, 0.5]


async def test_an_upsert_deletes_and_notices_losses(db: Database) -> None:
    upsert: dict[str, Any] = {"mode": "upsert", "key": ["a", "b"], "replaces": True}
    rows = [{"a": number, "b": "x", "n": 1} for number in range(300)]
    await db.load(rows, **upsert)
    await db.load([rows[0] | {"n": 2}, rows[0] | {"n": 3}], **upsert)
    assert db.read_table() == [rows[0] | {"n": 3}, *rows[1:]]
    await db.load(rows[:2], on_delete="delete", **upsert)
    assert db.read_table() == rows[:2]
    db.execute("DELETE FROM t WHERE a = 0")
    sink = await db.create_sink()
    assert await sink.verify_published("a", accept=False) == "table 't' has 1 rows instead of 2"
    await sink.shutdown()


async def test_a_foreign_table_keeps_its_rows_and_types(db: Database) -> None:
    db.execute("CREATE TABLE t (id int, seen timestamp)")
    db.execute("INSERT INTO t (id) VALUES (1)")
    with pytest.raises(Permanent, match="has not written"):
        await db.load([{"id": 2}], mode="replace", replaces=True)
    with pytest.raises(RecordsRefused, match="100 microseconds"):
        await db.load([{"id": 2, "seen": "2024-01-01T00:00:00.000001"}])
    await db.load([{"ID": 2}])
    assert [row["id"] for row in db.read_table()] == [1, 2]


@pytest.mark.parametrize("mode", sorted(SqlAlchemySink.modes))
async def test_rows_that_break_a_constraint_become_dead_letters(db: Database, mode: str) -> None:
    db.execute("CREATE TABLE parent (id int PRIMARY KEY)")
    db.execute("INSERT INTO parent VALUES (1)")
    db.execute("CREATE TABLE t (id int PRIMARY KEY, n smallint CHECK (n > 0), u int UNIQUE, p int REFERENCES parent)")
    context: dict[str, Any] = {"mode": mode, "key": ["id"] * (mode == "upsert"), "replaces": mode == "replace"}
    rows = [{"id": number, "n": 1, "u": number, "p": 1} for number in range(40)]
    for number, fault in {0: {"n": 0}, 7: {"u": 6}, 8: {"p": 2}, 39: {"n": 2**20}}.items():
        rows[number] |= fault
    bad = [rows[number] for number in (0, 7, 8, 39)]
    good = [row for row in rows if row not in bad]
    assert (await db.load(rows, **context), db.read_table()) == (bad, good)
    assert (await db.load(rows, **context), db.read_table()) == (rows if mode == "append" else bad, good)


@pytest.mark.parametrize("mode", ["upsert", "replace"])
async def test_a_copy_is_repaired(db: Database, mode: str) -> None:
    schema = build_schema(("id", "day"), id="int64", day="timestamp", n="int64")
    rows = [{"id": n, "day": dt.datetime(2024, 1, 1, tzinfo=dt.UTC), "n": n} for n in range(5)]
    await db.load(rows, schema, mode=mode, key=[*schema.key] * (mode == "upsert"), replaces=True)
    before, copy = db.read_table(), CopyContext(task="a", key=schema.key, mode=mode)
    for damage in ("DELETE FROM t WHERE id = 0", "UPDATE t SET n = 7 WHERE id = 1", "UPDATE t SET id = 9 WHERE id = 2"):
        db.execute(damage)

    async def read_source(_: RowSelection) -> AsyncIterator[Batch]:
        yield Batch("", rows, None, None, schema=schema)

    sink, keys = await db.create_sink(on_delete="delete"), [[n, "2024-01-01T00:00:00Z"] for n in (0, 1, 2, 3, 9)]
    outdated = Repair(rows=Batch("", [], None, None), deleted=keys, selection=RowSelection(keys=keys), digest=0)
    assert not await sink.repair_copy(copy, outdated)
    assert len(await repair_rows(sink, copy, keys, read_source)) == 4
    assert (db.read_table(), await sink.verify_published("a", accept=False)) == (before, "")
    await sink.shutdown()


@pytest.mark.parametrize("lag", [0, 3])
@pytest.mark.parametrize(
    ("key", "kind"), [("PRIMARY KEY", "timestamp"), ("", "timestamp"), ("", "int"), ("PRIMARY KEY", "numeric(9, 2)")]
)
async def test_each_row_is_collected_once_without_a_key_in_the_sink(
    db: Database, key: str, kind: str, lag: int
) -> None:
    db.execute(f"CREATE TABLE t (id int {key}, seen {kind})")
    chance, ids, state, cursor, now = random.Random(lag), itertools.count(1000, -2), dict[str, Any](), None, 10
    collected = list[int]()
    for run in range(8):
        late = now - lag
        now += chance.choice([0, 0, 1, 5])
        for at in [now, *chance.choices([None, late, now, chance.randint(late, now), 10**9], k=chance.randint(0, 5))]:
            seen: Any = at and dt.datetime(2024, 1, 1, 0, 0, 0, 100) + dt.timedelta(seconds=at * 200 if at > 99 else at)
            seen = seen if kind == "timestamp" else None if at == 10**9 else at
            db.execute("INSERT INTO t VALUES (?, ?)", next(ids) if key else chance.randint(1, 2), seen)
        since = Since("seen", cursor, lag=lag)
        request = CollectRequest(task="a", run=str(run), mode="incremental", since=since, source_state=state)
        source = SqlAlchemySource()
        await source.initialize(make_context(SqlAlchemySource.Options(url=URL, table="t"), roots=db.roots))
        [shard] = from_json(to_json(await source.plan(request)))
        async for batch in source.collect(CollectContext(request=request, shard=msgspec.convert(shard, ShardPlan))):
            collected, cursor = collected + [row["id"] for row in batch.records], batch.max_cursor or cursor
        state = from_json(to_json(state | source.source_state))
        await source.shutdown()
        assert sorted(collected) == [row["id"] for row in db.read_table()]


@pytest.mark.parametrize("keyed", [True, False])
async def test_a_row_from_the_future_hides_nothing(db: Database, keyed: bool) -> None:
    """The column has no zone, so the row is further ahead than any local time. The clock passes it."""
    db.execute("CREATE TABLE t (id int PRIMARY KEY, seen timestamp)")
    now = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
    db.execute("INSERT INTO t VALUES (0, ?)", dt.datetime(2024, 1, 2))
    state: dict[str, Any] = {}
    cursor = None
    collected = list[int]()
    for run in range(1, 6):
        db.execute("INSERT INTO t VALUES (?, ?)", run, now.replace(tzinfo=None))
        since = Since("seen", cursor, inclusive=keyed, keyed=keyed)
        request = CollectRequest(task="a", run=str(run), mode="incremental", since=since, source_state=state)
        source = SqlAlchemySource()
        context = make_context(SqlAlchemySource.Options(url=URL, table="t"), roots=db.roots)
        await source.initialize(msgspec.structs.replace(context, clock=now.timestamp))
        [shard] = await source.plan(request)
        async for batch in source.collect(CollectContext(request=request, shard=shard)):
            collected += [row["id"] for row in batch.records]
            cursor = ordering.advance_cursor(cursor, [batch.max_cursor])
        state |= source.source_state
        await source.shutdown()
        assert sorted(set(collected) if keyed else collected) == list(range(run + 1))
        now += dt.timedelta(hours=4 if run < 3 else 30)


async def test_another_driver_stores_every_type(tmp_path: Path) -> None:
    rows = [{"id": 1} | {f"c{n}": pair[0] for n, pair in enumerate(VALUES.values())} | {"c5": 0.1}]
    with contextlib.closing(sqlite3.connect(tmp_path / "a.db")) as lite:
        lite.execute("CREATE TABLE _collect_positions (task text)")  # of the plugin sql
    options = SqlAlchemySink.Options(url="sqlite+pysqlite:///a.db", table="t")
    await (sink := SqlAlchemySink()).initialize(make_context(options, roots=FolderRoots(tmp_path)))
    await sink.open(SinkContext(task="a", run="1", shard="0", mode="upsert", key=["id"]))
    await sink.write(Batch("", rows, None, 1, schema=SCHEMA))
    await sink.commit(None, Checkpoint(1))
    assert [row async for batch in sink.read_copy(CopyContext(task="a"), ALL_ROWS) for row in batch.records] == rows
    await sink.shutdown()


async def test_another_driver_keeps_digits_or_stops(tmp_path: Path) -> None:
    with contextlib.closing(sqlite3.connect(tmp_path / "a.db")) as lite:
        lite.execute("CREATE TABLE t (n numeric(9, 2), seen datetime, j json)")
        lite.executescript("INSERT INTO t VALUES (1.123456789012345, '2024-01-01 00:00:00.123456000', '\"1\"')")
    source, told = SqlAlchemySource(), list[str]()
    options = SqlAlchemySource.Options(url="sqlite+pysqlite:///a.db", table="t")
    await source.initialize(replace(make_context(options, roots=FolderRoots(tmp_path)), warn=told.append))
    context = CollectContext(request=CollectRequest(task="a", run="1", mode="full"), shard=ShardPlan(key="0"))
    rows = [(row["n"], row["j"]) async for batch in source.collect(context) for row in batch.records]
    assert rows == [(Decimal("1.123456789012345"), "1")]
    assert not told

    with contextlib.closing(sqlite3.connect(tmp_path / "a.db")) as lite:
        lite.executescript("UPDATE t SET seen = '2024-01-01 00:00:00.123456009'")
    with pytest.raises(Permanent, match=r"further digits in 'seen'.*lost-digits"):
        await anext(source.collect(context))
    await source.shutdown()


@pytest.mark.parametrize(
    ("create", "remove"),
    [
        ("GRANT SELECT ON t TO reader", "REVOKE SELECT ON t FROM reader"),
        ("CREATE TRIGGER stamp FOR t BEFORE INSERT AS BEGIN END", "DROP TRIGGER stamp"),
    ],
)
async def test_a_table_is_not_created_again_without_its_definitions(db: Database, create: str, remove: str) -> None:
    await db.load([{"n": "a"}], build_schema(n="text(1)"))
    db.execute(create)
    for _ in range(2):
        with pytest.raises(Permanent, match="lost-definitions"):
            await db.load([{"n": "bb"}], build_schema(n="text(200)"))
    assert db.read_table() == [{"n": "a"}]
    db.execute(remove)
    await db.load([{"n": "bb"}], build_schema(n="text(200)"))
    assert db.read_table() == [{"n": "a"}, {"n": "bb"}]


async def test_a_mirror_follows_loads_and_changes(db: Database) -> None:
    sink, schema = await db.create_sink(table="{stream}"), build_schema(("id",), id="int32", n="int32", _change="text")
    await sink.open(SinkContext(task="a", run="1", shard="0", mode="upsert", changes=True))
    script: list[tuple[ChangeStep, list[tuple[str, int, int]], list[tuple[int, int]]]] = [
        (ChangeStep(action="begin", load="x"), [], []),
        (ChangeStep(load="x"), [("read", 1, 1), ("read", 2, 2)], []),
        (ChangeStep(action="swap", load="x"), [], [(1, 1), (2, 2)]),
        (ChangeStep(), [("delete", 1, 1), ("insert", 3, 1), ("update", 2, 5)], [(2, 5), (3, 1)]),
        (ChangeStep(action="truncate"), [], []),
    ]
    for number, (step, changes, expected) in enumerate(script):
        rows = [dict(zip(("_change", "id", "n"), change, strict=True)) for change in changes]
        await sink.write(Batch("t", rows, number or None, number + 1, schema=schema, change=step))
        await sink.commit(number or None, Checkpoint(number + 1))
        assert [tuple(row.values()) for row in db.read_table()] == expected
    await sink.shutdown()


@pytest.mark.parametrize("system", ["mssql", "oracle"])
def test_the_statements_compile_for_other_databases(system: str) -> None:
    dialect = sa.make_url(f"{system}://").get_dialect()()
    table = tables.define_table(dialect, "s", "t", SinkTableState([*SCHEMA.fields], ["id", "c10"]))
    for created in (table, *define_tables("s")):
        assert "IDENTITY" not in str(sa.schema.CreateTable(created).compile(dialect=dialect))
    key = [*table.primary_key]
    for where in (select_after(key, [1, "a"]), tables.match_keys(key, [(1, "a")])):
        assert "(s.t.id, " not in str(sa.select(table).where(where).compile(dialect=dialect))


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ("oracle+oracledb://u@127.0.0.1/x", "pip install oracledb"),
        ("db2+ibm_db://u@127.0.0.1/x", "pip install ibm-db-sa"),
        ("firebird+firebird://u@/../x.fdb", "out of its root"),
        ("firebird+firebird://u@/x.fdb?fb_client_library=x.so", "not allowed"),
        ("mssql+pyodbc://u@h/x?driver=/x.so", "not allowed"),
        ("oracle+oracledb://u@h/(HOST=other)", "must not contain"),
    ],
)
async def test_a_wrong_url_is_explained(url: str, text: str, tmp_path: Path) -> None:
    options = SqlAlchemySource.Options(url=url, table="t")
    assert text in str(await check_failure(SqlAlchemySource, options, roots=FolderRoots(tmp_path)))


@pytest.mark.parametrize("query", ["token=", "a=1&X-Api-Key=", "auth=u:", "odbc_connect=UID%3Du%3BAccessToken%3D"])
def test_a_credential_in_the_url_is_refused_in_a_connection_and_a_task(query: str) -> None:
    url = f"mssql+pyodbc://u@h/x?{query}hunter2"
    with pytest.raises(InvalidOption, match="has the credential") as refused:
        build_connection("erp", "default", ConnectionSpec(url=url), Registry.from_entry_points(), granted=True)
    assert "hunter2" not in str(refused.value)
    for plugin in (SqlAlchemySource, SqlAlchemySink):
        with pytest.raises(InvalidOption, match="has the credential"):
            plugin.Options(url=url, table="t")


@pytest.mark.parametrize("query", ["Authentication=ActiveDirectoryMsi", "request_mfa_token=true", "private_key_file=k"])
def test_a_parameter_that_only_chooses_how_to_sign_in_is_no_credential(query: str) -> None:
    SqlAlchemySource.Options(url=f"mssql+pyodbc://u@h/x?{query}&role=token", table="t")


@pytest.mark.parametrize(("isolated", "code"), [(True, "permission"), (False, "network")])
async def test_the_rules_of_the_node_apply(isolated: bool, code: str) -> None:
    context = make_context(SqlAlchemySource.Options(url="firebird+firebird://u@169.254.169.254/x"))
    await (source := SqlAlchemySource()).initialize(replace(context, isolated=isolated, network=NetworkRules([])))
    with pytest.raises(Permanent) as refused:
        await source.check_connection()
    await source.shutdown()
    assert refused.value.code == code


async def test_a_silent_server_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.sqlalchemy.connection.CONNECT_TIMEOUT", 0.2)
    source = SqlAlchemySource()
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"firebird+firebird://u@127.0.0.1:{server.getsockname()[1]}/x"
        context = make_context(SqlAlchemySource.Options(url=url))
        await source.initialize(replace(context, network=NetworkRules(["127.0.0.0/8"])))
        with pytest.raises(Retryable, match="no answer within"):
            await source.check_connection()
    await source.shutdown()
