"""Role x route x tenant, generated from the routes and checked over HTTP. A new route is in it by itself.

Everything of the tenant `rival` has this word in its name or content. No answer to the tenant `curious` may hold it.
"""

import re
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
from aiohttp import ClientSession
from msgspec.json import encode

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import ROLES
from collect_node.schema.tasks import Task
from node.api.route import Route
from tests.node.api.conftest import ROUTES
from tests.node.running import RunningNode, wait_for_task
from tests.node.services.tenants.conftest import SMALL_TASK, YEARLY_TASK, create_tenant, make_copy_spec
from tests.node.services.tenants.example_paths import make_example_path

AUTHENTICATED_ROUTES = [route for route in ROUTES if not route.open]
TENANT_ROUTES = [route for route in ROUTES if route.scope != "mesh" and route.name != "read_events"]


class TwoTenants(NamedTuple):
    """`tokens`: role -> a token of `curious`. `tasks`, `token`: of `rival`."""

    tokens: dict[str, str]
    tasks: list[Task]
    token: str


@pytest.fixture(scope="module")
def both(node: RunningNode) -> TwoTenants:
    async def fill() -> TwoTenants:
        async with AsyncClient([node.url]) as owner:
            await create_tenant(owner, "curious")
            access_tokens = [await owner.create_access_token(role, role=role, tenant="curious") for role in ROLES]
            token = await create_tenant(owner, "rival", tasks=1000)
        (node.root / "tenants/rival/rival.jsonl").write_text('{"rival":1}\nrival is broken\n')
        async with AsyncClient([node.url], token) as rival:
            await rival.store_secret("rival.KEY", "its value")
            await rival.acquire_lock("x", ttl=3600, holder="rival")
            await rival.request("POST", "/v1/alerts", dict, body=encode({"text": "rival"}))
            await rival.request("POST", "/v1/silences", dict, body=encode({"expires": "1h", "reason": "rival"}))
            specs = make_copy_spec("rival.jsonl", name="x"), {**SMALL_TASK, "name": "rival", "expect": {"records": 99}}
            tasks = [await wait_for_task(rival, (await rival.submit_task(spec)).id) for spec in specs]
            tasks.append(await rival.submit_task({**YEARLY_TASK, "name": "rival-later"}))
        assert [task.state for task in tasks] == ["partial", "failed", "scheduled"]
        return TwoTenants({each.role: each.token for each in access_tokens}, tasks, token)

    return node.run(fill())


@pytest.fixture
async def http(node: RunningNode, both: TwoTenants) -> AsyncIterator[ClientSession]:
    headers = {"Authorization": f"Bearer {both.tokens['admin']}", "Content-Type": "application/json"}
    async with ClientSession(node.url, headers=headers) as session:
        yield session


@pytest.mark.costly
@pytest.mark.parametrize("route", AUTHENTICATED_ROUTES, ids=lambda route: route.name)
async def test_a_token_has_its_role_in_its_tenant_alone(http: ClientSession, both: TwoTenants, route: Route) -> None:
    """The request has a mistake that is found only after the token was checked, so it changes nothing."""
    for role in ROLES:
        for tenant in ("curious", "rival"):
            query = "" if "{tenant}" in route.path else f"&tenant={tenant}"
            path = f"{make_example_path(route, tenant=tenant)}?nonsense=1{query}"
            suffices = ROLES.index(role) >= ROLES.index(route.role or "admin")
            allowed = suffices and tenant == "curious" and route.scope != "mesh"
            headers = {"Authorization": f"Bearer {both.tokens[role]}"}
            async with http.request(route.method, path, headers=headers) as response:
                assert response.status in ((200, 400) if allowed else (403,)), (role, tenant)


