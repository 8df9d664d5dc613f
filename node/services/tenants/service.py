"""/v1/tenants: creates, changes and deletes tenants. Applies them to this node, and keeps their use up to date."""

import asyncio
import contextlib
import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from aiohttp import web

from collect_node.platform import find_isolation_problem
from collect_node.plurals import format_count
from collect_node.schema.access import GRANTS, QUOTAS, Tenant, TenantPolicy
from collect_node.schema.losses import Loss
from collect_node.schema.spec import NAME
from collect_node.schema.tasks import ProblemItem
from node.api.context import Caller, get_caller, record_change
from node.api.request import Confirmed, NameParam, decode_json, read_body
from node.api.route import delete, get, patch, post
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import Refused, build_not_found, build_refusal, build_validation_error, require_confirmation
from node.config.setting import PAUSED_TENANTS, TENANT_EPOCHS, TENANTS
from node.service import Metric, Service, ServiceHost
from node.services.tenants.deletion import TenantDeletions
from node.services.tenants.usage import UsageTracker
from node.spec.problems import SpecProblems
from node.spec.tenant_grants import DEFAULT, UPSTREAM, get_tenant_folder
from node.spec.upgrade_gates import require_protocol
from plugins.shared.concurrency import wait_for_event

PATH = "/v1/tenants/{tenant}"
COUNT_INTERVAL = 0.5
"""Seconds between counts in a small mesh. Nodes ask each other only while some tenant has a quota."""
MAX_CALLS_PER_SECOND = 20
"""Maximum nodes that this node asks per second."""
PURGE_INTERVAL = 1.0
"""Seconds between two searches for records of deleted tenants, which a returning node may bring."""
DISK_INTERVAL = 5.0
DISK_SHARE = 0.02
"""Measuring folders takes at most this share of the time."""


async def _read_policy_table(request: web.Request) -> dict[str, Any]:
    table = decode_json(await read_body(request) or b"{}")
    if not isinstance(table, dict):
        item = ProblemItem(pointer="", message='expected a table, such as {"weight": 3}')
        raise build_validation_error([item], "the tenant")
    return table


def _parse_policy(name: str, given: dict[str, Any]) -> TenantPolicy:
    problems = SpecProblems()
    known = TenantPolicy.__struct_fields__
    table = {key: value for key, value in given.items() if value is not None or key not in known}
    policy = TENANTS.parse_value(name, table, problems)
    for item in problems.items:
        item.pointer = item.pointer.removeprefix(f"/{name}")
    if name == DEFAULT:
        for key in ("storage", *GRANTS):
            if table.get(key):
                message = "has no meaning, because the tenant default is not isolated"
                problems.add(f"/{key}", message, remedy="create another tenant")
    if policy is None or problems.items:
        raise build_validation_error(problems.items, "the tenant")
    return policy


