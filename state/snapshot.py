"""Defines the snapshot: the state of a ledger after compaction.

A snapshot covers all envelopes up to one head for each author. It holds the newest value of each key, except for
finished submissions: these are in the archive with all their facts. A replica that lacks envelopes from before the
snapshot gets the snapshot and the archived submissions instead (`Ledger.merge_snapshot`).

Merge rule. Every key has one author, so replicas are compared author by author. If the snapshot has a larger head for
an author, its values replace ours; otherwise ours stay. A submission is dropped here if the snapshot had seen all its
parts and no longer holds it: its retention has ended.
"""

import struct
from collections.abc import Collection, Iterable

import msgspec

from collect_node._data.nesting import check_packed_depth
from state.facts import FactKind

VERSION = 1


class StoredFact(msgspec.Struct, frozen=True, array_like=True):
    """An encoded fact with its key, as snapshots and the archive store it.

    The three numbers are set only for the kinds of facts that may be overwritten.

    Attributes:
        client: The client id of the CRDT entry that holds the value.
        clock: The clock of that entry.
        seq: The sequence number of the envelope that brought the value. For one key, a larger number means a newer
            value.

    """

    key: str
    value: bytes
    client: int = 0
    clock: int = 0
    seq: int = 0


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The content of one slot's ledger after a compaction.

    Attributes:
        heads: For each author, the sequence number of its last envelope that the snapshot includes.
        chains: For each author, a hash over all its updates.
        folded: For each writer that has opened segments, the number of its last compacted segment.
        facts: The newest value of each key, except for archived submissions.
        archived: The ids of the submissions whose facts are in the archive.

    """

    version: int
    slot: int
    heads: dict[str, int]
    chains: dict[str, bytes]
    folded: dict[str, int]
    facts: list[StoredFact]
    archived: list[str] = []


class BadSnapshot(ValueError):
    """The bytes are not a snapshot that this node can read. Nothing was changed."""


_decoder = msgspec.msgpack.Decoder(Snapshot)
_facts_decoder = msgspec.msgpack.Decoder(list[StoredFact])
_ARRAY_HEADER = struct.Struct(">BI")
_ARRAY_32 = 0xDD
"""MessagePack's code of an array whose length takes four bytes."""


def pack_facts(facts: Collection[StoredFact]) -> bytes:
    """Encode facts as an array. Its header has a fixed size, so that arrays can be joined without decoding them."""
    return _ARRAY_HEADER.pack(_ARRAY_32, len(facts)) + b"".join(map(msgspec.msgpack.encode, facts))


def unpack_facts(data: bytes) -> list[StoredFact]:
    return _facts_decoder.decode(data)


def encode_snapshot(snapshot: Snapshot, packed: Iterable[bytes] = ()) -> bytes:
    """Encode a snapshot.

    Args:
        packed: Further facts to include, which `pack_facts` has already encoded.

    """
    arrays = [pack_facts(snapshot.facts), *packed]
    count = sum([_ARRAY_HEADER.unpack_from(array)[1] for array in arrays])
    facts = b"".join([_ARRAY_HEADER.pack(_ARRAY_32, count), *[array[_ARRAY_HEADER.size :] for array in arrays]])
    return msgspec.msgpack.encode(msgspec.structs.replace(snapshot, facts=msgspec.Raw(facts)))


def decode_snapshot(data: bytes) -> Snapshot:
    """Decode a snapshot. Raises BadSnapshot."""
    try:
        check_packed_depth(data)
        snapshot = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadSnapshot(f"not a snapshot: {error}") from None
    if snapshot.version != VERSION:
        raise BadSnapshot(f"snapshot version {snapshot.version}; this node reads {VERSION}")
    return snapshot


def parse_submission_id(key: str) -> str | None:
    """Return the id of the submission in a fact's key, or None for a steward's claim, which names none."""
    parts = key.split("|", 2)
    return None if parts[0] == FactKind.CLAIM or len(parts) < 2 else parts[1]
