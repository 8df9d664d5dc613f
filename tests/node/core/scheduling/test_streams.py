"""A run of several streams, in the steward: each stream is published on its own, and keeps its own state."""

from typing import Any

import pytest

from collect_node.plugin import ShardPlan
from node.core.history import SubmissionHistory
from node.core.protocol.wire import pack_job
from node.core.scheduling.stream_state import collect_stream_states
from node.core.stream_view import describe_with_streams
from node.services.alerts.messages import summarize_alert
from node.services.alerts.symptoms import find_symptoms, group_symptoms
from node.services.tasks.queries.streams import describe_streams
from plugins.catalog.registry import Registry
from state.facts import StreamPlan, make_publish_key, make_shard_key
from tests.node.core.harness import CoreHarness, advance_all, make_spec
from tests.node.core.scheduling.pruning import INCREMENTAL, get_stored_facts, submit_scheduled
from tests.node.core.scheduling.runs import end_job, plan_streams
from tests.support.takeovers import fail_over, find_steward, make_mesh


def start_run(names: str) -> tuple[CoreHarness, str]:
    harness = CoreHarness()
    harness.set_members()
    (task,) = harness.submit(make_spec("many", **INCREMENTAL))
    plan_streams(harness, names)
    return harness, task


def read_cursors(harness: CoreHarness, task: str) -> dict[str, Any]:
    return {name: state.cursor for name, state in collect_stream_states(harness.get_reader(task).facts).items()}


@pytest.mark.costly
def test_pruning_keeps_the_state_of_each_stream() -> None:
    (pruned, task), (whole, _) = submit_scheduled(**INCREMENTAL), submit_scheduled(1000, **INCREMENTAL)
    for number in range(1, 20):
        for harness in (pruned, whole):
            harness.advance(60 - harness.wall / 1000 % 60 + 1, pace=61)
            plan_streams(harness, "ab", **{f"part {number}": number})
            end_job([harness], "a/0", written=1, max_cursor=number)
            end_job([harness], "a/(publish)")
            end_job([harness], "b/0", written=1, max_cursor=number)
            end_job([harness], "b/(publish)", "failed" if number > 3 else "done", retryable=False, error="no room")
    assert pruned.started == whole.started
    assert pruned.get_reader(task).facts.summaries
    assert read_cursors(pruned, task) == {"a": 19, "b": 3}
    assert [*collect_stream_states(pruned.get_reader(task).facts)["b"].source_state.values()] == [1, 2, 3]
    at = pruned.get_reader(task).id
    restored = SubmissionHistory(at.slot, at.submission, get_stored_facts(pruned, task)).build_task().facts
    assert collect_stream_states(restored) == collect_stream_states(whole.get_reader(task).facts)
    shown = describe_with_streams(pruned.get_reader(task))
    assert (shown.last_run, shown.last_error) == ("partial", "table b failed: no room")
    symptoms = list(find_symptoms(pruned.get_reader(task).live_task, {}, now_ms=pruned.wall, linger=0))
    assert shown.last_fault is not None
    expected = f" partly failed: on {shown.last_fault.host}: table b"
    assert any(expected in summarize_alert(group) for group in group_symptoms(symptoms, ()))
    assert ("failed", "table b failed: no room") in [(symptom.rule, symptom.example.text) for symptom in symptoms]
    assert [(row.state, row.cursor) for row in shown.streams] == [("succeeded", 19), ("failed", 3)]


def test_the_status_of_a_task_and_of_its_streams_follows_its_runs() -> None:
    harness, task = submit_scheduled(**INCREMENTAL)

    def read_statuses() -> list[str]:
        reader = harness.get_reader(task)
        return [reader.describe_task().status, *(stream.status for stream in describe_streams(reader, Registry()))]

    def read_times() -> list[str | None]:
        reader = harness.get_reader(task)
        return [reader.describe_task().copied_at, *(each.copied_at for each in describe_streams(reader, Registry()))]

    def run_streams(end_of_b: str) -> None:
        harness.advance(60 - harness.wall / 1000 % 60 + 1, pace=61)
        plan_streams(harness, "ab")
        for key in ("a/0", "a/(publish)", "b/0"):
            end_job([harness], key, max_cursor=1)
        end_job([harness], "b/(publish)", end_of_b, retryable=False, error="no room" * (end_of_b == "failed"))

    assert (read_statuses(), read_times()) == (["scheduled"], [None])
    run_streams("done")
    assert read_statuses() == ["healthy", "succeeded", "succeeded"]
    first = harness.get_reader(task).list_runs()[0].started_at
    harness.advance(60 - harness.wall / 1000 % 60 + 1, pace=61)
    harness.end_job(harness.only_job("plan"), "failed", retryable=True, error="the source is down")
    assert read_statuses() == ["retrying"] * 3
    harness.advance(10)
    harness.end_job(harness.only_job("plan"), "failed", retryable=False, error="the source is down")
    harness.advance(1)
    assert (read_statuses(), read_times()) == (["failing", "failed", "failed"], [first] * 3)
    assert [row.error for row in describe_with_streams(harness.get_reader(task)).streams] == ["the source is down"] * 2
    run_streams("failed")
    last = harness.get_reader(task).list_runs()[-1].started_at
    assert (read_statuses(), read_times()) == (["partial", "succeeded", "failed"], [first, last, first])
    harness.send_command(task, "pause")
    assert read_statuses() == ["paused", "paused", "failed"]


