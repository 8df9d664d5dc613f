"""The contract suite itself: it finds a plugin that breaks a rule, and names the rule."""

import itertools
import json
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest

from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginOptions,
    RunSummary,
    ShardPlan,
    Sink,
    SinkContext,
    Transform,
)
from collect_node.plugin.testing import (
    FolderRoots,
    SinkTarget,
    check_failure,
    check_sink,
    check_source,
    check_transform,
    make_context,
)
from plugins.files.formats.jsonl import JsonlSource
from plugins.starter.sink import SinkOptions, StarterSink
from plugins.starter.source import SourceOptions, StarterSource

AREA = SourceOptions(area="Indian/")


class UnstablePlanSource(StarterSource):
    _count = itertools.count()

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        return [ShardPlan(key="0", weight=1 + next(self._count))]


class IgnoresResumeSource(StarterSource):
    def collect(self, context: CollectContext) -> Iterator[Batch]:
        yield from super().collect(msgspec.structs.replace(context, resume=None))


class UncancellableSource(StarterSource):
    def collect(self, context: CollectContext) -> Iterator[Batch]:
        for batch in super().collect(context):
            try:
                yield batch
            except GeneratorExit:
                yield batch


class IgnoresTheLimit(StarterSource):
    limits_own_rate = True


@pytest.mark.costly
@pytest.mark.parametrize(
    ("kind", "rule"),
    [
        (UnstablePlanSource, "another plan the second time"),
        (IgnoresResumeSource, "it must start at"),
        (IgnoresTheLimit, "must await context.budget"),
    ],
)
async def test_a_faulty_source_is_found(kind: type[StarterSource], rule: str) -> None:
    with pytest.raises(AssertionError, match=rule):
        await check_source(kind, AREA)


async def test_a_source_that_cannot_be_cancelled_is_found() -> None:
    with pytest.raises(RuntimeError, match="ignored GeneratorExit"):
        await check_source(UncancellableSource, AREA)


async def test_a_source_that_cannot_be_read_has_to_say_so(tmp_path: Path) -> None:
    options = JsonlSource.Options(path="missing.jsonl")
    error = await check_failure(JsonlSource, options, roots=FolderRoots(tmp_path))
    assert isinstance(error, Permanent)
    with pytest.raises(AssertionError, match="raises nothing"):
        await check_failure(StarterSource, AREA)


def read_stored(file: Path) -> list[dict[str, Any]]:
    """Return the records that the starter sink has written to a file."""
    with closing(sqlite3.connect(file)) as db:
        return [json.loads(record) for (record,) in db.execute("SELECT record FROM records")]


class NeverReplacingSink(StarterSink):
    """A full run does not replace the one before."""

    def publish(self, run: RunSummary) -> None:
        super().publish(msgspec.structs.replace(run, replaces=False))


@pytest.mark.costly
async def test_a_sink_that_keeps_replaced_records_is_found(tmp_path: Path) -> None:
    def target(name: str) -> SinkTarget:
        return SinkTarget(
            options=SinkOptions(path=f"{name}.db"),
            stored=lambda: read_stored(tmp_path / f"{name}.db"),
            roots=FolderRoots(tmp_path),
            mode="replace",
        )

    await check_sink(StarterSink, target, seeds=1)
    with pytest.raises(AssertionError, match=r"run 2026-01-02.*: 40 rows stored, 20 written"):
        await check_sink(NeverReplacingSink, lambda name: target(f"all-{name}"), seeds=1)


async def test_the_starter_sink_keeps_all_digits(tmp_path: Path) -> None:
    sink: Sink = StarterSink()
    await sink.initialize(make_context(SinkOptions(path="a.db"), roots=FolderRoots(tmp_path)))
    await sink.open(SinkContext(task="task", run="run", shard="0"))
    await sink.write(Batch("", [{"price": Decimal("0.12345678901234567890")}], None, 1))
    await sink.commit(None, Checkpoint(1))
    await sink.shutdown()
    with closing(sqlite3.connect(tmp_path / "a.db")) as db:
        assert db.execute("SELECT record FROM written").fetchall() == [('{"price":0.12345678901234567890}',)]


class UppercaseTransform(Transform):
    """Writes the text of each record in capitals."""

    class Options(PluginOptions, kw_only=True):
        pass

    def apply(self, batch: Batch) -> Batch:
        records = [{**record, "text": record["text"].upper()} for record in batch.records]
        return msgspec.structs.replace(batch, records=records)


class UpperInPlace(UppercaseTransform):
    def apply(self, batch: Batch) -> Batch:
        for record in batch.records:
            record["text"] = record["text"].upper()
        return batch


async def test_a_transform_must_not_change_its_input() -> None:
    records: list[dict[str, Any]] = [{"text": "a"}]
    assert await check_transform(UppercaseTransform, UppercaseTransform.Options(), records) == [{"text": "A"}]
    with pytest.raises(AssertionError, match="it must make new ones"):
        await check_transform(UpperInPlace, UppercaseTransform.Options(), records)
