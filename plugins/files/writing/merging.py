"""Decides which parts are merged into one file, and merges them. Records keep their order within each folder.

The small parts of a run are merged before it is published. Published files are merged only by `compact_files`.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from collect_node.grouping import chunk_by_size, group_by
from plugins.files.stores.store import FileStore, NewFile
from plugins.files.writing.commits import hash_columns, to_file_name
from plugins.files.writing.log import PublishedPart, PublishedRun, PublishLog
from plugins.files.writing.parts import PartWriter

SMALL_PART_BYTES = 1 << 20
"""Larger parts of a run are published as they are, because rewriting them costs about as much as writing them."""
SMALL_FILE_BYTES = 32 << 20
"""Larger published files are not compacted."""
MAX_MERGED_BYTES = 128 << 20
ALWAYS_COMPACTED_BYTES = 1 << 20
"""A larger file is compacted only when the files after it have half its size, so a record is rewritten rarely."""
_COMPACTED_NAME = re.compile(r"~merged~\d+~\d+\.[^/]+$")

JoinParts = Callable[[Sequence[str], NewFile, list[str]], None]
"""See `FileSink._join_parts`."""


def is_compacted_file(name: str) -> bool:
    """Check whether `compact_files` has written a file, so that it may hold the records of earlier files."""
    return _COMPACTED_NAME.search(name) is not None


@dataclass(eq=False, repr=False)
class PartMerger:
    """Merges parts for one version of the log."""

    store: FileStore
    log: PublishLog
    join_parts: JoinParts
    suffix: str

    def merge_run(self, run: PublishedRun) -> None:
        """Merge the small hidden parts of a run, and give all its hidden parts the columns of the run."""
        schema = hash_columns(run.columns)
        parts = [part for part in run.parts if not part.temp]
        for siblings in _group_by_folder(part for part in run.parts if part.temp).values():
            for group in _group_small_parts(siblings, SMALL_PART_BYTES):
                is_ready = len(group) == 1 and group[0].schema == schema
                parts.append(group[0] if is_ready else self._merge_parts(group, group[0].file, run.columns))
        run.parts = parts

    def add_empty_file(self, run: PublishedRun, folder: str) -> None:
        """Add a file that has the columns of the run, and no records."""
        name = f"{folder}/{to_file_name(run.run)}~empty{self.suffix}".lstrip("/")
        blank = PublishedPart(file=name, run=run.run, shard="", from_=None, to=None, records=0, bytes=0, sha256="")
        run.parts.append(self._write_part(blank, [], run.columns))

    def compact_files(self, small_bytes: int) -> None:
        """Merge the last small files of each folder, if they have the columns of the newest run.

        That run takes them over, even if they stay as they are. So they never get into pages, and later runs find them.
        """
        log = self.log
        runs = self.log.list_visible_runs()
        newest = runs[-1]
        schema = hash_columns(runs[-1].columns)
        runs = [run for run in runs if run.generation == newest.generation]

        taken: list[PublishedPart] = []
        merged: list[PublishedPart] = []
        for folder, siblings in _group_by_folder(part for run in runs for part in run.parts).items():
            # Only the files after the last one that is large, or has other columns, can be merged in order.
            barriers = (n for n, part in enumerate(siblings, 1) if part.bytes >= small_bytes or part.schema != schema)
            small = siblings[max(barriers, default=0) :]
            start = _find_compaction_start(small)
            taken += small
            merged += small[:start]
            for group in _group_small_parts(small[start:], small_bytes):
                # A group with a missing file stays as it is.
                if len(group) == 1 or not all(log.locate_part(self.store, part) for part in group):
                    merged += group
                    continue
                name = f"{folder}/{to_file_name(newest.run)}~merged~{log.sequence}~{len(merged)}{self.suffix}"
                merged.append(self._merge_parts(group, name.lstrip("/"), newest.columns))
                log.discard_parts(group)

        files = {part.file for part in taken}
        for run in runs:
            run.parts = [part for part in run.parts if part.file not in files]
        newest.parts += merged
        log.compacted = (newest.generation, newest.run)

    def _merge_parts(self, parts: Sequence[PublishedPart], name: str, columns: list[str]) -> PublishedPart:
        merged = replace(parts[0], file=name, to=parts[-1].to, records=sum(part.records for part in parts))
        return self._write_part(merged, [part.temp or part.file for part in parts], columns)

    def _write_part(self, part: PublishedPart, sources: Sequence[str], columns: list[str]) -> PublishedPart:
        writer = PartWriter(self.store, part.file)
        writer.temp = self.log.make_temp_name()
        try:
            writer.write(b"")  # creates the file, even if the format writes nothing
            self.join_parts(sources, writer, columns)
            written = writer.finish()
        except BaseException:
            writer.discard()
            raise
        return replace(
            part, temp=written.temp, bytes=written.bytes, sha256=written.sha256, schema=hash_columns(columns)
        )


def _group_by_folder(parts: Iterable[PublishedPart]) -> dict[str, list[PublishedPart]]:
    return group_by(parts, lambda part: part.file.rpartition("/")[0])


def _group_small_parts(parts: Iterable[PublishedPart], small_bytes: int) -> Iterator[list[PublishedPart]]:
    """Group neighbouring small parts. Each large part is a group of its own."""
    return chunk_by_size(parts, lambda part: part.bytes if part.bytes < small_bytes else math.inf, MAX_MERGED_BYTES)


def _find_compaction_start(parts: Sequence[PublishedPart]) -> int:
    """Return the index of the first part that is worth merging with all those after it."""
    start = len(parts)
    size = 0
    while start and (not size or parts[start - 1].bytes <= max(ALWAYS_COMPACTED_BYTES, 2 * size)):
        start -= 1
        size += parts[start].bytes
    return start
