"""The order in which a shard of one result reads its targets, on a clock that the tests move."""

import itertools
import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from pyroaring import BitMap

from collect_node._plugin.faults import Fault
from collect_node.schema.spec import Retry
from node.core.protocol.jobs import FailedReport, JobKey
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.features.targets.queues import Attempt, HostCheck, TargetQueues
from node.features.targets.waiting import MAX_OUTAGE, WaitPolicy

Answer = Callable[[int, float], FailedReport | None]
"""Gets the index of a target and the time. Returns None for a success."""


def fail_with(code: str, *, retryable: bool = True, after: float | None = None) -> FailedReport:
    return FailedReport(
        key=JobKey("task", "run", "shard"),
        token=(0, "", 0),
        code=code,
        error=code,
        fault=Fault(code=code, may_be_local=code in ("connection", "proxy")),
        retryable=retryable,
        after=after,
        give_up_after=None if after is None else 600.0,
    )


REFUSED = fail_with("connection")
BROKEN = fail_with("http-500")
UNAVAILABLE = fail_with("http-503")
BAD_LOGIN = fail_with("http-401", retryable=False)
MISSING = fail_with("http-404", retryable=False)


def create_queues(*sizes: int, attempts: int | None = 3, hosts: int = 0, is_retry: bool = False) -> TargetQueues:
    """The targets of the nth host have the indexes from 1000 * n. `hosts`: of the whole list, if it has more."""
    indexes = [BitMap(range(1000 * number, 1000 * number + size)) for number, size in enumerate(sizes)]
    waits = WaitPolicy(Retry(attempts=attempts), hosts or len(sizes))
    return TargetQueues(indexes, waits, per_host=2, is_retry=is_retry)


class Reading(NamedTuple):
    """The `requests` by target, the targets that have `failed`, the simulated `seconds`, and the health checks."""

    requests: Counter[int]
    failed: set[int]
    seconds: float
    checks: int


def read_all(queues: TargetQueues, answer: Answer, *, may_repeat: bool = True) -> Reading:
    """Read one target at a time, in 10 ms each. `may_repeat`: the targets send GETs."""
    now = 0.0
    requests = Counter[int]()
    failed = set()
    checks = 0
    while queues.open_targets:
        attempt = queues.take_attempt(now)
        if attempt is None:
            now = queues.next_time
            assert now < math.inf, "targets are open, but nothing will start them"
            continue
        if isinstance(attempt, HostCheck):
            verdict = CheckVerdict.UNKNOWN
            if may_repeat and attempt.reference is not None:
                checks += 1
                verdict = CheckVerdict.DOWN if answer(attempt.reference, now) else CheckVerdict.UP
            now += 0.01
            queues.record_verdict(attempt, verdict, now)
            continue

        requests[attempt.index] += attempt.refusal is None
        failure = attempt.refusal or answer(attempt.index, now)
        now += 0.01
        if failure is None:
            queues.record_success(attempt)
        elif queues.record_failure(attempt, failure, now):
            failed.add(attempt.index)
    return Reading(requests, failed, now, checks)


def test_every_host_gets_a_request_before_any_gets_a_second() -> None:
    queues = create_queues(50, 50, 50)
    started = [attempt.index for attempt in iter(lambda: queues.take_attempt(0), None) if isinstance(attempt, Attempt)]
    assert (sorted(started[:3]), sorted(started[3:])) == ([0, 1000, 2000], [1, 1001, 2001])


@pytest.mark.parametrize(("hosts", "first_bad"), [(1, 10), (100, 10), (100, 0)])
def test_bad_targets_spend_only_their_own_attempts(hosts: int, first_bad: int) -> None:
    errors = dict.fromkeys(range(first_bad, 30), BROKEN) | {40: MISSING}
    reading = read_all(create_queues(100, hosts=hosts), lambda index, _: errors.get(index))
    assert reading.failed == errors.keys()
    assert reading.requests == {index: 3 if errors.get(index) is BROKEN else 1 for index in range(100)}


@pytest.mark.parametrize("error", [BROKEN, UNAVAILABLE, BAD_LOGIN], ids=lambda error: error.code)
@pytest.mark.parametrize("bad", [range(300), range(200, 500), range(300, 600), range(599, 600)], ids=str)
def test_a_run_of_bad_ids_makes_no_list_wait(error: FailedReport, bad: range) -> None:
    reading = read_all(create_queues(600, attempts=None), lambda index, _: error if index in bad else None)
    assert reading.failed == set(bad)
    assert reading.seconds < 0.01 * reading.requests.total() + 6
    assert reading.checks <= len(bad) / 9 + 2


