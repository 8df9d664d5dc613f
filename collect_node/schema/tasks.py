"""Tasks, runs, shards, dead letters and errors, as the API returns them."""

from collections.abc import Collection
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from collect_node._plugin.faults import Fault
from collect_node._plugin.notices import Notice
from collect_node.schema.losses import Loss
from collect_node.schema.spec import is_instant

TASK_STATES = ("pending", "scheduled", "running", "paused", "succeeded", "partial", "failed", "cancelled")
TERMINAL = frozenset({"succeeded", "partial", "failed", "cancelled"})
REPLAY_RUN_KIND = "letters"
"""The word in the id of a run that replays dead letters."""
UNFINISHED_RUN = "unfinished-run"
"""The code with which a replay is refused, because the run that rejected its rows must be retried first."""
ONLY_REJECTED_ROWS = "only-rejected-rows"
"""The code with which a retry is refused if the task has dead letters, but no failed run."""
NO_NODE = "no node can run it"
"""How the `reason` of a task begins while every node lacks something that the task needs."""
MISSING_RUNS = "missing: "
"""How the warning of a task begins that names due times whose runs have failed or were skipped."""
QUARANTINED = "quarantined"
"""The `reason_code` of a task that was paused because it kept hanging or crashing its worker."""


class RecordCounts(msgspec.Struct):
    """The numbers of rows that a run, a table or a shard has read, written and left out.

    Attributes:
        read: The rows that were read from the source.
        written: The rows that were written.
        skipped: The rows that a transform has dropped.
        dead: The rows that were rejected, and are kept as dead letters.
        dropped: The rows that the source has left out, by reason.
        changed_values: The number of values that could not be stored exactly, by field and reason.

    """

    read: int = 0
    written: int = 0
    skipped: int = 0
    dead: int = 0
    dropped: dict[str, int] = {}
    changed_values: dict[str, int] = {}


class Anomaly(msgspec.Struct, frozen=True):
    """Something unusual about a run. `cause` is the same text for all tasks; `text` has this run's figures."""

    cause: str
    text: str


class ForecastRange(msgspec.Struct, frozen=True):
    """A predicted value with its 80 % interval: four out of five values fall between `low` and `high`."""

    low: float
    expected: float
    high: float


class Forecast(msgspec.Struct, kw_only=True):
    """What earlier runs predict for the current run, or for the next one if none is running.

    - `records`, `seconds`: how many rows it reads from the source, and how long it takes.
    - `ends_in`: seconds from now until it ends, or null if no run is planned.
    - `learning`: there are too few runs yet to detect anomalies.
    """

    records: ForecastRange
    seconds: ForecastRange
    ends_in: ForecastRange | None
    learning: bool


