"""The jobs of a task with targets, without a node: cursors, failures, and attempts that die or overlap."""

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace

from node.core.protocol.jobs import JobReport, TaskPast
from node.execution.host.loop import StopReason
from node.execution.host.plugin_host import Cadence
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.features.targets.planning import cut_shards
from node.features.targets.shards import HANG_MEMORY, TICK_INTERVAL
from node.job_catalog import handle_job
from plugins.files.outputs import MANIFEST_FILE
from plugins.shared.tables.scopes import hash_scope
from tests.node.features.targets.shops import Shops, shops
from tests.support.waiting import wait_until

__all__ = ["shops"]


INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}
COLLIDING_IDS = ("95fcaab9f940", "26862cf3730b")
SINKS = ["sqlite", "folder", pytest.param("duckdb", marks=pytest.mark.slow), "postgresql", "mariadb"]


@pytest.mark.costly
@pytest.mark.parametrize("sink", SINKS)
async def test_each_target_has_its_own_cursor_and_failure(
    shops: Shops, request: pytest.FixtureRequest, sink: str
) -> None:
    shops.use_sink(request, sink, mode="append")
    shops.spec |= INCREMENTAL
    await shops.run()
    shops.add_rows("a", 9)
    shops.add_rows("b", 2)
    shops.add_rows("c", 1)
    shops.query("c", "ALTER TABLE orders ADD extra TEXT DEFAULT 'x'")
    shops.query("a", "ALTER TABLE orders RENAME TO gone")
    shops.write_list("a", "b", **{"https://A/../": "c"})
    await shops.run("a")
    assert shops.read_copy() == "a1 a8 b1 b2 https://A/../1"
    shops.query("a", "ALTER TABLE gone RENAME TO orders")
    shops.write_list("a", A="b")
    assert (await shops.run()).missing == 2
    assert shops.read_copy() == "A1 A2 a1 a8 a9 b1 b2 https://A/../1"


@pytest.mark.costly
@pytest.mark.parametrize("sink", SINKS)
async def test_a_full_run_replaces_only_what_it_has_read(
    shops: Shops, request: pytest.FixtureRequest, sink: str
) -> None:
    shops.use_sink(request, sink)
    await shops.run()
    shops.query("a", "DELETE FROM orders WHERE id = 1")
    shops.query("b", "DROP TABLE orders")
    await shops.run("b")
    assert shops.read_copy() == "a8 b1"


@pytest.mark.costly
@pytest.mark.parametrize("is_filtered", [False, True])
async def test_deleting_by_key_touches_one_target(shops: Shops, is_filtered: bool) -> None:
    shops.spec["sink"][0] |= {"mode": "upsert", "on_delete": "delete"}
    if is_filtered:
        step = {"plugin": "fields", "where": "note <> 'z'"}
        shops.spec |= {"mode": "incremental", "incremental": {"field": "note"}, "transform": [step]}
    await shops.run()
    shops.query("a", ("UPDATE orders SET note = 'z'" if is_filtered else "DELETE FROM orders") + " WHERE id = 1")
    await shops.run()
    assert shops.read_copy() == "a8 b1"


