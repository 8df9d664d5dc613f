"""The logs of one node in their real file: limits, a full disk, damage and encryption."""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node.base.logs import keep_only_critical_logs
from node.runtime import task_log_file, task_logs
from node.runtime.task_log_file import FILE_NAME, GAP_TEXT, LineQuery, TaskLogFile
from node.runtime.task_logs import LOST_TEXT, TaskLogs, reencrypt_task_logs
from sharding.ids import TaskId, derive_submission_id
from sharding.slots import hash_task_name, make_slot
from state.storage.cipher import PLAIN, Cipher

SUBMISSION = derive_submission_id(hash_task_name("default", "orders"))
TASKS = [str(TaskId(make_slot("eu", 0), SUBMISSION, index)) for index in range(20)]


@asynccontextmanager
async def open_logs(
    folder: Path, cipher: Cipher = PLAIN, has_room: Callable[[], bool] = lambda: True
) -> AsyncIterator[TaskLogs]:
    logs = TaskLogs("a")
    logs.start(TaskLogFile(folder, cipher), has_room)
    with keep_only_critical_logs():
        yield logs
    await logs.close()


def add_lines(logs: TaskLogs, count: int, *, task: str = TASKS[0], run: str = "r") -> None:
    for number in range(count):
        logs.log_event(f"line {number}".ljust(350), task=task, task_run=run)


async def read_texts(logs: TaskLogs, *, task: str = TASKS[0], run: str | None = None) -> list[str]:
    return [entry.text.strip() for entry in await logs.list_entries(LineQuery(task, run))]


async def test_a_flood_keeps_its_ends_and_displaces_no_other_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_log_file, "MAX_RUN_BYTES", 10_000)
    monkeypatch.setattr(task_log_file, "MAX_TASK_BYTES", 20_000)
    async with open_logs(tmp_path) as logs:
        add_lines(logs, 1, task=TASKS[1])
        for run in "abc":
            add_lines(logs, 100, run=run)

    async with open_logs(tmp_path) as logs:
        texts = await read_texts(logs, run="c")
        assert len(texts) <= 20
        assert {"line 0", GAP_TEXT, "line 99"} <= set(texts)
        assert await read_texts(logs, run="a") == [GAP_TEXT]
        assert await read_texts(logs, task=TASKS[1]) == ["line 0"]


async def test_the_file_stays_within_its_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_log_file, "MAX_NODE_BYTES", 100_000)
    async with open_logs(tmp_path) as logs:
        for task in TASKS:
            add_lines(logs, 30, task=task)
            assert len(await read_texts(logs, task=task)) == 30
            assert (tmp_path / FILE_NAME).stat().st_size <= 100_000
        assert await read_texts(logs) == [GAP_TEXT]


async def test_the_latest_lines_wait_for_room_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_logs, "MAX_WAITING_LINES", 2)
    has_room = False
    async with open_logs(tmp_path, has_room=lambda: has_room) as logs:
        add_lines(logs, 5)
        warning, *texts = await read_texts(logs)
        assert "nearly full" in warning
        assert texts == [LOST_TEXT, "line 3", "line 4"]
        assert not (tmp_path / FILE_NAME).exists()
        has_room = True

    async with open_logs(tmp_path) as logs:
        assert await read_texts(logs) == texts


async def test_a_damaged_file_is_reported_and_replaced(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_bytes(b"garbage" * 1000)
    async with open_logs(tmp_path) as logs:
        add_lines(logs, 1)
        warning, line = await read_texts(logs)
    assert "damaged" in warning
    assert line == "line 0"


async def test_encrypting_leaves_no_plain_text(tmp_path: Path) -> None:
    async with open_logs(tmp_path) as logs:
        add_lines(logs, 50)
    assert b"line 7" in (tmp_path / FILE_NAME).read_bytes()

    cipher = Cipher([os.urandom(32)])
    reencrypt_task_logs(TaskLogFile(tmp_path, cipher))
    async with open_logs(tmp_path, cipher) as logs:
        add_lines(logs, 50)
        assert await read_texts(logs) == [f"line {number}" for number in range(50)] * 2
    assert b"     " * 20 not in (tmp_path / FILE_NAME).read_bytes()
