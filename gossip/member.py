"""Describes one member, and decides which of two claims about it is newer, and which protocol members speak."""

import bisect
import enum
import math
import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

import msgspec

from gossip.errors import Malformed, MetaTooLarge
from gossip.identity import Boot, NodeId
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL

META_BYTES = 512
"""The size limit of a node's encoded metadata, as in memberlist. Two Alive messages then fit one packet."""

MAX_BOOT = 2**31 - 1
MAX_INCARNATION_JUMP = 2**20
"""The largest rise of an incarnation that one message may cause. Without a limit, one false claim could use up
the numbers that the subject needs to refute.
"""


_REGION = re.compile(r"^[a-z0-9]{1,9}\Z")
"""The form of a region's name. It is restricted because slot numbers encode the name; see `sharding.slots`."""


class MemberState(enum.StrEnum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


RANK = {MemberState.ALIVE: 0, MemberState.SUSPECT: 1, MemberState.DEAD: 2, MemberState.LEFT: 3}
LIVE = frozenset({MemberState.ALIVE, MemberState.SUSPECT})


class ColourClaim(NamedTuple):
    """The colour that a node has picked for itself, and when, in Unix seconds. The earlier of two claims wins."""

    number: int
    picked_at: int


class Meta(msgspec.Struct, frozen=True):
    """The metadata that a node announces about itself. Encoded, it has at most `META_BYTES`.

    Attributes:
        weight: The node's share of the slots, relative to 1.0. A drained node has 0 and owns none.
        roles: The kinds of work that the node does. Empty if it does everything.
        machine: Unused; nodes leave it empty. It was meant to be equal for nodes that share a file system.
        protocol: The newest protocol that the node speaks; see `gossip.versions`.
        plugins: Unused; nodes leave it empty. It was meant for a hash of the node's list of plugins.
        ready: Whether the node may own slots.
        http: The advertised "host:port" of its HTTP API.
        join: The advertised "host:port" at which new nodes join.
        reason: Why the node is not ready, in a few words.
        oldest: The oldest protocol that the node speaks.
        stopping: Whether the node is handing over its data and its vote before it exits. None if its version cannot do
            that.
        busy: Whether its event loop has been late recently, so that it should not get the slots of a slow node.
        overloaded: Whether its event loop is so late that submits are throttled.
        behind: Whether it has yet to catch up after its start, so that it should not coordinate any shared rate limit.
        colour: Its colour in dashboards. Unset, and not sent, if it has not picked one or its version cannot do that.

    """

    name: str
    region: str = "local"
    zone: str = "default"
    weight: float = 1.0
    roles: tuple[str, ...] = ()
    machine: str = ""
    version: str = ""
    protocol: int = OLDEST_PROTOCOL
    plugins: str = ""
    ready: bool = False
    http: str = ""
    join: str = ""
    reason: str = ""
    oldest: int = 1
    stopping: bool | None = None
    busy: bool = False
    overloaded: bool = False
    behind: bool = False
    colour: ColourClaim | msgspec.UnsetType = msgspec.UNSET


class Member(msgspec.Struct, frozen=True):
    """One node of the mesh, as this node knows it.

    Attributes:
        boot: A counter that the member raises each time it starts.
        incarnation: The version of the member's entry. The member raises it to announce a change or refute a suspicion.
        address: The "host:port" at which it receives gossip and control messages.
        since: When its state last changed, by this node's monotonic clock.

    """

    id: NodeId
    boot: Boot
    incarnation: int
    state: MemberState
    address: str
    meta: Meta
    since: float


class PeerRotation:
    """Takes peers in turn, so that a repeated message costs the same in a mesh of any size.

    Each node begins with the peer whose id follows its own, so that the nodes do not all pick the same peers.
    """

    def __init__(self, me: NodeId, per_turn: int) -> None:
        self._last = me
        self._per_turn = per_turn

    def take_turn(self, peers: Iterable[NodeId]) -> list[NodeId]:
        """Return the next `per_turn` peers in the order of their ids, or all peers if there are fewer."""
        ordered = sorted(peers)
        start = bisect.bisect_right(ordered, self._last)
        taken = (ordered[start:] + ordered[:start])[: self._per_turn]
        if taken:
            self._last = taken[-1]
        return taken


_decoder = msgspec.msgpack.Decoder(Meta)


def encode_meta(meta: Meta) -> bytes:
    """Encode the metadata. Raises MetaTooLarge, which names the longest field, if the result exceeds META_BYTES."""
    encoded = msgspec.msgpack.encode(meta)
    if len(encoded) <= META_BYTES:
        return encoded
    sent = msgspec.msgpack.decode(encoded)
    field = max(sent, key=lambda name: len(msgspec.msgpack.encode(sent[name])))
    value = repr(getattr(meta, field))
    raise MetaTooLarge(
        f"the node's meta takes {len(encoded)} bytes, {META_BYTES} are allowed; "
        f"shorten {field!r} (now {value[:80]}{'…' if len(value) > 80 else ''})"
    )


def decode_meta(encoded: bytes) -> Meta:
    """Decode and check the metadata of another node. Raises Malformed."""
    try:
        meta = _decoder.decode(encoded)
    except (ValueError, RecursionError) as error:
        raise Malformed(f"meta: {error}") from None
    if not 0 <= meta.weight < math.inf:
        raise Malformed(f"meta: weight {meta.weight}")
    if _REGION.match(meta.region) is None:
        raise Malformed(f"meta: region {meta.region!r}")
    return meta


def first_incarnation(boot: Boot) -> int:
    """Return the first incarnation of a boot. Every incarnation of a later boot is larger."""
    return boot << 32


def is_newer_claim(incarnation: int, state: MemberState, known: Member) -> bool:
    """Check whether the claim is newer than what is known: by incarnation, then alive < suspect < dead < left."""
    return (incarnation, RANK[state]) > (known.incarnation, RANK[known.state])


def negotiate_protocol(metas: Collection[Meta], own: int = PROTOCOL) -> int:
    """Return the newest protocol version that this node and all these members speak.

    A member that is not ready, and whose version is too old for another member, is left out: it is about to stop.
    """
    oldest = max((meta.oldest for meta in metas), default=0)
    return min([own, *(meta.protocol for meta in metas if meta.ready or meta.protocol >= oldest)])


def describe_incompatible_members(metas: Iterable[Meta]) -> list[str]:
    """Return one message for each member that shares no protocol with this node."""
    messages = []
    for meta in metas:
        if meta.protocol < OLDEST_PROTOCOL or meta.oldest > PROTOCOL:
            member = f"{meta.name} (collect-node {meta.version})" if meta.version else meta.name
            own = f"this version {OLDEST_PROTOCOL} to {PROTOCOL}"
            messages.append(f"{member} speaks protocols {meta.oldest} to {meta.protocol}, {own}")
    return messages
