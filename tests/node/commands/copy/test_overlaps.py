"""Another host appends under the same name between the inspection of a call and its run."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, read_result
from tests.support.following import wait_for
from tests.support.incremental_copies import GATE, add_row, read_ids

pytestmark = pytest.mark.slow

APPEND = ("shop.db", "dwh.db", "--table", "orders", "--write-mode", "append", "--transform", "gate.py:wait")
PAUSE_BEFORE_RUN = """import sys, gate
from node.commands.cli.app import run_command
from node.commands.copy.copier import Copier
start = Copier._start_scheduling
Copier._start_scheduling = lambda copier: start(gate.wait(copier))
sys.exit(run_command(["copy", *sys.argv[1:]]))
"""


@contextlib.contextmanager
def hold_at_gate(home: Path, command: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a call on the host with this `home`, and let it finish after the block."""
    home.mkdir(exist_ok=True)
    with subprocess.Popen(command, env=os.environ | {"HOME": str(home), "GATE": str(home)}) as call:
        try:
            wait_for(lambda: (home / "waiting").exists() or call.poll() is not None)
            assert call.returncode is None
            yield call
        finally:
            (home / "open").touch()


@pytest.fixture(autouse=True)
def _shop(_home: None) -> None:
    Path("gate.py").write_text(GATE)
    add_row(1)


def repeat_call(home: Path, *arguments: str) -> None:
    subprocess.run([*COMMAND, *arguments], env=os.environ | {"HOME": str(home)}, check=True)


@pytest.mark.parametrize("other_call", ["ends", "dies"])
def test_the_overtaken_call_needs_no_refresh(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], other_call: str
) -> None:
    named = (*APPEND, "--set", "name=orders")
    from_branch = (shutil.copy("shop.db", "branch.db"), *named[1:])
    with hold_at_gate(tmp_path / "late", [sys.executable, "-c", PAUSE_BEFORE_RUN, *named]) as late:
        if other_call == "ends":
            read_result(*from_branch)
        else:
            with hold_at_gate(tmp_path / "other", [*COMMAND, *from_branch]) as other:
                other.kill()
        add_row(2)

    error = capfd.readouterr().err
    assert late.returncode
    assert "--full-refresh" not in error, error
    assert "repeat the command" in error
    repeat_call(tmp_path / "late", *named)
    assert read_ids() == ([1, 1, 2] if other_call == "ends" else [1, 2])


def test_a_first_call_does_not_report_the_rows_of_another_as_its_own(tmp_path: Path) -> None:
    with hold_at_gate(tmp_path / "late", [sys.executable, "-c", PAUSE_BEFORE_RUN, *APPEND]) as late:
        read_result(*APPEND)
        add_row(2)

    if late.returncode:
        repeat_call(tmp_path / "late", *APPEND)
    assert read_ids() == [1, 1, 2]
