"""Defines the messages between replicas, and the effects that the driver has to carry out."""

from typing import ClassVar

import msgspec

from gossip.identity import NodeId
from gossip.versions import OLDEST_PROTOCOL
from state.envelope import Writer


class ReplicaMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base class of the messages between replicas.

    Attributes:
        since: The protocol version that introduced the message. It is not sent to nodes that speak an older one.

    """

    since: ClassVar[int] = OLDEST_PROTOCOL


class Envelopes(ReplicaMessage, frozen=True, array_like=True):
    """Carries encoded envelopes to a replica, which answers with `StoredAck` when they are durable there.

    The author of new facts sends it to the other replicas at once. Any replica sends it to a peer that lacks envelopes.
    The node that keeps a slot's copy in another region does not answer, because no write waits for it.

    Attributes:
        more: Whether a resend was cut off at its size limit, so that the receiver must ask for the rest.

    """

    items: list[bytes]
    more: bool = False


class StoredAck(ReplicaMessage, frozen=True, array_like=True, tag="Stored"):
    """Answers `Envelopes`: the envelopes with these `(slot, author, seq)` are now durable on the answering replica."""

    items: list[tuple[int, str, int]]


class Digest(ReplicaMessage, frozen=True, array_like=True):
    """Starts a comparison of two replicas. If the receiver's own hash differs, it answers with `SlotDigests`.

    Attributes:
        root: A 16-byte hash over all slots that both the sender and the receiver hold.
        asks: Whether the receiver should answer with its own `Digest` if the hashes are equal.

    """

    root: bytes
    asks: bool = False


class SlotDigests(ReplicaMessage, frozen=True, array_like=True):
    """Lists an 8-byte hash for each slot that the sender holds and the receiver should hold.

    It answers a `Digest` that differs, or offers slots that the sender no longer owns. The receiver answers with
    `Heads` for the slots that differ.
    """

    slots: dict[int, bytes]


class Heads(ReplicaMessage, frozen=True, array_like=True):
    """Tells a replica which envelopes the sender has, so that the replica sends the missing ones.

    Attributes:
        slots: For each slot and author, the sequence number of the last envelope that the sender has.
        answer: Whether the receiver should reply with its own `Heads` if it lacks envelopes itself.

    """

    slots: dict[int, dict[str, int]]
    answer: bool = True


class ArchivedRows(ReplicaMessage, frozen=True, array_like=True, tag="Archived"):
    """Carries a slot's archived submissions to a replica that lacks them, ahead of the chunks of a snapshot.

    The receiver uses the snapshot only if all rows have arrived.

    Attributes:
        serial: The number of the snapshot transfer to which the rows belong.
        rows: The id and the encoded archive row of each submission.

    """

    slot: int
    serial: int
    rows: list[tuple[str, bytes]]


class SnapshotChunk(ReplicaMessage, frozen=True, array_like=True, tag="BasePiece"):
    """Carries a part of an encoded snapshot to a replica that needs envelopes which are no longer in the log.

    The receiver answers with `Heads`, to get what the snapshot does not cover.

    Attributes:
        serial: The number of the snapshot transfer.
        offset: The position of `data` in the encoded snapshot.
        size: The size of the whole encoded snapshot.
        known_heads: The last sequence numbers that the receiver had reported, by author.
        omitted: How many archived submissions were not sent, because `known_heads` shows that the receiver has them.

    """

    slot: int
    serial: int
    offset: int
    size: int
    data: bytes
    known_heads: dict[Writer, int] = {}
    omitted: int = 0


class CopyQuery(ReplicaMessage, frozen=True, array_like=True, tag="Hold"):
    """Asks a replica whether it durably holds all data that the sender has of some slots. It answers with `CopyReply`.

    Attributes:
        number: Identifies the query in the reply.
        slots: For each slot and author, the sequence number of the last envelope that the sender has.

    """

    number: int
    slots: dict[int, dict[str, int]]


class CopyReply(ReplicaMessage, frozen=True, array_like=True, tag="Held"):
    """Answers the CopyQuery with the same number: the sender has all the data of these slots on its disk."""

    number: int
    slots: list[int]


class Append(msgspec.Struct, frozen=True):
    """The effect that asks the driver to append envelopes to the log, in order and after all earlier ones.

    When they are durable, the driver must call `on_log_appended(serial)`.

    Attributes:
        items: The slot, the author, the sequence number and the encoded form of each envelope.

    """

    serial: int
    items: list[tuple[int, str, int, bytes]]


class Send(msgspec.Struct, frozen=True):
    """The effect that asks the driver to send a message.

    The message may get lost, but the order of messages is kept while the connection lasts.
    """

    to: NodeId
    message: ReplicaMessage


class Resend(msgspec.Struct, frozen=True):
    """The effect that asks the driver to read envelopes from the log, and to send up to about 4 MiB of them to a peer.

    Attributes:
        ranges: The slot, the author, and the first and last sequence number of each range of envelopes.

    """

    to: NodeId
    ranges: list[tuple[int, str, int, int]]


class SendSnapshot(msgspec.Struct, frozen=True):
    """The effect that asks the driver to compact a slot, and to send its archived submissions and its snapshot.

    It is used when a peer lacks envelopes that are no longer in the log.

    Attributes:
        heads: For each author, the sequence number of the last envelope that the peer has.

    """

    to: NodeId
    slot: int
    heads: dict[Writer, int] = {}


class WriteSettled(msgspec.Struct, frozen=True):
    """The effect that reports that a write has stopped waiting for disks.

    Attributes:
        write_id: The id that `Replicator.write` has returned.
        level: The number of disks on which the write is known to be durable, of which at most 2 are counted. 0 if this
            node's own disk did not store it in time.

    """

    write_id: int
    level: int


Effect = Append | Send | Resend | SendSnapshot | WriteSettled
