"""Lists the operations of the HTTP API, from the decorators of its routes."""

import importlib
import sys
from itertools import groupby

from node.api.openapi import OpenApiRoutes
from node.api.route import PATH_VARIABLE, Route, find_routes
from tests.tools.references.markdown import render_table

TENANT_GETS = {"mesh": "a refusal", "tenant": "its own part", "shared": "everything"}
METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")


def list_routes() -> tuple[Route, ...]:
    """List all routes of a node. They are unbound, so they can be described but not called."""
    importlib.import_module("node.services.catalog")
    classes = [
        value
        for name, module in sorted(sys.modules.items())
        if name.startswith(("node.services.", "node.features.sites."))
        for value in vars(module).values()
        if isinstance(value, type) and value.__module__ == name
    ]
    return OpenApiRoutes([route for kind in classes for route in find_routes(kind)], "1").routes


def render_operations() -> str:
    routes = sorted(list_routes(), key=lambda route: (route.tag, _format_path(route), METHODS.index(route.method)))
    head = ("operation", "lowest role", "a tenant gets", "summary")
    return "\n\n".join(
        f"### {tag.capitalize()}\n\n{render_table(head, [_describe_route(route) for route in group])}"
        for tag, group in groupby(routes, key=lambda route: route.tag)
    )


def _describe_route(route: Route) -> tuple[str, ...]:
    operation = f"`{route.method} {_format_path(route)}`"
    if route.open:
        return operation, "no token", TENANT_GETS["shared"], route.about
    return operation, f"`{route.role}`", TENANT_GETS[route.scope], route.about


def _format_path(route: Route) -> str:
    """A variable with only one possible value is replaced by that value, as in /openapi.json."""
    return PATH_VARIABLE.sub(lambda match: match[2] or f"{{{match[1]}}}", route.path)
