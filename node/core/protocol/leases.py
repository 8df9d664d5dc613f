"""Majority leases on the wire and on disk: requests, replies, and what a voter stores."""

import enum
from typing import Annotated

import msgspec

LeaseToken = tuple[int, str, int]
"""The token of a majority lease: `(epoch, writer, boot)`."""

Weight = Annotated[float, msgspec.Meta(ge=0, le=1000)]
ZonePath = Annotated[str, msgspec.Meta(pattern=r"^([a-z0-9]{1,9}/)?[^/]{0,64}\Z")]
ElectorateList = list[tuple[str, Weight, ZonePath]]
"""An electorate, which is a set of nodes that vote on majority leases, as a sorted list of (node, weight, zone).

The zone has `region/` before it if the region is not the default one.
"""


class VoterStatus(enum.IntEnum):
    """Whether a node keeps its vote on majority leases.

    A RESIGNING node is stopping, and offers to give up its vote. It is RESIGNED once an electorate without it has taken
    over.
    """

    STAYING = 0
    RESIGNING = 1
    RESIGNED = 2


VoterStatuses = dict[str, tuple[int, VoterStatus]]
"""Node -> its latest known boot, and its status in that boot."""


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """What a voter has promised for one lease.

    Attributes:
        name: The name of the lease.
        promised: The largest token that the voter has promised. It grants no lower epoch.
        grant: The token that holds the lease, if any.
        ttl: The seconds for which each grant lasts.
        note: A human-readable description of the holder.

    """

    name: str
    promised: LeaseToken
    grant: LeaseToken | None = None
    ttl: float = 0.0
    note: str = ""


class ElectorateState(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """What a voter stores about the nodes that vote.

    Attributes:
        maps: The electorates (sets of voting nodes) in force, oldest first.
        settled: Whether this node has heard from all members once, and so may vote.
        forgotten: The nodes that are gone for good.

    """

    maps: list[ElectorateList]
    settled: bool
    forgotten: list[str] = []
    statuses: VoterStatuses = {}


VoterRecord = Promise | ElectorateState
"""What a voter stores on disk."""


class VoteRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to a voter about one lease.

    Attributes:
        round: The number that the proposer has given to the request.
        kind: "take" (which also renews), "release", "undo" (which reverts this round's failed take) or "read".

    """

    round: int
    kind: str
    name: str
    token: LeaseToken
    ttl: float = 0.0
    note: str = ""


class VoteReply(msgspec.Struct, frozen=True, array_like=True):
    """A voter's answer to a `VoteRequest`.

    Attributes:
        ok: Whether the voter has granted the request.
        promised: The largest epoch that it has promised.
        grant: The token that holds the lease, if any.
        left: The most seconds for which that token still holds the lease.
        votes: False if the node does not know enough to vote yet.

    """

    round: int
    ok: bool
    promised: int = 0
    grant: LeaseToken | None = None
    left: float = 0.0
    note: str = ""
    votes: bool = True


def compute_lease_margin(ttl: float) -> float:
    """Return the safety margin of a majority lease, in seconds.

    The holder stops this long before the lease ends, and a voter waits this long after its end.
    """
    return ttl * 2 / 15


NO_HOLDER: LeaseToken = (0, "", 0)
LOCK_PREFIX = "lock/"
"""Prefix of the names of locks. Their number is unlimited, so voters forget unused locks after a while."""
EPOCH_FLOOR_NAME = ""
"""Name of the promise that stands for all forgotten locks: a lock is granted only with a larger epoch. It is stored,
sent and merged like any other promise.
"""
