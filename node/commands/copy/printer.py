"""`collect copy QUEUE -`: prints the messages of a queue, which leave it only after they have been printed."""

import asyncio
import contextlib
import shutil
import time
from pathlib import Path

from collect_node.schema.losses import Loss
from collect_node.schema.tasks import Task
from node.commands.copy.copier import POLL_INTERVAL, Copier
from node.commands.copy.report import ProgressBars
from node.commands.copy.start_plan import CopyStart
from plugins.caller import printer

CONSUMED_QUEUE = Loss(
    effect="the copy would remove the messages from the queue, and a pipe can drop what was printed",
    rows=0,
    alternative="to keep them, copy into a file or a table",
)


class QueuePrinter(Copier):
    """Prints the batches that `PrinterSink` puts into the spool, while the run goes on."""

    @property
    def _spool(self) -> Path:
        assert self._call.job.spool is not None
        return self._call.job.spool

    async def copy(self) -> None:
        self._remove_spool()  # a killed call may have left a batch, which the queue has got back
        try:
            await super().copy()
        finally:
            self._remove_spool()

    def _remove_spool(self) -> None:
        shutil.rmtree(self._spool, ignore_errors=True)
        with contextlib.suppress(OSError):  # the state folder may have nothing else
            self._spool.parent.rmdir()

    async def _confirm(self, start: CopyStart) -> None:
        if self._call.options.confirm:
            self._call.options.confirm([CONSUMED_QUEUE], False)
        await super()._confirm(start)

    async def _run(self, start: CopyStart) -> tuple[Task, str]:
        self._spool.mkdir(mode=0o700, parents=True, exist_ok=True)
        (self._spool / printer.PRINTING).touch()
        try:
            return await super()._run(start)
        finally:
            # The sink must stop waiting, or the node could not stop. Its batch stays: deleting it would mean "printed".
            (self._spool / printer.PRINTING).unlink(missing_ok=True)

    def _create_display(self) -> ProgressBars:
        return ProgressBars((), is_shown=False)  # on a terminal, the bars would overwrite the messages

    async def _wait_for_progress(self, task: Task) -> None:  # noqa: ARG002 -- the parent's
        deadline = time.monotonic() + POLL_INTERVAL
        while time.monotonic() < deadline:
            self._outputs.deliver_files()
            await asyncio.sleep(printer.POLL_INTERVAL)
