"""Turns the reports of executors into facts: progress, retries, the end of a run and its cursor."""

import heapq
import math
from collections import Counter

import msgspec

from collect_node.plugin.ordering import advance_cursor, merge_reported
from collect_node.schema.spec import Retry
from gossip.identity import NodeId
from node.core.forecast import streams
from node.core.protocol import messages
from node.core.protocol.jobs import Counts, Report
from node.core.scheduling.dead_letters import in_facts, left, letters_from, replayed, stored, superseded
from node.core.scheduling.executor import FINAL
from node.core.scheduling.quarantine import count_crash, forgive_crashes
from node.core.scheduling.queue import BulkGroup
from node.core.scheduling.run import OPEN, LiveRun, LiveShard
from node.core.scheduling.run_start import cursor_of
from node.core.scheduling.state import SchedulerState
from node.core.scheduling.task import LiveTask, WorkKey
from node.core.scheduling.timing import retry_delay
from sharding.ids import parse, places_of
from state import facts as model
from state import merge
from state.entries import RunFacts
from state.envelope import chunk_by_size
from state.facts import LARGEST_FACT, Cleared, Finished, Letters, Plan, PlannedShard, Progress, Totals
from state.ledger import CHUNK_BYTES
from state.replication.messages import Send

CLEARED_AT_ONCE = 10_000
"""Ids in one fact: some 200 KB."""
MAX_REPEATS = 3
"""How often a run repeats shards that a sink has lost, before it fails."""
PROGRESS_INTERVAL = 1.0
"""Seconds between two progress facts of a run. Shorter makes ledgers grow and gains little, because the sink's
position is what counts.
"""


class RunCounters:
    """Counters for the runs that this node schedules. `runs`: (tenant, final state) -> runs.

    `records`: outcome -> tenant -> number of records. `read_bytes`: tenant -> bytes read from sources.
    No count decreases while the node runs. A record that is read again after a failure counts again.
    """

    def __init__(self) -> None:
        self.runs: Counter[tuple[str, str]] = Counter()
        self.records = {kind: Counter[str]() for kind in _numbers(Totals())}
        self.read_bytes: Counter[str] = Counter()

    def tenants(self) -> set[str]:
        """The tenants that have any count."""
        return {tenant for tenant, _ in self.runs} | self.read_bytes.keys()

    def add_progress(self, tenant: str, before: Totals, after: Totals) -> None:
        """The totals of a shard have changed."""
        counted = _numbers(before)
        for kind, number in _numbers(after).items():
            self.records[kind][tenant] += max(0, number - counted[kind])
        self.read_bytes[tenant] += max(0, after.bytes - before.bytes)

    def add_bulk(self, group: BulkGroup) -> None:
        """The outcomes of a group are about to be written."""
        for (state, read, written, skipped, size), bits in group.outcomes.items():
            runs = len(bits)
            self.runs[group.tenant, state] += runs
            moved = Totals(read * runs, written * runs, skipped * runs, bytes=size * runs)
            self.add_progress(group.tenant, Totals(), moved)


def _numbers(totals: Totals) -> dict[str, int]:
    return {
        "read": totals.read,
        "written": totals.written,
        "skipped": totals.skipped,
        "dead": totals.dead,
        "dropped": sum(count for count, _, _ in totals.drops.values()),
    }


