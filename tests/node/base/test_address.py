import socket
from types import SimpleNamespace

import psutil
import pytest

from node.base import address as addresses
from node.base.address import (
    BadAddress,
    choose_advertised_address,
    find_outward_address,
    join_address,
    list_local_addresses,
    shift_port,
    split_address,
)


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("127.0.0.1:8701", ("127.0.0.1", 8701)),
        ("[::1]:0", ("::1", 0)),
        ("node-0.mesh.svc:65535", ("node-0.mesh.svc", 65535)),
    ],
)
def test_split_and_join_are_inverse(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts
    assert join_address(*parts) == address


@pytest.mark.parametrize(
    "address",
    ["", "host", ":1", "host:", "host:65536", "host:-1", "host:x", "::1:5", "[host]:1", "a b:1", "a\n:1",
     "tcp://h:1", "h;i:1", "u@h:1", "h:\u0661", "h" * 300 + ":1"],
)  # fmt: skip
def test_an_invalid_address_is_named(address: str) -> None:
    with pytest.raises(BadAddress, match="is not an address: expected host:port"):
        split_address(address)


def test_shifted_keeps_zero_and_refuses_to_overflow() -> None:
    assert shift_port("host:8701", 2) == "host:8703"
    assert shift_port("[::1]:0", 2) == "[::1]:0"
    with pytest.raises(BadAddress):
        shift_port("host:65535", 1)


@pytest.mark.parametrize(
    ("bound", "advertise", "offset", "message"),
    [
        ("127.0.0.1:9", None, 0, "127.0.0.1:9"),
        ("127.0.0.1:9", "example.org", 2, "example.org:9"),
        ("127.0.0.1:9", "example.org:80", 2, "example.org:82"),
        ("[::1]:9", "[fd00::1]", 0, "[fd00::1]:9"),
    ],
)
def test_the_advertise_setting_replaces_the_bound_host_and_port(
    bound: str, advertise: str | None, offset: int, message: str
) -> None:
    assert choose_advertised_address(bound, advertise, offset) == message


def test_a_wildcard_is_never_advertised() -> None:
    assert choose_advertised_address("0.0.0.0:9", None) == f"{find_outward_address()}:9"
    assert find_outward_address() not in ("0.0.0.0", "::")
    assert find_outward_address() in list_local_addresses(socket.AF_INET)


@pytest.mark.parametrize(
    ("own", "message"),
    [
        ({"lo": ["127.0.0.1"]}, "127.0.0.1"),
        ({"lo": ["127.0.0.1"], "eth0": ["10.0.0.5"]}, "10.0.0.5"),
        ({"eth0": ["169.254.3.4"], "eth1": ["10.0.0.5"]}, "10.0.0.5"),
        ({"lo": ["127.0.0.1"], "eth0": ["169.254.3.4"]}, "169.254.3.4"),
        ({"down0": ["10.0.0.4"], "eth0": ["10.0.0.5"]}, "10.0.0.5"),
        ({"lo": ["127.0.0.1", "::1"], "eth0": ["fe80::1%eth0", "fd00::5"]}, "127.0.0.1"),
    ],
)
def test_an_interface_address_is_advertised_without_a_gateway(
    monkeypatch: pytest.MonkeyPatch, own: dict[str, list[str]], message: str
) -> None:
    """Without a route to the outside, it is the address of an interface: IPv4 if there is one."""

    def family(address: str) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in address else socket.AF_INET

    interfaces = {
        name: [SimpleNamespace(address=each, family=family(each)) for each in own_addresses]
        for name, own_addresses in own.items()
    }
    monkeypatch.setattr(addresses, "_find_route_source", lambda *_: "")
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: interfaces)
    states = {name: SimpleNamespace(isup=name != "down0") for name in own}
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    assert choose_advertised_address("0.0.0.0:9", None) == f"{message}:9"
    v6 = "fd00::5" in own.get("eth0", [])
    assert choose_advertised_address("[::]:9", None) == ("[fd00::5]:9" if v6 else f"{message}:9")
