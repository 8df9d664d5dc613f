"""Writes what a site delivers to the real sink. `deliveries` describes the protocol.

The receiver keeps no state. The identity in the sink names the site's newest run, and the position of that run is the
`Head`. A sink that is not `verifiable` can only be asked about the run that is being delivered.
"""

import asyncio
import contextlib

import msgspec
from msgspec.structs import replace

from collect_node._plugin.notices import as_warning
from collect_node._plugin.outcomes import LOST_ROWS
from collect_node._plugin.tables import choose_on_delete
from collect_node.plugin import (
    Checkpoint,
    Effect,
    Flushable,
    Permanent,
    Position,
    PositionMoved,
    Retryable,
    RunSummary,
    Sink,
    SinkContext,
    SinkHistory,
    TableError,
    Verifiable,
)
from collect_node.plurals import format_count
from node.core.protocol.jobs import NO_STEP, DeadLetter, JobReport, JobStep
from node.execution.host.dead_letters import DELETES_HELD_BACK, DeadLetters
from node.execution.host.job_calls import ReceiveJob
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.job import JobRun
from node.execution.pipeline.sink_check import describe_stale_rows, keeps_rows_in_refresh
from node.execution.pipeline.sink_inputs import describe_missing_rows
from node.execution.pipeline.sinks import ShardSink
from node.execution.remote import deliveries as wire
from node.execution.remote.streams import FrameReader, SessionEnd
from node.features.sites.jobs.mirrors import SiteMirrors
from node.features.sites.jobs.pacing import Pacer
from node.features.sites.jobs.rules import SiteRules, add_site, add_site_to_key
from node.features.sites.jobs.spool import Spool
from node.features.sites.jobs.stopped_tables import TableGate
from node.spec.effective import decode_spec, deletes_rows
from plugins.catalog.registry import format_plugin_error
from plugins.shared.encoding.batches import decode_site_batch
from plugins.shared.options.masking import mask_text
from plugins.shared.records.json_batches import to_json_batch
from plugins.shared.tables.scopes import make_scope_task_id
from state.facts import StreamPlan

MAX_UNCOMMITTED_WEIGHT = 512 << 20
"""The bytes of memory that the records of one commit may take, unless the sink can `flush`."""
_DATA_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)
"""What a sink raises for data that no source gives. Another attempt would fail in the same way."""
_FIELD_WEIGHT = 200
"""The bytes of memory that a field of a schema takes."""
_SHARD = "0"


class SiteIdentity(msgspec.Struct, frozen=True):
    """The run of a site that began last, as (generation, number), and the head and the published run at that time."""

    run: tuple[int, int] = (0, 0)
    head_run: tuple[int, int] = (0, 0)
    after: str = ""
    published: str = ""
    sequence: int = 0
    stopped: dict[str, wire.StoppedTable] = {}


class _SessionEnded(Exception):
    """The receiver has sent an answer after which the site must open a new session."""


def _format_run(number: int) -> str:
    return f"s{number:012d}"


def _parse_run(run: str) -> int:
    return int(run[1:]) if run[1:].isdecimal() else 0


def _decode_head(position: Position) -> wire.Head | None:
    return None if position is None else msgspec.convert(position, wire.Head)


def _mask_reason(letter: DeadLetter, secrets: frozenset[str]) -> DeadLetter:
    """Mask the secrets in the reason of a dead letter, unless the site has sent one of them itself.

    Masking would then tell the site that it has guessed a secret.
    """
    sent = f"{letter.stream} {letter.record}"
    return replace(letter, reason=mask_text(letter.reason, secrets)) if mask_text(sent, secrets) == sent else letter


async def receive_deliveries(run: JobRun) -> JobReport:
    """Handle a job of the kind "receive"."""
    receiver = DeliveryReceiver(run.plugins, run.control)
    run.step = run.plugins.info.name_sink_step(0)
    await receiver.run()
    return run.describe_success()


