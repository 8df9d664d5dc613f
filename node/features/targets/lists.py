"""Reads the list of a task's targets, and renders the task of one target with the credentials of this node."""

import asyncio
import contextlib
import re

import msgspec
from msgspec.structs import replace

from collect_node._plugin.notices import PLAIN_WARNING
from collect_node._plugin.remedies import use_source_key
from collect_node.plugin import CollectContext, Permanent
from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import PluginTable, TaskSpec
from node.core.protocol.jobs import Job, JobKey, JobKind
from node.execution.host.plugins import JobPlugins
from node.execution.host.records import close_stream
from node.execution.pipeline.transforms import check_batch_type
from node.spec.problems import suggest_closest_word
from node.spec.stream_sources import build_stream_source, has_endpoints, list_endpoint_names
from node.spec.target_templates import PLACEHOLDER, SourceRenderer, TemplateError
from node.spec.targets import (
    PAGE_END_FIELD,
    ListBuilder,
    Target,
    build_list_spec,
    build_targets,
    list_login_secrets,
    render_task,
)
from plugins.catalog.traits import TRAITS
from plugins.http.page_tasks import detects_next_page, find_page_ends, read_page_numbers
from plugins.shared.records.json_batches import to_json_batch

_HOST = re.compile(r"(?:[\w+.-]+://(?:[^/?#]*@)?(?:www\.)?(\[[^\]]*\]|[^/?#:]*))?")


async def read_targets(plugins: JobPlugins) -> list[Target]:
    """Read the whole list, with the rights of the task. Raises Permanent if it is unusable, or as its source does."""
    spec = plugins.info.task_spec
    assert spec.targets is not None
    if spec.targets.values is not None:
        return await _add_page_ends(spec, build_targets(spec, spec.targets.values))

    with use_source_key("targets.source"):
        targets = await _read_list_source(plugins)
    return await _add_page_ends(spec, targets)


async def _read_list_source(plugins: JobPlugins) -> list[Target]:
    reader = _derive_list_plugins(plugins)
    builder = ListBuilder(plugins.info.task_spec)
    async with reader.open_source() as source:
        request = reader.build_request()
        for plan in await source.plan(request):
            context = CollectContext(request=replace(request, schema=source.schema), shard=plan)
            if TRAITS[reader.info.source].reads_special_numbers:
                # NaN must stay a number and fail its target, and not become the text "nan" in a request. Without a
                # schema, these sources still yield rows.
                context = CollectContext(request=request, shard=plan, accepts_columns=True)
            batches = source.collect(context)
            try:
                async for batch in batches:
                    check_batch_type(batch)
                    for row in to_json_batch(batch, None).records:
                        builder.add_row(row)
                    for _ in batch.rejected:
                        builder.add_invalid_row("a row of the list cannot be read; correct its format")
                    await asyncio.sleep(0)
            finally:
                await close_stream(batches)

    for warning in reader.notices.pending.warnings:
        notice = (reader.notices.pending.notices or {}).get(warning, PLAIN_WARNING)  # a gap of the list stays one
        plugins.notices.report(notice.attach(f"the list of targets: {warning}"))
    return builder.finish_list()


async def read_run_targets(plugins: JobPlugins, previous: list[Target]) -> list[Target]:
    """Read the list for a run. An empty list is an error only if it would stop cursors or change capture."""
    targets = await read_targets(plugins)
    if plugins.info.captures_changes or can_use_previous_list(plugins, previous):
        require_targets(targets)
    return targets


async def _add_page_ends(spec: TaskSpec, targets: list[Target]) -> list[Target]:
    """If the targets are page numbers or offsets of an API, tell each where the next one begins."""
    sources = [spec.source]
    if has_endpoints(spec):
        sources = [build_stream_source(spec, name) for name in list_endpoint_names(spec)]

    for source in filter(detects_next_page, sources):
        requests = []
        for target in targets:
            rendered: PluginTable = {}
            if not target.error:
                with contextlib.suppress(TemplateError):  # it is reported when the target is read
                    rendered = SourceRenderer(target.fields).render_source(source)
            requests.append(read_page_numbers(rendered))
            await asyncio.sleep(0)  # a list may have a million targets

        ends = find_page_ends(requests)
        if any(ends):  # a list of failed targets already has the ends from its whole list
            return [
                replace(target, fields={PAGE_END_FIELD: end, **target.fields}) if end else target
                for target, end in zip(targets, ends, strict=True)
            ]
    return targets


def can_use_previous_list(plugins: JobPlugins, previous: list[Target]) -> bool:
    """Check whether a run falls back on the `previous` list. Without a cursor, it would repeat requests and rows."""
    return bool(previous) and (plugins.info.task_spec.mode == "incremental" or plugins.info.captures_changes)


def require_targets(targets: list[Target]) -> None:
    if not targets:
        raise Permanent("the list of targets is empty; check [targets]", code="targets")


def _derive_list_plugins(plugins: JobPlugins) -> JobPlugins:
    """The job has nothing of the task's runs, such as a cursor or a rate. As a trial, it leaves no snapshot open."""
    job = plugins.info.job
    reading = Job(
        key=JobKey(job.key.task, job.key.run, JobKind.TRY),
        tenant=job.tenant,
        spec=msgspec.json.encode(build_list_spec(plugins.info.task_spec)),
        token=job.token,
        policy=job.policy,
        hints={"shards": 1},
    )
    return JobPlugins(reading, plugins.process_host, plugins.credentials.used)


def find_host(source: PluginTable, target: Target) -> str:
    """Return the host that a target reads, or "" if the source has no URL."""
    address = str(source.get("url") or source.get("path") or next(iter(source.get("urls", ())), ""))
    url = PLACEHOLDER.sub(lambda match: str(target.fields.get(match[1], "")), address)
    match = _HOST.match(url.lower())
    return (match and match[1]) or ""


def find_target(targets: list[Target], wanted: str) -> Target:
    """Return the target with this id. Raises Permanent."""
    require_targets(targets)
    by_id = {target.id: target for target in targets}
    if wanted not in by_id:
        remedy = suggest_closest_word(wanted, list(by_id)[:10_000], f"its first is {targets[0].id!r}")
        raise Permanent(f"the list has no target {wanted!r}; {remedy}", code="target")
    return by_id[wanted]


def render_spec(plugins: JobPlugins, target: Target) -> TaskSpec:
    """Return the ordinary task of one target. Raises CollectError, which concerns only that target."""

    def find_connection(name: str) -> ConnectionInfo:
        connection = plugins.credentials.read_connection({"connection": name})
        assert connection is not None
        return connection.info

    info = plugins.info
    find_hosts = plugins.credentials.read_secret_hosts
    plugin = info.registry.get_source(info.source)
    spec = render_task(info.task_spec, target, plugin, find_connection=find_connection, find_hosts=find_hosts)

    host = plugins.process_host
    if host.policy.has_caller_rights:
        name = next(filter(host.secrets.read_value, list_login_secrets(spec.source)), "")
        if name:
            spec.source["password"] = {"secret": name}
    return spec
