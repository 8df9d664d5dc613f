"""Ledgers are rebuilt from a log whose records are out of order or incomplete."""

import itertools
import random

import pytest

from gossip.identity import Boot, NodeId
from state import envelope
from state.envelope import Writer, make_writer
from state.facts import StewardClaim, make_fact_key
from state.ledger import Ledger, SequenceGap
from state.replay import EnvelopeId, LogGap, LogReplayer

SLOT = 3
AUTHORS = [make_writer(NodeId(name), Boot(1)) for name in ("a", "b")]


class LoadedLedger:
    """A ledger that is loaded, and where each applied envelope was kept."""

    def __init__(self) -> None:
        ids = itertools.count(1000)
        self.ledger = Ledger(SLOT, lambda: next(ids))
        self.kept: dict[EnvelopeId, int] = {}
        self.loader: LogReplayer[int] = LogReplayer(self._apply_envelope, self._record_location)

    def _apply_envelope(self, data: bytes) -> EnvelopeId | None:
        item = envelope.decode_envelope(data)
        try:
            self.ledger.apply_envelope(item)
        except SequenceGap:
            return None
        return (item.slot, item.author, item.seq)

    def _record_location(self, name: EnvelopeId, place: int) -> None:
        self.kept.setdefault(name, place)

    def list_waiting(self) -> list[LogGap]:
        return self.loader.list_gaps(lambda _, author: self.ledger.heads.get(Writer(author), 0))


def make_envelopes() -> list[bytes]:
    """Ten of each author."""
    ids = itertools.count(1)
    ledger = Ledger(SLOT, lambda: next(ids))
    encoded = []
    for epoch in range(1, 11):
        for author in AUTHORS:
            produced, _ = ledger.write(author, [(None, make_fact_key("e", author), StewardClaim(epoch=epoch))])
            encoded += [envelope.encode_envelope(item) for item in produced]
    return encoded


def load_in_order() -> LoadedLedger:
    shelf = LoadedLedger()
    for place, data in enumerate(make_envelopes()):
        shelf.loader.replay_record(data, place)
    return shelf


@pytest.mark.parametrize("seed", range(20))
def test_any_order_gives_the_same_ledger(seed: int) -> None:
    expected, items = load_in_order(), make_envelopes()
    order = list(range(len(items))) + random.Random(seed).choices(range(len(items)), k=5)
    random.Random(seed).shuffle(order)
    shelf = LoadedLedger()
    for place in order:
        shelf.loader.replay_record(items[place], place)
    assert shelf.list_waiting() == []
    assert shelf.ledger.heads == expected.ledger.heads
    assert shelf.ledger.hash_content() == expected.ledger.hash_content()
    assert shelf.kept == expected.kept


def test_waiting_envelopes_are_released_when_the_missing_one_arrives() -> None:
    items = make_envelopes()
    shelf = LoadedLedger()
    for place, data in enumerate(items):
        if place != 6:  # a's fourth
            shelf.loader.replay_record(data, place)
    assert shelf.list_waiting() == [LogGap(SLOT, AUTHORS[0], 5, 6)]
    assert shelf.loader.release_deferred_envelopes([(SLOT, AUTHORS[1], 4)]) == []
    shelf.ledger.apply_envelope(envelope.decode_envelope(items[6]))
    assert shelf.loader.release_deferred_envelopes([(SLOT, AUTHORS[0], 4)]) == items[8::2]
    assert shelf.loader.release_deferred_envelopes([(SLOT, AUTHORS[0], 4)]) == []