class Run(msgspec.Struct, kw_only=True):
    """One execution of a task.

    Attributes:
        id: The id of the run.
        state: Its state, such as `"pending"`, `"running"`, `"succeeded"`, `"partial"`, `"failed"` or `"cancelled"`.
        scheduled_at: When it was due.
        started_at: When it started.
        finished_at: When it ended.
        shards: The number of its shards in each state.
        records: The numbers of rows that it has read, written and rejected.
        bytes: The approximate size of the rows that it has read, in bytes.
        progress: The share that is done, from 0 to 1. It is null for a run that has failed, or that never ends.
        rate: Its speed in rows per second.
        eta_s: The estimated seconds until it ends.
        error: Why it has not succeeded.
        new_fields: For each table, the fields that no earlier run had. This needs the transform `schema`.
        held_back: The new tables and columns that it has left out, because the task masks or drops a field.
        anomalies: What is unusual about it, compared with earlier runs.
        schema_changes: The columns that it has added to the sinks, or widened there, as sentences.
        error_code: A short, stable word for the cause of `error`, once the run has ended.
        warnings: What you should know about its result, for example that it was not read from one snapshot.
        sink_bytes_per_day: The bytes of data files that the task has written into lake tables in the last 24 hours, as
            of this run.
        sink_wait: Why changes are not yet in a lake table, and until when.
        fault: The parts of `error`, for programs. It is null if they are unknown.
        notices: The parts of some `warnings` and `schema_changes`, for programs, by their text.
        hosts: The names of the nodes that work on it now, or else of those that have worked on it.
        notes: Remarks that need no action, such as the options that its source has chosen.
        due_at: The time that it fills into `{due}`, in the task's time zone. It is null unless the task uses `{due}`.

    """

    id: str
    state: str
    scheduled_at: str | None = None
    started_at: str | None = None
    finished_at: str | None = None
    shards: dict[str, int] = {}
    records: RecordCounts = msgspec.field(default_factory=RecordCounts)
    bytes: int = 0
    progress: float | None = None
    rate: float | None = None
    eta_s: float | None = None
    error: str | None = None
    new_fields: dict[str, list[str]] = {}
    held_back: list[str] = []
    anomalies: list[Anomaly] = []
    schema_changes: list[str] = []
    error_code: str | None = None
    warnings: list[str] = []
    sink_bytes_per_day: int | None = None
    sink_wait: str | None = None
    fault: Fault | None = None
    notices: dict[str, Notice] = {}
    hosts: list[str] = []
    notes: list[str] = []
    due_at: str | None = None

    def find_notice(self, text: str) -> Notice | None:
        """Internal. Return one of the `warnings` or `schema_changes` as a value, if it has a kind."""
        return self.notices.get(text)


def is_same_run(first: str, second: str) -> bool:
    """Compare two run ids. If two nodes accept one request at once, only the last parts of their ids are equal."""
    return first.rpartition("-")[2] == second.rpartition("-")[2]


class PrunedRuns(msgspec.Struct):
    """Totals of the old runs that are no longer listed. `runs` counts them by state; the sums cover the good ones."""

    runs: dict[str, int]
    records: RecordCounts
    bytes: int


class StreamStatus(msgspec.Struct, kw_only=True):
    """One table of a task, in the last run that was planned.

    Attributes:
        name: The name of the table. It is empty if the task has only one.
        state: One of the states of a run, or `"skipped"`, or `"missing"` if the source does not have the table.
        mode: How it is read, which is `"full"` or `"incremental"`.
        write_modes: How each sink writes it, such as `"upsert"`.
        key: The names of the fields by which the sinks recognise its rows.
        cursor_field: The name of the field by which new rows are found.
        cursor: The value of that field after which the next run continues.
        records: The numbers of its rows in that run.
        bytes: The approximate size of these rows, in bytes.
        dead_letters: The number of its rejected rows, from all runs, that still wait to be replayed or discarded.
        error: Why it has failed.
        warnings: Why it is collected differently from the rest of the task.
        label: The text that replaces `{stream}` in the sinks, if that is not its name.
        fault: The parts of `error`, for programs.

    """

    name: str
    state: str
    mode: str | None = None
    write_modes: list[str] = []
    key: list[str] = []
    cursor_field: str | None = None
    cursor: Any = None
    records: RecordCounts = msgspec.field(default_factory=RecordCounts)
    bytes: int = 0
    dead_letters: int = 0
    error: str | None = None
    warnings: list[str] = []
    label: str | None = None
    fault: Fault | None = None


class ChangeTable(msgspec.Struct):
    """A table whose copy does not follow the log. `state` is "loading", "stopped" or "dropped".

    `reason`: the cause, and for a stopped table the remedy. `code`: the code of the error, if one has stopped the
    table.
    """

    name: str
    state: str
    reason: str | None = None
    code: str | None = None
    fault: Fault | None = None


class ChangeStatus(msgspec.Struct, kw_only=True):
    """How far a task with change data capture is.

    - `lag_s`: the seconds by which the copy is behind the source. It grows while the task does not run.
    - `lag_bytes`: the same in bytes of the log, as measured at the last checkpoint, or at the replication slot.
    - `slot`: the replication slot that makes the source keep its log, if there is one.
    - `streaming`, `tables`: the number of tables that follow the log, and all other tables.
    - `retained_bytes`: the bytes of log that the source keeps for the replication slot.
    - `dead_letters`: table -> the number of its dead letters.
    """

    lag_s: float | None = None
    lag_bytes: int | None = None
    slot: str | None = None
    streaming: int = 0
    tables: list[ChangeTable] = []
    retained_bytes: int | None = None
    dead_letters: dict[str, int] = {}


