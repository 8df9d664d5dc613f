"""Builds the source of each endpoint, in a task that reads several endpoints of an API.

`[source]` has the address, the sign-in and the defaults. Each plain name in `[streams]` is an endpoint, and its
`source` has the options that differ. Together they make an ordinary source with a single endpoint. So the plugin has no
code for streams, and each rule on connections, secrets and targets applies to an endpoint as it does to a task.
"""

import re
from typing import Any
from urllib.parse import quote

from collect_node._plugin.hosts import has_parent_segment
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.plugin import InvalidOption
from collect_node.schema.spec import PluginTable, TaskSpec
from node.spec.addresses import get_scheme
from node.spec.connections import join_address
from node.spec.problems import suggest_closest_word
from node.spec.stream_patterns import is_stream_pattern, list_stream_rules
from plugins.catalog.traits import get_traits

MAX_PARENTS = 16
_MERGED_TABLES = ("params", "headers", "add_fields", "formats")
"""The options into which an endpoint merges its keys. It replaces any other option as a whole."""
_PARENT_URL = re.compile(r"\{parent(\.[^{}:]+)?\}")
_TIME_BOUND = re.compile(r"\{(since|until)(:[^{}]+)?\}")


def has_endpoints(spec: TaskSpec) -> bool:
    """Check whether the streams of a task are endpoints of an API."""
    return names_endpoints(spec) and get_traits(spec.source).is_api


def names_endpoints(spec: TaskSpec) -> bool:
    """Check whether `[streams]` describes API endpoints: one has a `source`, or the task's URL has `{stream}`.

    Unlike `has_endpoints`, it does not need the source's plugin, which a connection may not have supplied yet.
    """
    if not spec.streams:
        return False
    return STREAM_PLACEHOLDER in str(spec.source.get("url")) or bool(list_stream_options(spec))


def omits_endpoint(spec: TaskSpec, name: str) -> bool:
    """Check whether a task reads the API endpoints in `[streams]`, and `name` is not among them.

    Such a stream is not collected, whereas the table of a database needs no entry in `[streams]`.
    """
    return name not in spec.streams and has_endpoints(spec)


def list_endpoint_names(spec: TaskSpec) -> list[str]:
    return [name for name in spec.streams if name and not is_stream_pattern(name)]


def list_stream_options(spec: TaskSpec) -> list[PluginTable]:
    """Return each `source` in `[streams]`, as it is written."""
    return [rule.source for rule in spec.streams.values() if rule.source]


def merge_stream_options(spec: TaskSpec, name: str) -> PluginTable:
    """Merge `source` of the `[streams]` tables that match a stream."""
    options: PluginTable = {}
    for rule in list_stream_rules(spec, name):
        options = _override_options(options, rule.source or {})
    return options


def build_stream_source(spec: TaskSpec, name: str) -> PluginTable:
    """Return the source that reads only this stream. Raises InvalidOption, unless the task has passed its check."""
    if not has_endpoints(spec):
        return spec.source

    source = _apply_defaults(spec, name) | {"stream": name}
    named = [_apply_defaults(spec, parent) for parent in _list_parent_names(spec, name)]
    if named:
        if _TIME_BOUND.search(str(source.get("headers"))):  # the plugin sends these headers to the parents too
            raise InvalidOption(
                "parent",
                "cannot list all its rows, because it would get this table's header with {since} or {until}",
                remedy='remove that header, or accept it by writing the request, as in parent = {url = "/issues"}',
            )
        unnamed = named[0].get("parent", [])
        requests = [*(unnamed if isinstance(unnamed, list) else [unnamed]), *named]
        source["parent"] = [_build_parent_request(request) for request in requests]
    return source


def list_defining_options(spec: TaskSpec, name: str) -> list[PluginTable]:
    """Return the options in `[streams]` that decide the rows of a stream: its own, and the requests of its parents."""
    own = merge_stream_options(spec, name)
    if is_stream_pattern(name):
        return [own]

    tables = [own]
    for parent in _list_parent_names(spec, name):
        options = merge_stream_options(spec, parent)
        tables.append(_build_parent_request(options) | {"parent": options.get("parent")})
    return tables


def fill_endpoint_name(source: PluginTable, name: str) -> PluginTable:
    """Return the options of the source with `name` in place of `{stream}` in `url`, `params` and `records`.

    The body is left unchanged, because it may have braces of its own, as in GraphQL.
    """

    def fill(value: Any, text: str) -> Any:
        if isinstance(value, dict):
            return {key: fill(inner, text) for key, inner in value.items()}
        return value.replace(STREAM_PLACEHOLDER, text) if isinstance(value, str) else value

    texts = {"url": quote(name), "params": name, "records": name}
    return source | {option: fill(source[option], text) for option, text in texts.items() if option in source}


def _override_options(defaults: PluginTable, own: PluginTable) -> PluginTable:
    merged = defaults | own
    for option in _MERGED_TABLES:
        inherited = defaults.get(option)
        added = own.get(option)
        if isinstance(inherited, dict) and isinstance(added, dict):
            if option == "headers":  # their names ignore case
                replaced = {name.lower() for name in added}
                inherited = {name: value for name, value in inherited.items() if name.lower() not in replaced}
            merged[option] = inherited | added
    return merged


