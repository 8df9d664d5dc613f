"""Refuses a plan that would not fit into a message between nodes."""

import zlib
from collections.abc import Sequence

import msgspec

from collect_node.plugin import Permanent, ShardPlan

MAX_SHARDS = 120_000
MAX_PLAN_BYTES = 24 << 20
MAX_COMPRESSED_BYTES = 7 << 20
"""The maximum size of a compressed plan. The plan and history of a larger run would not fit into a message."""


def check_plan_size(plans: Sequence[ShardPlan]) -> None:
    """Raise Permanent if the shards do not fit into a message."""
    encoded = msgspec.msgpack.encode(plans, enc_hook=repr)
    if (
        len(plans) > MAX_SHARDS
        or len(encoded) > MAX_PLAN_BYTES
        or len(zlib.compress(encoded, 1)) > MAX_COMPRESSED_BYTES
    ):
        raise Permanent(
            f"the plan of {len(plans):,} shards is too large: at most {MAX_SHARDS:,} shards and "
            f"{MAX_PLAN_BYTES >> 20} MiB, or {MAX_COMPRESSED_BYTES >> 20} MiB when compressed; "
            "lower limits.shards, choose a larger step, or divide the source among tasks",
            code="plan",
        )