class TaskEndpoint(msgspec.Struct, kw_only=True):
    """A source or sink in a few words, for lists.

    - `system`: what it is, such as "PostgreSQL" or "Parquet".
    - `place`: the name of its connection, or else its host and database, or its path. It has no credentials.
    - `objects`: the tables, collections or queues, if the task names them.
    """

    plugin: str
    system: str
    place: str = ""
    objects: str = ""


MAX_RECENT_RUNS = 12


class RecentRun(msgspec.Struct):
    """How a run has ended, when, and how many rows it has written."""

    state: str
    finished_at: str
    written: int


class LostEdit(msgspec.Struct, kw_only=True):
    """A change that lost against an edit which was made at the same time, usually in another region.

    - `at`: when it was made.
    - `part`: what it changed, such as `schedule` or `source.url`.
    - `value`: the value that it gave that part; null if it removed the part.
    - `reason`: why the two edits could not both apply.
    """

    at: str
    part: str
    value: Any
    reason: str


class SiteSummary(msgspec.Struct, kw_only=True):
    """The sites of a task, taken together.

    - `statuses`: the number of sites with each status, the most serious first.
    - `data_age`: the highest of all sites. The other figures are sums.
    """

    count: int = 0
    statuses: dict[str, int] = {}
    backlog_records: int = 0
    backlog_bytes: int = 0
    data_age: float | None = None
    delivered_records: int = 0
    dead_letters: int = 0


class TargetSummary(msgspec.Struct, kw_only=True):
    """The targets of a task after its last run.

    `states`: their number in each state. `errors`: up to five, by id. `list_error`: why the previous list was used.
    `faults`: the `errors` as values.
    """

    states: dict[str, int] = {}
    errors: dict[str, str] = {}
    list_error: str | None = None
    faults: dict[str, Fault] = {}


class AvoidedHost(msgspec.Struct, kw_only=True):
    """A host that a task avoids, because a job has failed there for a reason that may lie with the host.

    - `host`, `node`: the name and the id of its node.
    - `error`, `fault`, `failed_at`: the last failure there.
    - `succeeded_on`: the names of the hosts on which the task has worked since. It is empty if the task fails
      everywhere, or has not been tried elsewhere yet.
    """

    host: str
    node: str
    error: str
    fault: Fault
    failed_at: str
    succeeded_on: list[str] = []


