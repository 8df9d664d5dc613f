"""Two nodes mirror three databases under writes. One is down for a while, one leaves the list, and a node dies."""

import asyncio
import itertools
import uuid
from pathlib import Path
from typing import Any

import pytest

from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import Mesh, Node, fetch_shards, list_executors, submit_task, wait_for_end, wait_until
from tests.support.tenant_databases import Tenants, tenants

__all__ = ["tenants"]
pytestmark = [pytest.mark.processes, pytest.mark.slow]


def build_spec(tenants: Tenants, sink: ScratchDatabase, names: str) -> dict[str, Any]:
    return {
        "name": "all",
        "mode": "incremental",
        "targets": {"values": [{"id": name, "db": db} for name, db in tenants.list_entries(names).items()]},
        "source": {"plugin": "postgresql-changes", "url": tenants.url, "idle_timeout": "never"},
        "sink": {"plugin": "sql", "url": sink.url, "table": "{stream}"},
        "retry": {"max_delay": 3},
    }


async def write_rows(tenants: Tenants, stop: asyncio.Event) -> None:
    for key in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(4)):
        for name in "ab":
            statements = [f"INSERT INTO {{}} VALUES ({key}, '{name}')", f"DELETE FROM {{}} WHERE id * 3 = {key}"]
            await asyncio.to_thread(tenants.change_tables, name, *statements)
        await asyncio.sleep(0.3)


async def has_spread_work(node: Node) -> bool:
    """A node gets no work until its first heartbeat after joining, and an endless shard stays where it is."""
    probe = {
        "targets": {"values": [{"id": "a"}, {"id": "b"}]},
        "source": {"plugin": "jsonl", "path": "absent-{target.id}.jsonl"},
        "sink": {"plugin": "jsonl", "path": f"probe-{uuid.uuid4()}"},
        "retry": {"attempts": 1},
    }
    async with node.open_client() as client:
        task = await wait_for_end(node, (await client.submit_task(probe)).id)
        shards = await fetch_shards(node, task.id)
        await client.delete_task(task.id)
    return len({shard.node for shard in shards if shard.node}) == 2


async def test_the_mirror_of_several_databases_survives(tenants: Tenants, tmp_path: Path) -> None:
    async def wait_for_mirror(names: str) -> None:
        await wait_until(lambda: asyncio.to_thread(tenants.is_mirrored, sink, names), f"rows of {names}", every=1)

    async def has_states(**states: str) -> bool:
        return {item.id: item.state for item in (await client.list_targets("all")).items} == states

    async def has_alert(text: str) -> bool:
        return text in repr(await client.list_alerts())

    sink = ScratchDatabase(tenants.bases["a"].server)
    # A refused connection would move the shard, and the node that is killed might then have none.
    absent = tenants.bases["c"].name
    sink.run(f"ALTER DATABASE {absent} RENAME TO {absent}_away")
    mesh = Mesh(tmp_path, ["x", "y"])
    mesh.config.write_text(mesh.config.read_text() + '[network]\nallow = ["127.0.0.0/8"]\n')
    async with mesh, mesh.nodes[0].open_client() as client:
        await wait_until(lambda: has_spread_work(mesh.nodes[0]), "work on both nodes", every=1)
        await client.change_settings({"alerts.wait": 0})
        writer = asyncio.create_task(write_rows(tenants, stop := asyncio.Event()))
        await submit_task(mesh.nodes[0], build_spec(tenants, sink, "abc"))
        await wait_until(lambda: has_states(a="succeeded", b="succeeded", c="failed"), "one failed target", every=1)
        await wait_until(lambda: has_alert("failed; c: "), "its alert", every=1)
        sink.run(f"ALTER DATABASE {absent}_away RENAME TO {absent}")
        await wait_for_mirror("c")
        assert len({*await list_executors(mesh.nodes[0], "all")}) == 2
        await mesh.nodes[1].kill()
        tenants.change_tables("c", "TRUNCATE {}")
        await mesh.nodes[1].start()
        stop.set()
        await writer
        await wait_for_mirror("abc")

        sink.run("UPDATE orders SET note = 'edited' WHERE _target = 'a'")
        await client.start_run("all", targets=["a"], full_refresh=True, yes=True)
        await wait_for_mirror("abc")
        await client.apply(build_spec(tenants, sink, "ac"))
        await wait_until(lambda: has_alert("erase all --target b"), "the alert about the slot", every=1)
        assert (await client.erase_target("all", "b", yes=True)).problem is None
        assert tenants.list_slot_holders() == "ac"
        tenants.change_tables("b", "TRUNCATE {}")
        tenants.change_tables("c", "INSERT INTO {} VALUES (1, 'c')")
        await wait_for_mirror("abc")
        assert (result := await client.diff("all", target="a")).state == "equal", result
        await client.delete_task("all", yes=True)
        assert tenants.list_slot_holders() == ""
