"""A node in whose root the test runs its commands, so that a task can continue a `collect copy`."""

import contextlib
import subprocess
from collections.abc import Iterator

import pytest

from tests.node.commands.copy.conftest import COMMAND
from tests.node.running import RunningNode, wait_until_ready


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    root = tmp_path_factory.mktemp("handover")
    with contextlib.closing(RunningNode(root, settings={"network.allow": "127.0.0.1/32"})) as node:
        node.run(wait_until_ready(node.app))
        yield node


@pytest.fixture(autouse=True)
def _enter_root(_home: None, shared_node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shared_node.root)
    monkeypatch.setenv("COLLECT_URL", shared_node.url)
    monkeypatch.setenv("COLLECT_TOKEN", (shared_node.app.config.node.data_dir / "api.token").read_text().strip())


def collect(*arguments: str, code: int = 0) -> str:
    done = subprocess.run([COMMAND[0], *arguments], capture_output=True, text=True, check=False, timeout=200)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
