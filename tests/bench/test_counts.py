"""Submits over HTTP and small tasks take the fast path.

`make bench` has the exact limits. These hold for each version of Python, and on a busy host.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.bench.figures import LIMITS
from tests.bench.small_tasks.calls import profile_kind
from tests.bench.small_tasks.lab import Lab, run_api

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


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("kind", "name"), [("plain", "a plain task"), ("document", "a document")])
async def test_a_small_task_takes_few_calls_in_its_worker(kind: str, name: str) -> None:
    with run_api() as api:
        profiles = await profile_kind(Lab(api, 1), kind, 3000)
    # The groups of a busy host are smaller, and its tasks wait more often.
    assert profiles.worker_calls < 1.15 * LIMITS[f"{name}: calls in the worker"]
