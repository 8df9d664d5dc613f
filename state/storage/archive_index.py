"""The side tables of the archive, by which SQLite finds and counts its rows.

    row_states    one entry for each row and state of its tasks. Each filter and order is a range of one of its indexes
    task_counts   their sums by slot, tenant and state, so that a start reads no row
    task_batches  the first submit and the last end of each batch
    row_heads     the envelopes that a row covers; see `Archive.list_missed_rows`
    unindexed     the rows that have changed since these tables were brought up to date

They are derived from the table `archived`, whose triggers note each change in `unindexed`. So an archive that lacks
them gets them when it is opened. They have no checksums; a salvage builds them again.
"""
# ruff: noqa: S608 -- the statements are built from constants

import sqlite3
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple, Protocol

from state.merge import TERMINAL

NO_TASKS = ""
"""The state under which an archive row is indexed if all its tasks are deleted."""
ALL_STATES = (NO_TASKS, *sorted(TERMINAL))
ALL_SLOTS = range(1 << 62)

_TABLES = ("row_states", "task_counts", "task_batches", "row_heads", "unindexed")
_ARCHIVE_TRIGGERS = ("archived_insert", "archived_update", "archived_delete")
_SCHEMA = """
begin immediate;
create table row_states (
    state text, slot integer, submission text, tasks integer, tenant text, batch text, is_named integer,
    created_ms integer, ended_ms integer, primary key (state, slot, submission)
) without rowid;
create index all_by_end on row_states (state, ended_ms);
create index tenant_by_id on row_states (tenant, state);
create index tenant_by_end on row_states (tenant, state, ended_ms);
create index named_by_id on row_states (is_named, state) where is_named = 1;
create index named_by_end on row_states (is_named, state, ended_ms) where is_named = 1;
create index batch_by_id on row_states (batch, tenant, state) where batch <> '';
create index batch_by_end on row_states (batch, tenant, state, ended_ms) where batch <> '';
create index batch_by_submit on row_states (batch, tenant, created_ms) where batch <> '' and tasks > 0;

create table task_counts (
    slot integer, tenant text, state text, tasks integer, entries integer, primary key (slot, tenant, state)
) without rowid;
create trigger count_entry after insert on row_states begin
    insert into task_counts values (new.slot, new.tenant, new.state, new.tasks, 1)
    on conflict (slot, tenant, state) do update set tasks = tasks + new.tasks, entries = entries + 1;
end;
create trigger uncount_entry after delete on row_states begin
    update task_counts set tasks = tasks - old.tasks, entries = entries - 1
    where slot = old.slot and tenant = old.tenant and state = old.state;
    delete from task_counts where slot = old.slot and tenant = old.tenant and state = old.state and entries = 0;
end;

create table task_batches (
    batch text, tenant text, created_ms integer, ended_ms integer, primary key (batch, tenant)
) without rowid;
create index batches_by_submit on task_batches (created_ms);
create index batches_by_tenant on task_batches (tenant, created_ms);
create trigger extend_batch after insert on row_states when new.batch <> '' and new.tasks > 0 begin
    insert into task_batches values (new.batch, new.tenant, new.created_ms, new.ended_ms)
    on conflict (batch, tenant) do update
    set created_ms = min(created_ms, new.created_ms), ended_ms = max(ended_ms, new.ended_ms);
end;
create trigger shorten_batch after delete on row_states when old.batch <> '' begin
    update task_batches set created_ms = (
        select min(created_ms) from row_states indexed by batch_by_submit
        where batch = old.batch and tenant = old.tenant and batch <> '' and tasks > 0
    ) where batch = old.batch and tenant = old.tenant;
    delete from task_batches where batch = old.batch and tenant = old.tenant and created_ms is null;
end;

create table row_heads (slot integer, submission text, heads blob, primary key (slot, submission)) without rowid;

create table unindexed (slot integer, submission text, primary key (slot, submission)) without rowid;
create trigger archived_insert after insert on archived begin
    insert or ignore into unindexed values (new.slot, new.batch);
end;
create trigger archived_update after update on archived begin
    insert or ignore into unindexed values (old.slot, old.batch), (new.slot, new.batch);
end;
create trigger archived_delete after delete on archived begin
    insert or ignore into unindexed values (old.slot, old.batch);
end;
insert into unindexed select slot, batch from archived;
commit;
"""
_UNBATCHED_INDEXES = """
create index if not exists unbatched_by_id on row_states (state) where batch = '';
create index if not exists unbatched_by_end on row_states (state, ended_ms) where batch = '';
create index if not exists unbatched_named_by_id on row_states (is_named, state) where batch = '' and is_named = 1;
"""
"""Indexes that older archives lack. SQLite keeps them up to date even under a version that does not know them."""
_DELETE_STATES = f"delete from row_states where state in {ALL_STATES} and slot = ? and submission = ?"


class RowHeader(Protocol):
    """The indexed fields of an `ArchiveRow`."""

    @property
    def tenant(self) -> str: ...
    @property
    def batch(self) -> str: ...
    @property
    def name(self) -> str | None: ...
    @property
    def states(self) -> Mapping[str, int]: ...
    @property
    def created_ms(self) -> int: ...
    @property
    def ended_ms(self) -> int: ...


