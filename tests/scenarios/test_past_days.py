"""Real nodes run past days of tasks that use `{due}`."""

import asyncio
import datetime as dt
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from collect_node import ProblemError, RunFailed, Unconfirmed
from tests.plugins.databases import ScratchDatabase, postgres, query_sqlite
from tests.scenarios.mesh import Mesh, fetch_task, wait_until

__all__ = ["postgres"]
pytestmark = [pytest.mark.processes, pytest.mark.core]

ONCE_A_YEAR = "0 6 1 1 *"


def allow_loopback(mesh: Mesh) -> Mesh:
    mesh.config.write_text(f'{mesh.config.read_text()}[network]\nallow = ["127.0.0.1"]\n')
    return mesh


async def test_thirty_days_across_a_change_of_the_clocks_while_the_steward_is_killed(
    tmp_path: Path, postgres: ScratchDatabase
) -> None:
    """The sink appends without a key, so a day that ran twice, or with another date, would show."""
    postgres.run(
        "CREATE TABLE events AS SELECT row_number() OVER () AS id, at "
        "FROM generate_series(timestamptz '2026-02-15', '2026-04-05', '20 minutes') AS at"
    )
    query = "SELECT id FROM events, pg_sleep(0.2) WHERE at >= {due-1d:%F %T%z} AND at < {due:%FT%TZ}"
    task = {
        "name": "events",
        "schedule": "@daily",
        "timezone": "America/New_York",
        "source": {"plugin": "sql", "url": postgres.url, "query": query},
        "transform": [{"plugin": "fields", "set": {"day": "{due-1d:%F}"}}],
        "sink": {"plugin": "sql", "url": postgres.url, "table": "copied", "mode": "append"},
    }

    async with allow_loopback(Mesh(tmp_path)) as mesh:
        async with mesh.nodes[0].open_client() as client:
            await client.submit(task)
            [started] = await client.start_run("events", due="2026-02-25..2026-03-26")
        steward = mesh.get_node(started.steward or "")
        other = next(node for node in mesh.nodes if node is not steward)

        async def has_run_some_days() -> bool:
            return len((await fetch_task(other, "events")).recent_runs) >= 8

        await wait_until(has_run_some_days, "eight days have run")
        await steward.kill()
        async with other.open_client() as client:
            result = await client.wait(started)
    assert len(result.tasks) == 30

    local_day = "(at AT TIME ZONE 'America/New_York')::date"
    days = f"SELECT id, {local_day}::text AS day FROM events WHERE {local_day} BETWEEN '2026-02-24' AND '2026-03-25'"
    copied = "SELECT id, day::text FROM copied WHERE day::text < '2026-04'"
    assert postgres.fetch_rows(f"{copied} ORDER BY id") == postgres.fetch_rows(f"{days} ORDER BY id")


class DailyApi:
    """Answers with two rows for a day, and refuses the `broken` days."""

    def __init__(self) -> None:
        self.broken: set[str] = set()
        self.shops: list[str] = []

    async def answer(self, request: web.BaseRequest) -> web.Response:
        day = request.query["day"]
        self.shops.append(request.query.get("shop", ""))
        if day in self.broken:
            return web.json_response({"error": "not for you"}, status=403)
        return web.json_response([{"id": f"{day}-{number}", "day": day} for number in range(2)])


def build_task(url: str, name: str, **sink: Any) -> dict[str, Any]:
    return {
        "name": name,
        "schedule": "manual",
        "source": {"plugin": "http", "url": url, "params": {"day": "{due:%F}"}},
        "sink": {"plugin": "sqlite", "path": f"{name}.db", "table": "t", **sink},
    }


async def test_a_day_is_stored_once_and_a_failed_one_stays_visible(tmp_path: Path) -> None:
    api = DailyApi()
    async with RawTestServer(api.answer) as server, allow_loopback(Mesh(tmp_path, "a")) as mesh:
        url = str(server.make_url("/"))
        async with mesh.nodes[0].open_client() as client:
            for name, sink in (("by-day", {"replace_by": "day"}), ("by-key", {"key": ["id"]})):
                api.broken = {"2026-01-02", "2026-01-03"}
                with pytest.raises(RunFailed):
                    await client.run(build_task(url, name, **sink), due="2026-01-01..2026-01-04")
                days = "2026-01-02..2026-01-03"
                remedy = f"run `collect run {name} --due {days}`"
                if "key" in sink:
                    remedy = remedy.replace("01-03", "01-04") + ", because the later rows must win the upsert again"
                warning = f"missing: 2 runs due {days} (failed); {remedy}"
                assert (await client.get_task(name)).warnings == [warning]
                assert warning in (await client.explain_task(name)).reasons

                api.broken = set()
                await client.run(name, due="2026-01-01..2026-01-03")
                assert (await client.get_task(name)).warnings == []
                assert query_sqlite(mesh.root / f"{name}.db", "SELECT count(*), count(DISTINCT id) FROM t") == [(8, 8)]

            await client.run(build_task(url, "appends", mode="append"), due=dt.date(2026, 1, 1))
            with pytest.raises(Unconfirmed, match="2026-01-01"):
                await client.run("appends", due="2025-12-31..2026-01-01")
            await client.run("appends", due="2026-01-01", yes=True)

            with pytest.raises(ProblemError, match="replace_by"):
                await client.run(build_task(url, "replaces"), due="2026-01-01")
            with pytest.raises(ProblemError, match="has not come yet"):
                await client.run("by-day", due="2999-01-01")
            with pytest.raises(ProblemError, match="one day"):
                await client.diff("by-day")

            before = await client.list_runs("by-day")
            [edited] = await client.apply(build_task(url, "by-day", replace_by="day") | {"description": "每日订单"})
            assert (edited.description, edited.warnings) == ("每日订单", [])
            assert [task.name for task in (await client.list_tasks(description="订单")).items] == ["by-day"]
            assert await client.list_runs("by-day") == before


