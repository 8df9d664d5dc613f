"""This version continues the data of each release, and every row is stored once.

Before a test continues, it changes or deletes the source rows that were read already. If they were read again, the
sink would show that.
"""

import contextlib
import json
import re
import sys
from pathlib import Path

import duckdb
import pytest

from node.commands.cli.cluster.earlier_warnings import fetch_affected_tasks
from tests.old_data.contents import (
    ARCHIVES,
    BUFFERED_IDS,
    COPIED_IDS,
    COPIES,
    FINISHED_ITEMS,
    FORMS,
    HIDING_COPY,
    MOUNT_POINT,
    OPEN_ITEMS,
    add_orders,
    list_orders,
    run_sql,
    unpack_archive,
    write_config,
)
from tests.scenarios.mesh import LAN_SETUP, Node, wait_until
from tests.scenarios.rights import needs_mounts
from tests.support.ports import reserve_ports
from tests.support.psql import create_database, run_psql
from tests.support.waiting import HANG_TIMEOUT
from tests.tools.wheel import SOURCE, run_command

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.processes]

COLLECT = Path(sys.executable).with_name("collect")
RELEASES = sorted(archive.name.removesuffix(".tar.gz") for archive in ARCHIVES.glob("*.tar.gz"))
NEW_IDS = range(31, 41)
CONTINUED_ORDERS = list_orders(COPIED_IDS) + list_orders(NEW_IDS)


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture
def folder(tmp_path, release):
    """The unpacked archive."""
    return unpack_archive(ARCHIVES / f"{release}.tar.gz", tmp_path)


@contextlib.asynccontextmanager
async def run_node(folder, name, config="", *flags):
    """Start this version in the data folder `name`. Yield the node and a client."""
    node = Node(name, folder, write_config(folder, name, config), LAN_SETUP)
    try:
        await node.start(*flags)
        async with node.open_client() as client:
            yield node, client
    finally:
        node.destroy()
        print(node.log.read_text())


def run_main_node(folder, name="main", sites_port=None):
    return run_node(folder, name, f'[sites]\nbind = "127.0.0.1:{sites_port or reserve_ports(1)}"\n')


def run_mounted_copy(folder, *arguments):
    """Run `collect copy` with the archive at the path at which it was written. Return the standard output."""
    script = f'mount --bind "$0" {MOUNT_POINT} && cd {MOUNT_POINT}/copy && exec "$@"'
    command = ("unshare", "--mount", "sh", "-c", script, folder, COLLECT, "copy")
    return run_command(*command, *arguments, cwd=folder, XDG_STATE_HOME=str(MOUNT_POINT / "copy/state"))


def change_orders(folder):
    """Change the rows behind the cursor, and add new ones. An upsert reads the row at the cursor again, so it stays."""
    run_sql(folder / "shop.db", f"UPDATE orders SET note = 'read again' WHERE id < {COPIED_IDS[-1]}")
    add_orders(folder, NEW_IDS)


def change_finished_items(files):
    for number in FINISHED_ITEMS:
        (files / f"items/{number}.jsonl").write_text('{"id": -1}\n')


def read_sqlite_orders(files):
    return run_sql(files / "orders.db", "SELECT id, note FROM orders ORDER BY id")


def read_file_orders(pattern):
    with duckdb.connect() as database:
        return database.execute(f"SELECT id, note FROM '{pattern}' ORDER BY id").fetchall()


async def check_incremental_tasks(client, files):
    for name in ("to-sqlite", "to-parquet"):
        await client.run(name, timeout=HANG_TIMEOUT)
        assert not (await client.get_task(name)).warnings

    assert read_sqlite_orders(files) == CONTINUED_ORDERS
    assert read_file_orders(files / "orders/*.parquet") == CONTINUED_ORDERS


async def list_items(client):
    return [task async for task in client.iter_tasks() if not task.name]


async def check_batch(client, files, release):
    """Wait until the open tasks have succeeded too. Before 3.3.0, the tasks of a bulk submit had no common name."""
    numbers = [*FINISHED_ITEMS, *OPEN_ITEMS]

    async def have_succeeded():
        return [task.state for task in await list_items(client)] == ["succeeded"] * len(numbers)

    await wait_until(have_succeeded, "all tasks of the batch have succeeded", every=0.2)
    assert run_sql(files / "items.db", "SELECT id FROM items ORDER BY id") == [(number,) for number in numbers]
    if release not in ("3.0.0", "3.1.0", "3.2.0"):
        assert (await client.wait_for_batch("items", timeout=HANG_TIMEOUT)).tasks == {"succeeded": len(numbers)}


async def check_troubled_tasks(client, release):
    """Version 3.0.0 has stored an error only as a text, and 3.1.0 a warning and a schema change."""
    assert (await client.get_task("failed")).state == "failed"
    assert (await client.explain_task("failed")).failed_sides == ["sink"]

    widened = (await client.get_task("widened")).run
    notices = [widened.notices[text] for text in widened.schema_changes]
    assert [(notice.kind, notice.column) for notice in notices] == [("added-column", "color")]

    rewound = (await client.get_task("rewound")).run
    warns_of_deleted_rows = release.startswith("3.")  # later releases continue from the highest value that is left
    assert [rewound.notices[text].kind for text in rewound.warnings] == (["rewind"] if warns_of_deleted_rows else [])


async def check_paused_tenant(client):
    """Up to 3.2.0, the pause of a tenant was stored in each of its tasks."""

    async def is_resumed():
        return (await client.get_task("yearly", tenant="sales")).state != "paused"

    assert not await is_resumed()
    await client.control_tenant("sales", "resume")
    await wait_until(is_resumed, "the task of the tenant is resumed")
    assert (await client.run("yearly", tenant="sales", timeout=HANG_TIMEOUT)).records == 3


