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
    """A prober, or a helper on its behalf, sends this to the target. Only the target answers, with Ack."""

    sequence: Sequence
    target: Id


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The answer to Ping. A helper forwards it under the sequence of the request. Nothing answers it."""

    sequence: Sequence


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """A helper sends this if it has no Ack after 0.8 probe timeouts. It proves that helper and prober can reach
    each other. Nothing answers it.
    """

    sequence: Sequence


class PingRequest(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A prober without an Ack after the probe timeout sends this to its helpers. They answer with Nack, Ack, or
    both in turn.
    """

    sequence: Sequence
    target: Id
    address: Address


class Alive(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The subject sends this at its start, after a change, or to refute an accusation. Every member passes it on."""

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    address: Address
    meta: EncodedMeta


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The accuser sends this after a failed probe, and every member passes it on. The subject answers with a
    newer Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    accuser: Id


class Dead(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """A member sends this when its suspicion of the subject expires, and every member passes it on. If the
    subject gets it, it answers with a newer Alive.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation


class Departed(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """The subject sends this when it leaves, and every member passes it on. Nothing answers it."""

    id: Id
    boot: BootNumber
    incarnation: Incarnation


class MemberRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One member in a Sync. age: seconds since its state changed, so that passing a death on does not extend
    its retention.
    """

    id: Id
    boot: BootNumber
    incarnation: Incarnation
    state: MemberState
    address: Address
    meta: EncodedMeta
    age: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Sync(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """A part of the sender's member list. The last part of a push asks for the receiver's list; the parts of
    that answer do not ask again.
    """

    answer: bool
    records: list[MemberRecord]


Message = Ping | Ack | Nack | PingRequest | Alive | Suspect | Dead | Departed | Sync
NEWEST_KIND = 9
"""The largest tag. A larger one belongs to a later protocol and is skipped."""
