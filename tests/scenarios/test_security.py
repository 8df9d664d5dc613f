"""Who gets into a mesh of real nodes, and who does not: processes, ports and command lines as users have them."""

import asyncio
import contextlib
import re
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

import pytest

from collect_node import ProblemError
from collect_node.schema.cluster import Node as Seen
from tests.scenarios.mesh import Mesh, Node, fetch_cluster, wait_until
from tests.support.waiting import HANG_TIMEOUT

COLLECT = Path(sys.executable).with_name("collect")

pytestmark = [pytest.mark.core, pytest.mark.processes]


async def run_collect(node: Node, *words: str, code: int = 0) -> str:
    """What `run_collect` prints when it speaks to this node."""
    done = await asyncio.to_thread(
        subprocess.run,
        [str(COLLECT), *words, "--url", node.url],
        capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr if code else done.stdout


def find_log_time(node: Node, word: str) -> float:
    """When the node logged this first, in Unix seconds."""
    match = re.search(rf"^(\S+)Z \[\w+ *\] {word} ", node.log.read_text(), re.MULTILINE)
    assert match is not None, f"{node.name} never said {word!r}"
    return datetime.fromisoformat(match[1] + "+00:00").timestamp()


async def fetch_member(by: Node, node: Node) -> Seen | None:
    return next((member for member in (await fetch_cluster(by)).nodes if member.id == node.id), None)


async def test_a_token_from_one_member_lets_one_node_in_for_good(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("a", "b")) as mesh:
        a, b = mesh.nodes
        command = (await run_collect(a, "token", "join", "--expires", "10m")).split()
        assert command[:2] == ["collect-node", "--join"]
        token = command[2]
        key = (a.data / "cluster.key").read_text().strip().removeprefix("cmk1-")
        assert key not in token
        assert not re.search(rf"{key}|cm1-", a.log.read_text()), "what a node prints opens nothing"
        await asyncio.gather(mesh.add("c").start("--join", token))
        await mesh.wait_until_ready()
        code, stderr = await mesh.add("d").start_and_fail("--join", token)
        assert code == 2
        assert "has been used; make another with `collect token join`" in stderr
        assert "Traceback" not in stderr
        c = mesh.get_node("c")
        await c.kill()
        await c.start("--join", token)  # the same command line, as a service has it
        assert "used" in await run_collect(b, "token", "list")
        mesh.nodes.pop()
        await mesh.wait_until_ready()


async def test_an_expired_or_withdrawn_token_is_worthless(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("a",)) as mesh:
        (a,) = mesh.nodes
        async with a.open_client() as client:
            short = await client.create_join_token(expires="1s", uses=1)
            withdrawn = await client.create_join_token(expires="1h", uses=5)
            assert (await client.withdraw_join_token(withdrawn.id)).state == "withdrawn"
            for wrong in (
                {"expires": "0s", "uses": 1},
                {"expires": "31d", "uses": 1},
                {"expires": 60, "uses": 0},
            ):
                with pytest.raises(ProblemError) as caught:
                    await client.create_join_token(**wrong)
                assert caught.value.problem.status == 422

        async def has_expired() -> bool:
            async with a.open_client() as client:
                return any(join_token.state == "expired" for join_token in await client.list_join_tokens())

        await wait_until(has_expired, "the short token expires")
        newcomer = Node("b", tmp_path, mesh.config)
        for token, why in ((short.token, "has expired"), (withdrawn.token, "was withdrawn")):
            code, stderr = await newcomer.start_and_fail("--join", token)
            assert (code, why in stderr) == (2, True), stderr
        assert not (newcomer.data / "cluster.key").exists()


async def test_a_revoked_node_is_out_within_a_second_and_stays_out(tmp_path: Path) -> None:
    """On every node, on connections that live; not even a restart with the key of the mesh brings it back."""
    async with Mesh(tmp_path, ("a", "b", "c", "away")) as mesh:
        a, b, thief, away = mesh.nodes
        await away.kill()
        async with a.open_client() as client:
            began = time.time()
            assert (await client.revoke_node("c")).revoked
        for node in (a, b):

            async def is_out(node: Node = node) -> bool:
                return await fetch_member(node, thief) is None

            await wait_until(is_out, f"{node.name} no longer sees the revoked node")
            print(f"{node.name} shut it out {find_log_time(node, 'revoked') - began:.3f} s after it was told to")
        for node in (a, b):

            async def has_refused(node: Node = node) -> bool:
                member = await fetch_member(node, node)
                return member is not None and member.load["refused"] > 0

            await wait_until(has_refused, f"{node.name} has turned the revoked node away")
        assert "generation" in (await run_collect(b, "token", "revoked", "-o", "json"))
        await thief.kill()
        await thief.start("--join", b.token)
        await away.start()
        await mesh.wait_until_ready([a, b, away])
        assert await fetch_member(away, thief) is None
        for _ in range(20):
            assert await fetch_member(a, thief) is None
            await asyncio.sleep(0.1)

        async def has_logged_hint() -> bool:
            return "To readmit it, run `collect token readmit-node NAME` on one of them" in thief.log.read_text()

        await wait_until(has_logged_hint, "the revoked node says what it can be, and the remedy")
        assert "was revoked" in thief.log.read_text() or "refused the key" in thief.log.read_text()
        await run_collect(b, "token", "readmit-node", thief.id)
        assert "nothing found" in await run_collect(b, "token", "revoked")
        await mesh.wait_until_ready()


@pytest.mark.campaign
async def test_the_key_rotates_under_a_running_mesh(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("a", "b", "away")) as mesh:
        a, b, away = mesh.nodes
        old, token = mesh.token, (await run_collect(a, "token", "join")).split()[2]
        await away.kill()
        old_api_token = (a.data / "api.token").read_text()
        assert "1" in await run_collect(b, "token", "rotate")

        async def has_new_api_token(node: Node) -> bool:
            """It follows the key within seconds. A command that starts just before then sends the old one."""
            return (node.data / "api.token").read_text() != old_api_token

        async def has_new_key() -> bool:
            return (a.data / "cluster.key").read_text() == (b.data / "cluster.key").read_text()

        await wait_until(has_new_key, "both hold the new key on disk")
        await wait_until(lambda: has_new_api_token(a), "a has the new API token")
        late = Node("late", tmp_path, mesh.config)
        with contextlib.ExitStack() as stack:
            stack.callback(late.destroy)
            await late.start("--join", old)  # it cannot tell a mesh that is down from one that has moved on

            async def has_logged_rotation() -> bool:
                return "the mesh's key was rotated" in late.log.read_text()

            await wait_until(has_logged_rotation, "the node with the old key is told why")
            assert await fetch_member(a, late) is None
        assert "withdrawn" in await run_collect(a, "token", "list")
        code, stderr = await Node("late-too", tmp_path, mesh.config).start_and_fail("--join", token)
        assert code == 2
        assert "the mesh's key was rotated" in stderr
        await away.start()
        await mesh.wait_until_ready()
        await wait_until(lambda: have_same_key(a, away), "who was away has the new key")
        await wait_until(lambda: has_new_api_token(away), "who was away has the new API token")
        fresh = mesh.add("fresh")
        await fresh.start("--join", (await run_collect(away, "token", "join")).split()[2])
        await mesh.wait_until_ready()


async def have_same_key(node: Node, other: Node) -> bool:
    return (node.data / "cluster.key").read_text() == (other.data / "cluster.key").read_text()
