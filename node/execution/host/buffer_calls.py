"""The calls with which the sink of a task at a site reaches its node's buffer. Positions travel as JSON.

The buffer keeps the collected rows on disk until they are delivered to the main mesh.
"""

import msgspec

from node.base.calls import Call
from node.execution.host.job_info import UsedKey

PLAN_SHARD = "plan"
"""The shard whose position is the plan of a run. It has no records."""


class BufferedShard(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies the shard that a job at a site writes into the buffer.

    Attributes:
        task: The id of the task in the main mesh.
        local_task: The id of the site's own task.
        generation: The generation of the site's own task.
        run: The run of the site's own task.
        definition: The generation of the task as the main mesh has assigned it, and the hash of the stream's settings.
        keeps_rows: Whether the sink holds rows that the source may no longer have, which starting over would lose.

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
    """The checkpoint of a shard as the buffer stores it, with the position and the cursor encoded as JSON."""

    position: bytes = b"null"
    records: int = 0
    max_cursor: bytes = b"null"


class OpenedShard(msgspec.Struct, array_like=True):
    """The buffer's answer when a shard is opened.

    Attributes:
        state: The last checkpoint of the shard.
        is_reload: Whether the task has started over only to read all rows again, so that the sink must keep its other
            rows.
        mask_keys: The mask keys of the rows that the sink will hold together with the rows of this shard.
        is_unpublished: Whether the sink has confirmed no publication yet. A full refresh then cannot rely on
            replacing the rows that are there.

    """

    state: ShardState
    buffer_bytes: int
    is_reload: bool
    mask_keys: list[UsedKey]
    is_unpublished: bool


class OpenBuffer(Call[OpenedShard], name="buffer.open"):
    """Discard the uncommitted data of a shard, and return its checkpoint.

    Attributes:
        run: A `SiteRun` without its numbers, encoded as MessagePack.
        continues: Whether the ledger knows earlier runs of this generation.
        is_replay: Whether the job replays dead letters.
        created_ms: When the site's own task was created; None if the job does not know.

    """

    shard: BufferedShard
    run: bytes
    continues: bool
    is_replay: bool
    created_ms: int | None


class BufferCommit(msgspec.Struct, frozen=True, kw_only=True):
    """A commit into the buffer of a site.

    Attributes:
        expected: The position at which the shard must be for the commit to succeed.
        to: The checkpoint after the commit.
        weight: The approximate bytes of memory that the records take.
        has_action: Whether the commit contains an action such as a truncate, or removes rows. It is then never merged
            with other commits.
        only_announces: Whether the commit carries only the schema of an empty stream.

    """

    expected: bytes
    to: ShardState
    records: int = 0
    weight: int = 0
    has_action: bool = False
    only_announces: bool = False
    mask_keys: list[UsedKey] = []


class BufferAnswer(msgspec.Struct, array_like=True):
    """The buffer's answer to `AppendBuffer`.

    Attributes:
        moved: The actual position of the shard, if it is not the expected one. Nothing was committed then.
        is_full: Whether the sink should commit as soon as possible.
        stopped: The tables whose changes the main mesh leaves out until a new load of them begins.

    """

    moved: bytes | None = None
    is_full: bool = False
    stopped: list[str] = []


class AppendBuffer(Call[BufferAnswer], name="buffer.append"):
    """Add data to a pending commit, and optionally complete it. The call waits a while if the buffer has no room.

    Attributes:
        entry: The id of the pending commit.
        offset: The number of bytes that were added to it before.
        data: The next bytes of its encoded `Write` frames.
        commit: If set, the pending commit is completed after the data is added.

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
    """Have the run published once its commits are delivered. With `replaces`, it replaces the earlier runs."""

    shard: BufferedShard
    replaces: bool


class ReportLogGap(Call[None], name="buffer.log-gap"):
    """Report that the source database has discarded changes from its log before they reached the buffer.

    Attributes:
        task: The id of the task in the main mesh.
        generation: The generation of the site's own task.

    """

    task: str
    generation: int


class AwaitDelivery(Call[None], name="buffer.await-delivery"):
    """Wait until the records that are now in the buffer have reached the sink. Refused if their delivery is blocked.

    Attributes:
        task: The id of the task in the main mesh.
        stream: The name of the stream, if the task has several.

    """

    task: str
    stream: str


BUFFER_CALLS = {
    call.wire_name: call
    for call in (AwaitDelivery, ReportLogGap, OpenBuffer, AppendBuffer, ReadBufferPositions, PublishBuffer)
}
