"""Connects to ClickHouse, sends statements from a thread, and turns errors into ones that tell a user what to do."""

import asyncio
import contextlib
import logging
import re
import socket
from collections.abc import AsyncGenerator, Iterator
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import unquote, urlsplit

import msgspec

from collect_node._plugin.errors import NOT_ADMITTED
from collect_node._plugin.options import InvalidOption, Secret, about, check_driver_url, require_package
from collect_node._plugin.remedies import THE_URL
from collect_node.platform.sockets import enable_keepalive
from collect_node.plugin import CollectError, Permanent, PluginContext, PluginOptions, Retryable
from collect_node.schema.connections import TlsFiles
from plugins.clickhouse.system import SYSTEM
from plugins.shared.network.net import explain_certificate_error, get_route, resolve_host
from plugins.shared.network.tls import build_plain_scheme_error, create_client_context

if TYPE_CHECKING:
    import pyarrow as pa

CONNECT_TIMEOUT = 10
_ERROR_CODES = {
    **dict.fromkeys((192, 193, 194, 516), "credentials"),
    195: NOT_ADMITTED,
    **dict.fromkeys((164, 497), "permission"),
    **dict.fromkeys((6, 36, 43, 44, 47, 48, 53, 62, 70, 81, 115, 122, 344, 349, 469, 524, 675, 676, 691), "refused"),
}
"""The server's numbers for the errors that a retry cannot fix."""
_QUERY_IS_RUNNING = 216
_LZ4_LEVEL = -20
"""It takes about half the time of the default level, for a tenth more bytes."""


class ClickHouseOptions(PluginOptions, kw_only=True):
    """The options of both plugins."""

    url: Annotated[
        str,
        about(
            "User, server, HTTP port and database. `clickhouses` encrypts. The default ports are 8123 and 8443.",
            "clickhouses://collect@olap.example.org/analytics",
        ),
    ]
    password: Annotated[Secret | None, about("The password of the user in `url`.", {"secret": "REPORTS_DB"})] = None
    timeout: Annotated[float, about("Seconds to wait for the answer to one statement.", 60, gt=0, le=86_400)] = 3600.0

    def __post_init__(self) -> None:
        require_package("url", "clickhouse_connect", "clickhouse")
        if not check_driver_url(self.url, SYSTEM.ports, "clickhouse://user@host:8123/database", ()).path.strip("/"):
            raise InvalidOption("url", "names no database", remedy="add /DATABASE to it, for example /default")


def quote_name(name: str) -> str:
    return "`" + re.sub(r"[\\`]", r"\\\g<0>", name) + "`"


def quote_text(text: str) -> str:
    return "'" + re.sub(r"[\\']", r"\\\g<0>", text) + "'"