class Task(msgspec.Struct, kw_only=True):
    """A task of the mesh, with its state and its latest run.

    Attributes:
        id: The id of the task.
        name: Its name, if it has one.
        tenant: The tenant that owns it.
        region: The region that it belongs to.
        mode: How it reads its source, such as `"full"`, `"incremental"` or `"range"`.
        priority: Its priority, as in the task file.
        state: `"pending"`, `"scheduled"`, `"running"` or `"paused"`. Once it has ended, it is `"succeeded"`,
            `"partial"`, `"failed"` or `"cancelled"`.
        reason: An explanation of its state, for people.
        revision: A number that grows when the task is changed. Send it as `if_match`, or as the header If-Match, to
            detect a concurrent change.
        created_at: When it was submitted.
        updated_at: When it was last updated.
        next_run_at: When its next run is due, if one is planned.
        steward: The id of the node that schedules it.
        spec: Its definition, with the keys of a task file.
        run: Its latest run, if it has had one.
        as_of: The time at which this description was true.
        warnings: What you should know about the task, or about the request that returned it.
        forecast: The rows and the seconds that earlier runs predict for the current or the next run.
        lag_s: The age of a scheduled task's data, in seconds since its last good run began.
        lag_records: For a log of messages, about how many are not yet in the sinks. It is measured every ten seconds.
        late_s: The seconds by which a run is overdue.
        pruned: The totals of the old runs that are no longer listed.
        last_run: The state of the last run that has ended, even while the next one runs.
        last_error: The error of that run.
        dead_letters: The number of rejected rows, from all runs, that still wait to be replayed or discarded.
        streams: One entry for each table or collection. It is filled only when a single task is read.
        started_run: In the response to a run, a retry or a repeated submit, the id of the run that the request has
            started.
        changes: The lag and the tables of a task with change data capture, from its first checkpoint on.
        source: Where it reads, in a few words. It is filled when tasks are listed or read.
        sinks: Where it writes, in a few words. It is filled when tasks are listed or read.
        recent_runs: The last 12 runs that have ended, the oldest first. It is filled when tasks are listed or read.
        sites: For a task with `sites`, a summary of their states. It is filled when tasks are listed or read.
        lost_edits: The changes that have lost against concurrent edits. The next replacement of its definition clears
            the list.
        superseded_by: The id of the task that keeps the name, if this one was paused because both have the same name.
        status: Its health in one word. This is its state, unless `"streaming"`, `"partial"`, `"late"`, `"retrying"`,
            `"failing"` or `"blocked"` says more. It is `"healthy"` if the task waits for its next run, and the last one
            has copied everything.
        copied_at: The start of the last run in which no table has failed. A replay of dead letters does not count.
        last_fault: The parts of `last_error`, including its host, for programs.
        reason_code: The kind of `reason`, for programs. It is `"no-node"`, `"quarantined"`, `"retrying"`, `"waiting"`,
            `"last-run"`, `"stopping"` while a paused task still commits, or empty for any other reason.
        reason_fault: The parts of an error that `reason` quotes, for programs.
        targets: For a task with `[targets]`, a summary of their states. `copied_at` and `lag_s` are then those of the
            stalest target.
        hosts: The names of the nodes that run it now, or have run it last.
        avoided_hosts: The hosts on which it has failed. They get its work only if no other host can take it, or to see
            whether they are repaired.
        batch: The name of the batch that it belongs to.
        label: What it fetches, in a few words and without credentials, such as `api.example.org/orders?page=7`.
        started_runs: In the response to a run with several due times, the ids of all its runs, oldest first.
        can_compare: Whether its copy can be compared with its source. It is filled only when a single task is read.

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
    lag_records: int | None = None
    late_s: float | None = None
    pruned: PrunedRuns | None = None
    last_run: str | None = None
    last_error: str | None = None
    dead_letters: int = 0
    streams: list[StreamStatus] = []
    started_run: str | None = None
    changes: ChangeStatus | None = None
    source: TaskEndpoint | None = None
    sinks: list[TaskEndpoint] = []
    recent_runs: list[RecentRun] = []
    sites: SiteSummary | None = None
    lost_edits: list[LostEdit] = []
    superseded_by: str | None = None
    status: str = ""
    copied_at: str | None = None
    last_fault: Fault | None = None
    reason_code: str | None = ""
    reason_fault: Fault | None = None
    targets: TargetSummary | None = None
    hosts: list[str] = []
    avoided_hosts: list[AvoidedHost] = []
    batch: str | None = None
    label: str = ""
    started_runs: list[str] = []
    can_compare: bool | None = None

    @property
    def description(self) -> str:
        """The `description` in its definition, as one line. It is empty if there is none."""
        return " ".join(str(self.spec.get("description", "")).split())

    @property
    def has_only_steps(self) -> bool:
        """Internal. Whether `spec` has neither `source` nor `sink`."""
        return "steps" in self.spec and "source" not in self.spec


def explain_reload(ref: str, *, has_targets: bool = False) -> str:
    """Say what to do about the dead letters of a task with change data capture or targets. `ref`: its name or id."""
    part, option = ("target", "--target ID") if has_targets else ("table", "--stream TABLE")
    return (
        f"remove the cause, load their {part} again with `collect run {ref} --full-refresh {option}`, and "
        f"delete them with `collect task errors {ref} --discard`"
    )


def describe_steps(task: Task) -> str:
    """Name the steps of a task in a few words, such as "SQL on dwh, dbt". "" if it has none."""
    steps = task.spec.get("steps", ())
    return ", ".join(step.get("program") or f"SQL on {step.get('connection', 'the sink')}" for step in steps)


def has_recurring_schedule(task: Task) -> bool:
    """Check whether the task has a `schedule` other than one instant."""
    return "schedule" in task.spec and not is_instant(task.spec["schedule"])


def explain_ended_schedule(task: Task) -> str:
    """Say what a cancel of this task has ended, and how to undo that. "" if the task never runs by itself."""
    remedy = f"`collect run {(task.tenant == 'default' and task.name) or task.id}` starts it again"
    if has_recurring_schedule(task):
        return f"the task is cancelled, which ends its schedule; {remedy}"
    if after := task.spec.get("after"):
        return f"the task is cancelled, so it no longer runs after {', '.join(after)}; {remedy}"
    if "sites" in task.spec:
        return f"the task is cancelled, so no site runs it; {remedy}"
    return ""


def is_selected(task: Task, action: str, states: Collection[str]) -> bool:
    """Check whether an action on many tasks applies to a task that the filter `states` has listed.

    The filter "failed" also lists scheduled tasks whose last run failed. Cleaning up failed tasks must not end them.
    """
    if action == "resume":
        return task.superseded_by is None
    if action == "prioritize":
        return is_priority_settable(task.state)
    return action not in ("cancel", "delete") or not states or task.state in states


def is_priority_settable(state: str) -> bool:
    """Check whether a new priority for many tasks applies to one in this state. A failed task keeps it for a retry."""
    return state not in ("succeeded", "cancelled")


def choose_states(action: str, states: tuple[str, ...], batch: str | None) -> tuple[str, ...]:
    """Return the filter `state` of an action on many tasks. By default, a retry of a batch takes its failed tasks."""
    return ("failed", "partial") if action == "retry" and batch and not states else states


class SubmitPlan(msgspec.Struct, kw_only=True):
    """What a submit would do.

    - `does`: "create" a task, "run" the existing task of this name, "nothing" because that task continues anyway, or
      "refuse" because it has another spec. To change a spec, replace the task.
    - `task`, `changes`: the id of the existing task, and its current and new values by JSON pointer.
    - `runs_at`: the time of the first run, or null for at once.
    - `ranges`, `since`: the parts of the range that are missing, or the cursor at which an incremental run begins.
    - `sinks`: where the rows would go.
    - `streams`: the streams of the existing task, with the cursors at which the run begins.
    - `nodes`: the names of the live nodes that could run the task now.
    - `shards`: the number of shards that the source is asked to cut a table into. It decides when a run starts, and
      makes fewer for little data. Null if `range.step` decides.
    - `limits`: the limits that the task sets.
    - `losses`: the rows of a deleted task of this name that the new one would replace. They need `yes=true`.
    - `missing_tasks`: the names in `after` that no task has, each with its entry in `warnings`.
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
    anew: Annotated[bool, Meta(description="With the changes, the task would lose cursor and coverage.")] = False
    streams: list[StreamStatus] = []
    nodes: list[str] = []
    shards: int | None = None
    limits: dict[str, Any] = {}
    losses: list[Loss] = []
    missing_tasks: dict[str, str] = {}


