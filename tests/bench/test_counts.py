"""Submits over HTTP take the fast path. `make bench` has the exact limits; these hold for each version of Python."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.costly

PROGRAM = """
import asyncio
from tests.bench.counts import of_tasks
print(*[asyncio.run(of_tasks(nodes=1, batch=batch, requests=4))["calls a task"] for batch in (500, 1)])
"""


@pytest.mark.processes
def test_a_task_takes_few_calls() -> None:
    """In a process of its own, because the clocks are stopped."""
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=Path(__file__).parents[2], timeout=300)
    in_bulk, alone = map(float, printed.splitlines()[-1].split())
    assert in_bulk < 120
    assert alone < 4500
