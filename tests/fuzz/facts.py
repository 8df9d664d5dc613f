"""Facts of a ledger that no version of this program wrote, under keys that look right."""

import random
from typing import Any

import msgspec
from pyroaring import BitMap

from state import facts as model
from state.envelope import Writer
from tests.fuzz.damage import TEXTS, draw_value, mutate_bytes, mutate_msgpack

SUBMISSIONS = ("p", "q")
ODD_PARTS = ("", "x", "-1", "9" * 30, "9" * 5000, "²", "1_0", " 1", "é", "\x00")


def draw_valid_fact(rng: random.Random, kind: str) -> model.Fact:
    """A fact of this kind as a node could have written it."""
    token = (rng.randint(1, 3), rng.choice("abc"), rng.randint(1, 2))
    state = rng.choice(("running", "failed", "succeeded", "cancelled", "partial", "odd"))
    ended = model.EndedShard("0", token, state, at_ms=1)
    letter = model.LetterFact("i", "0", "s", 1, "sink", "code", "reason", 1, None)
    arguments: dict[str, Any] = rng.choice(
        (
            {},
            {"priority": 3},
            {"limits": {"rate": 1.0}},
            {"retry": {"attempts": 1}},
            {"spec": b"{}", "generation": 1},
            {"origin": "0-submit"},
            {"priority": draw_value(rng)},
            {"generation": draw_value(rng), "spec": draw_value(rng)},
        )
    )
    wish = rng.choice(
        (
            "pause",
            "resume",
            "cancel",
            "delete",
            "priority",
            "limits",
            "retry-policy",
            "replace",
            "run",
            "retry",
            "odd",
        )
    )
    facts: dict[str, model.Fact] = {
        "b": model.SubmitPart("t", "k", 1, rng.choice((0, 2)), 4, [b"{}", b"{}"], "a"),
        "o": model.Outcomes(1, [model.OutcomeGroup(state, BitMap([0, 1]).serialize())]),
        "w": model.CommandFact(rng.randint(0, 3), wish, 1, [rng.randrange(3)], "u", arguments, rng.choice(("", "1-r"))),
        "r": model.RunFact(token, state, 1, 1, published=rng.random() < 0.5),
        "p": model.RunPlan(token, [model.PlannedShard("0", covers=rng.choice((None, (0, 5))))]),
        "q": model.RunProgress({"0": model.ShardProgress(token, "running")}),
        "d": model.FinishedShards([ended]),
        "l": model.LetterList([letter]),
        "x": model.ClearedLetters(["i"]),
        "e": model.StewardClaim(rng.randint(1, 9)),
    }
    return facts[kind]


def draw_key(rng: random.Random, kind: str, author: Writer) -> str:
    submission, index, run = rng.choice(SUBMISSIONS), str(rng.randrange(3)), rng.choice(("0-submit", "1-r"))
    parts: dict[str, list[str]] = {
        "b": [submission, index, author],
        "o": [submission, author, index],
        "w": [submission, index, author],
        "r": [submission, index, run, author],
        "p": [submission, index, run, author],
        "q": [submission, index, run, author],
        "d": [submission, index, run, author, index],
        "l": [submission, index, run, author, index],
        "x": [submission, index, run, author, index],
        "e": [author],
    }
    key_parts = parts[kind]
    if rng.random() < 0.15:
        key_parts[rng.randrange(len(key_parts))] = rng.choice(ODD_PARTS)
    if rng.random() < 0.05:
        key_parts = key_parts[: rng.randrange(len(key_parts) + 1)]
    return model.make_fact_key(kind, *key_parts)


def draw_fact(rng: random.Random, author: Writer) -> tuple[str, bytes]:
    """Return a key and its value, which may be valid, corrupted or arbitrary bytes."""
    kind = rng.choice("bowrpqdlxe")
    return draw_key(rng, kind, author), draw_encoded_fact(rng, kind)


def draw_encoded_fact(rng: random.Random, kind: str) -> bytes:
    encoded = model.encode_fact(draw_valid_fact(rng, kind)) if kind != "o" else _draw_outcomes(rng)
    match rng.randrange(8):
        case 0:
            encoded = mutate_bytes(rng, encoded)
        case 1:
            encoded = msgspec.msgpack.encode(draw_value(rng))
        case 2:
            encoded = rng.choice(TEXTS).encode()
        case 3 | 4 | 5:
            encoded = mutate_msgpack(rng, encoded)
        case _:
            pass
    return encoded


def _draw_outcomes(rng: random.Random) -> bytes:
    """Return outcomes whose bitmap may be damaged, or claim four billion tasks. A third-party library parses it."""
    bits = BitMap(rng.sample(range(5), 2)).serialize()
    if rng.random() < 0.5:
        big = BitMap()
        big.add_range(rng.choice((0, 2**16, 2**31, 2**32 - 2**16)), 2**32)
        big.run_optimize()
        bits = rng.choice((bits, big.serialize(), BitMap(range(0, 20_000, 3)).serialize()))
        bits = mutate_bytes(rng, bits) if rng.random() < 0.7 else bits
    return model.encode_fact(model.Outcomes(1, [model.OutcomeGroup("succeeded", bits)]))
