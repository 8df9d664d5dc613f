"""Defines the arguments of the checks: a run that has been planned, and a run that has been read to its end."""

from collections.abc import Sequence
from typing import Any

import msgspec

from collect_node.plugin import ShardPlan, Source
from node.core.protocol.jobs import JobCounts
from node.execution.host.notices import JobNotices
from node.execution.host.plugins import JobPlugins
from node.execution.pipeline.progress import ShardProgress


class PlannedRun(msgspec.Struct, frozen=True, kw_only=True):
    """A run, or one of its streams, that the source has just planned. No sink has been touched."""

    plugins: JobPlugins
    source: Source
    shards: Sequence[ShardPlan]
    notices: JobNotices
    """The notices of the whole run, to which a check adds its warnings."""
    state: dict[str, Any]
    """The source state that the next run gets. A check may add to it."""
    server_id: str = ""
    """The lasting id of the source's database, if a check needs it and the server has one."""


class FinishedRun(msgspec.Struct, frozen=True):
    """A run, or one of its streams, that has been read to its end."""

    plugins: JobPlugins
    counts: JobCounts
    shard: ShardProgress | None = None
    """The progress of the run's only shard, if this job has run it.

    If it is None, `counts` has only the written, skipped and dead records.
    """