@pytest.mark.costly
@pytest.mark.parametrize("route", TENANT_ROUTES, ids=lambda route: route.name)
async def test_no_operation_shows_or_changes_anything_of_another_tenant(
    http: ClientSession, owner: AsyncClient, both: TwoTenants, route: Route
) -> None:
    ids = [task.id for task in both.tasks]
    query = {"all": "true"} if route.path.startswith("/v1/tasks:") else {}
    body = SMALL_TASK if route.name in ("replace_task", "create_task", "plan_task", "plan_edit", "try_task") else None
    body = {"cursor": 1} if route.name == "set_state" else body
    body = {"from": 0, "to": 1} if route.name == "backfill_task" else body
    body = {"target": "acme"} if route.name == "erase_target" else body
    for ref in ("x", *ids, ids[0][:-5]) if "{id}" in route.path else ("x",):
        path = make_example_path(route, id=ref, tenant="curious")
        async with http.request(route.method, path, params=query, json=body) as response:
            text = (await response.text()).replace(ref if ref != "x" else "\0", "")
        if route.name == "read_audit":  # it repeats the paths that `curious` has tried
            text = re.sub(r'"on":"[^"]*"', "", text)
        assert not re.search("|".join([r"\brival", *ids]), text)
        if route.path.startswith("/v1/tasks/{id}"):
            assert response.status == 404
        elif route.method == "GET" and "{" not in route.path:
            assert response.status == 200
    if route.name == "pause_tenant":  # later tests run tasks of this tenant
        await owner.control_tenant("curious", "resume")
    assert [(await owner.get_task(task)).revision for task in ids] == [task.revision for task in both.tasks]


async def test_a_tenant_sees_its_own_part_of_everything(node: RunningNode, both: TwoTenants) -> None:
    async with ClientSession(node.url, headers={"Authorization": f"Bearer {both.token}"}) as http:
        for path in (
            "tasks",
            "failures",
            "alerts",
            "silences",
            "secrets",
            "locks/x",
            "audit",
            "access-tokens",
            "tenants",
            "tasks/x/export",
        ):
            async with http.get(f"/v1/{path}") as response:
                assert (response.status, "rival" in await response.text()) == (200, True), path
        async with http.get("/metrics") as response:
            series = [line for line in (await response.text()).splitlines() if not line.startswith("#")]
    assert series
    assert all('tenant="rival"' in line for line in series)


@pytest.mark.usefixtures("both")
async def test_numbers_are_those_of_the_own_tenant(node: RunningNode, owner: AsyncClient) -> None:
    async with AsyncClient([node.url], await create_tenant(owner, "idle")) as idle:
        seen = await idle.get_cluster()
    assert (seen.tasks, seen.nodes[0].load) == ({}, {"tasks_per_s": 0, "failed_per_s": 0, "records_per_s": 0})


@pytest.mark.parametrize("scope", ["node", "cluster"])
async def test_events_are_those_of_the_own_tenant(http: ClientSession, owner: AsyncClient, scope: str) -> None:
    async with http.get(f"/v1/events?scope={scope}") as response:
        await response.content.readline()
        for tenant in ("rival", "curious"):
            task = await wait_for_task(owner, (await owner.submit_task({**SMALL_TASK, "tenant": tenant})).id)
        assert b"rival" not in await response.content.readuntil(task.id.encode())


async def test_a_body_cannot_name_another_tenant(node: RunningNode, both: TwoTenants) -> None:
    foreign = {**SMALL_TASK, "tenant": "rival"}
    async with AsyncClient([node.url], both.tokens["admin"]) as curious:
        for attempt in (
            curious.submit_task(foreign),
            curious.plan_task(foreign),
            curious.create_access_token("spy", role="admin", tenant="rival"),
            curious.revoke_access_token("rival-admin"),
            curious.delete_secret("rival.KEY"),
        ):
            with pytest.raises(ProblemError, match=r"your token is for|no valid access token|secrets of your tenant"):
                await attempt
        lines = SMALL_TASK, SMALL_TASK, foreign, {**SMALL_TASK, "isolated": False}
        ids = (await curious.submit_bulk(b"\n".join(map(encode, lines)))).ids
        assert [task and (await curious.get_task(task)).spec["isolated"] for task in ids] == [
            True,
            True,
            None,
            True,
        ]
        assert (await curious.create_access_token("second", role="admin")).tenant == "curious"
