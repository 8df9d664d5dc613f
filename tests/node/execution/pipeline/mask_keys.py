"""Runs a task that hashes email addresses with a key that the test chooses."""

import hmac
import json
from pathlib import Path
from typing import Any

from node.core.protocol.jobs import TaskPast
from node.core.protocol.wire import WireReport
from node.execution.host.plugin_host import Cadence
from tests.node.execution.pipeline.real_jobs import RealTask, query_sqlite, use_fields

HASH = {"mask": {"email": "hash"}, "mask_key": {"secret": "MASK"}}
COPY = {"plugin": "sql", "path": "copy.db", "table": "people"}
PAST = TaskPast(created_ms=(1,), request="first")


def hash_emails(key: str, emails: str) -> list[tuple[str]]:
    return [(hmac.digest(key.encode(), email.encode(), "sha256").hex(),) for email in emails]


def select_emails(folder: Path) -> list[tuple[Any, ...]]:
    return query_sqlite(folder / "copy.db", "SELECT email FROM people ORDER BY id")


async def run_with_key(task: RealTask, key: str, kind: str, **fields: Any) -> WireReport:
    task.environment["COLLECT_SECRET_MASK"] = key
    return await task.run_job(kind, **fields)


def create_file_task(folder: Path, sink: dict[str, Any]) -> RealTask:
    """It commits each record. Without a budget for dead letters, it fails at the third."""
    rows = [{"id": 1, "email": "a"}, {"id": 2, "email": "b"}, {"id": "x", "email": "x"}, {"id": 3, "email": "c"}]
    (folder / "people.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return RealTask(
        folder,
        cadence=Cadence(commit_bytes=1),
        source={"plugin": "jsonl", "path": "people.jsonl"},
        transform=[use_fields(types={"id": "integer"}, **HASH)],
        sink=[sink],
        limits={"batch_records": 1},
    )
