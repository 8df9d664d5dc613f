"""The SQLite file with the log lines of the runs on this node, and the limits of its size.

The texts are encrypted like the state. Deleted lines are overwritten, and their space is returned at once. The file is
created with the first line, and is neither replicated nor backed up.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from collect_node.grouping import group_pairs
from collect_node.platform.files import path_exists
from collect_node.schema.tasks import LogLevel
from state.storage.cipher import Cipher, Undecryptable

FILE_NAME = "task-logs-1.sqlite"
"""The number is the version of the format."""
MAX_RUN_BYTES = 1_000_000
"""A larger run keeps its first and its latest lines."""
MAX_TASK_BYTES = 16_000_000
MAX_NODE_BYTES = 256_000_000
"""Beyond these two limits, the oldest runs lose all their lines."""
LINE_OVERHEAD = 150
"""The bytes that a line takes beside its text."""
MAX_EMPTY_RUNS = 10_000
"""For this many runs without lines, the log can still say why they have none."""
GAP = "gap"
GAP_TEXT = "lines were removed here, to limit the size of the log"
FUNCTION = "function"

_SCHEMA = """
PRAGMA auto_vacuum = FULL;
PRAGMA secure_delete = ON;
PRAGMA foreign_keys = ON;
CREATE TABLE IF NOT EXISTS runs (
    id INTEGER PRIMARY KEY, task TEXT, run TEXT, first_ms INTEGER, last_ms INTEGER, size INTEGER DEFAULT 0,
    gap_from_ms INTEGER, gap_to_ms INTEGER, UNIQUE (task, run)
);
CREATE TABLE IF NOT EXISTS lines (
    id INTEGER PRIMARY KEY, run_id INTEGER REFERENCES runs ON DELETE CASCADE, at_ms INTEGER, level TEXT, kind TEXT,
    size INTEGER, text BLOB
);
CREATE INDEX IF NOT EXISTS lines_by_run ON lines (run_id);
CREATE TRIGGER IF NOT EXISTS count_line AFTER INSERT ON lines BEGIN
    UPDATE runs SET size = size + new.size, last_ms = new.at_ms WHERE id = new.run_id;
END;
CREATE TRIGGER IF NOT EXISTS discount_line AFTER DELETE ON lines BEGIN
    UPDATE runs SET size = size - old.size WHERE id = old.run_id;
END;
"""


class LogLine(NamedTuple):
    """`run`: "" for a line of no run. `kind`: `FUNCTION`, `GAP` or ""."""

    task: str
    run: str
    at_ms: int
    level: LogLevel
    kind: str
    text: str


class LoggedRun(NamedTuple):
    """A run that has a log on this node, and the time of its first line."""

    task: str
    run: str
    first_ms: int


class LineQuery(NamedTuple):
    """Selects lines of a task. `deleted_ms`: runs that began earlier belong to a deleted task with the same id."""

    task: str
    run: str | None = None
    since_ms: int = 0
    deleted_ms: int = 0

    def selects_line(self, line: LogLine) -> bool:
        is_recent = line.at_ms >= max(self.since_ms, self.deleted_ms)
        return line.task == self.task and self.run in (None, line.run) and is_recent


class TaskLogFile:
    """Use it from one thread. All methods may raise sqlite3.Error and OSError."""

    def __init__(self, folder: Path, cipher: Cipher) -> None:
        self.path = folder / FILE_NAME
        self._cipher = cipher
        self._connection: sqlite3.Connection | None = None

    @property
    def _db(self) -> sqlite3.Connection:
        if not path_exists(self.path):  # it is new, or an operator has deleted it
            self.close()
            self.path.touch(mode=0o600)
        if self._connection is None:
            self._connection = sqlite3.connect(self.path)
            self._connection.executescript(_SCHEMA)
        return self._connection

    def close(self) -> None:
        """Close the file until its next use."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def discard(self) -> None:
        self.close()
        self.path.with_name(f"{FILE_NAME}-journal").unlink(missing_ok=True)
        self.path.unlink(missing_ok=True)

    def append_lines(self, lines: Sequence[LogLine]) -> None:
        """Store all lines or none, and apply the limits."""
        with self._db as db:
            for key, group in group_pairs(((line.task, line.run), line) for line in lines).items():
                db.execute("INSERT OR IGNORE INTO runs (task, run, first_ms) VALUES (?, ?, ?)", (*key, group[0].at_ms))
                (run_id,) = db.execute("SELECT id FROM runs WHERE task = ? AND run = ?", key).fetchone()
                for line in group:
                    text = self._cipher.encrypt(line.text.encode())
                    row = (run_id, line.at_ms, line.level, line.kind, len(text) + LINE_OVERHEAD, text)
                    db.execute("INSERT INTO lines VALUES (NULL, ?, ?, ?, ?, ?, ?)", row)
                _limit_run(db, run_id)

            for task in {line.task for line in lines}:
                runs = db.execute("SELECT id, size FROM runs WHERE task = ? ORDER BY last_ms DESC, id DESC", (task,))
                _empty_oldest_runs(db, runs.fetchall(), MAX_TASK_BYTES)
            _limit_node(db)

    def read_lines(self, query: LineQuery, max_bytes: int) -> tuple[list[LogLine], bool]:
        """Return the latest lines up to this size, the oldest first, and whether earlier ones were left out."""
        lines: list[LogLine] = []
        for line in self._iter_latest_lines(query):
            max_bytes -= len(line.text.encode()) + LINE_OVERHEAD
            if max_bytes < 0:
                break
            lines.append(line)
        lines.reverse()  # the lines of one millisecond keep their order
        return sorted(lines, key=lambda line: line.at_ms), max_bytes < 0

    def _iter_latest_lines(self, query: LineQuery) -> Iterator[LogLine]:
        runs = self._db.execute(
            "SELECT id, run, gap_from_ms, gap_to_ms FROM runs WHERE task = ? AND run = coalesce(?, run) "
            "AND last_ms >= ? AND first_ms >= ? ORDER BY last_ms DESC, id DESC",
            query,
        )
        for run_id, run, gap_from_ms, gap_to_ms in runs.fetchall():
            if gap_to_ms is not None and gap_to_ms >= query.since_ms:
                yield LogLine(query.task, run, gap_from_ms, "warning", GAP, GAP_TEXT)
            rows = self._db.execute(
                "SELECT at_ms, level, kind, text FROM lines WHERE run_id = ? AND at_ms >= ? ORDER BY id DESC",
                (run_id, query.since_ms),
            )
            for at_ms, level, kind, text in rows.fetchall():
                yield LogLine(query.task, run, at_ms, level, kind, self._decrypt_text(text))

    def _decrypt_text(self, text: bytes) -> str:
        try:
            return self._cipher.decrypt(text).decode(errors="replace")
        except Undecryptable as error:
            return f"a line cannot be read: {error}"

    def list_runs(self, task: str | None) -> list[LoggedRun]:
        """List the runs of one task, or of all."""
        select = "SELECT task, run, first_ms FROM runs"
        rows = self._db.execute(f"{select} WHERE task = ?", (task,)) if task else self._db.execute(select)
        return [LoggedRun(*row) for row in rows]

    def delete_runs(self, runs: Sequence[LoggedRun]) -> None:
        with self._db as db:
            db.executemany("DELETE FROM runs WHERE task = ? AND run = ? AND first_ms = ?", runs)

    def delete_lines(self, task: str, matches: Callable[[LogLine], bool], *, plan: bool) -> int:
        """Delete the matching lines of a task, and return their number. `plan`: only count."""
        with self._db as db:
            rows = db.execute(
                "SELECT lines.id, run, at_ms, level, kind, text FROM lines JOIN runs ON runs.id = run_id "
                "WHERE task = ?",
                (task,),
            )
            ids = [
                (line_id,)
                for line_id, run, at_ms, level, kind, text in rows
                if matches(LogLine(task, run, at_ms, level, kind, self._decrypt_text(text)))
            ]
            if not plan:
                db.executemany("DELETE FROM lines WHERE id = ?", ids)
        return len(ids)

    def reencrypt(self) -> None:
        with self._db as db:
            db.create_function("reencrypt", 1, self._cipher.reencrypt)
            db.execute("UPDATE lines SET text = reencrypt(text)")


