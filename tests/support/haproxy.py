"""Runs HAProxy with the configuration that users get."""

import contextlib
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from yarl import URL

HAPROXY = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy") or ""
EXAMPLE = Path(__file__).parents[2] / "examples/deploy/haproxy.cfg"

needs_haproxy = pytest.mark.skipif(not HAPROXY, reason="needs HAProxy")


@contextlib.contextmanager
def run_haproxy(urls: Sequence[str], config: Path = EXAMPLE) -> Iterator[str]:
    """Start HAProxy in front of three servers, and yield its URL."""
    nodes = {f"NODE_{name}": URL(url).authority for name, url in zip("ABC", urls, strict=True)}

    # HAProxy refuses a socket with a high descriptor, which it would get after many other tests.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        proxy = subprocess.Popen([HAPROXY, "-f", config], stdin=listener.fileno(), env={"API_BIND": "fd@0", **nodes})
    with proxy:
        try:
            yield url
        finally:
            proxy.kill()
