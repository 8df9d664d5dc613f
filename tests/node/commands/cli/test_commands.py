"""The commands against the real API: what they print, what they ask, and their exit codes."""

import io
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from collect_node import AsyncClient, Unreachable
from collect_node.schema.cluster import DrainProgress
from collect_node.schema.tasks import Task
from node.commands.cli.app import build_app, run_command
from node.commands.cli.cluster.drain import compute_drain_progress, format_remaining_work
from node.commands.cli.commands import COMMANDS
from node.commands.cli.tasks.watch import TaskLines
from tests.bench.load import run_benchmark
from tests.node.running import RunningNode, wait_for_task, wait_until_ready
from tests.support.command_line import (
    SLOW,
    YEARLY,
    Capture,
    make_copy_spec,
    make_spec,
    run_cli,
    show_task,
    write_file,
    write_spec,
    write_task,
)
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until


@pytest.fixture(scope="package")
def ended(node: RunningNode) -> None:
    """`good` has succeeded, `dead` has three dead letters, and `bad` failed: its folder is that of `dead`."""
    dead = make_copy_spec(node, "dead", '{"n":1}\nbroken\nbroken\n{"n":2}\nbroken\n')
    bad = make_copy_spec(node, "bad", "", sink={"plugin": "jsonl", "path": "dead"})

    async def submit() -> None:
        async with AsyncClient([node.url]) as client:
            for each in (make_spec("good"), dead, bad):
                await wait_for_task(client, (await client.submit_task(each)).id)

    node.run(submit())


@pytest.fixture(scope="package")
def waiting(node: RunningNode) -> None:
    """`waiting` is running, though no node can run it."""

    async def submit() -> None:
        async with AsyncClient([node.url]) as client:
            await client.submit_task(make_spec("waiting", placement={"zone": "nowhere"}))

    node.run(submit())


@pytest.fixture
def own_mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> Iterator[RunningNode]:
    """A node for one test, since `verify` looks at all tasks. Its task `dead` has a folder and a dead letter."""
    with closing(RunningNode(tmp_path, "own")) as node:
        node.run(wait_until_ready(node.app))
        monkeypatch.setenv("COLLECT_URL", node.url)
        run_cli(capsys, "submit", write_spec(make_copy_spec(node, "dead", '{"n":1}\nbroken\n')), "--wait", code=3)
        yield node


@pytest.mark.costly
def test_submit_accepts_several_files(mesh: RunningNode, capsys: Capture) -> None:
    toml = write_file("c.toml", 'name = "several-c"\n[source]\nplugin = "bench"\n[sink]\nplugin = "discard"\n')
    out, err = run_cli(capsys, "submit", write_task("several-a"), toml, "--durability", "1")
    assert [line.split()[0] for line in out.splitlines()[1:]] == ["several-a", "several-c"]
    assert "warning" not in err
    unnamed = write_file("d.json", '{"source": {"plugin": "bench"}, "sink": {"plugin": "discard"}}')
    out, _ = run_cli(capsys, "submit", unnamed, unnamed)
    assert len({line.split()[0] for line in out.splitlines()[1:]}) == 2, "each is a request of its own"
    assert "only 1 of 2 disks" in run_cli(capsys, "submit", unnamed, "--durability", "2", code=1)[1]


@pytest.mark.costly
def test_a_covered_range_is_collected_again_only_with_force(mesh: RunningNode, capsys: Capture) -> None:
    within = {"mode": "range", "range": {"field": "n", "from": 12000, "to": 12009}}
    covered = write_spec(make_copy_spec(mesh, "covered", '{"n":12001}\n{"n":12002}\n', **within))
    run_cli(capsys, "submit", covered, "--wait")
    assert run_cli(capsys, "show", "covered", "--coverage")[0].split()[-3:] == ["covered", "12000", "12009"]
    read = []
    assert "will be there twice" in run_cli(capsys, "submit", covered, "--force", code=2)[1]
    assert "there twice" not in run_cli(capsys, "submit", write_task("new", **within), "--force", code=2)[1]
    for flags in ((), ("--force", "--yes")):
        run_cli(capsys, "submit", covered, "--wait", *flags)
        read.append(show_task(capsys, "covered")["run"]["records"]["read"])
    assert read == [0, 2]


def test_a_refused_task_is_explained_and_the_others_are_taken(mesh: RunningNode, capsys: Capture) -> None:
    bad = write_file("bad.yaml", "source: {plugin: bnch}\nsink: {plugin: discard}\nmod: full\n")
    out, err = run_cli(capsys, "submit", bad, write_task("taken"), code=3)
    assert "taken" in out
    for part in ("bad.yaml", '/source/plugin = "bnch"', "bench", "/mod"):
        assert part in err
    assert run_cli(capsys, "submit", bad, code=2)[0] == ""
    assert "/mod" in run_cli(capsys, "task", "apply", write_file("bad.json", '{"name": "x", "mod": 1}'), code=2)[1]


def test_a_file_is_compared_with_the_task_as_it_is_now(mesh: RunningNode, capsys: Capture) -> None:
    old = write_task("compared", limits={"rate": "200/s", "shards": 2})

    async def patch() -> None:
        async with AsyncClient([mesh.url]) as client:
            await client.update_task("compared", {"limits": {"rate": "800/s"}})

    run_cli(capsys, "submit", old)
    mesh.run(patch())
    _, err = run_cli(capsys, "submit", old, code=1)
    assert err.count("/limits/rate = 200.0: the task has 800.0") == 1
    assert "{" not in err, "no Python"
    assert "shards" not in err
    run_cli(capsys, "submit", write_task("compared", limits={"rate": "800/s", "shards": 2}))


