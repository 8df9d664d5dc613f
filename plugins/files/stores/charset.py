"""Reads text whose encoding is not based on ASCII, such as UTF-16, as UTF-8.

Lines and delimiters can be found in the bytes of UTF-8, Latin-1 and most other encodings. In the others a byte that
looks like a line end may be half a character.
"""

import codecs
import functools
import io
from typing import IO, Any

from collect_node._plugin.options import InvalidOption

UTF8 = "utf-8"
_ASCII = bytes(range(128))
_BYTE_ORDER_MARKS = (  # UTF-32 first, because its mark begins with the UTF-16 mark
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def _replace_undecodable(error: UnicodeError) -> tuple[str, int]:
    """Replace bytes that do not decode by a byte that is invalid in UTF-8, so that the record becomes a dead letter."""
    assert isinstance(error, UnicodeDecodeError)
    return "\udcff", error.end


codecs.register_error("collect.lost", _replace_undecodable)


def check_encoding_name(encoding: str) -> None:
    """Raise InvalidOption unless the option `encoding` names an encoding of text."""
    try:
        "a".encode(encoding)
    except (LookupError, ValueError):
        allowed = 'the name of an encoding, such as "cp1252" or "utf-16"'
        raise InvalidOption("encoding", "is not known", allowed=allowed) from None


def detect_wide_encoding(encoding: str, first: bytes) -> str:
    """Return the encoding of a text that must be transcoded before it is split into lines, else "".

    `first`: the first bytes. A byte order mark overrides `encoding`.
    """
    for mark, name in _BYTE_ORDER_MARKS:
        if first.startswith(mark):
            return name
    return "" if _is_ascii_compatible(encoding) else encoding


@functools.lru_cache(maxsize=64)
def _is_ascii_compatible(encoding: str) -> bool:
    """Check whether an ASCII byte always means that character. In ISO 2022 an escape character changes its meaning."""
    try:
        has_escapes = b"\x1b" in "\u65e5\uac00".encode(encoding, "ignore")
        return _ASCII.decode(encoding) == _ASCII.decode("ascii") and not has_escapes
    except UnicodeError:
        return False


def ensure_utf8_stream(stream: IO[bytes], encoding: str) -> tuple[IO[bytes], str]:
    """Return the stream, transcoded to UTF-8 if necessary, and its resulting encoding."""
    wide_encoding = detect_wide_encoding(encoding, stream.read(4))
    stream.seek(0)
    if not wide_encoding:
        return stream, encoding
    return io.BufferedReader(Utf8Transcoder(stream, wide_encoding), 1 << 16), UTF8


class Utf8Transcoder(io.RawIOBase):
    """Reads `stream` as UTF-8."""

    def __init__(self, stream: IO[bytes], encoding: str) -> None:
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder(encoding)("collect.lost")
        self._ready = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready:
            chunk = self._stream.read(len(buffer))
            self._ready = self._decoder.decode(chunk, final=not chunk).encode(UTF8, "surrogateescape")
            if not chunk:
                break
        data = self._ready[: len(buffer)]
        self._ready = self._ready[len(buffer) :]
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._stream.close()
        super().close()


@functools.lru_cache(maxsize=16)
def is_ascii_superset(encoding: str) -> bool:
    """Check whether each byte below 128 is always its ASCII character, as in UTF-8 and the Western code pages."""
    return codecs.lookup(encoding).name.startswith(("utf-8", "ascii", "iso8859", "cp125", "cp437", "cp85", "mac-roman"))
