"""The routes that change one task: run, pause, resume, cancel, retry, edit, delete and others.

`TaskControls` takes the request on any node. `TaskChanger` turns it into commands on a replica, and writes them.
"""

import contextlib
from typing import Annotated, Any, NamedTuple

import msgspec
from aiohttp import web

from collect_node.schema.losses import describe_losses
from collect_node.schema.spec import Bound, NewTask
from collect_node.schema.tasks import Task, explain_ended_schedule
from node.api.context import Caller, get_caller, record_change
from node.api.request import (
    Confirmed,
    IdempotencyKey,
    IfMatch,
    Nothing,
    PatchBody,
    PriorityBody,
    RetryBody,
    RunBody,
    extract_given_fields,
    read_typed_body,
)
from node.api.response import ENCODER, JSON, TOML, Reply
from node.api.route import delete, patch, post, put
from node.api.signature import From, Param
from node.base.calls import Ask, ExpireMeshLogs
from node.base.problems import Refused, build_refusal, require_confirmation
from node.base.site_calls import CheckSiteRunsTask
from node.core.conflict_view import explain_superseded_task
from node.replication_slots import SourceReleases
from node.services.tasks.control.changer import ControlTask
from node.services.tasks.control.letters import require_storable_numbers
from node.services.tasks.control.loss_checks import LossQueries
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.targets import CheckTargets
from node.services.tasks.create.inheritance import ReadInheritance, WriteInheritance
from node.services.tasks.create.submit import TaskSubmits
from node.services.tasks.queries.read import LetterCause
from node.services.tasks.storage.replicas import PathTask, ReadTask, Replicas, TaskRef, explain_unconfirmed_command
from node.spec.masks import hides_values
from node.spec.model import RequestBody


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
_ACTION_BODIES: dict[str, type[RequestBody]] = {"run": RunBody, "retry": RetryBody, "prioritize": PriorityBody}
Reload = Annotated[
    bool, Param("Instead of starting over, read all rows again and update them by key. Other rows of the copy stay.")
]
_ROUTE: dict[str, Any] = {"role": "operator", "scope": "tenant", "problems": (404, 409, 412, 503, 507)}
_ROUTE_WITH_BODY: dict[str, Any] = {**_ROUTE, "problems": (404, 409, 412, 422, 503, 507)}
"""For a route that reads its body itself."""
_CHANGE: dict[str, Any] = {**_ROUTE, "destroys": False}
CHANGE_WITH_BODY: dict[str, Any] = {**_ROUTE_WITH_BODY, "destroys": False}
_DESTROY: dict[str, Any] = {**_ROUTE, "destroys": True}
DESTROY_WITH_BODY: dict[str, Any] = {**_ROUTE_WITH_BODY, "destroys": True}
_RUN_ANSWERS: dict[int, Any] = {202: Task, 200: Task}
"""202 if the request has started a run, which the header Location names."""


