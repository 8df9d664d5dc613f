"""`--wait` follows exactly the run that the command has started, and its exit code is the result."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from collect_node import Client, RunResult
from node.commands.cli.app import run_command
from tests.node.running import RunningNode
from tests.support.command_line import SLOW, YEARLY, Capture, make_copy_spec, make_spec, run_cli, write_spec, write_task

pytestmark = [pytest.mark.slow, pytest.mark.core]


@pytest.fixture
def client(mesh: RunningNode) -> Iterator[Client]:
    """A client. No task of the test outlives it."""
    yield (client := Client(mesh.url))
    client.control_tasks("delete", name="w-*")


def test_the_exit_code_is_that_of_the_new_run(mesh: RunningNode, client: Client, capsys: Capture) -> None:
    client.apply(make_copy_spec(mesh, "w-codes", "", **YEARLY))
    source = mesh.root / "w-codes.jsonl"
    for lines, code, text in [
        ('{"n":1}\n', 0, "succeeded  100%  1 row"),
        (None, 1, "w-codes.jsonl"),
        ('{"n":1}\n{"n":2}\nbroken\n', 3, "1 dead letter"),
        ('{"n":1}\n{"n":2}\n{"n":3}\n', 0, "3 rows"),
    ]:
        source.write_text(lines) if lines else source.unlink()
        assert text in run_cli(capsys, "run", "w-codes", "--wait", code=code)[0].splitlines()[-1]
        run_cli(capsys, "task", "wait", "w-codes", code=code)


def test_a_retry_and_a_replay_are_awaited(mesh: RunningNode, client: Client, capsys: Capture) -> None:
    client.apply(make_copy_spec(mesh, "w-retry", "", **YEARLY))
    (source := mesh.root / "w-retry.jsonl").unlink()
    run_cli(capsys, "run", "w-retry", "--wait", code=1)
    assert "policy has changed" in run_cli(capsys, "task", "retry", "w-retry", "--attempts", "1", "--wait", code=1)[1]
    source.write_text('{"n":1}\nbroken\n')
    assert "1 dead letter" in run_cli(capsys, "task", "retry", "w-retry", "--wait", code=3)[0]
    letter = json.loads(run_cli(capsys, "task", "errors", "w-retry", "--dead-letters")[0])
    source.write_text(json.dumps(letter | {"record": {"n": 2}}))
    out, _ = run_cli(capsys, "task", "retry", "w-retry", "--file", str(source), "--wait")
    assert "succeeded  100%  1 row" in out.splitlines()[-1]
    assert run_cli(capsys, "task", "delete", "w-retry", "--yes")[0] == "w-retry deleted\n"


def test_a_dot_in_a_table_gets_a_warning(client: Client, capsys: Capture) -> None:
    sink = {"plugin": "sql", "path": "w-dot.db", "table": "support.cases"}
    assert "part of the table's name" in run_cli(capsys, "submit", write_task("w-dot", sink=sink, **YEARLY))[1]
    assert client.get_task("w-dot").state == "scheduled"


def test_a_run_queues_behind_scheduled_runs_that_leave_no_gap(client: Client, capsys: Capture) -> None:
    source = {"plugin": "bench", "records": 30}
    limits = {"rate": "20/s", "batch_records": 5}
    client.apply(make_spec("w-busy", source=source, limits=limits, schedule="every 1s", overlap="queue"))
    while (busy := client.get_task("w-busy")).state != "running":
        pass
    out, _ = run_cli(capsys, "run", "w-busy", "--wait", "-o", "jsonl")
    task = json.loads(out)
    assert busy.run
    assert task["run"]["id"] == task["started_run"] > busy.run.id
    assert "-run-" in task["run"]["id"]
    assert (task["state"], task["run"]["records"]["written"]) == ("succeeded", 30)


def test_a_timeout_leaves_the_run_queued_and_a_cancel_ends_it(client: Client, capsys: Capture) -> None:
    client.submit(make_spec("w-slow", **SLOW))
    assert "use --wait" in run_cli(capsys, "run", "w-slow", code=1)[1]
    assert "needs --wait" in run_cli(capsys, "run", "w-slow", "--timeout", "1", code=2)[1]
    out, err = run_cli(capsys, "run", "w-slow", "--wait", "--timeout", "0.1", "-o", "jsonl", code=1)
    assert "the time is up, and w-slow is pending" in err
    queued = json.loads(out)["started_run"]
    client.control_task("w-slow", "cancel")
    run = client.get_task("w-slow", run=queued).run
    assert run
    assert run.state == "cancelled"


def test_a_paused_task_runs_when_it_is_resumed(client: Client, capsys: Capture) -> None:
    client.apply(make_spec("w-paused", **YEARLY))
    client.run("w-paused")
    client.control_task("w-paused", "pause")
    assert "collect task resume w-paused" in run_cli(capsys, "run", "w-paused", "--wait", "--timeout", "0", code=1)[0]

    def resume_task(result: RunResult) -> None:
        if result.state == "paused":
            assert result.records == 0, "the counts of the earlier run are not shown"
            client.control_task("w-paused", "resume")

    assert client.run("w-paused", on_progress=resume_task).records == 10
    assert [run.state for run in client.list_runs("w-paused")] == ["succeeded"] * 3


def test_a_full_refresh_waits_for_the_run_in_progress(client: Client, capsys: Capture) -> None:
    client.submit(make_spec("w-refresh", **SLOW))
    while client.get_task("w-refresh").state != "running":
        pass
    flags = ["run", "w-refresh", "--full-refresh", "--wait"]
    assert "was not started" in run_cli(capsys, *flags, "--timeout", "0", code=1)[1]
    with ThreadPoolExecutor() as threads:
        code = threads.submit(run_command, flags)
        client.update_task("w-refresh", {"limits": {"rate": 100_000}})
    assert code.result() == 0
    assert [run.state for run in client.list_runs("w-refresh")] == ["succeeded"] * 2


def test_one_failed_sink_fails_the_command(mesh: RunningNode, client: Client, capsys: Capture) -> None:
    (mesh.root / "w-blocked").write_text("a file in place of the folder")
    spec = make_spec("w-sinks", **YEARLY, retry={"attempts": 1})
    spec["sinks"] = {"good": spec.pop("sink"), "bad": {"plugin": "jsonl", "path": "w-blocked/rows"}}
    client.apply(spec)
    out, _ = run_cli(capsys, "run", "w-sinks", "--wait", code=1)
    assert "w-sinks.good  succeeded" in out
    assert "w-sinks.bad  failed" in out


def test_a_scheduled_task_is_awaited_until_its_first_run_ends(
    mesh: RunningNode, client: Client, capsys: Capture
) -> None:
    assert "10 rows" in run_cli(capsys, "submit", write_task("w-soon", schedule="every 1s"), "--wait")[0]
    spec = make_copy_spec(mesh, "w-late", '{"n":1}\n', **YEARLY, mode="incremental", incremental={"field": "n"})
    out, err = run_cli(capsys, "submit", write_spec(spec), "--wait", "--timeout", "0", code=1)
    assert "starts one now" in out
    assert "waits until the task is due" in err
    client.start_run("w-late")
    assert run_cli(capsys, "task", "wait", "w-late")[0] == "w-late succeeded\n"
    assert "no run was started" in run_cli(capsys, "submit", write_spec(spec), "--wait")[1]
