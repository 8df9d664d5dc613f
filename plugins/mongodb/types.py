"""Maps BSON values to the Python forms of `collect_node._data.types`, and back.

Typed sinks get these forms from the source. A value that has no type of its own there, such as an ObjectId, is a
subclass of its JSON form that remembers the original. So a copy from MongoDB to MongoDB is exact at any depth, also
after a transform.
"""

import contextlib
import datetime as dt
import functools
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any

import bson
from bson.binary import UUID_SUBTYPE, Binary
from bson.datetime_ms import DatetimeMS
from bson.decimal128 import Decimal128
from bson.errors import BSONError
from bson.int64 import Int64
from bson.objectid import ObjectId

from collect_node._data import times
from collect_node._data.exact_json import to_text
from collect_node._data.values import convert_value, infer_type, is_number_like_code, to_json_value
from collect_node._plugin.duplicate_keys import DUPLICATE_KEY, count_duplicate_keys, iter_json_texts, may_hold_json_text
from collect_node._plugin.evolution import (
    MAX_FIELDS,
    RESPELLED_KEY,
    TYPED_COLUMNS,
    describe_null_text,
    is_respelled_key,
    transpose_records,
)
from collect_node.plugin import Field, JsonText, Record, Schema, Type, parse_type
from plugins.mongodb.values import EXTENDED_TYPES, build_codec_options, from_position, to_extended_json

NATIVE = ("mongodb", "bson")
"""Marks a field whose values already have their types, so that the sink must not parse its texts."""
OBJECT_ID = "objectid"
FROM_NATIVE = {
    "bool": "boolean",
    **dict.fromkeys(("int", "long"), "int64"),
    "double": "float64",
    "decimal": "decimal",
    **dict.fromkeys(("string", "objectId"), "text"),
    "binData": "binary",
    "binData 4": "uuid",
    "date": "timestamp",
    **dict.fromkeys(("object", "array", "all others"), "json"),
}
"""What `infer_schema` gives for each BSON type, as docs/reference/types.md shows it."""
TO_NATIVE = {
    "boolean": "bool",
    **dict.fromkeys(("int8", "int16", "int32", "uint8", "uint16"), "int"),
    **dict.fromkeys(("int64", "uint32"), "long"),
    **dict.fromkeys(("uint64", "decimal"), "decimal"),
    **dict.fromkeys(("float32", "float64"), "double"),
    **dict.fromkeys(("text", "time", "duration", "interval"), "string"),
    **dict.fromkeys(("binary", "uuid"), "binData"),
    **dict.fromkeys(("date", "datetime", "timestamp"), "date"),
    **dict.fromkeys(("list", "map"), "array"),
    "struct": "object",
    **dict.fromkeys(("json", "null"), "that of each value"),
}
"""The BSON type of each kind, as docs/reference/types.md and `collect try` show it."""
_PLAIN_CLASSES = {str, float, bool, bytes, Int64, type(None)}


class BsonText(str):
    """The JSON form of an `original` that only MongoDB has."""

    __slots__ = ("original",)
    original: Any


class BsonObject(dict[str, Any]):
    """The extended JSON of an `original` that only MongoDB has."""

    original: Any


def remember_original(plain: Any, original: Any) -> Any:
    marked = BsonText(plain) if isinstance(plain, str) else BsonObject(plain)
    marked.original = original
    return marked


def restore_original(plain: Any) -> Any:
    """Return the value that was stored in this JSON form, as in a dead letter. Anything else stays as it is."""
    with contextlib.suppress(BSONError):
        if isinstance(plain, str | dict):
            return remember_original(
                plain, ObjectId(plain) if isinstance(plain, str) else from_position(to_text(plain))
            )
    return plain


def encode_original(value: Any) -> bytes:
    """Encode a value that only MongoDB has, or one that remembers it. Raises TypeError."""
    try:
        return bson.encode({"value": getattr(value, "original", value)})
    except BSONError as error:
        raise TypeError(str(error)) from None


def decode_original(data: bytes) -> Any:
    """Return the value that `encode_original` was given, as the source yields it. Raises ValueError."""
    try:
        return bson.decode(data, TYPED_OPTIONS)["value"]
    except (BSONError, KeyError) as error:
        raise ValueError(f"not BSON: {error}") from None


def _decode_other_value(value: Any) -> Any:
    return remember_original(to_extended_json(value), value)


TYPED_OPTIONS = build_codec_options(
    {
        **dict.fromkeys(EXTENDED_TYPES, _decode_other_value),
        ObjectId: lambda value: remember_original(str(value), value),
        dt.datetime: lambda value: value.replace(tzinfo=dt.UTC),
        DatetimeMS: lambda value: remember_original(f"{times.format_instant(int(value) * 10**6)}Z", value),
        Decimal128: Decimal128.to_decimal,
        Binary: lambda value: value.as_uuid() if value.subtype == UUID_SUBTYPE else _decode_other_value(value),
    }
)
"""Decodes documents to Python forms."""


