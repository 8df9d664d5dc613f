"""Small and large jobs run with exactly the privileges that the page grants."""

import re
import subprocess

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.node.commands.copy.conftest import COMMAND, _home, read_result
from tests.plugins.databases import ScratchDatabase, base

__all__ = ["_home", "base"]

SIZES = {"small": 100, "large": 30_000}
DIGITS = f"({' UNION ALL '.join(f'SELECT {digit} AS d' for digit in range(10))})"
NUMBERS = (
    "(SELECT a.d + 10 * b.d + 100 * c.d + 1000 * e.d + 10000 * f.d AS n "
    f"FROM {', '.join(f'{DIGITS} AS {name}' for name in 'abcef')}) AS numbers"
)
JOBS = {
    "upsert": ("--incremental", "version"),
    "replace": (),
    "append": ("--incremental", "id", "--write-mode", "append"),
    "sweep": ("--key", "id", "--set", "sink.on_delete=delete"),
    "incremental-sweep": ("--incremental", "version", "--set", "sink.on_delete=delete"),
}


def create_user(base: ScratchDatabase, grants: str) -> str:
    """Create a user with these privileges alone, and return its URL."""
    user = f"user_{base.name}"
    base.run(f"CREATE USER {user}")
    if base.url.startswith("postgresql"):
        base.run(f"REVOKE ALL ON DATABASE {base.name} FROM PUBLIC", "REVOKE ALL ON SCHEMA public FROM PUBLIC")
    base.run(*re.sub("reader|loader", user, re.sub("shop|warehouse", base.name, grants)).splitlines())
    return re.sub(r"//\w+@", f"//{user}@", base.url)


@pytest.mark.parametrize("job", JOBS)
def test_the_listed_privileges_are_enough(base: ScratchDatabase, job: str) -> None:
    sink = ScratchDatabase(base.server)
    blocks = read_blocks(DOCS / "security" / "privileges.md", "sql")
    urls = list(map(create_user, (base, sink), blocks[:2] if base.url.startswith("postgresql") else blocks[2:]))

    def copy_after(*changes: str, options: tuple[str, ...] = ()) -> None:
        base.run(*(change.format(table=table, rows=rows) for table, rows in SIZES.items() for change in changes))
        warnings = read_result(*urls, *JOBS[job], *options).warnings
        assert warnings == []
        for table in SIZES:
            query = f"SELECT * FROM {table} ORDER BY id"
            assert sink.fetch_rows(query) == base.fetch_rows(query)

    copy_after(
        "CREATE TABLE {table} (id int PRIMARY KEY, version int)",
        f"INSERT INTO {{table}} SELECT n, n FROM {NUMBERS} WHERE n < {{rows}}",
    )

    changes = ["ALTER TABLE {table} ADD note varchar(9)"]
    if job == "append":
        changes.append("INSERT INTO {table} SELECT id + {rows}, version, 'new' FROM {table}")
    else:
        changes.append("UPDATE {table} SET version = version + {rows}, note = 'new'")
    if "sweep" in job:
        changes.append("DELETE FROM {table} WHERE id % 3 = 1")
    copy_after(*changes)

    copy_after("ALTER TABLE {table} DROP note", "ALTER TABLE {table} ADD note int", options=("--full-refresh", "--yes"))
    subprocess.run([COMMAND[0], "diff", *urls], check=True, timeout=200)
    if "sweep" not in job:  # that keeps a table of keys
        tables = (
            f"SELECT table_name AS name FROM information_schema.tables WHERE table_schema IN ('public', '{sink.name}')"
        )
        assert not re.search(r"_collect_[0-9a-f]{16}", str(sink.fetch_rows(tables)))