async def test_a_retry_runs_all_days_that_have_failed(tmp_path: Path) -> None:
    api = DailyApi()
    days = ["2026-01-01", "2026-01-02", "2026-01-03", "2026-01-04"]
    async with RawTestServer(api.answer) as server, allow_loopback(Mesh(tmp_path, "a")) as mesh:
        url = str(server.make_url("/"))
        async with mesh.nodes[0].open_client() as client:
            for name, sink in (("by-key", {"key": ["id"]}), ("appends", {"mode": "append"})):
                api.broken = set(days[1:])
                with pytest.raises(RunFailed):
                    await client.run(build_task(url, name, **sink), due=f"{days[0]}..{days[-1]}")

                api.broken = set()
                await client.wait(await client.control_task(name, "retry"))
                task = await client.get_task(name)
                assert (task.status, task.warnings, len(await client.list_runs(name))) == ("healthy", [], 7)
                counts = query_sqlite(mesh.root / f"{name}.db", "SELECT day, count(*) FROM t GROUP BY 1 ORDER BY 1")
                assert counts == [(day, 2) for day in days]
            assert [(run.due_at or "")[:10] for run in await client.list_runs("by-key")] == [*days, *days[1:]]

            # The rows of an earlier day could replace those of a later one, so the user must decide.
            api.broken = {days[1]}
            with pytest.raises(RunFailed):
                await client.run(build_task(url, "overtaken", key=["id"]), due=days[1])
            await client.wait(await client.control_task("overtaken", "run", {"due": days[2]}))
            api.broken = set()
            with pytest.raises(ProblemError, match="could replace newer rows"):
                await client.control_task("overtaken", "retry")
            await client.run(build_task(url, "overtaken", key=["id"]), due=f"{days[1]}..{days[2]}")
            assert (await client.get_task("overtaken")).warnings == []


@pytest.mark.parametrize("one_result", [False, True])
async def test_the_values_of_a_list_are_not_expanded_and_other_days_stay(tmp_path: Path, one_result: bool) -> None:
    api = DailyApi()
    async with RawTestServer(api.answer) as server, allow_loopback(Mesh(tmp_path, "a")) as mesh:
        url = str(server.make_url("/"))
        for day in ("01", "02"):
            await asyncio.to_thread((mesh.root / f"shops-{day}.csv").write_text, "id,shop\na,{due:%Y}\n")
        task = build_task(url, "shops", key=["id"])
        task["source"]["params"]["shop"] = "{target.shop}"
        task["targets"] = {"source": {"plugin": "csv", "path": "shops-{due:%d}.csv"}, "one_result": one_result}
        async with mesh.nodes[0].open_client() as client:
            for _ in range(2):
                await client.run(task, due="2026-01-01..2026-01-02")
                assert (await client.get_task("shops")).warnings == []

    assert set(api.shops) == {"{due:%Y}"}
    assert query_sqlite(mesh.root / "shops.db", "SELECT count(*), count(DISTINCT day) FROM t") == [(4, 2)]


async def test_steps_and_replayed_rows_get_the_date_of_their_run(tmp_path: Path) -> None:
    task = {
        "name": "files",
        "schedule": ONCE_A_YEAR,
        "source": {"plugin": "csv", "path": "in-{due:%Y}.csv"},
        "transform": [{"plugin": "fields", "types": {"n": "integer"}, "set": {"year": "{due:%Y}"}}],
        "sink": {"plugin": "sqlite", "path": "out.db", "table": "t", "mode": "append"},
        "steps": [{"sql": "CREATE TABLE IF NOT EXISTS done (year); INSERT INTO done VALUES ({due:%Y})"}],
    }
    async with Mesh(tmp_path, "a") as mesh, mesh.nodes[0].open_client() as client:
        for year in (2024, 2025):
            (mesh.root / f"in-{year}.csv").write_text(f"id,n\n{year},1\n{year},many\n")
        await client.run(task, due="2024-01-01..2025-12-31", check=False)
        assert query_sqlite(mesh.root / "out.db", "SELECT year FROM done") == [("2024",), ("2025",)]

        letters = (await client.list_dead_letters("files")).items
        corrected = [{"id": letter.id, "record": letter.record | {"n": "2"}} for letter in letters]
        await client.wait(await client.control_task("files", "retry", {"letters": corrected}))

    rows = query_sqlite(mesh.root / "out.db", "SELECT id, n, CAST(year AS integer) FROM t ORDER BY 1, 2")
    assert rows == [(2024, 1, 2024), (2024, 2, 2024), (2025, 1, 2025), (2025, 2, 2025)]