def _limit_run(db: sqlite3.Connection, run_id: int) -> None:
    """Remove lines from the middle. A tenth is freed, so that this is not repeated for each new line."""
    (size,) = db.execute("SELECT size FROM runs WHERE id = ?", (run_id,)).fetchone()
    if size <= MAX_RUN_BYTES:
        return
    first, last, from_ms, to_ms = db.execute(
        "SELECT min(id), max(id), min(at_ms), max(at_ms) FROM "
        "(SELECT id, at_ms, sum(size) OVER (ORDER BY id) AS position FROM lines WHERE run_id = ?) "
        "WHERE position BETWEEN ? AND ?",
        (run_id, MAX_RUN_BYTES * 0.3, size - MAX_RUN_BYTES * 0.6),
    ).fetchone()
    db.execute("DELETE FROM lines WHERE run_id = ? AND id BETWEEN ? AND ?", (run_id, first, last))
    db.execute(
        "UPDATE runs SET gap_from_ms = coalesce(gap_from_ms, ?), gap_to_ms = ? WHERE id = ?", (from_ms, to_ms, run_id)
    )


def _limit_node(db: sqlite3.Connection) -> None:
    """Free a tenth of the file if it is too large."""
    used, free, page_size = (
        db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
    )
    file_bytes = (used - free) * page_size
    if file_bytes <= MAX_NODE_BYTES:
        return
    runs = db.execute("SELECT id, size FROM runs ORDER BY last_ms DESC, id DESC").fetchall()
    _empty_oldest_runs(db, runs, sum(size for _, size in runs) * 0.9 * MAX_NODE_BYTES / file_bytes)
    db.execute(
        "DELETE FROM runs WHERE id IN (SELECT id FROM runs WHERE size = 0 ORDER BY last_ms DESC LIMIT -1 OFFSET ?)",
        (MAX_EMPTY_RUNS,),
    )


def _empty_oldest_runs(db: sqlite3.Connection, runs: list[tuple[int, int]], max_bytes: float) -> None:
    """Remove the lines of the runs that exceed this size. `runs`: their ids and sizes, the latest first."""
    for run_id, size in runs:
        max_bytes -= size
        if size and max_bytes < 0:
            db.execute("DELETE FROM lines WHERE run_id = ?", (run_id,))
            db.execute("UPDATE runs SET gap_from_ms = first_ms, gap_to_ms = last_ms WHERE id = ?", (run_id,))
