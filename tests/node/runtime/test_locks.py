"""Locks as users and plugins see them, in the node and in worker processes, on a real mesh of one node."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from collect_node.plugin import Retryable
from gossip.identity import NodeId
from node.base.calls import Ask, find_handlers
from node.base.clock import read_boottime
from node.base.problems import Refused
from node.core.protocol.jobs import JobReport
from node.execution.host.plugin_context import TaskLocks
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.runner import Runner
from node.runtime.locks import Locks
from plugins.shared.network.net import NetworkRules
from tests.node.execution.conftest import job
from tests.node.execution.samples import registry
from tests.node.runtime.alone import open_lone_locks
from tests.node.wire import FakeRpcNetwork
from tests.support.waiting import HANG_TIMEOUT, wait_until


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The clock of the locks stands still, so that none expires on a busy machine."""
    mock_clock = Mock(return_value=read_boottime())
    monkeypatch.setattr("time.clock_gettime", mock_clock)
    return mock_clock


def ask_of(locks: Locks) -> Ask:
    return FakeRpcNetwork().add_node(NodeId("a" * 16), find_handlers(locks)).call_local


async def test_a_lock_has_one_holder_and_increasing_fencing_tokens(tmp_path: Path) -> None:
    async with open_lone_locks(tmp_path) as locks:
        first = await locks.acquire("t", "x", holder="alice", ttl=60, key="k1")
        again = await locks.acquire("t", "x", holder="alice", ttl=60, key="k1")
        assert (again.token or 0) > (first.token or 0)
        with pytest.raises(Refused) as caught:
            await locks.acquire("t", "x", holder="bob", ttl=60, key="k2")
        assert caught.value.problem.status == 409
        assert caught.value.retry_after
        other = await locks.acquire("u", "x", holder="bob", ttl=60, key="k2")
        assert other.held, "tenants do not share locks"
        with pytest.raises(Refused) as caught:
            await locks.renew("t", "x", token=first.token or 0, holder="", ttl=60)
        assert caught.value.problem.type.endswith("lock-lost")
        renewed = await locks.renew("t", "x", token=again.token or 0, holder="", ttl=90)
        assert (renewed.holder, renewed.token) == ("alice", again.token)
        assert renewed.expires_in > 60
        await locks.release("t", "x", token=again.token or 0)
        assert not (await locks.read("t", "x")).held
        with pytest.raises(Refused):
            await locks.release("t", "x", token=again.token or 0)
        later = await locks.acquire("t", "x", holder="bob", ttl=1, key="k3")
        assert (later.token or 0) > (again.token or 0)


async def test_a_restart_forgets_no_promise(tmp_path: Path) -> None:
    async with open_lone_locks(tmp_path) as locks:
        first = await locks.acquire("t", "x", holder="alice", ttl=60, key="k1")
    async with open_lone_locks(tmp_path, boot=2) as locks:
        with pytest.raises(Refused) as caught:
            await locks.acquire("t", "x", holder="bob", ttl=60, key="k2")
        assert caught.value.problem.status == 409
        await locks.release("t", "x", token=first.token or 0)
        second = await locks.acquire("t", "x", holder="bob", ttl=60, key="k2")
        assert (second.token or 0) > (first.token or 0)


async def test_a_plugin_holds_a_lock_while_its_block_runs(
    tmp_path: Path, clock: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    end, over = clock() + 2.2, asyncio.Event()

    async def sleep(seconds: float) -> None:
        if clock() >= end:
            over.set()
            await asyncio.Event().wait()
        clock.return_value += seconds

    monkeypatch.setattr(
        "node.execution.host.plugin_context.asyncio",
        Mock(wraps=asyncio, sleep=sleep, CancelledError=asyncio.CancelledError),
    )
    async with open_lone_locks(tmp_path) as locks:
        own_locks = TaskLocks(ask_of(locks), "t", lambda: "task 1")
        others = TaskLocks(ask_of(locks), "t", lambda: "task 2")
        async with own_locks.hold("x", ttl=1) as lock:
            await asyncio.wait_for(over.wait(), HANG_TIMEOUT)  # it is renewed meanwhile
            lock.require_held()
            seen = await locks.read("t", "x")
            assert (seen.holder, seen.token) == ("task 1", lock.number)
            with pytest.raises(Retryable) as caught:
                async with others.hold("x", wait=0):
                    raise AssertionError("two hold one lock")
            assert caught.value.code == "locked"
        assert not (await locks.read("t", "x")).held
        async with others.hold("x") as later:
            assert later.number > lock.number


async def test_a_plugin_learns_that_its_lock_is_lost(tmp_path: Path) -> None:
    async with open_lone_locks(tmp_path) as locks:
        own_locks = TaskLocks(ask_of(locks), "t", lambda: "task 1")
        with pytest.raises(Retryable) as caught:  # noqa: PT012 -- the end of the block raises
            async with own_locks.hold("x", ttl=1) as lock:
                await locks.release("t", "x", token=lock.number)
                taken = await locks.acquire("t", "x", holder="bob", ttl=60, key="k")
                await wait_until(lambda: lock.lost, "the renewal is refused")
        assert caught.value.code == "lock-lost"
        assert (await locks.read("t", "x")).token == taken.token


@pytest.mark.costly
@pytest.mark.parametrize("source", ["locked", "locked-heavy"])
async def test_locks_reach_plugins_on_the_loop_and_in_workers(tmp_path: Path, source: str) -> None:
    async with open_lone_locks(tmp_path) as locks:
        ended: asyncio.Future[JobReport] = asyncio.get_running_loop().create_future()

        def on_report(report: object) -> None:
            assert isinstance(report, JobReport)
            if report.state != "progress":
                ended.set_result(report)

        runner = Runner(
            registry=registry(), roots=FolderRoots({"default": tmp_path}), secrets=Secrets(tmp_path),
            network=NetworkRules(), on_report=on_report, log=lambda *_, **__: None, workers=1,
            worker_registry="tests.node.execution.samples:registry", ask=ask_of(locks),
        )  # fmt: skip
        await runner.start()
        runner.submit_job(job({"plugin": source, "total": 3}, {"plugin": "file", "path": "out.json"}))
        report = await asyncio.wait_for(ended, HANG_TIMEOUT)
        assert (report.state, report.counts.written) == ("done", 3), report.error
        await runner.close()
        after = await locks.acquire("default", "count", holder="bob", ttl=60, key="k")
        assert (after.token or 0) > 1, "the plugin never had the lock"
