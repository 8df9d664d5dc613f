"""The rows in the binary log of real servers, against a SELECT of the same rows."""

import asyncio
import contextlib
import os
import random
import tracemalloc
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest

from collect_node.plugin import Permanent, Record, Retryable
from plugins.mysql import binlog_stream
from plugins.mysql.binlog_events import (
    HEADER,
    BinlogEvent,
    EventParser,
    Gtid,
    OtherEvent,
    Query,
    Rotate,
    Rows,
    XaPrepare,
)
from plugins.mysql.binlog_rows import ImageDecoder, TableMismatch, read_layout
from plugins.mysql.binlog_stream import BinlogStream
from plugins.mysql.dialect import Mysql
from plugins.sql.database import Column
from plugins.sql.url import ConnectionSettings, parse_database_url
from tests.plugins.databases import ScratchDatabase
from tests.plugins.mysql.binlog_data import SEED, list_types

pytestmark = pytest.mark.slow


class Server:
    """A session on a database of its own, and the log since `mark_start`."""

    def __init__(self, db: Mysql, url: str) -> None:
        self.db, self.url, self.is_mariadb = db, url, "MariaDB" in db.connection.server_version
        self.start: tuple[str, int] = ("", 0)
        self.restore: list[str] = []

    async def run(self, *statements: str) -> None:
        for statement in statements:
            await self.db.execute(statement)

    async def set_global(self, name: str, value: object) -> None:
        [[before]] = await self.db.fetch_rows(f"SELECT @@GLOBAL.{name}")
        self.restore.insert(0, f"SET GLOBAL {name} = {before!r}")
        await self.run(f"SET GLOBAL {name} = {value!r}")

    async def find_end(self) -> tuple[str, int]:
        [[file, offset, *_]] = await self.db.fetch_rows(f"SHOW {'MASTER' if self.is_mariadb else 'BINARY LOG'} STATUS")
        return file, int(offset)

    async def mark_start(self) -> None:
        self.start = await self.find_end()

    async def open_stream(self, gtids: str | None = None) -> BinlogStream:
        db, (file, offset) = await connect_mysql(self.url), self.start
        return await BinlogStream.open(db, file=file, offset=offset, gtids=gtids, timeout=60)

    async def stream_events(self, gtids: str | None = None) -> AsyncIterator[BinlogEvent]:
        end, stream, place = await self.find_end(), await self.open_stream(gtids), ("", 0)
        try:
            while True:
                events, _ = await stream.read_events(0 if place >= end else 5)
                if place >= end and not events:
                    return
                for event in events:
                    place = (event.file if isinstance(event, Rotate) else place[0], event.end)
                    yield event
        finally:
            await stream.close()

    async def describe_columns(self) -> list[Column]:
        table = await self.db.catalog.describe_table(None, "t")
        assert table is not None
        return [self.db.reader.make_exact(column, print, typed=False) for column in table.columns.values()]

    async def replay_log(self) -> dict[int, Record]:
        """Apply the changes of the table `t`. Each old row must be as the log has left it."""
        layout, columns, rows = await read_layout(self.db, None, "t"), await self.describe_columns(), dict[int, Any]()
        for event in [event async for event in self.stream_events()]:
            if isinstance(event, Rows) and event.table.table == "t":
                for before, after in ImageDecoder(event.table, layout, columns).decode_rows(event):
                    old = rows.pop(before["id"]) if before else {}
                    assert {name: old[name] for name in before or ()} == (before or {})
                    rows |= {(old | after)["id"]: old | after} if after else {}
        return rows

    async def assert_log_equals_table(self) -> None:
        columns, logged = await self.describe_columns(), await self.replay_log()
        selected = await self.db.fetch_rows(f"SELECT {', '.join(column.select for column in columns)} FROM t")
        assert sorted(logged) == sorted(row[0] for row in selected) != []
        wrong = {}
        for row in selected:
            for column, value in zip(columns, row, strict=True):
                expected = column.to_json(value) if column.to_json and value is not None else value
                if repr(found := logged[row[0]][column.name]) != repr(expected):
                    wrong[column.declaration[:60]] = find_difference(repr(found), repr(expected))
        assert not wrong, f"seed {SEED}: {wrong}"


