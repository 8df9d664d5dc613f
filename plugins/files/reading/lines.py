"""Reads whole lines of a stream in blocks, with the exact byte offset after each line.

Lines end with LF; a CR before it belongs to the line. In old files from a Mac they end with CR alone. Only the last
line of a stream may lack its end. Memory is bounded by one block and the longest line.

`check_file_format` recognises a file of another format by its first bytes, so that it is refused and not read as text.
"""

import codecs
import collections
import io
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import IO

from collect_node.plugin import Permanent
from plugins.files.stores.charset import ensure_utf8_stream
from plugins.files.stores.inputs import InputFile, build_file_changed_error, translate_read_errors

BLOCK_BYTES = 1 << 18
"""Bytes that are read at once. Blocks of 1 MiB are slower."""
MAX_LINE_BYTES = 1 << 26
"""Bytes. A longer line means that the file has another format, or is a decompression bomb."""

HEAD_BYTES = 1 << 16
"""Bytes at the start of a file that show its format, its line ends and its dialect."""
SETTLE_SECONDS = 60.0
"""Seconds without a change after which a last line without a line end counts as complete."""

BOM = b"\xef\xbb\xbf"
_HTML_START = re.compile(rb"\s*<(?:!doctype|html|head|body|\?xml|!--)", re.IGNORECASE)
_JSON_OBJECT_START = re.compile(rb'\s*\{\s*"[^"]*"\s*:')
_JSON_ARRAY_START = re.compile(rb"\s*\[\s*(?:[\{\[\]]|$)")
_MAGIC_BYTES = {
    b"PAR1": 'a Parquet file; use plugin = "parquet"',
    b"SQLite format 3\0": 'an SQLite database; use plugin = "sql"',
    b"%PDF": "a PDF document",
    b"\xd0\xcf\x11\xe0": 'an old Excel or Word file; for a workbook, use plugin = "excel"',
    b"Obj\x01": 'an Avro file; use plugin = "avro"',
    b"\x89PNG": "an image",
    b"\xff\xd8\xff": "an image",
    b"\x7fELF": "a program",
}


def open_text(
    input_file: InputFile, exit_stack: ExitStack, encoding: str, format_name: str, head_bytes: int = HEAD_BYTES
) -> tuple[IO[bytes], str, bytes]:
    """Open a text file, and check its format. Returns the stream, its encoding, and the head that was read from it."""
    stream = exit_stack.enter_context(input_file.open())
    if not input_file.is_plain:
        with translate_read_errors(input_file.name):
            stream, encoding = ensure_utf8_stream(stream, encoding)
        exit_stack.callback(stream.close)
    head = read_bytes(stream, input_file.name, size=head_bytes)
    check_file_format(head.removeprefix(BOM), input_file.name, format_name)
    return stream, encoding, head


def read_blocks_between(
    stream: IO[bytes], file_name: str, start: int, end: int, line_end: bytes, first: int = 0
) -> Iterator[bytes]:
    """Return the blocks between two offsets. Raises Permanent if the file has changed since the run was planned.

    `first`: the offset of the first record.
    """
    size = stream.seek(0, io.SEEK_END)
    stream.seek(max(start - 1, 0))
    starts_at_record = start in (first, size) or line_end in stream.read(2)
    if not starts_at_record or size < max(start, end):
        raise build_file_changed_error(file_name, "the file has changed since the run was planned")
    stream.seek(start)
    return read_blocks(stream, file_name, max(end - start, 0), end=line_end)


def detect_line_end(head: bytes) -> bytes:
    return b"\r" if b"\r" in head and b"\n" not in head else b"\n"


def read_blocks(
    stream: IO[bytes], name: str, limit: int | None = None, *, end: bytes = b"\n", first: bytes = b""
) -> Iterator[bytes]:
    """Yield blocks of whole lines, up to `limit` bytes from the current offset. Raises CollectError.

    `first`: bytes that were read from the stream already; they count towards `limit`. If the stream ends before
    `limit`, the file has shrunk since the run was planned; that raises Permanent.
    """
    rest: list[bytes] = []
    pending_bytes = 0
    chunk = first if limit is None else first[:limit]
    while chunk := chunk or read_bytes(stream, name, limit):
        if limit is not None:
            limit -= len(chunk)
        if cut := chunk.rfind(end) + 1:
            yield b"".join([*rest, memoryview(chunk)[:cut]])
            rest = []
            pending_bytes = 0

        rest.append(chunk[cut:])
        pending_bytes += len(chunk) - cut
        if pending_bytes > MAX_LINE_BYTES:
            raise Permanent(
                f"{name}: a line is longer than {MAX_LINE_BYTES:,} bytes; is this a text file?", code="source-damaged"
            )
        chunk = b""

    if pending_bytes:
        yield b"".join(rest)


