"""Hosts with separate meshes name each other, and become one mesh by the command that they print."""

import asyncio
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.security.keys import generate_cluster_key
from tests.scenarios.mesh import COMMAND, Node, fetch_cluster, wait_until
from tests.scenarios.net import DROP, NetMesh
from tests.scenarios.rights import needs_networks

pytestmark = [pytest.mark.root, needs_networks]


class MdnsNode(Node):
    def build_command(self, *more: str) -> list[str]:
        return [word for word in super().build_command(*more) if word != "--no-mdns"]


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[NetMesh]:
    """Two hosts whose nodes are not started yet."""
    hosts = NetMesh(tmp_path, ["a", "b"], profile="lan")
    hosts.nodes = [MdnsNode(node.name, tmp_path, hosts.config, node.place) for node in hosts.nodes]
    with hosts.net:
        yield hosts
        hosts.destroy_nodes(failed=True)


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    path = tmp_path / "cluster.key"
    path.write_text(generate_cluster_key().to_text())
    return path


def run_collect(node: Node, *words: str) -> str:
    endpoint = ["--url", node.url, "--token-file", str(node.data.parent / "bearer")]
    return subprocess.check_output([str(COMMAND.with_name("collect")), *words, *endpoint], text=True)


async def wait_for_hints(node: Node, *ids: str) -> None:
    async def has_hints() -> bool:
        cluster = await fetch_cluster(node)
        return tuple(hint.id for hint in cluster.hints) == ids and not cluster.warnings

    await wait_until(has_hints, f"node {node.name} is healthy, with the hints {ids}", every=0.5)


async def test_two_meshes_name_each_other_and_an_unused_node_joins(mesh: NetMesh, tmp_path: Path) -> None:
    a, b = mesh.nodes
    key_file = tmp_path / "new.key"
    # With a new key, `a` founds a mesh, and does not wait for one.
    await asyncio.to_thread(subprocess.check_call, [str(COMMAND), "--new-key", str(key_file)])
    await b.start()
    await a.start("--key-file", str(key_file))
    await wait_for_hints(b, "meshes")
    await wait_for_hints(a, "meshes", "alone")
    outputs = [run_collect(a, *command.split()) for command in ("cluster", "doctor", "top --once")]
    for output in (a.log.read_text(), *outputs):
        for part in (b.place.host, "collect token join", "--seed"):
            assert part in output
    assert len((await fetch_cluster(a)).nodes) == 1

    b.send_signal(signal.SIGKILL, workers=True)  # its advert is not withdrawn
    await b.wait_for_exit()
    await b.start("--join", re.findall(r"cm1-\S+", run_collect(a, "token", "join"))[0])
    await mesh.wait_until_ready()
    for node in mesh.nodes:
        await wait_for_hints(node)


async def test_one_command_for_all_hosts_works_without_multicast(mesh: NetMesh, key_file: Path) -> None:
    for node in mesh.nodes:
        mesh.net.run_iptables(node.name, "-A", "INPUT", "-d", "224.0.0.0/4", *DROP)
    flags = ("--key-file", str(key_file), "--seed", mesh.nodes[0].place.host)
    await asyncio.gather(*(node.start(*flags) for node in mesh.nodes))
    await mesh.wait_until_ready()
    for node in mesh.nodes:
        await wait_for_hints(node)
