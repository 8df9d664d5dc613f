"""The whole screen for a snapshot: which panels, and how many lines each gets. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from rich.cells import cell_len
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from collect_node.plurals import format_count
from collect_node.region_status import choose_node_state
from collect_node.schema.cluster import Node
from collect_node.schema.tasks import Task
from tui import runs, task_batches, view
from tui.panels import (
    BORDER_LINES,
    MIN_NODE_ROWS,
    WrappedText,
    render_bar,
    render_batches,
    render_cause_lines,
    render_causes,
    render_events,
    render_header,
    render_help,
    render_members,
    render_notices,
    render_plain,
    render_rate_key_lines,
    render_recent_runs,
    render_shards,
    render_sites,
    render_state,
    render_status_line,
    render_streams,
    render_tabs,
    render_tasks,
    render_warning_lines,
)
from tui.view import Snapshot, Tab, UiState

SMALL_SCREEN_LINES = 20
"""With at most this many lines for tasks and events, the events panel is hidden."""
MIN_TASK_ROWS = 2
"""Batches, rate keys and causes leave room for this many tasks."""
OUTAGE_LINES = 3
"""The most lines for the outage of a batch, and again for its remedy."""
NOTE_WIDTH = 56
"""Characters of a task's note that fit one line of a terminal with 80 columns, when it is wrapped."""


