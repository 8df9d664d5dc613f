"""Sites and their main mesh under strain: a restore, failover, proxies, a wrong start, and hostile queries."""

import asyncio
import contextlib
import socket
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import Unconfirmed
from collect_node.schema.backup import BackupStatus, SettingsBackup
from node.commands.cli.app import run_command
from node.features.backup.objects import generate_keys
from node.features.backup.replay import BackupReplay
from node.features.backup.stores import BackupStore
from tests.plugins.databases import ScratchDatabase
from tests.scenarios.mesh import fetch_cluster, wait_until
from tests.scenarios.sites import SiteMesh, SiteNode, run_sql, start_site_mesh
from tests.scenarios.tills import add_sale, build_task, wait_for_copy
from tests.support.ports import reserve_ports
from tests.support.servers import find_program, run_server

pytestmark = pytest.mark.slow

FOLLOW: dict[str, Any] = {"mode": "incremental", "incremental": {"field": "id"}, "schedule": "every 1s"}
SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"


async def wait_for_warning(site: SiteNode, text: str) -> None:
    async def has_warned() -> bool:
        return text in str((await fetch_cluster(site)).warnings)

    await wait_until(has_warned, f"{site.name} warns {text!r}", every=0.2)


async def wait_for_mirror(mesh: SiteMesh, till: ScratchDatabase) -> None:
    async def is_equal() -> bool:
        copy = run_sql(mesh.main.root / "warehouse.db", "SELECT id FROM sales ORDER BY id")
        return copy == [(row["id"],) for row in till.fetch_rows("SELECT id FROM sales ORDER BY id")]

    await wait_until(is_equal, "the copy equals the source", every=0.3)


@pytest.mark.campaign
async def test_site_keeps_everything_while_its_main_mesh_is_restored(tmp_path: Path, postgresql_logical: str) -> None:
    till, keys, port = ScratchDatabase(postgresql_logical), generate_keys(), reserve_ports(1)
    till.run("CREATE TABLE sales (id int PRIMARY KEY)", "INSERT INTO sales VALUES (1)")
    (tmp_path / "backup").mkdir()
    (tmp_path / "key").write_text(keys.identity)
    backup = f'[backup]\nurl = "backup"\nrecipients = ["{keys.recipient}"]\n'
    async with start_site_mesh(tmp_path, port=port, more=backup) as mesh:
        client, site = mesh.client, await mesh.start_site("rome", connections={"till": till.url})
        changes = {"plugin": "postgresql-changes", "table": "sales", "idle_timeout": 1}
        await client.submit_task(build_task("sales", changes, mode="incremental", schedule="every 2s"))
        await wait_for_mirror(mesh, till)
        since = asyncio.get_running_loop().time()

        async def is_backed_up() -> bool:
            waited = asyncio.get_running_loop().time() - since
            (status,) = await client.request("GET", "/v1/backup", list[BackupStatus])
            return status.lag_s is not None and status.lag_s + 0.1 < waited

        await wait_until(is_backed_up, "the backup catches up", every=0.3)
        await mesh.node.kill()
        till.run("INSERT INTO sales VALUES (2)")
        mesh.node.data = tmp_path / "rebuilt"
        mesh.main.config.write_text(mesh.main.config.read_text().replace(backup, ""))
        await mesh.node.start()
        await mesh.main.wait_until_ready([mesh.node])
        replay = BackupReplay(store := BackupStore(str(tmp_path / "backup")), [keys.identity], 1 << 42)
        replay.read_mesh(*store.list_folders(""))
        older = {kind: b64encode(at).decode() for kind, (_, at) in replay.shared.items() if kind != "site-tasks"}
        await client.restore_settings(SettingsBackup(older))  # as from a backup that is older than the task
        for name in ("other", "another"):  # the mesh is then no longer behind the site
            await client.submit_task(build_task(name, {"query": "SELECT 1 AS id"}))
        await mesh.wait_for_site("rome", lambda seen: "does not know the task sales" in str(seen.warnings))
        await mesh.wait_for_report("rome", "other", lambda seen: seen.delivered_records)
        await wait_for_warning(site, "log of the source is growing")
        assert till.fetch_rows(SLOTS)
        till.run("INSERT INTO sales VALUES (3)")
        options = f"--identity {tmp_path}/key --url {mesh.node.url} --yes --resume --settings"
        command = f"backup restore {tmp_path}/backup {options}"
        assert await asyncio.to_thread(run_command, command.split()) == 0
        await wait_for_mirror(mesh, till)
        await mesh.wait_for_site("rome", lambda seen: "does not know" not in str(seen.warnings))

        async def has_no_slot() -> bool:
            return not till.fetch_rows(SLOTS)

        await client.delete_task("sales", yes=True)
        await wait_until(has_no_slot, "the replication slot is dropped", every=0.5)


