"""Runs pytest in a project outside this repository, as a user of the package would."""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.waiting import HANG_TIMEOUT

SETTINGS = """
[pytest]
filterwarnings = error
asyncio_default_fixture_loop_scope = function
"""


def run_pytest(folder: Path, files: Mapping[str, str], **variables: str) -> str:
    """Write the files into `folder/project`, run pytest there with the home `folder/home`, and return its output."""
    project = folder / "project"
    project.mkdir()
    (folder / "home").mkdir(exist_ok=True)
    (project / "pytest.ini").write_text(SETTINGS)
    for name, text in files.items():
        (project / name).write_text(text)

    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "XDG_"))}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--basetemp", str(folder / "temp")],
        cwd=project,
        env=environ | {"HOME": str(folder / "home"), **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3 * HANG_TIMEOUT,
        check=False,
    )
    return done.stdout
