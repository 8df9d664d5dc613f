"""The tasks on which their steward still has to act: requests, schedule and current run of each."""

import contextlib
import datetime as dt
import functools
import heapq
import math
from collections.abc import Iterable, Iterator

from collect_node.plugin import ordering
from collect_node.schema.spec import TaskSpec
from gossip.identity import NodeId
from node.core.forecast.past_runs import PastRuns
from node.core.protocol.jobs import JobKey
from node.core.scheduling.eligibility import PROGRAM, Needs, find_secret_names
from node.core.scheduling.run import LiveRun, LiveShard
from node.core.scheduling.timing import Speeds, concurrent, rate_share
from node.spec.effective import Effective, program_of
from node.spec.schedule import instant_name, next_instant, start_delay
from sharding.ids import TaskId
from state import merge
from state.entries import Batch, TaskFacts
from state.facts import FIRST_RUN
from state.merge import Desired, Request
from state.summaries import by_schedule, is_past, revision_of

MAX_CATCH_UP = 1000
"""How many missed instants `catch_up = "all"` makes up for at most."""

MISSED_AFTER_MS = 60_000
"""An instant that lies further back counts as missed, and `catch_up` decides whether it runs."""

SKEW_MS = 60_000
"""By how much the clocks of two nodes may differ before one counts as ahead."""

WORTH_TELLING = 0.1
"""The smallest relative change of a shard's rate that is sent to its executor. Smaller: more messages when one of
many shards ends.
"""

GRACE = 60.0
"""Seconds that a run without a deadline may wait for a node before it counts as late."""

WorkKey = tuple[int, str, int]
_NO_FACTS = TaskFacts()


