"""Builds a table with equality deletes, as Flink writes them, and a model of its rows. pyiceberg cannot write them."""

import contextlib
import random
import uuid
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import manifest
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.io.pyarrow import schema_to_pyarrow
from pyiceberg.schema import prune_columns
from pyiceberg.table import Table
from pyiceberg.typedef import Record
from pyiceberg.types import IntegerType, ListType, LongType, NestedField, StructType

SCHEMA = pa.schema(
    {"id": pa.int64(), "n": pa.int32(), "tag": pa.string(), "s": pa.struct({"k": pa.int64()}), "p": pa.string()}
)
KEYS = [("n",), ("tag",), ("n", "tag"), ("s.k",)]
EQUALITY_IDS = NestedField(135, "equality_ids", ListType(136, IntegerType(), element_required=True), required=False)
DATA_FILE_TYPE = StructType(
    *(EQUALITY_IDS if field.field_id == 135 else field for field in manifest.DATA_FILE_TYPE[2].fields)
)
"""As the specification has it. pyiceberg 0.12 declares the ids as long, which Java cannot read."""
Row = dict[str, Any]


def _generate_row(chance: random.Random, number: int) -> Row:
    return {
        "id": number,
        "n": chance.choice([None, *range(5)]),
        "tag": chance.choice([None, "", "a", "b", "c"]),
        "s": {"k": chance.randrange(5)},
        "p": chance.choice("xy"),
    }


def _select_key(row: Row, key: tuple[str, ...]) -> Row:
    return {(name := path.partition(".")[0]): row[name] for path in key}


def delete_rows(table: Table, key: tuple[str, ...], example: Row, *, is_global: bool) -> None:
    ids = [table.schema().find_field(path).field_id for path in key]
    schema = schema_to_pyarrow(prune_columns(table.schema(), {*ids}, select_full_types=False))
    path = Path(table.location(), f"{uuid.uuid4()}.parquet")
    pq.write_table(pa.Table.from_pylist([example], schema), path)
    file = manifest.DataFile.from_args(
        content=manifest.DataFileContent.EQUALITY_DELETES,
        file_path=str(path),
        file_format="PARQUET",
        partition=Record() if is_global else Record(example["p"]),
        record_count=1,
        file_size_in_bytes=path.stat().st_size,
        equality_ids=ids,
    )
    with (
        mock.patch.object(manifest.ManifestWriterV2, "content", return_value=manifest.ManifestContent.DELETES),
        mock.patch.dict(manifest.DATA_FILE_TYPE, {2: DATA_FILE_TYPE}),
        mock.patch.object(manifest.ManifestWriterV2, "_meta", property(_describe_delete_manifest)),
        table.transaction() as change,
        change.update_snapshot().fast_append() as added,
    ):
        added.append_data_file(file)


def _describe_delete_manifest(writer: manifest.ManifestWriterV2) -> dict[str, str]:
    return {**super(manifest.ManifestWriterV2, writer)._meta, "content": "deletes"}


def create_table(folder: Path, seed: int) -> tuple[str, list[Row]]:
    """Create `folder/t`, and return its metadata file and its rows. It is partitioned for a while, in the middle."""
    chance = random.Random(seed)
    rows: list[tuple[Row, bool]] = []
    with contextlib.closing(SqlCatalog("default", uri=f"sqlite:///{folder}/catalog.db")) as catalog:
        catalog.create_namespace("db")
        table = catalog.create_table("db.t", SCHEMA, location=str(folder / "t"))
        for step, key in enumerate(chance.sample(KEYS * 2, 8)):
            is_partitioned = 2 <= step < 6
            if step == 2:
                table.update_spec().add_identity("p").commit()
            if step == 6:
                table.update_spec().remove_field("p").commit()
            new = [_generate_row(chance, 20 * step + index) for index in range(20)]
            table.append(pa.Table.from_pylist(new, SCHEMA))
            rows += [(row, is_partitioned) for row in new]
            example = chance.choice(new)
            delete_rows(table, key, example, is_global=not is_partitioned)
            rows = [
                (row, in_partition)
                for row, in_partition in rows
                if _select_key(row, key) != _select_key(example, key)
                or (is_partitioned and not (in_partition and row["p"] == example["p"]))
            ]
        table.update_schema().update_column("n", LongType()).rename_column("tag", "label").commit()
    return table.metadata_location, [{"label" if name == "tag" else name: row[name] for name in row} for row, _ in rows]
