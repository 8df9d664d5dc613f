"""Small tasks that a steward leases together. Each can still be controlled by itself."""

import asyncio
import itertools
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import asdict, replace
from pyroaring import BitMap

from collect_node.schema.spec import TaskSpec
from gossip.identity import Boot, NodeId
from gossip.member import MemberState
from node.core.protocol import messages
from node.core.protocol.jobs import AlikeSuccesses, BundleReport, Job, JobBundle, JobCounts, JobKey
from node.core.protocol.wire import pack_bundle
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.executor import MIN_REFILL, SMALL_LEASE, Credit
from node.core.task_view import TaskReader
from node.core.user_facts import SubmitOrigin, build_bulk_command_fact, build_submit_facts, split_submit
from node.execution.jobs.bundle import BundleProgress, BundleSuccesses
from node.spec.effective import decode_spec
from sharding.ids import parse_task_id
from state.commands import COMMAND_TYPES
from state.envelope import make_writer
from state.facts import BoundNames
from tests.node.core.harness import CoreHarness, advance_all, deliver_messages, make_member, make_node_info, make_spec


@pytest.fixture
def harness() -> CoreHarness:
    harness = CoreHarness()
    harness.set_members()
    return harness


def submit_bundle(harness: CoreHarness, count: int = 5) -> tuple[JobBundle, list[JobKey]]:
    harness.submit(*[make_spec()] * count)
    (bundle,) = harness.bundles
    return bundle, list(bundle.specs)


def report_success(harness: CoreHarness, bundle: JobBundle, keys: list[JobKey], size: int = 0) -> None:
    harness.core.handle_runner_reports(
        [BundleReport(bundle, [AlikeSuccesses(JobCounts(2, 2), keys, [size] * len(keys))])], harness.now, harness.wall
    )
    harness.flush()


def test_one_report_ends_all_jobs_and_frees_their_credit(harness: CoreHarness) -> None:
    bundle, keys = submit_bundle(harness)
    assert (harness.core.executor.running_count, harness.core.executor.compute_credit()) == (5, (3, 8))
    report_success(harness, bundle, keys)
    assert {harness.run_state(key.task) for key in keys} == {"succeeded"}
    assert harness.core.steward.results.counters.records["written"]["t"] == 10
    assert (harness.core.executor.active_count, harness.core.executor.compute_credit()) == (0, (8, 8))


@pytest.mark.parametrize(("wish", "state"), [("cancel", "cancelled"), ("pause", "running")])
def test_a_command_stops_one_job(harness: CoreHarness, wish: str, state: str) -> None:
    bundle, (first, *others) = submit_bundle(harness)
    harness.send_command(first.task, wish)
    assert harness.stops == [(first, wish == "pause")]
    harness.end_job(bundle.build_job(first), "stopped")
    report_success(harness, bundle, others)
    harness.advance()
    assert [harness.run_state(key.task) for key in (first, *others)] == [state] + ["succeeded"] * 4
    assert (len(harness.started), harness.core.executor.active_count) == (5, 0)


@pytest.mark.parametrize("wish", ["priority", "pause"])
def test_a_job_may_succeed_in_its_bundle_after_a_command(harness: CoreHarness, wish: str) -> None:
    bundle, keys = submit_bundle(harness)
    harness.send_command(keys[2].task, wish, priority=9)
    report_success(harness, bundle, keys)
    assert {harness.run_state(key.task) for key in keys} == {"succeeded"}
    assert (len(harness.started), harness.core.executor.active_count) == (5, 0)


@pytest.mark.parametrize("wish", ["priority", "cancel"])
def test_a_command_right_after_the_success_of_a_job_changes_nothing(harness: CoreHarness, wish: str) -> None:
    bundle, keys = submit_bundle(harness)
    report_success(harness, bundle, keys[:1])
    harness.send_command(keys[0].task, wish, priority=9)
    assert (len(harness.started), harness.run_state(keys[0].task)) == (5, "succeeded")


