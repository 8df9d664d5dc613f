"""A network of namespaces: one a node, joined by a bridge in a namespace of its own, cut by iptables.

    host --- hub (bridge) --- a, b, c …

Between nodes of different regions packets go through the process of `wan` instead, if there is to be a delay.
The host has a route to the bridge, so a test reaches each node, at once; cuts are by the nodes' addresses and
never stand between a node and the test. Everything of a network hangs on its namespaces and goes with them; names
and the subnet are random, so several networks can be up at a time.
"""

import asyncio
import itertools
import random
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

from tests.scenarios import wan
from tests.scenarios.mesh import Mesh, Node, NodeSetup

DROP = ("-j", "DROP")
"""packets vanish, as with a broken cable"""
REJECT = ("-p", "tcp", "-j", "REJECT", "--reject-with", "tcp-reset")
"""connections are refused at once, as by a firewall"""
BEARER = "chaos-of-this-test"


def _run_command(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")


class WanConfig(NamedTuple):
    """The way between regions. `regions`: of each node; `delay`: seconds, one way; `loss`: share of packets."""

    regions: Mapping[str, str]
    delay: float
    loss: float = 0.0
    seed: int = 1


class NamespaceNetwork:
    """The namespaces of nodes with these names; a context manager. `far`: what lies between regions, if anything."""

    def __init__(self, names: Sequence[str], far: WanConfig | None = None) -> None:
        chance = random.SystemRandom()
        self._id = f"cn{chance.randrange(1 << 24):06x}"
        self._subnet = f"10.{chance.randrange(128, 255)}.{chance.randrange(256)}"
        self._hosts = {name: f"{self._subnet}.{number}" for number, name in enumerate(names, 10)}
        self._moved = 0
        self._far = far
        self._wan: wan.Wan | None = None

    def get_address(self, name: str) -> str:
        return self._hosts[name]

    def __enter__(self) -> Self:
        try:
            self._create_namespaces()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Delete the namespaces, and with them both ends of each cable. What is absent is no error."""
        if self._wan is not None:
            self._wan.close()
        for name in ("hub", *self._hosts):
            subprocess.run(["ip", "netns", "delete", self._get_namespace(name)], capture_output=True, check=False)

    def _get_namespace(self, name: str) -> str:
        return f"{self._id}-{name}"

    def _create_namespaces(self) -> None:
        hub = self._get_namespace("hub")
        _run_command("ip", "netns", "add", hub)
        _run_command("ip", "-n", hub, "link", "add", "bridge", "type", "bridge")
        _run_command("ip", "-n", hub, "link", "set", "bridge", "up")
        self._connect_host(hub)
        for name, host in self._hosts.items():
            self._connect_node(name, host)
        if self._far is not None:
            self._route_through_wan(self._far)

    def _connect_host(self, hub: str) -> None:
        """By routes alone. If an interface of the host gains or loses an address, Chromium aborts its requests."""
        own = f"{self._subnet}.1"
        _run_command("ip", "link", "add", self._id, "type", "veth", "peer", "name", "host", "netns", hub)
        self._plug_into_bridge("host")
        if Path("/proc/net/if_inet6").exists():
            _run_command("ip", "link", "set", self._id, "addrgenmode", "none")
        _run_command("ip", "link", "set", self._id, "up")
        _run_command("ip", "route", "add", "local", own, "dev", self._id)
        _run_command("ip", "route", "add", f"{self._subnet}.0/24", "dev", self._id, "src", own)

    def _route_through_wan(self, far: WanConfig) -> None:
        """Lead the way from each region to each other through the process of `wan`."""
        for name, host in self._hosts.items():
            space = ("ip", "-n", self._get_namespace(name))
            _run_command(*space, "tuntap", "add", "dev", wan.DEVICE, "mode", "tun")
            _run_command(*space, "link", "set", wan.DEVICE, "up")
            for other, there in self._hosts.items():
                if far.regions[other] != far.regions[name]:
                    _run_command(*space, "route", "add", there, "dev", wan.DEVICE, "src", host)
        spaces = {host: self._get_namespace(name) for name, host in self._hosts.items()}
        self._wan = wan.Wan(spaces, delay=far.delay, loss=far.loss, seed=far.seed)

    @property
    def wan(self) -> wan.Wan:
        """The way between regions."""
        assert self._wan is not None, "the regions of this network have nothing between them"
        return self._wan

    def _connect_node(self, name: str, host: str) -> None:
        space, hub = self._get_namespace(name), self._get_namespace("hub")
        _run_command("ip", "netns", "add", space)
        _run_command("ip", "-n", space, "link", "add", "eth0", "type", "veth", "peer", "name", name, "netns", hub)
        self._plug_into_bridge(name)
        _run_command("ip", "-n", space, "address", "add", f"{host}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            _run_command("ip", "-n", space, "link", "set", link, "up")

    def _plug_into_bridge(self, link: str) -> None:
        _run_command("ip", "-n", self._get_namespace("hub"), "link", "set", "dev", link, "master", "bridge", "up")

    def change_address(self, name: str) -> None:
        """Give the node another address, as a container gets at each start; the old one is nobody's."""
        assert self._far is None, "the routes between regions are by the first addresses"
        self._moved += 1
        host = f"{self._subnet}.{100 + self._moved}"
        where = ("ip", "-n", self._get_namespace(name), "address")
        _run_command(*where, "flush", "dev", "eth0")
        _run_command(*where, "add", f"{host}/24", "dev", "eth0")
        self._hosts[name] = host

    def build_nsenter(self, name: str) -> Sequence[str]:
        """What starts a command in the namespace of this node."""
        return ("nsenter", f"--net=/run/netns/{self._get_namespace(name)}")

    def make_setup_factory(self, bearer_file: Path, profile: str) -> Callable[[str], NodeSetup]:
        """Where a mesh puts its nodes, with this timing of gossip."""

        def place(name: str) -> NodeSetup:
            flags = ("--profile", profile, "--http-token-file", str(bearer_file))
            return NodeSetup(self.build_nsenter(name), self.get_address(name), BEARER, flags)

        return place

    # ---- cuts

    def run_iptables(self, name: str, *arguments: str) -> None:
        _run_command("ip", "netns", "exec", self._get_namespace(name), "iptables", "-w", *arguments)

    def block_incoming(self, name: str, others: Sequence[str], how: Sequence[str] = DROP) -> None:
        """The node hears no more of these others; they still hear it."""
        for other in others:
            self.run_iptables(name, "-A", "INPUT", "-s", self.get_address(other), *how)

    @property
    def hub(self) -> str:
        """The address of the host, where a test can serve something to the nodes."""
        return f"{self._subnet}.1"

    def block_host_port(self, name: str, port: int) -> None:
        """The node gets no answer from this port of the host."""
        self.run_iptables(name, "-A", "INPUT", "-s", self.hub, "-p", "tcp", "--sport", str(port), *DROP)

    def cut(self, side: Sequence[str], other: Sequence[str], how: Sequence[str] = DROP) -> None:
        """None of `side` and none of `other` hear each other."""
        for a, b in itertools.product(side, other):
            self.block_incoming(a, [b], how)
            self.block_incoming(b, [a], how)

    def heal(self) -> None:
        for name in self._hosts:
            self.run_iptables(name, "-F", "INPUT")


class NetMesh(Mesh):
    """A mesh with a namespace for each node. Each node is given the key of the mesh and all others as seeds.

    `outsiders`: get a namespace too, but no node.
    """

    def __init__(
        self,
        folder: Path,
        names: Sequence[str],
        far: WanConfig | None = None,
        profile: str = "local",
        *,
        outsiders: Sequence[str] = (),
    ) -> None:
        self.net = NamespaceNetwork([*names, *outsiders], far)
        bearer = folder / "bearer"
        bearer.write_text(BEARER)
        bearer.chmod(0o600)
        self.make_setup = self.net.make_setup_factory(bearer, profile)
        super().__init__(folder, names, place=self.make_setup)
        with self.config.open("a") as config:
            config.write("[http]\ninsecure = true\n")

    async def start_nodes(self) -> None:
        self.net.__enter__()
        first, *rest = self.nodes
        await first.start()
        await asyncio.gather(*(self.start_node(node) for node in rest))

    async def start_node(self, node: Node) -> None:
        """Start a node, or start it again."""
        seeds = [flag for other in self.nodes if other is not node for flag in ("--seed", other.place.host)]
        await node.start("--key-file", str(self.nodes[0].data / "cluster.key"), *seeds)

    def move_nodes(self, *nodes: Node) -> None:
        """Stopped nodes will start at addresses that they never had."""
        for node in nodes:
            self.net.change_address(node.name)
            node.use_setup(self.make_setup(node.name))

    def destroy_nodes(self, *, failed: bool) -> None:
        try:
            super().destroy_nodes(failed=failed)
        finally:
            self.net.close()
