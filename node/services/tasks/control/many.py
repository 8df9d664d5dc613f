"""Applies an action to all tasks that match a filter, or to all tasks of a tenant."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated

from aiohttp import web

from collect_node.plurals import format_count
from collect_node.schema.cluster import MatchCount
from collect_node.schema.losses import Loss
from collect_node.schema.tasks import (
    ONLY_REJECTED_ROWS,
    UNFINISHED_RUN,
    Task,
    TaskPage,
    choose_states,
    explain_ended_schedule,
    is_selected,
)
from node.api.context import Caller, record_change
from node.api.request import Confirmed, IdempotencyKey, NameParam, Nothing, PriorityBody, RetryBody, RunBody
from node.api.response import Reply
from node.api.route import post
from node.api.signature import Param
from node.base.calls import ExpireMeshLogs
from node.base.problems import Refused, build_parameter_error, require_confirmation
from node.replication_slots import SourceReleases
from node.service import ServiceHost
from node.services.tasks.batches.progress import build_unknown_batch_error
from node.services.tasks.control.bulk import BulkResult, BulkSender, ControlSubmissions
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.loss_checks import LossQueries
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.routes import CHANGE_WITH_BODY, DESTROY_WITH_BODY, read_control_options
from node.services.tasks.control.tenants import TenantPauses
from node.services.tasks.queries.listing import QueryFilter, TaskLists, TaskSelector, build_empty_filter_error
from node.services.tasks.storage.replicas import ReadTask, Replicas, TaskRef, explain_unconfirmed_command
from node.spec.tenant_grants import UPSTREAM
from sharding.slots import format_slot

PAGE_SIZE = 500
"""Tasks that are changed at the same time, if each needs a call of its own."""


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
        self._bulk = BulkSender(host, replicas)

    @post("/v1/tasks:{action:pause|resume|cancel}", name="{action}_tasks", body=Nothing, **CHANGE_WITH_BODY)
    @post(
        "/v1/tasks:{action:prioritize}",
        name="prioritize_tasks",
        body=PriorityBody,
        body_required=True,
        **CHANGE_WITH_BODY,
    )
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

        Without a filter, `all=true` is required, so that a forgotten filter cannot stop everything. The answer is
        404 if `batch` names a batch that has no tasks.
        """
        for parameter in ("state", "tenant", "name", "last_run"):
            # A list ignores these if they are empty. Here an unset variable of a script would change more tasks.
            if "" in request.query.getall(parameter, ()):
                raise build_empty_filter_error(parameter)

        has_filter = any(selection._replace(tenant=request.query.get("tenant")))  # the token's tenant is no filter
        if not (select_all or has_filter):
            raise build_parameter_error(
                "all", "no filter is given; all=true means all tasks", allowed=list(TaskSelector._fields)
            )
        options = await read_control_options(request, action, confirmed=confirmed)
        selection = selection._replace(state=choose_states(action, selection.state, selection.batch))
        result = await self._change_matching_tasks(action, options, selection, key)
        if selection.batch and not result.told:
            await self._require_batch(selection.batch, selection.tenant)
        return self._build_reply(request, action, result, key)

    @post("/v1/tenants/{tenant}/{action:pause|resume}", name="{action}_tenant", body=Nothing, **CHANGE_WITH_BODY)
    async def pause_tenant(
        self, request: web.Request, tenant: NameParam, action: str, key: IdempotencyKey, caller: Caller
    ) -> Reply[MatchCount]:
        """Ask a tenant to {action}. Its pause holds back later tasks too, and leaves each task's own pause as it is."""
        options = await read_control_options(request, action, confirmed=False)
        paused = action == "pause"
        each_task = not paused and self._pauses.has_paused_each_task(tenant)
        result = await self._pauses.set_paused(tenant, paused=paused, who=caller.name, each_task=each_task)
        if each_task:
            changed = await self._change_matching_tasks(action, options, TaskSelector(tenant=tenant), key)
            result.told = changed.told
            result.warnings += changed.warnings
        elif regions := await self._host.list_silent_regions():
            result.warnings.append(explain_unconfirmed_command(action, regions, "the tenant's tasks"))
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

    async def _require_batch(self, name: str, tenant: str | None) -> None:
        """Raise Refused 404 if the batch surely has no task, so that a wrong name does not pass for a success."""
        page = await self._lists.fetch_page(TaskSelector(tenant=tenant, batch=name), limit=1)
        if not (page.items or page.partial):
            raise build_unknown_batch_error(name)

    def _build_reply(self, request: web.Request, action: str, result: MatchCount, key: str) -> Reply[MatchCount]:
        """Tell the audit log of the change. After a pause, name the nodes that may not know of it."""
        record_change(request, None, {"tasks": result.told})
        if action == "pause":
            result.unconfirmed = sorted({*result.unconfirmed, *self._host.list_dead_nodes()})
        # An unreachable region has a warning of its own.
        cut_off = self._host.list_cut_off_nodes()
        if names := ", ".join(name for name in result.unconfirmed if name not in cut_off):
            result.warnings.append(f"the pause is not confirmed by {names}: tasks may run there until it arrives")
        return Reply(result, {"Idempotency-Key": key})

    async def _change_matching_tasks(
        self, action: str, options: ControlOptions, selection: TaskSelector, key: str
    ) -> MatchCount:
        """Change all matching tasks. Skip those whose state does not allow the action."""
        # `accept_sink` takes over a sink with the rows of others. `streams` selects tables for a full refresh.
        may_destroy = action == "delete" or options.full_refresh or options.accept_sink or options.streams
        if may_destroy and not options.confirmed:
            require_confirmation(await self._list_matching_losses(action, options, selection), confirmed=False)

        # Without a further filter, the request is for all tasks of each batch that it touches.
        options.whole_batch = action in ("cancel", "delete") and not any(selection._replace(tenant=None, batch=None))
        result = MatchCount(told=0)
        # An unreachable region may also have matching tasks that this side has never heard of.
        missed_homes = set(self._host.core.ownership.regions.unreachable)
        if self._bulk.can_send(action, options, selection):
            bulk = await self._bulk.send_to_mesh(_build_bulk_call(action, options, selection, key))
            result.told = bulk.changed
            missed_homes |= bulk.missed_homes
            if action == "pause":
                result.unconfirmed = [self._host.core.ownership.members[node].meta.name for node in bulk.silent]
            pages = self._read_separate_tasks(bulk)
        else:
            pages = self._list_tasks(selection)

        ended_schedules = 0
        refused = Counter[str]()
        async for page in pages:
            if page.partial and page.explain_missing() not in result.warnings:
                result.warnings.append(page.explain_missing())
            tasks = [task for task in page.items if is_selected(task, action, selection.state)]
            changed, refusals = await self._change_each_task(tasks, action, options, key, result.warnings, missed_homes)
            result.told += len(changed)
            refused.update(refusals)
            if action == "cancel":
                ended_schedules += sum(bool(explain_ended_schedule(task)) for task in changed)

        if missed_homes:
            result.warnings.append(explain_unconfirmed_command(action, missed_homes, "matching tasks"))
        result.warnings += _explain_skipped_retries(refused)
        if ended_schedules:
            count = format_count(ended_schedules, "task")
            result.warnings.append(f"the cancel has ended the schedule of {count}; `collect run` starts it again")
        if action == "delete":
            await self._host.rpc.call_local(ExpireMeshLogs())
        return result

    async def _change_each_task(
        self,
        tasks: list[Task],
        action: str,
        options: ControlOptions,
        key: str,
        warnings: list[str],
        missed_homes: set[str],
    ) -> tuple[list[Task], list[str]]:
        """Change the tasks with one call each. Adds to `warnings`, and to the regions in `missed_homes`.

        Returns the tasks that have changed, and the codes with which the others have refused because of their state.
        """
        single_action = "patch" if action == "prioritize" else action

        async def change_task(task: Task) -> Task:
            slot = (await self._replicas.find_task_id(TaskRef(task.id))).slot
            call = ControlTask(task.id, single_action, options, f"{key}/{task.id}")
            after, missed_home = await self._replicas.write_and_locate(slot, call)
            if missed_home:
                missed_homes.add(missed_home)
            texts = await self._releases.settle_source(single_action, task, after)
            warnings.extend(f"{task.name or task.id}: {text}" for text in texts)
            return after

        changed = []
        refusals = []
        for outcome in await asyncio.gather(*map(change_task, tasks), return_exceptions=True):
            if isinstance(outcome, Task):
                changed.append(outcome)
            elif isinstance(outcome, Refused) and outcome.problem.status == 409:
                refusals.append(outcome.problem.type.rpartition(":")[2])
            else:
                raise outcome
        return changed, refusals

    async def _list_tasks(self, selection: TaskSelector) -> AsyncIterator[TaskPage]:
        page = await self._lists.fetch_page(selection, limit=PAGE_SIZE)
        yield page
        while page.next is not None:
            page = await self._lists.fetch_page(selection, limit=PAGE_SIZE, cursor=page.next)
            yield page

    async def _read_separate_tasks(self, bulk: BulkResult) -> AsyncIterator[TaskPage]:
        """Yield the tasks that a bulk command has left out, as a list would."""
        if bulk.missing:
            missing = [format_slot(slot, self._host.core.config.region) for slot in sorted(bulk.missing)]
            yield TaskPage(items=[], partial=True, missing=missing)
        for start in range(0, len(bulk.separate), PAGE_SIZE):
            tasks = await asyncio.gather(*map(self._read_task, bulk.separate[start : start + PAGE_SIZE]))
            yield TaskPage(items=[task for task in tasks if task is not None])

    async def _read_task(self, task_id: str) -> Task | None:
        """Return None if the task was deleted meanwhile."""
        try:
            return await self._replicas.read_about(TaskRef(task_id), ReadTask)
        except Refused as refused:
            if refused.problem.status != 404:
                raise
            return None

    async def _list_matching_losses(self, action: str, options: ControlOptions, selection: TaskSelector) -> list[Loss]:
        """List what an action would destroy in all matching tasks, so that it is refused before any is changed."""
        if self._bulk.can_send(action, options, selection):
            check = _build_bulk_call(action, options, selection, "", only_checks=True)
            pages = self._read_separate_tasks(await self._bulk.send_to_mesh(check))
        else:
            pages = self._list_tasks(selection)

        losses: list[Loss] = []
        async for page in pages:
            if page.partial:
                losses.append(Loss(effect=f"not all losses are known, because {page.explain_missing()}"))

            tasks = [task for task in page.items if is_selected(task, action, selection.state)]
            if action == "delete":
                tasks = [task for task in tasks if _may_hold_undelivered_rows(task)]
            for task_losses in await asyncio.gather(
                *(self._losses.fetch_losses(task.id, action, options) for task in tasks)
            ):
                losses += task_losses
        return losses


