"""What keys do."""

import msgspec
import pytest

from tests.support.live_view import SNAPSHOT, type_keys
from tests.tui.shapes import make_shard, make_snapshot, make_task
from tui.keyboard import parse_keys
from tui.model.keys import Quit, follow_selection, handle_key
from tui.model.snapshot import Snapshot
from tui.model.ui import ControlCommand, Page, UiState


def test_arrows_stay_inside_the_list() -> None:
    assert type_keys(UiState(), "up").cursor == 0
    assert type_keys(UiState(), *["down"] * 9).cursor == 2
    assert type_keys(UiState(cursor=50), "up").cursor == 1
    assert type_keys(UiState(), "down", state=Snapshot()).cursor == 0


def test_page_home_and_end_keys_move_the_cursor() -> None:
    state = make_snapshot(tasks=tuple(make_task(f"t{n:02}") for n in range(30)))
    assert type_keys(UiState(), "pagedown", state=state).cursor == 10
    assert type_keys(UiState(), "end", state=state).cursor == 29
    assert type_keys(UiState(), "end", "pageup", state=state).cursor == 19
    assert type_keys(UiState(), "end", "home", state=state).cursor == 0


def test_drill_into_a_task_and_back() -> None:
    inside = type_keys(UiState(), "down", "enter")
    assert (inside.screen, inside.ref, inside.cursor) == ("task", "local-flights", 0)
    state = make_snapshot(task=make_task("flights"), shards=(make_shard("1"), make_shard("2")))
    assert type_keys(inside, "down", "down", "enter", state=state).cursor == 1
    assert type_keys(inside, "esc").screen == "cluster"


def test_digits_change_over_to_another_mesh() -> None:
    inside = type_keys(UiState(meshes=2, filter="weather"), "enter")
    assert inside.screen == "task"
    other = type_keys(inside, "2")
    assert (other.mesh, other.screen, other.ref, other.filter) == (1, "cluster", "", "weather")
    assert type_keys(other, "3") == other, "there are two"
    assert type_keys(other, "1").mesh == 0
    assert type_keys(UiState(), "1") == UiState(), "there is one"


def test_drill_into_a_node_and_its_task() -> None:
    inside = type_keys(UiState(), "tab", "enter")
    assert (inside.screen, inside.ref) == ("node", "id-n1")
    assert type_keys(inside, "enter").ref == "local-weather"


def test_filter_as_it_is_typed() -> None:
    typing = type_keys(UiState(), "/", "f", "x", "backspace", "l")
    assert (typing.typing, typing.filter) == ("fl", "fl")
    assert type_keys(typing, "enter").typing is None
    assert type_keys(typing, "esc").filter == ""
    assert type_keys(UiState(), "/", "q").filter == "q"


def test_the_sort_key_cycles_and_any_key_closes_the_help() -> None:
    assert type_keys(UiState(), "s").sort == "name"
    assert type_keys(UiState(), *["s"] * 5).sort == "state"
    assert type_keys(UiState(), "?").page == Page("help")
    assert type_keys(UiState(), "?", "x") == UiState()


def test_q_quits() -> None:
    assert handle_key(UiState(), "q", SNAPSHOT)[1] == Quit()


@pytest.mark.parametrize(
    ("key", "row", "action"),
    [("p", 0, "pause"), ("c", 0, "cancel"), ("x", 0, "cancel-run"), ("r", 1, "retry"), ("r", 2, "resume")],
)
def test_actions_are_confirmed(key: str, row: int, action: str) -> None:
    asking = type_keys(UiState(cursor=row), key)
    assert asking.unconfirmed is not None
    assert asking.unconfirmed[0] == action
    after, wish = handle_key(asking, "y", SNAPSHOT)
    assert wish == ControlCommand(action, (SNAPSHOT.tasks[row].id,))
    assert after.unconfirmed is None
    assert after.message.endswith("…")
    refused, nothing = handle_key(asking, "n", SNAPSHOT)
    assert nothing is None
    assert refused.message == f"did not {action}"


