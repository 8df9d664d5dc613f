"""What a new run starts from: the cursor, the gaps, or the run that it retries. Also makes the jobs for its shards."""

from typing import Any

from msgspec import json, structs

from collect_node.plugin import Range, ShardPlan, ordering
from collect_node.schema.spec import RangeSpec
from node.core.forecast.past_runs import GOOD
from node.core.protocol.jobs import Job, position_digest
from node.core.scheduling.dead_letters import left, passed, records
from node.core.scheduling.past import is_refresh_pending, summarize_past
from node.core.scheduling.quarantine import inherited_crashes
from node.core.scheduling.run import ADDING, LiveRun, LiveShard
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask
from node.spec.effective import Effective, lower_bound, wanted_ranges
from sharding.ownership import Token
from state import merge
from state.coverage import gaps
from state.facts import PlannedShard
from state.merge import Request
from state.summaries import is_past


def opened(work: LiveTask, request: Request, token: Token, now_ms: int, *, sharded: bool) -> LiveRun:
    """A new run. `sharded`: whether the source splits its runs into shards.

    A run over a range is always planned, because the plan says what the run covers. The plan of a dead-letter replay
    is fixed.
    """
    replay = request.kind == "letters"
    solo = not replay and work.effective.spec.mode != "range" and not sharded
    run = LiveRun(request, work.effective, token, now_ms, solo=solo, least=0 if replay else _least(work))
    run.crashes = inherited_crashes(work)
    if replay:
        run.adopt_plan([PlannedShard("letters")] if left(request, work.facts) else [])
    return run


def _least(work: LiveTask) -> int:
    """How many records the next run must have. Unless the user says otherwise, an empty full run must not replace
    records that an earlier run has published.
    """
    spec = work.effective.spec
    if spec.expect.records is not None:
        return spec.expect.records
    # A stored spec has the option `on_delete` in its old spelling.
    only_adds = all(sink.get("mode") in ADDING and sink.get("gone", "keep") == "keep" for sink in spec.sink)
    if spec.mode != "full" or only_adds:
        return 0
    packed = work.entry.outcome(work.id.place)  # the outcome of a small first run
    known = (merge.run_fact(run.facts) for run in work.facts.runs.values())
    published = any(fact is not None and fact.published and fact.totals.written for fact in known)
    published |= any(summary.totals.written for summary in work.facts.summaries)
    return int(published or (packed is not None and packed.group.written > 0))


def prepare(table: SchedulerState, work: LiveTask, run: LiveRun) -> None:
    """Set what a new run starts from: the cursor, the gaps, or the run that it retries."""
    spec = run.effective.spec
    if run.request.kind == "letters":
        run.advance()
        return
    if origin := _continued(work, run):
        _retry_of(table, work, run, origin)
        return
    if spec.incremental is not None:
        run.since = lower_bound(spec, cursor_of(work, run.generation))
    elif run.continues:
        place = cursor_of(work, run.generation)
        run.since = None if place is None else (place, False)
    elif spec.mode == "range":
        force = run.request.force
        run.ranges = wanted_ranges(spec, covered_by(work, run.generation), force=force)
        if not run.ranges and not merge.notes(work.facts, run.generation):
            run.adopt_plan([])
            run.advance()


def _continued(work: LiveTask, run: LiveRun) -> str:
    """The earlier run whose positions this run takes over. "": none.

    Usually that is the run that the user retries. Some sources, such as queues, deliver each record only once. For
    them, an unpublished last run is continued too, because only a later run can publish what it has committed.
    """
    if run.request.origin and not _overtaken(work, run):
        return run.request.origin
    if not run.continues:
        return ""
    last = max((name for name in work.facts.runs.keys() - work.replays if name < run.name), default="")
    fact = merge.run_fact(work.facts.runs[last].facts) if last else None
    if fact is None or fact.published or fact.generation != run.generation:
        return ""
    if fact.sink_generation is not None and not (fact.origin or fact.totals.written):
        return ""  # it was stopped before it stored anything; the sink may have another run under its id
    return last if fact.state in ("failed", "cancelled") and fact.revision >= work.desired.cursor_revision else ""


def _overtaken(work: LiveTask, run: LiveRun) -> bool:
    """Whether the retry of a failed run must start like a new run, so that no record is collected twice.

    That is the case if a later run has collected what the failed run was to collect, or if the task was replaced.
    """
    name = run.request.origin
    facts = {known: fact for known, of in work.facts.runs.items() if (fact := merge.run_fact(of.facts))}
    if (failed := facts.get(name)) is None:
        return is_past(work.facts.summaries, name)
    if failed.revision < work.desired.cursor_revision:
        return True
    replays = work.replays
    later = [
        known
        for known, fact in facts.items()
        if fact.published
        and fact.generation == failed.generation
        and (fact.origin or known) != (failed.origin or name)
        and (known > name or fact.finished_ms > failed.finished_ms)
        and known not in replays
    ]
    if failed.generation != run.generation or not later or run.effective.spec.mode != "range":
        return failed.generation != run.generation or bool(later)
    covered = [part for of, part in merge.covered(work.facts, run.generation) if of in later]
    return gaps(failed.ranges, covered, ordering.to_sort_key) != gaps(failed.ranges, [], ordering.to_sort_key)