class Connection:
    """The connection of one plugin. It opens on first use. `settings` apply to each statement."""

    def __init__(self, context: PluginContext, **settings: Any) -> None:
        self._options: ClickHouseOptions = context.options
        self._network = context.network
        self._settings = settings
        self._url = urlsplit(self._options.url)
        self._client: Any = None
        self._pool: Any = None
        self.database = unquote(self._url.path.strip("/"))
        self.scope = context.scope
        self.scope_condition = f"{self.scope.column} = {quote_text(self.scope.value)}"

    async def execute(self, statement: str, **settings: Any) -> bytes:
        """Run a statement. Statements with the same `query_id` run one after the other, whoever sends them."""
        client = await self._get_client()
        while True:
            try:
                with self._translate_errors():
                    return bytes(await asyncio.to_thread(client.raw_query, statement, settings=settings))
            except Retryable as error:
                if error.code != "busy":
                    raise
            await asyncio.sleep(0.05)

    async def fetch_rows(self, query: str) -> list[list[Any]]:
        """Return the rows in JSON form. Depending on the server's version, integers of 64 bits are texts."""
        return msgspec.json.Decoder().decode_lines(await self.execute(f"{query} FORMAT JSONCompactEachRow"))

    async def count_rows(self, rows: str) -> int:
        return int((await self.fetch_rows(f"SELECT count() FROM {rows}"))[0][0])  # noqa: S608 -- quoted by the caller

    async def insert_table(self, name: str, table: "pa.Table") -> None:
        """Insert rows by the names of their columns."""
        import pyarrow as pa

        def send_table(client: Any) -> None:
            options = pa.ipc.IpcWriteOptions(compression=pa.Codec("lz4", _LZ4_LEVEL), use_threads=False)
            data = pa.BufferOutputStream()  # the driver would send `bytes` again if the answer is lost
            with pa.ipc.new_stream(data, table.schema, options=options) as writer:
                writer.write_table(table)
            client.raw_insert(quote_name(name), None, data.getvalue(), fmt="ArrowStream")

        client = await self._get_client()
        with self._translate_errors():
            await asyncio.to_thread(send_table, client)

    async def stream_tables(self, query: str) -> AsyncGenerator["pa.Table", None]:
        """Yield the result of a query block by block."""
        import pyarrow as pa

        client = await self._get_client()
        with self._translate_errors(pa.ArrowException):
            response = await asyncio.to_thread(client.raw_stream, query, fmt="ArrowStream")
            try:
                response.auto_close = False
                blocks = await asyncio.to_thread(pa.ipc.open_stream, response)
                while (block := await asyncio.to_thread(next, blocks, None)) is not None:
                    yield pa.Table.from_batches([block])
                if rest := await asyncio.to_thread(response.read, 1000):  # a query can fail after its first rows
                    raise OSError(rest.decode(errors="replace"))
            finally:
                with contextlib.suppress(ValueError, RuntimeError, OSError):
                    response.shutdown()  # ends a read that a cancelled caller has left in its thread
                response.close()

    def close(self) -> None:
        pool = self._pool
        self._pool = None
        self._client = None
        if pool is not None:
            from clickhouse_connect.driver import httputil

            pool.clear()
            httputil.all_managers.pop(pool, None)

    async def _get_client(self) -> Any:
        if self._client is None:
            url = self._url
            host = url.hostname or ""
            port = url.port or SYSTEM.ports[url.scheme]
            address = "" if get_route(self._network).tunnel else await resolve_host(self._network, host, port)
            with self._translate_errors():
                self._client = await asyncio.to_thread(self._connect, host, port, address, asyncio.get_running_loop())
        return self._client

    def _connect(self, host: str, port: int, address: str, loop: asyncio.AbstractEventLoop) -> Any:
        """Create a client whose sockets all lead to the checked address or the tunnel, even after a redirect."""
        import clickhouse_connect
        from clickhouse_connect.driver import httputil

        logging.getLogger("clickhouse_connect").setLevel(logging.ERROR)  # it would print each error that it raises
        route = get_route(self._network)
        is_secure = self._url.scheme == "clickhouses"
        if route.tls is not None and not is_secure:
            raise build_plain_scheme_error("clickhouse")

        def open_socket(_: object) -> socket.socket:
            if route.tunnel is None:
                opened = socket.create_connection((address, port), CONNECT_TIMEOUT)
            else:
                opened = asyncio.run_coroutine_threadsafe(route.tunnel.open_socket(host, port), loop).result()
            opened.settimeout(self._options.timeout)
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(opened)
            return opened

        tls: dict[str, Any] = {"ssl_context": create_client_context(route.tls or TlsFiles())} if is_secure else {}
        self.close()
        self._pool = httputil.get_pool_manager(**tls)
        self._pool.pool_classes_by_scheme = {
            scheme: type(
                "Pool", (pool,), {"ConnectionCls": type("Routed", (pool.ConnectionCls,), {"_new_conn": open_socket})}
            )
            for scheme, pool in self._pool.pool_classes_by_scheme.items()
        }
        return clickhouse_connect.get_client(
            interface="https" if is_secure else "http",
            host=host,
            port=port,
            username=unquote(self._url.username or "default"),
            password=self._options.password or "",
            database=self.database,
            settings=self._settings,
            pool_mgr=self._pool,
            compress=False,
            client_name="collect-node",
            autogenerate_session_id=False,
            connect_timeout=int(self._options.timeout) + 1,  # it also limits the sending of a request
            send_receive_timeout=int(self._options.timeout) + 1,
        )

    @contextlib.contextmanager
    def _translate_errors(self, *others: type[Exception]) -> Iterator[None]:
        from clickhouse_connect.driver.exceptions import ClickHouseError
        from urllib3.exceptions import HTTPError

        expected: tuple[type[Exception], ...] = (ClickHouseError, HTTPError, OSError, *others)
        try:
            yield
        except expected as error:
            raise self._explain_error(error) from None

    def _explain_error(self, error: Exception) -> CollectError:
        server = self._url.netloc.rpartition("@")[2]
        text = " ".join(str(error).split())
        match = re.search(r"Code: (\d+)\. (?:DB::Exception: )?(.*?)(?: \(version | \(for url |$)", text)
        if match is None:
            remedy = f"check the host, the scheme and the HTTP port in {THE_URL}"
            unreachable = Retryable(
                f"no answer from ClickHouse at {server}: {text[:500]}; {remedy}", code="unreachable"
            )
            return explain_certificate_error(server, text) or unreachable

        number = int(match[1])
        reason = f"{server}: {match[2][:1000]}"
        code = _ERROR_CODES.get(number)
        if code == "credentials":
            user = unquote(self._url.username or "default")
            return Permanent(f"{server} refused the login of {user}; check the user and the password", code=code)
        if code is not None:
            return Permanent(reason, code=code)
        return Retryable(reason, code="busy" if number == _QUERY_IS_RUNNING else "server")
