"""Offers slots to the nodes that should steward them, once the jobs of these slots have stopped.

The next steward knows a running shard only from the ledger, and the report of a stopped job goes to the steward that
leased it. If the slot moved first, the shard would start again at an old position while its last job still commits, and
the source would be read twice.

So a slot is first *closing*: no job is leased, and the leased ones end their open requests and function calls, commit
and stop. Their results and positions are written to the ledger. Then the slot is offered. If that takes too long, it is
offered as it is, and its shards are leased again until it moves. The sink's compare-and-set still protects the data,
but a request may then be sent twice.

The other tasks of a closing slot stand still. So a slot that moves only to even out the mesh, as after a join, stays
until it has no solo job without a position. The new node gets its share of the slot's jobs meanwhile.
"""

import math
from collections.abc import Mapping

from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.reclaiming import LeaseReclaimer
from node.core.scheduling.results import ResultRecorder
from node.core.scheduling.state import SchedulerState
from state.replication.messages import Send

MAX_HANDOVER_SLOTS = 256
"""Slots offered to one node at once."""
MAX_CLOSING_SECONDS = 10.0
"""Seconds for which a slot waits for its jobs to commit and for its successor. Its tasks stand still meanwhile."""
DEFAULT_CALL_SECONDS = 600.0
"""The longest timeout that a source has by default: that of a Python function."""
MAX_REQUEST_SECONDS = 60.0
"""The most seconds for which a solo job without a checkpoint delays the handover of its slot to another steward.

A handover would repeat the job's work. The limit is needed because the job may never end.
"""


