"""Decides whether this node may own slots, accepts new tasks, or must stop, and what it reports about itself.

A node that answers pings but cannot work gives up its slots automatically. Each check collects the current causes of
trouble. A cause counts once it has lasted for `HealthIssue.grace` seconds. The node is fit again after `RECOVERY_DELAY`
seconds without a cause. A node that cannot use its disk always steps back.

A node that is merely slow is a different case, because a hand-over is itself work, and the load moves with the slots.
Three rules keep busy nodes from handing the slots to each other for ever:

- Each node announces whether it is busy. A slow node steps back only if most others of its region are ready and not
  busy.
- Each repetition makes it stay away longer, as in route flap damping (RFC 2439).
- If it is slow again after the longest delay, stepping back is no cure. It then keeps its slots until it has recovered.

An overloaded node admits new tasks only slowly: see `SubmitThrottle`.
"""

import asyncio
import bisect
import contextlib
import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.schema.cluster import NODE_ROLES
from collect_node.schema.connections import ConnectionInfo
from gossip.member import LIVE, MemberState, Meta
from gossip.versions import OLDEST_PROTOCOL
from node.base.clock import read_boottime
from node.base.data_directory import FORMAT, FORMAT_PROTOCOL, DataDirectory
from node.base.logs import get_logger
from node.base.problems import build_refusal
from node.config.config import Config
from node.core.protocol import messages
from node.core.scheduling.eligibility import PROGRAM_PREFIX
from node.execution.host.programs import list_programs
from node.execution.host.roots import MARKER, UNMARKED, FolderRoots, fingerprint_folder, fingerprint_shared_folder
from node.execution.host.secrets import Secrets
from node.runtime.colours import OwnColour
from node.runtime.driver import CoreDriver
from node.security.roster import RosterEntry
from node.security.secret_catalog import SecretCatalog
from node.spec.effective import COMPONENTS_SUFFIX
from node.spec.model import SpecContext
from plugins.catalog.registry import Registry
from sharding.slots import get_region
from state.storage.durable import replace_file

RECOVERY_DELAY = 2.0
"""Seconds without a cause until the node takes slots again. With less, an intermittent fault moves slots to and fro."""
FLAP_DELAYS = (RECOVERY_DELAY, 8.0, 32.0)
"""That delay for the first, second and third time that a node steps back in one period of trouble."""
FLAP_WINDOW = 120.0
"""Seconds without an issue that end a period of trouble."""

GOSSIP_SILENCE_LIMIT = 6.0
"""Seconds; in the slowest profile a member is probed every five seconds."""
WORK_SILENCE_LIMIT = 12.0
"""Seconds. Each member sends its `NodeInfo` to a few others every five seconds. The value exceeds that interval plus
`GOSSIP_SILENCE_LIMIT`, so that a partitioned node is not mistaken for a deaf one.
"""


class HealthIssue(NamedTuple):
    """A problem that may make this node unfit.

    `grace`: seconds until it counts. `fatal`: it counts even if the other nodes are unfit too.
    `is_slowness`: it may come from the load, so it counts only if the other nodes are better off.
    """

    kind: str
    text: str
    grace: float
    fatal: bool
    is_slowness: bool = False


