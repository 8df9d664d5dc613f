"""Chooses how the changes of each table are decoded: with the columns of the log, or with the columns of its copy."""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from collect_node._plugin.changes import Renames
from collect_node.plugin import PositionMoved, Schema
from plugins.changes.log import CatalogChange, Commit, Event, Reload
from plugins.postgresql import catalog as postgresql_catalog
from plugins.postgresql import pgoutput
from plugins.postgresql.catalog import CatalogTable
from plugins.postgresql.followed import KnownTables, build_schema, decode_default, describe_columns, has_key
from plugins.postgresql.forms import find_present_names, holds_values
from plugins.postgresql.pgoutput import START, EarlierRowDecoder, LogRelation, RowDecoder
from plugins.postgresql.values import choose_output_decoder
from plugins.shared.tables.names import ALL_SCHEMAS, qualify_name
from plugins.sql.database import Column
from plugins.sql.reading.change_source import SqlChangeSource

_UNMATCHED = "some of its changes have another name, other columns or another key than it has now"


class OutdatedCatalog(Exception):
    """A table has other columns than at the last look at the catalogue."""


class TableDecoders:
    """`by_id`: the decoder of each table that has one yet; None if the table is not followed."""

    def __init__(self, source: SqlChangeSource[Any], tables: KnownTables) -> None:
        self._source = source
        self._tables = tables
        self.by_id: dict[int, RowDecoder | None] = {}
        self._relations: dict[int, LogRelation] = {}
        """The tables as the log has last described them."""
        self._replaced: dict[int, LogRelation] = {}
        """The descriptions that tables had before the open transaction."""

    def add_relation(self, data: bytes) -> int:
        """Take the description in a RELATION message. Returns the id of its table."""
        oid = int.from_bytes(data[START + 1 : START + 5])
        if oid in self._relations:
            self._replaced.setdefault(oid, self._relations[oid])
        if self._source.options.schema == ALL_SCHEMAS:
            described = pgoutput.parse_relation(data, functools.partial(qualify_name, default_schema="public"))
        else:
            described = pgoutput.parse_relation(data, lambda _, table: table)
        self._relations[oid] = described
        self.by_id.pop(oid, None)  # the same names may stand for other columns now
        return oid

    def begin_transaction(self) -> None:
        self._replaced = {}

    def rewind_transaction(self) -> None:
        self._relations |= self._replaced
        self.by_id.clear()

    def forget_decoders(self, oids: Iterable[int]) -> None:
        for oid in oids:
            self.by_id.pop(oid, None)

    def find_table_name(self, oid: int) -> str:
        """Return the table that gets the changes with this id; "" if they are not followed."""
        name = self._relations[oid].name
        if (oid, name) in self._tables.dropped:
            return name
        return self._tables.by_id[oid].name if oid in self._tables.by_id else ""

    async def create_decoder(self, oid: int, events: list[Event], *, can_rewind: bool) -> None:
        """Add the decoder for the columns that a table has at this place of the log.

        It may add to `events`. `can_rewind`: the caller can put the open transaction back, on OutdatedCatalog.
        """
        name = self.find_table_name(oid)
        decoder = None
        if name:
            if self._is_altered_in_place(oid, name):
                decoder = await self._create_present_decoder(oid, can_rewind=can_rewind)
            if decoder is None:
                decoder = await self._create_logged_decoder(oid, name, events)
        self.by_id[oid] = decoder

    def _is_altered_in_place(self, oid: int, name: str) -> bool:
        return (oid, name) not in self._tables.dropped and self._tables.may_alter(name)

    async def _create_logged_decoder(self, oid: int, name: str, events: list[Event]) -> RowDecoder | None:
        """Return a decoder that keeps the columns of the log. Requests a load if they do not fit the table's copy."""
        logged = self._relations[oid]
        dimensions = dict[str, int]()
        renames = Renames()
        async with self._source.borrow_connection() as db:
            key = self._tables.dropped.get((oid, name))
            if key is not None:  # the table was dropped or renamed, so only its key is known
                fits = has_key(logged, key)
            else:
                if not _is_earlier_form(logged, self._tables.by_id[oid]):  # the table has changed since the last look
                    events.append(CatalogChange())
                    renames = await self._tables.note_new_columns(db, oid, logged)
                table = self._tables.by_id[oid]
                key = table.key
                fits = _is_earlier_form(logged, table) and not self._is_altered_in_place(oid, name)
                fits = fits or self._tables.can_publish(logged, table)
                dimensions = {column.name: column.dimensions for column in table.columns}
            columns = await db.catalog.describe_types(
                [(*column, dimensions.get(column.name, 0)) for column in logged.columns]
            )

        if not fits:  # before the whole transaction, so that the visible copy does not get a part of it
            events.insert(find_open_transaction(events), Reload(name, _UNMATCHED))
            if self._tables.changes.explain_unmasking(self._source.options.stream or name, renames):
                return None  # a history would get the unmasked values at once

        has_old_rows = len(logged.replica_identity) == len(columns)
        if not has_old_rows and set(key) != set(logged.replica_identity):  # the key was another one at that time
            key = list(logged.replica_identity)
        has_key_columns = set(key) <= {column.name for column in columns}
        schema = Schema(tuple(column.field for column in columns), tuple(key) if has_key_columns else ())
        return RowDecoder(name, schema, self._choose_decoders(oid, columns), has_old_rows=has_old_rows)

    async def _create_present_decoder(self, oid: int, *, can_rewind: bool) -> RowDecoder | None:
        """Return a decoder that gives the changes the columns of the last look at the catalogue, which the copy has.

        Returns None if the columns of the log cannot be matched with these. If the table has changed again, its copy
        must be altered before this transaction. So it raises OutdatedCatalog; or PositionMoved if a part of the
        transaction was passed on already, which makes the task go back to its last commit.
        """
        logged = self._relations[oid]
        table = self._tables.by_id[oid]
        if logged.columns != table.log_columns:
            await self._source.wait_until_visible()  # an ALTER TABLE may be in the log before queries see it

        async with self._source.borrow_connection() as db:
            known = [(column.number, column.name, column.type, column.modifier) for column in table.columns]
            if await postgresql_catalog.read_columns(db, oid) != known:
                if can_rewind:
                    raise OutdatedCatalog
                if self._source.options.temporary_slot:  # it would not survive
                    return None
                raise PositionMoved(None)
            columns = await describe_columns(db, table)

        base = self._tables.get_earlier_form(oid) or table.form
        names = find_present_names(logged.columns, base, table.form)
        if names is None:
            return None

        logged_key = {
            name for name, column in zip(names, logged.columns, strict=True) if column.name in logged.replica_identity
        }
        has_old_rows = len(logged.replica_identity) == len(names)
        has_same_key = logged_key >= set(table.key) if has_old_rows else logged_key == set(table.key)
        if not has_same_key:
            return None

        decoders = self._choose_decoders(oid, columns)
        decoder = RowDecoder(table.name, build_schema(table, columns), decoders, has_old_rows=has_old_rows)
        if list(names) == [column.name for column in columns]:
            return decoder
        lacking = [column for column in columns if column.name not in names]
        return EarlierRowDecoder(
            decoder, names, {column.name: decode_default(table, column, self._source.context) for column in lacking}
        )

    def _choose_decoders(self, oid: int, columns: Sequence[Column]) -> list[Callable[[str], Any] | None]:
        """Choose the function that decodes each column. The decoder of an enum also records new labels."""
        table = self._tables.by_id.get(oid)
        enums = {column.name for column in table.columns if column.is_enum} if table else set()
        known = table.labels if table else set()

        def note_label(label: str) -> str:
            if label not in known:
                self._tables.note_label(oid, label)
            return label

        count = self._source.context.count_changed_values
        return [note_label if column.name in enums else choose_output_decoder(column, count) for column in columns]


def find_open_transaction(events: Sequence[Event]) -> int:
    """Return the index after the last commit."""
    return max((index + 1 for index, event in enumerate(events) if type(event) is Commit), default=0)


def _is_earlier_form(logged: LogRelation, table: CatalogTable) -> bool:
    """Check whether the table is as the log describes it, apart from columns that were added or widened since."""
    is_same = logged.name == table.name and has_key(logged, table.key)
    pairs = list(zip(logged.columns, table.log_columns, strict=False))
    are_kept = all(then.name == now.name and holds_values(then, now) for then, now in pairs)
    return is_same and are_kept and len(pairs) == len(logged.columns)