@pytest.mark.costly
async def test_a_table_fails_alone(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    del shops.spec["source"]["table"]
    shops.spec["sink"][0]["table"] = "{stream}"
    shops.add_rows("a", 5, table="items")
    shops.add_rows("b", 1, table="items")
    await shops.run()
    for table in ("orders", "items"):
        shops.add_rows("b", 2, table=table)
    shops.query("b", "ALTER TABLE items ADD _target TEXT")
    assert "table items" in (await shops.run("b")).errors[0][1]
    assert (shops.read_copy(), shops.read_copy("items")) == ("a1 a8 b1 b2", "a5 b1")


@pytest.mark.costly
async def test_an_unusable_list_gives_way_to_the_previous_one(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    await shops.run()
    shops.write_list()
    shops.add_rows("b", 2)
    assert (await shops.run()).list_error
    assert shops.read_copy() == "a1 a8 b1 b2"


@pytest.mark.costly
async def test_a_changed_address_stops_a_target_until_it_is_refreshed(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    await shops.run()
    shops.write_list("b", a="b")
    assert "--target a --reload" in (await shops.run("a")).errors[0][1]
    await shops.run(targets=("a",), target_resets={"a": 3})
    assert shops.read_copy() == "a1 b1"
    shops.query("b", "UPDATE orders SET id = 2")
    await shops.run(target_resets={"a": 3})
    assert shops.read_copy() == "a1 a2 b1 b2"


@pytest.mark.costly
async def test_a_moved_target_is_reloaded_once_and_keeps_its_rows(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    shops.spec["incremental"] = shops.spec["incremental"] | {"lag": 0}  # only a reload finds a row below the cursor
    await shops.run()
    shops.write_list("b", a="moved")
    for key in (3, 2):
        shops.add_rows("moved", key)
        await shops.run(target_reloads={"a": 3})
        assert shops.read_copy() == "a1 a3 a8 b1"


@pytest.mark.costly
async def test_a_reload_neither_doubles_nor_stops_a_table_without_a_key(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    shops.spec["sink"][0]["mode"] = "append"
    await shops.run()
    shops.add_rows("a", 9)
    (warning,) = (await shops.run_job(await shops.plan(reload=3))).counts.warnings
    assert all(part in warning for part in ("not reloaded", "--target a", "--target b"))
    assert not (await shops.run_job(await shops.plan(reload=3))).counts.warnings
    assert shops.read_copy() == "a1 a8 a9 b1"


@pytest.mark.slow
@pytest.mark.parametrize("sink", ["postgresql", "mariadb"])
async def test_a_target_recovers_alone(shops: Shops, request: pytest.FixtureRequest, sink: str) -> None:
    async def count_warnings(**fields: Any) -> int:
        counts = (await shops.run_job(await shops.plan(**fields))).counts
        assert counts.targets is not None
        assert not counts.targets.errors
        return len(counts.warnings)

    shops.spec |= INCREMENTAL
    shops.use_sink(request, sink, on_delete="delete")
    shops.add_rows("a", 2, 3)
    assert await count_warnings() == 0
    shops.query("a", "DELETE FROM orders WHERE id = 1")
    assert (await count_warnings(), shops.read_copy()) == (0, "a2 a3 a8 b1")

    for key in (2, 8):  # an old row was erased, but the newest one was lost in a restore
        shops.delete_copied_row(key)
        assert (await count_warnings(), await count_warnings(), shops.read_copy()) == (1, 0, "a3 a8 b1")
    assert (await count_warnings(target_reloads={"a": 2}), shops.read_copy()) == (0, "a2 a3 a8 b1")


@pytest.mark.costly
async def test_another_task_with_the_same_name_must_take_the_table_over(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    await shops.run()
    shops.query("a", "DELETE FROM orders WHERE id = 1")
    await shops.run("a", "b", past=TaskPast((2,), "other"))
    await shops.run(past=TaskPast((2,), "other", accept_sink=True), generation=1, replaces=True)
    assert shops.read_copy() == "a8 b1"


@pytest.mark.costly
async def test_masks_must_match_in_each_target_and_hide_its_cursor(shops: Shops) -> None:
    shops.bench.environment["COLLECT_SECRET_KEY"] = "k" * 32
    step = {"plugin": "fields", "mask": {"note": "hash"}, "mask_key": {"secret": "KEY"}}
    shops.spec |= {"mode": "incremental", "incremental": {"field": "note"}, "transform": [step]}
    shops.spec["sink"][0]["mode"] = "append"
    shops.query("a", "UPDATE orders SET note = 'private'")
    shops.query("b", "ALTER TABLE orders RENAME note TO other")
    await shops.run("b")
    await shops.run("b")
    assert shops.read_copy() == "a1 a8"
    assert not any(b"private" in file.read_bytes() for file in shops.folder.glob("out.db*"))


@pytest.mark.costly
async def test_an_empty_input_is_refused_only_where_it_would_replace_rows(shops: Shops) -> None:
    shops.spec["source"] = {"plugin": "json", "path": "{target.db}.json"}
    (shops.folder / "a.json").write_text('[{"id": 1}]')
    await shops.run("b")
    for name in "ab":
        (shops.folder / f"{name}.json").write_text("[]")
    await shops.run("a")
    assert shops.read_copy() == "a1"


@pytest.mark.costly
async def test_small_targets_share_commits_if_the_table_can_tell_them_apart(shops: Shops) -> None:
    shops.query("out", "CREATE TABLE orders (_target TEXT COLLATE NOCASE, id INTEGER, note TEXT)")
    await shops.run()
    shops.write_list("b", c="b", A="b")
    await shops.run("A")
    assert shops.read_copy() == "a1 a8 b1 c1"
    assert shops.query("out", "SELECT staging FROM _collect_tables WHERE run LIKE '%-002-%'") == [("",), ("",)]


@pytest.mark.costly
async def test_files_are_read_once(shops: Shops) -> None:
    shops.spec |= {"mode": "incremental", "source": {"plugin": "csv", "path": "{target.db}-*.csv"}}
    for names in (["a-1", "a-2", "b-1"], ["b-2"], []):
        for name in names:
            (shops.folder / f"{name}.csv").write_text(f"id,note\n{name[-1]},x\n")
        await shops.run()
    assert shops.read_copy() == "a1 a2 b1 b2"


@pytest.mark.costly
@pytest.mark.parametrize("sink", SINKS)
async def test_each_row_is_stored_once_if_two_nodes_run_a_shard(
    shops: Shops, request: pytest.FixtureRequest, sink: str
) -> None:
    shops.use_sink(request, sink, mode="append")
    shops.spec |= INCREMENTAL
    for key in (9, 10):
        shops.add_rows("a", key)
        job = await shops.plan()
        await asyncio.gather(shops.run_job(job), shops.run_job(job))
    await shops.run_job(replace(job, load_ms=100))  # the status does not tell that it is done
    assert shops.read_copy() == "a1 a8 a9 a10 b1"


@pytest.mark.costly
async def test_a_successor_completes_the_publication_of_a_folder(shops: Shops, request: pytest.FixtureRequest) -> None:
    shops.use_sink(request, "folder")
    job = await shops.plan()
    await shops.run_job(job)
    manifest = shops.folder / "out" / "a" / MANIFEST_FILE
    manifest.unlink()
    await shops.run_job(replace(job, load_ms=100))
    assert (manifest.exists(), shops.read_copy()) == (True, "a1 a8 b1")


@pytest.mark.costly
async def test_a_new_id_cannot_take_the_digest_of_another(shops: Shops) -> None:
    old, new = COLLIDING_IDS
    assert hash_scope(old) == hash_scope(new)
    shops.write_list(**{old: "a"})
    await shops.run()
    shops.write_list(**{new: "b"})
    assert (await shops.run(f"({new})")).missing == 1
    assert shops.read_copy() == f"{old}1 {old}8"


class Api:
    """An API with three pages of one row. The last page of the targets in `hanging` never comes."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.hanging = {"a"}

    async def answer(self, request: web.BaseRequest) -> web.Response:
        page = int(request.query.get("page", 1))
        self.requests.append(f"{request.path[1:]}{page}")
        if page == 3 and request.path[1:] in self.hanging:
            await asyncio.Event().wait()
        rows = [{"id": page}] if page > int(request.query.get("since", 0)) else []
        return web.json_response({"rows": rows, "next": page + 1 if rows and page < 3 else None})


@pytest.fixture
async def api(shops: Shops) -> AsyncIterator[Api]:
    api = Api()
    async with RawTestServer(api.answer) as server:
        source = {"plugin": "http", "url": f"http://127.0.0.1:{server.port}/{{target.db}}", "records": "rows"}
        params = {"page": "{cursor}", "since": "{since}"}
        shops.spec |= INCREMENTAL | {"source": source | {"params": params, "next": "next"}}
        shops.host = dataclasses.replace(shops.host, cadence=Cadence(commit_seconds=0, report_seconds=0))
        yield api


@pytest.mark.costly
@pytest.mark.parametrize("is_same_run", [True, False])
async def test_an_interrupted_target_resumes_and_delays_no_other(shops: Shops, api: Api, is_same_run: bool) -> None:
    job = await shops.plan()
    reports = list[JobReport]()
    attempt = JobRun(JobPlugins(job, shops.host), shops.host, reports.append)
    running = asyncio.create_task(attempt.run(handle_job))
    await wait_until(lambda: reports and reports[-1].reached == 1 and reports[-1].counts.read == 5)
    attempt.control.request_stop(StopReason.DRAIN)
    await running
    assert (reports[-1].state, shops.read_copy()) == ("stopped", "b1 b2 b3")
    api.hanging.clear()
    await shops.run_job(job if is_same_run else await shops.plan())
    assert shops.read_copy() == "a1 a2 a3 b1 b2 b3"
    assert api.requests.count("a1") == (1 if is_same_run else 2), api.requests  # the new run asks for newer rows


@pytest.mark.costly
async def test_a_timeout_fails_the_target_and_not_its_shard(shops: Shops, api: Api) -> None:
    shops.host = dataclasses.replace(shops.host, monotonic=lambda: float("a3" in api.requests))
    shops.write_list("a")
    shops.spec |= {"limits": {"timeout": 0.1}, "retry": {"attempts": 1}}
    assert "limits.timeout" in (await shops.run("a")).errors[0][1]


@pytest.mark.parametrize(("is_due", "attempts"), [(True, 1), (False, 6)])
async def test_retries_of_a_hanging_target_do_not_delay_the_next_run(shops: Shops, is_due: bool, attempts: int) -> None:
    """Each request takes 30 seconds. If no run is due, the list waits for its server as long as a lone task would."""
    requests = []

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(request.path)
        return web.Response(status=500)

    shops.host = dataclasses.replace(
        shops.host, monotonic=lambda: time.monotonic() + 30 * len(requests), clock=lambda: 3590.0 * is_due
    )
    shops.write_list("a")
    async with RawTestServer(answer) as server:
        source = {"plugin": "http", "url": f"http://127.0.0.1:{server.port}/{{target.db}}"}
        shops.spec |= {"source": source, "schedule": "every 1h"}
        await shops.run("a")
    assert len(requests) == attempts


@pytest.mark.costly
async def test_a_target_that_has_hung_gives_way_to_the_next_run(shops: Shops) -> None:
    requests = []
    may_answer = asyncio.Event()

    async def answer(request: web.BaseRequest) -> web.Response:
        requests.append(request.path)
        await may_answer.wait()
        return web.Response(status=500)

    shops.host = dataclasses.replace(shops.host, monotonic=lambda: 15.0 * len(requests), clock=lambda: 3590.0)
    shops.write_list("a")
    async with RawTestServer(answer) as server:
        source = {"plugin": "http", "url": f"http://127.0.0.1:{server.port}/{{target.db}}"}
        shops.spec |= {"source": source, "schedule": "every 1h"}
        may_answer.set()
        await shops.run("a")
        may_answer.clear()
        assert "the next run is due" in (await shops.run("a")).errors[0][1]
        shops.host = dataclasses.replace(shops.host, clock=lambda: 3590.0 + HANG_MEMORY)
        asyncio.get_running_loop().call_later(3 * TICK_INTERVAL, may_answer.set)
        assert "500" in (await shops.run("a")).errors[0][1]


async def test_a_command_does_not_run_the_list_of_another(shops: Shops) -> None:
    job = await shops.plan(is_command=True)
    shops.write_list("b")
    await shops.plan(is_command=True)
    reports = list[JobReport]()
    await JobRun(JobPlugins(job, shops.host), shops.host, reports.append).run(handle_job)
    assert "another list" in reports[-1].error


def test_shards_cover_all_digests_evenly() -> None:
    shards = cut_shards(["1", "2", "3", "4", "e"], 2)
    assert [(shard.key, shard.end) for shard in shards] == [("0-3", 2), ("3-g", 3)]


async def test_only_a_target_that_may_fail_locally_moves_its_shard(shops: Shops) -> None:
    requests = list[str]()

    async def answer(request: web.BaseRequest) -> web.Response:
        if "Cache-Control" not in request.headers:  # otherwise it is the health check after the 401
            requests.append(request.path)
        return web.json_response([{"id": 1}], status=int(request.path[1:]))

    async with RawTestServer(answer) as server:
        shops.spec["source"] = {"plugin": "http", "url": f"{server.make_url('/')}{{target.db}}"}
        shops.write_list(a="200", b="401", c="403")
        for _ in range(2):  # each run has all attempts
            requests.clear()
            job = await shops.plan(hints={"nodes": 5})
            assert [(await shops.run_job(job)).state for _ in range(3)] == ["stopped", "stopped", "done"]
            assert sorted(requests) == ["/200", "/401", "/403", "/403", "/403"]
    assert shops.read_copy() == "a1"


@pytest.mark.costly
async def test_a_task_that_went_back_leaves_the_rows_of_its_later_version(shops: Shops) -> None:
    shops.spec |= INCREMENTAL
    await shops.run(generation=1)
    shops.query("a", "DELETE FROM orders WHERE id = 1")
    assert "later version" in (await shops.run("a", "b")).errors[0][1]
    assert shops.read_copy() == "a1 a8 b1"


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["upsert", "append"])
async def test_a_target_whose_cursor_is_unreadable_loses_and_doubles_no_row(shops: Shops, mode: str) -> None:
    shops.bench.environment["COLLECT_SECRET_KEY"] = "k" * 32
    step = {"plugin": "fields", "mask": {"note": "hash"}, "mask_key": {"secret": "KEY"}}
    shops.spec |= {"mode": "incremental", "incremental": {"field": "note"}, "transform": [step]}
    shops.spec["sink"][0]["mode"] = mode
    await shops.run()
    shops.query("a", "UPDATE orders SET id = 2, note = 'A' WHERE id = 1")  # below the cursor

    if mode == "upsert":
        await shops.run(checkpoint_key="other")
        assert shops.read_copy() == "a1 a2 a8 b1"
    else:
        assert "another key" in (await shops.run("a", "b", checkpoint_key="other")).errors[0][1]
        assert shops.read_copy() == "a1 a8 b1"
