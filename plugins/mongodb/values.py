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


def _extended(value: Any) -> Any:
    return json_util.default(value, _EXTENDED)


def _binary(value: Binary) -> Any:
    return str(value.as_uuid()) if value.subtype == UUID_SUBTYPE else _extended(value)


_DECODERS: dict[type[Any], Callable[[Any], Any]] = {
    ObjectId: ObjectId.__str__,
    dt.datetime: lambda value: value.isoformat(timespec="milliseconds") + "Z",
    Decimal128: str,
    Int64: int,
    float: lambda value: value if value - value == 0 else str(value),
    bytes: lambda value: base64.b64encode(value).decode(),
    Binary: _binary,
    **dict.fromkeys((Code, DatetimeMS, DBRef, MaxKey, MinKey, Regex, Timestamp), _extended),
}


def _decoder(kind: type[Any], convert: Callable[[Any], Any]) -> TypeDecoder:
    members = {"bson_type": kind, "transform_bson": staticmethod(convert)}
    decoder: TypeDecoder = type(f"{kind.__name__}Decoder", (TypeDecoder,), members)()
    return decoder


_OPTIONS: CodecOptions[dict[str, Any]] = CodecOptions(
    type_registry=TypeRegistry([_decoder(kind, convert) for kind, convert in _DECODERS.items()]),
    uuid_representation=UuidRepresentation.UNSPECIFIED,
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
)
"""The driver converts while it decodes. A pass over each document in Python takes three times as long."""
_TYPED: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_PRECISE = json_util.JSONOptions(tz_aware=False, datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_WORDS = {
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
_HIDDEN = {dt.datetime: "timestamp", bytes: "binary"}
size_at = struct.Struct("<I").unpack_from
"""(data, offset): the length of the document that begins there, in a tuple."""
_LENIENT = _OPTIONS.with_options(unicode_decode_error_handler="replace")


def records(data: bytes) -> tuple[list[Record], list[Rejected]]:
    """The records of concatenated BSON documents. Documents with text that is not UTF-8 are rejected."""
    try:
        return bson.decode_all(data, _OPTIONS), []
    except bson.errors.InvalidBSON:
        pass
    good, bad, at = list[Record](), list[Rejected](), 0
    while at < len(data):
        end = at + size_at(data, at)[0]
        try:
            good.append(bson.decode(data[at:end], _OPTIONS))
        except bson.errors.InvalidBSON as error:
            bad.append(Rejected(raw=bson.decode(data[at:end], _LENIENT), reason=str(error), code="encoding"))
        at = end
    return good, bad


def typed_document(data: bytes) -> dict[str, Any]:
    """One document as the driver returns it."""
    found = bson.decode(data, _TYPED)
    if "_id" not in found:
        raise Permanent("the documents have no _id, so there is no order to read them in", code="key")
    return found


def hidden_types(document: dict[str, Any]) -> dict[str, str]:
    """The types that JSON does not show, for `Batch.fields`."""
    return {name: _HIDDEN[type(value)] for name, value in document.items() if type(value) in _HIDDEN}


def _exact(value: Any) -> Any:
    """Encodes a Decimal as Decimal128, or as text if it has more than 34 digits."""
    if not isinstance(value, Decimal):
        return value
    try:
        return Decimal128(value)
    except ArithmeticError:
        return str(value)


ENCODING: CodecOptions[dict[str, Any]] = CodecOptions(type_registry=TypeRegistry(fallback_encoder=_exact))


def as_position(value: Any) -> str:
    return json_util.dumps(value, json_options=_EXTENDED)


def from_position(position: str) -> Any:
    return json_util.loads(position, json_options=_PRECISE)


def kind_of(value: Any) -> str:
    """The type of a BSON value in plain words."""
    return _WORDS.get(type(value), "other")


Kind = Annotated[Literal["binary", "date", "decimal", "objectid", "uuid"], formerly(objectid="id")]


_KINDS: dict[str, Kind] = {"timestamp": "date", "binary": "binary", "decimal": "decimal"}


def _date(value: Any) -> dt.datetime:
    key = ordering.to_sort_key(value)
    if key is None or key[0] != ordering.INSTANT:
        raise ValueError("it is not a time")
    return ordering.EPOCH + dt.timedelta(microseconds=key[1] // 1000)


_ENCODERS: dict[Kind, Callable[[Any], Any]] = {
    "binary": lambda value: base64.b64decode(value, validate=True),
    "date": _date,
    "decimal": lambda value: Decimal128(str(value)),
    "objectid": ObjectId,
    "uuid": lambda value: Binary.from_uuid(uuid.UUID(value)),
}


def typed(record: Record, types: Mapping[str, Kind], hidden: Mapping[str, str]) -> Record:
    """The record with types that JSON does not have.

    `types`: what the sink's options name. Raises ValueError if a value cannot become that type. `hidden`: what the
    source says in `Batch.fields`. A value that does not fit stays as it is.
    """
    for name, word in hidden.items():
        kind = _KINDS.get(word.partition("(")[0])
        if kind is not None and name not in types and name in record:
            with contextlib.suppress(ValueError):
                record = _replaced(record, [name], name, kind)
    for path, kind in types.items():
        record = _replaced(record, path.split("."), path, kind)
    return record


def _replaced(value: Any, path: Sequence[str], name: str, kind: Kind) -> Any:
    if isinstance(value, list):
        return [_replaced(item, path, name, kind) for item in value]
    if path and isinstance(value, dict) and path[0] in value:
        return {**value, path[0]: _replaced(value[path[0]], path[1:], name, kind)}
    if path or value is None:
        return value
    try:
        return _ENCODERS[kind](value)
    except (ValueError, TypeError, ArithmeticError, AttributeError, BSONError) as error:
        raise ValueError(f"{name} is {value!r}, which cannot become the type {kind}: {error}") from None
