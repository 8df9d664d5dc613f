"""Parses `host:port` addresses and chooses the address that other nodes dial.

IPv6 hosts are written in brackets: `[::1]:8701`.
"""

import contextlib
import ipaddress
import socket

import psutil

MAX_LENGTH = 255  # bytes
WILDCARDS = ("0.0.0.0", "::", "*")  # noqa: S104  these are recognised, not bound
LOOPBACK = "127.0.0.1"
PROBE_ADDRESS = "192.0.2.1"
PROBE_ADDRESS_V6 = "2001:db8::1"
"""Addresses for documentation (RFC 5737, RFC 3849). They stand for any host elsewhere; nothing is sent to them."""


class BadAddress(ValueError):
    """The text is not `host:port`. The message names the value and the expected form."""


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into host and port (0 to 65535). Raises BadAddress."""
    host, _, port = address.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]

    is_valid_host = bool(host) and host.isprintable() and set(host).isdisjoint(" /;@")
    has_right_brackets = (":" in host) == bracketed  # only IPv6 has them, and always
    is_too_long = len(address.encode("utf-8", "replace")) > MAX_LENGTH
    if is_too_long or not (is_valid_host and has_right_brackets and _is_valid_port(port)):
        raise BadAddress(f"{address[:MAX_LENGTH]!r} is not an address: expected host:port or [IPv6]:port")
    return host, int(port)


def _is_valid_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and int(text) <= 65535


def get_host(address: str) -> str:
    """Return the host of `host:port` without validating it."""
    return address.rpartition(":")[0].strip("[]")


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def shift_port(address: str, offset: int) -> str:
    """Return the address with `offset` added to its port. Port 0 (pick a free port) stays 0.
    Raises BadAddress above 65535.
    """
    host, port = split_address(address)
    moved = join_address(host, port + offset if port else 0)
    split_address(moved)
    return moved


def choose_advertised_address(bound: str, advertise: str | None, offset: int = 0) -> str:
    """Return the address that other nodes dial for a socket bound at `bound`.

    `advertise`: a host, which keeps the bound port, or `host:port`, to which `offset` is added. None: the bound
    host, or the result of `find_outward_address` for a wildcard. `offset`: ports from `mesh.bind` to this socket.
    """
    host, port = split_address(bound)
    if advertise:
        with contextlib.suppress(BadAddress):
            return shift_port(advertise, offset)
        return join_address(advertise.strip("[]"), port)
    return join_address(find_outward_address(v6=host == "::"), port) if host in WILDCARDS else bound


def find_outward_address(*, v6: bool = False) -> str:
    """Return the address of this host that other nodes are most likely to reach. Sends nothing.

    This is the source address of the default route. A host without one (an isolated network) uses the address of an
    interface, or else loopback. `v6`: fall back to IPv6 if the host has no IPv4 address.
    """
    address = _find_route_source(socket.AF_INET, PROBE_ADDRESS) or _find_interface_address(socket.AF_INET)
    if v6 and not address:
        address = _find_route_source(socket.AF_INET6, PROBE_ADDRESS_V6) or _find_interface_address(socket.AF_INET6)
    return address or LOOPBACK


def find_source_address(address: str) -> str:
    """Return the address from which this host dials `host:port`, or "" for a name or without a route. Sends nothing."""
    try:
        host = ipaddress.ip_address(split_address(address)[0])
    except ValueError:
        return ""
    return _find_route_source(socket.AF_INET if host.version == 4 else socket.AF_INET6, str(host))


def _find_route_source(family: socket.AddressFamily, destination: str) -> str:
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 9))
        return str(probe.getsockname()[0])
    return ""


def _find_interface_address(family: socket.AddressFamily) -> str:
    """Return the address of an interface that is up, or "". Assigned addresses come before link-local ones."""
    addresses = [ipaddress.ip_address(text) for text in list_local_addresses(family) if "%" not in text]
    usable = sorted(
        (address for address in addresses if not address.is_loopback), key=lambda address: address.is_link_local
    )
    return str(usable[0]) if usable else ""


def list_local_addresses(*families: socket.AddressFamily) -> list[str]:
    """Return the addresses of all interfaces that are up. Link-local IPv6 addresses end in `%interface`."""
    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    addresses: list[str] = []
    for name, entries in psutil.net_if_addrs().items():
        if name in up:
            addresses += [entry.address for entry in entries if entry.family in families]
    return addresses
