"""The data that the HTTP API takes and returns. The server, the client, the command line and the TUI share it.

Instants are RFC 3339 strings in UTC. Durations and sizes in answers are numbers (seconds, bytes). The
docstrings appear in /openapi.json, so they speak to API users.
"""

from collections.abc import Collection
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from plugins.options import about

NAME = Meta(pattern=r"^[a-z0-9-]{1,63}$(?!\n)", title="name")
Name = Annotated[str, NAME]
TASK_NAME = Meta(pattern=r"^[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})?$(?!\n)", title="name")
TaskName = Annotated[str, TASK_NAME]
"""The task for one of several `sinks` is named NAME.SINK."""
Region = Annotated[str, Meta(pattern=r"^[a-z0-9]{1,9}$(?!\n)")]
Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]


def _amount(title: str, about: str, pattern: str, **more: float) -> Meta:
    """Describes text in this form, or a number."""
    schema = {"type": ["string", "number"], "pattern": pattern, "minimum": 0, **more}
    return Meta(title=title, description=about, extra_json_schema=schema)


_DURATION = "duration", 'Text such as "250ms", "10m" or "1d", or a number of seconds.'
_SIZE = "size", 'Text such as "64MiB" or "500kB", or a number of bytes.'
_RATE = "rate", 'Text such as "50/s" or "600/m", or a number per second.'
_POSITIVE = r"^[0-9]*[1-9][0-9]*(\.[0-9]+)?"
Seconds = Annotated[float, _amount(*_DURATION, r"^([0-9]+(\.[0-9]+)? *(ms|s|m|h|d|w) *)+$")]
Timeout = Annotated[float, _amount(*_DURATION, _POSITIVE + " *(ms|s|m|h|d|w)$", exclusiveMinimum=0)]
Bytes = Annotated[int, Meta(le=1 << 30), _amount(*_SIZE, _POSITIVE + " *([kKMGT]i?)?[bB]?$", minimum=1)]
PerSecond = Annotated[float, _amount(*_RATE, _POSITIVE + " */ *(ms|s|sec|m|min|h|d)$", exclusiveMinimum=0)]
Volume = Annotated[
    int, Meta(ge=0, le=1 << 60), _amount(*_SIZE, r"^[0-9]{1,6}(\.[0-9]+)? *([kKMGT]i?)?[bB]?$")
]
Bound = Annotated[
    str | int | float, Meta(title="value", description="An instant (RFC 3339), a number, or text.")
]
Step = Annotated[
    str | int | float,
    Meta(title="step", description='A duration, "day", "week", "month", "quarter", "year", or a number.'),
]
MOST_SINKS = 64
PluginTable = dict[str, Any]
"""The key `plugin`, for sinks also `key` and `mode`, and the plugin's own options. A secret stays `{secret = NAME}`."""
SinkTables = Annotated[
    list[PluginTable],
    about(
        "Where the records go: `plugin`, its options, and for some plugins `key` and `mode`. One table, or a "
        "list of tables. Required, unless there are `sinks`.",
        [{"plugin": "jsonl", "path": "out/sales"}],
        max_length=MOST_SINKS,
        extra_json_schema={"type": ["object", "array"]},
    ),
]

TASK_STATES = ("pending", "scheduled", "running", "paused", "succeeded", "partial", "failed", "cancelled")
TERMINAL = frozenset({"succeeded", "partial", "failed", "cancelled"})
NO_NODE = "no node can run it"
"""How the `reason` of a task begins while every node lacks something that the task needs."""
QUARANTINED = "quarantined"
"""Begins the reason of a task that was paused because it kept hanging or crashing its worker."""
SHARD_STATES = ("pending", "leased", "running", "succeeded", "failed", "cancelled")


NODE_ROLES = ("api", "collect", "store")
Role = Literal["viewer", "operator", "admin"]
ROLES: tuple[Role, ...] = ("viewer", "operator", "admin")
"""Each role may do everything that the roles before it may."""


