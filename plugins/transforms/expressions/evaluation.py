"""Evaluates the conditions or the computed columns of a transform on batches, and finds the rows that fail.

A query costs about 2 ms whatever its size, so a batch takes one query for each combination of types that it has. If
that fails, a second one with `TRY` finds the rows. The few errors that `TRY` does not catch are found by halving.
"""

import contextlib
import datetime as dt
import functools
import itertools
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
from cachetools import FIFOCache, cached

from collect_node._data import arrow, types
from collect_node._data.times import format_interval
from collect_node._data.values import convert_value, infer_type, to_json_value
from collect_node.grouping import group_by
from collect_node.plugin import Field, JsonText, Permanent, Type
from plugins.transforms.expressions import engine
from plugins.transforms.expressions.binding import (
    CLOCK_COLUMN,
    TABLE,
    ArrowStream,
    BoundExpression,
    ExpressionBinder,
    format_moment,
    name_column,
    restore_names,
)
from plugins.transforms.expressions.inputs import (
    INTERVAL,
    InputColumn,
    InputRows,
    RowGroup,
    Signature,
    cast_arrow_column,
    concatenate_rows,
    group_rows,
    to_arrow_type,
)
from plugins.transforms.expressions.shared_queries import SharedQueries, is_small
from plugins.transforms.expressions.syntax import ANY_KEY, Expression
from plugins.transforms.expressions.trees import InvalidExpression

MAX_EXPLAINED_ROWS = 50
"""The failed rows of a query that get DuckDB's own message. Each costs a query."""
MAX_HALVINGS = 1000
MAX_SIGNATURES = 1024
MAX_SHARED_CPU_SECONDS = 0.2
"""For a query that several jobs share. After that each runs its own, so that a costly row fails only its own job."""
_MAX_GUESSES = 30
_NULL_GUESSES = (Type("timestamp"), types.TEXT, Type("date"))
"""The types to try for a value that is null and has no type, because `year(NULL)` is ambiguous."""
_ROW_ERRORS = (duckdb.DataError, duckdb.InvalidInputException, duckdb.NotSupportedError, duckdb.BinderException)


class Results(NamedTuple):
    """One column and one field, without a name, for each expression. All conditions together give a single column.

    `errors`: the index of each row that has failed -> the reason. Its values are None.
    """

    columns: list[Any]
    fields: list[Field]
    errors: dict[int, str]


class _Query(NamedTuple):
    """The expressions, bound to the types of one kind of batch.

    `signature`: with the types that were guessed for nulls.
    `shared_items`: the SQL of each result for the rows of any runs, which may read `CLOCK_COLUMN`; () if there is none.
    """

    signature: Signature
    expressions: list[BoundExpression]
    shared_items: tuple[str, ...]


