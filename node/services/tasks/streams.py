"""Describes each stream of a task over all runs that are kept: its freshness, its rows and its schema."""

import contextlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import msgspec

from collect_node.plugin import Schema
from collect_node.plugin.changes import ChangePosition
from collect_node.schema.tasks import LogEntry, Run, StreamDetail, StreamStatus, Task
from node.api.route import get
from node.calls import handles
from node.core.change_view import find_change_position
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader, format_timestamp
from node.execution.host.change_rules import choose_change_modes
from node.services.tasks.read import TaskCall
from node.services.tasks.replicas import READ_TASK, PathTask, Replicas
from node.services.tasks.store import TaskStore
from plugins.registry import Registry
from state import merge
from state.facts import Totals, make_publish_key, split_shard_key


class ReadStreams(TaskCall[list[StreamDetail]], name="streams"):
    pass


class StreamRun(NamedTuple):
    """What one run did with one stream. `load` is equal for a run and its retries."""

    run: Run
    load: str
    generation: int
    is_published: bool
    written: int
    schema_changes: list[str]


class TaskStreams:
    tag = "tasks"

    def __init__(self, replicas: Replicas, store: TaskStore, registry: Registry) -> None:
        self._replicas = replicas
        self._store = store
        self._registry = registry

    @get("/v1/tasks/{id}/streams", **READ_TASK)
    async def read_streams(self, task: PathTask) -> list[StreamDetail]:
        """List the streams of a task with their freshness, rows and schema changes. Empty before the first run."""
        return await self._replicas.read_about(task, ReadStreams)

    @handles
    async def _answer_streams(self, call: ReadStreams) -> list[StreamDetail]:
        return describe_streams(self._store.open_task(call.id), self._registry)


def describe_streams(reader: TaskReader, registry: Registry) -> list[StreamDetail]:
    """Describe the streams of a task. The list is empty before its first run."""
    task = describe_with_streams(reader)
    if position := find_change_position(reader.live_task):
        return list(_describe_tables(reader, task, position, registry))
    history = defaultdict[str, list[StreamRun]](list)
    for run in reader.list_runs():
        for name, stream_run in _split_run(reader, run):
            history[name].append(stream_run)
    return [_describe_stream(reader, status, history[status.name]) for status in _list_statuses(reader, task)]


def _list_statuses(reader: TaskReader, task: Task) -> list[StreamStatus]:
    """Return the streams of the task. If its plans name none, the whole task is one stream."""
    if task.streams or task.run is None:
        return task.streams
    section = reader.effective.spec.incremental
    status = StreamStatus(
        name="", state=task.run.state, mode=task.mode, records=task.run.records, bytes=task.run.bytes,
        error=task.run.error, cursor_field=section.field if section else None, dead_letters=task.dead_letters,
    )  # fmt: skip
    status.cursor = reader.compute_coverage().cursor
    return [status]


def _split_run(reader: TaskReader, run: Run) -> Iterator[tuple[str, StreamRun]]:
    facts = reader.facts.runs.get(run.id)
    fact = facts and merge.pick_run_fact(facts.facts)
    plan = facts and merge.pick_plan(facts)
    load = (fact and fact.origin) or run.id
    if not (facts and plan and any(stream.name for stream in plan.streams)):
        is_published = fact.published if fact else run.state == "succeeded"
        yield (
            "",
            StreamRun(run, load, fact.generation if fact else 0, is_published, run.records.written, run.schema_changes),
        )
        return
    totals = defaultdict[str, Totals](Totals)
    for key, shard in facts.ended.items():
        name = split_shard_key(key)[0]
        totals[name] = totals[name].add(shard.totals)
    for stream in plan.streams:
        publish = facts.ended.get(make_publish_key(stream.name))
        total = totals[stream.name]
        is_published = publish is not None and publish.state == "succeeded"
        yield stream.name, StreamRun(run, load, stream.generation, is_published, total.written, [*total.schema_changes])


