"""The calls with which the sink of an assigned task reaches the buffer of its node. Positions travel as JSON."""

import msgspec

from node.calls import Call
from node.execution.host.job_info import UsedKey

PLAN_SHARD = "plan"
"""The shard whose position is the plan of a run. It has no records."""


class BufferedShard(msgspec.Struct, frozen=True, kw_only=True):
    """A shard at the site.

    `task`: the id in the main mesh. `local_task`, `generation`, `run`: those of the site's own task.
    `definition`: the generation of the assignment, and the hash of the stream's settings.
    `keeps_rows`: see `JobInfo.keeps_deleted_rows`.
    """

    task: str
    local_task: str
    stream: str
    generation: int
    run: str
    shard: str
    definition: tuple[int, str]
    keeps_rows: bool


class ShardState(msgspec.Struct, frozen=True, array_like=True):
    """The `Checkpoint` of a shard."""

    position: bytes = b"null"
    records: int = 0
    max_cursor: bytes = b"null"


class OpenedShard(msgspec.Struct, array_like=True):
    """The buffer's answer when a shard is opened.

    `is_reload`: the task has started over only to read all rows again, so the sink must keep its other rows.
    `mask_keys`: those of the rows that the sink will have together with the rows of this shard.
    `is_unpublished`: the sink has confirmed no publication, so a refresh may replace nothing there.
    """

    state: ShardState
    buffer_bytes: int
    is_reload: bool
    mask_keys: list[UsedKey]
    is_unpublished: bool


class OpenBuffer(Call[OpenedShard], name="buffer.open"):
    """Discard the uncommitted data of a shard, and return its checkpoint.

    `run`: an encoded `SiteRun` without its numbers. `continues`: the ledger knows earlier runs of this generation.
    `created_ms`: when the site's own task was created; None if the job does not say.
    """

    shard: BufferedShard
    run: bytes
    continues: bool
    is_replay: bool
    created_ms: int | None


class BufferCommit(msgspec.Struct, frozen=True, kw_only=True):
    """A commit into the buffer of a site.

    `weight`: about the memory that the records take. `has_action`: see `ChangeStep`.
    """

    expected: bytes
    to: ShardState
    records: int = 0
    weight: int = 0
    has_action: bool = False
    only_announces: bool = False
    mask_keys: list[UsedKey] = []


class BufferAnswer(msgspec.Struct, array_like=True):
    """The buffer's answer to a sink.

    `moved`: nothing was committed, because the shard is at this position. `is_full`: commit as soon as possible.
    `stopped`: the tables whose changes the main mesh leaves out, until a new load of them begins.
    """

    moved: bytes | None = None
    is_full: bool = False
    stopped: list[str] = []


class AppendBuffer(Call[BufferAnswer], name="buffer.append"):
    """Add frames of `Write` to the commit with the id `entry`, and perhaps commit it. Waits a while for room.

    `offset`: the bytes that the commit has so far.
    """

    shard: BufferedShard
    entry: str
    offset: int
    data: bytes
    commit: BufferCommit | None = None


class ReadBufferPositions(Call[dict[str, ShardState]], name="buffer.positions"):
    """Return the checkpoints of all shards of the run."""

    shard: BufferedShard


class PublishBuffer(Call[None], name="buffer.publish"):
    """Have the run published once its commits are delivered. `replaces`: as in `RunSummary`."""

    shard: BufferedShard
    replaces: bool


class ReportLogGap(Call[None], name="buffer.log-gap"):
    """The source has discarded changes that the buffer does not have. The fields are those of `BufferedShard`."""

    task: str
    generation: int


class AwaitDelivery(Call[None], name="buffer.await-delivery"):
    """Wait until the sink has the records that the buffer has now. Refused if their delivery is blocked.

    `task`: the id in the main mesh. `stream`: as in `BufferedShard`.
    """

    task: str
    stream: str


BUFFER_CALLS = {
    call.wire_name: call
    for call in (AwaitDelivery, ReportLogGap, OpenBuffer, AppendBuffer, ReadBufferPositions, PublishBuffer)
}
