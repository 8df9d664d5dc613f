"""Turns a snapshot of the mesh into sorted and filtered rows. Pure: no clock, no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple

import msgspec

from collect_node.plugin.faults import name_host, put_reason_first
from collect_node.plurals import format_count
from collect_node.region_status import choose_node_state, describe_takeover, list_unreachable_regions
from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import CONFLICTS, Cluster, Node, ResourceUse
from collect_node.schema.sites import Site
from collect_node.schema.targets import format_states
from collect_node.schema.tasks import (
    TASK_STATES,
    ForecastRange,
    Shard,
    StreamDetail,
    Task,
    TaskEndpoint,
    describe_steps,
)
from collect_node.site_status import PROBLEM_RULES, describe_task_state, format_summary
from tui import runs

Screen = Literal["cluster", "nodes", "node", "task", "sites", "batches", "batch"]
SORTS = ("state", "name", "rate", "progress", "priority")
STATE_ORDER = (("running",), ("failed", "partial"), ("pending", "paused", "scheduled"), ("succeeded", "cancelled"))
"""The order by state."""
HISTORY_LENGTH = 48
STALE_AGE = 8
"""Seconds after which the age of the data is highlighted. It is longer than any pause between two fetches."""
LOW_DISK_SHARE = 0.1
SPARKS = " ▁▂▃▄▅▆▇█"


class TextPage(NamedTuple):
    """A view of `tui.pages`, "events" or "warnings". `ref`: the task or the site that it is about."""

    name: str
    ref: str = ""


class ControlCommand(NamedTuple):
    """Do `action` to the tasks with these ids: one of `keys.ACTIONS`, resume, retry, priority=N or rate=N.

    `site`: only at this site. `losses`: what the node says that it would destroy; confirming the command accepts that.
    """

    action: str
    refs: tuple[str, ...]
    site: str | None = None
    losses: str = ""


class TaskBatchRef(NamedTuple):
    tenant: str
    name: str


class TaskBatchCommand(NamedTuple):
    """Do `action` to the tasks of a batch: pause, resume, retry, cancel or delete.

    `tasks`: how many that were when the user asked. `cause`: only those that have failed for it.
    `losses`: as in `ControlCommand`.
    """

    action: str
    batch: TaskBatchRef
    tasks: int
    cause: str | None = None
    losses: str = ""


Command = ControlCommand | TaskBatchCommand


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The latest data from the mesh. `fetched`: when, in seconds of the caller's clock; None before the first answer.

    `task`, `streams`, `shards`: the open task. `history`: records/s of the last answers, oldest first.
    `url`: the node that answered. `trouble`: why the last attempt failed; None if it succeeded.
    `lines`: the text of `page`.
    `sites`: those of the open task, or else all, with problems first.
    `batches`: the first ones of their list; `are_batches_complete` is false if a node has not answered.
    `batch`: the open one. `tasks_of`: the `task_scope` for which `tasks` were fetched.
    `rate_keys`: those with a backlog.
    """

    cluster: Cluster | None = None
    tasks: tuple[Task, ...] = ()
    task: Task | None = None
    streams: tuple[StreamDetail, ...] = ()
    shards: tuple[Shard, ...] = ()
    events: tuple[str, ...] = ()
    history: tuple[float, ...] = ()
    fetched: float | None = None
    url: str = ""
    trouble: str | None = None
    page: TextPage | None = None
    lines: tuple[str, ...] = ()
    sites: tuple[Site, ...] = ()
    batches: tuple[BatchStatus, ...] = ()
    are_batches_complete: bool = True
    batch: BatchStatus | None = None
    tasks_of: tuple[TaskBatchRef | None, str | None] = (None, None)
    rate_keys: tuple[ResourceUse, ...] = ()

    @property
    def nodes(self) -> list[Node]:
        return self.cluster.nodes if self.cluster else []

    @property
    def has_sites(self) -> bool:
        return bool(self.cluster and self.cluster.sites)

    @property
    def node_names(self) -> dict[str, str]:
        return {node.id: node.name for node in self.nodes}


