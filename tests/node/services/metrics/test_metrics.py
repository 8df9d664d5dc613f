"""What Prometheus gets from a real node."""

import re
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from prometheus_client import Metric as Family
from prometheus_client.openmetrics.parser import text_string_to_metric_families as open_metrics
from prometheus_client.parser import text_string_to_metric_families as text_format

from collect_node import AsyncClient
from collect_node._plugin.faults import Fault
from collect_node.schema.tasks import Task
from node.core.scheduling.results import MAX_COUNTED_CAUSES, RunCounters
from node.service import Metric, Service
from node.services.catalog import SERVICES
from node.services.metrics import MAX_LABEL_VALUES, Exposition, build_registry
from node.services.tasks.queries.backlog_age import measure_backlog_ages
from node.services.tasks.service import collect_run_metrics
from tests.node.core.harness import CoreHarness, make_spec
from tests.node.host import open_host
from tests.node.running import RunningNode, wait_for_task, wait_until_ready

Series = dict[tuple[str, frozenset[tuple[str, str]]], float]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def http(node: RunningNode) -> AsyncIterator[ClientSession]:
    async with ClientSession(node.url, headers=node.headers) as session:
        yield session


async def scrape_metrics(http: ClientSession) -> list[Family]:
    async with http.get("/metrics") as response:
        assert response.status == 200
        return list(text_format(await response.text()))


def index_samples(families: Iterable[Family]) -> Series:
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in families
        for sample in family.samples
    }


def filter_by_tenant(samples: Series, tenant: str) -> dict[str, float]:
    """Metric, with a state if it has one -> value; zeros are left out."""
    return {
        " ".join([name, *(value for label, value in sorted(labels) if label == "state")]): value
        for (name, labels), value in samples.items()
        if value and ("tenant", tenant) in labels
    }


async def run_task(node: RunningNode, **task: Any) -> Task:
    async with AsyncClient([node.url]) as client:
        return await wait_for_task(client, (await client.submit_task(task)).id)


@pytest.mark.costly
async def test_the_counters_say_what_the_tasks_did(node: RunningNode, http: ClientSession) -> None:
    """Of a task with shards and dead letters, one of a single job, and one that fails."""
    (node.root / "counted.jsonl").write_text('{"n":0}\n{"n":1}\n{"n":2}\nbroken\n')
    source = {"plugin": "jsonl", "path": "counted.jsonl"}
    partial = await run_task(node, tenant="sales", source=source, sink={"plugin": "jsonl", "path": "counted"})
    bench, discard = {"plugin": "bench", "records": 50}, {"plugin": "discard"}
    done = await run_task(node, tenant="sales", source=bench, sink=discard)
    failed = await run_task(node, tenant="sales", source=bench, sink=discard, expect={"records": 1000})
    assert [task.state for task in (partial, done, failed)] == ["partial", "succeeded", "failed"]
    assert partial.run is not None
    assert done.run is not None
    samples = filter_by_tenant(index_samples(await scrape_metrics(http)), "sales")
    assert samples == {
        "collect_tasks partial": 1,
        "collect_tasks succeeded": 1,
        "collect_tasks failed": 1,
        "collect_runs_total partial": 1,
        "collect_runs_total succeeded": 1,
        "collect_runs_total failed": 1,
        "collect_records_read_total": 4 + 50 + 50,
        "collect_records_written_total": 3 + 50 + 50,
        "collect_records_dead_total": 1,
        "collect_failed_attempts_total": 1,
        "collect_read_bytes_total": partial.run.bytes + 2 * done.run.bytes,
    }
    async with http.delete(f"/v1/tasks/{done.id}") as response:
        assert response.status < 300
    after = filter_by_tenant(index_samples(await scrape_metrics(http)), "sales")
    assert {name: value for name, value in after.items() if "_total" in name} == {
        name: value for name, value in samples.items() if "_total" in name
    }


