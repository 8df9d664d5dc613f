"""The log of a task names the node that took it over from a killed one."""

from pathlib import Path

import pytest

from tests.scenarios.mesh import Mesh, list_executors, submit_task, wait_for_records, wait_until

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("victim", ["executor", "steward"])
async def test_the_log_names_both_nodes_of_a_takeover(tmp_path: Path, victim: str) -> None:
    async with Mesh(tmp_path, ("berlin", "lisbon", "oslo")) as mesh:
        spec = {"source": {"plugin": "bench", "records": 10**9}, "sink": {"plugin": "discard"}, "limits": {"rate": 500}}
        spec["placement"] = {"nodes": ["lisbon", "oslo"]}
        berlin = mesh.nodes[0]

        async def submit_to_berlin() -> str | None:
            """Berlin may not run the task, so the killed node has only one of the two roles."""
            task = await submit_task(berlin, spec)
            if task.steward == berlin.id:
                return task.id
            async with berlin.open_client() as client:
                await client.control_task(task.id, "cancel")
            return None

        task = await wait_until(submit_to_berlin, "berlin is the steward of a task")
        await wait_for_records(berlin, task, 1)
        (executor,) = await wait_until(lambda: list_executors(berlin, task), "the task runs")
        killed = berlin if victim == "steward" else mesh.get_node(executor)
        survivors = [node for node in mesh.nodes if node is not killed]
        await killed.kill()

        async with survivors[0].open_client() as client:
            what = {"executor": "the work", "steward": "the scheduling"}[victim]
            sentences = tuple(f"node {node.name} took over {what} of node {killed.name} in run " for node in survivors)

            async def read_log_with_takeover() -> list[str] | None:
                texts = [entry.text for entry in await client.get_task_log(task)]
                return texts if any(text.startswith(sentences) for text in texts) else None

            texts = await wait_until(read_log_with_takeover, "the log has the takeover")
            assert texts[-2:] == ["run 0-submit began", "submitted"]
            assert sum(text.startswith(sentences) for text in texts) == 1
            assert not any("took the task over" in text for text in texts), "it is said only once"
