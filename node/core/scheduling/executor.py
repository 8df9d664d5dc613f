"""Which leased jobs this node runs, and to which steward it reports.

A lease is a job with a token and an owner: the steward that leased it. If a job is leased again while it runs,
because the slot has a new steward, it continues under the newer token and the new owner. No job is started twice
here. A final report is repeated to the slot's current steward until a steward confirms it.

Credit. Each steward is told how many more jobs this node would take. `concurrency` limits long jobs, which plan or run
a shard. Solo jobs may be tiny, so the node takes as many as it can do in `AHEAD` seconds, judging by their recent mean
duration. That keeps it busy, and a pause still acts quickly. Jobs that publish also count as short jobs. So a
result is published even while long jobs that wait for their rate limits take all other places.

Bundles. The members of a bundle share one lease. A member gets a lease of its own as soon as anything concerns it
alone, so all rules above hold for it too. In the same way members share their final report, until it must be repeated.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import NamedTuple

import msgspec

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import Effect, Rate, Run, Stop
from node.core.protocol.jobs import Bundle, BundleReport, Job, JobKey, Jobs, Report
from node.core.quorum.permit import RunPermits
from state.replication.messages import Send

AHEAD = 0.1
"""Seconds of work that is leased ahead. Longer: fewer messages, but pause and priority act later."""
MAX_SHORT = 2000
QUICK = 0.0005
"""Seconds. If solo jobs take less, a steward gains nothing by sending them to another node."""
QUICK_FOR = 1.0
"""Seconds for which the next jobs are assumed to be quick too, unless a bundle is dissolved."""
SHORT = ("solo", "publish")
"""The kinds of jobs that need credit for short jobs."""
REPEAT = 1.0
"""Seconds until an unconfirmed final report is sent again."""
REPEAT_AT_ONCE = 500
"""Reports that one tick sends again: about 10 ms. Thousands are unconfirmed if a steward of bundles is late."""
HOLDING_INTERVAL = 2.0
MAX_POSITIONS = 64
"""Reported positions that are remembered for a job. A new steward continues from one of the latest."""
FINAL = frozenset({"done", "planned", "failed", "stopped"})


class _Lease:
    """`diverged`: the new steward knows a position from another execution of this job, and this execution's positions
    would set it back. This does not matter if the sink reports the position, because then all executions report the
    same one.
    """

    __slots__ = ("at", "diverged", "job", "owner", "positions", "stopping", "token")

    def __init__(self, job: Job, owner: NodeId, at: float) -> None:
        self.job, self.owner, self.token, self.at = job, owner, job.token, at
        self.stopping = self.diverged = False
        self.positions = deque([job.resume], MAX_POSITIONS)

    def renewed(self, job: Job, owner: NodeId) -> None:
        """The job was leased again while it runs, by the same steward or the next."""
        self.owner, self.token = owner, job.token
        self.diverged = job.resume not in self.positions

    def placed(self, report: Report) -> Report:
        """The report, without its position if that would set the steward back."""
        if report.position is None:
            return report
        self.positions.append(report.position)
        told = not self.diverged or report.held is not None or report.state == "done"
        return report if told else msgspec.structs.replace(report, position=None)


class _BundleLease(NamedTuple):
    """`members`: the jobs that have not ended and have no lease of their own."""

    members: set[JobKey]
    owner: NodeId
    at: float


class Credit(NamedTuple):
    short: int
    long: int


class Executor:
    """`steward_of(task)`: the steward of the task's slot, as far as this node knows; None if it has none."""

    def __init__(
        self,
        me: NodeId,
        *,
        concurrency: int,
        steward_of: Callable[[str], NodeId | None],
        gate: RunPermits | None = None,
    ) -> None:
        self.me = me
        self.concurrency = concurrency
        self.paused = False
        self.gate = gate or RunPermits(math.inf)
        self._steward_of = steward_of
        self._leases: dict[JobKey, _Lease] = {}
        self._final: dict[JobKey, tuple[Report, NodeId, float]] = {}
        self._bundles: dict[Bundle, _BundleLease] = {}
        self._succeeded: dict[JobKey, tuple[messages.Succeeded, NodeId, float]] = {}
        """Like `_final`, for members of bundles."""
        self._quick_until = -math.inf
        self._short = 0
        self._mean = AHEAD / concurrency
        self._outbox: dict[NodeId, list[Report]] = {}
        self._effects: list[Effect] = []
        self._run: list[Job] = []
        self._peers: frozenset[NodeId] = frozenset()
        self._next_holding = 0.0
        self._next_repeat = 0.0

    @property
    def running(self) -> int:
        return len(self._leases) + self.bundled

    @property
    def bundled(self) -> int:
        return sum([len(held.members) for held in self._bundles.values()])

    def tenants(self) -> set[str]:
        """The tenants that have jobs here."""
        jobs = (*(held.job for held in self._leases.values()), *(bundle.first for bundle in self._bundles))
        return {job.tenant for job in jobs}

    def free_soon(self, now: float) -> bool:
        """Whether bundles of quick jobs run here, so that their credit is back within moments."""
        return now < self._quick_until and not self.paused

    @property
    def busy(self) -> int:
        """Number of jobs that run, or whose final report is not confirmed yet."""
        return self.running + len(self._final) + len(self._succeeded)

    def credit(self) -> Credit:
        """How many more jobs this node would take now."""
        if self.paused:
            return Credit(0, 0)
        depth = min(MAX_SHORT, max(self.concurrency, int(self.concurrency * AHEAD / max(self._mean, 1e-6))))
        long = self.running - self._short
        return Credit(max(0, depth - self._short), max(0, self.concurrency - long))

    def lease(self, owner: NodeId, jobs: Jobs, now: float) -> None:
        if isinstance(jobs, Bundle) and self._lease_bundle(owner, jobs, now):
            return
        for job in jobs:
            held = self._held(job.key)
            if held is not None:
                if job.token >= held.token:
                    held.renewed(job, owner)
                    self.gate.owned(job.key, owner)
                    self.pace([(job.key, job.rate or 0.0)], job.token)
                continue
            if job.key in self._succeeded:
                self._own_report(job.key)
            final = self._final.get(job.key)
            if final is not None and job.attempt <= final[0].attempt and final[0].state != "stopped":
                self._queue_report(owner, msgspec.structs.replace(final[0], token=job.token))
                continue
            self._final.pop(job.key, None)
            self._leases[job.key] = _Lease(job, owner, now)
            self._short += job.key.kind in SHORT
            if job.pause:
                self.gate.add(job, owner, now)
            else:
                self._run.append(job)
        self._begin()

    def _lease_bundle(self, owner: NodeId, bundle: Bundle, now: float) -> bool:
        """Take the bundle as a whole. False if a member is known here already."""
        members = set(bundle.specs)
        known = (
            self._leases.keys(),
            self._final.keys(),
            self._succeeded.keys(),
            *(held.members for held in self._bundles.values()),
        )
        if not all(keys.isdisjoint(members) for keys in known):
            return False
        self._bundles[bundle] = _BundleLease(members, owner, now)
        self._short += len(members)
        self._start()  # what was leased before goes first
        self._effects.append(Run(bundle))
        return True

    def _held(self, key: JobKey) -> _Lease | None:
        """The lease of a job. A member of a bundle gets its own now."""
        for bundle, held in self._bundles.items():
            if key in held.members:
                self._unbundle(bundle, [key])
                break
        return self._leases.get(key)

    def _unbundle(self, bundle: Bundle, keys: Iterable[JobKey] | None = None) -> None:
        """Give these members leases of their own. None: all members."""
        held = self._bundles[bundle]
        for key in sorted(held.members) if keys is None else keys:
            held.members.remove(key)
            self._leases[key] = _Lease(bundle.job(key), held.owner, held.at)
        if not held.members:
            del self._bundles[bundle]

    def _own_report(self, key: JobKey) -> None:
        """Give a member that has succeeded a final report of its own."""
        success, owner, due = self._succeeded.pop(key)
        self._final[key] = (
            Report(key=key, state="done", token=success.token, counts=success.counts),
            owner,
            due,
        )

    def pace(self, rates: list[tuple[JobKey, float]], token: tuple[int, str, int]) -> None:
        """The steward has changed the rates of these jobs. Has no effect on a job that began without a rate, or has
        ended.
        """
        for key, rate in rates:
            held = self._leases.get(key)
            if held is None or not held.job.rate or held.token > tuple(token):
                continue
            if 0 < rate != held.job.rate:
                held.job = msgspec.structs.replace(held.job, rate=rate)
                self._effects.append(Rate(key, rate))

    def _begin(self) -> None:
        """Start the jobs that were waiting for their slot's lease."""
        self._run += [held.job for job in self.gate.ready if (held := self._leases.get(job.key))]
        self.gate.ready.clear()

    def may_go_on(self, steward: NodeId, told: messages.PauseTold, now: float) -> None:
        """A steward reports how long jobs may run under the leases of their slots."""
        for key in told.not_leased:  # a running job gets no more time, and stops on its own
            held = self._leases.get(key)
            if held is not None and held.owner == steward and not held.stopping and self.gate.waits(key):
                self._stop(key, held, drain=True)
        self.gate.told(steward, told, now)
        self._begin()

    def revoke(self, keys: list[JobKey], token: tuple[int, str, int], *, drain: bool) -> None:
        for key in keys:
            held = self._held(key)
            if held is not None and held.token <= tuple(token) and not held.stopping:
                self._stop(key, held, drain=drain)

    def _stop(self, key: JobKey, held: _Lease, *, drain: bool) -> None:
        held.stopping = True
        if self.gate.waits(key):  # it has not started, so the runner will not report its end
            job = held.job
            self.report(
                Report(key=key, state="stopped", token=job.token, position=job.resume, attempt=job.attempt),
                held.at,
            )
        else:
            self._effects.append(Stop(key, drain))

    def report(self, report: Report, now: float) -> None:
        """The runner reports on a job."""
        held = self._held(report.key)
        if held is None:
            return
        if (report.token, report.attempt) != (held.token, held.job.attempt):
            report = msgspec.structs.replace(report, token=held.token, attempt=held.job.attempt)
        report = held.placed(report)
        if report.state in FINAL:
            del self._leases[report.key]
            self.gate.remove(report.key)
            self._short -= report.key.kind in SHORT
            if report.key.kind == "solo":
                self._took(report.seconds)
            self._final[report.key] = (report, held.owner, now + REPEAT)
        self._queue_report(held.owner, report)

    def report_bundle(self, report: BundleReport, now: float) -> list[messages.Succeeded]:
        """The runner reports on a bundle. Returns the successes that this node's steward must record at once."""
        bundle, found = report.bundle, []
        members, owner, _ = self._bundles.get(bundle) or _BundleLease(set(), self.me, now)
        for counts, keys in report.done:
            for key in [key for key in keys if key not in members]:
                self.report(Report(key=key, state="done", token=bundle.first.token, counts=counts), now)
            if together := [key for key in keys if key in members]:
                members.difference_update(together)
                self._short -= len(together)
                found.append(messages.Succeeded(together, counts, bundle.first.token))
        if count := sum(len(keys) for _, keys in report.done):
            self._took(report.seconds / count, count)
            if owner == self.me and report.seconds / count < QUICK:
                self._quick_until = now + QUICK_FOR
        if report.last and members:
            self._quick_until = -math.inf
        if report.last and bundle in self._bundles:
            self._unbundle(bundle)
        if owner == self.me:
            return found
        for success in found:
            self._send_success(owner, success, now)
        return []

    def _send_success(self, owner: NodeId, success: messages.Succeeded, now: float) -> None:
        self._succeeded.update(dict.fromkeys(success.keys, (success, owner, now + REPEAT)))
        self._effects.append(Send(owner, success))
        self._outbox.setdefault(owner, [])  # Reports carry the credit

    def _took(self, seconds: float, jobs: int = 1) -> None:
        """Update the mean duration: `jobs` solo jobs took `seconds` each."""
        self._mean += (1 - 0.95**jobs) * (max(seconds, 1e-6) - self._mean)

    def acknowledged(self, keys: list[JobKey]) -> None:
        for key in keys:
            if self._succeeded.pop(key, None) is None:
                self._final.pop(key, None)

    def pause(self, *, paused: bool) -> None:
        """Take no more jobs, and stop those under way, so that other nodes run them."""
        self.paused = paused
        if paused:
            self.drain()

    def drain(self) -> None:
        for bundle in list(self._bundles):
            self._unbundle(bundle)
        for key, held in list(self._leases.items()):
            if not held.stopping:
                self._stop(key, held, drain=True)

    def members(self, live: frozenset[NodeId]) -> None:
        self._peers = live - {self.me}

    def tick(self, now: float) -> None:
        for effect in self.gate.tick(now):
            if isinstance(effect, Stop):
                self._leases[effect.key].stopping = True
            self._effects.append(effect)
        if now >= self._next_repeat:
            self._repeat(now)
        if now >= self._next_holding:
            self._next_holding = now + HOLDING_INTERVAL
            self._stop_orphans()
            self._report_holdings(now)

    def _repeat(self, now: float) -> None:
        """Send unconfirmed final reports again. If there are many, the oldest go now, and the next tick continues."""
        for key in [key for key, (_, _, due) in self._succeeded.items() if due <= now][:REPEAT_AT_ONCE]:
            self._own_report(key)
        overdue = [final for final in self._final.values() if final[2] <= now]
        if len(overdue) < REPEAT_AT_ONCE:
            self._next_repeat = now + REPEAT / 2
        else:
            overdue.sort(key=itemgetter(2))
        for report, owner, _ in overdue[:REPEAT_AT_ONCE]:
            to = self._steward_of(report.key.task) or owner
            self._final[report.key] = (report, to, now + REPEAT)
            self._queue_report(to, report)

    def _stop_orphans(self) -> None:
        """Stop jobs that wait for their slot's lease after their steward has died. They would wait for ever."""
        for key, held in list(self._leases.items()):
            orphaned = held.owner != self.me and held.owner not in self._peers
            if orphaned and not held.stopping and self.gate.waits(key):
                self._stop(key, held, drain=True)

    def _report_holdings(self, now: float) -> None:
        """Tell each steward which of its jobs run here, and each peer how many more jobs this node would take.

        If a job's slot has a new steward that has not leased the job yet, both are told.
        """
        keys: dict[NodeId, list[JobKey]] = {peer: [] for peer in sorted(self._peers)}
        leases: list[tuple[list[JobKey], _Lease | _BundleLease]] = [([key], held) for key, held in self._leases.items()]
        for bundle, shared in self._bundles.items():
            leases.append(([key for key in bundle.specs if key in shared.members], shared))
        for of_slot, held in leases:
            if of_slot and now - held.at > HOLDING_INTERVAL / 2:
                for steward in dict.fromkeys((held.owner, self._steward_of(of_slot[0].task) or held.owner)):
                    keys.setdefault(steward, []).extend(of_slot)
        for owner, held_keys in keys.items():
            self._effects.append(Send(owner, messages.Holding(held_keys)))
            self._outbox.setdefault(owner, [])

    def _queue_report(self, owner: NodeId, report: Report) -> None:
        self._outbox.setdefault(owner, []).append(report)

    def _start(self) -> None:
        if self._run:
            self._effects.append(Run(self._run))
            self._run = []

    def flush(self) -> tuple[list[Effect], list[Report]]:
        """Effects since the last flush, and the reports for this node's own steward."""
        self._start()
        local = self._outbox.pop(self.me, [])
        if self._outbox:
            mine = self.credit()
            asking = len(self._peers) + 1
            # Rounded up, so that an idle node with many peers does not report to each that it has no room.
            share = Credit(-(-mine.short // asking), -(-mine.long // asking))
            for owner, reports in self._outbox.items():
                self._effects.append(Send(owner, messages.Reports(reports, share)))
            self._outbox.clear()
        effects, self._effects = self._effects, []
        return effects, local
