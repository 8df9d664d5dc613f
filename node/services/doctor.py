"""/v1/doctor: finds what is wrong with the hosts of a mesh, and what differs between them.

Each live node examines its host and its connections, and the node that was asked compares them.
"""

import asyncio
import contextlib
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from collect_node._plugin.faults import split_remedy
from collect_node.platform.processes import read_open_file_limits
from collect_node.plurals import format_count
from collect_node.schema.cluster import Concern, Diagnosis
from gossip.identity import NodeId
from gossip.member import MemberState
from node.api.route import get
from node.base.calls import REGION_CONCERN_PREFIX, Call, DiagnoseConnections, ListConcerns, ReadClock, handles
from node.base.clock import read_boottime
from node.base.logs import get_logger
from node.base.problems import Refused
from node.runtime.calls import NoAnswer
from node.runtime.mesh_plugins import map_outside_versions
from node.security.roster import RosterEntry
from node.service import Service, ServiceHost
from node.spec.functions import CODE_OFFER, is_sent_offer
from plugins.catalog.extras import find_missing_modules
from plugins.catalog.versions import format_node_versions

MAX_CLOCK_SKEW = 1.0
"""Seconds. Schedules may have steps of a second."""
MIN_FREE_BYTES = 1 << 30
MIN_OPEN_FILES = 4096
MIN_CERTIFICATE_DAYS = 14
ROOT_REMEDY = "make it a file that the node can read and write; the node then takes the root back by itself"
PROBE_TIMEOUT = 3.0
"""Seconds that a node has to report its time."""
ROOT_RETRY_INTERVAL = 5.0
"""Seconds between attempts to use a dropped root again."""
JOIN_CHECK_INTERVAL = 1.0
MAX_JOIN_TIME = 10.0
"""Seconds from its admission within which a node that can be reached has answered, even on a busy host."""
MAX_HELLO_PAUSE = 90.0
"""Seconds without a hello after which a node has given up or stopped. It repeats its hello every 30 s at least."""

log = get_logger(__name__)


class Examination(msgspec.Struct, kw_only=True):
    """What a node reports about itself.

    `unreached`: name -> address of each member that did not answer it. `skew`: name -> seconds by which that member's
    clock is at least ahead. `certificate_days`: days until expiry. `finds_others`: the node has seeds or uses mDNS.
    `root_errors`: root -> why the node cannot use it. `missing_modules`: extra -> its modules that the node lacks.
    `blocked`: a problem and its remedy for each node that it has admitted, but cannot talk to.
    """

    name: str
    version: str
    unreached: dict[str, str] = {}
    skew: dict[str, float] = {}
    free_bytes: int
    most_files: int
    certificate_days: float | None = None
    finds_others: bool = True
    plugins: frozenset[str] = frozenset()
    secrets: frozenset[str] = frozenset()
    shared_roots: dict[str, str] = {}
    root_errors: dict[str, str] = {}
    missing_modules: dict[str, list[str]] = {}
    blocked: list[str] = []


Examinations = Sequence[Examination]
Findings = Iterator[tuple[str, str]]
"""What is wrong, and the remedy."""


def _check_ports(nodes: Examinations) -> Findings:
    for node in nodes:
        for name, address in node.unreached.items():
            yield f"{node.name} gets no answer from {name}", f"allow TCP to {address} and the next two ports"
        for text in node.blocked:
            yield split_remedy(text, None)


def _check_clocks(nodes: Examinations) -> Findings:
    skews = ((seconds, name, node.name) for node in nodes for name, seconds in node.skew.items())
    skew, ahead, behind = max(skews, default=(0, "", ""))
    if skew > MAX_CLOCK_SKEW:
        yield f"the clock of {ahead} is {skew:,.1f} s ahead of {behind}", "run NTP on all hosts"


def _check_disks(nodes: Examinations) -> Findings:
    for node in nodes:
        if node.free_bytes < MIN_FREE_BYTES:
            remedy = "free some space on the disk of its data directory"
            yield f"{node.name} has only {node.free_bytes >> 20} MiB free", remedy


def _check_open_files(nodes: Examinations) -> Findings:
    for node in nodes:
        if 0 < node.most_files < MIN_OPEN_FILES:
            yield f"{node.name} may open only {node.most_files} files", "raise `ulimit -Hn` or LimitNOFILE to 8192"


