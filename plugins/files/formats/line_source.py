"""Collects files in which each line is a record. Shared by the sources for JSON Lines and for lines of text."""

import contextlib
import io
from abc import ABC, abstractmethod
from typing import Any

from collect_node._data.ordering import get_column
from collect_node.plugin import Record, Rejected
from plugins.files.reading.encoding_check import EncodingCheck
from plugins.files.reading.lines import (
    BOM,
    HEAD_BYTES,
    build_boundaries,
    detect_line_end,
    find_line_starts,
    open_text,
    read_blocks,
    read_blocks_between,
    split_evenly,
)
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import (
    BATCH_RECORDS,
    SAMPLE_RECORDS,
    FileOptionsT,
    FileSource,
    FilterFactory,
    ReadResult,
    SegmentReader,
)
from plugins.files.stores.inputs import InputFile, build_file_changed_error
from plugins.shared.text.guessing import is_decodable

MAX_RAW_CHARS = 4096
"""Characters of a line that a dead letter keeps."""


class LineReader(SegmentReader, ABC):
    """Reads the lines of one segment as records. Subclasses implement `_parse_lines`.

    For positions each line counts as a record, even a blank or broken one.
    """

    format_name = "text"
    parse_rows = BATCH_RECORDS
    options: Any
    _block = b""
    _at = 0
    _parsed_at = 0
    _parsed_text = b""
    _line_numbers: dict[bytes, list[int]] | None = None
    """The numbers that each line has in `_parsed_text`, the last one first. Those that were reported are removed."""

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        input_file = segment.input_file
        start = segment.start or 0
        stream, self.encoding, head = open_text(input_file, self._exit_stack, self.options.encoding, self.format_name)
        self.line_end = detect_line_end(head)
        self._head = head
        self._encoding_check = EncodingCheck(input_file, self.options.encoding, head)
        self._encoding_check.check_head()
        if make_filter is not None:
            self.selection = make_filter(self._sample_field)
        if input_file.is_plain:
            end = input_file.size if segment.end is None else segment.end
            self._source = read_blocks_between(stream, self._name, start, end, self.line_end)
            self.position = start
        else:
            self._source = read_blocks(stream, self._name, end=self.line_end, first=head)
        while self.position < start:
            if not self._take_lines(min(start - self.position, 10_000))[1]:
                raise build_file_changed_error(self._name, "has fewer lines than before")

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        self._parsed_at = self.position
        text, lines = self._take_lines(count)
        self._parsed_text = text
        self._line_numbers = None
        if lines:
            chunk.size += len(text)
            chunk.scanned += lines
            self._add_selected_records(self._parse_lines(text.removeprefix(BOM), lines, chunk), chunk)

    @abstractmethod
    def _parse_lines(self, text: bytes, lines: int, chunk: ReadResult) -> list[Record]:
        """Parse whole lines into records; bad ones go to `chunk.rejected`. `lines`: how many there are."""

    def reject_line(self, line: bytes, reason: str, chunk: ReadResult) -> None:
        """Make a dead letter of a line. Raises Permanent if it shows that the whole file has another encoding."""
        if not is_decodable(line, self.encoding):
            self._encoding_check.check_around(self._parsed_at)
        if self._reports_rejects:
            raw = line.decode(self.encoding, "replace").strip()[:MAX_RAW_CHARS]
            chunk.rejected.append(Rejected(raw, f"{self._name}, {self._locate_line(line)}: {reason}"))

    def _locate_line(self, line: bytes) -> str:
        if self._line_numbers is None:
            self._line_numbers = {}
            for number, text in reversed(list(enumerate(self._parsed_text.split(self.line_end), 1))):
                self._line_numbers.setdefault(text.removeprefix(BOM).strip(), []).append(number)
        numbers = self._line_numbers.get(line.removeprefix(BOM).strip())
        number = numbers.pop() if numbers else 1
        place = f"line {self._parsed_at + number}"
        if self._input_file.is_plain:
            place = self._name_line(self._parsed_at, number, self.line_end)
        return place if numbers is not None else f"{place} or a later one"

    def _sample_field(self, field: str) -> list[Any]:
        lines = self._head.removeprefix(BOM).split(self.line_end)[:SAMPLE_RECORDS]
        return get_column(self._parse_lines(self.line_end.join(lines), len(lines), ReadResult()), field)

    def _take_lines(self, limit: int) -> tuple[bytes, int]:
        """Return up to `limit` whole lines, and their count. The count is 0 at the end."""
        if self._at == len(self._block):
            self._block = next(self._source, b"")
            self._at = 0
        block = self._block
        offset = self._at
        line_end = self.line_end

        # Estimate where `limit` lines end, but take at least one line.
        end = (
            block.rfind(line_end, offset, offset + int(limit * self._mean_record_bytes)) + 1
            or block.find(line_end, offset) + 1
            or len(block)
        )
        text = block[offset:end]
        lines = len(text) - len(text.replace(line_end, b""))  # `count` looks at each byte, which takes longer
        if offset < end and not text.endswith(line_end):
            lines += 1

        while lines > limit:
            end = block.rfind(line_end, offset, end - 1) + 1
            lines -= 1
        self._at = end
        self.position += end - offset if self._input_file.is_plain else lines
        return text[: end - offset], lines


def split_lines(block: bytes, end: bytes) -> list[bytes]:
    """Split a block into lines, keeping their line endings."""
    if end == b"\n":
        return io.BytesIO(block).readlines()
    lines = [line + end for line in block.split(end)]
    return lines[:-1] if lines[-1] == end else [*lines[:-1], lines[-1].removesuffix(end)]


class LineSource(FileSource[FileOptionsT]):
    """A source whose records are lines."""

    Reader: type[LineReader]

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        with contextlib.closing(self.Reader(segment, self.options)) as reader:
            if segment.input_file.is_plain:
                first = reader.position
                last = segment.input_file.size if segment.end is None else segment.end
                inner = find_line_starts(segment.input_file, split_evenly(first, last, wanted), reader.line_end)
                return build_boundaries(first, inner, last)
            while reader.read_chunk(10_000, 1 << 30).scanned:
                pass
            return build_boundaries(0, split_evenly(0, reader.position, wanted), reader.position)

    def _offset_to_position(self, input_file: InputFile, size: int) -> int | None:
        with input_file.open() as stream:
            line_end = detect_line_end(stream.read(HEAD_BYTES))
            stream.seek(0)
            count = 0
            last = line_end
            for last in read_blocks(stream, input_file.name, size, end=line_end):
                count += last.count(line_end)

            # A last line without an end counts if it has not grown since.
            has_whole_last_line = not last.endswith(line_end) and stream.read(1) in (b"", b"\r", b"\n")
            return count + has_whole_last_line
