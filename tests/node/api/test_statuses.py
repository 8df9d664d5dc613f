"""The description names every status that an operation answers, and no other."""

import io
import re
from collections.abc import Callable
from typing import Any

import pytest
from aiohttp import ClientSession

from collect_node.schema.backup import MAX_HISTORY
from collect_node.schema.losses import UNCONFIRMED
from collect_node.schema.sites import DELIVERY_PATH, SYNC_PATH
from node.api.app import MAX_BODY
from node.api.openapi import BODY_PROBLEMS, COMMON_PROBLEMS, list_error_statuses
from node.api.request import read_body
from node.api.route import METHODS_WITH_BODY, Route
from node.services.code import MAX_CODE_BODY
from tests.node.api.conftest import ROUTES
from tests.node.api.reach import CallGraph
from tests.node.running import RunningNode

IMPOSSIBLE_STATUSES = {
    ("add_connection", 429): "a refused search for TLS only leaves the connection as it was given",
    ("read_doctor", 422): "a connection that no node can try is left out of the search for TLS",
    ("allocate_permit", 429): "the refusal of a closed key becomes a wait, or a 409",
    ("create_task", 404): "a key that names no member of a group makes a new task",
    ("create_tasks", 422): "it is what a line of the answer says",
    ("list_batches", 503): "a node that refuses only makes the counts incomplete",
    ("read_batch", 503): "a node that refuses only makes the counts incomplete",
    ("wait_for_batch", 503): "a node that refuses only makes the counts incomplete",
    ("reset_state", 413): "only a retry carries dead letters",
    ("discard_dead_letters", 413): "only a retry carries dead letters",
    ("delete_task", 413): "only a retry carries dead letters",
    ("reset_state", 422): "only an edit has rules for streams to compare",
    ("discard_dead_letters", 422): "only an edit has rules for streams to compare",
    ("delete_task", 422): "only an edit has rules for streams to compare",
    ("erase_target", 412): "it discards dead letters without naming a revision",
    ("plan_edit", 412): "its check of the edit names no revision",
    ("plan_edit", 507): "its check of the edit writes nothing",
}
"""Statuses that the static analysis reports, but that cannot occur."""
FORWARDED_STATUSES = {"create_tasks": {428, 429, 503, 507}}
"""Refusals that a handler gathers first. A bulk submit reports 428 for the line that it concerns."""
ROUTES_WITHOUT_PARAMETER_CHECK = {"read_openapi", "healthz", "readyz", "read_docs", "read_page", "read_page_file"}
"""They look at no parameter."""

StatusFinder = Callable[[Route | Callable[..., Any]], set[int]]
FOR_EACH_ROUTE = pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)


@pytest.fixture(scope="module")
def reached(node: RunningNode) -> StatusFinder:
    return CallGraph(node.app.driver.rpc._handlers).find_error_statuses


@pytest.mark.slow
@FOR_EACH_ROUTE
def test_every_reachable_status_is_documented(route: Route, reached: StatusFinder) -> None:
    statuses_reached = {status for status in reached(route) if (route.name, status) not in IMPOSSIBLE_STATUSES}
    if route.path.startswith(("/v1/tasks", "/v1/tenants/{tenant}/")) and not route.destroys:
        statuses_reached.discard(UNCONFIRMED)  # all actions on tasks share one handler
    assert statuses_reached <= list_error_statuses(route) | set(route.answers)


@FOR_EACH_ROUTE
def test_every_documented_status_is_reachable(route: Route, reached: StatusFinder) -> None:
    assert set(route.problems) <= reached(route) | FORWARDED_STATUSES.get(route.name, set())
    assert not set(route.problems) & {*COMMON_PROBLEMS, *BODY_PROBLEMS}, "the document adds these"


def test_the_analysis_finds_statuses_of_nested_calls(reached: StatusFinder) -> None:
    assert reached(read_body) == {408}
    by_name = {route.name: reached(route) for route in ROUTES}
    assert 507 in by_name["create_task"], "from the disk, over the service and the node that is asked"
    assert 412 in by_name["pause_tasks"], "from a control of many"
    assert by_name["read_cluster"] == {400}, "a node that does not answer is left out"


def _make_example_path(route: Route) -> str:
    return re.sub(r"\{(\w+)(?::([^}]*))?\}", lambda match: match[2] or "x", route.path)


@pytest.mark.costly
@FOR_EACH_ROUTE
async def test_the_statuses_for_malformed_requests_are_documented(http: ClientSession, route: Route) -> None:
    known, path = list_error_statuses(route) | set(route.answers), _make_example_path(route)
    json = {"Content-Type": "application/json"}
    async with http.request(route.method, f"{path}?nonsense=1", headers=json) as response:
        assert response.status in known
        if route.path in (SYNC_PATH, DELIVERY_PATH):  # without a site's credential, nothing else is looked at
            assert response.status == 401
            return
        assert (response.status == 400) == (route.name not in ROUTES_WITHOUT_PARAMETER_CHECK)
    if route.method in METHODS_WITH_BODY:
        limit = {"import_tasks": 2 * MAX_HISTORY, "send_code": MAX_CODE_BODY}.get(route.name, MAX_BODY)
        large = io.BytesIO(b" " * (limit + 1))
        meant = f"{path}?all=true" if path.startswith("/v1/tasks:") else path
        async with http.request(route.method, meant, data=large, headers=json) as response:
            assert response.status == (415 if route.name == "create_tasks" else 413)
            assert response.status in known


async def test_the_routes_under_test_are_those_of_a_node(http: ClientSession) -> None:
    async with http.get("/openapi.json") as response:
        paths = (await response.json())["paths"]
    served = {operation["operationId"] for operations in paths.values() for operation in operations.values()}
    assert served == {route.name for route in ROUTES}