class Handovers:
    def __init__(self, scheduler: SchedulerState, reclaimer: LeaseReclaimer, results: ResultRecorder) -> None:
        self._scheduler = scheduler
        self._reclaimer = reclaimer
        self._results = results
        self._successors: dict[int, NodeId] = {}
        """Slot whose jobs are being stopped, and that has not been offered yet -> the node that is to get it."""
        self.candidates: set[int] = set()
        """The slots that may have to move. Add a slot when it is adopted, and all slots when the members change."""

    @property
    def is_waiting(self) -> bool:
        """Whether a slot has not been offered yet, because its jobs are stopping."""
        return not self._successors.keys().isdisjoint(self._scheduler.closing_slots)

    def offer_to_preferred(self) -> None:
        """Offer slots to preferred replicas that are stable and have all data of this node. Call it once a second."""
        scheduler = self._scheduler
        self.candidates = {slot for slot in self.candidates if self._is_misplaced(slot)}
        closing = scheduler.closing_slots.keys() & scheduler.owned_slots.keys()

        successors = {}
        for slot in sorted(self.candidates | closing):
            node = scheduler.ownership.find_successor(slot, scheduler.now)
            if node is not None and scheduler.can_take_over_slot(slot, node) and not self._should_postpone(slot):
                successors[slot] = node
                self._stop_jobs(slot, MAX_CLOSING_SECONDS + self._measure_open_calls(slot))
            elif node is None and not (scheduler.ownership.leaving and scheduler.is_slot_closing(slot)):
                scheduler.closing_slots.pop(slot, None)
        self._offer_slots(successors)

    def offer_all_slots(self, grace: float) -> None:
        """Offer each slot to its next ready replica. A slot may wait `grace` seconds for its jobs to stop."""
        scheduler = self._scheduler
        scheduler.closing_slots.clear()
        successors = {}
        for slot in sorted(scheduler.owned_slots):
            others = (node for node in scheduler.ownership.placement.get_replicas(slot) if node != scheduler.me)
            if (node := next(filter(scheduler.ownership.is_node_ready, others), None)) is not None:
                successors[slot] = node
                self._stop_jobs(slot, grace)
        self._offer_slots(successors, math.inf)

    def offer_closed_slots(self) -> None:
        """Offer the slots that were waiting for their jobs to stop, if these have stopped. Call it with each tick."""
        waiting = {slot: node for slot, node in self._successors.items() if slot in self._scheduler.closing_slots}
        self._successors = {}
        self._offer_slots(waiting)

    def _offer_slots(self, successors: Mapping[int, NodeId], limit: float = MAX_HANDOVER_SLOTS) -> None:
        """Offer the slots whose jobs have stopped, at most `limit` to each node, and remember the others for later."""
        offers: dict[NodeId, list[int]] = {}
        for slot, node in successors.items():
            if self._must_wait(slot):
                self._successors[slot] = node
            elif len(offers.setdefault(node, [])) < limit:
                self._successors.pop(slot, None)
                offers[node].append(slot)
                self._await_successor(slot)
        self._scheduler.effects += [Send(node, messages.Handover(slots)) for node, slots in offers.items()]

    def _await_successor(self, slot: int) -> None:
        """Keep an offered slot closed for a while. Its successor would not know of a job that is leased now."""
        closing = self._scheduler.closing_slots
        closing[slot] = min(closing.get(slot, math.inf), self._scheduler.now + MAX_CLOSING_SECONDS)

    def _measure_open_calls(self, slot: int) -> float:
        """Return the seconds that the open calls of the slot's jobs may last; 0 if the slot could stay here."""
        scheduler = self._scheduler
        if scheduler.me in scheduler.ownership.placement.get_replicas(slot):
            return 0.0
        tasks = (scheduler.tasks[key] for key in scheduler.tasks.list_slot_keys(slot))
        specs = [task.effective.spec for task in tasks if task.leased_count]
        specs += [group.spec for group in self._list_bulk_groups(slot) if group.leased]
        return max(map(_find_call_timeout, specs), default=0.0)

    def _is_misplaced(self, slot: int) -> bool:
        """Check whether this node stewards the slot although another node is its preferred replica."""
        scheduler = self._scheduler
        return (
            slot in scheduler.owned_slots and scheduler.me not in scheduler.ownership.placement.get_replicas(slot)[:1]
        )

    def _should_postpone(self, slot: int) -> bool:
        """Check whether the handover of the slot should wait, because it would repeat the work of a solo job.

        It never waits if the slot's jobs are already being stopped, or if this node is no longer a replica of the slot.
        """
        scheduler = self._scheduler
        if scheduler.is_slot_closing(slot) or scheduler.me not in scheduler.ownership.placement.get_replicas(slot):
            return False
        if self._has_unrecorded_bulk_jobs(slot):
            return True

        runs = (scheduler.tasks[key].run for key in scheduler.tasks.list_slot_keys(slot))
        solo_runs = (run for run in runs if run is not None and run.solo)
        shards = (shard for run in solo_runs for shard in run.list_leased_shards())
        return any(shard.position is None and scheduler.now < shard.leased_at + MAX_REQUEST_SECONDS for shard in shards)

    def _has_unrecorded_bulk_jobs(self, slot: int) -> bool:
        """Check for tasks that are leased or have just succeeded. The ledger has no trace of either."""
        return any(group.leased or group.outcomes for group in self._list_bulk_groups(slot))

    def _list_bulk_groups(self, slot: int) -> list[BulkGroup]:
        submissions = self._scheduler.replicator.ensure_ledger(slot).submissions
        return [group for submission in submissions for group in self._scheduler.bulk.get((slot, submission), ())]

    def _stop_jobs(self, slot: int, grace: float) -> None:
        """Prepare the slot for a handover: let its jobs finish, and lease no other job for `grace` seconds.

        This does nothing if the slot has neither a run nor queued tasks. Calling it again does not extend the time.
        """
        scheduler = self._scheduler
        groups = self._list_bulk_groups(slot)
        tasks = [task for key in scheduler.tasks.list_slot_keys(slot) if (task := scheduler.tasks[key]).run is not None]
        if groups or tasks:
            scheduler.closing_slots.setdefault(slot, scheduler.now + grace)
        if not scheduler.is_slot_closing(slot):
            return
        for group in groups:
            self._reclaimer.revoke_bulk_leases(group, scheduler.owned_slots[slot], finish=True)
        for task in tasks:
            self._reclaimer.revoke_leases(task, drain=True, finish=True)

    def _must_wait(self, slot: int) -> bool:
        """Check whether a slot's handover must wait for a running job, or for progress that is not in the ledger.

        Such progress is then written with the next flush. The wait ends with the time that `_stop_jobs` has set.
        """
        scheduler = self._scheduler
        if not scheduler.is_slot_closing(slot):
            return False
        if self._has_unrecorded_bulk_jobs(slot):
            return True
        for key in scheduler.tasks.list_slot_keys(slot):
            run = scheduler.tasks[key].run
            if run is not None and (run.list_leased_shards() or self._results.expedite_progress(key)):
                return True
        return False


def _find_call_timeout(spec: TaskSpec) -> float:
    """Return the seconds that one request, function call or step of the task may last at most."""
    stated = spec.source.get("timeout")
    source = stated if isinstance(stated, int | float) else DEFAULT_CALL_SECONDS
    return max([source, *(step.timeout for step in spec.steps)])
