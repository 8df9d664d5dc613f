"""Avro container files as a source.

Positions count records. Each block declares its number of records, so a reader skips to a position without decoding,
and shards are cut between blocks.

fastavro decodes the records. The blocks are read here, to limit their size and to verify Snappy's checksum. The logical
types are converted here too: fastavro rounds decimals to their declared precision, and fails on years beyond 9999.
"""

import bisect
import bz2
import contextlib
import functools
import io
import itertools
import json
import lzma
import uuid
import zlib
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import IO, Any, cast

from collect_node.plugin import CollectContext, CollectError, Field, Permanent, Schema, Type, times, types
from collect_node.plugin.options import require_package
from collect_node.plugin.values import to_json_value
from plugins.files.formats.json_types import TypedJsonOptions
from plugins.files.formats.sequence import Items, SequenceReader, SequenceSource
from plugins.files.reading.lines import build_boundaries, split_evenly
from plugins.files.reading.shards import Segment
from plugins.files.reading.source import FileSource, FilterFactory
from plugins.files.stores.inputs import InputFile
from plugins.files.stores.zstd import open_zstd_reader

MAGIC = b"Obj\x01"
SYNC_BYTES = 16
MAX_BLOCK_BYTES = 1 << 28
"""The limit for a block, before and after decompression. Writers make blocks of 16 kB to a few MB."""

_PRIMITIVES = {
    "null": "null", "boolean": "boolean", "int": "int32", "long": "int64", "float": "float32", "double": "float64",
    "bytes": "binary", "fixed": "binary", "string": "text", "enum": "text",
}  # fmt: skip
_UNITS: dict[str, types.TimeUnit] = {"millis": "ms", "micros": "us", "nanos": "ns"}
_LOGICAL_TYPES = {
    ("int", "date"): Type("date"),
    ("int", "time-millis"): Type("time", unit="ms"),
    ("long", "time-micros"): Type("time"),
    **{("long", f"timestamp-{word}"): Type("timestamp", unit=unit) for word, unit in _UNITS.items()},
    **{("long", f"local-timestamp-{word}"): Type("datetime", unit=unit) for word, unit in _UNITS.items()},
    ("bytes", "decimal"): types.DECIMAL,
    ("fixed", "decimal"): types.DECIMAL,
    ("string", "uuid"): Type("uuid"),
    ("fixed", "uuid"): Type("uuid"),
    ("fixed", "duration"): Type("interval"),
}


class AvroOptions(TypedJsonOptions, kw_only=True):
    def __post_init__(self) -> None:
        super().__post_init__()
        require_package("path", "fastavro", "avro")


def _convert_logical_value(target: Type, value: Any, schema: dict[str, Any], _: Any = None) -> Any:
    """Return the JSON form of the stored value of a logical type."""
    match target.kind:
        case "decimal":
            return Decimal(f"{int.from_bytes(value, signed=True)}e{-schema.get('scale', 0)}")
        case "date":
            return times.format_date(value)
        case "uuid":
            return value if isinstance(value, str) else str(uuid.UUID(bytes=value))
        case "interval":
            months, days, milliseconds = (int.from_bytes(value[offset : offset + 4], "little") for offset in (0, 4, 8))
            return f"P{months}M{days}DT{Decimal(milliseconds) / 1000:f}S"
        case "time":
            return times.format_clock(value * types.NANOSECONDS[target.unit])
    return times.format_instant(value * types.NANOSECONDS[target.unit]) + "Z" * (target.kind == "timestamp")


def _translate_schema(schema: Any, named: dict[str, Type]) -> Type:
    """Return the type of a parsed schema, and point its logical types at `_convert_logical_value`."""
    if isinstance(schema, list):
        branches = {_translate_schema(branch, named) for branch in schema} - {types.NULL}
        return types.JSON if len(branches) > 1 else next(iter(branches), types.NULL)
    if isinstance(schema, str):
        return Type(_PRIMITIVES[schema]) if schema in _PRIMITIVES else named.get(schema, types.JSON)  # recursive
    match schema["type"]:
        case "record" | "error":
            fields = tuple(Field(field["name"], _translate_schema(field["type"], named)) for field in schema["fields"])
            result = Type("struct", children=fields) if fields else types.JSON
        case "array":
            result = types.build_list_type(_translate_schema(schema["items"], named))
        case "map":
            result = types.build_map_type(types.TEXT, _translate_schema(schema["values"], named))
        case stored:
            result = _translate_logical_type(schema) or _translate_schema(stored, named)
    named[schema.get("name", "")] = result
    return result


