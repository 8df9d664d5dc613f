"""Keeps each store of node.toml connected, and reports outages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from collect_node.plugin import CollectError
from node.base.calls import MirrorFindings, VerifyMirror, handles
from node.base.logs import get_logger
from node.base.problems import build_refusal
from node.config.stores import MIRRORS
from node.service import Metric, Service, ServiceHost
from node.services.external_stores.mirror import STORE_TIMEOUT, Mirror
from node.services.external_stores.rows import MirrorStore

if TYPE_CHECKING:
    from node.services.external_stores.events import EventPublisher
    from node.services.external_stores.intake import TaskIntake

RECONNECT_DELAY = 3.0
"""Seconds between two attempts to connect."""

StoreUser: TypeAlias = "Mirror | TaskIntake | EventPublisher"
"""A part of the node that uses a store. Each has its own connection, so that its failure stops no other."""

log = get_logger(__name__)


class MirrorService(Service):
    def __init__(self, host: ServiceHost) -> None:
        super().__init__(host)
        stores = host.config.stores
        self._mirrors = {name: Mirror(host, name) for name in MIRRORS if name in stores}
        self._store_names: dict[StoreUser, str] = {mirror: name for name, mirror in self._mirrors.items()}
        self._events: EventPublisher | None = None
        if "rabbitmq" in stores:
            from node.services.external_stores import events, intake

            self._events = events.EventPublisher(host, stores["rabbitmq"])
            self._store_names[intake.TaskIntake(host, stores["rabbitmq"])] = "rabbitmq"
            self._store_names[self._events] = "rabbitmq"
        self._failures: dict[StoreUser, str] = {}

    async def run(self) -> None:
        running = {asyncio.create_task(self._serve_store_forever(user)) for user in self._store_names}
        try:
            await asyncio.Event().wait()
        finally:
            while running:  # drivers use `wait_for`, which may swallow a cancellation in Python 3.11
                for task in running:
                    task.cancel()
                _, running = await asyncio.wait(running, timeout=RECONNECT_DELAY)

    def list_warnings(self) -> Iterable[str]:
        node = self.host.config.node.name
        return [f"node {node} cannot use [stores.{name}]: {why}" for name, why in self._get_failed_stores().items()]

    async def collect_metrics(self) -> Iterable[Metric]:
        backlogs = {name: mirror.waiting for name, mirror in self._mirrors.items()}
        samples = []
        if self._events is not None:
            backlogs["rabbitmq"] = self._events.waiting
            about = "Events that a subscriber in RabbitMQ has refused, usually because its queue was full."
            samples.append(Metric("collect_store_refused_events_total", "counter", about, self._events.refused))

        failed = self._get_failed_stores()
        for name, backlog in backlogs.items():
            up = int(name not in failed)
            labels = {"store": name}
            samples.append(Metric("collect_store_up", "gauge", "0 while this node cannot use the store.", up, labels))
            about = "Tasks or events waiting for the store."
            samples.append(Metric("collect_store_backlog", "gauge", about, backlog, labels))
        return samples

    def _get_failed_stores(self) -> dict[str, str]:
        """Return one reason for each store that cannot be used, by its name."""
        return {self._store_names[user]: why for user, why in self._failures.items()}

    async def _serve_store_forever(self, user: StoreUser) -> None:
        on_success = partial(self._record_success, user)
        on_failure = partial(self._record_failure, user)
        while True:
            try:
                if isinstance(user, Mirror):
                    async with self._connect_store(self._store_names[user]) as store:
                        await user.sync_forever(store, on_success)
                else:
                    await user.serve(on_success, on_failure)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 -- drivers also cancel calls
                if (task := asyncio.current_task()) and task.cancelling():
                    raise asyncio.CancelledError from None
                on_failure(_describe_error(error))
            await asyncio.sleep(RECONNECT_DELAY)

    def _record_failure(self, user: StoreUser, why: str) -> None:
        name = self._store_names[user]
        if name not in self._get_failed_stores():
            log.warning("a store cannot be used", store=name, error=why)
        self._failures[user] = why

    def _record_success(self, user: StoreUser) -> None:
        name = self._store_names[user]
        if self._failures.pop(user, None) and name not in self._get_failed_stores():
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
        mirror = self._mirrors.get(name)
        if mirror is None:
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
