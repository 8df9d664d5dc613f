"""Runs the members of a bundle, and reports their successes together.

The members run side by side as ordinary jobs, and may wait. `BundleSuccesses` collects the reports of those that end
with a plain success. With any other report a member leaves its bundle, and continues where it is.

Empty tasks cost less than building a pipeline, so `InlineBundles` runs them one after the other without one. That takes
`inline` plugins which have run a job without waiting, and *ordinary* members: the sink holds nothing of them yet, the
source gives at most one batch, and no record is rejected or dropped. The plugins see the same calls as in a pipeline,
but the source ends before the sink gets the batch. If a member waits or is not ordinary, it is abandoned before its
commit, and the bundle is dissolved: that member and all later ones start as separate jobs. That is as safe as a crash
at the same point. It costs a second read of the source, so sources that cannot be read again never run in this way.

Invariant: each member is named in exactly one `BundleProgress`, as done or as left.
"""

import asyncio
import functools
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node.plugin import Batch, Checkpoint, PositionMoved, RecordError, RecordsRefused, Verifiable
from node.core.protocol.jobs import DoneReport, JobBundle, JobCounts, JobKey, JobReport, StoppedReport
from node.execution.checks.empty_input import replaces_rows
from node.execution.host.fallbacks import report_unexpected_error
from node.execution.host.loop import JobControl, StopReason
from node.execution.host.plugin_host import PluginHost
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.jobs.job import build_failure_report
from node.execution.pipeline.sink_check import verify_sink
from node.execution.pipeline.sink_conflicts import SinkConflict
from node.execution.stages.assembly import can_skip_stages
from node.spec.effective import SpecShape
from plugins.capabilities import require_capability
from plugins.shared.records.json_batches import to_json_batch

_EMPTY_BATCH = Batch("", [], None, None)


def can_skip_pipeline(plugins: JobPlugins) -> bool:
    """Check whether the jobs of this template can run without a pipeline."""
    facts = plugins.facts
    source = facts.source_class
    # These members share one context, so none could get its own rate, or have the hosts of a secret checked.
    limits = facts.spec.limits
    if limits.rate or limits.rate_key or "connection" in facts.spec.source or b'"secret"' in facts.job.spec:
        return False
    is_simple = len(facts.spec.sink) == 1 and source.replayable and not source.acknowledges
    return is_simple and can_skip_stages(plugins)


