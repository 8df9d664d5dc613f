"""The order in which a shard of one result reads its targets, on a clock that the tests move."""

import math
from collections import Counter
from collections.abc import Callable

from pyroaring import BitMap

from collect_node.schema.spec import Retry
from node.execution.jobs.job import JobFailure
from node.targets.one_result.queues import MAX_OUTAGE, TargetQueues

REFUSED = JobFailure("connection", "the connection was refused", True, None, None)
BROKEN = JobFailure("http-500", "it answers 500", True, None, None)
MISSING = JobFailure("http-404", "it answers 404", False, None, None)


def create_queues(*sizes: int, attempts: int = 3, per_host: int = 2) -> TargetQueues:
    """The targets of the nth host have the indexes from 1000 * n."""
    hosts = [BitMap(range(1000 * number, 1000 * number + size)) for number, size in enumerate(sizes)]
    return TargetQueues(hosts, Retry(attempts=attempts), per_host=per_host)


def read_all(queues: TargetQueues, answer: Callable[[int, float], JobFailure | None]) -> tuple[Counter[int], set[int]]:
    """Read one target at a time, in 10 ms each. Returns the requests by target, and the targets that have failed."""
    now = 0.0
    requests = Counter[int]()
    failed = set()
    while queues.open_targets:
        attempt = queues.take_attempt(now)
        if attempt is None:
            now = queues.next_time
            assert now < math.inf, "targets are open, but nothing will start them"
            continue

        requests[attempt.index] += attempt.refusal is None
        failure = attempt.refusal or answer(attempt.index, now)
        now += 0.01
        if failure is None:
            queues.record_success(attempt)
        elif queues.record_failure(attempt, failure, now):
            failed.add(attempt.index)
    return requests, failed


def test_every_host_gets_a_request_before_any_gets_a_second() -> None:
    queues = create_queues(50, 50, 50)
    started = [attempt.index for attempt in iter(lambda: queues.take_attempt(0), None)]
    assert (sorted(started[:3]), sorted(started[3:])) == ([0, 1000, 2000], [1, 1001, 2001])


def test_bad_targets_spend_only_their_own_attempts() -> None:
    errors = dict.fromkeys(range(30), BROKEN) | {40: MISSING}
    requests, failed = read_all(create_queues(100), lambda index, _: errors.get(index))
    assert failed == errors.keys()
    assert requests == {index: 3 if index < 30 else 1 for index in range(100)}


def test_a_dead_host_gets_few_requests_and_costs_no_other() -> None:
    requests, failed = read_all(create_queues(500, 20), lambda index, _: REFUSED if index < 1000 else None)
    assert failed == set(range(500))
    assert requests.total() < 50


def test_a_short_outage_costs_no_target() -> None:
    def answer(index: int, now: float) -> JobFailure | None:
        return REFUSED if index < 1000 and 1 < now < MAX_OUTAGE / 2 else None

    _, failed = read_all(create_queues(500, 20), answer)
    assert failed == set()


def test_a_request_to_wait_pauses_the_host_and_spends_no_attempt() -> None:
    throttled = JobFailure("http-429", "it answers 429", True, 10.0, 600.0)
    requests, failed = read_all(create_queues(20, attempts=1), lambda _, now: throttled if now < 45 else None)
    assert (failed, requests.total()) == (set(), 25)
