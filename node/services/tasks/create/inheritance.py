"""Gives a renamed task the cursors of its predecessor, so that an append neither repeats nor misses a row.

The cursor alone would not do: the source state knows the rows at the cursor, those without one, and the files that were
read. Both become a `PrunedRunsSummary` without a published run, because the sinks do not know the new task yet.
"""

from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from collect_node.schema.tasks import Task
from node.base.calls import Call, handles
from node.base.problems import build_refusal
from node.core.scheduling.run_start import find_cursor
from node.core.scheduling.stream_state import apply_given_cursors, collect_stream_states
from node.core.task_view import TaskReader
from node.services.tasks.storage.store import TaskStore
from node.spec.effective import decode_spec
from state import merge
from state.facts import CarriedState, PrunedRunsSummary, StreamState

_EQUAL_KEYS = ("tenant", "mode", "incremental", "transform", "streams")
"""They give a cursor its meaning, and decide whether it is hidden."""


class Inheritance(msgspec.Struct):
    """The `state` of a task in generation 0, and the canonical `spec` that has led to it."""

    spec: bytes
    state: PrunedRunsSummary


class ReadInheritance(Call[Inheritance], name="inheritance.read"):
    """Any node -> a replica of the old task. Refused unless its last run has succeeded."""

    id: str


class WriteInheritance(Call[Task], name="inheritance.write"):
    """Any node -> a replica of the new task. Refused if that has another state already."""

    id: str
    inheritance: Inheritance


@dataclass(eq=False, repr=False)
class Inheritances:
    store: TaskStore

    @handles
    async def _read_inheritance(self, call: ReadInheritance) -> Inheritance:
        reader = self.store.open_task(call.id)
        run = reader.describe_task().run
        if run is None or run.state != "succeeded":
            raise build_refusal(409, "no-state", "the last run of the old task is open or has failed; let one succeed")
        return Inheritance(reader.effective.raw, _summarize_cursors(reader))

    @handles
    async def _write_inheritance(self, call: WriteInheritance) -> Task:
        reader = self.store.open_task(call.id)
        state = call.inheritance.state
        old = decode_spec(call.inheritance.spec)
        if keys := [key for key in _EQUAL_KEYS if getattr(old, key) != getattr(reader.effective.spec, key)]:
            raise build_refusal(409, "no-state", f"the two tasks differ in {', '.join(keys)}; make them equal")

        stored = [(summary.collected, summary.streams) for summary in reader.facts.summaries]
        if stored == [(state.collected, state.streams)]:  # the request is repeated
            return reader.describe_task()
        if stored or reader.effective.generation or reader.desired.cursor_revision or reader.describe_task().run:
            raise build_refusal(409, "no-state", "the new task has a state of its own; choose an unused name")

        await self.store.write_facts(reader.id.slot, self.store.build_facts(reader.id, [], "", state))
        return self.store.open_task(call.id).describe_task()


def _summarize_cursors(reader: TaskReader) -> PrunedRunsSummary:
    generation = reader.effective.generation
    notes = merge.merge_source_state(reader.facts, generation, reader.desired.cursor_revision)
    carried = CarriedState("", 0, 0, find_cursor(reader.live_task, generation), notes)

    streams = []
    for state in apply_given_cursors(collect_stream_states(reader.facts), reader.desired).values():
        if state.plan.name and state.plan.mode == "incremental" and state.plan.task_generation == generation:
            plan = replace(
                state.plan, generation=0, task_generation=0, sink_generation=0, reset=0, reload=0, refreshes=False
            )
            streams.append(StreamState(plan, cursor=state.cursor, source_state=state.source_state))
    return PrunedRunsSummary(collected=[carried], streams=streams)
