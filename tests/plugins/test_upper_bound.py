"""Incremental runs of MongoDB and REST APIs with a concurrent writer. `sql.test_copies` has those of SQL databases."""

import itertools
import random
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from bson import Decimal128, ObjectId
from pymongo import MongoClient

from collect_node.plugin import PluginContext
from plugins.http.source import HttpSource
from plugins.mongodb.source import MongoSource
from tests.plugins.copies import CopyRunner
from tests.plugins.http_server import serve_api

pytestmark = [
    pytest.mark.costly,
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]
"""MongoDB's driver forgets a socket if its client is closed while it connects."""

START = datetime(2024, 1, 1, tzinfo=UTC)
CURSORS: dict[str, Callable[[int], Any]] = {
    "date": lambda tick: START + timedelta(milliseconds=tick),
    "dates and text": lambda tick: (
        (START + timedelta(days=tick)).isoformat() if tick % 2 else START + timedelta(days=tick)
    ),
    "numbers": lambda tick: [tick, float(tick), Decimal128(str(tick))][tick % 3],
    "decimals": lambda tick: Decimal128(f"{tick / 10 + 0.1:.2f}"),
    "long decimals": lambda tick: Decimal128(f"1700000000.1{tick:010d}"),
    "digits": lambda tick: str(tick + 3),
    "text": lambda tick: f"v{tick:05d}",
    "id": lambda tick: ObjectId(f"65b8f0c2a1b2c3d4e5f{tick:05d}"),
}


@pytest.mark.parametrize("keyed", [True, False], ids=["keyed", "unkeyed"])
@pytest.mark.parametrize("cursor", CURSORS)
@pytest.mark.parametrize("existing", [0, 20])
@pytest.mark.campaign("20-*")
async def test_mongodb_catches_up_with_a_writer(
    mongodb: str, tmp_path: Path, cursor: str, keyed: bool, existing: int
) -> None:
    name = f"{cursor} {keyed} {existing}"
    chance, numbers, tick = random.Random(name), itertools.count(), 0
    with MongoClient[dict[str, Any]](mongodb, directConnection=True) as client:
        collection = client.bounds.create_collection(name)

        def write() -> None:
            """Insert a document with a random id, or update an older one."""
            nonlocal tick
            tick += chance.random() < 0.3
            change = {"at": CURSORS[cursor](tick), "tick": tick}
            older = [*collection.find({"tick": {"$lt": tick}})]
            if older and chance.random() < 0.4:
                collection.update_one({"_id": chance.choice(older)["_id"]}, {"$set": change, "$inc": {"v": 1}})
                return
            if cursor == "date" and chance.random() < 0.1:
                change = {"at": datetime(9999, 12, 31, tzinfo=UTC)}
            collection.insert_one({"_id": chance.random(), "n": next(numbers), "v": 0, **change})

        def write_twice() -> None:
            write()
            write()

        for _ in range(existing):
            write()
        options = MongoSource.Options(url=f"{mongodb}/bounds", collection=name)
        copy = CopyRunner(MongoSource, options, tmp_path, "copy", keyed=keyed, chance=chance)
        copy.between = write_twice
        for _ in range(2):
            await copy.run("at")
        copy.between = lambda: None
        await copy.run("at")
        source = Counter((document["n"], document["v"]) for document in collection.find())
    assert not source - copy.read()
    assert max(copy.read().values()) == 1
    assert not copy.alerts


@pytest.mark.parametrize("keyed", [True, False], ids=["keyed", "unkeyed"])
async def test_a_change_on_a_later_page_does_not_hide_one_on_an_earlier_page(tmp_path: Path, keyed: bool) -> None:
    now = START
    rows: list[dict[str, Any]] = [{"n": n, "v": 0, "at": "2023-01-01T00:00:00Z"} for n in range(6)]

    async def answer(request: web.Request) -> web.Response:
        nonlocal now
        offset = int(request.query.get("offset", 0))
        if offset == 2 and now == START:
            for row in (rows[0], rows[5]):
                now += timedelta(seconds=1)
                row.update(v=1, at=now.isoformat())
            now += timedelta(seconds=1)
        return web.json_response(rows[offset : offset + 2])

    def read_clock() -> float:
        return now.timestamp()

    async with serve_api() as api:
        api.handler = answer
        prepared = await api.make_source(params={"offset": "{offset}"})

        class Source(HttpSource):
            async def initialize(self, context: PluginContext) -> None:
                await super().initialize(msgspec.structs.replace(prepared.context, clock=read_clock))

        copy = CopyRunner(Source, None, tmp_path, "copy", keyed=keyed)
        for _ in range(2):
            await copy.run("at")
    assert not Counter((row["n"], row["v"]) for row in rows) - copy.read()
    assert max(copy.read().values()) == 1
