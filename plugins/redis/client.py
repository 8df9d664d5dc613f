"""Creates the driver's clients for the plugins and the node's cache, in a form that hosted servers admit."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redis.asyncio import Redis

_FIXED_OPTIONS = {
    "protocol": 2,  # protocol 3 needs HELLO, and its replies have other shapes
    "client_name": None,  # it needs CLIENT, which hosted servers forbid
    "retry_on_timeout": False,  # the server may have run the command, and would run it twice
    "timeout": None,  # wait until a connection of the pool is free
}
"""Options of the driver that a URL cannot change."""


def create_client(url: str, **defaults: Any) -> "Redis":
    """Create a client that speaks protocol 2, sends no CLIENT command, and waits if its pool is exhausted.

    Args:
        url: The server, and options of the driver.
        defaults: Options of the driver that apply unless the URL sets them.

    Returns:
        The client, which connects on first use. Closing it closes its pool.

    """
    from redis.asyncio import BlockingConnectionPool, Redis
    from redis.asyncio.connection import parse_url

    class AnonymousPool(BlockingConnectionPool):
        def make_connection(self) -> Any:
            # The driver announces itself with CLIENT SETINFO. The option against that differs between its versions.
            connection = super().make_connection()  # type: ignore[no-untyped-call]  # the driver lacks the type
            for name in ("driver_info", "lib_name", "lib_version"):
                setattr(connection, name, None)
            return connection

    options: dict[str, Any] = {**defaults, **parse_url(url), **_FIXED_OPTIONS}
    return Redis.from_pool(AnonymousPool(**options))


def explain_cluster_error(error: Exception) -> str:
    """Describe a refusal by a server of a Redis Cluster. Returns "" for any other error."""
    from redis.exceptions import AskError, ClusterCrossSlotError

    if isinstance(error, AskError):  # MOVED is a subclass
        return f"it is part of a Redis Cluster, and the key belongs to the master {error.host}:{error.port}"
    if isinstance(error, ClusterCrossSlotError):
        return "it is part of a Redis Cluster, which refuses to use keys of different hash slots together"
    return ""
