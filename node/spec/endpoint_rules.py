"""Checks a task with several endpoints of an API. Each endpoint must pass as the source of a task of its own."""

from collections.abc import Callable

from msgspec.structs import replace

from collect_node._plugin.hosts import has_parent_segment
from collect_node._plugin.tables import STREAM_PLACEHOLDER
from collect_node.grouping import group_pairs
from collect_node.plugin import InvalidOption, Source
from collect_node.schema.spec import StreamSpec, TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.spec.connections import CONNECTION_KEYS
from node.spec.credentials import refuse_url_credentials
from node.spec.problems import IGNORED_OPTION, SpecProblems, escape_pointer
from node.spec.stream_sources import list_endpoint_names, merge_stream_options
from node.spec.streams import narrow_to_endpoint
from node.spec.tenant_grants import UPSTREAM

CheckSource = Callable[[TaskSpec, SpecProblems], type[Source] | None]
"""Checks the source of a task with a single endpoint, and returns its class."""
_SHARED_KEYS = CONNECTION_KEYS | {"plugin", "placement", "auth", "proxy"}
_OWN_TASKS = "submit a task for each endpoint"


def refuse_stream_options(spec: TaskSpec, problems: SpecProblems) -> None:
    """Report `source` in the `[streams]` of a task that cannot have endpoints."""
    for name, rule in spec.streams.items():
        if rule.source is not None:
            problems.add(_locate_options(name), "is only for the endpoints of the source http", remedy="remove it")


def refuse_endpoints_at_sites(spec: TaskSpec, problems: SpecProblems) -> None:
    """Raise InvalidSpec if a task that reads several endpoints of an API runs at sites.

    A site checks only `[source]` against what its owner allows, so the options in `[streams]` would escape that check.
    """
    if spec.sites is not None or spec.tenant == UPSTREAM:
        problems.add("/sites", "cannot be used with several endpoints", remedy=_OWN_TASKS)
        problems.raise_if_invalid()


def check_endpoints(spec: TaskSpec, problems: SpecProblems, check_source: CheckSource) -> type[Source] | None:
    """Check each API endpoint in `[streams]` as the source of a task of its own.

    Returns the class of the source, or None if an error was reported.
    """
    known = len(problems.items)
    _check_shared_settings(spec, problems)
    _check_stream_tables(spec, problems)
    if len(problems.items) > known:
        return None

    source = None
    located = []
    names = list_endpoint_names(spec)
    for name in names:
        own = SpecProblems()
        try:
            # In the mode of the task, because a table without a cursor may inherit a parameter with {since}.
            single = replace(narrow_to_endpoint(spec, name), mode=spec.mode)
        except InvalidOption as error:
            problems.add(f"{_locate_options(name)}/{error.field}", error.message, remedy=error.remedy)
            continue
        refuse_url_credentials(single.source, "/source", own)
        source = check_source(single, own)
        located += [_locate_problem(spec, name, item) for item in own.items]

    for item, *repeats in group_pairs(((item.pointer, item.message), item) for item in located).values():
        is_unused_default = item.pointer.startswith("/source/") and item.code == IGNORED_OPTION
        serves_other_endpoints = is_unused_default and 1 + len(repeats) < len(names)
        if not (serves_other_endpoints or problems.full):
            problems.items.append(item)
    return None if len(problems.items) > known else source


def _check_shared_settings(spec: TaskSpec, problems: SpecProblems) -> None:
    if spec.mode == "range":
        problems.add("/mode", "cannot be used with several endpoints", value=spec.mode, remedy=_OWN_TASKS)
    if spec.combine_streams:
        problems.add("/combine_streams", "cannot be used with several endpoints", remedy="remove it")
    if "stream" in spec.source:
        problems.add("/source/stream", "has no effect, because [streams] names the tables", remedy="remove it")
    if not list_endpoint_names(spec):
        problems.add("/streams", "names no endpoint, and an API cannot list them", remedy="add [streams.NAME]")

    scheme, _, rest = str(spec.source.get("url", "")).partition("://")
    if not (scheme or "connection" in spec.source):
        problems.add("/source/url", "is missing", remedy="add the address that all endpoints begin with")
    elif STREAM_PLACEHOLDER in rest.partition("/")[0].partition("?")[0]:
        problems.add("/source/url", "has {stream} in its host", remedy="to read several hosts, use [targets]")


def _check_stream_tables(spec: TaskSpec, problems: SpecProblems) -> None:
    """Check the endpoints in `[streams]`, and give an empty `source` to each valid one that has no keys."""
    for name, rule in spec.streams.items():
        pointer = _locate_options(name)
        options = rule.source or {}
        for key in sorted(_SHARED_KEYS.intersection(options)):
            problems.add(f"{pointer}/{key}", "is the same for all endpoints", remedy="move it to [source]")
        if "stream" in options:
            problems.add(f"{pointer}/stream", "has no effect, because [streams] names the table", remedy="remove it")

    for name in list_endpoint_names(spec):
        pointer = f"/streams/{escape_pointer(name)}"
        is_named_in_request = STREAM_PLACEHOLDER in str([spec.source, merge_stream_options(spec, name)])
        if has_parent_segment(name):
            problems.add(pointer, "would lead outside the address of [source]", remedy="remove .. from its name")
        elif not (is_named_in_request or spec.streams[name].source):  # it may be a misspelt name with a mask
            problems.add(pointer, "has no endpoint", remedy='correct its name, or add source = {url = "/PATH"}')
        elif spec.streams[name] == StreamSpec():  # a merge of two edits drops a table without keys
            spec.streams[name] = StreamSpec(source={})


def _locate_options(name: str) -> str:
    return f"/streams/{escape_pointer(name)}/source"


def _locate_problem(spec: TaskSpec, name: str, item: ProblemItem) -> ProblemItem:
    """Point a problem of an endpoint to its table in `[streams]`, unless the option comes from `[source]`."""
    section, slash, rest = item.pointer[1:].partition("/")
    option = rest.partition("/")[0]
    is_inherited = option in spec.source and option not in merge_stream_options(spec, name)
    if section != "source" or not option or is_inherited:
        return item
    return replace(item, pointer=_locate_options(name) + slash + rest)
