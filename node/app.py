"""One node, built in one pass: each part gets the finished parts that it needs."""

import asyncio
import os
import random
import secrets as chance
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from importlib.metadata import version as distribution_version
from pathlib import Path

import msgspec
import zmq
from structlog import get_logger

from collect_node.client import tokens
from gossip.config import SwimConfig
from gossip.identity import Boot, NodeId
from gossip.member import Member, State
from node.address import advertised, shifted
from node.api.access import TokenBearers
from node.api.app import create_app
from node.api.auth import ApiToken, check_exposure
from node.api.server import Web, bind_http
from node.clock import boottime
from node.config.config import Config
from node.core.machine import Core, CoreConfig
from node.core.protocol.effects import Notice
from node.core.quorum.quorum import LeaseConfig
from node.execution.programs import programs_of
from node.execution.roots import roots_of
from node.execution.runner import Runner
from node.execution.secrets import Secrets
from node.files import CannotStart, DataDirectory
from node.membership.bootstrap import Given, Start, decide
from node.membership.join_client import enter
from node.membership.mdns import Found, Mdns
from node.membership.membership import Membership
from node.membership.reachability import AddressCheck, IsolationCheck
from node.membership.seeds import Formerly, Seeds
from node.membership.swim_driver import Identity, Settings
from node.runtime.compaction import Pace
from node.runtime.driver import CoreDriver
from node.runtime.events import EventStream
from node.runtime.health import CHECK_EVERY, NodeHealth, StopConditions
from node.runtime.locks import Locks
from node.runtime.quotas import Quotas
from node.runtime.settings import MeshSettings
from node.runtime.storage import Storage
from node.runtime.task_counts import TaskCounts
from node.security.access_tokens import AccessTokens
from node.security.data_keys import DataKeys
from node.security.keyring import KeyRing
from node.security.keys import boot_floor, load_keys, next_boot, raise_boot
from node.security.revisions import Revisions
from node.security.roster import ROSTER_FILE, Roster
from node.service import Background, C, Host, Service, make_services
from node.services import SERVICES
from node.transport.base import BULK_HWM, BULK_MESSAGE
from node.transport.gate import ZapHandler
from node.transport.plane import Plane
from plugins.net import NetworkRules
from plugins.registry import Registry
from sharding.ownership import OwnershipConfig
from state.replication.antientropy import FAR_INTERVAL

log = get_logger(__name__)

LEAVE_WITHIN = 2.0
"""Seconds for an orderly leave."""
PROFILES: dict[str, Callable[[], SwimConfig]] = {
    "lan": SwimConfig.lan,
    "wan": SwimConfig.wan,
    "local": SwimConfig.local,
}


NO_FILES = (
    "tasks on this node can use no files, because it was started in a home folder: start it in another folder, or "
    "declare [roots.default] in node.toml"
)


