"""Gives exact Python values to a transform that is not `typed`, and finds the types of what it returns.

A source may give a value in several forms: a CSV file has only text, and JSON has floats. The transform gets one:

    a column with a type, declared or inferred   its Python form; see `collect_node._data.types`
    a number with a fraction in JSON or CSV      Decimal, with the digits that were written
    a JSON column                                dicts and lists
    a value that does not fit its column         the value as it is

A column that comes back with the same values gets its type and its original values again, so the sink stores what it
would without the transform. Other columns get an inferred type, because a later batch may need a wider one.
"""

import contextlib
import math
import operator
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.values import (
    JSON_CLASSES,
    build_converter,
    has_python_form,
    infer_type,
    is_number_like_code,
    to_json_value,
)
from collect_node._plugin.evolution import transpose_records
from collect_node.plugin import Batch, Columns, Field, JsonText, Record, RecordError, Schema, Type
from plugins.transforms.json_forms import list_json_forms

_OPEN_KINDS = ("text", "json", "null")
"""An inferred column of these kinds may hold any value."""
_decode_json = msgspec.json.Decoder(float_hook=Decimal).decode


def list_typed_values(values: Sequence[Any], field: Field) -> Sequence[Any]:
    """Return the values of a field in the Python form of its type. A value that does not fit stays as it is."""
    kind = field.type.kind
    if kind in _OPEN_KINDS or has_python_form(values, field.type):
        return values
    convert = build_converter(field.type)
    typed = list(values)
    for index, value in enumerate(values):
        if value is None or (type(value) is str and value in field.null_texts):
            typed[index] = None
        elif not (field.null_texts and is_number_like_code(value, field.type)):
            with contextlib.suppress(ValueError, TypeError, LookupError):
                typed[index] = convert(value)
    return typed


def _list_exact_values(values: Sequence[Any], field: Field) -> Sequence[Any]:
    """Return the values as the transform gets them. Lists and dicts are copies."""
    typed = list_typed_values(values, field)
    if set(map(type, typed)) <= JSON_CLASSES:
        return typed
    has_floats = field.native is not None if field.inferred else field.type.kind != "json"  # see `_to_exact_value`
    return [_to_exact_value(value, has_floats=has_floats) for value in typed]


def _to_exact_value(value: Any, *, has_floats: bool) -> Any:
    """Return a value in plain Python classes, with JSON parsed.

    `has_floats`: the source stores binary floats. Otherwise a float stands for a number that was written as text.
    """
    match value:
        case JsonText():
            with contextlib.suppress(ValueError, RecursionError):
                return _decode_json(value.encode())
            return str(value)
        case str():
            return str(value)
        case int() if not isinstance(value, bool):
            return int(value)
        case float() if not has_floats and math.isfinite(value):
            return Decimal(repr(value))
        case dict():
            return {name: _to_exact_value(item, has_floats=has_floats) for name, item in value.items()}
        case list():
            return [_to_exact_value(item, has_floats=has_floats) for item in value]
    return value


def describe_field(schema: Schema, name: str) -> Field:
    """Return the field with this name. If the schema lacks it, return one whose type the sink infers."""
    return next((field for field in schema.fields if field.name == name), Field(name, types.NULL, inferred=True))