class FitnessTracker:
    """Decides from its issues whether this node is fit.

    Attributes:
        reason: Why the node is not fit, "" while it is.
        keeps_slots: Whether the node has had trouble lately, and would not step back for being slow.

    """

    def __init__(self) -> None:
        self.reason = ""
        self.keeps_slots = False
        self._since: dict[str, float] = {}
        self._last_issue_at = 0.0
        self._delay = RECOVERY_DELAY
        self._trouble_ends_at = -math.inf
        self._step_backs = 0
        """In the present period of trouble. Those for a fatal issue do not count."""

    def evaluate_issues(
        self, issues: Sequence[HealthIssue], now: float, *, others_fit: bool, others_better_off: bool
    ) -> str:
        """Update `reason` from the current issues, and return it. See `are_others_fit` and `are_others_better_off`."""
        if now >= self._trouble_ends_at:
            self._step_backs = 0
        if any(not issue.fatal for issue in issues):
            self._trouble_ends_at = now + FLAP_WINDOW
        may_hand_over = others_better_off and self._step_backs < len(FLAP_DELAYS)
        self.keeps_slots = now < self._trouble_ends_at and not may_hand_over

        # A node that has already stepped back stays away while it is slow. Its return would be one more hand-over.
        if self.keeps_slots and not self.reason:
            issues = [issue for issue in issues if not issue.is_slowness]

        by_kind = {issue.kind: issue for issue in issues if issue.fatal or others_fit}
        self._since = {kind: self._since.get(kind, now) for kind in by_kind}
        counting = [issue for issue in by_kind.values() if now - self._since[issue.kind] >= issue.grace]
        if counting:
            worst = max(counting, key=lambda issue: issue.fatal)
            if not self.reason:
                self._choose_delay(worst)
            self.reason = worst.text

        # The node is fit again after a delay without issues, or at once if the others are not fit either.
        if by_kind:
            self._last_issue_at = now
        elif not others_fit or now - self._last_issue_at >= self._delay:
            self.reason = ""
        return self.reason

    def _choose_delay(self, cause: HealthIssue) -> None:
        if cause.fatal:
            self._delay = RECOVERY_DELAY
        else:
            self._delay = FLAP_DELAYS[min(self._step_backs, len(FLAP_DELAYS) - 1)]
            self._step_backs += 1


def are_others_fit(others: Sequence[Meta], region: str) -> bool:
    """Check whether most other live nodes are fit. Slots stay in a region, so only its nodes count, if it has any."""
    compared = [meta for meta in others if meta.region == region] or others
    return 2 * sum(meta.ready for meta in compared) > len(compared)


def are_others_better_off(peers: Sequence[Meta]) -> bool:
    """Check whether most of the nodes that would get this node's slots are ready and not busy."""
    return 2 * sum(meta.ready and not meta.busy for meta in peers) > len(peers)


def is_work_port_silent(now: float, *, gossip: float, work: float) -> bool:
    """Check whether gossip reaches this node, but no message arrives on its work port, the next one up.

    `gossip`, `work`: when the last message of each kind arrived. If neither arrives, the node is partitioned, which
    gossip detects.
    """
    return now - gossip < GOSSIP_SILENCE_LIMIT and now - work > WORK_SILENCE_LIMIT


class LoopLagMeter:
    """Measures the delay of the event loop, by checks that should be `interval` seconds apart.

    Attributes:
        is_busy: Whether the loop has been late so much that this node could not relieve another.
        is_overloaded: Whether the loop has been late for several seconds, and still is.

    """

    WINDOW = 2.0
    MEAN_PERIOD = 10.0
    """Seconds: the time constant of the mean delay."""
    MAX_SAMPLE = 2.0
    """Seconds that one delay adds to the mean at most. A host that was suspended once is not overloaded."""

    def __init__(self, interval: float) -> None:
        self.is_busy = False
        self.is_overloaded = False
        self._interval = interval
        self._last: float | None = None
        self._worst: tuple[float, float] = (0.0, 0.0)
        self._mean = 0.0
        self._last_late_at = -math.inf

    def measure_lag(self, now: float) -> float:
        """Record a check, and return the worst delay of the last `WINDOW` seconds."""
        late = 0.0 if self._last is None else max(0.0, now - self._last - self._interval)
        self._last = now
        self._judge_load(late, now)

        measured_at, worst = self._worst
        if late >= worst or now - measured_at > self.WINDOW:
            self._worst = (now, late)
        return self._worst[1]

    def _judge_load(self, late: float, now: float) -> None:
        """Update both verdicts. Each ends later than it begins, because every change is gossiped to the whole mesh."""
        sample = min(late, self.MAX_SAMPLE)
        weight = 1 - math.exp(-(sample + self._interval) / self.MEAN_PERIOD)
        self._mean += weight * (sample - self._mean)
        if late > MAX_LOOP_LAG:
            self._last_late_at = now

        self.is_busy = self._mean > (BUSY_LAG / 2 if self.is_busy else BUSY_LAG)
        is_still_late = now - self._last_late_at < LOOP_LAG_GRACE
        self.is_overloaded = is_still_late and (self.is_overloaded or self._mean > OVERLOAD_LAG)


