"""`make old-data REVISION=...`: lets the code of a release write the archive that `contents` describes. It needs root.

With `FORM=...`, the release writes only that form of `FORM_RECORDERS`.

The release runs in namespaces of its own, with a made-up host name and machine id, an empty `MOUNT_POINT`, and only a
loopback interface. So the archive tells nothing about this host, not even in its encrypted files.
"""

import asyncio
import contextlib
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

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
    run_sql,
    write_config,
)
from tests.scenarios.mesh import Node
from tests.support.psql import run_psql
from tests.support.servers import POSTGRESQL, find_program, run_postgresql
from tests.support.waiting import block_until
from tests.tools.release import install_wheel, unpack_release
from tests.tools.wheel import SOURCE, run_command

ISOLATE = f"""
mount -t tmpfs none {MOUNT_POINT} && mount -t sysfs none /sys && ip link set lo up && hostname example
mkdir {MOUNT_POINT}/release {MOUNT_POINT}/home {MOUNT_POINT}/tmp && mount --bind "$0" {MOUNT_POINT}/release
echo 0123456789abcdef0123456789abcdef > {MOUNT_POINT}/machine-id
test ! -e /etc/machine-id || mount --bind {MOUNT_POINT}/machine-id /etc/machine-id
exec env -i PATH=/usr/bin:/bin LANG=C.UTF-8 TZ=UTC HOME={MOUNT_POINT}/home TMPDIR={MOUNT_POINT}/tmp "$@"
"""
PROGRAMS = MOUNT_POINT / "release/bin"
MAIN_FILES = MOUNT_POINT / "main-files"
SITE_FILES = MOUNT_POINT / "site-files"
MEMBERS = ("main", "main-files", "backup", "backup.key", "warehouse.sql", "site", "site-files", "site.token", "copy")
POSTGRESQL_PORT = 15432
"""Outside the ports that tests reserve, because the archive keeps this address."""
FIRST_WITH_BATCHES = (3, 3, 0)

INCREMENTAL = {"mode": "incremental", "incremental": {"field": "id"}}
ORDERS = {"plugin": "sql", "url": "sqlite:shop.db", "table": "orders"}
SINKS = {
    "to-sqlite": {"plugin": "sqlite", "path": "orders.db", "table": "orders"},
    "to-parquet": {"plugin": "parquet", "path": "orders"},
    "to-postgresql": {"connection": "warehouse", "table": "orders"},
}
CALL_CLIENT = """
import asyncio, sys, collect_node

async def main():
    async with collect_node.Client(sys.argv[1]) as client:
        await getattr(client, sys.argv[2])(*sys.argv[3:])

asyncio.run(main())
"""


def run_collect(node: Node, *arguments: str, stdin: str = "", code: int = 0) -> str:
    command = [PROGRAMS / "collect", *arguments, "--url", node.url]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == code, f"{arguments} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


def call_client(node: Node, method: str, *arguments: str) -> None:
    """Call a method of the release's Python client, for an action that has no command in all releases."""
    run_command(PROGRAMS / "python", "-c", CALL_CLIENT, node.url, method, *arguments, cwd=MOUNT_POINT)


def submit_task(node: Node, spec: dict, *flags: str, code: int = 0) -> None:
    Path("task.json").write_text(json.dumps(spec))
    run_collect(node, "submit", "task.json", *flags, code=code)


def count_rows(database: Path, table: str) -> int:
    with contextlib.suppress(sqlite3.OperationalError):  # the table does not exist yet
        return run_sql(database, f"SELECT count(*) FROM {table}")[0][0]
    return 0


def start_node(name: str, config: str, *flags: str) -> Node:
    """Start the release with the profile `local`, which compacts its log within seconds."""
    node = Node(name, MOUNT_POINT, write_config(MOUNT_POINT, name, config))
    node.program = PROGRAMS / "collect-node"
    asyncio.run(node.start(*flags))
    return node


def stop_node(node: Node) -> None:
    node.send_signal(signal.SIGTERM)
    assert asyncio.run(node.wait_for_exit()) == 0, node.log.read_text()


def start_main_node() -> Node:
    (MOUNT_POINT / "backup").mkdir()
    output = run_command(PROGRAMS / "collect", "backup", "key", "backup.key", cwd=MOUNT_POINT)
    recipient = re.findall(r"age1\w+", output)[0]
    return start_node("main", f'[backup]\nurl = "{MOUNT_POINT}/backup"\nrecipients = ["{recipient}"]\n')


