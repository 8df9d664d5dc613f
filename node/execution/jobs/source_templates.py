"""Gives each small task the options of its source, and checks only once what the tasks of a shape share."""

from collections.abc import Hashable, Sequence
from typing import Any

import msgspec
from cachetools import FIFOCache

from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.schema.spec import PluginTable
from node.execution.host.plugins import JobPlugins
from node.spec.due import DUE_MARK
from node.spec.effective import contains_placeholder
from node.spec.plain_requests import PlainRequest, split_request
from plugins.catalog.traits import get_traits

MAX_TEMPLATES = 64


class _StoredSpec(msgspec.Struct):
    source: PluginTable


_decode_spec = msgspec.json.Decoder(_StoredSpec).decode


class SourceOptions(msgspec.Struct, frozen=True):
    """The checked source of one task.

    Attributes:
        table: The source as it is stored.
        options: Its decoded options, with the connection and the secrets filled in.
        secrets: See `InternalContext.secrets`.
        request_plans: See `InternalContext.request_plans`.

    """

    table: PluginTable
    options: Any
    secrets: dict[str, Sequence[str] | None]
    request_plans: dict[Hashable, Any] | None = None


class SourceTemplates:
    """The sources of one shape. `plugins`: the plugins of the job that has opened the shape.

    The first request of each kind gets the full check, and becomes the *template* of those that differ from it only in
    plain values; see `node.spec.plain_requests`.
    """

    def __init__(self, plugins: JobPlugins) -> None:
        self._plugins = plugins
        self._is_api = get_traits(plugins.info.spec.source).is_api
        self._templates = FIFOCache[bytes, tuple[SourceOptions, str]](MAX_TEMPLATES)
        """The key of a request -> its template, and what precedes the plain path in its URL."""

    def read_options(self, spec: bytes) -> SourceOptions | None:
        """Return the source of a task, or None if it needs a job of its own. Raises Permanent if it is invalid."""
        table = _decode_spec(spec).source
        request = split_request(table) if self._is_api else None
        if request is None:
            return self._check_source(table, spec)
        try:
            template, base_url = self._templates[request.key]
        except KeyError:
            return self._add_template(request, self._check_source(table, spec))

        options = template.options.__copy__()  # `replace` would check them again
        options.url = base_url + request.path
        for name, values in request.values.items():
            setattr(options, name, getattr(options, name) | values)
        return SourceOptions(table, options, template.secrets, template.request_plans)

    def _check_source(self, table: PluginTable, spec: bytes) -> SourceOptions | None:
        # The filter is the one option of a source that the identity in a sink depends on.
        has_other_filter = table.get("filter") != self._plugins.info.spec.source.get("filter")
        if has_other_filter or has_job_placeholders(spec):
            return None
        return SourceOptions(table, *self._plugins.resolve_source_options(table))

    def _add_template(self, request: PlainRequest, source: SourceOptions | None) -> SourceOptions | None:
        if source is None or not source.options.url.endswith(request.path):
            return source
        source = msgspec.structs.replace(source, request_plans={})
        self._templates[request.key] = source, source.options.url.removesuffix(request.path)
        return source


def has_job_placeholders(spec: bytes) -> bool:
    """Check for the placeholders that a job fills into its spec when it starts."""
    return contains_placeholder(spec, DUE_MARK) or contains_placeholder(spec, STREAM_PLACEHOLDER)
