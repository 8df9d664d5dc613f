"""Keeps each store of node.toml connected, and reports outages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from functools import partial
from typing import TYPE_CHECKING

from collect_node.plugin import CollectError
from node.calls import MirrorFindings, VerifyMirror, handles
from node.config.stores import MIRRORS
from node.logs import get_logger
from node.problems import build_refusal
from node.service import Metric, Service, ServiceHost
from node.services.external_stores.mirror import STORE_TIMEOUT, Mirror
from node.services.external_stores.rows import MirrorStore

if TYPE_CHECKING:
    from node.services.external_stores.rabbitmq import Broker

RECONNECT_DELAY = 3.0
"""Seconds between two attempts to connect."""

log = get_logger(__name__)


class MirrorService(Service):
    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        stores = host.config.stores
        self._stores: dict[str, Mirror | Broker] = {name: Mirror(host, name) for name in MIRRORS if name in stores}
        if "rabbitmq" in stores:
            from node.services.external_stores import rabbitmq

            self._stores["rabbitmq"] = rabbitmq.Broker(host, stores["rabbitmq"])
        self._failures: dict[str, str] = {}

    async def run(self) -> None:
        running = {asyncio.create_task(self._serve_store_forever(name)) for name in self._stores}
        try:
            await asyncio.Event().wait()
        finally:
            while running:  # drivers use `wait_for`, which may swallow a cancellation in Python 3.11
                for task in running:
                    task.cancel()
                _, running = await asyncio.wait(running, timeout=RECONNECT_DELAY)

    def list_warnings(self) -> Iterable[str]:
        node = self.host.config.node.name
        return [f"node {node} cannot use [stores.{name}]: {why}" for name, why in self._failures.items()]

    async def collect_metrics(self) -> Iterable[Metric]:
        samples = []
        for name, store in self._stores.items():
            up = int(name not in self._failures)
            labels = {"store": name}
            samples.append(Metric("collect_store_up", "gauge", "0 while this node cannot use the store.", up, labels))
            about = "Tasks or events waiting for the store."
            samples.append(Metric("collect_store_backlog", "gauge", about, store.waiting, labels))
        return samples

    async def _serve_store_forever(self, name: str) -> None:
        handler = self._stores[name]
        on_success = partial(self._mark_store_recovered, name)
        while True:
            try:
                if isinstance(handler, Mirror):
                    async with self._connect_store(name) as store:
                        await handler.sync_forever(store, on_success)
                else:
                    await handler.serve(on_success)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 -- drivers also cancel calls
                if (task := asyncio.current_task()) and task.cancelling():
                    raise asyncio.CancelledError from None
                if name not in self._failures:
                    log.warning("a store cannot be used", store=name, error=_describe_error(error))
                self._failures[name] = _describe_error(error)
            await asyncio.sleep(RECONNECT_DELAY)

    def _mark_store_recovered(self, name: str) -> None:
        if self._failures.pop(name, None):
            log.info("a store can be used again", store=name)

    @contextlib.asynccontextmanager
    async def _connect_store(self, name: str) -> AsyncIterator[MirrorStore]:
        store: MirrorStore
        if name == "mongodb":
            from node.services.external_stores.mongodb import MongoStore

            store = MongoStore(self.host.config.stores[name])
        else:
            from node.services.external_stores.sql import SqlStore

            store = SqlStore(self.host.config.stores[name])
        try:
            async with asyncio.timeout(STORE_TIMEOUT):
                await store.open()
            yield store
        finally:
            with contextlib.suppress(CollectError, OSError):
                await asyncio.wait_for(store.close(), STORE_TIMEOUT)

    @handles
    async def _verify_mirror(self, call: VerifyMirror) -> MirrorFindings:
        name = call.store
        mirror = self._stores.get(call.store)
        if not isinstance(mirror, Mirror):
            raise build_refusal(
                409, "no-store", f"it has no [stores.{name}], so its tasks are missing there; add the section"
            )
        try:
            async with self._connect_store(name) as store:
                return MirrorFindings(*await mirror.verify_slots(store, call.after, repair=call.repair))
        except (CollectError, OSError) as error:
            raise build_refusal(503, "store", f"[stores.{name}]: {_describe_error(error)}") from None


def _describe_error(error: BaseException) -> str:
    return f"no answer within {STORE_TIMEOUT:g} s" if isinstance(error, TimeoutError) else str(error) or repr(error)
