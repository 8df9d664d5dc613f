"""Encodes a batch for another process, so that its sink gets the same values as one in this process would.

Columns travel as an Arrow IPC stream, and lists of records as `collect_node._plugin.packing` encodes them. Both are
compressed with Zstandard. Positions, rejected records and drops are left out.
"""

import contextlib
import struct
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import pyarrow as pa
from msgspec.msgpack import Ext

from collect_node._data.arrow import serialize_table
from collect_node._data.nesting import MAX_MESSAGE_DEPTH, check_packed_depth, check_value_depth
from collect_node._plugin.packing import FIRST_FREE_CODE, ValueCodec
from collect_node.plugin import Batch, Columns, Permanent, Record, RecordError
from plugins.shared.encoding.encoded import EncodedBatch
from plugins.shared.encoding.limits import (
    MAX_BATCH_BYTES,
    MAX_VALUES,
    check_value_count,
    weigh_packed_records,
    weigh_table,
)

MAX_CELLS = 100_000_000
"""Rows times columns of a batch. Arrow needs no bytes for a column of nulls, so the size alone is no limit."""
_CODEC = pa.Codec("zstd", 1)
_EXPANDING_TYPES = (
    "dictionary",
    "run_end",
    "string_view",
    "binary_view",
    "list_view",
    "large_list_view",
    "dense_union",
)
"""Arrow types in which a few bytes can stand for many large values."""
_BSON = FIRST_FREE_CODE


def encode_batch(batch: Batch) -> EncodedBatch:
    """Encode and compress a batch. Raises RecordError for a record with a value of an unknown class."""
    records = batch.records
    table = _decode_dictionaries(records.table) if isinstance(records, Columns) else None
    is_arrow = table is not None and table.num_columns > 0 and not _has_expanding_type(table.schema)
    raw = serialize_table(table) if is_arrow else _write_records(records)
    data = _CODEC.compress(raw, asbytes=True)
    announces = batch.start == batch.end
    return EncodedBatch(batch.stream, batch.schema, batch.change, announces, is_arrow, len(raw), data, batch.removes)


def decode_batch(encoded: EncodedBatch, number: int, *, max_bytes: int) -> Batch:
    """Return the batch with the positions `(number - 1, number]`. Raises Permanent (code "malformed")."""
    with _refuse_malformed_batch():
        return _read_batch(encoded, _decompress_batch(encoded, max_bytes), number)


def decode_site_batch(encoded: EncodedBatch, number: int) -> tuple[Batch, int]:
    """Like `decode_batch`, within the limits for a site. Also returns about the bytes that it takes in memory."""
    with _refuse_malformed_batch():
        raw = _decompress_batch(encoded, MAX_BATCH_BYTES)
        weight = 0 if encoded.is_arrow else weigh_packed_records(raw.to_pybytes())
        batch = _read_batch(encoded, raw, number)
        if isinstance(batch.records, Columns):
            weight = weigh_table(batch.records.table)
            if batch.records.table.nbytes > 2 * encoded.size:
                raise ValueError("its columns overlap")
        return batch, max(weight, _weigh_cells(batch))


def _weigh_cells(batch: Batch) -> int:
    """Estimate the memory of all cells, since a sink fills in missing fields. Raises ValueError if too many."""
    records = batch.records
    names = set(records.table.column_names) if isinstance(records, Columns) else set[str]().union(*records)
    return 4 * check_value_count(len(records) * len(names.union(batch.schema.index_fields())))


def weigh_site_batch(batch: Batch, encoded: EncodedBatch) -> int:
    """Estimate the memory that a batch takes at the receiver. Raises ValueError if it must be split."""
    return max(_weigh_cells(batch), _weigh_values(batch, encoded))


def _weigh_values(batch: Batch, encoded: EncodedBatch) -> int:
    if encoded.size > MAX_BATCH_BYTES:
        raise ValueError(f"it has {encoded.size:,} bytes, and the limit is {MAX_BATCH_BYTES:,}")
    if encoded.is_arrow and isinstance(batch.records, Columns):
        return weigh_table(_decode_dictionaries(batch.records.table))
    if encoded.size > MAX_VALUES:
        return weigh_packed_records(_decompress_batch(encoded, MAX_BATCH_BYTES).to_pybytes())
    return 8 * encoded.size


@contextlib.contextmanager
def _refuse_malformed_batch() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 -- each decoder has classes of its own
        raise Permanent(f"a batch is malformed: {error}", code="malformed") from None


def _decompress_batch(encoded: EncodedBatch, max_bytes: int) -> pa.Buffer:
    if not 0 <= encoded.size <= max_bytes:
        raise ValueError(f"it has {encoded.size:,} bytes; the limit is {max_bytes:,}")
    return _CODEC.decompress(encoded.data, encoded.size)


