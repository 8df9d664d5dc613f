"""What a source or a sink can do beyond reading or writing records. Each capability is a small abstract class.

A plugin declares a capability by inheriting its class, as in `class MySink(Sink[MyOptions], Verifiable, Erasable)`.
The node refuses a task or a request that needs a capability which the plugin lacks. It does not load a plugin that
defines a method of a capability without inheriting the class, because that method would never be called.
"""

from abc import ABCMeta, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any

from collect_node._plugin.blocking import may_block
from collect_node._plugin.changes import ChangeContext, ChangePreview, SlotSize
from collect_node._plugin.context import PluginContext, Roots
from collect_node._plugin.copies import HISTORY_OBSTACLE, CopyContext, Repair, RowSelection, StoredCopy, digest_rows
from collect_node._plugin.data import (
    Batch,
    CollectContext,
    Erasure,
    ExportPiece,
    FolderReport,
    OutputFiles,
    Position,
    SinkContent,
    SinkContext,
    SinkHistory,
)
from collect_node._plugin.errors import Permanent


class _NominalMeta(ABCMeta):
    """Only inheritance gives a capability. So the checks, of which each job makes many, skip the registry of `abc`."""

    __instancecheck__ = type.__instancecheck__
    __subclasscheck__ = type.__subclasscheck__


class Capability(metaclass=_NominalMeta):
    """The direct base of every capability. The first line of a docstring appears in the documentation."""


def list_methods(capability: type[Capability]) -> list[str]:
    """Name the methods that a capability itself declares."""
    return [name for name in vars(capability) if not name.startswith("_")]


# ---- sinks


class Verifiable(Capability):
    """The node notices if the sink has lost rows, is ahead of the mesh, or belongs to another task.

    The node calls these methods without `open`, before a run begins and before it is published, and may go on to use
    the same instance. Keep their state next to the records, so that restoring a backup takes both back in time.
    `Sink.open` must return full checkpoints.
    """

    @abstractmethod
    @may_block
    async def read_history(self, task: str) -> SinkHistory:
        """Return what the sink remembers of the task with this id."""

    @abstractmethod
    @may_block
    async def write_identity(self, task: str, identity: str) -> None:
        """Store a short text that identifies the task, in place of the previous one."""

    @abstractmethod
    @may_block
    async def verify_published(self, task: str, *, accept: bool) -> str:
        """Describe published records that are missing, such as "table 'orders' does not exist"; "" if none are.

        It must be cheap, however large the result is. Records that the sink itself deleted are not missing. With
        `accept`, take the present content as complete from now on, and return "".
        """

    @abstractmethod
    @may_block
    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        """Return the committed positions, by shard key. Leave out shards that have lost unpublished records.

        Args:
            context: Names the task and the run.
            shards: The keys of the shards to look up.
            discard: Also remove the rest of a shard that has lost records, so that `open` finds it empty.

        """

    @abstractmethod
    @may_block
    async def read_content(self, task: str) -> SinkContent:
        """Describe what the destination holds, without changing it. `collect copy` asks before it replaces records."""

    @may_block
    async def take_over(self, task: str) -> None:
        """Make the task the owner of a foreign destination. Its records stay until the task starts over."""

    @may_block
    async def discard_unpublished(self, task: str) -> None:
        """Remove the records that the task has staged. None of its runs is executing, and none will continue."""


