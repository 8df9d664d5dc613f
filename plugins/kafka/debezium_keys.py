"""Gives the columns of a key the schemas that Debezium does.

The schema is part of a key's bytes, which decide its partition and its compaction. So it has the default of each
column as Debezium reads it, even where that is not the real default. Other columns get none, because JsonConverter
would put it in the place of NULL.
"""

import contextlib
import re
import uuid
from typing import Any

from collect_node._plugin.changes import TableOrigin
from collect_node.plugin import Field
from plugins.kafka.debezium_spellings import InexactValue, Spelling, choose_spelling

_CLOCK = re.compile(r"(current_(date|time|timestamp)|localtime|localtimestamp)(\(\d?\))?", re.IGNORECASE)
_CALL = re.compile(r"\(?[\w.]+\(.*\)", re.ASCII)
_QUOTED = re.compile(r"'((?:[^']|'')*)'")
_TYPES_WITH_DEFAULTS = re.compile(
    r"(boolean|smallint|integer|bigint|real|double[^[]*|numeric\(.*|text|character[^[]*|jsonb|uuid|date"
    r"|timestamp[^[]*|time\S* without[^[]*|interval)"
)
"""Debezium ignores the defaults of PostgreSQL's other types."""
_MYSQL_INTEGERS = {("tinyint", "boolean"): "int8", ("mediumint", "uint32"): "int32", ("bigint", "uint64"): "int64"}
_COMPUTED = {"uuid": str(uuid.UUID(int=0)), "timestamp": "1970-01-01T00:00:00.000000Z"}
"""What stands for a default that a function computes, where that is not `Spelling.zero`."""


def choose_key_spelling(field: Field, origin: TableOrigin) -> Spelling:
    """Return the spelling of a key's column."""
    spelling = choose_spelling(field)
    if origin.system == "mysql":
        spelling = _adapt_to_mysql(field, spelling)
    if (expression := dict(origin.key_defaults).get(field.name)) is not None:
        spell_default = _spell_mysql_default if origin.system == "mysql" else _spell_postgresql_default
        with contextlib.suppress(InexactValue, ValueError):
            if (default := spell_default(field, spelling, expression)) is not None:
                return spelling._replace(schema=spelling.schema | {"default": default})
    return spelling


def _adapt_to_mysql(field: Field, spelling: Spelling) -> Spelling:
    """Debezium's MySQL connector has other types for some integers, and no trailing zeros in a timestamp."""
    spell = spelling.spell
    if field.type.kind == "timestamp" and spell:
        return spelling._replace(spell=lambda value: re.sub(r"\.?0*Z$", "Z", spell(value)))
    _, declaration = field.native or ("", "")
    kind = _MYSQL_INTEGERS.get((re.split(r"\W", declaration)[0], field.type.kind))
    return Spelling({"type": kind}, _spell_signed, 0) if kind else spelling


def _spell_signed(value: Any) -> int:
    if (number := int(value)) >= 2**63:
        raise InexactValue("a number of 2^63 or more")
    return number


def _spell_postgresql_default(field: Field, spelling: Spelling, expression: str) -> Any:
    """Unless an expression begins with a function, Debezium takes its first quoted text, or else all of it."""
    if field.native and not _TYPES_WITH_DEFAULTS.fullmatch(field.native[1]):
        return None
    if _CALL.match(expression) or _CLOCK.fullmatch(expression):
        return _COMPUTED.get(field.type.kind, spelling.zero)
    quoted = _QUOTED.search(expression)
    return _spell_literal(spelling, quoted[1].replace("''", "'") if quoted else expression)


def _spell_mysql_default(field: Field, spelling: Spelling, expression: str) -> Any:
    if expression.startswith("'"):
        text = expression[1:-1]
        spelled = _spell_literal(spelling, text)
        return f"{text.replace(' ', 'T')}Z" if field.type.kind == "timestamp" else spelled  # with all its digits
    return spelling.zero if _CLOCK.fullmatch(expression) else None


def _spell_literal(spelling: Spelling, text: str) -> Any:
    return spelling.spell(text) if spelling.spell else text
