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

from collect_node.plugin.nesting import check_packed_depth
from state.facts import FactKind

VERSION = 1


class StoredFact(msgspec.Struct, frozen=True, array_like=True):
    """One fact. The numbers are set only for kinds that may be overwritten.

    client, clock: the CRDT entry that holds the value.
    seq: the author's envelope that brought it. For the same key, a larger `seq` means a newer value.
    """

    key: str
    value: bytes
    client: int = 0
    clock: int = 0
    seq: int = 0


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of one slot.

    heads: author -> last sequence.
    chains: author -> hash over all its updates.
    folded: opener -> number of its last compacted segment.
    archived: submissions whose facts are in the archive.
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
    """Encode a snapshot. `packed`: more of its facts, as results of `pack_facts`."""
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
    """Return the submission that a fact is about. None for claims."""
    parts = key.split("|", 2)
    return None if parts[0] == FactKind.CLAIM or len(parts) < 2 else parts[1]