class BundleProgress(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Progress of the members of the bundle with this number.

    `done`: members that succeeded, in `seconds` altogether. `left`: members that left the bundle, each with its first
    report, or with None if it must start as a separate job. `last`: no further member will succeed. `slow`: the bundle
    was dissolved because a member waited.
    """

    number: int
    done: list[tuple[JobCounts, list[JobKey]]] = []
    seconds: float = 0.0
    left: dict[JobKey, JobReport | None] = {}
    last: bool = False
    slow: bool = False

    def remove_from_members(self, members: set[JobKey]) -> None:
        members.difference_update(self.left, *[keys for _, keys in self.done])


class BundleSuccesses:
    """Collects the plain successes of members that run as ordinary jobs. Each round of the event loop emits its own."""

    def __init__(self, emit: Callable[[BundleProgress], None]) -> None:
        self._emit = emit
        self._reports: dict[int, dict[bytes, list[JobReport]]] = {}
        """Bundle number -> encoded counts -> the reports with these counts."""

    def add_report(self, number: int, report: JobReport) -> None:
        """Add the last report of a member. Raises the errors of `UNENCODABLE`."""
        counts = msgspec.msgpack.encode(report.counts)
        if not self._reports:
            asyncio.get_running_loop().call_soon(self._emit_successes)
        self._reports.setdefault(number, {}).setdefault(counts, []).append(report)

    def _emit_successes(self) -> None:
        bundles = self._reports
        self._reports = {}
        for number, by_counts in bundles.items():
            done = [(reports[0].counts, [report.key for report in reports]) for reports in by_counts.values()]
            seconds = sum(report.seconds for reports in by_counts.values() for report in reports)
            self._emit(BundleProgress(number, done, seconds))


class BundleRun:
    """Runs the members of a bundle one after the other, without a pipeline.

    `waiting`: the specs of the members that have not begun. `current`: the running one. `control` interrupts it.
    """

    def __init__(self, number: int, bundle: JobBundle, host: PluginHost) -> None:
        """Raise CollectError if the first member cannot run here."""
        self.number = number
        self.tenant = bundle.first.tenant
        self._host = host
        self.waiting = dict(bundle.specs)
        self.current: JobKey | None = None
        self.control = JobControl()

        self.plugins = plugins = JobPlugins(bundle.first, host)
        self._source_class = plugins.facts.source_class
        self._shape = SpecShape(bundle.first.spec, self._source_class)
        self._sink_class, self._sink_setup = plugins.prepare_sink(0)
        self._source_setup = plugins.prepare_source()[1]
        self._sink_context = plugins.facts.build_sink_context(0)
        self._collect_context = plugins.build_collect_context(self._source_class, None)
        self._run_summary = plugins.facts.build_summary(0, ("0",), 0)

        self._committed = _EMPTY_BATCH
        self._turn_started = self._host.monotonic()
        self._is_verifiable = issubclass(self._sink_class, Verifiable)
        self._replaces_rows = replaces_rows(plugins.facts, 0) and plugins.facts.get_sink_traits(0).has(Verifiable)
        self._done = defaultdict[tuple[int, int], list[JobKey]](list)
        self._left: list[JobKey] = []

    def take_progress(self, *, last: bool = False, slow: bool = False) -> BundleProgress:
        """Return the progress since the previous call. With `last`, all members that have not started leave."""
        done = [(JobCounts(records, records, bytes=size), keys) for (records, size), keys in self._done.items()]
        left = self._left
        self._left = []
        self._done.clear()
        if last:
            left += self.waiting
            self.waiting.clear()
        seconds = self._host.monotonic() - self._turn_started
        return BundleProgress(self.number, done, seconds, dict.fromkeys(left), last, slow)

    async def run_turn(self) -> JobReport | None:
        """Run members until the turn is over. Members of another shape leave.

        A member that is interrupted, fails or is not ordinary ends the turn and stays `current`. The result is then its
        last report, or None if it must start again.
        """
        self._turn_started = self._host.monotonic()
        is_over = self._host.turn.is_over
        for key in list(self.waiting):
            parsed = self._shape.parse_source(self.waiting.pop(key))
            if parsed is None:
                self._left.append(key)
                continue
            source, options = parsed
            final_report = await self._run_member(key, str(source.get("stream", "")), options)
            if self.current is not None or is_over():
                return final_report
        return None

    async def _run_member(self, key: JobKey, stream: str, options: Any) -> JobReport | None:
        self.current = self.plugins.notices.key = key
        self._committed = _EMPTY_BATCH
        control = self.control

        try:
            if not await self._collect_member(key.task, stream, options):
                return None
            if control.stop_reason is StopReason.STOP:
                return self._complete_report(StoppedReport(**self.plugins.facts.job.report_header), key)
            records = len(self._committed.records)
            await self._publish_member(key.task, records)
        except asyncio.CancelledError:
            if not control.absorb_cancellation():
                raise
            return None
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 -- a plugin may raise anything, even SystemExit
            step = f"sink {self.plugins.facts.spec.sink[0]['plugin']}"
            return self._complete_report(build_failure_report(error, step, self.plugins), key)

        if control.stop_reason is not None:
            return self._complete_report(DoneReport(**self.plugins.facts.job.report_header), key)
        self._done[records, self._committed.bytes].append(key)
        self.current = None
        control.shielded = False
        return None

    async def _collect_member(self, task: str, stream: str, options: Any) -> bool:
        """Write the records to the sink. False if the member is not ordinary."""
        sink = self._sink_class()
        await sink.initialize(self._sink_setup)
        try:
            if self._is_verifiable:
                await verify_sink(self.plugins, 0, require_capability(sink, Verifiable), task=task)
            opened = await sink.open(replace(self._sink_context, task=task, stream=stream))
            if opened.position is not None:  # an earlier attempt has committed
                return False

            batch = await self._read_source(task, options)
            if batch is None or self.control.stop_reason is not None:
                return False
            if self._replaces_rows and len(batch.records) <= 1:  # it may be an empty input or an error document
                return False

            if batch is not _EMPTY_BATCH:
                is_ready = sink.typed or not batch.schema.fields  # each call here counts, for empty tasks
                await sink.write(batch if is_ready else to_json_batch(batch, self.plugins.notices.count_changed_values))
                if self.plugins.notices.take_notices() is not None:
                    return False
                self.control.shielded = True
                await sink.commit(None, Checkpoint(batch.end))
                self._committed = batch
        except (RecordError, RecordsRefused, PositionMoved, SinkConflict):
            return False
        finally:
            self.control.shielded = True
            try:
                await sink.shutdown()
            except Exception as error:  # noqa: BLE001 -- committed rows are safe whatever happens here
                self.plugins.notices.log_event("a sink failed to close", error=type(error).__name__)
        return True

    async def _read_source(self, task: str, options: Any) -> Batch | None:
        """Read the only batch of the source. Returns None if the source needs a pipeline."""
        context = replace(self._collect_context, request=replace(self._collect_context.request, task=task))
        try:
            source = self._source_class()
            await source.initialize(replace(self._source_setup, options=options))
            try:
                read = functools.partial(_read_single_batch, source.collect(context))
                return await self.control.wait_interruptibly(read)
            finally:
                await source.shutdown()
        except (Exception, SystemExit):  # noqa: BLE001 -- a pipeline commits what came before the error
            return None

    async def _publish_member(self, task: str, records: int) -> None:
        sink = self._sink_class()
        await sink.initialize(self._sink_setup)
        try:
            await sink.publish(replace(self._run_summary, task=task, records=records))
        finally:
            await sink.shutdown()

    def _complete_report(self, report: JobReport, key: JobKey) -> JobReport:
        """Make a report on the bundle's first job that of the member `key`, with what the member has committed."""
        batch = self._committed
        counts = JobCounts(len(batch.records), len(batch.records), bytes=batch.bytes)
        return replace(report, key=key, position=batch.end, counts=counts)


async def _read_single_batch(stream: AsyncIterator[Batch]) -> Batch | None:
    first = _EMPTY_BATCH
    async for batch in stream:
        valid = type(batch.records) is list and type(batch.bytes) is int and batch.end is not None
        if first is not _EMPTY_BATCH or batch.rejected or batch.dropped or not valid:
            await close_stream(stream)
            return None
        first = batch
    return first


class InlineBundles:
    """The bundles of one process that need no pipeline. One runs at a time: interleaved, they would all end late.

    `schedule(run, tenant)`: arranges a call of `run_bundle`.
    """

    def __init__(
        self,
        host: PluginHost,
        *,
        emit: Callable[[BundleProgress], None],
        schedule: Callable[[BundleRun, str], None],
    ) -> None:
        self._host = host
        self._emit = emit
        self._schedule = schedule
        self._queue: list[BundleRun] = []
        self._dissolved: list[BundleRun] = []
        """Dissolved bundles whose current member has not ended yet."""

    def start_bundle(self, number: int, bundle: JobBundle) -> None:
        try:
            run = BundleRun(number, bundle, self._host)
        except Exception as error:  # noqa: BLE001 -- each job meets the same error, and reports it
            report_unexpected_error(error, self._host.log)
            self._emit(BundleProgress(number, left=dict.fromkeys(bundle.specs), last=True))
            return
        self._queue.append(run)
        if len(self._queue) == 1:
            self._schedule(run, run.tenant)

    def stop_member(self, key: JobKey, reason: StopReason) -> None:
        """Remove a member from its bundle. Unknown keys are ignored."""
        for run in (*self._queue, *self._dissolved):
            if key == run.current:
                self._dissolve_bundle(run)
                run.control.request_stop(reason)
            elif run.waiting.pop(key, None) is not None:
                self._emit(BundleProgress(run.number, left={key: None}))

    async def run_bundle(self, run: BundleRun) -> None:
        """Report after each turn, so that a cancel rarely arrives for a member that has already succeeded."""
        run.control.attach_task()
        while run.waiting:
            watch = asyncio.get_running_loop().call_soon(lambda: self._dissolve_bundle(run, slow=True))
            final_report = await run.run_turn()
            watch.cancel()

            if run.current is not None:
                self._dissolve_bundle(run)
                self._dissolved.remove(run)
                self._emit(BundleProgress(run.number, left={run.current: final_report}))
            elif run.waiting:
                self._emit(run.take_progress())
                await self._host.turn.yield_turn()
        self._dissolve_bundle(run)

    def _dissolve_bundle(self, run: BundleRun, *, slow: bool = False) -> None:
        """End the first bundle, and start the next. A member that waits for its source is interrupted."""
        if run not in self._queue:
            return
        self._queue.remove(run)
        if self._queue:
            self._queue.sort(key=lambda other: other.tenant == run.tenant)  # tenants take turns
            self._schedule(self._queue[0], self._queue[0].tenant)
        if run.current is not None:
            self._dissolved.append(run)
            run.control.request_stop(StopReason.DRAIN)
        self._emit(run.take_progress(last=True, slow=slow))
