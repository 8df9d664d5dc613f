"""Nodes on machines that see different files: each in a mount namespace of its own."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from collect_node import AsyncClient
from tests.scenarios import flights
from tests.scenarios.mesh import Mesh, NodeSetup, fetch_shards, submit_task, wait_for_end
from tests.scenarios.rights import needs_mounts
from tests.support.outside_data import needs_flights

pytestmark = [
    pytest.mark.processes,
    pytest.mark.root,
    needs_flights,
    needs_mounts,
]

OWN_DISK = 'mount -t tmpfs none "$0" && cp "$1" "$0/" && shift && exec "$@"'
SHARED_DISK = 'mount --bind "$1" "$0" && shift && exec "$@"'


def _make_setup_factory(script: str, root: Path, source: Path) -> Callable[[str], NodeSetup]:
    """`source`: what the script finds as $1; the root is $0."""
    unshare = ("unshare", "-m", "--propagation", "private", "sh", "-c", script, str(root), str(source))
    return lambda _: NodeSetup(unshare)


async def _run_flights(mesh: Mesh, by: int = 0) -> tuple[str, set[str]]:
    """The id of a task that has succeeded, and the ids of the nodes that ran its shards."""
    task = (await submit_task(mesh.nodes[by], flights.make_spec())).id
    for node in mesh.nodes:
        done = await wait_for_end(node, task)
        assert done.state == "succeeded", done
    return task, {shard.node for shard in await fetch_shards(mesh.nodes[by], task) if shard.node}


@pytest.mark.parametrize("declared_shared", [False, True])
@pytest.mark.campaign
async def test_a_folder_of_its_own_keeps_a_run_on_one_machine(tmp_path: Path, *, declared_shared: bool) -> None:
    """Also where it is declared shared by mistake: a share that is not mounted must not swallow rows."""
    root = tmp_path / "root"
    place = _make_setup_factory(OWN_DISK, root, flights.copy_source(tmp_path / "source"))
    async with Mesh(tmp_path, shared=declared_shared, root=root, place=place) as mesh:
        _, nodes = await _run_flights(mesh)
        assert len(nodes) == 1
        for node in mesh.nodes:
            out = Path(f"/proc/{node.pid}/root{root}/out")
            assert os.path.exists(out) == (node.id in nodes)  # noqa: ASYNC240, PTH110 -- nothing else runs here
            if node.id in nodes:
                flights.check_published(out, flights.count_expected_rows())


@pytest.mark.campaign
async def test_several_nodes_work_in_a_shared_folder(tmp_path: Path) -> None:
    real = tmp_path / "real"
    flights.copy_source(real)
    async with Mesh(
        tmp_path, root=tmp_path / "root", place=_make_setup_factory(SHARED_DISK, tmp_path / "root", real)
    ) as mesh:
        task, nodes = await _run_flights(mesh)
        assert len(nodes) > 1
        assert not any((tmp_path / "root").iterdir())
        flights.check_published(real / "out", flights.count_expected_rows())
        async with AsyncClient([mesh.nodes[-1].url]) as client:
            await client.export_records(task, tmp_path / "export.jsonl")
        assert len((tmp_path / "export.jsonl").read_bytes().splitlines()) == flights.ROWS
