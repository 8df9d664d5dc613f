"""One real node: dead letters replayed as they are, and a replay that fails and is retried."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import Client
from tests.plugins.sample_data import read_published_jsonl
from tests.scenarios.mesh import Mesh, Node, submit_task, wait_for_end

pytestmark = pytest.mark.processes

SPEC: dict[str, Any] = {
    "name": "l",
    "mode": "incremental",
    "incremental": {"field": "id"},
    "source": {"plugin": "jsonl", "path": "rows.jsonl"},
    "sink": {"plugin": "jsonl", "path": "out"},
    "retry": {"attempts": 1},
}


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[Mesh]:
    """A node whose task has collected two rows, and set one aside that is no JSON."""
    async with Mesh(tmp_path, ["a"]) as mesh:
        (mesh.root / "rows.jsonl").write_text('{"id": 1}\nbroken\n{"id": 2}\n')
        await wait_for_end(mesh.nodes[0], (await submit_task(mesh.nodes[0], SPEC)).id)
        yield mesh


async def retry_and_get_state(client: Client, node: Node, **body: Any) -> str:
    task = await client.control_task("l", "retry", body)
    return (await wait_for_end(node, task.id)).state


async def test_text_that_is_no_record_is_set_aside_again(mesh: Mesh) -> None:
    async with mesh.nodes[0].open_client() as client:
        assert await retry_and_get_state(client, mesh.nodes[0], dead_letters=True) == "partial"
        (letter,) = (await client.list_dead_letters("l")).items
        assert letter.record == "broken"
    assert [row["id"] for row in read_published_jsonl(mesh.root / "out")] == [1, 2]


async def test_a_retry_repeats_a_failed_replay(mesh: Mesh) -> None:
    commits, aside = mesh.root / "out/_commits", mesh.root / "out/aside"
    async with mesh.nodes[0].open_client() as client:
        (letter,) = (await client.list_dead_letters("l")).items
        edited = {"id": letter.id, "record": {"id": 3}}
        commits.rename(aside)
        commits.write_text("in the way")
        assert await retry_and_get_state(client, mesh.nodes[0], letters=[edited]) == "failed"
        assert (await client.list_dead_letters("l")).items
        commits.unlink()
        aside.rename(commits)
        assert await retry_and_get_state(client, mesh.nodes[0]) == "succeeded"
        assert not (await client.list_dead_letters("l")).items
    assert sorted(row["id"] for row in read_published_jsonl(mesh.root / "out")) == [1, 2, 3]
