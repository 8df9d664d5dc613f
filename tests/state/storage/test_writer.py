"""When the writer reports records as durable, and what it does while the disk refuses writes."""

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from state.storage.log import LogLocation
from state.storage.writer import LogWriter
from tests.state.storage.files import read_all
from tests.support.waiting import HANG_TIMEOUT


def test_records_become_durable_in_order_and_are_reported_once(tmp_path: Path) -> None:
    log, _ = read_all(tmp_path)
    writer = LogWriter(log)
    done: list[tuple[int, list[LogLocation]]] = []

    def keeper(number: int) -> Callable[[list[LogLocation]], None]:
        return lambda where: done.append((number, where))

    payloads = [[f"{i}:{j}".encode() for j in range(i % 3)] for i in range(200)]
    for i in range(100):  # queued before the thread runs: one group
        writer.submit_records(payloads[i], keeper(i))
    writer.start()
    for i in range(100, 200):
        writer.submit_records(payloads[i], keeper(i))
    writer.close()
    assert [i for i, _ in done] == list(range(200))
    assert [len(where) for _, where in done] == [len(p) for p in payloads]
    flat = [location for _, where in done for location in where]
    log, replayed = read_all(tmp_path)
    assert replayed == [payload for group in payloads for payload in group]
    assert [log.read(location) for location in flat] == replayed
    log.close()


def test_a_group_is_synced_once_before_it_is_reported_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, _ = read_all(tmp_path)
    writer = LogWriter(log)
    events: list[str] = []
    real = os.fdatasync

    def sync(fd: int) -> None:
        real(fd)
        events.append("sync")

    monkeypatch.setattr(os, "fdatasync", sync)
    for _ in range(50):
        writer.submit_records([b"x"], lambda _: events.append("done"))
    writer.start()
    writer.close()
    assert events == ["sync", *["done"] * 50]


@pytest.mark.parametrize("refused", ["write", "fdatasync"])
def test_a_refusing_disk_stalls_and_nothing_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    log, _ = read_all(tmp_path)
    stalls: list[OSError | None] = []
    stalled, recovered = threading.Event(), threading.Event()

    def on_stall(error: OSError | None) -> None:
        stalls.append(error)
        (recovered if error is None else stalled).set()

    real = getattr(os, refused)
    full = threading.Event()
    full.set()

    def call(*arguments: object) -> object:
        if full.is_set():
            raise OSError(28, "No space left on device")
        return real(*arguments)

    monkeypatch.setattr(os, refused, call)
    writer = LogWriter(log, on_stall)
    done: list[int] = []
    writer.start()
    writer.submit_records([b"one"], lambda _: done.append(1))
    assert stalled.wait(HANG_TIMEOUT)
    assert writer.stalled is not None
    writer.submit_records([b"two"], lambda _: done.append(2))
    assert done == []
    full.clear()
    assert recovered.wait(HANG_TIMEOUT)
    writer.close()
    assert done == [1, 2]
    assert len(stalls) == 2
    assert writer.stalled is None
    log, replayed = read_all(tmp_path)
    assert replayed == [b"one", b"two"]
    log.close()


def test_closing_does_not_wait_for_a_disk_that_refuses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, _ = read_all(tmp_path)
    stalled = threading.Event()
    writer = LogWriter(log, lambda _: stalled.set())
    done: list[object] = []
    with monkeypatch.context() as patch:

        def refuse(fd: int) -> None:
            raise OSError(28, f"No space left on device {fd}")

        patch.setattr(os, "fdatasync", refuse)
        writer.start()
        writer.submit_records([b"never"], done.append)
        assert stalled.wait(HANG_TIMEOUT)
        writer.close()
    assert done == []
    log, replayed = read_all(tmp_path)
    assert replayed == []
    log.close()


def test_a_call_runs_between_the_records_before_and_after_it(tmp_path: Path) -> None:
    log, _ = read_all(tmp_path)
    writer = LogWriter(log)
    events: list[str] = []
    refused = [OSError("full")]

    def work() -> None:
        events.append("call")
        if refused:
            raise refused.pop()

    writer.submit_records([b"1"], lambda _: events.append("first"))
    writer.submit_call(work, lambda: events.append("called"))
    writer.submit_records([b"2"], lambda _: events.append("second"))
    writer.start()
    deadline = threading.Event()
    writer.submit_call(lambda: None, deadline.set)
    assert deadline.wait(HANG_TIMEOUT)
    writer.close()
    assert events == ["first", "call", "call", "called", "second"]  # tried again when the disk refused


def test_files_that_nothing_needs_are_dropped_but_never_the_one_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("state.storage.log.MAX_FILE_BYTES", 100)
    log, _ = read_all(tmp_path)
    places = [log.append([bytes(80)])[0] for _ in range(4)]
    assert log.read(places[0]) == bytes(80)
    log.delete_files(places[2].file)
    assert sorted(log.get_file_sizes()) == sorted({place.file for place in places[2:]})
    log.delete_files(1 << 60)
    assert list(log.get_file_sizes()) == [places[-1].file]
    log.close()
    assert read_all(tmp_path)[1] == [bytes(80)]
