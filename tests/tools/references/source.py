"""Reads the product's source without running it, and finds the values that an expression can have."""

import ast
import importlib
import re
from collections.abc import Iterator
from functools import cached_property
from itertools import product
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class SourceFile:
    """One parsed module. `name`: its path from the root of the repository."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.tree = ast.parse(text)
        self.nodes = list(ast.walk(self.tree))

    @cached_property
    def _parents(self) -> dict[ast.AST, ast.AST]:
        return {child: node for node in self.nodes for child in ast.iter_child_nodes(node)}

    def iter_ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that enclose `node`, the innermost first."""
        while node in self._parents:
            node = self._parents[node]
            yield node

    def find_function(self, node: ast.AST) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
        return next((each for each in self.iter_ancestors(node) if isinstance(each, FUNCTIONS)), None)

    def list_assigned(self, name: ast.Name) -> list[ast.expr]:
        """List what the function assigns to a variable before this use, or else what the module assigns to it."""
        if function := self.find_function(name):
            values = [value for node in ast.walk(function) for value in list_assigned_values(node, name.id)]
            if earlier := [value for value in values if value.lineno < name.lineno]:
                return sorted(earlier, key=lambda value: value.lineno)
        return [value for node in self.tree.body for value in list_assigned_values(node, name.id)]

    def list_constants(self, node: ast.expr) -> list[str]:
        """List the constants that an expression can give, as texts. A value from elsewhere, such as a call, gives none.

        The variable parts of an f-string are written as `NNN`.
        """
        match node:
            case ast.Constant(value=str() | int() as value):
                return [str(value)]
            case ast.JoinedStr(values=parts):
                return ["".join(texts) for texts in product(*(self.list_constants(part) or ["NNN"] for part in parts))]
            case ast.IfExp(body=first, orelse=second):
                options = [first, second]
            case ast.BoolOp(values=options) | ast.Dict(values=options):
                pass
            case ast.Call(func=ast.Attribute(value=table, attr="get"), args=[_, *default]):
                options = [table, *default]
            case ast.Name(id=name):
                options = self.list_assigned(node)
                if not options and name.isupper():
                    return self._import_constant(name)
            case ast.Attribute(value=ast.Name(id=module), attr=name) if name.isupper():
                return self._import_constant(module, name)
            case _:
                return []
        return [constant for option in options for constant in self.list_constants(option)]

    def _import_constant(self, name: str, attribute: str = "") -> list[str]:
        """Read `name`, which this module imports, or the `attribute` of the imported module `name`."""
        for node in self.nodes:
            if not isinstance(node, ast.ImportFrom):
                continue
            for alias in node.names:
                if name == (alias.asname or alias.name):
                    module = f"{node.module}.{alias.name}" if attribute else str(node.module)
                    return [str(getattr(importlib.import_module(module), attribute or alias.name))]
        return []


def list_assigned_values(statement: ast.AST, variable: str) -> list[ast.expr]:
    """List the value that a statement assigns to `variable`, if any."""
    match statement:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return [value for target, value in zip(targets, values, strict=False) if ast.unparse(target) == variable]
        case ast.Assign(targets=[ast.Name(id=name)], value=value) if name == variable:
            return [value]
        case ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value) if name == variable:
            return [value]
    return []


def read_sources(*folders: str, pattern: str) -> Iterator[SourceFile]:
    """Parse the modules of these folders whose text matches the regular expression `pattern`."""
    for path in sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if re.search(pattern, text):
            yield SourceFile(path.relative_to(ROOT).as_posix(), text)


def get_callee(call: ast.Call) -> str:
    """The last name of what is called: `add` for `problems.add(...)`."""
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")
