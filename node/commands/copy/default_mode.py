"""Chooses the `mode` of a task file that reads a log of messages by its offsets, and states none.

In the mode "full", each call replaces the copy by the messages that the log still has. So a new copy is incremental, as
a new task on a node is. A copy that full runs have written keeps its mode; see `safeguards.refuse_other_default_mode`.
"""

import dataclasses
from collections.abc import Sequence

from node.commands.copy.arguments import DraftTask
from node.commands.copy.job import CopyJob, prepare_jobs
from node.commands.copy.logins import add_logins
from node.commands.terminal.failures import UsageError
from plugins.catalog.capabilities import ReadsOffsets
from plugins.catalog.registry import Registry

KEPT_MODE_WARNING = (
    "this copy has begun in the mode full, so each run reads only the messages that the source still has; to add the "
    'new ones instead, set mode = "incremental" in the task file, or else mode = "full"'
)


def prepare_incremental_job(draft: DraftTask, job: CopyJob, registry: Registry) -> tuple[DraftTask, CopyJob] | None:
    """Return a job of a task file as an incremental one, if that is its default."""
    spec = job.task.spec
    if "mode" in draft.table or not issubclass(registry.get_source(spec.source["plugin"]), ReadsOffsets):
        return None
    only_shows_messages = job.spool or spec.limit
    if only_shows_messages or spec.mode != "full":
        return None

    draft = dataclasses.replace(draft, table=draft.table | {"mode": "incremental"}, has_default_mode=True)
    try:
        jobs = prepare_jobs(add_logins(draft, registry), registry, job.scratch)
    except UsageError:  # it states something that needs full runs, such as `replace_by`
        return None
    if _asks_for_snapshot(jobs):
        return None
    return draft, next(other for other in jobs if other.task.name == job.task.name)


def _asks_for_snapshot(jobs: Sequence[CopyJob]) -> bool:
    return any(table.get("mode") == "replace" for job in jobs for table in job.task.spec.sink)
