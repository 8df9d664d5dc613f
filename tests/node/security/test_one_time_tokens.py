"""One-time join tokens: use, expiry, and members with different records of one token."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.identity import NodeId
from node.mesh.membership.roster_sync import RosterExchange, encode_records
from node.security.join_tokens import (
    EXPIRED_RETENTION,
    MAX_JOIN_TOKENS,
    MAX_RECORDED_USES,
    JoinTokenRecord,
    JoinTokenRefused,
    JoinTokens,
    hash_join_secret,
)
from node.security.keyring import MAX_GENERATION_JUMP, KeyRing
from node.security.keys import ClusterKey, generate_cluster_key
from node.security.roster import BadRoster, Roster, RosterEntry

NOW = 1_000_000.0
A, B, ISSUER = NodeId("a" * 16), NodeId("b" * 16), NodeId("i" * 16)
NODES = [NodeId(name * 16) for name in "abcd"]
TOKEN_RECORDS = st.builds(
    JoinTokenRecord,
    verifier=st.sampled_from([b"1" * 32, b"2" * 32]),
    expires=st.sampled_from([int(NOW) + 10, int(NOW) + 20]),
    uses=st.integers(1, 3),
    issuer=st.just(ISSUER),
    used=st.dictionaries(st.sampled_from(NODES), st.integers(0, 5), max_size=4).map(
        lambda used: tuple(sorted(used.items()))
    ),
    withdrawn=st.booleans(),
)
RECORD_LISTS = st.lists(TOKEN_RECORDS, max_size=6)


def issue_token(uses: int = 1) -> tuple[JoinTokens, bytes]:
    join_tokens = JoinTokens()
    _, secret = join_tokens.issue_token(uses=uses, ttl=60, issuer=ISSUER, now=NOW)
    return join_tokens, secret


def merge_tokens(*parts: list[JoinTokenRecord]) -> JoinTokens:
    join_tokens = JoinTokens()
    for part in parts:
        join_tokens.merge_records(part, NOW)
    return join_tokens


@pytest.mark.costly
@given(RECORD_LISTS, RECORD_LISTS)
def test_merging_does_not_depend_on_order_or_repetition(a: list[JoinTokenRecord], b: list[JoinTokenRecord]) -> None:
    assert merge_tokens(a, b).encode() == merge_tokens(b, a).encode() == merge_tokens(a, b, a).encode()
    assert (
        merge_tokens(merge_tokens(a).list_records(NOW), b).encode()
        == merge_tokens(a, merge_tokens(b).list_records(NOW)).encode()
    )


@pytest.mark.costly
@given(RECORD_LISTS, RECORD_LISTS)
def test_no_merge_gives_a_use_back(a: list[JoinTokenRecord], b: list[JoinTokenRecord]) -> None:
    both = {join_token.verifier: join_token for join_token in merge_tokens(a, b).list_records(NOW)}
    for join_token in a + b:
        joined = both[join_token.verifier]
        assert set(dict(join_token.used)) <= set(dict(joined.used))
        assert joined.uses <= join_token.uses
        assert joined.expires <= join_token.expires
        assert joined.withdrawn >= join_token.withdrawn


def test_one_use_admits_one_node_and_that_one_again() -> None:
    join_tokens, secret = issue_token()
    assert join_tokens.redeem_token(secret, A, NOW).users_in_order == [A]
    assert join_tokens.redeem_token(secret, A, NOW + 1).users_in_order == [A]
    with pytest.raises(JoinTokenRefused, match="has been used"):
        join_tokens.redeem_token(secret, B, NOW + 1)


def test_a_token_admits_as_many_nodes_as_it_has_uses() -> None:
    join_tokens, secret = issue_token(uses=2)
    join_tokens.redeem_token(secret, B, NOW)
    assert join_tokens.redeem_token(secret, A, NOW + 1).users_in_order == [B, A]
    with pytest.raises(JoinTokenRefused, match="has been used"):
        join_tokens.redeem_token(secret, NODES[2], NOW + 1)


def test_an_expired_token_admits_no_node_and_is_forgotten_later() -> None:
    join_tokens, secret = issue_token()
    with pytest.raises(JoinTokenRefused, match=r"has expired; make another with `collect token join`"):
        join_tokens.redeem_token(secret, A, NOW + 60)
    assert join_tokens.list_records(NOW + EXPIRED_RETENTION)
    assert join_tokens.list_records(NOW + 61 + EXPIRED_RETENTION) == []
    assert (
        join_tokens.merge_records(
            merge_tokens(join_tokens.list_records(NOW)).list_records(NOW), NOW + 61 + EXPIRED_RETENTION
        )
        == []
    )


def test_a_withdrawn_or_unknown_token_admits_no_node() -> None:
    join_tokens, secret = issue_token()
    with pytest.raises(JoinTokenRefused, match="not known here"):
        join_tokens.redeem_token(b"another", A, NOW)
    (join_token,) = join_tokens.list_records(NOW)
    assert join_tokens.withdraw_token("none", NOW) is None
    assert join_tokens.withdraw_token(join_token.id, NOW) is not None
    with pytest.raises(JoinTokenRefused, match="was withdrawn"):
        join_tokens.redeem_token(secret, A, NOW)


def test_neither_state_nor_file_holds_the_secret(tmp_path: Path) -> None:
    path = tmp_path / "join_tokens"
    join_tokens = JoinTokens.load(path, NOW)
    _, secret = join_tokens.issue_token(uses=1, ttl=60, issuer=ISSUER, now=NOW)
    join_tokens.save()
    assert secret not in path.read_bytes()
    assert hash_join_secret(secret) in path.read_bytes()
    assert path.stat().st_mode & 0o777 == 0o600
    again = JoinTokens.load(path, NOW)
    assert again.redeem_token(secret, A, NOW).users_in_order == [A]
    path.write_bytes(path.read_bytes()[:-2])
    with pytest.raises(BadRoster, match=f"{path} is damaged"):
        JoinTokens.load(path, NOW)


def test_the_number_and_size_of_join_tokens_are_limited() -> None:
    join_tokens = JoinTokens()
    for _ in range(MAX_JOIN_TOKENS):
        join_tokens.issue_token(uses=1, ttl=60, issuer=ISSUER, now=NOW)
    with pytest.raises(BadRoster, match="256 join tokens already"):
        join_tokens.issue_token(uses=1, ttl=60, issuer=ISSUER, now=NOW)
    assert max(map(len, encode_records(join_tokens, join_tokens.list_records(NOW)))) < 64_000
    crowd = tuple((NodeId(f"{number:016x}"), 1 << 52) for number in range(200))
    full = JoinTokenRecord(verifier=b"v" * 32, expires=int(NOW), uses=100, issuer=ISSUER, used=crowd)
    assert max(map(len, encode_records(join_tokens, [full] * 20))) < 64_000
    with pytest.raises(BadRoster, match="out of bounds"):
        join_tokens.merge_records([JoinTokenRecord(verifier=b"v", expires=1, uses=1, issuer=ISSUER)], NOW)


class ExchangePeer:
    def __init__(self, keys: list[bytes]) -> None:
        self.roster = Roster(RosterEntry(public_key=key) for key in keys)
        self.join_tokens = JoinTokens()
        self.ring = KeyRing(KEY)
        self.exchange = RosterExchange(self.roster, self.join_tokens, self.ring)


KEY = generate_cluster_key()
NEWCOMERS = [b"A" * 40, b"B" * 40, b"C" * 40]


def sync_peers(local: ExchangePeer, other: ExchangePeer, sender: NodeId | None = None) -> int:
    """Let both exchange offers until neither has more. Returns the number of messages."""
    queue = [(other, local.exchange.encode_digest(NOW)), (local, other.exchange.encode_digest(NOW))]
    steps = 0
    while queue:
        to, message = queue.pop(0)
        back = local if to is other else other
        queue += [(back, answer) for answer in to.exchange.handle_message(message, sender, NOW)[0]]
        steps += 1
        assert steps < 100, "the exchange must end"
    return steps


def test_a_token_used_on_both_sides_of_a_partition_admits_one_node() -> None:
    """The node that came first stays. The other is revoked on both sides, once."""
    local, other = ExchangePeer(NEWCOMERS), ExchangePeer(NEWCOMERS)
    _, secret = local.join_tokens.issue_token(uses=1, ttl=60, issuer=ISSUER, now=NOW)
    sync_peers(local, other)
    first, late = (RosterEntry(public_key=key).id for key in NEWCOMERS[:2])
    other.join_tokens.redeem_token(secret, late, NOW + 2)
    local.join_tokens.redeem_token(secret, first, NOW + 1)
    sync_peers(local, other)
    for side in (local, other):
        assert [entry.id for entry in side.roster.list_revoked_entries()] == [late]
    local.roster.set_node_revoked(late, revoked=False)
    local.join_tokens.withdraw_token(local.join_tokens.list_records(NOW)[0].id, NOW)
    sync_peers(local, other)
    for side in (local, other):
        assert side.roster.list_revoked_entries() == []
        assert side.roster.find_admitted_node(NEWCOMERS[0]) == first


def test_a_later_key_reaches_the_other_with_the_revocation_list_and_never_before_it() -> None:
    local, other = ExchangePeer(NEWCOMERS), ExchangePeer(NEWCOMERS)
    thief = RosterEntry(public_key=NEWCOMERS[0]).id
    local.roster.revoke_node(thief)
    local.ring.rotate_key()
    (news,) = local.exchange.encode_key_update()
    changed = other.exchange.handle_message(news, None, NOW)[1]
    assert changed == {thief}
    assert other.ring.current == local.ring.current
    assert sync_peers(local, other) == 2


def test_two_rotations_at_once_become_one() -> None:
    local, other = ExchangePeer(NEWCOMERS), ExchangePeer(NEWCOMERS)
    first, second = local.ring.rotate_key(), other.ring.rotate_key()
    sync_peers(local, other)
    assert local.ring.current == other.ring.current == max(first, second, key=lambda key: key.secret)


def test_an_older_or_foreign_key_is_not_taken() -> None:
    local, other = ExchangePeer(NEWCOMERS), ExchangePeer(NEWCOMERS)
    (old,) = local.exchange.encode_key_update()
    key = other.ring.rotate_key()
    other.exchange.handle_message(old, None, NOW)
    assert other.ring.current == key
    local.ring = KeyRing(generate_cluster_key().generate_next_key())
    (foreign,) = RosterExchange(local.roster, local.join_tokens, local.ring).encode_key_update()
    with pytest.raises(BadRoster, match="of another mesh"):
        other.exchange.handle_message(foreign, None, NOW)
    assert other.ring.current == key


def test_a_forger_cannot_use_up_the_generations_of_keys() -> None:
    """After the last one no key could be made any more that the forger does not know."""
    ring = ExchangePeer(NEWCOMERS).ring
    mesh = bytes.fromhex(ring.current.mesh_id)

    def offer_key(generation: int, now: float) -> bool:
        try:
            return ring.merge_key(ClusterKey(b"\xff" * 32, generation, mesh).to_bytes(), now)
        except BadRoster:
            return False

    assert not offer_key(2**32 - 1, NOW)
    now = NOW
    for _ in range(1000):
        now += 0.01
        for ahead in (MAX_GENERATION_JUMP, MAX_GENERATION_JUMP + 1):
            offer_key(ring.current.generation + ahead, now)
    assert MAX_GENERATION_JUMP < ring.current.generation <= 11 * MAX_GENERATION_JUMP
    key = ring.rotate_key()
    assert ring.merge_key(ClusterKey(b"\xff" * 32, key.generation + 1, mesh).to_bytes(), now), (
        "the next one comes at once"
    )


def test_a_long_revocation_list_is_sent_before_the_key() -> None:
    local, other = ExchangePeer(NEWCOMERS), ExchangePeer(NEWCOMERS)
    out = [RosterEntry(public_key=b"%040d" % number, name="n" * 63, verdicts=1) for number in range(1500)]
    local.roster.merge_entries(entry.with_verdicts(1) for entry in out)
    local.ring.rotate_key()
    messages = local.exchange.encode_key_update()
    assert max(map(len, messages)) < 60_000
    for message in messages:
        assert other.ring.current.generation == 0
        other.exchange.handle_message(message, None, NOW)
    assert other.ring.current == local.ring.current
    assert other.roster.list_revoked_entries() == local.roster.list_revoked_entries()


def test_a_token_record_that_would_outgrow_its_bounds_is_refused() -> None:
    """It was kept, and could not be read again: the node did not start any more."""
    side = ExchangePeer(NEWCOMERS)
    join_token, _ = side.join_tokens.issue_token(uses=1, ttl=60, issuer=NodeId("i"), now=NOW)
    for first in (0, MAX_RECORDED_USES):
        used = tuple((NodeId(f"n{number}"), 1) for number in range(first, first + MAX_RECORDED_USES))
        forged = msgspec.structs.replace(join_token, used=used)
        if first:
            with pytest.raises(BadRoster):
                side.join_tokens.merge_records([forged], NOW)
        else:
            side.join_tokens.merge_records([forged], NOW)
    (stored,) = side.join_tokens.list_records(NOW)
    stored.validate(NOW)


@pytest.mark.parametrize("facts", [{"issuer": "i" * 65}, {"issuer": "\N{SNOWMAN}"}, {"used": (("n" * 65, 1),)}])
def test_the_ids_in_a_token_record_are_bounded(facts: dict[str, Any]) -> None:
    side = ExchangePeer(NEWCOMERS)
    join_token, _ = side.join_tokens.issue_token(uses=1, ttl=60, issuer=NodeId("i"), now=NOW)
    with pytest.raises(BadRoster):
        side.join_tokens.merge_records([msgspec.structs.replace(join_token, **facts)], NOW)


def test_a_revoked_node_cannot_undo_its_revocation() -> None:
    """Where the revocation is unknown because of a partition, the node is still a member and can send anything."""
    cut, thief = ExchangePeer(NEWCOMERS), RosterEntry(public_key=NEWCOMERS[0])
    forged = Roster([thief.with_verdicts(2)])
    for message in RosterExchange(forged).encode_entries([thief.id]):
        cut.exchange.handle_message(message, thief.id, NOW)
    stored = cut.roster.get_entry(thief.id)
    assert stored is not None
    assert stored.verdict_count == 0
    informed = ExchangePeer(NEWCOMERS)
    informed.roster.revoke_node(thief.id)
    sync_peers(informed, cut)
    assert [entry.id for entry in cut.roster.list_revoked_entries()] == [thief.id]
    for message in RosterExchange(forged).encode_entries([thief.id]):
        informed.exchange.handle_message(message, NodeId("another"), NOW)  # a member may
    assert informed.roster.list_revoked_entries() == []


def test_an_offer_of_the_roster_alone_gets_no_tokens() -> None:
    old, new = RosterExchange(Roster()), ExchangePeer([])
    new.join_tokens.issue_token(uses=1, ttl=60, issuer=ISSUER, now=NOW)
    new.ring.rotate_key()
    assert new.exchange.handle_message(old.encode_digest(), None, NOW) == ([], frozenset())
