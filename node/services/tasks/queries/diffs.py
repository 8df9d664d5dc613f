"""Starts the comparison of a task's source with its sinks, and adds up its result from the shards of its diff task."""

import uuid
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec
from aiohttp import web

from collect_node.grouping import sum_pairs
from collect_node.schema.diff import DiffResult, DiffState, StreamDiff
from collect_node.schema.losses import Loss
from collect_node.schema.spec import Name, PerSecond
from collect_node.schema.tasks import TERMINAL, Run, Shard
from node.api.context import record_change
from node.api.request import Confirmed, IdempotencyKey, TargetId
from node.api.response import Reply, respond_json
from node.api.route import delete, get, post
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.problems import Refused, build_not_found, build_refusal, require_confirmation
from node.base.site_calls import CheckSiteRunsTask, ListSites
from node.core.change_view import find_change_position
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.run_start import find_cursor
from node.core.scheduling.stream_state import collect_stream_states
from node.core.task_view import TaskReader
from node.execution.host.plugin_calls import ComparedTask, ReadComparedTask
from node.services.tasks.queries.read import ReadCoverage
from node.services.tasks.queries.streams import describe_streams
from node.services.tasks.storage.diff_tasks import build_diff_task_facts, find_diff_task, update_diff_tasks
from node.services.tasks.storage.replicas import READ_TASK, PathTask, Replicas
from node.services.tasks.storage.store import TaskStore, describe_changed_task, name_run
from node.spec.diff_tasks import (
    REQUESTED,
    SCHEDULED,
    Comparison,
    build_diff_task,
    explain_incomparable_task,
    parse_part,
    read_comparison,
)
from node.spec.model import RequestBody
from plugins.catalog.registry import Registry
from plugins.shared.tables.names import check_patterns, matches_name
from sharding.ids import TaskId, parse_task_id
from state import merge
from state.commands import COMMAND_TYPES, StartRun
from state.facts import FIRST_RUN, split_shard_key

_CHANGE: dict[str, Any] = {"role": "operator", "scope": "tenant", "problems": (404, 409, 503, 507)}
MAX_RECALLED_COMPARISONS = 10
"""How many earlier comparisons a quick one searches for differences. Each of its shards reads all their shards."""
_COUNTS = [field.name for field in msgspec.structs.fields(StreamDiff) if field.type is int and field.name != "sink"]


class DiffBody(RequestBody):
    """A request to compare the copy of a task with its source.

    `quick`: compare only the numbers of rows. `repair`: rewrite the rows that differ. `streams`: compare only the
    streams with these names or patterns. `rate`: rows to read from the source each second. `site`: for a task with
    `sites`, compare only this one. `target`: for a task with `[targets]`, the id of the one to compare.
    """

    quick: bool = False
    repair: bool = False
    streams: Annotated[
        list[Annotated[str, msgspec.Meta(min_length=1, max_length=256)]], msgspec.Meta(max_length=200)
    ] = []
    rate: PerSecond | None = None
    site: Name | None = None
    target: TargetId | None = None

    def __post_init__(self) -> None:
        check_patterns(self.streams)


class StartDiff(Call[DiffResult], name="diff-start"):
    """Any node -> a replica: start a comparison. A repeat with the same key starts no other."""

    comparison: Comparison
    rate: float | None
    key: str


class ReadDiff(Call[DiffResult], name="diff"):
    """Any node -> a replica: read a comparison of the task with this id; by default the latest."""

    id: str
    run: str | None = None
    keys: bool = True


class CancelDiff(Call[DiffResult], name="diff-cancel"):
    """Any node -> a replica: cancel the requested comparison of the task with this id."""

    id: str
    key: str


class DescribeComparedTask(ReadComparedTask, name="diff-task"):
    """The node of a diff task's job -> a replica: the call that it has got from the job."""


