"""Reads and writes the state of many sink tables at once. Their number does not change the number of statements.

A sink table is *settled* if no run has unpublished state there, which includes a sink table that is new. All others are
left out, because a run that has begun must continue in the steps of `plugins.sql.writing.sink`.

Most tasks that write into a shared table run only once. Such a task stores a `CompactState` in the place of its
identity, which stands for a dozen rows. These are written when the task returns: to repeat a run whose report was
lost, to run again, or to erase records. It is never deleted, because the database cannot know that the mesh has
recorded the run. To save space, it is stored as its difference from the table's first one; see `short_receipts`.

The tasks of a bulk submit store their `CompactState` in the `Receipts` of their submission, which is one row of
`IDENTITIES`. Such a task has either a receipt or a row of its own. A transaction that gives it one of them first locks
the row of the submission, and then looks for both. So of two executors of a run, only one stores its rows.
"""
# ruff: noqa: S608 -- identifiers are quoted, values are parameters

import contextlib
import dataclasses
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Self

import msgspec
from msgspec.structs import replace

from collect_node._plugin.state_format import STATE_FORMAT
from collect_node.plugin import Checkpoint, Retryable, SinkHistory
from plugins.shared.tables.receipts import Receipts, locate_receipt
from plugins.shared.tables.row_marks import RowMark, decode_marks
from plugins.shared.tables.scopes import name_shared_owner
from plugins.sql.database import PLACEHOLDER, Database, Row, group_rows
from plugins.sql.state_place import StatePlace
from plugins.sql.writing.ownership import Claims, TableClaim, TableOwnership
from plugins.sql.writing.schema_manager import add_server_zone
from plugins.sql.writing.short_receipts import FIRST_RECEIPT, SHORT_PREFIX, expand_receipt, shorten_receipt
from plugins.sql.writing.state import (
    CLAIMS_TABLE,
    COUNTS,
    IDENTITIES,
    MARKS_RUN,
    POSITIONS,
    PRIMARY_KEYS,
    PUBLISHED,
    TABLES,
    TARGETS,
    StateRow,
    build_checkpoint_row,
    build_fence_row,
    build_identity_row,
    build_table_row,
)

StateKey = tuple[str, str]
"""A task and the name of its table."""
COMPACT_PREFIX = "receipt:"
COMPACT_TASKS = "(several tasks)"
"""Stands for the tasks with a `CompactState` in `TABLES`, so that no other task takes the table for its own."""


class CompactState(msgspec.Struct, frozen=True, array_like=True):
    """The state after a first run. `shards`: the position and the records of each. `fields`: the written columns."""

    identity: str
    generation: int
    run: str
    shards: dict[str, tuple[Any, int]]
    fields: list[str]

    def encode(self) -> str:
        return COMPACT_PREFIX + msgspec.json.encode(self, order="deterministic").decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        return msgspec.json.decode(text.removeprefix(COMPACT_PREFIX), type=cls)


def _locate_receipts(keys: Collection[StateKey]) -> dict[StateKey, tuple[StateKey, int]]:
    """Return the row of the submission and the number there, for each task that may have a receipt."""
    places = {}
    for task, name in keys:
        if place := locate_receipt(task):
            places[task, name] = (place.submission, name), place.number
    return places


@dataclasses.dataclass
class StoredState:
    """A settled sink table.

    `staging`: the staging tables that its runs have named. `min_rows`: see `COUNTS`. `has_other_writer`: another task
    fills the table too. `marks`: the marks of its last publish; see `newest_rows`. `first_receipt`: the first receipt
    of its table, or "" if there is none yet; see `short_receipts`.
    """

    history: SinkHistory = dataclasses.field(default_factory=SinkHistory)
    claims: Claims = dataclasses.field(default_factory=dict)
    staging: Sequence[str] = ()
    min_rows: int | None = None
    has_other_writer: bool = False
    marks: Sequence[RowMark] = ()
    first_receipt: str = ""

    @property
    def published(self) -> tuple[int, str] | None:
        """The generation and the id of its last run."""
        return (self.history.generation, self.history.run) if self.history.run else None

    def is_shared(self, name: str) -> bool:
        """See `TableOwnership.is_table_shared`."""
        return self.has_other_writer or (name, TableClaim.JOINED) in self.claims


