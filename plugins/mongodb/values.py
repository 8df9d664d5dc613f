"""BSON values as JSON values, and back.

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
import uuid
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Literal

import bson
from bson import json_util
from bson.binary import UUID_SUBTYPE, Binary, UuidRepresentation
from bson.code import Code
from bson.codec_options import CodecOptions, DatetimeConversion, TypeDecoder, TypeRegistry
from bson.datetime_ms import DatetimeMS
from bson.dbref import DBRef
from bson.decimal128 import Decimal128
from bson.errors import BSONError
from bson.int64 import Int64
from bson.max_key import MaxKey
from bson.min_key import MinKey
from bson.objectid import ObjectId
from bson.regex import Regex
from bson.timestamp import Timestamp

from collect_node.plugin import Permanent, Record, Rejected, ordering
from collect_node.plugin.options import formerly

_EXTENDED = json_util.RELAXED_JSON_OPTIONS


def _to_extended_json(value: Any) -> Any:
    return json_util.default(value, _EXTENDED)


_DECODERS: dict[type[Any], Callable[[Any], Any]] = {
    ObjectId: ObjectId.__str__,
    dt.datetime: lambda value: value.isoformat(timespec="milliseconds") + "Z",
    Decimal128: str,
    Int64: int,
    float: lambda value: value if value - value == 0 else str(value),
    bytes: lambda value: base64.b64encode(value).decode(),
    Binary: lambda value: str(value.as_uuid()) if value.subtype == UUID_SUBTYPE else _to_extended_json(value),
    **dict.fromkeys((Code, DatetimeMS, DBRef, MaxKey, MinKey, Regex, Timestamp), _to_extended_json),
}


def _make_type_decoder(kind: type[Any], convert: Callable[[Any], Any]) -> TypeDecoder:
    members = {"bson_type": kind, "transform_bson": staticmethod(convert)}
    decoder: TypeDecoder = type(f"{kind.__name__}Decoder", (TypeDecoder,), members)()
    return decoder


_OPTIONS: CodecOptions[dict[str, Any]] = CodecOptions(
    type_registry=TypeRegistry([_make_type_decoder(kind, convert) for kind, convert in _DECODERS.items()]),
    uuid_representation=UuidRepresentation.UNSPECIFIED,
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
)
"""The driver converts while it decodes. A pass over each document in Python takes three times as long."""
_TYPED: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_PRECISE = json_util.JSONOptions(tz_aware=False, datetime_conversion=DatetimeConversion.DATETIME_AUTO)
TYPE_NAMES = {
    str: "text",
    int: "number",
    Int64: "number",
    float: "number",
    Decimal128: "number with exact digits",
    bool: "true or false",
    dt.datetime: "date",
    ObjectId: "id",
    bytes: "binary data",
    dict: "object",
    list: "list",
}
_NON_JSON_KINDS = {dt.datetime: "timestamp", bytes: "binary"}
read_document_size = struct.Struct("<I").unpack_from
"""(data, offset): the length of the document that begins there, in a tuple."""
_LENIENT = _OPTIONS.with_options(unicode_decode_error_handler="replace")


def decode_documents(data: bytes) -> tuple[list[Record], list[Rejected]]:
    """Decode concatenated BSON documents into records. Documents with text that is not UTF-8 are rejected."""
    with contextlib.suppress(bson.errors.InvalidBSON):
        return bson.decode_all(data, _OPTIONS), []
    good, bad, at = list[Record](), list[Rejected](), 0
    while at < len(data):
        end = at + read_document_size(data, at)[0]
        try:
            good.append(bson.decode(data[at:end], _OPTIONS))
        except bson.errors.InvalidBSON as error:
            bad.append(Rejected(raw=bson.decode(data[at:end], _LENIENT), reason=str(error), code="encoding"))
        at = end
    return good, bad


def decode_native_document(data: bytes) -> dict[str, Any]:
    """Decode one document with the driver's own types."""
    document = bson.decode(data, _TYPED)
    if "_id" not in document:
        raise Permanent("the documents have no _id, so there is no order to read them in", code="key")
    return document


def find_non_json_kinds(document: dict[str, Any]) -> dict[str, str]:
    """Return the types that JSON does not show, for `Batch.fields`."""
    return {name: _NON_JSON_KINDS[type(value)] for name, value in document.items() if type(value) in _NON_JSON_KINDS}


def _encode_decimal(value: Any) -> Any:
    """Encode a Decimal as Decimal128, or as text if it has more than 34 digits."""
    if not isinstance(value, Decimal):
        return value
    try:
        return Decimal128(value)
    except ArithmeticError:
        return str(value)


ENCODE_OPTIONS: CodecOptions[dict[str, Any]] = CodecOptions(
    type_registry=TypeRegistry(fallback_encoder=_encode_decimal)
)


def to_position(value: Any) -> str:
    return json_util.dumps(value, json_options=_EXTENDED)


def from_position(position: str) -> Any:
    return json_util.loads(position, json_options=_PRECISE)


BsonKind = Annotated[Literal["binary", "date", "decimal", "objectid", "uuid"], formerly(objectid="id")]
_KINDS: dict[str, BsonKind] = {"timestamp": "date", "binary": "binary", "decimal": "decimal"}


def _parse_date(value: Any) -> dt.datetime:
    key = ordering.to_sort_key(value)
    if key is None or key[0] != ordering.INSTANT:
        raise ValueError("it is not a time")
    return ordering.EPOCH + dt.timedelta(microseconds=key[1] // 1000)


_ENCODERS: dict[BsonKind, Callable[[Any], Any]] = {
    "binary": lambda value: base64.b64decode(value, validate=True),
    "date": _parse_date,
    "decimal": lambda value: Decimal128(str(value)),
    "objectid": ObjectId,
    "uuid": lambda value: Binary.from_uuid(uuid.UUID(value)),
}


def apply_bson_types(record: Record, types: Mapping[str, BsonKind], source_kinds: Mapping[str, str]) -> Record:
    """Return the record with types that JSON does not have.

    `types`: what the sink's options name. Raises ValueError if a value cannot become that type. `source_kinds`: what
    the source says in `Batch.fields`. A value that does not fit stays as it is.
    """
    for name, source_kind in source_kinds.items():
        kind = _KINDS.get(source_kind.partition("(")[0])
        if kind is not None and name not in types and name in record:
            with contextlib.suppress(ValueError):
                record = _convert_at_path(record, [name], name, kind)
    for path, kind in types.items():
        record = _convert_at_path(record, path.split("."), path, kind)
    return record


def _convert_at_path(value: Any, path: Sequence[str], name: str, kind: BsonKind) -> Any:
    if isinstance(value, list):
        return [_convert_at_path(item, path, name, kind) for item in value]
    if path and isinstance(value, dict) and path[0] in value:
        return {**value, path[0]: _convert_at_path(value[path[0]], path[1:], name, kind)}
    if path or value is None:
        return value
    try:
        return _ENCODERS[kind](value)
    except (ValueError, TypeError, ArithmeticError, AttributeError, BSONError) as error:
        raise ValueError(f"{name} is {value!r}, which cannot become the type {kind}: {error}") from None
