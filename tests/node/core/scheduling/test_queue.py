"""The order of waiting work: priorities, tenants and turns. Also retry delays and rate shares."""

import random
from collections import Counter

import pytest

from collect_node.schema.spec import Limits, Retry
from node.core.scheduling.queue import Backlog
from node.core.scheduling.timing import compute_concurrency, compute_rate_share, compute_retry_delay
from tests.node.core.harness import CoreHarness, make_spec


class FakeWorkItem:
    held_until_ms = 0
    start_by = float("inf")
    admission_limits = None
    pending_count = 1
    recurring = False
    is_yielding = False

    def __init__(self, tenant: str, priority: int = 5, units: int = 1, *, short: bool = False) -> None:
        self.tenant, self.priority, self.units, self.is_short = tenant, priority, units, short
        self.queued = self.is_urgent = self.is_unplaceable = False
        self.leased_count = 0


def drain_backlog(backlog: Backlog, max_units: int = 10_000) -> list[FakeWorkItem]:
    """One unit at a time, until nothing is left."""
    served: list[FakeWorkItem] = []
    while len(served) < max_units and (item := backlog.peek_next_item()) is not None:
        assert isinstance(item, FakeWorkItem)
        served.append(item)
        item.units -= 1
        item.leased_count += 1
        backlog.charge_tenant(item, 1)
        if item.units == 0:
            backlog.remove(item)
    return served


def test_higher_priorities_run_first_then_older_tasks() -> None:
    backlog = Backlog()
    items = [FakeWorkItem("t", priority) for priority in (5, 0, 9, 5, 7)]
    for item in items:
        backlog.push(item)
    assert [items.index(item) for item in drain_backlog(backlog)] == [2, 4, 0, 3, 1]
    assert backlog.peek_next_item() is None


def test_tenants_share_evenly() -> None:
    backlog = Backlog()
    for _ in range(1000):
        backlog.push(FakeWorkItem("many"))
    for _ in range(3):
        backlog.push(FakeWorkItem("few", units=50))
    count = Counter(item.tenant for item in drain_backlog(backlog, 200))
    assert abs(count["many"] - count["few"]) <= 1


def test_weights_decide_the_shares_and_change_on_a_live_backlog() -> None:
    backlog = Backlog()
    backlog.push(FakeWorkItem("a", units=5000))
    backlog.push(FakeWorkItem("b", units=5000))
    for heavy in "ab":
        backlog.weights = {heavy: 3}
        assert abs(Counter(item.tenant for item in drain_backlog(backlog, 400))[heavy] - 300) <= 2


def test_no_priority_keeps_another_tenant_waiting() -> None:
    backlog, modest = Backlog(), FakeWorkItem("modest", 0)
    backlog.push(FakeWorkItem("hostile", 9, units=500_000))
    drain_backlog(backlog, 100)
    backlog.push(modest)
    assert backlog.peek_next_item() is modest


def test_a_tenant_at_its_limit_only_publishes_until_a_job_ends() -> None:
    backlog = Backlog()
    limited, free, result = FakeWorkItem("a", units=10), FakeWorkItem("b", units=10), FakeWorkItem("a", short=True)
    limited.leased_count, result.is_urgent = 1, True
    backlog.set_limits({"a": 3}, [limited])
    backlog.push(limited)
    backlog.push(free)
    assert Counter(drain_backlog(backlog)) == {limited: 2, free: 10}
    limited.leased_count -= 1
    assert drain_backlog(backlog) == [limited]
    backlog.push(result)
    assert drain_backlog(backlog) == [result]


def test_an_idle_tenant_accumulates_no_credit() -> None:
    backlog = Backlog()
    backlog.push(FakeWorkItem("busy", units=500))
    drain_backlog(backlog, 300)
    backlog.push(FakeWorkItem("late", units=500))
    count = Counter(item.tenant for item in drain_backlog(backlog, 100))
    assert abs(count["busy"] - count["late"]) <= 1


def test_an_item_is_queued_once() -> None:
    backlog = Backlog()
    item = FakeWorkItem("t", units=2)
    backlog.push(item)
    backlog.push(item)
    assert len(drain_backlog(backlog)) == 2
    assert not item.queued


def test_a_changed_priority_counts_at_the_next_turn() -> None:
    backlog = Backlog()
    first, second = FakeWorkItem("t"), FakeWorkItem("t")
    for item in (first, second):
        backlog.push(item)
    first.priority = 2
    assert drain_backlog(backlog) == [second, first]
    for item in (first, second):
        item.units = 1
        backlog.push(item)
    backlog.remove(first)
    first.priority = 9
    backlog.push(first)
    assert drain_backlog(backlog) == [first, second]


def test_a_task_with_a_raised_priority_overtakes_the_priorities_between() -> None:
    backlog = Backlog()
    low, middle = FakeWorkItem("t", 1), FakeWorkItem("t", 5)
    backlog.push(low)
    low.priority = 9
    assert backlog.peek_next_item() is low
    backlog.push(middle)
    assert drain_backlog(backlog) == [low, middle]


