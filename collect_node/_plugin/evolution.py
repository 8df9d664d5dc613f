"""Fits batches to a destination that has columns: chooses their types, evolves them, and converts the values.

The destination is the stored schema. A sink reads its columns, creates a `SchemaEvolution`, and passes each batch
through it. Afterwards `schema` says which columns the destination must have.

    a new field                                    becomes a column
    a declared type that has become wider          widens the column, if no stored value changes
    a declared type that has become narrower       changes nothing
    another declared type of number                changes nothing; the first value that does not fit stops the stream
    any other declared type                        stops the stream, because every row would be affected
    a value that does not fit an inferred column   widens the column if that is possible without loss
    an empty text in an inferred number or time    becomes null, and is counted, unless it is in a key
    any other value that does not fit a guessed column   makes the column text; see `is_guessed`
    any other value that does not fit              makes its record a dead letter
    a text key that an integer column would respell   makes its record a dead letter, as "7.0" would become 7
    a text key that any other column respells      is counted; a dead letter if its batch has both spellings
    a wider column that respells the stored text keys   is reported
    a text column in the user's JSON column        is parsed
    JSON that repeats a key, if its column parses it   keeps the last value of that key, and is counted
    a new field `Id` beside the user's column `id`    stops the stream
    a time that gains or loses its zone            is converted in the zones of the table; see `time_zones`
    a zero date that the sink cannot hold          becomes null, and is counted
    "NA" from a CSV file, unless the column is text   becomes null, and is counted; an empty field is not counted
    two fields for one column, as `Id` and `id`    stop the stream; if they come in different batches, they are counted

With `InternalContext.infers_times`, a new column whose first values are all ISO 8601 texts gets their type. The sink
decides that, not the source, so cursors, transforms and text sinks see the texts. A key stays text, because two
spellings of a time are two keys. A later value that would gain or lose a zone does not fit.

Each change to an existing destination is reported to the user.

A batch does not know the keys of earlier batches. So each value has one standard spelling, and only a text key in that
spelling is stored unreported.
"""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from decimal import Decimal
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from collect_node._data import types
from collect_node._data.exact_json import JsonText, from_json, to_json
from collect_node._data.text_times import INSTANT_KINDS, has_zone, infer_time_type, parse_times
from collect_node._data.types import Field, Schema, Type
from collect_node._data.values import (
    ZERO_DATE,
    SpecialHandler,
    build_converter,
    convert_value,
    has_python_form,
    infer_type,
    is_number_like_code,
    is_special_number,
    widen_for_values,
)
from collect_node._plugin.context import PluginContext
from collect_node._plugin.data import Batch, Columns, Record
from collect_node._plugin.duplicate_keys import parses_json_text, report_duplicate_keys
from collect_node._plugin.errors import Permanent, RecordError, RecordsRefused
from collect_node._plugin.notices import ADDED_COLUMN, SCHEMA_CHANGE, WIDENED_COLUMN, Notice, as_note, as_warning
from collect_node._plugin.outcomes import KEY_COLLISION
from collect_node._plugin.remedies import SetOption
from collect_node._plugin.time_zones import UTC, TableZones, ZoneUse, find_clock_change, needs_conversion

if TYPE_CHECKING:
    import pyarrow as pa

MAX_FIELDS = 5000
"""Columns of one destination. More are a sign of objects whose keys are data."""
MAX_SURPLUS_RECORDS = 100
"""Records of one batch that may become dead letters for lack of columns. More show that later ones will not fit."""
_NUMBER_KINDS = frozenset({"decimal", *types.FLOAT_KINDS, *types.INTEGER_RANGES})
SPELLED_KINDS = frozenset({"boolean", "uuid", "date", *_NUMBER_KINDS, *types.TIMED_KINDS})
"""The kinds whose stored values a destination can turn into text."""
_CONVERSIONS: dict[str, ZoneUse] = {"datetime": "to_local", "timestamp": "to_instant"}
"""By the kind of a column: what happens there to a time of the other kind."""
_ZERO_DATE = "a zero date was stored as null"
_EMPTY_TEXT = "an empty text was stored as null"
TYPED_COLUMNS = "columns that are not text"
"""Takes the place of the field for `describe_null_text`, so that a marker is reported once."""
_KEY_REMEDY = "make the column text, or cast the field with the transform `fields` if the spelling does not matter"
RESPELLED_KEY = f"a text key was stored in another spelling, so two keys may have become one; {_KEY_REMEDY}"


def transpose_records(records: Sequence[Record]) -> dict[str, list[Any]]:
    """Return one list of values for each field. Missing fields are null."""
    if isinstance(records, Columns):
        return {name: records.list_values(name) for name in records.table.column_names}
    names = list(records[0]) if records else []
    if all(map(names.__eq__, map(list, records))):
        values = list(chain.from_iterable(map(dict.values, records)))
        return {name: values[index :: len(names)] for index, name in enumerate(names)}

    # Visit only the values that exist: the records may have thousands of fields together, and each only a few.
    columns: dict[str, list[Any]] = {
        name: [None] * len(records) for name in dict.fromkeys(chain.from_iterable(records))
    }
    for index, record in enumerate(records):
        for name, value in record.items():
            columns[name][index] = value
    return columns


def describe_null_text(text: str) -> str:
    """Say that a marker such as NA was taken for null, although the source does not declare it."""
    return f"the text {text} was stored as null; if it marks a missing value, {SetOption('source.null', [text])}"


