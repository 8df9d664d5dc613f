"""Tasks: create, list, read, change and export them."""

from collections.abc import Iterable, Sequence
from typing import Any

from collect_node.schema.spec import Retry
from node.calls import find_handlers
from node.config.setting import Setting
from node.problems import Refused, problem
from node.service import Host, Metric, Service
from node.services.tasks import bulk_routes, routes, transfer, trial
from node.services.tasks.dead_letters import LetterWrites
from node.services.tasks.failures import FailureReport
from node.services.tasks.metrics import metrics_of
from node.services.tasks.plan import SubmitPlans
from node.services.tasks.router import TaskRouter

RETRY = Setting(
    "tasks.retry", Retry, Retry(), "The table `[retry]` of all tasks that change none of its defaults."
)
REFUSE = Setting(
    "tasks.refuse", str, "", "Refuse submits, and give this text as the reason. Existing tasks continue."
)


class Tasks(Service):
    routes = (*routes.ROUTES, *bulk_routes.ROUTES, *transfer.ROUTES, *trial.ROUTES)
    settings = (RETRY, REFUSE)

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._router = TaskRouter(host)
        history = transfer.Histories(host, self._router)
        trials = trial.Trials(host, self._router)
        self.parts = (
            self._router,
            history,
            trials,
            SubmitPlans(host, self._router),
            FailureReport(self._router),
        )
        self.calls = {
            **self._router.operations(),
            **history.operations,
            **find_handlers(LetterWrites(host)),
            "create": self._create,
            "try": trials.run,
        }
        self.checks = (self._check_open,)
        host.settings.listen(RETRY.key, self._apply_retry)

    async def _create(self, arguments: dict[str, Any]) -> list[str]:
        """Submit a task file for another service. Returns the ids when the tasks are durable."""
        with routes.refused_if_invalid():
            specs = await self._router.checker().check_file_in_turns(arguments["task"])
        return (await self._router.submit(specs, key=arguments["key"], durability=None)).ids

    def _apply_retry(self) -> None:
        self.host.core.table.default_retry = self.host.settings.get(RETRY)

    async def _check_open(self, _tenant: str, _specs: Sequence[bytes]) -> None:
        if reason := self.host.settings.get(REFUSE):
            remedy = f"an admin ends that with `collect config unset {REFUSE.key}`"
            raise Refused(
                problem(409, "closed", f"the mesh takes no new tasks: {reason}; {remedy}"), retry_after=10
            )

    async def run(self) -> None:
        await self._router.nearest.run()

    async def metrics(self) -> Iterable[Metric]:
        return metrics_of(await self.host.counts.read_for_users(), self.host.core.steward.results.counters)
