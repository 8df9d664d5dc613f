"""The tables in which the sink keeps its state, alongside the user's tables in the same database.

So records and position are stored in one transaction, and each record exactly once. `target` is the option `table`.

    _collect_targets     (task, target): the newest run that opened it, and the run published last
    _collect_positions   (task, target, run, shard): the position, how many records are stored, the highest value of
                         the field that becomes the task's cursor, and whether the records are in the user's tables
                         (HELD, SHOWN). A position of NULL means that the records were discarded, because a newer run
                         was published first
    _collect_tables      (task, target, run, name): a table that the run fills, and the table that holds its records
                         until they are published; "": the run writes into the user's table itself
    _collect_counts      (task, target, name): how many rows a table must at least have; see `plugins.sql.verify`
    _collect_identities  (task, target): the identity of the task, which tells it from others with the same name

Fencing. Once a newer run of a task has opened a target, older runs that still execute somewhere cannot commit.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node.plugin import CollectError, Permanent, Position, SinkContext
from plugins.positions import encode_position
from plugins.runs import rank_run
from plugins.sql.database import VALUE, Database, Row

TARGETS, POSITIONS, TABLES = "_collect_targets", "_collect_positions", "_collect_tables"
COUNTS, IDENTITIES = "_collect_counts", "_collect_identities"
_COLUMNS = {
    TARGETS: "task {name}, target {name}, generation {integer}, run {name}, published_generation {integer}, "
    "published {name}, PRIMARY KEY (task, target)",
    POSITIONS: "task {name}, target {name}, run {name}, shard {name}, position {text}, records {integer}, "
    "high {text}, published {integer}, PRIMARY KEY (task, target, run, shard)",
    TABLES: "task {name}, target {name}, run {name}, name {name}, staging {name}, "
    "PRIMARY KEY (task, target, run, name)",
    COUNTS: "task {name}, target {name}, name {name}, min_rows {integer}, PRIMARY KEY (task, target, name)",
    IDENTITIES: "task {name}, target {name}, identity {text}, PRIMARY KEY (task, target)",
}
SHARD = "_collect_shard"
"""The column of a staging table that names the shard of each row."""
HELD, MOVING, SHOWN = range(3)
"""Where the records of a shard are: in a staging table, on their way, or in the user's table."""
TRIES = 5
"""Attempts to create the tables."""
PORTION = 500
"""Shards that one statement names."""


class Stored(NamedTuple):
    """What a shard has stored. `position` None: nothing yet."""

    position: Position = None
    records: int = 0
    high: Any = None