def find_difference(*texts: str) -> list[str]:
    start = max(0, len(os.path.commonprefix(texts)) - 40)  # noqa: RUF071 -- they are not paths
    return [text[start : start + 80] for text in texts]


async def connect_mysql(url: str) -> Mysql:
    return await Mysql(ConnectionSettings(url=parse_database_url(url))).connect()


@pytest.fixture(params=["mariadb", "mysql8", "mysql9"])
def url(request: pytest.FixtureRequest) -> str:
    return ScratchDatabase(request.getfixturevalue(request.param)).url


@pytest.fixture
async def server(url: str) -> AsyncIterator[Server]:
    server = Server(await connect_mysql(url), url)
    await server.run("ALTER DATABASE CHARACTER SET utf8mb4", "SET sql_mode = 'ALLOW_INVALID_DATES'")
    await server.mark_start()
    yield server
    await server.run(*server.restore)
    await server.db.close()


only_mysql = pytest.mark.parametrize("url", ["mysql8", "mysql9"], indirect=True)
only_mariadb = pytest.mark.parametrize("url", ["mariadb"], indirect=True)


@pytest.mark.parametrize("setting", ["default", "metadata", "compressed", "minimal"])
async def test_each_value_equals_that_of_a_select(server: Server, setting: str) -> None:
    if setting == "metadata":
        await server.set_global("binlog_row_metadata", "FULL")
        await server.set_global("binlog_checksum", "NONE")
        await server.run("SET default_storage_engine = MyISAM")
    elif setting == "minimal":
        await server.run("SET binlog_row_image = 'MINIMAL', sql_mode = 'ALLOW_INVALID_DATES,PAD_CHAR_TO_FULL_LENGTH'")
    elif setting == "compressed" and server.is_mariadb:
        await server.set_global("log_bin_compress", 1)
        await server.run("SET column_compression_zlib_wrap = 1")
    elif setting == "compressed":
        await server.run("SET binlog_transaction_compression = 1")
    rng, types = random.Random(f"{SEED}{setting}"), [*list_types(is_mariadb=server.is_mariadb).items()]
    rng.shuffle(types)
    columns = ", ".join(f"c{index} {name} NULL" for index, (name, _) in enumerate(types))
    await server.run(f"CREATE TABLE t (id int PRIMARY KEY, {columns})")
    for number in range(100):
        values = [generate(rng) if rng.random() < 0.9 else "NULL" for _, generate in types]
        await server.run(f"INSERT IGNORE INTO t VALUES ({number}, {', '.join(values)})")
        changes = ", ".join(f"c{index} = {values[index]}" for index in rng.sample(range(len(types)), 9))
        await server.run(f"UPDATE IGNORE t SET {changes} WHERE id IN ({rng.randrange(100)}, {number // 2})")
    await server.run("DELETE FROM t WHERE id % 10 = 0", "UPDATE t SET id = -id WHERE id % 7 = 0")
    await server.assert_log_equals_table()


async def test_each_character_set_is_decoded_as_by_the_server(server: Server) -> None:
    charsets = [name for name, *_ in await server.db.fetch_rows("SHOW CHARACTER SET")]
    columns = ", ".join(f"c_{name} mediumtext CHARACTER SET {name}" for name in charsets)
    await server.run(f"CREATE TABLE t (id int PRIMARY KEY, {columns})")
    text = "".join(map(chr, (*range(0xD800), *range(0xE000, 0x10100), 0x10FFFF)))
    await server.run(f"SET @1 = CONVERT(x'{text.encode().hex()}' USING utf8mb4), @2 = x'{bytes(range(256)).hex()}'")
    await server.run(f"INSERT INTO t VALUES (1, {', '.join(f'CONVERT(@1 USING {name})' for name in charsets)})")
    raw = ["''" if name in ("ucs2", "utf16", "utf16le", "utf32") else "@2" for name in charsets]
    await server.run(f"INSERT INTO t VALUES (2, {', '.join(raw)})")
    await server.assert_log_equals_table()


