"""Handles a key press: decides what to show next, and which action to request. Pure."""

from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from collect_node.schema.batches import BatchStatus
from collect_node.schema.sites import Site
from collect_node.schema.tasks import TERMINAL
from tui import task_batches, view
from tui.pages import MESH_PAGES
from tui.view import Command, ControlCommand, Snapshot, TaskBatchCommand, TaskBatchRef, TextPage, UiState

VIEWS = ("tasks", "nodes", "batches", "events", "warnings", *MESH_PAGES)
SETTINGS = ("priority", "rate")
HELP = (
    ("↑ ↓ j k", "move; also PgUp PgDn, and Home End or g G"),
    ("Enter Esc Tab", "look into a batch, task or node; back; the next list"),
    ("/", "filter: a state, or a part of a name"),
    ("s", "sort by " + ", ".join(view.SORTS)),
    (":", " ".join(VIEWS)),
    (":tenant NAME", "only the tasks of this tenant"),
    ("w e h l y a", "why it waits; its errors; run history; log; spec; targets"),
    ("Space *", "mark a task; all listed tasks. Keys then act on all marks"),
    ("p r x c", "pause; resume or retry; cancel the run; cancel the task"),
    ("b", "the batches; p r c d act on a batch, r also on one cause"),
    ("n d", "run now; delete"),
    ("+ - t", "raise or lower the priority; set the rate"),
    ("1 … 9", "another mesh, where several are watched"),
    ("? q", "this help; quit"),
)
SITES_HELP = ((":sites", "the sites; there, p r n act on all tasks of the selected site"),)
ALIASES = {"j": "down", "k": "up", "g": "home", "G": "end"}
PAGES = {"w": "why", "e": "errors", "h": "runs", "l": "log", "y": "spec", "a": "targets"}
ACTIONS = {"p": "pause", "x": "cancel-run", "c": "cancel", "n": "run", "d": "delete"}
STEPS = {"up": -1, "down": 1, "pageup": -10, "pagedown": 10, "home": -(10**9), "end": 10**9}
"""Rows by which a key moves the cursor, which stays within the list."""
RETRYABLE_STATES = frozenset({"failed", "partial", "cancelled"})


class Quit(NamedTuple):
    """The user wants to quit."""


def handle_key(ui: UiState, key: str, snapshot: Snapshot) -> tuple[UiState, Quit | Command | None]:
    """Return the new state and the action. `key`: one character, or a name from `tui.app`. Unknown keys do nothing."""
    ui = replace(ui, message="")
    if ui.unconfirmed is not None:
        return _handle_confirmation(ui, ui.unconfirmed, key)
    if ui.typing is not None:
        return _handle_filter_key(ui, ui.typing, key), None
    if ui.command is not None:
        return _handle_command_key(ui, ui.command, key, snapshot), None
    if ui.help:
        return replace(ui, help=False), None
    if key == "q":
        return ui, Quit()
    return _handle_normal_key(ui, ALIASES.get(key, key), snapshot), None


