"""A plane over ZeroMQ with CURVE: one ROUTER socket binds and receives, another connects and sends.

Each connection has its own routing id, `node#n`, because libzmq aborts the process if a connect repeats a routing
id that still has a pipe. Do not let peers name themselves: a member could then take another's messages.

ZMQ_IMMEDIATE stays off. With it, libzmq makes the pipe after the handshake and ignores the id given for the
connect, so the peer could never be addressed (libzmq 4.3.5: each send fails with "host unreachable"). So
messages for a peer that is down are queued up to the high-water mark and may arrive late. Probes carry a
sequence number and a deadline.

If a peer refuses this node's key, libzmq ends the session without reconnecting, and sends fail with EHOSTUNREACH. A
later send dials again, after 0.1 to 5 s.

Do not turn on ZMTP heartbeats. If the receive queue is full, as while the event loop stalls, they make libzmq 4.3.5
abort the process (its issues 3937, 4364 and 4767). TCP keepalive ends the connection to a host that has vanished.
"""

import asyncio
import contextlib
import errno
import functools
import os
import random
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import zmq

from gossip.identity import NodeId
from node.base.address import BadAddress, get_host, join_address, split_address
from node.base.problems import MessageTooLarge
from node.mesh.transport.base import (
    CONTROL_HWM,
    MAX_CONTROL_BYTES,
    Backoff,
    CannotBind,
    OnMessage,
    SocketReader,
    SyncContext,
    SyncSocket,
)
from node.mesh.transport.gate import MESH_ZAP_DOMAIN
from node.mesh.transport.names import NODE_NAMES, is_host_name, is_numeric_host
from node.security.keys import KeyPair, NodeKeys
from node.security.roster import Roster

CURVE_OVERHEAD = 64  # bytes; 33 in libzmq 4.3.5, which applies the limit to the encrypted message
MIN_ZERO_COPY_BYTES = 65_536  # bytes; below this, copying costs less than keeping Python's buffer alive

REMEDIES = {
    errno.EADDRINUSE: "choose another port, or stop the program that uses it",
    errno.EACCES: "this user may not use that port: choose one from 1024 up",
}
REMEDY = "choose an address that this host has"

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SocketLimits:
    """Limits of a socket. `max_message`: bytes of a message. `hwm`: messages queued for each peer."""

    max_message: int
    hwm: int


def bind_server_socket(
    context: SyncContext, *, bind: str, pair: KeyPair, domain: bytes, limits: SocketLimits
) -> SyncSocket:
    """Return a bound ROUTER socket: a CURVE server in an enforced ZAP domain. Raises CannotBind, BadAddress."""
    host, port = split_address(bind)
    socket = context.socket(zmq.ROUTER, socket_class=zmq.Socket)
    _configure_socket(socket, limits)
    socket.curve_server = True
    socket.curve_publickey = pair.public
    socket.curve_secretkey = pair.secret
    socket.zap_domain = domain
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
    socket.ipv6 = ":" in host
    try:
        socket.bind(f"tcp://{bind}" if port else f"tcp://{bind.removesuffix(':0')}:*")
    except zmq.ZMQError as error:
        socket.close()
        number = error.errno or 0
        reason = zmq.strerror(number)
        remedy = REMEDIES.get(number, REMEDY)
        raise CannotBind(f"cannot listen on {bind}: {reason}; {remedy} (mesh.bind, --mesh)") from error
    return socket


def get_bound_address(socket: SyncSocket) -> str:
    endpoint = socket.last_endpoint
    assert isinstance(endpoint, bytes)
    return endpoint.rstrip(b"\0").decode().removeprefix("tcp://")


def _configure_socket(socket: SyncSocket, limits: SocketLimits) -> None:
    """Set every option whose default does not suit."""
    socket.linger = 0
    socket.maxmsgsize = limits.max_message + CURVE_OVERHEAD
    socket.sndhwm = socket.rcvhwm = limits.hwm
    socket.handshake_ivl = 5_000
    # A connection ends after 10 s without an answer from the other host, whether it is idle or not.
    socket.tcp_keepalive = 1
    socket.tcp_keepalive_idle = 5
    socket.tcp_keepalive_intvl = 1
    socket.tcp_keepalive_cnt = 5
    socket.setsockopt(zmq.TCP_MAXRT, 10_000)
    socket.connect_timeout = 3_000  # otherwise a lost SYN is repeated only after up to 32 s
    socket.reconnect_ivl = 100
    socket.reconnect_ivl_max = 5_000


