"""A local path has one home, on nodes that each have a folder of their own."""

import asyncio
import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import ProblemError
from tests.scenarios.commands import run_collect
from tests.scenarios.mesh import Mesh, Node, fetch_task, submit_task, wait_for_end, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.core]


def build_mesh(folder: Path) -> Mesh:
    """Each node has its own default root, and both share the root `in`, which has a table with the ids 1 to 3."""
    mesh = Mesh(folder, ())
    with closing(sqlite3.connect(mesh.root / "shop.db")) as db:
        db.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3)")
    for name in "ab":
        (folder / f"files-{name}").mkdir()
        config = folder / f"{name}.toml"
        config.write_text(
            f'[node]\nlabels = {{ disk = "{name}" }}\n[roots.default]\npath = "{folder}/files-{name}"\n'
            f'[roots.in]\npath = "{mesh.root}"\nshared = true\n'
        )
        mesh.nodes.append(Node(name, folder, config))
    return mesh


def make_spec(path: str, disk: str = "", **more: Any) -> dict[str, Any]:
    source = {"plugin": "sql", "path": "in:shop.db", "table": "t"}
    sink = {"plugin": "sql", "path": path, "table": more.get("name", "t")}
    return {"source": source, "sink": sink, **more} | ({"placement": {"labels": {"disk": disk}}} if disk else {})


def list_hosts(folder: Path, path: str) -> list[str]:
    return [name for name in "ab" if (folder / f"files-{name}" / path).exists()]


async def test_a_path_follows_the_placement_and_other_tasks(tmp_path: Path) -> None:
    async with build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        a, b = mesh.nodes
        await asyncio.gather(*(submit_task(node, make_spec("race.db", name=f"via-{node.name}")) for node in (a, b)))
        await submit_task(a, make_spec("one.db", "b", name="first"), durability=2)
        second = await submit_task(a, make_spec("./one.db", name="second"))
        assert "root default is not shared: the task uses the folder on node b" in str(second.warnings)
        _, unchanged = await client.apply_task(make_spec("./one.db", name="second"))
        assert "is not shared" not in str(unchanged.warnings)
        bulk = await client.submit_bulk("\n".join(json.dumps(make_spec(f"{disk}.db", disk)) for disk in "ab").encode())
        for ref in ("via-a", "via-b", "first", "second", *bulk.ids):
            assert (await wait_for_end(a, str(ref))).state == "succeeded"
        assert len(list_hosts(tmp_path, "race.db")) == 1
        assert [list_hosts(tmp_path, path) for path in ("one.db", "a.db", "b.db")] == [["b"], ["a"], ["b"]]

        third = await submit_task(b, make_spec("one.db", "a", name="third"))
        assert "on node a, and task first on node b" in str(third.warnings)
        assert "on node b, and task third on node a" in str((await fetch_task(a, "first")).warnings)

        _, edited = await client.apply_task(make_spec("./one.db", name="second", retry={"attempts": 7}))
        assert "is not shared" in str(edited.warnings)

        output = (await run_collect(a, "cluster", "drain", "b", "--no-wait")).stdout
        assert "second: the path one.db" in output
        assert "third" not in output


async def test_an_edit_that_moves_a_path_asks_and_starts_over(tmp_path: Path) -> None:
    incremental: dict[str, Any] = {"name": "copy", "mode": "incremental", "incremental": {"field": "id"}}
    async with build_mesh(tmp_path) as mesh, mesh.nodes[0].open_client() as client:
        a = mesh.nodes[0]
        await submit_task(a, make_spec("out.db", "a", **incremental))
        first = await wait_for_end(a, "copy")

        with pytest.raises(ProblemError, match="no node with that placement"):
            await client.replace_task("copy", make_spec("out.db", "c", **incremental))
        moved = make_spec("out.db", "b", **incremental)
        assert "from node a to node b" in (await client.plan_edit("copy", moved)).losses[0].effect
        with pytest.raises(ProblemError):
            await client.replace_task("copy", moved)
        await client.replace_task("copy", moved, yes=True)
        await client.replace_task("copy", make_spec("out.db", **incremental))  # without a placement, it stays
        await client.control_task("copy", "run")

        async def has_run_again() -> bool:
            task = await client.get_task("copy")
            return bool(task.run and first.run and task.run.id != first.run.id and task.run.state == "succeeded")

        await wait_until(has_run_again, "the second run succeeds")
    for name in "ab":
        with closing(sqlite3.connect(tmp_path / f"files-{name}" / "out.db")) as db:
            assert db.execute("SELECT id FROM copy ORDER BY id").fetchall() == [(1,), (2,), (3,)]
