"""One real node: dead letters replayed as they are, and a replay that fails and is retried."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient, ProblemError
from tests.plugins.sample_data import read_published_jsonl, read_sqlite_table
from tests.scenarios.mesh import Mesh, Node, submit_task, wait_for_end

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]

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


async def retry_and_get_state(client: AsyncClient, node: Node, **body: Any) -> str:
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


async def test_a_replay_does_not_replace_the_records_of_a_changed_task(mesh: Mesh) -> None:
    node, changed = mesh.nodes[0], {**SPEC, "transform": [{"plugin": "fields", "types": {"id": "int32"}}]}
    async with node.open_client() as client:
        (letter,) = (await client.list_dead_letters("l")).items
        edited = [{"id": letter.id, "record": {"id": 3}}]
        await client.replace_task("l", changed, yes=True)
        with pytest.raises(ProblemError, match="starts over"):
            await client.control_task("l", "retry", {"letters": edited})
        await wait_for_end(node, (await client.control_task("l", "run", {})).id)
        letter = (await client.list_dead_letters("l")).items[-1]
        await retry_and_get_state(client, node, letters=[{"id": letter.id, "record": {"id": 3}}])
    assert sorted(row["id"] for row in read_published_jsonl(mesh.root / "out")) == [1, 2, 3]


async def test_a_waiting_replay_fails_if_its_task_starts_over(mesh: Mesh) -> None:
    node, scheduled = mesh.nodes[0], {**SPEC, "schedule": "0 0 1 1 *"}
    async with node.open_client() as client:
        (letter,) = (await client.list_dead_letters("l")).items
        await client.replace_task("l", scheduled, yes=True)
        await client.control_task("l", "pause", {})
        await client.control_task("l", "retry", {"letters": [{"id": letter.id, "record": {"id": 3}}]})
        await client.replace_task(
            "l", {**SPEC, "transform": [{"plugin": "fields", "types": {"id": "int32"}}]}, yes=True
        )
        task = await wait_for_end(node, (await client.control_task("l", "resume", {})).id)
    assert (task.state, "starts over" in (task.reason or "")) == ("failed", True)
    assert [row["id"] for row in read_published_jsonl(mesh.root / "out")] == [1, 2]


async def test_a_replay_knows_the_null_markers_of_its_csv_file(mesh: Mesh) -> None:
    (mesh.root / "r.csv").write_text("id,price,n\n1,12.50,4\n2,3.999,NA\n3,1.00,5\n")
    node, sink = mesh.nodes[0], {"plugin": "sql", "path": "r.db", "table": "r", "types": {"price": "decimal(10,2)"}}
    task = await submit_task(node, {"name": "r", "source": {"plugin": "csv", "path": "r.csv"}, "sink": sink})
    await wait_for_end(node, task.id)
    async with node.open_client() as client:
        (letter,) = (await client.list_dead_letters("r")).items
        edited = {"id": letter.id, "record": {"id": "2", "price": "4.00", "n": "NA"}}
        await client.control_task("r", "retry", {"letters": [edited]})
    assert (await wait_for_end(node, task.id)).state == "succeeded"
    assert {row["id"]: row["n"] for row in read_sqlite_table(mesh.root / "r.db", "r")} == {1: 4, 2: None, 3: 5}
