"""Defines the facts of a ledger: their keys and their values.

A key is `kind|submission|…|writer…`, and `FactKind` names the kinds. The writer is part of every key, so no key has two
writers. A value is a MessagePack array of the struct named next to the key. New fields are added at the end only, with
defaults.

    b|submission|start|writer              SubmitPart      some tasks of a submit (immutable)
    o|submission|writer|n                  Outcomes        bitmaps of first runs that ended without incident (immutable)
    w|submission|n|writer                  CommandFact     a user's request for tasks of the submission (immutable)
    r|submission|index|run|writer          RunFact         a run as this steward saw it
    p|submission|index|run|writer          RunPlan         the shards of a run (immutable)
    z|submission|index|run|writer|hash|n   FactFragment    of a large RunPlan (immutable)
    q|submission|index|run|writer          RunProgress     the running shards as this steward saw them
    d|submission|index|run|writer|n        FinishedShards  shards that ended (immutable)
    l|submission|index|run|writer|n        LetterList      dead letters (immutable)
    x|submission|index|run|writer|n        ClearedLetters  dead letters that were replayed or erased (immutable)
    s|submission|index|name|writer|hash|n  FactFragment    of a PrunedRunsSummary (immutable)
    e|writer                               StewardClaim    this writer is the slot's steward
"""

import builtins
import zlib
from collections.abc import Callable, Iterator
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

import msgspec
import xxhash

from collect_node._data.nesting import check_packed_depth
from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import Notices, merge_notices
from collect_node._plugin.old_texts import add_old_fault, convert_old_notices
from sharding.ownership import NonNegativeInt, Token
from state.envelope import Writer


class FactKind:
    """The record types of a ledger. Each value is the letter with which the stored key of such a fact begins.

    These are plain strings instead of an enum, because they are compared with the key of every fact that is applied.
    """

    SUBMIT: Final = "b"
    OUTCOMES: Final = "o"
    COMMAND: Final = "w"
    RUN: Final = "r"
    PLAN: Final = "p"
    PLAN_FRAGMENT: Final = "z"
    PROGRESS: Final = "q"
    FINISHED_SHARDS: Final = "d"
    DEAD_LETTERS: Final = "l"
    CLEARED_LETTERS: Final = "x"
    SUMMARY_FRAGMENT: Final = "s"
    CLAIM: Final = "e"


DEAD_LETTER_KINDS = frozenset({FactKind.DEAD_LETTERS, FactKind.CLEARED_LETTERS})
"""The kinds of facts that add dead letters to a run, or remove them."""
KINDS_WITH_RECORDS = frozenset({FactKind.DEAD_LETTERS, FactKind.COMMAND})
"""The kinds of facts that can hold collected records: dead letters, and the commands that replay them."""
MUTABLE_RUN_KINDS = frozenset({FactKind.RUN, FactKind.PLAN, FactKind.PROGRESS})
"""The kinds of facts about a run that their author may overwrite under the same key."""
MUTABLE_KINDS = MUTABLE_RUN_KINDS | {FactKind.CLAIM}
"""All kinds of facts that their author may overwrite under the same key."""
RUN_KINDS = MUTABLE_RUN_KINDS | DEAD_LETTER_KINDS | {FactKind.PLAN_FRAGMENT, FactKind.FINISHED_SHARDS}
"""The kinds of facts that are about one run."""
TASK_HISTORY_KINDS = RUN_KINDS | {FactKind.SUMMARY_FRAGMENT}
"""The kinds of facts that record the runs of one task, singly or as a summary. A later summary can replace them."""

FIRST_RUN = "0-submit"
"""The id of the run that a submit starts. Every steward uses the same id.

Run ids sort by age, because all later ones begin with a timestamp.
"""

MAX_INDEX = (1 << 32) - 1
"""Largest index of a task in its submission. A bitmap silently changes larger numbers."""

TaskIndex = Annotated[int, msgspec.Meta(ge=0, le=MAX_INDEX)]
BoundedInt = Annotated[int, msgspec.Meta(ge=-(1 << 53), le=1 << 53)]
"""An integer that is small enough for sums of such numbers to be stored and sent."""

Millis = Annotated[int, msgspec.Meta(ge=-62_135_596_800_000, le=253_402_300_799_999)]
"""Unix time in milliseconds, in the years 1 to 9999."""

STAGES = ("source", "rate limit", "transforms", "sinks")
StageTimes = tuple[BoundedInt, ...]
"""Milliseconds that the last attempt of a shard has spent in each of the `STAGES`."""


LOST_SPEC = b'{"sink":[{"plugin":"lost"}],"source":{"plugin":"lost"}}'
"""The spec that stands in for one which a faulty node has overwritten. A run of it fails."""
MAX_FACT_BYTES = 900 << 10
"""The size of the largest fact that fits into an envelope, in bytes."""
FRAGMENT_BYTES = 200 << 10
MAX_ASSEMBLED_BYTES = 64 << 20