class UiState(msgspec.Struct, frozen=True, kw_only=True):
    """What the user looks at. `ref`: the node or task drilled into; `focus`: the list that arrows move in.

    `typing`: the filter as it is being typed, None when it is not. `command`: the same for what follows `:`.
    `unconfirmed`: what the user must confirm. `page`: covers the screen; `scroll` is its first line. `marks`: ids of
    tasks. `mesh`: which of the `meshes` is shown. `cursor_before`: the row of the list to which Esc returns.
    `batch`: the open batch, from which Esc returns to `screen_before`. `cause`: list only its tasks with this failure.
    On its screen, the focus "causes" is on the batch itself, or on one cause of its failures.
    """

    screen: Screen = "cluster"
    ref: str = ""
    focus: Literal["members", "tasks", "streams", "sites", "batches", "causes"] = "tasks"
    cursor: int = 0
    cursor_before: int = 0
    filter: str = ""
    typing: str | None = None
    sort: str = "state"
    help: bool = False
    unconfirmed: Command | None = None
    command: str | None = None
    page: TextPage | None = None
    scroll: int = 0
    marks: frozenset[str] = frozenset()
    tenant: str | None = None
    message: str = ""
    readonly: bool = False
    mesh: int = 0
    meshes: int = 1
    batch: TaskBatchRef | None = None
    cause: str | None = None
    screen_before: Screen = "cluster"

    @property
    def task_scope(self) -> tuple[TaskBatchRef | None, str | None]:
        return self.batch, self.cause


class Tab(NamedTuple):
    """A short status of one of several meshes. `active`: this mesh is on the screen."""

    title: str
    unhealthy: bool
    active: bool


class Header(NamedTuple):
    health: str
    unhealthy: bool
    tasks_per_s: str
    records_per_s: str
    backlog: str
    eta: str
    spark: str
    states: str
    source: str
    age: str
    stale: bool
    warnings: tuple[str, ...]
    hint_lines: tuple[str, ...]


class RunRow(NamedTuple):
    id: str
    name: str
    state: str
    region: str
    slots: str
    cpu: float | None
    memory: str
    running: str
    queued: str
    rate: str
    note: str
    disk_free: str
    is_disk_low: bool
    failures: float | None


class TaskRow(NamedTuple):
    """One row of the table of tasks.

    `trouble`: a word for a problem that the state does not show: stopped, unusual, or that of a site.
    `route`: `source` and `sink` in short, for a narrow screen. `recent`: the states of the last runs, oldest first.
    `is_batched`: it is in a batch, and has no name. `name` then says what it fetches.
    """

    id: str
    name: str
    state: str
    mode: str
    priority: str
    progress: float | None
    records: str
    rate: str
    eta: str
    steward: str
    note: str
    trouble: str
    source: str = "-"
    sink: str = "-"
    route: str = "-"
    host: str = "-"
    last_run: str = "-"
    next_run: str = "-"
    recent: tuple[str, ...] = ()
    is_batched: bool = False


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


def build_header(snapshot: Snapshot, now: float) -> Header:
    """Build the top lines. Before the first response, they say so."""
    cluster = snapshot.cluster
    age = None if snapshot.fetched is None else max(0.0, now - snapshot.fetched)
    is_stale = age is None or age > STALE_AGE or snapshot.trouble is not None
    header = Header(
        health="no answer yet",
        unhealthy=True,
        tasks_per_s="0",
        records_per_s="0",
        backlog="0",
        eta=_format_backlog_eta(snapshot),
        spark=format_sparkline(snapshot.history),
        states="",
        source=snapshot.url,
        age="" if age is None else f"{age:.0f} s ago",
        stale=is_stale,
        warnings=(snapshot.trouble,) if snapshot.trouble else (),
        hint_lines=(),
    )
    return header if cluster is None else _add_cluster(header, cluster)


def _add_cluster(header: Header, cluster: Cluster) -> Header:
    """Fill in the parts of the header that come from the mesh's answer."""
    health = f"{sum(node.state == 'alive' for node in cluster.nodes)}/{len(cluster.nodes)} nodes"
    problem = _name_problem(cluster)
    if problem:
        health += f", {problem}"
    members = [node for node in cluster.nodes if node.state != "left"]
    are_nodes_ready = all(node.state == "alive" and node.ready for node in members)

    return header._replace(
        health=health,
        unhealthy=bool(problem) or not are_nodes_ready,
        tasks_per_s=format_number(cluster.tasks_per_s),
        records_per_s=format_number(cluster.records_per_s),
        backlog=format_number(cluster.backlog),
        states=_format_states(cluster),
        warnings=(*header.warnings, *filter(None, cluster.warnings)),
        hint_lines=tuple(line for hint in cluster.hints for line in (f"hint: {hint.what}", f"  {hint.remedy}")),
    )


