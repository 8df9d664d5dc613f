"""Lets a call give way to another one with the same name, so that they do not keep superseding each other."""

import asyncio
import enum
import time

from collect_node._plugin.bookmarks import CURSOR_MOVED
from collect_node.schema.tasks import Task
from node.commands.copy.call import CopyCall
from node.commands.copy.messages import CopyFailed
from node.execution.jobs.inspection import InspectJob
from node.spec.effective import deletes_rows

OVERLAP_CODES = (CURSOR_MOVED, "superseded")
"""Another call with the same name has published first, or has begun to write."""
OVERLAP_ATTEMPTS = 5
OVERLAP_SECONDS = 120
"""How long a call waits for the one that has superseded it."""


class Overlap(enum.Enum):
    """What a call does after its run has ended."""

    NONE = "report the run"
    RENAME = "try again under a name of its own"
    REPEAT = "try again from the bookmarks of the other call"


class OverlapGuard:
    """Recognises the runs that another call has stopped, and limits the attempts."""

    def __init__(self, call: CopyCall) -> None:
        self._call = call
        self._attempts = 0

    async def give_way(self, task: Task) -> Overlap:
        """Decide what this call does after its run has ended, which an overlapping call may have made fail.

        If the other call is still writing, wait for its end first. Raises CopyFailed if that takes too long.
        """
        call = self._call
        codes = self._collect_fault_codes(task)
        self._attempts += 1

        # Upserts of two sources may have the same default name, and so stop each other. This one takes a name of its
        # own, once, if it can read its source again. "sink-foreign": another task has written under this name.
        can_repeat = call.is_replayable and not call.job.is_piped and self._attempts == 1
        # With `on_delete`, an upsert needs the keys that the sink has recorded under its present name.
        deletes = any(map(deletes_rows, call.job.task.spec.sink))
        has_met_other_writer = bool(codes & {*OVERLAP_CODES, "sink-foreign"})
        if has_met_other_writer and call.may_share_name and can_repeat and not deletes:
            return Overlap.RENAME

        # The same incremental copy runs twice, for example on two hosts. This call can continue after the other one
        # only if the sink stores the cursors.
        is_overtaken = codes & set(OVERLAP_CODES) and call.has_cursors_in_sink
        if not is_overtaken or self._attempts == OVERLAP_ATTEMPTS:
            return Overlap.NONE

        has_other_call_published = CURSOR_MOVED in codes
        # Repeating at once would supersede the other call in turn. A resumed run does not wait: it dates from an
        # earlier call, so the call that has superseded it need not be running any more.
        if not has_other_call_published and not call.result.resumed:
            # "" is the name of the stream of a task that has only one.
            await self._wait_for_other_call({"", *(stream.name for stream in task.streams if stream.error)})
        return Overlap.REPEAT

    def _collect_fault_codes(self, task: Task) -> set[str]:
        """Return the codes of the task's faults if its run has failed, and otherwise none."""
        faults = [task.last_fault, *(error.fault for error in self._call.node.open_task().list_errors())]
        if not (task.run and task.run.error):
            return set()
        return {fault.code for fault in faults if fault}

    async def _wait_for_other_call(self, names: set[str]) -> None:
        """Wait until a later run has published one of these streams. Raises CopyFailed after OVERLAP_SECONDS."""
        deadline = time.monotonic() + OVERLAP_SECONDS
        while True:
            streams = await self._call.inspect_task(InspectJob())
            if any(stream.sinks[0].content.history.run > self._call.run for stream in streams if stream.name in names):
                return
            if time.monotonic() > deadline:
                raise CopyFailed(
                    "a later call of this copy has taken its place, and is still running", "already-running"
                )
            await asyncio.sleep(1)
