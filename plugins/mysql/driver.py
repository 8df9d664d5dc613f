"""Creates the connections of the driver asyncmy."""

from collections.abc import Awaitable
from typing import Any

import asyncmy
from asyncmy.protocol import FieldDescriptorPacket, MysqlPacket

MAX_COLUMN_BYTES = 2**31 - 1
"""The longest column of a result that the driver can describe."""


class _Connection(asyncmy.Connection):
    """Works around two faults of the driver.

    A server that does not admit the host, or has too many connections, sends its error and hangs up at once. The driver
    would fail at the options of the socket, before it reads that error.

    MySQL 5.7 describes a LONGTEXT in a UNION or a subquery as a VARCHAR of 4 GiB. The driver would raise OverflowError.
    """

    def read_packet(self: Any, packet_type: Any = MysqlPacket) -> Awaitable[Any]:  # type: ignore[override]  # no second coroutine for a row
        packet: Awaitable[Any] = super().read_packet(packet_type)  # type: ignore[no-untyped-call]  # Cython
        return _limit_column_length(packet) if packet_type is FieldDescriptorPacket else packet

    async def show_warnings(self) -> None:
        """Spare a round trip after each statement with a warning, which includes every upsert in MySQL 8."""

    def _set_keep_alive(self: Any) -> None:
        if not self._transport.is_closing():
            super()._set_keep_alive()  # type: ignore[misc]  # the stubs lack it

    def _set_nodelay(self: Any, value: bool) -> None:  # noqa: FBT001 -- the driver's signature
        if not self._transport.is_closing():
            super()._set_nodelay(value)  # type: ignore[misc]  # the stubs lack it


async def _limit_column_length(packet: Awaitable[Any]) -> Any:
    column = await packet
    column.length = min(column.length, MAX_COLUMN_BYTES)
    return column


def create_connection(**arguments: Any) -> Any:
    """Return a connection that is not open yet. `arguments`: those of `asyncmy.Connection`."""
    return _Connection(**arguments)  # type: ignore[no-untyped-call]  # Cython