def _apply_defaults(spec: TaskSpec, name: str) -> PluginTable:
    """Return `[source]` with the options of one stream. A `parent` that names another stream is not resolved yet."""
    base = str(spec.source.get("url", ""))

    def locate(request: Any) -> Any:
        if isinstance(request, list):
            return [locate(item) for item in request]
        if isinstance(request, dict) and isinstance(request.get("url"), str):
            return request | {"url": _join_url(base, request["url"])}
        return request  # the check of the plugin reports a wrong type

    own = locate(merge_stream_options(spec, name))
    if "parent" in own:
        own["parent"] = locate(own["parent"])
    source = _override_options(spec.source, own)

    # `params` overrides the query of a URL, but a default must not override what the endpoint states.
    stated = _list_parameter_names(str(merge_stream_options(spec, name).get("url", "")).partition("?")[2])
    if stated and isinstance(source.get("params"), dict):
        stated -= set(own.get("params", ()))
        source["params"] = {key: value for key, value in source["params"].items() if key not in stated}
    return fill_endpoint_name(source, name)


def _list_parameter_names(query: str) -> set[str]:
    return {pair.partition("=")[0] for pair in query.split("&") if pair}


def _join_url(base: str, url: str) -> str:
    """Resolve a URL against the URL of `[source]`, whose query gives default parameters.

    Raises InvalidOption if the URL has another scheme, host or port, or if its path has a `..` segment.
    """
    if _PARENT_URL.match(url):  # a response names it, and `EndpointReader` keeps credentials from another origin
        return url

    address, _, defaults = base.partition("?")
    path, _, query = url.partition("?")
    origin = "/".join(address.split("/")[:3])
    is_absolute = bool(get_scheme(path)) or path.startswith("//")
    is_same_origin = bool(get_scheme(origin)) and f"{path}/".startswith(f"{origin}/")
    if has_parent_segment(path) or (is_absolute and not is_same_origin):
        raise InvalidOption(
            "url",
            "lies outside the address of [source], whose credentials it would get",
            remedy='give a path below that address, such as "/issues", or read it in a task of its own',
        )

    if is_absolute:
        address = path
    elif path:
        if STREAM_PLACEHOLDER in address:
            address = address.partition(STREAM_PLACEHOLDER)[0].rpartition("/")[0]
        address = join_address(address, path)

    stated = _list_parameter_names(query)
    inherited = [pair for pair in defaults.split("&") if pair.partition("=")[0] not in stated]
    return _add_query(address, [*inherited, query])


def _add_query(address: str, pairs: list[str]) -> str:
    query = "&".join(filter(None, pairs))
    return f"{address}?{query}" if query else address


def _list_parent_names(spec: TaskSpec, name: str) -> list[str]:
    """Follow `parent` from stream to stream, and return the outermost first. Raises InvalidOption."""
    chain = [name]
    while isinstance(parent := merge_stream_options(spec, chain[0]).get("parent"), str):
        if parent not in spec.streams or is_stream_pattern(parent):
            others = set(list_endpoint_names(spec)) - {name}
            remedy = suggest_closest_word(parent, others, "add it there; with skip = true it is not copied")
            raise InvalidOption("parent", f"names {parent[:64]!r}, which is not in [streams]", remedy=remedy)
        if parent in chain:
            raise InvalidOption("parent", f"makes {parent[:64]!r} a parent of itself", remedy="name another table")
        if len(chain) > MAX_PARENTS:
            raise InvalidOption("parent", f"leads through more than {MAX_PARENTS} tables", remedy="use fewer levels")
        chain.insert(0, parent)
    return chain[:-1]


def _build_parent_request(source: Any) -> PluginTable:
    """Return the request with which an endpoint lists the rows of its parent. Raises InvalidOption.

    Values with `{since}` or `{until}` are left out, because an old parent row may have new children.
    """
    from plugins.http.options import Endpoint

    if not isinstance(source, dict):
        raise InvalidOption("parent", "must be the name of a table, a request or a list of requests")

    request = {option: source[option] for option in Endpoint.__struct_encode_fields__ if option in source}
    address, _, query = str(request.pop("url", "")).partition("?")
    if _TIME_BOUND.search(address):
        raise InvalidOption(
            "parent",
            "cannot list all its rows, because the path of its url has {since} or {until}",
            remedy='write its request in place of its name, as in parent = {url = "/issues"}',
        )
    return {**_drop_time_bounds(request), "url": _add_query(address, _drop_time_bounds(query.split("&")))}


def _drop_time_bounds(value: Any) -> Any:
    """Leave out each text with `{since}` or `{until}`, as a request does in which they have no value."""

    def is_kept(item: Any) -> bool:
        return not (isinstance(item, str) and _TIME_BOUND.search(item))

    if isinstance(value, dict):
        return {key: _drop_time_bounds(item) for key, item in value.items() if is_kept(item)}
    if isinstance(value, list):
        return [_drop_time_bounds(item) for item in value if is_kept(item)]
    return value
