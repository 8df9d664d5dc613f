"""Change data capture (CDC): what a source that follows the log of a database exchanges with the node and the sink.

One shard reads the log for all tables of a task. `Batch.stream` names the table, and `Batch.schema.key` its key.

Records. A record is a row after its change, with the fields `_change` ("read", "insert", "update" or "delete") and
`_changed_at`. A delete has at least the key. A change of the key is a delete, directly followed by an insert. If the
log omits values that did not change, the record lacks them and names their fields in `_unchanged`. If its key has
changed too, `_previous_key` holds the key under which these values are stored.

Transforms never see these fields. They get whole rows, the old ones as well as the new ones, and the node adds the
fields again afterwards.

Mirrors. A sink that `mirrors_changes` keeps one row for each key. A table is loaded aside: the batches that have a
`ChangeStep.load` go into a hidden table, which the action "swap" puts in the place of the visible one. Other sinks get
a history: all records in order, and a record with `_change` "truncate" or "reload" where a table starts anew. The
records of a history also have `_table`, and `_sequence`, a number that rises from each record to the next.

Events. A sink that `publishes_changes` gets a history with more detail, from which it can build change events:
`ChangeStep.key` and `ChangeStep.origin`, and in its records `OLD_ROW` and `LOG_POSITION`. Values are only omitted from
updates, and only if their type `is_markable`; or if the row was gone before they could be read from the table. A table
does not start anew when a column is added or dropped.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, Protocol

import msgspec

from collect_node._data.types import Schema, Type
from collect_node._plugin.faults import TABLE_STOPPED, Fault
from collect_node._plugin.old_texts import add_old_fault

CHANGE = "_change"
CHANGED_AT = "_changed_at"
UNCHANGED = "_unchanged"
PREVIOUS_KEY = "_previous_key"
TABLE = "_table"
SEQUENCE = "_sequence"
OLD_ROW = "_collect_old_row"
"""With `ChangeContext.needs_old_rows`: the row before an update or a delete, if the log has it. Only a sink that
`publishes_changes` gets it, after the same transforms as the new row."""
LOG_POSITION = "_collect_log_position"
"""With `ChangeContext.publishes`, if the log has numbers: the id of the transaction, the position of the change, and
that of the previous commit. A delete and an insert at the same position are one update."""
CHANGE_FIELDS = (CHANGE, CHANGED_AT, UNCHANGED, PREVIOUS_KEY)


def is_markable(own: Type) -> bool:
    """Check whether an event can have a placeholder for an omitted value of this type."""
    if own.kind == "list":
        return own.children[0].type.kind in ("text", "binary", "int32", "int64", "uuid")
    return own.kind in ("text", "json", "binary")


class TableOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """Where a table is in its source.

    Attributes:
        system: "postgresql" or "mysql".
        schema: "" if the system has only databases.
        required: The columns that are NOT NULL.
        serial: The columns whose default is the next number of a sequence.
        key_defaults: Each column of the key that has a default, with the SQL expression of that default.

    """

    system: str
    database: str
    schema: str
    table: str
    required: tuple[str, ...] = ()
    serial: tuple[str, ...] = ()
    key_defaults: tuple[tuple[str, str], ...] = ()


class ChangeStep(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a batch of changes means besides its records.

    Attributes:
        action: A batch with an action has no records. "begin" starts the `load`, and "swap" makes it visible.
            "truncate" deletes all rows. Swaps have a commit of their own.
        load: The id of the hidden table that the batch is for; "" for the visible one. Tables may share an id.
        refreshes: The user has asked for this load, so it replaces the rows whatever the sink does with deleted ones.
        continues: The next batch belongs to the same commit.
        is_page: The records were read from the table, not from the log.
        key: With `ChangeContext.needs_old_rows`: the key of the table in the source. The schema of a history has none.
        origin: With `ChangeContext.publishes`, for a table of an SQL database.
        dropped: In a checkpoint: the streams whose tables the source no longer has.
        old_rows_remedy: With `needs_old_rows`: how to make the log hold whole old rows; "" if it does.

    """

    action: Literal["", "begin", "swap", "truncate"] = ""
    load: str = ""
    refreshes: bool = False
    continues: bool = True
    is_page: bool = False
    key: tuple[str, ...] = ()
    old_rows_remedy: str = ""
    origin: TableOrigin | None = None
    dropped: tuple[str, ...] = ()


