"""The HTTP server of a node: where it listens, and with which certificate."""

import logging
import ssl
from functools import partial
from typing import NamedTuple

from aiohttp import http_exceptions, web

from collect_node.platform.processes import raise_open_file_limit
from node.api.acceptor import Acceptor
from node.api.certificate import Certificate
from node.api.connections import CONNECTIONS
from node.base.address import WILDCARDS, choose_advertised_address, join_address
from node.base.data_directory import CannotStart
from node.config.config import HttpConfig

IDLE_TIMEOUT = 60.0
"""Seconds that a connection may stay open without sending complete headers. aiohttp's own default is an hour."""
SHUTDOWN_TIMEOUT = 1.0
"""Seconds that requests get to finish when the server stops."""
MAX_CONNECTIONS = 4096
"""Maximum connections. The server also stays within a quarter of the open-file limit."""

log = logging.getLogger(__name__)


class MalformedRequestFilter(logging.Filter):
    """Keeps malformed requests from filling the log. They get a 400 and are not failures of the node."""

    def filter(self, record: logging.LogRecord) -> bool:
        cause = record.exc_info[1] if record.exc_info else None
        return not isinstance(cause, http_exceptions.HttpProcessingError | web.RequestPayloadError)


log.addFilter(MalformedRequestFilter())


class HttpServer:
    """Binds first, so that its address is known. Answers requests once `serve` is called."""

    _runner: web.AppRunner | None = None

    def __init__(self, acceptor: Acceptor, max_connections: int) -> None:
        self.address = acceptor.address
        self._acceptor = acceptor
        self._max_connections = max_connections

    @classmethod
    async def bind(
        cls, host: str, port: int, *, tls: ssl.SSLContext | None = None, max_connections: int | None = None
    ) -> "HttpServer":
        """Bind the address. Raises OSError if it cannot be used."""
        limit = max_connections or min(MAX_CONNECTIONS, (raise_open_file_limit() or 4 * MAX_CONNECTIONS) // 4)
        return cls(await Acceptor.bind(host, port, tls), limit)

    async def serve(self, app: web.Application) -> None:
        self._runner = web.AppRunner(
            app, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT, keepalive_timeout=IDLE_TIMEOUT, logger=log
        )
        await self._runner.setup()
        assert self._runner.server is not None
        self._acceptor.start(partial(app[CONNECTIONS].admit_connection, self._runner.server, self._max_connections))

    async def stop(self) -> None:
        """Give requests at most `SHUTDOWN_TIMEOUT` seconds to finish. Stopping twice is harmless."""
        await self._acceptor.close()
        runner = self._runner
        self._runner = None
        if runner is not None:
            await runner.cleanup()


class BoundApi(NamedTuple):
    """The server of the API, the URL that others use, and the certificate if there is one."""

    server: HttpServer
    url: str
    certificate: Certificate | None


async def bind_http(http: HttpConfig, own_host: str | None = None) -> BoundApi:
    """Bind the port of the API. Raises CannotStart. `own_host`: the host to advertise in place of a wildcard."""
    certificate = Certificate(http.tls_cert, http.tls_key) if http.tls_cert and http.tls_key else None
    context = certificate.context if certificate else None
    try:
        server = await HttpServer.bind(http.bind.host, http.bind.port, tls=context)
    except OSError as error:
        raise CannotStart(
            f"http.bind {http.bind}: {error.strerror or error}; choose another address with --http"
        ) from None
    default_host = own_host if http.bind.host in WILDCARDS else None
    public_address = choose_advertised_address(
        join_address(*server.address), str(http.advertise) if http.advertise else default_host
    )
    return BoundApi(server, f"{'https' if certificate else 'http'}://{public_address}", certificate)
