"""Checks a cursor that a user gives to a task, or a request to start over."""

from typing import Any

import msgspec

from collect_node.plugin import Source, ordering
from collect_node.schema.tasks import TERMINAL
from node.core.scheduling.run_start import cursor_of
from node.core.task_view import TaskReader
from node.problems import refuse
from plugins.registry import Registry

MAX_BYTES = 256 << 10


def state_change(reader: TaskReader, details: dict[str, Any], registry: Registry) -> dict[str, Any]:
    """The arguments of the wish that sets the cursor. Without one the task starts over. Raises Refused 409."""
    spec = reader.effective.current
    source = registry.find_source(spec.source["plugin"]) or Source
    compares = source.tracks_changes and source.modes == {"full"}  # as a crawl does
    if (spec.mode == "full" and not compares) or not source.replayable:
        why = 'its mode is "full"' if spec.mode == "full" else "its source gives each record only once"
        raise refuse(409, "no-state", f"the task has no state that you can change: {why}")
    _require_idle(reader)
    wish = {"spec": msgspec.json.encode(spec, order="deterministic")}
    if "cursor" not in details:
        return {**wish, "generation": 1}
    if len(details["cursor"]) > MAX_BYTES:
        raise refuse(409, "cursor", f"a cursor may have at most {MAX_BYTES >> 10} KiB")
    cursor = msgspec.json.decode(details["cursor"])
    if spec.incremental is not None:
        return {**wish, "cursor": _like(cursor_of(reader.work, reader.effective.generation), cursor)}
    if not source.resumes_last_run:
        raise refuse(409, "no-state", "the task has no cursor; `collect state reset` makes it start over")
    return {**wish, "cursor": cursor}


def full_refresh(reader: TaskReader, registry: Registry) -> dict[str, Any]:
    """Return the arguments of the wish that starts the task over, whatever its sinks hold. Raises Refused 409.

    Sinks refuse older generations, so the new one is above any that a stopped run has seen in a sink.
    """
    spec, generation = reader.effective.current, reader.effective.generation
    if not (registry.find_source(spec.source["plugin"]) or Source).replayable:
        detail = "the source gives each record only once, so the task cannot collect everything again"
        raise refuse(409, "no-state", f"{detail}; --accept-sink continues with the sink as it is")
    _require_idle(reader)
    seen = [fact.sink_generation or 0 for run in reader.facts.runs.values() for fact in run.facts.values()]
    step = max([generation, *seen]) + 1 - generation
    return {"spec": msgspec.json.encode(spec, order="deterministic"), "generation": step}


def _require_idle(reader: TaskReader) -> None:
    if reader.work.run is not None or any(
        run.started_at and run.state not in TERMINAL for run in reader.runs()
    ):
        raise refuse(409, "running", "the task is in the middle of a run; wait until the run has ended")


def _like(before: Any, cursor: Any) -> Any:
    """The cursor in its stored form. It must be comparable with the one before."""
    if ordering.is_text_cursor(before) and isinstance(cursor, str | int) and not ordering.is_text(cursor):
        return {"text": str(cursor)}
    old, new = ordering.to_sort_key(before), ordering.to_sort_key(cursor)
    if new is None or (old is not None and old[0] != new[0]):
        example = "" if old is None else f", such as {ordering.unwrap_cursor(before)!r}"
        raise refuse(
            409, "cursor", f"the cursor {cursor!r:.100} is not a value of the incremental field{example}"
        )
    return ordering.from_sort_key(new) if new[0] == ordering.NUMBER else cursor
