"""Which rows a range or a cursor selects.

Fields that hold numbers or times are compared by the database, which can use an index. `collect_node.plugin.ordering`
compares
all others row by row: text, and the columns of SQLite, whose values each have a type of their own.

Rows without a place. A row has no place in the order if its field is null, a time in the future, a zero date, or a
different kind of value than the cursor. A cursor cannot tell whether such a row is new. If every sink recognises
records by a key, each run collects these rows again. Otherwise `plugins.boundary` collects each of them once. If there
are too many for that, each run turns them into dead letters.
"""

import itertools
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from collect_node.plugin import CollectContext, Dropped, Permanent, Record, Rejected, ordering
from plugins.boundary import equal_to
from plugins.sql.database import Column, Condition, Database, either

INSTANTS = ("date", "datetime", "timestamp")
EARLIEST = "0001-01-01"
"""Lower times, such as zero dates and `-infinity`, cannot become a cursor."""
FIRST = "0000"
"""The shard that counts the rows that no part of a range can select."""


def is_native(column: Column) -> bool:
    """Whether the database orders the column as `collect_node.plugin.ordering` does."""
    return _domain(column) is not None


def is_null(column: Column) -> Condition:
    return Condition(f"{column.quoted} IS NULL")


def is_known(column: Column) -> Condition:
    return Condition(f"{column.quoted} IS NOT NULL")


def unplaced(db: Database, column: Column, latest: str) -> Condition:
    """The rows that have no place in the order of the column: null, or a time that is not ordinary."""
    if not latest or column.kind not in INSTANTS:
        return is_null(column)
    return either([is_null(column), compared(db, column, "<", EARLIEST), compared(db, column, ">=", latest)])


def is_ordinary_time(text: str, latest: str) -> bool:
    """Whether a value of a time column lies between `EARLIEST` and `latest`, exactly as the database would answer."""
    return EARLIEST <= text < latest and text[4] == "-" and not text.endswith("BC")


def _domain(column: Column) -> int | None:
    if column.kind in INSTANTS:
        return ordering.INSTANT
    return ordering.NUMBER if column.kind.startswith(("integer", "number", "decimal")) else None


def compared(db: Database, column: Column, sign: str, bound: Any) -> Condition:
    """`column sign bound`. Raises Permanent if the two are of different kinds."""
    key = ordering.to_sort_key(bound)
    domain = _domain(column)
    if key is None or key[0] != domain:
        raise Permanent(f"the field {column.name!r} holds {column.kind} values; {_advice(column, key)}", code="range")
    if column.kind == "integer" and isinstance(key[1], float):
        bound = math.floor(key[1]) if sign in (">", "<=") else math.ceil(key[1])
    mark, value = db.bound(column, bound)
    return Condition(f"{column.quoted} {sign} {mark}", (value,))


def _advice(column: Column, key: ordering.SortKey | None) -> str:
    if key is not None and key[0] == ordering.INSTANT and column.kind == "integer":
        return f"if these are seconds since 1970, write {key[1] // 10**9} for this time"
    return f"{key and key[1]!r} cannot be compared with them"


class Sifted(NamedTuple):
    """What becomes of some rows. `high`: see `Batch.max_cursor`."""

    records: list[Record]
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    high: Any = None