def _name_problem(cluster: Cluster) -> str:
    """Say what is unwell, so that the problem of a task is not taken for one of the nodes."""
    unreachable = list_unreachable_regions(cluster)
    if len(unreachable) == 1:
        return f"{unreachable[0].name} unreachable"
    if unreachable:
        return f"{len(unreachable)} regions unreachable"

    health = cluster.health
    if health is None or health.state == "good":
        return ""
    # The verdict is about the data. "failed": tasks are failing, have stopped, or differ from their sources.
    if cluster.verdict is not None and cluster.verdict.tone == "failed":
        return cluster.verdict.label.lower()

    concerns = [concern for concern in health.concerns if concern.code != CONFLICTS]
    if health.concerns and not concerns:  # the mesh has decided its conflicts, and the line of states counts them
        return ""
    of_nodes = [concern for concern in concerns if not concern.id.startswith("alert ")]
    if concerns and not of_nodes:
        return format_count(len(concerns), "alert")
    return "mesh failing" if any(concern.failing for concern in of_nodes) else "mesh impaired"


def _format_states(cluster: Cluster) -> str:
    counts = [f"{cluster.tasks[state]:,} {state}" for state in TASK_STATES if cluster.tasks.get(state)]
    if cluster.verdict is not None:
        counts.insert(0, f"{cluster.verdict.headline}.")
    if cluster.sites:
        counts.append(f"{format_count(cluster.sites, 'site')} (:sites)")

    # These come first, because a narrow screen cuts off the end of the line.
    news = [f"Region {region.name}: {describe_takeover(region)}." for region in list_unreachable_regions(cluster)]
    if cluster.conflict_count:
        news.append(f"{format_count(cluster.conflict_count, 'conflict')} (:conflicts)")
    return "  ".join([*news, *counts])


def build_tab(number: int, name: str, snapshot: Snapshot, now: float, *, active: bool) -> Tab:
    """Build the tab of a mesh. `number`: the key that selects it."""
    row = build_header(snapshot, now)
    warned = f", {format_count(len(row.warnings), 'warning')}" if row.warnings else ""
    return Tab(f"{number} {name}: {row.health}{warned}", row.unhealthy or row.stale, active)


def _format_backlog_eta(snapshot: Snapshot) -> str:
    cluster = snapshot.cluster
    if cluster is None or not cluster.backlog or cluster.tasks_per_s <= 0:
        return "-"
    if any(batch and batch.outages for batch in (snapshot.batch, *snapshot.batches)):
        return "-"  # the rate does not apply to tasks that wait
    return format_duration(cluster.backlog / cluster.tasks_per_s)


def build_member_rows(snapshot: Snapshot) -> list[RunRow]:
    """Return a row for every member, sorted by name."""
    cluster = snapshot.cluster
    if cluster is None:
        return []
    return [_build_member_row(node, cluster) for node in sorted(cluster.nodes, key=lambda node: (node.name, node.id))]


def _describe_drain(node: Node) -> str | None:
    if not node.draining:
        return None
    if node.drain is None:
        return "draining"
    left = (
        f"draining: {format_count(node.drain.copies, 'copy', 'copies')}, "
        f"{format_count(node.drain.slots, 'slot')}, {format_count(node.drain.running, 'job')} left"
    )
    return "drained" if node.drain.done else left


def _build_member_row(node: Node, cluster: Cluster) -> RunRow:
    load = node.load
    state = choose_node_state(node, cluster)
    remarks = [
        _describe_drain(node),
        "paused" if node.paused else None,
        None if node.ready else "not ready",
        node.reason,
    ]
    slots = format_number(node.slots)
    rate = format_number(load.get("written_per_s", load.get("records_per_s", 0)))
    if state == "unreachable":  # it may be working, so zeros and "not ready" would be guesses
        remarks = []
        slots = "-"
        rate = "-"

    return RunRow(
        id=node.id,
        name=node.name,
        state=state,
        region=f"{node.region}/{node.zone}" if node.zone else node.region,
        slots=slots,
        cpu=min(1.0, max(0.0, load["cpu"])) if "cpu" in load else None,
        memory=f"{load['rss'] / 2**20:,.0f} MB" if "rss" in load else "-",
        running=format_number(load.get("running")),
        queued=format_number(load.get("queued")),
        rate=rate,
        note=", ".join(filter(None, remarks)),
        disk_free=format_size(load.get("disk_free")),
        is_disk_low=load.get("disk_free", 0) < LOW_DISK_SHARE * load.get("disk_total", 0),
        failures=load.get("failed_jobs"),
    )


