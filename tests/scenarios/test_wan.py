"""The emulated WAN between regions: with a manual clock, and with real packets between namespaces."""

import random
import subprocess
import sys

import psutil
import pytest

from tests.scenarios.net import NamespaceNetwork, WanConfig
from tests.scenarios.rights import needs_networks
from tests.scenarios.wan import WanLink


def make_link(delay: float, loss: float = 0.0) -> WanLink:
    return WanLink(delay, loss, random.Random(7))


def test_a_packet_arrives_when_its_delay_is_over() -> None:
    line = make_link(2.0)
    line.put(b"one", 8, 100.0)
    line.put(b"two", 9, 101.0)
    assert line.pop_due(101.5) == []
    assert line.seconds_until_due(101.5) == 0.5
    assert line.pop_due(102.0) == [(b"one", 8)]
    assert line.pop_due(110.0) == [(b"two", 9)]
    assert line.seconds_until_due(110.0) is None


def test_packets_of_one_moment_stay_in_order() -> None:
    line = make_link(1.0)
    packets = [bytes([255 - n]) for n in range(20)]
    for packet in packets:
        line.put(packet, 3, 5.0)
    assert [packet for packet, _ in line.pop_due(6.0)] == packets


def test_nothing_arrives_while_the_link_is_held() -> None:
    line = make_link(1.0)
    line.put(b"before", 3, 0.0)
    assert line.execute_command("hold") == "done"
    line.put(b"after", 3, 1.0)
    assert line.pop_due(9.0) == []
    assert line.seconds_until_due(9.0) is None
    line.execute_command("release")
    assert line.pop_due(1.5) == [(b"before", 3)]
    assert line.pop_due(2.0) == [(b"after", 3)]


def test_a_share_is_lost_and_counted() -> None:
    line = make_link(0.0, 0.25)
    for _ in range(4000):
        line.put(b"1234", 3, 0.0)
    arrived = len(line.pop_due(0.0))
    assert 2800 < arrived < 3200
    assert line.execute_command("count") == f"[4000, 16000, {4000 - arrived}]"


def test_an_unknown_command_is_an_error() -> None:
    with pytest.raises(ValueError, match="dealy 2"):
        make_link(0.0).execute_command("dealy 2")


@pytest.mark.root
@needs_networks
def test_only_packets_between_regions_cross_the_wan() -> None:
    with NamespaceNetwork(["a", "b", "c"], WanConfig({"a": "eu", "b": "us", "c": "us"}, delay=0.01)) as net:
        assert can_connect(net, "b", "c")
        assert net.wan.count_traffic().packets == 0
        assert can_connect(net, "a", "b")
        assert net.wan.count_traffic().packets >= 4
        net.wan.hold()
        assert can_connect(net, "b", "c")
        assert not can_connect(net, "a", "b", within=1)
        net.wan.release()
        assert can_connect(net, "b", "a")


@pytest.mark.root
@needs_networks
def test_a_network_gives_the_host_no_address() -> None:
    """A new address would abort the requests of a browser in another test."""
    with NamespaceNetwork(["a"]) as net:
        assert [address.family for address in psutil.net_if_addrs()[net._id]] == [psutil.AF_LINK]


TALK = "import socket, sys; socket.create_connection((sys.argv[1], 7), int(sys.argv[2])).sendall(b'hello')"
LISTEN = """
import socket
with socket.create_server(("", 7)) as server:
    print("listens", flush=True)
    print(server.accept()[0].recv(9).decode(), flush=True)
"""


def can_connect(net: NamespaceNetwork, sender: str, other: str, within: int = 30) -> bool:
    """Whether a process at `other` hears what one at `sender` says over TCP, within so many seconds."""
    listener = subprocess.Popen([*net.build_nsenter(other), sys.executable, "-c", LISTEN], stdout=subprocess.PIPE)
    assert listener.stdout is not None
    try:
        assert listener.stdout.readline() == b"listens\n"
        talk = [*net.build_nsenter(sender), sys.executable, "-c", TALK, net.get_address(other), str(within)]
        result = subprocess.run(talk, capture_output=True, check=False)
        return result.returncode == 0 and listener.stdout.readline() == b"hello\n"
    finally:
        listener.kill()
        listener.communicate()
