"""Asks all live nodes what each tenant uses, and updates this node's quotas and scheduler."""

import asyncio
import contextlib
import os
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from collect_node.schema.tasks import TERMINAL
from gossip.identity import NodeId
from node.calls import Call, handles
from node.service import Host
from node.services.tenants.daily import DailyCounts
from node.spec.tenant_grants import DEFAULT, own_folder

DAILY = ("records_per_day", "bytes_per_day")
TURN = 5.0
"""Seconds for which a node keeps a place that several nodes want."""


class Use(msgspec.Struct, kw_only=True):
    """One tenant's use of one node. `kept`: its tasks in any state. `portion`: the jobs that the node wants to run."""

    tasks: int = 0
    kept: int = 0
    running: int = 0
    waits: bool = False
    portion: int = 0
    submitted: int = 0
    storage: int = 0
    daily: dict[str, int] = {}


class NodeUse(msgspec.Struct):
    """All tenants' use of one node. `folder`: the fingerprint of the default root, which nodes may share."""

    day: int
    folder: str
    tenants: dict[str, Use]

    def of(self, tenant: str) -> Use:
        return self.tenants.get(tenant) or Use()


class ReadTenantUse(Call[NodeUse], name="tenant-use"):
    """Every node -> all nodes, while some tenant has a quota: report what each tenant uses."""


class Usage:
    """`answers`: the last answer of each live node."""

    def __init__(self, host: Host) -> None:
        self._host, self._quotas, self._table = host, host.quotas, host.core.table
        self.daily = DailyCounts(host.data / "tenants.daily")
        self.answers: dict[NodeId, NodeUse] = {}
        self._counted = Counter[tuple[str, str]]()
        self._storage: dict[str, int] = {}
        self._portions: dict[str, int] = {}
        self._allowed: dict[str, int] = {}
        self._asking = asyncio.Lock()

    # ---- this node

    @handles
    async def _report_use(self, _: ReadTenantUse) -> NodeUse:
        counts = await self._host.counts.read()
        self.count_today()
        uses = {tenant: self._use(tenant) for tenant in self._quotas.tenants}
        for (tenant, state), number in counts.items():
            if tenant in uses:
                uses[tenant].kept += number
                uses[tenant].tasks += 0 if state in TERMINAL else number
        for item in self._table.items():
            if item.tenant in uses:
                uses[item.tenant].running += item.jobs
        folder = self._host.health.roots.get(DEFAULT, (False, ""))[1]
        return NodeUse(self.daily.today(), folder, uses)

    def _use(self, tenant: str) -> Use:
        return Use(
            waits=self._table.backlog.waits(tenant),
            portion=self._portions.get(tenant, 0),
            submitted=self._quotas.submitted[tenant],
            storage=self._storage.get(tenant, 0),
            daily={quota: self.daily.of(tenant, quota).get(self._table.me, 0) for quota in DAILY},
        )

    def count_today(self) -> None:
        """Add what was read since the last call."""
        self.daily.today()
        counters, me = self._host.run_counters, self._table.me
        for quota, totals in zip(DAILY, (counters.records["read"], counters.read_bytes), strict=True):
            for tenant, total in totals.items():
                more, self._counted[tenant, quota] = total - self._counted[tenant, quota], total
                if tenant in self._quotas.tenants:
                    self.daily.raise_to(tenant, quota, me, self.daily.of(tenant, quota).get(me, 0) + more)

    async def measure_storage(self) -> None:
        if (root := self._host.roots.folders().get(DEFAULT)) is not None:
            self._storage = {
                tenant: await asyncio.to_thread(_size, root / own_folder(tenant))
                for tenant, policy in self._quotas.tenants.items()
                if policy.storage is not None
            }

    # ---- the mesh

    async def refresh(self) -> None:
        """Ask all live nodes. If one does not answer, its last answer counts, and all nodes keep their portions."""
        async with self._asking:
            answers = await self._host.ask_live_nodes(ReadTenantUse())
            for node, answer in answers.items():
                if answer is not None:
                    self._hear(node, answer)
            self.answers = {node: self.answers[node] for node in answers if node in self.answers}
            for tenant, policy in self._quotas.tenants.items():
                self._quotas.counted(tenant, self.total(tenant))
                if policy.running is not None and self._table.me in answers and all(answers.values()):
                    self._divide(tenant, policy.running)
            self.limit()

    def _hear(self, node: NodeId, answer: NodeUse) -> None:
        before, self.answers[node] = self.answers.get(node, answer), answer
        for tenant, use in answer.tenants.items():
            if node != self._table.me:
                self._quotas.charge_rate(tenant, max(0, use.submitted - before.of(tenant).submitted))
            for quota, count in use.daily.items() if answer.day == self.daily.today() else ():
                self.daily.raise_to(tenant, quota, node, count)

    def total(self, tenant: str) -> Counter[str]:
        """Quota -> its use on all nodes."""
        uses = [answer.of(tenant) for answer in self.answers.values()]
        folders = {answer.folder: answer.of(tenant).storage for answer in self.answers.values()}
        return Counter(
            tasks=sum(use.tasks for use in uses),
            running=sum(use.running for use in uses),
            storage=sum(folders.values()),
            **{quota: sum(self.daily.of(tenant, quota).values()) for quota in DAILY},
        )

    def _divide(self, tenant: str, quota: int) -> None:
        nodes = sorted(self.answers)
        uses, me = [self.answers[node].of(tenant) for node in nodes], nodes.index(self._table.me)
        turn = int(time.time() // TURN)
        portion = divide_quota(quota, [use.running for use in uses], [use.waits for use in uses], turn=turn)[me]
        left = quota - sum(max(use.portion, use.running) for at, use in enumerate(uses) if at != me)
        self._allowed[tenant] = min(portion, self._portions.get(tenant, 0), left)
        self._portions[tenant] = portion

    def limit(self) -> None:
        """Tell the scheduler how many jobs of each tenant it may lease."""
        limits = {}
        for tenant, policy in self._quotas.tenants.items():
            if self._quotas.exhausted(tenant):
                limits[tenant] = 0
            elif policy.running is not None:
                limits[tenant] = min(policy.running, self._allowed.get(tenant, 0))
        self._table.backlog.limit(limits, self._table.items())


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


def _size(folder: Path) -> int:
    size = 0
    for above, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a sink has removed it meanwhile
                size += Path(above, name).lstat().st_size
    return size
