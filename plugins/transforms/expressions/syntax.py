"""Parses `where` and `compute`, and refuses what does not depend on one row alone. Nothing is evaluated here."""

import functools
import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from collect_node._plugin.options import InvalidOption
from plugins.transforms.expressions.functions import CLOCK_FUNCTIONS, CLOCK_KEYWORDS, ROW_REMEDY, check_function
from plugins.transforms.expressions.trees import (
    CLOCK,
    INPUT,
    SEVERAL_EXPRESSIONS,
    InvalidExpression,
    Node,
    get_literal_kind,
    iter_nodes,
    list_arguments,
    list_tokens,
    map_children,
    parse_tree,
)

MAX_LENGTH = 20_000
MAX_NODES = 20_000
MAX_DEPTH = 100
"""Characters, nodes and levels of one expression. The node parses it on its event loop."""
MAX_TOTAL_NODES = 200_000
"""Nodes of all expressions of a transform. A computed column counts each time that it is used."""
MAX_CACHED_LENGTH = 200_000
"""Characters of the expressions whose trees are kept. A tree needs up to 1 kB for each."""
_CLAUSES = frozenset({"select", "window", "group", "pivot", "unpivot", "pivot_wider", "pivot_longer"})
"""Reserved words that begin a query or a clause in which the parser copies expressions."""
_SUBQUERY = ("has a subquery", f"{ROW_REMEDY}. For a list of values, write IN (1, 2)")
_PLAIN_CLASSES = ("BETWEEN", "CASE", "CAST", "COLLATE", "COMPARISON", "CONJUNCTION", "CONSTANT", "LAMBDA", "OPERATOR")
_NULL_COMPARISONS = ("COMPARE_EQUAL", "COMPARE_NOTEQUAL")
ANY_KEY = ""
"""Stands for all keys of a JSON object."""
INNER_KEYS = '"'
"""Stands for the keys of the JSON that is written inside a JSON string."""
_JSON_LOOKUPS = re.compile(r"->>|(array|struct)_extract|json_extract(_path|_path_text|_string)?|json_value")
"""The functions and operators that take JSON and a path."""
_JSON_PARSERS = re.compile(r"from_json\w*|json_(?!(array|array_length|object|pretty|quote|valid)$)\w+")
"""The functions whose result may depend on any key."""
_JSON_UNQUOTERS = re.compile(r"->>|json_extract_(path_text|string)|from_json\w*|json_transform\w*")
"""The functions and operators that return a JSON string without its quotes and escapes."""
_PLAIN_PATH = re.compile(r"\w+|\$(\.\w+|\[\d+\])+")
_TOO_LARGE = ("is too long or too deeply nested", "split it over several transforms")


@dataclass(frozen=True, eq=False)
class Expression:
    """A checked expression.

    Attributes:
        label: Names it in messages: "where", or "compute total".
        own_tree: As it was written, with the names of computed columns.
        references: The computed columns that `own_tree` names.
        size: The nodes of `tree`.
        depth: The levels below the root of `tree`.
        inputs: The fields of the record that it reads. A dot may lead into an object.
        aliases: The computed columns that it reads. Their expressions are part of `tree`, and their inputs of `inputs`.
        reads_clock: It uses the start of the run, as `now()` does.

    """

    label: str
    own_tree: Node
    references: Mapping[str, "Expression"]
    size: int
    depth: int
    inputs: tuple[str, ...]
    aliases: tuple[str, ...]
    reads_clock: bool

    @functools.cached_property
    def tree(self) -> Node:
        """With the expressions of computed columns in place of their names. Use it only in a worker: it can be huge."""
        return self.expand_node(self.own_tree)

    @functools.cached_property
    def fingerprint(self) -> str:
        """Equal for expressions with the same label and `tree`."""
        return repr((self.label, self.tree))

    @functools.cached_property
    def json_keys(self) -> frozenset[str]:
        """The keys that `tree` may look up in JSON text, as `->>` does; also `ANY_KEY` and `INNER_KEYS`."""
        return _find_json_keys(self.tree)

    def expand_node(self, node: Node) -> Node:
        if node["class"] == INPUT and (column := self.references.get(node["name"])):
            return column.expand_node(column.own_tree)
        return map_children(node, self.expand_node)


