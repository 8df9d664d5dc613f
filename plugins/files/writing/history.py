"""Writes the changes of a database into one folder for each table, and makes them visible at each commit.

    <folder>/<table>/changes-<n>-<id>_<part>~0~start.ext the changes of one commit
    <folder>/_collect_changes/_commits/@changes/<n>     the journal. With a single table, it is in that table's folder

The records of one commit are a *segment*. To the sink of each table, a segment is a run of its own, with an id that is
never used again. A commit has three steps:

1. The sinks of the tables commit the segment. Its files stay hidden.
2. The next version of the journal is created, with the position in the log and the id of the segment. That is the
   commit: of two writers only one can create it, and a segment that no version names is never published.
3. The sinks of the tables publish the segment. If a crash prevents that, the next reader of the journal does it.

A history is never replaced. When the task starts over, each folder keeps its generation, and gets a `reload` record.
The files after such a record may have other types, so a segment can consist of several runs.
"""

import asyncio
import contextlib
import functools
import secrets
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.base import OptionsT
from collect_node._plugin.changes import PREVIOUS_KEY, TABLE, UNCHANGED
from collect_node._plugin.data import SinkContent, is_reload_record
from collect_node._plugin.remedies import Remedy
from collect_node._plugin.runs import build_superseded_error, require_position
from collect_node.plugin import (
    Batch,
    Checkpoint,
    Erasable,
    Erasure,
    Field,
    Permanent,
    Position,
    PositionMoved,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
    Verifiable,
)
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import COMMITS_FOLDER, list_run_folders, load_record, remove_stray_folder
from plugins.shared.concurrency import gather_results

JOURNAL_FOLDER = f"{COMMITS_FOLDER}/@changes"
MAX_BUSY_TABLES = 8
"""Tables that commit or publish at the same time."""
_OPTIONAL_FIELDS = (Field(UNCHANGED, types.parse_type("list<text>")), Field(PREVIOUS_KEY, types.JSON))
"""Few records have them. They are declared anyway, so that all files of a table have the same columns."""
_SEGMENT_PREFIX = "changes-"
_SHARD = "0"
_GONE = "its folder is gone"
Result = TypeVar("Result")


