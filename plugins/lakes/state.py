"""What a task keeps next to its table: the positions of its shards, and the commits that it has decided on.

    _collect/<task>/task/<n>                       `TaskState`
    _collect/<task>/runs/<run>/shards/<shard>/<n>  `ShardState`
    _collect/<task>/runs/<run>/published/<id>      shards whose files a table may have, so they must not be deleted
    _collect/<task>/discarded/<run>                a run that was overtaken before it was published

Query engines and their clean-up commands ignore folders whose names begin with `_`. Each state is a series of numbered
files, of which the highest counts. Only one writer can create the next number, which makes it a compare-and-set.
"""

import hashlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, Literal, TypeVar

import msgspec

from collect_node._plugin.state_format import STATE_FORMAT, require_state_format
from collect_node._plugin.tables import OnDelete
from collect_node.plugin import Permanent, Position
from plugins.files.stores.store import FileStore
from plugins.files.writing.commits import to_file_name

STATE_FOLDER = "_collect"
KEPT_VERSIONS = 4
"""A listing that runs while versions come and go must still find one."""
State = TypeVar("State")


class StagedFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """Rows to add, or the keys of rows to delete. A key occurs once in a file. A truncation has no file."""

    name: str
    kind: Literal["rows", "deletes", "truncation"] = "rows"
    partition: Mapping[str, Any] = {}


class StagedRows(msgspec.Struct, frozen=True, kw_only=True):
    """The `files` for one table, in order.

    `columns`: what they need, as `format_columns` spells it. `written`: the columns that the source has, in lower case.
    `source_key`: the primary key of the source, by which replaced rows keep the values of the user's columns.
    `exact_types`: see that module. `deletes`: the rows in the files of that kind.
    """

    columns: Sequence[str] = ()
    written: Sequence[str] = ()
    key: Sequence[str] = ()
    source_key: Sequence[str] = ()
    partition: Sequence[str] = ()
    files: Sequence[StagedFile] = ()
    exact_types: Mapping[str, str] = {}
    deletes: int = 0


class PendingCommit(msgspec.Struct, frozen=True, kw_only=True):
    """A commit that the task has decided on. Any node carries it out, unless the table already has its `marker`.

    `replaces`: the rows of the table are dropped first. `continues`: it is wrong without the earlier commits.
    `removes`: its deletes are those of batches that `removes`, so they are not merely marked with `keep`.
    `waits_since`: when its first change began to wait, in seconds since the epoch.
    """

    staged: StagedRows
    marker: int = 0
    replaces: bool = False
    continues: bool = False
    on_delete: OnDelete = "delete"
    removes: bool = False
    waits_since: float = 0


class TableRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A table as the last commit has left it.

    Attributes:
        is_owned: It had no rows when the task came, or was handed over.
        has_added_rows: A commit has found more rows than the one before had left, and they were not replaced since.
        written: The columns that the task has ever written, in lower case. If a record lacks one, it becomes null. An
            upsert keeps the values of all other columns.
        added_bytes: The size of all data files that the task has ever added.
        replaced_bytes, committed_at: The level of the leaky bucket in `pacing`, and its time.

    """

    is_owned: bool
    has_added_rows: bool = False
    written: Sequence[str] = ()
    generation: int = 0
    marker: int = 0
    rows: int = 0
    expired_at: float = 0
    added_bytes: int = 0
    replaced_bytes: int = 0
    committed_at: float = 0


class ShardState(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of a shard, and its unpublished files by table."""

    generation: int = 0
    run: str = ""
    position: Position = None
    records: int = 0
    max_cursor: Any = None
    tables: dict[str, StagedRows] = {}


class TaskState(msgspec.Struct, frozen=True, kw_only=True):
    """The keys of its dicts are the names of streams, or "" if the task has one table.

    Attributes:
        published, shards: The generation and id of the last published run, and its published shards.
        log: The checkpoint of a source that captures changes. Its `tables` are the loads in progress.
        loads: The ids of these loads.
        waiting: The changes before the checkpoint that are not pending yet; see `pacing`. They follow the pending ones.
        hourly_bytes: Hours since the epoch -> the size of the data files that the tables have got in that hour.
        bookmarks: See `collect_node._plugin.bookmarks`. They include the pending commits.

    """

    identity: str = ""
    published: tuple[int, str] | None = None
    shards: Sequence[str] = ()
    tables: dict[str, TableRecord] = {}
    pending: dict[str, PendingCommit] = {}
    log: ShardState = ShardState()
    loads: dict[str, str] = {}
    waiting: dict[str, PendingCommit] = {}
    hourly_bytes: dict[int, int] = {}
    bookmarks: str = ""


class _StateHeader(msgspec.Struct, kw_only=True):
    """The members that each state file has besides those of its state."""

    writer: str = ""
    state_format: int = 0