@dataclasses.dataclass
class StoredStates:
    """The state tables of one schema. The methods `add_*` collect rows for `flush_rows`. It needs a transaction."""

    db: Database
    place: StatePlace
    _rows: dict[tuple[str, bool], dict[tuple[str, ...], Mapping[str, Any]]] = dataclasses.field(default_factory=dict)
    """For each table and value of `is_new`, the added rows by their primary key."""
    _places: dict[StateKey, tuple[StateKey, int]] = dataclasses.field(default_factory=dict)
    _receipts: dict[StateKey, Receipts] = dataclasses.field(default_factory=dict)
    """The locked rows of submissions. `_places` locates their tasks."""
    _changed_receipts: set[StateKey] = dataclasses.field(default_factory=set)
    _first_receipts: dict[StateKey, str] = dataclasses.field(default_factory=dict)
    """The rows of `FIRST_RECEIPT` to add."""

    async def list_sink_tables(self, task: str) -> list[str]:
        """List all sink tables of a task, whatever their state."""
        if not await self.place.has_table(self.db, TARGETS):
            return []
        statement = f"SELECT target FROM {self.place.quote_table(self.db, TARGETS)} WHERE task = {PLACEHOLDER}"
        return [sink_table for (sink_table,) in await self.db.fetch_rows(statement, task)]

    async def read_states(
        self, keys: Collection[StateKey], *, locks: bool, has_scopes: bool = False
    ) -> dict[StateKey, StoredState]:
        """Return the settled sink tables. `locks`: no run can open a published one, and no erasure can change it.

        `has_scopes`: the tasks are scopes. They also have the claims of their owner, and see no other writer.
        The tasks of which a table knows nothing share one state.
        """
        names = {name for _, name in keys}
        lock = f" ORDER BY 1, 2{self.db.for_update}" if locks else ""
        columns = "generation, run, published_generation, published, state_format"
        # The fences come first, so that the other rows are read under their locks.
        fences, identities, claims, writers = await self.db.gather(
            self._select_rows(TARGETS, columns, keys, lock),
            self._select_rows(IDENTITIES, "identity", [*keys, *((FIRST_RECEIPT, name) for name in names)]),
            self._select_claims(keys, has_scopes=has_scopes),
            self._select_writers(() if has_scopes else names),
        )

        known = list(fences)
        # The row without a run holds the bookmarks.
        is_needed = f" AND (position IS NOT NULL AND records > 0 OR run = '' OR run = '{MARKS_RUN}' AND shard = '')"
        positions, counts, staging, with_receipt = await self.db.gather(
            self._select_rows(POSITIONS, "run, published, high", known, is_needed),
            self._select_rows(COUNTS, "min_rows", known, lock),
            self._select_rows(TABLES, "staging", known, " AND staging <> ''"),
            self.find_known_tasks([key for key in keys if not identities[key]]),
        )

        def build_state(key: StateKey) -> StoredState | None:
            task, name = key
            history = _build_settled_history(fences[key], identities[key], positions[key])
            # Another value of the option `table`, such as one with `{stream}`, also leads to this table.
            if history is None or any(sink_table != name for sink_table, *_ in writers[name]):
                return None
            return StoredState(
                add_server_zone(self.db, history),
                _group_claims(name, claims[key]),
                staging=[table for (table,) in staging[key]],
                min_rows=counts[key][0][0] if counts[key] else None,
                has_other_writer=any(set(tasks) != {task} for _, *tasks in writers[name]),
                marks=decode_marks(next((high for run, _, high in positions[key] if run == MARKS_RUN), "")),
                first_receipt=next((text for (text,) in identities[FIRST_RECEIPT, name]), ""),
            )

        named = {(task, name) for name, rows in writers.items() for _, *tasks in rows for task in tasks}
        states = {}
        of_new_tasks: dict[str, StoredState | None] = {}
        for key in keys:
            _, name = key
            if key in with_receipt:
                continue
            if fences[key] or identities[key] or claims[key] or key in named:
                states[key] = build_state(key)
            else:
                if name not in of_new_tasks:
                    of_new_tasks[name] = build_state(key)
                states[key] = of_new_tasks[name]
        return {key: state for key, state in states.items() if state is not None}

    async def find_known_tasks(self, keys: Collection[StateKey]) -> set[StateKey]:
        """Find the tasks of bulk submits that have a receipt or an identity.

        One statement reads both, because a receipt may become an identity at any time.
        """
        return await self._find_stored_places(_locate_receipts(keys))

    async def _find_stored_places(self, places: Mapping[StateKey, tuple[StateKey, int]]) -> set[StateKey]:
        submissions = {row for row, _ in places.values()}
        stored = await self._select_rows(IDENTITIES, "identity", [*places, *submissions])
        receipts = {row: Receipts.decode(text) for row in submissions for (text,) in stored[row]}
        return {
            key
            for key, (row, number) in places.items()
            if stored[key] or (row in receipts and receipts[row].find_state(number))
        }

    async def _lock_receipts(self, keys: Collection[StateKey]) -> None:
        """Lock and read the rows of the tasks' submissions. A missing row is created, so that it can be locked."""
        self._places = _locate_receipts(keys)
        rows = sorted({row for row, _ in self._places.values()})
        if not rows:
            return

        await self._insert_missing_identities(dict.fromkeys(rows, Receipts().encode()))
        stored = await self._select_rows(IDENTITIES, "identity", rows, f" ORDER BY 1, 2{self.db.for_update}")
        if not all(stored[row] for row in rows):
            raise Retryable(f"{self.db.label}: another task has just taken the table over", code="conflict")
        self._receipts = {row: Receipts.decode(text) for row in rows for (text,) in stored[row]}

    async def _insert_missing_identities(self, texts: Mapping[StateKey, str]) -> None:
        """Insert rows of `IDENTITIES` in the order of their keys, and leave those that exist as they are."""
        keys = sorted(texts)
        tasks, names = zip(*keys, strict=True)
        columns = {"task": tasks, "target": names, "identity": [texts[key] for key in keys]}
        keep = self.db.writer.build_upsert_clause(PRIMARY_KEYS[IDENTITIES], PRIMARY_KEYS[IDENTITIES])
        await self.db.writer.insert_rows(self.place.schema, IDENTITIES + self.place.suffix, columns, keep)

    async def read_full_receipt(self, name: str, stored: str) -> str:
        """Expand a task's text in `IDENTITIES` if it is a short receipt of the table `name`. Raises Permanent."""
        if not stored.startswith(SHORT_PREFIX):
            return stored
        key = (FIRST_RECEIPT, name)
        first = await self._select_rows(IDENTITIES, "identity", [key])
        return expand_receipt(stored, next((text for (text,) in first[key]), ""))

    async def list_identities(self) -> list[str]:
        """List the identities of all tasks, without those in the receipts of submissions. Raises Permanent."""
        statement = f"SELECT task, target, identity FROM {self.place.quote_table(self.db, IDENTITIES)}"
        rows = await self.db.fetch_rows(statement)
        first = {name: text for task, name, text in rows if task == FIRST_RECEIPT}
        return [unwrap_identity(expand_receipt(text or "", first.get(name, ""))) for _, name, text in rows]

    async def fence_new_tasks(self, keys: Collection[StateKey]) -> None:
        """Keep others from storing the first state of these tasks. Raises Retryable if one of them was faster."""
        await self._lock_receipts(keys)
        if await self._find_stored_places(self._places):
            raise Retryable(f"{self.db.label}: another executor has stored the same run", code="conflict")

    async def detach_receipt(self, key: StateKey) -> None:
        """Move a task's receipt into a row of its own. No group can give it another until the transaction ends."""
        await self._lock_receipts([key])
        for row, number in self._places.values():
            if receipt := self._receipts[row].pop_receipt(number):
                text, fields = receipt
                self._changed_receipts.add(row)
                state = replace(CompactState.decode(text), fields=fields)
                self.add_row(key, build_identity_row(state.encode()), is_new=True)
                await self.flush_rows()

    async def _select_claims(self, keys: Collection[StateKey], *, has_scopes: bool) -> Mapping[StateKey, list[Row]]:
        owners = {(task, name): (name_shared_owner(task), name) for task, name in keys} if has_scopes else {}
        claims = await self._select_rows(CLAIMS_TABLE, "claim, field", [*keys, *owners.values()])
        for key, owner in owners.items():
            claims[key].extend(claims[owner])
        return claims

    async def _select_writers(self, names: Collection[str]) -> Mapping[str, list[Row]]:
        """For each table, select the sink tables that fill it, each with the first and the last of its tasks."""
        if not names:
            return group_rows([])
        statement = (
            f"SELECT name, target, min(task), max(task) FROM {self.place.quote_table(self.db, TABLES)} "
            f"WHERE name IN ({_list_placeholders(names)}) GROUP BY name, target"
        )
        return group_rows(await self.db.fetch_rows(statement, *names))

    async def _select_rows(
        self, table: str, columns: str, keys: Collection[StateKey], ending: str = ""
    ) -> Mapping[StateKey, list[Row]]:
        selected = defaultdict[StateKey, list[Row]](list)
        if keys:
            rows, values = self._match_keys(table, keys)
            statement = f"SELECT task, {_get_table_column(table)}, {columns} {rows}{ending}"
            for task, name, *row in await self.db.fetch_rows(statement, *values):
                selected[task, name].append(tuple(row))
        return selected

    def _match_keys(self, table: str, keys: Collection[StateKey]) -> tuple[str, list[str]]:
        """Build FROM and WHERE, with their values, for each of the tasks with each of the tables."""
        tasks, names = map(set, zip(*keys, strict=True))
        where = f"task IN ({_list_placeholders(tasks)}) AND {_get_table_column(table)} IN ({_list_placeholders(names)})"
        return f"FROM {self.place.quote_table(self.db, table)} WHERE {where}", [*tasks, *names]

    async def forget_runs(self, keys: Collection[StateKey]) -> None:
        """Delete what `SqlPublisher.drop_leftovers` would of the earlier runs of settled sink tables."""
        tasks, names = map(set, zip(*keys, strict=True))
        assert 1 in (len(tasks), len(names))  # otherwise the condition would match other sink tables too
        for table, condition in ((POSITIONS, " AND position IS NOT NULL"), (TABLES, "")):
            rows, values = self._match_keys(table, keys)
            await self.db.execute(f"DELETE {rows}{condition}", *values)

    def add_row(self, key: StateKey, row: StateRow, *, is_new: bool = False) -> None:
        """Add a row. All rows of a state table must name the same columns.

        `is_new`: the database must refuse the row if another executor has stored one with its key meanwhile.
        """
        task, sink_table = key
        self._add_values(row.table, {"task": task, "target": sink_table, **row.values}, is_new=is_new)

    def _add_values(self, table: str, values: Mapping[str, Any], *, is_new: bool = False) -> None:
        primary_key = tuple(values[column] for column in PRIMARY_KEYS[table])
        self._rows.setdefault((table, is_new), {})[primary_key] = values

    def add_run(self, key: StateKey, run: tuple[int, str], shards: Mapping[str, Checkpoint], *, is_first: bool) -> None:
        """Add the rows of a published run. `run`: its generation and its id."""
        _, name = key
        _, run_id = run
        self.add_row(key, build_fence_row(opened=run, published=run), is_new=is_first)
        self.add_row(key, build_table_row(run_id, name))
        for shard, end in shards.items():
            self.add_row(key, build_checkpoint_row(run_id, shard, end, PUBLISHED))

    def add_claims(self, ownership: TableOwnership, claims: Claims, stored: Claims) -> None:
        for (name, claim), fields in claims.items():
            for field in fields - stored.get((name, claim), set()):
                self._add_values(CLAIMS_TABLE, ownership.build_claim_row(name, claim, field))

    def add_compact_state(self, key: StateKey, state: CompactState, first_receipt: str) -> None:
        """Add the first state of a task. Call `fence_new_tasks` before. `first_receipt`: see `StoredState`."""
        if key in self._places:
            row, number = self._places[key]
            self._receipts[row].add_receipt(number, replace(state, fields=[]).encode(), state.fields)
            self._changed_receipts.add(row)
            return

        text = state.encode()
        if first_receipt:
            text = shorten_receipt(text, first_receipt)
        else:
            # This receipt stays long, because another transaction may be the one that stores the first.
            _, name = key
            self._first_receipts.setdefault((FIRST_RECEIPT, name), text)
        self.add_row(key, build_identity_row(text), is_new=True)

    async def flush_rows(self) -> None:
        """Write the added rows. They are sorted, so that two transactions lock them in the same order."""
        for submission in self._changed_receipts:
            self.add_row(submission, build_identity_row(self._receipts[submission].encode()))

        writer = self.db.writer
        async with self.db.queue.collect():
            for (table, is_new), rows in self._rows.items():
                ordered = [row for _, row in sorted(rows.items())]
                columns = {column: [row[column] for row in ordered] for column in ordered[0]}

                key = PRIMARY_KEYS[table]
                # With an update in `TABLES`, all workers would wait for the row of `COMPACT_TASKS`.
                upserted = key if table == TABLES else list(columns)
                on_conflict = "" if is_new else writer.build_upsert_clause(upserted, key)
                await writer.insert_rows(self.place.schema, table + self.place.suffix, columns, on_conflict)
            if self._first_receipts:
                await self._insert_missing_identities(self._first_receipts)