class RowSearch(NamedTuple):
    """The filters and the order of a search in the archive.

    Attributes:
        states: A row must have one of these states as a key of `ArchiveRow.states`.
        is_named: Whether to select only the rows of named tasks.
        by_end: Whether to order the rows by the time at which they ended, instead of by slot and id.
        batched: True selects only the rows of task batches, and False only the other rows.

    """

    states: Collection[str] = ALL_STATES
    slots: range = ALL_SLOTS
    tenant: str | None = None
    batch: str | None = None
    is_named: bool = False
    ended_after_ms: int = -1
    by_end: bool = False
    is_descending: bool = False
    batched: bool | None = None

    def matches_row(self, slot: int, row: RowHeader) -> bool:
        """Check a row against the filters in Python. This serves for rows that are not in SQLite yet."""
        if slot not in self.slots or self.tenant not in (None, row.tenant) or self.batch not in (None, row.batch):
            return False
        if row.ended_ms <= self.ended_after_ms or (self.is_named and not row.name):
            return False
        if self.batched not in (None, bool(row.batch)):
            return False
        return any(state in self.states for state in _list_states(row))

    def build_query(self, state: str, columns: str, after: tuple[Any, ...], limit: int) -> tuple[str, list[Any]]:
        """Return the SQL query and its parameters for one page of matching rows.

        Each result begins with `ended_ms`, `slot` and `submission`. A search by `batch` must also have a `tenant`.

        Args:
            state: The one state that this query selects.
            columns: Further columns to select from the table `archived`, which has the alias `a`.
            after: The first three values of the previous page's last result. Empty for the first page.

        """
        conditions: dict[str, tuple[Any, ...]] = {"s.state = ?": (state,)}
        if self.tenant is not None:
            conditions["s.tenant = ?"] = (self.tenant,)
        if self.batch is not None:
            conditions["s.batch = ? and s.batch <> ''"] = (self.batch,)
        if self.is_named:
            conditions["s.is_named = 1"] = ()
        if self.batched is not None:
            conditions["s.batch <> ''" if self.batched else "s.batch = ''"] = ()

        # SQLite uses one lower and one upper bound of an index. A plus sign keeps it from using any other condition.
        if self.by_end:
            order = ["s.ended_ms", "s.slot", "s.submission"]
            low, high = (self.ended_after_ms + 1, -1, ""), (1 << 62, 0, "")
            conditions["+s.slot >= ? and +s.slot < ?"] = (self.slots.start, self.slots.stop)
        else:
            order = ["s.slot", "s.submission"]
            low, high = (0, self.slots.start, ""), (0, self.slots.stop, "")
            conditions["+s.ended_ms > ?"] = (self.ended_after_ms,)
        if after and self.is_descending:
            high = after
        elif after:
            low = after
        for operator, bound in ((">", low), ("<", high)):
            conditions[f"({', '.join(order)}) {operator} ({', '.join('?' * len(order))})"] = bound[-len(order) :]

        index = self._choose_index()
        direction = " desc" if self.is_descending else ""
        query = (
            f"select s.ended_ms, s.slot, s.submission, {columns} from row_states s {index and f'indexed by {index}'}"
            " cross join archived a on a.slot = s.slot and a.batch = s.submission"
            f" where {' and '.join(conditions)} order by {', '.join(name + direction for name in order)} limit ?"
        )
        return query, [*(value for values in conditions.values() for value in values), limit]

    def _choose_index(self) -> str:
        """Name the index of the most selective filter, which SQLite cannot know. "" is the primary key."""
        order = "end" if self.by_end else "id"
        if self.batched is False:
            return "unbatched_named_by_id" if self.is_named and not self.by_end else f"unbatched_by_{order}"
        if self.is_named:
            return f"named_by_{order}"
        if self.batch is not None:
            return f"batch_by_{order}"
        if self.tenant is not None:
            return f"tenant_by_{order}"
        return "all_by_end" if self.by_end else ""


def _list_states(row: RowHeader) -> list[str]:
    return [state for state in row.states if state in TERMINAL] or [NO_TASKS]


def ensure_index(db: sqlite3.Connection) -> None:
    """Create the archive's index tables if they are missing, and then list all rows in the table `unindexed`."""
    if not db.execute("select 1 from sqlite_master where name = 'unindexed'").fetchone():
        db.executescript(_SCHEMA)
    db.executescript(_UNBATCHED_INDEXES)


def drop_index(db: sqlite3.Connection) -> None:
    """Drop the archive's index tables and their triggers. Call it in a transaction."""
    for trigger in _ARCHIVE_TRIGGERS:
        db.execute(f"drop trigger if exists {trigger}")
    for table in _TABLES:
        db.execute(f"drop table if exists {table}")


def index_row(db: sqlite3.Connection, slot: int, submission: str, row: RowHeader | None) -> None:
    """Update the index tables for one archive row, and delete its entry in `row_heads`.

    Args:
        row: The new header, or None if the row was deleted.

    """
    key = slot, submission
    db.execute(_DELETE_STATES, key)
    db.execute("delete from row_heads where slot = ? and submission = ?", key)
    db.execute("delete from unindexed where slot = ? and submission = ?", key)
    if row is None:
        return

    fields = row.tenant, row.batch, bool(row.name), row.created_ms, row.ended_ms
    entries = [(state, *key, row.states.get(state, 0), *fields) for state in _list_states(row)]
    db.executemany("insert into row_states values (?, ?, ?, ?, ?, ?, ?, ?, ?)", entries)
