"""Defines `Service`, one capability of a node, and `ServiceHost`, the parts of the node that a service can use.

To add a capability, write a subclass of `Service` in a module or folder of `node/services`, and add it to `SERVICES` in
`node/services/catalog.py`. Services do not import each other. They interact through the host's events, calls between
nodes, and the attributes of `Service`.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, TypeVar, cast

from collect_node.schema.cluster import Concern
from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.calls import Call, CallHandler, ChangeAuthor, CreatedToken, ReadClock, RecordNewToken, find_handlers
from node.base.clock import read_wall_ms
from node.base.logs import get_logger
from node.base.problems import Refused
from node.config.config import Config
from node.config.setting import Setting
from node.core.machine import Core
from node.core.protocol.jobs import Job, JobReport
from node.core.protocol.messages import NodeInfo
from node.core.scheduling.results import RunCounters
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.watchdog import MemoryLimits
from node.runtime.calls import NoAnswer, Rpc, run_concurrently
from node.runtime.driver import CoreDriver
from node.runtime.events import EventStream
from node.runtime.health import NodeHealth
from node.runtime.locks import Locks
from node.runtime.mesh_plugins import MeshRegistry
from node.runtime.quotas import Quotas
from node.runtime.settings import MeshSettings
from node.runtime.sharing import run_enrollment
from node.runtime.task_index import TaskCounts
from node.runtime.task_logs import TaskLogs
from node.security.access_tokens import AccessTokens
from node.security.keyring import KeyRing
from node.security.roster import Roster
from node.security.shared_records import R, SharedRecords
from plugins.catalog.registry import Registry
from plugins.shared.network.net import NetworkRules

if TYPE_CHECKING:  # `collect copy` loads neither the HTTP server nor the membership protocol
    from node.api.app import Guard, ResponseHook
    from node.api.context import Caller
    from node.api.route import Route
    from node.mesh.membership.membership import Membership

log = get_logger(__name__)

T = TypeVar("T")
C = TypeVar("C", bound=SharedRecords[Any])

CANCEL_TIMEOUT = 15.0  # seconds that a cancelled coroutine has to clean up
REGION_TIMEOUT = 2.0  # seconds that a region has to answer after a change

SubmitCheck = Callable[[str, Sequence[bytes]], Awaitable[None]]
"""(tenant, canonical specs): raises Refused for tasks that may not be submitted now.

