"""Checks a task that the main mesh has assigned to this site, and turns it into a local task.

The main mesh is not trusted. The local task belongs to the isolated tenant `upstream`, whose policy is the section
`[upstream]` of node.toml. This check explains what is missing; `node.execution` enforces the same policy in each job.
"""

import copy
import hashlib
import re
from collections.abc import Iterator
from urllib.parse import unquote

import msgspec

from collect_node.plugin import Source
from collect_node.schema.access import TenantPolicy
from collect_node.schema.sites import Assignment
from collect_node.schema.spec import TASK_NAME, PlacementSpec, PluginTable, TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.spec.check import CheckedSpec, SpecChecker, limit_effort
from node.spec.connections import extract_options, list_requests, make_connection_key
from node.spec.effective import get_program_name
from node.spec.functions import DIGEST_MARK, get_function_name
from node.spec.model import SpecContext, split_path
from node.spec.problems import InvalidSpec
from node.spec.tenant_grants import UPSTREAM, explain_grant, may_run_program, may_use_connection
from plugins.catalog.registry import Registry
from plugins.catalog.traits import get_traits
from plugins.shared.options.decoding import decode_options

_ASSIGNABLE_KEYS = frozenset({
    "source", "mode", "priority", "schedule", "timezone", "spread", "overlap", "catch_up", "incremental", "range",
    "transform", "limits", "retry", "errors", "expect", "streams", "combine_streams", "after", "data_timezone",
})  # fmt: skip
_IGNORED_KEYS = frozenset({"name", "tenant", "isolated", "on_partition", "sites"})
"""They describe the task in the main mesh."""
_METHOD_OVERRIDE = re.compile(r"(?<![\w-])([_.]method|x-[\w-]*method[\w-]*)(?![\w-])", re.IGNORECASE)
"""Parameters and headers with which web frameworks let a GET stand for another method."""


def derive_local_name(assignment: Assignment) -> str:
    if re.match(str(TASK_NAME.pattern), assignment.name):
        return assignment.name
    return "task-" + hashlib.blake2b(assignment.task.encode(), digest_size=6).hexdigest()


def check_assignment(
    assignment: Assignment,
    sink: PluginTable,
    *,
    placement: PlacementSpec,
    policy: TenantPolicy,
    registry: Registry,
    context: SpecContext,
) -> CheckedSpec:
    """Return the local task. Raises InvalidSpec, which names nothing that is not allowed."""
    table = {key: copy.deepcopy(value) for key, value in assignment.spec.items() if key not in _IGNORED_KEYS}
    _raise_problems(
        ProblemItem(pointer=f"/{key[:64]}", message="cannot be used at this site", remedy="remove it, or upgrade it")
        for key in table.keys() - _ASSIGNABLE_KEYS
    )
    if isinstance(source := table.get("source"), dict):
        source.pop("connection_url", None)
        _raise_problems(_check_grants(source, policy, context))
    table |= {"name": derive_local_name(assignment), "sink": [sink], "placement": msgspec.to_builtins(placement)}

    # The checker sees only the connections and the programs that the site allows.
    allowed = {key: info for key, info in context.connections.items() if key in policy.secrets}
    offers = frozenset(
        offer
        for offer in context.programs
        if DIGEST_MARK not in offer or may_run_program(policy, offer.rpartition(DIGEST_MARK)[0])
    )
    context = msgspec.structs.replace(context, connections=allowed, nodes=frozenset(placement.nodes), programs=offers)

    checker = SpecChecker(registry, context, tenants={UPSTREAM: policy}, assigned=True)
    checked = limit_effort(lambda: checker.check_task_object(table))
    _raise_problems(_check_source(checked.spec, policy, registry, context))
    return checked


def _raise_problems(problems: Iterator[ProblemItem]) -> None:
    if items := list(problems):
        raise InvalidSpec(items)


def _build_denial(pointer: str, kind: str, name: str) -> ProblemItem:
    return ProblemItem(
        pointer=pointer,
        message=f"the site does not allow the {kind} {name[:64]!r}",
        remedy=explain_grant(UPSTREAM, f"{kind}s", name[:64]),
    )


def _check_grants(source: PluginTable, policy: TenantPolicy, context: SpecContext) -> Iterator[ProblemItem]:
    if "connection" in source:
        name = str(source["connection"])
        if not may_use_connection(policy, name):
            yield _build_denial("/source/connection", "connection", name)
        elif make_connection_key(UPSTREAM, name) not in context.connections:
            yield ProblemItem(
                pointer="/source/connection",
                message=f"the site has no connection {name!r}",
                remedy=f"add it at the site with `collect connections add {name} URL`",
            )
    if (program := get_program_name(source)) is not None and not may_run_program(policy, program):
        yield _build_denial("/source/program", "program", program)


def _check_source(
    spec: TaskSpec, policy: TenantPolicy, registry: Registry, context: SpecContext
) -> Iterator[ProblemItem]:
    """Check what the options of the source mean, now that they are known to be valid."""
    source = spec.source
    plugin = registry.get_source(spec.source["plugin"])
    if get_traits(source).saves_downloads and source.get("download"):
        yield ProblemItem(pointer="/source/download", message="the files of a site are read-only", remedy="remove it")
    if "connection" not in source:
        yield from _check_direct_source(source, plugin, policy, context)
        return

    url = source["connection_url"]
    if url.startswith(("duckdb:", "sqlite:")) and not get_traits(source).has_dialect:
        yield ProblemItem(pointer="/source/plugin", message="cannot read this connection", allowed=["sql"])
    elif url.startswith(("http://", "https://")):
        methods = {request.get("method", "GET") for request in list_requests(source)}
        if methods != {"GET"} or _METHOD_OVERRIDE.search(unquote(msgspec.json.encode(source).decode())):
            yield ProblemItem(
                pointer="/source/method", message="the connections of a site are read-only, so only GET is allowed"
            )


def _check_direct_source(
    source: PluginTable, plugin: type[Source], policy: TenantPolicy, context: SpecContext
) -> Iterator[ProblemItem]:
    """Check a source without a connection: the site must allow its roots, or else addresses in a task."""
    options = decode_options(plugin.Options, extract_options(source))
    roots = {split_path(path)[0] for path in plugin.list_paths(options)}
    yield from (_build_denial("/source/path", "root", root) for root in sorted(roots - set(policy.roots)))
    for root in sorted(roots.intersection(policy.roots) - context.roots.keys()):
        yield ProblemItem(
            pointer="/source/path",
            message=f"the site has no root {root!r}",
            remedy=f"declare [roots.{root}] in its node.toml",
        )

    is_local = roots or get_program_name(source) or get_function_name(source) or get_traits(source).is_synthetic
    if not (is_local or policy.networks):
        remedy = "name a connection of the site instead, or have its owner list the network in [upstream] networks"
        yield ProblemItem(pointer="/source", message="the site allows no addresses in a task", remedy=remedy)
