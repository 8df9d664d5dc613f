"""The stage that keeps an append from getting rows again, which a source has lost for a while.

A replica that falls behind and catches up does that, and so does a table that is read while it is rebuilt. The source
takes such rows for late ones. It cannot remember them instead, because a new row may get the key and the cursor value
of a deleted one. So only the copy can tell them apart.
"""

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node._plugin.outcomes import RESTORED_SOURCE
from collect_node.plugin import Batch, Comparable, Stream
from node.execution.pipeline.future_times import list_field_values
from node.execution.pipeline.provenance import find_readable_sink
from node.execution.pipeline.stage import ReadRowBatch, Stage
from node.execution.pipeline.traced_transforms import take_records
from node.spec import streams
from plugins.catalog.capabilities import require_capability
from plugins.shared.tables.scopes import add_scope_to_key


class RepeatedRowsStage(Stage):
    """The stage that leaves out the rows up to the cursor that the copy has. It stops the table if it cannot tell."""

    _key: Sequence[str] = ()
    """The primary key of the source, as the sinks get it."""

    async def read(self, read_next: ReadRowBatch) -> Batch:
        batch = await read_next()
        info = self.plugins.info
        assert info.job.since is not None
        if self._find_copy() is None and self._list_old_rows(batch, info.job.since.field):
            self._report_doubt("the run cannot look them up in the copy")

        key, _ = streams.trace_source_key(Stream(name=batch.stream, schema=batch.schema), info.bind_transforms())
        self._key = add_scope_to_key(key, info.scope.column) if info.scope else key
        return batch

    async def apply(self, batch: Batch) -> Batch:
        repeated = await self._find_repeated_rows(batch)
        if not repeated:
            return batch

        # Without a key, a new row may equal an old one. With several sinks, one may have the row from this very run.
        if not self._key or len(self.plugins.info.spec.sink) > 1:
            self._report_doubt("the copy has equal rows")
            return batch

        if self.progress.is_first_pass:
            self.progress.count_written_records(skipped=len(repeated))
        kept = [index for index in range(len(batch.records)) if index not in repeated]
        return replace(batch, records=take_records(batch.records, kept), origins=None)

    def _find_copy(self) -> int | None:
        """Return the index of a sink in which rows can be looked up with their cursor values, if there is one."""
        info = self.plugins.info
        return find_readable_sink(info) if info.trace_cursor_field() else None

    def _list_old_rows(self, batch: Batch, field: str) -> list[int]:
        """List the indexes of the rows that are not above the cursor."""
        is_new = ordering.build_cursor_filter(self.plugins.info.job.cursor)
        return [index for index, value in enumerate(list_field_values(batch, field)) if not is_new(value)]

    async def _find_repeated_rows(self, batch: Batch) -> set[int]:
        from node.execution.row_comparison.matching import match_rows  # it imports pyarrow

        info = self.plugins.info
        index = self._find_copy()
        field = info.trace_cursor_field()
        if index is None or not (old := self._list_old_rows(batch, field)):
            return set()

        async with self.plugins.open_sink(index) as sink:
            matches = await match_rows(
                replace(batch, records=take_records(batch.records, old)),
                require_capability(sink, Comparable),
                replace(info.build_copy_context(index), key=self._key),
                version_field=field,
                ignored=streams.list_run_fields(info.stream, info.bind_transforms()),
            )
        return set(itertools.compress(old, (match == "same" for match in matches)))

    def _report_doubt(self, reason: str) -> None:
        info = self.plugins.info
        problem = (
            "the source seems to be restored from a backup, or to be a replica that is behind: it went back, and has "
            f"got rows up to the cursor that may be stored twice, because {reason}"
        )
        remedy = ("save the rows that only the copy has. To take those of the source, ", info.suggest_reload())
        self.plugins.notices.report(replace(RESTORED_SOURCE, table=info.stream_name).attach(problem, remedy))