def build_task_rows(snapshot: Snapshot, ui: UiState) -> list[TaskRow]:
    """Return the sorted rows of the tasks that match the filter in their id, name, label, tenant, state or nodes."""
    names = snapshot.node_names
    matching = list(snapshot.tasks) if snapshot.tasks_of == ui.task_scope else []
    if ui.screen == "node":
        matching = [task for task in matching if _concerns_node(task, ui.ref, names.get(ui.ref, ""))]
    for word in ui.filter.lower().split():
        matching = [task for task in matching if any(word in text for text in _list_searchable_texts(task, names))]
    return [build_task_row(task, names) for task in sorted(matching, key=lambda task: _make_sort_key(task, ui.sort))]


def _concerns_node(task: Task, node: str, name: str) -> bool:
    return task.steward == node or name in task.hosts or runs.find_error_on_host(task, name) is not None


def format_list_title(snapshot: Snapshot, shown: int) -> str:
    """Say how many tasks the list has, and how many the mesh has."""
    total = sum(snapshot.cluster.tasks.values()) if snapshot.cluster else 0
    return f"tasks  {shown:,} of {max(shown, total):,}"


def name_task(task: Task) -> str:
    """Return the name of a task, or else what it fetches."""
    return task.name or task.label or task.id


def describe_tasks(snapshot: Snapshot, refs: Sequence[str]) -> str:
    """Return the name of one task, or the number of several."""
    names = {task.id: name_task(task) for task in snapshot.tasks}
    names |= {task.task: task.name for site in snapshot.sites for task in site.tasks}
    if len(refs) != 1:
        return f"{len(refs):,} tasks"
    return names.get(refs[0]) or refs[0]


def get_page_lines(snapshot: Snapshot, page: TextPage) -> tuple[str, ...]:
    if page.name == "events":
        return snapshot.events[::-1] or ("none yet",)
    if page.name == "warnings":
        header = build_header(snapshot, 0)
        return (*header.warnings, *header.hint_lines) or ("none",)
    return (snapshot.lines or ("none",)) if snapshot.page == page else ("asking…",)


def _list_searchable_texts(task: Task, names: dict[str, str]) -> tuple[str, ...]:
    steward = names.get(task.steward or "", task.steward or "")
    states = f"{task.state} {task.status} {_get_listed_state(task)}"
    return tuple(text.lower() for text in (task.id, name_task(task), task.tenant, states, steward, *task.hosts))


def _get_listed_state(task: Task) -> str:
    """Return the state under which the nodes list the task."""
    return "failed" if task.status == "failing" else task.state


def _make_sort_key(task: Task, sort: str) -> Any:
    """Return the sort key. Equal tasks stay in the order of the nodes, so rows keep their places when more arrive."""
    rate, progress = (task.run.rate, task.run.progress) if task.run else (0, 0)
    return {
        "state": [_get_listed_state(task) not in states for states in STATE_ORDER],
        "name": task.name or task.id,
        "rate": -(rate or 0),
        "progress": -(progress or 0),
        "priority": -task.priority,
    }[sort]


def build_task_row(task: Task, names: dict[str, str]) -> TaskRow:
    """Build the row of a task. `names`: node id -> name."""
    run = task.run
    records = run.records.written if run else None
    if task.sites:
        records = task.sites.delivered_records
    rate = f"{format_number(run.rate)}/s" if run and run.rate is not None and not run.finished_at else "-"
    eta = format_duration(run.eta_s) if run and run.eta_s is not None else "-"

    source = format_endpoint(task.source) if task.source else "-"
    sinks = ", ".join(map(format_endpoint, task.sinks)) or "-"
    route = f"{task.source.system} → {task.sinks[0].system}" if task.source and task.sinks else "-"
    if task.has_only_steps:
        route = source = describe_steps(task)
        rate = "-"

    note = _format_task_note(task)
    return TaskRow(
        id=task.id,
        name=name_task(task),
        state=task.status or task.state,
        mode=task.mode,
        priority=str(task.priority),
        progress=run.progress if run else None,
        records="-" if task.has_only_steps else format_number(records),
        rate=rate,
        eta=eta,
        steward=_name_node(task.steward, names),
        note=note if task.name else put_reason_first(note),
        trouble=_classify_task_trouble(task),
        source=source,
        sink=sinks,
        route=route,
        host=runs.format_hosts(task.hosts),
        last_run=runs.format_last_run(task),
        next_run=runs.format_next_run(task),
        recent=tuple(ended.state for ended in task.recent_runs),
        is_batched=bool(task.batch) and not task.name,
    )


