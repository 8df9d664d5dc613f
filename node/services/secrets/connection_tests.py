"""Tests a connection from the nodes that could run its tasks, and combines their answers."""

import asyncio
import contextlib
import uuid
from collections import Counter
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from collect_node._plugin.faults import NO_FAULT, name_hosts
from collect_node.grouping import group_pairs
from collect_node.plurals import abbreviate_names
from collect_node.schema.cluster import Diagnosis
from collect_node.schema.connections import ConnectionAttempt, ConnectionInfo, ConnectionTest
from collect_node.schema.tasks import Problem
from gossip.identity import NodeId
from node.base.calls import Call, DiagnoseConnections, handles
from node.base.problems import Refused, build_problem, build_refusal
from node.execution.jobs.probe import PROBE_TIMEOUT, build_probe_job, build_tls_probe_job
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.spec.connection_tls import choose_common_tls, may_require_tls
from node.spec.connections import make_connection_key
from node.spec.tenant_grants import DEFAULT

MAX_CONCURRENT_TESTS = 4
"""Tests of one tenant's connections on one node."""
TLS_SEARCH_TIMEOUT = 12.0
"""Seconds that a request waits for the nodes to try TLS, including the start of their workers."""

_Outcome = tuple[str, ConnectionTest | Problem]
"""The name of a node, and its answer."""


class ProbeConnection(Call[ConnectionTest], name="connection-probe"):
    """Any node -> a node that has the connection: connect in a worker. `isolated`: see `TaskSpec`.

    `finds_tls`: only find the strongest `tls` that works.
    """

    connection: ConnectionInfo
    isolated: bool
    streams: bool
    schema: str = ""
    finds_tls: bool = False