class State:
    """The state of one task at one target. Its methods need a transaction, except `prepare`."""

    def __init__(self, db: Database, schema: str | None, task: str, target: str) -> None:
        self._db = db
        self._own = {"task": task, "target": target}
        self.places = {name: db.quoted(*filter(None, [schema, name])) for name in _COLUMNS}

    async def prepare(self) -> None:
        """Create the tables if they are missing. Other shards may do so at the same moment."""
        for last in (*[False] * TRIES, True):
            try:
                await self._db.rows(f"SELECT 1 FROM {self.places[IDENTITIES]} LIMIT 0")
            except Permanent as error:
                if error.code != "source-missing" or last:
                    raise
            else:
                return
            with contextlib.suppress(CollectError):
                await self._create()

    async def _create(self) -> None:
        for name, columns in _COLUMNS.items():
            kinds = {kind: self._db.types[kind] for kind in ("name", "text", "integer")}
            await self._db.define(f"CREATE TABLE IF NOT EXISTS {self.places[name]} ({columns.format(**kinds)})")

    async def open(self, context: SinkContext) -> tuple[int, str] | None:
        """Claim the target for this run. Returns the run published last. Raises Permanent if a newer run has it."""
        await self.put(TARGETS, {}, "task", "target")  # so that there is a row to lock
        [row] = await self.rows(TARGETS, "generation, run, published_generation, published", self._db.lock)
        if row[1] is not None and rank_run(*row[:2]) > rank_run(context.generation, context.run):
            raise _superseded(context.run, row[1])
        await self.put(TARGETS, {"generation": context.generation, "run": context.run}, "task", "target")
        return None if row[3] is None else (row[2], row[3])

    async def claim(self, name: str) -> None:
        """Raises Permanent if another task fills the table. Without a key, their rows could not be told apart."""
        task = self._own["task"]
        if other := await self.find_other_writer(name):
            raise Permanent(
                f"table {name!r} of {self._db.where} belongs to task {other}, so task {task} cannot write there; "
                "choose another table, or use mode upsert with a key",
                code="table-taken",
            )

    async def find_other_writer(self, name: str) -> str:
        """Return another task that fills the table, or "" if there is none."""
        rows = await self._db.rows(
            f"SELECT task FROM {self.places[TABLES]} WHERE name = {VALUE} AND task <> {VALUE} LIMIT 1",
            name,
            self._own["task"],
        )
        return rows[0][0] if rows else ""

    async def fence(self, context: SinkContext) -> None:
        """Raises Permanent if a newer run has opened the target. None can do so before this transaction ends."""
        rows = await self.rows(TARGETS, "generation, run", self._db.share)
        if rows and rank_run(*rows[0]) > rank_run(context.generation, context.run):
            raise _superseded(context.run, rows[0][1])

    async def published(self) -> tuple[int, str] | None:
        """Generation and name of the run that was published last."""
        rows = await self.rows(TARGETS, "published_generation, published", self._db.lock)
        return (rows[0][0], rows[0][1]) if rows and rows[0][1] is not None else None

    async def stored(self, run: str, shard: str) -> Stored | None:
        """None: the shard was never opened."""
        rows = await self.rows(POSITIONS, "position, records, high", self._db.lock, run=run, shard=shard)
        if not rows:
            return None
        position, records, high = rows[0]
        return (
            Stored() if position is None else Stored(msgspec.json.decode(position), records, msgspec.json.decode(high))
        )

    async def store(self, run: str, shard: str, stored: Stored, place: int) -> None:
        row = {
            "run": run,
            "shard": shard,
            "position": encode_position(stored.position),
            "records": stored.records,
            "high": encode_position(stored.high),
            "published": place,
        }
        await self.put(POSITIONS, row, "task", "target", "run", "shard")

    async def rows(self, table: str, columns: str, lock: str = "", **where: Any) -> Sequence[Row]:
        """Rows of a state table that belong to this task and target."""
        text, values = self.where(**where)
        return await self._db.rows(f"SELECT {columns} FROM {self.places[table]} WHERE {text}{lock}", *values)

    async def put(self, table: str, row: dict[str, Any], *key: str) -> None:
        """Insert a row, or change the row with the same key."""
        row = {**self._own, **row}
        marks = ", ".join([VALUE] * len(row))
        await self._db.run(
            f"INSERT INTO {self.places[table]} ({', '.join(row)}) VALUES ({marks}) "
            f"{self._db.on_conflict(list(row), key)}",
            *row.values(),
        )

    async def change(self, table: str, action: str, **where: Any) -> None:
        """`action`: a statement that ends in a condition, with {table} for the table."""
        text, values = self.where(**where)
        await self._db.run(f"{action.format(table=self.places[table])} AND {text}", *values)

    async def move(self, run: str, shards: Sequence[str], before: int, after: int) -> None:
        """Record that the records of some shards have moved to another place."""
        for start in range(0, len(shards), PORTION):
            some = shards[start : start + PORTION]
            text, values = self.where(run=run, published=before)
            marks = ", ".join([VALUE] * len(some))
            await self._db.run(
                f"UPDATE {self.places[POSITIONS]} SET published = {after} WHERE {text} AND shard IN ({marks})",
                *values,
                *some,
            )

    async def note_deleted(self, name: str, rows: int) -> None:
        """Record that the sink deleted up to this many rows of a table, so that no task takes them for lost."""
        await self._db.run(
            f"UPDATE {self.places[COUNTS]} SET min_rows = min_rows - {rows:d} WHERE name = {VALUE}", name
        )

    def where(self, **fields: Any) -> tuple[str, list[Any]]:
        """A condition on columns that have these values."""
        fields = {**self._own, **fields}
        return " AND ".join(f"{name} = {VALUE}" for name in fields), [*fields.values()]


def _superseded(run: str, by: str) -> Permanent:
    return Permanent(f"run {run} was superseded by run {by}", code="superseded")
