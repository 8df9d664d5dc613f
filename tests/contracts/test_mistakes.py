"""A beginner's mistake in a plugin or with the client is harmless, or the error names the remedy."""

from collections.abc import AsyncGenerator, Iterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

import state
from collect_node import AsyncClient
from collect_node._plugin.base import find_fault
from collect_node.plugin import AppendSink, Batch, Permanent, Record, RecordSource, Sink, Source, Transform
from collect_node.plugin.testing import check_source
from node.core.protocol.jobs import JobStep
from node.execution.jobs.failures import classify_error
from node.execution.pipeline.transforms import check_batch_type
from plugins.bench import BenchSource


def plain_generator(*_: object) -> Iterator[Record]:
    yield {}


async def coroutine(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    ("parent", "base", "methods", "remedy"),
    [
        (RecordSource, Source, {"read_records": coroutine}, "read_records must use `yield`"),
        (Source, Source, {"collect": coroutine}, "collect must use `yield`"),
        (BenchSource, Source, {"plan": plain_generator}, "plan must return its result, and not use `yield`"),
        (BenchSource, Source, {"__init__": lambda _self, _options: None}, "__init__ must take no arguments"),
        (AppendSink, Sink, {"write": plain_generator}, "write must return its result, and not use `yield`"),
        (Transform, Transform, {"apply": len, "initialize": lambda *_: None}, "initialize must be an `async def`"),
        (Transform, Transform, {"apply": coroutine}, "apply must be a plain `def`"),
    ],
)
def test_a_wrong_signature_is_refused(parent: type, base: type, methods: dict[str, Any], remedy: str) -> None:
    assert remedy in str(find_fault(type("Mine", (parent,), methods), base))


async def collect_from(records: Any) -> list[Record]:
    class Mine(RecordSource):
        async def read_records(self) -> AsyncGenerator[Record, None]:
            for record in records():
                yield record

    return await check_source(Mine, Mine.Options())


async def test_a_source_may_fill_the_same_dict_again() -> None:
    def refill() -> Iterator[Record]:
        record = {}
        for number in range(5):
            record["n"] = number
            yield record

    assert await collect_from(refill) == [{"n": number} for number in range(5)]


def grow_shared_list() -> Iterator[Record]:
    tags = []
    for number in range(5):
        tags.append(number)
        yield {"tags": tags}


@pytest.mark.parametrize(
    ("records", "remedy"),
    [
        (grow_shared_list, "yield a copy"),
        (lambda: [[{"n": 1}]], "one dict per row"),
        (lambda: [{"n": object()}], "convert it"),
    ],
)
async def test_a_record_that_cannot_be_copied_faithfully_fails_the_run(records: Any, remedy: str) -> None:
    with pytest.raises(Permanent, match=remedy):
        await collect_from(records)


def test_a_batch_must_be_a_batch_of_dicts() -> None:
    rows: Any = [(1, 2)]
    with pytest.raises(Permanent, match="must give a Batch"):
        check_batch_type({"n": 1})
    with pytest.raises(Permanent, match="must be a dict"):
        check_batch_type(Batch("", rows, None, 1))


@pytest.mark.parametrize(
    ("owner", "name", "remedy"), [(BenchSource(), "options", "super().initialize"), (state, "MINE", "rename your own")]
)
def test_a_missing_attribute_comes_with_a_remedy(owner: object, name: str, remedy: str) -> None:
    with pytest.raises(AttributeError) as caught:
        getattr(owner, name)
    assert remedy in classify_error(caught.value, JobStep("source", "mine"), ()).message


async def test_the_client_does_not_split_a_string_into_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncClient, "request", request := AsyncMock())
    async with AsyncClient("http://127.0.0.1:1") as client:
        await client.erase_records("id", "12", yes=True)
    assert request.call_args.kwargs["json"]["values"] == ["12"]
