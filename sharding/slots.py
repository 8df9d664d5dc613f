"""Numbers the slots of all regions, and hashes names to slots.

A slot is one number: the code of its home region times `SLOTS`, plus its number within the region. The code
spells the region's name in base-37 digits, so any node can recover the name. The default region has
code 0, so a mesh that names no region has the slots 0 to 4095.

Invariant: `region_of(slot_in(region, number)) == region`, and every slot is below 2**59. Slots are stored and
sent as signed 64-bit integers.

Names that users choose are hashed with BLAKE2b, so that nobody can aim many names at one slot.
"""

import hashlib
import re
from functools import lru_cache

SLOTS = 4096
"""Slots per region; fixed for the life of a region. Measured load of the busiest node relative to the mean: 1.00 with
3 nodes, 1.21 with 50. With 1024 slots it was 1.41 for 50 nodes.
"""

LOCAL = "local"
"""The region of nodes that do not name one."""
MAX_NAME = 9
"""Longest region name, in characters: 37**9 * 4096 is below 2**59."""
REGION = re.compile(rf"^[a-z0-9]{{1,{MAX_NAME}}}\Z")

_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_BASE = len(_DIGITS) + 1


@lru_cache(maxsize=1024)
def code_of(region: str) -> int:
    """The code of a region name. Names are left-aligned; digit 0 stands for no character. Raises ValueError for
    an invalid name.
    """
    if region == LOCAL:
        return 0
    if REGION.match(region) is None:
        raise ValueError(f"region {region!r} is not valid: use 1 to {MAX_NAME} lower-case letters or digits")
    code = 0
    for place in range(MAX_NAME):
        code = code * _BASE + (_DIGITS.index(region[place]) + 1 if place < len(region) else 0)
    return code


@lru_cache(maxsize=1024)
def _name_of(code: int) -> str | None:
    if code == 0:
        return LOCAL
    if not 0 < code < _BASE**MAX_NAME:
        return None
    digits = []
    for _ in range(MAX_NAME):
        code, digit = divmod(code, _BASE)
        digits.append(digit)
    name = "".join(_DIGITS[digit - 1] if digit else " " for digit in reversed(digits)).rstrip()
    return name if REGION.match(name) and name != LOCAL else None


def slot_in(region: str, number: int) -> int:
    """The slot with this number within the region."""
    return code_of(region) * SLOTS + number


@lru_cache(maxsize=SLOTS)
def region_of(slot: int) -> str:
    """The home region of a valid slot."""
    name = _name_of(slot // SLOTS)
    assert name is not None, slot
    return name


def number_of(slot: int) -> int:
    """The slot's number within its region."""
    return slot % SLOTS


def valid(slot: int, slots: int = SLOTS) -> bool:
    """Returns True if the slot can exist in a mesh with this many slots per region."""
    return slot >= 0 and slot % SLOTS < slots and _name_of(slot // SLOTS) is not None


@lru_cache(maxsize=SLOTS)
def shown(slot: int, own: str = "") -> str:
    """The slot as it appears in task ids: region and hexadecimal number. Leaves the region out if it is `own`."""
    number = f"{number_of(slot):03x}"
    return number if region_of(slot) == own else f"{region_of(slot)}-{number}"


GROUP_LINES = 500
"""Lines of a bulk submit that are stored together in one slot."""


def slot_of(digest: bytes, slots: int = SLOTS) -> int:
    """The slot number for a digest: its first four bytes, modulo the number of slots."""
    return int.from_bytes(digest[:4], "big") % slots


def named_digest(tenant: str, name: str) -> bytes:
    """16 bytes that identify a named task. They are the same on every node and never change."""
    return _digest("name", tenant, name)


def task_digest(tenant: str, name: str) -> bytes:
    """Like `named_digest`, but all tasks NAME.SINK of one source share a slot, the same as a task NAME."""
    return _digest("name", tenant, name.partition(".")[0])[:4] + _digest("name", tenant, name)[4:]


def group_digest(tenant: str, key: str, group: int) -> bytes:
    """16 bytes that identify one group of a submit under an Idempotency-Key. They are the same on every node."""
    return _digest("group", tenant, key, str(group))


def _digest(*parts: str) -> bytes:
    joined = "\x00".join(parts)
    return hashlib.blake2b(joined.encode(), digest_size=16).digest()
