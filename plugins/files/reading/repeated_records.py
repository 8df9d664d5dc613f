"""Finds the files from which an incremental run may collect the same records again.

Names cannot tell: an export is rewritten under its name, but so is a log, or a file that holds only new rows each time.
The records can. The saved state has a sample for some of the files that were read: the checksums of the first record,
of the last, and of a random choice of the others. If such a file is replaced or gone, the plan looks for its sample in
all records of the files that are now read from their start, so their order does not matter.

A part of a file proves nothing about the rest. So if the old file was not sampled as a whole, or the new one is too
large to search, the answer is that records may repeat.

A file that is still there is not compared. Its records may well recur, and the source then has them twice too. Nor is a
file that disappears while logs are rotated: it is the oldest log.
"""

import contextlib
import hashlib
import heapq
from collections.abc import Callable, Generator, Mapping
from typing import Any, NamedTuple

from collect_node.grouping import group_by
from collect_node.plugin import Permanent, Record
from plugins.files.reading.seen_files import UnreadSegments
from plugins.files.reading.shards import Segment, spread_evenly
from plugins.files.stores.inputs import InputFile

STATE_KEY = "samples"
MAX_CHECKSUMS = 512
"""Checksums in the samples of all files together. Each costs about 10 bytes in the ledger."""
MAX_READ_BYTES = 16 << 20
"""Bytes that a plan reads to take samples and to search, in all files together. They take about two seconds."""
MIN_RECORD_BYTES = 32
"""A smaller record counts as this large, because it takes as long to compare."""
MIN_FILE_BYTES = 8 << 10
"""The same for a file, which has to be opened."""

ChunkReader = Callable[[Segment], Generator[tuple[list[Record], int], None, None]]
"""Yields the records of a segment in chunks, each with its size in bytes."""


class FileSample(NamedTuple):
    """The checksums of some records of a file.

    `origin`: identifies the values that the file's path adds to its records. Records of two origins are never equal.
    `checksums`: None if they are not known for the whole file.
    """

    origin: str
    checksums: list[int] | None


class Repetition(NamedTuple):
    """A file that may repeat records of earlier runs.

    `has_equal_records`: equal records were found in the file. Otherwise it could not be compared.
    """

    segment: Segment
    has_equal_records: bool


