"""Probe what tests may do on this host. Root in a container often cannot mount or create networks."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

MOUNTS = ("unshare", "--mount", "mount", "-t", "tmpfs", "none", "/tmp")
_NETWORK = (
    "mount -t tmpfs none /tmp; ip link add one type veth peer name two; ip link add hub type bridge; "
    "ip tuntap add dev three mode tun; nsenter --version; "
    "iptables -w -A INPUT -s 10.0.0.1 -p tcp -j REJECT --reject-with tcp-reset"
)
NETWORKS = ("unshare", "--mount", "--net", "sh", "-ec", _NETWORK)


def _can_run(command: tuple[str, ...]) -> bool:
    """In namespaces of its own, of which nothing stays."""
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except OSError:
        return False


needs_mounts = pytest.mark.skipif(not _can_run(MOUNTS), reason="needs root that may mount (with unshare and mount)")
needs_networks = pytest.mark.skipif(
    not _can_run(NETWORKS),
    reason="needs root that may make network namespaces (with ip, iptables, nsenter and unshare)",
)


@contextlib.contextmanager
def mount_tmpfs(folder: Path, size: str) -> Iterator[Path]:
    """A small disk. `size`: such as 64m."""
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=True)
