"""Named locks over real processes: one holder, tokens that grow, and a frozen node that learns what it lost."""

import asyncio
import signal
from pathlib import Path

import pytest

from collect_node import ProblemError
from collect_node.schema.cluster import Lock
from node.commands.cli.node_flags import parse_flags, run_setup
from node.mesh.membership.founding import FOUNDER_FILE
from tests.scenarios.locks import TTL, hold_lock, wait_until_voting
from tests.scenarios.mesh import Mesh, Node, wait_until
from tests.support.waiting import NEVER

pytestmark = [pytest.mark.core, pytest.mark.processes]


async def wait_for_lock(node: Node, name: str, holder: str, ttl: float = TTL) -> Lock:
    """As soon as the lock is free."""

    async def get() -> Lock | None:
        return await hold_lock(node, name, holder, ttl=ttl)

    return await wait_until(get, f"node {node.name} gets lock {name}")


async def list_concerns(node: Node) -> list[str]:
    async with node.open_client() as client:
        health = (await client.get_cluster()).health
    assert health is not None
    return [concern.what for concern in health.concerns]


async def test_a_lone_node_grants_locks_only_if_it_has_founded_the_mesh(tmp_path: Path) -> None:
    """The two nodes have the same key, but cannot find each other."""
    key = tmp_path / "cluster.key"
    assert run_setup(parse_flags(["--new-key", str(key)]), {}) == 0
    mesh = Mesh(tmp_path, names=("first", "second"))
    first, second = mesh.nodes
    try:
        for node in mesh.nodes:
            await node.start("--key-file", str(key))
        await wait_for_lock(first, "x", "one")
        assert not (first.data / FOUNDER_FILE).exists()
        assert not any("alone" in what for what in await list_concerns(first))

        async def has_logged_remedy() -> bool:
            return "--found-mesh" in second.log.read_text()

        await wait_until(has_logged_remedy, "the second node says how to found a mesh")
        assert "this node is alone, and waits for other nodes" in await list_concerns(second)
        with pytest.raises(ProblemError, match="--found-mesh"):
            await hold_lock(second, "x", "two")

        await first.kill()
        assert (await second.start_and_fail("--key-file", str(key), "--found-mesh"))[0] == 0
        await second.kill()
        await second.start("--key-file", str(key))
        await wait_for_lock(second, "x", "two")
    finally:
        mesh.destroy_nodes(failed=False)


def get_status(caught: "pytest.ExceptionInfo[ProblemError]") -> int:
    return caught.value.problem.status


@pytest.mark.campaign
async def test_a_frozen_nodes_lock_goes_to_another_with_a_larger_token(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        a, b, c = mesh.nodes
        await wait_until_voting(a, b, c)
        first = await wait_for_lock(a, "import", "alice", ttl=3 * TTL)  # it must outlast three requests
        assert first.held
        assert 0 < first.expires_in < 3 * TTL
        with pytest.raises(ProblemError) as caught:
            await hold_lock(b, "import", "bob")
        assert get_status(caught) == 409
        assert "alice" in str(caught.value)
        async with c.open_client() as client:
            seen = await client.get_lock("import")
        assert (seen.holder, seen.token) == ("alice", first.token)
        renewed = await hold_lock(c, "import", "alice", first.token)
        assert renewed.token == first.token

        a.send_signal(signal.SIGSTOP)
        second = await wait_for_lock(b, "import", "bob", ttl=NEVER)
        assert second.token is not None
        assert first.token is not None
        assert second.token > first.token
        a.send_signal(signal.SIGCONT)

        async def knows_lock_lost() -> bool:
            try:
                await hold_lock(a, "import", "alice", first.token)
            except ProblemError as error:
                return error.problem.status == 409 and "bob" in str(error)
            raise AssertionError("a renewed what it has lost")

        await wait_until(knows_lock_lost, "the node that was frozen learns that its lock is lost")
        async with b.open_client() as client:
            assert not (await client.release_lock("import", second.token)).held
        third = await wait_for_lock(a, "import", "alice")
        assert third.token is not None
        assert third.token > second.token


async def test_without_a_majority_nobody_gets_a_lock(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        a, b, c = mesh.nodes
        await wait_until_voting(a, b, c)
        first = await wait_for_lock(a, "x", "alice")
        for node in (b, c):
            node.send_signal(signal.SIGSTOP)
        await asyncio.sleep(TTL)
        with pytest.raises(ProblemError) as caught:
            await hold_lock(a, "x", "alice", first.token)
        assert get_status(caught) == 503
        for node in (b, c):
            node.send_signal(signal.SIGCONT)
        again = await wait_for_lock(a, "x", "alice")
        assert again.token is not None
        assert first.token is not None
        assert again.token > first.token
        for node in mesh.nodes:  # what was promised outlives them all
            await node.kill()
        for node in mesh.nodes:
            await node.start()
        await mesh.wait_until_ready()
        later = await wait_for_lock(b, "x", "bob")
        assert later.token is not None
        assert later.token > again.token


@pytest.mark.parametrize("names", [("a",), ("a", "b")])
@pytest.mark.campaign("names1")
async def test_a_small_mesh_has_locks_too(tmp_path: Path, names: tuple[str, ...]) -> None:
    async with Mesh(tmp_path, names) as mesh:
        await wait_until_voting(*mesh.nodes)
        first = await wait_for_lock(mesh.nodes[0], "x", "alice", ttl=NEVER)
        with pytest.raises(ProblemError) as caught:
            await hold_lock(mesh.nodes[-1], "x", "bob")
        assert get_status(caught) == 409
        async with mesh.nodes[-1].open_client() as client:
            await client.release_lock("x", first.token or 0)
        second = await wait_for_lock(mesh.nodes[-1], "x", "bob")
        assert (second.token or 0) > (first.token or 0)
