"""The contract between the node and a plugin: collectors, sinks and transforms.

A plugin needs no base class: a class with the methods of `Collector`, `Sink` or `Transform` is enough. The node
also reads the class attributes below. Only `Options` is required.

    Options   a msgspec.Struct subclass (kw_only, forbid_unknown_fields) that declares the plugin's options
    version   str; default: the version of the package that contains the plugin
    modes     frozenset. For a collector: its collection modes ("full", "incremental", "range"), default {"full"}.
              For a sink: its write modes ("upsert", "append", "replace"), default {"append"}
    effect    an `Effect`. Required for sinks. Collectors default to EXACTLY_ONCE, or to AT_LEAST_ONCE if
              `replays` is False
    sharded   bool, default True. False: a run is always one shard with key "0", no start and no end, so the
              shard may run before its plan is recorded. A range run is always planned first, because the plan
              says which part of the range each shard covers
    continues bool, default False. True: each run continues where the last one ended, with no cursor field. The task
              uses mode "incremental" without an [incremental] table. See `Since`. Needs `sharded = False`
    replays   bool, default True. False: the source gives each record once, as a queue does. Needs `acknowledge`.
              Positions must never repeat, or a sink would mistake new records for stored ones
    steady    bool, default True. False: a second read may produce different batches, for example if they are timed.
              After a crash the shard then continues at the position of its sinks, without reading the last
              commit again
    counted_positions
              bool, default False. True: the numbers in positions count bytes, records or pages. `collect erase` then
              does not take them for the values of a field
    inline    bool, default False. True: shards may run on the node's event loop, so the plugin must be cheap or
              purely asynchronous, whatever its options and its input are. A plugin that evaluates expressions,
              patterns or templates, or parses data from outside, must not be inline, because nothing can interrupt
              it there. False: shards run in worker processes
    budgeted  bool, default False. True: the collector itself awaits `context.budget` before each request.
              False: the pipeline spends the rate limit, one unit per record
    harmless  frozenset of the options of a collector or transform that affect how it works but not its output, such
              as time-outs and credentials. When the user changes only these, the task keeps its cursor and its records
    paths     staticmethod(options) -> tuple of the "root:relative" paths that the plugin reads or writes
    hosts     staticmethod(options) -> iterable of the URLs or hosts that the plugin connects to. A secret that is bound
              to hosts goes only to a plugin that connects to no others. Default: all options named url, host or
              endpoint, including prefixed names such as token_url and options in nested tables
    origin    staticmethod(options, field) -> str, for transforms that rename or drop fields: the name that a field had
              before, "" if it was not there. Raises LookupError if no record has the field afterwards; the text is the
              reason, such as "a transform drops". The node calls it at submit, to check the fields that a sink needs
    refuse    staticmethod(options, file: Path), for collectors of files. The node calls it at submit; it raises
              collect_node.plugin.options.InvalidOption if the collector cannot read the file. It should read only a
              few bytes

Positions. A `Position` is any JSON value. Only the collector that made it can interpret and order it. `None`
means "nothing yet". A batch covers the source positions `(start, end]`. Consecutive batches of a shard chain:
`next.start == previous.end`. The sink's committed position determines the shard's progress.

Exactly once. `Sink.commit(expected, to)` is a compare-and-set on the shard's position, atomic with the data
written since the last commit. If the position is no longer `expected`, another executor has worked on the same
shard. The sink then discards what was written since the last commit and raises `PositionMoved` with the current
position. The pipeline continues from there.
"""

import enum
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import msgspec

from collect_node.plugin.tree import Tree

Record = dict[str, Any]
"""One record: field name -> JSON value. Untyped sources such as CSV give strings. A number with more digits than a
float holds is a `decimal.Decimal`."""

Position = Any
"""Where a shard can resume: a JSON value that its collector orders. None: nothing yet."""

Token = tuple[int, str, int]
"""`(epoch, node id, boot)`: the fencing token of leases and commits. Tokens compare as tuples; the larger is newer.
"""

SecretHosts = Mapping[str, Sequence[str] | None]
"""The value of a secret -> the hosts that it is bound to. None: it may go to any host."""

MAX_DOWNLOAD = 10 << 30
"""Bytes. The default of `[network] max_download`."""