def _name_node(node: str | None, names: dict[str, str]) -> str:
    """Return the name of the node with this id, or else the id; "-" for no node."""
    return names.get(node or "", node or "-")


def _format_task_note(task: Task) -> str:
    """Sum up the sites, targets, lag and dead letters of a task, and what is wrong with it."""
    parts: list[str | None] = []
    if task.sites:
        parts.append(format_summary(task.sites))
    if task.targets:
        parts.append(format_states(task.targets.states))
    parts += [
        format_change_lag(task),
        _format_dead_letters(task.dead_letters),
        _format_task_remark(task) or runs.explain_state(task),
        *runs.describe_avoided_hosts(task),
    ]
    return "; ".join(filter(None, parts))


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
    age = datetime.fromisoformat(task.as_of) - datetime.fromisoformat(stream.copied_at)
    return format_duration(max(0, age.total_seconds()))


def _format_dead_letters(count: int) -> str:
    return f"dead letters: {count:,}" if count else ""


def format_change_lag(task: Task) -> str:
    """Say how far a task is behind the log of its source, and how many tables do not follow it."""
    changes = task.changes
    if changes is None or changes.lag_s is None:
        return ""

    seconds = f"{changes.lag_s:.1f} s" if changes.lag_s < 60 else format_duration(changes.lag_s)
    size = [] if changes.lag_bytes is None else [f"{format_number(changes.lag_bytes)} bytes"]
    tables = [format_counts(table.state for table in changes.tables)] if changes.tables else []
    return ", ".join([f"lag {seconds}", *size, *tables])


def _classify_task_trouble(task: Task) -> str:
    if task.sites is not None:
        return next((status for status in task.sites.statuses if status in PROBLEM_RULES), "")
    if task.changes and any(table.state == "stopped" for table in task.changes.tables):
        return "stopped"
    return "unusual" if task.state == "scheduled" and task.run and task.run.anomalies else ""


def _format_task_remark(task: Task) -> str:
    if task.late_s:
        return "; ".join(filter(None, (f"late by {format_duration(task.late_s)}", runs.explain_state(task))))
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
            node=_name_node(shard.node, names),
            attempt=str(shard.attempt),
            span=format_span(shard.from_, shard.to),
            position=format_position(shard.position),
            records=format_number(shard.records.written),
            error=name_host(shard.error, shard.fault) if shard.error else "",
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
    silence = datetime.fromisoformat(as_of) - datetime.fromisoformat(site.last_seen or as_of)
    last_seen = format_duration(max(0, silence.total_seconds())) if site.last_seen else "never"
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


def format_counts(items: Iterable[str]) -> str:
    """Count the items as in `3 running  1 failed`, in order of first appearance."""
    return "  ".join(f"{count:,} {state}" for state, count in Counter(items).items())


def find_visible_rows(total: int, cursor: int, height: int) -> range:
    """Choose `height` of `total` rows to draw, such that the cursor is among them."""
    start = max(0, min(cursor - height // 2, total - height))
    return range(start, min(total, start + height))


def format_sparkline(values: Sequence[float]) -> str:
    """Draw the values as blocks, the highest of them full."""
    top = max(values, default=0)
    return "".join(SPARKS[round(value / top * 8) if top > 0 else 0] for value in values)


def format_number(value: float | None) -> str:
    """Format as `1,234`, as `123.4k` from 100,000, or as `4.56M`. None becomes "-"."""
    if value is None:
        return "-"
    for limit, unit in ((1e9, "G"), (1e6, "M")):
        if abs(value) >= limit:
            return f"{value / limit:.2f}{unit}"
    if abs(value) >= 1e5:
        return f"{value / 1e3:.1f}k"
    return f"{value:,.0f}" if value >= 10 or value == int(value) else f"{value:.1f}"


def format_size(size: float | None) -> str:
    """Format bytes as `512 MB` or `1.5 GB`. None becomes "-"."""
    if size is None:
        return "-"
    return f"{format_number(size / 2**30)} GB" if size >= 2**30 else f"{size / 2**20:,.0f} MB"


def format_duration(seconds: float) -> str:
    return f"{seconds / 86_400:.1f} d" if seconds >= 86_400 else str(timedelta(seconds=round(seconds)))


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
