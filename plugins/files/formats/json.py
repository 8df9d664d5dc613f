"""Collects JSON documents: an array of objects, one object, or several documents one after the other.

A document may be larger than memory, because its elements are read one by one. Only the elements themselves, and
whatever precedes the records in the document, must fit into 64 MB.
"""

import codecs
import contextlib
import itertools
import json
import re
import sys
from collections.abc import Iterator, Sequence
from typing import IO, Annotated, Any, cast

import msgspec

from collect_node._data.exact_json import MAX_EXPONENT, from_json, has_long_numbers, parse_exact_number
from collect_node._data.nesting import MAX_DOCUMENT_DEPTH, NestedTooDeeply, check_json_depth
from collect_node._data.ordering import get_column
from collect_node._plugin.duplicate_keys import has_all_members, has_duplicate_keys
from collect_node._plugin.options import about
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Permanent, Record, Rejected
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.special_numbers import SpecialNumberReader, SpecialNumberSource, may_have_special_number
from plugins.files.reading.lines import MAX_LINE_BYTES, open_text, read_bytes
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import (
    PARSE_ROWS,
    SAMPLE_RECORDS,
    FilterFactory,
    ReadResult,
)
from plugins.files.stores.charset import UTF8, check_encoding_name

_NOT_SPACE = re.compile(r"[^ \t\r\n]")
_COMMA = re.compile(r"[ \t\r\n]*,[ \t\r\n]*")
_NOT_SEPARATOR = re.compile(r"[^ \t\r\n,]")
_decode = json.JSONDecoder().raw_decode
_decode_exactly = json.JSONDecoder(parse_float=parse_exact_number).raw_decode
_decode_as_text = json.JSONDecoder(parse_float=str, parse_int=str).raw_decode
MIN_READ_BYTES = 1 << 18
"""The minimum size of a read, in bytes."""
MAX_LIST_DEPTH = 3
"""How many objects may enclose a list that is suggested for the option `records`."""
MAX_WRAPPER_KEYS = 20
"""An object with more keys holds data itself, and is not searched for such a list."""
_NUMBER_OUT_OF_RANGE = (
    f"a number is out of range: an exponent can be up to {MAX_EXPONENT:,}, and an integer can have "
    f"{sys.get_int_max_str_digits():,} digits"
)
_LIST_MEMBER = re.compile(r'"([^".\\]+)"\s*:\s*\[\s*\{')
_ID_KEY = re.compile(r"(?:^|_)(?:id|ID)$|[a-z]Id$")


class JsonOptions(TypedJsonOptions, kw_only=True):
    records: Annotated[
        str,
        about(
            "Where the list of rows is, if the document is an object. By default the object is a row.",
            "data.items",
        ),
    ] = ""
    encoding: Annotated[str, about("The encoding of the text, if it is not UTF-8.", "utf-16")] = "utf-8"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_encoding_name(self.encoding)