class Fact(msgspec.Struct, frozen=True, array_like=True):
    """The base class of the values in a ledger, and of the structs nested in them. Each is stored as an array."""


class AwaitedTaskBatch(NamedTuple):
    """The task batch that a task with `after_batch` waits for, as it was when that task was submitted.

    Attributes:
        cutoff_ms: The task waits for the batch's submissions that were created up to this time. If it is None, the task
            waits for all of them. That happens if too few nodes answered, or if an edit has set `after_batch`.
        cancelled_ms: A cancel of the batch up to this time came before the submit, and does not affect the task.

    """

    name: str
    cutoff_ms: int | None
    cancelled_ms: int


class SubmitPart(Fact, frozen=True, array_like=True):
    """The fact that creates tasks: the specs of some consecutive tasks of a submission.

    Attributes:
        key: The Idempotency-Key of the request.
        start: The index in the submission of the first task in `specs`.
        count: The number of tasks in the whole submission.
        specs: The canonical spec of each task.
        origin: The node that accepted the submit.
        content: A hash of all specs of the submit, which reveals a key that is reused with other specs.
        roots: The fingerprint of each unshared root folder of that node that the specs use, by name.
        checkpoint_key: The key that encrypts the checkpoints in the sinks. It is stored here, so that a backup and a
            move keep it. Tasks with neither a name nor a transform, which may be millions, have none until a
            `ReplaceSpec` adds one. Any other task may lack one too.
        batch: The task batch to which all tasks of the submission belong, or "".
        message_id: The id of the RabbitMQ message that submitted the task, or "".
        awaited: For tasks with `after_batch`, the task batch that they wait for.
        who: For a named task, the name of the token that submitted it. It is used to report conflicting submits.

    """

    tenant: str
    key: str
    created_ms: Millis
    start: TaskIndex
    count: NonNegativeInt
    specs: list[bytes]
    origin: str
    content: str = ""
    name: str | None = None
    roots: dict[str, str] = {}
    checkpoint_key: str = ""
    batch: str = ""
    message_id: str = ""
    awaited: AwaitedTaskBatch | None = None
    who: str = ""


class CommandFact(Fact, frozen=True, array_like=True):
    """The stored form of a command, such as pause or retry, for some tasks of a submission.

    Attributes:
        revision: Orders the commands of a task. It is above the revision of all commands that its author knew.
        kind: The `kind` of the command's class in `state.commands`.
        indices: The indices of the tasks in the submission.
        arguments: The fields of the command, except for `run` and for fields with their default value. The key "author"
            holds the command's `CommandAuthor`, if it has one.
        run: The id of the run that the command is about, or "".
        bits: A serialized bitmap of the tasks, used instead of `indices`. Such a *bulk command* gives no task facts of
            its own. It pauses, resumes, cancels, deletes, fails, requeues or sets the priority.

    """

    revision: BoundedInt
    kind: str
    at_ms: Millis
    indices: list[TaskIndex]
    by: str = ""
    arguments: dict[str, Any] = {}
    run: str = ""
    bits: bytes = b""


MAX_SCHEMA_CHANGES = 50
MAX_REASONS = 8
OTHER_REASONS = "other reasons"

Drops = dict[str, tuple[BoundedInt, str, bool]]
"""Counts of dropped records or changed values, by reason.

Each entry has the count, an example, and whether the task asked for the drop or change.
"""


def merge_drop_counts(drops: Drops, other_drops: Drops) -> Drops:
    """Add up both sets of counts. Reasons beyond the first `MAX_REASONS` are counted as `OTHER_REASONS`."""
    if not other_drops:
        return drops
    merged = dict(drops)
    for reason, (count, example, expected) in other_drops.items():
        if len(merged) >= MAX_REASONS and reason not in (*merged, OTHER_REASONS):
            example = reason  # noqa: PLW2901
            reason = OTHER_REASONS  # noqa: PLW2901
        known_count, known_example, known_expected = merged.get(reason, (0, "", expected))
        merged[reason] = (known_count + count, known_example or example, known_expected and expected)
    return merged


Fields = dict[str, list[str]]
"""The names of fields, by the name of their stream."""


def merge_fields(fields: Fields, more: Fields) -> Fields:
    """Return the fields of both, in the order in which they were found."""
    if not fields or not more:
        return fields or more
    streams = dict.fromkeys([*fields, *more])
    return {name: list(dict.fromkeys([*fields.get(name, ()), *more.get(name, ())])) for name in streams}