class Shard(msgspec.Struct, kw_only=True):
    """One part of a run, executed by one node.

    `position` is the checkpoint up to which its sinks have committed. `seconds` is the time that its last attempt has
    spent in the source, at the rate limit, in the transforms and in the sinks. That attempt began at `started_at`, and
    last reported its progress or its end at `updated_at`.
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
    records: RecordCounts
    error: str | None
    seconds: dict[str, float] = {}
    started_at: str | None = None
    updated_at: str | None = None
    fault: Fault | None = None


class ResultPage(msgspec.Struct, kw_only=True):
    """One page of a list.

    - `next`: the cursor for the next page, or null on the last page.
    - `partial`: items may be absent, because no node answered for the slots (partitions) in `missing`.
    - `unsorted`: there are too many items to sort them all. Only a list of tables sets it.
    """

    items: list[Any]
    next: str | None = None
    partial: bool = False
    missing: list[str] = []
    unsorted: bool = False


class ProblemItem(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One invalid field of a request.

    Attributes:
        pointer: The JSON pointer of the field in the body of the request, such as `/source/path`.
        message: What is wrong with it.
        value: The value that was given. A secret is shown as `***`.
        allowed: The values that would be valid, as a list or as a description.
        remedy: What to do about it.
        code: A stable word for some kinds of errors, such as `"missing"` or `"unknown"` for an option of a plugin.

    """

    pointer: str
    message: str
    value: Any = None
    allowed: Any = None
    remedy: str | None = None
    code: str = ""


