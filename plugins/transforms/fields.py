"""Renames, drops, converts, masks, filters and computes. A record that cannot be changed as told is rejected.

All options name the fields as the transform receives them. Only `set`, `compute` and the right side of `rename`
name new fields. Expressions see the values after `types` and before `mask`, and a computed column can be masked.

`Columns` stay columns, unless objects are flattened or a record must be rejected. Then the batch becomes rows, with the
same result. The rows of a source have only a few distinct sets of fields. What becomes of each field is decided once
for each set, and values are converted column by column.
"""

import contextlib
import copy
import datetime as dt
import functools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

from msgspec.structs import replace

from collect_node._data.ordering import NUMBER
from collect_node._data.types import NULL, TEXT, parse_type
from collect_node._data.values import infer_type, to_json_value
from collect_node._plugin.data import TransformNames, list_batch_fields
from collect_node._plugin.duplicate_keys import report_duplicate_keys
from collect_node._plugin.options import (
    NEEDS_SECRET,
    InvalidOption,
    OptionProblem,
    PluginUsage,
    Secret,
    about,
    report_ignored,
)
from collect_node.plugin import (
    Batch,
    Columns,
    Field,
    JsonText,
    PluginContext,
    PluginOptions,
    Record,
    Rejected,
    Schema,
    Transform,
    Type,
)
from plugins.catalog.capabilities import TransformsManyRuns
from plugins.files.reading.casts import get_domain
from plugins.shared.records import formats
from plugins.transforms.expressions.rows import NumberedRows
from plugins.transforms.expressions.syntax import Expressions, parse_expressions
from plugins.transforms.hash_texts import list_hash_texts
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
    MaskKind,
    build_converter,
    build_masker,
    convert_to_floats,
    list_null_texts,
)
from plugins.transforms.schema import remove_fields

