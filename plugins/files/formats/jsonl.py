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
from plugins.files.formats.line_source import LineReader, LineSource, lines_of
from plugins.files.reading.source import Chunk, FileOptions
from plugins.files.stores.inputs import Unit
from plugins.files.writing.parts import Part
from plugins.files.writing.sink import BLOCK, FileSink, FileSinkOptions

BROKEN = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The errors raised for a line that is not a record. RecursionError: it is nested too deeply."""
_decoder = msgspec.json.Decoder(Record)
_decoder_exactly = msgspec.json.Decoder(Record, float_hook=parse_exact_number)


class JsonlOptions(FileOptions, kw_only=True):
    encoding: Annotated[str, about("The encoding of the text, if it is not UTF-8.", "utf-16")] = "utf-8"


class JsonlReader(LineReader):
    """Reads JSON objects."""

    format_name = "JSON Lines"

    def _records(self, text: bytes, lines: int, chunk: Chunk) -> list[Record]:
        decoder = _decoder_exactly if has_long_numbers(text) else _decoder
        with contextlib.suppress(*BROKEN):
            records = decoder.decode_lines(text)
            # it also accepts records that span lines, and several on one line
            if len(records) == lines:
                return records
        single = (self._single(line, chunk) for line in lines_of(text, self.line_end))
        return [record for record in single if record is not None]

    def _single(self, line: bytes, chunk: Chunk) -> Record | None:
        """The record of a line; None for a blank or broken line."""
        try:
            return _decoder_exactly.decode(line) if line.strip() else None
        except BROKEN as error:
            self.reject(line, str(error), chunk)
            return None


class JsonlSource(LineSource):
    """Records of JSON Lines files, plain or compressed."""

    Options = JsonlOptions
    Reader = JsonlReader
    suffixes = (".jsonl", ".ndjson", ".json")
    typed = True

    def _end_of_lines(self, unit: Unit) -> int:
        """A last line without a line end is complete if it is a JSON object."""
        end, whole = unit.size, super()._end_of_lines(unit)
        if whole == end or end - whole > 1 << 20:
            return whole
        with unit.open() as stream:
            stream.seek(whole)
            try:
                _decoder.decode(stream.read(end - whole))
            except BROKEN:
                return whole
        return end


_encoder = msgspec.json.Encoder(decimal_format="number")


class JsonlSinkOptions(FileSinkOptions, kw_only=True):
    """The options of every file sink."""

    format = "jsonl"


class JsonlSink(FileSink):
    """A folder of JSON Lines files, or a single file."""

    Options = JsonlSinkOptions
    format = "jsonl"

    @property
    def accepts_structs(self) -> bool:
        return self._partitions is None

    def _encode(self, records: Sequence[Record]) -> bytes:
        try:
            return _encoder.encode_lines(records)
        except (TypeError, ValueError, OverflowError):
            for record in records:
                try:
                    _encoder.encode(record)
                except (TypeError, ValueError, OverflowError) as error:
                    raise RecordError(record, f"cannot be written as JSON: {error}", code="json") from None
            raise

    def _sift(self, erasure: Erasure, name: str, rest: Part | None) -> int:
        found = 0
        with io.BufferedReader(cast("io.RawIOBase", self._store.open(name)), BLOCK) as file:
            for line in file:
                if erasure.matches_value(_decoder_exactly.decode(line).get(erasure.field)):
                    found += 1
                elif rest is not None:
                    rest.add(line, 1)
        return found
