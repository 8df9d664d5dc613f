"""Keeps the types of a dead letter, so that a replay stores the same values as the run would have.

The record of a dead letter is plain JSON, which people read and edit. Its types are the schema of its batch, and the
paths of the values that have lost their kind: long numbers, which are text there, and the null of a JSON column.
"""

import base64
import contextlib
import copy
import functools
import operator
import zlib
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import msgspec

from collect_node.plugin import JsonText, Record, Schema
from collect_node.plugin.exact_json import from_json
from collect_node.plugin.values import to_json_value

_Path = tuple[str | int, ...]
_Types = tuple[Schema, tuple[_Path, ...]]


def encode_types(record: Any, schema: Schema) -> str:
    """Return the types of a record as compressed text; "" if there is nothing to keep."""
    paths: list[_Path] = []
    with contextlib.suppress(ValueError, RecursionError):
        for name, value in record.items() if isinstance(record, dict) else ():
            plain = to_json_value(value)
            paths += [(name,)] if plain is None and value is not None else _iter_long_numbers(plain, (name,))
    with contextlib.suppress(UnicodeEncodeError):
        return _compress_types((schema, tuple(paths))) if schema.fields or paths else ""
    return ""


def _iter_long_numbers(value: Any, path: _Path) -> Iterator[_Path]:
    if isinstance(value, dict | list):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_long_numbers(item, (*path, step))
    elif isinstance(value, Decimal) or (isinstance(value, int) and not -(1 << 63) <= value < 1 << 64):
        yield path


@functools.lru_cache(maxsize=16)
def _compress_types(types: _Types) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(types))).decode()


def restore_types(record: Record, text: str) -> tuple[Record, Schema]:
    """Return the record of a dead letter as it was, and its schema. Values that a user has replaced stay."""
    if not text:
        return record, Schema()
    schema, paths = msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=_Types)
    record, declared = copy.deepcopy(record), schema.index_fields()
    for *outer, last in paths:
        with contextlib.suppress(LookupError, TypeError, ValueError):
            parent: Any = functools.reduce(operator.getitem, outer, record)  # type: ignore[arg-type]
            if parent[last] is None and not outer and declared[str(last)].type.kind == "json":
                parent[last] = JsonText("null")
            elif isinstance(number := from_json(parent[last]), int | float | Decimal):
                parent[last] = Decimal(parent[last]) if isinstance(number, float) else number
    return record, schema
