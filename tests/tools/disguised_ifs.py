"""`make check`: refuses code in the product that decides something without saying `if`.

Each of these forms saves a line, and makes the reader work out that there is a branch:

    notes += [LATE] * (delay > 0)
    for row in rows if ready else ():
    notes += [LATE] if delay else []
    name = name.lower() if folds else name
"""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from collect_node.platform.installation import INTERNAL_PACKAGES

ROOT = Path(__file__).parents[2]
EMPTY_VALUES = frozenset({"()", "[]", "{}", "set()", "0", "''", "b''"})
PREDICATES = frozenset({"all", "any", "bool", "isinstance"})
FLAG_NAME = re.compile(r"_?(is|has|can|may|needs|at|with)_\w+")


def find_disguised_ifs(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and a description of each disguised `if` in a module."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.BinOp(left, ast.Mult(), right) if _is_sequence(left) and _is_condition(right):
                yield node.lineno, "a literal is multiplied by a condition"
            case ast.BinOp(left, ast.Mult(), right) if _is_condition(left) and _is_sequence(right):
                yield node.lineno, "a condition is multiplied by a literal"
            case ast.For(iter=choice) | ast.AsyncFor(iter=choice) if _list_choices(choice) & EMPTY_VALUES:
                yield node.lineno, "a condition gives a loop nothing to do"
            case ast.AugAssign(value=choice) if _list_choices(choice) & EMPTY_VALUES:
                yield node.lineno, "a condition chooses to add nothing"
            case ast.Assign([target], choice) if ast.unparse(target) in _list_choices(choice):
                yield node.lineno, "a condition assigns a variable to itself"


def _list_choices(node: ast.expr) -> set[str]:
    """Return the two results of a conditional expression as source text. Any other expression has none."""
    if isinstance(node, ast.IfExp):
        return {ast.unparse(node.body), ast.unparse(node.orelse)}
    return set()


def _is_sequence(node: ast.expr) -> bool:
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str | bytes)
    return isinstance(node, ast.List | ast.Tuple | ast.JoinedStr)


def _is_condition(node: ast.expr) -> bool:
    """Check whether an expression is a truth value, judging by its operator or its name."""
    match node:
        case ast.Compare() | ast.BoolOp() | ast.UnaryOp(ast.Not()):
            return True
        case ast.Call(function):
            return _is_condition(function)
        case ast.Name(name) | ast.Attribute(attr=name):
            return name in PREDICATES or FLAG_NAME.fullmatch(name) is not None
    return False


def main() -> int:
    paths = (path for package in ("collect_node", *INTERNAL_PACKAGES) for path in (ROOT / package).rglob("*.py"))
    status = 0
    for path in sorted(paths):
        for line, description in sorted(find_disguised_ifs(path.read_text(encoding="utf-8"))):
            print(f"{path.relative_to(ROOT)}:{line}: {description}; write an `if` statement")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
