"""Packs any Arrow table into an `EncodedBatch`, without the checks of the encoder."""

from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from collect_node.plugin import Batch
from plugins.shared.encoding.batches import encode_batch
from plugins.shared.encoding.encoded import EncodedBatch


def pack_table(table: pa.Table, **options: Any) -> EncodedBatch:
    stream = pa.BufferOutputStream()
    with pa.ipc.new_stream(stream, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table)
    raw = stream.getvalue()
    plain = encode_batch(Batch("", [], 0, 1))
    return replace(plain, is_arrow=True, size=len(raw), data=pa.compress(raw, "zstd", asbytes=True))
