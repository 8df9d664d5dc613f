"""Stores and publishes a small run with one `RunCommit`, in a transaction that it may share with other runs.

The ordinary pipeline reads and transforms the run, but its row batches wait in memory until the source has ended. If
there are too many, if a commit is due, or if the sink declines, the sink is checked and opened after all, and gets the
rows as usual. Until then the shard assumes that the sink holds nothing of it. If an earlier attempt has committed,
this one starts over as after any `PositionMoved`.

Small tasks mostly need no pipeline at all; see `small_tasks`.

A run that needs a plan takes three jobs. If it is small, the job that plans runs its shard too. Should the sink
decline, that job drops the records, and the run continues as usual. `small_streams` does so for many streams at once.
"""

import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from collect_node._data import types
from collect_node._plugin.data import Bookmark, list_batch_fields
from collect_node.plugin import (
    Batch,
    Checkpoint,
    CollectError,
    Effect,
    PluginContext,
    PositionMoved,
    RunSummary,
    Sink,
    SinkHistory,
    Source,
    Transform,
    Verifiable,
    WritesFiles,
)
from node.core.protocol.jobs import SOURCE_FAILED_HINT, FixedPlan, JobCounts, JobKind
from node.core.protocol.run_notes import EMPTY
from node.execution.checks.checklist import check_finished_run
from node.execution.checks.subjects import FinishedRun
from node.execution.host.dead_letters import DeadLetters
from node.execution.host.fallbacks import report_unexpected_error
from node.execution.host.job_info import JobInfo
from node.execution.host.loop import JobControl
from node.execution.host.plugins import JobPlugins
from node.execution.jobs.commit_queue import queue_commit
from node.execution.pipeline.bookmarks import add_planned_notes, build_bookmark, get_draft
from node.execution.pipeline.mask_keys import bind_run_keys, bind_table_keys
from node.execution.pipeline.progress import FinalProgress, ShardProgress
from node.execution.pipeline.provenance import sweeps_by_keys
from node.execution.pipeline.sink_check import (
    accepts_history,
    encode_published_identity,
    needs_fingerprint,
    recover_sink_bindings,
    store_fingerprint,
    verify_sink,
)
from node.execution.pipeline.sinks import ShardSinks
from node.execution.pipeline.source import CreateSource, ShardSource
from node.execution.stages.assembly import build_pipeline
from node.spec.effective import deletes_rows
from node.spec.streams import has_placeholder
from plugins.catalog.capabilities import CommitsGroups, RunCommit, require_capability
from plugins.catalog.traits import get_traits
from plugins.shared.records.json_batches import to_json_batch
from state.facts import FIRST_RUN, merge_fields

MAX_RECORDS = 10_000
MAX_BYTES = 4 << 20
MAX_BATCHES = 20
"""The most records, bytes and row batches of a small run. A larger one gains little by sharing, and delays others."""
MAX_PLANNED_BYTES = 64 << 10
"""The largest source that is read while it is planned. It is read in vain if the sink declines."""
FALLBACK_EVENT = "a small run is copied step by step"

OfferCommit = Callable[[RunCommit], Awaitable[bool]]
"""A function that offers a whole run to a sink as one commit. It returns False if the sink declines."""


@contextlib.contextmanager
def fall_back_on_error(plugins: JobPlugins) -> Iterator[None]:
    """Log and suppress an error of a small run. The run is then copied like a large one, and reports it if it recurs.

    The text of the error is left out, because it may quote a value that the task masks.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001 -- one run's fault must not stop the others
        plugins.notices.log_event(
            FALLBACK_EVENT,
            stream=plugins.info.stream_name,
            error=error.code if isinstance(error, CollectError) else type(error).__name__,
            verbose=isinstance(error, _Declined),
        )
        if not isinstance(error, _Declined):
            report_unexpected_error(error, plugins.notices.log_event)


def find_group_sink(info: JobInfo) -> type[CommitsGroups] | None:
    """Return the class of the task's only sink, if it can commit groups on this node."""
    if len(info.spec.sink) != 1 or info.job.sink_nodes:
        return None
    sink = info.registry.get_sink(str(info.spec.sink[0]["plugin"]))
    if not issubclass(sink, CommitsGroups):
        return None
    if issubclass(sink, WritesFiles) and not _is_small_append(info):
        return None
    has_plan = info.job.key.kind != JobKind.SOLO or info.job.target
    return sink if sink.commits_plans or not has_plan else None


