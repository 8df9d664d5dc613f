"""Builds the HTTP application from its routes. One middleware runs the guards, and turns errors into problems."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from collect_node.schema.tasks import Problem
from node.api.connections import CONNECTIONS, ConnectionLimits
from node.api.context import CONTEXT, Context, get_request_id
from node.api.openapi import OpenApiRoutes
from node.api.response import ENCODER, PROBLEM
from node.api.route import ROUTES, Route
from node.api.sessions import SESSIONS, Sessions
from node.problems import Refused, problem

log = logging.getLogger(__name__)

_KINDS = {404: "no-such-path", 405: "method", 413: "too-large", 415: "media-type"}


Guard = Callable[[web.Request], Awaitable[None]]
"""Raises Refused to reject a request."""


Witness = Callable[[web.Request, web.StreamResponse], None]
"""Called with each request and its answer."""


def problem_middleware(limits: ConnectionLimits, guards: Sequence[Guard], witnesses: Sequence[Witness]) -> Middleware:
    """Build the only middleware. It runs the guards, turns errors into problems, and calls the witnesses."""

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = request.protocol
        limits.busy.add(connection)
        try:
            for guard in guards:
                await guard(request)
            response = await handler(request)
        except Exception as error:  # noqa: BLE001 -- `_answer_error` logs what is unexpected
            response = _answer_error(request, error)
        finally:
            limits.busy.discard(connection)
        for witness in witnesses:
            witness(request, response)
        return response

    return answer


def _answer_error(request: web.Request, error: Exception) -> web.StreamResponse:
    match error:
        case Refused():
            return problem_answer(request, error.problem, retry_after=error.retry_after)
        case web.HTTPException():
            return _http_answer(request, error)
        case ConnectionError() | web.RequestPayloadError():
            return problem_answer(request, problem(400, "broken-body", "the body is incomplete or wrongly encoded"))
        case _:
            log.error(
                "request %s failed: %s %s",
                get_request_id(request),
                request.method,
                request.path,
                exc_info=error,
            )
            return problem_answer(request, problem(500, "internal", "the node failed; its log has the request id"))


def problem_answer(request: web.Request, told: Problem, *, retry_after: float | None = None) -> web.Response:
    """The problem as an answer, with the request's id. `retry_after`: seconds, rounded up."""
    headers = {} if retry_after is None else {"Retry-After": str(max(1, -int(-retry_after // 1)))}
    if told.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    body = ENCODER.encode(msgspec.structs.replace(told, request_id=get_request_id(request)))
    return web.Response(body=body, status=told.status, content_type=PROBLEM, headers=headers)


def _http_answer(request: web.Request, error: web.HTTPException) -> web.StreamResponse:
    """Convert aiohttp's own refusals. OPTIONS on a known path is answered, without any cross-origin permission."""
    allow = error.headers.get("Allow")
    if isinstance(error, web.HTTPMethodNotAllowed) and request.method == "OPTIONS":
        return web.Response(status=204, headers={"Allow": ", ".join(sorted(error.allowed_methods))})
    told = problem(error.status, _KINDS.get(error.status, "http"), _detail(request, error))
    answer = problem_answer(request, told)
    if allow:
        answer.headers["Allow"] = allow
    return answer


def _detail(request: web.Request, error: web.HTTPException) -> str:
    match error:
        case web.HTTPNotFound():
            return f"there is nothing at {request.path[:200]}; /openapi.json lists what there is"
        case web.HTTPMethodNotAllowed():
            return f"{request.method[:20]} is not allowed here; use {', '.join(sorted(error.allowed_methods))}"
        case web.HTTPRequestEntityTooLarge():
            return error.text or error.reason
        case _:
            return error.reason


MAX_BODY = 1024 * 1024
"""Maximum bytes in a request body, except for a batch."""


def create_app(
    routes: Iterable[Route],
    *,
    node_id: str,
    version: str,
    guards: Sequence[Guard] = (),
    witnesses: Sequence[Witness] = (),
) -> web.Application:
    """Build the application from these routes. `guards`: may refuse any request. `witnesses`: see each answer.

    Raises ValueError if two routes have the same method and path.
    """
    ordered = OpenApiRoutes(routes, version).routes
    doubles = [at for at, count in Counter((r.method, r.path) for r in ordered).items() if count > 1]
    if doubles:
        raise ValueError(f"two operations share {' '.join(doubles[0])}")
    limits = ConnectionLimits()
    common_headers = {
        "Server": "collect-node",  # aiohttp's default reveals its version
        "X-Collect-Node": node_id,
        "X-Content-Type-Options": "nosniff",
    }

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        headers = response.headers
        headers.update(common_headers)
        headers["X-Request-Id"] = get_request_id(request)
        headers.setdefault("Cache-Control", "no-store")

    app = web.Application(middlewares=[problem_middleware(limits, guards, witnesses)], client_max_size=MAX_BODY)
    app[CONTEXT], app[CONNECTIONS], app[SESSIONS] = Context(node_id=node_id), limits, Sessions()
    app.on_response_prepare.append(add_headers)
    app.on_shutdown.append(_close)
    app[ROUTES] = {
        app.router.add_route(method, route.path, route.answer_request): route
        for route in ordered
        for method in ((route.method, "HEAD") if route.method == "GET" else (route.method,))
    }
    return app


async def _close(app: web.Application) -> None:
    app[CONTEXT].closing.set()
