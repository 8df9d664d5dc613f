"""Defines the messages between replicas, and the effects that the driver has to carry out."""

from typing import ClassVar

import msgspec

from gossip.identity import NodeId
from gossip.versions import OLDEST_PROTOCOL
from state.envelope import Writer


class ReplicaMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Base of the messages. since: the protocol that introduced the message. Nodes that speak an older one do
    not get it.
    """

    since: ClassVar[int] = OLDEST_PROTOCOL


class Envelopes(ReplicaMessage, frozen=True, array_like=True):
    """The author of new facts sends these to the other replicas at once. Any replica sends them as a resend.
    The receiver answers StoredAck when they are durable there.

    more: the resend was cut at its size limit, and the receiver asks for the rest.
    """

    items: list[bytes]
    more: bool = False


class StoredAck(ReplicaMessage, frozen=True, array_like=True, tag="Stored"):
    """A replica tells the sender that these `(slot, author, seq)` are durable there."""

    items: list[tuple[int, str, int]]


class Digest(ReplicaMessage, frozen=True, array_like=True):
    """16 bytes over all slots that the sender and the receiver hold; `antientropy` says when it is sent. If the
    receiver's digest differs, it answers SlotDigests.

    asks: if the digests are equal, the receiver answers with its own.
    """

    root: bytes
    asks: bool = False


class SlotDigests(ReplicaMessage, frozen=True, array_like=True):
    """slot -> 8 bytes, for the slots that the sender holds and the receiver should hold. The receiver answers
    Heads for those that differ.
    """

    slots: dict[int, bytes]


class Heads(ReplicaMessage, frozen=True, array_like=True):
    """slot -> author -> last sequence that the sender has. The receiver sends the envelopes that the sender
    lacks. If `answer` is set and the receiver lacks something itself, it replies with its own Heads.
    """

    slots: dict[int, dict[str, int]]
    answer: bool = True


class ArchivedRows(ReplicaMessage, frozen=True, array_like=True, tag="Archived"):
    """Finished submissions of a slot, `(name, row)`. A replica sends these before the chunks of snapshot `serial`
    to a replica that lacks them. The receiver uses the snapshot only if all rows arrived.
    """

    slot: int
    serial: int
    rows: list[tuple[str, bytes]]


class SnapshotChunk(ReplicaMessage, frozen=True, array_like=True, tag="BasePiece"):
    """A part of an encoded snapshot: the bytes from `offset` on, of `size` in total. A replica sends this to
    another that needs envelopes which are no longer in the log. The receiver answers Heads, to get what the
    snapshot does not cover.

    omitted: how many of the snapshot's archived submissions were not sent, because the receiver had `known_heads`.
    """

    slot: int
    serial: int
    offset: int
    size: int
    data: bytes
    known_heads: dict[Writer, int] = {}
    omitted: int = 0


class CopyQuery(ReplicaMessage, frozen=True, array_like=True, tag="Hold"):
    """A node that holds slots asks a replica whether it has the same data: slot -> author -> last sequence. The
    answer is CopyReply.
    """

    number: int
    slots: dict[int, dict[str, int]]


class CopyReply(ReplicaMessage, frozen=True, array_like=True, tag="Held"):
    """Answers the CopyQuery with the same number: the sender has all the data of these slots on its disk."""

    number: int
    slots: list[int]


class Append(msgspec.Struct, frozen=True):
    """Make these envelopes durable, in order and after all earlier ones. Then call `on_log_appended(serial)`.

    items: (slot, author, seq, encoded envelope).
    """

    serial: int
    items: list[tuple[int, str, int, bytes]]


class Send(msgspec.Struct, frozen=True):
    """Send this message. It may get lost; the order is kept while the connection lasts."""

    to: NodeId
    message: ReplicaMessage


class Resend(msgspec.Struct, frozen=True):
    """Read `(slot, author, first, last)` from the log and send them as Envelopes, about 4 MiB at most."""

    to: NodeId
    ranges: list[tuple[int, str, int, int]]


class SendSnapshot(msgspec.Struct, frozen=True):
    """Compact the slot and send its archived submissions and its snapshot. The receiver lacks envelopes that are no
    longer in the log. heads: those that it has.
    """

    to: NodeId
    slot: int
    heads: dict[Writer, int] = {}


class WriteSettled(msgspec.Struct, frozen=True):
    """The write `write_id` is durable on `level` disks. 0: it could not be made durable in time."""

    write_id: int
    level: int


Effect = Append | Send | Resend | SendSnapshot | WriteSettled