class DeliveryReceiver:
    """One session of a site. `plugins`: the plugins of the main mesh's task, with `Job.site`."""

    def __init__(self, plugins: JobPlugins, control: JobControl) -> None:
        info = plugins.info
        assert plugins.process_host.ask is not None
        reader = FrameReader[wire.SiteMessage](wire.SiteMessage, wire.MAX_FRAME_BYTES, is_trusted=False)
        self._session = SessionEnd(plugins.process_host.ask, control.wait_interruptibly, info.job.key.run, reader)
        self._task_plugins = plugins
        earlier_specs = [decode_spec(text.encode()) for text in ReceiveJob.from_job(info.job).earlier_specs]
        self._rules = SiteRules(info.spec, info.registry, earlier_specs)
        self._run: _ReceivedRun | None = None
        self._pacer = Pacer(info.job.site)

    async def run(self) -> None:
        """Serve the session until it ends. Raises the errors of the sink, and Permanent for what a site may not do."""
        try:
            with contextlib.suppress(_SessionEnded), self._pacer.take_part():
                while not isinstance(message := await self._session.receive(), wire.End | None):
                    await self._handle_message(message)
                    await asyncio.sleep(0)  # other sites share the event loop
        except PositionMoved:
            raise Retryable("another delivery of the site has written to the sink meanwhile", code="conflict") from None
        except TableError as error:
            raise (self._run.refuse_table(error) if self._run else error) from None
        except _DATA_ERRORS as error:
            raise Permanent(
                f"it cannot take what the site has sent ({format_plugin_error(error)})", code="malformed"
            ) from None
        finally:
            await self._close_run()
            await self._session.flush()

    async def _handle_message(self, message: wire.Begin | wire.Write | wire.Commit | wire.Publish) -> None:
        if isinstance(message, wire.Begin):
            await self._close_run()
            self._rules.check_run(message.run)
            self._run = _ReceivedRun(self._task_plugins, message, self._session, self._rules, self._pacer)
            await self._run.check_head()
            self._run.open_gate()
        elif self._run is None:
            raise Permanent("a delivery must begin with its run", code="malformed")
        elif isinstance(message, wire.Write):
            await self._run.write_batch(message)
        elif isinstance(message, wire.Commit):
            await self._run.commit(message)
        else:
            await self._run.publish(message)
            await self._close_run()

    async def _close_run(self) -> None:
        run = self._run
        self._run = None
        if run is not None:
            await run.close()