class ExactValues:
    """One batch on its way through a transform. `batch`: what the transform gets."""

    def __init__(self, given: Batch) -> None:
        self._given = given
        self._originals = transpose_records(given.records)
        self._fields = {name: describe_field(given.schema, name) for name in self._originals}
        self._exact = {name: _list_exact_values(values, self._fields[name]) for name, values in self._originals.items()}
        self._records = _build_records(self._exact, given.records)
        self._indexes = {id(record): index for index, record in enumerate(self._records)}
        self._unaffected: set[str] = set()
        """The fields that have their original values again, or that were merely dropped."""
        self.batch = replace(given, records=self._records, origins=range(len(self._records)))

    def remove_refused_record(self, error: RecordError) -> RecordError:
        """Leave the record out of `batch`, and return the same error for the record as it was before."""
        records = list(self.batch.records)
        origins = list(self.batch.origins or ())
        is_known = id(error.record) in self._indexes
        for position, record in enumerate(records):
            if record is error.record or (not is_known and record == error.record):
                del records[position]
                original = self._given.records[origins.pop(position)]
                self.batch = replace(self.batch, records=records, origins=origins)
                return RecordError(original, error.reason, code=error.code)
        return error

    def restore_types(self, result: Batch, *, has_origins: bool) -> Batch:
        """Return the result with the types of its fields. `has_origins`: the transform `tracks_origins`.

        A transform that has changed the fields of the schema knows them best, so its values and its schema stay.
        """
        rejected = [replace(rejected, raw=self._find_original(rejected.raw)) for rejected in result.rejected]
        origins = self._find_origins(result, has_origins=has_origins)
        result = replace(result, rejected=rejected, origins=origins if has_origins else None)
        if result.schema.fields != self._given.schema.fields:
            return result
        if not result.records:  # nothing shows which fields the transform would return
            return replace(result, schema=Schema((), result.schema.key))

        columns = transpose_records(result.records)
        fields = []
        changed = set()
        for name, values in columns.items():
            originals = self._find_original_values(name, values, origins)
            if originals is None:
                changed.add(name)
                field, columns[name] = self._adopt_changed_values(name, values, origins)
            else:
                field = replace(self._fields[name], nullable=self._fields[name].nullable or None in originals)
                columns[name] = originals
                self._unaffected.add(name)
            fields.append(field)
        if not changed:  # otherwise the values of a dropped field may have moved into another one
            self._unaffected.update(self._fields)

        key = result.schema.key
        keeps_key = columns.keys() >= set(key) and changed.isdisjoint(key) and _has_unique_rows(key, columns, origins)
        if not keeps_key:
            key = ()
        return replace(result, records=_build_records(columns, result.records), schema=Schema(tuple(fields), key))

    def list_changed_fields(self) -> list[Field]:
        """Return the given fields whose parsed values may be in the result of `restore_types`."""
        return [field for name, field in self._fields.items() if name not in self._unaffected]

    def _find_original(self, record: Any) -> Any:
        index = self._indexes.get(id(record))
        return record if index is None else self._given.records[index]

    def _find_origins(self, result: Batch, *, has_origins: bool) -> list[int] | None:
        """Return the index in the original batch for each record of the result; a guess without `has_origins`."""
        given = list(self.batch.origins or ())
        if has_origins and result.origins is not None:
            return [given[index] for index in result.origins]
        if all(id(record) in self._indexes for record in result.records):
            return [self._indexes[id(record)] for record in result.records]
        return given if len(given) == len(result.records) else None

    def _list_given_values(self, name: str) -> Sequence[Any]:
        """Return the values that the transform got. It may have changed lists and dicts, so these are made again."""
        if {dict, list}.isdisjoint(map(type, self._exact[name])):
            return self._exact[name]
        return _list_exact_values(self._originals[name], self._fields[name])

    def _find_original_values(self, name: str, values: list[Any], origins: list[int] | None) -> list[Any] | None:
        """Return the values as the source gave them; None if the field is new, or one of them has changed."""
        if name not in self._exact:
            return None
        originals = self._originals[name]
        given = self._list_given_values(name)
        if origins is not None:
            before = [given[index] for index in origins]
            is_same = all(map(operator.is_, values, before)) or all(map(_is_same_value, values, before))
            return [originals[index] for index in origins] if is_same else None
        known = dict(zip(map(repr, given), originals, strict=True))
        spellings = list(map(repr, values))
        return [known[spelling] for spelling in spellings] if known.keys() >= set(spellings) else None

    def _adopt_changed_values(self, name: str, values: list[Any], origins: list[int] | None) -> tuple[Field, list[Any]]:
        """Return the field and the values of a column that is new or has changed. It keeps its type if they fit."""
        inferred = infer_type(values)
        if name not in self._exact:
            return Field(name, inferred, inferred=True), values
        field = self._fields[name]
        given = self._list_given_values(name)
        is_same_kind = inferred.kind in ("null", infer_type(given).kind)
        if not is_same_kind or not _fit_type(values, field.type):
            return Field(name, inferred, inferred=True), values
        if origins is not None and not field.null_texts:  # the other rows keep JSON's null, or the ids of MongoDB
            pairs = zip(values, origins, strict=True)
            values = [self._originals[name][i] if _is_same_value(value, given[i]) else value for value, i in pairs]
        kept = types.TEXT if field.type.kind == "text" else field.type
        return Field(name, kept, native=field.native if field.inferred else None, inferred=True), values


def _is_same_value(first: Any, second: Any) -> bool:
    """Compare two values and their classes. 1 differs from True and from 1.0, and NaN equals NaN."""
    return first is second or repr(first) == repr(second)


def _fit_type(values: Sequence[Any], target: Type) -> bool:
    if has_python_form(values, target):
        return True
    convert = build_converter(target)
    try:
        for value in values:
            if value is not None:
                convert(value)
    except (ValueError, TypeError, LookupError):
        return False
    return True


def _has_unique_rows(key: Sequence[str], columns: dict[str, list[Any]], origins: list[int] | None) -> bool:
    """Check that no record has become several."""
    keys: Sequence[object] = origins or [repr(row) for row in zip(*(columns[name] for name in key), strict=True)]
    return len(set(keys)) == len(keys)


def _build_records(columns: dict[str, Any], shapes: Sequence[Record]) -> list[Record]:
    """Build a record for each of `shapes`, with the same fields in the same order."""
    names = list(columns)
    if names and (isinstance(shapes, Columns) or all(map(names.__eq__, map(list, shapes)))):
        return [dict(zip(names, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    return [{name: columns[name][index] for name in shape} for index, shape in enumerate(shapes)]


def _list_native_forms(values: list[Any], field: Field) -> list[Any]:
    """Spell the values of MongoDB as its source does."""
    forms = list_json_forms(values, field)
    return [value if isinstance(form, ValueError) else form for value, form in zip(values, forms, strict=True)]


def convert_inferred_fields(batch: Batch) -> Batch:
    """Return the batch with JSON forms in the fields that have no declared type.

    A sink that is not `typed` relies on its source for that.
    """
    if isinstance(batch.records, Columns):
        return batch
    declared = {field.name for field in batch.schema.fields if not field.inferred}
    columns = transpose_records(batch.records)
    # These fields are inferred, but have a type of their own system, as those of MongoDB do.
    native = {field.name: field for field in batch.schema.fields if field.native}

    converted = {}
    for name, values in columns.items():
        if name not in declared and not set(map(type, values)) <= JSON_CLASSES:
            converted[name] = (
                _list_native_forms(values, native[name]) if name in native else list(map(to_json_value, values))
            )
    return replace(batch, records=_build_records(columns | converted, batch.records)) if converted else batch
