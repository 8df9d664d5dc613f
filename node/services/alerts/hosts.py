"""Finds the hosts on which tasks fail although they succeed on others.

Each such host has one alert, whatever the tasks and the errors. It belongs to the mesh and not to a tenant, since only
an admin of the mesh can repair a host. A tenant sees the `avoided_hosts` of its own tasks.

A task notices a repair only when it tries the host again, which may take days. So a host that could not connect repeats
a connection test until that succeeds. The alert waits for a failed test, so that a short outage of a server is not
blamed on a host. Where no test is possible, the failure of the task is enough.
"""

import asyncio
import contextlib
import math
import re
import uuid
from collections.abc import Callable, Iterator
from typing import NamedTuple

from collect_node._plugin.errors import NOT_ADMITTED
from collect_node._plugin.faults import Fault
from collect_node.schema.alerts import AlertExample
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.clock import read_wall_ms
from node.base.problems import Refused
from node.core.change_view import is_cancelled
from node.core.protocol.jobs import Job
from node.core.protocol.wire import WireJob, pack_job, unpack_job
from node.core.scheduling.server_keys import ServerKey, derive_server_keys
from node.core.scheduling.task import HOST_FAILURE_SHOWN_MS, LiveTask
from node.execution.jobs.probe import PROBE_TIMEOUT, build_probe_job, build_table_probe_job
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.alerts.settings import WAIT
from node.services.alerts.symptoms import MAX_TEXT_LENGTH, Symptom
from node.spec.connections import make_connection_key
from plugins.catalog.traits import get_traits
from sharding.ids import TaskId
from state.facts import HostFailure

MIN_TEST_INTERVAL = 2.0
"""Seconds between two rounds of connection tests, if `alerts.wait` is shorter."""
MAX_CONCURRENT_TESTS = 4
_NO_CONNECTION_CODES = frozenset({"connection", "network", NOT_ADMITTED, "timeout", "unreachable"})
_WEB_SERVER = re.compile(r"(https?://)(?:[^/?#]*@)?([^/?#{}@]+)(?:[/?#]|$)")


class RetestConnection(Call[bool], name="connection-retest"):
    """A steward -> a node that could not connect: run this connection test. The answer is whether it has succeeded."""

    job: WireJob


class _Route(NamedTuple):
    """The way from a node to a server, which many tasks may share. `server`: the name of a connection, or a URL."""

    node: NodeId
    tenant: str
    server: str


