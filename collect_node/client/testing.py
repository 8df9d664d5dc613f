"""A pytest plugin whose fixture starts a real node, for testing code that submits tasks.

Enable it with `pytest_plugins = ["collect_node.client.testing"]` in `conftest.py`. It is not registered as an entry
point, so pytest does not load it in projects that never ask for it.

PYTEST_DONT_REWRITE: without this word, pytest warns if `conftest.py` also imports the module.
"""

import contextlib
import dataclasses
import os
import re
import site
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from collect_node.client.blocking import Client
from collect_node.platform.installation import INTERNAL_ROOT

__all__ = ["TemporaryNode", "temporary_node"]

START_TIMEOUT = 120.0
"""Seconds that the node may take to start. A busy host needs many times as long as an idle one."""
STOP_TIMEOUT = 30.0
"""Seconds that the node may take to stop, before it is killed."""
POLL_INTERVAL = 0.05

_URL_LINE = re.compile(r"^http +(\S+)\n", re.MULTILINE)
_CONFIG = """
node = { name = "test", data_dir = "data" }
http = { bind = "127.0.0.1:0" }
mesh = { bind = "127.0.0.1:0", mdns = false }
sites = { bind = "127.0.0.1:0" }
gossip = { profile = "local" }
resources = { workers = 1 }
network = { allow = ["127.0.0.0/8", "::1/128"] }
"""


@dataclasses.dataclass(frozen=True)
class TemporaryNode:
    """The running node that the fixture `temporary_node` provides.

    Attributes:
        url: The URL of its HTTP API.
        token: The bearer token of an admin.
        folder: The folder below which tasks read and write files. It is the test's `tmp_path`.
        client: A blocking client of the node.

    """

    url: str
    token: str
    folder: Path
    client: Client


@pytest.fixture
def temporary_node(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[TemporaryNode]:
    """Start a new node for one test, and stop it afterwards.

    The node listens only on loopback, looks for no other nodes, and ignores your own configuration. Its tasks may
    connect to servers on loopback. If the test fails, pytest shows the node's log.

    During the test, `COLLECT_URL` and `COLLECT_TOKEN` name this node. So a `Client()` or an `AsyncClient()` finds it,
    provided that it is created during the test, and not when your module is imported.

    Args:
        tmp_path: The fixture of pytest. Paths in tasks are relative to this folder.
        tmp_path_factory: The fixture of pytest, which provides the node's home folder.
        monkeypatch: The fixture of pytest, which sets the two variables.

    Yields:
        The node, once it accepts tasks.

    """
    home = tmp_path_factory.mktemp("collect-node")
    log = home / "node.log"
    with _run_process(home, tmp_path, log) as process:
        url = _wait_for_url(process, log)
        token = (home / "data" / "api.token").read_text(encoding="ascii").strip()
        monkeypatch.setenv("COLLECT_URL", url)
        monkeypatch.setenv("COLLECT_TOKEN", token)
        yield TemporaryNode(url, token, tmp_path, Client(url, token))


@contextlib.contextmanager
def _run_process(home: Path, folder: Path, log: Path) -> Iterator["subprocess.Popen[bytes]"]:
    """Run `collect-node` in `folder`. At the end, stop it and hand its log to pytest's captured output."""
    if not Path(INTERNAL_ROOT, "node", "__main__.py").is_file():
        pytest.fail(
            "the fixture temporary_node needs the package collect-node, but only collect-node-client is installed; "
            "in a clone of collect-node, run `pip uninstall collect-node-client && pip install .`",
            pytrace=False,
        )

    config = home / "node.toml"
    config.write_text(_CONFIG, encoding="utf-8")
    with log.open("wb") as output:
        process = subprocess.Popen(  # noqa: S603 -- our own command
            [sys.executable, "-P", "-m", "collect_node.launcher", "node.__main__", "--config", str(config)],
            cwd=folder,
            env=_build_environment(home),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        sys.stderr.write(log.read_text(encoding="utf-8", errors="replace"))


def _build_environment(home: Path) -> dict[str, str]:
    """Return the environment without the variables through which the node could join or change the user's own mesh."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("COLLECT_", "XDG_"))}
    environment["HOME"] = str(home)
    environment["PYTHONUSERBASE"] = site.getuserbase()  # packages of `pip install --user` are in the real home
    return environment


def _wait_for_url(process: "subprocess.Popen[bytes]", log: Path) -> str:
    """Wait until the node prints the URL of its API, and return it. Fails the test if the node does not start."""
    deadline = time.monotonic() + START_TIMEOUT
    while process.poll() is None and time.monotonic() < deadline:
        if line := _URL_LINE.search(log.read_text(encoding="utf-8", errors="replace")):
            return line[1]
        time.sleep(POLL_INTERVAL)
    pytest.fail("the temporary node did not start; its log is in the captured output", pytrace=False)