class RowFilter:
    """Filters the rows that the database cannot filter.

    Args:
        context: The shard.
        native: The column of the field, if the database has already compared its values.
        until: The highest value that belongs to the run.
        below: `until` itself is excluded.
        latest: Times at or after this have no place. "": there are none.
        apart: Another shard collects the rows without a place.
        only_odd: No row with a place belongs to the shard.
        horizon: The cursor must not rise above this value.

    """

    def __init__(
        self,
        context: CollectContext,
        native: Column | None,
        *,
        until: Any = None,
        below: bool = False,
        latest: str = "",
        apart: bool = False,
        only_odd: bool = False,
        horizon: Any = None,
    ) -> None:
        request, covers = context.request, context.shard.covers
        self._native, self._ranged = native, request.range is not None
        self._again = request.since is not None and request.since.keyed
        self._counts = context.shard.key.startswith(FIRST)
        self._latest, self._apart, self._only_odd, self._horizon = latest, apart, only_odd, horizon
        self._above = _never if until is None else ordering.build_cursor_filter(until, inclusive=below)
        self._ahead = ordering.build_cursor_filter(latest, inclusive=True) if latest else _never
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

    def sift(self, records: list[Record]) -> Sifted:
        verdicts = [self.belongs(record[self._field]) for record in records]
        kept = [*itertools.compress(records, verdicts)]
        odd = [record for record, verdict in zip(records, verdicts, strict=True) if verdict is None]
        if self._ranged:
            return Sifted(kept, dropped=self._dropped(odd) if self._counts else ())
        if self._again and (odd or self._horizon is not None):
            wanted = itertools.compress(records, (verdict is not False for verdict in verdicts))
            return Sifted([*wanted], high=self._high(kept))
        if self._apart:
            return Sifted(kept)
        return Sifted(kept, [Rejected(record, self._reason(record), "no-cursor") for record in odd])

    def sift_group(self, value: Any, records: list[Record]) -> Sifted:
        """Keep the rows of a `boundary.Group` that still have its value."""
        if value is None:
            return Sifted([record for record in records if self.belongs(record[self._field]) is None], high="")
        is_equal = equal_to(value)
        return Sifted([record for record in records if is_equal(record[self._field])])

    def belongs(self, value: Any) -> bool | None:
        """Whether the run collects a row with this value. None: the value has no place in the order."""
        if value is None or value == "":
            return None
        if self._native is not None:
            timed = self._latest and self._native.kind in INSTANTS
            return None if timed and not is_ordinary_time(value, self._latest) else True
        if self._kind is None and ordering.to_sort_key(value) is None:
            return None
        if self._keep(value):
            return None if self._ahead(value) else not (self._only_odd or self._above(value))
        return False if self._is_comparable(value) else None

    def _is_comparable(self, value: Any) -> bool:
        if self._kind == ordering.STRING and isinstance(value, str):
            return True
        key = ordering.to_sort_key(value)
        return key is not None and key[0] == self._kind

    def _high(self, records: list[Record]) -> Any:
        """Return the value to which these rows may move the cursor, or "" if they must not move it."""
        high = ordering.MaxValue().include_values(record[self._field] for record in records)
        value = high.text if self._kind == ordering.STRING and high.texts else high.best
        if self._horizon is not None and ordering.build_cursor_filter(self._horizon)(value):
            return ordering.unwrap_cursor(self._horizon)
        return "" if value is None else value

    def _reason(self, record: Record) -> str:
        return (
            f"{self._describe(record)}, so later runs could not tell whether the record is new; "
            "give every sink a key to collect such records"
        )

    def _dropped(self, records: list[Record]) -> list[Dropped]:
        """Rows without a value are in no range, which needs no warning."""
        counts = Counter(map(self._describe, records))
        examples = {self._describe(record): record[self._field] for record in records}
        return [
            Dropped(reason, count, str(examples[reason]), expected=examples[reason] is None)
            for reason, count in counts.items()
        ]

    def _describe(self, record: Record) -> str:
        key = ordering.to_sort_key(record[self._field])
        if key is not None and self._ahead(record[self._field]):
            return f"the time in {self._field!r} lies in the future"
        if key is None or self._kind is None or self._native is not None:
            return f"no value in {self._field!r}"
        kinds = ordering.DOMAINS
        remedy = "write the bounds as the column has its values, or convert it in a query"
        return f"the value in {self._field!r} is of the kind {kinds[key[0]]}, not {kinds[self._kind]} ({remedy})"


def _never(_value: Any) -> bool:
    return False
