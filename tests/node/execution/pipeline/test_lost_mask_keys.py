"""A change of a mask key is noticed even if the mesh has lost the reports of the job that wrote the earlier rows."""

from pathlib import Path
from typing import Any

import duckdb
import pytest

from node.core.protocol.jobs import JobKey, TaskPast
from plugins.changes.stops import MASK_KEY_CODE
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import StoreFactory, store_unreported_commit
from tests.node.execution.pipeline.mask_keys import (
    COPY,
    HASH,
    PAST,
    create_file_task,
    hash_emails,
    run_with_key,
    select_emails,
)
from tests.node.execution.pipeline.real_jobs import RealTask, use_fields
from tests.plugins.databases import ScratchDatabase


@pytest.mark.costly
async def test_a_run_without_a_plan_continues_only_with_its_key(tmp_path: Path) -> None:
    task = create_file_task(tmp_path, COPY)
    [plan] = (await task.run_job("plan")).plans
    fields = {"plan": plan, "past": PAST, "replaces": True, "attempt": 2}
    assert (await run_with_key(task, "first", "solo", dead_budget=0, **fields)).position is not None
    assert (await run_with_key(task, "second", "solo", **fields)).code == MASK_KEY_CODE
    assert (await run_with_key(task, "first", "solo", **fields)).state == "done"
    assert select_emails(tmp_path) == hash_emails("first", "abc")


@pytest.mark.costly
async def test_the_upserts_of_an_abandoned_run_bind_the_next_one(tmp_path: Path) -> None:
    task = create_file_task(tmp_path, COPY | {"mode": "upsert", "key": ["id"]})
    for run, key, code in (("1", "first", "dead-letters"), ("2", "second", MASK_KEY_CODE)):
        planned = await run_with_key(task, key, "plan", run=run, past=PAST)
        fields = {"plan": planned.plans[0], "names": planned.counts.names, "dead_budget": 0}
        assert (await run_with_key(task, key, "shard", run=run, **fields)).code == code
        assert select_emails(tmp_path) == hash_emails("first", "ab")


async def test_a_sink_without_identity_continues_with_a_warning(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    store_unreported_commit(stored, 3)
    bench.environment["COLLECT_SECRET_MASK"] = "second"
    spec = {"transform": [use_fields(**HASH | {"mask": {"n": "hash"}})]}
    report = await bench.run(job({"total": 3}, sink, kind="solo", spec=spec, key=JobKey("t", "run", "solo", "part-0")))
    assert "the value of the mask_key MASK in its first rows is unknown" in str(report.counts.warnings)


@pytest.fixture
def source(postgresql_logical: str) -> ScratchDatabase:
    source = ScratchDatabase(postgresql_logical)
    source.run("CREATE TABLE people (id int PRIMARY KEY, email text)", "INSERT INTO people VALUES (1, 'a')")
    return source


def create_change_task(folder: Path, source: ScratchDatabase, sink: dict[str, Any]) -> RealTask:
    options = {"plugin": "postgresql-changes", "url": source.url, "idle_timeout": 0.05, "temporary_slot": True}
    return RealTask(folder, mode="incremental", source=options, transform=[use_fields(**HASH)], sink=[sink])


@pytest.mark.slow
@pytest.mark.parametrize("created_ms", [1, 2], ids=["same task", "later task"])
async def test_a_change_stream_finds_its_key_in_the_sink(
    tmp_path: Path, source: ScratchDatabase, created_ms: int
) -> None:
    task = create_change_task(tmp_path, source, COPY | {"table": "{stream}", "on_delete": "keep"})
    assert (await run_with_key(task, "first", "solo", run="1", mode="incremental", past=PAST)).error == ""
    source.run("DELETE FROM people", "INSERT INTO people VALUES (2, 'b')")
    past = TaskPast(created_ms=(created_ms,), request="second", accept_sink=True)
    report = await run_with_key(task, "second", "solo", run="2", mode="incremental", past=past)
    assert report.code == MASK_KEY_CODE, select_emails(tmp_path)
    assert (await run_with_key(task, "first", "solo", run="3", mode="incremental", past=past)).error == ""
    assert select_emails(tmp_path) == hash_emails("first", "ab")


@pytest.mark.slow
async def test_a_history_that_starts_over_with_another_key_warns(tmp_path: Path, source: ScratchDatabase) -> None:
    task = create_change_task(tmp_path, source, {"plugin": "jsonl", "path": "history"})
    for generation, (key, warns) in enumerate((("first", False), ("second", True), ("second", False))):
        fields = {"run": str(generation), "generation": generation, "mode": "incremental", "past": PAST}
        report = await run_with_key(task, key, "solo", **fields)
        assert report.error == ""
        assert ("the mask_key MASK has changed" in str(report.counts.warnings)) == warns
    stored = duckdb.execute(f"SELECT email FROM '{tmp_path}/history/*/changes-*.jsonl' WHERE id = 1").fetchall()
    assert {*stored} == {*hash_emails("first", "a"), *hash_emails("second", "a")}
