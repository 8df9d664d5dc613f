"""Erases the lines that quote a person's values from the logs of runs, on every node."""

import asyncio
import re

from collect_node.plugin import Erasure
from collect_node.schema.tasks import DeletionReport
from gossip.identity import NodeId
from node.base.calls import Call, FindTaskOwner, handles
from node.base.problems import Refused
from node.runtime.calls import NoAnswer
from node.runtime.task_log_file import LogLine
from node.service import ServiceHost
from node.services.retention.erasure import call_node_while_alive
from node.services.retention.sweep import SweepRequest
from sharding.ids import parse_task_id


class EraseLogLines(Call[list[DeletionReport]], name="erase-log-lines"):
    """Any node -> all nodes: carry out the erasure in their logs. Answer: a report for each task with such lines."""

    order: SweepRequest


class LogErasures:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host

    async def erase_lines(self, order: SweepRequest, reports: list[DeletionReport]) -> None:
        """Erase on all nodes, and add the counts and the problems to the reports of the erasure."""
        by_task = {report.task: report for report in reports if report.task}
        nodes = sorted(self._host.core.ownership.get_live_nodes())
        for answer in await asyncio.gather(*(self._ask_node(node, order) for node in nodes)):
            for report in answer:
                known = by_task.setdefault(report.task, report) if report.task else report
                if known is report:
                    reports.append(report)
                else:
                    known.log_lines += report.log_lines

        for name in self._host.list_down_nodes():
            problem = (
                f"node {name} is down, so its logs were not searched; repeat the command when it is back, or destroy "
                f"its data and run `collect token revoke-node {name}`"
            )
            reports.append(DeletionReport(plan=order.plan, problem=problem))

    async def _ask_node(self, node: NodeId, order: SweepRequest) -> list[DeletionReport]:
        name = self._host.core.ownership.members[node].meta.name
        try:
            return await call_node_while_alive(self._host, node, EraseLogLines(order))
        except (NoAnswer, Refused) as error:
            return [DeletionReport(plan=order.plan, problem=f"the logs of node {name} were not searched: {error}")]

    @handles
    async def _erase_own_lines(self, call: EraseLogLines) -> list[DeletionReport]:
        order = call.order
        logs = self._host.task_logs
        erasure = Erasure(task="", field=order.field, values=order.values)
        # `occurs_in` ignores a short number in a text. After the name of the field, it is no coincidence.
        assignment = re.compile(rf"\b{re.escape(order.field)}\W+(?:{'|'.join(map(re.escape, order.values))})(?!\w)")

        def has_value(line: LogLine) -> bool:
            return erasure.occurs_in(line.text) or assignment.search(line.text) is not None

        reports = []
        for task in sorted({run.task for run in await logs.list_runs()}):
            if not await logs.delete_lines(task, has_value, plan=True):
                continue
            if report := await self._open_report(task, order):
                report.log_lines = await logs.delete_lines(task, has_value, plan=order.plan)
                reports.append(report)
        return reports

    async def _open_report(self, task: str, order: SweepRequest) -> DeletionReport | None:
        """Return an empty report for the task, if the erasure selects it. Raises Refused."""
        try:
            owner = await self._host.rpc.call_local(FindTaskOwner(task))
        except Refused as refused:
            if refused.problem.status == 404:  # the mesh has forgotten the task, so its log is about to expire
                return None
            raise

        task_id = parse_task_id(owner.task)
        assert task_id is not None
        if owner.created_ms < order.tenant_epoch or not order.selects_task(task_id, owner.tenant, owner.name):
            return None
        return DeletionReport(task=owner.task, name=owner.name, tenant=owner.tenant, plan=order.plan)