class JsonScanner:
    """Scans the JSON text of a file, of which only a window is in memory.

    `duplicate_keys`: counts the records in which an object repeats a key. The reader resets it.
    `has_special_numbers`: whether the text so far may have NaN or an infinity.
    """

    def __init__(self, stream: IO[bytes], name: str, encoding: str, first: bytes) -> None:
        self._stream = stream
        self._name = name
        self._first = first
        self._decoder = codecs.getincrementaldecoder(encoding)()
        self._text = ""
        self._index = 0
        self._window_start = 0
        self._ended = False
        self._decode = _decode
        self._flat = True
        self.duplicate_keys = 0
        self.has_special_numbers = False

    def peek_char(self) -> str:
        """Return the next character that is not whitespace; "" at the end."""
        while True:
            if match := _NOT_SPACE.search(self._text, self._index):
                self._index = match.start()
                return match[0]
            self._index = len(self._text)
            if not self._fill_window():
                return ""

    def expect_char(self, char: str) -> None:
        """Consume this character. Raises Permanent if another one is next."""
        if self.peek_char() != char:
            raise self._build_syntax_error(f"{char!r} is missing")
        self._index += 1

    def read_value(self) -> Any:
        while True:
            self.peek_char()
            try:
                value, end = self._decode_value()
                check_json_depth(self._text[self._index : end])
            except json.JSONDecodeError as error:
                if len(self._text) - self._index > MAX_LINE_BYTES:
                    raise self._build_size_error(error) from None
                if not self._fill_window():
                    raise self._build_syntax_error(error.msg, error.pos) from None
            except (NestedTooDeeply, RecursionError):
                problem = f"{self._name}, character {self.offset}: {NestedTooDeeply(MAX_DOCUMENT_DEPTH)}"
                raise Permanent(problem, code="source-damaged") from None
            else:
                if end < len(self._text) or not self._fill_window():  # a number may continue in the next block
                    self._index = end
                    return value

    def read_record(self) -> Any:
        self.peek_char()
        start = self.offset
        value = self.read_value()
        if isinstance(value, dict):
            self._count_duplicate_keys([value], start)
        return value

    def _count_duplicate_keys(self, values: list[Any], start: int) -> None:
        """Check the values that were just read. `start`: the offset before them."""
        text = self._text[start - self._window_start : self._index]
        if has_all_members(values, text.encode("utf-8", "replace")):
            return
        end = 0
        while match := _NOT_SEPARATOR.search(text, end):
            end = _decode_as_text(text, match.start())[1]
            self.duplicate_keys += has_duplicate_keys(text[match.start() : end])

    def _decode_value(self) -> tuple[Any, int]:
        """Decode the next value and its end. A value with a number that is out of range is `Rejected`."""
        try:
            return self._decode(self._text, self._index)
        except json.JSONDecodeError:
            raise
        except ValueError:
            end = _decode_as_text(self._text, self._index)[1]
            return Rejected(self._text[self._index : end], _NUMBER_OUT_OF_RANGE), end

    def read_elements(self, limit: int) -> list[Any]:
        """Read the next elements of an array that are already in memory, but never its last element."""
        start = self.offset
        values = self._decode_elements_in_bulk() or self._decode_elements_singly(limit)
        self._count_duplicate_keys(values, start)
        return values

    def _decode_elements_in_bulk(self) -> list[Any]:
        """Decode all objects up to the last `},` at once. That fails if the comma is inside an object."""
        end = self._text.rfind("},") + 1 if self._flat else 0
        if end <= self._index:
            return []
        text = f"[{self._text[self._index : end]}]"
        try:
            if self._decode is _decode_exactly:
                objects = from_json(text)
            else:
                check_json_depth(text)
                objects = msgspec.json.decode(text)
        except msgspec.DecodeError:
            self._flat = False  # it would fail again, and take long each time
            return []
        self._index = end + 1
        return cast("list[Any]", objects)

    def _decode_elements_singly(self, limit: int) -> list[Any]:
        values: list[Any] = []
        text = self._text
        offset = self._index
        decode = self._decode
        comma = _COMMA.match
        with contextlib.suppress(ValueError, RecursionError):
            while len(values) < limit:
                value, end = decode(text, offset)
                if end - offset > MAX_DOCUMENT_DEPTH:
                    check_json_depth(text[offset:end])
                if (separator := comma(text, end)) is None:
                    break
                values.append(value)
                offset = separator.end()
        self._index = offset
        return values

    @property
    def offset(self) -> int:
        return self._window_start + self._index

    def _fill_window(self) -> bool:
        """Read as much as is in memory already, so that a long value is not parsed too often. False at the end."""
        if self._ended:
            return False
        wanted = max(MIN_READ_BYTES, len(self._text) - self._index)
        data = self._first or read_bytes(self._stream, self._name, size=wanted)
        self._first = b""
        self._ended = not data
        try:
            more = self._decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            raise Permanent(f"{self._name}: {error}; set the option encoding", code="encoding") from None
        self._window_start += self._index
        self._text = self._text[self._index :] + more
        self._index = 0
        self._decode = _decode_exactly if has_long_numbers(self._text.encode("utf-8", "replace")) else _decode
        self.has_special_numbers |= may_have_special_number(self._text)
        return bool(more) or not self._ended

    def _build_size_error(self, error: json.JSONDecodeError) -> Permanent:
        """Build the error for a value that has not ended within `MAX_LINE_BYTES`. It may wrap the list of rows."""
        member = _LIST_MEMBER.search(self._text, self._index, self._index + MIN_READ_BYTES)
        # The error of a string that does not end has the position of its start.
        is_in_string = error.msg.startswith("Unterminated string")
        if not is_in_string and error.pos - self._index < MAX_LINE_BYTES // 2:
            return self._build_syntax_error(error.msg, error.pos)

        place = f"{self._name}, character {self.offset}"
        limit = f"more than {MAX_LINE_BYTES:,} characters"
        is_long_string = is_in_string and len(self._text) - error.pos > MAX_LINE_BYTES // 2
        if member is None or is_long_string:
            problem = f"this value has {limit}, which is the limit for a row"
            remedy = "shorten its longest string, or close its quote" if is_long_string else "split it"
            return Permanent(f"{place}: {problem}; {remedy}", code="source-damaged")
        return Permanent(
            f"{place}: this object is too large for one row, with {limit}; if its list {member[1]} "
            f"has the rows, {SetOption('source.records', member[1])}",
            code="records",
        )

    def _build_syntax_error(self, reason: str, window_offset: int | None = None) -> Permanent:
        offset = self.offset if window_offset is None else self._window_start + window_offset
        return Permanent(f"{self._name}, character {offset}: this is not JSON: {reason}", code="source-damaged")


