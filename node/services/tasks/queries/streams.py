"""Describes the streams of one task with their freshness, rows and schema, and lists the streams of all tasks."""

import asyncio
import contextlib
import heapq
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, get_args

import msgspec
from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import Notice
from collect_node.grouping import group_pairs
from collect_node.plugin import Permanent, Schema
from collect_node.schema.tasks import (
    LogEntry,
    Run,
    StreamDetail,
    StreamPage,
    StreamStatus,
    StreamSummary,
    StreamTone,
    Task,
    TaskEndpoint,
)
from collect_node.site_status import CRITICAL, PROBLEM_RULES
from node.api.request import PageSize, TenantFilter
from node.api.response import cancel_on_disconnect
from node.api.route import get
from node.base.calls import ReadTaskScan, TaskSearch, handles
from node.core.change_view import find_change_position
from node.core.scheduling.bound_names import collect_bound_names
from node.core.status_view import choose_stream_status
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader, format_timestamp
from node.execution.host.change_rules import can_replay_letters, choose_change_modes
from node.replication_slots import REPLICATION_SLOT_LAG
from node.service import ServiceHost
from node.services.tasks.queries.listing import MAX_NAME_PATTERN, PageCursor, SlotSearch, TaskLists, parse_offset
from node.services.tasks.queries.read import TaskCall
from node.services.tasks.queries.site_summaries import add_site_summaries
from node.services.tasks.storage.replicas import READ_TASK, PathTask, Replicas
from node.services.tasks.storage.store import TaskStore
from node.spec.diff_tasks import DIFFERENT
from node.spec.endpoints import describe_endpoint, describe_sink
from node.spec.stream_sources import omits_endpoint
from node.spec.streams import add_subfolder, fill_stream_name, hash_stream_rules
from plugins.catalog.registry import Registry, UnknownPlugin
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.facts import Totals, make_publish_key, split_shard_key

MAX_SEARCHED_TASKS = 2000
"""Maximum tasks whose streams one node lists. Streams are not in the index."""
YIELD_AFTER = 0.005
"""Seconds after which a search yields to other work."""
REMEDIES = {
    "outdated": "the task was changed, and its next run loads this table again; `collect run {task}` starts one",
    "held back": "the task hides fields, so it holds back what is new; `collect run {task} --accept-new` copies it",
}
"""The status of a stream that has no error -> what the user can do."""
TONES: dict[str, StreamTone] = {
    **dict.fromkeys((*PROBLEM_RULES, "partial", "late", "retrying", "dropped", "no site"), "warning"),
    **dict.fromkeys(REMEDIES, "warning"),
    **dict.fromkeys((*CRITICAL, "failed", "failing", "stopped", "missing", "blocked", "differs"), "failed"),
    **dict.fromkeys(("running", "loading"), "running"),
    **dict.fromkeys(("succeeded", "healthy", "streaming", "online"), "good"),
    "paused": "paused",
}
"""The status of a stream or a site -> its tone. All others are "idle"."""
_TONE_RANKS = {tone: rank for rank, tone in enumerate(get_args(StreamTone))}
SORT_KEYS: dict[str, Callable[[StreamSummary], Any]] = {
    "status": lambda stream: (_rank_status(stream.status), *_order_by_name(stream)),
    "name": lambda stream: (0, *_order_by_name(stream)),
    "age": lambda stream: (stream.status == "skipped", stream.copied_at or "", *_order_by_name(stream)),
}

_NAME_MARK = "STREAM-NAME"
"""Stands for the name in a sink, which is thus described once for all streams."""
_SearchText = Annotated[str, Meta(max_length=MAX_NAME_PATTERN)]


class ReadStreams(TaskCall[list[StreamDetail]], name="streams"):
    pass


class FoundStreams(msgspec.Struct):
    """The streams that one node has found for a list.

    `more`: the node has more tasks than it has read.
    """

    streams: list[StreamSummary]
    tones: dict[StreamTone, int]
    more: bool
    statuses: dict[str, int] = {}


