"""The capabilities that only built-in plugins have, and the check with which a job insists on a capability.

These classes are no part of the contract in `collect_node.plugin`.
"""

import contextlib
import dataclasses
from abc import abstractmethod
from collections.abc import AsyncGenerator, Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple, TypeVar, cast

import msgspec

from collect_node._plugin.capabilities import Capability
from collect_node._plugin.changes import Alteration
from collect_node._plugin.copies import CopyContext
from collect_node._plugin.data import SinkContent
from collect_node._plugin.notices import NoticeText
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    Permanent,
    PluginContext,
    Position,
    Record,
    RunSummary,
    ShardPlan,
    Sink,
    SinkContext,
    SinkHistory,
)
from plugins.shared.tables.definitions import Definitions
from plugins.shared.tables.row_marks import (
    RowCheck,
)

BUFFER_SINK = "site:buffer"
"""The name of the sink that `BuffersRecords`; see `plugins.site_buffer`."""
SCOPE_DIGESTS = 1 << 48
"""The digest of a scope is a number below this."""
ScopePart = Literal["listing", "status"]
CONVERSION_TRANSFORM = "migration:convert"
"""The name of the transform of `node.commands.migrate.structure.conversions`."""
CapabilityT = TypeVar("CapabilityT", bound=Capability)


def require_capability(plugin: object, capability: Callable[..., CapabilityT]) -> CapabilityT:
    """Return the plugin as an instance of the class `capability`.

    Raises Permanent if it is none. The node that has accepted the request may have another version of the plugin.
    """
    if not isinstance(plugin, cast("type", capability)):  # mypy refuses an abstract class where `type` is declared
        raise Permanent(
            f"it lacks the capability {capability.__name__} on this node; "
            "install the same version of the plugin on all nodes",
            code="plugin",
        )
    return cast("CapabilityT", plugin)


class BuffersRecords(Capability):
    """A sink that commits into a buffer, from which its node delivers the records later."""

    stopped_tables: Sequence[str] = ()
    """The tables whose changes the destination leaves out, as of the last commit."""

    @abstractmethod
    async def list_lost_shards(self, reported: Mapping[str, int]) -> list[str]:
        """List the shards that are not at the position that they have reported. `reported`: see `hash_position`."""


class RunsSql(Capability):
    """The sink runs the SQL of a task's `[[steps]]`."""

    @abstractmethod
    async def execute_sql(self, script: str, seconds: float, time_zone: str = "") -> None:
        """Run the statements of a SQL step within a time limit, by default in the server's zone. Needs no `open`."""


class References(msgspec.Struct, frozen=True, kw_only=True):
    """How the table of a sink is connected to others.

    Attributes:
        place: The full name of the table.
        parents: The places that its foreign keys refer to.
        has_triggers: It has a trigger.
        short_name: Its name as it would appear in `written`.
        written: The short names of the tables that its triggers appear to write.

    """

    place: str
    parents: Sequence[str] = ()
    has_triggers: bool = False
    short_name: str = ""
    written: Sequence[str] = ()


class HasReferences(Capability):
    """The destination may have foreign keys and triggers, which decide how the streams of a run are published."""

    @abstractmethod
    async def find_references(self, task: str) -> References:
        """Describe the table that the sink writes to. Called without `open`."""

    @abstractmethod
    async def publish_together(self, runs: Mapping[str, RunSummary]) -> None:
        """Do what `publish` does for several streams, in one atomic step if possible.

        `runs`: the option `table` of each stream's sink -> its run. This sink's is the first, and parents precede their
        children. Raises Permanent unless the first is published. `publish` is called for each of the others afterwards.
        It is also called for a single stream whose table has triggers.
        """


class TracksNewestRows(Capability):
    """The sink can tell a restored table from one in which rows were erased, and where its rows end."""

    @abstractmethod
    async def check_rows(self, task: str, generation: int) -> RowCheck:
        """Do what `verify_published` does, and look up the newest rows. It must be cheap however large the table is."""

    @abstractmethod
    async def find_highest_value(self, copy: CopyContext, field: str, now: float) -> Any:
        """Return the highest value of a field within the scope, in the form of a cursor; None if it has none.

        Times after `now`, in seconds since 1970, are ignored. It may scan the table, and changes nothing.
        """