class _ReceivedRun:
    """The part of one run that arrives in one session."""

    def __init__(
        self,
        plugins: JobPlugins,
        begin: wire.Begin,
        session: SessionEnd[wire.SiteMessage],
        rules: SiteRules,
        pacer: Pacer,
    ) -> None:
        job = plugins.info.job
        run = begin.run
        self._begin = begin
        self._run = run
        self._session = session
        self._rules = rules
        self._pacer = pacer
        stream = StreamPlan(run.stream, label=run.label) if run.stream else None
        key = replace(job.key, task=make_scope_task_id(job.key.task, job.site), run=_format_run(run.number))
        self._plugins = plugins.derive_plugins(
            replace(job, key=key, stream=stream, mode=run.task_mode, generation=run.generation)
        )
        self._plugins.notices.key = job.key  # for logs and alerts
        self._context = replace(
            self._plugins.info.build_sink_context(0, shard=_SHARD),
            key=add_site_to_key(run.key),
            mode=run.mode,
            replaces=run.replaces,
            changes=run.changes,
            version_field=run.version_field,
        )
        errors = plugins.info.spec.errors
        self._letters = DeadLetters(_SHARD, secrets=frozenset(), allowed=errors.max, keep=errors.dead_letters)
        self._mirrors: SiteMirrors | None = None
        if run.changes and run.mode == "upsert":
            self._mirrors = SiteMirrors(self._plugins, lambda: self._head.refused, rules.selects_table)
            self._mirrors.counts.accepts_gap = begin.accepts
            self._mirrors.counts.is_refresh = begin.starts_generation
        self._sink: ShardSink | None = None
        self._head = wire.Head(id=begin.after)
        self._gate = TableGate({}, {}, rules.selects_table)
        self._identity: SiteIdentity | None = None
        """To be stored before the run is opened."""
        self._is_open = self._is_closed_for_commits = False
        self._may_have_stale_rows = False
        """The sink has rows of an earlier run that a refresh does not remove, as if that run was never published."""
        self._records = self._weight = 0
        self._spool: Spool | None = None
        """Set once the sink holds as much of a transaction as it can without a `flush`."""

    # ---- the head

    async def check_head(self) -> None:
        """End the session with a `Mismatch` unless the sink is where the site expects it."""
        plugin = await self._plugins.create_sink(0)
        spec = self._plugins.info.spec
        self._sink = ShardSink(
            plugin,
            JobStep("sink", spec.sink[0]["plugin"]),
            1 + len(spec.transform),
            None,
            report=self._plugins.notices.report,
        )
        self._sink.after_reject = self._pacer.end_step
        if isinstance(plugin, Verifiable):
            await self._check_history(plugin)
        elif not self._begin.only_checks:
            await self._check_position(plugin)

    async def _check_history(self, plugin: Verifiable) -> None:
        """Find the head in a sink that keeps a history, and end the session unless the run may continue there."""
        begin = self._begin
        run = self._run
        this = (self._run.generation, self._run.number)
        history = await plugin.read_history(self._context.task)
        identity = msgspec.json.decode(history.identity or "{}", type=SiteIdentity)
        published = (history.generation, _parse_run(history.run))
        head = await self._find_head(plugin, [identity.run, identity.head_run, published])
        earlier_run = identity.head_run[1] if identity.run == this else head.run
        follows_unpublished_run = run.mode == "upsert" and not history.run
        keeps_rows = follows_unpublished_run or keeps_rows_in_refresh(self._plugins.info, 0)
        self._may_have_stale_rows = bool(earlier_run) and keeps_rows

        newest = max(identity.run, published)
        has_begun_without_commit = identity.run == this and this != (head.generation, head.run)
        if has_begun_without_commit and (identity.after, identity.published) == (begin.after, history.run):
            # An earlier session has stored the identity of this run, but its first commit did not arrive.
            self._head = wire.Head(id=begin.after, sequence=identity.sequence, stopped=identity.stopped)
            self._head.mirrors = head.mirrors
            return

        # The site may go on if the sink has its last commit and publication, if it begins a generation that replaces
        # them, or if it `accepts` whatever the sink has. A run older than the sink's newest never may.
        starts_over = begin.starts_generation and run.generation > newest[0]
        continues = head.id == begin.after and published[1] >= begin.published
        if this < newest or not (continues or starts_over or begin.accepts):
            is_published = published >= (head.generation, head.run)
            self._session.send(wire.Mismatch(head, is_published, *newest, identity.after, identity.sequence))
            raise _SessionEnded

        if starts_over:
            head = replace(head, stopped={})
        self._head = head
        # A sink that stages a run would never show the commits that follow its publication.
        hides_commits = self._plugins.info.get_sink_traits(0).stages_runs and run.mode != "upsert" and not run.changes
        self._is_closed_for_commits = hides_commits and published == this
        if identity.run != this:
            head_run = (head.generation, head.run)
            self._identity = SiteIdentity(this, head_run, begin.after, history.run, head.sequence, head.stopped)
            await self._check_published(plugin, history)

    async def _find_head(self, plugin: Verifiable, runs: list[tuple[int, int]]) -> wire.Head:
        for generation, number in sorted({run for run in runs if run[1]}, reverse=True):
            context = replace(self._context, generation=generation, run=_format_run(number))
            if head := _decode_head((await plugin.verify_shards(context, [_SHARD], discard=False)).get(_SHARD)):
                return head
        return wire.Head()

    async def _check_published(self, plugin: Verifiable, history: SinkHistory) -> None:
        if self._run.task_mode != "full" and history.run and history.generation == self._run.generation:
            accepts = self._begin.accepts or self._context.consumed
            if missing := await plugin.verify_published(self._context.task, accept=accepts):
                if not (self._may_stop_tables and self._is_mirror):
                    raise Permanent(f"published rows are missing: {missing}", code="sink-behind")
                self._plugins.notices.report(LOST_ROWS.attach(describe_missing_rows(self._plugins.info, missing)))

    async def _check_position(self, plugin: Sink) -> None:
        begin = self._begin
        run = self._run
        if plugin.effect is Effect.AT_LEAST_ONCE:  # it stores no position
            return
        head = _decode_head((await self._open_sink()).position)
        if head:
            self._head = head
        is_expected = head.id == begin.after if head else begin.starts_run
        if not (is_expected or begin.accepts):
            self._end_with_mismatch(head or wire.Head(), is_published=True, newest=(run.generation, run.number))

    def _end_with_mismatch(self, head: wire.Head, *, is_published: bool, newest: tuple[int, int]) -> None:
        self._session.send(wire.Mismatch(head, is_published, *newest))
        raise _SessionEnded

    # ---- stopped tables

    @property
    def _is_mirror(self) -> bool:
        return (
            self._run.changes and self._run.mode == "upsert" and self._plugins.info.get_sink_traits(0).mirrors_changes
        )

    @property
    def _may_stop_tables(self) -> bool:
        """Whether the sink gets the changes of several tables, and remembers the head across runs."""
        spec = self._plugins.info.spec
        has_one_table = bool(spec.source.get("table") or spec.source.get("collection"))
        return self._run.changes and not has_one_table and self._plugins.info.get_sink_traits(0).has(Verifiable)

    def open_gate(self) -> None:
        """Set up the filter that leaves out the changes of stopped tables. Call it after `check_head`."""
        faults = self._begin.faults if self._may_stop_tables else {}
        self._gate = TableGate(self._head.stopped, faults, self._rules.accepts_table)
        if self._head.stopped:
            self._report_stopped_tables(self._head)

    def _report_stopped_tables(self, head: wire.Head) -> None:
        """Tell the site which tables are stopped.

        A table that an edit has removed stays stopped for the rest of the buffer, but is no longer a problem.
        """
        tables = {name: table for name, table in head.stopped.items() if self._rules.selects_table(name)}
        self._session.send(wire.StoppedTables(tables))

    def refuse_table(self, error: TableError) -> Permanent:
        """Tell the site if it can continue without a table. Returns the error that ends the session."""
        if not (self._run.changes and error.table):
            return error
        if not (self._may_stop_tables and self._rules.accepts_table(error.table)):
            return Permanent(
                f"table {error.table}: {error.narrow().message}", code=error.code, remedy=error.remedy_parts
            )
        on_delete = choose_on_delete(self._plugins.info.spec.sink[0].get("on_delete"), changes=True)
        is_exact = self._is_mirror and on_delete == "delete"
        self._session.send(wire.TableRefused(error.table, not (is_exact or self._gate.was_stopped(error.table))))
        return Permanent(str(error.narrow(at_site=True)), code=error.code, fault=error.to_fault())

    # ---- records

    async def _open_sink(self) -> ShardSink:
        assert self._sink is not None
        if not self._is_open:
            this = self._run.generation, self._run.number
            if self._is_closed_for_commits:
                self._end_with_mismatch(self._head, is_published=True, newest=this)
            if self._identity is not None and isinstance(self._sink.plugin, Verifiable):
                await self._sink.plugin.write_identity(self._context.task, msgspec.json.encode(self._identity).decode())
            self._sink.position = (await self._sink.plugin.open(self._context)).position
            self._is_open = True
            stored = _decode_head(self._sink.position)
            if stored is not None and isinstance(self._sink.plugin, Verifiable) and stored.id != self._head.id:
                raise PositionMoved(None)
        return self._sink

    async def write_batch(self, write: wire.Write) -> None:
        if self._spool is not None:
            self._spool.append_write(write)
        elif await self._write_to_sink(write):
            self._spool = Spool()

    async def _write_to_sink(self, write: wire.Write) -> bool:
        """Check a batch of the site and write it. Return whether the sink must be flushed before it takes more."""
        self._pacer.begin_step()
        batch, weight = decode_site_batch(write.batch, write.number)
        self._rules.check_batch(self._run, batch)
        if not self._gate.admit_batch(batch):
            await self._pacer.end_step()
            return False
        self._weight += weight + _FIELD_WEIGHT * (1 + len(batch.schema.fields))
        # `continues`: the next batch belongs to the same commit, as in a large transaction of the source.
        continues = batch.change is not None and batch.change.continues
        batch = add_site(self._rules.name_stream(self._run, batch), self._plugins.info.job.site)
        await self._pacer.end_step()

        sink = await self._open_sink()
        if self._mirrors is not None:
            await self._mirrors.record_batch(self._head, batch)
            if not continues:
                await self._mirrors.check_copies(self._head, self._gate.tables)

        self._pacer.begin_step()
        if not sink.plugin.typed:
            batch = to_json_batch(batch, self._plugins.notices.count_changed_values)
        self._records += await sink.write(batch, self._letters)
        await self._pacer.end_step()

        # An upsert may take a large transaction in parts. Otherwise the whole commit must fit into memory.
        if continues and self._run.mode == "upsert" and isinstance(sink.plugin, Flushable):
            return sink.plugin.needs_commit or self._weight > MAX_UNCOMMITTED_WEIGHT // 2
        if self._weight > MAX_UNCOMMITTED_WEIGHT:
            raise Permanent(
                f"a commit needs more than {MAX_UNCOMMITTED_WEIGHT:,} bytes; "
                "lower limits.batch_bytes, and run the task with --full-refresh for this site",
                code="malformed",
            )
        return False

    async def _write_spool(self, spool: Spool, sink: ShardSink) -> None:
        is_full = True
        self._spool = None
        with contextlib.closing(spool):
            for write in spool.iter_writes():
                if is_full:
                    while refused := await sink.commit(None):
                        self._records -= refused
                    self._weight = 0
                    if self._mirrors is not None:
                        self._mirrors.counts.record_flush()
                is_full = await self._write_to_sink(write)

    async def commit(self, commit: wire.Commit) -> None:
        """Commit the written batches with the new head, and confirm that to the site.

        A small commit that `may_wait` is left to the next one.
        """
        sink = await self._open_sink()
        run = self._run
        before = self._head
        # A swap makes the new load of a table visible, so its commit never waits.
        has_swaps = self._mirrors is not None and self._mirrors.has_swaps
        if self._spool is not None:
            await self._write_spool(self._spool, sink)
        elif commit.may_wait:
            is_due = sink.plugin.needs_commit or has_swaps or self._weight >= MAX_UNCOMMITTED_WEIGHT // 4
            if not is_due:
                return

        earlier = before if (before.generation, before.run) == (run.generation, run.number) else wire.Head()
        head = wire.Head(id=commit.id, sequence=before.sequence + 1, generation=run.generation, run=run.number)
        head.stopped = dict(self._gate.tables)
        if self._mirrors is not None:
            self._mirrors.prepare_commit(before)
            head = replace(head, mirrors=before.mirrors, checked_at=before.checked_at)

        # The sink may refuse records when it commits. They become dead letters, and the commit is repeated.
        while True:
            self._report_refusals(stops=sink.plugin.effect is Effect.EXACTLY_ONCE)
            head = replace(head, records=earlier.records + self._records, state=commit.state)
            head.refused = earlier.refused + len(self._letters.uncommitted)
            if not (refused := await sink.commit(Checkpoint(msgspec.to_builtins(head)))):
                break
            self._records -= refused

        self._gate.mark_committed()
        if head.stopped or before.stopped:
            self._report_stopped_tables(head)
        self._session.send(wire.Committed(head.id, head.sequence, len(self._letters.uncommitted)))
        self._head = head
        self._records = 0
        self._weight = 0
        self._letters.uncommitted = []
        await self._report_notices()
        await self._session.flush()

        # The counts of the mirrors that this commit has replaced are stored with a second commit.
        if self._mirrors is not None and self._mirrors.has_swaps:
            await self._mirrors.count_loaded_copies(head)
            await sink.commit(Checkpoint(msgspec.to_builtins(head)))

    def _report_refusals(self, *, stops: bool) -> None:
        """Send the new dead letters. They must be stored before the commit, unless the sink has the rest already."""
        excused = set(self._begin.excused)
        new = [letter for letter in self._letters.uncommitted if tuple(letter.position) not in excused]
        for letter in new:
            self._session.send(wire.Refusal(_mask_reason(letter, frozenset(self._plugins.credentials.secret_values))))
        if new and stops:
            raise _SessionEnded

    async def _report_notices(self) -> None:
        # The run has ended at the site, and cannot become "partial" any more.
        gaps = self._plugins.notices.take_new_gaps()
        for gap in gaps:
            await self._plugins.notices.raise_alert(f"site {self._plugins.info.job.site}: {gap}", critical=True)
        if notices := self._plugins.notices.take_notices():
            changed = [f"{reason} ({format_count(count, 'value')})" for reason, (count, *_) in notices.changed.items()]
            if text := "; ".join((*notices.warnings, *changed)):  # a site keeps only the last notice of a stream
                self._session.send(wire.SinkNotice(text, "; ".join(gaps)))

    async def publish(self, publish: wire.Publish) -> None:
        """Publish the run in the sink, and confirm that to the site."""
        assert self._sink is not None
        has_commit = self._head.run > 0 and self._head.run == self._run.number
        if isinstance(self._sink.plugin, Verifiable) and not has_commit:
            raise Permanent("a run must have a commit before it is published", code="malformed")

        await self.close()
        self._sink = ShardSink(await self._plugins.create_sink(0), NO_STEP, 0, None)
        summary = _summarize_run(self._context, self._head.records)
        # Dead letters, at the site or here, are absent from the run, but their rows must not be deleted for that.
        if (publish.holds_back_deletes or self._head.refused) and self._sweeps_absent_rows():
            self._plugins.notices.report(as_warning(DELETES_HELD_BACK))
            summary = replace(summary, replaces=False)
        run = self._run
        is_refresh = run.replaces and run.task_mode == "incremental" and not run.changes
        if is_refresh and self._may_have_stale_rows:
            self._plugins.notices.report(describe_stale_rows(self._plugins.info, 0))

        await self._sink.plugin.publish(summary)
        await self._report_notices()
        self._session.send(wire.Published(publish.id, bool(self._head.records)))

    def _sweeps_absent_rows(self) -> bool:
        run = self._run
        is_full_upsert = run.task_mode == "full" and run.replaces and run.mode == "upsert"
        return is_full_upsert and deletes_rows(self._plugins.info.spec.sink[0])

    async def close(self) -> None:
        if self._spool is not None:
            self._spool.close()
        sink = self._sink
        self._sink = None
        if sink is not None:
            with contextlib.suppress(Exception):  # nothing that is committed depends on it
                await self._plugins.shut_down(sink.plugin, sink.step)


def _summarize_run(context: SinkContext, records: int) -> RunSummary:
    return RunSummary(
        task=context.task,
        run=context.run,
        generation=context.generation,
        shards=(_SHARD,),
        records=records,
        replaces=context.replaces,
        key=context.key if context.mode == "upsert" else (),
    )
