"""Finished tasks leave memory and the log, but can still be read, listed, counted, retried and handed over."""

import contextlib
import json
import sqlite3
from pathlib import Path

import pytest

from collect_node import AsyncClient, ProblemError
from tests.scenarios.mesh import Mesh, Node, fetch_task, submit_task, wait_for_end, wait_until
from tests.scenarios.verification import make_file_task, run_verify, write_rows

pytestmark = [pytest.mark.processes]

TASKS = 1500


def make_spec_line(number: int) -> str:
    spec = {
        "source": {"plugin": "bench", "payload": f"{number:0150}", "records": 1},
        "sink": {"plugin": "discard"},
    }
    return json.dumps(spec)


def list_archived(node: Node) -> set[tuple[int, str]]:
    """(slot, submission) of all rows of the node's archive."""
    with contextlib.closing(sqlite3.connect(f"file:{node.data / 'archive.sqlite'}?mode=ro", uri=True)) as db, db:
        return set(db.execute("select slot, batch from archived"))


async def wait_for_counts(node: Node, **states: int) -> None:
    async def has_counts() -> bool:
        async with node.open_client() as client:
            tasks = (await client.get_cluster()).tasks
        return all(tasks.get(state, 0) == number for state, number in states.items())

    await wait_until(has_counts, f"node {node.name} counts {states}", every=0.3)


async def wait_until_archived(nodes: list[Node], submissions: int) -> None:
    async def is_archived() -> bool:
        return all(len(list_archived(node)) >= submissions for node in nodes)

    await wait_until(is_archived, f"{submissions} batches in every archive", every=0.5)


async def test_ended_tasks_are_archived_everywhere_and_stay_what_they_were(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        a, b, c = mesh.nodes
        body = "\n".join(map(make_spec_line, range(TASKS))).encode()
        async with AsyncClient([a.url]) as client:
            answer = await client.submit_bulk(body, key="bulk")
        ids = [ref for ref in answer.ids if ref is not None]
        assert len(ids) == TASKS
        named = await submit_task(b, {**json.loads(make_spec_line(0)), "name": "kept"})
        await wait_for_end(c, ids[-1])
        await wait_until_archived(mesh.nodes, 4)

        for node in mesh.nodes:
            await wait_for_counts(node, succeeded=TASKS + 1)
            assert (await fetch_task(node, ids[700])).state == "succeeded"
            assert (await fetch_task(node, "kept")).id == named.id
        async with AsyncClient([b.url]) as client:
            listed: list[str] = []
            cursor = None
            while True:
                page = await client.list_tasks(limit=1000, cursor=cursor)
                listed += [task.id for task in page.items]
                if (cursor := page.next) is None:
                    break
            assert sorted(listed) == sorted([*ids, named.id])
            again = await client.submit_bulk(body, key="bulk")  # the archive knows the key
            assert again.ids == answer.ids
            await client.delete_task(ids[3])
        await wait_for_counts(a, succeeded=TASKS)
        await submit_task(c, {**json.loads(make_spec_line(0)), "name": "kept"})

        async def has_run_twice() -> bool:
            async with AsyncClient([a.url]) as client:
                runs = await client.list_runs("kept")
            return len(runs) == 2 and all(run.state == "succeeded" for run in runs)

        await wait_until(has_run_twice, "the named task ran again", every=0.2)
        await wait_until_archived(mesh.nodes, 4)

        for node in mesh.nodes:
            await node.kill()
        for node in mesh.nodes:
            await node.start()
        await mesh.wait_until_ready()
        for node in mesh.nodes:
            await wait_for_counts(node, succeeded=TASKS)
            assert (await fetch_task(node, ids[1])).state == "succeeded"
            with pytest.raises(ProblemError, match="deleted"):
                await fetch_task(node, ids[3])


@pytest.mark.campaign
async def test_what_is_archived_is_verified(tmp_path: Path) -> None:
    write_rows(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = await submit_task(mesh.nodes[0], make_file_task("out"))
        assert (await wait_for_end(mesh.nodes[1], task.id)).state == "succeeded"
        await wait_until_archived(mesh.nodes, 1)
        code, findings, summary = await run_verify(mesh.nodes[2])
        assert (code, findings, summary["tasks"], summary["archived"]) == (0, [], 1, 3)


def corrupt_archive(node: Node, change: str) -> None:
    """Corrupt the node's bases, and its archived rows with the SQL statement `change`."""
    with contextlib.closing(sqlite3.connect(node.data / "archive.sqlite", timeout=10)) as db:
        db.execute(change)
        db.execute("update base set data = x'00'")
        db.commit()


@pytest.mark.campaign
async def test_what_is_damaged_is_taken_from_another_replica(tmp_path: Path) -> None:
    write_rows(tmp_path / "root")
    async with Mesh(tmp_path) as mesh:
        task = await submit_task(mesh.nodes[0], make_file_task("out"))
        assert (await wait_for_end(mesh.nodes[1], task.id)).state == "succeeded"
        await wait_until_archived(mesh.nodes, 1)
        seen = await fetch_task(mesh.nodes[0], task.id)
        run, broken = seen.run, next(node for node in mesh.nodes if node.id == seen.steward)
        other = next(node for node in mesh.nodes if node is not broken)
        corrupt_archive(broken, "update archived set ended_ms = ended_ms + 1")
        code, findings, _ = await run_verify(other)
        assert code == 1
        damaged_nodes = [finding["node"] for finding in findings if finding["kind"] == "archive"]
        assert damaged_nodes == [broken.id] * 2  # a base and a row

        async def is_repaired() -> bool:
            return (await run_verify(other, "--repair"))[0] == 0

        await wait_until(is_repaired, "the base is written again, the row taken from another node", 20, 0.3)
        assert (await run_verify(other))[:2] == (0, [])

        corrupt_archive(broken, "update archived set data = x'00'")

        async def has_same_run() -> bool:
            return (await fetch_task(broken, task.id)).run == run

        await wait_until(has_same_run, "it mends the row that it was asked for", 20, 0.3)
        await wait_until(is_repaired, "the base is written again", 20, 0.3)

        corrupt_archive(broken, "delete from archived")
        code, findings, _ = await run_verify(other, "--repair")
        assert code == 0
        assert any(finding["what"].endswith("has them") for finding in findings)
        assert list_archived(broken)
        await broken.kill()
        await broken.start()
        await mesh.wait_until_ready()
        assert (await run_verify(other))[:2] == (0, [])


@pytest.mark.campaign
async def test_a_newcomer_gets_the_archive_and_serves_it_alone(tmp_path: Path) -> None:
    """History does not die with the nodes that made it."""
    async with Mesh(tmp_path, ("a", "b")) as mesh:
        a, b = mesh.nodes
        async with AsyncClient([a.url]) as client:
            answer = await client.submit_bulk("\n".join(map(make_spec_line, range(TASKS))).encode(), key="bulk")
        ids = [ref for ref in answer.ids if ref is not None]
        await wait_for_end(a, ids[-1])
        await wait_until_archived([a, b], 3)
        late = mesh.add("late")
        await late.start("--join", mesh.token)
        await mesh.wait_until_ready()
        await wait_until_archived([late], 3)
        for node in (a, b):
            await node.kill()

        async def is_answering() -> bool:
            return (await fetch_task(late, ids[0])).state == "succeeded"

        await wait_until(is_answering, "the newcomer answers for what others did", every=0.3)
        await wait_for_counts(late, succeeded=TASKS)
