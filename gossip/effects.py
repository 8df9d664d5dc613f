"""Defines the events that go into the machine and the effects that come out."""

import msgspec

from gossip.identity import Boot, NodeId
from gossip.member import Member, MemberState, Meta


class Tick(msgspec.Struct, frozen=True):
    """The event that the time from `Swim.next_deadline()` has come. Pass in all received packets first."""


class Received(msgspec.Struct, frozen=True):
    """A packet arrived. The transport has verified that it comes from `sender`."""

    sender: NodeId
    payload: bytes


class Contact(msgspec.Struct, frozen=True):
    """The event that a node may be reachable at an address, which comes from a seed or from discovery.

    The address is tried for 24 hours, with growing pauses.
    """

    id: NodeId
    address: str


class SetMeta(msgspec.Struct, frozen=True):
    """This node's own metadata changed. If it is too large, `handle` raises MetaTooLarge and nothing changes."""

    meta: Meta


class SetAddress(msgspec.Struct, frozen=True):
    """This node has a new address."""

    address: str


class Leave(msgspec.Struct, frozen=True):
    """The event that this node is about to stop on purpose. The effect `Left` follows when that has been announced."""


class Lagged(msgspec.Struct, frozen=True):
    """The event that the caller has run `Swim.handle` this many seconds late, which worsens the local health."""

    seconds: float


class Forget(msgspec.Struct, frozen=True):
    """A node's key was revoked. This node treats it as departed, ignores its packets and sends it nothing."""

    id: NodeId


class Retire(msgspec.Struct, frozen=True):
    """The operator says that a dead member will not come back: it is announced as departed. Has no effect on a
    member that is not dead here. If the member does come back, it refutes this like any other false claim.
    """

    id: NodeId


class Readmit(msgspec.Struct, frozen=True):
    """The event that undoes `Forget`: the node's packets are accepted again."""

    id: NodeId


Event = Tick | Received | Contact | SetMeta | SetAddress | Leave | Lagged | Forget | Retire | Readmit


class Send(msgspec.Struct, frozen=True):
    """The effect that asks the caller to send a packet, which may get lost.

    A packet of gossip has up to 1400 bytes, and a part of a member list up to 60 KiB.
    """

    to: NodeId
    address: str
    payload: bytes


class Changed(msgspec.Struct, frozen=True):
    """The effect that reports a change of a member's state, boot, address or metadata.

    Attributes:
        member: The member after the change.
        before: Its previous state, or None for a new member.

    """

    member: Member
    before: MemberState | None


class Conflict(msgspec.Struct, frozen=True):
    """Two nodes run with one key: either one boot was seen at two addresses, or others know a later boot of
    this node (`boot`).

    Reported at most once per `gossip_to_dead` seconds and member. If it is about this node and its own storage
    does not confirm its boot, the node must stop. It may start again with a boot above `boot`.
    """

    id: NodeId
    addresses: tuple[str, ...]
    boot: Boot


class Left(msgspec.Struct, frozen=True):
    """The effect that this node has announced its leave, or has given up on that. The process may now exit."""


Effect = Send | Changed | Conflict | Left