class Results:
    """`ended`: tasks whose run has ended. `single_reports`: reports that make a task leave its bulk group. The
    steward empties both.
    """

    def __init__(self, table: SchedulerState) -> None:
        self.table = table
        self.counters = RunCounters()
        self.ended: list[LiveTask] = []
        self.single_reports: list[tuple[int, str, int, Report, NodeId]] = []
        self.waiting: dict[int, list[LiveTask]] = {}
        self._planned: list[LiveTask] = []
        self._bulk_dirty: dict[tuple[int, str], float] = {}
        self._progressed: dict[WorkKey, LiveTask] = {}
        """Tasks whose progress is written with the next interval."""
        self._next_progress = 0.0

    # ---- reports

    def report(self, sender: NodeId, report: Report) -> None:
        """Record one report. The sender gets a confirmation of a final report in any case (`acknowledged`)."""
        task = parse(report.key.task)
        if task is None or task.slot not in self.table.mine:
            return
        work = self.table.tasks.get((task.slot, task.batch, task.place))
        if work is None:
            group = self.table.group_of(task.slot, task.batch, task.place)
            if group is not None:
                self._bulk_report(group, task.place, report, sender)
            return
        run = work.run
        if run is None or run.name != report.key.run:
            return
        shard = run.shard_of(report.key)
        if shard is None or shard.state not in ("pending", "leased", "running"):
            return
        if shard.node != sender and report.state not in ("done", "planned"):
            return
        if report.state == "failed" and report.attempt < shard.attempt:
            return  # a repeated report of an attempt that is already counted
        if report.state in ("done", "failed") and (speeds := work.speeds_for(shard)) is not None:
            speeds.add(sender, report.seconds, report.counts.read if report.state == "done" else None)
        self._apply(work, run, shard, report)

    def succeeded(self, sender: NodeId, success: messages.Succeeded) -> None:
        """The same as a report for each member."""
        keys, counts, token = success.keys, success.counts, success.token
        task, places = parse(keys[0].task), places_of([key.task for key in keys])
        assert task is not None
        groups = self.table.bulk.get((task.slot, task.batch), ())
        others = dict(zip(places, keys, strict=True))
        for group in groups:
            if leased := [place for place in others if place in group.leased]:
                others = {place: key for place, key in others.items() if place not in group.leased}
                self._settle(group, leased, counts)
        for key in others.values():
            self.report(sender, Report(key=key, state="done", token=token, counts=counts))

    def _settle(self, group: BulkGroup, indices: list[int], counts: Counts) -> None:
        group.settle(indices, counts)
        self._bulk_dirty.setdefault((group.slot, group.batch), self.table.now)

    def _bulk_report(self, group: BulkGroup, index: int, report: Report, sender: NodeId) -> None:
        """If the task has succeeded, set a bit. For any other report the task leaves its group and becomes a live
        task, which then gets the report. Progress is such a report, because only long jobs send it.
        """
        counts = report.counts
        if report.state == "done" and not (report.letters or counts.dead or counts.drops or counts.fields):
            self._settle(group, [index], counts)
        else:
            self.single_reports.append((group.slot, group.batch, index, report, sender))

    def _apply(self, work: LiveTask, run: LiveRun, shard: LiveShard, report: Report) -> None:
        self.table.unrecorded[work.key] = work
        self._take_letters(work, run, shard, report)
        run.maybe_published &= report.state not in ("failed", "stopped")
        # The first report of an attempt also has what earlier attempts have read.
        read = shard.totals.read if shard.state == "running" else None
        if run.crashes:
            forgive_crashes(run, shard, report)
        match report.state:
            case "progress":
                shard.state = "running"
                self._take_position(work, run, shard, report)
            case "planned":
                self._planned_run(work, run, report)
            case "done":
                self._take_position(work, run, shard, report)
                run.streams = streams.added(run.streams, report.streams)
                self._done(work, run, shard)
            case "failed" if report.lost_shards and shard is run.step:
                self._repeat_lost(work, run, report)
            case "failed":
                self._take_position(work, run, shard, report)
                self._failed(work, run, shard, report)
            case "stopped":
                self._take_position(work, run, shard, report)
                shard.release()
                self.table.wake(work, self.table.now)
            case _:
                pass
        run.pace.count(0 if read is None else max(0, shard.totals.read - read), self.table.wall_ms)

    def _take_position(self, work: LiveTask, run: LiveRun, shard: LiveShard, report: Report) -> None:
        counts, base = report.counts, shard.base
        before = shard.totals
        written = base.written + counts.written if report.held is None else report.held + counts.written
        if report.state == "progress" and written < before.written:
            return  # a later report has arrived first
        if report.position is not None:
            shard.position = report.position
        shard.reached, shard.spent = report.reached, report.spent
        skipped, dead = base.skipped + counts.skipped, base.dead + counts.dead
        read = max(base.read + counts.read, written + skipped + dead)
        drops = model.joined(base.drops, counts.drops)
        fields = model.united(before.fields, run.fresh(counts.fields))
        shard.totals = Totals(read, written, skipped, dead, base.bytes + counts.bytes, drops, fields)
        shard.high = merge_reported(shard.high, report.high)
        shard.at_ms = self.table.wall_ms
        self.counters.add_progress(work.tenant, before, shard.totals)

    def _take_letters(self, work: LiveTask, run: LiveRun, shard: LiveShard, report: Report) -> None:
        if run.request.kind == "letters":
            self._replayed(work, run, report)
            return
        if report.letters:
            found = letters_from(run.origin or run.name, report.letters, shard.attempt, self.table.wall_ms)
            for some in in_facts(found):
                self.table.write_for(work, "l", run.name, Letters(some), numbered=True)
            run.with_letters += len(found)
        if report.state == "done":  # its dead letters may still be on their way from another replica
            run.with_letters = max(run.with_letters, report.counts.dead)

    def _replayed(self, work: LiveTask, run: LiveRun, report: Report) -> None:
        """Clear the dead letters that were replayed successfully. They leave the list when the run is published."""
        originals = left(run.request, work.facts)
        # A resumed attempt does not report the dead letters that the previous attempt set aside again.
        if report.state != "done" or report.counts.read < len(originals):
            return
        again = replayed(run.request, report.letters)
        cleared = [str(item["id"]) for item in originals if item["id"] not in again]
        if cleared:
            self.table.write_for(work, "x", run.name, Cleared(cleared), numbered=True)

    # ---- steps of a run

    def _planned_run(self, work: LiveTask, run: LiveRun, report: Report) -> None:
        if run.phase != "plan":
            return
        shards = [PlannedShard(p.key, p.start, p.end, p.affinity, p.weight, p.covers) for p in report.plans]
        plan = Plan(run.token, shards, run.step.node or "", report.notes)
        self.table.write_plan(work, run.name, plan)
        if report.since is not None:
            run.since, run.facts_dirty = (report.since.value, report.since.inclusive), True
        run.phase = "wait"
        run.step.state = "succeeded"
        self._planned.append(work)

    def flush_plans(self, write_ids: dict[int, int]) -> None:
        """The new plans were just written. Their runs continue when the writes are settled."""
        for work in self._planned:
            write_id = write_ids.get(work.id.slot)
            if write_id is not None:
                self.waiting.setdefault(write_id, []).append(work)
        self._planned = []

    def settled(self, write_id: int) -> list[LiveTask]:
        """Tasks whose plan is durable now."""
        return self.waiting.pop(write_id, [])

    def await_own_plan(self, work: LiveTask, run: LiveRun, facts: RunFacts) -> None:
        """This node gave the run away and has it back, without a restart in between. Its plan may not be on disk yet,
        so wait for that.
        """
        if self.table.writer in facts.plans and run.phase == "shards" and self.table.replicator.unsettled:
            run.phase = "wait"
            barrier = self.table.replicator.write(work.id.slot, (), self.table.now)
            self.waiting[barrier] = [work]

    def wait_on(self, write_id: int) -> None:
        """The disk was too slow for the write. Wait for an empty write instead, which is durable only after all
        earlier writes.

        Without that, a plan could be leased and then lost in a crash. A new plan would have other shards, and records
        that the old shards have committed would be collected twice.
        """
        tasks = self.settled(write_id)
        if tasks:
            barrier = self.table.replicator.write(tasks[0].id.slot, (), self.table.now)
            self.waiting[barrier] = tasks

    def _done(self, work: LiveTask, run: LiveRun, shard: LiveShard) -> None:
        shard.state, shard.error, shard.code = "succeeded", "", ""
        if shard is run.step:
            run.published = True
            if run.failed():
                self.finish(work, run, "failed", error=_failure(run))
            else:
                self.finish(work, run, _good_end(work, run))
            return
        run.unrecorded_ends.append(shard.ended(run.token, self.table.wall_ms))
        if run.solo:
            run.published = True
            self.finish(work, run, _good_end(work, run))
        else:
            self._next_step(work, run)

    def _repeat_lost(self, work: LiveTask, run: LiveRun, report: Report) -> None:
        if run.repeats >= MAX_REPEATS:
            error = f"a sink keeps losing the records of this run ({report.error}); repair it, then use `collect retry`"
            self.finish(work, run, "failed", error=error)
            return
        run.repeat_shards(set(report.lost_shards))
        self.table.notice(work, "retrying", shard=report.lost_shards[0], error=report.error, after=0)
        self._next_step(work, run)

    def _failed(self, work: LiveTask, run: LiveRun, shard: LiveShard, report: Report) -> None:
        shard.error, shard.code = report.error, report.code
        shard.count_failure(self.table.now, waits=report.patience is not None)
        retry = self.table.default_retry if work.effective.retry == Retry() else work.effective.retry
        quarantined = report.blamed and count_crash(self.table, work, run, shard)
        if quarantined or _goes_on(shard, report, retry, self.table.now):
            attempt, exact = shard.waits or shard.stalled or 1, report.patience is not None
            delay = retry_delay(retry, attempt, self.table.rng, after=report.after, exact=exact)
            shard.release()
            shard.attempt += 1
            shard.retry_at = self.table.now + delay
            heapq.heappush(run.retries, shard.retry_at)
            shard.retry_ms = self.table.wall_ms + int(delay * 1000)
            self.table.wake(work, shard.retry_at)
            self.table.notice(work, "retrying", shard=shard.key, error=report.error, after=round(delay, 3))
            return
        shard.state = "failed"
        run.error, run.sink_generation = report.error, report.sink_generation
        if shard is run.step:
            self.finish(work, run, "failed", error=report.error)
            return
        run.unrecorded_ends.append(shard.ended(run.token, self.table.wall_ms))
        self._next_step(work, run)

    def _next_step(self, work: LiveTask, run: LiveRun) -> None:
        """A shard has ended. Publish if the run can be published; fail it if no shard is left to run."""
        run.advance()
        self.table.rates_changed[work.key] = work
        if run.phase == "shards" and not run.open:
            self.finish(work, run, "failed", error=_failure(run))
        else:
            self.table.wake(work, self.table.now)

    def end_if_over(self, work: LiveTask) -> None:
        """End a run whose last steward was lost between the end of the last shard and the end of the run."""
        run = work.run
        if run is None or run.phase != "shards" or run.open:
            return
        if run.failed() or (not run.solo and run.unpublishable()):
            self.finish(work, run, "failed", error=_failure(run))
        elif run.solo:
            run.published = True
            self.finish(work, run, _good_end(work, run))

    def finish(self, work: LiveTask, run: LiveRun, state: str, *, error: str = "") -> None:
        """End the run. If it has succeeded, the task's cursor moves now."""
        cursor = None
        good = state in ("succeeded", "partial")
        if good and run.effective.spec.incremental is not None:
            before = cursor_of(work, run.generation)  # not `since`: no record may have the first run's value
            cursor = advance_cursor(before, (shard.high for shard in run.shards.values()))
        elif good and run.continues:
            cursor = next((shard.position for shard in run.shards.values()), None)
        self._record_ends(work, run)
        if state == "partial":
            _count_unreported(work, run)
        if good and run.replaces:
            old = superseded(work.facts, run.name, run.origin or run.name)
            for start in range(0, len(old), CLEARED_AT_ONCE):
                ids = old[start : start + CLEARED_AT_ONCE]
                self.table.write_for(work, "x", run.name, Cleared(ids), numbered=True)
        fact = run.fact(state, finished_ms=self.table.wall_ms, cursor=cursor, error=error)
        self.table.write_for(work, "r", run.name, fact)
        work.run = None
        work.end(run.name)
        self.counters.runs[work.tenant, state] += 1
        self.ended.append(work)
        self.table.notice(work, state, run=run.name, error=error or None)

    # ---- flushing

    @property
    def due(self) -> bool:
        """Whether `flush` may have something to write."""
        progress = self._progressed and self.table.now >= self._next_progress
        return bool(progress or self.ended or self._planned or self._bulk_dirty)

    def flush(self) -> None:
        """Write the facts that are due: the ends of shards at once, bulk outcomes in groups, progress once a second."""
        if self._bulk_dirty:
            self._flush_bulk()
        unrecorded, self.table.unrecorded = self.table.unrecorded, {}
        for work in unrecorded.values():
            run = work.run
            if run is None:
                continue
            self._record_ends(work, run)
            if run.facts_dirty:
                run.facts_dirty = False
                self.table.write_for(work, "r", run.name, run.fact("running"))
        if unrecorded and not self._progressed:
            self._next_progress = self.table.now + PROGRESS_INTERVAL
        self._progressed |= unrecorded
        if self.table.now >= self._next_progress:
            progressed, self._progressed = self._progressed, {}
            for work in progressed.values():
                if work.run is not None:
                    self._record_progress(work, work.run)

    def _record_progress(self, work: LiveTask, run: LiveRun) -> None:
        """Record as many shards as fit into a fact, leased ones first. The sinks know the others' positions."""
        units = [run.step] * bool(run.step.error) + run.shards.begun()
        live = (
            (shard.key, shard.live(run.token))
            for shard in sorted(units, key=lambda shard: (shard.state == "pending", shard.position is None))
            if shard.state in OPEN and (shard.state != "pending" or shard.error or shard.position is not None)
        )
        if some := next(chunk_by_size(live, _size, LARGEST_FACT), None):
            self.table.write_for(work, "q", run.name, Progress(dict(some)))

    def _record_ends(self, work: LiveTask, run: LiveRun) -> None:
        if run.unrecorded_ends:
            for ends in chunk_by_size(run.unrecorded_ends, _size, CHUNK_BYTES):
                self.table.write_for(work, "d", run.name, Finished(ends), numbered=True)
            run.unrecorded_ends = []

    def hurry(self, key: WorkKey) -> bool:
        """Whether the task has succeeded in bulk, and that is not written yet. The next `flush` then writes it."""
        waits = any(key[2] in group.ended() for group in self.table.bulk.get(key[:2], ()))
        if waits:
            self._bulk_dirty[key[:2]] = -math.inf
        return waits

    def _flush_bulk(self) -> None:
        """Write the outcomes of a group when none of its tasks is leased any more, or 50 ms after the first outcome."""
        for where, since in list(self._bulk_dirty.items()):
            slot, batch = where
            groups = self.table.bulk.get(where, [])
            if any(group.leased for group in groups) and self.table.now - since < 0.05:
                continue
            del self._bulk_dirty[where]
            for group in groups:
                self.table.notice_bulk(group)
                self.counters.add_bulk(group)
                outcomes = group.take_outcomes(self.table.wall_ms)
                if outcomes is not None:
                    key = model.key_of("o", batch, self.table.writer, self.table.serial())
                    self.table.write(slot, batch, key, outcomes)
            left = [group for group in groups if len(group)]
            if left:
                self.table.bulk[where] = left
            else:
                self.table.bulk.pop(where, None)


