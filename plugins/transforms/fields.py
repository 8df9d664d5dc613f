"""Renames, drops, converts, masks and filters. A record that cannot be changed as the task says is rejected.

All options name the fields as the transform receives them. Only `set` and the right side of `rename` name new fields.

`Columns` stay columns, unless objects are flattened or a record must be rejected. Then the batch becomes rows, with the
same result. The rows of a source have only a few distinct sets of fields. What becomes of each field is decided once
for each set, and values are converted column by column.
"""

import contextlib
import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

from msgspec.structs import replace

from collect_node.plugin import (
    Batch,
    Columns,
    Field,
    JsonText,
    Permanent,
    PluginContext,
    PluginOptions,
    Record,
    Rejected,
    Schema,
    Transform,
    Type,
)
from collect_node.plugin.data import TransformNames, list_batch_fields
from collect_node.plugin.options import (
    InvalidOption,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    report_ignored,
)
from collect_node.plugin.ordering import NUMBER, get_field
from collect_node.plugin.types import NULL, TEXT, parse_type
from collect_node.plugin.values import infer_type, to_json_value
from plugins import formats
from plugins.files.reading.casts import get_domain
from plugins.transforms.json_forms import list_json_forms
from plugins.transforms.nesting import (
    flatten_record,
    flatten_schema,
    iter_outer_names,
    open_objects,
    refuse_nested_name,
)
from plugins.transforms.operations import (
    LAYOUT_WORDS,
    ColumnTransform,
    Condition,
    MaskKind,
    build_converter,
    build_masker,
    compile_condition,
    convert_to_floats,
    list_null_texts,
)

if TYPE_CHECKING:
    import pyarrow as pa

