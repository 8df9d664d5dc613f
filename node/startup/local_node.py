"""The parts of a node that need no network: its storage, its core and its workers.

`node.startup.app` adds the mesh and the HTTP API. `collect copy` runs a node without them, so this module must not
import aiohttp, the membership protocol or any service.
"""

import abc
import random
import secrets as chance
import time
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from collect_node.plugin import Source
from collect_node.schema.spec import TaskSpec
from gossip.identity import Boot, NodeId
from node.base.data_directory import CannotStart, DataDirectory
from node.config.config import Config
from node.core.machine import Core, CoreConfig
from node.core.protocol.effects import Notice
from node.core.protocol.jobs import BundleReport, JobReport
from node.core.quorum.quorum import LeaseConfig
from node.execution.host.programs import list_programs
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.runner import INSTALLED_PLUGINS, Runner
from node.mesh.membership.bootstrap import JoinOptions, StartDecision, TokenJoiner, decide_startup
from node.runtime.compaction import CompactionPolicy
from node.runtime.driver import CoreDriver
from node.runtime.events import EventStream
from node.runtime.health import NodeHealth
from node.runtime.last_region import record_region
from node.runtime.locks import Locks
from node.runtime.mesh_plugins import MeshRegistry
from node.runtime.quotas import Quotas
from node.runtime.settings import MeshSettings
from node.runtime.storage import Storage
from node.runtime.task_index import TaskCounts
from node.runtime.task_log_file import TaskLogFile
from node.runtime.task_logs import TaskLogs, reencrypt_task_logs
from node.security.access_tokens import AccessTokens
from node.security.data_keys import DataKeys
from node.security.keyring import KeyRing
from node.security.keys import compute_boot_floor, increment_boot, load_node_keys, peek_next_boot
from node.security.roster import ROSTER_FILE, Roster
from node.security.setting_history import Revisions
from node.service import C, Service, ServiceHost
from node.services.tasks.hosts.roots import inspect_plugin
from node.spec.streams import is_log_sink, would_upsert_by_batch_key
from plugins.catalog.capabilities import ReadsOffsets
from plugins.catalog.entry_points import read_own_version
from plugins.catalog.registry import Registry, UnknownPlugin
from plugins.http.session import CONNECTIONS_PER_HOST
from plugins.shared.network.net import NetworkRules
from sharding.ownership import OwnershipConfig
from state.replication.antientropy import FAR_INTERVAL

if TYPE_CHECKING:
    from node.mesh.membership.membership import Membership


