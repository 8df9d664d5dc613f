"""Gives each isolated tenant and each named connection its own network rules and pools, and a tenant its folders."""

import functools
import ipaddress
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from collect_node._plugin.hosts import has_parent_segment, is_allowed_host, normalize_host
from collect_node.plugin import Permanent
from collect_node.schema.access import TenantPolicy
from node.execution.host.roots import FolderRoots
from node.spec.connections import Connection, list_endpoints, list_servers, list_sign_in_urls
from node.spec.tenant_grants import UPSTREAM, explain_grant, list_tenant_folders
from plugins.http.session import SessionPool

if TYPE_CHECKING:
    from yarl import URL

from plugins.shared.network.net import (
    METADATA_ADDRESS,
    NetworkRules,
    Route,
    TaskProxy,
    describe_refused_address,
    is_metadata_address,
    require_valid_host,
)


class TenantRules(NetworkRules):
    """The network rules of an isolated tenant. A non-public address must be allowed for both the node and the tenant.

    The metadata service, which hands out the identity of the host, is refused even inside an allowed network.
    """

    def __init__(self, node: NetworkRules, tenant: str, networks: tuple[str, ...]) -> None:
        both = [
            max(allowed, other, key=lambda network: network.prefixlen)
            for allowed in node.allow
            for other in map(ipaddress.ip_network, networks)
            if allowed.overlaps(other)
        ]
        super().__init__(**{**node.arguments, "allow": both})
        self._node = node
        self._tenant = tenant

    def find_block_reason(self, address: str) -> str | None:
        return super().find_block_reason(address) or (METADATA_ADDRESS if is_metadata_address(address) else None)

    def check_address(self, host: str, address: str) -> None:
        _refuse_metadata_address(host, address, "no task of a tenant")
        self._node.check_address(host, address)
        if (reason := self.find_block_reason(address)) is not None:
            remedy = explain_grant(self._tenant, "networks", address)
            raise Permanent(f"{describe_refused_address(host, address)}, which is {reason}; {remedy}", code="network")


class AssignmentRules(TenantRules):
    """The network rules of a task that is assigned to a site.

    Even a public address must be in one of the networks that the owner of the site has listed.
    """

    def __init__(self, node: NetworkRules, tenant: str, networks: tuple[str, ...]) -> None:
        super().__init__(node, tenant, networks)
        self._networks = [ipaddress.ip_network(network) for network in networks]

    def find_block_reason(self, address: str) -> str | None:
        ip = ipaddress.ip_address(address.partition("%")[0])
        is_listed = any(ip in network for network in self._networks)
        return super().find_block_reason(address) or (None if is_listed else "not allowed at this site")

    def find_proxy(self, host: str) -> str | None:
        """Return the proxy for a host, but only if all addresses are allowed, because a proxy resolves names itself."""
        return super().find_proxy(host) if any(network.prefixlen == 0 for network in self._networks) else None


class GrantedRules(NetworkRules):
    """The network rules for the servers of a connection or a proxy that the node trusts.

    They allow every address except those that the node denies, and those at which clouds serve credentials.
    """

    def find_block_reason(self, address: str) -> str | None:
        if is_metadata_address(address):
            return METADATA_ADDRESS
        return "denied" if super().find_block_reason(address) == "denied" else None


class ConnectionRules(NetworkRules):
    """The network rules for a plugin that uses a named connection. `usual`: the rules that the task has otherwise.

    Connection pools are looked up by their rules, so a task without this connection cannot use its pools.
    """

    def __init__(self, usual: NetworkRules, node: NetworkRules, connection: Connection) -> None:
        super().__init__(**usual.arguments)
        self.name = connection.info.name
        spec = connection.spec
        self._ssh = spec.ssh

        from yarl import URL  # a copy of local files starts faster without it

        self._base = URL(spec.url) if spec.url.startswith(("http://", "https://")) else None
        self._usual = usual
        self._endpoints = list_endpoints(spec)
        self._is_own_endpoint = functools.lru_cache(maxsize=64)(self._match_endpoints)  # each request asks
        self._servers = list_servers(spec)
        self._sign_in_urls = list_sign_in_urls(spec)

        granted = connection.info.granted and node.arguments["connection_grants"]
        self._own = GrantedRules(**node.arguments) if granted else usual
        if spec.ssh or spec.tls:
            from plugins.shared.network.tunnel import Tunnel

            self.route = Route(*list_servers(spec)[0], Tunnel(spec.ssh, self) if spec.ssh else None, spec.tls)

    def _match_endpoints(self, host: str | None, port: int) -> bool:
        return any(
            own_port in (0, port) and (host is None or is_allowed_host(normalize_host(host, http=True), [own_host]))
            for own_host, own_port in self._endpoints
        )

    def get_endpoint_rules(self, host: str | None, port: int) -> NetworkRules:
        return self._own if self._is_own_endpoint(host, port) else self._usual

    async def check_request(self, url: "URL") -> None:
        """Raise Permanent if a placeholder, a link or a redirect leads to the connection's server, but outside its URL.

        The connection may also reach an SSH server and a sign-in page. Any other request to their hosts must pass the
        task's usual rules.
        """
        from plugins.http.urls import is_same_origin

        host = normalize_host(url.raw_host or "", http=True)
        port = url.port or 0
        for page in map(type(url), self._sign_in_urls):
            if (page.origin(), page.path) == (url.origin(), url.path):
                return

        if (host, port) in self._servers or (self._base is not None and is_same_origin(self._base, url)):
            self._require_below_base(url)
        elif self._is_own_endpoint(host, port) and self._usual.find_proxy(host) is None:
            await self._usual.check_host(host, port)

    def _require_below_base(self, url: "URL") -> None:
        folder = "" if self._base is None else self._base.path.rstrip("/")
        if not folder:
            return
        if not f"{url.path}/".startswith(f"{folder}/") or has_parent_segment(url.raw_path):
            raise Permanent(
                f"url: the path {url.path[:200]!r} lies outside the connection, which is {self._base}; "
                "use a connection whose URL covers it",
                code="url",
            )

    def check_address(self, host: str, address: str) -> None:
        self._usual.check_address(host, address)

    def check_tunnel_target(self, host: str, port: int) -> None:
        self._require_own_endpoint(host, port)
        super().check_tunnel_target(host, port)

    async def check_host(self, host: str, port: int) -> list[str]:
        self._require_own_endpoint(host, port)
        if self._ssh is not None and (host, port) != (self._ssh.host, self._ssh.port):
            raise Permanent(f"this plugin cannot use the SSH tunnel of the connection {self.name!r}", code="network")
        return await self._own.check_host(host, port)

    def _require_own_endpoint(self, host: str, port: int) -> None:
        """Refuse all other hosts, even public ones, because a driver would send them the password."""
        require_valid_host(host)
        if not self._is_own_endpoint(host, port):
            raise Permanent(
                f"{host}:{port} is not a server of the connection {self.name!r}, so it gets no credentials; name all "
                "members of a replica set in the URL of the connection, or add directConnection=true",
                code="network",
            )


