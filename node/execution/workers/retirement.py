"""Replaces a worker in which a stopped or failed function has left a thread or a program behind.

Nothing can stop a thread, and a program cannot be traced to its task. So the whole process group of the worker is
killed. The worker first *retires*: it takes no new job and leaves its place to another, and its other jobs get time
to end.

Only one worker retires at a time. Otherwise a task batch with frequent timeouts would start workers without pause.
"""

from collections.abc import Sequence

from node.execution.workers.watchdog import KillReason
from node.execution.workers.worker_process import Worker

FINISH_AFTER = 35.0
"""Seconds after which the remaining jobs must commit and stop, as soon as they have no open call."""
KILL_AFTER = 45.0
"""Seconds after which the worker is killed, whatever it runs."""
_REASON = KillReason("a function that was stopped or had failed did not end, or left a program running", "retired")


def retire_workers(workers: Sequence[Worker], now: float) -> None:
    """Take the next step for the worker that retires, or choose one. `now`: the time of the event loop."""
    worker = next((worker for worker in workers if worker.retired_at is not None), None)
    if worker is None:
        worker = next((worker for worker in workers if worker.has_leftovers), None)
    if worker is None:
        return
    if worker.retired_at is None:
        worker.retired_at = now

    waited = now - worker.retired_at
    if waited >= KILL_AFTER or not (worker.load or worker.holds_snapshot):
        worker.kill(_REASON)
    elif waited >= FINISH_AFTER:
        for key in worker.list_job_keys():
            worker.finish_job(key)