if TYPE_CHECKING:
    import pyarrow as pa

    from plugins.transforms.expressions.inputs import InputColumn
    from plugins.transforms.expressions.step import ExpressionStep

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
            "Keep only the rows for which this SQL condition is true. In a list, all conditions must hold.",
            "status = 'paid' AND qty > 2",
        ),
    ] = []
    compute: Annotated[
        dict[str, str],
        about("Fields to add or replace, each with the SQL expression that computes it.", {"total": "price * qty"}),
    ] = {}
    keep: Annotated[list[str], about("Drop all other fields, except the computed ones.", ["id", "price"])] = []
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
            "Fields that have the same value in every row. `{load_time}` stands for the start of the run, and "
            "`{run}` for its id.",
            {"shop": "berlin", "_loaded_at": "{load_time}"},
        ),
    ] = {}
    optional: Annotated[
        list[str],
        about(
            "Fields that the source may lack, for example because few rows have them. Any other name without a "
            "match stops the run.",
            ["middle_name"],
        ),
    ] = []
    stream: Annotated[str, about("Change only the rows of this table.", "orders")] = ""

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
            raise InvalidOption(
                "formats",
                f"{untyped[0]!r} has no type with a format",
                remedy=f'types = {{ {untyped[0]} = "date" }}, or another type',
            )

        if ("hash" in self.mask.values()) != bool(self.mask_key):
            problem = "has no meaning without hash" if self.mask_key else "is missing, and hash needs it"
            raise InvalidOption(
                "mask_key", problem, remedy='use both hash and mask_key = { secret = "NAME" }', code=NEEDS_SECRET
            )
        self._check_computed_names()

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.null and not self.types:
            yield report_ignored("null", "without types", 'name its fields there, such as types = { note = "text" }')

    @property
    def expressions(self) -> Expressions:
        """The parsed `where` and `compute`. DuckDB is imported only if there are any."""
        where = [self.where] if isinstance(self.where, str) else self.where
        return parse_expressions(tuple(where), tuple(self.compute.items()))

    def get_new_name(self, name: str) -> str | None:
        """Return the new name of a field, or None if it is dropped."""
        if name in self.drop or (self.keep and name not in self.keep and name not in self.compute):
            return None
        return self.rename.get(name, name)

    def source_field(self, name: str) -> str:
        """Return the name that a field had before; see `Transform.source_field`."""
        if name in self.set or name in self.compute or self.stream:
            return ""
        for old, new in self.rename.items():
            if new == name:
                return old
        if (new_name := self.get_new_name(name)) != name:
            raise LookupError(f"a transform renames to {new_name!r}" if new_name else "a transform drops")
        return name

    def describe_names(self) -> TransformNames:
        """See `Transform.describe_names`."""
        expressions = self.expressions
        uses = [("where", name) for condition in expressions.conditions for name in condition.inputs]
        uses += [("compute", name) for expression in expressions.computed.values() for name in expression.inputs]

        options = ("mask", "drop", "keep", "rename", "types")
        # A computed column is not a field of the source, even if an option such as `mask` names it.
        changed = [(option, name) for option in options for name in getattr(self, option) if name not in self.compute]
        outputs = list(filter(None, (self.get_new_name(name) for _, name in changed)))
        run_fields = [name for name, value in self.set.items() if value in _RUN_VALUES]
        run_fields += [name for name, expression in expressions.computed.items() if expression.reads_clock]

        return TransformNames(
            stream=self.stream,
            uses=[*dict.fromkeys(uses), *changed],
            optional=self.optional,
            outputs=[*outputs, *self.compute, *self.set],
            hides=any((self.mask, self.drop, self.keep)),
            keeps_rows=not expressions.conditions,
            run_fields=run_fields,
            computed={name: expression.inputs for name, expression in expressions.computed.items()},
            filters_by_time=any(condition.reads_clock for condition in expressions.conditions),
        )

    def trace_visible_field(self, name: str) -> str:
        """See `Transform.trace_visible_field`. A field is hidden as a whole if a name leads into it."""
        paths = [*self.mask, *self.drop, *self.rename]
        is_replaced = name in self.mask or name in self.compute
        if is_replaced or any(name in iter_outer_names(path, self.flatten) for path in paths):
            return ""
        return self.get_new_name(name) or ""

    def trace_key(self, stream: str, name: str, source_type: Type) -> str:
        """Return the new name of a column of the primary key; see `Transform.trace_key`."""
        if self.stream not in ("", stream):
            return name
        new_name = self.get_new_name(name) or ""
        overwritten = new_name in self.set or any(old != name and new == new_name for old, new in self.rename.items())
        is_replaced = name in self.mask or name in self.compute
        return "" if overwritten or is_replaced or self._may_merge_values(name, source_type) else new_name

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
                raise InvalidOption(
                    "set",
                    f"the placeholder {match[0]} is not filled in",
                    allowed="{load_time} or {run}, as the whole value",
                    key=name,
                )

    def _check_new_names(self) -> None:
        taken = {*self.set, *self.compute}
        for old, new in self.rename.items():
            if not new or new in taken:
                wrong = f"gives two fields the name {new!r}" if new else f"gives {old!r} no name"
                raise InvalidOption("rename", wrong, remedy="give each field a name of its own")
            taken.add(new)

    def _check_computed_names(self) -> None:
        for name, expression in self.expressions.computed.items():
            if not name:
                raise InvalidOption("compute", "has an expression without a name", remedy='write total = "price * qty"')
            for option in ("set", "drop", "rename"):
                if name in getattr(self, option):
                    raise InvalidOption(option, f"{name!r} is computed", remedy="do that in a second transform")
            if name in self.types and name not in expression.inputs:
                raise InvalidOption("types", f"{name!r} is computed", remedy="use CAST(... AS ...) in its expression")

            masked = next(filter(self._touches_mask, (*expression.inputs, *expression.aliases)), None)
            if masked is not None and name not in self.mask:
                remedy = (
                    f"add {name!r} to mask. Or compute it in a transform of its own: an earlier one sees the real "
                    "value, and a later one the masked value"
                )
                raise InvalidOption("compute", f"would show {masked!r}, which is masked", remedy=remedy, key=name)

    def _touches_mask(self, name: str) -> bool:
        """Check whether a field is masked, lies in a masked object, or is an object with a masked field."""
        return any(
            name == masked or name in iter_outer_names(masked, self.flatten) or masked in iter_outer_names(name, "")
            for masked in self.mask
        )

    def _check_old_name(self, option: str, name: str) -> None:
        """Raise InvalidOption if an option names a field by its new name, or one that does not reach the result."""
        old = next((old for old, new in self.rename.items() if new == name), name)
        if old != name and name not in self.rename:  # in a swap, a new name is also an old one
            raise InvalidOption(option, f"{name!r} is still called {old!r} here", remedy=f"write {old!r}")
        if option in ("types", "mask") and self.get_new_name(name) in self.set:
            raise InvalidOption(option, f"{name!r} has a value from set", remedy="remove it here, or from set")
        # A dropped field may still be cast, for the expressions that read it.
        is_input = option == "types" and any(name in expression.inputs for expression in self.expressions.list_all())
        if self.get_new_name(name) is None and not is_input:
            remedy = "add it to keep" if self.keep else "remove it from drop"
            raise InvalidOption(option, f"{name!r} is dropped", remedy=f"{remedy}, or remove it here")


