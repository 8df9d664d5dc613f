"""Repeated copies to a webhook, which cannot tell what it holds."""

from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import run_copy
from tests.node.commands.copy.sqlite_files import query_sqlite
from tests.node.commands.copy.webhook import Hook, hook

__all__ = ["hook"]

pytestmark = [pytest.mark.slow, pytest.mark.core]


def test_an_incremental_copy_posts_only_new_and_refused_rows(hook: Hook) -> None:
    def copy(*options: str, code: int = 0) -> list[int]:
        hook.posted.clear()
        done = run_copy("in.db", hook.url, "--table", "t", "--incremental", "id", *options)
        assert done.returncode == code, done.stdout + done.stderr
        return sorted(hook.posted)  # the shards of a table post their rows side by side

    source = Path("in.db")
    query_sqlite(source, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
    query_sqlite(source, "INSERT INTO t VALUES (1), (2)")
    assert copy() == [1, 2]
    assert copy() == []

    query_sqlite(source, "INSERT INTO t VALUES (3)")
    hook.errcode = 45009
    assert copy(code=1) == [3]
    hook.errcode = 0
    assert copy() == [3]
    assert copy("--full-refresh", "--yes") == [1, 2, 3]
