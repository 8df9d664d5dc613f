"""The event stream of the whole mesh through one node, while another is killed."""

import asyncio
import signal
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.scenarios.mesh import LAN_SETUP, Mesh, submit_task
from tests.support.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.processes

SPEC = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
TASKS = 30


async def test_any_node_streams_the_events_of_every_task(tmp_path: Path) -> None:
    async with Mesh(tmp_path, place=lambda _: LAN_SETUP) as mesh, AsyncClient([mesh.nodes[0].url]) as client:
        ended: dict[str, str] = {}
        members: list[tuple[str, str]] = []

        async def follow_events() -> None:
            async for event in client.stream_events():
                if event.kind == "task" and event.data["state"] == "succeeded":
                    ended[event.data["task"]] = event.data["run"]
                elif event.kind == "member":
                    members.append((event.data["name"], event.data["state"]))

        async def wait_for_events(wanted: set[str]) -> None:
            async with asyncio.timeout(HANG_TIMEOUT):
                while not wanted <= ended.keys():
                    assert not following.done(), following.result()
                    await asyncio.sleep(0.05)

        following = asyncio.create_task(follow_events())
        async with asyncio.timeout(HANG_TIMEOUT):
            while not ended:  # it has begun to listen
                await submit_task(mesh.nodes[1], SPEC)
                await asyncio.sleep(0.05)
        tasks = [await submit_task(mesh.nodes[number % 3], SPEC) for number in range(TASKS)]
        await wait_for_events({task.id for task in tasks})
        assert len({task.steward for task in tasks}) > 1, "else one stream would have been enough"
        mesh.nodes[2].send_signal(signal.SIGKILL)
        await mesh.nodes[2].wait_for_exit()
        async with asyncio.timeout(HANG_TIMEOUT):
            while (mesh.nodes[2].name, "dead") not in members:
                await asyncio.sleep(0.05)
        late = [(await submit_task(mesh.nodes[number % 2], SPEC)).id for number in range(TASKS)]
        await wait_for_events(set(late))
        following.cancel()
