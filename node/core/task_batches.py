"""Merges what the nodes report about a task batch, and decides whether it is finished.

Every live node reports on every copy of a slot that it stores; see `node.runtime.task_batch_index`. The counts come
from the stewards. The other copies have to agree, because they may have acknowledged a submit or a retry first.

Invariant (I27): if a batch is called finished, all its tasks have ended, as far as their submit or retry was
acknowledged before the question, and is on two disks or on a live node. The reason: at most one node of the mesh may
be missing, so such a request is on a node that has answered. That node reports its tasks as open until they have ended.

A node that has announced its stop is not missing, and its disk is not one of the two: it has handed its data over, and
the rest of a small mesh must be able to go on. So a request is overlooked if that node starts again where the others
cannot reach it, and stores the request together with the one missing node. The batch reopens when they meet.

A finished batch also writes no more rows, as far as the nodes that have answered run its jobs. A cancelled task ends
only after its jobs. A deleted task is not counted, and a new steward knows no job, so each node reports its jobs too.
"""

import functools
import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, TypeVar

import msgspec

from collect_node.grouping import group_by
from collect_node.schema.batches import BatchFailure, BatchOutage, BatchRejection, BatchState, BatchStatus, BatchWarning
from gossip.identity import NodeId
from gossip.member import MemberState
from node.base.error_summary import normalize_error
from node.core.letter_causes import explain_letters, group_letters
from node.core.machine import Core
from node.core.task_view import TaskReader, format_timestamp
from state.merge import TERMINAL

RATE_WINDOW = 30
"""Seconds over which the rate is measured. Tasks that have ended so recently are usually still in memory."""
MAX_CAUSES = 20
"""The most causes of each kind that the status of a task batch lists."""
MAX_REPORTED_CAUSES = 50
"""The most causes of outages, of rejections and of warnings in the report of one node."""
MAX_SUMMARY_LENGTH = 500
NEVER = 1 << 62

TaskBatchKey = tuple[str, str]
"""The tenant and the name of a task batch."""
Cause = TypeVar("Cause", BatchFailure, BatchRejection, BatchWarning)


class Tally(msgspec.Struct):
    """The counts of one task batch, summed over some of its submissions.

    Attributes:
        submissions: The number of submissions, without any that are older than the retention.
        digest: The `hash_submission_id` of these submissions, combined by XOR.
        newest_ms: When the newest submission was created.
        created_ms: When the oldest submission that still has tasks was created.
        ended_ms: When a task has last ended.
        cancelled_ms: When the whole task batch was last cancelled, or 0.
        recent_ends: The number of tasks that have ended in each Unix second. Seconds before the `RATE_WINDOW` may be
            missing.
        failures: The failed tasks by cause. `rejections` and `warnings` are grouped in the same way.
        unread_rows: (submission, ended_ms) of archived submissions whose causes are not counted yet.
        awaited: The task batches that its waiting tasks name in `after_batch`.
        recent_records: The rows that the tasks of `recent_ends` have written, by the same seconds.

    """

    submissions: int = 0
    digest: int = 0
    newest_ms: int = 0
    created_ms: int = NEVER
    ended_ms: int = 0
    cancelled_ms: int = 0
    records: int = 0
    states: dict[str, int] = {}
    recent_ends: dict[int, int] = {}
    failures: dict[str, BatchFailure] = {}
    rejections: dict[str, BatchRejection] = {}
    warnings: dict[str, BatchWarning] = {}
    unread_rows: tuple[tuple[str, int], ...] = ()
    awaited: frozenset[str] = frozenset()
    recent_records: dict[int, int] = {}

    @property
    def is_empty(self) -> bool:
        return not (self.submissions or self.states or self.cancelled_ms)

    @property
    def has_ended(self) -> bool:
        return self.states.keys() <= TERMINAL

    def add_tasks(self, state: str, count: int) -> None:
        if count > 0:
            self.states[state] = self.states.get(state, 0) + count

    def add_ends(self, ended_ms: int, tasks: int, records: int, *, is_recent: bool) -> None:
        self.ended_ms = max(self.ended_ms, ended_ms)
        self.records += records
        if is_recent:
            second = ended_ms // 1000
            self.recent_ends[second] = self.recent_ends.get(second, 0) + tasks
            self.recent_records[second] = self.recent_records.get(second, 0) + records

    def add_failure(self, task: str, error: str, count: int = 1) -> None:
        _add_causes(self.failures, [BatchFailure(cause=_find_cause(error), tasks=count, example=task, summary=error)])

    def add(self, other: "Tally") -> None:
        self.submissions += other.submissions
        self.digest ^= other.digest
        self.newest_ms = max(self.newest_ms, other.newest_ms)
        self.created_ms = min(self.created_ms, other.created_ms)
        self.ended_ms = max(self.ended_ms, other.ended_ms)
        self.cancelled_ms = max(self.cancelled_ms, other.cancelled_ms)
        self.records += other.records
        self.unread_rows += other.unread_rows
        self.awaited |= other.awaited

        for state, count in other.states.items():
            self.states[state] = self.states.get(state, 0) + count
        for second, count in other.recent_ends.items():
            self.recent_ends[second] = self.recent_ends.get(second, 0) + count
        for second, count in other.recent_records.items():
            self.recent_records[second] = self.recent_records.get(second, 0) + count
        _add_causes(self.failures, other.failures.values())
        _add_causes(self.rejections, other.rejections.values())
        _add_causes(self.warnings, other.warnings.values())

    def drop_rare_causes(self) -> None:
        """Keep only the `MAX_REPORTED_CAUSES` most common rejections and warnings, to limit the size of a report.

        There can be one cause for each row, if an error text contains the row's value without quotes.
        """
        self.rejections = {each.cause: each for each in _rank_causes(self.rejections, MAX_REPORTED_CAUSES)}
        self.warnings = {each.cause: each for each in _rank_causes(self.warnings, MAX_REPORTED_CAUSES)}


