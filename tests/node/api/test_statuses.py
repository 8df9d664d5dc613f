"""The description names every status that an operation answers, and no other."""

import functools
import io
import re
from collections.abc import Callable
from typing import Any

import pytest
from aiohttp import ClientSession

from collect_node.schema.backup import MAX_HISTORY
from node.api.app import MAX_BODY
from node.api.openapi import BODY_PROBLEMS, COMMON_PROBLEMS, problems_of
from node.api.request import read_body
from node.api.route import BODIED, Route
from tests.node.api.conftest import ROUTES
from tests.node.api.reach import statuses
from tests.node.running import RunningNode

NEVER = {
    ("create_task", 404): "a key that names no member of a group makes a new task",
    ("create_tasks", 422): "it is what a line of the answer says",
    ("reset_state", 413): "only a retry carries dead letters",
    ("discard_dead_letters", 413): "only a retry carries dead letters",
    ("delete_task", 413): "only a retry carries dead letters",
}
"""What the walk over the source cannot tell."""
PASSED_ON = {"create_tasks": {429, 503, 507}}
"""Refusals that a handler gathers first."""
UNCHECKED = {"read_openapi", "healthz", "readyz", "read_page", "read_page_file"}
"""They look at no parameter."""

Reached = Callable[[Route | Callable[..., Any]], set[int]]
EACH = pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)


@pytest.fixture(scope="module")
def reached(node: RunningNode) -> Reached:
    return functools.cache(functools.partial(statuses, operations=node.app.driver.rpc._handlers))


@EACH
def test_a_status_that_can_be_is_described(route: Route, reached: Reached) -> None:
    found = {status for status in reached(route) if (route.name, status) not in NEVER}
    assert found <= problems_of(route) | set(route.answers)


@EACH
def test_a_status_that_is_described_can_be(route: Route, reached: Reached) -> None:
    assert set(route.problems) <= reached(route) | PASSED_ON.get(route.name, set())
    assert not set(route.problems) & {*COMMON_PROBLEMS, *BODY_PROBLEMS}, "the document adds these"


def test_the_walk_finds_what_lies_deep(reached: Reached) -> None:
    assert reached(read_body) == {408}
    by_name = {route.name: reached(route) for route in ROUTES}
    assert 507 in by_name["create_task"], "from the disk, over the service and the node that is asked"
    assert 412 in by_name["pause_tasks"], "from a control of many"
    assert by_name["read_cluster"] == {400}, "a node that does not answer is left out"


def _path(route: Route) -> str:
    return re.sub(r"\{(\w+)(?::([^}]*))?\}", lambda match: match[2] or "x", route.path)


@EACH
async def test_what_is_wrong_with_any_request_is_described(http: ClientSession, route: Route) -> None:
    known, path = problems_of(route) | set(route.answers), _path(route)
    json = {"Content-Type": "application/json"}
    async with http.request(route.method, f"{path}?nonsense=1", headers=json) as response:
        assert response.status in known
        assert (response.status == 400) == (route.name not in UNCHECKED)
    if route.method in BODIED:
        large = io.BytesIO(b" " * ((2 * MAX_HISTORY if route.name == "import_tasks" else MAX_BODY) + 1))
        meant = f"{path}?all=true" if path.startswith("/v1/tasks:") else path
        async with http.request(route.method, meant, data=large, headers=json) as response:
            assert response.status == (415 if route.name == "create_tasks" else 413)
            assert response.status in known


async def test_the_routes_under_test_are_those_of_a_node(http: ClientSession) -> None:
    async with http.get("/openapi.json") as response:
        paths = (await response.json())["paths"]
    served = {operation["operationId"] for operations in paths.values() for operation in operations.values()}
    assert served == {route.name for route in ROUTES}
