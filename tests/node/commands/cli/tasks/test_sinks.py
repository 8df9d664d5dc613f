"""The commands with the name of a task that has `sinks`: they act on all of them, and tell each apart."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.node.running import RunningNode
from tests.support.command_line import Capture, run_cli

pytestmark = pytest.mark.costly

YEARLY = {"schedule": "0 0 1 1 *"}


def write_task(name: str, *sinks: str, **more: Any) -> str:
    """A task that makes up ten records for each of these sinks."""
    table = {
        "name": name,
        "source": {"plugin": "bench", "records": 10},
        "sinks": {sink: {"plugin": "discard"} for sink in sinks},
        **more,
    }
    Path(f"{name}.json").write_text(json.dumps(table))
    return f"{name}.json"


def get_task_states(capsys: Capture, name: str) -> dict[str, str]:
    tasks = json.loads(run_cli(capsys, "show", name, "-o", "json")[0])
    return {task["name"]: task["state"] for task in tasks}


def test_a_name_stands_for_all_its_sinks(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = run_cli(capsys, "submit", write_task("two", "lake", "shop"), "--wait")
    assert "two.lake  succeeded  100%  10 rows" in out
    assert "two.shop  succeeded  100%  10 rows" in out
    run_cli(capsys, "task", "wait", "two")
    assert [line.split()[0] for line in run_cli(capsys, "list", "--name", "two")[0].splitlines()[1:]] == [
        "two.lake",
        "two.shop",
    ]
    assert "name one of its tasks" in (refused := run_cli(capsys, "task", "errors", "two", code=1)[1])
    assert "two.lake, two.shop" in refused
    run_cli(capsys, "task", "delete", "two", "--yes")
    assert "there is no task" in run_cli(capsys, "show", "two", code=1)[1]


def test_each_sink_is_controlled_with_the_others_or_alone(mesh: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("held", "lake", "shop", **YEARLY))
    run_cli(capsys, "task", "pause", "held.shop")
    assert get_task_states(capsys, "held") == {"held.lake": "scheduled", "held.shop": "paused"}
    for action, state in (("pause", "paused"), ("resume", "scheduled"), ("cancel", "cancelled")):
        run_cli(capsys, "task", action, "held")
        assert set(get_task_states(capsys, "held").values()) == {state}
    run_cli(capsys, "task", "retry", "held.lake")
    assert "held.shop: priority: 5 -> 9" in run_cli(capsys, "task", "set", "held", "priority=9")[0]


def test_what_does_not_apply_to_one_sink_is_done_for_the_others(mesh: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("some", "lake", "shop", **YEARLY))
    run_cli(capsys, "task", "cancel", "some.lake")
    out, _ = run_cli(capsys, "task", "pause", "some")
    assert "some.shop" in out
    assert "some.lake" not in out
    run_cli(capsys, "task", "cancel", "some")
    assert "nothing to pause" in run_cli(capsys, "task", "pause", "some", code=1)[1]


def test_force_collects_again_for_each_sink(mesh: RunningNode, capsys: Capture) -> None:
    (mesh.root / "forced.jsonl").write_text('{"n":1}\n{"n":2}\n')
    table = {
        "source": {"plugin": "jsonl", "path": "forced.jsonl"},
        "mode": "range",
        "range": {"field": "n", "from": 0, "to": 9},
    }
    covered = write_task("forced", "lake", "shop", **table)
    for flags, read in (((), 2), ((), 0), (("--force", "--yes"), 2)):
        run_cli(capsys, "submit", covered, "--wait", *flags)
        tasks = json.loads(run_cli(capsys, "show", "forced", "-o", "json")[0])
        assert [task["run"]["records"]["read"] for task in tasks] == [read, read]
    assert "forced.lake, forced.shop: a sink has no key" in run_cli(capsys, "submit", covered, "--force", code=2)[1]


def test_apply_changes_adds_and_names_what_is_left(mesh: RunningNode, capsys: Capture) -> None:
    assert run_cli(capsys, "task", "apply", write_task("grown", "lake", **YEARLY))[0] == "grown.lake: submitted\n"
    out, err = run_cli(capsys, "task", "apply", write_task("grown", "shop", "lake", priority=7, **YEARLY))
    assert out == "grown.shop: submitted\ngrown.lake: priority: 5 -> 7\n"
    assert err == ""
    out, err = run_cli(capsys, "task", "apply", write_task("grown", "shop", priority=7, **YEARLY))
    assert out == "grown.shop: unchanged\n"
    assert "grown.lake is not in grown.json" in err
    wrong = run_cli(capsys, "task", "apply", write_task("grown", "shop", "lake", priority=10), code=2)[1]
    assert "grown.json: grown.shop" in wrong
    assert "/sinks" in run_cli(capsys, "task", "apply", write_task("grown"), code=2)[1]


def test_changing_to_several_sinks_does_not_leave_the_old_task_running(mesh: RunningNode, capsys: Capture) -> None:
    Path("old.json").write_text(
        json.dumps({"name": "old", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, **YEARLY})
    )
    run_cli(capsys, "submit", "old.json")
    several = write_task("old", "lake", **YEARLY)
    for command in (["submit"], ["task", "apply"]):
        assert "task old exists, with one sink" in run_cli(capsys, *command, several, code=1)[1]
    run_cli(capsys, "task", "delete", "old", "--yes")
    run_cli(capsys, "submit", several)


def test_the_first_records_are_shown_once(capsys: Capture) -> None:
    assert "discard, discard" in run_cli(capsys, "try", write_task("tried", "lake", "shop"))[0]


def test_apply_explains_sinks_that_are_wrong(capsys: Capture) -> None:
    Path("wrong.json").write_text(json.dumps({"name": "wrong", "source": {"plugin": "bench"}, "sinks": {}}))
    assert "/sinks: must hold 1 to 64 tables" in run_cli(capsys, "task", "apply", "wrong.json", code=2)[1]


def test_a_plan_covers_each_sink_and_refuses_what_a_submit_refuses(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = run_cli(capsys, "submit", write_task("plan", "lake", **YEARLY), "--plan")
    assert "plan.lake would be a new task" in out
    run_cli(capsys, "submit", write_task("plan", "lake", **YEARLY))
    out, _ = run_cli(capsys, "submit", write_task("plan", "lake", "shop", **YEARLY), "--plan")
    assert "plan.lake exists, and would run again" in out
    assert "plan.shop would be a new task" in out
    changed = write_task("plan", "lake", "shop", priority=9, **YEARLY)
    assert "plan.lake exists with other values" in run_cli(capsys, "submit", changed, "--plan", code=1)[0]
    assert "plan.shop" not in run_cli(capsys, "list", "--name", "plan")[0], "nothing was submitted"

    single = {"name": "plan", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
    Path("single.json").write_text(json.dumps(single))
    for flags in (["--plan"], []):
        assert "task plan exists, with several sinks" in run_cli(capsys, "submit", "single.json", *flags, code=1)[1]
    Path("single.json").write_text(json.dumps({**single, "name": "alone"}))
    run_cli(capsys, "submit", "single.json")
    for flags in (["--plan"], []):
        refused = run_cli(capsys, "submit", write_task("alone", "lake"), *flags, code=1)[1]
        assert "task alone exists, with one sink" in refused