class TaskCauses:
    """The error, the dead letters and the warnings of a task that has ended. Its job has already masked their texts."""

    def __init__(self, reader: TaskReader, state: str, reason: str | None) -> None:
        self._task = str(reader.id)
        self._error = None
        if state == "failed":
            self._error = reason or ""
        elif state == "partial":  # a table or a target may have failed
            self._error = reader.find_run_error()
        self._letters = reader.list_dead_letters()
        self._warnings = reader.list_run_warnings()

    @property
    def is_empty(self) -> bool:
        return self._error is None and not self._letters and not self._warnings

    @functools.cached_property
    def tally(self) -> Tally:
        """The task's error, dead letters and warnings, grouped by cause.

        Grouping many dead letters is slow, so callers let other work run after each task.
        """
        tally = Tally()
        if self._error is not None:
            tally.add_failure(self._task, self._error)
        for text in self._warnings:
            cause = _find_cause(text)
            tally.warnings[cause] = BatchWarning(cause=cause, tasks=1, example=self._task, summary=text)
        for group in group_letters(explain_letters(self._letters))[:MAX_CAUSES]:
            tally.rejections[group.cause] = BatchRejection(
                cause=group.cause, rows=group.count, tasks=1, example=self._task, summary=group.reason
            )
        self._letters = []  # frees their records
        return tally


def _add_causes(causes: dict[str, Cause], added: Iterable[Cause]) -> None:
    """Merge the `added` causes into `causes`, with a result that does not depend on their order.

    Tallies share these structs, so they are replaced and never changed.
    """
    for new in added:
        known = causes.get(new.cause)
        if known is None:
            causes[new.cause] = new
            continue
        example = known if known.example < new.example else new
        merged = msgspec.structs.replace(example, tasks=known.tasks + new.tasks)
        if isinstance(merged, BatchRejection):
            merged.rows = _get_size(known) + _get_size(new)
        causes[new.cause] = merged


def _get_size(cause: BatchFailure | BatchRejection | BatchWarning) -> int:
    return cause.rows if isinstance(cause, BatchRejection) else cause.tasks


def _rank_causes(causes: dict[str, Cause], limit: int = MAX_CAUSES) -> list[Cause]:
    """Return the most common causes, with shortened summaries."""
    ranked = sorted(causes.values(), key=lambda each: (-_get_size(each), each.cause))[:limit]
    return [msgspec.structs.replace(each, summary=each.summary[:MAX_SUMMARY_LENGTH]) for each in ranked]