def _handle_normal_key(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Handle a key while no question, text input or help is open."""
    if ui.focus == "sites" and key in (*ACTIONS, "r", "+", "-", "t"):
        return _request_site_action(ui, key, snapshot)
    if ui.focus in ("batches", "causes") and ui.page is None and key in (*ACTIONS, "r", "+", "-", "t"):
        return _request_batch_action(ui, key, snapshot)
    if key in (*ACTIONS, "r", "+", "-"):
        return _request_confirmation(ui, _choose_action(ui, key, snapshot), snapshot)
    if key in PAGES:
        ref = get_selected_task(ui, snapshot)
        return replace(ui, page=TextPage(PAGES[key], ref), scroll=0) if ref else replace(ui, message="no task selected")

    if ui.page is not None and key not in (":", "t", "?"):  # on a page of text, other keys only scroll or close it
        last = len(view.get_page_lines(snapshot, ui.page)) - 1
        return replace(
            ui,
            scroll=max(0, min(last, ui.scroll + STEPS.get(key, 0))),
            page=None if key == "esc" else ui.page,
        )
    if key in (" ", "*"):
        return _toggle_marks(ui, key, snapshot)
    return _handle_navigation(ui, key, snapshot)


def get_selected_task(ui: UiState, snapshot: Snapshot) -> str | None:
    """Return the id of the task under the cursor, or of the open task."""
    if ui.page is not None:
        return None if ui.page.name == "site" else ui.page.ref or None
    if ui.screen == "task":
        return ui.ref
    rows = view.build_task_rows(snapshot, ui)
    return rows[min(ui.cursor, len(rows) - 1)].id if rows and ui.focus == "tasks" else None


def _get_selected_site(ui: UiState, snapshot: Snapshot) -> Site | None:
    sites = view.list_shown_sites(snapshot, ui)
    if ui.page is not None:
        return next((site for site in sites if site.name == ui.page.ref), None)
    return sites[min(ui.cursor, len(sites) - 1)] if sites else None


def _request_site_action(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Ask before acting on the open task at the selected site, or else on all its tasks."""
    if ui.readonly:
        return replace(ui, message="read only: started with --readonly")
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


def _get_selected_batch(ui: UiState, snapshot: Snapshot) -> BatchStatus | None:
    if ui.batch is not None:
        return task_batches.get_open_batch(snapshot, ui)
    return snapshot.batches[min(ui.cursor, len(snapshot.batches) - 1)] if snapshot.batches else None


def _list_causes(ui: UiState, snapshot: Snapshot) -> list[task_batches.CauseRow]:
    batch = task_batches.get_open_batch(snapshot, ui)
    return task_batches.build_cause_rows(batch) if batch else []


def _get_selected_cause(ui: UiState, snapshot: Snapshot) -> task_batches.CauseRow | None:
    """Return None if the cursor is on the whole batch."""
    rows = _list_causes(ui, snapshot)
    return rows[min(ui.cursor, len(rows) - 1)] if rows and ui.cursor else None


def _request_batch_action(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    """Ask before acting on the selected batch. On a cause, `r`, `c` and `d` take only the tasks that it has failed."""
    if ui.readonly:
        return replace(ui, message="read only: started with --readonly")
    if key not in "prcd":
        return replace(ui, message="on a batch: p pauses, r resumes or retries, c cancels, d deletes")
    batch = _get_selected_batch(ui, snapshot)
    if batch is None:
        return replace(ui, message="no batch selected")

    ref = TaskBatchRef(batch.tenant, batch.name)
    cause = _get_selected_cause(ui, snapshot)
    if cause is not None and key != "p":
        return replace(ui, unconfirmed=TaskBatchCommand(ACTIONS.get(key, "retry"), ref, cause.tasks, cause.cause))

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
    return replace(ui, unconfirmed=TaskBatchCommand(action, ref, counts[action]))


def _handle_confirmation(ui: UiState, command: Command, key: str) -> tuple[UiState, Command | None]:
    action = command.action
    if key not in ("y", "Y"):
        declined = f"set {action}" if "=" in action else action
        return replace(ui, unconfirmed=None, message=f"did not {declined}"), None
    return replace(ui, unconfirmed=None, marks=frozenset(), message=f"{action}…"), command


def _edit_text(typed: str, key: str) -> str:
    if key == "backspace":
        return typed[:-1]
    return typed + key if len(key) == 1 and key.isprintable() else typed


def _handle_filter_key(ui: UiState, typed: str, key: str) -> UiState:
    typed = "" if key == "esc" else _edit_text(typed, key)
    return replace(ui, filter=typed, typing=None if key in ("enter", "esc") else typed, cursor=0)


def _handle_command_key(ui: UiState, typed: str, key: str, snapshot: Snapshot) -> UiState:
    """Edit or run the command after `:`. A prefix of a view's name is enough."""
    if key != "enter":
        return replace(ui, command=None if key == "esc" else _edit_text(typed, key))

    ui = replace(ui, command=None)
    (word, _, value) = typed.strip().partition(" ")
    if word in SETTINGS and value:
        return _request_confirmation(ui, f"{word}={value.strip()}", snapshot)

    # Any other command leaves the present screen.
    start = _go_to_start(ui)
    if ui.screen == "sites":
        start = replace(start, filter="")
    if word == "tenant":
        return replace(start, tenant=value.strip() or None)

    views = (*VIEWS, "sites") if snapshot.has_sites else VIEWS
    name = next((name for name in views if name.startswith(word)), None)
    if name == "sites":
        return replace(start, screen="sites", focus="sites", filter="")
    if name is None:
        return replace(ui, message=f"try {' '.join(views)}, rate 50/s, priority 9")
    places = {"tasks": start, "nodes": replace(start, screen="nodes", focus="members"), "batches": _go_to_batches(ui)}
    return places.get(name, replace(start, page=TextPage(name)))


def _go_to_start(ui: UiState) -> UiState:
    return replace(ui, screen="cluster", ref="", focus="tasks", cursor=0, page=None, scroll=0, batch=None, cause=None)


def _go_to_batches(ui: UiState) -> UiState:
    return replace(_go_to_start(ui), screen="batches", focus="batches")


def _toggle_marks(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    ref = get_selected_task(ui, snapshot)
    if ref is None or ui.screen == "task":
        return ui
    if key == "*":
        return replace(ui, marks=frozenset(row.id for row in view.build_task_rows(snapshot, ui)))
    return _handle_navigation(replace(ui, marks=ui.marks ^ {ref}), "down", snapshot)


def _get_target_tasks(ui: UiState, snapshot: Snapshot) -> tuple[str, ...]:
    """Return the marked tasks if the marks are visible, or else the selected task."""
    if ui.marks and ui.page is None and ui.screen in ("cluster", "node", "batch"):
        return tuple(sorted(ui.marks))
    ref = get_selected_task(ui, snapshot)
    return (ref,) if ref else ()


def _choose_action(ui: UiState, key: str, snapshot: Snapshot) -> str:
    """Return the action of a key for the target tasks. `r` retries if one of them has failed, and otherwise resumes."""
    refs = _get_target_tasks(ui, snapshot)
    tasks = [task for task in (*snapshot.tasks, snapshot.task) if task and task.id in refs]
    if key in ("+", "-"):
        priority = max((task.priority for task in tasks), default=5) + int(f"{key}1")
        return f"priority={max(0, min(9, priority))}"

    at_sites = [task.sites.statuses for task in tasks if task.sites and task.state == "scheduled"]
    has_failed = any(task.state in RETRYABLE_STATES for task in tasks)
    fails_at_site = any("failing" in statuses for statuses in at_sites)
    return ACTIONS.get(key, "retry" if has_failed or fails_at_site else "resume")


def _request_confirmation(ui: UiState, action: str, snapshot: Snapshot) -> UiState:
    if ui.readonly:
        return replace(ui, message="read only: started with --readonly")
    refs = _get_target_tasks(ui, snapshot)
    return replace(ui, unconfirmed=ControlCommand(action, refs)) if refs else replace(ui, message="no task selected")


def _handle_navigation(ui: UiState, key: str, snapshot: Snapshot) -> UiState:
    if key in STEPS:
        last = max(0, _count_rows(ui, snapshot) - 1)
        return replace(ui, cursor=max(0, min(last, min(ui.cursor, last) + STEPS[key])))
    if key == "enter":
        return _open_selection(ui, snapshot)
    if key == "tab":
        return _focus_next_list(ui, snapshot)
    if key == "b":
        return _go_to_batches(ui)
    if key == "esc":
        return _go_back(ui, snapshot)
    if key in "123456789"[: ui.meshes] and ui.meshes > 1:  # a digit switches to that mesh
        return replace(_go_to_start(ui), mesh=int(key) - 1, marks=frozenset())

    next_sort = view.SORTS[(view.SORTS.index(ui.sort) + 1) % len(view.SORTS)]
    changes: dict[str, dict[str, Any]] = {
        "/": {"typing": ui.filter},
        "s": {"sort": next_sort},
        "?": {"help": True},
        ":": {"command": ""},
        "t": {"command": "rate "},
    }
    return replace(ui, **changes.get(key, {}))


def _focus_next_list(ui: UiState, snapshot: Snapshot) -> UiState:
    if ui.screen == "cluster" and ui.focus == "members" and snapshot.batches:
        return replace(ui, focus="batches", cursor=0)
    if ui.screen == "cluster":
        return replace(ui, focus="members" if ui.focus == "tasks" else "tasks", cursor=0)
    if ui.screen == "batch":
        return replace(ui, focus="causes" if ui.focus == "tasks" else "tasks", cursor=0, cause=None)
    if ui.screen == "task" and (snapshot.streams or snapshot.sites):
        other: Literal["sites", "streams"] = "sites" if snapshot.sites else "streams"
        return replace(ui, focus=other if ui.focus == "tasks" else "tasks", cursor=0)
    return ui


def _go_back(ui: UiState, snapshot: Snapshot) -> UiState:
    """Return to the list. In the list, remove the marks, and then the filter."""
    if ui.screen == "sites" and ui.filter:
        return replace(ui, filter="", cursor=0)
    if ui.screen == "task" and ui.batch is not None:
        return replace(ui, screen="batch", ref="", focus="tasks", cursor=ui.cursor_before, cursor_before=0)
    if ui.screen == "batch" and ui.focus == "tasks":
        return replace(ui, focus="causes", cursor=0, cause=None, filter="", marks=frozenset())
    if ui.screen == "batch":
        listed = [TaskBatchRef(batch.tenant, batch.name) for batch in snapshot.batches]
        cursor = listed.index(ui.batch) if ui.batch in listed else 0
        return replace(_go_to_start(ui), screen=ui.screen_before, focus="batches", cursor=cursor, marks=frozenset())
    if ui.screen != "cluster":
        return replace(ui, screen="cluster", ref="", focus="tasks", cursor=ui.cursor_before, cursor_before=0)
    return replace(ui, marks=frozenset()) if ui.marks else replace(ui, filter="", focus="tasks", cursor=0)


def _count_rows(ui: UiState, snapshot: Snapshot) -> int:
    if ui.focus == "sites":
        return len(view.list_shown_sites(snapshot, ui))
    if ui.focus == "batches":
        return len(snapshot.batches)
    if ui.focus == "causes":
        return len(_list_causes(ui, snapshot))
    if ui.screen == "task":
        return len(snapshot.streams if ui.focus == "streams" else snapshot.shards)
    if ui.focus == "members":
        return len(view.build_member_rows(snapshot))
    return len(view.build_task_rows(snapshot, ui))


def _open_selection(ui: UiState, snapshot: Snapshot) -> UiState:
    if ui.focus == "sites":
        site = _get_selected_site(ui, snapshot)
        return replace(ui, page=TextPage("site", site.name), scroll=0) if site else ui
    if ui.focus == "batches":
        return _open_batch(ui, snapshot)
    if ui.focus == "causes":
        row = _get_selected_cause(ui, snapshot)
        return replace(ui, focus="tasks", cursor=0, cause=row.cause if row else None)
    if ui.focus == "members":
        rows = view.build_member_rows(snapshot)
        ref = rows[min(ui.cursor, len(rows) - 1)].id if rows else None
        return replace(ui, screen="node", ref=ref, focus="tasks", cursor=0) if ref else ui
    ref = get_selected_task(ui, snapshot)
    if ui.screen == "task" or not ref:
        return ui
    before = ui.cursor if ui.screen in ("cluster", "batch") else 0
    return replace(ui, screen="task", ref=ref, cursor=0, cursor_before=before)


def _open_batch(ui: UiState, snapshot: Snapshot) -> UiState:
    batch = _get_selected_batch(ui, snapshot)
    if batch is None:
        return ui
    opened = replace(ui, screen="batch", batch=TaskBatchRef(batch.tenant, batch.name), screen_before=ui.screen)
    return replace(opened, focus="causes", cursor=0, filter="", marks=frozenset())
