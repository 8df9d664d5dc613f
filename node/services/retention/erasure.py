"""Has the sinks of a task delete records, in a worker of a node that could run them.

A source resumes after the key of the last record that it has read, and a run is cut into shards at keys. These
positions cannot be removed, because the task would then skip or repeat records. So an erasure reports where
a value remains.
"""

import asyncio
import re
import uuid
from collections.abc import Iterator, Sequence
from contextlib import nullcontext

import msgspec

from collect_node.plugin import CollectError, Erasure
from collect_node.schema.spec import PluginTable, TaskSpec
from gossip.identity import NodeId
from node.base.calls import Call, R, handles
from node.base.problems import Refused
from node.core.protocol.jobs import Job, JobKey, JobReport
from node.core.scheduling.stream_state import collect_stream_states, has_separate_streams
from node.core.scheduling.task import LiveTask
from node.core.task_view import TaskReader
from node.execution.host.job_calls import EraseJob
from node.execution.host.plugin_context import TaskLocks
from node.runtime.calls import NoAnswer
from node.service import ServiceHost
from node.services.retention.support import ERASE_REMEDY, explain_unerasable, list_unerasable_sinks
from node.spec.effective import decode_spec
from node.spec.endpoints import describe_endpoint
from node.spec.streams import has_placeholder, has_several_streams, makes_subfolders
from plugins.catalog.capabilities import ReadsSmallStreams
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from sharding.ownership import NO_TOKEN
from state.commands import ReplaceSpec
from state.entries import RunFacts, TaskFacts
from state.facts import EndedShard, ShardProgress, StreamPlan
from state.merge import list_commands

ERASURE_TIMEOUT = 6 * 3600.0
"""Seconds for one call. An erasure reads every file of a sink."""
LOCK_WAIT = 60.0
MAX_PROBLEMS = 10
_SHARDS = "the shard bounds and positions"
_CURSOR = "the cursor"
_ERRORS = "the error messages and examples"
IN_DEFINITION = (
    "a value stays in the task's definition or an earlier version of it; to remove it, delete the task, which the mesh "
    "forgets after 30 days, and create one with another name"
)
IN_UNKNOWN_TABLES = (
    "the last run has not finished planning, so new tables that it may have copied were not searched; let a run "
    "finish, and repeat the command"
)
IN_MIRROR = (
    "[stores.mongodb] has copies of the dead letters until it has caught up; `collect cluster verify --repair` "
    "removes them at once"
)


class EraseRecords(Call[tuple[int, str | None]], name="erase"):
    """Steward -> a node that could run the task. Answer: the number of erased records, and why some may be left."""

    tenant: str
    spec: bytes
    erasure: Erasure
    streams: list[StreamPlan] = []
    """Each of several streams has its own sinks. Those that the source no longer has are included."""
    sink_nodes: tuple[str, ...] = ()


def _list_destinations(call: EraseRecords, registry: Registry) -> Iterator[tuple[int, PluginTable, StreamPlan | None]]:
    """Yield the index and table of each sink, with each stream that it writes.

    A folder with a subfolder for each stream may still hold files from before an edit, when all streams shared it.
    """
    streams: list[StreamPlan | None] = list(call.streams) or [None]
    for index, table in enumerate(decode_spec(call.spec).sink):
        yield from ((index, table, stream) for stream in streams)
        if not call.streams or registry.locate_output(table) is None or has_placeholder(table):
            continue
        if makes_subfolders(table, registry):
            yield index, table, None


def _find_unrecorded_plan(task: LiveTask, registry: Registry) -> str:
    """Return the last run that may have copied tables without the mesh knowing; "" if there is none.

    The job that plans a run copies its small tables, but the mesh learns their names only when it has finished.
    """
    spec = task.effective.spec
    source = registry.find_source(spec.source["plugin"])
    copies_in_plan = source and has_several_streams(spec, source) and issubclass(source, ReadsSmallStreams)
    if not copies_in_plan or spec.combine_streams or spec.mode == "range":
        return ""
    # Old runs remain only as a summary, which does not say whether a failed or cancelled one had a plan.
    pruned = [summary.last for summary in task.facts.summaries if summary.states.keys() & {"cancelled", "failed"}]
    return max([*pruned, *(name for name, run in task.facts.runs.items() if not (run.plans or run.ended))], default="")