@pytest.mark.parametrize("metadata", ["MINIMAL", "FULL"])
async def test_hidden_and_generated_columns(server: Server, metadata: str) -> None:
    await server.set_global("binlog_row_metadata", metadata)
    index = "UNIQUE (b), UNIQUE (a, b)" if server.is_mariadb else "INDEX ((a + 1))"
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, h int INVISIBLE DEFAULT 7, a int, v int AS (a * 2) VIRTUAL, b text, "
        f"s text AS (concat(b, 'x')) STORED, w text AS (concat(b, 'y')) VIRTUAL, {index})",
        "ALTER TABLE t ADD z int",
        "INSERT INTO t (id, a, b, z) VALUES (1, 1, 'a', 4), (2, 2, 'b', 5), (3, NULL, NULL, 6)",
        "UPDATE t SET a = 9, b = 'c' WHERE id = 1",
        "UPDATE t SET z = 0",
        "DELETE FROM t WHERE id = 2",
    )
    await server.assert_log_equals_table()


@pytest.mark.parametrize("metadata", ["MINIMAL", "FULL"])
async def test_members_that_the_catalogue_cannot_show(server: Server, metadata: str) -> None:
    await server.set_global("binlog_row_metadata", metadata)
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, e enum('?', '😀', 'a😀', '🙁') COLLATE utf8mb4_bin, "
        "s set('why?', '😀', 'b') COLLATE utf8mb4_bin, b enum(x'ff', x'c3a9') CHARACTER SET binary)",
        "INSERT INTO t VALUES (1, 1, 7, 1), (2, 2, 2, 2), (3, 3, 5, 1), (4, 4, 0, 2)",
    )
    await server.assert_log_equals_table()
    if metadata == "MINIMAL" and not server.is_mariadb:
        await server.run("DELETE FROM t WHERE id = 4")
        with pytest.raises(TableMismatch, match="binlog_row_metadata"):
            await server.replay_log()


@only_mariadb
@pytest.mark.parametrize("period", ["", ", s timestamp(6) AS ROW START, e timestamp(6) AS ROW END"])
async def test_the_history_of_a_versioned_table_is_left_out(server: Server, period: str) -> None:
    period += ", PERIOD FOR SYSTEM_TIME (s, e)" * bool(period)
    await server.run(
        f"CREATE TABLE t (id int PRIMARY KEY, a text UNIQUE{period}) WITH SYSTEM VERSIONING",
        "SET system_versioning_alter_history = KEEP",
        "ALTER TABLE t ADD z timestamp(6) NULL",
        "INSERT INTO t (id, a) VALUES (1, 'a'), (2, 'b'), (3, 'c')",
        "UPDATE t SET a = 'x', z = now() WHERE id = 1",
        "DELETE FROM t WHERE id = 2",
        "REPLACE INTO t (id, a) VALUES (3, 'y')",
        "DELETE HISTORY FROM t",
    )
    await server.assert_log_equals_table()


@only_mariadb
async def test_times_in_the_old_format(server: Server) -> None:
    await server.set_global("mysql56_temporal_format", 0)
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, a time, b datetime, c timestamp NULL)",
        "INSERT INTO t VALUES (1, '-838:01:02', '0001-02-03 04:05:06', '2020-01-02 03:04:05'), (2, 0, 0, 0)",
    )
    await server.assert_log_equals_table()
    await server.run("DELETE FROM t", "ALTER TABLE t MODIFY a time(3)")
    await server.mark_start()
    await server.run("INSERT INTO t (id) VALUES (3)")
    with pytest.raises(TableMismatch, match=r"ALTER TABLE \.\.\. FORCE"):
        await server.replay_log()


