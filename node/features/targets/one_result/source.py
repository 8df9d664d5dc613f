"""The source of a task whose targets are written as one result.

Targets end in any order, so a position names those that have ended: `{"done": 3, "bits": BITMAP}`. The bits number the
targets of the shard host by host. Each host is read in order, so the bitmap has only a few runs.
"""

import asyncio
import base64
import contextlib
import functools
import itertools
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

import msgspec
from msgspec.structs import replace
from pyroaring import BitMap

from collect_node._plugin.context import NO_CACHE, TARGET
from collect_node._plugin.notices import as_note
from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    PluginOptions,
    Position,
    Rejected,
    Schema,
    ShardPlan,
    Stream,
)
from collect_node.schema.spec import TaskSpec
from node.core.protocol.jobs import CONCURRENCY_HINT
from node.core.scheduling.run_start import SHARDS_PER_NODE
from node.execution.host.dead_letters import ReplaySource
from node.execution.host.one_result import OneResultSource
from node.execution.host.plugin_calls import TenantCache
from node.execution.host.plugins import JobPlugins
from node.features.targets.lists import read_targets
from node.features.targets.one_result.lists import (
    HostGroups,
    count_list_hosts,
    deal_targets,
    decode_target,
    group_by_host,
    load_part,
    store_part,
)
from node.features.targets.planning import LIST_TIMEOUT, MAX_SHARDS
from node.features.targets.queues import Attempt, HostCheck, TargetQueues
from node.features.targets.readers import TargetReader
from node.features.targets.references import ReferenceTargets
from node.features.targets.scope import TARGETS_PER_NODE
from node.features.targets.waiting import WaitPolicy, is_retry, report_wait
from node.spec.targets import Target, build_failed_entry, is_failed_entry, parse_failed_entry
from plugins.catalog.capabilities import VisitsSites
from plugins.shared.concurrency import cancel_and_wait, wait_for_event
from plugins.shared.tables.scopes import add_scope_to_key

MAX_RUNNING = 256
"""Targets that a shard reads at once, if they have many hosts."""
DEFAULT_PER_HOST = TARGETS_PER_NODE // SHARDS_PER_NODE
RATE_LIMITED_PER_HOST = 32
"""Targets of one host that a shard reads at once if a rate protects the host. So a slow API reaches that rate."""
BATCH_SECONDS = 0.5
"""For how long the results of targets are collected into one batch."""


class _Result(msgspec.Struct):
    """A target that has ended. `batch`: its rows, or its dead letter."""

    index: int
    id: str
    batch: Batch


