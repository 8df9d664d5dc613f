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
from node.core.user_facts import Origin
from node.runtime.compaction import Pace
from node.runtime.driver import CoreDriver
from node.runtime.locks import Locks
from node.runtime.storage import Storage
from tests.node.core.harness import member, spec
from tests.node.wire import Wire

A = NodeId("a")


class NoJobs:
    """Takes jobs and never starts them."""

    def submit_many(self, jobs: Iterable[Job]) -> None: ...
    def stop_job(self, key: JobKey, *, drain: bool) -> None: ...
    def pace_job(self, key: JobKey, rate: float) -> None: ...


class LoneNode:
    """Node `a`. Its data directory is `data`; the next start needs a higher `boot`. `wire`: carries its calls."""

    def __init__(self, data: Path, boot: int = 1, *, salvage: bool = False, wire: Wire | None = None) -> None:
        wire = wire or Wire()
        rng = random.Random(boot)
        self.storage = Storage(data, salvage=salvage)
        self.core = Core(
            A, Boot(boot), CoreConfig(slots=8, leases=LeaseConfig.local()), rng=rng,
            client_id=lambda: rng.getrandbits(52), sharded=lambda _: True,
            load_archived=self.storage.batches.load, founded=True,
        )  # fmt: skip
        self.driver = CoreDriver(self.core, self.storage, Pace(), send=partial(wire.send, A), on_notice=lambda _: None)
        wire.nodes[A] = self.driver.rpc
        self.driver.load(data)

    def start(self) -> None:
        self.driver.start(NoJobs())

    async def submit(self, key: str) -> None:
        """Return when the task is on the disk."""
        (group,) = user_facts.group([spec("many")], tenant="t", key=key, region="local", name=None, slots=8)
        origin = Origin(node=A, writer=self.core.writer)
        facts = user_facts.submit_facts(group, origin, tenant="t", key=key, now_ms=1)
        assert await self.driver.write(group.slot, facts) == 1

    def contents(self) -> dict[int, bytes]:
        """Slot -> hash of what the node knows of it."""
        ledgers = self.core.replicator.ledgers
        return {slot: ledger.content_hash() for slot, ledger in ledgers.items() if ledger.heads}


async def restarted(data: Path, *, salvage: bool = False) -> dict[int, bytes]:
    """The contents after the next start."""
    node = LoneNode(data, boot=2, salvage=salvage)
    assert node.driver.behind() == []
    contents = node.contents()
    node.start()
    await node.driver.close()
    return contents


@asynccontextmanager
async def lone_locks(data: Path, boot: int = 1) -> AsyncIterator[Locks]:
    """The locks of such a node."""
    node = LoneNode(data, boot)
    node.start()
    node.driver.members({A: member("a")})
    yield Locks(node.core, node.driver)
    await node.driver.close()
