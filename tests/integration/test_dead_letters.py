"""A real node lists each dead letter once, wherever an attempt ends and whichever report is lost."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from collect_node import AsyncClient, ClientError
from node.base.problems import Refused, build_refusal
from node.core.protocol.jobs import BundleReport, JobReport, ProgressReport
from node.execution.host.plugin_host import Cadence
from node.execution.workers.runner import Runner
from node.services.tasks.storage.dead_letters import LetterWrites, WriteDeadLetters
from tests.integration.letter_plugins import SinkFolder, build_registry
from tests.node.running import RunningNode, install_plugins, wait_for_task, wait_until_ready
from tests.support.waiting import HANG_TIMEOUT


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with install_plugins(build_registry), pytest.MonkeyPatch.context() as patch:
        patch.setattr("node.execution.workers.runner.Cadence", lambda: Cadence(commit_seconds=600))
        new_node = RunningNode(tmp_path_factory.mktemp("node"))
    with closing(new_node):
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
async def client(node: RunningNode) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url]) as api_client:
        yield api_client


@pytest.fixture
def store(tmp_path: Path) -> SinkFolder:
    return SinkFolder(tmp_path)


async def submit_task(
    client: AsyncClient, store: SinkFolder, plugin: str, *, attempts: int = 2, room: int = 100, **more: Any
) -> str:
    task = {
        "source": {"plugin": plugin, "total": 6, "size": 2, "bad": [2]},
        "sink": {"plugin": "memory", "store": str(store.path), "refuse": [4], "room": room},
        "retry": {"strategy": "fixed", "delay": 0.01, "attempts": attempts},
    }
    return (await client.submit_task(task | more)).id


async def assert_each_letter_once(client: AsyncClient, task: str, store: SinkFolder) -> None:
    ended = await wait_for_task(client, task)
    letters = (await client.list_dead_letters(task)).items
    assert sorted(str(letter.record) for letter in letters) == ["bad 2 ", "{'n': 4}"]
    assert store.read_records() == [1, 3, 5, 6]
    assert ended.run is not None
    assert (ended.state, ended.run.records.read, ended.run.records.dead) == ("partial", 6, 2)


@pytest.mark.parametrize("step", ["commit", "committed"])
@pytest.mark.parametrize("plugin", ["steady", "unsteady"])
async def test_letters_are_listed_once_if_an_attempt_fails_at_its_commit(
    client: AsyncClient, store: SinkFolder, plugin: str, step: str
) -> None:
    store.fail_once(step)
    await assert_each_letter_once(client, await submit_task(client, store, plugin), store)


async def test_a_planned_run_counts_letters_that_were_not_reported(client: AsyncClient, store: SinkFolder) -> None:
    store.fail_once("committed")
    await assert_each_letter_once(client, await submit_task(client, store, "sharded", limits={"shards": 1}), store)


@pytest.mark.parametrize("step", ["commit", "committed"])
async def test_letters_that_are_found_again_count_once(client: AsyncClient, store: SinkFolder, step: str) -> None:
    store.fail_once(step)
    await assert_each_letter_once(client, await submit_task(client, store, "steady", errors={"max": 2}), store)


async def test_a_simple_task_obeys_its_limit_of_letters(client: AsyncClient, store: SinkFolder) -> None:
    ended = await wait_for_task(client, await submit_task(client, store, "steady", errors={"max": 1}))
    assert ended.state == "failed"


async def test_a_run_fails_at_its_commit_and_is_retried(client: AsyncClient, store: SinkFolder) -> None:
    store.fail_once("commit")
    task = await submit_task(client, store, "unsteady", attempts=1)
    assert (await wait_for_task(client, task)).state == "failed"
    await client.control_task(task, "retry")
    await assert_each_letter_once(client, task, store)


async def test_a_replay_does_not_take_the_place_of_a_failed_run(client: AsyncClient, store: SinkFolder) -> None:
    store.fail_once("commit")
    task = await submit_task(client, store, "steady", attempts=1)
    assert (await wait_for_task(client, task)).state == "failed"
    with pytest.raises(ClientError, match=f"finish it with `collect task retry {task}`"):
        await client.control_task(task, "retry", {"dead_letters": True})

    await client.control_task(task, "retry")
    await assert_each_letter_once(client, task, store)
    await client.control_task(task, "retry", {"dead_letters": True})


async def test_letters_are_listed_once_if_progress_reports_are_lost(
    node: RunningNode, client: AsyncClient, store: SinkFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So it is while the steward is dead, and the shard goes on at another node."""
    runner = node.app.driver._runner
    assert isinstance(runner, Runner)
    deliver = runner._on_report

    def drop_progress(report: JobReport | BundleReport) -> None:
        if not isinstance(report, ProgressReport):
            deliver(report)

    monkeypatch.setattr(runner, "_on_report", drop_progress)
    await assert_each_letter_once(client, await submit_task(client, store, "steady", room=1), store)


async def test_no_commit_while_no_replica_takes_the_letters(
    client: AsyncClient, store: SinkFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def disk_is_full(*_: object) -> None:
        raise build_refusal(507, "disk", "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr("node.services.tasks.storage.dead_letters.LetterWrites._write_fact", disk_is_full)
        task = await submit_task(client, store, "unsteady")
        async with asyncio.timeout(HANG_TIMEOUT):
            while "the disk is full" not in str(await client.list_errors(task)):
                await asyncio.sleep(0.02)
        assert store.read_records() is None
    await assert_each_letter_once(client, task, store)


async def test_a_node_that_has_lost_the_shard_adds_no_letter(
    client: AsyncClient, store: SinkFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, refusals = LetterWrites._send_to_replica, []

    async def after_a_stale_node(self: LetterWrites, call: WriteDeadLetters) -> None:
        delivered = structs.replace(call.letters[0], id="stale", record={"n": 1})
        try:
            await send(self, structs.replace(call, node="stale", letters=[delivered]))
        except Refused as refused:
            refusals.append(refused.problem.status)
        await send(self, call)

    monkeypatch.setattr(LetterWrites, "_send_to_replica", after_a_stale_node)
    await assert_each_letter_once(client, await submit_task(client, store, "sharded", limits={"shards": 1}), store)
    assert refusals == [409]
