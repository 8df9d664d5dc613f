"""With `targets.version`, a run requests only the items that are new, changed or failed."""

import asyncio
import contextlib
import json
import secrets
import sqlite3

import pymongo
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from collect_node import AsyncClient, ProblemError
from tests.node.running import module_node
from tests.plugins.databases import ScratchDatabase
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["module_node"]

pytestmark = [pytest.mark.slow, pytest.mark.core]


class Tracker:
    """An API with a list and the details of its items, and a task that copies them."""

    def __init__(self, node, client):
        self.root = node.root
        self.client = client
        self.name = f"items{secrets.token_hex(4)}"
        self.versions = dict.fromkeys(range(6), 1)
        self.statuses = {}
        self.broken = set()
        self.requested = []
        self.sink = {"plugin": "sql", "url": f"sqlite:{self.name}.db", "table": "details"}

    async def answer(self, request):
        if request.path == "/list":
            return web.json_response([{"id": key, "updated_at": version} for key, version in self.versions.items()])
        key = int(request.path.rpartition("/")[2])
        if request.headers.get("Cache-Control") != "no-cache":  # that is a health check
            self.requested.append(key)
        if status := self.statuses.get(key):
            return web.json_response({"message": "refused"}, status=status)
        rows = [{"id": key, "version": self.versions[key]}]
        return web.json_response(rows + [{"id": None, "version": 0}] * (key in self.broken))

    def build_spec(self, *, source=None, targets=None, **keys):
        return {
            "name": self.name,
            "schedule": "manual",
            "targets": {"source": {"connection": self.name, "url": "list"}, "version": "updated_at"} | (targets or {}),
            "source": {"connection": self.name, "url": "item/{target.id}", "next": ""} | (source or {}),
            "sink": self.sink,
            "retry": {"attempts": 1},
        } | keys

    async def start(self, **keys):
        if "://" in self.sink.get("url", ""):
            await self.client.add_connection(f"{self.name}-sink", self.sink.pop("url"))
            self.sink["connection"] = f"{self.name}-sink"
        await self.client.submit_task(self.build_spec(**keys))
        return await self.run()

    async def run(self, **options):
        """Return the state of a new run, and the items that it has requested."""
        self.requested.clear()
        result = await self.client.wait(await self.client.start_run(self.name, **options), check=False)
        return result.state, sorted(self.requested)

    async def count_states(self):
        return (await self.client.get_task(self.name)).targets.states

    def query(self, statement):
        with contextlib.closing(sqlite3.connect(self.root / f"{self.name}.db")) as db, db:
            return db.execute(statement).fetchall()


@pytest.fixture
async def tracker(node):
    async with AsyncClient(node.url) as client:
        tracker = Tracker(node, client)
        async with RawTestServer(tracker.answer) as server:
            tracker.url = str(server.make_url("")).rstrip("/")
            await client.add_connection(tracker.name, tracker.url)
            yield tracker


@contextlib.contextmanager
def use_sink(tracker, request, kind):
    """Yield a function that reads the rows of the sink, and one that removes them."""
    if kind == "folder":
        folder = tracker.root / tracker.name
        tracker.sink = {"plugin": "jsonl", "path": tracker.name}
        yield (
            lambda: [
                json.loads(line) for file in folder.glob("*/[!_.]*.jsonl") for line in file.read_text().splitlines()
            ],
            lambda: [file.unlink() for file in list(folder.glob("*/[!_.]*.jsonl"))],
        )
    elif kind == "mongodb":
        url = str(URL(request.getfixturevalue(kind)).with_path("/tracker", keep_query=True))
        tracker.sink = {"plugin": "mongodb", "url": url, "collection": tracker.name}
        with pymongo.MongoClient(url) as client:
            collection = client.get_default_database()[tracker.name]
            yield lambda: list(collection.find()), lambda: collection.delete_many({})
    else:
        db = ScratchDatabase(request.getfixturevalue(kind))
        tracker.sink["url"] = db.url
        yield lambda: db.fetch_rows("SELECT * FROM details"), lambda: db.run("DROP TABLE details")


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "mongodb", "folder"])
async def test_only_new_changed_lost_and_erased_items_are_read(tracker, request, kind):
    everything = "succeeded", [0, 1, 2, 3, 4, 5, 6]
    with use_sink(tracker, request, kind) as (read_rows, remove_rows):

        def read_copy():
            return sorted((row["id"], row["version"]) for row in read_rows())

        assert await tracker.start(source={"cache": 3600}) == ("succeeded", [0, 1, 2, 3, 4, 5])
        assert await tracker.run() == ("succeeded", [])
        tracker.versions |= {1: 2, 2: 0, 6: 1}
        assert await tracker.run() == ("succeeded", [1, 2, 6])
        assert read_copy() == sorted(tracker.versions.items())

        assert (await tracker.client.erase_target(tracker.name, "3", yes=True)).records == 1
        assert [key for key, _ in read_copy()] == [0, 1, 2, 4, 5, 6]
        assert await tracker.run() == ("succeeded", [3])

        remove_rows()
        assert await tracker.run() == everything
        assert await tracker.run() == ("succeeded", [])
        assert read_copy() == sorted(tracker.versions.items())