class TaskDiffs:
    tag = "tasks"

    def __init__(self, replicas: Replicas, store: TaskStore, registry: Registry) -> None:
        self._replicas = replicas
        self._store = store
        self._registry = registry

    async def list_differing_streams(self, task: TaskId) -> list[str]:
        """Return the streams that differ in the latest comparison of a task. Empty if that cannot be read."""
        try:
            result = await self._replicas.read(task.slot, ReadDiff(str(task), keys=False))
        except Refused:
            return []
        return [stream.name for stream in result.streams if stream.state == "different"]

    @post("/v1/tasks/{id}/diff", status=202, destroys=True, **_CHANGE)
    async def start_diff(
        self, request: web.Request, task: PathTask, key: IdempotencyKey, body: DiffBody, *, confirmed: Confirmed = False
    ) -> Reply[DiffResult]:
        """Start to compare the task's source with its sinks. Read the result at the address in the header Location.

        Without a confirmation, a repair leaves out each table in which it would destroy data, and lists its `losses`.
        It is refused at once if the last comparison has found such losses.
        """
        task_id = await self._replicas.find_task_id(task)
        if body.site:
            await self._store.driver.rpc.call_local(CheckSiteRunsTask(body.site, str(task_id)))
        comparison = Comparison(
            task=str(task_id), quick=body.quick, repair=body.repair, streams=body.streams, confirmed=confirmed,
            site=body.site or "", target=body.target or "",
        )  # fmt: skip
        result = await self._replicas.write(task_id.slot, StartDiff(comparison, body.rate, key))
        record_change(request, None, {"run": result.run, **msgspec.to_builtins(body)})
        return Reply(result, {"Location": f"/v1/tasks/{task_id}/diff?run={result.run}"})

    @get("/v1/tasks/{id}/diff", answers={200: DiffResult, 204: None}, **READ_TASK)
    async def read_diff(
        self,
        task: PathTask,
        *,
        run: Annotated[str | None, Param("The comparison; by default the latest.")] = None,
        summary: Annotated[bool, Param("Leave out the keys of the rows that differ.")] = False,
        optional: Annotated[bool, Param("Answer 204 in place of 404 if there is no comparison.")] = False,
    ) -> web.Response:
        """Read the progress or the result of a comparison. 404 if the task was never compared."""
        try:
            result = await self._replicas.read_about(task, lambda task_id: ReadDiff(task_id, run, not summary))
        except Refused as refusal:
            if optional and refusal.problem.status == 404:
                await self._replicas.read_about(task, ReadCoverage)  # raises the 404 of a missing task
                return web.Response(status=204)
            raise
        return respond_json(result)

    @delete("/v1/tasks/{id}/diff", destroys=False, **_CHANGE)
    async def cancel_diff(self, task: PathTask, key: IdempotencyKey) -> DiffResult:
        """Cancel the comparison that was last requested, if it is still running."""
        task_id = await self._replicas.find_task_id(task)
        return await self._replicas.write(task_id.slot, CancelDiff(str(task_id), key))

    @handles
    async def _start_diff(self, call: StartDiff) -> DiffResult:
        store = self._store
        comparison = call.comparison
        store.health.require_disk_room()
        task = store.open_task(comparison.task)
        self._check_comparison(task, comparison)

        diff_task = find_diff_task(store, task, REQUESTED)
        if diff_task is None or not _find_started_run(diff_task, call.key):  # otherwise the request is a repeat
            if diff_task is not None and diff_task.get_state()[0] not in TERMINAL:
                raise build_refusal(
                    409,
                    "running",
                    "another comparison of the task is running; "
                    f"wait until it has ended, or run `collect task cancel {diff_task.id}`",
                )
            if comparison.repair and diff_task is not None:
                require_confirmation(_list_known_losses(task, diff_task, comparison), confirmed=comparison.confirmed)

            named = msgspec.structs.replace(comparison, name=task.submission.name)
            spec = build_diff_task(task.effective.current, named, REQUESTED, call.rate)
            await store.write_facts(task.id.slot, build_diff_task_facts(store, task, REQUESTED, spec, call.key))
            diff_task = find_diff_task(store, task, REQUESTED)

        assert diff_task is not None
        return await self._read_diff(ReadDiff(comparison.task, _find_started_run(diff_task, call.key)))

    def _check_comparison(self, task: TaskReader, comparison: Comparison) -> None:
        """Raise Refused if the options contradict each other, or if the task cannot be compared with its copy."""
        spec = task.effective.spec
        if comparison.quick and comparison.repair:
            reason = "a quick comparison finds no rows to repair; leave out quick or repair"
        elif spec.targets is not None and not (comparison.target or spec.has_one_result):
            reason = "its targets are compared one at a time; name one with --target"
        elif spec.targets is None and comparison.target:
            reason = "it has no [targets]; leave out --target"
        else:
            reason = explain_incomparable_task(spec, self._registry, repair=comparison.repair)
        if reason:
            raise build_refusal(409, "not-comparable", f"the task cannot be compared: {reason}")

    @handles
    async def _cancel_diff(self, call: CancelDiff) -> DiffResult:
        store = self._store
        diff_task = find_diff_task(store, store.open_task(call.id), REQUESTED)
        if diff_task is not None and diff_task.get_state()[0] not in TERMINAL:
            facts = store.build_facts(diff_task.id, [COMMAND_TYPES["cancel"]()], call.key)
            await store.write_facts(diff_task.id.slot, facts)
        return await self._read_diff(ReadDiff(call.id, keys=False))

    @handles
    async def _read_diff(self, call: ReadDiff) -> DiffResult:
        task = self._store.open_task(call.id)
        comparisons = list[tuple[TaskReader, Run]]()
        for kind in (REQUESTED, SCHEDULED):
            if diff_task := find_diff_task(self._store, task, kind):
                run = _find_run(diff_task, call.run, kind) if call.run else diff_task.describe_current_run()
                if run:
                    comparisons.append((diff_task, run))
        if not comparisons:
            which = f"no comparison {call.run[:64]!r}" if call.run else "not been compared yet; run `collect diff TASK`"
            raise build_not_found(f"the task has {which}")

        # "9" sorts after any timestamp, so a comparison that has not started yet is the latest.
        diff_task, run = max(comparisons, key=lambda pair: pair[1].started_at or "9")
        return _describe_diff(task, diff_task, run, keys=call.keys)

    @handles
    async def _forward_call(self, call: ReadComparedTask) -> ComparedTask:
        if (task := parse_task_id(call.id)) is None:
            raise build_not_found(f"{call.id!r} is not a task id")
        return await self._replicas.read(
            task.slot, DescribeComparedTask(*msgspec.structs.astuple(call)), home_only=True
        )

    @handles
    async def _describe_compared_task(self, call: DescribeComparedTask) -> ComparedTask:
        store = self._store
        key = uuid.uuid4().hex
        task = store.open_possibly_deleted_task(call.id)
        if task.desired.deleted:  # by a retention rule, for example
            await update_diff_tasks(store, call.id, key)
        if task.desired.deleted or task.submission.tenant != call.tenant:
            raise build_not_found(f"there is no task {call.id}")
        if winner := task.desired.superseded_by:  # a repair would overwrite what the other task has written
            raise build_not_found(f"the task {winner} has taken the name of {call.id}; compare that one")

        if call.catch_up and task.get_state()[0] in ("scheduled", "succeeded", "partial"):
            store.driver.compactor.restore_submission(task.id.slot, task.id.submission)
            await store.write_facts(
                task.id.slot, store.build_facts(task.id, [StartRun(name_run("run", task, key))], key)
            )

        described = _describe_task(store.open_task(call.id), call.stream, self._registry)
        if call.stream is not None:
            described.differing = _list_unsettled_streams(store, task)
        if task.effective.spec.sites is not None and call.stream is None:
            sites = await store.driver.rpc.call_local(ListSites(tasks=[call.id]))
            described.sites = {site.name: site.state for site in sites}
        return described