def test_a_slow_bundle_is_not_taken_for_lost(harness: CoreHarness) -> None:
    bundle, keys = submit_bundle(harness)
    harness.advance(20.0, pace=1.0)
    report_success(harness, bundle, keys)
    assert {harness.run_state(key.task) for key in keys} == {"succeeded"}
    assert len(harness.started) == 5


def test_a_bundle_that_is_leased_again_runs_once(harness: CoreHarness) -> None:
    bundle, _ = submit_bundle(harness)
    harness.core.executor.accept_jobs(harness.name, JobBundle(bundle.first, bundle.specs), harness.now)
    harness.flush()
    assert (len(harness.started), harness.core.executor.running_count) == (5, 5)


def test_few_free_places_start_no_small_bundle() -> None:
    harness = CoreHarness(concurrency=64)
    harness.set_members()
    harness.submit(*[make_spec()] * 300)
    (bundle,) = harness.bundles
    keys = list(bundle.specs)
    for ended, sizes in ((keys[:SMALL_LEASE], [64]), (keys[SMALL_LEASE:MIN_REFILL], [64, MIN_REFILL])):
        report_success(harness, bundle, ended)
        assert [len(each.specs) for each in harness.bundles] == sizes


@pytest.mark.parametrize(("share", "size"), [(32, SMALL_LEASE), (10, 44), (0, 64)])
def test_a_steward_takes_at_once_only_the_places_that_no_other_node_has(share: int, size: int) -> None:
    steward, other = CoreHarness("a", concurrency=64), CoreHarness("b")
    for harness in (steward, other):
        harness.set_members(make_member("a"), make_member("b"))
    advance_all([steward, other], 3.0)
    steward.core.steward.accept_handover(range(8))
    steward.core.steward.handle_credit(other.name, Credit(share, 0))
    steward.submit(*[make_spec()] * 300)
    assert len(steward.bundles[0].specs) == size


def test_a_drain_stops_all_jobs(harness: CoreHarness) -> None:
    _, keys = submit_bundle(harness)
    harness.core.executor.drain_jobs()
    harness.flush()
    assert harness.stops == [(key, True) for key in keys]


def test_each_job_has_the_rate_of_its_task(harness: CoreHarness) -> None:
    harness.submit(*[make_spec(limits={"rate": rate}) for rate in (3.0, 4.0)] * 3)
    assert [[job.rate for job in bundle] for bundle in harness.bundles] == [[3.0] * 3, [4.0] * 3]


def test_mixed_priorities_stay_in_bundles_and_go_in_order(harness: CoreHarness) -> None:
    harness.core.executor.concurrency = 9
    harness.submit(*[make_spec(priority=number % 3) for number in range(9)])
    priorities = [[decode_spec(job.spec).priority for job in bundle] for bundle in harness.bundles]
    assert (priorities, len(harness.core.scheduler.tasks)) == ([[2] * 3, [1] * 3, [0] * 3], 0)


def list_common_parts(bundle: JobBundle) -> list[TaskSpec]:
    """Return the specs of the jobs without the one plain option that these tests use."""
    specs = [decode_spec(job.spec) for job in bundle]
    return [replace(spec, source=spec.source | {"url": ""}) for spec in specs]


def test_jobs_differ_only_in_their_key_and_plain_options() -> None:
    harness = CoreHarness(concurrency=64)
    harness.set_members()
    sections: list[dict[str, Any]] = [
        {}, {"priority": 1}, {"limits": {"timeout": 5}}, {"errors": {"max": 1}}, {"retry": {"attempts": 2}},
        {"sink": [{"plugin": "s"}]}, {"transform": [{"plugin": "t"}]},
    ]  # fmt: skip
    sources = [{"plugin": "solo"}, {"plugin": "solo", "idle_timeout": "1s"}]
    variants = list(itertools.product(range(3), sources, sections))
    harness.submit(*[make_spec(source=source | {"url": number}, **more) for number, source, more in variants])

    assert len(harness.bundles) == len(sources) * len(sections)
    for bundle in harness.bundles:
        first, *others = list_common_parts(bundle)
        assert others == [first, first]


