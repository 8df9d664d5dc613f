"""Changes tasks: run, pause, resume, cancel, retry, edit, delete.

`TaskControls` takes the request on any node. `TaskChanger` turns it into commands on a replica, and writes them.
"""

import asyncio
import contextlib
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, NamedTuple

import msgspec
from aiohttp import web
from msgspec import UNSET

from collect_node.plugin import Source, ordering
from collect_node.plugin.spelling import spell_exactly_like
from collect_node.plurals import format_count
from collect_node.schema.cluster import MatchCount
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.losses import Loss, describe_losses
from collect_node.schema.sites import Site
from collect_node.schema.spec import Bound, NewTask, TaskSpec
from collect_node.schema.tasks import TERMINAL, Task, explain_ended_schedule, explain_reload, is_selected
from collect_node.site_status import list_backlog_losses
from node.api.context import Caller, record_change
from node.api.request import (
    Confirmed,
    IdempotencyKey,
    IfMatch,
    Nothing,
    PatchBody,
    RetryBody,
    RunBody,
    decode_task,
    extract_given_fields,
    read_body,
    read_typed_body,
)
from node.api.response import ENCODER, JSON, TOML, Reply
from node.api.route import delete, patch, post, put
from node.api.signature import From, Param
from node.calls import Ask, Call, CountUndelivered, ExpireMeshLogs, handles
from node.core import user_facts
from node.core.change_view import find_change_position
from node.core.conflict_view import explain_superseded_task
from node.core.scheduling.bound_names import collect_bound_names
from node.core.scheduling.dead_letters import hide_record, restore_hidden_values
from node.core.scheduling.past import is_starting_over
from node.core.scheduling.run_start import OUTDATED_REPLAY, find_cursor
from node.core.scheduling.stream_state import collect_stream_states, has_separate_streams
from node.core.task_view import TaskReader
from node.execution.host.change_rules import can_replay_letters, choose_change_modes
from node.problems import Refused, build_parameter_error, build_refusal, require_confirmation
from node.replication_slots import SourceReleases
from node.security.keyring import KeyRing
from node.services.tasks.backfill import choose_backfill_range
from node.services.tasks.cancelling import list_cancel_commands, list_cancel_warnings
from node.services.tasks.companions import update_companions
from node.services.tasks.control_options import ControlOptions
from node.services.tasks.inheritance import ReadInheritance, WriteInheritance
from node.services.tasks.letter_causes import explain_letters
from node.services.tasks.listing import QueryFilter, TaskLists, TaskSelector
from node.services.tasks.local_paths import HomeChange, PathLocator
from node.services.tasks.losses import CopyInspections, ReplacedCopies, TaskLosses, should_keep_rows
from node.services.tasks.read import LetterCause
from node.services.tasks.replicas import PathTask, ReadTask, Replicas, TaskRef
from node.services.tasks.site_commands import build_site_command, build_site_refusal, require_same_kind
from node.services.tasks.store import TaskStore, describe_changed_task, explain_acceptance, name_run
from node.services.tasks.submit import TaskSubmits, refuse_invalid_spec
from node.services.tasks.target_commands import CheckTargets, check_target_action
from node.sites.protocol.service_calls import CheckSiteRunsTask, ListSites
from node.spec import credentials
from node.spec.check import limit_effort
from node.spec.companions import is_companion
from node.spec.connections import rebind_spec, strip_connection_url
from node.spec.effective import decode_spec, drop_operational_options
from node.spec.functions import list_function_offers
from node.spec.kept_history import dismiss_history
from node.spec.leftovers import KEPT_TYPES, list_leftover_warnings, list_retyped_columns
from node.spec.masks import hides_cursor, hides_values
from node.spec.model import RequestBody
from node.spec.stream_patterns import is_stream_pattern
from node.spec.stream_sources import has_endpoints
from node.spec.streams import (
    extract_destinations,
    get_stream_label,
    has_placeholder,
    list_changed_rules,
    selects_stream,
)
from node.spec.tenant_grants import UPSTREAM
from plugins.registry import Registry, UnknownPlugin
from plugins.shared.tables.names import list_matching_patterns, matches_name
from sharding.ids import parse_task_id
from state import merge
from state.commands import (
    COMMAND_TYPES,
    AbandonRun,
    ChangeLimits,
    ChangeRetryPolicy,
    Command,
    CommandSites,
    MarkNormal,
    MarkUnusual,
    ReplaceSpec,
    ReplayLetters,
    Resume,
    RetryRun,
    SetPriority,
    StartRun,
)
from state.facts import HIDDEN_VALUE

MAX_REPLAY_BYTES = 512 << 10
"""Maximum bytes of records in one replay. They travel as one fact, and a fact may not exceed 1 MiB."""
STARTS_OVER_WARNING = (
    "the edit changes {}, so the next run starts over: it reads all rows again, and its result replaces everything "
    "collected before, in most sinks even with upsert"
)
HISTORY_WARNING = (
    "the edit changes {}, so all tables are loaded again; a history is never replaced, so it gets a reload row and "
    "then all rows, and its earlier rows stay as they are, even if a transform now masks a field"
)
RELOAD_WARNING = (
    "the next run reads all rows again and updates them by key, or appends them; rows that it does not read stay as "
    "they are, even if a transform now masks or drops a field"
)
MOVE_WARNING = "the edit moves {}; files are not copied, so the next run starts over and reads all rows again"
FIXED_NAME_AND_TENANT = "a task keeps its name and tenant; submit another task instead"
MAX_CURSOR_BYTES = 256 << 10
_COMMAND_KINDS = {
    "state": ("replace",),
    "backfill": ("run",),
    "cancel-run": ("abandon",),
    "restart": ("run",),
    "patch": ("priority", "limits", "retry-policy"),
    "retry": ("retry", "letters", "retry-policy"),
}
"""The kinds of command that an action can write, if they are not simply its name."""
_SAME_WITH_SITES = ("pause", "resume", "cancel", "delete", "patch", "replace")
"""The actions that need no command of their own to reach all sites of a task."""


class ControlTask(Call[Task], name="control"):
    """Any node -> a replica: change one task. Answer: the task after the change; for delete, as it was before.

    `action`: run, pause, resume, cancel, cancel-run, retry, delete, discard, backfill, patch, replace, state, normal
    or unusual.
    """

    id: str
    action: str
    arguments: ControlOptions
    key: str
    if_match: int | None = None


class FindReplacedCopies(Call[ReplacedCopies | None], name="replaced-copies"):
    """Any node -> a replica: which copies would this change replace? Answer: see `TaskLosses.find_replaced_copies`."""

    id: str
    action: str
    arguments: ControlOptions


class StateBody(RequestBody):
    """A request to move the cursor of a task.

    `cursor`: a value of the incremental field, or a position of the source.

    `streams`: in its place, the cursors of some streams by their name. The other streams keep theirs.

    `from_task`: in place of both, the name or id of a task whose cursors this one continues. It must not have run yet.
    """

    cursor: Any = msgspec.UNSET
    streams: dict[str, Any] = {}
    from_task: str = ""


class BackfillBody(RequestBody):
    """The values of the range's field to collect. `from` is included, and `to` is not."""

    from_: Bound = msgspec.field(name="from")
    to: Bound


class CancelRunBody(RequestBody):
    """A request to cancel one run. `run`: its id; by default the run in progress."""

    run: Annotated[str, msgspec.Meta(min_length=1)] | None = None


class NormalBody(RequestBody):
    """A request to mark an unusual run as normal.

    `run`: its id; by default the last unusual run. `undo`: remove the mark.
    """

    run: str | None = None
    undo: bool = False


class _Change(NamedTuple):
    """A request that changes one task."""

    request: web.Request
    task: PathTask
    key: IdempotencyKey
    if_match: IfMatch


