"""Which leased jobs this node runs, and to which steward it reports.

A lease is a job with a token and an owner: the steward that leased it. If a job is leased again while it runs,
because the slot has a new steward, it continues under the newer token and the new owner. No job is started twice
here. A final report is repeated to the slot's current steward until a steward confirms it.

Credit. Each steward is told how many more jobs this node would take. `concurrency` limits long jobs, which plan or run
a shard. It also gives the number of `places` for short jobs: solo jobs, and jobs that publish. So a result is published
even while long jobs that wait for their rate limits take all other places.

A job that has started cannot move without repeating its request. So jobs beyond the credit stay in the steward's queue,
for any node, and a pause or a new priority acts on them at once. A steward exceeds the credit for work that waits for
something else: see `flows`.

Reports. At each `HOLDING_INTERVAL` the node reports to the stewards of its jobs, to the peers whose credit has changed,
and to a few others in turn. A steward that misses a report asks for it: see `reclaiming`.

Bundles. The jobs of a bundle share one lease. A job gets a lease of its own as soon as anything concerns it alone, so
all rules above hold for it too. In the same way, these jobs share their final report, until it must be repeated.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter
from typing import NamedTuple

import msgspec
from cachetools import FIFOCache

from gossip.identity import NodeId
from gossip.member import PeerRotation
from node.core.protocol import messages
from node.core.protocol.effects import Effect, FinishJob, RunJobs, SetRate, StopJob
from node.core.protocol.jobs import BundleReport, Job, JobBundle, JobKey, JobReport, Jobs, StoppedReport
from node.core.protocol.wire import pack_report
from node.core.quorum.permit import RunPermits
from node.core.scheduling.endpoints import FailingEndpoints
from node.core.scheduling.places import Places
from state.replication.messages import Send

SMALL_LEASE = 16
"""The most `Places` for short jobs that one lease takes while other nodes have room.

It equals the number of connections that a worker opens to one host.
"""
MIN_REFILL = 2 * SMALL_LEASE
"""The number of free `Places` from which a busy node takes more short jobs without waiting for `REFILL_INTERVAL`."""
REFILL_INTERVAL = 0.04
"""Seconds for which a nearly full node waits for more of its jobs to end, so that it can start many together.

A longer time makes each job cheaper, but leaves more of the node's capacity idle.
"""
RESEND_INTERVAL = 1.0
"""Seconds until an unconfirmed final report is sent again."""
MAX_RESENDS_PER_TICK = 500
"""The most unconfirmed reports that one tick sends again, which takes about 10 ms.

Thousands can be unconfirmed if a steward that leases bundles answers late.
"""
HOLDING_INTERVAL = 2.0
REPORTS_PER_TURN = 8
"""The number of peers that get a report at each `HOLDING_INTERVAL` although nothing has changed for them.

