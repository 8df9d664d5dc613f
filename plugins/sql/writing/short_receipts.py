"""Stores the receipt of a task as its difference from the first receipt of the same table.

The receipts of one application differ in little more than the time of the submit, a hash of the request, and an
encrypted position. So the first one is kept in full, in a row of its own that never changes. Each later one is
compressed with the first as a preset dictionary (RFC 1951), which needs no knowledge of their fields. A receipt that
has little in common with the first only saves less.
"""

import base64
import binascii
import contextlib
import io
import re
import zlib
from collections.abc import Callable
from typing import NamedTuple

from collect_node.plugin import Permanent

SHORT_PREFIX = "~"
FIRST_RECEIPT = "(first receipt)"
"""Takes the place of a task in the row that holds the first receipt of a table."""
_RAW_DEFLATE = -12
"""A window of 4 KiB, without the ten bytes of zlib's header and checksum."""
_CHECKSUM_BYTES = 2
_END_OF_TEXT = b"\0"


class _Spelling(NamedTuple):
    """A way in which a receipt writes `size` bytes as text."""

    pattern: bytes
    size: int
    parse: Callable[[bytes], bytes]
    format: Callable[[bytes], bytes]


_SPELLINGS = {
    1: _Spelling(rb"[A-Za-z0-9+/]{64}", 48, base64.b64decode, base64.b64encode),  # an encrypted position
    2: _Spelling(rb"[0-9a-f]{16}", 8, binascii.unhexlify, binascii.hexlify),  # a hash
    3: _Spelling(rb"[1-9][0-9]{12}", 6, lambda text: int(text).to_bytes(6), lambda data: b"%d" % int.from_bytes(data)),
}
"""By the number of the control character that marks its place, which JSON would escape. The third is milliseconds."""
_SPELLED_BYTES = re.compile(b"|".join(b"(%b)" % spelling.pattern for spelling in _SPELLINGS.values()))
_MARK = re.compile(b"[%b]" % bytes(_SPELLINGS))


def shorten_receipt(receipt: str, first: str) -> str:
    """Return printable ASCII from which `expand_receipt` gets `receipt` back. Both arguments are JSON with a prefix."""
    packed = _pack_text(receipt)
    compressor = zlib.compressobj(wbits=_RAW_DEFLATE, memLevel=5, zdict=_pack_text(first))
    data = _compute_checksum(packed) + compressor.compress(packed) + compressor.flush()
    return SHORT_PREFIX + base64.b85encode(data).decode()


def expand_receipt(stored: str, first: str) -> str:
    """Return a receipt in full. A text that was not shortened is returned as it is.

    Raises Permanent if `first` is not the receipt with which it was shortened.
    """
    if not stored.startswith(SHORT_PREFIX):
        return stored

    with contextlib.suppress(ValueError, zlib.error):
        data = base64.b85decode(stored.removeprefix(SHORT_PREFIX))
        packed = zlib.decompressobj(_RAW_DEFLATE, zdict=_pack_text(first)).decompress(data[_CHECKSUM_BYTES:])
        if _compute_checksum(packed) == data[:_CHECKSUM_BYTES]:
            return _unpack_text(packed)
    raise Permanent(
        f"the receipt of a task cannot be read, because the row {FIRST_RECEIPT!r} in _collect_identities was changed "
        "or deleted; restore that row. The task has already stored its records",
        code="checkpoint",
    )


def _pack_text(text: str) -> bytes:
    """Move the ciphertexts, hashes and times to the end, as bytes. What is left mostly equals the first receipt."""
    values = []

    def take_value(match: re.Match[bytes]) -> bytes:
        assert match.lastindex is not None
        values.append(_SPELLINGS[match.lastindex].parse(match[0]))
        return bytes([match.lastindex])

    marked = _SPELLED_BYTES.sub(take_value, text.encode())
    return marked + _END_OF_TEXT + b"".join(values)


def _unpack_text(packed: bytes) -> str:
    marked, _, rest = packed.partition(_END_OF_TEXT)
    values = io.BytesIO(rest)

    def spell_value(mark: re.Match[bytes]) -> bytes:
        spelling = _SPELLINGS[ord(mark[0])]
        return spelling.format(values.read(spelling.size))

    return _MARK.sub(spell_value, marked).decode()


def _compute_checksum(data: bytes) -> bytes:
    return binascii.crc_hqx(data, 0).to_bytes(_CHECKSUM_BYTES)