Change = Annotated[_Change, From(_Change)]
SiteParam = Annotated[str | None, Param("For a task with `sites`: act only at this site.")]
_ACTION_BODIES: dict[str, type[RequestBody]] = {"run": RunBody, "retry": RetryBody}
Reload = Annotated[
    bool, Param("Instead of starting over, read all rows again and update them by key. Other rows of the copy stay.")
]
_ROUTE: dict[str, Any] = {"role": "operator", "scope": "tenant", "problems": (404, 409, 412, 503, 507)}
_ROUTE_WITH_BODY: dict[str, Any] = {**_ROUTE, "problems": (404, 409, 412, 422, 503, 507)}
"""For a route that reads its body itself."""
_CHANGE: dict[str, Any] = {**_ROUTE, "destroys": False}
_CHANGE_WITH_BODY: dict[str, Any] = {**_ROUTE_WITH_BODY, "destroys": False}
_DESTROY: dict[str, Any] = {**_ROUTE, "destroys": True}
_DESTROY_WITH_BODY: dict[str, Any] = {**_ROUTE_WITH_BODY, "destroys": True}
_RUN_ANSWERS: dict[int, Any] = {202: Task, 200: Task}
"""202 if the request has started a run, which the header Location names."""


@dataclass(eq=False, repr=False)
class LossQueries:
    """Finds out what an action would destroy.

    An action that the task's state forbids destroys nothing. Only the refusal of a reload is raised, because a reload
    is chosen to avoid a loss.
    """

    replicas: Replicas
    inspections: CopyInspections

    async def fetch_losses(self, task_id: str, action: str, options: ControlOptions) -> list[Loss]:
        known = await self.fetch_replica_losses(task_id, action, options)
        return [*known, *await self.fetch_sink_losses(task_id, action, options)]

    async def fetch_replica_losses(self, task_id: str, action: str, options: ControlOptions) -> list[Loss]:
        """List the losses that a replica knows of. It refuses the action because of these by itself."""
        slot = (await self.replicas.find_task_id(TaskRef(task_id))).slot
        check = msgspec.structs.replace(options, confirmed=False, only_checks=True)
        try:
            await self.replicas.write(slot, ControlTask(task_id, action, check, uuid.uuid4().hex))
        except Refused as refused:
            if not refused.problem.losses and (refused.problem.status != 409 or options.reload):
                raise
            return refused.problem.losses
        return []

    async def fetch_sink_losses(self, task_id: str, action: str, options: ControlOptions) -> list[Loss]:
        """List the losses that only the sink knows of. Asking it may take longer than a replica has for its answer."""
        if action not in ("replace", "state") and not (options.full_refresh or options.streams):
            return []
        slot = (await self.replicas.find_task_id(TaskRef(task_id))).slot
        call = FindReplacedCopies(task_id, action, options)
        return await self.inspections.list_losses(lambda: self.replicas.write(slot, call))


