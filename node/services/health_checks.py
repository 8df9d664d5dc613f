"""Carries out the health checks of this node's steward: finds a request that has worked, and has a node repeat it.

`node.core.scheduling.health_checks` explains their purpose, and decides when one is due.
"""

import asyncio
import uuid
import weakref

import msgspec
from msgspec.structs import replace

from node.base.calls import Call, FindReferenceTasks, ReferenceTask, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import HEALTH_CHECK
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.core.scheduling.health_checks import (
    CHECK_TIMEOUT,
    HealthCheck,
    judge_failed_check,
    sends_requests,
)
from node.core.scheduling.server_keys import has_server_answered
from node.core.scheduling.task import derive_requirements
from node.execution.jobs.health_check import build_check_source
from node.execution.jobs.trial_job import build_trial_job
from node.runtime.calls import NoAnswer
from node.service import Service, ServiceHost
from node.spec.effective import decode_spec

MAX_TRIED_NODES = 3
"""Nodes that send the request in turn, if it fails for a reason that may lie with their host."""


class CheckResult(msgspec.Struct):
    """The verdict of one node. `may_be_local`: the request has failed, but could work from another host."""

    verdict: CheckVerdict
    may_be_local: bool = False


class RepeatRequest(Call[CheckResult], name="outages.repeat-request"):
    """A steward -> a node that could run the task with this spec: send its first request."""

    spec: bytes


class HealthCheckService(Service):
    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._outages = host.core.steward.outages
        self._due = asyncio.Queue[HealthCheck]()
        self._references = weakref.WeakKeyDictionary[HealthCheck, list[ReferenceTask]]()
        """The tasks that each check may still repeat. It uses the first one for as long as that works."""
        self._search_lock = asyncio.Lock()
        self._outages.checks.send = self._due.put_nowait

    def forget_tenant(self, tenant: str, /) -> None:
        self._outages.checks.forget_tenant(tenant)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as running:
            while True:
                running.create_task(self._run_check(await self._due.get()))

    async def _run_check(self, check: HealthCheck) -> None:
        try:
            verdict = await self._reach_verdict(check)
        except (NoAnswer, Refused):  # the search has failed, for example because this node is still catching up
            verdict = CheckVerdict.UNKNOWN
        self._outages.record_verdict(check, verdict)

    async def _reach_verdict(self, check: HealthCheck) -> CheckVerdict:
        references = self._references.get(check) or await self._find_references(check)
        self._references[check] = references
        while references:
            verdict = await self._repeat_request(references[0])
            if verdict is not CheckVerdict.UP:
                del references[0]  # its own id may have gone bad, so the next check tries another
            if verdict is not CheckVerdict.UNKNOWN:
                return verdict
        return CheckVerdict.UNKNOWN

    async def _find_references(self, check: HealthCheck) -> list[ReferenceTask]:
        # A batch of URLs may have thousands of dead hosts, and a search for each of them would find nothing.
        may_have_worked = has_server_answered(check.report) or self._outages.history.get_worked_ms(check.key)
        if not (may_have_worked and sends_requests(check.spec.source)):
            return []

        workload = check.workload
        call = FindReferenceTasks(check.tenant, check.key.server, workload.login, workload.batch, workload.endpoint)
        async with self._search_lock:
            references = await self.host.rpc.call_local(call)

        # The nodes that have seen these successes may be dead. An older one may precede an outage that was given up.
        for task in references:
            if read_wall_ms() - task.created_ms < 1000 * self._outages.max_wait:
                self._outages.history.learn_success(check.key, task.created_ms)

        # The default policy of the mesh can forbid a second request just as the task can.
        may_repeat_by_default = self.host.core.scheduler.default_retry.attempts != 1
        return [task for task in references if may_repeat_by_default or decode_spec(task.spec).retry.attempts]

    async def _repeat_request(self, reference: ReferenceTask) -> CheckVerdict:
        """Have the request sent by a node that could run its task, preferably this one."""
        core = self.host.core
        needs = derive_requirements(decode_spec(reference.spec), reference.roots, reference.home_node)
        nodes = sorted(core.steward.eligibility.list_eligible_nodes(needs), key=lambda node: node != core.me)

        verdict = CheckVerdict.UNKNOWN
        for node in nodes[:MAX_TRIED_NODES]:
            try:
                result = await self.host.rpc.call_node(node, RepeatRequest(reference.spec), timeout=2 * CHECK_TIMEOUT)
            except (NoAnswer, Refused):  # it is stopping, or has a version without health checks
                continue
            verdict = result.verdict
            if not result.may_be_local:
                break
        return verdict

    @handles
    async def _send_request(self, call: RepeatRequest) -> CheckResult:
        spec = decode_spec(call.spec)
        data = msgspec.json.encode(replace(spec, source=build_check_source(spec.source)))
        job = build_trial_job(data, uuid.uuid4().hex)
        job = replace(job, key=replace(job.key, shard=HEALTH_CHECK))

        report = await self.host.run_in_worker(job, CHECK_TIMEOUT)
        if report.state == "stopped":
            raise build_refusal(503, "interrupted", "the health check was interrupted")
        if report.state == "failed":
            return CheckResult(judge_failed_check(report), may_be_local=not has_server_answered(report))
        return CheckResult(CheckVerdict.UP)