class Comparable(Capability):
    """`collect diff` can compare the sink with its source.

    The module `copies` defines what a copy is. The node calls these methods without `open`.
    """

    context: PluginContext

    @abstractmethod
    @may_block
    def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        """Yield the rows of a copy, best in the order of their key; none if the destination is missing.

        Called after `describe_copy`, any number of times. It must not change anything. Positions are ignored.
        """

    @may_block
    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        """Describe the copy of a stream. To add what you know, override it and call `super().describe_copy(copy)`.

        Raises:
            Permanent: With the code "not-comparable", if the destination cannot be compared with the source.

        """
        if copy.changes and copy.mode != "upsert":
            raise Permanent(HISTORY_OBSTACLE, code="not-comparable")
        obstacle = ""
        if not isinstance(self, Repairable):
            obstacle = "it cannot change single rows"
        elif not copy.key:
            obstacle = "the rows have no key"
        elif copy.mode == "append":
            obstacle = "it appends, so a key may have several rows"
        return StoredCopy(
            keeps_old_rows=copy.mode == "append" or (copy.mode == "upsert" and not copy.changes),
            merges_keys=copy.mode == "upsert",
            repair_obstacle=obstacle and f"{obstacle}; to replace the copy, {self.context.refresh}",
        )

    @may_block
    async def count_copy(self, copy: CopyContext) -> int | None:
        """Count the rows of a copy without reading them; only those of its scope. None: they must be read."""
        return None

    @may_block
    async def was_erased(self, copy: CopyContext) -> bool:
        """Check whether `Erasable.erase_records` has ever deleted most rows of a copy. An empty one is then no loss."""
        return False

    @may_block
    async def compute_fingerprint(self, task: str, previous: str) -> str:
        """Return a short text that changes whenever rows of the destination are added, updated or deleted; "" for none.

        `collect copy` stores it after a full run, and asks before it replaces rows whose fingerprint has changed.
        `previous`: the stored one, or "". Return it if the rows are the same, but are stored differently by now.
        Default: a digest of all rows of `read_copy`. Override it if the system has a cheaper way.
        """
        copy = CopyContext(task=task)
        await self.describe_copy(copy)
        return str(sum([digest_rows([batch]) async for batch in self.read_copy(copy, RowSelection())]))


class Repairable(Comparable, Capability):
    """`collect diff --repair` can rewrite the rows that differ."""

    @abstractmethod
    @may_block
    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Rewrite some rows in one atomic step. The task may be running, and its positions must stay as they are.

        Exclude other writers, and read `repair.selection` again. If `digest_rows` of it is no longer `repair.digest`,
        change nothing and return False. Called after `describe_copy`.
        """


class Erasable(Capability):
    """`collect task erase` and retention rules can delete rows from the sink."""

    @abstractmethod
    @may_block
    async def erase_records(self, erasure: Erasure) -> int:
        """Delete the stored records that match, and return their number. Called without `open`."""

    @may_block
    async def find_remains(self, erasure: Erasure) -> list[str]:
        """Name the places where the sink's own state, such as a stored position, still contains an erased value."""
        return []


class RoutesChanges(Capability):
    """The sink takes the changes of several tables, and keeps them apart if its options have `{stream}`."""

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Any:
        """Return the `Sink` that takes the batches of all tables.

        Args:
            create_sink: Returns a new instance of this class, in whose options `{stream}` is the given table.
            is_shared: The options have no `{stream}`.

        Returns:
            None if an ordinary instance takes them. It must then replace `{stream}` by `Batch.stream` itself.

        """
        return None


class Flushable(Capability):
    """A mirror applies each transaction of its source as a whole, however large it is.

    It is for a sink that `mirrors_changes`, which must then keep the values that a change omits.
    """

    @abstractmethod
    @may_block
    async def flush(self, expected: Position) -> None:
        """Free the memory of the written records, without making them visible. The next commit includes them.

        Called in place of `commit` within a large transaction of a source that `captures_changes`, and raises the same.
        """


