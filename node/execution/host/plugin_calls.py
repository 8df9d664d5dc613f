"""The calls that plugins make to their node from a worker. No other call is let through.

Also has the cache and the settings as a plugin sees them, which are thin wrappers of their calls.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Literal

import msgspec

from collect_node._plugin.changes import ChangePosition
from collect_node._plugin.faults import NO_FAULT, Fault
from collect_node._plugin.notices import Notices
from collect_node.plugin import Retryable
from collect_node.schema.cluster import Lock, ResourceUse
from collect_node.schema.spec import DEFAULT_PRIORITY
from node.base.calls import Ask, Call, R, decode_call
from node.base.problems import Refused
from node.core.protocol.jobs import DeadLetter, JobKey
from node.core.protocol.run_policy import COPY_POLICY, TASK_POLICY, RunPolicy
from node.execution.remote.session_calls import SESSION_CALLS
from node.security.rotations import RotationRecord
from sharding.ownership import Token
from state.envelope import chunk_by_size
from state.facts import BoundNames, Fields, PrunedRunsSummary, StreamState

MAX_CACHE_BYTES = 3 << 20
"""Maximum bytes of one value, and of all values in one request. Twice this still fits in a message between nodes."""
WATCH_INTERVAL = 0.5
"""Seconds between two checks of a watched setting."""


class AcquireLock(Call[Lock], name="lock.acquire"):
    """Take a named lock. Repeating the call with the same `key` succeeds again."""

    tenant: str
    name: str
    holder: str
    ttl: float
    key: str


class RenewLock(Call[Lock], name="lock.renew"):
    """Hold a lock for `ttl` seconds from now."""

    tenant: str
    name: str
    holder: str
    ttl: float
    token: int


class ReleaseLock(Call[Lock], name="lock.release"):
    """Release a lock that is held under this fencing token."""

    tenant: str
    name: str
    token: int


class ReadCache(Call[dict[str, bytes]], name="cache.get"):
    """Read entries from the cache of a tenant; see `collect_node._plugin.context.Cache.get`."""

    tenant: str
    kind: str
    durable: bool
    keys: list[str]


class WriteCache(Call[None], name="cache.put"):
    """Store entries in the cache of a tenant for `ttl` seconds; see `collect_node._plugin.context.Cache.put`."""

    tenant: str
    kind: str
    durable: bool
    entries: dict[str, bytes]
    ttl: float


class ReadKeyLimits(Call[tuple[bool, bool]], name="permit.limits"):
    """Ask whether a rate key has a concurrency limit, and whether it has a rate."""

    key: str


class RequestPermit(Call[bool], name="permit.ask"):
    """Acquire, renew or release a concurrency permit. The answer is False if the caller must acquire it again.

    Attributes:
        key: The rate key.
        request: The id of the permit.
        action: "claim", "renew" or "release".
        outcome: For a release, the duration of the request in seconds, and whether the server was overloaded.
        priority: The priority of the task.

    """

    key: str
    request: str
    action: str
    outcome: tuple[float, bool] | None = None
    priority: int = DEFAULT_PRIORITY


class Reservations(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `RequestReservations`. It may have fewer reservations than were asked for. Times are in seconds.

    Attributes:
        now: The time of the answer on the clock of the node that gave it.
        delays: From `now` until each reservation.
        interval: The time between two reservations of the key.
        retry_after: How long the requests without a reservation should wait before they ask again.
        is_closed: Whether the key admits no requests for now, because the server has reported a rate limit.
        probe: If set, the only reservation is for a probe, a request that tests whether the server's limit has ended.
            The key stays closed until `ReportResponse` names this id.

    """

    now: float
    delays: list[float] = []
    interval: float = 0.0
    retry_after: float = 0.0
    is_closed: bool = False
    probe: str = ""


class RequestReservations(Call[Reservations], name="rate.ask"):
    """Reserve times at which requests may be sent under a shared rate limit.

    Without a rate, all requests get a reservation at once, unless the server has recently reported a rate limit.

    Attributes:
        key: The rate key.
        count: The number of reservations.
        amount: The number of requests that each reservation covers.
        rate: The rate that the tasks state. It applies if the settings have none for the key.
        priority: The priority of the tasks.
        needs_rate: False if the key may limit only concurrency.

    """

    key: str
    count: int
    amount: float = 1
    rate: float | None = None
    priority: int = DEFAULT_PRIORITY
    needs_rate: bool = True


