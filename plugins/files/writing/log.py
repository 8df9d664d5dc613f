"""The publish log: which runs a folder has published, and which files hold their records.

    <folder>/_commits/@log/<sequence>        the log: the latest runs, and a summary of the older ones
    <folder>/_manifests/<sequence>-<n>.json  a page: five older runs, and a summary of the runs before them
    <folder>/_commits/@parts/.….tmp          files that are being written, or wait for their visible name

Each change creates the file with the next sequence number. That file is created only once, so of two nodes that change
the same version one succeeds, and the other starts again. The highest number counts.

A version also lists the work that it requires: files to rename, and files and folders to remove. Any node may repeat
that work, and must finish it before it writes the next version. Its last step removes the older versions.

An ordinary run reads and writes the log and one page, however many runs came before it. A run without records stays in
the log only until the next one is complete.
"""

import secrets
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from collect_node._plugin.remedies import Rerun
from collect_node._plugin.runs import PublishedResult, RunRank, rank_run, select_published_runs
from collect_node.plugin import Position, Retryable, SinkHistory
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import (
    COMMITS_FOLDER,
    TEMP_FOLDER,
    CommitRecord,
    get_end_position,
    get_run_folder,
    load_record,
    read_opened_run,
)

LOG_FOLDER = f"{COMMITS_FOLDER}/@log"
PAGES_FOLDER = "_manifests"
SCHEMA_FILE = "0-schema.parquet"
"""Sorts before the parts of all runs, of which "0-submit" is the first; see `formats.parquet_schema_files`."""
ALIAS_MARK = "+g"
"""Is part of the name under which the log has the run of a guest."""
RUNS_PER_PAGE = 5
"""More make fewer pages, but each run reads two pages' worth of entries and looks for their files."""


class ShardEnd(msgspec.Struct, frozen=True, array_like=True):
    """The last checkpoint of a published shard."""

    position: Position = None
    records: int = 0
    high: Any = None

    @classmethod
    def from_commits(cls, commits: list[CommitRecord]) -> "ShardEnd":
        high = next((commit.high for commit in reversed(commits) if not commit.sealed), None)
        return cls(get_end_position(commits), sum(commit.records for commit in commits), high)


class PublishedPart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename={"from_": "from"}):
    """A file of the result. A merged file names its first run and shard, its first `from` and its last `to`.

    `temp`: its name while its run is hidden. `schema`: the hash of its columns.
    """

    file: str
    run: str
    shard: str
    from_: Position
    to: Position
    records: int
    bytes: int
    sha256: str
    temp: str = ""
    schema: str = ""


