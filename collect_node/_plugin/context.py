"""What the node provides to a plugin: folders, the network, rate limits, locks, a cache, metrics and alerts."""

import hashlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from collect_node._plugin.faults import NO_FAULT, Fault
from collect_node._plugin.notices import NoticeText
from collect_node._plugin.outcomes import NoticeRules
from collect_node._plugin.remedies import Rerun
from collect_node._plugin.time_zones import TimeZones
from collect_node._plugin.tree import Tree

ValueT_co = TypeVar("ValueT_co", covariant=True)

SecretHosts = Mapping[str, Sequence[str] | None]
"""The value of a secret -> the hosts that it is bound to. None: it may go to any host."""

SOURCE_SITE = "_source_site"
"""The name under which a site sends a field `_site` of its source."""
SITE = "_site"
"""The field that names the site of a record; see `Scope`."""
TARGET = "_target"
"""The field that names the target of a record."""
_PLAIN_FOLDER = re.compile(r"(?!(con|prn|aux|nul|com\d|lpt\d)$)[a-z0-9][a-z0-9_-]{0,62}")

MAX_DOWNLOAD = 10 << 30
"""Bytes. The default of `[network] max_download`."""


class Scope(msgspec.Struct, frozen=True):
    """The rows that belong to one site or target, in a destination that many of them share.

    A sink may replace, delete and count only the rows that have `value` in `column`. Each row that it receives has that
    value, and the column is the first of any key. Each scope has its own task id. Do not trust the names of its tables
    and fields. A scope without a value is false, and stands for the whole destination.

    Attributes:
        column: The name of the column, such as `_site` or `_target`.
        value: The name of the site, with at most 63 characters, or the id of the target, with at most 255.

    """

    column: str = ""
    value: str = ""

    def __bool__(self) -> bool:
        return bool(self.value)

    @property
    def noun(self) -> str:
        """The word for this kind of scope in a message, such as `"site"`."""
        return self.column.removeprefix("_")

    @property
    def folder(self) -> str:
        """A folder name for the scope, which is valid in any file system, and unique even if case is ignored."""
        if self.column == SITE or _PLAIN_FOLDER.fullmatch(self.value):
            return self.value
        readable = "-".join(re.findall("[a-z0-9]+", self.value.lower()))[-40:].lstrip("-")
        return f"{readable}~{hashlib.blake2b(self.value.encode(), digest_size=6).hexdigest()}"


NO_SCOPE = Scope()


class Roots(Protocol):
    """The folders that the node allows plugins to use, as `context.roots`."""

    def resolve(self, path: str) -> Path:
        """Turn a path from the options into an absolute path on this node.

        Args:
            path: A path in the form `root:relative`. Without a root, it is relative to the root `default`.

        Returns:
            The absolute path. The file need not exist.

        Raises:
            Permanent: With the code `"path"`, if the root is unknown, or if the path leads out of it.

        """

    def open_tree(self, path: str) -> tuple[Tree, str]:
        """Internal. Return the root as a `Tree`, which no link can lead out of, and the path in it.

        It raises the same errors as `resolve`.
        """


class Metrics(Protocol):
    """The counters of a plugin, as `context.metrics`. The node publishes them for Prometheus, by plugin."""

    def count(self, name: str, amount: int = 1) -> None:
        """Increase a counter.

        Args:
            name: The name of the counter.
            amount: The number to add.

        """


class RaiseAlert(Protocol):
    """The function `context.alert`, which alerts the operators while the run continues."""

    async def __call__(
        self,
        text: str,
        *,
        critical: bool = False,
        recurring: bool = False,
        resolved: bool = False,
        fault: Fault = NO_FAULT,
    ) -> None:
        """Raise an alert without failing the run. It is resolved an hour after the last call with its text.

        Args:
            text: The message for the operators, such as "the API key expires in 3 days".
            critical: Whether the alert is critical. By default it is a warning.
            recurring: Set it to true if each run raises the alert while its cause lasts. The alert then ends when a
                later run succeeds without raising it.
            resolved: Set it to true if the cause is gone, to end the alert with this text now.
            fault: Internal. What the alert is about. With the cause `TABLE_STOPPED`, it lasts while that table is
                stopped.

        """


async def _ignore_alert(text: str, **_: object) -> None:
    """Do nothing: only a node has alert receivers."""


def _ignore_notice(*_: Any) -> None:
    """Do nothing: only a node has runs."""


class WriteReport(NamedTuple):
    """What a sink has written to one `place`, such as its path.

    Attributes:
        day_bytes: The bytes that all runs of the task have written there in the last 24 hours.
        wait: Why committed records are not visible yet; "" if all are.
        waits_since: When the first of them was committed, in seconds since the epoch; 0 if all are visible.

    """

    place: str
    day_bytes: int
    wait: str = ""
    waits_since: float = 0