def _check_certificates(nodes: Examinations) -> Findings:
    for node in nodes:
        if (days := node.certificate_days) is not None and days < MIN_CERTIFICATE_DAYS:
            when = f"expires in {format_count(days, 'day')}" if days > 0 else "has expired"
            yield f"the certificate of {node.name} {when}", "replace the files http.tls_cert and http.tls_key"


def _check_discovery(nodes: Examinations) -> Findings:
    if len(nodes) > 1 and not any(node.finds_others for node in nodes):
        yield (
            "no node has seeds or mDNS, so the mesh falls apart if all addresses change",
            "set mesh.seeds in node.toml",
        )


def _check_versions(nodes: Examinations) -> Findings:
    if len({node.version for node in nodes}) > 1:
        yield ", ".join(f"{node.name} runs {node.version}" for node in nodes), "upgrade the older nodes"


def _check_same_names(field: str, remedy: str, nodes: Examinations) -> Findings:
    known = {name for node in nodes for name in getattr(node, field)}
    for node in nodes:
        if missing := known - getattr(node, field):
            yield f"{node.name} lacks {', '.join(sorted(missing))}", remedy


def _check_extras(nodes: Examinations) -> Findings:
    installed = {extra for node in nodes for extra, missing in node.missing_modules.items() if not missing}
    for node in nodes:
        if installed and not node.missing_modules:
            yield f"{node.name} does not report its extras", "upgrade it"

        lacking = [extra for extra in sorted(installed) if node.missing_modules.get(extra)]
        if lacking:
            listed = ", ".join(f"{extra} ({', '.join(node.missing_modules[extra])})" for extra in lacking)
            yield (
                f"{node.name} lacks {listed}",
                f"run pip install '.[{','.join(lacking)}]' in its clone of collect-node, then restart the node",
            )


def _check_roots(nodes: Examinations) -> Findings:
    first: dict[str, Examination] = {}
    for node in nodes:
        for root, cause in node.root_errors.items():
            yield f"{node.name} cannot use the root {root}: {cause}", ROOT_REMEDY
        for root, fingerprint in node.shared_roots.items():
            other = first.setdefault(root, node)
            if other.shared_roots[root] != fingerprint:
                yield (
                    f"{node.name} and {other.name} see different folders as the shared root {root}",
                    "mount the share on both, and restart the node",
                )


CHECKS: dict[str, tuple[Callable[[Examinations], Findings], str]] = {
    "ports": (_check_ports, "all live nodes reach each other"),
    "clocks": (_check_clocks, f"they agree within {MAX_CLOCK_SKEW:g} s"),
    "disks": (_check_disks, f"each has {MIN_FREE_BYTES >> 30} GiB free or more"),
    "open files": (_check_open_files, f"each node may open {MIN_OPEN_FILES} or more"),
    "certificates": (_check_certificates, f"none expires within {format_count(MIN_CERTIFICATE_DAYS, 'day')}"),
    "discovery": (_check_discovery, "the mesh has seeds or mDNS, or only one node"),
    "versions": (_check_versions, "all nodes run the same"),
    "plugins": (partial(_check_same_names, "plugins", "install the same packages there"), "all nodes have the same"),
    "extras": (_check_extras, "all nodes have the same"),
    "secrets": (partial(_check_same_names, "secrets", "repeat `collect secrets set`"), "all nodes have the same"),
    "roots": (_check_roots, "shared roots are the same folder on all nodes"),
}
"""Name -> the check, and what to say if it finds nothing."""
CRITICAL_CHECKS = frozenset({"ports", "clocks", "roots"})
"""Findings of these checks harm tasks now. Other findings are warnings."""


def diagnose_nodes(nodes: Examinations) -> Iterator[Diagnosis]:
    for name, (check, good) in CHECKS.items():
        yield from [
            Diagnosis(check=name, state="problem" if name in CRITICAL_CHECKS else "warning", what=what, remedy=remedy)
            for what, remedy in check(nodes)
        ] or [Diagnosis(check=name, state="good", what=good)]


class ExamineNode(Call[Examination], name="examine"):
    """Any node -> all nodes: examine the host and the connections to the other members."""


