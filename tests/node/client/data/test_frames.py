"""Runs `with_frames.py` in a process that can import pandas and Polars."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import ROOT, find_frame_packages


@pytest.mark.slow
def test_dataframes() -> None:
    script = f"import sys, pytest; sys.path.append({str(find_frame_packages())!r}); sys.exit(pytest.main())"
    command = [sys.executable, "-c", script, "-q", str(Path(__file__).with_name("with_frames.py"))]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
