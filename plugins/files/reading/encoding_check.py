"""Refuses a text file that is in another encoding as a whole.

A line that does not decode becomes a dead letter. That is wrong for a file in another encoding, because some of its
lines decode by chance, to wrong letters: a fifth of the common characters of GBK are valid UTF-8.
"""

import codecs
from collections.abc import Iterable, Iterator

from collect_node.plugin import Permanent
from plugins.files.reading.lines import BOM, detect_line_end, read_blocks
from plugins.files.stores.charset import detect_wide_encoding
from plugins.files.stores.inputs import InputFile
from plugins.shared.text.guessing import decodes_by_chance, is_decodable, suggest_encoding

SAMPLE_BYTES = 16 << 20
"""Bytes around a faulty line that are searched for other lines with characters beyond ASCII."""
SAMPLE_LINES = 1000
"""The number of such lines that is enough."""


class EncodingCheck:
    """Judges the encoding of a file for one reader. The file is read again only if it has a line that does not decode.

    Args:
        input_file: The file.
        encoding: The value of the option.
        head: The first bytes of its text.

    """

    def __init__(self, input_file: InputFile, encoding: str, head: bytes) -> None:
        self._input_file = input_file
        self._encoding = "utf-8" if codecs.lookup(encoding).name.startswith("utf-8") else encoding
        self._head = head
        self._line_end = detect_line_end(head)
        self._checked_until = 0
        """The offset at which the last sample has ended."""

    def check_head(self) -> None:
        """Raise Permanent if the start of the file shows another encoding, so that no shard stores a row of it."""
        lines = self._head.rpartition(self._line_end)[0]
        if not is_decodable(lines, self._encoding) and decodes_by_chance(self._encoding, *self._sort_lines([lines])):
            self.check_around(0)

    def check_around(self, position: int) -> None:
        """Raise Permanent if the file has another encoding.

        `position`: the position of the reader, at a faulty line.
        """
        offset = position if self._input_file.is_plain else 0  # other files can be read only from their start
        if offset < self._checked_until:
            return

        start = max(0, offset - SAMPLE_BYTES // 2)
        self._checked_until = start + SAMPLE_BYTES
        decoded, faulty = self._sort_lines(self._read_sample(start))
        if decodes_by_chance(self._encoding, decoded, faulty):
            problem = suggest_encoding(self._encoding, b"\n".join(faulty))
            raise Permanent(f"{self._input_file.name}: the file is {problem}", code="encoding")

    def _read_sample(self, start: int) -> Iterator[bytes]:
        """Yield blocks of whole lines, or nothing if a byte order mark or a wide encoding leaves no doubt."""
        with self._input_file.open() as stream:
            first = stream.read(4)
            if first.startswith(BOM) or detect_wide_encoding(self._encoding, first):
                return
            if start:
                stream.seek(start)
                first = b""

            size = 0
            for block in read_blocks(stream, self._input_file.name, end=self._line_end, first=first):
                begins_within_line = start and not size
                yield block.partition(self._line_end)[2] if begins_within_line else block
                size += len(block)
                if size >= SAMPLE_BYTES:
                    return

    def _sort_lines(self, blocks: Iterable[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Return the lines with bytes beyond ASCII that decode, and those that do not."""
        decoded: list[bytes] = []
        faulty: list[bytes] = []
        for block in blocks:
            if block.isascii():
                continue
            for line in block.split(self._line_end):
                if not line.isascii():
                    (decoded if is_decodable(line, self._encoding) else faulty).append(line)
            if min(len(decoded), len(faulty)) > 0 and len(decoded) + len(faulty) >= SAMPLE_LINES:
                break
        return decoded, faulty
