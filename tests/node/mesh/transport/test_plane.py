"""The plane over real sockets: which connections it refuses, and how it follows peers that move or restart."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import zmq

from node.mesh.transport.base import CannotBind, SyncContext, SyncSocket
from node.mesh.transport.gate import InsecureLibzmq, ZapHandler, require_secure_libzmq
from node.mesh.transport.plane import ZmqPlane, close_connection
from node.security.keys import KeyPair, NodeKeys
from node.security.roster import Roster, RosterEntry
from tests.node.mesh.transport.kit import PlaneNode, make_roster, new_keys, open_gated_context
from tests.node.mesh.transport.strangers import is_admitted
from tests.support.waiting import wait_until


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def connect_raw_client(
    context: SyncContext, node: PlaneNode, pair: KeyPair | None, routing_id: bytes | None = None
) -> SyncSocket:
    """A stranger's socket, as anyone on the network can make it."""
    client = context.socket(zmq.DEALER, socket_class=zmq.Socket)
    client.linger = 0
    if routing_id is not None:
        client.routing_id = routing_id
    if pair is not None:
        client.curve_publickey, client.curve_secretkey = pair.public, pair.secret
        client.curve_serverkey = node.keys.pair.public
    client.connect(f"tcp://{node.plane.bound_address}")
    return client


async def assert_only_friend_is_heard(node: PlaneNode, friend: PlaneNode, intruder: SyncSocket) -> None:
    """The intruder speaks first and for long enough; still only the friend is heard."""
    for _ in range(5):
        with contextlib.suppress(zmq.Again):
            intruder.send(b"let me in", zmq.NOBLOCK)
    deadline = asyncio.get_running_loop().time() + 0.3  # many times what a handshake takes
    while asyncio.get_running_loop().time() < deadline or not node.inbox:
        friend.send(node, b"friend")
        await asyncio.sleep(0.01)
    assert set(node.inbox) == {(friend.keys.id, b"friend")}


async def test_unlisted_key_is_refused(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    node, friend = (PlaneNode(stack, keys, make_roster(own_keys, other)) for keys in (own_keys, other))
    intruder = stack.enter_context(connect_raw_client(friend.context, node, new_keys().pair))
    await assert_only_friend_is_heard(node, friend, intruder)


async def test_null_client_is_refused(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    node, friend = (PlaneNode(stack, keys, make_roster(own_keys, other)) for keys in (own_keys, other))
    intruder = stack.enter_context(connect_raw_client(friend.context, node, None))
    await assert_only_friend_is_heard(node, friend, intruder)


async def test_a_listed_key_cannot_speak_as_another(stack: contextlib.ExitStack) -> None:
    own_keys, evil, victim = new_keys(), new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys, evil, victim))
    liar = stack.enter_context(connect_raw_client(node.context, node, evil.pair, routing_id=victim.id.encode()))
    liar.send(b"I am the victim")
    await wait_until(lambda: node.inbox)
    assert node.inbox == [(evil.id, b"I am the victim")]


class RecordingProxy:
    """A wire that is listened to: passes on a connection and keeps every byte that the client sent."""

    def __init__(self, target: str) -> None:
        host, port = target.rsplit(":", 1)
        self.target = host, int(port)
        self.captured = b""

    async def start(self) -> str:
        self.server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        return f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, onward = await asyncio.open_connection(*self.target)
        back = asyncio.ensure_future(self._copy_stream(there, writer))
        while data := await reader.read(65536):
            self.captured += data
            onward.write(data)
        onward.close()
        await back
        writer.close()

    @staticmethod
    async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def replay(self, address: str) -> bool:
        """Say it all again to `address`, waiting for an answer after each part as the client did; whether the
        other ended the connection.
        """
        host, port = address.rsplit(":", 1)
        reader, writer = await asyncio.open_connection(host, int(port))
        with contextlib.suppress(OSError):
            for at in range(0, len(self.captured), 64):
                writer.write(self.captured[at : at + 64])
                await writer.drain()
                await asyncio.sleep(0.005)
            async with asyncio.timeout(20):  # libzmq ends any unfinished handshake after 30 s
                while await reader.read(65536):
                    pass
        ended = reader.at_eof() or isinstance(reader.exception(), ConnectionError)
        writer.transport.abort()
        return ended


async def restart_on_same_port(stack: contextlib.ExitStack, keys: NodeKeys, roster: Roster, bind: str) -> PlaneNode:
    """The next start at the same port, which libzmq releases a moment after a close."""
    for _ in range(200):
        with contextlib.suppress(CannotBind), contextlib.ExitStack() as trying:
            node = PlaneNode(trying, keys, roster, bind)
            stack.push(trying.pop_all())
            return node
        await asyncio.sleep(0.02)
    raise AssertionError(f"{bind} stays in use")