class VerifiesFilledTables(Capability):
    """The sink can tell the tables that were emptied or dropped from those that have lost only some rows."""

    @abstractmethod
    async def verify_filled_tables(self, task: str) -> str:
        """Do what `verify_published` does, but ignore the tables that a mirror loads again because they are empty."""


class SmallStream(NamedTuple):
    """All records that a run collects of a stream. `shard`: its only shard, which cannot be run.

    `changed`: counts inexact values by field and reason. It grows when `EncodedRows` are decoded. The other fields
    are what `plan` and `collect` would have set on the source.
    """

    shard: ShardPlan
    batch: Batch
    changed: dict[tuple[str, str], int]
    source_state: Mapping[str, Any] = {}
    highest_cursor: Any = None
    planned_columns: Sequence[str] = ()
    backfilled_columns: Mapping[str, bool] = {}
    unique_keys: Sequence[Sequence[str]] = ()


class ReadsSmallStreams(Capability):
    """A source of many streams describes them together, and reads the small ones whole."""

    @abstractmethod
    async def describe_ahead(self, names: Sequence[str]) -> None:
        """Prepare the answers of `describe_stream` for these streams. It leaves all errors to that method."""

    @abstractmethod
    def read_small_streams(
        self, contexts: Mapping[str, CollectContext]
    ) -> AsyncGenerator[dict[str, SmallStream], None]:
        """Yield groups of streams, each in the given order. It may leave out any.

        Those that are read in full come from the snapshot that `plan` then uses.
        """


@dataclass(frozen=True, kw_only=True, eq=False)
class RunCommit:
    """A whole run of one stream, for a sink that stores and publishes it in one step.

    Attributes:
        plugin: The context of the stream's sink.
        shard: The only shard, as `Sink.open` would get it.
        batches: All its batches, as a `typed` sink would get them.
        to: Its end, as `Sink.commit` would get it.
        run: The run, as `Sink.publish` would get it.
        after: Earlier commits of its group. It must be declined if one of them is.
        is_full: The task reads all rows in each run.
        needs_fingerprint: Whether `build_identity` needs what `compute_fingerprint` would return afterwards.
        accepts_history: Takes the sink's history, and whether it has lost published rows. False: decline the run.
        build_identity: Takes the fingerprint or "", and returns the text for `Verifiable.write_identity`.
        build_plan: Returns the position of a second shard "plan", or None. Call it after reporting any notices.
        model: If set, the commits with the same one differ only in their task, stream, records and position. So a sink
            may decide once for all those whose tasks it does not know yet.

    """

    plugin: PluginContext
    shard: SinkContext
    batches: Sequence[Batch]
    to: Checkpoint
    run: RunSummary
    after: Sequence["RunCommit"] = ()
    is_full: bool = False
    needs_fingerprint: bool
    accepts_history: Callable[[SinkHistory, bool], bool]
    build_identity: Callable[[str], str]
    build_plan: Callable[[], Position] = lambda: None
    model: "RunCommit | None" = None


class InspectedTable(NamedTuple):
    """The results of `read_content` and, if it was asked for, of `compute_fingerprint`."""

    content: SinkContent
    fingerprint: str = ""


class CommitsGroups(Capability):
    """Small runs share their statements and transactions: the streams of one task, or many tasks with equal sinks."""

    commits_plans: ClassVar[bool] = True
    """False: it would decline each commit with a plan, so the node offers only runs that need none."""
    commit_interval: ClassVar[float] = 0.0
    """Seconds that a worker lets pass between two groups of tasks, because each group leaves a file."""

    @abstractmethod
    async def commit_many(self, commits: Sequence[RunCommit]) -> Collection[RunCommit]:
        """Store and publish each run in one atomic step, and return the commits that this call has stored.

        The other methods must afterwards answer as if these runs had been opened, committed and published. The node
        takes those steps for all other commits, also after an error. So the sink may decline any, and store nothing.
        Without transactions, it may also leave a declined run in a state from which those steps continue.
        This instance is never opened. Without commits, it only connects and prepares its state.
        """

    async def list_references(self, tables: Sequence[str]) -> Mapping[str, References]:  # noqa: ARG002 -- for others
        """Do what `find_references` does, for several values of the option `table`."""
        return {}

    @classmethod
    async def inspect_sinks(
        cls,
        task: str,  # noqa: ARG003 -- for others
        sinks: Sequence[Sink[Any]],
        needs_fingerprint: Callable[[SinkContent], bool],  # noqa: ARG003 -- for others
    ) -> Sequence[InspectedTable | None]:
        """Describe what each sink holds, without changing it. None: that sink must be asked by itself.

        It must be None for foreign content, and if the sink has unpublished records.
        """
        return [None] * len(sinks)


