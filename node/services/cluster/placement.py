"""/v1/placement: which node schedules which tasks, where they go if it dies, and what it took over from dead nodes.

Each node answers for the slots that it stewards, with the ranking that a takeover follows; see `sharding.ownership`.
"""

import asyncio
from functools import lru_cache

from collect_node.grouping import sum_pairs
from collect_node.schema.cluster import MAX_TASK_EXAMPLES, NodePlacement, WorkShare
from gossip.identity import NodeId
from gossip.member import MemberState
from node.api.context import Caller
from node.api.route import get
from node.base.calls import Call, handles
from node.core.scheduling.task import LiveTask
from node.service import ServiceHost
from node.spec.diff_tasks import is_diff_task_name
from node.spec.endpoints import build_label
from sharding.placement import Candidate, Placement
from sharding.slots import get_region, make_slot

SLOTS_PER_YIELD = 256


class ReadWorkShares(Call[NodePlacement], name="work-shares"):
    """Any node -> all nodes: report the slots that you steward. `tenant`: count only its tasks."""

    tenant: str | None


class PlacementReport:
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core

    @get("/v1/placement", role="viewer", scope="tenant")
    async def read_placement(self, caller: Caller) -> list[NodePlacement]:
        """List the work of each live node, where it would move if the node died, and what came from dead nodes."""
        answers = await self._host.ask_live_nodes(ReadWorkShares(caller.tenant))
        return [answer for _, answer in sorted(answers.items()) if answer]

    @handles
    async def _report_placement(self, call: ReadWorkShares) -> NodePlacement:
        result = NodePlacement(node=self._core.me)
        with_dead = self._include_dead_nodes()
        queued = sum_pairs(
            (slot, len(group))
            for (slot, _), groups in self._core.scheduler.bulk.items()
            for group in groups
            if call.tenant in (None, group.tenant)
        )

        # Each slot counts as our work, as the work of its heir, and as taken from a dead node if it was.
        for count, slot in enumerate(self._list_own_slots(), 1):
            tasks = self._list_tasks(slot, call.tenant)
            heir = self._find_heir(slot)
            shares = [result.work]
            if heir:
                shares.append(result.moves_to.setdefault(heir, WorkShare()))
            elif get_region(slot) not in self._core.ownership.regions.unreachable:  # else its home may still run it
                shares.append(result.stranded)
            if (origin := self._find_dead_origin(slot, with_dead)) is not None:
                shares.append(result.taken_from.setdefault(origin, WorkShare()))
            for share in shares:
                share.slots += 1
                share.tasks += len(tasks) + queued[slot]
                share.examples += map(_name_task, tasks[: MAX_TASK_EXAMPLES - len(share.examples)])
            if count % SLOTS_PER_YIELD == 0:
                await asyncio.sleep(0)
        return result

    def _list_own_slots(self) -> list[int]:
        regions = {member.meta.region for member in self._core.ownership.members.values()}
        regions |= self._core.ownership.regions.known
        return [
            make_slot(region, number)
            for region in sorted(regions)
            for number, steward in enumerate(self._core.list_region_stewards(region))
            if steward == self._core.me
        ]

    def _list_tasks(self, slot: int, tenant: str | None) -> list[LiveTask]:
        tasks = self._core.scheduler.tasks
        listed = []
        for key in tasks.list_slot_keys(slot):
            task = tasks[key]
            if (
                tenant in (None, task.tenant)
                and not task.desired.deleted
                and not is_diff_task_name(task.submission.name)
            ):
                listed.append(task)
        return listed

    def _find_heir(self, slot: int) -> NodeId | None:
        """Find the node that would steward the slot without this one. Another region helps only a dead region."""
        ownership = self._core.ownership
        me = self._core.me
        heirs = [node for node in ownership.placement.get_replicas(slot) if node != me]
        heir = next(filter(ownership.is_node_ready, heirs), None)
        if heir is not None:
            return heir
        if any(ownership.members[node].meta.region == get_region(slot) for node in ownership.get_live_nodes() - {me}):
            return None
        copy = ownership.placement.get_remote_copy(slot)
        return copy if copy is not None and copy != me and ownership.is_node_ready(copy) else None

    def _include_dead_nodes(self) -> Placement | None:
        """Return the placement as it would be if the dead members were alive; None if no member is dead."""
        ownership = self._core.ownership
        dead = {
            Candidate(node, member.meta.weight, member.meta.zone, member.meta.region)
            for node, member in ownership.members.items()
            if member.state is MemberState.DEAD
        }
        candidates = {candidate.id: candidate for candidate in (*dead, *ownership.placement.candidates)}
        return _build_placement(frozenset(candidates.values()), ownership.placement.slots) if dead else None

    def _find_dead_origin(self, slot: int, with_dead: Placement | None) -> NodeId | None:
        first = next(iter(with_dead.get_replicas(slot)), None) if with_dead else None
        member = self._core.ownership.members.get(first) if first else None
        return first if member is not None and member.state is MemberState.DEAD else None


def _name_task(task: LiveTask) -> str:
    return task.submission.name or build_label(task.effective.spec) or str(task.id)


@lru_cache(maxsize=1)
def _build_placement(candidates: frozenset[Candidate], slots: int) -> Placement:
    return Placement(candidates, replicas=1, slots=slots)
