"""Reads what a node and the sink's bookkeeping take, in bytes."""

import contextlib

import asyncpg
import psutil

from tests.scenarios.mesh import Node

_FILE_KINDS = {"log/*": "log", "archive.sqlite*": "archive", "task-logs*": "task logs", "audit/*": "audit log"}
_RECEIPT_BYTES = (
    "SELECT coalesce(sum(pg_total_relation_size(relid)), 0) FROM pg_stat_user_tables "
    "WHERE starts_with(relname, '_collect')"
)


def measure_disk(node: Node) -> dict[str, int]:
    """Return the bytes of each kind of file in the data directory."""
    sizes = dict.fromkeys([*_FILE_KINDS.values(), "other files"], 0)
    for path in node.data.rglob("*"):
        kind = next((kind for pattern, kind in _FILE_KINDS.items() if path.match(pattern)), "other files")
        with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
            sizes[kind] += path.stat().st_size
    return sizes


def measure_memory(node: Node) -> dict[str, int]:
    main = psutil.Process(node.pid)
    workers = sum(worker.memory_info().rss for worker in main.children(recursive=True))
    return {"main process": main.memory_info().rss, "workers": workers}


async def measure_receipts(database: asyncpg.Pool) -> int:
    """Return the bytes of the sink's state tables, with their indexes."""
    return int(await database.fetchval(_RECEIPT_BYTES))
