"""Compares the tables of a migration with the code of `collect diff`, and allows no exception that is not accepted."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping

from msgspec.structs import replace

from collect_node._data.values import convert_value, to_json_value
from collect_node._plugin.copies import ALL_ROWS, RowSelection
from collect_node.plugin import Batch, Field, Permanent, Record, Type, parse_type
from collect_node.plurals import format_count
from node.commands.migrate.endpoints import Endpoints
from node.commands.migrate.structure.conversions import convert_batch, list_values
from node.commands.migrate.structure.plan import Conversion, Finding, TablePair, ValueFinding
from node.commands.migrate.structure.value_changes import choose_value_change
from node.commands.terminal.failures import format_json
from node.execution.host.plugins import JobPlugins
from node.execution.row_comparison.comparison import compare_batches
from node.execution.row_comparison.results import ComparisonResult, RowDifference
from node.features.diff.recheck import MAX_SOUGHT_KEYS
from node.features.diff.sides import StreamRows
from node.features.diff.subject import Subject

CONCURRENT_TABLES = 4
"""Each has a connection to the source and one to the sink."""
SHOWN_ROWS = 3
UUID_DIGITS = 32
RELOAD_REMEDY = "the same command loads the table again"


class TableComparer:
    """Compares the tables of a migration with their copies.

    `plugins`: the plugins of a diff task that has all `tables`. `on_read` gets each number of rows read from the
    source.

    Attributes:
        row_counts: The rows of each table when it was last compared whole.
        caveats: What the comparisons could not prove, or have found to be stored as another value, by name.

    """

    def __init__(
        self, endpoints: Endpoints, plugins: JobPlugins, tables: Collection[TablePair], on_read: Callable[[int], None]
    ) -> None:
        self._endpoints = endpoints
        self._plugins = plugins
        self._tables = {table.source: table for table in tables}
        self._on_read = on_read
        self._turns = asyncio.Semaphore(CONCURRENT_TABLES)
        self.row_counts: dict[str, int] = {}
        self.caveats: dict[str, Finding] = {}

    async def compare_tables(self, keys: Mapping[str, Collection[Record] | None]) -> dict[str, ComparisonResult | None]:
        """Compare the rows with these keys in each table, or all for None. The result is None if that is not its key.

        Raises CollectError.
        """
        try:
            async with asyncio.TaskGroup() as group:
                tasks = {name: group.create_task(self._compare_table(name, keys[name])) for name in keys}
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return {name: task.result() for name, task in tasks.items()}

    async def _compare_table(self, name: str, keys: Collection[Record] | None) -> ComparisonResult | None:
        async with self._turns, contextlib.AsyncExitStack() as stack:
            subject = Subject(self._plugins, name)
            await subject.refresh()
            if name not in subject.task.streams:
                raise Permanent(f"table {name} cannot be read from the source", code="not-comparable")
            rows = StreamRows(subject, name, 0, self._on_read)
            await rows.open(stack)
            if not rows.copy.has_columns:
                raise Permanent(f"the sink no longer has the table {name}; give the migration up", code="sink-behind")

            if keys is None:
                return await self._compare_all_rows(name, rows)
            return await self._compare_keys(name, rows, keys)

    async def _compare_all_rows(self, name: str, rows: StreamRows) -> ComparisonResult:
        result = await self._compare_selection(name, rows, ALL_ROWS)
        self.row_counts[name] = result.source_rows
        for column, reason in (await rows.explain_uncompared_columns(())).items():
            if column not in self._tables[name].skipped_columns:
                self._add_caveat("not-compared", f"{name}.{column}", reason)
        return result

    async def _compare_keys(self, name: str, rows: StreamRows, keys: Collection[Record]) -> ComparisonResult | None:
        """Compare the rows with these keys. Returns None if the table can only be compared whole."""
        if not rows.key or any(key.keys() != set(rows.key) for key in keys):
            return None
        if conversions := self._index_key_conversions(name, rows):
            fields = (await rows.source.describe_stream(name)).schema.index_fields()
            if not all(_is_reversible(conversions[column], fields[column]) for column in conversions):
                return None

        values = [[key[field] for field in rows.key] for key in keys]
        # A side that cannot seek reads its whole table for each selection, so it gets all keys at once.
        size = MAX_SOUGHT_KEYS if rows.seeks and rows.copy.seeks else len(values)
        total = ComparisonResult()
        for start in range(0, len(values), size):
            part = await self._compare_selection(name, rows, RowSelection(keys=values[start : start + size]))
            total.source_rows += part.source_rows
            total.differences += part.differences
            total.missing_columns = part.missing_columns
            for kind, count in part.counts.items():
                total.counts[kind] = total.counts.get(kind, 0) + count
        return total

    def _index_key_conversions(self, name: str, rows: StreamRows) -> dict[str, Conversion]:
        return {each.column: each for each in self._tables[name].conversions if each.column in rows.key}

    async def _compare_selection(self, name: str, rows: StreamRows, selection: RowSelection) -> ComparisonResult:
        """Compare the selected rows. The keys of `selection` and of the result are spelled as in the source."""
        source = self._read_source(name, rows, selection)
        conversions = self._index_key_conversions(name, rows)
        if conversions and selection.keys is not None:  # the sink has these keys in their converted form
            keys = [dict(zip(rows.key, key, strict=True)) for key in selection.keys]
            batch = Batch(name, keys, None, None, schema=(await rows.source.describe_stream(name)).schema)
            converted = convert_batch(batch, list(conversions.values())).records
            selection = RowSelection(keys=[to_json_value(list(key.values())) for key in converted])

        result = await compare_batches(source, rows.read_sink(selection), rows.copy, rows.key, selection=selection)
        count, reason = rows.rejected
        if count:
            raise Permanent(f"table {name}: {format_count(count, 'row')} cannot be read: {reason}", code="value")

        for substitute in result.substitutes:
            is_zero_date = substitute.kind == "null" and rows.copy.nulled_values == ("zero date",)
            kind = "zero-date" if is_zero_date else "value"
            self._add_caveat(kind, f"{name}.{substitute.column}".removesuffix("."), substitute.message)

        if result.differences and rows.key:
            fields = (await rows.source.describe_stream(name)).schema.index_fields()
            result.differences = [
                replace(row, key=_spell_source_key(row.key, fields, conversions)) for row in result.differences
            ]
        return result

    async def _read_source(self, name: str, rows: StreamRows, selection: RowSelection) -> AsyncIterator[Batch]:
        """Convert the rows as the load does, and look for the losses that a comparison does not see."""
        source = self._endpoints.source
        sink = self._endpoints.sink
        stored = {sink.fold_case(field.name): field for field in rows.copy.schema.fields}
        conversions = self._tables[name].conversions

        def report_loss(column: str, finding: ValueFinding) -> None:
            if finding.severity == "loss":
                self._add_caveat(finding.kind, f"{name}.{column}", f"the source has {finding.problem}", finding.remedy)

        async with contextlib.aclosing(rows.read_source(selection)) as batches:
            async for given in batches:
                batch = convert_batch(given, conversions, report_loss) if conversions else given
                if conversions and batch.rejected:
                    raise Permanent(f"table {name}: {batch.rejected[0].reason}; correct it in the source", code="value")

                for field in batch.schema.fields:
                    stored_column = stored.get(sink.fold_case(field.name))
                    change = stored_column and choose_value_change(source, sink, field, stored_column)
                    if change and change.changes(list_values(batch, field.name)):
                        report_loss(field.name, change.finding)
                yield batch

    def _add_caveat(self, kind: str, subject: str, message: str, remedy: str = "") -> None:
        finding = Finding("loss", kind, subject, message, remedy)
        self.caveats[finding.name] = finding


def _is_reversible(conversion: Conversion, given: Field) -> bool:
    """Check that a key of the sink tells that of the source. Otherwise the table can only be compared whole."""
    return not given.inferred and {given.type.kind, parse_type(conversion.target).kind} == {"text", "binary"}


def _spell_source_key(key: Record, fields: Mapping[str, Field], conversions: Mapping[str, Conversion]) -> Record:
    """Return a key as the source and its log have it. Text is compared as the type that it has in the sink."""
    spelled = dict(key)
    for name, value in key.items():
        kind = fields[name].type
        if value is None or (name in conversions and not _is_reversible(conversions[name], fields[name])):
            continue

        if name in conversions and kind.kind == "binary":
            spelled[name] = to_json_value(str(value).encode().ljust(conversions[name].padded_length, b"\0"))
        elif name in conversions:
            spelled[name] = convert_value(value, Type("binary")).decode(errors="replace")
        elif kind.kind == "text":
            is_short_uuid = kind.length == UUID_DIGITS and len(str(value)) > UUID_DIGITS
            spelled[name] = str(value).replace("-", "") if is_short_uuid else str(value)
    return spelled


def report_difference(table: str, result: ComparisonResult) -> Finding:
    """Describe a table that is not equal."""
    if result.missing_columns:
        return Finding(
            "obstacle",
            "rows",
            table,
            f"the sink has no column {', '.join(result.missing_columns)}",
            "give the migration up with --give-up, and begin again",
        )
    counts = ", ".join(f"{count:,} {kind}" for kind, count in result.counts.items())
    examples = "; ".join(map(_describe_row, result.differences[:SHOWN_ROWS]))
    return Finding("obstacle", "rows", table, f"the rows differ ({counts}), such as {examples}", RELOAD_REMEDY)


def _describe_row(row: RowDifference) -> str:
    key = ", ".join(f"{name} = {format_json(value)}" for name, value in row.key.items())
    return f"{key:.120}" + (f" in {', '.join(row.columns)}" if row.columns else "")
