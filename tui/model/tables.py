"""Builds the tables of alerts, failures, runs, limits and conflicts, and says what the keys do on each row. Pure."""

from collections.abc import Iterable, Sequence

import msgspec
from rich.text import Text

from collect_node._plugin.faults import name_host, put_reason_first
from collect_node.region_status import name_conflict, summarize_conflict
from collect_node.schema.alerts import AlertStatus
from collect_node.schema.cluster import Conflict, ConflictChange, ResourceUse
from collect_node.schema.tasks import TERMINAL, FailureGroup, Run
from tui.model.formats import format_clock_time, format_duration, format_number, format_size, parse_time
from tui.model.snapshot import PageContent, PageRow
from tui.model.ui import BulkCommand, Command, ControlCommand, Link, Page, RowCommand
from tui.widgets.layout import join_texts, render_bar, render_plain, render_state
from tui.widgets.table import Column, name_column, number_column, text_column

FULL_SHARE = 0.9
"""A limit that is used to this share probably holds the work back."""
SILENCE = "2h"


def _build_table(columns: tuple[Column, ...], rows: Iterable[PageRow], if_empty: str) -> PageContent:
    return PageContent((render_plain(if_empty, "quiet"),), columns, tuple(rows))


def build_alert_table(alerts: Sequence[AlertStatus], now: float) -> PageContent:
    """Build the table of alerts, the open ones first. `now` is in seconds since 1970."""

    def build_row(alert: AlertStatus) -> PageRow:
        state: str = "resolving" if alert.resolving else alert.state
        commands: dict[str, Command] = {}
        if alert.state != "resolved":
            if alert.silenced:
                state = "silenced"
            elif alert.acknowledged_by:
                state = "acknowledged"
            commands["a"] = RowCommand("acknowledge", alert.id, f"acknowledge the alert {alert.id}")
            commands["m"] = RowCommand("silence", alert.id, f"mute the alert {alert.id} for {SILENCE}")

        severity = render_state(alert.severity, has_symbol=True)
        cells = (
            severity if alert.state != "resolved" else render_plain(severity.plain, "quiet"),
            render_state(state),
            render_plain(format_clock_time(alert.since.timestamp(), now)),
            render_plain(alert.id, "quiet"),
            render_plain(alert.summary),
        )
        task = next((example.task for example in alert.examples if example.task), None)
        return PageRow(cells, alert.summary, Link("task", task) if task else None, commands)

    columns = (Column("severity"), Column("state"), Column("since", drop_order=2), Column("id", drop_order=1))
    ordered = sorted(alerts, key=lambda alert: (alert.state == "resolved", alert.severity != "critical"))
    return _build_table((*columns, text_column("alert", min_width=36)), map(build_row, ordered), "There are no alerts.")


def build_failure_table(groups: Sequence[FailureGroup], now: float) -> PageContent:
    """Build the table of the causes for which tasks have failed."""

    def build_row(group: FailureGroup) -> PageRow:
        count = group.count or len(group.tasks)
        error = group.summary or group.cause
        names = [name for task, name in (group.tasks | group.labels).items() if name and name != task]
        cells = (
            render_plain(f"{count:,}", "bad"),
            render_plain(format_clock_time(parse_time(group.last_at), now)),
            render_plain(", ".join(group.hosts)),
            render_plain(", ".join(names[:3])),
            render_plain(put_reason_first(error)),
        )
        hosts = f"on {', '.join(group.hosts)}: " if group.hosts else ""
        retry = BulkCommand("retry", None, count, group.cause)
        return PageRow(cells, hosts + error, Link("tasks", cause=group.cause), {"r": retry})

    columns = (
        number_column("tasks"),
        Column("last", drop_order=2),
        Column("on", drop_order=1, min_width=10, max_width=24),
        Column("such as", drop_order=3, min_width=14, max_width=36),
        text_column("cause", min_width=36),
    )
    return _build_table(columns, map(build_row, groups), "No task has failed.")


