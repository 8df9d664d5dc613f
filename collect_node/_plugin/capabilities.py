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
    """Lets the node notice if a sink has lost rows, is ahead of the mesh, or belongs to another task.

    Add it to the base classes of a sink. The node calls these methods without `open`, before a run begins and before it
    is published, and may go on to use the same instance. Keep their state next to the rows, so that restoring a backup
    takes both back in time. `Sink.open` must return checkpoints with `committed_records` and `max_cursor`.
    """

    @abstractmethod
    @may_block
    async def read_history(self, task: str) -> SinkHistory:
        """Read what the sink remembers of a task.

        Args:
            task: The id of the task.

        Returns:
            Its identity and its newest published run, or `SinkHistory()` if the sink does not know the task.

        """

    @abstractmethod
    @may_block
    async def write_identity(self, task: str, identity: str) -> None:
        """Store a short text that identifies a task, in place of the previous one.

        Args:
            task: The id of the task.
            identity: The text, which only the node interprets. `read_history` must return it unchanged.

        """

    @abstractmethod
    @may_block
    async def verify_published(self, task: str, *, accept: bool) -> str:
        """Check whether published rows have disappeared from the sink.

        It must be cheap, however many rows there are. Rows that the sink itself has deleted do not count as missing.

        Args:
            task: The id of the task.
            accept: If true, take the present content as complete from now on, and return an empty string.

        Returns:
            A description of what is missing, such as `"table 'orders' does not exist"`, or an empty string if nothing
            is.

        """

    @abstractmethod
    @may_block
    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        """Check that the sink still has the rows that some shards have committed, before they are published.

        Args:
            context: Names the task and the run.
            shards: The keys of the shards to look up.
            discard: If true, also remove what is left of a shard that has lost rows, so that `open` finds it empty.

        Returns:
            The committed position of each shard, by its key. Leave out the shards that have lost rows.

        """

    @abstractmethod
    @may_block
    async def read_content(self, task: str) -> SinkContent:
        """Describe what the destination holds, so that `collect copy` can ask before it replaces rows.

        It must not change anything.

        Args:
            task: The id of the task that is about to write.

        Returns:
            Whether the destination has rows, and whether this task has written them.

        """

    @may_block
    async def take_over(self, task: str) -> None:
        """Make a task the owner of a destination that has rows from elsewhere. By default it does nothing.

        These rows stay until the task starts over.

        Args:
            task: The id of the task.

        """

    @may_block
    async def discard_unpublished(self, task: str) -> None:
        """Remove the rows that a task has committed, but never published. By default it does nothing.

        Args:
            task: The id of the task. None of its runs is executing, and none will continue.

        """