@pytest.mark.parametrize("restarted", [False, True])
async def test_a_captured_session_that_is_replayed_is_refused(stack: contextlib.ExitStack, *, restarted: bool) -> None:
    """CURVE has short-term keys: a recorded message decrypts in no other connection."""
    own_keys, other = new_keys(), new_keys()
    node, friend = (PlaneNode(stack, keys, make_roster(own_keys, other)) for keys in (own_keys, other))
    tap = RecordingProxy(node.plane.bound_address)
    wire = await tap.start()
    friend.plane.send(own_keys.id, wire, b"bury node-7")
    await wait_until(lambda: node.inbox == [(other.id, b"bury node-7")])
    friend.plane.disconnect(own_keys.id)
    await wait_until(lambda: len(tap.captured) > 300)
    address = node.plane.bound_address
    if restarted:
        node.plane.close()
        node = await restart_on_same_port(stack, own_keys, make_roster(own_keys, other), address)
    node.inbox.clear()
    assert await tap.replay(address), "the replay was borne"
    assert friend.send(node, b"fresh")
    await wait_until(lambda: node.inbox)
    assert node.inbox == [(other.id, b"fresh")]
    tap.server.close()


async def test_messages_of_several_frames_are_dropped(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys, other))
    client = stack.enter_context(connect_raw_client(node.context, node, other.pair))
    client.send_multipart([b"a", b"b", b"c"])
    client.send(b"whole")
    await wait_until(lambda: node.inbox)
    assert node.inbox == [(other.id, b"whole")]


async def test_oversized_messages_end_the_connection(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys, other))
    client = stack.enter_context(connect_raw_client(node.context, node, other.pair))
    client.send(b"x" * 100_000)
    client.send(b"small")
    friend = PlaneNode(stack, other, make_roster(own_keys, other))
    await wait_until(lambda: friend.send(node, b"later") and node.inbox)
    assert {len(payload) for _, payload in node.inbox} <= {5}


async def test_a_revoked_key_is_cut_off_on_its_live_connection(stack: contextlib.ExitStack) -> None:
    """Without a word from it; and it does not get in again until the verdict is taken back."""
    own_keys, other, evil = new_keys(), new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys, other, evil))
    friend = PlaneNode(stack, other, make_roster(own_keys, other))
    client = stack.enter_context(connect_raw_client(friend.context, node, evil.pair))
    monitor = stack.enter_context(client.get_monitor_socket(zmq.EVENT_DISCONNECTED))
    client.send(b"first")
    await wait_until(lambda: node.inbox == [(evil.id, b"first")])
    assert node.roster.revoke_node(evil.id)
    assert await asyncio.to_thread(monitor.poll, 5_000), "it is silent, and its connection lives on"
    client.send(b"second")
    await clear_inbox_and_assert_only_friend(node, friend, client)
    assert node.roster.set_node_revoked(evil.id, revoked=False)
    again = stack.enter_context(connect_raw_client(friend.context, node, evil.pair))
    again.send(b"back")
    await wait_until(lambda: (evil.id, b"back") in node.inbox)


async def test_messages_that_were_under_way_at_the_revocation_are_dropped(
    stack: contextlib.ExitStack,
) -> None:
    own_keys, evil = new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys, evil))
    client = stack.enter_context(connect_raw_client(node.context, node, evil.pair))
    client.send(b"first")
    await wait_until(lambda: node.inbox)
    for _ in range(5):
        client.send(b"late")
    time.sleep(0.3)  # noqa: ASYNC251  they arrive, and lie there unread
    node.roster.revoke_node(evil.id)
    await wait_until(lambda: node.plane.unlisted_drops == 5)
    assert [payload for _, payload in node.inbox] == [b"first"]


async def clear_inbox_and_assert_only_friend(node: PlaneNode, friend: PlaneNode, intruder: SyncSocket) -> None:
    node.inbox.clear()
    await assert_only_friend_is_heard(node, friend, intruder)


def test_another_ports_connection_is_never_hung_up(stack: contextlib.ExitStack) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        accepted = stack.enter_context(server.accept()[0])
        assert not close_connection(accepted.fileno(), port + 1)
        client.send(b"x")
        assert accepted.recv(1) == b"x"
        assert close_connection(accepted.fileno(), port)
        assert client.recv(1) == b""
    with (Path(__file__)).open("rb") as file:
        assert not close_connection(file.fileno(), port)
    assert not close_connection(9999, port)
    with socket.socket(socket.AF_UNIX) as local:
        assert not close_connection(local.fileno(), port)


