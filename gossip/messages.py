"""Defines the messages between members.

A packet carries several messages; each is an array that starts with its tag. Ids, addresses and numbers are
bounded here, so a decoded message needs no further checks of its shape.
"""

from typing import Annotated

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import MAX_BOOT, META_BYTES, MemberState

Id = Annotated[NodeId, msgspec.Meta(min_length=1, max_length=64)]
_ADDRESS = r"^(\[[0-9A-Fa-f:.]+(%[\w.-]+)?\]|[^][\s:/;@*]+):[0-9]{1,5}\Z"
Address = Annotated[str, msgspec.Meta(max_length=262, pattern=_ADDRESS)]
"""host:port, with IPv6 hosts in brackets. Anything else cannot be dialled, and no correct node sends it."""
BootNumber = Annotated[Boot, msgspec.Meta(ge=0, le=MAX_BOOT)]
Incarnation = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Sequence = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
EncodedMeta = Annotated[bytes, msgspec.Meta(max_length=META_BYTES)]


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Asks the target whether it is alive. A prober or its helper sends it, and the target answers with Ack."""

    sequence: Sequence
    target: Id


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The answer to Ping. A helper forwards it under the sequence of the request. Nothing answers it."""

    sequence: Sequence


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Tells a prober that its helper has had no Ack from the target within 0.8 probe timeouts. Nothing answers it.

    It proves that the helper and the prober can reach each other.
    """

    sequence: Sequence


class PingRequest(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Asks another member, the helper, to ping a target that has not answered within the probe timeout.

    The helper answers with Ack, with Nack, or with Nack and then a late Ack.
    """

    sequence: Sequence
    target: Id
    address: Address


class Alive(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Claims that the member `id` is alive. Every member passes the claim on.

    The member sends it when its address or metadata changes, and to refute an accusation. A node that starts
    introduces itself with `Sync` instead, and the receiver passes that on as an Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    address: Address
    meta: EncodedMeta


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Claims that the member `id` may have failed. Every member passes the claim on.

    The accuser sends it after a failed probe. The suspected member answers with a newer Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    accuser: Id


class Dead(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Claims that the member `id` is dead. A node sends it when its own suspicion of that member expires.

    Other nodes do not adopt the claim. They count it as a suspicion by its sender, and pass it on as `Suspect`. If the
    member itself receives it, it answers with a newer Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation


class Departed(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Claims that the member `id` has left on purpose. Other members pass the claim on.

    The member sends it when it leaves. Another node sends it when the operator retires a dead member. If the member is
    still running, it refutes the claim with a newer Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation


class MemberRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the member list in a `Sync` message.

    Attributes:
        age: The seconds since the member died or left, so that passing this on does not extend its retention. 0 for a
            live member.

    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    state: MemberState
    address: Address
    meta: EncodedMeta
    age: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """A part of the sender's member list, in a push-pull exchange.

    Attributes:
        answer: Whether the receiver should reply with its own list. Only the last part of a push sets it.

    """

    answer: bool
    records: list[MemberRecord]


Message = Ping | Ack | Nack | PingRequest | Alive | Suspect | Dead | Departed | Sync
NEWEST_KIND = 9
"""The largest message tag that this version knows. Messages with a larger tag are skipped."""
