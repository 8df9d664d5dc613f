"""Submits a task that runs every minute, and reads what the ledger still stores about it."""

from typing import Any

from state.snapshot import StoredFact
from tests.node.core.harness import CoreHarness, make_spec

RANGE = {"mode": "range", "range": {"field": "n", "from": 0, "to": 1000}}
INCREMENTAL = {"mode": "incremental", "incremental": {"field": "n"}}


def submit_scheduled(keep: int = 4, /, **fields: Any) -> tuple[CoreHarness, str]:
    harness = CoreHarness()
    harness.set_members()
    harness.core.scheduler.keep_runs = keep
    return harness, harness.submit(make_spec("many", schedule="* * * * *", **fields))[0]


def get_stored_facts(harness: CoreHarness, task: str) -> list[StoredFact]:
    ledger = harness.core.replicator.ensure_ledger(harness.get_reader(task).id.slot)
    ledger.compact()
    return ledger.build_snapshot().facts