def test_hanging_up_on_a_file_leaves_no_copy_open(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w") as file:
        assert not close_connection(file.fileno(), 1)
    assert file.name not in [opened.path for opened in psutil.Process().open_files()]


async def test_without_the_gate_no_node_is_admitted() -> None:
    """Fails closed: the sockets demand an answer from the gate."""
    own_keys, other = new_keys(), new_keys()
    roster = make_roster(own_keys, other)
    context: SyncContext = zmq.Context()
    gate = ZapHandler(context, roster)
    gate.start()
    plane = ZmqPlane(context, bind="127.0.0.1:0", keys=own_keys, roster=roster)
    inbox: list[bytes] = []
    plane.start(lambda _, payload: inbox.append(payload))
    gate.stop()
    assert not gate.alive
    with open_gated_context(make_roster(own_keys, other)) as elsewhere:
        client = ZmqPlane(elsewhere, bind="127.0.0.1:0", keys=other, roster=make_roster(own_keys, other))
        assert client.send(own_keys.id, plane.bound_address, b"x")
        assert not is_admitted(plane.bound_address, own_keys.pair.public, other.pair)
        await asyncio.sleep(0.3)
        client.close()
    assert inbox == []
    plane.close()
    context.term()


def test_a_libzmq_that_is_too_old_or_cannot_encrypt_is_an_error() -> None:
    require_secure_libzmq()
    require_secure_libzmq((5, 0, 0), curve=True)
    with pytest.raises(InsecureLibzmq, match=r"libzmq is 4\.3\.4, at least 4\.3\.5 is needed"):
        require_secure_libzmq((4, 3, 4))
    with pytest.raises(InsecureLibzmq, match="without CURVE"):
        require_secure_libzmq((4, 3, 5), curve=False)


@pytest.mark.parametrize("queued", [1, 100], ids=["one message", "a full queue"])
async def test_a_refused_node_gets_through_once_it_is_listed(stack: contextlib.ExitStack, queued: int) -> None:
    own_keys, other = new_keys(), new_keys()
    node = PlaneNode(stack, own_keys, make_roster(own_keys))
    newcomer = PlaneNode(stack, other, make_roster(own_keys, other))
    for _ in range(queued):
        newcomer.send(node, b"early")
    await wait_until(lambda: newcomer.send(node, b"early") is False and newcomer.refusals)
    assert newcomer.refusals[0] == own_keys.id
    node.roster.merge_entries([RosterEntry(public_key=other.pair.public)])
    await wait_until(lambda: newcomer.send(node, b"late") and node.inbox)
    assert node.inbox[0] == (other.id, b"late")


async def test_a_peer_that_moves_is_followed(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    sender = PlaneNode(stack, own_keys, make_roster(own_keys, other))
    before = PlaneNode(stack, other, make_roster(own_keys, other))
    assert sender.send(before, b"here")
    await wait_until(lambda: before.inbox)
    before.plane.close()
    after = PlaneNode(stack, other, make_roster(own_keys, other))
    assert sender.send(after, b"there")
    await wait_until(lambda: after.inbox)
    assert after.inbox == [(own_keys.id, b"there")]


async def test_a_peer_that_restarts_in_place_is_met_again(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    sender = PlaneNode(stack, own_keys, make_roster(own_keys, other))
    before = PlaneNode(stack, other, make_roster(own_keys, other))
    assert sender.send(before, b"1")
    await wait_until(lambda: before.inbox)
    address = before.plane.bound_address
    before.plane.close()
    after = await restart_on_same_port(stack, other, make_roster(own_keys, other), address)
    await wait_until(lambda: sender.send(after, b"2") and after.inbox)
    assert after.inbox[0] == (own_keys.id, b"2")


async def test_two_node_ids_can_alternate_on_one_address(stack: contextlib.ExitStack) -> None:
    """Routing ids are never reused and an address has one link: either mistake aborts the process."""
    own_keys, other, third = new_keys(), new_keys(), new_keys()
    everybody = make_roster(own_keys, other, third)
    sender, target = PlaneNode(stack, own_keys, everybody), PlaneNode(stack, other, everybody)
    for _ in range(50):
        sender.plane.send(other.id, target.plane.bound_address, b"right")
        sender.plane.send(third.id, target.plane.bound_address, b"wrong")
        sender.plane.disconnect(other.id)
    await wait_until(lambda: sender.send(target, b"end") and target.inbox)
    assert {payload for _, payload in target.inbox} <= {b"right", b"end"}


async def test_a_port_in_use_is_an_error(stack: contextlib.ExitStack) -> None:
    keys = new_keys()
    node = PlaneNode(stack, keys, make_roster(keys))
    with pytest.raises(CannotBind, match=f"cannot listen on {node.plane.bound_address}: .* choose another port"):
        ZmqPlane(node.context, bind=node.plane.bound_address, keys=keys, roster=node.roster)


async def test_a_plane_works_over_ipv6(stack: contextlib.ExitStack) -> None:
    own_keys, other = new_keys(), new_keys()
    node, friend = (PlaneNode(stack, keys, make_roster(own_keys, other), bind="[::1]:0") for keys in (own_keys, other))
    assert friend.send(node, b"six")
    await wait_until(lambda: node.inbox)
    assert node.plane.bound_address.startswith("[::1]:")
