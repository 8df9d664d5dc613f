"""Plans and ends the runs of a task on a harness, as its executors would."""

from typing import Any

from collect_node.plugin import ShardPlan
from node.core.protocol.jobs import Job
from state.facts import SinkSettings, StreamPlan, make_publish_key, make_shard_key
from tests.node.core.harness import CoreHarness, advance_all
from tests.support.takeovers import find_steward

RANGE = {"field": "day", "from": 0, "to": 30}


def finish_run(harness: CoreHarness, task: str, *, written: int = 1) -> None:
    """Let every shard and the publish of the task's run succeed."""
    for job in harness.find_jobs("shard", task):
        harness.end_job(job, written=written)
    harness.advance()
    harness.end_job(harness.only_job("publish", task))
    harness.advance()


def plan_range_run(harness: CoreHarness, task: str, **covers: tuple[int, int]) -> Job:
    """Plan the waiting run with these shards; its plan job."""
    plan = harness.only_job("plan", task)
    harness.end_plan(plan, *covers, **covers)
    harness.advance()
    return plan


def collect_started_runs(harness: CoreHarness, seconds: float) -> list[str]:
    """Let time pass, and end each run at once. Returns the runs."""
    runs = []
    for _ in range(round(seconds / 5)):
        harness.advance(5.0, pace=5.0)
        for job in harness.find_jobs("plan"):
            runs.append(job.key.run)
            harness.end_job(job, "failed", error="x", code="x", retryable=False)
    return runs


def plan_streams(harness: CoreHarness, names: str, **source_state: Any) -> None:
    """End the plan job as an executor would: each stream has one shard, and continues from its cursor."""
    job, streams = harness.only_job("plan"), []
    for name in names:
        cursor = job.stream_states[name].cursor if name in job.stream_states else None
        streams.append(
            StreamPlan(
                name, mode="incremental", cursor_field="n", sinks=[SinkSettings()], cursor=cursor,
                since=(cursor, False), source_state=source_state,
            )
        )  # fmt: skip
    keys = [*(make_shard_key(name, "0") for name in names), *map(make_publish_key, names)]
    harness.end_job(job, "planned", plans=tuple(ShardPlan(key=key) for key in keys), stream_plans=tuple(streams))


def find_job(harnesses: list[CoreHarness], key: str) -> tuple[CoreHarness, Job]:
    (match,) = ((harness, job) for harness in harnesses for job in harness.jobs.values() if job.key.shard == key)
    return match


def end_job(harnesses: list[CoreHarness], key: str, state: str = "done", **fields: Any) -> Job:
    harness, job = find_job(harnesses, key)
    harness.end_job(job, state, **fields)
    advance_all(harnesses, 0.5)
    return job


def complete_run(harnesses: list[CoreHarness], task: str, **shard: Any) -> None:
    """Plan the waiting run, and let it succeed."""
    owner = find_steward(harnesses, task)
    (holder,) = (harness for harness in harnesses if harness.find_jobs("plan", task))
    holder.end_plan(holder.only_job("plan", task), "x", x=(0, 30))
    advance_all(harnesses, 0.5)
    (holder,) = (harness for harness in harnesses if harness.find_jobs("shard", task))
    holder.end_job(holder.only_job("shard", task), written=1, **shard)
    advance_all(harnesses, 0.5)
    (holder,) = (harness for harness in harnesses if harness.find_jobs("publish", task))
    holder.end_job(holder.only_job("publish", task))
    advance_all(harnesses, 0.5)
    assert find_steward(harnesses, task) is owner
