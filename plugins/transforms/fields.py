"""Renames, drops, converts, masks and filters. A record that cannot be changed as the task says is rejected.

All options name the fields as the transform receives them. Only `set` and the right side of `rename` name new fields.

The records of a source have only a few distinct sets of fields. What becomes of each field is decided once for each
set, and values are converted column by column.
"""

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress, product
from typing import Annotated, Any

import msgspec

from collect_node.plugin import Batch, Permanent, PluginContext, PluginOptions, Record, Rejected, Transform
from collect_node.plugin.options import InvalidOption, OptionProblem, PluginUsage, Secret, about, report_ignored
from plugins import formats
from plugins.files.reading.casts import ColumnType
from plugins.transforms.operations import (
    KINDS,
    ColumnTransform,
    MaskKind,
    build_converter,
    build_masker,
    compile_condition,
    flatten_record,
)


class FieldsOptions(PluginOptions, kw_only=True):
    flatten: Annotated[
        str,
        about(
            "Turn objects into fields first. With `.` the `city` in the object `address` becomes the field "
            "`address.city`, with `_` the field `address_city`.",
            ".",
        ),
    ] = ""
    where: Annotated[
        str | list[str],
        about(
            'Which records to keep: a field, one of `=`, `!=`, `<`, `<=`, `>`, `>=`, and a value. `email != ""` keeps '
            "those that have an email. In a list, all conditions must hold.",
            ["price >= 10", "country = DE"],
        ),
    ] = []
    keep: Annotated[list[str], about("Drop all other fields.", ["id", "price"])] = []
    drop: Annotated[list[str], about("Drop these fields.", ["internal_note"])] = []
    rename: Annotated[
        dict[str, str], about("The new names of fields, by their old names.", {"dep_time": "departure"})
    ] = {}
    types: Annotated[
        dict[str, ColumnType],
        about(
            "The types of fields: `integer`, `number` (with all its digits), `boolean`, `date`, `timestamp`, "
            "`json` or `text`. An empty text becomes null.",
            {"price": "number", "sold": "date"},
        ),
    ] = {}
    formats: Annotated[
        dict[str, str],
        about(
            "How the dates and numbers of `types` are written, by field: a format of `strptime`, `epoch`, `epoch_ms`, "
            "`1.234,5` or `1,234.5`. By default `2024-01-31` and `1234.5`.",
            {"sold": "%d.%m.%Y", "price": "1.234,5"},
        ),
    ] = {}
    null: Annotated[list[str], about("Texts that mean null, in the fields of `types`.", ["NA", "-"])] = []
    mask: Annotated[
        dict[str, MaskKind],
        about(
            "Fields whose values must not be readable. `hash`: the HMAC-SHA256 of the value with `mask_key`, so that "
            "equal values stay equal. `last4`: only the last four characters. `redact`: `***`.",
            {"email": "hash", "card": "last4", "name": "redact"},
        ),
    ] = {}
    mask_key: Annotated[Secret, about("The key of `hash`.", {"secret": "MASK_KEY"})] = ""
    set: Annotated[dict[str, Any], about("Fields that have the same value in every record.", {"shop": "berlin"})] = {}
    stream: Annotated[str, about("Change only the records of this stream, such as a table.", "orders")] = ""

    def __post_init__(self) -> None:
        formats.check_layouts(self.formats)
        if self.keep and self.drop:
            raise InvalidOption("drop", "has no meaning next to keep", remedy="remove one of them")
        self._check_new_names()
        for option in ("keep", "rename", "types", "mask"):
            for name in getattr(self, option):
                self._check_old_name(option, name)
        if untyped := [name for name in self.formats if self.types.get(name) not in KINDS]:
            remedy = f'types = {{ {untyped[0]} = "date" }}, or another type'
            raise InvalidOption("formats", f"{untyped[0]!r} has no type with a format", remedy=remedy)
        if ("hash" in self.mask.values()) != bool(self.mask_key):
            problem = "has no meaning without hash" if self.mask_key else "is missing, and hash needs it"
            raise InvalidOption("mask_key", problem, remedy='use both hash and mask_key = { secret = "NAME" }')
        for text in self.conditions:
            try:
                compile_condition(text)
            except ValueError as error:
                raise InvalidOption("where", f"{text!r}: {error}", allowed='such as "price >= 10"') from None

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.null and not self.types:
            yield report_ignored("null", "without types", 'name its fields there, such as types = { note = "text" }')

    @property
    def conditions(self) -> list[str]:
        return [self.where] if isinstance(self.where, str) else self.where

    def get_new_name(self, name: str) -> str | None:
        """Return the new name of a field, or None if it is dropped."""
        if name in self.drop or (self.keep and name not in self.keep):
            return None
        return self.rename.get(name, name)

    def source_field(self, name: str) -> str:
        """Return the name that a field had before; see `Transform.source_field`."""
        if name in self.set or self.stream:
            return ""
        for old, new in self.rename.items():
            if new == name:
                return old
        if (new_name := self.get_new_name(name)) != name:
            raise LookupError(f"a transform renames to {new_name!r}" if new_name else "a transform drops")
        return name

    def trace_key(self, stream: str, name: str) -> str:
        """Return the new name of a column of the primary key; see `Transform.trace_key`."""
        if self.stream not in ("", stream):
            return name
        new_name = self.get_new_name(name) or ""
        overwritten = new_name in self.set or any(old != name and new == new_name for old, new in self.rename.items())
        return "" if overwritten or name in self.mask else new_name

    def _check_new_names(self) -> None:
        taken = {*self.set}
        for old, new in self.rename.items():
            if not new or new in taken:
                wrong = f"gives two fields the name {new!r}" if new else f"gives {old!r} no name"
                raise InvalidOption("rename", wrong, remedy="give each field a name of its own")
            taken.add(new)

    def _check_old_name(self, option: str, name: str) -> None:
        old = next((old for old, new in self.rename.items() if new == name), name)
        if old != name and name not in self.rename:
            raise InvalidOption(option, f"{name!r} is still called {old!r} here", remedy=f"write {old!r}")
        if option in ("types", "mask") and self.get_new_name(name) in self.set:
            raise InvalidOption(option, f"{name!r} has a value from set", remedy="remove it here, or from set")
        if self.get_new_name(name) is None:
            remedy = "add it to keep" if self.keep else "remove it from drop"
            raise InvalidOption(option, f"{name!r} is dropped", remedy=f"{remedy}, or remove it here")


