"""Puts a task and its parts into words: its endpoints, its tables, its shards and its sites. Pure."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from collect_node._plugin.faults import name_host, put_reason_first
from collect_node.plurals import format_count
from collect_node.schema.sites import Site
from collect_node.schema.targets import format_states
from collect_node.schema.tasks import ForecastRange, Shard, StreamDetail, Task, TaskEndpoint, describe_steps
from collect_node.site_status import PROBLEM_RULES, describe_task_state, format_summary
from tui.model.formats import format_counts, format_duration, format_number, parse_time
from tui.model.snapshot import Snapshot
from tui.model.ui import UiState


class StreamRow(NamedTuple):
    name: str
    state: str
    mode: str
    key: str
    cursor: str
    records: str
    lag: str
    note: str


class ShardRow(NamedTuple):
    id: str
    state: str
    node: str
    attempt: str
    span: str
    position: str
    records: str
    error: str


class SiteRow(NamedTuple):
    name: str
    status: str
    last_seen: str
    tasks: str
    backlog: str
    data_age: str
    buffer: str
    dead_letters: str
    note: str


def name_task(task: Task) -> str:
    """Return the name of a task, or else what it fetches."""
    return task.name or task.label or task.id


def describe_tasks(snapshot: Snapshot, refs: tuple[str, ...]) -> str:
    """Return the name of one task, or the number of several."""
    names = {task.id: name_task(task) for task in (*snapshot.tasks, snapshot.task) if task}
    names |= {task.task: task.name for site in snapshot.sites for task in site.tasks}
    if len(refs) != 1:
        return f"{len(refs):,} tasks"
    return names.get(refs[0]) or refs[0]


def describe_route(task: Task) -> str:
    """Say from which system to which a task copies, or which steps it runs."""
    if task.has_only_steps:
        return describe_steps(task)
    return f"{task.source.system} → {task.sinks[0].system}" if task.source and task.sinks else ""


def describe_next_run(task: Task, now: float) -> str:
    """Say when the next run starts, or return "" if none is planned. `now` is the time of the mesh."""
    if task.next_run_at is None:
        return "runs after other tasks" if task.state == "scheduled" and task.spec.get("after") else ""
    seconds = parse_time(task.next_run_at) - now
    return f"next run in {format_duration(seconds)}" if seconds >= 1 else "next run is due"


def explain_state(task: Task) -> str:
    """Return the reason for the task's state, or else the error of its run. An error names its host."""
    if task.status == "healthy" and task.reason_code == "last-run":  # the status says the same
        return ""
    if task.reason:
        return name_host(task.reason, task.reason_fault)
    if task.run and task.run.error:
        return name_host(task.run.error, task.run.fault)
    return ""


def describe_avoided_hosts(task: Task) -> list[str]:
    """Say on which hosts the task fails although it works on others, and why."""
    return [f"avoids {avoided.host}: {avoided.error}" for avoided in task.avoided_hosts if avoided.succeeded_on]


def find_error_on_host(task: Task, host: str) -> str | None:
    """Return the error with which the task has failed on this host, unless it has worked there since."""
    for avoided in task.avoided_hosts:
        if avoided.host == host:
            return avoided.error
    return task.last_error if task.last_fault and task.last_fault.host == host else None


def name_node(node: str | None, names: Mapping[str, str]) -> str:
    """Return the name of the node with this id, or else the id; "-" for no node."""
    return names.get(node or "", node or "-")


def describe_task(task: Task) -> str:
    """Sum up the sites, targets, lag and dead letters of a task, and what is wrong with it."""
    parts: list[str | None] = []
    if task.sites:
        parts.append(format_summary(task.sites))
    if task.targets:
        parts.append(format_states(task.targets.states))
    parts += [
        format_change_lag(task),
        _format_dead_letters(task.dead_letters),
        _format_task_remark(task) or explain_state(task),
        *describe_avoided_hosts(task),
    ]
    return put_reason_first("; ".join(filter(None, parts)))


def describe_stage_times(shards: Sequence[Shard]) -> str:
    """Say where the time of a run has gone, as in "source 92 %   sinks 8 %"; "" if nothing was measured."""
    seconds = Counter[str]()
    for shard in shards:
        seconds.update({stage: round(1000 * spent) for stage, spent in shard.seconds.items()})
    shares = {stage: round(100 * spent / seconds.total()) for stage, spent in (+seconds).most_common()}
    return "   ".join(f"{stage} {share} %" for stage, share in shares.items() if share)


def format_endpoint(endpoint: TaskEndpoint) -> str:
    return " ".join(filter(None, (endpoint.system, endpoint.place, endpoint.objects)))


def build_stream_rows(snapshot: Snapshot) -> list[StreamRow]:
    """Return a row for each stream of the open task, those with a problem first."""
    rows = [_build_stream_row(stream, snapshot.task) for stream in snapshot.streams]
    return sorted(rows, key=lambda row: (not row.note, row.name))


def _build_stream_row(stream: StreamDetail, task: Task | None) -> StreamRow:
    cursor = f"{stream.cursor_field} {format_position(stream.cursor)}" if stream.cursor_field else "-"
    key = ", ".join(stream.key) or "-"
    error = stream.error and name_host(stream.error, stream.fault)
    return StreamRow(
        name=stream.name or "(all)",
        state=stream.status or stream.state,
        mode=stream.mode or "-",
        key=key,
        cursor=cursor,
        records=format_number(stream.rows),
        lag=_format_stream_lag(stream, task),
        note="; ".join(filter(None, (error, _format_dead_letters(stream.dead_letters), *stream.warnings))),
    )