@pytest.mark.costly
def test_plugin_counters_are_exposed(tmp_path: Path) -> None:
    """The node asks itself how it is."""

    async def requests(node: RunningNode) -> list[float]:
        source = {"plugin": "http", "url": f"{node.url}/healthz"}
        assert (await run_task(node, source=source, sink={"plugin": "discard"})).state == "succeeded"
        async with ClientSession(node.url, headers=node.headers) as http:
            samples = index_samples(await scrape_metrics(http))
        labels = frozenset({("plugin", "http"), ("event", "requests")})
        return [value for at, value in samples.items() if at == ("collect_plugin_events_total", labels)]

    (tmp_path / "node.toml").write_text('[network]\nallow = ["127.0.0.1/32"]\n')
    with closing(RunningNode(tmp_path)) as own:
        own.run(wait_until_ready(own.app))
        assert own.run(requests(own)) == [1]


async def test_names_follow_the_conventions_of_prometheus(http: ClientSession) -> None:
    """https://prometheus.io/docs/practices/naming/: a prefix, base units at the end, `_total` for counters."""
    families = await scrape_metrics(http)
    assert {"collect_tasks", "collect_runs", "process_cpu_seconds"} <= {family.name for family in families}
    for family in families:
        assert family.documentation.endswith("."), family.name
        names = {family.name} if family.type == "histogram" else {sample.name for sample in family.samples}
        for name in names:
            assert re.fullmatch(r"(collect|process)(_[a-z]+)+", name)
            assert name.endswith("_total") == (family.type == "counter"), name
            words = name.removesuffix("_total").split("_")
            assert not {"seconds", "bytes"} & set(words[:-1]), f"{name}: the unit stands at the end"
            other = {
                "ms",
                "milliseconds",
                "minutes",
                "hours",
                "kb",
                "mb",
                "percent",
                "count",
                "sum",
                "bucket",
            }
            assert not other & set(words), name


async def test_open_metrics_are_served_to_those_that_ask(http: ClientSession) -> None:
    await scrape_metrics(http)  # the first one adds the series of its own route
    accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5"
    async with http.get("/metrics", headers={"Accept": accept}) as response:
        assert response.content_type == "application/openmetrics-text"
        families = open_metrics(await response.text())  # type: ignore[no-untyped-call]  # the library's
        samples = index_samples(families)
    assert samples.keys() == index_samples(await scrape_metrics(http)).keys()


async def test_metrics_need_the_token(node: RunningNode) -> None:
    async with ClientSession(node.url) as session, session.get("/metrics") as response:
        assert response.status == 401


async def test_many_tenants_share_series_that_never_decrease(tmp_path: Path) -> None:
    tenants = [f"tenant-{number}" for number in range(3 * MAX_LABEL_VALUES)]

    class Runs(Service):
        runs = 1

        async def collect_metrics(self) -> Iterable[Metric]:
            return [Metric("collect_runs_total", "counter", "", self.runs, {"tenant": name}) for name in tenants]

    async with open_host(CoreHarness(), tmp_path) as host:
        service = Runs(host)
        exposition = Exposition([service])

        async def runs() -> Series:
            samples = index_samples((await exposition.collect_registry()).collect())
            return {at: value for at, value in samples.items() if at[0] == "collect_runs_total"}

        before = await runs()
        assert len(before) == MAX_LABEL_VALUES + 1
        assert before["collect_runs_total", frozenset({("tenant", "other")})] == 2 * MAX_LABEL_VALUES
        tenants.reverse()
        service.runs = 2
        assert await runs() == {at: 2 * value for at, value in before.items()}