class TaskControls:
    tag = "control"

    def __init__(
        self,
        replicas: Replicas,
        submits: TaskSubmits,
        lists: TaskLists,
        releases: SourceReleases,
        ask: Ask,
        losses: LossQueries,
    ) -> None:
        self._losses = losses
        self._replicas = replicas
        self._submits = submits
        self._lists = lists
        self._releases = releases
        self._ask = ask

    @post("/v1/tasks/{id}/{action:pause|resume|cancel}", name="{action}_task", body=Nothing, **_CHANGE_WITH_BODY)
    @post("/v1/tasks/{id}/{action:run}", name="run_task", body=RunBody, answers=_RUN_ANSWERS, **_DESTROY_WITH_BODY)
    @post(
        "/v1/tasks/{id}/{action:retry}", name="retry_task", body=RetryBody, answers=_RUN_ANSWERS, **_DESTROY_WITH_BODY
    )
    async def control_task(
        self, change: Change, action: str, site: SiteParam = None, *, confirmed: Confirmed = False
    ) -> Reply[Task]:
        """Ask one task to {action}."""
        options = await _read_control_options(change.request, action, confirmed=confirmed)
        if site is not None:
            task_id = await self._replicas.find_task_id(change.task)
            options.site = site
            await self._ask(CheckSiteRunsTask(site, str(task_id)))
        if options.targets:
            await self._ask(CheckTargets(str(await self._replicas.find_task_id(change.task)), options.targets))
        return await self._apply_change(change, action, options)

    @post("/v1/tasks:{action:pause|resume|cancel}", name="{action}_tasks", body=Nothing, **_CHANGE_WITH_BODY)
    @post("/v1/tasks:{action:delete}", name="delete_tasks", body=Nothing, **_DESTROY_WITH_BODY)
    @post("/v1/tasks:{action:run}", name="run_tasks", body=RunBody, **_DESTROY_WITH_BODY)
    @post("/v1/tasks:{action:retry}", name="retry_tasks", body=RetryBody, **_DESTROY_WITH_BODY)
    async def control_tasks(
        self,
        request: web.Request,
        action: str,
        *,
        selection: QueryFilter,
        key: IdempotencyKey,
        select_all: Annotated[bool, Param("Select all tasks. Required if no filter is given.", "all")] = False,
        confirmed: Confirmed = False,
    ) -> Reply[MatchCount]:
        """Apply `{action}` to all tasks that match the filter.

        Without a filter, `all=true` is required, so that a forgotten filter cannot stop everything.
        """
        has_filter = any(selection._replace(tenant=request.query.get("tenant")))  # the token's tenant is no filter
        if not (select_all or has_filter):
            raise build_parameter_error(
                "all", "no filter is given; all=true means all tasks", allowed=list(TaskSelector._fields)
            )
        return await self._change_matching_tasks(request, action, selection, key, confirmed=confirmed)

    @post(
        "/v1/tenants/{tenant}/{action:pause|resume|cancel}", name="{action}_tenant", body=Nothing, **_CHANGE_WITH_BODY
    )
    @post("/v1/tenants/{tenant}/{action:run}", name="run_tenant", body=RunBody, **_DESTROY_WITH_BODY)
    @post("/v1/tenants/{tenant}/{action:retry}", name="retry_tenant", body=RetryBody, **_DESTROY_WITH_BODY)
    async def control_tenant(
        self, request: web.Request, tenant: str, action: str, key: IdempotencyKey, *, confirmed: Confirmed = False
    ) -> Reply[MatchCount]:
        """Ask all tasks of a tenant to {action}."""
        return await self._change_matching_tasks(request, action, TaskSelector(tenant=tenant), key, confirmed=confirmed)

    @put("/v1/tasks/{id}", body=NewTask, media=(JSON, TOML), **_DESTROY_WITH_BODY)
    async def replace_task(
        self, change: Change, caller: Caller, *, reload: Reload = False, confirmed: Confirmed = False
    ) -> Reply[Task]:
        """Replace the task's spec."""
        task_file = decode_task(change.request, await read_body(change.request))
        spec = await self._submits.check_replacement(task_file, caller.tenant)
        self._submits.require_sent_code([spec])
        async with self._submits.upstream.check_dependencies([spec]) as warnings:
            choice = await self._submits.homes.choose_home([spec], reserve=True)
            options = ControlOptions(spec=spec.data, home=choice.home, reload=reload, confirmed=confirmed)
            reply = await self._apply_change(change, "replace", options)
        if hides_values(spec.spec):  # its functions may have printed the values that it now hides
            await self._ask(ExpireMeshLogs(reply.value.id))
        reply.value.warnings += [*spec.hints, *warnings.values()]
        is_unchanged = reply.value.revision == change.if_match
        if not is_unchanged:  # `collect apply` sends all its tasks each time
            reply.value.warnings += await self._submits.homes.fetch_warnings(reply.value, spec.spec)
        return reply

    @patch("/v1/tasks/{id}", body=PatchBody, body_required=True, **_CHANGE_WITH_BODY)
    async def change_task(self, change: Change) -> Reply[Task]:
        """Change priority, limits or retry. Fields that the body omits keep their values."""
        body, table = await read_typed_body(change.request, PatchBody)
        if body.retry and body.retry.attempts is None and "attempts" in table["retry"]:
            raise build_refusal(
                422,
                "invalid",
                "retry.attempts must be a number; "
                "to remove the limit, run `collect task apply` with a file that does not set it",
            )
        return await self._apply_change(change, "patch", ControlOptions(**extract_given_fields(body, table)))

    @delete("/v1/tasks/{id}", **_DESTROY)
    async def delete_task(
        self,
        change: Change,
        *,
        keep_slot: Annotated[bool, Param("Keep the task's replication slot, because another mesh reads it.")] = False,
        confirmed: Confirmed = False,
    ) -> Reply[Task]:
        """Delete the task, and return it as it was."""
        return await self._apply_change(change, "delete", ControlOptions(confirmed=confirmed), keep_slot=keep_slot)

    @put("/v1/tasks/{id}/state", **_CHANGE)
    async def set_state(self, change: Change, body: StateBody) -> Reply[Task]:
        """Move the cursor. The next run continues from there."""
        if body.from_task:
            if body.streams or body.cursor is not msgspec.UNSET or change.if_match is not None:
                raise build_refusal(409, "cursor", "give `from_task` without `cursor`, `streams` and If-Match")
            return await self._inherit_state(change, body.from_task)

        if (body.cursor is msgspec.UNSET) != bool(body.streams):
            raise build_refusal(409, "cursor", "give either `cursor`, or `streams` for a task with several tables")
        options = ControlOptions(cursor=ENCODER.encode(body.streams or body.cursor), streams=list(body.streams))
        return await self._apply_change(change, "state", options)

    @delete("/v1/tasks/{id}/state", **_DESTROY)
    async def reset_state(self, change: Change, *, confirmed: Confirmed = False) -> Reply[Task]:
        """Forget cursor and coverage. The next run replaces the result."""
        return await self._apply_change(change, "state", ControlOptions(confirmed=confirmed))

    @delete("/v1/tasks/{id}/dead-letters", **_DESTROY)
    async def discard_dead_letters(
        self,
        change: Change,
        *,
        cause: LetterCause = None,
        ids: Annotated[str | None, Param("Only the dead letters with these ids, separated by commas.")] = None,
        confirmed: Confirmed = False,
    ) -> Reply[Task]:
        """Delete dead letters of a task without delivering them. By default all of them."""
        selected = ids.split(",") if ids else []  # an empty selection must not stand for all
        is_all = change.request.query.keys().isdisjoint(("cause", "ids"))
        options = ControlOptions(cause=cause, ids=None if is_all else selected, confirmed=confirmed)
        return await self._apply_change(change, "discard", options)

    @post("/v1/tasks/{id}/backfill", answers=_RUN_ANSWERS, **_CHANGE)
    async def backfill_task(self, change: Change, body: BackfillBody) -> Reply[Task]:
        """Start a run that collects what is missing between two values. The task must have `mode = "range"`.

        The task's range becomes this interval, together with the collected parts that it touches.
        """
        return await self._apply_change(change, "backfill", ControlOptions(bounds=(body.from_, body.to)))

    @post("/v1/tasks/{id}/cancel-run", body=CancelRunBody, **_CHANGE_WITH_BODY)
    async def cancel_run(self, change: Change) -> Reply[Task]:
        """Cancel one run. Unlike a cancel of the task, this keeps its schedule.

        The run may take a moment to stop. If it is being published already, it may still succeed.
        """
        body, _ = await read_typed_body(change.request, CancelRunBody)
        return await self._apply_change(change, "cancel-run", ControlOptions(run=body.run))

    @post("/v1/tasks/{id}/normal", **_CHANGE)
    async def mark_normal(self, change: Change, body: NormalBody) -> Reply[Task]:
        """Say that an unusual run was normal. Runs like it raise no alert."""
        return await self._apply_change(change, "unusual" if body.undo else "normal", ControlOptions(run=body.run))

    async def _apply_change(
        self, change: _Change, action: str, options: ControlOptions, *, keep_slot: bool = False
    ) -> Reply[Task]:
        """Have a replica change the task, and tell the audit log."""
        task_id = await self._replicas.find_task_id(change.task)
        before = None
        with contextlib.suppress(Refused):  # the change itself says what is wrong
            before = await self._replicas.read(task_id.slot, ReadTask(str(task_id)))
        if action == "resume" and before is not None and before.superseded_by:
            await self._require_free_name(before)

        if not options.confirmed:
            sink_losses = await self._losses.fetch_sink_losses(str(task_id), action, options)
            if sink_losses:  # otherwise the replica asks for a confirmation of its own losses
                known = await self._losses.fetch_replica_losses(str(task_id), action, options)
                require_confirmation([*known, *sink_losses], confirmed=False)

        # A confirmed refresh may take over a table, so a client cannot send it unconfirmed first to learn its losses.
        confirmed_losses = []
        if options.confirmed and options.full_refresh:
            confirmed_losses = await self._losses.fetch_replica_losses(str(task_id), action, options)

        call = ControlTask(str(task_id), action, options, change.key, change.if_match)
        write = self._replicas.write_at_steward if action == "cancel-run" else self._replicas.write
        task = await write(task_id.slot, call)
        task.warnings += [f"confirmed: {describe_losses([loss])}" for loss in confirmed_losses]
        if action == "cancel" and (ended := explain_ended_schedule(task)):
            task.warnings.append(f"{ended}. To cancel only one run, use `collect task cancel TASK --run current`")

        after = None if action == "delete" else _select_audited_fields(task)
        record_change(change.request, _select_audited_fields(before) if before else None, after)
        if action == "delete":
            await self._ask(ExpireMeshLogs(task.id))
        if not keep_slot:
            task.warnings += await self._releases.settle_source(action, before or task, task)

        headers = {"ETag": f'"{task.revision}"', "Idempotency-Key": change.key}
        if task.started_run and action in ("run", "retry", "backfill"):
            return Reply(task, {**headers, "Location": f"/v1/tasks/{task.id}?run={task.started_run}"}, status=202)
        return Reply(task, headers)

    async def _inherit_state(self, change: _Change, predecessor: str) -> Reply[Task]:
        task = await self._replicas.read_about(change.task, ReadTask)
        inheritance = await self._replicas.read_about(TaskRef(predecessor, task.tenant), ReadInheritance)
        task_id = await self._replicas.find_task_id(change.task)
        task = await self._replicas.write(task_id.slot, WriteInheritance(task.id, inheritance))
        record_change(change.request, None, {"from_task": predecessor})
        return Reply(task, {"ETag": f'"{task.revision}"', "Idempotency-Key": change.key})

    async def _require_free_name(self, task: Task) -> None:
        """Raise Refused if a task that is not superseded has the name of this superseded one."""
        holder = await self._replicas.read_named_task(task.name or "", task.tenant, ReadTask)
        if holder is not None and holder[1].superseded_by is None:
            raise build_refusal(409, "superseded", f"the task is {explain_superseded_task(task.id, holder[1].id)}")

    async def _change_matching_tasks(
        self, request: web.Request, action: str, selection: TaskSelector, key: str, *, confirmed: bool
    ) -> Reply[MatchCount]:
        """Change all matching tasks, a page at a time. Skip those whose state does not allow the action."""
        options = await _read_control_options(request, action, confirmed=confirmed)
        # `accept_sink` takes over a sink with the rows of others. `streams` selects tables for a full refresh.
        may_destroy = action == "delete" or options.full_refresh or options.accept_sink or options.streams
        if may_destroy and not confirmed:
            require_confirmation(await self._list_matching_losses(action, options, selection), confirmed=False)

        changed = 0
        ended_schedules = 0
        cursor = None
        warnings: list[str] = []

        async def change_task(task: Task) -> Task:
            slot = (await self._replicas.find_task_id(TaskRef(task.id))).slot
            after = await self._replicas.write(slot, ControlTask(task.id, action, options, f"{key}/{task.id}"))
            texts = await self._releases.settle_source(action, task, after)
            warnings.extend(f"{task.name or task.id}: {text}" for text in texts)
            return after

        while True:
            page = await self._lists.fetch_page(selection, limit=500, cursor=cursor)
            if page.partial and page.explain_missing() not in warnings:
                warnings.append(page.explain_missing())

            changes = (change_task(task) for task in page.items if is_selected(task, action, selection.state))
            for result in await asyncio.gather(*changes, return_exceptions=True):
                if isinstance(result, Task):
                    changed += 1
                    if action == "cancel" and explain_ended_schedule(result):
                        ended_schedules += 1
                    continue
                is_forbidden_by_state = isinstance(result, Refused) and result.problem.status == 409
                if not is_forbidden_by_state:
                    raise result

            if (cursor := page.next) is None:
                if ended_schedules:
                    tasks = format_count(ended_schedules, "task")
                    warnings.append(f"the cancel has ended the schedule of {tasks}; `collect run` starts it again")
                record_change(request, None, {"tasks": changed})
                if action == "delete":
                    await self._ask(ExpireMeshLogs())
                return Reply(MatchCount(told=changed, warnings=warnings), {"Idempotency-Key": key})

    async def _list_matching_losses(self, action: str, options: ControlOptions, selection: TaskSelector) -> list[Loss]:
        """List what an action would destroy in all matching tasks, so that it is refused before any is changed."""
        losses: list[Loss] = []
        cursor = None
        while True:
            page = await self._lists.fetch_page(selection, limit=500, cursor=cursor)
            if page.partial:
                losses.append(Loss(effect=f"not all losses are known, because {page.explain_missing()}"))

            tasks = [task for task in page.items if is_selected(task, action, selection.state)]
            if action == "delete":
                tasks = [task for task in tasks if _may_hold_undelivered_rows(task)]
            for task_losses in await asyncio.gather(
                *(self._losses.fetch_losses(task.id, action, options) for task in tasks)
            ):
                losses += task_losses

            if (cursor := page.next) is None:
                return losses


