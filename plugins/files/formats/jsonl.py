"""JSON Lines files as source and sink: one JSON object per line, in UTF-8.

Values keep their JSON types. A number with more digits than a float holds becomes a `decimal.Decimal`, so that it is
written as it was read. The source skips blank lines.
"""

import codecs
import contextlib
import functools
import io
import json
import re
import sys
from collections.abc import Iterator, Sequence
from typing import IO, Annotated, cast

import msgspec

from collect_node._data.exact_json import has_long_numbers, parse_exact_number
from collect_node._data.nesting import check_json_depth, may_have_deep_line
from collect_node._plugin.copies import CopyContext, RowSelection
from collect_node._plugin.duplicate_keys import has_all_members, has_lost_member
from collect_node._plugin.options import about
from collect_node.plugin import Batch, Erasure, Record, RecordError
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.line_source import LineReader, LineSource, split_lines
from plugins.files.formats.special_numbers import SpecialNumberReader, SpecialNumberSource, may_have_special_number
from plugins.files.reading.blocks import BlockReader, count_lines
from plugins.files.reading.lines import BOM, join_blocks
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import FilterFactory, ReadResult
from plugins.files.stores.charset import check_encoding_name
from plugins.files.stores.inputs import InputFile
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import COPY_BYTES, FileSink, FileSinkOptions

DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The errors raised for a line that is not a record."""
_SPECIAL_NUMBER = re.compile(rb"NaN|-?Infinity")
_decoder = msgspec.json.Decoder(Record)
_decoder_exactly = msgspec.json.Decoder(Record, float_hook=parse_exact_number)


class JsonlOptions(TypedJsonOptions, kw_only=True):
    encoding: Annotated[str, about("The encoding of the text, if it is not UTF-8.", "utf-16")] = "utf-8"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_encoding_name(self.encoding)


def _has_object_per_line(text: bytes, lines: int) -> bool:
    """Check that no record spans lines and no line is blank. `decode_lines` accepts both, and two records on a line."""
    inner = text.count(b"}\r\n{" if text.endswith(b"\r\n") else b"}\n{")
    return inner == lines - 1


def _decode_line(line: bytes) -> Record:
    """Decode a line in UTF-8, which may have NaN and infinities. Raises one of `DECODE_ERRORS`."""
    check_json_depth(line)
    try:
        return _decoder_exactly.decode(line)
    except msgspec.DecodeError as error:
        if str(error).startswith("Integer value out of range"):
            raise msgspec.DecodeError(f"{error}: it can have {sys.get_int_max_str_digits():,} digits") from None
        text = line.decode(errors="replace")
        if not may_have_special_number(text):
            raise

    # Only the standard library reads such numbers, but it is less strict. So msgspec first checks all the rest.
    _decoder_exactly.decode(_SPECIAL_NUMBER.sub(b"[ ]", line))
    try:
        return cast("Record", json.loads(text, parse_float=parse_exact_number))
    except ValueError as error:
        raise msgspec.DecodeError(str(error)) from None


def _repeats_key(line: bytes) -> bool:
    """Check whether a line is a record in which an object repeats a key."""
    with contextlib.suppress(*DECODE_ERRORS):
        text = line.removeprefix(BOM)
        return has_lost_member(_decode_line(text), text)
    return False


class JsonlReader(LineReader, SpecialNumberReader, BlockReader):
    format_name = "JSON Lines"

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        super()._open_segment(segment, make_filter)
        self._set_types(self._sample_field)

    def _can_parse_blocks(self) -> bool:
        return self.line_end == b"\n" and bool(self.schema.fields) and self._is_utf8

    @functools.cached_property
    def _is_utf8(self) -> bool:
        return self._head.startswith(BOM) or codecs.lookup(self.encoding).name.startswith("utf-8")

    def _to_utf8(self, text: bytes, errors: str = "strict") -> bytes:
        return text if self._is_utf8 else text.decode(self.encoding, errors).encode()

    def _peek_bytes(self, size: int) -> bytes:
        self._block = join_blocks([self._block[self._at :]], self._source, size)
        self._at = 0
        return self._block

    def _skip_block(self, size: int) -> None:
        self._at += size

    def _parse_block(self, block: bytes) -> ReadResult:
        """Expect the fields of the first record in all records."""
        from plugins.files.formats.jsonl_columns import parse_records

        text = block.removeprefix(BOM)
        lines = count_lines(block)
        known = self.schema.index_fields()
        names = self._parse_line(text[: text.find(b"\n") + 1], ReadResult())
        if not names or not names.keys() <= known.keys() or not _has_object_per_line(text, lines):
            return ReadResult()
        if self.selection is not None and self.selection.field.partition(".")[0] in self._casts:
            return ReadResult()  # rows are selected by the values in the file

        table = parse_records(text, tuple(field for field in self.schema.fields if field.name in names), self._casts)
        return ReadResult() if table is None or len(table) != lines else self._build_block_result(table, len(block))

    def _parse_lines(self, text: bytes, lines: int, chunk: ReadResult) -> list[Record]:
        records = self._decode_lines(text, lines, chunk)
        text = self._to_utf8(text, "replace")
        if not has_all_members(records, text):
            chunk.duplicate_keys += sum(map(_repeats_key, split_lines(text, self.line_end)))
        return records

    def _decode_lines(self, text: bytes, lines: int, chunk: ReadResult) -> list[Record]:
        decoder = _decoder_exactly if has_long_numbers(text) else _decoder
        with contextlib.suppress(*DECODE_ERRORS):
            utf8 = self._to_utf8(text)
            is_regular = _has_object_per_line(utf8, lines) and not may_have_deep_line(utf8)
            if is_regular and len(records := decoder.decode_lines(utf8)) == lines:
                return records
        self._has_special_numbers |= may_have_special_number(text.decode(self.encoding, "replace"))
        single = (self._parse_line(line, chunk) for line in split_lines(text, self.line_end))
        return [record for record in single if record is not None]

    def _parse_line(self, line: bytes, chunk: ReadResult) -> Record | None:
        """Parse one line. Returns None for a blank or invalid line."""
        try:
            text = self._to_utf8(line.removeprefix(BOM))
            return _decode_line(text) if text.strip() else None
        except DECODE_ERRORS as error:
            self.reject_line(line, str(error), chunk)
            return None


class JsonlSource(LineSource[JsonlOptions], SpecialNumberSource[JsonlOptions]):
    """Rows of JSON Lines files, plain or compressed."""

    defining_options = LineSource.defining_options | {"types", "encoding"}
    reads_manifests = True
    Reader = JsonlReader
    suffixes = (".jsonl", ".ndjson", ".json")
    log_modes = frozenset({"incremental", "range"})
    has_types = True
    columnar = True

    def _samples_types(self) -> bool:
        return True

    def _find_complete_end(self, input_file: InputFile) -> int:
        """Count a last line without a line end as complete if it is a JSON object."""
        end = input_file.size
        whole = super()._find_complete_end(input_file)
        if whole == end or end - whole > 1 << 20:
            return whole
        with input_file.open() as stream:
            stream.seek(whole)
            with contextlib.suppress(*DECODE_ERRORS):
                _decode_line(stream.read(end - whole))
                return end
        return whole


_encoder = msgspec.json.Encoder(decimal_format="number")


class JsonlSinkOptions(FileSinkOptions, kw_only=True):
    """The options of every file sink."""

    format = "jsonl"


class JsonlSink(FileSink[JsonlSinkOptions]):
    """A folder of JSON Lines files, or a single file."""

    format = "jsonl"

    def _encode_records(self, records: Sequence[Record]) -> bytes:
        try:
            return _encoder.encode_lines(records)
        except (TypeError, ValueError, OverflowError):
            for record in records:
                try:
                    _encoder.encode(record)
                except (TypeError, ValueError, OverflowError) as error:
                    raise RecordError(record, f"cannot be written as JSON: {error}", code="json") from None
            raise

    def _read_file(self, file: IO[bytes], copy: CopyContext, selection: RowSelection) -> Iterator[Batch]:  # noqa: ARG002 -- a hook
        with io.BufferedReader(cast("io.RawIOBase", file), COPY_BYTES) as buffered:
            while text := b"".join(buffered.readlines(COPY_BYTES)):
                decoder = _decoder_exactly if has_long_numbers(text) else _decoder
                yield Batch(copy.stream, decoder.decode_lines(text), None, None)

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        matched = 0
        with io.BufferedReader(cast("io.RawIOBase", self._store.open_file(name)), COPY_BYTES) as file:
            for line in file:
                if erasure.matches_value(_decoder_exactly.decode(line).get(erasure.field)):
                    matched += 1
                elif remainder is not None:
                    remainder.add(line, 1)
        return matched
