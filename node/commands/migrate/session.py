"""One call of `collect migrate`: decides what it does, reports the outcome, and chooses the exit code."""

import asyncio
import contextlib
import tempfile
import time
from pathlib import Path

import msgspec

from collect_node._plugin.remedies import use_wording
from collect_node._plugin.time_zones import UTC
from collect_node.platform.loops import run_standard_loop
from collect_node.plugin import CollectError, Retryable
from collect_node.schema.losses import Loss
from node.base.logs import keep_only_critical_logs
from node.base.tuning import tune_arrow
from node.commands.copy.messages import ARGUMENT_WORDING, CopyFailed, format_message
from node.commands.copy.session import run_until_signal
from node.commands.migrate.databases import cleanup
from node.commands.migrate.databases.record import MigrationRecord, MigrationReport, RecordTable, is_postgresql
from node.commands.migrate.databases.suspension import restore_rules, validate_rules
from node.commands.migrate.endpoints import Endpoints, MigrationArguments
from node.commands.migrate.engine import POLL_SECONDS, CopyEngine
from node.commands.migrate.migrator import Migrator, validates_later
from node.commands.migrate.old_records import adopt_time_zone, describe_used_zones
from node.commands.migrate.planning import list_replaced_rows, plan_migration, save_omitted_objects, save_text
from node.commands.migrate.report import print_plan, print_verdict
from node.commands.migrate.structure.plan import Finding
from node.commands.migrate.structure.sink_sequences import advance_sink_sequences
from node.commands.terminal.failures import FAILED, INTERRUPTED, OK, CommandError, UsageError
from node.commands.terminal.inputs import confirm_losses
from node.commands.terminal.output import print_result
from node.commands.terminal.status_line import print_event

LOCK_SECONDS = 3.0
"""How long to wait for the lock. The server needs a moment to notice that its last holder was killed."""
HANDOVER_SECONDS = 10.0
"""How long the record stays after the verdict for a command that has asked for the cut-over, but does not read it."""
MIGRATION_WORDING = ARGUMENT_WORDING | {
    "full-refresh": "give the migration up, and begin again",
    "source.publication": "add --publication collect",
    "table-retry": "",
}
MAX_RETRY_SECONDS = 30.0
"""The wait after a lost connection begins at one second, and doubles up to this."""
_VALIDATING = "Validating the foreign keys. The application can run meanwhile."


@use_wording(MIGRATION_WORDING)
def run_migration(arguments: MigrationArguments, output: str) -> int:
    """Run the command, print its report, and return the exit code."""
    tune_arrow()
    started = time.monotonic()
    session = MigrationSession(arguments, prints_text=output == "table")
    try:
        with keep_only_critical_logs():
            session.run()
        code = OK if session.report.has_passed or session.report.verdict in ("ready", "given up") else FAILED
    except (KeyboardInterrupt, asyncio.CancelledError):
        code = session.report_failure("interrupted", INTERRUPTED)
    except CommandError as error:
        code = session.report_failure(str(error), error.code)
    except (CollectError, OSError) as error:
        code = session.report_failure(str(error), FAILED)
    session.report.seconds = round(time.monotonic() - started, 3)
    if output == "json":
        print_result(session.report, [], "json")
    return code


