"""What a user of a large batch meets: a slow node, many refused lines, and commands that were guessed."""

import asyncio
import csv
import json
import socket
import sys
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node import Client, Unreachable
from collect_node.client.connection import MIN_ROUNDS
from collect_node.schema.batches import BatchStatus
from node.base.problems import build_refusal
from node.commands.cli.session import call_mesh
from node.commands.cli.tasks.batches import SteadyCounts
from node.services.tasks.create.bulk_routes import BulkSubmit
from tests.node.running import RunningNode
from tests.support.command_line import Capture, run_cli, write_file

GOOD = {"source": {"plugin": "bench", "records": 1}, "sink": {"plugin": "discard"}}


def write_lines(*specs: dict[str, Any]) -> str:
    return write_file("lines.jsonl", "\n".join(map(json.dumps, specs)))


@pytest.fixture
def batch(mesh: RunningNode) -> Iterator[str]:
    """The name for a batch, whose tasks are deleted afterwards."""
    name = f"b{uuid.uuid4().hex[:8]}"
    yield name
    with Client([mesh.url]) as client:
        client.control_tasks("delete", batch=name, yes=True)


@pytest.fixture
def hung_url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A port that accepts connections and never answers. Commands wait only briefly for it."""
    monkeypatch.setattr(call_mesh, "__kwdefaults__", {"timeout": 0.1})
    with socket.create_server(("127.0.0.1", 0)) as hung:
        yield f"http://127.0.0.1:{hung.getsockname()[1]}"


def test_a_timeout_is_not_taken_for_a_missing_node(
    hung_url: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    err = run_cli(capsys, "list", "--url", hung_url, "--url", "http://127.0.0.1:9", code=4)[1]
    assert "timed out" in err
    assert "is a node running" not in err
    assert "is a node running" in run_cli(capsys, "list", "--url", "http://127.0.0.1:9", code=4)[1]

    monkeypatch.setattr("collect_node.client.contexts.DEFAULT_URL", hung_url)
    monkeypatch.delenv("COLLECT_URL", raising=False)
    assert "add --local" in run_cli(capsys, "connections", "add", "cache", "redis://example.org", code=1)[1]


def test_the_client_gives_a_large_submit_more_time_and_names_its_key(
    hung_url: str, batch: str, mesh: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = json.dumps(GOOD).encode()
    with Client([hung_url], timeout=0.05) as client, pytest.raises(Unreachable, match="repeat the call with key="):
        client.submit_bulk(body)

    collect_results = BulkSubmit.collect_results

    async def answer_late(submit: BulkSubmit) -> Any:
        await asyncio.sleep(0.4)
        return await collect_results(submit)

    monkeypatch.setattr(BulkSubmit, "collect_results", answer_late)
    with Client([mesh.url], timeout=0.3) as client:
        assert client.submit_bulk(body + b"\n" * 15_000, batch=batch).accepted == 1


@pytest.mark.costly
def test_a_bulk_submit_outlasts_a_slow_node(batch: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    collect_results = BulkSubmit.collect_results
    late_answers = 0
    refusals = [build_refusal(503, "no-replica", "no replica has answered")] * (MIN_ROUNDS + 1)

    async def answer_last_request_late(submit: BulkSubmit) -> Any:
        nonlocal late_answers
        result = await collect_results(submit)
        if result.accepted == 1 and late_answers <= MIN_ROUNDS:
            late_answers += 1
            await asyncio.sleep(0.6)
        elif result.accepted == 1 and refusals:
            raise refusals.pop()
        return result

    monkeypatch.setattr(BulkSubmit, "collect_results", answer_last_request_late)
    monkeypatch.setattr("node.commands.cli.tasks.submit.MAX_BULK_LINES", 2)
    monkeypatch.setattr("node.commands.cli.tasks.submit.BULK_RETRY_DELAY", 0)
    with monkeypatch.context() as impatient:
        impatient.setattr(call_mesh, "__kwdefaults__", {"timeout": 0.5})
        impatient.setattr(sys.stderr, "isatty", lambda: True)
        out, err = run_cli(capsys, "submit", "--bulk", write_lines(*[GOOD] * 5), "--batch", batch)
    assert "5 accepted" in out
    assert "submitting lines.jsonl: 4 accepted" in err
    assert "slow to answer" in err
    assert "finished  5/5" in run_cli(capsys, "task", "batch", batch, "--wait")[0]


def test_a_bulk_submit_gives_up_at_last(hung_url: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.commands.cli.tasks.submit.BULK_PATIENCE", 0)
    err = run_cli(capsys, "submit", "--bulk", write_lines(GOOD), "--url", hung_url, code=4)[1]
    assert "0 tasks known to be stored" in err


def test_a_line_after_a_batch_is_sent_last(batch: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "node.commands.cli.tasks.submit.MAX_BULK_LINES", 1
    )  # sent first, it would name an unknown batch
    lines = write_lines({**GOOD, "after_batch": batch, "priority": 7}, {}, {**GOOD, "batch": batch})
    answer = json.loads(run_cli(capsys, "submit", "--bulk", lines, "-o", "json", code=3)[0])
    assert [rejected["line"] for rejected in answer["rejected"]] == [2]
    assert json.loads(run_cli(capsys, "show", answer["ids"][0], "-o", "json")[0])["priority"] == 7


@pytest.mark.usefixtures("mesh")
def test_lines_with_one_fault_share_one_error(capsys: Capture) -> None:
    lines = write_lines({**GOOD, "mode": "x"}, *({**GOOD, "priority": 10 + n} for n in range(7)))
    err = run_cli(capsys, "submit", "--bulk", lines, code=2)[1]
    assert (err.count("/mode"), err.count("/priority")) == (1, 1)
    assert "7 lines have this error: 2, 3, 4, 5, 6 and 2 more" in err
    assert run_cli(capsys, "submit", "--bulk", lines, "-o", "csv", code=2)[1].count("/priority") == 7


@pytest.mark.costly
def test_guessed_commands_name_those_for_a_batch(batch: str, capsys: Capture) -> None:
    run_cli(capsys, "submit", "--bulk", write_lines(GOOD), "--batch", batch)
    remedies = {f"task {action}": f"task {action} --batch {batch}" for action in ("pause", "resume", "retry", "cancel")}
    remedies |= dict.fromkeys(("task wait", "task watch"), f"task batch {batch} --wait")
    remedies |= dict.fromkeys(("show", "why", "task errors"), f"task batch {batch}")
    for command, remedy in remedies.items():
        assert f"`collect {remedy}`" in run_cli(capsys, *command.split(), batch, code=1)[1]

    assert "batch" not in run_cli(capsys, "show", "neither", code=1)[1]
    assert "is a batch" not in run_cli(capsys, "show", batch, "--tenant", "other", code=1)[1]
    for command in ("task watch", "task wait", "show"):
        assert "collect task batch NAME" in run_cli(capsys, *command.split(), "--batch", batch, code=2)[1]
    assert f"task batch {batch} --wait" in run_cli(capsys, "run", "--batch", batch, "--wait", code=2)[1]


@pytest.mark.costly
def test_failed_tasks_are_listed_with_label_and_error_and_retried(
    batch: str, mesh: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = mesh.root / f"{batch}.jsonl"
    source.mkdir()
    unreadable = {**GOOD, "source": {"plugin": "jsonl", "path": source.name}, "retry": {"attempts": 1}}
    run_cli(capsys, "submit", "--bulk", write_lines(unreadable), "--batch", batch, "--wait", code=1)

    (row,) = csv.DictReader(run_cli(capsys, "list", "--batch", batch, "-o", "csv")[0].splitlines())
    assert list(row)[-3:] == ["dead_letters", "label", "last_error"]
    line = run_cli(capsys, "list", "--batch", batch)[0].splitlines()[1]
    assert line.startswith(row["id"])
    assert f"  {source.name}  " in line
    assert line.endswith(row["last_error"])
    with monkeypatch.context() as terminal:
        terminal.setattr(sys.stdout, "isatty", lambda: True)
        terminal.setenv("NO_COLOR", "1")
        terminal.setenv("COLUMNS", "100")
        assert max(map(len, run_cli(capsys, "list", "--batch", batch)[0].splitlines())) == 100

    retry = ("task", "retry", "--batch", batch, "--yes", "--wait")
    assert "1/1  1 failed" in run_cli(capsys, *retry, code=1)[0]
    source.rmdir()
    source.write_text('{"n":1}\n')
    assert "finished  1/1" in run_cli(capsys, *retry)[0]


def test_progress_keeps_complete_counts_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = BatchStatus(name="b", tenant="t", state="running", tasks={}, total=10_000, complete=True, created_at="")
    part = replace(whole, total=1000, complete=False)
    fewer = replace(whole, total=9000)
    counts = SteadyCounts()
    assert [counts.choose_status(status) for status in (part, whole, part, fewer)] == [part, whole, whole, fewer]
    monkeypatch.setattr("node.commands.cli.tasks.batches.MAX_HOLD_SECONDS", 0)
    assert counts.choose_status(part) == part
