"""Carries out the steps of a migration. The record in the sink names the next one, and each can be repeated.

Invariant: "safe to switch" is stored in the record before it is said. From then on the application may write to the
sink, so no later call loads anything. It only checks that the source has not changed since. The verdict
"rows equal" counts as the same.

What was compared is not stored, because nobody watches the databases between two calls. A call that continues the
migration takes the foreign keys and triggers out of force again, and compares all rows.
"""

import asyncio
import contextlib
import datetime as dt
import time
from collections.abc import AsyncIterator, Collection

from msgspec.structs import replace

from collect_node._plugin.changes import ChangePosition
from collect_node.plugin import CollectError, Permanent, ShardPlan
from collect_node.plurals import format_count
from node.commands.diff import open_diff_task
from node.commands.migrate.comparison import RELOAD_REMEDY, TableComparer
from node.commands.migrate.cutover import CONFIRMING_ROUNDS, PendingRows, compare_changes
from node.commands.migrate.databases import guards
from node.commands.migrate.databases.cleanup import list_created_objects
from node.commands.migrate.databases.record import (
    ComparedTable,
    MigrationRecord,
    MigrationReport,
    MigrationStep,
    RecordTable,
    is_postgresql,
)
from node.commands.migrate.databases.suspension import locate_loaded_table, restore_rules, suspend_rules, validate_rules
from node.commands.migrate.databases.watching import ChangedRows, ChecksumWatch, LogWatch, read_update_times
from node.commands.migrate.endpoints import Endpoints
from node.commands.migrate.engine import POLL_SECONDS, CopyEngine, MirrorProgress, RowsRefused
from node.commands.migrate.planning import choose_upserted_tables, require_same_structure
from node.commands.migrate.report import StepDisplay, listen_for_enter
from node.commands.migrate.structure.building import run_phase
from node.commands.migrate.structure.checking import check_structure
from node.commands.migrate.structure.inventory import choose_schema, quote_table
from node.commands.migrate.structure.plan import DdlStatement, Finding, Phase
from node.commands.migrate.structure.sequences import set_sequences
from node.commands.terminal.failures import CommandError
from node.commands.terminal.status_line import print_event
from node.spec.diff_tasks import Comparison
from plugins.sql.database import split_tables

SETTLE_SECONDS = 2.0
"""How often the changed rows are compared while the application runs. The cut-over has only the last ones left."""
STRUCTURE_SECONDS = 10.0
"""How often the schema of the source is read during that time."""


