"""Measures tasks of one GET in a queue on Redis. The arguments of a program are the URL of the API, and how many tasks.

As a node does, the queue acknowledges a task after its end, and keeps its result. The program prints the CPU seconds of
the worker and of Redis for a task. The submitting client is left out, as it is for a node.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Sequence

import psutil
from redis import Redis

from tests.bench.queues import URL

RESULTS_URL = f"{URL}/1"
"""A database that holds nothing but one key for each result."""
WARM_UP_TASKS = 100
TIMEOUT = 600.0


def describe_records(records: Sequence[object]) -> str:
    """Return the result of a task."""
    return f"fetched {len(records)}"


def measure_fetches(worker: list[str], submit: Callable[[list[str]], object]) -> None:
    """`worker`: the arguments of Python for it. `submit(urls)`: submits one task for each URL."""
    api, tasks = sys.argv[1], int(sys.argv[2])
    results = Redis.from_url(RESULTS_URL)
    server = psutil.Process(results.info("server")["process_id"])
    process = psutil.Popen([sys.executable, *worker], stdout=subprocess.DEVNULL)

    def run_tasks(numbers: range) -> float:
        """Return the CPU seconds so far."""
        submit([f"{api}/items/{number}" for number in numbers])
        deadline = time.monotonic() + TIMEOUT
        while results.dbsize() < numbers.stop:
            assert process.poll() is None, "the worker has ended"
            assert time.monotonic() < deadline, "the tasks do not end"
            time.sleep(0.25)
        return sum(sum(member.cpu_times()[:2]) for member in (server, process, *process.children(recursive=True)))

    try:
        before = run_tasks(range(WARM_UP_TASKS))
        after = run_tasks(range(WARM_UP_TASKS, WARM_UP_TASKS + tasks))
    finally:
        for member in (process, *process.children(recursive=True)):
            member.kill()

    success = describe_records([{}]).encode()
    assert all(isinstance(result, bytes) and success in result for result in results.mget(results.keys()))
    print((after - before) / tasks)
