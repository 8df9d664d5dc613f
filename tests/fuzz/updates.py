"""Hostile CRDT updates: Yjs update format 1, written by hand, so that every length and id can lie.

An update is `clients { structs client clock struct… }… deletes { client ranges { clock length }… }…`, all
numbers varints. Much of what this writes the library would take, die of, or let spread (see `state.document`).
"""

import random
from dataclasses import dataclass

ROOT = b"f"
ODD_NUMBERS = (
    0,
    1,
    2,
    127,
    128,
    4096,
    4097,
    2**31,
    2**32 - 1,
    2**32,
    2**53 - 1,
    2**53,
    2**56,
    2**63,
    2**64 - 1,
)
ODD_KEYS = (
    b"",
    b"e|a.1",
    b"e|b.1",
    b"e|c.9",
    b"e|z.3|more",
    b"z|a.1",
    b"|||||",
    b"w|p|x|a.1",
    b"d|p|-1|r|a.1|0",
    b"d|p|" + b"9" * 400 + b"|r|a.1|0",
    b"\xff\xfe",  # not UTF-8
    b"\xed\xa0\x80",  # a lone surrogate
    b"\xc0\x80",  # an overlong NUL
    b"k\x00k",
    b"k" * 5000,
)
LARGE_VALUE_BYTES = 1 << 20
"""Bytes of a value that is refused for its size; an update of sixty of them would only fill the memory of the fuzzer"""
GC, SKIP, DELETED, JSON, BINARY, STRING, EMBED, FORMAT, TYPE, ANY, DOC, MOVE = (
    0,
    10,
    1,
    2,
    3,
    4,
    5,
    6,
    7,
    8,
    9,
    11,
)
CONTENTS = (DELETED, JSON, BINARY, STRING, EMBED, FORMAT, TYPE, ANY, DOC, MOVE)


def encode_varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def prefix_length(data: bytes) -> bytes:
    return encode_varint(len(data)) + data


def encode_any(data: bytes) -> bytes:
    """lib0 `Any` of one byte string: the only value that this program writes."""
    return bytes((116,)) + prefix_length(data)


def encode_entry(key: bytes, data: bytes) -> bytes:
    """As `state.document` writes a new key."""
    return b"\x28\x01" + prefix_length(ROOT) + prefix_length(key) + encode_varint(1) + encode_any(data)


def encode_overwrite(client: int, clock: int, data: bytes) -> bytes:
    return b"\xa8" + encode_varint(client) + encode_varint(clock) + encode_varint(1) + encode_any(data)


@dataclass(frozen=True, slots=True)
class Block:
    """Structs of one client; `count` may lie."""

    client: int
    clock: int
    structs: tuple[bytes, ...]
    count: int | None = None

    def encode(self) -> bytes:
        count = len(self.structs) if self.count is None else self.count
        return encode_varint(count) + encode_varint(self.client) + encode_varint(self.clock) + b"".join(self.structs)


@dataclass(frozen=True, slots=True)
class Deletes:
    client: int
    ranges: tuple[tuple[int, int], ...]
    count: int | None = None

    def encode(self) -> bytes:
        count = len(self.ranges) if self.count is None else self.count
        ranges = b"".join(encode_varint(clock) + encode_varint(length) for clock, length in self.ranges)
        return encode_varint(self.client) + encode_varint(count) + ranges


def encode_update(blocks: tuple[Block, ...] = (), deletes: tuple[Deletes, ...] = ()) -> bytes:
    return b"".join(
        (
            encode_varint(len(blocks)),
            *(block.encode() for block in blocks),
            encode_varint(len(deletes)),
            *(deletion.encode() for deletion in deletes),
        )
    )


@dataclass(frozen=True, slots=True)
class KnownClocks:
    """What the writer of a hostile update knows: the next clock of its client, and of another's."""

    client: int
    clock: int
    other: int
    other_clock: int