class LocalNode(abc.ABC):
    """A node without its network.

    `services`: its capabilities. `salvage`: start without the damaged parts of log and archive.
    """

    worker_registry = INSTALLED_PLUGINS

    # `_start_parts` sets these, each before the first part that needs it.
    url: str
    health: NodeHealth
    membership: "Membership"
    _data: DataDirectory
    _registry: Registry
    _roots: FolderRoots
    _rules: NetworkRules
    _ring: KeyRing

    def __init__(self, config: Config, services: Sequence[type[Service]], *, salvage: bool = False) -> None:
        self.config = config
        self._salvage = salvage
        self._services = services
        self.version = read_own_version()
        self._exit_stack = AsyncExitStack()
        self.quotas = Quotas()
        self.task_logs = TaskLogs(config.node.name)

    async def start(self) -> StartDecision:
        """Start the node. If a part raises CannotStart or another error, all that was started is stopped again."""
        try:
            return await self._start_parts(self._exit_stack)
        except BaseException:
            await self._exit_stack.aclose()
            raise

    @abc.abstractmethod
    async def _start_parts(self, stack: AsyncExitStack) -> StartDecision:
        """Start the parts in order. `stack` stops them in the reverse order."""

    # ---- parts

    async def _found_or_join_mesh(self, join: str | None = None, enter: TokenJoiner | None = None) -> StartDecision:
        """Decide which mesh this node belongs to. Raises CannotStart.

        `join`: a token. `enter` redeems it, if it is a one-time token.
        """
        mesh = self.config.mesh
        given = JoinOptions(join=join, key_file=mesh.key_file, seeds=mesh.seeds, mdns=mesh.mdns)
        start = await decide_startup(self._data.path, given, enter=enter)
        if not isinstance(start, StartDecision):
            raise CannotStart(start.message)
        return start

    def _open_storage(self, start: StartDecision) -> None:
        """Load the identity, the shared records and the state of all tasks from the data directory."""
        config = self.config
        folder = self._data.path
        self._keys = load_node_keys(folder)
        self.roster = Roster.load(folder / ROSTER_FILE)
        self.me = self._keys.id
        self._boot = peek_next_boot(folder, compute_boot_floor(time.time()))
        self.access = _load_shared_records(AccessTokens, folder)
        self._revisions = _load_shared_records(Revisions, folder)
        self._shared_records = {
            kind: _load_shared_records(kind, folder) for service in self._services for kind in service.shared_records
        }

        self._secrets, self._storage, self._task_log_file = _open_data_directory(config, salvage=self._salvage)
        self.core = _build_core(
            config, self.me, self._boot, self._registry, self._storage, self.roster, founded=start.founded
        )
        self.core.scheduler.mesh_id = start.cluster.mesh_id
        self.events = EventStream()
        compaction = CompactionPolicy(retention=config.state.retention)
        if config.gossip.profile == "local":
            compaction = CompactionPolicy(quiet=3.0, settled=3.0, retention=config.state.retention)
        self.driver = CoreDriver(
            self.core, self._storage, compaction, send=self._send_to_peer, on_notice=self._on_notice
        )

        try:
            self.driver.load_state(folder)
        except BaseException:
            self._storage.submissions.archive.close()  # or SQLite's temporary files would stay in the data directory
            raise
        self._data.record_version(self.version, upgraded=False)
        increment_boot(folder, self._boot - 1)  # only now: a start that is refused for a damaged log changes nothing
        record_region(folder, self.core.config.region)

    async def _start_runner(self, stack: AsyncExitStack) -> Runner:
        """Start the workers, then the core that gives them jobs."""
        runner = Runner(
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            network=self._rules,
            on_report=self._on_report,
            log=self.task_logs.log_event,
            policy_of=self.quotas.get_policy,
            workers=self.config.resources.workers,
            worker_memory=self.config.resources.worker_memory,
            programs=list_programs(self.config).rules,
            credentials=self.config.credentials,
            ask=self.driver.rpc.call_local,
            worker_registry=self.worker_registry,
        )

        await runner.start()
        stack.push_async_callback(runner.close)
        self.driver.start(runner)
        stack.push_async_callback(self.driver.close)
        return runner

    def _create_health(self) -> NodeHealth:
        return NodeHealth(
            self.config,
            self.version,
            self.url,
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            driver=self.driver,
            data=self._data,
            members=self.roster.list_entries,
        )

    def _build_host(self, start: StartDecision, runner: Runner) -> ServiceHost:
        """Collect the parts that the services may use."""
        settings = MeshSettings(self.me, self._revisions, self.membership)
        return ServiceHost(
            config=self.config,
            settings=settings,
            version=self.version,
            mesh_id=start.cluster.mesh_id,
            data=self._data.path,
            core=self.core,
            driver=self.driver,
            counts=TaskCounts(self.driver.index),
            membership=self.membership,
            roster=self.roster,
            ring=self._ring,
            health=self.health,
            events=self.events,
            locks=Locks(self.core, self.driver, settings.get_tenant_epoch),
            registry=self._registry,
            roots=self._roots,
            secrets=self._secrets,
            access=self.access,
            shared_records=self._shared_records,
            rules=self._rules,
            quotas=self.quotas,
            task_logs=self.task_logs,
            count_refused=self._count_refused,
            notices=self._list_notices,
            run_in_worker=runner.run_in_worker,
            list_blocks=runner.list_blocks,
            plugin_counts=runner.get_plugin_counts,
            measure_cpu_seconds=runner.measure_cpu_seconds,
            memory=runner.memory,
        )

    # ---- what happens

    def _on_report(self, report: JobReport | BundleReport) -> None:
        if isinstance(report, JobReport) and report.state == "failed":
            self.task_logs.log_failure(report)
        self.driver.handle_report(report)

    @abc.abstractmethod
    def _on_notice(self, notice: Notice) -> None:
        """Handle a change that the core announces."""

    def _send_to_peer(self, to: NodeId, payload: bytes) -> bool:  # noqa: ARG002 -- a local node has no peer
        return False

    def _count_refused(self) -> int:
        return 0

    def _list_notices(self) -> Iterable[str]:
        return ()


