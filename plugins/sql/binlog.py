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
from plugins.sql.mysql import FIXED, Mysql
from plugins.sql.values import to_base64, trimmed

PAUSE = 1.0
"""Seconds for which changes are gathered."""
_KINDS = {WriteRowsEvent: "insert", UpdateRowsEvent: "update", DeleteRowsEvent: "delete"}
_SETTINGS = {
    "log_bin": (("1", "ON"), "log_bin"),
    "binlog_format": (("ROW",), "binlog_format = ROW"),
    "log_bin_compress": (("0", "OFF"), "log_bin_compress = OFF"),
    "binlog_transaction_compression": (("0", "OFF"), "binlog_transaction_compression = OFF"),
    "binlog_row_value_options": (("",), "binlog_row_value_options = ''"),
}
"""Variable -> the values that it may have, and what to write into the server's configuration."""


class Place(msgspec.Struct, frozen=True, omit_defaults=True):
    """A place in the log: `rows` changed rows after the offset `at` of `file`, which lies between two transactions.

    `copying`: the existing rows are still being read. `after`: the key of the last one.
    """

    file: str
    at: int
    rows: int = 0
    copying: bool = False
    after: Position = None


class Change(msgspec.Struct, frozen=True):
    """`kind`: insert, update or delete. `time`: seconds since the epoch."""

    kind: str
    time: int


class Changes(msgspec.Struct, frozen=True):
    """The rows that changed up to `place`, by key, each with its last change.

    `behind`: some of what the log held at the start is still unread.
    """

    rows: dict[tuple[Any, ...], Change]
    place: Place
    behind: bool


async def check_settings(db: Mysql) -> None:
    """Raises Permanent if the log does not name each row that changes."""
    names = ", ".join(f"'{name}'" for name in _SETTINGS)
    for name, value in await db.rows(f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({names})"):
        allowed, setting = _SETTINGS[name.lower()]
        if str(value).upper() not in allowed:
            raise Permanent(
                f"{db.where}: the binary log does not name each changed row ({name} = {value}); "
                f"set {setting} on the server",
                code="server",
            )


async def end_of_log(db: Mysql) -> Place:
    """The place after the last transaction."""
    try:
        rows = await db.rows("SHOW MASTER STATUS")
    except Permanent as error:
        if error.code != "query":
            raise
        rows = await db.rows("SHOW BINARY LOG STATUS")  # since MySQL 8.2
    return Place(rows[0][0], int(rows[0][1]))


async def follow(
    db: Mysql, log: Mysql, table: tuple[str, str], key: Sequence[Column], place: Place, most: int
) -> AsyncIterator[Changes]:
    """The changes of a table after `place`, about `most` at once. When idle, yields only a place, once a second.

    `log`: a connection for the log alone. `db`: a connection that may be used until the next change is asked for.
    """
    end, behind = await end_of_log(db), True
    stream = BinLogStream(
        log.connection,
        db.connection,
        server_id=random.randrange(1 << 16, 1 << 32),
        master_log_file=place.file,
        master_log_position=place.at,
        resume_stream=True,
        blocking=True,
        slave_heartbeat=1,
        only_events=[*_KINDS, XidEvent, QueryEvent, RotateEvent, HeartbeatLogEvent],
        only_tables=[".".join(table)],
    )
    stream.MYSQL_EXPECTED_ERROR_CODES = []  # it would reconnect in the middle of a transaction, without keepalive
    skipped, place = place.rows, msgspec.structs.replace(place, rows=0)
    rows: dict[tuple[Any, ...], Change] = {}
    begun = time.monotonic()
    while True:
        async with log.guard():  # an idle server sends heartbeats, so silence means that the connection is lost
            event = await anext(stream)
        if type(event) in _KINDS:
            found = _keys(event, key)
            change = Change(_KINDS[type(event)], event.timestamp)
            rows |= {part: change for some in found[max(0, skipped - place.rows) :] for part in some}
            place = msgspec.structs.replace(place, rows=place.rows + len(found))
        elif (following := _after(event, place, table)) != place:
            skipped, place = 0, following
        if isinstance(event, HeartbeatLogEvent) or _order(place) >= _order(end):
            behind = False
        if len(rows) >= most or time.monotonic() - begun >= PAUSE:
            yield Changes(rows, place, behind)
            rows, begun = {}, time.monotonic()


def _order(place: Place) -> tuple[int, str, int]:
    return len(place.file), place.file, place.at


def _after(event: Any, place: Place, table: tuple[str, str]) -> Place:
    """The place after an event that is not about rows. For most events it is between two transactions."""
    if isinstance(event, RotateEvent):
        same = (event.next_binlog, event.position) == (
            place.file,
            place.at,
        )  # each connection begins with such an event
        return place if same else Place(event.next_binlog, event.position)
    if isinstance(event, HeartbeatLogEvent) or not event.packet.log_pos:
        return place
    if isinstance(event, QueryEvent) and _empties(event, table):
        raise Permanent(
            f"the table {table[1]} was emptied with TRUNCATE, which names no rows; delete the task and submit it again",
            code="source-changed",
        )
    return Place(place.file, event.packet.log_pos)


def _empties(event: QueryEvent, table: tuple[str, str]) -> bool:
    words = re.findall(r"[^\s`.;]+", event.query)
    schema = event.schema.decode() if isinstance(event.schema, bytes) else event.schema
    own = words[-1:] == [table[1]] and (table[0] in words or schema == table[0])
    return bool(words) and words[0].upper() == "TRUNCATE" and own


def _keys(event: Any, key: Sequence[Column]) -> list[set[tuple[Any, ...]]]:
    """The keys of each row in the event. A row whose key changed has two."""
    return [
        {
            tuple(_json(column, values[column.name]) for column in key)
            for values in row.values()
            if all(values.get(column.name) is not None for column in key)
        }
        for row in event.rows
    ]


def _json(column: Column, value: Any) -> Any:
    """A value of a key, as a record has it."""
    if isinstance(value, bytes):
        return to_base64(value.ljust(column.room or 0, b"\0") if column.type == FIXED else value)
    if isinstance(value, dt.datetime):
        return trimmed(value.isoformat())
    return value.isoformat() if isinstance(value, dt.date) else value
