"""Finds the error codes in the product's source."""

import ast
from collections import defaultdict
from collections.abc import Iterator, Sequence

from node.api.app import _KINDS
from tests.tools.references.source import FUNCTIONS, SourceFile, get_callee, list_assigned_values, read_sources

EXPORT_ERROR = "_CannotExport"
"""The API answers this exception with the status 409 and its code."""
OTHER_CODES = frozenset(
    {
        EXPORT_ERROR,
        *("InvalidOption", "OptionProblem", "ProblemItem"),  # one field of a refused request
        *("Concern", "_build_blocked_symptom", "_get_recurring_state"),  # the health, or why a task waits
        "CopyFailure",  # a whole call of `collect copy`
        *("LoginRefusal", "_build_struct_reader"),  # no error codes at all
    }
)
"""The functions and classes whose argument `code` is not the code of a failed run."""
IGNORED_CODES = frozenset({"", "ignored", "http-403", "sink-NNN"})
"""`ignored` describes an option. `http-403` is a case of `http-NNN`. Each case of `sink-NNN` has its own entry."""


def find_problem_codes() -> dict[str, set[int]]:
    """Map the code of each problem of the API to its statuses."""
    statuses = defaultdict[str, set[int]](set, {code: {status} for status, code in _KINDS.items()})
    for source in read_sources("node", "plugins/files", pattern=rf"build_(refusal|problem)\(|{EXPORT_ERROR}"):
        for node in source.nodes:
            match node:
                case ast.Call(func=ast.Name(id="build_refusal" | "build_problem"), args=[status, kind, *_]):
                    for code in source.list_constants(kind):
                        statuses[code].update(map(int, source.list_constants(status)))
                case ast.Call() if get_callee(node) == EXPORT_ERROR:
                    for code in source.list_constants(_list_keywords(node)[0]):
                        statuses[code].add(409)
    return dict(statuses)


def find_run_codes(sources: Sequence[SourceFile]) -> set[str]:
    """Find the codes of failed runs and of dead letters."""
    positions = dict(parameter for source in sources for parameter in _iter_code_parameters(source))
    codes = {code for source in sources for code in _iter_run_codes(source, positions)}
    return {code for code in codes - IGNORED_CODES if not code.isdigit()}  # a number is an exit code


def _iter_run_codes(source: SourceFile, positions: dict[str, int]) -> Iterator[str]:
    # A function of this module hides those of other modules that have the same name.
    own = {node.name for node in source.nodes if isinstance(node, FUNCTIONS)}
    visible = {name: positions[name] for name in positions.keys() - own} | dict(_iter_code_parameters(source))
    for node in source.nodes:
        for expression in _list_code_expressions(node, visible):
            yield from source.list_constants(expression)


def _iter_code_parameters(source: SourceFile) -> Iterator[tuple[str, int]]:
    """Yield the name of each function or class that takes a code by position, and that position."""
    for node in source.nodes:
        if isinstance(node, ast.ClassDef):
            fields = [ast.unparse(field.target) for field in node.body if isinstance(field, ast.AnnAssign)]
            constructor = next((each for each in node.body if getattr(each, "name", "") == "__init__"), None)
            names = _list_parameters(constructor) if isinstance(constructor, FUNCTIONS) else fields
        elif isinstance(node, FUNCTIONS) and node.name != "__init__":
            names = _list_parameters(node)
        else:
            continue
        if "code" in names:
            yield node.name, names.index("code")


def _list_parameters(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    return [parameter.arg for parameter in function.args.args if parameter.arg != "self"]


def _list_code_expressions(node: ast.AST, positions: dict[str, int]) -> list[ast.expr]:
    """List the expressions that `node` passes or assigns as a code, or declares as the default of one."""
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="problems"), attr="add")):
            return []
        case ast.Call(args=arguments) if get_callee(node) not in OTHER_CODES:
            position = positions.get(get_callee(node), len(arguments))
            return arguments[position : position + 1] + _list_keywords(node)
        case ast.Assign(targets=[ast.Attribute(attr="code" | "error_code")], value=value):
            return [value]
        case ast.ClassDef(name=name, body=body) if name not in OTHER_CODES:
            return [value for statement in body for value in list_assigned_values(statement, "code")]
        case ast.arguments(kwonlyargs=names, kw_defaults=defaults):
            return [default for name, default in zip(names, defaults, strict=True) if name.arg == "code" and default]
    return []


def _list_keywords(call: ast.Call) -> list[ast.expr]:
    return [keyword.value for keyword in call.keywords if keyword.arg in ("code", "error_code")]
