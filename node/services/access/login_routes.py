"""/v1/login: get an access token by signing in with OpenID Connect."""

from functools import partial

from aiohttp import web

from collect_node.schema.access import CreatedAccessToken, LoginCode, LoginOffer, LoginStart
from collect_node.schema.tasks import Problem
from node.api.context import CALLER, Caller
from node.api.request import check_parameters, read_table
from node.api.response import json_answer
from node.api.route import Parameter, Route, part
from node.runtime.settings import MeshSettings
from node.services.access.oidc import PROVIDER, Oidc
from node.services.access.tokens import Tokens


async def offer(request: web.Request) -> web.Response:
    check_parameters(request)
    return json_answer(LoginOffer(part(request, MeshSettings).get(PROVIDER) is not None))


async def begin(request: web.Request) -> web.Response:
    check_parameters(request, "redirect_uri")
    return json_answer(await part(request, Oidc).begin(request.query.get("redirect_uri", "")))


async def finish(request: web.Request) -> web.Response:
    check_parameters(request)
    given, _ = await read_table(request, LoginCode)
    provider = part(request, Oidc).provider()
    name, rule = await part(request, Oidc).finish(provider, given)
    made = await part(request, Tokens).create(
        name, rule.role, provider.expires, tenant=rule.tenant, login=True
    )
    request[CALLER] = Caller(name, rule.role, rule.tenant)  # for the audit log
    return json_answer(made, status=201)


_route = partial(Route, tag="access", open=True)

ROUTES = (
    _route(
        method="GET",
        path="/v1/login",
        handler=offer,
        name="read_login",
        about="How people can sign in.",
        answers={200: LoginOffer, 400: Problem},
    ),
    _route(
        method="GET",
        path="/v1/login/start",
        handler=begin,
        name="start_login",
        about="Where a browser signs in.",
        parameters=(
            Parameter("redirect_uri", "Where the provider sends the browser afterwards.", required=True),
        ),
        answers={200: LoginStart},
        problems=(404, 502),
    ),
    _route(
        method="POST",
        path="/v1/login",
        handler=finish,
        name="login",
        about="Exchange the code of a sign-in for an access token.",
        body=LoginCode,
        answers={201: CreatedAccessToken},
        problems=(404, 409, 422, 502, 503),
    ),
)
