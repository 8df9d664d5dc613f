"""A node and the options for tasks that mirror the changes of a PostgreSQL database into SQLite."""

import contextlib
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from collect_node import AsyncClient
from tests.integration.repeated_runs import Job
from tests.node.running import RunningNode, wait_until_ready
from tests.plugins.databases import ScratchDatabase


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("node")


@pytest.fixture(scope="module")
def node(root: Path) -> Iterator[RunningNode]:
    with contextlib.closing(RunningNode(root, settings={"network.allow": "127.0.0.1"})) as running:
        running.run(wait_until_ready(running.app))
        yield running


@pytest.fixture
async def job(node: RunningNode, root: Path) -> AsyncIterator[Job]:
    async with AsyncClient([node.url]) as client:
        yield (job := Job(client, root, f"t{uuid.uuid4().hex}"))
        await client.delete_task(job.name, yes=True)


def follow_shop(shop: ScratchDatabase, idle_timeout: float = 0.05) -> dict[str, Any]:
    return {"plugin": "postgresql-changes", "url": shop.url, "idle_timeout": idle_timeout}


def mirror_into(job: Job) -> dict[str, Any]:
    return {"plugin": "sql", "path": f"{job.name}.db", "table": "{stream}"}
