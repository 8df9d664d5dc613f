"""What the Redis plugins share: they connect, explain the driver's errors, and convert values.

Redis stores bytes. A record gets them as text if they are UTF-8, and otherwise as Base64 text.
"""

import asyncio
import base64
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypeVar
from urllib.parse import urlsplit

from collect_node._data.exact_json import to_json
from collect_node._plugin.errors import NOT_ADMITTED, READ_ONLY, ServerFull
from collect_node._plugin.options import Secret, about, check_driver_url
from collect_node._plugin.remedies import THE_URL
from collect_node.plugin import CollectError, Permanent, PluginContext, PluginOptions, Record, Retryable, Source
from plugins.redis.client import create_client, explain_cluster_error
from plugins.redis.system import SYSTEM
from plugins.shared.network.net import Route, explain_certificate_error, get_route, resolve_host
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context
from plugins.shared.options.kinds import LOGIN

if TYPE_CHECKING:
    from redis.asyncio import Redis

Client: TypeAlias = "Redis"
DEFAULT_PORT = 6379
URL_OPTIONS = frozenset({
    "client_name", "db", "health_check_interval", "max_connections", "protocol", "retry_on_timeout", "username",
    "socket_connect_timeout", "socket_keepalive", "socket_timeout",
    "ssl_ca_data", "ssl_cert_reqs", "ssl_check_hostname", "ssl_min_version",
})  # fmt: skip
SOCKET_TIMEOUT = 30.0
"""Seconds to wait for any response from the server."""
BASE64_PREFIX = b"base64:"
_PIPELINE_ERROR = re.compile(r"Command # \d+ \(.*\) of pipeline caused error: (?P<reason>.*)", re.DOTALL)
_UNAVAILABLE = re.compile(r"\b(BUSY|MASTERDOWN|MISCONF|NOREPLICAS|READONLY|UNBLOCKED) ")
"""Temporary states for which the driver has no class, or which another error quotes."""


class RedisOptions(PluginOptions, kw_only=True):
    """The options of all Redis plugins."""

    url: Annotated[
        str,
        about("Server, user and number of the database. `rediss` encrypts.", "rediss://collect@cache.example.org/0"),
    ]
    password: Annotated[Secret | None, about("The password.", {"secret": "CACHE"})] = None

    def __post_init__(self) -> None:
        check_driver_url(self.url, SYSTEM.ports, "redis://user@host:6379/0", URL_OPTIONS)


class RedisConnection:
    """The connection of one plugin. It opens on first use, and stays open until `close`.

    `async with` gives the driver's client, and raises the driver's errors as CollectErrors.

    Attributes:
        server: The host and the port, for messages.
        connects: How often the driver has connected. It reconnects silently if the server has closed the socket.

    """

    def __init__(self, context: PluginContext) -> None:
        self._options: RedisOptions = context.options
        self._network = context.network
        self._redis: Redis | None = None
        self.server = _split_login(self._options.url)[1]
        self.connects = 0

    async def __aenter__(self) -> Client:
        if self._redis is None:
            parts = urlsplit(self._options.url)
            host = parts.hostname or ""
            route = get_route(self._network)
            address = host if route.tunnel else await resolve_host(self._network, host, parts.port or DEFAULT_PORT)
            self._redis = create_client(
                self._options.url,
                password=self._options.password,
                socket_connect_timeout=SOCKET_TIMEOUT,
                socket_timeout=SOCKET_TIMEOUT,
                socket_keepalive=True,
            )
            pool = self._redis.connection_pool
            pool.connection_class = _route_connections(address, route, pool.connection_class, self._count_connect)
        return self._redis

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        from redis.exceptions import RedisError

        if isinstance(error, RedisError) and isinstance(error.__cause__, CollectError):  # from the route
            raise error.__cause__ from None
        if isinstance(error, RedisError | OSError):
            raise _translate_error(error, self._options) from error

    async def close(self) -> None:
        redis = self._redis
        self._redis = None
        if redis is not None:
            await redis.aclose()

    def _count_connect(self) -> None:
        self.connects += 1


def _route_connections(address: str, route: Route, connection_class: Any, on_connect: Callable[[], None]) -> Any:
    """Derive a class of connections that go to this address, or through the tunnel. TLS still checks the name."""

    class RoutedConnection(connection_class):  # type: ignore[misc]  # the driver has no options for this
        async def _connect(self) -> None:
            arguments = {**super()._connection_arguments(), "host": address}
            if "ssl" in arguments:
                arguments["server_hostname"] = self.host
                if route.tls is not None:
                    arguments["ssl"] = create_client_context(route.tls, like=arguments["ssl"])
            elif route.tls is not None:
                raise build_plain_scheme_error("redis")
            if route.tunnel is not None:
                arguments |= {"host": None, "port": None, "sock": await route.tunnel.open_socket(self.host, self.port)}
            self._routed_arguments = arguments
            await super()._connect()
            on_connect()

        def _connection_arguments(self) -> dict[str, Any]:
            return self._routed_arguments

    return RoutedConnection