It gets only one task of each template, so it may not depend on the priority or the plain options of the source.
"""


class Metric(NamedTuple):
    """One number for Prometheus. `kind`: gauge, or counter for a number that only grows. `about`: one sentence.

    The name begins with `collect_` and ends with the unit, seconds or bytes. A counter's name then ends with `_total`.
    A label must have few values: a tenant or a state, never a task.
    """

    name: str
    kind: Literal["gauge", "counter"]
    about: str
    value: float
    labels: Mapping[str, str] = MappingProxyType({})


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServiceHost:
    """The parts of the node that a service may use.

    `data`: the data directory. `services`: all services of this node. `notices`: what an operator should know about
    this node's place in the network.
    """

    config: Config
    settings: MeshSettings
    version: str
    mesh_id: str
    data: Path
    core: Core
    driver: CoreDriver
    counts: TaskCounts
    membership: "Membership"
    roster: Roster
    ring: KeyRing
    health: NodeHealth
    events: EventStream
    locks: Locks
    registry: Registry
    roots: FolderRoots
    secrets: Secrets
    access: AccessTokens
    shared_records: Mapping[type[SharedRecords[Any]], SharedRecords[Any]]
    rules: NetworkRules
    count_refused: Callable[[], int]
    """How many connections and messages from outsiders were refused."""
    notices: Callable[[], Iterable[str]]
    plugin_counts: Callable[[], Mapping[str, Mapping[str, int]]]
    """Plugin -> what it counts -> the sum since this node started."""
    measure_cpu_seconds: Callable[[], float]
    memory: MemoryLimits
    run_in_worker: Callable[[Job, float], Awaitable[JobReport]]
    """Runs a job that belongs to no run, with a time limit in seconds, and returns its last report."""
    list_blocks: Callable[[str], list[str]]
    """Takes the id of a task, and says where outside plugins have blocked its jobs on this node."""
    quotas: Quotas = dataclasses.field(default_factory=Quotas)
    task_logs: TaskLogs = dataclasses.field(default_factory=TaskLogs)
    hints: list[Concern] = dataclasses.field(default_factory=list)
    """The current `Cluster.hints` of this node."""
    services: "list[Service]" = dataclasses.field(default_factory=list)
    mesh_registry: Registry = dataclasses.field(init=False)
    """The plugins of `registry`, and stand-ins for those that only other nodes have."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "mesh_registry", MeshRegistry(self.registry, lambda: self.node_info))

    @property
    def rpc(self) -> Rpc:
        return self.driver.rpc

    @property
    def run_counters(self) -> RunCounters:
        """The runs, records and bytes that this node has counted as a steward since it started."""
        return self.core.steward.results.counters

    @property
    def node_info(self) -> Mapping[NodeId, NodeInfo]:
        """What each node last reported about itself: its plugins, secrets and roots."""
        return self.core.scheduler.node_info

    async def ask_live_nodes(self, call: Call[T]) -> dict[NodeId, T | None]:
        """Send a call to all live nodes. The answer is None for a node that refuses, or takes more than a second."""
        return await self.rpc.call_all(self.core.ownership.get_live_nodes(), call)

    async def collect_outcomes(
        self, call: Call[T], *, within: float, nodes: Iterable[NodeId] | None = None
    ) -> list[tuple[str, T | Exception]]:
        """Send a call to `nodes` or all live ones, and list each name with its answer or error. Names may repeat."""

        async def ask_node(node: NodeId) -> tuple[str, T | Exception]:
            name = self.core.ownership.members[node].meta.name
            try:
                return name, await self.rpc.call_node(node, call, timeout=within)
            except (NoAnswer, Refused) as error:
                return name, error

        if nodes is None:
            nodes = self.core.ownership.get_live_nodes()
        return await asyncio.gather(*map(ask_node, sorted(nodes)))

    def list_dead_nodes(self) -> list[str]:
        """List the names of the members that are dead, or in a region that has been unreachable since a restart."""
        members = self.core.ownership.members.values()
        names = [member.meta.name for member in members if member.state is MemberState.DEAD]
        return names + [name for name in self.list_cut_off_nodes() if name not in names]

    def list_cut_off_nodes(self) -> list[str]:
        """List the names of the members in unreachable regions."""
        ownership = self.core.ownership
        dead = [member.meta for member in ownership.members.values() if member.state is MemberState.DEAD]
        voters = [
            voter for voter in self.core.list_remembered_voters() if voter.region in ownership.regions.unreachable
        ]
        entries = filter(None, (self.roster.get_entry(voter.id) for voter in voters))
        names = [meta.name for meta in dead if meta.region in ownership.regions.unreachable]
        return names + [entry.name for entry in entries]

    async def list_silent_regions(self) -> list[str]:
        """List the other regions of which no node answers now. Gossip needs seconds to notice a partition."""
        regions = self.core.ownership.regions
        others = sorted(regions.known.union(self.core.map_stopped_regions()) - {regions.own})
        answers = await asyncio.gather(*map(self._does_region_answer, others))
        return [region for region, has_answered in zip(others, answers, strict=True) if not has_answered]

    async def _does_region_answer(self, region: str) -> bool:
        ownership = self.core.ownership
        nodes = [node for node in ownership.get_live_nodes() if ownership.members[node].meta.region == region]
        calls = (self.rpc.call_node(node, ReadClock(), timeout=REGION_TIMEOUT) for node in nodes)
        async with run_concurrently(*calls) as answers:
            for answer in asyncio.as_completed(answers):
                with contextlib.suppress(NoAnswer, Refused):
                    await answer
                    return True
        return False

    async def list_change_warnings(self) -> list[str]:
        """Name the regions that lack a change of shared records or settings. Call it right after the change."""
        return [
            f"region {region} cannot be reached, so it lacks this change; it gets the change when it is back"
            for region in await self.list_silent_regions()
        ]

    def list_down_nodes(self, *, only_expected: bool = False) -> list[str]:
        """List the names of the members that are dead or stopped, unless an operator has forgotten or revoked them.

        `only_expected`: leave out those that have left in good order, once gossip has dropped them after a day.
        """
        electorates = self.core.leases.electorates
        ignored = self.core.ownership.get_live_nodes() | electorates.forgotten
        if only_expected:
            ignored |= electorates.resignations.resigned.difference(self.core.ownership.members)
        return sorted(entry.name for entry in self.roster.list_entries() if not (entry.revoked or entry.id in ignored))

    async def share_records(self, store: SharedRecords[R], *records: R) -> None:
        """Change records on all live members and save them here. Raises Refused if the node stops or cannot write."""
        await run_enrollment(self.membership, lambda enrollment: enrollment.share_records(store, *records))

    def identify_author(self, caller: "Caller") -> ChangeAuthor:
        """Describe a caller who makes a change on this node now."""
        return ChangeAuthor(caller.name, self.core.me, read_wall_ms())

    async def record_new_token(self, caller: "Caller", token: CreatedToken) -> None:
        """Note who has created a token. The other side of a partition may have revoked the caller's own token."""
        if caller.token_id:
            await self.rpc.call_local(RecordNewToken(caller.token_id, self.identify_author(caller), token))

    def get_shared_records(self, kind: type[C]) -> C:
        """Return the records of a kind that a service names in `shared_records`."""
        return cast("C", self.shared_records[kind])


