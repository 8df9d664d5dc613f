"""Replicas of a slot are equal once they hold the same envelopes, in whatever order these came."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sharding.ownership import NO_TOKEN
from state import facts as model
from state import ledger
from state.envelope import MAX_UPDATE_BYTES, BadEnvelope, Envelope, Writer, decode_envelope
from state.facts import CommandFact, StewardClaim, SubmitPart
from state.ledger import Ledger, SequenceGap
from tests.support.ledger_writers import AUTHORS, FactOf, RandomWriters, describe_ledger

pytestmark = pytest.mark.core


def deliver_shuffled(world: RandomWriters, replica: Ledger) -> None:
    """All envelopes, shuffled, many twice; what comes too early is refused and comes again."""
    left = [item for items in world.envelopes.values() for item in items]
    while left:
        world.rng.shuffle(left)
        again = []
        for envelope in left:
            head = replica.heads.get(envelope.author, 0)
            if envelope.seq > head + 1:
                before = dict(replica.heads)
                with pytest.raises(SequenceGap) as caught:
                    replica.apply_envelope(envelope)
                assert caught.value.expected == head + 1
                assert replica.heads == before
                again.append(envelope)
                continue
            assert replica.apply_envelope(envelope) is not None
            if world.rng.random() < 0.3:
                assert replica.apply_envelope(envelope) is None
        left = again


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 40))
def test_replicas_are_equal_whatever_the_order(seed: int, steps: int) -> None:
    world = RandomWriters(seed)
    for _ in range(steps):
        world.write_random_facts()
    for author, writer in world.ledgers.items():
        for other in AUTHORS:
            world.send_missing(writer, other)
        assert writer.heads.get(author, 0) == len(world.envelopes[author])
    replicas = [world.new_ledger() for _ in range(2)]
    for replica in replicas:
        deliver_shuffled(world, replica)
    meanings = [describe_ledger(item) for item in [*world.ledgers.values(), *replicas]]
    assert all(item == meanings[0] for item in meanings)


@pytest.mark.costly
@settings(max_examples=30, deadline=None)
@given(st.integers(0, 2**32))
def test_a_restart_gives_the_same_content_and_can_be_written_to(seed: int) -> None:
    """I11: a restarted node rebuilds its state from its log, and continues to write."""
    world = RandomWriters(seed)
    log: list[Envelope] = []
    first = world.ledgers[AUTHORS[1]]
    for _ in range(15):
        world.write_random_facts()
    for author in AUTHORS:
        world.send_missing(first, author)
    log = [item for author in AUTHORS for item in world.envelopes[author]]
    second = world.new_ledger()
    for envelope in log:
        assert second.apply_envelope(envelope) is not None
    assert describe_ledger(second) == describe_ledger(first)
    produced, _ = second.write(Writer("b.3"), [world.draw_fact(Writer("b.3"))])
    for envelope in produced:
        assert first.apply_envelope(envelope) is not None
    assert describe_ledger(second) == describe_ledger(first)


def test_an_envelope_that_an_honest_author_would_not_write_changes_nothing() -> None:
    world = RandomWriters(1)
    produced, _ = world.ledgers[AUTHORS[0]].write(AUTHORS[0], [(None, "e|a.1", StewardClaim(4))])
    (good,) = produced
    replica = world.new_ledger()
    bad = Envelope(good.version, good.segment, good.author, 1, good.update[:-1])
    before = describe_ledger(replica)
    with pytest.raises(BadEnvelope):
        replica.apply_envelope(bad)
    assert describe_ledger(replica) == before
    assert replica.apply_envelope(good) is not None
    assert replica.get_claim() == (4, "a", 1)


def test_a_fact_in_another_authors_name_is_ignored() -> None:
    world = RandomWriters(1)
    (forged,), _ = world.new_ledger().write(AUTHORS[0], [(None, "e|c.7", StewardClaim(9))])
    replica = world.new_ledger()
    assert replica.apply_envelope(forged) == []
    assert replica.get_claim() == NO_TOKEN


@pytest.mark.parametrize("value", [b"", b"\xc1", b"\x93\x01", b"\x91\xa1x"])
def test_a_malformed_or_unknown_fact_is_ignored(value: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    world = RandomWriters(1)
    writer = world.new_ledger()
    facts: list[FactOf] = [
        (None, "e|a.1", StewardClaim(9)),
        (None, "z|a.1", StewardClaim(9)),
        ("p", "w|p|x|a.1", CommandFact(1, "pause", 1, [0])),
    ]
    with monkeypatch.context() as patch:
        patch.setattr(model, "encode_fact", lambda _: value)
        produced, _ = writer.write(AUTHORS[0], facts)
    produced += writer.write(AUTHORS[0], [(None, "e|a.1", StewardClaim(2))])[0]
    replica = world.new_ledger()
    changes = [replica.apply_envelope(envelope) for envelope in produced]
    assert changes[-1] == [("e|a.1", StewardClaim(2))]
    assert replica.get_claim() == (2, "a", 1)
    assert replica.hash_content() == writer.hash_content()


def test_many_facts_are_cut_into_envelopes_well_below_the_bound() -> None:
    world = RandomWriters(1)
    author = AUTHORS[0]
    spec = b"x" * 10_000
    facts: list[FactOf] = [
        ("p", model.make_fact_key("b", "p", start, author), SubmitPart("t", "k", 1, start, 200, [spec] * 10, author))
        for start in range(0, 200, 10)
    ]
    writer = world.new_ledger()
    produced, _ = writer.write(author, facts)
    assert len(produced) > 5
    assert all(len(item.update) <= MAX_UPDATE_BYTES // 2 for item in produced)
    assert [item.seq for item in produced] == list(range(1, len(produced) + 1))
    replica = world.new_ledger()
    for item in produced:
        replica.apply_envelope(item)
    assert describe_ledger(replica) == describe_ledger(writer)


def test_a_segment_is_sealed_when_it_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "MAX_SEGMENT_TASKS", 3)
    world = RandomWriters(1)
    author = AUTHORS[0]
    writer = world.new_ledger()
    numbers = []
    for start in range(5):
        part = SubmitPart("t", "k", 1, 0, 2, [b"{}"] * 2, author)
        (item,), _ = writer.write(author, [(None, model.make_fact_key("b", f"n{start}", 0, author), part)])
        numbers.append(item.segment.number)
    assert numbers == [1, 1, 2, 2, 3]


def test_specs_of_parts_that_two_nodes_cut_differently_are_all_found() -> None:
    world = RandomWriters(1)
    writer = world.new_ledger()
    first = SubmitPart("t", "k", 1, 0, 4, [b"0", b"1", b"2", b"3"], "a")
    second = SubmitPart("t", "k", 2, 1, 4, [b"1"], "b")
    writer.write(AUTHORS[0], [("p", "b|p|0|a.1", first), ("p", "b|p|1|a.1", second)])
    assert [writer.get_spec("p", index) for index in range(4)] == [b"0", b"1", b"2", b"3"]
    with pytest.raises(KeyError):
        writer.get_spec("p", 4)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_of_two_submits_under_one_key_the_earlier_one_wins(order: tuple[int, int]) -> None:
    """The one created first, although the key of its fact is the larger one."""
    late = ("p", "b|p|0|a.1", SubmitPart("t", "k", 2, 0, 1, [b"late"], "a", "of late", roots={"r": "a"}))
    soon = ("p", "b|p|0|b.1", SubmitPart("t", "k", 1, 0, 1, [b"soon"], "b", "of soon", roots={"r": "b"}))
    replica = RandomWriters(1).new_ledger()
    for index in order:
        replica.write(AUTHORS[index], [(late, soon)[index]])
    submission = replica.submissions["p"]
    assert (replica.get_spec("p", 0), submission.content, submission.roots) == (b"soon", "of soon", {"r": "b"})
    assert submission.losing_submits == [(2, "a")]


@pytest.mark.costly
@settings(max_examples=200)
@given(st.binary(max_size=300))
def test_bytes_that_are_no_envelope_are_refused(data: bytes) -> None:
    try:
        item = decode_envelope(data)
    except BadEnvelope:
        return
    assert 0 <= item.slot < 4096
