"""Decides which rows a range or a cursor selects.

Fields that hold numbers or times are compared by the database, which can use an index. All others are compared row by
row with `collect_node.plugin.ordering`: text, and the columns of SQLite, whose values each have their own type.

Null cursors. A cursor value is unusable if it is NULL, a time in the future, a zero date, or of another type than the
cursor. A cursor cannot tell whether such a row is new. If every sink deduplicates records by a key, each run collects
these rows again. Otherwise `plugins.boundary` collects each of them once. If there are too many for that, each run
turns them into dead letters.
"""

import itertools
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from collect_node.plugin import CollectContext, Dropped, Permanent, Record, Rejected, ordering
from plugins.boundary import build_equality_test
from plugins.sql.database import Column, Database, SqlCondition, join_or

TIME_KINDS = ("date", "datetime", "timestamp")
MIN_CURSOR_TIME = "0001-01-01"
"""Lower times, such as zero dates and `-infinity`, cannot become a cursor."""
FIRST_SHARD = "0000"
"""The shard that counts the rows that no part of a range can select."""


def is_natively_ordered(column: Column) -> bool:
    """Check whether the database orders the column as `collect_node.plugin.ordering` does."""
    return _get_domain(column) is not None


def where_null(column: Column) -> SqlCondition:
    return SqlCondition(f"{column.quoted} IS NULL")


def where_not_null(column: Column) -> SqlCondition:
    return SqlCondition(f"{column.quoted} IS NOT NULL")


def where_null_cursor(db: Database, column: Column, max_time: str) -> SqlCondition:
    """Select the rows without a usable cursor value: NULL, or a time that is out of range."""
    if not max_time or column.kind not in TIME_KINDS:
        return where_null(column)
    return join_or(
        [
            where_null(column),
            build_comparison(db, column, "<", MIN_CURSOR_TIME),
            build_comparison(db, column, ">=", max_time),
        ]
    )


def is_usable_time(text: str, max_time: str) -> bool:
    """Check whether a time lies between `MIN_CURSOR_TIME` and `max_time`, exactly as the database would answer."""
    return MIN_CURSOR_TIME <= text < max_time and text[4] == "-" and not text.endswith("BC")


def _get_domain(column: Column) -> int | None:
    if column.kind in TIME_KINDS:
        return ordering.INSTANT
    return ordering.NUMBER if column.kind.startswith(("integer", "number", "decimal")) else None


def build_comparison(db: Database, column: Column, operator: str, bound: Any) -> SqlCondition:
    """Build the condition `column operator bound`. Raises Permanent if the two are of different kinds."""
    key = ordering.to_sort_key(bound)
    domain = _get_domain(column)
    if key is None or key[0] != domain:
        raise Permanent(
            f"the field {column.name!r} holds {column.kind} values; {_suggest_bound(column, key)}", code="range"
        )
    if column.kind == "integer" and isinstance(key[1], float):
        bound = math.floor(key[1]) if operator in (">", "<=") else math.ceil(key[1])
    placeholder, value = db.bind_value(column, bound)
    return SqlCondition(f"{column.quoted} {operator} {placeholder}", (value,))


def _suggest_bound(column: Column, key: ordering.SortKey | None) -> str:
    if key is not None and key[0] == ordering.INSTANT and column.kind == "integer":
        return f"if these are seconds since 1970, write {key[1] // 10**9} for this time"
    return f"{key and key[1]!r} cannot be compared with them"


class FilterResult(NamedTuple):
    """What becomes of some rows. `max_cursor`: see `Batch.max_cursor`."""

    records: list[Record]
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    max_cursor: Any = None