class ProxyRules(NetworkRules):
    """The rules for the HTTP sessions of a source with a proxy.

    They judge the address of the proxy, and literal addresses in requests. The proxy resolves all other names.

    Args:
        usual: The rules that the source would have without the proxy, which may come from its connection.
        node: The rules of the node.
        proxy: The proxy.

    """

    def __init__(self, usual: NetworkRules, node: NetworkRules, proxy: TaskProxy) -> None:
        super().__init__(**usual.arguments)
        self.task_proxy = proxy
        self.route = Route(usual.route.host, usual.route.port, tls=usual.route.tls)
        self._usual = usual
        self._own = GrantedRules(**node.arguments) if node.arguments["connection_grants"] else usual

    def find_block_reason(self, address: str) -> str | None:
        return METADATA_ADDRESS if is_metadata_address(address) else self._own.find_block_reason(address)

    def check_address(self, host: str, address: str) -> None:
        _refuse_metadata_address(host, address, "no task with a proxy")
        self._own.check_address(host, address)

    async def check_request(self, url: "URL") -> None:
        await self._usual.check_request(url)


def _refuse_metadata_address(host: str, address: str, subject: str) -> None:
    if is_metadata_address(address):
        refusal = f"{describe_refused_address(host, address)}, which is {METADATA_ADDRESS}"
        raise Permanent(f"{refusal}; {subject} may reach it", code="network")


def build_tenant_roots(tenant: str, policy: TenantPolicy, roots: FolderRoots) -> FolderRoots:
    return FolderRoots(list_tenant_folders(tenant, policy, roots.folders), roots.private)


class Sandbox(NamedTuple):
    roots: FolderRoots
    network: NetworkRules
    web: SessionPool


class Sandboxes:
    """Caches the folders, network rules and HTTP sessions of each tenant, connection and proxy in one process.

    Rules are checked only when a network connection opens, so each set of rules needs its own sessions.
    """

    def __init__(self, roots: FolderRoots, network: NetworkRules) -> None:
        self._roots = roots
        self._network = network
        self._sandboxes: dict[object, Sandbox] = {}

    def ensure_sandbox(self, tenant: str, policy: TenantPolicy) -> Sandbox:
        key = tenant, policy.roots, policy.networks
        if key not in self._sandboxes:
            rules = (AssignmentRules if tenant == UPSTREAM else TenantRules)(self._network, tenant, policy.networks)
            self._sandboxes[key] = Sandbox(build_tenant_roots(tenant, policy, self._roots), rules, SessionPool(rules))
        return self._sandboxes[key]

    def ensure_connection_sandbox(self, usual: NetworkRules, connection: Connection) -> Sandbox:
        """Return the sandbox of a connection in its present version. `usual`: the rules of the task."""
        key = usual, msgspec.json.encode(connection)
        if key not in self._sandboxes:
            rules = ConnectionRules(usual, self._network, connection)
            self._sandboxes[key] = Sandbox(self._roots, rules, SessionPool(rules))
        return self._sandboxes[key]

    def ensure_proxy_sessions(self, usual: NetworkRules, proxy: TaskProxy) -> SessionPool:
        """Return the HTTP sessions that connect only to this proxy.

        `usual` holds the network rules that the source would have without the proxy.
        """
        key = usual, proxy
        if key not in self._sandboxes:
            rules = ProxyRules(usual, self._network, proxy)
            self._sandboxes[key] = Sandbox(self._roots, rules, SessionPool(rules))
        return self._sandboxes[key].web

    async def close(self) -> None:
        for sandbox in self._sandboxes.values():
            await sandbox.web.close()
            if sandbox.network.route.tunnel is not None:
                sandbox.network.route.tunnel.close()
