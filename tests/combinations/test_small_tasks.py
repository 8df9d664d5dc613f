"""A small task in a batch ends as the same task would alone.

Generated tasks run twice on a real node: as batches into one table, and one by one into another. Their states and dead
letters must be equal, and so must the rows that the sink's own client reads. `SMALL_TASK_SEEDS=20` tries further tasks.

A batch has no order. So tasks of one batch that share a key write different columns, and only a later batch overwrites.
"""

import asyncio
import json
import os
import random
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from aiohttp import web
from msgspec.json import Encoder

from collect_node import AsyncClient
from collect_node.plugin import Record
from tests.combinations.destinations import FOLDER_READERS, SQL_SINKS, Destination, Spec, destination, node
from tests.combinations.transforms import MASK_KEY, MASK_SECRET
from tests.node.running import RunningNode, wait_for_task
from tests.plugins.http_server import FakeApi, serve_api

__all__ = ["destination", "node"]


pytestmark = pytest.mark.slow

DATABASES = (*SQL_SINKS, "mongodb")
SINKS = (*DATABASES, *FOLDER_READERS)
SEEDS = range(int(os.environ.get("SMALL_TASK_SEEDS", "3")))
PRIVATE = "private.example.org"

OPTIONAL_FIELDS: dict[str, list[Any]] = {
    "amount": [0, -7, 5_000_000_000],
    "ratio": [0.5, -1.25, 1e-7],
    "is_new": [True, False],
    "note": ["é ü 漢", 'a "b", c', "two\nlines", "x" * 3000, None],
    "seen_at": ["2026-03-01T10:00:00Z", "1999-12-31T23:59:59Z"],
    "tags": [["a"], ["a", "b"]],
    "seller": [{"id": 1, "name": "Shop"}, {"id": 2, "name": "Köln"}],
}
TRANSFORMS: list[list[Spec]] = [
    [{"plugin": "fields", "mask": {"email": "hash"}, "mask_key": {"secret": MASK_SECRET}}],
    [{"plugin": "fields", "where": "id % 10 <> 7", "compute": {"twice": "id * 2"}, "rename": {"email": "contact"}}],
    [],
]
"""The seed chooses one."""


@dataclass
class SmallTask:
    """What the API answers to a task. `statuses`: errors before the document. `sections`: further ones of the task."""

    document: Any
    statuses: tuple[int, ...] = ()
    sections: Spec = field(default_factory=dict)


class Ending(NamedTuple):
    state: str
    requests: int
    dead_letters: list[tuple[str, str | None, str]]


def generate_batches(draw: random.Random) -> list[dict[str, SmallTask]]:
    """Generate a batch that creates the table, and one that finds it. Each odd kind of task is in one of them."""
    blocks = iter(range(0, 10**6, 10_000))

    def make_row(key: int, names: list[str]) -> Record:
        values = {name: draw.choice(OPTIONAL_FIELDS[name]) for name in names if draw.random() < 0.8}
        return {"id": key, "email": f"{key}@{PRIVATE}", "price": draw.randrange(1000), **values}

    def make_rows(count: int, *, bad: int = 0, first: int | None = None) -> list[Record]:
        start = next(blocks) if first is None else first
        names = draw.sample(list(OPTIONAL_FIELDS), draw.randrange(len(OPTIONAL_FIELDS)))
        rows = [make_row(start + index, names) for index in range(count)]
        for row in draw.sample(rows, bad):
            row["price"] = "on request"
        return rows

    repeated = make_rows(3)
    odd = {
        "object": SmallTask(make_rows(1)[0]),
        "envelope": SmallTask({"data": make_rows(2)}),
        "empty": SmallTask([]),
        "long": SmallTask(make_rows(draw.choice([101, 333, 1100]))),
        "repeated-key": SmallTask(repeated + make_rows(2, first=repeated[0]["id"])),
        "null-key": SmallTask([*make_rows(2), make_rows(1)[0] | {"id": None}]),
        "bad-row": SmallTask(make_rows(4, bad=1)),
        "only-bad-rows": SmallTask(make_rows(2, bad=2)),
        "no-object": SmallTask([*make_rows(2), 17]),
        "retried": SmallTask(make_rows(2), (500,)),
        "retried-bad-row": SmallTask(make_rows(3, bad=1), (500,)),
        "exhausted": SmallTask(make_rows(1), (500, 500)),
        "missing": SmallTask(make_rows(1), (404,)),
        "within-max": SmallTask(make_rows(3, bad=1), sections={"errors": {"max": 1}}),
        "above-max": SmallTask(make_rows(4, bad=2), sections={"errors": {"max": 1}}),
        "as-expected": SmallTask(make_rows(2), sections={"expect": {"records": 2}}),
        "too-few": SmallTask(make_rows(1), sections={"expect": {"records": 2}}),
    }

    older = [make_rows(draw.randrange(1, 9)) for _ in range(3)]
    batches = [
        {f"older-{index}": SmallTask(rows) for index, rows in enumerate(older)},
        {f"newer-{index}": SmallTask(make_rows(3, first=rows[0]["id"])) for index, rows in enumerate(older)},
    ]
    for number, batch in enumerate(batches):
        shared = make_row(next(blocks), [])
        for column in ("stock", "weight"):
            batch[f"{column}-{number}"] = SmallTask([shared | {column: draw.randrange(100)}])
    for name, task in odd.items():
        draw.choice(batches)[name] = task
    return [dict(draw.sample(list(batch.items()), len(batch))) for batch in batches]