_find_cause = functools.lru_cache(maxsize=1024)(normalize_error)


def hash_submission_id(name: str) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest())


class SlotMark(NamedTuple):
    """A summary of the submissions that one node has of a task batch in one slot.

    Attributes:
        submissions: The number of these submissions.
        digest: Their `hash_submission_id`, combined by XOR.
        is_counted: Whether the node's report counts their tasks.

    """

    submissions: int
    digest: int
    is_counted: bool


encode_marks = msgspec.msgpack.Encoder().encode
_NO_MARKS = encode_marks({})
_decode_marks = msgspec.msgpack.Decoder(dict[int, SlotMark]).decode


class TaskBatchReport(msgspec.Struct):
    """What one node knows of a task batch.

    Attributes:
        tally: The counts in the slots that the node stewards.
        has_ended: Whether the tasks have ended in all slots that it stores.
        marks: The `SlotMark` of each slot that it stores. The marks stay encoded, because there may be thousands, and
            they are mostly the same as in the last report.
        has_jobs: Whether the node runs a job of the task batch, for any slot.
        newest_ms: When the newest submission in any slot that it stores was created.
        outages: The outages because of which it holds back tasks of the task batch.
        had_jobs: Whether the node has run a job of the task batch within the `RATE_WINDOW`.

    """

    tenant: str
    name: str
    tally: Tally
    has_ended: bool = True
    marks: bytes = _NO_MARKS
    has_jobs: bool = False
    newest_ms: int = 0
    outages: list[BatchOutage] = []
    had_jobs: bool = False


class TaskBatchHeader(msgspec.Struct, frozen=True):
    """The fields by which a task batch is sorted in the list of task batches."""

    tenant: str
    name: str
    has_ended: bool
    created_ms: int

    def rank(self) -> tuple[bool, int, str, str]:
        return self.has_ended, -self.created_ms, self.tenant, self.name


def choose_listed_batches(headers: Iterable[TaskBatchHeader], limit: int) -> list[TaskBatchKey]:
    """Return the first `limit` task batches of the list, given the headers from all nodes."""
    ranked = sorted(headers, key=TaskBatchHeader.rank)
    return list(dict.fromkeys((header.tenant, header.name) for header in ranked))[:limit]


def have_enough_nodes_answered(core: Core, answered: Collection[NodeId], enrolled: Iterable[NodeId] = ()) -> bool:
    """Check whether enough nodes have answered to call a task batch finished.

    All live nodes must have answered. At most one other node may be missing, and only if its region keeps more than one
    replica, so that a submit on two disks cannot be on missing nodes alone. `enrolled` lists the nodes of the roster
    that are not revoked.
    """
    if not all(node in answered for node in core.ownership.get_live_nodes()):
        return False

    # After a restart, gossip does not list a node that it cannot reach, but the electorates do.
    electorates = core.leases.electorates
    known_electorates = [*electorates.active, *electorates.for_requests]
    voters = (voter for electorate in known_electorates for voter in electorate.candidates)
    regions = {voter.id: voter.region for voter in voters if voter.id not in electorates.removed}
    # A node that is new or has lost its disk does not know all voters until one of them has answered. Otherwise the
    # roster is not used, because it also has nodes that left long ago.
    if not electorates.for_requests:
        regions = dict.fromkeys(enrolled, core.config.region) | regions
    for node, member in core.ownership.members.items():
        if member.state is MemberState.LEFT or node in electorates.forgotten:
            regions.pop(node, None)
        else:
            regions[node] = member.meta.region

    sizes = Counter(regions.values())
    missing = Counter(region for node, region in regions.items() if node not in answered)
    if missing.total() > 1:  # also in different regions: the second disk of a write may be the copy in another region
        return False
    return all(min(core.config.replicas, sizes[region]) > 1 for region in missing)