class RecordSamples:
    """The samples that earlier runs have saved in `seen_files`, and the samples of the files that this run reads."""

    def __init__(
        self,
        seen_files: Mapping[str, Any],
        unread: UnreadSegments,
        *,
        read_chunks: ChunkReader,
        identify_origin: Callable[[InputFile], str],
    ) -> None:
        self._unread = unread
        self._read_chunks = read_chunks
        self._identify_origin = identify_origin
        self._bytes_left = MAX_READ_BYTES
        self._checksums: dict[str, list[int] | None] = {}
        self._saved = {file_id: FileSample(*entry) for file_id, entry in seen_files.get(STATE_KEY, {}).items()}

        # Files that continue what a run has read keep their samples, even under a new name.
        replaced = {segment.input_file.id: segment.input_file for segment in unread.replaced}
        continued = {file_id: old_id for file_id, old_id in unread.entry_ids.items() if file_id not in replaced}
        self._kept = {file_id: self._saved[old_id] for file_id, old_id in continued.items() if old_id in self._saved}
        self._moved_ids = [old_id for file_id, old_id in continued.items() if file_id != old_id]

        # Records may recur from files that are gone or replaced. During a rotation, the lost file is the oldest log.
        lost_ids = set() if any(map(self._is_rotated, self._moved_ids)) else self._saved.keys() - continued.values()
        self._superseded = {file_id: self._saved[file_id] for file_id in sorted(lost_ids)}
        for file_id, input_file in replaced.items():
            # A replaced file that was never sampled gets unknown checksums, so that it counts as a possible repetition.
            if (old_id := unread.entry_ids.get(file_id, file_id)) in seen_files:
                self._superseded[old_id] = self._saved.get(old_id, FileSample(identify_origin(input_file), None))

    def find_repetition(self, *, has_cursor: bool, min_share: float) -> Repetition | None:
        """Find a file that may repeat records. A cursor keeps them out of a replaced file.

        `min_share`: more than this share of a sample must recur.
        """
        segments = self._unread.new if has_cursor else [*self._unread.replaced, *self._unread.new]
        by_origin = group_by(
            filter(self._has_first_record, segments), lambda segment: self._identify_origin(segment.input_file)
        )
        for origin, sample in self._superseded.values():
            if sample == []:  # the old file had no records
                continue
            wanted = set(sample or ())
            equal = set[int]()
            for segment in by_origin.get(origin, ()):
                checksums = self._read_checksums(segment)
                if checksums is None or (checksums and sample is None):
                    return Repetition(segment, has_equal_records=False)
                equal |= wanted.intersection(checksums)
                if len(equal) > min_share * len(wanted):
                    return Repetition(segment, has_equal_records=True)
        return None

    def make_entry(self) -> dict[str, Any]:
        """Return the state for the next run, if it changes.

        Replaced files come first, as they are likely to be replaced again. The sample of a file that is gone or has
        become empty waits for the next file with records.
        """
        replaced = spread_evenly(self._unread.replaced)
        new = spread_evenly(self._unread.new)
        samples = {segment.input_file.id: self._take_sample(segment) for segment in replaced}
        # The old id of a renamed file gets an empty sample, so that the next log with that name is no repetition.
        others = dict.fromkeys(self._moved_ids, FileSample("", [])) | self._kept
        others |= {segment.input_file.id: self._take_sample(segment) for segment in new}

        # No new file has records yet, so the samples of the superseded files are kept.
        if all(self._read_checksums(segment) == [] for segment in filter(self._has_first_record, [*replaced, *new])):
            for file_id, sample in self._superseded.items():
                is_taken = file_id in samples or file_id in others
                # If the id has a new sample already, the old one is kept under another key.
                others.setdefault(f"{file_id}~" if is_taken else file_id, sample)

        # All samples share the budget of checksums.
        samples = dict(spread_evenly(list(others.items()))) | samples
        size = MAX_CHECKSUMS // max(sum(bool(sample.checksums) for sample in samples.values()), 1)
        entry = {file_id: _shrink_sample(sample, size) for file_id, sample in samples.items()}
        return {} if entry == self._saved else {STATE_KEY: {file_id: list(sample) for file_id, sample in entry.items()}}

    def _is_rotated(self, old_id: str) -> bool:
        """Check whether a file that continues under another name is a rotated log.

        Any file seems to continue an empty one, so that counts only if a new file has taken its name.
        """
        sample = self._saved.get(old_id)
        return sample is None or sample.checksums != [] or old_id in self._unread.seen_files

    def _get_earlier_checksums(self, segment: Segment) -> list[int] | None:
        """Return the sample of the records that precede a segment in its file."""
        if segment.start is None:
            return []
        kept = self._kept.get(segment.input_file.id)
        return kept.checksums if kept else None

    def _has_first_record(self, segment: Segment) -> bool:
        return self._get_earlier_checksums(segment) == []

    def _take_sample(self, segment: Segment) -> FileSample:
        origin = self._identify_origin(segment.input_file)
        earlier = self._get_earlier_checksums(segment)
        if earlier is None or (checksums := self._read_checksums(segment)) is None:
            return FileSample(origin, None)
        return FileSample(origin, earlier + checksums)

    def _read_checksums(self, segment: Segment) -> list[int] | None:
        """Return the checksums of all records of a segment, or None if it is too large. It is read only once."""
        file_id = segment.input_file.id
        if file_id not in self._checksums:
            self._checksums[file_id] = None
            # The shard of a damaged file reports it. A record may be nested too deeply for a checksum.
            with contextlib.suppress(Permanent, RecursionError):
                self._checksums[file_id] = self._compute_checksums(segment)
        return self._checksums[file_id]

    def _compute_checksums(self, segment: Segment) -> list[int] | None:
        if segment.size > self._bytes_left:
            return None
        self._bytes_left -= MIN_FILE_BYTES
        checksums: list[int] = []
        with contextlib.closing(self._read_chunks(segment)) as chunks:
            for records, size in chunks:
                self._bytes_left -= max(size, len(records) * MIN_RECORD_BYTES)
                if self._bytes_left < 0:
                    return None
                texts = (repr(sorted(record.items())).encode() for record in records)
                checksums += (int.from_bytes(hashlib.blake2b(text, digest_size=6).digest()) for text in texts)
        return checksums


def _shrink_sample(sample: FileSample, size: int) -> FileSample:
    """Keep both ends, where exports of adjacent periods overlap. The lowest checksums are a random choice."""
    if sample.checksums is None or len(sample.checksums) <= size:
        return sample
    first, *others, last = sample.checksums
    return FileSample(sample.origin, [first, *heapq.nsmallest(size - 2, set(others)), last])
