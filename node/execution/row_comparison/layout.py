"""Chooses the type in which each field is compared, and converts the batches of both sides to tables of one schema."""

import datetime as dt
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from collect_node._data import arrow, types
from collect_node._data.formulas import ESCAPE, unescape_formula
from collect_node._plugin.changes import CHANGE_FIELDS
from collect_node._plugin.context import SITE
from collect_node._plugin.copies import RowSelection, StoredCopy
from collect_node._plugin.evolution import holds_plain_text, takes_empty_text_for_null
from collect_node._plugin.tables import DELETED_AT
from collect_node._plugin.time_zones import UTC
from collect_node.grouping import group_by
from collect_node.plugin import Batch, Columns, Field, JsonText, Type
from node.execution.row_comparison.columns import ColumnPair, FieldComparer
from node.execution.row_comparison.results import Substitute

OTHER_FIELDS = ""
"""Stands for the fields that neither the first batch of the source nor the copy declares, as one JSON object."""
_CONVERTED_KINDS = (("float64", "float32"), ("duration", "interval"), ("time", "interval"), ("date", "timestamp"))
"""Pairs of a declared kind and that of a column in which it is compared."""
_BSON = ("mongodb", "bson")
"""The `native` of fields whose values each have their own type."""


class RowLayout:
    """The fields of one comparison.

    A table has two columns for each of the `comparers`, and the columns of the key come first.

    `first`: the first batch of the source that has a schema or records.
    """

    def __init__(self, first: Batch, copy: StoredCopy, key: Sequence[str], ignored: Collection[str]) -> None:
        self._copy = copy
        self._fold: Callable[[str], str] = str.lower if copy.ignores_case else str
        if copy.escapes_formulas:
            self._fold = unescape_formula

        # The copy has neither columns nor only text, so each value has its own type, as in JSON or MongoDB.
        self._is_dynamic = not copy.has_columns and copy.null_text is None
        self.substitutes = Counter[Substitute]()

        given = self._index_fields([*(Field(name, types.NULL) for name in _list_names(first)), *first.schema.fields])
        stored = self._index_fields(copy.schema.fields)

        # Fields that the sink adds by itself are not compared, unless the source has them too.
        self._ignored = set(map(self._fold, ignored)) | (
            set(map(self._fold, (*copy.added_fields, *CHANGE_FIELDS))) - given.keys()
        )
        self._ignored -= set(map(self._fold, key))
        self._stored = stored
        self._given_kinds = {name: field.type.kind for name, field in given.items() if not field.inferred}

        names = {self._fold(name): name for name in key}
        for folded, field in (*given.items(), *stored.items()):
            if folded not in self._ignored:
                names.setdefault(folded, field.name)
        self.comparers = [
            self._build_comparer(name, given.get(field_name), stored.get(field_name))
            for field_name, name in names.items()
        ]
        others = FieldComparer(OTHER_FIELDS, types.JSON, copy, self.substitutes, drops_duplicate_keys=self._is_dynamic)
        self.comparers.append(others)
        self._known = names.keys() | self._ignored
        self.key_count = len(key)

        declared = [field for field in first.schema.fields if field.type != types.NULL and not field.inferred]
        self.missing_columns: list[str] = []
        if copy.has_columns:
            present = stored.keys() | self._ignored
            self.missing_columns = [field.name for field in declared if self._fold(field.name) not in present]

        # `_is_open`: any record may have fields that the first batch lacks, so all columns of the copy count.
        self._is_open = not first.schema.fields or any(map(_is_from_documents, first.schema.fields))
        is_bson = any(field.native == _BSON for field in first.schema.fields)

        # Values from MongoDB keep their BSON types in another MongoDB. Files without types hold their JSON forms.
        self._keeps_classes = is_bson and copy.system == _BSON[0]
        self._holds_bson_text = is_bson and not copy.system and (copy.null_text is not None or not copy.has_columns)
        self._given = {*given, *map(self._fold, key)}

    def _index_fields(self, fields: Iterable[Field]) -> dict[str, Field]:
        return {self._fold(field.name): field for field in fields}

    def _build_comparer(self, name: str, given: Field | None, stored: Field | None) -> FieldComparer:
        """Choose how a field is compared, from its declarations in the source and in the copy."""
        copy = self._copy

        # `null_text` is set if the copy has only text, as CSV does. Its column types then say nothing.
        column = stored.type if stored and copy.null_text is None else types.NULL
        is_empty_text_null = takes_empty_text_for_null(given, column)
        given = given or Field(name, types.NULL)
        compared = _choose_type(given, column)

        holds_json_text = column.kind == "text" and compared.kind in ("json", *types.NESTED_KINDS)
        is_text = column.kind == "text" or (compared == types.JSON and given.type.kind == "text")
        is_parsed = column.kind == "json" and holds_plain_text(given) and not given.null_texts
        is_spelled = copy.null_text is not None or (is_text and not (holds_json_text or is_parsed))

        null_texts: tuple[str, ...] = () if copy.null_text is None else (copy.null_text,)

        # The source's texts for null, such as an empty CSV field, stay as they are in a column of text.
        if compared != types.TEXT:
            null_texts += given.null_texts
        if is_empty_text_null:
            null_texts += ("",)
        is_padded = compared == types.TEXT and bool(stored and stored.is_padded)
        return FieldComparer(
            name,
            compared,
            copy,
            self.substitutes,
            null_texts=null_texts,
            is_padded=is_padded,
            is_spelled=is_spelled,
            holds_json_text=holds_json_text,
            is_parsed=is_parsed,
            is_dynamic=self._is_dynamic,
            drops_duplicate_keys=self._is_dynamic or bool(stored and stored.name in copy.binary_json_columns),
        )

    def is_compared(self, name: str) -> bool:
        """Tell whether a field counts, after the source has ended. A column that the source never had does not."""
        return self._is_open or self._fold(name) in self._given

    def list_foreign_columns(self) -> list[str]:
        """List the columns of the copy that were not compared because the source lacks them, after it has ended."""
        own = set(map(self._fold, (*CHANGE_FIELDS, DELETED_AT, SITE))) | self._given
        others = {name: field for name, field in self._stored.items() if name not in own}
        return [field.name for name, field in others.items() if name in self._ignored or not self.is_compared(name)]

    def convert_batch(self, batch: Batch, *, is_source: bool) -> pa.Table:
        """Return the records of a batch as a table of this layout."""
        records = batch.records
        names = _list_names(batch)
        spellings = group_by(names, self._fold)
        others = [name for name in names if self._fold(name) not in self._known]
        if is_source:
            self._given.update(spellings)
            if others:
                self._given.add(OTHER_FIELDS)

        columns: list[pa.Array] = []
        for index, comparer in enumerate(self.comparers[:-1]):
            values = _get_values(records, spellings.get(self._fold(comparer.name), []))
            if comparer.type == types.JSON:
                values = self._adapt_bson(values, is_source=is_source, is_key=index < self.key_count)
            if is_source:
                values = self._convert_zones(comparer.name, values)
            if is_source and self._copy.escapes_formulas:
                values = _unescape_formulas(values)
            columns += comparer.convert_column(values, is_source=is_source)

        # The last comparer gets all unknown fields of a row, as one object.
        rest: Any = pa.chunked_array([pa.nulls(len(records), pa.json_())])
        if others:
            objects = ({name: row[name] for name in others if row.get(name) is not None} for row in records)
            rest = [fields or None for fields in objects]
            rest = self._adapt_bson(rest, is_source=is_source, is_key=False)
        columns += self.comparers[-1].convert_column(rest, is_source=is_source)
        return pa.table(columns, names=list(map(str, range(len(columns)))))

    def _convert_zones(self, name: str, values: "pa.ChunkedArray | list[Any]") -> "pa.ChunkedArray | list[Any]":
        """Convert the times of the source as the sink has done, if its column adds or removes their zone."""
        zones = self._copy.zones
        stored = self._stored.get(self._fold(name))
        own_kind = self._given_kinds.get(self._fold(name), "")
        if stored is None or stored.type.kind == own_kind or zones.get_conversion_zone(stored.type.kind) == UTC:
            return values
        listed = values if isinstance(values, list) else arrow.list_python_values(values)
        return [zones.convert_time(value, stored.type.kind, own_kind) for value in listed]

    def _adapt_bson(self, values: Any, *, is_source: bool, is_key: bool) -> Any:
        """Prepare the values of MongoDB for a copy that keeps their classes, or that holds their JSON forms."""
        if not isinstance(values, list):
            return values
        if self._keeps_classes and not is_key:
            return _map_values(values, _name_class)
        if self._holds_bson_text and is_source:
            return _map_values(values, _spell_bson)
        return values

    def get_pair(self, rows: pa.Table, index: int) -> ColumnPair:
        typed, others = (rows.column(2 * index + offset) for offset in (0, 1))
        return _to_array(typed), _to_array(others)

    def list_key_indexes(self) -> Sequence[int]:
        """List the comparers that identify a row: without a key, all that count so far."""
        if self.key_count:
            return range(self.key_count)
        return [index for index, comparer in enumerate(self.comparers) if self.is_compared(comparer.name)]

    def spell_keys(self, rows: pa.Table, indexes: Sequence[int] | None = None) -> pa.Array:
        """Return bytes for each row that are equal exactly if the keys are."""
        if indexes is None:
            indexes = self.list_key_indexes()
        parts = [self.comparers[index].spell_column(self.get_pair(rows, index)) for index in indexes]
        if len(parts) <= 1:
            return parts[0] if parts else pa.repeat(b"", len(rows))
        lengths = [pc.binary_length(part).cast(pa.string()).cast(pa.binary()) for part in parts]
        return pc.binary_join_element_wise(*lengths, *parts, pa.scalar(b","))

    def find_differences(self, first: pa.Table, second: pa.Table, indexes: Iterable[int]) -> pa.Array | None:
        """Return for each pair of rows whether one of these fields differs. None: no row does."""
        differs = None
        for index in indexes:
            mask = self.comparers[index].find_differences(self.get_pair(first, index), self.get_pair(second, index))
            if mask is not None and mask.true_count:
                differs = mask if differs is None else pc.or_(differs, mask)
        return differs

    def spell_selected_keys(self, keys: Sequence[Sequence[Any]]) -> pa.Array:
        """Do what `spell_keys` does, for keys in JSON form."""
        names = [comparer.name for comparer in self.comparers[: self.key_count]]
        records = [dict(zip(names, key, strict=True)) for key in keys]
        return self.spell_keys(self.convert_batch(Batch("", records, None, None), is_source=False))

    def select_range(self, rows: pa.Table, selection: RowSelection) -> pa.Table:
        """Return the rows in the range of a selection."""
        above = selection.above
        up_to = selection.up_to
        if above is None and up_to is None:
            return rows

        def is_selected(value: Any) -> bool:
            if type(value) is not int:
                # As `RowSelection` defines it, a key that is no integer belongs to the last range.
                return up_to is None
            return (above is None or value > above) and (up_to is None or value <= up_to)

        pair = self.get_pair(rows, 0)

        # The lowest and the highest key may decide for all rows at once.
        if pa.types.is_integer(pair[0].type) and not pair[0].null_count:
            low, high = pc.min_max(pair[0]).as_py().values()
            if is_selected(low) and is_selected(high):
                return rows
            if (above is not None and high <= above) or (up_to is not None and low > up_to):
                return rows.slice(0, 0)
        return rows.filter(pa.array(map(is_selected, map(_to_integer, self.comparers[0].list_json_values(pair)))))


