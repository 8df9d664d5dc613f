"""Creates the connections of the driver asyncmy."""

from collections.abc import Awaitable, Callable
from typing import Any

import asyncmy
from asyncmy.constants import FIELD_TYPE, SERVER_STATUS
from asyncmy.protocol import FieldDescriptorPacket, MysqlPacket

MAX_COLUMN_BYTES = 2**31 - 1
"""The longest column of a result that the driver can describe."""
VECTOR = 242
"""The code of MySQL's type VECTOR in the client protocol."""


class _Connection(asyncmy.Connection):
    """Works around four faults of the driver.

    A server that does not admit the host, or has too many connections, sends its error and hangs up at once. The driver
    would fail at the options of the socket, before it reads that error.

    MySQL 5.7 describes a LONGTEXT in a UNION or a subquery as a VARCHAR of 4 GiB. The driver would raise OverflowError.

    The driver does not know the type VECTOR, and would decode its bytes as ASCII.

    It escapes bytes with backslashes even in the mode NO_BACKSLASH_ESCAPES; see `choose_escape`.
    """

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