def _may_hold_undelivered_rows(task: Task) -> bool:
    """Check whether deleting a task can lose rows: its dead letters, or rows that wait in the buffer of a site."""
    return bool(task.dead_letters) or "sites" in task.spec or task.tenant == UPSTREAM


async def _read_control_options(request: web.Request, action: str, *, confirmed: bool) -> ControlOptions:
    body, _ = await read_typed_body(request, _ACTION_BODIES.get(action, Nothing))
    options = ControlOptions(**msgspec.structs.asdict(body), confirmed=confirmed)
    _require_storable_numbers(options.letters)
    return options


def _select_audited_fields(task: Task) -> dict[str, Any]:
    return {**task.spec, "priority": task.priority, "state": task.state}


class TaskChanger:
    """Answers the calls of `TaskControls` for the slots that this node holds."""

    def __init__(
        self,
        store: TaskStore,
        registry: Registry,
        list_connections: Callable[[], Mapping[str, ConnectionInfo]],
        ring: KeyRing,
        locator: PathLocator,
    ) -> None:
        self._locator = locator
        self._ring = ring
        self._store = store
        self._registry = registry
        self._list_connections = list_connections

    @handles
    async def change_task(self, call: ControlTask) -> Task:
        """Check a change, write its commands, and describe the task after it. Raises Refused."""
        store = self._store
        store.health.require_disk_room()
        if (task_id := parse_task_id(call.id)) is not None:
            store.driver.compactor.restore_submission(task_id.slot, task_id.submission)
        reader = store.open_possibly_deleted_task(call.id)
        sites = await self._fetch_sites(reader, call.action)
        undelivered = await self._count_undelivered(reader, call)

        run_key = f"{reader.id}|{call.key}"
        if _is_repeated_request(reader, call):
            return describe_changed_task(reader, run_key)

        reader = store.open_task(call.id)
        _require_revision(reader, call.if_match)
        commands = self._list_commands(reader, call, run_key)
        before = reader.describe_task()
        if any(isinstance(command, ReplayLetters) for command in commands):
            _check_replay(reader, self._registry)
        discarded = _choose_discarded_letters(reader, call) if call.action == "discard" else None
        self._require_confirmation(reader, call.arguments, commands, sites, discarded, undelivered)
        if call.arguments.only_checks:
            return before

        facts = store.build_facts(reader.id, commands, call.key)
        if discarded is not None:
            facts = user_facts.build_erase_facts(
                reader.id, reader.facts, discarded, writer=store.core.writer, key=uuid.uuid4().hex
            )
        if facts:
            await store.write_facts(reader.id.slot, facts)
        # The companions of a task are hidden tasks that compare its copy with its source. They follow its changes.
        if call.action in ("replace", "backfill", "resume", "delete") and not is_companion(reader.effective.spec):
            await update_companions(store, call.id, call.key)

        if call.action == "delete":
            before.warnings += [loss.effect for loss in list_backlog_losses(sites, {before.id})]
            return before
        task = describe_changed_task(store.open_possibly_deleted_task(call.id), run_key)  # it may be archived by now
        task.warnings += self._list_change_warnings(reader, call, before, commands)
        return task

    def _list_change_warnings(
        self, reader: TaskReader, call: ControlTask, before: Task, commands: list[Command]
    ) -> list[str]:
        """List the warnings about a run with --accept-new, a cancelled run, or an edit."""
        if call.action == "cancel-run":
            return list_cancel_warnings(reader, commands)

        warnings: list[str] = []
        for command in commands:
            if isinstance(command, StartRun) and call.arguments.accept_new:
                obstacle = TaskLosses(reader, self._registry).explain_reload_obstacle(reader.effective.spec)
                warnings += explain_acceptance(command, reader, can_reload=not obstacle)

        if call.action == "replace":
            may_have_written = before.run is not None or "sites" in before.spec
            if may_have_written:
                earlier = msgspec.convert(before.spec, TaskSpec)
                warnings += list_leftover_warnings(earlier, decode_spec(call.arguments.spec), self._registry)
            warnings += self._list_edit_warnings(reader, before, commands, call.arguments)
        return warnings

    @handles
    async def _find_replaced_copies(self, call: FindReplacedCopies) -> ReplacedCopies | None:
        store = self._store
        reader = store.open_possibly_deleted_task(call.id)
        if reader.desired.deleted:
            return None
        try:
            commands = self._list_commands(reader, ControlTask(call.id, call.action, call.arguments, ""), "")
        except Refused:  # the change itself says what is wrong
            return None
        losses = TaskLosses(reader, self._registry)
        return losses.find_replaced_copies(commands, store.core.steward.leasing, store.core.me)

    async def _fetch_sites(self, reader: TaskReader, action: str) -> list[Site]:
        """Return the sites of a task, if the action can take the task away from them."""
        if reader.effective.spec.sites is None or action not in ("delete", "replace"):
            return []
        return await self._store.driver.rpc.call_local(ListSites(tasks=[str(reader.id)]))

    async def _count_undelivered(self, reader: TaskReader, call: ControlTask) -> int | None:
        """Count the records that a deletion at a site would discard. None: the number is unknown."""
        if call.action != "delete" or call.arguments.confirmed or reader.submission.tenant != UPSTREAM:
            return 0
        nodes = reader.describe_task().spec.get("placement", {}).get("nodes", [])
        answers = await self._store.driver.rpc.call_all(nodes, CountUndelivered(str(reader.id)))
        return next(iter(answers.values()), 0)

    def _require_confirmation(
        self,
        reader: TaskReader,
        options: ControlOptions,
        commands: list[Command],
        sites: list[Site],
        discarded: set[str] | None,
        undelivered: int | None,
    ) -> None:
        if options.confirmed:
            return

        losses = TaskLosses(reader, self._registry)
        if discarded is None:
            listed = losses.list_losses(commands, sites, is_reload=options.reload)
        else:
            listed = losses.list_letter_losses(len(discarded))
        if move := self._plan_home_change(reader, options).move:
            cause = f"the edit moves {move} without copying files, so "
            listed = [Loss(effect=cause + loss.effect, tables=loss.tables, rows=loss.rows) for loss in listed]
        require_confirmation([*listed, *losses.list_buffer_losses(undelivered)], confirmed=False)

    def _plan_home_change(self, reader: TaskReader, options: ControlOptions) -> HomeChange:
        if options.home is None:  # the action is no edit
            return HomeChange()
        return self._locator.plan_change(reader, decode_spec(options.spec), options.home)

    def _list_edit_warnings(
        self, reader: TaskReader, before: Task, commands: list[Command], options: ControlOptions
    ) -> list[str]:
        spec = decode_spec(options.spec)
        edits = [command for command in commands if isinstance(command, ReplaceSpec)]
        warnings = []
        if move := self._plan_home_change(reader, options).move:
            warnings.append(MOVE_WARNING.format(move))
        elif any(edit.added_generations for edit in edits):
            warnings.append(explain_start_over(reader.effective.spec, spec, self._registry))
        elif any(edit.cursor is None for edit in edits):
            warnings.append(RELOAD_WARNING)
        elif before.run is not None or reader.effective.spec.sites is not None:
            warnings += list_stream_warnings(reader.effective.spec, spec, self._registry)
        return [*warnings, *credentials.list_credential_warnings(spec)]

    def _list_commands(self, reader: TaskReader, call: ControlTask, run_key: str) -> list[Command]:
        """List the commands that carry out the action. Raises Refused if the task's state does not allow it."""
        options = call.arguments
        state = reader.get_state()[0]
        check_target_action(reader.effective.spec, call.action, options)
        if options.spec:
            _require_comparable_rules(reader.effective.spec, decode_spec(options.spec), self._registry)

        has_sites = reader.effective.spec.sites is not None
        if options.reload and call.action == "run" and not has_sites:
            return _reload_task(reader, options, run_key, self._registry)
        if options.site or (has_sites and call.action not in _SAME_WITH_SITES):
            return _command_sites(reader, call, run_key, self._registry, self._list_connections())

        match call.action:
            case "pause" | "resume" | "cancel" | "delete":
                return _list_state_commands(reader, call.action, state, run_key)
            case "cancel-run":
                return list_cancel_commands(reader, options.run or None)
            case "discard":  # `change_task` erases the dead letters without a command
                return []
            case _:
                return self._list_work_commands(reader, call.action, options, run_key)

    def _list_work_commands(
        self, reader: TaskReader, action: str, options: ControlOptions, run_key: str
    ) -> list[Command]:
        """List the commands of an action that starts a run, or changes the spec, the cursor or the mark of a run."""
        match action:
            case "backfill":
                return _start_backfill(reader, options, run_key)
            case "run":
                return _start_run(reader, options, run_key, self._registry, self._list_connections())
            case "retry" if options.letters or options.codes or options.ids or options.dead_letters:
                return [ReplayLetters(name_run("letters", reader, run_key), _choose_letters(reader, options))]
            case "retry":
                return _retry_run(reader, options, run_key)
            case "restart":  # only for the tasks of a site
                return _restart_task(reader, options, run_key, self._registry, self._list_connections())
            case "patch":
                return list(_patch_spec(options))
            case "replace":
                change = self._plan_home_change(reader, options)
                edit = _replace_spec(reader, options, run_key, self._registry, self._ring, moves=bool(change.move))
                return [*edit, *change.commands]
            case "state":
                return [_set_cursor(reader, options, self._registry, self._list_connections())]
            case "normal" | "unusual":
                return [_mark_run_verdict(reader, action, options.run or None)]
            case _:
                raise build_refusal(400, "action", f"unknown action {action!r}")


