"""Which rows a range or a cursor selects.

Fields that hold numbers or times are compared by the database, which can use an index. `plugins.ordering` compares
all others row by row: text, and the columns of SQLite, whose values each have a type of their own.

Rows without a place. A row has no place in the order if its field is null, a time in the future, or a different kind of
value than the cursor. A cursor cannot tell whether such a row is new. If every sink recognises records by a key, each
run collects these rows again. Otherwise `ties` collects each of them once. If there are too many for that, each run
turns them into dead letters.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from plugins import ordering
from plugins.api import CollectContext, Dropped, Permanent, Record, Rejected
from plugins.sql.database import Column, Condition, Database, either

INSTANTS = ("date", "datetime", "timestamp")
FIRST = "0000"
"""The shard that counts the rows that no part of a range can select."""


def is_native(column: Column) -> bool:
    """Whether the database orders the column as `plugins.ordering` does."""
    return _domain(column) is not None


def is_null(column: Column) -> Condition:
    return Condition(f"{column.quoted} IS NULL")


def is_known(column: Column) -> Condition:
    return Condition(f"{column.quoted} IS NOT NULL")


def unplaced(db: Database, column: Column, latest: str) -> Condition:
    """The rows that have no place in the order of the column: null, or a time at or after `latest`."""
    return either([is_null(column), *([compared(db, column, ">=", latest)] if latest else [])])


def _domain(column: Column) -> int | None:
    if column.kind in INSTANTS:
        return ordering.INSTANT
    return ordering.NUMBER if column.kind.startswith(("integer", "number", "decimal")) else None


def compared(db: Database, column: Column, sign: str, bound: Any) -> Condition:
    """`column sign bound`. Raises Permanent if the two are of different kinds."""
    key = ordering.parse(bound)
    domain = _domain(column)
    if key is None or key[0] != domain:
        raise Permanent(
            f"the field {column.name!r} holds {column.kind} values; {_advice(column, key)}", code="range"
        )
    if column.kind == "integer" and isinstance(key[1], float):
        bound = math.floor(key[1]) if sign in (">", "<=") else math.ceil(key[1])
    mark, value = db.bound(column, bound)
    return Condition(f"{column.quoted} {sign} {mark}", (value,))


def _advice(column: Column, key: ordering.Key | None) -> str:
    if key is not None and key[0] == ordering.INSTANT and column.kind == "integer":
        return f"if these are seconds since 1970, write {key[1] // 10**9} for this time"
    return f"{key and key[1]!r} cannot be compared with them"


class Sifted(NamedTuple):
    """What becomes of some rows. `high`: as in `Batch`."""

    records: list[Record]
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    high: Any = None


class RowFilter:
    """Filters the rows that the database cannot filter. `native`: the database has compared the non-null values.

    `until`: the highest value that belongs to the run; `below`: `until` itself is excluded. `latest`: times at or after
    this have no place; "": there are none. `apart`: another shard collects the rows without a place.
    """

    def __init__(
        self,
        context: CollectContext,
        *,
        native: bool,
        until: Any = None,
        below: bool = False,
        latest: str = "",
        apart: bool = False,
    ) -> None:
        request, covers = context.request, context.shard.covers
        self._native, self._ranged = native, request.range is not None
        self._again = request.since is not None and request.since.keyed
        self._counts = context.shard.key.startswith(FIRST)
        self._apart = apart
        self._above = _never if native or until is None else ordering.after(until, inclusive=below)
        self._ahead = ordering.after(latest, inclusive=True) if latest else _never
        bound: Any = None
        try:
            if request.since is not None:
                self._field, bound = request.since.field, request.since.value
                self._keep = ordering.after(bound, inclusive=request.since.inclusive)
            elif request.range is not None and covers is not None:
                self._field, bound = request.range.field, covers[0]
                self._keep = ordering.predicate(*covers)
        except ValueError as error:
            raise Permanent(str(error), code="range") from None
        self._kind = None if (key := ordering.parse(bound)) is None else key[0]

    def sift(self, records: list[Record]) -> Sifted:
        kept: list[Record] = []
        odd: list[Record] = []
        for record in records:
            belongs = self.belongs(record[self._field])
            if belongs is None:
                odd.append(record)
            if belongs or (belongs is None and self._again):
                kept.append(record)
        if self._ranged:
            return Sifted(kept, dropped=self._dropped(odd) if self._counts else ())
        if self._again:
            return Sifted(kept, high=self._high(kept) if odd else None)
        if self._apart:
            return Sifted(kept)
        return Sifted(kept, [Rejected(record, self._reason(record), "no-cursor") for record in odd])

    def belongs(self, value: Any) -> bool | None:
        """Whether the run collects a row with this value. None: the value has no place in the order."""
        if value is not None and value != "" and (self._native or self._keep(value)):
            return None if self._ahead(value) else not self._above(value)
        key = ordering.parse(value)
        if key is None or self._kind is None:
            return None if key is None else False
        same = key[0] == self._kind or (self._kind == ordering.STRING and isinstance(value, str))
        return False if same else None

    def _high(self, records: list[Record]) -> Any:
        """The highest value that is not in the future, or "" if all are. None if no value is in the future."""
        values = [record[self._field] for record in records]
        rest = [value for value in values if not self._ahead(value)]
        return None if len(rest) == len(values) else ordering.High().over(rest).best or ""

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
        key = ordering.parse(record[self._field])
        if key is not None and self._ahead(record[self._field]):
            return f"the time in {self._field!r} lies in the future"
        if key is None or self._kind is None:
            return f"no value in {self._field!r}"
        kinds = ordering.DOMAINS
        remedy = "write the bounds as the column has its values, or convert it in a query"
        return (
            f"the value in {self._field!r} is of the kind {kinds[key[0]]}, not {kinds[self._kind]} ({remedy})"
        )


def _never(_value: Any) -> bool:
    return False