def _build_settled_history(
    fences: Sequence[Row], identities: Sequence[Row], positions: Sequence[Row]
) -> SinkHistory | None:
    """Build the history of a sink table from its rows in three state tables.

    None: it is not settled, or not readable.
    """
    [(*opened, generation, run, state_format)] = fences or [(None, None, 0, "", STATE_FORMAT)]
    [(identity,)] = identities or [("",)]
    # The row without a run holds the bookmarks.
    shards = {(shard_run, status) for shard_run, status, _ in positions if shard_run not in ("", MARKS_RUN)}
    bookmarks = next((high for shard_run, _, high in positions if not shard_run), "")

    # No run has opened the sink table since the last publish, and no shard has unpublished records.
    is_published = opened in ([None, None], [generation, run]) and shards <= {(run, PUBLISHED)}
    is_readable = state_format == STATE_FORMAT and not is_compact(identity)
    if not (is_published and is_readable):
        return None
    return SinkHistory(identity=identity or "", generation=generation or 0, run=run or "", bookmarks=bookmarks)


def _group_claims(name: str, rows: Sequence[Row]) -> Claims:
    return {(name, kind): {field for (field,) in fields} for kind, fields in group_rows(rows).items()}


def unwrap_identity(identity: str) -> str:
    """Return the identity that the node has stored, also if it is part of a `CompactState` in full."""
    if not is_compact(identity):
        return identity
    return CompactState.decode(identity).identity


