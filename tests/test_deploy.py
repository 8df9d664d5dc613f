"""The files in examples/deploy: what they set exists, and the real tools accept them."""

import asyncio
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from node.__main__ import tell_manager
from node.config.config import load

DEPLOY = Path(__file__).parents[1] / "examples" / "deploy"
UNIT = DEPLOY / "collect-node.service"


def _of_unit() -> dict[str, str]:
    return dict(re.findall(r"^Environment=(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))


def _of_image() -> dict[str, str]:
    return dict(re.findall(r"(COLLECT_\w+)=(\S+)", (DEPLOY / "Containerfile").read_text()))


def _of_compose() -> dict[str, str]:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    return {**_of_image(), **services["a"]["environment"]}


def _objects() -> dict[tuple[str, str], Any]:
    folder = DEPLOY / "kubernetes"
    names = yaml.safe_load((folder / "kustomization.yaml").read_text())["resources"]
    found = [each for name in names for each in yaml.safe_load_all((folder / name).read_text())]
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


def _of_pod() -> dict[str, str]:
    pod = _objects()["StatefulSet", "collect-node"]["spec"]["template"]["spec"]
    (node,) = pod["containers"]
    return {**_of_image(), **{each["name"]: each.get("value", "a") for each in node["env"]}}


@pytest.mark.parametrize("given", [_of_unit, _of_image, _of_compose, _of_pod])
def test_a_node_understands_its_environment(given: Any, tmp_path: Path) -> None:
    environ = given() | {"COLLECT_ROOTS__DEFAULT__PATH": str(tmp_path)}
    if "COLLECT_MESH__KEY_FILE" in environ:
        environ["COLLECT_MESH__KEY_FILE"] = str(tmp_path / "key")
        (tmp_path / "key").touch()
    config = load(None, environ, {}, cwd=tmp_path)
    assert str(config.node.data_dir) in ("/data", "/var/lib/collect-node")
    assert "default" in config.roots


def test_nodes_find_each_other_by_names_that_exist() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for service in services.values():
        assert service["networks"]["default"]["aliases"] == [_of_compose()["COLLECT_MESH__SEEDS"]]
    objects = _objects()
    assert ("Service", _of_pod()["COLLECT_MESH__SEEDS"]) in objects
    assert objects["StatefulSet", "collect-node"]["spec"]["serviceName"] == _of_pod()["COLLECT_MESH__SEEDS"]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_unit_and_finds_it_closed(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/collect-node/bin/collect-node", sys.executable))
    command = ["systemd-analyze", "verify", "--man=no", str(unit)]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stderr == ""
    command = ["systemd-analyze", "security", "--offline=true", "--threshold=20", str(unit)]
    assert subprocess.run(command, capture_output=True, check=False).returncode == 0


@pytest.mark.parametrize("abstract", [False, True])
async def test_the_manager_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool) -> None:
    address = f"@{tmp_path}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0", 1))
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", address)
        tell_manager("READY=1")
        assert await asyncio.get_running_loop().sock_recv(manager, 100) == b"READY=1"
    tell_manager("STOPPING=1")  # nobody listens: no error
