"""Writes a run into a folder of files: parts, commits, publishing. Subclasses know the format.

    <folder>/.collect-owner                       the one task that may write here
    <folder>/<run>~<shard>~<from>.ext             published parts
    <folder>/country=DE/<run>~<shard>~<from>.ext  published parts of a partition
    <folder>/.….tmp                               parts that are being written or wait to be published
    <folder>/_commits/…                           the commit chains (see `commits`), the source of truth
    <folder>/_manifest.json                       the list of published parts

Commit: finish the parts under their hidden names, then create their commit record. The record is the commit. A crash
before it loses only records that will be read again. If two writers commit from the same position, the second finds
the record of the first. It discards its own parts and continues from the position at the end of the chain.

Publish, in this order:

1. Seal the chains of the finished shards and mark these shards as published.
2. Give their parts visible names, then write the manifest.
3. Remove what the manifest supersedes, and the hidden files of sealed chains, which can no longer be committed.

Any node may repeat any step. Outside a publish the folder shows exactly the published parts. During a publish it
shows both the old and the new parts. A run that was published with some of its shards may be published again with more
of them.

One file. If the path names a file, such as `out/sales.csv`, the folder is a hidden one next to it, `out/.sales.csv`.
Each publish joins the parts into the file.
"""

import asyncio
import functools
import itertools
import re
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar, TypeVar, cast

import msgspec

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Erasure,
    Permanent,
    PluginContext,
    PluginOptions,
    Position,
    PositionMoved,
    Record,
    Retryable,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
)
from collect_node.plugin.context import Roots
from collect_node.plugin.data import ExportPiece, OutputFiles
from collect_node.plugin.options import OptionProblem, PluginUsage, about, report_ignored
from plugins.files.stores.address import check_address, is_url, list_hosts, list_paths, open_store
from plugins.files.stores.bucket import S3
from plugins.files.stores.store import NewFile, translate_disk_errors
from plugins.files.writing.commits import (
    COMMITS_FOLDER,
    MANIFEST_FILE,
    OWNER_FILE,
    CommitChain,
    CommitRecord,
    FolderOwner,
    OpenedRun,
    PartFile,
    PublishMarker,
    encode_manifest,
    format_position,
    get_end_position,
    list_chains,
    list_markers,
    list_runs,
    mark_run_published,
    merge_marker,
    read_folder_owner,
    read_run_records,
    remove_run,
    to_file_name,
)
from plugins.files.writing.export import read_export_piece
from plugins.files.writing.partitions import Partitioner, check_partition
from plugins.files.writing.parts import PartWriter, erase_from_chain, flush_largest_buffers, has_remains
from plugins.files.writing.verify import (
    find_last_run,
    list_superseded_parts,
    verify_folder,
    verify_published,
    verify_shards,
)
from plugins.positions import is_same_position
from plugins.runs import PublishedResult, rank_run, select_published_runs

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
            "A folder for this task alone, below a root or as `s3://bucket/folder`. A path that ends like a file, such "
            "as `out/sales.csv`, makes one file.",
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

    s3: S3 | None = None
    format: ClassVar[str]

    def __post_init__(self) -> None:
        check_address(self.path, ("s3",))
        check_partition(self.partition)

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:  # noqa: ARG002 -- the contract's
        if self.s3 is not None and not self.path.startswith("s3://"):
            yield report_ignored("s3", "unless path begins with s3://")
        if self.partition and self.path.lower().endswith(SUFFIXES[self.format]):
            yield report_ignored("partition", "if path names a single file", "name a folder in path")


Chains = list[list[CommitRecord]]
Result = TypeVar("Result")
FileSinkOptionsT = TypeVar("FileSinkOptionsT", bound=FileSinkOptions)


