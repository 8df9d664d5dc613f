"""JSON Lines files as source and sink: one JSON object per line, in UTF-8.

Values keep their JSON types. A number with more digits than a float holds becomes a `decimal.Decimal`, so that it is
written as it was read. The source skips blank lines.
"""

import contextlib
import io
from collections.abc import Sequence
from typing import Annotated, cast

import msgspec

from collect_node.plugin import Erasure, Record, RecordError
from collect_node.plugin.exact_json import has_long_numbers, parse_exact_number
from collect_node.plugin.options import about
from plugins.files.formats.line_source import LineReader, LineSource, split_lines
from plugins.files.reading.source import FileOptions, ReadResult
from plugins.files.stores.inputs import InputFile
from plugins.files.writing.parts import PartWriter
from plugins.files.writing.sink import COPY_BYTES, FileSink, FileSinkOptions

DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The errors raised for a line that is not a record. RecursionError: it is nested too deeply."""
_decoder = msgspec.json.Decoder(Record)
_decoder_exactly = msgspec.json.Decoder(Record, float_hook=parse_exact_number)


class JsonlOptions(FileOptions, kw_only=True):
    encoding: Annotated[str, about("The encoding of the text, if it is not UTF-8.", "utf-16")] = "utf-8"


class JsonlReader(LineReader):
    format_name = "JSON Lines"

    def _parse_lines(self, text: bytes, lines: int, chunk: ReadResult) -> list[Record]:
        decoder = _decoder_exactly if has_long_numbers(text) else _decoder
        with contextlib.suppress(*DECODE_ERRORS):
            records = decoder.decode_lines(text)
            # it also accepts records that span lines, and several on one line
            if len(records) == lines:
                return records
        single = (self._parse_line(line, chunk) for line in split_lines(text, self.line_end))
        return [record for record in single if record is not None]

    def _parse_line(self, line: bytes, chunk: ReadResult) -> Record | None:
        """Parse one line. Returns None for a blank or invalid line."""
        try:
            return _decoder_exactly.decode(line) if line.strip() else None
        except DECODE_ERRORS as error:
            self.reject_line(line, str(error), chunk)
            return None


class JsonlSource(LineSource[JsonlOptions]):
    """Records of JSON Lines files, plain or compressed."""

    Reader = JsonlReader
    suffixes = (".jsonl", ".ndjson", ".json")
    has_types = True

    def _find_complete_end(self, input_file: InputFile) -> int:
        """Count a last line without a line end as complete if it is a JSON object."""
        end, whole = input_file.size, super()._find_complete_end(input_file)
        if whole == end or end - whole > 1 << 20:
            return whole
        with input_file.open() as stream:
            stream.seek(whole)
            with contextlib.suppress(*DECODE_ERRORS):
                _decoder.decode(stream.read(end - whole))
                return end
        return whole


_encoder = msgspec.json.Encoder(decimal_format="number")


class JsonlSinkOptions(FileSinkOptions, kw_only=True):
    """The options of every file sink."""

    format = "jsonl"


class JsonlSink(FileSink[JsonlSinkOptions]):
    """A folder of JSON Lines files, or a single file."""

    format = "jsonl"

    @property
    def accepts_structs(self) -> bool:
        return self._partitions is None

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

    def _filter_erased_records(self, erasure: Erasure, name: str, remainder: PartWriter | None) -> int:
        matched = 0
        with io.BufferedReader(cast("io.RawIOBase", self._store.open_file(name)), COPY_BYTES) as file:
            for line in file:
                if erasure.matches_value(_decoder_exactly.decode(line).get(erasure.field)):
                    matched += 1
                elif remainder is not None:
                    remainder.add(line, 1)
        return matched
