"""What a doubt and a gap do to a run on a node, to the runs after it, and to what the user is shown."""

import contextlib
import json
import time
import tomllib
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace
from redis import Redis

from collect_node import Client
from collect_node.schema.tasks import Run
from node.base.problems import build_refusal
from node.core.scheduling.results import ResultRecorder
from node.services.tasks.storage.gaps import GapWrites
from tests.combinations.paged_api import PagedApi, serve_paged_api
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import query_sqlite
from tests.support.waiting import HANG_TIMEOUT, block_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    settings = {"network.allow": "127.0.0.1"}
    with contextlib.closing(RunningNode(tmp_path_factory.mktemp("node"), settings=settings)) as started:
        started.run(wait_until_ready(started.app))
        with Client(started.url) as client:
            client.change_settings({"alerts.wait": 0})
        yield started


@pytest.fixture
def api() -> Iterator[PagedApi]:
    with serve_paged_api() as served:
        served.rows = [{"id": number, "version": 0} for number in range(45)]
        yield served


class Job:
    """One task on the node, which fills an SQLite table."""

    def __init__(self, node: RunningNode, client: Client) -> None:
        self.client = client
        self.name = f"t{uuid.uuid4().hex}"
        self.path = node.root / f"{self.name}.db"
        self.spec: dict[str, Any] = {"name": self.name, "sink": {"plugin": "sql", "path": self.path.name, "table": "t"}}

    def submit(self, **spec: Any) -> Run:
        self.spec |= spec
        self.client.wait(self.client.submit(self.spec)[0].id, check=False, timeout=HANG_TIMEOUT)
        return self.get_run()

    def run_again(self) -> Run:
        self.client.run(self.name, check=False, timeout=HANG_TIMEOUT)
        return self.get_run()

    def get_run(self) -> Run:
        run = self.client.get_task(self.name).run
        assert run is not None
        return run

    def accept(self, error: str | None) -> None:
        """Add the line that the error has printed to the task."""
        line = str(error).rpartition(", set ")[2]
        self.client.replace_task(self.name, self.spec | tomllib.loads(line))

    def count_rows(self) -> int:
        return query_sqlite(self.path, "SELECT count(*) FROM t")[0][0]

    def wait_for_alert(self, text: str) -> None:
        block_until(lambda: any(self.name in str(alert) and text in str(alert) for alert in self.client.list_alerts()))


@pytest.fixture
def job(node: RunningNode) -> Iterator[Job]:
    with Client(node.url) as client:
        yield Job(node, client)


@pytest.mark.core
def test_a_doubt_keeps_the_earlier_rows_and_its_printed_line_accepts_it(job: Job, api: PagedApi) -> None:
    assert job.submit(source=api.locate_list()).state == "succeeded"
    api.fault = "short"
    api.requests = 0
    run = job.run_again()
    assert (run.state, run.error_code, job.count_rows()) == ("failed", "doubt", 45)
    assert "after 20 rows, but the API reports 45, so the earlier result stays" in str(run.error)
    assert api.requests == 2 * 3, "it reads once more, and no more"
    job.wait_for_alert("missing-pages")

    job.accept(run.error)
    run = job.run_again()
    assert (run.state, run.warnings, job.count_rows()) == ("succeeded", [], 20)
    assert "dismissed as missing-pages" in str(run.notes)


@pytest.mark.core
@pytest.mark.parametrize("one_result", [False, True])
def test_a_doubt_about_one_target_deletes_none_of_its_rows(job: Job, api: PagedApi, *, one_result: bool) -> None:
    source = {"plugin": "http", "url": f"{api.url}/{{target.id}}/link"}
    targets = {"values": [{"id": "a"}, {"id": "b"}], "one_result": one_result}
    assert job.submit(source=source, targets=targets).state == "succeeded"
    api.fault = "short"
    run = job.run_again()
    assert (run.state, job.count_rows()) == ("failed", 90)
    assert "missing-pages" in str(run.error)

    api.fault = "short-once"
    assert (job.run_again().state, job.count_rows()) == ("succeeded", 90)