class BoundNames(Fact, frozen=True, array_like=True):
    """The names of tables and columns that runs have found in their source; see `node.execution.host.binding`.

    Attributes:
        columns: The tables and columns that may reach the sinks. A table has an empty list until it is read.
        bound: The names in the task's spec that have matched something in the source, by stream.
        held_back: The new columns that are kept from the sinks until the user accepts them. An empty list stands for a
            whole table.

    """

    columns: Fields = {}
    bound: Fields = {}
    held_back: Fields = {}

    def __bool__(self) -> bool:
        return bool(self.columns or self.bound or self.held_back)

    def add(self, other: "BoundNames | None") -> "BoundNames":
        if not other:
            return self
        return BoundNames(
            merge_fields(self.columns, other.columns),
            merge_fields(self.bound, other.bound),
            merge_fields(self.held_back, other.held_back),
        )

    def subtract(self, other: "BoundNames | None") -> "BoundNames":
        if not other:
            return self
        return BoundNames(
            subtract_fields(self.columns, other.columns),
            subtract_fields(self.bound, other.bound),
            subtract_fields(self.held_back, other.held_back),
        )


def subtract_fields(fields: Fields, known: Fields) -> Fields:
    """Return the streams and the fields that `known` lacks."""
    rest = {stream: [name for name in names if name not in known.get(stream, ())] for stream, names in fields.items()}
    return {stream: names for stream, names in rest.items() if names or stream not in known}


class OutcomeGroup(Fact, frozen=True, array_like=True):
    """A group of tasks whose first runs ended in the same way.

    Attributes:
        state: The final state of the runs.
        bits: The indices of the tasks, as a serialized bitmap.
        node: The node that ran them.
        elapsed_ms: The time from their lease until `Outcomes.at_ms`. None if it is unknown.
        sizes: The bytes that each task has read, in the order of their indices. Empty if each has read `bytes`.

    """

    state: str
    bits: builtins.bytes  # from Python 3.14 on, plain `bytes` would mean the field below
    read: BoundedInt = 0
    written: BoundedInt = 0
    skipped: BoundedInt = 0
    bytes: BoundedInt = 0
    node: str = ""
    elapsed_ms: Annotated[int, msgspec.Meta(ge=-(1 << 40), le=1 << 40)] | None = None
    sizes: tuple[BoundedInt, ...] = ()


class FindingGroup(Fact, frozen=True, array_like=True):
    """A group of tasks whose first runs found the same fields and names in their sources.

    Attributes:
        bits: The indices of the tasks, as a serialized bitmap.
        fields: The fields that the runs have found, by stream.
        names: The tables and columns that the runs have found and matched.

    """

    bits: bytes
    fields: Fields = {}
    names: BoundNames | None = None


class Outcomes(Fact, frozen=True, array_like=True):
    """The fact that records, compactly, how the first runs of many tasks of a submission ended.

    Attributes:
        groups: The tasks, grouped by their final state and their counts.
        findings: The tasks, grouped by what they found in their sources. This is a separate list, because most tasks
            differ only in their counts.

    """

    at_ms: Millis
    groups: list[OutcomeGroup]
    findings: list[FindingGroup] = []


def merge_schema_changes(changes: tuple[str, ...], more: tuple[str, ...]) -> tuple[str, ...]:
    """Return the first `MAX_SCHEMA_CHANGES` distinct changes of both."""
    return tuple(dict.fromkeys(changes + more))[:MAX_SCHEMA_CHANGES] if more else changes


class SinkWrites(Fact, frozen=True, array_like=True):
    """How much a task's sinks have written and whether records wait to become visible, from their `WriteReport`s.

    Attributes:
        day_bytes: The bytes that the task has written to these sinks in the last 24 hours.
        wait: Why committed records are not visible yet, or "" if all are.
        waits_since_ms: When the first of these records was committed, or 0 if all are visible.

    """

    day_bytes: BoundedInt = 0
    wait: str = ""
    waits_since_ms: Millis = 0

    def add(self, other: "SinkWrites | None") -> "SinkWrites":
        if other is None:
            return self
        since = min(filter(None, (self.waits_since_ms, other.waits_since_ms)), default=0)
        return SinkWrites(self.day_bytes + other.day_bytes, self.wait or other.wait, since)


MAX_TARGET_ERRORS = 5


class TargetTotals(Fact, frozen=True, array_like=True):
    """Counts the targets of a task, or of one of its shards, by their state after a run.

    A target that the run has left out is counted with its earlier state.

    Attributes:
        listed: The number of targets in the list.
        missing: The number of targets that have disappeared from the list.
        oldest_success_ms: The earliest of the listed targets' last successes. For a target that has never succeeded,
            the time at which it was listed counts.
        errors: The id, the error and the fault of a few failed targets.
        list_error: Why the run had to use the previous list, or "".
        gone: The number of listed targets that their API no longer has. They are neither succeeded nor failed.
        reread: With `targets.version`, the ids of the targets that a shard has published, and that have had dead
            letters. A sum has none.

    """

    listed: BoundedInt = 0
    succeeded: BoundedInt = 0
    failed: BoundedInt = 0
    missing: BoundedInt = 0
    oldest_success_ms: Millis = 0
    errors: tuple[tuple[str, str, Fault | None], ...] = ()
    list_error: str = ""
    gone: BoundedInt = 0
    reread: tuple[str, ...] = ()

    @property
    def lacking(self) -> int:
        """The number of listed targets that have failed or have never run."""
        return self.listed - self.succeeded - self.gone

    def add(self, other: "TargetTotals | None") -> "TargetTotals":
        if other is None:
            return self
        return TargetTotals(
            self.listed + other.listed,
            self.succeeded + other.succeeded,
            self.failed + other.failed,
            self.missing + other.missing,
            min(filter(None, (self.oldest_success_ms, other.oldest_success_ms)), default=0),
            tuple(sorted(self.errors + other.errors, key=lambda error: error[0])[:MAX_TARGET_ERRORS]),
            self.list_error or other.list_error,
            self.gone + other.gone,
        )


