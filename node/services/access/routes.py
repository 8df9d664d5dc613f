"""/v1/access-tokens: the tokens that clients use to call the API."""

from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.schema.access import AccessToken, CreatedAccessToken, Role
from collect_node.schema.spec import Name
from node.api.auth import OWNER
from node.api.context import CALLER, record_change
from node.api.request import check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Route, own_tenant, part
from node.problems import invalid
from node.security.access_tokens import NAME
from node.services.access.tokens import Tokens
from node.spec.model import Section
from node.spec.problems import Problems

LONGEST = 3650 * 86_400
"""Seconds from now to the latest expiry."""


Life = Annotated[
    float,
    Meta(
        description='Seconds, or text such as "30d".',
        extra_json_schema={"minimum": 1, "maximum": LONGEST},
    ),
]


class AccessTokenBody(Section):
    """`role`: what the token allows. `expires`: its lifetime; by default it is valid until revoked.

    `tenant`: where the role applies; by default your own tenant, or the whole mesh if you have none.
    """

    name: Annotated[str, Meta(extra_json_schema={"pattern": f"^{NAME.pattern}$"})]
    role: Role
    expires: Life | None = None
    tenant: Name | None = None


async def create(request: web.Request) -> web.Response:
    """The answer is the only place where the token is ever shown. It expires no later than your own token."""
    check_parameters(request)
    body, _ = await read_table(request, AccessTokenBody)
    problems = Problems()
    if not NAME.fullmatch(body.name) or body.name == OWNER.name:
        problems.add("/name", "is not a valid name for a token", value=body.name[:64], allowed=_NAMES)
    if body.expires is not None and not 1 <= body.expires <= LONGEST:
        problems.add("/expires", f"must be from 1s to {LONGEST // 86_400}d", value=body.expires)
    own = own_tenant(request)
    if own is not None:
        part(request, Tokens).require_room(own)
        if body.tenant not in (None, own):
            problems.add(
                "/tenant", f"your token is for the tenant {own!r}", value=body.tenant, remedy="leave it out"
            )
    if problems.items:
        raise invalid(problems.items, "the access token")
    created = await part(request, Tokens).create(
        body.name, body.role, body.expires, tenant=own or body.tenant, latest=request[CALLER].expires
    )
    record_change(
        request, None, {key: getattr(created, key) for key in ("id", "role", "tenant", "expires_at")}
    )
    return json_answer(created, status=201, headers={"Location": f"/v1/access-tokens/{created.name}"})


_NAMES = f"1 to 63 letters, digits or . _ @ -, but not {OWNER.name}"


async def listing(request: web.Request) -> web.Response:
    """Includes revoked tokens, and tokens that expired less than a week ago."""
    check_parameters(request)
    return json_answer(part(request, Tokens).all(own_tenant(request)))


async def revoke(request: web.Request) -> web.Response:
    """All live nodes refuse it within a second. Nodes that are cut off learn of it when they reconnect."""
    check_parameters(request)
    return json_answer(await part(request, Tokens).revoke(request.match_info["name"], own_tenant(request)))


ROUTES = (
    Route(
        method="POST",
        path="/v1/access-tokens",
        handler=create,
        name="create_access_token",
        about="Create an access token.",
        tag="access",
        role="admin",
        scope="tenant",
        body=AccessTokenBody,
        answers={201: CreatedAccessToken},
        problems=(404, 409, 422, 503),
    ),
    Route(
        method="GET",
        path="/v1/access-tokens",
        handler=listing,
        name="list_access_tokens",
        about="The access tokens, without their secrets.",
        tag="access",
        role="admin",
        scope="tenant",
        answers={200: list[AccessToken]},
    ),
    Route(
        method="DELETE",
        path="/v1/access-tokens/{name}",
        handler=revoke,
        name="revoke_access_token",
        about="Revoke an access token, by name or id.",
        tag="access",
        role="admin",
        scope="tenant",
        answers={200: list[AccessToken]},
        problems=(404, 409, 503),
    ),
)
