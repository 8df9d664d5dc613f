"""Runs the task service on the core of a harness."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from node.service import ServiceHost
from node.services.tasks.service import TaskService
from tests.node.core.harness import CoreHarness, deliver_messages, make_member
from tests.node.host import open_host
from tests.node.wire import FakeRpcNetwork


def make_node_in_mesh(*names: str) -> CoreHarness:
    """Node a in a mesh of these nodes."""
    harness = CoreHarness("a")
    harness.set_members(*(make_member(name) for name in names))
    deliver_messages(harness)
    return harness


def serve_tasks(host: ServiceHost) -> TaskService:
    host.settings.declare_settings(TaskService.settings)
    service = TaskService(host)
    host.rpc.register_operations(service.calls)
    return service


@asynccontextmanager
async def service_of(
    harness: CoreHarness, folder: Path, wire: FakeRpcNetwork | None = None
) -> AsyncIterator[TaskService]:
    async with open_host(harness, folder, wire) as host:
        yield serve_tasks(host)