def _build_bulk_call(
    action: str, options: ControlOptions, selection: TaskSelector, key: str, *, only_checks: bool = False
) -> ControlSubmissions:
    return ControlSubmissions(
        slots=[],
        action=action,
        key=key,
        priority=options.priority if isinstance(options.priority, int) else None,
        whole_batch=options.whole_batch,
        only_checks=only_checks,
        state=selection.state,
        tenant=selection.tenant or None,
        batch=selection.batch,
        last_run=selection.last_run,
        error=selection.error,
        who=options.who,
    )


def _may_hold_undelivered_rows(task: Task) -> bool:
    """Check whether deleting a task can lose rows: its dead letters, or rows that wait in the buffer of a site."""
    return bool(task.dead_letters) or "sites" in task.spec or task.tenant == UPSTREAM


def _explain_skipped_retries(refused: Counter[str]) -> list[str]:
    """Return a warning for the tasks that need the other kind of retry. `refused`: their number, by refusal."""
    reasons = {
        ONLY_REJECTED_ROWS: "with rejected rows but no failed run; "
        "`collect task retry --dead-letters` with the same filter replays these rows",
        UNFINISHED_RUN: "whose run has not stored its other rows; retry without --dead-letters first",
    }
    return [f"skipped {format_count(refused[code], 'task')} {text}" for code, text in reasons.items() if refused[code]]
