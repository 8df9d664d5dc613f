"""Controls nodes: pause, resume and drain a node; forget a node that is gone for good.

A drained node tells the others that its weight is 0. So other nodes become the replicas of its slots, and it hands
slots and copies over as it would to any preferred replica. The order to drain is kept in the data directory, so that it
survives restarts.
"""

import asyncio
from pathlib import Path

from collect_node.platform.files import path_exists
from collect_node.schema.cluster import DrainProgress, Node
from gossip.identity import NodeId
from gossip.member import LIVE, Member, MemberState
from node.api.request import PathId
from node.api.response import Reply
from node.api.route import delete, post
from node.base.calls import Call, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused, build_refusal
from node.core.machine import Core
from node.core.task_view import LOST_REGION_REMEDY
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.cluster.health import CopyWatch, NodeStatus, VoteWatch, format_node_ref
from node.services.cluster.overview import ClusterOverview, ReadNodeStatus
from node.services.cluster.regions import RegionView, RegionWatch
from node.spec.model import RequestBody
from state.storage.durable import replace_file

log = get_logger(__name__)

DRAIN_FILE = "drain"
ONLY_NODE_MESSAGE = "no other live node stores data; start another node, or cancel another node's drain"


class DrainControl:
    def __init__(self, folder: Path, core: Core) -> None:
        self._path = folder / DRAIN_FILE
        self._core = core
        self._done = False
        if self.requested:
            log.warning(
                "this node is still draining from before its restart",
                remedy=f"`collect cluster drain {core.me} --cancel` stops that",
            )
            self._set_core_draining(draining=True)

    @property
    def requested(self) -> bool:
        return path_exists(self._path)

    def set_draining(self, *, draining: bool) -> None:
        """Start or cancel the drain. The order is saved to disk first.

        Raises Refused: 409 if no other node can take over, 507 if the write fails.
        """
        if draining == self.requested:
            return
        if draining and self._is_only_node():
            raise build_refusal(409, "nobody-else", f"this node cannot be drained: {ONLY_NODE_MESSAGE}")
        try:
            if draining:
                replace_file(self._path, b"1\n")
            else:
                self._path.unlink()
        except OSError as error:
            raise build_refusal(
                507,
                "not-durable",
                f"the order cannot be written to the node's disk ({error.strerror}); nothing was changed. Free some "
                "space there, or stop the node and let others take over with "
                f"`collect cluster drain {self._core.me} --forget`",
            ) from None
        log.info("this node is drained" if draining else "the drain of this node was cancelled")
        self._set_core_draining(draining=draining)

    def _set_core_draining(self, *, draining: bool) -> None:
        self._core.copies.draining = draining
        if draining:
            self._core.executor.finish_jobs()
        else:
            self._core.executor.set_paused(paused=False)
        self._done = False

    def _is_only_node(self) -> bool:
        """Check whether this is the only live node that could take slots."""
        members = self._core.ownership.members
        return not any(members[node].meta.weight for node in self._core.ownership.get_live_nodes() - {self._core.me})

    def measure_progress(self) -> DrainProgress | None:
        """Measure how far the drain has come; None if this node is not draining."""
        if not self._core.copies.draining:
            return None
        core = self._core
        unsafe = self._core.copies.list_unsafe_slots()
        left = core.me not in {candidate.id for candidate in core.ownership.placement.candidates}
        total = sum(bool(ledger.heads) for ledger in core.replicator.ledgers.values())
        awaited = self._list_awaited_nodes(unsafe)
        hidden = RegionView(core).hidden_nodes
        progress = DrainProgress(
            total=total,
            slots=len(core.scheduler.owned_slots),
            copies=len(unsafe) if left else total,
            running=core.executor.active_count,
            voting=core.leases.is_vote_needed,
            waits_for=sorted(member.meta.name for member in awaited if member.id not in hidden),
            waits_for_regions=sorted({member.meta.region for member in awaited if member.id in hidden}),
            problem=ONLY_NODE_MESSAGE if self._is_only_node() else None,
        )
        has_duties = progress.slots or progress.copies or progress.running or progress.voting
        progress.done = left and not has_duties
        return progress

    def _list_awaited_nodes(self, unsafe: list[int]) -> list[Member]:
        """List the dead nodes that should have the missing copies."""
        core = self._core
        members = core.ownership.members
        live = core.ownership.get_live_nodes()
        owners = {node for slot in unsafe for node in core.ownership.placement.get_replicas(slot)}
        return [members[node] for node in owners if node not in live]

    def log_completion(self) -> None:
        """Log once when everything has moved to other nodes."""
        progress = self.measure_progress()
        done = progress is not None and progress.done
        if done != self._done:
            self._done = done
            log.info("drained: other nodes have the state of all its tasks" if done else "no longer drained")


TIMEOUT = 3.0
"""Seconds that a node has to carry out an order."""
FORGET_TIMEOUT = 2.0


class DrainBody(RequestBody):
    """A request to drain a node.

    `cancel`: stop draining the node.
    """

    cancel: bool = False


class PauseNode(Call[NodeStatus], name="node-control"):
    """Any node -> the node: stop or continue taking shards. `action`: "pause" or "resume"."""

    action: str


class DrainNode(Call[NodeStatus], name="node-drain"):
    """Any node -> the node: start or cancel its drain. `action`: "drain" or "undrain"."""

    action: str