class SearchStreams(TaskSearch[FoundStreams], name="search-streams", kw_only=True):
    """Any node -> all nodes: list the first streams by `sort` that have this tone and status, and all `words`.

    `differing`: the id of a task that differs from its source -> the streams that differ; empty if they are unknown.
    """

    words: list[str]
    tone: StreamTone | None
    sort: str
    differing: dict[str, list[str]]
    status: str = ""


class StreamRun(NamedTuple):
    """What one run did with one stream. `load` is equal for a run and its retries."""

    run: Run
    load: str
    generation: int
    is_published: bool
    written: int
    schema_changes: list[str]


@dataclass(eq=False, repr=False)
class TaskStreams:
    tag = "tasks"

    host: ServiceHost
    replicas: Replicas
    store: TaskStore

    @get("/v1/tasks/{id}/streams", **READ_TASK)
    async def read_streams(self, task: PathTask) -> list[StreamDetail]:
        """List the tables of a task with their freshness, rows and schema changes. Empty before the first run."""
        return await self.replicas.read_about(task, ReadStreams)

    @handles
    async def _answer_streams(self, call: ReadStreams) -> list[StreamDetail]:
        return describe_streams(
            self.store.open_task(call.id), self.host.mesh_registry, self.host.settings.get(REPLICATION_SLOT_LAG)
        )


@dataclass(eq=False, repr=False)
class StreamLists:
    """Lists the streams of all tasks. Each node reads the tasks in its slots, and sends only its first streams."""

    tag = "tasks"

    host: ServiceHost
    lists: TaskLists
    search: SlotSearch
    list_differing: Callable[[TaskId], Awaitable[list[str]]]

    @get("/v1/streams", role="viewer", scope="tenant", problems=(503,))
    async def list_streams(
        self, request: web.Request, tenant: TenantFilter, *, search: _SearchText = "", task: _SearchText = "",
        tone: StreamTone | None = None, sort: Literal["status", "name", "age"] = "status", limit: PageSize = 100,
        cursor: PageCursor = None, status: _SearchText = "",
    ) -> StreamPage:  # fmt: skip
        """List the tables of all tasks with their source, sinks, status and freshness.

        Args:
            search: Words that must all occur in the name of the table, of its task, its source or its sinks.
            task: The task name. `*` matches any text, as in `feed-*`. Without it, the tasks of batches are left out.
            tone: Only tables with this tone.
            sort: status: problems first; age: the oldest data first.
            status: Only tables with this status, such as `failed`.

        """
        start = parse_offset(cursor or "0")
        end = start + limit
        call = SearchStreams(
            slots=[],
            limit=end,
            tenant=tenant,
            name=task or None,
            batched=None if task else False,
            words=search.lower().split(),
            tone=tone,
            status=status,
            sort=sort,
            differing=await self._find_differences(tenant),
        )
        with cancel_on_disconnect(request):
            answers, missing = await self.lists.search_mesh(call)

        streams = sorted((stream for answer in answers for stream in answer.streams), key=SORT_KEYS[sort])
        tones = sum((Counter(answer.tones) for answer in answers), Counter[StreamTone]())
        statuses = sum((Counter(answer.statuses) for answer in answers), Counter[str]())
        return StreamPage(
            items=streams[start:end],
            next=str(end) if len(streams) > end else None,
            partial=bool(missing),
            missing=missing,
            unsorted=any(answer.more for answer in answers),
            tones=dict(tones),
            statuses={word: statuses[word] for word in sorted(statuses, key=lambda word: (_rank_status(word), word))},
        )

    async def _find_differences(self, tenant: str | None) -> dict[str, list[str]]:
        """Return `SearchStreams.differing` for the tasks that the verdict on the data names."""
        scans = await self.host.ask_live_nodes(ReadTaskScan(tenant))
        problems = (problem for scan in scans.values() if scan for problem in scan.problems)
        examples = (example for problem in problems if problem.cause == DIFFERENT for example in problem.examples)
        tasks = list({task for example in examples if (task := parse_task_id(example.task or ""))})
        return dict(zip(map(str, tasks), await asyncio.gather(*map(self.list_differing, tasks)), strict=True))

    @handles
    async def _find_streams(self, call: SearchStreams) -> FoundStreams:
        streams: list[StreamSummary] = []
        task_count = 0
        began = time.thread_time()
        for reader in self.search.iter_named_first(call):
            # None stands for a submission or a task that does not match. It is only a chance to yield to other work.
            if reader is not None:
                task_count += 1
                if task_count > MAX_SEARCHED_TASKS:
                    break
                of_task = await self._summarize_task(reader, call.differing.get(str(reader.id)))
                streams += (stream for stream in of_task if _has_words(stream, call.words))
            if time.thread_time() - began > YIELD_AFTER:
                await asyncio.sleep(0)
                began = time.thread_time()

        # The counts of tones and statuses ignore the filters by tone and status.
        wanted = (
            stream for stream in streams if call.tone in (None, stream.tone) and call.status in ("", stream.status)
        )
        first = heapq.nsmallest(call.limit + 1, wanted, key=SORT_KEYS[call.sort])
        return FoundStreams(
            first,
            dict(Counter(stream.tone for stream in streams)),
            task_count > MAX_SEARCHED_TASKS,
            dict(Counter(stream.status for stream in streams)),
        )

    async def _summarize_task(self, reader: TaskReader, differing: list[str] | None) -> list[StreamSummary]:
        if reader.effective.spec.has_only_steps:
            return []
        task = describe_with_streams(reader)
        streams = _outline_streams(reader, task, self.host.mesh_registry, self.host.settings.get(REPLICATION_SLOT_LAG))
        await add_site_summaries([task], self.host.rpc.call_local)
        streams = streams or [_describe_whole_task(task, reader.wall_ms)]
        if differing is not None:
            _mark_differences(streams, differing)
        return _summarize_streams(task, streams, self.host.mesh_registry)


