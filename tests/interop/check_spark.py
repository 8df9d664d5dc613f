"""Spark reads what `collect copy` writes with no option, and `collect copy` reads what Spark writes."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.interop.spark import RunSql, run_spark
from tests.node.cli.copy.test_servers import create_database, run_psql
from tests.plugins.lakes.all_types import ALL_TYPES, LAKE_TYPES, SAMPLES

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


def run_collect(home: Path, *arguments: str | Path) -> None:
    done = subprocess.run(
        [Path(sys.executable).with_name("collect"), *arguments],
        env={**os.environ, "HOME": str(home), "XDG_STATE_HOME": str(home / "state")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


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
    run_collect(tmp_path, "copy", address, back := tmp_path / "back.parquet", "--set", "sink.native_types=true")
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
