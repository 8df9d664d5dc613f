"""The admins of the regions eu and us change the same things during a partition. Checks the result of the merge."""

import json
import time
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest

from collect_node import AsyncClient, ProblemError
from collect_node.schema.access import Role
from collect_node.schema.cluster import Conflict
from collect_node.schema.connections import ConnectionSpec
from tests.scenarios.commands import run_collect
from tests.scenarios.mesh import Node, wait_until

RULES = [{"claim": "groups", "value": name, "role": "admin"} for name in ("admins", "former")]
PROVIDER = {"issuer": "https://id.example.org", "client_id": "collect", "client_secret": "made-up-0", "rules": RULES}
EXPECTED = {
    ("command", "paused"): ("eu-admin", "us-admin"),
    ("connection", "crm"): ("eu-admin", "us-admin"),
    ("connection", "removed"): ("us-admin", "eu-admin"),
    ("name", "twin"): ("us-admin", "eu-admin"),
    ("secret", "DELETED"): ("us-admin", "eu-admin"),
    ("secret", "sales.KEY"): ("eu-admin", "us-admin"),
    ("setting", "alerts.receivers.chat"): ("eu-admin", "us-admin"),
    ("setting", "plugins.mine.size"): ("eu-admin", "us-admin"),
    ("setting", "tasks.keep_runs"): ("eu-admin", "us-admin"),
    ("task", "edited"): ("eu-admin", "us-admin"),
    ("tenant", "gone"): ("us-admin", "eu-admin"),
    ("tenant", "late"): ("late", "eu-admin"),
    ("tenant", "early"): ("early", "eu-admin"),
    ("tenant", "sales"): ("eu-admin", "us-admin"),
    ("token", "backdoor"): ("leaked", "eu-admin"),
}
"""The kind and the name of each conflict, who has lost it, and whose change is kept."""