def test_jobs_with_a_new_priority_form_a_bundle_of_their_own() -> None:
    harness = CoreHarness(concurrency=64)
    harness.set_members()
    harness.core.executor.paused = True
    tasks = harness.submit(*[make_spec(limits={"rate_key": "shop"})] * 6)
    task_id = parse_task_id(tasks[0]) or pytest.fail("no id")
    fact = build_bulk_command_fact(
        harness.core.replicator.ledgers[task_id.slot], task_id.submission, BitMap([1, 3, 5]),
        convert({"priority": 9}, COMMAND_TYPES["priority"]), writer=harness.core.writer, key="k", now_ms=harness.wall,
    )  # fmt: skip
    harness.core.write_facts(task_id.slot, [fact], harness.now, harness.wall)
    harness.flush()

    harness.core.executor.paused = False
    harness.advance(1.0)
    priorities = [[spec.priority for spec in list_common_parts(bundle)] for bundle in harness.bundles]
    assert priorities == [[9] * 3, [decode_spec(make_spec()).priority] * 3]


def test_tasks_whose_specs_an_earlier_submit_replaces_share_no_bundle(harness: CoreHarness) -> None:
    harness.core.executor.paused = True
    harness.submit(*[make_spec()] * 4, key="same")
    specs = [make_spec(errors={"max": number}) for number in range(4)]
    (earlier,) = split_submit(specs, tenant="t", key="same", region="local", slots=8)
    origin = SubmitOrigin(node="b", writer=make_writer(NodeId("b"), Boot(1)))
    facts = build_submit_facts(earlier, origin, tenant="t", key="same", now_ms=harness.wall - 1)
    harness.core.write_facts(earlier.slot, facts, harness.now, harness.wall)
    harness.flush()

    harness.core.executor.paused = False
    harness.advance(1.0)
    assert (harness.bundles, [job.spec for job in harness.started]) == ([], specs)


def test_named_tasks_share_no_bundle(harness: CoreHarness) -> None:
    harness.core.executor.paused = True
    for name in "abcd":
        harness.submit(make_spec(name=name), name=name)
    harness.core.executor.paused = False
    harness.advance(1.0)
    assert (harness.bundles, len(harness.started)) == ([], 4)