class MigrationSession:
    """One invocation of `collect migrate`.

    `report` is complete when `run` returns.
    """

    _endpoints: Endpoints
    _records: RecordTable
    _lock: RecordTable

    def __init__(self, arguments: MigrationArguments, *, prints_text: bool) -> None:
        self._arguments = arguments
        self._prints_text = prints_text
        self._unfinished: MigrationRecord | None = None
        """The migration that stays in the sink if this call ends now."""
        self._retry_seconds = 0.0
        """The last wait before connecting again."""
        self._zone_notes: list[Finding] = []
        """Complete the verdict of a migration whose record names no time zone."""
        self.report = MigrationReport()

    def run(self) -> None:
        """Do what the arguments ask for. Raises CommandError and CollectError."""
        arguments = self._arguments
        with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
            self._endpoints = Endpoints(arguments, Path(scratch))
            is_plain_load = not (arguments.follow or arguments.cut_over or arguments.dry_run or arguments.give_up)
            if is_plain_load:
                stack.enter_context(self._endpoints.start_load_workers())
            run_standard_loop(run_until_signal(self._work_through_outages()))

    async def _work_through_outages(self) -> None:
        """With --follow, connect again after an outage."""
        while True:
            started = time.monotonic()
            try:
                return await self._connect_and_work()
            except Retryable as error:
                record = self._unfinished
                is_under_way = record is not None and not record.report
                if not (is_under_way and self._arguments.follow) or self._arguments.give_up:
                    raise
                print_event(f"retrying: {format_message(str(error))}")

            has_worked = time.monotonic() - started > MAX_RETRY_SECONDS
            self._retry_seconds = 1 if has_worked else min(2 * self._retry_seconds or 1, MAX_RETRY_SECONDS)
            await asyncio.sleep(self._retry_seconds)

    async def _connect_and_work(self) -> None:
        """Make one attempt. It continues the migration as a new call would, since nobody has watched meanwhile."""
        async with contextlib.aclosing(self._endpoints):
            await self._endpoints.connect()
            self._records = await RecordTable.locate(self._endpoints.sink)
            if self._arguments.dry_run:
                await self._show_plan()
            elif await self._lock_sink():
                try:
                    await self._work_on_migration()
                except CopyFailed as error:
                    # A copy of which only some tables have failed has no code.
                    is_lost = not error.reason and await self._endpoints.is_disconnected()
                    if is_lost or error.reason in ("unreachable", "busy"):
                        raise Retryable(str(error)) from None
                    raise

    def report_failure(self, message: str, code: int) -> int:
        """Print an error with the ways to go on, and return the exit code."""
        self.report.error = "\n".join(map(format_message, message.split("\n")))
        print_event(self.report.error)
        if self.report.has_passed:
            print_event("The verdict stands, but the clean-up is not complete. The same command continues it.")
            return code
        self.report.verdict = "failed"
        self._explain_next_steps()
        return code

    def _explain_next_steps(self) -> None:
        if (record := self._unfinished) is not None:
            print_event("The same command continues the migration, and --give-up ends it.")
            if record.followed_tables and is_postgresql(self._endpoints.source):
                print_event(f"Until then the source keeps its log for the slot {record.slot}, which can fill its disk.")

    async def _read_record(self) -> MigrationRecord | None:
        record = await self._records.read_record()
        if self._unfinished is not None and (record is None or record.id != self._unfinished.id):
            self._unfinished = None  # do not begin again: the application may be using the sink
            raise CommandError("another `collect migrate` has ended the migration meanwhile; see its output")
        if record is not None and record.source != self._endpoints.source.label:
            raise UsageError(f"the sink has an unfinished migration from {record.source}; name that as the source")

        stated = self._arguments.data_timezone
        recorded = record.time_zone if record else ""
        if stated and recorded and stated != recorded and not self._arguments.give_up:
            raise UsageError(
                f"--data-timezone is {stated}, but the unfinished migration converts times in {recorded}; "
                "leave the option out, or end the migration with --give-up and begin again"
            )
        return record

    async def _lock_sink(self) -> bool:
        """Take the lock, on a session of its own. Returns False if its holder has given a final verdict instead."""
        self._lock = RecordTable(await self._endpoints.keep_connection("sink"), self._records.schema)
        deadline = time.monotonic() + LOCK_SECONDS
        record = await self._read_record()
        earlier = record.report if record else None
        if record is not None and (self._arguments.cut_over or record.step == "clean up"):
            self._zone_notes = await describe_used_zones(self._endpoints, record)

        has_asked = False
        while True:
            is_locked = await self._lock.try_lock()
            if is_locked and not has_asked:
                break

            # With --cut-over, the holder is asked to cut over. It may have given its verdict just before it ended.
            record = await self._read_record() if self._arguments.cut_over else None
            if record is not None and record.report != earlier and await self._adopt_verdict(record):
                return False
            if is_locked:
                break

            if record is not None:
                await self._records.request_cutover()  # again, since a call that begins discards older requests
                has_asked = True
            elif not has_asked and time.monotonic() > deadline:
                if self._unfinished is not None:
                    raise Retryable("the sink is locked by another `collect migrate`, or by the lost connection")
                raise CommandError("another `collect migrate` is working on this sink; wait for it, or stop it")
            await asyncio.sleep(2 * POLL_SECONDS)
        return True

    async def _adopt_verdict(self, record: MigrationRecord) -> bool:
        """Show the verdict of another call at once. Returns False while there is none, or it can be overturned."""
        if record.report is None:
            return False

        is_validating = record.step == "clean up" and validates_later(record) and record.validation is None
        record.report.notes += self._zone_notes
        if self.report != record.report:
            self.report = record.report
            self._print_verdict()
            if is_validating:
                print_event(_VALIDATING)
        if is_validating:
            return False

        await self._records.withdraw_request()
        self._apply_validation(record)
        return True

    async def _show_plan(self) -> None:
        record = await self._read_record()
        if record is not None:
            print_event(f"This is the plan of an unfinished migration, whose next step is: {record.step}.")
            record.accept += self._arguments.accept
            if record.step != "clean up":
                await adopt_time_zone(self._endpoints, record, self._arguments.data_timezone or UTC)
        record = record or await plan_migration(self._endpoints, self._arguments)
        self._report_plan(record)
        if (file := self._arguments.script) is not None:
            omitted = "".join(f"-- {line}\n" for line in record.plan.format_omitted_objects().splitlines())
            save_text(file, record.plan.format_script() + omitted)

    def _report_plan(self, record: MigrationRecord) -> None:
        report = self.report
        self._describe_migration(record)
        report.problems = record.list_open_findings()
        report.verdict = "not ready" if report.problems else "ready"
        if self._prints_text:
            print_plan(record, report, is_final=self._arguments.dry_run or bool(report.problems))

    def _describe_migration(self, record: MigrationRecord) -> None:
        loaded = {table.source for table in record.plan.tables}
        self.report.excluded = [name for name in self._endpoints.source_tables if name not in loaded]
        self.report.list_findings(record)

    async def _work_on_migration(self) -> None:
        """Begin, continue, finish or give up the migration, as its record and the arguments say."""
        record = await self._read_record()
        if record is None and self.report.has_passed:  # this call has missed the handover
            self.report.verdict = "failed"
            raise CommandError("the other `collect migrate` has ended; its output has the result of the validation")
        if record is None and self._arguments.give_up:
            await self._records.drop()
            print_event("The sink has no unfinished migration.")
            self.report.verdict = "given up"
            return

        if record is not None:
            self._unfinished = record
            self._describe_migration(record)
        else:
            record = await self._begin_migration()
            if record is None:  # the plan has open problems
                return

        with contextlib.closing(CopyEngine(record.id, self._endpoints.registry)) as engine:
            await engine.lock()
            await self._records.withdraw_request()
            if record.step == "clean up":
                await self._confirm_verdict(record, engine)
                await self._finish_migration(record, engine)
            elif self._arguments.give_up or record.step == "giving up":
                await self._give_up(record, engine)
            else:
                await self._continue_migration(record, engine)

    async def _confirm_verdict(self, record: MigrationRecord, engine: CopyEngine) -> None:
        """Print the verdict that an earlier call has stored, unless the source has changed since."""
        assert record.report is not None
        self.report = msgspec.structs.replace(record.report, verdict="failed")
        self.report.notes = [*self.report.notes, *self._zone_notes]
        migrator = Migrator(self._endpoints, self._records, record, engine, self.report)
        self.report.problems = await migrator.find_writes_since_verdict()
        self.report.verdict = "not safe to switch" if self.report.problems else record.best_verdict
        self._print_verdict()

    async def _begin_migration(self) -> MigrationRecord | None:
        """Plan, ask and store the record. Returns None if the plan has open problems."""
        if self._arguments.cut_over:
            raise UsageError("the sink has no unfinished migration to cut over; begin one with --follow")
        record = await plan_migration(self._endpoints, self._arguments)
        self.report.omitted_objects_file = save_omitted_objects(record)
        self._report_plan(record)
        if self.report.problems:
            return None

        confirm_losses(await list_replaced_rows(self._records.db, record), yes=self._arguments.yes)
        await self._records.create()
        await self._records.write_record(record)
        self._unfinished = record
        return record

    async def _continue_migration(self, record: MigrationRecord, engine: CopyEngine) -> None:
        arguments = self._arguments
        is_same = arguments.follow == record.follow and set(arguments.exclude) == set(record.exclude)
        is_plain_cutover = arguments.cut_over and not arguments.exclude
        if not (is_same or is_plain_cutover):
            flags = ["--follow"] if record.follow else []
            options = " ".join(flags + [f"--exclude {name}" for name in record.exclude])
            raise UsageError(f"the unfinished migration was begun with {options or 'neither --follow nor --exclude'}")

        record.accept = list(dict.fromkeys([*record.accept, *arguments.accept]))
        advance_sink_sequences(self._records.db, record.plan, arguments.advance_sequence)
        await adopt_time_zone(self._endpoints, record, self._arguments.data_timezone or UTC)
        if record.stale:
            self._plan_reload(record)
        record.report = None
        await self._records.write_record(record)

        await Migrator(self._endpoints, self._records, record, engine, self.report).reach_verdict(
            self._lock, has_stopped=arguments.cut_over
        )
        self._print_verdict()
        if record.step == "clean up":
            await self._finish_migration(record, engine)
        else:
            await self._hand_over_verdict()
            self._explain_next_steps()

    def _plan_reload(self, record: MigrationRecord) -> None:
        """Let the migration load its stale tables again.

        The user is asked, because somebody may have begun to use the sink although the verdict was against it.
        """
        followed = record.followed_tables
        tables = tuple(dict.fromkeys([*record.stale, *followed]))
        effect = "the migration would load tables again, and replace the rows that the sink has"
        confirm_losses([Loss(effect=effect, tables=tables)], yes=self._arguments.yes)
        record.unloaded = [name for name in record.stale if name not in followed]
        record.stale = []
        record.loads += 1
        record.step = "load"

    def _print_verdict(self) -> None:
        if self._prints_text:
            print_verdict(self.report)

    async def _hand_over_verdict(self) -> None:
        deadline = time.monotonic() + HANDOVER_SECONDS
        while await self._records.is_cutover_requested() and time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)

    async def _finish_migration(self, record: MigrationRecord, engine: CopyEngine) -> None:
        """Clean up after "safe to switch". The application may already be using the sink."""
        if validates_later(record):
            print_event(_VALIDATING)
            migrator = Migrator(self._endpoints, self._records, record, engine, self.report)
            record.validation = await migrator.validate_keys()
            await self._records.write_record(record)
            self._apply_validation(record)
        await self._hand_over_verdict()
        await self._remove_traces(record, engine)

    def _apply_validation(self, record: MigrationRecord) -> None:
        if record.validation:
            self.report.verdict = "not safe to switch"
            self.report.problems = record.validation
            print_event("The validation has failed, which overturns the verdict.")
            self._print_verdict()

    async def _give_up(self, record: MigrationRecord, engine: CopyEngine) -> None:
        """Drop what the migration has created, or else a later one would take its tables for the application's."""
        sink = self._records.db
        if created := await cleanup.list_created_objects(sink, record):
            effect = "giving up would drop what the migration has created in the sink"
            names = tuple(map(cleanup.name_dropped_object, created))
            confirm_losses([Loss(effect=effect, tables=names)], yes=self._arguments.yes)

        record.step = "giving up"
        await self._records.write_record(record)
        await cleanup.release_source(self._endpoints.source, record)

        if record.plan.route == "prepared":
            await restore_rules(sink, record)
            self.report.problems = await validate_rules(sink, record)
        await cleanup.remove_state_tables(self._records)  # a staging table may use the created types
        for statement in await cleanup.drop_objects(sink, created):
            print_event(f"{cleanup.name_dropped_object(statement)} stays, because objects of others need it.")

        await self._remove_traces(record, engine)
        self.report.verdict = "given up"
        self._print_verdict()

    async def _remove_traces(self, record: MigrationRecord, engine: CopyEngine) -> None:
        await cleanup.remove_state_tables(self._records)
        engine.remove_state()
        await cleanup.release_source(self._endpoints.source, record)
        await self._records.drop()
        self._unfinished = None