def _mark_differences(streams: list[StreamDetail], names: list[str]) -> None:
    """Mark the streams that differ from their source, or all if none has one of these names. A failure stays."""
    for stream in [stream for stream in streams if stream.name in names] or streams:
        if TONES.get(stream.status) not in ("failed", None):
            stream.status = "differs"


def _describe_whole_task(task: Task, wall_ms: int) -> StreamDetail:
    """Describe a task whose streams are unknown, because it has not run, or only its sites know them."""
    whole = StreamDetail(name="", state=task.state, status=task.status)
    if (sites := task.sites) is not None:
        whole.dead_letters = sites.dead_letters
        whole.copied_at = None if sites.data_age is None else format_timestamp(wall_ms - int(1000 * sites.data_age))
        if task.state == "scheduled":
            whole.status = next(iter(sites.statuses), "no site")
    return whole


def _summarize_streams(task: Task, streams: list[StreamDetail], registry: Registry) -> list[StreamSummary]:
    """Build the entries of a task in the list of all streams."""
    source = describe_endpoint(task.spec["source"])
    sinks = task.spec["sink"]
    has_several_streams = any(stream.name not in ("", source.objects) for stream in streams)
    if has_several_streams and not task.spec.get("combine_streams"):
        sinks = [add_subfolder(sink, registry) for sink in sinks]
    templates = [describe_sink(fill_stream_name(sink, _NAME_MARK)) for sink in sinks]

    summaries = []
    for stream in streams:
        name = stream.name or source.objects
        summaries.append(
            StreamSummary(
                name=stream.name,
                task=task.id,
                task_name=task.name,
                task_label=task.label,
                tenant=task.tenant,
                source=replace(source, objects=name),
                sinks=[_fill_endpoint(sink, stream.label or name) for sink in templates],
                status=stream.status,
                tone=TONES.get(stream.status, "idle"),
                copied_at=stream.copied_at,
                lag_s=stream.lag_s,
                error=stream.error or _explain_status(stream.status, task),
                dead_letters=stream.dead_letters,
                fault=stream.fault if stream.error else task.reason_fault,
            )
        )
    return summaries