MAX_VERIFIED_ROWS = 100_000
"""Rows of a table or collection that `VerifiableSink.verify_published` counts at most. That takes about 10 ms."""

MODES = frozenset({"full", "incremental", "range"})


class Effect(enum.Enum):
    """How often a sink stores a record, or a collector delivers it, even if nodes die."""

    EXACTLY_ONCE = "exactly once"
    AT_LEAST_ONCE = "at least once"


class CollectError(Exception):
    """Base class of the errors that plugins raise on purpose. `code`: a short stable word to filter by."""

    code = "error"

    def __init__(self, message: str, *, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code or type(self).code


class Retryable(CollectError):
    """A temporary failure. The shard is retried after `after` seconds, or else as the task's retry policy says.

    `patience`: the source is working but asks the caller to come back later. The shard is then retried until it has
    made no progress for that many seconds, however many attempts this takes.
    """

    code = "retryable"

    def __init__(
        self,
        message: str,
        *,
        after: float | None = None,
        patience: float | None = None,
        code: str | None = None,
    ) -> None:
        super().__init__(message, code=code)
        self.after = after
        self.patience = patience


class Permanent(CollectError):
    """A permanent failure. The shard fails with this message and is not retried."""

    code = "permanent"


class RecordError(CollectError):
    """A transform or sink refuses one record. The record becomes a dead letter and the shard continues."""

    code = "record"

    def __init__(self, record: Record, reason: str, *, code: str | None = None) -> None:
        super().__init__(reason, code=code)
        self.record = record
        self.reason = reason


class RecordsRefused(CollectError):
    """A commit found that the destination refuses some records, for example because they break a constraint.

    Nothing was stored. The sink has dropped these records and kept the others. The pipeline turns them into dead
    letters, then repeats the commit. Only a sink with `refuses_at_commit` may raise it.
    """

    code = "record"

    def __init__(self, errors: Sequence[RecordError]) -> None:
        super().__init__(errors[0].reason, code=errors[0].code)
        self.errors = errors


class PositionMoved(CollectError):
    """The sink is not at the position that the commit expected. Nothing was stored. `position`: the sink's position."""

    code = "position-moved"

    def __init__(self, position: Position) -> None:
        super().__init__(f"the shard's position is now {position!r}")
        self.position = position


class Rejected(msgspec.Struct, frozen=True):
    """A record that the collector could not read. It becomes a dead letter."""

    raw: Any
    reason: str
    code: str = "malformed"


class Dropped(msgspec.Struct, frozen=True, array_like=True):
    """Source records that the collector left out of a batch.

    `reason`: a short phrase that stays the same, such as "no value in 'day'". `example`: a value that shows why.
    `expected`: the task asked for this, for example with the bounds of its range. If a run has unexpected drops and no
    records, it fails and shows the reason, and nothing is published.
    """

    reason: str
    count: int = 1
    example: str = ""
    expected: bool = False


class Batch(msgspec.Struct):
    """The records of the source positions `(start, end]`.

    `records` may be empty; the batch still moves the position. `bytes`: approximate size in the source. `rejected`:
    records that the collector could not read. `dropped`: records that it left out. `high`: the highest value of the
    incremental field, in the form of `collect_node.plugin.ordering`, if the records have it in another form.
    `fields`: field
    name -> type, as in `Stream`, for fields whose JSON values do not show it, such as times. Sinks use it to choose the
    types of columns. A batch with `fields`, without records and with `end == start` announces an empty stream; a type
    may then be "" for unknown.
    """

    stream: str
    records: list[Record]
    start: Position
    end: Position
    bytes: int = 0
    rejected: Sequence[Rejected] = ()
    dropped: Sequence[Dropped] = ()
    high: Any = None
    fields: Mapping[str, str] = {}


class Range(msgspec.Struct, frozen=True, kw_only=True):
    """A half-open range `[from, to)` of one field. Bounds: RFC 3339 instants in UTC, numbers or strings."""

    field: str
    from_: Any = msgspec.field(name="from")
    to: Any
    step: str | int | float | None = None


class Since(msgspec.Struct, frozen=True):
    """The lower bound of an incremental run: `field` > `value`, or >= if `inclusive`. `value` None: everything.

    `keyed`: every sink recognises records by a key, so collecting a record again is harmless.

    For a collector that `continues`, `field` is "" and `value` is the position at which the last run ended.
    """

    field: str
    value: Any = None
    inclusive: bool = False
    keyed: bool = False


class ShardPlan(msgspec.Struct, frozen=True, kw_only=True):
    """One shard of a run. `key`: unique within the run and safe as a file name ([A-Za-z0-9._-], 1 to 64 characters).

    `start`, `end`: the positions that the shard covers. None: from the beginning, to the end of the source.
    `affinity`: shards with the same value run best on one node, for example all shards that read one host.
    `weight`: relative amount of work. `covers`: the half-open part `[from, to)` of the requested range.
    """

    key: str
    start: Position = None
    end: Position = None
    affinity: str | None = None
    weight: float = 1.0
    covers: tuple[Any, Any] | None = None


class CollectRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What a run asks its collector for.

    `range` is set in range mode, `since` in incremental mode, neither in full mode. `ranges`: the parts of the
    range that are still missing; plan shards for these only. `hints`: `shards` (int, the desired number of
    shards), `record_bytes` (mean record size in past runs).

    `notes`: what earlier published runs have noted about the source (see `Collector`), the latest for each name.
    If there are any, an empty `ranges` means that no part is missing.

    `replaced`: for the plan of a full run without `notes`, the final position of each shard of the published run that
    it will replace, by shard key. Unlike `notes`, this survives a change of the task, so that run may have had other
    options. It is empty if that run was pruned, and None if nothing was published since the task last started over.
    """

    task: str
    run: str
    mode: str = "full"
    range: Range | None = None
    ranges: Sequence[tuple[Any, Any]] = ()
    since: Since | None = None
    hints: Mapping[str, Any] = {}
    notes: Mapping[str, Any] = {}
    replaced: Mapping[str, Any] | None = None


class CollectContext(msgspec.Struct, frozen=True, kw_only=True):
    """One shard to collect. `resume`: the position to continue after. `token`: the fencing token of the shard's
    lease.

    `batch_records`, `batch_bytes`: aim for batches of about this size, whichever limit is reached first.
    `structs`: the records are only encoded, so the collector may give a `msgspec.Struct` in place of each dict.
    """

    request: CollectRequest
    shard: ShardPlan
    resume: Position = None
    token: Token = (0, "", 0)
    batch_records: int = 2000
    batch_bytes: int = 1 << 20
    structs: bool = False


class SinkContext(msgspec.Struct, frozen=True, kw_only=True):
    """The shard whose records a sink takes.

    `task`, `generation`: the owner of the result. The generation rises when a changed task starts over. Its first
    complete run then replaces the published result. `key`: the fields that identify a record; empty: none.
    `mode`: upsert, append or replace. `fields`: the desired columns in order; empty: take them from the records.
    `resume`: the position that the shard has last reported. A sink that cannot store positions returns it from `open`.
    `replaces`: when the run is published, it will replace the earlier runs.
    `consumed`: another program removes records once they are visible, so their absence is not a loss.
    """

    task: str
    run: str
    shard: str
    token: Token = (0, "", 0)
    stream: str = ""
    generation: int = 0
    key: Sequence[str] = ()
    mode: str = "append"
    fields: Sequence[str] = ()
    resume: Position = None
    replaces: bool = False
    consumed: bool = False


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A run to publish. `shards`: the keys of its finished shards. `replaces`: the run replaces the earlier runs.

    `complete` False: other shards of the run are still missing. It may be published again with more shards.
    `key`: the fields that identify a record, if the sink upserts.
    """

    task: str
    run: str
    generation: int = 0
    shards: Sequence[str] = ()
    records: int = 0
    complete: bool = True
    replaces: bool = False
    token: Token = (0, "", 0)
    key: Sequence[str] = ()


class SinkHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What a sink remembers of a task.

    `identity`: the text of the last `write_identity`. `generation`, `run`: the newest published run; `run` is "" if
    there is none. `lists_old_runs` False: runs from before the sink became a `VerifiableSink` have left no trace.
    """

    identity: str = ""
    generation: int = 0
    run: str = ""
    lists_old_runs: bool = True


class Roots(Protocol):
    """The folders that plugins may use. Paths have the form `root:relative`; without a root the root is `default`."""

    def resolve(self, path: str) -> Path:
        """The absolute path. Raises Permanent (code "path") if the root is unknown or the path leaves it."""
        ...

    def tree(self, path: str) -> tuple[Tree, str]:
        """The folder of the root, and the path in it. The tree never follows a link out of the root.

        Raises Permanent (code "path") if the root is unknown.
        """
        ...


class Metrics(Protocol):
    """Counters of a plugin. The node's metrics show them under the plugin's name."""

    def count(self, name: str, amount: int = 1) -> None: ...


class RaiseAlert(Protocol):
    """Alerts the operators while the run continues. The alert is resolved an hour after the last call."""

    async def __call__(self, text: str, *, critical: bool = False) -> None: ...


async def _no_alert(text: str, *, critical: bool = False) -> None:
    """Does nothing: only a node has alert receivers."""


class Budget(Protocol):
    """The rate limit of this shard. A collector with `budgeted = True` awaits it before each request."""

    async def take(self, amount: float = 1) -> None: ...


class Permit(msgspec.Struct):
    """Allows one request. Set `outcome` to the seconds that it took, and whether the target was overloaded."""

    outcome: tuple[float, bool] | None = None


class Network(Protocol):
    """The `[network]` rules of the node, for plugins that open their own connections."""

    async def check_host(self, host: str, port: int) -> Sequence[str]:
        """Call it before you connect. Raises Permanent (code "network") if the rules refuse an address of the host, and
        Retryable (code "unreachable") if the host has none.

        Connect to one of the returned addresses: the next look-up of the name may return different ones.
        `plugins.net.address_of` chooses one.
        """
        ...


class Settings(Protocol):
    """Values that admins set with `collect config set plugins.PLUGIN.NAME VALUE`. Only a node has settings."""

    async def get(self, name: str) -> Any:
        """The JSON value, or None."""
        ...

    def watch(self, name: str) -> AsyncIterator[Any]:
        """Yields the value now, and again after each change."""
        ...


class Resources(Protocol):
    """The limits that all tasks of a tenant share, on all nodes. Only a node has them."""

    def allocate(self, key: str) -> AbstractAsyncContextManager[Permit]:
        """Wait for a permit of `concurrency.KEY` and a turn of `rates.KEY`. The end of the block releases the permit.

        Raises Retryable (code "rate") if the key has neither setting, or if the mesh has no majority.
        """
        ...

    async def status(self) -> list[dict[str, Any]]:
        """The limits of the tenant and their use, as `GET /v1/resources` gives them."""
        ...


class HeldLock(Protocol):
    """A lock that this plugin holds. `number`: its fencing token, which grows each time the lock is taken."""

    @property
    def number(self) -> int: ...
    @property
    def lost(self) -> bool:
        """Whether the lock could not be renewed in time. Another holder may have it now."""
        ...

    def check(self) -> None:
        """Raises Retryable (code "lock-lost") if the lock is lost. Call it before each step that the lock protects."""
        ...


class Locks(Protocol):
    """Named locks, shared by all tasks of a tenant on all nodes: `async with context.locks.hold("name") as lock`.

    A lock needs a majority of the replicas of its slot. During a network partition the minority side can neither take
    nor keep a lock. The lock is renewed while it is held.

    A lock cannot stop a process that was frozen and wakes up after another holder took the lock. If a step must never
    happen twice, send `lock.number` with it and let the resource refuse a smaller number than it has seen.
    """

    def hold(
        self, name: str, *, ttl: float = 30.0, wait: float | None = None
    ) -> AbstractAsyncContextManager[HeldLock]:
        """Take the lock, hold it during the block, then free it.

        `ttl`: seconds after which an unrenewed lock expires. `wait`: seconds to wait for the lock, None: no limit;
        after that Retryable (code "locked") is raised. If the lock is lost during the block, the end of the block
        raises Retryable (code "lock-lost").
        """
        ...


class Cache(Protocol):
    """Values that all tasks of a tenant share, on all nodes. An entry may be missing at any time.

    `kind`: a fixed word for what the values are, such as "robots". The metrics show the hits of each kind. A key may
    contain credentials, because only its hash is stored. After a `put` other nodes may see the old value for a minute.

    `durable`: the entry is written to the disks of up to three nodes, and ordinary entries do not displace it. Never
    store a different value under its key. Only durable calls can fail, with Retryable (code "cache").
    """

    async def get(self, kind: str, keys: Sequence[str], *, durable: bool = False) -> dict[str, bytes]:
        """The entries that were found."""
        ...

    async def put(
        self, kind: str, entries: Mapping[str, bytes], *, ttl: float, durable: bool = False
    ) -> None:
        """Keep the entries for `ttl` seconds. A value above 3 MiB is not kept."""
        ...


class _NoCache:
    async def get(self, *_: Any, **__: Any) -> dict[str, bytes]:
        return {}

    async def put(self, *_: Any, **__: Any) -> None:
        pass


NO_CACHE: Cache = _NoCache()
"""For a host without a cache: it keeps nothing."""


class Program(msgspec.Struct, frozen=True):
    """A program that `[exec]` allows. `folder`: where its command is looked up before PATH."""

    command: tuple[str, ...]
    folder: str = ""


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """One table, collection or queue that a source offers, as `Collector.discover` returns it.

    `fields`: field name -> type in plain words, such as "text" or "number". `key`: the fields that identify a record.
    `records`: about how many there are; None if the source does not know.
    """

    name: str
    fields: dict[str, str] = {}
    key: tuple[str, ...] = ()
    records: int | None = None


class PluginContext(msgspec.Struct, frozen=True, kw_only=True):
    """What the node passes to a plugin's `initialize`.

    `options`: an instance of the plugin's `Options`, with secrets resolved to plain strings. `known`: for transforms,
    stream -> the fields that published runs have `found`. `http`: returns the
    pooled aiohttp.ClientSession, which enforces the `[network]` rules; None if the host has no HTTP. `network`: these
    rules for other connections; None: no rules. `locks`: named locks; None if the host has none. `clock`: returns
    seconds since the epoch. `log(event, **fields)`: writes a structured log line.
    `isolated`: the task belongs to a tenant that must reach nothing but `roots`, `http` and `network`.
    `permit`: for the source of a task with a `rate_key`. Send each request inside `async with context.permit()` to
    respect the target's concurrency limit. The permit takes from `budget` automatically.
    `secrets`: the secrets in `options`. A plugin whose server may repeat them must keep them out of its records.
    `max_download`: the most bytes that the plugin may copy from one response into a temporary file.
    """

    options: Any
    roots: Roots
    budget: Budget
    metrics: Metrics
    clock: Callable[[], float]
    log: Callable[..., None]
    http: Callable[[], Any] | None = None
    network: Network | None = None
    locks: Locks | None = None
    settings: Settings | None = None
    resources: Resources | None = None
    alert: RaiseAlert = _no_alert
    cache: Cache = NO_CACHE
    programs: Mapping[str, Program] = {}
    known: Mapping[str, Sequence[str]] = {}
    isolated: bool = False
    secrets: SecretHosts = {}
    max_download: int = MAX_DOWNLOAD
    permit: Callable[[], AbstractAsyncContextManager[Permit]] | None = None


@runtime_checkable
class Collector(Protocol):
    """Reads a source. One instance plans one run or collects one shard.

    A collector may also have these members:

        check()       async; connects to the source. Raises Permanent or Retryable with a text that names the remedy
        discover()    async; returns the streams that the source offers, as a list of `Stream`
        warm()        async; a scheduled run starts in a few seconds, with another instance. Load drivers, sign in and
                      fill the cache, but read no records
        notes         dict of JSON values, set by `plan`: what the plan covers of each part of the source, such as a
                      file. If the run is published, later plans find it in `CollectRequest.notes`.
                      A collector with `notes` may run incrementally without a field
        acknowledge(position)
                      async; all sinks have stored the records up to this position, so the source may forget them
        full          bool: the source gives no more records before the next `acknowledge`. The pipeline then commits at
                      once
    """

    async def initialize(self, context: PluginContext) -> None: ...

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        """The shards of the run. They do not overlap, and together they cover the request. Must not write anything."""
        ...

    def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        """The batches of the shard after `context.resume`, in order, until the shard is exhausted."""
        ...

    async def shutdown(self) -> None: ...


@runtime_checkable
class Sink(Protocol):
    """Stores the records of one shard and the shard's position. One instance serves one shard or one publish.

    A sink may also have these members:

        full          bool: the sink holds as many records as it can. The pipeline then commits at once
        structs       bool: the sink only encodes records with msgspec, so it takes structs in place of dicts
        held          int, set by `open`: how many records of this shard the sink has stored up to the position that
                      `open` returned. Record counts then stay exact when another node takes over the shard
        high          a JSON value or None. The node sets it before `commit`, the sink stores it with the position,
                      and `open` restores it. The cursor of an incremental task then stays exact after a takeover
        refuses_at_commit
                      bool: `commit` may raise RecordsRefused. The node then keeps the records until they are committed
        check(batch)  async; raises the same RecordError as `write` but stores nothing. After a takeover the node uses
                      it to report the records that were refused before
        erase(which)  async, without `open`; deletes the stored records that a `collect_node.plugin.erasure.Erasure`
        names, and
                      returns their number. Retention and `collect erase` need it
        find_remains(which)
                      async, after `erase`; returns the names of the places in which the sink's own state still has one
                      of the erased values, such as a stored position. `collect erase` shows them

    A sink that stores positions should also have the methods of `VerifiableSink`.
    """

    effect: Effect

    async def initialize(self, context: PluginContext) -> None: ...

    async def open(self, context: SinkContext) -> Position:
        """The committed position of this shard. None: nothing yet."""
        ...

    async def write(self, batch: Batch) -> None:
        """Accept a batch, to be stored by the next commit.

        Raises RecordError to refuse one record, before any record of the batch is accepted. The pipeline then
        turns that record into a dead letter and writes the rest of the batch again.
        """
        ...

    async def commit(self, expected: Position, to: Position) -> None:
        """Store what was written and move the position from `expected` to `to`, atomically. Raises PositionMoved."""
        ...

    async def publish(self, run: RunSummary) -> None:
        """Make the result of finished shards visible. Must be idempotent: it may run twice, on any node."""
        ...

    async def shutdown(self) -> None:
        """Release all resources and discard what was written but not committed."""
        ...


class VerifiableSink(Protocol):
    """Optional methods of a sink, all or none. With them the node notices a sink that has lost records, that is ahead
    of the mesh, or that belongs to another task with the same name. The sink only reports; the node decides.

    They are called without `open`, before a run begins and before it is published. The same instance may then be
    opened, or asked to publish. Keep all this state next to the records, so that a restore takes both back in time.
    """

    async def read_history(self, task: str) -> SinkHistory: ...

    async def write_identity(self, task: str, identity: str) -> None:
        """Store a short text that identifies the task, in place of the previous one."""
        ...

    async def verify_published(self, task: str, *, accept: bool) -> str:
        """Describe published records that are gone, such as "table 'orders' does not exist"; "" if there are none.

        It must be cheap, however large the result is. Records that the sink itself deleted or erased are not missing.
        `accept`: take the present content as complete from now on, and return "".
        """
        ...

    async def verify_shards(
        self, context: SinkContext, shards: Sequence[str], *, discard: bool
    ) -> Mapping[str, Position]:
        """Return the committed positions of these shards of `context.run`.

        Leave out a shard that is damaged, which means that records are gone that it committed and that wait to be
        published. `discard`: also remove the rest of a damaged shard, so that `open` returns None for it.
        """
        ...


@runtime_checkable
class Transform(Protocol):
    """Changes records between source and sink. Must be pure, because it may run again on the same records.

    A transform may also have this member:

        found         dict: stream -> new fields that go to the sinks. The run shows them, and later runs know them.
                      To add one, replace the dict; never change it
    """

    async def initialize(self, context: PluginContext) -> None: ...

    def apply(self, batch: Batch) -> Batch:
        """The changed batch, with the same positions.

        To refuse records, return them in `rejected`, or raise RecordError for one. The given batch has no `rejected`
        and no `dropped`, because what the source left out is counted already.
        """
        ...
