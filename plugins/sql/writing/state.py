"""The tables in which the sink keeps its state, in the same database as the user's tables; see `state_place`.

So records and position are stored in one transaction, and each record exactly once. The column `target` holds the
*sink table*: the option `table`, which may be a pattern for several tables. It has nothing to do with `[targets]`.

    _collect_targets     (task, target): the newest run that opened it, the run published last, and the state format
    _collect_positions   (task, target, run, shard): the position, how many records are stored, the highest value of
                         the field that becomes the task's cursor, and whether the records are in the user's tables
                         (STAGED, PUBLISHED). A position of NULL means that the records were discarded, because a newer
                         run was published first. The row of `BOOKMARKS_KEY` has the bookmarks of the task instead
    _collect_tables      (task, target, run, name): a table that the run fills, and the table that holds its records
                         until they are published; "": the run writes into the user's table itself
    _collect_counts      (task, target, name): how many rows a table must at least have; see `verify`
    _collect_identities  (task, target): the identity of the task, which tells it from others with the same name; or
                         the whole state of a small task; or the receipts of a submission; or the first receipt of a
                         table; see `table_states`

The steps of a large run store these rows one by one, and a group stores them all at once. Both get each kind of row
from the same function, `build_*_row`.

Fencing. Once a newer run of a task has opened a sink table, older runs that still execute somewhere cannot commit.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from collect_node._plugin.bookmarks import advance_bookmarks
from collect_node._plugin.context import NO_SCOPE, Scope
from collect_node._plugin.runs import (
    encode_position,
    require_current_run,
)
from collect_node._plugin.state_format import STATE_FORMAT, require_state_format
from collect_node._plugin.tables import MAX_LISTED_WRITERS, STREAM_PLACEHOLDER
from collect_node.grouping import chunk_by_count
from collect_node.plugin import Checkpoint, CollectError, Permanent, RunSummary, SinkContext, SinkHistory
from plugins.shared.tables.row_marks import RowMark, encode_marks
from plugins.sql.database import (
    PLACEHOLDER,
    STATE_MARKER,
    STATE_SCHEMA,
    STATE_TABLE_LIST,
    Database,
    Row,
    SqlCondition,
    StableStatement,
)
from plugins.sql.state_place import StatePlace

TARGETS = STATE_MARKER
POSITIONS = "_collect_positions"
TABLES = STATE_TABLE_LIST
COUNTS = "_collect_counts"
IDENTITIES = "_collect_identities"
CLAIMS_TABLE = "_collect_owned"
"""See `plugins.sql.writing.ownership`."""
_COLUMNS = {
    TARGETS: "task {name}, target {name}, generation {integer}, run {name}, published_generation {integer}, "
    f"published {{name}}, state_format {{integer}} DEFAULT {STATE_FORMAT}",
    POSITIONS: "task {name}, target {name}, run {name}, shard {name}, position {text}, records {integer}, "
    "high {text}, published {integer}",
    TABLES: "task {name}, target {name}, run {name}, name {name}, staging {name}",
    COUNTS: "task {name}, target {name}, name {name}, min_rows {integer}",
    IDENTITIES: "task {name}, target {name}, identity {text}",
}
PRIMARY_KEYS = {
    TARGETS: ("task", "target"),
    POSITIONS: ("task", "target", "run", "shard"),
    TABLES: ("task", "target", "run", "name"),
    COUNTS: ("task", "target", "name"),
    IDENTITIES: ("task", "target"),
    CLAIMS_TABLE: ("task", "name", "claim", "field"),
}
_SHARD_COLUMNS = "shard, position, records, published"
BOOKMARKS_KEY = {"run": "", "shard": "bookmarks"}
"""The row of `POSITIONS` whose `high` is `SinkHistory.bookmarks`. It has no position."""
MARKS_RUN = "newest"
"""Takes the place of a run in the rows of `POSITIONS` whose `high` has marks; see `newest_rows`."""
SHARD_COLUMN = "_collect_shard"
"""The column of a staging table that names the shard of each row."""
STAGED, MOVING, PUBLISHED = range(3)
"""Where the records of a shard are: in a staging table, on their way, or in the user's table."""
NEW_CHECKPOINT = Checkpoint(committed_records=0)
MAX_CREATE_ATTEMPTS = 5
"""Attempts to create the tables."""
SHARDS_PER_STATEMENT = 500
"""Shards that one statement names."""


