"""Declares the operations of the API: `@get`, `@post`, `@put`, `@patch` and `@delete` turn a method into a route.

The method's name is the operation's id, and its docstring is the description. `node.api.signature` explains the
arguments. The method returns a value that is sent as JSON, a `Reply` to add headers, or a response of aiohttp.
"""

import dataclasses
import functools
import inspect
import re
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Literal, Protocol, TypedDict, TypeVar, Unpack, get_args, get_origin

import msgspec
from aiohttp import web

from collect_node.schema.access import Role
from collect_node.schema.losses import UNCONFIRMED
from node.api.request import Nothing, check_parameters, read_typed_body
from node.api.response import JSON, NDJSON, Reply, respond_json, respond_list
from node.api.signature import Param, RequestSignature

Endpoint = Callable[..., Awaitable[Any]]
E = TypeVar("E", bound=Endpoint)
Scope = Literal["mesh", "tenant", "shared"]

METHODS_WITH_BODY = frozenset({"POST", "PUT", "PATCH"})
PATH_VARIABLE = re.compile(r"\{(\w+)(?::([^}]*))?\}")
_ACTIONS = re.compile(r"(?<=\{action:)[^}]*")


class RouteOptions(TypedDict, total=False):
    """The keywords of the decorators.

    Attributes:
        role: The lowest role that may use the route. Every route that is not `open` must name one.
        scope: What a tenant's token gets. "mesh", the default: a refusal. "tenant": its own part, because the method
            filters by tenant. "shared": the same as everyone, because the answer reveals nothing about any tenant.
        open: The route needs no token.
        destroys: Whether the operation can destroy data. Every route except GET must say so. If it can, the method
            takes an argument of the type `Confirmed`, and calls `require_confirmation`.
        problems: The statuses of the method's own refusals. The statuses for invalid parameters, bodies and tokens are
            added.
        status: The status of a successful answer; by default 200.
        answers: Status -> type of the answer, if the return type does not say it.
        answer_media: The media types of the answer. With NDJSON among them, a list is sent as lines on request.
        body: The type of a body that the method reads from the request itself. A POST, PUT or PATCH without a body
            accepts only an empty table; give None to leave that out of /openapi.json.
        body_required: By default, a body is described as required unless all its fields have defaults.
        media: The media types of the body.
        name: The operation's id, if it is not the method's name.
        tag: The operation's group in /openapi.json; by default the attribute `tag` of the class.
        strict: False to ignore unknown query parameters.
        long_poll: The method waits for an event on purpose, so its time does not count as latency.
        submits: The operation creates tasks, so an overloaded node may refuse it.

    """

    role: Role
    scope: Scope
    open: bool
    destroys: bool
    problems: tuple[int, ...]
    status: int
    answers: dict[int, Any]
    answer_media: tuple[str, ...]
    body: Any
    body_required: bool
    media: tuple[str, ...]
    name: str
    tag: str
    strict: bool
    long_poll: bool
    submits: bool


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Route:
    """One operation. `RouteOptions` explains the fields. `parsed_body`: the struct that is read before the call."""

    method: str
    path: str
    handler: Endpoint
    signature: RequestSignature
    name: str
    about: str
    tag: str = ""
    parameters: tuple[Param, ...] = ()
    body: Any = None
    parsed_body: Any = None
    body_required: bool = True
    media: tuple[str, ...] = (JSON,)
    status: int = 200
    answers: dict[int, Any]
    answer_media: tuple[str, ...] = (JSON,)
    problems: tuple[int, ...] = ()
    role: Role | None = None
    scope: Scope = "mesh"
    open: bool = False
    destroys: bool | None = None
    strict: bool = True
    long_poll: bool = False
    submits: bool = False

    @property
    def is_queued(self) -> bool:
        """Whether requests pass through the `RequestQueue`. Probes, metrics and the files of the page do not."""
        is_read = self.method == "GET" and self.path.startswith("/v1/") and not self.open
        return is_read or self.submits

    async def answer_request(self, request: web.Request) -> web.StreamResponse:
        """Read the arguments, call the method, and encode its result."""
        if request.query and self.strict:
            check_parameters(request, *(param.name for param in self.parameters if param.where == "query"))
        arguments = self.signature.read_arguments(request)
        if self.parsed_body is not None:  # it is checked even if the method takes none, and must then be empty
            body, _ = await read_typed_body(request, self.parsed_body)
            if self.signature.body is not None:
                arguments["body"] = body

        result = await self.handler(**arguments)
        if isinstance(result, web.StreamResponse):
            return result
        if isinstance(result, Reply):
            return respond_json(result.value, status=result.status or self.status, headers=result.headers)
        if NDJSON in self.answer_media:
            return respond_list(request, result)
        return respond_json(result, status=self.status)


