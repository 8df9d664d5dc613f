"""Distributes records over folders by the values of their fields: `country=DE/`, as Hive, Spark and DuckDB expect."""

import re
from collections.abc import Iterable, Sequence
from typing import Any

from plugins import ordering
from plugins.api import Permanent, Record, RecordError
from plugins.digits import to_json
from plugins.options import InvalidOption

UNITS = {"year": 4, "month": 7, "day": 10, "hour": 13}
"""Time unit -> the length of an instant's text up to that unit."""
NULL = "__HIVE_DEFAULT_PARTITION__"
LONGEST = 200
MOST_FOLDERS = 10_000
_SPECIAL = re.compile(r'[\x00-\x1f\x7f"#%\'*/:=?\\{\[\]^]|^\.')


def check_partition(wanted: Sequence[str]) -> None:
    """Raises InvalidOption."""
    for text in wanted:
        field, _, unit = text.rpartition(":") if text.rpartition(":")[2] in UNITS else (text, "", "")
        if not field or (":" in text and not unit):
            raise InvalidOption(
                "partition",
                f"{text!r} is neither a field nor the part of a time",
                allowed='a field, or a field with ":year", ":month", ":day" or ":hour"',
            )


class Partitions:
    """`wanted`: the fields to partition by, such as "country" or "sold:month"."""

    def __init__(self, wanted: Sequence[str]) -> None:
        self._wanted = wanted
        self._fields = [_split(text) for text in wanted]
        self._folders: set[str] = set()
        self._known: dict[Any, str] = {}

    def split(self, records: Iterable[Record]) -> dict[str, list[Record]]:
        """Folder -> its records. Raises RecordError for a record that fits into none."""
        found: dict[str, list[Record]] = {}
        for record in records:
            found.setdefault(self.folder(record), []).append(record)
        return found

    def folder(self, record: Record) -> str:
        """Raises RecordError if the record fits into none."""
        try:
            values = tuple(record.get(field) for field, _ in self._fields)
            key = (*values, *map(type, values))
            if key in self._known:
                return self._known[key]
        except TypeError:
            raise RecordError(record, "a list or an object cannot name a folder", code="partition") from None
        folder = "/".join(
            f"{field}_{unit}={_named(value, unit, record)}"
            if unit
            else f"{field}={_named(value, unit, record)}"
            for (field, unit), value in zip(self._fields, values, strict=True)
        )
        if len(self._known) >= ordering.MEMO:
            self._known.clear()
        self._folders.add(folder)
        if len(self._folders) > MOST_FOLDERS:
            raise Permanent(
                f"partition {', '.join(self._wanted)} makes more than {MOST_FOLDERS:,} folders; choose fields with "
                "fewer values, or a part of the time, such as :month",
                code="partition",
            )
        self._known[key] = folder
        return folder


def _split(text: str) -> tuple[str, str]:
    field, _, unit = text.rpartition(":")
    return (field, unit) if field and unit in UNITS else (text, "")


def _named(value: Any, unit: str, record: Record) -> str:
    if value is None or value == "":
        return NULL
    if unit:
        instant = ordering.canonical(value)
        if not isinstance(instant, str) or ordering.parse(value) is None or ordering.is_text(value):
            raise RecordError(record, f"{value!r} is not a time, so it has no {unit}", code="partition")
        return instant[: UNITS[unit]].replace("T", "-")
    text = value if isinstance(value, str) else to_json(value).decode()
    name = _SPECIAL.sub(lambda found: f"%{ord(found[0]):02X}", text)
    if len(name.encode()) > LONGEST:
        raise RecordError(record, f"{text[:50]!r}… is too long for the name of a folder", code="partition")
    return name
