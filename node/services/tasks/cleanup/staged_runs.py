"""Finds the runs of a task that may have left unpublished rows in a sink. It reads only the ledger."""

import uuid
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import WORKER_DIED, Job, JobKey
from node.core.scheduling.eligibility import TaskRequirements
from node.core.scheduling.past import build_initial_past
from node.core.scheduling.server_keys import is_connection_failure, name_server
from node.core.scheduling.task import derive_sink_requirements
from node.core.task_view import TaskReader
from node.execution.checks.empty_input import EMPTY_INPUT
from node.execution.host.job_calls import DiscardRunJob
from node.spec.diff_tasks import is_diff_task
from node.spec.edits import apply_spec_changes
from node.spec.streams import narrow_spec
from plugins.catalog.capabilities import DiscardsRuns
from plugins.catalog.registry import Registry
from sharding.ids import TaskId
from sharding.ownership import NO_TOKEN
from state import merge
from state.commands import Delete
from state.entries import RunFacts, TaskFacts
from state.facts import EndedShard, RunFact, ShardProgress, make_publish_key, split_shard_key


class StagedRun(NamedTuple):
    """One stream of a run in one sink. `job`: discards its rows, on a node that meets `needs`."""

    task: TaskId
    created_ms: int
    server: str
    needs: TaskRequirements
    job: Job


def may_have_staged(task: TaskFacts) -> bool:
    """Check whether `list_staged_runs` can find anything. This is cheap, because it needs no spec."""
    return any(_find_staged_streams(run) for _, run, _ in _iter_unsuccessful_runs(task))


def list_staged_runs(reader: TaskReader, registry: Registry) -> list[StagedRun]:
    """List what can be discarded once the task is gone."""
    deletions = [command for command in merge.list_commands(reader.facts.commands) if isinstance(command, Delete)]
    if reader.desired.deleted and deletions[-1].moved:
        return []

    staged: list[StagedRun] = []
    for name, run, fact in _iter_unsuccessful_runs(reader.facts):
        staged += _iter_destinations(reader, fact.origin or name, run, fact, registry)
    return staged


def _iter_unsuccessful_runs(task: TaskFacts) -> Iterator[tuple[str, RunFacts, RunFact]]:
    """Yield the ended runs since the last complete publish, which has cleaned up after the earlier ones."""
    for name in reversed(task.runs):
        fact = merge.find_run_fact(task, name)
        if fact is None or fact.state not in merge.TERMINAL:
            continue
        has_only_dead_letters = fact.state == "partial" and not fact.error
        if fact.state == "succeeded" or has_only_dead_letters or fact.loaded:
            return
        yield name, task.runs[name], fact


def _find_staged_streams(run: RunFacts) -> set[str]:
    shards: dict[str, EndedShard | ShardProgress] = {**merge.merge_live_shards(run), **run.ended}
    written = {split_shard_key(key)[0] for key, shard in shards.items() if _may_have_written(shard)}
    unfinished = {split_shard_key(key)[0] for key, shard in shards.items() if shard.state != "succeeded"}
    return {stream for stream in written if stream in unfinished or make_publish_key(stream) not in shards}


def _may_have_written(shard: EndedShard | ShardProgress) -> bool:
    if shard.totals.written or shard.totals.dead:
        return True
    if shard.fault is None or shard.code == WORKER_DIED:  # it may have been stopped before it could report a commit
        return bool(shard.node)
    if shard.code == EMPTY_INPUT:  # a staging table may have its columns
        return True
    # A sink creates its staging table before the first commit, which may then fail.
    return shard.fault.side == "sink" and not is_connection_failure(shard.fault.code)


def _can_discard_runs(spec: TaskSpec, registry: Registry) -> bool:
    # Sites and targets stage under task ids of their own.
    if spec.has_only_steps or is_diff_task(spec) or spec.sites is not None or spec.has_target_scopes:
        return False
    # The staged messages of a queue exist nowhere else. A change stream stages its loads, and not its run.
    source = registry.find_source(spec.source["plugin"])
    return source is not None and source.replayable and not source.captures_changes


def _iter_destinations(
    reader: TaskReader, sink_run: str, run: RunFacts, fact: RunFact, registry: Registry
) -> Iterator[StagedRun]:
    # A later edit may have given the task another sink.
    desired = merge.merge_commands(command for command in reader.facts.commands if command.revision <= fact.revision)
    definition = apply_spec_changes(reader.raw_spec, desired)
    if not _can_discard_runs(definition.spec, registry):
        return

    submission = reader.submission
    home = desired.get_home(submission)
    past = build_initial_past(submission, "", desired.adopted_ms)
    plan = merge.pick_plan(run)
    streams = {stream.name: stream for stream in plan.streams} if plan else {}
    for stream in map(streams.get, sorted(_find_staged_streams(run))):
        spec = narrow_spec(definition.spec, stream, registry) if stream else definition.spec
        generation = stream.generation if stream and stream.name else fact.generation
        for index, table in enumerate(spec.sink):
            traits = registry.find_sink_traits(table)
            writes_directly = table.get("mode") == "upsert" and generation == 0
            if writes_directly or traits is None or not traits.has(DiscardsRuns):
                continue

            key = JobKey(str(reader.id), uuid.uuid4().hex, DiscardRunJob.kind)
            job = Job(key=key, tenant=submission.tenant, spec=definition.raw, token=NO_TOKEN, stream=stream)
            one_sink = replace(spec, sink=[table])
            yield StagedRun(
                task=reader.id,
                created_ms=submission.created_ms,
                server=name_server(one_sink, "sink"),
                needs=derive_sink_requirements(one_sink, home.roots, home.node),
                job=DiscardRunJob(index, sink_run, generation, past.created_ms).to_job(job),
            )