class ReportResponse(Call[None], name="rate.report"):
    """Report that the server has answered with a rate limit, or that a probe (`Reservations.probe`) has ended."""

    key: str
    probe: str
    is_rate_limited: bool
    retry_after: float | None


class ListResources(Call[list[ResourceUse]], name="resources.status"):
    """List the limits of a tenant with their use; of the whole mesh if `tenant` is None."""

    tenant: str | None


class StoreDeadLetters(Call[None], name="letters.store"):
    """Write the dead letters of a shard to its task's ledger.

    Attributes:
        origin: The run from which the ids of the dead letters are derived.
        is_late: Whether they come from the delivery of a site's buffer, so that the run may have ended.

    """

    job: JobKey
    token: Token
    origin: str
    attempt: int
    letters: Sequence[DeadLetter]
    is_late: bool = False


class StoreGaps(Call[None], name="gaps.store"):
    """Write the gaps of a shard to its task's ledger, so that the run ends as "partial" even if its nodes die."""

    job: JobKey
    gaps: Notices


class TakeOverCopy(Call[None], name="takeover.request"):
    """Restart the run of a new task from the state that a command such as `collect copy` has left in its sinks.

    Attributes:
        job: The job that has found the state.
        state: The state from which the task continues.
        runs: The newest runs in the sinks.
        adopted_ms: For a change stream, the creation time in the command's identity, which the task adopts.
        revision: For a change stream, the revision above which a request to load a table again counts.

    """

    job: JobKey
    state: PrunedRunsSummary
    runs: list[str]
    adopted_ms: int = 0
    revision: int = 0


AlertEnd = Literal["timeout", "next-run", "acceptance", "now"]
"""The event that ends an alert.

With "timeout", the alert only expires. With "next-run", a later run ends it by succeeding without raising it. With
"acceptance", it ends when the user accepts all held-back tables and columns. "now" ends the open alert that has the
same text.
"""


class RaiseAlert(Call[None], name="alert-raise"):
    """Raise an alert about a task, or resolve it if `end` is "now". `task` is the task's id."""

    tenant: str
    task: str
    name: str | None
    text: str
    critical: bool
    end: AlertEnd = "timeout"
    fault: Fault = NO_FAULT


class ReplaceSecret(Call[None], name="secret-replace"):
    """Store the value with which a connector has replaced a secret, on all nodes that have it. `task`: its id."""

    name: str
    value: str
    task: str


class ReadRotation(Call[RotationRecord | None], name="rotation.read"):
    """Find on any live node the newest value that has replaced a single-use credential, such as a refresh token."""

    key: bytes


class StoreRotation(Call[None], name="rotation.store"):
    """Write the new value of a single-use credential to the disk of this node, and send it to all other nodes."""

    record: RotationRecord


class CheckRunReading(Call[bool], name="run.reading"):
    """Ask whether a run is still reading its source; see `InternalContext.is_run_reading`. `task` and `run` are ids."""

    task: str
    run: str


class SinkOwner(msgspec.Struct, frozen=True):
    """A task that has written into a sink. `created_ms` holds the submission times that identify it."""

    name: str | None
    is_deleted: bool
    created_ms: tuple[int, ...]


class FindSinkOwner(Call[SinkOwner], name="sink.owner"):
    """Describe a task of the tenant by its id, even a deleted one. Refused if it is unknown, or no replica answers."""

    tenant: str
    task: str


class ReadPluginSetting(Call[bytes], name="settings-plugin"):
    """Read the setting `plugins.NAME`. Answer: its value as JSON."""

    name: str