_RUN_VALUES = ("{load_time}", "{run}")
_PLACEHOLDER = re.compile(r"\$?\{[A-Za-z_][\w.]*\}")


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
            "those that have an email. Put a text in double quotes. In a list, all conditions must hold.",
            ["price >= 10", 'country = "DE"'],
        ),
    ] = []
    keep: Annotated[list[str], about("Drop all other fields.", ["id", "price"])] = []
    drop: Annotated[list[str], about("Drop these fields.", ["internal_note"])] = []
    rename: Annotated[
        dict[str, str], about("The new names of fields, by their old names.", {"dep_time": "departure"})
    ] = {}
    types: Annotated[
        dict[str, str],
        about(
            "Cast fields to these types, such as `integer`, `number`, `decimal(10,2)`, `boolean`, `date`, "
            "`timestamp`, `uuid`, `json` or `text`. An empty text becomes null.",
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
    set: Annotated[
        dict[str, Any],
        about(
            "Fields that have the same value in every record. `{load_time}` stands for the start of the run, and "
            "`{run}` for its id.",
            {"shop": "berlin", "_loaded_at": "{load_time}"},
        ),
    ] = {}
    optional: Annotated[
        list[str],
        about(
            "Fields that the source may lack, for example because few records have them. Any other name without a "
            "match stops the run.",
            ["middle_name"],
        ),
    ] = []
    stream: Annotated[str, about("Change only the records of this stream, such as a table.", "orders")] = ""

    def __post_init__(self) -> None:
        formats.check_layouts(self.formats)
        if self.keep and self.drop:
            raise InvalidOption("drop", "has no meaning next to keep", remedy="remove one of them")
        self._check_new_names()
        self._check_constants()
        for option in ("keep", "rename", "types", "mask"):
            for name in getattr(self, option):
                self._check_old_name(option, name)
        kinds = {name: self._parse_type(name).kind for name in self.types}
        if untyped := [name for name in self.formats if kinds.get(name) not in LAYOUT_WORDS]:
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

    def describe_names(self) -> TransformNames:
        """See `Transform.describe_names`."""
        uses = [("where", compile_condition(text).field) for text in self.conditions]
        uses += [
            (option, name) for option in ("mask", "drop", "keep", "rename", "types") for name in getattr(self, option)
        ]
        outputs = [new_name for _, name in uses if (new_name := self.get_new_name(name))]
        return TransformNames(
            stream=self.stream,
            uses=uses,
            optional=self.optional,
            outputs=[*outputs, *self.set],
            hides=bool(self.mask or self.drop or self.keep),
        )

    def trace_visible_field(self, name: str) -> str:
        """See `Transform.trace_visible_field`. A field is hidden as a whole if a name leads into it."""
        paths = [*self.mask, *self.drop, *self.rename]
        if name in self.mask or any(name in iter_outer_names(path, self.flatten) for path in paths):
            return ""
        return self.get_new_name(name) or ""

    def trace_key(self, stream: str, name: str, source_type: Type) -> str:
        """Return the new name of a column of the primary key; see `Transform.trace_key`."""
        if self.stream not in ("", stream):
            return name
        new_name = self.get_new_name(name) or ""
        overwritten = new_name in self.set or any(old != name and new == new_name for old, new in self.rename.items())
        return "" if overwritten or name in self.mask or self._may_merge_values(name, source_type) else new_name

    def _may_merge_values(self, name: str, own: Type) -> bool:
        """Check whether a cast may make two values equal, such as "007" and "7", or two times of one day."""
        if name not in self.types:
            return False
        target = parse_type(self.types[name]).kind
        if target == "date":
            return own.kind != "date"
        return own.kind in ("text", "binary", "json", "null") and target not in ("text", "uuid", own.kind)

    def list_verbatim_fields(self) -> list[str]:
        """List the fields whose text is used; see `Transform.list_verbatim_fields`."""
        return [*self.mask, *(name for name, word in self.types.items() if parse_type(word).kind in ("text", "json"))]

    def _parse_type(self, name: str) -> Type:
        try:
            return parse_type(self.types[name])
        except ValueError as error:
            raise InvalidOption("types", str(error), key=name) from None

    def _check_constants(self) -> None:
        for name, value in self.set.items():
            if isinstance(value, str) and value not in _RUN_VALUES and (match := _PLACEHOLDER.search(value)):
                allowed = "{load_time} or {run}, as the whole value"
                raise InvalidOption("set", f"the placeholder {match[0]} is not filled in", allowed=allowed, key=name)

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

    defining_options = frozenset({
        "flatten", "where", "keep", "drop", "rename", "types", "formats", "null", "mask", "mask_key", "set", "stream",
    })  # fmt: skip
    typed = True
    operational_options = frozenset({"optional"})
    describe_names = staticmethod(FieldsOptions.describe_names)
    trace_visible_field = staticmethod(FieldsOptions.trace_visible_field)
    source_field = staticmethod(FieldsOptions.source_field)
    trace_key = staticmethod(FieldsOptions.trace_key)
    list_verbatim_fields = staticmethod(FieldsOptions.list_verbatim_fields)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        options = self.options
        metadata = {"{load_time}": context.load_time, "{run}": context.run}
        self._constants = {name: metadata.get(str(value), value) for name, value in options.set.items()}
        self._conditions = [compile_condition(text) for text in options.conditions]
        self._changes = {name: self._build_change(name) for name in options.types | options.mask}
        self._names = functools.lru_cache(maxsize=1024)(self._map_field_names)
        named = {*options.keep, *options.drop, *options.rename, *self._changes}
        self._hidden_names = {*options.mask, *options.drop}
        """Names that must not miss a nested value."""
        checked = self._hidden_names if options.flatten else named
        self._nested_names = [name for name in sorted(checked) if any(iter_outer_names(name, options.flatten))]

    def _build_change(self, name: str) -> ColumnTransform:
        """Build the cast of a field, followed by its mask."""
        options = self.options
        steps = list[ColumnTransform]()
        if word := options.types.get(name):
            steps.append(build_converter(word, options.formats.get(name), options.null))
        if name in options.mask:
            if word:
                steps.append(lambda values: [_to_json_or_error(value) for value in values])
            steps.append(build_masker(options.mask[name], options.mask_key))
        elif word == "number":
            steps.append(convert_to_floats)
        return lambda values: functools.reduce(lambda result, step: step(result), steps, values)

    def _choose_change(self, name: str, field: Field | None) -> ColumnTransform:
        """Return the cast and the mask of a field. A declared boolean, such as `tinyint(1)`, is cast to 0 or 1."""
        change = self._changes[name]
        word = self.options.types.get(name)
        if word and field and not field.inferred and field.type.kind == "boolean" and get_domain(word) == NUMBER:
            return lambda values: change([int(value) if isinstance(value, bool) else value for value in values])
        return change

    def apply(self, batch: Batch) -> Batch:
        if self.options.stream not in ("", batch.stream):
            return batch
        self._refuse_compared_fields(batch)
        self._refuse_other_types(batch)
        if isinstance(batch.records, Columns) and not self.options.flatten:
            from plugins.transforms.columns import ERRORS

            with contextlib.suppress(*ERRORS):
                if (table := self._change_table(batch.records.table, batch.schema.index_fields())) is not None:
                    schema = self._map_schema(batch.schema, batch.records.table.column_names)
                    return replace(batch, records=Columns(table), schema=schema)
        return self._change_records(batch)

    def list_received_fields(self, batch: Batch) -> list[str]:
        """Also list the fields within objects, which `flatten` and `where` reach."""
        separator = self.options.flatten
        fields = list_batch_fields(batch)
        if not (separator or any("." in condition.field for condition in self._conditions)):
            return fields
        schema = flatten_schema(batch.schema, separator or ".")
        records = self._flatten_records(batch, schema, {}, separator or ".")
        nested = list_batch_fields(replace(batch, records=[*records.values()], schema=schema))
        if not separator:
            return [*dict.fromkeys([*fields, *nested])]
        return nested

    def _refuse_compared_fields(self, batch: Batch) -> None:
        """Raise Permanent if a word without quotes in `where` is probably meant as a field."""
        if not (conditions := [condition for condition in self._conditions if condition.word]):
            return
        names = {name.casefold() for name in self.list_received_fields(batch)}
        for condition in conditions:
            word = condition.word
            if not names.isdisjoint((word.casefold(), word.casefold().partition("-")[0])):
                message = f"where cannot compare two fields, {condition.field} and {word}"
                raise Permanent(f'{message}; if you mean the text, write "{word}"', code="options")

    def _refuse_other_types(self, batch: Batch) -> None:
        """Raise Permanent if `where` compares a number or a date with something else, which no record would match."""
        for condition in self._conditions:
            field = batch.schema.index_fields().get(condition.field)
            if field and not condition.suits_type(field.type.kind, is_inferred=field.inferred):
                raise Permanent(
                    f"where cannot compare {field.name}, which has the type {field.type.kind}, with "
                    f"{condition.value!r}; write a number as 12.5, and a date as 2024-01-31 or 2024-01-31T10:00:00Z",
                    code="options",
                )

    # ---- columns

    def _change_table(self, table: "pa.Table", declared: Mapping[str, Field]) -> "pa.Table | None":
        """Return the changed table. Returns None or raises one of `columns.ERRORS` if the batch needs the row path."""
        import pyarrow as pa

        from plugins.transforms import columns

        options = self.options
        present = table.column_names
        names, fault = self._names(tuple(present))
        missing = {*self._nested_names, *(condition.field for condition in self._conditions)}.difference(present)
        if fault or not names or any(outer in present for name in missing for outer in iter_outer_names(name, "")):
            return None
        for condition in self._conditions:
            table = columns.filter_table(table, condition, declared.get(condition.field))
        output = {new: table[old] for old, new in names}
        for old, new in names:
            if old in self._changes:
                field = declared.get(old)
                target = self._get_new_type(old)
                cast = None
                if old not in options.mask and old not in options.formats:
                    cast = columns.cast_plain_column(table[old], field, target, list_null_texts(target, options.null))
                change = self._choose_change(old, field)
                output[new] = columns.change_column(table[old], field, change, target) if cast is None else cast
        for name, value in self._constants.items():
            output[name] = columns.repeat_value(value, infer_type([value]), len(table))
        return pa.table(output)

    # ---- rows

    def _change_records(self, batch: Batch) -> Batch:
        options = self.options
        records = list(batch.records)
        errors = dict[int, str]()
        schema = flatten_schema(batch.schema, options.flatten) if options.flatten else batch.schema
        inputs = (
            self._flatten_records(batch, schema, errors, options.flatten)
            if options.flatten
            else dict(enumerate(records))
        )
        for name in self._nested_names:
            refuse_nested_name(inputs.values(), name, options.flatten, must_reach=name in self._hidden_names)
        declared = schema.index_fields()
        seen = inputs.values()
        for condition in self._conditions:
            inputs = self._filter_records(inputs, condition, declared, errors)
        output = {number: self._reshape_record(number, record, errors) for number, record in inputs.items()}
        for old in self._changes:
            change = self._choose_change(old, declared.get(old))
            having = [number for number, record in inputs.items() if old in record]
            new = options.rename.get(old, old)
            values = list_json_forms([inputs[number][old] for number in having], declared.get(old))
            for number, value in zip(having, change(values), strict=True):
                if isinstance(value, ValueError):
                    errors.setdefault(number, f"{old}: {value}")
                output[number][new] = value
        return replace(
            batch,
            records=[record for number, record in output.items() if number not in errors],
            rejected=[Rejected(records[number], reason, "field") for number, reason in sorted(errors.items())],
            schema=self._map_schema(schema, chain.from_iterable(seen)),
        )

    def _flatten_records(self, batch: Batch, flat: Schema, errors: dict[int, str], separator: str) -> dict[int, Record]:
        kept = flat.index_fields()
        flattened = {}
        declared = {field.name: field.type for field in batch.schema.fields}
        has_structs = any(kind.kind == "struct" for kind in declared.values())
        for number, record in enumerate(batch.records):
            try:
                is_typed = has_structs or JsonText in map(type, record.values())
                opened = open_objects(record, declared, kept, separator) if is_typed else record
                flattened[number] = flatten_record(opened, separator)
            except (ValueError, RecursionError) as error:
                errors[number] = f"its JSON cannot be flattened: {error}"
        return flattened

    def _filter_records(
        self, records: dict[int, Record], condition: Condition, declared: Mapping[str, Field], errors: dict[int, str]
    ) -> dict[int, Record]:
        name = condition.field
        outer = condition.field.partition(".")[0]
        values = list_json_forms(_list_values(records.values(), name), declared.get(name))
        if outer != name:
            objects = list_json_forms(_list_values(records.values(), outer), declared.get(outer))
            nested = [inner if isinstance(inner, ValueError) else get_field({outer: inner}, name) for inner in objects]
            choices = zip(records.values(), values, nested, strict=True)
            values = [value if name in record else inner for record, value, inner in choices]
        kept = {}
        for (number, record), value in zip(records.items(), values, strict=True):
            if isinstance(value, ValueError):
                errors[number] = f"{name}: {value}"
            elif condition.test(value):
                kept[number] = record
        return kept

    def _reshape_record(self, number: int, record: Record, errors: dict[int, str]) -> Record:
        """Return the record with its new fields, and still with the old values."""
        names, fault = self._names(tuple(record))
        if fault:
            errors[number] = fault
        return {new: record[old] for old, new in names} | self._constants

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

    # ---- the schema

    def _map_schema(self, schema: Schema, present: Iterable[str]) -> Schema:
        """Return the schema of the output. `present`: the names in the records, which may be repeated."""
        options = self.options
        fields = schema.index_fields()
        if not fields.keys() >= options.types.keys():
            # To declare a cast field in its place, the other undeclared fields get a type that sinks infer.
            more = {name: Field(name, NULL, inferred=True) for name in dict.fromkeys(present) if name not in fields}
            fields |= more if more.keys() & options.types else {}
        if not fields:
            return schema
        names = dict(self._names(tuple(fields))[0])
        output = {
            new: replace(self._change_field(fields[old], is_key=old in schema.key), name=new)
            for old, new in names.items()
        }
        output |= {name: Field(name, infer_type([value]), inferred=True) for name, value in self._constants.items()}
        has_key = all(name in names and self._is_key_kept(fields[name], names) for name in schema.key)
        return Schema(tuple(output.values()), tuple(names[name] for name in schema.key) if has_key else ())

    def _is_key_kept(self, field: Field, names: Mapping[str, str]) -> bool:
        options = self.options
        new = names[field.name]
        loses_time = options.types.get(field.name) == "date" and field.type.kind in ("datetime", "timestamp")
        is_overwritten = new in options.set or list(names.values()).count(new) > 1
        return not (field.name in options.mask or loses_time or is_overwritten)

    def _change_field(self, field: Field, *, is_key: bool) -> Field:
        options = self.options
        name = field.name
        if name not in self._changes:
            return field
        target = self._get_new_type(name)
        makes_nulls = field.type.kind == "json"  # it may hold JSON's null
        if word := options.types.get(name):
            may_be_empty = field.type.kind in ("text", "binary") and parse_type(word).kind != "text"
            makes_nulls |= bool(options.null) or may_be_empty
        return Field(name, target, nullable=field.nullable or (makes_nulls and (name in options.mask or not is_key)))

    def _get_new_type(self, name: str) -> Type:
        return TEXT if name in self.options.mask else parse_type(self.options.types[name])


def _list_values(records: Iterable[Record], name: str) -> list[Any]:
    return [record.get(name) for record in records]


def _to_json_or_error(value: Any) -> Any:
    return value if isinstance(value, ValueError) else to_json_value(value)
