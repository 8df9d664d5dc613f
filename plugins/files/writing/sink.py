"""Writes a run into a folder of files: parts, commits, publishing. Subclasses know the format.

    <folder>/.collect-owner                       the first task that wrote here; see `guests` for the others
    <folder>/<run>~<shard>~<from>.ext             published parts
    <folder>/country=DE/<run>~<shard>~<from>.ext  published parts of a partition
    <folder>/_commits/…                           the commit chains, the publish log, and unpublished parts
    <folder>/_manifest.json, _manifests/…         the list of published parts

Commit: finish the parts under their hidden names, then create their commit record. The record is the commit. A crash
before it loses only records that will be read again. If two writers commit from the same position, the second finds
the record of the first. It discards its own parts and continues from the position at the end of the chain.

Publish: seal the chains of the finished shards, merge their small parts, and create the next version of the publish
log. That version is the publication. See `publishing` and `folder`. Many small tasks share one: see `group_commit`.

One file. If the path names a file, such as `out/sales.csv`, the folder is a hidden one next to it, `out/.sales.csv`.
Each publish joins the parts into the file.

Scopes. Each has its own folder, `<folder>/<value>`, or its own file, `out/<value>/sales.csv`. The name is not
`<column>=<value>`, because pyarrow skips such folders.
"""

import asyncio
import contextlib
import functools
import itertools
import shutil
import threading
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from typing import IO, Annotated, Any, ClassVar, Self, TypeVar

import msgspec

from collect_node._plugin.context import Roots
from collect_node._plugin.copies import CopyContext, RowSelection, StoredCopy
from collect_node._plugin.data import ExportPiece, OutputFiles, SinkContent
from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import InvalidOption, OptionProblem, PluginUsage, about, report_ignored
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node._plugin.runs import is_same_position
from collect_node._plugin.state_format import require_state_format
from collect_node._plugin.tables import STREAM_PLACEHOLDER, OwnedByTask, ReplaceBy, build_shared_expiry_error
from collect_node.grouping import group_by
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Comparable,
    Erasure,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    PositionMoved,
    Record,
    RoutesChanges,
    RunSummary,
    Schema,
    Sink,
    SinkContext,
    SinkHistory,
    WritesFiles,
)
from plugins.catalog.capabilities import CommitsGroups, DiscardsRuns, KeepsScopes, RunCommit, ScopePart
from plugins.files.stores.address import check_store, find_ignored_access, is_url, list_hosts, list_paths, open_store
from plugins.files.stores.bucket import S3
from plugins.files.stores.clouds import Azure, Gcs
from plugins.files.stores.compression import SUFFIXES as CODEC_SUFFIXES
from plugins.files.stores.inputs import COMPRESSORS
from plugins.files.stores.sftp import Sftp
from plugins.files.stores.store import FileStore, FolderStore, NewFile, translate_disk_errors
from plugins.files.writing.commits import (
    COMMITS_FOLDER,
    OWNER_FILE,
    TEMP_FOLDER,
    WORK_SUFFIX,
    CommitChain,
    CommitRecord,
    FolderOwner,
    PartFile,
    format_position,
    get_end_position,
    get_run_folder,
    hash_columns,
    read_folder_owner,
    remove_stray_folder,
    to_file_name,
)
from plugins.files.writing.copies import PublishedFiles
from plugins.files.writing.folder import OutputFolder
from plugins.files.writing.group_commit import FolderGroup, may_join_group
from plugins.files.writing.group_rows import EncodedBatch, GroupRows
from plugins.files.writing.guests import (
    GUESTS_FOLDER,
    alias_run,
    find_guest_history,
    find_published_run,
    forget_guests,
    list_writers,
    read_guest_identity,
    write_guest_identity,
)
from plugins.files.writing.history import FileHistory, FolderSink, read_journal
from plugins.files.writing.log import PublishedRun, PublishLog, ShardEnd, is_forgotten_run, read_log
from plugins.files.writing.manifest import MANIFEST_FILE
from plugins.files.writing.partitions import Partitioner, check_partition
from plugins.files.writing.parts import PartWriter, flush_largest_buffers
from plugins.files.writing.publishing import RunPublisher, build_lost_files_error, build_published_error
from plugins.files.writing.receipts import RECEIPTS_FOLDER, FolderReceipts
from plugins.files.writing.scope_list import SCOPES_FOLDER, erase_scope_files, read_scope_files, write_scope_files
from plugins.files.writing.verify import accept_missing_files, describe_missing_files, verify_folder, verify_shards
from plugins.shared.options.kinds import STORE_ACCESS
from plugins.shared.tables.names import JOURNAL_TABLE
from plugins.shared.tables.scopes import is_shared_owner, name_shared_owner

SUFFIXES = {
    "csv": (".csv", ".tsv", ".txt"),
    "jsonl": (".jsonl", ".ndjson", ".json"),
    "parquet": (".parquet",),
}
"""The sink plugins that write such folders. The first suffix ends the names of the parts. A path that ends with any
of them makes one file.
"""
COPY_BYTES = 1 << 20
MAX_OPEN_PARTS = 64
"""Files that are open at the same time. With more partitions, the oldest is finished and may get a successor."""


