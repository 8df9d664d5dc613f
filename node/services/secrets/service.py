"""/v1/secrets: stores and deletes secrets on all nodes, and shows which nodes have them.

No answer contains a value. `node.execution.host.secrets` keeps the
values of one node.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Annotated

from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

from collect_node._plugin.hosts import InvalidHost, normalize_host
from collect_node.grouping import group_pairs
from collect_node.schema.access import Secret, SecretChange, TenantPolicy
from node.api.context import Caller, record_change
from node.api.request import read_typed_body
from node.api.route import delete, get, put
from node.api.signature import From, Param
from node.base.problems import Refused, build_not_found, build_parameter_error, build_refusal
from node.execution.host.secrets import is_valid_secret_name
from node.runtime.calls import run_concurrently
from node.security.secret_catalog import SecretCatalog
from node.service import Service, ServiceHost
from node.services.secrets.connection_tests import ConnectionTester
from node.services.secrets.connections import ConnectionRoutes
from node.services.secrets.distribution import SecretDistribution, SecretValue
from node.services.secrets.history import SecretHistory
from node.services.secrets.rotations import RotationKeeper, RotationRecords
from node.spec.model import RequestBody
from node.spec.problems import MASK, SpecProblems
from node.spec.tenant_grants import may_use_secret, owns_secret, parse_secret_owner

MAX_VALUE_LENGTH = 64 * 1024
"""Maximum characters in a value. Certificates and keys have a few thousand."""
MAX_HOSTS_LENGTH = 4096
"""Maximum characters in all hosts of a secret together."""
_HOST_NAME = r"^(?=.{1,253}$)(\*\.)?([\w-]{1,63}\.)*(?![0-9]+$|0[xX][0-9a-fA-F]*$)[\w-]{1,63}$"
_HOST_FORMS = [{"type": "string", "pattern": _HOST_NAME}, {"format": "ipv4"}, {"format": "ipv6"}]
"""Describes in OpenAPI what `_is_host_pattern` accepts."""
ANY_HOST = "*"

_Host = Annotated[str, Meta(extra_json_schema={"anyOf": [*_HOST_FORMS, {"const": ANY_HOST}]})]
_NAME = Param(
    "The name of the secret.",
    shape=Annotated[str, Meta(pattern=r"^(?!.*(\.hosts|__HOSTS)$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}$")],
)


class SecretBody(RequestBody):
    """A request to store a secret.

    `hosts`: the only hosts that may receive the secret; `*.example.org` means its subdomains. Default: any host, or
    the hosts that the secret is bound to already. `["*"]` lifts that binding.

    `nodes`: the names of the only nodes that store it. Default: all nodes, or the limit that the secret has already.
    `["*"]` lifts that limit.
    """

    value: Annotated[str, Meta(extra_json_schema={"minLength": 1, "maxLength": MAX_VALUE_LENGTH})]
    hosts: Annotated[list[_Host], Meta(extra_json_schema={"minItems": 1})] | None = None
    nodes: Annotated[list[Annotated[str, Meta(min_length=1, max_length=64)]], Meta(max_length=100)] = []


def _check_secret_name(name: Annotated[str, _NAME], caller: Caller) -> str:
    if not is_valid_secret_name(name):
        raise build_parameter_error(
            "name",
            "is not a valid name for a secret",
            value=name[:64],
            allowed="1 to 64 letters, digits, _ . -, not beginning with . or - and not ending in .hosts or __HOSTS",
        )
    if caller.tenant is not None and not owns_secret(caller.tenant, name):
        raise build_refusal(
            403, "tenant", f"the secrets of your tenant begin with its name: write {caller.tenant}.{name}"
        )
    return name


SecretName = Annotated[str, From(_check_secret_name)]


class SecretService(Service):
    tag = "secrets"
    shared_records = (SecretHistory, SecretCatalog, RotationRecords)
    """A node that returns gets them in this order, so it has the history of a version before the version."""

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._distribution = SecretDistribution(host)
        tester = ConnectionTester(host)
        self._rotations = RotationKeeper(host)
        self.parts = (self._distribution, self._rotations, tester, ConnectionRoutes(host, self._distribution, tester))

    @get("/v1/secrets", role="viewer", scope="tenant")
    async def list_secrets(self, caller: Caller) -> list[Secret]:
        """List the secrets of all live nodes, without their values.

        If nodes bind a secret to different hosts, it is listed once per binding. A tenant sees only the secrets that
        its tasks may use.
        """
        policy = self.host.quotas.get_policy(caller.tenant or "") or TenantPolicy()
        live = self.host.core.ownership.get_live_nodes()
        holders = group_pairs(
            ((name, info.bindings.get(name)), info.name)
            for node, info in self.host.node_info.items()
            if node in live
            for name in info.secrets
        )

        secrets = []
        for (name, hosts), nodes in sorted(holders.items(), key=lambda item: (item[0][0], item[1])):
            if not is_valid_secret_name(name):  # the key of a connection
                continue
            if caller.tenant is None or may_use_secret(caller.tenant, policy, name):
                limit = list(self._distribution.get_limit(name))
                bound = None if hosts is None else list(hosts)
                secrets.append(Secret(name=name, hosts=bound, nodes=sorted(nodes), limited_to=limit))
        return secrets

    @put("/v1/secrets/{name}", role="admin", scope="tenant", body=SecretBody, problems=(409, 422, 503), destroys=False)
    async def store_secret(self, name: SecretName, caller: Caller, request: web.Request) -> SecretChange:
        """Store a secret on all nodes, or on those in `nodes`.

        Live nodes write it to their data directories at once. `failed` names those that did not. Other nodes fetch it
        when they join or return.
        """
        body = await _read_secret(request)
        holder = next((info for info in self.host.node_info.values() if name in info.secrets), None)
        before = holder and {"hosts": holder.bindings.get(name)}
        if caller.tenant and before is None:
            self._require_quota(caller.tenant)
        self._distribution.require_room(caller.tenant, name)
        hosts = self._choose_hosts(name, body.hosts)
        record_change(request, before, {"hosts": hosts, "value": MASK})
        nodes = self._distribution.choose_nodes(name, body.nodes)
        change = await self._distribution.publish_change(name, SecretValue(body.value, hosts), nodes, who=caller.name)
        return replace(change, hosts=hosts)

    def _choose_hosts(self, name: str, wanted: list[str] | None) -> list[str] | None:
        """Return the hosts for a new value, by default those of the old one; None for any host."""
        if wanted is not None:
            return None if ANY_HOST in wanted else wanted

        live = self.host.core.ownership.get_live_nodes()
        holders = (info for node, info in self.host.node_info.items() if node in live and name in info.bindings)
        bindings = {frozenset(info.bindings[name]) for info in holders}
        if len(bindings) > 1:  # files or variables of the operator
            raise build_refusal(
                409,
                "different-hosts",
                f"the nodes bind {name} to different hosts, which `collect secrets list` shows; name the hosts of the "
                "new value with --host",
            )
        return sorted(bindings.pop()) if bindings else None

    def _require_quota(self, tenant: str) -> None:
        limit = self._distribution.get_max_secrets(tenant)
        if len(self.list_owned(tenant)["secrets"]) >= limit:
            remedy = f"delete one, or ask an admin of the mesh for `collect tenant set {tenant} max_secrets=NUMBER`"
            raise build_refusal(403, "too-many-secrets", f"the tenant {tenant} may store {limit:,} secrets; {remedy}")

    @delete("/v1/secrets/{name}", role="admin", scope="tenant", problems=(404, 503), destroys=False)
    async def delete_secret(self, name: SecretName, caller: Caller) -> SecretChange:
        """Delete a secret on all nodes. Nodes that are away delete it when they return."""
        known = self._distribution.catalog.get(name.encode())
        change = await self._distribution.publish_change(name, None, who=caller.name)
        if not (change.nodes or change.failed) and (known is None or known.deleted):
            raise build_not_found(f"no live node has the secret {name!r}; `collect secrets list` names them")
        return change

    def list_owned(self, tenant: str) -> Mapping[str, Sequence[str]]:
        names = {version.name for version in self._distribution.catalog.list_versions() if not version.deleted}
        names = names.union(*(info.secrets for info in self.host.node_info.values()))
        owned = [name for name in names if parse_secret_owner(name) == tenant]
        secrets = [name for name in owned if "@" not in name]
        connections = [name.partition("@")[0] for name in owned if "@" in name]
        return {"secrets": secrets, "connections": connections}

    def forget_tenant(self, tenant: str) -> None:
        self._distribution.delete_orphaned_values({tenant: self.host.settings.get_tenant_epoch(tenant)})

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        self._distribution.delete_orphaned_values(epochs)
        await self._distribution.delete_orphaned_versions(epochs)

    async def run(self) -> None:
        async with run_concurrently(self._distribution.sync_forever(), self._rotations.update_files_forever()) as loops:
            await asyncio.gather(*loops)


async def _read_secret(request: web.Request) -> SecretBody:
    """Read the body. Errors never echo the input, because it may be the secret value in the wrong place."""
    try:
        body, _ = await read_typed_body(request, SecretBody)
    except Refused as refused:
        for item in refused.problem.errors:
            item.value = None
        raise

    problems = SpecProblems()
    if not 0 < len(body.value) <= MAX_VALUE_LENGTH:
        problems.add("/value", f"must have 1 to {MAX_VALUE_LENGTH} characters", value=MASK)
    if len(" ".join(body.hosts or ())) > MAX_HOSTS_LENGTH:
        problems.add(
            "/hosts", f"has more than {MAX_HOSTS_LENGTH} characters", remedy="use a pattern such as *.example.com"
        )
    if body.hosts == []:
        problems.add("/hosts", "is empty", remedy=f'name a host, or "{ANY_HOST}" to allow any')
    for index, host in enumerate(body.hosts or ()):
        if host == ANY_HOST and len(body.hosts or ()) > 1:
            problems.add(f"/hosts/{index}", "allows any host", value=host, remedy="remove it, or the other hosts")
        elif host != ANY_HOST and not _is_host_pattern(host):
            problems.add(
                f"/hosts/{index}",
                "is not a host",
                value=host,
                allowed=["api.example.com", "*.example.com", "192.0.2.7"],
                remedy="give a name or an address without scheme, port and path",
            )
    problems.refuse_if_invalid("the secret")
    return body


def _is_host_pattern(host: str) -> bool:
    try:
        normalize_host(f"x{host[1:]}" if host.startswith("*.") else host, http=True)
    except InvalidHost:
        return False
    return True
