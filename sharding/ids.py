"""Builds and parses task ids: `<region>-<slot, 3 hex>-<batch, 13 base32><index, 3 hex>`.

The id names the slot, so any node can route a request without a lookup.
"""

import base64
import re
from collections.abc import Iterable
from typing import NamedTuple

from sharding.slots import MAX_NAME, region_of, shown, slot_in

_ID = re.compile(rf"^([a-z0-9]{{1,{MAX_NAME}}})-([0-9a-f]{{3}})-([a-z2-7]{{13}})([0-9a-f]{{3}})\Z")

BATCH_LENGTH = 13

_COMMON = 500
_PLACES = [f"{place:03x}" for place in range(_COMMON)]
"""The formatted indices of a bulk submit. Formatting them each time would be 2 % of the cost of a small task."""


class TaskId(NamedTuple):
    """slot: the slot number, which includes the region. place: index in the batch, 0 to 4095. A task that was
    submitted alone is a batch of one.
    """

    slot: int
    batch: str
    place: int

    @property
    def region(self) -> str:
        """The home region."""
        return region_of(self.slot)

    def __str__(self) -> str:
        return f"{shown(self.slot)}-{self.batch}{self.place:03x}"


def ids_in(slot: int, batch: str, places: Iterable[int]) -> list[str]:
    """The ids of many tasks of one batch."""
    prefix = f"{shown(slot)}-{batch}"
    return [prefix + (_PLACES[place] if 0 <= place < _COMMON else f"{place:03x}") for place in places]


def places_of(ids: Iterable[str]) -> list[int]:
    """The reverse of `ids_in`."""
    return [int(text[-3:], 16) for text in ids]


def of_one_batch(ids: list[str]) -> bool:
    """Whether the list is not empty and all its ids belong to the same batch."""
    first = parse(ids[0]) if ids else None
    try:
        return first is not None and ids == ids_in(first.slot, first.batch, places_of(ids))
    except ValueError:
        return False


def batch_name(digest: bytes) -> str:
    """13 base32 characters (65 bits) from bytes 4 to 13 of a 16-byte digest. Its first four bytes choose the slot."""
    return base64.b32encode(digest[4:14]).decode().lower()[:BATCH_LENGTH]


def parse(text: str) -> TaskId | None:
    """The parts of a task id, or None if the text is not a task id."""
    match = _ID.match(text)
    if match is None:
        return None
    region, slot, batch, index = match.groups()
    return TaskId(slot_in(region, int(slot, 16)), batch, int(index, 16))
