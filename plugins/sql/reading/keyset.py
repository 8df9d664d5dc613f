"""Builds the ORDER BY and WHERE clauses of keyset pagination.

Invariant: a page is sorted and compared by the same expressions, and a position holds their exact values. The form that
a value has in a record is often not good enough. For example, the text of a number sorts differently from the number,
and MySQL sorts an ENUM by its place in the list but compares it as text. So each dialect describes its key columns with
a `SortKey`.

A position is the value of the key in a row, or the list of values if the key has several columns. It may name only the
first columns. None means "no position", so a key that is NULL has the position `[None]`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from collect_node.plugin import Position
from plugins.sql.database import Database, Row, SortKey, SqlCondition, join_and, join_or

_NO_ROWS = SqlCondition("1 = 0")


@dataclass(eq=False, repr=False)
class Keyset:
    """The order that some sort keys give to the rows."""

    db: Database
    keys: Sequence[SortKey]

    def build_order_by(self, *, reverse: bool = False) -> str:
        return ", ".join(f"{key.expression} {'ASC' if key.descending == reverse else 'DESC'}" for key in self.keys)

    def to_position(self, values: Row) -> Position:
        """Turn the values that the driver returned for each `SortKey.select` into a position."""
        parts = [
            value if key.decode is None or value is None else key.decode(value)
            for key, value in zip(self.keys, values, strict=True)
        ]
        return parts if len(parts) > 1 or parts[0] is None else parts[0]

    def where_after(self, position: Position) -> SqlCondition:
        """Select the rows that follow the position."""
        return self._compare_position(position, forward=True, inclusive=False)

    def where_from(self, position: Position) -> SqlCondition:
        """Select the rows at the position and after it."""
        return self._compare_position(position, forward=True, inclusive=True)

    def where_up_to(self, position: Position) -> SqlCondition:
        """Select the rows at the position and before it."""
        return self._compare_position(position, forward=False, inclusive=True)

    def where_at(self, position: Position) -> SqlCondition:
        return join_and(self._compare_column(key, "=", value) for key, value in self._pair_with_keys(position))

    def where_null(self, key: SortKey) -> SqlCondition:
        return SqlCondition(f"{key.expression} {self.db.null_test}")

    def _pair_with_keys(self, position: Position) -> list[tuple[SortKey, Any]]:
        return list(zip(self.keys, position if isinstance(position, list) else [position], strict=False))

    def _compare_position(self, position: Position, *, forward: bool, inclusive: bool) -> SqlCondition:
        """Write the comparison in the form for which the database uses an index.

        That is `(a, b) > (x, y)` where it is possible, and `a >= x AND (a > x OR a = x AND b > y)` elsewhere.
        """
        pairs = self._pair_with_keys(position)
        # The sign is "<" to go forward in a descending key, or backward in an ascending one.
        signs = ["<" if key.descending == forward else ">" for key, _ in pairs]
        last_sign = f"{signs[-1]}=" if inclusive else signs[-1]
        is_plain = all(value is not None and _is_plain_key(key) for key, value in pairs)
        has_one_direction = len(set(signs)) == 1
        if len(pairs) > 1 and self.db.row_comparisons and is_plain and has_one_direction:
            placeholders, values = zip(*(key.bind(value) for key, value in pairs), strict=True)
            columns = ", ".join(_format_operand(key) for key, _ in pairs)
            return SqlCondition(f"({columns}) {last_sign} ({', '.join(placeholders)})", values)

        # Nest the comparisons, from the last column to the first.
        condition = self._compare_column(pairs[-1][0], last_sign, pairs[-1][1])
        for (key, value), sign in reversed(list(zip(pairs[:-1], signs, strict=False))):
            tied = join_and([self._compare_column(key, "=", value), condition])
            beyond = join_or([self._compare_column(key, sign, value), tied])
            condition = join_and([self._compare_column(key, f"{sign}=", value), beyond])
        return condition

    def _compare_column(self, key: SortKey, sign: str, value: Any) -> SqlCondition:
        """Compare one column. NULL counts as the highest or the lowest value, as in the database's ORDER BY."""
        towards_null = sign[0] == (">" if self.db.nulls_last else "<")
        if value is None:
            parts = [self.where_null(key)] if "=" in sign else []
            if sign != "=" and not towards_null:
                parts.append(SqlCondition(f"NOT ({self.where_null(key).text})"))
            return join_or(parts) if parts else _NO_ROWS

        condition = _compare_value(key, sign, value)
        return join_or([condition, self.where_null(key)]) if key.nullable and towards_null else condition


def _is_plain_key(key: SortKey) -> bool:
    """Check that a key may be part of a comparison of rows."""
    return not (key.nullable or key.operators or key.collated)


def _format_operand(key: SortKey) -> str:
    return f"CAST({key.expression} AS {key.cast})" if key.cast else key.expression


def _compare_value(key: SortKey, sign: str, value: Any) -> SqlCondition:
    if key.members and type(value) is int:
        compare = {"<": int.__lt__, "<=": int.__le__, "=": int.__eq__, ">=": int.__ge__, ">": int.__gt__}[sign]
        wanted = [str(member) for member in range(key.members + 1) if compare(member, value)]
        # Repeat a member: for a list of one, MySQL reads all of its rows and ignores the following columns.
        return SqlCondition(f"{key.expression} IN ({', '.join(wanted + wanted[:1])})") if wanted else _NO_ROWS
    placeholder, parameter = key.bind(value)
    operator = f"OPERATOR({key.operators}.{sign})" if key.operators else sign
    return SqlCondition(f"{_format_operand(key)} {operator} {placeholder}", (parameter,))
