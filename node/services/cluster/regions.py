"""Decides which regions are out of reach, and what the mesh says about them.

No node can tell a region that is down from one that is only cut off and still works. So such a region is one concern,
which replaces those about its nodes, votes and copies: their remedy, to forget the nodes, would split a working mesh.
A region whose nodes were all stopped in good order is reported in the same way.

Gossip declares the nodes of a region dead one after the other. So a region counts as out of reach as soon as none of
its nodes answers, which is a few seconds before `RegionTracker` calls it unreachable and the time to a takeover begins.
That time never begins if a third region still reaches it, because gossip then keeps its nodes alive everywhere.
"""

from collections.abc import Mapping
from types import MappingProxyType

from collect_node.grouping import group_pairs
from collect_node.schema.cluster import Concern, Region
from gossip.identity import NodeId
from gossip.member import LIVE, MemberState
from node.base.calls import REGION_CONCERN_PREFIX
from node.base.clock import read_boottime, read_wall_ms
from node.base.logs import get_logger
from node.core.machine import Core
from node.core.task_view import LOST_REGION_REMEDY, format_timestamp
from node.spec.units import format_duration

CHECKS_BEFORE_WARNING = 2
"""Consecutive checks, a few seconds apart, before a problem is logged.

A new member briefly lacks copies, and a node that has just started has not met the other regions yet.
"""
log = get_logger(__name__)


class RegionView:
    """The regions at one moment. `answers`: what each node that was asked has answered; None if it has not.

    Attributes:
        out_of_reach: The other regions of which no node answers.
        hidden_nodes: All nodes of these regions. No other concern may name them.

    """

    def __init__(self, core: Core, answers: Mapping[NodeId, object] = MappingProxyType({})) -> None:
        self._core = core
        self._tracker = core.ownership.regions
        self._answers = answers

        members = [member for member in core.ownership.members.values() if member.state is not MemberState.LEFT]
        listed = [(member.meta.region, member.id) for member in members]
        remembered = [(voter.region, voter.id) for voter in core.list_remembered_voters()]
        self._stopped = core.map_stopped_regions()
        self._nodes = group_pairs([*listed, *remembered]) | self._stopped

        self.out_of_reach = [region for region in sorted(self._nodes) if self._is_out_of_reach(region)]
        self.hidden_nodes = {node for node, region in core.map_node_regions().items() if region in self.out_of_reach}

    def find_returning_nodes(self) -> set[NodeId]:
        """Return the nodes of the regions that have just come back.

        Gossip revives them one after the other, so some still look dead, here or in the reports of other nodes.
        """
        returned = self._tracker.find_just_returned(self._core.now)
        return {node for node, region in self._core.map_node_regions().items() if region in returned}

    def _is_out_of_reach(self, region: str) -> bool:
        nodes = self._nodes[region]
        if region == self._tracker.own or any(map(self._is_answering, nodes)):
            return False
        # A suspicion alone is often false.
        live = self._core.ownership.get_live_nodes()
        return any(node in self._answers or node not in live for node in nodes)

    def _is_answering(self, node: NodeId) -> bool:
        member = self._core.ownership.members.get(node)
        if member is None or member.state not in LIVE:
            return False
        if node in self._answers:
            return self._answers[node] is not None
        return member.state is MemberState.ALIVE

    def describe_regions(self) -> list[Region]:
        return [self._describe_region(name, nodes) for name, nodes in sorted(self._nodes.items())]

    def _describe_region(self, name: str, nodes: list[NodeId]) -> Region:
        live = [node for node in nodes if node in self._core.ownership.get_live_nodes()]
        # The other replicas pass on what a dead node has written, so it does not hold up a region that answers.
        peers = set(live or nodes) - {self._core.me}
        lag = self._core.replication_lag.measure_staleness(peers, read_boottime())
        lag_s = None if lag is None else round(lag, 1)
        if name not in self.out_of_reach:
            return Region(name=name, state="reachable", nodes=len(nodes), live_nodes=len(live), lag_s=lag_s)

        return Region(
            name=name,
            state="unreachable",
            nodes=len(nodes),
            live_nodes=0,
            since=self._format_loss_time(name),
            lag_s=lag_s,
            takeover_in_s=self._count_seconds_to_takeover(name),
        )

    def _format_loss_time(self, region: str) -> str | None:
        """Return since when gossip has missed the region. None if only this node's calls have failed so far."""
        lost_at = self._tracker.find_silence_time(region)
        if lost_at is None:
            return None
        return format_timestamp(read_wall_ms() - round((read_boottime() - lost_at) * 1000))

    def _count_seconds_to_takeover(self, region: str) -> float | None:
        """Return the seconds until other regions run the region's tasks. None if this side will not take them over."""
        if not self._tracker.may_take_over:
            return None
        takeover_at = self._tracker.find_takeover_time(region)
        if takeover_at is None:  # some of its nodes are not declared dead yet
            return self._core.config.ownership.region_takeover
        return round(max(0.0, takeover_at - read_boottime()), 1)

    def list_concerns(self, *, is_stored: bool = False) -> list[Concern]:
        """Build one concern for each region that is out of reach. `is_stored`: the text must stay true for long."""
        return [self._build_concern(region, is_stored=is_stored) for region in self.out_of_reach]

    def _build_concern(self, region: str, *, is_stored: bool) -> Concern:
        remedy = "check its hosts and the network"
        if region in self._stopped:
            state = "all its nodes were stopped"
            remedy = "start them again"
        elif region in self._tracker.unreachable:
            state = "it is down or cut off"
        else:
            state = "it is down, cut off or very slow"

        effects = [self._explain_takeover(region, is_stored=is_stored)]
        if self._core.leases.list_waiting_members() and self._core.leases.electorates.absent & self.hidden_nodes:
            effects.append("new nodes get no vote on locks meanwhile")
        return Concern(
            id=REGION_CONCERN_PREFIX + region,
            what=f"region {region} cannot be reached from region {self._tracker.own}: {state}",
            effect="; ".join(effects),
            remedy=f"{remedy}; {LOST_REGION_REMEDY}",
            since=self._format_loss_time(region),
        )

    def _explain_takeover(self, region: str, *, is_stored: bool) -> str:
        seconds = self._count_seconds_to_takeover(region)
        if seconds is None:
            return "its tasks do not start on this side, which reaches too few regions"

        exception = "except those that are pinned to it, need its files, or pause in a partition"
        if is_stored or region in self._tracker.alive:
            delay = format_duration(self._core.config.ownership.region_takeover)
            return f"its tasks start on this side once no other region has reached it for {delay}, {exception}"
        if seconds:
            return f"its tasks start on this side in {format_duration(max(1, round(seconds)))}, {exception}"
        return f"this side has taken over its tasks, {exception}"


class RegionWatch:
    """Logs when a region cannot be reached, and when it answers again."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._checks: dict[str, int] = {}

    def check(self) -> None:
        view = RegionView(self._core)
        for region, checks in self._checks.items():
            has_returned = region in self._core.ownership.regions.alive and region not in view.out_of_reach
            if has_returned and checks >= CHECKS_BEFORE_WARNING:
                log.info("a region can be reached again", region=region)

        self._checks = {region: self._checks.get(region, 0) + 1 for region in view.out_of_reach}
        for region, concern in zip(view.out_of_reach, view.list_concerns(is_stored=True), strict=True):
            if self._checks[region] == CHECKS_BEFORE_WARNING:
                log.warning(concern.what, since=concern.since, effect=concern.effect, remedy=concern.remedy)