This bounds the traffic of an idle mesh.
"""
MAX_POSITIONS = 64
"""Reported positions that are remembered for a job. A new steward continues from one of the latest."""
MAX_RECENT_BATCHES = 1000
"""The number of task batches for which a node remembers when it last ran one of their jobs."""
FAILURE_WINDOW_MINUTES = 60
FINAL_REPORT_STATES = frozenset({"done", "planned", "failed", "stopped"})


class _JobLease:
    """The lease of a job that this node runs.

    `diverged` is true if a new steward has leased the job again with a position that this execution has not reported.
    The positions of this execution could then set the steward back, so `filter_position` withholds them, unless they
    come from the sink, which gives all executions the same one.
    """

    __slots__ = ("at", "diverged", "finishing", "job", "owner", "positions", "stopping", "token", "written")

    def __init__(self, job: Job, owner: NodeId, changed_at: float) -> None:
        self.job = job
        self.owner = owner
        self.token = job.token
        self.at = changed_at
        self.stopping = self.finishing = self.diverged = False
        self.positions = deque([job.resume], MAX_POSITIONS)
        self.written = 0

    def renew(self, job: Job, owner: NodeId) -> None:
        """Take over the owner and token of a job that was leased again while it runs, by any steward."""
        self.owner = owner
        self.token = job.token
        self.diverged = job.resume not in self.positions

    def filter_position(self, report: JobReport) -> JobReport:
        """Return the report, without its position if that would set the steward back."""
        if report.position is None:
            return report
        self.positions.append(report.position)
        keep_position = not self.diverged or report.initial_records is not None or report.state == "done"
        return report if keep_position else msgspec.structs.replace(report, position=None)


class _BundleLease(NamedTuple):
    """The lease that the jobs of a bundle share.

    `jobs` holds the jobs that have not ended and have no lease of their own.
    """

    jobs: set[JobKey]
    owner: NodeId
    at: float


class Credit(NamedTuple):
    """How many more jobs a node would take. Solo jobs and jobs that publish are `short`, all others are `long`."""

    short: int
    long: int


class Executor:
    """Tracks the jobs that stewards have leased to this node, and reports on them.

    `steward_of(task)` returns the steward of the task's slot as far as this node knows, or None if it has none.
    `connections`: see `CoreConfig`.
    """

    def __init__(
        self,
        me: NodeId,
        *,
        concurrency: int,
        steward_of: Callable[[str], NodeId | None],
        permits: RunPermits | None = None,
        connections: float = math.inf,
    ) -> None:
        self.me = me
        self.concurrency = concurrency
        self.places = Places(concurrency, has_few_connections=connections <= concurrency)
        self.paused = False
        self.is_finishing = False
        """Whether the node is paused by `finish_jobs`."""
        self.permits = permits or RunPermits(math.inf)
        self.failing_endpoints = FailingEndpoints()
        self.written = 0
        """Records that the jobs of this node have passed to their sinks. It is only shown, and decides nothing."""

        self._steward_of = steward_of
        self._failures_by_minute: Counter[int] = Counter()
        self._batch_reported_at = FIFOCache[tuple[str, str], float](MAX_RECENT_BATCHES)
        """When a job of each task batch has last reported here, oldest first. It is only shown, and decides nothing."""
        self._leases: dict[JobKey, _JobLease] = {}
        self._unacked_reports: dict[JobKey, tuple[JobReport, NodeId, float]] = {}
        self._bundles: dict[JobBundle, _BundleLease] = {}
        self._unacked_successes: dict[JobKey, tuple[messages.BundleSucceeded, NodeId, float]] = {}
        """Maps a job of a bundle to its unconfirmed success, its steward, and the time at which to send it again."""

        self._refilled_at = -math.inf
        """When a bundle last arrived."""
        self._credit_due: set[NodeId] = set()
        """Stewards that have leased jobs and have not been told the new credit yet."""

        self._outbox: dict[NodeId, list[JobReport]] = {}
        self._effects: list[Effect] = []
        self._jobs_to_start: list[Job] = []
        self._peers: frozenset[NodeId] = frozenset()
        self._rotation = PeerRotation(me, REPORTS_PER_TURN)
        self._reported_credit: dict[NodeId, Credit] = {}
        """The credit that was last reported to each peer."""
        self._reported_failures: Mapping[int, tuple[float, float]] = {}
        self._queried_by: set[NodeId] = set()
        self._next_holding = 0.0
        self._next_resend_at = 0.0

    @property
    def running_count(self) -> int:
        return len(self._leases) + sum(len(lease.jobs) for lease in self._bundles.values())

    def collect_tenants(self) -> set[str]:
        """Return the tenants that have jobs here."""
        return {job.tenant for job in self._list_jobs()}

    def collect_batches(self, before_ms: int | None) -> set[tuple[str, str]]:
        """Return (tenant, name) of each task batch that has jobs here, ignoring tasks submitted after `before_ms`."""
        return {
            (job.tenant, job.batch.name)
            for job in self._list_jobs()
            if job.batch is not None and (before_ms is None or job.batch.created_ms <= before_ms)
        }

    def collect_recent_batches(self, since: float) -> set[tuple[str, str]]:
        """Return (tenant, name) of each task batch of which a job has reported here after the time `since`."""
        return {key for key, reported_at in self._batch_reported_at.items() if reported_at > since}

    def _record_batch(self, job: Job, now: float) -> None:
        if job.batch is None:
            return
        self._batch_reported_at[job.tenant, job.batch.name] = now

    def _list_jobs(self) -> list[Job]:
        """List the jobs that have not ended. The first job of a bundle stands for the whole bundle."""
        return [*(lease.job for lease in self._leases.values()), *(bundle.first for bundle in self._bundles)]

    def awaits_more_room(self, now: float) -> bool:
        """Check whether this nearly full node should wait for more jobs to end before it takes new short jobs.

        It waits at most `REFILL_INTERVAL` after its last bundle. Jobs that start together are cheaper, because they
        share messages, commits and the caches of the processor.
        """
        is_nearly_full = 0 < self.concurrency - self.places.taken < min(MIN_REFILL, self.concurrency // 2)
        return is_nearly_full and now < self._refilled_at + REFILL_INTERVAL

    @property
    def active_count(self) -> int:
        """Number of jobs that run, or whose final report is not confirmed yet."""
        return self.running_count + len(self._unacked_reports) + len(self._unacked_successes)

    def compute_credit(self) -> Credit:
        """Return how many more jobs this node would take now."""
        if self.paused:
            return Credit(0, 0)
        long_jobs = self.running_count - self.places.jobs
        return Credit(max(0, self.concurrency - self.places.taken), max(0, self.concurrency - long_jobs))

    def compute_credit_share(self) -> Credit:
        """Return how many more jobs each other steward may lease to this node: an equal share of `compute_credit`."""
        short, long = self.compute_credit()
        stewards = len(self._peers) + 1
        # Rounded up, so that an idle node with many peers does not report to each that it has no room.
        return Credit(-(-short // stewards), -(-long // stewards))

    def accept_jobs(self, owner: NodeId, jobs: Jobs, now: float) -> None:
        """Take the jobs that a steward has leased to this node. A job that runs or has ended is not started again."""
        if owner != self.me:
            self._credit_due.add(owner)
        if not (isinstance(jobs, JobBundle) and self._accept_bundle(owner, jobs, now)):
            self._accept_single_jobs(owner, jobs, now)
        if self.is_finishing:  # the steward did not know that yet
            self.finish_jobs()

    def _accept_single_jobs(self, owner: NodeId, jobs: Jobs, now: float) -> None:
        for job in jobs:
            if (lease := self._find_lease(job.key)) is not None:  # it runs here already
                if job.token >= lease.token:
                    lease.renew(job, owner)
                    self.permits.set_owner(job.key, owner)
                    self.update_rates([(job.key, job.rate or 0.0)], job.token)
                continue

            # If this attempt has ended here already, the steward has missed its final report.
            if job.key in self._unacked_successes:
                self._split_report(job.key)
            final = self._unacked_reports.get(job.key)
            if final is not None and job.attempt <= final[0].attempt and final[0].state != "stopped":
                self._queue_report(owner, msgspec.structs.replace(final[0], token=job.token))
                continue

            self._unacked_reports.pop(job.key, None)
            self._leases[job.key] = _JobLease(job, owner, now)
            self.places.add_jobs(job)
            # With `on_partition = "pause"`, the job starts only when its steward confirms the majority lease of its
            # slot.
            if job.pause:
                self.permits.add(job, owner, now)
            else:
                self._jobs_to_start.append(job)
        self._queue_permitted_jobs()

    def _accept_bundle(self, owner: NodeId, bundle: JobBundle, now: float) -> bool:
        """Take a bundle under one shared lease. Returns False instead if one of its jobs is already known."""
        jobs = set(bundle.specs)
        known = (
            self._leases.keys(),
            self._unacked_reports.keys(),
            self._unacked_successes.keys(),
            *(lease.jobs for lease in self._bundles.values()),
        )
        if not all(keys.isdisjoint(jobs) for keys in known):
            return False
        self._bundles[bundle] = _BundleLease(jobs, owner, now)
        self._refilled_at = now
        self.places.add_jobs(bundle.first, len(jobs))
        self._start_queued_jobs()  # what was leased before goes first
        self._effects.append(RunJobs(bundle))
        return True

    def _find_lease(self, key: JobKey) -> _JobLease | None:
        """Return the lease of a job. If the job shares the lease of a bundle, it gets its own first."""
        for bundle, lease in self._bundles.items():
            if key in lease.jobs:
                self._split_bundle(bundle, [key])
                break
        return self._leases.get(key)

    def _split_bundle(self, bundle: JobBundle, keys: Iterable[JobKey] | None = None) -> None:
        """Give these jobs of a bundle leases of their own; all its jobs if `keys` is None."""
        lease = self._bundles[bundle]
        for key in sorted(lease.jobs) if keys is None else keys:
            lease.jobs.remove(key)
            self._leases[key] = _JobLease(bundle.build_job(key), lease.owner, lease.at)
            self.places.add_jobs(bundle.first, -1)
            self.places.add_jobs(self._leases[key].job)
        if not lease.jobs:
            del self._bundles[bundle]

    def _split_report(self, key: JobKey) -> None:
        """Give a job that has succeeded in a bundle a final report of its own."""
        success, owner, due = self._unacked_successes.pop(key)
        self._unacked_reports[key] = (success.build_report(key), owner, due)

    def update_rates(self, rates: list[tuple[JobKey, float]], token: tuple[int, str, int]) -> None:
        """Apply the new rates that the steward has set; 0 stands for no limit. Jobs that have ended are ignored."""
        for key, rate in rates:
            lease = self._find_lease(key)
            if lease is None or lease.token > tuple(token):
                continue
            if rate >= 0 and rate != (lease.job.rate or 0):
                lease.job = msgspec.structs.replace(lease.job, rate=rate or None)
                self._effects.append(SetRate(key, rate))

    def _queue_permitted_jobs(self) -> None:
        """Start the jobs whose steward has now confirmed that it holds the majority lease of their slot."""
        self._jobs_to_start += [lease.job for job in self.permits.ready if (lease := self._leases.get(job.key))]
        self.permits.ready.clear()

    def handle_permit_reply(self, steward: NodeId, reply: messages.PermitReply, now: float) -> None:
        """Apply a steward's reply on how long jobs may run under the majority leases of their slots.

        A job that has not started yet is stopped if the steward no longer leases it to this node.
        """
        for key in reply.not_leased:  # a running job gets no more time, and stops on its own
            lease = self._leases.get(key)
            if lease is not None and lease.owner == steward and not lease.stopping and self.permits.is_job_waiting(key):
                self._stop_job(key, lease, drain=True)
        self.permits.handle_reply(steward, reply, now)
        self._queue_permitted_jobs()

    def revoke_jobs(
        self, keys: list[JobKey], token: tuple[int, str, int], *, drain: bool, finish: bool = False
    ) -> None:
        for key in keys:
            lease = self._find_lease(key)
            if lease is None or lease.token > tuple(token) or lease.stopping:
                continue
            if finish:
                self._finish_job(key, lease)
            else:
                self._stop_job(key, lease, drain=drain)

    def _finish_job(self, key: JobKey, lease: _JobLease) -> None:
        """Stop a job after its open calls. It is not `stopping`, so a pause or a cancel still acts at once."""
        if self.permits.is_job_waiting(key):
            self._stop_job(key, lease, drain=True)
        elif not lease.finishing:
            lease.finishing = True
            self._start_queued_jobs()  # the runner ignores a job that it does not know yet
            self._effects.append(FinishJob(key))

    def _stop_job(self, key: JobKey, lease: _JobLease, *, drain: bool) -> None:
        lease.stopping = True
        if self.permits.is_job_waiting(key):  # it has not started, so the runner will not report its end
            report = StoppedReport(**lease.job.report_header, position=lease.job.resume)
            self.handle_report(report, lease.at)
        else:
            self._effects.append(StopJob(key, drain))

    def handle_report(self, report: JobReport, now: float) -> None:
        """Pass the runner's report on a job to its steward.

        A final report ends the job's lease, and is kept until a steward confirms it.
        """
        if (lease := self._find_lease(report.key)) is None:
            return
        if (report.token, report.attempt) != (lease.token, lease.job.attempt):
            report = msgspec.structs.replace(report, token=lease.token, attempt=lease.job.attempt)
        self._record_batch(lease.job, now)
        report = lease.filter_position(report)
        stream_plans = report.stream_plans if report.state == "planned" else ()
        if report.fault or stream_plans or self.failing_endpoints:
            self._record_endpoints(lease, report, now)

        counts = report.counts
        written = counts.written
        if report.state == "progress":
            # A job commits only every ten seconds. Without the rows that wait for that, its rate would often be zero.
            written = max(written, counts.read - counts.skipped - counts.dead)
        if written > lease.written:
            self.written += written - lease.written
            lease.written = written
        for stream in stream_plans:
            if stream.copied:
                self.written += stream.copied.written

        # A source that only asks to wait has not failed.
        has_failed = report.state == "failed" and report.give_up_after is None
        if has_failed or any(stream.error for stream in stream_plans):
            self._forget_old_failures(now)
            self._failures_by_minute[int(now // 60)] += 1

        if report.state in FINAL_REPORT_STATES:
            del self._leases[report.key]
            self.permits.remove(report.key)
            self.places.add_jobs(lease.job, -1)
            if report.state == "done":
                self.places.record_size(lease.job, report.counts.bytes)
            self._unacked_reports[report.key] = (report, lease.owner, now + RESEND_INTERVAL)
        self._queue_report(lease.owner, report)

    def count_recent_failures(self, now: float) -> int:
        """Count the jobs that have failed here in the last hour. It is only shown, and decides nothing."""
        self._forget_old_failures(now)
        return self._failures_by_minute.total()

    def _forget_old_failures(self, now: float) -> None:
        for minute in list(self._failures_by_minute):
            if minute < now // 60 - FAILURE_WINDOW_MINUTES:
                del self._failures_by_minute[minute]

    def _record_endpoints(self, lease: _JobLease, report: JobReport, now: float) -> None:
        count = len(self.failing_endpoints)
        self.failing_endpoints.record_report(lease.job, report, started=lease.at, now=now)
        if len(self.failing_endpoints) > count:  # tell the other stewards at the next tick, before they lease more
            self._next_holding = -math.inf

    def handle_bundle_report(self, report: BundleReport, now: float) -> list[messages.BundleSucceeded]:
        """Handle the runner's report on a bundle, and send its successes to the steward that has leased it.

        If that steward is this node, the successes are returned instead, and the caller must record them at once.
        """
        bundle = report.bundle
        self._record_batch(bundle.first, now)
        successes = []
        jobs, owner, started = self._bundles.get(bundle) or _BundleLease(set(), self.me, now)
        if self.failing_endpoints and report.done:  # one job stands for all, to keep small tasks cheap
            self.failing_endpoints.record_success(bundle.build_job(report.done[0].keys[0]), started)
        for alike in report.done:
            success = messages.BundleSucceeded(alike.keys, alike.counts, bundle.first.token, sizes=alike.sizes)
            if not jobs.issuperset(success.keys):
                success = self._report_separate_leases(success, jobs, now)
            if success.keys:
                jobs.difference_update(success.keys)
                successes.append(success)

        for success in successes:
            count = len(success.keys)
            size = max(success.list_sizes())
            self.places.record_speed(bundle.first, size, now - started)
            self.places.add_jobs(bundle.first, -count)
            self.places.record_size(bundle.first, size, count)
            self.written += success.counts.written * count
        if not jobs:
            self._bundles.pop(bundle, None)

        if owner == self.me:
            return successes
        for success in successes:
            self._send_bundle_success(owner, success, now)
        return []

    def _report_separate_leases(
        self, success: messages.BundleSucceeded, bundled: set[JobKey], now: float
    ) -> messages.BundleSucceeded:
        """Report the jobs that have got leases of their own in the meantime, and return the success of the others."""
        sizes = dict(zip(success.keys, success.list_sizes(), strict=True))
        for key in [key for key in success.keys if key not in bundled]:
            self.handle_report(success.build_report(key), now)
            del sizes[key]
        return msgspec.structs.replace(success, keys=list(sizes), sizes=list(sizes.values()))

    def _send_bundle_success(self, owner: NodeId, success: messages.BundleSucceeded, now: float) -> None:
        self._unacked_successes.update(dict.fromkeys(success.keys, (success, owner, now + RESEND_INTERVAL)))
        self._effects.append(Send(owner, success))
        self._outbox.setdefault(owner, [])  # Reports carry the credit

    def handle_ack(self, keys: list[JobKey]) -> None:
        for key in keys:
            if self._unacked_successes.pop(key, None) is None:
                self._unacked_reports.pop(key, None)

    def set_paused(self, *, paused: bool) -> None:
        """Pause or resume this node. A paused node asks for no jobs and stops its own, so that other nodes run them."""
        self.paused = paused
        self.is_finishing = False
        if paused:
            self.drain_jobs()

    def finish_jobs(self) -> None:
        """Pause this node for a planned stop: its jobs stop only when their open requests and calls have ended."""
        self.paused = self.is_finishing = True
        for bundle in list(self._bundles):
            self._split_bundle(bundle)
        for key, lease in list(self._leases.items()):
            if not lease.stopping:
                self._finish_job(key, lease)

    def drain_jobs(self, tenant: str | None = None) -> None:
        """Let all jobs commit and stop, or only those of one tenant."""
        for bundle in list(self._bundles):
            if tenant in (None, bundle.first.tenant):
                self._split_bundle(bundle)
        for key, lease in list(self._leases.items()):
            if tenant in (None, lease.job.tenant) and not lease.stopping:
                self._stop_job(key, lease, drain=True)

    def update_members(self, live: frozenset[NodeId]) -> None:
        """Record the live nodes."""
        self._peers = live - {self.me}
        self._reported_credit = {peer: credit for peer, credit in self._reported_credit.items() if peer in live}

    def handle_query(self, steward: NodeId) -> None:
        """Answer a `HeldJobsQuery`: send this steward the next periodic report, even if nothing has changed."""
        self._queried_by.add(steward)

    def tick(self, now: float) -> None:
        for effect in self.permits.tick(now):
            if isinstance(effect, StopJob):
                self._leases[effect.key].stopping = True
            self._effects.append(effect)
        for owner in sorted(self._credit_due):  # not for each lease, which would grant the same places many times
            self._outbox.setdefault(owner, [])
        if now >= self._next_resend_at:
            self._resend_reports(now)
        if now >= self._next_holding:
            self._next_holding = now + HOLDING_INTERVAL
            self.places.forget_sizes()
            self._stop_orphaned_jobs()
            self._report_held_jobs(now)

    def _resend_reports(self, now: float) -> None:
        """Send unconfirmed final reports again. If there are many, the oldest go now, and the next tick continues."""
        for key in [key for key, (_, _, due) in self._unacked_successes.items() if due <= now][:MAX_RESENDS_PER_TICK]:
            self._split_report(key)
        overdue = [final for final in self._unacked_reports.values() if final[2] <= now]
        if len(overdue) < MAX_RESENDS_PER_TICK:
            self._next_resend_at = now + RESEND_INTERVAL / 2
        else:
            overdue.sort(key=itemgetter(2))
        for report, owner, _ in overdue[:MAX_RESENDS_PER_TICK]:
            to = self._steward_of(report.key.task) or owner
            self._unacked_reports[report.key] = (report, to, now + RESEND_INTERVAL)
            self._queue_report(to, report)

    def _stop_orphaned_jobs(self) -> None:
        """Stop the jobs that wait for a dead steward to confirm its slot's majority lease. They would wait for ever."""
        for key, lease in list(self._leases.items()):
            orphaned = lease.owner != self.me and lease.owner not in self._peers
            if orphaned and not lease.stopping and self.permits.is_job_waiting(key):
                self._stop_job(key, lease, drain=True)

    def _report_held_jobs(self, now: float) -> None:
        """Tell each steward which of its jobs run here, and the peers how many more jobs this node would take.

        If a job's slot has a new steward that has not leased the job yet, both are told.
        """
        failing = self.failing_endpoints.announce(now)
        keys: dict[NodeId, list[JobKey]] = {peer: [] for peer in sorted(self._choose_peers_to_inform())}
        leases: list[tuple[list[JobKey], _JobLease | _BundleLease]] = [
            ([key], lease) for key, lease in self._leases.items()
        ]
        for bundle, shared in self._bundles.items():
            leases.append(([key for key in bundle.specs if key in shared.jobs], shared))

        for slot_keys, lease in leases:
            if slot_keys and now - lease.at > HOLDING_INTERVAL / 2:
                for steward in dict.fromkeys((lease.owner, self._steward_of(slot_keys[0].task) or lease.owner)):
                    keys.setdefault(steward, []).extend(slot_keys)

        for owner, held_keys in keys.items():
            self._effects.append(Send(owner, messages.HeldJobs(held_keys, failing)))
            self._outbox.setdefault(owner, [])

    def _choose_peers_to_inform(self) -> set[NodeId]:
        """Return the peers that get this report even if they have no jobs here."""
        peers = {*self._queried_by, *self._rotation.take_turn(self._peers)}
        self._queried_by.clear()

        if self.failing_endpoints != self._reported_failures:
            self._reported_failures = dict(self.failing_endpoints)
            return peers | self._peers
        share = self.compute_credit_share()
        return peers | {peer for peer in self._peers if self._reported_credit.get(peer) != share}

    def _queue_report(self, owner: NodeId, report: JobReport) -> None:
        self._outbox.setdefault(owner, []).append(report)

    def _start_queued_jobs(self) -> None:
        if self._jobs_to_start:
            self._effects.append(RunJobs(self._jobs_to_start))
            self._jobs_to_start = []

    def flush(self) -> tuple[list[Effect], list[JobReport]]:
        """Return the effects since the last flush, and the reports for this node's own steward."""
        self._start_queued_jobs()
        local = self._outbox.pop(self.me, [])
        if self._outbox:
            share = self.compute_credit_share()
            for owner, reports in self._outbox.items():
                self._effects.append(Send(owner, messages.Reports(list(map(pack_report, reports)), share)))
                self._reported_credit[owner] = share
            self._credit_due.difference_update(self._outbox)
            self._outbox.clear()
        effects = self._effects
        self._effects = []
        return effects, local