class TableRules(msgspec.Struct, frozen=True, kw_only=True):
    """What the task says about one table.

    Attributes:
        skip: Leave the table out.
        digest: Changes when the task changes what is stored of the table. It is then loaded again.
        refreshed: Rises each time that the user asks to load the table again.
        needs_full_rows: A transform or the sink cannot handle omitted values, so they must be read from the table.

    """

    skip: bool = False
    digest: str = ""
    refreshed: int = 0
    needs_full_rows: bool = False


class RowCount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rows that a task has put into the mirror of a table since its last load, and those that it has deleted.

    `is_estimate`: the effect of some changes is unknown. `max_rows`: the mirror can have no more rows of the task, even
    if each update has added one and no delete has found one. None if that is unknown too.
    """

    added: int = 0
    removed: int = 0
    is_estimate: bool = False
    max_rows: int | None = None

    @property
    def rows(self) -> int:
        """The number of rows that the mirror has if nobody else has changed it."""
        return self.added - self.removed


class MirrorCounter(Protocol):
    """The part of the node that counts the rows of mirrors. Each method gets the states of all tables, by name.

    The sink must have committed the last checkpoint, because the counts are compared with it.
    """

    def update_counts(self, tables: Mapping[str, "TableState"]) -> None:
        """Add the changes that were written since the last call. Call it before each checkpoint."""

    async def count_new_copies(self, tables: Mapping[str, "TableState"], *, is_loaded: bool) -> None:
        """Count the live copies that have no count. Call it after a commit. `is_loaded`: they have all rows."""

    async def has_added_rows(self, tables: Mapping[str, "TableState"], table: str) -> bool:
        """Check whether a table's copy has more rows than the task has left there."""

    async def explain_added_rows(
        self, tables: Mapping[str, "TableState"], table: str, *, truncates: bool = False
    ) -> str:
        """Say why a load, or a TRUNCATE, must not delete the rows of a table's copy unasked; "" if it may."""

    async def find_emptied_copies(self, tables: Mapping[str, "TableState"], names: Collection[str]) -> list[str]:
        """Return the named tables whose copies somebody else has emptied or dropped."""


class Renames(msgspec.Struct, frozen=True, kw_only=True):
    """What has come to stand under the names of a table since its known version.

    Attributes:
        is_replaced: Another table may have taken its place.
        former_name: The name that this other table had, if it is known.
        columns: The old and the new name of each renamed column.

    """

    is_replaced: bool = False
    former_name: str = ""
    columns: tuple[tuple[str, str], ...] = ()


class Alteration(msgspec.Struct, frozen=True, kw_only=True):
    """A change of a table's definition whose effect on the rows is known, so that its mirror needs no load.

    Attributes:
        schema: The columns and the key afterwards. A new column is NULL in the existing rows, unless it is `filled`.
        dropped: The old names of the columns that are gone.
        renamed: The old name of a column -> its new name.
        widened: The new names of the columns whose type allows more values now. Their values are unchanged.
        filled: A new column -> the value that all existing rows have, in its JSON form.
        new_name: The new name of the table; "" if it keeps its name.

    """

    schema: Schema
    dropped: tuple[str, ...] = ()
    renamed: dict[str, str] = {}
    widened: tuple[str, ...] = ()
    filled: dict[str, Any] = {}
    new_name: str = ""

    @property
    def is_compatible(self) -> bool:
        """Whether later changes fit the copy, even if it has not been altered."""
        return not (self.dropped or self.renamed or self.widened or self.new_name)

    @property
    def changes_rows(self) -> bool:
        """Whether a stored row differs from that of the source afterwards, by a name or by a value."""
        return bool(self.dropped or self.renamed or self.filled or self.new_name)

    def describe(self) -> str:
        """Say what has happened in the source, without any value."""
        parts = []
        if self.new_name:
            parts.append(f"it was renamed to {self.new_name}")
        parts += [f"column {name} was dropped" for name in self.dropped]
        parts += [f"column {old} was renamed to {new}" for old, new in self.renamed.items()]
        parts += [f"column {name} has a wider type" for name in self.widened]
        parts += [f"column {name} was added with a default" for name in self.filled]
        return ", ".join(parts)


class MirrorEditor(Protocol):
    """The part of the node that applies an `Alteration` to the mirror of a table."""

    def explain_obstacle(self, table: str) -> str:
        """Say why the task never alters the copy of this table; "" if it may try."""

    async def alter_copy(self, table: str, alteration: Alteration, *, is_only_table: bool) -> str:
        """Alter the copy, and return "". Call it directly after a commit.

        Otherwise return the reason. The copy may be partly altered then, and also after an error, so it needs a load.
        """


