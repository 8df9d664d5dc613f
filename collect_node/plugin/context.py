"""What the node provides to a plugin: folders, the network, rate limits, locks, a cache, metrics and alerts."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Protocol

import msgspec

from collect_node.plugin.tree import Tree

SecretHosts = Mapping[str, Sequence[str] | None]
"""The value of a secret -> the hosts that it is bound to. None: it may go to any host."""

MAX_DOWNLOAD = 10 << 30
"""Bytes. The default of `[network] max_download`."""


class Roots(Protocol):
    """The folders that plugins may use. Paths have the form `root:relative`; without a root the root is `default`."""

    def resolve(self, path: str) -> Path:
        """The absolute path. Raises Permanent (code "path") if the root is unknown or the path leaves it."""
        ...

    def open_tree(self, path: str) -> tuple[Tree, str]:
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


async def _ignore_alert(text: str, *, critical: bool = False) -> None:
    """Do nothing: only a node has alert receivers."""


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

    def require_held(self) -> None:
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


class PluginContext(msgspec.Struct, frozen=True, kw_only=True):
    """What the node passes to a plugin's `initialize`.

    `options`: an instance of the plugin's `OptionsT`, with secrets resolved to plain strings. `known`: for transforms,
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
    alert: RaiseAlert = _ignore_alert
    cache: Cache = NO_CACHE
    programs: Mapping[str, Program] = {}
    known_fields: Mapping[str, Sequence[str]] = {}
    isolated: bool = False
    secrets: SecretHosts = {}
    max_download: int = MAX_DOWNLOAD
    permit: Callable[[], AbstractAsyncContextManager[Permit]] | None = None