def join_blocks(first: Sequence[bytes], source: Iterator[bytes], size: int) -> bytes:
    """Join the `first` blocks with as many from the source as are needed to reach `size` bytes."""
    blocks = list(filter(None, first))
    total = sum(map(len, first))
    while total < size and (block := next(source, None)) is not None:
        blocks.append(block)
        total += len(block)
    return b"".join(blocks)


def drop_last_lines(source: Iterator[bytes], lines: int, end: bytes) -> Iterator[bytes]:
    pending = b""
    for block in source:
        pending += block
        if tail_start := _find_tail_start(pending, lines, end):
            yield pending[:tail_start]
        pending = pending[tail_start:]


def _find_tail_start(text: bytes, lines: int, end: bytes) -> int:
    """Return where the last lines of a text begin."""
    line_start = len(text) - text.endswith(end)
    for _ in range(lines):
        if line_start < 0:
            return 0
        line_start = text.rfind(end, 0, line_start)
    return line_start + 1


def find_tail_offset(stream: IO[bytes], size: int, lines: int, end: bytes) -> int:
    """Return the offset at which the last lines of the first `size` bytes begin."""
    if not lines:
        return size
    length = BLOCK_BYTES
    while True:
        begin = max(size - length, 0)
        stream.seek(begin)
        tail_start = _find_tail_start(stream.read(size - begin), lines, end)
        if tail_start or not begin:
            return begin + tail_start
        length *= 4


