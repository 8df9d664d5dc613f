"""Selects the stored records that a sink must delete: a person's records, or expired ones."""

import contextlib
import datetime as dt
import re
from typing import Any
from urllib.parse import unquote

import msgspec

from collect_node.plugin import ordering
from collect_node.plugin.exact_json import text_of

_SHORT_NUMBER = re.compile(r"-?\d{1,4}")
"""Such a number occurs by chance in times and error messages."""


class Erasure(msgspec.Struct, frozen=True, kw_only=True):
    """The records of `task` whose `field` has one of the `values`, or is a time earlier than `before`.

    Values are compared as exact text: "7" finds 7, but not "007". `before`: RFC 3339 in UTC. `plan`: only count.
    `counted_positions`: the numbers in the source's positions count bytes, records or pages, so they are not values.
    """

    task: str
    field: str
    values: tuple[str, ...] = ()
    before: str = ""
    plan: bool = False
    counted_positions: bool = False

    def matches(self, value: Any) -> bool:
        """Whether a record with this value in `field` must be erased."""
        if isinstance(value, dt.date):
            value = value.isoformat()
        if not self.before:
            return value is not None and text_of(value) in self.values
        key, bound = ordering.parse(value), ordering.parse(self.before)
        return key is not None and bound is not None and key[0] == ordering.INSTANT and key < bound

    def occurs_in_checkpoint(self, position: Any, cursor: Any = None) -> bool:
        """Whether a value is a part of a position, such as the key at which a shard ends, or of a cursor."""
        return self.occurs_in(position, numbers=not self.counted_positions) or self.occurs_in(cursor)

    def occurs_in(self, data: Any, *, numbers: bool = True) -> bool:
        """Whether one of the values occurs anywhere in a JSON value: as a part of it, or as a whole word of a text."""
        if isinstance(data, dict | list | tuple):
            parts = [*data, *data.values()] if isinstance(data, dict) else data
            return any(self.occurs_in(part, numbers=numbers) for part in parts)
        if not isinstance(data, str):
            return numbers and data is not None and text_of(data) in self.values
        if data in self.values:
            return numbers or not data.isdigit()
        if data.startswith(('"', "[", "{")):
            with contextlib.suppress(ValueError, RecursionError):  # some positions are JSON as text
                return self.occurs_in(msgspec.json.decode(data), numbers=numbers)
        return any(
            re.search(rf"(?<![\w.@-]){re.escape(value)}(?![\w@-]|\.\w)", text)
            for text in {data, unquote(data)}
            for value in self.values
            if value in text and not _SHORT_NUMBER.fullmatch(value)
        )

    @property
    def day(self) -> str:
        """For stores that compare times as text. Any text below this is earlier than `before`, in any time zone."""
        return str(dt.date.fromisoformat(self.before[:10]) - dt.timedelta(days=1))