class ComparedTask(msgspec.Struct, kw_only=True):
    """The state of a task whose copy a diff task compares with the source.

    The attributes that are not listed mean the same as in `Task` and `Job`.

    Attributes:
        copied_at: When the last successful or partial run ended.
        covered: The ranges that the task has collected.
        dead_letters: The number of dead letters in each stream.
        copied_rows: The number of rows that the last run of each full copy has written.
        created_ms: The submission times that identify the task; see `TaskPast`.
        request: Identifies the copy in place of `created_ms`, if the two addresses of a `collect copy` are compared.
        load_ms: The `InternalContext.load_time` of the last successful or partial run; 0 if it is unknown.
        sites: For a task with `sites`, the state at each site that runs it, by the name of the site.
        differing: For a quick comparison, the streams in which rows differed when they were last compared.

    """

    spec: bytes
    state: str
    last_run: str | None = None
    copied_at: str | None = None
    generation: int = 0
    streams: dict[str, StreamState] = {}
    known: Fields = {}
    cursor: Any = None
    covered: list[list[Any]] = []
    changes: ChangePosition | None = None
    dead_letters: dict[str, int] = {}
    copied_rows: dict[str, int | None] = {}
    names: BoundNames | None = None
    created_ms: tuple[int, ...] = ()
    request: str | None = None
    load_ms: int = 0
    sites: dict[str, str] = {}
    differing: list[str] = []

    @property
    def run_policy(self) -> RunPolicy:
        """The policy of the runs that have made the copy, which depends on whether a task or a command ran them."""
        return TASK_POLICY if self.request is None else COPY_POLICY


class ReadComparedTask(Call[ComparedTask], name="diff.task"):
    """Read the state of the task that a diff task compares.

    Attributes:
        stream: If set, all other streams are left out.
        catch_up: Whether to start a run of the task if it is idle.

    """

    tenant: str
    id: str
    stream: str | None = None
    catch_up: bool = False


PLUGIN_CALLS = {
    value.wire_name: value
    for value in (*vars().values(), *SESSION_CALLS)
    if isinstance(value, type) and issubclass(value, Call) and value.wire_name
}
"""The calls that a plugin may make, by their wire names: the calls in this module, and the calls of remote sinks."""


class TenantCache(msgspec.Struct, frozen=True):
    """The `Cache` that a plugin gets. It sends each call to the node, where `node.services.cache` answers it."""

    ask: Ask
    tenant: str
    connection: str = ""
    """The name of the plugin's connection. It is part of each key, so tasks without it cannot read these entries."""

    async def get(self, kind: str, keys: Sequence[str], *, durable: bool = False) -> dict[str, bytes]:
        scoped = {self._scope_key(key): key for key in keys}
        hits = await self._send(ReadCache(self.tenant, kind, durable, list(scoped)), durable=durable) or {}
        return {scoped[key]: value for key, value in hits.items()}

    def _scope_key(self, key: str) -> str:
        return f"\0{self.connection}\0{key}" if self.connection else key

    async def put(self, kind: str, entries: Mapping[str, bytes], *, ttl: float, durable: bool = False) -> None:
        fitting = [(self._scope_key(key), value) for key, value in entries.items() if len(value) <= MAX_CACHE_BYTES]
        for chunk in chunk_by_size(fitting, lambda entry: len(entry[1]), MAX_CACHE_BYTES):
            await self._send(WriteCache(self.tenant, kind, durable, dict(chunk), ttl), durable=durable)

    async def _send(self, call: Call[R], *, durable: bool) -> R | None:
        """Check the plugin's values and send the call. A refusal counts as a miss, unless the entries are durable."""
        try:
            return await self.ask(decode_call(type(call), msgspec.structs.asdict(call)))
        except Refused as refused:
            if durable:
                raise Retryable(str(refused), code="cache") from None
            return None


class PluginSettings(msgspec.Struct, frozen=True):
    """The `Settings` that a plugin gets. It reads the mesh's settings `plugins.PLUGIN.NAME` from the node."""

    ask: Ask
    plugin: str

    async def get(self, name: str) -> Any:
        return msgspec.json.decode(await self.ask(ReadPluginSetting(f"{self.plugin}.{name}")))

    async def watch(self, name: str) -> AsyncIterator[Any]:
        previous = object()
        while True:
            value = await self.get(name)
            if value != previous:
                previous = value
                yield value
            await asyncio.sleep(WATCH_INTERVAL)
