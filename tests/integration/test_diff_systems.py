"""`collect diff` for the mirrors of MariaDB and MongoDB. The differences are planted with the systems' own drivers."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from pymongo import MongoClient

from collect_node import AsyncClient
from tests.node.features.diff.routes import list_rows
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def change_file(folder: Path, name: str, script: str) -> None:
    with contextlib.closing(sqlite3.connect(next(folder.rglob(f"{name}.db")))) as copy:
        copy.executescript(script)


def test_a_copy_is_compared_without_a_node(tmp_path: Path) -> None:
    def run_command(*words: str) -> int:
        command = [str(Path(sys.executable).with_name("collect")), *words, "shop.db", "copy.db"]
        environment = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}
        return subprocess.run(command, cwd=tmp_path, env=environment, check=False).returncode

    (tmp_path / "shop.db").touch()
    change_file(tmp_path, "shop", "CREATE TABLE t (id integer PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a')")
    assert run_command("copy") == 0
    change_file(tmp_path, "copy", "UPDATE t SET v = 'b'")
    assert [run_command("diff"), run_command("diff", "--repair"), run_command("diff")] == [1, 0, 0]


@pytest.mark.campaign
async def test_mirrors_of_other_databases_are_repaired(mariadb: str, mongodb: str, tmp_path: Path) -> None:
    shop, mesh = ScratchDatabase(mariadb), Mesh(tmp_path, ["a"])
    shop.run("CREATE TABLE t (id int PRIMARY KEY, v text)", "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, NULL)")
    with MongoClient[dict[str, object]](mongodb) as mongo:
        mongo.compared.t.insert_many([{"_id": 1, "v": "a", "n": {"x": [1]}}, {"_id": 2, "v": "b"}, {"_id": 3}])
    sources = {
        "id": {"plugin": "mysql-changes", "url": shop.url},
        "_id": {"plugin": "mongodb-changes", "url": f"{mongodb}/compared"},
    }
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient(mesh.nodes[0].url) as client:
        for key, source in sources.items():
            name = source["plugin"]
            sink = {"plugin": "sql", "path": f"{name}.db", "table": "{stream}", "on_delete": "delete"}
            await client.run(
                {"name": name, "mode": "incremental", "source": {**source, "idle_timeout": 0.1}, "sink": sink}
            )
            change_file(tmp_path, name, f"DELETE FROM t WHERE {key} = 1; UPDATE t SET v = 'x' WHERE {key} = 3")
            result = await client.diff(name, repair=True)
            assert result.state == "repaired", result
            assert list_rows(result) == {("t", "missing", 1), ("t", "changed", 3, "v")}
            assert (await client.diff(name)).state == "equal"


@pytest.mark.campaign
async def test_a_mirror_of_mysql_in_mongodb_is_repaired(mysql8: str, mongodb: str, tmp_path: Path) -> None:
    shop, mesh = ScratchDatabase(mysql8), Mesh(tmp_path, ["a"])
    shop.run(
        "CREATE TABLE t (id int PRIMARY KEY, price decimal(9,2), seen datetime(6), v json)",
        """INSERT INTO t VALUES (1, 1.5, now(6), '{"a": 1.0}'), (2, 2, now(6), '[]'), (3, NULL, NULL, NULL)""",
    )
    source = {"plugin": "mysql-changes", "url": shop.url, "idle_timeout": 0.1}
    sink = {"plugin": "mongodb", "url": f"{mongodb}/{shop.name}", "collection": "{stream}", "on_delete": "delete"}
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    async with mesh, AsyncClient(mesh.nodes[0].url) as client:
        await client.run({"name": "shop", "mode": "incremental", "source": source, "sink": sink})
        assert (result := await client.diff("shop", quick=True)).state == "equal", result
        with MongoClient[dict[str, object]](mongodb) as mongo:
            mongo[shop.name].t.update_one({"id": 1}, {"$set": {"id": 4}})
            mongo[shop.name].t.update_one({"id": 3}, {"$set": {"price": 0}})
        result = await client.diff("shop", repair=True, yes=True)
        assert list_rows(result) == {("t", "missing", 1), ("t", "extra", 4), ("t", "changed", 3, "price")}, result
        assert [result.state, (await client.diff("shop")).state] == ["repaired", "equal"]
