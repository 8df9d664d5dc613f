"""Decides which network addresses plugins may connect to.

The rules apply to the IP address of each connection, when it is opened. So redirects, DNS answers that change, and
other spellings of an address cannot bypass them. The rules are checked in this order:

1. Networks in `[network] deny` are refused.
2. Networks in `[network] allow` are allowed.
3. Addresses that are not public are refused.
"""

import asyncio
import base64
import contextlib
import functools
import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import msgspec

from collect_node._plugin import context
from collect_node._plugin.faults import LOCAL_FAULT
from collect_node._plugin.hosts import InvalidHost, normalize_host
from collect_node._plugin.remedies import Phrase, Remedy
from collect_node.platform.sockets import describe_errno
from collect_node.plugin import CollectError, Permanent, Retryable
from plugins.shared.network.policy import NODE_POLICY, ProcessPolicy
from plugins.shared.options.url_masks import mask_url_paths

if TYPE_CHECKING:
    from yarl import URL

    from collect_node.schema.connections import TlsFiles

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

PROBE_TIMEOUT = 5.0
"""Seconds to wait for one address of a host, before the next is tried."""
METADATA_ADDRESS = "a cloud metadata address"
_BLOCKED_NETWORKS: tuple[tuple[Network, str], ...] = tuple(
    (ipaddress.ip_network(network), reason)
    for network, reason in (
        # IANA special-purpose registries (RFC 6890), and the addresses where clouds serve credentials.
        ("169.254.169.254/32", METADATA_ADDRESS),
        ("169.254.170.2/32", METADATA_ADDRESS),
        ("169.254.170.23/32", METADATA_ADDRESS),
        ("168.63.129.16/32", METADATA_ADDRESS),
        ("100.100.100.200/32", METADATA_ADDRESS),
        ("0.0.0.0/8", "unspecified"),
        ("10.0.0.0/8", "private"),
        ("100.64.0.0/10", "shared address space (carrier-grade NAT)"),
        ("127.0.0.0/8", "loopback"),
        ("169.254.0.0/16", "link-local"),
        ("172.16.0.0/12", "private"),
        ("192.0.0.0/24", "reserved"),
        ("192.0.2.0/24", "for documentation"),
        ("192.88.99.0/24", "reserved (6to4 relay)"),
        ("192.168.0.0/16", "private"),
        ("198.18.0.0/15", "for benchmarks"),
        ("198.51.100.0/24", "for documentation"),
        ("203.0.113.0/24", "for documentation"),
        ("224.0.0.0/4", "multicast"),
        ("240.0.0.0/4", "reserved"),
        ("fd00:ec2::254/128", METADATA_ADDRESS),
        ("fd00:ec2::23/128", METADATA_ADDRESS),
        ("::/128", "unspecified"),
        ("::1/128", "loopback"),
        ("::ffff:0:0/96", "an IPv4 address in IPv6 form (mapped)"),
        ("::/96", "an IPv4 address in IPv6 form (compatible)"),
        ("64:ff9b::/96", "an IPv4 address behind NAT64"),
        ("64:ff9b:1::/48", "an IPv4 address behind NAT64"),
        ("2001::/32", "an IPv4 address in a tunnel (Teredo)"),
        ("2001::/23", "reserved"),
        ("2001:db8::/32", "for documentation"),
        ("2002::/16", "an IPv4 address in a tunnel (6to4)"),
        ("3fff::/20", "for documentation"),
        ("fc00::/7", "private"),
        ("fe80::/10", "link-local"),
        ("fec0::/10", "private (site-local)"),
        ("ff00::/8", "multicast"),
    )
)
METADATA_NETWORKS = tuple(str(network) for network, reason in _BLOCKED_NETWORKS if reason == METADATA_ADDRESS)
_CERTIFICATE = re.compile(r"certificate verify failed: ([^(]+)|InvalidCertificate\(\s*(\w+)")
"""Finds the reason in certificate errors from Python and from Rust."""
_CLIENT_CERTIFICATE = re.compile(
    r"alert (certificate required|unknown ca|bad certificate|certificate expired)|requires a valid client certificate"
)
"""Matches the errors of a server that refuses the client's certificate, or the lack of one."""
CA_REMEDY = (
    "give the certificate of the authority that has signed it ",
    Phrase("tls-ca", "to the connection (--tls-ca)"),
    ", or let the system of ",
    Phrase("node", "the node"),
    " trust that authority",
)
_PRIVATE_CA_REMEDY = Phrase(
    "node-only",
    "if an authority of your own has signed it, name the authority's certificate in [network] ca_file in node.toml",
)
_GLOBAL_V6 = ipaddress.IPv6Network("2000::/3")


class SocketOpener(Protocol):
    """A tunnel; see `plugins.shared.network.tunnel`."""

    async def open_socket(self, host: str, port: int) -> socket.socket:
        """Return a TCP socket that leads to this server. The caller closes it. Raises CollectError."""

    def close(self) -> None:
        """End all connections."""


