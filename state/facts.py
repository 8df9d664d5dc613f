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

from collect_node.plugin.faults import Fault, add_old_fault
from collect_node.plugin.nesting import check_packed_depth
from collect_node.plugin.notices import Notices, convert_old_notices, merge_notices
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
"""The run that a submit starts; every steward uses this name. Runs sort by age, because all later names begin
with an instant.
"""

MAX_INDEX = (1 << 32) - 1
"""Largest index of a task in its submission. A bitmap silently changes larger numbers."""

TaskIndex = Annotated[int, msgspec.Meta(ge=0, le=MAX_INDEX)]
BoundedInt = Annotated[int, msgspec.Meta(ge=-(1 << 53), le=1 << 53)]
"""Bounded, so that sums of these numbers can still be stored and sent."""

Millis = Annotated[int, msgspec.Meta(ge=-62_135_596_800_000, le=253_402_300_799_999)]
"""Unix time in milliseconds, in the years 1 to 9999."""

STAGES = ("source", "rate limit", "transforms", "sinks")
StageTimes = tuple[BoundedInt, ...]
"""Milliseconds that the last attempt of a shard has spent in each of the `STAGES`."""


LOST_SPEC = b'{"sink":[{"plugin":"lost"}],"source":{"plugin":"lost"}}'
"""Replaces a spec that its author has overwritten with something else. A run of it fails."""
MAX_FACT_BYTES = 900 << 10
"""The size of the largest fact that fits into an envelope, in bytes."""
FRAGMENT_BYTES = 200 << 10
MAX_ASSEMBLED_BYTES = 64 << 20


class Fact(msgspec.Struct, frozen=True, array_like=True):
    """Base of all values."""


class AwaitedTaskBatch(NamedTuple):
    """What the submit of a task with `after_batch` has found in that batch.

    cutoff_ms: the task waits for the submissions created up to this time. None: too few nodes have answered to tell, so
        it waits for all.
    cancelled_ms: a cancel of the batch up to this time came before the submit, and does not concern the task.
    """

    name: str
    cutoff_ms: int | None
    cancelled_ms: int


class SubmitPart(Fact, frozen=True, array_like=True):
    """Tasks `start..start + len(specs) - 1` of a submission of `count`.

    key: the Idempotency-Key.
    content: hash of all specs of the submit, to notice a reused key with other specs.
    origin: the node that accepted the submit.
    roots: name -> fingerprint, for that node's unshared roots that the specs use.
    checkpoint_key: encrypts the checkpoints in the sinks. It is stored here, so that a backup and a move keep it.
        Tasks without a name or a transform, which may be millions, have none; see `ReplaceSpec`. Neither has a task
        of version 3.0.0.
    batch: the batch to which all tasks of the submission belong; "" if none.
    message_id: that of the RabbitMQ message that has submitted the task.
    awaited: only for tasks with `after_batch`.
    who: the name of the token that has submitted a task with a name. Two submits may conflict over that.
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
    """A command for some tasks. `state.commands` explains `kind`, `arguments` and `run`.

    indices: the tasks, by index in the submission.
    bits: in their place, a serialized bitmap of the tasks. Such a *bulk command* gives no task facts of its own. It
        pauses, resumes, cancels, deletes, fails, requeues or sets the priority.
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
"""Why records were left out: reason -> (how many, an example, whether the task asked for that)."""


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
"""Stream -> names of fields."""


def merge_fields(fields: Fields, more: Fields) -> Fields:
    """Return the fields of both, in the order in which they were found."""
    if not fields or not more:
        return fields or more
    streams = dict.fromkeys([*fields, *more])
    return {name: list(dict.fromkeys([*fields.get(name, ()), *more.get(name, ())])) for name in streams}


