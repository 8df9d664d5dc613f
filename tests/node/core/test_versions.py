"""Nodes of different versions: what they skip, what they do not send, and who must stop. Rules: `gossip.versions`."""

from typing import ClassVar

import msgspec
import pytest

from gossip.codec import encode, head, pack, unpack
from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import Meta, decode_meta, encode_meta
from gossip.messages import Ack, Ping
from gossip.versions import OLDEST, PROTOCOL, spoken, strangers
from node.core.protocol import messages
from node.core.protocol.messages import BadMessage, Digest, Message, UnknownKind
from state import envelope
from state.document import Document
from state.envelope import SegmentId, writer_of
from state.ledger import Ledger
from state.replication.messages import Send
from tests.node.core.harness import Desk, member

PACKED = msgspec.msgpack.encode
HEAD = head(Boot(1), 1 << 32, "a:1")


class Novel(Message, frozen=True, array_like=True):
    """A message of the next version."""

    since: ClassVar[int] = PROTOCOL + 1
    text: str = ""


def test_an_unknown_kind_of_message_has_its_own_error() -> None:
    with pytest.raises(UnknownKind, match="unknown message kind 'Novel'"):
        messages.decode(messages.encode(Novel("x")))
    for broken in (["Digest"], ["Digest", 1], [1, b""], [], {"Digest": 1}):
        with pytest.raises(BadMessage) as caught:
            messages.decode(bytes((messages.VERSION,)) + PACKED(broken))
        assert not isinstance(caught.value, UnknownKind)


def test_fields_that_are_not_known_are_ignored() -> None:
    assert messages.decode(bytes((messages.VERSION,)) + PACKED(["Digest", b"r", 7, {"new": 1}])) == Digest(b"r")
    meta = decode_meta(PACKED({"name": "n", "protocol": 9, "novel": [1]}))
    assert (meta.protocol, meta.oldest) == (9, 1)


def test_an_unknown_gossip_message_does_not_cost_the_packet() -> None:
    parts = [encode(Ping(1, NodeId("b"))), PACKED([77, "novel", {}]), encode(Ack(2)), PACKED([10])]
    packet = unpack(pack(HEAD, parts))
    assert packet.messages == [Ping(1, NodeId("b")), Ack(2)]
    assert packet.address == "a:1"


@pytest.mark.parametrize("part", [[], [1], ["x"], [0], [-1], [2, "no number"], {}, 5])
def test_a_broken_gossip_message_costs_the_packet(part: object) -> None:
    for parts in ([PACKED(part)], [PACKED([77]), PACKED(part)]):
        with pytest.raises(Malformed):
            unpack(pack(HEAD, parts))


def test_a_fact_of_an_unknown_kind_is_relayed_and_hashed_and_not_read() -> None:
    author = writer_of(NodeId("a"), Boot(1))
    update = Document(1).set({f"z|b|{author}": b"\x91\x01"}, author=author)
    item = envelope.Envelope(envelope.VERSION, SegmentId(1, author, 1), author, 1, update)
    one, other = Ledger(1, lambda: 2), Ledger(1, lambda: 3)
    assert one.apply(item) == other.apply(envelope.decode(envelope.encode(item))) == []
    assert one.heads == {author: 1}
    assert one.batches == {}
    assert one.content_hash() == other.content_hash() != Ledger(1, lambda: 4).content_hash()


def test_a_mesh_speaks_the_least_of_its_members() -> None:
    metas = [
        Meta(name="a", protocol=PROTOCOL + 1),
        Meta(name="b", protocol=PROTOCOL + 3),
        Meta(name="c", protocol=1),
    ]
    assert spoken(metas) == 1
    assert spoken(metas[:2]) == spoken([]) == PROTOCOL
    assert spoken(metas[:2], PROTOCOL + 3) == PROTOCOL + 1


def test_only_members_without_a_common_protocol_are_incompatible() -> None:
    near = [Meta(name="old", protocol=OLDEST), Meta(name="new", protocol=PROTOCOL + 5, oldest=PROTOCOL)]
    assert strangers(near) == []
    (why,) = strangers([*near, Meta(name="far", protocol=PROTOCOL + 5, oldest=PROTOCOL + 1)])
    assert why.startswith(f"far speaks protocols {PROTOCOL + 1} to {PROTOCOL + 5}, this version")
    (why,) = strangers([Meta(name="past", protocol=1, oldest=1)])
    assert why == f"past speaks protocols 1 to 1, this version 2 to {PROTOCOL}"


def test_a_node_of_version_1_0_0_is_compatible() -> None:
    assert strangers([Meta(name="released", protocol=2, oldest=1)]) == []


def test_a_node_publishes_its_protocol() -> None:
    assert decode_meta(encode_meta(Meta(name="n", protocol=PROTOCOL, oldest=OLDEST))).protocol == PROTOCOL


@pytest.mark.parametrize(("message", "reached"), [(Digest(b""), ["old", "new", "unknown"]), (Novel(), ["new"])])
def test_a_peer_gets_only_messages_that_it_speaks(message: Message, reached: list[str]) -> None:
    """`a` and `new` are of the next version. A node that is no member yet is spoken to in the oldest protocol."""
    later = PROTOCOL + 1
    speaks = {"a": later, "old": PROTOCOL, "new": later}
    known = [member(name) for name in speaks]
    desk = Desk("a", protocol=later)
    desk.join(
        *(
            msgspec.structs.replace(one, meta=msgspec.structs.replace(one.meta, protocol=speaks[one.id]))
            for one in known
        )
    )
    desk.core.flush()
    desk.core.replicator._effects += [Send(NodeId(to), message) for to in ("old", "new", "unknown")]
    sent = [effect.to for effect in desk.core.flush() if isinstance(effect, Send) and effect.message == message]
    assert sent == reached
    assert desk.core.protocol == PROTOCOL


def test_a_mesh_of_the_next_version_speaks_the_next_protocol() -> None:
    later = PROTOCOL + 1
    desk = Desk("a", protocol=later)
    everyone = [member("a"), member("b")]
    desk.join(*(msgspec.structs.replace(m, meta=msgspec.structs.replace(m.meta, protocol=later)) for m in everyone))
    assert desk.core.protocol == later
