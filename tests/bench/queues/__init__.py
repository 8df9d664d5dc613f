"""The same small tasks through other task queues. Each program runs in the environment of requirements.txt.

It starts a worker process, submits tasks in the fastest way that the queue's client offers, and prints the tasks a
second from the first submit until the queue is empty. A task only decodes its 200 bytes, and no result is kept.

The programs `fetch_with_*` measure tasks of one GET instead; see `fetching`.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable

URL = os.environ.get("QUEUE_URL", "")
PAYLOAD = "x" * 200
BATCH_SIZE = 500


def measure_queue(worker: list[str], run: Callable[[int], object], tasks: int) -> None:
    """`worker`: the arguments of Python for it. `run(n)`: submits n tasks, and waits until they have run."""
    with subprocess.Popen([sys.executable, *worker], stdout=subprocess.DEVNULL) as process:
        try:
            run(BATCH_SIZE)  # the worker has started then
            began = time.monotonic()
            run(tasks)
            print(tasks / (time.monotonic() - began))
        finally:
            process.terminate()