class SinkErasures:
    def __init__(self, host: ServiceHost) -> None:
        self._host = host

    async def erase_records(self, task: LiveTask, erasure: Erasure) -> tuple[int, str | None]:
        """Return the number of erased records, and why some may be left."""
        core = self._host.core
        if task.effective.spec.sites is not None:
            return 0, "the task runs at sites: delete the rows in its sink yourself, and also at the sites"
        candidates = core.steward.eligibility.list_sink_nodes(task.needs)
        # `candidates` has a list of nodes for each sink.
        if not all(candidates):
            return 0, "no node has the roots, secrets and plugins of the task"

        node = core.me if core.me in candidates[0] else candidates[0][0]
        # A sink that `node` cannot reach is used through another node. "" stands for `node` itself.
        sink_nodes = tuple("" if node in nodes else nodes[0] for nodes in candidates)

        # If the last plan is unrecorded, a stream that shows no sinks may have been copied all the same.
        states = collect_stream_states(task.facts).values() if has_separate_streams(task.facts) else ()
        unrecorded = _find_unrecorded_plan(task, self._host.registry) if erasure.values else ""
        streams = []
        for state in states:
            may_have_rows = state.plan.sinks or (unrecorded and state.plan.status != "missing")
            if state.plan.name and may_have_rows:
                streams.append(StreamPlan(state.plan.name, state.plan.label))
        is_incomplete = unrecorded > max((state.run for state in states), default="")

        call = EraseRecords(task.tenant, task.effective.raw, erasure, streams, sink_nodes)
        try:
            count, problem = await call_node_while_alive(self._host, node, call)
        except (NoAnswer, Refused) as error:
            return 0, str(error)
        problems = [problem] if problem else []
        if is_incomplete:
            problems.append(IN_UNKNOWN_TABLES)
        return count, "; ".join(problems) or None

    @handles
    async def _erase_records(self, call: EraseRecords) -> tuple[int, str | None]:
        erasure = call.erasure
        tenant = call.tenant
        locks = TaskLocks(self._host.rpc.call_local, tenant, lambda: "an erasure")
        count = 0
        problems = []
        spec = decode_spec(call.spec)
        unerasable = list_unerasable_sinks(spec, self._host.registry)
        if unerasable:
            problems.append(f"{explain_unerasable(spec, self._host.registry)}; {ERASE_REMEDY}")

        for index, table, stream in _list_destinations(call, self._host.registry):
            if index in unerasable:
                continue
            job = Job(
                key=JobKey(erasure.task, uuid.uuid4().hex, EraseJob.kind),
                tenant=tenant,
                spec=call.spec,
                token=NO_TOKEN,
                stream=stream,
                sink_nodes=call.sink_nodes,
            )
            try:
                # If two erasures rewrote one file at once, the later would restore what the earlier erased.
                async with nullcontext() if erasure.plan else locks.hold(f"erase-{erasure.task}", wait=LOCK_WAIT):
                    report = await self._run_job_until_finished(EraseJob(index, erasure).to_job(job))
            except CollectError as error:
                problems.append(f"sink {table['plugin']}: {error}")
                continue
            if report.state != "done":
                problems.append(report.error)
                continue
            result = EraseJob.read_result(report)
            count += result.records
            if result.remains:
                problems.append(describe_remains(result.remains))
        return count, "; ".join(list(dict.fromkeys(problems))[:MAX_PROBLEMS]) or None

    async def _run_job_until_finished(self, job: Job) -> JobReport:
        """Run the job in a worker, again if it was interrupted through no fault of its own."""
        while (report := await self._host.run_in_worker(job, ERASURE_TIMEOUT)).state == "stopped":
            pass
        return report


async def call_node_while_alive(host: ServiceHost, node: NodeId, call: Call[R]) -> R:
    """Call the node, and wait as long as it is alive. Raises NoAnswer, Refused."""
    ownership = host.core.ownership
    member = ownership.members[node]
    answer = asyncio.create_task(host.rpc.call_node(node, call, timeout=ERASURE_TIMEOUT))
    try:
        while not (await asyncio.wait([answer], timeout=1.0))[0]:
            if node not in ownership.get_live_nodes() or ownership.members[node].boot != member.boot:
                raise NoAnswer(f"node {member.meta.name} stopped meanwhile; repeat the command")
        return answer.result()
    finally:
        answer.cancel()


def describe_remains(places: Sequence[str]) -> str:
    """Name the places but not the value, because the text may be logged."""
    return f"a value stays in {', '.join(places)}"