class RowFilter:
    """Filters the rows that the database cannot filter.

    Args:
        context: The shard.
        native: The column of the field, if the database has already compared its values.
        until: The highest value that belongs to the run.
        below: `until` itself is excluded.
        max_time: Times at or after this are unusable as a cursor. "": no limit.
        skip_null_cursors: Another shard collects the rows without a usable cursor value.
        only_null_cursors: The shard collects only such rows.
        horizon: The cursor must not rise above this value.

    """

    def __init__(
        self,
        context: CollectContext,
        native: Column | None,
        *,
        until: Any = None,
        below: bool = False,
        max_time: str = "",
        skip_null_cursors: bool = False,
        only_null_cursors: bool = False,
        horizon: Any = None,
    ) -> None:
        request, covers = context.request, context.shard.covers
        self._native, self._ranged = native, request.range is not None
        self._sinks_deduplicate = request.since is not None and request.since.keyed
        self._reports_dropped = context.shard.key.startswith(FIRST_SHARD)
        self._max_time, self._skip_null_cursors, self._only_null_cursors, self._horizon = (
            max_time,
            skip_null_cursors,
            only_null_cursors,
            horizon,
        )
        self._is_above_bound = _match_nothing if until is None else ordering.build_cursor_filter(until, inclusive=below)
        self._is_in_future = ordering.build_cursor_filter(max_time, inclusive=True) if max_time else _match_nothing
        bound: Any = None
        try:
            if request.since is not None:
                self._field, bound = request.since.field, request.since.value
                self._keep = ordering.build_cursor_filter(bound, inclusive=request.since.inclusive)
            elif request.range is not None and covers is not None:
                self._field, bound = request.range.field, covers[0]
                self._keep = ordering.build_range_filter(*covers)
        except ValueError as error:
            raise Permanent(str(error), code="range") from None
        if bound is None and until is not None:  # a first run: `until` decides which kind of values have a place
            bound, self._keep = until, self._is_comparable
        self._kind = None if (key := ordering.to_sort_key(bound)) is None else key[0]

    def filter_records(self, records: list[Record]) -> FilterResult:
        verdicts = [self.should_collect(record[self._field]) for record in records]
        kept = [*itertools.compress(records, verdicts)]
        null_cursor_rows = [record for record, verdict in zip(records, verdicts, strict=True) if verdict is None]
        if self._ranged:
            return FilterResult(kept, dropped=self._count_dropped(null_cursor_rows) if self._reports_dropped else ())
        if self._sinks_deduplicate and (null_cursor_rows or self._horizon is not None):
            wanted = itertools.compress(records, (verdict is not False for verdict in verdicts))
            return FilterResult([*wanted], max_cursor=self._find_max_cursor(kept))
        if self._skip_null_cursors:
            return FilterResult(kept)
        return FilterResult(
            kept, [Rejected(record, self._explain_rejection(record), "no-cursor") for record in null_cursor_rows]
        )

    def filter_group(self, value: Any, records: list[Record]) -> FilterResult:
        """Keep the rows of a `boundary.KeyGroup` that still have its value."""
        if value is None:
            return FilterResult(
                [record for record in records if self.should_collect(record[self._field]) is None], max_cursor=""
            )
        is_equal = build_equality_test(value)
        return FilterResult([record for record in records if is_equal(record[self._field])])

    def should_collect(self, value: Any) -> bool | None:
        """Check whether the run collects a row with this value. Returns None if the value is unusable as a cursor."""
        if value is None or value == "":
            return None
        if self._native is not None:
            timed = self._max_time and self._native.kind in TIME_KINDS
            return None if timed and not is_usable_time(value, self._max_time) else True
        if self._kind is None and ordering.to_sort_key(value) is None:
            return None
        if self._keep(value):
            return None if self._is_in_future(value) else not (self._only_null_cursors or self._is_above_bound(value))
        return False if self._is_comparable(value) else None

    def _is_comparable(self, value: Any) -> bool:
        if self._kind == ordering.STRING and isinstance(value, str):
            return True
        key = ordering.to_sort_key(value)
        return key is not None and key[0] == self._kind

    def _find_max_cursor(self, records: list[Record]) -> Any:
        """Return the value to which these rows may move the cursor, or "" if they must not move it."""
        tracker = ordering.MaxValue().include_values(record[self._field] for record in records)
        value = tracker.text if self._kind == ordering.STRING and tracker.texts else tracker.best
        if self._horizon is not None and ordering.build_cursor_filter(self._horizon)(value):
            return ordering.unwrap_cursor(self._horizon)
        return "" if value is None else value

    def _explain_rejection(self, record: Record) -> str:
        return (
            f"{self._describe_unusable(record)}, so later runs could not tell whether the record is new; "
            "give every sink a key to collect such records"
        )

    def _count_dropped(self, records: list[Record]) -> list[Dropped]:
        """Count the rows by reason. Rows without a value are in no range, which needs no warning."""
        counts = Counter(map(self._describe_unusable, records))
        examples = {self._describe_unusable(record): record[self._field] for record in records}
        return [
            Dropped(reason, count, str(examples[reason]), expected=examples[reason] is None)
            for reason, count in counts.items()
        ]

    def _describe_unusable(self, record: Record) -> str:
        key = ordering.to_sort_key(record[self._field])
        if key is not None and self._is_in_future(record[self._field]):
            return f"the time in {self._field!r} lies in the future"
        if key is None or self._kind is None or self._native is not None:
            return f"no value in {self._field!r}"
        kinds = ordering.DOMAINS
        remedy = "write the bounds as the column has its values, or convert it in a query"
        return f"the value in {self._field!r} is of the kind {kinds[key[0]]}, not {kinds[self._kind]} ({remedy})"


def _match_nothing(_value: Any) -> bool:
    return False
