"""Which leases an executor accepts, and how long it repeats its reports."""

import itertools

import msgspec
import pytest

from gossip.identity import NodeId
from node.core.protocol import messages
from node.core.protocol.effects import Effect, RunJobs, SetRate, StopJob
from node.core.protocol.jobs import (
    AlikeSuccesses,
    BundleReport,
    FailedReport,
    Job,
    JobBundle,
    JobCounts,
    JobKey,
    JobReport,
    PlannedReport,
    ProgressReport,
    StoppedReport,
)
from node.core.protocol.wire import ReportState, WireReport, unpack_report
from node.core.quorum.permit import RunPermits
from node.core.scheduling.executor import (
    HOLDING_INTERVAL,
    REPORTS_PER_TURN,
    RESEND_INTERVAL,
    Credit,
    Executor,
)
from sharding.ids import TaskId
from state.facts import StreamPlan, Totals
from state.replication.messages import Send

ME, OLD, NEW = NodeId("me"), NodeId("old"), NodeId("new")


class ExecutorHarness:
    def __init__(self, concurrency: int = 4) -> None:
        self.steward: NodeId | None = OLD
        self.executor = Executor(ME, concurrency=concurrency, steward_of=lambda _: self.steward)
        self.executor.update_members(frozenset({ME, OLD, NEW}))
        self.executor.flush()
        self.names = itertools.count()

    def make_job(self, name: str = "", *, kind: str = "shard", epoch: int = 1, attempt: int = 1) -> Job:
        key = JobKey(name or f"t{next(self.names)}", "run", kind, "0")
        return Job(key=key, tenant="t", spec=b"{}", token=(epoch, "n", 1), attempt=attempt)

    def lease_job(self, job: Job, owner: NodeId = OLD, now: float = 0.0) -> list[Effect]:
        self.executor.accept_jobs(owner, [job], now)
        return self.executor.flush()[0]

    def report_state(
        self, job: Job, state: ReportState, now: float = 0.0, *, seconds: float = 0.0
    ) -> list[tuple[NodeId, JobReport]]:
        """Report as the runner does. Returns the reports that are sent, with their receivers."""
        self.executor.handle_report(
            unpack_report(WireReport(key=job.key, state=state, token=(0, "", 0), seconds=seconds)), now
        )
        return self.flush_reports()

    def flush_reports(self) -> list[tuple[NodeId, JobReport]]:
        effects, own = self.executor.flush()
        out = [(ME, report) for report in own]
        for effect in effects:
            if isinstance(effect, Send) and isinstance(effect.message, messages.Reports):
                out += [(effect.to, unpack_report(report)) for report in effect.message.reports]
        return out

    def tick(self, now: float) -> list[tuple[NodeId, JobReport]]:
        self.executor.tick(now)
        return self.flush_reports()


def test_a_lease_is_run_once_and_its_reports_carry_its_token() -> None:
    bench = ExecutorHarness()
    job = bench.make_job()
    assert bench.lease_job(job) == [RunJobs([job])]
    assert bench.lease_job(job) == []
    ((to, report),) = bench.report_state(job, "progress")
    assert (to, report.token, report.state) == (OLD, job.token, "progress")


def test_each_written_row_is_counted_once() -> None:
    bench = ExecutorHarness()
    executor = bench.executor
    shard, plan, solo = (bench.make_job(kind=kind) for kind in ("shard", "plan", "solo"))
    executor.accept_jobs(OLD, [shard, plan], 0.0)
    for report_type, written in ((ProgressReport, 3), (ProgressReport, 7), (FailedReport, 0)):
        counts = JobCounts(written=written)
        executor.handle_report(report_type(key=shard.key, token=shard.token, counts=counts), 0.0)
    tables = (StreamPlan("small", copied=Totals(written=20)), StreamPlan("large"))
    executor.handle_report(PlannedReport(key=plan.key, token=plan.token, stream_plans=tables), 0.0)
    bundle = JobBundle(solo, dict.fromkeys((solo.key, bench.make_job(kind="solo").key), solo.spec))
    executor.accept_jobs(OLD, bundle, 0.0)
    executor.handle_bundle_report(
        BundleReport(bundle, [AlikeSuccesses(JobCounts(written=100), [*bundle.specs], [0] * len(bundle.specs))]), 0
    )
    assert executor.written == 227