class Problem(msgspec.Struct, kw_only=True):
    """The reason why the mesh has refused a request, in the format of RFC 9457.

    Attributes:
        type: A URN for the kind of problem. Its last part is the `code` of the client's exception.
        title: The kind of problem, in a few words.
        status: The HTTP status code.
        detail: The explanation, for people.
        request_id: The id of the request.
        state_changed: Whether the request has changed something, although it has failed.
        errors: Each invalid field of the request.
        losses: With status 428, what the request would destroy. Repeat it with `yes` to accept that.
        fault: The parts of the error of a source that has failed in a trial, for programs.

    """

    type: str
    title: str
    status: int
    detail: str
    request_id: str = ""
    state_changed: bool = False
    errors: list[ProblemItem] = []
    losses: list[Loss] = []
    fault: Fault | None = None


class RejectedLine(msgspec.Struct, kw_only=True):
    """A line of a bulk submit that was refused.

    Attributes:
        line: The number of the line, counted from 1.
        problem: Why it was refused.

    """

    line: int
    problem: Problem


class BulkSubmitResult(msgspec.Struct, kw_only=True):
    """The outcome of submitting many tasks in one request.

    Attributes:
        accepted: The number of lines that were accepted.
        ids: The id of each line's task, in order, or null if the line was refused.
        rejected: The lines that were refused, with the reasons.
        durability: The number of disks that hold the tasks.
        warnings: Remarks about the tasks, such as on which hosts their local paths are, or that each has a
            `limits.rate` for itself.
        batch: The name of the batch of the tasks, if they are all in the same one. Those in `unbatched` do not count.
        batches: The names of all their batches, by tenant.
        unbatched: The ids of the tasks that have joined no batch, because they recur or existed before. Each has the id
            of the run that the request has started, if any.

    """

    accepted: int
    ids: list[str | None]
    rejected: list[RejectedLine]
    durability: int
    warnings: list[str] = []
    batch: str | None = None
    batches: dict[str, list[str]] = {}
    unbatched: dict[str, str | None] = {}


class ErrorEntry(msgspec.Struct, kw_only=True):
    """A failed attempt of a shard, or a group of equal dead letters. It occurred `count` times, last at `at`."""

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
    fault: Fault | None = None


LogLevel = Literal["info", "warning", "error"]


class LogEntry(msgspec.Struct):
    """Something that has happened to a task. `node`: the name of the node that logged it, if only that node has it.

    In a full log, `at` is empty for a warning that applies now, such as that a node has not answered.
    `kind`: "edit" for a change of the definition, "end" for the end of a run, "function" for the output of a Python
    function, "gap" in the place of lines that were not kept, and otherwise "". `run`: the id of its run, if it has one.
    """

    at: str
    text: str
    level: LogLevel = "info"
    node: str | None = None
    kind: str = ""
    run: str | None = None


