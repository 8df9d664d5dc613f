"""Handles a key press: decides what to show next, and which action to request. Pure."""

from typing import Any, NamedTuple

from msgspec.structs import replace

from tui import view
from tui.pages import OF_MESH
from tui.view import Control, Looking, Page, Snapshot

VIEWS = ("tasks", "nodes", "events", *OF_MESH)
SETTINGS = ("priority", "rate")
HELP = (
    ("↑ ↓ j k", "move; also PgUp PgDn, and Home End or g G"),
    ("Enter Esc Tab", "look into a node or task; back; members or tasks"),
    ("/", "filter: a state, or a part of a name"),
    ("s", "sort by " + ", ".join(view.SORTS)),
    (":", " ".join(VIEWS)),
    (":tenant NAME", "only the tasks of this tenant"),
    ("w e l y", "why it waits; its errors; its log; its spec"),
    ("Space *", "mark a task; all listed tasks. Keys then act on all marks"),
    ("p r c", "pause; resume or retry; cancel"),
    ("n d", "run now; delete"),
    ("+ - t", "raise or lower the priority; set the rate"),
    ("1 … 9", "another mesh, where several are watched"),
    ("? q", "this help; quit"),
)
ALIASES = {"j": "down", "k": "up", "g": "home", "G": "end"}
PAGES = {"w": "why", "e": "errors", "l": "log", "y": "spec"}
ACTIONS = {"p": "pause", "c": "cancel", "n": "run", "d": "delete"}
STEPS = {"up": -1, "down": 1, "pageup": -10, "pagedown": 10, "home": -(10**9), "end": 10**9}
"""Rows by which a key moves the cursor, which stays within the list."""
ENDED = frozenset({"failed", "partial", "cancelled"})


class Quit(NamedTuple):
    """The user wants to quit."""


def press(looking: Looking, key: str, snapshot: Snapshot) -> tuple[Looking, Quit | Control | None]:
    """`key`: one character, or the name of a key as in `tui.app`. Keys without a meaning do nothing."""
    looking = replace(looking, message="")
    if looking.asking is not None:
        return _confirm(looking, key)
    if looking.typing is not None:
        return _type(looking, looking.typing, key), None
    if looking.command is not None:
        return _command(looking, looking.command, key, snapshot), None
    if looking.help:
        return replace(looking, help=False), None
    return (looking, Quit()) if key == "q" else (_obey(looking, ALIASES.get(key, key), snapshot), None)


def _obey(looking: Looking, key: str, snapshot: Snapshot) -> Looking:
    if key in (*ACTIONS, "r", "+", "-"):
        return _ask(looking, _action(looking, key, snapshot), snapshot)
    if key in PAGES:
        ref = selected_task(looking, snapshot)
        return (
            replace(looking, page=Page(PAGES[key], ref), scroll=0)
            if ref
            else replace(looking, message="no task selected")
        )
    if looking.page is not None and key not in (":", "t", "?"):
        last = len(view.lines(snapshot, looking.page)) - 1
        scroll = max(0, min(last, looking.scroll + STEPS.get(key, 0)))
        return replace(looking, scroll=scroll, page=None if key == "esc" else looking.page)
    if key in (" ", "*"):
        return _mark(looking, key, snapshot)
    return _move(looking, key, snapshot)


def selected_task(looking: Looking, snapshot: Snapshot) -> str | None:
    """The id of the task under the cursor, or of the open task."""
    if looking.page is not None:
        return looking.page.ref or None
    if looking.place == "task":
        return looking.ref
    rows = view.tasks(snapshot, looking)
    if looking.focus == "members":
        return None
    return rows[min(looking.cursor, len(rows) - 1)].id if rows else None


def _confirm(looking: Looking, key: str) -> tuple[Looking, Control | None]:
    assert looking.asking is not None
    action = looking.asking.action
    if key not in ("y", "Y"):
        return replace(looking, asking=None, message=f"did not {'set ' * ('=' in action)}{action}"), None
    return replace(looking, asking=None, marks=frozenset(), message=f"{action}…"), looking.asking


def _edited(typed: str, key: str) -> str:
    if key == "backspace":
        return typed[:-1]
    return typed + key if len(key) == 1 and key.isprintable() else typed


def _type(looking: Looking, typed: str, key: str) -> Looking:
    typed = "" if key == "esc" else _edited(typed, key)
    return replace(looking, filter=typed, typing=None if key in ("enter", "esc") else typed, cursor=0)


