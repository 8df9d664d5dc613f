"""Defines the envelope, the unit that is logged, sent and applied: one update of one segment by one author.

Replicas store and relay the bytes exactly as the author encoded them, so any replica can resend any envelope.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NewType, TypeVar

import msgspec

from collect_node._data.nesting import check_packed_depth
from gossip.identity import Boot, NodeId
from gossip.member import MAX_BOOT

VERSION = 1
MAX_UPDATE_BYTES = 1 << 20
"""The size limit of one CRDT update.

Applying 4.4 MB blocked the interpreter for 132 ms, which is longer than a probe timeout.
"""

MAX_SLOT = 1 << 59
"""All slots are smaller than this; a slot combines a region and a number (`sharding.slots`)."""


Writer = NewType("Writer", str)
"""An author of facts: one boot of one node, `<node id>.<boot>`."""
T = TypeVar("T")


def make_writer(node: NodeId, boot: Boot) -> Writer:
    return Writer(f"{node}.{boot}")


def get_writer_node(writer: Writer) -> NodeId:
    return NodeId(writer.partition(".")[0])


def get_writer_boot(writer: Writer) -> Boot:
    """Return the writer's boot. Raises ValueError if it names no valid one."""
    boot = int(writer.partition(".")[2])
    if not 0 <= boot <= MAX_BOOT:
        raise ValueError(f"boot {boot}")
    return Boot(boot)


class SegmentId(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Identifies a segment, which is one of the CRDT documents that make up a slot's ledger.

    Attributes:
        opener: The writer that created the segment. Only it adds tasks to the segment, but any replica adds facts about
            them.
        number: Counts the opener's segments in this slot, from 1.

    """

    slot: int
    opener: Writer
    number: int


class Envelope(msgspec.Struct, frozen=True, array_like=True):
    """One author's update of one segment of a ledger. It is the unit that is logged, replicated and applied.

    Attributes:
        seq: The sequence number. It counts the author's envelopes in this slot from 1, without gaps.
        update: The encoded CRDT update.

    """

    version: int
    segment: SegmentId
    author: Writer
    seq: int
    update: bytes

    @property
    def slot(self) -> int:
        return self.segment.slot


class BadEnvelope(ValueError):
    """The bytes are not an envelope that this node can accept. Nothing was applied."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Envelope)


def encode_envelope(envelope: Envelope) -> bytes:
    return _encoder.encode(envelope)


def decode_envelope(data: bytes) -> Envelope:
    """Decode an envelope. Raises BadEnvelope if the bytes are malformed, too large or of another version."""
    try:
        check_packed_depth(data)
        envelope = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadEnvelope(f"not an envelope: {error}") from None
    if envelope.version != VERSION:
        raise BadEnvelope(f"envelope version {envelope.version}; this node reads {VERSION}")
    if len(envelope.update) > MAX_UPDATE_BYTES:
        raise BadEnvelope(f"update of {len(envelope.update)} bytes; at most {MAX_UPDATE_BYTES}")
    if envelope.seq < 1 or envelope.segment.number < 1 or not 0 <= envelope.slot < MAX_SLOT:
        raise BadEnvelope(
            f"slot {envelope.slot}, segment {envelope.segment.number}, sequence {envelope.seq}: out of bounds"
        )
    return envelope


def chunk_by_size(items: Iterable[T], size_of: Callable[[T], int], max_bytes: int) -> Iterator[list[T]]:
    """Split the items, in order, into lists of at most `max_bytes`. A larger item gets a list of its own."""
    chunk: list[T] = []
    size = 0
    for item in items:
        length = size_of(item)
        if chunk and size + length > max_bytes:
            yield chunk
            chunk = []
            size = 0
        chunk.append(item)
        size += length
    if chunk:
        yield chunk