class Totals(Fact, frozen=True, array_like=True):
    """What a shard or a run has done: its counts of records and bytes, and the fields and warnings it has found.

    Attributes:
        dead: The number of dead letters.
        bytes: The bytes that were read from the source.
        drops: The records that were left out, by reason.
        fields: The fields that were new to the task.
        changed: The values that were not stored exactly, by reason.
        schema_changes: Descriptions of the changes to the columns of the sinks.
        warnings: The plugins' warnings about the run, for example that it was not read from one snapshot.
        names: The tables and columns that the run has added to the task's `BoundNames`.
        writes: How much the sinks have written, and whether records wait to become visible. None unless a sink reports
            that.
        targets: The counts of the task's targets. None for a task without targets.
        notices: The machine-readable form of some texts in `changed`, `schema_changes` and `warnings`. None if there
            are no such texts.

    """

    read: BoundedInt = 0
    written: BoundedInt = 0
    skipped: BoundedInt = 0
    dead: BoundedInt = 0
    bytes: BoundedInt = 0
    drops: Drops = {}
    fields: Fields = {}
    changed: Drops = {}
    schema_changes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    names: BoundNames | None = None
    writes: SinkWrites | None = None
    targets: TargetTotals | None = None
    notices: Notices | None = None

    def __post_init__(self) -> None:
        if self.notices is None and (self.warnings or self.schema_changes or self.changed):
            notices = convert_old_notices(self.warnings, self.schema_changes, self.changed)
            msgspec.structs.force_setattr(self, "notices", notices)

    def select_counts(self) -> "Totals":
        """Return a copy with only the counts of records, bytes, dropped records and changed values."""
        return Totals(self.read, self.written, self.skipped, self.dead, self.bytes, self.drops, changed=self.changed)

    def add(self, other: "Totals") -> "Totals":
        changed = merge_drop_counts(self.changed, other.changed)
        schema_changes = merge_schema_changes(self.schema_changes, other.schema_changes)
        warnings = merge_schema_changes(self.warnings, other.warnings)
        return Totals(
            self.read + other.read,
            self.written + other.written,
            self.skipped + other.skipped,
            self.dead + other.dead,
            self.bytes + other.bytes,
            merge_drop_counts(self.drops, other.drops),
            merge_fields(self.fields, other.fields),
            changed,
            schema_changes,
            warnings,
            self.names.add(other.names) if self.names else other.names,
            self.writes.add(other.writes) if self.writes else other.writes,
            self.targets.add(other.targets) if self.targets else other.targets,
            merge_notices(self.notices, other.notices, changed, schema_changes, warnings),
        )


class StreamProfile(Fact, frozen=True, array_like=True):
    """Describes what one stream delivered in a run, so that later runs can be compared with it.

    Attributes:
        fields: For each field, the flags that `node.core.forecast.streams` defines. None if the fields are unknown.

    """

    records: BoundedInt
    fields: dict[str, BoundedInt] | None = None


class FinishedLoad(Fact, frozen=True, array_like=True):
    """Records that a run has published its rows, so that only the task's `[[steps]]` remain.

    Attributes:
        run: The id of the run that loaded the rows.
        state: The state in which the run ends if the steps succeed.

    """

    run: str
    state: str
    records: BoundedInt


class HostFailure(Fact, frozen=True, array_like=True):
    """The last failure of a task on one node, if the cause may lie with that node's host.

    Attributes:
        kind: The kind of the job that failed.
        fault: The machine-readable form of `error`. Its `host` names the host.
        succeeded_on: The names of some hosts on which the task has worked since.

    """

    node: str
    kind: str
    at_ms: Millis
    error: str
    fault: Fault
    succeeded_on: tuple[str, ...] = ()


class Takeover(Fact, frozen=True, array_like=True):
    """Records that one node has continued a run in place of another. It serves only the log of the task.

    Attributes:
        node: The name of the node that took over. Names are stored, because the mesh may forget a dead node.
        former: The name of the node that it replaced.
        is_steward: Whether it took over the scheduling of the run, instead of running shards.

    """

    at_ms: Millis
    node: str
    former: str
    is_steward: bool = False


RESTARTED = "restarted"
"""The error code of a run that was abandoned and started again as a new run; see `node.core.scheduling.restarts`."""