def test_rows_count_before_their_commit_and_not_again_with_it() -> None:
    bench = ExecutorHarness()
    job = bench.make_job(kind="shard")
    bench.executor.accept_jobs(OLD, [job], 0.0)
    for written in (0, 7):
        counts = JobCounts(read=10, skipped=2, dead=1, written=written)
        bench.executor.handle_report(ProgressReport(key=job.key, token=job.token, counts=counts), 0.0)
        assert bench.executor.written == 7


def test_a_job_continues_under_the_newer_steward_that_leases_it_again() -> None:
    bench = ExecutorHarness()
    job = bench.make_job("t")
    bench.lease_job(job)
    assert bench.lease_job(bench.make_job("t", epoch=2), NEW) == []
    assert bench.lease_job(bench.make_job("t", epoch=1), OLD) == []
    ((to, report),) = bench.report_state(job, "done")
    assert (to, report.token[0]) == (NEW, 2)


@pytest.mark.parametrize(
    ("resume", "held", "expected"),
    [(9, None, 12), (32, None, None), (32, 5, 12)],
    ids=["its own", "another's", "the sink's"],
)
def test_a_job_is_never_sent_back_to_the_position_of_another_execution(
    resume: int, held: int | None, expected: int | None
) -> None:
    """It was leased again from where an execution elsewhere had come, while it went on from where it had begun."""
    bench = ExecutorHarness()
    job = bench.make_job("t")
    bench.lease_job(job)
    bench.executor.handle_report(ProgressReport(key=job.key, token=job.token, position=9), 0.0)
    bench.lease_job(msgspec.structs.replace(bench.make_job("t", epoch=2), resume=resume), NEW)
    bench.executor.handle_report(StoppedReport(key=job.key, token=job.token, position=12, initial_records=held), 0.0)
    assert [report.position for _, report in bench.flush_reports()] == [expected]


def test_a_revoke_by_an_older_steward_is_not_obeyed() -> None:
    bench = ExecutorHarness()
    bench.lease_job(bench.make_job("t", epoch=2))
    key = bench.make_job("t").key
    bench.executor.revoke_jobs([key], (1, "n", 1), drain=True)
    assert bench.executor.flush()[0] == []
    bench.executor.revoke_jobs([key], (2, "n", 1), drain=False)
    bench.executor.revoke_jobs([key, bench.make_job("other").key], (3, "n", 1), drain=False)
    assert bench.executor.flush()[0] == [StopJob(key, drain=False)]


def test_a_final_report_is_repeated_until_it_is_acknowledged() -> None:
    bench = ExecutorHarness()
    job = bench.make_job()
    bench.lease_job(job)
    bench.report_state(job, "done")
    now, reports = 0.0, []
    while now < 5 * RESEND_INTERVAL:
        now += 0.1
        reports += bench.tick(now)
    assert 3 <= len(reports) <= 5
    assert {(to, report.state) for to, report in reports} == {(OLD, "done")}
    bench.executor.handle_ack([job.key])
    assert bench.tick(now + 2 * RESEND_INTERVAL) == []


def test_a_final_report_is_repeated_to_the_new_steward() -> None:
    bench = ExecutorHarness()
    job = bench.make_job()
    bench.lease_job(job)
    bench.report_state(job, "done")
    bench.steward = NEW
    assert [to for to, _ in bench.tick(2 * RESEND_INTERVAL)] == [NEW]
    bench.steward = None
    assert [to for to, _ in bench.tick(4 * RESEND_INTERVAL)] == [NEW]


def test_a_lease_of_a_job_that_has_ended_here_is_answered_and_not_run() -> None:
    bench = ExecutorHarness()
    bench.lease_job(bench.make_job("t"))
    bench.report_state(bench.make_job("t"), "done")
    effects = bench.lease_job(bench.make_job("t", epoch=2), NEW)
    (answer,) = [e for e in effects if isinstance(e, Send)]
    assert answer.to == NEW
    assert isinstance(answer.message, messages.Reports)
    assert [(r.state, r.token[0]) for r in answer.message.reports] == [("done", 2)]
    assert not [e for e in effects if isinstance(e, RunJobs)]


def test_a_next_attempt_is_run() -> None:
    bench = ExecutorHarness()
    bench.lease_job(bench.make_job("t"))
    bench.report_state(bench.make_job("t"), "failed")
    again = bench.make_job("t", attempt=2)
    assert bench.lease_job(again) == [RunJobs([again])]
    assert bench.tick(2 * RESEND_INTERVAL) == []


