"""Shares the event loop of a worker between the sites that deliver to it.

A small delivery needs about a hundred turns of the loop. If another site computed for a second in each of them, that
would take minutes. So a site leaves the loop to the others for as long as it has just kept it.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator

MIN_STEP = 0.02
"""Seconds of CPU time. Shorter steps need no pause."""


class Pacer:
    """One session of a site."""

    def __init__(self, site: str) -> None:
        self.site = site
        self._began = 0.0
        self.resumes_at = 0.0

    @contextlib.contextmanager
    def take_part(self) -> Iterator[None]:
        _active.add(self)
        try:
            yield
        finally:
            _active.remove(self)

    def begin_step(self) -> None:
        self._began = time.thread_time()

    async def end_step(self) -> None:
        """Pause all sessions of the site if the step was long and other sites are delivering. Begins the next step."""
        own = [pacer for pacer in _active if pacer.site == self.site]
        if (spent := time.thread_time() - self._began) > MIN_STEP and len(own) < len(_active):
            resumes_at = max(time.monotonic(), self.resumes_at) + spent
            for pacer in own:
                pacer.resumes_at = resumes_at
        await asyncio.sleep(0)
        while (wait := self.resumes_at - time.monotonic()) > 0:
            await asyncio.sleep(wait)
        self.begin_step()


_active = set[Pacer]()
