"""Decides whether this node may own slots, accepts new tasks, or must stop, and what it reports about itself.

A node that answers pings but cannot work gives up its slots automatically. Each check collects the current causes of
trouble. A cause counts once it has lasted for `Cause.lasts` seconds. The node is fit again after `CLEAR` seconds
without a cause. A node that cannot use its disk always steps back. A node that is merely slow does so only while most
other nodes are fit: if all are slow, the work stays where it is.
"""

import asyncio
import contextlib
import functools
import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from structlog import get_logger

from collect_node.schema.cluster import NODE_ROLES
from gossip.effects import Conflict
from gossip.identity import Boot
from gossip.member import LIVE, Meta
from gossip.versions import OLDEST, PROTOCOL, strangers
from node.clock import boottime, wall_ms
from node.config.config import Config
from node.core.machine import Core
from node.core.protocol import messages
from node.core.scheduling.eligibility import PROGRAM
from node.execution.programs import executables
from node.execution.roots import MARKER, UNMARKED, FolderRoots, fingerprint, shared_fingerprint
from node.execution.secrets import Secrets
from node.files import FORMAT, DataDirectory
from node.problems import refuse
from node.runtime.driver import CoreDriver
from node.security.keys import BadKey, raise_boot
from node.spec.model import SpecContext
from plugins.registry import Registry
from sharding.slots import region_of
from state.storage.durable import replace_file

CLEAR = 2.0
"""Seconds without a cause until the node takes slots again. A shorter time moves slots back and forth when a fault
comes and goes.
"""


GOSSIP_WITHIN = 6.0
"""Seconds; in the slowest profile a member is probed every five seconds."""
WORK_WITHIN = 12.0
"""Seconds. Members send each other their facts every five seconds. The value exceeds that interval plus
`GOSSIP_WITHIN`, so that a partitioned node is not mistaken for a deaf one.
"""


class Cause(NamedTuple):
    """`lasts`: seconds until it counts. `fatal`: it counts even if the other nodes are unfit too."""

    kind: str
    text: str
    lasts: float
    fatal: bool


class Fitness:
    """`reason`: why the node is not fit, "" while it is."""

    def __init__(self) -> None:
        self.reason = ""
        self._since: dict[str, float] = {}
        self._wrong_at = 0.0

    def check(self, causes: Iterable[Cause], now: float, *, others_fit: bool) -> str:
        found = {cause.kind: cause for cause in causes if cause.fatal or others_fit}
        self._since = {kind: self._since.get(kind, now) for kind in found}
        counting = [cause for cause in found.values() if now - self._since[cause.kind] >= cause.lasts]
        if counting:
            self.reason = max(counting, key=lambda cause: cause.fatal).text
        if found:
            self._wrong_at = now
        elif not others_fit or now - self._wrong_at >= CLEAR:
            self.reason = ""
        return self.reason


def deaf(now: float, *, gossip: float, work: float) -> bool:
    """Whether gossip reaches this node, but no message arrives on its work port, the next one up.

    `gossip`, `work`: when the last message of each kind arrived. If neither arrives, the node is partitioned, which
    gossip detects.
    """
    return now - gossip < GOSSIP_WITHIN and now - work > WORK_WITHIN


class Lateness:
    """The loop's worst delay in the last `WINDOW` seconds, measured by checks that should be `pace` apart."""

    WINDOW = 2.0

    def __init__(self, pace: float) -> None:
        self._pace = pace
        self._last: float | None = None
        self._worst: tuple[float, float] = (0.0, 0.0)

    def check(self, now: float) -> float:
        late = 0.0 if self._last is None else max(0.0, now - self._last - self._pace)
        self._last = now
        at, worst = self._worst
        if late >= worst or now - at > self.WINDOW:
            self._worst = (now, late)
        return self._worst[1]


log = get_logger(__name__)

GIVES_UP = "this node gives up its slots"
CHECK_EVERY = 0.1
"""Seconds between two checks."""
LATE = 1.0
LATE_FOR = 5.0
"""A loop that is over a second late for five seconds should not hold leases that others wait for."""
DEAF_FOR = 5.0
"""Seconds allowed for the first messages from other members to reach a new member."""
BEHIND = 5000
BEHIND_FOR = 3.0
"""A node is behind if it lacks over `BEHIND` envelopes for `BEHIND_FOR` seconds. Full load causes far fewer."""
REASON_BYTES = 100
"""Gossip allows 512 bytes for all facts together."""


READY_AFTER = 5.0
"""Seconds after which a node takes work even if it could not compare its state with every peer."""