@pytest.mark.costly
def test_set_changes_a_task_while_it_exists(mesh: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("set", limits={"rate": "200/s", "shards": 2}, **YEARLY))
    out, err = run_cli(capsys, "task", "set", "set", "priority=9", "rate=2000/s", "attempts=2")
    assert out == "set: limits.rate: 200.0 -> 2000.0\nset: priority: 5 -> 9\nset: retry.attempts: (default) -> 2\n"
    assert err == ""
    assert "limits.rate: 2000.0 -> (default)" in run_cli(capsys, "task", "set", "set", "rate=none")[0]
    assert show_task(capsys, "set")["spec"]["limits"] == {"shards": 2}
    assert "/priority" in run_cli(capsys, "task", "set", "set", "priority=10", code=2)[1]
    assert "must be a number" in run_cli(capsys, "task", "set", "set", "attempts=none", code=2)[1]
    for wrong in ((), ("prio=3",), ("priority",)):
        run_cli(capsys, "task", "set", "set", *wrong, code=2)


@pytest.mark.costly
def test_apply_submits_a_new_task_and_changes_a_known_one(mesh: RunningNode, capsys: Capture) -> None:
    assert run_cli(capsys, "task", "apply", write_task("applied", **YEARLY))[0] == "applied: submitted\n"
    assert run_cli(capsys, "task", "apply", write_task("applied", **YEARLY))[0] == "applied: unchanged\n"
    assert show_task(capsys, "applied")["revision"] == 0
    changed = write_task("applied", priority=7, limits={"rate": "5/s"}, **YEARLY)
    assert (
        run_cli(capsys, "task", "apply", changed)[0]
        == "applied: limits.rate: (default) -> 5.0\napplied: priority: 5 -> 7\n"
    )
    run_cli(capsys, "run", "applied")
    run_cli(capsys, "task", "wait", "applied", "--until", "scheduled")
    assert show_task(capsys, "applied")["run"]["state"] == "succeeded"
    assert "no name" in run_cli(capsys, "task", "apply", write_file("x.json", "{}"), code=2)[1]
    wrong = write_task("wrong", mode="fll")
    assert "/mode" in run_cli(capsys, "task", "apply", wrong, changed, code=2)[1]


@pytest.mark.costly
def test_a_plan_says_what_a_submit_would_do_and_changes_nothing(mesh: RunningNode, capsys: Capture) -> None:
    part = {"field": "n", "from": 0, "to": 3}
    known = make_copy_spec(mesh, "planned", '{"n":1}\n{"n":8}\n', mode="range", range=part)
    out, err = run_cli(capsys, "submit", write_spec(known), write_task("unknown", schedule="0 0 1 1 *"), "--plan")
    assert out.splitlines()[:4] == [
        "planned would be a new task",
        "  runs       at once",
        "  collects   0 to 3",
        f"  writes to  jsonl {mesh.root}/planned",
    ]
    assert "unknown would be a new task\n  runs       20" in out
    assert "warning" not in err
    assert "no task" in run_cli(capsys, "show", "planned", code=1)[1]
    run_cli(capsys, "submit", write_spec(known), "--wait")

    wider = {**known, "range": {**part, "to": 9}}
    out, _ = run_cli(capsys, "submit", write_spec(wider), "--plan")
    assert "planned exists, and would run again\n  range.to: 3 -> 9\n" in out
    assert "collects   3 to 9" in out
    assert "collects   0 to 9" in run_cli(capsys, "submit", write_spec(wider), "--plan", "--force")[0]

    other = {**make_copy_spec(mesh, "other", "", mode="range", range=part), "name": "planned", "priority": 7}
    out, err = run_cli(capsys, "submit", write_spec(other), "--plan", code=1)
    assert "`collect task apply` changes the task\n  priority: 5 -> 7\n" in out
    assert "the next run starts over" in err
    both = write_file("both.json", json.dumps([wider, other]))
    plans = json.loads(run_cli(capsys, "submit", both, "--plan", "-o", "json", code=3)[0])
    assert [plan["does"] for plan in plans] == ["run", "refuse"]
    assert show_task(capsys, "planned")["revision"] == 0
    assert "/mode" in run_cli(capsys, "submit", write_task("planned", mode="fll"), "--plan", code=2)[1]


def test_a_plan_shows_whether_an_incremental_task_would_run(mesh: RunningNode, capsys: Capture) -> None:
    since = {"mode": "incremental", "incremental": {"field": "n"}}
    known = write_spec(make_copy_spec(mesh, "growing", '{"n":1}\n{"n":8}\n', schedule="every 1d", **since))
    assert "collects" not in run_cli(capsys, "submit", known, "--plan")[0]
    run_cli(capsys, "submit", known)
    assert "nothing would change" in run_cli(capsys, "submit", known, "--plan")[0]
    assert "would run again" in run_cli(capsys, "submit", known, "--plan", "--force")[0]


