"""Reads one task: its state, runs, shards, errors and dead letters, and why it does not progress."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from collect_node._plugin.errors import NOT_ADMITTED
from collect_node._plugin.faults import name_host
from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import (
    TERMINAL,
    Coverage,
    DeadLetterGroup,
    DeadLetterPage,
    ErrorEntry,
    Run,
    Shard,
    Task,
    TaskExplanation,
    explain_ended_schedule,
)
from collect_node.site_status import format_summary, list_problem_lines
from gossip.identity import NodeId
from node.api.request import MAX_LIMIT, PageSize
from node.api.response import (
    ENCODER,
    JSON,
    NDJSON,
    respond_json,
    respond_list,
    respond_stream,
    respond_task,
    wants_ndjson,
)
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, R, handles
from node.base.error_summary import describe_dead_letters, list_other_host_failures, summarize_errors
from node.base.problems import build_not_found, build_refusal
from node.core.change_view import find_change_position
from node.core.letter_causes import explain_letters, group_letters
from node.core.scheduling.past import build_initial_past
from node.core.scheduling.pruning import find_late_unfinished_runs
from node.core.stream_view import describe_with_streams
from node.core.task_view import TaskReader
from node.execution.host.plugin_calls import CheckRunReading, FindSinkOwner, SinkOwner
from node.service import ServiceHost
from node.services.tasks.hosts.home_node import TaskHomes
from node.services.tasks.queries.backfill import describe_coverage
from node.services.tasks.queries.listing import PageCursor
from node.services.tasks.queries.missing_runs import list_missing_warnings
from node.services.tasks.queries.site_summaries import add_site_summaries
from node.services.tasks.storage.replicas import READ_TASK, CheckTenant, PathTask, ReadTask, Replicas, TaskRef
from node.services.tasks.storage.store import TaskStore
from node.spec.check import may_have_time_placeholder
from node.spec.diff_tasks import explain_incomparable_task
from node.spec.due_rules import list_misspelling_warnings
from node.spec.endpoints import add_endpoints
from plugins.catalog.registry import Registry

_CONNECTION_CODES = frozenset(
    {
        "credentials",
        NOT_ADMITTED,
        "access",
        "sign-in",
        "http-401",
        "http-403",
        "unreachable",
        "tls",
        "ssh",
        "source-missing",
    }
)
"""The codes of the errors that a wrong address or login can cause."""
NO_STEWARD = "no node schedules it now: its replicas are gone or not ready; it continues when one is back"
LetterCause = Annotated[str | None, Param("Only the dead letters with this `cause`.")]


class TaskCall(Call[R]):
    """Any node -> a replica: read something about the task with this id."""

    id: str


class ReadRuns(TaskCall[list[Run]], name="runs"):
    pass


class ReadRunIsReading(TaskCall[bool], name="run-is-reading"):
    run: str


class ReadSinkOwner(TaskCall[SinkOwner], name="sink-owner"):
    tenant: str


class ReadCoverage(TaskCall[Coverage], name="coverage"):
    pass


class ReadErrors(TaskCall[list[ErrorEntry]], name="errors"):
    pass


class ReadDeadLetters(TaskCall[DeadLetterPage], name="letters"):
    after: str | None
    limit: int
    cause: str | None = None


class ReadLetterGroups(TaskCall[list[DeadLetterGroup]], name="letter-groups"):
    pass


class ShardPage(msgspec.Struct):
    items: list[Shard]


class ReadShards(TaskCall[ShardPage], name="shards"):
    """Asks for one page of the shards of a run. `page`: the index of the first shard, and the index after the last."""

    run: str | None
    page: tuple[int, int]
    by_state: bool


class NodeEligibility(msgspec.Struct):
    """Says whether a node can run a task. `reasons`: why the node cannot run the task."""

    id: NodeId
    name: str
    eligible: bool
    reasons: list[str]


class ActiveShard(msgspec.Struct):
    shard: str
    node: str | None
    state: str


class TaskPlacement(msgspec.Struct):
    """A task, the nodes that can or cannot run it, its errors, and some of its leased or running shards."""

    task: Task
    nodes: list[NodeEligibility]
    errors: list[ErrorEntry]
    running: list[ActiveShard]
    sink_nodes: list[list[NodeId]] = []
    """The nodes that can run each sink."""
    plugin_nodes: list[NodeId] = []
    """The live nodes that have one of the task's outside plugins."""


