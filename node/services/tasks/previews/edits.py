"""Says what replacing the spec of a task would do, without changing the task."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
from aiohttp import web

from collect_node.plugin import Source
from collect_node.schema.spec import NewTask, TaskSpec, is_instant
from collect_node.schema.tasks import TERMINAL, EditPlan, Task
from node.api.context import Caller
from node.api.response import JSON, TOML
from node.api.route import post
from node.base.problems import build_refusal
from node.services.tasks.control.edits import (
    FIXED_NAME_AND_TENANT,
    MOVE_WARNING,
    RELOAD_WARNING,
    explain_start_over,
    list_stream_warnings,
    require_same_kind,
    should_start_over,
)
from node.services.tasks.control.loss_checks import LossQueries
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.routes import Reload
from node.services.tasks.create.submit import TaskSubmits, refuse_invalid_spec
from node.services.tasks.storage.replicas import PathTask, ReadTask, Replicas
from node.spec import streams
from node.spec.credentials import list_credential_warnings
from node.spec.effective import decode_spec
from node.spec.leftovers import list_leftover_warnings
from node.spec.problems import diff_specs
from node.spec.schedule import find_start_ms
from node.spec.stream_patterns import is_stream_pattern
from plugins.catalog.registry import Registry


@dataclass(eq=False, repr=False)
class TaskEdits:
    tag = "control"

    replicas: Replicas
    submits: TaskSubmits
    registry: Registry
    losses: LossQueries

    @post(
        "/v1/tasks/{id}/plan", role="operator", scope="tenant", body=NewTask, media=(JSON, TOML),
        problems=(404, 409, 422, 503), destroys=False,
    )  # fmt: skip
    async def plan_edit(
        self, request: web.Request, task: PathTask, caller: Caller, *, reload: Reload = False
    ) -> EditPlan:
        """Say what replacing the task's spec would do. Nothing is changed. It is refused as the PUT would be."""
        checked = await self.submits.read_replacement(request, task, caller.tenant)
        current = await self.replicas.read_about(task, ReadTask)
        before = msgspec.convert(current.spec, TaskSpec)
        after = decode_spec(checked.data)
        if (after.name, after.tenant) != (current.name, current.tenant):
            raise build_refusal(409, "identity", FIXED_NAME_AND_TENANT)
        require_same_kind(before, after)

        async with self.submits.upstream.check_dependencies([checked]) as upstream_warnings:
            warnings = [*checked.hints, *upstream_warnings.values(), *list_credential_warnings(after)]
        warnings += await self.submits.addresses.fetch_warnings(after)
        choice = await self.submits.homes.choose_home([checked])
        move = await self.submits.homes.fetch_move(current, checked, choice.home)
        with refuse_invalid_spec():
            queue = self.submits.check_queues[caller.tenant]
            plan = await queue.run_check(lambda: self._build_plan(current, before, after, move, reload=reload))
        options = ControlOptions(spec=checked.data, home=choice.home, reload=reload)
        losses = await self.losses.fetch_losses(current.id, "replace", options)
        return msgspec.structs.replace(plan, warnings=[*warnings, *plan.warnings], losses=losses)

    def _build_plan(self, current: Task, before: TaskSpec, after: TaskSpec, move: str, *, reload: bool) -> EditPlan:
        has_run = current.run is not None or before.sites is not None
        changes = diff_specs(msgspec.to_builtins(before), msgspec.to_builtins(after))
        reloads = [MOVE_WARNING.format(move)] if move else self._list_reloads(current, before, after)

        effects = list(reloads or ["the task keeps its cursor and all that it has collected"])
        if reloads and reload:
            effects = [RELOAD_WARNING]
        if reloads and (section := after.range):
            effects.append(
                f"only {section.field} from {section.from_} up to {section.to} is collected again; "
                "rows outside that range are removed from a copy that is replaced"
            )
        effects += self._describe_selection(before, after)
        effects += self._describe_timing(current, before, after)

        return EditPlan(
            revision=current.revision,
            changes=changes,
            effects=effects if changes.keys() - {"/project", "/description"} else [],
            warnings=list_leftover_warnings(before, after, self.registry) if has_run else [],
            starts_over=bool(reloads) and RELOAD_WARNING not in effects,
        )

    def _list_reloads(self, task: Task, before: TaskSpec, after: TaskSpec) -> list[str]:
        if task.run is None and before.sites is None:
            return []
        if should_start_over(before, after, self.registry):
            return [explain_start_over(before, after, self.registry)]
        return list_stream_warnings(before, after, self.registry)

    def _describe_selection(self, before: TaskSpec, after: TaskSpec) -> Iterator[str]:
        """Name the streams that the edit adds or removes by their names."""
        source = self.registry.find_source(before.source["plugin"]) or Source
        if any(streams.get_stream_label(spec.source, source) for spec in (before, after)):
            return  # a spec with a single table has no selection

        filters = [names for spec in (before, after) for names in streams.list_stream_filters(spec.source, source)]
        named = {*before.streams, *after.streams, *itertools.chain(*filters)}
        names = [name for name in named if not is_stream_pattern(name)]
        old = {name for name in names if streams.selects_stream(before, name, source)}
        new = {name for name in names if streams.selects_stream(after, name, source)}
        if added := sorted(new - old):
            yield f"the task also collects {', '.join(added)}"
        if removed := sorted(old - new):
            yield f"the task no longer collects {', '.join(removed)}; the rows in the sink stay"

    def _describe_timing(self, task: Task, before: TaskSpec, after: TaskSpec) -> Iterator[str]:
        """Say when the change takes effect."""
        captures_changes = (self.registry.find_source(before.source["plugin"]) or Source).captures_changes
        has_new_start = is_instant(after.schedule) and find_start_ms(after) != find_start_ms(before)
        if task.state == "paused":
            yield "the task is paused, and stays so until you resume it"
        elif has_new_start and task.state != "cancelled":
            yield f"the task runs once at {after.schedule}"
        elif task.state == "running" and captures_changes:
            yield "a new run begins at once, with the new definition"
        elif task.state == "running":
            yield "the run in progress continues with the old definition; the change applies from the next run"
        elif task.state == "cancelled" or (task.state in TERMINAL and not after.is_recurring):
            yield "the task does not run by itself; the change applies when you run it again"
        else:
            yield "the change applies from the next run"
        if before.is_periodic and not after.is_periodic:
            yield "the task no longer runs on a schedule"
