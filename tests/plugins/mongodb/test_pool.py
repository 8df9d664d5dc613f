"""The clients that the MongoDB sinks of a worker share. The server's own count of connections is the judge."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from pymongo import MongoClient

from collect_node.plugin import Batch, Checkpoint, Permanent, Retryable, RunSummary, SinkContext
from collect_node.plugin.testing import make_context
from collect_node.schema.access import TenantPolicy
from collect_node.schema.connections import SshTunnel
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import Sandboxes
from plugins.mongodb import pool
from plugins.mongodb.sink import MongoSink
from plugins.shared.network.net import NetworkRules, Route
from plugins.shared.network.pools import close_pools
from plugins.shared.network.tunnel import Tunnel
from tests.support.ports import reserve_ports
from tests.support.servers import run_mongodb

pytestmark = [
    pytest.mark.slow,
    # The driver forgets a socket if its client is closed while it connects.
    pytest.mark.filterwarnings("ignore:Exception ignored in. <socket:pytest.PytestUnraisableExceptionWarning"),
]

LOCAL = NetworkRules(allow=["127.0.0.0/8"])
Admin = MongoClient[dict[str, Any]]


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Admin]:
    """The administrator of a server that requires a login."""
    with run_mongodb(tmp_path_factory.mktemp("pool"), "--auth", standalone=True) as url:
        with Admin(url) as first:
            first.admin.command("createUser", "root", pwd="root", roles=["root"])
        with Admin(url, username="root", password="root") as client:
            yield client


class Worker:
    """Runs small tasks as one worker process does. It has its own database, and a user of the same name."""

    def __init__(self, admin: Admin) -> None:
        self.admin = admin
        self.name = f"pool_{uuid.uuid4().hex[:8]}"
        self.database = admin[self.name]
        self.shared: dict[Any, Any] = {}
        assert admin.address is not None
        self.port = admin.address[1]
        self.url = f"mongodb://{self.name}@127.0.0.1:{self.port}/{self.name}?appName={self.name}"
        self.create_user()

    def create_user(self) -> None:
        self.database.command("createUser", self.name, pwd="old", roles=["readWrite"])

    def change_password(self) -> None:
        self.database.command("updateUser", self.name, pwd="new")

    @contextlib.asynccontextmanager
    async def open_sink(self, network: NetworkRules = LOCAL, **options: Any) -> AsyncIterator[MongoSink]:
        given = MongoSink.Options(**{"url": self.url, "password": "old", "collection": "items", **options})
        sink = MongoSink()
        await sink.initialize(replace(make_context(given), network=network, shared=self.shared))
        try:
            await sink.read_history("task")
            yield sink
        finally:
            await sink.shutdown()

    async def run_task(self, number: int = 0, network: NetworkRules = LOCAL, **options: Any) -> None:
        async with self.open_sink(network, **options) as sink:
            await store_document(sink, number)

    def count_opened(self) -> int:
        return int(self.admin.admin.command("serverStatus")["connections"]["totalCreated"])

    def list_connections(self) -> set[int]:
        """List the ids of the open connections of this worker."""
        steps: list[dict[str, Any]] = [
            {"$currentOp": {"allUsers": True, "idleConnections": True}},
            {"$match": {"appName": self.name}},
        ]
        return {entry["connectionId"] for entry in self.admin.admin.aggregate(steps)}

    async def wait_until_disconnected(self) -> None:
        async with asyncio.timeout(60):
            while self.list_connections():
                await asyncio.sleep(0.02)


async def store_document(sink: MongoSink, number: int) -> None:
    task = uuid.uuid4().hex
    start = await sink.open(SinkContext(task=task, run="1", shard="0", key=("id",), mode="upsert"))
    await sink.write(Batch("", [{"id": number}], start.position, 1))
    await sink.commit(start.position, Checkpoint(1, 1))
    await sink.publish(RunSummary(task=task, run="1", shards=("0",), key=("id",)))


@pytest.fixture
async def worker(admin: Admin, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Worker]:
    monkeypatch.setattr(pool, "LINGER", 600)
    monkeypatch.setattr(pool, "MAX_LIFETIME", 600)
    worker = Worker(admin)
    yield worker
    await close_pools(worker.shared)
    await worker.wait_until_disconnected()


@pytest.mark.core
async def test_small_tasks_share_connections(worker: Worker) -> None:
    before = worker.count_opened()
    for first in range(0, 24, 4):
        await asyncio.gather(*(worker.run_task(number) for number in range(first, first + 4)))
    assert worker.count_opened() - before < 12  # one for each concurrent task, and the driver's monitors
    assert sorted(worker.database.items.distinct("id")) == list(range(24))


async def test_another_password_gets_no_open_connection(worker: Worker) -> None:
    await worker.run_task(1)
    for password in ("wrong", None):
        with pytest.raises(Permanent) as caught:
            await worker.run_task(2, password=password)
        assert caught.value.code == "credentials"

    worker.change_password()
    await worker.run_task(3, password="new")
    assert sorted(worker.database.items.distinct("id")) == [1, 3]


async def test_an_old_password_expires_although_its_client_is_busy(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "MAX_LIFETIME", 0)
    async with worker.open_sink() as running:
        worker.change_password()
        with pytest.raises(Permanent, match="refused the login"):
            await worker.run_task(1)
        await store_document(running, 2)
    await worker.wait_until_disconnected()
    assert worker.database.items.distinct("id") == [2]


async def test_a_dropped_user_is_refused_at_once_and_can_return(worker: Worker) -> None:
    await worker.run_task(1)
    worker.database.command("dropUser", worker.name)
    with pytest.raises(Permanent):
        await worker.run_task(2)
    await worker.wait_until_disconnected()

    worker.create_user()
    await worker.run_task(3)
    assert sorted(worker.database.items.distinct("id")) == [1, 3]


async def test_tenants_share_nothing_and_lose_a_withdrawn_network(worker: Worker, tmp_path: Path) -> None:
    sandboxes = Sandboxes(FolderRoots({"default": tmp_path}), LOCAL)
    granted = TenantPolicy(networks=("127.0.0.1/32",))
    await worker.run_task(1, sandboxes.ensure_sandbox("ann", granted).network)
    before = worker.count_opened()
    await worker.run_task(2, sandboxes.ensure_sandbox("bob", granted).network)
    assert worker.count_opened() - before >= 2  # a client of its own: a monitor and a login

    with pytest.raises(Permanent, match="which is loopback"):
        await worker.run_task(3, sandboxes.ensure_sandbox("ann", TenantPolicy()).network)
    assert sorted(worker.database.items.distinct("id")) == [1, 2]
    await sandboxes.close()


async def test_the_address_is_checked_for_each_task(worker: Worker) -> None:
    rules = NetworkRules(allow=["127.0.0.0/8"])
    await worker.run_task(1, rules)
    rules.allow = ()  # as if the name of the host now led to another address
    with pytest.raises(Permanent, match="which is loopback"):
        await worker.run_task(2, rules)


async def test_a_tunnel_is_shared_only_under_its_own_rules(worker: Worker, sshd: SshTunnel) -> None:
    def build_rules(ssh: SshTunnel) -> NetworkRules:
        rules = NetworkRules()
        rules.route = Route("127.0.0.1", worker.port, Tunnel(ssh, LOCAL))
        return rules

    rules = build_rules(sshd)
    assert rules.route.tunnel is not None
    with contextlib.closing(rules.route.tunnel):
        before = worker.count_opened()
        for number in range(6):
            await worker.run_task(number, rules)
        assert worker.count_opened() - before < 6  # a probe, the driver's monitors and a login

        with pytest.raises(Permanent, match="which is loopback"):
            await worker.run_task(6, NetworkRules())
        with pytest.raises(Retryable, match="cannot connect to the SSH server"):
            await worker.run_task(7, build_rules(replace(sshd, port=reserve_ports(1))))
        await close_pools(worker.shared)


async def test_an_idle_client_is_closed(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "LINGER", 0.01)
    async with worker.open_sink() as running:
        await worker.run_task(1)
        await asyncio.sleep(0.05)
        await store_document(running, 2)
        assert worker.list_connections()
    await worker.wait_until_disconnected()


async def test_few_clients_stay_idle(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "MAX_IDLE_CLIENTS", 1)
    await worker.run_task(1)
    await worker.run_task(2, url=f"{worker.url}-other")
    await worker.wait_until_disconnected()


async def test_the_client_of_a_cancelled_task_is_closed_after_the_others(worker: Worker) -> None:
    async with worker.open_sink() as running:
        async with worker.open_sink() as cancelled:
            stall = {"failCommands": ["find"], "appName": worker.name, "blockConnection": True, "blockTimeMS": 2000}
            worker.admin.admin.command("configureFailPoint", "failCommand", mode={"times": 1}, data=stall)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2):
                    await cancelled.read_history("task")
        await store_document(running, 2)
    await worker.wait_until_disconnected()


async def test_a_client_serves_no_more_sinks_than_it_has_connections(worker: Worker) -> None:
    url = f"{worker.url}&maxPoolSize=1"
    async with worker.open_sink(url=url):
        before = worker.count_opened()
        await worker.run_task(1, url=url)
        assert worker.count_opened() - before >= 2


async def test_a_small_task_does_not_read_the_states_of_all_others(worker: Worker) -> None:
    await worker.run_task(1)
    earlier = [f"earlier-{number:032}" for number in range(2000)]
    states = [{"_id": f"{task} items", "task": task, "collection": "items", "min_documents": 1} for task in earlier]
    worker.database["_collect_tasks"].insert_many(states)

    worker.database.command("profile", 2)
    await worker.run_task(2)
    requests = worker.database["system.profile"].find({"appName": worker.name})
    assert 0 < sum(request.get("responseLength", 0) for request in requests) < 40_000


async def test_an_old_password_expires_between_two_groups(worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    """One sink commits all groups for as long as tasks are waiting."""
    monkeypatch.setattr(pool, "MAX_LIFETIME", 0)
    async with worker.open_sink() as committing:
        await committing.commit_many([])
        worker.change_password()
        with pytest.raises(Permanent, match="refused the login"):
            await committing.read_history("task")