class TaskControls:
    tag = "control"

    def __init__(
        self,
        replicas: Replicas,
        submits: TaskSubmits,
        releases: SourceReleases,
        ask: Ask,
        losses: LossQueries,
    ) -> None:
        self._losses = losses
        self._replicas = replicas
        self._submits = submits
        self._releases = releases
        self._ask = ask

    @post("/v1/tasks/{id}/{action:pause|resume|cancel}", name="{action}_task", body=Nothing, **CHANGE_WITH_BODY)
    @post("/v1/tasks/{id}/{action:run}", name="run_task", body=RunBody, answers=_RUN_ANSWERS, **DESTROY_WITH_BODY)
    @post("/v1/tasks/{id}/{action:retry}", name="retry_task", body=RetryBody, answers=_RUN_ANSWERS, **DESTROY_WITH_BODY)
    async def control_task(
        self, change: Change, action: str, site: SiteParam = None, *, confirmed: Confirmed = False
    ) -> Reply[Task]:
        """Ask one task to {action}."""
        options = await read_control_options(change.request, action, confirmed=confirmed)
        if site is not None:
            task_id = await self._replicas.find_task_id(change.task)
            options.site = site
            await self._ask(CheckSiteRunsTask(site, str(task_id)))
        if options.targets:
            await self._ask(CheckTargets(str(await self._replicas.find_task_id(change.task)), options.targets))
        return await self._apply_change(change, action, options)

    @put("/v1/tasks/{id}", body=NewTask, media=(JSON, TOML), **DESTROY_WITH_BODY)
    async def replace_task(
        self, change: Change, caller: Caller, *, reload: Reload = False, confirmed: Confirmed = False
    ) -> Reply[Task]:
        """Replace the task's spec."""
        spec = await self._submits.read_replacement(change.request, change.task, caller.tenant)
        self._submits.require_sent_code([spec])
        async with self._submits.upstream.check_dependencies([spec]) as warnings:
            choice = await self._submits.homes.choose_home([spec], reserve=True)
            options = ControlOptions(spec=spec.data, home=choice.home, reload=reload, confirmed=confirmed)
            reply = await self._apply_change(change, "replace", options)
        if hides_values(spec.spec):  # its functions may have printed the values that it now hides
            await self._ask(ExpireMeshLogs(reply.value.id))
        reply.value.warnings += [*spec.hints, *warnings.values()]
        reply.value.warnings += await self._submits.addresses.fetch_warnings(spec.spec)
        is_unchanged = reply.value.revision == change.if_match
        if not is_unchanged:  # `collect apply` sends all its tasks each time
            reply.value.warnings += await self._submits.homes.fetch_warnings(reply.value, spec.spec)
        return reply

    @patch("/v1/tasks/{id}", body=PatchBody, body_required=True, **CHANGE_WITH_BODY)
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
        keep_slot: Annotated[bool, Param("Keep its replication slot and staging tables for another mesh.")] = False,
        confirmed: Confirmed = False,
    ) -> Reply[Task]:
        """Delete the task, and return it as it was."""
        return await self._apply_change(change, "delete", ControlOptions(confirmed=confirmed, moved=keep_slot))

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

    @post("/v1/tasks/{id}/cancel-run", body=CancelRunBody, **CHANGE_WITH_BODY)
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

    async def _apply_change(self, change: _Change, action: str, options: ControlOptions) -> Reply[Task]:
        """Have a replica change the task, and tell the audit log."""
        options.who = get_caller(change.request).name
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
        write = self._replicas.write_at_steward if action == "cancel-run" else self._replicas.write_and_locate
        task, missed_home = await write(task_id.slot, call)
        if missed_home:
            task.warnings.append(explain_unconfirmed_command(action, [missed_home]))
        task.warnings += [f"confirmed: {describe_losses([loss])}" for loss in confirmed_losses]
        if action == "cancel" and (ended := explain_ended_schedule(task)):
            task.warnings.append(f"{ended}. To cancel only one run, use `collect task cancel TASK --run current`")

        after = None if action == "delete" else _select_audited_fields(task)
        record_change(change.request, _select_audited_fields(before) if before else None, after)
        if action == "delete":
            await self._ask(ExpireMeshLogs(task.id))
        if not options.moved:
            task.warnings += await self._releases.settle_source(action, before or task, task)

        headers = {"ETag": f'"{task.revision}"', "Idempotency-Key": change.key}
        if task.started_run and action in ("run", "retry", "backfill"):
            return Reply(task, {**headers, "Location": f"/v1/tasks/{task.id}?run={task.started_run}"}, status=202)
        return Reply(task, headers)

    async def _inherit_state(self, change: _Change, predecessor: str) -> Reply[Task]:
        task = await self._replicas.read_about(change.task, ReadTask)
        inheritance = await self._replicas.read_about(TaskRef(predecessor, task.tenant), ReadInheritance)
        task_id = await self._replicas.find_task_id(change.task)
        task, missed_home = await self._replicas.write_and_locate(task_id.slot, WriteInheritance(task.id, inheritance))
        if missed_home:
            task.warnings.append(explain_unconfirmed_command("state", [missed_home]))
        record_change(change.request, None, {"from_task": predecessor})
        return Reply(task, {"ETag": f'"{task.revision}"', "Idempotency-Key": change.key})

    async def _require_free_name(self, task: Task) -> None:
        """Raise Refused if a task that is not superseded has the name of this superseded one."""
        holder = await self._replicas.read_named_task(task.name or "", task.tenant, ReadTask)
        if holder is not None and holder[1].superseded_by is None:
            raise build_refusal(409, "superseded", f"the task is {explain_superseded_task(task.id, holder[1].id)}")


async def read_control_options(request: web.Request, action: str, *, confirmed: bool) -> ControlOptions:
    body, _ = await read_typed_body(request, _ACTION_BODIES.get(action, Nothing))
    options = ControlOptions(**msgspec.structs.asdict(body), confirmed=confirmed, who=get_caller(request).name)
    require_storable_numbers(options.letters)
    return options


def _select_audited_fields(task: Task) -> dict[str, Any]:
    return {**task.spec, "priority": task.priority, "state": task.state}
