"""What a database must provide so that its changes can be followed."""

import glob
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

from collect_node._plugin.base import OptionsT
from collect_node._plugin.changes import Alteration, ChangePosition, Renames, TableOrigin
from collect_node._plugin.faults import CHANGES_LOST, Fault
from collect_node._plugin.remedies import Rerun, SetOption
from collect_node.plugin import CollectContext, Effect, FollowsLog, Permanent, Record, Rejected, Schema, Source
from plugins.changes.stops import StopsTables
from plugins.shared.tables.names import INTERNAL_PREFIX, matches_name


class Change(NamedTuple):
    """A changed row. `record` has the fields of `collect_node._plugin.changes`, and `schema` only those of the table.

    All changes between two changes of the table's definition should have the same `schema` object.
    `old`: the row before an update or a delete, if the log has all of it.
    """

    table: str
    schema: Schema
    record: Record | Rejected
    old: Record | None = None


class Commit(NamedTuple):
    """The end of a transaction, or progress of the log between transactions. Reading can resume at `position`.

    `time`: the time of the commit, in seconds since the epoch; None if nothing was committed. `urgent`: the server
    waits for `confirm_position`.
    """

    position: Any
    time: float | None = None
    urgent: bool = False


class Truncate(NamedTuple):
    """All rows of the table were deleted."""

    table: str


class Reload(NamedTuple):
    """The table has changed in a way that the log does not describe row by row. `reason` is shown to the user.

    `compatible`: later changes still fit the visible copy, so it keeps getting them during the load. `refreshes`: the
    copy has no rows to keep, so it may get new types; see `ChangeStep`. `only_adds_or_drops`: columns were added or
    dropped, and nothing else is known to have changed. A task that `publishes` then raises an alert instead.
    """

    table: str
    reason: str
    compatible: bool = False
    refreshes: bool = False
    only_adds_or_drops: bool = False


class Alter(NamedTuple):
    """The definition of the table has changed here, and later changes have the new one.

    It is a transaction of its own, and its `Commit` must end the list of events.
    """

    table: str
    alteration: Alteration


class CatalogChange(NamedTuple):
    """Some table may have been created, changed or dropped, so `list_tables` should be called soon."""


Event = Change | Commit | Truncate | Reload | Alter | CatalogChange


class TableInfo(NamedTuple):
    """A table as the catalogue has it now.

    Attributes:
        version: A short JSON value, made of lists, that changes with the table's definition.
        reload: Set if it has changed since the known version in a way that needs a load.
        problem: Why it cannot be followed, and the remedy.
        warning: What its copy will lack. Shown once for each load.
        keyless: It has no key. Its pages then come from one snapshot, while the log waits. Afterwards the log must
            leave out the transactions that this snapshot contains.
        old_rows_remedy: How to make the log hold its whole rows before each change; "" if it does.
        needs_full_rows: The sink may lack the earlier version of a changed row, as when an update brings it into a row
            filter. Values that the log omits are therefore read from the table.
        alter: Set if it has changed since the known version in a way that needs no load. It names the table as it was
            known. If the task `may_alter` it, all later events must have the new definition, also the older ones.
        renames: The renamed columns since the known version. They may bring masked values under an unmasked name.
        is_waiting: The `problem` may pass by itself, as a lock does.

    """

    version: Any
    reload: Reload | None = None
    problem: str = ""
    warning: str = ""
    keyless: bool = False
    old_rows_remedy: str = ""
    needs_full_rows: bool = False
    alter: Alter | None = None
    renames: Renames = Renames()
    is_waiting: bool = False


class TablePage(NamedTuple):
    """Rows of a table, without change fields. `rest`: what remains of the range; None if nothing does."""

    records: Sequence[Record]
    schema: Schema
    rest: Any = None
    bytes: int = 0
    rejected: Sequence[Rejected] = ()


