"""Parses the definition of a column in ALTER TABLE, and knows which changes of a column keep its values.

Declarations are spelled as SHOW COLUMNS does, without the display widths of integers.
"""

import re
from collections import deque
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from plugins.mysql.statements import split_lists, unquote_name

_INTEGERS = ("tinyint", "smallint", "mediumint", "int", "bigint")
_TEXTS = ("varchar", "tinytext", "text", "mediumtext", "longtext")
_BLOBS = ("varbinary", "tinyblob", "blob", "mediumblob", "longblob")
_WITH_CHARSET = (*_TEXTS, "char", "enum", "set")
_TIMES = ("time", "datetime", "timestamp")
_SYNONYMS = {
    **dict.fromkeys(("bool", "boolean"), "tinyint(1)"),
    **dict.fromkeys(("numeric", "dec", "fixed"), "decimal"),
    "integer": "int",
    "character": "char",
}
_PLAIN_TYPES = {
    *(*_INTEGERS, *_TEXTS[1:], *_BLOBS[1:], *_TIMES),
    *("tinyint(1)", "float", "double", "date", "year", "json", "uuid", "inet4", "inet6"),
    *("geometry", "point", "linestring", "polygon", "multipoint", "multilinestring", "multipolygon"),
}
_DEFAULT_ARGUMENTS = {"decimal": "10,0", "char": "1", "binary": "1", "bit": "1"}
_ATTRIBUTES = {
    "NOT", "NULL", "DEFAULT", "AUTO_INCREMENT", "UNIQUE", "PRIMARY", "KEY", "COMMENT", "COLLATE", "CHARACTER",
    "CHARSET", "ON", "CHECK", "CONSTRAINT", "REFERENCES", "GENERATED", "AS", "VISIBLE", "INVISIBLE", "FIRST", "AFTER",
}  # fmt: skip
_MAX_CHARACTER_BYTES = 4


class UnknownSyntax(Exception):
    """A statement is not understood well enough to know the columns afterwards."""


class FormColumn(msgspec.Struct, frozen=True, array_like=True):
    """A column. `collation`: "" unless it holds text. `is_json`: MariaDB checks that its text is JSON.

    `is_copied` is false for MariaDB's own columns. In a stored form, it may also be false for invisible
    columns. That form differs from the catalogue, so the table is loaded again and its copy gains them.
    """

    name: str
    declaration: str
    collation: str = ""
    is_json: bool = False
    is_generated: bool = False
    is_copied: bool = True
    is_row_end: bool = False
    is_nullable: bool = True
    is_counter: bool = False

    @property
    def type_name(self) -> str:
        return re.split(r"\W", self.declaration, maxsplit=1)[0]

    @property
    def charset(self) -> str:
        return self.collation.partition("_")[0]

    @property
    def storage(self) -> tuple[Any, ...]:
        """All that decides how its values are read, and nothing else."""
        return self.declaration, self.collation, self.is_json, self.is_generated, self.is_copied


class ServerRules(NamedTuple):
    """What the server assumes where DDL leaves something out.

    `collations`: each character set -> its default collation.
    """

    is_mariadb: bool
    collations: Mapping[str, str]

    def resolve_collation(self, name: str) -> str:
        """Return the server's own name for a collation, or for the default one of a character set."""
        name = name.lower()
        name = re.sub(r"^utf8(mb3)?(?=_|$)", "utf8" if "utf8" in self.collations else "utf8mb3", name)
        return self.collations.get(name, name)


class ParsedColumn(NamedTuple):
    """The definition of a column in ALTER TABLE.

    `default`: its tokens. `says_null`: it has the word NULL. `after`: the column before it; "" for FIRST.
    """

    column: FormColumn
    default: Sequence[str] | None = None
    says_null: bool = False
    is_primary: bool = False
    after: str | None = None


def normalize_declaration(declaration: str) -> str:
    """Remove a display width, which MySQL 8 no longer shows."""
    if declaration == "tinyint(1)" or "zerofill" in declaration:
        return declaration
    return re.sub(r"^(\w*int)\(\d+\)|^(year)\(4\)", r"\1\2", declaration)


def parse_column(clause: Sequence[str], collation: str, server: ServerRules) -> ParsedColumn:
    """Parse a name, a type and attributes. `collation`: the collation of the table. Raises UnknownSyntax."""
    tokens = deque(clause)
    try:
        column = FormColumn(unquote_name(tokens.popleft()), _take_type(tokens), collation)
        parsed = ParsedColumn(column)
        while tokens:
            parsed = _take_attribute(tokens, parsed)
    except IndexError:
        raise UnknownSyntax from None

    column = parsed.column
    collation = server.resolve_collation(column.collation) if column.type_name in _WITH_CHARSET else ""
    if collation == "binary":  # it changes the type
        raise UnknownSyntax
    column = msgspec.structs.replace(column, collation=collation)
    if column.declaration == "json" and server.is_mariadb:
        column = msgspec.structs.replace(column, declaration="longtext", collation="utf8mb4_bin", is_json=True)
    return parsed._replace(column=column)