def _explain_status(status: str, task: Task) -> str | None:
    if status in REMEDIES:
        return REMEDIES[status].format(task=(task.tenant == "default" and task.name) or task.id)
    return task.reason if status in ("retrying", "blocked") else None


def _fill_endpoint(sink: TaskEndpoint, name: str) -> TaskEndpoint:
    name = name or "*"
    return replace(sink, place=sink.place.replace(_NAME_MARK, name), objects=sink.objects.replace(_NAME_MARK, name))


def _has_words(stream: StreamSummary, words: list[str]) -> bool:
    if not words:
        return True
    ends = (f"{end.system} {end.place} {end.objects}" for end in (stream.source, *stream.sinks))
    text = " ".join([stream.task_name or stream.task, *ends]).lower()
    return all(word in text for word in words)


def _rank_status(status: str) -> int:
    """Put problems first, and the streams that their task leaves out last."""
    return len(_TONE_RANKS) if status == "skipped" else _TONE_RANKS[TONES.get(status, "idle")]


def _order_by_name(stream: StreamSummary) -> tuple[str, str, str]:
    return (
        (stream.source.objects or stream.source.place.rpartition("/")[2]).lower(),
        stream.task_name or "",
        stream.task,
    )


def describe_streams(reader: TaskReader, registry: Registry, max_lag: float = math.inf) -> list[StreamDetail]:
    """Describe the streams of a task. The list is empty before its first run.

    `max_lag`: a table is late if it is more seconds than this behind the log.
    """
    streams = _outline_streams(reader, describe_with_streams(reader), registry, max_lag)
    if find_change_position(reader.live_task):
        _add_table_details(reader, streams, registry)
        return streams
    history = group_pairs(pair for run in reader.list_runs() for pair in _split_run(reader, run))
    for stream in streams:
        _add_history(reader, stream, history.get(stream.name, []))
    return streams


def _outline_streams(reader: TaskReader, task: Task, registry: Registry, max_lag: float) -> list[StreamDetail]:
    """Describe the status and the freshness of the streams. Unlike their history, that needs only the last runs."""
    if position := find_change_position(reader.live_task):
        streams = list(_describe_tables(task, position))
    else:
        streams = [StreamDetail(**msgspec.structs.asdict(status)) for status in _list_statuses(reader, task)]
        times = _find_copy_times(reader, {stream.name for stream in streams if stream.name})
        for stream in streams:
            if stream.name:
                stream.copied_at = times.get(stream.name)
            else:  # the whole task is one stream
                stream.copied_at = task.copied_at
                stream.dead_letters = task.dead_letters

    for stream in streams:
        stream.status = choose_stream_status(stream, task, max_lag)
    if task.run is not None and task.run.held_back:
        _mark_held_back(reader, streams)
    if position is None:  # a change of a mirror begins a new run at once
        _mark_outdated(reader, streams, registry)
    return streams


def _mark_held_back(reader: TaskReader, streams: list[StreamDetail]) -> None:
    """Mark the streams that wait until the user accepts them, or some of their columns."""
    held = collect_bound_names(reader.live_task).held_back
    for stream in streams:
        if stream.name in held and stream.status in ("succeeded", "streaming", "skipped"):
            stream.status = "held back"


