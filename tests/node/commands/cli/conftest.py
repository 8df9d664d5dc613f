"""The command line speaks to one real node."""

import uuid
from pathlib import Path

import pytest

from collect_node import Client
from tests.node.running import RunningNode, node

__all__ = ["node"]


PAUSES = (
    "collect_node.client.runs.POLL_INTERVAL",
    "node.commands.cli.cluster.drain.POLL_INTERVAL",
    "collect_node.client.connection.RETRY_DELAY",
    "node.services.verify.verifier.RECHECK_DELAY",
)


@pytest.fixture(autouse=True)
def _surroundings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test runs in a folder of its own, which is the user's home as well."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for pause in PAUSES:
        monkeypatch.setattr(pause, 0.02)


@pytest.fixture
def mesh(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> RunningNode:
    """The node. The command line finds its URL in the environment."""
    monkeypatch.setenv("COLLECT_URL", node.url)
    return node


@pytest.fixture(params=["mesh-token", "tenant-token"])
def task_folder(request: pytest.FixtureRequest, mesh: RunningNode, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of the tasks' relative paths. The test runs with the token of the mesh, and with that of a tenant."""
    if request.param == "mesh-token":
        return mesh.root

    tenant = f"t{uuid.uuid4().hex[:8]}"
    with Client([mesh.url]) as client:
        client.create_tenant(tenant, {})
        monkeypatch.setenv("COLLECT_TOKEN", client.create_access_token(tenant, role="operator", tenant=tenant).token)
    folder = mesh.root / "tenants" / tenant
    folder.mkdir(parents=True, exist_ok=True)
    return folder
