"""Finds the gaps between all ranges that a task was given, and the range with which it collects some of them."""

from collections.abc import Iterator
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node._data.spelling import spell_exactly_like
from collect_node._data.text_times import has_zone
from collect_node.schema.spec import RangeSpec
from collect_node.schema.tasks import Coverage, ProblemItem
from node.base.problems import Refused, build_refusal
from node.core.scheduling.stream_state import apply_given_cursors, collect_stream_states
from node.core.task_view import TaskReader
from node.spec.effective import decode_spec
from node.spec.masks import conceal_cursor
from node.spec.rules import localize_bound
from state.commands import ReplaceSpec, decode_command
from state.coverage import find_gaps, merge_ranges


def _collect_stream_cursors(reader: TaskReader) -> dict[str, Any]:
    """Return the cursors that the streams have reached since the task last started over or was reloaded."""
    desired = reader.desired
    cursors = {}
    for name, state in sorted(apply_given_cursors(collect_stream_states(reader.facts), desired).items()):
        plan = state.plan
        is_outdated = plan.task_generation != reader.effective.generation or plan.reload < desired.cursor_revision
        if name and state.cursor is not None and not is_outdated:
            cursors[name] = conceal_cursor(reader.effective.spec, name, ordering.unwrap_cursor(state.cursor))
    return cursors


def describe_coverage(reader: TaskReader) -> Coverage:
    """Return the coverage of a task, with its `span` and what is `missing` in it."""
    coverage = reader.compute_coverage()
    coverage.streams = _collect_stream_cursors(reader)
    if coverage.wanted is None:
        return coverage

    domain = ordering.get_domain(coverage.wanted[0])
    ranges = [coverage.wanted, *coverage.covered, *_list_earlier_ranges(reader)]
    bounds = [bound for part in ranges for bound in part if ordering.get_domain(bound) == domain]
    low, *_, high = sorted(bounds, key=lambda bound: ordering.to_sort_key(bound) or ())
    covered = [(start, end) for start, end in coverage.covered]
    coverage.span = [low, high]
    coverage.missing = [list(gap) for gap in find_gaps([(low, high)], covered, ordering.to_sort_key)]
    return coverage


def _list_earlier_ranges(reader: TaskReader) -> Iterator[list[Any]]:
    """Yield the ranges that the task has had since it last started over, or since a user last edited its range."""
    sections = [decode_spec(reader.raw_spec).range]
    for fact in sorted(reader.facts.commands, key=lambda fact: (fact.revision, fact.at_ms)):
        if fact.kind == ReplaceSpec.kind and isinstance(command := decode_command(fact), ReplaceSpec):
            section = decode_spec(command.spec).range
            if command.added_generations or (command.edited and section != sections[-1]):
                sections.clear()
            sections.append(section)
    return ([section.from_, section.to] for section in sections if section is not None)


def _build_bound_refusal(name: str, detail: str) -> Refused:
    return build_refusal(409, "range", detail, errors=[ProblemItem(pointer=f"/{name}", message=detail)])


def choose_backfill_range(reader: TaskReader, low: Any, high: Any) -> RangeSpec:
    """Return the widest range whose gaps all lie between `low` and `high`. Raises Refused.

    It includes the collected parts on both sides, so that later runs still find records that arrive late in them.
    """
    if (section := reader.effective.spec.range) is None:
        raise build_refusal(409, "no-range", 'only a task with mode = "range" can be backfilled')
    if has_zone(section.from_):  # otherwise the coverage of the task is in local times too
        low = localize_bound(low, reader.effective.spec.source)
        high = localize_bound(high, reader.effective.spec.source)

    for name, word, bound in (("from", "start", low), ("to", "end", high)):
        if ordering.get_domain(bound) != ordering.get_domain(section.from_):
            example = f"values of {section.field} are like {section.from_!r}"
            raise _build_bound_refusal(name, f"the {word} is {bound!r:.100}, but {example}")
    try:
        start, end = ordering.parse_bounds(low, high)
        ordering.split_range(low, high, section.step)
    except ValueError as error:
        raise _build_bound_refusal("to", str(error)) from None

    chosen = ordering.from_sort_key(start), ordering.from_sort_key(end)
    covered = [(part[0], part[1]) for part in reader.compute_coverage().covered]
    if start == end or not find_gaps([chosen], covered, ordering.to_sort_key):
        raise build_refusal(409, "collected", f"nothing is missing from {chosen[0]} to {chosen[1]}")

    joined = merge_ranges([chosen, *covered], ordering.to_sort_key)
    from_, to = next(part for part in joined if not find_gaps([chosen], [part], ordering.to_sort_key))
    if reader.live_task.recurring and find_gaps([(section.from_, section.to)], [(from_, to)], ordering.to_sort_key):
        raise build_refusal(
            409,
            "range",
            f"the scheduled runs would no longer collect all of {section.from_} to {section.to}; "
            "choose an interval that leaves no gap in or next to that range",
        )
    return msgspec.structs.replace(
        section, from_=spell_exactly_like(from_, section.from_), to=spell_exactly_like(to, section.to)
    )
