"""Runs commands against a server whose settings differ from the defaults."""

import contextlib
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from node.spec.toml import format_task_file
from tests.node.commands.copy.conftest import COMMAND
from tests.plugins.databases import ScratchDatabase, connect_session


@contextlib.contextmanager
def set_globals(server: str, settings: Mapping[str, Any]) -> Iterator[None]:
    """Change global variables during the block. The test's own queries belong outside of it."""
    with connect_session(f"{server}/mysql") as session:
        before = {name: session.run(f"SELECT @@GLOBAL.{name}")[0][0] for name in settings}
        try:
            for name, value in settings.items():
                session.run(f"SET GLOBAL {name} = {_format_value(value)}")
            yield
        finally:
            for name, value in before.items():
                session.run(f"SET GLOBAL {name} = {_format_value(value)}")


def _format_value(value: Any) -> str:
    if value is None:
        return "DEFAULT"
    return "'" + value.replace("'", "''") + "'" if isinstance(value, str) else str(value)


def create_user_url(base: ScratchDatabase) -> str:
    """Return the URL for a user who may not change restricted variables, and for whom `init_connect` runs."""
    base.run(
        "CREATE USER IF NOT EXISTS ordinary@'127.0.0.1'",
        f"GRANT ALL ON {base.name}.* TO ordinary@'127.0.0.1'",
        "GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO ordinary@'127.0.0.1'",
    )
    return base.url.replace("root@", "ordinary@")


def run_collect(*arguments: str, code: int = 0) -> str:
    """Run a command, and return what it prints on one line."""
    command = [COMMAND[0], *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=200)
    text = " ".join((done.stdout + done.stderr).split())
    assert done.returncode == code, text
    assert "Traceback" not in text, text
    return text


def copy_changes(source: str, sink: str, *, code: int = 0) -> str:
    """Bring the mirror of a database up to the end of its binary log."""
    task = {
        "name": "mirror",
        "mode": "incremental",
        "source": {"plugin": "mysql-changes", "url": source, "idle_timeout": 0.1},
        "sink": {"plugin": "sql", "url": sink, "table": "{stream}", "on_delete": "delete"},
    }
    Path("mirror.toml").write_text(format_task_file(task))
    return run_collect("copy", "mirror.toml", code=code)


def assert_same_rows(source: ScratchDatabase, sink: ScratchDatabase, *queries: str) -> None:
    for query in queries:
        wanted = sorted(map(repr, source.fetch_rows(query)))
        assert wanted
        assert sorted(map(repr, sink.fetch_rows(query))) == wanted