def _take_word(tokens: deque[str], *words: str) -> str:
    return tokens.popleft().upper() if tokens and tokens[0].upper() in words else ""


def _take_group(tokens: deque[str]) -> list[str]:
    """Take one token, or all up to the matching parenthesis."""
    group = [tokens.popleft()]
    depth = int(group[0] == "(")
    while depth:
        group.append(tokens.popleft())
        depth += (group[-1] == "(") - (group[-1] == ")")
    return group


def _take_expression(tokens: deque[str]) -> list[str]:
    expression = _take_group(tokens)
    while tokens and tokens[0].upper() not in _ATTRIBUTES:
        expression += _take_group(tokens)
    return expression


def _take_type(tokens: deque[str]) -> str:
    """Take a type with its arguments and its sign, and spell it as SHOW COLUMNS does. Raises UnknownSyntax."""
    name = tokens.popleft().lower()
    name = _SYNONYMS.get(name, name)
    _take_word(tokens, "PRECISION")
    arguments = list(split_lists(_take_group(tokens)[1:-1])) if tokens and tokens[0] == "(" else []
    sign = " unsigned" if _take_word(tokens, "UNSIGNED", "SIGNED") == "UNSIGNED" else ""
    listed = ",".join("".join(argument) for argument in arguments) or _DEFAULT_ARGUMENTS.get(name, "")

    if name in ("enum", "set"):
        if not all(len(member) == 1 and re.fullmatch(r"'([^'\\]|'')*(?<! )'", member[0]) for member in arguments):
            raise UnknownSyntax
        return f"{name}({listed})"
    return _format_type(name, listed, sign)


def _format_type(name: str, listed: str, sign: str) -> str:
    """Spell a type other than ENUM and SET. `listed`: its arguments. Raises UnknownSyntax."""
    needs_no_arguments = not listed or (name in _TIMES and listed == "0")
    if name in _PLAIN_TYPES and needs_no_arguments:
        return name + sign

    if name == "decimal" and "," not in listed:
        listed += ",0"
    is_sized = name in (*_INTEGERS, *_TIMES, *_DEFAULT_ARGUMENTS, "varchar", "varbinary")
    is_float_with_scale = name in ("float", "double") and "," in listed  # FLOAT(p) may turn into a DOUBLE
    if listed and (is_sized or is_float_with_scale):
        return normalize_declaration(f"{name}({listed}){sign}")
    raise UnknownSyntax


def _take_attribute(tokens: deque[str], parsed: ParsedColumn) -> ParsedColumn:  # noqa: C901 -- one case for each keyword
    """Take one attribute of a column, and return the column with it. Raises UnknownSyntax."""
    changes: dict[str, Any] = {}
    match word := tokens.popleft().upper():
        case "NULL":
            parsed = parsed._replace(says_null=True)
        case "NOT" if _take_word(tokens, "NULL"):
            changes = {"is_nullable": False}
        case "DEFAULT":
            parsed = parsed._replace(default=_take_expression(tokens))
        case "AUTO_INCREMENT":
            changes = {"is_nullable": False, "is_counter": True}
        case "PRIMARY" | "KEY":
            _take_word(tokens, "KEY")
            parsed = parsed._replace(is_primary=True)
        case "UNIQUE":
            _take_word(tokens, "KEY")
        case "CHARACTER" | "CHARSET" | "COLLATE":
            _take_word(tokens, "SET")
            changes = {"collation": unquote_name(tokens.popleft()).strip("'")}
        case "GENERATED" | "AS":
            while _take_word(tokens, "ALWAYS", "AS"):
                pass
            if _take_group(tokens)[0] != "(":
                raise UnknownSyntax
            _take_word(tokens, "VIRTUAL", "STORED", "PERSISTENT")
            changes = {"is_generated": True}
        case "VISIBLE" | "INVISIBLE":
            pass
        case "FIRST":
            parsed = parsed._replace(after="")
        case "AFTER":
            parsed = parsed._replace(after=unquote_name(tokens.popleft()))
        case "COMMENT" | "CHECK" | "CONSTRAINT" | "REFERENCES" | "ON":
            # In MariaDB, this check turns a text column into a JSON column.
            is_json = word == "CHECK" and [token.upper() for token in tokens][1:2] == ["JSON_VALID"]
            if is_json or "SET" in map(str.upper, _take_expression(tokens)):  # as in ON DELETE SET NULL
                raise UnknownSyntax
        case _:
            raise UnknownSyntax
    return parsed._replace(column=msgspec.structs.replace(parsed.column, **changes))


