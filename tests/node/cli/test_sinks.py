"""The commands with the name of a task that has `sinks`: they act on all of them, and tell each apart."""

import json
from pathlib import Path
from typing import Any

from tests.node.cli.test_commands import Capture, done
from tests.node.running import RunningNode

LATER = {"schedule": "0 0 1 1 *"}


def file(name: str, *sinks: str, **more: Any) -> str:
    """A task that makes up ten records for each of these sinks."""
    table = {
        "name": name,
        "source": {"plugin": "bench", "records": 10},
        "sinks": {sink: {"plugin": "discard"} for sink in sinks},
        **more,
    }
    Path(f"{name}.json").write_text(json.dumps(table))
    return f"{name}.json"


def states(capsys: Capture, name: str) -> dict[str, str]:
    found = json.loads(done(capsys, "show", name, "-o", "json")[0])
    return {task["name"]: task["state"] for task in found}


def test_a_name_stands_for_all_its_sinks(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = done(capsys, "submit", file("two", "lake", "shop"), "--wait")
    assert "two.lake  succeeded  100%  10 records" in out
    assert "two.shop  succeeded  100%  10 records" in out
    done(capsys, "wait", "two")
    assert [line.split()[0] for line in done(capsys, "list", "--name", "two")[0].splitlines()[1:]] == [
        "two.lake",
        "two.shop",
    ]
    assert "name one of its tasks" in (refused := done(capsys, "errors", "two", code=1)[1])
    assert "two.lake, two.shop" in refused
    done(capsys, "delete", "two", "--yes")
    assert "there is no task" in done(capsys, "show", "two", code=1)[1]


def test_each_sink_is_controlled_with_the_others_or_alone(mesh: RunningNode, capsys: Capture) -> None:
    done(capsys, "submit", file("held", "lake", "shop", **LATER))
    done(capsys, "pause", "held.shop")
    assert states(capsys, "held") == {"held.lake": "scheduled", "held.shop": "paused"}
    for action, state in (("pause", "paused"), ("resume", "scheduled"), ("cancel", "cancelled")):
        done(capsys, action, "held")
        assert set(states(capsys, "held").values()) == {state}
    done(capsys, "retry", "held.lake")
    assert "held.shop: priority: 5 -> 9" in done(capsys, "set", "held", "priority=9")[0]


def test_what_does_not_apply_to_one_sink_is_done_for_the_others(mesh: RunningNode, capsys: Capture) -> None:
    done(capsys, "submit", file("some", "lake", "shop", **LATER))
    done(capsys, "cancel", "some.lake")
    out, _ = done(capsys, "pause", "some")
    assert "some.shop" in out
    assert "some.lake" not in out
    done(capsys, "cancel", "some")
    assert "nothing to pause" in done(capsys, "pause", "some", code=1)[1]


def test_force_collects_again_for_each_sink(mesh: RunningNode, capsys: Capture) -> None:
    (mesh.root / "forced.jsonl").write_text('{"n":1}\n{"n":2}\n')
    table = {
        "source": {"plugin": "jsonl", "path": "forced.jsonl"},
        "mode": "range",
        "range": {"field": "n", "from": 0, "to": 9},
    }
    covered = file("forced", "lake", "shop", **table)
    for flags, read in (((), 2), ((), 0), (("--force", "--yes"), 2)):
        done(capsys, "submit", covered, "--wait", *flags)
        found = json.loads(done(capsys, "show", "forced", "-o", "json")[0])
        assert [task["run"]["records"]["read"] for task in found] == [read, read]
    assert "forced.lake, forced.shop: a sink has no key" in done(capsys, "submit", covered, "--force", code=2)[1]


def test_apply_changes_adds_and_names_what_is_left(mesh: RunningNode, capsys: Capture) -> None:
    assert done(capsys, "apply", file("grown", "lake", **LATER))[0] == "grown.lake: submitted\n"
    out, err = done(capsys, "apply", file("grown", "shop", "lake", priority=7, **LATER))
    assert out == "grown.shop: submitted\ngrown.lake: priority: 5 -> 7\n"
    assert [line for line in err.splitlines() if "is at least once" not in line] == []
    out, err = done(capsys, "apply", file("grown", "shop", priority=7, **LATER))
    assert out == "grown.shop: unchanged\n"
    assert "grown.lake is not in grown.json" in err
    wrong = done(capsys, "apply", file("grown", "shop", "lake", priority=10), code=2)[1]
    assert "grown.json: grown.shop" in wrong
    assert "/sinks" in done(capsys, "apply", file("grown"), code=2)[1]


def test_changing_to_several_sinks_does_not_leave_the_old_task_running(mesh: RunningNode, capsys: Capture) -> None:
    Path("old.json").write_text(
        json.dumps({"name": "old", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}, **LATER})
    )
    done(capsys, "submit", "old.json")
    several = file("old", "lake", **LATER)
    for command in ("submit", "apply"):
        assert "task old exists, with one sink" in done(capsys, command, several, code=1)[1]
    done(capsys, "delete", "old", "--yes")
    done(capsys, "submit", several)


def test_the_first_records_are_shown_once(capsys: Capture) -> None:
    assert "discard, discard" in done(capsys, "try", file("tried", "lake", "shop"))[0]


def test_apply_explains_sinks_that_are_wrong(capsys: Capture) -> None:
    Path("wrong.json").write_text(json.dumps({"name": "wrong", "source": {"plugin": "bench"}, "sinks": {}}))
    assert "/sinks: must hold 1 to 64 tables" in done(capsys, "apply", "wrong.json", code=2)[1]


def test_a_plan_speaks_of_each_sink_and_refuses_what_a_submit_refuses(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = done(capsys, "submit", file("plan", "lake", **LATER), "--plan")
    assert "plan.lake would be a new task" in out
    done(capsys, "submit", file("plan", "lake", **LATER))
    out, _ = done(capsys, "submit", file("plan", "lake", "shop", **LATER), "--plan")
    assert "plan.lake exists, and would run again" in out
    assert "plan.shop would be a new task" in out
    changed = file("plan", "lake", "shop", priority=9, **LATER)
    assert "plan.lake exists with other values" in done(capsys, "submit", changed, "--plan", code=1)[0]
    assert "plan.shop" not in done(capsys, "list", "--name", "plan")[0], "nothing was submitted"

    single = {"name": "plan", "source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}
    Path("single.json").write_text(json.dumps(single))
    for flags in (["--plan"], []):
        assert "task plan exists, with several sinks" in done(capsys, "submit", "single.json", *flags, code=1)[1]
    Path("single.json").write_text(json.dumps({**single, "name": "alone"}))
    done(capsys, "submit", "single.json")
    for flags in (["--plan"], []):
        refused = done(capsys, "submit", file("alone", "lake"), *flags, code=1)[1]
        assert "task alone exists, with one sink" in refused
