"""Creates the connections of the driver asyncmy."""

from typing import Any

import asyncmy


class _Connection(asyncmy.Connection):
    """Sets no options on a socket that the server has closed.

    A server that does not admit the host, or has too many connections, sends its error and hangs up at once. The driver
    would fail at the options, before it reads that error.
    """

    def _set_keep_alive(self: Any) -> None:
        if not self._transport.is_closing():
            super()._set_keep_alive()  # type: ignore[misc]  # the stubs lack it

    def _set_nodelay(self: Any, value: bool) -> None:  # noqa: FBT001 -- the driver's signature
        if not self._transport.is_closing():
            super()._set_nodelay(value)  # type: ignore[misc]  # the stubs lack it


def create_connection(**arguments: Any) -> Any:
    """Return a connection that is not open yet. `arguments`: those of `asyncmy.Connection`."""
    return _Connection(**arguments)  # type: ignore[no-untyped-call]  # Cython