def _is_repeated_request(reader: TaskReader, call: ControlTask) -> bool:
    """Check whether a request with the same idempotency key has already written a command of this action."""
    kinds = (*_COMMAND_KINDS.get(call.action, (call.action,)), CommandSites.kind)
    return any(
        user_facts.is_duplicate_command(reader.submission, kind, call.key, [reader.id.task_index]) for kind in kinds
    )


def _require_revision(reader: TaskReader, if_match: int | None) -> None:
    if if_match not in (None, reader.desired.revision):
        detail = f"the task is at revision {reader.desired.revision}, If-Match names {if_match}"
        raise build_refusal(412, "revision", f"{detail}; read it again and repeat the change")


def _list_state_commands(reader: TaskReader, action: str, state: str, run_key: str) -> list[Command]:
    """List the commands that pause, resume, cancel or delete a task in this state. Raises Refused."""
    match action:
        case "cancel" if state == "cancelled":
            return []
        case "pause" | "cancel" if state in TERMINAL:
            raise build_refusal(409, "over", f"the task is {state}; there is nothing to {action}")
        case "resume" if state in TERMINAL and not reader.desired.paused:
            remedy = "`collect task retry` runs it again"
            raise build_refusal(409, "over", f"the task is {state}; there is nothing to resume; {remedy}")
        case "resume":  # in any other state too: the pause may not have arrived here yet
            return [Resume(), *_restart_corrected_run(reader, run_key)]
        case _:
            return [COMMAND_TYPES[action]()]


def _command_sites(
    reader: TaskReader, call: ControlTask, run_key: str, registry: Registry, connections: Mapping[str, ConnectionInfo]
) -> list[Command]:
    """List the commands for the sites of a task. A run or a retry at all sites also ends a cancel. Raises Refused."""
    options = call.arguments
    spec = reader.effective.current
    commands = list[Command]()
    if call.action == "cancel" or spec.sites is None:
        raise build_refusal(409, "at-sites", "only run, pause, resume and retry of a task with `sites` take a site")

    command = build_site_command(call.action, options)
    if command.action == "refresh":
        _require_replayable_source(spec, registry)
    if command.action == "reload":
        obstacle = TaskLosses(reader, registry).explain_site_reload_obstacle()
        if obstacle:
            raise build_refusal(
                409,
                "no-reload",
                f"the task cannot be reloaded by key: {obstacle}; --full-refresh replaces the rows of the site",
            )

    if command.action == "refresh" and not options.site:  # the sink may follow its connection to another database
        rebound = msgspec.json.encode(rebind_spec(spec, connections, registry), order="deterministic")
        commands.append(ReplaceSpec(rebound))
    if policy := _extract_retry_policy(options):
        if options.site:
            raise build_site_refusal("give one site another retry policy", "leave out the site, or the policy")
        commands.append(ChangeRetryPolicy(policy))

    is_cancelled = not reader.live_task.recurring
    if is_cancelled:
        if options.site:
            raise build_refusal(409, "over", "the task is cancelled; `collect run` starts it again at all sites")
        # The request for a run only ends the cancel. It is abandoned at once, because the sites do the runs.
        start = StartRun(name_run("run", reader, run_key))
        commands += [start, AbandonRun(start.run)]
    return [*commands, command]


def _extract_retry_policy(options: ControlOptions) -> dict[str, Any]:
    names = ("strategy", "attempts", "delay", "max_delay")
    return {name: value for name in names if (value := getattr(options, name)) is not None}


def _check_replay(reader: TaskReader, registry: Registry) -> None:
    """Raise Refused if a replay would take the place of the published records. A queue or a webhook keeps them."""
    if _captures_changes(reader, registry) and not can_replay_letters(reader.effective.spec, registry):
        ref = (reader.submission.tenant == "default" and reader.submission.name) or str(reader.id)
        raise build_refusal(409, "mirror", f"a replay could overwrite newer rows of the copy; {explain_reload(ref)}")
    can_replace = not all(registry.get_sink_traits(table).is_append_only for table in reader.effective.spec.sink)
    if can_replace and is_starting_over(reader.live_task, reader.effective.generation):
        raise build_refusal(409, "starts-over", OUTDATED_REPLAY)


def _captures_changes(reader: TaskReader, registry: Registry) -> bool:
    return (registry.find_source(reader.effective.spec.source["plugin"]) or Source).captures_changes


def _restart_open_run(reader: TaskReader, start: StartRun) -> list[Command]:
    """Replace the open run, if there is one. It keeps the spec with which it began, and may never end.

    That is so if the task captures changes, or if the run needs code that the nodes no longer have.
    """
    task = reader.live_task
    for request in task.list_run_requests():
        if request.kind != "letters" and not (task.has_run_ended(request.run) or task.is_cancelled(request)):
            accept_sink = start.accept_sink or (request.accept_sink and not start.targets)
            return [AbandonRun(request.run), msgspec.structs.replace(start, accept_sink=accept_sink)]
    return []