class AcceptsEncodedRows(Capability):
    """A source of the same system may skip decoding its rows."""

    @property
    @abstractmethod
    def accepted_encoding(self) -> str:
        """The encoding of the `EncodedRows` that the sink takes; "" for none."""


class ReadsDefinitions(Capability):
    """A source or a sink has a catalogue, so a copy can name the views, indexes and types that it lacks."""

    @abstractmethod
    async def read_definitions(self) -> Definitions:
        """Describe at least the tables that the options select. The statements do not grow with their number."""


class AltersMirrors(Capability):
    """A sink that `mirrors_changes` renames, drops, widens and fills the columns of a copy without a load."""

    @abstractmethod
    async def alter_mirror(self, expected: Position, stream: str, alteration: Alteration) -> None:
        """Apply an alteration to the copy of a stream. Called directly after the commit of the position `expected`.

        It need not be atomic or repeatable. If it raises Permanent or is interrupted, the table is loaded again.
        """


class ListsCopies(Capability):
    """A sink with `{stream}` in the name of its table knows which tables a task has written."""

    @abstractmethod
    async def list_copies(self, task: str) -> Sequence[str]:
        """List the names of the tables with one statement. Some may have been dropped, or may not be the task's."""


class FreeReplicationSlots(msgspec.Struct, frozen=True):
    """The replication slots that a `server` can still serve, and the `settings` that limit them."""

    server: str
    count: int
    settings: str


class CountsReplicationSlots(Capability):
    """The source needs one of a limited number of replication slots."""

    @abstractmethod
    async def count_free_replication_slots(self, owner: str) -> FreeReplicationSlots | None:
        """Return None if the task with this `ChangeContext.owner` has its replication slot already."""


class DiscardsRuns(Capability):
    """The sink removes what a task has staged when the task is deleted or expires. It must be `Verifiable` too."""

    @abstractmethod
    async def discard_staged_run(self, run: SinkContext) -> None:
        """Remove the unpublished records of all shards of one run. Called without `open`, possibly more than once.

        Unlike with `discard_unpublished`, later runs of the task may be executing. A frozen node may even go on with
        this run, and must then fail to publish the rest of it.
        """


class KeepsScopes(Capability):
    """A sink that stores two texts for each scope of a task: its listing and its status. Called without `open`."""

    @abstractmethod
    async def read_scopes(self, task: str, digests: range) -> Sequence[tuple[str, str]]:
        """Read both texts of the scopes that have a listing, in the order of their digests. It creates nothing."""

    @abstractmethod
    async def write_scopes(self, task: str, part: ScopePart, texts: Mapping[int, str]) -> None:
        """Set one text of the scopes with these digests; "" removes it. Others may write at the same time."""

    @abstractmethod
    async def erase_scope(self, task: str, *, plan: bool) -> Mapping[str, int]:
        """Delete the rows of this sink's scope, and the state of its task id. `plan`: only count.

        Returns the number of rows by table or folder.
        """


class OmitsTables(Capability):
    """A source of several tables leaves some out. The results map names to reasons, and respect `exclude`."""

    @abstractmethod
    async def list_unreadable_tables(self) -> Mapping[str, str]:
        """List the tables that the user may expect in the copy."""

    @abstractmethod
    async def list_extension_tables(self) -> Mapping[str, str]:
        """List the tables that an extension of the database fills itself."""


class ReadsOffsets(Capability):
    """The source is a log of messages. An incremental run reads it from the last offsets to its present end.

    The offsets are the `source_state`, so every stream is incremental, and sinks append unless they have a key. The
    source must also set `tracks_changes`. `collect copy --follow` repeats runs.

    `gaps`: `plan` may set it to a gap for each loss that it has found, such as records that expired unread. That run is
    partial, and later runs warn until the user dismisses them. They must not contain values of records.
    """

    gaps: Sequence[NoticeText] = ()

    @abstractmethod
    async def measure_backlog(self, stream: str, source_state: Mapping[str, Any]) -> int:
        """Count about how many records a run with this state would read; 0 only if that run would do nothing.

        `stream`: as in `CollectRequest`. The calls for several streams run concurrently.
        """


