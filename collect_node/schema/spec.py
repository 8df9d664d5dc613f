"""What a user submits: the tables and keys of a task file."""

import re
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from collect_node._plugin.options import about
from collect_node._plugin.outcomes import DISMISSIBLE

NAME = Meta(pattern=r"^[a-z0-9-]{1,63}$(?!\n)", title="name")
Name = Annotated[str, NAME]
TASK_NAME = Meta(pattern=r"^[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})?$(?!\n)", title="name")
TaskName = Annotated[str, TASK_NAME]
"""The task for one of several `sinks` is named NAME.SINK."""
Region = Annotated[str, Meta(pattern=r"^[a-z0-9]{1,9}$(?!\n)")]
Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]
CountOrShare = Annotated[int, Meta(ge=0, le=1_000_000_000)] | str


def _describe_amount(title: str, about: str, pattern: str, **more: float) -> Meta:
    """Describe text in this form, or a number."""
    schema = {"pattern": pattern, "minimum": 0, **more}
    return Meta(title=title, description=about, extra_json_schema=schema)


_DURATION = "duration", 'Text such as "250ms", "10m" or "1d", or a number of seconds.'
_SIZE = "size", 'Text such as "64MiB" or "500kB", or a number of bytes.'
_RATE = "rate", 'Text such as "50/s" or "600/m", or a number per second.'
_NUMBER = r"[0-9]+(\.[0-9]+)? *"
_DURATION_TEXT = rf" *({_NUMBER}(ms|s|m|h|d|w) *)+$"
_SIZE_TEXT = rf" *{_NUMBER}(([kKmMgGtT][iI]?)?[bB] *)?$"
_RATE_TEXT = rf" *{_NUMBER}/ *([mM][sS]|[sS]([eE][cC])?|[mM]([iI][nN])?|[hH]|[dD]) *$"
_POSITIVE = "^(?=[^1-9]*[1-9])"
Seconds = Annotated[float, _describe_amount(*_DURATION, "^" + _DURATION_TEXT)]
Timeout = Annotated[float, _describe_amount(*_DURATION, _POSITIVE + _DURATION_TEXT, exclusiveMinimum=0)]
Bytes = Annotated[int, Meta(le=1 << 30), _describe_amount(*_SIZE, _POSITIVE + _SIZE_TEXT, minimum=1)]
PerSecond = Annotated[float, _describe_amount(*_RATE, _POSITIVE + _RATE_TEXT, exclusiveMinimum=0)]
Volume = Annotated[int, Meta(ge=0, le=1 << 60), _describe_amount(*_SIZE, "^" + _SIZE_TEXT)]
Bound = Annotated[str | int | float, Meta(title="value", description="An instant (RFC 3339), a number, or text.")]
Step = Annotated[
    str | int | float,
    Meta(title="step", description='A duration, "day", "week", "month", "quarter", "year", or a number.'),
]
MAX_SINKS = MAX_STEPS = 64
PluginTable = dict[str, Any]
"""The key `plugin`, for sinks also `key` and `mode`, and the plugin's own options. A secret stays `{secret = NAME}`."""
SinkTables = Annotated[
    list[PluginTable],
    about(
        "Where the rows go: `plugin`, its options, for some plugins `key` and `mode`, and optionally its own "
        "`placement`. One section, or a list of them. Required, unless there are `sinks`, or only `steps`.",
        [{"plugin": "jsonl", "path": "out/sales"}],
        max_length=MAX_SINKS,
    ),
]
MANUAL = "manual"
"""The `schedule` of a task that runs only when asked."""
DISMISS_REJECTED = "rejected"
"""In `expect.dismiss`, it ends the warning about rows that earlier runs have rejected."""
_DATE = re.compile(r"\d{4}-\d+-|\d{8}T")


def is_instant(schedule: str | None) -> bool:
    """Check whether a `schedule` is meant as the time of a single run. Such a task is a one-off task."""
    return schedule is not None and _DATE.match(schedule) is not None


class _AbsentTable(dict[str, Any]):
    """A default that msgspec shares instead of copying, and so leaves out when it encodes."""


class _AbsentTables(list[PluginTable]):
    """The same for a list. An ordinary empty list is still encoded."""


NO_SOURCE: PluginTable = _AbsentTable(plugin="task:none")
NO_SINKS: list[PluginTable] = _AbsentTables()
"""The source and the sinks of a task of steps alone. They are neither stored nor shown, and must not be changed."""


