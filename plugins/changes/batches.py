"""Collects the records of one window of the log into batches, and gives these their positions."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._data.types import INT64, TEXT
from collect_node._plugin.changes import CHANGE, CHANGED_AT, SEQUENCE, TABLE, ChangePosition, ChangeStep
from collect_node.plugin import Batch, CollectContext, Columns, Field, Record, Rejected, Schema, Type
from plugins.changes.log import LogSource, TablePage

_CHANGE_FIELDS = (Field(CHANGE, TEXT), Field(CHANGED_AT, Type("timestamp")))
_HISTORY_FIELDS = (Field(TABLE, TEXT), Field(SEQUENCE, INT64))


class WindowBatches:
    """Builds the batches of one attempt, window by window. It keeps `position.sequence`."""

    def __init__(self, source: LogSource[Any], context: CollectContext, position: ChangePosition) -> None:
        self._source = source
        self._task = context.changes
        self._position = position
        self._emitted = context.resume

        self.batches: list[Batch] = []
        """The row batches of this window, without their positions."""
        self.changed_at = time.monotonic()
        """When the last batch was added."""
        self.old_rows_remedies: dict[str, str] = {}
        """`TableInfo.old_rows_remedy` of each table in the catalogue."""
        self._open: dict[tuple[str, str], Batch] = {}
        """(table, load) -> the batch that takes its next change."""
        self._schemas: dict[str, tuple[Schema, Schema]] = {}
        """Table -> its latest schema, and that of its records."""

        # A queue may have records from after the position. Starting at the time in microseconds skips their numbers.
        now = int(source.context.clock() * 1e6)
        self._parts = now
        self._is_numbered = not self._task.mirrors
        position.sequence = max(position.sequence, now) if self._is_numbered else 0

    def add_change(self, table: str, load: str, record: Record | Rejected, schema: Schema) -> None:
        """Add a change to the open batch of a table. `load`: "" for the visible copy, and for a history."""
        batch = self._open.get((table, load))
        if batch is None or self._schemas[table][0] is not schema or self._is_out_of_order(batch):
            batch = self.add_batch(table, load, [], schema)
            self._open[table, load] = batch

        if isinstance(record, Rejected):
            batch.rejected = [*batch.rejected, record]
        elif self._is_numbered:
            batch.records.append(self._number_record(batch.stream, record))  # type: ignore[attr-defined]  # a list
        else:  # a sink may change the records that it gets
            batch.records.append({**record} if load else record)  # type: ignore[attr-defined]  # it is a list

    def _is_out_of_order(self, batch: Batch) -> bool:
        """Check whether a change must not join this batch, because a history keeps the order across tables."""
        return not self._task.mirrors and self._task.interleaves_tables and batch is not self.batches[-1]

    def add_batch(self, table: str, load: str, records: Sequence[Record], schema: Schema, action: Any = "") -> Batch:
        """Add a batch to the window. Later changes of its table need a new one."""
        if table not in self._schemas or self._schemas[table][0] is not schema:
            self._schemas[table] = (
                schema,
                build_record_schema(schema, mirrors=self._task.mirrors, is_numbered=self._is_numbered),
            )
            self._open = {key: batch for key, batch in self._open.items() if key[0] != table}
        self._open.pop((table, load), None)

        step = ChangeStep(action=action, load=load, refreshes=bool(load) and self._position.tables[table].refreshes)

        # A transform, a key of the task's own or an event needs the old rows, and the key that the source uses.
        if self._task.needs_old_rows:
            step = replace(step, key=schema.key, old_rows_remedy=self.old_rows_remedies.get(table, ""))
        if self._task.publishes:
            step = replace(step, origin=self._source.locate_table(table))

        label = self._source.options.stream or table
        if self._is_numbered:
            records = self._number_rows(label, records)
        batch = Batch(label, records, None, None, schema=self._schemas[table][1], change=step)
        self.batches.append(batch)
        self.changed_at = time.monotonic()
        return batch

    def add_action(self, table: str, action: str, load: str) -> None:
        schema = Schema()
        if self._task.mirrors:
            self.add_batch(table, load, [], schema, action)
        else:
            self.add_batch(table, "", [{CHANGE: "truncate" if action == "truncate" else "reload"}], schema)

    def add_page(self, table: str, page: TablePage) -> None:
        records: Sequence[Record]
        if isinstance(page.records, Columns):
            import pyarrow as pa

            records = Columns(page.records.table.append_column(CHANGE, pa.repeat("read", len(page.records))))
        else:
            records = [{**record, CHANGE: "read"} for record in page.records]
        state = self._position.tables[table]
        state.records += len(records)
        load = state.load if self._task.mirrors else ""
        batch = self.add_batch(table, load, records, page.schema)
        batch.change = replace(batch.change or ChangeStep(), is_page=True)
        batch.bytes = page.bytes
        batch.rejected = page.rejected

    def _number_record(self, label: str, record: Record) -> Record:
        self._position.sequence += 1
        return {**record, TABLE: label, SEQUENCE: self._position.sequence}

    def _number_rows(self, label: str, records: Sequence[Record]) -> Sequence[Record]:
        if not isinstance(records, Columns):
            return [self._number_record(label, record) for record in records]
        import pyarrow as pa

        first = self._position.sequence + 1
        self._position.sequence = self._position.sequence + len(records)
        table = records.table.append_column(TABLE, pa.repeat(label, len(records)))
        return Columns(table.append_column(SEQUENCE, pa.array(range(first, first + len(records)), pa.int64())))

    def take_batches(self) -> Iterator[Batch]:
        """End the window, and yield its batches with their positions."""
        batches = self.batches
        self.batches = []
        self._open = {}
        while batches:
            self._parts += 1
            yield self._chain_batch(batches.pop(0), {"part": self._parts, "after": self._position.step})

    def build_checkpoint(self) -> Batch:
        """Return the batch without records that ends at the present position."""
        dropped = (name for name, state in self._position.tables.items() if state.status == "dropped")
        step = ChangeStep(continues=False, dropped=tuple(self._source.options.stream or name for name in dropped))
        return self._chain_batch(Batch("", [], None, None, change=step), msgspec.to_builtins(self._position))

    def _chain_batch(self, batch: Batch, end: Any) -> Batch:
        batch.start = self._emitted
        batch.end = end
        self._emitted = end
        return batch


def build_record_schema(table: Schema, *, mirrors: bool, is_numbered: bool = False) -> Schema:
    """Return the schema of a table's records. A delete has only the key, and a marker in a history not even that."""
    fields = [replace(field, nullable=not (mirrors and field.name in table.key)) for field in table.fields]
    fields += _CHANGE_FIELDS
    if is_numbered:
        fields += _HISTORY_FIELDS
    return Schema(tuple(fields), table.key if mirrors else ())
