"""The thresholds of the circuit breaker, as a task batch meets them in simulated time.

tests/node/features/targets/test_queues.py tests the same thresholds with lists. Both files state the numbers and import
none, so that a changed threshold fails both.
"""

import pytest

from node.core.scheduling.circuit_breaker import CheckVerdict
from tests.node.core.scheduling.outages import BAD_LOGIN, World, fail_with

STEP = 0.25


class Outage(World):
    """A batch whose login is refused, just after its circuit has opened. No job ends while `is_hanging` is set."""

    def __init__(self, **fields):
        self.is_hanging = False
        super().__init__()
        self.outages = self.first.core.steward.outages
        self.answer_all(BAD_LOGIN)
        self.tasks = self.submit(50, **fields)
        while not self.outages.closed:
            self.run(STEP)
        self.opened_at = self.first.now

    def _end_job(self, node, job):
        if not self.is_hanging:
            super()._end_job(node, job)

    def list_probes(self):
        """Return the seconds into the outage at which each probe has failed, after the jobs that were under way."""
        return [request.at - self.opened_at for request in self.requests if request.at > self.opened_at + STEP]

    def fail_probe(self, *, seconds=0.0):
        """Let the next probe fail after `seconds`. Returns the pause before it."""
        paused_at = self.first.now
        self.run(STEP)
        self.is_hanging = True
        while not self.first.jobs:
            self.run(STEP)
        pause = self.first.now - paused_at
        self.run(seconds)
        self.is_hanging = False
        for job in list(self.first.jobs.values()):
            self._end_job(self.first, job)
        return pause


def answer_checks(world, verdict, *, seconds):
    """Run the world, and give each health check this verdict. Returns the time of each, and the requests before it."""
    outages = world.first.core.steward.outages
    due = []
    outages.checks.send = due.append
    checks = []
    for _ in range(round(seconds / STEP)):
        before = len(world.requests)
        world.run(STEP)
        while due:
            checks.append((world.first.now, before))
            outages.record_verdict(due.pop(), verdict)
    return checks


@pytest.mark.parametrize(("size", "state"), [(4, "failed"), (5, "pending")])
def test_five_failures_in_a_row_make_a_batch_wait(size, state):
    world = World()
    world.answer_all(BAD_LOGIN)
    tasks = world.submit(size)
    world.run(10)
    assert world.count_states(tasks) == {state: size}


def test_the_pause_doubles_from_one_second_to_thirty():
    world = Outage()
    assert [world.fail_probe() for _ in range(7)] == [1, 2, 4, 8, 16, 30, 30]


@pytest.mark.costly
def test_a_retry_after_pauses_the_probes_for_at_most_15_minutes():
    world = Outage()
    world.answer_all(fail_with("http-401", retryable=False, after=3600.0))
    world.fail_probe()
    assert world.fail_probe() == 900


@pytest.mark.parametrize(("seconds", "probes"), [(29.5, 1), (30.5, 2)])
def test_another_task_probes_if_a_probe_hangs_for_thirty_seconds(seconds, probes):
    world = Outage()
    world.fail_probe(seconds=seconds)
    assert len(world.list_probes()) == probes


def test_the_user_is_told_after_two_failed_probes():
    world = Outage()
    told = []
    for _ in range(3):
        world.fail_probe()
        told.append(len(world.outages.list_confirmed()))
    assert told == [0, 1, 1]


@pytest.mark.parametrize(("seconds", "outages"), [(13.5, 0), (14.5, 1)])
def test_the_user_is_told_of_a_slow_probe_after_15_seconds(seconds, outages):
    world = Outage()
    world.fail_probe(seconds=seconds)
    assert len(world.outages.list_confirmed()) == outages


def test_a_server_that_is_not_waited_for_gets_three_probes():
    world = Outage(retry={"attempts": 1})
    world.run(20)
    assert world.count_states(world.tasks) == {"failed": 50}
    assert len(world.list_probes()) == 3


def test_every_third_failed_probe_repeats_the_check():
    world = Outage()
    world.run(STEP)
    requests = [before for _, before in answer_checks(world, CheckVerdict.DOWN, seconds=160)]
    before_probes = len(world.requests) - len(world.list_probes())
    assert [count - before_probes for count in requests if count > before_probes] == [1, 4, 7]


@pytest.mark.parametrize(("bad", "checks"), [(9, 0), (10, 1)])
def test_a_server_with_bad_ids_is_checked_after_ten_more(bad, checks):
    world = World()
    world.answer_all(BAD_LOGIN)
    world.submit(5)
    assert answer_checks(world, CheckVerdict.UP, seconds=20)

    world.submit(bad)
    assert len(answer_checks(world, CheckVerdict.UP, seconds=2)) == checks


def test_a_last_failure_waits_three_seconds_for_a_check():
    world = World()
    world.answer_all(BAD_LOGIN)
    world.submit(5)
    assert answer_checks(world, CheckVerdict.UP, seconds=20)

    world.submit(1)
    ((checked_at, _),) = answer_checks(world, CheckVerdict.UP, seconds=10)
    assert checked_at - world.requests[-1].at == 3
