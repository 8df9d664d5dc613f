"""Keeps the types of a dead letter, so that a replay stores the same values as the run would have.

The record of a dead letter is plain JSON, which people read and edit. Its types are the schema of its row batch, and
the paths of the values whose type the JSON form does not show: an explicit JSON null, and the values that are stored as
text, such as long numbers, dates, bytes and the ids of MongoDB.
"""

import base64
import contextlib
import copy
import datetime as dt
import functools
import operator
import uuid
import zlib
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import msgspec

from collect_node._data.values import convert_value, infer_type, to_json_value
from collect_node.plugin import JsonText, Record, Schema, Type

_Path = tuple[str | int, ...]
_Types = tuple[Schema, tuple[tuple[_Path, str], ...]]


def encode_types(record: Any, schema: Schema) -> str:
    """Return the types of a record as compressed text; "" if there is nothing to keep."""
    with contextlib.suppress(ValueError, RecursionError):
        kinds = tuple(_iter_lost_kinds(record, ())) if isinstance(record, dict) else ()
        return _compress_types((schema, kinds)) if schema.fields or kinds else ""
    return ""


def _iter_lost_kinds(value: Any, path: _Path) -> Iterator[tuple[_Path, str]]:
    """Yield the path and the kind of each value whose kind its JSON form does not show."""
    if isinstance(value, JsonText):
        value = to_json_value(value)
        if value is None:
            yield path, "null"

    # The MongoDB source attaches the `original` BSON value, such as an ObjectId, to its plain form.
    if hasattr(value, "original"):
        yield path, "bson"
    elif isinstance(value, dict | list):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_lost_kinds(item, (*path, step))
    elif isinstance(value, Decimal):
        yield path, "decimal"
    # An integer that does not fit into 64 bits becomes text in the JSON form.
    elif isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
        yield path, "integer"
    elif isinstance(value, dt.date | bytes | uuid.UUID):
        yield path, infer_type([value]).kind


@functools.lru_cache(maxsize=16)
def _compress_types(types: _Types) -> str:
    return base64.b64encode(zlib.compress(msgspec.json.encode(types))).decode()


def restore_types(record: Record, text: str) -> tuple[Record, Schema]:
    """Return the record of a dead letter with its values in their original types, and its schema.

    `text` is the result of `encode_types`. A value that a user has edited stays as it is if it no longer fits its type.
    """
    if not text:
        return record, Schema()
    schema, kinds = msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=_Types)
    record = copy.deepcopy(record)
    for (*outer, last), kind in kinds:
        with contextlib.suppress(LookupError, TypeError, ValueError):
            parent: Any = functools.reduce(operator.getitem, outer, record)  # type: ignore[arg-type]
            parent[last] = _restore_value(parent[last], kind)
    return record, schema


def _restore_value(value: Any, kind: str) -> Any:
    if kind == "null":
        return JsonText("null") if value is None else value
    if kind == "bson":
        from plugins.mongodb.types import restore_original

        return restore_original(value)
    if not isinstance(value, str):
        return value
    return int(value) if kind == "integer" else convert_value(value, Type(kind))
