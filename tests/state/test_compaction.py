"""Any replica may compact a ledger at any time. Only the memory that it takes changes."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from state import facts as model
from state import snapshot
from state.envelope import Writer
from state.facts import CommandFact, RunFact, SubmitPart
from state.ledger import Ledger
from tests.support.ledger_writers import AUTHORS, SUBMISSIONS, CompactingWriters, RandomWriters, describe_ledger


def copy_via_snapshot(world: RandomWriters, of: Ledger, archived: list[str] | None = None) -> Ledger:
    """What another node would make of the base, sent and received."""
    of.compact()
    fresh = world.new_ledger()
    fresh.merge_snapshot(snapshot.decode_snapshot(snapshot.encode_snapshot(of.build_snapshot(archived or []))))
    return fresh


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 40))
def test_compaction_changes_no_meaning(seed: int, steps: int) -> None:
    world = CompactingWriters(seed)
    for _ in range(steps):
        world.write_random_facts()
    world.catch_up()
    never = world.new_ledger()
    for author in AUTHORS:
        world.send_missing(never, author)
    meanings = [describe_ledger(item) for item in [*world.ledgers.values(), never]]
    assert all(item == meanings[-1] for item in meanings)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 30), st.integers(0, 30))
def test_a_replica_continues_from_the_snapshot_of_another(seed: int, before: int, after: int) -> None:
    """Whatever it had itself, also of authors that the other had not heard so far."""
    world = CompactingWriters(seed)
    for _ in range(before):
        world.write_random_facts()
    late = world.new_ledger()
    for author in AUTHORS:
        for envelope in world.envelopes[author][: world.rng.randint(0, len(world.envelopes[author]))]:
            late.apply_envelope(envelope)
    source = world.ledgers[world.rng.choice(AUTHORS)]
    source.compact()
    late.merge_snapshot(snapshot.decode_snapshot(snapshot.encode_snapshot(source.build_snapshot())))
    assert all(late.heads[author] >= head for author, head in source.heads.items())
    for _ in range(after):
        world.write_random_facts()
    world.catch_up()
    for author in AUTHORS:
        world.send_missing(late, author)
    assert describe_ledger(late) == describe_ledger(source)
    assert describe_ledger(copy_via_snapshot(world, late)) == describe_ledger(late)


@pytest.mark.costly
@settings(max_examples=100, deadline=None)
@given(st.integers(0, 2**32), st.integers(1, 30), st.integers(0, 15))
def test_an_unarchived_submission_is_unchanged(seed: int, before: int, after: int) -> None:
    world = CompactingWriters(seed)
    for _ in range(before):
        world.write_random_facts()
    world.catch_up()
    replica = world.ledgers[AUTHORS[0]]
    name = world.rng.choice([*replica.submissions] or ["none"])
    rows = replica.compact(finished=[name])
    assert name not in replica.submissions
    for _ in range(after):
        world.write_random_facts()  # others say more of it, and so may this one
    for author in AUTHORS:
        world.send_missing(replica, author)
    replica.restore_submission(rows[name])
    world.catch_up()
    assert describe_ledger(replica) == describe_ledger(world.ledgers[AUTHORS[1]])


def extract_facts(of: Ledger) -> object:
    """Return the ledger's content, without the hashes that depend on its envelopes."""
    _, _, _, *facts = describe_ledger(of)
    return facts


def write_submission(world: RandomWriters, replica: Ledger, author: Writer, submission: str) -> None:
    part = SubmitPart("t", "key", 1, 0, 1, [b"{}"], author)
    facts: list[tuple[str | None, str, model.Fact]] = [
        (submission, model.make_fact_key("b", submission, 0, author), part)
    ]
    world.envelopes[author] += replica.write(author, facts)[0]


