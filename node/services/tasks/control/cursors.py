"""Moves the cursor of a task or of its streams, or forgets it."""

from collections.abc import Mapping
from typing import Any

import msgspec

from collect_node._data import ordering
from collect_node._data.spelling import spell_exactly_like
from collect_node.plugin import Source
from collect_node.schema.connections import ConnectionInfo
from node.base.problems import build_refusal
from node.core.scheduling.run_start import find_cursor
from node.core.scheduling.stream_state import collect_stream_states, has_separate_streams
from node.core.task_view import TaskReader
from node.services.tasks.control.options import ControlOptions
from node.services.tasks.control.runs import require_idle_task
from node.spec.connections import rebind_spec
from node.spec.masks import hides_cursor
from plugins.catalog.registry import Registry
from state.commands import ReplaceSpec
from state.facts import HIDDEN_VALUE

MAX_CURSOR_BYTES = 256 << 10


def set_cursor(
    reader: TaskReader, options: ControlOptions, registry: Registry, connections: Mapping[str, ConnectionInfo]
) -> ReplaceSpec:
    """Build the command that sets the cursor. Without one the task starts over. Raises Refused 409."""
    spec = rebind_spec(reader.effective.current, connections, registry)
    source = registry.find_source(spec.source["plugin"]) or Source
    # A source that compares each run with the last, such as a crawl, has a state even in the mode "full".
    compares_runs = source.compares_runs and not spec.has_one_result
    if (spec.mode == "full" and not compares_runs) or not source.replayable:
        why = 'its mode is "full"' if spec.mode == "full" else "its source gives each row only once"
        raise build_refusal(409, "no-state", f"the task has no state that you can change: {why}")
    require_idle_task(reader)

    canonical = msgspec.json.encode(spec, order="deterministic")
    if options.cursor is None:
        return ReplaceSpec(canonical, added_generations=1)

    if has_separate_streams(reader.facts) and not options.streams:
        raise build_refusal(409, "no-state", "each table of the task has its own cursor; add --stream NAME")
    if len(options.cursor) > MAX_CURSOR_BYTES:
        raise build_refusal(409, "cursor", f"a cursor may have at most {MAX_CURSOR_BYTES >> 10} KiB")
    cursor = msgspec.json.decode(options.cursor)
    if HIDDEN_VALUE in (cursor.values() if options.streams else [cursor]):
        raise build_refusal(
            409, "cursor", f"{HIDDEN_VALUE} stands for a cursor that the task hides; give its real value"
        )

    if options.streams:
        return ReplaceSpec(canonical, stream_cursors=_bind_stream_cursors(reader, cursor, source))
    if spec.incremental is not None:
        before = find_cursor(reader.live_task, reader.effective.generation)
        return ReplaceSpec(canonical, cursor=_normalize_cursor(before, cursor, is_hidden=hides_cursor(spec, "")))
    # Without [incremental], only a source that continues at the position of its last run has a cursor.
    if not source.resumes_last_run:
        raise build_refusal(409, "no-state", "the task has no cursor; `collect state reset` makes it start over")
    return ReplaceSpec(canonical, cursor=cursor)


def _bind_stream_cursors(
    reader: TaskReader, cursors: Mapping[str, Any], source: type[Source]
) -> dict[str, tuple[int, Any]]:
    """Return `ReplaceSpec.stream_cursors`: the generation and the new cursor of each stream. Raises Refused 409."""
    states = {}
    for name, known in collect_stream_states(reader.facts).items():
        plan = known.plan
        # A source that `resumes_last_run` has no cursor field: its cursor is a position, which is stored as given.
        has_cursor = plan.mode == "incremental" and (plan.cursor_field or source.resumes_last_run)
        if name and has_cursor and plan.task_generation == reader.effective.generation:
            states[name] = known

    bound = {}
    for name, cursor in cursors.items():
        if (state := states.get(name)) is None:
            hint = "it has no separate cursors, or has not run since it started over"
            if states:
                hint = f"choose from {', '.join(sorted(states)):.500}"
            raise build_refusal(409, "no-stream", f"the task has no table {name!r} with a cursor; {hint}")

        is_hidden = hides_cursor(reader.effective.spec, name)
        stored = _normalize_cursor(state.cursor, cursor, is_hidden=is_hidden) if state.plan.cursor_field else cursor
        bound[name] = (state.plan.generation, stored)
    return bound


def _normalize_cursor(before: Any, cursor: Any, *, is_hidden: bool) -> Any:
    """Return the cursor in its stored form. It must be comparable with the one before."""
    if ordering.is_text_cursor(before) and isinstance(cursor, str | int) and not ordering.is_text(cursor):
        return {"text": str(cursor)}
    old = ordering.to_sort_key(before)
    new = ordering.to_sort_key(cursor)
    if new is None or (old is not None and old[0] != new[0]):
        example = "" if old is None or is_hidden else f", such as {ordering.unwrap_cursor(before)!r}"
        raise build_refusal(
            409, "cursor", f"the cursor {cursor!r:.100} is not a value of the incremental field{example}"
        )
    if new[0] == ordering.NUMBER:
        return spell_exactly_like(ordering.from_sort_key(new), before)
    return cursor