class Expressions(NamedTuple):
    """The expressions of one transform. `computed`: by the name of their column."""

    conditions: tuple[Expression, ...]
    computed: Mapping[str, Expression]

    def list_all(self) -> list[Expression]:
        return [*self.conditions, *self.computed.values()]


_parsed_lengths: list[int] = []
"""Of the calls of `parse_expressions` since its cache was last emptied."""


@functools.cache
def parse_expressions(where: tuple[str, ...], compute: tuple[tuple[str, str], ...]) -> Expressions:
    """Parse the conditions, and the pairs of a column and its expression. Raises InvalidOption.

    The name of a computed column stands for its expression, unless that reads the field which it replaces. Then the
    name means the field everywhere, as in `SET price = price * 2`.
    """
    trees = {name: _parse_option("compute", name, text) for name, text in compute}
    resolver = _AliasResolver({name: tree for name, tree in trees.items() if name not in _list_inputs(tree)})
    expressions = Expressions(
        conditions=tuple(resolver.resolve_tree(None, _parse_option("where", None, text)) for text in where),
        computed={name: resolver.resolve_tree(name, tree) for name, tree in trees.items()},
    )
    if sum(_parsed_lengths) > MAX_CACHED_LENGTH:
        parse_expressions.cache_clear()
        _parsed_lengths.clear()
    _parsed_lengths.append(len(repr((where, compute))))
    return expressions


def _parse_option(option: str, key: str | None, text: str) -> Node:
    try:
        _check_text(text)
        return _check_node(parse_tree(text), frozenset(), 0)
    except InvalidExpression as error:
        subject = f"{text[:200]!r} " if key is None else ""  # the value of a key is shown anyway
        raise InvalidOption(option, subject + error.problem, remedy=error.remedy, key=key) from None
    except RecursionError:
        raise InvalidOption(option, _TOO_LARGE[0], remedy=_TOO_LARGE[1], key=key) from None


def _check_text(text: str) -> None:
    """Refuse what must not reach the parser, which cannot be interrupted."""
    if len(text) > MAX_LENGTH:
        raise InvalidExpression(*_TOO_LARGE)
    if not text.strip() or re.search("[\0\ud800-\udfff]", text):
        raise InvalidExpression("is empty or has an invalid character", "remove it")
    tokens = list_tokens(text)
    depths = list(itertools.accumulate((token in ("(", "[", "{")) - (token in (")", "]", "}")) for token in tokens))
    if max(depths, default=0) > MAX_DEPTH:
        raise InvalidExpression(*_TOO_LARGE)
    words = ["" if previous == "." else token for previous, token in itertools.pairwise(["", *tokens])]  # as in a.when
    _check_clauses(words)
    _check_case_operands(words, depths)


def _check_clauses(words: Sequence[str]) -> None:
    for previous, word in itertools.pairwise(words):
        if previous == "(" and word in ("select", "with"):
            raise InvalidExpression(*_SUBQUERY)
        is_clause = word in _CLAUSES and previous != "within"
        is_next_statement = previous == ";" and word != ";"
        if is_clause or is_next_statement:
            raise InvalidExpression(*SEVERAL_EXPRESSIONS)


def _check_case_operands(words: Sequence[str], depths: Sequence[int]) -> None:
    """Refuse a CASE with a large operand. The parser copies it for each WHEN, so 30 nested ones fill the memory."""
    start = None
    longest = 0
    for index, word in enumerate(words):
        if word == "case":
            if start is not None:
                remedy = "write the outer one as CASE WHEN ... = ... THEN"
                raise InvalidExpression("has a CASE between CASE and WHEN", remedy)
            start = index
        elif word == "when" and start is not None and depths[index] == depths[start]:
            longest = max(longest, index - start - 1)
            start = None
    if longest * words.count("when") > 2 * MAX_NODES:  # a node has about two tokens
        raise InvalidExpression(*_TOO_LARGE)


