"""What Python functions print, from real workers to `collect logs`, and when it leaves the disk."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from node.commands.cli.app import run_command
from node.execution.host.notices import OUTPUT_NOT_KEPT
from node.runtime.task_log_file import FILE_NAME
from plugins.transforms.function_output import BACKGROUND_NOT_KEPT
from tests.node.running import RunningNode, wait_until_ready
from tests.support.command_line import Capture, run_cli, write_task
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

FUNCTIONS = """
import asyncio, contextvars, logging, os, queue, subprocess, sys, threading
from concurrent.futures import ThreadPoolExecutor

pool = ThreadPoolExecutor(1)
both = threading.Barrier(2)

def read(config):
    who = config["who"]
    print("stdout", end=" ")
    if config.get("meets"):
        both.wait(100)
    print(who)
    sys.stderr.buffer.write(f"bytes {who}\\n".encode())
    logging.getLogger("feed").info("info %s", who)
    logging.getLogger("feed").warning("odd %s", who)
    pool.submit(print, "pool", who).result()
    thread = threading.Thread(target=print, args=("thread", who))
    thread.start()
    thread.join()
    for character in config.get("key", ""):
        print(character, end="", flush=True)
    yield {"id": 1, "who": who}

async def flood():
    for number in range(200_000):
        print(number)
    await asyncio.to_thread(print, "the end")
    yield {"id": 1}

inbox = vars(queue).setdefault("inbox", queue.Queue())  # as in a library, which all tasks share

def print_inbox():
    print("serving")
    print("got", inbox.get())
    inbox.task_done()

async def serve(config):
    if config["way"] == "thread":
        thread = threading.Thread(target=print_inbox)
        thread.start()
        await asyncio.to_thread(thread.join)
    else:
        await asyncio.create_task(asyncio.to_thread(print_inbox))
    print("served")
    yield {"id": 1, "who": "nobody"}

def send(row):
    inbox.put(row["who"])
    inbox.join()
    return row

def spawn(config):
    command = [sys.executable, "-c", "import sys; print(sys.argv[1], file=sys.stderr)", config["key"]]
    subprocess.run(command, check=True)
    subprocess.run(command, check=True, stderr=sys.stderr)
    contextvars.Context().run(print, "a line of the worker", file=sys.stderr)
    yield {"id": 1}

def dump(config):
    print([name for name in os.environ if "SECRET" in name and "COLLECT" in name], len(config["key"]))
    print("very-secret" in subprocess.check_output("/usr/bin/env", text=True))
    yield {"id": 1}

def crash():
    print("last words")
    os._exit(1)

def clean(row):
    print("row", row["who"], file=sys.stderr)
    return row