class RangeSpec(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Which part of the data to collect. Required if `mode` is `"range"`."""

    field: Annotated[str, about("The field of a row that the range applies to.", "time_hour")]
    from_: Annotated[Bound, about("Where the range begins. This value is included.", "2013-03-01")] = msgspec.field(
        name="from"
    )
    to: Annotated[Bound, about("Where the range ends. This value is not included.", "2013-04-01")]
    step: Annotated[Step | None, about("The length of the parts that the range is cut into.", "week")] = None


class IncrementalSpec(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How to find the rows that are new since the last run. Required if `mode` is `"incremental"`.

    A queue and a change stream need no such section.
    """

    field: Annotated[str, about("A field that grows, such as a change time or an id.", "updated_at")]
    start: Annotated[
        Bound | None, about("Where the first run begins. By default it reads everything.", "2024-01-01")
    ] = None
    lag: Annotated[
        Seconds | None,
        about(
            "How far each run looks below the cursor for rows that arrived late. By default five minutes. "
            "Every sink needs a `key`, unless the source is a database.",
            "1h",
        ),
    ] = None


class StreamSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The settings of one table of the source. The name may have wildcards: `[streams."audit_*"]`."""

    cursor: Annotated[
        str | None, about("The field that grows in this table. By default `incremental.field`.", "id")
    ] = None
    key: Annotated[
        list[str] | None,
        about(
            "The fields that identify a row, as they are named after the transforms. By default the primary key.",
            ["tenant", "id"],
        ),
    ] = None
    mode: Annotated[
        Literal["full", "incremental", "append", "upsert", "replace"] | None,
        about(
            "`full` and `incremental` say how the table is read. `append` and `upsert` say how the sinks write it. "
            "`replace` reads it in full and replaces the earlier result.",
            "full",
        ),
    ] = None
    transform: Annotated[
        list[PluginTable],
        about(
            "Transforms for this table only. They run after those of the task.",
            [{"plugin": "fields", "mask": {"email": "redact"}}],
            max_length=64,
        ),
    ] = []
    skip: Annotated[bool | None, about("`true` leaves the table out. It keeps its cursor and its result.", True)] = None
    source: Annotated[
        PluginTable | None,
        about(
            "For the source `http`: the options of this endpoint. `url` is relative to that of `[source]`, and "
            "`parent` may name another table.",
            {"url": "/issues"},
        ),
    ] = None


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How fast the task may run, and how much at once."""

    rate: Annotated[
        PerSecond | None,
        about("Rows a second on all nodes together. The source `http` counts requests.", "50/s"),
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
        Count | None,
        about(
            "Shards that run at once. By default all of them; with a `rate`, 8. "
            "For the source `http` with a `parent`, also the requests at once of all shards together.",
            4,
        ),
    ] = None
    shards: Annotated[
        Count | None,
        about(
            "How many parts to cut a run into. By default by size, up to four per node. A range uses its `step`.", 16
        ),
    ] = None
    timeout: Annotated[
        Timeout | None,
        about("How long one attempt of a shard may take. The next attempt continues from the last commit.", "30m"),
    ] = None
    batch_records: Annotated[
        Count | None,
        about(
            "Rows that are read and written together. By default 500 for CSV, JSON and SQL, otherwise 2000.",
            500,
        ),
    ] = None
    batch_bytes: Annotated[Bytes | None, about("The size of a batch. By default 1 MiB.", "4MiB")] = None


DEFAULT_PRIORITY = 5
DEFAULT_ATTEMPTS = 9


class Retry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """When to try again after a temporary failure, such as a broken connection."""

    strategy: Annotated[
        Literal["fixed", "linear", "exponential"],
        about("`fixed` keeps the delay, `linear` adds `delay` each time, `exponential` doubles it.", "fixed"),
    ] = "exponential"
    attempts: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=1000)] | None,
        about(
            f"Attempts without any progress before a shard fails, the first included. By default {DEFAULT_ATTEMPTS}, "
            'but a task with `idle_timeout = "never"` that has worked once retries an outage without end.',
            20,
        ),
    ] = None
    delay: Annotated[Seconds, about("The first delay.", "5s")] = 1.0
    max_delay: Annotated[Seconds, about("The longest delay.", "10m")] = 300.0


class PlacementSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Which nodes may run the task. By default every node that has its plugins, secrets and folders.

    `[source]` and each `[sink]` can have a `placement` with the same keys, which replaces this one for them. If no node
    can run both, the rows travel between two nodes.
    """

    region: Annotated[Region | None, about("Keep the task in this region and run it there.", "eu")] = None
    zone: Annotated[str | None, about("Only nodes in this zone.", "rack-2")] = None
    nodes: Annotated[list[str], about("Only these nodes, by name or id.", ["berlin"])] = []
    labels: Annotated[
        dict[str, str], about("Only nodes that have all these labels in `node.toml`.", {"disk": "ssd"})
    ] = {}


class ErrorPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What happens to a row that cannot be read or written."""

    dead_letters: Annotated[
        bool, about("`true` puts the row aside as a dead letter. `false` makes the run fail.", False)
    ] = True
    max: Annotated[int, about("The run fails if it has more dead letters than this.", 100, ge=0, le=100_000_000)] = (
        10_000
    )


