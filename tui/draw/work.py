"""Draws the list of batches and tasks."""

from collections.abc import Sequence

from rich.text import Text

from collect_node.plurals import format_count
from collect_node.schema.batches import BatchStatus
from collect_node.schema.tasks import TERMINAL, Task
from tui.draw.scene import Scene
from tui.model import members, rows, task_batches
from tui.model.formats import format_duration, format_number, parse_time
from tui.model.problems import is_pause_unconfirmed, keeps_failing
from tui.model.work import Work, is_out_of_sight, list_work
from tui.widgets.layout import (
    Area,
    Lines,
    draw_panel,
    join_texts,
    render_bar,
    render_plain,
    render_state,
    render_title,
    wrap_text,
)
from tui.widgets.table import Cell, Column, Row, draw_listing, name_column, number_column, text_column
from tui.widgets.theme import choose_tone

MAX_BAR_WIDTH = 24
MIN_BAR_WIDTH = 5
MAX_HOST_MARKS = 3
RUN_MARKS = {"succeeded": ("▪", "fill.good"), "partial": ("▲", "warn"), "failed": ("✗", "bad")}
"""They differ in shape, for terminals and readers without colours."""
NO_TASKS = (
    "There are no tasks yet. To add one, save a copy as a task file, and submit that:",
    "  collect copy SOURCE SINK --save first.toml",
    "  collect submit first.toml",
)
_COLUMNS = (
    Column("name", min_width=18, max_width=44, is_name=True),
    Column("status"),
    Column("what", drop_order=1, min_width=24, max_width=32),
    Column("progress", min_width=24, max_width=44, grows=True),
    number_column("tasks/s", 4),
    number_column("rows/s", 6),
    Column("on", drop_order=5, min_width=11, max_width=24),
    Column("results", drop_order=2),
    number_column("data as of", 3),
)
_BATCHED_COLUMNS = (name_column("task", 70), Column("status"), text_column(""))
"""The tasks of a batch differ only in what they fetch and in how they end, so that gets the room."""
_ETA_WIDTH = len("  100 min left")


def draw_work(scene: Scene, area: Area, title: Text | None = None) -> Lines:
    """Draw the batches and tasks of the screen. By default, the title counts them."""
    ui = scene.ui
    work = list_work(scene.snapshot, ui)
    cursor = ui.get_cursor("work")

    def build_row(item: Work) -> Row:
        if isinstance(item, BatchStatus):
            return _build_batch_row(scene, item)
        if ui.lists_batched_tasks:
            return Row([_render_name(scene, item), _render_status(scene, item), _render_note(scene, item)])
        return _build_task_row(scene, item)

    # The first screen describes the selected row in its frame. The others have room for a whole error.
    is_overview = ui.screen == "cluster"
    describe = None if is_overview else lambda item: _describe_selection(scene, item)
    columns = _BATCHED_COLUMNS if ui.lists_batched_tasks else _COLUMNS
    listing = draw_listing(columns, work, build_row, area, cursor=cursor, describe=describe)

    feeds = {"cluster": ("tasks", "batches"), "batches": ("batches",)}.get(ui.screen, ("tasks",))
    panel = listing.build_panel(
        title or _render_title(scene, work),
        note=_describe_order(scene),
        age=scene.describe_age(*feeds),  # type: ignore[arg-type]  # they are names of feeds
    )
    if is_overview and work and cursor is not None:
        panel = panel._replace(footer=_describe_selection(scene, work[min(cursor, len(work) - 1)]))
    if not work:
        lines = [line for text in _explain_emptiness(scene) for line in wrap_text(text, area.inner_width)]
        panel = panel._replace(lines=lines)
    return draw_panel(panel, area)


def _render_title(scene: Scene, work: Sequence[Work]) -> Text:
    """Count the rows, if all have been fetched. Otherwise the header has the counts."""
    batches = sum(isinstance(item, BatchStatus) for item in work)
    counts = [format_count(batches, "batch", "batches")] if batches else []
    if tasks := len(work) - batches:
        counts.append(("" if scene.snapshot.has_all_tasks else "the first ") + format_count(tasks, "task"))
    if scene.ui.filter:
        counts.append(f"filtered by {scene.ui.filter!r}")
    name = {"cluster": "Work", "batches": "Batches"}.get(scene.ui.screen, "Tasks")
    return render_title(name, f"that failed like: {scene.ui.cause}" if scene.ui.cause else ", ".join(counts))


def _describe_order(scene: Scene) -> Text:
    snapshot = scene.snapshot
    shows_batches = scene.ui.screen in ("cluster", "batches") and snapshot.batches
    if not snapshot.are_tasks_complete or (shows_batches and not snapshot.are_batches_complete):
        return render_plain(task_batches.INCOMPLETE, "warn")
    order = "most urgent first" if scene.ui.sort == "state" else f"by {scene.ui.sort}"
    has_both = shows_batches and scene.ui.screen == "cluster"
    return render_plain(f"batches, then {order}" if has_both else order, "quiet")


