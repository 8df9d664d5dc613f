"""Asks a replica and the sinks what an action would destroy. `losses` decides that."""

import uuid
from dataclasses import dataclass

import msgspec

from collect_node.schema.losses import Loss
from node.base.problems import Refused
from node.services.tasks.control.changer import ControlTask, FindReplacedCopies
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.create.losses import CopyInspections
from node.services.tasks.storage.replicas import Replicas, TaskRef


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
