"""Plans a comparison, and runs one of its shards. What cannot be compared is part of the result, and not a failure.

The plan has shards for each stream and sink: ranges of the key if it is an integer, and otherwise a single one. A task
with `sites` has one shard for each stream of each site. The position of a finished shard is its result, a `StreamDiff`.
An interrupted shard starts again.
"""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

import msgspec

from collect_node._plugin.copies import RowSelection
from collect_node._plugin.notices import ROWS_DIFFER, ROWS_NOT_COMPARED, ROWS_REPAIRED, Notice
from collect_node.plugin import CollectError, Permanent, ShardPlan
from collect_node.plurals import format_count
from collect_node.schema.diff import RowDifference, StreamDiff
from collect_node.schema.losses import Loss
from node.core.protocol.jobs import (
    NO_STEP,
    DoneReport,
    JobCounts,
    JobKind,
    JobReport,
    JobStep,
    PlannedReport,
    ProgressReport,
)
from node.execution.host.plugins import JobPlugins
from node.execution.host.secrets import mask_record
from node.execution.jobs.failures import classify_error
from node.execution.jobs.job import JobRun
from node.execution.row_comparison import results
from node.execution.row_comparison.comparison import MAX_KEPT_KEYS
from node.features.diff.recheck import RowChecker, count_kinds, identify_row
from node.features.diff.repair_risk import find_repair_loss, require_current_state
from node.features.diff.sides import StreamRows
from node.features.diff.site_rows import SiteRows, SiteSubject
from node.features.diff.subject import Subject
from node.features.diff.target_rows import TargetRows, TargetSubject
from node.features.diff.unknown_zone import refuse_shifted_differences
from node.spec import streams
from node.spec.diff_tasks import FINDINGS, explain_incomparable, format_part, parse_part, read_comparison
from plugins.shared.tables.names import matches_name
from state.facts import make_shard_key, split_shard_key

RESULT_BYTES = 3 << 20
MIN_SHARD_BYTES = 1 << 10
MAX_SHARD_BYTES = 400 << 10
"""Bytes of the listed keys: in all shards together, and the bounds for one. Each replica stores these results."""
MAX_PASSES = 3
"""How often a shard is compared without any repair, if it has more candidates than can be checked at once."""
MAX_ASKED_SITES = 16
"""The sites that a plan asks for their streams at the same time."""
RESTORED_ROWS = (
    "the repair has written missing rows again, including any that were erased or had expired; if you have erased "
    "some, delete them in the source and repeat `collect task erase`"
)


async def compare_task(run: JobRun) -> JobReport:
    """Handle any job of a comparison."""
    plugins = run.plugins

    def describe_error(error: Exception, step: JobStep) -> str:
        return plugins.notices.hide_values(classify_error(error, step, plugins.credentials.secret_values).message)

    job = DiffJob(plugins, run.emit, describe_error)
    try:
        return await run.control.wait_interruptibly(job.run) or run.describe_early_stop()
    finally:
        run.step = job.step


