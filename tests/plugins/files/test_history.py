"""A history in files has each record once, wherever its writer crashes, and however two writers overlap."""

import contextlib
import itertools
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Batch, Checkpoint, PositionMoved, Sink, SinkContext
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.files.formats.jsonl import JsonlSink
from tests.plugins.files.parquet_runs import query_duckdb

pytestmark = pytest.mark.costly

CONTEXT = SinkContext(task="t", run="0-submit", shard="0", changes=True)


class Crash(Exception):
    """The process has died, so it changes no file from now on."""


@contextlib.asynccontextmanager
async def open_history(base: Path) -> AsyncIterator[tuple[Sink, Any]]:
    async def create_sink(table: str) -> Sink:
        await (sink := JsonlSink()).initialize(make_context(sink.Options(path=f"out/{table}"), roots=FolderRoots(base)))
        return sink

    history = await JsonlSink.create_change_sink(create_sink, is_shared=False)
    try:
        yield history, (await history.open(CONTEXT)).position
    finally:
        await history.shutdown()


async def commit_next(history: Sink, position: int | None) -> int:
    number = (position or 0) + 1
    for table in "ab":
        await history.write(Batch(table, [{"table": table, "n": number}], position, number))
    await history.commit(position, Checkpoint(number))
    return number


async def write_history(base: Path, end: int) -> None:
    async with open_history(base) as (history, stored):
        position = stored
        while position != end:
            position = await commit_next(history, position)


def assert_complete(base: Path, end: int) -> None:
    assert query_duckdb(f"FROM '{base}/out/*/*.jsonl' ORDER BY ALL") == [*itertools.product("ab", range(1, end + 1))]


@pytest.mark.slow
async def test_a_crash_at_any_step_loses_and_repeats_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    left = 0.0

    def add_crash(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            nonlocal left
            if (left := left - 1) < 0:
                raise Crash
            return function(*arguments, **keywords)

        return call

    monkeypatch.setattr(os, "fsync", lambda _: None)
    for name in ("link", "rename", "replace", "unlink"):
        monkeypatch.setattr(os, name, add_crash(getattr(os, name)))
    for steps in itertools.count():
        (base := tmp_path / str(steps)).mkdir()
        left = steps
        with contextlib.suppress(Crash):
            await write_history(base, 2)
        has_crashed, left = left < 0, float("inf")
        await write_history(base, 3)
        assert_complete(base, 3)
        assert not list(base.glob("out/*/_commits/changes-*"))
        if not has_crashed:
            break
    assert steps > 20


@pytest.mark.parametrize("ahead", [1, 3])
async def test_a_writer_that_was_frozen_cannot_commit(tmp_path: Path, ahead: int) -> None:
    await write_history(tmp_path, 1)
    async with open_history(tmp_path) as (frozen, position):
        await write_history(tmp_path, 1 + ahead)
        with pytest.raises(PositionMoved):
            await commit_next(frozen, position)
    await write_history(tmp_path, 5)
    assert_complete(tmp_path, 5)
