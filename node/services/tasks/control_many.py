"""Applies an action to all tasks that match a filter, or to all tasks of a tenant."""

import asyncio
from typing import Annotated

from aiohttp import web

from collect_node.plurals import format_count
from collect_node.schema.cluster import MatchCount
from collect_node.schema.losses import Loss
from collect_node.schema.tasks import Task, explain_ended_schedule, is_selected
from node.api.context import Caller, record_change
from node.api.request import Confirmed, IdempotencyKey, Nothing, RetryBody, RunBody
from node.api.response import Reply
from node.api.route import post
from node.api.signature import Param
from node.calls import ExpireMeshLogs
from node.problems import Refused, build_parameter_error, require_confirmation
from node.replication_slots import SourceReleases
from node.service import ServiceHost
from node.services.tasks.control import CHANGE_WITH_BODY, DESTROY_WITH_BODY, read_control_options
from node.services.tasks.control_changer import ControlTask
from node.services.tasks.control_losses import LossQueries
from node.services.tasks.control_options import ControlOptions
from node.services.tasks.control_tenants import TenantPauses
from node.services.tasks.listing import QueryFilter, TaskLists, TaskSelector
from node.services.tasks.replicas import Replicas, TaskRef
from node.spec.tenant_grants import UPSTREAM


class BulkControls:
    tag = "control"

    def __init__(
        self,
        host: ServiceHost,
        replicas: Replicas,
        lists: TaskLists,
        releases: SourceReleases,
        losses: LossQueries,
        pauses: TenantPauses,
    ) -> None:
        self._host = host
        self._losses = losses
        self._replicas = replicas
        self._lists = lists
        self._releases = releases
        self._pauses = pauses

    @post("/v1/tasks:{action:pause|resume|cancel}", name="{action}_tasks", body=Nothing, **CHANGE_WITH_BODY)
    @post("/v1/tasks:{action:delete}", name="delete_tasks", body=Nothing, **DESTROY_WITH_BODY)
    @post("/v1/tasks:{action:run}", name="run_tasks", body=RunBody, **DESTROY_WITH_BODY)
    @post("/v1/tasks:{action:retry}", name="retry_tasks", body=RetryBody, **DESTROY_WITH_BODY)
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
        options = await read_control_options(request, action, confirmed=confirmed)
        result = await self._change_matching_tasks(action, options, selection, key)
        return self._build_reply(request, action, result, key)

    @post("/v1/tenants/{tenant}/{action:pause|resume}", name="{action}_tenant", body=Nothing, **CHANGE_WITH_BODY)
    async def pause_tenant(
        self, request: web.Request, tenant: str, action: str, key: IdempotencyKey, caller: Caller
    ) -> Reply[MatchCount]:
        """Ask a tenant to {action}. Its pause holds back later tasks too, and leaves each task's own pause as it is."""
        options = await read_control_options(request, action, confirmed=False)
        paused = action == "pause"
        each_task = self._pauses.needs_command_per_task(tenant, paused=paused)
        result = await self._pauses.set_paused(tenant, paused=paused, who=caller.name, each_task=each_task)
        if each_task:
            changed = await self._change_matching_tasks(action, options, TaskSelector(tenant=tenant), key)
            result.told = changed.told
            result.warnings += changed.warnings
        return self._build_reply(request, action, result, key)

    @post("/v1/tenants/{tenant}/{action:cancel}", name="cancel_tenant", body=Nothing, **CHANGE_WITH_BODY)
    @post("/v1/tenants/{tenant}/{action:run}", name="run_tenant", body=RunBody, **DESTROY_WITH_BODY)
    @post("/v1/tenants/{tenant}/{action:retry}", name="retry_tenant", body=RetryBody, **DESTROY_WITH_BODY)
    async def control_tenant(
        self, request: web.Request, tenant: str, action: str, key: IdempotencyKey, *, confirmed: Confirmed = False
    ) -> Reply[MatchCount]:
        """Ask all tasks of a tenant to {action}."""
        options = await read_control_options(request, action, confirmed=confirmed)
        result = await self._change_matching_tasks(action, options, TaskSelector(tenant=tenant), key)
        return self._build_reply(request, action, result, key)

    def _build_reply(self, request: web.Request, action: str, result: MatchCount, key: str) -> Reply[MatchCount]:
        """Tell the audit log of the change. After a pause, name the nodes that may not know of it."""
        record_change(request, None, {"tasks": result.told})
        if action == "pause":
            result.unconfirmed = sorted({*result.unconfirmed, *self._host.list_dead_nodes()})
        if names := ", ".join(result.unconfirmed):
            result.warnings.append(f"the pause is not confirmed by {names}: tasks may run there until it arrives")
        return Reply(result, {"Idempotency-Key": key})

    async def _change_matching_tasks(
        self, action: str, options: ControlOptions, selection: TaskSelector, key: str
    ) -> MatchCount:
        """Change all matching tasks, a page at a time. Skip those whose state does not allow the action."""
        # `accept_sink` takes over a sink with the rows of others. `streams` selects tables for a full refresh.
        may_destroy = action == "delete" or options.full_refresh or options.accept_sink or options.streams
        if may_destroy and not options.confirmed:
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
                if action == "delete":
                    await self._host.rpc.call_local(ExpireMeshLogs())
                return MatchCount(told=changed, warnings=warnings)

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