def infer_schema(documents: Sequence[Record], key: tuple[str, ...] = ()) -> Schema:
    """Infer the fields of documents that were decoded with `TYPED_OPTIONS`. Empty if the names seem to be data."""
    if len({name for document in documents for name in document}) > MAX_FIELDS:
        return Schema(key=key)
    columns = transpose_records(documents).items()
    return Schema(
        tuple(Field(name, _choose_type(values), name not in key, inferred=True) for name, values in columns), key
    )


def _choose_type(values: Sequence[Any]) -> Type:
    """Choose a type that holds all values. Unlike a line of a file, a stored document is never taken for faulty."""
    commonest = infer_type(values)
    if len(set(map(type, values)) - {type(None)}) > 1:
        try:
            for value in values:
                convert_value(value, commonest)
        except ValueError:
            has_nested_values = any(isinstance(value, dict | list) for value in values)
            return Type("json" if has_nested_values else "text")
    return commonest


def mark_native_fields(schema: Schema) -> Schema:
    """Return the schema for documents in Python form."""
    return Schema(tuple(Field(f.name, f.type, f.nullable, NATIVE, inferred=True) for f in schema.fields), schema.key)


def check_type_name(name: str) -> None:
    """Raise ValueError unless the sink's option `types` can have this value."""
    if name != OBJECT_ID:
        parse_type(name)


def choose_bson_field(field: Field, named: str | None) -> Field:
    """Return the field with the BSON type that its values get. `named`: its entry in the option `types`."""
    if named == OBJECT_ID:
        return Field(field.name, Type("text"), native=("mongodb", "objectId"))
    stored = parse_type(named) if named else field.type
    kind = "json" if field.native == NATIVE and not named else stored.kind
    return Field(field.name, stored, native=("mongodb", TO_NATIVE[kind]))