class ReadPlacement(TaskCall[TaskPlacement], name="needs"):
    """Only the home region can answer it."""


class ReadBlocks(Call[list[str]], name="blocks"):
    """Any node -> any node: say where outside plugins have blocked your jobs of the task with this id."""

    id: str


@dataclass(eq=False, repr=False)
class TaskReads:
    tag = "tasks"

    host: ServiceHost
    replicas: Replicas
    store: TaskStore
    homes: TaskHomes

    @get("/v1/tasks/{id}", answers={200: Task}, **READ_TASK)
    async def read_task(
        self,
        task: PathTask,
        run: Annotated[str | None, Param("The run for `run` and `streams`; by default the last.")] = None,
    ) -> web.Response:
        """Read one task. Its revision is the ETag."""
        return respond_task(await self.fetch_task(task, run))

    async def fetch_task(self, ref: TaskRef, run: str | None = None) -> Task:
        """Read a task from a replica, and add this node's warnings about it."""
        task = await self.replicas.read_about(ref, lambda task_id: ReadTask(task_id, run))
        spec = msgspec.convert(task.spec, TaskSpec)
        task.warnings += [*self.homes.roots.list_warnings(spec), *await self.homes.fetch_warnings(task, spec)]
        is_waiting = task.state == "pending" or (
            task.state == "running" and task.run and task.run.shards.get("pending")
        )
        if is_waiting and not task.reason_code and (delays := self.host.quotas.explain_delays(task.tenant)):
            task.reason, task.reason_code = delays[0], "waiting"
        add_endpoints(task)
        await add_site_summaries([task], self.host.rpc.call_local)
        return task

    @get("/v1/tasks/{id}/runs", answer_media=(JSON, NDJSON), **READ_TASK)
    async def read_runs(self, task: PathTask) -> list[Run]:
        """List the runs of a task, oldest first."""
        return await self.replicas.read_about(task, ReadRuns)

    @get("/v1/tasks/{id}/shards", answers={200: list[Shard]}, answer_media=(JSON, NDJSON), **READ_TASK)
    async def read_shards(
        self,
        request: web.Request,
        task: PathTask,
        *,
        run: Annotated[str | None, Param("The run; by default the last.")] = None,
        offset: Annotated[int, Meta(ge=0, le=1 << 31), Param("Skip this many shards.")] = 0,
        limit: PageSize = MAX_LIMIT,
        by_state: Annotated[bool, Param("Running shards first, then failed and pending ones.")] = False,
    ) -> web.Response:
        """List the shards of a run, in the order of its plan. If the page is full, the header Link names the next."""
        page = await self.replicas.read_about(
            task, lambda task_id: ReadShards(task_id, run, (offset, offset + limit), by_state)
        )
        answer = respond_list(request, page.items)
        if len(page.items) == limit:
            next_url = request.rel_url.update_query(run=page.items[0].run, offset=offset + limit)
            answer.headers["Link"] = f'<{next_url}>; rel="next"'
        return answer

    @get("/v1/tasks/{id}/coverage", **READ_TASK)
    async def read_coverage(self, task: PathTask) -> Coverage:
        """List the ranges that are collected, missing, or collected twice."""
        return await self.replicas.read_about(task, ReadCoverage)

    @get("/v1/tasks/{id}/errors", answer_media=(JSON, NDJSON), **READ_TASK)
    async def read_errors(self, task: PathTask) -> list[ErrorEntry]:
        """List the failures of a task's shards, and its dead letters in groups."""
        return await self.replicas.read_about(task, ReadErrors)

    @get("/v1/tasks/{id}/dead-letters", answers={200: DeadLetterPage}, answer_media=(JSON, NDJSON), **READ_TASK)
    async def read_dead_letters(
        self,
        request: web.Request,
        task: PathTask,
        *,
        limit: PageSize | None = None,
        cursor: PageCursor = None,
        cause: LetterCause = None,
    ) -> web.StreamResponse:
        """List one page of the rows that were set aside. As NDJSON without a limit, list all from the cursor on."""
        if wants_ndjson(request) and limit is None:
            return await respond_stream(request, self._stream_letters(task, cursor, cause), NDJSON)
        page = await self._fetch_letters(task, cursor, limit or MAX_LIMIT, cause)
        return respond_list(request, page.items) if wants_ndjson(request) else respond_json(page)

    @get("/v1/tasks/{id}/dead-letters/causes", **READ_TASK)
    async def read_dead_letter_causes(self, task: PathTask) -> list[DeadLetterGroup]:
        """Group the dead letters of a task by table, column and cause. Lists the 200 largest groups."""
        return await self.replicas.read_about(task, ReadLetterGroups)

    async def _fetch_letters(self, task: TaskRef, cursor: str | None, limit: int, cause: str | None) -> DeadLetterPage:
        return await self.replicas.read_about(task, lambda task_id: ReadDeadLetters(task_id, cursor, limit, cause))

    async def _stream_letters(self, task: TaskRef, cursor: str | None, cause: str | None) -> AsyncIterator[bytes]:
        while True:
            page = await self._fetch_letters(task, cursor, MAX_LIMIT, cause)
            yield ENCODER.encode_lines(page.items)
            if (cursor := page.next) is None:
                return

    @get("/v1/tasks/{id}/why", **READ_TASK)
    async def read_why(self, task: PathTask) -> TaskExplanation:
        """Explain why a task does, or does not, progress."""
        placement = await self.replicas.read_about(task, ReadPlacement, home_only=True)
        explanation = explain_task(placement)
        if explanation.state not in TERMINAL:
            explanation.reasons[:0] = self.host.quotas.explain_delays(placement.task.tenant)
            # A blocked job sends no reports, so only its node knows what holds it up.
            blocks = await self.host.rpc.call_all(placement.plugin_nodes, ReadBlocks(placement.task.id))
            explanation.reasons[:0] = sorted({text for texts in blocks.values() for text in texts or ()})
        sites = await add_site_summaries([placement.task], self.host.rpc.call_local)
        if placement.task.sites is not None:
            lines = list_problem_lines(sites)
            explanation.errors += lines
            explanation.reasons += [format_summary(placement.task.sites), *lines]
        return explanation

    @handles
    async def _answer_blocks(self, call: ReadBlocks) -> list[str]:
        return self.host.list_blocks(call.id)

    @handles
    async def _forward_reading_check(self, call: CheckRunReading) -> bool:
        return await self.replicas.read_about(
            TaskRef(call.task), lambda task_id: ReadRunIsReading(task_id, call.run), home_only=True
        )

    @handles
    async def _find_sink_owner(self, call: FindSinkOwner) -> SinkOwner:
        return await self.replicas.read_about(
            TaskRef(call.task), lambda task_id: ReadSinkOwner(task_id, call.tenant), home_only=True
        )

    # ---- on a replica of the slot

    @handles
    async def _describe_sink_owner(self, call: ReadSinkOwner) -> SinkOwner:
        await self._check_tenant(CheckTenant(call.id, call.tenant))
        reader = self.store.open_possibly_deleted_task(call.id)
        past = build_initial_past(reader.submission, self.host.core.scheduler.mesh_id, reader.desired.adopted_ms)
        return SinkOwner(reader.submission.name, reader.desired.deleted, past.created_ms)

    @handles
    async def _answer_run_is_reading(self, call: ReadRunIsReading) -> bool:
        reader = self.store.open_possibly_deleted_task(call.id)
        return not reader.desired.deleted and reader.is_run_reading(call.run)

    @handles
    async def _check_tenant(self, call: CheckTenant) -> None:
        """Refuse a task of another tenant with the same message as a missing task."""
        submission = self.store.open_possibly_deleted_task(call.id).submission
        if submission.tenant != call.tenant or self.store.is_of_deleted_tenant(submission):
            raise build_not_found(f"there is no task {call.id}")

    @handles
    async def _answer_task(self, call: ReadTask) -> Task:
        reader = self.store.open_task(call.id)
        run = reader.find_run(call.run) if call.run else None
        if call.run and run is None:
            raise build_refusal(
                404, "no-such-run", f"task {call.id} has no run {call.run[:64]!r}, or no longer keeps it"
            )

        task = describe_with_streams(reader, run)
        task.recent_runs = reader.list_recent_outcomes()
        task.can_compare = not explain_incomparable_task(reader.effective.spec, self.host.mesh_registry)
        if task.run:
            task.warnings += task.run.warnings
        task.warnings += list_abandoned_runs(reader, self.host.mesh_registry)
        task.warnings += self._list_due_warnings(reader)
        if task.changes and task.run:
            position = find_change_position(reader.live_task, task.run.id)
            if position:
                task.warnings += position.warnings
        return task

    def _list_due_warnings(self, reader: TaskReader) -> list[str]:
        if not may_have_time_placeholder(reader.effective.raw):
            return []
        misspelt = list_misspelling_warnings(reader.effective.spec)
        return [*misspelt, *list_missing_warnings(reader, self.host.mesh_registry)]

    @handles
    async def _answer_runs(self, call: ReadRuns) -> list[Run]:
        reader = self.store.open_task(call.id)
        return [reader.attach_anomalies(run) for run in reader.list_runs()]

    @handles
    async def _answer_shards(self, call: ReadShards) -> ShardPage:
        reader = self.store.open_task(call.id)
        if call.run and not reader.has_run(call.run):
            raise build_not_found(f"task {call.id} has no run {call.run!r}; `collect show {call.id} --runs` lists them")
        return ShardPage(reader.list_shards(call.run, slice(*call.page), by_state=call.by_state))

    @handles
    async def _answer_coverage(self, call: ReadCoverage) -> Coverage:
        return describe_coverage(self.store.open_task(call.id))

    @handles
    async def _answer_errors(self, call: ReadErrors) -> list[ErrorEntry]:
        return self.store.open_task(call.id).list_errors()

    @handles
    async def _answer_dead_letters(self, call: ReadDeadLetters) -> DeadLetterPage:
        letters = self.store.open_task(call.id).list_dead_letters()
        remaining = [letter for letter in letters if f"{letter.run}|{letter.id}" > (call.after or "")]
        if call.cause:
            remaining = [
                letter for letter in await asyncio.to_thread(explain_letters, remaining) if letter.cause == call.cause
            ]
        page = explain_letters(remaining[: call.limit])
        return DeadLetterPage(items=page, next=f"{page[-1].run}|{page[-1].id}" if len(remaining) > call.limit else None)

    @handles
    async def _answer_letter_groups(self, call: ReadLetterGroups) -> list[DeadLetterGroup]:
        letters = self.store.open_task(call.id).list_dead_letters()
        return group_letters(await asyncio.to_thread(explain_letters, letters))

    @handles
    async def _answer_placement(self, call: ReadPlacement) -> TaskPlacement:
        reader = self.store.open_task(call.id)
        eligibility = self.host.core.steward.eligibility
        needs = eligibility.choose_run_versions(reader.live_task)
        nodes = [
            NodeEligibility(node, self.host.core.scheduler.node_info[node].name, not reasons, reasons)
            for node, reasons in eligibility.explain_node_eligibility(needs).items()
        ]
        running = [
            ActiveShard(shard.id, shard.node, shard.state)
            for shard in reader.list_shards(None, slice(10), by_state=True)
            if shard.state in ("leased", "running")
        ]
        sink_nodes = eligibility.list_sink_nodes(reader.live_task.needs)
        plugin_nodes = eligibility.list_outside_plugin_nodes(needs)
        task = describe_with_streams(reader)
        task.warnings += self._list_due_warnings(reader)
        return TaskPlacement(task, nodes, reader.list_errors(), running, sink_nodes, plugin_nodes)


