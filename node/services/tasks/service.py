"""Tasks: create, list, read, change and export them."""

from collections.abc import Iterable
from typing import Any

from node.service import Host, Metric, Service
from node.services.tasks import bulk_routes, histories, routes
from node.services.tasks.failures import FailureReport
from node.services.tasks.metrics import metrics_of
from node.services.tasks.plan import SubmitPlans
from node.services.tasks.router import TaskRouter


class Tasks(Service):
    routes = (*routes.ROUTES, *bulk_routes.ROUTES, *histories.ROUTES)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._router = TaskRouter(host)
        history = histories.Histories(host, self._router)
        self.parts = (self._router, history, SubmitPlans(host, self._router), FailureReport(self._router))
        self.calls = {**self._router.operations(), **history.operations, "create": self._create}

    async def _create(self, arguments: dict[str, Any]) -> list[str]:
        """Submit a task file for another service. Answers the ids when the tasks are durable."""
        with routes.refused_if_invalid():
            specs = self._router.checker().check_file(arguments["task"])
        return (await self._router.submit(specs, key=arguments["key"], durability=None)).ids

    async def run(self) -> None:
        await self._router.nearest.run()

    async def metrics(self) -> Iterable[Metric]:
        return metrics_of(await self.host.counts.read(), self.host.core.steward.results.counters)