class TenantService(Service):
    tag = "tenants"
    settings = (TENANTS, TENANT_EPOCHS)

    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        self._usage = UsageTracker(host)
        self.parts = (self._usage,)
        self.guards = (self._require_tenant,)
        self._deletions = TenantDeletions(host)
        self._changing = asyncio.Lock()
        host.settings.add_listener(TENANT_EPOCHS.prefix, self._apply_settings)
        host.settings.add_listener(TENANTS.prefix, self._apply_settings)

    def forget_tenant(self, tenant: str) -> None:
        self._usage.forget_tenant(tenant)

    def list_warnings(self) -> Iterable[str]:
        return self._deletions.blocked.values()

    def _apply_settings(self) -> None:
        host = self.host
        known = self.host.settings.get_all_values(TENANTS)
        tenants = {name: policy for name, policy in known.items() if re.match(str(NAME.pattern), name)}
        self._deletions.apply_epochs()
        for name in self._deletions.blocked:
            tenants.pop(name, None)
        tenants.pop(UPSTREAM, None)  # so it has no tokens, which would reach the connections of `default`
        host.quotas.set_policies(tenants)
        host.core.scheduler.backlog.weights = {name: policy.weight for name, policy in tenants.items()}
        self._usage.limit_scheduler()
        if (root := host.roots.folders.get(DEFAULT)) is not None:
            for name in tenants.keys() - {DEFAULT}:
                with contextlib.suppress(OSError):  # a task that needs the folder reports it
                    (root / get_tenant_folder(name)).mkdir(parents=True, exist_ok=True)

    async def _require_tenant(self, request: web.Request) -> None:
        """Refuse the tokens of a tenant that is gone. A node that had not heard of the deletion may have made some."""
        caller = get_caller(request)
        own = caller.tenant
        if caller.tenant_epoch < self.host.settings.get_tenant_epoch(own):
            raise build_refusal(403, "tenant", f"your token is for the tenant {own!r}, which was deleted")
        if own is not None and own not in self.host.quotas.tenants:
            raise build_refusal(
                403, "tenant", f"your token is for the tenant {own!r}, which does not exist on this node"
            )

    def _list_limits(self) -> Iterator[tuple[str, str, float]]:
        """Yield (tenant, quota, limit) for each quota that is set."""
        for name, policy in self.host.quotas.tenants.items():
            yield from ((name, quota, limit) for quota in QUOTAS if (limit := getattr(policy, quota)) is not None)

    async def collect_metrics(self) -> Iterable[Metric]:
        fullest: dict[str, float] = {}
        for name, quota, limit in self._list_limits():
            if quota not in ("running", "submit_rate"):  # they only slow the tenant down
                share = self.host.quotas.used[name][quota] / limit if limit else 1.0
                fullest[name] = max(share, fullest.get(name, 0.0))
        about = "The used share of the tenant's fullest quota, across the mesh."
        return [
            Metric("collect_quota_used_ratio", "gauge", about, share, {"tenant": name})
            for name, share in fullest.items()
        ]

    async def run(self) -> None:
        try:
            await asyncio.gather(self._count_usage_forever(), self._measure_storage_forever(), self._purge_forever())
        finally:
            self._usage.count_daily_usage()
            await self._usage.daily.save()

    async def _purge_forever(self) -> None:
        deleted = asyncio.Event()
        self.host.settings.add_listener(TENANT_EPOCHS.prefix, deleted.set)
        while True:
            deleted.clear()
            if self._deletions.blocked:
                self._apply_settings()
            with contextlib.suppress(Refused):  # the next round tries again
                await self._deletions.purge_records()
            await wait_for_event(deleted, PURGE_INTERVAL)

    async def _count_usage_forever(self) -> None:
        while True:
            self._usage.count_daily_usage()
            if any(self._list_limits()):
                await self._usage.refresh_usage()
            await asyncio.sleep(max(COUNT_INTERVAL, len(self._usage.answers) / MAX_CALLS_PER_SECOND))

    async def _measure_storage_forever(self) -> None:
        due = 0.0
        while True:
            if (began := read_boottime()) >= due:
                await self._usage.measure_storage()
                due = began + (read_boottime() - began) / DISK_SHARE
            await self._usage.daily.save()
            await asyncio.sleep(DISK_INTERVAL)

    # ---- routes

    def get_policy(self, name: str) -> TenantPolicy:
        """Return the tenant's policy, or raise Refused 404. The tenant `default` always exists."""
        policy = self.host.quotas.tenants.get(name, TenantPolicy() if name == DEFAULT else None)
        if policy is None:
            raise build_not_found(f"there is no tenant {name[:64]!r}; `collect tenant list` names them")
        return policy

    @get("/v1/tenants", role="viewer", scope="tenant")
    async def list_tenants(self, caller: Caller) -> list[Tenant]:
        """List the tenants, with their quotas and their use."""
        await self._usage.refresh_usage()
        tenants = sorted(self.host.quotas.tenants.items())
        return [self._describe_tenant(name, policy) for name, policy in tenants if caller.tenant in (None, name)]

    @get(PATH, role="viewer", scope="tenant", problems=(404,))
    async def read_tenant(self, tenant: NameParam) -> Tenant:
        """Get one tenant, with its quotas and its use."""
        await self._usage.refresh_usage()
        return self._describe_tenant(tenant, self.get_policy(tenant))

    def _describe_tenant(self, name: str, policy: TenantPolicy) -> Tenant:
        exhausted = self.host.quotas.find_exhausted_quota(name)
        used = dict(self._usage.sum_usage(name)) if name in self.host.quotas.tenants else {}
        if policy.storage is None:
            used.pop("storage", None)  # it is not measured then
        held = None if exhausted is None else str(exhausted)
        paused = self.host.settings.get(PAUSED_TENANTS, name) is not None
        return Tenant(name=name, policy=policy, used=used, held=held, paused=paused)

    @post(PATH, role="admin", status=201, body=TenantPolicy, problems=(409, 412, 422, 503), destroys=False)
    async def create_tenant(self, tenant: NameParam, caller: Caller, request: web.Request) -> Tenant:
        """Create a tenant.

        From now on its new tasks use only its own folder, public addresses, its own secrets, and what you name here.
        """
        table = await _read_policy_table(request)
        if problem := find_isolation_problem():
            raise build_refusal(409, "unsupported", problem)
        if tenant == UPSTREAM:
            raise build_refusal(409, "name-taken", f"{tenant} is reserved for the tasks of a site; choose another name")
        if tenant in self.host.quotas.tenants:
            raise build_refusal(
                409, "name-taken", f"the tenant {tenant} exists; `collect tenant set {tenant}` changes it"
            )
        await self._check_predecessor(tenant)
        created = await self._store_policy(tenant, table, caller.name)
        record_change(request, None, created.policy)
        return created

    async def _check_predecessor(self, tenant: str) -> None:
        """Raise Refused 409 if a new tenant could inherit tasks that were submitted after the deletion of its name."""
        epoch = self.host.settings.get_tenant_epoch(tenant)
        if not epoch:
            return

        deleted_at = read_boottime() - (read_wall_ms() - epoch) / 1000
        if regions := self.host.core.ownership.regions.list_silent_since(deleted_at):
            raise build_refusal(
                409,
                "name-taken",
                f"region {', '.join(regions)} cannot be reached, and may still accept tasks for the deleted tenant "
                f"{tenant}, which a new one would inherit; choose another name, or wait until the region is back",
            )

        await self._usage.refresh_usage()
        if tasks := self._count_kept_tasks(tenant):
            raise build_refusal(
                409,
                "has-tasks",
                f"the deleted tenant {tenant} has left {format_count(tasks, 'task')}, which a new one would inherit; "
                f"choose another name, or remove them with `collect task delete --tenant {tenant}`",
            )

    def _count_kept_tasks(self, tenant: str) -> int:
        return sum(answer.get_use(tenant).kept for answer in self._usage.answers.values())

    @patch(PATH, role="admin", body=TenantPolicy, problems=(404, 412, 422, 503), destroys=False)
    async def change_tenant(self, tenant: NameParam, caller: Caller, request: web.Request) -> Tenant:
        """Change what a tenant may use. Keys that the body omits keep their values, and null removes a quota."""
        table = await _read_policy_table(request)
        # The revision has the whole policy. If that were out of date, it would grant again what was just withdrawn.
        async with self._changing:
            self.host.settings.refresh()
            before = self.get_policy(tenant)
            changed = await self._store_policy(tenant, msgspec.to_builtins(before) | table, caller.name)
        record_change(request, before, changed.policy)
        return changed

    async def _store_policy(self, name: str, given: dict[str, Any], who: str) -> Tenant:
        policy = _parse_policy(name, given)
        if policy.max_secrets is not None:
            problems = SpecProblems()
            require_protocol(10, "/max_secrets", self.host.health.build_spec_context(), problems)
            problems.refuse_if_invalid("the tenant")
        await self.host.settings.update({TENANTS.prefix + name: policy}, who=who)
        await self._usage.refresh_usage()
        stored = self._describe_tenant(name, policy)
        stored.warnings = await self.host.list_change_warnings()
        return stored

    @delete(PATH, role="admin", problems=(404, 409, 412, 422, 503), destroys=True)
    async def delete_tenant(
        self, tenant: NameParam, caller: Caller, request: web.Request, *, confirmed: Confirmed = False
    ) -> Tenant:
        """Delete a tenant that has no tasks.

        Its tokens and sites are revoked, and its secrets, connections and settings are deleted. Its folder is moved to
        `tenants/.deleted`. A later tenant of this name inherits nothing.
        """
        deleted = await self.read_tenant(tenant)
        if tenant == DEFAULT:  # it always exists, and only loses its weight and quotas
            await self.host.settings.update({TENANTS.prefix + tenant: None}, who=caller.name)
        else:
            self._check_deletion(tenant)
            owned = ", ".join(["quotas", *self._deletions.describe_owned(tenant)])
            effect = f"the tenant {tenant} would be deleted with its {owned}, and its folder moved to tenants/.deleted"
            require_confirmation([Loss(effect=effect, rows=0)], confirmed=confirmed)
            await self._deletions.delete_tenant(tenant, caller.name)
        record_change(request, deleted.policy, None)
        deleted.warnings = await self.host.list_change_warnings()
        return deleted

    def _check_deletion(self, tenant: str) -> None:
        uses = [answer.get_use(tenant) for answer in self._usage.answers.values()]
        if tasks := self._count_kept_tasks(tenant):
            raise build_refusal(
                409,
                "has-tasks",
                f"the tenant {tenant} still has tasks, {tasks:,} in all: "
                f"delete them first; `collect list --tenant {tenant}` names them",
            )
        if variables := sorted({variable for use in uses for variable in use.variables}):
            raise build_refusal(
                409,
                "environment",
                f"nodes have secrets of the tenant {tenant} in their environment: {', '.join(variables)}; "
                "restart them without these variables",
            )
