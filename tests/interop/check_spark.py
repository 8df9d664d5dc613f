"""Spark reads what `collect copy` writes with no option, and `collect copy` reads what Spark writes."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.interop.spark import RunSql, run_spark
from tests.plugins.iceberg.equality_deletes import create_table
from tests.plugins.lakes.all_types import ALL_TYPES, LAKE_TYPES, SAMPLES
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow
FORMATS = ["parquet", "delta", "iceberg"]
ORDERS = """
    CREATE TABLE orders AS SELECT gen_random_uuid() id, n, n / 7.0 share, (n * 1e44 + 0.25)::numeric(50,2) wide,
        time '10:00' + n * interval '1.5 s' clock, n * interval '1 month 1 s' span, jsonb_build_object('n', n) doc,
        ARRAY[gen_random_uuid()] tags, date '2024-01-01' + n sold, (n % 3)::text "省份"
    FROM generate_series(1, 100) n;
    ALTER TABLE orders ADD PRIMARY KEY (id)
"""


@pytest.fixture(scope="module")
def warehouse(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("spark")


@pytest.fixture(scope="module")
def spark(warehouse: Path) -> Iterator[RunSql]:
    with run_spark(warehouse) as run_sql:
        yield run_sql


def run_collect(home: Path, *arguments: str | Path, code: int = 0) -> str:
    done = subprocess.run(
        [Path(sys.executable).with_name("collect"), *arguments],
        env={**os.environ, "HOME": str(home), "XDG_STATE_HOME": str(home / "state")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr


def locate_table(warehouse: Path, kind: str, name: str) -> tuple[str, str]:
    """Return our address of a table, and its name in Spark."""
    folder = warehouse / "db" / f"{kind}_{name}"
    if kind == "parquet":
        return f"{folder}/", f"parquet.`{folder}/{'types' * (name == 'types')}`"
    return f"{kind}:{folder}", f"ice.db.{folder.name}" if kind == "iceberg" else f"delta.`{folder}`"


# ---- Spark reads ours


@pytest.mark.parametrize("kind", FORMATS)
def test_spark_reads_every_type(spark: RunSql, warehouse: Path, tmp_path: Path, kind: str) -> None:
    is_lake = kind != "parquet"
    address, table = locate_table(warehouse, kind, "types")
    given = LAKE_TYPES if is_lake else ALL_TYPES
    samples = {name: SAMPLES[name] for name in given.column_names[1:]}
    pq.write_table(given.append_column("nothing", pa.nulls(3)), source := tmp_path / "types.parquet")
    run_collect(tmp_path, "copy", source, address)
    rows = spark(f"SELECT * FROM {table} ORDER BY id")
    seen = {name: [row[name] for row in rows] for name in samples}
    assert seen == {name: sample.list_seen_values(is_lake=is_lake) for name, sample in samples.items()}
    run_collect(tmp_path, "diff", source, address)
    copy = address if is_lake else f"{address}types/*.parquet"
    run_collect(tmp_path, "copy", copy, back := tmp_path / "back.parquet", "--set", "sink.native_types=true")
    names = [name for name in given.column_names if not (is_lake and name == "json")]
    assert pq.read_table(back, columns=names).sort_by("id").equals(pq.read_table(source, columns=names))


@pytest.mark.parametrize("kind", FORMATS)
def test_spark_reads_a_changing_table_of_postgresql(
    spark: RunSql, warehouse: Path, tmp_path: Path, postgresql: str, kind: str
) -> None:
    address, table = locate_table(warehouse, kind, "orders")
    source = create_database(postgresql, ORDERS)
    options = ["--set", 'sink.partition=["省份", "sold:month"]']
    options += [] if kind == "parquet" else ["--key", "id", "--set", "sink.on_delete=delete"]
    run_collect(tmp_path, "copy", source, address, "--table", "orders", *options)
    run_psql(source, "UPDATE orders SET sold = sold + 40 WHERE n % 5 = 0; DELETE FROM orders WHERE n % 7 = 0")
    run_psql(source, "ALTER TABLE orders ALTER n TYPE bigint, ADD added int DEFAULT 1")
    run_collect(tmp_path, "copy", source, address, "--table", "orders", *options)
    rows = spark(f"SELECT * FROM {table}")
    run_psql(source, "CREATE TABLE seen (LIKE orders)")
    for row in rows:
        row["doc"] = json.loads(row["doc"])
    run_psql(
        source,
        f"INSERT INTO seen SELECT * FROM jsonb_populate_recordset(NULL::seen, '{json.dumps(rows, default=str)}')",
    )
    assert run_psql(source, "(TABLE seen EXCEPT ALL TABLE orders) UNION ALL (TABLE orders EXCEPT ALL TABLE seen)") == []
    filtered = "FROM {} WHERE sold >= date '2024-03-01' AND n < 70"
    [counted] = spark(f"SELECT count(*) n {filtered.format(table)} AND `省份` = '1'")
    assert run_psql(source, f"SELECT count(*) {filtered.format('orders')} AND \"省份\" = '1'") == [str(counted["n"])]
    run_collect(tmp_path, "diff", source, address, "--table", "orders")


def test_spark_reads_an_iceberg_table_as_the_model_of_equality_deletes_does(
    spark: RunSql, warehouse: Path, tmp_path: Path
) -> None:
    file, rows = create_table(tmp_path, seed=7)
    (metadata := warehouse / "db/equalities/metadata").mkdir(parents=True)
    shutil.copy(file, metadata / "v1.metadata.json")
    assert spark("SELECT * FROM ice.db.equalities ORDER BY id") == rows == read_rows(tmp_path, f"iceberg:{file}")


# ---- we read Spark's

ROWS = """
    SELECT id, int(id % 3) p, string(id) v, id / 7 ratio, decimal(id) / 8 price, int(id) small,
        date_add(date '2024-01-01', int(id)) day, timestamp_micros(id * 1000001) at,
        timestamp_ntz '1500-01-01 10:00:00.5' local, binary(string(id)) data,
        if(id % 5 = 0, null, named_struct('a', id, 'b', 'x', 'inner', named_struct('c', id))) s,
        if(id % 4 = 0, null, array(named_struct('a', id), null)) items, map('k', named_struct('a', id)) named
    FROM range({}, {})
