"""Fills the new columns of a source in the rows that an incremental task has copied before.

The job that plans does it, before the run reads its new rows. `checks.new_columns` has decided which columns wait for
it. Only empty values of rows that the copy has are written. So a row that somebody has deleted stays deleted, other
edits stay too, and a job that is repeated writes only what is still missing.
"""

import contextlib
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node._data.values import to_json_value
from collect_node._plugin.copies import Repair, RowSelection, StoredCopy, digest_rows
from collect_node._plugin.data import list_batch_fields
from collect_node._plugin.notices import as_note
from collect_node.plugin import Batch, Permanent, Record, Repairable, Retryable, Schema, Sink, Source
from collect_node.plurals import abbreviate_names, format_count
from node.execution.checks.new_columns import NewColumns, report_unfilled_columns
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.earlier_rows import EarlierRows, read_stored_rows
from node.spec import streams
from plugins.catalog.capabilities import require_capability

MAX_FILLED_ROWS = 1_000_000
"""A copy with more rows is not filled, because that would hold up the run, and all its other tables."""
MAX_CONFLICTS = 5
"""How often some rows are read again because somebody else has changed them in the copy meanwhile."""


async def fill_new_columns(plugins: JobPlugins, source: Source, sinks: Sequence[Sink], columns: NewColumns) -> None:
    """Fill the columns in each sink that upserts, or report a gap. The sinks must have been verified."""
    info = plugins.info
    steps = info.bind_transforms()
    described = await source.describe_stream(info.stream_name)
    old = (field for field in described.schema.fields if field.name not in columns.names)
    settled = {streams.trace_key_field(described.name, field.name, field.type, steps) for field in old}
    settled.update(streams.list_run_fields(info.stream, steps))

    for index, sink in enumerate(sinks):
        if info.spec.sink[index].get("mode") == "upsert":
            filler = _ColumnFiller(plugins, index, require_capability(sink, Repairable), settled)
            if obstacle := await filler.fill_rows():
                report_unfilled_columns(info, plugins.notices, columns, obstacle)


class _ColumnFiller:
    """Fills one sink. `settled`: the fields that are not new, under their names after the transforms."""

    def __init__(self, plugins: JobPlugins, index: int, sink: Repairable, settled: set[str]) -> None:
        self._plugins = plugins
        self._sink = sink
        self._copy = plugins.info.build_copy_context(index)
        self._settled = settled
        self._filled_fields: set[str] = set()
        self._filled_rows = 0

    async def fill_rows(self) -> str:
        """Fill all rows, and return "". Otherwise return why that is not possible."""
        described = await self._sink.describe_copy(self._copy)
        if described.repair_obstacle or not described.seeks:
            return "the sink cannot update single rows"
        if (await self._sink.count_copy(replace(self._copy, count_limit=MAX_FILLED_ROWS + 1)) or 0) > MAX_FILLED_ROWS:
            return f"the copy has more than {MAX_FILLED_ROWS:,} rows"

        since = self._plugins.build_request().since
        assert since is not None
        rows = EarlierRows(self._plugins)
        from_start = replace(since, value=since.start, inclusive=True, has_lag=True)
        try:
            async with contextlib.aclosing(rows.read_batches(from_start)) as batches:
                async for batch in batches:
                    await self._fill_batch(await rows.transform_batch(batch))
        except Permanent as error:
            if error.code != "not-repairable":
                raise
            return "the sink refuses one of their values"

        if self._filled_rows:
            names = abbreviate_names(sorted(self._filled_fields))
            text = f"new columns were filled in {format_count(self._filled_rows, 'earlier row')}: {names}"
            self._plugins.notices.report(as_note(text))
        return ""

    async def _fill_batch(self, batch: Batch) -> None:
        new = [name for name in list_batch_fields(batch) if name not in self._settled and name not in self._copy.key]
        records = [record for record in batch.records if any(record.get(name) is not None for name in new)]
        if not records:
            return

        given = replace(batch, records=records)
        selection = RowSelection(keys=[[to_json_value(row.get(name)) for name in self._copy.key] for row in records])
        described = await self._sink.describe_copy(self._copy)
        for _ in range(MAX_CONFLICTS):
            stored = await read_stored_rows(self._sink, self._copy, selection)
            rows = self._complete_rows(given, stored, described, new)
            repair = Repair(rows=rows, deleted=[], selection=selection, digest=digest_rows(stored))
            if not rows.records or await self._sink.repair_copy(self._copy, repair):
                self._filled_rows += len(rows.records)
                return
        raise Retryable("rows of the copy keep changing while their new columns are filled", code="conflict")

    def _complete_rows(self, given: Batch, stored: Sequence[Batch], copy: StoredCopy, new: Sequence[str]) -> Batch:
        """Return the stored rows that lack a value of a `new` field, with that value from the `given` rows."""
        from node.execution.row_comparison.layout import RowLayout  # it imports pyarrow

        layout = RowLayout(given, copy, self._copy.key, ())

        def spell_keys(batch: Batch, *, is_source: bool) -> list[bytes]:
            return list(layout.spell_keys(layout.convert_batch(batch, is_source=is_source)).to_pylist())

        # The copy may spell a name in another case, and may have columns of the user's, which are not written.
        fold = str.lower if copy.ignores_case else str
        names = {fold(name): name for name in list_batch_fields(given)}
        sources = dict(zip(spell_keys(given, is_source=True), given.records, strict=True))
        fields = given.schema.index_fields()
        records: list[Record] = []
        for batch in stored:
            kept = {field.name: names[fold(field.name)] for field in batch.schema.fields if fold(field.name) in names}
            fields |= {
                name: replace(field, name=name)
                for field in batch.schema.fields
                if (name := kept.get(field.name)) and name in self._settled
            }
            for key, row in zip(spell_keys(batch, is_source=False), batch.records, strict=True):
                record = {names[fold(name)]: value for name, value in row.items() if fold(name) in names}
                source = sources.get(key, {})
                values = {
                    name: source[name] for name in new if record.get(name) is None and source.get(name) is not None
                }
                if values:
                    records.append(record | values)
                    self._filled_fields.update(values)
        return Batch(given.stream, records, None, None, schema=Schema(tuple(fields.values()), tuple(self._copy.key)))
