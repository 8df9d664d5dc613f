"""A node died after a commit and before its report: the next executor finds and reports the committed records."""

import pytest

from collect_node.plugin import Since
from tests.node.execution.conftest import JobHarness, job
from tests.node.execution.pipeline.commits import SHARD_KEY, StoreFactory, store_unreported_commit
from tests.node.execution.samples import CountSource


@pytest.mark.parametrize("heard", [None, 3])
@pytest.mark.parametrize("committed", [5, 6, 9])
async def test_the_highest_value_and_dead_letters_of_unreported_commits_are_reported(
    bench: JobHarness, store: StoreFactory, heard: int | None, committed: int
) -> None:
    """`committed` 5 is the end of no batch."""
    sink, stored = store()
    store_unreported_commit(stored, committed, 5)
    source = {"total": 9, "size": 3, "bad": [5]}
    report = await bench.run(job(source, sink, resume=heard, since=Since("n", 0, False)))
    assert (report.state, report.position, report.max_cursor) == ("done", 9, 9)
    assert [letter.record for letter in report.letters] == ["bad 5 "]
    assert stored.records[SHARD_KEY] == [1, 2, 3, 4, 6, 7, 8, 9]
    assert CountSource.opened[0] == heard
    assert (report.initial_records or 0) + report.counts.written == 8


@pytest.mark.parametrize("heard", [None, 3])
@pytest.mark.parametrize("committed", [6, 9])
async def test_records_that_the_sink_had_refused_are_reported(
    bench: JobHarness, store: StoreFactory, heard: int | None, committed: int
) -> None:
    sink, stored = store()
    sink["refuse"] = [2, 5, 8]
    store_unreported_commit(stored, committed, *sink["refuse"])
    report = await bench.run(job({"total": 9, "size": 3}, sink, resume=heard))
    assert (report.state, report.position) == ("done", 9)
    refused = [2, 5, 8] if heard is None else [5, 8]
    assert [letter.record for letter in report.letters] == [{"n": n} for n in refused]
    assert (report.counts.dead, report.counts.read) == (len(refused), 9 if heard is None else 6)
    assert stored.all_records() == [1, 3, 4, 6, 7, 9]


async def test_records_that_the_sink_had_refused_keep_their_ids(bench: JobHarness, store: StoreFactory) -> None:
    """The steward may have got the report after all."""
    sink, stored = store()
    sink["refuse"] = [5]
    first = await bench.run(job({"total": 9, "size": 3}, sink))
    again = await bench.run(job({"total": 9, "size": 3}, sink))
    assert len(first.letters) == 1
    assert first.letters == again.letters
    assert stored.all_records() == [1, 2, 3, 4, 6, 7, 8, 9]


async def test_refused_records_of_a_sink_that_is_ahead_are_reported(bench: JobHarness, store: StoreFactory) -> None:
    ahead, stored = store()
    behind, other = store()
    ahead["refuse"] = [2, 8]
    store_unreported_commit(stored, 6, 2)
    report = await bench.run(job({"total": 9, "size": 3}, ahead, behind))
    assert [letter.record for letter in report.letters] == [{"n": 2}, {"n": 8}]
    assert stored.all_records() == [1, 3, 4, 5, 6, 7, 9]
    assert other.all_records() == list(range(1, 10))


async def test_records_that_the_sink_had_refused_count_for_the_limit(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    sink["refuse"] = [2, 5]
    store_unreported_commit(stored, 6, 2, 5)
    report = await bench.run(job({"total": 9, "size": 3}, sink, dead_budget=1))
    assert (report.state, report.code) == ("failed", "dead-letters")


@pytest.mark.parametrize(("committed", "kept", "high"), [(9, 7, 7), (6, 2, 9), (5, 2, 9), (9, None, 9)])
async def test_the_highest_value_comes_from_committed_records_not_from_the_source_today(
    bench: JobHarness, store: StoreFactory, committed: int, kept: int | None, high: int
) -> None:
    """A row that has got a higher value since, or is new, is not in the sink: the cursor must not pass it over."""
    sink, stored = store()
    store_unreported_commit(stored, committed)
    stored.highs[SHARD_KEY] = kept
    report = await bench.run(job({"total": 9, "size": 3}, sink, since=Since("n", 0, False)))
    assert (report.state, report.position, report.max_cursor) == ("done", 9, high)
    assert stored.all_records() == list(range(1, 10))


async def test_reported_commits_are_not_read_again(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    store_unreported_commit(stored, 6)
    report = await bench.run(job({"total": 9, "size": 3}, sink, resume=6))
    assert CountSource.opened == [6]
    assert report.counts.read == 3


async def test_a_sink_that_has_nothing_is_filled_from_the_start(bench: JobHarness, store: StoreFactory) -> None:
    sink, stored = store()
    await bench.run(job({"total": 9, "size": 3}, sink, resume=6))
    assert stored.all_records() == list(range(1, 10))


@pytest.mark.parametrize(("field", "known", "state"), [("n", None, "done"), ("m", None, "failed"), ("m", 5, "done")])
async def test_an_incremental_run_without_a_cursor_value_is_not_published(
    bench: JobHarness, store: StoreFactory, field: str, known: int | None, state: str
) -> None:
    """The next run would collect it all again. `known`: the highest value of what an attempt before has committed."""
    sink, stored = store()
    report = await bench.run(job({"total": 5}, sink, kind="solo", since=Since(field), max_cursor=known))
    assert (report.state, len(stored.published)) == (state, int(state == "done"))
    assert report.retryable == (state == "done")
    assert ("'m'" in report.error) == (state == "failed")
