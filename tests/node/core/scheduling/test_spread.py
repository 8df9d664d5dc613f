"""Jobs that may wait are spread over the nodes, and none is started twice for it."""

import msgspec
import pytest

from tests.node.core.harness import CoreHarness, advance_all, make_member, make_spec


def add_nodes(harnesses: list[CoreHarness], names: str) -> list[CoreHarness]:
    harnesses = harnesses + [
        CoreHarness(name, concurrency=64, now=harnesses[0].now if harnesses else 100.0) for name in names
    ]
    for harness in harnesses:
        harness.set_members(*(make_member(other.name) for other in harnesses))
    advance_all(harnesses, 3.0)
    return harnesses


def end_all_jobs(harnesses: list[CoreHarness], seconds: float) -> None:
    while any(harness.jobs for harness in harnesses):
        for harness in harnesses:
            for job in list(harness.jobs.values()):
                harness.end_job(job, seconds=seconds)
        advance_all(harnesses, 1.0)


@pytest.mark.costly
@pytest.mark.parametrize("earlier_seconds", [None, 0.0, 10.0])
@pytest.mark.parametrize("singly", [False, True])
def test_slow_jobs_are_spread_whatever_ran_before(earlier_seconds: float | None, singly: bool) -> None:
    harnesses = add_nodes([], "abc")
    if earlier_seconds is not None:
        harnesses[0].submit(*[make_spec()] * 150)
        advance_all(harnesses, 1.0)
        end_all_jobs(harnesses, earlier_seconds)
    for count in [1] * 90 if singly else [90]:
        harnesses[0].submit(*[make_spec()] * count)
        advance_all(harnesses, 0.01, pace=0.01)
    advance_all(harnesses, 1.0)
    counts = [len(harness.jobs) for harness in harnesses]
    assert sum(counts) == 90
    assert max(counts) <= 40


def test_plans_are_spread() -> None:
    harnesses = add_nodes([], "abc")
    harnesses[0].submit(*[make_spec("many")] * 48)
    advance_all(harnesses, 1.0)
    assert [len(harness.jobs) for harness in harnesses] == [16] * 3


@pytest.mark.costly
@pytest.mark.parametrize("reports_progress", [False, True])
def test_new_nodes_take_queued_jobs_and_interrupt_none(reports_progress: bool) -> None:
    (first,) = add_nodes([], "a")
    tasks = [task for _ in range(25) for task in first.submit(*[make_spec()] * 10)]
    if reports_progress:
        for job in first.find_jobs("solo"):
            first.end_job(job, "progress")
    harnesses = add_nodes([first], "bc")
    advance_all(harnesses, 15.0, pace=0.5)
    assert all(64 <= len(harness.jobs) <= 80 and not harness.stops for harness in harnesses)
    end_all_jobs(harnesses, 18.0)
    assert sorted(job.key.task for harness in harnesses for job in harness.started) == sorted(tasks)
    advance_all(harnesses, 5.0, pace=0.5)
    for slot in first.core.replicator.ledgers:
        assert first.core.find_steward(slot) == first.core.ownership.placement.get_replicas(slot)[0]


def test_silent_nodes_do_not_hold_up_the_queue() -> None:
    steward, *_ = add_nodes([], "abc")
    steward.core.steward.accept_handover(range(8))
    steward.submit(*[make_spec()] * 200)
    steward.advance(1.0)
    assert len(steward.jobs) == 64


def test_no_job_queues_behind_continuous_tasks() -> None:
    (harness,) = add_nodes([], "a")
    spec = msgspec.json.format(make_spec(source={"plugin": "solo", "idle_timeout": "never"}), indent=-1)
    for _ in range(70):
        harness.submit(spec)
    harness.submit(*[make_spec()] * 70)
    assert len(harness.jobs) == 70 + 64


def make_url_spec(host: str, page: int = 0, **fields: object) -> bytes:
    return make_spec("solo", source={"plugin": "solo", "url": f"http://{host}/{page}"}, **fields)


def fill_nodes(names: str, *, singly: bool = False) -> list[CoreHarness]:
    """Return nodes that are full of URLs of one slow server. Some have ended, and more are queued."""
    harnesses = add_nodes([], names)
    specs = [make_url_spec("slow", page) for page in range(100 * len(names))]
    for batch in [[spec] for spec in specs] if singly else [specs]:
        harnesses[0].submit(*batch)
    advance_all(harnesses, 2.0)
    for harness in harnesses:
        first, *others = harness.find_jobs("solo")
        harness.end_job(first, seconds=30.0)
        for job in others:
            harness.end_job(job, "progress")
    advance_all(harnesses, 1.0)
    return harnesses


@pytest.mark.costly
@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("singly", [False, True])
def test_slow_jobs_hold_up_no_unrelated_work(names: str, singly: bool) -> None:
    harnesses = fill_nodes(names, singly=singly)
    slow_jobs = [set(harness.jobs) for harness in harnesses]
    submit = harnesses[0].submit
    tasks = submit(make_url_spec("single")) + submit(*[make_url_spec("batch", page) for page in range(30)])
    tasks += submit(make_spec(transform=[{"plugin": "t"}])) + submit(make_spec("many"))
    for name in names:
        tasks += submit(make_url_spec("placed", placement={"nodes": [name]}))
    (schedule,) = submit(make_url_spec("slow", schedule="every 2s"))
    for _ in range(12):
        advance_all(harnesses, 0.5)
        for harness in harnesses:
            for job in [job for job in harness.jobs.values() if job.key.task in (*tasks, schedule)]:
                if job.key.kind == "plan":
                    harness.end_plan(job, "0")
                else:
                    harness.end_job(job)
    assert {harnesses[0].run_state(task) for task in tasks} == {"succeeded"}
    assert sum(job.key.task == schedule for harness in harnesses for job in harness.started) >= 2
    assert [set(harness.jobs) for harness in harnesses] == slow_jobs


def test_a_second_slow_server_gets_a_share_that_is_refilled_at_once() -> None:
    (harness,) = fill_nodes("a")
    tasks = harness.submit(*[make_url_spec("second", page) for page in range(100)])
    harness.advance(2.0)
    assert len(harness.jobs) == 64 + 16
    harness.end_job(harness.only_job("solo", tasks[0]))
    harness.end_job(harness.only_job("solo", tasks[1]), "progress")
    assert len(harness.jobs) == 64 + 16


@pytest.mark.costly
def test_many_slow_servers_do_not_overload_a_node() -> None:
    (harness,) = fill_nodes("a")
    for number in range(300):
        harness.submit(make_url_spec(f"host{number}"))
    harness.advance(2.0)
    assert len(harness.jobs) == 64 + 255
