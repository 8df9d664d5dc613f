"""The tasks of the benchmark. Each makes one GET and appends one row, so a task that is stored twice can be seen."""

import contextlib
import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from collect_node import AsyncClient
from tests.bench.small_tasks.api import DEAD_URL_STEP
from tests.bench.small_tasks.lab import Spec
from tests.scenarios.mesh import Node, wait_until

TIMEOUT = 900.0


def format_url(number: int) -> str:
    """Return the URL of a task. All have the same length, so that one can replace another in encoded facts."""
    return f"faulty/{number:09}"


def build_task(number: int) -> Spec:
    return {
        "source": {"connection": "api", "url": format_url(number)},
        "transform": [{"plugin": "fields", "rename": {"note": "text"}, "drop": ["email"]}],
        "sink": {"connection": "db", "table": "items", "mode": "append"},
        "limits": {"rate_key": "api"},
    }


def list_good_numbers(count: int) -> range:
    """List numbers whose tasks succeed at their first attempt."""
    return range(1, count * DEAD_URL_STEP, DEAD_URL_STEP)


def list_dead_numbers(count: int) -> range:
    return range(0, count * DEAD_URL_STEP, DEAD_URL_STEP)


async def submit_batch(client: AsyncClient, name: str, numbers: Iterable[int]) -> None:
    body = b"\n".join(msgspec.json.encode(build_task(number)) for number in numbers)
    answer = await client.submit_bulk(body, batch=name, key=name)
    assert not answer.rejected, answer.rejected[0]


async def submit_singly(client: AsyncClient, numbers: Iterable[int]) -> None:
    """Send one request with an idempotency key for each task."""
    for number in numbers:
        await client.submit_task(build_task(number))


def query_archive(node: Node, query: str) -> list[Any]:
    with contextlib.closing(sqlite3.connect(f"file:{node.data}/archive.sqlite?mode=ro", uri=True)) as archive:
        return archive.execute(query).fetchall()


def count_archived(node: Node) -> int:
    [(submissions,)] = query_archive(node, "select count(*) from archived")
    return int(submissions)


async def wait_until_archived(nodes: Sequence[Node], submissions: int) -> None:
    async def has_all() -> bool:
        return all(count_archived(node) >= submissions for node in nodes)

    await wait_until(has_all, f"{submissions} submissions are archived", TIMEOUT, every=1)
