"""One SQLite file for each target of a task, and the jobs that copy them."""

import dataclasses
import json
import sqlite3
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import Job, JobKey, JobReport, TaskPast
from node.core.protocol.wire import WireReport, pack_report
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules
from state.facts import TargetTotals
from tests.node.execution.conftest import JobHarness
from tests.plugins.databases import ScratchDatabase, query_file


class Shops:
    """A SQLite file for each target, and the jobs that a steward would lease for their task."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.bench = JobHarness(folder)
        rules = NetworkRules(allow=["127.0.0.0/8"])
        self.web = SessionPool(rules)
        self.host = dataclasses.replace(
            self.bench.make_host(),
            registry=Registry.from_entry_points(),
            monotonic=time.monotonic,
            network=rules,
            http=self.web.get_session,
            shared={},
        )
        self.spec: dict[str, Any] = {
            "name": "orders",
            "targets": {"source": {"plugin": "jsonl", "path": "list.jsonl"}},
            "source": {"plugin": "sql", "url": "sqlite:{target.db}.db", "table": "orders"},
            "sink": [{"plugin": "sql", "url": "sqlite:out.db", "table": "orders"}],
            "limits": {"shards": 1},
            "retry": {"delay": 0.001},
        }
        self._server: ScratchDatabase | None = None
        self._runs = 0

    def use_sink(self, request: pytest.FixtureRequest, sink: str, **options: Any) -> None:
        if sink == "folder":
            self.spec["sink"] = [{"plugin": "jsonl", "path": "out"}]
        elif sink == "duckdb":
            options["url"] = "duckdb:out.duckdb"
        elif sink != "sqlite":
            self._server = ScratchDatabase(request.getfixturevalue(sink))
            options["url"] = self._server.url
        self.spec["sink"][0] |= options

    def query(self, name: str, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.folder / f"{name}.db", timeout=60)) as db, db:
            db.execute("PRAGMA synchronous = OFF")
            return db.execute(statement).fetchall()

    def add_rows(self, name: str, *ids: int, table: str = "orders") -> None:
        self.query(name, f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, note TEXT)")
        self.query(name, f"INSERT INTO {table} (id, note) VALUES " + ", ".join(f"({key}, '{name}')" for key in ids))

    def write_list(self, *names: str, **others: str) -> None:
        entries = {name: name for name in names} | others
        lines = [json.dumps({"id": name, "db": db}) + "\n" for name, db in entries.items()]
        (self.folder / "list.jsonl").write_text("".join(lines))

    def read_copy(self, table: str = "orders") -> str:
        """Return the target and the id of each row, such as "a1 a2 b1"."""
        statement = f"SELECT _target, id FROM {table}"
        if "path" in self.spec["sink"][0]:
            lines = [line for file in self.folder.glob("out/*/[!_.]*.jsonl") for line in file.read_text().splitlines()]
            rows = [(row["_target"], row["id"]) for row in map(json.loads, lines)]
        elif self._server:
            rows = [(row["_target"], row["id"]) for row in self._server.fetch_rows(statement)]
        elif (file := self.folder / "out.duckdb").exists():
            rows = query_file(file, statement)
        else:
            rows = self.query("out", statement)
        return " ".join(f"{name}{key}" for name, key in sorted(rows))

    def delete_copied_row(self, key: int) -> None:
        assert self._server is not None
        self._server.run(f"DELETE FROM orders WHERE id = {key}")

    async def plan(self, **fields: Any) -> Job:
        """Plan a new run, and return the job of its only shard."""
        self._runs += 1
        spec = msgspec.convert(self.spec, TaskSpec)
        job = Job(
            key=JobKey("task", f"run{self._runs}", "plan"),
            tenant="default",
            spec=msgspec.json.encode(spec),
            token=(1, "node", 1),
            mode=spec.mode,
            replaces=spec.mode == "full",
            past=TaskPast((1,), ""),
            load_ms=self._runs,
            checkpoint_key="key",
        )
        job = replace(job, **fields)
        (plan,) = (await self.run_job(job)).plans
        return replace(job, key=replace(job.key, kind="shard", shard=plan.key), plan=plan)

    async def run_job(self, job: Job) -> WireReport:
        reports = list[JobReport]()
        await JobRun(JobPlugins(job, self.host), self.host, reports.append).run(handle_job)
        assert reports[-1].state != "failed", (reports[-1].error, self.bench.logs)
        return pack_report(reports[-1])

    async def run(self, *failing: str, **fields: Any) -> TargetTotals:
        targets = (await self.run_job(await self.plan(**fields))).counts.targets
        assert targets is not None
        assert tuple(name for name, *_ in targets.errors) == failing, (targets.errors, self.bench.logs)
        return targets


@pytest.fixture
async def shops(tmp_path: Path) -> AsyncIterator[Shops]:
    shops = Shops(tmp_path)
    shops.add_rows("a", 1, 8)
    shops.add_rows("b", 1)
    shops.write_list("a", "b")
    yield shops
    await shops.web.close()
    for item in [*(shops.host.shared or {}).values()]:
        if hasattr(item, "close"):
            await item.close()
