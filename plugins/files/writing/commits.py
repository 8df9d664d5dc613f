"""Records the commits of a file sink as one chain for each shard, and encodes the manifest that lists their parts.

    <folder>/_commits/<run>/<shard>/<from>     one commit: its part, the positions `from` and `to`, sizes
    <folder>/_commits/<run>/@run               the run was opened
    <folder>/_commits/<run>/@published=<hash>  finished shards of the run. A run may have several markers; they add up

A commit record is created once, under the name of the position it starts from. So if two writers are at the same
position, exactly one commits. The chain of a shard starts at null. Each record's `to` names the next record, and the
last `to` is the shard's position.

A *seal* is a record without `to`. Publishing a run puts a seal at the end of each chain. A sealed chain never grows.
"""

import hashlib
import re
from collections import Counter
from typing import Any, TypeVar

import msgspec

from collect_node.plugin import Permanent, Position
from collect_node.plugin.data import Token
from plugins.files.stores.store import FileStore
from plugins.positions import encode_position
from plugins.runs import PublishedResult

OWNER_FILE = ".collect-owner"
MANIFEST_FILE = "_manifest.json"
COMMITS_FOLDER = "_commits"
OPENED_FILE = "@run"
PUBLISHED_PREFIX = "@published="
_SAFE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._:+-]{0,63}")

StoredRecord = TypeVar("StoredRecord", bound=msgspec.Struct)


class FolderOwner(msgspec.Struct, kw_only=True):
    """The task that owns the folder. `identity`: tells it from other tasks with the same id."""

    version: int = 1
    task: str
    identity: str = ""


class PartFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file with records of one commit. `file`: its visible name. `temp`: its name until it is published."""

    file: str
    temp: str
    records: int
    bytes: int
    sha256: str


class CommitRecord(msgspec.Struct, frozen=True, kw_only=True, rename={"from_": "from"}):
    """One record of a chain. `parts`: the files with its records.

    `columns`: the columns of a CSV part. `high`: the highest value so far of the field that becomes the task's
    cursor. `erased`: how many records were taken out of the parts later.
    """

    version: int = 1
    task: str
    run: str
    shard: str
    generation: int
    from_: Position
    to: Position
    parts: list[PartFile] = []
    sealed: bool = False
    columns: list[str] = []
    high: Any = None
    token: Token = (0, "", 0)
    erased: int = 0

    @property
    def records(self) -> int:
        return self.erased + sum(part.records for part in self.parts)


class OpenedRun(msgspec.Struct, frozen=True, kw_only=True):
    """A run that was opened on this folder."""

    version: int = 1
    run: str
    generation: int


class PublishMarker(msgspec.Struct, frozen=True, kw_only=True):
    """A published run and its published shards. The run may be published again with more shards."""

    version: int = 1
    run: str
    generation: int
    complete: bool
    replaces: bool
    shards: list[str]


def to_file_name(text: str) -> str:
    """Return the text as a file name: unchanged if possible, else a readable part and a hash."""
    if _SAFE_NAME.fullmatch(text):
        return text
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
    return f"{re.sub('[^A-Za-z0-9_-]+', '_', text)[:32]}={digest}"


def format_position(position: Position) -> str:
    """Return the file name of the commit that starts from this position. Different JSON values have different names."""
    if position is None:
        return "start"
    if isinstance(position, int) and not isinstance(position, bool) and abs(position) < 10**30:
        return f"{position:020d}"
    return f"h={hashlib.blake2b(encode_position(position).encode(), digest_size=16).hexdigest()}"


class CommitChain:
    """The commit chain of one shard."""

    def __init__(self, store: FileStore, folder: str) -> None:
        self._store, self.folder = store, folder
        self._run, _, self._shard = folder.rpartition("/")

    @classmethod
    def for_shard(cls, store: FileStore, run: str, shard: str) -> "CommitChain":
        return cls(store, f"{COMMITS_FOLDER}/{to_file_name(run)}/{to_file_name(shard)}")

    def create_folder(self, run: str, generation: int) -> None:
        """Create the folder of the chain. From then on `list_runs` lists the run."""
        self._store.make_folder(self.folder)
        opened = f"{self._run}/{OPENED_FILE}"
        if not self._store.has_file(opened):
            self._store.create_exclusive(opened, msgspec.json.encode(OpenedRun(run=run, generation=generation)))

    def has_records(self) -> bool:
        return self._store.has_file(self._get_record_path(None))

    def read(self) -> list[CommitRecord]:
        """Read the records in order. The seal, if there is one, is last."""
        commits: list[CommitRecord] = []
        seen: set[str] = set()
        position: Position = None
        while (commit := _load_record(self._store, self._get_record_path(position), CommitRecord)) is not None:
            commits.append(commit)
            if commit.sealed:
                break
            position = commit.to
            seen.add(format_position(commit.from_))
            if format_position(position) in seen:
                raise Permanent(f"{self.folder}: the commit chain forms a circle", code="sink-damaged")
        return commits

    def add(self, commit: CommitRecord) -> bool:
        """Add a commit. Returns False if another commit from the same position exists.

        Raises FileNotFoundError if the run was removed.
        """
        return self._store.create_exclusive(self._get_record_path(commit.from_), msgspec.json.encode(commit))

    def replace_commit(self, commit: CommitRecord) -> None:
        """Replace a record; see `plugins.files.writing.parts`."""
        self._store.replace_file(self._get_record_path(commit.from_), msgspec.json.encode(commit))

    def seal_chain(self, task: str, run: str, generation: int) -> list[CommitRecord]:
        """Seal the chain, so that it never changes again. Returns its commits without the seal."""
        while not (commits := self.read()) or not commits[-1].sealed:
            end = get_end_position(commits)
            self.add(
                CommitRecord(
                    task=task, run=run, shard=self._shard, generation=generation, from_=end, to=None, sealed=True
                )
            )
        return commits[:-1]

    def _get_record_path(self, position: Position) -> str:
        return f"{self.folder}/{format_position(position)}"


def get_end_position(commits: list[CommitRecord]) -> Position:
    return next((commit.to for commit in reversed(commits) if not commit.sealed), None)


def read_folder_owner(store: FileStore) -> FolderOwner:
    """Read who owns the folder. The task is "unknown" if the file is missing or damaged."""
    try:
        return msgspec.json.decode(store.read_file(OWNER_FILE) or b"", type=FolderOwner)
    except msgspec.DecodeError:
        return FolderOwner(task="unknown")


def mark_run_published(store: FileStore, marker: PublishMarker) -> None:
    run = f"{COMMITS_FOLDER}/{to_file_name(marker.run)}"
    store.make_folder(run)
    content = msgspec.json.encode(marker)
    store.create_exclusive(f"{run}/{PUBLISHED_PREFIX}{hashlib.blake2b(content, digest_size=8).hexdigest()}", content)


def list_markers(store: FileStore) -> list[PublishMarker]:
    """List the published runs, one combined marker for each."""
    store.refresh_listing()
    store.prefetch_folders(f"{COMMITS_FOLDER}/{run}" for run in store.list_folders(COMMITS_FOLDER))
    return [marker for run in store.list_folders(COMMITS_FOLDER) if (marker := read_marker(store, run))]


def read_marker(store: FileStore, folder: str) -> PublishMarker | None:
    """Read the combined marker of the run in this folder of `COMMITS_FOLDER`. None: the run is not published."""
    names = [name for name in store.list_files(f"{COMMITS_FOLDER}/{folder}") if name.startswith(PUBLISHED_PREFIX)]
    marks = [
        mark for name in names if (mark := _load_record(store, f"{COMMITS_FOLDER}/{folder}/{name}", PublishMarker))
    ]
    return _combine_markers(marks) if marks else None


def merge_marker(published: list[PublishMarker], marker: PublishMarker) -> list[PublishMarker]:
    """Return what `list_markers` will give after this marker is written."""
    same_run = [mark for mark in published if mark.run == marker.run]
    return [*(mark for mark in published if mark.run != marker.run), _combine_markers([*same_run, marker])]


def _combine_markers(marks: list[PublishMarker]) -> PublishMarker:
    return PublishMarker(
        run=marks[0].run,
        generation=max(mark.generation for mark in marks),
        complete=any(mark.complete for mark in marks),
        replaces=any(mark.replaces for mark in marks),
        shards=sorted({shard for mark in marks for shard in mark.shards}),
    )


def list_runs(store: FileStore) -> list[OpenedRun]:
    """List all runs that were opened on this folder."""
    return [opened for opened in read_run_records(store) if opened is not None]


def read_run_records(store: FileStore) -> list[OpenedRun | None]:
    """List the runs, with None for each that has no chain, such as a published run without shards."""
    return [
        _load_record(store, f"{COMMITS_FOLDER}/{run}/{OPENED_FILE}", OpenedRun)
        for run in store.list_folders(COMMITS_FOLDER)
    ]


def list_chains(store: FileStore, run: str) -> list[CommitChain]:
    """List the chains of a run, ordered by shard."""
    folder = f"{COMMITS_FOLDER}/{to_file_name(run)}"
    return [CommitChain(store, f"{folder}/{shard}") for shard in store.list_folders(folder)]


def remove_run(store: FileStore, run: str) -> None:
    """Remove the chains of a run. A writer that still works on it finds its folder missing."""
    store.remove_folder(f"{COMMITS_FOLDER}/{to_file_name(run)}")


def _load_record(store: FileStore, name: str, kind: type[StoredRecord]) -> StoredRecord | None:
    data = store.read_file(name)
    try:
        return None if data is None else msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise Permanent(f"{name}: the record is damaged ({error})", code="sink-damaged") from error


def encode_manifest(task: str, result: PublishedResult, chains: list[list[CommitRecord]]) -> bytes:
    """Return the content of `_manifest.json`."""
    rank = {run: index for index, run in enumerate(result.runs)}
    listed = sorted(
        (commits for commits in chains if commits and commits[0].run in rank),
        key=lambda commits: (rank[commits[0].run], commits[0].shard),
    )
    parts = [
        {
            "file": part.file,
            "run": commit.run,
            "shard": commit.shard,
            "from": commit.from_,
            "to": commit.to,
            "records": part.records,
            "bytes": part.bytes,
            "sha256": part.sha256,
        }
        for commits in listed
        for commit in commits
        for part in commit.parts
    ]
    content = {
        "version": 1,
        "task": task,
        "generation": result.generation,
        "runs": result.runs,
        "records": sum(part["records"] for part in parts),
        "complete": result.complete,
        "parts": parts,
    }
    erased = Counter[str]()
    for commits in listed:
        erased[commits[0].run] += sum(commit.erased for commit in commits)
    if erased.total():
        content["erased"] = dict(+erased)
    return msgspec.json.format(msgspec.json.encode(content), indent=1) + b"\n"