def record_incremental_tasks(main: Node, warehouse: str) -> None:
    add_orders(MAIN_FILES, COPIED_IDS)
    run_collect(main, "connections", "add", "warehouse", warehouse)
    for name, sink in SINKS.items():
        submit_task(main, {"name": name, **INCREMENTAL, "source": ORDERS, "sink": sink}, "--wait")

    pg_dump = find_program("pg_dump", *map(str, POSTGRESQL))
    dump = run_command(pg_dump, "--no-owner", "--no-privileges", "--inserts", warehouse, cwd=MOUNT_POINT)
    # Only newer versions of psql know the commands `\restrict` and `\unrestrict`.
    Path("warehouse.sql").write_text(re.sub(r"(?m)^\\(un)?restrict .*\n", "", dump))


def record_troubled_tasks(main: Node) -> None:
    """Leave a failed run, a run that has added a column, and a run whose source has lost its newest rows."""
    database = MAIN_FILES / "troubles.db"
    source = {"plugin": "sql", "url": "sqlite:troubles.db"}
    tables = ("failed", "widened", "rewound")
    for table in tables:
        run_sql(database, f"CREATE TABLE {table} (id INTEGER PRIMARY KEY)")
        run_sql(database, f"INSERT INTO {table} VALUES (1), (2), (3)")
        sink = {"plugin": "sqlite", "path": f"{table}.db", "table": table}
        spec = {"name": table, **INCREMENTAL, "source": source | {"table": table}, "sink": sink}
        submit_task(main, spec | {"retry": {"attempts": 1}}, "--wait")

    run_sql(database, "INSERT INTO failed VALUES (4)")
    run_sql(MAIN_FILES / "failed.db", "ALTER TABLE failed RENAME TO gone")
    run_collect(main, "run", "failed", "--wait", code=1)

    run_sql(database, "ALTER TABLE widened ADD COLUMN color TEXT")
    run_sql(database, "INSERT INTO widened VALUES (4, 'red')")
    run_collect(main, "run", "widened", "--wait")

    run_sql(database, "DELETE FROM rewound WHERE id > 1")
    run_collect(main, "run", "rewound", "--wait")


