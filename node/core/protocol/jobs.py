"""`Job` and `JobReport`: what a steward asks of an executor, and what the executor answers.

A job is one step of a run: plan it, run one shard, or publish it. One "solo" job does everything for a source with a
single shard. Jobs and reports are plain data, because they travel to worker processes, and between nodes; see `wire`.

Each state of a report is a class. The kinds of jobs are not, because one job does the work of several: a solo job reads
and publishes, a plan may copy a small source at once, and a shard with targets plans, reads and publishes each of them.
So a `Job` has a part for each thing that only some jobs do: `ShardResults`, `Replay`, `StepsInput`, and the arguments
of a `JobCall`. The inputs of planning are not such a part, because inspections, trials and targets also make plans.
"""

import enum
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar, Literal, NotRequired, TypedDict, TypeVar

import msgspec

from collect_node._plugin.data import Token
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import Notices, merge_notices
from collect_node._plugin.remedies import SetOption
from collect_node.plugin import Range, ShardPlan, Since
from collect_node.plurals import format_count
from collect_node.schema.access import TenantPolicy
from node.core.protocol.run_notes import select_choices
from node.core.protocol.run_policy import COPY_POLICY, TASK_POLICY, RunPolicy
from state.facts import (
    BoundNames,
    Drops,
    Fields,
    SinkWrites,
    StageTimes,
    StreamPlan,
    StreamProfile,
    StreamState,
    TargetTotals,
    Totals,
    merge_drop_counts,
    merge_schema_changes,
)

AFTER_ALL_TRANSFORMS = 1 << 16
"""The step number that a replay assumes for a dead letter which a sink has refused.

Its entry in `Replay.passed` is one less, which still exceeds the number of transforms of any task.
"""
CONNECTION_TEST = "test-connection"
"""The `shard` in the key of a job of the kind "try" that only connects and signs in."""
HEALTH_CHECK = "health-check"
"""The `shard` in the key of a job of the kind "try" that only sends the first request of its source."""
CONCURRENCY_HINT = "concurrency"
"""Key in `Job.hints` for the shard's share of its task's `limits.concurrency`."""
LIST_HINT = "in_list"
"""Key in `Job.hints` that tells a plugin that it reads one of several targets whose rows form one result."""
PAGE_END_HINT = "page_end"
"""Key in `Job.hints` for the `InternalContext.page_end` of a target."""
CHANGED_HINT = "changed_ms"
"""Key in `Job.hints` of a target with a version: the `load_ms` of the run that has found that version."""
ACCEPT_NEW_HINT = "accept_new"
"""Key in `Job.hints` of a run with --accept-new. It reads all targets, whatever columns the sink has recorded."""
PUBLISHED_STREAMS_HINT = "published_streams"
"""Key in `Job.hints` of a retry that plans again. It maps each stream that is already published to its generation."""
RETRIED_RUN_HINT = "retried_run"
"""Key in `Job.hints` of a retry with targets. Its value is the id of the first of the retried runs."""
SOURCE_FAILED_HINT = "source_failed"
"""Key in `Job.hints` that is set if the previous attempt of a solo job has failed in the source."""
REGION_UNREACHABLE = "region-unreachable"
"""The error code of a run that has stopped because an unreachable region may have written to its sink."""
PRIVATE_MESH_ID = "copy"
"""The mesh id of the private node of `collect copy`. Every other mesh has a random one.

It is the same for all copies, so that the identity in a sink shows which source a copy has read.
"""
NO_SINK_NODE = "none"
"""The entry in `Job.sink_nodes` for a sink that no node can run now. The job then fails and is retried."""
WORKER_DIED = "worker-died"
"""The error code of a job whose worker process has crashed or was killed."""
FAILED_TARGETS = "failed-targets"
"""The error code of a run whose combined result was not published, because of its failed targets."""
NOT_AN_OBJECT = "not-an-object"
"""The error code of a replayed dead letter that is still text, and so has no fields to store."""
SNAPSHOT_LOST = "snapshot-lost"
"""The error code of a shard that asks for its run to start again; see `ShardPlan.restarts`."""


