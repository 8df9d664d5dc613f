"""Records the commits of a file sink as one chain for each shard, and encodes the manifest that lists their parts.

    <folder>/_commits/<run>/<shard>/<from>     one commit: its part, the positions `from` and `to`, sizes
    <folder>/_commits/<run>/@run               the run was opened
    <folder>/_commits/<run>/@published=<hash>  finished shards of the run. A run may have several markers; they add up

A commit record is created once, under the name of the position it starts from. So if two writers are at the same
position, exactly one commits. The chain of a shard starts at null. Each record's `to` names the next record, and the
last `to` is the shard's position.

A *seal* is a record without `to`. Publishing a run puts a seal at the end of each chain. A sealed chain never
grows.
"""

import hashlib
import re
from collections import Counter
from typing import Any, TypeVar

import msgspec

from collect_node.plugin import Permanent, Position
from collect_node.plugin.data import Token
from plugins.files.stores.store import Store
from plugins.positions import encode_position
from plugins.runs import PublishedResult

OWNER = ".collect-owner"
MANIFEST = "_manifest.json"
COMMITS = "_commits"
OPENED = "@run"
PUBLISHED = "@published="
_SAFE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._:+-]{0,63}")

Stored = TypeVar("Stored", bound=msgspec.Struct)


class Owner(msgspec.Struct, kw_only=True):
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


class Commit(msgspec.Struct, frozen=True, kw_only=True, rename={"from_": "from"}):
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


class Opened(msgspec.Struct, frozen=True, kw_only=True):
    """A run that was opened on this folder."""

    version: int = 1
    run: str
    generation: int


class Marker(msgspec.Struct, frozen=True, kw_only=True):
    """A published run and its published shards. The run may be published again with more shards."""

    version: int = 1
    run: str
    generation: int
    complete: bool
    replaces: bool
    shards: list[str]


def safe(text: str) -> str:
    """The text as a file name: unchanged if possible, else a readable part and a hash."""
    if _SAFE.fullmatch(text):
        return text
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
    return f"{re.sub('[^A-Za-z0-9_-]+', '_', text)[:32]}={digest}"


def position_name(position: Position) -> str:
    """The file name of the commit that starts from this position. Different JSON values have different names."""
    if position is None:
        return "start"
    if isinstance(position, int) and not isinstance(position, bool) and abs(position) < 10**30:
        return f"{position:020d}"
    return f"h={hashlib.blake2b(encode_position(position).encode(), digest_size=16).hexdigest()}"


class Chain:
    """The commit chain of one shard."""

    def __init__(self, store: Store, folder: str) -> None:
        self._store, self.folder = store, folder
        self._run, _, self._shard = folder.rpartition("/")

    @classmethod
    def of(cls, store: Store, run: str, shard: str) -> "Chain":
        return cls(store, f"{COMMITS}/{safe(run)}/{safe(shard)}")

    def make(self, run: str, generation: int) -> None:
        """Create the folder of the chain. From then on `runs` lists the run."""
        self._store.make_folder(self.folder)
        opened = f"{self._run}/{OPENED}"
        if not self._store.has(opened):
            self._store.create(opened, msgspec.json.encode(Opened(run=run, generation=generation)))

    def exists(self) -> bool:
        """Tell whether the chain has its first record."""
        return self._store.has(self._record(None))

    def read(self) -> list[Commit]:
        """The records in order. The seal, if there is one, is last."""
        commits: list[Commit] = []
        seen: set[str] = set()
        position: Position = None
        while (commit := _load(self._store, self._record(position), Commit)) is not None:
            commits.append(commit)
            if commit.sealed:
                break
            position = commit.to
            seen.add(position_name(commit.from_))
            if position_name(position) in seen:
                raise Permanent(f"{self.folder}: the commit chain forms a circle", code="sink-damaged")
        return commits

    def add(self, commit: Commit) -> bool:
        """Add a commit. Returns False if another commit from the same position exists.

        Raises FileNotFoundError if the run was removed.
        """
        return self._store.create(self._record(commit.from_), msgspec.json.encode(commit))

    def change(self, commit: Commit) -> None:
        """Replace a record; see `plugins.files.writing.parts`."""
        self._store.replace(self._record(commit.from_), msgspec.json.encode(commit))

    def seal(self, task: str, run: str, generation: int) -> list[Commit]:
        """Seal the chain, so that it never changes again. Returns its commits without the seal."""
        while True:
            commits = self.read()
            if commits and commits[-1].sealed:
                return commits[:-1]
            last = Commit(
                task=task,
                run=run,
                shard=self._shard,
                generation=generation,
                from_=end_of(commits),
                to=None,
                sealed=True,
            )
            self.add(last)

    def _record(self, position: Position) -> str:
        return f"{self.folder}/{position_name(position)}"