def takes_empty_text_for_null(field: Field | None, column: Type) -> bool:
    """Check whether a column of this type stores "" from a field as null. Documents often have it for a missing value.

    That is so only if nobody has declared the type. A format such as CSV has its own `null_texts`.
    """
    is_guessed = field is None or (field.inferred and not field.null_texts)
    return is_guessed and column.kind not in ("null", "text", "json", "binary", "interval")


def _list_null_texts(field: Field | None, column: Field) -> tuple[str, ...]:
    return () if field is None or column.type.kind in ("text", "json") else field.null_texts


def _replace_null_texts(values: list[Any], null_texts: Sequence[str]) -> tuple[list[Any], dict[str, int]]:
    """Return the values with None in place of markers such as "NA", and how often each marker has occurred."""
    counts = {text: count for text in null_texts if (count := values.count(text))}
    if counts:
        values = [None if type(value) is str and value in counts else value for value in values]
    return values, counts


def _find_codes(texts: list[Any], inferred: Type) -> dict[int, str]:
    """Return the misfits that would have made a column text if they had been in the sample of a CSV file."""
    return {index: "it may be a code" for index, text in enumerate(texts) if is_number_like_code(text, inferred)}


def build_twin_error(kind: str, new: str, existing: str) -> Permanent:
    """Build the error for a "table", "column" or "field" whose name differs only in case from one that the user has."""
    remedy = (
        "set `table` of the sink to that name" if kind == "table" else "rename the field with the transform `fields`"
    )
    return Permanent(
        f"the {kind} {new!r} would be created beside the existing {kind} {existing!r}. To fill {existing!r}, {remedy}; "
        "otherwise rename one of them",
        code="case-twin",
    )


def holds_plain_text(field: Field | None) -> bool:
    """Check whether a field is a text column of a table or a CSV file. A string of a JSON document is not."""
    if field is None or field.type.kind != "text":
        return False
    system = field.native[0] if field.native else ""
    return not field.inferred or bool(field.null_texts) or system == "sqlite"


def parse_json_texts(values: list[Any]) -> tuple[list[Any], dict[int, str]]:
    """Return the values as JSON, and the reasons of the misfits by index."""
    parsed = [JsonText(value) if type(value) is str else value for value in values]
    misfits = {}
    for index, value in enumerate(values):
        if type(value) is str:
            try:
                from_json(value.encode())
            except (ValueError, RecursionError):
                misfits[index] = "it is not valid JSON"
    return parsed, misfits


def convert_column(
    values: list[Any], own: Type | None, target: Type, on_special: SpecialHandler
) -> tuple[list[Any], dict[int, str]]:
    """Return the values in the type `target`, and the reasons of the misfits by index. `own`: the declared type."""
    convert = build_converter(target, on_special)
    # A JSON form is ambiguous without its type: "1.50" may be a decimal, and 1.1 a float32.
    decode = None
    may_be_ambiguous = own != target and target.kind != "text"
    if may_be_ambiguous and own is not None and own.kind not in ("text", "json"):
        decode = build_converter(own)

    converted = list[Any]()
    misfits = dict[int, str]()
    for value in values:
        try:
            decoded = value if value is None or decode is None else decode(value)
            converted.append(None if decoded is None else convert(decoded))
        except (ValueError, TypeError, LookupError, RecursionError) as error:
            misfits[len(converted)] = str(error)
            converted.append(value)
    return converted, misfits


def _has_text_keys(field: Field | None, target: Type) -> bool:
    """Check whether two spellings in a key field are two keys, although a column of this type makes them one value.

    If a CSV column was recognised as times or booleans, its keys are those values. Its numbers are text keys, because
    they may be codes, such as the versions 1.1 and 1.10.
    """
    if field is not None and field.null_texts and field.type.kind != "text":
        return target.kind in _NUMBER_KINDS
    return (field is None or field.type.kind == "text") and target.kind not in ("text", "json")


def _spell_key(value: Any, target: Type) -> str:
    """Return the standard spelling: the JSON form. A number has the scale of its column, or else no trailing zeros."""
    if type(value) is int:
        return str(value)
    if not isinstance(value, Decimal | float):
        return str(convert_value(value, types.TEXT))

    text = format(Decimal(str(value or abs(value))), "f")  # `abs`: a negative zero is zero
    if "." in text and target.precision is None:
        return text.rstrip("0").removesuffix(".")
    return text


def is_respelled_key(text: str, value: Any, field: Field | None, target: Type) -> bool:
    """Check whether a text key is not the standard spelling of `value`, its Python form in the type `target`."""
    return _has_text_keys(field, target) and text != _spell_key(value, target)


def _find_respelled_keys(texts: list[Any], converted: list[Any], target: Type) -> tuple[int, dict[int, str]]:
    """Return the number of texts that are not in the standard spelling, and the reasons of the misfits by index.

    The former are not refused, because a source may write all its keys in that way, such as UUIDs in upper case. An
    interval has no standard spelling: the database decides whether "1 day" equals "24 hours".
    """
    count = 0
    spellings: dict[str, str] = {}
    misfits = {}
    for index, (text, value) in enumerate(zip(texts, converted, strict=True)):
        if type(text) is str and value is not None:
            standard = _spell_key(value, target)
            count += text != standard or target.kind == "interval"
            first = standard if type(value) is int else spellings.setdefault(standard, text)
            if first != text:
                misfits[index] = f"it would be the same key as {first!r}"
    return count, misfits


def build_same_column_error(first: str, second: str) -> Permanent:
    """Build the error for two fields that the destination would take for one column."""
    return Permanent(
        f"the fields {first!r} and {second!r} differ only in upper and lower case; "
        "the sink cannot tell such columns apart, so rename one with the transform `fields`",
        code="column",
    )


