"""Chooses the dead letters that a user replays or discards, and applies the user's corrections."""

import itertools
from decimal import Decimal
from typing import Any

import msgspec

from collect_node.grouping import group_pairs
from collect_node.plugin import Source
from collect_node.schema.tasks import REPLAY_RUN_KIND, UNFINISHED_RUN, explain_reload
from node.base.problems import build_refusal
from node.core.letter_causes import explain_letters
from node.core.scheduling.dead_letters import hide_record, restore_hidden_values
from node.core.scheduling.due_times import find_run_due_ms
from node.core.scheduling.past import is_starting_over
from node.core.scheduling.run_start import OUTDATED_REPLAY
from node.core.task_view import TaskReader
from node.execution.host.change_rules import can_replay_letters
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.runs import captures_changes, is_unpublished
from node.services.tasks.queries.read import format_task_ref
from node.services.tasks.storage.store import name_run
from node.spec.tenant_grants import UPSTREAM
from plugins.catalog.registry import Registry
from state import merge
from state.commands import Command, ReplayLetters
from state.envelope import chunk_by_size

MAX_REPLAY_BYTES = 512 << 10
"""Maximum bytes of records in one run of a replay. They travel as one fact, and a fact may not exceed 1 MiB."""


def check_replay(reader: TaskReader, registry: Registry) -> None:
    """Raise Refused if a replay would take the place of the published records. A queue or a webhook keeps them."""
    if captures_changes(reader, registry) and not can_replay_letters(reader.effective.spec, registry):
        ref = (reader.submission.tenant == "default" and reader.submission.name) or str(reader.id)
        raise build_refusal(409, "mirror", f"a replay could overwrite newer rows of the copy; {explain_reload(ref)}")
    can_replace = not all(registry.get_sink_traits(table).is_append_only for table in reader.effective.spec.sink)
    if can_replace and is_starting_over(reader.live_task, reader.effective.generation):
        raise build_refusal(409, "starts-over", OUTDATED_REPLAY)


def require_finished_run(reader: TaskReader, letters: list[dict[str, Any]], registry: Registry) -> None:
    """Raise Refused if one of these dead letters is from a run that must be retried first.

    The replay would be published in the place of that run, whose other rows would then be missing. And a later run
    would store the replayed rows a second time.
    """
    spec = reader.effective.spec
    source = registry.find_source(spec.source["plugin"]) or Source
    # Queues and logs give no row again. Each target, and each commit of a site, is published by itself.
    if not source.replayable or source.captures_changes or spec.has_target_scopes or spec.tenant == UPSTREAM:
        return

    runs = [run for run in reader.list_runs() if run.id not in reader.live_task.replay_runs]
    unfinished = {run.id for run in itertools.takewhile(lambda run: is_unpublished(reader, run), reversed(runs))}
    chosen = {letter["id"] for letter in letters}
    if any(run in unfinished and letter.id in chosen for run, letter in merge.list_dead_letters(reader.facts)):
        ref = format_task_ref(reader.describe_task())
        raise build_refusal(
            409,
            UNFINISHED_RUN,
            f"the run that rejected these rows has not stored its other rows; remove the cause of its failure, "
            f"finish it with `collect task retry {ref}`, and then replay the dead letters that are left",
        )


def choose_letters(reader: TaskReader, options: ControlOptions) -> list[dict[str, Any]]:
    """Choose the dead letters to replay: the given ones that are still listed, possibly edited, or those that match."""
    listed = [letter for _, letter in merge.list_dead_letters(reader.facts)]
    if options.letters:
        records = {letter.id: letter for letter in listed}
        # The user has corrected the record as it was shown, without its hidden values, so these are put back.
        given = _index_corrections(options.letters)
        letters = [
            {
                "id": name,
                "record": restore_hidden_values(records[name], _correct_record(hide_record(records[name]), item)),
            }
            for name, item in given.items()
            if name in records
        ]
    else:
        codes = set(options.codes or ())
        ids = set(options.ids or ())
        selected = [letter for letter in listed if not codes or letter.code in codes]
        letters = [{"id": letter.id, "record": letter.record} for letter in selected if not ids or letter.id in ids]

    if not letters:
        raise build_refusal(409, "no-letters", "no dead letter of this task matches; `errors` lists them")
    return letters


