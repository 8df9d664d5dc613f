"""The buffer of a site: for each stream of each assigned task, a log of commits that the sink does not have yet.

It is a SQLite database, so that a commit stores records and position in one durable transaction. Records, positions and
state are encrypted. All methods block, and must be called from one thread. They raise Refused for the sink of a job.

The shards of a run commit into one log, and the main mesh sees a single shard. Generations and runs have numbers of
their own in the log, which do not depend on the site's clock or ledger. An incremental run that has found nothing
leaves no entry.

Each commit carries the plan and the positions of its run, encrypted with a key that only the site has. When a restored
site finds that the sink is further than it knows, it `rebases`: its task starts over, and its next run takes over that
plan and those positions, just as another node would take over a shard.

If there is no position to continue from, the site `reloads`: its task starts over too, but the log stays in its
generation. For the sink, all rows then arrive as in any other run, and it keeps the rows that it keeps by design.
"""

import contextlib
import secrets
import sqlite3
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from collect_node.platform.files import configure_sqlite, path_exists
from node.base.problems import build_refusal
from node.execution.host.buffer_calls import AppendBuffer, BufferedShard, OpenBuffer, ShardState
from node.execution.host.job_info import UsedKey
from node.execution.remote.deliveries import MAX_STATE_BYTES, Committed, Published, SinkNotice, SiteRun
from state.storage.cipher import Cipher, Undecryptable, is_encrypted
from state.storage.durable import replace_file

T = TypeVar("T")
LogKey = tuple[str, str]
"""The id of a task in the main mesh, and the name of a stream."""
Definition = tuple[int, int, str, int]
"""The task's submit time, `BufferedShard.definition`, and the refreshes of the stream. A change makes it start over."""
BUFFER_FILE = "buffer.sqlite"
KEY_FILE = "buffer.key"
MAX_RESUMABLE_BYTES = 1 << 20
"""A run whose plan and positions are larger cannot be taken over by a restored site."""
_TABLES = """
    CREATE TABLE IF NOT EXISTS logs (task, stream, value, PRIMARY KEY (task, stream));
    CREATE TABLE IF NOT EXISTS positions (task, stream, run, shard, value, PRIMARY KEY (task, stream, run, shard));
    CREATE TABLE IF NOT EXISTS entries (number INTEGER PRIMARY KEY, task, stream, id UNIQUE, value);
    CREATE INDEX IF NOT EXISTS entries_by_log ON entries (task, stream, number);
    CREATE TABLE IF NOT EXISTS chunks (number INTEGER PRIMARY KEY, entry, data);
    CREATE INDEX IF NOT EXISTS chunks_by_entry ON chunks (entry, number);
    DELETE FROM chunks WHERE entry NOT IN (SELECT id FROM entries);
"""