class FileSink(Sink[FileSinkOptionsT]):
    """Everything a file sink needs except the format. Subclasses set `format` and implement `_encode_records`."""

    modes = frozenset({"append", "replace"})
    list_paths = staticmethod(list_paths)
    list_hosts = staticmethod(list_hosts)
    verify = staticmethod(verify_folder)
    format = ""

    def __init__(self) -> None:
        self.columns: list[str] = []
        """The format's description of the columns, stored with each commit. Assign a new list to change it."""
        self._published_columns: list[str] = []
        self._parts: dict[str, PartWriter] = {}
        self._finished: list[PartFile] = []
        self._position: Position = None
        self._closed = False
        self._mutex = threading.Lock()  # a cancelled commit continues in its thread; shutdown waits for it

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        folder, file = split_sink_path(path, cls.format)
        return OutputFiles(folder, path if file else f"{path}/0{SUFFIXES[cls.format][0]}")

    @classmethod
    def export(cls, roots: Roots, path: str, at: tuple[int, int], seen: str) -> ExportPiece:
        folder, file = split_sink_path(path, cls.format)
        joined = (get_parent_path(folder), file) if file else None
        return read_export_piece(roots, path, folder, joined, at, seen, is_csv=cls.format == "csv")

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._path = self.options.path
        folder, self._single_file = split_sink_path(self._path, self.format)
        self._store = await open_store(context, folder, COMMITS_FOLDER)
        self._parent_store = (
            await open_store(context, get_parent_path(folder), COMMITS_FOLDER) if self._single_file else self._store
        )
        self._partitions = Partitioner(self.options.partition) if self.options.partition else None

    async def open(self, context: SinkContext) -> Checkpoint:
        """Open a shard. Raises Permanent if the folder is another task's, or if a newer run has replaced this one."""
        return await self._call_store(self._open_shard, context)

    async def write(self, batch: Batch) -> None:
        if not batch.records:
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

    async def read_history(self, task: str) -> SinkHistory:
        return await self._call_store(self._read_history, task)

    async def write_identity(self, task: str, identity: str) -> None:
        await self._call_store(self._claim_folder, task, identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:  # noqa: ARG002 -- one task per folder
        return await self._call_store(verify_published, self._store, accept=accept)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        if (await self._call_store(read_folder_owner, self._store)).task != context.task:
            return {}
        return await self._call_store(verify_shards, self._store, context.run, shards, discard=discard)

    async def erase_records(self, erasure: Erasure) -> int:
        return await self._call_store(self._erase_records, erasure)

    async def find_remains(self, erasure: Erasure) -> list[str]:
        remains = await self._call_store(has_remains, self._store, erasure)
        return [f"{MANIFEST_FILE} and the commit records of {self._path}"] if remains else []

    async def shutdown(self) -> None:
        await asyncio.to_thread(self._close_stores)

    async def _call_store(self, function: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        """Call a function that uses the store in a thread, and translate its disk errors."""
        with translate_disk_errors(self._path):
            return await asyncio.to_thread(function, *arguments, **keywords)

    # ---- what subclasses may change

    def _encode_records(self, records: Sequence[Record]) -> Any:
        """Encode the records in the format of the file. Raises RecordError."""
        raise NotImplementedError

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        """Count the records to erase; see `plugins.files.writing.parts.EraseFilter`."""
        raise NotImplementedError

    def _create_part_writer(self, visible: str) -> PartWriter:
        return PartWriter(self._store, visible)

    def _read_published_columns(self) -> list[str]:
        """Return the unified columns of the last published run of this generation, even if this run replaces it.

        They are empty if the task starts over. Call it after `FileSink.open`, so that later runs keep the schema.
        """
        return self._published_columns

    def _unify_columns(self, columns: Sequence[list[str]]) -> list[str]:
        """Return the columns that can hold the records of all these parts. Raises Permanent if there are none.

        `columns`: the distinct values that `self.columns` had when the parts were written, oldest first. Each part with
        other columns than the result is rewritten by `_join_parts` before it is published, so that all files of a run
        have one schema. A single output file is unified over all its runs. Called without `open`.
        """
        return list(dict.fromkeys(itertools.chain.from_iterable(columns)))

    def _join_parts(self, parts: Sequence[str], file: NewFile, columns: list[str]) -> None:  # noqa: ARG002 -- a hook
        """Write the records of the parts, in order, into one file with these columns. Called without `open`.

        `columns` come from `_unify_columns`, and each part may have other ones. There may be thousands of small parts,
        so open one at a time. With no parts, write a file without records, so that an empty table is readable.
        """
        for name in parts:
            with self._store.open_file(name) as part:
                shutil.copyfileobj(part, file, COPY_BYTES)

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
            run, shard = to_file_name(self._context.run), to_file_name(self._context.shard)
            number = f"~{len(self._finished)}" if self._finished else ""
            name = f"{run}~{shard}~{format_position(self._position)}{number}{SUFFIXES[self.format][0]}"
            self._parts[folder] = self._create_part_writer(f"{folder}/{name}".lstrip("/"))
        return self._parts[folder]

    def _finish_part(self, folder: str) -> None:
        self._finished.append(self._parts[folder].finish())
        del self._parts[folder]

    def _discard_parts(self) -> None:
        parts, self._parts = self._parts, {}
        for part in parts.values():
            part.discard()
        finished, self._finished = self._finished, []
        self._store.remove_files([part.temp for part in finished])

    # ---- one shard

    def _open_shard(self, context: SinkContext) -> Checkpoint:
        self._context = context
        self._chain = CommitChain.for_shard(self._store, context.run, context.shard)
        self._claim_folder(context.task)
        self._chain.create_folder(context.run, context.generation)
        # check the markers after making the chain: a run that replaces this one later then finds the chain
        if not self._is_newest_run(context) and self._is_run_superseded(context.generation, context.run):
            raise self._abort_as_superseded()
        commits = self._chain.read()
        max_cursor = next((commit.high for commit in reversed(commits) if not commit.sealed), None)
        self.columns = next((commit.columns for commit in reversed(commits) if commit.columns), [])
        result, published, _ = self._compute_published_result(context.task, list_markers(self._store))
        known = [commit.columns for chain in published for commit in chain if commit.columns]
        self._published_columns = known[-1] if known and result.generation == context.generation else []
        self._store.close()
        self._position = get_end_position(commits)
        return Checkpoint(self._position, sum(commit.records for commit in commits), max_cursor)

    def _claim_folder(self, task: str, identity: str = "") -> None:
        owned = msgspec.json.encode(FolderOwner(task=task, identity=identity))
        self._store.make_folder("")
        if self._store.read_file(OWNER_FILE) is None:
            if self._single_file and self._parent_store.has_file(self._single_file):
                raise Permanent(
                    f"{self._path!r} exists and was not written by this task; move it away or choose another path",
                    code="file-taken",
                )
            if self._store.create_exclusive(OWNER_FILE, owned) and self._store.create_exclusive(OWNER_FILE, b""):
                self._store.remove_files([OWNER_FILE])
                raise Permanent(
                    f"{self._path}: this store replaces a file that should be created only once, so records could be "
                    "lost; use a store that supports If-None-Match",
                    code="store",
                )
        owner = read_folder_owner(self._store)
        if owner.task != task:
            raise Permanent(
                f"folder {self._path!r} belongs to task {owner.task}, so task {task} cannot write there; "
                "choose another path, or move the folder away if its task no longer exists",
                code="folder-taken",
            )
        if identity and identity != owner.identity:
            self._store.replace_file(OWNER_FILE, owned)

    def _read_history(self, task: str) -> SinkHistory:
        owner = read_folder_owner(self._store)
        if owner.task not in (task, "unknown"):
            self._claim_folder(task)  # raises the error that names the owner
        generation, run = find_last_run(self._store)
        return SinkHistory(identity=owner.identity, generation=generation, run=run)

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

    def _drain_buffers(self) -> None:
        """Move all written records into their parts."""

    def _commit_parts(self, expected: Position, to: Checkpoint) -> None:
        self._drain_buffers()
        if not (self._parts or self._finished) and is_same_position(expected, to.position):
            return
        if not is_same_position(expected, self._position):
            raise self._abort_as_moved()
        if is_same_position(expected, to.position):
            raise Permanent("the plugin is at fault: it sent records without moving the position", code="plugin")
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
            try:
                won = self._chain.add(commit)
            except FileNotFoundError:
                if self._is_run_superseded(commit.generation, commit.run):
                    raise self._abort_as_superseded() from None
                self._discard_parts()
                raise self._build_lost_files_error("the commit records") from None
            except CollectError:
                self._finished = []  # the record may have been created, so its parts must stay
                raise
            if not won:
                raise self._abort_as_moved()
            self._finished = []  # the parts now belong to the chain
            self._position = to.position

    def _abort_as_moved(self) -> Exception:
        """Discard what was written; return the error for a position that is not the expected one."""
        self._discard_parts()
        commits = self._chain.read()
        if commits and commits[-1].sealed and is_same_position(get_end_position(commits), self._position):
            return Permanent(f"run {self._context.run} is published and accepts no more records", code="published")
        return PositionMoved(get_end_position(commits))

    def _abort_as_superseded(self) -> Permanent:
        self._discard_parts()
        return Permanent(
            f"run {self._context.run} was replaced by a newer one; if you have restored the task to an earlier time, "
            "restore its sink too, or run `collect retry` after `--sinks current`",
            code="superseded",
        )

    # ---- erasing

    def _erase_records(self, erasure: Erasure) -> int:
        store, erase_filter = self._store, functools.partial(self._filter_erased_records, erasure)
        owner = store.read_file(OWNER_FILE)
        if owner is None or msgspec.json.decode(owner, type=FolderOwner).task != erasure.task:
            return 0
        store.refresh_listing()
        chains = [chain for run in list_runs(store) for chain in list_chains(store, run.run)]
        count = sum(erase_from_chain(store, chain, erase_filter, plan=erasure.plan) for chain in chains)
        applied: list[PublishMarker] = []
        while not erasure.plan and (run_markers := list_markers(store)) != applied:  # a run may be published meanwhile
            result, published, content = self._compute_published_result(erasure.task, run_markers)
            if (
                self._single_file
                and self._parent_store.has_file(self._single_file)
                and (count or applied or self._needs_single_file(content))
            ):
                while not self._parent_store.move_file(self._write_joined_file(published), self._single_file):
                    pass  # another node has tidied up
            self._reveal_parts(published)
            temp_manifest, applied = store.write_temp(content), run_markers
            self._write_manifest(erasure.task, result, published, content, temp_manifest)
            store.remove_files([temp_manifest])
        return count

    # ---- publishing

    def _publish_run(self, run: RunSummary) -> None:
        store = self._store
        self._claim_folder(run.task)
        if not self._is_run_superseded(run.generation, run.run):
            self._seal_shards(run)
            self._unify_parts(run)
        mark = PublishMarker(
            run=run.run,
            generation=run.generation,
            complete=run.complete,
            replaces=run.replaces,
            shards=sorted(run.shards),
        )
        # Write the result before the marker, to reserve its disk space. If the disk were full later, this
        # run would fail and yet be published by the next one, which collects the same records again.
        _, published, content = self._compute_published_result(run.task, merge_marker(list_markers(store), mark))
        temp_manifest = store.write_temp(content)
        joined = self._write_joined_file(published) if self._needs_single_file(content) else ""
        try:
            mark_run_published(store, mark)
            while True:
                run_markers = list_markers(store)
                result, published, current = self._compute_published_result(run.task, run_markers)
                self._reveal_parts(published)
                if current != content:  # another run was published meanwhile
                    self._parent_store.remove_files([joined])
                    joined, content = self._write_joined_file(published) if self._single_file else "", current
                while joined and not self._parent_store.move_file(joined, self._single_file):
                    joined = self._write_joined_file(published)  # another node has tidied up
                joined = ""
                # the manifest comes last: `_needs_single_file` trusts it
                self._write_manifest(run.task, result, published, content, temp_manifest)
                if list_markers(store) == run_markers:  # otherwise our result may have replaced a newer one
                    self._remove_leftover_files()
                    return
        finally:
            store.remove_files([temp_manifest])
            self._parent_store.remove_files([joined])

    def _needs_single_file(self, manifest: bytes) -> bool:
        """Check whether the single output file is missing, or is not what the manifest says."""
        return bool(self._single_file) and not (
            self._parent_store.has_file(self._single_file) and self._store.read_file(MANIFEST_FILE) == manifest
        )

    def _remove_leftover_files(self) -> None:
        """Remove the temporary files of nodes that died while publishing."""
        if self._single_file:
            left = re.compile(rf"\.{re.escape(self._single_file)}\.[0-9a-f]{{16}}\.tmp")
            self._parent_store.remove_files([name for name in self._parent_store.list_files() if left.fullmatch(name)])

    def _write_joined_file(self, published: Chains) -> str:
        """Join the parts of published chains into a hidden file. Returns its name."""
        parts = [part for chain in published for commit in chain for part in commit.parts]
        name = f".{self._single_file}.{secrets.token_hex(8)}.tmp"
        file = self._parent_store.start_file(name)
        try:
            names = [part.file if self._store.has_file(part.file) else part.temp for part in parts]
            self._join_parts(names, file, self._unify_commits(published))
            file.finish()
        except BaseException:
            file.discard()
            raise
        return name

    def _unify_commits(self, chains: Chains) -> list[str]:
        distinct = dict.fromkeys(tuple(commit.columns) for chain in chains for commit in chain if commit.columns)
        return self._unify_columns([list(columns) for columns in distinct]) if distinct else []

    def _unify_parts(self, run: RunSummary) -> None:
        """Rewrite the hidden parts whose columns are not those of the whole run."""
        chains = [CommitChain.for_shard(self._store, run.run, shard) for shard in sorted(run.shards)]
        columns = self._unify_commits([chain.read() for chain in chains])
        for chain in chains if columns else ():
            for commit in chain.read():
                mixed = commit.columns != columns or len(commit.parts) > 1
                if mixed and commit.parts and all(self._store.has_file(part.temp) for part in commit.parts):
                    writers = [PartWriter(self._store, part.file) for part in commit.parts]
                    for part, writer in zip(commit.parts, writers, strict=True):
                        self._join_parts([part.temp], cast("NewFile", writer), columns)
                        writer.records = part.records
                    parts = [writer.finish() for writer in writers]
                    chain.replace_commit(msgspec.structs.replace(commit, parts=parts, columns=columns))

    def _seal_shards(self, run: RunSummary) -> None:
        """Seal the chains of the finished shards.

        Raises Retryable if a chain or a part is missing. It was removed, or a network file system does not show it
        yet.
        """
        existing = {chain.folder for chain in list_chains(self._store, run.run)}
        for shard in sorted(run.shards):
            chain = CommitChain.for_shard(self._store, run.run, shard)
            if run.records and chain.folder not in existing:
                raise self._build_lost_files_error(f"shard {shard}")
            chain.create_folder(run.run, run.generation)
            for commit in chain.seal_chain(run.task, run.run, run.generation):
                for part in commit.parts:
                    if not (self._store.has_file(part.temp) or self._store.has_file(part.file)):
                        raise self._build_lost_files_error(part.file)

    def _build_lost_files_error(self, what: str) -> Retryable:
        return Retryable(
            f"{self._path}: files that this run committed are missing ({what}); restore them and retry, or submit "
            "the task again",
            code="sink-lost",
        )

    def _is_newest_run(self, context: SinkContext) -> bool:
        """Check whether this is the newest run, so none has replaced it. This avoids reading all the markers."""
        own = rank_run(context.generation, context.run)
        return all(
            run is not None and rank_run(run.generation, run.run) <= own for run in read_run_records(self._store)
        )

    def _is_run_superseded(self, generation: int, run: str) -> bool:
        return select_published_runs(list_markers(self._store)).is_superseded(generation, run)

    def _compute_published_result(
        self, task: str, run_markers: list[PublishMarker]
    ) -> tuple[PublishedResult, Chains, bytes]:
        """Return the runs that these markers publish, their chains, and the content of the manifest."""
        result = select_published_runs(run_markers)
        listed = {mark.run: mark.shards for mark in run_markers if mark.run in result.runs}
        chains = [CommitChain.for_shard(self._store, name, shard) for name in result.runs for shard in listed[name]]
        self._store.prefetch_folders(chain.folder for chain in chains)
        published = [chain.read() for chain in chains]
        return result, published, encode_manifest(task, result, published)

    def _write_manifest(
        self, task: str, result: PublishedResult, published: Chains, content: bytes, temp_manifest: str
    ) -> None:
        """Write the manifest and remove what it supersedes. `temp_manifest`: a finished file that may serve as it."""
        store = self._store
        hidden = [name for name in store.list_files() if name.endswith(".tmp")]
        superseded = [run for run in list_runs(store) if result.is_superseded(run.generation, run.run)]
        if (previous := store.read_file(MANIFEST_FILE)) != content:
            if store.read_file(temp_manifest) == content:
                store.move_file(temp_manifest, MANIFEST_FILE)
            else:
                store.replace_file(MANIFEST_FILE, content)
            store.remove_files(list_superseded_parts(previous, result))
        for run in superseded:
            self._remove_superseded_run(task, run)
        self._remove_temp_parts(hidden, published, superseded)

    def _reveal_parts(self, published: Chains) -> None:
        """Give the parts of published chains their visible names if they do not have them yet."""
        for part in (part for chain in published for commit in chain for part in commit.parts):
            if not self._store.has_file(part.file):
                self._store.move_file(part.temp, part.file)  # if it is gone, another node was faster

    def _remove_temp_parts(self, hidden: list[str], published: Chains, superseded: list[OpenedRun]) -> None:
        """Remove the hidden files of sealed chains and superseded runs. They can no longer be committed."""
        ended = {to_file_name(run.run) for run in superseded}
        sealed = {(to_file_name(commit.run), to_file_name(commit.shard)) for chain in published for commit in chain}
        for name in hidden:
            run, shard = name[1:].split("~")[:2] if name.count("~") > 1 else ("", "")
            if run in ended or (run, shard) in sealed:
                self._store.remove_files([name])

    def _remove_superseded_run(self, task: str, run: OpenedRun) -> None:
        """Remove a superseded run: its parts, then its chains.

        The chains are sealed first, so that no writer extends them.
        """
        for chain in list_chains(self._store, run.run):
            for commit in chain.seal_chain(task, run.run, run.generation):
                self._store.remove_files([name for part in commit.parts for name in (part.temp, part.file)])
        remove_run(self._store, run.run)


def split_sink_path(path: str, plugin: str) -> tuple[str, str]:
    """Return the folder of a sink, and the name of its single output file; "" if the folder is the result."""
    folder, slash, name = path.rpartition("/")
    if not name.lower().endswith(SUFFIXES[plugin]):
        return path, ""
    root, colon, file = name.rpartition(":")
    return f"{folder}{slash}{root}{colon}.{file}", file


def get_parent_path(path: str) -> str:
    """Return the folder that contains a path, as `root:relative`."""
    root, colon, relative = path.partition(":") if ":" in path.partition("/")[0] else ("", "", path)
    return f"{root}{colon}{relative.rpartition('/')[0]}"