def _open_data_directory(config: Config, *, salvage: bool) -> tuple[Secrets, Storage, TaskLogFile]:
    """Open the secrets, the state and the logs of tasks, encrypted as the configuration now requires."""
    data = config.node.data_dir
    keys = DataKeys(data, config.encryption)
    keys.save()
    secrets = Secrets(data / "secrets", cipher=keys.secrets)
    storage = Storage(data, salvage=salvage, cipher=keys.state)
    task_log_file = TaskLogFile(data, keys.state)
    if config.encryption.key:
        secrets.encrypt_all_files()
    if keys.needs_rewrite:
        storage.reencrypt()
        reencrypt_task_logs(task_log_file)
        keys.mark_data_reencrypted()
    return secrets, storage, task_log_file


def _load_shared_records(kind: type[C], folder: Path) -> C:
    """Load records that all members share from the data directory. Raises BadRoster."""
    return kind.load(folder / kind.file, time.time())


def _build_core(
    config: Config, me: NodeId, boot: Boot, registry: Registry, storage: Storage, roster: Roster, *, founded: bool
) -> Core:
    is_local = config.gossip.profile == "local"
    ownership = OwnershipConfig.local() if is_local else OwnershipConfig()
    core_config = CoreConfig(
        region=config.node.region,
        replicas=config.state.replicas,
        concurrency=config.resources.concurrency,
        connections=CONNECTIONS_PER_HOST * config.resources.workers,
        far_interval=1.0 if is_local else FAR_INTERVAL,
        ownership=msgspec.structs.replace(ownership, region_takeover=config.state.region_takeover),
        leases=LeaseConfig.local() if is_local else LeaseConfig(),
    )

    def is_sharded(name: str) -> bool:
        source = registry.find_source(name)
        return source is None or source.sharded

    def find_source(name: str) -> type[Source]:
        """Return the class of a source. One that no node has announced has the defaults of the base class."""
        return mesh_registry.find_source(name) or Source

    def needs_batch_key(spec: TaskSpec) -> bool:
        try:
            return would_upsert_by_batch_key(spec, "", mesh_registry)
        except UnknownPlugin:  # the run waits for a node that has the plugin, and a plan does no harm
            return spec.incremental is not None

    mesh_registry = MeshRegistry(registry, lambda: core.scheduler.node_info)
    core: Core = Core(
        me,
        boot,
        core_config,
        rng=random.Random(),
        client_id=lambda: chance.randbits(52),
        sharded=is_sharded,
        resumes=lambda name: find_source(name).resumes_last_run,
        captures_changes=lambda name: find_source(name).captures_changes,
        reads_offsets=lambda name: issubclass(find_source(name), ReadsOffsets),
        writes_log=lambda tables: any(is_log_sink(table, mesh_registry.find_sink_traits(table)) for table in tables),
        needs_batch_key=needs_batch_key,
        inspect_plugin=lambda role, table: inspect_plugin(registry, role, table),
        load_archived=storage.submissions.take_intact_facts,
        founded=founded,
        list_enrolled=lambda: roster.keys,
    )
    return core