class RunFact(Fact, frozen=True, array_like=True):
    """The state of a run, as one steward has recorded it.

    Attributes:
        token: The claim `(epoch, node, boot)` under which that steward held the slot.
        state: One of running, succeeded, partial, failed and cancelled.
        origin: If the run continues from the checkpoints of a failed or cancelled run, the id under which the sinks
            know that run. A retry does so, and so may the next run of an incremental task.
        revision: The revision of the task's spec.
        cursor: The new cursor. It is set when the run has succeeded.
        ranges: In range mode, the ranges that the run was to collect.
        published: Whether the rows of the finished shards have been published.
        sink_generation: If the run was stopped because a sink disagrees with the mesh about earlier runs, the newest
            generation in that sink.
        crashes: How often the task has hung or crashed a worker that ran no other task, since its last progress.
        load_ms: The time that plugins see as `InternalContext.load_time`. It rises from run to run.
        loaded: Set once the rows are published and only the steps remain. A retry of the steps inherits it.
        upstream: If `after` has started the run, the last successful run of each upstream task, by the task's name.
        error_code: The code of the failure that `error` describes.
        fingerprint: The `EffectiveSpec.compute_fingerprint` of the definition with which the run began. Empty if that
            is the definition that was submitted.
        spec: That definition, while the run is open. The next steward continues with it, even if the task was edited.
            Empty if it is the definition that was submitted.
        fault: The machine-readable form of `error`.
        host_failures: The hosts on which this run or earlier ones have failed; see `node.core.scheduling.avoidance`.
        takeovers: The last takeovers during this run, oldest first.
        plugin_versions: The version of each outside plugin with which the run began, by "kind:name".
        due_ms: The time that the run fills into `{due}`; 0 if its task does not use that.
        skipped_ms: For a scheduled run with `due_ms`, the times of the schedule before it that have got no run.

    """

    token: Token
    state: str
    scheduled_ms: Millis
    started_ms: Millis
    finished_ms: Millis = 0
    origin: str = ""
    revision: BoundedInt = 0
    generation: BoundedInt = 0
    totals: Totals = Totals()
    error: str = ""
    cursor: Any = None
    ranges: list[tuple[Any, Any]] = []
    shards: dict[str, BoundedInt] = {}
    since: Any = None
    published: bool = False
    streams: dict[str, StreamProfile] = {}
    sink_generation: BoundedInt | None = None
    crashes: BoundedInt = 0
    load_ms: Millis = 0
    loaded: FinishedLoad | None = None
    upstream: dict[str, str] = {}
    error_code: str = ""
    fingerprint: str = ""
    spec: bytes = b""
    fault: Fault | None = None
    host_failures: tuple[HostFailure, ...] = ()
    takeovers: tuple[Takeover, ...] = ()
    plugin_versions: dict[str, str] = {}
    due_ms: Millis = 0
    skipped_ms: tuple[Millis, ...] = ()

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error, self.error_code)


class PlannedShard(Fact, frozen=True, array_like=True):
    """One shard in the stored plan of a run. Its fields are documented in the plugin API's `ShardPlan`.

    For a pinned shard, `affinity` is the id of the node that made the plan.
    """

    key: str
    start: Any = None
    end: Any = None
    affinity: str | None = None
    weight: float = 1.0
    covers: tuple[Any, Any] | None = None
    snapshot: Any = None
    pinned: bool = False
    restarts: bool = False
    columns: str = ""
    has_new_columns: bool = False
    may_repeat_rows: bool = False


def make_shard_key(stream: str, shard: str) -> str:
    """Return the key of a shard in a run of several streams, from the key that the source has given the shard."""
    return f"{stream}/{shard}"


def make_publish_key(stream: str) -> str:
    """Return the key of the shard that publishes a stream. It is unique, as a source's keys have no parentheses."""
    return f"{stream}/(publish)"


def split_shard_key(key: str) -> tuple[str, str]:
    """Return the stream of a shard, and the key by which source and sinks know it.

    The stream is "" if the task has only one.
    """
    stream, _, shard = key.rpartition("/")
    return stream, shard


class SinkSettings(Fact, frozen=True, array_like=True):
    """The write mode and the key columns that one sink uses for one stream.

    Without a mode, a full run replaces the rows, and any other run appends.
    """

    mode: str = ""
    key: list[str] = []


