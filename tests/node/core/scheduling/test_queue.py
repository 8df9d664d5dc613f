"""The order of waiting work: priorities, tenants and turns. Also retry delays and rate shares."""

import random
from collections import Counter

import pytest

from collect_node.schema.spec import Limits, Retry
from node.core.scheduling.queue import Backlog
from node.core.scheduling.timing import concurrent, rate_share, retry_delay
from tests.node.core.harness import Desk, spec


class Thing:
    start_by = float("inf")

    def __init__(self, tenant: str, priority: int = 5, units: int = 1, *, short: bool = False) -> None:
        self.tenant, self.priority, self.units, self.short = tenant, priority, units, short
        self.queued = self.first = False
        self.jobs = 0


def serve(backlog: Backlog, most: int = 10_000) -> list[Thing]:
    """One unit at a time, until nothing is left."""
    served: list[Thing] = []
    while len(served) < most and (item := backlog.next()) is not None:
        assert isinstance(item, Thing)
        served.append(item)
        item.units -= 1
        item.jobs += 1
        backlog.charge(item, 1)
        if item.units == 0:
            backlog.done(item)
    return served


def test_higher_priorities_run_first_then_older_tasks() -> None:
    backlog = Backlog()
    things = [Thing("t", priority) for priority in (5, 0, 9, 5, 7)]
    for thing in things:
        backlog.push(thing)
    assert [things.index(thing) for thing in serve(backlog)] == [2, 4, 0, 3, 1]
    assert backlog.next() is None


def test_tenants_share_evenly() -> None:
    backlog = Backlog()
    for _ in range(1000):
        backlog.push(Thing("many"))
    for _ in range(3):
        backlog.push(Thing("few", units=50))
    count = Counter(thing.tenant for thing in serve(backlog, 200))
    assert abs(count["many"] - count["few"]) <= 1


def test_weights_decide_the_shares_and_change_on_a_live_backlog() -> None:
    backlog = Backlog()
    backlog.push(Thing("a", units=5000))
    backlog.push(Thing("b", units=5000))
    for heavy in "ab":
        backlog.weights = {heavy: 3}
        assert abs(Counter(thing.tenant for thing in serve(backlog, 400))[heavy] - 300) <= 2


def test_no_priority_keeps_another_tenant_waiting() -> None:
    backlog, modest = Backlog(), Thing("modest", 0)
    backlog.push(Thing("hostile", 9, units=500_000))
    serve(backlog, 100)
    backlog.push(modest)
    assert backlog.next() is modest


def test_a_tenant_at_its_limit_only_publishes_until_a_job_ends() -> None:
    backlog = Backlog()
    limited, free, result = Thing("a", units=10), Thing("b", units=10), Thing("a", short=True)
    limited.jobs, result.first = 1, True
    backlog.limit({"a": 3}, [limited])
    backlog.push(limited)
    backlog.push(free)
    assert Counter(serve(backlog)) == {limited: 2, free: 10}
    limited.jobs -= 1
    assert serve(backlog) == [limited]
    backlog.push(result)
    assert serve(backlog) == [result]


def test_idleness_saves_nothing_up() -> None:
    backlog = Backlog()
    backlog.push(Thing("busy", units=500))
    serve(backlog, 300)
    backlog.push(Thing("late", units=500))
    count = Counter(thing.tenant for thing in serve(backlog, 100))
    assert abs(count["busy"] - count["late"]) <= 1


def test_a_thing_is_queued_once() -> None:
    backlog = Backlog()
    thing = Thing("t", units=2)
    backlog.push(thing)
    backlog.push(thing)
    assert len(serve(backlog)) == 2
    assert not thing.queued


def test_a_changed_priority_counts_at_the_next_turn() -> None:
    backlog = Backlog()
    first, second = Thing("t"), Thing("t")
    for thing in (first, second):
        backlog.push(thing)
    first.priority = 2
    assert serve(backlog) == [second, first]
    for thing in (first, second):
        thing.units = 1
        backlog.push(thing)
    backlog.remove(first)
    first.priority = 9
    backlog.push(first)
    assert serve(backlog) == [first, second]


def test_a_task_with_a_raised_priority_overtakes_the_priorities_between() -> None:
    backlog = Backlog()
    low, middle = Thing("t", 1), Thing("t", 5)
    backlog.push(low)
    low.priority = 9
    assert backlog.next() is low
    backlog.push(middle)
    assert serve(backlog) == [low, middle]


