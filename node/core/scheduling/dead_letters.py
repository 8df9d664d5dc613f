"""Dead letters as facts: their ids, and which of them a replay clears or revises."""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from node.core.protocol.jobs import AFTER_ALL_TRANSFORMS, NOT_AN_OBJECT, DeadLetter
from node.spec.targets import is_failed_entry
from state import merge
from state.entries import TaskFacts
from state.envelope import chunk_by_size
from state.facts import HIDDEN_VALUE, WHOLE_RECORD, LetterFact, split_shard_key
from state.merge import RunRequest

MAX_LETTER_BYTES = 256 << 10
"""Approximate bytes of dead letters in one fact. A larger record is cut to the beginning of its JSON."""


def derive_letter_id(run: str, shard: str, position: object) -> str:
    """Return the id of a dead letter. The same record of a run always gets the same id."""
    text = json.dumps([run, shard, position], sort_keys=True, default=str)
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def build_letter_facts(run: str, reported: Iterable[DeadLetter], attempt: int, at_ms: int) -> list[LetterFact]:
    """Convert the dead letters that a job has reported into their stored form."""
    return [
        LetterFact(
            id=derive_letter_id(run, letter.shard, letter.digest or letter.position),
            shard=letter.shard,
            stream=letter.stream,
            position=letter.position,
            step=letter.step,
            code=letter.code,
            reason=letter.reason,
            at_ms=at_ms,
            record=letter.record,
            attempts=attempt,
            types=letter.types,
            hidden=letter.hidden,
        )
        for letter in reported
    ]


def chunk_letters(letters: Iterable[LetterFact]) -> Iterator[list[LetterFact]]:
    """Split the dead letters into chunks that each fit into one fact."""
    return chunk_by_size(
        map(_truncate_record, letters),
        lambda letter: len(msgspec.json.encode([letter.record, letter.types])),
        MAX_LETTER_BYTES,
    )


