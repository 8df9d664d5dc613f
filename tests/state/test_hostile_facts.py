"""Unusable facts are ignored when they are read, so that they cannot break a list or a steward."""

from typing import Any

import msgspec
import pytest

from node.spec.edits import apply_spec_changes
from node.spec.effective import validate_fact
from sharding.ownership import NO_TOKEN
from state import facts as model
from state import merge
from state.document import Document
from state.envelope import VERSION, Envelope, SegmentId, Writer, get_writer_boot
from state.facts import LOST_SPEC, CommandFact, EndedShard, Fact, FinishedShards, RunFact, StewardClaim, SubmitPart
from state.ledger import Ledger

EVIL = Writer("b.1")
SPEC = b'{"source":{"plugin":"csv","path":"x"},"sink":[{"plugin":"jsonl","path":"y"}]}'
PART = SubmitPart("t", "k", 1, 0, 2, [SPEC, SPEC], "b")


def apply_facts(*facts: tuple[str, Fact], by: Writer = EVIL) -> tuple[Ledger, list[str]]:
    """Return a ledger that has applied the author's facts, and the keys that it accepted."""
    document, reader = Document(1), Ledger(3, lambda: 2, validate_fact)
    seen = []
    for seq, (key, fact) in enumerate(facts, 1):
        update = document.set({key: model.encode_fact(fact)}, author=by)
        changes = reader.apply_envelope(Envelope(VERSION, SegmentId(3, by, 1), by, seq, update))
        seen += [key for key, _ in changes or ()]
    return reader, seen


def make_part(**changes: Any) -> SubmitPart:
    return msgspec.structs.replace(PART, **changes)


@pytest.mark.parametrize(
    ("key", "fact"),
    [
        ("b|p|0|b.1", make_part(specs=[SPEC, b"{}"])),
        ("b|p|0|b.1", make_part(specs=[SPEC, b"x"])),
        ("b|p|0|b.1", make_part(specs=[SPEC, b"[" * 50_000])),
        ("b|p|0|b.1", make_part(specs=[SPEC, b"\xff"])),
        ("b|p|0|b.1", make_part(specs=[SPEC[:-1] + b',"priority":"x"}'])),
        ("b|p|0|b.1", make_part(start=-1)),
        ("b|p|0|b.1", make_part(created_ms=1 << 62)),
        ("w|p|1|b.1", CommandFact(1, "pause", 1, [-1])),
        ("w|p|1|b.1", CommandFact(1, "pause", 1, [], bits=b"no bitmap")),
        ("w|p|1|b.1", CommandFact(1, "pause", 1, [1 << 32])),
        ("w|p|1|b.1", CommandFact(1 << 63, "pause", 1, [0])),
        ("w|p|1|b.1", CommandFact(1, "replace", 1, [0], arguments={"spec": b"x"})),
        ("w|p|1|b.1", CommandFact(1, "limits", 1, [0], arguments={"limits": {"rate": "x"}})),
        ("r|p|-1|0-submit|b.1", RunFact((1, "b", 1), "running", 1, 1)),
        ("r|p|9999999999|0-submit|b.1", RunFact((1, "b", 1), "running", 1, 1)),
        ("r|p|0|0-submit|b.1", RunFact((-1, "b", 1), "running", 1, 1)),
        ("r|p|0|0-submit|b.1", RunFact((1, "b", 1), "running", 1, 1, finished_ms=1 << 52)),
        ("d|p|0|0-submit|b.1|0", FinishedShards([EndedShard("s", (1, "b", 1 << 60), "done")])),
        ("e|b.1", StewardClaim(1 << 62)),
    ],
)
def test_unusable_facts_are_ignored(key: str, fact: Fact) -> None:
    """Each listing, and `collect cluster`, was answered 500 from then on, after restarts too."""
    ledger, seen = apply_facts((key, fact))
    assert seen == []
    assert ledger.get_claim() == NO_TOKEN
    assert not any(submission.parts or submission.tasks for submission in ledger.submissions.values())


@pytest.mark.parametrize("boot", ["x", "", "-1", "99999999999999999999"])
def test_a_claim_without_a_valid_boot_is_ignored(boot: str) -> None:
    author = Writer(f"b.{boot}")
    ledger, seen = apply_facts((f"e|{author}", StewardClaim(1)), by=author)
    assert (seen, ledger.get_claim()) == ([], NO_TOKEN)
    with pytest.raises(ValueError, match=r"boot|invalid literal"):
        get_writer_boot(author)


def test_usable_facts_are_applied() -> None:
    wish = CommandFact(1, "limits", 1, [0, (1 << 32) - 1], arguments={"limits": {"rate": 5.0}})
    keys = ("b|p|0|b.1", "w|p|1|b.1", "e|b.1")
    ledger, seen = apply_facts(*zip(keys, (PART, wish, StewardClaim(1 << 53)), strict=True))
    assert seen == list(keys)
    assert ledger.get_spec("p", 1) == SPEC


@pytest.mark.parametrize("later", [make_part(specs=[b"x", b"y"]), make_part(specs=[SPEC]), make_part(count=-1)])
def test_a_part_that_its_author_spoils_later_leaves_tasks_that_can_be_read(later: SubmitPart) -> None:
    ledger, seen = apply_facts(("b|p|0|b.1", PART), ("b|p|0|b.1", later))
    assert "b|p|0|b.1" in seen
    assert ledger.get_spec("p", 1) == LOST_SPEC
    assert apply_spec_changes(LOST_SPEC, merge.DEFAULT_DESIRED).spec.source["plugin"] == "lost"
    with pytest.raises(KeyError):
        ledger.get_spec("p", 2)
