"""What a web application needs of the client: idempotency keys, delays, and one client for several event loops."""

import asyncio
import datetime as dt
import gc
import json
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from collect_node import AsyncClient, Client, InvalidInput, ProblemError
from tests.node.running import RunningNode, module_node, wait_until_ready
from tests.support.external_stores import SMALL_TASK, run_node
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["module_node"]
pytestmark = pytest.mark.costly

WITH_SINKS = {
    "name": "both",
    "source": SMALL_TASK["source"],
    "sinks": {"one": {"plugin": "jsonl", "path": "one"}, "two": {"plugin": "jsonl", "path": "two"}},
}


def test_a_key_gives_each_task_of_a_file_an_id_of_its_own(node: RunningNode, tmp_path: Path) -> None:
    file = tmp_path / "tasks.json"
    file.write_text(json.dumps([SMALL_TASK, SMALL_TASK]))
    client = Client(node.url)
    ids = [task.id for task in client.submit(file, key="file")]
    assert len(set(ids)) == 2
    assert [task.id for task in client.submit(file, key="file")] == ids
    assert client.submit_task(SMALL_TASK, key="file").id == ids[0]
    assert not {task.id for task in client.submit(file)} & set(ids)


@pytest.mark.parametrize("key", ["", "order 17", "größe", "a\nb", "x" * 129, 17], ids=lambda key: repr(key)[:12])
def test_an_invalid_key_is_refused(node: RunningNode, key: Any) -> None:
    with pytest.raises(InvalidInput) as refused:
        Client(node.url).submit(SMALL_TASK, key=key)
    assert str(refused.value).startswith(f"key: {key!r} is not valid; use a string of 1 to 128")


@pytest.mark.parametrize(
    "spec", [SMALL_TASK, {**SMALL_TASK, "name": "named"}, WITH_SINKS], ids=["unnamed", "named", "sinks"]
)
def test_the_repeat_of_a_delayed_submit_returns_the_same_tasks(node: RunningNode, spec: dict[str, Any]) -> None:
    client = Client(node.url)
    key = f"delayed-{spec.get('name')}"
    before = dt.datetime.now(dt.UTC) - dt.timedelta(milliseconds=1)
    tasks = client.submit(spec, key=key, delay="1h")
    for task in tasks:
        submitted_at = dt.datetime.fromisoformat(task.spec["schedule"]) - dt.timedelta(hours=1)
        assert before <= submitted_at <= dt.datetime.now(dt.UTC)
        assert (task.state, task.next_run_at) == ("pending", task.spec["schedule"])

    delays: list[str | float | dt.timedelta] = ["1h", 3600, dt.timedelta(hours=1)]
    for delay in delays:
        repeated = client.submit(spec, key=key, delay=delay)
        assert [(task.id, task.spec) for task in repeated] == [(task.id, task.spec) for task in tasks]

    for other_spec, other_delay in [(spec, "2h"), (spec, None), ({**spec, "priority": 1}, "1h")]:
        with pytest.raises(ProblemError) as refused:
            client.submit(other_spec, key=key, delay=other_delay)
        assert refused.value.problem.status == 409


def test_a_delayed_task_runs_once_and_not_before_its_time(node: RunningNode) -> None:
    client = Client(node.url)
    [task] = client.submit(SMALL_TASK, key="soon", delay=1.5)
    assert client.wait([task], timeout=HANG_TIMEOUT).records == 7

    [repeated] = client.submit(SMALL_TASK, key="soon", delay=1.5)
    assert (repeated.id, repeated.state) == (task.id, "succeeded")
    [run] = client.list_runs(task.id)
    assert (run.started_at or "") >= task.spec["schedule"]


def test_a_name_takes_a_new_delay_only_after_its_task_is_deleted(node: RunningNode) -> None:
    client = Client(node.url)
    spec = {**SMALL_TASK, "name": "again"}
    [first] = client.submit(spec, key="again-1", delay="1h")
    with pytest.raises(ProblemError, match="exists with another spec"):
        client.submit(spec, key="again-2", delay="2h")

    client.delete_task(first.id, yes=True)
    [second] = client.submit(spec, key="again-2", delay="2h")
    [repeated] = client.submit(spec, key="again-2", delay="2h")
    assert first.spec["schedule"] < second.spec["schedule"] == repeated.spec["schedule"] == repeated.next_run_at


