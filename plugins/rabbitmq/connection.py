"""Connects to RabbitMQ, and turns the driver's errors into errors that tell a user what to do."""

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from collect_node._plugin.context import Network
from collect_node._plugin.options import Secret, about, check_driver_url, require_package
from collect_node._plugin.remedies import THE_URL
from collect_node.platform.sockets import enable_keepalive
from collect_node.plugin import CollectError, Permanent, PluginOptions, Retryable
from plugins.rabbitmq.system import SYSTEM
from plugins.shared.network.net import Route, explain_certificate_error, get_route, resolve_host
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context

if TYPE_CHECKING:
    from aiormq.abc import AbstractChannel, AbstractConnection
    from aiormq.connection import TransportFactory
    from yarl import URL

RESPONSE_TIMEOUT = 30.0
"""Seconds to wait for any response from the server."""

logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # it logs each error that it raises, with a traceback


class RabbitOptions(PluginOptions, kw_only=True):
    """The options of all RabbitMQ plugins."""

    url_options: ClassVar[frozenset[str]] = frozenset(
        {"auth=plain", "cadata", "heartbeat", "name", "no_verify_ssl", "timeout"}
    )

    url: Annotated[
        str, about("Server, user and virtual host. `amqps` encrypts.", "amqps://collect@mq.example.org/shop")
    ]
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "MQ"})] = None

    def __post_init__(self) -> None:
        check_driver_url(self.url, SYSTEM.ports, "amqp://user@host:5672/vhost", self.url_options)
        require_package("url", "aiormq", "amqp")


class RabbitConnection:
    """The connection and the channel of one plugin. They open on first use."""

    def __init__(self, options: RabbitOptions, network: Network | None = None) -> None:
        self._options = options
        self._network = network
        self._connection: AbstractConnection | None = None
        self._channel: AbstractChannel | None = None

    @property
    def is_broken(self) -> bool:
        """Whether the server or an error has closed the channel."""
        return self._channel is not None and self._channel.is_closed

    async def is_blocked(self) -> bool:
        """Whether the server has stopped reading from this connection, because of a memory or disk alarm."""
        if self._connection is None:
            return False
        try:
            async with asyncio.timeout(0):
                await self._connection.ready()
        except TimeoutError:
            return True
        return False

    async def get_channel(self) -> "AbstractChannel":
        """Return a channel with publisher confirms. If it was closed, raise the cause."""
        if self._channel is None:
            self._channel = await self._connect()
        if self._channel.is_closed:
            raise _get_closing_cause(self._channel)
        return self._channel

    async def close(self) -> None:
        connection = self._connection
        self._connection = None
        self._channel = None
        if connection is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RESPONSE_TIMEOUT):
                    await connection.close()

    async def _connect(self) -> "AbstractChannel":
        import aiormq
        from yarl import URL

        from plugins.rabbitmq.properties import install_decoders

        install_decoders()
        url = URL(self._options.url)
        port = url.port or SYSTEM.ports[url.scheme]
        host = url.raw_host or ""
        route = get_route(self._network)
        if route.tls is not None and url.scheme == "amqp":
            raise build_plain_scheme_error("amqp")
        address = host if route.tunnel else await resolve_host(self._network, host, port)
        tls: dict[str, Any] = {"server_hostname": url.raw_host} if url.scheme == "amqps" else {}
        async with asyncio.timeout(RESPONSE_TIMEOUT):
            given = url.update_query(name="collect-node").with_password(self._options.password or "guest")
            self._connection = await aiormq.connect(
                given.with_host(address), transport_factory=_create_transport_factory(route), **tls
            )
            return await self._connection.channel(on_return_raises=True)


def _get_closing_cause(channel: "AbstractChannel") -> Exception:
    from aiormq.exceptions import AMQPError

    cause = None if channel.closing.cancelled() else channel.closing.exception()
    return cause if isinstance(cause, AMQPError | OSError) else ConnectionError("the server no longer answers")


def _create_transport_factory(route: Route) -> "TransportFactory":
    """Open the driver's connections along the route and with TCP keepalive. It has no options for them."""
    from aiormq.connection import TransportFactory

    class RoutedTransportFactory(TransportFactory):
        async def create(self, url: "URL", **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            provider = options.pop("ssl_context_provider")
            if url.scheme == "amqps":
                context = await provider.get_context()
                options["ssl"] = context if route.tls is None else create_client_context(route.tls, like=context)
            if route.tunnel is None:
                options |= {"host": url.host, "port": url.port}
            else:
                options["sock"] = await route.tunnel.open_socket(url.raw_host or "", url.port or 0)
            reader, writer = await asyncio.open_connection(**options)
            enable_keepalive(writer.get_extra_info("socket"))
            return reader, writer

    return RoutedTransportFactory()


@contextlib.contextmanager
def translate_amqp_errors(options: RabbitOptions) -> Iterator[None]:
    """Raise the driver's errors as CollectErrors."""
    from aiormq.exceptions import AMQPError, ChannelInvalidStateError

    try:
        yield
    except (AMQPError, ChannelInvalidStateError, OSError, TimeoutError) as error:
        raise _translate_error(error, options) from error
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        # Nobody cancelled this task: the driver cancels its own calls when it gives up a connection.
        raise _translate_error(ConnectionError("the server no longer answers"), options) from error


def _translate_error(error: Exception, options: RabbitOptions) -> CollectError:
    from aiormq import exceptions as errors

    user, _, server = options.url.partition("://")[2].partition("/")[0].rpartition("@")
    if (untrusted := explain_certificate_error(server, error)) is not None:
        return untrusted
    match error:
        case errors.AuthenticationError() | errors.ProbableAuthenticationError():
            return Permanent(
                f"{server} refused the login of {user or 'guest'}: check the user and the password",
                code="credentials",
            )
        case errors.InvalidFrameError() if "Connection.OpenOk" in str(error):
            # The driver expects OpenOk, but the server closes the connection if it refuses the virtual host.
            return Permanent(
                f"{server} has no virtual host {options.url.rpartition('/')[2]!r}, or {user or 'guest'} may not use it",
                code="source-missing",
            )
        case errors.ChannelNotFoundEntity():
            return Permanent(f"{server}: {error}; create it, or check its name", code="source-missing")
        case errors.ChannelAccessRefused():
            return Permanent(f"{server}: {error}", code="permission")
        case errors.ChannelPreconditionFailed() if "delivery acknowledgement" in str(error):
            return Retryable(
                f"{server} has taken its messages back, because they were not stored within its consumer_timeout; "
                "speed up the sink, or raise that setting of RabbitMQ",
                code="timeout",
            )
        case errors.PublishError():
            return Permanent(
                f"{server}: no queue takes messages with the routing key {error.args[1]!r}; bind one to the exchange",
                code="refused",
            )
        case errors.DeliveryError():
            return Retryable(f"{server} refused a message; is the queue full?", code="busy")
        case TimeoutError():
            return Retryable(f"{server} did not answer within {RESPONSE_TIMEOUT:g} s", code="unreachable")
    return Retryable(f"the connection to {server} failed: {error}; check {THE_URL} and the network", code="unreachable")