def _describe_stream(reader: TaskReader, status: StreamStatus, runs: list[StreamRun]) -> StreamDetail:
    detail = StreamDetail(**msgspec.structs.asdict(status), columns=_find_columns(reader, status.name))
    detail.dead_letters = status.dead_letters if status.name else len(merge.collect_letter_ids(reader.facts))
    changes = {(summary.load, text): summary.run for summary in reversed(runs) for text in summary.schema_changes}
    detail.schema_changes = [
        LogEntry(run.started_at or "", text.removeprefix(f"{status.name}: ")) for (_, text), run in changes.items()
    ]
    published = [summary for summary in runs if summary.is_published]
    loads = [summary for summary in published if summary.run.id not in reader.live_task.replay_runs]
    if not loads:
        return detail
    last = next(
        summary for summary in loads if summary.load == loads[-1].load
    )  # a retry keeps what the first attempt has read
    first = (
        last if status.mode == "full" else next(summary for summary in loads if summary.generation == last.generation)
    )
    detail.rows = sum(
        {summary.load: summary.written for summary in published if summary.run.id >= first.run.id}.values()
    )
    detail.rows_since = first.run.started_at
    detail.copied_at = last.run.started_at
    return detail


def _find_columns(reader: TaskReader, name: str) -> dict[str, str | None]:
    """Return the fields of the source as the latest plan has them, or else as the latest run has sampled them."""
    for _, facts in sorted(reader.facts.runs.items(), reverse=True):
        if plan := merge.pick_plan(facts):
            text = next((stream.schema for stream in plan.streams if stream.name == name), "")
            stored: Any = msgspec.json.decode(text) if text else plan.schema
            with contextlib.suppress(msgspec.ValidationError):
                return {field.name: str(field.type) for field in msgspec.convert(stored, Schema).fields}
        profiles = fact.streams if (fact := merge.pick_run_fact(facts.facts)) else {}
        fields = [
            field
            for stream_name, profile in profiles.items()
            if name in ("", stream_name)
            for field in profile.fields or ()
        ]
        if fields:
            return dict.fromkeys(fields)
    return {}


def _describe_tables(
    reader: TaskReader, task: Task, position: ChangePosition, registry: Registry
) -> Iterator[StreamDetail]:
    """Describe the tables of a task with change data capture. They share one shard, and so one lag."""
    assert task.changes is not None
    changes = [
        (_find_changed_table(text, position.tables), LogEntry(run.started_at or "", text))
        for run in reversed(reader.list_runs())
        for text in run.schema_changes
    ]
    sinks = choose_change_modes(reader.effective.spec, registry).sink
    state_of_task = task.last_run if task.state == "scheduled" and task.last_run else task.state
    following = "streaming" if task.state == "running" else state_of_task
    for name, table in sorted(position.tables.items()):
        state = table.shown_status or ("loading" if table.load else following)
        is_current = table.live and not table.status
        yield StreamDetail(
            name=name,
            state=state,
            mode="changes",
            write_modes=[sink.get("mode") or "append" for sink in sinks],
            error=table.shown_reason if table.shown_status else None,
            warnings=[table.reason] if table.reason and not table.shown_status else [],
            dead_letters=task.changes.dead_letters.get(name, 0) if len(position.tables) > 1 else task.dead_letters,
            rows=table.records,
            lag_s=task.changes.lag_s if is_current else None,
            copied_at=format_timestamp(int(1000 * (position.at - position.lag))) if is_current else None,
            schema_changes=[change for changed, change in changes if changed in (name, None)],
        )


def _find_changed_table(text: str, names: Collection[str]) -> str | None:
    """Return the table that a schema change concerns. The text may name its copy, such as "orders_history"."""
    named = match[1] if (match := re.search(r"\btable (\S+)", text)) else ""
    return max((name for name in names if name in named), key=len, default=None)
