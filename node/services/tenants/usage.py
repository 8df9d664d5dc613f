"""Asks all live nodes what each tenant uses, and updates this node's quotas and scheduler."""

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from collect_node.schema.tasks import TERMINAL
from gossip.identity import NodeId
from node.base.calls import Call, handles
from node.base.logs import get_logger
from node.config.setting import TENANT_EPOCHS
from node.runtime.quotas import DAY
from node.service import ServiceHost
from node.spec.tenant_grants import DEFAULT, get_tenant_folder, parse_secret_owner, qualify_tenant
from state.storage.durable import replace_file

VERSION = 1
CountsByTenant = dict[str, dict[str, dict[str, int]]]
"""Tenant -> quota -> node -> count."""

log = get_logger(__name__)
DAILY_QUOTAS = ("records_per_day", "bytes_per_day")
ROTATION_INTERVAL = 5.0
"""Seconds for which a node keeps a place for a job that several nodes want."""


class DailyCounts:
    """What each node has counted for each tenant today. It outlasts a restart of this node and the death of others."""

    def __init__(self, path: Path, get_epoch: Callable[[str], int] = lambda _: 0) -> None:
        self._get_epoch = get_epoch
        self._path = path
        self._day = 0
        self._counts = CountsByTenant()
        self._changed = False
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):  # the counts then start at 0
            _, self._day, self._counts = msgspec.json.decode(path.read_bytes(), type=tuple[int, int, CountsByTenant])

    def roll_day(self) -> int:
        """Return today as days since 1970, and drop the counts of an earlier day."""
        if (day := int(time.time() // DAY)) != self._day:
            self._day = day
            self._counts = {}
        return day

    def get_counts(self, tenant: str, quota: str) -> dict[str, int]:
        """Return the count of each node."""
        return self._counts.setdefault(qualify_tenant(tenant, self._get_epoch(tenant)), {}).setdefault(quota, {})

    def raise_count(self, tenant: str, quota: str, node: str, count: int) -> None:
        if count > self.get_counts(tenant, quota).get(node, 0):
            self.get_counts(tenant, quota)[node] = count
            self._changed = True

    async def save(self) -> None:
        if self._changed:
            self._changed = False
            data = msgspec.json.encode((VERSION, self._day, self._counts))
            try:
                await asyncio.to_thread(replace_file, self._path, data)
            except OSError as error:
                log.warning("the daily use of the tenants was not saved", error=error.strerror)


class TenantUse(msgspec.Struct, kw_only=True):
    """One tenant's use of one node. `kept`: its tasks in any state. `portion`: the jobs that the node wants to run.

    `epoch`: the epoch of the tenant on the node. `variables`: the environment variables that set its secrets there.
    """

    tasks: int = 0
    kept: int = 0
    running: int = 0
    waits: bool = False
    portion: int = 0
    submitted: int = 0
    storage: int = 0
    daily: dict[str, int] = {}
    epoch: int = 0
    variables: list[str] = []


class NodeUse(msgspec.Struct):
    """All tenants' use of one node. `folder`: the fingerprint of the default root, which nodes may share."""

    day: int
    folder: str
    tenants: dict[str, TenantUse]

    def get_use(self, tenant: str) -> TenantUse:
        return self.tenants.get(tenant) or TenantUse()


class ReadTenantUse(Call[NodeUse], name="tenant-use"):
    """Every node -> all nodes, while some tenant has a quota: report what each tenant uses."""


class UsageTracker:
    """Tracks what each tenant uses in the mesh. `answers`: the last answer of each live node."""

    def __init__(self, host: ServiceHost) -> None:
        self._host = host
        self._quotas = host.quotas
        self._scheduler = host.core.scheduler
        self.daily = DailyCounts(host.data / "tenants.daily", host.settings.get_tenant_epoch)
        self.answers: dict[NodeId, NodeUse] = {}
        self._counted = Counter[tuple[str, str]]()
        self._storage: dict[str, int] = {}
        self._shares: dict[str, int] = {}
        self._allowed: dict[str, int] = {}
        self._lock = asyncio.Lock()
        self._variables = {
            name: variable for name in host.secrets.list_names() if (variable := host.secrets.find_env_variable(name))
        }

    # ---- this node

    @handles
    async def _report_use(self, _: ReadTenantUse) -> NodeUse:
        counts = await self._host.counts.read()
        self.count_daily_usage()
        # A deleted tenant may still have tasks, which were submitted beyond a partition.
        names = {*self._quotas.tenants, *self._host.settings.get_all_values(TENANT_EPOCHS)}
        uses = {tenant: self._measure_use(tenant) for tenant in names}
        for (tenant, state), number in counts.items():
            if tenant in uses:
                uses[tenant].kept += number
                if state not in TERMINAL:
                    uses[tenant].tasks += number
        for item in self._scheduler.iter_backlog_items():
            if item.tenant in uses:
                uses[item.tenant].running += item.leased_count
        folder = self._host.health.roots.get(DEFAULT, (False, ""))[1]
        return NodeUse(self.daily.roll_day(), folder, uses)

    def _measure_use(self, tenant: str) -> TenantUse:
        return TenantUse(
            waits=self._scheduler.backlog.is_tenant_waiting(tenant),
            portion=self._shares.get(tenant, 0),
            submitted=self._quotas.submitted[tenant],
            storage=self._storage.get(tenant, 0),
            daily={quota: self.daily.get_counts(tenant, quota).get(self._scheduler.me, 0) for quota in DAILY_QUOTAS},
            epoch=self._host.settings.get_tenant_epoch(tenant),
            variables=[variable for name, variable in self._variables.items() if parse_secret_owner(name) == tenant],
        )

    def forget_tenant(self, tenant: str) -> None:
        """Start the counts of a deleted tenant from zero."""
        self._host.run_counters.forget_tenant(tenant)
        self._quotas.used.pop(tenant, None)
        self._storage.pop(tenant, None)
        for quota in DAILY_QUOTAS:
            self._counted.pop((tenant, quota), None)
        for answer in self.answers.values():
            answer.tenants.pop(tenant, None)

    def count_daily_usage(self) -> None:
        """Add what was read since the last call."""
        self.daily.roll_day()
        counters = self._host.run_counters
        me = self._scheduler.me
        for quota, totals in zip(DAILY_QUOTAS, (counters.records["read"], counters.read_bytes), strict=True):
            for tenant, total in totals.items():
                more = total - self._counted[tenant, quota]
                self._counted[tenant, quota] = total
                if tenant in self._quotas.tenants:
                    self.daily.raise_count(tenant, quota, me, self.daily.get_counts(tenant, quota).get(me, 0) + more)

    async def measure_storage(self) -> None:
        if (root := self._host.roots.folders.get(DEFAULT)) is not None:
            self._storage = {
                tenant: await asyncio.to_thread(_measure_folder, root / get_tenant_folder(tenant))
                for tenant, policy in self._quotas.tenants.items()
                if policy.storage is not None
            }

    # ---- the mesh

    async def refresh_usage(self) -> None:
        """Ask all live nodes. If one does not answer, its last response counts, and all nodes keep their shares."""
        async with self._lock:
            answers = await self._host.ask_live_nodes(ReadTenantUse())
            for node, answer in answers.items():
                if answer is not None:
                    self._record_response(node, answer)
            self.answers = {node: self.answers[node] for node in answers if node in self.answers}
            for tenant, policy in self._quotas.tenants.items():
                self._quotas.update_usage(tenant, self.sum_usage(tenant))
                if policy.running is not None and self._scheduler.me in answers and all(answers.values()):
                    self._update_share(tenant, policy.running)
            self.limit_scheduler()

    def _record_response(self, node: NodeId, answer: NodeUse) -> None:
        get_epoch = self._host.settings.get_tenant_epoch
        answer.tenants = {tenant: use for tenant, use in answer.tenants.items() if use.epoch == get_epoch(tenant)}
        before = self.answers.get(node, answer)
        self.answers[node] = answer
        for tenant, use in answer.tenants.items():
            if node != self._scheduler.me:
                self._quotas.charge_submit_rate(tenant, max(0, use.submitted - before.get_use(tenant).submitted))
            if answer.day == self.daily.roll_day():
                for quota, count in use.daily.items():
                    self.daily.raise_count(tenant, quota, node, count)

    def sum_usage(self, tenant: str) -> Counter[str]:
        """Map each quota to its use on all nodes."""
        uses = [answer.get_use(tenant) for answer in self.answers.values()]
        folders = {answer.folder: answer.get_use(tenant).storage for answer in self.answers.values()}
        return Counter(
            tasks=sum(use.tasks for use in uses),
            running=sum(use.running for use in uses),
            storage=sum(folders.values()),
            **{quota: sum(self.daily.get_counts(tenant, quota).values()) for quota in DAILY_QUOTAS},
        )

    def _update_share(self, tenant: str, quota: int) -> None:
        nodes = sorted(self.answers)
        uses = [self.answers[node].get_use(tenant) for node in nodes]
        me = nodes.index(self._scheduler.me)
        turn = int(time.time() // ROTATION_INTERVAL)
        share = divide_quota(quota, [use.running for use in uses], [use.waits for use in uses], turn=turn)[me]
        left = quota - sum(max(use.portion, use.running) for index, use in enumerate(uses) if index != me)
        self._allowed[tenant] = min(share, self._shares.get(tenant, 0), left)
        self._shares[tenant] = share

    def limit_scheduler(self) -> None:
        """Tell the scheduler how many jobs of each tenant it may lease."""
        limits = {}
        for tenant, policy in self._quotas.tenants.items():
            if self._quotas.find_exhausted_quota(tenant):
                limits[tenant] = 0
            elif policy.running is not None:
                limits[tenant] = min(policy.running, self._allowed.get(tenant, 0))
        self._scheduler.backlog.set_limits(limits, self._scheduler.iter_backlog_items())


def divide_quota(quota: int, running: Sequence[int], waits: Sequence[bool], *, turn: int) -> list[int]:
    """Divide a number of running jobs among the nodes that schedule them.

    Nodes without waiting work keep what they run. The others share the rest evenly. If no work waits, all share the
    rest, so that new work starts at once. `turn` decides which node gets the remainder.

    Every node computes the same shares from the same answers. Answers differ in age, so a node first announces its
    share to the others. It then uses only as much of it as the others have left. While all nodes reach each other, the
    sum of the running jobs therefore stays within the quota.
    """
    shares = [0 if waiting else jobs for jobs, waiting in zip(running, waits, strict=True)]
    takers = [node for node, waiting in enumerate(waits) if waiting] or range(len(waits))
    each, remainder = divmod(max(0, quota - sum(shares)), len(takers))
    for place, node in enumerate(takers):
        shares[node] += each + ((place + turn) % len(takers) < remainder)
    return shares


def _measure_folder(folder: Path) -> int:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a sink has removed it meanwhile
                size += Path(parent, name).lstat().st_size
    return size