@pytest.mark.parametrize(
    ("delay", "fields", "message"),
    [
        ("soon", {}, "delay: 'soon' is not valid; give a duration such as"),
        ("", {}, "delay: '' is not valid"),
        (-5, {}, "delay: '-5' is not valid"),
        (float("nan"), {}, "delay: 'nan' is not valid"),
        ("400d", {}, "delay: '400d' is more than 366d; for a later start, give the time as the task's `schedule`"),
        ("1h", {"schedule": "every 5m"}, "delay: cannot be combined with the task's schedule 'every 5m'; remove one"),
    ],
)
def test_an_invalid_delay_is_explained(node: RunningNode, delay: Any, fields: dict[str, str], message: str) -> None:
    with pytest.raises(ProblemError) as refused:
        Client(node.url).submit({**SMALL_TASK, **fields}, delay=delay)
    is_malformed = "is not valid" in message
    assert refused.value.problem.status == (400 if is_malformed else 422)
    assert refused.value.problem.detail.startswith(message)


def test_a_delay_needs_no_upgraded_mesh(node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(node.app.health), "_list_outdated_nodes", lambda *_: ["old"])
    node.app.health.outdated_nodes = ["old"]
    try:
        assert Client(node.url).submit(SMALL_TASK, delay="1h")[0].state == "pending"
        assert Client(node.url).submit({**SMALL_TASK, "name": "mixed"}, delay="1h")[0].state == "pending"
    finally:
        monkeypatch.undo()
        node.app.health.outdated_nodes = []


async def test_any_node_recognises_a_delayed_submit_over_plain_http(tmp_path: Path) -> None:
    body = 'source = { plugin = "bench", records = 7 }\nsink = { plugin = "discard" }'
    async with (
        run_node(tmp_path, "a") as (a, _),
        run_node(tmp_path, "b", a) as (b, _),
        aiohttp.ClientSession() as http,
    ):
        await wait_until_ready(a, b)
        token = a.api_token.path.read_text().strip()

        async def post_task(url: str, key: str) -> tuple[int, dict[str, Any]]:
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/toml", "Idempotency-Key": key}
            async with http.post(f"{url}/v1/tasks?delay=10m", data=body, headers=headers) as response:
                return response.status, await response.json()

        created, task = await post_task(a.url, "in-turn")
        known, repeated = await post_task(b.url, "in-turn")
        assert (created, known) == (201, 200)
        assert (repeated["id"], repeated["spec"]) == (task["id"], task["spec"])

        answers = await asyncio.gather(*(post_task(url, "at-once") for url in [a.url, b.url] * 3))
        assert {status for status, _ in answers} <= {200, 201}
        assert len({task["id"] for _, task in answers}) == 1


def test_a_client_works_in_one_loop_after_another(node: RunningNode) -> None:
    """The client is never closed. A connection that outlived its loop would warn, and so fail the test."""
    client = AsyncClient(node.url)
    loops = weakref.WeakSet[asyncio.AbstractEventLoop]()

    async def count_nodes() -> int:
        loops.add(asyncio.get_running_loop())
        return len((await client.get_cluster()).nodes)

    assert [asyncio.run(count_nodes()) for _ in range(3)] == [1, 1, 1]
    gc.collect()
    assert len(loops) <= 1, "the client keeps loops that have ended"
    client = AsyncClient(node.url)
    gc.collect()


def test_a_client_works_in_two_threads_at_once(node: RunningNode) -> None:
    client = AsyncClient(node.url)
    [task] = Client(node.url).submit(SMALL_TASK, delay="1h")
    is_waiting = threading.Event()

    async def wait_for_end() -> str:
        result = await client.wait([task], timeout=HANG_TIMEOUT, check=False, on_progress=lambda _: is_waiting.set())
        return result.state

    async def close_and_cancel() -> None:
        async with client:
            await client.get_task(task.id)
        await client.control_task(task.id, "cancel")

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(asyncio.run, wait_for_end())
        assert is_waiting.wait(HANG_TIMEOUT)
        asyncio.run(close_and_cancel())
        assert waiting.result() == "cancelled"
