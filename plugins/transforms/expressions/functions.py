"""Decides which functions an expression may call: those whose result depends on their arguments alone.

The rules read DuckDB's catalogue, so a function of a later version is refused unless it declares that it is consistent.
"""

import functools
from typing import NamedTuple

from collect_node.grouping import group_pairs
from plugins.shared.options.decoding import find_nearest_name
from plugins.transforms.expressions.engine import open_cursor
from plugins.transforms.expressions.trees import InvalidExpression, Node, iter_nodes, parse_own_tree

CLOCK_FUNCTIONS = {
    **dict.fromkeys(("now", "current_timestamp", "get_current_timestamp", "transaction_timestamp"), "TIMESTAMPTZ"),
    **dict.fromkeys(("current_date", "today"), "DATE"),
    **dict.fromkeys(("localtimestamp", "current_localtimestamp"), "TIMESTAMP"),
    **dict.fromkeys(("current_time", "localtime", "current_localtime", "get_current_time"), "TIME"),
}
"""The functions that stand for the start of the run, and their types."""
CLOCK_KEYWORDS = ("current_timestamp", "current_date", "current_time", "localtimestamp", "localtime")
"""The clock functions that need no parentheses."""
ROW_REMEDY = "an expression sees one row at a time, so use the source's option `query`, or a step after the copy"
_ENGINE_FUNCTIONS = frozenset({
    "alias", "combine", "finalize", "index_key", "json_deserialize_sql", "json_serialize_plan", "json_serialize_sql",
    "parse_duckdb_log_message", "to_aggregate_state", "version",
})  # fmt: skip
"""They are declared as consistent, but work on DuckDB itself."""
_RANDOM_FUNCTIONS = ("random", "uuid", "uuidv4", "uuidv7", "gen_random_uuid")
_ROW_GENERATORS = ("unnest", "unlist")


class _Overload(NamedTuple):
    kind: str
    stability: str | None
    definition: str | None


@functools.cache
def _load_catalogue() -> dict[str, list[_Overload]]:
    query = "SELECT DISTINCT lower(function_name), function_type, stability, macro_definition FROM duckdb_functions()"
    with open_cursor() as cursor:
        return group_pairs((name, _Overload(*overload)) for name, *overload in cursor.execute(query).fetchall())


def check_function(name: str) -> None:
    """Raise InvalidExpression unless an expression may call this function. `name`: in lower case."""
    if _is_allowed(name):
        return
    catalogue = _load_catalogue()
    kinds = {overload.kind for overload in catalogue.get(name, ())}
    if name in _RANDOM_FUNCTIONS:
        remedy = "a retry would store other rows. Derive the value from the row, such as md5(CAST(id AS TEXT))"
        raise InvalidExpression(f"calls {name}(), which gives another result each time", remedy)
    if name in _ROW_GENERATORS or kinds & {"aggregate", "window"}:
        raise InvalidExpression(f"calls {name}(), which is an aggregate or works on several rows", ROW_REMEDY)
    if kinds:
        remedy = "use only the row's columns, constants and now()"
        raise InvalidExpression(f"calls {name}(), whose result does not depend on the row alone", remedy)
    nearest = find_nearest_name(name, list(catalogue))
    remedy = f"did you mean {nearest}()?" if nearest and _is_allowed(nearest) else "use a scalar function of DuckDB"
    raise InvalidExpression(f"calls {name}(), which does not exist", remedy)


def _is_allowed(name: str, callers: tuple[str, ...] = ()) -> bool:
    """Check whether a function depends on its arguments alone. `callers`: the macros that lead to it."""
    # A macro that calls itself is refused too, and so are DuckDB's internal functions.
    if name in _ENGINE_FUNCTIONS or name in callers or name.startswith("__"):
        return False
    overloads = _load_catalogue().get(name, [])
    if macros := [overload.definition or "" for overload in overloads if overload.kind == "macro"]:
        return all(_is_pure(node, (*callers, name)) for text in macros for node in iter_nodes(parse_own_tree(text)))
    # An overload for time zones is only "consistent within a query", but our time zone is fixed for a run.
    stabilities = {overload.stability for overload in overloads if overload.kind == "scalar"}
    return "CONSISTENT" in stabilities and "VOLATILE" not in stabilities


def _is_pure(node: Node, callers: tuple[str, ...]) -> bool:
    """Check one node in the definition of a macro."""
    match node["class"]:
        case "FUNCTION":
            return _is_allowed(node["function_name"].lower(), callers)
        case "COLUMN_REF":
            return node["column_names"][0].lower() not in CLOCK_KEYWORDS
    return node["class"] not in ("SUBQUERY", "WINDOW")
