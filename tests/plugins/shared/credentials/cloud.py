"""Runs the `imitation` of AWS in a new network namespace, from which no real metadata service can be reached."""

import asyncio
import contextlib
import ctypes
import functools
import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

ResultT = TypeVar("ResultT")

ROOT = Path(__file__).parents[4]
ACCOUNT = "123456789012"
EXTERNAL_ID = "agreed-with-the-owner"
SERVERS = {
    "aws": "http://127.0.0.1",
    "catalog": "http://127.0.0.2",
    "attacker": "http://127.0.0.3",
    "control": "http://127.0.0.4",
    "metadata": "http://169.254.169.254",
    "container": "http://169.254.170.2",
}
CLONE_NEWNET = 0x40000000
_ADDRESSES = "ip link set lo up; ip address add 169.254.169.254/32 dev lo; ip address add 169.254.170.2/32 dev lo"


def build_arn(role: str) -> str:
    return f"arn:aws:iam::{ACCOUNT}:role/{role}"


class Cloud:
    """One thread is in the namespace. So are the sockets that it opens, and the processes that it starts."""

    def __init__(self, folder: Path, thread: ThreadPoolExecutor) -> None:
        self.folder = folder
        self._thread = thread
        self._seen = 0

    def call(self, function: Callable[..., ResultT], *arguments: Any, **named: Any) -> ResultT:
        return self._thread.submit(function, *arguments, **named).result()

    def run(self, coroutine: Coroutine[Any, Any, ResultT]) -> ResultT:
        return self.call(lambda: asyncio.run(coroutine))

    def enter(self, stack: contextlib.ExitStack, server: contextlib.AbstractContextManager[Any]) -> None:
        self.call(stack.enter_context, server)

    def build_environment(self, home: Path, **variables: str) -> dict[str, str]:
        """Unlike that of all other tests, it lets botocore ask the metadata service."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "COLLECT_", "XDG_"))}
        kept = {name: value for name, value in kept.items() if not name.lower().endswith("_proxy")}
        own = {"HOME": str(home), "AWS_ENDPOINT_URL": SERVERS["aws"], "AWS_METADATA_SERVICE_TIMEOUT": "20"}
        return kept | own | variables

    def take_requests(self, *servers: str) -> list[dict[str, Any]]:
        """Return the requests to these servers, or to all, since the last call."""
        lines = (self.folder / "requests.jsonl").read_text().split("\n")[self._seen : -1]
        self._seen += len(lines)
        return [entry for entry in map(json.loads, lines) if entry["server"] in (servers or SERVERS)]

    def take_roles(self, prefix: str = "") -> set[str]:
        """Return the roles that have used the bucket since the last call. With `prefix`, a listing does not count."""
        return {entry["role"] for entry in self.take_requests("aws") if entry["path"].startswith(f"/lake{prefix}")}

    def download(self, prefix: str) -> Path:
        self.call(_ask_control, prefix)
        return self.folder / "bucket" / prefix

    def list_secrets(self) -> list[str]:
        return self.call(_ask_control, "nothing")


def _ask_control(prefix: str) -> list[str]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{SERVERS['control']}/?prefix={prefix}", timeout=60) as response:
        return list(json.load(response))


def _enter_new_namespace() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    subprocess.run(["sh", "-ec", _ADDRESSES], check=True)


@contextlib.contextmanager
def run_cloud(folder: Path) -> Iterator[Cloud]:
    from tests.support.servers import run_server

    with ThreadPoolExecutor(1, initializer=_enter_new_namespace) as thread, contextlib.ExitStack() as stack:
        cloud = Cloud(folder, thread)
        command = [sys.executable, "-m", "tests.plugins.shared.credentials.imitation"]
        probe = functools.partial(_ask_control, "nothing")
        cloud.enter(stack, run_server(command, folder, probe, os.environ | {"PYTHONPATH": str(ROOT)}))
        yield cloud