@pytest.mark.parametrize("error", [BROKEN, UNAVAILABLE, REFUSED], ids=lambda error: error.code)
@pytest.mark.parametrize("may_repeat", [True, False], ids=["GET", "POST"])
@pytest.mark.parametrize(("size", "begins"), [(1, 0), (8, 0), (600, 0), (600, 1.5)])
def test_a_list_waits_as_long_as_a_lone_task(
    error: FailedReport, size: int, begins: float, *, may_repeat: bool
) -> None:
    queues = create_queues(size, attempts=None)
    reading = read_all(queues, lambda _, now: error if begins <= now < 170 else None, may_repeat=may_repeat)
    assert reading.failed == set()
    assert reading.requests.total() < size + 30


@pytest.mark.parametrize("error", [BROKEN, BAD_LOGIN], ids=lambda error: error.code)
@pytest.mark.parametrize("begins", [0.995, 1.5, 1.57, 2.985])
def test_an_outage_after_bad_ids_costs_no_good_target(error: FailedReport, begins: float) -> None:
    bad = range(50, 140)
    reading = read_all(create_queues(290), lambda index, now: error if index in bad or begins < now < 400 else None)
    assert reading.failed == set(bad)


def test_without_a_check_good_targets_behind_bad_ones_are_still_read() -> None:
    good = {*range(10), 400}
    reading = read_all(create_queues(600), lambda index, _: None if index in good else BROKEN, may_repeat=False)
    assert reading.failed == set(range(600)) - good


@pytest.mark.parametrize("is_retry", [False, True])
def test_without_a_check_a_few_bad_targets_or_retried_ones_do_not_wait(*, is_retry: bool) -> None:
    bad = range(100) if is_retry else range(97, 100)
    queues = create_queues(100, attempts=None, is_retry=is_retry)
    reading = read_all(queues, lambda index, _: BROKEN if index in bad else None, may_repeat=False)
    assert (reading.failed, reading.seconds < 10) == (set(bad), True)


def test_a_wrong_password_ends_a_list_after_few_requests() -> None:
    reading = read_all(create_queues(500, attempts=None), lambda *_: BAD_LOGIN)
    assert (len(reading.failed), reading.requests.total() < 10, reading.seconds < 10) == (500, True, True)


def test_a_dead_host_gets_few_requests_and_costs_no_other() -> None:
    reading = read_all(create_queues(500, 20), lambda index, _: REFUSED if index < 1000 else None)
    assert reading.failed == set(range(500))
    assert reading.requests.total() < 50


@pytest.mark.parametrize("error", [BROKEN, UNAVAILABLE, REFUSED], ids=lambda error: error.code)
@pytest.mark.parametrize("size", [1, 4, 40])
def test_a_dead_host_among_many_is_not_waited_for(error: FailedReport, size: int) -> None:
    """It is alone in its shard, as the site of a crawl may be."""
    reading = read_all(create_queues(size, attempts=None, hosts=20), lambda *_: error)
    assert (len(reading.failed), reading.seconds < 5) == (size, True)


def test_a_short_outage_costs_no_target() -> None:
    def answer(index: int, now: float) -> FailedReport | None:
        return REFUSED if index < 1000 and 1 < now < MAX_OUTAGE / 2 else None

    assert read_all(create_queues(500, 20, hosts=20), answer).failed == set()


def test_a_request_to_wait_pauses_the_host_and_spends_no_attempt() -> None:
    throttled = fail_with("http-429", after=10.0)
    reading = read_all(create_queues(20, attempts=1), lambda _, now: throttled if now < 45 else None)
    assert (reading.failed, reading.requests.total()) == (set(), 25)


def test_a_list_of_many_hosts_waits_for_its_proxy() -> None:
    dead_proxy = fail_with("proxy")
    reading = read_all(create_queues(*[1] * 50), lambda _, now: dead_proxy if 0.1 < now < 300 else None)
    assert not reading.failed
    assert reading.requests.total() < 100


def test_a_list_gives_up_a_proxy_that_stays_down() -> None:
    dead_proxy = fail_with("proxy")
    assert len(read_all(create_queues(*[1] * 50), lambda *_: dead_proxy).failed) == 50


# ---- the thresholds of the circuit breaker. Each is also tested with task batches, in test_circuit_breaker.py.


def list_pauses(error: FailedReport, *, probes: int) -> list[int]:
    """Return the seconds before each of the first probes of a host that has failed from the start."""
    times = []

    def answer(_index: int, now: float) -> FailedReport:
        times.append(now)
        return error

    read_all(create_queues(100, attempts=None), answer)
    pauses = [round(later - earlier) for earlier, later in itertools.pairwise(times)]
    return [pause for pause in pauses if pause][:probes]


