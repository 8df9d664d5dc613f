"""Stores the state of a task with a compare-and-set, and completes its commits. ClickHouse has no transactions.

The table `_collect_state` has the latest `State` of each task and destination. A writer inserts its successor on the
condition that it is still the latest, with a deduplication token that is derived from it. The condition refuses a late
writer, and the token refuses the second of two simultaneous ones. Neither is an error, so the writer reads the result.
Rows of the user are never inserted with a token: a retry with other rows would be dropped silently.

Rows are first prepared in a table with a random name. The new state has the position, and a `Transfer` that names this
table. That insert is the commit. Any writer that reads the state then carries out the transfer and drops the prepared
table, before it commits anything else. Repeating a transfer is harmless: moving a partition removes it from the
prepared table, and replacing a table by a clone gives the same table again. A writer that was frozen finds the prepared
table gone, and so cannot undo later commits.
"""
# ruff: noqa: S608 -- names and texts are quoted

import hashlib
import secrets
from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node._plugin.journal import Journal
from collect_node._plugin.state_format import STATE_FORMAT, require_state_format
from collect_node.plugin import CollectError, Field, Retryable
from plugins.clickhouse.columns import MARK, describe_tables, format_column
from plugins.clickhouse.connection import Connection, quote_name, quote_text
from plugins.shared.tables.names import INTERNAL_PREFIX

STATE = f"{INTERNAL_PREFIX}state"
VERSION = f"{INTERNAL_PREFIX}version"
DELETED = f"{INTERNAL_PREFIX}deleted"
VERSIONS = f"{INTERNAL_PREFIX}versions_"
COUNTS = f"{INTERNAL_PREFIX}counts_"
"""Prefixes of the table behind a view: it has the versions of each key, or the inserts and deletes of keyless rows."""
LAYOUTS = (VERSIONS, COUNTS, "")
DURABLE = "fsync_after_insert = 1, fsync_part_directory = 1"
_KEPT_COMMITS = 50


StagedRows = tuple[str, int, int]
"""A staging table, its committed rows, and the `VERSION` below which they are."""


class Transfer(msgspec.Struct, omit_defaults=True):
    """Adds the rows of the table `prepared` to the table `layout + name`, or `replaces` them.

    `added`: the columns to add first. `is_load`: the table is a hidden one of a mirror, and has no view.
    `partition`: the table is shared, and only this one is replaced. `empties`: it is replaced by no rows.
    """

    prepared: str
    name: str
    layout: str = ""
    replaces: bool = False
    added: list[Field] = []
    is_load: bool = False
    partition: str = msgspec.field(default="", name="site")
    empties: bool = False


class _Header(msgspec.Struct):
    format: int = 0


class State(Journal[StagedRows], omit_defaults=True):
    """The journal of a task in one destination, and what ClickHouse needs to complete its commits.

    Attributes:
        number: Counts the commits. `commits` has the random ids of the last ones.
        loads: Table of a mirror -> the name of its current load.
        transfers, garbage: What remains to be done for this commit; the tables to drop afterwards.
        alterations: Counts the commits after which a table that was prepared earlier is no longer valid.
        sweeps: Counts the commits that have dropped all uncommitted staging tables.
        written: Table -> the columns that the task has ever written there.
        is_shared, unfenced: Only without a task: the table has rows of several tasks; see `TablePreparer._take_turn`.

    """

    number: int = 0
    commits: list[str] = []
    format: int = 0
    loads: dict[str, str] = {}
    transfers: list[Transfer] = []
    garbage: list[str] = []
    alterations: int = 0
    sweeps: int = 0
    written: dict[str, list[str]] = {}
    is_shared: bool = False
    unfenced: list[str] = []

    def record_columns(self, table: str, columns: Sequence[str]) -> None:
        self.written[table] = sorted({*self.written.get(table, ()), *columns})