class NewcomerWatch:
    """Finds nodes that get through to this node's join port, but not to its mesh ports, or it not to theirs.

    Such a node meets no member, so it repeats its hello. One that has merely stopped after its admission does not.
    """

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._first_hello_at: dict[RosterEntry, float] = {}
        """An entry names its boot, so the time begins again when the node restarts."""
        self._answered: set[NodeId] = set()
        self.blocked: list[RosterEntry] = []

    async def run(self) -> None:
        while True:
            await asyncio.sleep(JOIN_CHECK_INTERVAL)
            await asyncio.gather(*(self._probe_node(entry.id) for entry in self._find_last_hellos()))

            hellos = self._find_last_hellos()
            self._first_hello_at = {entry: self._first_hello_at.get(entry, at) for entry, at in hellos.items()}
            blocked = [entry for entry, at in hellos.items() if at - self._first_hello_at[entry] >= MAX_JOIN_TIME]
            for entry in blocked:
                if entry not in self.blocked:
                    log.warning(self.explain_blocked_node(entry))
            self.blocked = blocked

    def _find_last_hellos(self) -> dict[RosterEntry, float]:
        """Return the time of the last hello of each node that still tries to join, and has never answered."""
        hellos = {}
        for node, at in self._host.membership.welcomed_at.items():
            entry = self._host.roster.get_entry(node)
            is_trying = node not in self._answered and read_boottime() - at < MAX_HELLO_PAUSE
            if is_trying and entry is not None and not entry.revoked:
                hellos[entry] = at
        return hellos

    async def _probe_node(self, node: NodeId) -> None:
        """Ask for an answer. Being listed proves nothing: gossip lists a node whose messages pass only one way."""
        member = self._host.core.ownership.members.get(node)
        if member is not None and member.state is MemberState.ALIVE:
            with contextlib.suppress(NoAnswer, Refused):
                await self._host.rpc.call_node(node, ReadClock(), timeout=PROBE_TIMEOUT)
                self._answered.add(node)

    def explain_blocked_node(self, entry: RosterEntry) -> str:
        return (
            f"node {entry.name} was admitted, but does not answer at {entry.gossip}: a firewall probably blocks the "
            f"mesh ports; allow TCP to that address, to {self._host.membership.address}, and to the next two ports of "
            "each, and check that mesh.advertise (else mesh.bind) of both is an address that the other can dial"
        )