def test_a_job_that_was_stopped_is_run_when_it_is_leased_again() -> None:
    """It was paused and resumed before the stop was acknowledged, so the attempt is still the same."""
    bench = ExecutorHarness()
    bench.lease_job(bench.make_job("t"))
    bench.report_state(bench.make_job("t"), "stopped")
    again = bench.make_job("t")
    assert bench.lease_job(again) == [RunJobs([again])]


def test_reports_of_unknown_jobs_are_dropped() -> None:
    bench = ExecutorHarness()
    assert bench.report_state(bench.make_job(), "done") == []


def test_long_jobs_are_bounded_by_the_concurrency() -> None:
    bench = ExecutorHarness(concurrency=4)
    jobs = [bench.make_job() for _ in range(6)]
    for left, job in enumerate(jobs[:4]):
        assert bench.executor.compute_credit().long == 4 - left
        bench.lease_job(job)
    for job in jobs[4:]:  # a steward that did not know better
        bench.lease_job(job)
    assert bench.executor.compute_credit().long == 0
    bench.report_state(jobs[0], "done")
    assert bench.executor.compute_credit().long == 0
    for job in jobs[1:]:
        bench.report_state(job, "done")
    assert bench.executor.compute_credit().long == 4


@pytest.mark.parametrize("seconds", [10.0, 0.0])
def test_short_jobs_take_a_place_however_quick_the_last_were(seconds: float) -> None:
    bench = ExecutorHarness(concurrency=4)
    for _ in range(300):
        job = bench.make_job(kind="solo")
        bench.lease_job(job)
        bench.report_state(job, "done", seconds=seconds)
        bench.executor.handle_ack([job.key])
    assert bench.executor.compute_credit().short == 4
    taken = [bench.make_job(kind="solo") for _ in range(3)]
    before = bench.executor.compute_credit()
    for job in taken:
        bench.lease_job(job)
    assert bench.executor.compute_credit() == (before.short - 3, before.long)


def test_a_paused_node_drains_and_takes_nothing() -> None:
    bench = ExecutorHarness()
    job = bench.make_job()
    bench.lease_job(job)
    bench.executor.set_paused(paused=True)
    assert bench.executor.compute_credit() == Credit(0, 0)
    assert bench.executor.flush()[0] == [StopJob(job.key, drain=True)]
    bench.executor.set_paused(paused=True)
    assert bench.executor.flush()[0] == []
    bench.report_state(job, "stopped")
    bench.executor.set_paused(paused=False)
    assert bench.executor.compute_credit().long == 4


def test_stewards_learn_which_jobs_run_and_peers_how_many_more_could() -> None:
    bench = ExecutorHarness()
    job = bench.make_job()
    bench.lease_job(job)
    bench.executor.tick(3 * HOLDING_INTERVAL)
    effects, _ = bench.executor.flush()
    holdings = {
        e.to: e.message.keys for e in effects if isinstance(e, Send) and isinstance(e.message, messages.HeldJobs)
    }
    assert holdings == {OLD: [job.key], NEW: []}
    credit = {
        e.to: e.message.credit for e in effects if isinstance(e, Send) and isinstance(e.message, messages.Reports)
    }
    assert set(credit) == {OLD, NEW}
    assert all(given[1] <= 3 for given in credit.values())


def test_each_of_many_peers_has_room_for_one_job_while_there_is_any() -> None:
    """Shares that were rounded down to zero kept a job waiting forever that could run only here."""
    bench = ExecutorHarness(concurrency=4)
    peers = frozenset(NodeId(f"peer-{number}") for number in range(9))
    bench.executor.update_members(peers | {ME})
    for _ in range(300):
        job = bench.make_job(kind="solo")
        bench.lease_job(job)
        bench.report_state(job, "done", seconds=10.0)
        bench.executor.handle_ack([job.key])
    assert _collect_credits(bench, HOLDING_INTERVAL) == dict.fromkeys(peers, Credit(1, 1))
    taken = [bench.make_job(kind="solo") for _ in range(4)]
    for job in taken:
        bench.lease_job(job)
    assert _collect_credits(bench, 2 * HOLDING_INTERVAL) == dict.fromkeys(peers | {OLD}, Credit(0, 1))


