"""A task as the API shows it: state and reason, runs, shards, coverage, errors.

All of it is read from the core's memory. The steward also knows the run in progress; other replicas know only what is
in the ledger. `wall_ms` is the time of the answer.
"""

import datetime as dt
import functools

import msgspec

from collect_node.plugin import ordering
from collect_node.schema.tasks import (
    QUARANTINED,
    Coverage,
    DeadLetterItem,
    ErrorEntry,
    Forecast,
    ForecastRange,
    PrunedRuns,
    RecordCounts,
    Run,
    Shard,
    Task,
)
from gossip.identity import NodeId
from node.core.forecast.prediction import seconds_left
from node.core.machine import Core
from node.core.scheduling.run import LiveRun
from node.core.scheduling.run_start import covered_by, cursor_of
from node.core.scheduling.task import LiveTask
from node.core.shard_view import ShardReader
from node.spec.effective import Effective, effective
from sharding.ids import TaskId
from state import coverage as ranges
from state import merge
from state.entries import Batch, RunFacts, TaskFacts
from state.facts import FIRST_RUN, STAGES, Ended, Live, Totals
from state.ledger import Ledger
from state.merge import Desired, Request
from state.summaries import is_past

NO_FACTS, NO_RUN = TaskFacts(), RunFacts()
FAILING = "failing"
"""How a scheduled task is counted after a failed run. Users see it among the failed tasks, but it has not ended."""


def records_of(totals: Totals) -> RecordCounts:
    dropped = {
        f"{reason} ({example})" if example else reason: count for reason, (count, example, _) in totals.drops.items()
    }
    return RecordCounts(totals.read, totals.written, totals.skipped, totals.dead, dropped)