class Budget(Protocol):
    """The share of the task's rate limit that one shard may use, as `context.budget`."""

    async def take(self, amount: float = 1) -> None:
        """Wait until the rate limit allows more requests. A source with `limits_own_rate` calls it before each one.

        Args:
            amount: The number of requests that the source is about to send.

        """


class Permit(msgspec.Struct):
    """The permission to send one request under a shared limit, from `context.permit()` or `Resources.allocate`.

    Set its attributes before the `async with` block ends, so that the limit can adapt to the server.

    Attributes:
        outcome: A pair of the seconds that the request took, and whether the server was overloaded.
        is_rate_limited: Set it to true if the response has reported a rate limit. All tasks that share the limit then
            wait.
        retry_after: The seconds until the server's rate limit ends, or `None` if the response did not say.

    """

    outcome: tuple[float, bool] | None = None
    is_rate_limited: bool = False
    retry_after: float | None = None


class Network(Protocol):
    """The `[network]` rules of the node, as `context.network`, for a plugin that opens its own connections."""

    async def check_host(self, host: str, port: int) -> Sequence[str]:
        """Resolve a host name, and check that the node may connect to it.

        Args:
            host: A host name or an IP address.
            port: The port to which the plugin will connect.

        Returns:
            The IP addresses of the host. Connect to one of these, because a second look-up could give others.

        Raises:
            Permanent: With the code `"network"`, if the rules refuse an address.
            Retryable: With the code `"unreachable"`, if the host has no address.

        """


class Settings(Protocol):
    """The values that admins set with `collect config set plugins.PLUGIN.NAME VALUE`, as `context.settings`."""

    async def get(self, name: str) -> Any:
        """Read one setting of this plugin.

        Args:
            name: The name of the setting, without `plugins.PLUGIN.`.

        Returns:
            Its JSON value, or `None` if it is not set.

        """

    def watch(self, name: str) -> AsyncIterator[Any]:
        """Follow one setting of this plugin, with `async for`.

        Args:
            name: The name of the setting, without `plugins.PLUGIN.`.

        Yields:
            Its present JSON value, and then the new value after each change.

        """


class Resources(Protocol):
    """The rate and concurrency limits that all tasks of a tenant share on all nodes, as `context.resources`."""

    def allocate(self, key: str) -> AbstractAsyncContextManager[Permit]:
        """Wait until a shared limit allows one more request.

        Args:
            key: The name of the limit, as in the settings `concurrency.KEY` and `rates.KEY`.

        Returns:
            An asynchronous context manager that gives the `Permit`, and releases it at the end of the block.

        Raises:
            Retryable: With the code `"rate"`, if the key has neither setting, or if the mesh has no majority.

        """

    async def status(self) -> list[dict[str, Any]]:
        """List the limits of the tenant, and how much of each is used.

        Returns:
            One dict for each limit, as in the response to `GET /v1/resources`.

        """


class HeldLock(Protocol):
    """A lock that the plugin holds, inside a block of `Locks.hold`."""

    @property
    def number(self) -> int:
        """The fencing token of the lock, which grows each time the lock is acquired."""

    @property
    def lost(self) -> bool:
        """Whether the lock could not be renewed in time. Another holder may have it now."""

    def require_held(self) -> None:
        """Make sure that the lock is still held. Call it before each step that the lock protects.

        Raises:
            Retryable: With the code `"lock-lost"`, if the lock could not be renewed in time.

        """


class Locks(Protocol):
    """The named locks that all tasks of a tenant share on all nodes, as `context.locks`.

    A lock needs a majority of the nodes that store it. During a network partition, the minority can neither take nor
    keep a lock.

    A lock cannot stop a process that was frozen, and wakes up after another holder has taken the lock. If a step must
    never happen twice, send `HeldLock.number` with it, and let your system refuse a smaller number than it has seen.
    """

    def hold(self, name: str, *, ttl: float = 30.0, wait: float | None = None) -> AbstractAsyncContextManager[HeldLock]:
        """Hold a lock during a block, as in `async with context.locks.hold("export") as lock`.

        Args:
            name: The name of the lock.
            ttl: The seconds after which the lock expires if its node dies. It is renewed as long as the block runs.
            wait: The most seconds to wait for the lock. By default there is no limit.

        Returns:
            An asynchronous context manager that gives the `HeldLock`, and releases it at the end of the block.

        Raises:
            Retryable: With the code `"locked"` if the lock is still taken after `wait`, or with the code `"lock-lost"`
                if it was lost during the block.

        """


