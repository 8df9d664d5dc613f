"""A ledger either refuses the envelopes of hostile members, or accepts them without harm."""

import os
import random
from collections import Counter
from typing import Any

import pytest

from state import facts as model
from state import merge
from state.document import Document, MalformedUpdate
from state.envelope import BadEnvelope, Envelope, SegmentId, Writer
from state.facts import CommandFact
from state.ledger import Ledger
from tests.fuzz import acceptance, campaign, facts
from tests.fuzz.acceptance import LedgerTrial
from tests.fuzz.updates import Block, Deletes, encode_entry, encode_update, encode_varint

AUTHOR = Writer("b.1")
SEGMENT = SegmentId(3, Writer("a.1"), 1)


def make_ledger() -> Ledger:
    rng = random.Random(1)
    return Ledger(3, lambda: rng.getrandbits(53))


def apply_facts(to: Ledger, *content: tuple[str, bytes]) -> list[tuple[str, object]] | None:
    structs = tuple(encode_entry(key.encode(), value) for key, value in content)
    return to.apply_envelope(Envelope(1, SEGMENT, AUTHOR, 1, encode_update((Block(7, 0, structs),))))


@pytest.mark.costly
def test_ledgers_survive_hostile_authors() -> None:
    counts = Counter[str]()
    for seed in range(25):
        try:
            LedgerTrial(random.Random(seed), counts).run(20)
        except BaseException as error:
            error.add_note(f"life {seed}")
            raise
    assert counts.total() == 500
    assert counts["accepted"] > 100
    assert len(counts) > 12, "refusals of many kinds"


@pytest.mark.costly
def test_the_campaign_counts_crashes_and_broken_properties(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(campaign, "LIVES", 2)
    result, deaths = campaign.run_campaign(4 * campaign.UPDATES_PER_TRIAL, 1, 2)
    assert (result.counts.total(), result.failures, deaths) == (4 * campaign.UPDATES_PER_TRIAL, [], [])
    monkeypatch.setattr(acceptance.LedgerTrial, "finish", lambda _: (_ for _ in ()).throw(AssertionError("odd")))
    result, _ = campaign.run_campaign(campaign.UPDATES_PER_TRIAL, 7, 1)
    assert result.failures == [(7, "AssertionError: odd")]
    monkeypatch.setattr(campaign, "live", lambda first, lives: os._exit(11))
    assert campaign.run_campaign(campaign.UPDATES_PER_TRIAL, 7, 1)[1] == [7]


@pytest.mark.parametrize(
    "data",
    [
        encode_update((Block(7, 0, (b"\x28\x01\x01f\x01k\x01" + b"\x75\x01" * 40_000 + b"\x7e",)),)),
        encode_update((Block(9, 0, (b"\x00" + encode_varint(1000),)),)),  # mutes client 9 for ever
        encode_update((Block(9, 0, (b"\x00" + encode_varint(2**32 - 1),)),)),
        encode_update((), (Deletes(9, ((0, 2**32 - 1),)),)),  # deletes all that client 9 wrote
        encode_update((Block(7, 0, (encode_entry(b"\xed\xa0\x80", b"v"),)),)),
        encode_update((Block(7, 0, (encode_entry(b"k", b"v"),), count=2**32),)),
    ],
)
def test_updates_known_to_crash_the_library_are_refused(data: bytes) -> None:
    document = Document(8)
    with pytest.raises(MalformedUpdate):
        document.apply_update(data, author="b.1")
    assert len(document) == 0


def test_a_refused_envelope_leaves_no_segment_behind() -> None:
    """Else a hostile member fills the memory with segments that hold nothing."""
    replica = make_ledger()
    for number in range(5):
        with pytest.raises(BadEnvelope):
            replica.apply_envelope(Envelope(1, SegmentId(3, AUTHOR, number), AUTHOR, 1, b"\x02"))
    assert not replica._segments


@pytest.mark.parametrize(
    "value",
    [
        b"\x96\x01\xa5pause\x01\x91\x00\xa1u\x81\xa1a" + b"\x91" * 3000 + b"\xc0",  # a wish, nested too deeply
        model.encode_fact(CommandFact(1, "pause", 1, [0], "u", {"a": b"x"}))[:-4],
    ],
)
def test_an_unreadable_fact_is_ignored(value: bytes) -> None:
    replica = make_ledger()
    assert apply_facts(replica, ("w|p|0|b.1", value)) == []
    assert replica.heads == {AUTHOR: 1}


@pytest.mark.parametrize("start", [-1, 2**32, 2**62])
def test_a_part_with_an_out_of_range_start_is_ignored(start: int) -> None:
    replica = make_ledger()
    part = model.SubmitPart("t", "k", 1, start, 4, [b"{}"], "a")
    assert apply_facts(replica, ("b|p|0|b.1", model.encode_fact(part))) == []


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("priority", {}),
        ("priority", {"priority": "high"}),
        ("limits", {"limits": 5}),
        ("retry-policy", {}),
        ("replace", {"generation": 1}),
        ("replace", {"spec": b"{}", "generation": float("nan")}),
    ],
)
def test_a_wish_without_its_arguments_changes_nothing_else(kind: str, arguments: dict[str, object]) -> None:
    pause = CommandFact(1, "pause", 1, [0], "u")
    odd_keys: Any = {3: [4]}
    wishes = [
        pause,
        CommandFact(2, kind, 2, [0], "u", arguments),
        CommandFact(2, kind, 2, [0], "u", odd_keys),
    ]
    wanted = merge.merge_commands(wishes)
    assert wanted.paused
    assert (wanted.revision, wanted.priority, wanted.limits, wanted.retry, wanted.spec) == (
        2,
        None,
        None,
        None,
        None,
    )


@pytest.mark.costly
def test_merging_random_facts_is_order_independent() -> None:
    """Wishes and ends as any author may have written them, joined in two orders."""
    for seed in range(150):
        rng = random.Random(seed)
        wishes: list[Any] = []
        ends: list[Any] = []
        for _ in range(8):
            for kind, collected in (("w", wishes), ("d", ends)):
                try:
                    collected.append(model.decode_fact(kind, facts.draw_encoded_fact(rng, kind)))
                except (ValueError, RecursionError):
                    continue
        shuffled = rng.sample(wishes, len(wishes))
        assert repr(merge.merge_commands(wishes)) == repr(merge.merge_commands(shuffled)), f"seed {seed}"
        ended = [shard for each in ends for shard in each.shards]
        for first, second in zip(ended, reversed(ended), strict=True):
            assert repr(merge.pick_shard_outcome(first, second)) == repr(merge.pick_shard_outcome(second, first)), (
                f"seed {seed}"
            )