class TaskReader:
    """Reads one task at one moment. Raises KeyError if the task is not there."""

    def __init__(self, core: Core, task: TaskId, wall_ms: int, ledger: Ledger | None = None) -> None:
        """`ledger`: where the task's facts are, if they are not in the core's memory."""
        ledger = ledger or core.replicator.ledgers[task.slot]
        self.entry: Batch = ledger.batches[task.batch]
        if task.place not in self.entry.present:
            raise KeyError(str(task))
        self.core, self.id, self.wall_ms = core, task, wall_ms
        self.facts = self.entry.tasks.get(task.place, NO_FACTS)
        self.desired: Desired = merge.desired(self.facts.commands)
        self._ledger = ledger
        self.work: LiveTask = core.table.tasks.get((task.slot, task.batch, task.place)) or LiveTask(
            task, self.entry, self.effective, self.desired
        )
        self.live_run: LiveRun | None = self.work.run

    @functools.cached_property
    def raw(self) -> bytes:
        """The spec as it was submitted. Reading it from the document costs time, so it happens only on demand."""
        return self._ledger.spec(self.id.batch, self.id.place)

    @functools.cached_property
    def effective(self) -> Effective:
        return effective(self.raw, self.desired)

    # ---- state

    def state(self) -> tuple[str, str | None]:
        """The task's state, and a human-readable reason."""
        request = self.work.next_request()
        started = self._started(request)
        if self.desired.paused and (request is not None or self.work.scheduled):
            if self.desired.quarantine:
                return "paused", f"{QUARANTINED}: {self.desired.quarantine}"
            stopping = len(self.live_run.leased()) if self.live_run is not None else 0
            by = f" by {self.desired.paused_by}" if self.desired.paused_by else ""
            more = f"; shards still committing: {stopping}" if stopping else ""
            return "paused", f"paused{by}{more}"
        if request is not None and self.work.awaits_wish(request):
            return (
                "running",
                "waits for the request for this run from another node; cancel it if that node is lost",
            )
        if started:
            return "running", waiting_reason(self.core, self.work) or self._running_reason()
        if request is not None and request.kind != "schedule":
            return "pending", waiting_reason(self.core, self.work)
        if self.work.scheduled:
            waits = waiting_reason(self.core, self.work) if request is not None else None
            return "scheduled", waits or self._last_reason()
        return self._last()

    def _started(self, request: Request | None) -> bool:
        if self.live_run is not None:
            return self.live_run.phase != "plan" or bool(self.live_run.leased())
        if request is None:
            return self.work.ending
        run = self.facts.runs.get(request.run)
        if run is not None and run.facts:
            return True
        return self.core.table.group_of(self.id.slot, self.id.batch, self.id.place) is not None

    def _running_reason(self) -> str | None:
        run = self.live_run
        if run is None:
            return None
        failing = [
            s for s in (*run.shards.begun(), run.step) if s.error and s.state in ("pending", "leased", "running")
        ]
        if failing:
            shard = failing[0]
            return f"shard {shard.key}: {shard.error} (attempt {shard.attempt})"
        return {"plan": "being planned", "wait": "being planned", "publish": "being published"}.get(run.phase)

    def _last_reason(self) -> str | None:
        if not self._last_end():
            return None
        state, reason = self._last()
        return f"last run {state}: {reason}" if reason else f"last run {state}"

    def _last(self) -> tuple[str, str | None]:
        ended = self._last_end()
        if self.desired.cancelled_at >= 0 and self.effective.spec.schedule is not None:
            return "cancelled", None
        if ended and not (self.desired.cancelled_at >= 0 and ended[0] == "failed"):
            return ended
        return "cancelled", "cancelled before it ran" if not ended else None

    def last_run_state(self) -> str | None:
        """How the last run ended; None if none has."""
        ended = self._last_end()
        return ended[0] if ended else None

    def counted_state(self) -> str:
        """Return the state, or `FAILING` if the schedule is in force and the last run failed."""
        state = self.state()[0]
        failing = state != "paused" and self.work.scheduled and self.last_run_state() == "failed"
        return FAILING if failing else state

    def _last_end(self) -> tuple[str, str | None] | None:
        return next(filter(None, map(self._end, reversed(self._names()))), None)

    def _end(self, name: str) -> tuple[str, str | None] | None:
        """State and error of a run; None if it has not ended."""
        if name == FIRST_RUN and (outcome := self.entry.outcome(self.id.place)):
            return outcome.group.state, None
        known = merge.run_fact(self.facts.runs.get(name, NO_RUN).facts)
        return (known.state, known.error or None) if known and known.state in merge.TERMINAL else None

    # ---- runs

    def runs(self) -> list[Run]:
        """The runs that are kept, oldest first."""
        return [self._run(name) for name in self._names()]

    def has_run(self, name: str) -> bool:
        return name in self._names()

    def _names(self) -> list[str]:
        names = {*self.facts.runs, *[FIRST_RUN] * (self.id.place in self.entry.done)}
        if summaries := self.facts.summaries:
            last = max(summary.last for summary in summaries)
            names = {name for name in names if name > last or not is_past(summaries, name)}
        return sorted(names if self.live_run is None else {*names, self.live_run.name})

    def _first_packed(self) -> Run:
        outcome = self.entry.outcome(self.id.place)
        assert outcome is not None
        group, at = outcome.group, instant(outcome.at_ms)
        created = instant(self.entry.created_ms)
        return Run(
            id=FIRST_RUN,
            state=group.state,
            scheduled_at=created,
            started_at=created,
            finished_at=at,
            shards={group.state: 1},
            records=RecordCounts(group.read, group.written, group.skipped),
            bytes=group.bytes,
            progress=1.0,
        )

    def _run(self, name: str) -> Run:
        if name == FIRST_RUN and self.id.place in self.entry.done:
            return self._first_packed()
        shards = self._shards(name)
        live, fact, totals = shards.live, shards.fact, shards.totals()
        begun = live or fact
        started_ms = begun.started_ms if begun else 0
        if fact is not None and fact.state in merge.TERMINAL:
            state, error, finished_at = fact.state, fact.error, instant(fact.finished_ms)
            seconds = (fact.finished_ms - started_ms) / 1000
            rate = totals.read / seconds if seconds > 0 and totals.read else None
        elif live is not None:
            state, error, finished_at, rate = "running", live.error, None, live.pace.rate(self.wall_ms)
        else:
            state, error, finished_at, rate = "running" if fact else "pending", "", None, None
        progress = 1.0 if state in ("succeeded", "partial") else shards.progress()
        return Run(
            id=name,
            state=state,
            scheduled_at=instant(fact.scheduled_ms if fact else started_ms),
            started_at=instant(started_ms) if started_ms else None,
            finished_at=finished_at,
            shards=shards.states(),
            records=records_of(totals),
            bytes=totals.bytes,
            progress=progress,
            rate=None if rate is None else round(rate, 1),
            eta_s=time_left(progress, totals.read, rate) if state == "running" else None,
            new_fields=totals.fields,
            error=error or None,
        )

    def _shards(self, name: str) -> ShardReader:
        live = self.live_run if self.live_run is not None and self.live_run.name == name else None
        return ShardReader(self.facts.runs.get(name, NO_RUN), live)

    def _current(self) -> str | None:
        names = self._names()
        return next((name for name in reversed(names) if not self._end(name)), names[-1]) if names else None

    def current_run(self) -> Run | None:
        return None if (name := self._current()) is None else self._run(name)

    def with_anomalies(self, run: Run) -> Run:
        if self.facts.runs and (past := self.work.past.recent.get(run.id)):
            run.anomalies = past.anomalies
        return run

    def _forecast(self, run: Run | None) -> Forecast | None:
        if run is None or len(self.facts.runs) + len(self.facts.summaries) < 2:
            return None
        past, live = self.work.past, self.live_run
        planned = self.work.scheduled and not self.desired.paused
        next_ms = self.work.start_after(self.wall_ms) if planned else self.wall_ms
        records, seconds = (
            past.records(live.request.at_ms if live else next_ms - self.work.delay_ms),
            past.seconds(),
        )
        if records is None or seconds is None:
            return None
        ends, durations = [], msgspec.structs.astuple(seconds)
        if live is not None and not self.desired.paused:
            elapsed = (self.wall_ms - live.started_ms) / 1000
            ends = sorted(
                seconds_left(whole, elapsed=elapsed, progress=run.progress, by_rate=run.eta_s) for whole in durations
            )
        elif planned:
            ends = [(next_ms - self.wall_ms) / 1000 + whole for whole in durations]
        ends_in = ForecastRange(*(round(end, 1) for end in ends)) if any(ends) else None
        return Forecast(records=records, seconds=seconds, ends_in=ends_in, learning=past.learning)

    # ---- the shapes

    def task(self) -> Task:
        state, reason = self.state()
        reason = blocking_reason(self.core, self.work) or reason
        spec = self.effective.spec
        last_run, last_error = self._last_end() or (None, None)
        run = self.current_run()
        forecast = self._forecast(run)
        if run and self.live_run and forecast and forecast.ends_in:
            run.eta_s = forecast.ends_in.expected
        updated = max(self.entry.created_ms, self.desired.updated_ms, _run_ms(run))
        return Task(
            id=str(self.id),
            name=self.entry.name,
            tenant=self.entry.tenant,
            region=self.id.region,
            mode=spec.mode,
            priority=self.effective.priority,
            state=state,
            reason=reason,
            last_run=last_run,
            last_error=last_error,
            dead_letters=0 if self.facts is NO_FACTS else len(merge.listed_letter_ids(self.facts)),
            revision=self.desired.revision,
            created_at=instant(self.entry.created_ms),
            updated_at=instant(updated),
            next_run_at=self._next_run_at(),
            steward=self.core.steward_of(self.id.slot),
            spec={**msgspec.to_builtins(self.effective.current), "priority": self.effective.priority},
            run=run and self.with_anomalies(run),
            forecast=forecast,
            pruned=self._pruned() if self.facts.summaries else None,
            lag_s=self.work.lag(self.wall_ms),
            late_s=self.work.late(self.wall_ms),
            as_of=instant(self.wall_ms),
            warnings=[self._rival_warning(ms, origin) for ms, origin in self.entry.lost],
        )

    def _pruned(self) -> PrunedRuns | None:
        summary = merge.fullest(self.facts)
        return PrunedRuns(summary.states, records_of(summary.totals), summary.totals.bytes) if summary else None

    def _rival_warning(self, ms: int, origin: str) -> str:
        node, what = self.core.ownership.members.get(NodeId(origin)), self.entry.name and "name"
        through = f"at {instant(ms)} through node {node.meta.name if node is not None else origin}"
        request = f"another request with this {what or 'Idempotency-Key'} and a different spec"
        return f"{request} was accepted {through}: this spec counts, but a run that has begun may use the other one"

    def _next_run_at(self) -> str | None:
        if not self.work.scheduled or self.desired.paused:
            return None
        return instant(self.work.next_run_ms(self.wall_ms))

    def shards(self, name: str | None, page: slice, *, by_state: bool = False) -> list[Shard]:
        """Some shards of a run; of the current run if `name` is None. See `ShardReader.page`."""
        run = name or self._current()
        if run is None:
            return []
        if run == FIRST_RUN and self.id.place in self.entry.done:
            packed = self._first_packed()
            return [
                Shard(id="0", run=run, state=packed.state, node=None, token=None, attempt=1, from_=None, to=None,
                      position=None, records=packed.records, error=None)
            ][page]  # fmt: skip
        found = []
        for state, plan, known in self._shards(run).page(page, by_state=by_state):
            totals = known.totals if known is not None else Totals()
            low, high = plan.covers if plan.covers is not None else (plan.start, plan.end)
            found.append(
                Shard(
                    id=plan.key,
                    run=run,
                    state=state,
                    node=(known.node or None) if known is not None else None,
                    token=list(known.token) if known is not None else None,
                    attempt=known.attempt if known is not None else 1,
                    from_=low,
                    to=high,
                    position=known.position if known is not None else None,
                    records=records_of(totals),
                    error=(known.error or None) if known is not None else None,
                    seconds={stage: ms / 1000 for stage, ms in zip(STAGES, known.spent if known else (), strict=False)},
                )
            )
        return found

    def coverage(self) -> Coverage:
        spec = self.effective.spec
        covered = covered_by(self.work, self.effective.generation)
        section = spec.range
        wanted = [section.from_, section.to] if section is not None else None
        missing = ranges.gaps([(wanted[0], wanted[1])], covered, ordering.to_sort_key) if wanted else []
        selection = section or spec.incremental
        return Coverage(
            task=str(self.id),
            field=selection.field if selection else None,
            wanted=wanted,
            covered=[list(part) for part in ranges.joined(covered, ordering.to_sort_key)],
            gaps=[list(part) for part in missing],
            overlaps=[list(part) for part in ranges.overlaps(covered, ordering.to_sort_key)],
            cursor=ordering.unwrap_cursor(cursor_of(self.work, self.effective.generation)),
        )

    def errors(self) -> list[ErrorEntry]:
        """The unresolved errors of the current run, then the dead letters grouped by reason."""
        entries = []
        run = self.current_run()
        if run is not None:
            for key, known in self._shards(run.id).errors():
                entries.append(self._error(run.id, key, known, "shard"))
            live = self.live_run
            if live is not None and live.step.error:
                entries.append(self._error(run.id, "", live.step.live(live.token), live.step.key))
            elif run.error and not entries:
                entries.append(
                    ErrorEntry(run=run.id, shard="", step="run", code="failed", reason=run.error, count=1,
                               at=run.finished_at or instant(self.wall_ms))
                )  # fmt: skip
        return [*entries, *self._letter_groups()]

    @staticmethod
    def _error(run: str, shard: str, known: Live | Ended, step: str) -> ErrorEntry:
        retry_ms = known.retry_ms if isinstance(known, Live) else 0
        return ErrorEntry(
            run=run, shard=shard, step=step, code=known.code, reason=known.error, count=known.attempt,
            at=instant(known.at_ms), attempt=known.attempt, node=known.node or None,
            retry_at=instant(retry_ms) if retry_ms else None,
        )  # fmt: skip

    def _letter_groups(self) -> list[ErrorEntry]:
        groups: dict[tuple[str, str, str, str], ErrorEntry] = {}
        for run, letter in merge.letters_of(self.facts):
            key = (run, letter.step, letter.code, letter.reason)
            at = instant(letter.at_ms)
            known = groups.get(key)
            if known is None:
                groups[key] = ErrorEntry(run=run, shard=letter.shard, step=letter.step, code=letter.code,
                                         reason=letter.reason, count=1, at=at)  # fmt: skip
            else:
                known.count += 1
                known.at = max(known.at, at)
        return list(groups.values())

    def dead_letters(self) -> list[DeadLetterItem]:
        return [
            DeadLetterItem(
                version=1, id=letter.id, task=str(self.id), run=run, shard=letter.shard, stream=letter.stream,
                position=letter.position, step=letter.step, code=letter.code, reason=letter.reason,
                attempts=letter.attempts, at=instant(letter.at_ms), record=letter.record,
            )
            for run, letter in merge.letters_of(self.facts)
        ]  # fmt: skip


