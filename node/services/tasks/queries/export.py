"""Streams the published rows of a task as bytes. A node that has the sink's folder reads them in chunks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

import msgspec
from aiohttp import web

from collect_node._plugin.data import ExportPiece
from collect_node.platform import find_isolation_problem
from collect_node.plugin import Permanent
from collect_node.schema.access import TenantPolicy
from collect_node.schema.spec import PluginTable, TaskSpec
from collect_node.schema.tasks import Task
from gossip.identity import NodeId
from node.api.response import BYTES, respond_stream
from node.api.route import get
from node.api.signature import Param
from node.base.calls import Call, handles
from node.base.problems import build_refusal
from node.execution.host.change_rules import locate_change_sink
from node.execution.host.roots import FolderRoots
from node.execution.host.sandbox import build_tenant_roots
from node.runtime.calls import NoAnswer, Rpc
from node.services.tasks.queries.read import ReadPlacement, TaskPlacement
from node.services.tasks.queries.site_summaries import build_site_refusal
from node.services.tasks.storage.replicas import CALL_TIMEOUT, READ_TASK, PathTask, Replicas
from node.spec.streams import fill_stream_name, has_placeholder, narrow_spec
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.files.outputs import FormulaEscaper, is_compressed_output
from plugins.no_source import NO_ROWS
from state.facts import StreamPlan


class ReadExportPiece(Call[ExportPiece], name="piece"):
    """Any node -> a node that has the sink's folder: read the bytes from `at`, a part of the manifest and an offset.

    `seen`: from the piece before, so that all pieces come from one result. `tenant`: the tenant of an isolated task.
    """

    path: str
    plugin: str
    at: tuple[int, int] = (0, 0)
    seen: str = ""
    tenant: str | None = None


@dataclass(eq=False, repr=False)
class TaskExports:
    tag = "tasks"

    registry: Registry
    rpc: Rpc
    replicas: Replicas

    @get("/v1/tasks/{id}/export", answer_media=(BYTES,), **READ_TASK)
    async def read_export(
        self,
        request: web.Request,
        task: PathTask,
        *,
        stream: Annotated[str, Param("The table, if the task has several.")] = "",
    ) -> web.StreamResponse:
        """Download the published rows as one file, in the format of the sink."""
        placement = await self.replicas.read_about(task, ReadPlacement, home_only=True)
        if "sites" in placement.task.spec:
            raise build_site_refusal("export its rows as one file", "read the sink directly")
        if placement.task.has_only_steps:
            raise build_refusal(409, "no-stream", NO_ROWS)
        if placement.task.targets:
            raise build_refusal(409, "targets", "the rows of targets cannot be exported; read the sink directly")
        return await respond_stream(request, stream_export(self.registry, placement, self._fetch_piece, stream), BYTES)

    async def _fetch_piece(self, node: NodeId, call: ReadExportPiece) -> ExportPiece:
        try:
            return await self.rpc.call_node(node, call, timeout=CALL_TIMEOUT)
        except NoAnswer as error:
            raise build_refusal(503, "no-answer", str(error)) from None


class Exporter:
    """Serves chunks of the files that are published below this node's roots."""

    def __init__(
        self, registry: Registry, roots: FolderRoots, policy_of: Callable[[str], TenantPolicy | None] = lambda _: None
    ) -> None:
        self._registry = registry
        self._roots = roots
        self._policy_of = policy_of

    @handles
    async def read_piece(self, call: ReadExportPiece) -> ExportPiece:
        roots = self._roots
        tenant = call.tenant
        if tenant:
            if problem := find_isolation_problem():
                raise build_refusal(409, "unsupported", problem)
            roots = build_tenant_roots(tenant, self._policy_of(tenant) or TenantPolicy(), roots)
        try:
            return self._registry.get_file_sink(call.plugin).export(roots, call.path, call.at, call.seen)
        except Permanent as error:
            raise build_refusal(409, error.code, str(error)) from None


def _list_stream_sinks(registry: Registry, task: Task, name: str) -> list[PluginTable]:
    """Return the sinks of one stream of the task. Raises Refused if it has several, and `name` is none of them."""
    streams = {stream.name: stream for stream in task.streams if stream.name}
    # With change data capture, only a `{stream}` in the place of a sink shows that there are several tables.
    if task.changes:
        spec = msgspec.convert(task.spec, TaskSpec)
        tables = [locate_change_sink(spec, table, registry) for table in narrow_spec(spec, None, registry).sink]
        has_several_tables = any(map(has_placeholder, tables))
        if bool(name) != has_several_tables:
            remedy = "a single table; leave out --stream" if name else "several tables; choose one with --stream"
            raise build_refusal(409, "no-stream", f"the task has {remedy}")
        return [fill_stream_name(table, name) for table in tables]

    if name not in streams and (name or streams):
        known = f"choose one with --stream: {', '.join(list(streams)[:50])}" if streams else "leave out --stream"
        what = f"no table {name!r}" if name else "several tables"
        raise build_refusal(409, "no-stream", f"the task has {what}; {known}")

    sinks: list[PluginTable] = task.spec["sink"]
    if not (name or any(map(has_placeholder, sinks))):
        return sinks
    plan = StreamPlan(name, streams[name].label or "") if name else None
    return narrow_spec(msgspec.convert(task.spec, TaskSpec), plan, registry).sink


async def stream_export(
    registry: Registry,
    placement: TaskPlacement,
    fetch_piece: Callable[[NodeId, ReadExportPiece], Awaitable[ExportPiece]],
    stream: str = "",
) -> AsyncIterator[bytes]:
    """Yield the bytes of the published file, from a node that can reach its folder."""
    sinks = _list_stream_sinks(registry, placement.task, stream)
    sink = next((sink for sink in sinks if registry.locate_output(sink)), None)
    if sink is None or "://" in sink["path"]:
        where = "where the sink put it" if sink is None else f"at {sink['path']}"
        raise build_refusal(
            409, "not-a-file", f"no sink of this task writes files below a root; read its result {where}"
        )
    output = registry.locate_output(sink)
    if output and output.export_obstacle:
        raise build_refusal(409, "not-one-file", output.export_obstacle)

    if placement.sink_nodes:
        nodes = placement.sink_nodes[sinks.index(sink)]
    else:
        nodes = [node.id for node in placement.nodes if node.eligible]
    if not nodes:
        raise build_refusal(503, "no-node", "no live node can reach the folder of this task")

    # The paths of an isolated task lie in the folders of its tenant.
    tenant = placement.task.tenant if placement.task.spec.get("isolated") else None
    escaper = _create_escaper(sink, output.example if output else "")
    piece = ExportPiece(b"", next=(0, 0))
    while piece.next is not None:
        call = ReadExportPiece(sink["path"], sink["plugin"], piece.next, piece.seen, tenant)
        piece = await fetch_piece(nodes[0], call)
        data = await asyncio.to_thread(escaper.feed, piece.data) if escaper else piece.data
        if data:
            yield data
    if escaper and (rest := escaper.finish()):
        yield rest


def _create_escaper(sink: PluginTable, file: str) -> FormulaEscaper | None:
    """Return what escapes the formulas in the export of a sink; None if its bytes are sent as they are.

    `file`: the path of a typical file of the sink.
    """
    if not get_traits(sink).escapes_formulas or sink.get("exact") or is_compressed_output(file):
        return None
    return FormulaEscaper(sink.get("delimiter", ","))
