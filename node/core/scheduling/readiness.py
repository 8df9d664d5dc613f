"""Decides whether a steward may start or lease a run: it must have caught up, and may need a majority lease."""

from node.core.quorum.holder import SlotLeases
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, TaskKey
from state.merge import RunRequest


class RunReadiness:
    """Holds back the runs of one steward until they are safe to start, and asks for the majority leases they need."""

    def __init__(self, scheduler: SchedulerState, slot_leases: SlotLeases) -> None:
        self._scheduler = scheduler
        self._slot_leases = slot_leases
        self.quorum_tasks: set[TaskKey] = set()
        """Tasks that run only under the majority lease of their slot."""
        self._awaiting_catch_up: set[TaskKey] = set()
        """Tasks whose next run waits until this node knows what the run must start from."""

    def find_startable_run(self, task: LiveTask) -> RunRequest | None:
        """Return the run that can start now, or None. A task that has to wait is noted for `update_slot_leases`.

        A run starts from the cursor or the ranges that all earlier runs have left, so this node must first have caught
        up with the other replicas. A run that has waited for its start time or a task batch needs that too: another
        steward may have done it meanwhile. A task with `on_partition = "pause"` also needs the majority lease of its
        slot.
        """
        request = self._scheduler.find_next_run(task)
        if request is not None and not self._is_caught_up_for_task(task):
            self._awaiting_catch_up.add(task.id)
            return None
        self._awaiting_catch_up.discard(task.id)
        return request

    def _is_caught_up_for_task(self, task: LiveTask) -> bool:
        if task.needs_quorum and not self._can_start_in_slot(task.id.slot):
            return False
        spec = task.effective.spec
        if spec.mode == "full" and not (spec.after or spec.is_deferred):
            return True  # such a run does not start from anything that earlier runs have left
        owners = self._scheduler.ownership.placement.get_replicas(task.id.slot)
        others = self._scheduler.ownership.get_live_nodes().intersection(owners) - {self._scheduler.me}
        return all(self._scheduler.catch_up.is_caught_up(node, self._scheduler.now) for node in others)

    def can_lease(self, task: LiveTask) -> bool:
        """Check whether a job of the task can be leased now, to any node."""
        if task.find_leasable_shard(self._scheduler.now) is None or self._scheduler.is_slot_closing(task.id.slot):
            return False
        return not task.needs_quorum or self._can_start_in_slot(task.id.slot)

    def _can_start_in_slot(self, slot: int) -> bool:
        """Check whether tasks with `on_partition = "pause"` may run in the slot.

        This node must hold the slot's majority lease, and the time that it has granted to executors which are now
        unreachable must be over, so that their jobs have stopped.
        """
        now = self._scheduler.now
        live = self._scheduler.ownership.get_live_nodes()
        return self._slot_leases.get_time_left(slot, now) > 0 and self._slot_leases.have_grants_expired(slot, live, now)

    def update_slot_leases(self) -> None:
        """Update which slots' majority leases this node wants, and wake the waiting tasks that may be able to start.

        It wants the lease of each slot in which a task with `on_partition = "pause"` runs, or is about to run.
        """
        tasks = self._scheduler.tasks
        self.quorum_tasks = {key for key in self.quorum_tasks if key in tasks and tasks[key].needs_quorum}
        for task in (tasks[key] for key in self.quorum_tasks):
            # The home region of such a task may have lost its last voter.
            if task.id.region != self._scheduler.region and self._scheduler.find_next_run(task) is not None:
                self._scheduler.schedule_wakeup(task, self._scheduler.now)

        self._awaiting_catch_up &= tasks.keys()
        for task in (tasks[key] for key in sorted(self._awaiting_catch_up)):
            if self._is_caught_up_for_task(task):
                self._scheduler.schedule_wakeup(task, self._scheduler.now)

        wanted = {key[0] for key in self._awaiting_catch_up & self.quorum_tasks}
        for key in self.quorum_tasks:
            run = tasks[key].run
            # In the phase "wait", no job runs, because the plan is not durable yet. `key[0]` is the slot of the task.
            if run is not None and run.phase != "wait":
                wanted.add(key[0])
        self._slot_leases.wanted = frozenset(wanted & self._scheduler.owned_slots.keys())
