"""Finds documents that would share one row of a mirror, which stores `_id` values of several types as text."""

import contextlib
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import bson

from collect_node._data.types import TEXT
from collect_node._data.values import convert_value
from plugins.mongodb.connection import Collection
from plugins.mongodb.types import TYPED_OPTIONS
from plugins.mongodb.values import RAW_OPTIONS, decode_documents

_PARSERS: Sequence[Callable[[str], Any]] = (
    bson.ObjectId,
    int,
    float,
    lambda text: bson.Binary.from_uuid(uuid.UUID(text)),
)


async def has_twin_id(collection: Collection, ids: Sequence[Any]) -> bool:
    """Check whether the collection has an `_id` with the same text as one of these, but of another type."""
    twins = [twin for value in ids for twin in _list_twins(value)]
    if not twins:
        return False
    return await collection.with_options(RAW_OPTIONS).find_one({"_id": {"$in": twins}}, {"_id": 1}) is not None


def _list_twins(value: Any) -> list[Any]:
    """List the values of other types that have the same text. For a text, these are only of the usual types."""
    if not isinstance(value, str):
        return _spell_id(value)
    twins = []
    for parse in _PARSERS:
        with contextlib.suppress(ValueError, OverflowError, bson.errors.BSONError):
            twin = parse(value)
            if _spell_id(twin) == [value]:
                twins.append(twin)
    return twins


def _spell_id(value: Any) -> list[str]:
    """Return the text that a mirror stores for an `_id`, or nothing if its document would be rejected."""
    records, _ = decode_documents(bson.encode({"_id": value}, codec_options=RAW_OPTIONS), TYPED_OPTIONS)
    return [convert_value(record["_id"], TEXT) for record in records]
