"""Joins the parts of the service, applies its settings, and reports its metrics."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from collect_node.schema.spec import Retry
from collect_node.schema.tasks import TASK_STATES, TERMINAL
from node.base.clock import read_boottime
from node.base.problems import build_refusal
from node.config.setting import PAUSED_TENANTS, Setting
from node.core.scheduling.results import RunCounters
from node.replication_slots import SourceReleases
from node.service import Metric, Service, ServiceHost
from node.services.tasks.batches.progress import TaskBatchReads
from node.services.tasks.batches.retention import TaskBatchRetention
from node.services.tasks.cleanup.log_expiry import LogExpiry
from node.services.tasks.cleanup.staging_cleanup import StagingCleanup
from node.services.tasks.control.assigned import AssignedTaskCalls
from node.services.tasks.control.bulk import BulkWriter
from node.services.tasks.control.changer import TaskChanger
from node.services.tasks.control.loss_checks import LossQueries
from node.services.tasks.control.many import BulkControls
from node.services.tasks.control.routes import TaskControls
from node.services.tasks.control.target_routes import TaskTargets
from node.services.tasks.control.tenants import TenantPauses
from node.services.tasks.create.bulk_routes import BulkSubmits
from node.services.tasks.create.inheritance import Inheritances
from node.services.tasks.create.losses import CopyInspections
from node.services.tasks.create.submit import TaskCreator, TaskSubmits
from node.services.tasks.create.takeover import CopyTakeovers
from node.services.tasks.create.transfer import HistoryTransfer
from node.services.tasks.hosts.home_node import TaskHomes
from node.services.tasks.hosts.home_region import HomeRegions, LatencyProbe, NearestRegions
from node.services.tasks.hosts.local_paths import PathLocator
from node.services.tasks.hosts.path_index import PathIndex
from node.services.tasks.hosts.plugin_node import PluginNodes
from node.services.tasks.hosts.roots import TaskRoots
from node.services.tasks.previews.edits import TaskEdits
from node.services.tasks.previews.submits import TaskPreviews
from node.services.tasks.queries.backlog_age import measure_backlog_ages
from node.services.tasks.queries.code_usage import CodeUsage
from node.services.tasks.queries.diffs import TaskDiffs
from node.services.tasks.queries.export import Exporter, TaskExports
from node.services.tasks.queries.listing import SlotSearch, TaskLists
from node.services.tasks.queries.log_reads import LogReads
from node.services.tasks.queries.node_dependents import DependentTasks
from node.services.tasks.queries.read import TaskReads
from node.services.tasks.queries.reference_tasks import ReferenceTasks
from node.services.tasks.queries.report import RunReports
from node.services.tasks.queries.streams import StreamLists, TaskStreams
from node.services.tasks.queries.task_text import TaskTexts
from node.services.tasks.queries.waiting import RunWaits
from node.services.tasks.storage.dead_letters import LetterWrites
from node.services.tasks.storage.gaps import GapWrites
from node.services.tasks.storage.replicas import Replicas
from node.services.tasks.storage.store import TaskStore
from node.services.tasks.storage.watches import TaskWatches

RETRY = Setting(
    "tasks.retry",
    Retry,
    Retry(),
    "The retry policy for tasks that keep all defaults of `[retry]`.",
    title="Default retry policy",
)
REFUSE = Setting(
    "tasks.refuse",
    str,
    "",
    "If set, submits are refused with this message. Existing tasks keep running.",
    title="Refuse new tasks",
)
PURGE_SHARE = 0.002
"""The search for tasks of deleted tenants takes at most this share of the time."""
RECORDS = {
    "read": "Rows read from sources.",
    "written": "Rows written to sinks.",
    "skipped": "Rows that a transform dropped.",
    "dropped": "Rows that a source left out, and values that a schema left out.",
    "dead": "Rows that were rejected and kept as dead letters.",
}


class TaskService(Service):
    settings = (RETRY, REFUSE, PAUSED_TENANTS)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        replicas = Replicas(host.core, host.rpc, host.health)
        store = TaskStore(host)
        roots = TaskRoots(host.registry, host.health)
        locator = PathLocator(host.core, host.registry, host.health)
        homes = TaskHomes(locator, roots, host.rpc, replicas, store)
        self._paths = PathIndex(locator, host.driver.compactor)
        self._nearest = NearestRegions(host.core, host.rpc)
        plugin_nodes = PluginNodes(host, self.list_routes)
        self.submits = TaskSubmits(host, replicas, HomeRegions(host.core, replicas, self._nearest), homes, plugin_nodes)
        self.reads = TaskReads(host, replicas, store, homes)
        self.lists = TaskLists(host, replicas)
        releases = SourceReleases(host)
        inspections = CopyInspections(host)
        losses = LossQueries(replicas, inspections)
        search = SlotSearch(host.driver.index)
        diffs = TaskDiffs(replicas, store, host.mesh_registry)
        pauses = TenantPauses(host, releases)
        batches = TaskBatchReads(host)
        self._batch_retention = TaskBatchRetention(host, batches)
        self._log_expiry = LogExpiry(host, replicas, store)
        self._staging = StagingCleanup(host, replicas, store)

        self.parts = (
            self.submits,
            self.submits.upstream,
            self.submits.addresses,
            plugin_nodes,
            self.reads,
            RunWaits(replicas, store, host.rpc, TaskWatches(host.core)),
            LogReads(host, replicas, store, self.reads),
            self._log_expiry,
            self._staging,
            self.lists,
            BulkSubmits(self.submits, host.health.throttle),
            batches,
            self._batch_retention,
            TaskPreviews(host, replicas, self.submits),
            TaskTexts(),
            RunReports(host.core, replicas),
            TaskControls(replicas, self.submits, releases, host.rpc.call_local, losses),
            BulkControls(host, replicas, self.lists, releases, losses, pauses),
            BulkWriter(host, releases),
            pauses,
            inspections,
            releases,
            AssignedTaskCalls(host, replicas, self.submits, self.lists),
            TaskEdits(replicas, self.submits, host.mesh_registry, losses),
            TaskStreams(host, replicas, store),
            TaskTargets(host, replicas, store),
            diffs,
            TaskExports(host.mesh_registry, host.rpc, replicas),
            HistoryTransfer(host, replicas, self.submits),
            TaskCreator(store, host.mesh_registry, host.ring, locator),
            TaskChanger(store, host.mesh_registry, host.health.list_connections, host.ring, locator),
            search,
            homes,
            self._paths,
            DependentTasks(locator, self.lists, search),
            CodeUsage(self.lists, search),
            ReferenceTasks(self.lists, search),
            StreamLists(host, self.lists, search, diffs.list_differing_streams),
            Exporter(host.registry, host.roots, host.quotas.get_policy),
            CopyTakeovers(replicas, store),
            Inheritances(store),
            LetterWrites(host, store),
            GapWrites(host, store),
            LatencyProbe(host.rules),
        )

        self._store = store
        self._purge_due = 0.0
        self._purged_epochs: Mapping[str, int] = {}
        self.checks = (self._check_accepting_tasks,)
        host.settings.add_listener(RETRY.key, self._apply_default_retry)

    def forget_tenant(self, _tenant: str, /) -> None:
        self._log_expiry.is_due.set()

    async def purge_tenants(self, epochs: Mapping[str, int]) -> None:
        """Delete the tasks that only absent nodes had when their tenant was deleted, once such a node returns."""
        began = read_boottime()
        if epochs != self._purged_epochs or began >= self._purge_due:
            await self._store.delete_orphaned_tasks(epochs)
            self._purged_epochs = epochs
            self._purge_due = began + (read_boottime() - began) / PURGE_SHARE

    def _apply_default_retry(self) -> None:
        self.host.core.scheduler.default_retry = self.host.settings.get(RETRY)

    async def _check_accepting_tasks(self, _tenant: str, _specs: Sequence[bytes]) -> None:
        if reason := self.host.settings.get(REFUSE):
            raise build_refusal(
                409,
                "closed",
                f"the mesh takes no new tasks: {reason}; an admin ends that with `collect config unset {REFUSE.key}`",
                retry_after=10,
            )

    async def run(self) -> None:
        await asyncio.gather(
            self._nearest.run(),
            self._log_expiry.run(),
            self._batch_retention.run(),
            self._staging.run(),
            self._paths.run(),
            self.submits.upstream.watch_upstream_tasks(),
            self.submits.batches.watch_batches(),
        )

    async def collect_metrics(self) -> Iterable[Metric]:
        """Report the tasks that this node schedules, so the sum over all nodes is the total for the mesh."""
        backlog_ages = await measure_backlog_ages(self.host.core.scheduler)
        return collect_run_metrics(await self.host.counts.read_user_counts(), self.host.run_counters, backlog_ages)


def collect_run_metrics(
    tasks: Counter[tuple[str, str]], counters: RunCounters, backlog_ages: Mapping[str, float]
) -> Iterator[Metric]:
    """Yield the metrics of tasks, runs and rows by tenant. `tasks`: (tenant, state) -> count.

    Zeros are reported too, because an alert would miss a series that starts at 1.
    """
    for tenant in _rank_tenants(tasks, counters):
        labels = {"tenant": tenant}
        for state in TASK_STATES:
            yield Metric("collect_tasks", "gauge", "Tasks by state.", tasks[tenant, state], {**labels, "state": state})
        for state in sorted(TERMINAL):
            count = counters.runs[tenant, state]
            about = "Runs that have ended, by final state."
            yield Metric("collect_runs_total", "counter", about, count, {**labels, "state": state})
        for kind, about in RECORDS.items():
            yield Metric(f"collect_records_{kind}_total", "counter", about, counters.records[kind][tenant], labels)
        size = counters.read_bytes[tenant]
        yield Metric("collect_read_bytes_total", "counter", "Bytes read from sources.", size, labels)

        about = "Time since the oldest waiting task became due. Paused tasks do not count."
        yield Metric("collect_backlog_age_seconds", "gauge", about, backlog_ages.get(tenant, 0), labels)
        about = "Attempts that have failed, including those that are retried, by cause."
        for (side, code), count in counters.failed_attempts.get(tenant, {}).items():
            cause = {"side": side, "code": code}
            yield Metric("collect_failed_attempts_total", "counter", about, count, labels | cause)


def _rank_tenants(tasks: Counter[tuple[str, str]], counters: RunCounters) -> list[str]:
    """List the tenants, those with the most tasks first."""
    sizes = Counter(dict.fromkeys(["default", *counters.collect_tenants()], 0))
    for (tenant, _), count in tasks.items():
        sizes[tenant] += count
    return [tenant for tenant, _ in sizes.most_common()]