class BoundNames(Fact, frozen=True, array_like=True):
    """What runs have learned about the names in their source; see `node.execution.host.binding`.

    columns: the tables and columns that may reach the sinks. A table has an empty list until it is read.
    bound: the names in the task that have matched, by stream.
    held_back: the new columns that were held back. An empty list stands for a whole table.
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
    """Tasks whose first run ended the same way. bits: their indices as a serialised bitmap. node: it ran them.

    elapsed_ms: from their lease until `Outcomes.at_ms`. None if version 3.2.0 has run them.
    sizes: the `bytes` of each task, in the order of their indices. Empty if all have read the same number.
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
    """Tasks whose first run has found the same `Totals.fields` and `Totals.names`. bits: as in `OutcomeGroup`."""

    bits: bytes
    fields: Fields = {}
    names: BoundNames | None = None


class Outcomes(Fact, frozen=True, array_like=True):
    """The ends of first runs. `findings` are apart from `groups`, because most tasks differ only in their counts."""

    at_ms: Millis
    groups: list[OutcomeGroup]
    findings: list[FindingGroup] = []


def merge_schema_changes(changes: tuple[str, ...], more: tuple[str, ...]) -> tuple[str, ...]:
    """Return the first `MAX_SCHEMA_CHANGES` distinct changes of both."""
    return tuple(dict.fromkeys(changes + more))[:MAX_SCHEMA_CHANGES] if more else changes


class SinkWrites(Fact, frozen=True, array_like=True):
    """The sum of the last `WriteReport` of some sinks. waits_since_ms: 0 if nothing waits."""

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
    """The targets of a task after a run, or those of one shard. A target that the run leaves out counts as it was.

    missing: they have left the list. oldest_success_ms: of the listed ones; without a success, when it was listed.
    errors: the id, the error and the fault of a few failed ones. list_error: why the run uses the previous list.
    """

    listed: BoundedInt = 0
    succeeded: BoundedInt = 0
    failed: BoundedInt = 0
    missing: BoundedInt = 0
    oldest_success_ms: Millis = 0
    errors: tuple[tuple[str, str, Fault | None], ...] = ()
    list_error: str = ""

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
        )


class Totals(Fact, frozen=True, array_like=True):
    """Numbers of records, and bytes read from the source.

    fields: the fields that were new to the task.
    changed: the values that were not stored exactly, by reason.
    schema_changes: what was changed in the columns of the sinks.
    warnings: what the plugins have to say about the run, for example that it was not read from one snapshot.
    names: what the run has added to the task's `BoundNames`.
    writes: None unless a sink reports them. targets: None unless the task has some.
    notices: some texts of `changed`, `schema_changes` and `warnings` as values. None if there are no texts.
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
        if self.notices is None and (self.warnings or self.schema_changes or self.changed):  # from version 3.1.0
            notices = convert_old_notices(self.warnings, self.schema_changes, self.changed)
            msgspec.structs.force_setattr(self, "notices", notices)

    @property
    def lacks_targets(self) -> bool:
        """Whether a listed target has failed or has never run, even if this run has left it out."""
        return self.targets is not None and self.targets.succeeded < self.targets.listed

    def select_counts(self) -> "Totals":
        """Return only the totals that grow by addition."""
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
    """What one stream delivered. fields: name -> bits of `node.core.forecast.streams`; None if they are unknown."""

    records: BoundedInt
    fields: dict[str, BoundedInt] | None = None


class FinishedLoad(Fact, frozen=True, array_like=True):
    """A load that is published, and that `[[steps]]` follow. state: how the run ends if the steps succeed."""

    run: str
    state: str
    records: BoundedInt


class HostFailure(Fact, frozen=True, array_like=True):
    """The last failure of a task on one node, if the cause may lie with its host. `fault.host` names that host.

    kind: of the job. succeeded_on: the names of some hosts on which the task has worked since.
    """

    node: str
    kind: str
    at_ms: Millis
    error: str
    fault: Fault
    succeeded_on: tuple[str, ...] = ()


RESTARTED = "restarted"
"""The error code of a run that has a successor; see `node.core.scheduling.restarts`."""


class RunFact(Fact, frozen=True, array_like=True):
    """A run as one steward saw it. state: running, succeeded, partial, failed, cancelled.

    origin: the run whose positions the sinks continue; a retry resumes the failed run.
    revision: the revision of the spec.
    cursor: the new cursor; set when the run succeeded.
    ranges: ranges that the run was to collect, in range mode.
    published: the finished shards are part of the published result.
    sink_generation: set if that check stopped the run: the newest generation in the sink.
    crashes: how often the task has hung or crashed a worker of its own since its last progress.
    load_ms: see `PluginContext.load_time`.
    loaded: set once only the steps remain. A retry of the steps has the load of the run that it retries.
    upstream: if `after` has started the run: the name of each upstream task -> its last successful run.
    error_code: the code of the failure that `error` describes. fault: that failure as a value.
    fingerprint: of the definition with which the run began; see `EffectiveSpec.compute_fingerprint`.
    spec: that definition, while the run is open. The next steward continues with it, even if the task was edited.
        Both are empty for the definition that was submitted.
    host_failures: those of this run, and those that it has inherited; see `node.core.scheduling.avoidance`.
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

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error, self.error_code)


