"""Fits records to the validator of the user's collection, so that a misfit becomes a dead letter."""

from collections.abc import Mapping, Sequence
from typing import Any

import bson
from bson.raw_bson import RawBSONDocument

from collect_node.grouping import chunk_by_size
from plugins.mongodb.connection import Collection
from plugins.mongodb.staging import POSITIONS
from plugins.mongodb.types import OBJECT_ID
from plugins.mongodb.values import RAW_OPTIONS

QUERY_BYTES = 4 << 20
"""Bytes of the documents that one request checks. A request must fit into a document."""
_TYPE_NAMES = {
    "bool": "boolean",
    "int": "int32",
    "long": "int64",
    "double": "float64",
    "decimal": "decimal",
    "string": "text",
    "date": "date",
    "objectId": OBJECT_ID,
}


def get_validator(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the query that each new document of a collection with these options must match; empty if it takes any."""
    is_enforced = options.get("validationLevel") != "off" and options.get("validationAction") != "warn"
    return options.get("validator", {}) if is_enforced else {}


def list_declared_types(validator: Mapping[str, Any]) -> dict[str, str]:
    """Return the top-level fields for which a JSON schema allows a single type, spelled as in the option `types`."""
    declared = {}
    for field, rules in validator.get("$jsonSchema", {}).get("properties", {}).items():
        allowed = rules.get("bsonType", [])
        match [name for name in ([allowed] if isinstance(allowed, str) else allowed) if name != "null"]:
            case [name] if name in _TYPE_NAMES:
                declared[field] = _TYPE_NAMES[name]
    return declared


async def find_invalid(collection: Collection, validator: Mapping[str, Any], documents: Sequence[bytes]) -> list[int]:
    """Let the server match the documents against a validator, and return the indexes of those that fail.

    MongoDB 4.4 lacks `$documents`, so they take the place of a document of `POSITIONS`, which must have one.
    """
    sent = [_add_id(data) for data in documents]
    positions: Any = collection.database[POSITIONS].with_options(codec_options=RAW_OPTIONS)
    invalid = set[bytes]()
    for chunk in chunk_by_size(sent, lambda document: len(document.raw), QUERY_BYTES):
        steps = [
            {"$limit": 1},
            {"$project": {"document": {"$literal": chunk}}},
            {"$unwind": "$document"},
            {"$replaceWith": "$document"},
            {"$match": {"$nor": [validator]}},
        ]
        invalid |= {bytes(document.raw) async for document in await positions.aggregate(steps)}
    return [index for index, document in enumerate(sent) if document.raw in invalid]


def _add_id(data: bytes) -> RawBSONDocument:
    """Give a document the `_id` that the server would add, because a validator may require it."""
    document = RawBSONDocument(data, RAW_OPTIONS)
    if "_id" in document:
        return document
    return RawBSONDocument(bson.encode({"_id": bson.ObjectId(), **document}), RAW_OPTIONS)
