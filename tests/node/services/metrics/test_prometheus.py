"""The files of examples/monitoring with a real Prometheus and a real node."""

import json
import re
import shutil
import subprocess
import urllib.parse
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml
from aiohttp import ClientSession

from collect_node import AsyncClient
from collect_node.schema.sites import SiteReport
from node.execution.host.plugin_calls import TenantCache
from node.services.metrics import MAX_LABEL_VALUES
from tests.docs.blocks import DOCS, read_blocks
from tests.node.features.sites.main.caller import join_site
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.node.services.tenants.conftest import SMALL_TASK, YEARLY_TASK, create_tenant
from tests.support.failing_tasks import FAILING
from tests.support.ports import reserve_ports
from tests.support.servers import ROOT, find_program, run_server

FOLDER = ROOT / "examples" / "monitoring"
RULES = {
    rule["alert"]: rule["expr"] for rule in yaml.safe_load((FOLDER / "rules.yml").read_text())["groups"][0]["rules"]
}
PANELS = [
    target["expr"].replace("$tenant", ".*").replace("$__rate_interval", "5m")
    for panel in json.loads((FOLDER / "dashboard.json").read_text())["panels"]
    for target in panel["targets"]
]
SUBMIT_BUCKET = 'collect_api_request_duration_seconds_bucket{route="POST /v1/tasks",le="%s"}'
FAULTS = {
    "NodeTakesNoWork": ("collect_ready", "1+0", "0+0"),
    "NodeDead": ('collect_members{state="dead"}', "0+0", "1+0"),
    "CopiesMissing": ("collect_slots_without_enough_copies", "0+0", "9+0"),
    "DiskNearlyFull": ("collect_disk_free_bytes", "5e9+0", "5e8+0"),
    "NodeOverloaded": ("collect_event_loop_lag_seconds", "0.1+0", "1+0"),
    "ReplicationSlow": ("collect_replication_lag_seconds", "0.1+0", "3+0"),
    "RunsFail": ('collect_runs_total{state="failed"}', "3+0", "3+1"),
    "RecordsSetAside": ("collect_records_dead_total", "0+1", "0+20"),
    "BacklogStands": ('collect_tasks{state="pending"}', "0+0", "5+0"),
    "BacklogOld": ("collect_backlog_age_seconds", "60+0", "30000+60"),
    "AttemptsFail": ('collect_failed_attempts_total{tenant="t"}', "0+0", "0+50"),
    "ApiFails": ('collect_api_requests_total{status="500"}', "0+1", "0+100"),
    "SubmitsSlow": (SUBMIT_BUCKET % "1.0", "0+99", "0+50"),
    "QuotaNearlyUsed": ("collect_quota_used_ratio", "0.5+0", "0.95+0"),
    "SitesOffline": ("collect_site_online", "1+0", "0+0"),
    "SiteBufferNearlyFull": ("collect_site_buffer_used_bytes", "10+0", "90+0"),
    "SitesFail": ("collect_site_errors", "0+0", "1+0"),
}
"""Rule -> a series, its sound values and its faulty values, each as start + step."""


@pytest.mark.slow
def test_each_rule_fires_for_its_fault_alone(tmp_path: Path) -> None:
    def case(fault: str) -> dict[str, Any]:
        series = {name: bad if rule == fault else good for rule, (name, good, bad) in FAULTS.items()}
        series["collect_records_read_total"] = "0+1000"
        series["collect_site_buffer_limit_bytes"] = "100+0"
        series['collect_runs_total{tenant="t",state="succeeded"}'] = "0+0"
        series['collect_api_requests_total{route="GET /v1/health",status="503"}'] = "0+100"
        series |= {SUBMIT_BUCKET % bound: "0+100" for bound in ("5.0", "+Inf")}
        firing = {"labels": f'{{alertname="{fault}"}}', "value": 1}
        query = 'count by (alertname) (ALERTS{alertstate="firing"})'
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": f"{values}x70"} for name, values in series.items()],
            "promql_expr_test": [{"expr": query, "eval_time": "70m", "exp_samples": [firing]}],
        }

    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(FOLDER / "rules.yml")], "tests": list(map(case, RULES))}))
    done = subprocess.run(
        [find_program("promtool"), "test", "rules", file], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


async def populate_node(node: RunningNode) -> str:
    """More tenants than have series, one of them at its quota. Returns a token for Prometheus."""
    await wait_until_ready(node.app)
    cache = TenantCache(node.app.driver.rpc.call_local, "full")
    await cache.put("page", {"home": b"Tea"}, ttl=600)
    await cache.get("page", ["home"])
    async with AsyncClient([node.url]) as client:
        await create_tenant(client, "full", tasks=1)
        await client.control_task(
            (await client.submit_task({**YEARLY_TASK, "name": "yearly", "tenant": "full"})).id, "run"
        )
        for number in range(MAX_LABEL_VALUES + 2):
            task = await client.submit_task({**SMALL_TASK, "tenant": f"tenant-{number}"})
        await wait_for_task(client, task.id)
        await wait_for_task(client, (await client.submit_task(FAILING)).id)
        with patch.object(node.app.health, "check_readiness", side_effect=RuntimeError):
            async with ClientSession(node.url, headers=node.headers) as http, http.get("/metrics") as response:
                assert response.status == 500
        await (await join_site(client, "shop")).sync(SiteReport(buffer_limit=100))
        return (await client.create_access_token("prometheus", role="viewer")).token


@pytest.mark.slow
def test_prometheus_has_data_for_every_rule_and_every_panel(tmp_path: Path) -> None:
    address = f"127.0.0.1:{reserve_ports(1)}"
    command = [
        find_program("prometheus"),
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        f"--web.listen-address={address}",
    ]
    wanted = [
        'ALERTS{alertname="QuotaNearlyUsed",alertstate="firing"}',
        'collect_task_run_records{tenant="full",task="yearly"} == 10',
        '0 < scrape_samples_scraped{job="collect"} < 500',
        *re.findall(r"collect_\w+(?:{.*?})?", " ".join(RULES.values())),
        *PANELS,
        *read_blocks(DOCS / "tasks" / "cache.md", "promql"),
    ]

    def all_have_data() -> None:
        while wanted:
            with urllib.request.urlopen(
                f"http://{address}/api/v1/query?query={urllib.parse.quote(wanted[0])}"
            ) as answer:
                assert json.load(answer)["data"]["result"]
            del wanted[0]

    with closing(RunningNode(tmp_path)) as node:
        (tmp_path / "collect.token").write_text(node.run(populate_node(node)))
        config = re.sub(r"\d+s\b", "2s", (FOLDER / "prometheus.yml").read_text()).replace("https", "http")
        (tmp_path / "prometheus.yml").write_text(re.sub(r'"node-a.*"', f'"{node.url.removeprefix("http://")}"', config))
        shutil.copy(FOLDER / "rules.yml", tmp_path)
        try:
            with run_server(command, tmp_path, all_have_data):
                pass
        finally:
            assert not wanted, f"no data for {wanted[0]}"
