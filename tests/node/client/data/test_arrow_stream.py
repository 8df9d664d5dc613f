"""`read` gives all rows of a source, or raises."""

import gc
import json
import os
import signal
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from collect_node import CopyFailed, InvalidInput, read
from tests.node.client.data.conftest import list_leftovers
from tests.support.processes import find_child

pytestmark = pytest.mark.slow
LARGE_ROWS = 100_000


def write_large_file() -> pa.Table:
    """It has 100 MB in memory, which is many commits."""
    table = pa.table({"id": range(LARGE_ROWS), "text": pa.repeat("x" * 1000, LARGE_ROWS)})
    pq.write_table(table, "large.parquet", row_group_size=10_000)
    return table


def test_late_columns_are_in_the_schema_and_rejected_rows_raise_at_the_end() -> None:
    rows: list[dict[str, Any]] = [{"id": n, "size": n} for n in range(30_000)]
    rows.append({"id": 30_000, "size": 0.5, "note": "late"})
    Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows) + "broken\n")
    stream = read("rows.jsonl")
    batches: list[pa.RecordBatch] = []
    with pytest.raises(CopyFailed, match="1 rejected") as failed:
        batches.extend(stream)
    assert pa.Table.from_batches(batches, stream.schema).to_pylist() == [{"note": None} | row for row in rows]
    assert "broken" in Path(failed.value.result.dead_letters_file or "").read_text()


def test_duckdb_reads_one_of_several_tables_once() -> None:
    with duckdb.connect("shop.duckdb") as db:
        db.execute("CREATE TABLE empty (id int); CREATE TABLE prices AS SELECT 2.99 AS price FROM range(3)")
    with pytest.raises(CopyFailed, match=r"2 tables \(empty, prices\)"):
        read("shop.duckdb")
    assert read("shop.duckdb", table="empty").read_all() == pa.table({"id": pa.array([], pa.int32())})
    prices = read("shop.duckdb", table="prices")
    with duckdb.connect() as db:
        assert db.sql("SELECT sum(price) FROM prices").fetchall() == [(Decimal("8.97"),)]
        with pytest.raises(duckdb.Error, match="read before"):
            db.sql("SELECT sum(price) FROM prices").fetchall()
    assert prices.result
    assert prices.result.rows == 3


def test_a_worker_that_dies_neither_loses_nor_repeats_rows() -> None:
    table = write_large_file()
    batches = iter(read("large.parquet"))
    first = next(batches)
    for worker in find_command().children():
        worker.kill()
    assert pa.Table.from_batches([first, *batches]) == table


def find_command() -> psutil.Process:
    return find_child("--arguments-from-stdin")


def test_a_stream_waits_for_its_reader_and_cleans_up_when_it_is_dropped() -> None:
    write_large_file()
    stream = read("large.parquet")
    assert 0 < sum(len(stream.read_next_batch()) for _ in range(2)) < LARGE_ROWS
    assert sum(path.stat().st_size for path in Path("state").glob("collect/scratch-*/[0-9]*")) < 60 << 20
    del stream
    gc.collect()
    assert list_leftovers() == []


def test_a_command_that_dies_is_an_error_and_not_the_end() -> None:
    write_large_file()
    stream = read("large.parquet")
    os.killpg(find_command().pid, signal.SIGKILL)
    with pytest.raises(CopyFailed, match="killed"):
        stream.read_all()
    with pytest.raises(InvalidInput, match="closed"):
        stream.read_all()
