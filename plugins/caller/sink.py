"""Keeps Arrow tables in a folder until they are sent to the caller of `collect_node.read`.

A commit writes its tables as numbered files, and then replaces the `Outbox`, which counts them. Shards must run one at
a time. The columns get the types that they would have in a Parquet file, and evolve in the same way.

An Arrow stream has one schema. If later rows cannot change it, the tables are sent at once, and the file `SENDING`
exists. The sink then waits while the caller is behind. Otherwise the tables stay on disk until the run has ended.
"""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from collect_node._data import types
from collect_node._plugin.evolution import SchemaEvolution
from collect_node._plugin.options import about
from collect_node._plugin.tables import check_type_names
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Field,
    PluginOptions,
    Position,
    PositionMoved,
    RecordError,
    RecordsRefused,
    Sink,
    SinkContext,
)
from plugins.files.formats import parquet_columns

if TYPE_CHECKING:
    import pyarrow as pa

SENDING = "sending"
COMMIT_BYTES = 8 << 20
COMMIT_TABLES = 64
MAX_WAITING_COMMITS = 2
POLL_INTERVAL = 0.01
"""Seconds between two looks into the folder."""


class Outbox(msgspec.Struct):
    """What the sink has committed.

    Attributes:
        parts: The number of files. The sender deletes each when it has sent it.
        columns: See `parquet_columns.format_columns`.
        may_change: The type of a column depends on its values.
        positions: Run and shard -> its position.

    """

    parts: int = 0
    columns: list[str] = []
    may_change: bool = False
    positions: dict[str, Any] = {}


def read_outbox(folder: Path) -> Outbox:
    """Return the last commit."""
    try:
        return msgspec.json.decode((folder / "outbox.json").read_bytes(), type=Outbox)
    except FileNotFoundError:
        return Outbox()


def encode_part(path: Path | None, columns: list[str]) -> tuple[memoryview, int]:
    """Return a part with these columns as an Arrow IPC stream, and its rows. Without a path it has none.

    Raises ValueError if the part has other columns or wider types.
    """
    import pyarrow as pa

    from collect_node._data import arrow
    from plugins.files.formats.parquet_tables import conform_table

    wanted = parquet_columns.parse_columns(columns).schema
    schema = arrow.to_arrow_schema(wanted)
    if path is None:
        return arrow.serialize_table(pa.Table.from_batches([], schema)), 0
    data = path.read_bytes()
    table = pa.ipc.open_stream(data).read_all()
    if table.schema.equals(schema):
        return memoryview(data), table.num_rows

    known = wanted.index_fields()
    for field in arrow.from_arrow_schema(table.schema).fields:
        if field.name not in known:
            raise ValueError(f"the column {field.name!r} has appeared during the read")
        column = known[field.name].type
        if column != field.type and types.widen_type(column, field.type) == field.type:
            raise ValueError(f"the column {field.name!r} has changed from {column} to {field.type} during the read")
    return arrow.serialize_table(conform_table(table, schema)), table.num_rows


class CallerSinkOptions(PluginOptions, kw_only=True):
    folder: Annotated[str, about("The folder for the tables.", "/tmp/rows")] = ""  # noqa: S108 -- an example
    types: Annotated[dict[str, str], about("The types of columns.", {"price": "decimal(12,2)"})] = {}

    def __post_init__(self) -> None:
        check_type_names(self.types)


class CallerSink(Sink[CallerSinkOptions]):
    """The Arrow stream that `collect_node.read` returns."""

    defining_options = frozenset({"folder", "types"})
    typed = True
    separates_streams = True

    async def open(self, context: SinkContext) -> Checkpoint:
        from plugins.files.formats.parquet_tables import check_special_value

        self._folder = Path(self.options.folder)
        self._shard = f"{context.run} {context.shard}"
        self._tables: list[pa.Table] = []
        outbox = read_outbox(self._folder)
        self._may_change = outbox.may_change
        stored, self._large_integers = parquet_columns.parse_columns(outbox.columns)
        self._evolution = SchemaEvolution(
            self.context,
            stored,
            choose_field=lambda field: parquet_columns.choose_field(field, self._large_integers),
            on_special=check_special_value,
            overrides={name: types.parse_type(text) for name, text in self.options.types.items()},
        )
        return Checkpoint(outbox.positions.get(self._shard))

    async def write(self, batch: Batch) -> None:
        from plugins.files.formats.parquet_tables import convert_to_table, find_large_integers

        table = convert_to_table(batch, self._evolution, self.options.types)
        columns = self._evolution.schema.fields
        if batch.records and not columns:
            reason = "it has no fields, and an Arrow table needs a column"
            raise RecordsRefused([RecordError(record, reason, code="column") for record in batch.records])
        self._large_integers = self._large_integers.union(find_large_integers(table))

        settled = {field.name for field in batch.schema.fields if _has_fixed_type(field)}.union(self.options.types)
        if any(column.name not in settled for column in columns):
            self._may_change = True
        if batch.records:
            self._tables.append(table)

    @property
    def needs_commit(self) -> bool:
        return len(self._tables) >= COMMIT_TABLES or sum(table.nbytes for table in self._tables) >= COMMIT_BYTES

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        outbox = read_outbox(self._folder)
        tables = self._tables
        self._tables = []
        position = outbox.positions.get(self._shard)
        if position != msgspec.json.decode(msgspec.json.encode(expected)):
            raise PositionMoved(position)

        oldest = self._folder / str(outbox.parts - MAX_WAITING_COMMITS)
        while oldest.exists() and (self._folder / SENDING).exists():
            await asyncio.sleep(POLL_INTERVAL)

        if tables:
            await asyncio.to_thread(self._write_part, tables, outbox.parts)
            outbox.parts += 1
        if columns := self._evolution.schema.fields:
            outbox.columns = parquet_columns.format_columns(columns, self._large_integers)
        outbox.may_change |= self._may_change
        outbox.positions[self._shard] = to.position
        (self._folder / "outbox.new").write_bytes(msgspec.json.encode(outbox))
        (self._folder / "outbox.new").replace(self._folder / "outbox.json")

    def _write_part(self, tables: "list[pa.Table]", number: int) -> None:
        import pyarrow as pa

        from collect_node._data import arrow
        from plugins.files.formats.parquet_tables import conform_table

        schema = arrow.to_arrow_schema(self._evolution.schema)
        with pa.ipc.new_stream(str(self._folder / str(number)), schema) as writer:
            for table in tables:
                writer.write_table(conform_table(table, schema))


def _has_fixed_type(field: Field) -> bool:
    """Check whether the type of a column does not depend on its values."""
    return not (field.inferred or field.type == types.NULL or parquet_columns.has_unsized_decimal(field.type))