def read_records_at_path(document: JsonScanner, path: Sequence[str], file_name: str) -> Iterator[list[Any]]:
    """Yield the records at a path of a document, a list at a time: the elements of an array, or one value."""
    char = document.peek_char()
    if char == "[":
        yield from _read_array_records(document, path, file_name)
    elif not path:
        yield [document.read_record()]
    elif char == "{":
        yield from _read_member_records(document, path, file_name)
    else:
        raise Permanent(
            f"{file_name}: there is no {path[0]!r} in {document.read_value()!r}; correct the option records",
            code="records",
        )


def _read_array_records(document: JsonScanner, path: Sequence[str], file_name: str) -> Iterator[list[Any]]:
    """Yield the elements of an array, or with a path, the records inside each element."""
    document.expect_char("[")
    while document.peek_char() != "]":
        if path:
            yield from read_records_at_path(document, path, file_name)
        elif values := document.read_elements(PARSE_ROWS):
            yield values
            continue  # their commas are consumed already
        else:
            yield [document.read_record()]

        if document.peek_char() != "]":
            document.expect_char(",")
    document.expect_char("]")


def _read_member_records(document: JsonScanner, path: Sequence[str], file_name: str) -> Iterator[list[Any]]:
    names: list[str] = []
    document.expect_char("{")
    while document.peek_char() != "}":
        names.append(str(document.read_value()))
        document.expect_char(":")
        if names[-1] == path[0]:
            yield from read_records_at_path(document, path[1:], file_name)
        else:
            document.read_value()
        if document.peek_char() != "}":
            document.expect_char(",")
    document.expect_char("}")
    if path[0] not in names:
        raise Permanent(
            f"{file_name}: there is no {path[0]!r}; correct the option records; there is: {', '.join(names[:20])}",
            code="records",
        )


