"""Decides which rows a range or a cursor selects.

Fields that hold numbers or times are compared by the database, which can use an index. All others are compared row by
row with `collect_node._data.ordering`: text, and the columns of SQLite, whose values each have their own type.

Null cursors. A cursor value is unusable if it is NULL, a time in the future, a zero date, or of another type than the
cursor. A cursor cannot tell whether such a row is new. If every sink deduplicates records by a key, each run collects
these rows again. Otherwise `plugins.shared.reading.boundary` collects each of them once. If there are too many for
that, each run turns them into dead letters.
"""

import itertools
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from collect_node._data import ordering
from collect_node.plugin import CollectContext, Dropped, Permanent, Position, Record, Rejected
from plugins.shared.reading.boundary import KeyFilter, KeyGroup
from plugins.sql.database import PLACEHOLDER, TIME_KINDS, Column, Database, SqlCondition, join_or

MIN_CURSOR_TIME = "0001-01-01"
"""Lower times, such as zero dates and `-infinity`, cannot become a cursor."""
FIRST_SHARD = "0000"
"""The shard that counts the rows that no part of a range can select."""


def is_natively_ordered(column: Column) -> bool:
    """Check whether the database orders the column as `collect_node._data.ordering` does."""
    return _get_ordering_domain(column) is not None


def where_not_null(column: Column) -> SqlCondition:
    return SqlCondition(f"{column.quoted} IS NOT NULL")


def where_null_cursor(db: Database, column: Column, max_time: str) -> SqlCondition:
    """Select the rows without a usable cursor value: NULL, or a time that is out of range."""
    is_null = SqlCondition(f"{column.quoted} IS NULL")
    if not max_time or column.kind not in TIME_KINDS:
        return is_null
    too_early = build_comparison(db, column, "<", MIN_CURSOR_TIME)
    return join_or([is_null, too_early, build_comparison(db, column, ">=", max_time)])


def narrow_untyped_column(db: Database, column: Column, low: Any) -> list[SqlCondition]:
    """Spare the reader most of the rows below `low` in SQLite, whose values each have their own type."""
    key = None if db.typed else ordering.to_sort_key(low)
    name = column.quoted
    if key is not None and key[0] == ordering.INSTANT:
        day = ordering.move_back(low, 86_400)[:10]  # no offset is larger than that
        return [SqlCondition(f"({name} >= {PLACEHOLDER} OR {name} LIKE ' %')", (day,))]
    if key is not None and is_plain_number(low):
        return [SqlCondition(f"({name} >= {PLACEHOLDER} OR typeof({name}) = 'text')", (low,))]
    return []


def is_plain_number(value: Any) -> bool:
    """Check whether SQLite can take a value as a number."""
    return type(value) in (int, float) and abs(value) < 2**63


def is_usable_time(text: str, max_time: str) -> bool:
    """Check whether a time lies between `MIN_CURSOR_TIME` and `max_time`, exactly as the database would answer."""
    return MIN_CURSOR_TIME <= text < max_time and text[4] == "-" and not text.endswith("BC")


def _get_ordering_domain(column: Column) -> int | None:
    if column.kind in TIME_KINDS:
        return ordering.INSTANT
    return ordering.NUMBER if column.kind.startswith(("integer", "number", "decimal")) else None


def build_comparison(db: Database, column: Column, operator: str, bound: Any) -> SqlCondition:
    """Build the condition `column operator bound`. Raises Permanent if the two are of different kinds."""
    key = ordering.to_sort_key(bound)
    if key is None or key[0] != _get_ordering_domain(column):
        hint = f"{key and key[1]!r} cannot be compared with them"
        if key is not None and key[0] == ordering.INSTANT and column.kind == "integer":
            hint = f"if these are seconds since 1970, write {key[1] // 10**9} for this time"
        raise Permanent(f"the field {column.name!r} holds {column.kind} values; {hint}", code="range")

    if column.kind == "integer" and isinstance(key[1], float):
        bound = math.floor(key[1]) if operator in (">", "<=") else math.ceil(key[1])
    placeholder, value = db.reader.bind_value(column, bound)
    return SqlCondition(f"{column.quoted} {operator} {placeholder}", (value,))


class ShardSpan(msgspec.Struct, omit_defaults=True, rename={"max_time": "latest", "null_cursors_apart": "apart"}):
    """The rows of a shard. `by`: the sort order. "odd" sorts by the key, and takes only the rows with null cursors.

    "values" is for a `group` whose keys come from `Relation.identify_by_values`.

    `to`: the last position. `until`: the highest value of the field when the run was planned. `below`: the rows with
    this value are in another shard. `max_time`: times at or after this are unusable; "": no limit.
    `null_cursors_apart`: the rows without a usable value are in another shard. `group`: only these rows. `horizon`: the
    cursor must not rise above this value, although the run collects higher ones. `recheck`: `until` is computed, so the
    database may round it to the type of the column, and the reader compares each row with it. `start`: the shard
    begins at this value instead of the cursor, to collect late rows. `skips_ties`: it begins above the cursor,
    because the sinks have the rows with that value.
    """

    by: Literal["key", "field", "odd", "values"] = "key"
    to: Position = None
    until: Any = None
    below: bool = False
    max_time: str = ""
    null_cursors_apart: bool = False
    group: KeyGroup | None = None
    horizon: Any = None
    recheck: bool = False
    start: Any = None
    skips_ties: bool = False


class FilterResult(NamedTuple):
    """What becomes of some rows. `max_cursor`: see `Batch.max_cursor`."""

    records: list[Record]
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    max_cursor: Any = None