def test_each_release_has_an_archive():
    """The newest release may lack one, because it can be recorded only after its commit."""
    _, *earlier = re.findall(r"^## (\d+\.\d+\.\d+) ", (SOURCE / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert "3.0.0" in earlier
    assert set(earlier) <= set(RELEASES), "record the missing releases with `make old-data REVISION=...`"


async def test_a_node_continues_its_data_folder(folder, release):
    files = folder / "main-files"
    change_orders(files)
    change_finished_items(files)

    async with run_main_node(folder) as (node, client):
        await client.control_node(node.id, "resume")
        await check_batch(client, files, release)
        await check_incremental_tasks(client, files)
        await check_troubled_tasks(client, release)
        await check_paused_tenant(client)


async def test_a_task_continues_its_sink_in_postgresql(folder, postgresql):
    warehouse = create_database(postgresql, (folder / "warehouse.sql").read_text())
    change_orders(folder / "main-files")

    async with run_main_node(folder) as (node, client):
        await client.add_connection("warehouse", warehouse, same_database=True)
        await client.control_node(node.id, "resume")
        await client.run("to-postgresql", timeout=HANG_TIMEOUT)
        assert not (await client.get_task("to-postgresql")).warnings

    rows = run_psql(warehouse, "SELECT id, note FROM orders ORDER BY id")
    assert rows == [f"{number}|{note}" for number, note in CONTINUED_ORDERS]


async def test_a_new_node_continues_from_the_backup(folder, release):
    files = (folder / "main-files").rename(folder / "new-files")
    change_orders(files)
    change_finished_items(files)

    async with run_main_node(folder, "new") as (node, client):
        restore = ("backup", "restore", "backup", "--identity", "backup.key", "--settings", "--yes")
        run_command(COLLECT, *restore, "--url", node.url, cwd=folder)
        await client.control_tasks("resume", state=["paused"], tenant="default", yes=True)
        await check_batch(client, files, release)
        await check_incremental_tasks(client, files)
        await check_troubled_tasks(client, release)


async def test_a_site_delivers_its_buffer(folder):
    """Only the buffer still has the undelivered rows. The site starts with its old token, as its service would."""
    run_sql(
        folder / "site-files/shop.db", f"DELETE FROM orders WHERE id BETWEEN {BUFFERED_IDS[0]} AND {BUFFERED_IDS[-2]}"
    )
    change_orders(folder / "site-files")
    port = reserve_ports(1)
    upstream = f'[upstream]\nroots = ["default"]\nurls = ["https://127.0.0.1:{port}"]\n'
    token = (folder / "site.token").read_text()

    def read_sales():
        return run_sql(folder / "main-files/sales.db", "SELECT id, note FROM sales WHERE _site = 'shop' ORDER BY id")

    async def wait_for_order(number):
        async def has_arrived():
            return number in dict(read_sales())

        await wait_until(has_arrived, f"order {number} is in the sink")

    assert read_sales() == list_orders(COPIED_IDS)
    async with run_main_node(folder, sites_port=port) as (node, client):
        await client.control_node(node.id, "resume")
        async with run_node(folder, "site", upstream, "--upstream", token):
            await wait_for_order(BUFFERED_IDS[-1])
            await client.control_task("sales", "run", site="shop")
            await wait_for_order(NEW_IDS[-1])

    assert read_sales() == list_orders(COPIED_IDS) + list_orders(BUFFERED_IDS) + list_orders(NEW_IDS)


@needs_mounts
@pytest.mark.root
def test_copies_continue_with_their_state_folder(folder):
    """Only that folder has the receipt of a file, the cursor of standard output, and any cursor of 3.0.0."""
    files = folder / "copy"
    change_orders(files)

    printed = {name: run_mounted_copy(folder, *arguments) for name, arguments in COPIES.items()}

    assert read_sqlite_orders(files) == CONTINUED_ORDERS
    assert read_file_orders(files / "orders/orders/*.parquet") == CONTINUED_ORDERS
    assert [tuple(json.loads(line).values()) for line in printed["stdout"].splitlines()] == list_orders(NEW_IDS)
    assert read_file_orders(files / "orders.csv") == run_sql(files / "shop.db", "SELECT * FROM orders ORDER BY id")


@needs_mounts
@pytest.mark.root
def test_a_copy_that_hides_its_cursor_warns_once_of_its_plain_checkpoints(tmp_path):
    files = unpack_archive(FORMS / "hidden-cursor-3.0.0.tar.gz", tmp_path) / "copy"
    change_orders(files)

    first, second = (json.loads(run_mounted_copy(tmp_path, *HIDING_COPY, "-o", "json")) for _ in range(2))

    (warning,) = first["warnings"]
    assert re.search(r"not encrypted.*--full-refresh", warning)
    assert not second.get("warnings")
    with duckdb.connect() as database:
        notes = database.execute(f"SELECT note FROM '{files}/orders/orders/*.parquet'").fetchall()
    assert sorted(notes) == sorted((note,) for _, note in CONTINUED_ORDERS)


async def test_the_doctor_lists_a_task_whose_warning_has_become_a_doubt(tmp_path):
    """Both tasks have that warning, but the one that states its mode goes on."""
    unpack_archive(FORMS / "repeated-table-3.5.0.tar.gz", tmp_path)

    async with run_main_node(tmp_path) as (_, client):
        (diagnosis,) = [found for found in await fetch_affected_tasks(client) if "defaults" not in found.what]

    assert "task unstated stops at the table tags" in diagnosis.what
