"""`make sidecar-test`: nodes beside a real proxy, which takes their connections as the sidecar of a service mesh does.

Each node has a network namespace with an HAProxy. iptables leads TCP in both directions through it. The proxy reads the
API as HTTP, and wraps other connections in mutual TLS. The nodes know nothing of it.
"""

import asyncio
import random
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.scenarios.load import Load
from tests.scenarios.mesh import Node
from tests.scenarios.net import NetMesh
from tests.support.deploy_examples import DEPLOY

API, USER = 8704, 1337
CONFIG = f"""
global
    uid {USER}
    maxconn 500
    log stdout format raw daemon
defaults
    log global
    option logasap
    log-format "%f %fp"
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen api
    mode http
    bind :15006
    server node 0.0.0.0 source 127.0.0.6
listen inbound
    bind :15007 ssl crt both.pem ca-file cert.pem verify required
    server node 0.0.0.0 source 127.0.0.6
listen outbound
    bind :15001
    server peer 0.0.0.0 ssl crt both.pem ca-file cert.pem
"""
CERTIFICATE = (
    "openssl req -x509 -newkey ed25519 -nodes -subj /CN=mesh -keyout key.pem -out cert.pem"
    " && cat cert.pem key.pem > both.pem"
)


def build_iptables_rules(*, annotated: bool) -> list[str]:
    """`annotated`: leave out the ports that the manifest names."""
    pods = next(yaml.safe_load_all((DEPLOY / "kubernetes/nodes.yaml").read_text()))["spec"]["template"]
    ports = pods["metadata"]["annotations"]
    excluded = [
        f"{chain} -m multiport --dports {ports[f'traffic.sidecar.istio.io/exclude{way}Ports']} -j RETURN"
        for chain, way in (("PREROUTING -p tcp", "Inbound"), ("OUTPUT -p tcp", "Outbound"))
    ]
    return [
        *(excluded if annotated else ()),
        f"PREROUTING -p tcp --dport {API} -j REDIRECT --to-ports 15006",
        "PREROUTING -p tcp -j REDIRECT --to-ports 15007",
        f"OUTPUT -p tcp ! -o lo -m owner ! --uid-owner {USER} -j REDIRECT --to-ports 15001",
    ]


class Pods(NetMesh):
    def __init__(self, folder: Path, *, annotated: bool) -> None:
        super().__init__(folder, "abc", profile="lan")
        self._rules, self._proxies = build_iptables_rules(annotated=annotated), dict[str, subprocess.Popen[bytes]]()
        (folder / "proxy.cfg").write_text(CONFIG)
        subprocess.run(CERTIFICATE, shell=True, cwd=folder, check=True, capture_output=True)

    async def start_nodes(self) -> None:
        """The nodes start before their proxies, as they may in a pod."""
        self.net.__enter__()
        for node in self.nodes:
            self._redirect_traffic(node)
            await (node.start() if node is self.nodes[0] else self.start_node(node))
            self.restart_proxy(node)

    def _redirect_traffic(self, node: Node) -> None:
        for rule in self._rules:
            subprocess.run([*node.place.wrap, "iptables", "-w", "-t", "nat", "-A", *rule.split()], check=True)

    def restart_proxy(self, node: Node) -> None:
        self._kill_proxy(node)
        with (self.folder / "proxies.log").open("ab") as log:
            command = [*node.place.wrap, "haproxy", "-f", "proxy.cfg"]
            self._proxies[node.name] = subprocess.Popen(command, cwd=self.folder, stdout=log)

    def _kill_proxy(self, node: Node) -> None:
        if (proxy := self._proxies.pop(node.name, None)) is not None:
            proxy.kill()
            proxy.wait()

    def destroy_nodes(self, *, failed: bool) -> None:
        for node in self.nodes:
            self._kill_proxy(node)
        super().destroy_nodes(failed=failed)


@pytest.mark.parametrize("annotated", [True, False])
async def test_a_mesh_works_while_its_sidecars_are_killed(tmp_path: Path, annotated: bool) -> None:
    async with Pods(tmp_path, annotated=annotated) as mesh:
        async with Load(mesh, random.Random(1), seconds=15, every=32, strict=True) as load:
            for node in mesh.nodes:
                await asyncio.sleep(5)
                mesh.restart_proxy(node)
                await mesh.wait_until_ready()
            async with mesh.nodes[0].open_client() as client, asyncio.timeout(60):
                assert (await anext(client.stream_events())).kind
        await load.check()
    proxied = set((tmp_path / "proxies.log").read_text().splitlines())
    between = {f"{way} {port}" for way in ("inbound", "outbound") for port in (8701, 8702, 8703)}
    assert f"api {API}" in proxied
    assert proxied & between == (set() if annotated else between)