def _keeps_history(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether the task captures changes, and every sink gets them as a history."""
    captures_changes = (registry.find_source(spec.source["plugin"]) or Source).captures_changes
    return captures_changes and all(table.get("mode") != "upsert" for table in choose_change_modes(spec, registry).sink)


def explain_start_over(before: TaskSpec, after: TaskSpec, registry: Registry) -> str:
    """Say which part of an edit makes the task start over, and what happens to the sinks."""
    if should_keep_rows(before, after, registry):
        return RELOAD_WARNING
    old = extract_result_settings(before, registry)
    new = extract_result_settings(after, registry)
    changed = " and ".join(part for part in old if old[part] != new[part])
    keeps_history = _keeps_history(after, registry)
    warning = (HISTORY_WARNING if keeps_history else STARTS_OVER_WARNING).format(changed)

    keeps_tables = keeps_history or after.sites is not None or after.targets is not None
    retyped = list_retyped_columns(before, after) if keeps_tables else []
    return f"{warning}. {KEPT_TYPES.format(', '.join(retyped))}" if retyped else warning


def _require_comparable_rules(before: TaskSpec, after: TaskSpec, registry: Registry) -> None:
    """Raise Refused if the `[streams]` of an edit take too long to compare. Its losses and warnings depend on that."""
    with refuse_invalid_spec(), contextlib.suppress(UnknownPlugin):  # the edit may remove it
        limit_effort(lambda: list_changed_rules(before, after, registry))


def list_stream_warnings(before: TaskSpec, after: TaskSpec, registry: Registry) -> list[str]:
    """Warn of each table in `[streams]` that has changed in more than `skip`, unless the edit adds it to the task."""
    source = registry.find_source(before.source["plugin"]) or Source
    effect = "adds its rows to the history" if _keeps_history(after, registry) else "replaces its copy"
    return [
        f"the settings of table {name!r} have changed: the next run collects it again, and {effect}"
        for name in list_changed_rules(before, after, registry)
        if is_stream_pattern(name) or selects_stream(before, name, source)
    ]


def _start_backfill(reader: TaskReader, options: ControlOptions, run_key: str) -> list[Command]:
    if (state := reader.get_state()[0]) in ("running", "pending"):
        raise build_refusal(409, "running", f"the task is {state}; backfill it when this run has ended")
    assert options.bounds is not None

    spec = msgspec.structs.replace(reader.effective.current, range=choose_backfill_range(reader, *options.bounds))
    replace = ReplaceSpec(msgspec.json.encode(spec, order="deterministic"))
    start = StartRun(name_run("run", reader, run_key))
    return [start] if spec == reader.effective.current else [replace, start]


def _start_run(
    reader: TaskReader,
    options: ControlOptions,
    run_key: str,
    registry: Registry,
    connections: Mapping[str, ConnectionInfo],
) -> list[Command]:
    """List the commands of `collect run`. Raises Refused if a run is open, and cannot be replaced or waited for."""
    # A full refresh of the whole task changes the spec under the earlier run.
    may_queue = options.queue and (options.targets or not options.full_refresh)
    # The open run of these tasks does not end by itself, so the new run takes its place.
    restarts_capture = (options.full_refresh or options.accept_new) and _captures_changes(reader, registry)
    restarts_targets = bool(options.targets) and reader.effective.is_continuous
    restarts = restarts_capture or restarts_targets
    state = reader.get_state()[0]
    if state in ("running", "pending") and not (may_queue or restarts):
        raise build_refusal(
            409,
            "running",
            f"the task is {state}; run it again when this run has ended, or use --wait, which queues the new run",
        )

    run = name_run("run", reader, run_key)
    commands = list[Command]()
    if options.streams:
        start = StartRun(run, streams=_choose_refreshed_streams(reader, options))
    elif options.targets:
        targets = tuple(dict.fromkeys(options.targets))
        start = StartRun(run, accept_sink=options.accept_sink, targets=targets, refreshes_targets=options.full_refresh)
    elif options.full_refresh:
        refresh = _build_reset_command(reader, registry, connections)
        commands.append(refresh)
        start = StartRun(run, accept_sink=True, refreshes=reader.effective.generation + refresh.added_generations)
    else:
        start = StartRun(run, accept_sink=options.accept_sink)
    if options.full_refresh and options.confirmed:
        start = msgspec.structs.replace(start, may_take_over=True)
    if options.accept_new:
        start = msgspec.structs.replace(start, accepted=collect_bound_names(reader.live_task).held_back)

    restart = _restart_open_run(reader, start) if restarts else []
    return commands + (restart or [start])


def _reload_task(reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry) -> list[Command]:
    """Start a run that reads the source from its beginning. The generation stays, so the sinks replace nothing."""
    if options.full_refresh or options.streams or options.site:
        raise build_refusal(409, "no-reload", "a reload concerns the whole task, and cannot be a full refresh too")
    if options.accept_new:
        raise build_refusal(409, "no-reload", "run the task with --accept-new first, and then with --reload")

    spec = reader.effective.current
    _require_reloadable(reader, spec, registry)
    start = StartRun(name_run("run", reader, run_key), accept_sink=options.accept_sink)
    if not (options.targets and options.queue):  # a reload of some targets changes nothing under the open run
        _require_idle_task(reader)
    if options.targets:
        return [msgspec.structs.replace(start, targets=tuple(dict.fromkeys(options.targets)), reloads_targets=True)]
    if losses := TaskLosses(reader, registry).list_history_losses():
        require_confirmation(losses, confirmed=options.confirmed)
        spec = dismiss_history(spec)
    return [ReplaceSpec(msgspec.json.encode(spec, order="deterministic"), cursor=None), start]


def _require_reloadable(reader: TaskReader, spec: TaskSpec, registry: Registry) -> None:
    if obstacle := TaskLosses(reader, registry).explain_reload_obstacle(spec):
        raise build_refusal(
            409,
            "no-reload",
            f"the task cannot be reloaded by key: {obstacle}; "
            "without --reload, an edit or --full-refresh replaces the copy",
        )


def _restart_task(
    reader: TaskReader,
    options: ControlOptions,
    run_key: str,
    registry: Registry,
    connections: Mapping[str, ConnectionInfo],
) -> list[Command]:
    """End all open runs, and start over: with the `streams`, or else with the whole task, and its new `spec` if any."""
    task = reader.live_task
    run = name_run("run", reader, run_key)
    requests = (request for request in task.list_run_requests() if request.kind != "letters")
    ends = [
        AbandonRun(request.run)
        for request in requests
        if not (task.has_run_ended(request.run) or task.is_cancelled(request))
    ]
    if options.streams:
        refreshed = _choose_refreshed_streams(reader, msgspec.structs.replace(options, full_refresh=True))
        return [*ends, StartRun(run, streams=refreshed)]

    before = reader.effective.current
    spec = decode_spec(options.spec) if options.spec else rebind_spec(before, connections, registry)
    refresh = msgspec.structs.replace(
        _build_next_generation(reader, spec),
        rescheduled=(spec.schedule, spec.timezone) != (before.schedule, before.timezone),
        edited=bool(options.spec),
    )
    start = StartRun(run, accept_sink=True, refreshes=reader.effective.generation + refresh.added_generations)
    return [refresh, *ends, start]


def _choose_refreshed_streams(reader: TaskReader, options: ControlOptions) -> tuple[str, ...]:
    """Return the names or patterns of a full refresh. Raises Refused unless each matches a stream of the task."""
    if not options.full_refresh:
        raise build_refusal(409, "no-stream", "tables can only be selected for a full refresh")

    names = collect_stream_states(reader.facts).keys() - {""} if has_separate_streams(reader.facts) else set()
    if position := find_change_position(reader.live_task):
        names = set(position.tables)
    spec = reader.effective.spec
    is_api = has_endpoints(spec)
    if is_api:
        names &= spec.streams.keys()

    for pattern in options.streams:
        if pattern in names or any(matches_name(pattern, name) for name in names):
            continue
        if not names:
            hint = "it has no separate tables or has not run yet, so leave out --stream"
        elif position:
            hint = f"its tables are {', '.join(sorted(names)):.500}"
        else:
            hint = "`collect show TASK` lists its tables"
        raise build_refusal(409, "no-stream", f"the task has no table {pattern!r}; {hint}")

    if is_api:  # a stored pattern would also restart an endpoint that a later edit brings back
        return tuple(name for name in sorted(names) if list_matching_patterns(options.streams, name))
    return tuple(options.streams)


def _retry_run(reader: TaskReader, options: ControlOptions, run_key: str) -> list[Command]:
    """Change the retry policy if one is given, and retry the last run that did not succeed."""
    policy = _extract_retry_policy(options)
    commands: list[Command] = [ChangeRetryPolicy(policy)] if policy else []

    state = reader.get_state()[0]
    runs = [run for run in reader.list_runs() if run.state in ("failed", "cancelled", "partial")]
    can_retry = state == "cancelled" or (state in ("failed", "scheduled", "partial") and bool(runs))
    if not can_retry:
        if not policy:
            raise build_refusal(409, "not-failed", f"the task is {state}; only failed or cancelled runs are retried")
        return commands

    # `origin` is the run whose positions the retry continues from.
    # A partial run is continued only if it has an error, which means that one of its streams has failed.
    origin = ""
    if runs and (runs[-1].state != "partial" or runs[-1].error):
        origin = runs[-1].id

    for request in reader.desired.requests:
        is_replay = request.kind == "letters" and request.run == origin
        # A replay of dead letters is repeated with the same records, instead of reading the source.
        if is_replay and not _has_loaded(reader, origin):
            return [*commands, ReplayLetters(name_run("letters", reader, run_key), request.letters)]
    targets = next((request.targets for request in reader.desired.requests if request.run == origin), ())
    return [*commands, RetryRun(name_run("retry", reader, run_key), origin, targets)]


def _has_loaded(reader: TaskReader, run: str) -> bool:
    """Check whether only the steps of a run are left to do."""
    return run in reader.facts.runs and any(fact.loaded for fact in reader.facts.runs[run].facts.values())


def _choose_letters(reader: TaskReader, options: ControlOptions) -> list[dict[str, Any]]:
    """Choose the dead letters to replay: the given ones that are still listed, possibly edited, or those that match."""
    listed = [letter for _, letter in merge.list_dead_letters(reader.facts)]
    if options.letters:
        records = {letter.id: letter for letter in listed}
        # The user has corrected the record as it was shown, without its hidden values, so these are put back.
        given = _index_corrections(options.letters)
        letters = [
            {
                "id": name,
                "record": restore_hidden_values(records[name], _correct_record(hide_record(records[name]), item)),
            }
            for name, item in given.items()
            if name in records
        ]
    else:
        codes = set(options.codes or ())
        ids = set(options.ids or ())
        selected = [letter for letter in listed if not codes or letter.code in codes]
        letters = [{"id": letter.id, "record": letter.record} for letter in selected if not ids or letter.id in ids]

    if not letters:
        raise build_refusal(409, "no-letters", "no dead letter of this task matches; `errors` lists them")
    if (size := len(msgspec.json.encode(letters))) > MAX_REPLAY_BYTES:
        limit = f"at most {MAX_REPLAY_BYTES >> 10} KiB of rows can be replayed at once, these are {size >> 10}"
        raise build_refusal(
            413,
            "too-many-letters",
            f"{limit}; write them to a file with `collect task errors`, and replay it with `collect task retry --file`",
        )
    return letters


def _index_corrections(items: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the given dead letters by id, so that none is written twice. Raises Refused if two of one id differ."""
    by_id: dict[str, dict[str, Any]] = {}
    for item in items:
        name = item.get("id")
        if isinstance(name, str) and by_id.setdefault(name, item) != item:
            raise build_refusal(409, "letter", f"{name[:64]} is given twice with different values; give it once")
    return by_id


def _parse_exact_float(text: str) -> float:
    number = float(text)
    if Decimal(repr(number)) != Decimal(text):
        raise ValueError(f"the number {text[:64]} would be rounded; write it in quotes")
    return number


def _require_storable_numbers(letters: object) -> None:
    try:
        msgspec.msgpack.encode(letters)
    except OverflowError:
        raise build_refusal(409, "letter", "a row has an integer of more than 64 bits; write it in quotes") from None


def _correct_record(stored: Any, correction: dict[str, Any]) -> Any:
    """Return the record to replay: the given one, or the stored one with the fields of `set`. Raises Refused."""
    record = correction.get("record", stored)
    fields = correction.get("set")
    if "json" in correction:
        try:
            record = msgspec.json.Decoder(float_hook=_parse_exact_float).decode(str(correction["json"]))
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise build_refusal(409, "letter", f"`json` of {correction['id']} is not valid: {error}") from None
        _require_storable_numbers(record)

    if fields is None:
        return record
    if not (isinstance(record, dict) and isinstance(fields, dict)) or record.keys() == {"truncated", "bytes"}:
        raise build_refusal(
            409,
            "letter",
            f"`set` and the row of {correction['id']} must both have fields; send the whole corrected `record` instead",
        )
    return record | fields


def _choose_discarded_letters(reader: TaskReader, call: ControlTask) -> set[str]:
    """Return the ids of the dead letters to delete. Raises Refused if a selection matches none."""
    if call.arguments.ids is None and not call.arguments.cause:
        return merge.collect_letter_ids(reader.facts)

    cause = call.arguments.cause
    ids = set(call.arguments.ids or ())
    selects_only_by_cause = bool(cause) and not ids
    letters = explain_letters(
        letter for letter in reader.list_dead_letters() if selects_only_by_cause or letter.id in ids
    )
    chosen = {letter.id for letter in letters if not cause or letter.cause == cause}
    if not chosen:
        raise build_refusal(409, "no-letters", "no dead letter of this task matches; `errors` lists them")
    return chosen


def _patch_spec(options: ControlOptions) -> Iterator[Command]:
    if options.limits is not UNSET:
        yield ChangeLimits(options.limits)
    if options.priority is not UNSET:
        yield SetPriority(options.priority)
    if options.retry is not UNSET:
        yield ChangeRetryPolicy(options.retry)


def _replace_spec(
    reader: TaskReader, options: ControlOptions, run_key: str, registry: Registry, ring: KeyRing, *, moves: bool
) -> list[Command]:
    """List the commands of an edit. The task continues, is reloaded by key, or starts over. Raises Refused.

    `moves`: a local path is now on another host, whose files do not match the cursor.
    """
    canonical = options.spec
    spec = decode_spec(canonical)
    before = reader.effective.spec
    if spec.name != reader.submission.name or spec.tenant != reader.submission.tenant:
        raise build_refusal(409, "identity", FIXED_NAME_AND_TENANT)
    require_same_kind(before, spec)
    if spec == reader.effective.current and not moves:  # an edit without a change still dismisses the conflicts
        return [ReplaceSpec(canonical, edited=True)] if reader.effective.lost or reader.desired.duplicates else []

    if not moves and spec == msgspec.structs.replace(reader.effective.current, project=spec.project):
        return [ReplaceSpec(canonical, edited=True)]  # no run reads the project, so an open run continues

    if moves and options.reload:
        raise build_refusal(409, "no-reload", "the edit moves a local path to another host; leave out --reload")

    starts_over = moves or should_start_over(before, spec, registry)
    rescheduled = (spec.schedule, spec.timezone) != (before.schedule, before.timezone)
    edit = ReplaceSpec(canonical, added_generations=int(starts_over), rescheduled=rescheduled, edited=True)
    reloads = options.reload and (starts_over or list_stream_warnings(before, spec, registry))
    if reloads:
        _require_reloadable(reader, spec, registry)
    if reloads or (starts_over and not moves and should_keep_rows(before, spec, registry)):
        # The cursor is reset and the generation stays, so the sinks replace nothing.
        edit = ReplaceSpec(canonical, rescheduled=rescheduled, edited=True, cursor=None)

    has_checkpoint_key = spec.name or hides_values(before)  # the submit gives one only to these tasks
    if not has_checkpoint_key and hides_values(spec):
        edit = msgspec.structs.replace(edit, checkpoint_key=ring.current.derive_checkpoint_key(reader.id.submission))

    commands: list[Command] = [edit]
    # An open run keeps its spec. It would never end if it captures changes, or needs an old version of a function.
    # After a move, it would continue at its positions in other files.
    if moves or _captures_changes(reader, registry) or not list_function_offers(before) <= list_function_offers(spec):
        commands += _restart_open_run(reader, StartRun(name_run("run", reader, run_key)))
    return commands


def _restart_corrected_run(reader: TaskReader, run_key: str) -> list[Command]:
    """Replace the open run of a quarantined task if the task was changed after that run was requested.

    A run keeps the spec with which it began, so resuming it would only repeat the fault. A retry continues from the
    same positions if the change allows that.
    """
    request = reader.live_task.find_next_request() if reader.desired.quarantine else None
    if request is None or request.kind == "letters":
        return []
    if not any(known.kind == "replace" and known.at_ms > request.at_ms for known in reader.facts.commands):
        return []
    return [AbandonRun(request.run), RetryRun(name_run("retry", reader, run_key), request.run, request.targets)]


def _mark_run_verdict(reader: TaskReader, verdict: str, run: str | None) -> Command:
    """Mark a run as normal, or as unusual again. By default the last eligible run."""
    unusual = [name for name, past in reader.live_task.past_runs.recent.items() if past.anomalies]
    runs = unusual if verdict == "normal" else sorted(reader.desired.normal)
    if runs and run in (None, *runs):
        return (MarkNormal if verdict == "normal" else MarkUnusual)(run or runs[-1])

    which = f"run {run[:64]!r} is not" if run else "no recent run is"
    state = "unusual" if verdict == "normal" else "marked as normal"
    raise build_refusal(409, "no-such-run", f"{which} {state}; `collect show TASK --runs` lists the runs")


def should_start_over(before: TaskSpec, after: TaskSpec, registry: Registry) -> bool:
    """Check whether a change of the spec starts a new generation. Changes in `[streams]` affect only their streams."""
    return extract_result_settings(before, registry) != extract_result_settings(after, registry)


def extract_result_settings(spec: TaskSpec, registry: Registry) -> dict[str, Any]:
    """Return the parts of a spec that determine its result, by their names in a message.

    Changing any of them starts a new generation.
    """
    plugin = registry.find_source(spec.source["plugin"])
    source = drop_operational_options(plugin, strip_connection_url(spec.source))

    # If each stream has its own place in the sinks, selecting other streams leaves the remaining copies valid.
    has_own_places = plugin is not None and (
        not get_stream_label(spec.source, plugin) or all(map(has_placeholder, spec.sink))
    )
    if plugin is not None and has_own_places and not spec.combine_streams:
        source = {name: value for name, value in source.items() if name not in plugin.stream_filters}

    transforms = [
        drop_operational_options(registry.find_plugin("transform", table["plugin"]), table) for table in spec.transform
    ]
    incremental = spec.incremental
    if incremental is not None:  # another spelling of the same time changes nothing
        incremental = msgspec.structs.replace(incremental, start=ordering.to_canonical(incremental.start))
    return {
        "the source": None if all(table.get("replace_by") for table in spec.sink) else source,  # as for another day
        "the sink": extract_destinations(spec, registry),
        "the transforms": transforms,
        "the mode": spec.mode,
        "the cursor settings": incremental,
        "the field of the range": None if spec.range is None else spec.range.field,  # coverage refers to its values
        "`isolated`": spec.isolated,
        "`combine_streams`": spec.combine_streams,
        "`data_timezone`": spec.data_timezone,
    }


def _set_cursor(
    reader: TaskReader, options: ControlOptions, registry: Registry, connections: Mapping[str, ConnectionInfo]
) -> ReplaceSpec:
    """Build the command that sets the cursor. Without one the task starts over. Raises Refused 409."""
    spec = rebind_spec(reader.effective.current, connections, registry)
    source = registry.find_source(spec.source["plugin"]) or Source
    # A source that compares each run with the last, such as a crawl, has a state even in the mode "full".
    if (spec.mode == "full" and not source.compares_runs) or not source.replayable:
        why = 'its mode is "full"' if spec.mode == "full" else "its source gives each row only once"
        raise build_refusal(409, "no-state", f"the task has no state that you can change: {why}")
    _require_idle_task(reader)

    canonical = msgspec.json.encode(spec, order="deterministic")
    if options.cursor is None:
        return ReplaceSpec(canonical, added_generations=1)

    if has_separate_streams(reader.facts) and not options.streams:
        raise build_refusal(409, "no-state", "each table of the task has its own cursor; add --stream NAME")
    if len(options.cursor) > MAX_CURSOR_BYTES:
        raise build_refusal(409, "cursor", f"a cursor may have at most {MAX_CURSOR_BYTES >> 10} KiB")
    cursor = msgspec.json.decode(options.cursor)
    if HIDDEN_VALUE in (cursor.values() if options.streams else [cursor]):
        raise build_refusal(
            409, "cursor", f"{HIDDEN_VALUE} stands for a cursor that the task hides; give its real value"
        )

    if options.streams:
        return ReplaceSpec(canonical, stream_cursors=_bind_stream_cursors(reader, cursor, source))
    if spec.incremental is not None:
        before = find_cursor(reader.live_task, reader.effective.generation)
        return ReplaceSpec(canonical, cursor=_normalize_cursor(before, cursor, is_hidden=hides_cursor(spec, "")))
    # Without [incremental], only a source that continues at the position of its last run has a cursor.
    if not source.resumes_last_run:
        raise build_refusal(409, "no-state", "the task has no cursor; `collect state reset` makes it start over")
    return ReplaceSpec(canonical, cursor=cursor)


def _bind_stream_cursors(
    reader: TaskReader, cursors: Mapping[str, Any], source: type[Source]
) -> dict[str, tuple[int, Any]]:
    """Return `ReplaceSpec.stream_cursors`: the generation and the new cursor of each stream. Raises Refused 409."""
    states = {}
    for name, known in collect_stream_states(reader.facts).items():
        plan = known.plan
        # A source that `resumes_last_run` has no cursor field: its cursor is a position, which is stored as given.
        has_cursor = plan.mode == "incremental" and (plan.cursor_field or source.resumes_last_run)
        if name and has_cursor and plan.task_generation == reader.effective.generation:
            states[name] = known

    bound = {}
    for name, cursor in cursors.items():
        if (state := states.get(name)) is None:
            hint = "it has no separate cursors, or has not run since it started over"
            if states:
                hint = f"choose from {', '.join(sorted(states)):.500}"
            raise build_refusal(409, "no-stream", f"the task has no table {name!r} with a cursor; {hint}")

        is_hidden = hides_cursor(reader.effective.spec, name)
        stored = _normalize_cursor(state.cursor, cursor, is_hidden=is_hidden) if state.plan.cursor_field else cursor
        bound[name] = (state.plan.generation, stored)
    return bound


def _build_reset_command(
    reader: TaskReader, registry: Registry, connections: Mapping[str, ConnectionInfo]
) -> ReplaceSpec:
    """Build the command that starts the task over, whatever its sinks hold. Raises Refused 409."""
    spec = rebind_spec(reader.effective.current, connections, registry)
    _require_replayable_source(spec, registry)
    if not _captures_changes(reader, registry):  # its open run is replaced
        _require_idle_task(reader)
    return _build_next_generation(reader, spec)


def _require_replayable_source(spec: TaskSpec, registry: Registry) -> None:
    if not (registry.find_source(spec.source["plugin"]) or Source).replayable:
        raise build_refusal(
            409,
            "no-state",
            "the source gives each row only once, so the task cannot collect everything again; "
            "--accept-sink continues with the sink as it is",
        )


def _build_next_generation(reader: TaskReader, spec: TaskSpec) -> ReplaceSpec:
    """Sinks refuse older generations, so the new one is above any that a stopped run has seen in a sink."""
    generation = reader.effective.generation
    seen = [fact.sink_generation or 0 for run in reader.facts.runs.values() for fact in run.facts.values()]
    step = max([generation, *seen]) + 1 - generation
    return ReplaceSpec(msgspec.json.encode(spec, order="deterministic"), added_generations=step)


def _require_idle_task(reader: TaskReader) -> None:
    open_runs = (run for run in reader.list_runs() if run.started_at and run.state not in TERMINAL)
    if reader.live_task.run is not None or any(open_runs):
        raise build_refusal(409, "running", "the task is in the middle of a run; wait until the run has ended")


def _normalize_cursor(before: Any, cursor: Any, *, is_hidden: bool) -> Any:
    """Return the cursor in its stored form. It must be comparable with the one before."""
    if ordering.is_text_cursor(before) and isinstance(cursor, str | int) and not ordering.is_text(cursor):
        return {"text": str(cursor)}
    old = ordering.to_sort_key(before)
    new = ordering.to_sort_key(cursor)
    if new is None or (old is not None and old[0] != new[0]):
        example = "" if old is None or is_hidden else f", such as {ordering.unwrap_cursor(before)!r}"
        raise build_refusal(
            409, "cursor", f"the cursor {cursor!r:.100} is not a value of the incremental field{example}"
        )
    if new[0] == ordering.NUMBER:
        return spell_exactly_like(ordering.from_sort_key(new), before)
    return cursor