def _keep_field(field: Field) -> Field:
    return field


def _keep_floats(_: Field, target: Type, value: Any) -> Any:
    if target.kind not in types.FLOAT_KINDS:
        raise ValueError("the sink has no such value")
    return value


class SchemaEvolution:
    """Works out which columns a table needs for the batches so far, and converts their values to these columns.

    A sink with typed columns passes every batch through `convert_batch`. If `schema` then differs from the stored
    columns, it creates or alters its table. This class does no I/O itself, and follows the same rules as the built-in
    sinks.

    Args:
        context: The context of the sink, through which changed columns and changed values are reported.
        stored: The columns that the table has. Pass an empty schema if the table is new, or if the task starts over.
        choose_field: A function that returns the column which the sink would create for a field, such as one of the
            type `json` for a list. The sink must later report the same type in `stored`. By default each field keeps
            its type.
        on_special: Internal. Gets a column, the type of a special value (see `values`) and that value. Returns what to
            store, or raises ValueError. A null is counted as a changed value. Default: only floats are stored.
        overrides: The types that the user has chosen for new columns, by name. These columns are never widened.
        fixed: The names of the stored columns that must not be changed, because the sink did not create them.
        key: The names of the fields that identify a row. A conversion never makes two of their values equal without
            reporting it.
        fold_case: A function that returns the same text for all names of the same column, such as `str.lower` if the
            system ignores case.
        is_verbatim: Internal. Gets a column, the field that the batch declares for it, and its values. Returns whether
            the sink checks and converts these values itself.
        replaced: Internal. The columns of the rows that this run replaces. Adding one of them again is not reported,
            and a text column among them does not become a time.
        zones: Internal. Those in which times gain or lose their zone. None: the sink leaves that to UTC, without a
            word.
        is_guessed: Internal. Tells by its name whether a column may become text for the sake of a value, because it has
            its type only from the first few records of a batch of tasks.
        needs_text: Internal. Gets a column, the field that the batch declares for it, and its values. Returns whether
            the column must become text even if these values fit. It is only asked if the column is guessed.

    Attributes:
        schema (Schema): The columns that the table needs. It stays the same object until they change.

    """

    def __init__(
        self,
        context: PluginContext,
        stored: Schema,
        *,
        choose_field: Callable[[Field], Field] = _keep_field,
        on_special: Callable[[Field, Type, Any], Any] = _keep_floats,
        overrides: Mapping[str, Type] | None = None,
        fixed: Container[str] = (),
        key: Collection[str] = (),
        fold_case: Callable[[str], str] = str,
        is_verbatim: Callable[[Field, Field | None, list[Any]], bool] = lambda *_: False,
        replaced: Sequence[Field] = (),
        zones: TableZones | None = None,
        is_guessed: Callable[[str], bool] = lambda _: False,
        needs_text: Callable[[Field, Field | None, list[Any]], bool] = lambda *_: False,
    ) -> None:
        self._context = context
        self._choose_field = choose_field
        self._on_special = on_special
        self._overrides = overrides or {}
        self._fixed = fixed
        self._fold_case = fold_case
        self._columns = {fold_case(column.name): column for column in stored.fields}
        self._has_destination = bool(stored.fields)
        self._is_verbatim = is_verbatim
        self._key = key
        self._replaced = replaced
        self._zones = zones
        self._is_guessed = is_guessed
        self._needs_text = needs_text
        self._source_names: set[str] = set()
        self._declared = Schema()
        self._earlier_scales: dict[str, int] = {}
        """The scale that each decimal key column had before it was widened for text keys."""
        self._changed_values: dict[tuple[str, str], int] = {}
        self._null_reasons: set[str] = set()
        self.schema = stored
        """The columns that the destination needs. It is the same object until they change."""

        for name, named in self._overrides.items():
            self._check_named_type(name, named)

    def get_column(self, name: str) -> Field:
        """Look up the column in which a field is stored.

        Args:
            name: The name of a field of a batch that was already converted.

        Returns:
            The column, whose name may differ in case.

        Raises:
            KeyError: The table has no column for this name.

        """
        return self._columns[self._fold_case(name)]

    def report_columns(self) -> None:
        """Internal. Tell the user of the fields that have had neither a value nor a type so far.

        A sink that creates no column for them calls this after each batch with records.
        """
        missing = [column.name for column in self.schema.fields if column.type == types.NULL and not column.native]
        present = [column.name for column in self.schema.fields if column.name not in missing]
        self._context.internal.report_columns(missing, present)

    def cast_table(self, batch: Batch) -> "pa.Table | None":
        """Convert a batch of `Columns` as a whole, which is much faster than `convert_batch`, and update `schema`.

        Args:
            batch: The batch that the sink has received.

        Returns:
            A `pyarrow.Table` with the fields of the batch, in the types of their columns. It may contain any value that
            Arrow can hold, such as NaN. The result is `None` if the batch is not `Columns`, or if its values must be
            checked one by one. Call `convert_batch` in that case.

        Raises:
            Permanent: The source has changed a type in a way that the table cannot follow.

        """
        if not isinstance(batch.records, Columns):
            return None
        from collect_node._data import arrow

        if any(map(self._may_spell_times, batch.schema.fields)):
            return None

        table = batch.records.table
        fields = self._adopt_declared_fields(batch.schema)
        has_undeclared_field = any(name not in fields for name in table.column_names)
        if has_undeclared_field or self._find_missing_columns(table.column_names):
            return None

        self._changed_values = {}
        self._require_distinct_columns(table.column_names)
        for index, name in enumerate(table.column_names):
            column = self.get_column(name)
            own = fields[name].type
            # Base64 and JSON texts are decoded value by value.
            is_json_form = arrow.from_arrow_type(table[name].type) == types.TEXT and own.kind in ("binary", "json")
            if is_json_form or self._parses_json(fields[name], column):
                return None
            if self._changes_zone(table[name], fields[name], column):
                return None

            cast = self._cast_column(table[name], fields[name], column)
            if cast is None or (cast.null_count and not column.nullable):
                return None
            if self._converts_text_key(name, fields[name], column) and not arrow.keeps_spelling(table[name], cast):
                return None
            table = table.set_column(index, name, cast)
            self._count_other_spelling(name, fields[name], len(cast) - cast.null_count)

        self._report_changed_values()
        return table

    def _changes_zone(self, values: "pa.ChunkedArray", field: Field, column: Field) -> bool:
        """Check whether the times of an Arrow column may have to be converted in another zone than UTC."""
        kind = column.type.kind
        has_own_kind = field.type.kind == kind and values.type != "string"
        if self._zones is None or kind not in _CONVERSIONS or has_own_kind:
            return False
        if self._zones.get_conversion_zone(kind) != UTC:
            return True

        first = values.drop_null()[:1].cast("string").to_pylist()
        if first and needs_conversion(first[0], kind, field.type.kind):
            self._context.internal.time_zones.report_use(_CONVERSIONS[kind])
        return False

    def match_columns(self, declared: Schema) -> dict[str, Field] | None:
        """Internal. Return the column of each field of a batch whose values the sink will not look at.

        Returns None if the fields alone do not fill the columns. Raises Permanent.
        """
        fields = self._adopt_declared_fields(declared)
        return None if self._find_missing_columns(fields) else {name: self.get_column(name) for name in fields}

    def _parses_json(self, field: Field | None, column: Field) -> bool:
        """Check whether a text field goes into a JSON column that the user has created or named in `types`."""
        is_chosen = column.name in self._fixed or column.name in self._overrides
        return is_chosen and column.type.kind == "json" and holds_plain_text(field)

    def _converts_text_key(self, name: str, field: Field | None, column: Field) -> bool:
        return name in self._key and _has_text_keys(field, column.type)

    def _cast_column(self, values: "pa.ChunkedArray", field: Field, column: Field) -> "pa.ChunkedArray | None":
        """Cast the values to the type of their column, with null for markers such as "NA". None: a value may misfit."""
        from collect_node._data import arrow

        null_texts = _list_null_texts(field, column) if values.type == "string" else ()
        # An interval takes any text, so the cast would succeed and keep the markers.
        keeps_markers = bool(null_texts) and column.type.kind == "interval"
        cast = None if keeps_markers else arrow.cast_column(values, column.type)
        if cast is not None or not null_texts:
            return cast

        for text, count in arrow.count_texts(values, null_texts).items():
            self._count_null_texts(column, text, count)
        return arrow.cast_column(arrow.replace_with_nulls(values, null_texts), column.type)

    def convert_batch(self, batch: Batch) -> dict[str, list[Any]]:
        """Convert the values of a batch to the types of their columns, and add or widen columns in `schema` as needed.

        Args:
            batch: The batch that the sink has received.

        Returns:
            For each field by its name, a list with one value for each row, in the Python form of its column.

        Raises:
            RecordsRefused: Some rows do not fit the columns. Let it propagate, so that the node writes the batch again
                without them.
            Permanent: The source has changed a type in a way that the table cannot follow.

        """
        self._refuse_surplus_fields(batch.records)
        columns = transpose_records(batch.records)
        fields = self._adopt_declared_fields(self._infer_open_fields(batch.schema, columns))
        self._source_names.update(columns)
        self._changed_values = {}
        self._require_distinct_columns(columns)

        # A NOT NULL column that the batch lacks gets nulls, so that its records are refused below.
        columns |= {name: [None] * len(batch.records) for name in self._find_missing_columns(columns)}
        errors = dict[int, str]()
        # In the order of the schema, a record with two misfits gets the same reason in any batch.
        names = [name for name in fields | columns if name in columns]
        converted = {name: self._convert_field(name, fields.get(name), columns[name], errors) for name in names}
        if errors:
            raise RecordsRefused(
                [RecordError(batch.records[index], errors[index], code="type") for index in sorted(errors)]
            )

        # All records fit, so the values that were not stored exactly can be reported.
        for name, values in converted.items():
            if self.get_column(name).name != name:
                self._count_other_spelling(name, fields.get(name), sum(value is not None for value in values))
        self._report_changed_values()
        parsed = [field for name, field in fields.items() if parses_json_text(field.type, self.get_column(name).type)]
        report_duplicate_keys(batch.records, parsed, self._context.count_changed_values)
        return converted

    def _refuse_surplus_fields(self, records: Sequence[Record]) -> None:
        """Raise RecordsRefused for all records that would give the destination more than `MAX_FIELDS` columns.

        Raises Permanent if there are many. Call it before the records are transposed, which takes quadratic time if
        each has a field of its own.
        """
        names = records.table.column_names if isinstance(records, Columns) else set[str]().union(*records)
        if len(names) + len(self._columns) <= MAX_FIELDS:  # a shortcut
            return
        if len({*map(self._fold_case, names), *self._columns}) <= MAX_FIELDS:
            return

        self._source_names.update(names)
        reason = f"there are more than {MAX_FIELDS:,} fields; collect those with changing names as a list"
        taken = set(self._columns)
        errors = []
        for record in sorted(records, key=len):  # one wide record must not take the columns of all others
            new = set(map(self._fold_case, record)) - taken
            if len(taken) + len(new) > MAX_FIELDS:
                errors.append(RecordError(record, reason, code="column"))
            else:
                taken |= new
        if len(errors) > MAX_SURPLUS_RECORDS:
            raise Permanent(f"the rows keep bringing new fields: {reason}", code="column")
        raise RecordsRefused(errors)

    def _require_distinct_columns(self, names: Collection[str]) -> None:
        """Raise Permanent if two fields would be stored in one column."""
        spellings: dict[str, str] = {}
        for name in names:
            if (twin := spellings.setdefault(self._fold_case(name), name)) != name:
                raise build_same_column_error(twin, name)

    def _count_other_spelling(self, name: str, field: Field | None, count: int) -> None:
        """Count the values that go into the column of a field with another case, which the source may still have.

        A source that declares its fields has renamed that field. A column of the user may be spelled in any way.
        """
        column = self.get_column(name)
        if column.name != name and column.name not in self._fixed and (field is None or field.inferred):
            self._count_changed_values(column, f"a value of the field {name} was stored in this column", count)

    def _report_changed_values(self) -> None:
        for (name, reason), count in self._changed_values.items():
            self._context.count_changed_values(TYPED_COLUMNS if reason in self._null_reasons else name, reason, count)

    def _find_missing_columns(self, names: Collection[str]) -> list[str]:
        """Return the NOT NULL columns of the sink's own making that the fields do not fill."""
        required = [column for column in self._columns.values() if not (column.nullable or column.name in self._fixed)]
        present = set(map(self._fold_case, names)) if required else ()
        return [column.name for column in required if self._fold_case(column.name) not in present]

    # ---- the schema

    def _check_named_type(self, name: str, named: Type) -> None:
        """Warn if `types` comes too late for a column. One that has had no value so far still takes the type."""
        column = self._columns.get(self._fold_case(name))
        scope = self._context.scope
        if column is None or column.name in self._fixed or column.type == named or (scope and scope.column == name):
            return

        wanted = self._choose_field(Field(column.name, named))
        if column.type == types.NULL:
            self._widen_column(column, wanted)
            return

        # A sink may drop the length of a text to keep its rows narrow. It would do so again after a refresh.
        has_dropped_length = column.type == types.TEXT and wanted.type.kind == "text"
        if str(wanted.type) != str(column.type) and not has_dropped_length:
            remedy = "write to a new table" if scope else self._context.refresh
            self._context.report(
                as_warning(
                    f"column {column.name} stays {column.type}, because `types` applies only to new columns; "
                    f"to make it {named}, {remedy}"
                )
            )

    def _infer_open_fields(self, declared: Schema, columns: Mapping[str, list[Any]]) -> Schema:
        """Infer the types of new fields that are declared only for their position, or whose texts may be times."""
        inferred = {}
        for field in declared.fields:
            has_no_type = field.inferred and field.type == types.NULL and field.native is None
            column = self._columns.get(self._fold_case(field.name))
            values = columns.get(field.name, ())
            if has_no_type and column is None:
                inferred[field.name] = replace(field, type=self._infer_type(field.name, values))
            elif self._may_spell_times(field) and (column is None or column.type == types.NULL):
                inferred[field.name] = replace(field, type=self._choose_time_type(field.name, values) or field.type)
        return Schema(tuple((declared.index_fields() | inferred).values()), declared.key) if inferred else declared

    def _infer_type(self, name: str, values: Sequence[Any]) -> Type:
        """Infer the type of a field that has no column yet."""
        return self._choose_time_type(name, values) or infer_type(values)

    def _may_spell_times(self, field: Field) -> bool:
        """Check whether a transform has found a field to be text, while its column is, or may become, a time."""
        if not (self._context.internal.infers_times and field.inferred and field.type == types.TEXT):
            return False
        column = self._columns.get(self._fold_case(field.name))
        return column is None or column.type.kind in ("null", *INSTANT_KINDS)

    def _choose_time_type(self, name: str, values: Sequence[Any]) -> Type | None:
        """Choose and report the type of a new column whose texts are times. None: it is no such column."""
        if (
            not self._context.internal.infers_times
            or name in self._key
            or name in self._overrides
            or name in self._fixed
        ):
            return None
        spelled = infer_time_type(values)
        if spelled is None:
            return None

        folded = self._fold_case(name)
        was_text = any(self._fold_case(old.name) == folded and old.type.kind == "text" for old in self._replaced)
        stored = self._choose_field(Field(name, spelled)).type.kind
        would_gain_zone = stored == "timestamp" and spelled.kind != "timestamp"
        if was_text or would_gain_zone or stored not in INSTANT_KINDS:
            return None

        self._context.internal.report_times([name])
        return spelled

    def _adopt_declared_fields(self, declared: Schema) -> dict[str, Field]:
        """Add and widen columns for the schema of a batch, and return its fields by name."""
        if declared.fields and declared != self._declared:
            self._source_names.update(declared.index_fields())
            self._require_distinct_columns(declared.index_fields())
            for field in declared.fields:
                self._adopt_field(field)
            for name in self._find_missing_columns([field.name for field in declared.fields]):
                self._change_column(replace(self.get_column(name), nullable=True), "is no longer in the source")
            self._declared = declared
        return declared.index_fields()

    def _adopt_field(self, field: Field) -> None:
        column = self._columns.get(self._fold_case(field.name))
        if column is None:
            self._add_column(field)
            return
        if column.name in self._fixed:
            return

        if field.nullable and not column.nullable:
            column = self._change_column(replace(column, nullable=True), "may now be null")
        if column.type != types.NULL and (field.inferred or field.name in self._overrides):
            return  # an inferred field widens its column only by its values, and a type in `types` never changes

        wanted = self._choose_field(field)
        kinds = {column.type.kind, field.type.kind}
        if not (kinds <= _NUMBER_KINDS or kinds == {"time", "duration"}):  # for these, the values decide
            self._require_common_type(column, field, wanted)
        self._widen_column(column, wanted)

    def _require_common_type(self, column: Field, field: Field, wanted: Field) -> None:
        """Raise Permanent unless the column can be widened to `wanted`, which the sink would create for the field."""
        if types.widen_type(column.type, wanted.type) is None:
            key = field.name if field.name.isascii() and field.name.isidentifier() else to_json(field.name).decode()
            shared = (
                f"convert it at all {self._context.scope.noun}s with the transform `fields`, and write to a new table"
            )
            refresh = shared if self._context.scope else self._context.refresh
            raise Permanent(
                f"the field {field.name!r} is now {field.type} in the source, but its column is {column.type}.",
                remedy=(
                    "To replace the copy with the new type, ",
                    refresh,
                    ". To collect it again with the old type, ",
                    f'add the transform `fields` with types = {{ {key} = "{column.type}" }}',
                ),
                code="schema-changed",
            )

    def _add_column(self, field: Field) -> Field:
        for existing in self._columns.values():
            if existing.name in self._fixed and existing.name.casefold() == field.name.casefold():
                self._check_twin(field.name, existing.name)
        if (named := self._overrides.get(field.name)) is not None:
            field = Field(field.name, named, field.nullable)
        # The rows that the destination has already get null in the new column.
        column = self._choose_field(replace(field, nullable=field.nullable or self._has_destination, null_texts=()))
        return self._change_column(column, self._describe_addition(column), ADDED_COLUMN)

    def _describe_addition(self, column: Field) -> str:
        is_known = any(old.name == column.name and str(old.type) == str(column.type) for old in self._replaced)
        return "" if is_known or column.type == types.NULL else f"was added as {column.type}"

    def _check_twin(self, new: str, existing: str) -> None:
        """Refuse a column that differs only in case from one of the user, unless the source has both spellings."""
        if existing not in self._source_names:
            raise build_twin_error("column", new, existing)

    def _widen_column(self, column: Field, wanted: Field, wider: Type | None = None) -> Field:
        """Make a column hold the type of `wanted` too. `wider`: the type to use instead of the common one."""
        wider = wider or types.widen_type(column.type, wanted.type) or column.type
        if wider == column.type:
            return column
        native = wanted.native if wider == wanted.type else None
        widened = self._choose_field(replace(column, type=wider, native=native))
        if types.widen_type(widened.type, wider) != widened.type or widened.type == column.type:
            return column  # the sink has no such type, so the values that need it are refused
        if column.type == types.NULL:  # the destination has no column for it yet
            return self._change_column(widened, self._describe_addition(widened), ADDED_COLUMN)
        return self._change_column(widened, f"was widened from {column.type} to {widened.type}", WIDENED_COLUMN)

    def _change_column(self, column: Field, change: str, kind: str = SCHEMA_CHANGE) -> Field:
        self._columns[self._fold_case(column.name)] = column
        self.schema = Schema(tuple(self._columns.values()), self.schema.key)
        if change and self._has_destination:
            self._context.internal.report_schema_change(
                Notice(kind, column=column.name).attach(f"column {column.name} {change}")
            )
        return column

    # ---- the values

    def _convert_field(self, name: str, field: Field | None, values: list[Any], errors: dict[int, str]) -> list[Any]:
        """Convert the values of one field. Adds the index and the reason of each misfit to `errors`."""
        column = self._columns.get(self._fold_case(name))
        if column is None:
            column = self._add_column(Field(name, self._infer_type(name, values), inferred=True))
        if self._is_verbatim(column, field, values):
            return values
        if column.type == types.NULL and column.name not in self._fixed:  # the field has had no value so far
            inferred = Field(name, self._infer_type(name, values), inferred=True)
            column = self._widen_column(column, self._choose_field(inferred))

        # Read the texts that have a meaning of their own: markers such as "NA", codes such as "+4930", and JSON.
        own = None if field is None or field.inferred else field.type
        is_pinned = column.name in self._fixed or name in self._overrides  # the user has chosen its type
        values, null_counts = _replace_null_texts(values, _list_null_texts(field, column))
        # Only a format that has nothing but text, such as CSV, has `null_texts`.
        is_inferred_from_text = field is not None and field.inferred and bool(field.null_texts)
        text_misfits = dict[int, str]()
        if is_inferred_from_text and not is_pinned:
            text_misfits = _find_codes(values, column.type)
        if self._parses_json(field, column):
            if own is None:
                values = [value or None for value in values]  # an empty field is how CSV writes null
            values, text_misfits = parse_json_texts(values)
        may_gain_nulls = takes_empty_text_for_null(field, column.type) and not is_pinned and name not in self._key
        values, empty_texts = _replace_null_texts(values, [""] if may_gain_nulls else [])

        earlier_type = column.type
        column, converted, misfits = self._fit_values(field, own, column, values, is_pinned=is_pinned)
        if self._converts_text_key(name, field, column):
            misfits = self._check_text_keys(column, earlier_type, values, converted) | misfits
        for text, count in null_counts.items():
            self._count_null_texts(column, text, count)
        self._count_changed_values(column, _EMPTY_TEXT, empty_texts.get("", 0))
        if self._zones is not None and column.type.kind in _CONVERSIONS:
            converted = self._convert_zones(name, own, values, converted, misfits)

        for index, reason in (misfits | text_misfits).items():
            errors.setdefault(index, self._describe_misfit(name, column, values[index], reason))
        if not column.nullable and column.name not in self._fixed:
            self._check_required_values(name, column, converted, errors)
        return converted

    def _convert_zones(
        self, name: str, own: Type | None, values: list[Any], converted: list[Any], misfits: dict[int, str]
    ) -> list[Any]:
        """Correct the `converted` times that have gained or lost a zone, which was UTC so far. Adds to `misfits`."""
        assert self._zones is not None
        column = self.get_column(name)
        kind = column.type.kind
        own_kind = own.kind if own else ""
        if own_kind == kind:
            return converted

        zone = self._zones.get_conversion_zone(kind)
        fitting = (index for index, time in enumerate(converted) if time is not None and index not in misfits)
        changing = (index for index in fitting if needs_conversion(values[index], kind, own_kind))
        indexes = list(islice(changing, 1) if zone == UTC else changing)
        if indexes:
            self._context.internal.time_zones.report_use(_CONVERSIONS[kind])
        if zone == UTC:
            return converted

        corrected = list(converted)
        for index in indexes:
            corrected[index] = self._zones.convert_time(values[index], kind, own_kind)
            # Where the clocks change, two values of the source can become one.
            local_time, lossy = (corrected[index], "repeated") if kind == "datetime" else (values[index], "skipped")
            if find_clock_change(local_time, zone) != lossy:
                continue
            if name in self._key:
                misfits[index] = f"it lies in an hour that is {lossy} in {zone}, so two keys could become one"
            else:
                self._count_changed_values(column, f"a time lies in an hour that is {lossy} in {zone}", 1)
        return corrected

    def _fit_values(
        self, field: Field | None, own: Type | None, column: Field, values: list[Any], *, is_pinned: bool
    ) -> tuple[Field, list[Any], dict[int, str]]:
        """Convert values, and widen an inferred column for those that do not fit.

        Args:
            own: The type that the source has declared; None if it is inferred.
            is_pinned: The user has chosen the type of the column, so it never changes.

        Returns:
            The column afterwards, the converted values, and the reasons of the misfits by index.

        # With a `scope`, other writers, such as other sites, have rows in this destination too.
        """
        may_become_text = not is_pinned and own is None and self._may_become_text(column)
        if may_become_text and self._needs_text(column, field, values):
            column = self._widen_column(column, column, types.TEXT)

        converted, misfits = self._convert_values(column, own, values)
        if not misfits or is_pinned:
            return column, converted, misfits

        if field is not None and own is not None:
            # `_adopt_field` has let another type of number pass. Now that a value does not fit, the stream stops.
            self._require_common_type(column, field, self._choose_field(field))
            return column, converted, misfits

        is_shared = bool(self._context.scope) and self._has_destination
        while misfits:
            wider = widen_for_values(column.type, [values[index] for index in misfits])
            if is_shared and types.widen_type(wider, column.type) != wider:  # as from int64 to float64
                wider = self._choose_lossless_type(column, wider)
            widened = self._widen_column(column, column, wider)
            if widened == column and self._may_become_text(column):
                widened = self._widen_column(column, column, types.TEXT)
            if widened == column:  # no type holds the remaining misfits
                break
            column = widened
            converted, misfits = self._convert_values(column, own, values)
        return column, converted, misfits

    def _may_become_text(self, column: Field) -> bool:
        return column.type.kind in SPELLED_KINDS and self._is_guessed(column.name)

    def _describe_misfit(self, name: str, column: Field, value: Any, reason: str) -> str:
        remedy = "change the column" if column.name in self._fixed else "name another type in the sink's `types`"
        shown = repr(value) if isinstance(value, str) else str(value)
        return f"{name}: {shown[:100]} does not fit into {column.type}: {reason}; {remedy}"

    def _check_required_values(self, name: str, column: Field, converted: list[Any], errors: dict[int, str]) -> None:
        """Add the nulls of a NOT NULL column to `errors`. If a zero date has become null, allow nulls instead."""
        if (column.name, _ZERO_DATE) in self._changed_values:
            self._change_column(replace(column, nullable=True), "may now be null, in place of a zero date")
        elif None in converted:
            for index, value in enumerate(converted):
                if value is None:
                    errors.setdefault(index, f"{name}: has no value that can be stored, and its column is NOT NULL")

    def _check_text_keys(
        self, column: Field, earlier_type: Type, values: list[Any], converted: list[Any]
    ) -> dict[int, str]:
        """Report the keys that may share their row with a key of another batch, and return the misfits."""
        gains_time = (earlier_type.kind, column.type.kind) == ("date", "datetime")
        if (gains_time or earlier_type.scale != column.type.scale) and str in map(type, values):
            self._context.report(
                as_note(
                    f"the key column {column.name} was widened from {earlier_type} to {column.type}, which changes the "
                    f"spelling of its keys, so two keys may become one; {_KEY_REMEDY}"
                )
            )
            if earlier_type.kind == "decimal" and earlier_type.scale is not None:
                self._earlier_scales.setdefault(column.name, earlier_type.scale)

        if column.name in self._earlier_scales:
            self._report_padded_keys(column, values, converted)
        count, misfits = _find_respelled_keys(values, converted, column.type)
        self._count_changed_values(column, RESPELLED_KEY, count)
        return misfits

    def _report_padded_keys(self, column: Field, values: list[Any], converted: list[Any]) -> None:
        """Raise Doubt for a key such as "1.10", if the rows from before its column was widened spell it "1.1"."""
        scale = self._earlier_scales[column.name]
        for text, value in zip(values, converted, strict=True):
            if type(text) is str and isinstance(value, Decimal):
                has_more_digits = len(text.partition(".")[2]) > scale
                if has_more_digits and Decimal(f"{value:.{scale}f}") == value:
                    problem = (
                        f"the key column {column.name} holds numbers, so a new key such as '1.10' would take the row "
                        "of an earlier '1.1'"
                    )
                    self._context.report(KEY_COLLISION.attach(problem, _KEY_REMEDY))
                    del self._earlier_scales[column.name]  # it is dismissed, and one note is enough
                    return

    def _choose_lossless_type(self, column: Field, wanted: Type) -> Type:
        """Return a type for the column that loses no stored value, in place of `wanted`; its own if there is none.

        In a table that scopes share, the rows and the declared types of the other scopes must still fit.
        """
        exact = (types.DECIMAL, types.parse_type("decimal(38,19)")) if wanted == types.FLOAT64 else ()
        stored = (
            candidate
            for candidate in exact
            if self._choose_field(replace(column, type=candidate, native=None)).type == candidate
        )
        return next(stored, column.type)

    def _convert_values(self, column: Field, own: Type | None, values: list[Any]) -> tuple[list[Any], dict[int, str]]:
        """Return the converted values, and the reasons of the misfits by index. `own`: the type that was declared."""
        # The values are converted again after the column was widened, and must be counted only once.
        self._changed_values = {key: count for key, count in self._changed_values.items() if key[0] != column.name}
        if (own is None or own.kind == column.type.kind) and has_python_form(values, column.type):
            return values, {}

        has_text_times = self._context.internal.infers_times and own is None and column.type.kind in INSTANT_KINDS
        if has_text_times and column.type.unit == "us":  # a shortcut
            parsed = parse_times(values, column.type.kind)
            if parsed is not None:
                return parsed, {}

        on_special = functools.partial(self._handle_special_value, column)
        converted, misfits = convert_column(values, own, column.type, on_special)

        # If nobody has declared the type, the user is told of values that had another one.
        if own is None and column.name not in self._overrides:
            if column.type.kind == "text":
                blobs = sum(type(value) is bytes for value in values)
                self._count_changed_values(column, "a binary value was stored as Base64 text", blobs)
            if column.name not in self._fixed:
                self._count_other_kinds(column, values, converted)
                if has_text_times:
                    misfits = self._find_zone_changes(column, values) | misfits
        return converted, misfits

    def _find_zone_changes(self, column: Field, values: list[Any]) -> dict[int, str]:
        """Return the reasons of the texts that would gain or lose a zone in a column of times, by index."""
        texts = {
            index: text for index, text in enumerate(values) if type(text) is str and not ZERO_DATE.fullmatch(text)
        }
        if column.type.kind == "timestamp":
            return {index: "it has no time zone" for index, text in texts.items() if not has_zone(text)}
        if self._choose_field(Field(column.name, Type("timestamp"))).type.kind == column.type.kind:
            return {}  # the sink has no type with a zone, and stores such times in UTC
        return {index: "it would lose its time zone" for index, text in texts.items() if has_zone(text)}

    def _count_other_kinds(self, column: Field, values: list[Any], converted: list[Any]) -> None:
        """Count the values that an inferred column has turned into its own kind. A CSV file has only texts."""
        classes = Counter(map(type, values))
        if column.type.kind == "text":
            others = sum(count for kind, count in classes.items() if not issubclass(kind, str | bytes | None))
            self._count_changed_values(column, "a value that is not text was stored as text", others)
        elif column.type.kind == "boolean":
            others = classes[int] + classes[str] if classes[bool] else 0  # SQLite has only 0 and 1
            self._count_changed_values(column, "a number or a text was stored as a boolean", others)
        elif column.type.kind in ("int64", "float64"):
            pairs = zip(values, converted, strict=True) if classes[int] or classes[float] else ()
            texts = sum(type(value) is str and not is_special_number(number) for value, number in pairs)
            self._count_changed_values(column, "a boolean or a text was stored as a number", classes[bool] + texts)

    def _handle_special_value(self, column: Field, target: Type, value: Any) -> Any:
        if not (isinstance(value, str) and ZERO_DATE.fullmatch(value)):
            if (stored := self._on_special(column, target, value)) is None:
                self._count_changed_values(column, f"{value} was stored as null", 1)
            return stored

        # A zero date is stored if the sink can hold it, and becomes null otherwise.
        with contextlib.suppress(ValueError):
            return self._on_special(column, target, value)
        self._count_changed_values(column, _ZERO_DATE, 1)
        return None

    def _count_null_texts(self, column: Field, text: str, count: int) -> None:
        if text:  # an empty field is how CSV writes null
            reason = describe_null_text(text)
            self._null_reasons.add(reason)
            self._count_changed_values(column, reason, count)

    def _count_changed_values(self, column: Field, reason: str, count: int) -> None:
        if count:
            self._changed_values[column.name, reason] = self._changed_values.get((column.name, reason), 0) + count