def find_fill_value(parsed: ParsedColumn) -> Any:
    """Return the value that existing rows get in a new column, as the driver would read it.

    Raises ValueError unless it is certain. It is not for an expression, or for a literal that the server may convert.
    """
    column = parsed.column
    tokens = list(parsed.default or ())
    if tokens[:1] == ["("]:
        tokens = tokens[1:-1]
    has_json_default = column.is_json and tokens and tokens[0].upper() != "NULL"
    if column.is_generated or column.is_counter or has_json_default:
        raise ValueError

    if list(map(str.upper, tokens)) == ["NULL"] or (not tokens and column.is_nullable):
        if column.type_name == "timestamp" and not (parsed.says_null or tokens):  # explicit_defaults_for_timestamp
            raise ValueError
        return None

    # Without a default, a NOT NULL column gets zero, its first member, or the empty text.
    if column.type_name in (*_INTEGERS, "decimal", "double"):
        return _convert_number("".join(tokens) or "0", column)
    if not tokens and column.type_name == "enum":
        tokens = _list_members(column)[:1]
    # Accept only one plain string literal, without backslash escapes or bytes that could not be decoded.
    match = re.fullmatch(r"(?:_utf8mb4 )?'((?:[^'\\\ufffd]|'')*)'", " ".join(tokens) or "''")
    if not match:
        raise ValueError
    return _convert_text(match[1].replace("''", "'"), column)


def _convert_number(literal: str, column: FormColumn) -> Any:
    """Return the value that a column stores for a literal. Raises ValueError if the server may change it."""
    literal = {"TRUE": "1", "FALSE": "0", "B'1'": "1", "B'0'": "0"}.get(literal.upper(), literal)
    match = re.fullmatch(r"('?)(-?\d+(?:\.\d+)?)\1", literal)
    if not match or re.fullmatch(r"-[0.]+", match[2]):  # no plain number, or a negative zero
        raise ValueError

    if column.declaration == "double":
        return float(match[2])
    if column.type_name == "decimal":
        text = f"{Decimal(match[2]):.{_list_numbers(column)[1]}f}"
        if Decimal(text) == Decimal(match[2]):
            return text
    elif column.type_name in _INTEGERS and (column.declaration != "tinyint(1)" or match[2] in ("0", "1")):
        return int(match[2])
    raise ValueError


def _convert_text(text: str, column: FormColumn) -> str:
    """Return a text if a column is certain to store it as it is. Otherwise raise ValueError."""
    name = column.type_name
    patterns = {"date": r"[1-9]\d{3}-(?!00)\d\d-(?!00)\d\d", "char": r"(.*\S)?"}
    patterns["datetime"] = patterns["date"] + r" \d\d:\d\d:\d\d"

    is_stored = name in _TEXTS and not text.endswith(" ") and not column.is_json
    is_stored = is_stored or (name in patterns and re.fullmatch(patterns[name], text) is not None)
    is_stored = is_stored or (name == "enum" and f"'{text}'" in _list_members(column))
    if is_stored and (text.isascii() or column.charset == "utf8mb4"):
        return text
    raise ValueError


def _list_members(column: FormColumn) -> list[str]:
    return re.findall(r"'(?:[^'\\]|''|\\.)*'", column.declaration)


def _list_numbers(column: FormColumn) -> list[int]:
    return list(map(int, re.findall(r"\d+", column.declaration)))


def is_widening(old: FormColumn, new: FormColumn) -> bool:
    """Check whether the type of `new` holds each value of `old`, and whether a SELECT then gives the same value."""
    names = (old.type_name, new.type_name)
    keeps_sign = "unsigned" in old.declaration or "unsigned" not in new.declaration
    # `storage[2:]` tells whether the column is JSON, generated and copied.
    if (old.charset, old.storage[2:]) != (new.charset, new.storage[2:]) or old.is_generated:
        return False
    if old.declaration == new.declaration:
        return True

    if set(names) <= set(_INTEGERS):
        steps = _INTEGERS.index(names[1]) - _INTEGERS.index(names[0])
        # A `tinyint(1)` is read as a boolean, and ZEROFILL pads values to the width of their type.
        is_plain = not re.search(r"tinyint\(1\)|zerofill", old.declaration + new.declaration)
        return is_plain and steps > 0 and keeps_sign
    if names == ("decimal", "decimal"):
        (old_digits, old_scale), (digits, scale) = _list_numbers(old), _list_numbers(new)
        is_plain = "zerofill" not in old.declaration and keeps_sign
        return is_plain and scale == old_scale and digits >= old_digits
    if names in (("enum", "enum"), ("set", "set")):
        # Members may only be appended. The catalogue shows an emoji as "?", so such members cannot be compared.
        return "?" not in old.declaration and new.declaration.startswith(old.declaration[:-1] + ",")
    return any(set(names) <= set(family) and _is_longer(old, new, family) for family in (_TEXTS, _BLOBS))


def _is_longer(old: FormColumn, new: FormColumn, family: Sequence[str]) -> bool:
    """Check that `new` holds at least as much as `old`.

    `family`: a type with a length, and then those of up to 1, 2, 3 and 4 bytes for the length.
    """
    old_rank = family.index(old.type_name)
    rank = family.index(new.type_name)
    if old_rank:
        return rank >= old_rank
    length = _list_numbers(old)[0]
    return length * _MAX_CHARACTER_BYTES < 256**rank if rank else length <= _list_numbers(new)[0]
