"""Faults that need a process of their own: `python -m tests.node.mesh.transport.faults NAME`.

`silence_name_server` and `lose_host` change the network, so they must run in namespaces of their own.
"""

import asyncio
import contextlib
import socket
import subprocess
import sys
import tempfile
import time

import psutil

from node.base.address import split_address
from tests.node.mesh.transport.kit import PlaneNode, make_roster, new_keys
from tests.support.waiting import wait_until

STALL_SECONDS = 12.0
"""With ZMTP heartbeats every 5 s, libzmq aborts the process at the second one."""


def run(command):
    subprocess.run(command.split(), check=True)


def list_connections(port):
    """Return the local ports of the connections to a port."""
    connections = psutil.Process().net_connections()
    return {one.laddr.port for one in connections if one.status == "ESTABLISHED" and one.raddr.port == port}


async def silence_name_server(here, there, absent):
    """The system's resolver waits 30 s for each of five attempts, so a plane that asks it delivers nothing in time."""
    with tempfile.NamedTemporaryFile("w") as settings, socket.socket(type=socket.SOCK_DGRAM) as server:
        settings.write("nameserver 127.0.0.1\n" * 3 + "options timeout:30 attempts:5\n")
        settings.flush()
        run(f"mount --bind {settings.name} /etc/resolv.conf")
        server.bind(("127.0.0.1", 53))
        server.setblocking(False)

        here.plane.send(absent.keys.id, "absent.mesh.test:8701", b"x")
        await asyncio.get_running_loop().sock_recv(server, 512)
        assert here.send(there, b"healthy")
        await wait_until(lambda: there.inbox)


async def lose_host(here, there, _):
    """Packets vanish while the connection is idle. Both ends must give it up, and a new one must take its place."""
    port = split_address(there.plane.bound_address)[1]
    assert here.send(there, b"before")
    await wait_until(lambda: there.inbox)
    [old] = list_connections(port)

    run("iptables -A INPUT -p tcp -j DROP")
    await wait_until(lambda: not list_connections(port) and not list_connections(old))
    run("iptables -F INPUT")
    assert here.send(there, b"after")
    await wait_until(lambda: len(there.inbox) == 2)


async def stall_receiver(here, there, other):
    """The loop stalls while a peer fills the receive queue. The peer then goes away."""
    assert here.send(there, b"first")
    await wait_until(lambda: there.inbox)
    for _ in range(100):
        here.send(there, bytes(200))
        time.sleep(0.005)  # noqa: ASYNC251 -- this is the stall
    here.plane.close()
    time.sleep(STALL_SECONDS)  # noqa: ASYNC251

    assert other.send(there, b"last")
    await wait_until(lambda: (other.keys.id, b"last") in there.inbox)


async def main(name):
    keys = [new_keys() for _ in range(3)]
    with contextlib.ExitStack() as stack:
        await globals()[name](*(PlaneNode(stack, own, make_roster(*keys)) for own in keys))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
