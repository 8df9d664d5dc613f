"""What all members hold: copies merge to the same records everywhere, and a withdrawal stays."""

from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.membership.roster_sync import Exchange, Offer, record_news
from node.security.access_tokens import (
    KEPT,
    MAX_TOKENS,
    AccessTokenRecord,
    AccessTokens,
    is_damaged,
    new_token,
    verifier_of,
)
from node.security.join_tokens import JoinTokens
from node.security.keyring import KeyRing
from node.security.keys import new_cluster_key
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
LISTS = st.lists(RECORDS, max_size=6)


def record(text: str, *, expires: int = 0, withdrawn: bool = False) -> AccessTokenRecord:
    return AccessTokenRecord(
        verifier=verifier_of(text), name="ci", role="viewer", created=1, expires=expires, withdrawn=withdrawn
    )


def merged(*parts: list[AccessTokenRecord]) -> AccessTokens:
    held = AccessTokens()
    for part in parts:
        held.join(part, NOW)
    return held


@given(LISTS, LISTS, LISTS)
def test_merging_does_not_depend_on_order_or_repetition(
    a: list[AccessTokenRecord], b: list[AccessTokenRecord], c: list[AccessTokenRecord]
) -> None:
    assert merged(a, b, c).encode() == merged(c, a, b, a).encode() == merged(a, merged(b, c).all(NOW)).encode()


@given(LISTS, LISTS)
def test_no_merge_undoes_a_withdrawal(a: list[AccessTokenRecord], b: list[AccessTokenRecord]) -> None:
    gone = {each.key for each in (*a, *b) if each.withdrawn}
    assert {each.key for each in merged(a, b).all(NOW) if each.withdrawn} == gone


def test_a_withdrawal_is_remembered_for_as_long_as_the_token_could_be_used() -> None:
    held = merged([record("a", withdrawn=True), record("b", expires=int(NOW) + 10)])
    assert len(held.all(NOW + KEPT)) == 2
    assert [each.withdrawn for each in held.all(NOW * 1000)] == [True]


def test_they_are_bounded_but_two_halves_of_a_mesh_always_merge() -> None:
    one, other = (merged([record(f"{side}{n}") for n in range(MAX_TOKENS)]) for side in "ab")
    with pytest.raises(BadRoster, match=f"there are {MAX_TOKENS} access tokens already"):
        one.add(record("c"), NOW)
    one.join(other.all(NOW), NOW)
    assert len(one.all(NOW)) == 2 * MAX_TOKENS
    assert max(map(len, record_news(one, one.all(NOW)))) < 64_000


def test_the_file_survives_a_restart_and_has_no_token(tmp_path: Path) -> None:
    text, path = new_token(), tmp_path / "access"
    held = AccessTokens.load(path, NOW)
    held.add(record(text), NOW)
    held.save()
    assert AccessTokens.load(path, NOW).get(verifier_of(text)) == record(text)
    assert text.encode() not in path.read_bytes()
    assert path.stat().st_mode & 0o777 == 0o600
    path.write_bytes(path.read_bytes()[:-2])
    with pytest.raises(BadRoster, match=f"{path} is damaged .*fetches the access tokens from other members"):
        AccessTokens.load(path, NOW)


def test_a_typing_error_is_recognised() -> None:
    text = new_token()
    assert len(text) == 48
    assert not is_damaged(text)
    wrong = [text[:at] + ("a" if text[at] != "a" else "b") + text[at + 1 :] for at in range(8, len(text))]
    assert all(map(is_damaged, [*wrong, text[:-1], text + "a", "collect_", "collect_\udcff"]))


class Side:
    def __init__(self) -> None:
        self.held = AccessTokens()
        self.exchange = Exchange(Roster(), JoinTokens(), KeyRing(KEY), commons=[self.held])


KEY = new_cluster_key()


def test_two_halves_of_a_mesh_agree_after_the_cut() -> None:
    """One token is withdrawn on each side while the other side uses it."""
    one, other = Side(), Side()
    for side in (one, other):
        side.held.join([record("a"), record("b")], NOW)
    one.held.join([record("a", withdrawn=True), record("new here")], NOW)
    other.held.join([record("b", withdrawn=True), msgspec.structs.replace(record("a"), used=7)], NOW)
    for to, sender in ((one, other), (other, one)):
        for answer in to.exchange.receive(sender.exchange.offer(NOW), None, NOW)[0]:
            sender.exchange.receive(answer, None, NOW)
    assert one.held.encode() == other.held.encode()
    assert {each.key for each in one.held.all(NOW) if each.withdrawn} == {verifier_of("a"), verifier_of("b")}
    assert len(one.held.all(NOW)) == 3
    assert one.exchange.receive(other.exchange.offer(NOW), None, NOW)[0] == []


def test_older_and_newer_versions_are_left_in_peace() -> None:
    """An older one offers no commons and gets none. Of a newer one, unknown commons are ignored."""
    one = Side()
    one.held.join([record("a")], NOW)
    *known, _ = msgspec.msgpack.decode(one.exchange.offer(NOW))
    assert one.exchange.receive(msgspec.msgpack.encode(known), None, NOW)[0] == []
    offer = Offer(Roster().view.digests, 0, KeyRing(KEY).digest(), {"later": b"1"})
    assert one.exchange.receive(msgspec.msgpack.encode(offer), None, NOW)[0] == []
    news = msgspec.msgpack.encode([5, "later", [[1, 2]]])
    assert one.exchange.receive(news, None, NOW) == ([], frozenset())
    with pytest.raises(BadRoster, match="not access tokens"):
        one.exchange.receive(msgspec.msgpack.encode([5, "access", [[1, 2]]]), None, NOW)