def _is_small_append(info: JobInfo) -> bool:
    """Check whether the job is a task's only run, and appends to a folder that many such tasks may share.

    A file sink takes only such jobs into a group commit.
    """
    job = info.job
    spec = info.spec
    table = spec.sink[0]
    if table.get("mode") != "append" or table.get("replace_by"):
        return False
    if job.run_policy.keeps_state_in_sink or job.site or info.stream_name or (spec.name and job.batch is None):
        return False
    runs_once = job.sink_run == FIRST_RUN and job.mode == "full" and not spec.is_recurring
    output = info.registry.locate_output(table)
    return runs_once and output is not None and output.folder == table["path"]


def stages_files(info: JobInfo) -> bool:
    """Check whether the job copies one of several streams to files that stay hidden until they are published.

    `commit_in_steps` can store such a stream, unless it is an upsert.
    """
    is_local = len(info.spec.sink) == 1 and not info.job.sink_nodes
    if not (is_local and info.stream_name):
        return False
    sink = info.registry.get_sink(str(info.spec.sink[0]["plugin"]))
    is_staged = issubclass(sink, WritesFiles) and sink.stages_runs and sink.effect is Effect.EXACTLY_ONCE
    return is_staged and info.build_sink_context(0).mode != "upsert"


def may_commit_at_once(info: JobInfo) -> bool:
    """Check whether the job's run may be stored and published with a single `RunCommit`, if it turns out to be small.

    The run must not have begun, its source must be readable again in case the sink declines, and it must write to one
    table or folder of a sink that supports this.
    """
    job = info.job
    has_sink = find_group_sink(info) or (job.key.kind == JobKind.PLAN and stages_files(info))
    if not has_sink or job.past is None or job.resume is not None or job.replay:
        return False
    if sweeps_by_keys(info, 0):  # the keys are compared between the last commit and the publication
        return False

    source = info.registry.get_source(info.source)
    expects_each_commit = source.acknowledges and not _may_call_function_again(info)
    is_repeatable = source.replayable and not (expects_each_commit or info.captures_changes)
    # A shared commit can apply `on_delete` only from the second run on, when the sink has its table of keys.
    needs_key_table = deletes_rows(info.spec.sink[0]) and not job.past.last_run
    return is_repeatable and not (needs_key_table or has_placeholder(info.spec.sink[0]))


def _may_call_function_again(info: JobInfo) -> bool:
    """Check whether the source may be read again even though it defines `acknowledge`.

    This is true for a target, and for a task's first full run of a Python function, whose source uses `acknowledge`
    only to time its commits. Other runs must ask the sink for the function's state before they call it. A command is
    excluded because it may be reading its caller's iterator, which cannot be read twice.
    """
    job = info.job
    if job.target:
        return True
    is_new_task = job.is_first_run and job.mode == "full" and not job.run_policy.keeps_state_in_sink
    return is_new_task and get_traits(info.spec.source).runs_function


def may_read_before_sink(info: JobInfo) -> bool:
    """Check whether a run that consists of one job may read its source before it opens its sink, to share a commit.

    It may not if an earlier attempt or run may have reached the sink. The sink may then be down or have the rows, and
    the read would be wasted. In a task batch, a task with committed rows has a position, which `may_commit_at_once`
    sees.
    """
    job = info.job
    is_in_task_batch = job.batch is not None and not job.target
    may_continue_run = bool(job.origin) and not is_in_task_batch
    has_left_sink_alone = job.attempt == 1 or SOURCE_FAILED_HINT in job.hints
    return has_left_sink_alone and not may_continue_run and may_commit_at_once(info)


def may_run_in_plan(info: JobInfo) -> bool:
    """Check whether the job that plans a small run may also read and commit it.

    It may not if the task has a rate limit or a timeout: for example, only a shard's job gets a share of the rate.
    Transforms with the user's code are allowed only for one of several streams, where `small_streams` takes
    precautions, and only in the first attempt, because the code may have crashed an earlier one.
    """
    limits = info.spec.limits
    has_limits = limits.rate or limits.rate_key or limits.timeout
    may_run_code = info.stream_name and info.job.attempt <= 1
    allows_transforms = bool(may_run_code) or not list_code_transforms(info)
    return allows_transforms and not has_limits and may_commit_at_once(info)


def list_code_transforms(info: JobInfo) -> list[type[Transform]]:
    """List the transforms of the job's own stream that run the user's code."""
    transforms = (info.registry.get_transform(str(table["plugin"])) for table in info.spec.transform)
    return [transform for transform in transforms if not transform.typed]


def is_small_source(info: JobInfo, source: Source) -> bool:
    """Check whether the job that has planned a single stream with this source should try `publish_plan`."""
    is_small = source.planned_bytes is not None and source.planned_bytes <= MAX_PLANNED_BYTES
    return is_small and not (info.spec.limits.shards or info.stream_name) and may_run_in_plan(info)