def _translate_logical_type(schema: dict[str, Any]) -> Type | None:
    """Returns None for a logical type that is unknown or invalid. The specification says to ignore it."""
    from fastavro.read import LOGICAL_READERS

    name = schema.pop("logicalType", None)
    target = _LOGICAL_TYPES.get((schema["type"], name))
    if target is None or (
        schema["type"] == "fixed" and {"uuid": 16, "duration": 12}.get(name) not in (None, schema["size"])
    ):
        return None
    schema["logicalType"] = f"exact-{name}"
    LOGICAL_READERS[f"{schema['type']}-exact-{name}"] = functools.partial(_convert_logical_value, target)
    if name == "decimal" and 0 < schema.get("precision", 0) <= types.MAX_PRECISION:
        return Type("decimal", schema["precision"], schema.get("scale", 0))
    return target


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
        raise ValueError(f"a block declares {size:,} bytes")
    if len(data := stream.read(size)) < size:
        raise ValueError("it is truncated")
    return data


def _decompress_snappy(data: bytes) -> bytes:
    import pyarrow as pa

    length = _read_long(io.BytesIO(data))  # Snappy's length has no sign
    if (size := 2 * length if length >= 0 else -2 * length - 1) > MAX_BLOCK_BYTES:
        raise ValueError(f"a block declares {size:,} bytes")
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
        schema = json.loads(header["avro.schema"])
        if not isinstance(schema, dict) or schema["type"] != "record":
            schema = {"type": "record", "name": "_Value", "fields": [{"name": "value", "type": schema}]}
        self._schema = cast("dict[str, Any]", fastavro.parse_schema(schema, _ignore_default_error=True))
        self._is_recursive = _is_recursive(self._schema, ())
        columns = _translate_schema(self._schema, {}).children
        self.fields = [
            Field(column.name, column.type, nullable=_is_nullable(field["type"], column.type))
            for column, field in zip(columns, self._schema["fields"], strict=True)
        ]
        self._json_fields = [field.name for field in self.fields if "json" in str(field.type)]

    def read_blocks(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number of records and the compressed bytes of each block."""
        while self._stream.peek(1):  # type: ignore[attr-defined]  # see `open_avro_file`
            count = _read_long(self._stream)
            data = _read_exactly(self._stream, _read_long(self._stream))
            if not 0 <= count <= MAX_BLOCK_BYTES or _read_exactly(self._stream, SYNC_BYTES) != self._sync:
                raise ValueError("a block does not end with the file's sync marker")
            yield count, data

    def decode_block(self, count: int, data: bytes, skip: int) -> Items:
        from fastavro import _read_py, schemaless_reader

        # The compiled reader overflows the stack if a record is nested too deeply.
        read = _read_py.schemaless_reader if self._is_recursive else schemaless_reader
        content = self._decompress(data)
        block = io.BytesIO(content)
        size = len(content) // count + 1
        for number in range(count):
            record: Any = read(block, self._schema, None)
            if number == count - 1 and block.tell() != len(content):
                raise ValueError("a block has more bytes than its records")
            for name in self._json_fields:
                record[name] = to_json_value(record[name])
            if number >= skip:
                yield record, size


def _is_recursive(schema: Any, parents: tuple[str, ...]) -> bool:
    """Check whether a record of a parsed schema can contain itself."""
    if isinstance(schema, list):
        return any(_is_recursive(branch, parents) for branch in schema)
    if isinstance(schema, str):
        return schema in parents
    if schema["type"] in ("record", "error"):
        return _is_recursive([field["type"] for field in schema["fields"]], (*parents, schema["name"]))
    return _is_recursive(schema.get({"array": "items", "map": "values"}.get(schema["type"], "type")), parents)


def _is_nullable(schema: Any, kind: Type) -> bool:
    return isinstance(schema, list) or kind == types.NULL


@contextlib.contextmanager
def open_avro_file(input_file: InputFile) -> Iterator[AvroFile]:
    """Raises CollectError, also for the errors within the block."""
    with input_file.open() as stream:
        try:
            yield AvroFile(io.BufferedReader(stream))  # type: ignore[type-var]
        except (CollectError, OSError):
            raise
        except RecursionError:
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
    """Records of Avro files."""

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
