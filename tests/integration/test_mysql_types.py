"""Values of all types reach a mirror through the binary log as they do through a load. SELECT is the oracle.

`BINLOG_ALL_ROUTES=1` runs every pair of source and sink.
"""

import contextlib
import itertools
import os
import random
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, RunFailed
from tests.plugins.databases import ScratchDatabase, Session, connect_session
from tests.plugins.mysql import binlog_data
from tests.plugins.mysql.binlog_data import SEED, Generator
from tests.scenarios.mesh import Mesh

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ROUTES = [("mariadb", "postgresql"), ("mysql8", "mariadb")]
if os.environ.get("BINLOG_ALL_ROUTES"):
    ROUTES = [*itertools.product(("mariadb", "mysql8"), ("postgresql", "mariadb", "mysql8", "sqlite"))]
KEYS = ["bigint unsigned", "decimal(27,13)", "float", "bit(9)", "year", "time(3)", "binary(20)", "char(5)"]
KEYS += ["bit(1)", "bit(64)", "double", "double(20,4)", "decimal(65,30)"]


def generate_changes(types: dict[str, Generator], rng: random.Random) -> Iterator[str]:
    for number in range(1, 40):
        values = [generate(rng) if rng.random() < 0.9 else "NULL" for generate in types.values()]
        changes = ", ".join(f"c{index} = {values[index]}" for index in rng.sample(range(len(types)), 9))
        for table in ("keyed", "keyless", "composite"):
            yield f"INSERT IGNORE INTO {table} VALUES ({number}, {', '.join(values)})"
            yield f"UPDATE IGNORE {table} SET {changes} WHERE id = {number // 2}"
            yield f"DELETE FROM {table} WHERE id = {number // 3} AND id % 4 = 0"


async def run_task(client: AsyncClient, spec: dict[str, Any] | None = None) -> None:
    try:
        await (client.wait(await client.submit(spec), timeout=120) if spec else client.run("follow", timeout=120))
    except RunFailed as error:
        error.add_note("\n".join(entry.reason for entry in await client.list_errors("follow")))
        raise


@contextlib.contextmanager
def connect_sink(url: str, folder: Path) -> Iterator[Session]:
    if url.startswith("sqlite"):
        with contextlib.closing(sqlite3.connect(next(folder.rglob("mirror.db")))) as db:
            yield Session(url, lambda statement: db.execute(statement).fetchall())
    else:
        with connect_session(url) as session:
            yield session


def read_values(session: Session, table: str, types: list[str]) -> set[tuple[str, int, str]]:
    cast = "::text" * session.url.startswith("postgresql")
    rows = session.run(f"SELECT id, {', '.join(f'c{index}{cast}' for index in range(len(types)))} FROM {table}")
    assert len(rows) == len({row[0] for row in rows}) > 30
    return {(name, row[0], repr(value)) for row in rows for name, value in zip(types, row[1:], strict=True)}


@pytest.mark.parametrize(("source", "sink"), ROUTES)
@pytest.mark.campaign("mysql8-mariadb")
async def test_a_mirror_is_the_same_after_the_log_and_after_a_load(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, source: str, sink: str
) -> None:
    monkeypatch.setattr(binlog_data, "LETTERS", binlog_data.LETTERS.replace("\0", ""))  # PostgreSQL cannot store it
    types = binlog_data.list_types(is_mariadb=source == "mariadb")
    types = {name.replace(r"\0", ""): generate for name, generate in types.items() if "invalid" not in name}
    columns = ", ".join(f"c{index} {name}" for index, name in enumerate(types))
    composite = ", ".join(f"c{[*types].index(name)}" for name in KEYS)
    keys = {"keyed": ", PRIMARY KEY (id)", "keyless": "", "composite": f", PRIMARY KEY ({composite}, id)"}
    source_url, mesh = ScratchDatabase(request.getfixturevalue(source)).url, Mesh(tmp_path, ["a"])
    sink_url = "sqlite:mirror.db" if sink == "sqlite" else ScratchDatabase(request.getfixturevalue(sink)).url
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    spec = {
        "name": "follow",
        "mode": "incremental",
        "source": {"plugin": "mysql-changes", "url": source_url, "idle_timeout": 0.1},
        "sink": {"plugin": "sql", "url": sink_url, "table": "{stream}", "on_delete": "delete"},
    }
    async with mesh, AsyncClient([mesh.nodes[0].url]) as client:
        with connect_session(source_url) as session:
            session.run("SET sql_mode = ''")
            for table, key in keys.items():
                session.run(f"CREATE TABLE {table} (id int, {columns}{key}) CHARACTER SET utf8mb4")
            await run_task(client, spec)
            # These values need other types in the copy. Afterwards, no generated value leads to a load.
            wide = [f"c{index} = -5" for index, name in enumerate(types) if name.startswith(("time(", "tinyint(1)"))]
            for table in keys:
                session.run(f"INSERT IGNORE INTO {table} SET id = -1, {', '.join(wide)}")
            await run_task(client)
            changes = [*generate_changes(types, random.Random(SEED))]
            for half in (changes[: len(changes) // 2], changes[len(changes) // 2 :]):  # the second changes stored rows
                for statement in half:
                    session.run(statement)
                await run_task(client)
            session.run("UPDATE keyless SET id = id + 100 WHERE id > 0")  # the mirror must find each row by its values
            for table in keys:
                session.run(f"CREATE TABLE {table}_loaded LIKE {table}")
                session.run(f"INSERT IGNORE INTO {table}_loaded SELECT * FROM {table}")
            await run_task(client)
    with connect_sink(sink_url, tmp_path) as mirror:
        for table in keys:
            followed, loaded = (read_values(mirror, name, [*types]) for name in (table, f"{table}_loaded"))
            assert not (different := followed ^ loaded), f"{table}: {sorted(different)!s:.1000}"