class Migrator:
    """One call that works on a migration. It holds the lock of `records`, and fills in the `report`."""

    def __init__(
        self,
        endpoints: Endpoints,
        records: RecordTable,
        record: MigrationRecord,
        engine: CopyEngine,
        report: MigrationReport,
    ) -> None:
        self._endpoints = endpoints
        self._source = endpoints.source
        self._sink = records.db
        self._records = records
        self._requests = records
        self._record = record
        self._plan = record.plan
        self._engine = engine
        self._report = report
        self._display = StepDisplay()
        self._watch: LogWatch | None = None
        self._stopped_at: float | None = None
        """When the user has said that the application has stopped."""

        # Checksums show the changes that no log of the source and no guard in the sink would show.
        unfollowed = [table.source for table in self._plan.tables if table.source not in record.followed_tables]
        schema = choose_schema(self._source)
        self._unfollowed = unfollowed
        self._source_checksums = ChecksumWatch(self._source, {name: (schema, name) for name in unfollowed})
        unguarded = () if is_postgresql(self._sink) else self._plan.tables
        places = {table.source: locate_loaded_table(self._sink, table) for table in unguarded}
        self._sink_checksums = ChecksumWatch(self._sink, places)

    async def reach_verdict(self, lock: RecordTable, *, has_stopped: bool) -> None:
        """Run the steps up to the verdict, and store it.

        `lock`: the session that holds the lock. It looks for the request to cut over, so that it is not idle for days.
        `has_stopped`: do not wait for that request.
        """
        record = self._record
        self._requests = lock
        self._stopped_at = time.monotonic() if has_stopped else None

        with self._display:
            await require_same_structure(self._source, record)
            if record.step == "prepare":
                self._display.begin_step("Preparing the sink")
                await self._run_phase("tables")
                record.created = await list_created_objects(self._sink, record)
                record.upserted = await choose_upserted_tables(self._source, self._sink, record)
                await self._advance("load")

            await suspend_rules(self._records, record)
            if record.step == "load":
                await self._load_tables()
                await self._advance("index")
            if record.step == "index":
                await self._build_indexes()
                await self._advance("compare")

            await guards.install_guards(self._records, self._plan.tables)
            async with contextlib.aclosing(contextlib.AsyncExitStack()) as stack:
                await self._store_verdict(await self._compare_and_cut_over(stack))

    async def _advance(self, step: MigrationStep) -> None:
        self._record.step = step
        await self._records.write_record(self._record)

    async def _run_phase(self, phase: Phase) -> None:
        total = sum(statement.phase == phase for statement in self._plan.statements)
        done = list[DdlStatement]()

        def count_statement(statement: DdlStatement) -> None:
            done.append(statement)
            self._display.show_status(f"{len(done):,} of {format_count(total, 'statement')}")

        await run_phase(self._endpoints.open_connection, self._plan, phase, on_done=count_statement)

    # ---- the load

    async def _load_tables(self) -> None:
        record = self._record
        followed = record.followed_tables
        self._display.begin_step(f"Loading {format_count(len(followed) + len(record.unloaded), 'table')}")
        if record.unloaded:
            await self._copy_unloaded_tables()
        if followed:
            async with self._follow_log() as mirror:
                pass  # building an index would hold up the changes, so they wait in the log
            if refusals := mirror.explain_refusals():
                record.loads += 1
                await self._records.write_record(record)
                raise CommandError(refusals)

    async def _copy_unloaded_tables(self) -> None:
        record = self._record
        job = self._endpoints.build_job(self._endpoints.format_copy(record, record.unloaded, record.upserted))
        try:
            await self._engine.copy_tables(job, f"load-{record.loads}", self._display.log_status)
        except RowsRefused:
            # Of two rows that conflict, the user may delete the one that was stored. Another upsert would keep it.
            if record.upserted:
                record.upserted = []
                record.loads += 1
                await self._records.write_record(record)
            raise

        record.unloaded = []
        record.upserted = []
        await self._records.write_record(record)

    @contextlib.asynccontextmanager
    async def _follow_log(self) -> AsyncIterator[MirrorProgress]:
        """Apply the changes during the block, which begins when all followed tables are loaded."""
        record = self._record
        job = self._endpoints.build_job(self._endpoints.format_follow(record))
        schema = self._endpoints.choose_sink_schema(record)
        async with self._engine.follow_log(job, f"changes-{record.loads}", sink=self._sink, schema=schema) as mirror:
            while not await mirror.refresh():
                states = mirror.position.tables.values()
                total = format_count(len(record.followed_tables), "table")
                loaded = f"{sum(not state.load for state in states):,} of {total}"
                self._display.show_status(f"{loaded}, {format_count(sum(state.records for state in states), 'row')}")
                await asyncio.sleep(2 * POLL_SECONDS)
            yield mirror

    async def _build_indexes(self) -> None:
        self._display.begin_step("Building indexes")
        await self._run_phase("indexes")

        analyze = "ANALYZE" if is_postgresql(self._sink) else "ANALYZE TABLE"
        quoted = [self._sink.quote_table(*locate_loaded_table(self._sink, table)) for table in self._plan.tables]
        for group in split_tables(quoted):
            await self._sink.execute(f"{analyze} {', '.join(group)}")

    # ---- the comparison and the cut-over

    async def _compare_and_cut_over(self, stack: contextlib.AsyncExitStack) -> list[Finding]:
        """Return what stands against the switch."""
        self._display.begin_step("Comparing all rows")
        job = self._endpoints.build_job(self._endpoints.format_comparison(self._record))
        build_plugins = await stack.enter_async_context(open_diff_task(job, Comparison(task="")))
        plugins = build_plugins(ShardPlan(key="0"))  # a plan would ask for each table whether the databases differ
        comparer = TableComparer(self._endpoints, plugins, self._plan.tables, self._display.count_rows)

        # Only the writes from here on count, because the comparison sees the earlier ones.
        await self._take_sink_writes()
        await self._source_checksums.take_changed_tables()
        problems = await compare_changes(comparer, ChangedRows(tables=set(self._unfollowed)))
        if self._record.follow:
            problems = await self._follow_until_cutover(stack, comparer, {item.subject for item in problems})
        if not problems:
            problems = await compare_changes(comparer, ChangedRows(tables=await self._take_sink_writes()))

        self._report.tables = [ComparedTable(name, rows) for name, rows in sorted(comparer.row_counts.items())]
        open_findings = self._list_open_findings(comparer)
        problems = problems or open_findings
        if problems:
            return [*problems, *await self._find_late_writes()]
        return await self._finish_structure()

    def _list_open_findings(self, comparer: TableComparer) -> list[Finding]:
        """Record the losses that the comparisons have found so far, and return those that are not accepted."""
        self._record.caveats = list(comparer.caveats.values())
        return self._record.list_open_findings()

    async def _take_sink_writes(self) -> set[str]:
        return await guards.take_foreign_writes(self._records) | await self._sink_checksums.take_changed_tables()

    async def _follow_until_cutover(
        self, stack: contextlib.AsyncExitStack, comparer: TableComparer, outdated: set[str]
    ) -> list[Finding]:
        """Compare, wait for the user, and compare what has changed. `outdated`: unfollowed tables that differ."""
        record = self._record
        pending = None
        changes = ChangedRows()
        async with contextlib.AsyncExitStack() as following:
            if record.followed_tables:
                watch = await self._start_watch(stack)
                update_times = await read_update_times(self._source)
                mirror = await following.enter_async_context(self._follow_log())
                stack.callback(_print_refusals, mirror)
                pending = PendingRows(comparer, watch, mirror)
                await pending.compare_all(record.followed_tables)

            if problems := await self._wait_for_cutover(comparer, pending):
                return problems

            self._display.begin_step("Cutting over")
            if pending is not None:
                changes = await pending.take_last_changes()
                for name, _ in (await read_update_times(self._source)).items() - update_times.items():
                    if name in record.followed_tables and name not in watch.logged_tables:
                        changes.add_table(name)  # a session may have turned its log off

        await require_same_structure(self._source, record)
        outdated = outdated | await self._source_checksums.take_changed_tables()
        if outdated:
            self._engine.remove_state("cutover")
            job = self._endpoints.build_job(self._endpoints.format_copy(record, outdated))
            await self._engine.copy_tables(job, "cutover", self._display.log_status)

        for name in outdated | await self._take_sink_writes():
            changes.add_table(name)
        return await compare_changes(comparer, changes)

    async def _start_watch(self, stack: contextlib.AsyncExitStack, position: ChangePosition | None = None) -> LogWatch:
        arguments = self._endpoints.format_follow(self._record, watches=position is None)
        source, context = await self._endpoints.create_log_source(arguments)
        self._watch = LogWatch(source, self._record.followed_tables)
        stack.push_async_callback(self._watch.close)
        await self._watch.start(context, position)
        return self._watch

    async def _wait_for_cutover(self, comparer: TableComparer, pending: PendingRows | None) -> list[Finding]:
        """Keep comparing the changed rows until the application has stopped.

        Returns early if rows differ or a loss is not accepted, so that nobody stops the application in vain.
        """
        if pending and self._stopped_at is None:
            for _ in range(CONFIRMING_ROUNDS):
                if problems := await pending.settle():
                    return problems
                if not pending.has_suspects:
                    break
        if self._stopped_at is not None:
            return []
        if problems := self._list_open_findings(comparer):
            return problems

        settled_at = described_at = time.monotonic()
        with listen_for_enter() as entered:
            self._display.announce_readiness()
            while not (entered.is_set() or await self._requests.is_cutover_requested()):
                await asyncio.sleep(2 * POLL_SECONDS)
                if time.monotonic() - described_at >= STRUCTURE_SECONDS:
                    await require_same_structure(self._source, self._record)
                    described_at = time.monotonic()
                if pending is not None and time.monotonic() - settled_at >= SETTLE_SECONDS:
                    if problems := await pending.settle() or self._list_open_findings(comparer):
                        return problems
                    self._display.show_status(await pending.describe_lag())
                    settled_at = time.monotonic()

        self._stopped_at = time.monotonic()
        return []

    async def _finish_structure(self) -> list[Finding]:
        """Put the rest of the structure in force, and check it. The look for late writes comes last."""
        self._display.begin_step("Setting sequences, foreign keys and triggers")
        await restore_rules(self._sink, self._record)
        await set_sequences(self._source, self._sink, self._plan)
        await self._run_phase("cutover")

        plan = self._plan
        problems = []
        if validates_later(self._record):
            expected = [
                replace(entry, is_in_force=False) if entry.kind == "foreign-key" else entry for entry in plan.expected
            ]
            plan = replace(plan, expected=expected)
        else:
            problems = await self.validate_keys()

        if not problems:
            await self._run_phase("finish")
            problems = await check_structure(self._source, self._sink, plan)

        await require_same_structure(self._source, self._record)
        for name in sorted(await guards.take_foreign_writes(self._records)):
            message = "somebody else has written to this table of the sink during the cut-over"
            problems.append(Finding("obstacle", "sink-write", name, message, "stop that, and repeat the command"))
        return [*problems, *await self._find_late_writes()]

    async def validate_keys(self) -> list[Finding]:
        """Check the loaded rows against the foreign keys."""
        problems = await validate_rules(self._sink, self._record)
        try:
            await self._run_phase("validation")
        except CollectError as error:
            if error.code != "refused":
                raise
            problems.append(Finding("obstacle", "orphans", "", str(error), "correct these rows"))
        return problems

    async def _find_late_writes(self) -> list[Finding]:
        """Find the sessions that are still writing to the source, and the tables that have changed meanwhile."""
        if self._record.follow and self._stopped_at is None:
            return []  # the application may still run

        remedy = "stop everything that writes to the source, and repeat the command"
        tables = [quote_table(self._source, table.source) for table in self._plan.tables]
        problems = [
            Finding(
                "obstacle", "open-transaction", str(other.process or ""), "this session has uncommitted writes", remedy
            )
            for other in await self._source.reader.find_open_transactions(tables)
            if other.writes
        ]
        self._report.as_of = dt.datetime.now(dt.UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
        return problems + await self._list_written_tables("after its last comparison began", remedy)

    async def _list_written_tables(self, since: str, remedy: str) -> list[Finding]:
        written = await self._source_checksums.take_changed_tables()
        if self._watch is not None:
            await self._watch.drain()
            written |= self._watch.changes.list_tables()
        message = f"the source has changed {since}"
        return [Finding("obstacle", "late-write", name, message, remedy) for name in sorted(written)]

    async def find_writes_since_verdict(self) -> list[Finding]:
        """Check that "safe to switch" still holds. An earlier call has stored it, and the user may not have seen it."""
        since = f"since the verdict of {self._report.as_of}"
        remedy = "unless the application has switched since then, migrate again"
        self._source_checksums.checksums = self._record.checksums
        try:
            async with contextlib.aclosing(contextlib.AsyncExitStack()) as stack:
                if self._record.position is not None:
                    await self._start_watch(stack, self._record.position)
                return await self._list_written_tables(since, remedy)
        except Permanent:
            return [Finding("obstacle", "late-write", "", f"the log no longer shows what has changed {since}", remedy)]

    async def _store_verdict(self, problems: Collection[Finding]) -> None:
        """Write the verdict to the record, and only then to the report; see the invariant of this module."""
        record = self._record
        report = self._report

        # A table that was written late is reported for that alone, and not also because its rows differ.
        written = {problem.subject for problem in problems if problem.kind == "late-write"}
        report.problems = [
            problem for problem in problems if not (problem.remedy == RELOAD_REMEDY and problem.subject in written)
        ]
        report.followed = bool(record.followed_tables)
        if record.follow and self._stopped_at is not None:
            report.pause_seconds = round(time.monotonic() - self._stopped_at, 3)

        # The next call loads these tables again.
        record.stale = sorted({problem.subject for problem in report.problems if problem.remedy == RELOAD_REMEDY})
        if not record.follow:
            record.stale = sorted({*record.stale, *written})

        if not problems:
            await guards.remove_guards(self._records)
            record.step = "clean up"
            record.checksums = self._source_checksums.checksums
            record.position = self._watch.export_position(record.slot) if self._watch else None

        report.list_findings(record)
        record.report = replace(report, verdict="not safe to switch" if problems else record.best_verdict)
        await self._records.write_record(record)
        report.verdict = record.report.verdict


def _print_refusals(mirror: MirrorProgress) -> None:
    if refusals := mirror.explain_refusals():
        print_event(refusals)


def validates_later(record: MigrationRecord) -> bool:
    """Check whether the foreign keys are validated after the verdict, so that the pause does not grow with the tables.

    The source has enforced the same keys on the same rows. The keys of a prepared sink may be others.
    """
    return record.follow and record.plan.route != "prepared"
