"""Redis has one hash for each key, but cannot delete any. Its own client judges the copy."""

import json
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from tests.node.commands.copy.conftest import read_result
from tests.node.commands.copy.nightly_copies import change, create_shop

pytestmark = pytest.mark.core
REFRESH = ("task.json", "--full-refresh", "--yes")


class Hashes:
    """The hashes of one test, and an incremental task that writes them."""

    def __init__(self, url: str, client: Any) -> None:
        self._url = url
        self._client = client
        self._prefix = uuid.uuid4().hex

    def write_task(self, source: dict[str, Any], **options: Any) -> None:
        sink = {"plugin": "redis", "url": self._url, "hash": f"{self._prefix}:{{id}}", **options}
        task = {"source": source, "sink": sink, "mode": "incremental", "incremental": {"field": "n"}}
        Path("task.json").write_text(json.dumps(task))

    def read_numbers(self) -> list[int]:
        return sorted(int(self._client.hget(key, "n")) for key in self._client.keys(f"{self._prefix}:*"))

    def delete_all(self) -> None:
        self._client.delete(*self._client.keys(f"{self._prefix}:*"))


@pytest.fixture
def hashes(redis: str) -> Iterator[Hashes]:
    with Redis.from_url(redis) as client:
        yield Hashes(redis, client)


@pytest.mark.parametrize("options", [{}, {"mode": "upsert", "key": ["id"]}])
def test_a_refresh_is_partial_while_earlier_hashes_stay(hashes: Hashes, options: dict[str, Any]) -> None:
    create_shop()
    hashes.write_task({"plugin": "sql", "path": "shop.db", "table": "t"}, **options)
    read_result("task.json")
    change("DELETE FROM t WHERE id = 2")
    error = read_result(*REFRESH, code=3).error
    assert error is not None
    assert "cannot delete" in error.message
    assert hashes.read_numbers() == [1, 2, 3, 4, 5]
    assert 'expect.dismiss = "stale-rows"' in error.message
    assert "Only a refresh reports them" in error.message
    assert (read_result("task.json").warnings, hashes.read_numbers()) == ([], [1, 2, 3, 4, 5])
    read_result(*REFRESH, code=3)
    read_result(*REFRESH, "--set", "expect.dismiss=stale-rows")

    hashes.delete_all()
    read_result(*REFRESH)
    assert hashes.read_numbers() == [1, 3, 4, 5]


def test_a_late_file_does_not_replace_newer_hashes(hashes: Hashes) -> None:
    hashes.write_task({"plugin": "csv", "path": "*.csv"}, mode="upsert", key=["id"])
    Path("a.csv").write_text("id,n\n1,10\n2,3\n")
    read_result("task.json")
    Path("b.csv").write_text("id,n\n1,9\n2,4\n3,1\n")
    assert read_result("task.json").warnings == []
    assert hashes.read_numbers() == [1, 4, 10]
