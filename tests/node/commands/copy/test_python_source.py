"""`collect copy meters.py:read`."""

import asyncio
import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, read_error, read_result, run_copy
from tests.node.commands.copy.sqlite_files import query
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

STALLING = """\
import os, threading

def read(state):
    for id in range(state.get("next", 0), 5):
        yield {"id": id, "first": os.path.exists("stall")}
        if id == 3 and os.path.exists("stall"):
            threading.Event().wait()
        state["next"] = id + 1
        yield state
"""
COUNTING = "def read(state):\n    state['id'] = state.get('id', 0) + 1\n    yield {'id': state['id'], 'code': 'old'}\n"


def has_checkpoint() -> bool:
    with contextlib.suppress(sqlite3.OperationalError):
        return Path("out.db").exists() and '":3}' in str(query("out.db", "SELECT * FROM _collect_positions"))
    return False


@pytest.mark.core
def test_a_killed_copy_resumes_at_its_checkpoint() -> None:
    Path("meters.py").write_text(STALLING)
    Path("stall").touch()
    with subprocess.Popen([*COMMAND, "meters.py:read", "out.db"], start_new_session=True) as process:
        try:
            asyncio.run(wait_until(has_checkpoint))
        finally:
            os.killpg(process.pid, signal.SIGKILL)
    Path("stall").unlink()
    assert read_result("meters.py:read", "out.db").resumed
    assert query("out.db", "SELECT * FROM meters ORDER BY id") == [(0, 1), (1, 1), (2, 1), (3, 0), (4, 0)]


def test_the_state_survives_a_new_home_and_an_edit_but_belongs_to_one_file(monkeypatch: pytest.MonkeyPatch) -> None:
    command = ("meters.py:read", str(Path("out.db").absolute()), "--set", "mode=incremental")
    Path("meters.py").write_text(COUNTING)
    read_result(*command)
    shutil.rmtree(Path.home())
    assert not read_result(*command).warnings
    Path("meters.py").write_text(COUNTING.replace("old", "new"))
    assert not read_result(*command).warnings
    assert query("out.db", "SELECT * FROM meters ORDER BY id") == [(1, "old"), (2, "old"), (3, "new")]
    shutil.copy("meters.py", Path.home())
    monkeypatch.chdir(Path.home())
    assert "it has no cursor" in run_copy(*command).stderr


@pytest.mark.parametrize("mode", ["full", "incremental"])
def test_the_call_after_an_exception_continues(mode: str) -> None:
    command = ("meters.py:read", "out.db", "--set", f"mode={mode}", "--set", "retry.attempts=1")
    Path("meters.py").write_text(STALLING.replace("threading.Event().wait()", "1 / 0"))
    Path("stall").touch()
    assert "meters.py, line 7: division by zero" in run_copy(*command).stderr
    Path("stall").unlink()
    read_result(*command)
    assert query("out.db", "SELECT * FROM meters ORDER BY id") == [(0, 1), (1, 1), (2, 1), (3, 0), (4, 0)]


def test_a_sample_does_not_wait_for_a_checkpoint() -> None:
    Path("meters.py").write_text(STALLING)
    Path("stall").touch()
    assert len(run_copy("meters.py:read", "-", "--limit", "4").stdout.splitlines()) == 4


def test_a_wrong_command_names_its_remedy() -> None:
    Path("meters.py").write_text(COUNTING)
    assert "did you mean 'read'" in run_copy("meters.py:raed", "out.db").stderr
    assert "--set mode=incremental" in read_error("meters.py:read", "out.db", "--incremental", "id", code=2)[1]
