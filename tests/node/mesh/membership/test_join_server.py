"""Joining over real sockets: which nodes get onto the roster, and what the other members learn."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterator

import msgspec
import pytest
import zmq

from node.mesh.membership.join_client import JoinResult, join_with_key, join_with_token
from node.mesh.membership.join_server import (
    VERSION,
    Hello,
    JoinFailed,
    JoinReason,
    JoinRecords,
    JoinRefusal,
    JoinServer,
    encode,
)
from node.security.join_tokens import OneTimeToken
from node.security.keys import ClusterKey, KeyPair, generate_cluster_key
from node.security.roster import RosterEntry
from tests.node.mesh.membership.join_harness import JoinServerHarness, make_entry
from tests.node.mesh.transport.kit import new_keys
from tests.support.waiting import HANG_TIMEOUT, NEVER


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
async def member(stack: contextlib.ExitStack) -> JoinServerHarness:
    return JoinServerHarness(stack)


async def test_a_hello_with_the_key_gets_the_roster_and_a_place_on_it(member: JoinServerHarness) -> None:
    newcomer = new_keys()
    answer = await member.receive_hello(newcomer)
    assert answer.server == make_entry(member.keys)
    assert {each.id for each in answer.roster} == {member.keys.id, newcomer.id}
    assert newcomer.id in member.roster.keys
    assert member.joined == [make_entry(newcomer)]


async def test_a_repeated_hello_is_ignored_and_a_new_boot_is_not(member: JoinServerHarness) -> None:
    newcomer = new_keys()
    for boot in (1, 1, 2):
        await member.receive_hello(newcomer, boot)
    assert [each.boot for each in member.joined] == [1, 2]


async def test_the_key_of_another_cluster_is_refused(member: JoinServerHarness) -> None:
    with pytest.raises(JoinFailed, match="refused the key") as caught:
        await member.receive_hello(new_keys(), cluster=generate_cluster_key())
    assert caught.value.reason is JoinReason.WRONG_KEY
    assert member.joined == []


async def test_the_public_key_alone_is_refused(member: JoinServerHarness) -> None:
    class Thief(ClusterKey):
        """Knows the public half of the join socket and has no cluster key."""

        @property
        def join_server(self) -> KeyPair:
            return KeyPair(member.cluster.join_server.public, b"")

    with pytest.raises(JoinFailed, match="does not prove that its sender has the key of this mesh") as caught:
        await member.receive_hello(new_keys(), cluster=Thief(b"x" * 32))
    assert caught.value.reason is JoinReason.WRONG_KEY
    assert member.joined == []


async def test_a_node_cannot_state_facts_about_another_node(member: JoinServerHarness) -> None:
    """Not even with the cluster key: the roster gets the key of the connection."""
    victim, evil = new_keys(), new_keys()
    await member.receive_hello(victim)
    before = member.roster.compute_digest()
    false = msgspec.structs.replace(make_entry(victim, boot=99), gossip="192.0.2.66:1")
    for proof in (member.cluster.compute_proof(evil.pair.public), member.cluster.compute_proof(victim.pair.public)):
        answer = await send_raw_request(member, evil.pair, encode(Hello(VERSION, false, proof)))
        assert answer.code == JoinReason.REFUSED
        assert "another key" in answer.message
    stolen = Hello(VERSION, make_entry(evil), member.cluster.compute_proof(victim.pair.public))
    assert (await send_raw_request(member, evil.pair, encode(stolen))).code == JoinReason.WRONG_KEY
    assert member.roster.compute_digest() == before


async def test_a_revoked_node_stays_out(member: JoinServerHarness) -> None:
    newcomer = new_keys()
    await member.receive_hello(newcomer)
    member.roster.revoke_node(newcomer.id)
    with pytest.raises(JoinFailed, match="was revoked: run `collect token readmit-node`") as caught:
        await member.receive_hello(newcomer, 2)
    assert caught.value.reason is JoinReason.REVOKED


def make_token(member: JoinServerHarness, secret: bytes) -> OneTimeToken:
    key = member.ring.current
    return OneTimeToken((member.server.bound_address,), secret, key.join_server.public, key.mesh_id)


async def test_a_one_time_token_lets_one_node_in_and_gives_it_the_key(member: JoinServerHarness) -> None:
    _, secret = member.join_tokens.issue_token(uses=1, ttl=NEVER, issuer=member.keys.id, now=time.time())
    newcomer, other = new_keys(), new_keys()
    once = make_token(member, secret)
    answer, key = await join_with_token(member.context, once, pair=newcomer.pair, me=make_entry(newcomer))
    assert key == member.cluster
    assert {each.id for each in answer.roster} == {member.keys.id, newcomer.id}
    assert member.saved == [member.join_tokens.encode()], "the use must be on disk before the answer"
    assert [join_token.users_in_order for join_token in member.redeemed] == [[newcomer.id]]
    with pytest.raises(JoinFailed, match="has been used") as caught:
        await join_with_token(member.context, once, pair=other.pair, me=make_entry(other))
    assert caught.value.reason is JoinReason.TOKEN
    assert other.id not in member.roster.keys
    again, _ = await join_with_token(member.context, once, pair=newcomer.pair, me=make_entry(newcomer))
    assert again.server == answer.server


async def test_a_one_time_token_that_is_used_by_many_at_once_admits_one(member: JoinServerHarness) -> None:
    _, secret = member.join_tokens.issue_token(uses=1, ttl=NEVER, issuer=member.keys.id, now=time.time())
    crowd = [new_keys() for _ in range(8)]
    tries = (
        join_with_token(member.context, make_token(member, secret), pair=keys.pair, me=make_entry(keys))
        for keys in crowd
    )
    answers = await asyncio.gather(*tries, return_exceptions=True)
    assert sum(not isinstance(answer, JoinFailed) for answer in answers) == 1
    assert len(member.roster.keys) == 2


async def test_an_expired_or_unknown_token_is_refused(member: JoinServerHarness) -> None:
    _, secret = member.join_tokens.issue_token(uses=1, ttl=-1, issuer=member.keys.id, now=time.time())
    newcomer = new_keys()
    for bad, why in ((secret, "has expired"), (b"x" * 16, "is not known here")):
        with pytest.raises(JoinFailed, match=why):
            await join_with_token(member.context, make_token(member, bad), pair=newcomer.pair, me=make_entry(newcomer))
    assert set(member.roster.keys) == {member.keys.id}


async def test_a_revoked_node_does_not_use_up_a_token(member: JoinServerHarness) -> None:
    newcomer = new_keys()
    await member.receive_hello(newcomer)
    member.roster.revoke_node(newcomer.id)
    join_token, secret = member.join_tokens.issue_token(uses=1, ttl=NEVER, issuer=member.keys.id, now=time.time())
    with pytest.raises(JoinFailed, match="was revoked"):
        await join_with_token(member.context, make_token(member, secret), pair=newcomer.pair, me=make_entry(newcomer))
    assert member.join_tokens.list_records(0.0) == [join_token]


async def test_after_a_rotation_only_the_new_key_is_accepted(member: JoinServerHarness) -> None:
    """At the same port, also for a client that was connected before, and again after the next rotation."""
    address = member.server.bound_address
    _, secret = member.join_tokens.issue_token(uses=1, ttl=NEVER, issuer=member.keys.id, now=time.time())
    old_token = make_token(member, secret)
    early = new_keys()
    with member.context.socket(zmq.DEALER, socket_class=zmq.Socket) as client:
        client.linger = 0
        client.curve_publickey, client.curve_secretkey = early.pair.public, early.pair.secret
        client.curve_serverkey = member.cluster.join_server.public
        client.connect(f"tcp://{address}")
        old_proof = member.cluster.compute_proof(early.pair.public)
        client.send(encode(Hello(VERSION, msgspec.structs.replace(make_entry(early), public_key=b"0" * 40))))
        assert await asyncio.to_thread(client.poll, 5_000)
        client.recv()
        for _ in range(2):
            member.ring.rotate_key()
            member.server.switch_key()
        client.send(encode(Hello(VERSION, make_entry(early), old_proof)))
        await asyncio.to_thread(client.poll, 300)
    await wait_until_rebound(member.server)
    late = new_keys()
    with pytest.raises(JoinFailed, match="the mesh's key was rotated") as caught:
        await member.receive_hello(late)
    assert caught.value.reason is JoinReason.WRONG_KEY
    with pytest.raises(JoinFailed, match="refused the key"):
        await join_with_token(member.context, old_token, pair=late.pair, me=make_entry(late))
    assert set(member.roster.keys) == {member.keys.id}
    await member.receive_hello(late, cluster=member.ring.current)
    assert member.server.bound_address == address
    assert set(member.roster.keys) == {member.keys.id, late.id}


@pytest.mark.parametrize("bind", ["0.0.0.0:0", "[::1]:0", "[::]:0"])
async def test_a_rotation_keeps_the_port(member: JoinServerHarness, bind: str) -> None:
    server = JoinServer(member.context, bind=bind, records=JoinRecords(member.ring, member.roster, member.join_tokens))
    address = server.bound_address
    member.ring.rotate_key()
    server.switch_key()
    local = address.replace("0.0.0.0", "127.0.0.1").replace("[::]", "[::1]")
    newcomer = new_keys()
    server.start(member.hooks)
    await wait_until_rebound(server)
    try:
        await join_with_key(
            member.context, local, cluster=member.ring.current, pair=newcomer.pair, me=make_entry(newcomer)
        )
        assert server.bound_address == address
    finally:
        server.close()


async def test_a_closed_port_is_an_error_at_once(member: JoinServerHarness) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with pytest.raises(JoinFailed, match=r"cannot reach .*is a node running there") as caught:
        await send_hello(member, f"127.0.0.1:{port}")
    assert caught.value.reason is JoinReason.UNREACHABLE


async def wait_until_rebound(server: JoinServer) -> None:
    """Wait until the port has the new key. Do not probe it: the old listener accepts for a moment after its unbind."""
    async with asyncio.timeout(HANG_TIMEOUT):
        while server._rebinding is not None:
            await asyncio.sleep(0.01)


async def send_hello(member: JoinServerHarness, address: str, within: float = HANG_TIMEOUT) -> JoinResult:
    keys = new_keys()
    return await join_with_key(
        member.context, address, cluster=member.cluster, pair=keys.pair, me=make_entry(keys), within=within
    )


async def test_another_service_at_the_address_is_an_error(member: JoinServerHarness) -> None:
    hung: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _, writer: hung.append(writer), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(JoinFailed, match="not a collect-node join port") as caught:
        await send_hello(member, f"127.0.0.1:{port}", 0.5)
    assert caught.value.reason is JoinReason.NO_ANSWER
    server.close()
    for writer in hung:
        writer.transport.abort()
    await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("hello", "code"),
    [
        (b"\xff\xff", JoinReason.VERSION),
        (b"", JoinReason.VERSION),
        (Hello(VERSION - 1, RosterEntry(public_key=b"k" * 40)), JoinReason.VERSION),
        (Hello(VERSION + 1, RosterEntry(public_key=b"k" * 40)), JoinReason.VERSION),
        (Hello(VERSION, RosterEntry(public_key=b"short")), JoinReason.REFUSED),
        (Hello(VERSION, RosterEntry(public_key=b"", gossip="nonsense")), JoinReason.REFUSED),
    ],
)
async def test_bad_hellos_are_refused_and_change_nothing(
    member: JoinServerHarness, hello: bytes | Hello, code: JoinReason
) -> None:
    keys, before = new_keys(), member.roster.compute_digest()
    if isinstance(hello, Hello) and not hello.entry.public_key:
        own = msgspec.structs.replace(hello.entry, public_key=keys.pair.public)
        hello = Hello(VERSION, own, member.cluster.compute_proof(keys.pair.public))
    answer = await send_raw_request(member, keys.pair, hello if isinstance(hello, bytes) else encode(hello))
    assert answer.code == code
    assert member.roster.compute_digest() == before
    assert member.joined == []


async def send_raw_request(member: JoinServerHarness, pair: KeyPair, payload: bytes) -> JoinRefusal:
    """What a client of our own making is answered."""
    with member.context.socket(zmq.DEALER, socket_class=zmq.Socket) as client:
        client.linger = 0
        client.curve_publickey, client.curve_secretkey = pair.public, pair.secret
        client.curve_serverkey = member.cluster.join_server.public
        client.connect(f"tcp://{member.server.bound_address}")
        client.send(payload)
        assert await asyncio.to_thread(client.poll, 10_000)
        return msgspec.msgpack.decode(client.recv(), type=JoinRefusal)
