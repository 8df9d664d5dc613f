"""Plays the days of a `collect copy` that cron runs, and compares its sink with a model after each call.

Every call must succeed without a warning, unless `Job.is_refused`, or a second source or call writes the same table.
"""

import contextlib
import hmac
import json
import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow.parquet as pq

from collect_node.plugin import Record
from tests.combinations.cases import GROUP_SINKS
from tests.combinations.transforms import MASK_KEY, MASK_SECRET
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.shared.tables.stores import STORES, MongoStore, SqlStore
from tests.support.waiting import HANG_TIMEOUT

_CURSOR = ("--incremental", "version")
_MASK = {"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": MASK_SECRET}}
_SAME_KEY = "id IN (SELECT id FROM batch)"
_COLUMNS = ("id", "day", "version", "email")
WRITES = {
    "no-mode": ((), "true"),
    "replace": (("--write-mode", "replace"), "true"),
    "append": (("--write-mode", "append"), "false"),
    "upsert": (("--key", "id"), _SAME_KEY),
    "replace-by": (("--replace-by", "day"), "day IN (SELECT day FROM batch)"),
    "cursor": (_CURSOR, _SAME_KEY),
    "cursor-append": ((*_CURSOR, "--write-mode", "append"), "false"),
    "cursor-upsert": ((*_CURSOR, "--write-mode", "upsert"), _SAME_KEY),
}
"""The options of each way to write, and the stored rows that a call replaces."""
TRANSFORMS = {
    "none": ((), "SELECT * FROM {}"),
    "filter": (("--where", "id % 3 > 0"), "SELECT * FROM {} WHERE id % 3 > 0"),
    "mask": (("--set", f"transform={json.dumps([_MASK])}"), "SELECT id, day, version, hmac(email) FROM {}"),
}
SINKS = (*STORES, "folder")
EVENTS = (
    "lose_state",
    "add_table",
    "remove_table",
    "add_other_source",
    "overlap_calls",
    "fail_refresh",
    "change_nothing",
    "erase_sink_row",
    "restore_table",
)
"""The methods of `Days`."""


class Job(NamedTuple):
    write: str
    transform: str
    sink: str

    @property
    def is_refused(self) -> bool:
        """Whether the sink lacks the mode."""
        if self.sink == "folder":
            return self.write.endswith("upsert")
        return self.write == "replace-by" and self.sink not in GROUP_SINKS

    @property
    def survives_lost_rows(self) -> bool:
        return self.write.startswith("cursor") and self.sink in (*GROUP_SINKS, "mongodb")