def explain_task(placement: TaskPlacement) -> TaskExplanation:
    """List the reasons why a task does or does not progress, the most important first."""
    task = placement.task
    errors = placement.errors
    other_causes = summarize_errors(error for error in errors if error.reason not in (task.reason or ""))
    reasons = [*_explain_state(task), *other_causes[:3], *_name_connections(task, errors)]

    # A stopped table is named unless one of the errors has done that.
    tables = task.changes.tables if task.changes else ()
    for table in tables:
        stop = f"table {table.name} is stopped: {table.reason}"
        if table.state == "stopped" and not any(stop in reason for reason in reasons):
            reasons.append(name_host(stop, table.fault))

    names: dict[str | None, str] = {node.id: node.name for node in placement.nodes}
    for shard in placement.running:
        node = names.get(shard.node, shard.node)
        if shard.state == "leased":
            reasons.append(f"shard {shard.shard} waits for a free place on {node}, or begins there now")
        else:
            reasons.append(f"shard {shard.shard} is running on {node}")
    if not reasons:
        reasons.append("it waits for a free place on a node")
    reasons += list_other_host_failures(task)

    if task.dead_letters:
        text = describe_dead_letters(
            task.dead_letters,
            format_task_ref(task),
            captures_changes=bool(task.changes),
            has_targets=bool(task.targets),
        )
        reasons.append(f"it has {text}")

    return TaskExplanation(
        task=task.id, state=task.state, reasons=reasons + task.warnings, nodes=msgspec.to_builtins(placement.nodes),
        errors=summarize_errors(errors), status=task.status,
        failed_sides=sorted({error.fault.side for error in errors if error.fault and error.fault.side}),
    )  # fmt: skip