class Route(NamedTuple):
    """How the server of a named connection is reached. `host`: normalized. `port`: 0 if the URL has none."""

    host: str = ""
    port: int = 0
    tunnel: SocketOpener | None = None
    tls: "TlsFiles | None" = None


DIRECT = Route()


class TaskProxy(msgspec.Struct, frozen=True, kw_only=True):
    """The proxy that a source names with its option `proxy`.

    Attributes:
        name: The name of its connection.
        scheme: "http" or "socks5".
        tls_only_hosts: The hosts to which the secrets of the source are bound. The proxy must not read their requests.

    """

    name: str
    scheme: str
    host: str
    port: int
    user: str = ""
    password: str = ""
    tls_only_hosts: frozenset[str] = frozenset()

    def __repr__(self) -> str:
        return f"the proxy {self.name} ({self.host}:{self.port})"

    def encode_login(self) -> str:
        """Return the user and the password as the header Proxy-Authorization has them."""
        return base64.b64encode(f"{self.user}:{self.password}".encode()).decode()


def describe_refused_address(host: str, address: str) -> str:
    return f"cannot use the address {address}" if host == address else f"host {host!r} has the address {address}"


class NetworkRules:
    """The rules of `[network]`. Raises ValueError for an invalid network.

    `allow`, `deny`: CIDR networks. `proxy`: the URL of an HTTP proxy; "" for none. `no_proxy`: domains that are reached
    without it. `ca_file`: certificates to trust besides those of the system. `max_download`: see
    `PluginContext`. `arguments`: recreates these rules in another process. `route`: set in the rules of a connection.
    `task_proxy`: set in the rules of a source with the option `proxy`. `connection_grants`: see `NetworkConfig`.
    `policy`: the policy of the process. It is a dict if `arguments` was sent from another one.
    """

    route = DIRECT
    task_proxy: TaskProxy | None = None

    def __init__(
        self,
        allow: Iterable[str | Network] = (),
        deny: Iterable[str | Network] = (),
        *,
        proxy: str = "",
        no_proxy: Iterable[str] = (),
        ca_file: Path | str | None = None,
        max_download: int = context.MAX_DOWNLOAD,
        connection_grants: bool = True,
        policy: ProcessPolicy | dict[str, bool] = NODE_POLICY,
    ) -> None:
        self.policy = msgspec.convert(policy, ProcessPolicy)
        self.allow = tuple(ipaddress.ip_network(network) for network in allow)
        self.deny = tuple(ipaddress.ip_network(network) for network in deny)
        self.proxy = proxy
        self.no_proxy = tuple(no_proxy)
        self.ca_file = None if ca_file is None else str(ca_file)
        self.max_download = max_download
        self.arguments: dict[str, Any] = {
            "allow": list(map(str, self.allow)),
            "deny": list(map(str, self.deny)),
            "proxy": proxy,
            "no_proxy": list(self.no_proxy),
            "ca_file": self.ca_file,
            "max_download": max_download,
            "connection_grants": connection_grants,
            "policy": self.policy,
        }

    def get_endpoint_rules(self, host: str | None, port: int) -> "NetworkRules":  # noqa: ARG002 -- for subclasses
        """Return the rules for one host and port. `host`: None if only the address of a socket is known."""
        return self

    async def check_request(self, url: "URL") -> None:
        """Raise Permanent if the rules of this server, from `get_endpoint_rules`, do not extend to the URL."""

    def find_proxy(self, host: str) -> str | None:
        """Return the proxy for requests to this host; None: connect directly.

        The proxy looks up the host's name, so only a literal address can be checked here. Raises Permanent if it is
        refused.
        """
        if not self.proxy or any(f".{host}".endswith("." + domain.lower().lstrip(".")) for domain in self.no_proxy):
            return None
        with contextlib.suppress(ValueError):
            self.check_address(host, str(ipaddress.ip_address(host)))
        return self.proxy

    def find_block_reason(self, address: str) -> str | None:
        """Return why connections to this IP address are refused, or None if they are allowed."""
        ip = ipaddress.ip_address(address.partition("%")[0])
        mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None  # what the kernel connects to
        forms = (ip,) if mapped is None else (ip, mapped)
        if any(form in network for form in forms for network in self.deny):
            return "denied"
        if any(form in network for form in forms for network in self.allow):
            return None
        for network, reason in _BLOCKED_NETWORKS:
            if ip in network:
                return reason
        # Public IPv6 addresses are assigned only from 2000::/3.
        return "reserved" if isinstance(ip, ipaddress.IPv6Address) and ip not in _GLOBAL_V6 else None

    def check_address(self, host: str, address: str) -> None:
        """Raise Permanent (code "network") if the address is refused. The message names the remedy."""
        if (reason := self.find_block_reason(address)) is None:
            return
        remedy = (
            "to allow it, remove its network from [network] deny in node.toml"
            if reason == "denied"
            else f'to allow it, add "{address}" to [network] allow in node.toml'
        )
        remedy += " on every node, and restart them"
        if reason in ("private", "loopback") and self.arguments["connection_grants"]:
            remedy += f"; an address from {Phrase('add-connection')} needs neither"
        if self.policy.has_caller_rights and NetworkRules().find_block_reason(address) == METADATA_ADDRESS:
            reason = METADATA_ADDRESS
            remedy = "a list of targets must not lead there"
        raise Permanent(
            f"{describe_refused_address(host, address)}, which is {reason}; {remedy}", code="network", fault=LOCAL_FAULT
        )

    def check_tunnel_target(self, host: str, port: int) -> None:  # noqa: ARG002 -- for subclasses
        """Raise Permanent if a tunnel must not lead there. Only `deny` applies, and only to a literal address."""
        require_valid_host(host)
        with contextlib.suppress(ValueError):
            address = str(ipaddress.ip_address(host))
            if self.find_block_reason(address) == "denied":
                self.check_address(host, address)

    async def check_host(self, host: str, port: int) -> list[str]:
        """Resolve and check a host, for plugins with their own connections; see `context.Network`.

        A driver may take any address, so all addresses must be allowed.
        """
        require_valid_host(host)
        try:
            address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise Retryable(
                f"the host {host!r} has no address ({error.strerror}); check its name", code="unreachable"
            ) from None
        addresses = list(dict.fromkeys(str(entry[4][0]) for entry in address_infos))
        for address in addresses:
            self.check_address(host, address)
        return addresses