def _run_ms(run: Run | None) -> int:
    text = (run.finished_at or run.started_at) if run is not None else None
    return int(dt.datetime.fromisoformat(text).timestamp() * 1000) if text else 0


@functools.lru_cache(maxsize=256)
def instant(ms: int) -> str:
    """RFC 3339 in UTC, to the millisecond."""
    return dt.datetime.fromtimestamp(ms / 1000, dt.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def time_left(progress: float | None, read: int, rate: float | None) -> float | None:
    """Seconds until the run ends, if it continues at this rate; None if that is unknown."""
    if not progress or progress >= 1.0 or not rate:
        return None
    return round(read * (1.0 - progress) / progress / rate, 1)


def blocking_reason(core: Core, work: LiveTask) -> str | None:
    """Say why no node can run the task, now or at its next scheduled time. Only its steward knows."""
    if work.id.slot not in core.table.mine or work.desired.paused or work.desired.deleted or work.jobs:
        return None
    if not core.table.may_run(work) or not (work.scheduled or work.run or work.next_request()):
        return None
    return core.steward.leasing.explain_no_node(work.needs)


def waiting_reason(core: Core, work: LiveTask) -> str | None:
    """Why the task waits for its slot's lease or its home region; None if it does not."""
    if work.run is None:
        if work.id.slot not in core.table.mine:
            return None
        if not core.table.may_run(work):
            return _region_unreachable(work)
    return _lease_missing(core, work.id.slot) if work.pauses else None


def _region_unreachable(work: LiveTask) -> str:
    home = work.id.region
    if work.effective.spec.placement.region is not None:
        return f"waits for region {home}: the task is pinned to it, but none of its nodes can be reached"
    return (
        f'waits for region {home}: none of its nodes can be reached, and on_partition is "pause"; it continues when '
        "the region is back, or elsewhere after `collect drain NODE --forget` for each node of the region"
    )


def _lease_missing(core: Core, slot: int) -> str | None:
    leases = core.leases
    if leases.slot_leases.left(slot, leases.now) > 0:
        if leases.slot_leases.clear(slot, leases.live, leases.now):
            return None
        return "paused: an unreachable node may still run a part of it; it continues when that node must have stopped"
    last = leases.slot_leases.last(slot)
    if last is None or not last.ready:
        return "waiting for the lease of its slot"
    if last.grant is not None and not last.silent:
        return f"paused: {last.note or 'another node'} still holds the lease of its slot, for at most {last.left:.0f} s"
    members = core.ownership.members
    names = ", ".join(members[node].meta.name if node in members else node for node in last.silent)
    silent = f" (no answer from {names})" if names else ""
    return (
        f"paused: this side of the network partition has no majority of the slot's replicas{silent}; "
        "it continues by itself when a majority is back"
    )