class RowFilter:
    """Filters the rows that the database cannot filter. `native`: the field's column, if the database compared it.

    `keys`: the filter that the scan of a `KeyGroup` applies first.
    """

    keys: KeyFilter | None = None

    def __init__(self, context: CollectContext, native: Column | None, span: ShardSpan) -> None:
        request = context.request
        covers = context.shard.covers
        until = span.until
        max_time = span.max_time
        self._native = native
        self._span = span
        self._ranged = request.range is not None
        self._sinks_deduplicate = request.since is not None and request.since.keyed
        self._since = request.since
        self._reports_dropped = context.shard.key.startswith(FIRST_SHARD)
        self._is_past_end = (
            _match_nothing if until is None else ordering.build_cursor_filter(until, inclusive=span.below)
        )
        self._is_in_future = ordering.build_cursor_filter(max_time, inclusive=True) if max_time else _match_nothing

        bound: Any = None
        try:
            if request.since is not None:
                self.field = request.since.field
                bound = request.since.value
                self._keep = ordering.build_cursor_filter(bound, inclusive=request.since.inclusive)
            elif request.range is not None and covers is not None:
                self.field = request.range.field
                bound = covers[0]
                self._keep = ordering.build_range_filter(*covers)
        except ValueError as error:
            raise Permanent(str(error), code="range") from None
        if bound is None and until is not None:  # a first run: `until` decides which kind of values have a place
            bound = until
            self._keep = self._is_value_comparable
        self._domain = ordering.get_domain(bound)

    @property
    def keeps_usable_values(self) -> bool:
        """Whether the database has left out all other rows that the shard does not want."""
        return self._native is not None and self._span.group is None

    def filter_records(self, records: list[Record]) -> FilterResult:
        if self._span.group is not None:
            return self._filter_group(self._span.group, records)

        verdicts = [self.should_collect_row(record[self.field]) for record in records]
        kept = list(itertools.compress(records, verdicts))
        null_cursor_rows = [record for record, verdict in zip(records, verdicts, strict=True) if verdict is None]

        # The rows without a usable value are dropped, collected, left to another shard, or rejected.
        if self._ranged:
            return FilterResult(
                kept, dropped=self._count_dropped_rows(null_cursor_rows) if self._reports_dropped else ()
            )
        if self._sinks_deduplicate and (null_cursor_rows or self._span.horizon is not None):
            wanted = itertools.compress(records, (verdict is not False for verdict in verdicts))
            return FilterResult(list(wanted), max_cursor=self._find_max_cursor(kept))
        if self._span.null_cursors_apart:
            return FilterResult(kept)

        remedy = "so later runs could not tell whether the row is new; give every sink a key to collect such rows"
        rejected = [
            Rejected(row, f"{self._describe_unusable_value(row)}, {remedy}", "no-cursor") for row in null_cursor_rows
        ]
        return FilterResult(kept, rejected)

    def _filter_group(self, group: KeyGroup, records: list[Record]) -> FilterResult:
        """Keep the rows of a `boundary.KeyGroup` that still have its value."""
        if group.value is None or self._since is None:
            null_cursor_rows = [record for record in records if self.should_collect_row(record[self.field]) is None]
            return FilterResult(null_cursor_rows, max_cursor="")
        has_value = group.build_value_filter(self._since)
        return FilterResult([record for record in records if has_value(record[self.field])])

    def should_collect_row(self, value: Any) -> bool | None:
        """Check whether the run collects a row with this value. Returns None if the value is unusable as a cursor."""
        if value is None or value == "":
            return None

        if self._native is not None:  # the database has compared it with the bounds
            timed = self._span.max_time and self._native.kind in TIME_KINDS
            if timed and not is_usable_time(value, self._span.max_time):
                return None
            # With `recheck`, the database may have rounded the upper bound, and so let a higher value through.
            return not (self._span.recheck and self._is_past_end(value))

        if self._domain is None and ordering.to_sort_key(value) is None:  # a first run without any bound
            return None
        if not self._keep(value):
            return False if self._is_value_comparable(value) else None
        if self._is_in_future(value):
            return None
        # An "odd" shard takes only the rows without a usable value.
        return not (self._span.by == "odd" or self._is_past_end(value))

    def _is_value_comparable(self, value: Any) -> bool:
        is_text = self._domain == ordering.STRING and isinstance(value, str)
        return is_text or (self._domain is not None and ordering.get_domain(value) == self._domain)

    def _find_max_cursor(self, records: list[Record]) -> Any:
        """Return the value to which these rows may move the cursor, or "" if they must not move it."""
        tracker = ordering.MaxValue().include_values(record[self.field] for record in records)
        value = tracker.text if self._domain == ordering.STRING and tracker.texts else tracker.best
        if self._span.horizon is not None and ordering.build_cursor_filter(self._span.horizon)(value):
            return ordering.unwrap_cursor(self._span.horizon)
        return "" if value is None else value

    def _count_dropped_rows(self, records: list[Record]) -> list[Dropped]:
        """Count the rows by reason. Rows without a value are in no range, which needs no warning."""
        counts = Counter(map(self._describe_unusable_value, records))
        examples = {self._describe_unusable_value(record): record[self.field] for record in records}
        return [
            Dropped(reason, count, str(examples[reason]), expected=examples[reason] is None)
            for reason, count in counts.items()
        ]

    def _describe_unusable_value(self, record: Record) -> str:
        key = ordering.to_sort_key(record[self.field])
        if key is not None and self._is_in_future(record[self.field]):
            return f"the time in {self.field!r} lies in the future"
        if key is None or self._domain is None or self._native is not None:
            return f"no value in {self.field!r}"
        kinds = ordering.DOMAINS
        remedy = "write the bounds as the column has its values, or convert it in a query"
        return f"the value in {self.field!r} is of the kind {kinds[key[0]]}, not {kinds[self._domain]} ({remedy})"


def _match_nothing(_value: Any) -> bool:
    return False
