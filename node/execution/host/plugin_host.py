"""What one process provides for the plugins of all its jobs."""

import time
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from cachetools import FIFOCache

from collect_node._plugin.context import Metrics, Network, Program
from collect_node.platform import find_isolation_problem
from collect_node.plugin import Permanent, Retryable, Source
from node.base.calls import Ask
from node.core.protocol.jobs import Job
from node.execution.host.code_store import CodeStore
from node.execution.host.grants import Grants
from node.execution.host.loop import TimeSlice
from node.execution.host.prepared import PreparedParts
from node.execution.host.roots import FolderRoots
from node.execution.host.running_targets import RunningTargets
from node.execution.host.sandbox import Sandbox, Sandboxes
from node.execution.host.secrets import Secrets
from node.execution.host.shared_rate import MAX_KEY_CLIENTS, KeyClient
from node.spec import connections
from node.spec.tenant_grants import UPSTREAM
from plugins.catalog.registry import PluginRegistry
from plugins.http.session import SessionPool
from plugins.shared.network.net import NetworkRules, TaskProxy, get_policy
from plugins.shared.network.policy import ProcessPolicy


@dataclass(frozen=True, kw_only=True)
class Cadence:
    """How often a shard commits and reports.

    A commit is due when any of the three commit limits is reached. Larger values write fewer and larger files, and
    repeat more work after a crash.

    Attributes:
        commit_seconds: The time after which a commit is due.
        commit_bytes: The amount of data after which a commit is due.
        commit_letters: The number of dead letters after which a commit is due. It keeps a report below 1 MB.
        report_seconds: The shortest time between two reports, not counting the reports that are sent at a commit.

    """

    commit_seconds: float = 10.0
    commit_bytes: int = 64_000_000
    commit_letters: int = 500
    report_seconds: float = 1.0


@dataclass(frozen=True, kw_only=True)
class PluginHost:
    """The services that one process provides for the plugins of all its jobs.

    The process is a worker, or a command that opens plugins without a node.

    Attributes:
        clock: Returns the seconds since the epoch.
        monotonic: Returns monotonic seconds.
        ask: Sends a call to the node; None if there is no node.
        create_targets_source: Takes the `JobPlugins` of a task with one result, and returns its `OneResultSource`.

    """

    registry: PluginRegistry
    roots: FolderRoots
    secrets: Secrets
    metrics: Callable[[str], Metrics]
    log: Callable[..., None]
    clock: Callable[[], float] = time.time
    monotonic: Callable[[], float] = time.monotonic
    turn: TimeSlice = field(default_factory=lambda: TimeSlice(time.monotonic))
    http: Callable[..., Any] | None = None
    network: Network | None = None
    ask: Ask | None = None
    create_targets_source: Callable[[Any], Source] | None = None
    key_clients: FIFOCache[str, KeyClient] = field(default_factory=lambda: FIFOCache(MAX_KEY_CLIENTS))
    programs: Mapping[str, Program] = field(default_factory=dict)
    functions: Mapping[str, str] = field(default_factory=dict)
    code: CodeStore = field(default_factory=CodeStore)
    """The code that was sent with tasks. The store is empty outside a worker, so only workers import such code."""
    cadence: Cadence = field(default_factory=Cadence)
    sandboxes: Sandboxes | None = None
    grants: Grants = field(default_factory=lambda: Grants({}))
    prepared: PreparedParts = field(default_factory=PreparedParts)
    running_targets: RunningTargets = field(default_factory=RunningTargets)
    shared: dict[Hashable, Any] | None = None
    """The objects that plugins share between jobs, such as connection pools.

    It is None outside a worker: other processes serve several tenants, which must share nothing.
    """

    @property
    def policy(self) -> ProcessPolicy:
        return get_policy(self.network)

    def isolate_for(self, job: Job) -> "PluginHost":
        """Return a host limited to the folders and networks of the job's tenant, without programs or Python code.

        Raises Retryable if the tenant is unknown here, and Permanent if this node cannot isolate it or is no longer a
        site.
        """
        if job.policy is None and job.tenant == UPSTREAM:
            raise Permanent("this node is no longer a site, so it does not run the tasks of a main mesh", code="tenant")
        if job.policy is None or self.sandboxes is None:
            raise Retryable(
                f"this node does not know the tenant {job.tenant}; "
                f"if it was deleted, run `collect tenant create {job.tenant}`",
                code="tenant",
            )
        if problem := find_isolation_problem():
            raise Permanent(problem, code="tenant")
        roots, network, web = self.sandboxes.ensure_sandbox(job.tenant, job.policy)
        return replace(
            self, programs={}, functions={}, code=CodeStore(), roots=roots, network=network, http=web.get_session
        )

    def ensure_proxy_sessions(self, usual: object, proxy: TaskProxy) -> SessionPool:
        """Return the HTTP sessions of a source with a proxy. `usual`: its network rules without the proxy."""
        assert self.sandboxes is not None
        assert isinstance(usual, NetworkRules)
        return self.sandboxes.ensure_proxy_sessions(usual, proxy)

    def ensure_connection_sandbox(self, connection: connections.Connection) -> Sandbox:
        """Return the network rules and the HTTP sessions of a connection."""
        assert self.sandboxes is not None
        assert isinstance(self.network, NetworkRules)
        return self.sandboxes.ensure_connection_sandbox(self.network, connection)