class StreamPlan(Fact, frozen=True, array_like=True):
    """The part of a run's plan that says how one stream is collected.

    A stream starts over when `task_generation`, `rules_hash` or `reset` changes.

    Attributes:
        name: The name of the stream, or "" if the task has only one.
        label: The text that replaces the placeholder `{stream}`, if the name is not suitable for that.
        status: "" if the run collects the stream. Otherwise skipped, missing, or failed with `error`. In a retry it can
            also be succeeded, if the retried run has already appended the stream.
        cursor: The cursor before the run, or after it if `copied` is set.
        since: The value at which the run starts reading, and whether that value is included.
        generation: The generation that the stream's sinks see.
        task_generation: The generation of the whole task.
        rules_hash: A hash of the stream's settings in `[streams]`.
        reset: The revision of the stream's last refresh.
        refreshes: Whether the user has asked for this generation, so that it replaces whatever the sinks hold.
        sink_generation: If a sink has stopped the stream because it disagrees about earlier runs, the newest generation
            in that sink.
        source_state: Values that later runs pass to the source.
        schema: The inferred types, as JSON text to save memory.
        after: The streams that must run first, because this stream's records refer to theirs in a sink.
        serial: Whether the stream by default runs alone, because each stream starts a program that calls the same API.
        reload: The revision of the task's last reload by key. The cursors and source state of earlier runs do not
            count.
        copied: The stream's totals, if the planning job has already copied and published it. None of its shards runs.
        together: Whether the stream is published with the streams that run after it, because of a cycle of foreign
            keys, or because its triggers write their tables.
        has_triggers: Whether the stream's table in a sink has triggers.
        missing_field: The cursor field that the stream lacks, if it is copied in full for that reason.
        batch_key: The primary key that an outside source has declared in the schema of its batches. It is empty if they
            declare none, and None if no batch was read for that purpose.
        ignores_batch_key: Whether the sinks do not use that key, because they had rows before it was known.

    """

    name: str
    label: str = ""
    status: str = ""
    mode: Literal["full", "incremental", "range"] = "full"
    cursor_field: str = ""
    sinks: list[SinkSettings] = []
    cursor: Any = None
    since: tuple[Any, bool] | None = None
    generation: BoundedInt = 0
    task_generation: BoundedInt = 0
    rules_hash: str = ""
    reset: BoundedInt = 0
    refreshes: bool = False
    sink_generation: BoundedInt = 0
    source_state: dict[str, Any] = {}
    error: str = ""
    warnings: list[str] = []
    schema: str = ""
    after: list[str] = []
    serial: bool = False
    reload: BoundedInt = 0
    copied: Totals | None = None
    together: bool = False
    has_triggers: bool = False
    fault: Fault | None = None
    missing_field: str = ""
    batch_key: list[str] | None = None
    ignores_batch_key: bool = False

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error)


class StreamState(Fact, frozen=True, array_like=True):
    """The state that the runs of a stream's newest generation pass on to the next run.

    Attributes:
        plan: The stream's plan in the last run that included it.
        run: The id of that run.
        published: The last run that published the stream, by the id under which the sinks know it.
        published_with_records: The last run that published any records of the stream, by the same kind of id.
        attempted: The runs since the last publication that may have written to the stream's sinks.

    """

    plan: StreamPlan
    run: str = ""
    cursor: Any = None
    source_state: dict[str, Any] = {}
    published: str = ""
    published_with_records: str = ""
    attempted: list[str] = []


class RunPlan(Fact, frozen=True, array_like=True):
    """The plan of a run, which lists its shards.

    If two stewards have each stored a plan, the one with the lower `token`, the steward's claim to the slot, counts.

    Attributes:
        notes: Values that later runs pass to the source, by name.
        schema: The types that the plan has inferred for its shards.
        warnings: The warnings that the plugins gave while they planned.
        notices: The machine-readable form of some of these warnings.
        choices: The notes that the plugins gave while they planned; see `node.core.protocol.run_notes`.

    """

    token: Token
    shards: list[PlannedShard]
    node: str = ""
    notes: dict[str, Any] = {}
    schema: Any = None
    streams: list[StreamPlan] = []
    warnings: tuple[str, ...] = ()
    names: BoundNames | None = None
    notices: Notices | None = None
    choices: Fields = {}


class ShardProgress(Fact, frozen=True, array_like=True):
    """The progress of a shard that has not ended yet.

    Attributes:
        position: The checkpoint up to which the sink has committed the shard's rows.
        error: The error of the last attempt, or "".
        code: The code of that error.
        fault: The machine-readable form of that error.
        waits: How many earlier attempts only waited for a server. They do not count against the retry policy.

    """

    token: Token
    state: str
    node: str = ""
    attempt: BoundedInt = 1
    position: Any = None
    totals: Totals = Totals()
    error: str = ""
    code: str = ""
    at_ms: Millis = 0
    retry_ms: Millis = 0
    max_cursor: Any = None
    spent: StageTimes = ()
    fault: Fault | None = None
    waits: BoundedInt = 0

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error, self.code)


class RunProgress(Fact, frozen=True, array_like=True):
    """The fact that records the progress of a run's unfinished shards, by shard key, as one steward has seen it."""

    shards: dict[str, ShardProgress]


class EndedShard(Fact, frozen=True, array_like=True):
    key: str
    token: Token
    state: str
    position: Any = None
    totals: Totals = Totals()
    node: str = ""
    attempt: BoundedInt = 1
    error: str = ""
    code: str = ""
    max_cursor: Any = None
    at_ms: Millis = 0
    spent: StageTimes = ()
    fault: Fault | None = None

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error, self.code)


