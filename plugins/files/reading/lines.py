"""Reads whole lines of a stream in blocks, with the exact byte offset after each line.

Lines end with LF; a CR before it belongs to the line. In old files from a Mac they end with CR alone. Only the last
line of a stream may lack its end. Memory is bounded by one block and the longest line.

`check_format` recognises a file of another format by its first bytes, so that it is refused and not read as text.
"""

import codecs
import collections
import io
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO

from collect_node.plugin import Permanent
from plugins.files.stores.inputs import CORRUPT, Unit, failure

BLOCK = 1 << 18
"""Bytes that are read at once. Blocks of 1 MiB are slower."""
LONGEST = 1 << 26
"""Bytes. A longer line means that the file has another format, or is a decompression bomb."""

QUIET = 60.0
"""Seconds without a change after which a last line without a line end counts as complete."""

BOM = b"\xef\xbb\xbf"
_PAGE = re.compile(rb"\s*<(?:!doctype|html|head|body|\?xml|!--)", re.IGNORECASE)
_OBJECT = re.compile(rb'\s*\{\s*"[^"]*"\s*:')
_ARRAY = re.compile(rb"\s*\[\s*(?:[\{\[\]]|$)")
_BINARY = {
    b"PAR1": 'a Parquet file; use plugin = "parquet"',
    b"SQLite format 3\0": 'an SQLite database; use plugin = "sql"',
    b"%PDF": "a PDF document",
    b"\xd0\xcf\x11\xe0": "an old Excel or Word file; save it as CSV",
    b"\x89PNG": "an image",
    b"\xff\xd8\xff": "an image",
    b"\x7fELF": "a program",
}


def line_end_of(head: bytes) -> bytes:
    """How the lines of a text that begins with `head` end."""
    return b"\r" if b"\r" in head and b"\n" not in head else b"\n"


def blocks(
    stream: IO[bytes], name: str, limit: int | None = None, *, end: bytes = b"\n", first: bytes = b""
) -> Iterator[bytes]:
    """Blocks of whole lines, up to `limit` bytes from the current offset. Raises CollectError.

    `first`: bytes that were read from the stream already; they count towards `limit`. If the stream ends before
    `limit`, the file has shrunk since the run was planned; that raises Permanent.
    """
    rest: list[bytes] = []
    held = 0
    chunk = first if limit is None else first[:limit]
    while chunk := chunk or read_some(stream, name, limit):
        limit = None if limit is None else limit - len(chunk)
        cut = chunk.rfind(end) + 1
        if cut:
            yield b"".join([*rest, memoryview(chunk)[:cut]])
            rest, held = [], 0
        rest.append(chunk[cut:])
        held += len(chunk) - cut
        if held > LONGEST:
            raise Permanent(
                f"{name}: a line is longer than {LONGEST} bytes; is this a text file?", code="source-damaged"
            )
        chunk = b""
    if held:
        yield b"".join(rest)


def without_last(source: Iterator[bytes], lines: int, end: bytes) -> Iterator[bytes]:
    """The blocks without the last lines of the stream."""
    held = b""
    for block in source:
        held += block
        at = _before_last(held, lines, end)
        if at:
            yield held[:at]
        held = held[at:]


def _before_last(text: bytes, lines: int, end: bytes) -> int:
    """Where the last lines of a text begin."""
    at = len(text) - text.endswith(end)
    for _ in range(lines):
        if at < 0:
            return 0
        at = text.rfind(end, 0, at)
    return at + 1


def last_lines(stream: IO[bytes], size: int, lines: int, end: bytes) -> int:
    """The offset at which the last lines of the first `size` bytes begin."""
    if not lines:
        return size
    length = BLOCK
    while True:
        begin = max(size - length, 0)
        stream.seek(begin)
        text = stream.read(size - begin)
        at = _before_last(text, lines, end)
        if at or not begin:
            return begin + at
        length *= 4