class StateFile(Generic[State]):
    """One state in a folder of numbered files."""

    def __init__(self, store: FileStore, folder: str, kind: type[State]) -> None:
        self._store = store
        self._folder = folder
        self._kind = kind

    def read(self) -> State:
        return self._read_version()[1]

    def update(self, change: Callable[[State], State], on_rejected: Callable[[], None] | None = None) -> State:
        """Store a changed state. If another writer was active, `change` is called again, perhaps on its own result.

        `on_rejected` is called before such a repetition if the last result of `change` was certainly not stored.
        """
        while True:
            number, old = self._read_version()
            if (new := change(old)) == old:
                return new
            self._store.make_folder(self._folder)
            if self._store.create_exclusive(self._name_version(number + 1), _encode_uniquely(new)):
                versions = self._list_versions()  # a frozen writer may have taken a number that was removed long ago
                self._store.remove_files(map(self._name_version, versions[:-KEPT_VERSIONS]))
                if versions[-1:] == [number + 1]:
                    return new
            elif on_rejected is not None:
                on_rejected()

    def _name_version(self, number: int) -> str:
        return f"{self._folder}/{number:012d}"

    def _list_versions(self) -> list[int]:
        return [int(name) for name in self._store.list_files(self._folder) if name.isdecimal()]

    def _read_version(self) -> tuple[int, State]:
        while versions := self._list_versions():
            name = self._name_version(versions[-1])
            if (data := self._store.read_file(name)) is not None:  # otherwise a writer has just removed it
                try:
                    stored = msgspec.json.decode(data, type=_StateHeader).state_format
                    require_state_format(stored, place="the table", state=f"the table with its folder {STATE_FOLDER}")
                    return versions[-1], msgspec.json.decode(data, type=self._kind)
                except msgspec.DecodeError as error:
                    raise Permanent(
                        f"the file {name} is damaged ({error}); "
                        "restore it from a backup, or remove the folder of the table and copy it again",
                        code="sink-damaged",
                    ) from None
        return 0, self._kind()


def _encode_uniquely(state: object) -> bytes:
    """Encode a state with a random header.

    A bucket takes equal content for its own earlier attempt, so two writers must never send the same.
    """
    header = _StateHeader(writer=secrets.token_hex(8), state_format=STATE_FORMAT)
    return msgspec.json.encode(header)[:-1] + b"," + msgspec.json.encode(state)[1:]


def name_writer(task: str) -> str:
    """Return the `LakeTable.writer` of a task."""
    return f"collect-{hashlib.blake2b(task.encode(), digest_size=10).hexdigest()}"


class TaskFolder:
    """The states of one task. `state`: the state of the task itself."""

    def __init__(self, store: FileStore, task: str) -> None:
        self.store = store
        self.task = task
        self._folder = f"{STATE_FOLDER}/{name_writer(task)}"
        self.state = StateFile(store, f"{self._folder}/task", TaskState)

    def locate_run(self, generation: int, run: str) -> str:
        return f"{self._folder}/runs/{generation}-{to_file_name(run)}"

    def list_runs(self) -> list[str]:
        return self.store.list_paths(f"{self._folder}/runs")

    def open_shard(self, run_folder: str, shard: str) -> StateFile[ShardState]:
        return StateFile(self.store, f"{run_folder}/shards/{to_file_name(shard)}", ShardState)

    def read_shards(self, run_folder: str) -> dict[str, ShardState]:
        """Return the states of a run by the names of their folders."""
        names = self.store.list_folders(f"{run_folder}/shards")
        return {name: StateFile(self.store, f"{run_folder}/shards/{name}", ShardState).read() for name in names}

    def mark_published(self, run_folder: str, shards: Sequence[str]) -> None:
        names = "\n".join(map(to_file_name, shards)).encode()
        self.store.write_new_file(f"{run_folder}/published/{secrets.token_hex(8)}", names)

    def list_published(self, run_folder: str) -> set[str]:
        marks = map(self.store.read_file, self.store.list_paths(f"{run_folder}/published", files=True))
        return {name for mark in marks for name in (mark or b"").decode().split("\n")}

    def is_published(self, run_folder: str, shard: str) -> bool:
        return to_file_name(shard) in self.list_published(run_folder)

    def mark_discarded(self, generation: int, run: str) -> None:
        self.store.make_folder(f"{self._folder}/discarded")
        self.store.replace_file(f"{self._folder}/discarded/{generation}-{to_file_name(run)}", b"")

    def is_discarded(self, generation: int, run: str) -> bool:
        return self.store.has_file(f"{self._folder}/discarded/{generation}-{to_file_name(run)}")

    def list_other_writers(self) -> dict[str, str]:
        """Map the folders of the other tasks that have committed to the table to their identities."""
        others = (folder for folder in self.store.list_paths(STATE_FOLDER) if folder != self._folder)
        states = {folder: StateFile(self.store, f"{folder}/task", TaskState).read() for folder in others}
        return {folder: state.identity for folder, state in states.items() if state.tables}
