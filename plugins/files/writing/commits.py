"""Records the commits of a file sink as one chain for each shard, until the publish log takes them over.

    <folder>/_commits/<run>/<shard>/<from>     one commit: its parts, the positions `from` and `to`, sizes
    <folder>/_commits/<run>/<shard>/@columns   the columns of a stream that was announced without records
    <folder>/_commits/<run>/@run               the run was opened

A commit record is created once, under the name of the position it starts from. So if two writers are at the same
position, exactly one commits. The chain of a shard starts at null. Each record's `to` names the next record, and the
last `to` is the shard's position.

A *seal* is a record without `to`. Publishing a run puts a seal at the end of each chain. A sealed chain never grows.
"""

import hashlib
import re
from typing import Any, TypeVar

import msgspec

from collect_node._plugin.data import Token
from collect_node._plugin.runs import encode_position
from collect_node._plugin.state_format import STATE_FORMAT
from collect_node.plugin import Permanent, Position
from plugins.files.stores.store import FileStore

WORK_SUFFIX = ".collect"
"""Ends the name of the hidden folder in which `collect copy` has a single file built."""
OWNER_FILE = ".collect-owner"
COMMITS_FOLDER = "_commits"
TEMP_FOLDER = f"{COMMITS_FOLDER}/@parts"
COLUMNS_FILE = "@columns"
OPENED_FILE = "@run"
_SAFE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._:+-]{0,63}")

StoredRecord = TypeVar("StoredRecord")


class FolderOwner(msgspec.Struct, kw_only=True):
    """The task that owns the folder. `identity`: tells it from other tasks with the same id."""

    version: int = STATE_FORMAT
    task: str
    identity: str = ""


class PartFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file with records of one commit. `file`: its visible name. `temp`: its name until it is published.

    `schema`: the hash of its columns.
    """

    file: str
    temp: str
    records: int
    bytes: int
    sha256: str
    schema: str = ""


class CommitRecord(msgspec.Struct, frozen=True, kw_only=True, rename={"from_": "from"}):
    """One record of a chain. `parts`: the files with its records.

    `columns`: as the format describes them. `high`: the highest value so far of the field that becomes the task's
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


def to_file_name(text: str) -> str:
    """Return the text as a file name: unchanged if possible, else a readable part and a hash."""
    if _SAFE_NAME.fullmatch(text):
        return text
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
    return f"{re.sub('[^A-Za-z0-9_-]+', '_', text)[:32]}={digest}"


def get_run_folder(run: str) -> str:
    return f"{COMMITS_FOLDER}/{to_file_name(run)}"


def hash_columns(columns: list[str]) -> str:
    return hashlib.blake2b(msgspec.json.encode(columns), digest_size=8).hexdigest() if columns else ""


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
        self._store = store
        self.folder = folder
        self._run, _, self._shard = folder.rpartition("/")

    @classmethod
    def for_shard(cls, store: FileStore, run: str, shard: str) -> "CommitChain":
        return cls(store, f"{get_run_folder(run)}/{to_file_name(shard)}")

    def create_folder(self, run: str, generation: int) -> bool:
        """Create the folder of the chain. Returns False if the run had been opened before."""
        opened = f"{self._run}/{OPENED_FILE}"
        is_new = not self._store.has_file(opened)
        self._store.make_folder(self.folder)
        if is_new:
            self._store.create_exclusive(opened, msgspec.json.encode(OpenedRun(run=run, generation=generation)))
        return is_new

    def announce_columns(self, columns: list[str]) -> None:
        """Store the columns of a shard that may never commit. Raises FileNotFoundError if the run was removed."""
        self._store.create_exclusive(f"{self.folder}/{COLUMNS_FILE}", msgspec.json.encode(columns))

    def read_announced_columns(self) -> list[str]:
        return load_record(self._store, f"{self.folder}/{COLUMNS_FILE}", list[str]) or []

    def read(self) -> list[CommitRecord]:
        """Read the records in order. The seal, if there is one, is last."""
        commits: list[CommitRecord] = []
        seen: set[str] = set()
        position: Position = None
        while (commit := load_record(self._store, self._get_record_path(position), CommitRecord)) is not None:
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
        """Replace a record; see `plugins.files.writing.erasing`."""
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


def list_run_folders(store: FileStore) -> list[str]:
    return [f"{COMMITS_FOLDER}/{name}" for name in store.list_folders(COMMITS_FOLDER) if not name.startswith("@")]


def read_opened_run(store: FileStore, folder: str) -> OpenedRun | None:
    return load_record(store, f"{folder}/{OPENED_FILE}", OpenedRun)


def remove_stray_folder(store: FileStore, run: str) -> None:
    """Remove the folder of a run that accepts no commits. A slower node may have created it again."""
    store.remove_folder(get_run_folder(run))


def list_chains(store: FileStore, run: str) -> list[CommitChain]:
    """List the chains of a run, ordered by shard."""
    return [CommitChain(store, folder) for folder in store.list_paths(get_run_folder(run))]


def load_record(store: FileStore, name: str, kind: type[StoredRecord]) -> StoredRecord | None:
    data = store.read_file(name)
    try:
        return None if data is None else msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise Permanent(f"{name}: the record is damaged ({error})", code="sink-damaged") from error