def _mark_outdated(reader: TaskReader, streams: list[StreamDetail], registry: Registry) -> None:
    """Mark the streams that an edit has made start over since their last run. A new destination has no copy yet."""
    runs = reader.facts.runs
    loads = (runs[name] for name in reader.live_task.iter_load_names())
    last = next(filter(merge.pick_plan, loads), None) if reader.desired.revision else None
    if last is None:  # the task was never edited, or no run has a plan
        return
    fact = merge.pick_run_fact(last.facts)
    plan = merge.pick_plan(last)
    if fact is None or plan is None:
        return

    spec = reader.effective.current
    starts_over = fact.generation < reader.effective.generation
    changed = set()
    for planned in plan.streams:
        with contextlib.suppress(Permanent):  # this node may lack the plugin of a transform
            if planned.name and planned.rules_hash != hash_stream_rules(spec, planned.name, registry):
                changed.add(planned.name)

    for stream in streams:
        is_removed = stream.name and omits_endpoint(spec, stream.name)
        if stream.status == "succeeded" and (starts_over or stream.name in changed) and not is_removed:
            stream.status = "outdated"


def _find_copy_times(reader: TaskReader, names: set[str]) -> dict[str, str]:
    """Return for each stream when the last run that has published it began to read. Replays do not count."""
    times: dict[str, str] = {}
    for run in reader.live_task.iter_load_names():
        facts = reader.facts.runs[run]
        if len(times) == len(names):
            break
        if (fact := merge.pick_run_fact(facts.facts)) is None:
            continue
        read_at = format_timestamp(reader.find_read_time(fact))
        for name in names - times.keys():
            publish = facts.ended.get(make_publish_key(name))
            if publish is not None and publish.state == "succeeded":
                times[name] = read_at
    return times


def _list_statuses(reader: TaskReader, task: Task) -> list[StreamStatus]:
    """Return the streams of the task. If its plans name none, the whole task is one stream."""
    if task.streams or task.run is None:
        return task.streams
    run = task.run
    if run.id in (replays := reader.live_task.replay_runs):
        run = next((earlier for earlier in reversed(reader.list_runs()) if earlier.id not in replays), run)
    section = reader.effective.spec.incremental
    status = StreamStatus(
        name="", state=run.state, mode=task.mode, records=run.records, bytes=run.bytes,
        error=run.error, cursor_field=section.field if section else None, dead_letters=task.dead_letters,
        fault=run.fault,
    )  # fmt: skip
    status.cursor = reader.compute_coverage().cursor
    return [status]


def _split_run(reader: TaskReader, run: Run) -> Iterator[tuple[str, StreamRun]]:
    """Yield what a run did with each stream. If its plan names no stream, the whole task is the stream ""."""
    facts = reader.facts.runs.get(run.id)
    fact = facts and merge.pick_run_fact(facts.facts)
    plan = facts and merge.pick_plan(facts)
    load = (fact and fact.origin) or run.id
    if not (facts and plan and any(stream.name for stream in plan.streams)):
        is_published = fact.published if fact else run.state == "succeeded"
        generation = fact.generation if fact else 0
        yield "", StreamRun(run, load, generation, is_published, run.records.written, run.schema_changes)
        return

    totals = defaultdict[str, Totals](Totals)
    for key, shard in facts.ended.items():
        name = split_shard_key(key)[0]
        totals[name] = totals[name].add(shard.totals)

    for stream in plan.streams:
        publish = facts.ended.get(make_publish_key(stream.name))
        total = totals[stream.name]
        is_published = publish is not None and publish.state == "succeeded"
        yield (
            stream.name,
            StreamRun(run, load, stream.generation, is_published, total.written, list(total.schema_changes)),
        )


def _add_history(reader: TaskReader, detail: StreamDetail, runs: list[StreamRun]) -> None:
    """Add the columns, the schema changes and the number of rows that the runs of a stream have published."""
    detail.columns = _find_columns(reader, detail.name)
    changes = {(summary.load, text): summary.run for summary in reversed(runs) for text in summary.schema_changes}
    detail.schema_changes = [
        LogEntry(run.started_at or "", text.removeprefix(f"{detail.name}: ")) for (_, text), run in changes.items()
    ]

    published = [summary for summary in runs if summary.is_published]
    loads = [summary for summary in published if summary.run.id not in reader.live_task.replay_runs]
    if not loads:
        return

    # A retry keeps what the first attempt has read, so the last load begins with that attempt.
    last = next(summary for summary in loads if summary.load == loads[-1].load)
    if detail.mode == "full":  # only the last load counts
        first = last
    else:
        first = next(summary for summary in loads if summary.generation == last.generation)
    written_by_load = {summary.load: summary.written for summary in published if summary.run.id >= first.run.id}
    detail.rows = sum(written_by_load.values())
    detail.rows_since = first.run.started_at


