"""Nodes of different versions: what they skip, what they do not send, and who must stop. Rules: `gossip.versions`."""

from typing import ClassVar

import msgspec
import pytest

from gossip.codec import decode_packet, encode, encode_header, encode_packet
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import Meta, decode_meta, describe_incompatible_members, encode_meta, negotiate_protocol
from gossip.messages import Ack, Ping
from gossip.versions import OLDEST_PROTOCOL, PROTOCOL
from node.core.protocol import messages
from node.core.protocol.messages import BadMessage, Digest, ReplicaMessage, UnknownKind
from state import envelope
from state.document import Document
from state.envelope import SegmentId, make_writer
from state.ledger import Ledger
from state.replication.messages import Send
from tests.node.core.harness import CoreHarness, make_member

encode_msgpack = msgspec.msgpack.encode
HEAD = encode_header(Boot(1), 1 << 32, "a:1")


class Novel(ReplicaMessage, frozen=True, array_like=True):
    """A message of the next version."""

    since: ClassVar[int] = PROTOCOL + 1
    text: str = ""


def test_an_unknown_kind_of_message_has_its_own_error() -> None:
    with pytest.raises(UnknownKind, match="unknown message kind 'Novel'"):
        messages.decode_message(messages.encode_message(Novel("x")))
    for broken in (["Digest"], ["Digest", 1], [1, b""], [], {"Digest": 1}):
        with pytest.raises(BadMessage) as caught:
            messages.decode_message(bytes((messages.VERSION,)) + encode_msgpack(broken))
        assert not isinstance(caught.value, UnknownKind)


def test_fields_that_are_not_known_are_ignored() -> None:
    assert messages.decode_message(
        bytes((messages.VERSION,)) + encode_msgpack(["Digest", b"r", False, 7, {"new": 1}])
    ) == Digest(b"r")
    meta = decode_meta(encode_msgpack({"name": "n", "protocol": 9, "novel": [1]}))
    assert (meta.protocol, meta.oldest) == (9, 1)


def test_an_unknown_gossip_message_does_not_invalidate_the_packet() -> None:
    parts = [encode(Ping(1, NodeId("b"))), encode_msgpack([77, "novel", {}]), encode(Ack(2)), encode_msgpack([10])]
    packet = decode_packet(encode_packet(HEAD, parts))
    assert packet.messages == [Ping(1, NodeId("b")), Ack(2)]
    assert packet.address == "a:1"


@pytest.mark.parametrize("part", [[], [1], ["x"], [0], [-1], [2, "no number"], {}, 5])
def test_a_malformed_gossip_message_invalidates_the_packet(part: object) -> None:
    for parts in ([encode_msgpack(part)], [encode_msgpack([77]), encode_msgpack(part)]):
        with pytest.raises(Malformed):
            decode_packet(encode_packet(HEAD, parts))


def test_a_fact_of_an_unknown_kind_is_relayed_and_hashed_and_not_read() -> None:
    author = make_writer(NodeId("a"), Boot(1))
    update = Document(1).set({f"z|b|{author}": b"\x91\x01"}, author=author)
    item = envelope.Envelope(envelope.VERSION, SegmentId(1, author, 1), author, 1, update)
    first, other = Ledger(1, lambda: 2), Ledger(1, lambda: 3)
    assert (
        first.apply_envelope(item)
        == other.apply_envelope(envelope.decode_envelope(envelope.encode_envelope(item)))
        == []
    )
    assert first.heads == {author: 1}
    assert first.submissions == {}
    assert first.hash_content() == other.hash_content() != Ledger(1, lambda: 4).hash_content()


def test_a_mesh_uses_the_lowest_protocol_of_its_members() -> None:
    metas = [
        Meta(name="a", protocol=PROTOCOL + 1),
        Meta(name="b", protocol=PROTOCOL + 3),
        Meta(name="c", protocol=1),
    ]
    assert negotiate_protocol(metas) == 1
    assert negotiate_protocol(metas[:2]) == negotiate_protocol([]) == PROTOCOL
    assert negotiate_protocol(metas[:2], PROTOCOL + 3) == PROTOCOL + 1


def test_a_newcomer_that_is_too_old_does_not_lower_the_protocol() -> None:
    later = PROTOCOL + 1
    upgraded = Meta(name="a", protocol=later, oldest=later, ready=True)
    assert negotiate_protocol([upgraded, Meta(name="late", protocol=PROTOCOL)], later) == later
    assert negotiate_protocol([upgraded, Meta(name="working", protocol=PROTOCOL, ready=True)], later) == PROTOCOL


def test_only_members_without_a_common_protocol_are_incompatible() -> None:
    near = [Meta(name="old", protocol=OLDEST_PROTOCOL), Meta(name="new", protocol=PROTOCOL + 5, oldest=PROTOCOL)]
    assert describe_incompatible_members(near) == []
    (why,) = describe_incompatible_members([*near, Meta(name="far", protocol=PROTOCOL + 5, oldest=PROTOCOL + 1)])
    assert why.startswith(f"far speaks protocols {PROTOCOL + 1} to {PROTOCOL + 5}, this version")
    (why,) = describe_incompatible_members([Meta(name="past", protocol=1, oldest=1)])
    assert why == f"past speaks protocols 1 to 1, this version {OLDEST_PROTOCOL} to {PROTOCOL}"


def test_a_node_publishes_its_protocol() -> None:
    assert decode_meta(encode_meta(Meta(name="n", protocol=PROTOCOL, oldest=OLDEST_PROTOCOL))).protocol == PROTOCOL


@pytest.mark.parametrize(("message", "reached"), [(Digest(b""), ["old", "new", "unknown"]), (Novel(), ["new"])])
def test_a_peer_gets_only_messages_that_it_speaks(message: ReplicaMessage, reached: list[str]) -> None:
    """`a` and `new` are of the next version. A node that is no member yet is spoken to in the oldest protocol."""
    later = PROTOCOL + 1
    speaks = {"a": later, "old": PROTOCOL, "new": later}
    known = [make_member(name) for name in speaks]
    harness = CoreHarness("a", protocol=later)
    harness.set_members(
        *(
            msgspec.structs.replace(peer, meta=msgspec.structs.replace(peer.meta, protocol=speaks[peer.id]))
            for peer in known
        )
    )
    harness.core.flush()
    harness.core.replicator._effects += [Send(NodeId(to), message) for to in ("old", "new", "unknown")]
    sent = [effect.to for effect in harness.core.flush() if isinstance(effect, Send) and effect.message == message]
    assert sent == reached
    assert harness.core.protocol == PROTOCOL


def test_a_mesh_of_the_next_version_speaks_the_next_protocol() -> None:
    later = PROTOCOL + 1
    harness = CoreHarness("a", protocol=later)
    everyone = [make_member("a"), make_member("b")]
    harness.set_members(
        *(msgspec.structs.replace(m, meta=msgspec.structs.replace(m.meta, protocol=later)) for m in everyone)
    )
    assert harness.core.protocol == later
