"""Numbers the slots of all regions, and hashes names to slots.

A slot is one number: the code of its home region times `SLOTS`, plus its number within the region. The code
spells the region's name in base-37 digits, so any node can recover the name. The default region has
code 0, so a mesh that names no region has the slots 0 to 4095.

Invariant: `get_region(make_slot(region, number)) == region`, and every slot is below 2**59. Slots are stored and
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

DEFAULT_REGION = "local"
"""The region of nodes that do not name one."""
MAX_REGION_LENGTH = 9
"""Longest region name, in characters: 37**9 * 4096 is below 2**59."""
REGION_PATTERN = re.compile(rf"^[a-z0-9]{{1,{MAX_REGION_LENGTH}}}\Z")

_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_BASE = len(_DIGITS) + 1


@lru_cache(maxsize=1024)
def encode_region(region: str) -> int:
    """Return the code of a region name. Names are left-aligned; digit 0 stands for no character. Raises ValueError for
    an invalid name.
    """
    if region == DEFAULT_REGION:
        return 0
    if REGION_PATTERN.match(region) is None:
        raise ValueError(f"region {region!r} is not valid: use 1 to {MAX_REGION_LENGTH} lower-case letters or digits")
    code = 0
    for position in range(MAX_REGION_LENGTH):
        code = code * _BASE + (_DIGITS.index(region[position]) + 1 if position < len(region) else 0)
    return code


@lru_cache(maxsize=1024)
def _decode_region(code: int) -> str | None:
    if code == 0:
        return DEFAULT_REGION
    if not 0 < code < _BASE**MAX_REGION_LENGTH:
        return None
    digits = []
    for _ in range(MAX_REGION_LENGTH):
        code, digit = divmod(code, _BASE)
        digits.append(digit)
    name = "".join(_DIGITS[digit - 1] if digit else " " for digit in reversed(digits)).rstrip()
    return name if REGION_PATTERN.match(name) and name != DEFAULT_REGION else None


def make_slot(region: str, number: int) -> int:
    """Return the slot with this number within the region."""
    return encode_region(region) * SLOTS + number


@lru_cache(maxsize=SLOTS)
def get_region(slot: int) -> str:
    """Return the home region of a valid slot."""
    name = _decode_region(slot // SLOTS)
    assert name is not None, slot
    return name


def get_slot_in_region(slot: int) -> int:
    """Return the slot's number within its region."""
    return slot % SLOTS


def is_valid_slot(slot: int, slots: int = SLOTS) -> bool:
    """Return True if the slot can exist in a mesh with this many slots per region."""
    return slot >= 0 and slot % SLOTS < slots and _decode_region(slot // SLOTS) is not None


@lru_cache(maxsize=SLOTS)
def format_slot(slot: int, own: str = "") -> str:
    """Format the slot as in task ids: region and hexadecimal number. Leaves the region out if it is `own`."""
    number = f"{get_slot_in_region(slot):03x}"
    return number if get_region(slot) == own else f"{get_region(slot)}-{number}"


GROUP_LINES = 500
"""How many lines of a bulk submit are stored together, as one submission in one slot."""


def digest_to_slot(digest: bytes, slots: int = SLOTS) -> int:
    """Return the slot number for a digest: its first four bytes, modulo the number of slots."""
    return int.from_bytes(digest[:4], "big") % slots


def hash_name(tenant: str, name: str) -> bytes:
    """Return 16 bytes that identify a named task. They are the same on every node and never change."""
    return _hash_parts("name", tenant, name)


def hash_task_name(tenant: str, name: str) -> bytes:
    """Return the 16 bytes that identify a named task and choose its slot.

    Only the part of the name before the first dot chooses the slot. So the tasks `NAME.SINK` of one source are in the
    same slot as a task `NAME`.
    """
    return _hash_parts("name", tenant, name.partition(".")[0])[:4] + _hash_parts("name", tenant, name)[4:]


def hash_submission(tenant: str, key: str, number: int) -> bytes:
    """Return the 16 bytes that identify a submission of unnamed tasks. They are the same on every node.

    Args:
        key: The Idempotency-Key of the request.
        number: Tells apart the submissions into which one request is split.

    """
    return _hash_parts("group", tenant, key, str(number))


def _hash_parts(*parts: str) -> bytes:
    return hashlib.blake2b("\x00".join(parts).encode(), digest_size=16).digest()