class DiffJob:
    """One job of a comparison. `describe_error` takes an error and its step, and returns a text without secrets."""

    def __init__(
        self,
        plugins: JobPlugins,
        emit: Callable[[JobReport], None],
        describe_error: Callable[[Exception, JobStep], str],
    ) -> None:
        self._plugins = plugins
        self._job = plugins.info.job
        self._emit = emit
        self._describe_error = describe_error
        self._rows: StreamRows | None = None
        self._read = 0
        self._reported_at = time.monotonic()
        self._is_counting = True

    @property
    def step(self) -> JobStep:
        """The plugin that has failed, for error messages."""
        return self._rows.step if self._rows else NO_STEP

    async def run(self) -> JobReport:
        """Return the job's last report."""
        if self._job.key.kind == JobKind.PLAN:
            return PlannedReport(**self._job.report_header, plans=await self._plan_shards())
        if self._job.plan is None:
            return DoneReport(**self._job.report_header)

        name, part = split_shard_key(self._job.key.shard)
        index, site = parse_part(part)
        result = StreamDiff(name=name, sink=index, site=site)
        subject = self._create_subject(name)
        await subject.refresh()
        try:
            if error := self._job.plan.end.get("error"):
                raise Permanent(error)
            async with self._reach_site(subject, site) as subject, self._open_stream(subject, name, index) as rows:
                await self._compare_shard(subject, rows, self._job.plan, result)
        except Permanent as error:
            result.error = self._describe_error(error, self.step)

        label = " at ".join(filter(None, (name, site)))
        findings = {
            ROWS_DIFFER: result.remaining,
            ROWS_REPAIRED: result.repaired,
            ROWS_NOT_COMPARED: int(bool(result.error)),
        }
        notices = {f"{label}: {FINDINGS[kind]}": Notice(kind, label) for kind, count in findings.items() if count}
        changed = {text: (findings[notice.kind], "", False) for text, notice in notices.items()}
        counts = JobCounts(read=self._read, changed=changed, notices=notices or None)
        position = mask_record(msgspec.to_builtins(result), self._plugins.credentials.secret_values)
        return DoneReport(**self._job.report_header, position=position, counts=counts)

    def _create_subject(self, stream: str | None) -> Subject:
        is_target = read_comparison(self._plugins.info.spec).target
        subject = TargetSubject if is_target else Subject
        return subject(self._plugins, stream)

    def _count_rows(self, count: int) -> None:
        if self._is_counting:
            self._read += count
        if self._job.plan is not None and time.monotonic() - self._reported_at >= 1:
            self._reported_at = time.monotonic()
            self._emit(ProgressReport(**self._job.report_header, counts=JobCounts(read=self._read)))

    @contextlib.asynccontextmanager
    async def _reach_site(self, subject: Subject, site: str) -> AsyncIterator[Subject]:
        """Yield the task as it is at a site; without a site, the subject itself."""
        if not site:
            yield subject
            return
        async with contextlib.aclosing(SiteSubject(subject, site)) as remote:
            await remote.connect()
            yield remote

    @contextlib.asynccontextmanager
    async def _open_stream(self, subject: Subject, name: str, index: int) -> AsyncIterator[StreamRows]:
        self._rows = None
        if self._job.plan is not None or not subject.build_plugins().info.captures_changes:
            await subject.require_copy()
        async with contextlib.AsyncExitStack() as stack:
            rows_class: type[StreamRows] = SiteRows if subject.site else StreamRows
            if subject.comparison.target:
                rows_class = TargetRows
            self._rows = rows_class(subject, name, index, self._count_rows)
            await self._rows.open(stack)
            yield self._rows

    # ---- the plan

    async def _plan_shards(self) -> tuple[ShardPlan, ...]:
        """Plan the shards. The `end` of each has its range of the key, and the bytes for the keys in its result."""
        subject = self._create_subject(None)
        await subject.refresh()
        plugins = subject.build_plugins()
        if reason := explain_incomparable(plugins.info.source_class):
            raise Permanent(f"the task cannot be compared: {reason}", code="not-comparable")

        if plugins.info.spec.sites is None:
            parts = await self._plan_streams(subject)
        else:
            parts = await self._plan_sites(subject)
        size = max(MIN_SHARD_BYTES, min(MAX_SHARD_BYTES, RESULT_BYTES // max(1, len(parts))))
        return tuple(ShardPlan(key=key, end={**end, "bytes": size}) for key, end in parts.items())

    async def _plan_streams(self, subject: Subject) -> dict[str, dict[str, Any]]:
        sinks = range(len(subject.build_plugins().info.spec.sink))
        parts = {}
        for name, index in itertools.product(await _select_streams(subject), sinks):
            cuts = []
            with contextlib.suppress(CollectError):  # its shard reports the error
                async with self._open_stream(subject, name, index) as rows:
                    cuts = await rows.split_key(self._job.hints.get("shards", 1))
            for number, (low, high) in enumerate(itertools.pairwise([None, *cuts, None])):
                parts[make_shard_key(name, format_part(index, number))] = {"above": low, "up_to": high}
        return parts

    async def _plan_sites(self, subject: Subject) -> dict[str, dict[str, Any]]:
        """A site that does not name its streams gets one shard, which reports the error."""
        sites = [site for site in subject.task.sites if subject.comparison.site in ("", site)]
        if not sites:
            raise Permanent("no site runs the task; `collect sites` lists their labels", code="not-comparable")
        turns = asyncio.Semaphore(MAX_ASKED_SITES)

        async def plan_site(site: str) -> dict[str, dict[str, Any]]:
            part = format_part(0, 0, site)
            try:
                async with turns, self._reach_site(subject, site) as remote:
                    return {make_shard_key(name, part): {} for name in await _select_streams(remote)}
            except CollectError as error:
                return {make_shard_key("", part): {"error": self._describe_error(error, NO_STEP)}}

        return {key: end for parts in await asyncio.gather(*map(plan_site, sites)) for key, end in parts.items()}

    # ---- one shard

    async def _compare_shard(self, subject: Subject, rows: StreamRows, shard: ShardPlan, result: StreamDiff) -> None:
        part = RowSelection(above=shard.end.get("above"), up_to=shard.end.get("up_to"))
        size = shard.end["bytes"]
        if subject.comparison.quick and result.name in subject.task.differing:  # equal counts would not settle that
            result.notes.append("its values were compared too, because they differed in an earlier comparison")
        elif subject.comparison.quick:
            result.rows = await rows.count_source(part)
            result.sink_rows = await rows.count_sink(part)
            if result.rows == result.sink_rows and not rows.rejected[0]:
                return
            self._is_counting = not self._read

        checker = RowChecker(subject, rows, part)
        passes = 0
        while (progress := await self._run_pass(subject, rows, checker, result, size)) is not None:
            if not progress:
                passes += 1
            if passes >= MAX_PASSES:
                raise Permanent("too many rows kept changing; try again when the source is less busy", code="busy")

        result.repair_obstacle = rows.repair_obstacle if result.remaining else ""
        result.rejected = checker.rejected[0]
        result.newer = checker.newer
        result.notes += _explain_result(subject, rows, result, checker.rejected[1])

    async def _run_pass(
        self, subject: Subject, rows: StreamRows, checker: RowChecker, result: StreamDiff, size: int
    ) -> int | None:
        """Compare the shard, and add to the result. Returns None if that is final, and otherwise the repaired rows."""
        first = await checker.compare_shard()
        self._is_counting = False
        refuse_shifted_differences(first.differences, rows.unknown_zone_fields)
        confirmed, unsettled = await checker.confirm_differences(first.differences)
        # Find out what a repair would destroy, unless none is possible or the user has agreed already
        # (`comparison.confirmed`). The local `confirmed` holds the differences that have lasted.
        if confirmed and not (rows.repair_obstacle or subject.comparison.confirmed):
            result.losses = await _list_repair_losses(subject, rows, result.name, result.sink, first)

        remaining = confirmed
        if subject.comparison.repair and confirmed:
            remaining = await self._repair_rows(rows, checker, result, confirmed)
        left = {identify_row(difference) for difference in remaining}
        repaired = [difference for difference in confirmed if identify_row(difference) not in left]
        _add_differences(result, repaired, size, repaired=True)
        may_have_erased = not subject.task.run_policy.keeps_state_in_sink  # erasing needs a task in a ledger
        if may_have_erased and any(difference.kind == "missing" for difference in repaired):
            result.notes.append(RESTORED_ROWS)

        # A reading lists only some of its differences. If those are repaired or were mostly on their way, look again.
        unlisted = Counter[str](first.counts) - count_kinds(first.differences)
        if unlisted and (repaired or len(confirmed) < len(first.differences) / 2):
            return len(repaired)

        unrepaired = [difference for difference in confirmed if identify_row(difference) in left]
        _add_differences(result, unrepaired, size, repaired=False)
        _add_counts(result, unlisted)
        _add_uncounted_rows(result, first, unsettled, size)
        await _add_column_findings(result, first, rows, checker)
        return None

    async def _repair_rows(
        self, rows: StreamRows, checker: RowChecker, result: StreamDiff, confirmed: list[results.RowDifference]
    ) -> list[results.RowDifference]:
        """Repair the differences, or note in the result why not. Returns those that remain."""
        if result.losses:
            result.notes.append("not repaired, because that would destroy data and was not confirmed")
            return confirmed
        if rows.repair_obstacle:
            result.notes.append(f"not repaired: {rows.repair_obstacle}")
            return confirmed

        try:
            await require_current_state(rows.plugins, result.sink)
            return await checker.repair_differences(confirmed)
        except Permanent as error:
            result.notes.append(f"not repaired: {self._describe_error(error, self.step)}")
            return confirmed


async def _add_column_findings(
    result: StreamDiff, first: results.ComparisonResult, rows: StreamRows, checker: RowChecker
) -> None:
    """Note the values and columns that could not be compared, and the columns that the sink lacks."""
    result.notes += [f"{substitute}; that is not counted as a difference" for substitute in first.substitutes]
    if first.duplicate_key_columns:
        columns = ", ".join(name or "a field" for name in first.duplicate_key_columns)
        result.error = (
            f"a JSON object in {columns} repeats a key, and the sink shows only its last value; correct the rows "
            "in the source, or give the sink a column that keeps the text"
        )
    elif rows.has_duplicate_keys:
        result.error = (
            "a JSON object in the source repeats a key, and only its last value is copied and compared; correct "
            "it in the source, or read it as text"
        )

    uncompared = await rows.explain_uncompared_columns(first.foreign_columns)
    result.notes += [f"column {name} was not compared: {reason}" for name, reason in uncompared.items()]

    if first.missing_columns and await checker.lacks_columns():
        result.changed = max(result.changed, result.repaired + 1, first.source_rows - result.missing)
        result.columns |= dict.fromkeys(first.missing_columns, result.changed)
        result.notes.append(f"the sink has no column {', '.join(first.missing_columns)}")


async def _select_streams(subject: Subject) -> list[str]:
    """List the streams that the comparison is about. Raises Permanent for a pattern without a match."""
    plugins = subject.build_plugins()
    patterns = subject.comparison.streams
    # The only stream of a task has the name "", so patterns are matched against its label.
    label = plugins.info.stream_label
    names = [
        name for name in await subject.list_streams() if not streams.merge_stream_rules(plugins.info.spec, name).skip
    ]

    for pattern in patterns:
        if not any(matches_name(pattern, name or label) for name in names):
            known = ", ".join(name or label for name in names[:50]) or "only one, so leave out --stream"
            raise Permanent(f"the task has no table {pattern!r}; it has {known}", code="no-stream")
    if not names:
        raise Permanent("the source has no table to compare", code="no-stream")

    def is_wanted(name: str) -> bool:
        return any(matches_name(pattern, name or label) for pattern in patterns or ["*"])

    return list(filter(is_wanted, names))


async def _list_repair_losses(
    subject: Subject, rows: StreamRows, name: str, index: int, compared: results.ComparisonResult
) -> list[Loss]:
    differences = StreamDiff(name=name, sink=index, rows=compared.source_rows)
    _add_counts(differences, Counter[str](compared.counts))
    if rows.copy.is_shared:  # its extra rows are never deleted
        differences.extra = 0
    loss = await find_repair_loss(rows.plugins, subject.task, differences)
    return [loss] if loss else []


def _add_uncounted_rows(
    result: StreamDiff, first: results.ComparisonResult, unsettled: Sequence[results.RowDifference], size: int
) -> None:
    """Note the rows that are neither equal nor differences, with some of their keys."""
    result.rows = first.source_rows
    result.sink_rows = first.stored_rows
    result.unsettled = len(unsettled)
    result.kept = first.kept
    result.superseded = first.superseded
    rows = [RowDifference(kind="kept", key=key) for key in first.kept_keys]
    rows += [
        RowDifference(kind="unsettled", key=difference.key, columns=list(difference.columns))
        for difference in unsettled[:MAX_KEPT_KEYS]
    ]
    result.examples = [row for row in rows if len(msgspec.json.encode(row)) * len(rows) <= size]


def _add_counts(result: StreamDiff, kinds: Counter[str]) -> None:
    result.missing = result.missing + kinds["missing"]
    result.changed = result.changed + kinds["changed"]
    result.extra += kinds["extra"] + kinds["duplicate"]
    result.truncated = result.missing + result.changed + result.extra > len(result.differences)


def _add_differences(
    result: StreamDiff, differences: Sequence[results.RowDifference], size: int, *, repaired: bool
) -> None:
    """Count the differences, and list them for as long as the list is smaller than `size` bytes."""
    size -= len(msgspec.json.encode(result.differences))
    for difference in differences:
        row = RowDifference(
            kind=difference.kind, key=difference.key, columns=list(difference.columns), repaired=repaired
        )
        size -= len(msgspec.json.encode(row))
        if size < 0:
            break
        result.differences.append(row)

    result.columns = dict(
        Counter(result.columns) + Counter(name for difference in differences for name in difference.columns)
    )
    if repaired:
        result.repaired += len(differences)
    _add_counts(result, count_kinds(differences))


def _explain_result(subject: Subject, rows: StreamRows, result: StreamDiff, rejection: str) -> Iterator[str]:
    """Yield the notes that may explain the result of a shard. `rejection`: why the first rejected row was rejected."""
    task = subject.task
    spec = rows.plugins.info.spec
    if result.rejected:
        yield f"a run rejects some rows of the source, for example because: {rejection:.200}"

    if result.remaining:
        names = {"", result.name, rows.context.stream} if result.name else task.dead_letters
        if letters := sum(task.dead_letters.get(name, 0) for name in names):
            count = format_count(letters, "dead letter")
            yield f"it has {count}, which may explain differences; see `collect task errors`"

    if result.remaining > result.rejected and spec.incremental is None:
        if not rows.plugins.info.captures_changes:
            when = f" ({task.copied_at[:19]}Z)" if task.copied_at else ""
            yield f"changes of the source since the last copy{when} count as differences"
        elif not subject.can_catch_up:
            # A scheduled task is unable to catch up only if its last run has failed.
            state = "failing" if task.state == "scheduled" else task.state
            yield f"the task is {state}, so changes that it has not applied yet count as differences"

    if result.remaining and rows.filters_by_time and not task.load_ms:
        yield "the time of the copy is unknown, so now() in its filter means the start of this comparison"
    if result.newer and spec.incremental is not None and spec.incremental.start is not None:
        yield "the rows below incremental.start are counted among the newer ones"
    if result.kept:
        yield "the task never deletes, so the rows that only the sink has are not counted as differences"
