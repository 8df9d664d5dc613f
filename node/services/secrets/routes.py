"""/v1/secrets: which secrets the nodes have, and where they may go. Values are never returned."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.plugin.hosts import InvalidHost, normalize_host
from collect_node.schema.access import Secret, SecretChange
from node.api.context import record_change
from node.api.request import check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Parameter, Route, own_tenant, part
from node.execution.secrets import valid_name
from node.problems import Refused, bad_parameter, invalid, refuse
from node.services.secrets.mesh_secrets import MeshSecrets
from node.spec.model import Section
from node.spec.problems import MASK, Problems
from node.spec.tenant_grants import owns_secret

LONGEST = 64 * 1024
"""Maximum characters in a value. Certificates and keys have a few thousand."""
OF_A_TENANT = 200
"""Maximum secrets per tenant. Every node sends all others the names and hosts of its secrets."""
MOST_HOSTS = 4096
"""Maximum characters in all hosts of a secret together."""
_HOST_NAME = r"^(?=.{1,253}$)(\*\.)?([\w-]{1,63}\.)*(?![0-9]+$|0[xX][0-9a-fA-F]*$)[\w-]{1,63}$"
_HOST_FORMS = [{"type": "string", "pattern": _HOST_NAME}, {"format": "ipv4"}, {"format": "ipv6"}]
"""Describes in OpenAPI what `_is_pattern` accepts."""

_Host = Annotated[str, Meta(extra_json_schema={"anyOf": _HOST_FORMS})]


class SecretBody(Section):
    """`hosts`: the only hosts that may receive the secret; `*.example.org` means its subdomains. Default: any host."""

    value: Annotated[str, Meta(extra_json_schema={"minLength": 1, "maxLength": LONGEST})]
    hosts: Annotated[list[_Host], Meta(extra_json_schema={"minItems": 1})] | None = None


async def store(request: web.Request) -> web.Response:
    """Every live node writes it to its data directory. `failed` names the nodes that did not."""
    check_parameters(request)
    name = _name(request)
    body = await _body(request)
    secrets = part(request, MeshSecrets).secrets(own_tenant(request))
    known = [secret for secret in secrets if secret.name == name]
    if own_tenant(request) and not known and len(secrets) >= OF_A_TENANT:
        raise refuse(403, "too-many-secrets", f"a tenant may store {OF_A_TENANT} secrets: delete one first")
    record_change(request, {"hosts": known[0].hosts} if known else None, {"hosts": body.hosts, "value": MASK})
    return json_answer(await part(request, MeshSecrets).store(name, body.value, body.hosts))


async def delete(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(await part(request, MeshSecrets).delete(_name(request)))


async def read(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(part(request, MeshSecrets).secrets(own_tenant(request)))


def _name(request: web.Request) -> str:
    name = request.match_info["name"]
    if not valid_name(name):
        allowed = "1 to 64 letters, digits, _ . -, not ending in .hosts or __HOSTS"
        raise bad_parameter("name", "is not a valid name for a secret", value=name[:64], allowed=allowed)
    own = own_tenant(request)
    if own is not None and not owns_secret(own, name):
        raise refuse(403, "tenant", f"the secrets of your tenant begin with its name: write {own}.{name}")
    return name


async def _body(request: web.Request) -> SecretBody:
    """Read the body. Errors never echo the input, because it may be the secret value in the wrong place."""
    try:
        body, _ = await read_table(request, SecretBody)
    except Refused as refused:
        for item in refused.problem.errors:
            item.value = None
        raise
    problems = Problems()
    if not 0 < len(body.value) <= LONGEST:
        problems.add("/value", f"must have 1 to {LONGEST} characters", value=MASK)
    if len(" ".join(body.hosts or ())) > MOST_HOSTS:
        problems.add(
            "/hosts", f"has more than {MOST_HOSTS} characters", remedy="use a pattern such as *.example.com"
        )
    if body.hosts == []:
        problems.add("/hosts", "is empty", remedy="name a host, or leave out hosts to allow any")
    for index, host in enumerate(body.hosts or ()):
        if not _is_pattern(host):
            remedy = "give a name or an address without scheme, port and path"
            allowed = ["api.example.com", "*.example.com", "192.0.2.7"]
            problems.add(f"/hosts/{index}", "is not a host", value=host, allowed=allowed, remedy=remedy)
    if problems.items:
        raise invalid(problems.items, "the secret")
    return body


def _is_pattern(host: str) -> bool:
    try:
        normalize_host(f"x{host[1:]}" if host.startswith("*.") else host, http=True)
    except InvalidHost:
        return False
    return True


_PATH = "/v1/secrets/{name}"
_SECRET = Parameter(
    "name",
    "The name of the secret.",
    Annotated[str, Meta(pattern=r"^(?!.*(\.hosts|__HOSTS)$)[A-Za-z0-9_.-]{1,64}$")],
    "path",
    required=True,
)

ROUTES = (
    Route(
        method="GET", path="/v1/secrets", handler=read, name="list_secrets", tag="secrets", role="viewer",
        about="The secrets of all live nodes, without their values.", scope="tenant", answers={200: list[Secret]},
    ),
    Route(
        method="PUT", path=_PATH, handler=store, name="store_secret", about="Store a secret on all live nodes.",
        tag="secrets", role="admin", scope="tenant", parameters=(_SECRET,), body=SecretBody,
        answers={200: SecretChange}, problems=(422,),
    ),
    Route(
        method="DELETE", path=_PATH, handler=delete, name="delete_secret", tag="secrets", role="admin", scope="tenant",
        about="Delete a secret on all live nodes.", parameters=(_SECRET,), answers={200: SecretChange}, problems=(404,),
    ),
)  # fmt: skip