def is_metadata_address(address: str) -> bool:
    """Check whether a cloud serves the credentials of a host at this IP address."""
    ip = ipaddress.ip_address(address.partition("%")[0])
    ip = (ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None) or ip
    return any(ip in network for network, reason in _BLOCKED_NETWORKS if reason == METADATA_ADDRESS)


def get_policy(network: context.Network | None) -> ProcessPolicy:
    return network.policy if isinstance(network, NetworkRules) else NODE_POLICY


def get_route(network: context.Network | None) -> Route:
    return network.route if isinstance(network, NetworkRules) else DIRECT


@functools.lru_cache(maxsize=256)  # it runs for every HTTP request
def require_valid_host(host: str) -> None:
    """Raise Permanent (code "network"). Servers name hosts too: in links, SRV records and lists of replicas."""
    try:
        normalize_host(host)
    except InvalidHost as error:
        raise Permanent(f"{error}, so no connection is made", code="network") from None


async def resolve_host(network: context.Network | None, host: str, port: int) -> str:
    """Return an allowed IP address to give a driver. If there are several, pick the first that connects."""
    if network is None:
        return host
    *others, last = await network.check_host(host, port)
    for address in others:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(PROBE_TIMEOUT):
                transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, address, port)
            transport.close()
            return address
    return last


def describe_os_error(error: OSError) -> str | None:
    """Return the operating system's error text, without the wording that the event loop adds."""
    number = error.errno or 0
    return describe_errno(number) if number > 0 and not isinstance(error, ssl.SSLError) else error.strerror


def explain_certificate_error(server: str, error: object, remedy: Remedy = CA_REMEDY) -> Permanent | None:
    """Build the error for a server whose TLS certificate was rejected. Returns None for any other cause.

    `error`: an error from any driver. `remedy`: shown unless the certificate has expired.
    """
    if _CLIENT_CERTIFICATE.search(str(error)):
        remedy = f"give the connection one that the server trusts ({Phrase('tls-cert', '--tls-cert and --tls-key')})"
        return Permanent(f"{server}: the server wants a valid client certificate; {remedy}", code="tls")
    if (match := _CERTIFICATE.search(str(error))) is None:
        return None
    reason = (match[1] or match[2]).strip(" .")
    if "expired" in reason.lower():
        return Permanent(f"{server}: the certificate has expired; renew it on the server", code="tls")
    if "mismatch" in reason:
        remedy = "use a host name that the certificate lists"
    return Permanent(
        f"{server}: the certificate is not trusted ({reason})", code="tls", remedy=remedy, fault=LOCAL_FAULT
    )


def explain_connection_error(request: str, error: Exception) -> CollectError:
    """Build the error that says why an HTTP request got no response, and what to check."""
    untrusted = explain_certificate_error(request, error, _PRIVATE_CA_REMEDY)
    return untrusted or Retryable(f"{request}: {_describe_client_error(error)}", code="connection")


def _describe_client_error(error: Exception) -> str:
    import aiohttp

    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return f"the host {error.host} has no address; check its name"
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return "the server does not answer with TLS; check the port, or use http://"
    if isinstance(error, aiohttp.ClientConnectorError):
        reason = os.strerror(error.os_error.errno) if error.os_error.errno else str(error.os_error)
        return f"{error.host}:{error.port} cannot be reached ({reason}); check the port, and whether the server runs"
    # aiohttp quotes the whole URL, with its credentials. The message names the request already.
    return mask_url_paths(" ".join(str(error).split())) or type(error).__name__
