"""What all members hold: copies merge to the same records everywhere, and a withdrawal stays."""

from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.mesh.membership.roster_sync import RosterDigest, RosterExchange, encode_records
from node.security.access_tokens import (
    EXPIRED_RETENTION,
    MAX_TOKENS,
    AccessTokenRecord,
    AccessTokens,
    generate_token,
    hash_access_token,
    is_token_damaged,
)
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import generate_cluster_key
from node.security.roster import BadRoster, Roster

NOW = 1_000_000.0
RECORDS = st.builds(
    AccessTokenRecord,
    verifier=st.sampled_from([b"1" * 32, b"2" * 32]),
    name=st.sampled_from(["ci", "grafana"]),
    role=st.sampled_from(["viewer", "admin"]),
    created=st.integers(0, 2),
    expires=st.sampled_from([0, int(NOW) + 10]),
    used=st.integers(0, 3),
    withdrawn=st.booleans(),
)
RECORD_LISTS = st.lists(RECORDS, max_size=6)


def make_record(text: str, *, expires: int = 0, withdrawn: bool = False) -> AccessTokenRecord:
    return AccessTokenRecord(
        verifier=hash_access_token(text), name="ci", role="viewer", created=1, expires=expires, withdrawn=withdrawn
    )


def merge_tokens(*parts: list[AccessTokenRecord]) -> AccessTokens:
    tokens = AccessTokens()
    for part in parts:
        tokens.merge_records(part, NOW)
    return tokens


@pytest.mark.costly
@given(RECORD_LISTS, RECORD_LISTS, RECORD_LISTS)
def test_merging_does_not_depend_on_order_or_repetition(
    a: list[AccessTokenRecord], b: list[AccessTokenRecord], c: list[AccessTokenRecord]
) -> None:
    assert (
        merge_tokens(a, b, c).encode()
        == merge_tokens(c, a, b, a).encode()
        == merge_tokens(a, merge_tokens(b, c).list_records(NOW)).encode()
    )


@pytest.mark.costly
@given(RECORD_LISTS, RECORD_LISTS)
def test_no_merge_undoes_a_withdrawal(a: list[AccessTokenRecord], b: list[AccessTokenRecord]) -> None:
    withdrawn = {each.key for each in (*a, *b) if each.withdrawn}
    assert {each.key for each in merge_tokens(a, b).list_records(NOW) if each.withdrawn} == withdrawn


def test_a_withdrawal_is_remembered_for_as_long_as_the_token_could_be_used() -> None:
    tokens = merge_tokens([make_record("a", withdrawn=True), make_record("b", expires=int(NOW) + 10)])
    assert len(tokens.list_records(NOW + EXPIRED_RETENTION)) == 2
    assert [each.withdrawn for each in tokens.list_records(NOW * 1000)] == [True]


@pytest.mark.costly
def test_the_token_limit_does_not_prevent_a_merge_after_a_partition() -> None:
    local, other = (merge_tokens([make_record(f"{side}{n}") for n in range(MAX_TOKENS)]) for side in "ab")
    with pytest.raises(BadRoster, match=f"there are {MAX_TOKENS} access tokens already"):
        local.add(make_record("c"), NOW)
    local.merge_records(other.list_records(NOW), NOW)
    assert len(local.list_records(NOW)) == 2 * MAX_TOKENS
    assert max(map(len, encode_records(local, local.list_records(NOW)))) < 64_000


def test_the_file_survives_a_restart_and_has_no_token(tmp_path: Path) -> None:
    text, path = generate_token(), tmp_path / "access"
    tokens = AccessTokens.load(path, NOW)
    tokens.add(make_record(text), NOW)
    tokens.save()
    assert AccessTokens.load(path, NOW).get(hash_access_token(text)) == make_record(text)
    assert text.encode() not in path.read_bytes()
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_bytes(path.read_bytes()[:-2])
    with pytest.raises(BadRoster, match=f"{path} is damaged .*fetches the access tokens from other members"):
        AccessTokens.load(path, NOW)


def test_a_typing_error_is_recognised() -> None:
    text = generate_token()
    assert len(text) == 48
    assert not is_token_damaged(text)
    wrong = [text[:at] + ("a" if text[at] != "a" else "b") + text[at + 1 :] for at in range(8, len(text))]
    assert all(map(is_token_damaged, [*wrong, text[:-1], text + "a", "collect_", "collect_\udcff"]))


class ExchangePeer:
    def __init__(self) -> None:
        self.tokens = AccessTokens()
        self.exchange = RosterExchange(Roster(), JoinTokens(), KeyRing(KEY), shared_records=[self.tokens])


KEY = generate_cluster_key()


def test_two_halves_of_a_mesh_agree_after_the_cut() -> None:
    """One token is withdrawn on each side while the other side uses it."""
    local, other = ExchangePeer(), ExchangePeer()
    for side in (local, other):
        side.tokens.merge_records([make_record("a"), make_record("b")], NOW)
    local.tokens.merge_records([make_record("a", withdrawn=True), make_record("new here")], NOW)
    other.tokens.merge_records(
        [make_record("b", withdrawn=True), msgspec.structs.replace(make_record("a"), used=7)], NOW
    )
    for to, sender in ((local, other), (other, local)):
        for answer in to.exchange.handle_message(sender.exchange.encode_digest(NOW), None, NOW)[0]:
            sender.exchange.handle_message(answer, None, NOW)
    assert local.tokens.encode() == other.tokens.encode()
    assert {each.key for each in local.tokens.list_records(NOW) if each.withdrawn} == {
        hash_access_token("a"),
        hash_access_token("b"),
    }
    assert len(local.tokens.list_records(NOW)) == 3
    assert local.exchange.handle_message(other.exchange.encode_digest(NOW), None, NOW)[0] == []


def test_exchanges_with_older_and_newer_versions_are_compatible() -> None:
    """An older one offers no commons and gets none. Of a newer one, unknown commons are ignored."""
    local = ExchangePeer()
    local.tokens.merge_records([make_record("a")], NOW)
    *known, _ = msgspec.msgpack.decode(local.exchange.encode_digest(NOW))
    assert local.exchange.handle_message(msgspec.msgpack.encode(known), None, NOW)[0] == []
    offer = RosterDigest(Roster().view.digests, 0, KeyRing(KEY).compute_digest(), {"later": b"1"})
    assert local.exchange.handle_message(msgspec.msgpack.encode(offer), None, NOW)[0] == []
    news = msgspec.msgpack.encode([5, "later", [[1, 2]]])
    assert local.exchange.handle_message(news, None, NOW) == ([], frozenset())
    with pytest.raises(BadRoster, match="not access tokens"):
        local.exchange.handle_message(msgspec.msgpack.encode([5, "access", [[1, 2]]]), None, NOW)


def test_many_records_are_read_back_from_their_file(tmp_path: Path) -> None:
    """The depth of a file is checked only if it is large enough to be nested too deeply."""
    tokens = AccessTokens(tmp_path / "tokens")
    tokens.merge_records([make_record(str(number)) for number in range(200)], NOW)
    tokens.save()
    assert AccessTokens.load(tmp_path / "tokens", NOW).encode() == tokens.encode()