class FileSinkOptions(PluginOptions, kw_only=True):
    path: Annotated[
        str,
        about(
            "A folder below a root or at an address such as `s3://bucket/folder`; also `az://`, "
            "`abfss://`, `gs://` and `sftp://`. A path that ends like a file, such as `out/sales.csv`, makes one file.",
            "out/weather",
        ),
    ]
    partition: Annotated[
        list[str],
        about(
            "Fields whose values name inner folders. `:year`, `:month`, `:day` or `:hour` takes that part of a time.",
            ["country", "sold:month"],
        ),
    ] = []
    compact: Annotated[
        bool,
        about(
            "Merge the small files of earlier runs with the files of each new run. A program that loads every new file "
            "then gets their rows again.",
            True,
        ),
    ] = False
    replace_by: ReplaceBy = None

    s3: S3 | None = None
    azure: Azure | None = None
    gcs: Gcs | None = None
    sftp: Sftp | None = None
    format: ClassVar[str]

    def __post_init__(self) -> None:
        check_store(self)
        check_partition(self.partition)
        if self.replace_by and self.replace_by not in self.partition:
            remedy = f"name a folder, and {SetOption('sink.partition', [*self.partition, self.replace_by])}"
            raise InvalidOption("replace_by", "the sink is not partitioned by this column", remedy=remedy)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        yield from find_ignored_access(self)
        if self.partition and split_sink_path(self.path, self.format)[1]:
            yield report_ignored("partition", "if path names a single file", "name a folder in path")
        if self.compact and split_sink_path(self.path, self.format)[1]:
            yield report_ignored("compact", "if path names a single file")


Result = TypeVar("Result")
FileSinkOptionsT = TypeVar("FileSinkOptionsT", bound=FileSinkOptions)


