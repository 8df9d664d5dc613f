"""A database, and a task that writes given records into it with the SQL sink."""

import contextlib
import dataclasses
import sqlite3
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

import pytest

from collect_node.plugin import Batch, CollectContext, Record
from node.core.protocol.jobs import JobKey
from node.core.protocol.wire import WireReport
from node.execution.host.plugin_host import Cadence, PluginHost
from plugins.sql.reading.source import SqlSource
from plugins.sql.writing.sink import SqlSink
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.samples import CountSource, registry
from tests.plugins.databases import ScratchDatabase, query_file

SERVERS = ["postgresql", "mysql8", "mariadb", "sqlite"]


class GivenSource(CountSource):
    """Yields `batches`, which are pairs of a stream and its records."""

    batches: ClassVar[Sequence[tuple[str, list[Record]]]] = ()

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        for index, (stream, records) in enumerate(self.batches):
            if index >= (context.resume or 0):
                yield Batch(stream, records, index or None, index + 1, bytes=1)


class ComparingSource(GivenSource):
    """Reports what has changed since its last run in the field `_change`, as a crawl does."""

    compares_runs = True


class Warehouse(JobHarness):
    """A database, and a task whose runs write into it. A commit follows every second batch."""

    def __init__(self, folder: Path, server: str, url: str = "") -> None:
        super().__init__(folder)
        self.server, self.base = server, ScratchDatabase(url) if url else None
        self.url = self.base.url if self.base else f"{server}:a.db"
        self.cadence = Cadence(commit_bytes=2)
        self._runs = 0

    def make_host(self) -> PluginHost:
        plugins = registry()
        plugins.add("source", "given", GivenSource)
        plugins.add("source", "comparing", ComparingSource)
        plugins.add("source", "sql", SqlSource)
        plugins.add("sink", "sql", SqlSink)
        return dataclasses.replace(super().make_host(), registry=plugins)

    def execute_script(self, script: str) -> list[tuple[Any, ...]]:
        """Run statements with the database's own driver, and return the rows of the last one, sorted."""
        *first, last = script.split("; ")
        if self.base is not None:
            self.base.run(*first)
            return sorted((tuple(row.values()) for row in self.base.fetch_rows(last)), key=repr)
        if self.server == "duckdb":
            return sorted(query_file(self.folder / "a.db", script), key=repr)
        with contextlib.closing(sqlite3.connect(self.folder / "a.db", isolation_level=None)) as db:
            db.executescript("; ".join(first))
            return sorted(db.execute(last), key=repr)

    async def load_batches(self, *batches: list[Record] | Mapping[str, list[Record]], **options: Any) -> WireReport:
        """Run the task once. A batch that is a mapping has records for several streams."""
        GivenSource.batches = [
            pair for batch in batches for pair in (batch.items() if isinstance(batch, Mapping) else [("s", batch)])
        ]
        self._runs += 1
        self.reports.clear()
        source, generation = options.pop("source", {"plugin": "given"}), options.pop("generation", 0)
        sink = {"plugin": "sql", "url": self.url, "table": "t", **options}
        key = JobKey("task", f"2026-01-{self._runs:02d}T00:00:00Z", "solo", "0")
        return await self.run(job(source, sink, key=key, replaces=True, generation=generation))

    @property
    def refused(self) -> list[Any]:
        return sorted(letter.record["id"] for report in self.reports for letter in report.letters)


def open_warehouse(request: pytest.FixtureRequest, folder: Path, server: str) -> Warehouse:
    return Warehouse(folder, server, "" if server in ("sqlite", "duckdb") else request.getfixturevalue(server))