class HostileUpdates:
    """Draws updates: valid ones, ones with a few false fields, and entirely malformed ones."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng

    def draw_update(self, aim: KnownClocks, key: bytes, data: bytes) -> bytes:
        rng = self.rng
        blocks = [
            Block(self._draw_client(aim), self._draw_clock(aim), self._draw_structs(aim, key, data), self._draw_count())
        ]
        deletes: list[Deletes] = []
        if rng.random() < 0.1:
            blocks.append(Block(self._draw_client(aim, 0.5), self._draw_clock(aim), self._draw_structs(aim, key, data)))
        if rng.random() < 0.1:
            blocks.clear()
        if rng.random() < 0.3:
            deletes.append(self._draw_deletes(aim))
        return encode_update(tuple(blocks), tuple(deletes))

    def _draw_client(self, aim: KnownClocks, odd: float = 0.12) -> int:
        if self.rng.random() >= odd:
            return aim.client
        return self.rng.choice((aim.other, aim.client + 1, aim.client | 1 << 53, aim.client + (1 << 32), *ODD_NUMBERS))

    def _draw_clock(self, aim: KnownClocks) -> int:
        if self.rng.random() < 0.85:
            return aim.clock
        return self.rng.choice((max(0, aim.clock - 1), aim.clock + 1, aim.other_clock, *ODD_NUMBERS))

    def _draw_count(self) -> int | None:
        return self.rng.choice(ODD_NUMBERS) if self.rng.random() < 0.06 else None

    def _draw_structs(self, aim: KnownClocks, key: bytes, data: bytes) -> tuple[bytes, ...]:
        many = 1 if self.rng.random() < 0.7 or len(data) > LARGE_VALUE_BYTES else self.rng.choice((2, 3, 8, 60))
        return tuple(self._draw_struct(aim, key + b"|%d" % n * (n > 0), data, n) for n in range(many))

    def _draw_struct(self, aim: KnownClocks, key: bytes, data: bytes, n: int) -> bytes:
        rng = self.rng
        if rng.random() < 0.6:
            key = rng.choice(ODD_KEYS) if rng.random() < 0.15 else key
            return encode_entry(key, data)
        match rng.randrange(8):
            case 0:
                return bytes((rng.choice((GC, SKIP)),)) + encode_varint(rng.choice(ODD_NUMBERS))
            case 1 | 2:
                return encode_overwrite(self._draw_client(aim), max(0, self._draw_clock(aim) - 1), data)
            case 3:
                return self._draw_nested_arrays(key)
            case 4:
                return encode_entry(key, data)[: rng.randrange(1, 12)]
            case 5:
                return (
                    b"\x28\x01"
                    + prefix_length(rng.choice((b"", b"g", b"f\x00", b"\xff")))
                    + encode_entry(key, data)[4:]
                )
            case 6:
                return encode_entry(key, data)[: -len(data) - 2] + self._draw_mislabelled_value(data)
            case _:
                return self._draw_item(aim, key)

    def _draw_mislabelled_value(self, data: bytes) -> bytes:
        """A value of another kind, or one whose length is not its own."""
        rng = self.rng
        kind = rng.choice((116, 116, *range(116, 128)))
        return bytes((kind,)) + encode_varint(rng.choice((len(data), len(data) + 1, *ODD_NUMBERS))) + data

    def _draw_nested_arrays(self, key: bytes) -> bytes:
        """Arrays within arrays, two bytes a level: 30,000 levels end the process that decodes them."""
        depth = self.rng.choice((1, 33, 1000, 40_000))
        return b"\x28\x01" + prefix_length(ROOT) + prefix_length(key) + encode_varint(1) + b"\x75\x01" * depth + b"\x7e"

    def _draw_item(self, aim: KnownClocks, key: bytes) -> bytes:
        """An item of any kind with any of origin, right origin and key."""
        rng = self.rng
        flags = rng.choice((0, 0x20, 0x40, 0x80, 0xC0, 0xE0, 0xA0, 0x60))
        encoded = bytearray((flags | rng.choice(CONTENTS),))
        for flag in (0x80, 0x40):
            if flags & flag:
                encoded += encode_varint(self._draw_client(aim, 0.4)) + encode_varint(self._draw_clock(aim))
        if not flags & 0xC0:
            encoded += (
                b"\x01" + prefix_length(ROOT)
                if rng.random() < 0.7
                else b"\x00" + encode_varint(aim.other) + encode_varint(0)
            )
            if flags & 0x20:
                encoded += prefix_length(key)
        return bytes(encoded) + self._draw_content(encoded[0] & 0x1F)

    def _draw_content(self, kind: int) -> bytes:
        rng = self.rng
        match kind:
            case _ if kind == DELETED:
                return encode_varint(rng.choice(ODD_NUMBERS))
            case _ if kind == TYPE:
                return bytes((rng.randrange(8),)) + prefix_length(b"x")
            case _ if kind in (ANY, JSON):
                return encode_varint(rng.choice((1, 2, *ODD_NUMBERS))) + encode_any(b"v")
            case _:
                return prefix_length(rng.randbytes(rng.randrange(6)))

    def _draw_deletes(self, aim: KnownClocks) -> Deletes:
        rng = self.rng
        ranges = tuple(
            (rng.choice((0, aim.clock, *ODD_NUMBERS)), rng.choice((1, *ODD_NUMBERS))) for _ in range(rng.randint(1, 3))
        )
        return Deletes(self._draw_client(aim, 0.3), ranges, self._draw_count())