class FieldsTransform(Transform[FieldsOptions]):
    """Renames, drops, converts and masks fields, and filters records."""

    source_field = staticmethod(FieldsOptions.source_field)
    trace_key = staticmethod(FieldsOptions.trace_key)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        options = self.options
        self._conditions = [compile_condition(text) for text in options.conditions]
        self._changes = [
            (name, build_converter(kind, options.formats.get(name), options.null))
            for name, kind in options.types.items()
        ]
        self._changes += [(name, build_masker(kind, options.mask_key)) for name, kind in options.mask.items()]
        self._names = functools.lru_cache(maxsize=1024)(self._map_field_names)
        named = {*options.keep, *options.drop, *options.rename, *options.types, *options.mask}
        self._nested_names = [] if options.flatten else [name for name in sorted(named) if "." in name]

    def apply(self, batch: Batch) -> Batch:
        options = self.options
        if options.stream not in ("", batch.stream):
            return batch
        records, errors = batch.records, dict[int, str]()
        self._refuse_nested_names(records)
        inputs = [flatten_record(record, options.flatten) for record in records] if options.flatten else records
        if self._conditions:
            kept = [all(test(record) for test in self._conditions) for record in inputs]
            records, inputs = list(compress(records, kept)), list(compress(inputs, kept))
        output = [self._reshape_record(number, record, errors) for number, record in enumerate(inputs)]
        for name, change in self._changes:
            _transform_field(output, name, options.rename.get(name, name), change, errors)
        if errors:
            output = [record for number, record in enumerate(output) if number not in errors]
        rejected = [Rejected(records[number], reason, "field") for number, reason in sorted(errors.items())]
        return msgspec.structs.replace(
            batch, records=output, rejected=rejected, fields=self._map_field_kinds(batch.fields)
        )

    def _refuse_nested_names(self, records: Iterable[Record]) -> None:
        """Raise Permanent if a name leads into an object: a mask must never miss its field."""
        for record, name in product(records, self._nested_names):
            outer = name.partition(".")[0]
            if name not in record and isinstance(record.get(outer), dict):
                raise Permanent(f'{name!r} lies in the object {outer!r}; add flatten = "."', code="options")

    def _reshape_record(self, number: int, record: Record, errors: dict[int, str]) -> Record:
        """Return the record with its new fields, and still with the old values."""
        names, fault = self._names(tuple(record))
        if fault:
            errors[number] = fault
        return {new: record[old] for old, new in names} | self.options.set

    def _map_field_names(self, fields: Iterable[str]) -> tuple[list[tuple[str, str]], str]:
        """Return the old and new names of the fields that stay, and the error if two names collide."""
        names = [(old, new) for old in fields if (new := self.options.get_new_name(old)) is not None]
        origins: dict[str, str] = {}
        for old, new in names:
            if new in origins:
                source_name, other = sorted((old, origins[new]), key=lambda name: name == new)
                return names, f"cannot rename {source_name!r}: there is a field {other!r} already; drop it"
            origins[new] = old
        return names, ""

    def _map_field_kinds(self, fields: Mapping[str, str]) -> dict[str, str]:
        """Return the types that the JSON values do not show."""
        options = self.options
        changed = options.types.keys() | options.mask
        stay = {
            new: kind
            for old, kind in fields.items()
            if old not in changed and (new := options.get_new_name(old)) is not None and new not in options.set
        }
        return stay | {
            options.rename.get(name, name): KINDS[kind]
            for name, kind in options.types.items()
            if name not in options.mask and KINDS.get(kind)
        }


def _transform_field(
    records: Sequence[Record], old: str, new: str, change: ColumnTransform, errors: dict[int, str]
) -> None:
    """Change the values of one field in all records that have it."""
    having = [number for number, record in enumerate(records) if new in record]
    values = change([records[number][new] for number in having])
    for number, value in zip(having, values, strict=True):
        if isinstance(value, ValueError):
            errors.setdefault(number, f"{old}: {value}")
        records[number][new] = value