class LiveTask:
    """A task in the memory of its steward; an `Item` of the backlog."""

    __slots__ = (
        "_needs", "_past", "_speeds", "desired", "due", "effective", "entry", "id", "over", "queued", "run",
        "seen_ms", "wake_at",
    )  # fmt: skip

    def __init__(self, task: TaskId, entry: Batch, effective: Effective, desired: Desired) -> None:
        self.id = task
        self.entry = entry
        self.effective = effective
        self.desired = desired
        self.run: LiveRun | None = None
        self.queued = False
        self.due: list[int] = []
        """Scheduled instants (ms) whose runs wait for their turn."""
        self.over: set[str] = set()
        """Runs that this steward has ended, and whose end may not be in the ledger yet."""
        self.seen_ms = 0
        self.wake_at = 0.0
        self._needs: tuple[Effective, Needs] | None = None
        self._past: PastRuns | None = None
        self._speeds: Speeds | None = None

    @property
    def tenant(self) -> str:
        return self.entry.tenant

    @property
    def short(self) -> bool:
        return self.run is not None and (self.run.solo or self.run.phase == "publish")

    @property
    def first(self) -> bool:
        """Publishing goes first: all the work is done, and the user waits for the result."""
        return self.run is not None and self.run.phase == "publish"

    @property
    def jobs(self) -> int:
        return 0 if self.run is None else len(self.run.leased())

    @property
    def needs(self) -> Needs:
        if self._needs is None or self._needs[0] is not self.effective:
            self._needs = self.effective, needs_of(self.effective.spec, self.entry.roots, self.entry.origin)
        return self._needs[1]

    @property
    def past(self) -> PastRuns:
        if self._past is None or self._past.effective is not self.effective:
            self._past = PastRuns(self.effective)
        self._past.catch_up(self.facts, self.desired)
        return self._past

    def speeds_for(self, shard: LiveShard) -> Speeds | None:
        """None if speed does not decide where the shard runs. The shards of files and tables need all CPUs."""
        if self.effective.spec.schedule is None or self.run is None or not (self.run.solo or shard.plan.affinity):
            return None
        self._speeds = self._speeds or Speeds()
        return self._speeds

    @property
    def delay_ms(self) -> int:
        """How long after its instant a scheduled run starts. The run is named by the instant, so this may change."""
        spec = self.effective.spec
        if not spec.spread:
            return 0
        return 1000 * start_delay(spec, self.id, self.past.seconds() if spec.expect.deadline else None)

    @property
    def start_by(self) -> float:
        deadline = self.effective.spec.expect.deadline
        if deadline is None or self.run is None:
            return math.inf
        seconds = self.past.seconds()
        return self.run.request.at_ms / 1000 + deadline - (seconds.high if seconds else 0)

    def lag(self, wall_ms: int) -> float | None:
        """Seconds since the last good run of a scheduled task began, or else since its first run was due."""
        if not self.scheduled:
            return None
        last = self.past.last_good
        since = last.started_ms if last else self.start_after(self.entry.created_ms)
        return (wall_ms - since) / 1000 if wall_ms >= since else None

    def late(self, wall_ms: int) -> float | None:
        """Seconds since the due run should have ended. None if it is not late."""
        due_ms = self.run.request.at_ms if self.run else min(self.due, default=None)
        if due_ms is None or self.desired.paused:
            return None
        expect = self.effective.spec.expect
        allowed = expect.deadline
        if allowed is None and expect.anomalies and self.scheduled and (seconds := self.past.seconds()):
            allowed = 1.5 * seconds.high + GRACE + self.delay_ms / 1000
        over = (wall_ms - due_ms) / 1000 - (allowed or math.inf)
        return round(over, 3) if over > 0 else None

    @property
    def priority(self) -> int:
        return self.effective.priority

    @property
    def pauses(self) -> bool:
        """Whether the task runs only under the majority lease of its slot."""
        return self.effective.spec.on_partition == "pause"

    @property
    def key(self) -> WorkKey:
        return (self.id.slot, self.id.batch, self.id.place)

    @property
    def facts(self) -> TaskFacts:
        return self.entry.tasks.get(self.id.place, _NO_FACTS)

    @property
    def scheduled(self) -> bool:
        """Whether the schedule is in force. A cancel ends it until the task is submitted again."""
        if self.effective.spec.schedule is None or self.desired.deleted:
            return False
        asked = max((request.revision for request in self.desired.requests if request.kind == "run"), default=0)
        return asked > self.desired.cancelled_at

    @property
    def replays(self) -> set[str]:
        """The runs that replay dead letters."""
        return {request.run for request in self.desired.requests if request.kind == "letters"}

    def last_cursor(self, cursors: Iterable[object]) -> object:
        """The highest of these cursors; without a field, the last one."""
        found = [cursor for cursor in cursors if cursor is not None]
        if found and self.effective.spec.incremental is not None:
            return functools.reduce(ordering.pick_higher, found)
        return found[-1] if found else None

    def finished(self, run: str) -> bool:
        """Whether the run has ended, under any steward."""
        return run in self.over or self._recorded(run)

    @property
    def ending(self) -> bool:
        """Whether the end of a run is not in the ledger yet. The next flush writes it."""
        return not all(map(self._recorded, self.over))

    def ended_in_bulk(self, run: str) -> bool:
        """Whether the run has a packed outcome. If so it has ended, even if another steward's fact says "running"."""
        return run == FIRST_RUN and self.id.place in self.entry.done

    def _recorded(self, run: str) -> bool:
        if self.ended_in_bulk(run):
            return True
        if self.id.place not in self.entry.tasks:
            return False
        return self._state(run) in merge.TERMINAL or is_past(self.facts.summaries, run)

    def _state(self, run: str) -> str | None:
        """The state of the run in the ledger."""
        facts = self.facts.runs.get(run)
        known = merge.run_fact(facts.facts) if facts is not None else None
        return known.state if known is not None else None

    def end(self, run: str) -> None:
        """The run has ended here. Remember only runs whose end is not in the ledger yet."""
        self.over = {run, *(name for name in self.over if not self._recorded(name))}

    def requests(self) -> list[Request]:
        """The runs to do, in order: the submit, what users asked for later, runs that an earlier steward began, and
        what is due by schedule.
        """
        first = [] if self.effective.spec.schedule else [merge.first_request(self.entry)]
        asked = [*first, *self.desired.requests]
        if not self.due and self.id.place not in self.entry.tasks:
            return asked
        names = {request.run for request in asked}
        instants = [Request(self._name_of(ms), 0, ms, "schedule") for ms in self.due]
        begun = [
            Request(name, 0, fact.scheduled_ms, "schedule")
            for name, facts in sorted(self.facts.runs.items())
            if name not in names and (fact := merge.run_fact(facts.facts)) is not None and fact.state == "running"
        ]
        known = [*asked, *begun]
        if begun and not all(by_schedule(request.run) for request in begun):
            known.sort(key=lambda request: request.run)  # a run without a wish goes before later runs
        return [*known, *(r for r in instants if r.run not in {b.run for b in begun})]

    def awaits_wish(self, request: Request) -> bool:
        """Whether a run that was begun elsewhere waits until this node hears of the user's wish for it.

        The run and the wish have different authors, so they arrive in any order. Later runs wait too. If the disks that
        held the wish were lost, the user must cancel the run. A scheduled task takes the run over at once, to keep its
        schedule.
        """
        if request.kind != "schedule" or self.scheduled or (revision := revision_of(request.run)) is None:
            return False
        return revision > self.desired.cancelled_at and not any(
            wish.at_ms > request.at_ms if wish.kind in ("cancel", "delete") else wish.run == request.run
            for wish in self.facts.commands
        )

    def _name_of(self, ms: int) -> str:
        """The id of the run for this instant. Run ids sort by age, and summaries rely on that.

        If a clock was ahead, a run has a later instant in its id. The new id then begins with that instant, or with
        the second after it.
        """
        name, last = instant_name(ms), max(self.facts.runs, default="")
        if name > last or name in self.facts.runs:
            return name
        if known := [run for run in self.facts.runs if run.endswith(f"-timed-{name}")]:
            return max(known)
        instant, rest = last[: len(name)], f"-{self.desired.revision:06d}-timed-{name}"
        if instant + rest < last:
            with contextlib.suppress(ValueError):  # an imported run may have any id
                instant = instant_name(int(dt.datetime.fromisoformat(instant).timestamp() + 1) * 1000)
        return instant + rest

    def next_request(self) -> Request | None:
        """The next run to start or take over. A cancelled run counts while it is running according to the ledger."""
        for request in self.requests():
            if not self.finished(request.run) and (
                not self.cancelled(request) or self._state(request.run) == "running"
            ):
                return request
        return None

    def cancelled(self, request: Request) -> bool:
        if request.run in self.desired.abandoned:
            return True
        return not self.scheduled if request.kind == "schedule" else self.desired.cancelled(request)

    def leasable(self, now: float) -> LiveShard | None:
        """The next shard, plan or publish job that can be leased now."""
        run = self.run
        if run is None or self.desired.paused or run.phase == "wait":
            return None
        if self.cancelled(run.request) and not (run.phase == "publish" and run.maybe_published):
            return None
        if run.phase in ("plan", "publish"):
            return run.step if run.step.state == "pending" and run.step.retry_at <= now else None
        room = concurrent(self.effective.limits, len(run.shards)) - len(run.leased())
        if room <= 0:
            return None
        return run.shards.leasable(now)

    def rate_share(self) -> float | None:
        """The share of the task's rate for each shard that runs now."""
        run = self.run
        if run is None or not self.effective.limits.rate:
            return None
        running = sum(shard is not run.step for shard in run.leased())
        return rate_share(self.effective.limits, run.open, running)

    def changed_rates(self) -> dict[NodeId, list[tuple[JobKey, float]]]:
        """Node -> new rates of its jobs, for shards whose share has changed enough."""
        found: dict[NodeId, list[tuple[JobKey, float]]] = {}
        run, share = self.run, self.rate_share()
        if run is None or share is None:
            return found
        for shard in run.leased():
            if shard.rate and shard.node is not None and abs(share / shard.rate - 1) > WORTH_TELLING:
                shard.rate = share
                found.setdefault(shard.node, []).append((run.job_key(str(self.id), shard), share))
        return found

    def retry_due(self, now: float) -> float | None:
        """When the next job that waits for its retry can be leased."""
        if self.run is None or self.desired.paused:
            return None
        retries = self.run.retries
        while retries and retries[0] <= now:
            heapq.heappop(retries)
        return retries[0] if retries else None

    def _last_scheduled_ms(self, wall_ms: int) -> int:
        """The latest instant that has a run, or the time from which the schedule counts. Future times, recorded by a
        clock that was ahead, do not count yet.
        """
        resubmits = (request.at_ms for request in self.desired.requests if request.kind == "run")
        since = (self.entry.created_ms, self.desired.rescheduled_ms, *resubmits)
        delay, asked = self.delay_ms, {request.at_ms for request in self.desired.requests}
        # A user's action between an instant and its delayed start must not take the place of that run.
        valid = [ms - delay for ms in since if 0 < ms <= wall_ms + SKEW_MS]
        valid += [ms - delay if ms in asked else ms for ms in self._run_instants() if ms <= wall_ms]
        if 0 < self.seen_ms <= wall_ms + SKEW_MS:
            valid.append(self.seen_ms)
        else:
            valid += [min(summary.due_ms, wall_ms) - delay for summary in self.facts.summaries]
        return max(valid, default=wall_ms)

    def collect_due(self, wall_ms: int) -> None:
        """Add the instants that have come to `due`, as `catch_up` and `overlap` say."""
        self.due = [ms for ms in self.due if not self.finished(self._name_of(ms))]
        last = self._last_scheduled_ms(wall_ms)
        wall_ms -= self.delay_ms
        instants = self._instants(last, wall_ms)
        self.seen_ms = instants[-1] if instants else last
        if not instants:
            return
        spec = self.effective.spec
        if len(instants) > 1 or wall_ms - instants[-1] > MISSED_AFTER_MS:
            match spec.catch_up:
                case "none":
                    instants = [ms for ms in instants if wall_ms - ms <= MISSED_AFTER_MS][-1:]
                case "last":
                    instants = instants[-1:]
                case "all":
                    pass
        if spec.overlap == "skip" and spec.catch_up != "all" and (self.run is not None or self.due):
            return
        self.due.extend(instants)

    def _instants(self, at: int, wall_ms: int) -> list[int]:
        """The instants after `at`, which is the last instant with a run. Only `catch_up = "all"` needs them from the
        oldest on; otherwise the latest few are enough, so the search begins shortly before now.
        """
        found: list[int] = []
        if self.effective.spec.catch_up != "all":
            span = 60_000
            while wall_ms - span > at and self.next_after(wall_ms - span) > wall_ms:
                span *= 2
            at = max(at, wall_ms - span)
        while len(found) < MAX_CATCH_UP:
            at = self.next_after(at)
            if at > wall_ms:
                break
            found.append(at)
        return found

    def next_after(self, ms: int) -> int:
        after = dt.datetime.fromtimestamp(ms / 1000, dt.UTC)
        spec = self.effective.spec
        assert spec.schedule is not None
        return int(next_instant(spec.schedule, spec.timezone, after).timestamp() * 1000)

    def start_after(self, ms: int) -> int:
        delay = self.delay_ms
        return self.next_after(ms - delay) + delay

    def next_run_ms(self, wall_ms: int) -> int:
        """The start time of the next instant without a run. A clock that was ahead may have run some too early."""
        taken = set(self._run_instants())
        at = self.next_after(wall_ms - self.delay_ms)
        while at in taken:
            at = self.next_after(at)
        return at + self.delay_ms

    def _run_instants(self) -> Iterator[int]:
        """The instants that have a run."""
        return (fact.scheduled_ms for facts in self.facts.runs.values() for fact in facts.facts.values())

    def until_next(self, wall_ms: int) -> float:
        """Seconds until the steward must look at the schedule again."""
        return min(60.0, (self.start_after(wall_ms) - wall_ms) / 1000)