def _explain_state(task: Task) -> list[str]:
    state = task.state
    reason = task.reason and name_host(task.reason, task.reason_fault)
    if state == "scheduled":
        # No node can run the task, so the next run is only due, and a retry would not help.
        if reason and task.reason_code == "no-node" and task.next_run_at:
            return [reason, f"its next run is due at {task.next_run_at}"]
        next_run = task.next_run_at and f"it runs next at {task.next_run_at}"
        reasons = (NO_STEWARD if task.steward is None else None, reason, next_run)
        return [*filter(None, reasons), *_suggest_retry(task)]
    if state == "paused":
        return [f"it is {reason or 'paused'}; `collect task resume {format_task_ref(task)}` continues it"]
    if state in TERMINAL:
        return [f"it has ended: {state}" + (f" ({reason})" if reason else ""), *_suggest_retry(task)]
    if task.steward is None:
        return [NO_STEWARD]
    return [reason] if reason else []


def _name_connections(task: Task, errors: list[ErrorEntry]) -> list[str]:
    """Name the connections that may have caused the errors. A plugin knows only the URL that it got from them."""
    if task.status not in ("failed", "failing", "retrying", "partial"):
        return []
    sides = {error.fault.side for error in errors if error.fault and error.code in _CONNECTION_CODES}
    tenant = "" if task.tenant == "default" else f" --tenant {task.tenant}"
    hints = []
    for side, tables in (("source", [task.spec.get("source", {})]), ("sink", task.spec.get("sink", []))):
        for table in tables:
            name = table.get("connection")
            if side in sides and name:
                hints.append(
                    f"the {side} has its URL and login from the connection {name}; "
                    f"`collect connections test {name}{tenant}` tries it, "
                    f"and `collect connections add {name} URL{tenant}` replaces it"
                )
    return hints


def _suggest_retry(task: Task) -> list[str]:
    """Say how to get the task going again after its last run did not succeed."""
    if task.state == "cancelled" and (ended := explain_ended_schedule(task)):
        return [ended]  # a retry would not resume the schedule

    ref = format_task_ref(task)
    state = task.run.state if task.run else task.state
    if state == "failed":
        return [f"`collect task retry {ref}` continues where it stopped, when you have removed the cause"]
    return [f"`collect task retry {ref}` runs it again"] if task.state == "cancelled" else []


def format_task_ref(task: Task) -> str:
    """Return what to call the task in a command."""
    return (task.tenant == "default" and task.name) or task.id


def list_abandoned_runs(reader: TaskReader, registry: Registry) -> list[str]:
    """Warn of runs of a queue that are too old to be resumed. Other sources give their records to a later run."""
    source = registry.find_source(reader.effective.spec.source["plugin"])
    if source is None or source.replayable:
        return []
    return [
        f"run {name} was unfinished on a node that came back too late to resume it; the messages that it had consumed "
        "may not be published, so send those of that time again"
        for name in find_late_unfinished_runs(reader.facts)
    ]
