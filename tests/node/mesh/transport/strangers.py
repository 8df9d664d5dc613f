"""Connects to a port of a node as anyone on the network can."""

import time

import zmq
from zmq.utils.monitor import parse_monitor_message

from node.mesh.membership.join_client import HANDSHAKE_FAILURES
from node.mesh.transport.base import SyncContext
from node.security.keys import KeyPair
from tests.support.waiting import HANG_TIMEOUT


def is_admitted(address: str, server_key: bytes, pair: KeyPair | None) -> bool:
    """Whether the handshake succeeds. `pair`: the key of the client, None for a client without encryption."""
    context: SyncContext = zmq.Context()
    with context, context.socket(zmq.DEALER, socket_class=zmq.Socket) as client:
        client.linger = 0
        if pair is not None:
            client.curve_publickey, client.curve_secretkey = pair.public, pair.secret
            client.curve_serverkey = server_key
        with client.get_monitor_socket() as monitor:
            client.connect(f"tcp://{address}")
            deadline = time.monotonic() + HANG_TIMEOUT
            while monitor.poll(max(0, int((deadline - time.monotonic()) * 1000))):
                event = parse_monitor_message(monitor.recv_multipart())["event"]
                if event in (zmq.EVENT_HANDSHAKE_SUCCEEDED, *HANDSHAKE_FAILURES):
                    client.disable_monitor()
                    return event == zmq.EVENT_HANDSHAKE_SUCCEEDED
    raise AssertionError(f"no handshake with {address} within {HANG_TIMEOUT} s")