def test_keys_act_on_all_marks() -> None:
    marked = type_keys(UiState(), " ", "j", " ")
    assert type_keys(marked, "c").unconfirmed == ControlCommand("cancel", ("local-planes", "local-weather"))
    assert type_keys(marked, "k", "w", "d").unconfirmed == ControlCommand("delete", ("local-flights",)), (
        "the marks are hidden"
    )
    assert type_keys(marked, " ").marks == {"local-weather"}
    assert not type_keys(marked, "esc").marks
    assert len(type_keys(UiState(), "*").marks) == 3


@pytest.mark.parametrize(
    ("typed", "action"),
    [("+", "priority=6"), ("-", "priority=4"), ("t5/s\r", "rate=5/s"), (":priority 9\r", "priority=9")],
)
def test_priority_and_rate_keys_ask_for_confirmation(typed: str, action: str) -> None:
    assert type_keys(UiState(), *parse_keys(typed.encode())).unconfirmed == ControlCommand(action, ("local-weather",))
    assert type_keys(UiState(readonly=True), *parse_keys(typed.encode())).unconfirmed is None


def test_commands_and_keys_open_other_views() -> None:
    assert type_keys(UiState(), *":fa", "enter").page == Page("failures")
    assert type_keys(UiState(), *":n", "enter", "enter").ref == "id-n1"
    assert type_keys(UiState(), *":tenant sales", "enter").tenant == "sales"
    assert "tasks nodes" in type_keys(UiState(), *":x", "enter").message
    assert type_keys(UiState(cursor=1), "w", "e").page == Page("errors", "local-flights")
    assert type_keys(UiState(cursor=1), "w", "down", "esc") == UiState(cursor=1)


def test_actions_need_write_access_and_a_selected_task() -> None:
    assert "read only" in type_keys(UiState(readonly=True), "c").message
    assert type_keys(UiState(), "c", state=Snapshot()).message == "no task selected"
    assert type_keys(UiState(focus="members"), "p").unconfirmed is None


def test_the_next_key_clears_a_message() -> None:
    assert type_keys(msgspec.structs.replace(UiState(), message="x"), "down").message == ""


def test_terminal_bytes_are_decoded_to_key_names() -> None:
    assert parse_keys(b"\x1b[A\x1bOBq\r\t\x7f") == ["up", "down", "q", "enter", "tab", "backspace"]
    assert parse_keys(b"\x1b") == ["esc"]
    assert parse_keys(b"\x1b[5~\x01/\x1b[F") == ["pageup", "/", "end"]
    assert parse_keys(b"\x1b[D\x1bOC") == ["left", "right"]
    assert parse_keys(b"\x1bOP\x1b[3~\x1b[[A") == [], "F1, Delete, and F1 of a console"


def test_esc_returns_to_the_same_row_and_then_removes_the_filter() -> None:
    before = UiState(cursor=1, filter="local")
    assert type_keys(before, "enter", "esc") == before
    assert type_keys(before, "esc") == UiState()


@pytest.mark.parametrize(
    ("answer", "keys"),
    [
        (b"rgb:ffff/ffff/ffff\x1b\\", ["light"]),
        (b"rgb:1e1e/1e1e/2e2e\x07", ["dark"]),
        (b"rgb:FD/F6/E3\x07", ["light"]),
        (b"rgba:0000/0000/ffff/ffff\x1b\\", ["dark"]),
        (b"no colour\x07", []),
    ],
)
def test_the_answer_about_the_background_is_not_taken_for_keys(answer: bytes, keys: list[str]) -> None:
    assert parse_keys(b"j\x1b]11;" + answer + b"q") == ["j", *keys, "q"]


def test_the_cursor_follows_its_task_when_the_order_changes() -> None:
    before = make_snapshot(tasks=(make_task("first"), make_task("second")))
    after = make_snapshot(tasks=(make_task("first", "paused"), make_task("second")))
    assert follow_selection(UiState(), before, after).cursor == 1
    assert follow_selection(UiState(), before, make_snapshot(tasks=(make_task("other"),))).cursor == 0
