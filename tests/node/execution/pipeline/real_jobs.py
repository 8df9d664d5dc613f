"""Runs shards with the real plugins in this process, and has a transform about which the node knows nothing."""

import contextlib
import sqlite3
import threading
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from collect_node.plugin import Batch, PluginOptions, Record, RecordError, Schema, Transform, Type
from collect_node.schema.spec import TaskSpec
from node.base.calls import Ask
from node.core.protocol.jobs import JobKey, JobReport
from node.core.protocol.wire import WireJob, WireReport, pack_report, unpack_job
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import Cadence, PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry

FUNCTIONS: dict[str, Callable[[Record], list[Record]]] = {
    "rebuild": lambda row: [{"id": row["id"], "twice": row["n"] * 2}] if row["n"] >= 5 else [],
    "rename": lambda row: [{"number": row["id"], "n": row["n"]}],
    "shift": lambda row: [{"id": row["id"] + 1, "n": row["n"]}],
    "explode": lambda row: [{"id": row["id"], "part": part} for part in range(row["n"] % 4)],
    "where_am_i": lambda row: [row | {"thread": threading.current_thread().name}],
    "forge": lambda row: [{"id": row["id"], "n": row["n"], "_change": "delete"}],
}


class OpaqueTransform(Transform):
    """Calls one of the `FUNCTIONS` on each record. It claims to keep the key, and tells nothing else."""

    class Options(PluginOptions, kw_only=True):
        function: str

    typed = True

    @staticmethod
    def trace_key(_options: Any, _stream: str, field: str, _type: Type, /) -> str:
        return field

    def apply(self, batch: Batch) -> Batch:
        records = []
        for record in batch.records:
            try:
                records += FUNCTIONS[self.options.function](record)
            except (KeyError, TypeError) as error:
                raise RecordError(record, repr(error)) from None
        return msgspec.structs.replace(batch, records=records, schema=Schema())


def query_sqlite(file: Path, query: str) -> list[tuple[Any, ...]]:
    with contextlib.closing(sqlite3.connect(file, isolation_level=None)) as db:
        return db.execute(query).fetchall()


def use_function(name: str) -> dict[str, str]:
    return {"plugin": "opaque", "function": name}


def use_fields(**options: Any) -> dict[str, Any]:
    return {"plugin": "fields", **options}


class RealTask:
    """A task with one shard. `folder` is the root of its files."""

    def __init__(self, folder: Path, *, cadence: Cadence | None = None, ask: Ask | None = None, **spec: Any) -> None:
        registry = Registry.from_entry_points()
        registry.add("transform", "opaque", OpaqueTransform)
        self._spec = msgspec.json.encode(msgspec.convert(spec, TaskSpec))
        self._name = uuid.uuid5(uuid.NAMESPACE_URL, f"{folder} {spec.get('name')}").hex
        self.environment = {"COLLECT_SECRET_MASK": "key"}
        self._host = PluginHost(
            registry=registry,
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(None, self.environment),
            metrics=PluginCounters().get_metrics,
            log=lambda *_, **__: None,
            cadence=cadence or Cadence(),
            ask=ask,
        )

    async def run_shard(self, **fields: Any) -> WireReport:
        """Continue the shard where its sink is, until the source has no more."""
        return await self.run_job("shard", mode="incremental", **fields)

    async def run_solo(self) -> WireReport:
        """Collect and publish a full run."""
        planned = await self.run_job("plan", replaces=True)
        [plan] = planned.plans
        return await self.run_job("solo", replaces=True, plan=plan, schema=planned.schema)

    def build_plugins(self, kind: Any, *, run: str = "run", **fields: Any) -> JobPlugins:
        key = JobKey(self._name, run, kind, "0")
        job = unpack_job(WireJob(key=key, tenant="default", spec=self._spec, token=(1, "node", 1), **fields))
        return JobPlugins(job, self._host)

    async def run_job(self, kind: Any, **fields: Any) -> WireReport:
        reports: list[JobReport] = []
        await JobRun(self.build_plugins(kind, **fields), self._host, reports.append).run(handle_job)
        return msgspec.structs.replace(
            pack_report(reports[-1]), letters=tuple(letter for report in reports for letter in report.letters)
        )
