"""Which nodes can run a task, why the others cannot, and how the nodes learn what each of them offers."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from collect_node.schema.spec import PlacementSpec, TaskSpec
from gossip.identity import NodeId
from gossip.member import LIVE, Member, PeerRotation
from node.core.protocol.messages import NodeInfo, NodeInfoReceived
from node.spec.functions import CODE_OFFER, DIGEST_MARK, is_sent_offer
from node.spec.outside_plugins import PluginReference, list_unknown_options

PROGRAM_PREFIX = "program:"
"""The prefix under which a node offers each program of `[exec]` among its plugins."""
_ANYWHERE = PlacementSpec()
NO_FOLDER = "?"
"""A root fingerprint that matches no folder of any node."""
INFO_REPEATS_PER_TURN = 8
"""The number of peers that get this node's `NodeInfo` again each time it is sent, although they have confirmed it."""


class TaskRequirements(msgspec.Struct, frozen=True, kw_only=True):
    """What a node must have to run a task.

    Attributes:
        plugins: The plugins, each as "kind:name".
        references: The tables that hold the options of the plugins. A node's versions must have all these options.
        versions: Maps "kind:name" of an outside plugin to the version that it must have; see `eligible_nodes`.
        roots: Maps the name of each root to the fingerprint that its folder must have.
        origin: The node that has the task's local files (`Home`). Its folders are accepted whatever their fingerprints.
        spec: The task's spec, from which `sides` derives the separate needs of the source and the sinks.
        has_placed_sides: Whether the source or a sink has a placement of its own, which `placement` leaves out.
        steps: The programs and secrets of the task's `[[steps]]`. Set only for a job that runs them.

    """

    plugins: frozenset[str] = frozenset()
    references: Sequence[PluginReference] = ()
    versions: Mapping[str, str] = {}
    secrets: frozenset[str] = frozenset()
    roots: Mapping[str, str] = {}
    origin: str = ""
    placement: PlacementSpec | None = None
    spec: TaskSpec | None = None
    has_placed_sides: bool = False
    steps: "TaskRequirements | None" = None


def explain_ineligible_node(
    node: NodeId, info: NodeInfo, needs: TaskRequirements, region: str = "", *, drained: bool = False
) -> list[str]:
    """Return human-readable reasons why a node cannot run a task. The list is empty if it can.

    Args:
        region: The steward's region. The task stays there unless it names a region or nodes, or unless the node with
            its local files is elsewhere, as after that node was given another region.
        drained: Whether the node is paused because it is drained.

    """
    reasons = []
    if not info.collects:
        reasons.append("does not have the role collect")
    if info.paused:
        remedy = f"`collect cluster drain {node} --cancel` undoes that"
        reasons.append(f"is drained ({remedy})" if drained else "is paused")

    if missing := needs.plugins.difference(info.plugins):
        reasons += [_explain_missing_plugin(name, info) for name in sorted(missing)]
    if info.outside_options or needs.versions:
        reasons += _explain_unfit_versions(info, needs)
    if needs.secrets:
        reasons += [
            # A connection is stored as a secret with the name NAME@TENANT.
            f"has no connection {name.partition('@')[0]}" if "@" in name else f"has no secret {name}"
            for name in sorted(needs.secrets.difference(info.secrets))
        ]

    mismatches = []
    if needs.placement is not None and needs.placement != _ANYWHERE:
        mismatches = explain_placement_mismatch(node, info, needs.placement)
    if needs.roots:
        reasons += explain_missing_roots(node, info, needs, is_excluded=bool(mismatches))

    is_placed = needs.placement is not None and (needs.placement.region or needs.placement.nodes)
    is_abroad = region and info.region not in ("", region)
    if is_abroad and not is_placed and not _has_local_files(node, info, needs):
        reasons.append(f"is in region {info.region}; the task stays in region {region}")
    return reasons + mismatches


def _has_local_files(node: NodeId, info: NodeInfo, needs: TaskRequirements) -> bool:
    """Check whether this is the node on which the task uses a folder that is not shared with other nodes."""
    if node != needs.origin:
        return False
    shared_roots = {name for name, (is_shared, _) in info.roots.items() if is_shared}
    return not shared_roots.issuperset(needs.roots)


def _explain_missing_plugin(name: str, info: NodeInfo) -> str:
    offer, is_function, _ = name.rpartition(DIGEST_MARK)
    if not is_function:
        return f"has no {name.replace(':', ' ')}"
    function = offer.removeprefix(PROGRAM_PREFIX)
    if is_sent_offer(name):
        if PROGRAM_PREFIX + CODE_OFFER not in info.plugins:
            return f"does not accept the code of {function} (start it with --accept-code)"
        return f"lacks the code of {function} (an admin sends it with `collect task apply FILE`)"
    if any(other.startswith(offer + DIGEST_MARK) and not is_sent_offer(other) for other in info.plugins):
        return f"has other code for {function} (restore the file, or adopt it with `collect task apply FILE`)"
    return f"does not allow the function {function}, or cannot read its file"


