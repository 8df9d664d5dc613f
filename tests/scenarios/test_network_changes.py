"""Nodes that listen on all interfaces of separate hosts follow their network and notice their clones."""

import asyncio
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.security.roster import ROSTER_FILE, Roster
from tests.scenarios.mesh import BANNER, Node, fetch_task, submit_task, wait_until
from tests.scenarios.net import DROP, NetMesh
from tests.scenarios.rights import needs_networks
from tests.scenarios.yearly_task import YEARLY_TASK
from tests.support import waiting

pytestmark = [pytest.mark.processes, pytest.mark.root, needs_networks]

ADD_NAT_INTERFACE = (
    "ip link add nat0 type veth peer name nat1; ip link set nat0 up; ip link set nat1 up; "
    "ip address add 10.0.2.15/24 dev nat0; ip route add default via 10.0.2.2"
)


class WildcardNode(Node):
    """Listens on all interfaces, and uses mDNS unless it is started with `--no-mdns`."""

    def build_command(self, *more: str) -> list[str]:
        command = super().build_command(*more, "--mesh", "0.0.0.0:8701", "--http", "0.0.0.0:8704")
        command.remove("--no-mdns")
        return command


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[NetMesh]:
    """Two nodes that have not started, and a spare host. Their multicast does not reach the nodes of other tests."""
    mesh = NetMesh(tmp_path, "ab", profile="lan", outsiders="c")
    mesh.nodes = [WildcardNode(node.name, tmp_path, mesh.config, node.place) for node in mesh.nodes]
    with mesh.net:
        hub = mesh.net.build_nsenter("hub")
        subprocess.run([*hub, "bridge", "link", "set", "dev", "host", "mcast_flood", "off"], check=True)
        yield mesh
        mesh.destroy_nodes(failed=True)  # pytest shows the logs only after a failure


async def run_on_host(node: Node, script: str) -> None:
    await asyncio.to_thread(subprocess.run, [*node.place.wrap, "sh", "-ec", script], check=True)


def copy_node(mesh: NetMesh, original: Node) -> Node:
    clone = WildcardNode("c", mesh.folder, mesh.config, mesh.make_setup("c"))
    mesh.nodes.append(clone)
    original.send_signal(signal.SIGSTOP)
    shutil.copytree(original.data, clone.data, ignore=shutil.ignore_patterns("*.sock"))
    original.send_signal(signal.SIGCONT)
    return clone


async def wait_for_shared_network(mesh: NetMesh) -> None:
    """Wait until each node has started at its address on the bridge, and sees the other."""

    async def have_all_moved() -> bool:
        for node in mesh.nodes:
            *_, banner = BANNER.finditer(node.log.read_text())
            if banner["mesh"] != f"{mesh.net.get_address(node.name)}:8701":
                return False
            node.url = banner["url"]
        return True

    await wait_until(have_all_moved, "the nodes advertise their addresses on the shared network")
    await mesh.wait_until_ready()


async def test_a_node_follows_a_late_network_and_a_new_address(mesh: NetMesh) -> None:
    a, b = mesh.nodes
    await run_on_host(b, "ip address flush dev eth0")
    await a.start()
    await b.start("--key-file", str(a.data / "cluster.key"))
    for _ in range(2):
        mesh.net.change_address("b")
        await wait_for_shared_network(mesh)
        task = await wait_until(lambda: submit_task(b, YEARLY_TASK, durability=2), "both nodes store a task")
        assert (await fetch_task(a, task.id)).id == task.id
    assert len(BANNER.findall(a.log.read_text())) == 1
    b.send_signal(signal.SIGTERM)
    assert await b.wait_for_exit() == 0


async def test_nodes_meet_on_a_second_interface_that_comes_late(mesh: NetMesh) -> None:
    a, b = mesh.nodes
    for node in mesh.nodes:
        await run_on_host(node, f"ip address flush dev eth0; {ADD_NAT_INTERFACE}")
    await a.start()
    await b.start("--key-file", str(a.data / "cluster.key"))
    for node in mesh.nodes:
        mesh.net.change_address(node.name)
    await wait_for_shared_network(mesh)


