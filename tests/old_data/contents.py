"""What the archive of a release holds. All its keys and tokens are made up.

    main/           the data folder of a node, which is also the main mesh of the site
    main-files/     its root: the source `shop.db`, the inputs of the batch, and the SQLite and Parquet sinks
    backup/         its backup, with the private key in `backup.key`
    warehouse.sql   a dump of its PostgreSQL sink
    site/           the data folder of a site, whose buffer has undelivered rows. It has joined with `site.token`
    site-files/     the root of the site, with its own `shop.db`
    copy/           the source and the sinks of `collect copy`, with their state folder in `copy/state`

Both roots are shared, so that a node recognises them at any path. A copy knows its files only by their absolute paths,
so it must see the archive at `MOUNT_POINT`.

A form that only some releases store has a small archive of its own in `FORMS`, with some of the folders above:

    hidden-cursor    a copy whose transform drops its cursor column
    repeated-table   a node whose two tasks send a table without a cursor to a webhook. One states the mode `append`
"""

import contextlib
import sqlite3
from pathlib import Path

from tests.tools.wheel import run_command

ARCHIVES = Path(__file__).with_name("archives")
FORMS = ARCHIVES / "forms"
MOUNT_POINT = Path("/srv")
"""Where the data was written, in a mount namespace of its own."""

COPIED_IDS = range(1, 21)
"""The orders that each sink has."""
BUFFERED_IDS = range(21, 31)
"""The orders that the site has collected, but not delivered."""
FINISHED_ITEMS = range(10)
"""The tasks of the batch that have succeeded. Each stores one row with its number."""
OPEN_ITEMS = range(10, 20)
"""The tasks of the batch that wait, because the node is paused."""

INCREMENTAL_COPY = ("--table", "orders", "--incremental", "id")
COPIES = {
    "sqlite": ("shop.db", "orders.db", *INCREMENTAL_COPY),
    "parquet": ("shop.db", "orders/", *INCREMENTAL_COPY),
    "stdout": ("shop.db", "-", *INCREMENTAL_COPY),
    "file": ("shop.db", "orders.csv", "--table", "orders"),
}
"""The arguments of each `collect copy`. They name its state folder, so they must never change."""
HIDING_COPY = ("shop.db", "orders/", *INCREMENTAL_COPY, "--set", 'transform=[{"plugin": "fields", "drop": ["id"]}]')


def write_config(folder: Path, name: str, more: str = "") -> Path:
    """Write the node.toml of the node `name`. It keeps finished tasks for a century, so that no archive ages."""
    config = folder / f"{name}.toml"
    root = f'[roots.default]\npath = "{name}-files"\nshared = true\n'
    config.write_text(f'{root}[state]\nretention = "36500d"\n[resources]\nworkers = 1\n{more}')
    return config


def unpack_archive(archive: Path, folder: Path) -> Path:
    run_command("tar", "--extract", "--no-same-owner", "--file", archive, cwd=folder)
    return folder


def run_sql(database: Path, statement: str) -> list[tuple]:
    with contextlib.closing(sqlite3.connect(database, timeout=60)) as connection, connection:
        return connection.execute(statement).fetchall()


def list_orders(ids: range) -> list[tuple[int, str]]:
    return [(number, f"order {number}") for number in ids]


def add_orders(folder: Path, ids: range) -> None:
    """Add rows to the table `orders` of `shop.db` in this folder."""
    values = ", ".join(map(str, list_orders(ids)))
    run_sql(folder / "shop.db", "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, note TEXT)")
    run_sql(folder / "shop.db", f"INSERT INTO orders VALUES {values}")
