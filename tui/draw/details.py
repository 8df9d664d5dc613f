"""Draws the screens of one node, task or batch, the sites, and the pages that cover a screen."""

from collections.abc import Iterable, Mapping, Sequence

from rich.cells import cell_len
from rich.text import Text

from collect_node.plurals import format_count
from collect_node.schema.batches import BatchStatus
from collect_node.schema.cluster import Node
from collect_node.schema.sites import Site
from collect_node.schema.tasks import MISSING_RUNS, TERMINAL, Task
from collect_node.site_status import format_summary, summarize_sites
from tui.draw.attention import draw_events, draw_problem, draw_problems
from tui.draw.scene import Scene
from tui.draw.work import draw_batch_progress, draw_progress, draw_work, render_recent_runs
from tui.model import members, rows, task_batches
from tui.model.formats import format_counts, format_duration, format_number, format_size, parse_time
from tui.model.keys import get_page_content
from tui.model.problems import list_batch_problems
from tui.model.snapshot import PageContent, PageRow
from tui.model.tables import describe_use
from tui.model.ui import Page
from tui.widgets.layout import (
    Area,
    Lines,
    Panel,
    draw_panel,
    fill_block,
    fit_text,
    join_texts,
    render_bar,
    render_plain,
    render_state,
    render_title,
    wrap_text,
)
from tui.widgets.table import Column, Row, describe_hidden_rows, draw_listing, name_column, number_column, text_column

MIN_LIST_HEIGHT = 5
"""The lines that the details leave for the list below them."""
PROGRESS_WIDTH = 44
_STREAM_COLUMNS = (
    name_column("table"),
    Column("status"),
    Column("read", drop_order=2),
    Column("key", drop_order=1, min_width=8, max_width=24),
    Column("cursor", drop_order=5),
    number_column("rows"),
    number_column("lag", 4),
    text_column("", 3),
)
_SHARD_COLUMNS = (
    name_column("shard"),
    Column("state"),
    Column("node", min_width=8, max_width=20, is_name=True),
    number_column("attempt", 2),
    Column("from .. to", drop_order=4),
    Column("position", drop_order=1),
    number_column("rows"),
    text_column("", 3),
)
_SITE_COLUMNS = (
    name_column("site"),
    Column("status"),
    number_column("last seen", 5),
    Column("tasks", drop_order=3),
    number_column("backlog"),
    number_column("data age", 6),
    number_column("buffer", 1),
    number_column("dead", 4),
    text_column("", 2),
)
_PAGE_TITLES = {"rates": "Limits", "spec": "Definition", "why": "Why", "help": "Keys"}

Details = Mapping[str, Text | str]


def _draw_details(scene: Scene, title: Text, details: Details, area: Area, *, age: str = "") -> Lines:
    """Draw a line for each detail that is not empty. Long ones are wrapped as far as a list below leaves room."""
    shown = {name: render_plain(value) if isinstance(value, str) else value for name, value in details.items() if value}
    margin = max(map(cell_len, shown)) + 2
    room = max(1, area.inner_height - MIN_LIST_HEIGHT)
    spare = max(0, room - len(shown))

    lines = []
    for name, value in shown.items():
        wrapped = wrap_text(value, area.inner_width - margin, 1 + spare)
        spare -= len(wrapped) - 1
        for label, line in zip(fill_block([render_plain(name, "quiet")], margin, len(wrapped)), wrapped, strict=True):
            lines.append(Text.assemble(label, line))
    height = min(len(lines), room) + area.frame_lines
    return draw_panel(Panel(title, lines, age=age or scene.describe_age("overview")), area.resize(height=height))


def _draw_notice(text: str, area: Area, style: str = "quiet") -> Lines:
    return [Text.assemble(" ", line) for line in wrap_text(render_plain(text, style), area.width - 2)]


# ---- a node


