"""A message leaves its queue only after it has been delivered, whatever reads it."""

import asyncio
import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import duckdb
import pytest
from redis import Redis

import collect_node
from collect_node.client.errors import CopyFailed
from plugins.catalog.entry_points import read_all_entry_points
from plugins.catalog.registry import Registry
from tests.node.commands.copy.conftest import COMMAND, run_copy
from tests.plugins.queues import ScratchQueue

pytestmark = pytest.mark.slow
IDS = [0, 1, 2, 3]


@dataclass
class Queue:
    """A queue that has a message for each of the `IDS`. `peek`: returns those that wait, by the server's own client."""

    url: str
    options: dict[str, Any]
    put: Callable[[list[Any]], object]
    peek: Callable[[], list[Any]]

    @property
    def settings(self) -> dict[str, Any]:
        return {f"source.{name}": value for name, value in self.options.items()}

    def list_arguments(self, sink: str, *more: str) -> list[str]:
        return [self.url, sink, *(f"--set={name}={value}" for name, value in self.settings.items()), *more]

    def list_waiting_ids(self) -> list[int]:
        return sorted(message["id"] for message in self.peek())

    def write_task(self, path: str) -> str:
        source = {"url": self.url, **self.options}
        task = {"name": "queue", "mode": "incremental", "source": source, "sink": {"plugin": "jsonl", "path": path}}
        Path("task.json").write_text(json.dumps(task))
        return "task.json"


@pytest.fixture(params=["redis-list", "rabbitmq"])
def queue(request: pytest.FixtureRequest) -> Iterator[Queue]:
    options = {"plugin": request.param, "idle_timeout": 0.5}
    with contextlib.ExitStack() as stack:
        if request.param == "rabbitmq":
            rabbit = ScratchQueue(request.getfixturevalue("rabbitmq"))
            made = Queue(
                rabbit.url,
                options | {"queue": rabbit.name},
                lambda messages: asyncio.run(rabbit.put(messages)),
                rabbit.peek_messages,
            )
        else:
            url = request.getfixturevalue("redis")
            client: Any = stack.enter_context(Redis.from_url(url))
            key = f"list-{uuid.uuid4().hex}"
            made = Queue(
                url,
                options | {"key": key},
                lambda messages: client.rpush(key, *map(json.dumps, messages)),
                lambda: list(map(json.loads, client.lrange(key, 0, -1))),
            )
        made.put([{"id": number} for number in IDS])
        yield made


def parse_ids(output: str) -> list[int]:
    return [json.loads(line)["id"] for line in output.splitlines()]


def read_ids(path: str) -> list[int]:
    if path.endswith(".db"):
        with contextlib.closing(sqlite3.connect(path)) as db:
            return [number for (number,) in db.execute("SELECT id FROM messages ORDER BY id")]
    with duckdb.connect() as duck:
        return [number for (number,) in duck.execute(f"SELECT id FROM '{path}' ORDER BY id").fetchall()]


def test_these_tests_cover_every_source_that_forgets_its_rows() -> None:
    registry = Registry.from_entry_points()
    names = [point.name for point in read_all_entry_points() if point.group == "collect_node.sources"]
    assert {name for name in names if not registry.get_source(name).replayable} == {"rabbitmq", "redis-list"}


@pytest.mark.parametrize(
    ("arguments", "stored"),
    [
        (["out.jsonl"], "out.jsonl"),
        (["out.csv.gz"], "out.csv.gz"),
        (["out.parquet"], "out.parquet"),
        (["lake/", "--sink-table", "messages"], "lake/messages/*.parquet"),
        (["out.db", "--sink-table", "messages"], "out.db"),
    ],
)
def test_a_sink_keeps_the_messages_of_all_calls(queue: Queue, arguments: list[str], stored: str) -> None:
    assert run_copy(*queue.list_arguments(*arguments)).returncode == 0
    queue.put([{"id": 4}])
    assert run_copy(*queue.list_arguments(*arguments)).returncode == 0
    assert (read_ids(stored), queue.list_waiting_ids()) == ([*IDS, 4], [])


@pytest.mark.core("redis-list")
def test_a_rejected_message_outlasts_an_emptied_table(queue: Queue) -> None:
    arguments = queue.list_arguments("out.db", "--sink-table", "messages", "--key", "id", "--output", "json")
    for message in ("first", {"id": 4}, "second", "third"):
        queue.put([message])
        result = json.loads(run_copy(*arguments).stdout)
        assert "copied again" not in str(result)
        if message != "second":
            with contextlib.closing(sqlite3.connect("out.db")) as db, db:
                db.execute("DELETE FROM messages")

    letters = Path(result["dead_letters_file"]).read_text()
    assert [letters.count(text) for text in ("first", "second", "third")] == [1, 1, 1]


