"""The fields that are null in every row of a run, and so have no column in a sink.

One shard cannot tell, because another one may bring a value. So each reports the fields that lack a column (`EMPTY`)
and those that have one (`FILLED`), and the view of the run names the difference. Both lists are part of
`JobCounts.fields`, under the name of their stream with a suffix. Later runs get them in `Job.known`, and do not report
them again.
"""

import json

from collect_node.plugin.remedies import SetOption
from collect_node.plurals import abbreviate_names
from state.facts import Fields

EMPTY = "\0empty"
FILLED = "\0filled"
MAX_NAMES = 50
"""The fields that one warning names."""


def select_source_fields(fields: Fields) -> Fields:
    """Return only the fields that the transforms have found, without the lists of `EMPTY` and `FILLED` fields."""
    return {stream: names for stream, names in fields.items() if not stream.endswith((EMPTY, FILLED))}


def describe_empty_fields(fields: Fields) -> list[str]:
    """Return a warning for each stream that has fields without a column. `fields`: those of all shards of a run."""
    warnings = []
    for stream in (key.removesuffix(EMPTY) for key in fields if key.endswith(EMPTY)):
        filled = set(fields.get(stream + FILLED, ()))
        names = [name for name in fields[stream + EMPTY] if name not in filled]
        if not names:
            continue

        place = f" of {stream}" if stream else ""
        option = names[0] if names[0].isidentifier() else json.dumps(names[0], ensure_ascii=False)
        warnings.append(
            f"fields{place} that are null in every row have no column yet: {abbreviate_names(names, MAX_NAMES)}; each "
            f"gets one with its first value, or if you name its type: {SetOption(f'sink.types.{option}', 'text')}"
        )
    return warnings
