"""Warns of a task whose source or sink has an address that the `[network]` rules of every node refuse.

Each node has its own rules and resolves names by itself, so the others are asked if this one refuses a host. Only tasks
with a name are checked: they may first run at night, whereas the others start at once and come in large numbers.
"""

import asyncio
import contextlib

from collect_node.plugin import CollectError
from collect_node.plugin.hosts import InvalidHost, normalize_host
from collect_node.schema.spec import TaskSpec
from node.calls import Call, handles
from node.execution.host.sandbox import TenantRules
from node.service import ServiceHost
from node.services.tasks.roots import list_plugin_tables
from node.spec.hosts import find_host

RESOLVE_TIMEOUT = 0.5
"""Seconds for which a request waits for the addresses of a host."""
RECHECK_INTERVAL = 60.0
"""Seconds for which a host that gave no warning is not resolved again."""


class ExplainRefusal(Call[str], name="address-refusal"):
    """Any node -> any node: why would you refuse this host? "" if you would not, or cannot tell.

    `tenant`: that of an isolated task; "" for any other.
    """

    host: str
    tenant: str


class AddressChecks:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._passed: set[tuple[str, str]] = set()
        self._passed_until = 0.0

    async def fetch_warnings(self, spec: TaskSpec) -> list[str]:
        """Return a warning for the source and for each sink that no node may reach."""
        if spec.name is None:
            return []

        warnings = []
        for role, table in list_plugin_tables(spec):
            # A connection may bring its own permission, or a tunnel.
            has_own_address = role != "transform" and "connection" not in table
            host = find_host(table) if has_own_address and isinstance(table.get("url", ""), str) else None
            if host and (reason := await self._ask_nodes(host, spec.tenant if spec.isolated else "")):
                warnings.append(f"no node may reach the {role}: {reason}")
        return warnings

    async def _ask_nodes(self, host: str, tenant: str) -> str:
        """Return this node's reason if all nodes refuse the host. A node that does not answer may allow it."""
        core = self._host.core
        if core.now >= self._passed_until:
            self._passed.clear()
            self._passed_until = core.now + RECHECK_INTERVAL
        if (host, tenant) in self._passed:
            return ""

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