class Service:
    """A capability. Every part is optional.

    Its methods with `@get`, `@post` and so on are HTTP operations; `tag` is their group in /openapi.json. Its methods
    with `@handles` answer calls. `parts`: further objects with methods of either kind.
    `settings`: its keys in the settings of the mesh. It reads their values from `host.settings`.
    `shared_records`: its kinds of records that all members hold. It gets them from `host.get_shared_records`.
    `guards`: may refuse any HTTP request. `response_hooks`: see each answer. `checks`: may refuse a submit.
    """

    tag: ClassVar[str]
    parts: Sequence[object] = ()
    settings: ClassVar[Sequence[Setting[Any]]] = ()
    shared_records: ClassVar[Sequence[type[SharedRecords[Any]]]] = ()
    guards: Sequence["Guard"] = ()
    response_hooks: Sequence["ResponseHook"] = ()
    checks: Sequence[SubmitCheck] = ()

    def __init__(self, host: ServiceHost) -> None:
        self.host = host

    @property
    def calls(self) -> dict[str, CallHandler]:
        """The handlers of the service and of its `parts`, by the name of their call."""
        return find_handlers(self, *self.parts)

    def list_routes(self) -> list["Route"]:
        """List the HTTP operations of the service and of its `parts`."""
        from node.api.route import find_routes

        return [route for owner in (self, *self.parts) for route in find_routes(owner)]

    async def collect_metrics(self) -> Iterable[Metric]:
        """Return this service's metrics for `GET /metrics`."""
        return ()

    def list_warnings(self) -> Iterable[str]:
        """Return warnings for `collect cluster`, one sentence each."""
        return ()

    def list_concerns(self, _tenant: str | None, /) -> Iterable[Concern]:
        """List what is wrong with the tasks of this tenant, or of all tenants, anywhere in the mesh."""
        return ()

    def list_owned(self, _tenant: str, /) -> Mapping[str, Sequence[str]]:
        """Name what `purge_tenants` removes if this tenant is deleted, by kind: `{"secrets": ["sales.KEY"]}`."""
        return {}

    def forget_tenant(self, _tenant: str, /) -> None:
        """Drop what only this node holds of a deleted tenant. It is called before the node knows the next tenant."""

    async def purge_tenants(self, _epochs: Mapping[str, int], /) -> None:
        """Remove the shared records of deleted tenants: those from before the epoch of their tenant. Raises Refused.

        Every node calls it regularly, also with stale records. So it must never override a newer record.
        """

    async def run(self) -> None:
        """Do the service's background work. It is cancelled when the node stops; a failure is logged."""


def make_services(kinds: Iterable[type[Service]], host: ServiceHost) -> None:
    """Add these services to the host, and answer their calls. Raises ValueError if two share the name of a call."""
    calls = find_handlers(host.locks, host.driver.slot_sender)
    for service in host.services:
        calls |= service.calls
    for kind in kinds:
        host.settings.declare_settings(kind.settings)
        service = kind(host)
        if duplicates := calls.keys() & service.calls.keys():
            raise ValueError(f"two services answer the call {min(duplicates)}")
        calls |= service.calls
        host.services.append(service)
    host.rpc.register_operations(calls)


class BackgroundTasks:
    """Coroutines that run until `stop`. A coroutine may end earlier; if it raises, the error is logged."""

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[Any]] = []

    def spawn_task(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine, name=repr(coroutine))
        task.add_done_callback(_log_task_failure)
        self._tasks.append(task)

    async def stop(self) -> None:
        """Cancel until all have ended: `asyncio.wait_for` in a driver may swallow a cancellation in Python 3.11."""
        running = set(self._tasks)
        while running:
            for task in running:
                task.cancel()
            _, running = await asyncio.wait(running, timeout=CANCEL_TIMEOUT)


def _log_task_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.critical(
            "a part of this node has failed; restart it",
            part=task.get_name(),
            error=repr(error),
            exc_info=error,
        )
