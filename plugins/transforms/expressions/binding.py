"""Checks an expression against the types of its inputs, and writes the SQL that evaluates it.

DuckDB casts text to the type of a number beside it, and rounds: `qty = '2.6'` would be true for 3. So a quoted number
becomes a number, any other text beside a number is refused, and a cast from text to an integer fails for a fraction.
If decimals need more than 38 digits together, DuckDB would drop those after the point; here the row fails instead.
A constant that does not fit its type is refused here, because it would fail in every row.
"""

import datetime as dt
import re
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import duckdb
import pyarrow as pa

from collect_node._data import arrow, types
from collect_node.plugin import Type
from plugins.transforms.expressions.engine import describe_error, quote_text
from plugins.transforms.expressions.inputs import INTERVAL, MAX_DIGITS
from plugins.transforms.expressions.syntax import Expression
from plugins.transforms.expressions.trees import (
    CLOCK,
    INPUT,
    InvalidExpression,
    Node,
    fill_template,
    format_tree,
    get_literal_kind,
    list_arguments,
    map_children,
    parse_own_tree,
)

TABLE = "batch"
CLOCK_COLUMN = f"_clock_{uuid.uuid4().hex}"
"""Has the start of the run, in a query that serves several runs. No expression can guess it, so it can be replaced."""
_INTEGER_TYPE = re.compile(r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)")
_NUMBER_TYPE = re.compile(rf"{_INTEGER_TYPE.pattern}|FLOAT|DOUBLE|DECIMAL\(\d+,\d+\)")
_NUMBER = re.compile(r"\s*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?\s*", re.ASCII)
_UNSUPPORTED_TYPE = re.compile(r"\b(BIT|BIGNUM|VARIANT|GEOMETRY|UNION|TYPE|TIME WITH TIME ZONE)\b")
_NAMED_TYPES = {"UUID": Type("uuid"), "JSON": types.JSON, "INTERVAL": INTERVAL}
"""DuckDB gives the first two to Arrow as text."""
_SPOIL_FRACTION = r"regexp_replace($1, '^(.*\.[0-9]*[1-9].*|.*[0-9.][eE]-.*)$', '\1 (not a whole number)')"
"""Makes the cast to an integer fail. `error()` cannot be used, because `TRY` does not catch it."""
_DECIMAL_TYPE = re.compile(r"DECIMAL\((\d+),(\d+)\)")
_INTEGER_DIGITS = {"TINYINT": 3, "SMALLINT": 5, "INTEGER": 10, "BIGINT": 19, "HUGEINT": 39}
_CAST_REMEDY = "use CAST(... AS ...) in the expression, or give the field another type with `types`"
_JSON_LIST_REMEDY = "cast the JSON to a list first, as in CAST(tags AS TEXT[])"


class BoundExpression(NamedTuple):
    """An expression whose types are checked.

    `sql` reads the table `TABLE`. `guarded_sql` gives null for a row that fails.

    For the other rows it gives true or false if it is a condition, and otherwise a struct with the `value`.
    """

    label: str
    sql: str
    guarded_sql: str
    type: Type

    def fill_clock(self, now: dt.datetime) -> "BoundExpression":
        """Put the start of a run in the place of `CLOCK_COLUMN`. DuckDB computes with a constant only once."""
        moment = format_moment(now)
        return self._replace(
            sql=self.sql.replace(CLOCK_COLUMN, moment), guarded_sql=self.guarded_sql.replace(CLOCK_COLUMN, moment)
        )


@dataclass(eq=False, repr=False)
class ArrowStream:
    """Hands a table to DuckDB as a plain stream. For a `pyarrow.Table` it would import `pyarrow.dataset`."""

    table: pa.Table

    def __arrow_c_schema__(self) -> object:
        return self.table.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.table.__arrow_c_stream__(requested_schema)


def name_column(index: int) -> str:
    """Name an input in queries. DuckDB ignores the case of names, so a field cannot keep its own."""
    return f"_input_{index}"


def format_moment(moment: dt.datetime) -> str:
    return f"CAST('{moment.astimezone(dt.UTC)}' AS TIMESTAMPTZ)"


def restore_names(message: str, inputs: Sequence[str]) -> str:
    """Put the names of the fields back into a message of DuckDB."""
    names = {name_column(index): name for index, name in enumerate(inputs)}
    return re.sub(r"_input_\d+", lambda match: names.get(match[0], match[0]), message)