def _format_stream_lag(stream: StreamDetail, task: Task | None) -> str:
    """Format the replication lag of a stream, or else the age of its copy."""
    if stream.lag_s is not None:
        return format_duration(stream.lag_s)
    if stream.copied_at is None or task is None:
        return "-"
    return format_duration(parse_time(task.as_of) - parse_time(stream.copied_at))


def _format_dead_letters(count: int) -> str:
    return f"dead letters: {count:,}" if count else ""


def format_change_lag(task: Task) -> str:
    """Say how far a task is behind the log of its source, and how many tables do not follow it."""
    changes = task.changes
    if changes is None or changes.lag_s is None:
        return ""

    size = [] if changes.lag_bytes is None else [f"{format_number(changes.lag_bytes)} bytes"]
    tables = [format_counts(table.state for table in changes.tables)] if changes.tables else []
    return ", ".join([f"lag {format_duration(changes.lag_s)}", *size, *tables])


def classify_trouble(task: Task) -> str:
    """Return a word for a problem that the status does not show: "stopped", "unusual", a status of a site, or ""."""
    if task.sites is not None:
        return next((status for status in task.sites.statuses if status in PROBLEM_RULES), "")
    if task.changes and any(table.state == "stopped" for table in task.changes.tables):
        return "stopped"
    return "unusual" if task.state == "scheduled" and task.run and task.run.anomalies else ""


def _format_task_remark(task: Task) -> str:
    if task.late_s:
        return "; ".join(filter(None, (f"late by {format_duration(task.late_s)}", explain_state(task))))
    return "; ".join(anomaly.text for anomaly in task.run.anomalies) if task.run else ""


def describe_forecast(task: Task) -> dict[str, str]:
    """Return what earlier runs predict, keyed by label."""

    def format_band(band: ForecastRange, text: Callable[[float], str]) -> str:
        low = text(band.low)
        high = text(band.high)
        return low if low == high else f"{text(band.expected)} ({low} to {high})"

    if (forecast := task.forecast) is None:
        return {}
    details = {
        "expected": f"{format_band(forecast.records, format_number)} rows "
        f"in {format_band(forecast.seconds, format_duration)}"
    }
    if forecast.ends_in:
        details["ends in"] = format_band(forecast.ends_in, format_duration)
    return details


def build_shard_rows(snapshot: Snapshot) -> list[ShardRow]:
    """Return a row for each shard of the open task, unfinished ones first."""
    names = snapshot.node_names
    order = {state: rank for rank, state in enumerate(("running", "leased", "failed", "pending"))}
    ranked = sorted(snapshot.shards, key=lambda shard: (order.get(shard.state, 9), shard.id))
    return [
        ShardRow(
            id=shard.id,
            state=shard.state,
            node=name_node(shard.node, names),
            attempt=str(shard.attempt),
            span=format_span(shard.from_, shard.to),
            position=format_position(shard.position),
            records=format_number(shard.records.written),
            error=put_reason_first(name_host(shard.error, shard.fault)) if shard.error else "",
        )
        for shard in ranked
    ]


def list_shown_sites(snapshot: Snapshot, ui: UiState) -> list[Site]:
    """Return the sites on the screen. In the list of all sites, the filter matches names, statuses and labels."""
    sites = [site for site in snapshot.sites if ui.tenant in (None, site.tenant)]
    if ui.screen == "sites":
        for word in ui.filter.lower().split():
            sites = [site for site in sites if word in f"{site.name} {site.status} {_format_labels(site)}".lower()]
    return sites


def _format_labels(site: Site) -> str:
    return " ".join(f"{key}={value}" for key, value in site.labels.items())


def build_site_row(site: Site, as_of: str) -> SiteRow:
    """Build the row of a site. `as_of`: the time by the clock of the mesh."""
    last_seen = format_duration(parse_time(as_of) - parse_time(site.last_seen)) if site.last_seen else "never"
    tasks = describe_task_state(site.tasks[0]) if len(site.tasks) == 1 else str(len(site.tasks))
    buffer = f"{site.buffer_bytes / site.buffer_limit:.0%}" if site.buffer_limit else "-"
    return SiteRow(
        name=site.name,
        status=site.status,
        last_seen=last_seen,
        tasks=tasks,
        backlog=format_number(site.backlog_records),
        data_age="-" if site.data_age is None else format_duration(site.data_age),
        buffer=buffer,
        dead_letters=format_number(sum(task.dead_letters for task in site.tasks)),
        note=site.problems[0].text if site.problems else _format_labels(site),
    )


def format_position(value: Any, width: int = 24) -> str:
    """Format a position or bound as text of at most `width` characters; "-" for None."""
    text = _describe_value(value) or "-"
    return text if len(text) <= width else text[: width - 1] + "…"


def _describe_value(value: Any) -> str:
    """Describe a JSON value without its punctuation, and without the parts that are not set."""
    if isinstance(value, dict):
        return ", ".join(f"{key} {text}" for key, each in value.items() if (text := _describe_value(each)))
    if isinstance(value, list):
        return ", ".join(filter(None, map(_describe_value, value)))
    return "" if value is None else str(value)


def format_span(start: Any, end: Any) -> str:
    """Format the bounds of a shard.

    The end of a shard of a database holds its last key as `to`, among details for the reader. The end of a shard with
    several files lists them.
    """
    if isinstance(end, dict):
        end = end.get("to", end.get("until"))
    elif start is None and _is_file_list(end):
        return format_count(len(end), "file")

    if start is None and end is None:
        return "all"
    return f"{format_position('start' if start is None else start)} .. {format_position('end' if end is None else end)}"


def _is_file_list(end: Any) -> bool:
    """Check whether the end of a shard lists several files."""
    if not isinstance(end, list) or len(end) <= 1:
        return False
    return all(isinstance(part, list) and len(part) == 3 for part in end)
