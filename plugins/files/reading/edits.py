"""Finds out whether the bytes that an earlier run has read from a file were edited since.

A file is recognised by its first and last bytes. They stay the same if an export is written again and a value in its
middle has changed to another of the same length. So the state also has a checksum of all bytes that were read. It is
verified only if the size of the file or the time of its last write has changed.

This concerns local files and those on SFTP servers. Other stores report a version, and archives have checksums.
"""

import zlib
from typing import NamedTuple

from plugins.files.stores.inputs import FINGERPRINT_HEAD_BYTES, InputFile, hash_text, translate_read_errors

MAX_CHECKED_BYTES = 1 << 30
"""Bytes that a plan reads for new checksums, in all files together, and the most for one file. They take a second."""
REMOTE_COST = 64
"""A byte on a server counts as this many."""
UNKNOWN = -1
"""In place of a checksum that would have taken too long."""
REPORTED = -2
"""The same, after the user has been told."""


class ReadBytes(NamedTuple):
    """What a run has read of a file: the bytes up to `end`, or with None, the whole of a file that is not plain.

    `stamp`: a hash of the file's stamp at that time; "" if the file needs no checksum. `checksum`: the CRC-32.
    """

    end: int | None
    stamp: str = ""
    checksum: int = UNKNOWN

    def is_outdated(self, input_file: InputFile) -> bool:
        """Check whether the file has been written to since."""
        return bool(self.stamp) and self.stamp != hash_text(input_file.file.stamp)

    def may_hide_edit(self, input_file: InputFile) -> bool:
        """Check whether the file has been written to, and there is no checksum to compare."""
        return self.checksum < 0 and self.is_outdated(input_file)

    def is_edited(self, input_file: InputFile) -> bool:
        """Check whether these bytes are known to differ now."""
        if self.checksum < 0 or not self.is_outdated(input_file):
            return False
        return _compute_checksum(input_file, self.end) != self.checksum


class ReadRecorder:
    """Computes the checksums of one plan. `unverified`: the files that may have been edited unnoticed."""

    def __init__(self) -> None:
        self.unverified: dict[str, bool] = {}
        """The name of each -> whether it has grown, which explains the write."""
        self._bytes_left = MAX_CHECKED_BYTES

    def record_read(self, input_file: InputFile, end: int | None, earlier: ReadBytes | None) -> ReadBytes:
        """Describe a file that is read up to `end`. `earlier`: what it is taken to continue."""
        if not _needs_checksum(input_file, end):
            return ReadBytes(end)
        stamp = hash_text(input_file.file.stamp)
        cost = (input_file.size if end is None else end) * (REMOTE_COST if input_file.file.is_remote else 1)

        missing = UNKNOWN
        if earlier and earlier.checksum < 0:  # the earlier run took no checksum
            # It is unknown whether the old bytes were edited. A new checksum is taken below, if the budget allows.
            missing = self._report_unverified(input_file, end, earlier)
        elif earlier and earlier.end == end:  # nothing was appended
            return ReadBytes(end, stamp, earlier.checksum)
        elif earlier and end is not None and cost <= MAX_CHECKED_BYTES:  # only the appended bytes need to be read
            return ReadBytes(end, stamp, _compute_checksum(input_file, end, earlier))

        if cost > self._bytes_left:
            return ReadBytes(end, stamp, missing)
        self._bytes_left -= cost
        return ReadBytes(end, stamp, _compute_checksum(input_file, end))

    def _report_unverified(self, input_file: InputFile, end: int | None, earlier: ReadBytes) -> int:
        """Return the next state of a missing checksum. A log that keeps growing is reported only once."""
        if not earlier.is_outdated(input_file):
            return earlier.checksum
        if earlier.checksum == UNKNOWN or end == earlier.end:
            self.unverified[input_file.name] = end != earlier.end
        return REPORTED


def _needs_checksum(input_file: InputFile, end: int | None) -> bool:
    if end is not None and end <= FINGERPRINT_HEAD_BYTES:  # the fingerprint covers all of it
        return False
    return bool(input_file.file.stamp) and not input_file.file.version and input_file.member is None


def _compute_checksum(input_file: InputFile, end: int | None, earlier: ReadBytes | None = None) -> int:
    """Return the CRC-32 of the decompressed bytes up to `end`, or of all stored bytes. It continues `earlier`."""
    start, checksum = (earlier.end or 0, earlier.checksum) if earlier else (0, 0)
    left = (input_file.size if end is None else end) - start
    with translate_read_errors(input_file.name), input_file.file.open() if end is None else input_file.open() as stream:
        stream.seek(start)
        while left > 0 and (block := stream.read(min(left, 1 << 20))):
            checksum = zlib.crc32(block, checksum)
            left -= len(block)
    return checksum
