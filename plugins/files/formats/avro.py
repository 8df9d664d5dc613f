"""Avro container files as a source.

Positions count records. Each block declares its number of records, so a reader skips to a position without decoding,
and shards are cut between blocks.

fastavro decodes the records. The blocks are read here, to limit their size and to verify Snappy's checksum.
"""

import bisect
import bz2
import contextlib
import io
import itertools
import json
import lzma
import zlib
from collections.abc import Callable, Iterator
from typing import IO, Any

from collect_node._data.nesting import NestedTooDeeply
from collect_node._plugin.options import require_package
from collect_node.plugin import CollectContext, CollectError, Permanent, Schema
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.sequence import Items, SequenceReader, SequenceSource
from plugins.files.reading.lines import build_boundaries, split_evenly
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import FileSource, FilterFactory
from plugins.files.stores.inputs import InputFile
from plugins.files.stores.zstd import open_zstd_reader
from plugins.shared.records.avro import AvroSchema

MAGIC = b"Obj\x01"
SYNC_BYTES = 16
MAX_BLOCK_BYTES = 1 << 28
"""The limit for a block, before and after decompression. Writers make blocks of 16 kB to a few MB."""


class AvroOptions(TypedJsonOptions, kw_only=True):
    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "fastavro", "avro")


def _read_long(stream: IO[bytes]) -> int:
    value = 0
    for shift in range(0, 70, 7):
        byte = _read_exactly(stream, 1)[0]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (value >> 1) ^ -(value & 1)
    raise ValueError("a number is too long")


def _read_exactly(stream: IO[bytes], size: int) -> bytes:
    if not 0 <= size <= MAX_BLOCK_BYTES:
        raise ValueError(f"a block declares {size:,} bytes, and the limit is {MAX_BLOCK_BYTES:,}")
    if len(data := stream.read(size)) < size:
        raise ValueError("it is truncated")
    return data


def _decompress_snappy(data: bytes) -> bytes:
    import pyarrow as pa

    length = _read_long(io.BytesIO(data))  # Snappy's length has no sign
    if (size := 2 * length if length >= 0 else -2 * length - 1) > MAX_BLOCK_BYTES:
        raise ValueError(f"a block declares {size:,} bytes, and the limit is {MAX_BLOCK_BYTES:,}")
    content: bytes = pa.decompress(data[:-4], size, "snappy", asbytes=True)
    if zlib.crc32(content) != int.from_bytes(data[-4:]):
        raise ValueError("the checksum of a block is wrong")
    return content


_CODECS: dict[str, Callable[[bytes], bytes]] = {
    "null": bytes,
    "deflate": lambda data: zlib.decompressobj(-zlib.MAX_WBITS).decompress(data, MAX_BLOCK_BYTES),
    "bzip2": lambda data: bz2.BZ2Decompressor().decompress(data, MAX_BLOCK_BYTES),
    "xz": lambda data: lzma.LZMADecompressor().decompress(data, MAX_BLOCK_BYTES),
    "zstandard": lambda data: open_zstd_reader(io.BytesIO(data)).read(MAX_BLOCK_BYTES),
    "snappy": _decompress_snappy,
}


class AvroFile:
    """An open container file. `fields`: its columns. A file of other values than records has the one column `value`."""

    def __init__(self, stream: IO[bytes]) -> None:
        import fastavro

        if stream.read(len(MAGIC)) != MAGIC:
            raise ValueError("it does not begin with Avro's signature")
        header: Any = fastavro.schemaless_reader(stream, {"type": "map", "values": "bytes"}, None)
        self._stream = stream
        self._sync = _read_exactly(stream, SYNC_BYTES)
        if (codec := header.get("avro.codec", b"null").decode()) not in _CODECS:
            raise ValueError(f"its codec {codec} is not one of {', '.join(_CODECS)}")
        self._decompress = _CODECS[codec]
        self._schema = AvroSchema(json.loads(header["avro.schema"]))
        self.fields = self._schema.fields

    def read_blocks(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number of records and the compressed bytes of each block."""
        while self._stream.peek(1):  # type: ignore[attr-defined]  # see `open_avro_file`
            count = _read_long(self._stream)
            data = _read_exactly(self._stream, _read_long(self._stream))
            if not 0 <= count <= MAX_BLOCK_BYTES or _read_exactly(self._stream, SYNC_BYTES) != self._sync:
                raise ValueError("a block does not end with the file's sync marker")
            yield count, data

    def decode_block(self, count: int, data: bytes, skip: int) -> Items:
        content = self._decompress(data)
        if len(content) >= MAX_BLOCK_BYTES:  # the decompression stops there
            raise ValueError(f"a block unpacks to the limit of {MAX_BLOCK_BYTES:,} bytes, or more")
        block = io.BytesIO(content)
        size = len(content) // count + 1
        for number in range(count):
            record = self._schema.read_record(block)
            if number == count - 1 and block.tell() != len(content):
                raise ValueError("a block has more bytes than its records")
            if number >= skip:
                yield record, size


@contextlib.contextmanager
def open_avro_file(input_file: InputFile) -> Iterator[AvroFile]:
    """Open a container file. Raises CollectError, also for the errors within the `with` block."""
    with input_file.open() as stream:
        try:
            yield AvroFile(io.BufferedReader(stream))  # type: ignore[type-var]
        except (CollectError, OSError):
            raise
        except (NestedTooDeeply, RecursionError):
            raise Permanent(f"{input_file.name}: a record is nested too deeply", code="source-damaged") from None
        except Exception as error:  # noqa: BLE001 -- fastavro raises whatever the damaged bytes lead to
            raise Permanent(
                f"{input_file.name}: this is not a valid Avro file ({str(error)[:200] or 'it is truncated'}); write it "
                "again, or leave it out of path",
                code="source-damaged",
            ) from None


class AvroReader(SequenceReader):
    """Reads the records of one segment."""

    def _open_segment(self, segment: Segment, make_filter: FilterFactory | None) -> None:
        super()._open_segment(segment, make_filter)
        with open_avro_file(self._input_file) as file:
            self.schema = Schema(
                tuple((Schema(tuple(file.fields)).index_fields() | self.schema.index_fields()).values())
            )

    def prepare_output(self, context: CollectContext) -> None:
        """Keep the schema of this file, whatever the other files have."""

    def _read_items(self, start: int) -> Items:
        with open_avro_file(self._input_file) as file:
            for count, data in file.read_blocks():
                if start < count:
                    yield from file.decode_block(count, data, start)
                start = max(start - count, 0)


class AvroSource(SequenceSource[AvroOptions]):
    """Rows of Avro files."""

    declares_fields = True
    defining_options = FileSource.defining_options | {"types"}
    Reader = AvroReader
    suffixes = (".avro",)

    def _samples_types(self) -> bool:
        return False

    def _split_segment(self, segment: Segment, size: float) -> list[Segment]:
        return FileSource._split_segment(self, segment, size)  # noqa: SLF001 -- the method of the base class

    def _find_split_points(self, segment: Segment, wanted: int) -> list[int]:
        with open_avro_file(segment.input_file) as file:
            ends = list(itertools.accumulate(count for count, _ in file.read_blocks())) or [0]
        targets = split_evenly(0, ends[-1], wanted)
        return build_boundaries(0, (ends[bisect.bisect_left(ends, target)] for target in targets), ends[-1])