@only_mysql
async def test_partial_updates_of_json(server: Server) -> None:
    rng, document = random.Random(SEED), """'{"a": [1, 2, {"b": "long enough"}], "x y": {"é": 1.5, "q\\\\"": 2}}'"""
    paths = ("a[0]", "a[1]", "a[last]", "a[last-1]", "a[9]", "a[2].b", "a[0][0]", '"x y"."é"', '"x y".n', "k", "a[2].c")
    await server.run(
        "SET binlog_row_value_options = 'PARTIAL_JSON'",
        "CREATE TABLE t (id int PRIMARY KEY, h json INVISIBLE, i json, n int, j json)",
        "INSERT INTO t (id, h, i, j) WITH RECURSIVE s (n) AS (SELECT 1 UNION SELECT n + 1 FROM s WHERE n < 40) "
        f"SELECT n, d, d, d FROM s, (SELECT JSON_SET({document}, '$.pad', repeat('x', 300)) AS d) x",
    )
    for _ in range(300):
        changes = []
        for name in rng.sample("hij", rng.randint(1, 3)):
            expression = name
            for path in rng.sample(paths, rng.randint(1, 3)):
                value = rng.choice(("1", "'s'", "NULL", "1.50", "JSON_ARRAY()", "70000"))
                call = rng.choice(("SET({}, '$.{}', {})", "REPLACE({}, '$.{}', {})", "REMOVE({}, '$.{}')"))
                expression = "JSON_" + call.format(expression, path, value)
            changes.append(f"{name} = {expression}")
        await server.run(f"UPDATE t SET {', '.join(changes)} WHERE id % 20 = {rng.randrange(20)}")
    assert any([isinstance(event, Rows) and event.partial async for event in server.stream_events()])
    await server.assert_log_equals_table()
    await server.run("SET binlog_row_image = 'MINIMAL'", "UPDATE t SET j = JSON_SET(j, '$.pad', 'y')")
    with pytest.raises(TableMismatch, match="binlog_row_image = FULL"):
        await server.replay_log()


async def test_events_of_more_than_one_packet(server: Server) -> None:
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, a longtext, b longtext)",
        "INSERT INTO t VALUES (1, repeat('ab', 4500000), repeat('c', 9000000))",
        "UPDATE t SET id = 2",
    )
    await server.assert_log_equals_table()


@pytest.mark.parametrize("change", ["DROP a", "ADD z text FIRST", "MODIFY a bigint", "MODIFY d decimal(9,3)"])
async def test_rows_from_before_a_change_of_columns_are_refused(server: Server, change: str) -> None:
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, a int, d decimal(9,2))",
        "INSERT INTO t VALUES (1, 2, 3)",
        f"ALTER TABLE t {change}",
    )
    with pytest.raises(TableMismatch):
        await server.replay_log()


async def test_a_row_without_values_is_not_overlooked(server: Server) -> None:
    await server.run("SET binlog_row_image = 'MINIMAL'", "CREATE TABLE t (id int DEFAULT 1)", "INSERT INTO t VALUES ()")
    with contextlib.suppress(TableMismatch):
        assert await server.replay_log() == {1: {"id": 1}}


async def test_columns_are_matched_by_name_if_the_log_has_names(server: Server) -> None:
    await server.set_global("binlog_row_metadata", "FULL")
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY, gone json, a int, b int)",
        "INSERT INTO t VALUES (1, '[]', 2, 3)",
        "ALTER TABLE t DROP gone, MODIFY a int AFTER b, ADD z int",
    )
    assert await server.replay_log() == {1: {"id": 1, "a": 2, "b": 3}}


async def test_statements_and_xa_transactions(server: Server) -> None:
    await server.run(
        "CREATE TABLE t (id int PRIMARY KEY)", "SET character_set_client = latin1", "CREATE TABLE `é` (a int)"
    )
    await server.run("XA START 'a', 'b'", "INSERT INTO t VALUES (1)", "XA END 'a', 'b'", "XA PREPARE 'a', 'b'")
    await server.run("XA COMMIT 'a', 'b'")
    events = [event async for event in server.stream_events()]
    queries = [event for event in events if isinstance(event, Query)]
    assert (queries[1].database, queries[1].text) == (server.url.rpartition("/")[2], "CREATE TABLE `Ã©` (a int)")
    assert [event[2:] for event in events if isinstance(event, XaPrepare)] == [("X'61',X'62',1", False)]
    assert queries[-1].text == "XA COMMIT X'61',X'62',1"
    if server.is_mariadb:
        groups = [(event.begins, event.xa) for event in events if isinstance(event, Gtid)]
        assert groups == [(False, ""), (False, ""), (True, "X'61',X'62',1"), (False, "X'61',X'62',1")]