class FolderSink(Sink[OptionsT], Verifiable, Erasable):
    """What a history needs of the sinks of its tables."""

    @abstractmethod
    async def use_store(self, function: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        """Call a function with the store of the folder as its first argument."""

    keeps_columns = True
    """Whether new files begin with the columns of the published ones. Set it before `open`."""


class RunEnd(msgspec.Struct, frozen=True):
    """The last checkpoint of a run of the task."""

    run: str = ""
    position: Position = None
    records: int = 0


class Journal(msgspec.Struct, frozen=True, kw_only=True):
    """One version of the journal.

    Attributes:
        log, replay: The last run that has followed the log, and the last that has replayed dead letters.
        published: The generation and id of the last run of the task that has ended.
        tables: Table -> the last generation that has written to its folder. "" stands for a folder that all share.
        segment, pending: The id of the last segment, and table -> the records of each of its shards there.
        folders: Table -> the generation in which the history in its folder has begun.

    """

    version: int = 1
    sequence: int = 0
    generation: int = 0
    log: RunEnd = RunEnd()
    replay: RunEnd = RunEnd()
    published: tuple[int, str] = (0, "")
    tables: dict[str, int] = {}
    segment: str = ""
    pending: dict[str, list[int]] = {}
    folders: dict[str, int] = {}


@dataclass
class SegmentShard:
    """Records of one table in the open segment. A new column starts another shard, as a CSV header requires.

    So does a new type. Each shard is a run of its own, because the files of a run have the same columns.
    """

    sink: FolderSink[Any]
    fields: set[str] = field(default_factory=set)
    records: int = 0


def _list_versions(store: FileStore) -> list[str]:
    return sorted(f"{JOURNAL_FOLDER}/{name}" for name in store.list_files(JOURNAL_FOLDER) if name.isdigit())


def read_journal(store: FileStore) -> Journal:
    while versions := _list_versions(store):
        if (journal := load_record(store, versions[-1], Journal)) is not None:  # otherwise a newer one has replaced it
            return journal
    return Journal()


def write_journal(store: FileStore, journal: Journal) -> bool:
    """Create a version. Returns False if it is not the current one, because another node was faster."""
    name = f"{JOURNAL_FOLDER}/{journal.sequence:012d}"
    store.make_folder(JOURNAL_FOLDER)
    if not store.create_exclusive(name, msgspec.json.encode(journal)):
        return False
    *older, current = _list_versions(store)  # its number may have been used and removed long ago
    store.remove_files(older)
    return current == name


def discard_lost_segments(store: FileStore, *, published: str) -> None:
    """Remove the segments that were never committed. The next publish then removes their hidden files."""
    for folder in list_run_folders(store):
        name = folder.rpartition("/")[2]
        if name.startswith(_SEGMENT_PREFIX) and name.rpartition("-")[0] <= published.rpartition("-")[0]:
            remove_stray_folder(store, name)


async def _run_for_tables(tables: Iterable[str], action: Callable[[str], Awaitable[Result]]) -> list[Result]:
    """Run an action for each table. All have ended when the first error is raised."""
    turns = asyncio.Semaphore(MAX_BUSY_TABLES)

    async def run_action(table: str) -> Result:
        async with turns:
            return await action(table)

    return await gather_results(map(run_action, tables))


class FileHistory(Sink[Any], Verifiable, Erasable):
    """The sink that writes a history of changes to files.

    `root`: the sink of `JOURNAL_TABLE`. `is_shared`: all tables have its folder.
    """

    def __init__(self, root: FolderSink[Any], create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> None:
        self._root = root
        self._create_sink = create_sink
        self._is_shared = is_shared
        self.typed = root.typed  # type: ignore[misc]  # it depends on the format
        self._shards: dict[str, list[SegmentShard]] = {}
        self._tidied: set[str] = set()
        self._reloaded: set[str] = set()
        """The tables whose last record is a `reload`. Their next records choose the types anew."""
        self._folders: dict[str, int] = {}
        self._segment = ""

    async def open(self, context: SinkContext) -> Checkpoint:
        await self._root.write_identity(context.task, "")  # claims the folder
        self._journal = await self._recover_journal(context.task, context.generation)
        self._context = context
        journal = self._journal
        end = _find_run_end(self._journal, context)
        log_run = journal.log.run if context.changes else ""
        if (journal.generation, log_run) > (context.generation, context.run):
            raise build_superseded_error(context.run)
        return Checkpoint(end.position, end.records)

    async def write(self, batch: Batch) -> None:
        if not (batch.records or batch.schema.fields):
            return
        declared = batch.schema.index_fields()
        fields = (*batch.schema.fields, *(field for field in _OPTIONAL_FIELDS if field.name not in declared))
        # A sink that is not `typed`, such as CSV, also makes columns of the fields that only the records have.
        names = {field.name for field in fields}.union(*() if self.typed else batch.records)
        table = "" if self._is_shared else batch.stream
        if not table and not self._is_shared:
            raise Permanent(f"a row does not name its table; add the field {TABLE} to it", code="field")

        shards = self._shards.setdefault(table, [])
        if shards and not self.typed:  # a new header keeps the earlier columns
            fields += tuple(Field(name, types.NULL) for name in sorted(shards[-1].fields - names))
        batch = replace(batch, schema=replace(batch.schema, fields=fields))
        if table in self._reloaded or not shards or not names <= shards[-1].fields:
            await self._open_shard(table, names, keeps_columns=table not in self._reloaded)

        if self.typed and is_reload_record(batch):
            self._reloaded.add(table)
        else:
            self._reloaded.discard(table)

        try:
            await shards[-1].sink.write(batch)
        except Permanent as error:
            if error.code != "schema-changed":
                raise
            # A column has changed its type, which needs a shard of its own.
            await self._open_shard(table, names, keeps_columns=False)
            await shards[-1].sink.write(batch)
        shards[-1].records += len(batch.records)

    async def _open_shard(self, table: str, fields: set[str], *, keeps_columns: bool) -> None:
        self._segment = self._segment or f"{_SEGMENT_PREFIX}{self._journal.sequence + 1:010d}-{secrets.token_hex(4)}"
        context = self._context
        shards = self._shards[table]
        sink = await self._create_sink(table)
        sink.keeps_columns = keeps_columns and all(shard.sink.keeps_columns for shard in shards)
        shards.append(SegmentShard(sink, fields.union(*(shard.fields for shard in shards))))
        if len(shards) == 1:
            await self._check_folder(table, sink)
        run = _name_run(self._segment, len(shards) - 1)
        generation = self._folders[table]
        await sink.open(replace(context, run=run, shard=_SHARD, generation=generation, replaces=False))

    async def _check_folder(self, table: str, sink: FolderSink[Any]) -> None:
        """Raise Permanent if the folder of a table has lost its history, or has records that are not part of it."""
        context = self._context
        history = await sink.read_history(self._context.task)
        has_history = history.run.startswith(_SEGMENT_PREFIX)
        self._folders[table] = history.generation if has_history else context.generation
        if has_history and table in self._journal.tables:  # the normal case: the folder continues the journal
            return

        is_known = self._journal.tables.get(table) == context.generation
        has_records = has_history or (bool(history.run) and history.generation >= context.generation)
        # The journal and the folder agree, or the difference is expected: another program takes the files away
        # (`consumed`), or all tables share one folder, which then has records before the journal knows of them.
        if is_known == has_records or (context.consumed if is_known else self._is_shared):
            return

        # Another writer of this task has committed since the journal was read, which explains the difference.
        if await self._root.use_store(read_journal) != self._journal:
            raise PositionMoved(None)
        if is_known:
            remedy: Remedy = ("restore it, or ", sink.context.refresh)
            raise Permanent(f"{sink.options.path} no longer has the earlier changes", code="sink-behind", remedy=remedy)
        remedy = "move that folder away, or choose another path"
        raise Permanent(f"{sink.options.path} has rows of another copy; {remedy}", code="folder-taken")

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        journal = self._journal
        context = self._context
        end = _find_run_end(journal, context)
        require_position(end.position, expected)
        await _run_for_tables(self._shards, self._commit_table)

        pending = {table: [shard.records for shard in shards] for table, shards in self._shards.items()}
        end = RunEnd(context.run, to.position, end.records + sum(map(sum, pending.values())))
        if journal.generation != context.generation:
            journal = replace(journal, generation=context.generation, log=RunEnd(), replay=RunEnd())
        journal = replace(journal, log=end) if context.changes else replace(journal, replay=end)
        journal = replace(
            journal,
            sequence=journal.sequence + 1,
            tables=journal.tables | dict.fromkeys(pending, context.generation),
            segment=self._segment,
            pending=pending,
        )
        journal = replace(journal, folders=journal.folders | self._folders)
        if not await self._root.use_store(write_journal, journal):
            raise PositionMoved(None)

        self._journal = journal
        await self._close_shards()
        await _run_for_tables(pending, functools.partial(self._publish_table, context.task, journal, tidies=True))

    async def _commit_table(self, table: str) -> None:
        for shard in self._shards[table]:
            await shard.sink.commit(None, Checkpoint(1))

    async def _publish_table(self, task: str, journal: Journal, table: str, *, tidies: bool = False) -> None:
        generation = journal.folders.get(table, journal.generation)
        async with self._borrow_sink(table) as sink:
            for index, count in enumerate(journal.pending[table]):
                await sink.publish(
                    RunSummary(
                        task=task,
                        run=_name_run(journal.segment, index),
                        generation=generation,
                        shards=[_SHARD],
                        records=count,
                    )
                )
            if tidies and table not in self._tidied:
                self._tidied.add(table)
                await sink.use_store(discard_lost_segments, published=journal.segment)

    async def _recover_journal(self, task: str, generation: int | None = None) -> Journal:
        """Read the journal and publish its last segment. A newer `generation` does without one that was deleted."""

        async def recover_table(table: str) -> None:
            if generation not in (None, journal.generation):
                async with self._borrow_sink(table) as sink:
                    if not any(journal.segment in folder for folder in await sink.use_store(list_run_folders)):
                        return
            await self._publish_table(task, journal, table)

        journal = await self._root.use_store(read_journal)
        await _run_for_tables(journal.pending, recover_table)
        return journal

    async def publish(self, run: RunSummary) -> None:
        """Record the end of the run. Its records are visible already."""
        while (journal := await self._recover_journal(run.task)).published < (run.generation, run.run):
            ended = replace(journal, sequence=journal.sequence + 1, published=(run.generation, run.run), pending={})
            await self._root.use_store(write_journal, ended)

    async def read_history(self, task: str) -> SinkHistory:
        return await self._replace_last_run(await self._root.read_history(task))

    async def read_content(self, task: str) -> SinkContent:
        content = await self._root.read_content(task)
        return replace(content, history=await self._replace_last_run(content.history))

    async def _replace_last_run(self, history: SinkHistory) -> SinkHistory:
        """Name a run of the task in place of a segment."""
        journal = await self._root.use_store(read_journal)
        if not journal.sequence or history.generation > journal.generation:
            return history
        return replace(history, generation=journal.published[0], run=journal.published[1])

    async def write_identity(self, task: str, identity: str) -> None:
        await self._root.write_identity(task, identity)

    async def take_over(self, task: str) -> None:
        await self._root.take_over(task)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        # The result describes the first missing files, or is "". `accept`: forget them instead, and return "".
        async def verify_table(table: str) -> str:
            async with self._borrow_sink(table) as sink:
                # A table in `pending` may have no published run yet, if a crash has interrupted its first commit.
                if table not in journal.pending and not (await sink.read_history(task)).run:
                    return _GONE
                return await sink.verify_published(task, accept=accept)

        journal = await self._root.use_store(read_journal)
        tables = [table for table, generation in journal.tables.items() if generation == journal.generation]
        missing = dict(zip(tables, await _run_for_tables(tables, verify_table), strict=True))
        if not accept:
            for table, text in missing.items():
                if text:
                    return f"table {table}: {text}" if table else text
            return ""

        if _GONE in missing.values():
            kept = {table: entry for table, entry in journal.tables.items() if missing.get(table) != _GONE}
            await self._root.use_store(write_journal, replace(journal, sequence=journal.sequence + 1, tables=kept))
        return ""

    async def verify_shards(
        self,
        context: SinkContext,
        shards: Sequence[str],
        *,
        discard: bool,  # noqa: ARG002 -- nothing stays unpublished
    ) -> Mapping[str, Position]:
        end = _find_run_end(await self._root.use_store(read_journal), context)
        return dict.fromkeys(shards if end.run else (), end.position)

    async def erase_records(self, erasure: Erasure) -> int:
        async def erase_table(table: str) -> int:
            async with self._borrow_sink(table) as sink:
                return await sink.erase_records(erasure)

        tables = [""] if self._is_shared else (await self._root.use_store(read_journal)).tables
        return sum(await _run_for_tables(tables, erase_table))

    async def find_remains(self, erasure: Erasure) -> list[str]:
        journal = await self._root.use_store(read_journal)
        if erasure.occurs_in_checkpoint(journal.log.position, None):
            return [f"the journal in {self._root.options.path}"]
        return []

    @contextlib.asynccontextmanager
    async def _borrow_sink(self, table: str) -> AsyncIterator[FolderSink[Any]]:
        sink = await self._create_sink(table)
        try:
            yield sink
        finally:
            await sink.shutdown()

    async def _close_shards(self) -> None:
        tables = self._shards
        self._shards = {}
        self._segment = ""
        for shards in tables.values():
            for shard in shards:
                await shard.sink.shutdown()

    async def shutdown(self) -> None:
        try:
            await self._close_shards()
        finally:
            await self._root.shutdown()


def _find_run_end(journal: Journal, context: SinkContext) -> RunEnd:
    ends = (journal.log, journal.replay) if journal.generation == context.generation else ()
    return next((end for end in ends if end.run == context.run), RunEnd())


def _name_run(segment: str, index: int) -> str:
    return f"{segment}_{index:04d}"
