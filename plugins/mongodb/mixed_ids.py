"""Finds documents that would share one row of a table, which stores `_id` values of several types as text."""

import contextlib
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import bson

from collect_node._data.types import TEXT
from collect_node._data.values import convert_value
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import KEY_COLLISION
from collect_node.plugin import CollectRequest
from plugins.mongodb.connection import Collection
from plugins.mongodb.types import TYPED_OPTIONS
from plugins.mongodb.values import RAW_OPTIONS, decode_documents

_PARSERS: Sequence[Callable[[str], Any]] = (
    bson.ObjectId,
    int,
    float,
    lambda text: bson.Binary.from_uuid(uuid.UUID(text)),
)


def may_key_by_id_text(request: CollectRequest) -> bool:
    """Check whether a table may identify its rows by the text of `_id`, also under a name that a transform gives it."""
    other_fields = request.schema.index_fields().keys() - {"_id"}
    return any(not key or not other_fields.issuperset(key) for key in request.typed_keys)


async def has_mixed_ids(collection: Collection) -> bool:
    """Check whether some `_id` values are texts, and others of a type that a text may spell."""
    raw = collection.with_options(RAW_OPTIONS)
    for types in (["string"], ["number", "objectId", "binData"]):
        if await raw.find_one({"_id": {"$type": types}}, {"_id": 1}) is None:
            return False
    return True


def list_ids(page: bytes) -> list[Any]:
    return [document["_id"] for document in bson.decode_all(page, RAW_OPTIONS)]


def describe_twin_ids(collection: str) -> NoticeText:
    problem = (
        f'collection {collection} has _id values of several types with the same text, such as 1 and "1", whose '
        "documents would share one row"
    )
    return KEY_COLLISION.attach(problem, "give one of these documents another _id")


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
    """Return the text that a table stores for an `_id`, or nothing if its document would be rejected."""
    records, _ = decode_documents(bson.encode({"_id": value}, codec_options=RAW_OPTIONS), TYPED_OPTIONS)
    return [convert_value(record["_id"], TEXT) for record in records]