class StreamDetail(StreamStatus, kw_only=True):
    """One table of a task over all runs that are kept.

    With change data capture, `mode` is "changes", and `state` can be "streaming", "loading", "stopped" or "dropped".

    - `status`: how it is doing now. This is the state, unless it is "retrying", it is "partial" because dead letters
      wait, or its task is "paused", "blocked", "late" or "cancelled". It is "outdated" if an edit makes the next run
      start over, and "held back" until the user accepts the new table or its new columns.
    - `rows`, `rows_since`: the rows written since the table was last loaded in full, and the start of the first
      run that is counted. A row that was updated counts again.
    - `copied_at`: the copy has the source's data as of this time.
    - `lag_s`: with change data capture, the seconds by which the copy is behind the source.
    - `columns`: the fields of the source that runs have recorded, with their types if those were recorded too.
    - `schema_changes`: what runs have changed in the sinks, the newest first. `at` is the start of the run. With change
      data capture, a change whose text names no table is listed for all tables.
    - `can_replay`: false if a replay of its dead letters could overwrite newer changes.
    """

    status: str = ""
    rows: int | None = None
    rows_since: str | None = None
    copied_at: str | None = None
    lag_s: float | None = None
    columns: dict[str, str | None] = {}
    schema_changes: list[LogEntry] = []
    can_replay: bool = True


StreamTone = Literal["failed", "warning", "paused", "running", "idle", "good"]
"""How much attention a stream needs, the most first."""


class StreamSummary(msgspec.Struct, kw_only=True):
    """One entry in the list of the tables of all tasks. A task with `sites`, or without a run, has one entry.

    - `name`: "" if the task has only one table.
    - `task`, `task_name`, `task_label`: the id, the name and the label of its task.
    - `status`, `copied_at`, `lag_s`, `error`, `dead_letters`: as in `StreamDetail`. With `sites`, they are those of
      the worst site. The status is "differs" if the last comparison has found differences.
    """

    name: str
    task: str
    task_name: str | None
    tenant: str
    source: TaskEndpoint
    sinks: list[TaskEndpoint]
    status: str
    tone: StreamTone
    copied_at: str | None = None
    lag_s: float | None = None
    error: str | None = None
    dead_letters: int = 0
    fault: Fault | None = None
    task_label: str = ""


class StreamPage(ResultPage, kw_only=True):
    """A page of the tables of all tasks.

    - `tones`: the number of tables with each tone, among all that match the search.
    - `statuses`: the same for each status, problems first.
    - `unsorted`: tables are absent, because a node has more than 2000 tasks. Filter them by `task`.
    """

    items: list[StreamSummary]
    tones: dict[StreamTone, int] = {}
    statuses: dict[str, int] = {}


class EditPlan(msgspec.Struct, kw_only=True):
    """What replacing the spec of a task would do.

    - `revision`: the revision of the task with which the new spec was compared. Send it as If-Match to apply the
      change.
    - `changes`: the current and the new values by JSON pointer.
    - `effects`: what happens after the change, as sentences.
    - `starts_over`: the task, or some of its tables, would be collected again from the beginning.
    - `losses`: what the change would destroy. If there are any, it needs `yes=true`.
    """

    revision: int
    changes: dict[str, tuple[Any, Any]]
    effects: list[str]
    warnings: list[str]
    starts_over: bool
    losses: list[Loss] = []


class FailureGroup(msgspec.Struct, kw_only=True):
    """The `count` tasks that failed on `hosts` for one `cause`. `tasks` names the last 1000 of them, by id.

    If their errors differ, `cause` has "…" in place of names and numbers, and `summary` quotes that of the first of
    `tasks`, which failed last. `labels` has the `Task.label` of the first few `tasks` that have no name, by id.
    """

    cause: str
    summary: str = ""
    count: int = 0
    first_at: str
    last_at: str
    tasks: dict[str, str]
    hosts: list[str] = []
    labels: dict[str, str] = {}


class FailureSummary(msgspec.Struct, kw_only=True):
    """The causes of failures, the most common first. `more`: the oldest ones, or some nodes, are not counted."""

    groups: list[FailureGroup]
    more: bool = False