def split_evenly(first: int, last: int, parts: int) -> list[int]:
    """Return the offsets that split `[first, last)` into equal parts."""
    return [first + (last - first) * part // parts for part in range(1, parts)]


def build_boundaries(first: int, inner: Iterable[int], last: int) -> list[int]:
    """Return the boundaries of the parts: `first`, the cuts that lie in between, and `last`."""
    last = max(first, last)
    return [first, *sorted({cut for cut in inner if first < cut < last}), last]


def find_complete_end(input_file: InputFile, end: int, now: float) -> int:
    """Return where the last complete line before `end` ends. In a file that no longer changes, all are complete."""
    if not end or now - input_file.file.modified_at > SETTLE_SECONDS:
        return end
    with input_file.open() as stream:
        line_end = detect_line_end(stream.read(HEAD_BYTES))
        stream.seek(end - 1)
        return end if stream.read(1) == line_end else find_tail_offset(stream, end, 1, line_end)


def find_resume_offset(input_file: InputFile, offset: int) -> int:
    """Return where to continue reading if the bytes before `offset` were read as whole lines.

    If the last line has grown since, reading restarts at its beginning, so that the whole line is collected.
    """
    with input_file.open() as stream:
        line_end = detect_line_end(stream.read(HEAD_BYTES))
        stream.seek(max(offset - 1, 0))
        around = stream.read(3)
        if line_end in around[:2]:
            return offset
        if offset and around[1:] == b"\r\n":  # only the line end was added
            return offset + 1
        return find_tail_offset(stream, offset, 1, line_end)


def find_line_starts(input_file: InputFile, targets: Sequence[int], end: bytes) -> list[int]:
    """Find the first line start at or after each byte offset of a plain file. Raises CollectError."""
    starts = []
    with input_file.open() as stream:
        for target in targets:
            offset = stream.seek(max(target - 1, 0))
            while target > 0 and (chunk := stream.read(1 << 16)):
                if (index := chunk.find(end)) >= 0:
                    offset += index + 1
                    break
                offset += len(chunk)
            starts.append(offset)
    return starts


def find_sample_offsets(input_file: InputFile, start: int, length: int, places: int) -> list[int]:
    """Return the starts of lines at even distances after `start`. The last one is about `length` bytes after it."""
    with input_file.open() as stream:
        line_end = detect_line_end(stream.read(HEAD_BYTES))
    targets = [*split_evenly(start, start + length, places - 1), start + length]
    return find_line_starts(input_file, targets, line_end)


def read_bytes(stream: IO[bytes], name: str, limit: int | None = None, size: int = BLOCK_BYTES) -> bytes:
    """Read up to `size` bytes, and at most `limit`. Raises CollectError, also if the stream ends before `limit`."""
    if limit == 0:
        return b""
    with translate_read_errors(name):
        chunk = stream.read(size if limit is None else min(size, limit))
    if not chunk and limit is not None:
        raise build_file_changed_error(name, "the file became shorter while it was read")
    return chunk


class DecodedBlock:
    """One block as text. `behind`: the bytes before it. `broken`: some bytes did not decode.

    `direct`: the n-th character is the n-th byte. `known`: a character offset and its byte offset; `LineDecoder` counts
    from there.
    """

    __slots__ = ("behind", "block", "broken", "direct", "known", "lines", "text")

    def __init__(self, block: bytes, text: str, behind: int, *, broken: bool = False, direct: bool = True) -> None:
        self.block = block
        self.text = text
        self.behind = behind
        self.broken = broken
        self.direct = direct
        self.known = (0, 0)
        self.lines = io.StringIO(text, newline="\n")


class LineDecoder:
    """Decodes blocks into lines, for a CSV reader that pulls one line at a time.

    `get_offset` gives the byte offset after the last line pulled. Undecodable bytes become lone surrogates (PEP 383).
    `set_mark` and `rewind` return to an earlier line, because an unclosed quote swallows the lines of other records.
    `preprocess` may replace parts of the text, but no line ends.
    """

    def __init__(
        self, source: Iterator[bytes], encoding: str, start: int, end: bytes, preprocess: Callable[[str], str] | None
    ) -> None:
        self._source = source
        self._encoding = encoding
        self._end = end
        self._preprocess = preprocess
        self._exact = preprocess is None and _preserves_length(encoding)
        self._bytes_read = start
        self._rewound: collections.deque[DecodedBlock] = collections.deque()
        self._peeked = b""
        """Bytes that were taken from the source, but not decoded. They follow `_rewound`."""
        self._piece = DecodedBlock(b"", "", start)
        self.set_mark()
        self.reread = 0
        """Characters that will be read again because of `rewind`."""

    def iter_lines(self) -> Iterator[str]:
        """Iterate over the lines from here on. Pull only from the newest iterator."""
        return itertools.chain.from_iterable(self._iter_buffers())

    @property
    def undecodable(self) -> bool:
        """Whether any block read since the mark has bytes that did not decode."""
        return any(piece.broken for piece in self._since_mark)

    def get_offset(self) -> int:
        piece = self._piece
        piece_offset = piece.lines.tell()
        if piece.direct:
            return piece.behind + piece_offset
        if piece_offset == len(piece.text):
            return piece.behind + len(piece.block)
        text, byte = piece.known if piece.known[0] <= piece_offset else (0, 0)
        if self._exact:
            byte += len(piece.text[text:piece_offset].encode(self._encoding, "surrogateescape"))
        else:
            for _ in range(piece.text.count("\n", text, piece_offset)):
                byte = piece.block.index(self._end, byte) + 1
        piece.known = (piece_offset, byte)
        return piece.behind + byte

    def set_mark(self) -> None:
        self._since_mark = [self._piece]
        self._marked = self._piece.lines.tell()

    def rewind(self, lines: int = 0) -> None:
        """Go back to the mark, then forward over `lines` lines. Call `iter_lines` again afterwards."""
        pieces = self._since_mark
        offset = self._marked
        for _ in range(lines):
            while offset == len(pieces[0].text):
                pieces = pieces[1:]
                offset = 0
            offset = pieces[0].text.find("\n", offset) + 1 or len(pieces[0].text)
        self.reread += sum(len(piece.text) for piece in pieces) - offset
        pieces[0].lines.seek(offset)
        for piece in pieces[1:]:
            piece.lines.seek(0)
        self._rewound.extendleft(reversed(pieces[1:]))
        self._piece = pieces[0]
        self.set_mark()

    def skip_lines(self, lines: int, special: Sequence[bytes]) -> int:
        """Skip lines as long as no block contains any of `special`. Returns how many lines are left to skip."""
        while lines:
            piece = self._piece
            piece_offset = piece.lines.tell()
            if any(char in piece.block for char in special if char):
                return lines

            has_unended_line = piece_offset < len(piece.text) and not piece.text.endswith("\n")
            available = piece.text.count("\n", piece_offset) + has_unended_line
            if available >= lines:
                rest = piece.text[piece_offset:].split("\n", lines)[lines:]
                piece.lines.seek(len(piece.text) - len(rest[0] if rest else ""))
                return 0

            lines -= available
            piece.lines.seek(len(piece.text))
            if not self._next_block():
                return lines
            self.set_mark()
        return 0

    def peek_bytes(self, size: int) -> bytes:
        """Return the next lines undecoded, at least `size` bytes or all. Call `iter_lines` again afterwards."""
        piece = self._piece
        offset = self.get_offset()
        unread = [piece.block[offset - piece.behind :], *(piece.block for piece in self._rewound), self._peeked]
        self._rewound.clear()
        self._peeked = join_blocks(unread, self._source, size)
        self._move_to_offset(offset)
        return self._peeked

    def skip_bytes(self, size: int) -> None:
        """Consume the first bytes that `peek_bytes` has just returned."""
        self._peeked = self._peeked[size:]
        self._move_to_offset(self._bytes_read + size)

    def _move_to_offset(self, offset: int) -> None:
        self._piece = DecodedBlock(b"", "", offset)
        self._bytes_read = offset
        self.set_mark()

    def _iter_buffers(self) -> Iterator[io.StringIO]:
        yield self._piece.lines
        while self._next_block():
            yield self._piece.lines

    def _next_block(self) -> bool:
        """Go to the next piece. Returns False at the end."""
        if self._rewound:
            self._piece = self._rewound.popleft()
        elif (block := self._peeked or next(self._source, None)) is not None:
            self._piece = self._decode_block(block)
            self._peeked = b""
        else:
            return False
        self._since_mark.append(self._piece)
        return True

    def _decode_block(self, block: bytes) -> DecodedBlock:
        try:
            text = block.decode(self._encoding)
            broken = False
        except UnicodeDecodeError:
            text = block.decode(self._encoding, "surrogateescape")
            broken = True
        if self._end == b"\r":
            text = text.replace("\r", "\n")
        behind = self._bytes_read
        self._bytes_read = self._bytes_read + len(block)
        if self._preprocess is not None:
            text = self._preprocess(text)
        return DecodedBlock(block, text, behind, broken=broken, direct=self._preprocess is None and block.isascii())


def _preserves_length(encoding: str) -> bool:
    """Check whether encoding a decoded text gives as many bytes as it had. East Asian encodings may have two byte
    sequences for one character.
    """
    is_utf8 = codecs.lookup(encoding).name == "utf-8"
    return is_utf8 or len(bytes(range(256)).decode(encoding, "surrogateescape")) == 256


def check_file_format(head: bytes, file_name: str, wanted_format: str) -> None:
    """Raise Permanent if a file that begins with these bytes is clearly not in the format `wanted_format`."""
    actual = _describe_other_format(head, wanted_format)
    if actual is not None:
        raise Permanent(f"{file_name}: this is not {wanted_format}, but {actual}", code="format")


def _describe_other_format(head: bytes, wanted_format: str) -> str | None:
    """Say what a file is and how to read it. Returns None if it may be in the wanted format."""
    # A tar header has its magic at byte 257. The NUL padding before it rules out a text with "ustar" there.
    if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]:
        return 'a tar archive; set compression = "tar"'
    for mark, description in _MAGIC_BYTES.items():
        if head.startswith(mark):
            return description

    if _HTML_START.match(head):
        return 'a web page or XML; perhaps the address asks for a login now; for XML, use plugin = "xml"'
    if wanted_format != "JSON" and _JSON_ARRAY_START.match(head):
        return 'a JSON array; use plugin = "json"'
    if wanted_format == "CSV" and _JSON_OBJECT_START.match(head):
        return 'JSON; use plugin = "jsonl", or plugin = "json" if an object has several lines'
    if wanted_format == "JSON Lines" and re.match(rb"\s*\{\s*[\r\n]", head):
        return 'a JSON object of several lines; use plugin = "json"'

    # In UTF-16, every other byte of Latin text is zero.
    if len(head) > 8 and 3 * max(head[1::2].count(0), head[::2].count(0)) > len(head):
        return 'UTF-16 text or a binary file; for UTF-16, set encoding = "utf-16-le" or "utf-16-be"'
    return None