def _truncate_record(letter: LetterFact) -> LetterFact:
    record = msgspec.json.encode(letter.record)
    if len(record) <= MAX_LETTER_BYTES:
        return letter
    hidden = letter.hidden and ["truncated"]
    head = record[: MAX_LETTER_BYTES // 4].decode(errors="replace")
    return msgspec.structs.replace(letter, record={"truncated": head, "bytes": len(record)}, types="", hidden=hidden)


def hide_record(letter: LetterFact) -> Any:
    """Return the record of a dead letter as it is shown: without the values that the task hides."""
    if not letter.hidden:
        return letter.record
    if WHOLE_RECORD in letter.hidden or not isinstance(letter.record, dict):
        return HIDDEN_VALUE
    return {name: HIDDEN_VALUE if name in letter.hidden else value for name, value in letter.record.items()}


def hide_position(letter: LetterFact) -> Any:
    """Return the position of a dead letter as it is shown to users.

    If the task hides values, the first part is left out, because it may be the key of a row.
    """
    if letter.hidden is None or not isinstance(letter.position, list | tuple):
        return letter.position
    return [None, *letter.position[1:]]


def restore_hidden_values(letter: LetterFact, edited: Any) -> Any:
    """Return a record that a user has sent back, with the stored values where it still has `HIDDEN_VALUE`."""
    if not letter.hidden:
        return edited
    if not (isinstance(edited, dict) and isinstance(letter.record, dict)):
        return letter.record if edited == HIDDEN_VALUE else edited
    unchanged = [name for name in letter.hidden if edited.get(name) == HIDDEN_VALUE and name in letter.record]
    return edited | {name: letter.record[name] for name in unchanged}


def get_stored_letters(facts: TaskFacts, run: str) -> Collection[LetterFact]:
    """Return the dead letters of a run that are in the ledger, except its new versions of those of other runs."""
    letters = facts.runs[run].letters.values() if run in facts.runs else ()
    return [letter for letter in letters if not letter.origin]


def find_superseded_letter_ids(facts: TaskFacts, run: str, root: str, streams: Collection[str]) -> list[str]:
    """Return the ids of the dead letters of other runs that a full run makes obsolete.

    A full run replaces what earlier runs wrote, and has read the same records again. Replaying their dead letters too
    would write these records twice. The dead letters of its own retries stay.

    Args:
        facts: The facts of the task.
        run: The id of the full run.
        root: The id of the run that it retries, or else its own id.
        streams: The streams that it has replaced.

    """
    roots = {}
    for name, other in facts.runs.list_unsettled():
        fact = merge.pick_run_fact(other.facts)
        roots[name] = fact.origin if fact and fact.origin else name

    superseded = []
    for name, letter in merge.list_dead_letters(facts):
        is_of_other_run = name != run and roots.get(name, name) != root
        if is_of_other_run and split_shard_key(letter.shard)[0] in streams:
            superseded.append(letter.id)
    return superseded


def list_pending_letters(request: RunRequest, facts: TaskFacts, stream: str = "") -> list[dict[str, object]]:
    """Return the dead letters of a replay request that are neither erased nor replayed by now.

    If `stream` is given, only the dead letters of that stream are returned.
    """
    listed = _map_letter_streams(facts)
    return [item for item in request.letters if item.get("id") in listed and stream in ("", listed[item["id"]])]


def list_replayed_streams(request: RunRequest, facts: TaskFacts) -> set[str]:
    """Return the streams that have dead letters in a replay."""
    listed = _map_letter_streams(facts)
    return {listed[item["id"]] for item in request.letters if item.get("id") in listed}


def _map_letter_streams(facts: TaskFacts) -> dict[str, str]:
    """Map the id of each dead letter to the stream in its shard key or, if that key has none, to its own `stream`."""
    return {
        letter.id: split_shard_key(letter.shard)[0] or letter.stream for _, letter in merge.list_dead_letters(facts)
    }


def list_replay_records(request: RunRequest, facts: TaskFacts, stream: str = "") -> tuple[object, ...]:
    """Return one entry for each dead letter of the request, in order: its record, or None if it is to be skipped.

    A dead letter is skipped if it is erased, already replayed, or of another stream than a given `stream`. The None
    keeps the numbers of the others, which are the replay's checkpoints, equal in every attempt. A record that is itself
    null is returned as the text "null".
    """
    waiting = {item["id"] for item in list_pending_letters(request, facts, stream)}
    return tuple(_get_record(letter) if letter.get("id") in waiting else None for letter in request.letters)


def _get_record(letter: dict[str, Any]) -> object:
    return "null" if letter["record"] is None else letter["record"]


def count_passed_transforms(request: RunRequest, facts: TaskFacts) -> tuple[int, ...]:
    """Count, for each dead letter of a replay, how many transforms have changed its record already.

    The second part of a position is the number of the step that set the record aside: the source is 0, the first
    transform 1. A record that a sink has refused has passed them all, including the transforms of its table.
    """
    steps = {
        letter.id: AFTER_ALL_TRANSFORMS if letter.step.startswith("sink ") else _parse_step_number(letter.position)
        for _, letter in merge.list_dead_letters(facts)
    }
    return tuple(max(0, steps.get(item.get("id", ""), 0) - 1) for item in request.letters)


def list_letter_types(request: RunRequest, facts: TaskFacts) -> tuple[str, ...]:
    """Return the `DeadLetter.types` of each dead letter of a replay: the types that its JSON form does not show."""
    stored = {letter.id: letter.types for _, letter in merge.list_dead_letters(facts)}
    return tuple(stored.get(item.get("id", ""), "") for item in request.letters)


def list_letter_runs(request: RunRequest, facts: TaskFacts) -> tuple[str, ...]:
    """Return the run that has rejected each dead letter of a replay."""
    runs = {letter.id: run for run, letter in merge.list_dead_letters(facts)}
    return tuple(runs.get(item.get("id", ""), "") for item in request.letters)


def _parse_step_number(position: object) -> int:
    match position:
        case [_, int(step), _]:
            return step
        case _:
            return 0


def split_replayed_letters(
    request: RunRequest, reported: Iterable[DeadLetter]
) -> tuple[dict[str, DeadLetter], list[DeadLetter]]:
    """Return the first rejection of each dead letter that has failed again in a replay, by id, and the new letters.

    A position begins with the number of the replayed letter, from 1. New dead letters arise only if a letter stood for
    a failed target, which was now read, and some of its rows were rejected. That letter does not count as failed again,
    because the target's other rows are stored.
    """
    originals = request.letters
    rejections: dict[str, DeadLetter] = {}
    new_letters = []
    for letter in reported:
        index = letter.position[0] if isinstance(letter.position, list | tuple) else letter.position
        if not (isinstance(index, int) and 1 <= index <= len(originals)):
            continue
        original = originals[index - 1]
        if is_failed_entry(original.get("record")) and not is_failed_entry(letter.record):
            new_letters.append(letter)
        else:
            rejections.setdefault(str(original.get("id", "")), letter)
    return rejections, new_letters


def revise_letters(
    request: RunRequest, facts: TaskFacts, rejections: Mapping[str, DeadLetter], at_ms: int
) -> Iterator[LetterFact]:
    """Yield a new version of each dead letter that a replay has rejected with another record or for another reason.

    It has the record as the user has corrected it, not as the transforms of the replay have left it, and it keeps its
    `step`. Otherwise the same correction, sent once more, would skip those transforms and their masks.
    """
    records = {item.get("id"): item.get("record") for item in request.letters}
    for run, letter in merge.list_dead_letters(facts):
        rejection = rejections.get(letter.id)
        if rejection is None or rejection.code == NOT_AN_OBJECT:  # the first reason says why it could not be parsed
            continue
        record = records[letter.id]
        if (record, rejection.code, rejection.reason) != (letter.record, letter.code, letter.reason):
            yield msgspec.structs.replace(
                letter, record=record, hidden=_list_hidden_fields(letter, record), code=rejection.code,
                reason=rejection.reason, at_ms=at_ms, origin=run, last_step=rejection.step,
            )  # fmt: skip


def _list_hidden_fields(letter: LetterFact, corrected: Any) -> list[str] | None:
    """Hide also the fields that a correction has added, if a transform that may mask them is still to come."""
    if letter.hidden is None or letter.step.startswith("sink ") or not isinstance(corrected, dict):
        return letter.hidden
    known = {*letter.hidden, *(letter.record if isinstance(letter.record, dict) else ())}
    return [*letter.hidden, *(name for name in corrected if name not in known)]