class StoredShard(NamedTuple):
    """A row of `POSITIONS`. `position`: its JSON; None if the unpublished records of the shard were discarded."""

    name: str
    position: str | None
    records: int
    status: int

    @property
    def has_staged_records(self) -> bool:
        return bool(self.records) and self.status == STAGED


class StoredRun(NamedTuple):
    """All that a publish needs from `POSITIONS`. The bookmarks and the marks are those of the task."""

    shards: Sequence[StoredShard] = ()
    bookmarks: str = ""
    has_marks: bool = False


class StateRow(NamedTuple):
    """A row to store, without its task and sink table. The columns that it does not name keep their values."""

    table: str
    values: Mapping[str, Any]


def build_fence_row(*, opened: tuple[int, str] | None = None, published: tuple[int, str] | None = None) -> StateRow:
    """Each argument is the generation and the id of a run."""
    values: dict[str, Any] = {}
    if opened:
        values["generation"], values["run"] = opened
    if published:
        values["published_generation"], values["published"] = published
    return StateRow(TARGETS, values)


def build_checkpoint_row(run: str, shard: str, checkpoint: Checkpoint, status: int) -> StateRow:
    values = {
        "run": run,
        "shard": shard,
        "position": encode_position(checkpoint.position),
        "records": checkpoint.committed_records,
        "high": encode_position(checkpoint.max_cursor),
        "published": status,
    }
    return StateRow(POSITIONS, values)


def build_bookmarks_row(bookmarks: str) -> StateRow:
    return _build_text_row(BOOKMARKS_KEY["run"], BOOKMARKS_KEY["shard"], bookmarks)


def build_marks_row(shard: str, marks: Sequence[RowMark]) -> StateRow:
    return _build_text_row(MARKS_RUN, shard, encode_marks(marks))


def _build_text_row(run: str, shard: str, text: str) -> StateRow:
    """Build a row of `POSITIONS` that is no checkpoint. It has all columns, so that one statement can store both."""
    empty = build_checkpoint_row(run, shard, NEW_CHECKPOINT, PUBLISHED)
    return StateRow(POSITIONS, {**empty.values, "position": None, "high": text})


def build_table_row(run: str, name: str, staging: str = "") -> StateRow:
    return StateRow(TABLES, {"run": run, "name": name, "staging": staging})


def build_count_row(name: str, min_rows: int) -> StateRow:
    return StateRow(COUNTS, {"name": name, "min_rows": min_rows})


def build_identity_row(identity: str) -> StateRow:
    return StateRow(IDENTITIES, {"identity": identity})