def build_run_table(task: str, runs: Sequence[Run], now: float) -> PageContent:
    """Build the table of the runs of a task, the newest first. `runs` come oldest first."""
    has_due_times = any(run.due_at for run in runs)

    def build_row(run: Run) -> PageRow:
        started = parse_time(run.started_at) if run.started_at else None
        ended = parse_time(run.finished_at) if run.finished_at else None
        error = name_host(run.error, run.fault) if run.error else ""
        # The due time stays in the time zone of the task, because that is the day which the run has collected.
        due = [render_plain((run.due_at or "")[:16].replace("T", " "))] if has_due_times else []
        cells = (
            *due,
            render_plain("" if started is None else format_clock_time(started, now)),
            render_state(run.state, has_symbol=True),
            render_plain("" if started is None or ended is None else format_duration(ended - started)),
            render_plain(f"{run.records.written:,}"),
            render_plain(", ".join(run.hosts)),
            render_plain(error, "bad") if error else render_plain("; ".join(run.warnings), "warn"),
        )

        commands: dict[str, Command] = {}
        if run.state not in TERMINAL:
            commands["x"] = ControlCommand("cancel-run", (task,))
        elif run is runs[-1] and run.state != "succeeded":
            commands["r"] = ControlCommand("retry", (task,))
        return PageRow(cells, cells[-1].plain, Link(page=Page("log", task, run.id)), commands)

    due_columns = [Column("due")] if has_due_times else []
    columns = (
        *due_columns,
        Column("started"),
        Column("state"),
        number_column("took", 3),
        number_column("rows"),
        Column("on", drop_order=2, min_width=10, max_width=30),
        text_column("", 1),
    )
    return _build_table(columns, map(build_row, reversed(runs)), "It has not run yet.")


def build_limit_table(uses: Iterable[ResourceUse], tenant: str | None = None) -> PageContent:
    """Build the table of the limits, the fullest first. With a `tenant`, it has only the limits of that one."""

    def measure_share(use: ResourceUse) -> float:
        return use.used / use.limit if use.limit else 0.0

    def build_row(use: ResourceUse) -> PageRow:
        share = measure_share(use)
        waiting = use.backlog or use.waiting
        name = _name_limit(use)
        fill = "warn" if share >= FULL_SHARE else "idle"
        cells = (
            render_plain(name),
            render_bar(share, 8, fill) if use.limit else Text(),
            render_plain(describe_use(use)),
            render_plain(format_number(waiting), "warn") if waiting else Text(),
        )
        command = RowCommand("limit", use.setting, f"set the limit of {name} to")
        return PageRow(cells, f"The setting is {use.setting}.", commands={"t": command})

    shown = [use for use in uses if (use.limit or use.backlog) and tenant in (None, use.tenant)]
    shown.sort(key=lambda use: (not use.backlog, -round(measure_share(use), 1), use.scope == "node", use.name))
    columns = (name_column("limit"), Column("", drop_order=1), Column("use"), number_column("waiting", 2))
    return _build_table(columns, map(build_row, shown), "There are no limits.")


def _name_limit(use: ResourceUse) -> str:
    if use.scope == "target":
        return use.name
    if use.scope == "node":
        return use.name if use.resource == "shards" else f"a worker on {use.name}"
    return f"{use.scope} {use.name}" + (f" on {use.node}" if use.node else "")


def describe_use(use: ResourceUse) -> str:
    if not use.limit:
        return "it has no limit"
    if use.resource == "memory":
        return f"{format_size(use.used)} of {format_size(use.limit)}"
    if use.resource == "rate" and use.limit < 1:
        return f"{format_number(round(60 * use.used, 1))} of {format_number(round(60 * use.limit, 1))} requests/min"
    unit = {"rate": "requests/s", "permits": "requests at once", "shards": "jobs"}[use.resource]
    return f"{format_number(use.used)} of {format_number(use.limit)} {unit}"


def build_conflict_table(conflicts: Sequence[Conflict]) -> PageContent:
    """Build the table of the changes that have lost against concurrent ones."""

    def render_change(change: ConflictChange, style: str) -> Text:
        value = "" if change.value is None else f": {msgspec.json.encode(change.value).decode()}"
        return join_texts(
            [render_plain(change.region or change.node, "quiet"), render_plain(change.action + value, style)]
        )

    def build_row(conflict: Conflict) -> PageRow:
        # A token that a revoked token has created stays valid, so it must not be called lost.
        lost = render_change(conflict.lost, "warn")
        if conflict.kind == "token":
            lost = join_texts([render_plain("still valid:", "bad"), lost])
        cells = (render_plain(name_conflict(conflict)), render_change(conflict.kept, ""), lost)

        commands: dict[str, Command] = {}
        if conflict.may_dismiss:
            commands["d"] = RowCommand("dismiss", conflict.id, f"dismiss the conflict of {conflict.name}")
        return PageRow(cells, summarize_conflict(conflict), commands=commands)

    columns = (name_column("what"), Column("kept", min_width=16, max_width=60), text_column("lost"))
    return _build_table(columns, map(build_row, conflicts), "There are no conflicts.")
