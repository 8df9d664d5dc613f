"""Chooses the rows of an incremental run. `plugins.shared.reading.boundary` explains the rows at its boundary.

The database selects a few rows too many, because a driver may round times. The values that it returns then decide.
"""

import contextlib
import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from typing import Any

import msgspec
import sqlalchemy as sa

from collect_node._data import ordering
from collect_node._data.exact_json import to_json
from collect_node._data.values import convert_value, to_json_value
from collect_node.plugin import Batch, Permanent, Position, Record, Rejected, Schema, Since
from plugins.shared.options.decoding import find_nearest_name
from plugins.shared.reading import future
from plugins.shared.reading.boundary import (
    BoundaryPlan,
    BoundaryRows,
    BoundaryState,
    KeyFilter,
    KeyGroup,
    build_unstable_error,
    plan_boundary,
)
from plugins.shared.reading.future import HighestValue
from plugins.shared.reading.overlap import CursorRow, Window
from plugins.shared.reading.snapshots import hash_columns
from plugins.shared.reading.ties import MAX_TIES, TieCheck
from plugins.sqlalchemy.columns import build_loader, dump_value, select_records

_TIME_KINDS = ("date", "datetime", "timestamp")
_CURSOR_KINDS = ("int64", "decimal", "float64", *_TIME_KINDS)


class _Window(msgspec.Struct):
    """The end of a shard. `cursor`: the upper bound. Times from `max_time` on are as unusable as NULL.

    `start`: the shard begins at this value instead of the cursor, to collect late rows. `skips_ties`: it begins above
    the cursor, because the sinks have the rows with that value.

    The rest is for sinks without a key. `until`: the highest value that is collected apart from `groups`. `below`: that
    value is left out. `knows_unusable`: the plan has noted the keys of all rows without a usable value.
    """

    cursor: Any
    max_time: str
    until: Any = None
    below: bool = False
    groups: list[KeyGroup] = []
    knows_unusable: bool = True
    start: Any = None
    skips_ties: bool = False