class TargetsSource(OneResultSource):
    """The rows of all targets. `task`: the plugins of the job, whose spec has `[targets]`."""

    def __init__(self, task: JobPlugins) -> None:
        self.options = PluginOptions()
        self._task = task
        self._spec = spec = task.info.spec
        self._visits_sites = issubclass(task.info.registry.get_source(spec.source["plugin"]), VisitsSites)
        ask = task.process_host.ask
        self._cache = NO_CACHE if ask is None else TenantCache(ask, task.info.job.tenant, "")

    async def _read_list(self) -> list[Target]:
        async with asyncio.timeout(LIST_TIMEOUT):
            return await read_targets(self._task)

    async def describe_stream(self, name: str) -> Stream:
        """Return the key of the first target, after the column of its id."""
        if not self._task.info.registry.get_source(self._spec.source["plugin"]).describes_streams:
            return Stream(name=name)
        for target in await self._read_list():
            if not target.error:
                async with TargetReader(self._task).open_source(target) as source:
                    key = (await source.describe_stream(name)).schema.key
                return Stream(name=name, schema=replace(self.schema, key=add_scope_to_key(key, TARGET)))
        return Stream(name=name)

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        targets = await self._read_list()
        await TargetReader(self._task).refuse_own_tables([target for target in targets if not target.error])

        groups = group_by_host(self._spec.source, targets)
        if not groups:
            self._task.notices.report(as_note("the list of targets is empty, so nothing was changed"))
        count = min(request.hints.get("shards", 1), MAX_SHARDS)
        # Only the shard of a site knows when its last request was sent.
        parts = deal_targets(groups, count, keeps_hosts_whole=self._visits_sites)
        return [await store_part(self._cache, number, part, hosts=len(groups)) for number, part in enumerate(parts)]

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        batches = self._replay_letters(context) if self._task.info.job.replay else self._collect_shard(context)
        async with contextlib.aclosing(batches):
            async for batch in batches:
                yield batch

    async def _collect_shard(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        position = context.resume
        done = BitMap.deserialize(base64.b64decode(position["bits"])) if position else BitMap()
        groups = await load_part(self._cache, context.shard)
        hosts = count_list_hosts(context.shard, groups)

        async with contextlib.aclosing(self._read_targets(groups, done, context, hosts=hosts)) as rounds:
            async for results in rounds:
                for _, alike in itertools.groupby(results, lambda result: result.batch.schema):
                    ended = list(alike)
                    done.update([result.index for result in ended])
                    batch = self._merge_results(ended, position, _encode_position(done))
                    position = batch.end
                    yield batch

    async def _replay_letters(self, context: CollectContext) -> AsyncGenerator[Batch, None]:
        """Read the failed targets among the dead letters again. The other dead letters are rows, as in any replay."""
        replay = self._task.info.job.replay
        assert replay is not None
        targets = {
            number: parse_failed_entry(self._spec, record)
            for number, record in enumerate(replay.letters, 1)
            if is_failed_entry(record) and number > (context.resume or 0)
        }

        # Each letter is a batch of its own, in order. So all results are needed first.
        groups = group_by_host(self._spec.source, {target.id: target for target in targets.values()}.values())
        async with contextlib.aclosing(self._read_targets(groups, BitMap(), context, hosts=len(groups))) as rounds:
            results = {result.id: [result] async for ended in rounds for result in ended}

        rows = ReplaySource(replay.letters, replay.letter_types, self._task.info.stream)
        async for batch in rows.collect(context):
            if batch.end in targets:  # a target that has two letters gives its rows only once
                yield self._merge_results(results.pop(targets[batch.end].id, []), batch.start, batch.end)
            else:
                yield batch

    def _merge_results(self, results: Sequence[_Result], start: Position, end: Position) -> Batch:
        batches = [result.batch for result in results]
        return Batch(
            stream=self._task.info.stream,
            records=[record for batch in batches for record in batch.records],
            start=start,
            end=end,
            bytes=sum(batch.bytes for batch in batches),
            rejected=[rejected for batch in batches for rejected in batch.rejected],
            dropped=[dropped for batch in batches for dropped in batch.dropped],
            schema=batches[0].schema if batches else Schema(),
        )

    async def _read_targets(
        self, groups: HostGroups, done: BitMap, context: CollectContext, *, hosts: int
    ) -> AsyncGenerator[list[_Result], None]:
        """Read the targets that are not `done`, and yield those that have ended whenever a batch is due.

        `hosts`: their number in the whole list.
        """
        job = self._task.info.job
        places, per_host = self._count_places(context)
        bounds = itertools.pairwise(itertools.accumulate(map(len, groups), initial=0))
        indexes = (BitMap(range(*bound)) - done for bound in bounds)
        waits = WaitPolicy(self._spec.retry, hosts, job.run_policy.default_attempts)
        on_wait = functools.partial(report_wait, self._task.notices)
        queues = TargetQueues(indexes, waits, per_host=per_host, is_retry=is_retry(self._task.info), on_wait=on_wait)

        reader = TargetReader(self._task, connections=per_host * SHARDS_PER_NODE)
        references = ReferenceTargets(self._task, reader, waits)
        reading = _ShardReading(self._spec, list(itertools.chain(*groups)), queues, reader, references, context)

        try:
            while queues.open_targets or reading.results:
                yield await reading.read_round(places)
        finally:
            await cancel_and_wait(*reading.running)

    def _count_places(self, context: CollectContext) -> tuple[int, int]:
        """Return how many targets the shard reads at once: in all, and of one host."""
        limits = self._spec.limits
        share = context.request.hints.get(CONCURRENCY_HINT)
        if context.is_preview:
            return 1, 1
        if self._visits_sites:
            return share or MAX_RUNNING, self._spec.source.get("concurrency", DEFAULT_PER_HOST)
        if share:
            return share, share
        return MAX_RUNNING, RATE_LIMITED_PER_HOST if limits.rate or limits.rate_key else DEFAULT_PER_HOST


class _ShardReading:
    """The attempts that are `running`, and the `results` of the targets that have ended since the last round."""

    def __init__(
        self,
        spec: TaskSpec,
        targets: list[bytes],
        queues: TargetQueues,
        reader: TargetReader,
        references: ReferenceTargets,
        context: CollectContext,
    ) -> None:
        self._spec = spec
        self._targets = targets
        self._queues = queues
        self._reader = reader
        self._references = references
        self._context = context
        self.running: set[asyncio.Task[None]] = set()
        self.results: list[_Result] = []
        self._records = 0
        self._bytes = 0
        self._has_news = asyncio.Event()
        self._fault: BaseException | None = None

    async def read_round(self, places: int) -> list[_Result]:
        """Keep so many attempts running, until the results make a batch or all targets have ended."""
        due = time.monotonic() + BATCH_SECONDS
        while self._queues.open_targets and not self._is_batch_full():
            now = time.monotonic()
            if self.results and now >= due:
                break
            while len(self.running) < places and (attempt := self._queues.take_attempt(now)):
                work = self._run_check(attempt) if isinstance(attempt, HostCheck) else self._run_attempt(attempt)
                self.running.add(task := asyncio.create_task(work))
                task.add_done_callback(self._on_attempt_end)

            wakeup = min(self._queues.next_time if len(self.running) < places else math.inf, max(due, now + 0.1))
            await wait_for_event(self._has_news, wakeup - now)
            self._has_news.clear()
            if self._fault is not None:
                raise self._fault

        results = self.results
        self.results = []
        self._records = 0
        self._bytes = 0
        return results

    def _is_batch_full(self) -> bool:
        return self._records >= self._context.batch_records or self._bytes >= self._context.batch_bytes

    def _on_attempt_end(self, task: "asyncio.Task[None]") -> None:
        self.running.discard(task)
        self._has_news.set()
        if not task.cancelled():
            self._fault = self._fault or task.exception()

    async def _run_check(self, check: HostCheck) -> None:
        reference = None if check.reference is None else decode_target(self._targets[check.reference])
        verdict = await self._references.run_check(check, reference, decode_target(self._targets[check.failed]))
        self._queues.record_verdict(check, verdict, time.monotonic())

    async def _run_attempt(self, attempt: Attempt) -> None:
        target = decode_target(self._targets[attempt.index])
        outcome = attempt.refusal or await self._reader.read_target(target, self._context)
        if isinstance(outcome, Batch):
            await self._references.share_target(target)
            self._queues.record_success(attempt)
        elif self._queues.record_failure(attempt, outcome, time.monotonic()):
            letter = Rejected(build_failed_entry(self._spec, target), outcome.error, outcome.code)
            outcome = Batch("", [], None, None, rejected=[letter])
        else:
            return

        self.results.append(_Result(attempt.index, target.id, outcome))
        self._records += len(outcome.records) + len(outcome.rejected)
        self._bytes += outcome.bytes


def _encode_position(done: BitMap) -> Position:
    done.run_optimize()
    return {"done": len(done), "bits": base64.b64encode(done.serialize()).decode()}
