"""Collects JSON documents: an array of objects, one object, or several documents one after the other.

A document may be larger than memory, because its elements are read one by one. Only the elements themselves, and
whatever precedes the records in the document, must fit into 64 MB.
"""

import codecs
import contextlib
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from typing import IO, Annotated, Any

import msgspec

from collect_node.plugin import Permanent, Rejected
from collect_node.plugin.exact_json import has_long_numbers, parse_exact_number
from collect_node.plugin.options import about
from collect_node.plugin.ordering import get_column
from plugins.files.reading.lines import BOM, LONGEST, check_format, read_some
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import AT_ONCE, SAMPLE, Choose, Chunk, FileOptions, FileSource, Reader
from plugins.files.stores.charset import UTF8, recoded

_SPACE = re.compile(r"[ \t\r\n]*")
_COMMA = re.compile(r"[ \t\r\n]*,[ \t\r\n]*")
_decode = json.JSONDecoder().raw_decode
_decode_exactly = json.JSONDecoder(parse_float=parse_exact_number).raw_decode
_decode_as_text = json.JSONDecoder(parse_float=str, parse_int=str).raw_decode
_decoder = msgspec.json.Decoder()
_decoder_exactly = msgspec.json.Decoder(float_hook=parse_exact_number)
BLOCK = 1 << 18
"""The minimum size of a read, in bytes."""


class JsonOptions(FileOptions, kw_only=True):
    records: Annotated[
        str,
        about(
            "Where the list of records is, if the document is an object. By default the object is a record.",
            "data.items",
        ),
    ] = ""
    encoding: Annotated[str, about("The encoding of the text, if it is not UTF-8.", "utf-16")] = "utf-8"


class Document:
    """The text of a file, of which only a window is in memory."""

    def __init__(self, stream: IO[bytes], name: str, encoding: str, first: bytes) -> None:
        self._stream, self._name, self._first = stream, name, first
        self._decoder = codecs.getincrementaldecoder(encoding)()
        self._text, self._at, self._behind = "", 0, 0
        self._ended = False
        self._decode = _decode
        self._flat = True

    def next(self) -> str:
        """The next character that is not whitespace; "" at the end."""
        while True:
            match = _SPACE.match(self._text, self._at)
            self._at = match.end() if match else self._at
            if self._at < len(self._text):
                return self._text[self._at]
            if not self._fill():
                return ""

    def take(self, sign: str) -> None:
        """Consume this character. Raises Permanent if another one is next."""
        if self.next() != sign:
            raise self._damaged(f"{sign!r} is missing")
        self._at += 1

    def value(self) -> Any:
        """The next value."""
        while True:
            self.next()
            try:
                found, end = self._decode_value()
            except json.JSONDecodeError as error:
                if len(self._text) - self._at > LONGEST or not self._fill():
                    raise self._damaged(error.msg, error.pos) from None
            except RecursionError:
                raise self._damaged("it is nested too deeply") from None
            else:
                if end < len(self._text) or not self._fill():  # a number may continue in the next block
                    self._at = end
                    return found

    def _decode_value(self) -> tuple[Any, int]:
        """The next value and its end. A value with a number that is out of range is `Rejected`."""
        try:
            return self._decode(self._text, self._at)
        except json.JSONDecodeError:
            raise
        except ValueError:
            end = _decode_as_text(self._text, self._at)[1]
            return Rejected(self._text[self._at : end], "a number is out of range"), end

    def values(self, most: int) -> list[Any]:
        """The next elements of a list, but not its last one, and only what is in memory."""
        return self._objects() or self._values(most)

    def _objects(self) -> list[Any]:
        """All objects up to the last `},` at once. If that comma is within an object, the text up to it is not JSON."""
        end = self._text.rfind("},") + 1 if self._flat else 0
        if end <= self._at:
            return []
        decoder = _decoder_exactly if self._decode is _decode_exactly else _decoder
        try:
            found: list[Any] = decoder.decode(f"[{self._text[self._at : end]}]")
        except (msgspec.DecodeError, RecursionError):
            self._flat = False  # it would fail again, and take long each time
            return []
        self._at = end + 1
        return found

    def _values(self, most: int) -> list[Any]:
        found: list[Any] = []
        text, at, decode, comma = self._text, self._at, self._decode, _COMMA.match
        with contextlib.suppress(ValueError, RecursionError):
            while len(found) < most:
                value, end = decode(text, at)
                behind = comma(text, end)
                if behind is None:
                    break
                found.append(value)
                at = behind.end()
        self._at = at
        return found

    @property
    def offset(self) -> int:
        return self._behind + self._at

    def _fill(self) -> bool:
        """Read as much as is in memory already, so that a long value is not parsed too often. False at the end."""
        if self._ended:
            return False
        wanted = max(BLOCK, len(self._text) - self._at)
        data = self._first or read_some(self._stream, self._name, size=wanted)
        self._first, self._ended = b"", not data
        try:
            more = self._decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            raise Permanent(f"{self._name}: {error}; set the option encoding", code="encoding") from None
        self._behind += self._at
        self._text, self._at = self._text[self._at :] + more, 0
        self._decode = _decode_exactly if has_long_numbers(self._text.encode("utf-8", "replace")) else _decode
        return bool(more) or not self._ended

    def _damaged(self, reason: str, at: int | None = None) -> Permanent:
        place = self.offset if at is None else self._behind + at
        return Permanent(f"{self._name}, character {place}: this is not JSON: {reason}", code="source-damaged")