def test_a_parked_item_returns_to_the_queue() -> None:
    backlog = Backlog()
    first, second = Thing("t"), Thing("t")
    backlog.push(first)
    backlog.push(second)
    assert backlog.next() is first
    backlog.park(first)
    backlog.push(first)
    assert serve(backlog) == [second]
    backlog.unpark()
    backlog.unpark()
    assert serve(backlog) == [first]


def test_a_removed_item_leaves_every_part_of_the_queue() -> None:
    backlog = Backlog()
    queued, parked = Thing("t"), Thing("t")
    backlog.push(parked)
    backlog.next()
    backlog.park(parked)
    backlog.push(queued)
    backlog.remove(parked)
    backlog.remove(queued)
    backlog.remove(queued)
    backlog.unpark()
    assert backlog.next() is None
    assert (queued.queued, parked.queued) == (False, False)


def delays(strategy: str, **fields: float) -> list[float]:
    retry = Retry(strategy=strategy, delay=2.0, max_delay=20.0, **fields)  # type: ignore[arg-type]
    return [retry_delay(retry, attempt, random.Random(attempt)) for attempt in range(1, 7)]


def test_the_delays_of_each_strategy() -> None:
    assert delays("fixed") == [2.0] * 6
    assert delays("linear") == [2.0, 4.0, 6.0, 8.0, 10.0, 12.0]
    for attempt, delay in enumerate(delays("exponential"), 1):
        whole = 2.0 * 2 ** (attempt - 1)
        assert min(whole / 2, 20.0) <= delay <= min(whole, 20.0)


def test_a_source_may_ask_for_more_patience_than_the_policy() -> None:
    rng = random.Random(1)
    retry = Retry(strategy="fixed", delay=2.0, max_delay=20.0)
    assert retry_delay(retry, 1, rng, after=60.0) == 60.0
    assert retry_delay(retry, 1, rng, after=0.5) == 2.0
    assert retry_delay(retry, 1, rng, after=0.5, exact=True) == 0.5
    assert retry_delay(retry, 1, rng, exact=True) == 2.0
    assert retry_delay(Retry(), 5000, rng) <= 300.0


def test_shards_at_once_share_the_rate() -> None:
    for shards in (1, 3, 100):
        for limits in (
            Limits(rate=10.0),
            Limits(rate=10.0, concurrency=4),
            Limits(rate=10.0, concurrency=200),
        ):
            share = rate_share(limits, shards)
            assert share is not None
            assert share * min(shards, concurrent(limits, shards)) <= 10.0 + 1e-9
    assert rate_share(Limits(), 5) is None
    assert concurrent(Limits(), 5) == 5


def test_an_item_without_credit_of_its_kind_keeps_its_place_and_blocks_no_other_kind() -> None:
    backlog = Backlog()
    small, long, low = Thing("t", short=True), Thing("t"), Thing("t", 3, short=True)
    for thing in (small, long, low):
        backlog.push(thing)
    assert backlog.next(short=False) is long
    assert backlog.next(long=False) is small
    assert backlog.next(short=False, long=False) is None
    backlog.done(long)
    assert backlog.next(short=False) is None
    assert serve(backlog) == [small, low]


def test_an_item_whose_kind_changed_is_moved() -> None:
    backlog = Backlog()
    thing = Thing("t", short=True)
    backlog.push(thing)
    thing.short = False
    assert backlog.next(short=False) is None  # it still waits among the small ones
    assert backlog.next() is thing
    assert backlog.next(short=False) is thing
    backlog.remove(thing)
    assert backlog.next() is None
    assert not thing.queued


def test_what_only_has_to_be_published_goes_before_a_million_small_tasks() -> None:
    backlog = Backlog()
    small, done = Thing("t", units=1000, short=True), Thing("t", short=True)
    done.first = True
    backlog.push(small)
    backlog.push(done)
    assert backlog.next() is done


@pytest.mark.parametrize("plugin", ["solo", "many"])
def test_a_tenant_whose_jobs_never_end_does_not_keep_others_out(plugin: str) -> None:
    desk = Desk(concurrency=2)
    desk.join()
    desk.submit(*[spec(plugin)] * 5, tenant="greedy")
    full = len(desk.jobs)
    assert full < 5
    desk.submit(*[spec(plugin)] * 5, tenant="late")
    desk.step(120, pace=1)
    assert Counter(job.tenant for job in desk.jobs.values()) == {"greedy": full, "late": 1}
