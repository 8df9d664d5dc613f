"""Runs `collect verify`, and builds the tasks whose results it checks."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from tests.scenarios.mesh import Node
from tests.support.waiting import HANG_TIMEOUT

SCHEDULED_SPEC = {"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
ROWS = 1000


async def run_verify(node: Node, *flags: str) -> tuple[int, list[dict[str, Any]], dict[str, int]]:
    """The exit code, the findings and the summary."""
    collect = str(Path(sys.executable).with_name("collect"))
    process = await asyncio.create_subprocess_exec(
        collect, "cluster", "verify", "-o", "json", "--url", node.url, *flags,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, err = await asyncio.wait_for(process.communicate(), HANG_TIMEOUT)
    assert process.returncode is not None
    assert out, err.decode()
    answer = json.loads(out)
    print(process.returncode, json.dumps(answer, indent=1))
    return process.returncode, answer["findings"], answer["summary"]


def make_file_task(sink: str) -> dict[str, Any]:
    return {"source": {"plugin": "csv", "path": "rows.csv"}, "sink": {"plugin": "jsonl", "path": sink}}


def write_rows(root: Path) -> None:
    root.mkdir(parents=True, exist_ok=True)
    (root / "rows.csv").write_text("id,value\n" + "".join(f"{n},v{n}\n" for n in range(ROWS)))
