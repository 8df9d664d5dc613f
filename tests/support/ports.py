"""Reserve free loopback ports below the ephemeral range, so that a restarted server gets its port back.

Ports are given out in groups. The first port of a group stays bound until this process ends, so that no other test
takes the rest of the group before it is used.
"""

import contextlib
import random
import socket

GROUP_SIZE = 8
FIRST, END = 20_000, 32_000
NO_METADATA_SERVICE = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:9",
    "AWS_METADATA_ENDPOINT": "http://127.0.0.1:9",  # for obstore, which has no switch
}
"""In the environment of every test, so that no library asks the metadata service of the host for its identity."""

_guards: list[socket.socket] = []


def reserve_ports(count: int) -> int:
    """Return the first of `count` consecutive free ports. `count` must be less than `GROUP_SIZE`."""
    assert count < GROUP_SIZE
    while True:
        first = random.SystemRandom().randrange(FIRST, END, GROUP_SIZE)
        guard = _try_bind(first)
        if guard is None:
            continue
        _guards.append(guard)
        if all(map(_is_free, range(first + 1, first + 1 + count))):
            return first + 1


def _is_free(port: int) -> bool:
    tried = _try_bind(port)
    if tried is not None:
        tried.close()
    return tried is not None


def _try_bind(port: int) -> socket.socket | None:
    """Return a socket bound to the port, or None if the port is in use."""
    sock = socket.socket()
    with contextlib.suppress(OSError):
        sock.bind(("127.0.0.1", port))
        return sock
    sock.close()
    return None