class JobKind(enum.StrEnum):
    """The kinds of job. `node.job_catalog` has the handler of each.

    `JobKey.kind` is a plain string, because a kind of a later version must not spoil the message that contains it. So
    compare it with `==`, never with `is`.
    """

    PLAN = "plan"
    """Divide a run into shards."""
    SHARD = "shard"
    """Move the rows of one shard."""
    PUBLISH = "publish"
    """Publish a run whose shards have all ended."""
    SOLO = "solo"
    """Move the rows of a run that has a single shard, and publish it."""
    STEPS = "steps"
    """Run the `[[steps]]` of a task."""
    WARM = "warm"
    """Load the plugins of a run that is due soon."""

    TRY = "try"
    """Read the first records of a source, test a connection, or check the health of a server."""
    BACKLOG = "backlog"
    """Count the unread records in a log of messages."""
    LOG_RETENTION = "log-retention"
    """Ask a database how long it keeps its log of changes."""
    MEASURE_SLOT = "measure"
    """Read the size of a replication slot."""
    RELEASE_SLOT = "release"
    """Drop a replication slot."""

    INSPECT = "inspect"
    """Describe the streams of a source and their destinations."""
    TAKE_OVER = "take-over"
    """Make `collect copy` the owner of destinations that it has not written."""
    ROLL_BACK = "roll-back"
    """Withdraw the failed full refreshes of `collect copy`, so that its published generation continues."""
    DISCARD = "discard"
    """Remove the rows that `collect copy` has staged but not published."""
    OMISSIONS = "omissions"
    """Find the tables, views, indexes and types that a copy lacks."""
    SERVE = "serve"
    """Run a sink for a job on another node."""
    ERASE = "erase"
    """Delete records from a sink."""
    DISCARD_RUN = "discard-run"
    """Remove what a deleted or expired task has staged."""

    RECEIVE = "receive"
    """Write the records that a site delivers to the sink."""
    SERVE_SOURCE = "serve-source"
    """Read the source of a site for a comparison in the main mesh."""

    LIST_TARGETS = "list-targets"
    """List the targets of a task, with their states."""
    ERASE_TARGET = "erase-target"
    """Delete the rows of one target."""
    INSPECT_TARGETS = "inspect-targets"
    """Describe the tables of a `collect copy` that has targets."""
    TARGET_SLOTS = "target-slots"
    """Measure or drop the replication slots of all targets."""


UNLEASED_KINDS = frozenset(JobKind) - {
    JobKind.PLAN, JobKind.SHARD, JobKind.PUBLISH, JobKind.SOLO, JobKind.STEPS, JobKind.WARM
}  # fmt: skip
"""The kinds of jobs that a node runs for a request, without a steward. Their key has a random `run`."""


class JobStep(msgspec.Struct, frozen=True, gc=False):
    """What a job is doing, so that an error or a dead letter can say where it arose. Its text is like "source http".

    Attributes:
        role: "source", "sink", "transform", or a few words for other work. It is "" in `NO_STEP`, which is false.
        name: The name of the plugin or the connection, if there is one.

    """

    role: str
    name: str = ""

    def __bool__(self) -> bool:
        return bool(self.role)

    def __str__(self) -> str:
        return f"{self.role} {self.name}" if self.name else self.role


NO_STEP = JobStep("")


class JobKey(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False, cache_hash=True):
    """Identifies a job by its task, run, kind and shard.

    Attributes:
        task: The id of the task. A job without a stored task, such as a preview, has a placeholder like "try".
        run: The id of the run. A job that belongs to no run has a unique id of its own here, or "".
        kind: The value of a `JobKind`. It is a plain string, so that a message with a kind from a later version can
            still be decoded. Compare it with `==`, never with `is`.
        shard: The key of the shard. It is "0" for a solo job, and "" for a job that plans, publishes or runs the steps
            of a whole run. A job that publishes a single stream has a key too.

    """

    task: str
    run: str
    kind: str
    shard: str = ""


class FixedPlan(msgspec.Struct, frozen=True, array_like=True):
    """The finished plan of a run: its shards, and what they start from.

    Attributes:
        since: The cursor from which the run starts.
        notes: The source state for later runs.
        schema: The `Schema` that the plan has inferred, as JSON values.

    """

    shards: tuple[ShardPlan, ...]
    since: Since | None = None
    notes: dict[str, Any] = {}
    schema: Any = None
    streams: tuple[StreamPlan, ...] = ()


