"""The errors of a task in words."""

from typing import Any

from collect_node.schema.tasks import ErrorEntry
from node.base.error_summary import summarize_errors


def make_error_entry(shard: str, reason: str, **more: Any) -> ErrorEntry:
    base = {"run": "r", "shard": shard, "step": "shard", "code": "x", "count": 1, "at": "now", "attempt": 2}
    return ErrorEntry(reason=reason, **{**base, **more})


def test_shards_with_one_cause_are_one_line() -> None:
    taken = [make_error_entry(f"{n:04}", "the folder is taken", retry_at=f"12:0{n}") for n in range(1, 4)]
    assert summarize_errors([*taken, make_error_entry("0009", "no such file")]) == [
        "3 shards: the folder is taken (attempt 2); the next attempt is at 12:01",
        "shard 0009: no such file (attempt 2)",
    ]


def test_an_error_without_a_shard_is_attributed_to_the_run() -> None:
    assert summarize_errors([make_error_entry("", "no rows", step="run", attempt=0)]) == ["the run: no rows"]