class Comparable(Capability):
    """Lets `collect diff` compare a sink with its source.

    Add it to the base classes of a sink. The node calls these methods without `open`.

    They deal with the *copy* of one table, which consists of the rows that a user would expect to equal the source. It
    has only published rows. It lacks the rows that are marked as deleted, and the columns that the sink itself adds.
    """

    context: PluginContext
    """Internal. It is declared for type checkers, and is `Plugin.context` of the sink."""

    @abstractmethod
    @may_block
    def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        """Read the rows of a copy back from the sink.

        It is called after `describe_copy`, any number of times, and must not change anything.

        Args:
            copy: The task and the table.
            selection: The rows that are needed. The sink may yield further ones.

        Yields:
            Batches of rows with their values as stored, preferably in the order of their key. Their positions are
            ignored. Yield none if the destination does not exist.

        """

    @may_block
    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        """Describe how the sink stores a copy, so that a comparison does not report harmless differences.

        To add what you know, override it, and change the result of `super().describe_copy(copy)`.

        Args:
            copy: The task and the table.

        Returns:
            The description. By default it follows from the write mode and the key.

        Raises:
            Permanent: With the code `"not-comparable"`, if the destination cannot be compared with the source, for
                example because it holds a history of changes.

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
        """Count the rows of a copy without reading them.

        Args:
            copy: The task and the table.

        Returns:
            The number of rows within `PluginContext.scope`. The default, `None`, makes the node read and count them.

        """
        return None

    @may_block
    async def was_erased(self, copy: CopyContext) -> bool:
        """Tell whether `Erasable.erase_records` has ever deleted most rows of a copy.

        Args:
            copy: The task and the table.

        Returns:
            True if it has, so that an empty copy does not mean that data was lost. The default is false.

        """
        return False

    @may_block
    async def compute_fingerprint(self, task: str, previous: str) -> str:
        """Compute a short text that changes whenever rows of the destination are added, updated or deleted.

        `collect copy` stores it after a full run, and asks before it replaces rows whose fingerprint has changed. By
        default it is a digest of all rows of `read_copy`. Override it if your system has a cheaper way.

        Args:
            task: The id of the task.
            previous: The stored fingerprint, or an empty string. Return it again if the rows are the same, but are
                stored differently by now.

        Returns:
            The fingerprint, or an empty string if the sink has none.

        """
        copy = CopyContext(task=task)
        await self.describe_copy(copy)
        return str(sum([digest_rows([batch]) async for batch in self.read_copy(copy, RowSelection())]))


class Repairable(Comparable, Capability):
    """Lets `collect diff --repair` rewrite the rows of a sink that differ from the source.

    Add it to the base classes of a sink, and also implement the methods of `Comparable`.
    """

    @abstractmethod
    @may_block
    async def repair_copy(self, copy: CopyContext, repair: Repair) -> bool:
        """Rewrite and delete some rows of a copy, in one atomic step.

        The task may be running. So lock out its commits, read `repair.selection` again, and compare `digest_rows` of
        these rows with `repair.digest`. Leave the positions of the task as they are. It is called after
        `describe_copy`.

        Args:
            copy: The task and the table.
            repair: The rows to write, and the keys to delete.

        Returns:
            True if the rows were repaired. If the digests differ, change nothing and return false.

        """


class Erasable(Capability):
    """Lets `collect task erase` and retention rules delete rows from a sink.

    Add it to the base classes of a sink. The node calls these methods without `open`.
    """

    @abstractmethod
    @may_block
    async def erase_records(self, erasure: Erasure) -> int:
        """Delete the stored rows that an erasure selects.

        Args:
            erasure: Selects the rows. If its `plan` is true, only count them.

        Returns:
            The number of rows that were deleted, or would be.

        """

    @may_block
    async def find_remains(self, erasure: Erasure) -> list[str]:
        """Find erased values that remain in the sink's own state, such as a key in a stored position.

        Args:
            erasure: Has the values.

        Returns:
            A description of each such place, for the user. By default there are none.

        """
        return []


class RoutesChanges(Capability):
    """Lets one sink take the changes of several tables, and keep them apart if its options have `{stream}`.

    Add it to the base classes of a sink. `AppendSink` already has it.
    """

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Any:
        """Create the sink that receives the batches of all tables in change data capture.

        Args:
            create_sink: An asynchronous function that takes the name of a table. It returns a new, initialized instance
                of this class, in whose options `{stream}` is replaced by that name.
            is_shared: Whether the options have no `{stream}`, so that all tables go to the same place.

        Returns:
            A `Sink` that passes each batch on to the right instance. With the default, `None`, one ordinary instance
            gets all batches, and must itself replace `{stream}` by `Batch.stream`.

        """
        return None


class Flushable(Capability):
    """Lets a mirror apply each transaction of its source as a whole, however large it is.

    It has an effect only in a sink that mirrors change data capture, which must then keep the values that a change
    omits. It is provisional, because such a sink needs internal attributes.
    """

    @abstractmethod
    @may_block
    async def flush(self, expected: Position) -> None:
        """Move the written rows out of memory, without making them visible. The next commit includes them.

        The node calls it in place of `commit` in the middle of a large transaction of the source.

        Args:
            expected: The position that the sink must have stored for this shard.

        Raises:
            PositionMoved: The stored position is not `expected`.

        """


class WritesFiles(Capability):
    """Lets `collect task export` download the files of a sink, and `collect cluster verify` check them.

    Add it to the base classes of a sink that has the option `path`. It is provisional, because its methods return
    internal types.
    """

    @classmethod
    @abstractmethod
    def locate_output(cls, path: str) -> OutputFiles:
        """Tell where the sink writes its files.

        Args:
            path: The value of the sink's option `path`.

        Returns:
            The folder, the path of a typical file, and any reason why the files cannot be exported as one.

        """

    @classmethod
    @abstractmethod
    def export(cls, roots: Roots, path: str, resume_from: tuple[int, int], seen: str) -> ExportPiece:
        """Read one piece of the published files, for `collect task export`.

        Args:
            roots: The folders of the node.
            path: The value of the sink's option `path`.
            resume_from: `(0, 0)` for the first piece, and then the `next` of the previous piece.
            seen: An empty string for the first piece, and then the `seen` of the previous piece. Use it to notice that
                the files were replaced in the meantime.

        Returns:
            About 1 MiB of data, with the values for the next call. Its `next` is `None` in the last piece.

        Raises:
            Permanent: The files cannot be exported.

        """

    @staticmethod
    @abstractmethod
    def verify(roots: Roots, folder: str, task: str, *, deep: bool, repair: bool) -> FolderReport:
        """Check the published files, for `collect cluster verify`. It runs in a thread.

        Args:
            roots: The folders of the node.
            folder: The folder that `locate_output` has returned.
            task: The id of the task that should own the folder.
            deep: Whether to read all files, and compare their checksums.
            repair: Whether to rebuild what can be rebuilt from the sink's own state.

        Returns:
            The number and the size of the files, the rows of each run, and the problems that were found.

        """

    @classmethod
    def discard_run(cls, roots: Roots, path: str, run: str) -> None:
        """Remove the unpublished files of a run that will never continue. By default it does nothing.

        Args:
            roots: The folders of the node.
            path: The value of the sink's option `path`, which is below a root.
            run: The id of the run.

        """


# ---- sources


class ReadsRows(Capability):
    """Lets `collect diff` read a source directly, instead of through `plan` and `collect`.

    Add it to the base classes of a source.
    """

    @abstractmethod
    @may_block
    def read_rows(self, stream: str, selection: RowSelection, context: CollectContext) -> AsyncGenerator[Batch, None]:
        """Read rows of a table as they are now, without changing anything in the source.

        Args:
            stream: The name of the table.
            selection: The rows that are needed, by their primary key. The source may yield further ones.
            context: The desired size of a batch, and whether `Columns` are accepted.

        Yields:
            Batches of rows, whose positions are ignored. Yield one batch even if there is no row.

        """

    @may_block
    async def list_unread_columns(self, stream: str) -> dict[str, str]:
        """List the columns of a table that `read_rows` leaves out.

        Args:
            stream: The name of the table.

        Returns:
            The reason for each column by its name, such as `{"total": "the log lacks it"}`. By default there are none.

        """
        del stream
        return {}


class ReadsByKey(ReadsRows, Capability):
    """Lets `collect diff` compare a table in shards, and check a difference without reading the whole table again.

    Add it to the base classes of a source. Its `read_rows` must then read no more than the selection.
    """

    @abstractmethod
    @may_block
    async def split_rows(self, stream: str, count: int) -> list[int]:
        """Cut a table into parts of similar size, by the first field of its primary key.

        Args:
            stream: The name of the table.
            count: The desired number of parts.

        Returns:
            The values of that field at which one part ends and the next begins, in ascending order.

        """

    @abstractmethod
    @may_block
    async def count_rows(self, stream: str) -> int:
        """Count the rows of a table without reading them, for `collect diff --quick`.

        Args:
            stream: The name of the table.

        Returns:
            The exact number of its rows.

        """


class FollowsLog(ReadsRows, Capability):
    """Marks a source that does change data capture, by following the log of a database.

    Such a source must implement `read_rows`, because a comparison must not move its position in the log. This class is
    provisional, because its methods and its batches use internal types.
    """

    @may_block
    async def preview_changes(self, changes: ChangeContext) -> ChangePreview:
        """Check that the server and its tables are ready for change data capture, without creating anything there.

        Args:
            changes: What the task asks of the log.

        Returns:
            What the source has found, for `collect try`.

        Raises:
            Permanent: The log cannot be followed. By default it is always raised, to say that the source has no
                preview.

        """
        raise Permanent("cannot be tried without following its log", code="plugin")

    @abstractmethod
    @may_block
    def preview_table(self, table: str, context: CollectContext) -> AsyncIterator[Batch]:
        """Read the first rows of a table as its initial load would, without using the log.

        Args:
            table: The name of the table.
            context: The desired size of a batch.

        Yields:
            Batches of rows, until the node has seen enough.

        """

    @may_block
    async def release(self, owner: str, slot: str) -> None:
        """Drop what the server keeps for a task that was cancelled or deleted, such as a replication slot.

        It is called only if `format_release` returns a text, and may be called again.

        Args:
            owner: The name that identifies the task on the server.
            slot: The name of the slot in the task's last position, or an empty string.

        """

    @may_block
    async def measure_slot(self, owner: str, slot: str) -> SlotSize | None:
        """Measure how much log the server keeps for a task.

        It is called every few seconds, even while the task does not run. So it may also remove a slot that has begun to
        harm the server.

        Args:
            owner: The name that identifies the task on the server.
            slot: The name of the slot in the task's last position, or an empty string.

        Returns:
            The size of that log. The default, `None`, means that the server keeps none for the task.

        """
        return None

    @may_block
    async def measure_retention(self) -> float | None:
        """Find out how long the server keeps its log of changes, whether or not a task has read it.

        Returns:
            The time in seconds. The default, `None`, means that it is unknown.

        """
        return None

    @staticmethod
    def format_release(table: Mapping[str, Any], owner: str, slot: str) -> str:
        """Write the statements with which a user can do by hand what `release` does.

        Args:
            table: The `[source]` table of the task file.
            owner: The name that identifies the task on the server.
            slot: The name of the slot in the task's last position, or an empty string.

        Returns:
            The statements. The default, an empty string, means that there is nothing to release.

        """
        return ""


SINK_CAPABILITIES: tuple[type[Capability], ...] = (
    Verifiable, Comparable, Repairable, Erasable, RoutesChanges, Flushable, WritesFiles,
)  # fmt: skip
SOURCE_CAPABILITIES: tuple[type[Capability], ...] = (FollowsLog, ReadsByKey, ReadsRows)
