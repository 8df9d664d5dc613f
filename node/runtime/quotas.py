"""Decides from a tenant's recent usage whether it may submit more. `node.services.tenants` counts the usage."""

import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from typing import NamedTuple

from collect_node.plurals import format_count
from collect_node.schema.access import TenantPolicy
from collect_node.schema.tasks import ProblemItem
from node.base.clock import read_boottime
from node.base.problems import Refused, build_problem
from node.core.task_view import format_timestamp
from node.spec.tenant_grants import UPSTREAM

DAY = 86_400
BURST_SECONDS = 1.0
"""Seconds of `submit_rate` that may be used at once."""
COUNT_DELAY = 3.0
"""Seconds until the mesh-wide count includes a new task."""
NO_LIMITS = TenantPolicy()


class QuotaExcess(NamedTuple):
    """A tenant is at a quota. `until`: seconds from now, or what must happen first."""

    tenant: str
    quota: str
    limit: float
    state: str
    until: float | str

    def __str__(self) -> str:
        tenant, quota, limit, state, until = self
        when = until if isinstance(until, str) else format_timestamp(round(time.time() + until) * 1000)
        return f"the tenant {tenant} {state}, and its quota {quota} is {limit:,}: it must wait until {when}"


def build_quota_error(excess: QuotaExcess) -> Refused:
    tenant, quota, limit, _, until = excess
    item = ProblemItem(
        pointer="/tenant",
        message="is at its quota",
        value=quota,
        allowed=limit,
        remedy=f"an admin of the mesh raises it with `collect tenant set {tenant} {quota}=NUMBER`",
    )
    problem = build_problem(429, "quota", str(excess), errors=[item])
    return Refused(problem, retry_after=None if isinstance(until, str) else until)


class Quotas:
    """Checks the usage of tenants against their quotas.

    `used`: tenant -> quota -> its use in the mesh. `submitted`: tenant -> the tasks that this node has admitted.
    """

    def __init__(self, clock: Callable[[], float] = read_boottime) -> None:
        self.tenants: Mapping[str, TenantPolicy] = {}
        self.assignments: TenantPolicy | None = None
        """On a site: what the tasks of the main mesh may use."""
        self.used: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.submitted = Counter[str]()
        self._clock = clock
        self._recent: defaultdict[str, deque[tuple[float, int]]] = defaultdict(deque)
        self._paid_at: dict[str, float] = {}
        """Tenant -> the time at which its rate has paid off all its submits."""

    def get_policy(self, tenant: str) -> TenantPolicy | None:
        return self.assignments if tenant == UPSTREAM else self.tenants.get(tenant)

    def find_exhausted_quota(self, tenant: str) -> QuotaExcess | None:
        """Return the quota that keeps the tenant from collecting anything now, if any."""
        if (policy := self.tenants.get(tenant)) is None:
            return None
        for quota in ("storage", "records_per_day", "bytes_per_day"):
            limit = getattr(policy, quota)
            if limit is None:
                continue
            used = self.used[tenant][quota]
            if used >= limit:
                until = "files are removed from its folder" if quota == "storage" else DAY - time.time() % DAY
                return QuotaExcess(tenant, quota, limit, f"has used about {used:,}", until)
        return None

    def explain_delays(self, tenant: str) -> list[str]:
        """Describe the quota that keeps shards of the tenant waiting, for `collect why`."""
        if (exhausted := self.find_exhausted_quota(tenant)) is not None:
            return [str(exhausted)]
        max_running = self.tenants.get(tenant, NO_LIMITS).running
        if max_running is not None and self.used[tenant]["running"] >= max_running:
            return [f"the tenant {tenant} runs as many shards as its quota running allows, {max_running:,}"]
        return []

    def reserve_tasks(self, tenant: str, count: int) -> None:
        """Count new tasks. Raises Refused 429, and then counts nothing."""
        policy = self.tenants.get(tenant, NO_LIMITS)
        if policy.tasks is not None and self.used[tenant]["tasks"] + count > policy.tasks:
            used = self.used[tenant]["tasks"]
            state = f"has {format_count(used, 'task that has', 'tasks that have')} not ended and submits {count:,} more"
            raise build_quota_error(
                QuotaExcess(tenant, "tasks", policy.tasks, state, "tasks have ended or are deleted")
            )

        if (rate := policy.submit_rate) is not None:
            ahead = self._paid_at.get(tenant, -math.inf) - self._clock()
            if (wait := ahead - max(0.0, BURST_SECONDS - 1 / rate)) > 0:
                state = f"is {format_count(math.ceil(ahead * rate), 'task')} ahead of its rate per second"
                raise build_quota_error(QuotaExcess(tenant, "submit_rate", round(rate, 6), state, min(wait, 365 * DAY)))

        self._add_task_usage(tenant, count)

    def release_tasks(self, tenant: str, count: int) -> None:
        """Undo the reservation of tasks that were not created."""
        self._add_task_usage(tenant, -count)

    def _add_task_usage(self, tenant: str, count: int) -> None:
        if tenant in self.tenants:
            self.submitted[tenant] += count
            self.charge_submit_rate(tenant, count)
            if self.tenants[tenant].tasks is not None:
                self.used[tenant]["tasks"] += count
                self._recent[tenant].append((self._clock(), count))

    def charge_submit_rate(self, tenant: str, count: int) -> None:
        """Charge the tenant's submit rate for tasks that any node has admitted."""
        if (rate := self.tenants.get(tenant, NO_LIMITS).submit_rate) is not None:
            self._paid_at[tenant] = max(self._paid_at.get(tenant, -math.inf), self._clock()) + count / rate

    def set_policies(self, tenants: Mapping[str, TenantPolicy]) -> None:
        """Replace the policies. A new rate applies at once, whatever the tenant owed under the old one."""
        for tenant, before in self.tenants.items():
            if tenants.get(tenant, NO_LIMITS).submit_rate != before.submit_rate:
                self._paid_at.pop(tenant, None)
        self.tenants = tenants

    def update_usage(self, tenant: str, used: Counter[str]) -> None:
        """Accept a new mesh-wide count. It may or may not include the latest tasks, so they stay reserved."""
        recent = self._recent[tenant]
        while recent and recent[0][0] < self._clock() - COUNT_DELAY:
            recent.popleft()
        at_most = min(self.used[tenant]["tasks"], used["tasks"] + sum(count for _, count in recent))
        self.used[tenant] = Counter({**used, "tasks": max(used["tasks"], at_most)})
