"""Gives the jobs of an isolated tenant their own folders, network rules and HTTP connections."""

import ipaddress
from typing import NamedTuple

from collect_node.plugin import Permanent
from collect_node.schema.access import TenantPolicy
from node.execution.roots import FolderRoots
from node.spec.tenant_grants import explain_grant, list_tenant_folders
from plugins.http.session import SessionPool
from plugins.net import NetworkRules


class TenantRules(NetworkRules):
    """An address that is not public must be allowed for both the node and the tenant."""

    def __init__(self, node: NetworkRules, tenant: str, networks: tuple[str, ...]) -> None:
        both = [
            max(allowed, other, key=lambda network: network.prefixlen)
            for allowed in node.allow
            for other in map(ipaddress.ip_network, networks)
            if allowed.overlaps(other)
        ]
        super().__init__(**{**node.arguments, "allow": both})
        self._node, self._tenant = node, tenant

    def check_address(self, host: str, address: str) -> None:
        self._node.check_address(host, address)
        if (reason := self.find_block_reason(address)) is not None:
            remedy = explain_grant(self._tenant, "networks", address)
            raise Permanent(f"host {host!r} has the address {address}, which is {reason}; {remedy}", code="network")


def build_tenant_roots(tenant: str, policy: TenantPolicy, roots: FolderRoots) -> FolderRoots:
    return FolderRoots(list_tenant_folders(tenant, policy, roots.folders), roots.private)


class Sandbox(NamedTuple):
    roots: FolderRoots
    network: NetworkRules
    web: SessionPool


class Sandboxes:
    """The sandboxes of one process. Rules apply when a connection opens, so each rule set needs its own connections."""

    def __init__(self, roots: FolderRoots, network: NetworkRules) -> None:
        self._roots, self._network = roots, network
        self._sandboxes: dict[object, Sandbox] = {}

    def ensure_sandbox(self, tenant: str, policy: TenantPolicy) -> Sandbox:
        key = tenant, policy.roots, policy.networks
        if key not in self._sandboxes:
            rules = TenantRules(self._network, tenant, policy.networks)
            self._sandboxes[key] = Sandbox(build_tenant_roots(tenant, policy, self._roots), rules, SessionPool(rules))
        return self._sandboxes[key]

    async def close(self) -> None:
        for sandbox in self._sandboxes.values():
            await sandbox.web.close()
