"""Copies a list of targets. Each finds its cursor in the sink, so a call only starts a run and sums it up."""

from collections import Counter

from msgspec.structs import replace

from collect_node._plugin.context import TARGET
from collect_node._plugin.data import SinkContent
from collect_node._plugin.remedies import format_target_option
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plurals import abbreviate_names, format_count
from collect_node.schema.losses import Loss
from collect_node.schema.targets import TargetItem
from collect_node.schema.tasks import TERMINAL, Task
from node.commands.copy.copier import Copier
from node.commands.copy.messages import CopyFailed
from node.commands.copy.summary import describe_failed_share
from node.commands.logins.passwords import describe_password_sources
from node.commands.terminal.failures import UsageError
from node.core.protocol.jobs import DoneReport
from node.execution.host.job_calls import JobCall
from node.execution.jobs.inspection import InspectedSink, InspectedStream, InspectJob
from node.features.targets.calls import EraseTargetJob, ListTargetsJob
from node.features.targets.inspection import InspectTargetsJob
from node.spec.targets import exceeds_max_failed
from plugins.catalog.traits import get_traits
from state import merge
from state.commands import AbandonRun, RetryRun
from state.facts import TargetTotals

FAILURES_PER_PAGE = 1000
MANY_FOLDERS = 100
"""From so many targets on, a copy into a folder names the way to write fewer files."""
ACCEPTED_WARNING = "earlier rows lack any accepted columns until they change; --reload fills those with a key"


