"""Filters a batch by `where`, and then adds the columns of `compute` to the rows that remain."""

import datetime as dt
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.duplicate_keys import AMBIGUOUS_KEY
from collect_node.plugin import Field, Permanent, Record, Schema
from plugins.transforms.expressions.evaluation import Evaluator, Results
from plugins.transforms.expressions.inputs import (
    InputColumn,
    InputRows,
    list_opened_columns,
    read_record_column,
    read_table_column,
)
from plugins.transforms.expressions.rows import NumberedRows
from plugins.transforms.expressions.shared_queries import SharedQueries
from plugins.transforms.expressions.syntax import ANY_KEY, Expressions

CastInput = Callable[[str, InputColumn], InputColumn]
"""Applies the option `types` to a field."""


class ExpressionStep:
    """The expressions of one transform in one run. `now`: the start of the run. Both methods may raise Permanent.

    `note_changed`: gets a field, a reason and a number of values. It may get the same values more than once.
    `time_zone`: the zone in which the expressions are evaluated. `shared`: see `PluginContext`.
    """

    def __init__(
        self,
        expressions: Expressions,
        now: dt.datetime,
        cast_input: CastInput,
        note_changed: Callable[[str, str, int], None],
        time_zone: str,
        shared: dict[Hashable, Any] | None,
    ) -> None:
        self._cast_input = cast_input
        self._note_changed = note_changed
        self._names = list(expressions.computed)
        self._aliases = {name for expression in expressions.list_all() for name in expression.aliases}
        self._reads_clock = any(expression.reads_clock for expression in expressions.list_all())
        self._has_conditions = bool(expressions.conditions)

        queries = None if shared is None else shared.setdefault(SharedQueries, SharedQueries())
        self._filter = Evaluator(expressions.conditions, now, are_conditions=True, time_zone=time_zone, shared=queries)
        self._computation = Evaluator(
            list(expressions.computed.values()), now, are_conditions=False, time_zone=time_zone, shared=queries
        )

    def depends_on_zone(self, schema: Schema) -> bool:
        """Check whether an expression reads the clock, or a field with a time zone."""
        inputs = {*self._filter.inputs, *self._computation.inputs}
        return self._reads_clock or any(
            field.name in inputs and field.type.kind == "timestamp" for field in schema.fields
        )

    def apply_to_table(self, table: pa.Table, schema: Schema) -> tuple[pa.Table, Schema] | None:
        """Return the new table and its schema. None: the batch needs `apply_to_rows`."""
        present = table.column_names
        self._refuse_ambiguous_names(schema, present)
        if self._has_conditions:
            if (results := self._evaluate_table(self._filter, table, schema)) is None:
                return None
            table = table.filter(results.columns[0])
        if not self._names:
            return table, schema
        if (results := self._evaluate_table(self._computation, table, schema)) is None:
            return None
        columns = dict(zip(present, table.columns, strict=True)) | dict(zip(self._names, results.columns, strict=True))
        return pa.table(columns), self._extend_schema(schema, present, results)

    def apply_to_rows(self, batches: Sequence[NumberedRows]) -> list[NumberedRows]:
        """Return the new rows of each batch, whatever the other batches hold. Those that fail join its `errors`."""
        present = [_list_present_fields(rows.records.values()) for rows in batches]
        for rows, names in zip(batches, present, strict=True):
            self._refuse_ambiguous_names(rows.schema, names)

        if self._has_conditions:
            batches = list(map(_filter_rows, batches, self._evaluate_rows(self._filter, batches)))
        if self._names:
            batches = list(map(self._extend_rows, batches, present, self._evaluate_rows(self._computation, batches)))
        return list(batches)

    def _extend_rows(self, rows: NumberedRows, present: Collection[str], results: Results) -> NumberedRows:
        extended = {
            number: record | dict(zip(self._names, values, strict=True))
            for (number, record), *values in zip(rows.records.items(), *results.columns, strict=True)
            if number not in rows.errors
        }
        return NumberedRows(extended, self._extend_schema(rows.schema, present, results), rows.errors)

    def _evaluate_table(self, evaluator: Evaluator, table: pa.Table, schema: Schema) -> Results | None:
        declared = schema.index_fields()
        columns = {}
        for name in evaluator.inputs:
            if (column := read_table_column(table, declared, name)) is None:
                return None
            columns[name] = self._cast_input(name, column)
        if (results := evaluator.evaluate_columns(columns, len(table))) is not None:
            for name, keys in evaluator.find_json_keys(results).items():
                self._note_duplicate_keys(name, columns[name], keys)
        return results

    def _evaluate_rows(self, evaluator: Evaluator, batches: Sequence[NumberedRows]) -> list[Results]:
        inputs = [self._read_inputs(evaluator, rows) for rows in batches]
        all_results = evaluator.evaluate_batches(inputs)
        for rows, (columns, _), results in zip(batches, inputs, all_results, strict=True):
            numbers = list(rows.records)
            rows.errors.update((numbers[row], reason) for row, reason in results.errors.items())
            self._note_json_inputs(evaluator, rows, columns, results)
        return all_results

    def _read_inputs(self, evaluator: Evaluator, rows: NumberedRows) -> InputRows:
        declared = rows.schema.index_fields()
        records = list(rows.records.values())
        columns = {name: read_record_column(records, declared, name) for name in evaluator.inputs}
        return InputRows({name: self._cast_input(name, column) for name, column in columns.items()}, len(records))

    def _note_json_inputs(
        self, evaluator: Evaluator, rows: NumberedRows, columns: Mapping[str, InputColumn], results: Results
    ) -> None:
        """Count the JSON texts in which a key that the expressions have looked up is ambiguous."""
        for name, keys in evaluator.find_json_keys(results).items():
            self._note_duplicate_keys(name, columns[name], keys)

        declared = rows.schema.index_fields()
        for name in evaluator.inputs:
            for outer in list_opened_columns(declared, name):
                keys = {ANY_KEY} if _has_documents(columns[name]) else set(name.removeprefix(f"{outer}.").split("."))
                self._note_duplicate_keys(outer, read_record_column(list(rows.records.values()), declared, outer), keys)

    def _note_duplicate_keys(self, name: str, column: InputColumn, keys: Collection[str]) -> None:
        if count := column.count_duplicate_keys(keys):
            self._note_changed(name, AMBIGUOUS_KEY, count)

    def _refuse_ambiguous_names(self, schema: Schema, present: Collection[str]) -> None:
        for name in sorted(self._aliases):
            if name in present or name in schema.index_fields():
                raise Permanent(
                    f"an expression reads {name!r}, which is both a field of the source and a computed column; "
                    "give the computed column another name",
                    code="options",
                )

    def _extend_schema(self, schema: Schema, present: Collection[str], results: Results) -> Schema:
        """Declare the computed columns. To keep them last, the undeclared fields get a type that sinks infer."""
        fields = schema.index_fields()
        fields |= {name: Field(name, types.NULL, inferred=True) for name in present if name not in fields}
        fields |= {name: replace(field, name=name) for name, field in zip(self._names, results.fields, strict=True)}
        return Schema(tuple(fields.values()), schema.key if set(schema.key).isdisjoint(self._names) else ())


def _list_present_fields(records: Iterable[Record]) -> Collection[str]:
    return dict.fromkeys(chain.from_iterable(dict.fromkeys(map(tuple, records))))


def _filter_rows(rows: NumberedRows, results: Results) -> NumberedRows:
    [verdicts] = results.columns
    judged = zip(rows.records.items(), verdicts, strict=True)
    kept = {number: record for (number, record), is_kept in judged if is_kept and number not in rows.errors}
    return rows._replace(records=kept)


def _has_documents(column: InputColumn) -> bool:
    return not {dict, list}.isdisjoint(map(type, column.values))
