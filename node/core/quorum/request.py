"""One round of voting on a lease, from the first request to its result."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import msgspec

from gossip.identity import NodeId
from node.core.protocol.leases import NO_HOLDER, LeaseToken, VoteReply, VoteRequest, compute_lease_margin
from node.core.quorum.electorate import Electorate

ROUND_TIMEOUT = 1.0
"""Seconds that voters have to answer. Shorter: a slow disk fails requests. Longer: a partition is noticed later."""


class LeaseResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a request for a majority lease.

    Attributes:
        won: Whether a majority has granted the request.
        until: When the granted lease ends, on this node's clock.
        grant: The newest token to which a voter has granted the lease, or None. Except in a read, the request's own
            token is left out.
        left: The most seconds for which `grant` still holds the lease.
        note: A human-readable description of that holder.
        silent: The voters that did not answer.
        ready: False if this node may not ask yet, because it has not heard from a node that votes.

    """

    won: bool
    token: LeaseToken
    until: float = 0.0
    grant: LeaseToken | None = None
    left: float = 0.0
    note: str = ""
    silent: tuple[NodeId, ...] = ()
    ready: bool = True


@dataclass(eq=False)
class VotingRound:
    """One round of voting on a lease.

    Attributes:
        kind: "take", "renew", "release" or "read". A take may choose a larger epoch and try again; a renewal keeps its
            token.
        retries: How often a take has tried again.

    """

    number: int
    kind: str
    name: str
    slot: int
    token: LeaseToken
    ttl: float
    note: str
    done: Callable[[LeaseResult], None]
    sent: float
    deadline: float
    retries: int = 0
    electorates: dict[bytes, Electorate] = field(default_factory=dict)
    replies: dict[NodeId, VoteReply] = field(default_factory=dict)
    _contacted: set[NodeId] = field(default_factory=set)

    def add_electorates(self, electorates: Iterable[Electorate]) -> None:
        """Require a majority in each of these electorates too."""
        for electorate in electorates:
            self.electorates.setdefault(electorate.version, electorate)

    @property
    def version(self) -> bytes:
        """The hashes of the electorates in which this round needs a majority."""
        return b"".join(self.electorates)

    def take_requests(self) -> list[tuple[NodeId, VoteRequest]]:
        """Return each voter that has not been asked yet with the request for it, and mark it as asked."""
        voters = {node for voters in self._list_voter_sets() for node in voters}
        if self.kind == "release":  # a change of electorate copies a grant to all members
            voters.update(*(electorate.members for electorate in self.electorates.values()))
        uncontacted = sorted(voters - self._contacted)
        self._contacted.update(uncontacted)
        kind = "take" if self.kind == "renew" else self.kind
        request = VoteRequest(self.number, kind, self.name, self.token, self.ttl, self.note)
        return [(node, request) for node in uncontacted]

    def restart_with_epoch(self, number: int, epoch: int, now: float) -> None:
        """Ask again, with a larger epoch."""
        self.number = number
        self.sent = now
        self.retries = self.retries + 1
        self.token = (epoch, *self.token[1:])
        self._contacted.clear()
        self.replies.clear()

    @property
    def rejecting_epoch(self) -> int | None:
        """The largest epoch that refusing voters have promised, if this attempt to take a lease is not above it.

        Another attempt with a larger epoch may then succeed. None in all other cases.
        """
        seen = max((reply.promised for reply in self.replies.values() if not reply.ok), default=0)
        return seen if self.kind == "take" and seen >= self.token[0] else None

    def list_granting_voters(self) -> list[NodeId]:
        return sorted(node for node, reply in self.replies.items() if reply.ok and reply.votes)

    def decide_result(self, now: float) -> LeaseResult | None:
        """Return the result; None while it is undecided."""
        yes = set(self.list_granting_voters())
        voter_sets = self._list_voter_sets()
        if all(_has_majority(voters, yes) for voters in voter_sets):
            result = LeaseResult(
                won=True, token=self.token, until=self.sent + self.ttl - compute_lease_margin(self.ttl)
            )
            return self._attach_grant(result) if self.kind == "read" else result

        # Keep waiting while the voters that have not answered could still make a majority.
        silent = {node for voters in voter_sets for node in voters} - self.replies.keys()
        if now < self.deadline and all(_has_majority(voters, yes | silent) for voters in voter_sets):
            return None
        return self._attach_grant(LeaseResult(won=False, token=self.token, silent=tuple(sorted(silent))))

    def _attach_grant(self, result: LeaseResult) -> LeaseResult:
        """Add the newest grant that voters reported. Except in a read, the grant to this request does not count."""
        grants = [reply for reply in self.replies.values() if reply.grant is not None]
        if self.kind != "read":
            grants = [reply for reply in grants if reply.grant != self.token]
        if not grants:
            return result
        newest = max(grants, key=lambda reply: (reply.grant or NO_HOLDER, reply.left))
        return msgspec.structs.replace(result, grant=newest.grant, left=newest.left, note=newest.note)

    def _list_voter_sets(self) -> list[tuple[NodeId, ...]]:
        return [electorate.get_voters(self.slot) for electorate in self.electorates.values()]


def _has_majority(voters: tuple[NodeId, ...], yes_voters: set[NodeId]) -> bool:
    return 2 * len(yes_voters.intersection(voters)) > len(voters)