@pytest.mark.parametrize("has_task_file", [False, True])
def test_standard_output_consumes_a_queue_only_with_yes(queue: Queue, *, has_task_file: bool) -> None:
    arguments = [queue.write_task("-")] if has_task_file else queue.list_arguments("-")
    refused = run_copy(*arguments)
    assert "add --yes" in refused.stderr
    assert (refused.returncode, refused.stdout, queue.list_waiting_ids()) == (2, "", IDS)

    done = run_copy(*arguments, "--yes")
    assert "Copied 4 rows to standard output" in done.stderr
    assert (parse_ids(done.stdout), queue.list_waiting_ids()) == (IDS, [])

    queue.put([{"id": 4}])
    assert run_copy(*arguments).returncode == 2
    assert parse_ids(run_copy(*arguments, "--yes").stdout) == [4]


@pytest.mark.parametrize("output", [pytest.param("closed pipe", marks=pytest.mark.core), "/dev/full"])
def test_messages_that_cannot_be_printed_stay_in_the_queue(queue: Queue, output: str) -> None:
    if output == "closed pipe":
        reader, writer = os.pipe()
        os.close(reader)
    else:
        writer = os.open(output, os.O_WRONLY)
    arguments = queue.list_arguments("-", "--yes")
    done = subprocess.run([*COMMAND, *arguments], stdout=writer, stderr=subprocess.PIPE, check=False, timeout=100)
    os.close(writer)
    assert b"Traceback" not in done.stderr
    assert b"Copied" not in done.stderr
    assert queue.list_waiting_ids() == IDS

    again = run_copy(*arguments)
    assert "warning" not in again.stderr
    assert (again.returncode, parse_ids(again.stdout), queue.list_waiting_ids()) == (0, IDS, [])


def test_an_endless_copy_prints_messages_as_they_come(queue: Queue) -> None:
    queue.options["idle_timeout"] = "never"
    with subprocess.Popen([*COMMAND, *queue.list_arguments("-", "--yes")], stdout=subprocess.PIPE, text=True) as copy:
        assert copy.stdout is not None
        try:
            assert parse_ids("".join(copy.stdout.readline() for _ in IDS)) == IDS
        finally:
            copy.send_signal(signal.SIGINT)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["-", "--format", "csv"], "only JSON Lines"),
        (["-", "--limit", "1"], "only once"),
        (["out.db", "--limit", "1"], "only once"),
    ],
)
def test_a_refused_copy_takes_no_message(queue: Queue, arguments: list[str], reason: str) -> None:
    assert reason in run_copy(*queue.list_arguments(*arguments, "--yes")).stderr
    assert queue.list_waiting_ids() == IDS


@pytest.mark.parametrize(("command", "is_shown"), [("try", True), ("diff", False)])
def test_a_look_at_a_queue_takes_no_message(queue: Queue, command: str, *, is_shown: bool) -> None:
    arguments = [COMMAND[0], command, queue.write_task("out")]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False, timeout=100)
    assert "Traceback" not in done.stderr
    assert (done.returncode == 0) == is_shown, done.stderr
    assert queue.list_waiting_ids() == IDS


def test_python_takes_messages_only_into_a_sink(queue: Queue) -> None:
    with pytest.raises(CopyFailed, match="cannot take messages from a queue"):
        collect_node.read(queue.url, set=queue.settings)
    with pytest.raises(CopyFailed, match="only once"):
        collect_node.read(queue.url, set=queue.settings, limit=1)
    assert queue.list_waiting_ids() == IDS

    collect_node.copy(queue.url, "out.jsonl", set=queue.settings)
    assert (read_ids("out.jsonl"), queue.list_waiting_ids()) == (IDS, [])


def test_an_incremental_source_without_a_cursor_column_is_printed_once() -> None:
    Path("log.jsonl").write_text('{"id": 0}\n')
    assert parse_ids(run_copy("log.jsonl", "-", "--set", "mode=incremental").stdout) == [0]
    Path("log.jsonl").write_text('{"id": 0}\n{"id": 1}\n')
    assert parse_ids(run_copy("log.jsonl", "-", "--set", "mode=incremental").stdout) == [1]
