"""Builds and parses task ids: `<region>-<slot, 3 hex>-<submission, 13 base32><index, 3 hex>`.

The id names the slot, so any node can route a request without a lookup.
"""

import base64
import re
from collections.abc import Iterable
from typing import NamedTuple

from sharding.slots import MAX_REGION_LENGTH, format_slot, get_region, make_slot

_ID = re.compile(rf"^([a-z0-9]{{1,{MAX_REGION_LENGTH}}})-([0-9a-f]{{3}})-([a-z2-7]{{13}})([0-9a-f]{{3}})\Z")

SUBMISSION_ID_LENGTH = 13

_CACHED_INDICES = 500
_INDEX_SUFFIXES = [f"{index:03x}" for index in range(_CACHED_INDICES)]
"""The formatted indices of a bulk submit. Formatting them each time would be 2 % of the cost of a small task."""


class TaskId(NamedTuple):
    """The parts of a task id.

    Attributes:
        slot: The slot number, which includes the region.
        submission: The id of the group of tasks that were stored together. A task that was submitted alone is a
            submission of one.
        task_index: The position of the task in its submission, from 0 to 4095.

    """

    slot: int
    submission: str
    task_index: int

    @property
    def region(self) -> str:
        return get_region(self.slot)

    def __str__(self) -> str:
        return f"{format_slot(self.slot)}-{self.submission}{self.task_index:03x}"


def format_task_ids(slot: int, submission: str, indices: Iterable[int]) -> list[str]:
    """Return the ids of many tasks of one submission."""
    prefix = f"{format_slot(slot)}-{submission}"
    return [prefix + (_INDEX_SUFFIXES[index] if 0 <= index < _CACHED_INDICES else f"{index:03x}") for index in indices]


def parse_task_indices(ids: Iterable[str]) -> list[int]:
    """Return each task's index in its submission: the reverse of `format_task_ids`."""
    return [int(text[-3:], 16) for text in ids]


def is_single_submission(ids: list[str]) -> bool:
    """Check whether the list is not empty and all its ids belong to the same submission."""
    first = parse_task_id(ids[0]) if ids else None
    try:
        return first is not None and ids == format_task_ids(first.slot, first.submission, parse_task_indices(ids))
    except ValueError:
        return False


def derive_submission_id(digest: bytes) -> str:
    """Derive the id of a submission from its 16-byte digest.

    The id is 13 base32 characters (65 bits) of the bytes 4 to 13. The bytes 0 to 3 choose the slot.
    """
    return base64.b32encode(digest[4:14]).decode().lower()[:SUBMISSION_ID_LENGTH]


def parse_task_id(text: str) -> TaskId | None:
    """Return the parts of a task id, or None if the text is not a task id."""
    if (match := _ID.match(text)) is None:
        return None
    region, slot, submission, index = match.groups()
    return TaskId(make_slot(region, int(slot, 16)), submission, int(index, 16))