def is_compact(identity: str | None) -> bool:
    return (identity or "").startswith((COMPACT_PREFIX, SHORT_PREFIX))


async def insert_first_identity(ownership: TableOwnership, name: str, identity: str) -> None:
    """Store the identity of a task, unless it has one or a `CompactState`. No group stores its first run afterwards."""
    async with ownership.db.transaction() if locate_receipt(ownership.task) else contextlib.nullcontext():
        await StoredStates(ownership.db, ownership.state.place).detach_receipt((ownership.task, name))
        await ownership.state.insert_missing_row(build_identity_row(identity))


async def load_expanded_state(ownership: TableOwnership, name: str) -> SinkHistory:
    """Do what `TableOwnership.load_state` does, for a task that may have a `CompactState`."""
    key = (ownership.task, name)
    stored = StoredStates(ownership.db, ownership.state.place)
    history = await ownership.load_state()
    if not history.identity and await stored.find_known_tasks([key]):
        async with ownership.db.transaction():
            await stored.detach_receipt(key)
    elif not is_compact(history.identity):
        return history

    await _expand_state(ownership, name)
    return await ownership.load_state()


async def _expand_state(ownership: TableOwnership, name: str) -> None:
    """Replace the task's `CompactState`, if it has one. Its row stays locked until the transaction ends."""
    async with ownership.db.transaction():
        for (identity,) in await ownership.state.select_rows(IDENTITIES, "identity", ownership.db.for_update):
            if is_compact(identity):
                stored = StoredStates(ownership.db, ownership.state.place)
                state = CompactState.decode(await stored.read_full_receipt(name, identity))
                shards = {shard: Checkpoint(*end) for shard, end in state.shards.items()}
                stored.add_run((ownership.task, name), (state.generation, state.run), shards, is_first=False)
                stored.add_row((ownership.task, name), build_identity_row(state.identity))
                await stored.flush_rows()

                for claim in (TableClaim.OPENED, TableClaim.JOINED, TableClaim.PUBLISHED):
                    await ownership.add_claim(name, claim)
                await ownership.add_claim(name, TableClaim.WROTE, state.fields)
                await ownership.refresh_claims()


def _get_table_column(table: str) -> str:
    return "name" if table == CLAIMS_TABLE else "target"


def _list_placeholders(values: Collection[str]) -> str:
    return ", ".join(PLACEHOLDER * len(values))