class ExpressionBinder:
    """Binds expressions to the `inputs`, whose types are those of the empty table `TABLE` of the cursor.

    `now`: the SQL for the start of the run, which is a constant or `CLOCK_COLUMN`.
    """

    def __init__(self, cursor: duckdb.DuckDBPyConnection, inputs: Sequence[str], now: str) -> None:
        self._cursor = cursor
        self._inputs = inputs
        self._now = now
        self._types: dict[int, tuple[Node, str]] = {}
        """The `id` of a node -> the node, which keeps that id in use, and its type."""
        relation = cursor.sql(f"FROM {TABLE}")
        self._column_types = dict(zip(relation.columns, map(str, relation.types), strict=True))

    def bind_expression(self, expression: Expression, *, is_condition: bool) -> BoundExpression:
        """Check the types of an expression, and write its SQL. Raises InvalidExpression."""
        try:
            tree = self._bind_node(expression.tree)
            sql = format_tree(tree)
            result_type = self._find_result_type(sql)
        except (duckdb.ProgrammingError, duckdb.DataError, duckdb.NotSupportedError) as error:
            problem = restore_names(describe_error(error), self._inputs).partition(". You might need")[0]
            is_json_list = re.search(r"'(list|array)_\w+\(JSON", problem)
            raise InvalidExpression(problem, _JSON_LIST_REMEDY if is_json_list else _CAST_REMEDY) from None
        if not is_condition:
            return BoundExpression(expression.label, sql, f"TRY(struct_pack(value := {sql}))", result_type)
        if result_type not in (types.BOOLEAN, types.NULL):
            raise InvalidExpression(f"it gives {result_type}, not true or false", "compare it, as in qty > 0")
        verdict = format_tree(_guard_condition(tree, is_negated=False))
        return BoundExpression(expression.label, sql, verdict, types.BOOLEAN)

    def _find_result_type(self, sql: str) -> Type:
        relation = self._cursor.sql(f"SELECT {sql} AS value FROM {TABLE}")  # noqa: S608 -- from the checked tree
        name = str(relation.types[0])
        if name in _NAMED_TYPES:
            return _NAMED_TYPES[name]
        arrow_type = relation.to_arrow_table().schema.types[0]
        if not (_UNSUPPORTED_TYPE.search(name) or "interval" in str(arrow_type).replace("interval:", "")):
            return arrow.from_arrow_type(arrow_type)
        raise InvalidExpression(f"no sink can store its type {name}", "cast it to TEXT")

    def _bind_node(self, node: Node) -> Node:
        """Return a tree with the inputs and the clock filled in, and the casts that keep its numbers exact."""
        if node["class"] == INPUT:
            return parse_own_tree(name_column(self._inputs.index(node["name"])))
        if node["class"] == CLOCK:
            moment = self._now
            if node["sql_type"] != "TIMESTAMPTZ":
                moment = f"CAST({moment} AS TIMESTAMP)"
            return parse_own_tree(f"CAST({moment} AS {node['sql_type']})")

        node = map_children(node, self._bind_node)
        if node["class"] == "CAST":
            return self._check_cast(node)
        is_length = node["class"] == "FUNCTION" and node["function_name"].lower() in ("len", "length")
        if is_length and any(self._find_type(argument) == "JSON" for argument in list_arguments(node)):
            raise InvalidExpression("the length of JSON is ambiguous", "use json_array_length(), or cast it to TEXT")
        if node["class"] == "FUNCTION" and node["function_name"].lower() == "timezone":
            self._check_time_zone(list_arguments(node))

        node = _replace_children(node, self._check_operands(_list_operands(node)))
        if node["class"] == "FUNCTION" and node["function_name"] in ("+", "-", "%"):
            operands = list_arguments(node)
            return _replace_children(node, self._narrow_days(operands) or self._align_decimals(operands))
        return _replace_children(node, self._align_decimals(_list_operands(node)))

    def _find_type(self, node: Node) -> str:
        """Return the name of the SQL type; "" if it is unknown, as for the parameter of a lambda."""
        if node["class"] == "COLUMN_REF":
            return self._column_types.get(node["column_names"][0], "")
        if get_literal_kind(node) == "INTEGER" and len(node["literal"]["text"]) < _INTEGER_DIGITS["INTEGER"]:
            return "INTEGER"  # a long list of them would take a query each
        if id(node) not in self._types:
            try:
                relation = self._cursor.sql(f"SELECT {format_tree(node)} FROM {TABLE}")  # noqa: S608 -- as above
                self._types[id(node)] = node, str(relation.types[0])
            except duckdb.BinderException:
                self._types[id(node)] = node, ""
        return self._types[id(node)][1]

    def _check_cast(self, cast: Node) -> Node:
        target = self._find_type(cast | {"child": parse_own_tree("NULL")})
        is_constant = get_literal_kind(cast["child"]) == "STRING"
        if _INTEGER_TYPE.fullmatch(target) and self._find_type(cast["child"]) == "VARCHAR":
            cast = cast | {"child": fill_template(_SPOIL_FRACTION, cast["child"])}
        if is_constant:
            self._cursor.execute(f"SELECT {format_tree(cast)} IS NULL").fetchall()
        return cast

    def _narrow_days(self, operands: Sequence[Node]) -> dict[int, Node]:
        """Let a date take days of 64 bits, which is the type of all inferred integers."""
        kinds = {self._find_type(node): node for node in operands}
        if kinds.keys() != {"DATE", "BIGINT"}:
            return {}
        return {id(kinds["BIGINT"]): fill_template("CAST($1 AS INTEGER)", kinds["BIGINT"])}

    def _align_decimals(self, operands: Sequence[Node]) -> dict[int, Node]:
        """Return casts to the largest scale, by the `id` of their operand, if the common type would lose it."""
        if any(get_literal_kind(node) == "STRING" for node in operands):  # its type is not known before it is cast
            return {}
        digits = [_count_digits(kind) for node in operands if (kind := self._find_type(node)) != '"NULL"']
        known = [pair for pair in digits if pair]
        scale = max((after for _, after in known), default=0)
        # Nothing is lost if an operand is a float or not a number, if all are integers, or if all digits fit.
        if len(known) < len(digits) or not scale or max(before for before, _ in known) + scale <= MAX_DIGITS:
            return {}
        return {id(node): fill_template(f"CAST($1 AS DECIMAL({MAX_DIGITS},{scale}))", node) for node in operands}

    def _check_time_zone(self, arguments: Sequence[Node]) -> None:
        if arguments and get_literal_kind(arguments[0]) == "STRING":
            try:
                self._cursor.execute(f"SELECT timezone({format_tree(arguments[0])}, now()) IS NULL").fetchall()
            except duckdb.NotSupportedError as error:
                raise InvalidExpression(describe_error(error), "write a name such as 'Europe/Berlin'") from None

    def _check_operands(self, operands: Sequence[Node]) -> dict[int, Node]:
        """Check expressions that get a common type. Returns the numbers for the quoted ones, by their `id`."""
        texts = {id(node): node["literal"]["text"] for node in operands if get_literal_kind(node) == "STRING"}
        kinds = [self._find_type(node) for node in operands if id(node) not in texts]
        numbers = {}
        if any(map(_NUMBER_TYPE.fullmatch, kinds)):
            if "VARCHAR" in kinds or "JSON" in kinds:
                raise InvalidExpression("it mixes text with a number", f"put the value in quotes, or {_CAST_REMEDY}")
            numbers = {key: parse_own_tree(text) for key, text in texts.items() if _NUMBER.fullmatch(text)}

        # The other quoted values must fit the type beside them.
        others = [text for key, text in texts.items() if key not in numbers]
        kind = next((kind for kind in kinds if kind not in ("", "VARCHAR", '"NULL"')), "")
        if others and kind:
            try:
                self._cursor.execute(
                    f"SELECT CAST([{', '.join(map(quote_text, others))}] AS {kind}[]) IS NULL"
                ).fetchall()
            except duckdb.DataError as error:
                remedy = "write a number as 12.5 and a date as '2024-01-31'; IS NULL finds a missing value"
                if kind == "JSON":
                    remedy = "use ->> to read text from JSON"
                raise InvalidExpression(describe_error(error), remedy) from None
        return numbers