@pytest.mark.parametrize("compacted", [False, True])
def test_a_returning_replica_cannot_restore_a_dropped_submission(compacted: bool) -> None:
    """What the others dropped is dropped; what only it had accepted stays."""
    world = RandomWriters(1)
    here, away = world.ledgers[AUTHORS[0]], world.ledgers[AUTHORS[3]]
    for submission in SUBMISSIONS:
        write_submission(world, here, AUTHORS[0], submission)
    world.send_missing(away, AUTHORS[0])
    if compacted:
        away.compact()
    write_submission(world, away, AUTHORS[3], "mine")
    here.compact(expired=["p"])
    changes, dropped = away.merge_snapshot(here.build_snapshot())
    assert (changes, dropped) == ([], ["p"])
    assert sorted(away.submissions) == ["mine", "q"]
    world.send_missing(here, AUTHORS[3])
    assert describe_ledger(here) == describe_ledger(away)


def test_a_submission_that_is_archived_on_one_replica_and_live_on_another_is_merged() -> None:
    world = RandomWriters(1)
    here, other = world.ledgers[AUTHORS[0]], world.ledgers[AUTHORS[1]]
    write_submission(world, here, AUTHORS[0], "p")
    world.send_missing(other, AUTHORS[0])
    wish: tuple[str | None, str, model.Fact] = ("p", "w|p|n|b.1", CommandFact(1, "cancel", 1, [0]))
    other.write(AUTHORS[1], [wish])
    rows = other.compact(finished=["p"])
    _, dropped = here.merge_snapshot(other.build_snapshot(["p"]), rows)
    assert dropped == []
    assert [w.kind for w in here.submissions["p"].tasks[0].commands] == ["cancel"]


def test_facts_of_a_submission_that_was_archived_wait_for_it() -> None:
    world = RandomWriters(1)
    here, other = world.ledgers[AUTHORS[0]], world.ledgers[AUTHORS[1]]
    write_submission(world, here, AUTHORS[0], "p")
    world.send_missing(other, AUTHORS[0])
    rows = here.compact(finished=["p"])
    wish: tuple[str | None, str, model.Fact] = ("p", "w|p|n|b.1", CommandFact(1, "retry", 1, [0]))
    for envelope in other.write(AUTHORS[1], [wish])[0]:
        here.apply_envelope(envelope)
    assert not here.submissions["p"].parts
    here.restore_submission(rows["p"])
    assert describe_ledger(here) == describe_ledger(other)


@pytest.mark.parametrize("heard", [1, 2, 3, 4])
@pytest.mark.parametrize("compacted", [False, True])
def test_late_updates_do_not_undo_an_archived_submission(heard: int, compacted: bool) -> None:
    """The archive has the newest value of a run, and its author's updates come one after another."""
    world = RandomWriters(1)
    here, author = world.new_ledger(), AUTHORS[0]
    write_submission(world, world.ledgers[author], author, "p")
    key = model.make_fact_key("r", "p", 0, "submit", author)
    for state in ("running", "running", "failed", "succeeded"):
        fact: tuple[str | None, str, model.Fact] = ("p", key, RunFact((1, "a", 1), state, 1, 1))
        world.envelopes[author] += world.ledgers[author].write(author, [fact])[0]
    whole = extract_facts(world.ledgers[author])
    row = world.ledgers[author].compact(finished=["p"])["p"]
    for envelope in world.envelopes[author][: 1 + heard]:
        here.apply_envelope(envelope)
    if compacted:
        here.compact()
    here.restore_submission(row)
    assert extract_facts(here) == whole
    for envelope in world.envelopes[author][1 + heard :]:
        here.apply_envelope(envelope)
        assert extract_facts(here) == whole
    assert not here.unresolved
    here.compact()
    assert extract_facts(here) == whole


@pytest.mark.parametrize("data", [b"", b"\x91\x09", b"\x97\x63\x01\x80\x80\x80\x90\x90"])
def test_bytes_that_are_no_base_are_refused(data: bytes) -> None:
    with pytest.raises(snapshot.BadSnapshot):
        snapshot.decode_snapshot(data)