def merge_reports(
    key: TaskBatchKey, reports: Sequence[TaskBatchReport], *, has_enough_answers: bool, now_ms: int
) -> BatchStatus | None:
    """Merge the nodes' reports into the status of a task batch. Returns None if it certainly has no task.

    `has_enough_answers` is the result of `have_enough_nodes_answered`.
    """
    tally = Tally()
    for report in reports:
        tally.add(report.tally)

    # If only another copy has open tasks, its steward lacks a request, or that copy lacks an end.
    # A job that has outlived its task may still commit.
    is_end_disputed = tally.has_ended and any(report.has_jobs or not report.has_ended for report in reports)
    marks = tuple(report.marks for report in reports)
    complete = has_enough_answers and not is_end_disputed and _do_copies_agree(marks, exactly=tally.has_ended)
    has_expired = not tally.submissions  # the nodes may have deleted a part of its tasks already
    if complete and (has_expired or not tally.states):
        return None

    open_states = {state: count for state, count in tally.states.items() if state not in TERMINAL}
    state: BatchState = "running"
    if complete and not open_states:
        state = "finished"
    elif open_states.keys() == {"paused"}:
        state = "paused"
    elif complete and "running" not in open_states and not _measure_rate(tally.recent_ends, tally.created_ms, now_ms):
        state = "pending"

    rate = _measure_rate(tally.recent_ends, tally.created_ms, now_ms) if state == "running" else None
    records_per_s = None
    if rate:
        records_per_s = round(_measure_rate(tally.recent_records, tally.created_ms, now_ms), 2)

    waiting = sum(open_states.values())
    outages = merge_outages(outage for report in reports for outage in report.outages)
    tenant, name = key
    return BatchStatus(
        name=name,
        tenant=tenant,
        state=state,
        tasks=dict(sorted(tally.states.items())),
        total=sum(tally.states.values()),
        complete=complete,
        records=tally.records,
        rate=round(rate, 2) if rate else None,
        records_per_s=records_per_s,
        eta_s=round(waiting / rate, 1) if rate and waiting and not outages else None,
        created_at=format_timestamp(tally.created_ms if tally.states else now_ms),
        finished_at=format_timestamp(max(tally.ended_ms, tally.created_ms)) if state == "finished" else None,
        cancelled_at=format_timestamp(tally.cancelled_ms) if tally.cancelled_ms else None,
        outages=outages,
        failures=_rank_causes(tally.failures),
        rejections=_rank_causes(tally.rejections),
        warnings=_rank_causes(tally.warnings),
    )


def merge_outages(outages: Iterable[BatchOutage], limit: int = MAX_CAUSES) -> list[BatchOutage]:
    """Add up the outages of each cause, and return the largest. Each steward has its own times; the earliest count."""
    merged = []
    for same in group_by(outages, lambda outage: outage.cause).values():
        earliest = min(same, key=lambda outage: outage.since)
        merged.append(msgspec.structs.replace(earliest, tasks=sum(outage.tasks for outage in same)))
    return sorted(merged, key=lambda outage: (-outage.tasks, outage.cause))[:limit]


@functools.lru_cache(maxsize=128)
def _do_copies_agree(encoded_marks: tuple[bytes, ...], *, exactly: bool) -> bool:
    """Check that exactly one node has counted each slot, and had all submissions that the slot's other copies have.

    `encoded_marks` holds each node's `TaskBatchReport.marks`. Unless the copies must agree `exactly`, another copy may
    have fewer submissions, which is usual while tasks are being submitted.
    """
    marks = [mark for data in encoded_marks for mark in _decode_marks(data).items()]
    counted = {slot: mark for slot, mark in marks if mark.is_counted}
    if len(counted) < sum(mark.is_counted for _, mark in marks):  # two nodes take themselves for the steward
        return False

    for slot, mark in marks:
        if slot not in counted:
            return False
        is_behind = mark.submissions < counted[slot].submissions
        if mark.digest != counted[slot].digest and (exactly or not is_behind):
            return False
    return True


def _measure_rate(counts: dict[int, int], created_ms: int, now_ms: int) -> float:
    """Return the average of counts by Unix second over the `RATE_WINDOW`, or since `created_ms` if that is later."""
    first_second = now_ms // 1000 - RATE_WINDOW + 1
    total = sum(count for second, count in counts.items() if second >= first_second)
    seconds = (now_ms - max(first_second * 1000, created_ms)) / 1000
    return total / max(1.0, seconds)
