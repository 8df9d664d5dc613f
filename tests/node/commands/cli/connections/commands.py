"""Runs `collect` as a process of its own, for the tests of connections."""

import os
import subprocess
import sys
from pathlib import Path

from node.commands.terminal.failures import OK
from tests.support.connections import PASSWORD


def collect(*argv: str, stdin: str = "", code: int = OK) -> str:
    folders = {
        "XDG_CONFIG_HOME": str(Path("config").absolute()),
        "XDG_STATE_HOME": os.environ.get("XDG_STATE_HOME", ""),
    }
    command = [str(Path(sys.executable).with_name("collect")), *argv]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, env=os.environ | folders, check=False)
    assert done.returncode == code, done.stderr
    assert PASSWORD not in done.stdout + done.stderr
    return done.stdout or done.stderr
