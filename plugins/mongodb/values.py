"""BSON values as JSON values. `plugins.mongodb.types` has the forms for typed sinks.

| BSON | JSON |
|---|---|
| ObjectId | its 24 hexadecimal digits |
| date | an instant in UTC, `"2024-01-31T10:00:00.000Z"` |
| Decimal128 | the number as text, with all its digits |
| binary data | base64 text; a UUID is written as usual |
| a number that is infinite or not a number | its name, such as `"inf"` |
| everything else, such as a timestamp or a regular expression | MongoDB's extended JSON: `{"$timestamp": ...}` |

Positions are extended JSON as text, so that the type of an `_id` and the order of its fields are kept.
"""

import base64
import contextlib
import datetime as dt
import struct
from collections.abc import Callable, Mapping
from typing import Any

import bson
from bson import json_util
from bson.binary import UUID_SUBTYPE, Binary, UuidRepresentation
from bson.code import Code
from bson.codec_options import CodecOptions, DatetimeConversion, TypeDecoder, TypeRegistry
from bson.datetime_ms import DatetimeMS
from bson.dbref import DBRef
from bson.decimal128 import Decimal128
from bson.int64 import Int64
from bson.max_key import MaxKey
from bson.min_key import MinKey
from bson.objectid import ObjectId
from bson.raw_bson import RawBSONDocument
from bson.regex import Regex
from bson.timestamp import Timestamp

from collect_node.plugin import Field, Permanent, Record, Rejected, Schema, Type

EXTENDED_TYPES = (Code, DatetimeMS, DBRef, MaxKey, MinKey, Regex, Timestamp)
_EXTENDED = json_util.RELAXED_JSON_OPTIONS


def to_extended_json(value: Any) -> Any:
    return json_util.default(value, _EXTENDED)


_DECODERS: dict[type[Any], Callable[[Any], Any]] = {
    ObjectId: ObjectId.__str__,
    dt.datetime: lambda value: value.isoformat(timespec="milliseconds") + "Z",
    Decimal128: str,
    Int64: int,
    float: lambda value: value if value - value == 0 else str(value),
    bytes: lambda value: base64.b64encode(value).decode(),
    Binary: lambda value: str(value.as_uuid()) if value.subtype == UUID_SUBTYPE else to_extended_json(value),
    **dict.fromkeys(EXTENDED_TYPES, to_extended_json),
}


def build_codec_options(decoders: Mapping[type[Any], Callable[[Any], Any]]) -> CodecOptions[dict[str, Any]]:
    """Let the driver convert values while it decodes. A pass over each document in Python takes three times as long."""
    members = ({"bson_type": kind, "transform_bson": staticmethod(convert)} for kind, convert in decoders.items())
    return CodecOptions(
        type_registry=TypeRegistry([type("Decoder", (TypeDecoder,), member)() for member in members]),
        uuid_representation=UuidRepresentation.UNSPECIFIED,
        datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    )


JSON_OPTIONS = build_codec_options(_DECODERS)
_TYPED: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_AUTO)
RAW_OPTIONS: CodecOptions[Any] = CodecOptions(
    RawBSONDocument, unicode_decode_error_handler="replace", datetime_conversion=DatetimeConversion.DATETIME_AUTO
)
"""Keeps documents as bytes, and decodes a level when it is read."""
_PRECISE = json_util.JSONOptions(tz_aware=False, datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_NON_JSON_KINDS = {dt.datetime: "timestamp", bytes: "binary"}
read_document_size = struct.Struct("<I").unpack_from
"""(data, offset): the length of the document that begins there, in a tuple."""
_LENIENT = JSON_OPTIONS.with_options(unicode_decode_error_handler="replace")


def split_page(data: bytes) -> list[bytes]:
    """Return each of the concatenated documents."""
    documents = []
    offset = 0
    while offset < len(data):
        end = offset + read_document_size(data, offset)[0]
        documents.append(data[offset:end])
        offset = end
    return documents


def decode_documents(data: bytes, options: CodecOptions[Record] = JSON_OPTIONS) -> tuple[list[Record], list[Rejected]]:
    """Decode concatenated BSON documents into records. Documents with text that is not UTF-8 are rejected."""
    with contextlib.suppress(bson.errors.InvalidBSON):
        return bson.decode_all(data, options), []
    good = list[Record]()
    bad = list[Rejected]()
    for document in split_page(data):
        try:
            good.append(bson.decode(document, options))
        except bson.errors.InvalidBSON as error:
            bad.append(Rejected(raw=bson.decode(document, _LENIENT), reason=str(error), code="encoding"))
    return good, bad


def decode_native_document(data: bytes) -> dict[str, Any]:
    """Decode one document with the driver's own types."""
    document = bson.decode(data, _TYPED)
    if "_id" not in document:
        raise Permanent("the documents have no _id, so there is no order to read them in", code="key")
    return document


def find_non_json_fields(document: dict[str, Any]) -> Schema:
    """Return the fields of a document from `decode_native_document` whose types JSON does not show."""
    kinds = ((name, _NON_JSON_KINDS.get(type(value))) for name, value in document.items())
    return Schema(tuple(Field(name, Type(kind), inferred=True) for name, kind in kinds if kind))


def to_position(value: Any) -> str:
    return json_util.dumps(value, json_options=_EXTENDED)


def from_position(position: str) -> Any:
    return json_util.loads(position, json_options=_PRECISE)
