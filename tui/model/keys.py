"""Handles a key press: decides what to show next, and which action to request. Pure."""

from collections.abc import Callable, Sequence, Sized
from typing import NamedTuple, TypeVar

from msgspec.structs import replace
from rich.text import Text

from collect_node.schema.batches import BatchStatus
from collect_node.schema.sites import Site
from collect_node.schema.tasks import TERMINAL, Task
from tui.model import members, rows, task_batches
from tui.model.problems import list_problems
from tui.model.snapshot import PageContent, PageRow, Snapshot
from tui.model.ui import (
    SORTS,
    BulkCommand,
    Command,
    ControlCommand,
    Focus,
    Link,
    Page,
    RowCommand,
    TaskBatchRef,
    UiState,
)
from tui.model.work import Work, list_work

Item = TypeVar("Item")

TABS = {
    "Overview": Link("cluster"),
    "Tasks": Link("tasks"),
    "Batches": Link("batches"),
    "Mesh": Link("nodes"),
    "Sites": Link("sites"),
    "Alerts": Link(page=Page("alerts")),
    "Events": Link(page=Page("events")),
}
VIEWS = {
    "tasks": Link("tasks"),
    "nodes": Link("nodes"),
    "batches": Link("batches"),
    "events": Link(page=Page("events")),
    "warnings": Link(page=Page("warnings")),
    **{name: Link(page=Page(name)) for name in ("failures", "rates", "alerts", "conflicts", "tenants", "doctor")},
    "sites": Link("sites"),
    "overview": Link("cluster"),
    "mesh": Link("nodes"),
    "limits": Link(page=Page("rates")),
}
"""What `:` opens. A prefix of a name is enough, and stands for the first name that has it."""
HELP = (
    ("↑ ↓ j k", "move; also PgUp PgDn, and Home End or g G"),
    ("← →", "the previous or the next tab"),
    ("Enter Esc Tab", "open the selected row; go back; the next panel"),
    ("/", "filter by a state, or by a part of a name"),
    ("s", "sort by " + ", ".join(SORTS)),
    (":", "open a view, such as failures, limits, conflicts or doctor"),
    (":tenant NAME", "only the tasks of this tenant"),
    ("w e h l y a", "why it waits; errors; runs; log; definition; targets"),
    ("Space *", "mark a task; all listed tasks. Keys then act on all marks"),
    ("p r x c", "pause; resume or retry; cancel the run; cancel the task"),
    ("b", "the batches; p r c d act on a batch, r also on one cause"),
    ("n d", "run now; delete"),
    ("+ - t", "raise or lower the priority; set the rate or a limit"),
    (":sites", "the sites; p r n act on all tasks of the selected site"),
    ("1 … 9", "another mesh, where several are watched"),
    ("? q", "this help; quit"),
)
ALIASES = {"j": "down", "k": "up", "g": "home", "G": "end"}
TASK_PAGE_KEYS = {"w": "why", "e": "errors", "h": "runs", "l": "log", "y": "spec", "a": "targets"}
ACTIONS = {"p": "pause", "x": "cancel-run", "c": "cancel", "n": "run", "d": "delete"}
ACTION_KEYS = (*ACTIONS, "r", "+", "-", "t")
STEPS = {"up": -1, "down": 1, "pageup": -10, "pagedown": 10, "home": -(10**9), "end": 10**9}
"""Rows by which a key moves the cursor, which stays within the list."""
RETRYABLE_STATES = frozenset({"failed", "partial", "cancelled"})
_FIRST_FOCUS: dict[str, Focus] = {"nodes": "members", "task": "shards", "batch": "causes", "sites": "sites"}
_ROW_HINTS = {"a": "acknowledge", "m": "mute", "r": "retry", "x": "cancel run", "d": "dismiss", "t": "change limit"}


class Quit(NamedTuple):
    """The user wants to quit."""