def test_submit_from_standard_input_and_wait(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = json.dumps(make_spec("stdin"))
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    out, _ = run_cli(capsys, "submit", "-", "--wait")
    assert "stdin  succeeded  100%  10 rows" in out.splitlines()[-1]
    monkeypatch.setattr("sys.stdin", io.StringIO(text))
    out, err = run_cli(capsys, "submit", "-", "--wait", "-o", "jsonl")
    assert json.loads(out)["name"] == "stdin"  # progress is no part of what a script reads
    assert "stdin  succeeded  100%  10 rows" in err


def test_apply_warns_of_a_plain_credential(mesh: RunningNode, capsys: Capture) -> None:
    source = {"plugin": "http", "url": "https://example.org/"}
    run_cli(capsys, "task", "apply", write_task("secretive", source=source, **YEARLY))
    headers = {"Authorization": "Bearer abc123"}
    warning = run_cli(
        capsys, "task", "apply", write_task("secretive", source={**source, "headers": headers}, **YEARLY)
    )[1]
    assert "source.headers.Authorization holds a credential" in warning
    assert "abc123" not in warning


@pytest.mark.costly
def test_bulk_waits_for_its_batch(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.commands.cli.tasks.submit.MAX_BULK_LINES", 2)
    good = {"source": {"plugin": "bench", "records": 10}, "sink": {"plugin": "discard"}}
    failing = {**good, "expect": {"records": 11}}

    def write_lines(*specs: dict[str, Any]) -> str:
        return write_file("lines.ndjson", "\n".join(map(json.dumps, specs)))

    answer = json.loads(run_cli(capsys, "submit", "--bulk", write_lines(*[good] * 5), "--wait", "-o", "json")[0])
    assert "5: 5 succeeded" in run_cli(capsys, "task", "batch", answer["batch"])[0], "three requests, and one batch"

    out, _ = run_cli(capsys, "submit", "--bulk", write_lines(good, failing), "--batch", "mixed", "--wait", code=1)
    assert "mixed  finished  2/2  1 failed" in out
    assert "expect.records" in out
    assert "mixed" in run_cli(capsys, "task", "batch")[0]
    run_cli(capsys, "task", "batch", "mixed", "--wait", code=1)
    assert "there is no batch" in run_cli(capsys, "task", "batch", "unknown", code=1)[1]

    # On the second night, the named task is not in the new batch. Its failure still counts.
    nightly = write_lines(good, {**failing, "name": "bulk-nightly"})
    run_cli(capsys, "submit", "--bulk", nightly, "--wait", code=1)
    assert "without 1 task" in run_cli(capsys, "submit", "--bulk", nightly, "--wait", code=1)[0]
    run_cli(capsys, "task", "delete", "bulk-nightly", "--yes")


@pytest.mark.costly
def test_bulk_is_repeated_with_its_key(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.commands.cli.tasks.submit.MAX_BULK_LINES", 2)
    task = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
    submit = ("submit", "--bulk", write_file("again.ndjson", "\n".join([json.dumps(task)] * 5)))
    submit_bulk = AsyncClient.submit_bulk
    stored: list[str | None] = []

    async def lose_second_answer(client: AsyncClient, body: bytes, **options: Any) -> Any:
        answer = await submit_bulk(client, body, **options)
        stored.extend(answer.ids)
        if len(stored) == 4:
            raise Unreachable([mesh.url], "the answer was lost")
        return answer

    monkeypatch.setattr(AsyncClient, "submit_bulk", lose_second_answer)
    err = run_cli(capsys, *submit, code=4)[1]
    assert "2 tasks known to be stored" in err
    key = err.partition("--idempotency-key ")[2].split()[0]
    answer = json.loads(run_cli(capsys, *submit, "--idempotency-key", key, "--wait", "-o", "json")[0])
    assert answer["ids"][:4] == stored[:4]
    assert "5: 5 succeeded" in run_cli(capsys, "task", "batch", answer["batch"])[0]


@pytest.mark.costly
def test_the_key_of_deleted_tasks_is_refused(mesh: RunningNode, capsys: Capture) -> None:
    task = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}
    submit = ("submit", "--bulk", write_file("gone.ndjson", "\n".join([json.dumps(task)] * 3)), "--batch", "gone")
    first_key = ("--idempotency-key", "gone-1")
    ids = json.loads(run_cli(capsys, *submit, *first_key, "-o", "json")[0])["ids"]

    run_cli(capsys, "task", "delete", ids[1], "--yes")
    answer = json.loads(run_cli(capsys, *submit, *first_key, "-o", "json", code=3)[0])
    assert (answer["ids"], [line["line"] for line in answer["rejected"]]) == ([ids[0], None, ids[2]], [2])

    run_cli(capsys, "task", "delete", "--batch", "gone", "--yes")
    out, err = run_cli(capsys, *submit, *first_key, "--wait", code=1)
    assert "0 accepted, 3 refused" in out
    assert "use another key" in err

    run_cli(capsys, *submit, "--idempotency-key", "gone-2", "--wait")
    assert "3: 3 succeeded" in run_cli(capsys, "task", "batch", "gone")[0]


@pytest.mark.costly
def test_a_wrong_batch_name_is_an_error(mesh: RunningNode, capsys: Capture) -> None:
    bulk = write_file("one.ndjson", json.dumps(make_spec("never-stored")))
    assert "lower-case letters" in run_cli(capsys, "submit", "--bulk", bulk, "--batch", "My_Batch", code=2)[1]
    for flags in ((), ("--yes",)):
        assert "there is no batch 'nope'" in run_cli(capsys, "task", "cancel", "--batch", "nope", *flags, code=1)[1]


@pytest.mark.costly
def test_bulk_names_refused_lines(mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "node.commands.cli.tasks.submit.MAX_BULK_LINES", 2
    )  # the first request ends with the empty line
    first, two = (json.dumps(make_spec(name)) for name in ("bulk-1", "bulk-2"))
    bulk = write_file("bulk.ndjson", f'{first}\n\n{{"source": 7}}\n{two}\n')
    out, err = run_cli(capsys, "submit", "--bulk", bulk, code=3)
    assert "2 accepted, 1 refused" in out
    assert "bulk.ndjson line 3:" in err
    rows = run_cli(capsys, "submit", "--bulk", bulk, "-o", "csv", code=3)[0].splitlines()[1:]
    assert [line for line, ref in (row.split(",") for row in rows) if ref] == ["1", "4"]
    run_cli(capsys, "submit", "--bulk", write_file("bad.ndjson", "{}"), code=2)
    sound = write_file("ok.ndjson", f"{first}\n{two}")
    assert "2 accepted, 0 refused" in run_cli(capsys, "submit", "--bulk", sound)[0]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("limits", "warnings"), [({"rate": "5/s"}, 1), ({"rate": "5/s", "rate_key": "shop"}, 0), ({}, 0)]
)
def test_bulk_warns_once_of_a_rate_that_is_not_shared(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch, limits: dict[str, str], warnings: int
) -> None:
    monkeypatch.setattr("node.commands.cli.tasks.submit.MAX_BULK_LINES", 3)
    source = {"plugin": "http", "url": "http://127.0.0.1:1/"}
    task = {"source": source, "sink": {"plugin": "discard"}, "schedule": "0 0 1 1 *"}
    lines = [json.dumps(task), *[json.dumps({**task, "limits": limits})] * 4]
    out, err = run_cli(capsys, "submit", "--bulk", write_file("rates.ndjson", "\n".join(lines)))
    assert "5 accepted" in out
    assert err.count("applies to each task separately") == warnings


@pytest.mark.costly
@pytest.mark.parametrize(
    "argv",
    [
        ("submit",),
        ("submit", "absent.toml"),
        ("submit", "--wiat", "x"),
        ("submit", "--durability", "3", "x"),
        ("task", "pause"),
        ("task", "pause", "waiting", "--all"),
        ("task", "watch"),
        ("task", "delete"),
        ("task", "wait", "waiting", "--timeout", "soon"),
        ("task", "retry", "waiting", "--delay", "x"),
        ("shwo", "waiting"),
        ("show", "waiting", "--covrage"),
        ("show",),
        ("list", "-o", "xml"),
        ("task", "export", "waiting"),
        ("task", "cancel", "--state", "running"),
        ("list", "--state", "runing"),
        ("task", "retry", "waiting", "--attempts", "0"),
        ("task", "set", "waiting", "priority=10"),
        ("token", "join", "--expires", "1y"),
    ],
)
@pytest.mark.usefixtures("mesh", "waiting")
def test_wrong_usage_exits_with_2(capsys: Capture, argv: tuple[str, ...]) -> None:
    run_cli(capsys, *argv, code=2)
    task = show_task(capsys, "waiting")
    assert (task["state"], task["revision"]) == ("running", 0)


@pytest.mark.costly
def test_list_and_show_support_filters_and_output_formats(mesh: RunningNode, capsys: Capture) -> None:
    tenant_flags = ("--tenant", "forms")
    run_command(["submit", write_task("form-a", tenant="forms"), write_task("form-b", tenant="forms"), "--wait"])
    capsys.readouterr()
    assert len(run_cli(capsys, "list", *tenant_flags)[0].splitlines()) == 3
    out, err = run_cli(capsys, "list", *tenant_flags, "--limit", "1", "-o", "csv")
    assert out.startswith("id,name,tenant,state")
    assert "more than 1" in err
    listed = run_cli(capsys, "list", *tenant_flags, "-o", "jsonl")[0].splitlines()
    assert {json.loads(line)["name"] for line in listed} == {"form-a", "form-b"}
    assert "nothing found" in run_cli(capsys, "list", *tenant_flags, "--state", "failed")[0]
    ordered = [
        run_cli(capsys, "list", *tenant_flags, "--sort", by)[0].splitlines()[1:] for by in ("created", "-created")
    ]
    assert ordered[0] == ordered[1][::-1]
    assert "state" in run_cli(capsys, "show", "form-a", *tenant_flags)[0]
    assert json.loads(run_cli(capsys, "show", "form-a", *tenant_flags, "-o", "json")[0])["name"] == "form-a"
    assert json.loads(run_cli(capsys, "show", "form-a", *tenant_flags, "--spec")[0])["name"] == "form-a"
    parts = run_cli(capsys, "show", "form-a", *tenant_flags, "--coverage", "--runs", "--shards")[0]
    assert [line for line in parts.splitlines() if line.endswith(":")] == ["runs:", "shards:", "coverage:"]
    assert "one thing at a time" in run_cli(capsys, "show", "form-a", "--runs", "--spec", "-o", "csv", code=2)[1]
    assert "0-submit" in run_cli(capsys, "show", "form-a", *tenant_flags, "--runs")[0]
    assert "succeeded" in run_cli(capsys, "show", "form-a", *tenant_flags, "--shards")[0]


@pytest.mark.costly
def test_nodes_have_names_and_a_list_fits_a_terminal(mesh: RunningNode, capsys: Capture) -> None:
    run_command(["submit", write_spec(make_copy_spec(mesh, "narrow-weather-2013", '{"n":1}\n', schedule="0 0 1 1 *"))])
    capsys.readouterr()
    shown = run_cli(capsys, "list", "--name", "narrow-*")[0] + run_cli(capsys, "show", "narrow-weather-2013")[0]
    assert max(map(len, shown.splitlines())) <= 80
    assert mesh.app.me not in shown
    assert f"scheduler  {mesh.name}" in shown


@pytest.mark.costly
def test_a_schedule_whose_last_run_failed_is_found(mesh: RunningNode, capsys: Capture) -> None:
    missing = make_copy_spec(mesh, "ailing", "", schedule="every 1s", retry={"attempts": 1})
    file_, log = write_spec(missing), mesh.root / "ailing.jsonl"
    log.unlink()
    log.mkdir()
    with capture_logs() as logged:
        run_cli(capsys, "submit", file_)
        mesh.run(wait_until(lambda: any(entry["event"] == "run failed" for entry in logged), "a run fails"))
        run_cli(capsys, "task", "pause", "ailing")
    (entry, *_) = (entry for entry in logged if entry["event"] == "run failed")
    assert (entry["log_level"], entry["name"]) == ("warning", "ailing")
    assert entry["task"]
    assert entry["run"]
    assert "ailing.jsonl" in entry["error"]
    listed = run_cli(capsys, "list", "--last-run", "failed")[0].splitlines()
    (line,) = (line for line in listed if line.startswith("ailing"))
    assert line.split()[:3] == ["ailing", "paused", "failed"]
    run_cli(capsys, "task", "delete", "ailing", "--yes")


@pytest.mark.costly
@pytest.mark.usefixtures("mesh", "ended")
def test_equal_errors_are_printed_once(capsys: Capture) -> None:
    output = run_cli(capsys, "task", "errors", "dead")[0]
    assert output.startswith("3 rows set aside by source jsonl, for example: dead.jsonl, line ")
    assert len(output.splitlines()) == 1
    assert run_cli(capsys, "task", "errors", "good")[0] == "no errors\n"
    assert run_cli(capsys, "task", "errors", "dead", "-o", "csv")[0].startswith("run,shard,step")


@pytest.mark.costly
def test_show_and_verify_report_the_gaps_of_a_range(mesh: RunningNode, capsys: Capture) -> None:
    days: dict[str, Any] = {"field": "day", "from": "2013-01-01", "to": "2013-02-01"}
    january = make_copy_spec(mesh, "days", '{"day":"2013-01-05"}\n', mode="range", range=days)
    run_cli(capsys, "submit", write_spec(january), "--wait")

    async def replace() -> None:
        async with AsyncClient([mesh.url]) as client:
            await client.replace_task("days", {**january, "range": {**days, "to": "2013-03-01"}})

    mesh.run(replace())
    coverage = run_cli(capsys, "show", "days", "--coverage")[0]
    assert [line.split() for line in coverage.splitlines()[-2:]] == [
        ["covered", "2013-01-01T00:00:00Z", "2013-02-01T00:00:00Z"],
        ["gap", "2013-02-01T00:00:00Z", "2013-03-01T00:00:00Z"],
    ]
    assert "has ended and lacks [2013-02-01" in run_cli(capsys, "cluster", "verify", code=1)[0]
    run_cli(capsys, "task", "delete", "days", "--yes")


@pytest.mark.costly
@pytest.mark.usefixtures("mesh", "ended")
def test_why_names_the_remedy(capsys: Capture) -> None:
    assert "`collect task retry " in run_cli(capsys, "why", "bad")[0]
    assert "--dead-letters`" in run_cli(capsys, "why", "dead")[0]
    assert "nothing to resume" in run_cli(capsys, "task", "resume", "bad", code=1)[1]


@pytest.mark.costly
@pytest.mark.usefixtures("mesh")
def test_why_and_list_call_a_task_failing_and_name_its_connection(capsys: Capture) -> None:
    run_cli(capsys, "connections", "add", "closed", "redis://ann:hunter2@127.0.0.1:9")
    spec = {
        "name": "shut-out",
        "source": {"plugin": "bench", "records": 1},
        "sink": {"connection": "closed", "list": "rows"},
        "schedule": "0 0 1 1 *",
        "retry": {"attempts": 1},
    }
    run_cli(capsys, "submit", write_spec(spec))
    run_cli(capsys, "run", "shut-out", "--wait", code=1)
    why = run_cli(capsys, "why", "shut-out")[0].splitlines()
    listed = run_cli(capsys, "list", "--name", "shut-out")[0].splitlines()
    run_cli(capsys, "task", "delete", "shut-out", "--yes")
    assert why[1].split()[1] == listed[1].split()[1] == "failing"
    assert re.match(r"- on \w+: last run failed", why[2])
    assert any("the sink has its URL and login from the connection closed" in line for line in why)


@pytest.mark.usefixtures("mesh", "waiting")
def test_why_explains_that_no_node_can_run_a_task(capsys: Capture) -> None:
    why = run_cli(capsys, "why", "waiting")[0]
    assert "- no node can run it" in why
    assert "is in zone (none)" in why


@pytest.mark.costly
def test_options_may_stand_before_the_command(mesh: RunningNode, capsys: Capture) -> None:
    run_command(["submit", write_task("before-a"), write_task("before-b"), "--wait"])
    capsys.readouterr()
    assert (
        run_cli(capsys, "-o", "csv", "list", "--limit", "1")[0]
        == run_cli(capsys, "list", "--limit", "1", "-o", "csv")[0]
    )
    assert json.loads(run_cli(capsys, "-o", "json", "token", "list")[0]) == []
    assert "list" in run_cli(capsys, "--help")[0]
    assert "Unknown" in run_cli(capsys, "--nothing", "nowhere", code=2)[1]


@pytest.mark.costly
def test_an_unknown_or_ambiguous_task_is_an_error(mesh: RunningNode, capsys: Capture) -> None:
    run_command(["submit", write_task("ambiguous-a"), write_task("ambiguous-b")])
    assert "there is no task 'zzz'" in run_cli(capsys, "show", "zzz", code=1)[1]
    assert "'local-' is the beginning of more than one task" in run_cli(capsys, "show", "local-", code=1)[1]


@pytest.mark.costly
@pytest.mark.usefixtures("mesh", "ended")
def test_the_exit_code_of_wait_follows_the_task_state(capsys: Capture) -> None:
    assert "succeeded" in run_cli(capsys, "task", "wait", "good", "--timeout", str(NEVER))[0]
    assert "failed" in run_cli(capsys, "task", "wait", "bad", code=1)[0]
    run_cli(capsys, "task", "wait", "bad", "--until", "failed")
    run_cli(capsys, "task", "wait", "dead", code=3)
    run_cli(capsys, "submit", write_task("paused", **YEARLY))
    run_cli(capsys, "task", "pause", "paused")
    stderr = run_cli(capsys, "task", "wait", "paused", "--timeout", "0", code=1)[1]
    assert "is paused, not succeeded, after 0 s" in stderr


@pytest.mark.costly
@pytest.mark.usefixtures("ended")
def test_watch_follows_several_tasks_to_their_end(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hurry() -> None:
        async with AsyncClient([mesh.url]) as client:
            await client.update_task("slow", {"limits": {"rate": 1_000_000}})

    class Hurrying(TaskLines):
        def update(self, tasks: Sequence[Task], trouble: str | None) -> None:
            super().update(tasks, trouble)
            if (tasks[0].state, tasks[0].revision) == ("running", 0):
                mesh.run(hurry())

    monkeypatch.setattr("node.commands.cli.tasks.watch.TaskLines", Hurrying)
    run_cli(capsys, "submit", write_task("slow", **SLOW))
    out, _ = run_cli(capsys, "task", "watch", "slow", "dead", code=3)
    states = [line.split()[1] for line in out.splitlines() if line.startswith("slow ")]
    assert states[-1] == "succeeded"
    assert "running" in states


@pytest.mark.costly
@pytest.mark.usefixtures("mesh", "ended")
def test_tasks_are_controlled_by_id(capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("by-id-a", **YEARLY), write_task("by-id-b", **YEARLY))
    assert "paused" in run_cli(capsys, "task", "pause", "by-id-a")[0]
    assert "there is no task 'q'" in run_cli(capsys, "task", "resume", "by-id-a", "q", code=3)[1]
    assert show_task(capsys, "by-id-a")["state"] == "scheduled"
    policy = ("--strategy", "linear", "--attempts", "3", "--delay", "250ms")
    assert "for all later runs" in run_cli(capsys, "task", "retry", "bad", *policy)[1]
    assert show_task(capsys, "bad")["spec"]["retry"] == {"strategy": "linear", "attempts": 3, "delay": 0.25}
    run_cli(capsys, "task", "wait", "bad", "--until", "failed")
    assert "cancelled" in run_cli(capsys, "task", "cancel", "by-id-b", "--yes")[0]
    run_cli(capsys, "task", "delete", "by-id-b", "--yes")
    assert "there is no task" in run_cli(capsys, "show", "by-id-b", code=1)[1]


@pytest.mark.costly
@pytest.mark.usefixtures("mesh", "ended")
def test_tasks_are_controlled_by_filter(capsys: Capture) -> None:
    tenant_flags = ("--tenant", "filter")
    run_cli(capsys, "submit", *(write_task(name, tenant="filter", **YEARLY) for name in ("filter-a", "filter-b")))
    assert "applied to 1 task\n" in run_cli(capsys, "task", "retry", "--state", "failed", "--name", "bad", "--yes")[0]
    assert "no task matches" in run_cli(capsys, "task", "retry", "--state", "paused", *tenant_flags)[0]
    assert "applied to 2 tasks" in run_cli(capsys, "task", "prioritize", "9", *tenant_flags, "--yes")[0]
    assert "there is no batch" in run_cli(capsys, "task", "cancel", "--batch", "unknown", "--yes", code=1)[1]
    assert "filter: paused, with 2 tasks" in run_cli(capsys, "tenant", "pause", "filter")[0]
    assert "filter: resumed, with 2 tasks" in run_cli(capsys, "tenant", "resume", "filter")[0]
    assert "applied to 2 tasks" in run_cli(capsys, "task", "pause", *tenant_flags, "--yes")[0]
    run_cli(capsys, "task", "wait", "bad", "--until", "failed")
    run_cli(capsys, "submit", write_task("filter-other", **YEARLY))
    run_cli(capsys, "task", "pause", "filter-other")
    output = run_cli(capsys, "task", "resume", "--all", "--yes")[0]
    assert int(output.split()[3]) > 2
    assert run_cli(capsys, "list", *tenant_flags)[0].count("scheduled") == 2


@pytest.mark.costly
@pytest.mark.usefixtures("mesh")
def test_a_run_of_a_scheduled_task_is_waited_for(capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("awaited", **YEARLY))
    assert "awaited  succeeded" in run_cli(capsys, "run", "awaited", "--wait")[0]
    assert "names of the tasks" in run_cli(capsys, "run", "--all", "--wait", code=2)[1]


@pytest.mark.costly
def test_dead_letters_are_listed_edited_and_replayed(mesh: RunningNode, capsys: Capture) -> None:
    lines = '{"n":1}\nbroken\nbroken\n{"n":2}\nbroken\n'
    run_cli(capsys, "submit", write_spec(make_copy_spec(mesh, "letters", lines)), "--wait", code=3)
    out, _ = run_cli(capsys, "task", "errors", "letters", "--dead-letters")
    letters = [json.loads(line) for line in out.splitlines()]
    assert [letter["record"] for letter in letters] == ["broken"] * 3
    first = letters[0]["id"]
    run_cli(capsys, "task", "retry", "letters", "--dead-letters", "--code", "malformed", "--id", first)
    run_cli(capsys, "task", "wait", "letters", code=3)
    assert show_task(capsys, "letters")["run"]["records"]["read"] == 1, "only one of them was meant"
    out, _ = run_cli(capsys, "task", "errors", "letters", "--dead-letters")
    edited = write_file("edited.jsonl", out.replace('"broken"', '{"n":7}'))
    run_cli(capsys, "task", "retry", "letters", "--dead-letters", "--file", edited)
    run_cli(capsys, "task", "wait", "letters")
    run_cli(capsys, "task", "export", "letters", "rows.jsonl")
    assert sorted(Path("rows.jsonl").read_text().splitlines()) == [f'{{"n":{n}}}' for n in (1, 2, 7, 7, 7)]
    broken = write_file("broken.jsonl", "{}\n{\n")
    assert "broken.jsonl:2" in run_cli(capsys, "task", "retry", "letters", "--file", broken, code=2)[1]


@pytest.mark.costly
def test_more_dead_letters_than_one_request_holds(mesh: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_spec(make_copy_spec(mesh, "many-letters", "broken\n" * 20)), "--wait", code=3)
    record = "\u2028" + "x" * 60_000
    out, _ = run_cli(capsys, "task", "errors", "many-letters", "--dead-letters")
    letters = write_file("letters.jsonl", out.replace('"broken"', f'{{"n":"{record}"}}'))
    run_cli(capsys, "task", "retry", "many-letters", "--file", letters)
    run_cli(capsys, "task", "wait", "many-letters")
    run_cli(capsys, "task", "export", "many-letters", "rows.jsonl")
    assert Path("rows.jsonl").read_text() == f'{{"n":"{record}"}}\n' * 20
    assert (
        "no dead letters"
        in run_cli(capsys, "task", "retry", "many-letters", "--file", write_file("none", ""), code=2)[1]
    )


@pytest.mark.costly
def test_cluster_and_plugins_list_nodes_and_plugins(mesh: RunningNode, capsys: Capture) -> None:
    shown = run_cli(capsys, "cluster")[0]
    assert mesh.name in shown
    assert mesh.app.me not in shown
    assert json.loads(run_cli(capsys, "cluster", "-o", "json")[0])["node"] == mesh.app.me
    assert "csv" in run_cli(capsys, "plugins")[0]
    assert "csv" in run_cli(capsys, "--url", mesh.url, "plugins", "-o", "json")[0]


@pytest.mark.costly
def test_plugins_are_listed_without_a_node_unless_one_is_named(
    node: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    nowhere = "http://127.0.0.1:1"
    monkeypatch.setattr("collect_node.client.contexts.DEFAULT_URL", nowhere)
    monkeypatch.setattr("node.commands.terminal.startup._has_new_node_process", lambda: False)  # those of other tests
    monkeypatch.delenv("COLLECT_URL", raising=False)
    for options in ((), ("--url", node.url)):
        table = run_cli(capsys, "plugins", *options)[0]
        assert re.search(r"\nsink +clickhouse +\S+ +beta +with its engine", table)
        assert re.search(r"\nplatform +linux +stable", table)
    run_cli(capsys, "plugins", "--url", nowhere, code=4)
    monkeypatch.setenv("COLLECT_URL", nowhere)
    run_cli(capsys, "plugins", code=4)


def test_the_plugins_of_an_older_node_are_listed(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    answer: object = [{"kind": "sink", "name": "csv", "version": "3.0.0", "options": {}, "error": None}]
    monkeypatch.setattr("node.commands.cli.connections.plugins.call_mesh", lambda *_: answer)
    assert run_cli(capsys, "plugins")[0].split() == ["KIND", "NAME", "VERSION", "sink", "csv", "3.0.0"]


def test_a_plugin_is_shown_in_full_without_a_node(capsys: Capture) -> None:
    out, _ = run_cli(capsys, "plugins", "show", "csv")
    assert "source csv: Rows of CSV files" in out
    assert "sink csv: A folder of CSV files" in out
    assert '\ndelimiter  text, default ""\n    One or more characters between two fields' in out
    assert '\n    delimiter = ";"\n' in out
    assert "s3  see [source.s3]" in out
    assert "\n[source.s3]\n    How to reach the bucket" in out
    (info,) = json.loads(run_cli(capsys, "plugins", "show", "lines", "-o", "json")[0])
    assert info["options"]["required"] == ["path"]
    assert "plugin,table,key,type,default" in run_cli(capsys, "plugins", "show", "lines", "-o", "csv")[0]
    assert "there is no plugin 'cvs'" in run_cli(capsys, "plugins", "show", "cvs", code=2)[1]


def test_the_page_opens_by_a_file_that_others_cannot_read(
    mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other users of the host see the arguments of a browser."""
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    monkeypatch.setenv("DISPLAY", ":0")
    link = run_cli(capsys, "open")[0].strip()
    assert link.startswith(f"{mesh.url}/#code=")
    file = Path(opened[0].removeprefix("file://"))
    assert link in file.read_text()
    assert file.stat().st_mode & 0o077 == 0
    monkeypatch.delenv("DISPLAY")
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    run_cli(capsys, "open")
    assert len(opened) == 1, "there is no screen"


@pytest.mark.costly
def test_export_is_atomic_and_overwrites_only_with_force(mesh: RunningNode, capsys: Capture) -> None:
    run_command(["submit", write_spec(make_copy_spec(mesh, "export", '{"n":1}\n{"n":2}\n')), "--wait"])
    capsys.readouterr()
    assert "16 bytes" in run_cli(capsys, "task", "export", "export", "rows.jsonl")[0]
    assert Path("rows.jsonl").read_text() == '{"n":1}\n{"n":2}\n'
    assert "add --force to replace it" in run_cli(capsys, "task", "export", "export", "rows.jsonl", code=2)[1]
    run_cli(capsys, "task", "export", "export", "rows.jsonl", "--force")
    run_cli(capsys, "task", "export", "zzz", "other", code=1)
    assert sorted(path.name for path in Path().iterdir()) == ["export.json", "rows.jsonl"]


@pytest.mark.costly
def test_bench_tasks_counts_all(mesh: RunningNode, capsys: Capture) -> None:
    assert run_benchmark(["tasks", "--tasks", "40", "--batch", "10", "--connections", "2"]) == 0
    out = capsys.readouterr().out
    assert "40 of 40 accepted" in out
    assert "40 ids looked up, 0 not found" in out
    listed = [json.loads(line) for line in run_cli(capsys, "list", "--limit", "0", "-o", "jsonl")[0].splitlines()]
    payloads = [task["spec"]["source"]["payload"] for task in listed if "payload" in task["spec"]["source"]]
    assert len(payloads) == len(set(payloads)) == 40


@pytest.mark.costly
def test_bench_records_cleans_up(own_mesh: RunningNode, capsys: Capture) -> None:
    assert run_benchmark(["records", "--rows", "10", "--folder", str(own_mesh.root)]) == 0
    out = capsys.readouterr().out
    assert re.search(r"^rate +[0-9,]+ records/s \(", out, re.MULTILINE)
    assert list(own_mesh.root.glob("collect-bench-*")) == []
    run_cli(capsys, "cluster", "verify")


def test_an_unreachable_node_exits_with_4(capsys: Capture) -> None:
    assert "no node answers" in run_cli(capsys, "list", "--url", "http://127.0.0.1:9", code=4)[1]


def test_another_node_answers_when_the_first_does_not(mesh: RunningNode, capsys: Capture) -> None:
    out, _ = run_cli(capsys, "cluster", "--url", "http://127.0.0.1:9", "--url", mesh.url)
    assert mesh.name in out


@pytest.mark.slow
@pytest.mark.parametrize("words", [name.split() for name in COMMANDS], ids=" ".join)
def test_every_command_explains_its_options_and_has_an_example(words: list[str], capsys: Capture) -> None:
    shown = run_cli(capsys, *words, "--help")[0]
    assert f"Usage: collect {' '.join(words)}" in shown
    command = build_app(words).parse_commands(words)[1][-1]
    options = command.assemble_argument_collection(parse_docstring=True)
    assert not [option.name for option in options if option.show and not option.parameter.help]
    examples = [
        shlex.split(re.split(" [<>|] ", line)[0]) for line in shown.splitlines() if line.startswith(" collect ")
    ]
    assert examples
    for _, *argv in examples:
        assert argv[: len(words)] == words
        build_app(argv).parse_args(argv, exit_on_error=False, print_error=False)


@pytest.mark.costly
def test_help_loads_no_heavy_library() -> None:
    """The start is quick because nothing is imported that the command does not need."""
    code = (
        "import sys\nfrom node.commands.cli.app import run_command\nassert run_command(['--help']) == 0\n"
        "print(sorted({'aiohttp', 'yaml', 'zmq', 'pycrdt', 'rich.live'} & set(sys.modules)))"
    )
    shown = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=True
    )
    assert shown.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(
    ("drain", "done", "left"),
    [
        (
            DrainProgress(total=4, copies=4, running=1),
            0.5,
            "4 of 4 copies not yet on other nodes  1 job running",
        ),
        (DrainProgress(total=4, copies=1, waits_for=["old"]), 0.875, "waits for dead nodes: old"),
        (DrainProgress(total=4, done=True), 1.0, "0 of 4 copies"),
    ],
)
def test_drain_progress_shows_the_share_and_what_is_left(drain: DrainProgress, done: float, left: str) -> None:
    assert compute_drain_progress(drain) == done
    assert left in format_remaining_work(drain)


@pytest.mark.costly
def test_a_node_is_drained_and_forgotten(tmp_path: Path, capsys: Capture) -> None:
    folder = tmp_path / "not-home"
    folder.mkdir()
    with (
        closing(RunningNode(folder, "one")) as first,
        closing(RunningNode(folder, "two", join=first.token)) as two,
    ):
        first.run(wait_until_ready(first.app, two.app))
        here = ("--url", first.url)
        run_cli(capsys, "submit", write_task("later", **YEARLY), *here)
        assert "is being drained" in run_cli(capsys, "cluster", "drain", "two", "--no-wait", *here)[0]
        *steps, end = run_cli(capsys, "cluster", "drain", "two", *here)[0].splitlines()
        assert steps[-1].split()[:2] == ["two", "100%"]
        assert end.endswith("it is safe to stop")
        assert "no longer drained" in run_cli(capsys, "cluster", "drain", "two", "--cancel", *here)[0]
        assert "no node 'other'" in run_cli(capsys, "cluster", "drain", "other", *here, code=1)[1]
        assert "not both" in run_cli(capsys, "cluster", "drain", "two", "--cancel", "--forget", *here, code=2)[1]
        assert "is alive" in run_cli(capsys, "cluster", "drain", "two", "--forget", *here, code=1)[1]
        first.run(wait_until(lambda: two.app.me in first.app.core.leases.electorates.members, "two votes"))
        two.close()
        first.run(wait_until(lambda: two.app.me not in first.app.core.ownership.get_live_nodes(), "two is gone"))
        assert "warning: node two" in run_cli(capsys, "cluster", *here)[1]
        assert "two" in run_cli(capsys, "cluster", "drain", "two", "--forget", *here)[0]
        assert run_cli(capsys, "cluster", *here)[1] == ""


@pytest.mark.costly
@pytest.mark.usefixtures("own_mesh")
def test_verify_finds_nothing_in_a_healthy_mesh(capsys: Capture) -> None:
    out, _ = run_cli(capsys, "cluster", "verify", "--deep")
    assert re.search(r" [1-9]\d* parts?: all sound\n$", out)
    out, _ = run_cli(capsys, "cluster", "verify", "-o", "json")
    assert json.loads(out)["findings"] == []


@pytest.mark.costly
def test_verify_names_differences_and_remedies(tmp_path: Path, capsys: Capture) -> None:
    with closing(RunningNode(tmp_path, "one", settings={"gossip.profile": "lan"})) as first:  # compacts later
        here = ("--url", first.url)
        run_cli(capsys, "submit", write_task("later", **YEARLY), *here)
        (log,) = (tmp_path / ".one" / "log").glob("*.log")
        data = bytearray(log.read_bytes())
        data[100] ^= 0xFF
        log.write_bytes(data)
        out, _ = run_cli(capsys, "cluster", "verify", *here, code=1)
        assert re.search(rf" {log} byte (\d+) +bytes \1 to \d+ are damaged ", out)
        assert "remedy: collect cluster verify --repair\n" in out
        assert " one " in out
        assert first.app.me not in out
        assert " 2 differences," in out
        out, _ = run_cli(capsys, "cluster", "verify", "--repair", "-o", "jsonl", *here)
        assert all(json.loads(finding)["repaired"] for finding in out.splitlines())


@pytest.mark.costly
def test_verify_exits_with_3_if_a_folder_was_not_checked(own_mesh: RunningNode, capsys: Capture) -> None:
    folder = own_mesh.root / "dead"
    folder.rename(own_mesh.root / "aside")
    folder.symlink_to(own_mesh.root.parent)
    assert " 1 not checked" in run_cli(capsys, "cluster", "verify", code=3)[0]