def elements(document: Document, path: Sequence[str], name: str) -> Iterator[list[Any]]:
    """The records at a path of a document, some at a time: the elements of a list, or one value."""
    sign = document.next()
    if sign == "[":
        document.take("[")
        while document.next() != "]":
            if not path and (found := document.values(AT_ONCE)):
                yield found
                continue
            if path:
                yield from elements(document, path, name)
            else:
                yield [document.value()]
            if document.next() != "]":
                document.take(",")
        document.take("]")
    elif not path:
        yield [document.value()]
    elif sign == "{":
        yield from _member(document, path, name)
    else:
        raise Permanent(
            f"{name}: there is no {path[0]!r} in {document.value()!r}; correct the option records",
            code="records",
        )


def _member(document: Document, path: Sequence[str], name: str) -> Iterator[list[Any]]:
    names: list[str] = []
    document.take("{")
    while document.next() != "}":
        names.append(str(document.value()))
        document.take(":")
        if names[-1] == path[0]:
            yield from elements(document, path[1:], name)
        else:
            document.value()
        if document.next() != "}":
            document.take(",")
    document.take("}")
    if path[0] not in names:
        raise Permanent(
            f"{name}: there is no {path[0]!r}; correct the option records; there is: {', '.join(names[:20])}",
            code="records",
        )


class JsonReader(Reader):
    """Reads the records of one file. Positions count them."""

    def __init__(self, segment: Segment, options: JsonOptions, choose: Choose | None) -> None:
        super().__init__(segment.unit)
        self._options, self._segment = options, segment
        try:
            if choose is not None:
                self.selection = choose(self._sample)
            self._document, self._source = self._open(self._life)
            self._ready: list[Any] = []
            while self.position < (segment.start or 0) and (found := self._pull((segment.start or 0) - self.position)):
                self.position += len(found)
        except BaseException:
            self.close()
            raise

    def _read(self, count: int, chunk: Chunk) -> None:
        before = self._document.offset
        found = self._pull(count)
        chunk.size += self._document.offset - before
        chunk.scanned += len(found)
        self.position += len(found)
        records = [value for value in found if isinstance(value, dict)]
        if len(records) < len(found) and self._reports:
            self._reject(found, chunk)
        self._keep(records, chunk)

    def _pull(self, most: int) -> list[Any]:
        """The next elements; none at the end."""
        ready = self._ready or next(self._source, [])
        self._ready = ready[most:]
        return ready[:most]

    def _open(self, life: contextlib.ExitStack) -> tuple[Document, Iterator[list[Any]]]:
        stream, encoding = recoded(life.enter_context(self._segment.unit.open()), self._options.encoding)
        life.callback(stream.close)
        head = read_some(stream, self._name, size=1 << 12)
        check_format(head.removeprefix(BOM), self._name, "JSON")
        document = Document(stream, self._name, "utf-8-sig" if encoding == UTF8 else encoding, head)
        path = list(filter(None, self._options.records.split(".")))
        return document, _all(document, path, self._name)

    def _sample(self, field: str) -> list[Any]:
        """The first values of a field. Opens the file once more."""
        with contextlib.ExitStack() as life:
            first = itertools.islice(itertools.chain.from_iterable(self._open(life)[1]), SAMPLE)
            return get_column((value for value in first if isinstance(value, dict)), field)

    def _reject(self, values: Sequence[Any], chunk: Chunk) -> None:
        for number, value in enumerate(values, self.position - len(values) + 1):
            if isinstance(value, Rejected):
                chunk.rejected.append(Rejected(value.raw, f"{self._name}, record {number}: {value.reason}"))
            elif not isinstance(value, dict):
                reason = f"{self._name}, record {number}: this is not an object"
                chunk.rejected.append(Rejected(value, reason, "not-an-object"))


def _all(document: Document, path: Sequence[str], name: str) -> Iterator[list[Any]]:
    while document.next():
        yield from elements(document, path, name)


class JsonSource(FileSource):
    """Records of JSON documents: arrays, objects, or lists within them."""

    Options = JsonOptions
    suffixes = (".json",)
    counted = True
    typed = True

    def _reader(self, segment: Segment, choose: Choose | None) -> JsonReader:
        return JsonReader(segment, self.options, choose)

    def _parts(self, segment: Segment, size: float) -> Iterator[Segment]:  # noqa: ARG002 -- a document has no borders
        yield segment
