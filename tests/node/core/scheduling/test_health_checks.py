"""A steward tells bad ids from an outage. Here the test plays the servers and the checks, in simulated time."""

import json
from collections import Counter
from typing import Any

import pytest

from node.core.protocol.jobs import Job
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.core.scheduling.health_checks import HealthCheck, can_repeat_request
from node.spec.effective import decode_spec
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.core.scheduling.outages import BAD_LOGIN, SINK_DOWN, Answer, Request, World, fail_with

BROKEN = fail_with("http-500")
ERRORS = pytest.mark.parametrize("error", [BROKEN, BAD_LOGIN], ids=["500", "401"])
TWICE = {"attempts": 2}
REVIEWS = 1000
"""The ids from here on are those of the endpoint `/reviews`. Lower ones are those of `/prices`."""


class CheckedWorld(World):
    """One node whose checks repeat the request for the id `reference`. If that is None, there is nothing to repeat."""

    def __init__(self, reference: int | None = 0) -> None:
        self.reference = reference
        self.checks: list[HealthCheck] = []
        self._verdicts: list[tuple[HealthCheck, CheckVerdict]] = []
        super().__init__()
        self.first.core.steward.outages.checks.send = self._send_check

    def _send_check(self, check: HealthCheck) -> None:
        self.checks.append(check)
        if self.reference is None:
            verdict = CheckVerdict.UNKNOWN
        elif self.answer(Request(self.first.now, "a", "t", "shop", self.reference, "KEY", 1)):
            verdict = CheckVerdict.DOWN
        else:
            verdict = CheckVerdict.UP
        self._verdicts.append((check, verdict))

    def run(self, seconds: float) -> list[Request]:
        """A verdict arrives one step after its request was answered, so that failures can overtake it."""
        requests = []
        for _ in range(round(seconds * 4)):
            verdicts, self._verdicts = self._verdicts, []
            requests += super().run(0.25)
            for check, verdict in verdicts:
                self.first.core.steward.outages.record_verdict(check, verdict)
        return requests

    def _end_job(self, node: CoreHarness, job: Job) -> None:
        source = json.loads(job.spec)["source"]
        number = int(source["url"].rpartition("/")[2])
        request = Request(node.now, node.name, job.tenant, "shop", number, "KEY", job.attempt)
        self.requests.append(request)
        failure = self.answer(request)
        node.end_job(job, "failed" if failure else "done", **failure or {})

    def submit_ids(self, ids: range, *, batch: str) -> list[str]:
        urls = (f"http://shop/api/v2/{'reviews' if number >= REVIEWS else 'prices'}/{number}" for number in ids)
        specs = [
            make_spec(source={"plugin": "solo", "url": url, "key": {"secret": "KEY"}}, retry=TWICE) for url in urls
        ]
        return self.first.submit(*specs, batch=batch, tenant="t")


@ERRORS
def test_a_run_of_bad_ids_uses_its_own_attempts(error: Answer) -> None:
    world = CheckedWorld()
    world.answer = lambda request: error if 100 <= request.number < 500 else None
    tasks = world.submit(600, retry=TWICE)
    world.run(40)  # 1000 requests take 32 seconds here

    assert world.count_states(tasks[100:500]) == {"failed": 400}
    assert world.count_states(tasks)["succeeded"] == 200
    attempts = Counter(Counter(request.number for request in world.requests if 100 <= request.number < 500).values())
    assert attempts[2 if error is BROKEN else 1] > 370
    assert len(world.checks) < 40


@ERRORS
@pytest.mark.parametrize("bad_ids", [20, 100, 103])
def test_an_outage_after_bad_ids_fails_no_good_task(error: Answer, bad_ids: int) -> None:
    world = CheckedWorld()
    bad = range(50, 50 + bad_ids)
    world.answer = lambda request: error if request.number in bad else None
    tasks = world.submit(400, retry=TWICE)
    while not any(request.number == bad[-1] for request in world.requests):
        world.run(0.25)

    working = world.answer
    world.answer_all(error)
    world.run(30)
    assert len(world.run(600)) < 25
    world.answer = working
    world.run(120)
    assert world.count_states(tasks[bad.start : bad.stop]) == {"failed": bad_ids}
    assert world.count_states(tasks)["succeeded"] == 400 - bad_ids


@ERRORS
@pytest.mark.parametrize("size", [2, 8])
def test_a_failed_check_saves_a_small_batch(error: Answer, size: int) -> None:
    world = CheckedWorld()
    world.submit(1)
    world.run(1)
    world.answer_all(error)
    tasks = world.submit(size, retry={"attempts": 3})
    world.run(600)
    world.answer_all(None)
    world.run(35)
    assert world.count_states(tasks) == {"succeeded": size}


@ERRORS
def test_scattered_bad_ids_need_no_check_and_a_lone_one_only_for_its_login(error: Answer) -> None:
    world = CheckedWorld()
    world.answer = lambda request: error if request.number in (5, 50, 95) else None
    tasks = world.submit(400, retry=TWICE)
    world.run(15)
    assert (world.count_states(tasks), world.checks) == ({"succeeded": 397, "failed": 3}, [])

    may_be_rotation = error is BAD_LOGIN
    lone = world.submit_ids(range(5, 6), batch="")
    world.run(10 if may_be_rotation else 4)
    assert (world.count_states(lone), bool(world.checks)) == ({"failed": 1}, may_be_rotation)


