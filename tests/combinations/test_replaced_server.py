"""Another PostgreSQL server answers at the address from which a command, a target and a task append."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import _home, locate_state
from tests.support.handover import _enter_root, collect, shared_node
from tests.support.incremental_copies import run_sql
from tests.support.psql import run_psql
from tests.support.servers import run_postgresql

__all__ = ["_enter_root", "_home", "shared_node"]
pytestmark = pytest.mark.slow

TASK = """name = "task"
mode = "incremental"
incremental.field = "id"
source = {{ plugin = "sql", url = "{url}", table = "t" }}
sink = {{ plugin = "sql", path = "task.db", table = "t", mode = "append" }}
"""


@contextlib.contextmanager
def run_source(rows: int, port: int = 0) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder, run_postgresql(Path(folder), port=port) as server:
        url = f"{server}/postgres"
        run_psql(url, f"CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, {rows})")
        yield url


def run_night(kind: str, url: str, code: int = 0) -> str:
    if kind == "task":
        if Path("task.toml").exists():
            return collect("run", "task", "--wait", code=code) + collect("show", "task")
        Path("task.toml").write_text(TASK.format(url=url))
        return collect("submit", "task.toml", "--wait")

    shutil.rmtree(locate_state(), ignore_errors=True)
    options = ["--table=t", "--incremental=id", "--write-mode=append", f"--set=name={kind}"]
    if kind == "target":
        Path("list.csv").write_text("id\npostgres\n")
        url = url.removesuffix("postgres") + "{target.id}"
        options.append("--targets=list.csv")
    return collect("copy", url, f"{kind}.db", *options, code=code)


@pytest.mark.parametrize("kind", ["command", "target", "task"])
def test_a_named_append_keeps_its_cursor_unless_the_new_server_is_behind(kind: str) -> None:
    with run_source(rows=3) as url:
        run_night(kind, url)

    with run_source(rows=2, port=int(url.removesuffix("/postgres").rpartition(":")[2])):
        assert "below the cursor" in run_night(kind, url, code=1)
        run_psql(url, "INSERT INTO t VALUES (3)")
        assert "the append continues" in run_night(kind, url)
        run_psql(url, "INSERT INTO t VALUES (4)")
        assert "the append continues" not in run_night(kind, url)
    assert run_sql(f"{kind}.db", "SELECT id FROM t ORDER BY id") == [1, 2, 3, 4]