class TaskPast(msgspec.Struct, frozen=True, array_like=True):
    """What the mesh knows about the earlier runs of a task.

    `node.execution.pipeline.sink_check` compares it with the state in the sinks.

    Attributes:
        created_ms: When the task was submitted. This time identifies the task, also after a restore or a move. Further
            entries are the times of simultaneous submits through other nodes.
        request: A hash of the mesh id and the submit's Idempotency-Key.
        last_run: The newest published run of the job's generation, other than the job's own run.
        last_run_with_records: The newest such run that has written records.
        later_runs: The runs that ended after `last_run`, and got far enough that a sink may have published them.
        accept_sink: Whether the user has decided that the run continues with the sinks as they are.
        may_take_over: Whether the user has confirmed this refresh, so that it may replace the copy of a deleted task.
        unheard_regions: The regions that may have run the task too, without the steward's knowledge.

    """

    created_ms: tuple[int, ...]
    request: str
    last_run: str = ""
    last_run_with_records: str = ""
    later_runs: tuple[str, ...] = ()
    accept_sink: bool = False
    may_take_over: bool = False
    unheard_regions: tuple[str, ...] = ()


class TaskBatchMembership(msgspec.Struct, frozen=True, array_like=True):
    """The task batch to which a job's task belongs. `created_ms` is the time at which the task was submitted."""

    name: str
    created_ms: int


class BookmarkDraft(msgspec.Struct, frozen=True, kw_only=True):
    """The data from which a job builds the `Bookmark` of one stream.

    Attributes:
        source: A digest of what the run reads.
        places: Digests of the source's address and of its running server. Both differ for a clone of the source.
        lost_runs: The runs whose rows were gone when this run began. Their bookmarks are deleted.
        rows: A digest that identifies the rows which the run upserts.
        transforms: A digest of how the run changes these rows.
        is_hidden: Whether the cursor or the source state may hold a masked or dropped value.
        cursor: The cursor after the run.
        notes: The source state after the run.
        last_result: What the source has saved about the result that a full run replaces; see `SavedState`.
        empty_fields: The fields that were null in every row of a run; see `SavedState`.
        rejected: The number of rows that are still missing because earlier runs have rejected them.
        rejected_until: The last run that `rejected` covers.
        run_letters: The number of dead letters that all attempts at the job's run have stored so far.
        aliases: For a named copy that appends rows, digests of the source by its server and by its address. Either
            finds the bookmark.

    """

    source: str
    places: tuple[str, ...] = ()
    lost_runs: tuple[str, ...] = ()
    rows: str = ""
    transforms: str = ""
    is_hidden: bool = False
    cursor: Any = None
    notes: dict[str, Any] = {}
    last_result: Any = None
    empty_fields: tuple[str, ...] = ()
    rejected: int = 0
    rejected_until: str | None = None
    run_letters: int = 0
    aliases: tuple[str, ...] = ()


def hash_position(position: Any) -> int:
    """Return a checksum of a position's JSON form, or 0 if it has none.

    The job that publishes a run compares these checksums with the sinks. It does not get the positions themselves,
    because a run may have too many shards for that.
    """
    try:
        plain = msgspec.json.decode(msgspec.json.encode(position))
    except (TypeError, ValueError, msgspec.MsgspecError):  # only a sink that stores no positions accepts this
        return 0
    return zlib.crc32(msgspec.json.encode(plain, order="deterministic"))


