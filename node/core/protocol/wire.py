"""The forms in which jobs and reports travel between nodes: one array each, with the fields of all kinds.

An array is read by position, and nodes of the previous version share the mesh. So a field is never moved or removed,
and a new one goes to the end, with a default. `node.core.protocol.jobs` says what the fields mean.

Only messages and calls between nodes hold these forms. The sender packs, and the receiver unpacks at once. A node and
its workers run the same program, so they exchange the types of `jobs` as they are.
"""

from typing import Any, Literal, get_args

import msgspec
from msgspec.structs import asdict

from collect_node._plugin.data import Token
from collect_node._plugin.faults import Fault
from collect_node.plugin import Range, ShardPlan, Since
from collect_node.schema.access import TenantPolicy
from gossip.versions import OLDEST_PROTOCOL
from node.core.protocol.jobs import (
    BookmarkDraft,
    DeadLetter,
    Job,
    JobBundle,
    JobCounts,
    JobKey,
    JobKind,
    JobReport,
    Replay,
    ShardResults,
    StepsInput,
    TaskBatchMembership,
    TaskPast,
)
from state.facts import BoundNames, Fields, StageTimes, StreamPlan, StreamProfile, StreamState, Totals

ReportState = Literal["progress", "done", "planned", "failed", "stopped"]
_REPORT_TYPES: dict[ReportState, type[JobReport]] = {each.state: each for each in get_args(JobReport)}
_PARTS = ("results", "replay", "steps")
_COMMON_FIELDS = [name for name in Job.__struct_fields__ if name not in _PARTS]


class WireJob(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A `Job` as it is sent between nodes, with the fields of `results`, `replay` and `steps` flattened into it.

    If the job lacks one of these parts, the fields of that part have their defaults.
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
    resume: Any = None
    rate: float | None = None
    dead_budget: int = 10_000
    letters: tuple[Any, ...] = ()
    shards: tuple[str, ...] = ()
    records: int = 0
    replaces: bool = False
    origin: str = ""
    complete: bool = True
    pause: bool = False
    max_cursor: Any = None
    min_records: int = 0
    notes: dict[str, Any] = {}
    passed: tuple[int, ...] = ()
    known: Fields = {}
    policy: TenantPolicy | None = None
    past: TaskPast | None = None
    positions: tuple[int, ...] = ()
    replaced: dict[str, Any] | None = None
    schema: Any = None
    stream: StreamPlan | None = None
    stream_states: dict[str, StreamState] = {}
    stream_resets: dict[str, int] = {}
    load_ms: int = 0
    letter_types: tuple[str, ...] = ()
    reload: int = 0
    as_caller: bool = False  # unused; it keeps its place
    site: str = ""
    sink_nodes: tuple[str, ...] = ()
    names: BoundNames | None = None
    dead: int = 0
    skipped: int = 0
    had_records: bool = False
    is_command: bool = False
    cursor: Any = None
    arguments: Any = None
    is_first_run: bool = False
    related: "tuple[WireJob, ...]" = ()
    earlier_tables: Any = None
    run_names: BoundNames | None = None
    letter_runs: tuple[str, ...] = ()
    checkpoint_key: str = ""
    bookmarks: dict[str, BookmarkDraft] | None = None
    targets: tuple[str, ...] = ()
    target_resets: dict[str, int] = {}
    target: str = ""
    host: str = ""
    target_reloads: dict[str, int] = {}
    has_outdated_nodes: bool = False
    """No longer read. It keeps the position of the later fields."""
    batch: TaskBatchMembership | None = None
    is_mesh_upgraded: bool = True
    """Only the previous protocol reads this field and `mesh_protocol`. It writes its newest forms with these values."""
    selectors: Fields = {}
    base: Totals | None = None
    plugin_versions: dict[str, str] = {}
    mesh_protocol: int = OLDEST_PROTOCOL
    due_ms: int = 0
    undated_spec: bytes = b""
    doubt: str = ""
    due_schedule: str = ""


class WireBundle(msgspec.Struct, frozen=True, array_like=True):
    """A `JobBundle` as it is sent between nodes."""

    first: WireJob
    specs: dict[JobKey, bytes]


class WireReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A `JobReport` as it is sent between nodes. Fields that belong to other states have their defaults."""

    key: JobKey
    state: ReportState
    token: Token
    position: Any = None
    counts: JobCounts = msgspec.field(default_factory=JobCounts)
    initial_records: int | None = None
    max_cursor: Any = None
    plans: tuple[ShardPlan, ...] = ()
    since: Since | None = None
    letters: tuple[DeadLetter, ...] = ()
    error: str = ""
    code: str = ""
    retryable: bool = True
    after: float | None = None
    seconds: float = 0.0
    attempt: int = 1
    give_up_after: float | None = None
    reached: Any = None
    notes: dict[str, Any] = {}
    spent: StageTimes = ()
    streams: dict[str, StreamProfile] = {}
    lost_shards: tuple[str, ...] = ()
    sink_generation: int | None = None
    blamed: bool = False
    schema: Any = None
    stream_plans: tuple[StreamPlan, ...] = ()
    published: bool = False
    result: Any = None
    fault: Fault | None = None
    base: Totals | None = None


def pack_job(job: Job) -> WireJob:
    fields = asdict(job)
    for name in _PARTS:
        if part := fields.pop(name):
            fields |= asdict(part)
    if job.results:
        fields["related"] = tuple(map(pack_job, job.results.related))
    return WireJob(**fields)


def unpack_job(wire: WireJob) -> Job:
    fields = asdict(wire)
    return Job(
        **{name: fields[name] for name in _COMMON_FIELDS},
        results=_unpack_results(wire) if wire.key.kind in (JobKind.PUBLISH, JobKind.SOLO) else None,
        replay=Replay(wire.letters, wire.passed, wire.letter_types, wire.letter_runs) if wire.letters else None,
        steps=StepsInput(records=wire.records) if wire.key.kind == JobKind.STEPS else None,
    )


def _unpack_results(wire: WireJob) -> ShardResults:
    return ShardResults(
        shards=wire.shards,
        positions=wire.positions,
        records=wire.records,
        dead=wire.dead,
        skipped=wire.skipped,
        complete=wire.complete,
        had_records=wire.had_records,
        related=tuple(map(unpack_job, wire.related)),
        selectors=wire.selectors,
        doubt=wire.doubt,
    )


def pack_bundle(bundle: JobBundle) -> WireBundle:
    return WireBundle(pack_job(bundle.first), bundle.specs)


def unpack_bundle(wire: WireBundle) -> JobBundle:
    return JobBundle(unpack_job(wire.first), wire.specs)


def pack_report(report: JobReport) -> WireReport:
    return WireReport(state=report.state, **asdict(report))


def unpack_report(wire: WireReport) -> JobReport:
    report_type = _REPORT_TYPES[wire.state]
    fields = asdict(wire)
    return report_type(**{name: fields[name] for name in report_type.__struct_fields__})
