"""Small tasks with the real source `http`, transforms and SQLite, in this process. A plain SELECT is the judge.

`tests/combinations/test_small_tasks.py` compares generated small tasks with the same tasks alone, on a real node.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from collect_node.plugin import Batch, Record
from collect_node.schema.connections import ConnectionInfo, ConnectionSpec
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import (
    SOURCE_FAILED_HINT,
    Job,
    JobBundle,
    JobKey,
    JobReport,
    ShardResults,
    TaskBatchMembership,
    TaskPast,
)
from node.execution.host.loop import StopReason
from node.execution.host.plugin_context import PluginCounters
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import Sandboxes
from node.execution.host.secrets import Secrets
from node.execution.jobs import small_runs
from node.execution.jobs.open_shapes import OpenShape, OpenShapes
from node.execution.pipeline.pipeline import Pipeline
from node.execution.workers.running_jobs import RunningJobs
from node.job_catalog import handle_job
from node.spec.connections import Connection
from plugins.catalog.registry import Registry
from plugins.http import buffering
from plugins.http.session import CONNECTIONS_PER_HOST
from plugins.shared.network.net import NetworkRules
from plugins.transforms.fields import FieldsTransform
from state.facts import FIRST_RUN
from tests.node.execution.pipeline.real_jobs import FUNCTIONS, OpaqueTransform, query_sqlite, use_fields, use_function
from tests.plugins.databases import shared
from tests.plugins.http_server import FakeApi, serve_api
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

__all__ = ["shared"]

pytestmark = pytest.mark.costly

HANGS = 0
"""In the place of a page: the server never answers."""
Page = list[Record] | int
"""Rows, or the status of an error."""


class Worker:
    """Runs bundles as a worker process does. `requests`: by path. `pipelines`, `whole_jobs`: how many have run."""

    def __init__(self, api: FakeApi, folder: Path, shared: dict[Any, Any]) -> None:
        self._api = api
        self._file = folder / "copy.db"
        self._numbers = itertools.count()
        self.source: dict[str, Any] = {"plugin": "http", "records": "rows", "next": "next"}
        self.pages: dict[str, Page] = {}
        self.requests = Counter[str]()
        self.seen: list[tuple[str, str | None]] = []
        self.pipelines = 0
        self.whole_jobs = 0
        self._reports: dict[JobKey, asyncio.Future[JobReport]] = {}
        self.environment = {"COLLECT_SECRET_MASK": "first key"}
        api.handler = self._answer

        registry = Registry.from_entry_points()
        registry.add("transform", "opaque", OpaqueTransform)
        roots = FolderRoots({"default": folder})
        network = NetworkRules(allow=["127.0.0.1/32"])
        self.sandboxes = Sandboxes(roots, network)
        self._host = PluginHost(
            registry=registry,
            roots=roots,
            network=network,
            sandboxes=self.sandboxes,
            secrets=Secrets(None, self.environment),
            metrics=PluginCounters().get_metrics,
            log=lambda event, **fields: pytest.fail(f"{event}: {fields}"),
            http=api.pool.get_session,
            shared=shared,
        )
        self.jobs = RunningJobs(self._host, handle_job, self._keep_report)

    def _keep_report(self, message: Any, has_ended: bool) -> None:
        if has_ended:
            self._reports.pop(message.report.key).set_result(message.report)

    async def _answer(self, request: web.Request) -> web.Response:
        self.requests[request.path] += 1
        self.seen.append((request.query_string, request.headers.get("Authorization")))
        page = self.pages[request.path]
        if page == HANGS:
            await asyncio.sleep(NEVER)
        if isinstance(page, int):
            return web.Response(status=page)

        task, _, number = request.path.rpartition("/")
        following = f"{task}/{int(number) + 1}"
        return web.json_response({"rows": page, "next": following if following in self.pages else None})

    def set_connection(self, *, moved_ms: int) -> None:
        """Let the jobs that are built from now on reach the server through a named connection."""
        url = self._api.build_url("/")
        info = ConnectionInfo(name="api", url=url, plugin="http", granted=True, moved_ms=moved_ms)
        connection = Connection(info, ConnectionSpec(url=url))
        self.environment["COLLECT_SECRET_api@default"] = msgspec.json.encode(connection).decode()
        self.source["connection"] = "api"

    def build_job(self, *pages: Page, load_ms: int = 1000, **sections: Any) -> Job:
        task = f"local-1f8-alwfuau3wyvr6{next(self._numbers):03x}"
        self.pages |= {f"/{task}/{number}": page for number, page in enumerate(pages)}
        spec = {
            "source": self.source | {"url": self._api.build_url(f"/{task}/0")},
            "sink": [{"plugin": "sql", "url": "sqlite:copy.db", "table": "items", "mode": "append"}],
            **sections,
        }
        return Job(
            key=JobKey(task, FIRST_RUN, "solo", "0"),
            tenant="default",
            spec=msgspec.json.encode(msgspec.convert(spec, TaskSpec)),
            token=(1, "node", 1),
            results=ShardResults(shards=("0",)),
            replaces=True,
            is_first_run=True,
            load_ms=load_ms,
            past=TaskPast((1,), "request"),
            checkpoint_key="key",
            batch=TaskBatchMembership("batch", 1),
        )

    async def run_bundle(self, jobs: Sequence[Job]) -> list[JobReport]:
        """Return the last report of each job."""
        reports = {job.key: asyncio.Future[JobReport]() for job in jobs}
        self._reports |= reports
        self.jobs.start_jobs(JobBundle(jobs[0], {job.key: job.spec for job in jobs}))
        return await asyncio.gather(*reports.values())

    async def find_shapes(self, jobs: Sequence[Job]) -> list[OpenShape | None]:
        shapes = OpenShapes(self._host)
        found = [lease and lease.shape for lease in map(shapes.join_shape, jobs)]
        await asyncio.gather(*(shape.opened.wait() for shape in found if shape))
        return found

    def select(self, columns: str = "id", table: str = "items") -> list[tuple[Any, ...]]:
        return query_sqlite(self._file, f"SELECT {columns} FROM {table} ORDER BY id")


@pytest.fixture
async def worker(tmp_path: Path, shared: dict[Any, Any], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Worker]:
    run_pipeline = Pipeline.run
    create_plugins = JobPlugins.__init__

    async def count_pipeline(pipeline: Pipeline) -> None:
        made.pipelines += 1
        await run_pipeline(pipeline)

    def count_whole_job(plugins: JobPlugins, *args: Any, **options: Any) -> None:
        made.whole_jobs += 1
        create_plugins(plugins, *args, **options)

    monkeypatch.setattr(Pipeline, "run", count_pipeline)
    monkeypatch.setattr(JobPlugins, "__init__", count_whole_job)
    async with serve_api() as api:
        made = Worker(api, tmp_path, shared)
        yield made
        await made.sandboxes.close()


def list_rows(*ids: int) -> list[Record]:
    return [{"id": number, "n": number} for number in ids]


async def test_small_tasks_need_no_pipeline_and_share_their_expressions(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    apply_to_many = FieldsTransform.apply_to_many

    def note_call(transform: FieldsTransform, batches: Sequence[Batch]) -> list[Batch] | None:
        calls.append(len(batches))
        return apply_to_many(transform, batches)

    monkeypatch.setattr(FieldsTransform, "apply_to_many", note_call)
    transform = [use_fields(where="id % 4 <> 3", compute={"twice": "n * 2"})]
    jobs = [worker.build_job(list_rows(2 * n, 2 * n + 1), transform=transform) for n in range(40)]
    reports = await worker.run_bundle(jobs)

    assert worker.select("id, twice") == [(n, 2 * n) for n in range(80) if n % 4 != 3]
    assert [(each.state, each.counts.written, each.counts.skipped) for each in reports] == [
        ("done", 2, 0),
        ("done", 1, 1),
    ] * 20
    assert (worker.pipelines, worker.whole_jobs) == (0, 1)
    assert sum(calls) == 40 > len(calls)


async def test_only_the_small_task_with_a_bad_row_or_name_needs_a_pipeline(worker: Worker) -> None:
    transform = [use_fields(types={"n": "integer"}, compute={"twice": "id * 2"})]
    pages: list[Page] = [list_rows(1), [{"id": 2, "n": "many"}, *list_rows(3)], [{"id": 4}], 404, list_rows(5)]
    # The table must exist. The sink would decline the others while the pipeline of the second is creating it.
    await worker.run_bundle([worker.build_job(list_rows(0), transform=transform)])
    reports = await worker.run_bundle([worker.build_job(page, transform=transform) for page in pages])

    assert [(report.state, report.code, report.counts.dead) for report in reports] == [
        ("done", "", 0),
        ("done", "", 1),
        ("failed", "field", 0),
        ("failed", "http-404", 0),
        ("done", "", 0),
    ]
    assert [letter.record for letter in reports[1].letters] == [{"id": 2, "n": "many"}]
    assert worker.select() == [(0,), (1,), (3,), (5,)]
    assert worker.pipelines == 2
    assert set(worker.requests.values()) == {1}


async def test_a_small_task_that_outgrows_memory_fetches_nothing_again(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(small_runs, "MAX_RECORDS", 3)
    await worker.run_bundle([worker.build_job(list_rows(0))])  # it creates the table
    long = worker.build_job(list_rows(1, 2), list_rows(3, 4), list_rows(5))
    reports = await worker.run_bundle([long, worker.build_job(list_rows(6), list_rows(7))])

    assert [(report.state, report.counts.written) for report in reports] == [("done", 5), ("done", 2)]
    assert worker.select() == [(n,) for n in range(8)]
    assert worker.pipelines == 1
    assert set(worker.requests.values()) == {1}


@pytest.mark.parametrize("reason", [None, StopReason.DRAIN, StopReason.TIMEOUT])
async def test_an_interrupted_small_task_commits_its_first_pages(worker: Worker, reason: StopReason | None) -> None:
    """Without a `reason`, the server fails. The next attempt goes on at that page."""
    job = worker.build_job(list_rows(1), list_rows(2), HANGS if reason else 500, limits={"timeout": NEVER})
    last_page = f"/{job.key.task}/2"
    attempt = asyncio.create_task(worker.run_bundle([job]))
    if reason is not None:
        await wait_until(lambda: worker.requests[last_page])
        worker.jobs.stop_job(job.key, reason)
    [report] = await attempt
    assert (report.state, report.counts.written) == ("stopped" if reason is StopReason.DRAIN else "failed", 2)

    worker.pages[last_page] = list_rows(3)
    [report] = await worker.run_bundle([replace(job, attempt=2, resume=report.position)])
    assert report.state == "done"
    assert worker.select() == [(1,), (2,), (3,)]
    assert list(worker.requests.values()) == [1, 1, 2]


@pytest.mark.parametrize("is_reported", [True, False])
async def test_only_a_run_without_stored_rows_follows_a_moved_connection(worker: Worker, *, is_reported: bool) -> None:
    worker.set_connection(moved_ms=0)
    begun, waiting = worker.build_job(list_rows(1), 500), worker.build_job(500)
    report, _ = await worker.run_bundle([begun, waiting])

    worker.set_connection(moved_ms=begun.load_ms + 1)
    worker.pages |= {f"/{begun.key.task}/1": list_rows(2), f"/{waiting.key.task}/0": list_rows(3)}
    [refused] = await worker.run_bundle([replace(begun, resume=report.position if is_reported else None)])
    [followed] = await worker.run_bundle([replace(waiting, attempt=2)])
    assert "was changed during this run" in refused.error
    assert followed.state == "done"
    assert worker.select() == [(3,)]


async def test_a_small_task_that_runs_twice_is_stored_once(worker: Worker) -> None:
    """That happens if a node was frozen, or has died before its report."""
    jobs = [worker.build_job(list_rows(n)) for n in range(3)]
    await worker.run_bundle(jobs[:2])
    reports = await worker.run_bundle(jobs)

    assert [(report.state, report.initial_records) for report in reports] == [("done", 1), ("done", 1), ("done", 0)]
    assert worker.select() == [(0,), (1,), (2,)]


async def test_the_users_code_sees_each_row_once(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []

    def note_row(row: Record) -> list[Record]:
        seen.append(row["id"])
        return [{"id": row["id"], "twice": row["n"] * 2}]

    monkeypatch.setitem(FUNCTIONS, "note", note_row)
    pages = [list_rows(1), [{"id": 2}], list_rows(3)]
    reports = await worker.run_bundle([worker.build_job(page, transform=[use_function("note")]) for page in pages])

    assert [report.counts.dead for report in reports] == [0, 1, 0]
    assert sorted(seen) == [1, 2, 3]
    assert worker.select("id, twice") == [(1, 2), (3, 6)]


async def test_leases_with_other_start_times_or_mask_keys_share_no_results(worker: Worker) -> None:
    clock = [use_fields(compute={"value": "CAST(epoch(now()) AS int)"})]
    bundles = [[worker.build_job(list_rows(n), transform=clock, load_ms=1000 * n)] for n in (1, 2, 3)]
    await asyncio.gather(*map(worker.run_bundle, bundles))
    assert worker.select("value") == [(1,), (2,), (3,)]

    masked = [use_fields(compute={"hidden": "'same'"}, mask={"hidden": "hash"}, mask_key={"secret": "MASK"})]
    for number, key, table in ((4, "first key", "items"), (5, "first key", "items"), (6, "second key", "others")):
        worker.environment["COLLECT_SECRET_MASK"] = key
        sink = [{"plugin": "sql", "url": "sqlite:copy.db", "table": table, "mode": "append"}]
        [report] = await worker.run_bundle([worker.build_job(list_rows(number), transform=masked, sink=sink)])
        assert "(mask key)" in str(report.counts.names)
    first, again = worker.select("hidden")[3:]
    [second] = worker.select("hidden", "others")
    assert first == again != second


async def test_jobs_share_a_shape_across_submits_but_not_across_tenants_or_attempts(worker: Worker) -> None:
    first, second = worker.build_job(), worker.build_job()
    alike = [
        second,
        worker.build_job(load_ms=2000),
        replace(second, token=(2, "other", 5), past=TaskPast((7,), "next")),
    ]
    others = [
        worker.build_job(transform=[use_fields(drop=["n"])]),
        replace(second, tenant="other"),
        replace(second, attempt=2, hints={SOURCE_FAILED_HINT: True}),
        replace(second, batch=None),
    ]
    shape, *found = await worker.find_shapes([first, *alike, *others])

    assert found[: len(alike)] == [shape] * len(alike)
    assert len({shape, *found} - {None}) == 1 + len(others)
    may_know_sink = [worker.build_job(name="daily"), replace(second, resume=1), replace(second, attempt=2)]
    assert await worker.find_shapes(may_know_sink) == [None] * 3


async def test_the_next_lease_uses_a_changed_secret(worker: Worker) -> None:
    worker.source["auth"] = {"type": "bearer", "token": {"secret": "TOKEN"}}
    for number, token in enumerate(["first token", "first token", "second token"]):
        worker.environment["COLLECT_SECRET_TOKEN"] = token
        await worker.run_bundle([worker.build_job(list_rows(number))])
    assert [header for _, header in worker.seen] == ["Bearer first token"] * 2 + ["Bearer second token"]
    assert worker.whole_jobs == 2

    del worker.environment["COLLECT_SECRET_TOKEN"]
    [report] = await worker.run_bundle([worker.build_job(list_rows(3))])
    assert (report.state, report.code, len(worker.seen)) == ("failed", "secret", 3)


async def test_each_task_of_a_template_sends_its_own_values(worker: Worker) -> None:
    tables = [{"q": "a b", "n": 1}, {"q": "c&d", "n": 2.5}, {"q": True, "n": ""}, {"n": 3, "q": ["x", "y"]}, {"n": 4}]
    for number, params in enumerate(tables):
        worker.source["params"] = params
        await worker.run_bundle([worker.build_job(list_rows(number))])
    assert [query for query, _ in worker.seen] == ["q=a b&n=1", "q=c%26d&n=2.5", "q=true&n=", "n=3&q=x&q=y", "n=4"]


async def test_a_message_does_not_join_the_rows_of_other_tasks(worker: Worker) -> None:
    await worker.run_bundle([worker.build_job(list_rows(0))])
    pages: list[Page] = [[{"notice": "maintenance"}], [{"id": 1, "new": "x"}], [{"a": 1}, {"id": 2}]]
    reports = await worker.run_bundle([worker.build_job(page) for page in pages])
    assert [report.state for report in reports] == ["failed", "done", "done"]
    assert "looks like an error message" in reports[0].error
    assert worker.select("id, new") == [(None, None), (0, None), (1, "x"), (2, None)]

    [declared] = await worker.run_bundle([worker.build_job(pages[0], expect={"records": 1})])
    assert declared.state == "done"
    assert set(worker.requests.values()) == {1}


async def test_invalid_options_of_the_sink_show_before_any_request(worker: Worker) -> None:
    sink = [{"plugin": "sql", "url": "sqlite:copy.db", "table": "_collect_items", "mode": "append"}]
    reports = await worker.run_bundle([worker.build_job(list_rows(n), sink=sink) for n in range(3)])
    assert {report.code for report in reports} == {"options"}
    assert not worker.requests


async def test_large_answers_are_parsed_only_as_fast_as_they_are_stored(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffering, "SHARED_BYTES", 0)
    monkeypatch.setattr(buffering, "SMALL_BODY_BYTES", 100)
    in_memory = []
    is_small_run = small_runs.is_small_run

    def count_parsed_answers(batches: Sequence[Batch]) -> bool:
        in_memory.append(sum(bool(task._reading.batches) for task in worker.jobs._small_tasks.values()))
        return is_small_run(batches)

    monkeypatch.setattr("node.execution.jobs.small_tasks.is_small_run", count_parsed_answers)
    await worker.run_bundle([worker.build_job([{"id": n, "text": "x" * 200}]) for n in range(16)])
    assert len(worker.select()) == 16
    assert max(in_memory) <= buffering.PLACES_PER_SERVER


async def test_large_pages_wait_for_no_connection_while_they_keep_their_room(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All connections are taken by small tasks that wait for room."""
    monkeypatch.setattr(buffering, "SHARED_BYTES", 0)
    monkeypatch.setattr(buffering, "SMALL_BODY_BYTES", 100)
    text = "x" * (4 * buffering.CHUNK_BYTES)  # aiohttp frees a connection once it has buffered the whole body
    tasks = 2 * CONNECTIONS_PER_HOST
    jobs = [worker.build_job([{"id": n, "text": text}], [{"id": tasks + n, "text": text}]) for n in range(tasks)]
    async with asyncio.timeout(HANG_TIMEOUT):
        await worker.run_bundle(jobs)
    assert worker.select() == [(n,) for n in range(2 * tasks)]
