"""Keeps the columns of a table in a checkpoint, which every commit stores, in little space."""

import base64
import zlib
from typing import Any, TypeVar

import msgspec

T = TypeVar("T")


def pack_definition(definition: Any) -> str:
    """Return a short text for a JSON value or a struct."""
    return base64.b64encode(zlib.compress(msgspec.json.encode(definition), wbits=-zlib.MAX_WBITS)).decode()


def unpack_definition(text: str, kind: type[T]) -> T:
    """Undo `pack_definition`."""
    return msgspec.json.decode(zlib.decompress(base64.b64decode(text), wbits=-zlib.MAX_WBITS), type=kind)
