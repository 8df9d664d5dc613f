"""One verdict on the mesh: what is wrong, since when, what it means, and what to do.

A node that has left without handing over its vote still counts for locks, and for tasks that pause during a network
partition. That ends when another node replaces it, or an operator forgets it.

The nodes of a region that is out of reach are not reported one by one; see `regions`.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from collect_node.plurals import format_count
from collect_node.schema.cluster import Concern, DrainProgress, HealthState, MeshHealth
from gossip.identity import NodeId
from gossip.member import Member, MemberState, negotiate_protocol
from node.base.clock import read_boottime, read_wall_ms
from node.base.error_summary import normalize_error
from node.base.logs import get_logger
from node.core.machine import Core
from node.core.quorum.quorum import ALONE_REMEDY
from node.core.task_view import format_timestamp
from node.service import ServiceHost
from node.services.cluster.regions import CHECKS_BEFORE_WARNING, RegionView
from sharding.slots import make_slot
from state.replication.copies import MissingCopies

SUMMARIES = {"good": "all nodes work", "impaired": "tasks run, but {}", "failing": "some tasks cannot continue: {}"}
FORGET_AFTER_MS = 60_000
"""A concern that nobody has looked at for this long counts as new."""
log = get_logger(__name__)


class NodeStatus(msgspec.Struct):
    """One node's part of the cluster view. `tasks`: state -> count. `drain`: None if the node is not draining."""

    short: MissingCopies
    tasks: dict[str, int] = {}
    load: dict[str, float] = {}
    drain: DrainProgress | None = None
    warnings: list[str] = []