class PlannedShard(Fact, frozen=True, array_like=True):
    """See `ShardPlan`. The `affinity` of a pinned shard is the node that made the plan."""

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


def make_shard_key(stream: str, shard: str) -> str:
    """Return the key of a shard in a run of several streams. `shard`: the key that the source has given it."""
    return f"{stream}/{shard}"


def make_publish_key(stream: str) -> str:
    """Return the key of the shard that publishes a stream. A source cannot use brackets in its keys."""
    return f"{stream}/(publish)"


def split_shard_key(key: str) -> tuple[str, str]:
    """Return the stream of a shard, and the key by which source and sinks know it.

    The stream is "" if the task has only one.
    """
    stream, _, shard = key.rpartition("/")
    return stream, shard


class SinkSettings(Fact, frozen=True, array_like=True):
    """The `mode` and `key` of a sink for one stream. Without a mode, a full run replaces and any other appends."""

    mode: str = ""
    key: list[str] = []


class StreamPlan(Fact, frozen=True, array_like=True):
    """How a run collects one stream. name: "" if the task has only one.

    label: stands for `{stream}` if the name cannot.
    status: "" if the run collects the stream; otherwise skipped, missing, or failed with `error`. In a retry also
    succeeded: the retried run has appended it.
    cursor: the cursor before the run. since: where the run starts reading, as (value, inclusive).
    generation: the one that its sinks see. task_generation, rules_hash, reset: the stream starts over if one of them
    changes. They are the task's generation, a hash of its `[streams]` settings, and the revision of its last refresh.
    refreshes: the user has asked for this generation, so it replaces whatever the sinks hold.
    sink_generation: the newest generation in a sink that has stopped the stream.
    source_state: values that later runs pass to the source. schema: the inferred types, as JSON text to save memory.
    after: the streams that run first, because its records refer to theirs in a sink.
    serial: by default it does not run together with other streams, because each starts a program that calls one API.
    reload: the revision of the task's last reload by key. The cursors and source state of earlier runs do not count.
    copied: the job that planned has also copied and published the stream, with these totals. None of its shards runs,
    and `cursor` is the one after the run.
    together: it is published with the streams that run after it, because of a cycle of foreign keys, or because
    its triggers write their tables. has_triggers: its table in a sink has triggers.
    missing_field: the cursor field that the stream lacks, if it is copied in full for that reason.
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

    def __post_init__(self) -> None:
        if self.error and self.fault is None:
            add_old_fault(self, self.error)


class StreamState(Fact, frozen=True, array_like=True):
    """What the runs of a stream's newest generation pass on. plan: that of `run`, the last run that had the stream.

    published, published_with_records: the last runs that published it, by the id under which the sinks know them.
    attempted: the runs since then that may have written to its sinks.
    """

    plan: StreamPlan
    run: str = ""
    cursor: Any = None
    source_state: dict[str, Any] = {}
    published: str = ""
    published_with_records: str = ""
    attempted: list[str] = []


class RunPlan(Fact, frozen=True, array_like=True):
    """The shards of a run. If there are two plans, the one with the lower token counts.

    notes: values that later runs pass to the source, by name.
    schema: the types that the plan has inferred for its shards.
    warnings: what the plugins had to say while they planned. notices: see `Totals`.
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


