"""Detects how a file is compressed: by its suffix, else by its first bytes.

Formats that no source reads (LZ4, 7-Zip and others) are refused by name, so that they are never read as text.
"""

import re
from typing import Literal, NamedTuple

from collect_node._plugin.options import InvalidOption

Compression = Literal["auto", "none", "gzip", "bz2", "xz", "zstd", "zip", "tar"]

SUFFIXES: dict[str, Compression] = {
    ".gz": "gzip", ".bz2": "bz2", ".xz": "xz", ".lzma": "xz", ".zst": "zstd", ".zstd": "zstd", ".zip": "zip",
    **dict.fromkeys((".tar", ".tgz", ".tbz", ".tbz2", ".txz", ".tzst"), "tar"),
}  # fmt: skip
ARCHIVES = ("zip", "tar")
UNSUPPORTED = {
    ".lz4": "LZ4",
    ".lz": "lzip",
    ".lzo": "LZO",
    ".br": "Brotli",
    ".sz": "Snappy",
    ".z": "compress",
    ".7z": "7-Zip",
    ".rar": "RAR",
}
MAGIC_BYTES: tuple[tuple[Compression, re.Pattern[bytes]], ...] = (
    ("gzip", re.compile(rb"\x1f\x8b\x08")),
    ("bz2", re.compile(rb"BZh[1-9]1AY&SY")),  # the first four bytes alone could be text
    ("xz", re.compile(rb"\xfd7zXZ\x00")),
    ("zstd", re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")),  # pzstd begins with a skippable frame
)
ZIP_MAGIC = b"PK\x03\x04"
"""Spreadsheets and programs begin with these bytes too, so these bytes alone do not mark a file as an archive."""
UNSUPPORTED_BYTES = (
    (b"\x04\x22\x4d\x18", "LZ4"),
    (b"LZIP\x01", "lzip"),
    (b"\xff\x06\x00\x00sNaPpY", "Snappy"),
    (b"\x1f\x9d", "compress"),
    (b"7z\xbc\xaf\x27\x1c", "7-Zip"),
    (b"Rar!\x1a\x07", "RAR"),
)
SUPPORTED_FORMATS = "plain text, .gz, .bz2, .xz, .lzma, .zst, .zip, .tar"


class Member(NamedTuple):
    """A file in an archive. `offset`: where its content begins in a tar archive; -1 if the content is not stored."""

    name: str
    size: int
    checksum: int
    offset: int = 0


def _build_unsupported_error(format_name: str) -> InvalidOption:
    remedy = 'unpack it, or compress it with gzip, bzip2, xz or zstd; to read its raw bytes, set compression = "none"'
    message = f"is packed with {format_name}, which is not supported"
    return InvalidOption("path", message, allowed=SUPPORTED_FORMATS, remedy=remedy)


def detect_codec_by_suffix(name: str) -> Compression | None:
    """Return the compression that the suffix names; None if it names none. Raises InvalidOption."""
    _, *parts = name.rstrip("/").rpartition("/")[2].lstrip(".").lower().split(".")  # pathlib takes ten times as long
    suffixes = [f".{part}" for part in parts]
    last = suffixes[-1] if suffixes else ""
    if last in UNSUPPORTED:
        raise _build_unsupported_error(UNSUPPORTED[last])
    codec = SUFFIXES.get(last)
    return "tar" if suffixes[-2:-1] == [".tar"] and codec not in (None, "zip") else codec


def detect_codec(name: str, first: bytes, *, is_workbook: bool = False) -> Compression:
    """Detect the compression of a file that begins with these bytes; "none" for a plain file. Raises InvalidOption."""
    if (named := detect_codec_by_suffix(name)) is not None:
        return named
    for magic, format_name in UNSUPPORTED_BYTES:
        if first.startswith(magic):
            raise _build_unsupported_error(format_name)
    if first.startswith(ZIP_MAGIC) and not is_workbook:
        raise InvalidOption(
            "path",
            "is a zip archive without the suffix .zip",
            allowed=SUPPORTED_FORMATS,
            remedy='to read its members, set compression = "zip"; for a workbook, use plugin = "excel"',
        )
    return detect_codec_by_content(first)


def detect_codec_by_content(first: bytes) -> Compression:
    return next((codec for codec, pattern in MAGIC_BYTES if pattern.match(first)), "none")