class FinishedShards(Fact, frozen=True, array_like=True):
    shards: list[EndedShard]


HIDDEN_VALUE = "***"
WHOLE_RECORD = ""
"""The entry of `LetterFact.hidden` that hides a whole record, because it could not be split into fields."""


class LetterFact(Fact, frozen=True, array_like=True):
    """A dead letter: a record that was set aside because it could not be processed or stored.

    Attributes:
        id: Derived from the run, the shard and the position, so that one record never gives two dead letters.
        types: The type information that the record's JSON form lacks. Only the node that replays the record reads it.
        hidden: The fields that the task masks or drops at a later step, and that are therefore never shown. None if the
            task hides nothing.
        origin: If a replay has rejected the record again and stored this version: the run that first rejected it.
        last_step: The step that has rejected the record in that replay. A later replay still begins at `step`.

    """

    id: str
    shard: str
    stream: str
    position: Any
    step: str
    code: str
    reason: str
    at_ms: Millis
    record: Any
    attempts: BoundedInt = 1
    types: str = ""
    hidden: list[str] | None = None
    origin: str = ""
    last_step: str = ""


class LetterList(Fact, frozen=True, array_like=True):
    letters: list[LetterFact]


class ClearedLetters(Fact, frozen=True, array_like=True):
    """The fact that removes dead letters from a task's list, because they were replayed or erased.

    Attributes:
        erased: Whether they were erased instead of replayed. They then leave the list at once, and their records are
            deleted.

    """

    ids: list[str]
    erased: bool = False


class CarriedState(Fact, frozen=True, array_like=True):
    """The state that the runs of one revision of a task pass on to later runs.

    Attributes:
        run: The id of the last of these runs.
        notes: Values that later runs pass to the source, by name.
        fields: The fields that the published runs have found.
        covered: The parts `[from, to)` of a range that the pruned runs of the whole generation have collected. It is
            set only in a summary, and there only for the generation's first revision.
        published: The last of these runs that was published, by the id under which the sinks know it.

    """

    run: str
    generation: BoundedInt
    revision: BoundedInt
    cursor: Any = None
    notes: dict[str, Any] = {}
    fields: Fields = {}
    covered: list[tuple[Any, Any]] = []
    published: str = ""


class RunSample(Fact, frozen=True, array_like=True):
    """The figures of one run that ended without an error. They are kept after the run is pruned, to make forecasts.

    Attributes:
        dead: The number of dead letters.
        errors: The number of failed attempts.
        streams: The number of records of each stream, if the task has several.

    """

    generation: BoundedInt
    scheduled_ms: Millis
    started_ms: Millis
    finished_ms: Millis
    read: BoundedInt
    bytes: BoundedInt
    dead: BoundedInt
    errors: BoundedInt
    streams: dict[str, BoundedInt]


class PrunedRunsSummary(Fact, frozen=True, array_like=True):
    """A summary that replaces the facts of a task's old runs, so that its history stays small; see `state.summaries`.

    Attributes:
        replaces: For each writer, the number of its last summary that this one includes.
        through: For each writer, the last run whose facts this summary replaces.
        last: The id of the latest pruned run.
        due_ms: The time for which that run was scheduled.
        requested: The final state of each pruned run that a user had asked for, by run id.
        unfinished: Pruned runs whose facts are kept, because they became known late and their end may still arrive.
        with_letters: The runs whose dead letters are kept, each with the number that are neither erased nor replayed.
        erased: The ids of kept dead letters that were erased or replayed.
        states: The number of pruned runs in each final state.
        totals: The sum of the totals of the pruned runs that succeeded fully or partially.
        last_scheduled_ms: The time of the latest pruned run that the schedule has started; 0 if none is known.
        due_outcomes: Pairs of a due time and what has become of it; see `node.core.scheduling.due_times`.

    """

    number: NonNegativeInt = 0
    writer: str = ""
    replaces: dict[str, NonNegativeInt] = {}
    through: dict[str, str] = {}
    last: str = ""
    due_ms: Millis = 0
    requested: dict[str, str] = {}
    unfinished: list[str] = []
    with_letters: dict[str, BoundedInt] = {}
    erased: list[str] = []
    states: dict[str, BoundedInt] = {}
    totals: Totals = Totals()
    collected: list[CarriedState] = []
    samples: list[RunSample] = []
    streams: list[StreamState] = []
    names: BoundNames | None = None
    last_scheduled_ms: Millis = 0
    due_outcomes: list[tuple[Millis, str]] = []

    @property
    def name(self) -> str:
        return f"{self.number}-{self.writer}"


class FactFragment(Fact, frozen=True, array_like=True):
    """One of the `count` pieces of a compressed fact that may be too large for one replicated update (`Envelope`)."""

    count: NonNegativeInt
    data: bytes


