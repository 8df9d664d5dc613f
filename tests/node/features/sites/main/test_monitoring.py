"""The alerts and metrics about sites. The tests choose what each site reports."""

import time
from pathlib import Path

import aiohttp
import msgspec
import pytest

from collect_node import AsyncClient
from collect_node.schema.sites import Backlog, Site, SiteProblem, SiteReport, TaskReport
from node.services.alerts.messages import summarize_alert
from node.services.alerts.sites import find_site_symptoms
from node.services.alerts.store import MAX_VALUE
from node.services.alerts.symptoms import group_symptoms
from tests.node.features.sites.main.caller import build_task, join_site
from tests.node.running import RunningNode
from tests.node.services.alerts.inbox import configure_alerts, serve_inbox
from tests.scenarios.mesh import Mesh, Node, wait_until

RISK = "the log of the source is growing and can fill its disk"


async def test_each_problem_raises_an_alert_that_resolves(node: RunningNode) -> None:
    async with AsyncClient(node.url) as client, serve_inbox() as inbox:
        await client.change_settings({"sites.offline_after": 3600})
        await configure_alerts(client, {"wait": 1, "resolve_after": 1, "receivers.ops": {"url": inbox.url}})
        task, site = await client.submit_task(build_task("sales", {})), await join_site(client, "berlin")
        await site.wait_for_assignment("sales")
        backlog = Backlog(blocked=True, error="run `collect run sales --site SITE`", notice="it was restored")
        bad = TaskReport(
            task=task.id, state="refused", error="no", warnings=[RISK], log_risk=RISK, dead_letters=2, backlog=backlog
        )
        await site.sync(SiteReport(at=time.time(), buffer_full_at=time.time(), tasks=[bad]))
        wanted = {
            "site_buffer": RISK,
            "site_delivery": "--site berlin",
            "site_failed": "site berlin: the task sales is refused",
            "site_dead_letters": "2 dead letters",
            "site_warning": "it was restored",
        }
        for rule, text in wanted.items():
            assert (await inbox.wait_for_message(text))["groupLabels"]["alertname"] == rule
        assert (health := (await client.get_cluster()).health)
        assert health.state == "impaired"
        await client.create_silence("1h", tasks="berlin", rule="site_failed")
        await site.sync(SiteReport(at=time.time(), tasks=[TaskReport(task=task.id, state="scheduled")]))

        async def are_resolved() -> bool:
            return {at.rule for at in await client.list_alerts() if at.state == "resolved"} >= wanted.keys()

        await wait_until(are_resolved, "the alerts are resolved")


async def test_a_site_with_another_mask_key_has_a_warning(node: RunningNode) -> None:
    async def report_keys(**check_values: str) -> list[str]:
        for name, check_value in check_values.items():
            backlog = Backlog(mask_keys={"MASK": check_value, "FORGED": name})
            report = TaskReport(task=task.id, state="scheduled", backlog=backlog)
            await sites[name].sync(SiteReport(at=time.time(), tasks=[report]))
        return [name for name in sites if (await client.get_site(name)).problems]

    async with AsyncClient(node.url) as client:
        await client.change_settings({"sites.offline_after": 3600})
        mask = {"plugin": "fields", "mask": {"card": "hash"}, "mask_key": {"secret": "MASK"}}
        task = await client.submit_task(build_task("cards", {"has": "cards"}, transform=[mask]))
        sites = {name: await join_site(client, name, has="cards") for name in ("lyon", "metz", "nantes")}
        await sites["nantes"].wait_for_assignment("cards")
        assert await report_keys(lyon="a", nantes="b") == ["lyon", "nantes"]
        assert await report_keys(metz="a") == ["nantes"]
        [symptom] = find_site_symptoms([await client.get_site("nantes")])
        assert symptom.rule == "site_warning"
        assert "the mask_key MASK has another value than at lyon, metz" in str(symptom)
        assert "`collect run cards --site nantes --full-refresh`" in str(symptom)
        assert await report_keys(nantes="a") == []
        invitation = await client.add_site("nantes", replace=True)
        assert "cannot check that the mask_key MASK of cards is unchanged" in str(invitation.warnings)


def test_many_sites_share_one_alert_that_can_be_stored() -> None:
    problems = [SiteProblem(status="offline", text="offline"), SiteProblem(status="warning", text='😀"' * 5000)]
    sites = [Site(name=f"shop-{number}", state="offline", problems=problems) for number in range(200)]
    offline, warning = group_symptoms(find_site_symptoms(sites), ())
    assert summarize_alert(offline) == "200 sites: offline"
    assert len(msgspec.json.encode(warning)) < MAX_VALUE


@pytest.mark.processes
@pytest.mark.costly
async def test_one_node_reports_the_metrics_of_a_site(tmp_path: Path) -> None:
    async with Mesh(tmp_path, ("a", "b")) as mesh, mesh.nodes[0].open_client() as client:
        token = (await client.create_access_token("prometheus", role="viewer")).token
        task, site = await client.submit_task(build_task("sales", {})), await join_site(client, "berlin")
        await site.wait_for_assignment("sales")
        backlog = Backlog(records=42, bytes=900, current_at=40, error="the sink is down")
        await site.sync(SiteReport(at=100, tasks=[TaskReport(task=task.id, state="scheduled", backlog=backlog)]))

        async def scrape(node: Node) -> str:
            headers = {"Authorization": f"Bearer {token}"}
            async with aiohttp.request("GET", f"{node.url}/metrics/sites", headers=headers) as answer:
                return await answer.text()

        async def scrape_all() -> str:
            text = "".join([await scrape(node) for node in mesh.nodes])
            return text if text.count('backlog_records{site="berlin",tenant="default"} 42.0') == 1 else ""

        lines = (await wait_until(scrape_all, "the backlog is reported once")).splitlines()
        values = {line.partition("{")[0]: float(line.split()[-1]) for line in lines if line.startswith("collect_")}
        assert (values["collect_site_errors"], values["collect_site_backlog_bytes"]) == (1, 900)
        assert values["collect_site_data_age_seconds"] >= 60