class FileSink(
    FolderSink[FileSinkOptionsT], Comparable, RoutesChanges, WritesFiles, KeepsScopes, CommitsGroups, DiscardsRuns
):
    """Everything a file sink needs except the format. Subclasses set `format` and implement `_encode_records`."""

    modes = frozenset({"append", "replace"})
    stages_runs = separates_sites = keeps_bookmarks = True
    operational_options = STORE_ACCESS | {"compact"}
    defining_options = frozenset({"path", "partition", "replace_by", "s3", "azure", "gcs", "sftp"})
    list_paths = staticmethod(list_paths)
    list_hosts = staticmethod(list_hosts)
    verify = staticmethod(verify_folder)
    commits_plans = False
    commit_interval = 1.0
    format = ""
    _context: SinkContext

    def __init__(self) -> None:
        self.columns: list[str] = []
        """The format's description of the columns, stored with each commit. Assign a new list to change it."""
        self._published_columns: list[str] = []
        self._newest_columns: list[str] = []
        """The columns of the last published run, even if the task starts over."""
        self._parts: dict[str, PartWriter] = {}
        self._finished: list[PartFile] = []
        self._position: Position = None
        self._published_end: ShardEnd | None = None
        self._guest: SinkContext | None = None
        """The shard of a guest, whose alias is `_context`."""
        self._name_temp: Callable[[], str] | None = None
        """Names the hidden parts of a group, which belong to a version of the log and have no chain."""
        self._is_announced = False
        self._closed = False
        self.may_be_guest = True
        self._mutex = threading.Lock()  # a cancelled commit continues in its thread; shutdown waits for it

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        folder, file = split_sink_path(path, cls.format)
        return OutputFiles(folder, path if file else f"{path}/0{SUFFIXES[cls.format][0]}")

    @classmethod
    def export(cls, roots: Roots, path: str, resume_from: tuple[int, int], seen: str) -> ExportPiece:
        from plugins.files.writing.export import read_export_piece  # a copy starts faster without it

        folder, file = split_sink_path(path, cls.format)
        joined = (get_parent_path(folder), file) if file else None
        return read_export_piece(roots, path, folder, joined, resume_from, seen, is_csv=cls.format == "csv")

    @classmethod
    def discard_run(cls, roots: Roots, path: str, run: str) -> None:
        with contextlib.closing(FolderStore(roots, split_sink_path(path, cls.format)[0])) as store:
            runs = read_log(store).runs
            if not (runs or store.list_files(GUESTS_FOLDER)):
                store.remove_folder(COMMITS_FOLDER)
                store.remove_files([OWNER_FILE])
            elif run not in (published.run for published in runs):
                prefix = f".{to_file_name(run)}~"
                store.remove_files(
                    [f"{TEMP_FOLDER}/{name}" for name in store.list_files(TEMP_FOLDER) if name.startswith(prefix)]
                )
                store.remove_folder(get_run_folder(run))

    @classmethod
    async def create_change_sink(cls, create_sink: Callable[[str], Awaitable[Any]], *, is_shared: bool) -> Sink:
        async def create_own_sink(table: str) -> Any:
            sink = await create_sink(table)
            sink.may_be_guest = False
            return sink

        return FileHistory(await create_own_sink(JOURNAL_TABLE), create_own_sink, is_shared=is_shared)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._path = self.options.path
        folder, self._single_file = split_sink_path(self._path, self.format)
        if not self._single_file and self._path.lower().endswith(tuple(CODEC_SUFFIXES)):
            context.report(
                as_warning(
                    f"{self._path} is a folder, not a compressed file; "
                    f"to compress CSV or JSON Lines, add one of {', '.join(COMPRESSORS)} to the suffix of the format"
                )
            )

        self._scopes_store = None
        if context.scope and self._single_file:
            self._path = f"{self._path.removesuffix(self._single_file)}{context.scope.folder}/{self._single_file}"
            folder = split_sink_path(self._path, self.format)[0]
        elif context.scope:
            self._scopes_store = await open_store(context, folder)
            self._path = folder = f"{folder.rstrip('/')}/{context.scope.folder}"

        self._store = await open_store(context, folder)
        self._parent_store = await open_store(context, get_parent_path(folder)) if self._single_file else self._store
        self._partitions = Partitioner(self.options.partition) if self.options.partition else None

    async def open(self, context: SinkContext) -> Checkpoint:
        """Open a shard. Raises Permanent if the folder is another task's, or if a newer run has replaced this one."""
        return await self._call_store(self._open_shard, context)

    async def write(self, batch: Batch) -> None:
        if not batch.records:
            self._announce_stream(batch)
            if self.columns not in ([], self._published_columns) and not self._is_announced:
                await self._call_store(self._store_announcement)
            return
        encoded = self._encode_batch(batch)
        if is_url(self._path):  # a finished part is uploaded
            await asyncio.to_thread(self._add_to_parts, encoded)
        else:
            self._add_to_parts(encoded)

    async def check_batch(self, batch: Batch) -> None:
        if batch.records:
            self._encode_batch(batch)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Commit the parts. Raises PositionMoved; Permanent if the run is already published or replaced."""
        await asyncio.to_thread(self._commit_under_lock, expected, to)

    async def publish(self, run: RunSummary) -> None:
        await self._call_store(self._publish_run, run)

    async def commit_many(self, commits: Sequence[RunCommit]) -> set[RunCommit]:
        stored = set[RunCommit]()
        if self._single_file or self.options.replace_by:
            return stored

        by_task = {commit.run.task: commit for commit in commits if may_join_group(commit)}
        groups = group_by(
            by_task.values(), lambda commit: (commit.plugin.internal.task_batch, commit.plugin.internal.infers_times)
        )
        for alike in groups.values():
            try:
                rows = await self._call_store(self._publish_group, alike)
            except CollectError:  # each task meets the error again, and reports it
                break
            if rows is not None:
                rows.report_notices()
                stored.update(rows.commits)
        return stored

    async def read_content(self, task: str) -> SinkContent:
        return await self._call_store(self._read_content, task)

    async def compute_fingerprint(self, task: str, previous: str) -> str:  # noqa: ARG002 -- the contract's
        return await self._call_store(self._digest_files)

    async def describe_copy(self, copy: CopyContext) -> StoredCopy:
        stored = await super().describe_copy(copy)
        schema = await self._call_store(self._read_newest_schema)
        is_shared = bool((await self.use_store(read_log)).guests)
        return msgspec.structs.replace(stored, schema=schema, has_columns=bool(schema.fields), is_shared=is_shared)

    async def read_copy(self, copy: CopyContext, selection: RowSelection) -> AsyncGenerator[Batch, None]:
        batches = self._read_files(copy, selection)
        while (batch := await self._call_store(next, batches, None)) is not None:
            yield batch

    async def take_over(self, task: str) -> None:
        await self._call_store(self._read_owner, self._store)
        await self._call_store(self._store.make_folder, "")
        await self._call_store(self._store.replace_file, OWNER_FILE, msgspec.json.encode(FolderOwner(task=task)))
        await self._call_store(self._store.remove_folder, GUESTS_FOLDER)
        if (await self.use_store(read_log)).guests:
            await self._call_store(self._build_folder(task).update_log, forget_guests)
        await self._call_store(self._store.remove_folder, RECEIPTS_FOLDER)

    async def read_history(self, task: str) -> SinkHistory:
        return await self._call_store(self._read_history, task)

    async def write_identity(self, task: str, identity: str) -> None:
        await self._call_store(self._claim_folder, task, identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:
        if not accept:
            return await self._call_store(describe_missing_files, self._store)
        folder = self._build_folder(await self._call_store(self._find_owner, task) or task)
        await self._call_store(folder.update_log, functools.partial(accept_missing_files, self._store))
        return ""

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        if not (owner := await self._call_store(self._find_owner, context.task)):
            return {}
        guest = None
        if owner != context.task:
            guest = context
            context = alias_run(await self.use_store(read_log), guest)
        return await self.use_store(verify_shards, context, guest, shards, discard=discard)

    async def discard_staged_run(self, run: SinkContext) -> None:
        if not (owner := await self._call_store(self._find_owner, run.task)):
            return
        if owner != run.task:
            run = alias_run(await self.use_store(read_log), run)
        await self._call_store(self._build_folder(owner).discard_chains, run.run)

    async def erase_records(self, erasure: Erasure) -> int:
        return await self._call_store(self._erase_records, erasure)

    async def find_remains(self, erasure: Erasure) -> list[str]:
        from plugins.files.writing.erasing import has_remains  # a copy starts faster without it

        owner = await self._call_store(self._find_owner, erasure.task)
        remains = bool(owner) and await self._call_store(has_remains, self._store, erasure)
        return [f"{MANIFEST_FILE} and the commit records of {self._path}"] if remains else []

    async def read_scopes(self, task: str, digests: range) -> Sequence[tuple[str, str]]:
        return await self._use_scope_list(task, read_scope_files, digests)

    async def write_scopes(self, task: str, part: ScopePart, texts: Mapping[int, str]) -> None:
        await self._use_scope_list(task, write_scope_files, part, texts)

    async def erase_scope(self, task: str, *, plan: bool) -> Mapping[str, int]:
        if await self._call_store(self._find_owner, task) != task:
            return {}
        rows = await self.use_store(erase_scope_files, plan=plan)
        if not plan:  # the owner goes last, so that the erasure can be repeated after a crash
            if self._single_file:
                await self._call_store(self._parent_store.remove_files, [self._single_file])
            folder = f".{self._single_file}" if self._single_file else self._path.rpartition("/")[2]
            await self._call_store((self._scopes_store or self._parent_store).remove_files, [f"{folder}/{OWNER_FILE}"])
        return {self._path: rows}

    async def _use_scope_list(self, task: str, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function with the store of the list. It lies above the folders that `{stream}` names."""
        folder, placeholder, _ = split_sink_path(self.options.path, self.format)[0].partition(STREAM_PLACEHOLDER)
        prefix = folder[: max(map(folder.rfind, "/:")) + 1] if placeholder else f"{folder.rstrip('/')}/"
        store = await open_store(self.context, f"{prefix}{SCOPES_FOLDER}/{to_file_name(task)}")
        try:
            return await self._call_store(function, store, *arguments)
        finally:
            await asyncio.to_thread(store.close)

    async def shutdown(self) -> None:
        await asyncio.to_thread(self._close_stores)

    async def use_store(self, function: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        return await self._call_store(function, self._store, *arguments, **keywords)

    async def _call_store(self, function: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        """Call a function that uses the store in a thread, and translate its disk errors."""
        with translate_disk_errors(self._path):
            return await asyncio.to_thread(function, *arguments, **keywords)

    # ---- what subclasses may change

    def _encode_records(self, records: Sequence[Record]) -> Any:
        """Encode the records in the format of the file. Raises RecordError."""
        raise NotImplementedError

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        """Count the records to erase; see `plugins.files.writing.erasing.EraseFilter`."""
        raise NotImplementedError

    def _read_file(self, file: IO[bytes], copy: CopyContext, selection: RowSelection) -> Iterator[Batch]:
        """Yield the records of a published file, for `read_copy`. Raises ValueError if it is damaged."""
        raise NotImplementedError

    def _read_schema(self, file: IO[bytes]) -> Schema:  # noqa: ARG002 -- a hook
        """Return the columns of a published file, if the format has any."""
        return Schema()

    def _create_part_writer(self, visible: str) -> PartWriter:
        return PartWriter(self._store, visible)

    def _announce_stream(self, batch: Batch) -> None:
        """Set `self.columns` from the schema of a batch without records.

        If the result then has no file, publishing calls `_join_parts` without parts, for a file without records.
        """

    def _read_published_columns(self) -> list[str]:
        """Return the unified columns of the last published run of this generation, even if this run replaces it.

        They are empty if the task starts over. Call it after `FileSink.open`, so that later runs keep the schema.
        """
        return self._published_columns

    def _unify_columns(self, columns: Sequence[list[str]]) -> list[str]:
        """Return the columns that can hold the records of all these parts. Raises Permanent if there are none.

        `columns`: the distinct values that `self.columns` had at the commits of the run. Each part that was created
        with other columns than the result is rewritten by `_join_parts` before it is published, so that all files of a
        run have one schema. A single output file is unified over all its runs. Called without `open`.
        """
        return list(dict.fromkeys(itertools.chain.from_iterable(columns)))

    def _report_unified_columns(self, versions: Sequence[list[str]], unified: list[str]) -> None:
        """Tell the user how values change when rows with these `versions` of the columns get the `unified` ones."""

    def _update_schema_files(
        self,
        folder: OutputFolder,
        log: PublishLog,
        run: PublishedRun,
        versions: list[list[str]],
        *,
        has_removed_parts: bool,
    ) -> None:
        """Add to a version of the log what readers need to combine the files of a new run with the earlier ones."""

    def _join_parts(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:  # noqa: ARG002 -- a hook
        """Write the records of the parts, in order, into one file with these columns. Called without `open`.

        `columns` come from `_unify_columns`, and each part may have other ones. There may be thousands of small parts,
        so open one at a time. With no parts, write a file without records, so that an empty table is readable.
        """
        for name in parts:
            with self._store.open_file(name) as part:
                shutil.copyfileobj(part, file, COPY_BYTES)

    def _join_single_file(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:
        """Write the single output file. The arguments are those of `_join_parts`."""
        self._join_parts(parts, file, columns)

    def start_group(self, first_batches: Sequence[Batch], is_guessed: Callable[[str], bool]) -> None:
        """Prepare to encode the rows of many tasks. It takes the place of `open`.

        Args:
            first_batches: The first batch with records of each task.
            is_guessed: See `SchemaEvolution`.

        """

    def list_typed_columns(self, columns: list[str]) -> list[str]:  # noqa: ARG002 -- a hook
        """Return the names of the columns that have a type, from a value of `self.columns`."""
        return []

    # ---- groups of tasks

    def encode_rows(self, batch: Batch) -> EncodedBatch:
        """Encode a batch of a group, and update `self.columns`. Raises as `write` does."""
        if batch.records:
            return self._encode_batch(batch)
        self._announce_stream(batch)
        return {}

    def write_group(self, run: str, encoded: Sequence[EncodedBatch], name_temp: Callable[[], str]) -> list[PartFile]:
        """Write the results of `encode_rows` as the hidden parts of this run."""
        self._context = msgspec.structs.replace(self._context, run=run)
        self._name_temp = name_temp
        try:
            for batch in encoded:
                self._add_to_parts(batch)
            self._drain_buffers()
            for folder in list(self._parts):
                self._finish_part(folder)
        except BaseException:
            self._discard_parts()
            raise
        return self._finished

    def _create_encoder(self, context: PluginContext, shard: SinkContext, published: list[str]) -> Self:
        """Return a new sink with the same store, for one attempt at a group."""
        encoder: Self = type(self)()
        encoder.context = context
        encoder.options = self.options
        encoder._path = self._path
        encoder._store = self._store
        encoder._partitions = Partitioner(self.options.partition) if self._partitions else None
        encoder._context = shard
        encoder._published_columns = published
        encoder._newest_columns = published
        return encoder

    def _publish_group(self, commits: Sequence[RunCommit]) -> GroupRows | None:
        """Publish tasks of one batch. Returns None if all are declined."""
        self._store.close()  # the user may have moved the folder away since the last group
        founder = None
        if not self._store.has_file(OWNER_FILE):
            founder = commits[0]
            # A task outside a batch probably stays alone. A log without an owner needs the ordinary steps.
            starts_task_batch = bool(founder.plugin.internal.task_batch) and not read_log(self._store).sequence
            if not starts_task_batch or not founder.accepts_history(SinkHistory(), False):
                return None
            self._store.make_folder("")
            claim = FolderOwner(task=founder.run.task, identity=founder.build_identity(""))
            self._create_owner_file(msgspec.json.encode(claim))
            if self._read_owner(self._store) != claim:
                founder = None

        owner = self._read_owner(self._store)
        if not self._admits_guest(owner):
            return None
        group = FolderGroup(
            store=self._store,
            owner=owner,
            founder=founder,
            commits=commits,
            create_encoder=self._create_encoder,
            build_publisher=functools.partial(self._build_publisher, owner.task),
        )
        self._build_folder(owner.task).update_log(group.add_to_log, publishes=True)
        return group.rows

    # ---- records

    def _encode_batch(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        """Map each partition to its encoded records and their number."""
        records = batch.records
        groups = {"": records} if self._partitions is None else self._partitions.group_by_folder(records)
        return {folder: (self._encode_records(group), len(group)) for folder, group in groups.items()}

    def _add_to_parts(self, encoded: Mapping[str, tuple[Any, int]]) -> None:
        with translate_disk_errors(self._path):
            for folder, (data, count) in encoded.items():
                self._ensure_part(folder).add(data, count)
            flush_largest_buffers(self._parts.values())
            opened = [folder for folder, part in self._parts.items() if part.is_open]
            for folder in opened[: max(len(opened) - MAX_OPEN_PARTS, 0)]:
                self._finish_part(folder)

    def _ensure_part(self, folder: str) -> PartWriter:
        """Return the part that takes the records of a partition."""
        if folder not in self._parts:
            run = to_file_name(self._context.run)
            shard = to_file_name(self._context.shard)
            number = f"~{len(self._finished)}" if self._finished else ""
            name = f"{run}~{shard}~{format_position(self._position)}{number}{SUFFIXES[self.format][0]}"
            self._parts[folder] = self._create_part_writer(f"{folder}/{name}".lstrip("/"))
            self._parts[folder].schema_hash = hash_columns(self.columns)
            if self._name_temp is not None:
                self._parts[folder].temp = self._name_temp()
        return self._parts[folder]

    def _finish_part(self, folder: str) -> None:
        self._finished.append(self._parts[folder].finish())
        del self._parts[folder]

    def _discard_parts(self) -> None:
        parts = self._parts
        self._parts = {}
        for part in parts.values():
            part.discard()
        finished = self._finished
        self._finished = []
        self._store.remove_files([part.temp for part in finished])

    # ---- one shard

    def _open_shard(self, context: SinkContext) -> Checkpoint:
        if context.mode != "append":
            self.may_be_guest = False
        if self._claim_folder(context.task, replaces=context.mode == "replace") != context.task:
            self._guest = context
            context = alias_run(read_log(self._store), context)
        self._context = context
        self._chain = CommitChain.for_shard(self._store, context.run, context.shard)

        try:
            is_new = self._chain.create_folder(context.run, context.generation)
        except FileNotFoundError:  # another node is removing the folder of the run
            is_new = self._chain.create_folder(context.run, context.generation)
        commits = self._chain.read()

        # read the log last: a publish changes it before it removes the chain
        log = read_log(self._store)
        self._published_columns = log.get_columns(context.generation) if self.keeps_columns else []
        self._newest_columns = log.get_columns(log.runs[-1].generation) if log.runs else []
        self._published_end = self._find_published_end(log, is_new=is_new)
        end = self._published_end or ShardEnd.from_commits(commits)
        self.columns = next((commit.columns for commit in reversed(commits) if commit.columns), [])
        self._position = end.position
        return Checkpoint(end.position, end.records, end.high)

    def _find_published_end(self, log: PublishLog, *, is_new: bool = False) -> ShardEnd | None:
        """Return the last checkpoint of this shard, if it accepts no more commits. Raises Permanent if it has none.

        `is_new`: this sink has created the folder of the run.
        """
        store = self._store
        generation = self._context.generation
        name = self._context.run
        if log.select_result().is_superseded(generation, name):
            remove_stray_folder(store, name)
            raise self._abort_as_superseded()
        if (run := find_published_run(store, log, self._context, self._guest)) is None:
            if (is_new and log.may_have_forgotten(generation, name)) or is_forgotten_run(store, log, generation, name):
                remove_stray_folder(store, name)
                self._discard_parts()
                raise build_published_error(name)
            return None
        if run.complete:
            remove_stray_folder(store, name)
        return run.shards.get(self._context.shard, ShardEnd() if run.complete else None)

    def _store_announcement(self) -> None:
        self._is_announced = True
        with contextlib.suppress(FileNotFoundError):  # the run is published or replaced
            self._chain.announce_columns(self.columns)

    def _read_owner(self, store: FileStore) -> FolderOwner:
        """Raise Permanent if another version of the program has written the folder."""
        owner = read_folder_owner(store)
        parent = self.options.path.rpartition("/")[0].rpartition("/")[2]
        folder = parent if parent.endswith(WORK_SUFFIX) else f".{self._single_file}"
        hidden = f"that file and the hidden folder {folder} beside it"
        require_state_format(
            owner.version,
            place=repr(self.options.path),
            state=hidden if self._single_file else "that folder",
        )
        return owner

    def _find_owner(self, task: str) -> str:
        """Return the owner of the folder; "" unless this task writes there."""
        owner = self._read_owner(self._store).task
        return owner if owner == task or read_guest_identity(self._store, task) else ""

    def _claim_folder(self, task: str, identity: str = "", *, replaces: bool = False) -> str:
        """Make the task the owner or a guest, and return the owner. Raises Permanent if it can be neither."""
        owned = msgspec.json.encode(FolderOwner(task=task, identity=identity))
        if self._scopes_store is not None:
            self._claim_for_scopes(self._scopes_store, name_shared_owner(task))
        self._store.make_folder("")
        if self._store.read_file(OWNER_FILE) is None:
            self._create_owner_file(owned)

        owner = self._read_owner(self._store)
        if owner.task != task and not self._admits_guest(owner):
            _require_owner(owner, self._path, task, suggests_append=replaces and not self.context.scope)

        if identity and owner.task != task:
            write_guest_identity(self._store, task, identity)
        elif identity and identity != owner.identity:
            self._store.replace_file(OWNER_FILE, owned)
        return owner.task

    def _create_owner_file(self, content: bytes) -> None:
        """Try to become the owner of a new folder. Raises Permanent if the place is taken, or the store is unsafe."""
        self._refuse_lake_table(self._store)
        if self._single_file and self._parent_store.has_file(self._single_file):
            raise Permanent(
                f"{self._path!r} exists and was not written by this task; move it away or choose another path",
                code="file-taken",
            )

        # The second call tests the store: it must fail, because commits rely on files that are created only once.
        if self._store.create_exclusive(OWNER_FILE, content) and self._store.create_exclusive(OWNER_FILE, b""):
            self._store.remove_files([OWNER_FILE])
            raise Permanent(
                f"{self._path}: this store replaces a file that should be created only once, so rows could be "
                "lost; use a store that supports If-None-Match",
                code="store",
            )

    def _admits_guest(self, owner: FolderOwner) -> bool:
        """Check whether this sink may append as a guest. Scopes and histories of changes have a single writer."""
        is_plain = owner.task != "unknown" and not (self.context.scope or is_shared_owner(owner.task))
        return self.may_be_guest and is_plain and not read_journal(self._store).sequence

    def _claim_for_scopes(self, store: FileStore, owner: str) -> None:
        """Claim the folder that has the folders of all scopes."""
        if self._read_owner(store).task != owner:
            store.make_folder("")
            self._refuse_lake_table(store)
            store.create_exclusive(OWNER_FILE, msgspec.json.encode(FolderOwner(task=owner)))
            _require_owner(self._read_owner(store), self.options.path, owner)

    def _refuse_lake_table(self, store: FileStore) -> None:
        """Raise Permanent for a Delta or Iceberg table. Its readers would miss our files, and cleanups delete them."""
        folders = [] if self._single_file else store.list_folders()
        metadata = store.list_files("metadata") if "metadata" in folders else []
        if "_delta_log" in folders or any(name.endswith(".metadata.json") for name in metadata):
            plugin = "delta" if "_delta_log" in folders else "iceberg"
            raise Permanent(
                f"{self._path!r} is a table of the format {plugin}, whose readers would not see plain files; choose "
                f"another path, or {Phrase('choose-sink', f'use the sink {plugin}', {'plugin': plugin})}",
                code="folder-taken",
            )

    def _read_history(self, task: str) -> SinkHistory:
        log = read_log(self._store)  # first: if it has runs, the folder has an owner
        owner = self._read_owner(self._store)
        if owner.task in (task, "unknown"):
            return _build_history(log, owner, task)
        self._claim_folder(task)
        # The history comes first: if it has a run, the guest has an identity.
        history = find_guest_history(self._store, log, task) or SinkHistory()
        receipts = FolderReceipts(self._store, log)
        identity = read_guest_identity(self._store, task, receipts)
        others = {} if identity else list_writers(self._store, log, owner, receipts, task)
        return msgspec.structs.replace(history, identity=identity, others=others)

    def _read_content(self, task: str) -> SinkContent:
        self._refuse_lake_table(self._store)
        owner = self._read_owner(self._store)
        log = read_log(self._store)
        # `archive` summarizes the older runs, which the log no longer lists.
        rows = sum(part.records for part in log.list_visible_parts())
        if log.archive:
            rows += log.archive.records
        has_file = bool(self._single_file) and self._parent_store.has_file(self._single_file)

        # The name of each of our parts has a tilde.
        others = [name for name in self._store.list_files() if name.endswith(SUFFIXES[self.format]) and "~" not in name]
        others = [name for name in others if name != MANIFEST_FILE and name not in log.schema_files]

        is_owner = owner.task == task
        history = _build_history(log, owner, task)
        # A task with an identity here is a guest: it appends to the folder of another task.
        identity = "" if is_owner else read_guest_identity(self._store, task)
        if identity:
            history = msgspec.structs.replace(find_guest_history(self._store, log, task) or history, identity=identity)

        # The owner is "unknown" if the folder has no valid owner file, as a new one has none.
        has_unknown_file = has_file and not (log.runs and is_owner)
        has_other_owner = not is_owner and (has_file or owner.task != "unknown")
        return SinkContent(
            records=rows or None,
            has_records=rows > 0 or has_unknown_file,
            history=history,
            is_foreign=bool(log.guests) or has_other_owner,
            warning=f"{self._path} also has files that are not part of the copy, such as {others[0]}" if others else "",
        )

    def _digest_files(self) -> str:
        """Digest local files by content, and remote ones by size. Returns "" if one is gone, which is not an edit."""
        store = self._parent_store if self._single_file else self._store
        runs = read_log(self._store).list_visible_runs()
        names = [self._single_file] if self._single_file else [part.file for run in runs for part in run.parts]
        checksum = 0
        for name in sorted(names):
            if (size := store.get_size(name)) is None:
                return ""
            checksum = zlib.crc32(str(size).encode(), checksum)
            if not is_url(self._path):
                with store.open_file(name) as file:
                    while block := file.read(1 << 20):
                        checksum = zlib.crc32(block, checksum)
        return str(checksum)

    def _commit_under_lock(self, expected: Position, to: Checkpoint) -> None:
        with self._mutex:
            if self._closed:
                raise Permanent("the sink was shut down before the commit began", code="plugin")
            self._commit_parts(expected, to)

    def _close_stores(self) -> None:
        with self._mutex:
            self._closed = True
            self._discard_parts()
            self._store.close()
            self._parent_store.close()
            if self._scopes_store is not None:
                self._scopes_store.close()

    def _drain_buffers(self) -> None:
        """Move all written records into their parts."""

    def _commit_parts(self, expected: Position, to: Checkpoint) -> None:
        self._drain_buffers()
        if not (self._parts or self._finished) and is_same_position(expected, to.position):
            return
        if self._published_end is not None or not is_same_position(expected, self._position):
            raise self._abort_as_moved(expected)
        if is_same_position(expected, to.position):
            raise Permanent("the plugin is at fault: it sent rows without moving the position", code="plugin")

        with translate_disk_errors(self._path):
            for folder in list(self._parts):
                self._finish_part(folder)
            commit = CommitRecord(
                task=self._context.task,
                run=self._context.run,
                shard=self._context.shard,
                generation=self._context.generation,
                from_=self._position,
                to=to.position,
                parts=self._finished,
                columns=self.columns,
                high=to.max_cursor,
                token=self._context.token,
            )
            self._add_commit(commit)
            self._position = to.position

    def _add_commit(self, commit: CommitRecord) -> None:
        try:
            won = self._chain.add(commit)
        except FileNotFoundError:  # the chain is gone: the run was published or replaced, or its files are lost
            self._discard_parts()
            if self._find_published_end(read_log(self._store)) is None:
                raise build_lost_files_error(self._path, "the commit records") from None
            won = False
        except CollectError:
            self._finished = []  # the record may have been created, so its parts must stay
            raise
        if won:
            self._finished = []  # the parts now belong to the chain
        # A record can also be added to a published chain while that is being removed.
        if not won or self._find_published_end(read_log(self._store)) is not None:
            raise self._abort_as_moved(commit.from_)

    def _abort_as_moved(self, expected: Position) -> Exception:
        """Discard what was written; return the error for a commit that cannot be added at this position."""
        self._discard_parts()
        commits = self._chain.read()
        published = self._find_published_end(read_log(self._store))
        position = published.position if published else get_end_position(commits)
        is_closed = published or (commits and commits[-1].sealed)
        if is_closed and is_same_position(position, expected):
            return build_published_error(self._context.run)
        return PositionMoved(position)

    def _abort_as_superseded(self) -> Permanent:
        self._discard_parts()
        return Permanent(
            f"run {self._context.run} was replaced by a newer one; if you have restored the task to an earlier time, "
            f"restore its sink too, or run {Phrase('retry')} after `--sinks current`",
            code="superseded",
        )

    # ---- the whole folder

    def _list_published_files(self) -> PublishedFiles:
        single_file = (self._parent_store, self._single_file) if self._single_file else None
        return PublishedFiles(self._store, single_file, self._path)

    def _read_newest_schema(self) -> Schema:
        files = self._list_published_files()
        for name, file in files.open_files(newest_first=True):
            with files.explain_errors(name):
                return self._read_schema(file)
        return Schema()

    def _read_files(self, copy: CopyContext, selection: RowSelection) -> Generator[Batch, None, None]:
        files = self._list_published_files()
        for name, file in files.open_files():
            with files.explain_errors(name):
                yield from self._read_file(file, copy, selection)

    def _erase_records(self, erasure: Erasure) -> int:
        from plugins.files.writing.erasing import erase_from_folder

        if not (owner := self._find_owner(erasure.task)):
            return 0
        if erasure.spares_shared and (owner != erasure.task or read_log(self._store).guests):
            raise build_shared_expiry_error(f"folder {self._path!r}")
        erase_filter = functools.partial(self._filter_erased_records, erasure)
        return erase_from_folder(self._build_folder(owner), erase_filter, plan=erasure.plan)

    def _publish_run(self, run: RunSummary) -> None:
        owner = self._claim_folder(run.task)
        is_guest = owner != run.task
        summary = alias_run(read_log(self._store), run) if is_guest else run
        self._build_publisher(owner, summary, run if is_guest else None).publish_run()

    def _build_publisher(self, owner: str, summary: RunSummary, guest_run: RunSummary | None = None) -> RunPublisher:
        return RunPublisher(
            folder=self._build_folder(owner),
            summary=summary,
            guest_run=guest_run,
            replace_by=(self.options.replace_by or "").replace(":", "_"),
            path=self._path,
            suffix=SUFFIXES[self.format][0],
            empty_partition=self._partitions.choose_folder({}) if self._partitions else "",
            compact=self.options.compact,
            report_columns=self._report_unified_columns,
            update_schema_files=self._update_schema_files,
        )

    def _build_folder(self, task: str) -> OutputFolder:
        def unify_columns(columns: list[list[str]]) -> list[str]:
            distinct = dict.fromkeys(tuple(names) for names in columns if names)
            return self._unify_columns([list(names) for names in distinct]) if distinct else []

        return OutputFolder(
            store=self._store,
            parent_store=self._parent_store,
            single_file=self._single_file,
            task=task,
            join_parts=self._join_parts,
            join_single_file=self._join_single_file,
            unify_columns=unify_columns,
        )


def _build_history(log: PublishLog, owner: FolderOwner, task: str) -> SinkHistory:
    bookmarks = log.bookmarks if owner.task == task else ""
    return msgspec.structs.replace(log.get_history(), identity=owner.identity, bookmarks=bookmarks)


def _require_owner(owner: FolderOwner, path: str, task: str, *, suggests_append: bool = False) -> None:
    if owner.task != task:
        remedy = "choose another path, or move the folder away if its task no longer exists"
        if suggests_append:
            remedy += ". To let many tasks write one folder, begin a new one with the write mode append"
        raise OwnedByTask(f"folder {path!r}", owner.task, remedy=remedy, code="folder-taken")


def split_sink_path(path: str, plugin: str) -> tuple[str, str]:
    """Return the folder of a sink, and the name of its single output file; "" if the folder is the result."""
    folder, slash, name = path.rpartition("/")
    stem, dot, codec = name.lower().rpartition(".")
    is_compressed = plugin != "parquet" and dot + codec in COMPRESSORS
    if not (stem if is_compressed else name.lower()).endswith(SUFFIXES[plugin]):
        return path, ""
    root, colon, file = name.rpartition(":")
    return f"{folder}{slash}{root}{colon}.{file}", file


def get_parent_path(path: str) -> str:
    """Return the folder that contains a path, as `root:relative`."""
    root, colon, relative = path.partition(":") if ":" in path.partition("/")[0] else ("", "", path)
    return f"{root}{colon}{relative.rpartition('/')[0]}"
