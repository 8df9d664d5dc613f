"""The life of a site, with real processes: joining, commands, outages, refusals and reports."""

import sys
from pathlib import Path

import psutil
import pytest

from collect_node import ProblemError
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import wait_until
from tests.scenarios.sites import SiteNode, run_sql, start_site_mesh
from tests.scenarios.tills import add_sale, build_task, wait_for_copy

pytestmark = pytest.mark.slow


async def wait_for_runs(site: SiteNode, task: str, count: int) -> None:
    async def has_runs() -> bool:
        async with site.open_client() as client:
            (local,) = [at async for at in client.iter_tasks(tenant="upstream", name=task)]
            runs = await client.list_runs(local.id)
        assert len(runs) <= count
        return len(runs) == count and runs[-1].state == "succeeded"

    await wait_until(has_runs, f"{task} has {count} runs")


@pytest.mark.real_start
async def test_site_joins_without_a_link_and_follows_the_main_mesh(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path) as mesh:
        client, site = mesh.client, await mesh.prepare_site("berlin")
        add_sale(site, 1)
        await client.submit_task(build_task("sales", mode="incremental", incremental={"field": "id"}))
        site.cut_link()
        await site.start("--upstream", site.upstream_token, "--allow-connection", "till")
        await site.wait_for_log("no link to the main mesh")
        assert site.upstream_token not in psutil.Process(site.pid).cmdline()
        site.restore_link()
        await mesh.wait_for_report("berlin", "sales", lambda seen: "connections add till" in (seen.error or ""))
        await site.add_connection("till", "sqlite:till.db")
        await wait_for_copy(mesh, site, "sales")
        assert b"site.berlin." not in (site.data / "upstream.state").read_bytes()

        add_sale(site, 2)
        await client.control_task("sales", "run")
        await wait_for_copy(mesh, site, "sales")
        await site.kill()
        await site.start("--upstream", site.upstream_token, "--allow-connection", "till")
        await client.control_task("sales", "pause")
        await mesh.wait_for_report("berlin", "sales", lambda seen: seen.state == "paused")
        await client.control_task("sales", "resume")
        await mesh.wait_for_report("berlin", "sales", lambda seen: seen.state == "succeeded")
        await wait_for_runs(site, "sales", 2)

        edited = build_task("sales", mode="incremental", incremental={"field": "id"}, schedule="every 1s")
        await client.replace_task(
            "sales", edited | {"transform": [{"plugin": "fields", "set": {"card": "x"}}]}, yes=True
        )
        await wait_for_copy(mesh, site, "sales", "id, 'x'")

        site.cut_link()
        await site.kill()
        add_sale(site, 3)
        await site.start("--allow-connection", "till")
        async with site.open_client() as owner:

            async def has_collected() -> bool:
                (task,) = [at async for at in owner.iter_tasks(tenant="upstream")]
                return bool((await owner.get_coverage(task.id)).cursor == 3)

            await wait_until(has_collected, "the site collects without a link")
            site.restore_link()
            await wait_for_copy(mesh, site, "sales", "id, 'x'")
            with pytest.raises(ProblemError, match="reserved"):
                await owner.submit_task(
                    {"tenant": "upstream", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
                )

            async def has_no_task() -> bool:
                return not [at async for at in owner.iter_tasks()]

            await client.control_task("sales", "pause")  # a site keeps a task that has undelivered records
            await mesh.wait_for_report(
                "berlin", "sales", lambda seen: seen.state == "paused" and not seen.backlog_bytes
            )
            await client.delete_task("sales", yes=True)
            await wait_until(has_no_task, "the site removes the task")


@pytest.mark.campaign
async def test_reports_have_no_values_and_a_refused_site_stops(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path) as mesh:
        client, site = mesh.client, await mesh.start_site("paris", connections={"till": "sqlite:till.db"})
        add_sale(site, 1)
        to_number = [{"plugin": "fields", "types": {"card": "integer"}}]
        tasks = {
            "no table 'nothing'": build_task("missing", {"table": "nothing"}),
            "stays at the site": build_task("bad", transform=to_number, errors={"dead_letters": False}),
            "no column price": build_task("column", {"query": "SELECT price FROM sales"}),
            "--allow-connection payroll": build_task("other", {"table": "staff", "connection": "payroll"}),
        }
        for task in [*tasks.values(), build_task("sales", schedule="every 1s")]:
            await client.submit_task(task)
        for text, task in tasks.items():
            assert text in str((await mesh.wait_for_report("paris", task["name"], lambda seen: seen.error)).error)
        assert "card-of-customer" not in repr(await client.get_site("paris"))
        await wait_for_copy(mesh, site, "sales")

        other = SiteNode("other", tmp_path)
        mesh.sites.append(other)
        other.configure({"urls": [site.link.url.rstrip("/")]})
        code, message = await other.start_and_fail("--upstream", site.upstream_token[:-5])
        assert (code, message) == (
            2,
            "collect-node: --upstream: the site's token is damaged: copy the whole token again\n",
        )
        await other.start("--upstream", site.upstream_token)
        await other.wait_for_log("was already used")
        await other.kill()

        await client.revoke_site("paris", yes=True)
        async with site.open_client() as owner:

            async def has_stopped() -> bool:
                (task,) = [at async for at in owner.iter_tasks(name="sales")]
                return task.state == "paused" and "was revoked" in str((await owner.get_cluster()).warnings)

            await wait_until(has_stopped, "the revoked site stops, and says so")
        await site.kill()
        add_sale(site, 2)
        await site.start("--upstream", (await client.add_site("paris")).token)
        await wait_for_copy(mesh, site, "sales")


async def test_postgresql_is_read_only_and_its_slot_is_watched(tmp_path: Path, postgresql_logical: str) -> None:
    till = ScratchDatabase(postgresql_logical)
    till.run("CREATE TABLE sales (id int PRIMARY KEY, card text)", "INSERT INTO sales VALUES (0, 'card-of-customer')")
    queries = {
        "ends": ("SELECT pg_terminate_backend(0) AS id", "side effects"),
        "hidden": ('SELECT (0)."pg_cancel_backend" AS id', "side effects"),
        "locks": ("SELECT id FROM sales FOR UPDATE", "may only read"),
        "casts": ("SELECT card::int AS id FROM sales", "cannot be read or converted"),
    }
    slots = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
    async with start_site_mesh(tmp_path) as mesh:
        client, site = mesh.client, await mesh.start_site("rome", connections={"till": till.url}, buffer_size="64KiB")
        for name, (query, _) in queries.items():
            await client.submit_task(build_task(name, {"query": query}))
        await client.submit_task(build_task("plain", {"query": "SELECT id, random() AS r, now() AS at FROM sales"}))
        changes = {"plugin": "postgresql-changes", "table": "sales", "idle_timeout": "never"}
        await client.submit_task(build_task("sales", changes, mode="incremental"))
        for name, (_, text) in queries.items():
            assert text in str((await mesh.wait_for_report("rome", name, lambda seen: seen.error)).error)
        assert "card-of-customer" not in repr(await client.get_site("rome"))
        for name in ("plain", "sales"):
            await mesh.wait_for_report("rome", name, lambda seen: seen.delivered_records)

        site.cut_link()
        async with site.open_client() as owner:

            async def has_warned() -> bool:
                till.run(
                    "INSERT INTO sales SELECT max(id) + n, md5(random()::text) "
                    "FROM (SELECT max(id) AS id FROM sales) AS s, generate_series(1, 3000) AS n GROUP BY n"
                )
                warnings = str((await owner.get_cluster()).warnings)
                return "buffer of this site is full" in warnings and "log of the source is growing" in warnings

            await wait_until(has_warned, "the owner is told of the full buffer", every=2)
        site.restore_link()

        async def is_equal() -> bool:
            copy = run_sql(mesh.main.root / "warehouse.db", "SELECT id, card FROM sales ORDER BY id")
            return copy == [(row["id"], row["card"]) for row in till.fetch_rows("SELECT * FROM sales ORDER BY id")]

        async def has_no_slot() -> bool:
            return not till.fetch_rows(slots)

        await wait_until(is_equal, "the copy equals the source", every=0.5)
        await client.delete_task("sales", yes=True)
        await wait_until(has_no_slot, "the replication slot is dropped", every=0.5)


async def test_schemas_files_and_programs_take_commands(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path) as mesh:
        client, site, copy = mesh.client, await mesh.prepare_site("oslo"), mesh.main.root / "all.db"
        (script := tmp_path / "orders.py").write_text("print('{\"id\": 1}')")
        grants = {"connections": ["till"], "roots": ["default"], "programs": ["orders"]}
        site.configure(
            {"urls": [site.link.url], **grants}, f'[exec.programs]\norders = ["{sys.executable}", "{script}"]'
        )
        await site.start("--upstream", site.upstream_token)
        add_sale(site, 1)
        add_sale(site, 2)
        run_sql(site.root / "till.db", "CREATE TABLE returns AS SELECT * FROM sales")
        await site.add_connection("till", "sqlite:till.db")
        schema = build_task("all", {"schema": "main"}, mode="incremental", incremental={"field": "id"})
        await client.submit_task(schema | {"sink": {"plugin": "sqlite", "path": "all.db", "table": "{stream}"}})
        await client.submit_task(build_task("orders") | {"source": {"plugin": "exec", "program": "orders"}})
        await client.submit_task(build_task("late") | {"source": {"plugin": "csv", "path": "late.csv"}})
        await mesh.wait_for_report("oslo", "orders", lambda seen: seen.delivered_records)
        await mesh.wait_for_report("oslo", "all", lambda seen: (seen.state, seen.delivered_records) == ("succeeded", 4))
        await mesh.wait_for_report("oslo", "late", lambda seen: seen.state == "failed")

        (site.root / "late.csv").write_text("id\n1\n")
        await client.control_task("late", "retry")
        await mesh.wait_for_report("oslo", "late", lambda seen: seen.delivered_records)
        for table in ("sales", "returns"):
            run_sql(site.root / "till.db", f"UPDATE {table} SET card = 'new'")
        await client.control_task("all", "run", {"full_refresh": True, "streams": ["returns"]}, yes=True)

        async def is_refreshed() -> bool:
            return run_sql(copy, "SELECT card FROM returns") == [("new",), ("new",)]

        await wait_until(is_refreshed, "the stream is collected again")
        assert run_sql(copy, "SELECT card FROM sales WHERE id = 1") == [("card-of-customer-1",)]


async def test_a_site_holds_back_a_new_column_until_the_main_mesh_accepts_it(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path) as mesh:
        site = await mesh.start_site("rome", connections={"till": "sqlite:till.db"})
        add_sale(site, 1)
        mask = {"plugin": "fields", "mask": {"card": "redact"}}
        await mesh.client.submit_task(build_task("sales", transform=[mask]))
        await wait_for_copy(mesh, site, "sales", "id, '***'")
        run_sql(site.root / "till.db", "ALTER TABLE sales ADD note TEXT DEFAULT 'new'")
        run_sql(site.root / "till.db", "INSERT INTO sales VALUES (2, 'card', 'new')")
        await mesh.client.control_task("sales", "run")
        await wait_for_copy(mesh, site, "sales", "id, '***'")
        await mesh.wait_for_report("rome", "sales", lambda seen: "held back (1)" in str(seen.warnings))
        await mesh.client.control_task("sales", "run", {"accept_new": True})

        async def has_note() -> bool:
            return "new" in str(run_sql(mesh.main.root / "warehouse.db", "SELECT * FROM sales"))

        await wait_until(has_note, "the accepted column arrives")
