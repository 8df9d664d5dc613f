"""Collects files in which each line is a record. Shared by the collectors for JSON Lines and for lines of text."""

import io
from collections.abc import Iterator
from typing import IO, Any

from collect_node.plugin import Permanent, Record, Rejected
from collect_node.plugin.ordering import get_column
from plugins.files.reading.lines import (
    BOM,
    blocks,
    check_format,
    cuts,
    line_cuts,
    line_end_of,
    read_some,
    targets,
    whole_lines,
)
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import BATCH, SAMPLE, Choose, Chunk, FileSource, Reader
from plugins.files.stores.charset import recoded
from plugins.files.stores.inputs import Unit

LONGEST_RAW = 4096
"""Characters of a line that a dead letter keeps."""
_HEAD = 1 << 16


class LineReader(Reader):
    """Reads the lines of one segment as records. Subclasses implement `_records`.

    For positions each line counts as a record, even a blank or broken one.
    """

    format_name = "text"
    at_once = BATCH

    def __init__(self, segment: Segment, options: Any, choose: Choose | None) -> None:
        unit = segment.unit
        super().__init__(unit)
        self.options, self._plain = options, unit.plain
        self._end = None if unit.plain else segment.end
        self._block, self._at = b"", 0
        try:
            stream = self._life.enter_context(unit.open())
            self.encoding = self.options.encoding
            if not unit.plain:
                stream, self.encoding = recoded(stream, self.encoding)
                self._life.callback(stream.close)
            head = read_some(stream, self._name, size=_HEAD)
            check_format(head.removeprefix(BOM), self._name, self.format_name)
            self.line_end = line_end_of(head)
            if choose is not None:
                self.selection = choose(lambda field: self._values(head, field))
            self._source = self._from(stream, segment) if unit.plain else self._whole(stream, head)
            self._skip(0 if unit.plain else segment.start or 0)
        except BaseException:
            self.close()
            raise

    def _read(self, count: int, chunk: Chunk) -> None:
        text, lines = self._pull(count)
        if lines:
            chunk.size += len(text)
            chunk.scanned += lines
            self._keep(self._records(text.removeprefix(BOM), lines, chunk), chunk)

    def _records(self, text: bytes, lines: int, chunk: Chunk) -> list[Record]:
        """The records of some whole lines, without those that go to `chunk.rejected`. `lines`: how many there are."""
        raise NotImplementedError

    def reject(self, line: bytes, reason: str, chunk: Chunk) -> None:
        if self._reports:
            unit = "byte" if self._plain else "line"
            raw = line.decode(self.encoding, "replace").strip()[:LONGEST_RAW]
            chunk.rejected.append(Rejected(raw, f"{self._name}, up to {unit} {self.position}: {reason}"))

    def _values(self, head: bytes, field: str) -> list[Any]:
        lines = head.removeprefix(BOM).split(self.line_end)[:SAMPLE]
        return get_column(self._records(self.line_end.join(lines), len(lines), Chunk()), field)

    def _from(self, stream: IO[bytes], segment: Segment) -> Iterator[bytes]:
        """Go to a segment of a plain file. Raises Permanent if the file has changed since the run was planned."""
        start = segment.start or 0
        end = segment.unit.size if segment.end is None else segment.end
        size = stream.seek(0, io.SEEK_END)
        stream.seek(max(start - 1, 0))
        whole = start in (0, size) or self.line_end in stream.read(2)
        if not whole or size < max(start, end):
            raise Permanent(
                f"{self._name}: the file has changed since the run was planned; submit the task again",
                code="source-changed",
            )
        stream.seek(start)
        self.position = start
        return blocks(stream, self._name, max(end - start, 0), end=self.line_end)

    def _whole(self, stream: IO[bytes], head: bytes) -> Iterator[bytes]:
        return blocks(stream, self._name, end=self.line_end, first=head)

    def _skip(self, count: int) -> None:
        while not self._plain and self.position < count:
            if not self._pull(min(count - self.position, 10_000))[1]:
                raise Permanent(
                    f"{self._name}: has fewer lines than before; submit the task again", code="source-changed"
                )

    def _pull(self, most: int) -> tuple[bytes, int]:
        """Some whole lines, and their count. The count is 0 at the end."""
        if self._at == len(self._block):
            self._block, self._at = next(self._source, b""), 0
        block, at, sign = self._block, self._at, self.line_end
        end = block.rfind(sign, at, at + int(most * self._mean)) + 1 or block.find(sign, at) + 1 or len(block)
        text = block[at:end]
        lines = len(text) - len(text.replace(sign, b""))  # `count` looks at each byte, which takes longer
        lines += at < end and not text.endswith(sign)
        while lines > most:
            end, lines = block.rfind(sign, at, end - 1) + 1, lines - 1
        self._at = end
        self.position += end - at if self._plain else lines
        return text[: end - at], lines


def lines_of(block: bytes, end: bytes) -> list[bytes]:
    """The lines of a block, including their ends."""
    if end == b"\n":
        return io.BytesIO(block).readlines()
    lines = [line + end for line in block.split(end)]
    return lines[:-1] if lines[-1] == end else [*lines[:-1], lines[-1].removesuffix(end)]


class LineSource(FileSource):
    """A collector whose records are lines."""

    Reader: type[LineReader]

    def _reader(self, segment: Segment, choose: Choose | None) -> LineReader:
        return self.Reader(segment, self.options, choose)

    def _cuts(self, segment: Segment, wanted: int) -> list[int]:
        reader = self._reader(segment, None)
        try:
            if segment.unit.plain:
                first, last = reader.position, segment.unit.size if segment.end is None else segment.end
                inner = line_cuts(segment.unit, targets(first, last, wanted), reader.line_end)
                return cuts(first, inner, last)
            while reader.take(10_000, 1 << 30).scanned:
                pass
            return cuts(0, targets(0, reader.position, wanted), reader.position)
        finally:
            reader.close()

    def _behind(self, unit: Unit, size: int) -> int | None:
        with unit.open() as stream:
            sign = line_end_of(read_some(stream, unit.name, size=_HEAD))
            stream.seek(0)
            count, last = 0, sign
            for last in blocks(stream, unit.name, size, end=sign):
                count += last.count(sign)
            return count + (not last.endswith(sign) and stream.read(1) in (b"", b"\r", b"\n"))

    def _end_of_lines(self, unit: Unit) -> int:
        return whole_lines(unit, self._end(unit), self._clock())