class NodeHealth:
    """`url`: the URL of this node's API. `members`: how many nodes the roster names. `compared`: whether this node has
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
        members: Callable[[], int],
    ) -> None:
        self._config, self._version, self._url = config, version, url
        self._registry, self._roots, self._secrets = registry, roots, secrets
        self._core, self._driver, self._data, self._members = driver.core, driver, data, members
        self.root_errors: dict[str, str] = {}
        self.roots = {
            name: (True, self._identify_shared_root(name))
            if config.roots[name].shared
            else (False, fingerprint(folder))
            for name, folder in roots.folders().items()
        }
        registry.versions()  # imports all plugins now; later that would hold up the first answers
        self._began = boottime()
        self.compared = False
        self.loop_lag = 0.0
        """The event loop's worst delay in the last `Lateness.WINDOW` seconds, in seconds."""
        self._fitness, self._lateness = Fitness(), Lateness(CHECK_EVERY)

    # ---- shared roots

    def _identify_shared_root(self, name: str) -> str:
        """Return the fingerprint of a shared root, or "" if the node must drop the root.

        The data directory keeps a copy of the id, from which a damaged marker is repaired.
        """
        folder, copy, previous = self._roots.folders()[name], self._data.path / "roots" / name, ""
        with contextlib.suppress(OSError, ValueError):
            previous = copy.read_text()
        try:
            root_id = shared_fingerprint(folder, previous)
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

    def facts(self) -> messages.NodeFacts:
        """What peers need to know to lease to this node, and to show it."""
        node = self._config.node
        return messages.NodeFacts(
            name=node.name,
            roots=self.roots,
            plugins=self._registry.versions() | {PROGRAM + name: "" for name in executables(self._config)},
            secrets=sorted(self._secrets.names()),
            labels=dict(node.labels),
            http=self._url,
            version=self._version,
            paused=self._core.executor.paused,
            collects="collect" in node.roles,
            region=node.region,
            zone=node.zone,
            holds=sorted({region_of(at) for at, ledger in self._core.replicator.ledgers.items() if ledger.heads}),
            bindings=self._secrets.bindings(),
            root_errors=self.root_errors,
        )

    def spec_context(self) -> SpecContext:
        """What the validation of a spec needs to know about this node and the mesh."""
        live = self._core.ownership.live()
        told = [facts for node, facts in self._core.steward.leasing.facts.items() if node in live]
        present = {secret for facts in told for secret in facts.secrets}
        programs = _programs(frozenset().union(*(facts.plugins for facts in told)))
        members = self._core.ownership.members
        regions, voters_in = self._core.ownership.regions.known, self._core.voters_in
        return SpecContext(
            roots={name: shared for name, (shared, _) in self.roots.items()},
            folders={name: str(folder) for name, folder in self._roots.folders().items()},
            secrets=frozenset(present | set(self._secrets.names())),
            bindings=sorted({binding for facts in told for binding in facts.bindings.items()}),
            nodes=frozenset([*live, *(members[node].meta.name for node in live)]),
            programs=frozenset(programs | executables(self._config).keys()),
            regions=regions,
            voters=voters_in(self._config.node.region),
            voters_in={region: voters_in(region) for region in regions},
        )

    def tell(self) -> None:
        """Tell every live node what this node has."""
        facts = self.facts()
        self._core.receive(self._core.me, facts, boottime(), wall_ms())
        for node in sorted(self._core.ownership.live() - {self._core.me}):
            self._driver.send(node, facts)

    def meta(self) -> Meta:
        """What gossip reports about this node."""
        node = self._config.node
        return Meta(
            name=node.name,
            region=node.region,
            zone=node.zone,
            weight=0.0 if self._core.copies.draining or "store" not in node.roles else node.weight,
            roles=() if node.roles == NODE_ROLES else node.roles,
            version=self._version,
            ready=self.able,
            http=self._url if "api" in node.roles else "",
            reason=self._why_not().encode()[:REASON_BYTES].decode(errors="ignore"),
            protocol=self._core.config.protocol,
            oldest=OLDEST,
        )

    @property
    def able(self) -> bool:
        """Whether this node may own slots: it knows what its peers know, and can write its log."""
        return self.compared and not self._fitness.reason

    @property
    def answers(self) -> bool:
        """Whether this node can be sure that a task it does not know is unknown to the whole mesh."""
        return self.compared or self._members() <= 1

    def _why_not(self) -> str:
        return self._fitness.reason if self.compared else "compares its state with its peers"

    # ---- health checks

    def check(self, gossip: float) -> Meta:
        """Called every `CHECK_EVERY` seconds. `gossip`: when the last gossip message arrived. Returns the facts to
        gossip.
        """
        now = boottime()
        if not self.compared:
            self.compared = self._has_compared(now - self._began)
        if self.compared and self._data.format < FORMAT and self._core.protocol == PROTOCOL:
            with contextlib.suppress(OSError):  # the next check tries again
                self._data.used_by(self._version)
        others = [member for member in self._core.ownership.members.values() if member.id != self._core.me]
        alive = [member for member in others if member.state in LIVE]
        fit = 2 * sum(member.meta.ready for member in alive) > len(alive)
        before = self._fitness.reason
        causes = self._causes(now)
        if alive and deaf(now, gossip=gossip, work=self._driver.heard):
            text = "no member reaches its work port, mesh.bind + 1"
            causes.append(Cause("deaf", text, DEAF_FOR, fatal=False))
        reason = self._fitness.check(causes, now, others_fit=fit)
        if reason and not before:
            log.warning(GIVES_UP, reason=reason)
        elif before and not reason:
            log.info("this node takes slots again")
        return self.meta()

    def _has_compared(self, waited: float) -> bool:
        """Whether this node has compared its state with every live peer, or has waited long enough."""
        others = self._core.ownership.live() - {self._core.me}
        if others:
            return others <= self._core.replicator.synced or waited > READY_AFTER
        return waited > (READY_AFTER if self._members() > 1 else 1.0)

    def _causes(self, now: float) -> list[Cause]:
        """The current causes. Keep their texts stable: each change is gossiped to the whole mesh."""
        causes = []
        if (disk := self._disk()) is not None:
            causes.append(Cause("disk", disk[0], 0.0, fatal=True))
        late = self.loop_lag = self._lateness.check(now)
        if late > LATE:
            lasts = 0.0 if late > LATE_FOR else LATE_FOR
            causes.append(Cause("loop", "its loop is late", lasts, fatal=False))
        behind = self._core.replication_lag.behind(now)
        if behind > BEHIND:
            causes.append(Cause("behind", "is far behind the other replicas", BEHIND_FOR, fatal=False))
        return causes

    def obstacle(self) -> str | None:
        """Why the log cannot grow now."""
        disk = self._disk()
        return None if disk is None else f"{disk[1]} below {self._data.path}"

    def _disk(self) -> tuple[str, str] | None:
        """What is wrong with the disk, or None: a stable text for the mesh, and a text with the figures."""
        stalled = self._driver.storage.stalled
        if stalled is not None:
            reason = str(stalled.strerror or stalled)
            return f"cannot write its log: {reason}", reason
        try:
            free, reserve = self._data.free(), self._data.reserve
        except OSError as error:
            return f"cannot use its data directory: {error.strerror}", str(error.strerror)
        if free < reserve:
            return "its disk is nearly full", f"only {free >> 20} MiB are free"
        return None

    def readiness(self) -> tuple[bool, list[str]]:
        reasons = [] if self.compared else ["this node is comparing its state with its peers"]
        obstacle = self.obstacle() or self._fitness.reason
        if obstacle:
            reasons.append(obstacle)
        return not reasons, reasons

    def check_intake(self) -> None:
        """Raises Refused 507 while the disk has no room."""
        obstacle = self.obstacle()
        if obstacle is not None:
            name = self._config.node.name
            remedy = "free some space, or ask another node"
            raise refuse(507, "disk-full", f"node {name} takes nothing new: {obstacle}; {remedy}", retry_after=5.0)


