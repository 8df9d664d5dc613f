"""Runs small jobs as a worker process does, so that their commits into one table are grouped."""

import dataclasses
import re
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from collect_node.plugin import Batch, CollectContext, PluginOptions, Record, Source
from node.core.protocol.jobs import JobKey, JobReport, TaskPast
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry
from plugins.sql.writing.sink import SqlSink
from state.facts import FIRST_RUN
from tests.node.execution.conftest import job
from tests.plugins.databases import Session, name_state_table

TABLE = "CREATE TABLE items (id bigint PRIMARY KEY, n bigint CHECK (n >= 0), note varchar(99))"
IS_RECEIPT = "(identity LIKE 'receipt:%' OR identity LIKE '~%') AND task <> '(first receipt)'"
LOG = "INSERT INTO writes VALUES (new.id)"
TRIGGERS = {
    "postgresql": [
        f"CREATE FUNCTION log() RETURNS trigger AS 'BEGIN {LOG}; RETURN NULL; END' LANGUAGE plpgsql",
        "CREATE TRIGGER log AFTER INSERT OR UPDATE ON items FOR EACH ROW EXECUTE FUNCTION log()",
    ],
    "mysql": [f"CREATE TRIGGER log_{on} AFTER {on} ON items FOR EACH ROW {LOG}" for on in ("INSERT", "UPDATE")],
    "sqlite": [f"CREATE TRIGGER log_{on} AFTER {on} ON items BEGIN {LOG}; END" for on in ("INSERT", "UPDATE")],
}


class PagesOptions(PluginOptions):
    pages: list[list[dict[str, Any]]]


class PagesSource(Source[PagesOptions]):
    reads: list[str] = []

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        self.reads.append(context.request.task)
        for start in range(context.resume or 0, len(self.options.pages)):
            yield Batch("", self.options.pages[start], start or None, start + 1)


@dataclasses.dataclass
class Worker:
    """Runs solo jobs as a worker process does."""

    session: Session
    host: PluginHost

    def load_plugins(self, task: str, pages: Sequence[list[Record]], sink: dict[str, Any], **fields: Any) -> JobPlugins:
        sink = {"plugin": "sql", "url": self.session.url, "table": "items", "key": ["id"], "mode": "upsert"} | sink
        fields = {"key": JobKey(task, FIRST_RUN, "solo", "0"), "past": TaskPast((1,), "a"), "replaces": True, **fields}
        return JobPlugins(job({"plugin": "pages", "pages": pages}, sink, **fields), self.host)

    async def run(
        self, task: str, *pages: list[Record], sink: dict[str, Any] | None = None, **fields: Any
    ) -> JobReport:
        reports: list[JobReport] = []
        await JobRun(self.load_plugins(task, pages, sink or {}, **fields), self.host, reports.append).run(handle_job)
        return reports[-1]

    def select(self, statement: str) -> list[tuple[Any, ...]]:
        statement = statement.replace("FROM _collect_", f"FROM {name_state_table(self.session.url, '')}")
        return sorted(map(tuple, self.session.run(statement)))

    def list_receipts(self) -> list[str]:
        return [task for (task,) in self.select(f"SELECT task FROM _collect_identities WHERE {IS_RECEIPT}")]


def create_worker(session: Session, shared: dict[Any, Any], tmp_path: Path) -> Worker:
    registry = Registry()
    registry.add("source", "pages", PagesSource)
    registry.add("sink", "sql", SqlSink)
    host = PluginHost(
        registry=registry,
        roots=FolderRoots({"default": tmp_path}),
        secrets=Secrets(None),
        metrics=PluginCounters().get_metrics,
        log=lambda event, **fields: pytest.fail(f"{event}: {fields}"),
        turn=TimeSlice(time.monotonic),
        shared=shared,
    )
    return Worker(session, host)


def count_stored(report: JobReport) -> int:
    assert report.state == "done", report.error
    return (report.initial_records or 0) + report.counts.written


def forbid_receipts():
    """Return a context in which each task stores a state of its own, as the first task of a submission does."""
    return mock.patch("plugins.shared.tables.receipts._TASK_ID", re.compile("(?!)"))