class PublishedRun(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A run that was handed to `publish`. `erased`: how many records were taken out of its parts later."""

    run: str
    generation: int
    complete: bool = False
    replaces: bool = False
    shards: dict[str, ShardEnd] = {}
    parts: list[PublishedPart] = []
    columns: list[str] = []
    erased: int = 0

    @property
    def rank(self) -> RunRank:
        return rank_run(self.generation, self.run)

    @property
    def is_empty(self) -> bool:
        """Whether the result would be the same without this run."""
        return self.complete and not (self.replaces or self.parts or self.records)

    @property
    def records(self) -> int:
        """The records that its shards have committed."""
        return sum(end.records for end in self.shards.values())

    def add_shard(self, shard: str, commits: list[CommitRecord]) -> None:
        self.shards[shard] = ShardEnd.from_commits(commits)
        self.erased += sum(commit.erased for commit in commits)
        self.parts += [
            PublishedPart(
                file=part.file, run=self.run, shard=shard, from_=commit.from_, to=commit.to, records=part.records,
                bytes=part.bytes, sha256=part.sha256, temp=part.temp,
                schema=part.schema,
            )
            for commit in commits
            for part in commit.parts
            if part.records  # an erasure may have emptied it
        ]  # fmt: skip


class Archive(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of all pages up to `page`. Their runs are visible, and older than the visible runs after them.

    `newest`: the id of the last run. `base`: the id of the first run, if it replaced earlier ones.
    `entry_bytes`, `entry_checksum`: the length and the CRC-32 of the entries of their files in the manifest.
    """

    page: str
    generation: int
    newest: str
    base: str
    complete: bool
    records: int
    files: int
    oldest_file: str
    entry_bytes: int
    entry_checksum: int


class Page(msgspec.Struct, kw_only=True):
    """Older runs. The file also has the member `parts` of a manifest."""

    version: int = 1
    archive: Archive | None
    runs: list[PublishedRun]


class PageLost(Retryable):
    """A page is missing. Another node may just have replaced it."""

    code = "sink-lost"


class PublishLog(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One version of the log.

    Attributes:
        runs: The runs that are not in pages, oldest first.
        next_check: The page whose files the next run looks for. By default the newest.
        forgotten: The generation and id of the newest empty run that has left the log.
        compacted: The generation and id of the newest run whose files may hold records of earlier runs.
        bookmarks: See `collect_node._plugin.bookmarks`.
        guests: Task -> its last run and its bookmarks; see `guests`.
        owner_run: With guests: the generation and id of the owner's last run.
        has_receipts: Further guests are remembered outside the log; see `receipts`.
        guessed: Column -> the batch of tasks that has inferred its type, and may therefore widen it to text.
        schema_files: The name of each schema file -> the columns that it leaves out.
        widest_columns: The hash of the columns for which `schema_files` is known to be complete.
        renames: Visible name -> hidden name, of the files that this version adds or replaces.

    """

    version: int
    sequence: int = 0
    runs: list[PublishedRun] = []
    archive: Archive | None = None
    next_check: str = ""
    forgotten: tuple[int, str] | None = None
    compacted: tuple[int, str] | None = None
    bookmarks: str = ""
    guests: dict[str, SinkHistory] = {}
    owner_run: tuple[int, str] = (0, "")
    has_receipts: bool = False
    guessed: dict[str, str] = {}
    schema_files: dict[str, list[str]] = {}
    widest_columns: str = ""
    renames: dict[str, str] = {}
    obsolete_files: list[str] = []
    obsolete_folders: list[str] = []

    def select_result(self) -> PublishedResult:
        """Select the visible runs. One run stands for all those in pages."""
        if (archive := self.archive) is None:
            return select_published_runs(self.runs)
        name = archive.base or archive.newest
        paged = PublishedRun(run=name, generation=archive.generation, complete=True, replaces=bool(archive.base))
        return select_published_runs([paged, *self.runs])

    def list_visible_runs(self) -> list[PublishedRun]:
        visible = set(self.select_result().runs)
        return [run for run in self.runs if run.run in visible]

    def list_visible_parts(self) -> list[PublishedPart]:
        return [part for run in self.list_visible_runs() for part in run.parts]

    def get_history(self, guest: str | None = None) -> SinkHistory:
        """Return the last run and the bookmarks of a guest, or else of the owner."""
        if guest is not None:
            return self.guests.get(guest, SinkHistory())
        is_last = self.runs and not self.guests
        generation, run = (self.runs[-1].generation, self.runs[-1].run) if is_last else self.owner_run
        return SinkHistory(generation=generation, run=run, bookmarks=self.bookmarks)

    def get_columns(self, generation: int) -> list[str]:
        return next((run.columns for run in reversed(self.runs) if run.columns and run.generation == generation), [])

    def may_have_forgotten(self, generation: int, run: str) -> bool:
        if self.forgotten is None or ALIAS_MARK in run:
            return False
        return rank_run(generation, run) <= rank_run(*self.forgotten)

    def add_run(self, generation: int, name: str) -> PublishedRun:
        run = PublishedRun(run=name, generation=generation)
        self.runs = sorted([*self.runs, run], key=lambda other: other.rank)
        return run

    def discard_parts(self, parts: Iterable[PublishedPart]) -> None:
        """Have the files of these parts removed."""
        self.obsolete_files += [name for part in parts for name in (part.temp, part.file) if name]

    def make_temp_name(self) -> str:
        """Return a hidden name for a file of this version. If another node writes the version, it removes the file."""
        return f"{TEMP_FOLDER}/.@{self.sequence}.{secrets.token_hex(8)}.tmp"

    def locate_part(self, store: FileStore, part: PublishedPart) -> str:
        """Return the name that a part has now; "" if it is gone. It may be renamed, so try the hidden name first."""
        names = (part.temp or self.renames.get(part.file, ""), part.file)
        return next((name for name in names if name and store.has_file(name)), "")

    def read_page(self, store: FileStore, name: str) -> Page:
        """Read a page, which may still have its hidden name. Raises PageLost."""
        hidden = load_record(store, self.renames[name], Page) if name in self.renames else None
        page = hidden or load_record(store, name, Page)
        if page is None:
            raise PageLost(f"{name} is missing, which lists earlier runs", remedy=("restore it, or ", Rerun()))
        return page

    def load_pages(self, store: FileStore, wanted: Callable[[Archive], object] = bool) -> None:
        """Move the runs of the newest page back into `runs`, while the remaining pages are `wanted`."""
        while self.archive is not None and wanted(self.archive):
            page = self.read_page(store, self.archive.page)
            self.obsolete_files.append(self.archive.page)
            self.runs[:0] = page.runs
            self.archive = page.archive
            self.next_check = ""
        self.runs.sort(key=lambda run: run.rank)

    def find_run(self, store: FileStore, generation: int, name: str) -> PublishedRun | None:
        """Find a run. Pages are loaded only for a run that is older than the latest ones."""
        rank = rank_run(generation, name)
        self.load_pages(store, lambda archive: rank <= rank_run(archive.generation, archive.newest))
        return next((run for run in self.runs if run.run == name), None)


def list_versions(store: FileStore) -> list[int]:
    return sorted(int(name) for name in store.list_files(LOG_FOLDER) if name.isdigit())


def is_current_version(store: FileStore, sequence: int) -> bool:
    return max(list_versions(store), default=0) == sequence


def get_version_path(sequence: int) -> str:
    return f"{LOG_FOLDER}/{sequence:012d}"


def read_log(store: FileStore) -> PublishLog:
    """Read the current version. Raises CollectError."""
    for _ in range(100):  # a newer version may replace the listed one
        if not (versions := list_versions(store)):
            return PublishLog(version=1)
        if (log := load_record(store, get_version_path(versions[-1]), PublishLog)) is not None:
            return log
    raise Retryable(f"{LOG_FOLDER} lists a file that cannot be read; check the file system", code="sink-io")


def write_log(store: FileStore, log: PublishLog) -> bool:
    """Create a version. Returns False if another node has created it."""
    if log.sequence == 1:
        store.make_folder(LOG_FOLDER)
    return store.create_exclusive(get_version_path(log.sequence), msgspec.json.encode(log))


def is_forgotten_run(store: FileStore, log: PublishLog, generation: int, run: str) -> bool:
    """Tell whether a run that the log does not list may have been published empty. A failed run keeps its folder."""
    return log.may_have_forgotten(generation, run) and read_opened_run(store, get_run_folder(run)) is None