@functools.lru_cache(maxsize=1)
def _programs(plugins: frozenset[str]) -> frozenset[str]:
    """The program names among the plugins that the nodes offer."""
    return frozenset(name.removeprefix(PROGRAM) for name in plugins if name.startswith(PROGRAM))


class StopConditions:
    """Stops the node if it must not continue. `failure`: the reason."""

    def __init__(self, core: Core, data_dir: Path) -> None:
        self._core, self._data_dir = core, data_dir
        self.failure: str | None = None

    def lost(self, *, joining: bool) -> bool:
        """Whether this node must stop. `joining`: if two nodes have no common protocol, the newcomer stops."""
        if self._core.replicator.boot_reused:
            self._on_boot_reused(self._core.boot)
        elif joining:
            others = sorted(self._core.ownership.live() - {self._core.me})
            apart = strangers(self._core.ownership.members[node].meta for node in others)
            if apart:
                self._fail(f"no common protocol with the mesh: {apart[0]}; first use a version that speaks both")
        return self.failure is not None

    def conflict(self, conflict: Conflict) -> None:
        """Handle a node key that is, or was, used by two processes."""
        if conflict.id == self._core.me and conflict.boot > self._core.boot:
            self._on_boot_reused(conflict.boot)
        else:
            log.error("one node key is used twice; each node needs its own data directory", conflict=repr(conflict))

    def _on_boot_reused(self, used: Boot) -> None:
        """Stop before anything more is written under a boot number that was already used."""
        self._keep_boot(used)
        self._fail(
            f"the mesh knows a later life of this node (boot {used}): its data directory was restored from a "
            "backup while its clock is behind, or another node runs with a copy of it. This node has stopped; "
            "correct the clock, stop the copy, and start it again"
        )

    def _keep_boot(self, used: Boot) -> None:
        """Save the boot number, so that the next start uses a higher one."""
        if self.failure is None:
            try:
                raise_boot(self._data_dir, used)
            except (OSError, BadKey) as error:
                log.error("cannot save the boot; the next start needs a correct clock", error=str(error))

    def _fail(self, why: str) -> None:
        if self.failure is None:
            self.failure = why
            log.critical(why)
            os.kill(os.getpid(), signal.SIGTERM)