HOLD_DELETES_PERCENT = 50
MIN_ROWS_TO_HOLD = 50
"""In a smaller table, a few ordinary deletes are a large share."""


class Expectations(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """What you expect of each run."""

    records: Annotated[
        Annotated[int, Meta(ge=0)] | None,
        about(
            "The minimum number of rows. A run with fewer fails, and the earlier result stays. Without this key, an "
            "empty file or response never replaces earlier rows; `0` allows that.",
            1000,
        ),
    ] = None
    max_records: Annotated[
        Count | None, about("A run that reads more rows is published, and raises an alert.", 50_000)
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
            "`true`: another program moves or deletes the published rows, so the task does not stop if they are "
            "missing from its sink.",
            True,
        ),
    ] = False
    hold_deletes_percent: Annotated[
        Annotated[int, Meta(ge=1, le=100)] | None,
        about(
            f"With a cursor, `on_delete` waits, as a gap, if this share of at least {MIN_ROWS_TO_HOLD} rows would go. "
            f"By default {HOLD_DELETES_PERCENT}.",
            90,
        ),
    ] = None
    dismiss: Annotated[
        str | list[str],
        about(
            "Names of the doubts and gaps that the task accepts, so that they no longer stop a run or make it partial, "
            "and ids of warnings that are then no longer shown. Each message prints its own. `rewind` stands for all "
            "warnings that the source went back, for a source whose newest rows are often deleted. `rejected` makes "
            "`collect copy` forget the rows that earlier calls have rejected.",
            "rewind-3fa92c",
        ),
    ] = ""

    def __post_init__(self) -> None:
        for name in self.dismissed:
            if name not in DISMISSIBLE and not re.fullmatch(r"rewind(-[0-9a-f]{6})?|rejected", name):
                raise ValueError(f"dismiss has {name[:64]!r}; give the name or the id that the message has printed")

    @property
    def dismissed(self) -> list[str]:
        """The entries of `dismiss`, as a list."""
        return list(filter(None, [self.dismiss] if isinstance(self.dismiss, str) else self.dismiss))


class DiffSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Compare the source with the sinks regularly, as `collect diff` does. A difference raises an alert."""

    schedule: Annotated[
        str | None, about("When to compare: five-field cron, or `every` and a duration.", "0 3 * * *")
    ] = None
    quick: Annotated[bool, about("`true` compares values only where counts differ, or rows differed before.", True)] = (
        False
    )
    repair: Annotated[bool, about("`true` rewrites the rows that differ.", True)] = False
    streams: Annotated[
        list[str], about("Only these tables. Wildcards are allowed.", ["orders", "sales_*"], max_length=200)
    ] = []
    rate: Annotated[
        PerSecond | None, about("Rows a second that any comparison reads. By default `limits.rate`.", "50000/s")
    ] = None


class StepSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Something to do after a run has published its rows, or in a task without source and sink.

    A step has either `sql` or `program`.
    """

    sql: Annotated[
        str | None,
        about("SQL statements for the task's SQL sink or `connection`, separated by semicolons.", "ANALYZE orders"),
    ] = None
    program: Annotated[str | None, about("The name of a program in `[exec.programs]` of `node.toml`.", "dbt")] = None
    args: Annotated[list[str], about("The arguments of the program.", ["build"])] = []
    env: Annotated[
        dict[str, Any],
        about("Environment variables for the program: text or secrets.", {"DBT_PASSWORD": {"secret": "REPORTS_DB"}}),
    ] = {}
    timeout: Annotated[Timeout, about("How long one attempt of the step may take.", "10m")] = 3600.0
    sink: Annotated[
        Name | None, about("In a file with `sinks`: run the step only after this sink has published.", "warehouse")
    ] = None
    connection: Annotated[
        str | None, about("In a task of steps alone: where `sql` runs. It needs `--allow-sql`.", "warehouse")
    ] = None
    database: Annotated[
        PluginTable | None, about("The address of `connection`. The node sets this key.", {"plugin": "sql"})
    ] = None


class TargetsSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Collect the source once for each entry of a list, such as customers or devices. It has `source` or `values`.

    `{target.FIELD}` in `[source]` stands for a field of the entry. Each row gets its id in the column `_target`.
    """

    source: Annotated[
        PluginTable | None,
        about(
            "Where each run reads the list: a file, a table, a query or an API, with the same keys as `[source]`.",
            {"plugin": "csv", "path": "customers.csv"},
        ),
    ] = None
    values: Annotated[list[dict[str, Any]] | None, about("The list itself.", [{"id": "acme", "db": "shop_acme"}])] = (
        None
    )
    key: Annotated[
        str,
        about(
            "The field that identifies a target. Without `id`, that is `url`, or the only field in use.",
            "sku",
            min_length=1,
        ),
    ] = "id"
    version: Annotated[
        str | None,
        about("A field of the list. A run then reads only the targets that are new, changed or failed.", "updated_at"),
    ] = None
    max_failed: Annotated[
        CountOrShare, about("A run succeeds although so many targets have failed, or this share of them.", "2%")
    ] = 0
    one_result: Annotated[
        bool | None,
        about(
            "Write all targets as one result. Default: only for a crawl, or a sink other than SQL and files.",
            True,
        ),
    ] = None
    public_params: Annotated[
        list[str], about("Parameters in the URLs of the list that are no credentials, despite their names.", ["key"])
    ] = []
    rate: Annotated[
        PerSecond | None, about("The rate limit of each target. `limits.rate` covers all of them together.", "5/s")
    ] = None


class TaskDefaults(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The defaults that the node has chosen when the task was created or last applied. A file cannot set them."""

    overlap: Annotated[Literal["queue"] | None, about("A run that is due during another waits.", "queue")] = None
    catch_up: Annotated[
        Literal["all"] | None, about("All missed periods are made up, except those of a pause.", "all")
    ] = None
    on_partition: Annotated[
        Literal["pause"] | None, about("In a region of three or more nodes, only the majority runs the task.", "pause")
    ] = None


PLAIN_DEFAULTS = {"overlap": "skip", "catch_up": "last", "on_partition": "continue"}
"""The value of each of these keys, if neither the task nor its `TaskDefaults` have one."""