class LogSource(Source[OptionsT], FollowsLog, StopsTables):
    """The log and the tables of a database. Subclass `ChangeSource`, which follows them.

    The options need `initial_snapshot`, `idle_timeout`, `stream`, `tables` and `exclude`. `prepare_load` and
    `read_page` run at the same time as all other methods, so they need connections of their own.
    """

    modes = frozenset({"incremental"})
    effect = Effect.EXACTLY_ONCE
    resumes_last_run = columnar = True
    deterministic = False
    stream_filters: ClassVar[tuple[str, ...]] = ("tables", "exclude")
    whole_table: Any = (None, None)
    """The range for `read_page` that covers every key."""
    snapshot_tables: frozenset[str] = frozenset()
    """The tables that `read_page` reads as they were where `open_log` has begun. Tables are only ever removed."""

    async def acknowledge(self, position: Any) -> None:
        await self.confirm_position(position["log"])

    @property
    @abstractmethod
    def only_table(self) -> str:
        """The table, if the options name a single one; otherwise ""."""

    def selects_table(self, name: str) -> bool:
        """Check whether the options include a table."""
        if self.only_table:
            return name == self.only_table
        options: Any = self.options
        wanted = not options.tables or _matches_any(name, options.tables)
        return wanted and not _matches_any(name, options.exclude) and not name.startswith(INTERNAL_PREFIX)

    def explain_refused_tables(self, problems: Mapping[str, str], kind: str = "table") -> list[str]:
        """Return the sentences with which a new task is refused. `problems`: table -> why it cannot be followed.

        The user is present then, and decides between the remedy of a table and a copy without it.
        """
        sentences = [f"{kind} {name}: {problem}" for name, problem in problems.items()]
        if sentences and not self.only_table:
            options: Any = self.options
            remedy = SetOption("source.exclude", [*options.exclude, *map(glob.escape, problems)])
            sentences[-1] += f". To follow only the other {kind}s, {remedy}"
        return sentences

    # ---- the log

    @abstractmethod
    async def open_log(self, context: CollectContext, position: ChangePosition | None) -> ChangePosition:
        """Begin to read the log after `position`, or at its end. Return `position`, or a new one without tables.

        Raises Permanent if changes since `position` may be lost, for example because this is another server.
        """

    @abstractmethod
    async def read_events(self, timeout: float) -> tuple[Sequence[Event], int]:
        """Return the next events, at most a few thousand, and their bytes. Wait up to `timeout` seconds for the first.

        End the list with a `Commit` where that is possible. Every event of the log must be returned, be known to be
        irrelevant, or raise Permanent.
        """

    @abstractmethod
    async def find_log_end(self) -> Any:
        """Return a position after all transactions that are visible now. `read_events` must reach it soon."""

    @abstractmethod
    def has_reached(self, position: Any, end: Any) -> bool:
        """Check whether a position is at or after a result of `find_log_end`."""

    def measure_distance(self, position: Any, end: Any) -> int | None:  # noqa: ARG002 -- for others
        """Return the bytes of log between two positions, or None if that is unknown."""
        return None

    async def wait_until_visible(self) -> None:
        """Wait until queries see the transactions of the latest events. A server may log them before that."""

    async def confirm_position(self, position: Any) -> None:
        """Let the server discard the log up to a position that the sink has committed."""

    # ---- the tables

    @abstractmethod
    async def list_tables(self, selects: Callable[[str], bool], known: Mapping[str, Any]) -> dict[str, TableInfo]:
        """Describe the selected tables, and make the log include them. `known`: table -> its last `version`."""

    def locate_table(self, table: str) -> TableOrigin | None:  # noqa: ARG002 -- for others
        """Return `ChangeStep.origin` as of the last `list_tables`. The table may have been dropped since."""
        return None

    async def find_renames(self, known: Mapping[str, Any]) -> dict[str, Renames]:
        """Compare tables with their `version` from before a gap in the log. By default only the log shows renames."""
        del known
        return {}

    @abstractmethod
    async def prepare_load(self, table: str) -> list[Any]:
        """Wait until every change of the table is either visible or certain to be in the log. Then cut it into ranges.

        The ranges are JSON values other than None. Together they must cover any key, also those that come later.
        """

    @abstractmethod
    async def read_page(self, table: str, part: Any, context: CollectContext) -> TablePage:
        """Read the next rows of a range as they are now. A page without rows must still have the schema."""

    async def read_schema(self, table: str) -> Schema:  # noqa: ARG002 -- for others
        """Return the schema that the pages of a table have now, if the database declares one."""
        return Schema()

    async def fetch_rows(self, table: str, keys: Sequence[Record]) -> Sequence[Record | None]:
        """Read the rows with the keys of these records; None for those that are gone. For a log that omits values."""
        raise NotImplementedError


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(matches_name(pattern, name) for pattern in patterns)


def build_gap_error(gap: str, refresh: Rerun, kind: str = "table") -> Permanent:
    """Build the error for a log that does not continue at the position of the task."""
    return Permanent(
        f"{gap}, so {CHANGES_LOST}",
        code="source-changed",
        remedy=(f"to load all {kind}s again, ", refresh),
        fault=Fault(cause=CHANGES_LOST),
    )
