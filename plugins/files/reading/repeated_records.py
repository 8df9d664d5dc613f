"""Finds the files from which an incremental run may collect the same records again.

Names cannot tell: an export is rewritten under its name, but so is a log, or a file that holds only new rows each time.
The records can. The saved state has a sample for some of the files that were read: the checksums of the first record,
of the last, and of a random choice of the others. If such a file is replaced or gone, the plan looks for its sample in
all records of the files that are now read from their start, so their order does not matter.

Of a large file, only the beginning is sampled and searched. Equal records there are evidence like any other, but their
absence proves nothing about the rest. The answer is then that records may repeat.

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
HEAD_SHARE = 64
"""Of a file that does not fit into them, this fraction is read. Such beginnings may take as many bytes again."""
MIN_EQUAL_RECORDS = 2
"""One equal record is no evidence: it may be a line such as "no orders today"."""
MIN_RECORD_BYTES = 32
"""A smaller record counts as this large, because it takes as long to compare."""
MIN_FILE_BYTES = 8 << 10
"""The same for a file, which has to be opened."""

_PARTIAL = -1

ChunkReader = Callable[[Segment], Generator[tuple[list[Record], int], None, None]]
"""Yields the records of a segment in chunks, each with its size in bytes."""


class FileSample(NamedTuple):
    """The checksums of some records of a file.

    `origin`: identifies the values that the file's path adds to its records. Records of two origins are never equal.
    `checksums`: None if none are known. `is_partial`: they do not stand for the whole file.
    """

    origin: str
    checksums: list[int] | None
    is_partial: bool = False


class Repetition(NamedTuple):
    """A file that may repeat records of earlier runs.

    `equal_records`: how many records of the samples were found in it. With 0, it could not be compared as a whole.
    """

    segment: Segment
    equal_records: int

    @property
    def is_evident(self) -> bool:
        return self.equal_records >= MIN_EQUAL_RECORDS


class _Checksums(NamedTuple):
    """The checksums of the records of a segment. `is_partial`: only of its first ones."""

    values: list[int]
    is_partial: bool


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
        self._checksums: dict[str, _Checksums] = {}
        self.has_compared = False
        """Whether `find_repetition` has searched any file for a sample."""
        self._saved = {file_id: _decode_sample(*entry) for file_id, entry in seen_files.get(STATE_KEY, {}).items()}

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
        unproven = None
        repeated = set[int]()
        for sample in self._superseded.values():
            if sample.checksums == []:  # the old file had no records
                continue
            wanted = set(sample.checksums or ())
            equal = set[int]()
            for segment in by_origin.get(sample.origin, ()):
                checksums = self._read_checksums(segment, is_searched=bool(wanted))
                self.has_compared = True
                equal |= wanted.intersection(checksums.values)
                if len(equal) > min_share * len(wanted) and not equal <= repeated:
                    repeated |= equal
                    unproven = Repetition(segment, len(repeated))
                    if unproven.is_evident:
                        return unproven
                if checksums.is_partial or (checksums.values and (sample.is_partial or not wanted)):
                    unproven = unproven or Repetition(segment, 0)
        return unproven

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
        if all(map(self._is_empty, filter(self._has_first_record, [*replaced, *new]))):
            for file_id, sample in self._superseded.items():
                is_taken = file_id in samples or file_id in others
                # If the id has a new sample already, the old one is kept under another key.
                others.setdefault(f"{file_id}~" if is_taken else file_id, sample)

        # All samples share the budget of checksums.
        samples = dict(spread_evenly(list(others.items()))) | samples
        size = MAX_CHECKSUMS // max(sum(bool(sample.checksums) for sample in samples.values()), 1)
        entry = {file_id: _shrink_sample(sample, size) for file_id, sample in samples.items()}
        if entry == self._saved:
            return {}
        return {STATE_KEY: {file_id: _encode_sample(sample) for file_id, sample in entry.items()}}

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

    def _is_empty(self, segment: Segment) -> bool:
        return self._read_checksums(segment) == _Checksums([], is_partial=False)

    def _take_sample(self, segment: Segment) -> FileSample:
        origin = self._identify_origin(segment.input_file)
        earlier = self._get_earlier_checksums(segment)
        if earlier is None:
            return FileSample(origin, None)
        kept = self._kept.get(segment.input_file.id)
        if earlier and kept and kept.is_partial:  # it has the beginning of the file, which is all that is searched
            return kept

        checksums = self._read_checksums(segment)
        if checksums.is_partial and not (earlier or checksums.values):
            return FileSample(origin, None)
        return FileSample(origin, earlier + checksums.values, checksums.is_partial)

    def _read_checksums(self, segment: Segment, *, is_searched: bool = False) -> _Checksums:
        """Return the checksums of the records of a segment. It is read only once.

        `is_searched`: if it is too large, as much as possible is read, because new records may precede the old ones.
        """
        file_id = segment.input_file.id
        if file_id not in self._checksums:
            self._checksums[file_id] = _Checksums([], is_partial=True)
            size = MAX_READ_BYTES // HEAD_SHARE
            if is_searched or segment.size <= self._bytes_left:
                size = max(size, self._bytes_left)
            # The shard of a damaged file reports it. A record may be nested too deeply for a checksum.
            if self._bytes_left > -MAX_READ_BYTES:
                with contextlib.suppress(Permanent, RecursionError):
                    self._checksums[file_id] = self._compute_checksums(segment, size)
        return self._checksums[file_id]

    def _compute_checksums(self, segment: Segment, max_bytes: int) -> _Checksums:
        end = self._bytes_left - max_bytes
        self._bytes_left -= MIN_FILE_BYTES
        checksums: list[int] = []
        with contextlib.closing(self._read_chunks(segment)) as chunks:
            for records, size in chunks:
                self._bytes_left -= max(size, len(records) * MIN_RECORD_BYTES)
                texts = (repr(sorted(record.items())).encode() for record in records)
                checksums += (int.from_bytes(hashlib.blake2b(text, digest_size=6).digest()) for text in texts)
                if self._bytes_left < end:
                    return _Checksums(checksums, is_partial=True)
        return _Checksums(checksums, is_partial=False)


def _encode_sample(sample: FileSample) -> list[Any]:
    """Spell a sample as a pair, which every version reads. A partial one ends with `_PARTIAL`."""
    return [
        sample.origin,
        [*sample.checksums, _PARTIAL] if sample.is_partial and sample.checksums else sample.checksums,
    ]


def _decode_sample(origin: str, checksums: list[int] | None) -> FileSample:
    if checksums and checksums[-1] == _PARTIAL:
        return FileSample(origin, checksums[:-1], is_partial=True)
    return FileSample(origin, checksums)


def _shrink_sample(sample: FileSample, size: int) -> FileSample:
    """Keep both ends, where exports of adjacent periods overlap. The lowest checksums are a random choice."""
    if sample.checksums is None or len(sample.checksums) <= size:
        return sample
    first, *others, last = sample.checksums
    return sample._replace(checksums=[first, *heapq.nsmallest(size - 2, set(others)), last])