class StateTables:
    """The state of one task at one sink table. Its methods need a transaction, except `ensure_tables`."""

    def __init__(self, db: Database, place: StatePlace, task: str, sink_table: str, *, scope: Scope = NO_SCOPE) -> None:
        self._db = db
        self._has_scope = bool(scope)
        self.place = place
        self.sink_table = sink_table
        self._scope = {"task": task, "target": sink_table}
        self.quoted_names = {name: place.quote_table(db, name) for name in _COLUMNS}
        self.quoted_claims = place.quote_table(db, CLAIMS_TABLE)

    def require_format(self, stored: int) -> None:
        """Raise Permanent if another version of the program has written the state tables."""
        state = "the copied tables and all tables whose names begin with _collect_"
        require_state_format(stored, place=self._db.label, state=state)

    async def refuse_older_tables(self) -> None:
        """Raise Permanent if the state tables name no format. It reads the catalogue, so call it after an error."""
        table = await self._db.catalog.describe_table(self.place.schema, TARGETS + self.place.suffix)
        if table is not None and "state_format" not in table.columns:
            self.require_format(0)

    async def ensure_tables(self) -> None:
        """Create the tables if they are missing. Other shards may do so at the same moment."""
        refusal = None
        for attempts_left in reversed(range(MAX_CREATE_ATTEMPTS + 1)):
            try:
                await self._db.fetch_rows(f"SELECT 1 FROM {', '.join(self.quoted_names.values())} LIMIT 0")
            except Permanent as error:
                if error.code != "source-missing":
                    raise
                if not attempts_left:
                    raise refusal or error from None
            else:
                return

            # An error may only mean that another shard was faster. The next round finds that out.
            try:
                async with self._db.combine_ddl():
                    if self.place.schema == STATE_SCHEMA:
                        await self._db.editor.ensure_state_schema()
                    for name, columns in _COLUMNS.items():
                        key = f"PRIMARY KEY ({', '.join(PRIMARY_KEYS[name])})"
                        definition = f"{self.quoted_names[name]} ({columns.format_map(self._db.types)}, {key})"
                        await self._db.execute(f"CREATE TABLE IF NOT EXISTS {definition}{self._db.table_options}")
            except CollectError as error:
                refusal = error

    async def read_history(self, claims: SqlCondition) -> tuple[SinkHistory, list[Row]]:
        """Read the history, and with the same statement the table, kind and field of the selected `claims`."""
        names = self.quoted_names
        own, own_values = self.build_where()
        bookmarks_row, bookmarks_values = self.build_where(**BOOKMARKS_KEY)
        statement = StableStatement(
            "SELECT NULL, NULL, NULL, published_generation, published, state_format, "
            f"(SELECT identity FROM {names[IDENTITIES]} WHERE {own}), "
            f"(SELECT high FROM {names[POSITIONS]} WHERE {bookmarks_row}) "
            f"FROM (SELECT 1 AS one) AS one_row LEFT JOIN {names[TARGETS]} ON {own} UNION ALL "
            f"SELECT name, claim, field, NULL, NULL, NULL, NULL, NULL FROM {self.quoted_claims} WHERE {claims.text}"
        )
        rows = await self._db.fetch_rows(statement, *own_values, *bookmarks_values, *own_values, *claims.values)

        [(generation, run, state_format, identity, bookmarks)] = [row[3:] for row in rows if row[0] is None]
        if state_format is not None:
            self.require_format(state_format)
        history = SinkHistory(
            identity=identity or "", generation=generation or 0, run=run or "", bookmarks=bookmarks or ""
        )
        return history, [row[:3] for row in rows if row[0] is not None]

    async def fence_older_runs(self, context: SinkContext) -> tuple[int, str] | None:
        """Open the sink table for this run. Returns the run published last. Raises Permanent if a newer run has it."""
        columns = "generation, run, published_generation, published"
        fence = build_fence_row(opened=(context.generation, context.run))
        rows = await self.select_rows(TARGETS, columns, self._db.for_update)
        if not rows:
            await self.insert_missing_row(fence)
            rows = await self.select_rows(TARGETS, columns, self._db.for_update)

        [(opened_generation, opened_run, published_generation, published_run)] = rows
        if opened_run is not None:
            require_current_run((context.generation, context.run), (opened_generation, opened_run))
        if (opened_generation, opened_run) != (context.generation, context.run):
            await self.upsert_row(fence)

        if published_run is None:
            return await self.find_predecessor(context.generation)
        return published_generation, published_run

    async def insert_missing_row(self, row: StateRow) -> None:
        """Insert a row, unless another run was faster."""
        values = {**self._scope, **row.values}
        key = PRIMARY_KEYS[row.table]
        placeholders = ", ".join(PLACEHOLDER * len(values))
        insert = f"INSERT INTO {self.quoted_names[row.table]} ({', '.join(values)}) VALUES ({placeholders})"
        await self._db.execute(
            StableStatement(f"{insert} {self._db.writer.build_upsert_clause(key, key)}"), *values.values()
        )

    async def lower_fence(self) -> None:
        """Undo `fence_older_runs` for a generation that was never published."""
        update = "UPDATE {table} SET generation = published_generation, run = published"
        await self.modify_rows(TARGETS, f"{update} WHERE generation > published_generation")

    async def find_predecessor(self, generation: int) -> tuple[int, str] | None:
        """Return a run older than any other if an earlier generation has filled the table under another sink table.

        That happens when a task starts over and its streams are separated or combined: the sink table is then either
        the name of each table, or one pattern for all of them. The rows of that generation must be replaced.
        """
        if not generation:
            return None

        task = self._scope["task"]
        sink_table = self._scope["target"]
        where = f"task = {PLACEHOLDER} AND target <> {PLACEHOLDER}"
        values = [task, sink_table]
        if STREAM_PLACEHOLDER not in sink_table:
            where = f"{where} AND name = {PLACEHOLDER}"
            values = [*values, sink_table]
        published = f"SELECT target FROM {self.quoted_names[TARGETS]} WHERE task = {PLACEHOLDER} AND published <> ''"
        statement = f"SELECT 1 FROM {self.quoted_names[TABLES]} WHERE {where} AND target IN ({published}) LIMIT 1"
        return (-1, "0") if await self._db.fetch_rows(statement, *values, task) else None

    async def list_other_writers(self, *, includes_own: bool = False) -> dict[str, str]:
        """Return `SinkHistory.others`.

        Tasks that have left rows come first. The others outlast a dropped table, so they say less about its rows.

        `includes_own`: also this task, if it fills the table under another sink table.
        """
        writers = (
            f"filled.task, known.identity FROM {self.quoted_names[TABLES]} AS filled "
            f"LEFT JOIN {self.quoted_names[IDENTITIES]} AS known ON known.task = filled.task "
            f"AND known.target = filled.target WHERE filled.task <> {PLACEHOLDER} AND name = {PLACEHOLDER} "
            "AND run <> ''"
        )
        has_rows = (
            f"EXISTS (SELECT 1 FROM {self.quoted_names[COUNTS]} AS counted WHERE counted.task = filled.task "
            "AND counted.target = filled.target AND counted.min_rows > 0)"
        )
        # With two limits in place of one ORDER BY, the database need not read all writers of the table.
        limit = f"LIMIT {MAX_LISTED_WRITERS}"
        statement = StableStatement(
            f"SELECT * FROM (SELECT DISTINCT 0 AS place, {writers} AND {has_rows} {limit}) AS with_rows UNION ALL "
            f"SELECT * FROM (SELECT DISTINCT 1 AS place, {writers} {limit}) AS all_writers ORDER BY place"
        )

        left_out = "" if includes_own else self._scope["task"]
        rows = await self._db.fetch_rows(statement, left_out, self.sink_table, left_out, self.sink_table)
        identities = {task: identity or "" for _, task, identity in rows}
        return dict(list(identities.items())[:MAX_LISTED_WRITERS])

    async def find_other_writer(self, name: str) -> str:
        """Return another task that fills the table, or "" if there is none."""
        where = f"name = {PLACEHOLDER} AND task <> {PLACEHOLDER}"
        statement = StableStatement(f"SELECT task FROM {self.quoted_names[TABLES]} WHERE {where} LIMIT 1")
        rows = await self._db.fetch_rows(statement, name, self._scope["task"])
        return rows[0][0] if rows else ""

    async def list_idle_writers(self) -> set[Row]:
        """List the other tasks that have left rows in the sink table and are between runs, each with its last run."""
        counted = f"SELECT task FROM {self.quoted_names[COUNTS]} WHERE target = {PLACEHOLDER} AND min_rows > 0"
        statement = (
            f"SELECT task, run FROM {self.quoted_names[TARGETS]} WHERE task <> {PLACEHOLDER} "
            f"AND target = {PLACEHOLDER} AND run = published AND task IN ({counted}) ORDER BY task"
        )
        return set(map(tuple, await self._db.fetch_rows(statement, *self._scope.values(), self.sink_table)))

    async def lock_idle_writers(self, writers: set[Row]) -> set[Row]:
        """Lock the sink tables of tasks from `list_idle_writers`, and return those that are still idle.

        Each is locked by its primary key. A scan in MySQL would also wait for the rows that it only passes, and so
        deadlock with any task that is opening a shard.
        """
        statement = (
            f"SELECT task, run FROM {self.quoted_names[TARGETS]} "
            f"WHERE task = {PLACEHOLDER} AND target = {PLACEHOLDER} AND run = published{self._db.for_update}"
        )
        locked = set[Row]()
        for task in sorted(task for task, _ in writers):
            locked.update(map(tuple, await self._db.fetch_rows(statement, task, self.sink_table)))
        return writers & locked

    async def remove_writer(self, task: str) -> None:
        for name in self.quoted_names.values():
            statement = f"DELETE FROM {name} WHERE task = {PLACEHOLDER} AND target = {PLACEHOLDER}"
            await self._db.execute(statement, task, self.sink_table)

    async def remove_other_writers(self) -> None:
        """Forget that other tasks fill the sink table, and let its rows count as a run that is older than any other."""
        for name in self.quoted_names.values():
            statement = f"DELETE FROM {name} WHERE task <> {PLACEHOLDER} AND target = {PLACEHOLDER}"
            await self._db.execute(statement, *self._scope.values())
        # The sink table of a mirror of several tables is a pattern, so only the name tells that it has filled this one.
        statement = f"DELETE FROM {self.quoted_names[TABLES]} WHERE task <> {PLACEHOLDER} AND name = {PLACEHOLDER}"
        await self._db.execute(statement, *self._scope.values())
        if await self.read_last_published_run() is None:
            await self.upsert_row(build_fence_row(published=(0, "0")))

    async def check_fence(self, context: SinkContext) -> None:
        """Raise Permanent if a newer run has opened the sink table. None can do so before this transaction ends."""
        for generation, run in await self.select_rows(TARGETS, "generation, run", self._db.for_share):
            require_current_run((context.generation, context.run), (generation, run))

    async def read_last_published_run(self, generation: int = 0) -> tuple[int, str] | None:
        """Return generation and name of the run that was published last.

        `generation`: the generation of the next one.
        """
        rows = await self.select_rows(TARGETS, "published_generation, published", self._db.for_update)
        return (rows[0][0], rows[0][1]) if rows and rows[0][1] is not None else await self.find_predecessor(generation)

    async def read_checkpoint(self, run: str, shard: str) -> Checkpoint | None:
        """Read the checkpoint of a shard, or return None if the shard was never opened."""
        rows = await self.select_rows(POSITIONS, "position, records, high", self._db.for_update, run=run, shard=shard)
        if not rows:
            return None
        position, records, max_cursor = rows[0]
        if position is None:
            return NEW_CHECKPOINT
        return Checkpoint(msgspec.json.decode(position), records, msgspec.json.decode(max_cursor))

    async def write_checkpoint(self, run: str, shard: str, checkpoint: Checkpoint, status: int) -> None:
        await self.upsert_row(build_checkpoint_row(run, shard, checkpoint, status))

    async def read_shards(self, run: str, lock: str = "") -> list[StoredShard]:
        rows = await self.select_rows(POSITIONS, _SHARD_COLUMNS, lock, run=run)
        return [StoredShard(*row) for row in rows]

    async def read_run(self, run: str) -> StoredRun:
        """Read with one statement. No commit and no publish can change the result while the sink table is locked."""
        own, values = self.build_where()
        statement = StableStatement(
            f"SELECT run, high, {_SHARD_COLUMNS} FROM {self.quoted_names[POSITIONS]} "
            f"WHERE {own} AND run IN ({PLACEHOLDER}, {PLACEHOLDER}, {PLACEHOLDER})"
        )
        rows = await self._db.fetch_rows(statement, *values, run, BOOKMARKS_KEY["run"], MARKS_RUN)
        bookmarks = [high for owner, high, shard, *_ in rows if {"run": owner, "shard": shard} == BOOKMARKS_KEY]
        return StoredRun(
            shards=[StoredShard(*shard) for owner, _, *shard in rows if owner == run],
            bookmarks=bookmarks[0] if bookmarks else "",
            has_marks=any(owner == MARKS_RUN for owner, *_ in rows),
        )

    async def store_bookmarks(self, run: RunSummary, stored: str) -> None:
        """Raise Permanent if the cursor has moved. `stored`: the bookmarks, read after the sink table was locked."""
        if (text := advance_bookmarks(stored, run)) != stored:
            await self.upsert_row(build_bookmarks_row(text))

    async def select_rows(self, table: str, columns: str, lock: str = "", **where: Any) -> Sequence[Row]:
        """Select the rows of a state table that belong to this task and sink table."""
        text, values = self.build_where(**where)
        return await self._db.fetch_rows(
            StableStatement(f"SELECT {columns} FROM {self.quoted_names[table]} WHERE {text}{lock}"), *values
        )

    async def upsert_row(self, row: StateRow) -> None:
        values = {**self._scope, **row.values}
        await self._db.writer.upsert_row(self.quoted_names[row.table], values, PRIMARY_KEYS[row.table])

    async def list_tables(self) -> list[str]:
        """List the user's tables that the task's runs have filled, sorted."""
        return sorted({name for (name,) in await self.select_rows(TABLES, "name")})

    async def list_unpublished_tables(self, run: str) -> list[str]:
        """List the tables for which other streams of this run stage rows, and which they have not published yet."""
        same = "task = staged.task AND target = staged.target AND published = staged.run"
        statement = (
            f"SELECT name FROM {self.quoted_names[TABLES]} AS staged "
            f"WHERE task = {PLACEHOLDER} AND run = {PLACEHOLDER} "
            f"AND staging <> '' AND NOT EXISTS (SELECT 1 FROM {self.quoted_names[TARGETS]} WHERE {same})"
        )
        return [name for (name,) in await self._db.fetch_rows(statement, self._scope["task"], run)]

    async def modify_rows(self, table: str, action: str, **where: Any) -> None:
        """Run an UPDATE or DELETE. `action` ends in a condition, and has {table} for the table."""
        text, values = self.build_where(**where)
        await self._db.execute(f"{action.format(table=self.quoted_names[table])} AND {text}", *values)

    async def update_shard_status(self, run: str, shards: Sequence[str], before: int, after: int) -> None:
        """Change the status of these shards from `before` to `after`, such as STAGED to MOVING."""
        for chunk in chunk_by_count(shards, SHARDS_PER_STATEMENT):
            text, values = self.build_where(run=run, published=before)
            update = f"UPDATE {self.quoted_names[POSITIONS]} SET published = {after} WHERE {text}"
            await self._db.execute(f"{update} AND shard IN ({', '.join(PLACEHOLDER * len(chunk))})", *values, *chunk)

    async def record_deletions(self, name: str, rows: int) -> None:
        """Record that the sink deleted up to this many rows of a table, so that no task takes them for lost."""
        where, values = self.build_where(name=name) if self._has_scope else (f"name = {PLACEHOLDER}", [name])
        update = f"UPDATE {self.quoted_names[COUNTS]} SET min_rows = min_rows - {rows:d}"
        await self._db.execute(f"{update} WHERE {where}", *values)

    def build_where(self, **fields: Any) -> tuple[str, list[Any]]:
        """Build a condition on columns that have these values."""
        fields = {**self._scope, **fields}
        return " AND ".join(f"{name} = {PLACEHOLDER}" for name in fields), list(fields.values())
