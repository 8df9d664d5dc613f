"""Lists the metrics, from the calls of `Metric` in the source. A node serves many of them only when they apply."""

import ast
from collections.abc import Iterator
from typing import NamedTuple

from node.api.metrics import RequestMetrics
from tests.tools.references.markdown import format_names, render_table
from tests.tools.references.source import SourceFile, get_callee, read_sources

PATHS = ("/metrics", "/metrics/tasks", "/metrics/sites")
PATHS_BY_FUNCTION = {"_measure_tasks": PATHS[1], "_measure_task": PATHS[1], "_measure_site": PATHS[2]}
"""The functions of node/services/metrics.py that build metrics. Those of all other modules are served at /metrics."""


class MetricDoc(NamedTuple):
    path: str
    name: str
    kind: str
    labels: tuple[str, ...]
    about: str


def render_metrics() -> str:
    metrics = sorted({*_iter_service_metrics(), *_iter_request_metrics()})
    sections = []
    for path in PATHS:
        rows = [
            (f"`{each.name}`", each.kind, format_names(each.labels), each.about)
            for each in metrics
            if each.path == path
        ]
        sections.append(f"## `{path}`\n\n{render_table(('name', 'type', 'labels', 'help'), rows)}")
    return "\n\n".join(sections)


def _iter_service_metrics() -> Iterator[MetricDoc]:
    for source in read_sources("node", pattern=r"\bMetric\("):
        for node in source.nodes:
            if isinstance(node, ast.Call) and get_callee(node) == "Metric":
                yield from describe_call(source, node)


def _iter_request_metrics() -> Iterator[MetricDoc]:
    """These are families of prometheus_client, which drops the suffix of a counter from its name."""
    for family in RequestMetrics().collect():
        name = f"{family.name}_total" if family.type == "counter" else family.name
        yield MetricDoc(PATHS[0], name, family.type, vars(family)["_labelnames"], family.documentation)


def describe_call(source: SourceFile, call: ast.Call) -> list[MetricDoc]:
    """Describe the metrics that one call of `Metric` builds.

    Raises:
        LookupError: The call is written in a way that cannot be read without running it.

    """
    name, kind, about, _, *rest = call.args
    rest += [keyword.value for keyword in call.keywords if keyword.arg == "labels"]
    labels = _read_labels(source, rest[0]) if rest else ()

    path = PATHS[0]
    if source.name == "node/services/metrics.py" and (function := source.find_function(call)):
        path = PATHS_BY_FUNCTION[function.name]

    if isinstance(name, ast.Constant):
        abouts = {str(name.value): _read_text(source, about)}
    else:
        abouts = {_fill_name(name, key): text for key, text in _read_loop_table(source, call).items()}
    return [MetricDoc(path, each, _read_text(source, kind), labels, text) for each, text in abouts.items()]


def _read_text(source: SourceFile, node: ast.expr) -> str:
    """Read a text, or the text that was last assigned to a variable."""
    if texts := source.list_constants(node):
        return texts[-1]
    raise _build_error(source, node)


def _read_labels(source: SourceFile, node: ast.expr) -> tuple[str, ...]:
    match node:
        case ast.Name() if values := source.list_assigned(node):
            return _read_labels(source, values[-1])
        case ast.BinOp(left=left, op=ast.BitOr(), right=right):
            return _read_labels(source, left) + _read_labels(source, right)
        case ast.Dict(keys=keys, values=values):
            labels: list[str] = []
            for key, value in zip(keys, values, strict=True):
                labels += [_read_text(source, key)] if key else _read_labels(source, value)
            return tuple(labels)
    raise _build_error(source, node)


def _fill_name(name: ast.expr, key: str) -> str:
    """`name`: the variable of a loop, or an f-string with it."""
    parts = name.values if isinstance(name, ast.JoinedStr) else [name]
    return "".join(str(part.value) if isinstance(part, ast.Constant) else key for part in parts)


def _read_loop_table(source: SourceFile, call: ast.Call) -> dict[str, str]:
    """Map each key to its help, for a call in a loop over `TABLE.items()`. A value is the help, or begins with it."""
    loop = next((node for node in source.iter_ancestors(call) if isinstance(node, ast.For)), None)
    match loop:
        case ast.For(iter=ast.Call(func=ast.Attribute(value=ast.Name(id=name) as table))) if name.isupper():
            scopes: list[ast.AST] = list(source.list_assigned(table))
        case ast.For(iter=ast.Call(func=ast.Attribute(value=ast.Call() as builder))):
            name = get_callee(builder)
            scopes = [node for node in source.nodes if isinstance(node, ast.FunctionDef) and node.name == name]
        case ast.For() if function := source.find_function(call):
            scopes = [function]
        case _:
            scopes = []

    entries = dict(entry for scope in scopes for node in ast.walk(scope) for entry in _iter_entries(node))
    if not entries:
        raise _build_error(source, call)
    return entries


def _iter_entries(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the key and the help of each entry that a dict display or an assignment to an item adds."""
    pairs: list[tuple[ast.expr | None, ast.expr]] = []
    match node:
        case ast.Dict(keys=keys, values=values):
            pairs += zip(keys, values, strict=True)
        case ast.Assign(targets=[ast.Subscript(slice=item)], value=value):
            pairs.append((item, value))

    for key, value in pairs:
        about = value.elts[0] if isinstance(value, ast.Tuple) else value
        if isinstance(key, ast.Constant) and isinstance(about, ast.Constant):
            yield str(key.value), str(about.value)


def _build_error(source: SourceFile, node: ast.expr) -> LookupError:
    return LookupError(f"{source.name}:{node.lineno}: write the name, help and labels of a metric as literals")