def _size(value: object) -> int:
    return len(msgspec.msgpack.encode(value))


def _good_end(work: LiveTask, run: LiveRun) -> str:
    """The state in which a run ends when its shards are done: "partial" if records were set aside. A replay is
    partial while any dead letter of the task is left.
    """
    replay = run.request.kind == "letters"
    left = run.totals().dead or merge.letters_of(work.facts, run.name) if replay else run.with_letters
    return "partial" if left else "succeeded"


def _count_unreported(work: LiveTask, run: LiveRun) -> None:
    """Count the dead letters of attempts that ended between a commit and its report."""
    for key, count in Counter(letter.shard for letter in stored(work.facts, run.name)).items():
        if (shard := run.shards.get(key)) and (missing := count - shard.totals.dead) > 0:
            run.shards.add(Totals(read=missing, dead=missing))


def _failure(run: LiveRun) -> str:
    failed = run.failed()
    if not failed:
        return run.unpublishable()
    return f"{len(failed)} of {len(run.shards)} shards failed: {failed[0].error}"


def _goes_on(shard: LiveShard, report: Report, retry: Retry, now: float) -> bool:
    """Whether a shard that failed gets another attempt."""
    if report.patience is not None:
        return now - shard.stuck_since < report.patience
    return report.retryable and shard.stalled < retry.attempts


def acknowledged(sender: NodeId, reports: list[Report]) -> Send | None:
    """The message that confirms the final reports; None if there are none."""
    keys = [report.key for report in reports if report.state in FINAL]
    return Send(sender, messages.Acknowledged(keys)) if keys else None