def _unescape_formulas(values: "pa.ChunkedArray | list[Any]") -> "pa.ChunkedArray | list[Any]":
    """Treat the texts of the source as the sink treats those that it reads back. A source may have `'=A1` too."""
    if isinstance(values, list):
        return [unescape_formula(value) if type(value) is str else value for value in values]
    if arrow.from_arrow_type(values.type).kind != "text":
        return values
    if not pc.any(pc.starts_with(values.cast(pa.large_string()), ESCAPE)).as_py():
        return values
    return _unescape_formulas(values.to_pylist())


def _map_values(value: Any, convert: Callable[[Any], Any]) -> Any:
    if type(value) in (str, int, float, bool, type(None)):
        return value
    if type(value) is dict:
        return {name: _map_values(item, convert) for name, item in value.items()}
    return [_map_values(item, convert) for item in value] if type(value) is list else convert(value)


def _name_class(value: Any) -> Any:
    """Keep a date or an ObjectId apart from the text that spells it."""
    is_plain = isinstance(value, int | JsonText)
    return value if is_plain else {f"${type(value).__name__}": value}


def _spell_bson(value: Any) -> Any:
    """Return a value as the source for MongoDB gives it to a sink that is not `typed`."""
    if isinstance(value, dt.datetime):
        return value.replace(tzinfo=None).isoformat(timespec="milliseconds") + "Z"
    return str(value) if isinstance(value, Decimal) else value


