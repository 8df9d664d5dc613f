"""Carries a fact that may be too large for an envelope as compressed pieces. It counts when all of them are there.

The key of a piece ends with a hash of the whole fact, then the piece's number. So pieces of different facts never mix.
"""

import zlib
from collections.abc import Iterator
from typing import TypeVar

import msgspec
import xxhash

from state.facts import Fact, Piece, Plan, encode, key_of

SINCE = 2
"""The protocol that introduced pieces."""
LARGEST_FACT = 900 << 10
"""The size of the largest fact that fits into an envelope, in bytes."""
PIECE = 200 << 10
LARGEST_WHOLE = 64 << 20

Whole = TypeVar("Whole", bound=Fact)


def split(key: str, fact: Fact) -> Iterator[tuple[str, Piece]]:
    data = zlib.compress(encode(fact), 1)
    name, starts = xxhash.xxh3_64_hexdigest(data), range(0, len(data), PIECE)
    for number, start in enumerate(starts):
        yield key_of(key, name, number), Piece(len(starts), data[start : start + PIECE])


def of_plan(plan: Plan, *place: object) -> list[tuple[str, Fact]]:
    """The keys and facts that record a plan. place: batch, index, run and writer."""
    if len(encode(plan)) <= LARGEST_FACT:
        return [(key_of("p", *place), plan)]
    return list(split(key_of("z", *place), plan))


def assembled(
    waiting: dict[str, dict[int, bytes]], key: str, piece: Piece, kind: type[Whole]
) -> Whole | None:
    """Adds a piece to `waiting`. Returns the whole fact if no piece is missing. Raises ValueError, DecodeError."""
    name, _, number = key.rpartition("|")
    found = waiting.setdefault(name, {})
    found[int(number)] = piece.data
    if len(found) < piece.count:
        return None
    del waiting[name]
    try:
        data = zlib.decompressobj().decompress(b"".join(found[at] for at in sorted(found)), LARGEST_WHOLE)
    except zlib.error as error:
        raise ValueError(f"damaged pieces: {error}") from None
    return msgspec.msgpack.decode(data, type=kind)