class Trial:
    """Runs tasks into the table "together" or "alone"."""

    def __init__(self, client: AsyncClient, api: FakeApi, destination: Destination, transforms: list[Spec]) -> None:
        self._client = client
        self._api = api
        self._destination = destination
        self._transforms = transforms
        self._tasks: dict[str, SmallTask] = {}
        self._requests = Counter[str]()
        api.handler = self._answer

    async def _answer(self, request: web.Request) -> web.Response:
        task = self._tasks[request.path]
        attempt = self._requests[request.path]
        self._requests[request.path] += 1
        if attempt < len(task.statuses):
            return web.Response(status=task.statuses[attempt])
        return web.json_response(task.document)

    def _build_spec(self, table: str, name: str, task: SmallTask, sink: Spec) -> Spec:
        self._tasks[f"/{table}/{name}"] = task
        return {
            "source": {"plugin": "http", "url": self._api.build_url(f"/{table}/{name}")},
            "transform": self._transforms,
            "sink": self._destination.locate_table(table) | sink,
            "retry": {"attempts": 2, "delay": 0.05},
            **task.sections,
        }

    async def run_together(self, tasks: dict[str, SmallTask], sink: Spec) -> dict[str, Ending]:
        specs = [self._build_spec("together", name, task, sink) for name, task in tasks.items()]
        result = await self._client.submit_bulk(Encoder().encode_lines(specs))
        assert not result.rejected, result.rejected
        ids = dict(zip(tasks, map(str, result.ids), strict=True))
        return {name: await self._wait_for_ending(ids[name], f"/together/{name}") for name in tasks}

    async def run_alone(self, tasks: dict[str, SmallTask], sink: Spec) -> dict[str, Ending]:
        endings = {}
        for name, task in tasks.items():
            spec = self._build_spec("alone", name, task, sink)
            # A placement keeps the task out of bundles, and a second sink keeps it from the shared commit.
            spec |= {"placement": {"nodes": ["main"]}, "sink": [spec["sink"], {"plugin": "discard"}]}
            submitted = await self._client.submit_task(spec)
            endings[name] = await self._wait_for_ending(submitted.id, f"/alone/{name}")
        return endings

    async def _wait_for_ending(self, task_id: str, path: str) -> Ending:
        task = await wait_for_task(self._client, task_id)
        page = await self._client.list_dead_letters(task_id)
        letters = [(item.code, item.column, json.dumps(item.record, sort_keys=True)) for item in page.items]
        return Ending(task.state, self._requests[path], sorted(letters, key=str))

    async def count_rows(self, table: str) -> Counter[str]:
        return Counter(map(describe_row, await asyncio.to_thread(self._destination.read_rows, table)))


def describe_row(row: Record) -> str:
    """Write the values with their types. A null counts as a missing field, and MongoDB makes up the `_id`."""
    values = {name: value for name, value in row.items() if value is not None and name != "_id"}
    return json.dumps(values, sort_keys=True, default=repr)


@pytest.fixture(autouse=True)
def _send_no_health_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a 500, a health check repeats the request of any task that has succeeded, which would count as its own."""
    monkeypatch.setattr("node.services.health_checks.sends_requests", lambda _: False)


@pytest.mark.core("postgresql-upsert-0", "sqlite-append-1", "parquet-append-0")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("sink", "mode"), [*((sink, "append") for sink in SINKS), *((sink, "upsert") for sink in DATABASES)]
)
async def test_a_small_task_ends_as_it_would_alone(
    node: RunningNode, destination: Destination, sink: str, mode: str, seed: int
) -> None:
    transforms = TRANSFORMS[seed % len(TRANSFORMS)]
    options: Spec = {"mode": mode}
    if mode == "upsert":
        options["key"] = ["id"]
    if sink in ("csv", "jsonl"):  # they take any value, so a transform rejects the bad rows
        transforms = [{"plugin": "fields", "types": {"price": "int64"}}, *transforms]
    else:
        options["types"] = {"price": "int64"}

    states = set()
    async with serve_api() as api, AsyncClient([node.url]) as client:
        await client.store_secret(MASK_SECRET, MASK_KEY)
        trial = Trial(client, api, destination, transforms)
        for tasks in generate_batches(random.Random(f"{sink}-{mode}-{seed}")):
            endings = await trial.run_together(tasks, options)
            assert endings == await trial.run_alone(tasks, options)
            states |= {ending.state for ending in endings.values()}

            together = await trial.count_rows("together")
            alone = await trial.count_rows("alone")
            differences = (together - alone) + (alone - together)
            assert not differences, [(together[row], alone[row], row) for row in sorted(differences)[:6]]
            assert together
            if any("mask" in transform for transform in transforms):
                assert PRIVATE not in f"{together} {endings}"
    assert states == {"succeeded", "partial", "failed"}


@pytest.mark.parametrize("sink", SINKS)
async def test_a_batch_widens_the_columns_that_it_guessed(node: RunningNode, destination: Destination) -> None:
    """Alone, the first task would fix the types. A batch keeps all values instead, as one task with all rows does."""
    rows: list[Record] = [{"id": key, "size": 40, "ratio": 2} for key in range(20)]
    rows += [{"id": 20, "size": "XL", "ratio": 2}, {"id": 21, "size": 41, "ratio": 0.5}]
    # The odd values come with a retry, so the table mostly exists by then.
    tasks = {str(row["id"]): SmallTask([row], (500,) if row["id"] >= 20 else ()) for row in rows}

    async with serve_api() as api, AsyncClient([node.url]) as client:
        endings = await Trial(client, api, destination, []).run_together(tasks, {"mode": "append"})
    assert {ending.state for ending in endings.values()} == {"succeeded"}

    def list_values(records: list[Record]) -> list[tuple[int, str, Decimal]]:
        """The wider type may be text or JSON."""
        return sorted((int(row["id"]), str(row["size"]).strip('"'), Decimal(row["ratio"])) for row in records)

    assert list_values(await asyncio.to_thread(destination.read_rows, "together")) == list_values(rows)