class HostWatcher:
    """Watches those of this steward's tasks that avoid a host, even after they have ended."""

    def __init__(self, host: ServiceHost, find_task: Callable[[TaskId], LiveTask | None]) -> None:
        self._host = host
        self._find_task = find_task
        self._watched: set[TaskId] = set()
        self._due_tests: dict[_Route, Job] = {}
        self._connected_ms: dict[_Route, int] = {}
        """When the last successful test began."""
        self._failing_routes: set[_Route] = set()
        """Their last test has failed."""
        self._outage_ends: dict[ServerKey, float] = {}
        """When the last outage of a server has ended, in Unix milliseconds. Infinite while it lasts."""
        self._test_places = asyncio.Semaphore(MAX_CONCURRENT_TESTS)

    def watch_task(self, task: LiveTask) -> None:
        if task.list_shown_host_failures(read_wall_ms()):
            self._watched.add(task.id)

    def scan_tasks(self) -> Iterator[list[Symptom]]:
        """Yield the symptoms of each watched task, and note the connection tests that could end them."""
        core = self._host.core
        for recent in core.steward.balancer.avoidance.recent.values():
            self.watch_task(recent)

        self._track_outages()
        self._due_tests = {}
        for task_id in list(self._watched):
            task = self._find_task(task_id) if core.find_steward(task_id.slot) == core.me else None
            failures = task.list_shown_host_failures(read_wall_ms()) if task else []
            if task is None or not failures:
                self._watched.discard(task_id)
            elif not (task.desired.deleted or task.desired.paused or is_cancelled(task)):
                yield self._check_task(task, failures)
        self._failing_routes.intersection_update(self._due_tests)
        if not self._watched:
            self._connected_ms.clear()

    def _track_outages(self) -> None:
        now = read_wall_ms()
        expiry = now - HOST_FAILURE_SHOWN_MS
        self._outage_ends = {key: min(end, now) for key, end in self._outage_ends.items() if end > expiry}
        for outage in self._host.core.steward.outages.list_confirmed():
            self._outage_ends[outage.key] = math.inf

    def _was_outage(self, task: LiveTask, failure: HostFailure) -> bool:
        """Check whether the server was down for all. A task that has waited for it often ends on another host."""
        if task.recurring or not self._outage_ends:
            return False
        task_keys = derive_server_keys(task.tenant, task.effective.spec)
        keys = (key for key in task_keys if key.task_side == failure.fault.side)
        return any(failure.at_ms <= self._outage_ends.get(key, 0) for key in keys)

    def _check_task(self, task: LiveTask, failures: list[HostFailure]) -> list[Symptom]:
        # A host that has left, is drained or is outside the task's placement no longer matters.
        eligibility = self._host.core.steward.eligibility
        usable = set(eligibility.list_eligible_nodes(task.needs)).union(*eligibility.list_sink_nodes(task.needs))

        symptoms = {}
        for failure in failures:
            is_suspect = failure.succeeded_on and failure.node in usable and not self._was_outage(task, failure)
            if is_suspect and self._confirm_failure(task, failure):
                symptoms[failure.node] = _build_symptom(task, failure)
        return list(symptoms.values())

    def _confirm_failure(self, task: LiveTask, failure: HostFailure) -> bool:
        """Check whether the host still fails, as far as a test can tell. Requests tests until it has connected."""
        spec = task.effective.spec
        tables = _list_unreached_tables(spec, failure.fault)
        is_confirmed = not tables
        for table in tables:
            server = table.get("connection") or _find_web_server(table) or table.get("url")
            route = _Route(NodeId(failure.node), task.tenant, str(server))
            if self._connected_ms.get(route, 0) > failure.at_ms:
                continue

            job = self._build_test(spec, failure.fault, table)
            if job is not None:
                self._due_tests[route] = job
            if job is None or route in self._failing_routes:
                is_confirmed = True
        return is_confirmed

    def _build_test(self, spec: TaskSpec, fault: Fault, table: PluginTable) -> Job | None:
        """Build a job that only connects. None if the plugin has no such test."""
        run = uuid.uuid4().hex
        if name := table.get("connection"):
            info = self._host.health.find_connection(make_connection_key(spec.tenant, name))
            return build_probe_job(info, run, isolated=spec.isolated, streams=False) if info else None
        if get_traits(table).is_sql:
            return build_table_probe_job(table, fault.side, run=run, tenant=spec.tenant, isolated=spec.isolated)

        server = _find_web_server(table)  # requesting the task's own URL may have an effect
        if server and fault.code != NOT_ADMITTED:  # a server also answers a host that it does not admit
            source = {"plugin": "http", "url": server}
            return build_table_probe_job(source, "source", run=run, tenant=spec.tenant, isolated=spec.isolated)
        return None

    async def test_routes(self) -> float:
        """Run the tests that the last scan has requested. Returns the seconds to wait before the next round."""
        if not self._due_tests:
            return 0.0
        await asyncio.gather(*(self._test_route(route, job) for route, job in self._due_tests.items()))
        return max(MIN_TEST_INTERVAL, self._host.settings.get(WAIT))

    async def _test_route(self, route: _Route, job: Job) -> None:
        async with self._test_places:
            began_ms = read_wall_ms()
            with contextlib.suppress(NoAnswer, Refused):
                if await self._host.rpc.call_node(
                    route.node, RetestConnection(pack_job(job)), timeout=3 * PROBE_TIMEOUT
                ):
                    self._connected_ms[route] = began_ms
                    self._failing_routes.discard(route)
                    return
            self._failing_routes.add(route)

    @handles
    async def _retest_here(self, call: RetestConnection) -> bool:
        report = await self._host.run_in_worker(unpack_job(call.job), 2 * PROBE_TIMEOUT)
        return report.state == "done"


def _list_unreached_tables(spec: TaskSpec, fault: Fault) -> list[PluginTable]:
    """List the source or the sinks to which a job could not connect. It is empty if the server is not known."""
    if fault.code not in _NO_CONNECTION_CODES:
        return []
    tables = {"source": [spec.source], "sink": spec.sink}.get(fault.side, [])
    if spec.targets is not None:  # any option may depend on the target
        tables = list(filter(_find_web_server, tables))
    return [table for table in tables if table["plugin"] == fault.plugin]


def _find_web_server(table: PluginTable) -> str | None:
    """Return the root URL of the plugin's HTTP server, without a login. None if it has none, or has a placeholder."""
    match = _WEB_SERVER.match(str(table.get("url") or table.get("path")))
    return f"{match[1]}{match[2]}/" if match else None


def _build_symptom(task: LiveTask, failure: HostFailure) -> Symptom:
    name = task.submission.name or str(task.id)
    example = AlertExample(name, failure.error[:MAX_TEXT_LENGTH], str(task.id), fault=failure.fault)
    return Symptom(None, "host", f"host {failure.fault.host} fails where others succeed", example)