def list_definition_problems(task: TaskReader, erasure: Erasure) -> Iterator[str]:
    """Say if a definition that the task has or had contains one of the values, and name its former sinks."""
    edits = [command.spec for command in list_commands(task.facts.commands) if isinstance(command, ReplaceSpec)]
    specs = [decode_spec(raw) for raw in dict.fromkeys([task.effective.submitted, *edits])]
    if any(_occurs_in_definition(spec, erasure) for spec in specs):
        yield IN_DEFINITION

    current = {_describe_sink(table) for table in task.effective.spec.sink}
    known = {_describe_sink(table) for spec in specs for table in spec.sink if not get_traits(table).is_synthetic}
    # A first run that ended without incident has no facts of its own, only a bit in `done`.
    has_run = task.facts.runs or task.id.task_index in task.submission.done
    if has_run and (former := sorted(known - current)):
        yield f"former sinks were not searched ({', '.join(former)}); delete the rows there yourself"


def _occurs_in_definition(spec: TaskSpec, erasure: Erasure) -> bool:
    """Check whether a spec contains one of the values.

    A number counts only after the name of the field, because options such as sizes are numbers too.
    """
    parts = msgspec.to_builtins([spec.source, spec.transform, spec.streams, spec.steps])
    values = "|".join(map(re.escape, erasure.values))
    condition = rf"\b{re.escape(erasure.field)}\W+(?:(?:not|in|\d+)\W+)*(?:{values})\b"
    text = msgspec.json.encode(parts).decode()
    return erasure.occurs_in(parts, numbers=False) or re.search(condition, text, re.IGNORECASE) is not None


def _describe_sink(table: PluginTable) -> str:
    endpoint = describe_endpoint(table)
    containers = [table[option] for option in ("database", "schema") if isinstance(table.get(option), str)]
    return " ".join(filter(None, [endpoint.system, endpoint.place, *containers, endpoint.objects]))


def find_remains(facts: TaskFacts, erasure: Erasure) -> list[str]:
    """Name the parts of a task's history that contain one of the values."""
    places = {place for run in facts.runs.values() for place in _find_remains_in_run(run, erasure)}
    for summary in facts.summaries:
        if erasure.occurs_in([text for _, text, _ in summary.totals.drops.values()]):
            places.add(_ERRORS)
        if any(erasure.occurs_in_checkpoint(past.notes, [past.cursor, past.covered]) for past in summary.collected):
            places.add(_CURSOR)
        if any(erasure.occurs_in_checkpoint(past.source_state, past.cursor) for past in summary.streams):
            places.add(_CURSOR)
        places.update(_find_remains_in_streams([past.plan for past in summary.streams], erasure))
    return [f"{place} of the task's runs" for place in sorted(places)]


def _find_remains_in_streams(streams: Sequence[StreamPlan], erasure: Erasure) -> Iterator[str]:
    if any(erasure.occurs_in_checkpoint(stream.source_state, [stream.cursor, stream.since]) for stream in streams):
        yield _CURSOR
    if erasure.occurs_in([stream.error for stream in streams]):
        yield _ERRORS


def _find_remains_in_run(run: RunFacts, erasure: Erasure) -> Iterator[str]:
    """Name the parts of one run that contain one of the values: its positions, its cursors or its errors."""
    live = [shard for progress in run.live.values() for shard in progress.shards.values()]
    shards: list[ShardProgress | EndedShard] = [*live, *run.ended.values()]
    positions = [shard.position for shard in shards] + [letter.position for letter in run.letters.values()]
    positions += [[shard.start, shard.end] for plan in run.plans.values() for shard in plan.shards]
    ranges = [shard.covers for plan in run.plans.values() for shard in plan.shards]
    if erasure.occurs_in_checkpoint(positions, ranges):
        yield _SHARDS

    cursors = [shard.max_cursor for shard in shards] + [fact.cursor for fact in run.facts.values()]
    if erasure.occurs_in_checkpoint([plan.notes for plan in run.plans.values()], cursors):
        yield _CURSOR
    yield from _find_remains_in_streams([stream for plan in run.plans.values() for stream in plan.streams], erasure)

    outcomes = [*shards, *run.facts.values()]
    examples = [text for outcome in outcomes for _, text, _ in outcome.totals.drops.values()]
    if erasure.occurs_in([examples, [outcome.error for outcome in outcomes]]):
        yield _ERRORS
