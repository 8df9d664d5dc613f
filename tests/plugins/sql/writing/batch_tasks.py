"""The names, the batch and the write modes of small tasks that share a table."""

from typing import Any

import pytest

from node.core.protocol.jobs import TaskBatchMembership

APPEND: dict[str, Any] = {"mode": "append", "key": []}
BATCH = TaskBatchMembership("sizes", 1)
MODES = pytest.mark.parametrize("sink", [{}, APPEND], ids=["upsert", "append"])


def name_task(number: int) -> str:
    return f"local-1f8-alwfuau3wyvr6{number:03x}"