class Evaluator:
    """Evaluates expressions on rows. `inputs`: the fields that they read. `now`: the start of the run.

    `shared`: the queries of the tenant's other jobs.

    Both methods raise Permanent if an expression does not suit the types in the schema, or takes too long.
    """

    def __init__(
        self,
        expressions: Sequence[Expression],
        now: dt.datetime,
        *,
        are_conditions: bool,
        time_zone: str = "UTC",
        shared: SharedQueries | None = None,
    ) -> None:
        self.inputs = list(dict.fromkeys(name for expression in expressions for name in expression.inputs))
        self._expressions = expressions
        self._now = now
        self._reads_clock = any(expression.reads_clock for expression in expressions)
        self._time_zone = time_zone
        self._shared = shared
        self._are_conditions = are_conditions
        self._queries: FIFOCache[Signature, _Query | str] = FIFOCache(MAX_SIGNATURES)
        """A text is the reason why the expressions do not bind."""
        self._parts = []
        if len(expressions) > 1 and not are_conditions:
            self._parts = [
                Evaluator([expression], now, are_conditions=False, time_zone=time_zone, shared=shared)
                for expression in expressions
            ]

    def evaluate_columns(self, columns: Mapping[str, InputColumn], count: int) -> Results | None:
        """Evaluate `count` rows of Arrow columns. None: they have mixed types or a row fails, so pass them as lists."""
        arrays = [cast_arrow_column(column) for column in columns.values()]
        if any(array is None for array in arrays):
            return None
        with self._open_cursor() as cursor:
            if (query := self._bind_schema(cursor, columns)) is None:
                return None
            table = _build_table(arrays, query.signature, count)
            outputs, failed = self._run_query(cursor, query, table)
        if failed:
            return None
        fields = self._build_fields(self._list_types(query), columns)
        return Results(list(map(_convert_output, outputs, fields)), fields, {})

    def evaluate_batches(self, batches: Sequence[InputRows]) -> list[Results]:
        """Evaluate each batch as if it were the only one. Those with values of the same types share their queries."""
        if len(batches) == 1:
            return [self.evaluate_rows(*batches[0])]

        results = {}
        for indexes in group_by(range(len(batches)), lambda index: batches[index].describe_types()).values():
            self._forget_queries()
            columns, size = concatenate_rows([batches[index] for index in indexes])
            merged = self.evaluate_rows(columns, size)
            start = 0
            for index in indexes:
                stop = start + batches[index].size
                results[index] = self._slice_results(merged, columns, start, stop)
                start = stop
        return [results[index] for index in range(len(batches))]

    def _forget_queries(self) -> None:
        """The types of earlier rows serve as guesses for nulls, so they must not reach the rows of other runs."""
        self._queries.clear()
        for part in self._parts:
            part._forget_queries()  # noqa: SLF001 -- its own part

    def _slice_results(self, merged: Results, columns: Mapping[str, InputColumn], start: int, stop: int) -> Results:
        outputs = [values[start:stop] for values in merged.columns]
        errors = {row - start: reason for row, reason in merged.errors.items() if start <= row < stop}
        if self._are_conditions:
            return Results(outputs, merged.fields, errors)

        fields = []
        for expression, field, values in zip(self._expressions, merged.fields, outputs, strict=True):
            is_typed_by_values = any(columns[name].expected_type == types.NULL for name in expression.inputs)
            has_no_value = values.count(None) == len(values)
            fields.append(Field("", types.NULL, inferred=True) if is_typed_by_values and has_no_value else field)
        return Results(outputs, fields, errors)

    def evaluate_rows(self, columns: Mapping[str, InputColumn], count: int) -> Results:
        """Evaluate `count` rows of lists. The values of an inferred field are in their JSON form."""
        # `_parts` has an evaluator for each computed column. Inferred inputs may have several types in one batch.
        if self._parts and not all(column.is_declared for column in columns.values()):
            return self._evaluate_parts(columns, count)

        errors: dict[int, str] = {}
        width = 1 if self._are_conditions else len(self._expressions)
        outputs: list[list[Any]] = [[None] * count for _ in range(width)]
        seen: list[set[Type]] = [set() for _ in range(width)]
        with self._open_cursor() as cursor:
            expected = self._bind_schema(cursor, columns)
            groups = group_rows(columns, count, errors, merges_nulls=True) if count else []
            # `_find_query` returns a text, the reason, if the expressions do not suit these types.
            if any(isinstance(self._find_query(cursor, group.signature), str) for group in groups):
                # The type that a null has taken from its column may be what does not bind.
                groups = group_rows(columns, count, errors, merges_nulls=False)
                self._refuse_unsuited_groups(cursor, columns, groups)

            for group in groups:
                for index, (kind, values) in enumerate(self._evaluate_group(cursor, group, errors)):
                    for row, value in zip(group.rows, values, strict=True):
                        outputs[index][row] = value
                    if values.count(None) < len(values):
                        seen[index].add(kind)

        # The schema decides the types of the results if it can, and else the values do.
        if expected and all(column.expected_type != types.NULL for column in columns.values()):
            kinds = self._list_types(expected)
        else:
            kinds = list(map(_choose_type, seen, outputs))
        fields = self._build_fields(kinds, columns)
        if fields[0].inferred:
            outputs = [list(map(to_json_value, values)) for values in outputs]
        return Results(outputs, fields, errors)

    def find_json_keys(self, results: Results) -> dict[str, set[str]]:
        """Return the keys that were looked up in each input, if it is JSON. The JSON form of a result needs all."""
        keys: dict[str, set[str]] = {}
        for index, expression in enumerate(self._expressions):
            field = results.fields[0 if self._are_conditions else index]
            is_inferred_json = field.inferred and "json" in str(field.type)
            used = {ANY_KEY} if is_inferred_json else expression.json_keys
            if used:
                for name in expression.inputs:
                    keys.setdefault(name, set()).update(used)
        return keys

    def _evaluate_parts(self, columns: Mapping[str, InputColumn], count: int) -> Results:
        """Evaluate each expression alone. Together, their inputs could have very many combinations of types."""
        parts = [part.evaluate_rows({name: columns[name] for name in part.inputs}, count) for part in self._parts]
        errors = {row: reason for part in reversed(parts) for row, reason in part.errors.items()}
        return Results([part.columns[0] for part in parts], [part.fields[0] for part in parts], errors)

    def _build_fields(self, kinds: Sequence[Type], columns: Mapping[str, InputColumn]) -> list[Field]:
        if self._are_conditions:
            return [Field("", types.BOOLEAN)]
        return [_build_field(*pair, columns) for pair in zip(kinds, self._expressions, strict=True)]

    @contextlib.contextmanager
    def _open_cursor(self) -> Iterator[duckdb.DuckDBPyConnection]:
        option = "where" if self._are_conditions else "compute"
        remedy = "simplify the expression, or lower limits.batch_records"
        try:
            with engine.open_cursor(self._time_zone) as cursor:
                yield cursor
        except duckdb.InterruptException:
            raise Permanent(
                f"{option} has computed for more than {engine.MAX_CPU_SECONDS:g} seconds on one batch; {remedy}",
                code="expression",
            ) from None
        except (duckdb.Error, MemoryError) as error:  # its text may show a masked value
            raise Permanent(f"{option} has failed with {type(error).__name__}; {remedy}", code="expression") from None

    def _list_types(self, query: _Query) -> list[Type]:
        return [types.BOOLEAN] if self._are_conditions else [expression.type for expression in query.expressions]

    # ---- binding

    def _bind_schema(self, cursor: duckdb.DuckDBPyConnection, columns: Mapping[str, InputColumn]) -> _Query | None:
        """Bind the expressions to the types of the schema. None: only the values can tell whether they bind."""
        query = self._find_query(cursor, tuple(column.expected_type for column in columns.values()))
        if not isinstance(query, str):
            return query
        if any(column.expected_type == types.NULL or column.is_mixed_text for column in columns.values()):
            return None
        raise Permanent(query, code="options")

    def _refuse_unsuited_groups(
        self, cursor: duckdb.DuckDBPyConnection, columns: Mapping[str, InputColumn], groups: Sequence[RowGroup]
    ) -> None:
        """Raise Permanent if the values confirm what the schema suggests: the expression is at fault, not a row."""
        expected = tuple(column.expected_type for column in columns.values())
        if not isinstance(self._find_query(cursor, expected), str):
            return
        queries = {group.signature: self._find_query(cursor, group.signature) for group in groups}
        problems = {signature: query for signature, query in queries.items() if isinstance(query, str)}
        # The schema has all types, and some rows really have them.
        if types.NULL not in expected and expected in problems:
            raise Permanent(problems[expected], code="options")
        # The schema lacks a type, and no combination of types has ever suited the expressions.
        if types.NULL in expected and all(isinstance(query, str) for query in self._queries.values()):
            raise Permanent(next(iter(problems.values())), code="options")

    def _find_query(self, cursor: duckdb.DuckDBPyConnection, signature: Signature) -> _Query | str:
        if signature not in self._queries:
            query = self._bind_expressions(cursor, signature)
            if isinstance(query, str) and types.NULL in signature:
                guesses = itertools.islice(self._iter_guesses(signature), _MAX_GUESSES)
                attempts = (self._bind_expressions(cursor, guess) for guess in guesses)
                query = next((attempt for attempt in attempts if not isinstance(attempt, str)), query)
            self._queries[signature] = query
        return self._queries[signature]

    def _iter_guesses(self, signature: Signature) -> Iterator[Signature]:
        """Yield the signature with types for its nulls: the types of other rows, one for all, and one for each."""
        nulls = [index for index, kind in enumerate(signature) if kind == types.NULL]
        for other in self._queries.values():
            if not isinstance(other, str):
                guess = tuple(
                    other.signature[index] if index in nulls else kind for index, kind in enumerate(signature)
                )
                if guess == other.signature:  # the other rows agree in all types that are not null
                    yield guess
        for places in dict.fromkeys([tuple(nulls), *((index,) for index in nulls)]):
            for guessed in _NULL_GUESSES:
                yield tuple(guessed if index in places else kind for index, kind in enumerate(signature))

    def _bind_expressions(self, cursor: duckdb.DuckDBPyConnection, signature: Signature) -> _Query | str:
        key = self._binding_key, signature
        if not self._reads_clock:
            return _ensure_query(key, lambda: self._build_query(cursor, signature, CLOCK_COLUMN))

        template = _ensure_query(key, lambda: self._build_clock_template(cursor, signature))
        if isinstance(template, str):
            now = format_moment(self._now)
            return _ensure_query((key, now), lambda: self._build_query(cursor, signature, now))
        return template._replace(expressions=[expression.fill_clock(self._now) for expression in template.expressions])

    @functools.cached_property
    def _binding_key(self) -> Hashable:
        """All that a query depends on, besides its signature and the start of the run."""
        trees = tuple(expression.fingerprint for expression in self._expressions)
        return trees, tuple(self.inputs), self._are_conditions, self._time_zone

    def _build_clock_template(self, cursor: duckdb.DuckDBPyConnection, signature: Signature) -> _Query | str:
        """Bind the expressions for all runs. A text: each run must bind them with its own start.

        Some functions, such as `round`, need a constant argument or choose their type by it.
        """
        template = self._build_query(cursor, signature, CLOCK_COLUMN)
        if isinstance(template, str):
            return template
        own = self._build_query(cursor, signature, format_moment(self._now))
        if isinstance(own, str) or self._list_types(own) != self._list_types(template):
            return "the types depend on the start of the run"
        return template

    def _build_query(self, cursor: duckdb.DuckDBPyConnection, signature: Signature, now: str) -> _Query | str:
        """`now`: see `ExpressionBinder`."""
        empty = _build_table([pa.nulls(0)] * len(signature), signature, 0)
        cursor.register(TABLE, ArrowStream(self._add_clock(empty)))
        binder = ExpressionBinder(cursor, self.inputs, now)
        bound = []
        for expression in self._expressions:
            try:
                bound.append(binder.bind_expression(expression, is_condition=self._are_conditions))
            except InvalidExpression as error:
                typed = zip(self.inputs, signature, strict=True)
                listed = ", ".join(f"{name} is {kind}" for name, kind in typed if name in expression.inputs)
                return f"{expression.label}: {error.problem}{f' ({listed})' if listed else ''}; {error.remedy}"
        return _Query(signature, bound, self._list_items(bound) if now == CLOCK_COLUMN else ())

    def _list_items(self, expressions: Sequence[BoundExpression]) -> tuple[str, ...]:
        """List the SQL of each result."""
        items = tuple(expression.sql for expression in expressions)
        if self._are_conditions:  # in CASE, a part is evaluated only for the rows that the others leave open
            return (f"CASE WHEN ({') AND ('.join(items)}) THEN true ELSE false END",)
        return items

    def _add_clock(self, table: pa.Table) -> pa.Table:
        if not self._reads_clock:
            return table
        return table.append_column(CLOCK_COLUMN, arrow.build_array([self._now] * len(table), Type("timestamp")))

    # ---- evaluation

    def _evaluate_group(
        self, cursor: duckdb.DuckDBPyConnection, group: RowGroup, errors: dict[int, str]
    ) -> list[tuple[Type, list[Any]]]:
        """Return the type and the values of each result; nothing if the expressions do not suit these rows."""
        query = self._find_query(cursor, group.signature)
        if isinstance(query, str):
            errors |= {row: query for row in group.rows if row not in errors}
            return []
        table = _build_table(group.arrays, query.signature, len(group.rows))
        shared = self._run_shared_query(cursor, query, table)
        outputs, failed = self._run_query(cursor, query, table) if shared is None else (shared.columns, {})
        for number, (index, expression) in enumerate(failed.items()):
            reason = f"{expression.label} cannot be computed for this row"
            if number < MAX_EXPLAINED_ROWS:
                reason += self._explain_failure(cursor, expression, table.slice(index, 1))
            errors.setdefault(group.rows[index], reason)
        return [
            (kind, _list_values(output, kind)) for kind, output in zip(self._list_types(query), outputs, strict=True)
        ]

    def _run_shared_query(self, cursor: duckdb.DuckDBPyConnection, query: _Query, table: pa.Table) -> pa.Table | None:
        """Evaluate a small batch together with the batches of other jobs. None: it needs a query of its own."""
        if self._shared is None or not query.shared_items or not is_small(table):
            return None

        def select_rows(rows: pa.Table) -> pa.Table | None:
            with contextlib.suppress(duckdb.Error, MemoryError):  # the row of another job may be at fault
                return _select_table(cursor, query.shared_items, rows, MAX_SHARED_CPU_SECONDS)
            return None

        key = query.shared_items, self._time_zone, query.signature, tuple(table.schema.types)
        return self._shared.run_query(key, self._add_clock(table), select_rows)

    def _run_query(
        self, cursor: duckdb.DuckDBPyConnection, query: _Query, table: pa.Table
    ) -> tuple[list[pa.ChunkedArray], dict[int, BoundExpression]]:
        """Return the results, and an expression that has failed for each row in which one has."""
        with contextlib.suppress(*_ROW_ERRORS):
            return _select_items(cursor, self._list_items(query.expressions), table), {}

        # Some row fails. The guarded queries give null for it.
        outputs = [_select_guarded(cursor, expression, table) for expression in query.expressions]
        verdicts = outputs[0]
        if self._are_conditions:
            for output in outputs[1:]:
                verdicts = pc.and_kleene(verdicts, output)

        failed: dict[int, BoundExpression] = {}
        for expression, output in zip(query.expressions, outputs, strict=True):
            has_failed = output.is_null()
            if self._are_conditions:  # a failure does not count if another condition rejects the row
                has_failed = pc.and_(has_failed, verdicts.is_null())
            failed = dict.fromkeys(pc.indices_nonzero(has_failed.combine_chunks()).to_pylist(), expression) | failed

        if self._are_conditions:
            return [verdicts], failed
        return [pc.struct_field(output, "value") for output in outputs], failed

    def _explain_failure(self, cursor: duckdb.DuckDBPyConnection, expression: BoundExpression, row: pa.Table) -> str:
        """Quote DuckDB's message as a whole. It may show any part of a hidden value, so the node hides all of it."""
        try:
            _select_items(cursor, [expression.sql], row)
        except _ROW_ERRORS as error:
            message = restore_names(engine.describe_error(error), self.inputs)
            return ": division by zero" if message.startswith("Division by zero") else f": {message[:300]!r}"
        return ""