@dataclass(slots=True)
class _Link:
    """The connection to a node.

    Attributes:
        address: The `host:port` that the node advertises.
        name: Its host if that is a name, or else "".
        endpoint: The numeric `host:port` that was dialled.
        route: The routing id of the connection.

    """

    address: str
    name: str
    endpoint: str
    route: bytes


class ZmqPlane:
    """Implements `node.mesh.transport.base.Transport`.

    Created and used on one thread. `python -m tests.node.mesh.transport.throughput` measures its throughput.
    """

    def __init__(
        self,
        context: SyncContext,
        *,
        bind: str,
        keys: NodeKeys,
        roster: Roster,
        max_message: int = MAX_CONTROL_BYTES,
        hwm: int = CONTROL_HWM,
        on_refused: Callable[[NodeId], None] = lambda _: None,
    ) -> None:
        limits = SocketLimits(max_message, hwm)
        self._roster = roster
        self._limits = limits
        self._receiver = bind_server_socket(context, bind=bind, pair=keys.pair, domain=MESH_ZAP_DOMAIN, limits=limits)
        self.bound_address = get_bound_address(self._receiver)
        self._sender = context.socket(zmq.ROUTER, socket_class=zmq.Socket)
        _configure_socket(self._sender, limits)
        self._sender.router_mandatory = True
        self._sender.curve_publickey = keys.pair.public
        self._sender.curve_secretkey = keys.pair.secret
        self._links: dict[NodeId, _Link] = {}
        self._unresolved: dict[NodeId, list[tuple[str, bytes]]] = {}
        """address and payload of the messages that wait for the first lookup of a node's name"""
        self._dialled = 0
        self._refusals: Backoff[NodeId] = Backoff(first=0.1, limit=5.0, rng=random.Random())
        self._reader = SocketReader(self._receiver, self._deliver_frame)
        self._on_message: OnMessage
        self._on_refused = on_refused
        """called when a peer has refused this node's key, which is not on the peer's roster (yet)"""
        self.unlisted_drops = 0
        """messages dropped because their sender is no longer on the roster"""
        self._sources: dict[NodeId, tuple[bytes, int]] = {}  # routing id and descriptor of the connection
        self._unsubscribe: Callable[[], None] = lambda: None

    def start(self, on_message: OnMessage) -> None:
        self._on_message = on_message
        self._reader.start()
        self._unsubscribe = self._roster.subscribe(_bind_to_loop(self._disconnect_revoked_nodes))

    def send(self, to: NodeId, address: str, payload: bytes) -> bool:
        if len(payload) > (limit := self._limits.max_message):
            raise MessageTooLarge(f"a message of {len(payload)} bytes; this plane carries up to {limit}")
        if to not in self._roster.keys:
            self.disconnect(to)
            return False
        link = self._links.get(to)
        if link is not None and link.address == address and not _has_name_moved(link):
            return self._queue_message(to, link, payload)

        try:
            host, _ = split_address(address)
        except BadAddress:  # it comes from other nodes
            return False
        if is_host_name(host) and (to in self._unresolved or not NODE_NAMES.get_addresses(host)):
            return self._wait_for_lookup(to, address, payload)
        link = self._dial_peer(to, address)
        return link is not None and self._queue_message(to, link, payload)

    def drain(self) -> None:
        self._reader.drain()

    def disconnect(self, node: NodeId) -> None:
        self._unresolved.pop(node, None)
        if (link := self._links.pop(node, None)) is None:
            return
        try:
            self._sender.disconnect(f"tcp://{link.endpoint}")
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:  # a refused session has already ended
                raise

    def close(self) -> None:
        self._unsubscribe()
        self._reader.stop()
        self._links.clear()
        self._unresolved.clear()
        self._sender.close()
        self._receiver.close()

    def _queue_message(self, to: NodeId, link: _Link, payload: bytes) -> bool:
        try:
            self._sender.send(link.route, zmq.SNDMORE | zmq.NOBLOCK)
        except zmq.Again:
            # If the peer has refused this node's key while the queue was full, libzmq reports a full queue for ever.
            # It removes the ended session only when the socket is polled for input.
            self._sender.getsockopt(zmq.EVENTS)
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            self.disconnect(to)  # it has refused this node's key
            self._refusals.record_failure(to, time.monotonic())
            self._on_refused(to)
            return False
        self._sender.send(payload, zmq.NOBLOCK, copy=len(payload) < MIN_ZERO_COPY_BYTES)
        return True

    def _wait_for_lookup(self, to: NodeId, address: str, payload: bytes) -> bool:
        """Hold a message for a node whose name has no address yet. Returns False if too many are waiting."""
        if to not in self._unresolved:
            self._unresolved[to] = []
            NODE_NAMES.call_after_lookup(get_host(address), functools.partial(_bind_to_loop(self._send_resolved), to))
        if len(self._unresolved[to]) >= self._limits.hwm:
            return False
        self._unresolved[to].append((address, payload))
        return True

    def _send_resolved(self, to: NodeId) -> None:
        """Send the messages that have waited for a lookup. If it has failed, they are lost, as in a partition."""
        for address, payload in self._unresolved.pop(to, []):
            if NODE_NAMES.get_addresses(get_host(address)):
                self.send(to, address, payload)

    def _dial_peer(self, to: NodeId, address: str) -> _Link | None:
        """Connect to a node. Returns None if it refused too recently, or if the host of `address` is invalid.

        A peer with a new address is dialled at once, even if it refused at the old one.
        """
        moved = to in self._links
        if not moved and not self._refusals.is_ready(to, time.monotonic()):
            return None
        host, port = split_address(address)
        name = host if is_host_name(host) else ""
        if name:
            host = next(iter(NODE_NAMES.get_addresses(name)), "")
        if not is_numeric_host(host):
            return None

        endpoint = join_address(host, port)
        for node in [node for node, link in self._links.items() if link.endpoint == endpoint]:
            self.disconnect(node)  # only one node can be at an address, and libzmq disconnects by address
        self.disconnect(to)
        self._dialled += 1
        link = _Link(address, name, endpoint, f"{to}#{self._dialled}".encode())
        self._sender.ipv6 = ":" in host
        try:
            self._sender.curve_serverkey = self._roster.keys[to]
            self._sender.setsockopt(zmq.CONNECT_ROUTING_ID, link.route)
            self._sender.connect(f"tcp://{endpoint}")
        except zmq.ZMQError:  # the key is not valid
            return None
        self._links[to] = link
        return link

    def _deliver_frame(self, route: bytes, frame: zmq.Frame) -> None:
        sender = NodeId(str(frame.get("User-Id")))
        if sender not in self._roster.keys:
            self.unlisted_drops += 1
            self._close_inbound_connection(_get_descriptor(frame))
            return
        source = self._sources.get(sender)
        if source is None or source[0] != route:
            self._sources[sender] = (route, _get_descriptor(frame))
        self._on_message(sender, frame.bytes)

    def _disconnect_revoked_nodes(self, ids: frozenset[NodeId]) -> None:
        """End the connections, in both directions, with the nodes in `ids` that are no longer on the roster."""
        for node in ids:
            if node not in self._roster.keys:
                self.disconnect(node)
                if (source := self._sources.pop(node, None)) is not None:
                    self._close_inbound_connection(source[1])

    def _close_inbound_connection(self, descriptor: int) -> None:
        close_connection(descriptor, split_address(self.bound_address)[1])