def draw_node(scene: Scene, area: Area) -> Lines:
    node = next((node for node in scene.cluster.nodes if node.id == scene.ui.ref), None)
    if node is None:
        return _draw_notice(f"The node {scene.ui.ref} is not in the mesh any more.", area, "warn")

    load = node.load
    since = f"for {scene.format_time_since(parse_time(node.since))}" if node.since else ""
    state = render_state(members.choose_state(node, scene.cluster))
    free, total = (format_size(load.get(name)) for name in ("disk_free", "disk_total"))
    details: Details = {
        "state": join_texts([state, since, render_plain(members.describe_remarks(node), "warn")]),
        "slots": _describe_slots(scene, node),
        "cpu": Text.assemble(render_bar(load["cpu"], 16, str(scene.colours[node.id])), f" {load['cpu']:.0%}")
        if "cpu" in load
        else "",
        "disk": f"{free} free of {total}" if "disk_free" in load else "",
        "failures": _describe_failures(node, scene.snapshot.tasks),
        "addresses": "  ".join(f"{kind} {address}" for kind, address in sorted(node.addresses.items())),
        "identity": f"id {node.id}   region {node.region}   version {node.version}   boot {node.boot}",
        "plugins": " ".join(sorted({name.rpartition(":")[2] for name in node.plugins})),
    }
    lines = _draw_details(scene, scene.render_node_name(node.name), details, area)
    title = render_title("Tasks", "that this node runs, schedules or has failed")
    return [*lines, *draw_work(scene, area.resize(height=area.height - len(lines)), title)]


def _describe_slots(scene: Scene, node: Node) -> Text:
    """Say how many slots a node has, and who has taken them over or would."""
    names = scene.snapshot.node_names

    def describe_heirs(heirs: Mapping[str, int]) -> str:
        if len(heirs) > 3:
            return f"{sum(heirs.values()):,} to {len(heirs)} nodes"
        return ", ".join(f"{slots:,} to {names.get(heir, heir)}" for heir, slots in heirs.items())

    if not members.is_answering(node, scene.cluster):
        heirs = members.find_heirs(scene.snapshot.placements, node.id)
        return scene.render_sentence(f"have moved: {describe_heirs(heirs)}" if heirs else "")

    text = format_number(node.slots)
    for placement in scene.snapshot.placements:
        if placement.node == node.id and placement.moves_to:
            text += f"; if it dies, {describe_heirs({heir: each.slots for heir, each in placement.moves_to.items()})}"
    return scene.render_sentence(text)


def _describe_failures(node: Node, tasks: Iterable[Task]) -> str:
    """Count the failed jobs of a node, and give the error of one task as an example."""
    parts = [f"{node.load['failed_jobs']:,.0f} in the last hour"] if "failed_jobs" in node.load else []
    for task in tasks:
        if error := rows.find_error_on_host(task, node.name):
            return "; ".join([*parts, f"{rows.name_task(task)}: {error}"])
    return "".join(parts)


# ---- a batch