@pytest.mark.parametrize(
    "more",
    [{}, {"limits": {"rate": 3.0}}, {"errors": {"dead_letters": False}}, {"transform": [{"plugin": "fields"}]}],
    ids=str,
)
def test_a_job_gets_the_job_of_a_live_task(more: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    def start_first_job() -> Job:
        harness = CoreHarness()
        harness.set_members()
        info = harness.core.scheduler.node_info[harness.name]
        harness.core.scheduler.node_info[harness.name] = replace(info, plugins={**info.plugins, "transform:fields": ""})
        harness.submit(make_spec(**more))
        job = harness.started[0]
        key = job.checkpoint_key if "transform" in more else ""
        # A solo job reads neither its host nor the hints, and publishes the position that it has reached itself.
        results = job.results and replace(job.results, positions=())
        return replace(job, host="", hints={}, results=results, checkpoint_key=key)

    bundled = start_first_job()
    monkeypatch.setattr("node.core.scheduling.steward.can_queue_in_bulk", lambda _: False)
    assert asdict(bundled) == asdict(start_first_job())


FINDINGS = JobCounts(2, 2, fields={"": ["id"]}, names=BoundNames(columns={"": ["id"]}, bound={"": ["email"]}))


def test_what_a_job_has_found_stays_its_own(harness: CoreHarness) -> None:
    bundle, (first, *others) = submit_bundle(harness)
    other_findings = JobCounts(2, 2, names=BoundNames(columns={"": ["other"]}))
    done = [AlikeSuccesses(FINDINGS, [first], [0]), AlikeSuccesses(other_findings, others, [0] * len(others))]
    harness.core.handle_runner_reports([BundleReport(bundle, done)], harness.now, harness.wall)
    harness.flush()

    task = TaskReader(harness.core, parse_task_id(first.task) or pytest.fail("no id"), harness.wall)
    assert (task.get_state()[0], task.submission.tasks, harness.core.executor.active_count) == ("succeeded", {}, 0)
    assert collect_bound_names(task.live_task) == FINDINGS.names
    assert task.live_task.collect_seen_fields(0) == task.list_runs()[0].new_fields == FINDINGS.fields


@pytest.mark.parametrize(
    ("limits", "sizes", "running"),
    [
        ({}, [100], 8),
        ({"rate_key": "shop"}, [], 8),
        ({"rate_key": "shop"}, [100], 64),
        ({"rate_key": "shop"}, [100, 200_000], 16),
        ({"rate_key": "shop"}, [100, 5_000_000], 8),
        ({"rate_key": "shop"}, [1_000_000, 100], 64),
    ],
)
def test_small_answers_under_a_rate_key_share_their_places(
    harness: CoreHarness, limits: dict[str, str], sizes: list[int], running: int
) -> None:
    harness.submit(*[make_spec(limits=limits)] * 2000)
    for size in sizes:
        for _ in range(10):
            bundle = harness.bundles.pop()
            report_success(harness, bundle, list(bundle.specs), size)
    assert running * 7 / 8 < harness.core.executor.running_count <= running  # the last place may be partly taken


def test_expected_records_and_allowed_errors_stay_in_a_bundle(harness: CoreHarness) -> None:
    harness.submit(*[make_spec(expect={"records": 2}, errors={"max": 7})] * 3)
    (bundle,) = harness.bundles
    assert [(job.min_records, job.dead_budget) for job in bundle] == [(2, 7)] * 3


def make_remote_bundle(count: int = 4, **info: Any) -> tuple[CoreHarness, CoreHarness, list[str]]:
    """Return a steward that cannot run its tasks, the node to which it has leased them, and the tasks."""
    harnesses = steward, other = CoreHarness("a"), CoreHarness("b", concurrency=16)
    members = make_member("a"), make_member("b")
    for harness in harnesses:
        harness.set_members(*members)
    advance_all([*harnesses], 3.0)
    steward.core.steward.accept_handover(range(8))
    steward.core.scheduler.node_info[steward.name] = replace(
        make_node_info(steward.name), **info or {"collects": False}
    )
    return steward, other, steward.submit(*[make_spec()] * count)


@pytest.mark.parametrize("lose", [None, messages.BundleSucceeded, messages.Acknowledged])
def test_a_bundle_on_another_node_runs_once(lose: type[messages.ReplicaMessage] | None) -> None:
    steward, other, tasks = make_remote_bundle()
    deliver_messages(steward, other)
    report_success(other, other.bundles[0], list(other.jobs))
    deliver_messages(steward, other, lose=lose)
    assert other.core.executor.active_count == (4 if lose else 0)
    advance_all([steward, other], 2.0 if lose else 0.0)
    assert set(map(steward.run_state, tasks)) == {"succeeded"}
    assert (len(other.started), other.core.executor.active_count) == (4, 0)


@pytest.mark.parametrize("lose", [None, messages.BundleSucceeded])
async def test_jobs_that_differ_only_in_size_share_a_message_and_an_outcome(
    lose: type[messages.ReplicaMessage] | None,
) -> None:
    steward, other, tasks = make_remote_bundle()
    deliver_messages(steward, other)
    counts = [JobCounts(rows, rows, bytes=size) for rows, size in ((1, 30), (2, 40), (1, 10), (1, 20))]
    progress: list[BundleProgress] = []
    successes = BundleSuccesses(progress.append)
    for each, key in reversed(list(zip(counts, other.jobs, strict=True))):
        successes.add_success(0, key, each)
    await asyncio.sleep(0)
    other.core.handle_runner_reports([BundleReport(other.bundles[0], progress[0].done)], other.now, other.wall)
    other.flush()
    sent = [message for _, message in other.outbox if isinstance(message, messages.BundleSucceeded)]
    assert (len(sent), any(message.sizes for message in sent)) == (2, True)

    deliver_messages(steward, other, lose=lose)
    advance_all([steward, other], 2.0)
    readers = [steward.get_reader(task) for task in tasks]
    runs = [reader.list_runs()[0] for reader in readers]
    assert [(run.records.written, run.bytes) for run in runs] == [(each.written, each.bytes) for each in counts]
    assert steward.core.steward.results.counters.read_bytes["t"] == 100
    groups = [outcome.group for outcome in readers[0].submission.outcomes]
    assert (len(groups), any(group.sizes for group in groups)) == (2, True)


def test_many_unconfirmed_successes_are_repeated_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.core.scheduling.executor.MAX_RESENDS_PER_TICK", 2)
    steward, other, tasks = make_remote_bundle(5)
    deliver_messages(steward, other)
    report_success(other, other.bundles[0], list(other.jobs))
    for seconds in (1.5, 0.05, 0.05):
        other.advance(seconds)
    sent = [message.reports for _, message in other.outbox if isinstance(message, messages.Reports) and message.reports]
    assert [[report.key.task for report in reports] for reports in sent] == [tasks[:2], tasks[2:4], tasks[4:]]


def test_jobs_that_are_leased_again_after_their_success_do_not_run() -> None:
    steward, other, tasks = make_remote_bundle()
    deliver_messages(steward, other)
    report_success(other, other.bundles[0], list(other.jobs))
    other.outbox.clear()
    steward.outbox.append((other.name, messages.LeaseBundle(pack_bundle(other.bundles[0]))))
    deliver_messages(steward, other)
    assert (set(map(steward.run_state, tasks)), len(other.started)) == ({"succeeded"}, 4)


def test_a_job_on_another_node_is_cancelled_by_itself() -> None:
    steward, other, tasks = make_remote_bundle()
    steward.send_command(tasks[0], "cancel")
    deliver_messages(steward, other)
    first, *others = other.jobs
    assert other.stops == [(first, False)]
    report_success(other, other.bundles[0], others)
    deliver_messages(steward, other)
    assert list(map(steward.run_state, tasks)) == ["cancelled"] + ["succeeded"] * 3


def test_a_lost_bundle_is_leased_again() -> None:
    steward, other, _ = make_remote_bundle()
    deliver_messages(steward, other, lose=messages.LeaseBundle)
    assert not other.started
    advance_all([steward, other], 9.0)
    assert len(other.started) == 4


def test_the_bundle_of_a_dead_node_is_leased_again() -> None:
    steward, _, _ = make_remote_bundle()
    assert not steward.started
    steward.set_members(make_member("a"), make_member("b", state=MemberState.DEAD, since=steward.now))
    steward.advance(1.0)
    assert len(steward.started) == 4


@pytest.mark.parametrize(("info", "seconds"), [({"collects": False}, 0.0), ({"plugins": {}}, 0.01)])
def test_the_next_bundle_follows_at_once(info: dict[str, Any], seconds: float) -> None:
    steward, other, _ = make_remote_bundle(3000, **info)
    deliver_messages(steward, other)
    for number in range(3):
        report_success(other, other.bundles[number], list(other.bundles[number].specs))
        deliver_messages(steward, other)
        advance_all([steward, other], seconds, pace=0.01)
        assert len(other.bundles) > number + 1


def test_a_malformed_success_ends_no_task() -> None:
    steward, other, (task, *_) = make_remote_bundle()
    for ids in ([], ["x"], [task, "x"], [task, "001"]):
        keys = [JobKey(task_id, "0-submit", "solo", "0") for task_id in ids]
        other.outbox.append((steward.name, messages.BundleSucceeded(keys, JobCounts(), (1, "a", 1))))
    advance_all([steward, other], 0.3)
    assert steward.run_state(task) == ""