@pytest.mark.core
def test_a_doubt_fails_only_its_task_of_a_batch(job: Job, api: PagedApi) -> None:
    api.fault = "short"
    sink = job.spec["sink"] | {"mode": "append"}
    with serve_paged_api() as other:
        other.rows = api.rows
        specs = [{"source": served.locate_list(), "sink": sink} for served in (other, api, other)]
        ids = job.client.submit_bulk("\n".join(map(json.dumps, specs)).encode()).ids
        runs = [job.client.wait(task, check=False, timeout=HANG_TIMEOUT) for task in ids]
    assert [run.state for run in runs] == ["succeeded", "failed", "succeeded"]
    assert job.count_rows() == 90


@pytest.mark.core
def test_a_schedule_does_not_send_the_same_rows_to_a_webhook_again(job: Job, api: PagedApi) -> None:
    api.fault = "short"
    job.spec |= {"source": api.locate_list(), "sink": {"plugin": "http", "url": api.url}, "schedule": "every 1s"}
    job.client.submit(job.spec)
    job.wait_for_alert("the task waits until you change it or run it")
    sent = list(api.posted)
    assert sent
    time.sleep(2.5)
    assert api.posted == sent
    job.client.delete_task(job.name, yes=True)


@pytest.mark.core
def test_a_gap_is_published_and_alerts_but_starts_no_other_task(job: Job, redis: str) -> None:
    def add_entries(*numbers: int) -> None:
        with Redis.from_url(redis) as server:
            for number in numbers:
                server.xadd(job.name, {"n": number}, maxlen=2, approximate=False)

    add_entries(1)
    source = {"plugin": "redis-stream", "url": redis, "key": job.name, "idle_timeout": 0.1}
    assert job.submit(source=source, mode="incremental").state == "succeeded"
    table = {"plugin": "sql", "path": job.path.name, "table": "t"}
    report = {"name": f"{job.name}-report", "after": [job.name], "source": table}
    job.client.submit(report | {"sink": {"plugin": "jsonl", "path": job.name}})
    block_until(lambda: [run.state for run in job.client.list_runs(report["name"])] == ["succeeded"])

    add_entries(2, 3, 4)
    run = job.run_again()
    assert (run.state, run.error_code, job.count_rows()) == ("partial", "gap", 3)
    job.wait_for_alert("lost-messages")
    assert len(job.client.list_runs(report["name"])) == 1

    job.accept(run.error)
    add_entries(5, 6, 7)
    assert (job.run_again().state, job.count_rows()) == ("succeeded", 5)


@pytest.mark.core
def test_a_gap_is_in_the_ledger_before_its_commit(job, redis, monkeypatch):
    """The reports lack the gap, as those of an attempt that continues behind it would."""

    def add_entries(*numbers):
        with Redis.from_url(redis) as server:
            for number in numbers:
                server.xadd(job.name, {"n": number}, maxlen=2, approximate=False)

    async def disk_is_full(*_):
        raise build_refusal(507, "disk", "the disk is full")

    def handle_without_notices(recorder, sender, report):
        counts = replace(report.counts, warnings=(), notices=None)
        handle_report(recorder, sender, replace(report, counts=counts))

    handle_report = ResultRecorder.handle_report
    monkeypatch.setattr(ResultRecorder, "handle_report", handle_without_notices)
    add_entries(1)
    job.submit(
        source={"plugin": "redis-stream", "url": redis, "key": job.name, "idle_timeout": 0.1}, mode="incremental"
    )

    add_entries(2, 3, 4)
    with monkeypatch.context() as patch:
        patch.setattr(GapWrites, "_send_to_steward", disk_is_full)
        patch.setattr("node.services.tasks.storage.gaps.RETRY_DELAYS", ())
        job.client.control_task(job.name, "run")
        block_until(lambda: "the disk is full" in str(job.client.list_errors(job.name)))
        assert job.count_rows() == 1

    block_until(lambda: job.get_run().finished_at)
    assert (job.get_run().state, job.get_run().error_code, job.count_rows()) == ("partial", "gap", 3)
