"""TCP options, and sockets that only the processes of one user can reach. All functions raise OSError."""

import contextlib
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import tempfile

KEEPALIVE = {"TCP_KEEPIDLE": 20, "TCP_KEEPALIVE": 20, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""Probe after 20 idle seconds, then every 5 seconds, 4 times: a dead peer is noticed after 40 seconds.

`TCP_KEEPALIVE` is what macOS calls `TCP_KEEPIDLE`.
"""
MAX_FOLDER_LENGTH = 50
"""Characters of the temporary folder. The path of a socket has at most 104 on macOS."""
TOKEN_BYTES = 32
TOKEN_TIMEOUT = 60.0
"""Seconds that a client may take to send its token."""
_OFFER_VARIABLE = "_COLLECT_SOCKET"


def enable_keepalive(connection: socket.socket) -> None:
    """Turn on TCP keepalive, with the timing of `KEEPALIVE` where the platform supports it.

    The probes keep firewalls from forgetting an idle connection. If the peer is gone, the connection fails with an
    error, where a read would otherwise wait until its deadline.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_unacknowledged_time(connection: socket.socket, milliseconds: int) -> None:
    """Fail the connection if sent data is not acknowledged for so long. Only Linux can; others use their default."""
    if option := getattr(socket, "TCP_USER_TIMEOUT", 0):
        connection.setsockopt(socket.IPPROTO_TCP, option, milliseconds)


def describe_errno(number: int) -> str:
    """Return the system's text for an error number. Windows numbers the errors of sockets from 10000."""
    if sys.platform == "win32" and number >= 10_000:
        from collect_node.platform import windows

        return windows.describe_error(number)
    return os.strerror(number)


def send_datagram(address: str, data: bytes) -> None:
    """Send to a Unix socket. Windows has none."""
    if sys.platform != "win32":
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.connect(address)
            connection.send(data)


def create_socket_folder() -> "tempfile.TemporaryDirectory[str]":
    """Create a private folder whose path leaves room for the name of a `PrivateListener`."""
    import tempfile

    is_short = sys.platform == "win32" or len(tempfile.gettempdir()) <= MAX_FOLDER_LENGTH
    return tempfile.TemporaryDirectory(prefix="collect-", dir=None if is_short else "/tmp")  # noqa: S108 -- its parent


def _require_token(connection: socket.socket, token: bytes) -> None:
    import hmac

    connection.settimeout(TOKEN_TIMEOUT)
    if not hmac.compare_digest(connection.recv(TOKEN_BYTES), token):
        raise PermissionError("the token is wrong")


def inherit_socket(descriptor: int) -> socket.socket:
    """Return the socket that `start_child` or `fork_helper` has given this process."""
    if sys.platform == "win32":
        port, _, token = os.environ.pop(_OFFER_VARIABLE, "0").partition(" ")
        with socket.create_connection(("127.0.0.1", int(port))) as parent, parent.makefile("rb") as answer:
            parent.sendall(bytes.fromhex(token) + os.getpid().to_bytes(4))
            if not (description := answer.read()):
                raise ConnectionResetError("the parent has ended")
            return socket.fromshare(description)
    return socket.socket(fileno=descriptor)


if sys.platform == "win32":

    class SocketOffer:
        """Hands a socket to a child that has `variables` in its environment.

        Windows shares a socket with a process id. Only the child knows that, since it may run behind a launcher.
        """

        def __init__(self, connection: socket.socket) -> None:
            self._connection = connection.dup()
            self._token = os.urandom(TOKEN_BYTES)
            self._listener = socket.create_server(("127.0.0.1", 0))
            self._listener.settimeout(0.1)
            self.variables = {_OFFER_VARIABLE: f"{self._listener.getsockname()[1]} {self._token.hex()}"}

        def serve_in_background(self, is_running: Callable[[], bool]) -> None:
            """Close the offer when the child has taken the socket, or has ended."""
            import threading

            threading.Thread(target=self._serve_child, args=[is_running], name="socket", daemon=True).start()

        def _serve_child(self, is_running: Callable[[], bool]) -> None:
            with contextlib.closing(self):
                while is_running():
                    with contextlib.suppress(OSError), self._listener.accept()[0] as child:
                        _require_token(child, self._token)
                        child.sendall(self._connection.share(int.from_bytes(child.recv(4))))
                        child.shutdown(socket.SHUT_WR)
                        child.recv(1)  # returns when the child has opened the socket
                        return

        def close(self) -> None:
            self._listener.close()
            self._connection.close()


class PrivateListener:
    """Listens at a path in a private folder.

    On POSIX that is a Unix socket. On Windows it is a file with a loopback port, and a token that clients send first.
    """

    def __init__(self, path: str) -> None:
        self._token = b""
        if sys.platform == "win32":
            self._socket = socket.create_server(("127.0.0.1", 0))
            self._token = os.urandom(TOKEN_BYTES)
            Path(path).write_bytes(self._token + b"%d" % self._socket.getsockname()[1])
        else:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.bind(path)
            self._socket.listen()
        self._socket.settimeout(None)  # the program may have set a default

    def accept(self) -> socket.socket:
        """Wait for the next connection. Raises PermissionError if it is a stranger's."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(self._socket.accept()[0])
            if self._token:
                _require_token(connection, self._token)
            connection.settimeout(None)
            stack.pop_all()
        return connection

    def close(self) -> None:
        """Stop listening. The path stays."""
        self._socket.close()


def connect_privately(path: str) -> socket.socket:
    """Connect to a `PrivateListener`. The socket has no timeout."""
    with contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            content = Path(path).read_bytes()
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", int(content[TOKEN_BYTES:])), None))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(content[:TOKEN_BYTES])
        else:
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            connection.settimeout(None)
            connection.connect(path)
        stack.pop_all()
    return connection
