"""A real `ServiceHost` around the core of a harness, for tests of services.

The harness keeps time and carries out the core's effects, so a test decides what happens, and when. Log, archive and
data directory are real.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any, cast

from gossip.identity import NodeId
from node.api.app import create_app
from node.api.server import HttpServer
from node.base.data_directory import DataDirectory
from node.config.config import load_config
from node.execution.host.roots import FolderRoots
from node.execution.host.secrets import Secrets
from node.execution.workers.watchdog import MemoryLimits
from node.mesh.membership.membership import Membership
from node.runtime.compaction import CompactionPolicy, Compactor
from node.runtime.driver import CoreDriver
from node.runtime.events import EventStream
from node.runtime.health import NodeHealth
from node.runtime.locks import Locks
from node.runtime.settings import MeshSettings
from node.runtime.storage import Storage
from node.runtime.task_index import TaskCounts
from node.security.access_tokens import AccessTokens
from node.security.keyring import KeyRing
from node.security.keys import generate_cluster_key
from node.security.roster import Roster
from node.security.setting_history import Revisions
from node.security.shared_records import R, SharedRecords
from node.service import BackgroundTasks, Service, ServiceHost, make_services
from node.services.catalog import SERVICES
from plugins.shared.network.net import NetworkRules
from state.storage.archive import ArchiveRow, compress_facts
from tests.node.core.harness import CoreHarness
from tests.node.fake_plugins import registry
from tests.node.wire import FakeRpcNetwork


class HarnessDriver(CoreDriver):
    """`wait`: what happens while a write waits for disks."""

    def __init__(self, harness: CoreHarness, data: Path, wire: FakeRpcNetwork, wait: Callable[[], None]) -> None:
        """Call it on the running loop."""
        storage = Storage(data)
        super().__init__(
            harness.core, storage, CompactionPolicy(), on_notice=harness.notices.append,
            send=partial(wire.send, harness.name),
        )  # fmt: skip
        wire.nodes[harness.name] = self.rpc
        harness.core._read_archived = storage.submissions.take_intact_facts
        self._harness, self._wait = harness, wait
        self._loop = asyncio.get_running_loop()
        self.load_state(data)
        storage.start()

    def flush(self) -> None:
        self._harness.flush()

    def write_facts(self, slot: int, facts: Iterable[Any], *, disks: int = 2) -> "asyncio.Future[int]":
        write_id = self.core.write_facts(slot, list(facts), self._harness.now, self._harness.wall, disks=disks)
        self.flush()
        return self._loop.create_task(self._wait_until_settled(write_id))

    async def _wait_until_settled(self, write_id: int) -> int:
        while write_id not in self._harness.levels:
            await asyncio.sleep(0)
            self._wait()
        return self._harness.levels[write_id]


class FakeMembership:
    """The membership of a node without peers."""

    alive = True

    def __init__(self, retire: Callable[[NodeId], None] | None = None) -> None:
        self.retire_member = retire
        self.welcomed_at: dict[NodeId, float] = {}

    async def run_enrollment(self, act: Callable[["FakeMembership"], Any]) -> Any:
        return await act(self)

    async def share_records(self, commons: SharedRecords[R], *records: R) -> None:
        commons.merge_records(records, time.time())


def archive_submission(compactor: Compactor, slot: int, submission: str) -> None:
    """Move a submission into the archive, in whatever state its tasks are."""
    tenant = compactor.core.replicator.ensure_ledger(slot).submissions[submission].tenant
    facts = compactor.core.replicator.compact_slot(slot, [submission], [])[submission]
    compactor.submissions.put(
        slot, ArchiveRow(submission, 1, False, tenant, None, {"succeeded": 1}, compress_facts(facts))
    )


@asynccontextmanager
async def open_host(
    harness: CoreHarness,
    folder: Path,
    wire: FakeRpcNetwork | None = None,
    *,
    wait: Callable[[], None] | None = None,
    retire: Callable[[NodeId], None] | None = None,
) -> AsyncIterator[ServiceHost]:
    """`folder`: the root of its tasks. `wait`: see `HarnessDriver`; by default time passes. `retire_member`: called for
    each node that membership is to retire; membership itself needs sockets, so the host has none.
    """
    config = load_config(None, {}, {"node.data_dir": str(folder / f".{harness.name}")}, cwd=folder)
    with closing(DataDirectory(config.node.data_dir)) as data:
        driver = HarnessDriver(harness, data.path, wire or FakeRpcNetwork(), wait or harness.advance)
        plugins, roots, roster = registry(), FolderRoots({"default": folder}), Roster()
        secrets = Secrets(data.path / "secrets")
        health = NodeHealth(
            config, "1.2.3", "", registry=plugins, roots=roots, secrets=secrets,
            driver=driver, data=data, members=roster.list_entries,
        )  # fmt: skip
        try:
            yield ServiceHost(
                config=config,
                settings=MeshSettings(harness.name, Revisions(), cast(Membership, FakeMembership())),
                version="1.2.3",
                mesh_id="mesh",
                data=data.path,
                core=harness.core,
                driver=driver,
                counts=TaskCounts(driver.index),
                membership=cast(Membership, FakeMembership(retire)),
                roster=roster,
                ring=KeyRing(generate_cluster_key()),
                health=health,
                events=EventStream(),
                locks=Locks(harness.core, driver),
                registry=plugins,
                roots=roots,
                secrets=secrets,
                access=AccessTokens(),
                shared_records={kind: kind() for service in SERVICES for kind in service.shared_records},
                rules=NetworkRules(),
                count_refused=lambda: 0,
                notices=tuple,
                run_in_worker=cast(Any, None),  # a harness runs no plugins
                list_blocks=lambda _: [],
                plugin_counts=dict,
                measure_cpu_seconds=float,
                memory=MemoryLimits(),
            )
        finally:
            await driver.close()


@asynccontextmanager
async def serve_services(host: ServiceHost, services: Iterable[type[Service]] = SERVICES) -> AsyncIterator[HttpServer]:
    """Run these services on the host, and answer HTTP requests on loopback."""
    make_services(services, host)
    background = BackgroundTasks()
    for service in host.services:
        background.spawn_task(service.run())
    app = create_app(
        [route for service in host.services for route in service.list_routes()],
        node_id=host.core.me, version=host.version,
    )  # fmt: skip
    server = await HttpServer.bind("127.0.0.1", 0)
    await server.serve(app)
    try:
        yield server
    finally:
        await server.stop()
        await background.stop()


def get_server_url(server: HttpServer) -> str:
    return f"http://127.0.0.1:{server.address[1]}"