"""
CLEAN = {"plugin": "python", "function": "feed.py:clean"}
MASK = {"plugin": "fields", "mask": {"who": "redact"}}


def start_node(folder: Path, monkeypatch: pytest.MonkeyPatch, config: str = "") -> RunningNode:
    (folder / "feed.py").write_text(FUNCTIONS)
    functions = [f"feed.py:{name}" for name in ("read", "flood", "crash", "clean", "serve", "send", "spawn", "dump")]
    (folder / "node.toml").write_text(f"exec.functions = {functions}\n{config}")
    node = RunningNode(folder, "home")
    monkeypatch.setenv("COLLECT_URL", node.url)
    node.run(wait_until_ready(node.app))
    return node


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningNode]:
    monkeypatch.setenv("COLLECT_SECRET_KEY", "very-secret")
    with closing(start_node(tmp_path, monkeypatch)) as node:
        yield node


def write_feed(name: str, config: dict[str, Any], **more: Any) -> str:
    return write_task(name, source={"plugin": "python", "function": "feed.py:read", "config": config}, **more)


def read_output(capsys: Capture, *arguments: str) -> list[dict[str, str]]:
    entries = json.loads(run_cli(capsys, "logs", *arguments, "-o", "json")[0])
    return [entry for entry in entries if entry["kind"] == "function"]


def read_disk(node: RunningNode) -> bytes:
    return (node.app.config.node.data_dir / FILE_NAME).read_bytes()


@pytest.mark.core
def test_tasks_that_share_a_worker_and_its_threads_get_their_own_output(home: RunningNode, capsys: Capture) -> None:
    names = ("north", "south")
    for name in names:
        config = {"who": name, "meets": True, "key": {"secret": "KEY"}}
        run_cli(capsys, "submit", write_feed(name, config, transform=[CLEAN]))
    block_until(lambda: all("ended: succeeded" in run_cli(capsys, "logs", name)[0] for name in names))

    for name in names:
        ways = ("stdout", "bytes", "INFO info", "WARNING odd", "pool", "thread")
        expected = [*(f"read: {way} {name}" for way in ways), "read: ***", f"clean: row {name}"]
        assert sorted(entry["text"] for entry in read_output(capsys, name)) == sorted(expected)
        assert len(read_output(capsys, name, "--level", "warning")) == 1
    assert b"very-secret" not in read_disk(home)

    run_cli(capsys, "submit", write_task("flood", source={"plugin": "python", "function": "feed.py:flood"}), "--wait")
    texts = [entry["text"] for entry in read_output(capsys, "flood")]
    assert (texts[0], texts[-1]) == ("flood: 0", "flood: the end")
    assert any("too fast" in text for text in texts)


@pytest.mark.core
def test_masks_erasures_and_deletions_leave_nothing_on_the_disk(home: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_feed("masked", {"who": "ada"}, transform=[CLEAN, MASK]), "--wait")
    assert run_cli(capsys, "logs", "masked")[0].count(OUTPUT_NOT_KEPT) == 1
    assert b" ada" not in read_disk(home)

    for name in ("erased", "deleted"):
        run_cli(capsys, "submit", write_feed(name, {"who": "grace"}), "--wait")
    erase = ("task", "erase", "who", "grace", "--task", "erased", "-o", "json")
    for flag, left in (("--plan", 6), ("--yes", 0)):  # the value stays in the definition, so the exit code is 3
        assert [report["log_lines"] for report in json.loads(run_cli(capsys, *erase, flag, code=3)[0])] == [6]
        assert len(read_output(capsys, "erased")) == left
    assert len(read_output(capsys, "deleted")) == 6

    run_cli(capsys, "task", "delete", "deleted", "--yes")
    block_until(lambda: b"grace" not in read_disk(home))
    run_cli(capsys, "submit", write_feed("deleted", {"who": "edith"}), "--wait", "--yes")
    assert len(read_output(capsys, "deleted")) == 6


def test_runs_are_selected_encrypted_and_pruned_after_a_restart(
    home: RunningNode, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_cli(capsys, "submit", write_feed("feed", {"who": "grace"}), "--wait")
    first = read_output(capsys, "feed")
    home.close()
    assert b"grace" in read_disk(home)

    (home.root / "key").write_text("0123456789abcdef" * 4)
    config = f'encryption = {{key = "file:{home.root}/key", state = true}}'
    with closing(start_node(home.root, monkeypatch, config)) as node:
        run_cli(capsys, "run", "feed", "--wait")
        second = read_output(capsys, "feed", "--run", "last")
        assert len(first) == len(second) == 6
        assert read_output(capsys, "feed", "--since", "1h") == first + second
        assert read_output(capsys, "feed", "--since", second[0]["at"]) == second
        assert read_output(capsys, "feed", "--run", first[0]["run"]) == first
        assert "has no run" in run_cli(capsys, "logs", "feed", "--run", "other", code=1)[1]
        assert b"grace" not in read_disk(node)

        run_cli(capsys, "config", "set", "retention.default", '{runs = "1s"}')
        block_until(lambda: "feed" in run_cli(capsys, "cluster", "retention")[0])
        block_until(lambda: read_output(capsys, "feed") == second)


@pytest.mark.usefixtures("home")
def test_a_function_gets_its_secret_but_finds_no_variable(capsys: Capture) -> None:
    source = {"plugin": "python", "function": "feed.py:dump", "config": {"key": {"secret": "KEY"}}}
    assert "plain text" not in run_cli(capsys, "submit", write_task("dump", source=source), "--wait")[1]
    assert [entry["text"] for entry in read_output(capsys, "dump")] == ["dump: [] 11", "dump: False"]


def test_the_log_shows_nothing_of_an_earlier_task_with_the_name(home: RunningNode, capsys: Capture) -> None:
    (home.root / "in.jsonl").write_text('{"id": 1}\nbroken\n')
    run_cli(capsys, "submit", write_task("feed", source={"plugin": "jsonl", "path": "in.jsonl"}), "--wait", code=3)
    run_cli(capsys, "task", "set", "feed", "priority=9")
    assert "dead letter" in run_cli(capsys, "logs", "feed")[0]
    run_cli(capsys, "task", "delete", "feed", "--yes")

    run_cli(capsys, "submit", write_feed("feed", {"who": "ada"}, schedule="manual"))
    entries = json.loads(run_cli(capsys, "logs", "feed", "-o", "json")[0])
    assert [entry["text"] for entry in entries] == ["submitted"]
    run_cli(capsys, "run", "feed", "--wait")
    assert run_cli(capsys, "logs", "feed")[0].count(" ended: ") == 1
    assert len(read_output(capsys, "feed")) == 6


def test_a_stopped_node_is_named(home: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_feed("feed", {"who": "grace"}), "--wait")
    with closing(RunningNode(home.root, "other", join=home.token)) as other:
        home.run(wait_until_ready(home.app, other.app))
        assert len(read_output(capsys, "feed", "--url", other.url)) == 6
    assert "node other" in run_cli(capsys, "logs", "feed")[1]
    assert "node other" in run_cli(capsys, "task", "erase", "id", "1", "--plan", "-o", "json", code=3)[0]

    block_until(lambda: "is down" in run_cli(capsys, "logs", "feed")[1])
    run_cli(capsys, "token", "revoke-node", "other")
    block_until(lambda: "node other" not in run_cli(capsys, "logs", "feed")[1])


@pytest.mark.usefixtures("home")
def test_the_last_line_before_a_crash_is_kept(capsys: Capture) -> None:
    run_cli(capsys, "submit", write_task("crash", source={"plugin": "python", "function": "feed.py:crash"}))
    block_until(lambda: "attempt 1" in run_cli(capsys, "logs", "crash")[0])
    assert read_output(capsys, "crash")[0]["text"] == "crash: last words"


def test_the_logs_of_a_deleted_tenant_are_removed(home: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "tenant", "create", "sales")
    task = write_task("feed", tenant="sales", source={"plugin": "http", "url": "http://absent.invalid/"})
    run_cli(capsys, "submit", task)
    block_until(lambda: "attempt 1" in run_cli(capsys, "logs", "feed", "--tenant", "sales")[0])
    assert b"attempt 1" in read_disk(home)
    run_cli(capsys, "task", "delete", "feed", "--tenant", "sales", "--yes")
    block_until(lambda: run_command(["tenant", "delete", "sales", "--yes"]) == 0)  # its count of tasks lags
    block_until(lambda: b"attempt 1" not in read_disk(home))


@pytest.mark.parametrize("way", ["thread", "task"])
def test_background_work_for_a_masking_task_is_not_logged(home: RunningNode, capsys: Capture, way: str) -> None:
    source = {"plugin": "python", "function": "feed.py:serve", "config": {"way": way}}
    run_cli(capsys, "submit", write_task("open", source=source))
    block_until(lambda: read_output(capsys, "open"))
    assert read_output(capsys, "open", "--run", "current")

    send = {"plugin": "python", "function": "feed.py:send"}
    run_cli(capsys, "submit", write_feed("masked", {"who": "grace"}, transform=[send, MASK]), "--wait")
    block_until(lambda: "ended: succeeded" in run_cli(capsys, "logs", "open")[0])
    texts = [entry["text"].removeprefix("serve: ") for entry in read_output(capsys, "open")]
    assert texts == ["serving", BACKGROUND_NOT_KEPT, "served"]
    assert b"grace" not in read_disk(home)
    assert "no run in progress" in run_cli(capsys, "logs", "open", "--run", "current", code=1)[1]


@pytest.mark.usefixtures("home")
def test_a_function_keeps_its_own_output_beside_a_masking_task(capsys: Capture) -> None:
    run_cli(capsys, "submit", write_feed("masked", {"who": "grace", "meets": True}, transform=[MASK]))
    run_cli(capsys, "submit", write_feed("open", {"who": "ada", "meets": True}, transform=[CLEAN]), "--wait")
    texts = {entry["text"] for entry in read_output(capsys, "open")}
    assert texts >= {"read: stdout ada", "read: WARNING odd ada", "read: pool ada", "clean: row ada"}


def test_a_new_mask_removes_earlier_output_from_the_disk(home: RunningNode, capsys: Capture) -> None:
    run_cli(capsys, "submit", write_feed("feed", {"who": "grace"}), "--wait")
    assert read_output(capsys, "feed")
    run_cli(capsys, "task", "apply", write_feed("feed", {"who": "grace"}, transform=[MASK]), "--yes")
    assert b"grace" not in read_disk(home)


def test_a_child_process_cannot_write_to_the_log_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Capture
) -> None:
    monkeypatch.setenv("COLLECT_SECRET_KEY", "very-secret")
    source = {"plugin": "python", "function": "feed.py:spawn", "config": {"key": {"secret": "KEY"}}}
    with closing(start_node(tmp_path, monkeypatch)):
        errors = run_cli(capfd, "submit", write_task("parent", source=source), "--wait")[1]
    assert "a line of the worker" in errors
    assert "very-secret" not in errors