def _has_name_moved(link: _Link) -> bool:
    """Whether a connection goes to an address that the node's name no longer has."""
    return bool(link.name) and get_host(link.endpoint) not in NODE_NAMES.get_addresses(link.name)


def _bind_to_loop(callback: Callable[[T], None]) -> Callable[[T], None]:
    """Return a function that any thread may call, and that runs `callback` on the loop that is running now."""
    loop = asyncio.get_running_loop()

    def pass_on(argument: T) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(callback, argument)

    return pass_on


def close_connection(descriptor: int, port: int) -> bool:
    """End a connection that this process accepted on `port`, given its descriptor. Returns whether it did.

    libzmq has no call for this. It owns the descriptor, may have closed it, and the number may belong to
    another connection by now. So only a connection on the same port is ended. If that was another
    member's, the member dials again.
    """
    with contextlib.suppress(OSError):
        duplicate = os.dup(descriptor)
        try:
            connection = socket.socket(fileno=duplicate)
        except OSError:
            os.close(duplicate)
            raise
        with connection:
            if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getsockname()[1] == port:
                connection.shutdown(socket.SHUT_RDWR)
                return True
    return False


def _get_descriptor(frame: zmq.Frame) -> int:
    """Return the descriptor of the connection on which the message came."""
    return int(frame.get(zmq.SRCFD))