async def publish_plan(plugins: JobPlugins, plan: FixedPlan, control: JobControl) -> FinalProgress | None:
    """Read and publish the only shard of a plan with one commit, and return its final progress.

    Returns None if the sink has declined or an error occurred. The run then continues as usual.
    """
    encoded = plugins.info.checkpoints.encrypt(msgspec.to_builtins(plan))

    async def offer_commit(commit: RunCommit) -> bool:
        return await queue_commit(plugins.info, dataclasses.replace(commit, build_plan=lambda: encoded))

    progress = await run_planned_shard(derive_shard(plugins, plan), control, offer_commit)
    return progress.build_final_fields() if progress else None


def derive_shard(plugins: JobPlugins, plan: FixedPlan) -> JobPlugins:
    """Return the plugins that run the only shard of a plan within the planning job. It is allowed no dead letter."""
    job = add_planned_notes(plugins.info.job, plan)
    (shard,) = plan.shards
    key = replace(job.key, kind=JobKind.SHARD, shard=shard.key)
    return plugins.derive_plugins(replace(job, key=key, plan=shard, schema=plan.schema, notes={}, dead_budget=0))


async def run_planned_shard(
    shard: JobPlugins, control: JobControl, offer: OfferCommit, source: CreateSource | None = None
) -> ShardProgress | None:
    """Run a shard in the job that plans it. Returns None unless its commit was accepted."""
    reader = ShardSource(shard, source or shard.create_source)
    pipeline = build_pipeline(shard, control, lambda _: None, DeferredSinks(shard, offer), reader)
    try:
        with fall_back_on_error(shard):
            await pipeline.run()
    finally:
        await pipeline.close()
    return pipeline.progress if pipeline.done and pipeline.published else None


async def commit_in_steps(plugins: JobPlugins, commit: RunCommit) -> bool:
    """Store a `RunCommit` in a sink without group commits: commit the rows, then the plan, and publish them.

    Returns False after an error, or if the sink already has a plan or rows of this run. Rows that are left behind do no
    harm: no other plan has a shard with their key, so they count only if their plan is the first in the sink.
    """
    with fall_back_on_error(plugins):
        async with contextlib.AsyncExitStack() as stack:
            sink = await plugins.create_sink(0)
            stack.push_async_callback(sink.shutdown)
            shard = await plugins.create_sink(0)
            stack.push_async_callback(shard.shutdown)

            await verify_sink(plugins, 0, require_capability(sink, Verifiable))
            opened = [await sink.open(replace(commit.shard, shard="plan")), await shard.open(commit.shard)]
            if all(checkpoint.position is None for checkpoint in opened):
                for batch in commit.batches:
                    await shard.write(
                        batch if shard.typed else to_json_batch(batch, plugins.notices.count_changed_values)
                    )
                await shard.commit(None, commit.to)
                await sink.commit(None, Checkpoint(commit.build_plan()))
                await finish_steps(plugins, sink, commit.run)
                return True
    return False


async def finish_steps(plugins: JobPlugins, sink: Sink, run: RunSummary) -> None:
    """Publish a run that `commit_in_steps` has committed, and store the fingerprint of its rows if it needs one.

    A later attempt that finds the run's plan in the sink calls this again.
    """
    await sink.publish(run)
    if needs_fingerprint(plugins.info, 0):
        await store_fingerprint(plugins, 0, sink)


def is_small_run(batches: Sequence[Batch]) -> bool:
    records = size = 0
    for batch in batches:
        records += len(batch.records)
        size += batch.bytes
    return records <= MAX_RECORDS and len(batches) <= MAX_BATCHES and size <= MAX_BYTES


class HistoryCheck:
    """The callbacks of a `RunCommit`, which check a sink's history for a job, and build the identity to store."""

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self.needs_fingerprint = needs_fingerprint(plugins.info, 0)

    def accepts_history(self, history: SinkHistory, has_lost_rows: bool) -> bool:  # noqa: FBT001 -- a callback
        return accepts_history(self._plugins, history, has_lost_rows)

    def build_identity(self, fingerprint: str) -> str:
        return encode_published_identity(self._plugins, 0, fingerprint)


def build_run_commit(
    info: JobInfo,
    batches: Sequence[Batch],
    end: Checkpoint,
    *,
    sink: PluginContext,
    check: HistoryCheck,
    bookmark: Bookmark | None = None,
) -> RunCommit:
    """Build the commit of a whole run for the job's only sink, whose context is `sink`. `end` has the record count."""
    cipher = info.checkpoints
    shard = info.build_sink_context(0)
    return RunCommit(
        plugin=sink,
        shard=shard,
        batches=list(map(cipher.encrypt_batch, batches)),
        to=cipher.encrypt_checkpoint(Checkpoint(end.position, max_cursor=end.max_cursor)),
        run=info.build_summary(0, (shard.shard,), end.committed_records or 0, bookmark),
        is_full=info.job.mode == "full",
        needs_fingerprint=check.needs_fingerprint,
        accepts_history=check.accepts_history,
        build_identity=check.build_identity,
    )


