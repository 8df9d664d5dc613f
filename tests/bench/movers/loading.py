"""Compares the CPU time of a sink with that of its library's own bulk call, on the same Arrow table.

Both run in this process, so the figures include all threads, and neither a source nor a node. The sink is used as a
worker uses it: batches of columns, a commit whenever it asks for one, and a publish. To measure another sink, add an
entry to `LOADS`.
"""

import asyncio
import atexit
import contextlib
import functools
import importlib.metadata
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import clickhouse_connect
import deltalake
import duckdb
import msgspec
import pyarrow as pa
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table import StaticTable

from collect_node._data.arrow import from_arrow_schema
from collect_node.plugin import Batch, Checkpoint, Columns, RunSummary, Sink, SinkContext
from collect_node.plugin.testing import FIRST_RUN, TASK_ID, FolderRoots, make_context
from plugins.clickhouse.columns import format_column
from tests.connectors.clickhouse_server import Database
from tests.support.servers import run_clickhouse

MAX_RATIO = 1.5
BATCH_ROWS = 20_000
WARM_UP_ROWS = 100
_ROWS = """
SELECT n AS id, (hash(n, 1) % 200000)::BIGINT AS part, (n % 7)::INTEGER AS line,
       (hash(n, 2) % 50)::DECIMAL(15,2) AS quantity, (hash(n, 3) % 10000000 / 100)::DECIMAL(15,2) AS price,
       hash(n, 4) % 1000 / 7 AS weight, DATE '1992-01-01' + (hash(n, 5) % 2500)::INTEGER AS shipped,
       make_timestamp(1700000000000000 + n * 1000003) AS changed, n % 3 = 0 AS returned,
       ['AIR', 'MAIL', 'RAIL', 'SHIP', NULL][1 + (hash(n, 6) % 5)::INTEGER] AS mode, md5(n::TEXT) AS comment
FROM range(?) AS numbers(n)"""


class Load(NamedTuple):
    """A sink and its library. Each function gets an empty folder, which is also the sink's root.

    `options`: passed to the sink `plugin`. `bulk_call`: stores the table with the library alone. `count_rows`: counts
    the rows that the sink has published.
    """

    plugin: str
    options: Callable[[Path], Mapping[str, Any]]
    bulk_call: Callable[[Path, pa.Table], object]
    count_rows: Callable[[Path], int]


def _load_duckdb(folder: Path, table: pa.Table) -> None:
    with duckdb.connect(folder / "t.duckdb") as db:
        db.from_arrow(table).create("t")


def _count_duckdb_rows(folder: Path) -> int:
    with duckdb.connect(folder / "t.duckdb") as db:
        return len(db.table("t"))


@functools.cache
def start_clickhouse() -> int:
    """Start the engine until the process ends. Its CPU time is not part of the figures."""
    atexit.register((stack := contextlib.ExitStack()).close)
    return stack.enter_context(run_clickhouse(Path(stack.enter_context(tempfile.TemporaryDirectory()))))


@functools.cache
def create_clickhouse_database(_: Path) -> Database:
    return Database(start_clickhouse())


def insert_into_clickhouse(folder: Path, table: pa.Table) -> None:
    columns = ", ".join(format_column(field) for field in from_arrow_schema(table.schema).fields)
    (db := create_clickhouse_database(folder)).execute(f"CREATE TABLE t ({columns}) ENGINE = MergeTree ORDER BY ()")
    with clickhouse_connect.get_client(dsn=db.url, username="default") as client:
        client.insert_arrow("t", table)


def _load_iceberg(folder: Path, table: pa.Table) -> None:
    with SqlCatalog("bench", uri=f"sqlite:///{folder}/catalog.db", warehouse=str(folder)) as catalog:
        catalog.create_namespace("bench")
        catalog.create_table("bench.t", table.schema).append(table)


def _count_iceberg_rows(folder: Path) -> int:
    return StaticTable.from_metadata(str(folder / "t")).scan().count()


LOADS: dict[str, Load] = {
    "delta": Load(
        "delta",
        lambda _: {"path": "t"},
        lambda folder, table: deltalake.write_deltalake(folder / "t", table),
        lambda folder: deltalake.DeltaTable(folder / "t").count(),
    ),
    "clickhouse": Load(
        "clickhouse",
        lambda folder: {"url": create_clickhouse_database(folder).url, "table": "t"},
        insert_into_clickhouse,
        lambda folder: int(create_clickhouse_database(folder).execute("SELECT count() FROM t")),
    ),
    "duckdb": Load("sql", lambda _: {"path": "t.duckdb", "table": "t"}, _load_duckdb, _count_duckdb_rows),
    "iceberg": Load("iceberg", lambda _: {"path": "t"}, _load_iceberg, _count_iceberg_rows),
}


async def load_with_sink(load: Load, folder: Path, table: pa.Table) -> None:
    [point] = importlib.metadata.entry_points(group="collect_node.sinks", name=load.plugin)
    sink: Sink = point.load()()
    await sink.initialize(make_context(msgspec.convert(load.options(folder), sink.Options), roots=FolderRoots(folder)))
    committed = (await sink.open(SinkContext(task=TASK_ID, run=FIRST_RUN, shard="0000", mode="replace"))).position
    schema = from_arrow_schema(table.schema)
    for start in range(0, len(table), BATCH_ROWS):
        rows = table.slice(start, BATCH_ROWS)
        end = start + len(rows)
        await sink.write(Batch("t", Columns(rows), start or None, end, schema=schema, bytes=rows.nbytes))
        if sink.needs_commit or end == len(table):
            await sink.commit(committed, Checkpoint(end))
            committed = end
    await sink.publish(RunSummary(task=TASK_ID, run=FIRST_RUN, shards=["0000"], records=len(table), replaces=True))
    await sink.shutdown()


def measure_load(load: Load, table: pa.Table) -> tuple[float, float]:
    """Return the CPU microseconds for a row, of the sink and of the library."""
    with tempfile.TemporaryDirectory(prefix="bench-") as ours, tempfile.TemporaryDirectory(prefix="bench-") as theirs:
        began = time.process_time()
        asyncio.run(load_with_sink(load, Path(ours), table))
        between = time.process_time()
        load.bulk_call(Path(theirs), table)
        ended = time.process_time()
        assert (count := load.count_rows(Path(ours))) == len(table), f"the sink has stored {count} of {len(table)} rows"
    return (between - began) * 1e6 / len(table), (ended - between) * 1e6 / len(table)


def compare_loads(names: Sequence[str], rows: int, rounds: int) -> bool:
    """Print the best figures of some `LOADS`, and return whether all are within `MAX_RATIO`."""
    with duckdb.connect() as db:
        table = db.sql(_ROWS, params=[rows]).to_arrow_table()
    print(f"\nCPU µs for a row, {rows:,} rows\n{'':12}{'sink':>8}{'library':>8}{'ratio':>8}")
    ratios = []
    for name in names:
        measure_load(LOADS[name], table.slice(0, WARM_UP_ROWS))  # imports the modules
        ours, theirs = map(min, zip(*(measure_load(LOADS[name], table) for _ in range(rounds)), strict=True))
        ratios.append(ours / theirs)
        verdict = "" if ratios[-1] <= MAX_RATIO else f"  above {MAX_RATIO}"
        print(f"{name:12}{ours:8.2f}{theirs:8.2f}{ratios[-1]:8.2f}{verdict}", flush=True)
    return all(ratio <= MAX_RATIO for ratio in ratios)
