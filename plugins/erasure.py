"""Which stored records a sink is to delete: those of a person, or those that are too old."""

import datetime as dt
from typing import Any

import msgspec

from plugins import ordering
from plugins.digits import text_of


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The records of `task` whose `field` has one of the `values`, or is a time that lies `before` an instant.

    Values are compared as exact text: "7" finds 7, but not "007". `before`: RFC 3339 in UTC. `plan`: only count.
    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False

    def matches(self, value: Any) -> bool:
        """`value`: that of the field in a record."""
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and text_of(value) in self.values
        key, bound = ordering.parse(value), ordering.parse(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    @property
    def day(self) -> str:
        """For stores that compare times as text. A smaller text lies `before`, in whatever zone it is written."""
        return str(dt.date.fromisoformat(self.before[:10]) - dt.timedelta(days=1))
