"""Three regions of two real nodes each, 60 ms apart one way, a hundredth of the packets lost on the way."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from subprocess import DEVNULL
from typing import Any, NamedTuple

import pytest

from collect_node.schema.tasks import Task
from tests.scenarios.mesh import Node, fetch_cluster, submit_task, wait_for_end, wait_until
from tests.scenarios.rights import needs_networks
from tests.support.regions import REGIONS, ROWS, RegionMesh, make_slow_spec, make_unnamed_spec, write_source

DELAY, LOSS = 0.06, 0.01
TRIES = 5
PORT = 9000

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]


@pytest.mark.campaign
async def test_a_region_waits_for_no_other_and_what_is_near_is_measured(tmp_path: Path) -> None:
    async with RegionMesh(tmp_path, delay=DELAY, loss=LOSS, profile="lan") as mesh:
        write_source(mesh.root)
        eu, us = mesh.nodes_in("eu")[0], mesh.nodes_in("us")[0]
        pinned = await submit_while_wan_held(
            mesh, eu, lambda out: make_slow_spec(out, rate=None, placement={"region": "eu"})
        )
        free = await submit_while_wan_held(mesh, us, make_unnamed_spec)
        assert (pinned.task.region, free.task.region) == ("eu", "us")
        for node in mesh.nodes:
            assert (await wait_for_end(node, pinned.task.id)).state == "succeeded"
            assert (await wait_for_end(node, free.task.id)).state == "succeeded"
        assert mesh.read_published(pinned.out) == mesh.read_published(free.out) == list(range(ROWS))

        async with serve_record(tmp_path, mesh.net.get_address("u2"), mesh.net.build_nsenter("u2")) as url:
            for node in mesh.nodes_in("eu", "ap"):
                await wait_until_measured(node, url)
                assert (await collect_url(node, url, f"near-{node.name}")).region == "us", node.name
            far = await collect_url(eu, url, "far", placement={"region": "ap"})
            assert far.region == "ap"
        async with serve_record(tmp_path, mesh.net.hub) as url:
            for node in mesh.nodes_in("eu", "us"):
                mesh.net.block_host_port(node.name, PORT)
            await wait_until_measured(eu, url)
            assert (await collect_url(eu, url, "reached")).region == "ap"
        for node in mesh.nodes:
            assert "state=dead" not in node.log.read_text(errors="replace"), node.name


class AcceptedTask(NamedTuple):
    task: Task
    out: str


async def submit_while_wan_held(mesh: RegionMesh, node: Node, spec: Callable[[str], dict[str, Any]]) -> AcceptedTask:
    """A task that was accepted while nothing passes between regions, without a wait for the others.

    It is answered before an overview that was asked for earlier, which waits for them as long as a submit may. On a
    busy machine one that waits for nobody may come too late; one that waits for them never comes first.
    """
    for attempt in range(TRIES):
        mesh.net.wan.hold()
        overview = asyncio.create_task(fetch_cluster(node))
        out = f"{node.name}-{attempt}"
        task = await submit_task(node, spec(out), durability=2)
        first = not overview.done()
        states = {member.state for member in (await overview).nodes}
        mesh.net.wan.release()
        if first:
            assert "dead" not in states
            return AcceptedTask(task, out)
        for other in mesh.nodes:
            await mesh.wait_for_view(other, mesh.nodes)
    raise AssertionError("a submit waits for other regions: each overview was answered before it")


async def wait_until_measured(node: Node, url: str) -> None:
    """The first task for a new host stays in the region of the node. Return when later ones go elsewhere."""
    later = {"source": {"plugin": "http", "url": url}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}

    async def has_moved() -> bool:
        return (await submit_task(node, later)).region != REGIONS[node.name]

    await wait_until(has_moved, f"{node.name} knows which region is near {url}", every=0.2)


async def collect_url(node: Node, url: str, out: str, **more: object) -> Task:
    """The task that has fetched this, submitted through the node."""
    task = await submit_task(
        node, {"source": {"plugin": "http", "url": url}, "sink": make_slow_spec(out)["sink"], **more}
    )
    ended = await wait_for_end(node, task.id)
    assert ended.state == "succeeded", ended
    return task


@contextlib.asynccontextmanager
async def serve_record(folder: Path, host: str, inside: Sequence[str] = ()) -> AsyncIterator[str]:
    """The URL of one record on a real HTTP server. `inside`: what starts it where this address is."""
    (folder / "web").mkdir(exist_ok=True)
    (folder / "web" / "one.json").write_text('[{"n": 1}]')
    where = ("--bind", host, "--directory", str(folder / "web"))
    command = [*inside, sys.executable, "-m", "http.server", str(PORT), *where]
    server = await asyncio.create_subprocess_exec(*command, stdout=DEVNULL, stderr=DEVNULL)
    try:
        await wait_until(lambda: _is_listening(host), "the HTTP server listens")
        yield f"http://{host}:{PORT}/one.json"
    finally:
        server.kill()
        await server.wait()


async def _is_listening(host: str) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, PORT)
    except OSError:
        return False
    writer.close()
    return True
