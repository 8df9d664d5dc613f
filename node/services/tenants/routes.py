"""/v1/tenants: what each tenant may use, and what it uses."""

from typing import Any

import msgspec
from aiohttp import web

from collect_node.schema.access import Tenant, TenantPolicy
from collect_node.schema.spec import Name
from collect_node.schema.tasks import ProblemItem
from node.api.context import CALLER, record_change
from node.api.request import check_parameters, decode_json, read_body
from node.api.response import json_answer
from node.api.route import Parameter, Route, own_tenant, part
from node.problems import bad_parameter, invalid
from node.services.tenants.tenants import Tenants


async def listing(request: web.Request) -> web.Response:
    check_parameters(request)
    found = await part(request, Tenants).all()
    return json_answer([tenant for tenant in found if own_tenant(request) in (None, tenant.name)])


async def read(request: web.Request) -> web.Response:
    return json_answer(await part(request, Tenants).get(_name(request)))


async def create(request: web.Request) -> web.Response:
    """From now on its new tasks use only its own folder, public addresses, its own secrets, and what you name here."""
    tenant = await part(request, Tenants).create(
        _name(request), await _table(request), who=request[CALLER].name
    )
    record_change(request, None, tenant.policy)
    return json_answer(tenant, status=201)


async def change(request: web.Request) -> web.Response:
    """Keys that the body omits keep their values. null removes a quota."""
    tenants, name, table = part(request, Tenants), _name(request), await _table(request)
    before = tenants.policy(name)
    tenant = await tenants.change(name, table, who=request[CALLER].name)
    record_change(request, before, tenant.policy)
    return json_answer(tenant)


async def delete(request: web.Request) -> web.Response:
    """Its tokens are revoked. Its folder and its secrets stay."""
    tenant = await part(request, Tenants).delete(_name(request), who=request[CALLER].name)
    record_change(request, tenant.policy, None)
    return json_answer(tenant)


def _name(request: web.Request) -> str:
    check_parameters(request)
    name = request.match_info["tenant"]
    try:
        return msgspec.convert(name, Name)
    except msgspec.ValidationError:
        raise bad_parameter("tenant", "is 1 to 63 of a-z, 0-9 and -", value=name[:64]) from None


async def _table(request: web.Request) -> dict[str, Any]:
    table = decode_json(await read_body(request) or b"{}")
    if not isinstance(table, dict):
        raise invalid(
            [ProblemItem(pointer="", message='expected a table, such as {"weight": 3}')], "the tenant"
        )
    return table


_PATH = "/v1/tenants/{tenant}"
_TENANT = (Parameter("tenant", "The name of the tenant.", Name, "path", required=True),)

ROUTES = (
    Route(
        method="GET", path="/v1/tenants", handler=listing, name="list_tenants", tag="tenants", role="viewer",
        scope="tenant", about="The tenants, with their quotas and their use.", answers={200: list[Tenant]},
    ),
    Route(
        method="GET", path=_PATH, handler=read, name="read_tenant", tag="tenants", role="viewer", scope="tenant",
        about="One tenant.", parameters=_TENANT, answers={200: Tenant}, problems=(404,),
    ),
    Route(
        method="POST", path=_PATH, handler=create, name="create_tenant", tag="tenants", role="admin",
        about="Create a tenant.", parameters=_TENANT, body=TenantPolicy, body_required=False, answers={201: Tenant},
        problems=(409, 412, 422, 503),
    ),
    Route(
        method="PATCH", path=_PATH, handler=change, name="change_tenant", tag="tenants", role="admin",
        about="Change what a tenant may use.", parameters=_TENANT, body=TenantPolicy, body_required=False,
        answers={200: Tenant}, problems=(404, 412, 422, 503),
    ),
    Route(
        method="DELETE", path=_PATH, handler=delete, name="delete_tenant", tag="tenants", role="admin",
        about="Delete a tenant that has no tasks.", parameters=_TENANT, answers={200: Tenant},
        problems=(404, 409, 412, 422, 503),
    ),
)  # fmt: skip