class DocumentEncoder:
    """Encodes records as BSON. `changed` counts the values that were not stored exactly, by field and reason."""

    def __init__(self, schema: Schema, records: Sequence[Record], types: Mapping[str, str]) -> None:
        self._types = types
        self._fields = {field.name: field for field in schema.fields}
        self._declared = {
            field.name: field
            for field in schema.fields
            if field.name not in types and _needs_conversion(field, records)
        }
        named = {path.partition(".")[0] for path in types}
        self._named_json = [field.name for field in schema.fields if field.name in named and may_hold_json_text(field)]
        """The fields whose JSON text may be parsed for the option `types`."""
        self.changed: Counter[tuple[str, str]] = Counter()

    def encode_record(self, record: Record, finish: Callable[[Record], Record] | None = None) -> bytes:
        """Encode a record. `finish` changes the document after its values have their BSON types.

        Raises ValueError if MongoDB cannot hold the record, or if a value does not fit the option `types`.
        """
        if self._types:
            record = self._convert_named_values(record)
        try:
            document = {name: self._encode_field(name, value) for name, value in record.items()}
            return bson.encode(finish(document) if finish else document)
        except (BSONError, OverflowError, TypeError, RecursionError) as error:
            raise ValueError(str(error)) from None

    def _convert_named_values(self, given: Record) -> Record:
        record = given
        for path, name in self._types.items():
            record = _convert_at_path(record, path.split("."), functools.partial(convert_named_value, path, name))

        # Parsing a JSON text keeps only the last value of a repeated key.
        for name in self._named_json:
            count = count_duplicate_keys(iter_json_texts([given.get(name)]))
            if not count:
                continue
            if lost := count - count_duplicate_keys(iter_json_texts([record[name]])):
                self.changed[name, DUPLICATE_KEY] += lost
        return record

    def check_key(self, record: Record, key: Sequence[str]) -> None:
        """Raise ValueError if a key would be cut, or respelled as an integer. Count the other respelled keys."""
        for name in key:
            value = stored = record[name]
            if type(value) is int:
                continue
            if name in self._types:
                stored = convert_named_value(name, self._types[name], value)

            # Encode the value on trial: whether that counts a change shows whether it is stored exactly.
            changes = self.changed.copy()
            stored = self._encode_field(name, stored)
            is_cut = isinstance(stored, DatetimeMS | None) and self.changed != changes
            self.changed = changes

            is_respelled = type(value) is str and not isinstance(stored, str | None) and self._respells_key(name, value)
            if is_cut or (is_respelled and type(stored) in (int, Int64)):
                problem = f"the key {name} is {to_json_value(value)!r}, which would be stored like another key"
                raise ValueError(f'{problem}; store it as text, with types = {{ {name} = "text" }}')
            if is_respelled:
                self.changed[name, RESPELLED_KEY] += 1

    def _respells_key(self, name: str, text: str) -> bool:
        """Check whether a key that is text would be stored in another spelling.

        MongoDB compares numbers by value, so a decimal has the same standard spelling at any scale.
        """
        named = self._types.get(name)
        if named == OBJECT_ID:
            return text != text.lower()
        field = self._fields.get(name)
        target = parse_type(named) if named else self._declared[name].type
        value = convert_named_value(name, named, text) if named else convert_value(text, target)
        if type(value) is Int64:
            value = int(value)
        return is_respelled_key(text, value, field, Type("decimal") if target.kind == "decimal" else target)

    def _encode_field(self, name: str, value: Any) -> Any:
        """Return the value of a top-level field for BSON, converted to its declared type if it has one."""
        field = self._declared.get(name)
        if field is None or value is None:
            return value if type(value) in _PLAIN_CLASSES else self._encode_value(name, value)
        if value in field.null_texts:
            if value:  # an empty field is how CSV writes null
                self.changed[TYPED_COLUMNS, describe_null_text(value)] += 1
            return None

        # A CSV field such as +4930 or 12E3 would parse as a number, but may be a code, so it stays text.
        if field.null_texts and is_number_like_code(value, field.type):
            return value

        declared = field.type
        try:
            typed = convert_value(value, declared)
        except ValueError:  # a document can hold the value as it is
            return self._encode_value(name, value)

        # A time that Python cannot represent, such as "infinity" or a year after 9999, is still a text here.
        if isinstance(typed, str) and declared.kind in ("date", "datetime", "timestamp"):
            with contextlib.suppress(ValueError):
                return self._encode_instant(name, times.parse_instant(typed))
            self.changed[name, "a date that MongoDB does not have was stored as text"] += 1
        return self._encode_value(name, _INTEGER_CLASSES.get(declared.kind, _keep_value)(typed))

    def _encode_value(self, name: str, value: Any) -> Any:
        """Return a value of any depth in the types of BSON. `name`: the field under which changes are counted."""
        match value:
            case BsonText() | BsonObject():
                return self._encode_value(name, value.original)
            case JsonText():
                if count_duplicate_keys([value]):
                    self.changed[name, DUPLICATE_KEY] += 1
                return self._encode_value(name, to_json_value(value))
            case dict():
                return {key: self._encode_value(name, item) for key, item in value.items()}
            case list() | tuple():
                return [self._encode_value(name, item) for item in value]
            case int() if not -(2**63) <= value < 2**63:
                return self._encode_decimal(name, Decimal(value))
            case Decimal():
                return self._encode_decimal(name, value)
            case dt.date():
                return self._encode_instant(name, times.count_nanoseconds(value))
            case dt.time() | dt.timedelta():
                return to_json_value(value)
            case uuid.UUID():
                return Binary.from_uuid(value)
        return value

    def _encode_decimal(self, name: str, value: Decimal) -> Decimal128 | str:
        try:
            return Decimal128(value)
        except ArithmeticError:
            self.changed[name, "a number with more than 34 digits was stored as text"] += 1
            return str(value)

    def _encode_instant(self, name: str, nanoseconds: int) -> DatetimeMS:
        if nanoseconds % 10**6:
            self.changed[name, "a time was cut to milliseconds"] += 1
        return DatetimeMS(nanoseconds // 10**6)


def _keep_value(value: Any) -> Any:
    return value


_INTEGER_CLASSES: dict[str, Callable[[Any], Any]] = {"int64": Int64, "uint32": Int64, "uint64": Decimal}


def _needs_conversion(field: Field, records: Sequence[Record]) -> bool:
    """Check whether the values of a field may be in JSON form. A guessed type counts only if they are all texts."""
    if field.native == NATIVE or field.type.kind in ("text", "json", "null"):
        return False
    if field.inferred and field.native is None:
        return all(isinstance(record.get(field.name), str | None) for record in records)
    return True


def convert_named_value(path: str, name: str, value: Any) -> Any:
    """Convert a value to a type of the option `types`. A "date" of MongoDB has a time. Raises ValueError."""
    try:
        if name == OBJECT_ID:
            return ObjectId(value)
        target = Type("timestamp", unit="ns") if name == "date" else parse_type(name)
        typed = convert_value(value, target)
        if name == "date" and isinstance(typed, str):
            typed = times.EPOCH + dt.timedelta(microseconds=times.parse_instant(typed) // 1000)
        return _INTEGER_CLASSES.get(target.kind, _keep_value)(typed)
    except (ValueError, TypeError, ArithmeticError, BSONError) as error:
        raise ValueError(f"{path} is {value!r}, which cannot become the type {name}: {error}") from None


def _convert_at_path(value: Any, path: Sequence[str], convert: Callable[[Any], Any]) -> Any:
    """Return a value with its part at `path` converted. In a list, the path applies to each item."""
    if path and isinstance(value, JsonText):
        value = to_json_value(value)
    if isinstance(value, list):
        return [_convert_at_path(item, path, convert) for item in value]
    if path and isinstance(value, dict) and path[0] in value:
        return {**value, path[0]: _convert_at_path(value[path[0]], path[1:], convert)}
    return value if path or value is None else convert(value)