def _explain_unfit_versions(info: NodeInfo, needs: TaskRequirements) -> Iterator[str]:
    """Yield a reason for each outside plugin of which the node has a version that the task cannot use."""
    for key in sorted(needs.plugins.intersection(info.plugins)):
        version = info.plugins[key]
        description = f"has version {version} of the {key.replace(':', ' ')}"

        unknown = set[str]()
        if (known := info.outside_options.get(key)) is not None:
            for reference in needs.references:
                if reference.key == key:
                    unknown.update(list_unknown_options(reference, known))

        if unknown:
            yield f"{description}, which has no option {' or '.join(sorted(unknown))}"
        elif needs.versions.get(key, version) != version:
            yield f"{description}, but the run uses {needs.versions[key]}"


def explain_missing_roots(
    node: NodeId, info: NodeInfo, needs: TaskRequirements, *, is_excluded: bool = False
) -> list[str]:
    """Return why a node cannot reach the task's folders. `is_excluded` says that the placement already rules it out."""
    reasons = []
    for name, wanted in sorted(needs.roots.items()):
        shared, fingerprint = info.roots.get(name, (False, ""))
        if not fingerprint:
            cause = info.root_errors.get(name)
            reasons.append(f"has no root {name}" + (f" ({cause})" if cause else ""))
        elif is_excluded and wanted in ("", NO_FOLDER):
            continue  # the task has no folder yet, so none can differ from it
        elif fingerprint != wanted and node != needs.origin:
            remedy = "mount the share there" if shared else "set shared = true if it is the same folder on all nodes"
            reasons.append(f"has a different folder as root {name} ({remedy})")
    return reasons


def explain_placement_mismatch(node: NodeId, info: NodeInfo, placement: PlacementSpec) -> list[str]:
    reasons = []
    if placement.region and info.region != placement.region:
        reasons.append(f"is in region {info.region}")
    if placement.zone and info.zone != placement.zone:
        reasons.append(f"is in zone {info.zone or '(none)'}")
    if placement.nodes and node not in placement.nodes and info.name not in placement.nodes:
        reasons.append("is not among placement.nodes")
    reasons.extend(
        f"has label {key}={info.labels.get(key, '(none)')}"
        for key, value in sorted(placement.labels.items())
        if info.labels.get(key) != value
    )
    return reasons


def find_secret_names(values: list[Any]) -> frozenset[str]:
    """Return the name of each `{"secret": NAME}` in these values, at any depth."""
    names = set()
    pending = list(values)
    for value in pending:
        if type(value) is list:
            pending += value
        elif type(value) is dict:
            if "secret" in value and len(value) == 1 and isinstance(value["secret"], str):
                names.add(value["secret"])
            pending += value.values()
    return frozenset(names)


class NodeInfoTable(dict[NodeId, NodeInfo]):
    """What each node has last said that it offers. Change it only with `table[node] = info`.

    Attributes:
        outside_plugins: The plugins, as "kind:name", of which any node has said that they are not part of collect-node.

    """

    def __init__(self) -> None:
        super().__init__()
        self.outside_plugins: set[str] = set()

    def __setitem__(self, node: NodeId, info: NodeInfo) -> None:
        super().__setitem__(node, info)
        self.outside_plugins.update(info.outside_options)


def hash_node_info(info: NodeInfo) -> bytes:
    return hashlib.blake2b(msgspec.msgpack.encode(info), digest_size=8).digest()


class NodeInfoRecipients:
    """Decides which peers are sent this node's `NodeInfo`.

    All peers that have not confirmed it get it. A few others get it in turn, which repairs the effects of
    reordered messages.
    """

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._rotation = PeerRotation(me, INFO_REPEATS_PER_TURN)
        self._receipts: dict[NodeId, NodeInfoReceived] = {}

    def record_receipt(self, peer: NodeId, receipt: NodeInfoReceived) -> None:
        self._receipts[peer] = receipt

    def choose_peers(self, info: NodeInfo, members: Mapping[NodeId, Member]) -> list[NodeId]:
        """Return the live peers that should get this `NodeInfo` now."""
        digest = hash_node_info(info)
        boots = {node: member.boot for node, member in members.items() if member.state in LIVE and node != self._me}
        self._receipts = {
            peer: receipt
            for peer, receipt in self._receipts.items()
            if (receipt.boot, receipt.digest) == (boots.get(peer), digest)
        }
        return sorted(boots.keys() - self._receipts.keys()) + self._rotation.take_turn(self._receipts)