class TableCursor:
    """The cursor column of one table."""

    def __init__(self, db: sa.Connection, table: sa.Table, schema: Schema, since: Since) -> None:
        self._db = db
        self._table = table
        self._schema = schema
        self._since = since
        self._fields = schema.index_fields()
        usable = [name for name, field in self._fields.items() if field.type.kind in _CURSOR_KINDS]
        if since.field not in usable:
            problem = f"table {table.name!r} has no column {since.field!r} with numbers or times"
            near = find_nearest_name(since.field, usable)
            hint = f"; did you mean {near}?" if near else ""
            raise Permanent(f"{problem}; it has: {', '.join(usable) or 'none'}{hint}", code="field")
        self._column = table.c[since.field]
        self._type = self._fields[since.field].type

    def find_highest_value(self, max_time: str, clock: Callable[[], float]) -> HighestValue:
        """Find the highest usable value.

        `clock`: the clock of the node, because few dialects tell their own with a zone.
        """
        top = present = self._select_maximum(~self._select_unusable(max_time))
        now = clock()
        if future.is_ahead(top, now):
            present = self._select_maximum(self._column <= self._bind_value(future.find_present_limit(top, now)))
        return HighestValue(top, present, now)

    def _select_maximum(self, condition: sa.ColumnElement[bool]) -> Any:
        maximum = self._db.scalar(sa.select(sa.func.max(self._column)).where(condition))
        return to_json_value(build_loader(self._type)(maximum))

    @property
    def key_names(self) -> list[str]:
        """The columns that identify a row. Without a primary key, these are all."""
        return list(self._schema.key or self._fields)

    def read_window(self, window: Window) -> list[CursorRow]:
        """Answer a window of the search for late rows. Few dialects spell a limit alike, so the reading just ends."""
        selected = self._column <= self._bind_value(ordering.move_back(window.high, -1))
        if window.low is not None:
            selected = self._select_range(window.low, window.high)
        is_above = ordering.build_cursor_filter(window.high, inclusive=not window.has_end)

        with contextlib.closing(self._select_keys(selected, self._column.desc())) as records:
            rows = ((to_json_value(record[self._since.field]), to_json(to_json_value(record))) for record in records)
            return window.select_rows(itertools.islice((row for row in rows if not is_above(row[0])), window.limit))

    def read_ties(self, check: TieCheck) -> list[Record]:
        """Read the whole rows at the upper bound, until they are too many."""
        query = sa.select(self._table).where(self._select_range(check.high, check.high))
        with contextlib.closing(select_records(self._db, query, self._schema)) as records:
            ties = (record for record in records if check.is_tie(record[self._since.field]))
            return list(itertools.islice(ties, MAX_TIES + 1))

    def _select_keys(self, condition: sa.ColumnElement[bool], *order: Any) -> Generator[Record, None, None]:
        """Yield the key and the cursor value of some rows."""
        names = {self._since.field, *self.key_names}
        schema = Schema(tuple(field for field in self._schema.fields if field.name in names))
        query = sa.select(*(self._table.c[field.name] for field in schema.fields)).where(condition).order_by(*order)
        return select_records(self._db, query, schema)

    def plan_window(
        self, highest: HighestValue, max_time: str, last: BoundaryState, late_start: Any, *, skips_ties: bool
    ) -> tuple[Position, BoundaryPlan]:
        """Return the end of the shard, and its boundary.

        `last`: the state of the previous run. `late_start`: the result of `search_late_rows`. `skips_ties`: see
        `_Window`.
        """
        top = highest.value
        since = self._since
        if since.keyed:  # every sink has a key, so collecting a row again does no harm
            cursor = highest.find_cursor_limit(since) or top
            window = _Window(cursor, max_time, start=late_start, skips_ties=skips_ties)
            return msgspec.to_builtins(window), BoundaryPlan(BoundaryState(), [])

        # Without keys in the sinks, the rows at the boundary must be identified, so that each is collected once.
        # The bound must not fall below the cursor if the newest rows are gone, or if the cursor is in the future.
        rows = BoundaryRows(
            since,
            ordering.pick_higher(top, since.value),
            last,
            highest=top,
            future_start=highest.find_future_start(since),
            late_start=late_start,
            columns="" if self._schema.key else hash_columns(self.key_names),
        )
        identify = self._build_identifier()
        ranges = (self._select_range(group.first_value, group.value) for group in rows.groups)
        at_boundary = sa.or_(self._select_unusable(max_time), *ranges)

        with contextlib.closing(self._select_keys(at_boundary, *self._table.primary_key)) as records:
            for record in records:
                value = self._get_usable_value(record, max_time)
                if value is None:
                    rows.null_cursor.add(identify(record))
                else:
                    rows.add_row(identify(record), value)

        plan = plan_boundary(since, rows, last)
        window = _Window(top, max_time, plan.end, plan.covers_bound, plan.groups, plan.state.null_cursor is not None)
        return msgspec.to_builtins(window), plan

    def select_candidates(self, end: Position) -> sa.ColumnElement[bool]:
        window = msgspec.convert(end, _Window)
        low = self._since.value
        ranges = [
            self._select_range(group.first_value, group.value) for group in window.groups if group.value is not None
        ]
        return sa.true() if low is None else sa.or_(self._column.is_(None), self._select_range(low), *ranges)

    def filter_records(self, records: Iterator[Record], end: Position) -> Iterator[Record]:
        """Yield the records that the run collects.

        If the sinks have keys, rows above the upper bound are collected now and again with the next run.
        """
        window = msgspec.convert(end, _Window)
        since = self._since
        identify = self._build_identifier()
        is_new = ordering.build_cursor_filter(since.value, inclusive=since.inclusive)
        is_past_end = ordering.build_cursor_filter(window.until, inclusive=window.below)
        keyless = not self._schema.key
        tests = [
            # A group without a value holds the rows that have no usable cursor value.
            (group, group.value is not None and group.build_value_filter(since), KeyFilter(group, keyless=keyless))
            for group in window.groups
        ]

        for record in records:
            value = self._get_usable_value(record, window.max_time)
            if value is None:
                is_wanted = since.keyed or not window.knows_unusable
                groups = [(group, keys) for group, has_value, keys in tests if not has_value]
            else:
                is_wanted = is_new(value) and (since.keyed or not is_past_end(value))
                groups = [(group, keys) for group, has_value, keys in tests if has_value and has_value(value)]

            # A row at the boundary is also collected if one of its groups names its key.
            key = identify(record) if groups else None
            answers = [keys.has_row(group.identify_row(key, value), value) for group, keys in groups]
            if is_wanted or any(answers):
                yield record

        has_missed_rows = any(keys.has_missed_all_rows for _, _, keys in tests)
        if has_missed_rows and self._table.name not in sa.inspect(self._db).get_table_names(self._table.schema):
            raise build_unstable_error(self._table.name)

    def complete_batch(self, batch: Batch, end: Position) -> Batch:
        """Set the cursor. Reject the rows without a usable value, if they are too many to remember."""
        batch.max_cursor = "" if end["cursor"] is None else end["cursor"]
        if not end["knows_unusable"]:
            reason = f"{self._since.field!r} is NULL or in the future; give every sink a key to collect such rows"
            rows = [(row, self._get_usable_value(row, end["max_time"]) is None) for row in batch.records]
            batch.records = [row for row, is_unusable in rows if not is_unusable]
            batch.rejected = [Rejected(row, reason, "no-cursor") for row, is_unusable in rows if is_unusable]
        return batch

    def _get_usable_value(self, record: Record, max_time: str) -> Any:
        value = to_json_value(record[self._since.field])
        return None if value is None or (self._type.kind in _TIME_KINDS and value >= max_time) else value

    def _build_identifier(self) -> Callable[[Record], Position]:
        """Return a function for the key of a row. Without one, equal rows are numbered."""
        key = [self._fields[name] for name in self._schema.key]
        counts = Counter[str]()

        def identify_row(record: Record) -> Position:
            if len(key) == 1 and key[0].type.kind == "int64":
                return record[key[0].name]
            if key:
                return [dump_value(record[field.name], field.type) for field in key]
            digest = hashlib.blake2b(to_json(to_json_value(record)), digest_size=12).hexdigest()
            counts[digest] += 1
            return [digest, counts[digest]]

        return identify_row

    def _select_unusable(self, max_time: str) -> sa.ColumnElement[bool]:
        is_null = self._column.is_(None)
        return is_null | (self._column >= self._bind_value(max_time)) if self._type.kind in _TIME_KINDS else is_null

    def _select_range(self, low: Any, high: Any = None) -> sa.ColumnElement[bool]:
        """Select at least the values from `low` to `high`, with a margin of one unit or one second."""
        above: sa.ColumnElement[bool] = self._column >= self._bind_value(ordering.move_back(low, 1))
        return above if high is None else above & (self._column <= self._bind_value(ordering.move_back(high, -1)))

    def _bind_value(self, value: Any) -> Any:
        own = self._type
        key = ordering.to_sort_key(value)
        try:
            if key is not None and key[0] == ordering.NUMBER and own.kind == "int64":
                return sa.literal(max(-(2**63), min(math.floor(key[1]), 2**63 - 1)), sa.BigInteger())
            if key is not None and key[0] == ordering.INSTANT and own.kind == "date":
                value = ordering.from_sort_key(key)[:10]
            return convert_value(value, type(own)(own.kind))
        except ValueError as error:
            raise Permanent(
                f"the cursor {value!r} does not fit column {self._since.field!r}: {error}", code="range"
            ) from None