class ShardResults(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The results of a run's shards, for the job that publishes the run.

    A solo job gets the results of its own earlier attempts.

    Attributes:
        shards: The keys of the finished shards.
        positions: The `hash_position` of each finished shard's last position.
        records: The number of records that the shards have written.
        dead: The number of records that they have rejected as dead letters.
        skipped: The number of records that they have filtered out.
        complete: Whether no shard has failed.
        had_records: Whether an earlier run may have published records. It is meaningful only if `records` is 0.
        related: The jobs of other streams that must be published together with this one.
        selectors: The selectors that the shards have tried and matched on a list of web pages; see `run_notes`.
        doubt: For targets that form one result, the error of a target that a doubt has stopped.

    """

    shards: tuple[str, ...] = ()
    positions: tuple[int, ...] = ()
    records: int = 0
    dead: int = 0
    skipped: int = 0
    complete: bool = True
    had_records: bool = False
    related: "tuple[Job, ...]" = ()
    selectors: Fields = {}
    doubt: str = ""


class Replay(msgspec.Struct, frozen=True, array_like=True):
    """The dead letters that a job reads instead of its source.

    Their positions are 1 to n, and each forms a batch of one row. All four tuples are in the same order.

    Attributes:
        letters: The records of the dead letters; at least one. None stands for a record to skip.
        passed: The number of transforms that each record has already passed.
        letter_types: The `DeadLetter.types` of each record.
        letter_runs: The id of the run that has rejected each record.

    """

    letters: tuple[Any, ...]
    passed: tuple[int, ...] = ()
    letter_types: tuple[str, ...] = ()
    letter_runs: tuple[str, ...] = ()

    def count_passed_transforms(self, position: int) -> int:
        return self.passed[position - 1] if self.passed else 0


class StepsInput(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The input of a task's `[[steps]]`. `records` is the number of records that the run has published."""

    records: int = 0


class ReportHeader(TypedDict):
    """The fields that a `JobReport` copies from its job."""

    key: JobKey
    token: Token
    attempt: int
    base: NotRequired[Totals | None]


class Job(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Everything that an executor needs to run a job, so that it never has to read a ledger.

    The fields are described by topic, which is not the order in which they are declared.

    The task:
        spec: The task's spec as canonical JSON.
        due_ms: The time for `{due}`, in Unix milliseconds. 0 stands for the time at which the job starts.
        due_schedule: The schedule to which `due_ms` belongs, in a copy, whose `spec` has none.
        undated_spec: The spec with its placeholders, once a worker has filled `{due}` into `spec`; otherwise empty.
        batch: The task batch to which the task belongs, if any.
        policy: What the tenant may use. The node that runs the job sets it.
        is_command: Whether the job belongs to a command such as `collect copy`. Read `run_policy` instead.
        is_first_run: Whether the task has had no other run and takes over no sink, so that its sinks have none of its
            rows.
        checkpoint_key: The key that `node.execution.host.checkpoints` uses. Empty for a task in a `BulkGroup` that has
            no transform.

    What to read:
        plan: The shard to run.
        stream: The stream to which the job is narrowed; see `node.core.protocol.streams`.
        resume: The shard's last position in the ledger. It is only a hint; the position in the sink decides.
        cursor: The highest value of the incremental field before this run. `since` may differ, by `lag` or `start`.
        max_cursor: The highest value of the incremental field that was committed up to `resume`.
        schema: The `Schema` that the plan has inferred, as JSON values.

    How to write:
        replaces: Whether the run reads from the beginning, and its result replaces the earlier one. This is true of
            every full run, and of an incremental run while a full refresh is unpublished. A sink may still keep its
            rows; see `JobInfo._should_replace`.
        load_ms: The `InternalContext.load_time`, in Unix milliseconds. 0 stands for the time at which the job starts.
        bookmarks: The bookmark to leave for each stream. Only `collect copy` sets it, if its sink keeps bookmarks.

    Where and how fast to run:
        host: The name of the node that runs the job, for errors that the job stores itself. Empty for a task in a
            `BulkGroup`.
        sink_nodes: The node that runs each sink, or "" for the job's own node. Empty if that node runs all sinks.
        pause: Whether the job runs only under its slot's majority lease (`on_partition = "pause"`).
        rate: This shard's share of the task's `limits.rate`, in units per second.
        dead_budget: How many more dead letters the shard may set aside before it fails.

    What earlier runs and attempts have left:
        past: What the mesh knows about the task's earlier runs. Only for a job that plans or publishes.
        known: The fields that published runs have found, for the transforms; see also `run_notes`.
        names: The tables and columns that earlier runs have bound or found, or that the user has accepted.
        run_names: The further names that earlier attempts and retries of this run have bound. Only for a solo job.
        earlier_tables: The `ChangePosition.tables` of the last checkpoint. Only for a change stream that starts over.
        plugin_versions: The version of each outside plugin with which the run began, by "kind:name". A job that uses
            another one warns of it.
        base: The counts of the shard's earlier attempts. Reports send them back, because the steward's own totals may
            already include a part of this job, if the job was leased again while it ran.

    For a job that plans:
        notes: The source state that earlier runs have left.
        replaced: The final positions of the last published run; see `CollectRequest.replaced_positions`.
        stream_states: The state that earlier runs have left for each stream.
        stream_resets: Maps a stream's name or pattern to the revision at which the user last refreshed it. A job that
            captures changes gets it too.
        reload: The revision at which the user last had all streams read again by key.

    For a task with targets:
        targets: The ids of the targets to which the run is limited. Empty if it collects all targets.
        target_resets: Maps a target's id to the revision at which the user last refreshed it.
        target_reloads: Maps a target's id to the revision at which the user last had it read again by key.
        target: The id of the target to which a worker has narrowed the job; see `node.features.targets.scope`.

    For other kinds of jobs:
        results: The results of the run's shards, for the kinds "publish" and "solo". None for a solo job that a worker
            has derived from another job.
        replay: The dead letters to read, for a job that replays them.
        steps: The input of the task's `[[steps]]`, for the kind "steps".
        site: The site that sends the records, for a job that receives them; see `PluginContext.site`.
        arguments: The arguments of a job that belongs to no run; see `node.execution.host.job_calls`. Within a worker,
            it also holds the `TaskIdentity.target_log` of a target.

    """

    key: JobKey
    tenant: str
    spec: bytes
    token: Token
    attempt: int = 1
    generation: int = 0
    mode: str = "full"
    range: Range | None = None
    ranges: tuple[tuple[Any, Any], ...] = ()
    since: Since | None = None
    hints: dict[str, Any] = {}
    plan: ShardPlan | None = None
    results: ShardResults | None = None
    replay: Replay | None = None
    steps: StepsInput | None = None
    resume: Any = None
    rate: float | None = None
    dead_budget: int = 10_000
    replaces: bool = False
    origin: str = ""
    pause: bool = False
    max_cursor: Any = None
    min_records: int = 0
    notes: dict[str, Any] = {}
    known: Fields = {}
    policy: TenantPolicy | None = None
    past: TaskPast | None = None
    replaced: dict[str, Any] | None = None
    schema: Any = None
    stream: StreamPlan | None = None
    stream_states: dict[str, StreamState] = {}
    stream_resets: dict[str, int] = {}
    load_ms: int = 0
    reload: int = 0
    site: str = ""
    sink_nodes: tuple[str, ...] = ()
    names: BoundNames | None = None
    is_command: bool = False
    cursor: Any = None
    arguments: Any = None
    is_first_run: bool = False
    earlier_tables: Any = None
    run_names: BoundNames | None = None
    checkpoint_key: str = ""
    bookmarks: dict[str, BookmarkDraft] | None = None
    targets: tuple[str, ...] = ()
    target_resets: dict[str, int] = {}
    target: str = ""
    host: str = ""
    target_reloads: dict[str, int] = {}
    batch: TaskBatchMembership | None = None
    base: Totals | None = None
    plugin_versions: dict[str, str] = {}
    due_ms: int = 0
    undated_spec: bytes = b""
    due_schedule: str = ""

    @property
    def run_policy(self) -> RunPolicy:
        """The policy of the job's run. A job that belongs to no run has `TASK_POLICY`, even in a command."""
        return COPY_POLICY if self.is_command else TASK_POLICY

    @property
    def sink_run(self) -> str:
        """The run id under which sinks store positions. A retry uses the id of the run it retries, and so continues
        from that run's positions.
        """
        return self.origin or self.key.run

    @property
    def has_failed_shards(self) -> bool:
        """Whether the job publishes a run that has read only a part of its source."""
        return self.results is not None and not self.results.complete

    @property
    def report_header(self) -> ReportHeader:
        return {"key": self.key, "token": self.token, "attempt": self.attempt, "base": self.base}

    def with_related(self, jobs: "Iterable[Job]") -> "Job":
        """Return a copy of this publishing job that also publishes the streams of `jobs` (`ShardResults.related`)."""
        assert self.results is not None
        return msgspec.structs.replace(self, results=msgspec.structs.replace(self.results, related=tuple(jobs)))


class JobBundle(msgspec.Struct, frozen=True, array_like=True, eq=False):
    """Solo jobs of one submission and shape. They differ only in their key and the plain options of their source.

    A solo job reads and publishes a whole run. `node.spec.shape_keys` says which options are plain. A bundle is
    equivalent to the list of its jobs, but a `Job` object is built only when one is needed.
    """

    first: Job
    specs: dict[JobKey, bytes]

    def build_job(self, key: JobKey) -> Job:
        return msgspec.structs.replace(self.first, key=key, spec=self.specs[key])

    def __iter__(self) -> Iterator[Job]:
        return map(self.build_job, self.specs)


Jobs = list[Job] | JobBundle


def explain_unusable_run(read: int, written: int, drops: Drops, *, min_records: int) -> str:
    """Return why a run must not be published, or "" if it may be.

    A run is unusable if none of the source's records could be used, or if it wrote fewer than `min_records`.
    """
    unexpected = [(count, reason, example) for reason, (count, example, expected) in drops.items() if not expected]
    if unexpected and not read:
        count, reason, example = max(unexpected)
        example_text = f", for example {example}" if example else ""
        which = "the only row could not" if count == 1 else f"none of the {count:,} rows could"
        return f"{which} be used: {reason}{example_text}; nothing was published"
    if written < min_records:
        return (
            f"the run has {format_count(written, 'row')}, but at least {min_records:,} are expected; "
            "what was published before stays. "
            f"If this is right, {SetOption('expect.records', written)}"
        )
    return ""


def explain_missing_cursor(since: Since | None, max_cursor: Any, records: int) -> str:
    """Return why an incremental run may not be published; "" if it may.

    If a first run finds records but no cursor value, the next run would collect them all again.
    """
    if since is None or not since.field or since.value is not None:  # not a first run with a cursor field
        return ""
    if max_cursor is not None or not records:
        return ""
    return (
        f"no row has a usable value in the field {since.field!r}, so the next run would collect everything again; "
        "choose another field in [incremental]"
    )


class JobCounts(msgspec.Struct, array_like=True):
    """The numbers of records and bytes that one shard has processed in its current attempt.

    The fields mean the same as in `state.facts.Totals`. `bytes` counts what was read from the source.
    """

    read: int = 0
    written: int = 0
    skipped: int = 0
    dead: int = 0
    bytes: int = 0
    drops: Drops = {}
    fields: Fields = {}
    changed: Drops = {}
    schema_changes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    names: BoundNames | None = None
    writes: SinkWrites | None = None
    targets: TargetTotals | None = None
    notices: Notices | None = None

    def add_notices(self, other: "JobCounts") -> None:
        """Add the changed values, the schema changes and the warnings of `other`."""
        self.changed = merge_drop_counts(self.changed, other.changed)
        self.schema_changes = merge_schema_changes(self.schema_changes, other.schema_changes)
        self.warnings = merge_schema_changes(self.warnings, other.warnings)
        self.notices = merge_notices(self.notices, other.notices, self.changed, self.schema_changes, self.warnings)

    def select_messages(self) -> "JobCounts":
        """Return counts that have only the warnings, and the notes that plugins have reported."""
        notices = merge_notices(self.notices, {}, self.warnings) if self.warnings else None
        return JobCounts(fields=select_choices(self.fields), warnings=self.warnings, notices=notices)


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A record that could not be processed or stored, and was set aside with the reason.

    Attributes:
        position: `[end of its batch of rows, step, index]`, so that a retry gives the same record the same position. In
            a replay, the first part is the number of the dead letter, from 1.
        digest: Identifies the dead letter instead of its position, if a retry would split the rows into different
            batches.
        types: The types that the JSON form of the record does not show; see `node.execution.host.letter_types`.
        hidden: The fields that the task masks or drops at a later step, and that are never shown. None if the task
            hides nothing.

    """

    shard: str
    stream: str
    position: Any
    step: str
    code: str
    reason: str
    record: Any
    digest: str = ""
    types: str = ""
    hidden: list[str] | None = None


class BaseReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The fields that all reports of an executor have. Annotate with `JobReport`, and test `state` to get the others.

    Attributes:
        seconds: How long the job has run. Only a final report has it.
        position: The last position that the sink has committed.
        reached: How far the source was read, committed or not.
        counts: The totals of this attempt.
        base: The counts of the shard's earlier attempts, repeated from `Job.base`.
        initial_records: The records that the sink already held when this attempt opened it; None if the sink does not
            know. If it is set, the shard's total is `initial_records + counts.written`.
        max_cursor: The largest value of the incremental field that this shard has committed.
        letters: The dead letters that are not stored yet.
        error: Why the job has failed, or why its worker has died. In a task with targets, a report of any state may
            have the error of one target, or of their list. `code` and `fault` belong to it.

    """

    key: JobKey
    token: Token
    attempt: int = 1
    base: Totals | None = None
    seconds: float = 0.0
    position: Any = None
    reached: Any = None
    counts: JobCounts = msgspec.field(default_factory=JobCounts)
    initial_records: int | None = None
    max_cursor: Any = None
    letters: tuple[DeadLetter, ...] = ()
    spent: StageTimes = ()
    streams: dict[str, StreamProfile] = {}
    error: str = ""
    code: str = ""
    fault: Fault | None = None


class ProgressReport(BaseReport, frozen=True, kw_only=True, tag=True):
    """The report of a running job, sent after a commit or after a second. All other kinds of reports are final."""

    state: ClassVar[Literal["progress"]] = "progress"


class DoneReport(BaseReport, frozen=True, kw_only=True, tag=True):
    """The report of a job that has finished. A job that belongs to no run returns its JSON value in `result`."""

    state: ClassVar[Literal["done"]] = "done"

    result: Any = None


class PlannedReport(BaseReport, frozen=True, kw_only=True, tag=True):
    """The report of a job that has planned its run.

    Attributes:
        plans: The shards.
        since: The cursor from which they start.
        notes: The source state for later runs.
        schema: The `Schema` that the plan has inferred, as JSON values.
        published: The job has also run the only shard and published the run. The report has the position and the
            counts of that shard. A steward that ignores this leases both jobs, and they find nothing left to do.

    """

    state: ClassVar[Literal["planned"]] = "planned"

    plans: tuple[ShardPlan, ...] = ()
    since: Since | None = None
    notes: dict[str, Any] = {}
    schema: Any = None
    stream_plans: tuple[StreamPlan, ...] = ()
    published: bool = False


class FailedReport(BaseReport, frozen=True, kw_only=True, tag=True):
    """The report of a job that has failed. `error` says why.

    Attributes:
        after: The seconds that the source asks to wait before the next attempt.
        give_up_after: The source is not broken, it only asks to wait. The shard is tried again until it has made no
            progress for that many seconds.
        lost_shards: Finished shards that must run again, because a sink has lost their records.
        sink_generation: Set if a sink disagrees with the mesh about earlier runs: the newest generation in that sink.
        blamed: The task has hung or crashed a worker process that served no other task.

    """

    state: ClassVar[Literal["failed"]] = "failed"

    retryable: bool = True
    after: float | None = None
    give_up_after: float | None = None
    lost_shards: tuple[str, ...] = ()
    sink_generation: int | None = None
    blamed: bool = False


class StoppedReport(BaseReport, frozen=True, kw_only=True, tag=True):
    """The report of a job that the executor has stopped or interrupted. `position` is the checkpoint in the sink."""

    state: ClassVar[Literal["stopped"]] = "stopped"


JobReport = ProgressReport | DoneReport | PlannedReport | FailedReport | StoppedReport
ReportT = TypeVar("ReportT", bound=BaseReport)


def convert_report(report: BaseReport, report_type: type[ReportT]) -> ReportT:
    """Return a report of the class `report_type`, with only the `BaseReport` fields of `report` copied into it."""
    return report_type(**{name: getattr(report, name) for name in BaseReport.__struct_fields__})


def is_plain_success(report: JobReport) -> bool:
    """Check whether the job has succeeded, and the compact `Outcomes` fact of many tasks can hold its whole report.

    It cannot hold rejected rows, changed values, schema changes or warnings. Nor is it enough if the job found records
    in its sink: an earlier attempt committed them and could not report it, and that fact counts only one attempt.
    """
    return report.state == "done" and has_plain_counts(report.counts) and not (report.letters or report.initial_records)


def has_plain_counts(counts: JobCounts) -> bool:
    return not (counts.dead or counts.drops or counts.changed or counts.schema_changes or counts.warnings)


class AlikeSuccesses(msgspec.Struct, frozen=True, array_like=True):
    """Jobs that have passed `is_plain_success` with the same counts, apart from the bytes that each has read."""

    counts: JobCounts
    keys: list[JobKey]
    sizes: list[int]


class BundleReport(msgspec.Struct, frozen=True):
    """A runner's report on the jobs of a bundle that have succeeded."""

    bundle: JobBundle
    done: list[AlikeSuccesses]