async def test_a_new_definition_reads_all_items_once_but_a_new_limit_none(tracker):
    everything = await tracker.start()
    await tracker.client.apply_task(tracker.build_spec(limits={"rate": 500}))
    assert await tracker.run() == ("succeeded", [])
    assert await tracker.run(targets=["2"]) == ("succeeded", [2])
    assert await tracker.run(full_refresh=True, yes=True) == everything
    assert await tracker.run() == ("succeeded", [])
    await tracker.client.apply_task(tracker.build_spec(source={"params": {"details": "all"}}), yes=True)
    assert await tracker.run() == everything
    assert await tracker.run() == ("succeeded", [])


async def test_a_retry_reads_an_item_that_has_changed_since_the_run_published_it(tracker):
    tracker.statuses[0] = 400
    assert (await tracker.start())[0] == "partial"
    tracker.statuses.clear()
    tracker.versions[1] = 2
    tracker.requested.clear()
    await tracker.client.wait(await tracker.client.control_task(tracker.name, "retry"))
    assert sorted(tracker.requested) == [0, 1]
    assert tracker.query("SELECT id, version FROM details ORDER BY id") == sorted(tracker.versions.items())


async def test_an_item_is_gone_after_two_runs_unless_all_are_refused(tracker):
    await tracker.start(retry={})
    tracker.versions[4] = 2
    tracker.statuses = dict.fromkeys(tracker.versions, 404)
    for _ in range(3):
        assert await tracker.run() == ("partial", [4])
    assert "ignore" not in (await tracker.client.get_task(tracker.name)).run.error

    tracker.statuses = {4: 410}
    assert await tracker.run() == ("succeeded", [4])
    assert await tracker.run() == ("succeeded", [])
    assert await tracker.count_states() == {"gone": 1, "succeeded": 5}
    [gone] = (await tracker.client.list_targets(tracker.name, state="gone")).items
    assert "410" in gone.error
    assert tracker.query("SELECT version FROM details WHERE id = 4") == [(1,)]

    tracker.query("UPDATE _collect_scopes SET status = json_set(status, '$.attempt_ms', 1)")  # a day passes
    assert await tracker.run() == ("succeeded", [4])
    tracker.versions[4] = 3
    assert await tracker.run() == ("partial", [4])


async def test_dead_letters_stay_until_their_item_is_read_again(tracker):
    async def list_letters():
        return sorted(letter.shard for letter in (await tracker.client.list_dead_letters(tracker.name)).items)

    tracker.sink |= {"key": ["id"], "mode": "replace"}
    tracker.broken = {1, 2}
    await tracker.start(
        transform=[{"plugin": "fields", "compute": {"n": "CAST(coalesce(CAST(id AS text), 'x') AS integer)"}}]
    )
    assert await tracker.run() == ("succeeded", [])
    assert await list_letters() == ["1", "2"]
    tracker.broken.clear()
    tracker.versions[2] = 2
    assert await tracker.run() == ("succeeded", [2])
    assert await list_letters() == ["1"]


async def test_a_follower_runs_within_max_failed_and_is_blocked_beyond_it(tracker):
    async def wait_for_follower(is_reached):
        async with asyncio.timeout(HANG_TIMEOUT):
            while not is_reached(task := await tracker.client.get_task(follower.id)):
                await asyncio.sleep(0.05)
        return task

    tracker.statuses[0] = 400
    steps = [{"sql": "UPDATE details SET version = version + 10"}]
    assert (await tracker.start(targets={"max_failed": "20%"}, steps=steps))[0] == "succeeded"
    assert tracker.query("SELECT DISTINCT version FROM details") == [(11,)]
    assert await tracker.count_states() == {"failed": 1, "succeeded": 5}
    spec = {"name": f"{tracker.name}-next", "after": [tracker.name], "source": {"plugin": "bench", "records": 1}}
    follower = await tracker.client.submit_task(spec | {"sink": {"plugin": "discard"}})
    await wait_for_follower(lambda task: task.last_run == "succeeded")

    tracker.statuses[1] = 400
    tracker.versions[1] = 2
    assert await tracker.run() == ("partial", [0, 1])
    blocked = await wait_for_follower(lambda task: task.status == "blocked")
    assert f"waits for the task {tracker.name}, whose last run ended partial" in blocked.reason


async def test_the_report_measures_targets(tracker):
    await tracker.start()
    assert sum((await tracker.client.get_report(tracker.name)).stages.values()) > 0


async def test_a_misspelt_version_fails_the_run(tracker):
    assert await tracker.start(targets={"version": "updatedat"}) == ("failed", [])
    assert "updated_at" in (await tracker.client.get_task(tracker.name)).run.error


@pytest.mark.parametrize(
    ("keys", "pointer"),
    [
        ({"targets": {"one_result": True}}, "/targets/version"),
        ({"targets": {"max_failed": "many"}}, "/targets/max_failed"),
        ({"targets": {"version": None, "one_result": True, "max_failed": 1}}, "/targets/max_failed"),
        ({"source": {"params": {"day": "{due:%F}"}}}, "/targets/version"),
        ({"sink": {"plugin": "discard"}}, "/sink/plugin"),
    ],
)
async def test_what_cannot_work_is_refused(tracker, keys, pointer):
    with pytest.raises(ProblemError) as caught:
        await tracker.client.submit_task(tracker.build_spec(**keys))
    assert [item.pointer for item in caught.value.problem.errors] == [pointer]
