"""Stores a small file, such as an Airbyte manifest, in an option of a task.

An option holds the text itself, or the compressed text in a `data:` URL. Any other value is a path.
"""

import base64
import lzma

PREFIX = "data:application/x-xz;base64,"
MAX_BYTES = 8 << 20
MAX_EMBEDDED_BYTES = 63 << 10
"""A task may have 64 KiB."""


def is_embedded(value: str) -> bool:
    """Check whether an option holds a file, and not its path."""
    return value.startswith((PREFIX, "{")) or "\n" in value


def embed_file(content: bytes) -> str:
    """Return the value of an option that holds this content."""
    return PREFIX + base64.b64encode(lzma.compress(content)).decode()


def extract_file(value: str) -> bytes:
    """Return the content of an embedded file. Raises ValueError if it is damaged or too large."""
    if not value.startswith(PREFIX):
        return value.encode()
    decompressor = lzma.LZMADecompressor(memlimit=128 << 20)
    try:
        content = decompressor.decompress(base64.b64decode(value.removeprefix(PREFIX)), MAX_BYTES)
    except (lzma.LZMAError, ValueError):
        content = b""
    if not decompressor.eof:
        raise ValueError(f"is damaged, or larger than {MAX_BYTES >> 20} MiB")
    return content