def _check_node(node: Node, variables: frozenset[str], depth: int) -> Node:
    """Return the node with `INPUT` and `CLOCK` in place. `variables`: the parameters of the lambdas around it."""
    if depth > MAX_DEPTH:
        raise InvalidExpression(*_TOO_LARGE)
    match node["class"]:
        case "COLUMN_REF":
            return _resolve_column(node, variables)
        case "FUNCTION" if node["function_name"].lower() in CLOCK_FUNCTIONS and not node["arguments"]:
            return {"class": CLOCK, "sql_type": CLOCK_FUNCTIONS[node["function_name"].lower()]}
        case "FUNCTION":
            _check_call(node)
        case "TYPE":
            node = _check_type(node)
        case "LAMBDA" if node.get("syntax_type") == "LAMBDA_KEYWORD":  # otherwise it is the operator -> of JSON
            parameters = (child for child in iter_nodes(node["lhs"]) if child["class"] == "COLUMN_REF")
            variables |= {parameter["column_names"][0].lower() for parameter in parameters}
        case "COMPARISON" if node["type"] in _NULL_COMPARISONS and _has_null_operand(node):
            raise InvalidExpression("compares with NULL, which is never true", "write IS NULL or IS NOT NULL")
        case "SUBQUERY":
            raise InvalidExpression(*_SUBQUERY)
        case "WINDOW":
            raise InvalidExpression("has a window function", ROW_REMEDY)
        case other if other not in _PLAIN_CLASSES:
            raise InvalidExpression("has *, a parameter or a column number", "name each column, and write each value")
    return map_children(node, lambda child: _check_node(child, variables, depth + 1))


def _has_null_operand(comparison: Node) -> bool:
    return "NULL_LITERAL" in (get_literal_kind(comparison["left"]), get_literal_kind(comparison["right"]))


def _resolve_column(node: Node, variables: frozenset[str]) -> Node:
    name = ".".join(node["column_names"])
    if node["column_names"][0].lower() in variables:
        return node
    is_quoted = node["query_location_length"] == len(name) + 2
    if name.lower() in CLOCK_KEYWORDS and not is_quoted:
        return {"class": CLOCK, "sql_type": CLOCK_FUNCTIONS[name.lower()]}
    return {"class": INPUT, "name": name}


def _check_call(call: Node) -> None:
    name = call["function_name"].lower()
    if call["schema"] or call["catalog"]:
        raise InvalidExpression(f"has a dot before {name}()", f"write {name}(...) with all its arguments")
    if name == "age" and len(list_arguments(call)) == 1:
        raise InvalidExpression("calls age() with one argument", "write age(current_date, ...)")
    if name in CLOCK_FUNCTIONS:
        raise InvalidExpression(f"gives {name}() an argument", "remove it, or use date_trunc('second', now())")
    check_function(name)


def _check_type(node: Node) -> Node:
    """Keep two type names from losing digits that PostgreSQL keeps."""
    name = node["type_name"].upper()
    if name in ("DECIMAL", "NUMERIC", "DEC") and not node["children"]:
        remedy = "give the digits, such as DECIMAL(18,2)"
        raise InvalidExpression("casts to DECIMAL, which would round to three digits after the point", remedy)
    return node | {"type_name": "DOUBLE", "qualified_name": {"path": ["DOUBLE"]}} if name == "FLOAT" else node


def _list_inputs(tree: Node) -> tuple[str, ...]:
    return tuple(dict.fromkeys(node["name"] for node in iter_nodes(tree) if node["class"] == INPUT))


def _list_levels(tree: Node) -> list[tuple[Node, int]]:
    """List the nodes of a tree, each with the number of levels above it."""
    levels: list[tuple[Node, int]] = []

    def visit_node(node: Node, level: int) -> Node:
        levels.append((node, level))
        return map_children(node, lambda child: visit_node(child, level + 1))

    visit_node(tree, 0)
    return levels