COLUMNS_KEY = "\ncolumns"
"""The key of the source state under which the node keeps the `planned_columns` of the last published run."""


class ListsColumns(Capability):
    """The source reads tables, so a new column may have values in the rows below the cursor too.

    `planned_columns`: `plan` sets it to the names of the columns.
    `backfilled_columns`: `plan` may tell for each new one whether it has a value in a row that the run does not read.
    """

    planned_columns: Sequence[str] = ()
    backfilled_columns: Mapping[str, bool] = {}


class ServerIdentity(msgspec.Struct, frozen=True):
    """What a server says about itself. Each value is "" if it is unknown.

    `database`: its lasting id with the name of the database. `schema`: the default one of the connection.
    `instance`: tells the running server from its clones, which may have the same id.
    """

    database: str = ""
    schema: str = ""
    instance: str = ""


class IdentifiesServer(Capability):
    """The source recognises its server at any address, so a copy keeps its cursor."""

    @abstractmethod
    async def identify_server(self) -> ServerIdentity: ...


class HasTimeZone(Capability):
    """The source reads a server that has a time zone. It calls `TimeZones.report_source_server` when it connects."""

    @abstractmethod
    async def read_time_zone(self) -> str:
        """Return the zone that the server gives its clients; see `collect_node._plugin.time_zones`."""


class OpensAtPosition(Capability):
    """The sink can open a shard and store its first position in one step, which saves a commit for each plan."""

    @abstractmethod
    async def open_at(self, context: SinkContext, position: Position) -> Checkpoint:
        """Do what `open` does. A shard that was never opened begins at this position."""


class ReopensGenerations(Capability):
    """The sink can go on in its published generation after a run of a newer one has opened the destination."""

    @abstractmethod
    async def reopen_generation(self, task: str) -> None:
        """Admit again all runs of the task that are newer than its last published one. It changes no visible row."""


class ListsKeys(Capability):
    """The source can list the keys of a whole table, so that a run with a cursor finds the deleted rows."""

    @abstractmethod
    def read_fields(
        self, stream: str, fields: Collection[str] | None, context: CollectContext
    ) -> AsyncGenerator[Batch, None]:
        """Yield all rows, whatever the source's filter, with at least those of the `fields` that exist. None: all."""

    @abstractmethod
    async def find_highest_cursor(self, stream: str, field: str) -> Any:
        """Return the highest value of a field as a cursor, whatever the filter; None if it is missing or has none.

        Times in the future are ignored. It may scan the table.
        """

    @abstractmethod
    async def identify_origin(self, stream: str) -> ServerIdentity:
        """Return what differs if the table is read from another server. `instance` must include the database."""


RowKeys = Sequence[Sequence[Any]]
"""Keys as in `RowSelection.keys`."""


class KeptRows(NamedTuple):
    """Counts the rows that a sink has not deleted: others may have written them, or a foreign key refers to them."""

    foreign: int = 0
    referenced: int = 0

    def add(self, other: "KeptRows") -> "KeptRows":
        return KeptRows(self.foreign + other.foreign, self.referenced + other.referenced)


class LooksUpValues(Capability):
    """A sink that is not `Comparable` can read one field of the rows that given records would replace."""

    @abstractmethod
    async def look_up_values(self, records: Sequence[Record], field: str) -> list[Any]:
        """Return the stored value of `field` for each record; None if there is no such row or value."""


class DeletesByKey(Capability):
    """A `Comparable` sink records which rows a task has written last, and applies `on_delete` to given keys."""

    @abstractmethod
    async def track_keys(self, copy: CopyContext, *, has_untracked_rows: bool) -> None:
        """Record the keys of all later runs, even of those without `on_delete`. Only the first call does anything.

        If no other writer is known, the present rows become the task's. `has_untracked_rows`: without it, they do so
        only if no key was ever recorded.
        """

    @abstractmethod
    async def adopt_rows(self, copy: CopyContext) -> None:
        """Make all present rows the task's, except those that another task has overwritten."""

    @abstractmethod
    def read_keys(self, copy: CopyContext, among: RowKeys | None = None) -> AsyncGenerator[Batch, None]:
        """Yield the key fields of the copy's rows. `among`: only of those that an upsert of these keys would update."""

    @abstractmethod
    def read_own_keys(self, copy: CopyContext, *, unseen_by: str = "") -> AsyncGenerator[Batch, None]:
        """Like `read_keys`, for the rows that the task has written last. `unseen_by`: leave out those of this run."""

    @abstractmethod
    async def delete_keys(self, copy: CopyContext, run: SinkContext, keys: RowKeys) -> KeptRows:
        """Delete or mark the task's own rows with these keys. Raises Permanent if a newer run has begun."""


