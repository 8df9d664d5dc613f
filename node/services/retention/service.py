"""Applies the rules of retention every hour."""

import asyncio
from collections.abc import Iterable

from structlog import get_logger

from node.service import Host, Metric, Service
from node.services.retention import routes
from node.services.retention.rules import RULES, RUNS
from node.services.retention.sweep import Order, Sweeps
from state.storage.archive import Rotten

log = get_logger(__name__)

EVERY = 3600.0
"""Seconds between two sweeps. A rule for records reads all files of a sink each time."""


class Retention(Service):
    routes = routes.ROUTES
    settings = (RULES, RUNS)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._sweeps = Sweeps(host)
        self.parts, self.calls = (self._sweeps,), self._sweeps.operations
        self._failed = False
        host.settings.listen(RUNS.key, self._keep_runs)

    def _keep_runs(self) -> None:
        self.host.core.table.keep_runs = self.host.settings.get(RUNS)

    async def run(self) -> None:
        core = self.host.core
        while True:
            await asyncio.sleep(EVERY)
            slots = [slot for slot in core.replicator.ledgers if core.steward_of(slot) == core.me]
            try:
                found = await self._sweeps.audit([core.me], Order())
                found += [one async for one in self._sweeps.here(slots, Order()) if one.problem]
                problems = [f"{one.task or one.tenant}: {one.problem}" for one in found if one.problem]
                self.host.driver.compactor.renew_log()
            except (Rotten, OSError) as error:
                problems = [str(error)]
            if problems:
                log.warning("retention could not delete everything", problems=problems[:5])
            self._failed = bool(problems)

    def warnings(self) -> Iterable[str]:
        if self._failed:
            yield "some data is kept longer than its rule allows; `collect retention` says why"

    async def metrics(self) -> Iterable[Metric]:
        about = "What retention and erasures have deleted."
        deleted = self._sweeps.deleted.items()
        return [
            Metric("collect_deleted_total", "counter", about, count, {"kind": kind})
            for kind, count in deleted
        ]