@pytest.mark.costly
async def test_a_crowded_node_has_fewer_than_500_series_and_loses_no_count(tmp_path: Path) -> None:
    names = [f"n{number}" for number in range(30)]

    class Crowd(Service):
        async def collect_metrics(self) -> Iterable[Metric]:
            samples = list(collect_run_metrics(Counter((name, "failed") for name in names), RunCounters(), {}))
            for first, other, level in product(names, names, ("memory", "redis", "mesh", "miss")):
                for name, labels in (
                    ("cache_lookups", {"tenant": first, "kind": other, "level": level}),
                    ("plugin_events", {"plugin": first, "event": other}),
                ):
                    samples.append(Metric(f"collect_{name}_total", "counter", "", 1, labels))
            return samples

    with closing(RunningNode(tmp_path, services=(*SERVICES, Crowd))) as own:
        async with ClientSession(own.url, headers=own.headers) as http:
            samples = index_samples(await scrape_metrics(http))
    assert len(samples) < 500
    assert sum(value for (name, _), value in samples.items() if "lookups" in name) == 30 * 30 * 4


async def test_requests_are_counted_by_route_and_waiting_is_no_latency(node: RunningNode, http: ClientSession) -> None:
    task = await run_task(node, source={"plugin": "bench", "records": 1}, sink={"plugin": "discard"})
    before = index_samples(await scrape_metrics(http))
    for path in (f"{task.id}/runs", "missing/runs", f"{task.id}/wait", f"{task.id}/dead-letters", "no/such/path"):
        async with http.get(f"/v1/tasks/{path}", headers={"Accept": "application/x-ndjson"}) as response:
            await response.read()
    after = index_samples(await scrape_metrics(http))

    def count_new(metric: str) -> dict[str, float]:
        return {
            " ".join(value for _, value in sorted(labels)): count - before.get((name, labels), 0)
            for (name, labels), count in after.items()
            if name == metric and count != before.get((name, labels))
        }

    assert count_new("collect_api_requests_total") == {
        "GET /metrics 200": 1,
        "GET /v1/tasks/{id}/runs 200": 1,
        "GET /v1/tasks/{id}/runs 404": 1,
        "GET /v1/tasks/{id}/wait 200": 1,
        "GET /v1/tasks/{id}/dead-letters 200": 1,
        "other 404": 1,
    }
    assert count_new("collect_api_request_duration_seconds_count") == {"GET /metrics": 1, "GET /v1/tasks/{id}/runs": 2}


def test_attempts_count_before_their_task_fails_and_invented_codes_are_limited() -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.advance()
    for number in range(MAX_COUNTED_CAUSES + 3):
        harness.submit(make_spec())
        harness.end_job(harness.only_job("solo"), "failed", error="no", code=f"c{number}", fault=Fault(side="sink"))
    counters = harness.core.steward.results.counters
    assert not counters.runs
    assert counters.failed_attempts["t"]["sink", "c0"] == 1
    assert counters.failed_attempts["t"]["sink", "other"] == 3
    counters.forget_tenant("t")
    assert not counters.failed_attempts


async def test_the_backlog_is_as_old_as_its_oldest_due_task() -> None:
    harness = CoreHarness()
    harness.set_members()
    harness.advance()
    unplaceable = make_spec("missing")
    harness.submit(make_spec(), tenant="retried")
    harness.end_job(harness.only_job("solo"), "failed", error="no", after=60)
    harness.submit(make_spec(), tenant="running")
    harness.submit(make_spec(schedule="2099-01-01T00:00:00Z"), tenant="deferred")
    harness.submit(make_spec(schedule="0 0 1 1 *"), tenant="scheduled")
    harness.send_command(harness.submit(unplaceable, tenant="paused")[0], "pause")
    for _ in range(2):
        harness.submit(unplaceable, unplaceable, tenant="bulk")
        harness.advance(1, pace=1)
    assert await measure_backlog_ages(harness.core.scheduler) == {"retried": 2, "bulk": 2}


def test_tenants_that_share_a_series_report_their_highest_age() -> None:
    registry = build_registry(Metric("collect_backlog_age_seconds", "gauge", "", age) for age in (3, 5))
    assert registry.get_sample_value("collect_backlog_age_seconds") == 5
