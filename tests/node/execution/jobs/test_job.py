"""What holds for a job of any kind."""

import gc
from collections.abc import Callable
from typing import Any

from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.execution.pipeline.pipeline import Pipeline
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.samples import MemoryStore


async def test_a_job_of_an_unknown_kind_asks_for_an_upgrade(bench: JobHarness) -> None:
    report = await bench.run(job({}, {"plugin": "memory", "store": "unused"}, kind="of-a-later-version"))
    assert (report.state, report.code, report.retryable) == ("failed", "kind", False)
    assert "upgrade collect-node" in report.error


async def test_a_job_and_its_pipeline_are_freed_without_the_garbage_collector(
    bench: JobHarness, store: Callable[[], tuple[dict[str, Any], MemoryStore]]
) -> None:
    """Workers collect garbage rarely, so objects that refer to each other stay in memory for long."""
    host = bench.make_host()
    bench.make_host = lambda: host  # type: ignore[method-assign]
    await bench.run(job({}, store()[0], kind="solo"))  # it fills the caches
    gc.collect()

    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        assert (await bench.run(job({}, store()[0], kind="solo"))).state == "done"
        gc.collect()
        assert not [each for each in gc.garbage if isinstance(each, JobRun | JobPlugins | Pipeline)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
