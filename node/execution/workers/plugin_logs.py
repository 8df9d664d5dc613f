"""Passes the warnings and errors that outside plugins and their libraries give to `logging` on to the task's log."""

import logging
from collections.abc import Callable, Collection

from node.execution.host.notices import JobNotices, current_notices
from plugins.transforms import function_output


class PluginLogHandler(logging.Handler):
    """The handler of the root logger in a worker that runs outside plugins. It may be called from any thread.

    Args:
        list_jobs: Returns the `JobNotices` of each job that the worker is running.

    """

    def __init__(self, list_jobs: Callable[[], Collection[JobNotices]]) -> None:
        super().__init__()
        self._list_jobs = list_jobs

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record to the log of the job on whose behalf it was made."""
        # The output of a user's function has rules of its own, and is taken from the handler of last resort.
        if function_output.is_capturing() and logging.lastResort is not None:
            logging.lastResort.handle(record)
            return
        if record.levelno < logging.WARNING:
            return

        try:
            self._deliver(record)
        except Exception:  # noqa: BLE001 -- a faulty message must not fail its caller, nor be printed unmasked
            self._deliver(logging.makeLogRecord({**vars(record), "msg": "(a message that is not valid)", "args": ()}))

    def _deliver(self, record: logging.LogRecord) -> None:
        if (notices := current_notices.get(None)) is not None:
            notices.log_record(record)
            return

        # A thread that a library has started itself does not know its job. All jobs of the worker use the plugin, so
        # each task gets the line, without the secrets and the hidden values of any of them.
        jobs = self._list_jobs()
        for notices in {notices.key.task: notices for notices in jobs}.values():
            notices.log_record(record, possible_origins=jobs)
