"""Reads one target to its end, with the ordinary plugin of its source."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.context import TARGET, Scope
from collect_node._plugin.data import SelectorMatches, list_batch_fields
from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import Batch, CollectContext, CollectError, Permanent, Retryable, Schema, ShardPlan, Source
from node.core.protocol.jobs import CONCURRENCY_HINT, LIST_HINT, NO_STEP, FailedReport
from node.core.protocol.run_notes import MATCHED, TRIED
from node.core.scheduling.circuit_breaker import CheckVerdict
from node.core.scheduling.health_checks import CHECK_TIMEOUT, can_repeat_request, judge_failed_check
from node.execution.host.plugins import JobPlugins, OwnTables, PluginAccess
from node.execution.host.records import close_stream
from node.execution.jobs.failures import build_failure_report
from node.execution.jobs.health_check import build_check_source, send_first_request
from node.execution.pipeline.transforms import check_batch_type
from node.execution.stages.scoping import add_scope
from node.features.targets.lists import render_spec
from node.features.targets.scope import build_page_hints, limit_target_rate
from node.spec.stream_sources import has_endpoints
from node.spec.targets import Target, has_variable_connection
from plugins.catalog.capabilities import VisitsSites
from plugins.catalog.traits import TRAITS
from plugins.shared.network.endpoint_errors import EndpointUnavailable
from plugins.shared.tables.scopes import is_scope_field

MAX_TARGET_BYTES = 64 << 20
"""The rows of a target wait in memory until it has ended."""
_ONLY_SHARD = ShardPlan(key="0")


class TargetReader:
    """Reads the targets of one job. `task`: its plugins. `connections`: how many a process may open to one host."""

    def __init__(self, task: JobPlugins, *, connections: int = 1) -> None:
        self._task = task
        self._connections = connections
        self._first: tuple[JobPlugins, PluginAccess] | None = None
        """The plugins of the first target, and what they may reach. That is the same for all others."""
        self._sites: dict[str, Any] = {}

    async def refuse_own_tables(self, targets: Sequence[Target]) -> None:
        """Raise OwnTables if a target has the address of a sink. Call it before an upsert can store the first rows.

        No database is asked, because some may be down. `open_source` does that, and so finds an alias.
        """
        if not TRAITS[self._task.info.source].has_dialect:  # a list of URLs may be very long
            return
        for target in targets:
            try:
                await self._check_sinks(self._derive_plugins(target), asks_databases=False)
            except CollectError as error:
                if _concerns_all_targets(error):  # any other one is reported when the target is read
                    raise

    async def _check_sinks(self, plugins: JobPlugins, *, asks_databases: bool) -> None:
        for index, sink in enumerate(plugins.info.spec.sink):
            if not plugins.info.is_sink_remote(index):
                await plugins.refuse_own_tables(sink, asks_databases=asks_databases)

    def _derive_plugins(self, target: Target, *, is_check: bool = False) -> JobPlugins:
        task = self._task
        spec = render_spec(task, target)
        spec.limits = replace(spec.limits, concurrency=self._connections)
        if is_check:
            spec.source = build_check_source(spec.source)
        hints = {"shards": 1, CONCURRENCY_HINT: 1, LIST_HINT: True, **build_page_hints(target)}
        job = replace(task.info.job, spec=msgspec.json.encode(spec), hints=hints, replay=None, stream=None)
        plugins = JobPlugins(job, task.process_host, task.credentials.used)
        plugins.notices = task.notices
        plugins.limiter = task.limiter
        plugins.budget = limit_target_rate(task)
        return plugins

    def open_source(self, target: Target) -> contextlib.AbstractAsyncContextManager[Source]:
        """Create the source of a target. Raises CollectError; see `_concerns_all_targets`."""
        return self._open_derived_source(self._derive_plugins(target))

    @contextlib.asynccontextmanager
    async def _open_derived_source(self, plugins: JobPlugins) -> AsyncIterator[Source]:
        if not has_variable_connection(self._task.info.spec.source):
            self._first = self._first or (plugins, await plugins.build_source_access())
            plugins.adopt_setup(*self._first)
        await self._check_sinks(plugins, asks_databases=True)

        async with plugins.open_source() as source:
            if isinstance(source, VisitsSites):
                source.join_list(self._sites)
            yield source

    async def read_target(self, target: Target, context: CollectContext) -> Batch | FailedReport:
        """Return all that a target has as one batch without positions, or else its error. `context`: of the shard."""
        task = self._task
        seconds = task.info.spec.limits.timeout
        try:
            async with task.process_host.running_targets.track_target(task.info, target.id):
                try:
                    async with asyncio.timeout(seconds):
                        return await self._read_past_doubt(target, context)
                except TimeoutError:
                    if seconds is None:
                        raise
                    raise Retryable(f"took longer than limits.timeout ({seconds:g} s)", code="timeout") from None
        except Exception as error:
            if _concerns_all_targets(error):
                raise
            return build_failure_report(error, NO_STEP, task)

    async def _read_past_doubt(self, target: Target, context: CollectContext) -> Batch:
        """Read a target, and once more after a doubt. No sink has seen its rows, so only its request must be safe."""
        try:
            return await self._read_once(target, context)
        except Doubt:
            spec = self._task.info.spec
            if not (TRAITS[self._task.info.source].is_api and can_repeat_request(spec)):
                raise
        return await self._read_once(target, context)

    async def _read_once(self, target: Target, context: CollectContext) -> Batch:
        async with self.open_source(target) as source:
            batches = await self._read_batches(source, context)
            self._report_selectors(source.list_selector_matches())
            return _join_batches(batches, target)

    async def check_health(self, target: Target) -> CheckVerdict:
        """Send the first request of a target that has worked again, to see whether its host is up."""
        try:
            plugins = self._derive_plugins(target, is_check=True)
            if has_endpoints(plugins.info.spec) or not can_repeat_request(plugins.info.spec):
                return CheckVerdict.UNKNOWN
            async with asyncio.timeout(CHECK_TIMEOUT), self._open_derived_source(plugins) as source:
                await send_first_request(plugins, source)
        except TimeoutError:
            return CheckVerdict.DOWN
        except Exception as error:
            if _concerns_all_targets(error):
                raise
            return judge_failed_check(build_failure_report(error, NO_STEP, self._task))
        return CheckVerdict.UP

    def _report_selectors(self, selectors: Sequence[SelectorMatches]) -> None:
        for each in selectors:
            if each.tried and not each.optional:
                text = f"{each.name} = {each.selector!r}"
                self._task.notices.add_note(TRIED, [text])
                if each.hits:
                    self._task.notices.add_note(MATCHED, [text])

    async def _read_batches(self, source: Source, context: CollectContext) -> list[Batch]:
        request = replace(context.request, hints={"shards": 1}, schema=Schema(), source_state={})
        plans: Sequence[ShardPlan] = [_ONLY_SHARD]
        if source.sharded:
            plans = await source.plan(request)
            request = replace(request, schema=source.schema)

        batches = []
        size = 0
        for plan in plans:
            stream = source.collect(
                replace(context, request=request, shard=plan, resume=None, interrupted=False, accepts_encoding="")
            )
            try:
                async for batch in stream:
                    check_batch_type(batch)
                    batches.append(batch)
                    if not source.writes_paths:  # downloads are not held in memory
                        size += batch.bytes
                    if size > MAX_TARGET_BYTES:
                        raise Permanent(
                            f"it has more than {MAX_TARGET_BYTES >> 20} MB, the most for a target of one result",
                            remedy="write into an SQL database or a folder, without targets.one_result",
                            code="target",
                        )
            finally:
                await close_stream(stream)
        return batches


def _concerns_all_targets(error: Exception) -> bool:
    """Check for an error that must fail the job. After any other one, the other targets continue."""
    if isinstance(error, EndpointUnavailable):
        return error.role == "sink"
    return isinstance(error, OwnTables)  # the rows of the others would replace those of this target


def _join_batches(batches: Sequence[Batch], target: Target) -> Batch:
    schemas = [batch.schema for batch in batches if batch.records]
    joined = Batch(
        stream="",
        records=[{**record} for batch in batches for record in batch.records],
        start=None,
        end=None,
        bytes=sum(batch.bytes for batch in batches),
        rejected=[rejected for batch in batches for rejected in batch.rejected],
        dropped=[dropped for batch in batches for dropped in batch.dropped],
        # If they differ, the sink takes the types from the values.
        schema=schemas[0] if schemas and all(schema == schemas[0] for schema in schemas) else Schema(),
    )
    for name in list_batch_fields(joined):
        if is_scope_field(name, TARGET):
            raise Permanent(f"it has a column {name}, but that name is needed for the id of the target", code="column")
    return add_scope(joined, Scope(TARGET, target.id))
