"""Remembers for some weeks which keys `on_delete` has removed, so that a run notices if the source has them again.

Such a row usually returns with its old cursor value, so no incremental run would read it. Other rows that the copy
lacks were filtered, erased or pruned on purpose, and only this record tells the two kinds apart.

The record is `Provenance.deleted_keys`. Each run reads and writes it, so it is bounded: of a very large delete it keeps
an even sample, which still shows that a part of it has returned.
"""

import asyncio
import hashlib
import heapq
from collections.abc import Iterable, Sequence

MAX_DIGESTS = 50_000
DIGEST_BYTES = 6
"""Bytes in a key's digest. With ten million keys and a full record, 1 table in 500 gets a false warning."""


class DeletedKeys:
    """The digests of the deleted keys, by the day of their deletion.

    A key is given as the bytes of `KeySets.spell_keys`, so it is as the sink stores it, after any mask.
    """

    def __init__(self, record: dict[int, bytes]) -> None:
        self._days = {
            day: {data[start : start + DIGEST_BYTES] for start in range(0, len(data), DIGEST_BYTES)}
            for day, data in record.items()
        }

    def encode(self) -> dict[int, bytes]:
        return {day: b"".join(sorted(digests)) for day, digests in self._days.items() if digests}

    async def add_keys(self, chunks: Iterable[Sequence[bytes]], day: int) -> None:
        digests = self._days.pop(day, set())
        for keys in chunks:
            digests.update(map(_hash_key, keys))
            if len(digests) > 2 * MAX_DIGESTS:
                digests = _take_sample(digests, MAX_DIGESTS)
            await asyncio.sleep(0)
        self.remove_digests(digests)
        self._days[day] = digests

        # The largest days give way, so that one large delete does not push out the small ones.
        room = MAX_DIGESTS
        by_size = sorted(self._days, key=lambda other: len(self._days[other]))
        for position, other in enumerate(by_size):
            self._days[other] = _take_sample(self._days[other], room // (len(by_size) - position))
            room -= len(self._days[other])

    async def find_digests(self, chunks: Iterable[Sequence[bytes]]) -> set[bytes]:
        """Return the remembered digests of these keys."""
        known = set[bytes]().union(*self._days.values())
        matches = set[bytes]()
        if known:
            for keys in chunks:
                matches.update(known.intersection(map(_hash_key, keys)))
                await asyncio.sleep(0)
        return matches

    def remove_digests(self, digests: set[bytes]) -> None:
        for remembered in self._days.values():
            remembered.difference_update(digests)


def _hash_key(key: bytes) -> bytes:
    return hashlib.blake2b(key, digest_size=DIGEST_BYTES).digest()


def _take_sample(digests: set[bytes], count: int) -> set[bytes]:
    """Return at most `count` digests. It takes the lowest, which amounts to a random sample of the keys."""
    return digests if len(digests) <= count else set(heapq.nsmallest(count, digests))