class TaskSpec(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A task. It is stored and returned in its canonical form: durations in seconds, rates per second, sinks as a
    list, and no key that has its default value. `overlap`, `catch_up` and `on_partition` stay if they are stated.
    """

    source: Annotated[
        PluginTable,
        about(
            "Where the rows come from: `plugin`, the options of that plugin, and optionally its own `placement`. "
            "Required, unless there are only `steps`.",
            {"plugin": "csv", "path": "sales.csv"},
        ),
    ] = NO_SOURCE
    sink: SinkTables = NO_SINKS
    name: Annotated[
        TaskName | None, about("Your name for the task: lower-case letters, digits, hyphens.", "weather")
    ] = None
    tenant: Annotated[Name, about("The tenant that owns the task. Each tenant has its own task names.", "sales")] = (
        "default"
    )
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
    priority: Annotated[int, about("Within a tenant, tasks with a higher number go first.", 7, ge=0, le=9)] = (
        DEFAULT_PRIORITY
    )
    schedule: Annotated[
        str | None,
        about(
            "When to run: five-field cron, `@daily` and its kin, `every` and a duration, `manual`, or once at an "
            "ISO 8601 time. "
            "By default once, now.",
            "every 5m",
        ),
    ] = None
    timezone: Annotated[str, about("The time zone of `schedule` and `{due}`.", "Europe/Berlin")] = "UTC"
    data_timezone: Annotated[
        str | None,
        about(
            "The time zone for queries, views, expressions, SQL steps, and times that gain or lose a zone in an SQL "
            "sink. By default that of the server.",
            "Asia/Shanghai",
        ),
    ] = None
    spread: Annotated[
        Seconds | None,
        about("Tasks with the same schedule start at different times, delayed by up to this long.", "10m"),
    ] = None
    overlap: Annotated[
        Literal["skip", "queue"] | None,
        about(
            "A run that is due while another is running: `skip` leaves it out, `queue` starts it afterwards. "
            "Default: `queue` for a task that loads days with `{due}`, otherwise `skip`.",
            "queue",
        ),
    ] = None
    catch_up: Annotated[
        Literal["none", "last", "all"] | None,
        about(
            "Which missed runs to make up for after a pause or an outage. `all`: at most 1000. Default: `last`, but a "
            "task that loads days with `{due}` makes up all runs of an outage and none of a pause.",
            "none",
        ),
    ] = None
    on_partition: Annotated[
        Literal["continue", "pause"] | None,
        about(
            "In a network partition, `continue` runs on both sides, `pause` only on the majority side. Default: "
            "`continue`, but an incremental task that could store rows twice pauses in a region of three nodes.",
            "pause",
        ),
    ] = None
    defaults: Annotated[
        TaskDefaults,
        about("Set by the node: the defaults of `overlap`, `catch_up` and `on_partition` that depend on the task."),
    ] = TaskDefaults()
    incremental: IncrementalSpec | None = None
    range: RangeSpec | None = None
    limit: Annotated[
        Count | None, about("Only for `collect copy`: copy at most this many rows of each table, as a sample.", 100)
    ] = None
    transform: Annotated[
        list[PluginTable],
        about(
            "Plugins that change the rows on their way, in order.",
            [{"plugin": "fields", "drop": ["notes"]}],
            max_length=64,
        ),
    ] = []
    limits: Limits = Limits()
    retry: Retry = Retry()
    placement: PlacementSpec = PlacementSpec()
    errors: ErrorPolicy = ErrorPolicy()
    expect: Expectations = Expectations()
    streams: Annotated[
        dict[str, StreamSpec],
        about(
            "Settings for single tables or collections: `cursor`, `key`, `mode`, `transform`, `skip` and `source`.",
            {"countries": {"mode": "full"}},
        ),
    ] = {}
    combine_streams: Annotated[
        bool,
        about("`true` collects all tables as one: with one cursor, key and mode, and published together.", True),
    ] = False
    after: Annotated[
        list[TaskName],
        about("Start a run whenever all of these tasks have succeeded since the last run.", ["orders"], max_length=64),
    ] = []
    steps: Annotated[
        list[StepSpec],
        about(
            "SQL or programs to run, in order, after each run has published its rows.",
            [{"sql": "ANALYZE orders"}],
            max_length=MAX_STEPS,
        ),
    ] = []
    diff: DiffSpec | None = None
    sites: Annotated[
        dict[str, str] | None,
        about(
            "Run the task at every site that has all these labels, and write its rows to the sink from this mesh. "
            "`{}` selects all sites of the tenant.",
            {"kind": "shop"},
        ),
    ] = None
    targets: TargetsSpec | None = None
    project: Annotated[
        Name | None, about("The project whose `collect task apply --prune` may delete the task.", "shop")
    ] = None
    batch: Annotated[
        Name | None, about("The batch in which the task is counted and steered. It must run only once.", "import-7")
    ] = None
    after_batch: Annotated[Name | None, about("Run once, when all tasks of this batch have ended.", "import-6")] = None
    description: Annotated[
        str, about("What the task is for, in any language. Changing it starts no run.", "Daily orders", max_length=1000)
    ] = ""

    @property
    def is_periodic(self) -> bool:
        """Whether `schedule` is cron or an interval."""
        return self.schedule not in (None, MANUAL) and not is_instant(self.schedule)

    @property
    def is_recurring(self) -> bool:
        """Whether a schedule, other tasks, sites or `collect run` start the runs. The submit then starts none."""
        return self.is_periodic or self.schedule == MANUAL or bool(self.after) or self.sites is not None

    @property
    def is_deferred(self) -> bool:
        """Whether it is a one-off task whose run has to wait for its start time, or for a batch."""
        return is_instant(self.schedule) or self.after_batch is not None

    @property
    def makes_up_periods(self) -> bool:
        """Whether the task has the default of `catch_up` for tasks that load days."""
        return self.catch_up is None and self.defaults.catch_up is not None

    @property
    def prefers_majority(self) -> bool:
        """Whether the task has the default of `on_partition` for tasks that both sides would deliver twice."""
        return self.on_partition is None and self.defaults.on_partition is not None

    @property
    def has_one_result(self) -> bool:
        """Whether the task has targets, and their rows pass through the pipeline of an ordinary task."""
        return self.targets is not None and bool(self.targets.one_result)

    @property
    def has_target_scopes(self) -> bool:
        """Whether the task has targets, and the sink keeps the rows and the state of each apart."""
        return self.targets is not None and not self.targets.one_result

    @property
    def skips_targets(self) -> bool:
        """Whether a run reads only the targets that are new, changed or failed."""
        return self.targets is not None and bool(self.targets.version)

    @property
    def has_only_steps(self) -> bool:
        """Whether the task has neither a source nor a sink."""
        return self.source == NO_SOURCE

    @property
    def step_databases(self) -> list[PluginTable]:
        """The connections that the steps name, each as the table of a sink."""
        return [step.database for step in self.steps if step.database]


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
            "Instead of `sink`: a section for each of several sinks. Each gets all rows, at its own pace.",
            {"archive": {"plugin": "jsonl", "path": "out/archive"}},
            max_length=MAX_SINKS,
        ),
    ] = {}