class ShardProgress(Fact, frozen=True, array_like=True):
    """A running shard. position: what its sink has committed. error, code, fault: from the last attempt.

    waits: the earlier attempts that have only waited for a server, and so do not count against the retry policy.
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
    """The running shards of a run, by shard key."""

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
"""In `LetterFact.hidden`: the record could not be split into fields, so no part of it is shown."""


class LetterFact(Fact, frozen=True, array_like=True):
    """A record that was set aside. Its `id` is derived from (run, shard, position), so the same record never gives two
    dead letters. types: what the JSON form of the record does not show; only the node that replays it reads them.

    hidden: the fields that the task masks or drops at a later step, and that are never shown. None: it hides nothing.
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


class LetterList(Fact, frozen=True, array_like=True):
    letters: list[LetterFact]


class ClearedLetters(Fact, frozen=True, array_like=True):
    """erased: the dead letters were not replayed. They leave the list at once, and their records are deleted."""

    ids: list[str]
    erased: bool = False


class CarriedState(Fact, frozen=True, array_like=True):
    """The state that the runs of one revision pass on to later runs. run: the last of them.

    published: the last of them that was published, by the id under which the sinks know it.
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
    """A good run's figures, for predictions. errors: failed attempts. streams: records per stream, if several."""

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
    """Takes the place of a task's old runs; see `state.summaries`.

    replaces: writer -> the number of its last summary that this summary includes.
    through: writer -> the last run whose facts it replaces. last: the latest of all. due_ms: when that run was due.
    requested: the runs that users had asked for, and how they ended.
    unfinished: runs whose facts stay.
    with_letters: runs whose dead letters stay, and how many are listed. erased: ids of the others.
    states: the number of runs by final state. totals: summed over the good runs.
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

    @property
    def name(self) -> str:
        return f"{self.number}-{self.writer}"


class FactFragment(Fact, frozen=True, array_like=True):
    """One of `count` fragments of another fact; see `split_into_fragments`."""

    count: NonNegativeInt
    data: bytes


class StewardClaim(Fact, frozen=True, array_like=True):
    """This writer has been the slot's steward since `epoch`. The largest (epoch, node, boot) wins."""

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
    """Return the fact under this key. Raises ValueError for an unknown kind or a malformed value.

    check: called with the fact. It raises ValueError if no node could use the fact.
    """
    if (decoder := _decoders.get(key[:1])) is None:
        raise ValueError(f"fact of unknown kind: {key[:40]!r}")
    check_packed_depth(value)
    fact = decoder.decode(value)
    check(fact)
    return fact


def decode_checked_fact(key: str, value: bytes) -> Any:
    """Decode a fact again that `decode_fact` has accepted, or that this node has written."""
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
    """Return the keys and facts that record a plan. `key_parts`: submission, index, run and writer."""
    if len(encode_fact(plan)) <= MAX_FACT_BYTES:
        return [(make_fact_key(FactKind.PLAN, *key_parts), plan)]
    return list(split_into_fragments(make_fact_key(FactKind.PLAN_FRAGMENT, *key_parts), plan))


def assemble_fragments(
    waiting: dict[str, dict[int, bytes]], key: str, fragment: FactFragment, kind: type[SplitFact]
) -> SplitFact | None:
    """Add a fragment to `waiting`, and return the whole fact once it is complete. Raises ValueError, DecodeError."""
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
