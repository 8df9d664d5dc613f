"""One node, built in one pass: each part gets the finished parts that it needs."""

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial

import msgspec
import zmq

from collect_node._plugin.hosts import is_loopback
from collect_node.client import tokens
from collect_node.platform.processes import stop_own_process
from gossip.config import SwimConfig
from gossip.identity import NodeId
from gossip.member import LIVE, Member, MemberState
from node.api.access import TokenClients
from node.api.app import create_app
from node.api.auth import ApiToken
from node.api.request_queue import RequestQueue
from node.api.server import BoundApi, bind_http
from node.api.sessions import SessionClients
from node.base.address import WILDCARDS, choose_advertised_address, get_host, shift_port
from node.base.clock import read_boottime
from node.base.data_directory import DataDirectory
from node.base.logs import get_logger
from node.config.config import Config
from node.core.departure import (
    FINISH_TIMEOUT,
    HANDOVER_TIMEOUT,
    REPORT_TIMEOUT,
    begin_finishing,
    find_pending_handover,
    has_running_jobs,
)
from node.core.protocol.effects import Notice
from node.execution.host.roots import build_roots
from node.features.sites.uplink.startup import build_policy, is_site
from node.mesh.membership.bootstrap import StartDecision
from node.mesh.membership.clone_guard import CloneGuard
from node.mesh.membership.clones import ORIGINS_FILE, load_addresses, refuse_clone
from node.mesh.membership.founding import remove_founder_mark
from node.mesh.membership.hints import NetworkHints
from node.mesh.membership.join_client import enroll_with_token
from node.mesh.membership.mdns import MdnsAdvert, MdnsDiscovery
from node.mesh.membership.membership import Membership
from node.mesh.membership.own_address import ADDRESS_CHECK_INTERVAL, OwnAddress, read_host_network
from node.mesh.membership.reachability import AddressCheck, IsolationCheck
from node.mesh.membership.seeds import FormerAddresses, SeedDiscovery
from node.mesh.membership.swim_driver import MembershipConfig, NodeCredentials
from node.mesh.transport.base import BULK_HWM, MAX_BULK_BYTES
from node.mesh.transport.gate import ZapHandler
from node.mesh.transport.plane import ZmqPlane
from node.runtime.health import CHECK_INTERVAL
from node.runtime.stop_conditions import StopConditions
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import increment_boot
from node.security.roster import ROSTER_FILE, Roster
from node.service import BackgroundTasks, Service, ServiceHost, make_services
from node.services.catalog import SERVICES
from node.startup.local_node import LocalNode
from plugins.catalog.registry import Registry
from plugins.shared.concurrency import wait_for_event
from plugins.shared.network.net import NetworkRules

log = get_logger(__name__)

LEAVE_TIMEOUT = 2.0
"""Seconds for jobs to commit and for telling the members, together."""
PROFILES: dict[str, Callable[[], SwimConfig]] = {
    "lan": SwimConfig.lan,
    "wan": SwimConfig.wan,
    "local": SwimConfig.local,
}


NO_ROOT_WARNING = (
    "tasks on this node can use no files, because it was started in a home folder: start it in another folder, or "
    "declare [roots.default] in node.toml"
)


