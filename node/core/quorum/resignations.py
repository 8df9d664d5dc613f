"""Which nodes have offered their vote because they stop, and which of them must keep it."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from gossip.identity import NodeId
from node.core.protocol.leases import VoterStatus, VoterStatuses
from sharding.placement import Candidate

MIN_VOTERS = 3
"""Resignations leave at least this many voters in a region. With fewer, no majority would remain if one failed."""


class Resignations:
    """Tracks which nodes keep their vote, offer to give it up because they stop (resigning), or have given it up.

    Each status belongs to the node's latest known boot. A later boot wins a merge, so an old resignation never takes
    the vote from a node that has started again.
    """

    def __init__(self) -> None:
        self.statuses: VoterStatuses = {}
        self.resigning: frozenset[NodeId] = frozenset()
        self.resigned: frozenset[NodeId] = frozenset()

    def merge_statuses(self, statuses: Mapping[str, tuple[int, VoterStatus]]) -> bool:
        """Adopt the newer entries. Returns whether there were any."""
        newer = {node: entry for node, entry in statuses.items() if entry > self.statuses.get(node, ())}
        if newer:
            self.statuses = dict(sorted((self.statuses | newer).items()))
            self.resigning = self._find_nodes(VoterStatus.RESIGNING)
            self.resigned = self._find_nodes(VoterStatus.RESIGNED)
        return bool(newer)

    def mark_resigned(self, nodes: Iterable[NodeId]) -> None:
        self.merge_statuses({node: (self.statuses[node][0], VoterStatus.RESIGNED) for node in nodes})

    def _find_nodes(self, wanted: VoterStatus) -> frozenset[NodeId]:
        return frozenset(NodeId(node) for node, (_, status) in self.statuses.items() if status is wanted)


def choose_kept_voters(
    staying: Iterable[Candidate], resigning: Iterable[Candidate], alive: Collection[NodeId]
) -> list[Candidate]:
    """Choose the stopping nodes that must keep their vote, so that each region has `MIN_VOTERS` voters.

    Live nodes are preferred, because they can confirm the change. If the staying nodes would be no majority even of
    `MIN_VOTERS`, the region is being shut down, and all its nodes keep their votes.
    """
    staying_counts = Counter(candidate.region for candidate in staying)
    voter_counts = staying_counts.copy()
    kept = []
    for candidate in sorted(resigning, key=lambda candidate: (candidate.id not in alive, candidate.id)):
        if voter_counts[candidate.region] < MIN_VOTERS or 2 * staying_counts[candidate.region] < MIN_VOTERS:
            voter_counts[candidate.region] += 1
            kept.append(candidate)
    return kept
