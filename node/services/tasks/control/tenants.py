"""Pauses and resumes a tenant. The pause is one setting of the mesh, so it also holds back tasks that come later."""

import asyncio

import msgspec

from collect_node.plurals import format_count
from collect_node.schema.cluster import MatchCount
from collect_node.schema.tasks import Task
from node.base.calls import Call, handles
from node.base.clock import read_boottime, read_wall_ms
from node.base.problems import build_refusal
from node.config.setting import PAUSED_TENANTS, TenantPause
from node.core.scheduling.suspensions import Suspension, list_ended_pauses
from node.core.task_view import TaskReader
from node.replication_slots import SourceReleases
from node.security.revisions import UNSET
from node.service import ServiceHost
from node.spec.diff_tasks import is_diff_task_name

CONFIRM_TIMEOUT = 2.0
"""Seconds within which a node must have applied a pause or a resume."""
POLL_INTERVAL = 0.02


class TenantTasks(msgspec.Struct, kw_only=True):
    """The unfinished tasks of a tenant in the slots of one steward.

    `following`: how many run or wait as their tenant does. `paused`: how many have a pause of their own.
    `holding_slots`: the tasks whose source may have a replication slot.
    """

    following: int = 0
    paused: int = 0
    holding_slots: list[Task] = []


class ConfirmTenantPause(Call[TenantTasks], name="confirm-tenant-pause"):
    """Any node -> all nodes: answer once this node applies the pause of a tenant, or its end."""

    tenant: str
    paused: bool


class TenantPauses:
    def __init__(self, host: ServiceHost, releases: SourceReleases) -> None:
        self._host = host
        self._releases = releases
        host.core.scheduler.list_tenant_pauses = self._list_ended_pauses
        host.settings.add_listener(PAUSED_TENANTS.prefix, self._apply_settings)

    def _list_ended_pauses(self, tenant: str) -> list[Suspension]:
        """Read the pauses from the history of the setting, so that a later steward knows them too."""
        settings = self._host.settings
        key = PAUSED_TENANTS.prefix + tenant
        if key not in settings.current:
            return []
        revisions = (revision for revision in settings.applied if key in revision.edits)
        return list_ended_pauses((revision.at_ms, revision.edits[key].value != UNSET) for revision in revisions)

    def _apply_settings(self) -> None:
        pauses = self._host.settings.get_all_values(PAUSED_TENANTS)
        tenants = {tenant: pause.by for tenant, pause in pauses.items()}
        self._host.core.set_paused_tenants(tenants, read_boottime(), read_wall_ms())
        self._host.driver.flush_soon()

    def has_paused_each_task(self, tenant: str) -> bool:
        """Check whether the pause of a tenant may be stored in each of its tasks."""
        settings = self._host.settings
        settings.refresh()
        if (pause := settings.get(PAUSED_TENANTS, tenant)) is not None:
            return pause.each_task
        # If the setting was never used, only its tasks can hold a pause of the tenant. Otherwise the request is a
        # repetition, which must leave the tasks with their own pause alone.
        return PAUSED_TENANTS.prefix + tenant not in settings.current

    async def set_paused(self, tenant: str, *, paused: bool, who: str, each_task: bool) -> MatchCount:
        """Pause or resume a tenant, and wait until the nodes have applied that. Raises Refused.

        `each_task`: the caller also resumes each task.
        """
        host = self._host
        host.settings.refresh()
        earlier = host.settings.get(PAUSED_TENANTS, tenant) or TenantPause()
        pause = TenantPause(by=who, each_task=earlier.each_task) if paused else None
        await host.settings.update({PAUSED_TENANTS.prefix + tenant: pause}, who=who)

        nodes = list(host.core.ownership.get_live_nodes())
        answers = await host.collect_outcomes(ConfirmTenantPause(tenant, paused), within=CONFIRM_TIMEOUT, nodes=nodes)
        confirmed = [answer for _, answer in answers if isinstance(answer, TenantTasks)]
        result = MatchCount(told=sum(tasks.following for tasks in confirmed))
        if paused:
            result.unconfirmed = [name for name, answer in answers if isinstance(answer, Exception)]
        if not each_task:
            result.warnings = await self._list_warnings(tenant, confirmed, paused=paused)
        return result

    async def _list_warnings(self, tenant: str, confirmed: list[TenantTasks], *, paused: bool) -> list[str]:
        warnings = []
        if paused:
            for task in (task for tasks in confirmed for task in tasks.holding_slots):
                texts = await self._releases.settle_source("pause", task, task)
                warnings += [f"{task.name or task.id}: {text}" for text in texts]
        elif count := sum(tasks.paused for tasks in confirmed):
            remedy = f"`collect task resume --tenant {tenant}` ends that too"
            warnings.append(f"the separate pause of {format_count(count, 'task')} continues; {remedy}")
        return warnings

    @handles
    async def _confirm_pause(self, call: ConfirmTenantPause) -> TenantTasks:
        host = self._host
        deadline = read_boottime() + CONFIRM_TIMEOUT
        host.settings.refresh()
        # The setting travels by gossip, so it may arrive after this call.
        while (call.tenant in host.core.scheduler.paused_tenants) != call.paused:
            if read_boottime() > deadline:
                raise build_refusal(503, "comparing", "the setting has not reached this node", retry_after=1.0)
            await asyncio.sleep(POLL_INTERVAL)
            host.settings.refresh()

        host.driver.flush()
        return self._count_tasks(call.tenant)

    def _count_tasks(self, tenant: str) -> TenantTasks:
        core = self._host.core
        tasks = TenantTasks()
        for groups in core.scheduler.bulk.values():
            tasks.following += sum(len(group) for group in groups if group.tenant == tenant)

        for task in core.scheduler.tasks.values():
            if task.tenant != tenant or is_diff_task_name(task.submission.name):
                continue
            if task.desired.has_own_pause:
                tasks.paused += 1
                continue
            tasks.following += 1
            if task.facts.runs and self._releases.may_hold_slot(task.effective.spec):
                tasks.holding_slots.append(TaskReader(core, task.id, read_wall_ms()).describe_task())
        return tasks