class JsonReader(SpecialNumberReader):
    """Reads the records of one file. Positions count them."""

    options: JsonOptions

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        if make_filter is not None:
            self.selection = make_filter(self._sample_field)
        self._set_types(self._sample_field)
        self._document, self._source = self._open_document(self._exit_stack)
        self._ready: list[Any] = []

        while (left := (segment.start or 0) - self.position) > 0:
            skipped = self._take_elements(left)
            if not skipped:
                break
            self.position += len(skipped)

    def _read_into_chunk(self, count: int, chunk: ReadResult) -> None:
        before = self._document.offset
        values = self._take_elements(count)
        chunk.size += self._document.offset - before
        chunk.scanned += len(values)
        chunk.duplicate_keys += self._document.duplicate_keys
        self._document.duplicate_keys = 0
        self._has_special_numbers = self._document.has_special_numbers
        self.position += len(values)
        records = [value for value in values if isinstance(value, dict)]
        if len(records) < len(values) and self._reports_rejects:
            self._reject_non_objects(values, chunk)
        is_whole_file = self.position == len(records) == 1 and not self._document.peek_char()
        if is_whole_file and not self.options.records and (paths := find_record_lists(records[0])):
            others = f" (or {', '.join(paths[1:4])})" if paths[1:] else ""
            remedy = SetOption("source.records", paths[0])
            self.notes.append(f"the whole document is one row; for a row from each item of its list, {remedy}{others}")
        self._add_selected_records(records, chunk)

    def _take_elements(self, limit: int) -> list[Any]:
        """Return the next elements, or an empty list at the end."""
        ready = self._ready or next(self._source, [])
        self._ready = ready[limit:]
        return ready[:limit]

    def _open_document(self, exit_stack: contextlib.ExitStack) -> tuple[JsonScanner, Iterator[list[Any]]]:
        stream, encoding, head = open_text(self._input_file, exit_stack, self.options.encoding, "JSON", 1 << 12)
        document = JsonScanner(stream, self._name, "utf-8-sig" if encoding == UTF8 else encoding, head)
        path = list(filter(None, self.options.records.split(".")))
        return document, _read_documents(document, path, self._name)

    def _sample_field(self, field: str) -> list[Any]:
        """Return the first values of a field. Opens the file once more."""
        with contextlib.ExitStack() as exit_stack:
            first = itertools.islice(itertools.chain.from_iterable(self._open_document(exit_stack)[1]), SAMPLE_RECORDS)
            return get_column((value for value in first if isinstance(value, dict)), field)

    def _reject_non_objects(self, values: Sequence[Any], chunk: ReadResult) -> None:
        for number, value in enumerate(values, self.position - len(values) + 1):
            if isinstance(value, Rejected):
                chunk.rejected.append(Rejected(value.raw, f"{self._name}, row {number}: {value.reason}"))
            elif not isinstance(value, dict):
                reason = f"{self._name}, row {number}: this is not an object"
                chunk.rejected.append(Rejected(value, reason, "not-an-object"))


def find_record_lists(document: Record) -> list[str]:
    """Return the paths of the lists of objects that a document seems to wrap, the longest first.

    A document with an id, such as an order with its lines, is a record itself.
    """
    if document.get("type") == "FeatureCollection" and "features" in document:  # GeoJSON
        return ["features"]
    if any(map(_ID_KEY.search, document)):
        return []
    lengths = dict(_measure_lists(document, ()))
    return sorted(lengths, key=lambda path: -lengths[path])


def _measure_lists(parent: Record, path: tuple[str, ...]) -> Iterator[tuple[str, int]]:
    for key, value in parent.items():
        if not key or "." in key:  # the option cannot name it
            continue
        if isinstance(value, list) and len(value) > 1 and isinstance(value[0], dict):
            yield ".".join([*path, key]), len(value)
        elif isinstance(value, dict) and len(value) <= MAX_WRAPPER_KEYS and len(path) + 1 < MAX_LIST_DEPTH:
            yield from _measure_lists(value, (*path, key))


def _read_documents(document: JsonScanner, path: Sequence[str], name: str) -> Iterator[list[Any]]:
    while document.peek_char():
        yield from read_records_at_path(document, path, name)


class JsonSource(SpecialNumberSource[JsonOptions]):
    """Rows of JSON documents: arrays, objects, or lists within them."""

    defining_options = SpecialNumberSource.defining_options | {"types", "records", "encoding"}
    Reader = JsonReader
    suffixes = (".json",)
    counts_records = True
    has_types = True

    def _samples_types(self) -> bool:
        return True

    def _split_segment(self, segment: Segment, size: float) -> list[Segment]:  # noqa: ARG002 -- it has no borders
        return [segment]
