"""The examples of the guide to Python run as the cells of a notebook, and print what the guide shows."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.support.servers import find_frame_packages

PAGE = DOCS / "guides" / "python-and-notebooks.md"
RUN_CELLS = """
import json, sys
from jupyter_client.manager import KernelManager

kernel = KernelManager(transport="ipc", ip="kernel")
kernel.start_kernel(stdout=sys.stderr)
client = kernel.client()
client.start_channels()
outputs = []
try:
    client.wait_for_ready(timeout=300)
    for cell in json.load(sys.stdin):
        contents = []
        client.execute_interactive(cell, output_hook=lambda message: contents.append(message["content"]), timeout=300)
        outputs.append("".join(content.get("text", "") + content.get("evalue", "") for content in contents))
finally:
    kernel.shutdown_kernel(now=True)
print(json.dumps(outputs))
"""


@pytest.mark.slow
@pytest.mark.campaign
def test_the_guide_runs_in_a_jupyter_kernel(tmp_path: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("JUPYTER", "XDG_"))}
    environ |= {"HOME": str(tmp_path), "PYTHONPATH": str(find_frame_packages())}
    cells = json.dumps(read_blocks(PAGE, "python"))
    output = subprocess.check_output(
        [sys.executable, "-c", RUN_CELLS], input=cells, cwd=tmp_path, env=environ, text=True
    )
    assert json.loads(output) == read_blocks(PAGE, "text")
