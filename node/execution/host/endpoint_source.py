"""Presents the endpoints of an API as one source with several streams; see `node.spec.stream_sources`.

Only jobs about the whole task need it, such as a plan or a preview. A shard gets the plugin of its endpoint directly.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from collect_node.plugin import (
    Batch,
    CollectContext,
    CollectRequest,
    Permanent,
    PluginOptions,
    ShardPlan,
    Source,
    Stream,
)
from node.core.protocol.streams import list_proven_plans
from node.execution.host.job_info import JobInfo
from node.execution.host.records import close_stream
from node.spec.connections import list_requests
from node.spec.stream_sources import build_stream_source, list_endpoint_names
from node.spec.streams import hash_stream_rules


class EndpointSource(Source[PluginOptions]):
    """Passes each call to the plugin of one endpoint, which `create_endpoint` makes from its name."""

    def __init__(self, info: JobInfo, create_endpoint: Callable[[str], Awaitable[Source]]) -> None:
        self.options = PluginOptions()
        self._info = info
        self._create_endpoint = create_endpoint
        self._endpoints: dict[str, Source] = {}
        self._has_signed_in = False
        self.earlier_plans = list_proven_plans(info.job.stream_states, info.job.generation)
        """The plans of earlier runs, which tell which endpoints have the cursor field.

        A job that only inspects the source gets no `Job.stream_states`, so it sets this attribute itself.
        """

    @staticmethod
    def has_streams(options: PluginOptions) -> bool:  # noqa: ARG004 -- the contract's
        return True

    async def list_streams(self) -> list[str]:
        return list_endpoint_names(self._info.spec)

    async def has_field(self, stream: Stream, field: str) -> bool:
        """Check whether the records of an endpoint have the task's cursor field. If that is unknown, assume they do.

        It requests a sample, unless the endpoint states its own cursor, an earlier run has found out, or a parent
        request is no GET and so may have side effects.
        """
        info = self._info
        name = stream.name
        _, *parents = list_requests(build_stream_source(info.spec, name))
        may_order_report = any(parent.get("method", "GET") != "GET" for parent in parents)
        if info.spec.streams[name].cursor or may_order_report:
            return True

        plan = self.earlier_plans.get(name)
        if plan and plan.rules_hash == hash_stream_rules(info.undated.spec, name, info.registry):
            if plan.cursor_field == field:
                return True
            if plan.missing_field == field:
                return False

        endpoint = await self.open_endpoint(name)
        try:
            (sample,) = await endpoint.discover()
        except Permanent:
            if "since" in endpoint.options.all_placeholders:  # the API may require it, and a sample has none
                return True
            raise
        columns = sample.schema.index_fields()
        return not columns or field in columns or field.partition(".")[0] in columns

    async def plan(self, request: CollectRequest) -> Sequence[ShardPlan]:
        endpoint = await self.open_endpoint(request.stream)
        # The shards start at the same moment, in several processes. They find this token in the cache.
        if endpoint.options.auth is not None and not self._has_signed_in:
            await endpoint.warm_up()
            self._has_signed_in = True
        return await endpoint.plan(request)

    async def collect(self, context: CollectContext) -> AsyncIterator[Batch]:
        batches = (await self.open_endpoint(context.request.stream)).collect(context)
        try:
            async for batch in batches:
                yield batch
        finally:
            await close_stream(batches)

    async def shutdown(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            for endpoint in self._endpoints.values():
                stack.push_async_callback(endpoint.shutdown)

    async def open_endpoint(self, name: str) -> Source:
        """Return the plugin of an endpoint. It is shut down with this source."""
        if name not in self._endpoints:
            self._endpoints[name] = await self._create_endpoint(name)
        return self._endpoints[name]