def _read_batch(encoded: EncodedBatch, raw: pa.Buffer, number: int) -> Batch:
    records = Columns(_read_table(raw)) if encoded.is_arrow else _read_records(raw)
    start = number if encoded.announces and not records else number - 1
    return Batch(
        encoded.stream,
        records,
        start,
        number,
        encoded.size,
        schema=encoded.schema,
        change=encoded.change,
        removes=encoded.removes,
    )


# ---- columns


def append_constant(table: pa.Table, name: str, value: str) -> pa.Table:
    """Add a column that has the same text in each row."""
    return table.append_column(name, pa.repeat(value, table.num_rows))


def select_by_text(table: pa.Table, name: str, value: str) -> pa.Table:
    """Return the rows that have this text in a column."""
    import pyarrow.compute as pc

    return table.filter(pc.equal(table[name].cast(pa.string()), value))


def _decode_dictionaries(table: pa.Table) -> pa.Table:
    for index, field in enumerate(table.schema):
        if pa.types.is_dictionary(field.type):
            plain = field.type.value_type
            table = table.set_column(index, field.with_type(plain), table.column(index).cast(plain))
    return table


def _has_expanding_type(schema: pa.Schema) -> bool:
    def is_expanding(kind: pa.DataType) -> bool:
        if isinstance(kind, pa.BaseExtensionType):
            return is_expanding(kind.storage_type)
        if kind.num_fields:
            children = (kind.field(index).type for index in range(kind.num_fields))
            return str(kind).startswith(_EXPANDING_TYPES) or any(map(is_expanding, children))
        return str(kind).startswith(_EXPANDING_TYPES)

    return any(map(is_expanding, schema.types))


def _read_table(raw: pa.Buffer) -> pa.Table:
    for message in pa.ipc.MessageReader.open_stream(raw):
        if message.type != "schema" and (message.type != "record batch" or _is_compressed(message.metadata)):
            raise ValueError("it must consist of uncompressed record batches")
    table = pa.ipc.open_stream(raw).read_all()
    if _has_expanding_type(table.schema) or len(set(table.column_names)) < max(table.num_columns, 1):
        raise ValueError("it has a column of a type that is not allowed, two of the same name, or none")
    if table.num_rows * max(table.num_columns, 10) > MAX_CELLS:
        raise ValueError(f"it has more than {MAX_CELLS:,} values")
    table.validate(full=True)
    return table


def _is_compressed(metadata: pa.Buffer) -> bool:
    """Check whether `Message.header.compression` is set; see Message.fbs of Arrow. pyarrow has no limit for it."""

    def read_number(form: str, index: int) -> int:
        return int(struct.unpack_from(form, metadata, index)[0])

    def locate_field(table: int, index: int) -> int:
        offsets = table - read_number("<i", table)
        return read_number("<H", offsets + 4 + 2 * index) if 4 + 2 * index < read_number("<H", offsets) else 0

    message = read_number("<I", 0)
    header = message + locate_field(message, 2)
    return bool(locate_field(header + read_number("<I", header), 3))


# ---- records


class _BsonCodec(ValueCodec):
    """Also keeps the types of MongoDB."""

    def pack_other(self, value: Any) -> Any:
        if hasattr(value, "original") or type(value).__module__.startswith("bson."):
            from plugins.mongodb.types import encode_original

            return Ext(_BSON, encode_original(value))
        return super().pack_other(value)

    def unpack_value(self, code: int, data: memoryview) -> Any:
        if code == _BSON:
            from plugins.mongodb.types import decode_original

            return decode_original(bytes(data))
        return super().unpack_value(code, data)


_VALUES = _BsonCodec()


def _write_records(records: Sequence[Record]) -> bytes:
    try:
        return msgspec.msgpack.encode(list(map(_VALUES.pack_record, records)))
    except (OverflowError, UnicodeEncodeError, TypeError, RecursionError):
        return msgspec.msgpack.encode(list(map(_pack_record, records)))


def _pack_record(record: Record) -> Any:
    try:
        return _VALUES.pack_value(record)
    except (TypeError, RecursionError) as error:
        raise RecordError(record, f"it cannot be sent: {error}", code="type") from None


def _read_records(raw: pa.Buffer) -> list[Record]:
    records = list(_VALUES.decode(raw, list[dict[str, Any]]))
    check_value_depth(records, MAX_MESSAGE_DEPTH)
    return records


def encode_builtins(value: Any) -> bytes:
    """Encode anything that a record may hold, without loss. Raises TypeError."""
    return _VALUES.encode(value)


def decode_builtins(data: bytes) -> Any:
    check_packed_depth(data)
    return _VALUES.decode(data)
