"""`make connectors`: the flights go into an analytical table on three nodes, while one is killed and one is frozen.

To prove another sink, add an entry to `DESTINATIONS`.
"""

import asyncio
import re
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.catalog.sql import SqlCatalog

from tests.plugins.databases import query_file
from tests.plugins.lakes.formats import read_delta, read_iceberg
from tests.scenarios import flights
from tests.scenarios.mesh import (
    Mesh,
    fetch_cluster,
    list_executors,
    submit_task,
    wait_for_end,
    wait_for_records,
    wait_until,
)
from tests.support.outside_data import needs_flights

pytestmark = [pytest.mark.processes, needs_flights]

KEY = [name for name, _ in flights.KEY]


class Destination(NamedTuple):
    """`sink`: its table in the task. `read`: all rows below this root, by a reader that is not our code.

    `freezes`: False if a frozen writer would hold a lock, so that a node is only killed.
    """

    sink: dict[str, Any]
    read: Callable[[Path], pa.Table]
    freezes: bool = True


def read_duckdb(root: Path) -> pa.Table:
    query_file(root / "out.duckdb", f"COPY t TO '{root / 'read.parquet'}'")
    return pq.read_table(root / "read.parquet")


def read_iceberg_catalog(root: Path) -> pa.Table:
    with SqlCatalog("default", uri=f"sqlite:///{root}/catalog.db") as catalog:
        return catalog.load_table("default.out").scan().to_arrow()


DESTINATIONS = {
    "delta": Destination(
        {"plugin": "delta", "path": "out", "partition": ["origin"]}, lambda root: read_delta(root, "out")
    ),
    "delta-upsert": Destination(
        {"plugin": "delta", "path": "out", "mode": "upsert", "key": KEY}, lambda root: read_delta(root, "out")
    ),
    "duckdb": Destination({"plugin": "sql", "path": "out.duckdb", "table": "t"}, read_duckdb, freezes=False),
    "iceberg": Destination(
        {"plugin": "iceberg", "path": "out", "partition": ["origin"]}, lambda root: read_iceberg(root, "out")
    ),
    "iceberg-catalog": Destination(
        {"plugin": "iceberg", "path": "out", "mode": "upsert", "key": KEY, "catalog": {"url": "sqlite:catalog.db"}},
        read_iceberg_catalog,
    ),
}


@pytest.mark.parametrize("name", DESTINATIONS)
async def test_each_flight_is_stored_once_with_one_node_killed_and_one_frozen(tmp_path: Path, name: str) -> None:
    destination = DESTINATIONS[name]
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = (await submit_task(mesh.nodes[0], {**flights.make_spec(flights.ROWS / 22), "sink": destination.sink})).id
        await wait_for_records(mesh.nodes[0], task, flights.ROWS // 5)
        executors = await list_executors(mesh.nodes[0], task)
        frozen, killed, survivor = sorted(mesh.nodes, key=lambda node: node.id not in executors)
        if destination.freezes:
            frozen.send_signal(signal.SIGSTOP, workers=True)
        killed.send_signal(signal.SIGKILL, workers=True)

        async def has_taken_over() -> bool:
            dead = {node.id for node in (await fetch_cluster(survivor)).nodes if node.state == "dead"}
            return frozen.id in dead and await list_executors(survivor, task) in ([survivor.id], [])

        if destination.freezes:
            await wait_until(has_taken_over, "the survivor takes over the shards of the frozen node", 120)
            await asyncio.sleep(15)  # it commits some of them
            frozen.send_signal(signal.SIGCONT, workers=True)
        for node in (survivor, frozen):
            assert (await wait_for_end(node, task, 300)).state == "succeeded"
        flights.check_rows(destination.read(mesh.root), flights.read_table())


def find_lock_holder(file: Path) -> int | None:
    lock = re.search(rf"WRITE (\d+) \w+:\w+:{file.stat().st_ino} ", Path("/proc/locks").read_text())
    return int(lock[1]) if lock else None


async def test_the_writers_of_duckdb_wait_for_a_frozen_one(tmp_path: Path) -> None:
    flights.copy_source(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        spec = {**flights.make_spec(flights.ROWS / 22), "sink": DESTINATIONS["duckdb"].sink | {"key": KEY}}
        task, file = (await submit_task(mesh.nodes[0], spec)).id, mesh.root / "out.duckdb"
        await wait_for_records(mesh.nodes[0], task, 1)
        while True:
            if holder := find_lock_holder(file):
                [frozen] = [
                    node for node in mesh.nodes if node.pid in (at.pid for at in psutil.Process(holder).parents())
                ]
                frozen.send_signal(signal.SIGSTOP, workers=True)
                await asyncio.sleep(0.2)
                if find_lock_holder(file) == holder:
                    break
                frozen.send_signal(signal.SIGCONT, workers=True)
            await asyncio.sleep(0.01)
        other = next(node for node in mesh.nodes if node is not frozen)
        async with other.open_client() as client:

            async def is_named() -> bool:
                return re.search(rf"suspended process .*PID {holder}", str(await client.list_alerts())) is not None

            await wait_until(is_named, "an alert names the frozen writer", 120)
        frozen.send_signal(signal.SIGCONT, workers=True)
        assert (await wait_for_end(other, task, 300)).state == "succeeded"
        flights.check_rows(read_duckdb(mesh.root), flights.read_table())