class StewardClaim(Fact, frozen=True, array_like=True):
    """The fact that its writer has been the slot's steward since `epoch`. The largest (epoch, node, boot) wins."""

    epoch: NonNegativeInt


FACT_TYPES: dict[str, type[Fact]] = {
    FactKind.SUBMIT: SubmitPart,
    FactKind.OUTCOMES: Outcomes,
    FactKind.COMMAND: CommandFact,
    FactKind.RUN: RunFact,
    FactKind.PLAN: RunPlan,
    FactKind.PLAN_FRAGMENT: FactFragment,
    FactKind.PROGRESS: RunProgress,
    FactKind.FINISHED_SHARDS: FinishedShards,
    FactKind.DEAD_LETTERS: LetterList,
    FactKind.CLEARED_LETTERS: ClearedLetters,
    FactKind.SUMMARY_FRAGMENT: FactFragment,
    FactKind.CLAIM: StewardClaim,
}
_WRITER_POSITION = dict.fromkeys(FACT_TYPES, 4) | {
    FactKind.SUBMIT: 3,
    FactKind.OUTCOMES: 2,
    FactKind.COMMAND: 3,
    FactKind.CLAIM: 1,
}
"""For each kind of fact, the index of the writer among the parts of its key."""

_encoder = msgspec.msgpack.Encoder()
_decoders = {kind: msgspec.msgpack.Decoder(fact) for kind, fact in FACT_TYPES.items()}


def encode_fact(fact: Fact) -> bytes:
    return _encoder.encode(fact)


FactValidator = Callable[[Fact], object]


def skip_validation(_: Fact) -> None:
    """Accept any fact."""


def decode_fact(key: str, value: bytes, check: FactValidator = skip_validation) -> Any:
    """Decode a fact, whose key says which type it has. Raises ValueError for an unknown kind or a malformed value.

    Args:
        check: Called with the decoded fact. It raises ValueError if no node could use the fact.

    """
    if (decoder := _decoders.get(key[:1])) is None:
        raise ValueError(f"fact of unknown kind: {key[:40]!r}")
    check_packed_depth(value)
    fact = decoder.decode(value)
    check(fact)
    return fact


def decode_checked_fact(key: str, value: bytes) -> Any:
    """Decode a fact without validating it. `decode_fact` must have accepted it, or this node have written it."""
    return _decoders[key[0]].decode(value)


def make_fact_key(kind: str, *parts: object) -> str:
    return "|".join((kind, *map(str, parts)))


def parse_author(key: str) -> Writer | None:
    """Return the writer in a key. None if the key has none."""
    parts = key.split("|")
    position = _WRITER_POSITION.get(parts[0])
    return Writer(parts[position]) if position is not None and len(parts) > position else None


SplitFact = TypeVar("SplitFact", bound=Fact)


def split_into_fragments(key: str, fact: Fact) -> Iterator[tuple[str, FactFragment]]:
    """Compress a fact that may be too large for an envelope, and yield its fragments with their keys.

    A key ends with a hash of the whole fact and the number of the fragment, so fragments of different facts never mix.
    """
    data = zlib.compress(encode_fact(fact), 1)
    name = xxhash.xxh3_64_hexdigest(data)
    starts = range(0, len(data), FRAGMENT_BYTES)
    for number, start in enumerate(starts):
        yield make_fact_key(key, name, number), FactFragment(len(starts), data[start : start + FRAGMENT_BYTES])


def build_plan_facts(plan: RunPlan, *key_parts: object) -> list[tuple[str, Fact]]:
    """Return the keys and facts that record a plan. A plan that is too large for one fact is split into fragments.

    Args:
        key_parts: The submission id, the task index, the run id and the writer.

    """
    if len(encode_fact(plan)) <= MAX_FACT_BYTES:
        return [(make_fact_key(FactKind.PLAN, *key_parts), plan)]
    return list(split_into_fragments(make_fact_key(FactKind.PLAN_FRAGMENT, *key_parts), plan))


def assemble_fragments(
    waiting: dict[str, dict[int, bytes]], key: str, fragment: FactFragment, kind: type[SplitFact]
) -> SplitFact | None:
    """Add a fragment to `waiting`. Return the whole fact if this was its last missing fragment, and otherwise None.

    The fragments of a complete fact are removed from `waiting`. Raises ValueError or DecodeError if they are damaged.
    """
    name, _, number = key.rpartition("|")
    received = waiting.setdefault(name, {})
    received[int(number)] = fragment.data
    if len(received) < fragment.count:
        return None

    del waiting[name]
    try:
        data = zlib.decompressobj().decompress(
            b"".join(received[index] for index in sorted(received)), MAX_ASSEMBLED_BYTES
        )
    except zlib.error as error:
        raise ValueError(f"damaged pieces: {error}") from None
    check_packed_depth(data)
    return msgspec.msgpack.decode(data, type=kind)
