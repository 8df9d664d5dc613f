"""Dead letters as facts: their ids, and which of them a replay clears."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import msgspec

from node.core.protocol.jobs import DeadLetter
from state import merge
from state.entries import TaskFacts
from state.envelope import chunk_by_size
from state.facts import Letter
from state.merge import Request

PORTION = 256 << 10
"""Approximate bytes of dead letters in one fact. A larger record is cut to the beginning of its JSON."""


def letter_id(run: str, shard: str, position: object) -> str:
    """The id of a record that was set aside. Setting the same record of a run aside again gives the same id."""
    text = json.dumps([run, shard, position], sort_keys=True, default=str)
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def letters_from(run: str, reported: Iterable[DeadLetter], attempt: int, at_ms: int) -> list[Letter]:
    """The dead letters that a run over a source reported."""
    return [
        Letter(
            id=letter_id(run, letter.shard, letter.digest or letter.position),
            shard=letter.shard,
            stream=letter.stream,
            position=letter.position,
            step=letter.step,
            code=letter.code,
            reason=letter.reason,
            at_ms=at_ms,
            record=letter.record,
            attempts=attempt,
        )
        for letter in reported
    ]


def in_facts(letters: Iterable[Letter]) -> Iterator[list[Letter]]:
    """Divide the dead letters into portions of one fact each."""
    return chunk_by_size(map(_shortened, letters), _size, PORTION)


def _size(letter: Letter) -> int:
    return len(msgspec.json.encode(letter.record))


def _shortened(letter: Letter) -> Letter:
    record = msgspec.json.encode(letter.record)
    if len(record) <= PORTION:
        return letter
    head = record[: PORTION // 4].decode(errors="replace")
    return msgspec.structs.replace(letter, record={"truncated": head, "bytes": len(record)})


def stored(facts: TaskFacts, run: str) -> Collection[Letter]:
    """The dead letters of a run that are in the ledger."""
    return facts.runs[run].letters.values() if run in facts.runs else ()


def superseded(facts: TaskFacts, run: str, root: str) -> list[str]:
    """Ids of the dead letters that a full run makes obsolete: those from other runs, except its earlier attempts.

    `root`: the run that `run` retries, or `run` itself. A full run replaces what earlier runs wrote, and has read the
    same records again. Replaying their dead letters too would write these records twice.
    """
    roots = {
        name: (fact.origin if (fact := merge.run_fact(run.facts)) else "") or name for name, run in facts.runs.items()
    }
    return [letter.id for name, letter in merge.letters_of(facts) if name != run and roots.get(name, name) != root]


def left(request: Request, facts: TaskFacts) -> list[dict[str, object]]:
    """The dead letters of a replay that are still listed. Another replay may have cleared some of them."""
    listed = {letter.id for _, letter in merge.letters_of(facts)}
    return [item for item in request.letters if item.get("id") in listed]


def records(request: Request, facts: TaskFacts) -> tuple[object, ...]:
    """The records that an executor replays, in the order of the request. None takes the place of a dead letter that was
    cleared.

    So each dead letter keeps its number, which is its position, in every attempt. A record that is null is sent as the
    text "null".
    """
    waiting = {item["id"] for item in left(request, facts)}
    letters = request.letters
    return tuple(_get_record(letter) if letter.get("id") in waiting else None for letter in letters)


def _get_record(letter: dict[str, Any]) -> object:
    return "null" if letter["record"] is None else letter["record"]


def passed(request: Request, facts: TaskFacts) -> tuple[int, ...]:
    """For each dead letter of a replay, how many transforms have changed its record already.

    The second part of a position is the number of the step that set the record aside: the source is 0, the first
    transform 1. If there are no transforms, the first sink is 1.
    """
    steps = {letter.id: _step(letter.position) for _, letter in merge.letters_of(facts)}
    return tuple(max(0, steps.get(item.get("id", ""), 0) - 1) for item in request.letters)


def _step(position: object) -> int:
    match position:
        case [_, int(step), _]:
            return step
        case _:
            return 0


def replayed(request: Request, reported: Iterable[DeadLetter]) -> set[str]:
    """Ids of the dead letters that a replay set aside again. Their positions are their numbers, from 1."""
    originals, again = request.letters, set()
    for letter in reported:
        index = letter.position[0] if isinstance(letter.position, list | tuple) else letter.position
        if isinstance(index, int) and 1 <= index <= len(originals):
            again.add(str(originals[index - 1].get("id", "")))
    return again