def declare_route(method: str, path: str, **options: Unpack[RouteOptions]) -> Callable[[E], E]:
    """Make a decorator that declares a route. A method can have several.

    A path with `{action:pause|resume}` declares one route for each action. The action then replaces `{action}` in
    `name` and in the summary.
    """

    def attach_routes(function: E) -> E:
        routes = _expand_action_routes(_build_route(method, path, function, options))
        vars(function).setdefault("routes", []).extend(routes)
        return function

    return attach_routes


def _bind_method(method: str) -> "_Decorator":
    return functools.partial(declare_route, method)


class _Decorator(Protocol):
    def __call__(self, path: str, **options: Unpack[RouteOptions]) -> Callable[[E], E]: ...


get, post, put, patch, delete = map(_bind_method, ("GET", "POST", "PUT", "PATCH", "DELETE"))


def _build_route(method: str, path: str, function: Endpoint, options: RouteOptions) -> Route:
    signature = RequestSignature(function, [name for name, _ in PATH_VARIABLE.findall(path)])
    parsed_body = signature.body
    if parsed_body is None and method in METHODS_WITH_BODY and options.get("body") is None:
        parsed_body = Nothing
    body = options.get("body", parsed_body)

    problems = list(options.get("problems", ()))
    if parsed_body:
        problems.append(422)
    if options.get("destroys"):
        problems.append(UNCONFIRMED)

    # The options override what is derived from the function.
    fields: dict[str, Any] = {
        "name": function.__name__,
        "body": body,
        "body_required": not _has_only_defaults(body),
        "answers": {options.get("status", 200): _derive_answer_type(function)},
        **options,
        "problems": tuple(problems),
    }
    return Route(
        method=method,
        path=path,
        handler=function,
        signature=signature,
        about=signature.summary,
        parameters=tuple({(param.where, param.name): param for param in signature.list_params()}.values()),
        parsed_body=parsed_body,
        **fields,
    )


def _has_only_defaults(body: Any) -> bool:
    is_struct = isinstance(body, type) and issubclass(body, msgspec.Struct)
    return is_struct and not any(field.required for field in msgspec.structs.fields(body))


def _derive_answer_type(function: Endpoint) -> Any:
    """Derive the answer's type for /openapi.json from the return type. A response of aiohttp is described as text."""
    returned = function.__annotations__["return"]
    if returned in (web.Response, web.StreamResponse):
        return str
    origin: object = get_origin(returned)
    return get_args(returned)[0] if origin is Reply else returned


def _expand_action_routes(route: Route) -> list[Route]:
    actions = _ACTIONS.search(route.path)
    if actions is None:
        return [route]
    return [
        dataclasses.replace(
            route,
            path=_ACTIONS.sub(action, route.path),
            name=route.name.format(action=action),
            about=route.about.replace("{action}", action),
            parameters=tuple(param for param in route.parameters if param.name != "action"),
        )
        for action in actions[0].split("|")
    ]


def find_routes(owner: Any) -> Iterator[Route]:
    """List the routes of an object, bound to it. Given a class, list them unbound, which is enough to describe them."""
    for name, function in inspect.getmembers(owner if isinstance(owner, type) else type(owner), inspect.isfunction):
        for route in vars(function).get("routes", ()):
            yield dataclasses.replace(route, handler=getattr(owner, name), tag=route.tag or owner.tag)


ROUTES = web.AppKey("routes", dict[web.AbstractRoute, Route])


def get_route(request: web.Request) -> Route | None:
    """Return the request's route, or None if no route matches its path and method."""
    return request.app[ROUTES].get(request.match_info.route)
