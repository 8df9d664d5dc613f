"""Writes Delta tables and deletion vectors by hand, without the sink."""

import json
import struct
import uuid
import zlib
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow as pa
import pyarrow.parquet as pq


def write_table_by_hand(
    folder: Path, files: dict[str, tuple[pa.Table, dict[str, Any]]], fields: list[dict[str, Any]], mode: str = "none"
) -> None:
    """`files`: the rows of each file, and further keys of its action. The last of `fields` is the partition column."""
    features = ["deletionVectors"] + ["columnMapping"] * (mode != "none")
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
    schema = {"type": "struct", "fields": [{"nullable": True, "metadata": {}, **field} for field in fields]}
    metadata = {
        "id": str(uuid.UUID(int=1)),
        "format": {"provider": "parquet", "options": {}},
        "schemaString": json.dumps(schema),
        "partitionColumns": [fields[-1]["name"]],
        "configuration": {"delta.columnMapping.mode": mode},
    }
    actions: list[dict[str, Any]] = [{"protocol": protocol}, {"metaData": metadata}]
    for name, (rows, keys) in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(rows, folder / name)
        action = {"path": quote(name), "size": (folder / name).stat().st_size, "stats": f'{{"numRecords":{len(rows)}}}'}
        actions.append({"add": {**action, "modificationTime": 1, "dataChange": True, **keys}})
    (folder / "_delta_log").mkdir(parents=True)
    (folder / f"_delta_log/{0:020d}.json").write_text("".join(json.dumps(action) + "\n" for action in actions))


def write_deletion_vector(folder: Path, row: int) -> dict[str, Any]:
    """Write a vector that deletes one row, and return its descriptor."""
    bitmap = struct.pack("<IQIIIHHIH", 1681511377, 1, 0, 12346, 1, 0, 0, 16, row)
    folder.mkdir(exist_ok=True)
    content = b"\1" + struct.pack(">I", len(bitmap)) + bitmap + struct.pack(">I", zlib.crc32(bitmap))
    (folder / f"deletion_vector_{uuid.UUID(int=row)}.bin").write_bytes(content)
    vector = {"storageType": "u", "pathOrInlineDv": f"{row:020d}", "offset": 1}
    return {**vector, "sizeInBytes": len(bitmap), "cardinality": 1}