class Entry(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A commit, or the publication of a run. `local_run`: its id at the site. `at`: seconds since the epoch.

    `size`: its bytes on the disk. `refreshes`: see `Log`. See `BufferCommit`, `Begin`, `Commit` and `Publish`
    for the others.
    """

    id: str
    kind: Literal["commit", "publish"]
    run: SiteRun
    local_run: str
    at: float
    records: int = 0
    weight: int = 0
    size: int = 0
    has_action: bool = False
    starts_run: bool = False
    starts_generation: bool = False
    state: bytes = b""
    refreshes: int = 0
    holds_back_deletes: bool = False


class ResumeState(msgspec.Struct):
    """What a restored site takes over. `shards`: None if too large. `is_replay`: the commit is of another run.

    `mask_keys`: see `Log`.
    """

    definition: Definition
    run: SiteRun
    shards: dict[str, ShardState] | None
    is_replay: bool
    mask_keys: list[UsedKey] = []


class LocalRun(msgspec.Struct):
    """A run of the site's task. `run.number` is 0 until it has an entry."""

    name: str
    run: SiteRun
    is_published: bool = False


class Log(msgspec.Struct, kw_only=True):
    """The state of one stream.

    Collection. `local_created_ms`, `local_generation`: of the site's task. `generation`, `last_run`: of the log.
    `run`, `replay`: the newest run, and replay of dead letters. `has_begun`, `has_published`: this generation
    has had an entry, or a publication. `stale_generation`: jobs of this generation must wait, because the task is
    about to start over. `is_adopting`: until one is published, each new run takes over from `run`.
    `refreshes`: the full refreshes that the user had asked for when this generation began.
    `is_reload_due`, `is_reload`: the next generation of the site's task, or the current one, is a reload.
    `seen_reloads`: the reloads that the user had asked for. `gap_generation`: see `ReportLogGap`.
    `mask_keys`: the mask keys of the rows that the sink has once the log is delivered. `staged_keys`: the mask keys of
    `run`, if it replaces these rows when it is published.

    Delivery. `head`, `sequence`, `published`, `delivered`: the id and the number of the last commit that the sink has
    confirmed, the last run that it has published, and the run of that commit. `sink_generation`: the newest that it has
    reported. `offsets`: added to generation and run when they are sent. `accepts`: see `Begin`.
    `may_accept`: the user has asked for a reload, which makes up for whatever the sink lacks.
    """

    created_ms: int
    definition: Definition | None = None
    local_created_ms: int | None = None
    local_generation: int | None = None
    generation: int = -1
    last_run: int = 0
    run: LocalRun | None = None
    replay: LocalRun | None = None
    has_begun: bool = False
    has_published: bool = False
    stale_generation: int | None = None
    is_adopting: bool = False
    collected_at: float | None = None
    refreshes: int = 0
    is_reload_due: bool = False
    is_reload: bool = False
    seen_reloads: int = 0
    gap_generation: int | None = None
    mask_keys: list[UsedKey] = []
    staged_keys: list[UsedKey] = []

    head: str = ""
    sequence: int = 0
    published: int = 0
    delivered: SiteRun | None = None
    sink_generation: int = -1
    offsets: tuple[int, int] = (0, 0)
    accepts: bool = False
    seen_accepts: int = 0
    may_accept: bool = False

    entries: int = 0
    records: int = 0
    size: int = 0
    current_at: float | None = None
    delivered_records: int = 0
    delivered_at: float | None = None
    refused: int = 0
    notice: str = ""
    notice_at: float | None = None
    gap: str = ""
    """The last gap that the sink has reported. It is kept apart, so that a later notice does not hide it."""
    gap_at: float = 0.0

    def is_staged(self, shard: BufferedShard) -> bool:
        """Check whether the run of a shard replaces all rows when it is published. A replay never does."""
        return not shard.keeps_rows and self.run is not None and self.run.name == shard.run

    def list_mask_keys(self, shard: BufferedShard) -> list[UsedKey]:
        return self.staged_keys if self.is_staged(shard) else self.mask_keys


class Buffer:
    """The commits that a site has not delivered yet.

    `used_bytes`: the size of all entries, and of the data that is not committed yet. Raises sqlite3.Error.
    """

    def __init__(self, folder: Path, cipher: Cipher) -> None:
        self._cipher = cipher
        if not path_exists(path := folder / KEY_FILE):
            replace_file(path, cipher.encrypt(secrets.token_bytes(32)))
        self._seal = Cipher([cipher.decrypt(path.read_bytes())])
        (folder / BUFFER_FILE).touch(0o600)
        self._db = sqlite3.connect(folder / BUFFER_FILE)
        self._uncommitted: dict[tuple[LogKey, str], tuple[str, int]] = {}
        """(log, shard) -> the id of the entry that it is writing, and its bytes so far."""
        try:
            self._db.executescript(f"PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; {_TABLES}")
            self._db.executescript("PRAGMA synchronous = FULL; PRAGMA journal_size_limit = 4194304")
            configure_sqlite(self._db)
            self.logs = {
                (task, stream): self._decode(value, Log)
                for task, stream, value in self._db.execute("SELECT task, stream, value FROM logs")
            }
            """Read them in any thread. A change replaces the log."""
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._db.close()

    @property
    def used_bytes(self) -> int:
        return sum(log.size for log in list(self.logs.values())) + sum(
            size for _, size in list(self._uncommitted.values())
        )

    def _encode(self, value: object) -> bytes:
        return self._cipher.encrypt(msgspec.msgpack.encode(value))

    def _decode(self, value: bytes, kind: type[T]) -> T:
        return msgspec.msgpack.decode(self._cipher.decrypt(value), type=kind)

    @contextlib.contextmanager
    def change_log(self, key: LogKey, new: Log | None = None) -> Iterator[Log]:
        """Yield a copy of a log, and store it in the transaction of the block. `new`: the log if there is none yet."""
        if (log := self.logs.get(key, new)) is None:
            raise build_refusal(503, "buffer", "the buffer no longer knows this run")
        log = replace(log)
        with self._db:
            yield log
            self._db.execute("REPLACE INTO logs VALUES (?, ?, ?)", (*key, self._encode(log)))
        self.logs[key] = log

    # ---- collection

    def open_shard(self, call: OpenBuffer, definition: Definition, new: Log, *, refreshes: int) -> ShardState:
        """Begin the generation and the run of a shard if they are new, and return its checkpoint.

        `new`: the log if there is none yet.
        """
        shard = call.shard
        key = (call.shard.task, call.shard.stream)
        self.abort_commit(shard)
        run = msgspec.msgpack.decode(call.run, type=SiteRun)
        with self.change_log(key, new) as log:
            if log.local_generation is None and run.changes and shard.generation:
                log.is_reload_due = True  # the buffer was lost during a run, which may never end
            if log.local_generation is None and call.continues:  # the task has run before, but the log is new
                log.local_generation = log.stale_generation = shard.generation
                log.is_reload_due = True
                log.notice = "the buffer was lost; what it had not delivered is read from the source again"
                log.notice_at = time.time()

            if call.created_ms not in (None, log.local_created_ms or call.created_ms):
                # The local task was created again and has lost its cursor, so it takes over the last run of the log.
                log.is_adopting = log.run is not None and log.run.run.task_mode != "range"
                log.local_generation = log.stale_generation = None
            log.local_created_ms = call.created_ms or log.local_created_ms

            if shard.generation not in (log.stale_generation, log.local_generation):
                self._begin_generation(key, log, shard.generation, definition)
                log.refreshes = refreshes
            if shard.generation != log.stale_generation and not self._find_run(log, shard):
                run = replace(run, generation=log.generation)
                if log.is_reload and run.task_mode == "incremental":
                    run = replace(run, replaces=False)
                self._begin_run(key, log, LocalRun(shard.run, run), is_replay=call.is_replay)
        self._require_run(self.logs[key], shard)
        return self._read_position(key, shard)

    def _begin_generation(self, key: LogKey, log: Log, local: int, definition: Definition) -> None:
        if log.local_generation is not None and local < log.local_generation:
            raise build_refusal(409, "superseded", "the task has started over since this run began")
        log.is_adopting = log.is_adopting and log.definition == definition
        log.is_reload = log.is_reload_due and log.definition in (None, definition)
        log.is_reload_due = False
        log.gap_generation = None
        log.local_generation = local
        log.stale_generation = None
        log.definition = definition
        log.replay = None

        if log.is_adopting and log.run is not None:
            self._rename_run(key, log, "")  # a new generation may use the same run ids
            return

        # A reload stays in the generation of the log, so that the sink replaces nothing.
        if not log.is_reload or log.generation < 0:
            log.generation = max(log.generation, log.sink_generation - log.offsets[0]) + 1
            log.has_begun = False
            log.mask_keys = []
        log.run = None
        log.has_published = False
        self._db.execute("DELETE FROM positions WHERE task = ? AND stream = ?", key)

    def _begin_run(self, key: LogKey, log: Log, new: LocalRun, *, is_replay: bool) -> None:
        """Make `new` the run of the log, or its replay. Raises Refused if a replay would discard unpublished rows."""
        before = log.replay if is_replay else log.run
        if is_replay:
            _check_replay(log)
        elif log.is_adopting and before is not None and new.run.task_mode == "incremental":
            # The new run takes over the positions of the one before, and continues it unless that is published.
            fresh = replace(new.run, replaces=False)
            log.run = LocalRun(before.name, fresh if before.is_published else before.run)
            self._rename_run(key, log, new.name)
            return

        if before is not None:
            self._db.execute("DELETE FROM positions WHERE task = ? AND stream = ? AND run = ?", (*key, before.name))
        for log_key, shard in list(self._uncommitted):
            if log_key == key:
                self._discard_uncommitted(key, shard)
        if is_replay:
            log.replay = new
        else:
            log.run = new
            log.staged_keys = []

    def _rename_run(self, key: LogKey, log: Log, name: str) -> None:
        assert log.run is not None
        update = "UPDATE positions SET run = ? WHERE task = ? AND stream = ? AND run = ?"
        self._db.execute(update, (name, *key, log.run.name))
        log.run = replace(log.run, name=name)

    @staticmethod
    def _find_run(log: Log, shard: BufferedShard) -> LocalRun | None:
        """Find the run or the replay to which a shard belongs. None if the task has started over, or is about to."""
        if shard.generation != log.local_generation or log.local_generation == log.stale_generation:
            return None
        return next((run for run in (log.run, log.replay) if run and run.name == shard.run), None)

    def _require_run(self, log: Log, shard: BufferedShard) -> LocalRun:
        if (run := self._find_run(log, shard)) is None:
            raise build_refusal(503, "buffer", "the task is about to continue at the position of its sink")
        return run

    def _read_position(self, key: LogKey, shard: BufferedShard) -> ShardState:
        query = "SELECT value FROM positions WHERE task = ? AND stream = ? AND run = ? AND shard = ?"
        row = self._db.execute(query, (*key, shard.run, shard.shard)).fetchone()
        return self._decode(row[0], ShardState) if row else ShardState()

    def read_positions(self, key: LogKey, run: str) -> dict[str, ShardState]:
        query = "SELECT shard, value FROM positions WHERE task = ? AND stream = ? AND run = ?"
        return {shard: self._decode(value, ShardState) for shard, value in self._db.execute(query, (*key, run))}

    def _write_position(self, key: LogKey, run: str, shard: str, state: ShardState) -> None:
        self._db.execute("REPLACE INTO positions VALUES (?, ?, ?, ?, ?)", (*key, run, shard, self._encode(state)))

    def abort_commit(self, shard: BufferedShard) -> None:
        with self._db:
            self._discard_uncommitted((shard.task, shard.stream), shard.shard)

    def _discard_uncommitted(self, key: LogKey, shard: str) -> None:
        if pending := self._uncommitted.pop((key, shard), None):
            self._db.execute("DELETE FROM chunks WHERE entry = ?", pending[:1])

    def append_data(self, call: AppendBuffer) -> bytes | None:
        """Store data, and commit it if the call says so. Returns the shard's position if it is not the expected one."""
        shard = call.shard
        commit = call.commit
        key = (call.shard.task, call.shard.stream)
        entry, size = self._uncommitted.get((key, shard.shard), (call.entry, 0))
        with self.change_log(key) as log:
            run = self._require_run(log, shard)
            if entry != call.entry or size != call.offset:
                raise build_refusal(503, "buffer", "another attempt has opened the shard")
            stored = self._read_position(key, shard).position if commit else b""
            if commit and stored != commit.expected:
                self._discard_uncommitted(key, shard.shard)
                return stored

            # The schema of an empty stream tells the sink nothing new after a publication, unless the run replaces.
            is_redundant = commit and commit.only_announces and log.has_published and not run.run.replaces
            if call.data and not is_redundant:
                self._db.execute("INSERT INTO chunks VALUES (NULL, ?, ?)", (entry, self._cipher.encrypt(call.data)))
                size += len(call.data)
            if commit:
                self._write_position(key, shard.run, shard.shard, commit.to)
                _add_mask_keys(log, shard, commit.mask_keys)
            # A commit without data only moves the position at the site. The sink has nothing to receive.
            if commit and size:
                fields = {name: getattr(commit, name) for name in ("records", "weight", "has_action")}
                self._add_commit(key, log, run, replace(_build_entry(run, "commit"), id=entry, size=size, **fields))

        self._uncommitted[key, shard.shard] = entry, size
        if commit:
            del self._uncommitted[key, shard.shard]
        return None

    def publish_run(self, shard: BufferedShard, *, replaces: bool) -> None:
        """Add the publication of a run, unless the sink would not change. The last commit has the final positions."""
        key = shard.task, shard.stream
        with self.change_log(key) as log:
            if (run := self._require_run(log, shard)).is_published:
                return
            log.mask_keys = log.list_mask_keys(shard)
            if run.run.number or run.run.replaces or not log.has_published:
                run = self._add_commit(key, log, run, _build_entry(run, "commit"))
                holds_back_deletes = run.run.replaces and not replaces
                self._add_entry(key, log, replace(_build_entry(run, "publish"), holds_back_deletes=holds_back_deletes))
            if _replace_run(log, replace(run, is_published=True)):
                log.is_adopting = False
                log.collected_at = time.time()
            log.has_published = True
            if not log.entries:
                log.current_at = log.collected_at

    def _add_commit(self, key: LogKey, log: Log, run: LocalRun, entry: Entry) -> LocalRun:
        """Add a commit to the log, and return its run.

        A run gets its number with its first commit, and another one if a replay has come between.
        """
        starts_run = run.run.number != log.last_run or not run.run.number
        if starts_run:
            log.last_run += 1
            replaces = run.run.replaces and not run.run.number
            run = replace(run, run=replace(run.run, number=log.last_run, replaces=replaces))
            _replace_run(log, run)

        entry = replace(entry, run=run.run, starts_run=starts_run, starts_generation=not log.has_begun)
        self._add_entry(key, log, replace(entry, state=self._seal_state(key, log, run)))
        log.has_begun = True
        if run.run.changes:
            log.collected_at = entry.at
        return run

    def _add_entry(self, key: LogKey, log: Log, entry: Entry) -> None:
        entry.size += len(entry.state) + _ENTRY_BYTES
        entry.refreshes = log.refreshes
        self._db.execute("INSERT INTO entries VALUES (NULL, ?, ?, ?, ?)", (*key, entry.id, self._encode(entry)))
        log.entries = log.entries + 1
        log.records = log.records + entry.records
        log.size = log.size + entry.size

    def _seal_state(self, key: LogKey, log: Log, run: LocalRun) -> bytes:
        if log.run is None or log.definition is None:
            return b""
        state = ResumeState(
            log.definition, log.run.run, {}, is_replay=run.name != log.run.name, mask_keys=log.mask_keys
        )
        if log.run.run.task_mode == "incremental":
            query = "SELECT sum(length(value)) FROM positions WHERE task = ? AND stream = ? AND run = ?"
            (size,) = self._db.execute(query, (*key, log.run.name)).fetchone()
            state.shards = self.read_positions(key, log.run.name) if (size or 0) <= MAX_RESUMABLE_BYTES else None
        sealed = self._seal.encrypt(zlib.compress(msgspec.msgpack.encode(state), 1))
        if len(sealed) > MAX_STATE_BYTES:
            sealed = self._seal.encrypt(zlib.compress(msgspec.msgpack.encode(replace(state, shards=None))))
        return sealed

    def unseal_state(self, sealed: bytes) -> ResumeState | None:
        """Return None if another installation of the site has written it."""
        with contextlib.suppress(Undecryptable):
            if is_encrypted(sealed):
                return msgspec.msgpack.decode(zlib.decompress(self._seal.decrypt(sealed)), type=ResumeState)
        return None

    # ---- delivery

    def list_entries(self, key: LogKey, limit: int) -> list[Entry]:
        """List the oldest entries; with the limit -1, all."""
        query = "SELECT value FROM entries WHERE task = ? AND stream = ? ORDER BY number LIMIT ?"
        return [self._decode(value, Entry) for (value,) in self._db.execute(query, (*key, limit))]

    def has_entry(self, key: LogKey, entry: str) -> bool:
        query = "SELECT 1 FROM entries WHERE id = ? AND task = ? AND stream = ?"
        return bool(self._db.execute(query, (entry, *key)).fetchone())

    def read_chunk(self, entry: str, after: int) -> tuple[int, bytes] | None:
        """Return the number and the data of an entry's next chunk. Raises Undecryptable if it is damaged."""
        query = "SELECT number, data FROM chunks WHERE entry = ? AND number > ? ORDER BY number LIMIT 1"
        row = self._db.execute(query, (entry, after)).fetchone()
        return (row[0], self._cipher.decrypt(row[1])) if row else None

    def update_log(self, key: LogKey, **fields: Any) -> None:
        with self.change_log(key) as log:
            for name, value in fields.items():
                setattr(log, name, value)

    def record_answer(self, key: LogKey, answer: Committed | Published | SinkNotice) -> bool:
        """Delete the entries that the sink has confirmed. Returns False if the log does not have the last of them."""
        if isinstance(answer, SinkNotice):
            now = time.time()
            gap = {"gap": answer.gap, "gap_at": now} if answer.gap else {}
            self.update_log(key, notice=answer.text, notice_at=now, **gap)
            return True
        if not self.has_entry(key, answer.id):
            return False

        with self.change_log(key) as log:
            for entry in self._iter_deleted_entries(key, log):
                log.delivered_records += entry.records
                if entry.kind == "commit":
                    log.head = entry.id
                    log.delivered = entry.run
                    log.accepts = False
                # Rows become visible when their run is published, but changes with each commit.
                if entry.kind == "publish" or entry.run.changes:
                    log.current_at = entry.at
                if entry.starts_generation:
                    log.published = 0
                if entry.id == answer.id:
                    break

            if isinstance(answer, Committed):
                log.refused = log.refused + answer.refused
                log.sequence = answer.sequence
                log.delivered_records -= answer.refused
            # A sink need not remember a run without records, so the site must not expect it as `published`.
            elif answer.has_records:
                log.published = entry.run.number
            if not log.entries:
                log.current_at = log.collected_at
            log.delivered_at = time.time()
        return True

    def _iter_deleted_entries(self, key: LogKey, log: Log, *, below_generation: int | None = None) -> Iterator[Entry]:
        """Delete the oldest entry and yield it, for as long as the caller continues."""
        while entries := self.list_entries(key, 1):
            [entry] = entries
            if below_generation is not None and entry.run.generation >= below_generation:
                return
            self._db.execute("DELETE FROM chunks WHERE entry = ?", (entry.id,))
            self._db.execute("DELETE FROM entries WHERE id = ?", (entry.id,))
            log.entries = log.entries - 1
            log.records = log.records - entry.records
            log.size = log.size - entry.size
            yield entry

    def drop_old_generations(self, key: LogKey, notice: str) -> None:
        """Delete the entries that the current generation will replace. `notice`: see `rebase_log`."""
        with self.change_log(key) as log:
            entries = self._iter_deleted_entries(key, log, below_generation=log.generation)
            if records := sum(entry.records for entry in entries):
                log.notice = notice.format(records=f"{records:,}")
                log.notice_at = time.time()

    def rebase_log(self, key: LogKey, onto: Log, state: ResumeState | None, notice: str) -> None:
        """Delete all entries, and let the task start over.

        Args:
            key: The log.
            onto: Has the numbers of the sink, and as `run` the one to take over.
            state: What to take over. None: nothing; the site reloads.
            notice: For the user. `{records}` stands for the number of deleted records.

        """
        with self.change_log(key) as log:
            records = sum(entry.records for entry in self._iter_deleted_entries(key, log))
            self._db.execute("DELETE FROM positions WHERE task = ? AND stream = ?", key)
            for name in _REBASED_FIELDS:
                setattr(log, name, getattr(onto, name))
            if state and state.shards:
                for shard, position in state.shards.items():
                    self._write_position(key, "", shard, position)

            log.is_adopting = state is not None
            log.is_reload_due = state is None
            if log.may_accept:  # the reload that the user has asked for is repeated
                log.seen_reloads -= 1
            log.may_accept = False
            log.stale_generation = log.local_generation
            log.replay = None
            log.definition = state.definition if state else None
            log.mask_keys = state.mask_keys if state else []
            log.notice = notice.format(records=f"{records:,}")
            log.notice_at = time.time()

    def reload_log(self, key: LogKey, **fields: Any) -> None:
        """Let the task read all rows again. The entries stay. `fields`: further changes of the log."""
        stale = self.logs[key].local_generation
        self.update_log(key, is_reload_due=True, is_adopting=False, stale_generation=stale, **fields)

    def remove_log(self, key: LogKey) -> None:
        with self._db:
            for _ in self._iter_deleted_entries(key, replace(self.logs[key])):
                pass
            for log_key, shard in list(self._uncommitted):
                if log_key == key:
                    self._discard_uncommitted(key, shard)
            self._db.execute("DELETE FROM positions WHERE task = ? AND stream = ?", key)
            self._db.execute("DELETE FROM logs WHERE task = ? AND stream = ?", key)
        del self.logs[key]


_ENTRY_BYTES = 400
"""About the bytes that an entry takes on the disk besides its data."""
_REBASED_FIELDS = (
    "generation", "last_run", "run", "has_begun", "has_published", "head", "sequence", "published", "delivered",
    "sink_generation", "offsets", "accepts",
)  # fmt: skip


def _check_replay(log: Log) -> None:
    """Raise Refused if a replay of dead letters would discard the commits of a run that is not published."""
    if log.run is None or not log.run.run.number or log.run.is_published:
        return
    run = log.run.run
    if not run.changes and (run.replaces or run.mode != "upsert"):
        raise build_refusal(
            409,
            "unpublished",
            "a replay would discard the rows of the last run, which is not published; "
            "retry that run or start another one first",
        )


def _build_entry(run: LocalRun, kind: Literal["commit", "publish"]) -> Entry:
    return Entry(id=secrets.token_hex(16), kind=kind, run=run.run, local_run=run.name, at=time.time())


def _add_mask_keys(log: Log, shard: BufferedShard, keys: list[UsedKey]) -> None:
    merged = {(used.table, used.secret): used for used in (*log.list_mask_keys(shard), *keys)}
    if log.is_staged(shard):
        log.staged_keys = list(merged.values())
    else:
        log.mask_keys = list(merged.values())


def _replace_run(log: Log, run: LocalRun) -> bool:
    """Store a changed run in its log. Returns False if it is a replay."""
    is_replay = log.replay is not None and log.replay.name == run.name
    if is_replay:
        log.replay = run
    else:
        log.run = run
    return not is_replay
