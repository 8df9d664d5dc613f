"""A real node in the process of the tests. Many share it: give your tasks names, tenants and folders of their own."""

import asyncio
import contextlib
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

import pytest
import structlog

from collect_node import AsyncClient
from collect_node.schema.tasks import TERMINAL, Task
from node.config.config import KEYS, Config, load_config
from node.mesh.membership import membership
from node.runtime import health
from node.service import Service
from node.services.catalog import SERVICES
from node.startup.app import NodeApp
from plugins.catalog.registry import Registry
from tests.scenarios.mesh import make_member_token
from tests.support.waiting import HANG_TIMEOUT, NEVER, wait_until

T = TypeVar("T")
FLAGS = {name for name, key in KEYS.items() if key.flag}

# These nodes share the interpreter with the tests, whose imports and computations delay their loops for seconds on a
# busy host. These two watchdogs would then make a node give up its slots and restart its runs in the middle of a test.
health.MAX_LOOP_LAG = NEVER
health.BUSY_LAG = NEVER
membership.HEARTBEAT_CHECK_INTERVAL = NEVER


def make_local_config(
    root: Path, name: str, settings: Mapping[str, str] = MappingProxyType({}), file: Path | None = None
) -> Config:
    """Configure a node on free local ports. Its tasks read and write below `root`. `settings` override the defaults."""
    flags = {
        "node.name": name,
        "node.data_dir": str(root / f".{name}"),
        "http.bind": "127.0.0.1:0",
        "mesh.bind": "127.0.0.1:0",
        "mesh.mdns": False,
        "gossip.profile": "local",
    }
    given = {"resources.workers": "1", **flags, **settings}
    environ = {f"COLLECT_{key.replace('.', '__').upper()}": str(given[key]) for key in given.keys() - FLAGS}
    return load_config(file, environ, {key: given[key] for key in given.keys() & FLAGS}, cwd=root)


def get_join_token(app: NodeApp) -> str:
    """A token with which other nodes join."""
    return make_member_token(app.config.node.data_dir, app.membership.join_address)


async def wait_until_ready(*apps: NodeApp) -> None:
    """Wait until all of these nodes take work, and each sees that the others do."""

    def sees_all(app: NodeApp) -> bool:
        return app.health.check_readiness()[0] and all(app.core.ownership.is_node_ready(other.me) for other in apps)

    await wait_until(lambda: all(map(sees_all, apps)), "all nodes are ready")


@contextlib.contextmanager
def install_plugins(build_registry: Callable[[], Registry]) -> Iterator[None]:
    """Give these plugins to the nodes that start in the block. Their workers import the function by its name."""
    registry = build_registry()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Registry, "from_entry_points", lambda: registry)
        patch.setattr(NodeApp, "worker_registry", f"{build_registry.__module__}:{build_registry.__name__}")
        yield


class RunningNode:
    """It has a thread of its own, so that the command line and ordinary tests can speak to it. `settings`: as flags."""

    def __init__(
        self,
        root: Path,
        name: str = "first",
        *,
        join: str | None = None,
        services: Sequence[type[Service]] = SERVICES,
        settings: Mapping[str, str] = MappingProxyType({}),
        file: Path | None = None,
    ) -> None:
        # What a node logs must not stand in what a command prints, so not in the `sys.stderr` of a test.
        structlog.configure(logger_factory=structlog.WriteLoggerFactory(sys.__stderr__))
        self.root, self.name = root, name
        self.app = NodeApp(make_local_config(root, name, settings, file), join=join, services=services)
        started: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=asyncio.run, args=(self._serve(started),), daemon=True)
        self._thread.start()
        self._loop = started.result(HANG_TIMEOUT)
        self.url = self.app.url
        self.headers = {"Authorization": f"Bearer {self.app.api_token.path.read_text().strip()}"}
        """For a bare request. `AsyncClient` finds the token."""
        self.raw_headers = f"Host: localhost\r\nAuthorization: {self.headers['Authorization']}\r\n"
        """The same, for a request that is written by hand."""
        self.token = get_join_token(self.app)
        """The join token for other nodes."""

    async def _serve(self, started: "Future[asyncio.AbstractEventLoop]") -> None:
        self._stopping = asyncio.Event()
        try:
            await self.app.start()
        except Exception as error:  # noqa: BLE001 -- the thread that waits for the start raises it
            started.set_exception(error)
            return
        started.set_result(asyncio.get_running_loop())
        await self._stopping.wait()
        await self.app.stop()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run this on the loop of the node."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(HANG_TIMEOUT)

    def close(self) -> None:
        """Leave the mesh and end."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join(HANG_TIMEOUT)


async def wait_for_task(client: AsyncClient, ref: str) -> Task:
    """Wait until the task has ended, and return it."""
    async with asyncio.timeout(HANG_TIMEOUT):
        while (task := await client.get_task(ref)).state not in TERMINAL:
            await asyncio.sleep(0.01)
    return task


@contextmanager
def _run_shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with closing(RunningNode(tmp_path_factory.mktemp("node"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture(scope="package")
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """The node that all tests of a folder share. Import it into the folder's `conftest.py`.

    Imported anywhere else, pytest would keep it until the end of the run, and it would meet every later test's patches.
    """
    assert isinstance(request.node, pytest.Package), "a test module imports `module_node` instead of `node`"
    with _run_shared_node(tmp_path_factory) as new_node:
        yield new_node


@pytest.fixture(scope="module", name="node")
def module_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """The fixture `node` for the tests of one module."""
    with _run_shared_node(tmp_path_factory) as new_node:
        yield new_node