def record_paused_tenant(main: Node) -> None:
    run_collect(main, "tenant", "create", "sales")
    plugins = {"source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}}
    submit_task(main, {"name": "yearly", "tenant": "sales", "schedule": "0 0 1 1 *", **plugins})
    call_client(main, "control_tenant", "sales", "pause")


def record_open_batch(main: Node, version: tuple[int, ...]) -> None:
    """Submit small tasks that fill one table, and pause the node before the second half."""
    (MAIN_FILES / "items").mkdir()
    sink = {"plugin": "sqlite", "path": "items.db", "table": "items"}
    if version >= FIRST_WITH_BATCHES:
        sink |= {"mode": "append"}
        flags = ["--batch", "items"]
    else:  # tasks share a table only by a key, and a bulk submit has no name
        sink |= {"mode": "upsert", "key": ["id"]}
        flags = []

    def submit_items(numbers: range) -> None:
        lines = []
        for number in numbers:
            path = f"items/{number}.jsonl"
            (MAIN_FILES / path).write_text(json.dumps({"id": number}) + "\n")
            lines.append(json.dumps({"source": {"plugin": "jsonl", "path": path}, "sink": sink}))
        run_collect(main, "submit", "--bulk", "-", *flags, stdin="\n".join(lines))

    submit_items(FINISHED_ITEMS)
    block_until(lambda: count_rows(MAIN_FILES / "items.db", "items") == len(FINISHED_ITEMS), main.log.read_text)
    call_client(main, "control_node", main.id, "pause")
    submit_items(OPEN_ITEMS)


def start_site(main: Node) -> Node:
    """Start a site, and wait until it has delivered its first rows."""
    add_orders(SITE_FILES, COPIED_IDS)
    token = re.findall(r"cs1-\S+", run_collect(main, "sites", "add", "shop"))[0]
    Path("site.token").write_text(token)
    site = start_node("site", '[upstream]\nroots = ["default"]\n', "--upstream", token)

    sink = {"plugin": "sqlite", "path": "sales.db", "table": "sales"}
    submit_task(main, {"name": "sales", "sites": {}, **INCREMENTAL, "source": ORDERS, "sink": sink})
    block_until(lambda: count_rows(MAIN_FILES / "sales.db", "sales") == len(COPIED_IDS), site.log.read_text)
    return site


def record_nodes(version: tuple[int, ...]) -> None:
    MAIN_FILES.mkdir()
    SITE_FILES.mkdir()
    main = start_main_node()

    (MOUNT_POINT / "postgresql").mkdir()
    with run_postgresql(MOUNT_POINT / "postgresql", port=POSTGRESQL_PORT) as server:
        run_psql(f"{server}/postgres", "CREATE DATABASE warehouse")
        record_incremental_tasks(main, f"{server}/warehouse")
    site = start_site(main)
    record_troubled_tasks(main)
    record_paused_tenant(main)
    record_open_batch(main, version)
    stop_node(main)
    assert count_rows(MAIN_FILES / "items.db", "items") == len(FINISHED_ITEMS)

    add_orders(SITE_FILES, BUFFERED_IDS)
    run_collect(site, "run", "sales", "--tenant", "upstream", "--wait")
    stop_node(site)


def record_copies(*copies: tuple[str, ...]) -> None:
    folder = MOUNT_POINT / "copy"
    folder.mkdir()
    add_orders(folder, COPIED_IDS)
    for arguments in copies:
        run_command(PROGRAMS / "collect", "copy", *arguments, cwd=folder, XDG_STATE_HOME=str(folder / "state"))


def record_hidden_cursor() -> tuple[str, ...]:
    record_copies(HIDING_COPY)
    return ("copy",)


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()


def record_repeated_table() -> tuple[str, ...]:
    MAIN_FILES.mkdir()
    add_orders(MAIN_FILES, COPIED_IDS)
    run_sql(MAIN_FILES / "shop.db", "CREATE TABLE tags AS SELECT 'new' AS name")

    webhook = ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
    threading.Thread(target=webhook.serve_forever, daemon=True).start()
    sink = {"plugin": "http", "url": f"http://127.0.0.1:{webhook.server_port}/{{stream}}"}
    spec = {**INCREMENTAL, "source": {"plugin": "sql", "url": "sqlite:shop.db"}, "sink": sink}

    main = start_node("main", '[network]\nallow = ["127.0.0.1"]\n')
    submit_task(main, spec | {"name": "unstated"}, "--wait")
    submit_task(main, spec | {"name": "stated", "streams": {"tags": {"mode": "append"}}}, "--wait")
    stop_node(main)
    return ("main", "main-files")


FORM_RECORDERS = {"hidden-cursor": record_hidden_cursor, "repeated-table": record_repeated_table}
"""Each returns the folders that it has filled."""


def record_archive(form: str = "") -> None:
    """Let the release in `PROGRAMS` write its data or one form, and pack that. Runs in the namespaces."""
    os.chdir(MOUNT_POINT)
    version = run_command(PROGRAMS / "collect-node", "--version", cwd=MOUNT_POINT).split()[1]
    archive = FORMS / f"{form}-{version}.tar.gz" if form else ARCHIVES / f"{version}.tar.gz"
    if archive.exists():
        sys.exit(f"{archive} exists already; an archive is written only once")

    if form:
        members = FORM_RECORDERS[form]()
    else:
        record_nodes(tuple(map(int, version.split("."))))
        record_copies(*COPIES.values())
        members = MEMBERS

    # The format `posix` keeps the nanoseconds by which a copy recognises its file.
    options = ("--format=posix", "--pax-option=delete=atime,delete=ctime", "--numeric-owner", "--sort=name")
    run_command("tar", "--create", "--gzip", *options, "--file", archive, *members, cwd=MOUNT_POINT)
    print(f"{archive}: {archive.stat().st_size:,} bytes")


def record_in_namespaces(release: Path, form: str = "") -> None:
    """Run `record_archive` with the environment `release`. Its nodes end with the namespace of its processes."""
    unshare = ("unshare", "--mount", "--uts", "--net", "--pid", "--kill-child", "--mount-proc")
    record = (sys.executable, "-c", f"from tests.old_data.record import record_archive; record_archive({form!r})")
    subprocess.run([*unshare, "sh", "-ec", ISOLATE, release, *record], cwd=SOURCE, check=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(temporary)
        install_wheel(unpack_release(sys.argv[1], scratch), scratch / "release")
        record_in_namespaces(scratch / "release", *sys.argv[2:])