class ChangeContext(msgspec.Struct, frozen=True, kw_only=True):
    """What a source that `captures_changes` must know about its task.

    Attributes:
        owner: Identifies the task among the tasks of all meshes, for the names of what the source creates on its
        server. mirrors: The sink holds a mirror. Otherwise it gets a history. whole_transactions: The sink can `flush`,
        so a commit may wait for the end of a transaction of any size. exact_resume: The shard resumes where the sink
        has committed. Otherwise it may resume at an earlier position. starts_over: The sink has records from before a
        full refresh. is_reload: With `starts_over`: nobody has asked for a full refresh, so the sink keeps the rows
        that it keeps after a delete. earlier_tables: With `is_reload`: the states of the tables before it, as far as
        they are known. named_tables: The tables that `[streams]` names without wildcards. get_rules: Returns the rules
        for the table with this name. admit_table: `admit_table(name, is_first_look=..., is_followed=...)` is False for
        a new table that the task holds back. `is_first_look`: the log begins anew. `is_followed`: the position has the
        table. explain_unmasking: Says how these renames of a table may let hidden values pass under a name that the
        task has admitted; "" if they cannot. list_names: Returns the tables and columns that the task has admitted, if
        its checkpoints must keep them. commit_seconds: The time between two commits of a history. interleaves_tables:
        The batches of a history must keep the order of the changes across tables. needs_old_rows: The task has a
        transform or a key of its own, or it `publishes`. Records should have `OLD_ROW`. publishes: The sink
        `publishes_changes`. counter: None if nothing is written, as in a preview. refuses_tables: A preview raises for
        a table that cannot be followed. A task that has begun only stops it. editor: None if the sink holds no mirror,
        or if nothing is written. host: The name of the node, for the fault of a table that stops.

    """

    owner: str = ""
    host: str = ""
    mirrors: bool = False
    whole_transactions: bool = False
    exact_resume: bool = True
    starts_over: bool = False
    is_reload: bool = False
    earlier_tables: "dict[str, TableState]" = {}
    named_tables: frozenset[str] = frozenset()
    get_rules: Callable[[str], TableRules] = lambda _: TableRules()
    admit_table: Callable[..., bool] = lambda _, **__: True
    explain_unmasking: Callable[[str, Renames], str] = lambda *_: ""
    list_names: Callable[[], Any] = lambda: None
    commit_seconds: float = 1.0
    interleaves_tables: bool = True
    needs_old_rows: bool = False
    publishes: bool = False
    counter: MirrorCounter | None = None
    refuses_tables: bool = True
    editor: MirrorEditor | None = None

    def may_alter(self, table: str) -> bool:
        """Check whether an `Alteration` of this table is offered to the sink."""
        return self.editor is not None and not self.editor.explain_obstacle(table)

    def may_rename(self, table: str, new_name: str) -> bool:
        """Check whether the copy of a table may follow it to a new name."""
        return self.may_alter(table) and self.may_alter(new_name) and table not in self.named_tables


class ChangePreview(msgspec.Struct, frozen=True, kw_only=True):
    """What a first run would find.

    Attributes:
        keys: Each table that the options select -> its key. It includes the tables that the task skips.
        warnings: The settings with which following the log can harm the source, each with its remedy.

    """

    keys: dict[str, list[str]]
    warnings: list[str] = []


class SlotSize(msgspec.Struct, frozen=True):
    """The bytes of log that a replication slot has not read, and those that the server keeps for it.

    `at`: when they were measured, in seconds since the epoch.
    """

    unread: int
    retained: int
    at: float