class Days:
    """The sources, the sink and the model of one job. `servers` returns the value of a fixture."""

    def __init__(self, job: Job, servers: Callable[[str], Any]) -> None:
        self._job = job
        self._folder: Path = servers("tmp_path")
        self._store = STORES[job.sink](servers) if job.sink in STORES else None
        self._tables = ["items"]
        self._cursors: dict[tuple[str, str], int] = {}
        self._version = 0
        self._db = sqlite3.connect(":memory:", isolation_level=None)
        self._db.create_function("hmac", 1, lambda text: hmac.digest(MASK_KEY.encode(), text.encode(), "sha256").hex())
        for source in ("east", "west"):
            self._db.execute(f"ATTACH ? AS {source}", [str(self._folder / f"{source}.db")])
            for table in ("items", "extras"):
                columns = "id integer PRIMARY KEY, day text, version integer NOT NULL, email text"
                self._db.execute(f"CREATE TABLE {source}.{table} ({columns})")
                self._db.execute(f"CREATE TABLE IF NOT EXISTS main.{table} ({', '.join(_COLUMNS)})")

    def play(self, events: list[str]) -> None:
        with contextlib.closing(self._db):
            self._change_rows("east")
            if self._job.is_refused:
                self._expect_refusal("east", "usage")
                return
            self._copy("east")
            for event in events:
                print(event)
                getattr(self, event)()

    def lose_state(self) -> None:
        shutil.rmtree(self._folder / "state")
        self._play_day()

    def add_table(self) -> None:
        self._tables = ["items", "extras"]
        self._play_day()

    def remove_table(self) -> None:
        self._tables = self._tables[:1]
        self._play_day()

    def add_other_source(self) -> None:
        """It must state its mode. It has no cursor yet, and says so; an append asks first."""
        write = self._job.write
        self._change_rows("west")
        if write in ("no-mode", "cursor", "cursor-append"):
            self._expect_refusal("west", "unconfirmed")
        if write not in ("no-mode", "cursor"):
            self._copy("west", *["--yes"] * (write == "cursor-append"), may_warn=write.startswith("cursor"))
            self._play_day("west")
        self._play_day()

    def overlap_calls(self) -> None:
        """Two hosts run the job at the same time. One call may give way, and then must have stored nothing."""
        self._change_rows("east")
        with ThreadPoolExecutor() as threads:
            results = [*threads.map(lambda state: self._call("east", state=state), ("state", "other-state"))]
        succeeded = [result for result in results if result["state"] == "succeeded"]
        assert succeeded, results
        for _ in succeeded:
            self._update_model("east")
        self._compare_with_model()
        self._play_day()

    def fail_refresh(self) -> None:
        """A refresh ends before it is published, and the next day is an ordinary one. Only a database can do that."""
        if self._job.sink in ("folder", "delta", "iceberg"):
            return
        result = self._call("east", "--full-refresh", "--yes", "--set=expect.records=1000", state="other-state")
        assert result["state"] == "failed", result
        self._play_day()

    def change_nothing(self) -> None:
        self._copy("east")

    def erase_sink_row(self) -> None:
        """Somebody deletes a row of the first day. It does not come back."""
        if self._job.survives_lost_rows:
            self._play_day()
            self._delete_stored_rows("id", 10)
            self._db.execute("DELETE FROM main.items WHERE id = 10")
            self._copy_with_one_warning()

    def restore_table(self) -> None:
        """The table loses the rows of the last day. An upsert brings them back."""
        if self._job.survives_lost_rows and self._job.write != "cursor-append":
            self._play_day()
            [[newest]] = self._db.execute("SELECT max(version) FROM east.items")
            self._delete_stored_rows("version", newest)
            self._copy_with_one_warning()

    def _delete_stored_rows(self, column: str, value: int) -> None:
        if isinstance(self._store, MongoStore):
            with self._store.open_collection("items") as items:
                items.delete_many({column: value})
        else:
            assert isinstance(self._store, SqlStore)
            self._store.fetch_rows(f"DELETE FROM items WHERE {column} = {value}")

    def _copy_with_one_warning(self) -> None:
        result = self._call("east")
        assert (result["state"], len(result["warnings"])) == ("succeeded", 1), result
        self._copy("east")

    def _play_day(self, source: str = "east") -> None:
        self._change_rows(source)
        self._copy(source)

    def _change_rows(self, source: str) -> None:
        """Purge all rows but the newest, update that one, and add three of a new day. Both sources have the key 1."""
        for table in (f"{source}.items", f"{source}.extras"):
            self._version = version = self._version + 10
            self._db.execute(f"DELETE FROM {table} WHERE id < (SELECT max(id) FROM {table})")
            self._db.execute(f"UPDATE {table} SET version = {version}")
            rows = [(key, f"d{version}", version + 1, f"{key}@{source}") for key in (1, version, version + 1)]
            self._db.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?)", rows)

    def _copy(self, source: str, *options: str, may_warn: bool = False) -> None:
        result = self._call(source, *options)
        assert result["state"] == "succeeded", f"a needless refusal: {result['error']} {result['tables']}"
        warnings = result["warnings"]
        assert may_warn or not warnings, f"a needless warning: {warnings}"
        self._update_model(source)
        self._compare_with_model()

    def _expect_refusal(self, source: str, code: str) -> None:
        result = self._call(source)
        assert (result["error"] or {}).get("code") == code, result
        self._compare_with_model()

    def _call(self, source: str, *options: str, state: str = "state") -> Any:
        job = self._job
        arguments = [f"{source}.db", *self._locate_sink(), *WRITES[job.write][0], *TRANSFORMS[job.transform][0]]
        done = subprocess.run(
            [*COMMAND, *arguments, *(f"--table={table}" for table in self._tables), *options, "--output=json"],
            cwd=self._folder, env=os.environ | {"XDG_STATE_HOME": str(self._folder / state), MASK_SECRET: MASK_KEY},
            input="", capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT,
        )  # fmt: skip
        print(source, done.returncode, done.stderr)
        return json.loads(done.stdout)

    def _locate_sink(self) -> list[str]:
        if self._store is None:
            return ["lake/", *['--set=sink.partition=["day"]'] * (self._job.write == "replace-by")]
        if self._job.sink in ("delta", "iceberg"):
            return [f"{self._job.sink}:./"]
        options = self._store.locate_table("")
        return [options.get("path") or options["url"].replace("sqlite:", "sqlite+pysqlite:")]

    def _update_model(self, source: str) -> None:
        job = self._job
        replaced = "false" if (job.write, job.sink) == ("cursor", "folder") else WRITES[job.write][1]
        for table in self._tables:
            cursor = self._cursors.get((source, table), 0) if job.write.startswith("cursor") else 0
            rows = TRANSFORMS[job.transform][1].format(f"(SELECT * FROM {source}.{table} WHERE version > {cursor})")
            self._db.executescript(
                f"""CREATE TABLE batch AS {rows}; DELETE FROM main.{table} WHERE {replaced};
                    INSERT INTO main.{table} SELECT * FROM batch; DROP TABLE batch"""
            )
            self._cursors[source, table] = self._version + 1

    def _compare_with_model(self) -> None:
        for table in {table for _, table in self._cursors}:
            stored = sorted(tuple(row[column] for column in _COLUMNS) for row in self._read_rows(table))
            expected = sorted(self._db.execute(f"SELECT * FROM main.{table}"))
            assert stored == expected, f"{table} has {stored}, but the model has {expected}"

    def _read_rows(self, table: str) -> list[Record]:
        if self._store is not None:
            return self._store.read_table(table)
        files = (self._folder / "lake" / table).glob(
            "day=*/*.parquet" if self._job.write == "replace-by" else "*.parquet"
        )
        return [
            {"day": file.parent.name[4:], **row} for file in files for row in pq.ParquetFile(file).read().to_pylist()
        ]
