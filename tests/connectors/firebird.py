"""`make connectors`: the SQLAlchemy plugins on three nodes and a Firebird server. Its own driver is the judge."""

import os
import random
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import firebird.driver as firebird  # type: ignore[import-untyped]  # it has no marker
import pytest

from tests.scenarios.mesh import Mesh, fetch_task, list_executors, submit_task, wait_for_records, wait_until
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_server

pytestmark = [pytest.mark.processes, pytest.mark.slow]
PASSWORD = "swordfish"
SET_UP = f"""
import firebird.driver as firebird
for name in ("users", "shop", "copy"):
    firebird.create_database(name + ".fdb", user="sysdba", charset="UTF8").close()
with firebird.connect("users.fdb", user="sysdba") as db:
    db.execute_immediate("CREATE USER sysdba PASSWORD '{PASSWORD}'")
    db.commit()
"""
TABLES = {"orders": "PRIMARY KEY", "visits": "", "unused": "PRIMARY KEY"}


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    program, port = find_program("firebird", "/usr/sbin"), reserve_ports(1)
    (folder := tmp_path / "server").mkdir()
    settings = f"RemoteServicePort = {port}\nRemoteBindAddress = 127.0.0.1\nSecurityDatabase = {folder}/users.fdb\n"
    (folder / "firebird.conf").write_text(settings)
    (folder / "databases.conf").write_text(f"shop = {folder}/shop.fdb\ncopy = {folder}/copy.fdb\n")
    environment = {**os.environ, "FIREBIRD": str(folder), "FIREBIRD_LOCK": str(folder)}
    subprocess.run([sys.executable, "-c", SET_UP], cwd=folder, env=environment, check=True)
    with run_server([program], folder, lambda: socket.create_connection(("127.0.0.1", port)).close(), environment):
        yield port


def execute(port: int, database: str, statement: str, rows: list[Any] | None = None) -> Counter[Any]:
    with firebird.connect(f"127.0.0.1/{port}:{database}", user="sysdba", password=PASSWORD, charset="UTF8") as db:
        with db.cursor() as cursor:
            cursor.executemany(statement, rows or [()])
            result = Counter(cursor if cursor.description else ())
        db.commit()
        return result


def fill_tables(port: int, ids: range, versions: list[int | None]) -> None:
    chance = random.Random(ids.start)
    for table in ("orders", "visits"):
        rows = [
            (n, chance.choice(versions) if n % 50 else max(filter(None, versions)), f"ü{chance.random()}") for n in ids
        ]
        execute(port, "shop", f"INSERT INTO {table} VALUES (?, ?, ?)", rows)


@pytest.mark.parametrize("mode", ["append", "upsert"])
async def test_a_schema_is_copied_once_although_a_node_dies(tmp_path: Path, port: int, mode: str) -> None:
    def check_tables() -> None:
        for table in TABLES:
            assert execute(port, "copy", f"SELECT * FROM {table}") == execute(port, "shop", f"SELECT * FROM {table}")

    for table, key in TABLES.items():
        execute(port, "shop", f"CREATE TABLE {table} (id int {key}, version int, note varchar(30))")
    fill_tables(port, range(9000), [None, *range(1, 100)])
    mesh = Mesh(tmp_path)
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    spec = {
        "name": "t",
        "mode": "incremental",
        "source": {"connection": "shop"},
        "incremental": {"field": "version", "lag": 2},
        "sink": {"connection": "copy", "table": "{stream}", "mode": mode}
        | ({"key": ["id"]} if mode == "upsert" else {}),
        "limits": {"rate": 500, "batch_records": 200},
    }
    async with mesh:
        async with mesh.nodes[0].open_client() as client:
            for name in ("shop", "copy"):
                await client.add_connection(name, f"firebird+firebird://sysdba:{PASSWORD}@127.0.0.1:{port}/{name}")
        await submit_task(mesh.nodes[0], spec)
        await wait_for_records(mesh.nodes[0], "t", 1, 200)
        executors = await list_executors(mesh.nodes[0], "t")
        killed, survivor, _ = sorted(mesh.nodes, key=lambda node: node.id not in executors)
        await killed.kill()
        async with survivor.open_client() as client:
            await wait_until(lambda: client.update_task("t", {"limits": {"rate": 1e6}}), "a higher rate")
            await client.wait("t", timeout=300)
            check_tables()
            fill_tables(port, range(-100, 0), [None, 98, 99])
            await client.wait(await client.start_run("t"), timeout=300)
            check_tables()
            assert (await client.diff("t")).state == "equal"
            execute(port, "copy", "UPDATE orders SET note = 'x' WHERE id < 7")
            execute(port, "copy", "DELETE FROM orders WHERE id > 8990")
            assert (await client.diff("t")).state != "equal"
            if mode == "upsert":
                assert (await client.diff("t", repair=True)).state == "repaired"
                check_tables()
        assert (await fetch_task(survivor, "t")).state == "succeeded"
