"""A worker closes the files and folders of each table that it has copied."""

import contextlib
import sqlite3
import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND

MAX_OPEN_FILES = 128
TABLES = 150

pytestmark = [pytest.mark.slow, pytest.mark.core, pytest.mark.real_start]


@pytest.mark.parametrize("plugin", ["parquet", "csv", "delta", "iceberg"])
@pytest.mark.core("parquet")
def test_a_copy_has_more_tables_than_it_may_open_files(tmp_path: Path, plugin: str) -> None:
    tables = (f"CREATE TABLE t{number} AS SELECT {number} AS id;" for number in range(TABLES))
    with contextlib.closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        db.executescript(f"BEGIN; {''.join(tables)} COMMIT")

    # It also inherits a descriptor above its limit, as from a script that holds a lock.
    limited = ["bash", "-c", f'exec 200>lock && ulimit -n {MAX_OPEN_FILES} && exec "$@"', "bash"]
    command = [*limited, *COMMAND, "shop.db", "lake/", "--set", f"sink.plugin={plugin}"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert f"Copied {TABLES} rows of {TABLES} tables" in result.stderr