async def test_a_token_is_enough_if_the_default_routes_lead_elsewhere(mesh: NetMesh) -> None:
    a, b = mesh.nodes
    for node in mesh.nodes:
        await run_on_host(node, ADD_NAT_INTERFACE)
    await a.start("--no-mdns")
    a.url = f"http://{a.place.host}:8704"
    async with a.open_client() as client:
        issued = await client.create_join_token(expires="1h", uses=1)
    await b.start("--no-mdns", "--join", issued.token)
    await wait_for_shared_network(mesh)


@pytest.mark.core
async def test_a_copy_of_a_data_directory_starts_only_after_its_original_has_died(mesh: NetMesh) -> None:
    a, b = mesh.nodes
    await a.start()
    await b.start("--join", a.token)
    await mesh.wait_until_ready()
    await waiting.wait_until(lambda: len(Roster.load(b.data / ROSTER_FILE).list_entries()) == 2)
    clone = copy_node(mesh, b)
    refusal = f"of the node b, which is running at {b.place.host}:8701"

    code, stderr = await clone.start_and_fail()
    assert code == 2
    assert refusal in stderr

    await run_on_host(clone, "ip address flush dev eth0")
    await clone.start()
    mesh.net.change_address("c")
    assert await clone.wait_for_exit() == 2
    assert refusal in clone.log.read_text()
    assert "node=c " not in a.log.read_text()
    await mesh.wait_until_ready([a, b])

    await b.kill()
    await clone.start()
    assert clone.id == b.id
    await mesh.wait_until_ready([a, clone])


async def wait_for_clone_to_stop(clone: Node) -> None:
    async def has_printed_remedy() -> bool:
        return "an empty --data-dir" in clone.log.read_text()

    await wait_until(has_printed_remedy, "the clone says what to do", 180)
    assert await clone.wait_for_exit() == 1
    assert "leaving the mesh" not in clone.log.read_text()


@pytest.mark.parametrize("meets_original", [pytest.param(True, marks=pytest.mark.core), False])
async def test_the_original_takes_its_place_back_from_a_clone(mesh: NetMesh, meets_original: bool) -> None:
    a, b = mesh.nodes
    await a.start("--no-mdns")
    await b.start("--no-mdns", "--join", a.token)
    await mesh.wait_until_ready()
    await waiting.wait_until(lambda: len(Roster.load(b.data / ROSTER_FILE).list_entries()) == 2)
    clone = copy_node(mesh, b)
    mesh.net.cut("b", "ac")
    await clone.start("--no-mdns")
    await waiting.wait_until(lambda: "node=c " in a.log.read_text())

    if meets_original:
        mesh.net.heal()
    else:
        for name in "ab":
            mesh.net.run_iptables(name, "-D", "INPUT", "1")
    await wait_for_clone_to_stop(clone)
    await waiting.wait_until(lambda: len(BANNER.findall(b.log.read_text())) > 1)
    await mesh.wait_until_ready([a, b])
    task = await wait_until(lambda: submit_task(a, YEARLY_TASK, durability=2), "both nodes store a task")
    assert (await fetch_task(b, task.id)).id == task.id
    assert "state=left" not in a.log.read_text()


@pytest.mark.parametrize("original_moves", [False, True])
async def test_the_clone_of_a_lone_node_stops_when_they_meet(mesh: NetMesh, original_moves: bool) -> None:
    """An original that moves has the later boot, and only its advert tells where it is."""
    a = mesh.nodes[0]
    flags = () if original_moves else ("--no-mdns",)
    await a.start(*flags)
    await waiting.wait_until(lambda: any(entry.join for entry in Roster.load(a.data / ROSTER_FILE).list_entries()))
    clone = copy_node(mesh, a)
    for name in "ac":
        mesh.net.run_iptables(name, "-A", "INPUT", "-p", "tcp", "--dport", "8701:8703", *DROP)
    await clone.start(*flags)
    if original_moves:
        mesh.net.change_address("a")
        await waiting.wait_until(lambda: len(BANNER.findall(a.log.read_text())) > 1)
    mesh.net.heal()
    await wait_for_clone_to_stop(clone)

    code, stderr = await clone.start_and_fail()
    assert code == 2
    assert f"of the node a, which is running at {mesh.net.get_address('a')}:8701" in stderr
    assert len(BANNER.findall(a.log.read_text())) == 1 + original_moves
