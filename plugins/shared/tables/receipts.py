"""Remembers which small tasks have stored their rows in a destination, in a few bits for each.

The tasks of one submission mostly leave equal states in a sink. So a sink keeps one `Receipts` for a submission, which
has each distinct state once, with a bitmap of its tasks. Receipts never expire: they keep a node that was frozen for
any time from storing a task's rows again.
"""

import base64
import re
import zlib
from collections.abc import Iterable
from typing import NamedTuple, Self

import msgspec

_TASK_ID = re.compile(r"([a-z0-9]+-[0-9a-f]{3}-[a-z2-7]{13})([0-9a-f]{3})")
"""See `sharding.ids`, which plugins may not import."""
_FIELD_PREFIX = "field:"


class TaskPlace(NamedTuple):
    """A task, as its submission and its number there."""

    submission: str
    number: int


def parse_task_place(task: str) -> TaskPlace | None:
    """Split the id of a task. Returns None for any other name of a writer, which cannot have a receipt."""
    match = _TASK_ID.fullmatch(task)
    return TaskPlace(match[1], int(match[2], 16)) if match else None


def locate_receipt(task: str) -> TaskPlace | None:
    """Do what `parse_task_place` does, for a database, which lists a submission among its tasks under a special name.

    The first task of a submission keeps its own state. So a task that is submitted alone needs no second entry.
    """
    match = _TASK_ID.fullmatch(task)
    return TaskPlace(f"(submission {match[1]})", int(match[2], 16)) if match and match[2] != "000" else None


class Receipts:
    """The states that the tasks of one submission have left. A state is a text that only its sink understands."""

    def __init__(self) -> None:
        self._bitmaps: dict[str, int] = {}

    def find_state(self, number: int) -> str | None:
        for state, bitmap in self._bitmaps.items():
            if bitmap >> number & 1:
                return state
        return None

    def list_states(self) -> list[str]:
        return list(self._bitmaps)

    def add_state(self, number: int, state: str) -> None:
        """Record the state of a task that has none yet."""
        self._bitmaps[state] = self._bitmaps.get(state, 0) | 1 << number

    def add_receipt(self, number: int, state: str, fields: Iterable[str]) -> None:
        """Record a state and the written fields. Each field has a bitmap, because documents combine them freely."""
        bit = 1 << number
        for part in (state, *[_FIELD_PREFIX + field for field in fields]):
            self._bitmaps[part] = self._bitmaps.get(part, 0) | bit

    def pop_receipt(self, number: int) -> tuple[str, list[str]] | None:
        """Forget a task, and return what `add_receipt` has recorded."""
        parts = [part for part, bitmap in self._bitmaps.items() if bitmap >> number & 1]
        for part in parts:
            self._bitmaps[part] ^= 1 << number
            if not self._bitmaps[part]:
                del self._bitmaps[part]
        if not parts:
            return None

        [state] = (part for part in parts if not part.startswith(_FIELD_PREFIX))
        return state, sorted(part.removeprefix(_FIELD_PREFIX) for part in parts if part != state)

    def encode(self) -> str:
        """Return ASCII text. It is compressed, because states that differ still have most of their text in common."""
        bitmaps = {state: f"{bitmap:x}" for state, bitmap in self._bitmaps.items()}
        return base64.b64encode(zlib.compress(msgspec.json.encode(bitmaps))).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        bitmaps = msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=dict[str, str])
        receipts = cls()
        receipts._bitmaps = {state: int(bitmap, 16) for state, bitmap in bitmaps.items()}
        return receipts
