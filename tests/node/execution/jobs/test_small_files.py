"""Small tables that the job which plans their run writes into files. DuckDB is the judge."""

import contextlib
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import duckdb
import pytest

from collect_node.plugin import Retryable
from node.core.protocol.jobs import JobKey, JobReport, TaskPast
from node.core.protocol.wire import WireReport, pack_report
from node.execution.host.loop import TimeSlice
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.jobs.job import JobRun
from node.job_catalog import handle_job
from plugins.catalog.registry import Registry
from plugins.files.writing.sink import FileSink
from tests.node.execution.conftest import job

pytestmark = pytest.mark.costly

TABLES = [f"t{number}" for number in range(5)]


def fill_tables(folder: Path, value: int) -> None:
    with contextlib.closing(sqlite3.connect(folder / "input.db")) as db:
        for name in TABLES:
            db.executescript(f"DROP TABLE IF EXISTS {name}; CREATE TABLE {name} AS SELECT {value} AS id")


async def plan_run(folder: Path, plugin: str, run: str, log: Callable[..., None] = lambda *_, **__: None) -> WireReport:
    host = PluginHost(
        registry=Registry.from_entry_points(),
        roots=FolderRoots({"default": folder}),
        secrets=Secrets(None),
        metrics=PluginCounters().get_metrics,
        log=log,
        turn=TimeSlice(time.monotonic),
    )
    plan = job(
        {"plugin": "sql", "path": "input.db", "schema": "main"},
        {"plugin": plugin, "path": "lake/{stream}"},
        key=JobKey("task", run, "plan", ""),
        past=TaskPast((1,), "task"),
        replaces=True,
        checkpoint_key="key",
    )
    reports: list[JobReport] = []
    await JobRun(JobPlugins(plan, host), host, reports.append).run(handle_job)
    return pack_report(reports[-1])


def read_copies(folder: Path, plugin: str) -> list[int]:
    return [value for (value,) in duckdb.execute(f"SELECT id FROM '{folder}/lake/*/*.{plugin}'").fetchall()]


@pytest.mark.parametrize(
    ("plugin", "step"), [("parquet", "rows"), ("parquet", "plan"), ("parquet", "publish"), ("csv", "")]
)
async def test_a_job_that_ends_before_a_step_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, plugin: str, step: str
) -> None:
    """A plan says that a stream is copied only if its rows are published, and other plans do not resume them."""
    commit = FileSink.commit

    async def fail(sink: FileSink[Any], *arguments: Any) -> None:
        if step != "plan" or arguments[1].position != "end":
            raise Retryable("the disk is gone", code="unreachable")
        await commit(sink, *arguments)

    fill_tables(tmp_path, 1)
    assert (await plan_run(tmp_path, plugin, "1-run")).state == "planned"
    fill_tables(tmp_path, 2)
    errors = []
    with monkeypatch.context() as patch:
        if step:
            patch.setattr(FileSink, "publish" if step == "publish" else "commit", fail)
        await plan_run(tmp_path, plugin, "2-run", lambda _, **fields: errors.append(fields.get("error")))
    assert errors.count("unreachable") == (len(TABLES) if step else 0)
    assert read_copies(tmp_path, plugin) == [1 if step else 2] * len(TABLES)

    fill_tables(tmp_path, 3)
    report = await plan_run(tmp_path, plugin, "2-run")
    assert [stream.copied is None for stream in report.stream_plans] == [step == "plan"] * len(TABLES)
    assert read_copies(tmp_path, plugin) == [{"rows": 3, "plan": 1}.get(step, 2)] * len(TABLES)
    await plan_run(tmp_path, plugin, "3-run")
    assert read_copies(tmp_path, plugin) == [3] * len(TABLES)
    assert len([*tmp_path.rglob(f"*.{plugin}*")]) == len(TABLES)  # noqa: ASYNC240 -- a few files
