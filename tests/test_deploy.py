"""The files in examples/deploy: what they set exists, and the real tools accept them."""

import asyncio
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from node.config.config import load_config
from node.startup.systemd import START_MICROSECONDS, extend_watchdog, notify_systemd
from tests.scenarios.mesh import Mesh
from tests.support.deploy_examples import DEPLOY
from tests.support.waiting import HANG_TIMEOUT

UNIT = DEPLOY / "collect-node.service"


def _read_unit_env() -> dict[str, str]:
    return dict(re.findall(r"^Environment=(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))


def _read_image_env() -> dict[str, str]:
    return dict(re.findall(r"(COLLECT_\w+)=(\S+)", (DEPLOY / "Containerfile").read_text()))


def _read_compose_env() -> dict[str, str]:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    return {**_read_image_env(), **services["a"]["environment"]}


def _load_kubernetes_objects() -> dict[tuple[str, str], Any]:
    folder = DEPLOY / "kubernetes"
    names = yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]
    objects = [each for name in names for each in yaml.safe_load_all((folder / name).read_text())]
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def _read_pod_env() -> dict[str, str]:
    pod = _load_kubernetes_objects()["StatefulSet", "collect-node"]["spec"]["template"]["spec"]
    (node,) = pod["containers"]
    return {**_read_image_env(), **{each["name"]: each.get("value", "a") for each in node["env"]}}


@pytest.mark.parametrize("given", [_read_unit_env, _read_image_env, _read_compose_env, _read_pod_env])
def test_a_node_understands_its_environment(given: Any, tmp_path: Path) -> None:
    environ = given() | {"COLLECT_ROOTS__DEFAULT__PATH": str(tmp_path)}
    if "COLLECT_MESH__KEY_FILE" in environ:
        environ["COLLECT_MESH__KEY_FILE"] = str(tmp_path / "key")
        (tmp_path / "key").touch()
    config = load_config(None, environ, {}, cwd=tmp_path)
    assert str(config.node.data_dir) in ("/data", "/var/lib/collect-node")
    assert "default" in config.roots


def test_nodes_find_each_other_by_names_that_exist() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for service in services.values():
        assert service["networks"]["default"]["aliases"] == [_read_compose_env()["COLLECT_MESH__SEEDS"]]
    objects = _load_kubernetes_objects()
    assert ("Service", _read_pod_env()["COLLECT_MESH__SEEDS"]) in objects
    assert objects["StatefulSet", "collect-node"]["spec"]["serviceName"] == _read_pod_env()["COLLECT_MESH__SEEDS"]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_unit_and_rates_it_hardened(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/collect-node/bin/collect-node", sys.executable))
    command = ["systemd-analyze", "verify", "--man=no", str(unit)]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stderr == ""
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=20", str(unit)]
    assert subprocess.run(command, capture_output=True, check=False).returncode == 0


@pytest.mark.parametrize("abstract", [False, True])
async def test_the_service_manager_is_notified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool) -> None:
    address = f"@{tmp_path}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0", 1))
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", address)
        notify_systemd("READY=1")
        assert await asyncio.get_running_loop().sock_recv(manager, 100) == b"READY=1"
    notify_systemd("STOPPING=1")  # nobody listens: no error


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket of a service manager whose watchdog waits for one second."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{tmp_path}")
        manager.settimeout(HANG_TIMEOUT)
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{tmp_path}")
        monkeypatch.setenv("WATCHDOG_USEC", "1000000")
        yield manager


@pytest.mark.processes
@pytest.mark.core
async def test_a_node_keeps_feeding_the_watchdog(manager: socket.socket, tmp_path: Path) -> None:
    async with Mesh(tmp_path, ["a"]):
        with manager:  # closed before the node stops, as nobody reads it any more
            assert [manager.recv(100) for _ in range(4)] == [b"READY=1", *[b"WATCHDOG=1"] * 3]


def test_a_node_that_starts_again_gets_the_time_of_a_start(manager: socket.socket) -> None:
    assert f"TimeoutStartSec={START_MICROSECONDS // 60_000_000}min" in UNIT.read_text()
    with extend_watchdog():
        assert manager.recv(100) == f"WATCHDOG_USEC={START_MICROSECONDS}".encode()
    assert manager.recv(100) == b"WATCHDOG_USEC=1000000"