class Cache(Protocol):
    """The cache that all tasks of a tenant share on all nodes, as `context.cache`.

    An entry may be missing at any time. After a `put`, other nodes may still see the old value for a minute. A key may
    contain credentials, because only its hash is stored.
    """

    async def get(self, kind: str, keys: Sequence[str], *, durable: bool = False) -> dict[str, bytes]:
        """Look up entries in the cache.

        Args:
            kind: The word under which the entries were stored.
            keys: The keys to look up.
            durable: Whether the entries were stored as durable.

        Returns:
            The values by key. Keys that are not in the cache are left out.

        Raises:
            Retryable: With the code `"cache"`, if a durable look-up fails. An ordinary one never fails.

        """

    async def put(self, kind: str, entries: Mapping[str, bytes], *, ttl: float, durable: bool = False) -> None:
        """Store entries in the cache.

        Args:
            kind: A fixed word for what the values are, such as `"robots"`. The metrics show the hits of each kind.
            entries: The values by key. A value of more than 3 MiB is not kept.
            ttl: The seconds for which the entries are kept.
            durable: Write the entries to the disks of up to three nodes, where ordinary entries do not displace them.
                Never store a different value under the key of a durable entry.

        Raises:
            Retryable: With the code `"cache"`, if durable entries cannot be stored. An ordinary call never fails.

        """


class _NoCache:
    async def get(self, *_: Any, **__: Any) -> dict[str, bytes]:
        return {}

    async def put(self, *_: Any, **__: Any) -> None:
        pass


NO_CACHE: Cache = _NoCache()
"""For a host without a cache: it keeps nothing."""


class Program(msgspec.Struct, frozen=True):
    """A program that `[exec]` allows. `folder`: where its command is looked up before PATH.

    `allows_components`: an Airbyte manifest may bring Python code.
    """

    command: tuple[str, ...]
    folder: str = ""
    allows_components: bool = False


class AwsKeys(msgspec.Struct, frozen=True):
    """The keys that sign requests to AWS. If `access_key` is empty, requests are anonymous."""

    access_key: str
    secret_key: str
    session_token: str = ""

    def __repr__(self) -> str:
        return "AwsKeys(...)"


class RenewedSecret(Protocol[ValueT_co]):
    """A credential that expires. Ask for it at each use: it is kept until it is due, and then fetched again."""

    @property
    def due_at(self) -> float:
        """When the present value is due, in seconds since the epoch."""

    def read(self) -> ValueT_co:
        """Return the value. It may block, so call it in a thread. Raises CollectError."""

    async def fetch(self) -> ValueT_co:
        """Return the value, without blocking the event loop. Raises CollectError."""

    def discard(self) -> None:
        """Make the value due, because a server has refused it."""


class Successor(msgspec.Struct, frozen=True):
    """The `value` with which a server has replaced a credential. `attachment`: what came with it, up to 24 KiB."""

    value: str
    attachment: bytes = b""

    def __repr__(self) -> str:
        return "Successor(...)"


class Rotation(Protocol):
    """Keeps the successor of a single-use refresh token, encrypted, for all tasks and commands that state the token."""

    async def read(self) -> Successor | None:
        """Return the newest successor, or None if the stated token was never replaced. Raises Retryable."""

    def hold(self) -> AbstractAsyncContextManager[Successor | None]:
        """Keep all others from spending the token during the block, which gets the result of `read`."""

    async def store(self, successor: Successor) -> None:
        """Keep a new successor, or tell the user why that is impossible. Call it within `hold`."""


async def _keep_secret(_path: Sequence[str | int], _value: str) -> bool:
    return False


def _hides_nothing(_stream: str, _name: str) -> bool:
    return False