class StateStore:
    """The state of a task in a destination. Without a task, its `identity` is the task that wrote there last."""

    def __init__(self, db: Connection, task: str, table: str) -> None:
        self._db = db
        self.task = task
        self._key = hashlib.blake2b(msgspec.json.encode([task, table]), digest_size=8).hexdigest()
        self._row = f"{STATE} WHERE id = '{self._key}'"
        self._label = f"{task} {table}".strip()
        self._exists = False
        self._finished = [""]
        self._table = table
        self.prefix = f"{INTERNAL_PREFIX}{self._key}_"

    def name_table(self) -> str:
        return self.prefix + secrets.token_hex(8)

    async def _select_rows(self, query: str) -> Sequence[Sequence[Any]]:
        """Query the table of states; no rows if it does not exist."""
        self._exists = self._exists or bool((await self._db.fetch_rows(f"EXISTS TABLE {STATE}"))[0][0])
        return await self._db.fetch_rows(query) if self._exists else []

    async def list_destinations(self) -> list[str]:
        """List all tables in which the task has a state."""
        prefix = f"{self.task} "
        rows = await self._select_rows(
            f"SELECT DISTINCT label FROM {STATE} WHERE startsWith(label, {quote_text(prefix)})"
        )
        return [label.removeprefix(prefix) for (label,) in rows]

    async def list_other_writers(self) -> list[tuple["StateStore", State]]:
        """List the other tasks that have left rows in this destination."""
        suffix = f" {self._table}"
        others = f"endsWith(label, {quote_text(suffix)}) AND id != '{self._key}'"
        labels = await self._select_rows(f"SELECT DISTINCT label FROM {STATE} WHERE {others}")
        stores = [StateStore(self._db, label.removesuffix(suffix), self._table) for (label,) in labels]
        return [(store, state) for store in stores if (state := await store.load_state()).min_rows.get(self._table)]

    async def forget_rows(self, state: State) -> None:
        """Make the task new to its destination, because its rows are gone or are about to be replaced."""
        blank = State(number=state.number, commits=state.commits, alterations=state.alterations + 1)
        await self.commit_state(blank)

    async def read_state(self) -> State:
        """Return the state without changing anything. Its transfers may be unfinished."""
        rows = await self._select_rows(f"SELECT state FROM {self._row} ORDER BY number DESC LIMIT 1")
        if not rows:
            return State()
        own_rows = f"that table and the rows of {STATE} whose label ends with its name,"
        stored_format = msgspec.json.decode(rows[0][0], type=_Header).format
        require_state_format(stored_format, place=f"table {self._table!r}", state=own_rows)
        return msgspec.json.decode(rows[0][0], type=State)

    async def load_state(self) -> State:
        """Complete the last commit, and return the state for the caller to change and `commit_state`."""
        state = await self.read_state()
        await self._finish_commit(state)
        state.transfers = []
        state.garbage = []
        return state

    async def commit_state(self, state: State) -> bool:
        """Store the successor of a loaded state and complete it. Returns False if another writer was faster."""
        if not self._exists:
            await self._db.execute(
                f"CREATE TABLE IF NOT EXISTS {STATE} (id String, label String, number UInt64, state String) "
                "ENGINE = ReplacingMergeTree(number) ORDER BY id "
                f"SETTINGS non_replicated_deduplication_window = 1000, {DURABLE}"
            )

        token = f"{self._key} {state.commits[-1:]}"
        commit = secrets.token_hex(8)
        new = msgspec.structs.replace(state, number=state.number + 1, commits=[*state.commits, commit][-_KEPT_COMMITS:])
        new.format = STATE_FORMAT
        text = msgspec.json.encode(new).decode()
        await self._db.execute(
            f"INSERT INTO {STATE} SELECT '{self._key}', {quote_text(self._label)}, {new.number}, {quote_text(text)} "
            f"WHERE (SELECT max(number) FROM {self._row}) = {state.number}",
            insert_deduplicate=1,
            insert_deduplication_token=token,
            query_id=f"{self._db.database} {self._key}",
        )

        stored = await self.read_state()
        if commit in stored.commits:
            await self._finish_commit(stored)
            return True
        if not 0 < stored.number - state.number < _KEPT_COMMITS:
            raise Retryable(f"the table {STATE} does not show whether a commit was stored", code="server")
        return False

    async def is_only_writer(self, task: str) -> bool:
        """For the state without a task: tell whether this task has written all rows of the table."""
        owner = await self.read_state()
        return owner.identity == task and not owner.is_shared

    async def fence_writers(self) -> None:
        """Complete the last commit of the task, and make it prepare any other one again."""
        while True:
            state = await self.load_state()
            state.alterations += 1
            if await self.commit_state(state):
                return

    async def sweep_tables(self, state: State) -> None:
        """Make the commit of this state drop all tables of the task that it does not need."""
        needed = {name for name, _, _ in state.list_staged_rows()}
        needed |= {layout + name for name in state.loads.values() for layout in LAYOUTS}
        state.garbage = [name for name in await self._list_tables() if name not in needed]
        state.sweeps += 1
        state.alterations += 1

    async def drop_table(self, name: str, **settings: Any) -> None:
        await self._db.execute(f"DROP TABLE IF EXISTS {quote_name(name)} SYNC", **settings)

    async def _list_tables(self) -> list[str]:
        own = f"database = currentDatabase() AND position(name, '{self.prefix}') > 0"
        return [name for (name,) in await self._db.fetch_rows(f"SELECT name FROM system.tables WHERE {own}")]

    async def _finish_commit(self, state: State) -> None:
        if (state.transfers or state.garbage) and state.commits[-1:] != self._finished:
            existing = await self._list_tables()
            prepared = {transfer.prepared: transfer for transfer in state.transfers}
            for name in filter(existing.__contains__, prepared):
                await self._finish_transfer(prepared[name])
            for name in filter(existing.__contains__, state.garbage):
                await self.drop_table(name)
            self._finished = state.commits[-1:]

    async def _finish_transfer(self, transfer: Transfer) -> None:
        """Carry out a transfer, and drop its prepared table.

        The shared `query_id` keeps the statements of several writers from overlapping.
        """
        destination = transfer.layout + transfer.name
        try:
            for statement in await self._list_statements(transfer):
                await self._db.execute(statement, query_id=transfer.prepared)
        except CollectError:
            tables = await describe_tables(self._db, [transfer.prepared, destination])
            has_prepared = transfer.prepared in tables
            has_destination = destination in tables
            creates_destination = transfer.replaces and not transfer.partition
            lacks_columns = len(tables) == 2 and tables[destination].native.keys() - tables[transfer.prepared].native
            if transfer.partition and lacks_columns:
                await self._finish_transfer(transfer)  # another scope has just added a column
            elif has_prepared and (has_destination or creates_destination):
                raise  # otherwise another writer has finished it, or `min_rows` will reveal the dropped table
        await self.drop_table(transfer.prepared, query_id=transfer.prepared)

    async def _list_statements(self, transfer: Transfer) -> list[str]:
        """List the statements that carry out a transfer."""
        if transfer.partition:
            return await self._list_scope_statements(transfer)

        prepared = quote_name(transfer.prepared)
        destination = quote_name(transfer.layout + transfer.name)

        # An upsert stores its rows in the table `layout + name`, behind a view. The view must follow changed columns.
        has_view = transfer.layout and not transfer.is_load
        view = []
        if has_view and (transfer.replaces or transfer.added):
            view.append(build_view(transfer.name, transfer.layout))

        if transfer.replaces:
            # The table may have had another layout before, for example because it has gained or lost its key.
            others = [quote_name(prefix + transfer.name) for prefix in (VERSIONS, COUNTS) if prefix != transfer.layout]
            drops = [f"DROP TABLE IF EXISTS {name}" for name in others]
            return [f"CREATE OR REPLACE TABLE {destination} CLONE AS {prepared}", *view, *drops]

        partitions = await self._db.fetch_rows(f"SELECT DISTINCT _partition_id FROM {prepared}")
        return [
            *(f"ALTER TABLE {destination} ADD COLUMN IF NOT EXISTS {format_column(field)}" for field in transfer.added),
            *view,
            *(
                f"ALTER TABLE {prepared} MOVE PARTITION ID {quote_text(partition)} TO TABLE {destination}"
                for (partition,) in partitions
            ),
        ]

    async def _list_scope_statements(self, transfer: Transfer) -> list[str]:
        """List the statements for a table that scopes share.

        Both tables must have the same columns. Each statement names the prepared table, to stop a frozen writer.
        """
        name = transfer.layout + transfer.name
        partition = quote_text(transfer.partition)
        prepared = transfer.prepared
        destination = quote_name(name)

        tables = await describe_tables(self._db, [prepared, name])
        added = []
        if len(tables) == 2:
            for column, native in tables[name].native.items():
                if column not in tables[prepared].native:
                    added.append(f"ALTER TABLE {prepared} ADD COLUMN IF NOT EXISTS {quote_name(column)} {native}")

        if transfer.empties:
            return [*added, f"ALTER TABLE {destination} MOVE PARTITION {partition} TO TABLE {prepared}"]
        if transfer.replaces:
            return [*added, f"ALTER TABLE {destination} REPLACE PARTITION {partition} FROM {prepared}"]
        return [*added, f"ALTER TABLE {prepared} MOVE PARTITION {partition} TO TABLE {destination}"]


def build_view(name: str, layout: str) -> str:
    rows = f"SELECT * EXCEPT ({VERSION}, {DELETED})"
    if layout == VERSIONS:
        rows = f"{rows} FROM {quote_name(layout + name)} FINAL"
    else:
        count = f"{INTERNAL_PREFIX}count"
        counted = f"{rows}, sum(1 - 2 * {DELETED}) AS {count} FROM {quote_name(layout + name)} GROUP BY ALL"
        rows = f"SELECT * EXCEPT ({count}) FROM ({counted}) ARRAY JOIN range(greatest({count}, 0)) AS {count}_index"
    return f"CREATE OR REPLACE VIEW {quote_name(name)} AS ({rows}) COMMENT '{MARK}'"