def test_a_parked_item_returns_to_the_queue() -> None:
    backlog = Backlog()
    first, second = FakeWorkItem("t"), FakeWorkItem("t")
    backlog.push(first)
    backlog.push(second)
    assert backlog.peek_next_item() is first
    backlog.park_item(first)
    backlog.push(first)
    assert drain_backlog(backlog) == [second]
    backlog.unpark_items()
    backlog.unpark_items()
    assert drain_backlog(backlog) == [first]


def test_unplaceable_items_return_in_turns_and_others_at_once() -> None:
    backlog = Backlog()
    *unplaceable, removed, other = items = [FakeWorkItem("t") for _ in range(5)]
    for item in items:
        backlog.push(item)
        backlog.park_item(item, is_unplaceable=item is not other)
    backlog.remove(removed)
    backlog.unpark_items(max_unplaceable=2)
    assert drain_backlog(backlog) == [other, *unplaceable[:2]]
    assert backlog.parked_count == 1
    backlog.unpark_items()
    assert drain_backlog(backlog) == unplaceable[2:]


def test_a_removed_item_leaves_every_part_of_the_queue() -> None:
    backlog = Backlog()
    queued, parked = FakeWorkItem("t"), FakeWorkItem("t")
    backlog.push(parked)
    backlog.peek_next_item()
    backlog.park_item(parked)
    backlog.push(queued)
    backlog.remove(parked)
    backlog.remove(queued)
    backlog.remove(queued)
    backlog.unpark_items()
    assert backlog.peek_next_item() is None
    assert (queued.queued, parked.queued) == (False, False)


def compute_delays(strategy: str, **fields: float) -> list[float]:
    retry = Retry(strategy=strategy, delay=2.0, max_delay=20.0, **fields)  # type: ignore[arg-type]
    return [compute_retry_delay(retry, attempt, random.Random(attempt)) for attempt in range(1, 7)]


def test_retry_delays_follow_their_strategy() -> None:
    assert compute_delays("fixed") == [2.0] * 6
    assert compute_delays("linear") == [2.0, 4.0, 6.0, 8.0, 10.0, 12.0]
    for attempt, delay in enumerate(compute_delays("exponential"), 1):
        whole = 2.0 * 2 ** (attempt - 1)
        assert min(whole / 2, 20.0) <= delay <= min(whole, 20.0)


def test_a_source_may_ask_for_a_longer_delay_than_the_policy() -> None:
    rng = random.Random(1)
    retry = Retry(strategy="fixed", delay=2.0, max_delay=20.0)
    assert compute_retry_delay(retry, 1, rng, after=60.0) == 60.0
    assert compute_retry_delay(retry, 1, rng, after=0.5) == 2.0
    assert compute_retry_delay(retry, 1, rng, after=0.5, exact=True) == 0.5
    assert compute_retry_delay(retry, 1, rng, exact=True) == 2.0
    assert compute_retry_delay(Retry(), 5000, rng) <= 300.0


def test_concurrent_shards_share_the_rate() -> None:
    for shards in (1, 3, 100):
        for limits in (
            Limits(rate=10.0),
            Limits(rate=10.0, concurrency=4),
            Limits(rate=10.0, concurrency=200),
        ):
            share = compute_rate_share(limits, shards)
            assert share is not None
            assert share * min(shards, compute_concurrency(limits, shards)) <= 10.0 + 1e-9
    assert compute_rate_share(Limits(), 5) is None
    assert compute_concurrency(Limits(), 5) == 5


def test_an_item_without_credit_of_its_kind_keeps_its_place_and_blocks_no_other_kind() -> None:
    backlog = Backlog()
    small, long, low = FakeWorkItem("t", short=True), FakeWorkItem("t"), FakeWorkItem("t", 3, short=True)
    for item in (small, long, low):
        backlog.push(item)
    assert backlog.peek_next_item(short=False) is long
    assert backlog.peek_next_item(long=False) is small
    assert backlog.peek_next_item(short=False, long=False) is None
    backlog.remove(long)
    assert backlog.peek_next_item(short=False) is None
    assert drain_backlog(backlog) == [small, low]


def test_an_item_whose_kind_changed_is_moved() -> None:
    backlog = Backlog()
    item = FakeWorkItem("t", short=True)
    backlog.push(item)
    item.is_short = False
    assert backlog.peek_next_item(short=False) is None  # it still waits among the small ones
    assert backlog.peek_next_item() is item
    assert backlog.peek_next_item(short=False) is item
    backlog.remove(item)
    assert backlog.peek_next_item() is None
    assert not item.queued


def test_a_publish_goes_before_many_small_tasks() -> None:
    backlog = Backlog()
    small, done = FakeWorkItem("t", units=1000, short=True), FakeWorkItem("t", short=True)
    done.is_urgent = True
    backlog.push(small)
    backlog.push(done)
    assert backlog.peek_next_item() is done


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_tenant_whose_jobs_never_end_does_not_keep_others_out(plugin: str) -> None:
    harness = CoreHarness(concurrency=2)
    harness.set_members()
    harness.submit(*[make_spec(plugin)] * 5, tenant="greedy")
    full = len(harness.jobs)
    assert full < 5
    harness.submit(*[make_spec(plugin)] * 5, tenant="late")
    harness.advance(120, pace=1)
    assert Counter(job.tenant for job in harness.jobs.values()) == {"greedy": full, "late": 1}