class Outage:
    """A list whose only host has failed until its circuit has opened. `warnings`: what the user has been told."""

    def __init__(self) -> None:
        self.now = 0.0
        self.warnings = []
        waits = WaitPolicy(Retry(), hosts=1)
        self.queues = TargetQueues([range(100)], waits, per_host=1, on_wait=lambda *told: self.warnings.append(told))
        while attempt := self._take_attempt():
            self.queues.record_failure(attempt, UNAVAILABLE, self.now)

    def _take_attempt(self) -> Attempt | None:
        while isinstance(attempt := self.queues.take_attempt(self.now), HostCheck):
            self.queues.record_verdict(attempt, CheckVerdict.UNKNOWN, self.now)
        return attempt

    def fail_probe(self, *, seconds: float = 0.0) -> float:
        """Let the next probe fail after `seconds`. Returns the pause before it."""
        paused_at = self.now
        while (probe := self._take_attempt()) is None:
            self.now = self.queues.next_time
        pause = self.now - paused_at
        self.now += seconds
        self.queues.record_failure(probe, UNAVAILABLE, self.now)
        return pause


@pytest.mark.parametrize(("bad", "checks"), [(4, 0), (5, 1)])
def test_five_failures_in_a_row_put_a_host_in_doubt(bad: int, checks: int) -> None:
    reading = read_all(create_queues(100), lambda index, _: BROKEN if 10 <= index < 10 + bad else None)
    assert reading.checks == checks


def test_the_pause_doubles_from_one_second_to_thirty() -> None:
    assert list_pauses(UNAVAILABLE, probes=7) == [1, 2, 4, 8, 16, 30, 30]


def test_a_retry_after_pauses_the_probes_for_at_most_15_minutes() -> None:
    assert list_pauses(replace(UNAVAILABLE, after=3600.0), probes=1) == [900]


@pytest.mark.parametrize(("seconds", "pause"), [(29.5, 4), (30.5, 1)])
def test_the_pause_starts_over_after_a_probe_that_hung_for_thirty_seconds(seconds: float, pause: float) -> None:
    outage = Outage()
    outage.fail_probe()
    outage.fail_probe(seconds=seconds)
    assert outage.fail_probe() == pause


def test_the_user_is_told_once_after_two_failed_probes() -> None:
    outage = Outage()
    told = []
    for _ in range(3):
        outage.fail_probe()
        told.append(len(outage.warnings))
    assert told == [0, 1, 1]


@pytest.mark.parametrize(("seconds", "warnings"), [(13.5, 0), (14.5, 1)])
def test_the_user_is_told_of_a_slow_probe_after_15_seconds(seconds: float, warnings: int) -> None:
    outage = Outage()
    outage.fail_probe(seconds=seconds)
    assert len(outage.warnings) == warnings


def test_a_host_that_is_not_waited_for_gets_two_probes() -> None:
    times = []

    def answer(_index: int, now: float) -> FailedReport:
        times.append(now)
        return REFUSED

    read_all(create_queues(100, hosts=20), answer)
    assert len([now for now in times if now > 0.5]) == 2


def test_every_third_failed_probe_repeats_the_check() -> None:
    requests = []

    def answer(index: int, _now: float) -> FailedReport | None:
        requests.append("check" if index == 0 else "target")
        return UNAVAILABLE if len(requests) > 1 else None

    read_all(create_queues(100), answer)
    checks = [position for position, kind in enumerate(requests) if kind == "check"][1:]
    assert [later - earlier - 1 for earlier, later in itertools.pairwise(checks)][:4] == [1, 3, 3, 3]


def test_a_host_with_bad_ids_is_checked_after_ten_more() -> None:
    requests = []

    def answer(index: int, _now: float) -> FailedReport | None:
        requests.append(index)
        return BROKEN if index else None

    read_all(create_queues(100), answer)
    checks = [position for position, index in enumerate(requests) if index == 0][1:]
    assert [later - earlier - 1 for earlier, later in itertools.pairwise(checks)][:3] == [10, 10, 10]


def test_a_last_failure_waits_three_seconds_for_a_check() -> None:
    queues = create_queues(2)
    failing, _hanging = queues.take_attempt(0), queues.take_attempt(0)
    assert not queues.record_failure(failing, BAD_LOGIN, 0)
    assert queues.take_attempt(2.9) is None
    assert isinstance(queues.take_attempt(3), HostCheck)


def test_the_user_is_told_once_that_a_list_waits_for_its_proxy() -> None:
    told = []
    waits = WaitPolicy(Retry(), hosts=50)
    queues = TargetQueues([[index] for index in range(50)], waits, per_host=1, on_wait=lambda *wait: told.append(wait))
    read_all(queues, lambda _, now: fail_with("proxy") if now < 100 else None)
    assert len(told) == 1