class HealthReport:
    """Remembers when each concern began."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._core = host.core
        self._seen: dict[str, tuple[int, int]] = {}

    def assess_health(self, answers: Mapping[NodeId, NodeStatus | None]) -> MeshHealth:
        """Judge the mesh. `answers`: the status of each node that was asked; None if it did not answer."""
        concerns = [*self._gather_warnings(answers), *self.list_shared_concerns(answers)]
        if answers.keys() >= set(self._core.ownership.get_live_nodes()):
            self._forget_ended_concerns(concerns)
        self._set_concern_start_times(concerns)
        return judge_health([*concerns, *self.list_task_concerns(None)])

    def list_task_concerns(self, tenant: str | None) -> list[Concern]:
        return [concern for service in self._host.services for concern in service.list_concerns(tenant)]

    def _forget_ended_concerns(self, current: list[Concern]) -> None:
        ids = {concern.id for concern in current}
        self._seen = {key: seen for key, seen in self._seen.items() if key in ids}

    def _set_concern_start_times(self, concerns: list[Concern]) -> None:
        """Date a death or a departure as gossip does, and any other concern by when it was first seen."""
        members = self._core.ownership.members
        by_concern = {f"{member.state.name.lower()} {node}": member for node, member in members.items()}
        now = read_wall_ms()
        self._seen = {key: seen for key, seen in self._seen.items() if now - seen[1] < FORGET_AFTER_MS}
        for concern in concerns:
            if concern.id in by_concern:
                concern.since = format_state_time(by_concern[concern.id])
            first = self._seen.get(concern.id, (now, now))[0]
            self._seen[concern.id] = first, now
            concern.since = concern.since or format_timestamp(first)

    def list_own_warnings(self) -> list[str]:
        return [warning for service in self._host.services for warning in service.list_warnings()]

    def list_shared_concerns(
        self, answers: Mapping[NodeId, NodeStatus | None], *, for_alerts: bool = False
    ) -> list[Concern]:
        """List the concerns that every node can detect on its own."""
        regions = RegionView(self._core, answers)
        hidden = regions.hidden_nodes | regions.find_returning_nodes()
        if for_alerts:  # one late answer is no reason for an alert
            answers = {node: answer for node, answer in answers.items() if answer}
        return [
            *regions.list_concerns(is_stored=for_alerts),
            *self._check_members(answers, hidden),
            *self._check_mesh(),
            *list_absence_concerns(self._core, hidden),
            *list_vote_concerns(self._core, hidden),
            *list_shortage_concerns(self._core, [answer.short for answer in answers.values() if answer], hidden),
        ]

    def _gather_warnings(self, answers: Mapping[NodeId, NodeStatus | None]) -> Iterator[Concern]:
        """Yield the warnings of the services of all nodes. Equal warnings are listed once."""
        own = self.list_own_warnings()
        members = self._core.ownership.members
        yield from (Concern(id=warning, what=warning) for warning in own)
        seen = set(map(normalize_error, own))
        for node, answer in answers.items():
            if not answer or node not in members:
                continue
            for warning in answer.warnings:
                cause = normalize_error(warning)
                if cause not in seen:
                    seen.add(cause)
                    yield Concern(id=cause, what=f"node {members[node].meta.name}: {warning}")

    def _check_members(
        self, answers: Mapping[NodeId, NodeStatus | None], hidden: Collection[NodeId]
    ) -> Iterator[Concern]:
        """Report each member that is dead, does not answer, is not ready, or is overloaded."""
        for node, member in sorted(self._core.ownership.members.items()):
            if node in hidden:
                continue
            name = member.meta.name
            if member.state is MemberState.DEAD:
                yield Concern(
                    id=f"dead {node}",
                    what=f"node {name} ({node}) is dead",
                    effect="other nodes continue its work",
                    remedy="start it again, or if it is gone for good: "
                    f"`collect cluster drain {format_node_ref(self._core, node)} --forget`",
                )
            elif node not in self._core.ownership.get_live_nodes():
                continue  # it has left; see `list_absence_concerns`
            elif node in answers and answers[node] is None:
                yield Concern(
                    id=f"silent {node}",
                    what=f"node {name} is a member but did not answer",
                    effect="numbers and tasks may be missing here",
                    remedy="look at its log",
                )
            elif not self._core.ownership.is_node_ready(node):
                reason = f": {member.meta.reason}" if member.meta.reason else ""
                yield Concern(id=f"unready {node}", what=f"node {name} is not ready{reason}", effect="it takes no work")
            elif member.meta.overloaded:
                yield Concern(
                    id=f"overloaded {node}",
                    what=f"node {name} is overloaded",
                    effect="it answers late, and accepts new tasks only slowly",
                    remedy="lower resources.concurrency, give it more CPU, or add a node",
                )

    def _check_mesh(self) -> Iterator[Concern]:
        """Report slots without a steward, mixed protocols, and nodes that share a name."""
        stewards = self._core.list_region_stewards(self._core.config.region)
        if None in stewards:
            yield Concern(
                id="stewards",
                what=f"no node schedules {stewards.count(None):,} of {len(stewards):,} slots",
                effect="the tasks in them wait",
                remedy="start the nodes that are missing",
                failing=True,
            )

        live = sorted(self._core.ownership.get_live_nodes())
        metas = [self._core.ownership.members[node].meta for node in live]
        if len({meta.protocol for meta in metas}) > 1:
            listing = ", ".join(f"{meta.name} {meta.version} ({meta.protocol})" for meta in metas)
            yield Concern(
                id="protocols",
                what=f"nodes of several protocols: {listing}",
                effect=f"the mesh speaks {negotiate_protocol(metas)} until all are upgraded",
            )

        names = Counter(meta.name for meta in metas)
        for name in sorted(name for name, count in names.items() if count > 1):
            ids = ", ".join(node for node, meta in zip(live, metas, strict=True) if meta.name == name)
            yield Concern(
                id=f"names {name}",
                what=f"{names[name]} nodes are called {name} ({ids})",
                effect="commands need their ids",
                remedy="node.name tells them apart",
            )


def judge_health(concerns: list[Concern]) -> MeshHealth:
    state: HealthState = "good"
    if concerns:
        state = "failing" if any(concern.failing for concern in concerns) else "impaired"
    number = "one thing needs" if len(concerns) == 1 else f"{len(concerns)} things need"
    return MeshHealth(
        state=state,
        summary=SUMMARIES[state].format(f"{number} your attention"),
        concerns=sorted(concerns, key=lambda concern: not concern.failing),
    )


def format_state_time(member: Member) -> str:
    """Return when a member got its state, to the second."""
    seconds = read_wall_ms() / 1000 - (read_boottime() - member.since)
    return format_timestamp(int(seconds) * 1000)


def format_concern(concern: Concern) -> str:
    return "; ".join(filter(None, (f"{concern.what} (since {concern.since})", concern.effect, concern.remedy)))


def list_absence_concerns(core: Core, hidden: Collection[NodeId] = ()) -> list[Concern]:
    members = core.ownership.members
    return [
        Concern(
            id=f"left {node}",
            what=f"node {f'{members[node].meta.name} ({node})' if node in members else node} has left",
            effect="it still counts for the majorities of locks",
            remedy=f"start it again, or if it is gone for good: "
            f"`collect cluster drain {format_node_ref(core, node)} --forget`",
        )
        for node in core.list_absent_nodes()
        if node not in hidden
    ]


def list_vote_concerns(core: Core, hidden: Collection[NodeId] = ()) -> list[Concern]:
    """Report the nodes that wait for their vote on locks, and for which absent nodes they wait."""
    leases = core.leases
    if leases.waits_alone:
        return [
            Concern(
                id="votes alone",
                what="this node is alone, and waits for other nodes",
                effect="it grants no locks and no shared rates",
                remedy=ALONE_REMEDY,
            )
        ]

    if leases.list_unmet_nodes() and leases.live <= {core.me}:
        return [
            Concern(
                id="votes unmet",
                what="this node has never voted, and cannot reach the other members",
                effect="it grants no locks and no shared rates, and takes over no tasks of other regions",
                remedy="start them, or repair the network",
            )
        ]

    waiting = leases.list_waiting_members()
    absent = sorted(leases.electorates.absent.difference(leases.live, hidden))
    if not (waiting and absent):
        return []

    waiting_names = ", ".join(sorted(_get_node_name(core, node) for node in waiting))
    absent_names = ", ".join(sorted(_get_node_name(core, node) for node in absent))
    subject = f"node {waiting_names} waits" if len(waiting) == 1 else f"nodes {waiting_names} wait"
    if leases.electorates.for_requests:
        effect = "locks still depend on a majority of the earlier nodes"
    else:
        effect = "this node grants no locks and no shared rates"
    commands = ", ".join(f"`collect cluster drain {format_node_ref(core, node)} --forget`" for node in absent)
    return [
        Concern(
            id="votes",
            what=f"{subject} for a vote on locks, which {absent_names} must confirm",
            effect=effect,
            remedy=f"start {absent_names} again, or if gone for good: {commands}",
        )
    ]


def format_node_ref(core: Core, node: NodeId) -> str:
    """Return what to call the node in a command: its name, or its id if others have the same name."""
    members = core.ownership.members
    names = [member.meta.name for member in members.values()]
    return members[node].meta.name if node in members and names.count(members[node].meta.name) == 1 else node


def _omit_hidden_nodes(report: MissingCopies, hidden: Collection[NodeId]) -> MissingCopies:
    """Leave out the copies on these nodes. A slot that lacks several other copies may then count for each of them."""
    dead = {node: count for node, count in report.dead.items() if node not in hidden}
    if len(dead) == len(report.dead):
        return report
    slots = min(report.slots, sum(dead.values()) + sum(report.copying.values()))
    return MissingCopies(slots, dead, report.copying)


def list_shortage_concerns(
    core: Core, reports: Iterable[MissingCopies], hidden: Collection[NodeId] = ()
) -> list[Concern]:
    """Build the concerns about missing copies from the reports of all nodes that answered."""
    slots = 0
    dead = Counter[NodeId]()
    copying = Counter[NodeId]()
    for report in reports:
        short = _omit_hidden_nodes(report, hidden)
        slots += short.slots
        dead.update(short.dead)
        copying.update(short.copying)
    if not slots:
        return []
    copies = core.copies.get_wanted_copies(make_slot(core.config.region, 0))
    what = f"{format_count(slots, 'slot with data has', 'slots with data have')} fewer than {copies} copies"
    details = [_describe_lost_copies(core, node, count) for node, count in sorted(dead.items())]
    for node, count in sorted(copying.items()):
        details.append(f"{count:,} are being copied to node {_get_node_name(core, node)}")
    return [Concern(id="copies", what=what, effect="; ".join(details))]


class CopyWatch:
    """Logs when slots of this node have too few copies, and when they have them again."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._checks = 0

    def check(self) -> None:
        short = _omit_hidden_nodes(self._core.copies.count_missing_copies(), RegionView(self._core).hidden_nodes)
        if short.slots:
            self._checks += 1
            if self._checks == CHECKS_BEFORE_WARNING:
                names = sorted(_get_node_name(self._core, node) for node in short.dead)
                log.warning("slots have fewer copies than they should", slots=short.slots, dead=", ".join(names))
            return
        if self._checks >= CHECKS_BEFORE_WARNING:
            log.info("all slots have their copies again")
        self._checks = 0


class VoteWatch:
    """Logs when nodes wait for their vote on locks for longer than a join takes."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._checks = Counter[str]()

    def check(self) -> None:
        concerns = list_vote_concerns(self._core, RegionView(self._core).hidden_nodes)
        self._checks = Counter({concern.what: self._checks[concern.what] + 1 for concern in concerns})
        for concern in concerns:
            if self._checks[concern.what] == CHECKS_BEFORE_WARNING:
                log.warning(concern.what, effect=concern.effect, remedy=concern.remedy)


def _describe_lost_copies(core: Core, node: NodeId, count: int) -> str:
    """Say how long the mesh waits for the dead node before it makes other copies."""
    name = _get_node_name(core, node)
    left = 0.0
    member = core.ownership.members.get(node)
    if member is not None and member.state is MemberState.DEAD:
        left = max(0.0, member.since + core.config.ownership.replace_after - core.now)
    wait = f"other copies are made in {left / 60:.0f} min"
    command = f"collect cluster drain {format_node_ref(core, node)} --forget"
    return f"{count:,} had a copy on dead node {name}: {wait}, or at once with `{command}`"


def _get_node_name(core: Core, node: NodeId) -> str:
    member = core.ownership.members.get(node)
    return member.meta.name if member is not None else node
