"""Describes one member, and decides which of two claims about it is newer, and which protocol members speak."""

import bisect
import enum
import math
import re
from collections.abc import Collection, Iterable

import msgspec

from gossip.errors import Malformed, MetaTooLarge
from gossip.identity import Boot, NodeId
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL

META_BYTES = 512
"""memberlist's limit for metadata: two Alive messages fit one packet of 1400 bytes."""

MAX_BOOT = 2**31 - 1
MAX_INCARNATION_JUMP = 2**20
"""The largest rise of an incarnation that one message may cause. Without a limit, one false claim could use up
the numbers that the subject needs to refute.
"""


_REGION = re.compile(r"^[a-z0-9]{1,9}\Z")
"""Slot numbers are derived from the region's name (`sharding.slots`)."""


class MemberState(enum.StrEnum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


RANK = {MemberState.ALIVE: 0, MemberState.SUSPECT: 1, MemberState.DEAD: 2, MemberState.LEFT: 3}
LIVE = frozenset({MemberState.ALIVE, MemberState.SUSPECT})


class Meta(msgspec.Struct, frozen=True):
    """What a node announces about itself; at most META_BYTES when encoded.

    protocol, oldest: the newest and the oldest protocol that it speaks (`gossip.versions`).
    weight: share of the slots, relative to 1.0. A drained node has 0 and owns none.
    ready: whether the node may own slots. reason: why it is not ready, in a few words.
    roles: what the node does; empty if it does everything.
    machine: nodes with the same value share a file system.
    plugins: hash of the plugin list.
    http, join: advertised addresses, "host:port".
    stopping: whether it is handing over its data and its vote before it exits. None: its version cannot do that.
    busy: whether its event loop has been late recently, so that it should not get the slots of a slow node.
    overloaded: whether its event loop is so late that submits are throttled.
    behind: whether it has yet to catch up after its start, so that it should coordinate no rate key.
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


class Member(msgspec.Struct, frozen=True):
    """One node of the mesh, as this node knows it.

    address: "host:port" of the gossip and control plane. since: local time of the last change of state.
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
        """Return the next `per_turn` of these peers, or all if there are no more."""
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
    field = max(meta.__struct_fields__, key=lambda name: len(msgspec.msgpack.encode(getattr(meta, name))))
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
    """Return the protocol that a mesh of this node and these members speaks.

    A newcomer that is too old for a member stops before it becomes ready, so it does not count.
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
