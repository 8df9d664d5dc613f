"""A mesh of three is killed under load. A new mesh gets its tasks as they were at one instant."""

import asyncio
import json
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.backup import BackupStatus
from node.base.clock import read_wall_ms
from node.commands.cli.app import run_command
from node.commands.terminal.failures import OK, PARTLY
from node.core.task_view import format_timestamp
from node.features.backup.objects import generate_keys
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.scenarios.mesh import Mesh, wait_for_records, wait_until

pytestmark = [pytest.mark.core, pytest.mark.processes]

SHORT = {"source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}}
YEARLY = {**SHORT, "schedule": "0 0 1 1 *"}
ROWS = 30_000
COPY = {
    "name": "copy", "source": {"plugin": "jsonl", "path": "rows.jsonl"}, "sink": {"plugin": "jsonl", "path": "out"},
    "limits": {"rate": 100},
}  # fmt: skip


async def _submit_forever(client: AsyncClient, sent: list[tuple[int, Any]]) -> None:
    """`sent`: when each request began, and its tasks."""
    while True:
        sent.append((read_wall_ms(), (await client.submit_bulk(f"{json.dumps(SHORT)}\n".encode() * 10)).ids))
        await asyncio.sleep(0.3)


async def _wait_for_backup(client: AsyncClient) -> None:
    """Wait until all three nodes say that the backup has what happened until now."""
    since = time.monotonic()

    async def has_caught_up() -> bool:
        waited = time.monotonic() - since
        statuses = await client.request("GET", "/v1/backup", list[BackupStatus])
        return sum(status.lag_s is not None and status.lag_s + 0.1 < waited for status in statuses) == 3

    await wait_until(has_caught_up, "the backup catches up", 120, 0.3)


async def _fetch_priorities(client: AsyncClient) -> dict[str | None, int]:
    return {task.name: task.priority async for task in client.iter_tasks(name="t*")}


async def test_a_killed_mesh_is_restored_to_an_instant(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mesh, keys, backup = Mesh(tmp_path), generate_keys(), tmp_path / "backup"
    backup.mkdir()
    (tmp_path / "key").write_text(keys.identity)
    mesh.config.write_text(f'{mesh.config.read_text()}[backup]\nurl = "backup"\nrecipients = ["{keys.recipient}"]\n')
    (mesh.root / "rows.jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(ROWS)))
    truth = {f"t{n}": n for n in range(10)}
    sent: list[tuple[int, Any]] = []
    async with mesh, AsyncClient([node.url for node in mesh.nodes]) as client:
        load = asyncio.create_task(_submit_forever(client, sent))
        await client.submit_task(COPY)
        for name, priority in truth.items():
            await client.update_task((await client.submit_task({**YEARLY, "name": name})).id, {"priority": priority})
        await wait_for_records(mesh.nodes[0], "copy", 1)

        async def stewards_know() -> bool:
            return await _fetch_priorities(client) == truth

        await wait_until(stewards_know, "the stewards know all changes")
        before = {task.id async for task in client.iter_tasks()}
        await _wait_for_backup(client)
        at_ms = read_wall_ms() - 1
        await client.delete_task("t1")
        await client.update_task("t2", {"priority": 9})
        await client.submit_task({**YEARLY, "name": "too-late"})
        await _wait_for_backup(client)
        load.cancel()
        await asyncio.gather(load, return_exceptions=True)

    with closing(RunningNode(mesh.root, "new")) as new:
        await wait_until_ready(new.app)
        restore = (
            f"backup restore {backup} --identity {tmp_path}/key --url {new.url} --at {format_timestamp(at_ms)}".split()
        )
        assert await asyncio.to_thread(run_command, [*restore, "--yes"]) == OK
        async with AsyncClient([new.url]) as client:
            assert await _fetch_priorities(client) == truth
            restored = {task.id async for task in client.iter_tasks()}
            assert before <= restored
            assert restored.isdisjoint(task for began, ids in sent if began > at_ms for task in ids)
            assert (await client.update_task("copy", {"limits": {"rate": 1e9}})).state == "paused"
            await client.control_task("copy", "resume")
            assert (await wait_for_task(client, "copy")).state == "succeeded"
        lines = [line for part in mesh.root.glob("out/*.jsonl") for line in part.read_text().splitlines()]
        assert sorted(json.loads(line)["n"] for line in lines) == list(range(ROWS))

        lost, damaged, *_ = sorted(backup.rglob("000001.age"))
        lost.unlink()
        damaged.write_bytes(damaged.read_bytes()[:-1])
        assert await asyncio.to_thread(run_command, [*restore, "--plan"]) == PARTLY
    stderr = capsys.readouterr().err
    assert f"{lost.relative_to(backup)} is missing" in stderr
    assert f"{damaged.relative_to(backup)} is damaged" in stderr
