"""Finds the files from which an incremental run collects the same records again.

Names cannot tell: an export is rewritten under its name, but so is a rotated log, or a file that holds only new rows
each time. The records can. The saved state has a sample for some of the files that were read: the checksums of a few
records from the beginning. If such a file is replaced or gone, and at least half of its sample turns up at the
beginning of the files that are now read from their start, then those files repeat it.

A file that is still there is not compared. Its records may well recur, and the source then has them twice too.
"""

import collections
import contextlib
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from collect_node.plugin import Record
from plugins.files.reading.seen_files import UnreadSegments
from plugins.files.reading.shards import Segment, spread_evenly
from plugins.files.stores.inputs import InputFile

STATE_KEY = "samples"
CHECKSUMS_PER_FILE = 8
SAMPLE_BYTES = 1 << 20
"""Bytes that a plan reads for its samples, in all files together. They take about 0.1 seconds."""
SEARCH_BYTES = 4 << 20
"""The same if it also looks for earlier samples. More, because new rows may have pushed the old ones back."""

HeadReader = Callable[[Segment, int], Sequence[Record]]
"""Gives the records in about this many bytes at the beginning of the file of a segment."""


class RecordSamples:
    """The samples that earlier runs have saved in `seen_files`, and those of the files that this run reads."""

    def __init__(
        self, inputs: Sequence[InputFile], seen_files: Mapping[str, Any], unread: UnreadSegments, read_head: HeadReader
    ) -> None:
        saved: Mapping[str, list[int]] = seen_files.get(STATE_KEY, {})
        intact = {input_file.id for input_file in inputs} - {segment.input_file.id for segment in unread.replaced}
        self._kept = {file_id: sample for file_id, sample in saved.items() if file_id in intact}
        self._superseded = [sample for file_id, sample in saved.items() if file_id not in intact]
        self._replaced = spread_evenly(unread.replaced)
        self._new = spread_evenly(unread.new)
        segments = [*self._replaced, *self._new]
        size = SEARCH_BYTES if self._superseded else SAMPLE_BYTES
        self._checksums = {
            segment.input_file.id: _list_unique_checksums(read_head(segment, size // len(segments)))
            for segment in segments
        }

    def find_repeating_file(self, *, has_cursor: bool) -> str:
        """Return the name of a file that repeats records, or "". A cursor keeps them out of a replaced file."""
        segments = self._new if has_cursor else [*self._replaced, *self._new]
        names = {
            checksum: segment.input_file.name
            for segment in segments
            if segment.start is None
            for checksum in self._checksums[segment.input_file.id]
        }
        for sample in self._superseded:
            repeating = [names[checksum] for checksum in sample if checksum in names]
            if repeating and 2 * len(repeating) >= len(sample):
                return repeating[0]
        return ""

    def make_entry(self) -> dict[str, Any]:
        """Return the state for the next run. Replaced files come first, as they are likely to be replaced again."""
        others = [*(self._kept | self._take_samples(self._new)).items()]
        return {STATE_KEY: self._take_samples(self._replaced) | dict(spread_evenly(others))}

    def _take_samples(self, segments: Iterable[Segment]) -> dict[str, list[int]]:
        file_ids = (segment.input_file.id for segment in segments)
        return {file_id: [*spread_evenly(self._checksums[file_id], CHECKSUMS_PER_FILE)] for file_id in file_ids}


def _list_unique_checksums(records: Iterable[Record]) -> list[int]:
    """Leave out the records that recur within their file. It proves nothing if the next file has them too."""
    counts = collections.Counter[int]()
    with contextlib.suppress(RecursionError):  # a record that is nested too deeply ends the sample
        counts.update(zlib.crc32(repr(record).encode()) for record in records)
    return [checksum for checksum, count in counts.items() if count == 1]
