"""Refuses a plan whose shard keys are invalid or not unique."""

import re

from collect_node.plugin import Permanent
from node.execution.checks.subjects import PlannedRun

_SHARD_KEY = re.compile(r"[A-Za-z0-9._-]{1,64}")


def check_shard_keys(run: PlannedRun) -> None:
    keys = [shard.key for shard in run.shards]
    for key in keys:
        if not _SHARD_KEY.fullmatch(key):
            raise Permanent(
                f"faulty plugin: {key!r} is not a valid shard key ([A-Za-z0-9._-], 1 to 64 characters)", code="plugin"
            )
    if len(set(keys)) != len(keys):
        raise Permanent("faulty plugin: two shards have the same key", code="plugin")