class ChecksFirstRequest(Capability):
    """The source is an API, which may refuse any request but that of a run. So `check_connection` proves little."""

    @abstractmethod
    async def check_first_request(self, context: CollectContext) -> None:
        """Send the request with which `collect` would begin, unless it has side effects. Raise if it fails."""


class VisitsSites(Capability):
    """The source spaces its requests to each site. So all targets of a site run in one shard, and share that."""

    @abstractmethod
    def join_list(self, sites: dict[str, Any]) -> None:
        """Read one of many targets, and keep no state for a later run. `sites`: for what they learn about each site."""


class AnnouncesEnd(Capability):
    """The source knows which batch is its last one. It sets `is_at_end` before it yields that batch."""

    is_at_end: bool = False


class ChoosesOptions(Capability):
    """The source chooses options that the task leaves open. It knows them once it has read its first records."""

    @property
    @abstractmethod
    def chosen_options(self) -> dict[str, Any]:
        """The choices as plain options. A table among them adds to the table that the task states."""

    @abstractmethod
    def describe_choices(self) -> str:
        """Name the choices, as in "rows: results; pages: next"; "" if there are none."""

    @abstractmethod
    async def make_choices(self, context: CollectContext) -> None:
        """Read up to the first records, unless that may have side effects."""

    @staticmethod
    @abstractmethod
    def list_open_forms(table: dict[str, Any]) -> list[dict[str, Any]]:
        """List the forms of a task's source that lack some of the options which could have been chosen."""


class DefaultsToUtc(Capability):
    """The source has the option `timezone`. Stating "UTC" there gives the same rows as leaving it out."""


class HandlesFutureTimes(Capability):
    """The source itself keeps a cursor value in the future from hiding later rows.

    See `plugins.shared.reading.future`.
    """


@dataclass
class DisposableState:
    """What transforms keep during one attempt whose results may be discarded. `cleanup` is closed when it ends."""

    objects: dict[Hashable, Any] = dataclasses.field(default_factory=dict)
    cleanup: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)


class DisposesState(Capability):
    """The transform runs the user's code in a thread, and can do so without a trace that a later job could notice."""

    @staticmethod
    @abstractmethod
    def can_dispose_state(context: PluginContext) -> bool:
        """Check whether that holds for the code of these options. It runs none of the code."""

    @abstractmethod
    def confine_state(self, state: DisposableState) -> None:
        """Keep all that the code remembers in `state`. Called before `initialize`."""


class TransformsManyRuns(Capability):
    """The transform remembers nothing and has no side effect, so one instance serves the small runs of many tasks."""

    reaches_nested: bool = True
    """Whether `list_received_fields` may name more than the fields of the batch."""

    @abstractmethod
    def apply_to_many(self, batches: Sequence[Batch]) -> list[Batch] | None:
        """Return for each batch what `apply` of a new instance would. It is called where `apply` would be.

        If `apply` would report anything to its context, return None instead. The node then lets each task transform
        its own rows, as it does after an error.
        """


INTERNAL_CAPABILITIES: tuple[type[Capability], ...] = (
    RunsSql, HasReferences, CommitsGroups, OpensAtPosition, AcceptsEncodedRows,
    ReadsDefinitions, ListsCopies, ReadsOffsets, ListsColumns, IdentifiesServer, KeepsScopes,
    HandlesFutureTimes, ReopensGenerations, TracksNewestRows, ListsKeys, DeletesByKey, ChecksFirstRequest,
    ChoosesOptions, DisposesState, TransformsManyRuns, DiscardsRuns, VisitsSites, AnnouncesEnd,
    VerifiesFilledTables,
)  # fmt: skip