def targets(first: int, last: int, wanted: int) -> list[int]:
    """Where to cut `[first, last)` into `wanted` equal parts."""
    return [first + (last - first) * part // wanted for part in range(1, wanted)]


def cuts(first: int, inner: Iterable[int], last: int) -> list[int]:
    """The boundaries of the parts: `first`, the cuts that lie in between, and `last`."""
    last = max(first, last)
    return [first, *sorted({cut for cut in inner if first < cut < last}), last]


def whole_lines(unit: Unit, end: int, now: float) -> int:
    """Where the last whole line before `end` ends. If nobody writes to the file any more, its last line is whole."""
    if not end or now - unit.file.changed > QUIET:
        return end
    with unit.open() as stream:
        sign = line_end_of(read_some(stream, unit.name, size=1 << 16))
        stream.seek(end - 1)
        return end if stream.read(1) == sign else last_lines(stream, end, 1, sign)


def begin_of_line(unit: Unit, at: int) -> int:
    """Where to continue reading if the bytes before `at` were read as whole lines.

    If the last line has grown since, reading restarts at its beginning, so that the whole line is collected.
    """
    with unit.open() as stream:
        sign = line_end_of(read_some(stream, unit.name, size=1 << 16))
        stream.seek(max(at - 1, 0))
        return at if sign in stream.read(2) else last_lines(stream, at, 1, sign)


def line_cuts(unit: Unit, targets: Sequence[int], end: bytes = b"\n") -> list[int]:
    """For each byte offset of a plain file, the start of the next line at or after it. Raises CollectError."""
    cuts = []
    try:
        with unit.open() as stream:
            for target in targets:
                at = max(target - 1, 0)
                stream.seek(at)
                while target > 0 and (chunk := stream.read(1 << 16)):
                    if (found := chunk.find(end)) >= 0:
                        at += found + 1
                        break
                    at += len(chunk)
                cuts.append(at)
    except OSError as error:
        raise failure(unit.name, error) from error
    return cuts


def read_some(stream: IO[bytes], name: str, limit: int | None = None, size: int = BLOCK) -> bytes:
    """Up to `size` bytes, and not more than `limit`. Raises CollectError, also if the stream ends before `limit`."""
    if limit == 0:
        return b""
    try:
        chunk = stream.read(size if limit is None else min(size, limit))
    except (OSError, *CORRUPT) as error:
        raise failure(name, error) from error
    if not chunk and limit is not None:
        raise Permanent(
            f"{name}: the file became shorter while it was read; submit the task again", code="source-changed"
        )
    return chunk


class Piece:
    """One block as text. `behind`: the bytes before it. `broken`: some bytes did not decode.

    `direct`: the n-th character is the n-th byte. `known`: a character offset and its byte offset; `Text` counts from
    there.
    """

    __slots__ = ("behind", "block", "broken", "direct", "known", "lines", "text")

    def __init__(self, block: bytes, text: str, behind: int, *, broken: bool = False, direct: bool = True) -> None:
        self.block, self.text, self.behind, self.broken, self.direct = block, text, behind, broken, direct
        self.known = (0, 0)
        self.lines = io.StringIO(text, newline="\n")


class Text:
    """Decodes blocks into lines, for a CSV reader that pulls one line at a time.

    `offset` is the byte offset after the last line pulled. Bytes that do not decode become lone surrogates (PEP 383).
    `mark` and `back` return to a line that was pulled: a quote that is never closed swallows lines that belong to other
    records. `change` may replace parts of the text, but no line ends.
    """

    def __init__(
        self,
        source: Iterator[bytes],
        encoding: str,
        start: int,
        *,
        end: bytes = b"\n",
        change: Callable[[str], str] | None = None,
    ) -> None:
        self._source, self._encoding, self._end, self._change = source, encoding, end, change
        self._exact = change is None and _keeps_length(encoding)
        self._behind = start
        self._ahead: collections.deque[Piece] = collections.deque()
        self._piece = Piece(b"", "", start)
        self._held = [self._piece]
        self._marked = 0
        self.reread = 0
        """Characters that will be read again because of `back`."""

    def lines(self) -> Iterator[str]:
        """The lines from here on. Pull only from the iterator that was made last."""
        return itertools.chain.from_iterable(self._files())

    @property
    def undecodable(self) -> bool:
        """Whether any block read since the mark has bytes that did not decode."""
        return any(piece.broken for piece in self._held)

    def offset(self) -> int:
        piece = self._piece
        at = piece.lines.tell()
        if piece.direct:
            return piece.behind + at
        if at == len(piece.text):
            return piece.behind + len(piece.block)
        text, byte = piece.known if piece.known[0] <= at else (0, 0)
        if self._exact:
            byte += len(piece.text[text:at].encode(self._encoding, "surrogateescape"))
        else:
            for _ in range(piece.text.count("\n", text, at)):
                byte = piece.block.index(self._end, byte) + 1
        piece.known = (at, byte)
        return piece.behind + byte

    def mark(self) -> None:
        self._held = [self._piece]
        self._marked = self._piece.lines.tell()

    def back(self, lines: int = 0) -> None:
        """Go back to the mark, then over `lines` lines that were pulled since. Make a new iterator with `lines`."""
        pieces, at = self._held, self._marked
        for _ in range(lines):
            while at == len(pieces[0].text):
                pieces, at = pieces[1:], 0
            at = pieces[0].text.find("\n", at) + 1 or len(pieces[0].text)
        self.reread += sum(len(piece.text) for piece in pieces) - at
        pieces[0].lines.seek(at)
        for piece in pieces[1:]:
            piece.lines.seek(0)
        self._ahead.extendleft(reversed(pieces[1:]))
        self._piece = pieces[0]
        self.mark()

    def skip(self, lines: int, special: Sequence[bytes]) -> int:
        """Skip lines as long as no block contains any of `special`. Returns how many lines are left to skip."""
        while lines:
            piece = self._piece
            at = piece.lines.tell()
            if any(mark in piece.block for mark in special if mark):
                return lines
            found = piece.text.count("\n", at) + (at < len(piece.text) and not piece.text.endswith("\n"))
            if found >= lines:
                rest = piece.text[at:].split("\n", lines)[lines:]
                piece.lines.seek(len(piece.text) - len(rest[0] if rest else ""))
                return 0
            lines -= found
            piece.lines.seek(len(piece.text))
            if not self._advance():
                return lines
            self.mark()
        return 0

    def _files(self) -> Iterator[io.StringIO]:
        yield self._piece.lines
        while self._advance():
            yield self._piece.lines

    def _advance(self) -> bool:
        """Go to the next piece. Returns False at the end."""
        if self._ahead:
            self._piece = self._ahead.popleft()
        elif (block := next(self._source, None)) is not None:
            self._piece = self._decoded(block)
        else:
            return False
        self._held.append(self._piece)
        return True

    def _decoded(self, block: bytes) -> Piece:
        broken = False
        try:
            text = block.decode(self._encoding)
        except UnicodeDecodeError:
            text, broken = block.decode(self._encoding, "surrogateescape"), True
        if self._end == b"\r":
            text = text.replace("\r", "\n")
        behind, self._behind = self._behind, self._behind + len(block)
        direct = self._change is None and block.isascii()
        return Piece(block, text if self._change is None else self._change(text), behind, broken=broken, direct=direct)


def _keeps_length(encoding: str) -> bool:
    """Whether encoding a decoded text gives as many bytes as it had. East Asian encodings may have two byte sequences
    for one character.
    """
    if codecs.lookup(encoding).name in ("utf-8", "ascii"):
        return True
    return len(bytes(range(256)).decode(encoding, "surrogateescape")) == 256


def check_format(head: bytes, name: str, wanted: str) -> None:
    """Raise Permanent if a file that begins with these bytes is clearly not in the format `wanted`."""
    actual = next((what for mark, what in _BINARY.items() if head.startswith(mark)), None)
    if actual is None and _PAGE.match(head):
        actual = "a web page or XML; perhaps the address asks for a login now"
    if actual is None and wanted != "JSON" and _ARRAY.match(head):
        actual = 'a JSON array; use plugin = "json"'
    if actual is None and wanted == "CSV" and _OBJECT.match(head):
        actual = 'JSON; use plugin = "jsonl", or plugin = "json" if an object has several lines'
    if actual is None and wanted == "JSON Lines" and re.match(rb"\s*\{\s*[\r\n]", head):
        actual = 'a JSON object of several lines; use plugin = "json"'
    if actual is None and len(head) > 8 and 3 * max(head[1::2].count(0), head[::2].count(0)) > len(head):
        actual = 'UTF-16 text or a binary file; for UTF-16, set encoding = "utf-16-le" or "utf-16-be"'
    if actual is not None:
        raise Permanent(f"{name}: this is not {wanted}, but {actual}", code="format")
