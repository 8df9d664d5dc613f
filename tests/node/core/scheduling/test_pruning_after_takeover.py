"""What a steward has published stays known, even if the steward that began the run has pruned it as unpublished."""

from typing import Any

import pytest

from collect_node.plugin import ShardPlan
from gossip.member import MemberState
from node.core.history import SubmissionHistory
from node.core.scheduling.stream_state import collect_stream_states
from state import merge
from state.entries import TaskFacts
from tests.node.core.harness import CoreHarness, make_member
from tests.node.core.scheduling.pruning import INCREMENTAL, RANGE, get_stored_facts, submit_scheduled
from tests.node.core.scheduling.runs import end_job, plan_streams


def begin_run(fields: dict[str, Any]) -> tuple[CoreHarness, str]:
    first, task = submit_scheduled(1, **fields)
    first.advance(60 - first.wall / 1000 % 60 + 1, pace=61)
    return first, task


def take_over(first: CoreHarness) -> CoreHarness:
    """Return a second steward, which knows what the first has written so far, and is cut off from it."""
    second = CoreHarness("b", now=first.now)
    assert all(map(second.core.load_envelope, first.log.values()))
    second.set_members(make_member("a", state=MemberState.DEAD), make_member("b"))
    second.advance(10, pace=1)
    return second


def cancel_and_prune_run(first: CoreHarness, task: str) -> None:
    (run,) = first.get_reader(task).facts.runs
    first.send_command(task, "abandon", run=run)
    first.jobs.clear()
    first.advance(60 - first.wall / 1000 % 60 + 1, pace=61)
    first.end_job(first.only_job("plan"), "failed", retryable=False)
    first.advance()
    assert run not in first.get_reader(task).facts.runs


def merge_histories(first: CoreHarness, second: CoreHarness, task: str) -> list[TaskFacts]:
    """End the partition. Return the task's facts at each steward, and as a node reads them after a restart."""
    at = first.get_reader(task).id
    for receiver, sender in ((first, second), (second, first)):
        ledger = sender.core.replicator.ensure_ledger(at.slot)
        ledger.compact()
        receiver.core.replicator.merge_snapshot(ledger.build_snapshot(), {})
    restored = SubmissionHistory(at.slot, at.submission, get_stored_facts(second, task)).build_task()
    return [first.get_reader(task).facts, second.get_reader(task).facts, restored.facts]


@pytest.mark.core
def test_the_source_state_and_the_covered_ranges_stay() -> None:
    first, task = begin_run(RANGE)
    plans = (ShardPlan(key="0", covers=(0, 1)), ShardPlan(key="1", covers=(1, 2)))
    first.end_job(first.only_job("plan"), "planned", plans=plans, notes={"file": 1})
    end_job([first], "0", written=1)

    second = take_over(first)
    end_job([second], "1", written=1)
    second.end_job(second.only_job("publish"))
    cancel_and_prune_run(first, task)

    for facts in merge_histories(first, second, task):
        assert merge.merge_source_state(facts, 0) == {"file": 1}
        assert [part for _, part in merge.list_covered_ranges(facts, 0)] == [(0, 1), (1, 2)]


@pytest.mark.parametrize("published", ["a", "ab"], ids=["open run", "finished run"])
def test_the_state_of_a_published_stream_stays(published: str) -> None:
    first, task = begin_run(INCREMENTAL)
    plan_streams(first, "ab", file=1)
    (run,) = first.get_reader(task).facts.runs

    second = take_over(first)
    for name in published:
        end_job([second], f"{name}/0", written=1, max_cursor=7)
        end_job([second], f"{name}/(publish)")
    cancel_and_prune_run(first, task)

    for facts in merge_histories(first, second, task):
        states = collect_stream_states(facts)
        for name in published:
            assert (states[name].cursor, states[name].source_state, states[name].published) == (7, {"file": 1}, run)