class App:
    """`join`: a token. `salvage`: start without the damaged parts of log and archive. `services`: its capabilities."""

    def __init__(
        self,
        config: Config,
        *,
        join: str | None = None,
        salvage: bool = False,
        services: Sequence[type[Service]] = SERVICES,
    ) -> None:
        self.config, self._join, self._salvage, self._services = config, join, salvage, services
        self.version = distribution_version("collect-node")
        self._life = AsyncExitStack()
        self._stopping = False
        self.quotas = Quotas()

    async def start(self) -> Start:
        """Raises CannotStart, or the error of a part. Everything started so far is then stopped again."""
        try:
            return await self._start(self._life)
        except BaseException:
            await self._life.aclose()
            raise

    async def _start(self, life: AsyncExitStack) -> Start:
        """Start the parts in order. `life` stops them in the reverse order."""
        config = self.config
        self._data = DataDirectory(config.node.data_dir)
        life.callback(self._data.close)
        check_exposure(str(config.http.bind), tls=config.http.tls_cert is not None, insecure=config.http.insecure)
        start = await self._found_or_join(self._data)
        self._registry, self._roots = Registry.installed(), roots_of(config)
        self._rules = NetworkRules(**msgspec.structs.asdict(config.network))
        self._open_storage(start)
        web = await bind_http(config.http)
        life.push_async_callback(web.server.stop)
        self.url = web.url
        self._open_sockets(life)
        runner = await self._start_runner(life)
        await self._join_mesh(life, start)
        await self._open(life, self._build_host(start, runner), web)
        self._discover(start)
        return start

    # ---- parts

    def _open_storage(self, start: Start) -> None:
        """Load the identity, the shared records and the state of all tasks from the data directory."""
        config, folder = self.config, self._data.path
        self._keys, self.roster = load_keys(folder), Roster.load(folder / ROSTER_FILE)
        self.me, self._boot = self._keys.id, next_boot(folder, boot_floor(time.time()))
        self.access, self._revisions = _load(AccessTokens, folder), _load(Revisions, folder)
        self._commons = {kind: _load(kind, folder) for service in self._services for kind in service.commons}
        self._secrets, self._storage = _open_data(config, salvage=self._salvage)
        self.core = _new_core(config, self.me, self._boot, self._registry, self._storage, founded=start.founded)
        self.core.table.mesh_id = start.cluster.mesh_id
        self.events = EventStream()
        self.driver = CoreDriver(self.core, self._storage, _pace(config), send=self._send, on_notice=self._on_notice)
        self.driver.load(folder)
        self._data.used_by(self.version, upgraded=False)
        raise_boot(folder, self._boot - 1)  # only now: a start that is refused for a damaged log changes nothing

    def _open_sockets(self, life: AsyncExitStack) -> None:
        """Bind the port for bulk data, and admit only members of the roster to it."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        life.callback(self._context.destroy, linger=0)
        self._gate = ZapHandler(self._context, self.roster)
        self._gate.start()
        life.callback(self._gate.stop)
        self._plane = Plane(
            self._context,
            bind=shifted(str(self.config.mesh.bind), 1),
            keys=self._keys,
            roster=self.roster,
            max_message=BULK_MESSAGE,
            hwm=BULK_HWM * 8,
        )
        life.callback(self._plane.close)

    async def _start_runner(self, life: AsyncExitStack) -> Runner:
        """Start the workers, then the core that gives them jobs, then the delivery of messages to the core."""
        runner = Runner(
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            network=self._rules,
            on_report=self.driver.reported,
            log=log.info,
            policy_of=self.quotas.policy_of,
            workers=self.config.resources.workers,
            worker_memory=self.config.resources.worker_memory,
            programs=programs_of(self.config),
            ask=self.driver.rpc.call_here,
        )
        await runner.start()
        life.push_async_callback(runner.close)
        self.driver.start(runner)
        life.push_async_callback(self.driver.close)
        self._plane.start(self.driver.received)
        return runner

    async def _join_mesh(self, life: AsyncExitStack, start: Start) -> None:
        """Start the membership protocol, which tells the other nodes about this node and its health."""
        self.health = NodeHealth(
            self.config,
            self.version,
            self.url,
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            driver=self.driver,
            data=self._data,
            members=lambda: len(self.roster.entries()),
        )
        self.stop_conditions = StopConditions(self.core, self._data.path)
        self._ring = KeyRing(start.cluster, self._data.path)
        self.membership = Membership(
            self._context,
            Identity.load(
                self._data.path,
                keys=self._keys,
                boot=self._boot,
                ring=self._ring,
                roster=self.roster,
                commons=(self._revisions, self.access, *self._commons.values()),
            ),
            self._membership_settings(),
            on_change=self._member_changed,
            on_conflict=self.stop_conditions.conflict,
        )
        life.push_async_callback(self.membership.stop)
        await self.membership.start()
        self.driver.members(self.membership.snapshot())
        self.seeds = Seeds(self.config.mesh.seeds, rng=random.Random(chance.randbits(64)))
        self._check_surroundings(start)

    def _build_host(self, start: Start, runner: Runner) -> Host:
        """Collect the parts that the services may use."""
        return Host(
            config=self.config,
            settings=MeshSettings(self.me, self._revisions, self.membership),
            version=self.version,
            mesh_id=start.cluster.mesh_id,
            data=self._data.path,
            core=self.core,
            driver=self.driver,
            counts=TaskCounts(self.core, self._storage.batches.archive.counts),
            membership=self.membership,
            roster=self.roster,
            ring=self._ring,
            health=self.health,
            events=self.events,
            locks=Locks(self.core, self.driver),
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            access=self.access,
            commons=self._commons,
            rules=self._rules,
            quotas=self.quotas,
            refused=self._refused,
            notices=self._notices,
            run_in_worker=runner.run_in_worker,
            plugin_counts=runner.metrics,
            memory=runner.memory,
        )

    async def _open(self, life: AsyncExitStack, host: Host, web: Web) -> None:
        """Start answering requests, and start the background tasks."""
        self._background = background = Background()
        life.push_async_callback(background.stop)
        bearers = TokenBearers(host.access)
        token_file = self.config.http.token_file
        self.api_token = ApiToken(host.data, token_file, lambda: host.ring.current, bearers)
        life.callback(tokens.link_token(web.server.address[1], self.api_token.path))
        await self._serve(host, web)
        life.push_async_callback(web.server.stop)  # stopped first: requests in progress need the other parts
        if web.certificate:
            background.run(web.certificate.follow())
        background.run(self.api_token.follow())
        background.run(bearers.follow())
        for service in host.services:
            background.run(service.run())
        background.run(self._watch())

    async def _found_or_join(self, data: DataDirectory) -> Start:
        mesh = self.config.mesh
        given = Given(join=self._join, key_file=mesh.key_file, seeds=mesh.seeds, mdns=mesh.mdns)
        start = await decide(data.path, given, enter=partial(enter, data.path, self.config.node.name))
        if not isinstance(start, Start):
            raise CannotStart(start.message)
        return start

    def _membership_settings(self) -> Settings:
        mesh = self.config.mesh
        advertise = str(mesh.advertise) if mesh.advertise else None
        return Settings(
            bind=str(mesh.bind),
            bulk=advertised(self._plane.bound_address, advertise, 1),
            meta=self.health.meta(),
            config=PROFILES[self.config.gossip.profile](),
            data_dir=self.config.node.data_dir,
            advertise=advertise,
        )

    async def _serve(self, host: Host, web: Web) -> None:
        make_services(self._services, host)
        app = create_app(
            [route for service in host.services for route in service.list_routes()],
            node_id=self.me,
            version=self.version,
            guards=[self.api_token.check, *(guard for service in host.services for guard in service.guards)],
            witnesses=[witness for service in host.services for witness in service.witnesses],
        )
        await web.server.serve(app)

    def _check_surroundings(self, start: Start) -> None:
        mesh, others = self.config.mesh, [each for each in self.roster.entries() if each.id != self.me]
        self.isolation = IsolationCheck(
            boottime(),
            names=[each.name for each in others if not each.revoked],
            asked=(*start.addresses, *mesh.seeds),
            address=self.membership.address,
        )
        self._address = AddressCheck(self.membership.address, bind=mesh.bind.host, advertise=mesh.advertise is not None)

    def _refused(self) -> int:
        return self._gate.refused + self._plane.unlisted + self.membership.refused

    def _notices(self) -> Iterable[str]:
        if "default" not in self.config.roots:
            yield NO_FILES
        self._address.check()
        yield from filter(None, (self.isolation.warning, self._address.warning))

    def _discover(self, start: Start) -> None:
        """Look for other members: at the given addresses, at their last known ones, and on the local network."""
        rng, background = random.Random(chance.randbits(64)), self._background
        places = [each.join for each in self.roster.entries() if each.join and each.id != self.me]
        former = Formerly(places, rng=rng, wanted=lambda: not self.isolation.met)
        background.run(Seeds(start.addresses, rng=rng, exact=True).run(self.membership.propose))
        background.run(self.seeds.run(self.membership.propose))
        background.run(former.run(self.membership.guess))
        if self.config.mesh.mdns:
            me = Found(start.cluster.mesh_id, self.config.node.region, self.membership.join_address)
            mdns = Mdns(self.me, me, known=lambda node: node in self.roster.keys)
            background.run(mdns.run(self.membership.guess))

    # ---- what happens

    def _send(self, to: NodeId, payload: bytes) -> bool:
        entry = self.roster.entry(to)
        return entry is not None and bool(entry.bulk) and self._plane.send(to, entry.bulk, payload)

    def _on_notice(self, notice: Notice) -> None:
        self.events.publish(notice.kind, dict(notice.data))
        if notice.data.get("state") == "failed":
            about = {field: notice.data.get(field) for field in ("name", "task", "run", "error")}
            log.warning("run failed", **about)

    def _member_changed(self, member: Member, before: State | None) -> None:
        self.driver.members(self.membership.snapshot())
        self.events.publish(
            "member",
            {
                "node": member.id,
                "name": member.meta.name,
                "state": str(member.state),
                "before": str(before or ""),
            },
        )
        entry = self.roster.entry(member.id)
        if member.state is State.LEFT and entry is not None and entry.revoked:
            self.core.leases.forget(frozenset([member.id]))
        if member.id != self.me:
            log.info("member", node=member.meta.name, id=member.id, state=str(member.state))
        if member.state in (State.DEAD, State.LEFT) and member.id != self.me:
            self._plane.disconnect(member.id)
        elif before is None or before in (State.DEAD, State.LEFT):
            self.health.tell()

    async def _watch(self) -> None:
        """Gossip this node's health, and stop the node if it must not continue."""
        known, told = self.membership, None
        while True:
            if not self._gate.alive or not known.alive:
                log.critical("a thread that guards this node has died; the node stops")
                os.kill(os.getpid(), signal.SIGTERM)
                return
            if self.stop_conditions.lost(joining=not self.health.compared):
                return
            self.isolation.check(
                boottime(),
                others=len(self.core.ownership.live() - {self.me}),
                why=self.seeds.failures | known.failures,
                welcomed=known.welcomed,
                refusing=known.refusing,
            )
            meta = self.health.check(known.heard)
            if known.beat() or meta != told:
                told = meta
                known.set_meta(meta)
            await asyncio.sleep(CHECK_EVERY)

    # ---- end

    async def stop(self, *, leave: bool = True) -> None:
        """`leave`: first let jobs commit, hand the slots to others, and tell the members. A node leaves only once."""
        leave, self._stopping = leave and not self._stopping, True
        if leave:
            self.core.executor.pause(paused=True)
            self.core.steward.give_away()
            self.driver.flush()
            await self._drained(LEAVE_WITHIN / 2)
            await self.membership.leave(LEAVE_WITHIN / 2)
        await self._life.aclose()

    async def _drained(self, within: float) -> None:
        end = boottime() + within
        while self.core.executor.running and boottime() < end:
            await asyncio.sleep(0.02)