class CancellationWatch:
    """Notices that the current task was cancelled, even if the driver has swallowed the error.

    The driver sends with `asyncio.wait_for`. Before Python 3.12 that drops a cancellation that arrives just as the send
    completes. An idle source would then ignore a pause until its next record.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        self._before = task.cancelling()

    def raise_if_cancelled(self) -> None:
        if self._task.cancelling() > self._before:
            raise asyncio.CancelledError


OptionsT = TypeVar("OptionsT", bound=RedisOptions)


class RedisBaseSource(Source[OptionsT]):
    """The base class of all Redis sources. Each reads one shard."""

    operational_options = LOGIN | {"idle_timeout"}

    async def initialize(self, context: PluginContext) -> None:
        await super().initialize(context)
        self._connection = RedisConnection(context)

    async def check_connection(self) -> None:
        """Connect, and look for what the source reads."""
        await self.discover()

    async def shutdown(self) -> None:
        await self._connection.close()


def is_temporary_error(error: Exception) -> bool:
    """Check whether the server has refused a command because of a state that passes."""
    from redis import exceptions as errors

    if isinstance(error, errors.OutOfMemoryError | errors.ClusterDownError | errors.TryAgainError):
        return True
    return isinstance(error, errors.ResponseError) and bool(_UNAVAILABLE.search(str(error)))


def _split_login(url: str) -> tuple[str, str]:
    """Return the user and the server of a URL."""
    user, _, server = url.partition("://")[2].partition("/")[0].rpartition("@")
    return user, server


def _remove_failed_command(error: Exception) -> None:
    """Keep the values of a record out of an error. The driver quotes the failed command of a pipeline."""
    if pipelined := _PIPELINE_ERROR.match(str(error)):
        error.args = (pipelined["reason"],)


def _translate_error(error: Exception, options: RedisOptions) -> CollectError:  # noqa: C901 -- one case for each error
    from redis import exceptions as errors

    _remove_failed_command(error)
    user, server = _split_login(options.url)
    if (untrusted := explain_certificate_error(server, error)) is not None:
        return untrusted
    if refusal := explain_cluster_error(error):
        return Permanent(
            f"{server}: {refusal}; use a server without cluster mode. For a list or a stream, you may instead give its "
            "key a hash tag, as in {orders}, and connect to the master of that key",
            code="refused",
        )
    match error:
        case errors.AuthenticationError():
            return Permanent(
                f"{server} refused the login of {user or 'the default user'}: check the user and the password",
                code="credentials",
            )
        case errors.ResponseError() if str(error).startswith("no such key"):
            return Permanent(
                f"{server} has no key {getattr(options, 'key', '')!r}; check its name", code="source-missing"
            )
        case errors.ResponseError() if "DB index" in str(error):
            return Permanent(f"{server}: {error}; check the number of the database in the URL", code="source-missing")
        case errors.ResponseError() if str(error).startswith("DENIED"):  # protected mode admits only its own host
            return Permanent(f"{server}: {error}", code=NOT_ADMITTED)
        case errors.NoPermissionError():
            return Permanent(f"{server}: {error}", code="permission")
        case errors.ConnectionError() if "max number of clients reached" in str(error):
            return ServerFull(f"{server}: {error}")
        case errors.ConnectionError() | errors.TimeoutError() | OSError():
            reason = re.sub(r"^Error \d+ connecting to \S+ ", "", str(error)).rstrip(".")
            return Retryable(
                f"the connection to {server} failed: {reason}; check {THE_URL} and the network", code="unreachable"
            )
        case errors.ReadOnlyError():
            return Retryable(f"{server}: {error} Connect to its primary", code=READ_ONLY)
        case errors.OutOfMemoryError():
            return Retryable(f"{server} is full: {error} Free memory there, or raise its maxmemory", code="busy")
        case _ if is_temporary_error(error):
            return Retryable(f"{server}: {error}", code="busy")
    return Permanent(f"{server}: {error}", code="refused")


def decode_value(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return base64.b64encode(value).decode()


def decode_fields(fields: dict[bytes, bytes], decode: Callable[[bytes], str] = decode_value) -> dict[str, Any]:
    return {decode(name): decode(value) for name, value in fields.items()}


def build_decoder(context: PluginContext) -> Callable[[bytes], str]:
    """Return the function that turns the bytes of a record into text. Different bytes never give the same text."""

    def decode_bytes(value: bytes) -> str:
        if not value.startswith(BASE64_PREFIX):
            try:
                return value.decode()
            except UnicodeDecodeError:
                pass
        context.count_changed_values("any field", 'bytes were stored as text that begins with "base64:"', 1)
        return (BASE64_PREFIX + base64.b64encode(value)).decode()

    return decode_bytes


def encode_fields(record: Record) -> dict[str, str | bytes]:
    """Encode the fields of a record for Redis. Null fields are left out. Lists and objects become JSON."""
    return {
        name: value if isinstance(value, str) else to_json(value) for name, value in record.items() if value is not None
    }
