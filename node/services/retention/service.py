"""Applies the rules of retention every hour or on request, and erases records on request."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from collect_node.schema.losses import Loss
from collect_node.schema.tasks import DeletionReport
from node.api.context import Caller, record_change
from node.api.request import Confirmed, TenantFilter
from node.api.route import post
from node.base.calls import Call, CheckRetentionRules, ExpireMeshLogs, handles
from node.base.logs import get_logger
from node.base.problems import require_confirmation
from node.service import Metric, Service, ServiceHost
from node.services.retention.log_erasure import LogErasures
from node.services.retention.rules import RULES, RUNS
from node.services.retention.support import (
    Rules,
    refuse_futile_erasure,
    refuse_unenforceable_rules,
    refuse_unenforceable_task,
)
from node.services.retention.sweep import Sweeper, SweepRequest
from node.spec.effective import decode_spec
from node.spec.model import RequestBody
from node.spec.problems import SpecProblems
from state.storage.archive import CorruptData

log = get_logger(__name__)

SWEEP_INTERVAL = 3600.0
"""Seconds between two sweeps. A rule for records reads all files of a sink each time."""


Text = Annotated[str, Meta(min_length=1, max_length=1000)]


class RetentionBody(RequestBody):
    """A request to apply the retention rules now.

    `task`: a name, an id or a pattern; absent: all tasks. `plan`: only count.
    """

    task: Text | None = None
    plan: bool = False


class ErasureBody(RetentionBody, kw_only=True):
    """The records whose `field` has one of the `values`, compared as exact text."""

    field: Text
    values: Annotated[list[Text], Meta(min_length=1, max_length=1000)]


class NoteCleanSweep(Call[None], name="sweep-clean"):
    """Any node -> all nodes: a sweep of all tasks has had no problem, so end the warning about an earlier one."""


class RetentionService(Service):
    tag = "retention"
    settings = (RULES, RUNS)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._sweeps = Sweeper(host)
        self._logs = LogErasures(host)
        self.parts = (self._sweeps, self._sweeps.sinks, self._logs)
        self.checks = (self._check_tasks,)
        self._failed_rules: Rules | None = None
        """The rules of the last hourly sweep, if it has had problems."""
        host.settings.add_listener(RUNS.key, self._apply_run_limit)

    def _apply_run_limit(self) -> None:
        self.host.core.scheduler.keep_runs = self.host.settings.get(RUNS)

    async def _check_tasks(self, tenant: str, specs: Sequence[bytes]) -> None:
        rules = self.host.settings.get_all_values(RULES)
        if any(rule.records for rule in rules.values()):
            for spec in set(specs):
                refuse_unenforceable_task(tenant, decode_spec(spec), rules, self.host.registry)

    @handles
    async def _check_rules(self, call: CheckRetentionRules) -> None:
        before = self.host.settings.get_all_values(RULES)
        after = dict(before)
        for key, value in call.changes.items():
            after.pop(key.removeprefix(RULES.prefix), None)
            if value is not None and (rule := RULES.parse_value(key, value, SpecProblems())) is not None:
                after[key.removeprefix(RULES.prefix)] = rule
        if any(rule.records for rule in after.values()):
            for tenant in {key.removeprefix(RULES.prefix).partition(":")[0] for key in call.changes}:
                tasks = await self._sweeps.list_task_support(SweepRequest(tenant=tenant))
                refuse_unenforceable_rules(tasks, before, after)

    @post("/v1/retention", role="admin", scope="tenant", body_required=True, destroys=False)
    async def apply_retention(
        self, request: web.Request, caller: Caller, tenant: TenantFilter, body: RetentionBody
    ) -> list[DeletionReport]:
        """Apply the retention rules now. The answer comes when that is done."""
        order = SweepRequest(tenant=tenant, task=body.task, plan=body.plan, tenant_epoch=caller.tenant_epoch)
        reports = await self._sweep_mesh(request, order)
        if order == SweepRequest() and not any(report.problem for report in reports):
            await self.host.ask_live_nodes(NoteCleanSweep())
        return reports

    @handles
    async def _note_clean_sweep(self, _: NoteCleanSweep) -> None:
        self._failed_rules = None

    @post("/v1/erasures", role="admin", scope="tenant", problems=(409,), destroys=True)
    async def erase_records(
        self,
        request: web.Request,
        caller: Caller,
        tenant: TenantFilter,
        body: ErasureBody,
        *,
        confirmed: Confirmed = False,
    ) -> list[DeletionReport]:
        """Delete rows from sinks and dead letters, by the value of a field.

        The answer comes when that is done. The audit log records the field and the counts, never the values.
        """
        order = SweepRequest(
            tenant=tenant,
            task=body.task,
            plan=body.plan,
            field=body.field,
            values=tuple(body.values),
            tenant_epoch=caller.tenant_epoch,
        )
        if body.task:
            refuse_futile_erasure(await self._sweeps.list_task_support(order))
        loss = Loss(
            effect=f"the rows with these values in {body.field} would be erased for good, from the sinks and dead "
            f"letters of {body.task or 'all tasks'} of {tenant or 'all tenants'}",
            alternative="--plan only counts them",
        )
        require_confirmation([] if body.plan else [loss], confirmed=confirmed)
        return await self._sweep_mesh(request, order)

    async def _sweep_mesh(self, request: web.Request, order: SweepRequest) -> list[DeletionReport]:
        reports = await self._sweeps.sweep_mesh(order)
        if order.values:
            await self._logs.erase_lines(order, reports)
        applied = [report for report in reports if not report.plan]
        if any(report.runs or report.tasks for report in applied):
            await self.host.rpc.call_local(ExpireMeshLogs())
        counts = {kind: sum(getattr(report, kind) for report in applied) for kind in self._sweeps.deleted}
        record_change(request, None, {"field": order.field, "plan": order.plan, **counts})
        return reports

    async def run(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL)
            await self.sweep_own_slots()

    async def sweep_own_slots(self) -> None:
        core = self.host.core
        rules = self.host.settings.get_all_values(RULES)
        slots = [slot for slot in core.replicator.ledgers if core.find_steward(slot) == core.me]
        try:
            reports = await self._sweeps.expire_audit_logs([core.me], SweepRequest())
            reports += [report async for report in self._sweeps.sweep_slots(slots, SweepRequest())]
            problems = [f"{report.task or report.tenant}: {report.problem}" for report in reports if report.problem]
            self.host.driver.compactor.rotate_log()
        except (CorruptData, OSError) as error:
            problems = [str(error)]
        if problems:
            log.warning("retention could not delete everything", problems=problems[:5])
        self._failed_rules = rules if problems else None

    def list_warnings(self) -> Iterable[str]:
        if self._failed_rules == self.host.settings.get_all_values(RULES):
            yield "some data is kept longer than its rule allows; `collect cluster retention` says why"

    async def collect_metrics(self) -> Iterable[Metric]:
        about = "What retention and erasures have deleted."
        deleted = self._sweeps.deleted.items()
        return [Metric("collect_deleted_total", "counter", about, count, {"kind": kind}) for kind, count in deleted]
