"""/openapi.json: the API's own description, made from the routes and the structs that the handlers use."""

import functools
from collections.abc import Iterable, Iterator, Sequence
from http import HTTPStatus
from typing import Any

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import Problem
from node.api.response import BYTES, NDJSON, PROBLEM, TOML
from node.api.route import METHODS_WITH_BODY, PATH_VARIABLE, Route, find_routes, get
from node.api.schemas import build_schemas
from node.api.signature import Param

COMMON_PROBLEMS = (400, 401, 500)
"""Error statuses that any operation except the probes can return."""
SECURITY = {
    "type": "http",
    "scheme": "bearer",
    "description": "The API token, or an access token. An operation names the lowest role that it needs: viewer, "
    "operator or admin. The API token has the role admin.",
}
BODY_PROBLEMS = (408, 413)
"""Further statuses for an operation with a body: too slow, too large."""
HEADERS = {
    "X-Collect-Node": "The id of the node that answered.",
    "X-Collect-Staleness": "Whole seconds, or `unknown`. Changes that other nodes have accepted within this time may "
    "be missing from the answer. It grows while any member is out of reach.",
    "Location": "Where to follow the work that goes on.",
}
"""The headers of successful answers. Location is described only for the status 202."""


class OpenApiRoutes:
    """Serves the description of `routes`, to which it adds its own route."""

    tag = "probes"

    def __init__(self, routes: Iterable[Route], version: str) -> None:
        # Literal paths come first, so that they match before paths with variables.
        self.routes = tuple(sorted((*routes, *find_routes(self)), key=lambda route: "{" in route.path))
        self._version = version

    @get("/openapi.json", role="viewer", scope="shared", strict=False)
    async def read_openapi(self) -> dict[str, Any]:
        """Get this description of the API."""
        return build_openapi(self.routes, self._version)


@functools.lru_cache(maxsize=2)
def build_openapi(routes: tuple[Route, ...], version: str) -> dict[str, Any]:
    """Build the OpenAPI 3.1 document of these routes."""
    types = {repr(shape): shape for shape in (Problem, *_list_route_types(routes)) if shape is not None}
    schemas, components = build_schemas(types.values())
    schema_by_type = dict(zip(types, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        # A variable with only one possible value is replaced by that value.
        path = PATH_VARIABLE.sub(lambda match: match[2] or "{" + match[1] + "}", route.path)
        paths.setdefault(path, {})[route.method.lower()] = _describe_operation(route, schema_by_type)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Collection node",
            "version": version,
            "description": "Any node of the mesh answers for all of it. Errors are application/problem+json.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": SECURITY},
            "headers": {name: {"description": text, "schema": {"type": "string"}} for name, text in HEADERS.items()},
        },
    }


def _list_route_types(routes: Sequence[Route]) -> Iterator[Any]:
    for route in routes:
        yield from (*route.answers.values(), route.body, *(parameter.shape for parameter in route.parameters))


def _describe_operation(route: Route, schema_by_type: dict[str, Any]) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.about,
        "tags": [route.tag],
        "parameters": [_describe_parameter(parameter, schema_by_type) for parameter in route.parameters],
        "responses": _describe_responses(route, schema_by_type),
        "security": [] if route.open else [{"token": [route.role]}],
        "x-scope": "shared" if route.open else route.scope,
    }
    if route.destroys is not None:
        operation["x-destroys"] = route.destroys
    if route.signature.description:
        operation["description"] = route.signature.description
    if route.body is not None:
        operation["requestBody"] = _describe_body(route, schema_by_type[repr(route.body)])
    return operation


def _describe_body(route: Route, schema: dict[str, Any]) -> dict[str, Any]:
    # Each field of a task has a default, but an empty task is refused.
    is_task = isinstance(route.body, type) and issubclass(route.body, TaskSpec)
    # A generated client needs only JSON, and openapi-python-client warns of TOML.
    media_types = [media for media in route.media if media != TOML]
    body = {"required": route.body_required or is_task, "content": _describe_content(media_types, schema)}
    if TOML in route.media:
        body["description"] = f"You can also send it as TOML, with `Content-Type: {TOML}`."
    return body


def _describe_parameter(parameter: Param, schema_by_type: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": parameter.name,
        "in": parameter.where,
        "required": parameter.required,
        "schema": schema_by_type[repr(parameter.shape)],
        **({"description": parameter.about} if parameter.about else {}),
    }


def _describe_responses(route: Route, schema_by_type: dict[str, Any]) -> dict[str, Any]:
    answers = {
        status: {} if shape is None else {"content": _describe_content(route.answer_media, schema_by_type[repr(shape)])}
        for status, shape in route.answers.items()
    }
    for status, answer in answers.items():
        names = [name for name in HEADERS if name != "Location" or status == HTTPStatus.ACCEPTED]
        answer["headers"] = {name: {"$ref": f"#/components/headers/{name}"} for name in names}
    problem = {"content": {PROBLEM: {"schema": schema_by_type[repr(Problem)]}}}
    answers |= dict.fromkeys(sorted(list_error_statuses(route)), problem)
    return {str(status): {"description": HTTPStatus(status).phrase, **content} for status, content in answers.items()}


def list_error_statuses(route: Route) -> set[int]:
    """List the statuses of all refusals that the operation may answer."""
    if route.open and not route.problems:
        return set()
    statuses = {*route.problems, *COMMON_PROBLEMS, 403}
    if route.is_queued:
        statuses.add(429)
    if route.method in METHODS_WITH_BODY:
        statuses.update(BODY_PROBLEMS)
    return statuses


def _describe_content(media_types: Iterable[str], schema: dict[str, Any]) -> dict[str, Any]:
    """Describe a body in each media type. JSON Schema cannot describe bytes, or the lines of NDJSON."""
    binary = {"type": "string", "format": "binary"}
    return {media: {"schema": binary if media in (BYTES, NDJSON) else schema} for media in media_types}
