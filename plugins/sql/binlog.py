"""Reads the binary log of MySQL and MariaDB: which rows of a table changed.

The driver's library decodes rows. Only their keys are taken from it, because it loses parts of some other types.
"""

import datetime as dt
import random
import re
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec
from asyncmy.replication.binlogstream import BinLogStream
from asyncmy.replication.events import HeartbeatLogEvent, QueryEvent, RotateEvent, XidEvent
from asyncmy.replication.row_events import DeleteRowsEvent, UpdateRowsEvent, WriteRowsEvent

from collect_node.plugin import Permanent, Position
from plugins.sql.database import Column
from plugins.sql.mysql import FIXED_BINARY, Mysql
from plugins.sql.values import to_base64, trim_fraction

FLUSH_INTERVAL = 1.0
"""Seconds for which changes are gathered."""
_KINDS = {WriteRowsEvent: "insert", UpdateRowsEvent: "update", DeleteRowsEvent: "delete"}
_REQUIRED_SETTINGS = {
    "log_bin": (("1", "ON"), "log_bin"),
    "binlog_format": (("ROW",), "binlog_format = ROW"),
    "log_bin_compress": (("0", "OFF"), "log_bin_compress = OFF"),
    "binlog_transaction_compression": (("0", "OFF"), "binlog_transaction_compression = OFF"),
    "binlog_row_value_options": (("",), "binlog_row_value_options = ''"),
}
"""Variable -> the values that it may have, and what to write into the server's configuration."""


class BinlogPosition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A position in the log: `rows` changed rows after the offset `at` of `file`, which is a transaction boundary.

    `copying`: the initial snapshot is still being read. `after`: the key of its last row so far.
    """

    file: str
    at: int
    rows: int = 0
    copying: bool = False
    after: Position = None


class RowChange(msgspec.Struct, frozen=True):
    """`kind`: insert, update or delete. `time`: seconds since the epoch."""

    kind: str
    time: int


class ChangeSet(msgspec.Struct, frozen=True):
    """The rows that changed up to `position`, by primary key, each with its last change.

    `behind`: some of what the log held at the start is still unread.
    """

    rows: dict[tuple[Any, ...], RowChange]
    position: BinlogPosition
    behind: bool


async def check_binlog_settings(db: Mysql) -> None:
    """Raise Permanent if the server's settings keep the binary log from listing each changed row."""
    names = ", ".join(f"'{name}'" for name in _REQUIRED_SETTINGS)
    for name, value in await db.fetch_rows(f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({names})"):
        allowed, setting = _REQUIRED_SETTINGS[name.lower()]
        if str(value).upper() not in allowed:
            raise Permanent(
                f"{db.label}: the binary log does not name each changed row ({name} = {value}); "
                f"set {setting} on the server",
                code="server",
            )


async def find_log_end(db: Mysql) -> BinlogPosition:
    """Return the position after the last transaction."""
    try:
        rows = await db.fetch_rows("SHOW MASTER STATUS")
    except Permanent as error:
        if error.code != "query":
            raise
        rows = await db.fetch_rows("SHOW BINARY LOG STATUS")  # since MySQL 8.2
    return BinlogPosition(rows[0][0], int(rows[0][1]))


async def stream_changes(
    db: Mysql, log: Mysql, table: tuple[str, str], key: Sequence[Column], position: BinlogPosition, max_rows: int
) -> AsyncIterator[ChangeSet]:
    """Yield a table's changes after `position`, about `max_rows` at once. When idle, yield a position each second.

    `log`: a connection for the log alone. `db`: a connection that may be used until the next change is requested.
    """
    end, behind = await find_log_end(db), True
    stream = BinLogStream(
        log.connection,
        db.connection,
        server_id=random.randrange(1 << 16, 1 << 32),
        master_log_file=position.file,
        master_log_position=position.at,
        resume_stream=True,
        blocking=True,
        slave_heartbeat=1,
        only_events=[*_KINDS, XidEvent, QueryEvent, RotateEvent, HeartbeatLogEvent],
        only_tables=[".".join(table)],
    )
    stream.MYSQL_EXPECTED_ERROR_CODES = []  # it would reconnect in the middle of a transaction, without keepalive
    skipped, position = position.rows, msgspec.structs.replace(position, rows=0)
    rows: dict[tuple[Any, ...], RowChange] = {}
    started_at = time.monotonic()
    while True:
        async with log.guard_call():  # an idle server sends heartbeats, so silence means that the connection is lost
            event = await anext(stream)
        if type(event) in _KINDS:
            row_keys = _extract_keys(event, key)
            change = RowChange(_KINDS[type(event)], event.timestamp)
            rows |= {row_key: change for keys in row_keys[max(0, skipped - position.rows) :] for row_key in keys}
            position = msgspec.structs.replace(position, rows=position.rows + len(row_keys))
        elif (following := _advance_position(event, position, table)) != position:
            skipped, position = 0, following
        if isinstance(event, HeartbeatLogEvent) or _to_sort_key(position) >= _to_sort_key(end):
            behind = False
        if len(rows) >= max_rows or time.monotonic() - started_at >= FLUSH_INTERVAL:
            yield ChangeSet(rows, position, behind)
            rows, started_at = {}, time.monotonic()


def _to_sort_key(position: BinlogPosition) -> tuple[int, str, int]:
    return len(position.file), position.file, position.at


def _advance_position(event: Any, position: BinlogPosition, table: tuple[str, str]) -> BinlogPosition:
    """Return the position after a non-row event. For most events it is a transaction boundary."""
    if isinstance(event, RotateEvent):
        same = (event.next_binlog, event.position) == (position.file, position.at)  # as at the start of a connection
        return position if same else BinlogPosition(event.next_binlog, event.position)
    if isinstance(event, HeartbeatLogEvent) or not event.packet.log_pos:
        return position
    if isinstance(event, QueryEvent) and _is_truncate(event, table):
        raise Permanent(
            f"the table {table[1]} was emptied with TRUNCATE, which names no rows; delete the task and submit it again",
            code="source-changed",
        )
    return BinlogPosition(position.file, event.packet.log_pos)


def _is_truncate(event: QueryEvent, table: tuple[str, str]) -> bool:
    words = re.findall(r"[^\s`.;]+", event.query)
    schema = event.schema.decode() if isinstance(event.schema, bytes) else event.schema
    names_table = words[-1:] == [table[1]] and (table[0] in words or schema == table[0])
    return bool(words) and words[0].upper() == "TRUNCATE" and names_table


def _extract_keys(event: Any, key: Sequence[Column]) -> list[set[tuple[Any, ...]]]:
    """Return the keys of each row in the event. A row whose key changed has two."""
    return [
        {
            tuple(_convert_key_value(column, values[column.name]) for column in key)
            for values in row.values()
            if all(values.get(column.name) is not None for column in key)
        }
        for row in event.rows
    ]


def _convert_key_value(column: Column, value: Any) -> Any:
    """Convert a key value from the log to the form that it has in a record."""
    if isinstance(value, bytes):
        return to_base64(value.ljust(column.max_length or 0, b"\0") if column.type == FIXED_BINARY else value)
    if isinstance(value, dt.datetime):
        return trim_fraction(value.isoformat())
    return value.isoformat() if isinstance(value, dt.date) else value
