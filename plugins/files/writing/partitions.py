"""Hive partitioning: folders such as `country=DE/`, as Hive, Spark and DuckDB write and expect them.

A sink distributes records over such folders by the values of their fields. A source adds the values in the folder names
to the records, because most writers store a partition column nowhere else.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

from collect_node._data import ordering
from collect_node._data.exact_json import to_text
from collect_node._plugin.options import InvalidOption
from collect_node._plugin.tree import escape_name
from collect_node.grouping import group_by
from collect_node.plugin import Dropped, Permanent, Record, RecordError
from plugins.files.stores.inputs import InputFile

TIME_UNITS = {"year": 4, "month": 7, "day": 10, "hour": 13}
"""Time unit -> the length of an instant's text up to that unit."""
NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
MAX_VALUE_BYTES = 200
MAX_PARTITIONS = 10_000
_SPECIAL = re.compile(r'[\x00-\x1f\x7f"#%\'*/:=?\\{\[\]^]|^\.')
_ROOT = re.compile(r"^(?:\w+://[^/]*/|[^/:]*:)")
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
INTEGER_FLAGS = "abcdefghijklm"
"""The flags in the key of a shard which say that the first, second, ... partition column holds integers."""


def parse_partition_path(input_file: InputFile) -> dict[str, Any]:
    """Return the partition columns in the path of a file, with their values as text or None."""
    folders = [*_ROOT.sub("", input_file.file.name).split("/")[:-1], *(input_file.member or "").split("/")[:-1]]
    pairs = (escape_name(folder).partition("=") for folder in folders)
    values = {}
    for name, separator, value in pairs:
        if name and separator:
            values[unquote(name)] = None if value == NULL_PARTITION else unquote(value)
    return values


def flag_integer_columns(inputs: Iterable[InputFile]) -> str:
    """Return the flags of the partition columns that hold integers in all files. `007` is text, to keep its zeros."""
    columns = itertools.zip_longest(*(parse_partition_path(input_file).values() for input_file in inputs))
    flags = ""
    for flag, values in zip(INTEGER_FLAGS, columns, strict=False):
        if all(value is None or _INTEGER.fullmatch(value) for value in values):
            flags += flag
    return flags


def convert_integer_columns(values: Mapping[str, Any], flags: str) -> dict[str, Any]:
    """Return the partition values of a file, with integers in the columns that `flags` names."""
    integers = {name for flag, name in zip(INTEGER_FLAGS, values, strict=False) if flag in flags}
    return {name: int(value) if value and name in integers else value for name, value in values.items()}


def add_partition_values(records: Sequence[Record], values: Mapping[str, Any]) -> list[Dropped]:
    """Add the values of the folders to the records, and report the values that were not used.

    A value in the file has priority: it has its type, and it may be more precise than the name of the folder.
    """
    unused = []
    for name, value in values.items():
        in_file = Counter(to_text(record[name]) for record in records if record.get(name) is not None)
        unused += report_unused_value(name, value, in_file)
        for record in records:
            if record.get(name) is None:
                record[name] = value
    return unused


def report_unused_value(name: str, value: Any, in_file: Counter[Any]) -> list[Dropped]:
    """Report the records whose own value differs from that of their folder. `in_file`: counts their values."""
    expected = ordering.to_sort_key(to_text(value))
    count = sum(count for own, count in in_file.items() if ordering.to_sort_key(to_text(own)) != expected)
    reason = "a partition folder's value was not used, because the file has another one"
    return [Dropped(reason, count, f"{name}={to_text(value)}", expected=True)] if count else []


def check_partition(partition_by: Sequence[str]) -> None:
    for text in partition_by:
        field, unit = split_time_unit(text)
        if not field or (":" in text and not unit):
            raise InvalidOption(
                "partition",
                f"{text!r} is neither a field nor the part of a time",
                allowed='a field, or a field with ":year", ":month", ":day" or ":hour"',
            )


class Partitioner:
    """Chooses the partition folder of each record. `partition_by`: fields such as "country" or "sold:month"."""

    def __init__(self, partition_by: Sequence[str]) -> None:
        self._partition_by = partition_by
        self.fields = [split_time_unit(text) for text in partition_by]
        self._folders: set[str] = set()
        self._cache: dict[Any, str] = {}

    def group_by_folder(self, records: Iterable[Record]) -> dict[str, list[Record]]:
        """Group records by partition folder. Raises RecordError for a record that fits into none."""
        return group_by(records, self.choose_folder)

    def choose_folder(self, record: Record) -> str:
        """Return the partition folder of a record. Raises RecordError if it fits into none."""
        try:
            values = tuple(record.get(field) for field, _ in self.fields)
            key = (*values, *map(type, values))  # 1, 1.0 and True are equal, but name different folders
            if key in self._cache:
                return self._cache[key]
        except TypeError:
            raise RecordError(record, "a list or an object cannot name a folder", code="partition") from None

        folder = "/".join(
            f"{field}{'_' if unit else ''}{unit}={_format_partition_value(value, unit, record)}"
            for (field, unit), value in zip(self.fields, values, strict=True)
        )

        if len(self._cache) >= ordering.MAX_CACHED_VALUES:
            self._cache.clear()
        self._folders.add(folder)
        if len(self._folders) > MAX_PARTITIONS:
            raise Permanent(
                f"partition {', '.join(self._partition_by)} makes more than {MAX_PARTITIONS:,} folders; choose fields "
                "with fewer values, or a part of the time, such as :month",
                code="partition",
            )
        self._cache[key] = folder
        return folder


def split_time_unit(text: str) -> tuple[str, str]:
    field, _, unit = text.rpartition(":")
    return (field, unit) if field and unit in TIME_UNITS else (text, "")


def _format_partition_value(value: Any, unit: str, record: Record) -> str:
    if value is None or value == "":
        return NULL_PARTITION
    if unit:
        instant = ordering.to_canonical(value)
        if not isinstance(instant, str) or ordering.to_sort_key(value) is None or ordering.is_text(value):
            raise RecordError(record, f"{value!r} is not a time, so it has no {unit}", code="partition")
        return instant[: TIME_UNITS[unit]].replace("T", "-")
    text = to_text(value)
    name = _SPECIAL.sub(lambda match: f"%{ord(match[0]):02X}", text)
    if len(name.encode()) > MAX_VALUE_BYTES:
        raise RecordError(record, f"{text[:50]!r}… is too long for the name of a folder", code="partition")
    return name