def draw_batch(scene: Scene, area: Area) -> Lines:
    """Draw the counts of a batch, its outages and warnings, its failures by cause, and its tasks."""
    ui = scene.ui
    batch = task_batches.get_open_batch(scene.snapshot, ui)
    if batch is None:
        return _draw_notice(scene.snapshot.errors.get("details", "asking…"), area)

    ended = f"{task_batches.count_ended_tasks(batch):,} of {batch.total:,}{'' if batch.complete else '+'} ended"
    rate = f"{format_number(batch.rate)} tasks/s" if batch.rate else ""
    progress = draw_batch_progress(batch)
    details: Details = {
        "status": join_texts([render_state(batch.outcome), ended, rate, format_count(batch.records, "row")], "   "),
        "progress": "" if isinstance(progress, Text) else progress(PROGRESS_WIDTH),
        "tasks": task_batches.format_batch_states(batch),
        "limits": _describe_batch_limits(scene, batch),
    }
    incomplete = render_plain("" if batch.complete else task_batches.INCOMPLETE, "warn")
    title = render_title(f"Batch {task_batches.name_batch(batch, scene.snapshot)}", incomplete)
    lines = _draw_details(scene, title, details, area, age=scene.describe_age("details"))

    causes = task_batches.build_cause_rows(batch)
    least_cause_height = area.frame_lines + 1 + min(3, len(causes)) if causes else 0
    room = area.height - len(lines) - MIN_LIST_HEIGHT - least_cause_height
    for problem in list_batch_problems(batch, lists_failures=False):
        block = draw_problem(scene, problem, area.width - 2, 4 if batch.outages else 1, is_full=bool(batch.outages))
        lines += [fit_text(Text.assemble(" ", line), area.width) for line in block[: max(0, room)]]
        room -= len(block)

    if causes:
        left = area.height - len(lines)
        height = min(
            area.frame_lines + 1 + len(causes), max(least_cause_height, left // 2), left - area.frame_lines - 2
        )
        cause_area = area.resize(height=height)
        listing = draw_listing(
            (number_column("failed"), text_column("cause")),
            causes,
            lambda cause: Row([render_plain(f"{cause.tasks:,}", "bad"), render_plain(cause.text)]),
            cause_area,
            cursor=ui.get_cursor("causes"),
        )
        lines += draw_panel(listing.build_panel(render_title("Failures", "by cause")), cause_area)

    like = next((f"like: {each.text}" for each in causes if ui.cause and each.cause == ui.cause), "")
    return [*lines, *draw_work(scene, area.resize(height=area.height - len(lines)), render_title("Tasks", like))]


def _describe_batch_limits(scene: Scene, batch: BatchStatus) -> str:
    """Describe the rate keys of the listed tasks of a batch, if tasks wait for them."""
    tasks = (task for task in scene.snapshot.tasks if task.batch == batch.name and task.state not in TERMINAL)
    keys = {task.spec.get("limits", {}).get("rate_key") for task in tasks}
    return "; ".join(
        f"{use.name}: {format_count(use.backlog, 'task')} waiting, {describe_use(use)}"
        for use in scene.snapshot.limits
        if use.backlog and use.tenant == batch.tenant and use.name.rpartition(":")[2] in keys
    )


# ---- a task


def draw_task(scene: Scene, area: Area) -> Lines:
    """Draw the details of a task, and below them its sites, or else its tables and its shards."""
    task = scene.snapshot.task
    if task is None or task.id != scene.ui.ref:
        return _draw_notice(scene.snapshot.errors.get("details", "asking…"), area)

    title = render_title(rows.name_task(task), task.id)
    lines = _draw_details(scene, title, _describe_task(scene, task), area, age=scene.describe_age("details"))
    rest = area.resize(height=area.height - len(lines))
    return [*lines, *(_draw_task_parts(scene, task, rest) if task.sites is None else draw_sites(scene, rest))]


def _describe_task(scene: Scene, task: Task) -> Details:
    run = task.run
    hosts = scene.render_sentence(f"on {', '.join(task.hosts)}" if task.hosts else "")
    details: dict[str, Text | str] = {
        "status": join_texts([render_state(task.status or task.state), hosts]),
        "note": scene.render_sentence(rows.describe_task(task)),
    }
    if task.description:
        details["about"] = render_plain(task.description)
    if run and run.due_at:
        details["due"] = run.due_at
    if missing := [warning for warning in task.warnings if warning.startswith(MISSING_RUNS)]:
        more = f" (+{len(missing) - 1} in `collect show`)" if len(missing) > 1 else ""
        details["missing"] = render_plain(missing[0].removeprefix(MISSING_RUNS) + more, "warn")
    if task.has_only_steps:
        details["steps"] = rows.describe_route(task)
    elif task.source:
        details["copies"] = (
            f"{rows.format_endpoint(task.source)}  →  {', '.join(map(rows.format_endpoint, task.sinks))}"
        )

    if task.sites is not None:
        backlog = format_number(task.sites.backlog_records)
        details["rows"] = f"{format_number(task.sites.delivered_records)} delivered   backlog {backlog}"
        details["keys"] = "p r n act on all sites; after Tab, on the selected site"
    else:
        if run and run.progress is not None and not isinstance(bar := draw_progress(run.progress, run.eta_s), Text):
            details["progress"] = bar(PROGRESS_WIDTH)
        if run and not task.has_only_steps:
            rate = f"{format_number(run.rate)}/s" if run.rate is not None and not run.finished_at else ""
            lag = "" if task.lag_s is None or task.changes else f"lag {format_duration(task.lag_s)}"
            details["rows"] = join_texts([f"{run.records.written:,}", rate, lag], "   ")
            details["time"] = rows.describe_stage_times(scene.snapshot.shards)
        ended_at = parse_time(task.recent_runs[-1].finished_at) if task.recent_runs else None
        last = "" if ended_at is None else f"last {scene.format_time_since(ended_at)} ago"
        details["runs"] = join_texts(
            [render_recent_runs(task), last, rows.describe_next_run(task, scene.mesh_time)], "   "
        )

    if task.targets is not None:
        failed = f"; failed: {', '.join(task.targets.errors)}" if task.targets.errors else ""
        details["targets"] = f"the key a lists them{failed}"
    steward = rows.name_node(task.steward, scene.snapshot.node_names)
    kind = f"{task.mode}   priority {task.priority}   tenant {task.tenant}   scheduler {steward}"
    return {**details, **rows.describe_forecast(task), "kind": scene.render_sentence(kind)}


def _draw_task_parts(scene: Scene, task: Task, area: Area) -> Lines:
    """Draw the tables and the shards. If there is room for only one list, it is the one with the focus."""
    streams = rows.build_stream_rows(scene.snapshot)
    least = area.frame_lines + 2
    height = min(least - 1 + len(streams), (area.height + 1) // 2) if streams else 0
    if area.height < 2 * least:
        height = area.height if scene.ui.focus == "streams" else 0
    age = scene.describe_age("details")

    def build_stream_row(row: rows.StreamRow) -> Row:
        figures = map(render_plain, (row.mode, row.key, row.cursor, row.records, row.lag))
        return Row([render_plain(row.name), render_state(row.state), *figures, scene.render_sentence(row.note)])

    def build_shard_row(row: rows.ShardRow) -> Row:
        figures = map(render_plain, (row.attempt, row.span, row.position, row.records, row.error))
        return Row([render_plain(row.id), render_state(row.state), scene.render_node_name(row.node), *figures])

    upper, lower = area.resize(height=height), area.resize(height=area.height - height)
    tables = draw_listing(
        _STREAM_COLUMNS, streams, build_stream_row, upper, cursor=scene.ui.get_cursor("streams"),
        describe=lambda row: render_plain(row.note),
    )  # fmt: skip
    shards = draw_listing(
        _SHARD_COLUMNS, rows.build_shard_rows(scene.snapshot), build_shard_row, lower,
        cursor=scene.ui.get_cursor("shards"), describe=lambda row: render_plain(row.error),
    )  # fmt: skip
    states = ", ".join(f"{count:,} {state}" for state, count in task.run.shards.items()) if task.run else ""
    return [
        *draw_panel(
            tables.build_panel(render_title("Tables", format_counts(row.state for row in streams)), age=age), upper
        ),
        *draw_panel(shards.build_panel(render_title("Shards", states), age=age), lower),
    ]


def draw_sites(scene: Scene, area: Area) -> Lines:
    sites = rows.list_shown_sites(scene.snapshot, scene.ui)

    def build_row(site: Site) -> Row:
        name, status, *figures = rows.build_site_row(site, scene.cluster.as_of)
        return Row([render_plain(name), render_state(status), *map(render_plain, figures)])

    def describe_site(site: Site) -> Text:
        return render_plain(site.problems[0].text if site.problems else "")

    cursor = scene.ui.get_cursor("sites")
    listing = draw_listing(_SITE_COLUMNS, sites, build_row, area, cursor=cursor, describe=describe_site)
    title = render_title(format_summary(summarize_sites(sites)))
    return draw_panel(listing.build_panel(title, age=scene.describe_age("details")), area)


# ---- pages


def draw_page(scene: Scene, page: Page, area: Area) -> Lines:
    """Draw a page over the screen. Long lines are wrapped, because errors end with their remedy."""
    cursor = scene.ui.cursor
    if page.name == "events":
        return draw_events(scene, area, cursor)
    if page.name == "warnings":
        return draw_problems(scene, area, cursor, is_full=True)

    subject = rows.describe_tasks(scene.snapshot, (page.ref,)) if page.ref else ""
    title = render_title(
        _PAGE_TITLES.get(page.name, page.name.capitalize()), " ".join(filter(None, (subject, page.run)))
    )
    content = get_page_content(scene.snapshot, page)
    age = scene.describe_age("details") if scene.snapshot.page == page else ""
    if content.rows:
        return draw_page_table(title, content, area, cursor=cursor, age=age)

    first = max(0, min(cursor, len(content.lines) - 1))
    lines, shown = _wrap_lines(content.lines[first:], area)
    more = describe_hidden_rows(first, len(content.lines) - first - shown)
    return draw_panel(Panel(title, lines, more=more, border="accent", age=age), area)


def _wrap_lines(texts: Sequence[Text], area: Area) -> tuple[Lines, int]:
    """Wrap as many texts as fill the area. Also returns their number."""
    lines: Lines = []
    for count, text in enumerate(texts):
        if len(lines) >= area.inner_height:
            return lines, count
        lines += wrap_text(text, area.inner_width, indent="  ") or [Text()]
    return lines, len(texts)


def draw_page_table(title: Text, content: PageContent, area: Area, *, cursor: int | None, age: str) -> Lines:
    def describe_row(row: PageRow) -> Text:
        return render_plain(row.detail)

    listing = draw_listing(
        content.columns, content.rows, lambda row: Row(row.cells), area, cursor=cursor, describe=describe_row
    )
    return draw_panel(listing.build_panel(title, age=age), area)