def _list_unsettled_streams(store: TaskStore, task: TaskReader) -> list[str]:
    """List the streams whose rows differed when they were last compared, if a quick comparison is running."""
    diff_tasks = list(filter(None, (find_diff_task(store, task, kind) for kind in (REQUESTED, SCHEDULED))))
    running = (diff_task for diff_task in diff_tasks if diff_task.get_state()[0] in ("pending", "running"))
    if not any(read_comparison(diff_task.effective.spec).quick for diff_task in running):
        return []

    ended = [(diff_task, run) for diff_task in diff_tasks for run in diff_task.list_runs() if run.state in TERMINAL]
    ended.sort(key=lambda pair: pair[1].started_at or "")
    differs = dict[tuple[str, int, str], bool]()
    for diff_task, run in ended[-MAX_RECALLED_COMPARISONS:]:
        for stream in _describe_diff(task, diff_task, run, keys=False).streams:
            if stream.state != "incomplete":
                differs[stream.name, stream.sink, stream.site] = stream.state == "different"
    return sorted({name for (name, _, _), is_different in differs.items() if is_different})


def _list_known_losses(task: TaskReader, diff_task: TaskReader, comparison: Comparison) -> list[Loss]:
    """List the losses that the last comparison has found, unless the task has run since."""
    run = diff_task.describe_current_run()
    if run is None or task.effective.spec.sites is not None:
        return []  # only the sites know their runs
    if read_comparison(diff_task.effective.spec).target != comparison.target:
        return []
    if any((later.finished_at or "") > (run.started_at or "") for later in task.list_runs()):
        return []

    last = _describe_diff(task, diff_task, run, keys=False)
    patterns = comparison.streams or ["*"]
    selected = []
    for stream in last.streams:
        if not stream.name or any(matches_name(pattern, stream.name) for pattern in patterns):
            selected.append(stream.name)
    return last.list_losses(selected)


