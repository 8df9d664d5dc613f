"""The defaults of the base classes are safe, and the smallest plugins of the guide run on a node."""

import json
import mailbox
import os
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from collect_node.client.client import AsyncClient
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Effect,
    Position,
    Record,
    RecordSource,
    ShardPlan,
    Source,
)
from collect_node.plugin.testing import check_source, make_context
from collect_node.schema.tasks import Task
from tests.docs.blocks import DOCS, read_blocks
from tests.node.running import RunningNode, wait_for_task, wait_until_ready


class NumberSource(RecordSource):
    def __init__(self, numbers: Sequence[int] = range(10)) -> None:
        self.numbers = numbers
        self.open_readers = 0

    async def read_records(self) -> AsyncGenerator[Record, None]:
        self.open_readers += 1
        try:
            for number in self.numbers:
                yield {"n": number}
        finally:
            self.open_readers -= 1


async def collect_numbers(numbers: Sequence[int], resume: Position, batch_bytes: int = 1000) -> list[Batch]:
    source = NumberSource(numbers)
    await source.initialize(make_context(source.Options()))
    context = CollectContext(
        request=CollectRequest(task="t", run="r"),
        shard=ShardPlan(key="0"),
        resume=resume,
        batch_records=3,
        batch_bytes=batch_bytes,
    )
    batches = [batch async for batch in source.collect(context)]
    assert source.open_readers == 0
    return batches


async def test_a_record_source_keeps_the_contract() -> None:
    await check_source(NumberSource, NumberSource.Options(), expected=[{"n": n} for n in range(10)])
    assert [len(batch.records) for batch in await collect_numbers(range(4), None, batch_bytes=8)] == [2, 2]


@pytest.mark.parametrize(
    ("now", "delivered"),
    [
        ([1, 2, 3, 4, 5], [4, 5]),
        ([1, 2, 3], []),
        ([2, 3, 4, 5], [2, 3, 4, 5]),
        ([0, 1, 2, 3, 4], [0, 1, 2, 3, 4]),
        ([4, 2, 3, 1], [4, 2, 3, 1]),
        ([9], [9]),
    ],
)
async def test_a_record_source_skips_only_the_records_that_were_stored(now: list[int], delivered: list[int]) -> None:
    stored, _ = await collect_numbers([1, 2, 3, 4], None)
    batches = await collect_numbers(now, stored.end)
    assert [record["n"] for batch in batches for record in batch.records] == delivered
    assert [batch.start for batch in batches] == [stored.end, *(batch.end for batch in batches)][:-1]
    for index, batch in enumerate(batches):
        assert await collect_numbers(now, batch.end) == batches[index + 1 :]
    assert NumberSource.effect is Effect.AT_LEAST_ONCE


def test_what_a_source_overrides_decides_its_defaults() -> None:
    class Queue(Source):
        replayable = False

        async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
            yield Batch("", [], None, 1)

    class Planned(NumberSource):
        async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
            return [ShardPlan(key="a"), ShardPlan(key="b")]

    assert (Queue.effect, Queue.sharded) == (Effect.AT_LEAST_ONCE, False)
    assert Planned.sharded


@pytest.mark.costly
def test_the_smallest_plugins_of_the_guide_run_on_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = tmp_path / "site"
    (metadata := site / "guide-1.dist-info").mkdir(parents=True)
    for kind in ("source", "sink"):
        (code,) = read_blocks(DOCS / "develop" / "writing-plugins.md", "python", f"The smallest {kind}")
        assert len(code.splitlines()) < 20
        assert code.count(" def ") == 1
        (site / f"guide_{kind}.py").write_text(code)
    (metadata / "METADATA").write_text("Name: guide\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(
        "[collect_node.sources]\nmail = guide_source:SimpleMailSource\n"
        "[collect_node.sinks]\njournal = guide_sink:JournalSink\n"
    )
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", f"{site}{os.pathsep}{DOCS.parent}")
    with closing(mailbox.mbox(tmp_path / "inbox.mbox")) as box:
        for number in range(20):
            box.add(f"From: ada@example.org\nSubject: {number}\n\nHello")
    task = {
        "source": {"plugin": "mail", "path": "inbox.mbox"},
        "sink": {"plugin": "journal", "path": "journal.jsonl"},
        "limits": {"batch_records": 7},
    }

    async def run_task(node: RunningNode) -> Task:
        async with AsyncClient([node.url]) as client:
            return await wait_for_task(client, (await client.submit_task(task)).id)

    with closing(RunningNode(tmp_path, "authors")) as node:
        node.run(wait_until_ready(node.app))
        assert node.run(run_task(node)).state == "succeeded"
    lines = (tmp_path / "journal.jsonl").read_text().splitlines()
    assert [json.loads(line)["subject"] for line in lines] == [str(number) for number in range(20)]