class DoctorService(Service):
    tag = "mesh"

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._newcomers = NewcomerWatch(host)

    def list_warnings(self) -> Iterable[str]:
        for root, cause in self.host.health.root_errors.items():
            yield f"the root {root} cannot be used: {cause}; {ROOT_REMEDY}"
        yield from map(self._newcomers.explain_blocked_node, self._newcomers.blocked)

    async def run(self) -> None:
        await asyncio.gather(self._recover_roots(), self._newcomers.run())

    async def _recover_roots(self) -> None:
        while self.host.health.root_errors:
            await asyncio.sleep(ROOT_RETRY_INTERVAL)
            await self.host.health.recover_roots()

    @get("/v1/doctor", role="viewer")
    async def read_doctor(self) -> list[Diagnosis]:
        """Check the ports, clocks, disks and versions of all live nodes. Each finding has a remedy."""
        # An unreachable region is one finding, even while gossip still lists its nodes as alive.
        concerns = await self._fetch_region_concerns()
        members = self.host.core.ownership.members
        live = sorted(self.host.core.ownership.get_live_nodes())
        hidden = [node for node in live if members[node].meta.region in concerns]
        hidden_addresses = {members[node].address for node in hidden}

        results = await asyncio.gather(*(self._fetch_examination(node) for node in live if node not in hidden))
        examined = [result for result in results if isinstance(result, Examination)]
        unexamined = [result for result in results if isinstance(result, Diagnosis)]
        for each in examined:
            each.unreached = {name: at for name, at in each.unreached.items() if at not in hidden_addresses}

        regions = [
            Diagnosis(check="regions", state="problem", what=f"{concern.what}; {concern.effect}", remedy=concern.remedy)
            for concern in concerns.values()
        ]
        hosts = [*regions, *unexamined, *diagnose_nodes(examined), *self._diagnose_plugins(), *self._diagnose_network()]
        return [*hosts, *await self.host.rpc.call_local(DiagnoseConnections())]

    def _diagnose_plugins(self) -> Iterator[Diagnosis]:
        """Yield the versions of each outside plugin. The check "versions" covers the plugins of collect-node."""
        for key, on_nodes in map_outside_versions(self.host.core).items():
            listed = format_node_versions((self.host.node_info[node].name, on_nodes[node]) for node in on_nodes)
            if len(set(on_nodes.values())) == 1:
                yield Diagnosis(check="plugin versions", state="good", what=f"{key} has version {listed}")
            else:
                yield Diagnosis(
                    check="plugin versions",
                    state="warning",
                    what=f"{key} has different versions: {listed}",
                    remedy="install the same version on these nodes, and restart them",
                )

    async def _fetch_region_concerns(self) -> dict[str, Concern]:
        """Return the concern about each unreachable region, by the name of the region."""
        if len(set(self.host.core.map_node_regions().values())) <= 1:
            return {}
        return {
            concern.id.removeprefix(REGION_CONCERN_PREFIX): concern
            for concern in await self.host.rpc.call_local(ListConcerns())
            if concern.id.startswith(REGION_CONCERN_PREFIX)
        }

    def _diagnose_network(self) -> Iterator[Diagnosis]:
        """Yield this node's hints. They are warnings only while it is the only member."""
        is_alone = len(self.host.roster.list_entries()) == 1
        for hint in self.host.hints:
            yield Diagnosis(
                check="network", state="warning" if is_alone else "good", what=hint.what, remedy=hint.remedy
            )

    async def _fetch_examination(self, node: NodeId) -> Examination | Diagnosis:
        name = self.host.core.ownership.members[node].meta.name
        try:
            return await self.host.rpc.call_node(node, ExamineNode(), timeout=2 * PROBE_TIMEOUT)
        except (NoAnswer, Refused, OSError) as error:
            return Diagnosis(
                check="nodes",
                state="warning",
                what=f"{name} was not examined: {error}",
                remedy="look at its log and its version",
            )

    @handles
    async def _examine_node(self, _: ExamineNode) -> Examination:
        host = self.host
        info = self.host.health.build_node_info()

        # A secret that is limited to some nodes is meant to be missing on the others.
        unlimited_secrets = frozenset(name for name in info.secrets if not self._is_limited_secret(name))
        shared_roots = {name: root_id for name, (shared, root_id) in info.roots.items() if shared and root_id}
        examination = Examination(
            name=info.name,
            version=host.version,
            free_bytes=shutil.disk_usage(host.data).free,
            most_files=read_open_file_limits()[0] or 0,
            certificate_days=_count_days_left(host.config.http.tls_cert),
            finds_others=host.config.mesh.mdns or bool(host.config.mesh.seeds),
            # Each node decides for itself whether it accepts code, and then fetches it.
            plugins=frozenset(name for name in info.plugins if not (name.endswith(CODE_OFFER) or is_sent_offer(name))),
            secrets=unlimited_secrets,
            shared_roots=shared_roots,
            root_errors=info.root_errors,
            missing_modules=find_missing_modules(),
            blocked=list(map(self._newcomers.explain_blocked_node, self._newcomers.blocked)),
        )

        peers = host.core.ownership.get_live_nodes() - {host.core.me}
        await asyncio.gather(*(self._probe_peer(node, examination) for node in peers))
        return examination

    def _is_limited_secret(self, name: str) -> bool:
        version = self.host.health.secret_catalog.get(name.encode())
        return bool(version and version.nodes)

    async def _probe_peer(self, node: NodeId, examination: Examination) -> None:
        """Compare clocks. The other node reads its clock first, so a slow answer never looks like a wrong clock."""
        member = self.host.core.ownership.members[node]
        try:
            peer_time = await self.host.rpc.call_node(node, ReadClock(), timeout=PROBE_TIMEOUT)
            examination.skew[member.meta.name] = peer_time - time.time()
        except Refused:  # the node is reachable, but did not report its time
            pass
        except NoAnswer:
            examination.unreached[member.meta.name] = member.address

    @handles
    async def _read_clock(self, _: ReadClock) -> float:
        return time.time()


def _count_days_left(certificate: Path | None) -> float | None:
    if certificate is None:
        return None
    from cryptography import x509

    try:
        end = x509.load_pem_x509_certificate(certificate.read_bytes()).not_valid_after_utc
    except ValueError:  # it is being replaced
        return None
    return (end.timestamp() - time.time()) / 86_400
