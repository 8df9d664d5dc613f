"""The commands and a node work without the calls that macOS lacks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.platforms import commands
from tests.tools.wheel import clean_environment


def run_as_macos(check: str, folder: Path) -> None:
    """The temporary folder is long, as on macOS."""
    temporary = folder / ("t" * 60)
    temporary.mkdir()
    variables = {"PYTHONPATH": str(Path(__file__).with_name("macos")), "TMPDIR": os.fspath(temporary)}
    command = [sys.executable, "-P", commands.__file__, check]
    done = subprocess.run(command, env=clean_environment() | variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, f"{check}: passed\n"), done.stderr
    assert "sitecustomize" not in done.stderr


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("check", ["copy", "python", "kill", "node"])
def test_it_works_without_the_calls_of_linux(check: str, tmp_path: Path) -> None:
    run_as_macos(check, tmp_path)
