"""Warns of a task whose source or sink has an address that the `[network]` rules of every node refuse.

Each node has its own rules and resolves names by itself, so the others are asked if this one refuses a host. Named
tasks, bulk submits and new connections are checked. A single task without a name is not: it usually starts at once and
shows the error itself, and such submits come in too large numbers to wait for DNS.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from collect_node._plugin.hosts import InvalidHost, normalize_host
from collect_node.plugin import CollectError
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import TaskSpec
from node.base.calls import Call, CheckConnectionAddress, handles
from node.execution.host.sandbox import TenantRules
from node.service import ServiceHost
from node.services.tasks.hosts.roots import list_plugin_tables
from node.spec.check import CheckedSpec
from node.spec.connections import make_connection_key
from node.spec.hosts import find_host
from plugins.catalog.traits import get_proxy_name
from plugins.files.stores.schemes import get_store_option

RESOLVE_TIMEOUT = 0.5
"""Seconds for which a request waits for the addresses of a host."""
RECHECK_INTERVAL = 60.0
"""Seconds for which a host that gave no warning is not resolved again."""
MAX_BULK_HOSTS = 20
"""Hosts that are checked for all bulk submits within `RECHECK_INTERVAL`, so that a crawl does not flood the DNS."""


class Destination(NamedTuple):
    """A host that a task connects to. `label`: how a warning names it. `tenant`: as in `ExplainRefusal`."""

    label: str
    host: str
    tenant: str


class ExplainRefusal(Call[str], name="address-refusal"):
    """Any node -> any node: why would you refuse this host? "" if you would not, or cannot tell.

    `tenant`: the tenant of an isolated task; "" for any other.
    """

    host: str
    tenant: str


class AddressChecks:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._passed: set[tuple[str, str]] = set()
        self._bulk_hosts: set[str] = set()
        self._passed_until = 0.0

    async def fetch_warnings(self, spec: TaskSpec) -> list[str]:
        """Return a warning for the source and for each sink of a named task that no node may reach."""
        if spec.name is None:
            return []
        return await self.check_destinations(self._list_destinations(spec))

    def pick_bulk_destinations(self, specs: Iterable[CheckedSpec]) -> set[Destination]:
        """Return the destinations of these tasks, as far as `MAX_BULK_HOSTS` allows."""
        # The tasks of one shape differ only in their source, so one task stands for all with the same server.
        samples: dict[tuple[object, ...], TaskSpec] = {}
        for checked in specs:
            source = checked.spec.source
            names_server = "url" in source and "connection" not in source
            scheme_and_host = str(source["url"]).split("/", 3)[:3] if names_server else ()
            samples[checked.shape or checked.data, *scheme_and_host] = checked.spec

        self._forget_old_checks()
        picked: set[Destination] = set()
        for spec in samples.values():
            for destination in self._list_destinations(spec):
                if len(self._bulk_hosts) < MAX_BULK_HOSTS:
                    self._bulk_hosts.add(destination.host)
                if destination.host not in self._bulk_hosts:
                    return picked
                picked.add(destination)
        return picked

    @handles
    async def _check_connection(self, call: CheckConnectionAddress) -> list[str]:
        return await self.check_destinations(_list_connection_destinations(call.connection, call.connection.tenant))

    async def check_destinations(self, destinations: Sequence[Destination]) -> list[str]:
        """Return a warning for each destination that no node may reach."""
        self._forget_old_checks()
        reasons = await asyncio.gather(*(self._ask_nodes(host, tenant) for _, host, tenant in destinations))
        return [
            f"no node may reach the {destination.label}: {reason}"
            for destination, reason in zip(destinations, reasons, strict=True)
            if reason
        ]

    def _list_destinations(self, spec: TaskSpec) -> list[Destination]:
        tenant = spec.tenant if spec.isolated else ""
        destinations = []
        for role, table in list_plugin_tables(spec):
            if role == "transform" or get_proxy_name(table):  # a proxy may reach what the nodes cannot
                continue
            if "connection" in table:
                key = make_connection_key(spec.tenant, table["connection"])
                if (connection := self._host.health.find_connection(key)) is not None:
                    destinations += _list_connection_destinations(connection, tenant)
            elif host := find_host(table):
                destinations.append(Destination(role, host, tenant))
        return list(dict.fromkeys(destinations))

    def _forget_old_checks(self) -> None:
        now = self._host.core.now
        if now >= self._passed_until:
            self._passed.clear()
            self._bulk_hosts.clear()
            self._passed_until = now + RECHECK_INTERVAL

    async def _ask_nodes(self, host: str, tenant: str) -> str:
        """Return this node's reason if all nodes refuse the host. A node that does not answer may allow it."""
        if (host, tenant) in self._passed:
            return ""

        core = self._host.core
        call = ExplainRefusal(host, tenant)
        if reason := await self._explain_refusal(call):
            answers = await self._host.rpc.call_all(core.ownership.get_live_nodes() - {core.me}, call)
            if all(answers.values()):
                return reason
        self._passed.add((host, tenant))
        return ""

    @handles
    async def _explain_refusal(self, call: ExplainRefusal) -> str:
        rules = self._host.rules
        if call.tenant:
            policy = self._host.quotas.get_policy(call.tenant)
            rules = TenantRules(rules, call.tenant, policy.networks if policy else ())

        try:
            with contextlib.suppress(TimeoutError, InvalidHost):
                host = normalize_host(call.host)  # a pattern or a list of hosts is not checked
                async with asyncio.timeout(RESOLVE_TIMEOUT):
                    if rules.find_proxy(host) is None:  # a proxy resolves the name, and decides
                        await rules.check_host(host, 0)
        except CollectError as error:
            return str(error) if error.code == "network" else ""
        return ""


def _list_connection_destinations(connection: ConnectionInfo, tenant: str) -> list[Destination]:
    """Return the server of a connection that the admin of a tenant has added. Others bring their own permission."""
    # Only its SSH server can resolve a host behind a tunnel. The server of a file store is among the secret options.
    if connection.granted or connection.ssh or get_store_option(connection.url):
        return []
    host = find_host({"url": connection.url})
    return [Destination(f"connection {connection.name}", host, tenant)] if host else []