class TargetCopier(Copier):
    """The copier of a task with `[targets]`."""

    async def _copy_streams(self) -> None:
        self._check_options()
        self._call.streams = await self._inspect_task(InspectJob())
        for sink in self._call.list_sinks():
            is_own = bool(sink.identity and sink.identity.request == self._call.node.request)
            sink.has_cursor = self._call.is_incremental and is_own
        obsolete = await self._settle_leftovers() if self._call.options.merged_tables else []
        if not self._call.options.full_refresh:
            self._confirmation.confirm_repeated_day()
        await self._confirmation.confirm_writes(replaces=self._call.options.full_refresh)

        is_first_copy = not any(sink.content.has_records for sink in self._call.list_sinks())
        self._call.streams = self._describe_whole_copy()
        await self._prepare_run()
        self._start_scheduling()
        task, code = await self._wait_for_run()

        self._call.run = ""  # a failed target keeps what it has committed
        self._outcome.code = ""
        if is_first_copy:
            self._suggest_one_result(task)
        await self._report_targets(task, code)
        if self._call.options.merged_tables:
            await self._finish_merge(obsolete)

    def _suggest_one_result(self, task: Task) -> None:
        count = sum(task.targets.states.values()) if task.targets else 0
        is_folder = get_traits(self._call.job.task.spec.sink[0]).is_file
        if is_folder and count >= MANY_FOLDERS and not (self._call.is_incremental or self._call.options.merged_tables):
            self.result.notes.append(
                "Each target has a folder of its own. For a few large files, copy into a new folder with "
                "--set targets.one_result=true"
            )

    def _check_options(self) -> None:
        if self._call.options.streams:
            raise UsageError("--stream cannot be used with targets; to refresh one of them, use --target ID")
        if self._call.options.reload and self._call.job.task.spec.sink[0].get("mode") == "append":
            raise UsageError("--reload: the sink appends, so its rows would be doubled; use --full-refresh")

    async def _inspect_task(self, call: InspectJob) -> list[InspectedStream]:
        inspection = InspectTargetsJob(targets=self._call.options.targets, count=call.count)
        return InspectTargetsJob.read_result(await self._ask_sink(inspection)).streams

    async def _ask_sink(self, call: JobCall[object]) -> DoneReport:
        if (report := await self._call.node.run_call(call)).state != "done":
            raise CopyFailed(report.error, report.code, fault=report.fault)
        return report

    async def _prepare_run(self) -> None:
        """Create or update the task, apply the options of this call, and start a run or resume the open one.

        Only an interrupted full copy of the same targets is resumed. It then skips the targets that it has published.
        """
        if (reader := self._call.node.find_task()) is None:
            await self._starter.submit_task()
        elif reader.effective.raw != self._call.job.task.data:
            await self._starter.replace_settings()

        job_options = self._call.node.job_options
        job_options.full_refresh = self._call.options.full_refresh
        job_options.targets = self._call.options.targets
        job_options.reload = self._call.options.reload
        job_options.accepts_new_columns = self._call.options.accept_new
        if self._call.options.accept_new:
            # With a state folder, the starter warns of the accepted columns by name. A new folder does not know them.
            keeps_earlier_rows = self._call.is_incremental and not self._call.options.full_refresh
            if reader is None and self._call.hides_fields and keeps_earlier_rows:
                self.result.warnings.append(ACCEPTED_WARNING)

        is_open = reader is not None and reader.describe_task().state not in TERMINAL
        # An open task has no request if its run has just ended, and the ledger has not recorded that end yet. Such a
        # run counts as resumed: the node only has to record its end, and this call reports its result.
        request = self._call.node.open_task().live_task.find_next_request()
        has_same_targets = request is None or request.targets == self._call.options.targets
        # An incremental copy needs no resuming, because each target continues from its cursor in the sink.
        reads_anew = self._call.is_incremental or self._call.options.full_refresh or self._call.options.reload
        self.result.resumed = is_open and has_same_targets and not reads_anew
        if not self.result.resumed:
            await self._starter.start_next_run()
        elif request:  # the node resumes this run by itself
            report = await self._ask_sink(InspectTargetsJob(compares_list=True))
            # The list has changed since the interruption. A run keeps its original list, but a retry reads it again.
            if InspectTargetsJob.read_result(report).has_new_list:
                retry = RetryRun(self._starter.name_run("retry"), request.run, request.targets)
                await self._call.node.write_commands([AbandonRun(request.run), retry])

    def _describe_whole_copy(self) -> list[InspectedStream]:
        """Return one stream that stands for all tables, because a run has counts only for all of them together."""
        table = {
            option: value.removesuffix(STREAM_PLACEHOLDER) if option == "path" else value
            for option, value in self._call.job.task.spec.sink[0].items()
            if value != STREAM_PLACEHOLDER
        }
        sink = InspectedSink(
            table=table, content=SinkContent(), identity=None,
            can_replace=True, can_upsert=False, keeps_rows=False, is_edited=False,
        )  # fmt: skip
        return [InspectedStream(name="", sinks=[sink])]

    async def _report_targets(self, task: Task, code: str) -> None:
        """Add the run to the result. Raises CopyFailed unless all targets of the present list were copied."""
        assert task.run is not None
        fact = merge.pick_run_fact(self._call.node.open_task().facts.runs[task.run.id].facts)
        totals = (fact and fact.totals.targets) or TargetTotals()
        failed = await self._list_failed_targets() if totals.failed else []
        # With `--target ID`, the totals also count the other targets, as their last run left them, so they are reduced
        # to the chosen ones. `listed` is 0 if the run has got no list of targets.
        if self._call.options.targets and totals.listed:
            chosen = len(self._call.options.targets)
            totals = replace(totals, listed=chosen, succeeded=chosen - len(failed), failed=len(failed))
        self.result.targets = totals.succeeded

        # If the run has failed because of its targets, their errors are reported below, in place of the run's error.
        # For the same reason, a run in which only some targets have failed is added without its `code`.
        if task.state != "failed" or not totals.failed:
            self._finish_run(task, code if task.state == "failed" else "")
        if totals.failed and (self._call.options.targets or exceeds_max_failed(self._call.job.task.spec, totals)):
            self._report_failures(totals, failed)
        elif totals.failed:
            self._summary.add_failed_targets(failed)
            self.result.warnings.append(
                f"{describe_failed_share(totals.failed, totals.listed)}, which targets.max_failed allows"
            )
        if totals.gone:
            self.result.notes.append(
                f"Gone from the source, and tried once a day: {format_count(totals.gone, 'target')}. Their rows stay."
            )
        # The list could not be read. The run has only warned of that, but the command reports it as its error.
        if totals.list_error:
            self.result.warnings = [text for text in self.result.warnings if not text.endswith(totals.list_error)]
            raise CopyFailed(f"the previous list of targets was used: {totals.list_error}", "targets")

    async def _settle_leftovers(self) -> list[str]:
        """Report the merged tables that are gone but have rows in the sink, or get the consent to erase these rows.

        Returns the tables to erase after the run.
        """
        options = self._call.options
        inspection = InspectTargetsJob.read_result(await self._ask_sink(InspectTargetsJob(lists_leftovers=True)))
        if not inspection.leftovers:
            return []
        rows = f"the rows of {abbreviate_names(inspection.leftovers)}, which --table no longer matches"

        if options.full_refresh and not options.targets:
            if options.confirm:
                options.confirm([await self._describe_erasure(inspection.leftovers, rows)], False)
            return inspection.leftovers

        text = f"still has {rows}; to remove them, add --full-refresh, or delete them from the sink by their {TARGET}"
        # A copy that adds rows may be meant to outlive its tables, so it warns only once.
        if self._call.job.adds_records and not inspection.has_new_leftovers:
            self.result.notes.append(f"The copy {text}.")
        else:
            self.result.warnings.append(f"the copy {text}")
        return []

    async def _describe_erasure(self, tables: list[str], rows: str) -> Loss:
        counts = Counter[str]()
        for table in tables:
            counts.update(EraseTargetJob.read_result(await self._ask_sink(EraseTargetJob(table, plan=True))).rows)
        return Loss(effect=f"the copy would delete {rows}", tables=tuple(+counts), rows=counts.total())

    async def _finish_merge(self, obsolete: list[str]) -> None:
        """Erase the `obsolete` tables and note the merge. Erasing comes last, so a failed run loses no rows."""
        for table in obsolete:
            await self._ask_sink(EraseTargetJob(table, plan=False))
        names = abbreviate_names(self._call.options.merged_tables)
        self.result.notes.append(f"Merged {names}. The column {TARGET} names the table of each row.")

    async def _list_failed_targets(self) -> list[TargetItem]:
        failed: list[TargetItem] = []
        while True:
            call = ListTargetsJob(state="failed", start=len(failed), limit=FAILURES_PER_PAGE)
            page = ListTargetsJob.read_result(await self._ask_sink(call))
            failed += page.items
            if not page.next:
                break
        chosen = self._call.options.targets
        return [target for target in failed if not chosen or target.id in chosen]

    def _report_failures(self, totals: TargetTotals, failed: list[TargetItem]) -> None:
        errors = {target.id: target.error or "" for target in failed}
        # If all targets need the same remedy, one call without `--target` applies it.
        general = {name: error.replace(format_target_option(name), "") for name, error in errors.items()}
        if totals.failed == totals.listed > 1 and len(set(general.values())) == 1:
            errors = general
        self._summary.add_failed_targets([replace(target, error=errors[target.id]) for target in failed])
        text = describe_failed_share(totals.failed, totals.listed)

        is_refused = any(target.fault and target.fault.code == "credentials" for target in failed)
        if is_refused:
            sources = describe_password_sources(str(self._call.job.task.spec.source.get("url")))
            if sources:
                text += f"; {sources}"
        raise CopyFailed(text, "targets")