def _retry_of(table: SchedulerState, work: LiveTask, run: LiveRun, origin: str) -> None:
    """Take over the plan and the positions of the run `origin`. Its finished shards stay finished."""
    before = work.facts.runs.get(origin)
    known = merge.run_fact(before.facts) if before is not None else None
    run.origin = (known.origin if known is not None else "") or origin
    if before is None or known is None:
        return
    run.since, run.ranges, run.generation = known.since, list(known.ranges), known.generation
    plan = merge.plan_of(before)
    if plan and not run.solo:
        table.write_plan(work, run.name, structs.replace(plan, token=run.token))
        run.adopt_plan(plan.shards)
    for shard in run.shards.values():
        ended = before.ended.get(shard.key)
        if ended is not None and ended.state == "succeeded" and not run.solo:
            shard.restore_end(ended)
            run.unrecorded_ends.append(ended)
        elif ended is not None:
            shard.resume_from(ended)
    run.advance()


def cursor_of(work: LiveTask, generation: int) -> object:
    """The highest cursor that a run of this generation has left; without a field, the last one."""
    given = work.desired.cursor if generation == work.desired.generation else None
    runs = merge.collected(work.facts, generation, work.desired.cursor_revision)
    return work.last_cursor([given, *(run.cursor for run in runs)])


def covered_by(work: LiveTask, generation: int) -> list[tuple[object, object]]:
    """The ranges that finished shards of this generation cover, not joined."""
    return [part for _, part in merge.covered(work.facts, generation)]


def job_of(work: LiveTask, run: LiveRun, shard: LiveShard, *, nodes: int, mesh_id: str) -> Job:
    """The job for a shard that is leased now. `nodes`: how many nodes are alive.

    Only a job that publishes gets data about all shards. It would be too much to send with each of thousands.
    """
    spec = run.effective.spec
    limits = work.effective.limits
    if run.known is None:
        run.known = merge.fields(work.facts, run.generation) if spec.transform else {}
    publishes = run.solo or (shard is run.step and run.phase == "publish")
    plans = shard is run.step and run.phase == "plan"
    notes = merge.notes(work.facts, run.generation, work.desired.cursor_revision) if plans else {}
    finished = run.finished() if publishes else ()
    # A new generation replaces the runs that a sink knows. A full refresh must not add to other rows either.
    refreshes = spec.mode == "incremental" and is_refresh_pending(work, run.generation)
    return Job(
        key=run.job_key(str(work.id), shard),
        tenant=work.tenant,
        spec=_with_rate_key(run.effective, limits.rate_key, limits.rate),
        token=run.token,
        attempt=shard.attempt,
        generation=run.generation,
        mode=spec.mode,
        range=_range(spec.range) if spec.range is not None else None,
        ranges=tuple((a, b) for a, b in run.ranges),
        since=run.lower_bound,
        hints={"shards": limits.shards or 4 * max(1, nodes)},
        plan=None if shard is run.step or run.solo else _shard_plan(shard.plan),
        resume=shard.position,
        rate=shard.rate,
        dead_budget=max(0, spec.errors.max - _reported_letters(run)) if spec.errors.dead_letters else 0,
        letters=records(run.request, work.facts) if run.request.kind == "letters" else (),
        passed=passed(run.request, work.facts) if run.request.kind == "letters" else (),
        shards=finished,
        positions=tuple(position_digest(run.shards[key].position) for key in finished),
        past=summarize_past(work, run, mesh_id) if run.solo or shard is run.step else None,
        complete=not publishes or not run.failed(),
        records=run.totals().written if publishes else 0,
        replaces=(spec.mode == "full" or refreshes) and run.request.kind != "letters",
        origin=run.origin,
        known=run.known,
        pause=work.pauses,
        high=shard.high,
        least=run.least if run.solo else 0,
        notes=notes,
        replaced=_find_replaced_positions(work, run) if plans and spec.mode == "full" and not notes else None,
    )


def _find_replaced_positions(work: LiveTask, run: LiveRun) -> dict[str, Any] | None:
    """The final positions of the last published run, as `CollectRequest.replaced` describes them."""
    runs, reset = work.facts.runs, work.desired.reset_generation
    for name in sorted(runs.keys() - work.replays, reverse=True):
        if (fact := merge.run_fact(runs[name].facts)) is not None and fact.published:
            if fact.generation < reset:
                return None
            ended = (runs[fact.origin].ended if fact.origin in runs else {}) | runs[name].ended
            return {key: shard.position for key, shard in ended.items()}
    pruned = any(summary.states.get(state) for summary in work.facts.summaries for state in GOOD)
    return {} if pruned and not 0 < reset == run.generation else None


def _reported_letters(run: LiveRun) -> int:
    """The ledger may have more dead letters than the checkpoints include. The next attempt finds and counts those
    again.
    """
    return run.with_letters and min(run.with_letters, run.totals().dead)


def _with_rate_key(effective: Effective, key: str | None, rate: float | None) -> bytes:
    """The spec of a run. The user may have changed the key or its rate since it began."""
    spec = effective.spec
    if key == spec.limits.rate_key and (key is None or rate == spec.limits.rate):
        return effective.raw
    return json.encode(structs.replace(spec, limits=structs.replace(spec.limits, rate_key=key, rate=rate)))


def _range(section: RangeSpec) -> Range:
    return Range(field=section.field, from_=section.from_, to=section.to, step=section.step)


def _shard_plan(plan: PlannedShard) -> ShardPlan:
    return ShardPlan(
        key=plan.key,
        start=plan.start,
        end=plan.end,
        affinity=plan.affinity,
        weight=plan.weight,
        covers=plan.covers,
    )