def _open_data(config: Config, *, salvage: bool) -> tuple[Secrets, Storage]:
    """The secrets and the state, encrypted as the configuration says now."""
    data = config.node.data_dir
    keys = DataKeys(data, config.encryption)
    keys.save()
    secrets, storage = (
        Secrets(data / "secrets", cipher=keys.secrets),
        Storage(data, salvage=salvage, cipher=keys.state),
    )
    if config.encryption.key:
        secrets.encrypt_all()
    if keys.stale:
        storage.rewrite()
        keys.rewritten()
    return secrets, storage


def _load(kind: type[C], folder: Path) -> C:
    """Load records that all members share from the data directory. Raises BadRoster."""
    return kind.load(folder / kind.file, time.time())


def _new_core(config: Config, me: NodeId, boot: Boot, registry: Registry, storage: Storage, *, founded: bool) -> Core:
    local = config.gossip.profile == "local"
    return Core(
        me,
        boot,
        CoreConfig(
            region=config.node.region,
            replicas=config.state.replicas,
            concurrency=config.resources.concurrency,
            far_interval=1.0 if local else FAR_INTERVAL,
            ownership=msgspec.structs.replace(
                OwnershipConfig.local() if local else OwnershipConfig(),
                region_takeover=config.state.region_takeover,
            ),
            leases=LeaseConfig.local() if local else LeaseConfig(),
        ),
        rng=random.Random(chance.randbits(64)),
        client_id=lambda: chance.randbits(52),
        sharded=lambda collector: (source := registry.find_source(collector)) is None or source.sharded,
        load_archived=storage.batches.load,
        founded=founded,
    )


def _pace(config: Config) -> Pace:
    retention = config.state.retention
    quick = config.gossip.profile == "local"
    return Pace(quiet=3.0, settled=3.0, retention=retention) if quick else Pace(retention=retention)