class _AliasResolver:
    """Links the expressions of a transform to the computed columns that they read, and measures them unexpanded."""

    def __init__(self, aliases: Mapping[str, Node]) -> None:
        self._aliases = aliases
        self._resolved: dict[str, Expression] = {}
        self._total_size = 0

    def resolve_tree(self, column: str | None, tree: Node, path: tuple[str, ...] = ()) -> Expression:
        """Return the expression of a tree, linked to the computed columns that it reads. Raises InvalidOption.

        `column`: None for a condition. `path`: the computed columns that lead to this tree.
        """
        if column is not None and column in self._resolved:
            return self._resolved[column]
        option = "where" if column is None else "compute"
        references = {name: self._resolve_alias(name, path) for name in _list_inputs(tree) if name in self._aliases}
        expression = _build_expression(option if column is None else f"{option} {column}", tree, references)
        self._total_size += expression.size
        if expression.size > MAX_NODES or expression.depth > MAX_DEPTH or self._total_size > MAX_TOTAL_NODES:
            problem = f"{_TOO_LARGE[0]}, because a computed column counts each time that it is used"
            raise InvalidOption(option, problem if references else _TOO_LARGE[0], remedy=_TOO_LARGE[1], key=column)
        if column is not None:
            self._resolved[column] = expression
        return expression

    def _resolve_alias(self, name: str, path: tuple[str, ...]) -> Expression:
        if name in path:
            raise InvalidOption(
                "compute",
                f"{' and '.join(path)} are computed from each other",
                remedy="give one of them a new name, or use rename to swap fields",
                key=name,
            )
        if len(path) > MAX_DEPTH:
            raise InvalidOption("compute", _TOO_LARGE[0], remedy=_TOO_LARGE[1], key=path[0])
        return self.resolve_tree(name, self._aliases[name], (*path, name))


def _build_expression(label: str, tree: Node, references: Mapping[str, Expression]) -> Expression:
    levels = _list_levels(tree)
    names = [(node["name"], level) for node, level in levels if node["class"] == INPUT]
    uses = [(references[name], level) for name, level in names if name in references]
    inputs = (references[name].inputs if name in references else (name,) for name in dict(names))
    aliases = ((name, *column.aliases) for name, column in references.items())
    depth = max([level for _, level in levels] + [level + 1 + column.depth for column, level in uses])
    reads_clock = any(node["class"] == CLOCK for node, _ in levels) or any(column.reads_clock for column, _ in uses)

    return Expression(
        label=label,
        own_tree=tree,
        references=references,
        size=len(levels) + sum(column.size for column, _ in uses),
        depth=depth,
        inputs=tuple(dict.fromkeys(itertools.chain(*inputs))),
        aliases=tuple(dict.fromkeys(itertools.chain(*aliases))),
        reads_clock=reads_clock,
    )


def _find_json_keys(tree: Node) -> frozenset[str]:
    keys = {key for node in iter_nodes(tree) for key in _list_json_keys(node)}
    return frozenset(keys | {INNER_KEYS} if keys and any(map(_parses_json_string, iter_nodes(tree))) else keys)


def _parses_json_string(node: Node) -> bool:
    """Check whether a node may read as JSON a string that was taken out of JSON, as in `(doc->>'body')->>'id'`."""
    parts = iter_nodes(node["type_expr"]) if node["class"] == "CAST" else [node]
    if not any(map(_list_json_keys, parts)):
        return False
    return any(_JSON_UNQUOTERS.fullmatch(_get_operation(inner)) for inner in iter_nodes(list(node.values())))


def _get_operation(node: Node) -> str:
    return str(node.get("function_name") or node.get("type")).lower()


def _list_json_keys(node: Node) -> list[str]:
    """List the keys that a node looks up if its operand is JSON."""
    match node["class"]:
        case "FUNCTION" if _JSON_LOOKUPS.fullmatch(node["function_name"].lower()):
            paths = list_arguments(node)[1:]
        case "OPERATOR" if _JSON_LOOKUPS.fullmatch(node["type"].lower()):
            paths = node["children"][1:]
        case "LAMBDA" if node.get("syntax_type") != "LAMBDA_KEYWORD":  # the operator ->
            paths = [node["expr"]]
        case "FUNCTION" if _JSON_PARSERS.fullmatch(node["function_name"].lower()):
            return [ANY_KEY]
        case "TYPE" if node["type_name"].upper() in ("MAP", "STRUCT", "VARIANT"):
            return [ANY_KEY]
        case _:
            return []
    return [key for path in paths for key in _list_path_keys(path)]


def _list_path_keys(path: Node) -> list[str]:
    match get_literal_kind(path):
        case "INTEGER":
            return []
        case "STRING" if _PLAIN_PATH.fullmatch(text := path["literal"]["text"]):
            return re.findall(r"\w+", re.sub(r"\[\d+\]", "", text))
    return [ANY_KEY]