def build_replay_commands(reader: TaskReader, letters: list[dict[str, Any]], run_key: str) -> list[Command]:
    """Build the commands that replay these dead letters, in as many consecutive runs as their size requires.

    The last run has the key of the request, so a client that waits for it waits for all. It also answers for the
    others, because a replay is partial while any dead letter of the task is left.

    Raises:
        Refused: If a corrected record is too large for a run of its own.

    """
    days = _group_by_due_time(reader, letters)
    *earlier, last = (part for day in days for part in chunk_by_size(day, _measure_letter, MAX_REPLAY_BYTES))
    if not earlier:
        return [ReplayLetters(name_run(REPLAY_RUN_KIND, reader, run_key), last)]

    commands: list[Command] = []
    for number, part in enumerate([*earlier, last], 1):
        key = run_key if part is last else f"{run_key}|{number}"
        # These runs have the same revision, so the number in their ids decides their order.
        commands.append(ReplayLetters(name_run(f"{REPLAY_RUN_KIND}{number:05}", reader, key), part))
    return commands


def _group_by_due_time(reader: TaskReader, letters: list[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """Give the dead letters of each due time a replay of their own, because transforms and steps may use `{due}`."""
    if not reader.effective.uses_due:
        return [letters]
    runs = {letter.id: run for run, letter in merge.list_dead_letters(reader.facts)}
    due_times = {run: find_run_due_ms(reader.live_task, run) for run in set(runs.values())}
    return list(group_pairs((due_times.get(runs.get(letter["id"], "")), letter) for letter in letters).values())


def _measure_letter(letter: dict[str, Any]) -> int:
    """Return the bytes of a dead letter in a replay. Raises Refused if no replay can hold it."""
    size = len(msgspec.json.encode(letter))
    if size > MAX_REPLAY_BYTES:
        problem = f"the corrected row of {letter['id']} has {size >> 10} KiB"
        remedy = f"shorten it to less than {MAX_REPLAY_BYTES >> 10} KiB"
        raise build_refusal(413, "too-many-letters", f"{problem}; {remedy}")
    return size


def _index_corrections(items: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the given dead letters by id, so that none is written twice. Raises Refused if two of one id differ."""
    by_id: dict[str, dict[str, Any]] = {}
    for item in items:
        name = item.get("id")
        if isinstance(name, str) and by_id.setdefault(name, item) != item:
            raise build_refusal(409, "letter", f"{name[:64]} is given twice with different values; give it once")
    return by_id


def _correct_record(stored: Any, correction: dict[str, Any]) -> Any:
    """Return the record to replay: the given one, or the stored one with the fields of `set`. Raises Refused."""
    record = correction.get("record", stored)
    fields = correction.get("set")
    if "json" in correction:
        try:
            record = msgspec.json.Decoder(float_hook=_parse_exact_float).decode(str(correction["json"]))
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise build_refusal(409, "letter", f"`json` of {correction['id']} is not valid: {error}") from None
        require_storable_numbers(record)

    if fields is None:
        return record
    if not (isinstance(record, dict) and isinstance(fields, dict)) or record.keys() == {"truncated", "bytes"}:
        raise build_refusal(
            409,
            "letter",
            f"`set` and the row of {correction['id']} must both have fields; send the whole corrected `record` instead",
        )
    return record | fields


def _parse_exact_float(text: str) -> float:
    number = float(text)
    if Decimal(repr(number)) != Decimal(text):
        raise ValueError(f"the number {text[:64]} would be rounded; write it in quotes")
    return number


def require_storable_numbers(letters: object) -> None:
    try:
        msgspec.msgpack.encode(letters)
    except OverflowError:
        raise build_refusal(409, "letter", "a row has an integer of more than 64 bits; write it in quotes") from None


def choose_discarded_letters(reader: TaskReader, options: ControlOptions) -> set[str]:
    """Return the ids of the dead letters to delete. Raises Refused if a selection matches none."""
    if options.ids is None and not options.cause:
        return merge.collect_letter_ids(reader.facts)

    cause = options.cause
    ids = set(options.ids or ())
    selects_only_by_cause = bool(cause) and not ids
    letters = explain_letters(
        letter for letter in reader.list_dead_letters() if selects_only_by_cause or letter.id in ids
    )
    chosen = {letter.id for letter in letters if not cause or letter.cause == cause}
    if not chosen:
        raise build_refusal(409, "no-letters", "no dead letter of this task matches; `errors` lists them")
    return chosen
