"""Creates the connections of the driver asyncmy."""

import ssl
from collections.abc import Awaitable, Callable
from typing import Any

import asyncmy
from asyncmy.constants import CLIENT, FIELD_TYPE, SERVER_STATUS
from asyncmy.protocol import FieldDescriptorPacket, MysqlPacket

MAX_COLUMN_BYTES = 2**31 - 1
"""The longest column of a result that the driver can describe."""
VECTOR = 242
"""The code of MySQL's type VECTOR in the client protocol."""
_CLEAR_TEXT_PLUGINS = (b"mysql_clear_password", b"dialog")
"""The authentication plugins that send the password as it is, as for PAM, LDAP and the tokens of AWS IAM."""


class ClearPasswordRefused(Exception):
    """The server has asked for the password in clear text without TLS. It was not sent."""


class _Connection(asyncmy.Connection):
    """Decides when a password is sent in clear text, and works around five faults of the driver.

    It starts a TLS handshake even if the server has announced that it has no TLS, which may end in any network error.

    A server that does not admit the host, or has too many connections, sends its error and hangs up at once. The driver
    would fail at the options of the socket, before it reads that error.

    MySQL 5.7 describes a LONGTEXT in a UNION or a subquery as a VARCHAR of 4 GiB. The driver would raise OverflowError.

    The driver does not know the type VECTOR, and would decode its bytes as ASCII.

    It escapes bytes with backslashes even in the mode NO_BACKSLASH_ESCAPES; see `choose_escape`.
    """

    allows_clear_password = False
    """Whether the server may get the password in clear text without TLS."""

    async def _request_authentication(self: Any) -> Any:
        if self._ssl_context and not self.server_capabilities & CLIENT.SSL:
            raise ssl.SSLError("the server does not support SSL")
        # Without TLS, `caching_sha2_password` encrypts the first login after a restart with the server's RSA key.
        self._allow_public_key_retrieval = True
        return await super()._request_authentication()  # type: ignore[misc]  # the stubs lack it

    async def _process_auth(self: Any, plugin_name: bytes, auth_packet: Any) -> Any:
        if plugin_name in _CLEAR_TEXT_PLUGINS:
            if not (self._ssl_context or self.allows_clear_password):
                raise ClearPasswordRefused
            self._secure = self._enable_cleartext_plugin = True  # the driver's own check knows no tunnel or loopback
        return await super()._process_auth(plugin_name, auth_packet)  # type: ignore[misc]  # the stubs lack it

    def read_packet(self: Any, packet_type: Any = MysqlPacket) -> Awaitable[Any]:  # type: ignore[override]  # no second coroutine for a row
        packet: Awaitable[Any] = super().read_packet(packet_type)  # type: ignore[no-untyped-call]  # Cython
        return _correct_column(packet) if packet_type is FieldDescriptorPacket else packet

    def choose_escape(self: Any) -> Callable[[Any], str]:
        """Return the function that turns a value into a literal in the present `sql_mode`."""
        escape: Callable[[Any], str] = self.escape
        if not self.server_status & SERVER_STATUS.SERVER_STATUS_NO_BACKSLASH_ESCAPES:
            return escape
        return lambda value: f"_binary x'{value.hex()}'" if isinstance(value, bytes | bytearray) else escape(value)

    async def show_warnings(self) -> None:
        """Spare a round trip after each statement with a warning, which includes every upsert in MySQL 8."""

    def _set_keep_alive(self: Any) -> None:
        if not self._transport.is_closing():
            super()._set_keep_alive()  # type: ignore[misc]  # the stubs lack it

    def _set_nodelay(self: Any, value: bool) -> None:  # noqa: FBT001 -- the driver's signature
        if not self._transport.is_closing():
            super()._set_nodelay(value)  # type: ignore[misc]  # the stubs lack it


async def _correct_column(packet: Awaitable[Any]) -> Any:
    column = await packet
    column.length = min(column.length, MAX_COLUMN_BYTES)
    if column.type_code == VECTOR:
        column.type_code = FIELD_TYPE.BLOB
    return column


def create_connection(**arguments: Any) -> Any:
    """Return a connection that is not open yet. `arguments`: the keyword arguments of `asyncmy.Connection`."""
    return _Connection(**arguments)  # type: ignore[no-untyped-call]  # Cython