class SubmitThrottle:
    """Back-pressure: during an overload this node admits `RATE` new tasks a second, and refuses the other submits.

    A request is admitted or refused as a whole, before anything is stored. A large one is paid for afterwards, by the
    requests that follow it. `cause`: what is overloaded; "" while all submits are admitted.
    """

    RATE = 20.0
    RETRY_AFTER = 3.0
    """Seconds. The allowance of this time may be used at once."""
    MAX_DEBT = 30.0
    """Seconds for which one large request holds back the next at most."""

    def __init__(self) -> None:
        self.cause = ""
        self._paid_at = -math.inf

    def admit_submit(self) -> None:
        """Admit a request, and charge for one task. Raises Refused 429."""
        if self.cause and read_boottime() < self._paid_at:
            detail = f"{self.cause}, so new tasks are accepted only slowly; send the request again in a few seconds"
            raise build_refusal(429, "overloaded", detail, retry_after=self.RETRY_AFTER)
        self.charge_tasks(1)

    def charge_tasks(self, count: int) -> None:
        """Charge for further tasks of a request that was admitted."""
        if self.cause:
            now = read_boottime()
            paid_at = max(self._paid_at, now - self.RETRY_AFTER) + count / self.RATE
            self._paid_at = min(paid_at, now + self.MAX_DEBT)


log = get_logger(__name__)

GIVES_UP_SLOTS_MESSAGE = "this node gives up its slots"
CHECK_INTERVAL = 0.1
"""Seconds between two checks."""
MAX_LOOP_LAG = 1.0
LOOP_LAG_GRACE = 5.0
"""A loop that is over a second late for five seconds should not hold leases that others wait for."""
BUSY_LAG = 0.25
OVERLOAD_LAG = 0.5
"""Seconds of mean delay from which a node is busy, and overloaded. A node is busy well before it would step back, so
slots move only to nodes that are clearly better off.
"""
SILENT_PORT_GRACE = 5.0
"""Seconds allowed for the first messages from other members to reach a new member."""
MAX_REPLICATION_LAG = 5000
REPLICATION_LAG_GRACE = 3.0
"""Seconds for which a node may lack over `MAX_REPLICATION_LAG` envelopes. Full load causes far fewer."""
MAX_REASON_BYTES = 100
"""Gossip allows 512 bytes for all that a node says about itself."""


INITIAL_SYNC_TIMEOUT = 5.0
"""Seconds after which a node takes work even if it could not compare its state with every peer."""
MAX_CATCH_UP_TIME = 60.0
"""The same for `Meta.behind`. A peer that writes all the time may never be quite equal."""


