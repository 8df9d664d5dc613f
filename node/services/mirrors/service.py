"""Keeps each store of node.toml connected, and reports outages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from structlog import get_logger

from collect_node.plugin import CollectError
from node.calls import MirrorFindings, VerifyMirror, find_handlers, handles
from node.config.stores import MIRRORS
from node.problems import refuse
from node.service import Host, Metric, Service
from node.services.mirrors.mirror import PATIENCE, Mirror
from node.services.mirrors.rows import Store

if TYPE_CHECKING:
    from node.services.mirrors.rabbitmq import Broker

RETRY = 3.0
"""Seconds between two attempts to connect."""

log = get_logger(__name__)


class Stores(Service):
    def __init__(self, host: Host) -> None:
        super().__init__(host)
        stores = host.config.stores
        self._stores: dict[str, Mirror | Broker] = {name: Mirror(host, name) for name in MIRRORS if name in stores}
        if "rabbitmq" in stores:
            from node.services.mirrors import rabbitmq

            self._stores["rabbitmq"] = rabbitmq.Broker(host, stores["rabbitmq"])
        self._failures: dict[str, str] = {}
        self.calls = find_handlers(self)

    async def run(self) -> None:
        running = {asyncio.create_task(self._keep(name)) for name in self._stores}
        try:
            await asyncio.Event().wait()
        finally:
            while running:  # drivers use `wait_for`, which may swallow a cancellation in Python 3.11
                for task in running:
                    task.cancel()
                _, running = await asyncio.wait(running, timeout=RETRY)

    def warnings(self) -> Iterable[str]:
        node = self.host.config.node.name
        return [f"node {node} cannot use [stores.{name}]: {why}" for name, why in self._failures.items()]

    async def metrics(self) -> Iterable[Metric]:
        found = []
        for name, store in self._stores.items():
            up, labels = int(name not in self._failures), {"store": name}
            found += [
                Metric("collect_store_up", "gauge", "0 while this node cannot use the store.", up, labels),
                Metric(
                    "collect_store_backlog",
                    "gauge",
                    "Tasks or events waiting for the store.",
                    store.waiting,
                    labels,
                ),
            ]
        return found

    async def _keep(self, name: str) -> None:
        while True:
            try:
                await self._serve(name, partial(self._recovered, name))
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 -- drivers also cancel calls
                if (task := asyncio.current_task()) and task.cancelling():
                    raise asyncio.CancelledError from None
                if name not in self._failures:
                    log.warning("a store cannot be used", store=name, error=_reason(error))
                self._failures[name] = _reason(error)
            await asyncio.sleep(RETRY)

    async def _serve(self, name: str, on_success: Callable[[], None]) -> None:
        one = self._stores[name]
        if isinstance(one, Mirror):
            async with self._connected(name) as store:
                await one.follow(store, on_success)
        else:
            await one.serve(on_success)

    def _recovered(self, name: str) -> None:
        if self._failures.pop(name, None):
            log.info("a store can be used again", store=name)

    @contextlib.asynccontextmanager
    async def _connected(self, name: str) -> AsyncIterator[Store]:
        store: Store
        if name == "mongodb":
            from node.services.mirrors.mongodb import MongoStore

            store = MongoStore(self.host.config.stores[name])
        else:
            from node.services.mirrors.sql import SqlStore

            store = SqlStore(self.host.config.stores[name])
        try:
            async with asyncio.timeout(PATIENCE):
                await store.open()
            yield store
        finally:
            with contextlib.suppress(CollectError, OSError):
                await asyncio.wait_for(store.close(), PATIENCE)

    @handles
    async def _verify_mirror(self, call: VerifyMirror) -> MirrorFindings:
        name = call.store
        mirror = self._stores.get(name)
        if not isinstance(mirror, Mirror):
            raise refuse(409, "no-store", f"it has no [stores.{name}], so its tasks are missing there; add the section")
        try:
            async with self._connected(name) as store:
                return MirrorFindings(*await mirror.verify(store, call.after, repair=call.repair))
        except (CollectError, OSError) as error:
            raise refuse(503, "store", f"[stores.{name}]: {_reason(error)}") from None


def _reason(error: BaseException) -> str:
    return f"no answer within {PATIENCE:g} s" if isinstance(error, TimeoutError) else str(error) or repr(error)
