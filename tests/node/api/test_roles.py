"""Which role may do what: a table of all operations, checked over HTTP."""

import re
from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession

from collect_node import AsyncClient
from collect_node.schema.access import ROLES
from collect_node.schema.sites import DELIVERY_PATH, SYNC_PATH
from node.api.route import Route
from tests.node.api.conftest import ROUTES
from tests.node.running import RunningNode

PATHS = {route: re.sub(r"\{(\w+)(?::([^}]*))?\}", lambda match: match[2] or "x", route.path) for route in ROUTES}
CALLERS = (None, *ROLES)


@pytest.fixture(scope="module")
def tokens(node: RunningNode) -> dict[str | None, str]:
    """Role -> a token with it."""

    async def create() -> dict[str | None, str]:
        async with AsyncClient([node.url]) as client:
            access_tokens = [await client.create_access_token(f"test-{role}", role=role) for role in ROLES]
            return {token.role: token.token for token in access_tokens}

    return node.run(create())


@pytest.fixture
async def bare(node: RunningNode) -> AsyncIterator[ClientSession]:
    """Without a token."""
    async with ClientSession(node.url) as session:
        yield session


@pytest.mark.costly
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
def test_every_operation_names_its_role(route: Route) -> None:
    assert (route.role in ROLES) != route.open


@pytest.mark.costly
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.name)
async def test_a_role_may_do_what_its_operations_say_and_no_more(
    bare: ClientSession, tokens: dict[str | None, str], route: Route
) -> None:
    """The request has a mistake that is found only after the role was checked, so it changes nothing."""
    for role in CALLERS:
        headers = {"Content-Type": "application/json"}
        if role is not None:
            headers["Authorization"] = f"Bearer {tokens[role]}"
        async with bare.request(route.method, f"{PATHS[route]}?nonsense=1", headers=headers) as response:
            status, body = response.status, await response.text()
        if route.path in (SYNC_PATH, DELIVERY_PATH):
            assert status == 401, "only the credential of a site is valid here"
        elif route.open:
            assert status not in (401, 403)
        elif role is None:
            assert status == 401
        elif ROLES.index(role) < ROLES.index(route.role or "admin"):
            assert status == 403
            assert f"--role {route.role}`" in body
        else:
            assert status == (200 if route.name == "read_openapi" else 400)


async def test_the_openapi_document_names_the_required_role(http: ClientSession) -> None:
    async with http.get("/openapi.json") as response:
        paths = (await response.json())["paths"]
    assert paths["/v1/tasks"]["post"]["security"] == [{"token": ["operator"]}]
    assert "403" in paths["/v1/tasks"]["post"]["responses"]
    assert paths["/v1/tasks"]["get"]["x-scope"] == "tenant"
    assert "403" not in paths["/healthz"]["get"]["responses"]
    assert paths["/healthz"]["get"]["security"] == []


async def test_a_token_does_not_outlast_its_creator(node: RunningNode, bare: ClientSession) -> None:
    async with AsyncClient([node.url]) as client:
        admin = await client.create_access_token("for-a-day", role="admin", expires="1d")

    async def expiry(name: str, **more: str) -> str:
        body, headers = {"name": name, "role": "admin", **more}, {"Authorization": f"Bearer {admin.token}"}
        async with bare.post("/v1/access-tokens", json=body, headers=headers) as answer:
            return str((await answer.json())["expires_at"])

    assert await expiry("lasting") == await expiry("longer", expires="30d") == admin.expires_at
    assert await expiry("shorter", expires="1h") < str(admin.expires_at)
