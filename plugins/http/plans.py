"""Works out what follows from the options of a source, before any response has arrived.

A plan never changes, and does not depend on the plain values of a request, such as the id in its path. So the small
tasks that differ only in those share one; see `InternalContext.request_plans`. The state of one reading is in
`plugins.http.source` and `plugins.http.endpoint`.
"""

import msgspec
from yarl import URL

from collect_node._data.exact_json import to_text
from collect_node._plugin.context import InternalContext
from plugins.http.options import Endpoint, HttpOptions, parse_origin
from plugins.http.paging import Paginator
from plugins.http.selector import Selector
from plugins.http.template import find_placeholders
from plugins.http.time_zone import ApiZone


class EndpointPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The plan for one endpoint.

    Attributes:
        home: The origin for which the task's credentials are meant. A URL from a response may lead to another origin.
            Such a request carries no credentials, parameters or body.
        origin: The same as text.
        headers: The headers of each request, with their placeholders.
        fixed_headers: The same as text, or None if any has a placeholder.
        placeholders: The placeholders of its requests, with their formats.
        parent_values: The placeholders that it takes from its parent, for itself or for a level below it.
        paging, path: The paginator and the path to the records, as the task states them.
        key: The fields of the sink's key that a response must supply.
        yields_rows: Whether its records reach the sinks. Those of a parent do not.
        is_repeatable: Whether it is a GET.
        is_read_only: Whether it changes nothing. The POST of a parent may order a report. The POST for the records
            counts as a search.
        is_callback: The request is sent only for its effect, so no body of a response is a reason to send it again.

    """

    home: URL | None
    origin: str
    headers: dict[str, str]
    fixed_headers: dict[str, str] | None
    placeholders: dict[str, str | None]
    parent_values: set[str]
    paging: Paginator
    path: Selector
    key: list[str]
    yields_rows: bool
    is_repeatable: bool
    is_read_only: bool
    is_callback: bool


class SourcePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The plan for a source.

    Attributes:
        levels: The plans of its endpoints, the outermost parent first.
        placeholders: The placeholders in all requests.
        local_formats: See `HttpOptions.local_formats`.

    """

    levels: list[EndpointPlan]
    placeholders: set[str]
    zone: ApiZone
    local_formats: list[tuple[str, str]]


def ensure_plan(options: HttpOptions, internal: InternalContext) -> SourcePlan:
    """Return the plan that the task shares with others, or else a new one."""
    plans = {} if internal.request_plans is None else internal.request_plans
    if SourcePlan not in plans:
        plans[SourcePlan] = _plan_source(options, internal)
    plan: SourcePlan = plans[SourcePlan]
    return plan


def _plan_source(options: HttpOptions, internal: InternalContext) -> SourcePlan:
    home: URL | None = None
    levels = []
    for endpoint, parent_values in zip(options.endpoints, _list_parent_values(options), strict=True):
        home = parse_origin(endpoint.url) or home  # a URL that comes from a response has the origin of its parent
        levels.append(_plan_endpoint(endpoint, options, internal, home, parent_values))
    return SourcePlan(
        levels=levels,
        placeholders=options.all_placeholders,
        zone=ApiZone(options.timezone),
        local_formats=options.local_formats,
    )


def _plan_endpoint(
    endpoint: Endpoint, options: HttpOptions, internal: InternalContext, home: URL | None, parent_values: set[str]
) -> EndpointPlan:
    headers = {"Accept": "application/json, */*;q=0.5", **options.headers, **endpoint.headers}
    paging = Paginator(endpoint)
    yields_rows = endpoint is options
    is_get = endpoint.method == "GET"
    is_action = yields_rows and not is_get and paging.is_unstated and not endpoint.records
    return EndpointPlan(
        home=home,
        origin=str(home),
        headers=headers,
        fixed_headers=None if find_placeholders(headers) else {name: to_text(text) for name, text in headers.items()},
        placeholders=endpoint.placeholders,
        parent_values=parent_values,
        paging=paging,
        path=Selector(endpoint.records),
        key=[name for name in internal.task_key if name not in options.add_fields] if yields_rows else [],
        yields_rows=yields_rows,
        is_repeatable=is_get,
        is_read_only=is_get or (endpoint.method == "POST" and yields_rows),
        is_callback=is_action and internal.discards_records,
    )


def _list_parent_values(options: HttpOptions) -> list[set[str]]:
    """List the placeholders that each level takes from its parent."""
    levels = []
    inner = {name for name in find_placeholders(options.add_fields) if name.startswith("parent")}
    for endpoint in reversed(options.endpoints[1:]):
        # What a level needs as `parent.parent.id`, the level above must take as `parent.id`.
        names = inner | {name for name in endpoint.placeholders if name.startswith("parent")}
        inner = {name.removeprefix("parent.") for name in names if is_of_grandparent(name)}
        levels.append(names)
    return [set(), *reversed(levels)]


def is_of_grandparent(placeholder: str) -> bool:
    """Check for `parent.parent.id` and the like. `parent.parent_id` is a field of the parent itself."""
    return placeholder.split(".")[:2] == ["parent", "parent"]