def test_news_go_to_all_peers_and_repetitions_to_a_few_in_turn() -> None:
    bench = ExecutorHarness()
    peers = frozenset(NodeId(f"peer-{number}") for number in range(3 * REPORTS_PER_TURN))
    bench.executor.update_members(peers)
    first, *later = (_collect_credits(bench, turn * HOLDING_INTERVAL).keys() for turn in range(1, 5))
    assert first == peers
    assert sorted(peer for turn in later for peer in turn) == sorted(peers)

    bench.executor.set_paused(paused=True)
    assert _collect_credits(bench, 5 * HOLDING_INTERVAL) == dict.fromkeys(peers, Credit(0, 0))
    bench.executor.failing_endpoints._add_failure(1, 5 * HOLDING_INTERVAL)
    assert _collect_credits(bench, 6 * HOLDING_INTERVAL).keys() == peers
    assert len(_collect_credits(bench, 7 * HOLDING_INTERVAL)) == REPORTS_PER_TURN


def _collect_credits(bench: ExecutorHarness, now: float) -> dict[NodeId, Credit]:
    """Return the credit that this node announces to each peer."""
    bench.executor.tick(now)
    return {
        effect.to: Credit(*effect.message.credit)
        for effect in bench.executor.flush()[0]
        if isinstance(effect, Send) and isinstance(effect.message, messages.Reports)
    }


def test_a_job_that_waits_for_a_dead_steward_is_given_up() -> None:
    """The dead steward cannot confirm it. The new steward learns that it did not start."""
    bench, task = ExecutorHarness(), str(TaskId(1, "skx6dic6edyju", 0))
    job = msgspec.structs.replace(bench.make_job(task), pause=True)
    assert bench.lease_job(job) == []
    assert bench.tick(HOLDING_INTERVAL) == []
    bench.executor.update_members(frozenset({ME, NEW}))
    bench.steward = NEW
    ((_, report),) = bench.tick(2 * HOLDING_INTERVAL)
    assert (report.key, report.state) == (job.key, "stopped")
    assert bench.executor.running_count == 0
    assert {to for to, _ in bench.tick(2 * HOLDING_INTERVAL + 2 * RESEND_INTERVAL)} == {NEW}
    bench.executor.handle_ack([job.key])
    later = bench.make_job(task, epoch=2)
    assert bench.lease_job(later, NEW) == [RunJobs([later])]


def test_a_running_job_follows_the_rate_of_its_steward() -> None:
    bench = ExecutorHarness()
    slow, free = msgspec.structs.replace(bench.make_job(), rate=2.0), bench.make_job()
    bench.lease_job(slow)
    bench.lease_job(free)

    def set_rate(job: Job, rate: float, epoch: int = 1) -> list[Effect]:
        bench.executor.update_rates([(job.key, rate)], (epoch, "n", 1))
        return bench.executor.flush()[0]

    assert set_rate(slow, 4.0) == [SetRate(slow.key, 4.0)]
    assert set_rate(slow, 4.0) == [], "it is known"
    assert set_rate(slow, 9.0, epoch=0) == [], "an older steward says it"
    assert set_rate(free, 0.0) == [], "it has no limit"
    assert set_rate(free, 4.0) == [SetRate(free.key, 4.0)]
    assert set_rate(free, 0.0) == [SetRate(free.key, 0.0)]
    assert set_rate(bench.make_job(), 4.0) == [], "it is not here"
    taken = msgspec.structs.replace(slow, token=(2, "n", 1), rate=3.0)
    assert bench.lease_job(taken, NEW) == [SetRate(slow.key, 3.0)], "who takes the run over shares it anew"


def test_a_job_that_waits_for_its_slots_lease_begins_at_its_latest_rate() -> None:
    bench = ExecutorHarness()
    job = msgspec.structs.replace(bench.make_job(), rate=2.0, pause=True)
    gate = RunPermits(10.0)
    bench.executor.permits = gate
    assert not any(isinstance(effect, RunJobs) for effect in bench.lease_job(job))
    bench.executor.update_rates([(job.key, 4.0)], job.token)
    gate.ready.append(job)
    bench.executor._queue_permitted_jobs()
    (run,) = [effect for effect in bench.executor.flush()[0] if isinstance(effect, RunJobs)]
    assert [started.rate for started in run.jobs] == [4.0]