def _to_integer(value: Any) -> Any:
    """Return a whole number in any JSON form as an int, such as the decimal "7.0". Other values stay as they are."""
    is_whole = not isinstance(value, bool) and re.fullmatch(r"-?\d{1,30}(\.0*)?", str(value))
    return int(str(value).partition(".")[0]) if is_whole else value


def _to_array(column: pa.ChunkedArray) -> pa.Array:
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def _list_names(batch: Batch) -> list[str]:
    records = batch.records
    if isinstance(records, Columns):
        return list(records.table.column_names)
    return list(dict.fromkeys(name for shape in dict.fromkeys(map(tuple, records)) for name in shape))


def _get_values(records: Sequence[dict[str, Any]], spellings: Sequence[str]) -> "pa.ChunkedArray | list[Any]":
    if not spellings:
        return [None] * len(records)
    if isinstance(records, Columns):
        return records.table[spellings[0]]
    values = [record.get(spellings[0]) for record in records]
    for name in spellings[1:]:
        values = [record.get(name, value) for record, value in zip(records, values, strict=True)]
    return values


def _is_from_documents(field: Field) -> bool:
    """Tell whether any record may have fields that the schema does not list."""
    return field.inferred and not field.null_texts and (field.native is None or field.native[0] == "mongodb")


def _choose_type(given: Field, column: Type) -> Type:
    """Choose the type of the source if it declares one. Otherwise the sink has converted the values to its own."""
    chosen = given.type
    if column == types.NULL:
        if chosen == types.NULL or given.native == _BSON:
            chosen = types.JSON
    elif given.inferred or _is_converted(chosen, column):
        chosen = column
    return types.TEXT if chosen.kind == "text" else chosen


def _is_converted(declared: Type, column: Type) -> bool:
    """Check whether values of a declared type are compared in the type of the copy's column."""
    if declared.kind in ("null", "text"):
        return True
    if declared.kind == "decimal":
        return declared.precision is None and column.kind == "decimal"
    return (declared.kind, column.kind) in _CONVERTED_KINDS
