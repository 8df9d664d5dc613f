"""Builds batches of tasks, holds back their jobs, and waits until they have ended or are archived."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

from collect_node import AsyncClient
from collect_node.schema.batches import BatchStatus
from node.core.protocol.jobs import Job
from node.startup.app import NodeApp
from tests.support.waiting import HANG_TIMEOUT, wait_until

SPEC = {"source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}}


def make_failing(number: int) -> dict[str, Any]:
    return {**SPEC, "source": {"plugin": "bench", "records": number + 2}, "expect": {"records": 10}}


def encode_lines(*specs: dict[str, Any]) -> bytes:
    return "\n".join(map(json.dumps, specs)).encode()


async def finish(client: AsyncClient, name: str | None) -> BatchStatus:
    assert name is not None
    status = await client.wait_for_batch(name, timeout=HANG_TIMEOUT)
    assert (status.state, status.complete) == ("finished", True)
    return status


def archive_everything(app: NodeApp) -> None:
    compactor = app.driver.compactor
    compactor.policy = compactor.policy._replace(settled=-1.0)
    for slot in list(app.core.replicator.ledgers):
        compactor.compact_slot(slot)
    compactor.commit_staged_rows()
    assert not any(ledger.submissions for ledger in app.core.replicator.ledgers.values())


async def archive_tasks(app: NodeApp, count: int) -> None:
    """Compact all slots, until the archive has so many tasks."""
    compactor = app.driver.compactor
    compactor.policy = compactor.policy._replace(settled=-1.0)

    def is_archived() -> bool:
        for slot, ledger in list(app.core.replicator.ledgers.items()):
            if not ledger.unresolved:
                compactor.compact_slot(slot)
        compactor.commit_staged_rows()
        return sum(sums.total() for sums in compactor.submissions.archive.counts.values()) == count

    await wait_until(is_archived, f"{count} archived tasks")
    await wait_until(lambda: not compactor.submissions.archive.has_staged_writes)


def hold_back_jobs(apps: list[NodeApp], monkeypatch: pytest.MonkeyPatch) -> asyncio.Future[None]:
    """No node starts a job until the returned future has a result."""
    gate = asyncio.Future[None]()
    for app in apps:
        runner = app.driver._runner

        def submit_later(jobs: list[Job], submit: Callable[[list[Job]], None] = runner.submit_jobs) -> None:
            gate.add_done_callback(lambda _: submit(jobs))

        monkeypatch.setattr(runner, "submit_jobs", submit_later)
    return gate
