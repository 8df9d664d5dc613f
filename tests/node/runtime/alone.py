"""A node that is alone in its mesh, with its real log, archive, promises and event loop. It runs no jobs."""

import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from gossip.identity import Boot, NodeId
from node.core import user_facts
from node.core.machine import Core, CoreConfig
from node.core.protocol.jobs import Job, JobKey
from node.core.quorum.quorum import LeaseConfig
from node.core.user_facts import SubmitOrigin
from node.runtime.compaction import CompactionPolicy
from node.runtime.driver import CoreDriver
from node.runtime.locks import Locks
from node.runtime.storage import Storage
from tests.node.core.harness import make_member, make_spec
from tests.node.wire import FakeRpcNetwork

A = NodeId("a")


class IdleRunner:
    """Takes jobs and never starts them."""

    def submit_jobs(self, jobs: Iterable[Job]) -> None: ...
    def stop_job(self, key: JobKey, *, drain: bool) -> None: ...
    def finish_job(self, key: JobKey) -> None: ...
    def set_job_rate(self, key: JobKey, rate: float) -> None: ...


class LoneNode:
    """Node `a`. Its data directory is `data`; the next start needs a higher `boot`. `wire`: carries its calls."""

    def __init__(self, data: Path, boot: int = 1, *, salvage: bool = False, wire: FakeRpcNetwork | None = None) -> None:
        wire = wire or FakeRpcNetwork()
        rng = random.Random(boot)
        self.storage = Storage(data, salvage=salvage)
        self.core = Core(
            A, Boot(boot), CoreConfig(slots=8, leases=LeaseConfig.local()), rng=rng,
            client_id=lambda: rng.getrandbits(52), sharded=lambda _: True,
            load_archived=self.storage.submissions.take_intact_facts, founded=True,
        )  # fmt: skip
        self.driver = CoreDriver(
            self.core, self.storage, CompactionPolicy(), send=partial(wire.send, A), on_notice=lambda _: None
        )
        wire.nodes[A] = self.driver.rpc
        self.driver.load_state(data)

    def start(self) -> None:
        self.driver.start(IdleRunner())

    async def submit(self, key: str) -> None:
        """Return when the task is on the disk."""
        (group,) = user_facts.split_submit([make_spec("many")], tenant="t", key=key, region="local", name=None, slots=8)
        origin = SubmitOrigin(node=A, writer=self.core.writer)
        facts = user_facts.build_submit_facts(group, origin, tenant="t", key=key, now_ms=1)
        assert await self.driver.write_facts(group.slot, facts) == 1

    def get_ledger_hashes(self) -> dict[int, bytes]:
        """Slot -> hash of what the node knows of it."""
        ledgers = self.core.replicator.ledgers
        return {slot: ledger.hash_content() for slot, ledger in ledgers.items() if ledger.heads}


async def restart_and_hash(data: Path, *, salvage: bool = False) -> dict[int, bytes]:
    """Start the node again, and return the hashes of its ledgers."""
    node = LoneNode(data, boot=2, salvage=salvage)
    assert node.driver.list_log_gaps() == []
    contents = node.get_ledger_hashes()
    node.start()
    await node.driver.close()
    return contents


@asynccontextmanager
async def open_lone_locks(data: Path, boot: int = 1) -> AsyncIterator[Locks]:
    """The locks of such a node."""
    node = LoneNode(data, boot)
    node.start()
    node.driver.update_members({A: make_member("a")})
    yield Locks(node.core, node.driver)
    await node.driver.close()
