"""Views that are lines of text: more about one task, and the views that `:` opens."""

from collections.abc import Awaitable, Callable
from datetime import datetime

import msgspec
from rich.cells import cell_len, set_cell_size

from collect_node import AsyncClient
from collect_node.plugin.faults import name_host
from collect_node.plurals import format_count
from collect_node.region_status import format_conflict
from collect_node.schema.targets import format_cursors, format_states
from collect_node.schema.tasks import FailureGroup, Run
from collect_node.site_status import describe_task_state
from tui.runs import format_interval
from tui.task_batches import describe_rate_key, list_rate_keys


async def _fetch_task_explanation(client: AsyncClient, ref: str) -> list[str]:
    return (await client.explain_task(ref)).reasons


async def _fetch_errors(client: AsyncClient, ref: str) -> list[str]:
    return (await client.explain_task(ref)).errors


async def _fetch_task_events(client: AsyncClient, ref: str) -> list[str]:
    """Fetch the events of the task, newest first."""
    return [f"{entry.at}  {entry.text}".strip() for entry in await client.get_task_log(ref, full=True)]


async def _fetch_runs(client: AsyncClient, ref: str) -> list[str]:
    """Fetch the runs of the task, newest first, each with its error below it."""
    lines = []
    for run in reversed(await client.list_runs(ref)):
        lines.append(_format_run(run))
        if run.error:
            lines.append(f"  {name_host(run.error, run.fault)}")
    return lines


def _format_run(run: Run) -> str:
    start = f"{datetime.fromisoformat(run.started_at).astimezone():%Y-%m-%d %X}" if run.started_at else "-"
    duration = format_interval(run.started_at, run.finished_at) if run.started_at and run.finished_at else "-"
    rows = format_count(run.records.written, "row")
    return f"{start:<19}  {run.state:<9}  {duration:>4}  {rows:>14}  {', '.join(run.hosts)}"


async def _fetch_spec(client: AsyncClient, ref: str) -> list[str]:
    return msgspec.json.format(msgspec.json.encode((await client.get_task(ref)).spec)).decode().splitlines()


async def _fetch_targets(client: AsyncClient, ref: str) -> list[str]:
    page = await client.list_targets(ref, limit=200)
    width = max((cell_len(target.id) for target in page.items), default=0)
    lines = [
        f"{set_cell_size(target.id, width)}  {target.state:<9}  last success {target.last_success or 'never':<24}  "
        f"wrote {target.rows:<9,}  {name_host(target.error, target.fault) if target.error else format_cursors(target)}"
        for target in page.items
    ]
    hint = "; `collect show --targets` has all" if page.next else ""
    return [format_states(page.states) + hint, *lines]


async def _fetch_failures(client: AsyncClient, _: str) -> list[str]:
    return [_format_failure_group(group) for group in (await client.summarize_failures()).groups]


def _format_failure_group(group: FailureGroup) -> str:
    hosts = f"on {', '.join(group.hosts)}: " if group.hosts else ""
    names = " ".join(list(group.tasks.values())[:3])
    return f"{group.count or len(group.tasks):>5,}  {hosts}{group.summary or group.cause}  [{names}]"


async def _fetch_rate_keys(client: AsyncClient, _: str) -> list[str]:
    return [describe_rate_key(use) for use in list_rate_keys(await client.list_resources())]


async def _fetch_diagnoses(client: AsyncClient, _: str) -> list[str]:
    diagnoses = await client.diagnose_nodes()
    return [
        f"{result.state:<8} {result.check:<13} {'; '.join(filter(None, (result.what, result.remedy)))}"
        for result in diagnoses
    ]


async def _fetch_alerts(client: AsyncClient, _: str) -> list[str]:
    alerts = await client.list_alerts()
    states = ("resolving" if alert.resolving else alert.state for alert in alerts)
    return [
        f"{alert.id}  {'silenced' if alert.silenced else state:<9} {alert.summary}"
        for alert, state in zip(alerts, states, strict=True)
    ]


async def _fetch_conflicts(client: AsyncClient, _: str) -> list[str]:
    conflicts = await client.list_conflicts()
    lines = [line for conflict in conflicts for line in format_conflict(conflict)]
    if any(conflict.may_dismiss for conflict in conflicts):
        lines.append("`collect cluster --dismiss ID` removes a conflict from this list")
    return lines or ["no conflicts"]


async def _fetch_tenants(client: AsyncClient, _: str) -> list[str]:
    lines = []
    for tenant in await client.list_tenants():
        lines.append(f"{tenant.name}  weight {tenant.policy.weight:g}  {tenant.held or ''}")
        for quota, used in tenant.used.items():
            limit = getattr(tenant.policy, quota, None)
            lines.append(f"    {quota:<16} {used:,}" + ("" if limit is None else f" of {limit:,}"))
    return lines


async def _fetch_site(client: AsyncClient, name: str) -> list[str]:
    site = await client.get_site(name)
    tasks = [
        f"{task.name}  {describe_task_state(task)}  backlog {task.backlog_records:,}  "
        f"delivered {task.delivered_records:,}"
        for task in site.tasks
    ]
    head = f"{site.status}  last seen {site.last_seen or 'never'}  {site.address or ''}  {site.version or ''}"
    return [head, *(problem.text for problem in site.problems), "", *tasks]


PageFetcher = Callable[[AsyncClient, str], Awaitable[list[str]]]
TASK_PAGES: dict[str, PageFetcher] = {
    "why": _fetch_task_explanation,
    "errors": _fetch_errors,
    "runs": _fetch_runs,
    "log": _fetch_task_events,
    "spec": _fetch_spec,
    "targets": _fetch_targets,
}
SITE_PAGES: dict[str, PageFetcher] = {"site": _fetch_site}
MESH_PAGES: dict[str, PageFetcher] = {
    "failures": _fetch_failures,
    "rates": _fetch_rate_keys,
    "alerts": _fetch_alerts,
    "conflicts": _fetch_conflicts,
    "tenants": _fetch_tenants,
    "doctor": _fetch_diagnoses,
}