class TableState(msgspec.Struct, kw_only=True, omit_defaults=True):
    """How far the copy of one table is.

    A table is in one `phase`, which `begin_load`, `finish_load` and `stop` change:

        pending   it gets no changes, and its load has not begun
        loading   its rows are being read; if it is `live`, its earlier copy gets the changes meanwhile
        live      its copy follows the log, and may be `altering`
        stopped   it has a fault; a new load is tried later, unless it `waits`
        dropped   the source no longer has it

    The phase is stored as `status`, `load` and `live`.

    Attributes:
        version: The definition of the table, in a form that only the source understands.
        digest, refreshed: The values that the table's `TableRules` had. If either changes, it is loaded again.
        live: The visible copy gets the changes. That may be so during a load too.
        load, refreshes: During a load, the id of the hidden table, and whether the user has asked for the load.
        ranges: What the load has yet to read. None: it has not begun to read.
        status: "stopped" if the table cannot be followed, and "dropped" if the source no longer has it.
        reason: Why it has this status, or why it is being loaded.
        code: The code of the error that stopped it; "" if the catalogue shows the problem. The code and the reason stay
            while a new load tries whether the cause is gone.
        fault: That error as a value.
        waits: It stays stopped until the user asks for a new load, or its definition or its rules change.
        records: The rows and changes that were read since its last load began.
        count: The rows of its mirror at this checkpoint, unless others have changed it. None: they are unknown.
        min_rows: The rows that the last count has found in its mirror, less those that the task has deleted since.
        writes: The changes and loads that its mirror has got since that count.
        altering: Set if its copy is altered after this checkpoint. If the task resumes here, the table needs a load. It
            stays live meanwhile if the alteration `is_compatible`.

    """

    version: Any = None
    digest: str = ""
    refreshed: int = 0
    live: bool = False
    load: str = ""
    refreshes: bool = False
    ranges: list[Any] | None = None
    status: Literal["", "stopped", "dropped"] = ""
    reason: str = ""
    code: str = ""
    fault: Fault | None = None
    waits: bool = False
    records: int = 0
    count: RowCount | None = None
    min_rows: int = 0
    writes: int = 0
    altering: Literal["", "compatible", "incompatible"] = ""

    def __post_init__(self) -> None:
        if self.status == "stopped" and self.fault is None:
            add_old_fault(self, self.reason, self.code)

    @property
    def phase(self) -> Literal["pending", "loading", "live", "stopped", "dropped"]:
        """The state of the table."""
        if self.status:
            return self.status
        if self.load:
            return "loading"
        return "live" if self.live else "pending"

    def begin_load(self, load: str, *, stays_live: bool) -> None:
        """Enter the phase "loading". `stays_live`: a copy that gets the changes may keep getting them."""
        self._leave_phase(live=self.live and stays_live and self.altering != "incompatible")
        self.load = load
        self.records = 0

    def finish_load(self) -> None:
        """Enter the phase "live", because the loaded rows have replaced the copy."""
        self._leave_phase(live=True)
        self.refreshes = False
        self.forget_counts()

    def stop(self, phase: Literal["stopped", "dropped"]) -> None:
        """Enter a phase in which the copy stays as it is."""
        self._leave_phase(live=False)
        self.status = phase

    def _leave_phase(self, *, live: bool) -> None:
        self.live = live
        self.load = ""
        self.ranges = None
        self.status = ""
        self.waits = False
        self.altering = ""

    def forget_counts(self) -> None:
        """Note that a load has replaced the rows of the mirror."""
        self.count = None
        self.min_rows = 0
        self.writes = 1

    @property
    def shown_status(self) -> str:
        """The `status`, in which a table counts as stopped until a new load has succeeded."""
        return "stopped" if self.code else self.status

    @property
    def shown_reason(self) -> str:
        """The `reason` that belongs to `shown_status`."""
        return f"{self.reason} (a new load is running)" if self.code and self.load else self.reason


def build_stop_alert(table: str, reason: str) -> tuple[str, Fault]:
    """Return the text and the fault of the alert about a stopped table."""
    return f"table {table} is no longer followed: {reason}", Fault(table=table, cause=TABLE_STOPPED)


class ChangePosition(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The position of a source that `captures_changes`. The node reads it to show the tables and the lag.

    Attributes:
        log: The position in the log, at the end of a transaction.
        origin: Identifies the server, and what the source has created there.
        tables: The state of each table.
        delivered: Table -> how many changes of the transaction after `log` are stored already.
        step: Counts the checkpoints, so that no two are equal.
        at: When the checkpoint was made, in seconds since the epoch.
        lag: The seconds by which the checkpoint was behind the source at that time.
        lag_bytes: The same in bytes of the log; None if the source cannot tell.
        warnings: The warnings of the `ChangePreview` in the attempt that has begun to follow the log.
        sequence: The last `_sequence` of a history.
        synced_at: The checkpoint has every transaction that was visible in the source at this time.
        names: What `ChangeContext.list_names` has returned.

    """

    log: Any
    origin: dict[str, Any] = {}
    tables: dict[str, TableState] = {}
    delivered: dict[str, int] = {}
    step: int = 0
    at: float = 0
    lag: float = 0
    lag_bytes: int | None = None
    warnings: list[str] = []
    sequence: int = 0
    synced_at: float = 0
    names: Any = None