def handle_key(ui: UiState, key: str, snapshot: Snapshot) -> tuple[UiState, Quit | Command | None]:
    """Return the new state and the action. `key` is a character or a name from `tui.keyboard`; others do nothing."""
    ui = replace(ui, message="")
    if ui.unconfirmed is not None:
        return _handle_confirmation(ui, ui.unconfirmed, key)
    if ui.typing is not None:
        return _handle_filter_key(ui, ui.typing, key), None
    if ui.command is not None:
        return _handle_command_key(ui, ui.command, key, snapshot), None

    key = ALIASES.get(key, key)
    if key in STEPS:
        last = max(0, _count_rows(ui, snapshot) - 1)
        return replace(ui, cursor=max(0, min(last, min(ui.cursor, last) + STEPS[key]))), None
    if ui.page == Page("help"):
        return _go_back(ui), None
    if key == "q":
        return ui, Quit()
    return _handle_normal_key(ui, key, snapshot), None


def _handle_normal_key(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Handle a key while no question, text input or help is open."""
    row = _get_selected_row(ui, snapshot)
    if row is not None and key in row.commands:
        return _refuse_change(ui, snapshot) or _request_row_action(ui, row.commands[key])
    if key in ACTION_KEYS:
        return _refuse_change(ui, snapshot) or _request_action(ui, key, snapshot)
    if key in TASK_PAGE_KEYS:
        ref = _get_selected_task(ui, snapshot)
        if ref is None:
            return replace(ui, message="no task selected")
        is_task_page = ui.page is not None and ui.page.name in TASK_PAGE_KEYS.values()
        return _open_link(_go_back(ui) if is_task_page else ui, Link(page=Page(TASK_PAGE_KEYS[key], ref)))
    if key in (" ", "*"):
        return _toggle_marks(ui, key, snapshot)
    return _handle_navigation(ui, key, snapshot)


# ---- what is selected


def list_tabs(snapshot: Snapshot) -> list[str]:
    return [title for title in TABS if title != "Sites" or snapshot.has_sites]


def list_views(snapshot: Snapshot) -> list[str]:
    return [name for name in VIEWS if name != "sites" or snapshot.has_sites]


def find_tab(ui: UiState) -> str:
    """Return the title of the tab from which the user has come to this screen, or "" if there is none."""
    while ui.previous is not None and ui.page not in (Page("alerts"), Page("events")):
        ui = ui.previous
    place = Link(page=ui.page) if ui.page else Link(ui.screen)
    return next((title for title, link in TABS.items() if link == place), "")


def get_page_content(snapshot: Snapshot, page: Page) -> PageContent:
    """Return what a page shows, unless it is the list of events or of problems."""
    if page.name == "help":
        return PageContent(tuple(Text.assemble((f"{keys:<15}", "accent"), text) for keys, text in HELP))
    if snapshot.page != page:
        return PageContent((Text(snapshot.errors.get("details", "asking…")),))
    return snapshot.content


def follow_selection(ui: UiState, before: Snapshot, after: Snapshot) -> UiState:
    """Keep the cursor on its batch, task or node when new data moves that row, so that no key acts on another one."""

    def list_ids(snapshot: Snapshot) -> list[object]:
        if ui.focus == "members":
            return [node.id for node in members.list_members(snapshot)]
        return [item.id if isinstance(item, Task) else (item.tenant, item.name) for item in list_work(snapshot, ui)]

    if ui.page is not None or ui.focus not in ("work", "members"):
        return ui
    selected = _get_item_at(list_ids(before), ui.cursor)
    ids = list_ids(after)
    return replace(ui, cursor=ids.index(selected)) if selected in ids else ui


def _get_item_at(items: Sequence[Item], cursor: int) -> Item | None:
    return items[min(cursor, len(items) - 1)] if items else None


def _get_selected_row(ui: UiState, snapshot: Snapshot) -> PageRow | None:
    return None if ui.page is None else _get_item_at(get_page_content(snapshot, ui.page).rows, ui.cursor)


def _is_on_problems(ui: UiState) -> bool:
    return ui.page.name == "warnings" if ui.page else ui.focus == "problems"


def _find_selected_link(ui: UiState, snapshot: Snapshot) -> Link | None:
    """Return the place that the selected row stands for."""
    if _is_on_problems(ui):
        problem = _get_item_at(list_problems(snapshot), ui.cursor)
        return problem.link if problem else None
    if ui.page == Page("events"):
        entry = _get_item_at(snapshot.events.entries, ui.cursor)
        return Link("task", entry.task) if entry and entry.task else None
    if ui.page is not None:
        row = _get_selected_row(ui, snapshot)
        return row.link if row else None

    if ui.focus == "members":
        node = _get_item_at(members.list_members(snapshot), ui.cursor)
        return Link("node", node.id) if node else None
    if ui.focus == "sites":
        site = _get_selected_site(ui, snapshot)
        return Link(page=Page("site", site.name)) if site else None

    item: Work | None = _get_item_at(list_work(snapshot, ui), ui.cursor) if ui.focus == "work" else None
    if isinstance(item, BatchStatus):
        return Link("batch", batch=TaskBatchRef(item.tenant, item.name))
    return Link("task", item.id) if item else None


def _get_selected_task(ui: UiState, snapshot: Snapshot) -> str | None:
    """Return the id of the open task, or else of the task under the cursor."""
    if ui.page is not None and ui.page.name in TASK_PAGE_KEYS.values():
        return ui.page.ref
    if ui.screen == "task" and ui.page is None:
        return ui.ref
    link = _find_selected_link(ui, snapshot)
    return link.ref if link and link.screen == "task" else None


def _get_selected_site(ui: UiState, snapshot: Snapshot) -> Site | None:
    sites = rows.list_shown_sites(snapshot, ui)
    if ui.page is not None:
        return next((site for site in sites if site.name == ui.page.ref), None)
    return _get_item_at(sites, ui.cursor)


def _get_selected_batch(ui: UiState, snapshot: Snapshot) -> BatchStatus | None:
    if ui.focus == "causes" and ui.page is None:
        return task_batches.get_open_batch(snapshot, ui)
    link = _find_selected_link(ui, snapshot)
    return next((each for each in snapshot.batches if link and link.batch == (each.tenant, each.name)), None)


def _list_causes(ui: UiState, snapshot: Snapshot) -> list[task_batches.CauseRow]:
    batch = task_batches.get_open_batch(snapshot, ui)
    return task_batches.build_cause_rows(batch) if batch else []


def _get_selected_cause(ui: UiState, snapshot: Snapshot) -> task_batches.CauseRow | None:
    """Return None unless the cursor is on one cause of the failures of a batch."""
    is_on_cause = ui.focus == "causes" and ui.page is None and ui.cursor
    return _get_item_at(_list_causes(ui, snapshot), ui.cursor) if is_on_cause else None


def _count_rows(ui: UiState, snapshot: Snapshot) -> int:
    if _is_on_problems(ui):
        return len(list_problems(snapshot))
    if ui.page == Page("events"):
        return len(snapshot.events.entries)
    if ui.page is not None:
        content = get_page_content(snapshot, ui.page)
        return len(content.rows or content.lines)

    lists: dict[Focus, Callable[[], Sized]] = {
        "work": lambda: list_work(snapshot, ui),
        "members": lambda: snapshot.nodes,
        "causes": lambda: _list_causes(ui, snapshot),
        "streams": lambda: snapshot.streams,
        "shards": lambda: snapshot.shards,
        "sites": lambda: rows.list_shown_sites(snapshot, ui),
    }
    return len(lists[ui.focus]())


def list_hints(ui: UiState, snapshot: Snapshot) -> list[tuple[str, str]]:
    """List the keys that do something with the selected row, and what they do. The most useful come first."""
    hints = [("Esc", "back")] if ui.previous is not None or ui.page is not None else []
    if _find_selected_link(ui, snapshot) is not None or (ui.focus == "causes" and ui.page is None):
        hints.append(("Enter", "open"))

    actions: list[tuple[str, str]] = []
    if (row := _get_selected_row(ui, snapshot)) is not None:
        actions = [(key, _ROW_HINTS[key]) for key in row.commands]
    elif _get_selected_batch(ui, snapshot) is not None:
        actions = [("p", "pause"), ("r", "resume or retry"), ("c", "cancel")]
    elif ui.focus == "sites":
        actions = [("p", "pause"), ("r", "resume or retry"), ("n", "run")]
    elif _get_selected_task(ui, snapshot) is not None:
        hints += [("w", "why"), ("l", "log")]
        if ui.screen == "task":
            hints += [("h", "runs"), ("y", "definition")]
        actions = [("p", "pause"), ("r", "resume or retry")]

    if _refuse_change(ui, snapshot) is None:
        hints += actions
    if ui.page is None and ui.screen in ("cluster", "batch", "task"):
        hints.append(("Tab", "next panel"))
    if ui.page is None and ui.focus == "work":
        hints += [("/", "filter"), ("s", "sort")]
    return [*hints, ("←→", "tabs")]


# ---- actions


def _refuse_change(ui: UiState, snapshot: Snapshot) -> UiState | None:
    """Return the state that says why the user may change nothing, or None if they may."""
    if ui.readonly:
        return replace(ui, message="read only: started with --readonly")
    if snapshot.cluster is not None and snapshot.cluster.role == "viewer":
        return replace(ui, message="read only: your token has the role viewer")
    return None


def _request_row_action(ui: UiState, command: Command) -> UiState:
    if isinstance(command, RowCommand) and command.action == "limit":  # the user types the value first
        return replace(ui, command="limit ")
    return replace(ui, unconfirmed=command)


def _request_action(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Ask before acting on the selected site or batch, or on the marked or selected tasks."""
    if ui.focus == "sites" and (ui.page is None or ui.page.name == "site"):
        return _request_site_action(ui, key, snapshot)
    if not _has_visible_marks(ui) and (batch := _get_selected_batch(ui, snapshot)) is not None:
        return _request_batch_action(ui, key, batch, _get_selected_cause(ui, snapshot))
    if key == "t":
        return replace(ui, command="rate ")
    return _request_task_action(ui, _choose_action(ui, key, snapshot), snapshot)


def _request_site_action(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Ask before acting on the open task at the selected site, or else on all its tasks."""
    if key not in "prn":
        return replace(ui, message="at one site: p pauses, r resumes or retries, n runs")
    site = _get_selected_site(ui, snapshot)
    if site is None or not site.tasks:
        return replace(ui, message="no site with a task selected")

    paused = [task for task in site.tasks if task.paused or task.state == "paused"]
    failed = [task for task in site.tasks if task.last_run == "failed"]
    action = ACTIONS.get(key, "retry" if failed and not paused else "resume")
    refs = tuple(task.task for task in (failed if action == "retry" else site.tasks))
    return replace(ui, unconfirmed=ControlCommand(action, refs, site.name))


def _request_batch_action(ui: UiState, key: str, batch: BatchStatus, cause: task_batches.CauseRow | None) -> UiState:
    """Ask before acting on a batch. On a cause, `r`, `c` and `d` take only the tasks that have failed for it."""
    if key not in "prcd":
        return replace(ui, message="on a batch: p pauses, r resumes or retries, c cancels, d deletes")

    ref = TaskBatchRef(batch.tenant, batch.name)
    if cause is not None and key != "p":
        return replace(ui, unconfirmed=BulkCommand(ACTIONS.get(key, "retry"), ref, cause.tasks, cause.cause))

    paused = batch.tasks.get("paused", 0)
    unfinished = sum(count for state, count in batch.tasks.items() if state not in TERMINAL)
    action = ACTIONS.get(key, "resume" if paused else "retry")
    counts = {
        "pause": unfinished - paused,
        "resume": paused,
        "retry": task_batches.count_failed_tasks(batch),
        "cancel": unfinished,
        "delete": batch.total,
    }
    if batch.complete and not counts[action]:
        if action == "retry" and batch.tasks.get("partial"):
            return replace(ui, message=f"only rejected rows: collect task retry --dead-letters --batch {batch.name}")
        return replace(ui, message=f"{batch.name} has no task to {action}")
    return replace(ui, unconfirmed=BulkCommand(action, ref, counts[action]))


def _has_visible_marks(ui: UiState) -> bool:
    return bool(ui.marks) and ui.page is None and ui.screen in ("cluster", "tasks", "node", "batch")


def _get_target_tasks(ui: UiState, snapshot: Snapshot) -> tuple[str, ...]:
    """Return the marked tasks if the marks are visible, or else the selected task."""
    if _has_visible_marks(ui):
        return tuple(sorted(ui.marks))
    ref = _get_selected_task(ui, snapshot)
    return (ref,) if ref else ()


def _choose_action(ui: UiState, key: str, snapshot: Snapshot) -> str:
    """Return the action of a key for the target tasks. `r` retries if one of them has failed, and otherwise resumes."""
    refs = _get_target_tasks(ui, snapshot)
    tasks = [task for task in (*snapshot.tasks, snapshot.task) if task and task.id in refs]
    if key in ("+", "-"):
        priority = max((task.priority for task in tasks), default=5) + int(f"{key}1")
        return f"priority={max(0, min(9, priority))}"

    at_sites = [task.sites.statuses for task in tasks if task.sites and task.state == "scheduled"]
    has_failed = any(task.state in RETRYABLE_STATES or task.status == "failing" for task in tasks)
    fails_at_site = any("failing" in statuses for statuses in at_sites)
    is_problem = _is_on_problems(ui) and not tasks  # the list of work may not reach that task
    return ACTIONS.get(key, "retry" if has_failed or fails_at_site or is_problem else "resume")


def _request_task_action(ui: UiState, action: str, snapshot: Snapshot) -> UiState:
    refs = _get_target_tasks(ui, snapshot)
    return replace(ui, unconfirmed=ControlCommand(action, refs)) if refs else replace(ui, message="no task selected")


def _handle_confirmation(ui: UiState, command: Command, key: str) -> tuple[UiState, Command | None]:
    action = "set the limit" if command.action == "limit" else command.action
    if key not in ("y", "Y"):
        declined = f"set {action}" if "=" in action else action
        return replace(ui, unconfirmed=None, message=f"did not {declined}"), None
    return replace(ui, unconfirmed=None, marks=frozenset(), message=f"{action}…"), command


def _toggle_marks(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    if ui.page is not None or ui.focus != "work":
        return ui
    work = list_work(snapshot, ui)
    if key == "*":
        return replace(ui, marks=frozenset(item.id for item in work if isinstance(item, Task)))
    ref = _get_selected_task(ui, snapshot)
    return replace(ui, marks=ui.marks ^ {ref}, cursor=min(ui.cursor + 1, len(work) - 1)) if ref else ui


# ---- typing


def _edit_text(typed: str, key: str) -> str:
    if key == "backspace":
        return typed[:-1]
    return typed + key if len(key) == 1 and key.isprintable() else typed


def _handle_filter_key(ui: UiState, typed: str, key: str) -> UiState:
    typed = "" if key == "esc" else _edit_text(typed, key)
    return replace(ui, filter=typed, typing=None if key in ("enter", "esc") else typed, cursor=0)


def _handle_command_key(ui: UiState, typed: str, key: str, snapshot: Snapshot) -> UiState:
    """Edit or run the command after `:`."""
    if key != "enter":
        return replace(ui, command=None if key == "esc" else _edit_text(typed, key))

    ui = replace(ui, command=None)
    word, _, value = (part.strip() for part in typed.strip().partition(" "))
    if word in ("priority", "rate", "limit") and value:
        return _refuse_change(ui, snapshot) or _request_value(ui, word, value, snapshot)
    if word == "tenant":
        return replace(_switch_to(ui, Link()), tenant=value or None)

    name = next((name for name in list_views(snapshot) if name.startswith(word)), None)
    if name is None:
        return replace(ui, message=f"try {' '.join(list_views(snapshot))}, rate 50/s, priority 9")
    return _switch_to(ui, VIEWS[name] if word else Link())


def _request_value(ui: UiState, name: str, value: str, snapshot: Snapshot) -> UiState:
    """Ask before setting the priority or the rate of tasks, or the selected limit."""
    if name != "limit":
        return _request_task_action(ui, f"{name}={value}", snapshot)
    row = _get_selected_row(ui, snapshot)
    command = row.commands.get("t") if row else None
    if not isinstance(command, RowCommand):
        return replace(ui, message="no limit selected; :limits lists them")
    return replace(ui, unconfirmed=command._replace(value=value, question=f"{command.question} {value}"))


# ---- moving between screens


def _handle_navigation(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    if key == "enter":
        return _open_selection(ui, snapshot)
    if key == "esc":
        return _go_back(ui)
    if key == "tab":
        return _focus_next_list(ui, snapshot)
    if key in ("left", "right"):
        tabs = list_tabs(snapshot)
        index = tabs.index(tab) if (tab := find_tab(ui)) in tabs else 0
        return _switch_to(ui, TABS[tabs[(index + (1 if key == "right" else -1)) % len(tabs)]])
    if key == "b":
        return _switch_to(ui, Link("batches"))
    if key == "?":
        return _open_link(ui, Link(page=Page("help")))
    if key in "123456789"[: ui.meshes] and ui.meshes > 1:  # a digit switches to that mesh
        return replace(_switch_to(ui, Link()), mesh=int(key) - 1, marks=frozenset())

    if key == ":":
        return replace(ui, command="")
    if key == "/" and ui.page is None:
        return replace(ui, typing=ui.filter)
    if key == "s" and ui.page is None:
        return replace(ui, sort=SORTS[(SORTS.index(ui.sort) + 1) % len(SORTS)])
    return ui


def _open_selection(ui: UiState, snapshot: Snapshot) -> UiState:
    if ui.focus == "causes" and ui.page is None:
        row = _get_selected_cause(ui, snapshot)
        return replace(ui, focus="work", cursor=0, cause=row.cause if row else None, previous=ui)
    link = _find_selected_link(ui, snapshot)
    if link is None and ui.focus == "problems" and ui.page is None:  # its whole text is on the page
        return replace(_open_link(ui, Link(page=Page("warnings"))), cursor=ui.cursor)
    return ui if link is None else _open_link(ui, link)


def _open_link(ui: UiState, link: Link) -> UiState:
    """Open a place, from which Esc returns here. A page covers the present screen."""
    if link.page is not None:
        return replace(ui, page=link.page, cursor=0, previous=ui)

    opened = replace(ui, **link._asdict(), focus=_FIRST_FOCUS.get(link.screen, "work"), cursor=0, previous=ui)
    lists_other_tasks = link.batch is not None or link.cause is not None
    if lists_other_tasks:
        opened = replace(opened, marks=frozenset())
    # A filter for sites finds no tasks, and the other way round.
    if lists_other_tasks or (ui.screen == "sites") != (link.screen == "sites"):
        opened = replace(opened, filter="")
    return opened


def _switch_to(ui: UiState, link: Link) -> UiState:
    """Show a tab or a view, from which Esc returns to the first screen."""
    start = replace(_open_link(ui, Link()), previous=None)
    if ui.task_scope != start.task_scope:
        start = replace(start, filter="", marks=frozenset())
    return replace(_open_link(start, link), previous=None)


def _go_back(ui: UiState) -> UiState:
    """Return to the previous place. On a tab, remove the marks, then the filter, and then go to the first screen."""
    if ui.previous is not None:
        marks = ui.marks if ui.task_scope == ui.previous.task_scope else frozenset()
        return replace(ui.previous, sort=ui.sort, marks=marks, command=None)
    if ui.marks and ui.page is None:
        return replace(ui, marks=frozenset())
    if ui.filter and ui.page is None:
        return replace(ui, filter="", cursor=0)
    return _switch_to(ui, Link())


def _focus_next_list(ui: UiState, snapshot: Snapshot) -> UiState:
    lists: list[Focus] = []
    if ui.screen == "cluster":
        lists = ["work", "members", "problems"] if list_problems(snapshot) else ["work", "members"]
    elif ui.screen == "batch":
        lists = ["causes", "work"]
    elif ui.screen == "task" and (snapshot.sites or snapshot.streams):
        lists = ["shards", "sites" if snapshot.sites else "streams"]

    if ui.page is not None or not lists:
        return ui
    index = lists.index(ui.focus) if ui.focus in lists else -1
    return replace(ui, focus=lists[(index + 1) % len(lists)], cursor=0, cause=None)