class NodeHealth:
    """The health of this node, and the `NodeInfo` that it reports.

    `url`: the URL of this node's API. `members`: lists the entries of the roster. `synced`: whether this node has
    compared its state with its peers since it started. `roots`: name -> (shared, fingerprint) of this node's folders.
    `root_errors`: name -> why the node cannot use this root. The fingerprint of such a root is empty.
    """

    def __init__(
        self,
        config: Config,
        version: str,
        url: str,
        *,
        registry: Registry,
        roots: FolderRoots,
        secrets: Secrets,
        driver: CoreDriver,
        data: DataDirectory,
        members: Callable[[], Sequence[RosterEntry]],
    ) -> None:
        self._config = config
        self._version = version
        self._url = url
        self._registry = registry
        self._roots = roots
        self._secrets = secrets
        self._core = driver.core
        self._driver = driver
        self._data = data
        self._members = members
        self.secret_catalog = SecretCatalog()
        """The service `secrets` replaces it with the catalog that the members share."""
        self.programs = list_programs(config)
        self.outdated_programs: frozenset[str] = frozenset()
        """The connectors of which this node does not have the versions that the mesh has pinned."""
        self.root_errors: dict[str, str] = {}
        self.roots = {
            name: (True, self._identify_shared_root(name))
            if config.roots[name].shared
            else (False, fingerprint_folder(folder))
            for name, folder in roots.folders.items()
        }
        registry.list_versions()  # imports all plugins now; later that would hold up the first answers
        self._began = read_boottime()
        self.synced = False
        self.synced_at = math.inf
        """When `synced` became true, by `read_boottime`. By then this node has met the members that were running."""
        self._is_behind = True
        self.outdated_nodes: list[str] = []
        """Names of the members that run the previous version, or may return with it."""
        self.loop_lag = 0.0
        """The event loop's worst delay in the last `LoopLagMeter.WINDOW` seconds, in seconds."""
        self.keeps_slots = False
        """Whether giving up the slots would be no cure for a slow loop, so that only a long hang is a reason for it."""
        self.throttle = SubmitThrottle()
        self._colour = OwnColour(self._core.me, data.path, is_new_node=data.is_new)
        self._fitness = FitnessTracker()
        self._lag_meter = LoopLagMeter(CHECK_INTERVAL)

    # ---- shared roots

    def _identify_shared_root(self, name: str) -> str:
        """Return the fingerprint of a shared root, or "" if the node must drop the root.

        The data directory keeps a copy of the id, from which a damaged marker is repaired.
        """
        folder = self._roots.folders[name]
        copy = self._data.path / "roots" / name
        previous = ""
        with contextlib.suppress(OSError, ValueError):
            previous = copy.read_text()
        try:
            root_id = fingerprint_shared_folder(folder, previous)
        except OSError as error:
            cause = f"its marker file {MARKER} cannot be read or repaired: {error.strerror}"
            if self.root_errors.get(name) != cause:
                log.error("this node cannot use a root", root=name, folder=str(folder), cause=cause)
            self.root_errors = self.root_errors | {name: cause}
            return ""
        if previous and root_id != previous:
            log.warning("a shared root has a new id; check that the share is mounted", root=name, folder=str(folder))
        if root_id not in (previous, UNMARKED):
            with contextlib.suppress(OSError):  # a full disk must not stop the node; the next start tries again
                replace_file(copy, root_id.encode())
        return root_id

    async def recover_roots(self) -> None:
        """Try the dropped roots again. This happens in a thread, because a network share may hang."""
        for name in list(self.root_errors):
            if root_id := await asyncio.to_thread(self._identify_shared_root, name):
                self.roots = self.roots | {name: (True, root_id)}
                self.root_errors = {other: cause for other, cause in self.root_errors.items() if other != name}
                log.info("this node can use a root again", root=name)

    # ---- what it reports

    def list_programs(self) -> frozenset[str]:
        """List the programs that this node offers to tasks."""
        offers = self.programs.list_offers()
        return frozenset(name for name in offers if name.removesuffix(COMPONENTS_SUFFIX) not in self.outdated_programs)

    def build_node_info(self) -> messages.NodeInfo:
        """Return what peers need to know to lease to this node, and to show it."""
        node = self._config.node
        return messages.NodeInfo(
            name=node.name,
            roots=self.roots,
            plugins=self._registry.list_versions() | {PROGRAM_PREFIX + name: "" for name in self.list_programs()},
            secrets=sorted(self._secrets.list_names()),
            labels=dict(node.labels),
            http=self._url,
            version=self._version,
            paused=self._core.executor.paused,
            collects="collect" in node.roles,
            region=node.region,
            zone=node.zone,
            holds=sorted({get_region(slot) for slot, ledger in self._core.replicator.ledgers.items() if ledger.heads}),
            bindings=self._secrets.list_host_bindings(),
            root_errors=self.root_errors,
            outside_options=self._registry.list_outside_options(),
            outside_outlines=self._registry.outline_outside_plugins(),
        )

    def find_peer_roots(self) -> dict[str, tuple[bool, str]]:
        """Return the roots that this node lacks, if all other nodes that have them see the same folder."""
        views: dict[str, set[tuple[bool, str]]] = {}
        for info in self._core.scheduler.node_info.values():
            for name in info.roots.keys() - self.roots.keys():
                views.setdefault(name, set()).add(info.roots[name])
        return {name: view for name, (view, *others) in views.items() if view[1] and not others}

    def build_spec_context(self) -> SpecContext:
        """Return what the validation of a spec needs to know about this node and the mesh."""
        live = self._core.ownership.get_live_nodes()
        live_info = [info for node, info in self._core.scheduler.node_info.items() if node in live]
        members = self._core.ownership.members
        names = [members[node].meta.name for node in live]

        roots = {name: shared for name, (shared, _) in (self.find_peer_roots() | self.roots).items()}
        present = {secret for info in live_info for secret in info.secrets} | self._secrets.list_names()
        secrets = frozenset(name for name in present if "@" not in name)  # the others are connections
        bindings = {binding for info in live_info for binding in info.bindings.items()}
        offers = frozenset[str]().union(*(info.plugins for info in live_info))
        regions = self._core.ownership.regions.known
        voters_in = self._core.count_voters

        return SpecContext(
            roots=roots,
            folders={name: str(folder) for name, folder in self._roots.folders.items()},
            secrets=secrets,
            connections=self.list_connections(),
            bindings=sorted(bindings),
            nodes=frozenset([*live, *names]),
            programs=_extract_program_names(offers) | self.list_programs(),
            plugins=offers,
            regions=regions,
            outdated_nodes=self.outdated_nodes,
            voters=voters_in(self._config.node.region),
            voters_in={region: voters_in(region) for region in regions},
        )

    def find_connection(self, key: str) -> ConnectionInfo | None:
        """Look up one entry of `list_connections`."""
        return self._secrets.list_connections().get(key) or self.secret_catalog.find_connection(key)

    def list_connections(self) -> dict[str, ConnectionInfo]:
        """Return the connections of the mesh, and those in this node's environment, by their keys."""
        return self.secret_catalog.list_connections() | self._secrets.list_connections()

    def broadcast_node_info(self) -> None:
        """Send what this node offers to the live nodes that do not know it yet."""
        self._broadcast(self.build_node_info())

    def broadcast_secret(self, name: str, *, is_stored: bool) -> None:
        """Tell the live nodes that a secret was stored or deleted here, without reading the files of all others."""
        info = self._core.scheduler.node_info.get(self._core.me) or self.build_node_info()
        names = [other for other in info.secrets if other != name]
        bindings = dict(info.bindings)
        bindings.pop(name, None)
        if is_stored:
            bisect.insort(names, name)
            if (hosts := self._secrets.read_hosts(name)) is not None:
                bindings[name] = hosts
        self._broadcast(replace(info, secrets=names, bindings=bindings))

    def _broadcast(self, info: messages.NodeInfo) -> None:
        for node in self._core.update_own_info(info):
            self._driver.send(node, info)

    def build_gossip_meta(self) -> Meta:
        """Return what gossip reports about this node."""
        node = self._config.node
        reason = self._fitness.reason if self.synced else "compares its state with its peers"
        # While its jobs finish, the node must stay ready, or others would take its slots and run these tasks again.
        if self._core.copies.stopping and not self._core.executor.is_finishing:
            reason = "it is stopping"
        takes_slots = "store" in node.roles and not self._core.copies.draining

        return Meta(
            name=node.name,
            region=node.region,
            zone=node.zone,
            weight=node.weight if takes_slots else 0.0,
            roles=() if node.roles == NODE_ROLES else node.roles,
            version=self._version,
            ready=not reason,
            http=self._url if "api" in node.roles else "",
            reason=reason.encode()[:MAX_REASON_BYTES].decode(errors="ignore"),
            protocol=self._core.config.protocol,
            oldest=FORMAT_PROTOCOL if self._data.format >= FORMAT else OLDEST_PROTOCOL,
            stopping=self._core.copies.stopping,
            busy=self._lag_meter.is_busy,
            overloaded=self._lag_meter.is_overloaded,
            behind=self._is_behind,
            colour=self._colour.claim,
        )

    @property
    def is_authoritative(self) -> bool:
        """Whether this node can be sure that a task it does not know is unknown to the whole mesh."""
        return self.synced or len(self._members()) <= 1

    def measure_staleness(self) -> float | None:
        """Return the seconds for which changes on other nodes may be missing here. None if that is unknown."""
        return self._core.measure_staleness(read_boottime()) if self.is_authoritative else None

    # ---- health checks

    def run_checks(self, gossip: float) -> Meta:
        """Run the health checks and return the metadata to gossip. Called every `CHECK_INTERVAL` seconds. `gossip`:
        when the last gossip message arrived.
        """
        now = read_boottime()
        if not self.synced:
            self.synced = self._has_synced_with_peers(now - self._began)
            if self.synced:
                self.synced_at = now
        if self.synced:
            self._colour.update_claim(self._core.ownership.members)
        if self._is_behind:
            self._is_behind = not self._has_caught_up(now - self._began)
        self._track_upgrade(now)

        others = [member for member in self._core.ownership.members.values() if member.id != self._core.me]
        alive = [member for member in others if member.state in LIVE]
        metas = [member.meta for member in alive]
        region = self._config.node.region
        peers = [meta for meta in metas if meta.region == region]
        before = self._fitness.reason
        issues = self._collect_issues(now)
        if not peers:  # no other node could take its slots
            issues = [issue for issue in issues if issue.fatal]
        if alive and is_work_port_silent(now, gossip=gossip, work=self._driver.last_heard_at):
            text = "no member reaches its work port, mesh.bind + 1"
            issues.append(HealthIssue("deaf", text, SILENT_PORT_GRACE, fatal=False))

        # Nodes without slots say nothing about the load on those that have some.
        stores = [meta for meta in peers if meta.weight]
        reason = self._fitness.evaluate_issues(
            issues, now, others_fit=are_others_fit(metas, region), others_better_off=are_others_better_off(stores)
        )
        self.keeps_slots = self._fitness.keeps_slots or not peers
        if reason and not before:
            log.warning(GIVES_UP_SLOTS_MESSAGE, reason=reason)
        elif before and not reason:
            log.info("this node takes slots again")

        own = self.build_gossip_meta()
        self._update_throttle(own, stores)
        return own

    def _update_throttle(self, own: Meta, other_stores: list[Meta]) -> None:
        """Throttle submits if this node is overloaded, or most nodes of its region that would store the tasks are."""
        stores = [*other_stores, own] if own.weight else other_stores
        cause = ""
        if own.overloaded:
            cause = f"node {own.name} is overloaded"
        elif 2 * sum(meta.overloaded for meta in stores) > len(stores):
            cause = "most nodes are overloaded"

        if cause and not self.throttle.cause:
            log.warning("this node accepts new tasks only slowly", reason=cause)
        elif self.throttle.cause and not cause:
            log.info("this node accepts new tasks at full speed again")
        self.throttle.cause = cause

    def prepare_for_tasks(self) -> None:
        """Call this before tasks are stored. The first tasks of a new node would start before its next health check."""
        if self._data.format < FORMAT:
            self._track_upgrade(read_boottime(), gets_tasks=True)

    def _track_upgrade(self, now: float, *, gets_tasks: bool = False) -> None:
        """Hold back new features while a member is outdated. Then raise the format, which keeps such nodes out."""
        self.outdated_nodes = self._list_outdated_nodes(now)
        if self._data.format < FORMAT and not self.outdated_nodes and self._knows_own_mesh(gets_tasks=gets_tasks):
            with contextlib.suppress(OSError):  # the next check tries again
                self._data.record_version(self._version)

    def _knows_own_mesh(self, *, gets_tasks: bool) -> bool:
        """Check whether this node has met its peers, or works alone. An unused node may yet find an older mesh."""
        if len(self._core.ownership.members) > 1:
            return self.synced
        if gets_tasks:
            return self.is_authoritative
        return self.synced and any(ledger.submissions for ledger in self._core.replicator.ledgers.values())

    def _list_outdated_nodes(self, now: float) -> list[str]:
        """Name the members with an older protocol. A stopped one counts for a while, so that it can be restarted."""
        members = self._core.ownership.members
        older = [member for member in members.values() if member.meta.protocol < FORMAT_PROTOCOL]
        # Once any node has upgraded its data format, a stopped older member cannot come back, so only running ones
        # count.
        if self._data.format >= FORMAT or any(member.meta.oldest >= FORMAT_PROTOCOL for member in members.values()):
            return [member.meta.name for member in older if member.state in LIVE and member.meta.ready]
        cutoff = now - self._core.config.ownership.replace_after
        names = [member.meta.name for member in older if member.state is not MemberState.LEFT or member.since > cutoff]
        if self._began > cutoff and not self._data.is_new:  # the restart has made it forget the stopped members
            names += [entry.name for entry in self._members() if not entry.revoked and entry.id not in members]
        elif not self._data.is_new and (cut_off := self._core.list_unlisted_remote_nodes()):
            # Unlike a stopped node, a region behind a partition goes on working, however long that lasts.
            names += [entry.name for entry in self._members() if not entry.revoked and entry.id in cut_off]
        return names

    def _has_synced_with_peers(self, waited: float) -> bool:
        """Check whether this node has compared its state with every live peer, or has waited long enough."""
        others = self._core.ownership.get_live_nodes() - {self._core.me}
        if others:
            return others <= self._core.replicator.synced or waited > INITIAL_SYNC_TIMEOUT
        return waited > (INITIAL_SYNC_TIMEOUT if len(self._members()) > 1 else 1.0)

    def _has_caught_up(self, waited: float) -> bool:
        """Check whether this node can ask for locks, and has received the slots of every live peer."""
        if not (self.synced and self._core.leases.electorates.for_requests):
            return False
        others = self._core.ownership.get_live_nodes() - {self._core.me}
        return others <= self._core.replicator.synced or waited > MAX_CATCH_UP_TIME

    def _collect_issues(self, now: float) -> list[HealthIssue]:
        """Return the current issues. Keep their texts stable: each change is gossiped to the whole mesh."""
        issues = []
        if (disk := self._check_disk()) is not None:
            issues.append(HealthIssue("disk", disk[0], 0.0, fatal=True))
        late = self.loop_lag = self._lag_meter.measure_lag(now)
        if late > MAX_LOOP_LAG:
            grace = 0.0 if late > LOOP_LAG_GRACE else LOOP_LAG_GRACE
            issues.append(HealthIssue("loop", "its loop is late", grace, fatal=False, is_slowness=True))
        if self._core.replication_lag.count_missing_envelopes(now) > MAX_REPLICATION_LAG:
            text = "is far behind the other replicas"
            issues.append(HealthIssue("behind", text, REPLICATION_LAG_GRACE, fatal=False, is_slowness=True))
        return issues

    def explain_disk_problem(self) -> str | None:
        """Return why the log cannot grow now."""
        disk = self._check_disk()
        return None if disk is None else f"{disk[1]} below {self._data.path}"

    def measure_disk_room(self) -> int:
        """Return the bytes that can be written before the node takes nothing new. Raises OSError."""
        return max(0, self._data.measure_free_bytes() - self._data.reserve)

    def _check_disk(self) -> tuple[str, str] | None:
        """Return what is wrong with the disk, or None: a stable text for the mesh, and a text with the figures."""
        if (stalled := self._driver.storage.stalled) is not None:
            reason = str(stalled.strerror or stalled)
            return f"cannot write its log: {reason}", reason
        try:
            free = self._data.measure_free_bytes()
            reserve = self._data.reserve
        except OSError as error:
            return f"cannot use its data directory: {error.strerror}", str(error.strerror)
        if free < reserve:
            return "its disk is nearly full", f"only {free >> 20} MiB are free"
        return None

    def check_readiness(self) -> tuple[bool, list[str]]:
        reasons = [] if self.synced else ["this node is comparing its state with its peers"]
        if obstacle := self.explain_disk_problem() or self._fitness.reason:
            reasons.append(obstacle)
        if self._core.copies.stopping:
            reasons.append("this node is stopping")
        return not reasons, reasons

    def require_disk_room(self) -> None:
        """Raise Refused 507 while the disk has no room."""
        if (obstacle := self.explain_disk_problem()) is not None:
            raise build_refusal(
                507,
                "disk-full",
                f"node {self._config.node.name} takes nothing new: {obstacle}; free some space, or ask another node",
                retry_after=5.0,
            )


@functools.lru_cache(maxsize=1)
def _extract_program_names(plugins: frozenset[str]) -> frozenset[str]:
    """Return the program names among the plugins that the nodes offer."""
    return frozenset(name.removeprefix(PROGRAM_PREFIX) for name in plugins if name.startswith(PROGRAM_PREFIX))