def _command(looking: Looking, typed: str, key: str, snapshot: Snapshot) -> Looking:
    """A prefix of a view's name is enough."""
    if key != "enter":
        return replace(looking, command=None if key == "esc" else _edited(typed, key))
    looking, (word, _, value) = replace(looking, command=None), typed.strip().partition(" ")
    if word in SETTINGS and value:
        return _ask(looking, f"{word}={value.strip()}", snapshot)
    start = replace(looking, place="cluster", ref="", focus="tasks", cursor=0, page=None, scroll=0)
    if word == "tenant":
        return replace(start, tenant=value.strip() or None)
    name = next((name for name in VIEWS if name.startswith(word)), None)
    if name is None:
        return replace(looking, message=f"try {' '.join(VIEWS)}, rate 50/s, priority 9")
    places = {"tasks": start, "nodes": replace(start, place="nodes", focus="members")}
    return places.get(name, replace(start, page=Page(name)))


def _mark(looking: Looking, key: str, snapshot: Snapshot) -> Looking:
    ref = selected_task(looking, snapshot)
    if ref is None or looking.place == "task":
        return looking
    if key == "*":
        return replace(looking, marks=frozenset(row.id for row in view.tasks(snapshot, looking)))
    return _move(replace(looking, marks=looking.marks ^ {ref}), "down", snapshot)


def _chosen(looking: Looking, snapshot: Snapshot) -> tuple[str, ...]:
    """Marks count only where they are visible."""
    if looking.marks and looking.page is None and looking.place in ("cluster", "node"):
        return tuple(sorted(looking.marks))
    ref = selected_task(looking, snapshot)
    return (ref,) if ref else ()


def _action(looking: Looking, key: str, snapshot: Snapshot) -> str:
    refs = _chosen(looking, snapshot)
    tasks = [task for task in (*snapshot.tasks, snapshot.task) if task and task.id in refs]
    if key in ("+", "-"):
        priority = max((task.priority for task in tasks), default=5) + int(f"{key}1")
        return f"priority={max(0, min(9, priority))}"
    return ACTIONS.get(key, "retry" if any(task.state in ENDED for task in tasks) else "resume")


def _ask(looking: Looking, action: str, snapshot: Snapshot) -> Looking:
    if looking.readonly:
        return replace(looking, message="read only: started with --readonly")
    refs = _chosen(looking, snapshot)
    return replace(looking, asking=Control(action, refs)) if refs else replace(looking, message="no task selected")


def _move(looking: Looking, key: str, snapshot: Snapshot) -> Looking:
    if key in STEPS:
        last = max(0, _rows(looking, snapshot) - 1)
        return replace(looking, cursor=max(0, min(last, min(looking.cursor, last) + STEPS[key])))
    if key == "enter":
        return _enter(looking, snapshot)
    if key == "tab" and looking.place == "cluster":
        return replace(looking, focus="members" if looking.focus == "tasks" else "tasks", cursor=0)
    if key == "esc":
        return _back(looking)
    if key in "123456789"[: looking.meshes] and looking.meshes > 1:
        return replace(looking, mesh=int(key) - 1, marks=frozenset(), place="cluster", ref="", focus="tasks", cursor=0)
    next_sort = view.SORTS[(view.SORTS.index(looking.sort) + 1) % len(view.SORTS)]
    changes: dict[str, dict[str, Any]] = {
        "/": {"typing": looking.filter},
        "s": {"sort": next_sort},
        "?": {"help": True},
        ":": {"command": ""},
        "t": {"command": "rate "},
    }
    return replace(looking, **changes.get(key, {}))


def _back(looking: Looking) -> Looking:
    """Return to the list. In the list, remove the marks, and then the filter."""
    if looking.place != "cluster":
        return replace(looking, place="cluster", ref="", focus="tasks", cursor=looking.cursor_before, cursor_before=0)
    return (
        replace(looking, marks=frozenset()) if looking.marks else replace(looking, filter="", focus="tasks", cursor=0)
    )


def _rows(looking: Looking, snapshot: Snapshot) -> int:
    if looking.place == "task":
        return len(snapshot.shards)
    if looking.focus == "members":
        return len(view.members(snapshot))
    return len(view.tasks(snapshot, looking))


def _enter(looking: Looking, snapshot: Snapshot) -> Looking:
    if looking.focus == "members":
        rows = view.members(snapshot)
        if rows:
            ref = rows[min(looking.cursor, len(rows) - 1)].id
            return replace(looking, place="node", ref=ref, focus="tasks", cursor=0)
        return looking
    ref = selected_task(looking, snapshot) or ""
    if looking.place == "task" or not ref:
        return looking
    before = looking.cursor if looking.place == "cluster" else 0
    return replace(looking, place="task", ref=ref, cursor=0, cursor_before=before)
