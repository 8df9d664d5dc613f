"""One round of voting on a lease, from the first request to its result."""

from collections.abc import Callable, Iterable

import msgspec

from gossip.identity import NodeId
from node.core.protocol.leases import NO_HOLDER, LeaseToken, VoteReply, VoteRequest, compute_margin
from node.core.quorum.electorate import Electorate

ROUND_TIMEOUT = 1.0
"""Seconds that voters have to answer. Shorter: a slow disk fails requests. Longer: a partition is noticed later."""


class LeaseResult(msgspec.Struct, frozen=True, kw_only=True):
    """How a request ended.

    `won`: a majority granted it, until `until` on this node's clock.
    `grant`: the token that holds the lease, for at most `left` more seconds. Except in a read, it is never the
    request's own token. `note`: a human-readable description of its holder.
    `silent`: the voters that did not answer.
    `ready` False: this node may not ask yet, because it has not heard from all members.
    """

    won: bool
    token: LeaseToken
    until: float = 0.0
    grant: LeaseToken | None = None
    left: float = 0.0
    note: str = ""
    silent: tuple[NodeId, ...] = ()
    ready: bool = True


class VotingRound:
    """`kind`: "take", "renew", "release" or "read". A take may choose a larger epoch and try again; a renewal keeps
    its token.
    """

    def __init__(
        self,
        number: int,
        kind: str,
        name: str,
        slot: int,
        token: LeaseToken,
        *,
        ttl: float,
        note: str,
        now: float,
        done: Callable[[LeaseResult], None],
    ) -> None:
        self.number, self.kind, self.name, self.slot = number, kind, name, slot
        self.token, self.ttl, self.note, self.done = token, ttl, note, done
        self.sent = now
        self.deadline = now + ROUND_TIMEOUT
        self.electorates: dict[bytes, Electorate] = {}
        self._contacted: set[NodeId] = set()
        self._replies: dict[NodeId, VoteReply] = {}

    def add_electorates(self, electorates: Iterable[Electorate]) -> None:
        """Require a majority in each of these electorates too."""
        for electorate in electorates:
            self.electorates.setdefault(electorate.version, electorate)

    def take_requests(self) -> list[tuple[NodeId, VoteRequest]]:
        """Return the requests for voters that have not been asked yet."""
        voters = {node for voters in self._list_voter_sets() for node in voters}
        uncontacted = sorted(voters - self._contacted)
        self._contacted.update(uncontacted)
        kind = "take" if self.kind == "renew" else self.kind
        request = VoteRequest(self.number, kind, self.name, self.token, self.ttl, self.note)
        return [(node, request) for node in uncontacted]

    def record_reply(self, node: NodeId, reply: VoteReply) -> None:
        self._replies[node] = reply

    def restart_with_epoch(self, number: int, epoch: int, now: float) -> None:
        """Ask again, with a larger epoch."""
        self.number, self.sent = number, now
        self.token = (epoch, *self.token[1:])
        self._contacted.clear()
        self._replies.clear()

    @property
    def rejecting_epoch(self) -> int | None:
        """The largest epoch that voters have promised, if it made them refuse this take. A larger epoch may succeed."""
        seen = max((reply.promised for reply in self._replies.values() if not reply.ok), default=0)
        return seen if self.kind == "take" and seen >= self.token[0] else None

    def list_granting_voters(self) -> list[NodeId]:
        return sorted(node for node, reply in self._replies.items() if reply.ok and reply.votes)

    def decide_result(self, now: float) -> LeaseResult | None:
        """Return the result; None while it is undecided."""
        yes = set(self.list_granting_voters())
        if all(_has_majority(voters, yes) for voters in self._list_voter_sets()):
            return self._build_success()
        no = self._replies.keys() - yes
        lost = any(
            len(voters) - len(no.intersection(voters)) < _count_majority(voters) for voters in self._list_voter_sets()
        )
        if lost or now >= self.deadline:
            return self._build_failure()
        return None

    def _build_success(self) -> LeaseResult:
        until = self.sent + self.ttl - compute_margin(self.ttl)
        grant = self._find_newest_grant() if self.kind == "read" else None
        if grant is None:
            return LeaseResult(won=True, token=self.token, until=until)
        return LeaseResult(won=True, token=self.token, until=until, grant=grant.grant, left=grant.left, note=grant.note)

    def _build_failure(self) -> LeaseResult:
        seen = self._find_newest_grant()
        silent = tuple(sorted({n for voters in self._list_voter_sets() for n in voters} - self._replies.keys()))
        if seen is None:
            return LeaseResult(won=False, token=self.token, silent=silent)
        return LeaseResult(won=False, token=self.token, grant=seen.grant, left=seen.left, note=seen.note, silent=silent)

    def _find_newest_grant(self) -> VoteReply | None:
        """Return the newest grant that voters reported. Except in a read, the grant to this request does not count."""
        grants = [
            reply
            for reply in self._replies.values()
            if reply.grant is not None and (self.kind == "read" or reply.grant != self.token)
        ]
        return max(grants, key=lambda reply: (reply.grant or NO_HOLDER, reply.left), default=None)

    def _list_voter_sets(self) -> list[tuple[NodeId, ...]]:
        return [electorate.get_voters(self.slot) for electorate in self.electorates.values()]


def _count_majority(voters: tuple[NodeId, ...]) -> int:
    return len(voters) // 2 + 1


def _has_majority(voters: tuple[NodeId, ...], yes: set[NodeId]) -> bool:
    return len(yes.intersection(voters)) >= _count_majority(voters)