class WritesFiles(Capability):
    """`collect task export` can download the result, and `collect cluster verify` can check its files."""

    @classmethod
    @abstractmethod
    def locate_output(cls, path: str) -> OutputFiles:
        """Say which files the sink writes if its option `path` has this value."""

    @classmethod
    @abstractmethod
    def export(cls, roots: Roots, path: str, resume_from: tuple[int, int], seen: str) -> ExportPiece:
        """Read a piece of the published result, for `collect task export`. Raise `Permanent` if that is impossible.

        Args:
            roots: The folders of the node.
            path: The sink's option `path`.
            resume_from: (0, 0) for the first piece, then the `next` of the previous one.
            seen: "" for the first piece, then the `seen` of the previous one. Use it to notice a replaced result.

        """

    @staticmethod
    @abstractmethod
    def verify(roots: Roots, folder: str, task: str, *, deep: bool, repair: bool) -> FolderReport:
        """Check the published files, for `collect cluster verify`. Runs in a thread.

        Args:
            roots: The folders of the node.
            folder: The `folder` from `locate_output`.
            task: The id of the task that should own it.
            deep: Read all files and compare their checksums.
            repair: Rebuild what can be rebuilt from the sink's own state.

        """

    @classmethod
    def discard_run(cls, roots: Roots, path: str, run: str) -> None:
        """Remove the unpublished files of a run that will never continue. `path` is below a root."""


# ---- sources


class ReadsRows(Capability):
    """`collect diff` reads the source directly. Otherwise it calls `plan` and `collect`."""

    @abstractmethod
    @may_block
    def read_rows(self, stream: str, selection: RowSelection, context: CollectContext) -> AsyncGenerator[Batch, None]:
        """Yield at least the selected rows of a stream as they are now, by its primary key.

        It must change nothing. Yield one batch even if there is no row; positions are ignored.
        """

    @may_block
    async def list_unread_columns(self, stream: str) -> dict[str, str]:
        """Map each column of a stream that `read_rows` leaves out to the reason, such as "the log lacks it"."""
        del stream
        return {}


class ReadsByKey(ReadsRows, Capability):
    """`collect diff` compares a stream in shards, and checks a difference without reading the whole stream again.

    `read_rows` must read no more than its selection.
    """

    @abstractmethod
    @may_block
    async def split_rows(self, stream: str, count: int) -> list[int]:
        """Return ascending integers of the key's first field that cut a stream into about `count` parts."""

    @abstractmethod
    @may_block
    async def count_rows(self, stream: str) -> int:
        """Count the rows of a stream without reading them, for `collect diff --quick`."""


class FollowsLog(ReadsRows, Capability):
    """The source follows the log of a database, and its batches are those of the module `changes`.

    It needs `read_rows`, because a comparison must not move its position in the log.
    """

    @may_block
    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        """Check the server and the tables, but create nothing there."""
        raise Permanent("cannot be tried without following its log", code="plugin")

    @abstractmethod
    @may_block
    def preview_table(self, table: str, context: CollectContext) -> AsyncIterator[Batch]:
        """Yield the first rows of a table as a load would, without the log."""

    @may_block
    async def release(self, owner: str, slot: str) -> None:
        """Drop what the source keeps on its server for a task, because the task was cancelled or deleted.

        `owner`: that of `ChangeContext`. `slot`: the "slot" in the last `ChangePosition.origin`, or "". It is only
        called if `format_release` returns a text, and may be called again.
        """

    @may_block
    async def measure_slot(self, owner: str, slot: str) -> SlotSize | None:
        """Ask how much log the server keeps for a task; None if it keeps none.

        It is called like `release`, every few seconds, also while the task does not run. So it may also remove what has
        begun to harm the server.
        """
        return None

    @may_block
    async def measure_retention(self) -> float | None:
        """Ask for how many seconds the server keeps its log of changes, whoever reads it; None if that is unknown."""
        return None

    @staticmethod
    def format_release(table: Mapping[str, Any], owner: str, slot: str) -> str:
        """Return the statements with which a user can do what `release` does. `table`: the task's `[source]`."""
        return ""


SINK_CAPABILITIES: tuple[type[Capability], ...] = (
    Verifiable, Comparable, Repairable, Erasable, RoutesChanges, Flushable, WritesFiles,
)  # fmt: skip
SOURCE_CAPABILITIES: tuple[type[Capability], ...] = (FollowsLog, ReadsByKey, ReadsRows)