def _find_started_run(diff_task: TaskReader, key: str) -> str | None:
    """Return the run that the request with this key has started."""
    if diff_task.submission.key == key:  # the request has created the diff task
        return FIRST_RUN
    return describe_changed_task(diff_task, f"{diff_task.id}|{key}").started_run


def _find_run(diff_task: TaskReader, name: str, kind: str) -> Run | None:
    """Find a run of a diff task. The first run has no request of its own, so it is made up until it has begun."""
    run = diff_task.find_run(name)
    is_first_requested = name == FIRST_RUN and kind == REQUESTED
    if run is None and is_first_requested and not diff_task.list_runs():
        return Run(id=name, state="cancelled" if diff_task.get_state()[0] == "cancelled" else "pending")
    return run


def _describe_task(task: TaskReader, stream: str | None, registry: Registry) -> ComparedTask:
    """Describe a task to the job that compares it: all its streams, or only `stream`."""
    generation = task.effective.generation
    # Only a task that captures changes has a position. It takes the place of the cursor and the row counts.
    position = find_change_position(task.live_task)
    states = collect_stream_states(task.facts)
    if stream:
        states = {name: state for name, state in states.items() if name == stream}
        if position:
            tables = {name: state for name, state in position.tables.items() if name == stream}
            position = msgspec.structs.replace(position, tables=tables)

    ended = [run.finished_at for run in task.list_runs() if run.state in ("succeeded", "partial")]
    copies = [] if position else describe_streams(task, registry)
    copied_rows = {copy.name: copy.rows for copy in copies if copy.mode == "full" and stream == copy.name}
    return ComparedTask(
        copied_rows=copied_rows,
        spec=msgspec.json.encode(task.effective.current),
        state=task.get_state()[0],
        last_run=task.get_last_run_state(),
        copied_at=max(filter(None, ended), default=None),
        load_ms=_find_load_time(task),
        generation=generation,
        streams={name: msgspec.structs.replace(state, source_state={}) for name, state in states.items()},
        known=task.live_task.collect_seen_fields(generation),
        names=collect_bound_names(task.live_task),
        cursor=None if position else find_cursor(task.live_task, generation),
        covered=task.compute_coverage().covered,
        changes=position,
        dead_letters=Counter(letter.stream for _, letter in merge.list_dead_letters(task.facts)),
        created_ms=(task.desired.adopted_ms or task.submission.created_ms, *task.submission.duplicate_created_ms),
    )


