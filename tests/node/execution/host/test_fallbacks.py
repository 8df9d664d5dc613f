"""A bug in a shortcut does not harm the copy, but it fails the tests, whichever process meets it."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import _home, read_result
from tests.support.suppressed_errors import take_tracebacks

__all__ = ["_home"]

pytestmark = pytest.mark.costly

BUGS = {
    "sink": "from plugins.sql.writing.group_commit import GroupCommit; del GroupCommit._write_state",
    "source": "from plugins.sql.reading.small_tables import SmallTableReader; del SmallTableReader._read_group",
}
SUITE = """
from collect_node.plugin import Permanent
from node.execution.host.fallbacks import suppress_shortcut_error

def test_bug():
    with suppress_shortcut_error(lambda event, **fields: None):
        raise KeyError("misspelt")

def test_refusal():
    with suppress_shortcut_error(lambda event, **fields: None):
        raise Permanent("refused")
"""


@pytest.mark.parametrize("side", BUGS)
@pytest.mark.core("sink")
def test_a_command_survives_a_bug_in_the_group_and_leaves_its_traceback(
    side: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(BUGS[side])
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with contextlib.closing(sqlite3.connect("shop.db")) as shop:
        shop.executescript("CREATE TABLE a AS SELECT 1 AS id; CREATE TABLE b AS SELECT 2 AS id")

    read_result("shop.db", "copy.db")

    with contextlib.closing(sqlite3.connect("copy.db")) as copy:
        assert copy.execute("SELECT * FROM a, b").fetchall() == [(1, 2)]
    assert "AttributeError" in take_tracebacks()


def test_a_traceback_fails_only_its_own_test(pytestconfig: pytest.Config) -> None:
    Path("test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.suppressed_errors"]
    variables = {"PYTHONPATH": str(pytestconfig.rootpath), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}

    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)

    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "ERROR test_suite.py::test_bug" in done.stdout
    assert "KeyError: 'misspelt'" in done.stdout
    assert "test_refusal" not in done.stdout