@ERRORS
def test_without_a_check_only_restarted_tasks_use_their_own_attempts(error: Answer) -> None:
    world = CheckedWorld(reference=None)
    world.answer = lambda request: error if request.number % 10 == 3 else None
    tasks = world.submit(400, retry=TWICE)
    world.run(30)
    assert world.count_states(tasks[3::10]) == {"failed": 40}

    for task in tasks[3::10]:
        world.first.send_command(task, "retry", run="1-retry", origin="0-submit")
    retries = world.run(10)
    assert len({request.number for request in retries}) == 40
    assert world.count_states(tasks[3::10]) == {"failed": 40}

    world.answer_all(error)
    later = world.submit(100, retry=TWICE)
    world.run(300)
    assert world.count_states(later) == {"pending": 100}


def test_restarted_tasks_wait_if_the_check_fails() -> None:
    world = CheckedWorld()
    world.answer = lambda request: fail_with("http-404", retryable=False) if request.number else None
    tasks = world.submit(100, retry=TWICE)[1:]
    world.run(10)

    world.answer_all(BROKEN)
    for task in tasks:
        world.first.send_command(task, "retry", run="1-retry", origin="0-submit")
    world.run(300)
    world.answer_all(None)
    world.run(40)
    assert world.count_states(tasks) == {"succeeded": 99}


def test_a_new_batch_that_begins_with_bad_ids_gets_to_its_good_ones() -> None:
    world = CheckedWorld(reference=None)
    world.answer = lambda request: None if request.number == 250 else BROKEN
    tasks = world.submit(500, retry=TWICE)
    world.run(70)
    assert world.count_states(tasks) == {"succeeded": 1, "failed": 499}


def test_a_sink_gets_no_check() -> None:
    world = CheckedWorld()
    world.begin_outage(SINK_DOWN)
    world.run(120)
    assert not world.checks


@ERRORS
@pytest.mark.parametrize("reference", [REVIEWS, None], ids=["GET", "POST"])
@pytest.mark.parametrize("batch", ["reviews", ""], ids=["batch", "singles"])
def test_a_broken_endpoint_waits_alone(error: Answer, reference: int | None, batch: str) -> None:
    world = CheckedWorld(reference)
    ids = range(REVIEWS, REVIEWS + 200)
    parts = [ids] if batch else [range(number, number + 1) for number in ids]
    reviews = [task for part in parts for task in world.submit_ids(part, batch=batch)]
    world.run(1)
    world.answer = lambda request: error if request.number >= REVIEWS else None
    world.run(100)

    for number in range(10):
        price = world.submit_ids(range(number, number + 1), batch="")
        world.run(1.5)
        assert world.count_states(price) == {"succeeded": 1}
        assert len(world.run(20)) <= 5, "the broken endpoint is only probed"

    world.answer_all(None)
    world.run(40)
    assert world.count_states(reviews) == {"succeeded": 200}
    assert not world.first.core.steward.outages.closed


def test_an_outage_of_one_endpoint_may_spread_to_all() -> None:
    world = CheckedWorld(REVIEWS)
    tasks = world.submit_ids(range(REVIEWS, REVIEWS + 200), batch="reviews")
    world.run(1)
    world.answer = lambda request: BROKEN if request.number >= REVIEWS else None
    world.run(60)
    tasks += world.submit_ids(range(300), batch="prices")
    world.run(3)
    assert world.count_states(tasks[200:])["succeeded"] > 30

    world.answer_all(BROKEN)
    world.run(10)
    assert len(world.run(300)) < 20
    world.answer_all(None)
    world.run(60)
    assert world.count_states(tasks) == {"succeeded": 500}


@pytest.mark.parametrize(
    ("source", "attempts", "may_repeat"),
    [
        ({"plugin": "http", "url": "http://shop/1"}, None, True),
        ({"plugin": "http", "url": "http://shop/1"}, 1, False),
        ({"plugin": "http", "url": "http://shop/1", "method": "POST"}, 5, False),
        ({"plugin": "http", "url": "http://shop/1", "parent": {"url": "http://shop/", "method": "POST"}}, 5, False),
        ({"plugin": "csv", "path": "http://shop/1.csv"}, 5, True),
        ({"plugin": "csv", "path": "1.csv"}, 5, False),
        ({"plugin": "crawl", "urls": ["http://shop/1"]}, 5, True),
        ({"plugin": "crawl", "urls": ["http://shop/1"], "login": {"url": "http://shop/login"}}, 5, False),
        ({"plugin": "python", "function": "shop:fetch", "config": {"url": "http://shop/1"}}, 5, False),
    ],
)
def test_only_a_get_is_repeated(source: dict[str, Any], attempts: int | None, *, may_repeat: bool) -> None:
    assert can_repeat_request(decode_spec(make_spec(source=source, retry={"attempts": attempts}))) == may_repeat
