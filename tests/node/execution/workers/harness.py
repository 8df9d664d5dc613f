"""Drives a runner of jobs, and records what it reports."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from node.core.protocol.jobs import BundleReport, Job, JobKey, JobReport
from node.core.protocol.wire import WireReport, pack_report
from node.execution.host.plugin_host import Cadence
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.runner import Runner
from plugins.shared.network.net import NetworkRules
from tests.node.execution.samples import registry
from tests.support.waiting import HANG_TIMEOUT

SLOW = {"plugin": "heavy", "total": 10_000, "size": 10, "pause": 0.01}
FILE = {"plugin": "file", "path": "out.json"}


class RunnerHarness:
    """A runner and what it reported; `wait_for_end` waits for the last report of a job."""

    def __init__(self, folder: Path, workers: int = 2) -> None:
        self.folder = folder
        self.reports: list[WireReport] = []
        self.logs: list[tuple[str, dict[str, Any]]] = []
        self.news = asyncio.Event()
        self.runner = Runner(
            registry=registry(),
            roots=FolderRoots({"default": folder}),
            secrets=Secrets(folder),
            network=NetworkRules(allow=["127.0.0.0/8"]),
            on_report=self.on_report,
            log=lambda event, **fields: self.logs.append((event, fields)),
            workers=workers,
            worker_registry="tests.node.execution.samples:registry",
            cadence=Cadence(commit_seconds=0.1, report_seconds=0.05),
        )

    def on_report(self, report: JobReport | BundleReport) -> None:
        assert isinstance(report, JobReport)
        self.reports.append(pack_report(report))
        self.news.set()

    async def until(self, met: Callable[[], Any]) -> Any:
        async with asyncio.timeout(HANG_TIMEOUT):
            while not (result := met()):
                self.news.clear()
                await self.news.wait()
        return result

    async def wait_for_end(self, key: JobKey) -> WireReport:
        report: WireReport = await self.until(
            lambda: next((r for r in self.reports if r.key == key and r.state != "progress"), None)
        )
        return report

    def read_written(self) -> list[int]:
        records: list[int] = json.loads((self.folder / "out.json").read_text())[1]
        return records


def rename_job(job_: Job, task: str, **fields: Any) -> Job:
    from msgspec.structs import replace

    return replace(job_, key=replace(job_.key, task=task), **fields)