@cached(FIFOCache(MAX_SIGNATURES), key=lambda key, _: key, lock=threading.Lock())
def _ensure_query(_key: Hashable, build: Callable[[], _Query | str], /) -> _Query | str:
    """Cache a query for all runs in the process. Binding takes several queries, which cost more than a few rows."""
    return build()


def _build_table(arrays: Sequence[Any], signature: Signature, count: int) -> pa.Table:
    columns = {
        name_column(index): pa.nulls(count, to_arrow_type(kind)) if array.type == pa.null() else array
        for index, (array, kind) in enumerate(zip(arrays, signature, strict=True))
    }
    return pa.table(columns or {"nothing": pa.nulls(count)})


def _select_items(cursor: duckdb.DuckDBPyConnection, items: Sequence[str], table: pa.Table) -> list[pa.ChunkedArray]:
    return list(_select_table(cursor, items, table, engine.MAX_CPU_SECONDS).columns)


def _select_table(
    cursor: duckdb.DuckDBPyConnection, items: Sequence[str], table: pa.Table, cpu_seconds: float
) -> pa.Table:
    cursor.register(TABLE, ArrowStream(table))
    named = ", ".join(f"{item} AS value_{index}" for index, item in enumerate(items))
    with engine.limit_cpu_time(cursor, cpu_seconds):
        relation = cursor.sql(f"SELECT {named} FROM {TABLE}")  # noqa: S608 -- from the checked tree
        return relation.to_arrow_table()