def make_task(name: str, schedule: str = "0 3 1 1 *") -> dict[str, Any]:
    return {"name": name, "schedule": schedule, "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}


def make_connection(word: str) -> ConnectionSpec:
    return ConnectionSpec(url=f"http://api.example.org/{word}", password=f"made-up-{word}-password")


class OpposingChanges:
    """Call `prepare` before the cut, `make_changes` during it, and `check_merge` after it."""

    def __init__(self, eu: Node, us: Node) -> None:
        self._eu = eu
        self._us = us
        self._tokens: dict[str, str] = {}

    def _open_client(self, node: Node, token: str) -> AsyncClient:
        return AsyncClient([node.url], self._tokens[token])

    async def prepare(self) -> None:
        async with self._eu.open_client() as eu, self._us.open_client() as us:
            await eu.create_tenant("sales", {"tasks": 1000, "networks": ["10.1.0.0/16"]})
            await eu.create_tenant("gone", {})
            roles: dict[str, Role] = {"eu-admin": "admin", "us-admin": "admin", "leaked": "admin", "viewer": "viewer"}
            for name, role in roles.items():
                self._tokens[name] = (await eu.create_access_token(name, role=role)).token
            self._tokens["sales"] = (await eu.create_access_token("sales", role="admin", tenant="sales")).token
            for name in ("early", "late"):  # they submit a task in us before and after their deletion in eu
                await eu.create_tenant(name, {})
                self._tokens[name] = (await eu.create_access_token(name, role="operator", tenant=name)).token
            async with self._open_client(self._eu, "leaked") as leaked:
                await leaked.create_access_token("earlier", role="viewer")

            await eu.change_settings({"access.oidc": PROVIDER})
            for name in ("DELETED", "EQUAL", "sales.KEY"):
                await eu.store_secret(name, "made-up-old")
            for name in ("crm", "equal", "removed"):
                await eu.add_connection(name, make_connection("old"))
            for name in ("paused", "edited"):
                await eu.submit(make_task(name))

            # Changes one after another are no conflicts, whichever region makes them.
            await us.control_task("paused", "pause")
            await eu.control_task("paused", "resume")
            await us.delete_secret("EQUAL")
            await eu.store_secret("EQUAL", "made-up-old")

            async def has_copies() -> bool:
                lags = [region.lag_s for region in (await us.get_cluster()).regions]
                return all(lag is not None and lag < time.monotonic() - prepared_at - 1 for lag in lags)

            prepared_at = time.monotonic()
            await wait_until(has_copies, "us has the copies of the tasks", every=0.5)
            assert await us.list_conflicts() == []

    async def make_changes(self) -> None:
        async with self._open_client(self._eu, "eu-admin") as eu:
            await eu.update_tenant("sales", {"networks": [], "tasks": 5})
            await self._submit_as_tenant("early")
            for name in ("gone", "early", "late"):
                await eu.delete_tenant(name, yes=True)
            await self._submit_as_tenant("late")
            with pytest.raises(ProblemError, match="may still accept tasks for the deleted tenant late"):
                await eu.create_tenant("late", {})
            await eu.change_settings({"access.oidc": PROVIDER | {"rules": RULES[:1]}})
            await eu.delete_secret("DELETED")
            await eu.remove_connection("removed")
            await eu.revoke_access_token("leaked")
            await eu.control_task("paused", "pause")
            await self._change_shared_things(eu, "eu", 1)

        async with self._open_client(self._us, "us-admin") as us, self._open_client(self._us, "leaked") as leaked:
            for weight in range(2, 6):  # so that this side has the higher revisions
                await us.update_tenant("gone", {"weight": weight})
            await us.update_tenant("sales", {"weight": 3, "tasks": 7})
            await us.change_settings({"access.oidc": PROVIDER | {"scope": "openid"}})
            await us.store_secret("DELETED", "made-up-us")
            await us.add_connection("removed", make_connection("us"), yes=True)
            self._tokens["backdoor"] = (await leaked.create_access_token("backdoor", role="admin")).token
            assert "not confirmed by region eu" in " ".join((await us.control_task("paused", "resume")).warnings)
            verdict = (await us.get_cluster()).verdict
            assert verdict is not None
            assert "Region eu cannot be reached" in verdict.headline + verdict.detail
            await self._change_shared_things(us, "us", 2)

    async def _submit_as_tenant(self, tenant: str) -> None:
        async with self._open_client(self._us, tenant) as client:
            await client.submit(make_task("unseen"))

    async def _change_shared_things(self, client: AsyncClient, region: str, number: int) -> None:
        receiver = {"url": f"http://127.0.0.1:9/made-up-{region}"}
        changes = {"tasks.keep_runs": 50 + number, "plugins.mine.size": number, "alerts.receivers.chat": receiver}
        await client.change_settings(changes | {"alerts.link": "https://equal.example.org"})
        await client.store_secret("sales.KEY", f"made-up-{region}")
        await client.store_secret("EQUAL", "made-up-equal")
        await client.add_connection("crm", make_connection(region), yes=True)
        await client.add_connection("equal", make_connection("equal"), yes=True)
        await client.replace_task("edited", make_task("edited", f"0 {number} 1 1 *"))
        await client.submit(make_task("twin", f"0 {number} 1 1 *"))
        await client.submit(make_task("equal-twin"))

    async def check_merge(self, nodes: Sequence[Node]) -> None:
        conflicts = await self._wait_for_same_list(nodes, len(EXPECTED))
        assert {(each.kind, each.name): (each.lost.who, each.kept.who) for each in conflicts} == EXPECTED
        assert all({each.lost.region, each.kept.region} == {"eu", "us"} for each in conflicts)
        assert "made-up" not in msgspec.json.encode(conflicts).decode()
        by_name = {conflict.name: conflict for conflict in conflicts}
        assert (by_name["sales"].lost.value, by_name["sales"].kept.value) == ({"tasks": 5}, {"tasks": 7})
        assert (by_name["edited"].lost.value, by_name["edited"].kept.value) == ("0 1 1 1 *", "0 2 1 1 *")

        for node in nodes:
            async with node.open_client() as client:
                await check_withdrawals(client)
        await self._check_views(by_name)
        await self._check_reuse_of_names(by_name["late"].remedy)

        # A dismissal spreads. So does the end of a token that needed a decision.
        async with self._open_client(self._us, "sales") as sales, self._eu.open_client() as owner:
            await sales.dismiss_conflict(by_name["sales.KEY"].id)
            await owner.revoke_access_token(by_name["backdoor"].remedy.removeprefix("collect access revoke "))
            await owner.store_secret("DELETED", "made-up-again")
            await owner.create_tenant("gone", {})
        await self._wait_for_same_list(nodes, len(EXPECTED) - 2)
        async with self._us.open_client() as client:
            assert "DELETED" in {secret.name for secret in await client.list_secrets()}

            async def has_tenant() -> bool:
                return "gone" in {tenant.name for tenant in await client.list_tenants()}

            await wait_until(has_tenant, "the new tenant has reached us")  # settings spread by gossip
            assert (await client.get_tenant("gone")).policy.weight == 1

    async def _check_reuse_of_names(self, remedy: str) -> None:
        """Check that no later tenant inherits the tasks that a deleted one has submitted during the cut."""
        async with self._eu.open_client() as owner:
            twins = [task async for task in owner.iter_tasks(name="equal-twin")]
            assert sorted(task.state for task in twins) == ["paused", "scheduled"]

            await owner.create_tenant("early", {})
            with pytest.raises(ProblemError, match=f"has left 1 task.*{remedy}"):
                await owner.create_tenant("late", {})
            assert (await run_collect(self._eu, *remedy.split()[1:], "--yes")).returncode == 0
            await wait_until(lambda: owner.create_tenant("late", {}), "the counts of tasks have followed")

            async def are_tasks_gone() -> bool:  # eu lists them from its copy, which lags
                return not [task async for task in owner.iter_tasks(name="unseen")]

            await wait_until(are_tasks_gone, "neither tenant has a task")

    async def _wait_for_same_list(self, nodes: Sequence[Node], count: int) -> list[Conflict]:
        lists: list[list[Conflict]] = []

        async def have_same_list() -> bool:
            lists.clear()
            for node in nodes:
                async with node.open_client() as client:
                    lists.append(await client.list_conflicts())
            has_authors = all(each.lost.who and each.kept.who for each in lists[0])
            return len(lists[0]) == count and has_authors and all(other == lists[0] for other in lists)

        try:
            await wait_until(have_same_list, f"all nodes list the same {count} conflicts", 90, 0.5)
        finally:
            print("\n".join(conflict.summary for conflict in lists[0]))
        return lists[0]

    async def _check_views(self, by_name: dict[str, Conflict]) -> None:
        async with self._open_client(self._us, "sales") as sales:
            own = await sales.list_conflicts()
            assert {(each.name, each.may_dismiss) for each in own} == {("sales", False), ("sales.KEY", True)}
            assert (await sales.get_cluster()).conflicts == own
            for name, problem in (("sales", "only an admin of the whole mesh"), ("crm", "there is no conflict")):
                with pytest.raises(ProblemError, match=problem):
                    await sales.dismiss_conflict(by_name[name].id)

        async with self._open_client(self._eu, "viewer") as viewer:
            values = {conflict.name: conflict.lost.value for conflict in await viewer.list_conflicts()}
            assert (values["tasks.keep_runs"], values["plugins.mine.size"]) == (51, None)
            assert "backdoor" not in values
            assert by_name["plugins.mine.size"].lost.value == 1
            verdict = (await viewer.get_cluster()).verdict
            assert verdict is not None
            assert f"{len(values)} changes have lost" in verdict.headline + verdict.detail

            async def list_alerts() -> list[str]:
                summaries = [alert.summary for alert in await viewer.list_alerts() if alert.cause == "conflicts"]
                return [summary for summary in summaries if summary.startswith(f"{len(EXPECTED)} changes")]

            (summary,) = await wait_until(list_alerts, "an alert gives the number of conflicts", every=0.5)
            assert "crm" not in summary


async def check_withdrawals(client: AsyncClient) -> None:
    policies = {tenant.name: tenant.policy for tenant in await client.list_tenants()}
    assert "gone" not in policies
    assert (policies["sales"].networks, policies["sales"].tasks, policies["sales"].weight) == ((), 7, 3)

    provider = (await client.get_setting("access.oidc")).value
    assert (provider["rules"], provider["scope"]) == (RULES[:1], "openid"), json.dumps(provider)
    assert "DELETED" not in {secret.name for secret in await client.list_secrets()}
    urls = {connection.name: connection.url for connection in await client.list_connections()}
    assert "removed" not in urls
    assert urls["crm"].endswith("/us")
