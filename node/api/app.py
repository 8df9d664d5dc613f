"""Builds the HTTP application from its routes. One middleware runs the guards, and turns errors into problems."""

import logging
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from collect_node.schema.tasks import Problem
from node.api.connections import CONNECTIONS, ConnectionLimits
from node.api.context import CONTEXT, RECEIVED_AT, ApiContext, get_request_id
from node.api.openapi import OpenApiRoutes
from node.api.response import ENCODER, PROBLEM, EarlyResponse, mask_for_viewer
from node.api.route import ROUTES, Route
from node.base.problems import Refused, build_problem

log = logging.getLogger(__name__)

_KINDS = {404: "no-such-path", 405: "method", 413: "too-large", 415: "media-type"}


Guard = Callable[[web.Request], Awaitable[None]]
"""Raises Refused to reject a request."""


ResponseHook = Callable[[web.Request, web.StreamResponse], None]
"""Called with each request and its response."""


def build_middleware(
    limits: ConnectionLimits, guards: Sequence[Guard], response_hooks: Sequence[ResponseHook]
) -> Middleware:
    """Build the only middleware. It runs the guards, turns errors into problems, and calls the response hooks.

    It also masks every answer to a viewer, so that no route can forget it.
    """

    @web.middleware
    async def handle_request(request: web.Request, handler: Handler) -> web.StreamResponse:
        request[RECEIVED_AT] = time.perf_counter()
        connection = request.protocol
        limits.busy.add(connection)
        try:
            for guard in guards:
                await guard(request)
            response = await handler(request)
        except Exception as error:  # noqa: BLE001 -- `build_error_response` logs what is unexpected
            response = build_error_response(request, error)
        finally:
            limits.busy.discard(connection)
        if isinstance(response, web.Response) and isinstance(response.body, bytes):
            response.body = mask_for_viewer(request, response.body, response.content_type)
        for hook in response_hooks:
            hook(request, response)
        return response

    return handle_request


def build_error_response(request: web.Request, error: Exception) -> web.StreamResponse:
    """Build the response for an exception that a guard or a route has raised. An unexpected one is logged."""
    match error:
        case EarlyResponse():
            return error.response
        case Refused():
            return build_problem_response(request, error.problem, retry_after=error.retry_after)
        case web.HTTPException():
            return _convert_http_error(request, error)
        case ConnectionError() | web.RequestPayloadError():
            problem = build_problem(400, "broken-body", "the body is incomplete or wrongly encoded")
        case _:
            log.error("request %s failed: %s %s", get_request_id(request), request.method, request.path, exc_info=error)
            problem = build_problem(500, "internal", "the node failed; its log has the request id")
    return build_problem_response(request, problem)


def build_problem_response(request: web.Request, details: Problem, *, retry_after: float | None = None) -> web.Response:
    """Build the response for a problem, with the request's id. `retry_after`: seconds, rounded up."""
    headers = {} if retry_after is None else {"Retry-After": str(max(1, math.ceil(retry_after)))}
    if details.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    body = ENCODER.encode(msgspec.structs.replace(details, request_id=get_request_id(request)))
    return web.Response(body=body, status=details.status, content_type=PROBLEM, headers=headers)


def _convert_http_error(request: web.Request, error: web.HTTPException) -> web.StreamResponse:
    """Convert aiohttp's own refusals. OPTIONS on a known path is answered, without any cross-origin permission."""
    match error:
        case web.HTTPMethodNotAllowed():
            allowed = ", ".join(sorted(error.allowed_methods))
            if request.method == "OPTIONS":
                return web.Response(status=204, headers={"Allow": allowed})
            detail = f"{request.method[:20]} is not allowed here; use {allowed}"
        case web.HTTPNotFound():
            detail = f"there is nothing at {request.path[:200]}; /docs and /openapi.json list what there is"
        case web.HTTPRequestEntityTooLarge():
            detail = error.text or error.reason
        case _:
            detail = error.reason
    response = build_problem_response(request, build_problem(error.status, _KINDS.get(error.status, "http"), detail))
    if allow := error.headers.get("Allow"):
        response.headers["Allow"] = allow
    return response


MAX_BODY = 1024 * 1024
"""Maximum bytes in a request body, except for a batch."""


def create_app(
    routes: Iterable[Route],
    *,
    node_id: str,
    version: str,
    guards: Sequence[Guard] = (),
    response_hooks: Sequence[ResponseHook] = (),
    measure_staleness: Callable[[], float | None] = lambda: None,
) -> web.Application:
    """Build the application from these routes. `guards`: may refuse any request. `response_hooks`: see each answer.

    `measure_staleness`: gives the seconds for the header X-Collect-Staleness, or None if they are unknown.
    Raises ValueError if two routes have the same method and path.
    """
    ordered = OpenApiRoutes(routes, version).routes
    duplicates = [endpoint for endpoint, count in Counter((r.method, r.path) for r in ordered).items() if count > 1]
    if duplicates:
        raise ValueError(f"two operations share {' '.join(duplicates[0])}")

    limits = ConnectionLimits()
    common_headers = {
        "Server": "collect-node",  # aiohttp's default reveals its version
        "X-Collect-Node": node_id,
        "X-Content-Type-Options": "nosniff",
    }

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        headers = response.headers
        headers.update(common_headers)
        staleness = measure_staleness()
        headers["X-Collect-Staleness"] = "unknown" if staleness is None else str(math.ceil(staleness))
        headers["X-Request-Id"] = get_request_id(request)
        headers.setdefault("Cache-Control", "no-store")

    app = web.Application(middlewares=[build_middleware(limits, guards, response_hooks)], client_max_size=MAX_BODY)
    app[CONTEXT] = ApiContext(node_id=node_id)
    app[CONNECTIONS] = limits
    app.on_response_prepare.append(add_headers)
    app.on_shutdown.append(_on_shutdown)
    app[ROUTES] = {
        app.router.add_route(method, route.path, route.answer_request): route
        for route in ordered
        for method in ((route.method, "HEAD") if route.method == "GET" else (route.method,))
    }
    return app


async def _on_shutdown(app: web.Application) -> None:
    app[CONTEXT].closing.set()
