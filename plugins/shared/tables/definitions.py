"""What a database holds besides rows, and how a copy differs from its source in that.

A copy has the rows, the column types and the primary key of each table. `compare_definitions` finds the rest: the
objects that the destination lacks, and the columns that it stores as another type.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from collect_node._data import types
from collect_node._data.types import Field, Type
from collect_node.grouping import group_by
from collect_node.plurals import abbreviate_names as abbreviate_names  # noqa: PLC0414 -- for the report of a copy

ObjectKind = Literal[
    "view", "foreign table", "extension table", "large object table", "zero-column table", "sequence", "function",
    "full-text rowid", "primary key", "unique index", "index", "foreign key", "default", "generation expression",
    "check constraint", "trigger", "partition key",
]  # fmt: skip
"""In the order of the report. A default includes a sequence that fills the column."""
STANDALONE_KINDS = (
    "view", "foreign table", "extension table", "large object table", "zero-column table", "sequence", "function",
)  # fmt: skip
"""These have a name of their own. All others are parts of a table."""
FORBIDDEN_SCHEMA = "the user may not read the schema"
"""Begins the reason for a table that is left out for lack of a privilege."""
UNCOPIED_KINDS = ("extension table", "large object table", "zero-column table")
"""Their rows are not copied, so they are named even if the destination has such a table."""

_PLAIN_TYPE = re.compile(r"(tiny|medium|long|n?var|n|bp)?(char|text|[bc]lob|binary)|character( varying)?|bytea")
"""The native types of text and bytes that mean nothing more. Others, such as `inet`, have their own operators."""
_SPECIAL_NUMBERS = ("money", "year", "bit")
_ARGUMENTS = re.compile(r"\(.*\)| COLLATE .*", re.DOTALL)
_FIELD_NAMES = re.compile(r" <(.*)>", re.DOTALL)
"""In the declaration of a composite type of PostgreSQL."""


class DatabaseObject(NamedTuple):
    """An object besides the rows, such as an index or a view.

    `table`: the table that it is a part of, or its own name. `columns`: their names with commas, if it has some.
    """

    kind: ObjectKind
    table: str
    columns: str = ""


class Definitions(msgspec.Struct):
    """The `columns` of each table, and the other `objects`. Tables are named as the streams of a source are.

    `unlisted`: kinds of objects that the catalogue may hide from this user -> the privilege that shows them.
    """

    columns: dict[str, list[Field]] = {}
    objects: list[DatabaseObject] = []
    unlisted: dict[str, str] = {}


class CopiedPlace(NamedTuple):
    """Where a sink has stored a table of the source.

    `table`: its name in the sink's `Definitions`. `choose_column`: predicts a column if the sink has no definitions.
    `overrides`: the columns whose types the user has chosen.
    """

    table: str
    choose_column: Callable[[Field], Field | None]
    overrides: Mapping[str, str]


class Differences(msgspec.Struct):
    """See the fields of the same names in `CopyResult`.

    `other_tables`: a pattern -> the tables that it would match in the schemas that the source does not read.
    """

    left_out: dict[str, list[str]] = {}
    replaced_types: dict[str, list[str]] = {}
    unlisted: dict[str, str] = {}
    stale_tables: list[str] = []
    other_tables: dict[str, list[str]] = {}


def compare_definitions(source: Definitions, sink: Definitions, copied: Mapping[str, CopiedPlace]) -> Differences:
    """Compare the `copied` tables of the source, and all its standalone objects, with what one sink has."""
    differences = Differences()
    for kind, table, columns in _iter_missing_objects(source, sink, copied):
        differences.left_out.setdefault(kind, []).append(f"{table}({columns})" if columns else table)
    for table, destination in copied.items():
        stored = {column.name.casefold(): column for column in sink.columns.get(destination.table, ())}
        for field in source.columns.get(table, ()):
            column = stored.get(field.name.casefold()) if stored else destination.choose_column(field)
            if column and field.name not in destination.overrides and is_type_replaced(field, column):
                change = f"{_name_type(field)} as {_name_type(column)}"
                differences.replaced_types.setdefault(change, []).append(f"{table}.{field.name}".removeprefix("."))
    return differences


def _iter_missing_objects(
    source: Definitions, sink: Definitions, copied: Mapping[str, CopiedPlace]
) -> Iterator[DatabaseObject]:
    """Yield the objects that the sink lacks. Parts of tables match by their columns, because their names differ."""
    present = Counter((kind, table, columns.casefold()) for kind, table, columns in sink.objects)
    keyed = {table for kind, table, _ in sink.objects if kind == "primary key"}
    for wanted in source.objects:
        kind = wanted.kind
        if kind in STANDALONE_KINDS:
            # A view that was copied as a table is not missing. The rows of `UNCOPIED_KINDS` are missing in any case.
            if kind in UNCOPIED_KINDS or not (wanted.table in copied or present[kind, wanted.table, ""]):
                yield wanted
        elif wanted.table in copied:
            table = copied[wanted.table].table
            columns = wanted.columns.casefold()
            if kind == "primary key" and (table in keyed or table not in sink.columns):
                continue  # a transform may have renamed it, and only a database is expected to have it

            # A primary key or a unique index on the same columns serves as any index.
            is_index = kind in ("primary key", "unique index", "index")
            if is_index and (present["primary key", table, columns] or present["unique index", table, columns]):
                continue

            if present[kind, table, columns] > 0:  # each object of the sink stands for one of the source
                present[kind, table, columns] -= 1
            else:
                yield wanted


def is_type_replaced(field: Field, column: Field) -> bool:
    """Check whether queries can tell a column from the field that it stores. A wider type of one family is the same."""
    if types.NULL in (field.type, column.type):
        return False
    own = _name_type(field).lower().rstrip("[]")
    family = _find_family(field.type)
    if family != _find_family(column.type):
        return True
    if field.native is None or field.native[0] == "sqlite" or own == _name_type(column).lower().rstrip("[]"):
        return False
    return own in _SPECIAL_NUMBERS or (family[-1] in ("text", "binary") and not _PLAIN_TYPE.fullmatch(own))


def may_be_composite(column: Field) -> bool:
    """Check whether a column may have a composite type of PostgreSQL, whose values are read as text."""
    is_text = _find_family(column.type)[-1] == "text" and column.native is not None and column.native[0] == "postgresql"
    return is_text and not _PLAIN_TYPE.fullmatch(_name_type(column).rstrip("[]"))


def explain_other_fields(source: Sequence[Field], stored: Sequence[Field]) -> dict[str, str]:
    """Describe the `stored` columns whose composite types have other fields than in the source, or another order.

    Both are from `Definitions`. A column that a transform has renamed may match any column of the source.
    """
    given = {field.name: _get_field_names(field) for field in source}
    reasons = {}
    for column in stored:
        candidates = [given[column.name]] if column.name in given else given.values()
        names = _get_field_names(column)
        if names and names not in candidates:
            reasons[column.name] = f"its fields in the sink ({names}) are not those of the source, in that order"
    return reasons


def _get_field_names(column: Field) -> str:
    match = _FIELD_NAMES.search(column.native[1]) if column.native else None
    return match[1] if match else ""


def _find_family(own: Type) -> tuple[str, ...]:
    if own.kind == "list":
        return ("list", *_find_family(own.children[0].type))
    return (re.sub(r"^u|\d+$", "", own.kind) if own.kind[-1].isdigit() else own.kind,)


def _name_type(field: Field) -> str:
    """Return the declaration without its arguments, which may list all members of an enum."""
    if field.native is None or not field.native[1]:
        return str(field.type) if field.type.kind == "list" else field.type.kind
    return "tinyint(1)" if field.native[1] == "tinyint(1)" else _ARGUMENTS.sub("", field.native[1])


def describe_omitted_tables(reasons: Mapping[str, str]) -> str:
    """Name tables that a source leaves out, grouped by their reasons."""
    groups = group_by(reasons, reasons.get)
    return "tables left out: " + ", ".join(f"{abbreviate_names(names)} ({why})" for why, names in groups.items())
