"""The notes of a run: what it has chosen, the key that it proposes, and the fields that are null in every row.

A note is no warning: it raises no alert, and `--quiet` hides it. Its parts come from several shards and plugins. So
they are lists in `JobCounts.fields`, under the name of their stream with a suffix, and the view of the run words them.

One shard cannot tell that a field is always null, because another one may bring a value. So each reports the fields
that lack a column (`EMPTY`) and those that have one (`FILLED`), and the note names the difference. Later runs get both
lists in `Job.known`, and do not report them again.

The shards of a list of pages report their `TRIED` and `MATCHED` selectors in the same way. The job that publishes the
run warns of the difference.
"""

import json

from collect_node._plugin.remedies import Phrase, SetOption
from collect_node.grouping import group_pairs
from collect_node.plurals import abbreviate_names
from state.facts import Fields

EMPTY = "\0empty"
FILLED = "\0filled"
CHOICES = "\0choices"
TIMES = "\0times"
PROPOSED_KEY = "\0key"
TRIED = "\0tried"
MATCHED = "\0matched"
_SUFFIXES = (EMPTY, FILLED, CHOICES, TIMES, PROPOSED_KEY, TRIED, MATCHED)
MAX_NAMES = 50
"""The most field names that one note lists."""


def select_source_fields(fields: Fields) -> Fields:
    """Return the entries of `JobCounts.fields` that list a stream's fields, without those that carry a run's notes."""
    return {stream: names for stream, names in fields.items() if not stream.endswith(_SUFFIXES)}


def select_choices(fields: Fields) -> Fields:
    return {key: parts for key, parts in fields.items() if key.endswith(CHOICES)}


def select_selectors(fields: Fields) -> Fields:
    return {key: fields[key] for key in (TRIED, MATCHED) if key in fields}


def list_notes(fields: Fields) -> list[str]:
    """Return the texts of a run's notes, given the merged `JobCounts.fields` of all its shards."""
    return [*_describe_choices(fields), *_describe_proposed_keys(fields), *_describe_empty_fields(fields)]


def _list_streams(fields: Fields, *suffixes: str) -> list[str]:
    return sorted({key.rpartition("\0")[0] for key in fields if key.endswith(suffixes) and fields[key]})


def _describe_choices(fields: Fields) -> list[str]:
    """Return a line such as "rows: results; pages: next; times: updated_at" for each stream."""
    notes = []
    for stream in _list_streams(fields, CHOICES, TIMES):
        parts = list(fields.get(stream + CHOICES, ()))
        if times := fields.get(stream + TIMES):
            parts.append(f"times: {abbreviate_names(times, MAX_NAMES)}")
        line = "; ".join(parts)
        notes.append(f"{stream}: {line}" if stream else line)
    return notes


def _describe_proposed_keys(fields: Fields) -> list[str]:
    proposals = ((fields[stream + PROPOSED_KEY][0], stream) for stream in _list_streams(fields, PROPOSED_KEY))
    notes = []
    for name, streams in group_pairs(proposals).items():
        place = f" of {abbreviate_names(streams)}" if any(streams) else ""
        remedy = Phrase("name-key", f'set key = ["{name}"] in the sink', {"key": name})
        notes.append(f"the field {name}{place} looks like a key; to update rows by it, {remedy}")
    return notes


def _describe_empty_fields(fields: Fields) -> list[str]:
    """Return a note for each stream that has fields without a column."""
    notes = []
    for stream in _list_streams(fields, EMPTY):
        filled = set(fields.get(stream + FILLED, ()))
        names = [name for name in fields[stream + EMPTY] if name not in filled]
        if not names:
            continue

        place = f" of {stream}" if stream else ""
        option = names[0] if names[0].isidentifier() else json.dumps(names[0], ensure_ascii=False)
        notes.append(
            f"fields{place} that are null in every row have no column yet: {abbreviate_names(names, MAX_NAMES)}; each "
            f"gets one with its first value, or if you name its type: {SetOption(f'sink.types.{option}', 'text')}"
        )
    return notes
