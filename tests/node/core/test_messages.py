"""Messages are checked when they are decoded, so that a faulty member cannot spread invalid values."""

import random
import zlib
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import Malformed
from gossip.identity import Boot, NodeId
from gossip.member import Meta, decode_meta, encode_meta
from node.core.protocol import messages
from node.core.protocol.jobs import JobKey
from node.core.protocol.messages import (
    COMPRESSED_VERSION,
    VERSION,
    BadMessage,
    Digest,
    ElectorateSync,
    Envelopes,
    NodeInfo,
    PermitReply,
    PermitRequest,
    decode_message,
    encode_message,
)
from node.core.quorum.quorum import LeaseConfig, QuorumLeases
from state.replication.messages import Send

NODE_INFO = NodeInfo(
    name="a", roots={}, plugins={}, secrets=[], labels={}, http="", version="1", region="eu", holds=["us"]
)
MAPS = ElectorateSync(1, False, [[("a", 1.0, "eu/z1"), ("b", 0.5, "")]], True)


@pytest.mark.parametrize(
    "name", ["", "local ", "BAD", "a" * 10, "eu\n", "e/u", "\N{LATIN SMALL LETTER A WITH DIAERESIS}"]
)
def test_an_invalid_region_is_refused(name: str) -> None:
    """Each listing was answered 500 while a member said that it has tasks of such a region."""
    assert decode_message(encode_message(NODE_INFO)) == NODE_INFO
    for facts in ({"holds": ["us", name]}, {"region": name or "-"}):
        with pytest.raises(BadMessage):
            decode_message(encode_message(msgspec.structs.replace(NODE_INFO, **facts)))
    with pytest.raises(Malformed):
        decode_meta(encode_meta(Meta("a", region=name)))


@pytest.mark.parametrize(
    "candidate", [("a", -1.0, ""), ("a", float("inf"), ""), ("a", 1.0, "BAD/z"), ("a", 1.0, "eu/a/b")]
)
def test_an_invalid_candidate_is_refused(candidate: Any) -> None:
    assert decode_message(encode_message(MAPS)) == MAPS
    with pytest.raises(BadMessage):
        decode_message(encode_message(msgspec.structs.replace(MAPS, maps=[[candidate]])))


def test_jobs_of_an_invalid_task_are_reported_as_not_leased() -> None:
    leases = QuorumLeases(NodeId("a"), Boot(1), LeaseConfig(), replicas=3, slots=4, rng=random.Random(1))
    nonsense = JobKey("no task", "r", "shard", "s")
    leases.handle_permit_request(NodeId("b"), PermitRequest(1.0, [1], [nonsense]), [nonsense], 1.0)
    (answer,) = [effect for effect in leases.flush() if isinstance(effect, Send)]
    assert answer.message == PermitReply(1.0, {}, [nonsense])


@pytest.mark.costly
@given(st.lists(st.binary(max_size=2000), max_size=20), st.booleans())
def test_a_compressed_message_is_the_same_message(items: list[bytes], packed: bool) -> None:
    message = Envelopes(items)
    assert decode_message(encode_message(message, compress=packed)) == message


def test_only_messages_that_shrink_are_compressed() -> None:
    assert encode_message(Digest(b"x" * 16), compress=True)[0] == VERSION
    spec = b'{"source":{"plugin":"http","url":"https://api.example.com/v1/things"},"sink":[{"plugin":"jsonl"}]}'
    plain, packed = encode_message(Envelopes([spec] * 50)), encode_message(Envelopes([spec] * 50), compress=True)
    assert packed[0] == COMPRESSED_VERSION
    assert 5 * len(packed) < len(plain)


def test_a_compression_bomb_is_refused_before_it_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "MAX_DECOMPRESSED_BYTES", 1 << 16)
    for size in (1 << 17, 1 << 24):
        with pytest.raises(BadMessage, match="more than"):
            decode_message(bytes((COMPRESSED_VERSION,)) + zlib.compress(bytes(size)))


def test_damaged_compressed_data_is_refused() -> None:
    rng = random.Random(1)
    whole = encode_message(Envelopes([rng.randbytes(2000)]), compress=True)
    for data in (
        bytes((COMPRESSED_VERSION,)),
        bytes((COMPRESSED_VERSION,)) + rng.randbytes(100),
        whole[:-1],
        whole[: len(whole) // 2],
    ):
        with pytest.raises(BadMessage):
            decode_message(data)
