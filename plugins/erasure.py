"""Selects the stored records that a sink must delete: a person's records, or expired ones."""

import datetime as dt
from typing import Any

import msgspec

from plugins import ordering
from plugins.digits import text_of


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The records of `task` whose `field` has one of the `values`, or is a time earlier than `before`.

    Values are compared as exact text: "7" finds 7, but not "007". `before`: RFC 3339 in UTC. `plan`: only count.
    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False

    def matches(self, value: Any) -> bool:
        """Whether a record with this value in `field` must be erased."""
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and text_of(value) in self.values
        key, bound = ordering.parse(value), ordering.parse(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    @property
    def day(self) -> str:
        """For stores that compare times as text. Any text below this is earlier than `before`, in any time zone."""
        return str(dt.date.fromisoformat(self.before[:10]) - dt.timedelta(days=1))