def _explain_emptiness(scene: Scene) -> list[Text]:
    snapshot, ui = scene.snapshot, scene.ui
    is_batches = ui.screen == "batches"
    if error := snapshot.errors.get("batches" if is_batches else "tasks"):
        return [render_plain(error, "bad")]
    has_answer = "batches" in snapshot.fetched if is_batches else snapshot.tasks_of == ui.task_scope
    if not has_answer:
        return [render_plain("asking…", "quiet")]
    if ui.filter:
        return [render_plain(f"Nothing matches {ui.filter!r}. Esc removes the filter.", "quiet")]
    if is_batches:
        return [render_plain("There are no batches. `collect submit --bulk FILE` makes one.", "quiet")]
    if any(scene.cluster.tasks.values()) or not scene.cluster.complete:
        return [render_plain("No tasks here.", "quiet")]
    return [render_plain(NO_TASKS[0]), *(render_plain(command, "accent") for command in NO_TASKS[1:])]


# ---- a task


def _build_task_row(scene: Scene, task: Task) -> Row:
    run = task.run
    is_unknown = is_out_of_sight(task, scene.snapshot)
    rate = Text()
    if run and not run.finished_at and task.state == "running" and not task.has_only_steps:
        rate = render_plain("?", "quiet") if is_unknown or run.rate is None else Text(format_number(run.rate))

    return Row(
        [
            _render_name(scene, task),
            _render_status(scene, task),
            render_plain(task.description or rows.describe_route(task), "quiet"),
            _draw_task_progress(scene, task),
            Text(),
            rate,
            _render_hosts(scene, task.hosts, is_unknown=is_unknown),
            render_recent_runs(task),
            _render_data_age(scene, task),
        ]
    )


def _render_name(scene: Scene, task: Task) -> Text:
    return Text.assemble(("● " if task.id in scene.ui.marks else "", "warn"), render_plain(rows.name_task(task)))


def _render_status(scene: Scene, task: Task) -> Text:
    if is_out_of_sight(task, scene.snapshot) and task.state != "paused":
        return render_state("unknown", has_symbol=True)
    return render_state(rows.classify_trouble(task) or task.status or task.state, has_symbol=True)


def _render_note(scene: Scene, task: Task) -> Text:
    tone = choose_tone(rows.classify_trouble(task) or task.status or task.state)
    return scene.render_sentence(rows.describe_task(task), tone if tone in ("bad", "warn") else "quiet")


def _draw_task_progress(scene: Scene, task: Task) -> Cell:
    """Draw how far a task is, or say what is wrong with it or what it waits for."""
    run = task.run
    if is_pause_unconfirmed(task, scene.snapshot):
        return render_plain(f"not confirmed by {task.region}", "warn")
    if is_out_of_sight(task, scene.snapshot):
        is_counting = task.state == "running" and run is not None and run.progress is not None
        last = f"at {run.progress:.0%}" if run and is_counting else task.status or task.state
        return Text.assemble(render_plain(f"in {task.region}", "warn"), render_plain(f"; last seen {last}", "quiet"))

    is_well = choose_tone(task.status or task.state) not in ("bad", "warn")
    if task.state == "running" and is_well and run and run.progress is not None:
        return draw_progress(run.progress, run.eta_s)
    note = _render_note(scene, task)
    awaits_next_run = is_well and task.state == "scheduled" and task.sites is None and not rows.classify_trouble(task)
    if note and not awaits_next_run:
        return note

    if task.lag_records is not None:
        return render_plain(f"about {format_count(task.lag_records, 'message')} behind", "quiet")
    if task.state == "running" and run:
        return render_plain(f"{format_count(run.records.written, 'row')} so far", "quiet")
    if task.state in TERMINAL and run and not task.has_only_steps:
        return render_plain(f"wrote {format_count(run.records.written, 'row')}", "quiet")
    return join_texts([render_plain(rows.describe_next_run(task, scene.mesh_time), "quiet"), note], "; ", "quiet")


def draw_progress(share: float, eta_s: float | None, *, failed: float = 0.0) -> Cell:
    """Return the cell with a bar, the percentage and the time that is left."""

    def draw(width: int) -> Text:
        bar_width = min(MAX_BAR_WIDTH, width - len(" 100%") - _ETA_WIDTH)
        eta = "" if eta_s is None else f"  {format_duration(max(1, round(eta_s)))} left"
        if bar_width < MIN_BAR_WIDTH:
            bar_width = max(0, width - len(" 100%"))
            eta = ""
        return Text.assemble(render_bar(share, bar_width, failed=failed), f" {share:4.0%}", (eta, "quiet"))

    return draw