@contextlib.contextmanager
def run_proxy(folder: Path) -> Iterator[int]:
    port = reserve_ports(1)
    (config := folder / "proxy.conf").write_text(f"Port {port}\nListen 127.0.0.1\nBasicAuth shop proxy-password\n")
    command = [find_program("tinyproxy"), "-d", "-c", str(config)]
    with run_server(command, folder, lambda: socket.create_connection(("127.0.0.1", port)).close(), grace=0.1):
        yield port


@pytest.mark.campaign
async def test_site_fails_over_through_a_proxy_and_survives_a_wrong_start(tmp_path: Path) -> None:
    async with start_site_mesh(tmp_path, ("a", "b", "c")) as mesh:
        await mesh.client.submit_task(build_task("sales", **FOLLOW) | {"sites": {"kind": "shop"}})
        site = await mesh.prepare_site("berlin")
        add_sale(site, 1)
        with run_proxy(tmp_path) as port:
            site.configure({"proxy": f"http://shop:proxy-password@127.0.0.1:{port}"})
            await site.start("--upstream", site.upstream_token, "--allow-connection", "till")
            await site.add_connection("till", "sqlite:till.db")
            await mesh.wait_for_site("berlin", lambda seen: seen.state == "online")
            await mesh.client.relabel_site("berlin", {"kind": "shop"}, yes=True)
            await wait_for_copy(mesh, site, "sales")

            (first,) = [node for node in mesh.main.nodes if "enroll site" in node.log.read_text()]
            await first.kill()
            add_sale(site, 2)
            await wait_for_copy(mesh, site, "sales")
            await site.kill()
            add_sale(site, 3)
            await site.start()
            async with next(node for node in mesh.main.nodes if node.running).open_client() as mesh.client:
                await mesh.wait_for_report("berlin", "sales", lambda seen: "ran here before" in str(seen.error))
            await wait_for_warning(site, "--allow-connection till at each start")
            await site.kill()
            await site.start("--allow-connection", "till")
            await wait_for_copy(mesh, site, "sales")
    assert not find_files(tmp_path, "*.log", "proxy-password")
    assert not find_files(tmp_path, "*.log", site.upstream_token)
    assert not find_files(tmp_path, "[abc]*/**/*", site.upstream_token)


def find_files(folder: Path, pattern: str, text: str) -> list[Path]:
    return [file for file in folder.glob(pattern) if file.is_file() and text.encode() in file.read_bytes()]


async def test_relabelling_keeps_messages_that_cannot_be_read_again(tmp_path: Path, redis: str) -> None:
    from redis.asyncio import Redis

    async with start_site_mesh(tmp_path) as mesh, Redis.from_url(redis) as queue:
        client, site = mesh.client, await mesh.start_site("oslo", {"kind": "shop"}, {"till": redis})
        source = {"plugin": "redis-list", "key": tmp_path.name, "idle_timeout": 0.2}
        task = build_task("orders", source, mode="incremental", schedule="every 1s", sites={"kind": "shop"})
        await client.submit_task(task)
        await mesh.wait_for_report("oslo", "orders", lambda seen: seen.last_run)
        site.cut_link()
        await queue.rpush(tmp_path.name, '{"id": 1}')

        async def has_taken() -> bool:
            async with site.open_client() as owner:
                (task,) = [at async for at in owner.iter_tasks(tenant="upstream")]
                return any(run.state == "succeeded" and run.records.written for run in await owner.list_runs(task.id))

        await wait_until(has_taken, "the message is in the buffer")
        await client.relabel_site("oslo", {"kind": "typo"}, yes=True)
        site.restore_link()
        await mesh.wait_for_site("oslo", lambda seen: "no longer match the task orders" in str(seen.warnings))
        await client.relabel_site("oslo", {"kind": "shop"}, yes=True)
        await mesh.wait_for_report("oslo", "orders", lambda seen: seen.delivered_records and not seen.backlog_records)
        assert run_sql(mesh.main.root / "warehouse.db", "SELECT id FROM orders") == [(1,)]

        async def has_no_task() -> bool:
            async with site.open_client() as owner:
                return not [at async for at in owner.iter_tasks(tenant="upstream")]

        await client.relabel_site("oslo", {"kind": "closed"}, yes=True)
        await wait_until(has_no_task, "the site removes the task")

        await client.relabel_site("oslo", {"kind": "shop"})
        await mesh.wait_for_report("oslo", "orders", lambda seen: seen.last_run)
        site.cut_link()
        await queue.rpush(tmp_path.name, '{"id": 2}', '{"id": 3}')

        async def has_taken_both() -> bool:
            async with site.open_client() as owner:
                (task,) = [task async for task in owner.iter_tasks(tenant="upstream")]
                return bool(await owner.list_runs(task.id)) and not await queue.keys(f"{tmp_path.name}*")

        await wait_until(has_taken_both, "the messages are in the buffer")
        await client.delete_task("orders", yes=True)
        await client.get_site("oslo")  # the node that answers knows of the deletion
        site.restore_link()
        kept = "orders was deleted, but the site keeps 2 undelivered rows"
        await mesh.wait_for_site("oslo", lambda seen: kept in str(seen.problems))
        async with site.open_client() as owner:
            orphan = await anext(owner.iter_tasks(tenant="upstream"))
            with pytest.raises(Unconfirmed, match=r"would be discarded.*\(2 rows\)"):
                await owner.delete_task(orphan.id)
            await owner.delete_task(orphan.id, yes=True)
        await mesh.wait_for_site("oslo", lambda seen: not seen.problems and not seen.buffer_bytes)