class RangeSpec(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Which part of the data to collect. Required if `mode` is `"range"`."""

    field: Annotated[str, about("The field of a record that the range applies to.", "time_hour")]
    from_: Annotated[Bound, about("Where the range begins. This value is included.", "2013-03-01")] = (
        msgspec.field(name="from")
    )
    to: Annotated[Bound, about("Where the range ends. This value is not included.", "2013-04-01")]
    step: Annotated[Step | None, about("The length of the parts that the range is cut into.", "week")] = None


class IncrementalSpec(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How to find the records that are new since the last run. Required if `mode` is `"incremental"`.

    A queue and a change stream need no such table.
    """

    field: Annotated[str, about("A field that grows, such as a change time or an id.", "updated_at")]
    start: Annotated[
        Bound | None, about("Where the first run begins. By default it reads everything.", "2024-01-01")
    ] = None
    lag: Annotated[
        Seconds | None,
        about(
            "How far each run goes back before the last value, to find records that arrived late. "
            "Every sink needs a `key`.",
            "1m",
        ),
    ] = None


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How fast the task may run, and how much at once."""

    rate: Annotated[
        PerSecond | None,
        about("Records a second on all nodes together. The source `http` counts requests.", "50/s"),
    ] = None
    rate_key: Annotated[
        Name | None,
        about(
            "All tasks with this key share one rate: the setting `rates.KEY`, or else `rate`. "
            "They also share the setting `concurrency.KEY`.",
            "shop",
        ),
    ] = None
    concurrency: Annotated[
        Count | None, about("Shards that run at once. By default all of them; with a `rate`, 8.", 4)
    ] = None
    shards: Annotated[
        Count | None,
        about(
            "How many parts to cut a run into. By default four for each node. A range uses its `step`.", 16
        ),
    ] = None
    timeout: Annotated[
        Timeout | None,
        about(
            "How long one attempt of a shard may take. The next attempt continues from the last commit.",
            "30m",
        ),
    ] = None
    batch_records: Annotated[
        Count | None, about("Records that are read and written together. By default 2000.", 500)
    ] = None
    batch_bytes: Annotated[Bytes | None, about("The size of a batch. By default 1 MiB.", "4MiB")] = None


class Retry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """When to try again after a temporary failure, such as a broken connection."""

    strategy: Annotated[
        Literal["fixed", "linear", "exponential"],
        about("`fixed` keeps the delay, `linear` adds `delay` each time, `exponential` doubles it.", "fixed"),
    ] = "exponential"
    attempts: Annotated[
        int,
        about("Attempts without any progress before a shard fails, the first included.", 20, ge=1, le=1000),
    ] = 9
    delay: Annotated[Seconds, about("The first delay.", "5s")] = 1.0
    max_delay: Annotated[Seconds, about("The longest delay.", "10m")] = 300.0


class PlacementSpec(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Which nodes may run the task. By default every node that has its plugins, secrets and folders."""

    region: Annotated[Region | None, about("Keep the task in this region and run it there.", "eu")] = None
    zone: Annotated[str | None, about("Only nodes in this zone.", "rack-2")] = None
    nodes: Annotated[list[str], about("Only these nodes, by name or id.", ["berlin"])] = []
    labels: Annotated[
        dict[str, str], about("Only nodes that have all these labels in `node.toml`.", {"disk": "ssd"})
    ] = {}


class Errors(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What happens to a record that cannot be read or written."""

    dead_letters: Annotated[
        bool, about("`true` puts the record aside as a dead letter. `false` makes the run fail.", False)
    ] = True
    max: Annotated[
        int, about("The run fails if it has more dead letters than this.", 100, ge=0, le=100_000_000)
    ] = 10_000


class Expect(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What you expect of each run."""

    records: Annotated[
        Annotated[int, Meta(ge=0)] | None,
        about(
            "The minimum number of records. A run with fewer fails, and the earlier result stays. `0` allows an empty "
            "result. Without this key, a full run may be empty only if nothing is published yet.",
            1000,
        ),
    ] = None
    max_records: Annotated[
        Count | None, about("A run that reads more records is published, and raises an alert.", 50_000)
    ] = None
    deadline: Annotated[
        Timeout | None,
        about(
            "A run must end within this time of being due. It goes before other tasks of its tenant and priority. "
            "A later end raises an alert.",
            "30m",
        ),
    ] = None
    anomalies: Annotated[bool, about("`false`: do not compare a run with earlier runs.", False)] = True
    consumed: Annotated[
        bool,
        about(
            "`true`: another program moves or deletes the published records, so the task does not stop if they are "
            "missing from its sink.",
            True,
        ),
    ] = False


class TaskSpec(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A task. It is stored and returned in its canonical form: durations in seconds, rates per second, sinks as a
    list, and no key that has its default value.
    """

    source: Annotated[
        PluginTable,
        about(
            "Where the records come from: `plugin`, and the options of that plugin.",
            {"plugin": "csv", "path": "sales.csv"},
        ),
    ]
    sink: SinkTables
    name: Annotated[
        TaskName | None, about("Your name for the task: lower-case letters, digits, hyphens.", "weather")
    ] = None
    tenant: Annotated[
        Name, about("The tenant that owns the task. Each tenant has its own task names.", "sales")
    ] = "default"
    isolated: Annotated[
        bool,
        about(
            "The task uses only the folders, networks and secrets of its tenant. The node sets this key.",
            True,
        ),
    ] = False
    mode: Annotated[
        Literal["full", "incremental", "range"],
        about(
            "`full`: everything. `incremental`: what is new since the last run. `range`: one part of the data.",
            "range",
        ),
    ] = "full"
    priority: Annotated[
        int, about("Within a tenant, tasks with a higher number go first.", 7, ge=0, le=9)
    ] = 5
    schedule: Annotated[
        str | None,
        about("When to run: five-field cron, or `every` and a duration. By default once, now.", "every 5m"),
    ] = None
    timezone: Annotated[str, about("The time zone of a cron schedule.", "Europe/Berlin")] = "UTC"
    spread: Annotated[
        Seconds | None,
        about("Tasks with the same schedule start at different times, delayed by up to this long.", "10m"),
    ] = None
    overlap: Annotated[
        Literal["skip", "queue"],
        about(
            "A run that is due while another is running: `skip` leaves it out, `queue` starts it afterwards.",
            "queue",
        ),
    ] = "skip"
    catch_up: Annotated[
        Literal["none", "last", "all"],
        about("Which missed runs to make up for after a pause or an outage. `all`: at most 1000.", "none"),
    ] = "last"
    on_partition: Annotated[
        Literal["continue", "pause"],
        about(
            "In a network partition, `continue` runs on both sides, `pause` only on the majority side.",
            "pause",
        ),
    ] = "continue"
    incremental: IncrementalSpec | None = None
    range: RangeSpec | None = None
    transform: Annotated[
        list[PluginTable],
        about(
            "Plugins that change the records on their way, in order.",
            [{"plugin": "fields", "drop": ["notes"]}],
            max_length=64,
        ),
    ] = []
    limits: Limits = Limits()
    retry: Retry = Retry()
    placement: PlacementSpec = PlacementSpec()
    errors: Errors = Errors()
    expect: Expect = Expect()


class NewTask(TaskSpec, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A task as a client sends it. Unknown keys are errors. A stored task may have keys of a later version."""


class TaskFile(NewTask, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A task as a client creates it. It has either `sink` or `sinks`. Each of its `sinks` becomes a separate task,
    named NAME.SINK.
    """

    sink: SinkTables = []
    sinks: Annotated[
        dict[Name, PluginTable],
        about(
            "Instead of `sink`: a table for each of several sinks. Each gets all records, at its own pace.",
            {"archive": {"plugin": "jsonl", "path": "out/archive"}},
            max_length=MOST_SINKS,
        ),
    ] = {}


class Records(msgspec.Struct):
    """Numbers of records. `skipped`: dropped by a transform. `dead`: rejected, kept as dead letters. `dropped`: left
    out by the source, by reason.
    """

    read: int = 0
    written: int = 0
    skipped: int = 0
    dead: int = 0
    dropped: dict[str, int] = {}


class Anomaly(msgspec.Struct, frozen=True):
    """What is unusual about a run. `cause`: the same words for all tasks. `text`: with the figures."""

    cause: str
    text: str


class Band(msgspec.Struct, frozen=True):
    """A prediction. Four out of five values fall between `low` and `high`."""

    low: float
    expected: float
    high: float


class Forecast(msgspec.Struct, kw_only=True):
    """What earlier runs predict for the current run, or else for the next.

    `records`: read from the source. `seconds`: its duration. `ends_in`: seconds from now; null if no run is planned.
    `learning`: there are too few runs to find anomalies.
    """

    records: Band
    seconds: Band
    ends_in: Band | None
    learning: bool


class Run(msgspec.Struct, kw_only=True):
    """One execution of a task. `shards`: how many are in which state. `progress`: 0 to 1. `rate`: records per
    second. `new_fields`: for each stream, the fields that no earlier run has found, if the task has the transform
    `schema`.
    """

    id: str
    state: str
    scheduled_at: str | None = None
    started_at: str | None = None
    finished_at: str | None = None
    shards: dict[str, int] = {}
    records: Records = msgspec.field(default_factory=Records)
    bytes: int = 0
    progress: float | None = None
    rate: float | None = None
    eta_s: float | None = None
    error: str | None = None
    new_fields: dict[str, list[str]] = {}
    anomalies: list[Anomaly] = []


class Pruned(msgspec.Struct):
    """The runs that are no longer listed. `runs`: how many ended in which state. The sums cover the good runs."""

    runs: dict[str, int]
    records: Records
    bytes: int


class Task(msgspec.Struct, kw_only=True):
    """A task and its latest run. `reason`: why it is in this state. `warnings`: what its owner should know.

    `lag_s`: the age of a scheduled task's data, in seconds since its last good run began. `late_s`: seconds by which a
    run is overdue. `last_run`, `last_error`: the state and error of the last run that has ended, even while the
    next one is running. `dead_letters`: how many dead letters of any run still wait to be replayed or discarded.
    """

    id: str
    name: str | None
    tenant: str
    region: str
    mode: str
    priority: int
    state: str
    reason: str | None
    revision: int
    created_at: str
    updated_at: str
    next_run_at: str | None
    steward: str | None
    spec: dict[str, Any]
    run: Run | None
    as_of: str
    warnings: list[str] = []
    forecast: Forecast | None = None
    lag_s: float | None = None
    late_s: float | None = None
    pruned: Pruned | None = None
    last_run: str | None = None
    last_error: str | None = None
    dead_letters: int = 0


def is_selected(task: Task, action: str, states: Collection[str]) -> bool:
    """Check whether an action on many tasks applies to a task that the filter `states` has listed.

    The filter "failed" also lists scheduled tasks whose last run failed. Cleaning up failed tasks must not end them.
    """
    return action not in ("cancel", "delete") or not states or task.state in states


class SubmitPlan(msgspec.Struct, kw_only=True):
    """What a submit would do.

    `does`: "create" a task, "run" the task that has this name, "nothing" if that task continues anyway, or "refuse" if
    it has another spec; to change it, replace it. `task`: its id. `changes`: JSON pointer -> [value now, new value].
    `runs_at`: when it runs first, null: at once. `ranges`: the missing parts of the range. `since`: where an
    incremental run begins. `sinks`: where the records go.
    """

    name: str | None
    tenant: str
    does: Literal["create", "run", "nothing", "refuse"] = "create"
    task: str | None = None
    changes: dict[str, tuple[Any, Any]] = {}
    runs_at: str | None = None
    ranges: list[tuple[Any, Any]] | None = None
    since: Any = None
    sinks: list[str] = []
    warnings: list[str] = []
    anew: Annotated[bool, Meta(description="With the changes, the task would lose cursor and coverage.")] = (
        False
    )


class Shard(msgspec.Struct, kw_only=True):
    """One part of a run, executed by one node. `position`: how far its sinks have committed.

    `seconds`: what its last attempt has spent in the source, at the rate limit, in the transforms and in the sinks.
    """

    id: str
    run: str
    state: str
    node: str | None
    token: list[Any] | None
    attempt: int
    from_: Any = msgspec.field(name="from")
    to: Any
    position: Any
    records: Records
    error: str | None
    seconds: dict[str, float] = {}


class Lock(msgspec.Struct, kw_only=True):
    """A named lock.

    `token`: a fencing token that grows each time the lock is taken. Pass it to the resource that the lock
    protects; the resource should refuse smaller tokens. `expires_in`: seconds, counted from when you *sent*
    the request.
    """

    name: str
    tenant: str
    held: bool
    holder: str | None = None
    token: int | None = None
    expires_in: float = 0.0


class Secret(msgspec.Struct, kw_only=True):
    """A secret, without its value.

    `hosts`: the only hosts that it may go to; null: any. `nodes`: names of the live nodes that have it.
    """

    name: str
    hosts: list[str] | None
    nodes: list[str]


class SecretChange(msgspec.Struct, kw_only=True):
    """Which nodes have stored or deleted a secret. `failed`: node name -> why it failed there."""

    name: str
    nodes: list[str]
    failed: dict[str, str]


class Page(msgspec.Struct, kw_only=True):
    """One page of a list. `next`: the cursor of the next page, or null. `partial`: no node answered for the
    slots in `missing`. `unsorted`: too many match, so only the first 2000 of each node were sorted.
    """

    items: list[Any]
    next: str | None = None
    partial: bool = False
    missing: list[str] = []
    unsorted: bool = False


class ProblemItem(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One error in a request. `pointer`: a JSON pointer into the body. `value`: "***" for secrets.
    `remedy`: what to do.
    """

    pointer: str
    message: str
    value: Any = None
    allowed: Any = None
    remedy: str | None = None


class Problem(msgspec.Struct, kw_only=True):
    """An error (RFC 9457). `state_changed`: whether the failed request changed anything."""

    type: str
    title: str
    status: int
    detail: str
    request_id: str = ""
    state_changed: bool = False
    errors: list[ProblemItem] = []


class RejectedLine(msgspec.Struct, kw_only=True):
    """A line of a bulk submit that was refused. Lines count from 1."""

    line: int
    problem: Problem


class BatchAnswer(msgspec.Struct, kw_only=True):
    """The result of a bulk submit. `ids`: in the order of the lines, null for refused ones. `durability`:
    disks that hold the tasks.
    """

    accepted: int
    ids: list[str | None]
    rejected: list[RejectedLine]
    durability: int


class Drain(msgspec.Struct, kw_only=True):
    """How far a node has been emptied.

    `total`: slots that it holds a copy of. `slots`: slots that it still has to hand over. `copies`: copies
    that other nodes do not fully have on disk yet. `running`: jobs that still run. `voting`: locks still
    count the node as a voter. `waits_for`: names of dead nodes that should receive copies. `problem`: why the
    drain cannot continue. `done`: the node can be stopped.
    """

    total: int = 0
    slots: int = 0
    copies: int = 0
    running: int = 0
    voting: bool = False
    waits_for: list[str] = []
    problem: str | None = None
    done: bool = False


class Node(msgspec.Struct, kw_only=True):
    """A member of the mesh.

    `load`: `cpu` (0 to 1), `rss` (bytes), `running`, `queued`, `tasks_per_s`, `records_per_s`, `refused`
    (connections and messages turned away) and `replica_lag_p99` (seconds until another node has a write on
    disk). `slots`: slots that it stewards now. `weight`: its share of the slots, relative to other nodes.
    `reason`: why it is not ready. `draining`: it is being emptied; `drain` says how far, if the node answered.
    """

    id: str
    name: str
    state: str
    region: str
    zone: str
    addresses: dict[str, str]
    load: dict[str, float]
    slots: int
    version: str
    boot: int
    plugins: dict[str, str]
    weight: float = 1.0
    ready: bool = True
    paused: bool = False
    reason: str | None = None
    draining: bool = False
    drain: Drain | None = None
    roles: list[str] = []


class Concern(msgspec.Struct, kw_only=True):
    """Something that needs an operator. `id`: stays the same while it lasts. `since`: when the answering node first saw
    it. `effect`: what it means for the work. `remedy`: what to do. `failing`: tasks cannot continue because of it.
    `tenant`: the owner of the tasks that it is about; null if it is about nodes.
    """

    id: str
    what: str
    effect: str = ""
    remedy: str = ""
    since: str | None = None
    failing: bool = False
    tenant: str | None = None


HealthState = Literal["good", "impaired", "failing"]


class MeshHealth(msgspec.Struct, kw_only=True):
    """The health of the mesh. `impaired`: work continues, but something needs an operator. `failing`: some tasks cannot
    continue. `summary`: the same as a sentence.
    """

    state: HealthState
    summary: str
    concerns: list[Concern] = []


class Diagnosis(msgspec.Struct, kw_only=True):
    """One result of `collect doctor`. `check`: what was looked at, such as "clock"."""

    check: str
    state: Literal["good", "warning", "problem"]
    what: str
    remedy: str = ""


MOST_BEHIND = 10


class TaskLag(msgspec.Struct, kw_only=True, order=True):
    """One of the ten scheduled tasks that are most overdue, or else have the oldest data. See the fields of a task."""

    late_s: float
    lag_s: float
    id: str
    name: str


class Cluster(msgspec.Struct, kw_only=True):
    """The mesh as the answering node sees it. `warnings`: the concerns of its health, as sentences.

    `tasks`: how many are in each state. A scheduled task whose last run failed counts as `failed`.
    `tenant`: your token's tenant. If it is set, all numbers cover only this tenant.
    """

    id: str
    node: str
    nodes: list[Node]
    slots: int
    tasks: dict[str, int]
    tasks_per_s: float
    records_per_s: float
    backlog: int
    as_of: str
    warnings: list[str] = []
    health: MeshHealth | None = None
    tenant: str | None = None


class MeshOverview(Cluster, kw_only=True):
    """The mesh and its recent past. `history`: records per second on all nodes together, oldest first, one value every
    `history_step` seconds.
    """

    behind: list[TaskLag] = []
    history: list[float]
    history_step: float


class ErrorEntry(msgspec.Struct, kw_only=True):
    """A failed attempt of a shard, or a group of equal dead letters. `count`: how often. `at`: the last time."""

    run: str
    shard: str
    step: str
    code: str
    reason: str
    count: int
    at: str
    attempt: int = 0
    node: str | None = None
    retry_at: str | None = None


class LogEntry(msgspec.Struct):
    """Something that has happened to a task."""

    at: str
    text: str


class FailureGroup(msgspec.Struct, kw_only=True):
    """Tasks that failed for one cause. `cause`: with "…" where their errors differ. `tasks`: id -> name."""

    cause: str
    first_at: str
    last_at: str
    tasks: dict[str, str]


class Failures(msgspec.Struct, kw_only=True):
    """The causes of failures, the most common first. `more`: there were too many tasks to check them all."""

    groups: list[FailureGroup]
    more: bool = False


class DeadLetterItem(msgspec.Struct, kw_only=True):
    """A record that was rejected. Edit `record` and replay it with `retry`."""

    version: int
    id: str
    task: str
    run: str
    shard: str
    stream: str
    position: Any
    step: str
    code: str
    reason: str
    attempts: int
    at: str
    record: Any


class Coverage(msgspec.Struct, kw_only=True):
    """How much of a range has been collected, in values of the field. Ranges are half-open and sorted.

    `wanted`: the range of the task. `gaps`: the parts of it that are missing. `overlaps`: parts collected
    more than once.
    """

    task: str
    field: str | None
    wanted: list[Any] | None
    covered: list[list[Any]]
    gaps: list[list[Any]]
    overlaps: list[list[Any]]
    cursor: Any = None


class Why(msgspec.Struct, kw_only=True):
    """Why a task does or does not progress. `reasons`: the most important first. `nodes`: the nodes that
    cannot run it, and why. `errors`: one line for each cause.
    """

    task: str
    state: str
    reasons: list[str]
    nodes: list[dict[str, Any]]
    errors: list[str] = []


class Finding(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One difference that a verification found.

    `kind`: log, archive, replica, content, part, manifest, records, coverage or store; "unchecked" if something
    could not be read. `remedy`: what to do if it was not `repaired`.
    """

    kind: str
    what: str
    remedy: str = ""
    node: str = ""
    slot: str = ""
    task: str = ""
    file: str = ""
    offset: int | None = None
    repaired: bool = False


class VerifySummary(msgspec.Struct, kw_only=True):
    """How much a verification checked. `differences`: findings that were not repaired."""

    nodes: int = 0
    envelopes: int = 0
    archived: int = 0
    bytes: int = 0
    slots: int = 0
    tasks: int = 0
    parts: int = 0
    stores: list[str] = []
    differences: int = 0
    repaired: int = 0
    unchecked: int = 0


class VerifyLine(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One line of a verification: its progress, a finding, or, in the last line, the summary."""

    stage: str
    done: int = 0
    total: int = 0
    finding: Finding | None = None
    summary: VerifySummary | None = None


class JoinToken(msgspec.Struct, kw_only=True):
    """A one-time token with which nodes join. `uses`: how many may join. `used`: the nodes that have joined
    with it.
    """

    id: str
    state: Literal["open", "used", "expired", "withdrawn"]
    uses: int
    used: list[str]
    expires_at: str
    issued_by: str


class IssuedToken(JoinToken, kw_only=True):
    """A new one-time token. `token` is shown only once. `command` starts a node with it."""

    token: str
    command: str


class JoinKey(msgspec.Struct, kw_only=True):
    """The key of the mesh. `generation`: how often it was rotated. The API never returns the key itself."""

    mesh: str
    generation: int


class Verdict(msgspec.Struct, kw_only=True):
    """Whether a node is shut out of the mesh. `generation`: generation of the mesh's key."""

    node: str
    name: str
    revoked: bool
    generation: int


Most = Annotated[int, Meta(ge=0, le=1 << 60)]


class TenantPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a tenant may use. `weight`: its share of a busy mesh, relative to the other tenants.

    Quotas, null for no limit. `tasks`: tasks that have not ended. `running`: shards that run at once. `submit_rate`:
    new tasks per second. `records_per_day`, `bytes_per_day`: read since midnight, UTC. `storage`: bytes in its folder.

    `roots`, `networks`, `secrets`: what its tasks may use besides its own folder, public addresses and its own secrets.
    """

    weight: Annotated[float, Meta(ge=0.01, le=1000)] = 1.0
    tasks: Most | None = None
    running: Most | None = None
    submit_rate: PerSecond | None = None
    records_per_day: Most | None = None
    bytes_per_day: Volume | None = None
    storage: Volume | None = None
    roots: tuple[str, ...] = ()
    networks: tuple[Annotated[str, Meta(extra_json_schema={"format": "cidr"})], ...] = ()
    secrets: tuple[str, ...] = ()


QUOTAS = ("tasks", "running", "submit_rate", "records_per_day", "bytes_per_day", "storage")
GRANTS = ("roots", "networks", "secrets")


class Tenant(msgspec.Struct, kw_only=True):
    """A tenant. `used`: quota -> about how much of it is used. `held`: why none of its shards start now."""

    name: str
    policy: TenantPolicy
    used: dict[str, int]
    held: str | None = None


class AccessToken(msgspec.Struct, kw_only=True):
    """A token with which programs and people use the API, without its secret.

    `tenant`: null for a token for the whole mesh.
    `expires_at`: null if it never expires. `last_used_at`: to the minute; null if it was never used.
    """

    id: str
    name: str
    role: str
    state: Literal["valid", "expired", "revoked"]
    created_at: str
    expires_at: str | None
    last_used_at: str | None
    tenant: str | None = None


class CreatedAccessToken(AccessToken, kw_only=True):
    """A new token. `token` is shown only once."""

    token: str


class AuditEntry(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A request that changed something, or that was refused because of its token or role.

    `node`: the name of the node that answered. `who`: the name of the token; absent: no valid one. `on`: what the
    operation was about. `status`: the HTTP status of the answer. `skipped`: earlier requests with the same token
    that changed nothing and were only counted. `tenant`: the token's tenant. `changes`: JSON pointer -> [value before,
    value after].
    """

    at: str
    who: str | None = None
    address: str
    operation: str
    on: str
    status: int
    skipped: int = 0
    node: str = ""
    tenant: str | None = None
    changes: dict[str, tuple[Any, Any]] = {}


class Audit(msgspec.Struct, kw_only=True):
    """Entries, the oldest first. `missing`: name of a node that did not answer -> why."""

    entries: list[AuditEntry]
    missing: dict[str, str]


class AuditCheck(msgspec.Struct, kw_only=True):
    """Whether the audit log of a node is intact. `sound`: null if the node did not answer."""

    node: str
    sound: bool | None
    entries: int = 0
    reason: str = ""


class SessionCode(msgspec.Struct, kw_only=True):
    """A single-use code that signs a browser in. `expires_in`: seconds."""

    code: str
    expires_in: float


class SessionKey(msgspec.Struct, kw_only=True):
    """The half of a session that the page keeps. The other half is in the cookie."""

    key: str


class Health(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Whether a node is healthy or ready, and if not, why."""

    status: str
    reasons: list[str] = []


class Told(msgspec.Struct, kw_only=True):
    """How many tasks a request for all matching tasks applied to."""

    told: int


class TaskPage(Page, kw_only=True):
    """A page of tasks."""

    items: list[Task]


class DeadLetterPage(Page, kw_only=True):
    """A page of dead letters."""

    items: list[DeadLetterItem]


class Event(msgspec.Struct, kw_only=True, frozen=True):
    """Something that happened in the mesh. `id`: send it as Last-Event-ID to continue.

    `kind` "reset": events may be missing; fetch the current state again.
    """

    id: str
    kind: str
    data: dict[str, Any]


class Deletion(msgspec.Struct, kw_only=True):
    """What retention or an erasure has deleted from one task, or from the `tasks` of one bulk submit.

    Without a task: `audit` entries of the tenant. `plan`: it was only counted.
    `problem`: why some of it may still be there.
    """

    task: str | None = None
    name: str | None = None
    tenant: str | None = None
    tasks: int = 0
    runs: int = 0
    records: int = 0
    dead_letters: int = 0
    audit: int = 0
    plan: bool = False
    problem: str | None = None
