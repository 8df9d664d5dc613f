"""A working sink to start from. To write to your own system, change `SinkOptions` and the statements.

It stores the rows and the position of their shard in one transaction. So each row is stored once, even if a node
dies. If your system has no transactions, subclass `AppendSink` instead, and keep only `write`.

The methods may block, because the node calls them in a thread. All methods of one instance share that thread, as
`sqlite3` requires.

To support more, add a capability to the base classes: `Comparable` for `collect diff`, `Erasable` for erasure and
retention, or `Verifiable` to notice lost rows. See "Capabilities" in the guide.
"""

import json
import sqlite3
from typing import Annotated

from collect_node.plugin import (
    Batch,
    Checkpoint,
    PluginContext,
    PluginOptions,
    Position,
    PositionMoved,
    Record,
    RunSummary,
    Sink,
    SinkContext,
    about,
    to_json,
)

TABLES = """
CREATE TABLE IF NOT EXISTS positions (task, run, shard, position, PRIMARY KEY (task, run, shard));
CREATE TABLE IF NOT EXISTS written (task, run, shard, generation, published, record);
CREATE VIEW IF NOT EXISTS records AS SELECT record FROM written WHERE published;
"""


class SinkOptions(PluginOptions, kw_only=True):
    """The keys of `[sink]` next to `plugin`."""

    path: Annotated[str, about("The SQLite file, below a root. Its view `records` has the rows.", "out/starter.db")]


class StarterSink(Sink[SinkOptions]):
    """Rows as JSON in an SQLite file. Stores each row exactly once."""

    modes = frozenset({"append", "replace"})

    @staticmethod
    def list_paths(options: SinkOptions) -> tuple[str, ...]:
        """List the files that it writes. The node checks them at submit."""
        return (options.path,)

    def initialize(self, context: PluginContext) -> None:
        """Open connections here. `context` has the options and what the node provides."""
        super().initialize(context)
        file = context.roots.resolve(self.options.path)
        file.parent.mkdir(parents=True, exist_ok=True)
        self._db = sqlite3.connect(file, isolation_level=None, timeout=60)
        self._db.executescript(TABLES)
        self._records: list[Record] = []

    def open(self, context: SinkContext) -> Checkpoint:
        """Return how far this shard has been stored."""
        self._shard = (context.task, context.run, context.shard)
        self._generation = context.generation
        return Checkpoint(self._read_position())

    def write(self, batch: Batch) -> None:
        """Keep the rows for the next commit. To refuse one, raise `RecordError` before you take any."""
        self._records += batch.records

    def commit(self, expected: Position, to: Checkpoint) -> None:
        """Store the rows, unless another node has worked on the same shard. Its rows then win."""
        records = self._records
        self._records = []
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            if (position := self._read_position()) != expected:
                raise PositionMoved(position)
            rows = [(*self._shard, self._generation, to_json(record).decode()) for record in records]
            self._db.executemany("INSERT INTO written VALUES (?, ?, ?, ?, 0, ?)", rows)
            self._db.execute("REPLACE INTO positions VALUES (?, ?, ?, ?)", (*self._shard, json.dumps(to.position)))

    def publish(self, run: RunSummary) -> None:
        """Make the rows of a run visible at once. They replace older ones if the run or a changed task says so.

        It may be called again, on any node.
        """
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            if run.replaces and not run.complete:
                return
            if run.complete:
                old = "DELETE FROM written WHERE task = ? AND (generation < ? OR (? AND run < ?))"
                self._db.execute(old, (run.task, run.generation, run.replaces, run.run))
            shards = [(run.task, run.run, shard) for shard in run.shards]
            self._db.executemany("UPDATE written SET published = 1 WHERE (task, run, shard) = (?, ?, ?)", shards)

    def shutdown(self) -> None:
        """Close connections here. It may be called twice."""
        self._db.close()

    def _read_position(self) -> Position:
        query = "SELECT position FROM positions WHERE (task, run, shard) = (?, ?, ?)"
        row = self._db.execute(query, self._shard).fetchone()
        return None if row is None else json.loads(row[0])