class NodeControl:
    """Pauses, resumes, drains and forgets nodes. `node`: an id, a unique id prefix, or a name."""

    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._drain = DrainControl(host.data, host.core)
        self._copies = CopyWatch(host.core)
        self._votes = VoteWatch(host.core)
        self._regions = RegionWatch(host.core)
        self.overview = ClusterOverview(host, self._drain.measure_progress)

    def run_checks(self) -> None:
        """Log state changes, and record the history. Call it every few seconds."""
        self._drain.log_completion()
        self._copies.check()
        self._votes.check()
        self._regions.check()
        self.overview.record_sample()

    @post(
        "/v1/nodes/{id}/{action:pause|resume}",
        name="{action}_node",
        role="admin",
        problems=(404, 409, 503, 507),
        destroys=False,
    )
    async def pause_or_resume_node(self, node: PathId, action: str) -> Node:
        """Have a node {action} its work.

        A paused node takes no new shards. Its running shards stop at their next commit and continue elsewhere.
        """
        return await self._send_order(node, PauseNode(action))

    @post(
        "/v1/nodes/{id}/drain",
        role="admin",
        answers={202: Node, 200: Node},
        problems=(404, 409, 503, 507),
        destroys=False,
    )
    async def drain_node(self, node: PathId, body: DrainBody) -> Reply[Node]:
        """Have a node hand its slots, shards and data copies to others, so that it can be stopped.

        `drain` in GET /v1/cluster shows the progress. `cancel` undoes the drain, and gives 200.
        """
        if body.cancel:
            return Reply(await self._send_order(node, DrainNode("undrain")))
        return Reply(await self._send_order(node, DrainNode("drain")), {"Location": "/v1/cluster"}, status=202)

    async def _send_order(self, node: str, order: PauseNode | DrainNode) -> Node:
        node_id = self.overview.find_node(node)
        try:
            status = await self._host.rpc.call_node(node_id, order, timeout=TIMEOUT)
        except NoAnswer as error:
            detail = str(error)
            member = self._core.ownership.members[node_id]
            if node_id in RegionView(self._core).hidden_nodes:
                detail += f"; its region {member.meta.region} is down or cut off; {LOST_REGION_REMEDY}"
            elif order.action == "drain" and member.state is MemberState.DEAD:
                detail += f"; if it is gone for good: collect cluster drain {node_id} --forget"
            raise build_refusal(503, "no-answer", detail, retry_after=1.0) from None
        return self.overview.describe_node(node_id, status)

    @handles
    async def _obey_order(self, order: PauseNode | DrainNode) -> NodeStatus:
        if isinstance(order, DrainNode):
            self._drain.set_draining(draining=order.action == "drain")
        elif self._drain.requested:
            command = f"collect cluster drain {format_node_ref(self._core, self._core.me)} --cancel"
            raise build_refusal(409, "draining", f"this node is being drained; {order.action} it after `{command}`")
        else:
            self._core.executor.set_paused(paused=order.action == "pause")
        self._host.driver.flush_soon()
        self._host.health.broadcast_node_info()
        return await self.overview.report_status(ReadNodeStatus())

    def _retire_node(self, node: NodeId) -> None:
        self._host.membership.retire_member(node)
        self._core.forget_node(node)
        self._host.driver.flush_soon()

    @delete("/v1/nodes/{id}", role="admin", problems=(404, 409), destroys=False)
    async def forget_node(self, node: PathId) -> Node:
        """Remove a dead or departed node as a replica and a voter, at once.

        Others take over its copies, and it no longer counts toward lock majorities. If it returns, it joins afresh. A
        live node cannot be forgotten. The answer is the node's state after the change.
        """
        electorates = self._core.leases.electorates
        resigned = electorates.resignations.resigned - electorates.forgotten
        try:
            node_id = self.overview.find_node(node, also=resigned.union(self._core.list_absent_nodes()))
        except Refused as refused:
            unlisted = self._find_unlisted_node(node) if refused.problem.status == 404 else None
            if unlisted is None:
                raise
            self._retire_node(unlisted)
            return self._describe_unlisted_node(unlisted)

        member = self._core.ownership.members[node_id]
        if member.state in LIVE:
            raise build_refusal(
                409,
                "alive",
                f"node {member.meta.name} is {member.state}: only a node that is dead or has left can be forgotten; "
                f"stop it first, or empty it with `collect cluster drain {format_node_ref(self._core, node_id)}`",
            )

        self._retire_node(node_id)
        end = read_boottime() + FORGET_TIMEOUT
        while self._core.ownership.members[node_id].state is MemberState.DEAD and read_boottime() < end:
            await asyncio.sleep(0.02)
        return self.overview.describe_node(node_id, None)

    def _find_unlisted_node(self, ref: str) -> NodeId | None:
        """Find a node that still counts, but that gossip has forgotten after a restart or a day. Raises Refused 409."""
        leases = self._core.leases
        counted = (
            self._core.map_node_regions().keys() | leases.list_unmet_nodes()
        ) - self._core.ownership.members.keys()
        names = {entry.id: entry.name for entry in self._host.roster.list_entries()}
        by_name = [node for node in counted - leases.electorates.forgotten if names.get(node) == ref]
        matches = by_name or [node for node in counted if node.startswith(ref)]
        if len(matches) > 1:
            raise build_refusal(409, "ambiguous", f"more than one node is called {ref!r}: {', '.join(sorted(matches))}")
        return matches[0] if matches else None

    def _describe_unlisted_node(self, node: NodeId) -> Node:
        entry = self._host.roster.get_entry(node)
        return Node(
            id=node, name=entry.name if entry else node, state=str(MemberState.LEFT),
            region=self._core.map_node_regions().get(node, ""), zone="", addresses={}, load={}, slots=0, version="",
            boot=0, plugins={}, ready=False,
        )  # fmt: skip
