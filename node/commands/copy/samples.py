"""`collect copy --limit`, which copies the first rows of each table as a sample.

A sample stops reading early, so it must not move a cursor, acknowledge messages or delete the rows that it has not
seen. Its sinks get another identity than those of the whole copy. So a sample replaces a whole copy only after a
question, whereas a whole copy or another sample replaces a sample without one.
"""

from typing import Any

from collect_node.schema.spec import TaskSpec
from node.commands.terminal.failures import UsageError
from node.spec.effective import deletes_rows
from plugins.catalog.registry import Registry

SAMPLE_SUFFIX = "-sample"
"""Ends the origin of a sample."""
MIN_TRANSFORMED_BATCH = 100
MAX_SAMPLE_BATCH = 10_000
"""Records. A batch is as small as the sample, but transforms may drop most rows, and tiny batches are slow."""


def apply_limit(task: dict[str, Any], limit: int | None) -> None:
    """Write `--limit` into a task, and reduce its batch size so that it reads little more than the sample.

    The task has not been checked yet, so `transform` and `limits` may have any type. Raises UsageError.
    """
    if limit is None:
        return
    if limit < 1:
        raise UsageError(f"--limit {limit}: give 1 or more rows, or leave it out to copy all")
    task["limit"] = limit

    transforms = task["transform"] if isinstance(task.get("transform"), list) else []
    # The limit counts the rows after the transforms. A filter such as `--where` may drop nearly all of them, so it
    # keeps the normal batch size.
    has_filter = any(isinstance(table, dict) and "where" in table for table in transforms)
    limits = task.setdefault("limits", {})
    if isinstance(limits, dict) and limit < MAX_SAMPLE_BATCH and not has_filter:
        limits.setdefault("batch_records", max(limit, MIN_TRANSFORMED_BATCH) if transforms else limit)


def check_sample(spec: TaskSpec, registry: Registry) -> None:
    """Raise UsageError if stopping at the limit would lose rows."""
    source = registry.get_source(spec.source["plugin"])
    if spec.limit is None:
        return

    if source.captures_changes and spec.mode == "incremental":
        reason = "--follow applies each change to a complete copy; leave out one of them"
    elif not source.replayable:
        reason = "this source gives each row only once, so the rest of a batch would be lost; leave out --limit"
    elif source.compares_runs:
        reason = "a crawl would take the pages that it has not read for deleted; use --set source.max_pages=N instead"
    elif spec.mode != "full":
        reason = (
            "the next call would skip the rows that this one has not read; leave out --limit, or take the sample "
            "with a command that is not incremental"
        )
    elif any(map(deletes_rows, spec.sink)):
        reason = "on_delete would remove all other rows of the sink; leave out one of them"
    else:
        return
    raise UsageError(f"--limit cannot be used here: {reason}")