async def test_a_stream_starts_after_a_set_of_gtids(server: Server) -> None:
    variable = "@@gtid_binlog_pos" if server.is_mariadb else "@@GLOBAL.gtid_executed"
    if not server.is_mariadb and (await server.db.fetch_rows("SELECT @@gtid_mode"))[0][0] != "ON":
        await server.set_global("enforce_gtid_consistency", "ON")
        for mode in ("OFF_PERMISSIVE", "ON_PERMISSIVE", "ON"):
            await server.set_global("gtid_mode", mode)
    await server.run("CREATE TABLE t (id int PRIMARY KEY)")
    foreign = uuid.uuid4()
    others = ["gtid_domain_id = 7"] if server.is_mariadb else [f"gtid_next = '{foreign}:tag:{2**40}'"]
    for number, setting in enumerate(["@a = 1", *others, "@a = 1"]):
        [[before]] = await server.db.fetch_rows(f"SELECT {variable}")
        await server.run("FLUSH BINARY LOGS", f"SET {setting}", f"INSERT INTO t VALUES ({number})")
        await server.run("DO 0" if server.is_mariadb else "SET gtid_next = AUTOMATIC")
        after = variable if server.is_mariadb else f"GTID_SUBTRACT({variable}, '{before}')"
        [[added, now]] = await server.db.fetch_rows(f"SELECT {after}, unix_timestamp()")
        [event] = [event async for event in server.stream_events(before) if isinstance(event, Gtid)]
        assert event.gtid in {*added.split(",")} - {*before.split(",")}
        assert event.time == pytest.approx(now, abs=600)


async def test_a_missing_file_and_a_lost_connection_are_errors(server: Server) -> None:
    stream = await server.open_stream()
    await stream.read_events(30)
    for number, _, _, _, command, *_ in await server.db.fetch_rows("SHOW PROCESSLIST"):
        if command.startswith("Binlog Dump"):
            await asyncio.gather(server.run(f"KILL {number}"), return_exceptions=True)  # an earlier one may have ended
    with pytest.raises(Retryable):
        await drain_stream(stream)
    server.start = ("binlog.999999", 4)
    with pytest.raises(Permanent) as caught:
        await drain_stream(await server.open_stream())
    assert caught.value.code == "source-changed"


async def drain_stream(stream: BinlogStream) -> None:
    try:
        while True:
            await stream.read_events(1)
    finally:
        await stream.close()


@only_mysql
@pytest.mark.parametrize("compression", [0, 1])
async def test_a_large_transaction_is_not_held(
    server: Server, compression: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(binlog_stream, "MAX_QUEUED_BYTES", 1 << 20)
    await server.run(
        f"SET binlog_transaction_compression = {compression}",
        "CREATE TABLE t (a text) ENGINE = InnoDB",
        "INSERT INTO t WITH RECURSIVE s (n) AS (SELECT 1 UNION SELECT n + 1 FROM s WHERE n < 600) "
        "SELECT repeat('x', 50000) FROM s",
    )
    pytest.importorskip("pyarrow")  # the memory for its import must not count
    tracemalloc.start()
    try:
        size = sum([len(event.data) async for event in server.stream_events() if isinstance(event, Rows)])
        assert tracemalloc.get_traced_memory()[1] < size / 4 > 7_000_000
    finally:
        tracemalloc.stop()


def test_unknown_and_damaged_events_are_errors() -> None:
    def parse(kind: int, body: bytes = b"", *, end: int = 0, flags: int = 0) -> list[BinlogEvent]:
        return [*parser.parse_events(HEADER.pack(1, kind, 1, HEADER.size + len(body), end, flags) + body)]

    parser = EventParser({})
    assert parse(99, end=2**32 - 1, flags=0x80) == [OtherEvent(2**32 - 1)]
    assert parse(99, end=18, flags=0x80) == [OtherEvent(2**32 + 18)]
    with pytest.raises(ValueError, match="unknown type 99"):
        parse(99)
    parse(15, b"\1crc!")
    with pytest.raises(ValueError, match="wrong checksum"):
        parse(16, bytes(12))
