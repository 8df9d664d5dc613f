"""The commands against the real API: what they print, what they ask, and their exit codes."""

import io
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from collect_node import Client
from collect_node.schema.cluster import DrainProgress
from collect_node.schema.tasks import Task
from node.cli.app import COMMANDS, GROUPS, build, run
from node.cli.drain import line, share
from node.cli.watch import Lines
from tests.node.running import RunningNode, over, ready
from tests.node.transport.kit import until

LATER = {"schedule": "0 0 1 1 *"}
"""Of a task that has not ended when the test looks at it."""
SLOW = {"source": {"plugin": "bench", "records": 1000}, "limits": {"rate": "20/s"}}
"""Of a task that works for a minute, unless its rate is raised."""

Capture = pytest.CaptureFixture[str]


def write(name: str, text: str) -> str:
    Path(name).write_text(text)
    return name


def spec(name: str, **more: Any) -> dict[str, Any]:
    """A task that makes up ten records, unless `more` says something else."""
    return {"name": name, "source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}, **more}


def rows(node: RunningNode, name: str, lines: str, **more: Any) -> dict[str, Any]:
    """A task that copies these JSON lines."""
    (node.root / f"{name}.jsonl").write_text(lines)
    source, sink = {"plugin": "jsonl", "path": f"{name}.jsonl"}, {"plugin": "jsonl", "path": name}
    return spec(name, **{"source": source, "sink": sink, **more})


def file(spec: dict[str, Any]) -> str:
    return write(f"{spec['name']}.json", json.dumps(spec))


def task(name: str, **more: Any) -> str:
    return file(spec(name, **more))


@pytest.fixture(scope="package")
def ended(node: RunningNode) -> None:
    """`good` has succeeded, `dead` has three dead letters, and `bad` failed: its folder is that of `dead`."""
    dead = rows(node, "dead", '{"n":1}\nbroken\nbroken\n{"n":2}\nbroken\n')
    bad = rows(node, "bad", "", sink={"plugin": "jsonl", "path": "dead"})

    async def submit() -> None:
        async with Client([node.url]) as client:
            for each in (spec("good"), dead, bad):
                await over(client, (await client.submit_task(each)).id)

    node.run(submit())


@pytest.fixture(scope="package")
def waiting(node: RunningNode) -> None:
    """`waiting` is running, though no node can run it."""

    async def submit() -> None:
        async with Client([node.url]) as client:
            await client.submit_task(spec("waiting", placement={"zone": "nowhere"}))

    node.run(submit())


def done(capsys: Capture, *argv: str, code: int = 0) -> tuple[str, str]:
    assert run(argv) == code, capsys.readouterr()
    out, err = capsys.readouterr()
    assert "Traceback" not in out + err
    return out, err


def shown(capsys: Capture, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(done(capsys, "show", name, "-o", "json")[0])
    return found


def test_submit_several_files(mesh: RunningNode, capsys: Capture) -> None:
    toml = write("c.toml", 'name = "several-c"\n[source]\nplugin = "bench"\n[sink]\nplugin = "discard"\n')
    out, err = done(capsys, "submit", task("several-a"), toml, "--durability", "1")
    assert [line.split()[0] for line in out.splitlines()[1:]] == ["several-a", "several-c"]
    assert "warning: several-a: sink discard is at least once" in err
    unnamed = write("d.json", '{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}')
    out, _ = done(capsys, "submit", unnamed, unnamed)
    assert len({line.split()[0] for line in out.splitlines()[1:]}) == 2, "each is a request of its own"
    assert "only 1 of 2 disks" in done(capsys, "submit", unnamed, "--durability", "2", code=1)[1]


def test_what_is_covered_is_collected_again_only_when_told(mesh: RunningNode, capsys: Capture) -> None:
    within = {"mode": "range", "range": {"field": "n", "from": 12000, "to": 12009}}
    covered = file(rows(mesh, "covered", '{"n":12001}\n{"n":12002}\n', **within))
    done(capsys, "submit", covered, "--wait")
    assert done(capsys, "show", "covered", "--coverage")[0].split()[-3:] == ["covered", "12000", "12009"]
    read = []
    assert "will be there twice" in done(capsys, "submit", covered, "--force", code=2)[1]
    assert "there twice" not in done(capsys, "submit", task("new", **within), "--force", code=2)[1]
    for flags in ((), ("--force", "--yes")):
        done(capsys, "submit", covered, "--wait", *flags)
        read.append(shown(capsys, "covered")["run"]["records"]["read"])
    assert read == [0, 2]


def test_a_refused_task_is_explained_and_the_others_are_taken(mesh: RunningNode, capsys: Capture) -> None:
    bad = write("bad.yaml", "source: {plugin: bnch}\nsink: {plugin: discard}\nmod: full\n")
    out, err = done(capsys, "submit", bad, task("taken"), code=3)
    assert "taken" in out
    for part in ("bad.yaml", '/source/plugin = "bnch"', "bench", "/mod"):
        assert part in err
    assert done(capsys, "submit", bad, code=2)[0] == ""
    assert "/mod" in done(capsys, "apply", write("bad.json", '{"name": "x", "mod": 1}'), code=2)[1]


def test_a_file_is_compared_with_the_task_as_it_is_now(mesh: RunningNode, capsys: Capture) -> None:
    old = task("compared", limits={"rate": "200/s", "shards": 2})

    async def patch() -> None:
        async with Client([mesh.url]) as client:
            await client.update_task("compared", {"limits": {"rate": "800/s"}})

    done(capsys, "submit", old)
    mesh.run(patch())
    _, err = done(capsys, "submit", old, code=1)
    assert err.count("/limits/rate = 200.0: the task has 800.0") == 1
    assert "{" not in err, "no Python"
    assert "shards" not in err
    done(capsys, "submit", task("compared", limits={"rate": "800/s", "shards": 2}))


def test_set_changes_a_task_while_it_exists(mesh: RunningNode, capsys: Capture) -> None:
    done(capsys, "submit", task("set", limits={"rate": "200/s", "shards": 2}, **LATER))
    out, err = done(capsys, "set", "set", "priority=9", "rate=2000/s", "attempts=2")
    assert out == "set: limits.rate: 200.0 -> 2000.0\nset: priority: 5 -> 9\nset: retry.attempts: (default) -> 2\n"
    assert err == ""
    assert "limits.rate: 2000.0 -> (default)" in done(capsys, "set", "set", "rate=none")[0]
    assert shown(capsys, "set")["spec"]["limits"] == {"shards": 2}
    assert "/priority" in done(capsys, "set", "set", "priority=10", code=2)[1]
    for wrong in ((), ("prio=3",), ("priority",)):
        done(capsys, "set", "set", *wrong, code=2)


def test_apply_submits_a_new_task_and_changes_a_known_one(mesh: RunningNode, capsys: Capture) -> None:
    assert done(capsys, "apply", task("applied", **LATER))[0] == "applied: submitted\n"
    assert done(capsys, "apply", task("applied", **LATER))[0] == "applied: unchanged\n"
    assert shown(capsys, "applied")["revision"] == 0
    changed = task("applied", priority=7, limits={"rate": "5/s"}, **LATER)
    assert done(capsys, "apply", changed)[0] == "applied: limits.rate: (default) -> 5.0\napplied: priority: 5 -> 7\n"
    done(capsys, "run", "applied")
    done(capsys, "wait", "applied", "--until", "scheduled")
    assert shown(capsys, "applied")["run"]["state"] == "succeeded"
    assert "no name" in done(capsys, "apply", write("x.json", "{}"), code=2)[1]
    wrong = task("wrong", mode="fll")
    assert "/mode" in done(capsys, "apply", wrong, changed, code=3)[1]


def test_a_plan_says_what_a_submit_would_do_and_changes_nothing(mesh: RunningNode, capsys: Capture) -> None:
    part = {"field": "n", "from": 0, "to": 3}
    known = rows(mesh, "planned", '{"n":1}\n{"n":8}\n', mode="range", range=part)
    out, err = done(capsys, "submit", file(known), task("unknown", schedule="0 0 1 1 *"), "--plan")
    assert out.splitlines()[:4] == [
        "planned would be a new task",
        "  runs       at once",
        "  collects   0 to 3",
        f"  writes to  jsonl {mesh.root}/planned",
    ]
    assert "unknown would be a new task\n  runs       20" in out
    assert "warning: unknown: sink discard is at least once" in err
    assert "no task" in done(capsys, "show", "planned", code=1)[1]
    done(capsys, "submit", file(known), "--wait")

    wider = {**known, "range": {**part, "to": 9}}
    out, _ = done(capsys, "submit", file(wider), "--plan")
    assert "planned exists, and would run again\n  range.to: 3 -> 9\n" in out
    assert "collects   3 to 9" in out
    assert "collects   0 to 9" in done(capsys, "submit", file(wider), "--plan", "--force")[0]

    other = {**rows(mesh, "other", "", mode="range", range=part), "name": "planned", "priority": 7}
    out, err = done(capsys, "submit", file(other), "--plan", code=1)
    assert "`collect apply` changes the task\n  priority: 5 -> 7\n" in out
    assert "the next run starts over" in err
    both = write("both.json", json.dumps([wider, other]))
    told = json.loads(done(capsys, "submit", both, "--plan", "-o", "json", code=3)[0])
    assert [plan["does"] for plan in told] == ["run", "refuse"]
    assert shown(capsys, "planned")["revision"] == 0
    assert "/mode" in done(capsys, "submit", task("planned", mode="fll"), "--plan", code=2)[1]


def test_a_plan_of_an_incremental_task(mesh: RunningNode, capsys: Capture) -> None:
    since = {"mode": "incremental", "incremental": {"field": "n"}}
    known = file(rows(mesh, "growing", '{"n":1}\n{"n":8}\n', schedule="every 1d", **since))
    assert "collects" not in done(capsys, "submit", known, "--plan")[0]
    done(capsys, "submit", known)
    assert "nothing would change" in done(capsys, "submit", known, "--plan")[0]
    assert "would run again" in done(capsys, "submit", known, "--plan", "--force")[0]


def test_submit_from_standard_input_and_wait(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = json.dumps(spec("stdin"))
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    out, _ = done(capsys, "submit", "-", "--wait")
    assert "stdin  succeeded  100%  10 records" in out.splitlines()[-1]
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    out, err = done(capsys, "submit", "-", "--wait", "-o", "jsonl")
    assert json.loads(out)["name"] == "stdin"  # progress is no part of what a script reads
    assert "stdin  succeeded  100%  10 records" in err


def test_apply_warns_of_a_plain_credential(mesh: RunningNode, capsys: Capture) -> None:
    source = {"plugin": "http", "url": "https://example.org/"}
    done(capsys, "apply", task("secretive", source=source, **LATER))
    headers = {"Authorization": "Bearer abc123"}
    warning = done(capsys, "apply", task("secretive", source={**source, "headers": headers}, **LATER))[1]
    assert "source.headers.Authorization holds a credential" in warning
    assert "abc123" not in warning


def test_bulk_names_refused_lines(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.cli.submit.LINES", 2)  # the first request ends with the empty line
    one, two = (json.dumps(spec(name)) for name in ("bulk-1", "bulk-2"))
    bulk = write("bulk.ndjson", f'{one}\n\n{{"source": 7}}\n{two}\n')
    out, err = done(capsys, "submit", "--bulk", bulk, code=3)
    assert "2 accepted, 1 refused" in out
    assert "bulk.ndjson line 3:" in err
    rows = done(capsys, "submit", "--bulk", bulk, "-o", "csv", code=3)[0].splitlines()[1:]
    assert [line for line, ref in (row.split(",") for row in rows) if ref] == ["1", "4"]
    done(capsys, "submit", "--bulk", write("bad.ndjson", "{}"), code=2)
    sound = write("ok.ndjson", f"{one}\n{two}")
    assert "2 accepted, 0 refused" in done(capsys, "submit", "--bulk", sound)[0]


@pytest.mark.parametrize(
    "argv",
    [
        ("submit",),
        ("submit", "absent.toml"),
        ("submit", "--wiat", "x"),
        ("submit", "--durability", "3", "x"),
        ("pause",),
        ("pause", "waiting", "--all"),
        ("watch",),
        ("delete",),
        ("wait", "waiting", "--timeout", "soon"),
        ("retry", "waiting", "--delay", "x"),
        ("shwo", "waiting"),
        ("show", "waiting", "--covrage"),
        ("show",),
        ("list", "-o", "xml"),
        ("export", "waiting"),
        ("bench", "tasks", "--tasks", "0"),
        ("cancel", "--state", "running"),
        ("list", "--state", "runing"),
        ("retry", "waiting", "--attempts", "0"),
        ("set", "waiting", "priority=10"),
        ("token", "join", "--expires", "1y"),
    ],
)
@pytest.mark.usefixtures("mesh", "waiting")
def test_wrong_usage_is_2(capsys: Capture, argv: tuple[str, ...]) -> None:
    done(capsys, *argv, code=2)
    task = shown(capsys, "waiting")
    assert (task["state"], task["revision"]) == ("running", 0)


def test_list_show_and_forms(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    mine = ("--tenant", "forms")
    run(["submit", task("form-a", tenant="forms"), task("form-b", tenant="forms"), "--wait"])
    capsys.readouterr()
    assert len(done(capsys, "list", *mine)[0].splitlines()) == 3
    out, err = done(capsys, "list", *mine, "--limit", "1", "-o", "csv")
    assert out.startswith("id,name,tenant,state")
    assert "more than 1" in err
    listed = done(capsys, "list", *mine, "-o", "jsonl")[0].splitlines()
    assert {json.loads(line)["name"] for line in listed} == {"form-a", "form-b"}
    assert "nothing found" in done(capsys, "list", *mine, "--state", "failed")[0]
    ordered = [done(capsys, "list", *mine, "--sort", by)[0].splitlines()[1:] for by in ("created", "-created")]
    assert ordered[0] == ordered[1][::-1]
    monkeypatch.setattr("node.services.tasks.listing.MOST_SORTED", 1)
    assert "too many tasks match" in done(capsys, "list", *mine, "--sort", "name")[1]
    assert "state" in done(capsys, "show", "form-a", *mine)[0]
    assert json.loads(done(capsys, "show", "form-a", *mine, "-o", "json")[0])["name"] == "form-a"
    assert json.loads(done(capsys, "show", "form-a", *mine, "--spec")[0])["name"] == "form-a"
    parts = done(capsys, "show", "form-a", *mine, "--coverage", "--runs", "--shards")[0]
    assert [line for line in parts.splitlines() if line.endswith(":")] == ["runs:", "shards:", "coverage:"]
    assert "one thing at a time" in done(capsys, "show", "form-a", "--runs", "--spec", "-o", "csv", code=2)[1]
    assert "0-submit" in done(capsys, "show", "form-a", *mine, "--runs")[0]
    assert "succeeded" in done(capsys, "show", "form-a", *mine, "--shards")[0]


def test_nodes_have_names_and_a_list_fits_a_terminal(mesh: RunningNode, capsys: Capture) -> None:
    run(["submit", file(rows(mesh, "narrow-weather-2013", '{"n":1}\n', schedule="0 0 1 1 *"))])
    capsys.readouterr()
    shown = done(capsys, "list", "--name", "narrow-*")[0] + done(capsys, "show", "narrow-weather-2013")[0]
    assert max(map(len, shown.splitlines())) <= 80
    assert mesh.app.me not in shown
    assert f"steward   {mesh.name}" in shown


def test_a_schedule_whose_last_run_failed_is_found(mesh: RunningNode, capsys: Capture) -> None:
    missing = rows(mesh, "ailing", "", schedule="every 1s", retry={"attempts": 1})
    file_, log = file(missing), mesh.root / "ailing.jsonl"
    log.unlink()
    log.mkdir()
    with capture_logs() as logged:
        done(capsys, "submit", file_)
        mesh.run(until(lambda: any(entry["event"] == "run failed" for entry in logged), "a run fails"))
        done(capsys, "pause", "ailing")
    (entry, *_) = (entry for entry in logged if entry["event"] == "run failed")
    assert (entry["log_level"], entry["name"]) == ("warning", "ailing")
    assert entry["task"]
    assert entry["run"]
    assert "ailing.jsonl" in entry["error"]
    listed = done(capsys, "list", "--last-run", "failed")[0].splitlines()
    (line,) = (line for line in listed if line.startswith("ailing"))
    assert line.split()[:3] == ["ailing", "paused", "failed"]
    done(capsys, "delete", "ailing", "--yes")


@pytest.mark.usefixtures("mesh", "ended")
def test_equal_errors_are_told_once(capsys: Capture) -> None:
    told = done(capsys, "errors", "dead")[0]
    assert told.startswith("3 records set aside by source jsonl, for example: dead.jsonl, up to byte ")
    assert len(told.splitlines()) == 1
    assert done(capsys, "errors", "good")[0] == "no errors\n"
    assert done(capsys, "errors", "dead", "-o", "csv")[0].startswith("run,shard,step")


def test_what_is_missing_and_why(mesh: RunningNode, capsys: Capture) -> None:
    days: dict[str, Any] = {"field": "day", "from": "2013-01-01", "to": "2013-02-01"}
    january = rows(mesh, "days", '{"day":"2013-01-05"}\n', mode="range", range=days)
    done(capsys, "submit", file(january), "--wait")

    async def replace() -> None:
        async with Client([mesh.url]) as client:
            await client.replace_task("days", {**january, "range": {**days, "to": "2013-03-01"}})

    mesh.run(replace())
    coverage = done(capsys, "show", "days", "--coverage")[0]
    assert [line.split() for line in coverage.splitlines()[-2:]] == [
        ["covered", "2013-01-01T00:00:00Z", "2013-02-01T00:00:00Z"],
        ["gap", "2013-02-01T00:00:00Z", "2013-03-01T00:00:00Z"],
    ]
    assert "has ended and lacks [2013-02-01" in done(capsys, "verify", code=1)[0]
    done(capsys, "delete", "days", "--yes")


@pytest.mark.usefixtures("mesh", "ended")
def test_why_names_the_remedy(capsys: Capture) -> None:
    assert "`collect retry " in done(capsys, "why", "bad")[0]
    assert "--dead-letters`" in done(capsys, "why", "dead")[0]
    assert "nothing to resume" in done(capsys, "resume", "bad", code=1)[1]


@pytest.mark.usefixtures("mesh", "waiting")
def test_why_a_task_waits(capsys: Capture) -> None:
    why = done(capsys, "why", "waiting")[0]
    assert "- no node can run it" in why
    assert "is in zone (none)" in why


def test_options_may_stand_before_the_command(mesh: RunningNode, capsys: Capture) -> None:
    run(["submit", task("before-a"), task("before-b"), "--wait"])
    capsys.readouterr()
    assert done(capsys, "-o", "csv", "list", "--limit", "1")[0] == done(capsys, "list", "--limit", "1", "-o", "csv")[0]
    assert json.loads(done(capsys, "-o", "json", "token", "list")[0]) == []
    assert "list" in done(capsys, "--help")[0]
    assert "Unknown" in done(capsys, "--nothing", "nowhere", code=2)[1]


def test_an_unknown_and_an_ambiguous_task(mesh: RunningNode, capsys: Capture) -> None:
    run(["submit", task("ambiguous-a"), task("ambiguous-b")])
    assert "there is no task 'zzz'" in done(capsys, "show", "zzz", code=1)[1]
    assert "'local-' is the beginning of more than one task" in done(capsys, "show", "local-", code=1)[1]


@pytest.mark.usefixtures("mesh", "ended")
def test_wait(capsys: Capture) -> None:
    assert "succeeded" in done(capsys, "wait", "good", "--timeout", "60")[0]
    assert "failed" in done(capsys, "wait", "bad", code=1)[0]
    done(capsys, "wait", "bad", "--until", "failed")
    done(capsys, "wait", "dead", code=3)
    done(capsys, "submit", task("paused", **LATER))
    done(capsys, "pause", "paused")
    said = done(capsys, "wait", "paused", "--timeout", "0", code=1)[1]
    assert "is paused, not succeeded, after 0 s" in said


@pytest.mark.usefixtures("ended")
def test_watch_many(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hurry() -> None:
        async with Client([mesh.url]) as client:
            await client.update_task("slow", {"limits": {"rate": 1_000_000}})

    class Hurrying(Lines):
        def update(self, tasks: Sequence[Task], trouble: str | None) -> None:
            super().update(tasks, trouble)
            if (tasks[0].state, tasks[0].revision) == ("running", 0):
                mesh.run(hurry())

    monkeypatch.setattr("node.cli.watch.Lines", Hurrying)
    done(capsys, "submit", task("slow", **SLOW))
    out, _ = done(capsys, "watch", "slow", "dead", code=3)
    states = [line.split()[1] for line in out.splitlines() if line.startswith("slow ")]
    assert states[-1] == "succeeded"
    assert "running" in states


@pytest.mark.usefixtures("mesh", "ended")
def test_control_by_id(capsys: Capture) -> None:
    done(capsys, "submit", task("by-id-a", **LATER), task("by-id-b", **LATER))
    assert "paused" in done(capsys, "pause", "by-id-a")[0]
    assert "there is no task 'q'" in done(capsys, "resume", "by-id-a", "q", code=3)[1]
    assert shown(capsys, "by-id-a")["state"] == "scheduled"
    policy = ("--strategy", "linear", "--attempts", "3", "--delay", "250ms")
    assert "for all later runs" in done(capsys, "retry", "bad", *policy)[1]
    assert shown(capsys, "bad")["spec"]["retry"] == {"strategy": "linear", "attempts": 3, "delay": 0.25}
    done(capsys, "wait", "bad", "--until", "failed")
    assert "cancelled" in done(capsys, "cancel", "by-id-b", "--yes")[0]
    done(capsys, "delete", "by-id-b", "--yes")
    assert "there is no task" in done(capsys, "show", "by-id-b", code=1)[1]


@pytest.mark.usefixtures("mesh", "ended")
def test_control_by_filter(capsys: Capture) -> None:
    mine = ("--tenant", "filter")
    done(capsys, "submit", *(task(name, tenant="filter", **LATER) for name in ("filter-a", "filter-b")))
    assert "applied to 1 tasks" in done(capsys, "retry", "--state", "failed", "--name", "bad", "--yes")[0]
    assert "no task matches" in done(capsys, "retry", "--state", "paused", *mine)[0]
    assert "applied to 2 tasks" in done(capsys, "pause", *mine, "--yes")[0]
    done(capsys, "wait", "bad", "--until", "failed")
    done(capsys, "submit", task("filter-other", **LATER))
    done(capsys, "pause", "filter-other")
    told = done(capsys, "resume", "--all", "--yes")[0]
    assert int(told.split()[3]) > 2
    assert done(capsys, "list", *mine)[0].count("scheduled") == 2


def test_dead_letters_are_listed_edited_and_replayed(mesh: RunningNode, capsys: Capture) -> None:
    lines = '{"n":1}\nbroken\nbroken\n{"n":2}\nbroken\n'
    done(capsys, "submit", file(rows(mesh, "letters", lines)), "--wait", code=3)
    out, _ = done(capsys, "errors", "letters", "--dead-letters")
    letters = [json.loads(line) for line in out.splitlines()]
    assert [letter["record"] for letter in letters] == ["broken"] * 3
    first = letters[0]["id"]
    done(capsys, "retry", "letters", "--dead-letters", "--code", "malformed", "--id", first)
    done(capsys, "wait", "letters", code=3)
    assert shown(capsys, "letters")["run"]["records"]["read"] == 1, "only one of them was meant"
    out, _ = done(capsys, "errors", "letters", "--dead-letters")
    edited = write("edited.jsonl", out.replace('"broken"', '{"n":7}'))
    done(capsys, "retry", "letters", "--dead-letters", "--file", edited)
    done(capsys, "wait", "letters")
    done(capsys, "export", "letters", "rows.jsonl")
    assert sorted(Path("rows.jsonl").read_text().splitlines()) == [f'{{"n":{n}}}' for n in (1, 2, 7, 7, 7)]
    broken = write("broken.jsonl", "{}\n{\n")
    assert "broken.jsonl:2" in done(capsys, "retry", "letters", "--file", broken, code=2)[1]


def test_more_dead_letters_than_one_request_holds(mesh: RunningNode, capsys: Capture) -> None:
    done(capsys, "submit", file(rows(mesh, "many-letters", "broken\n" * 20)), "--wait", code=3)
    record = "\u2028" + "x" * 60_000
    out, _ = done(capsys, "errors", "many-letters", "--dead-letters")
    letters = write("letters.jsonl", out.replace('"broken"', f'{{"n":"{record}"}}'))
    done(capsys, "retry", "many-letters", "--file", letters)
    done(capsys, "wait", "many-letters")
    done(capsys, "export", "many-letters", "rows.jsonl")
    assert Path("rows.jsonl").read_text() == f'{{"n":"{record}"}}\n' * 20
    assert "no dead letters" in done(capsys, "retry", "many-letters", "--file", write("none", ""), code=2)[1]


def test_cluster_and_plugins(mesh: RunningNode, capsys: Capture) -> None:
    shown = done(capsys, "cluster")[0]
    assert mesh.name in shown
    assert mesh.app.me not in shown
    assert json.loads(done(capsys, "cluster", "-o", "json")[0])["node"] == mesh.app.me
    assert "csv" in done(capsys, "plugins")[0]
    assert "csv" in done(capsys, "--url", mesh.url, "plugins", "-o", "json")[0]


def test_a_plugin_is_shown_in_full_without_a_node(capsys: Capture) -> None:
    out, _ = done(capsys, "plugins", "show", "csv")
    assert "source csv: Records of CSV files" in out
    assert "sink csv: A folder of CSV files" in out
    assert '\ndelimiter  text, default ""\n    One or more characters between two fields' in out
    assert '\n    delimiter = ";"\n' in out
    assert "s3  see [source.s3]" in out
    assert "\n[source.s3]\n    How to reach the bucket" in out
    (info,) = json.loads(done(capsys, "plugins", "show", "lines", "-o", "json")[0])
    assert info["options"]["required"] == ["path"]
    assert "plugin,table,key,type,default" in done(capsys, "plugins", "show", "lines", "-o", "csv")[0]
    assert "there is no plugin 'cvs'" in done(capsys, "plugins", "show", "cvs", code=2)[1]


def test_the_page_opens_by_a_file_that_others_cannot_read(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other users of the host see the arguments of a browser."""
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setenv("DISPLAY", ":0")
    link = done(capsys, "open")[0].strip()
    assert link.startswith(f"{mesh.url}/#code=")
    file = Path(opened[0].removeprefix("file://"))
    assert link in file.read_text()
    assert file.stat().st_mode & 0o077 == 0
    monkeypatch.delenv("DISPLAY")
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    done(capsys, "open")
    assert len(opened) == 1, "there is no screen"


def test_export_appears_whole_and_replaces_only_when_told(mesh: RunningNode, capsys: Capture) -> None:
    run(["submit", file(rows(mesh, "export", '{"n":1}\n{"n":2}\n')), "--wait"])
    capsys.readouterr()
    assert "16 bytes" in done(capsys, "export", "export", "rows.jsonl")[0]
    assert Path("rows.jsonl").read_text() == '{"n":1}\n{"n":2}\n'
    assert "add --force to replace it" in done(capsys, "export", "export", "rows.jsonl", code=2)[1]
    done(capsys, "export", "export", "rows.jsonl", "--force")
    done(capsys, "export", "zzz", "other", code=1)
    assert sorted(path.name for path in Path().iterdir()) == ["export.json", "rows.jsonl"]


def test_bench_tasks_counts_all(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = done(capsys, "bench", "tasks", "--tasks", "40", "--batch", "10", "--connections", "2")
    assert "40 of 40 accepted" in out
    assert "40 ids looked up, 0 not found" in out
    listed = [json.loads(line) for line in done(capsys, "list", "--limit", "0", "-o", "jsonl")[0].splitlines()]
    payloads = [task["spec"]["source"]["payload"] for task in listed if "payload" in task["spec"]["source"]]
    assert len(payloads) == len(set(payloads)) == 40


def test_bench_records_cleans_up(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = done(capsys, "bench", "records", "--rows", "10", "--folder", str(mesh.root))
    assert re.search(r"^rate +[0-9,]+ records/s \(", out, re.MULTILINE)
    assert list(mesh.root.glob("collect-bench-*")) == []
    done(capsys, "verify")


def test_nobody_answers_is_4(capsys: Capture) -> None:
    assert "no node answers" in done(capsys, "list", "--url", "http://127.0.0.1:9", code=4)[1]


def test_another_node_answers_when_the_first_does_not(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = done(capsys, "cluster", "--url", "http://127.0.0.1:9", "--url", mesh.url)
    assert mesh.name in out


ALL = [[name] for name in COMMANDS] + [[group, *filter(None, [name])] for group in GROUPS for name in GROUPS[group][1]]


@pytest.mark.parametrize("words", ALL, ids=" ".join)
def test_every_command_explains_its_options_and_has_an_example(words: list[str], capsys: Capture) -> None:
    shown = done(capsys, *words, "--help")[0]
    assert f"Usage: collect {' '.join(words)}" in shown
    command = build(words)[words[0]] if len(words) == 1 else build(words)[words[0]][words[1]]
    options = command.assemble_argument_collection(parse_docstring=True)
    assert not [option.name for option in options if option.show and not option.parameter.help]
    examples = [shlex.split(line.split(" > ")[0]) for line in shown.splitlines() if line.startswith(" collect ")]
    assert examples
    for _, *argv in examples:
        assert argv[: len(words)] == words
        build(argv).parse_args(argv, exit_on_error=False, print_error=False)


def test_help_loads_no_heavy_library() -> None:
    """The start is quick because nothing is imported that the command does not need."""
    code = (
        "import sys\nfrom node.cli.app import run\nassert run(['--help']) == 0\n"
        "print(sorted({'aiohttp', 'yaml', 'zmq', 'pycrdt', 'rich.live'} & set(sys.modules)))"
    )
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert shown.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    ("drain", "done", "left"),
    [
        (
            DrainProgress(total=4, copies=4, running=1),
            0.5,
            "4 of 4 copies not yet on other nodes  1 jobs running",
        ),
        (DrainProgress(total=4, copies=1, waits_for=["old"]), 0.875, "waits for dead nodes: old"),
        (DrainProgress(total=4, done=True), 1.0, "0 of 4 copies"),
    ],
)
def test_how_far_a_drain_is(drain: DrainProgress, done: float, left: str) -> None:
    assert share(drain) == done
    assert left in line(drain)


def test_a_node_is_drained_and_forgotten(tmp_path: Path, capsys: Capture) -> None:
    folder = tmp_path / "not-home"
    folder.mkdir()
    with (
        closing(RunningNode(folder, "one")) as one,
        closing(RunningNode(folder, "two", join=one.token)) as two,
    ):
        one.run(ready(one.app, two.app))
        here = ("--url", one.url)
        done(capsys, "submit", task("later", **LATER), *here)
        assert "is being drained" in done(capsys, "drain", "two", "--no-wait", *here)[0]
        *steps, end = done(capsys, "drain", "two", *here)[0].splitlines()
        assert steps[-1].split()[:2] == ["two", "100%"]
        assert end.endswith("it is safe to stop")
        assert "no longer drained" in done(capsys, "drain", "two", "--cancel", *here)[0]
        assert "no node 'other'" in done(capsys, "drain", "other", *here, code=1)[1]
        assert "not both" in done(capsys, "drain", "two", "--cancel", "--forget", *here, code=2)[1]
        assert "is alive" in done(capsys, "drain", "two", "--forget", *here, code=1)[1]
        one.run(until(lambda: two.app.me in one.app.core.leases.maps.members, "two votes"))
        two.close()
        one.run(until(lambda: two.app.me not in one.app.core.ownership.live(), "two is gone"))
        assert "warning: node two" in done(capsys, "cluster", *here)[1]
        assert "two" in done(capsys, "drain", "two", "--forget", *here)[0]
        assert done(capsys, "cluster", *here)[1] == ""


@pytest.mark.usefixtures("mesh", "ended")
def test_verify_of_a_sound_mesh(capsys: Capture) -> None:
    out, _ = done(capsys, "verify", "--deep")
    assert re.search(r" [1-9]\d* parts: all sound\n$", out)
    out, _ = done(capsys, "verify", "-o", "json")
    assert json.loads(out)["findings"] == []


def test_verify_names_differences_and_remedies(tmp_path: Path, capsys: Capture) -> None:
    with closing(RunningNode(tmp_path, "one", settings={"gossip.profile": "lan"})) as one:  # compacts later
        here = ("--url", one.url)
        done(capsys, "submit", task("later", **LATER), *here)
        (log,) = (tmp_path / ".one" / "log").glob("*.log")
        data = bytearray(log.read_bytes())
        data[100] ^= 0xFF
        log.write_bytes(data)
        out, _ = done(capsys, "verify", *here, code=1)
        assert re.search(rf" {log} byte (\d+) +bytes \1 to \d+ are damaged ", out)
        assert "remedy: collect verify --repair\n" in out
        assert " one " in out
        assert one.app.me not in out
        assert " 2 differences," in out
        out, _ = done(capsys, "verify", "--repair", "-o", "jsonl", *here)
        assert all(json.loads(finding)["repaired"] for finding in out.splitlines())


@pytest.mark.usefixtures("mesh", "ended")
def test_verify_that_could_not_look_is_3(mesh: RunningNode, tmp_path: Path, capsys: Capture) -> None:
    folder, aside = mesh.root / "dead", mesh.root / "aside"
    folder.rename(aside)
    folder.symlink_to(tmp_path)
    assert "1 not checked" in done(capsys, "verify", code=3)[0]
    folder.unlink()
    aside.rename(folder)
