"""Presents one target to a comparison as if it were a task. Its state comes from the sink, not from the mesh."""

from msgspec.structs import replace

from collect_node.plugin import Permanent
from node.core.protocol.jobs import Job
from node.core.task_view import format_timestamp
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.diff_subject import Subject
from node.execution.jobs.target_list import find_target
from node.spec.targets import Target
from node.targets.scope import enter_target
from node.targets.states import read_table_state
from node.targets.store import TargetStore
from state.facts import StreamPlan


class TargetSubject(Subject):
    """The compared target, with the values that the last run has found in the list."""

    _target: Target

    async def refresh(self, *, catch_up: bool = False) -> None:
        await super().refresh(catch_up=catch_up)
        whole = self.companion.derive_plugins(self.build_task_job())
        if not (stored := await TargetStore(whole).read_targets()):
            raise Permanent("no run has read the list of targets yet", code="not-comparable")
        self._target = find_target([listed.target for listed, _ in stored], self.comparison.target)
        status = next(status for listed, status in stored if listed.target is self._target)
        states = {}
        for name, label in status.tables.items():
            if self.stream in (None, name):
                table = enter_target(whole, self._target, stream=StreamPlan(name, label) if name else None)
                if state := await read_table_state(table):
                    states[name] = state.stream
        only = states.get("")
        self.task = replace(
            self.task,
            streams=states,
            cursor=only and only.cursor,
            generation=only.plan.generation if only else self.task.generation,
            copied_at=format_timestamp(status.success_ms or status.attempt_ms) if states else None,
            load_ms=status.success_ms,
            copied_rows={},
        )

    def derive_plugins(self, job: Job) -> JobPlugins:
        plugins = self.companion.derive_plugins(job)
        return self.companion.derive_plugins(enter_target(plugins, self._target).facts.job)