class InternalContext(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a `PluginContext` that only built-in plugins use. It may change in any version.

    **Credentials and permissions**

    - `secrets`: The secrets in the options. A plugin whose server may repeat them must keep them out of its records.
    - `password`: Set if the password of the connection comes from a command. The options have its value at the start
      of the job. A plugin that connects again later should fetch it from here.
    - `replace_secret`: `await replace_secret(path, value)` stores a new value for the secret that the option at `path`
      names, such as `("config", "refresh_token")`. Returns False if the option is not a secret. Raises OSError.
    - `open_rotation`: `(token, url)` returns the `Rotation` of a token in the options, whose issuer is at `url`.
    - `aws_keys`: The AWS identity to use if the options have no keys. Never look for one in the environment.
    - `aws_catalogs`: The URLs of the only catalogs that may get requests signed with any AWS keys. None: no limit.
    - `connection_url`: The URL of the named connection that the plugin uses, or "". Paths must stay below it.
    - `read_only`: For a source at a site: the options come from the main mesh, which must not change anything here.

    **Programs and Python functions**

    - `programs`: The programs that the plugin may start, by name.
    - `functions`: The Python functions that the plugin may run, each with the folder in which its path begins.
    - `sent_code`: The encoded `CodeBundle` that was sent with the task for the plugin's function, if any.
    - `hides_values`: This step or a later one hides a field, so errors must show no value.

    **Sources**

    - `named_streams`: The keys of the task's `[streams]`. A source lists a view only if its exact name is among them.
    - `hides_field`: `(stream, name)` tells whether a transform may mask or drop a field. Set for databases and APIs.
    - `read_mask_key`: Set for an API. Returns the secret of the task's masks, or "" if they have none.
    - `replaces_rows`: Set for a crawl. The run removes the rows of a sink that it has not read.
    - `is_run_reading`: Set for the plan and the shards of a run. Tells whether shards with a `snapshot` are still to be
      read. It is False once the run has ended or is paused. Raises Retryable if the mesh cannot tell. A source that
      holds a snapshot beyond its own job asks every second, which also keeps its process alive.

    **HTTP sources**

    - `expects_one_record`: The task declares that a single record is data, whatever it looks like.
    - `sibling_group`: A name that the targets of a list, the slices of a range or the tasks of a task batch share,
      because they ask the same API. It is "" for any other task.
    - `request_plans`: A table for what follows from the options alone. All tasks that share it have equal options,
      apart from the plain values of their requests; see `node.spec.plain_requests`. None: the task shares nothing.
    - `has_changed`: The source is a target that has changed, so no cached response is fresh.
    - `page_end`: For a target that is a page of an API, the page or offset of the next target, as in "page=5".
    - `discards_records`: Nothing uses the records, so only the requests matter.
    - `max_download`: The most bytes that the plugin may copy from one response into a temporary file.

    **Transforms**

    - `task_key`: The key by which a sink upserts, if the task names it. HTTP sources get it too, under the names that
      its fields have before the transforms.
    - `needs_source_key`: A sink upserts by the primary key of the source, as `trace_key` has traced it.
    - `known_fields`: Maps each stream to the fields that published runs have reported as `new_fields`.
    - `run`: The id of the run. A retry has the id of the run that it continues.
    - `load_time`: When that run began, in UTC. It rises from run to run, even if a clock is set back. HTTP sources get
      it too.
    - `time_zone`: The zone in which expressions are evaluated.

    **Sinks**

    - `task_batch`: The batch of tasks to which this one belongs, or "". It is "" during an upgrade too.
    - `joins_targets`: The rows of many targets form one result. The first rows then say little about the fields and
      types of the later ones.
    - `has_sibling_streams`: The sink stores one of several tables, each of which the source reads on its own.
    - `infers_times`: The source writes times as text, so `SchemaEvolution` gives their new columns a type.
    - `time_zones`: The zones in which the job's table is written.

    **Reports**

    - `notice_rules`: What the task has dismissed. `PluginContext.report` applies them.
    - `note`: Receives the notes that a plugin gives to `PluginContext.report`.
    - `report_schema_change`: Tells the user of a change to the destination, such as "column price was added as date".
      Name its kind, table and column with `notices.Notice.attach`.
    - `report_columns`: For a sink that makes a column only with its first value: `(missing, present)` names the fields
      that still lack one, and those that have one. See `SchemaEvolution.report_columns`.
    - `report_times`: Tells the user the names of the columns that `infers_times` has given a type.
    - `report_writes`: Takes a `WriteReport` for `collect show`. It replaces the last one for its place.
    """

    secrets: SecretHosts = {}
    password: RenewedSecret[str] | None = None
    replace_secret: Callable[[Sequence[str | int], str], Awaitable[bool]] = _keep_secret
    open_rotation: Callable[[str, str], Rotation] | None = None
    aws_keys: RenewedSecret[AwsKeys] | None = None
    aws_catalogs: Sequence[str] | None = None
    connection_url: str = ""
    read_only: bool = False

    programs: Mapping[str, Program] = {}
    functions: Mapping[str, str] = {}
    sent_code: bytes = b""
    hides_values: bool = False

    named_streams: Collection[str] = ()
    hides_field: Callable[[str, str], bool] = _hides_nothing
    read_mask_key: Callable[[], str] = str
    replaces_rows: bool = False
    is_run_reading: Callable[[], Awaitable[bool]] | None = None

    expects_one_record: bool = False
    sibling_group: str = ""
    request_plans: dict[Hashable, Any] | None = None
    has_changed: bool = False
    page_end: str = ""
    discards_records: bool = False
    max_download: int = MAX_DOWNLOAD

    task_key: Sequence[str] = ()
    needs_source_key: bool = False
    known_fields: Mapping[str, Sequence[str]] = {}
    run: str = ""
    load_time: datetime | None = None
    time_zone: str = "UTC"

    task_batch: str = ""
    joins_targets: bool = False
    has_sibling_streams: bool = False
    infers_times: bool = False
    time_zones: TimeZones = TimeZones()

    notice_rules: NoticeRules = NoticeRules()
    note: Callable[[str], None] = _ignore_notice
    report_schema_change: Callable[[str], None] = _ignore_notice
    report_columns: Callable[[Sequence[str], Sequence[str]], None] = _ignore_notice
    report_times: Callable[[Sequence[str]], None] = _ignore_notice
    report_writes: Callable[[WriteReport], None] = _ignore_notice


class PluginContext(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a plugin and the services that the node offers to it. A plugin finds it in `self.context`.

    Outside a node, as in `collect try` and in tests, the optional services may be `None`. In a plain `def`, wait for
    an asynchronous service with `run_async`. You do not import the classes of the services.

    Attributes:
        options: An instance of the plugin's `Options`, with the values of secrets filled in.
        roots: Resolves the paths in the options to the folders that the node allows.
        http: Returns the shared `aiohttp.ClientSession`, which enforces the `[network]` rules of the node.
        network: Checks other connections against the `[network]` rules.
        isolated: Whether the task belongs to a tenant that must reach nothing but `roots`, `http` and `network`.
        scope: For a sink that shares its destination, the rows that are its own. It must leave all others alone.
        clock: Returns the current time, in seconds since the epoch.
        log: `log(event, **fields)` writes a structured line to the task's log, which `collect logs` shows. Add
            `level="warning"` or `level="error"` for a problem.
        warn: `warn(text)` adds a warning to the run, which `collect show` and `collect copy` print. Equal texts are
            shown once.
        alert: `await alert(text)` alerts the operators while the run continues.
        count_changed_values: `count_changed_values(field, reason, count)` tells the user that values were not stored
            exactly, for example `("born", "a zero date was stored as null", 3)`.
        refresh: The remedy of replacing the copy with a full refresh, for the text of an error or a warning.
        metrics: The counters of the plugin, which the node publishes for Prometheus.
        budget: The rate limit of this shard.
        permit: Set for the source of a task with a `rate_key`. Send each request inside `async with context.permit()`
            to respect the server's concurrency limit. The permit also takes from `budget`.
        concurrency: For the source of a task with `limits.concurrency`, this shard's share of that limit. A source that
            sends several requests at once should send at most this many.
        resources: The limits that all tasks of the tenant share, on all nodes.
        locks: The named locks that all tasks of the tenant share, on all nodes.
        cache: The cache that all tasks of the tenant share, on all nodes.
        settings: The values that admins have set for this plugin with `collect config set`.
        shared: Objects that outlive the job, such as connection pools. All jobs of one tenant in one worker process
            share this dict. Make a key of your own class and of all options that the object depends on, including
            secrets. The process may end without notice.

    """

    options: Any
    roots: Roots
    http: Callable[[], Any] | None = None
    network: Network | None = None
    isolated: bool = False
    scope: Scope = NO_SCOPE
    clock: Callable[[], float]

    log: Callable[..., None]
    warn: Callable[[str], None] = _ignore_notice
    alert: RaiseAlert = _ignore_alert
    count_changed_values: Callable[[str, str, int], None] = _ignore_notice
    refresh: Rerun = Rerun()
    metrics: Metrics

    budget: Budget
    permit: Callable[[], AbstractAsyncContextManager[Permit]] | None = None
    concurrency: int | None = None
    resources: Resources | None = None

    locks: Locks | None = None
    cache: Cache = NO_CACHE
    settings: Settings | None = None
    shared: dict[Hashable, Any] | None = None

    internal: InternalContext = InternalContext()  # not part of the public API
    """Internal. The services that only built-in plugins use."""

    def report(self, notice: NoticeText) -> None:
        """Internal. Built-in plugins use it in place of `warn`. It raises Doubt; see `outcomes`."""
        self.internal.notice_rules.apply_effect(notice, warn=self.warn, note=self.internal.note)


def replace_internal(context: PluginContext, **changes: Any) -> PluginContext:
    """Return a copy of a context in which some fields of `internal` have other values."""
    return msgspec.structs.replace(context, internal=msgspec.structs.replace(context.internal, **changes))
