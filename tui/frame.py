"""The whole screen for a snapshot: which panels, and how many lines each gets. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from collect_node.schema.cluster import Node
from collect_node.schema.tasks import Task
from tui import view
from tui.panels import (
    FRAME,
    bar,
    bottom,
    events,
    header,
    help_page,
    members,
    plain,
    shards,
    state,
    tabs,
    tasks,
)
from tui.view import Looking, Snapshot, Tab

SMALL = 20
"""With at most this many lines for tasks and events, the events panel is hidden."""


def frame(snapshot: Snapshot, looking: Looking, now: float, height: int, several: Sequence[Tab] = ()) -> RenderableType:
    """`height`: the terminal's lines, which are never exceeded. `several`: the tabs, if several meshes are watched."""
    if several:
        return Group(tabs(several), frame(snapshot, looking, now, height - 1))
    top = view.header(snapshot, now)
    room = height - 3 - min(3, len(top.warnings)) - 1
    if looking.help:
        return Group(header(top), help_page(), bottom(looking, snapshot))
    places = {"cluster": _cluster, "nodes": _nodes, "node": _node, "task": _task}
    body = (_page if looking.page else places[looking.place])(snapshot, looking, room)
    return Group(header(top), *body, bottom(looking, snapshot))


def _cluster(snapshot: Snapshot, looking: Looking, room: int) -> Iterable[RenderableType]:
    known = view.members(snapshot)
    lines = max(1, min(len(known), room // 3 - FRAME))
    yield members(known, height=lines, cursor=_mark(looking, "members", len(known)))
    room -= lines + FRAME
    below = min(6, room // 3) + 2 if room > SMALL else 0
    rows = view.tasks(snapshot, looking)
    yield tasks(
        rows,
        height=max(1, room - below - FRAME),
        cursor=_mark(looking, "tasks", len(rows)),
        title=view.title(snapshot, len(rows)),
        marks=looking.marks,
    )
    if below:
        yield events(snapshot.events, height=below - 2)


def _nodes(snapshot: Snapshot, looking: Looking, room: int) -> Iterable[RenderableType]:
    known = view.members(snapshot)
    yield members(known, height=max(1, room - FRAME), cursor=_mark(looking, "members", len(known)))


def _page(snapshot: Snapshot, looking: Looking, room: int) -> Iterable[RenderableType]:
    """Long lines are wrapped, because errors end with their remedy."""
    assert looking.page is not None
    name, ref = looking.page
    shown = view.lines(snapshot, looking.page)[looking.scroll :][:room]
    title = plain(f"{name}  {view.named(snapshot, [ref])}".strip())
    yield Panel(Text("\n").join(map(plain, shown)), title=title, title_align="left", height=room, border_style="cyan")


def _mark(looking: Looking, focus: str, rows: int) -> int | None:
    return min(looking.cursor, max(0, rows - 1)) if looking.focus == focus else None


def _node(snapshot: Snapshot, looking: Looking, room: int) -> Iterable[RenderableType]:
    node = next((node for node in snapshot.nodes if node.id == looking.ref), None)
    if node is None:
        yield Text(f"node {looking.ref} is not in the mesh any more", style="yellow")
        return
    yield _node_facts(node)
    rows = view.tasks(snapshot, looking)
    height = max(1, room - 9 - FRAME)
    yield tasks(
        rows,
        height=height,
        cursor=_mark(looking, "tasks", len(rows)),
        title="tasks stewarded here",
        marks=looking.marks,
    )


def _node_facts(node: Node) -> Panel:
    facts = {
        "id": node.id,
        "state": state(node.state),
        "addresses": "  ".join(f"{k} {v}" for k, v in sorted(node.addresses.items())),
        "slots": f"{view.number(node.slots)}   version {node.version}   boot {node.boot}",
        "cpu": bar(node.load.get("cpu")),
        "plugins": " ".join(sorted({name.rpartition(":")[2] for name in node.plugins})),
        "note": node.reason or "-",
    }
    return _facts(node.name, facts)


def _facts(title: str, facts: Mapping[str, object]) -> Panel:
    """A panel with one line per fact."""
    table = Table.grid(Column(no_wrap=True), Column(no_wrap=True, ratio=1), padding=(0, 3), expand=True)
    for name, value in facts.items():
        table.add_row(name, value if isinstance(value, Text) else plain(str(value)))
    return Panel(table, title=plain(title), title_align="left")


def _task(snapshot: Snapshot, looking: Looking, room: int) -> Iterable[RenderableType]:
    task = snapshot.task
    if task is None or task.id != looking.ref:
        yield Text(f"{looking.ref}: asking…", style="bright_black")
        return
    facts = _task_facts(task, snapshot)
    yield _facts(f"{task.name or ''}  {task.id}".strip(), facts)
    rows = view.shards(snapshot)
    cursor = min(looking.cursor, max(0, len(rows) - 1))
    yield shards(rows, task.run.shards if task.run else {}, height=max(1, room - len(facts) - 2 - FRAME), cursor=cursor)


def _task_facts(task: Task, snapshot: Snapshot) -> dict[str, object]:
    names = snapshot.node_names
    row = view.task_row(task, names)
    lag = "" if task.lag_s is None else f"   lag {view.duration(task.lag_s)}"
    return {
        "state": state(row.state),
        "progress": bar(row.progress, 40),
        "records": f"{row.records}   rate {row.rate}   eta {row.eta}{lag}",
        **view.expected(task),
        "kind": f"{row.mode}   priority {row.priority}   tenant {task.tenant}   steward {row.steward}",
        "note": row.note or "-",
    }
