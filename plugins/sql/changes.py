"""Follows the changes of a MySQL or MariaDB table.

The binary log names the rows that changed. Their values are read from the table, as every source reads them. So a row
that changed several times in quick succession comes once, as it is now, and a row that is no longer there was deleted.

The first run begins with the existing rows. It notes its place in the log before it reads them, and continues from
there afterwards. So no change is missed. A row that changed meanwhile comes twice, with the newer version last.
"""

import time
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec

from collect_node.plugin import Batch, CollectContext, Permanent, PluginContext, Record, Source, Stream
from collect_node.plugin.options import Idle, InvalidOption, about, formerly
from plugins.sql import relation
from plugins.sql.connection import HARMLESS, SqlOptions, connected
from plugins.sql.database import matching
from plugins.sql.mysql import DIALECT, Mysql
from plugins.sql.relation import Relation
from plugins.sql.scan import Scan

if TYPE_CHECKING:
    from plugins.sql.binlog import Change, Place

CHANGE, CHANGED_AT = "_change", "_changed_at"
"""The fields that a record has besides the columns."""
KEYS = ("integer", "text", "binary", "date", "datetime")
"""The kinds of key columns that the binary log gives without loss."""


class MysqlChangesOptions(SqlOptions):
    """What to follow."""

    table: Annotated[str, about("The table. It needs a primary key.", "orders")]
    initial_snapshot: Annotated[
        bool, about("Whether the first run begins with the existing rows.", False), formerly("existing")
    ] = True
    idle_timeout: Idle = 5.0
    stream: Annotated[str, about("A label for the records. By default the name of the table.", "orders")] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.place.dialect != DIALECT or not self.place.database:
            raise InvalidOption("url", "must name a database of MySQL or MariaDB", allowed=DIALECT.example_url)


class MysqlChanges(Source[MysqlChangesOptions]):
    """Changes of a MySQL or MariaDB table. Each record is a row as it is after the change."""

    modes = frozenset({"incremental"})
    resumes_last_run = True
    operational_options = HARMLESS | {"idle_timeout"}

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._open: list[Mysql] = []

    async def check_connection(self) -> None:
        """Connect, look for the table, and see whether the server names each changed row."""
        from plugins.sql.binlog import check_settings

        db = await self._connected()
        await check_settings(db)
        await self._relation(db)

    async def discover(self) -> list[Stream]:
        one = await self._relation(await self._connected())
        fields = {column.name: column.kind for column in one.columns.values()}
        return [Stream(name=one.name, fields=fields, key=tuple(column.name for column in one.key))]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """Yields the existing rows if nothing was collected before, then the changes until there are no more."""
        db = await self._connected()
        one, position = await self._relation(db), context.resume
        fields = {column.name: column.kind for column in one.columns.values()}
        async for records, place in self._parts(db, one, context):
            end = msgspec.to_builtins(place)
            if end != position:
                yield Batch(
                    stream=self.options.stream or one.name,
                    records=records,
                    start=position,
                    end=end,
                    bytes=len(msgspec.json.encode(records)),
                    fields={**fields, CHANGED_AT: "timestamp"},
                )
                position = end

    async def shutdown(self) -> None:
        while self._open:
            await self._open.pop().close()

    async def _connected(self) -> Mysql:
        db = cast("Mysql", await connected(self.context))
        self._open.append(db)
        return db

    async def _relation(self, db: Mysql) -> Relation:
        one = await relation.table(db, None, self.options.table, ())
        wrong = next((column for column in one.key if column.kind not in KEYS), None)
        if wrong is not None:
            raise Permanent(
                f"{one.name}: changes cannot be followed by the key {wrong.name}, which holds {wrong.kind} values; "
                'use the source sql with mode = "incremental"',
                code="key",
            )
        return one

    async def _parts(
        self, db: Mysql, one: Relation, context: CollectContext
    ) -> "AsyncIterator[tuple[list[Record], Place]]":
        """Records, and the place after them."""
        from plugins.sql.binlog import Place, check_settings, end_of_log, follow

        since, options = context.request.since, self.options
        known = context.resume or (None if since is None else since.value)
        await check_settings(db)
        if known is None:
            place = msgspec.structs.replace(await end_of_log(db), copying=options.initial_snapshot)
        else:
            place = msgspec.convert(known, Place)
        if context.resume is None:
            yield [], place  # so that another attempt continues from the same place
        if place.copying:
            async for portion in Scan(db, one, one.order).portions(place.after, None, context.batch_records):
                place = msgspec.structs.replace(place, after=portion.end)
                yield [{**record, CHANGE: "read"} for record in portion.records], place
            place = msgspec.structs.replace(place, copying=False, after=None)
        changed = time.monotonic()
        log, schema = await self._connected(), self.options.place.database
        async for some in follow(db, log, (schema, one.name), one.key, place, context.batch_records):
            yield await _current(db, one, some.rows), some.place
            if some.rows:
                changed = time.monotonic()
            elif (
                not some.behind
                and options.idle_timeout != "never"
                and time.monotonic() - changed >= options.idle_timeout
            ):
                return


async def _current(db: Mysql, one: Relation, rows: "Mapping[tuple[Any, ...], Change]") -> list[Record]:
    """The rows with these keys as they are now. Deleted rows come first, with their keys only."""
    if not rows:
        return []
    scan = Scan(db, one, one.order, [matching(db, one.key, rows)])
    present: dict[tuple[Any, ...], Record] = {}
    async for portion in scan.portions(None, None, len(rows)):
        present |= {tuple(record[column.name] for column in one.key): record for record in portion.records}
    gone = [
        {**dict(zip((column.name for column in one.key), key, strict=True)), **_described("delete", change)}
        for key, change in rows.items()
        if key not in present
    ]
    return gone + [{**record, **_described("", rows.get(key))} for key, record in present.items()]


def _described(kind: str, change: "Change | None") -> Record:
    """The fields that describe the change."""
    if change is None:  # the server finds a row by another spelling of its key
        return {CHANGE: "update", CHANGED_AT: None}
    moment = datetime.fromtimestamp(change.time, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    again = "insert" if change.kind == "delete" else change.kind  # deleted, then inserted again
    return {CHANGE: kind or again, CHANGED_AT: moment}