def _render_hosts(scene: Scene, hosts: Sequence[str], *, is_unknown: bool = False) -> Text:
    """Name the node that does the work, or count several. Each has a mark in its colour."""
    colours = sorted({scene.colours_by_name[host] for host in hosts if host in scene.colours_by_name})
    marks = Text.assemble(*(("■", f"fill.{colour}") for colour in colours[:MAX_HOST_MARKS]))
    if len(hosts) == 1:
        text = join_texts([marks, scene.render_node_name(hosts[0])])
    elif hosts:
        regions = {node.region for node in scene.cluster.nodes if node.name in hosts}
        has_several_regions = len(scene.cluster.regions) > 1
        is_one_region = members.is_large_mesh(scene.cluster) and has_several_regions and len(regions) == 1
        count = f"{len(hosts)} in {min(regions)}" if is_one_region else f"{len(hosts)} nodes"
        text = join_texts([marks, render_plain(count, "quiet")])
    else:
        text = Text()

    # A task that has not run since its host died still names that host.
    absent = {node.name for node in scene.cluster.nodes if not members.is_answering(node, scene.cluster)}
    return render_plain(text.plain, "quiet") if is_unknown or absent.issuperset(hosts) else text


def render_recent_runs(task: Task) -> Text:
    """Render a mark for each of the last runs, the oldest first."""
    return Text.assemble(*(RUN_MARKS.get(run.state, ("·", "quiet")) for run in task.recent_runs))


def _render_data_age(scene: Scene, task: Task) -> Text:
    """Say how old the rows in the sink are."""
    if task.changes and task.changes.lag_s is not None:
        age = task.changes.lag_s
    elif task.sites and task.sites.data_age is not None:
        age = task.sites.data_age
    elif task.copied_at:
        age = round(scene.mesh_time - parse_time(task.copied_at))
    else:
        return Text()
    return render_plain(f"{format_duration(age)} ago", "warn" if task.status in ("failing", "late", "blocked") else "")


# ---- a batch


def _build_batch_row(scene: Scene, batch: BatchStatus) -> Row:
    failed = task_batches.count_failed_tasks(batch)
    is_running = batch.state == "running"
    results = render_plain(f"{format_number(failed)} failed", "bad")
    if not failed and keeps_failing(batch, scene.snapshot):
        results = render_plain("retrying", "warn")
    elif not failed:
        results = render_plain("none failed" if batch.complete else "", "quiet")

    def render_rate(rate: float | None) -> Text:
        return Text(format_number(rate) if is_running and rate is not None else "")

    return Row(
        [
            Text.assemble(render_plain(task_batches.name_batch(batch, scene.snapshot), "strong"), (" batch", "quiet")),
            render_state(batch.outcome, has_symbol=True),
            render_plain(task_batches.format_task_count(batch), "quiet"),
            draw_batch_progress(batch),
            render_rate(batch.rate),
            render_rate(batch.records_per_s),
            _render_hosts(scene, batch.hosts),
            results,
            Text(f"{scene.format_time_since(parse_time(batch.finished_at))} ago" if batch.finished_at else ""),
        ]
    )


def draw_batch_progress(batch: BatchStatus) -> Cell:
    if task_batches.are_counts_unknown(batch):
        return render_plain("its nodes do not answer", "quiet")
    if batch.outages:
        outage = batch.outages[0]
        return render_plain(f"{outage.tasks:,} waiting: {outage.summary}", "warn")
    failed = task_batches.count_failed_tasks(batch) / max(1, batch.total)
    return draw_progress(task_batches.measure_progress(batch), batch.eta_s, failed=failed)


def _describe_selection(scene: Scene, item: Work) -> Text:
    """Describe the selected row with the figures that it has no column for."""
    if isinstance(item, BatchStatus):
        name = task_batches.name_batch(item, scene.snapshot)
        parts = [task_batches.format_batch_states(item)]
        if not task_batches.are_counts_unknown(item):
            parts.append(f"{format_count(item.records, 'row')} written")
    else:
        name = rows.name_task(item)
        parts = [rows.describe_task(item)]
        if item.run and not item.has_only_steps:
            parts.append(f"{format_count(item.run.records.written, 'row')} written")
        if item.run and (shards := sum(item.run.shards.values())) > 1:
            parts.append(f"{item.run.shards.get('succeeded', 0):,} of {shards:,} shards done")
        parts.append(rows.describe_next_run(item, scene.mesh_time))
    return join_texts([render_plain(name, "strong"), scene.render_sentence(" · ".join(filter(None, parts)), "quiet")])