class NodeApp(LocalNode):
    """A node with its network, its API and its services.

    `join`: a token. `salvage`: start without the damaged parts of log and archive. `services`: its capabilities.
    `own_address`, `online_since`: their values in the previous start in this process.
    """

    def __init__(
        self,
        config: Config,
        *,
        join: str | None = None,
        salvage: bool = False,
        services: Sequence[type[Service]] = SERVICES,
        own_address: OwnAddress | None = None,
        online_since: float | None = None,
    ) -> None:
        super().__init__(config, services, salvage=salvage)
        self._join = join
        self._own_address = own_address or OwnAddress()
        self.online_since = online_since
        self._clone_guard: CloneGuard | None = None
        self._follows_network = config.mesh.bind.host in WILDCARDS and not config.mesh.advertise
        self._stopping = False
        self._greeted_members: dict[NodeId, Member] = {}
        """The members when this node last sent its facts because one had arrived."""

    async def _start_parts(self, stack: AsyncExitStack) -> StartDecision:
        config = self.config
        self._data = DataDirectory(config.node.data_dir)
        stack.callback(self._data.close)
        self.quotas.assignments = build_policy(config)
        enter = partial(enroll_with_token, self._data.path, config.node.name)
        start = await self._found_or_join_mesh(self._join, enter)
        await self._refuse_clone(start)

        self._registry = Registry.from_entry_points()
        self._roots = build_roots(config)
        self._rules = NetworkRules(**msgspec.structs.asdict(config.network))
        self._open_storage(start)

        # The ports are bound first, because the other nodes are told their addresses.
        self._own_host = self._choose_own_host() if self._follows_network else None
        web = await bind_http(config.http, self._own_host)
        stack.push_async_callback(web.server.stop)
        self.url = web.url
        self._open_sockets(stack)

        self.task_logs.start(self._task_log_file, lambda: self._data.measure_free_bytes() > self._data.reserve)
        stack.push_async_callback(self.task_logs.close)
        runner = await self._start_runner(stack)
        self._plane.start(self.driver.handle_message)
        await self._join_mesh(stack, start)
        self.host = self._build_host(start, runner)
        await self._start_serving(stack, self.host, web)
        self._start_discovery(start)
        remove_founder_mark(self._data.path)
        return start

    # ---- parts

    async def _refuse_clone(self, start: StartDecision) -> None:
        """Raise if this data directory is a copy of a running node's. A process checks until it has had a network."""
        roster = Roster.load(self._data.path / ROSTER_FILE)
        if self.online_since is None and not self._is_lone_site(roster):
            await refuse_clone(self._data.path, roster, start.cluster, follows_network=self._follows_network)

    def _is_lone_site(self, roster: Roster) -> bool:
        """Check whether this node is a site without other members. Its clones are left to its main mesh."""
        return is_site(self.config) and len(roster.list_entries()) <= 1

    def _create_clone_guard(self) -> CloneGuard | None:
        if self.online_since is None and not (self._own_host and is_loopback(self._own_host)):
            self.online_since = read_boottime()
        if self._is_lone_site(self.roster):
            return None
        return CloneGuard(
            nonce=secrets.randbits(63),
            boot=self._boot,
            online_since=self.online_since,
            origins=load_addresses(self._data.path / ORIGINS_FILE),
            has_peers=len(self.roster.list_entries()) > 1,
        )

    def _choose_own_host(self) -> str:
        entry = self.roster.get_entry(self.me)
        has_peers = len(self.roster.list_entries()) > 1
        former = get_host(entry.gossip) if has_peers and entry else ""
        return self._own_address.choose_host(read_host_network(self.config.mesh.bind.host), former)

    def _open_sockets(self, stack: AsyncExitStack) -> None:
        """Bind the port for bulk data, and admit only members of the roster to it."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        stack.callback(self._context.destroy, linger=0)
        self._gate = ZapHandler(self._context, self.roster)
        self._gate.start()
        stack.callback(self._gate.stop)
        self._plane = ZmqPlane(
            self._context,
            bind=shift_port(str(self.config.mesh.bind), 1),
            keys=self._keys,
            roster=self.roster,
            max_message=MAX_BULK_BYTES,
            hwm=BULK_HWM * 8,
        )
        stack.callback(self._plane.close)

    async def _join_mesh(self, stack: AsyncExitStack, start: StartDecision) -> None:
        """Start the membership protocol, which tells the other nodes about this node and its health."""
        self.health = self._create_health()
        self._clone_guard = self._create_clone_guard()
        self.stop_conditions = StopConditions(self.core, self._data.path, self._clone_guard)
        self._ring = KeyRing(start.cluster, self._data.path)

        self.membership = Membership(
            self._context,
            NodeCredentials(
                join_tokens=JoinTokens.load(self._data.path / JoinTokens.file, time.time()),
                keys=self._keys,
                boot=self._boot,
                ring=self._ring,
                roster=self.roster,
                shared_records=(self._revisions, self.access, *self._shared_records.values()),
                clone_guard=self._clone_guard,
            ),
            self._build_membership_config(),
            on_change=self._on_member_changed,
            on_conflict=self.stop_conditions.handle_conflict,
        )
        stack.push_async_callback(self.membership.stop)
        await self.membership.start()

        self.driver.update_members(self.membership.get_members())
        self.seeds = SeedDiscovery(self.config.mesh.seeds, rng=random.Random())
        self._create_network_checks(start)

    async def _start_serving(self, stack: AsyncExitStack, host: ServiceHost, web: BoundApi) -> None:
        """Start answering requests, and start the background tasks."""
        self._background = background = BackgroundTasks()
        stack.push_async_callback(background.stop)
        bearers = TokenClients(host.access)
        browsers = SessionClients(host.rpc, host.core.ownership.get_live_nodes)
        self.api_token = ApiToken(host.data, self.config.http.token_file, lambda: host.ring.current, bearers, browsers)
        stack.callback(tokens.link_token(web.server.address[1], self.api_token.path))
        await self._serve_api(host, web)
        stack.push_async_callback(web.server.stop)  # stopped first: requests in progress need the other parts

        if web.certificate:
            background.spawn_task(web.certificate.reload_forever())
        background.spawn_task(self.api_token.reload_forever())
        background.spawn_task(bearers.disconnect_invalid_clients_forever())
        background.spawn_task(browsers.disconnect_ended_sessions_forever())
        for service in host.services:
            background.spawn_task(service.run())
        background.spawn_task(self._monitor_health())

    def _build_membership_config(self) -> MembershipConfig:
        mesh = self.config.mesh
        advertise = str(mesh.advertise) if mesh.advertise else self._own_host
        return MembershipConfig(
            bind=str(mesh.bind),
            bulk=choose_advertised_address(self._plane.bound_address, advertise, 1),
            meta=self.health.build_gossip_meta(),
            config=PROFILES[self.config.gossip.profile](),
            data_dir=self.config.node.data_dir,
            advertise=advertise,
            follows_network=self._follows_network,
        )

    async def _serve_api(self, host: ServiceHost, web: BoundApi) -> None:
        make_services(self._services, host)
        routes = [route for service in host.services for route in service.list_routes()]
        guards = [guard for service in host.services for guard in service.guards]
        response_hooks = [hook for service in host.services for hook in service.response_hooks]
        app = create_app(
            routes,
            node_id=self.me,
            version=self.version,
            guards=[self.api_token.authorize_request, RequestQueue().admit_request, *guards],
            response_hooks=response_hooks,
            measure_staleness=self.health.measure_staleness,
        )
        await web.server.serve(app)

    def _create_network_checks(self, start: StartDecision) -> None:
        mesh = self.config.mesh
        others = [entry for entry in self.roster.list_entries() if entry.id != self.me]
        self.isolation = IsolationCheck(
            read_boottime(),
            names=[entry.name for entry in others if not entry.revoked],
            seeds=(*start.addresses, *mesh.seeds),
            address=self.membership.address,
        )
        self._address = AddressCheck(self.membership.address, bind=mesh.bind.host, advertise=mesh.advertise is not None)

    def _list_notices(self) -> Iterable[str]:
        if "default" not in self.config.roots:
            yield NO_ROOT_WARNING
        self._address.update_warning()
        yield from filter(None, (self.isolation.warning, self._address.warning))

    def _start_discovery(self, start: StartDecision) -> None:
        """Look for other members: at the given addresses, at their last known ones, and on the local network."""
        rng = random.Random()
        background = self._background
        addresses = [entry.join for entry in self.roster.list_entries() if entry.join and entry.id != self.me]
        former = FormerAddresses(addresses, rng=rng, is_needed=lambda: not self.isolation.has_met_peer)
        background.spawn_task(
            SeedDiscovery(start.addresses, rng=rng, exact=True).run(self.membership.propose_addresses)
        )
        background.spawn_task(self.seeds.run(self.membership.propose_addresses))
        background.spawn_task(former.run(self.membership.propose_untrusted_addresses))

        mdns = None
        if self.config.mesh.mdns:
            me = MdnsAdvert(start.cluster.mesh_id, self.config.node.region, self.membership.join_address)
            mdns = MdnsDiscovery(
                self.me,
                me,
                known=lambda node: node in self.roster.keys,
                list_alternates=self.membership.list_alternate_addresses,
            )
            background.spawn_task(mdns.run(self.membership.propose_untrusted_addresses))
        self._start_hints(start, mdns)

    def _start_hints(self, start: StartDecision, mdns: MdnsDiscovery | None) -> None:
        mesh = self.config.mesh
        hints = NetworkHints(
            me=self.me,
            mesh_id=start.cluster.mesh_id,
            roster=self.roster,
            has_only_key_file=mesh.key_file is not None and not (mesh.seeds or start.addresses),
        )
        self._background.spawn_task(hints.update_forever(self.host.hints, mdns))

    # ---- what happens

    def _count_refused(self) -> int:
        return self._gate.refused + self._plane.unlisted_drops + self.membership.refused

    def _send_to_peer(self, to: NodeId, payload: bytes) -> bool:
        entry = self.roster.get_entry(to)
        return entry is not None and bool(entry.bulk) and self._plane.send(to, entry.bulk, payload)

    def _on_notice(self, notice: Notice) -> None:
        self.events.publish(notice.kind, dict(notice.data))
        if notice.data.get("state") == "failed":
            subject = ("first", "tasks") if notice.kind == "batch" else ("name", "task")
            about = {field: notice.data.get(field) for field in (*subject, "run", "error")}
            log.warning("run failed", **about)

    def _on_member_changed(self, member: Member, before: MemberState | None) -> None:
        # A node that joins gets one event for each member, and all of them see the same list.
        members = self.membership.get_members()
        if members != self.core.ownership.members:
            self.driver.update_members(members)
        change = {"node": member.id, "name": member.meta.name, "state": str(member.state), "before": str(before or "")}
        self.events.publish("member", change)

        entry = self.roster.get_entry(member.id)
        if member.state is MemberState.LEFT and entry is not None and entry.revoked:
            self.core.forget_node(member.id)
        if member.id != self.me:
            log.info("member", node=member.meta.name, id=member.id, state=str(member.state))

        if member.state in (MemberState.DEAD, MemberState.LEFT) and member.id != self.me:
            self._plane.disconnect(member.id)
        elif before not in LIVE and members != self._greeted_members:
            self._greeted_members = members
            self.health.broadcast_node_info()

    async def _monitor_health(self) -> None:
        """Gossip this node's health, and stop the node if it must not continue."""
        membership = self.membership
        gossiped = None
        while True:
            if not self._gate.alive or not membership.alive:
                log.critical("a thread that guards this node has died; the node stops")
                stop_own_process()
                return
            if self.stop_conditions.should_stop(joining=not self.health.synced):
                return

            self.isolation.update_warning(
                read_boottime(),
                others=len(self.core.ownership.get_live_nodes() - {self.me}),
                failures=self.seeds.failures | membership.failures,
                admitted_by=membership.admitted_by,
                refusing=membership.refusing_members,
                is_cut_off=bool(self.core.ownership.regions.unreachable),
            )

            meta = self.health.run_checks(membership.last_heard_at)
            if membership.record_heartbeat(keeps_slots=self.health.keeps_slots) or meta != gossiped:
                gossiped = meta
                membership.set_meta(meta)
            await asyncio.sleep(CHECK_INTERVAL)

    # ---- end

    async def wait_for_restart(self, stop: asyncio.Event) -> None:
        """Return when this node must start again, or when `stop` is set."""
        while not stop.is_set() and not self._prepare_restart():
            await wait_for_event(stop, ADDRESS_CHECK_INTERVAL)

    def _prepare_restart(self) -> bool:
        """Choose a later boot or another address if this node needs one. Returns whether it does."""
        guard = self._clone_guard
        if guard and guard.must_stop:
            return False
        if guard and guard.restart_above:
            log.warning(
                "a copy of this node's data directory has been running; the node starts again to keep its place"
            )
            with suppress(OSError):  # the start reports it
                increment_boot(self._data.path, guard.restart_above)
            return True
        if self._follows_network and self._update_own_address():
            log.info("the node starts again at a new address", address=self._own_address.host)
            return True
        return False

    def _update_own_address(self) -> bool:
        try:
            network = read_host_network(self.config.mesh.bind.host)
        except OSError:  # an interface has just vanished, or no file can be opened
            return False
        members = self.membership.get_members().values()
        return self._own_address.update_host(
            read_boottime(),
            network,
            peers=[get_host(member.address) for member in members if member.state in LIVE],
            admission=self.membership.admission,
        )

    async def stop(self, *, leave: bool = True, resign: bool = False) -> None:
        """Stop the node. `leave`: first let jobs commit, hand the slots to others, and tell the members, once.

        `resign`: also let open requests end, and hand over the data and the vote, because the node may never return.
        """
        if self._clone_guard and self._clone_guard.has_result:
            leave = False  # the id and its vote stay in use
        leave = leave and not self._stopping
        self._stopping = True
        if leave:
            began = read_boottime()
            resign = resign and self._gate.alive and self.membership.alive
            if resign:
                await self._finish_jobs(began + FINISH_TIMEOUT)
            self.core.executor.set_paused(paused=True)
            self.core.steward.hand_over_all_slots(grace=LEAVE_TIMEOUT / 2)
            self.driver.flush()
            await _wait_while(lambda: has_running_jobs(self.core), read_boottime() + LEAVE_TIMEOUT / 2)
            if resign:
                await self._hand_over_data_and_vote(began + HANDOVER_TIMEOUT)
            await self.membership.leave_mesh(LEAVE_TIMEOUT / 2)
        await self._exit_stack.aclose()

    async def _finish_jobs(self, deadline: float) -> None:
        core = self.core
        begin_finishing(core)
        self.driver.flush()
        self.health.broadcast_node_info()
        self.membership.set_meta(self.health.build_gossip_meta())
        await _wait_while(lambda: has_running_jobs(core), deadline)
        await _wait_while(lambda: core.executor.active_count > 0, min(deadline, read_boottime() + REPORT_TIMEOUT))

    async def _hand_over_data_and_vote(self, deadline: float) -> None:
        self.membership.set_meta(self.health.build_gossip_meta())
        while (pending := find_pending_handover(self.core)) and read_boottime() < deadline:
            await asyncio.sleep(CHECK_INTERVAL)
        if pending:
            log.warning(
                "this node stops before its hand-over is complete, so keep its data directory",
                remedy=f"to remove it for good, start it again and run `collect cluster drain {self.me}`",
                slots_without_copies=pending.slots,
                still_votes=pending.vote,
            )


async def _wait_while(is_busy: Callable[[], bool], deadline: float) -> None:
    while is_busy() and read_boottime() < deadline:
        await asyncio.sleep(0.02)