class FieldsTransform(Transform[FieldsOptions], TransformsManyRuns):
    """Renames, drops, converts, computes and masks fields, and filters rows."""

    defining_options = frozenset({
        "flatten", "where", "compute", "keep", "drop", "rename", "types", "formats", "null", "mask", "mask_key", "set",
        "stream",
    })  # fmt: skip
    typed = True
    tracks_origins = True
    operational_options = frozenset({"optional"})
    describe_names = staticmethod(FieldsOptions.describe_names)
    trace_visible_field = staticmethod(FieldsOptions.trace_visible_field)
    source_field = staticmethod(FieldsOptions.source_field)
    trace_key = staticmethod(FieldsOptions.trace_key)
    list_verbatim_fields = staticmethod(FieldsOptions.list_verbatim_fields)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        options = self.options
        metadata = {"{load_time}": context.internal.load_time, "{run}": context.internal.run}
        self._constants = {name: metadata.get(str(value), value) for name, value in options.set.items()}
        self._now = context.internal.load_time or dt.datetime.fromtimestamp(context.clock(), dt.UTC)
        self._changed: dict[tuple[str, str], int] = {}
        """How many values of the current batch were changed, by field and reason."""

        self._step = self._build_expression_step(options.expressions)
        self.runs_in_thread = self._step is not None
        inputs = (name for expression in options.expressions.list_all() for name in expression.inputs)
        self.reaches_nested = bool(options.flatten) or any("." in name for name in inputs)
        self._narrowed = functools.lru_cache(maxsize=16)(self._build_narrowed)

        self._casts = {
            name: build_converter(word, options.formats.get(name), options.null) for name, word in options.types.items()
        }
        copied = [name for name in options.types if name not in options.compute and options.get_new_name(name)]
        self._types = {name: options.types[name] for name in copied}
        """The casts of the result. The cast of a replaced or dropped field applies only in the expressions."""
        self._changes = list(self._types | options.mask)
        self._choose_change = functools.lru_cache(maxsize=1024)(self._build_change)
        self._names = functools.lru_cache(maxsize=1024)(self._map_field_names)

        named = {*options.keep, *options.drop, *options.rename, *self._changes}
        self._hidden_names = {*options.mask, *options.drop}
        """Names that must not miss a nested value."""
        # With `flatten`, a nested name is ordinary. Only one that hides a value must still be checked.
        checked = self._hidden_names if options.flatten else named
        self._nested_names = [name for name in sorted(checked) if any(iter_outer_names(name, options.flatten))]

    def _build_expression_step(self, expressions: Expressions) -> "ExpressionStep | None":
        if not expressions.list_all():
            return None
        from plugins.transforms.expressions.step import ExpressionStep

        return ExpressionStep(
            expressions,
            self._now,
            self._cast_input,
            self._note_changed,
            self.context.internal.time_zone,
            self.context.shared,
        )

    def _cast_input(self, name: str, column: "InputColumn") -> "InputColumn":
        """Apply `types` to a field that an expression reads."""
        if (word := self.options.types.get(name)) is None:
            return column
        cast = _accept_booleans(self._casts[name], word, column.field)
        target = parse_type(word)
        if isinstance(column.values, list):
            values = cast(list_json_forms(column.values, column.field))
        else:
            values = self._change_column(name, column.values, column.field, cast, target, is_masked=False)
        return column._replace(values=values, field=Field(name, target))

    def _build_change(self, name: str, field: Field | None) -> ColumnTransform:
        """Build the cast of a field, followed by its mask."""
        options = self.options
        steps = list[ColumnTransform]()
        if word := self._types.get(name):
            steps.append(self._casts[name])
        if name in options.mask:
            if word:
                steps.append(lambda values: [_to_json_or_error(value) for value in values])
            if options.mask[name] == "hash":
                hashed = Field(name, parse_type(word)) if word else field
                steps.append(lambda values: list_hash_texts(values, hashed))
            steps.append(build_masker(options.mask[name], options.mask_key))
        elif word == "number":
            steps.append(convert_to_floats)
        return _accept_booleans(
            lambda values: functools.reduce(lambda result, step: step(result), steps, values), word, field
        )

    def apply(self, batch: Batch) -> Batch:
        [result] = self._change_batches([batch])
        for (name, reason), count in self._changed.items():
            self.context.count_changed_values(name, reason, count)
        return result

    def apply_to_many(self, batches: Sequence[Batch]) -> list[Batch] | None:
        # A step guesses the type of a null from the rows that it has seen, and those were of other runs.
        self._step = self._build_expression_step(self.options.expressions) if self._step else None
        results = self._change_batches(batches)
        return None if self._changed else results

    def _note_changed(self, name: str, reason: str, count: int) -> None:
        """Keep the highest count, not the sum: several steps, or both paths, may parse the same values."""
        self._changed[name, reason] = max(count, self._changed.get((name, reason), 0))

    def _note_hashed_json(self, records: Sequence[Record], schema: Schema) -> None:
        """Count the hashed JSON texts that repeat a key. They are parsed first, so they get another text's hash."""
        hashed = [field for field in schema.fields if self.options.mask.get(field.name) == "hash"]
        report_duplicate_keys(records, hashed, self._note_changed)

    def _change_batches(self, batches: Sequence[Batch]) -> list[Batch]:
        """Transform each batch by itself. Those that are rows only share the queries of their expressions."""
        self._changed.clear()
        results = list(batches)
        unchanged: dict[int, NumberedRows] = {}
        for index, batch in enumerate(batches):
            if self.options.stream in ("", batch.stream):
                self._report_inputs(batch)
                if (changed := self._change_columns(batch)) is None:
                    unchanged[index] = self._read_rows(batch)
                else:
                    results[index] = changed

        evaluated = list(unchanged.values())
        if self._step:
            evaluated = self._step.apply_to_rows(evaluated)
        for (index, given), rows in zip(unchanged.items(), evaluated, strict=True):
            results[index] = self._change_rows(batches[index], given, rows)
        return results

    def _report_inputs(self, batch: Batch) -> None:
        if self._step is not None and self._step.depends_on_zone(batch.schema):
            self.context.internal.time_zones.report_use("expression")
        parsed = [field for field in batch.schema.fields if self.options.flatten or field.name in self.options.types]
        if parsed:
            report_duplicate_keys(batch.records, parsed, self._note_changed)

    def apply_to_keys(self, batch: Batch) -> Batch:
        if self.options.stream not in ("", batch.stream):
            return batch
        given = frozenset(self.list_received_fields(batch))
        return remove_fields(self._narrowed(given).apply(batch), self._list_unknown_fields(given))

    def _list_unknown_fields(self, given: frozenset[str]) -> list[str]:
        """List the fields of the result that do not follow from the given ones."""
        computed = self.options.expressions.computed.items()
        lacking = [name for name, expression in computed if not given.issuperset(expression.inputs)]
        return [*lacking, *self.options.describe_names().run_fields]

    def _build_narrowed(self, given: frozenset[str]) -> "FieldsTransform":
        """Build a copy that does not filter, and that computes only what follows from the given fields."""
        expressions = self.options.expressions
        unknown = self._list_unknown_fields(given)
        computed = {name: expression for name, expression in expressions.computed.items() if name not in unknown}
        step = self._build_expression_step(expressions._replace(conditions=(), computed=computed))
        narrowed = copy.copy(self)
        narrowed._step = step  # noqa: SLF001 -- its own copy
        return narrowed

    def list_received_fields(self, batch: Batch) -> list[str]:
        """Also list the fields within objects, which `flatten` and expressions reach."""
        separator = self.options.flatten
        fields = list_batch_fields(batch)
        if not self.reaches_nested:
            return fields
        schema = flatten_schema(batch.schema, separator or ".")
        records = self._flatten_records(batch, schema, {}, separator or ".")
        nested = list_batch_fields(replace(batch, records=list(records.values()), schema=schema))
        if not separator:  # the objects stay, so an expression can name them and each level within
            return list(
                dict.fromkeys([*fields, *nested, *(outer for name in nested for outer in iter_outer_names(name, ""))])
            )
        return nested

    # ---- columns

    def _change_columns(self, batch: Batch) -> Batch | None:
        """Transform a batch of columns. None: it needs the row path."""
        if not isinstance(batch.records, Columns) or self.options.flatten or batch.origins is not None:
            return None
        from plugins.transforms.columns import ERRORS

        with contextlib.suppress(*ERRORS):
            if (changed := self._change_table(batch.records.table, batch.schema)) is not None:
                return replace(batch, records=Columns(changed[0]), schema=changed[1])
        return None

    def _change_table(self, table: "pa.Table", schema: Schema) -> "tuple[pa.Table, Schema] | None":
        """Return the changed table and its schema. None, or one of `columns.ERRORS`: the batch needs the row path."""
        import pyarrow as pa

        from plugins.transforms import columns

        missing = set(self._nested_names).difference(table.column_names)
        if any(outer in table.column_names for name in missing for outer in iter_outer_names(name, "")):
            return None  # a name may lead into an object, which only the row path checks
        if self._step:
            evaluated = self._step.apply_to_table(table, schema)
            if evaluated is None:
                return None
            table, schema = evaluated
        names, fault = self._names(tuple(table.column_names))
        if fault or not names:  # two new names collide, or no column is left
            return None

        self._note_hashed_json(Columns(table), schema)
        declared = schema.index_fields()
        output = {new: table[old] for old, new in names}
        for old, new in names:
            if old in self._changes:
                field = declared.get(old)
                change = self._choose_change(old, field)
                output[new] = self._change_column(
                    old, table[old], field, change, self._get_new_type(old), is_masked=old in self.options.mask
                )
        for name, value in self._constants.items():
            output[name] = columns.repeat_value(value, infer_type([value]), len(table))
        return pa.table(output), self._map_schema(schema, table.column_names)

    def _change_column(
        self, name: str, values: Any, field: Field | None, change: ColumnTransform, target: Type, *, is_masked: bool
    ) -> Any:
        from plugins.transforms import columns

        cast = None
        if not is_masked and name not in self.options.formats:
            cast = columns.cast_plain_column(values, field, target, list_null_texts(target, self.options.null))
        return columns.change_column(values, field, change, target) if cast is None else cast

    # ---- rows

    def _read_rows(self, batch: Batch) -> NumberedRows:
        """Return the rows as the other options name their fields."""
        options = self.options
        errors = dict[int, str]()
        if options.flatten:
            schema = flatten_schema(batch.schema, options.flatten)
            inputs = self._flatten_records(batch, schema, errors, options.flatten)
        else:
            schema = batch.schema
            inputs = dict(enumerate(batch.records))
        for name in self._nested_names:
            refuse_nested_name(inputs.values(), name, options.flatten, must_reach=name in self._hidden_names)
        return NumberedRows(inputs, schema, errors)

    def _change_rows(self, batch: Batch, unfiltered: NumberedRows, evaluated: NumberedRows) -> Batch:
        """Apply the steps that follow the expressions. It gets the rows of `batch` before and after these."""
        inputs, schema, errors = evaluated
        output = {number: self._reshape_record(number, record, errors) for number, record in inputs.items()}
        if self._changes:
            self._note_hashed_json(list(inputs.values()), schema)
            self._cast_and_mask(inputs, output, schema, errors)

        records = list(batch.records) if errors else []
        kept = [number for number in output if number not in errors]
        return replace(
            batch,
            records=[output[number] for number in kept],
            origins=None if batch.origins is None else kept,
            rejected=[Rejected(records[number], reason, "field") for number, reason in sorted(errors.items())],
            schema=self._map_schema(schema, chain.from_iterable(unfiltered.records.values())),
        )

    def _cast_and_mask(
        self, inputs: Mapping[int, Record], output: Mapping[int, Record], schema: Schema, errors: dict[int, str]
    ) -> None:
        """Apply `types` and `mask` to the inputs, column by column, and put the new values into the output."""
        declared = schema.index_fields()
        for old in self._changes:
            change = self._choose_change(old, declared.get(old))
            having = [number for number, record in inputs.items() if old in record]
            new = self.options.rename.get(old, old)
            values = list_json_forms([inputs[number][old] for number in having], declared.get(old))
            for number, value in zip(having, change(values), strict=True):
                if isinstance(value, ValueError):
                    errors.setdefault(number, f"{old}: {value}")
                output[number][new] = value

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
        if not (schema.fields or self.options.types):
            return schema
        fields = schema.index_fields()
        if not fields.keys() >= self.options.types.keys():
            # To declare a cast field in its place, the other undeclared fields get a type that sinks infer.
            more = {name: Field(name, NULL, inferred=True) for name in dict.fromkeys(present) if name not in fields}
            if more.keys() & self.options.types:
                fields |= more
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
        new = names[field.name]
        loses_time = self.options.types.get(field.name) == "date" and field.type.kind in ("datetime", "timestamp")
        is_overwritten = new in self.options.set or list(names.values()).count(new) > 1
        return not (field.name in self.options.mask or loses_time or is_overwritten)

    def _change_field(self, field: Field, *, is_key: bool) -> Field:
        options = self.options
        name = field.name
        if name not in self._changes:
            return field
        target = self._get_new_type(name)
        makes_nulls = field.type.kind == "json"  # it may hold JSON's null
        if word := self._types.get(name):
            may_be_empty = field.type.kind in ("text", "binary") and parse_type(word).kind != "text"
            if options.null or may_be_empty:
                makes_nulls = True
        return Field(name, target, nullable=field.nullable or (makes_nulls and (name in options.mask or not is_key)))

    def _get_new_type(self, name: str) -> Type:
        return TEXT if name in self.options.mask else parse_type(self.options.types[name])


def _accept_booleans(change: ColumnTransform, word: str | None, field: Field | None) -> ColumnTransform:
    """Let a cast to the type `word` take a declared boolean, such as `tinyint(1)`, as 0 or 1."""
    is_boolean = field and not field.inferred and field.type.kind == "boolean"
    if is_boolean and word and get_domain(word) == NUMBER:
        return lambda values: change([int(value) if isinstance(value, bool) else value for value in values])
    return change


def _to_json_or_error(value: Any) -> Any:
    return value if isinstance(value, ValueError) else to_json_value(value)
