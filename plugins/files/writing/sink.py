"""Writes a run into a folder of files: parts, commits, publishing. Subclasses know the format.

    <folder>/.collect-owner                       the one task that may write here
    <folder>/<run>~<shard>~<from>.ext             published parts
    <folder>/country=DE/<run>~<shard>~<from>.ext  published parts of a partition
    <folder>/.….tmp                               parts that are being written or wait to be published
    <folder>/_commits/…                           the commit chains (`plugins.files.writing.commits`), the source of
    truth
    <folder>/_manifest.json                       the list of published parts (`plugins.files.writing.commits`)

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
import re
import secrets
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar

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
from plugins.files.stores.address import check_address, hosts_of, is_url, store_of
from plugins.files.stores.bucket import S3
from plugins.files.stores.store import NewFile, disk_errors
from plugins.files.writing.commits import (
    COMMITS,
    MANIFEST,
    OWNER,
    Chain,
    Commit,
    Marker,
    Opened,
    Owner,
    PartFile,
    chains_of,
    encode_manifest,
    end_of,
    mark_published,
    markers,
    openings,
    position_name,
    remove_run,
    runs,
    safe,
    with_marker,
)
from plugins.files.writing.export import read_piece
from plugins.files.writing.partitions import Partitions, check_partition
from plugins.files.writing.parts import Part, erase_in, has_remains, relieve
from plugins.files.writing.verify import (
    find_last_run,
    list_superseded_parts,
    verify_folder,
    verify_published,
    verify_shards,
)
from plugins.positions import is_same_position
from plugins.runs import PublishedResult, rank_run, select_result

SUFFIXES = {
    "csv": (".csv", ".tsv", ".txt"),
    "jsonl": (".jsonl", ".ndjson", ".json"),
    "parquet": (".parquet",),
}
"""The sink plugins that write such folders. The first suffix ends the names of the parts. A path that ends with any
of them makes one file.
"""
BLOCK = 1 << 20
MOST_OPEN = 64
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


class FileSink(Sink):
    """Everything a file sink needs except the format. Subclasses set `format` and implement `_encode`."""

    modes = frozenset({"append", "replace"})
    Options: ClassVar[type[Any]] = FileSinkOptions
    format = ""

    def __init__(self) -> None:
        self.columns: list[str] = []
        self._parts: dict[str, Part] = {}
        self._finished: list[PartFile] = []
        self._position: Position = None
        self._closed = False
        self._busy = threading.Lock()  # a cancelled commit continues in its thread; shutdown waits for it

    @staticmethod
    def list_paths(options: FileSinkOptions) -> tuple[str, ...]:
        return () if is_url(options.path) else (options.path,)

    @staticmethod
    def list_hosts(options: FileSinkOptions) -> list[str]:
        return hosts_of(options.path, options.s3)

    @classmethod
    def locate_output(cls, path: str) -> OutputFiles:
        folder, file = placed(path, cls.format)
        return OutputFiles(folder, path if file else f"{path}/0{SUFFIXES[cls.format][0]}")

    @classmethod
    def export(cls, roots: Roots, path: str, at: tuple[int, int], seen: str) -> ExportPiece:
        folder, file = placed(path, cls.format)
        joined = (above(folder), file) if file else None
        return read_piece(roots, path, folder, joined, at, seen, has_header=cls.format == "csv")

    verify = staticmethod(verify_folder)

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._where = context.options.path
        folder, self._file = placed(self._where, self.format)
        self._store = await store_of(context, folder, COMMITS)
        self._beside = await store_of(context, above(folder), COMMITS) if self._file else self._store
        self._partitions = Partitions(context.options.partition) if context.options.partition else None

    async def open(self, context: SinkContext) -> Checkpoint:
        """Raises Permanent if the folder belongs to another task, or if a newer run has replaced this one."""
        return await asyncio.to_thread(self._open, context)

    async def write(self, batch: Batch) -> None:
        if not batch.records:
            return
        encoded = self._encoded(batch)
        if is_url(self._where):  # a finished part is uploaded
            await asyncio.to_thread(self._add, encoded)
        else:
            self._add(encoded)

    async def check_batch(self, batch: Batch) -> None:
        if batch.records:
            self._encoded(batch)

    async def commit(self, expected: Position, to: Checkpoint) -> None:
        """Raises PositionMoved; Permanent if the run is already published or replaced."""
        await asyncio.to_thread(self._locked_commit, expected, to)

    async def publish(self, run: RunSummary) -> None:
        await asyncio.to_thread(self._publish, run)

    async def read_history(self, task: str) -> SinkHistory:
        with disk_errors(self._where):
            return await asyncio.to_thread(self._read_history, task)

    async def write_identity(self, task: str, identity: str) -> None:
        with disk_errors(self._where):
            await asyncio.to_thread(self._claim, task, identity)

    async def verify_published(self, task: str, *, accept: bool) -> str:  # noqa: ARG002 -- one task per folder
        with disk_errors(self._where):
            content = await asyncio.to_thread(self._store.read, MANIFEST)
            return await asyncio.to_thread(verify_published, self._store, content, accept=accept)

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        with disk_errors(self._where):
            return await asyncio.to_thread(self._verify_shards, context, shards, discard=discard)

    async def erase_records(self, erasure: Erasure) -> int:
        with disk_errors(self._where):
            return await asyncio.to_thread(self._erase, erasure)

    async def find_remains(self, erasure: Erasure) -> list[str]:
        with disk_errors(self._where):
            remains = await asyncio.to_thread(has_remains, self._store, erasure)
        return [f"{MANIFEST} and the commit records of {self._where}"] if remains else []

    async def shutdown(self) -> None:
        await asyncio.to_thread(self._close)

    # ---- what subclasses may change

    def _encode(self, records: Sequence[Record]) -> Any:
        """The records in the format of the file. Raises RecordError."""
        raise NotImplementedError

    def _sift(self, erasure: Erasure, name: str, rest: Part | None) -> int:
        """See `plugins.files.writing.parts.Sift`."""
        raise NotImplementedError

    def _new_part(self, visible: str) -> Part:
        return Part(self._store, visible)

    def _join(self, parts: Sequence[str], file: NewFile) -> None:
        """Write the records of several parts into one file."""
        for name in parts:
            with self._store.open(name) as part:
                while block := part.read(BLOCK):
                    file.write(block)

    # ---- records

    def _encoded(self, batch: Batch) -> dict[str, tuple[Any, int]]:
        """Partition -> its records in the format of the file, and their number."""
        records = batch.records
        groups = {"": records} if self._partitions is None else self._partitions.split(records)
        return {folder: (self._encode(some), len(some)) for folder, some in groups.items()}

    def _add(self, encoded: Mapping[str, tuple[Any, int]]) -> None:
        with disk_errors(self._where):
            for folder, (data, count) in encoded.items():
                self._part(folder).add(data, count)
            relieve(self._parts.values())
            opened = [folder for folder, part in self._parts.items() if part.is_open]
            for folder in opened[: max(len(opened) - MOST_OPEN, 0)]:
                self._finish(folder)

    def _part(self, folder: str) -> Part:
        """The part that takes the records of a partition."""
        if folder not in self._parts:
            self._parts[folder] = self._new_part(self._visible(folder))
        return self._parts[folder]

    def _visible(self, folder: str) -> str:
        context, number = self._context, len(self._finished)
        name = f"{safe(context.run)}~{safe(context.shard)}~{position_name(self._position)}"
        return f"{folder}/{name}{f'~{number}' if number else ''}{SUFFIXES[self.format][0]}".lstrip("/")

    def _finish(self, folder: str) -> None:
        self._finished.append(self._parts[folder].finish())
        del self._parts[folder]

    def _discard(self) -> None:
        parts, self._parts = self._parts, {}
        for part in parts.values():
            part.discard()
        finished, self._finished = self._finished, []
        self._store.remove([part.temp for part in finished])

    # ---- one shard

    def _open(self, context: SinkContext) -> Checkpoint:
        self._context = context
        self._chain = Chain.of(self._store, context.run, context.shard)
        with disk_errors(self._where):
            self._claim(context.task)
            self._chain.make(context.run, context.generation)
            # check the markers after making the chain: a run that replaces this one later then finds the chain
            if not self._is_newest(context) and self._replaced(context.generation, context.run):
                raise self._superseded()
            commits = self._chain.read()
        max_cursor = next((commit.high for commit in reversed(commits) if not commit.sealed), None)
        self.columns = next((commit.columns for commit in reversed(commits) if commit.columns), [])
        self._position = end_of(commits)
        return Checkpoint(self._position, sum(commit.records for commit in commits), max_cursor)

    def _claim(self, task: str, identity: str = "") -> None:
        owned = msgspec.json.encode(Owner(task=task, identity=identity))
        self._store.make_folder("")
        if self._store.read(OWNER) is None:
            if self._file and self._beside.has(self._file):
                raise Permanent(
                    f"{self._where!r} exists and was not written by this task; move it away or choose another path",
                    code="file-taken",
                )
            if self._store.create(OWNER, owned) and self._store.create(OWNER, b""):
                self._store.remove([OWNER])
                raise Permanent(
                    f"{self._where}: this store replaces a file that should be created only once, so records could be "
                    "lost; use a store that supports If-None-Match",
                    code="store",
                )
        owner = self._read_owner()
        if owner.task != task:
            raise Permanent(
                f"folder {self._where!r} belongs to task {owner.task}, so task {task} cannot write there; "
                "choose another path, or move the folder away if its task no longer exists",
                code="folder-taken",
            )
        if identity and identity != owner.identity:
            self._store.replace(OWNER, owned)

    def _read_owner(self) -> Owner:
        try:
            return msgspec.json.decode(self._store.read(OWNER) or b"", type=Owner)
        except msgspec.DecodeError:
            return Owner(task="unknown")

    def _read_history(self, task: str) -> SinkHistory:
        owner = self._read_owner()
        if owner.task not in (task, "unknown"):
            self._claim(task)  # raises the error that names the owner
        generation, run = find_last_run(self._store, self._store.read(MANIFEST))
        return SinkHistory(identity=owner.identity, generation=generation, run=run)

    def _verify_shards(self, context: SinkContext, shards: Sequence[str], *, discard: bool) -> Mapping[str, Position]:
        if self._read_owner().task != context.task:
            return {}
        return verify_shards(self._store, context.run, shards, discard=discard)

    def _locked_commit(self, expected: Position, to: Checkpoint) -> None:
        with self._busy:
            if self._closed:
                raise Permanent("the sink was shut down before the commit began", code="plugin")
            self._commit(expected, to)

    def _close(self) -> None:
        with self._busy:
            self._closed = True
            self._discard()
            self._store.close()
            self._beside.close()

    def _settle(self) -> None:
        """Move all written records into their parts."""

    def _commit(self, expected: Position, to: Checkpoint) -> None:
        self._settle()
        if not (self._parts or self._finished) and is_same_position(expected, to.position):
            return
        if not is_same_position(expected, self._position):
            raise self._moved()
        if is_same_position(expected, to.position):
            raise Permanent("the plugin is at fault: it sent records without moving the position", code="plugin")
        with disk_errors(self._where):
            for folder in list(self._parts):
                self._finish(folder)
            commit = self._record(to)
            try:
                won = self._chain.add(commit)
            except FileNotFoundError:
                if self._replaced(commit.generation, commit.run):
                    raise self._superseded() from None
                self._discard()
                raise self._lost("the commit records") from None
            except CollectError:
                self._finished = []  # the record may have been created, so its parts must stay
                raise
            if not won:
                raise self._moved()
            self._finished = []  # the parts now belong to the chain
            self._position = to.position

    def _record(self, to: Checkpoint) -> Commit:
        context = self._context
        return Commit(
            task=context.task,
            run=context.run,
            shard=context.shard,
            generation=context.generation,
            from_=self._position,
            to=to.position,
            parts=self._finished,
            columns=self.columns,
            high=to.max_cursor,
            token=context.token,
        )

    def _moved(self) -> Exception:
        """Discard what was written; return the error for a position that is not the expected one."""
        self._discard()
        commits = self._chain.read()
        if commits and commits[-1].sealed and is_same_position(end_of(commits), self._position):
            return Permanent(f"run {self._context.run} is published and accepts no more records", code="published")
        return PositionMoved(end_of(commits))

    def _superseded(self) -> Permanent:
        self._discard()
        return Permanent(
            f"run {self._context.run} was replaced by a newer one; if you have restored the task to an earlier time, "
            "restore its sink too, or run `collect retry` after `--sinks current`",
            code="superseded",
        )

    # ---- erasing

    def _erase(self, erasure: Erasure) -> int:
        store, sift = self._store, functools.partial(self._sift, erasure)
        if (owner := store.read(OWNER)) is None or msgspec.json.decode(owner, type=Owner).task != erasure.task:
            return 0
        store.look()
        chains = [chain for run in runs(store) for chain in chains_of(store, run.run)]
        count = sum(erase_in(store, chain, sift, plan=erasure.plan) for chain in chains)
        shown: list[Marker] = []
        while not erasure.plan and (done := markers(store)) != shown:  # a run may be published meanwhile
            result, published, content = self._result(erasure.task, done)
            if self._file and self._beside.has(self._file) and (count or shown or self._needs_file(content)):
                while not self._beside.move(self._joined(published), self._file):
                    pass  # another node has tidied up
            self._reveal(part for chain in published for commit in chain for part in commit.parts)
            spare, shown = store.aside(content), done
            self._apply(erasure.task, result, published, content, spare)
            store.remove([spare])
        return count

    # ---- publishing

    def _publish(self, run: RunSummary) -> None:
        store = self._store
        with disk_errors(self._where):
            self._claim(run.task)
            if not self._replaced(run.generation, run.run):
                self._seal(run)
            mark = Marker(
                run=run.run,
                generation=run.generation,
                complete=run.complete,
                replaces=run.replaces,
                shards=sorted(run.shards),
            )
            # Write the result before the marker, to reserve its disk space. If the disk were full later, this
            # run would fail and yet be published by the next one, which collects the same records again.
            _, published, content = self._result(run.task, with_marker(markers(store), mark))
            spare = store.aside(content)
            joined = self._joined(published) if self._needs_file(content) else ""
            try:
                mark_published(store, mark)
                while True:
                    done = markers(store)
                    result, published, now = self._result(run.task, done)
                    self._reveal(part for chain in published for commit in chain for part in commit.parts)
                    if now != content:  # another run was published meanwhile
                        self._beside.remove([joined])
                        joined, content = self._joined(published) if self._file else "", now
                    while joined and not self._beside.move(joined, self._file):
                        joined = self._joined(published)  # another node has tidied up
                    joined = ""
                    # the manifest comes last: `_needs_file` trusts it
                    self._apply(run.task, result, published, content, spare)
                    if markers(store) == done:  # otherwise our result may have replaced a newer one
                        self._tidy()
                        return
            finally:
                store.remove([spare])
                self._beside.remove([joined])

    def _needs_file(self, manifest: bytes) -> bool:
        """Whether the single output file is missing, or is not what the manifest says."""
        return bool(self._file) and not (self._beside.has(self._file) and self._store.read(MANIFEST) == manifest)

    def _tidy(self) -> None:
        """Remove the temporary files of nodes that died while publishing."""
        if self._file:
            left = re.compile(rf"\.{re.escape(self._file)}\.[0-9a-f]{{16}}\.tmp")
            self._beside.remove([name for name in self._beside.files() if left.fullmatch(name)])

    def _joined(self, published: Iterable[Iterable[Commit]]) -> str:
        """Join the parts of published chains into a hidden file. Returns its name."""
        parts = [part for chain in published for commit in chain for part in commit.parts]
        name = f".{self._file}.{secrets.token_hex(8)}.tmp"
        file = self._beside.new(name)
        try:
            self._join([part.file if self._store.has(part.file) else part.temp for part in parts], file)
            file.finish()
        except BaseException:
            file.discard()
            raise
        return name

    def _seal(self, run: RunSummary) -> None:
        """Seal the chains of the finished shards.

        Raises Retryable if a chain or a part is missing. It was removed, or a network file system does not show it
        yet.
        """
        made = {chain.folder for chain in chains_of(self._store, run.run)}
        for shard in sorted(run.shards):
            chain = Chain.of(self._store, run.run, shard)
            if run.records and chain.folder not in made:
                raise self._lost(f"shard {shard}")
            chain.make(run.run, run.generation)
            for commit in chain.seal(run.task, run.run, run.generation):
                for part in commit.parts:
                    if not (self._store.has(part.temp) or self._store.has(part.file)):
                        raise self._lost(part.file)

    def _lost(self, what: str) -> Retryable:
        return Retryable(
            f"{self._where}: files that this run committed are missing ({what}); restore them and retry, or submit "
            "the task again",
            code="sink-lost",
        )

    def _is_newest(self, context: SinkContext) -> bool:
        """Whether this is the newest run, so none has replaced it. Avoids reading the markers among all the chains."""
        own = rank_run(context.generation, context.run)
        return all(run is not None and rank_run(run.generation, run.run) <= own for run in openings(self._store))

    def _replaced(self, generation: int, run: str) -> bool:
        """Whether a newer run has replaced this one."""
        return select_result(markers(self._store)).supersedes(generation, run)

    def _result(self, task: str, done: list[Marker]) -> tuple[PublishedResult, list[list[Commit]], bytes]:
        """The result that these markers publish: the runs, their chains, the content of the manifest."""
        result = select_result(done)
        listed = {mark.run: mark.shards for mark in done if mark.run in result.runs}
        chains = [Chain.of(self._store, name, shard) for name in result.runs for shard in listed[name]]
        self._store.load(chain.folder for chain in chains)
        published = [chain.read() for chain in chains]
        return result, published, encode_manifest(task, result, published)

    def _apply(
        self, task: str, result: PublishedResult, published: list[list[Commit]], content: bytes, spare: str
    ) -> None:
        """Write the manifest and remove what it supersedes. `spare`: a finished file that may serve as the manifest."""
        store = self._store
        hidden = [name for name in store.files() if name.endswith(".tmp")]
        gone = [run for run in runs(store) if result.supersedes(run.generation, run.run)]
        if (previous := store.read(MANIFEST)) != content:
            if store.read(spare) == content:
                store.move(spare, MANIFEST)
            else:
                store.replace(MANIFEST, content)
            store.remove(list_superseded_parts(previous, result))
        for run in gone:
            self._remove(task, run)
        self._sweep(hidden, published, gone)

    def _reveal(self, parts: Iterable[PartFile]) -> None:
        """Give parts their visible names if they do not have them yet."""
        for part in parts:
            if not self._store.has(part.file):
                self._store.move(part.temp, part.file)  # if it is gone, another node was faster

    def _sweep(self, hidden: list[str], published: list[list[Commit]], gone: list[Opened]) -> None:
        """Remove the hidden files of sealed chains and superseded runs. They can no longer be committed."""
        ended = {safe(run.run) for run in gone}
        sealed = {(safe(commit.run), safe(commit.shard)) for chain in published for commit in chain}
        for name in hidden:
            run, shard = name[1:].split("~")[:2] if name.count("~") > 1 else ("", "")
            if run in ended or (run, shard) in sealed:
                self._store.remove([name])

    def _remove(self, task: str, run: Opened) -> None:
        """Remove a superseded run: its parts, then its chains.

        The chains are sealed first, so that no writer extends them.
        """
        for chain in chains_of(self._store, run.run):
            for commit in chain.seal(task, run.run, run.generation):
                self._store.remove([name for part in commit.parts for name in (part.temp, part.file)])
        remove_run(self._store, run.run)


def placed(path: str, plugin: str) -> tuple[str, str]:
    """The folder of a sink, and the name of its single output file; "" if the folder is the result."""
    folder, slash, name = path.rpartition("/")
    if not name.lower().endswith(SUFFIXES[plugin]):
        return path, ""
    root, colon, file = name.rpartition(":")
    return f"{folder}{slash}{root}{colon}.{file}", file


def above(path: str) -> str:
    """The folder that contains a path, as `root:relative`."""
    root, colon, relative = path.partition(":") if ":" in path.partition("/")[0] else ("", "", path)
    return f"{root}{colon}{relative.rpartition('/')[0]}"
