"""Fetches the pages that cover the screen: more about one task or site, and the views that `:` opens."""

import time
from collections.abc import Awaitable, Callable, Iterable

from rich.syntax import Syntax
from rich.text import Text

from collect_node import AsyncClient
from collect_node._plugin.faults import name_host, put_reason_first
from collect_node.schema.cluster import Diagnosis
from collect_node.schema.targets import TargetItem, format_cursors, format_states
from collect_node.schema.tasks import LogEntry
from collect_node.site_status import describe_task_state
from tui.model import tables
from tui.model.formats import format_clock_time, parse_time
from tui.model.snapshot import PageContent, PageRow
from tui.model.ui import Page
from tui.widgets.layout import join_texts, render_plain, render_state
from tui.widgets.table import Column, name_column, number_column, text_column

MAX_TARGETS = 200


def _build_text(lines: Iterable[str], if_empty: str = "There are none.") -> PageContent:
    return PageContent(tuple(map(render_plain, lines)) or (render_plain(if_empty, "quiet"),))


async def _fetch_task_explanation(client: AsyncClient, page: Page) -> PageContent:
    return _build_text((await client.explain_task(page.ref)).reasons)


async def _fetch_errors(client: AsyncClient, page: Page) -> PageContent:
    return _build_text((await client.explain_task(page.ref)).errors)


async def _fetch_log(client: AsyncClient, page: Page) -> PageContent:
    """Fetch the log of the task, the newest entry first."""

    def render_entry(entry: LogEntry) -> Text:
        at = format_clock_time(parse_time(entry.at), time.time()) if entry.at else ""
        style = {"warning": "warn", "error": "bad"}.get(entry.level, "")
        return join_texts([render_plain(at, "quiet"), render_plain(entry.text, style)], "  ")

    entries = await client.get_task_log(page.ref, full=True, run=page.run)
    return PageContent(tuple(map(render_entry, entries))) if entries else _build_text([], "The log is empty.")


async def _fetch_runs(client: AsyncClient, page: Page) -> PageContent:
    return tables.build_run_table(page.ref, await client.list_runs(page.ref), time.time())


async def _fetch_definition(client: AsyncClient, page: Page) -> PageContent:
    """Fetch the task as its user would write it, without the fields that the node has added."""
    task = await client.get_task(page.ref)
    toml = await client.format_task(task.spec)
    code = "\n".join(render_plain(line).plain for line in toml.rstrip().split("\n"))
    # This theme has only the terminal's own colours, so it suits any background.
    highlighted = Syntax(code, "toml", theme="ansi_light", background_color="default").highlight(code)
    return PageContent(tuple(highlighted.split("\n")))


async def _fetch_targets(client: AsyncClient, page: Page) -> PageContent:
    def build_row(target: TargetItem) -> PageRow:
        note = put_reason_first(name_host(target.error, target.fault)) if target.error else format_cursors(target)
        success = format_clock_time(parse_time(target.last_success), time.time()) if target.last_success else "never"
        figures = map(render_plain, (success, f"{target.rows:,}", note))
        return PageRow((render_plain(target.id), render_state(target.state), *figures), f"{note}  ({summary})".strip())

    targets = await client.list_targets(page.ref, limit=MAX_TARGETS)
    summary = format_states(targets.states) + ("; `collect show --targets` has all" if targets.next else "")
    columns = (name_column("target"), Column("state"), Column("last success", drop_order=2), number_column("rows"))
    return PageContent((render_plain(summary),), (*columns, text_column("", 1)), tuple(map(build_row, targets.items)))


async def _fetch_failures(client: AsyncClient, _: Page) -> PageContent:
    return tables.build_failure_table((await client.summarize_failures()).groups, time.time())


async def _fetch_limits(client: AsyncClient, _: Page) -> PageContent:
    return tables.build_limit_table(await client.list_resources())


async def _fetch_alerts(client: AsyncClient, _: Page) -> PageContent:
    return tables.build_alert_table(await client.list_alerts(), time.time())


async def _fetch_conflicts(client: AsyncClient, _: Page) -> PageContent:
    return tables.build_conflict_table(await client.list_conflicts())


async def _fetch_diagnoses(client: AsyncClient, _: Page) -> PageContent:
    def build_row(result: Diagnosis) -> PageRow:
        cells = (render_state(result.state, has_symbol=True), render_plain(result.check), render_plain(result.what))
        return PageRow(cells, f"{result.what} → {result.remedy}" if result.remedy else "")

    results = sorted(await client.diagnose_nodes(), key=lambda result: result.state == "good")
    return PageContent((), (Column("state"), Column("check"), text_column("finding")), tuple(map(build_row, results)))


async def _fetch_tenants(client: AsyncClient, _: Page) -> PageContent:
    lines = []
    for tenant in await client.list_tenants():
        lines.append(f"{tenant.name}  weight {tenant.policy.weight:g}  {tenant.held or ''}")
        for quota, used in tenant.used.items():
            limit = getattr(tenant.policy, quota, None)
            lines.append(f"    {quota:<16} {used:,}" + ("" if limit is None else f" of {limit:,}"))
    return _build_text(lines, "There are no tenants. `collect tenant create NAME` adds one.")


async def _fetch_site(client: AsyncClient, page: Page) -> PageContent:
    site = await client.get_site(page.ref)
    tasks = [
        f"{task.name}  {describe_task_state(task)}  backlog {task.backlog_records:,}  "
        f"delivered {task.delivered_records:,}"
        for task in site.tasks
    ]
    head = f"{site.status}  last seen {site.last_seen or 'never'}  {site.address or ''}  {site.version or ''}"
    return _build_text([head, *(problem.text for problem in site.problems), "", *tasks])


PageFetcher = Callable[[AsyncClient, Page], Awaitable[PageContent]]
TASK_PAGES: dict[str, PageFetcher] = {
    "why": _fetch_task_explanation,
    "errors": _fetch_errors,
    "runs": _fetch_runs,
    "log": _fetch_log,
    "spec": _fetch_definition,
    "targets": _fetch_targets,
}
MESH_PAGES: dict[str, PageFetcher] = {
    "failures": _fetch_failures,
    "rates": _fetch_limits,
    "alerts": _fetch_alerts,
    "conflicts": _fetch_conflicts,
    "tenants": _fetch_tenants,
    "doctor": _fetch_diagnoses,
}
PAGES = TASK_PAGES | MESH_PAGES | {"site": _fetch_site}