def render_frame(
    snapshot: Snapshot, ui: UiState, now: float, height: int, mesh_tabs: Sequence[Tab] = ()
) -> RenderableType:
    """Render the screen within `height` lines. `mesh_tabs`: the tabs, if several meshes are watched."""
    if mesh_tabs:
        return Group(render_tabs(mesh_tabs), render_frame(snapshot, ui, now, height - 1))

    top = view.build_header(snapshot, now)
    if ui.help:
        return Group(
            render_header(top, ()), render_help(has_sites=snapshot.has_sites), render_status_line(ui, snapshot)
        )
    # A new node that is alone has the most hints, and needs the fewest lines for nodes.
    unused_node_rows = max(0, MIN_NODE_ROWS - len(snapshot.nodes)) if ui.screen == "cluster" else 0
    if ui.batch is not None or any(batch.state != "finished" for batch in snapshot.batches):
        top = top._replace(hint_lines=())  # the progress needs their lines; `:warnings` still has them
    notices = render_notices(top, height=max(1, height // 7) + unused_node_rows)
    lines_left = height - 3 - len(notices) - 1

    renderers = {
        "cluster": _render_cluster,
        "nodes": _render_nodes,
        "node": _render_node,
        "task": _render_task,
        "sites": _render_sites,
        "batches": _render_batches,
        "batch": _render_batch,
    }
    render_body = _render_page if ui.page else renderers[ui.screen]
    body = render_body(snapshot, ui, lines_left)
    if ui.unconfirmed is not None and ui.unconfirmed.losses:
        lines = [render_plain(line) for line in ui.unconfirmed.losses.split("\n")[: max(1, height // 4)]]
        body = [Panel(Group(*lines), title="this would destroy data", title_align="left", border_style="yellow")]
    return Group(render_header(top, notices), *body, render_status_line(ui, snapshot))


def _render_cluster(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    member_rows = view.build_member_rows(snapshot)
    share = max(MIN_NODE_ROWS, lines_left // 3 - BORDER_LINES)
    beside_one_task = lines_left - 2 * BORDER_LINES - 1
    if snapshot.batches:
        beside_one_task -= BORDER_LINES + 1
    lines = max(1, min(len(member_rows), share, beside_one_task))
    yield render_members(member_rows, ui, height=lines)
    lines_left -= lines + BORDER_LINES

    backlog, backlog_lines = _render_backlog(snapshot, ui, lines_left - BORDER_LINES - MIN_TASK_ROWS)
    yield from backlog
    lines_left -= backlog_lines

    below = min(6, lines_left // 3) + 2 if lines_left > SMALL_SCREEN_LINES else 0  # the lines of the events panel
    rows = view.build_task_rows(snapshot, ui)
    yield render_tasks(
        rows,
        ui,
        height=lines_left - below - BORDER_LINES,
        title=view.format_list_title(snapshot, len(rows)),
    )
    if below:
        yield render_events(snapshot.events, height=below - 2)


def _render_backlog(snapshot: Snapshot, ui: UiState, room: int) -> tuple[list[RenderableType], int]:
    """Render the batches, rate keys, failures and warnings in about `room` lines. Also returns the lines."""
    share = max(2, room // 5)
    has_list = bool(snapshot.batches) and room >= BORDER_LINES  # if need be, it takes a row from the tasks
    if has_list:
        room -= BORDER_LINES + 1

    # Each part gets one line before another part gets more.
    causes = task_batches.sum_causes(snapshot.batches)
    warnings = task_batches.build_warning_rows(snapshot.batches)
    wanted = {
        "keys": len(snapshot.rate_keys),
        "causes": len(causes),
        "warnings": len(warnings),
        "batches": len(snapshot.batches) - 1,
    }
    heights = dict.fromkeys(wanted, 0)
    for _ in range(share):
        for part, count in wanted.items():
            if room > 0 and heights[part] < count:
                heights[part] += 1
                room -= 1

    lines: list[RenderableType] = [
        *render_rate_key_lines(snapshot.rate_keys, height=heights["keys"]),
        *render_cause_lines(causes, height=heights["causes"]),
        *render_warning_lines(warnings, height=heights["warnings"]),
    ]
    if not has_list:
        return lines, len(lines)
    list_lines = heights["batches"] + 1 + BORDER_LINES
    return [*_render_batches(snapshot, ui, list_lines), *lines], list_lines + len(lines)


def _render_batches(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    rows = [task_batches.build_batch_row(batch, snapshot) for batch in snapshot.batches]
    yield render_batches(rows, ui, height=lines_left - BORDER_LINES, complete=snapshot.are_batches_complete)


def _render_batch(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    """Draw the screen of one batch: its counts, its failures and warnings by cause, and its tasks."""
    batch = task_batches.get_open_batch(snapshot, ui)
    if batch is None:
        yield Text("asking…", style="bright_black")
        return

    row = task_batches.build_batch_row(batch, snapshot)
    pace = f"   {row.ended} ended   rate {row.rate}   eta {row.eta}   {format_count(batch.records, 'row')}"
    details: dict[str, object] = {
        "status": render_state(row.state) + pace,
        "progress": render_bar(row.progress, 40),
        "tasks": task_batches.format_batch_states(batch),
    }
    if batch.outages:
        spare_lines = lines_left - len(details) - 2 - BORDER_LINES - MIN_TASK_ROWS
        height = max(1, min(OUTAGE_LINES, spare_lines // 2))
        details["outage"] = WrappedText(
            render_plain(task_batches.describe_largest_outage(batch), style="yellow"), height
        )
        details["remedy"] = WrappedText(render_plain(batch.outages[0].remedy), height)
        lines_left -= 2 * (height - 1)
    yield _render_details(f"batch {row.name}" + ("" if batch.complete else f"  {task_batches.INCOMPLETE}"), details)
    lines_left -= len(details) + 2

    causes = task_batches.build_cause_rows(batch)
    room = lines_left - BORDER_LINES - MIN_TASK_ROWS
    warnings = render_warning_lines(task_batches.build_warning_rows([batch]), height=room // 3)
    yield from warnings
    room -= len(warnings)
    lines_left -= len(warnings)

    cause_rows = min(len(causes), max(3, lines_left // 3), room - BORDER_LINES)
    if cause_rows > 0:
        room -= cause_rows + BORDER_LINES
    keys = render_rate_key_lines(snapshot.rate_keys, height=min(2, room))
    yield from keys
    lines_left -= len(keys)
    if cause_rows > 0:
        yield render_causes(causes, height=cause_rows, cursor=ui.cursor if ui.focus == "causes" else None)
        lines_left -= cause_rows + BORDER_LINES

    title = "tasks"
    if ui.cause:
        title += " like: " + next((each.text for each in causes if each.cause == ui.cause), ui.cause)
    yield render_tasks(view.build_task_rows(snapshot, ui), ui, height=lines_left - BORDER_LINES, title=title)


def _render_nodes(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    yield render_members(view.build_member_rows(snapshot), ui, height=lines_left - BORDER_LINES)


def _render_sites(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    sites = view.list_shown_sites(snapshot, ui)
    cursor = ui.cursor if ui.focus == "sites" else None
    as_of = snapshot.cluster.as_of if snapshot.cluster else ""
    yield render_sites(sites, as_of, height=lines_left - BORDER_LINES, cursor=cursor)


def _render_page(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    """Render a page of text. Long lines are wrapped, because errors end with their remedy."""
    assert ui.page is not None
    name, ref = ui.page
    visible = view.get_page_lines(snapshot, ui.page)[ui.scroll :][:lines_left]
    title = render_plain(f"{name}  {view.describe_tasks(snapshot, [ref])}".strip())
    text = Text("\n").join(map(render_plain, visible))
    yield Panel(text, title=title, title_align="left", height=lines_left, border_style="cyan")


def _render_node(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    node = next((node for node in snapshot.nodes if node.id == ui.ref), None)
    if node is None or snapshot.cluster is None:
        yield Text(f"node {ui.ref} is not in the mesh any more", style="yellow")
        return

    free, total = (view.format_size(node.load.get(name)) for name in ("disk_free", "disk_total"))
    details = {
        "id": node.id,
        "state": render_state(choose_node_state(node, snapshot.cluster)),
        "addresses": "  ".join(f"{k} {v}" for k, v in sorted(node.addresses.items())),
        "slots": f"{view.format_number(node.slots)}   version {node.version}   boot {node.boot}",
        "cpu": render_bar(node.load.get("cpu")),
        "disk": f"{free} free of {total}" if "disk_free" in node.load else "-",
        "failures": _describe_failures(node, snapshot.tasks),
        "plugins": " ".join(sorted({name.rpartition(":")[2] for name in node.plugins})),
        "note": node.reason or "-",
    }
    yield _render_details(node.name, details)

    yield render_tasks(
        view.build_task_rows(snapshot, ui),
        ui,
        height=lines_left - len(details) - 2 - BORDER_LINES,
        title="tasks that this node runs, schedules or has failed",
    )


def _describe_failures(node: Node, tasks: Iterable[Task]) -> str:
    """Count the failed jobs of a node, and give the error of one task as an example."""
    count = f"{node.load['failed_jobs']:,.0f} in the last hour" if "failed_jobs" in node.load else "-"
    for task in tasks:
        if error := runs.find_error_on_host(task, node.name):
            return f"{count}; {task.name or task.id}: {error}"
    return count


def _render_details(title: str, details: Mapping[str, object]) -> Panel:
    """Render a panel with a row for each detail."""
    table = Table.grid(Column(no_wrap=True), Column(no_wrap=True, ratio=1), padding=(0, 3), expand=True)
    for name, value in details.items():
        table.add_row(name, value if isinstance(value, Text | WrappedText) else render_plain(str(value)))
    return Panel(table, title=render_plain(title), title_align="left")


def _render_task(snapshot: Snapshot, ui: UiState, lines_left: int) -> Iterable[RenderableType]:
    """Draw the screen of one task: its details, and below them its sites or its other lists."""
    task = snapshot.task
    if task is None or task.id != ui.ref:
        yield Text(f"{ui.ref}: asking…", style="bright_black")
        return

    row = view.build_task_row(task, snapshot.node_names)
    lag = "" if task.lag_s is None or task.changes else f"   lag {view.format_duration(task.lag_s)}"
    note_height = max(1, min(cell_len(row.note) // NOTE_WIDTH + 1, lines_left // 4))
    lines_left -= note_height - 1
    work = {"steps": row.route} if task.has_only_steps else {"copies": f"{row.source}  →  {row.sink}"}
    details = {
        "status": render_state(row.state) + render_plain(f"   on {', '.join(task.hosts)}" if task.hosts else ""),
        **work,
        "progress": render_bar(row.progress, 40),
        "rows": f"{row.records}   rate {row.rate}   eta {row.eta}{lag}",
        "runs": render_recent_runs(row.recent) + f"   last {row.last_run}   next {row.next_run}   (h lists them)",
        **view.describe_forecast(task),
        "kind": f"{row.mode}   priority {row.priority}   tenant {task.tenant}   scheduler {row.steward}",
        "note": WrappedText(render_plain(row.note or "-"), note_height),
    }

    if task.targets is not None:
        failed = f"; failed: {', '.join(task.targets.errors)}" if task.targets.errors else ""
        details["targets"] = f"the key a lists them{failed}"
    if task.sites is not None:
        del details["progress"], details["runs"]
        details["rows"] = f"{row.records} delivered   backlog {view.format_number(task.sites.backlog_records)}"
        details["keys"] = "p r n act on all sites; after Tab, on the selected site"

    yield _render_details(f"{task.name or task.label}  {task.id}".strip(), details)
    lines_left -= len(details) + 2
    if task.sites is not None:
        yield from _render_sites(snapshot, ui, lines_left)
    else:
        yield from _render_task_lists(snapshot, ui, task.run.shards if task.run else {}, lines_left)


def _render_task_lists(
    snapshot: Snapshot, ui: UiState, states: Mapping[str, int], lines_left: int
) -> Iterable[RenderableType]:
    """Render the streams and the shards. If there is room for only one list, it is the one with the focus."""
    streams = view.build_stream_rows(snapshot)
    on_streams = ui.focus == "streams"
    stream_lines = min(len(streams), (lines_left + 1) // 2 - BORDER_LINES)
    if lines_left < 2 * (BORDER_LINES + 1):
        stream_lines = max(1, lines_left - BORDER_LINES) if on_streams else 0

    if stream_lines > 0:
        yield render_streams(streams, height=stream_lines, cursor=ui.cursor if on_streams else None)
        lines_left -= stream_lines + BORDER_LINES
    if lines_left > 0 or not on_streams:
        rows = view.build_shard_rows(snapshot)
        yield render_shards(rows, states, height=lines_left - BORDER_LINES, cursor=None if on_streams else ui.cursor)
