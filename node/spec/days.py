"""Recognises a task that loads days, and the runs of it that load the same day.

A *day* is the part of the data that `{due}` selects for one run. It may as well be an hour or a month.
"""

from collections.abc import Callable, Hashable

from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.due import DUE_PLACEHOLDER, DatedText, format_due, get_periodic_schedule, list_filled_texts
from node.spec.streams import is_log_sink
from plugins.catalog.registry import Registry


def loads_days(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether `{due}` selects the rows of each run, and all sinks are tables or folders that keep other days."""
    if not any(map(_chooses_day, list_filled_texts(spec))):
        return False
    return all(_is_table_or_folder(table, registry) for table in spec.sink) and keeps_other_days(spec, registry)


def _chooses_day(dated: DatedText) -> bool:
    """Check whether a text decides which rows a run reads. The option `add_fields` of a source only labels them."""
    return (dated.selects_rows or dated.path[0] == "targets") and "add_fields" not in dated.path


def _is_table_or_folder(table: PluginTable, registry: Registry) -> bool:
    traits = registry.find_sink_traits(table)
    return traits is not None and not (traits.is_append_only or is_log_sink(table, traits))


def keeps_other_days(spec: TaskSpec, registry: Registry) -> bool:
    """Check whether a run leaves the rows of earlier runs in all sinks, except those that it brings again."""
    if any(rule.mode == "replace" for rule in spec.streams.values()):
        return False
    for table in spec.sink:
        traits = registry.find_sink_traits(table)
        cannot_replace = traits is not None and "replace" not in traits.modes
        if not (table.get("mode") in ("append", "upsert") or spec.mode != "full" or cannot_replace):
            return False
    return True


def repeats_rows(spec: TaskSpec) -> bool:
    """Check whether a sink gets the rows of a day twice if that day runs again. The task must keep its other days."""
    return any(table.get("mode") != "upsert" and not table.get("replace_by") for table in spec.sink)


def build_day_key(spec: TaskSpec) -> Callable[[int], Hashable]:
    """Return a function that gives equal keys to the due times for which the task reads the same rows.

    A run by hand at noon, for example, reads the same day as the scheduled run of that morning.
    """
    texts = list_filled_texts(spec)
    deciding = list(filter(_chooses_day, texts)) or texts
    placeholders = sorted({match[0] for dated in deciding for match in DUE_PLACEHOLDER.finditer(dated.text)})
    schedule = get_periodic_schedule(spec)
    return lambda due_ms: tuple(format_due(text, due_ms, spec.timezone, schedule) for text in placeholders)
