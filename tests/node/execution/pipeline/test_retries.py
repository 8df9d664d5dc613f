"""A source can ask for a retry from a later position."""

import pytest

from collect_node.plugin import Retryable
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import StoreFactory
from tests.node.execution.samples import CountSource


@pytest.mark.parametrize(("error", "kept"), [("retryable", 6), ("permanent", 6), ("bug", None)])
async def test_an_error_that_the_source_raises_keeps_what_was_read(
    bench: JobHarness, store: StoreFactory, error: str, kept: int | None
) -> None:
    sink, stored = store()
    report = await bench.run(job({"total": 9, "size": 3, "fail_at": 6, "error": error}, sink))
    assert (report.state, report.position, report.counts.written) == ("failed", kept, kept or 0)
    assert report.error.startswith("source count: ")
    assert stored.commits == ([(None, 6)] if kept else [])


async def test_a_failed_acknowledgement_names_the_source(
    bench: JobHarness, store: StoreFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise Retryable("down")

    monkeypatch.setattr(CountSource, "acknowledge", fail)
    report = await bench.run(job({"total": 3}, store()[0]))
    assert report.error == "source count: down"
