"""Presents one target to a comparison as if it were a task. Its state comes from the sink, not from the mesh."""

import contextlib
from collections.abc import AsyncGenerator

from msgspec.structs import replace

from collect_node._plugin.context import TARGET
from collect_node._plugin.copies import RowSelection
from collect_node.plugin import Batch, Permanent
from node.core.protocol.jobs import Job
from node.core.task_view import format_timestamp
from node.execution.host.plugins import JobPlugins
from node.execution.stages.scoping import add_scope
from node.features.diff.sides import StreamRows
from node.features.diff.subject import Subject
from node.features.targets.lists import find_target, read_targets
from node.features.targets.logs import add_saved_names, read_checkpoint, read_identity
from node.features.targets.scope import enter_target
from node.features.targets.states import read_table_state
from node.features.targets.store import TargetStore
from node.spec.targets import Target
from plugins.shared.tables.scopes import add_scope_to_key
from state.facts import StreamPlan


class TargetSubject(Subject):
    """The compared target, with the values that the last run has found in the list."""

    _target: Target

    async def refresh(self, *, catch_up: bool = False) -> None:
        await super().refresh(catch_up=catch_up)
        whole = self.diff_task.derive_plugins(self.build_task_job())
        if not self.task.run_policy.shares_target_list:  # a copy also compares all rows whatever the cursor
            self._target = find_target(await read_targets(whole), self.comparison.target)
            return

        if not (stored := await TargetStore(whole).read_targets()):
            raise Permanent("no run has read the list of targets yet", code="not-comparable")
        self._target = find_target([listed.target for listed, _ in stored], self.comparison.target)

        if whole.info.captures_changes:
            await self._read_checkpoint(enter_target(whole, self._target))
            return

        status = next(status for listed, status in stored if listed.target is self._target)
        states = {}
        for name, label in status.tables.items():
            if self.stream in (None, name):
                table = enter_target(whole, self._target, stream=StreamPlan(name, label) if name else None)
                if state := await read_table_state(table):
                    states[name] = state.stream

        only = states.get("")
        copied_at = format_timestamp(status.success_ms or status.attempt_ms) if states else None
        self.task = replace(
            self.task,
            streams=states,
            cursor=only and only.cursor,
            generation=only.plan.generation if only else self.task.generation,
            copied_at=copied_at,
            load_ms=status.success_ms,
            copied_rows={},
        )

    async def _read_checkpoint(self, scoped: JobPlugins) -> None:
        if identity := await read_identity(scoped):
            position = await read_checkpoint(scoped, identity)
            names = add_saved_names(self.task.names, position)
            self.task = replace(self.task, changes=position, generation=identity.generation, names=names)
            self._note_checkpoint()

    def derive_plugins(self, job: Job) -> JobPlugins:
        plugins = self.diff_task.derive_plugins(job)
        scoped = self.diff_task.derive_plugins(enter_target(plugins, self._target).info.job)  # to mask its secrets
        scoped.notices.key = job.key
        return scoped


class TargetRows(StreamRows):
    """Both sides of one table of a target. The rows of the source get `_target`, which leads their key."""

    async def open_source(self, stack: contextlib.AsyncExitStack) -> None:
        await super().open_source(stack)
        self.key = add_scope_to_key(self.key, TARGET)
        self._is_ordered_by_integer = False

    async def read_source(self, selection: RowSelection, *, is_wide: bool | None = None) -> AsyncGenerator[Batch, None]:
        if selection.keys is not None:
            selection = replace(selection, keys=[key[1:] for key in selection.keys])
        async with contextlib.aclosing(super().read_source(selection, is_wide=is_wide)) as batches:
            async for batch in batches:
                yield add_scope(batch, self.plugins.info.scope)
