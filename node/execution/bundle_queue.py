"""Runs the bundles of one process, one at a time: interleaved bundles would all end late, in many small reports.

The members of a bundle run one after the other, so none of them may wait. If a member waits, is slow, or is not
ordinary (`bundle`), its bundle is dissolved: that member and all later ones leave it.

Invariant: each member is named in exactly one `BundleProgress`, as done or as left.
"""

import asyncio
import math
from collections.abc import Callable

from node.core.protocol.jobs import Bundle, JobKey
from node.execution.bundle import BundleProgress, BundleRun
from node.execution.loop import StopReason
from node.execution.plugins import PluginHost


class BundleQueue:
    """`schedule(run, tenant)`: arranges a call of this queue's `run`. `slow`: seconds above which a member is slow."""

    def __init__(
        self,
        host: PluginHost,
        *,
        emit: Callable[[BundleProgress], None],
        schedule: Callable[[BundleRun, str], None],
        slow: float = math.inf,
    ) -> None:
        self._host, self._emit, self._schedule, self._slow = host, emit, schedule, slow
        self._queue: list[BundleRun] = []
        self._dissolved: list[BundleRun] = []
        """Dissolved bundles whose current member has not ended yet."""

    def start_bundle(self, number: int, bundle: Bundle) -> None:
        try:
            run = BundleRun(number, bundle, self._host)
        except Exception:  # noqa: BLE001 -- each job meets the same error, and reports it
            self._emit(BundleProgress(number, left=dict.fromkeys(bundle.specs), last=True))
            return
        self._queue.append(run)
        if len(self._queue) == 1:
            self._schedule(run, run.tenant)

    def stop_member(self, key: JobKey, reason: StopReason) -> None:
        """The member leaves its bundle. Unknown keys are ignored."""
        for run in (*self._queue, *self._dissolved):
            if key == run.current:
                self._dissolve(run)
                run.control.request_stop(reason)
            elif run.waiting.pop(key, None) is not None:
                self._emit(BundleProgress(run.number, left={key: None}))

    async def run(self, run: BundleRun) -> None:
        """Report after each turn, so that a cancel rarely arrives for a member that has already succeeded."""
        run.control.begin()
        while run.waiting:
            watch = asyncio.get_running_loop().call_soon(lambda: self._dissolve(run, slow=True))
            last = await run.take_turn()
            watch.cancel()
            if run.current is not None:
                self._dissolve(run)
                self._dissolved.remove(run)
                self._emit(BundleProgress(run.number, left={run.current: last}))
            elif run.mean_seconds() > self._slow:
                self._dissolve(run, slow=True)
            elif run.waiting:
                self._emit(run.progress())
                await self._host.turn.pass_on()
        self._dissolve(run)

    def _dissolve(self, run: BundleRun, *, slow: bool = False) -> None:
        """End the first bundle, and start the next. A member that waits for its source is interrupted."""
        if run not in self._queue:
            return
        self._queue.remove(run)
        if self._queue:
            self._queue.sort(key=lambda other: other.tenant == run.tenant)  # tenants take turns
            self._schedule(self._queue[0], self._queue[0].tenant)
        if run.current is not None:
            self._dissolved.append(run)
            run.control.request_stop(StopReason.DRAIN)
        self._emit(run.progress(last=True, slow=slow))
