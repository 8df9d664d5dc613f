"""Reads the shards of a full run from one snapshot of the source, or reports that it could not.

The plan of a run takes the snapshot, and names it in each shard. A shard that cannot read it, or loses it on the way,
continues with the present rows. That is harmless as long as the source has not changed since before the snapshot, which
some sources can prove with a data version. Otherwise the run gets a warning, or with "require" it starts again.
"""

import contextlib
import hashlib
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from collect_node._plugin.notices import as_warning
from collect_node._plugin.options import about
from collect_node.plugin import Batch, CollectContext, CollectRequest, Permanent, PluginContext, ShardPlan

SnapshotOption = Annotated[
    Literal["try", "require", "off"],
    about(
        "Whether a full run reads one consistent snapshot. `try`: without one, the run continues with a warning. "
        "`require`: it starts again. `off`: no snapshot is taken.",
        "require",
    ),
]
VERSION_INTERVAL = 2.0
"""Seconds between two comparisons of the data version, while a shard reads without its snapshot."""
INTERRUPTED = "the snapshot ended when the run was interrupted"
_MIXED_INSTANTS = "the run did not read one snapshot, so its rows may be from different instants"


class SnapshotLost(Exception):
    """The snapshot cannot be taken, or can no longer be read. The text completes a sentence after "because"."""


class ShardSnapshot(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of `ShardPlan.snapshot`.

    `id`: names the snapshot; "" if the only shard takes it itself. `missing`: why there is none. `version`: the data
    version before the snapshot; "" if it is unknown. `first`, `last`: the shard is that one of its table. In the
    snapshot it has no bound on that side, because the plan has seen the keys of another instant.
    """

    id: str = ""
    missing: str = ""
    version: str = ""
    first: bool = False
    last: bool = False


def wants_snapshot(context: PluginContext, request: CollectRequest) -> bool:
    """Check whether a plan should take a snapshot. A preview or a comparison needs none."""
    is_full_run = request.mode == "full" and "full_streams" in request.hints
    return is_full_run and context.options.snapshot != "off" and context.internal.is_run_reading is not None


def assign_snapshot(
    context: PluginContext, plans: Sequence[ShardPlan], snapshot: ShardSnapshot, *, pinned: bool = False
) -> list[ShardPlan]:
    """Name the snapshot in the shards of one table."""
    return [
        replace(
            plan,
            snapshot=msgspec.to_builtins(replace(snapshot, first=plan is plans[0], last=plan is plans[-1])),
            pinned=pinned,
            restarts=context.options.snapshot == "require",
        )
        for plan in plans
    ]


def explain_other_snapshot(earlier: ShardPlan, now: ShardPlan) -> str:
    """Return the warning for rows that an earlier plan of the run has copied; "" if they fit those of this plan."""
    old, new = (msgspec.convert(shard.snapshot, ShardSnapshot | None) for shard in (earlier, now))
    if old is None or new is None:
        return ""
    is_same_snapshot = bool(old.id) and old.id == new.id
    is_source_unchanged = bool(old.version) and old.version == new.version
    if is_same_snapshot or is_source_unchanged:
        return ""
    return f"{_MIXED_INSTANTS}: {INTERRUPTED}"


def hash_columns(columns: Sequence[str]) -> str:
    """Return the `ShardPlan.columns` of a table with these columns."""
    return f"{len(columns)}:{hashlib.blake2b(msgspec.json.encode(columns), digest_size=4).hexdigest()}"


def require_planned_columns(shard: ShardPlan, table: str, columns: Sequence[str]) -> None:
    """Raise Permanent if a column was renamed or dropped since the plan, because other shards have its old name."""
    if shard.columns and hash_columns(columns[: int(shard.columns.partition(":")[0])]) != shard.columns:
        raise Permanent(
            f"{table}: a column was renamed, dropped or moved during the run, so its rows would have different "
            f"columns; start a new run instead of retrying this one. It now has: {', '.join(columns):.300}",
            code="snapshot-lost" if shard.restarts else "source-changed",
        )


async def read_shard(
    plugin: PluginContext,
    context: CollectContext,
    read: Callable[[CollectContext, ShardSnapshot | None], AsyncGenerator[Batch, None]],
    read_version: Callable[[], Awaitable[str]],
) -> AsyncGenerator[Batch, None]:
    """Yield the batches of a shard. `read` reads it from a snapshot, or without one, and may raise SnapshotLost."""
    snapshot = msgspec.convert(context.shard.snapshot, ShardSnapshot | None)
    reason = snapshot.missing if snapshot else ""
    if not reason:
        try:
            async with contextlib.aclosing(read(context, snapshot)) as batches:
                async for batch in batches:
                    position = batch.end
                    yield batch
                    del batch
                    context = replace(context, resume=position)
        except SnapshotLost as lost:
            reason = str(lost)
        else:
            return

    async def check_version() -> float:
        """Return the time at which to check again."""
        if snapshot.version and await read_version() == snapshot.version:
            return time.monotonic() + VERSION_INTERVAL
        _report_loss(plugin, context.shard, reason)
        return math.inf

    # Without the snapshot, the present rows are read. That is harmless for as long as the data version stays.
    due = await check_version()
    async with contextlib.aclosing(read(context, None)) as batches:
        async for batch in batches:
            if time.monotonic() >= due:
                due = await check_version()
            yield batch
    if due < math.inf:  # no loss was reported so far, but the source may have changed since the last check
        await check_version()


def _report_loss(plugin: PluginContext, shard: ShardPlan, reason: str) -> None:
    if plugin.options.snapshot != "require":
        plugin.report(as_warning(f"{_MIXED_INSTANTS}: {reason}"))
    elif shard.restarts:
        raise Permanent(f"the run requires one snapshot, but {reason}", code="snapshot-lost")
    else:
        raise Permanent(
            f"the run requires one snapshot, but {reason}. It does not start again by itself, because a sink has "
            'already delivered rows, and would get them twice; start a new run, or set snapshot = "try"',
            code="snapshot-required",
        )