def _list_null_fields(batch: Batch) -> list[str]:
    """List the fields of a non-empty row batch that have neither a declared type nor a value."""
    if not batch.records or batch.removes:
        return []

    declared = batch.schema.index_fields()
    untyped = [name for name in list_batch_fields(batch) if name not in declared or declared[name].type == types.NULL]
    if isinstance(batch.records, list):
        return [name for name in untyped if all(record.get(name) is None for record in batch.records)]
    return untyped


class _Declined(Exception):
    """Raised if the job that plans a run has read it, but cannot store it with one commit."""


class DeferredSinks(ShardSinks):
    """Holds back a shard's rows, and opens its only sink as late as possible.

    In a job that plans the run, `_Declined` is raised instead of opening the sink.
    """

    def __init__(self, plugins: JobPlugins, offer: OfferCommit) -> None:
        super().__init__(plugins)
        self._offer = offer
        self._held: list[tuple[Batch, DeadLetters]] | None = []
        """The row batches that the sink has not seen yet. None if the sink is open, or the run is published."""
        self._refused = 0
        """The number of held records that the sink has refused, and that the shard still counts as written."""

    async def open(self) -> None:
        if self._held is None:
            await super().open()
            return
        self.opened_at = Checkpoint(committed_records=0)
        await self._create_sink(0)
        await recover_sink_bindings(self._plugins)
        bind_run_keys(self._plugins)
        bind_table_keys(self._plugins)

    async def write(self, batch: Batch, letters: DeadLetters) -> int:
        if not is_small_run([batch, *(held for held, _ in self._held or ())]):
            await self._open_late()
        if self._held is None:
            return await super().write(batch, letters)
        if versions := self._sinks[0].versions:
            batch = await versions.drop_older_records(batch)
        self._held.append((batch, letters))
        return len(batch.records)

    async def remove_rows(self, indexes: Sequence[int], removal: Batch | None) -> None:
        if removal and (self._sinks[0].versions or not self._sinks[0].plugin.removes_rows):
            await self._open_late()
        if removal and self._held is not None:
            self._held.append((removal, DeadLetters("", secrets=set())))
        else:
            await super().remove_rows(indexes, removal)

    async def commit(self, to: Checkpoint | None, on_refused: Callable[[int], Awaitable[None]]) -> None:
        await self._open_late()
        if refused := self._refused:
            self._refused = 0
            await on_refused(refused)
        await super().commit(to, on_refused)

    async def finish_run(self, to: Checkpoint, records: int | None) -> None:
        notices = self._plugins.notices.pending
        changed = notices.changed
        if self._held is not None and records is not None and await self._offer_run(to, records):
            self._sinks[0].position = to.position
            self._held = None
            self.published = True
        else:
            notices.changed = changed  # the sink counts them again
            await self._open_late()

    async def _offer_run(self, to: Checkpoint, records: int) -> bool:
        """Offer the held row batches as one commit that also publishes the run. Returns whether it was stored."""
        plugins = self._plugins
        sink = self._sinks[0]
        self.step = sink.step
        try:
            await check_finished_run(FinishedRun(plugins, JobCounts(written=records)))
        except CollectError:
            return False

        self._remember_empty_fields()
        batches = [batch for batch, _ in self._held or ()]
        end = Checkpoint(to.position, records, to.max_cursor)
        commit = build_run_commit(
            plugins.info,
            batches,
            end,
            sink=sink.plugin.context,
            check=HistoryCheck(plugins),
            bookmark=build_bookmark(plugins, end),
        )
        return await self._offer(commit)

    def _remember_empty_fields(self) -> None:
        """Put the fields without a value into the bookmark, which is built before the sink can report them."""
        plugins = self._plugins
        if get_draft(plugins.info.job) is None:
            return

        names = [name for batch, _ in self._held or () for name in _list_null_fields(batch)]
        if names:
            plugins.new_fields = merge_fields(plugins.new_fields, {plugins.info.stream_name + EMPTY: names})

    async def _open_late(self) -> None:
        """Check and open the sink, and give it the held rows. Raises PositionMoved if it has some already."""
        if (held := self._held) is None:
            return
        if self._plugins.info.job.key.kind != JobKind.SOLO:
            raise _Declined

        self._held = None
        await self._open_sink(0)
        if self.opened_at.position is not None:
            raise PositionMoved(self.opened_at.position)

        sink = self._sinks[0]
        versions = sink.versions
        sink.versions = None  # the batches have passed it
        for batch, letters in held:
            counted = 0 if batch.removes else len(batch.records)
            self._refused += counted - await super().write(batch, letters)
        sink.versions = versions