def needs_of(spec: TaskSpec, roots: dict[str, str], origin: str) -> Needs:
    """What a node must have to run the task."""
    plugins = [f"collector:{spec.source['plugin']}"]
    plugins += [f"sink:{sink['plugin']}" for sink in spec.sink]
    plugins += [f"transform:{transform['plugin']}" for transform in spec.transform]
    plugins += [PROGRAM + name for table in (spec.source, *spec.sink) if (name := program_of(table))]
    return Needs(
        plugins=frozenset(plugins),
        secrets=find_secret_names([spec.source, *spec.sink, *spec.transform]),
        roots=roots,
        origin=origin,
        placement=spec.placement,
    )


class TaskIndex(dict[WorkKey, LiveTask]):
    """The live tasks by key, with an index by slot, because many slots may be released or archived in a short time.
    Change it only with `tasks[key] = task` and `pop(key)`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._slots: dict[int, set[WorkKey]] = {}

    def __setitem__(self, key: WorkKey, work: LiveTask) -> None:
        super().__setitem__(key, work)
        self._slots.setdefault(key[0], set()).add(key)

    def pop(self, key: WorkKey) -> LiveTask:  # type: ignore[override]  # no default: it is there
        work = super().pop(key)
        of_slot = self._slots[key[0]]
        of_slot.remove(key)
        if not of_slot:
            del self._slots[key[0]]
        return work

    def of_slot(self, slot: int) -> list[WorkKey]:
        """The keys of the slot's tasks, sorted."""
        return sorted(self._slots.get(slot, ()))