def _count_digits(sql_type: str) -> tuple[int, int] | None:
    """Return the digits before and after the point. None: the type is neither an integer nor a decimal."""
    if match := _DECIMAL_TYPE.fullmatch(sql_type):
        return int(match[1]) - int(match[2]), int(match[2])
    match = _INTEGER_TYPE.fullmatch(sql_type)
    return (_INTEGER_DIGITS[match[1]] + sql_type.startswith("U"), 0) if match else None


def _replace_children(node: Node, replacements: Mapping[int, Node]) -> Node:
    return map_children(node, lambda child: replacements.get(id(child), child)) if replacements else node


def _list_operands(node: Node) -> list[Node]:
    """List the children of a node that DuckDB casts to a common type."""
    match node["class"]:
        case "COMPARISON":
            return [node["left"], node["right"]]
        case "BETWEEN":
            return [node["input"], node["lower"], node["upper"]]
        case "OPERATOR" if node["type"] in ("COMPARE_IN", "COMPARE_NOT_IN", "OPERATOR_COALESCE"):
            return list(node["children"])
        case "FUNCTION" if node["function_name"] == "list_value":
            return list_arguments(node)
        case "CASE":
            return [*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]]
        case "FUNCTION" if node["function_name"].lower() in ("nullif", "greatest", "least"):
            return list_arguments(node)
        case "FUNCTION" if node["function_name"].lower() == "if":
            return list_arguments(node)[1:]  # without the condition
    return []


def _guard_condition(node: Node, *, is_negated: bool) -> Node:
    """Return a condition that is true for the rows to keep, false for the others, and null for those that fail.

    A part that fails does not count if the others decide, as in `qty <> 0 AND total / qty > 5`. That holds in whatever
    order DuckDB evaluates them. Null is free to mean failure, because each unknown part gets the value that rejects.
    """
    if node["class"] == "CONJUNCTION":
        return map_children(node, lambda child: _guard_condition(child, is_negated=is_negated))
    if node["type"] == "OPERATOR_NOT":
        return map_children(node, lambda child: _guard_condition(child, is_negated=not is_negated))
    return fill_template(f"TRY(coalesce(CAST($1 AS BOOLEAN), {is_negated}))", node)