def _select_guarded(cursor: duckdb.DuckDBPyConnection, expression: BoundExpression, table: pa.Table) -> pa.ChunkedArray:
    """Evaluate `guarded_sql`. Halve the rows if it fails nevertheless, as it does for an unknown time zone."""
    items = [expression.guarded_sql]
    result_type = _select_items(cursor, items, table.schema.empty_table())[0].type

    chunks = []
    pending = [table]
    halvings = itertools.count(1)
    while pending:
        part = pending.pop()
        try:
            chunks += _select_items(cursor, items, part)[0].chunks
        except _ROW_ERRORS:
            if len(part) <= 1:
                chunks.append(pa.nulls(len(part), result_type))
            elif next(halvings) <= MAX_HALVINGS:
                pending += [part.slice(len(part) // 2), part.slice(0, len(part) // 2)]
            else:
                raise Permanent(
                    f"{expression.label} fails for too many rows; check the names in it, such as of time zones",
                    code="expression",
                ) from None
    return pa.chunked_array(chunks, result_type)


def _choose_type(seen: set[Type], values: Sequence[Any]) -> Type:
    return next(iter(seen)) if len(seen) == 1 else infer_type(values)


def _build_field(kind: Type, expression: Expression, columns: Mapping[str, InputColumn]) -> Field:
    """Build the field of a result. It is inferred if an input is, so that a sink widens it for a later value."""
    inputs = [columns[name] for name in expression.inputs]
    is_computed_decimal = kind.kind == "decimal" and expression.tree["class"] != "CAST"
    if is_computed_decimal and any(column.has_open_scale for column in inputs):
        kind = types.DECIMAL
    return Field("", kind, inferred=not all(column.is_declared for column in inputs))


def _convert_output(output: pa.ChunkedArray, field: Field) -> Any:
    """Give a result of DuckDB the Arrow type of its field."""
    target = arrow.to_arrow_type(field.type)
    if output.type == target:
        return output
    if field.type.kind in ("uuid", "json", "interval", "decimal"):
        return arrow.build_array(_list_values(output, field.type), field.type)
    return output.cast(target)


def _list_values(output: pa.ChunkedArray, kind: Type) -> list[Any]:
    """Return the values of a result of DuckDB in their Python form."""
    if kind == INTERVAL:
        return [value and format_interval(*value) for value in output.to_pylist()]
    if kind.kind == "json":
        return [None if text is None else JsonText(text) for text in output.to_pylist()]
    if kind.kind == "uuid":
        return [convert_value(text, kind) for text in output.to_pylist()]
    return arrow.list_python_values(output)
