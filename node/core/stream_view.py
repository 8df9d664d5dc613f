"""The streams of a task as the API shows them: each with its settings, and with what its last planned run has done."""

import functools
from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from collect_node._data import ordering
from collect_node.schema.tasks import RecordCounts, Run, StreamStatus, Task
from node.core.plan_view import describe_stream_plan
from node.core.scheduling.shards import OPEN_STATES
from node.core.shard_view import ShardReader, ShardStatus
from node.core.task_view import TaskReader, totals_to_records
from node.spec.masks import conceal_cursor
from state import merge
from state.facts import RunFact, StreamPlan, Totals, make_publish_key, split_shard_key

_Shards = dict[str, tuple[str, ShardStatus | None]]
"""Shard key -> its state and its last progress."""


def describe_with_streams(reader: TaskReader, run: Run | None = None) -> Task:
    """Describe a task together with its streams, which lists of tasks leave out.

    If `run` is given, it is shown instead of the latest run.
    """
    task = reader.describe_task()
    task.run = run or task.run
    task.streams = _list_streams(reader, run.id if run else None)
    return task


def _list_streams(reader: TaskReader, only_run: str | None) -> list[StreamStatus]:
    """Describe the streams of `only_run`, or of the last run with a plan. Empty if the source has no streams or keys.

    If a later run has failed before it had a plan, for example because the source is down, all streams have failed.
    """
    runs = reader.facts.runs
    failure = None
    for name in reader.live_task.iter_load_names():
        if only_run not in (None, name):
            continue
        if (plan := merge.pick_plan(runs[name])) is None:
            fact = merge.pick_run_fact(runs[name].facts)
            if failure is None and fact is not None and fact.state == "failed":
                failure = fact
            continue
        if not plan.streams:
            break
        rows = _describe_run_streams(reader, name, plan.streams)
        return rows if failure is None else [_mark_stream_failed(row, failure) for row in rows]
    return []


def _describe_run_streams(reader: TaskReader, run: str, streams: list[StreamPlan]) -> list[StreamStatus]:
    live = reader.live_run
    shard_reader = ShardReader(reader.facts.runs[run], live if live and live.name == run else None)
    shards = defaultdict[str, _Shards](dict)
    for state, shard, status in shard_reader.read_page(slice(0, None), by_state=False):
        shards[split_shard_key(shard.key)[0]][shard.key] = state, status
    letters = Counter(split_shard_key(letter.shard)[0] for _, letter in merge.list_dead_letters(reader.facts))

    rows = [_describe_stream_run(stream, shards[stream.name], letters[stream.name]) for stream in streams]
    for row in rows:
        row.cursor = conceal_cursor(reader.effective.spec, row.name, row.cursor)
    if not rows[0].name:  # a task's only stream has the cursor of the task and the state of the run
        rows[0].cursor = reader.compute_coverage().cursor
        rows[0].state = shard_reader.fact.state if shard_reader.fact else "running"
    return rows


def _mark_stream_failed(row: StreamStatus, run: RunFact) -> StreamStatus:
    if row.state in ("skipped", "missing"):
        return row
    return replace(row, state="failed", error=run.error, fault=run.fault, records=RecordCounts(), bytes=0)


def _describe_stream_run(stream: StreamPlan, shards: _Shards, dead_letters: int) -> StreamStatus:
    """Describe what a run has done with one stream. `shards` are the stream's shards, including the publishing one."""
    row = describe_stream_plan(stream)
    row.dead_letters = dead_letters
    # The stream was skipped, is missing, or has failed during planning, so it has no shards.
    if stream.status:
        return row

    statuses = [status for _, status in shards.values() if status is not None]
    totals = functools.reduce(Totals.add, (status.totals for status in statuses), Totals())
    row.records = totals_to_records(totals)
    row.bytes = totals.bytes
    if failed := next((status for status in statuses if status.error and status.state != "succeeded"), None):
        row = replace(row, error=failed.error, fault=failed.fault)

    state, published = shards.get(make_publish_key(stream.name), ("", None))
    if state == "succeeded" and published is not None:
        row.state = "partial" if totals.dead else "succeeded"
        row.cursor = ordering.unwrap_cursor(published.max_cursor)
    else:
        row.state = _summarize_states(state for state, _ in shards.values())
    return row


def _summarize_states(shard_states: Iterable[str]) -> str:
    states = set(shard_states)
    if "failed" in states:
        return "failed"
    if states.isdisjoint(OPEN_STATES):
        return "cancelled"
    return "pending" if states == {"pending"} else "running"
