"""Tells the node for which targets a worker calls a function, so that a crash costs only the target that causes it.

`node.execution.workers.crashed_targets` finds that target, and names it and the suspected ones in the next job's hints.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

from collect_node.plugin import Permanent
from node.core.protocol.jobs import WORKER_DIED, JobKey
from node.execution.host.job_info import JobInfo
from plugins.catalog.traits import TRAITS

SUSPECTS_HINT = "suspect_targets"
"""The job hint that lists the targets which were running when a worker crashed."""
CULPRITS_HINT = "crashed_targets"
"""The job hint that maps each target which has crashed a worker on its own to the reason of that crash."""


class RunningTargets:
    """Tracks the targets for which a worker is calling a function, and lets suspected ones run alone.

    Args:
        report: Called with the job, the target, and 1 at its start or -1 at its end. It returns once the message is
            certain to reach the node.

    """

    def __init__(self, report: Callable[[JobKey, str, int], Awaitable[None]] | None = None) -> None:
        self._report = report
        self._count = 0
        self._entrance = asyncio.Lock()
        self._is_idle = asyncio.Event()
        self._is_idle.set()

    @contextlib.asynccontextmanager
    async def track_target(self, info: JobInfo, target: str) -> AsyncIterator[None]:
        """Tell the node that a source's function runs for this target during the block.

        A target that was running during an earlier crash waits until it can run alone. Raises Permanent for a target
        that has crashed a worker on its own.
        """
        if self._report is None or not TRAITS[info.source].runs_function:
            yield
            return
        hints = info.job.hints
        if reason := hints.get(CULPRITS_HINT, {}).get(target):
            raise Permanent(f"the function has crashed its process ({reason}); check this input", code=WORKER_DIED)

        async with contextlib.AsyncExitStack() as alone:
            if target in hints.get(SUSPECTS_HINT, ()):
                await alone.enter_async_context(self._entrance)
                await self._is_idle.wait()
            else:
                async with self._entrance:
                    pass

            self._count += 1
            self._is_idle.clear()
            try:
                await self._report(info.job.key, target, 1)
                yield
            finally:
                self._count -= 1
                if not self._count:
                    self._is_idle.set()
                await self._report(info.job.key, target, -1)