def _find_load_time(task: TaskReader) -> int:
    """Return when the last run began that has read the source with success; 0 if there is none."""
    replays = {request.run for request in task.desired.requests if request.kind == "letters"}
    outcome = task.submission.find_outcome(task.id.task_index)
    starts = [outcome.load_ms] if outcome else []
    for name, run in task.facts.runs.items():
        if name in replays:
            continue
        fact = merge.pick_run_fact(run.facts)
        if fact and (fact.state in ("succeeded", "partial") or fact.loaded):
            starts.append(fact.load_ms or fact.started_ms)
    return max(starts, default=0)


def _describe_diff(task: TaskReader, diff_task: TaskReader, run: Run, *, keys: bool) -> DiffResult:
    comparison = read_comparison(diff_task.effective.spec)
    has_ended = run.state in TERMINAL
    shards = diff_task.list_shards(run.id, slice(0, None))
    streams = sum_results((_read_shard_result(shard, has_ended=has_ended) for shard in shards), keys=keys and has_ended)
    result = DiffResult(
        task=str(task.id), name=task.submission.name, run=run.id, companion=str(diff_task.id), quick=comparison.quick,
        repair=comparison.repair, scheduled=diff_task.effective.spec.schedule is not None, started_at=run.started_at,
        finished_at=run.finished_at, progress=run.progress, rows=run.records.read, streams=streams,
        target=comparison.target or None,
    )  # fmt: skip

    if not has_ended:
        result.error = diff_task.describe_task().reason
        return result
    if run.state != "succeeded" and not any(stream.error for stream in streams):
        result.error = run.error or f"the comparison was {run.state}"
    result.state = choose_state(streams, is_complete=run.state == "succeeded")
    return result


def _read_shard_result(shard: Shard, *, has_ended: bool) -> tuple[str, Any]:
    """Return the key of a shard and its result, which is its last position. None: it is not finished."""
    if shard.state == "succeeded":
        return shard.id, shard.position
    if has_ended:
        return shard.id, {"error": shard.error or "the comparison has ended early"}
    return shard.id, None


def sum_results(shards: Iterable[tuple[str, Any]], *, keys: bool) -> list[StreamDiff]:
    """Add up the results of shards, which are given with their keys. None: the shard is not finished."""
    totals = dict[tuple[str, int, str], StreamDiff]()
    unfinished = set[tuple[str, int, str]]()
    for key, result in shards:
        name, part = split_shard_key(key)
        sink, site = parse_part(part)
        place = name, sink, site
        total = totals.setdefault(place, StreamDiff(name=name, sink=sink, site=site))
        if result is None:
            unfinished.add(place)
        else:
            _add_result(total, msgspec.convert(result, StreamDiff), keys=keys)
    for place in totals.keys() - unfinished:
        totals[place].state = choose_state([totals[place]])
    return [totals[place] for place in sorted(totals)]


def choose_state(streams: Sequence[StreamDiff], *, is_complete: bool = True) -> DiffState:
    """Return the worst outcome of these streams."""
    if any(stream.remaining for stream in streams):
        return "different"
    if not is_complete or any(stream.error for stream in streams):
        return "incomplete"
    return "repaired" if any(stream.repaired for stream in streams) else "equal"


def _add_result(total: StreamDiff, part: StreamDiff, *, keys: bool) -> None:
    for name in _COUNTS:
        setattr(total, name, getattr(total, name) + getattr(part, name))
    total.columns = dict(Counter(total.columns) + Counter(part.columns))
    if keys:
        total.differences += part.differences
        total.examples += part.examples
    total.losses = _add_losses([*total.losses, *part.losses])
    total.notes = list(dict.fromkeys([*total.notes, *part.notes]))
    total.error = total.error or part.error
    total.repair_obstacle = total.repair_obstacle or part.repair_obstacle
    total.truncated = total.truncated or part.truncated


def _add_losses(losses: Sequence[Loss]) -> list[Loss]:
    """Add up the rows of the losses that the shards of one stream have in common."""
    rows = sum_pairs((msgspec.structs.replace(loss, rows=None), loss.rows or 0) for loss in losses)
    return [msgspec.structs.replace(loss, rows=count) for loss, count in rows.items()]