class DeadLetterItem(msgspec.Struct, kw_only=True):
    """A dead letter, which is a row that was rejected. You can edit its `record`, and replay it with a retry.

    Attributes:
        version: The version of this format.
        id: The id of the dead letter.
        task: The id of its task.
        run: The id of the run that has rejected the row.
        shard: The shard that has read the row.
        stream: The name of its table.
        position: The position in the source near which it was read.
        step: The step of the task that has rejected it, such as the source, a transform or a sink.
        code: A short, stable word for the cause.
        reason: Why it was rejected, for people.
        attempts: How often it was tried.
        at: When it was rejected.
        record: The row. A value that the task masks or drops is shown as `***`. If you leave it so, a replay uses the
            stored value.
        column: The field of the row that `reason` names, if it names one.
        cause: The id of its group of dead letters with the same table, column and cause.

    """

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
    column: str | None = None
    cause: str = ""


class DeadLetterGroup(msgspec.Struct, kw_only=True):
    """The dead letters of one table and column that were rejected for one `cause`. `reason` is that of the first."""

    cause: str
    stream: str
    column: str | None
    step: str
    code: str
    reason: str
    count: int
    first_at: str
    last_at: str
    examples: list[DeadLetterItem]


class Coverage(msgspec.Struct, kw_only=True):
    """Which values of the range's `field` have been collected, and the `cursor` of an incremental task.

    `wanted` is the task's range, `gaps` are its missing parts, and `overlaps` were collected more than once. All ranges
    are sorted, include their start and exclude their end.

    `span` reaches over all that was collected or requested, and `missing` has the gaps in it.
    `streams`: if each table has a cursor of its own, these cursors by the name of the table.
    """

    task: str
    field: str | None
    wanted: list[Any] | None
    covered: list[list[Any]]
    gaps: list[list[Any]]
    overlaps: list[list[Any]]
    cursor: Any = None
    streams: dict[str, Any] = {}
    span: list[Any] | None = None
    missing: list[list[Any]] = []


class TaskExplanation(msgspec.Struct, kw_only=True):
    """Why a task does or does not make progress.

    `reasons` has the most important first. `nodes` says which nodes cannot run it, and why. `errors` has one line for
    each cause. `failed_sides` says where they arose: in the "source", the "sink" or both.
    """

    task: str
    state: str
    reasons: list[str]
    nodes: list[dict[str, Any]]
    errors: list[str] = []
    failed_sides: list[str] = []
    status: str = ""


class Finding(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One inconsistency that `collect cluster verify` found. If it was not `repaired`, `remedy` says what to do.

    `kind` is log, archive, replica, content, part, manifest, rows, coverage or store, or "unchecked" if something
    could not be read.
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
    """How much a verification checked. `differences` counts the findings that were not repaired."""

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


class TaskPage(ResultPage, kw_only=True):
    """One page of a list of tasks.

    Attributes:
        items: The tasks.
        next: The cursor of the following page, or null on the last page.
        partial: Whether tasks may be absent, because a part of the mesh has not answered.
        missing: The slots, which are the partitions of the tasks, for which no node has answered.

    """

    items: list[Task]

    def explain_missing(self) -> str:
        """Internal. Say which part of the mesh is absent from a `partial` page."""
        slots = f"{len(self.missing):,} of the slots, such as {self.missing[0]}"
        return f"tasks may be missing: no node answered for {slots}; try again when all nodes answer"


class DeadLetterPage(ResultPage, kw_only=True):
    """One page of the dead letters of a task.

    Attributes:
        items: The dead letters.
        next: The cursor of the following page, or null on the last page.

    """

    items: list[DeadLetterItem]


class DeletionReport(msgspec.Struct, kw_only=True):
    """The numbers of items that retention or an erasure deleted from one task, or from the `tasks` of one bulk submit.

    - `audit`: deleted entries of the tenant's audit log. Such a report has no task.
    - `log_lines`: lines in the logs of runs that quoted an erased value.
    - `plan`: the items were only counted.
    - `problem`: why some of them may still exist.
    """

    task: str | None = None
    name: str | None = None
    tenant: str | None = None
    tasks: int = 0
    runs: int = 0
    records: int = 0
    dead_letters: int = 0
    audit: int = 0
    log_lines: int = 0
    plan: bool = False
    problem: str | None = None