def end_of(commits: list[Commit]) -> Position:
    """The position at the end of a chain."""
    ends = [commit.to for commit in commits if not commit.sealed]
    return ends[-1] if ends else None


def mark_published(store: Store, marker: Marker) -> None:
    run = f"{COMMITS}/{safe(marker.run)}"
    store.make_folder(run)
    content = msgspec.json.encode(marker)
    store.create(f"{run}/{PUBLISHED}{hashlib.blake2b(content, digest_size=8).hexdigest()}", content)


def markers(store: Store) -> list[Marker]:
    """The published runs, one combined marker for each."""
    store.look()
    store.load(f"{COMMITS}/{run}" for run in store.folders(COMMITS))
    return [marker for run in store.folders(COMMITS) if (marker := read_marker(store, run))]


def read_marker(store: Store, folder: str) -> Marker | None:
    """Read the combined marker of the run in this folder of `COMMITS`. None: the run is not published."""
    names = [name for name in store.files(f"{COMMITS}/{folder}") if name.startswith(PUBLISHED)]
    parts = [_load(store, f"{COMMITS}/{folder}/{name}", Marker) for name in names]
    marks = [mark for mark in parts if mark is not None]
    return _sum_of(marks) if marks else None


def with_marker(done: list[Marker], marker: Marker) -> list[Marker]:
    """What `markers` will return after this marker is written."""
    same_run = [mark for mark in done if mark.run == marker.run]
    return [*(mark for mark in done if mark.run != marker.run), _sum_of([*same_run, marker])]


def _sum_of(marks: list[Marker]) -> Marker:
    return Marker(
        run=marks[0].run,
        generation=max(mark.generation for mark in marks),
        complete=any(mark.complete for mark in marks),
        replaces=any(mark.replaces for mark in marks),
        shards=sorted({shard for mark in marks for shard in mark.shards}),
    )


def runs(store: Store) -> list[Opened]:
    """All runs that were opened on this folder."""
    return [opened for opened in openings(store) if opened is not None]


def openings(store: Store) -> list[Opened | None]:
    """Like `runs`, but with None for each run that has no chain, such as a published run without shards."""
    return [_load(store, f"{COMMITS}/{run}/{OPENED}", Opened) for run in store.folders(COMMITS)]


def chains_of(store: Store, run: str) -> list[Chain]:
    """The chains of a run, ordered by shard."""
    folder = f"{COMMITS}/{safe(run)}"
    return [Chain(store, f"{folder}/{shard}") for shard in store.folders(folder)]


def remove_run(store: Store, run: str) -> None:
    """Remove the chains of a run. A writer that still works on it finds its folder missing."""
    store.remove_folder(f"{COMMITS}/{safe(run)}")


def _load(store: Store, name: str, kind: type[Stored]) -> Stored | None:
    data = store.read(name)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.DecodeError as error:
        raise Permanent(f"{name}: the record is damaged ({error})", code="sink-damaged") from error


def encode_manifest(task: str, result: PublishedResult, chains: list[list[Commit]]) -> bytes:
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
