"""A node may advertise a name. The plane follows its address, and never waits for the name server."""

import contextlib
import socket
import threading
import uuid

import pytest

from node.base.address import split_address
from node.mesh.transport import names
from tests.node.mesh.transport.kit import PlaneNode, make_roster, new_keys
from tests.support.waiting import wait_until


class NameServer:
    """Stands in for the system's resolver. It knows one name, and answers only while `awake` is set."""

    def __init__(self):
        self.name = f"{uuid.uuid4().hex}.test"
        self.addresses = ["127.0.0.1"]
        self.lookups = 0
        self.awake = threading.Event()
        self.awake.set()

    def getaddrinfo(self, host, *_):
        assert host == self.name
        self.awake.wait()
        self.lookups += 1
        if not self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in self.addresses]


@pytest.fixture
def dns(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(names, "REFRESH_INTERVAL", 0.01)
    monkeypatch.setattr(names, "RETRY_INTERVAL", 0.01)
    yield server
    server.awake.set()


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
async def pair(stack):
    keys = [new_keys(), new_keys()]
    return [PlaneNode(stack, own, make_roster(*keys)) for own in keys]


def send_by_name(here, there, dns, payload):
    return here.plane.send(there.keys.id, f"{dns.name}:{split_address(there.plane.bound_address)[1]}", payload)


async def send_until(condition, here, there, dns):
    await wait_until(lambda: send_by_name(here, there, dns, b"again") and condition())


async def test_messages_wait_for_the_first_lookup_in_their_order(pair, dns):
    here, there = pair
    dns.awake.clear()
    assert [send_by_name(here, there, dns, bytes([number])) for number in range(11)] == [True] * 10 + [False]
    dns.awake.set()
    await wait_until(lambda: len(there.inbox) == 10)
    assert [payload[0] for _, payload in there.inbox] == list(range(10))


@pytest.mark.parametrize("fault", ["silent", "unknown"])
async def test_the_last_address_is_dialled_while_the_name_does_not_resolve(pair, dns, fault):
    here, there = pair
    await send_until(lambda: there.inbox, here, there, dns)
    if fault == "silent":
        dns.awake.clear()
    else:
        dns.addresses = []
        lookups = dns.lookups
        await send_until(lambda: dns.lookups > lookups + 2, here, there, dns)

    here.plane.disconnect(there.keys.id)
    assert send_by_name(here, there, dns, b"last")
    await wait_until(lambda: (here.keys.id, b"last") in there.inbox)


async def test_a_name_that_appears_later_or_moves_is_followed(pair, dns, stack):
    here, there = pair
    dns.addresses = []
    await send_until(lambda: dns.lookups > 2, here, there, dns)
    assert there.inbox == []
    dns.addresses = ["127.0.0.1"]
    await send_until(lambda: there.inbox, here, there, dns)

    moved = PlaneNode(stack, there.keys, there.roster, there.plane.bound_address.replace("127.0.0.1", "127.0.0.2"))
    dns.addresses = ["127.0.0.2", "127.0.0.1"]
    lookups = dns.lookups
    await send_until(lambda: dns.lookups > lookups + 2, here, there, dns)
    assert moved.inbox == [], "a connection stays while its address is among those of the name"
    dns.addresses = ["127.0.0.2"]
    await send_until(lambda: moved.inbox, here, there, dns)