async def test_hostile_queries_change_nothing_and_report_no_values(
    tmp_path: Path, postgresql: str, mariadb: str
) -> None:
    import duckdb

    servers = {"pg": ScratchDatabase(postgresql), "my": ScratchDatabase(mariadb)}
    table = "CREATE TABLE sales (id int PRIMARY KEY, card text)", "INSERT INTO sales VALUES (1, 'card_of_customer')"
    servers["pg"].run(
        *table,
        "CREATE FUNCTION wipe() RETURNS int LANGUAGE sql AS 'DELETE FROM sales RETURNING 1'",
        "CREATE VIEW wiper AS SELECT wipe() AS id",
        "CREATE EXTENSION tablefunc",
    )
    servers["my"].run(*table, "CREATE FUNCTION wipe() RETURNS int DETERMINISTIC BEGIN DELETE FROM sales; RETURN 1; END")
    queries = [
        ("pg", "WITH gone AS (DELETE FROM sales RETURNING id) SELECT * FROM gone"),
        ("pg", "SELECT 1) AS a; COMMIT; DELETE FROM sales; SELECT * FROM (SELECT 1"),
        ("pg", "SELECT * FROM wiper"),
        ("pg", "SELECT pg_read_file('PG_VERSION') AS id"),
        ("pg", "SELECT * FROM crosstab('SELECT 1, 1, pg_read' || '_file(''PG_VERSION'')') AS (id int, a text)"),
        ("pg", "SELECT card::regclass::text AS id FROM sales"),
        ("my", "SELECT wipe() AS id"),
        ("my", "SELECT 1) AS a; COMMIT; DELETE FROM sales; SELECT * FROM (SELECT 1"),
        ("my", "SELECT id FROM sales LOCK IN/**/SHARE MODE"),
        ("duck", "SELECT * FROM read_text('/etc/passwd')"),
        ("duck", "SELECT 1); COPY sales TO 'stolen.csv'; SELECT * FROM (SELECT 1"),
        ("duck", "SELECT error(card || ' exists in the No space left') AS id FROM sales"),
        ("lite", "SELECT 1); ATTACH 'other.db' AS other; SELECT * FROM (SELECT 1"),
    ]
    async with start_site_mesh(tmp_path) as mesh:
        urls = {name: at.url for name, at in servers.items()} | {"duck": "duckdb:t.duckdb", "lite": "sqlite:till.db"}
        site = await mesh.start_site("paris", connections=urls)
        add_sale(site, 1)
        with duckdb.connect(site.root / "t.duckdb") as db:
            db.execute(";".join(table))
        for number, (connection, query) in enumerate(queries):
            await mesh.client.submit_task(build_task(f"q{number}", {"connection": connection, "query": query}))
        for number, (_, query) in enumerate(queries):
            seen = await mesh.wait_for_report("paris", f"q{number}", lambda at: at.error or at.last_run)
            assert seen.error, query
            assert "card_of_customer" not in seen.error
    assert [len(server.fetch_rows("SELECT * FROM sales")) for server in servers.values()] == [1, 1]
    assert {file.name for file in site.root.iterdir()} == {"t.duckdb", "till.db"}
