"""The cursor of an incremental task is the highest value that the sinks hold."""

from typing import Any

import pytest

from collect_node.plugin import Since
from node.execution.host.plugin_host import Cadence
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import COMMIT_EVERY_BATCH, StoreFactory


async def test_the_cursor_comes_from_committed_batches_only(bench: JobHarness, store: StoreFactory) -> None:
    sink, _ = store()
    bench.cadence = Cadence(commit_bytes=60)
    source = {"total": 20, "size": 3, "fail_at": 9, "error": "bug"}
    report = await bench.run(job(source, sink, mode="incremental", since=Since("n")))
    assert (report.position, report.max_cursor) == (6, 6)


@pytest.mark.parametrize("commits", [2, 4])
async def test_a_continued_shard_knows_the_highest_value_of_unreported_commits(
    bench: JobHarness, store: StoreFactory, commits: int
) -> None:
    """Else the cursor stays below rows that are in the sink, and the next run brings them again."""
    sink, stored = store()
    bench.cadence = COMMIT_EVERY_BATCH

    def crash(at: str, _value: Any) -> None:
        if at == "committed" and len(stored.commits) == commits:
            raise RuntimeError("crash")

    stored.before = crash
    shard_job = job({"total": 12, "size": 3}, sink, mode="incremental", since=Since("n"))
    assert (await bench.run(shard_job)).state == "failed"
    assert stored.commits[-1][1] == 3 * commits
    report = await bench.run(shard_job)
    assert (report.state, report.max_cursor) == ("done", 12)
    stored.before = lambda _step, _value: None
    report = await bench.run(shard_job)
    assert (report.state, report.max_cursor) == ("done", 12)