"""
MERGE_ON_READ = "'write.delete.mode'='merge-on-read', 'write.update.mode'='merge-on-read'"
RENAMES = [
    "RENAME COLUMN v TO w",
    "RENAME COLUMN p TO q",
    "RENAME COLUMN s.a TO renamed",
    "RENAME COLUMN s.inner.c TO d",
    "RENAME COLUMN items.element.a TO b",
    "RENAME COLUMN named.value.a TO b",
    "DROP COLUMN s.b",
    "ADD COLUMN s.b string",
]
WIDENING = ["ALTER COLUMN small TYPE bigint"]
TABLES = {
    "delta_vectors": ("'delta.enableDeletionVectors'='true'", []),
    "delta_widened": ("'delta.enableTypeWidening'='true'", WIDENING),
    "delta_names": ("'delta.columnMapping.mode'='name', 'delta.enableDeletionVectors'='true'", RENAMES),
    "delta_ids": ("'delta.columnMapping.mode'='id'", RENAMES),
    "delta_checkpoints": (
        "'delta.checkpointPolicy'='v2', 'delta.checkpointInterval'='2', 'delta.enableRowTracking'='true'",
        [],
    ),
    "iceberg_v1": ("'format-version'='1'", RENAMES[2:]),
    "iceberg_positions": (MERGE_ON_READ, RENAMES + WIDENING),
    "iceberg_vectors": (f"'format-version'='3', {MERGE_ON_READ}", []),
}


def read_rows(home: Path, address: str) -> list[dict[str, Any]]:
    run_collect(home, "copy", address, home / "rows.parquet")
    rows: list[dict[str, Any]] = pq.read_table(home / "rows.parquet").sort_by("id").to_pylist(maps_as_pydicts="strict")
    return rows


@pytest.mark.parametrize("name", TABLES)
def test_a_table_of_spark_is_read(spark: RunSql, warehouse: Path, tmp_path: Path, name: str) -> None:
    kind, _, suffix = name.partition("_")
    properties, alterations = TABLES[name]
    address, table = locate_table(warehouse, kind, suffix)
    spark(f"CREATE TABLE {table} USING {kind} PARTITIONED BY (p) TBLPROPERTIES ({properties}) AS {ROWS.format(0, 100)}")
    spark(f"DELETE FROM {table} WHERE id % 7 = 0")
    for alteration in alterations:
        spark(f"ALTER TABLE {table} {alteration}")
    spark(f"UPDATE {table} SET ratio = 0 WHERE id IN (3, 30)")
    assert read_rows(tmp_path, address) == spark(f"SELECT * FROM {table} ORDER BY id")


@pytest.mark.parametrize(
    ("kind", "properties", "value", "named"),
    [
        ("delta", "'a'='b'", "parse_json('1')", "variant"),
        ("iceberg", "'format-version'='3'", "parse_json('1')", "variant"),
        ("iceberg", "'write.format.default'='orc'", "1", "ORC"),
    ],
)
def test_an_unknown_feature_is_refused_by_name(
    spark: RunSql, warehouse: Path, tmp_path: Path, kind: str, properties: str, value: str, named: str
) -> None:
    address, table = locate_table(warehouse, kind, f"refused{len(properties)}")
    spark(f"CREATE TABLE {table} USING {kind} TBLPROPERTIES ({properties}) AS SELECT 1 id, {value} v")
    assert named in run_collect(tmp_path, "copy", address, tmp_path / "rows.parquet", code=1)
