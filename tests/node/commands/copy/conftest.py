"""A user with an empty home folder, who runs `collect copy` as a process of its own."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.schema.copy import CopyResult
from tests.node.commands.cli.conftest import _short_pauses, mesh, node

__all__ = ["_short_pauses", "mesh", "node"]

COMMAND = [str(Path(sys.executable).with_name("collect")), "copy"]
REAL_HOME = Path.home()
ONE_BY_ONE = ("--set", "limits.timeout=1h")
"""Only shards apply a time limit, so each table gets one."""


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("PG", "XDG_", "COLLECT_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


def run_copy(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    done = subprocess.run([*COMMAND, *arguments], input=stdin, capture_output=True, text=True, check=False, timeout=200)
    assert "Traceback" not in done.stderr, done.stderr
    return done


def read_result(*arguments: str, code: int = 0) -> CopyResult:
    done = run_copy(*arguments, "-o", "json")
    assert done.returncode == code, done.stdout + done.stderr
    return msgspec.json.decode(done.stdout, type=CopyResult)


def read_error(*arguments: str, code: int = 1) -> tuple[str, str]:
    """Return the code and the message, which must not speak of a node."""
    error = read_result(*arguments, code=code).error
    assert error is not None
    assert not re.search(r"\b(node|root|secret|task)\b|host:[a-z]", error.message.replace(str(Path.home()), "~"))
    assert "\n" not in error.message or error.message.count("the copy would") > 1  # each question has a line
    return error.code, error.message


def read_tree(folder: str | Path = ".") -> dict[str, Any]:
    return {str(path): path.is_file() and path.read_bytes() for path in Path(folder).rglob("*")}


def locate_state() -> Path:
    """Return the state folder of the test's user. Tests delete it, so it must never be that of the real user."""
    assert Path.home() != REAL_HOME, "import the fixture _home"
    return Path.home() / ".local" / "state" / "collect"
