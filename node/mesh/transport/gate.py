"""Decides which keys may connect (`ZapHandler`).

The ZAP handler (RFC 27) of the ZeroMQ context runs on its own thread. It accepts CURVE only. Domain `mesh` admits
the keys of the roster, with the node id as user. Domain `join` admits any key, with that key as user. Such a client
knew the join socket's public key and holds the secret half of its own key; it has yet to prove that it may join.
Sockets set ZAP_ENFORCE_DOMAIN, so handshakes fail if the thread is dead. A key that leaves the roster keeps its
open connections; receivers therefore check the sender of each message.
"""

import threading

import zmq
from zmq.utils import z85

from node.mesh.transport.base import SyncContext, SyncSocket
from node.security.roster import Roster

MESH_ZAP_DOMAIN = b"mesh"
JOIN_ZAP_DOMAIN = b"join"
ENDPOINT = "inproc://zeromq.zap.01"
VERSION = b"1.0"
MIN_LIBZMQ_VERSION = (4, 3, 5)
"""All measurements here were made with this version. Earlier ones have known holes in the handshake."""


class InsecureLibzmq(Exception):
    """libzmq cannot protect the ports. The node must not start."""


def require_secure_libzmq(version: tuple[int, int, int] | None = None, *, curve: bool | None = None) -> None:
    """Raise InsecureLibzmq if libzmq is too old or cannot encrypt. A system's own libzmq may be either."""
    major, minor, patch = version or zmq.zmq_version_info()
    if (major, minor, patch) < MIN_LIBZMQ_VERSION:
        minimum = ".".join(map(str, MIN_LIBZMQ_VERSION))
        raise InsecureLibzmq(
            f"libzmq is {major}.{minor}.{patch}, at least {minimum} is needed: install pyzmq from its wheel"
        )
    if not (zmq.has("curve") if curve is None else curve):
        raise InsecureLibzmq("libzmq was built without CURVE, so nothing could be encrypted: install pyzmq's wheel")


class ZapHandler:
    """Call `start` before the first socket binds, and `stop` after the last has closed."""

    def __init__(self, context: SyncContext, roster: Roster) -> None:
        self._context = context
        self._roster = roster
        self._stop_endpoint = f"inproc://gate-{id(self):x}"
        self._thread = threading.Thread(target=self._run, name="zap", daemon=True)
        self._socket: SyncSocket
        self._stopper: SyncSocket | None = None
        self.refused = 0
        """handshakes refused since the start"""

    @property
    def alive(self) -> bool:
        """Whether new connections can be admitted. A watchdog reads this."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the thread. Raises ZMQError if the context has a handler, InsecureLibzmq if libzmq does not suffice."""
        require_secure_libzmq()
        self._socket = self._context.socket(zmq.REP, socket_class=zmq.Socket)
        self._socket.linger = 0
        self._socket.bind(ENDPOINT)
        self._stopper = self._context.socket(zmq.PAIR, socket_class=zmq.Socket)
        self._stopper.linger = 0
        self._stopper.bind(self._stop_endpoint)
        self._thread.start()

    def stop(self) -> None:
        """Admit no new connection from now on. May be called twice."""
        if self._stopper is None:
            return
        self._stopper.send(b"")
        self._thread.join()
        self._stopper.close()
        self._stopper = None

    def _run(self) -> None:
        with self._socket as gate, self._context.socket(zmq.PAIR, socket_class=zmq.Socket) as stop:
            stop.connect(self._stop_endpoint)
            poller = zmq.Poller()
            poller.register(gate, zmq.POLLIN)
            poller.register(stop, zmq.POLLIN)
            while stop not in dict(poller.poll()):
                gate.send_multipart(self._build_reply(gate.recv_multipart()))

    def _build_reply(self, request: list[bytes]) -> list[bytes]:
        """Return the reply to [version, request id, domain, address, identity, mechanism, credentials...]."""
        number = request[1] if len(request) > 1 else b""
        user = self._authenticate_request(request)
        if user is None:
            self.refused += 1
            return [VERSION, number, b"400", b"unknown key", b"", b""]
        return [VERSION, number, b"200", b"OK", user, b""]

    def _authenticate_request(self, request: list[bytes]) -> bytes | None:
        if len(request) != 7 or request[0] != VERSION or request[5] != b"CURVE" or len(request[6]) != 32:
            return None
        domain = request[2]
        key = z85.encode(request[6])
        if domain == MESH_ZAP_DOMAIN:
            node = self._roster.find_admitted_node(key)
            return None if node is None else node.encode()
        return key if domain == JOIN_ZAP_DOMAIN else None
