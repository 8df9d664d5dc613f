"""The example of docs/develop/client.md works."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.node.running import RunningNode, module_node
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["module_node"]
PAGE = DOCS / "develop" / "client.md"


@pytest.mark.slow
def test_the_example_collects_a_file(node: RunningNode, tmp_path: Path) -> None:
    (node.root / "sales.csv").write_text("id\n1\n2\n3\n")
    (tmp_path / "sales.csv").write_text("id\n1\n2\n")
    example = "\n".join(read_blocks(PAGE, "python"))
    environ = {**os.environ, "COLLECT_URL": node.url, "XDG_STATE_HOME": str(tmp_path)}
    environ["COLLECT_TOKEN"] = node.headers["Authorization"].split()[1]
    output = subprocess.check_output([sys.executable, "-c", example], cwd=tmp_path, env=environ, timeout=HANG_TIMEOUT)
    assert output.decode().splitlines() == ["2", "succeeded 3", "succeeded 3", "422 /priority"]