def _find_columns(reader: TaskReader, name: str) -> dict[str, str | None]:
    """Return the fields of the source as the latest plan has them, or else as the latest run has sampled them."""
    for run in reversed(reader.facts.runs):
        facts = reader.facts.runs[run]
        if plan := merge.pick_plan(facts):
            text = next((stream.schema for stream in plan.streams if stream.name == name), "")
            # The plan of a stream has its schema as JSON text. Otherwise the schema of the whole plan applies.
            stored: Any = msgspec.json.decode(text) if text else plan.schema
            with contextlib.suppress(msgspec.ValidationError):
                return {field.name: str(field.type) for field in msgspec.convert(stored, Schema).fields}

        fact = merge.pick_run_fact(facts.facts)
        profiles = fact.streams if fact else {}
        fields: list[str] = []
        for stream_name, profile in profiles.items():
            if name in ("", stream_name):
                fields += profile.fields or ()
        if fields:
            return dict.fromkeys(fields)
    return {}


def _add_table_details(reader: TaskReader, tables: list[StreamDetail], registry: Registry) -> None:
    names = [table.name for table in tables]
    changes = [
        (_find_changed_table(run.find_notice(text), names), LogEntry(run.started_at or "", text))
        for run in reversed(reader.list_runs())
        for text in run.schema_changes
    ]
    try:
        sinks = choose_change_modes(reader.effective.spec, registry).sink
        can_replay = can_replay_letters(reader.effective.spec, registry)
    except UnknownPlugin:  # only other nodes have the sink, so its write mode is not known here
        sinks = []
        can_replay = False
    for table in tables:
        table.can_replay = can_replay
        table.write_modes = [sink.get("mode") or "append" for sink in sinks]
        table.schema_changes = [change for changed, change in changes if changed in (table.name, None)]


def _describe_tables(task: Task, position: ChangePosition) -> Iterator[StreamDetail]:
    """Describe the tables of a task with change data capture. They share one shard, and so one lag."""
    assert task.changes is not None
    state_of_task = task.last_run if task.state == "scheduled" and task.last_run else task.state
    following = "streaming" if task.state == "running" else state_of_task
    task_error = task.last_error if following == "failed" else None
    task_fault = task.last_fault if task_error else None

    for name, table in sorted(position.tables.items()):
        if table.shown_status:  # the table has a problem of its own
            state = table.shown_status
            error: str | None = table.shown_reason
            fault: Fault | None = table.fault
            warnings: list[str] = []
        else:
            state = "loading" if table.load else following
            error = task_error
            fault = task_fault
            warnings = [table.reason] if table.reason else []

        # `live`: its copy follows the log, which may be so during a load too. `status`: it is stopped or dropped.
        is_current = table.live and not table.status
        yield StreamDetail(
            name=name,
            state=state,
            mode="changes",
            error=error,
            fault=fault,
            warnings=warnings,
            dead_letters=task.changes.dead_letters.get(name, 0) if len(position.tables) > 1 else task.dead_letters,
            rows=table.records,
            lag_s=task.changes.lag_s if is_current else None,
            copied_at=format_timestamp(int(1000 * (position.at - position.lag))) if is_current else None,
        )


def _find_changed_table(notice: Notice | None, names: Collection[str]) -> str | None:
    """Return the table that a schema change concerns. The notice may name its copy, such as "orders_history"."""
    named = notice.table if notice else ""
    return max((name for name in names if name in named), key=len, default=None)