class ConnectionTester:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._running = Counter[str]()

    async def test_connection(self, call: ProbeConnection) -> ConnectionTest:
        """Return the answer of the first node that connects, with all attempts. Raises Refused if none connects."""
        nodes = self._list_eligible_nodes(call.connection)
        is_local_file = ":///" in call.connection.url  # the URL names no server
        if call.streams:  # listing is costly, and every node would list the same
            outcomes = await self._ask_nodes(nodes[:1], call)
            answer = outcomes[0][1]
            if isinstance(answer, Problem) and (is_local_file or _may_work_elsewhere(answer)):
                outcomes += await self._ask_nodes(nodes[1:], call)
        else:
            outcomes = await self._ask_nodes(nodes, call)

        results = [answer for _, answer in outcomes if isinstance(answer, ConnectionTest)]
        problems = [(name, answer) for name, answer in outcomes if isinstance(answer, Problem)]
        if not results:
            raise Refused(_merge_problems(problems))

        attempts = [ConnectionAttempt(result.node) for result in results]
        if not is_local_file:  # other hosts are not expected to have the file
            attempts += [ConnectionAttempt(name, problem.detail) for name, problem in problems]
        return replace(results[0], attempts=sorted(attempts, key=lambda attempt: attempt.node))

    def _is_isolated(self, info: ConnectionInfo) -> bool:
        """Check whether only the networks of its tenant are open to the tasks of a connection."""
        return not info.granted or (info.tenant != DEFAULT and info.tenant in self._host.quotas.tenants)

    async def find_tls(self, info: ConnectionInfo) -> str | None:
        """Return the strongest `tls` that works on all nodes that can sign in; "" for no TLS, None if none can."""
        call = ProbeConnection(info, self._is_isolated(info), streams=False, finds_tls=True)
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(TLS_SEARCH_TIMEOUT):
                outcomes = await self._ask_nodes(self._list_eligible_nodes(info), call)
            if strongest := [answer.tls for _, answer in outcomes if isinstance(answer, ConnectionTest)]:
                return choose_common_tls(strongest)
        return None

    @handles
    async def _diagnose_connections(self, _: DiagnoseConnections) -> list[Diagnosis]:
        candidates = [info for info in self._host.health.list_connections().values() if may_require_tls(info)]
        room = asyncio.Semaphore(MAX_CONCURRENT_TESTS - 1)  # a user can still test a connection
        strongest = dict[ConnectionInfo, str | None]()

        async def examine(info: ConnectionInfo) -> None:
            async with room:
                strongest[info] = await self.find_tls(info)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TLS_SEARCH_TIMEOUT):
                await asyncio.gather(*map(examine, candidates))

        diagnoses = [_describe_optional_tls(info, tls) for info in candidates if (tls := strongest.get(info))]
        if untried := sorted(info.name for info in candidates if strongest.get(info) is None):
            diagnoses.append(
                Diagnosis(
                    check="connections",
                    state="warning",
                    what=f"these do not require TLS, and no login has shown if they could: {abbreviate_names(untried)}",
                    remedy="run `collect connections test NAME`, and add the connection again once it works",
                )
            )
        return diagnoses

    def _list_eligible_nodes(self, info: ConnectionInfo) -> list[NodeId]:
        """List the live nodes that have the connection and take work, this one first. If none takes work, list all."""
        nodes = self._host.node_info
        key = make_connection_key(info.tenant, info.name)
        live = self._host.core.ownership.get_live_nodes()
        holders = [node for node in live if node in nodes and key in nodes[node].secrets]
        if not holders:
            raise build_refusal(409, "no-node", f"no live node has the connection {info.name!r}; add it again")

        collectors = [node for node in holders if nodes[node].collects]
        working = [node for node in collectors if not nodes[node].paused]
        return sorted(working or collectors or holders, key=lambda node: (node != self._host.core.me, node))

    async def _ask_nodes(self, nodes: Sequence[NodeId], call: ProbeConnection) -> list[_Outcome]:
        return await asyncio.gather(*(self._ask_node(node, call) for node in nodes))

    async def _ask_node(self, node: NodeId, call: ProbeConnection) -> _Outcome:
        name = self._host.core.ownership.members[node].meta.name
        try:
            return name, await self._host.rpc.call_node(node, call, timeout=3 * PROBE_TIMEOUT)
        except NoAnswer as silence:
            return name, build_problem(503, "unanswered", f"{silence}; try again")
        except Refused as refused:
            if refused.problem.status == 429:  # that says nothing about the connection, and the client asks again
                raise
            return name, refused.problem

    @handles
    async def _probe_here(self, call: ProbeConnection) -> ConnectionTest:
        tenant = call.connection.tenant
        if self._running[tenant] >= MAX_CONCURRENT_TESTS:
            raise build_refusal(429, "busy", "other connections of the tenant are being tested", retry_after=2)
        run = uuid.uuid4().hex
        if call.finds_tls:
            job = build_tls_probe_job(call.connection, run, isolated=call.isolated)
        else:
            job = build_probe_job(
                call.connection, run, isolated=call.isolated, streams=call.streams, schema=call.schema
            )
        self._running[tenant] += 1
        try:
            report = await self._host.run_in_worker(job, 2 * PROBE_TIMEOUT)
        finally:
            self._running -= Counter([tenant])
        if report.state != "done":
            problem = build_problem(422, "connection-failed", report.error or "the test was interrupted; try again")
            raise Refused(replace(problem, fault=report.fault))
        return replace(msgspec.convert(report.result, ConnectionTest), node=self._host.config.node.name)


def _describe_optional_tls(info: ConnectionInfo, tls: str) -> Diagnosis:
    owner = "" if info.tenant == DEFAULT else f" of the tenant {info.tenant}"
    return Diagnosis(
        check="connections",
        state="warning",
        what=f"{info.name}{owner} works with tls={tls}, but would also connect without TLS",
        remedy="add it again with `collect connections add`, which stores that setting",
    )


def _may_work_elsewhere(problem: Problem) -> bool:
    fault = problem.fault
    return fault is None or fault.may_be_local or fault.code == "timeout"


def _merge_problems(problems: Sequence[tuple[str, Problem]]) -> Problem:
    """Give each cause once, with its nodes. The status and the fault are those of a node that has tried, if any has."""
    name, leading = min(problems, key=lambda pair: pair[1].status != 422)
    nodes_by_cause = group_pairs((problem.detail, node) for node, problem in problems)

    # The leading cause comes last, because its fault locates the remedy from the end of the text.
    causes = sorted(nodes_by_cause, key=lambda cause: cause == leading.detail)
    detail = "\n".join(name_hosts(cause, nodes_by_cause[cause]) for cause in causes)
    return replace(leading, detail=detail, fault=replace(leading.fault or NO_FAULT, host=name))