def test_a_new_steward_publishes_only_the_remaining_streams() -> None:
    harnesses = make_mesh("a", "b", "c")
    (task,) = harnesses[0].submit(make_spec("many", **INCREMENTAL))
    advance_all(harnesses, 1)
    plan_streams(next(harness for harness in harnesses if harness.find_jobs("plan")), "abc")
    advance_all(harnesses, 0.5)
    end_job(harnesses, "a/0", written=1, max_cursor=1)
    end_job(harnesses, "a/(publish)")
    end_job(harnesses, "b/0", written=2, max_cursor=2)
    rest = fail_over(harnesses, find_steward(harnesses, task))
    advance_all(rest, 10)
    assert pack_job(end_job(rest, "b/(publish)")).records == 2
    end_job(rest, "c/0", written=3, max_cursor=3)
    end_job(rest, "c/(publish)")
    assert rest[0].run_state(task) == "succeeded"
    assert read_cursors(rest[0], task) == {"a": 1, "b": 2, "c": 3}


def test_a_cancelled_run_keeps_the_cursors_of_the_streams_that_it_has_published() -> None:
    harness, task = start_run("ab")
    end_job([harness], "a/0", written=1, max_cursor=1)
    harness.send_command(task, "cancel")
    harness.advance(2)
    assert harness.run_state(task) == "running"
    end_job([harness], "a/(publish)")
    harness.advance(2)
    assert harness.run_state(task) == "cancelled"
    assert read_cursors(harness, task) == {"a": 1, "b": None}


def test_shards_that_a_sink_has_lost_run_again() -> None:
    harness, task = start_run("ab")
    end_job([harness], "a/0", written=5, max_cursor=5, position=5)
    end_job([harness], "a/(publish)", "failed", lost_shards=("0",))
    assert end_job([harness], "a/0", written=4, max_cursor=4, position=4).resume is None
    assert pack_job(end_job([harness], "a/(publish)")).records == 4
    end_job([harness], "b/0", "failed", retryable=False)
    assert (harness.run_state(task), read_cursors(harness, task)) == ("partial", {"a": 4, "b": None})


def plan_related_streams(harnesses: list[CoreHarness], *streams: StreamPlan) -> str:
    (task,) = harnesses[0].submit(make_spec("many", **INCREMENTAL))
    advance_all(harnesses, 1)
    harness = next(harness for harness in harnesses if harness.find_jobs("plan"))
    keys = [key for stream in streams for key in (make_shard_key(stream.name, "0"), make_publish_key(stream.name))]
    harness.end_job(
        harness.only_job("plan"), "planned", plans=tuple(ShardPlan(key=key) for key in keys), stream_plans=streams
    )
    advance_all(harnesses, 0.5)
    return task


def list_running_shards(harnesses: list[CoreHarness]) -> list[str]:
    return sorted(job.key.shard for harness in harnesses for job in harness.jobs.values())


def test_a_cycle_is_published_by_one_job_also_under_a_new_steward() -> None:
    harnesses = make_mesh("a", "b", "c")
    cycle = [StreamPlan("a", together=True), StreamPlan("b", after=["a"], together=True)]
    task = plan_related_streams(harnesses, *cycle, StreamPlan("c", after=["b"]))
    end_job(harnesses, "a/0", written=1)
    end_job(harnesses, "b/0", written=2)
    assert list_running_shards(harnesses) == ["c/0"]
    rest = fail_over(harnesses, find_steward(harnesses, task))
    advance_all(rest, 10)
    end_job(rest, "c/0", written=3)
    assert list_running_shards(rest) == ["a/(publish)"]
    assert [job.records for job in pack_job(end_job(rest, "a/(publish)")).related] == [2, 3]
    assert [pack_job(end_job(rest, key)).related for key in ("b/(publish)", "c/(publish)")] == [(), ()]
    assert rest[0].run_state(task) == "succeeded"


def test_a_refused_parent_is_published_with_the_children_that_were_read() -> None:
    harnesses = make_mesh("a")
    task = plan_related_streams(harnesses, StreamPlan("a"), StreamPlan("b", after=["a"]), StreamPlan("c", after=["a"]))
    end_job(harnesses, "a/0", written=1)
    end_job(harnesses, "a/(publish)", "failed", error="refused", retryable=False)
    end_job(harnesses, "b/0", written=2)
    end_job(harnesses, "c/0", "failed", error="unreadable", retryable=False)
    leader = end_job(harnesses, "a/(publish)", "failed", error="refused", retryable=False)
    assert [job.key.shard for job in pack_job(leader).related] == ["b/(publish)"]
    end_job(harnesses, "b/(publish)")
    assert harnesses[0].run_state(task) == "partial"
