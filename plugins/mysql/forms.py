"""Follows the columns of a table through the ALTER TABLE statements of the binary log.

The *form* of a table is its columns and its key at one place of the log. As in the server, DROP, CHANGE, MODIFY and
RENAME refer to the old columns. New and moved columns then take their places in the order of their clauses.
"""

import dataclasses
import re
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from plugins.mysql.columns import (
    FormColumn,
    ParsedColumn,
    ServerRules,
    UnknownSyntax,
    find_fill_value,
    is_widening,
    parse_column,
)
from plugins.mysql.statements import classify_alteration, join_words, split_lists, unquote_name

_STRICT_MODES = 3 << 21
"""STRICT_TRANS_TABLES and STRICT_ALL_TABLES. Without them, NOT NULL replaces each NULL by a zero."""
_EMPTY_STRING_IS_NULL = 1 << 32
_NO_COLUMN = (
    r"(?!(INDEX|KEY|UNIQUE|FULLTEXT|SPATIAL|CONSTRAINT|FOREIGN|CHECK|PRIMARY|PARTITION)\b"
    r"|(SYSTEM VERSIONING|PERIOD FOR|VECTOR (INDEX|KEY))\b)"
)
_COLUMN_CLAUSE = re.compile(
    rf"(?P<verb>ADD|DROP|CHANGE|MODIFY|ALTER|RENAME(?= COLUMN ))(?: COLUMN(?= )| {_NO_COLUMN}(?=\S))"
    r" ?(?P<optional>IF (NOT )?EXISTS )?"
)


class TableForm(msgspec.Struct, frozen=True, array_like=True):
    """The columns and the key of a table at one place in the log.

    `columns`: all that the log has, of which the last `hidden` are MariaDB's own.
    `collation`: the default of new columns, or its character set. `may_cascade`: one of its foreign keys may cascade.
    """

    columns: Sequence[FormColumn]
    hidden: int
    key: tuple[str, ...]
    collation: str
    may_cascade: bool

    def matches(self, other: "TableForm") -> bool:
        """Check whether the rows of both are read in the same way."""
        own, others = ([(column.name, column.storage) for column in form.columns] for form in (self, other))
        return (own, self.key) == (others, other.key)


@dataclasses.dataclass
class FormChange:
    """What a statement has done. `Alteration` describes the fields, but `filled` has the values of the driver.

    `reason`: why values may have changed in an unknown way; "" if they have not. `is_compatible`: later changes fit the
    earlier copy nevertheless. `keeps_old_values`: the reason concerns only new columns.
    """

    form: TableForm
    dropped: list[str] = dataclasses.field(default_factory=list)
    renamed: dict[str, str] = dataclasses.field(default_factory=dict)
    widened: list[str] = dataclasses.field(default_factory=list)
    filled: dict[str, Any] = dataclasses.field(default_factory=dict)
    reason: str = ""
    is_compatible: bool = True
    keeps_old_values: bool = True


def is_column_clause(tokens: Sequence[str]) -> bool:
    """Check whether a clause of ALTER TABLE adds, drops or changes a column."""
    return _COLUMN_CLAUSE.match(join_words(tokens)) is not None


def apply_clauses(form: TableForm, clauses: Sequence[Sequence[str]], server: ServerRules, sql_mode: int) -> FormChange:
    """Apply the clauses of an ALTER TABLE, each given as its tokens. Raises UnknownSyntax."""
    editor = _FormEditor(form, server, sql_mode)
    texts = list(map(join_words, clauses))
    matches = list(map(_COLUMN_CLAUSE.match, texts))
    for tokens, words, match in zip(clauses, texts, matches, strict=True):
        if not match:
            editor.apply_table_clause(tokens, words)
    for tokens, match in zip(clauses, matches, strict=True):
        if match:
            editor.apply_column_clause(match["verb"], tokens[match[0].count(" ") :], optional=bool(match["optional"]))
    return editor.finish(may_cascade=any(re.search(r" ON (DELETE|UPDATE) (CASCADE|SET)", words) for words in texts))


class _FormEditor:
    """Applies the clauses of one ALTER TABLE to a form, and notes what they do to the values."""

    def __init__(self, form: TableForm, server: ServerRules, sql_mode: int) -> None:
        self._form = form
        self._server = server
        self._sql_mode = sql_mode
        self._change = FormChange(form)
        self._old = {column.name.lower(): column for column in form.columns[: len(form.columns) - form.hidden]}
        self._kept = dict(self._old)
        """The old name of each column that stays in its place, in lower case -> the column as it is now."""
        self._placed: list[ParsedColumn] = []
        self._collation = form.collation
        self._key: Sequence[str] | None = None
        """The new primary key; None if the statement leaves the key alone."""

    def _need_load(self, reason: str, *, is_compatible: bool = False, keeps_old_values: bool = False) -> None:
        self._change.reason = self._change.reason or reason
        self._change.is_compatible &= is_compatible
        self._change.keeps_old_values &= keeps_old_values

    def apply_table_clause(self, tokens: Sequence[str], words: str) -> None:
        """Apply a clause that names no column to add, drop or change. Call it before the others."""
        if match := re.match(r"ADD (CONSTRAINT (\S+ )?)?PRIMARY KEY [^(]*\( ", words):
            self._key = [unquote_name(part[0]) for part in split_lists(tokens[match[0].count(" ") :])]
        elif words == "DROP PRIMARY KEY":
            self._key = self._key or ()  # keep the key that an earlier clause has added
        elif re.match(r"DROP (FOREIGN|CONSTRAINT)\b", words):
            if self._form.may_cascade:
                self._need_load("a foreign key that may have cascaded was dropped", is_compatible=True)
        elif words == "IGNORE":
            self._need_load("ALTER IGNORE TABLE may have deleted or changed rows", is_compatible=True)
        elif words.startswith("CONVERT TO "):
            self._read_collation(tokens, words)
            self._convert_texts()
        elif (kind := classify_alteration(words)) == "changes table":
            raise UnknownSyntax
        elif kind == "changes rows":
            self._need_load(f"of ALTER TABLE with {' '.join(words.split()[:2])}", is_compatible=True)
        elif not re.match(r"(ADD|DROP|ALTER|RENAME|REORGANIZE)\b", words):
            self._read_collation(tokens, words)  # table options, such as DEFAULT CHARSET

    def _read_collation(self, tokens: Sequence[str], words: str) -> None:
        for option in ("CHARSET|CHARACTER SET", "COLLATE"):
            if match := re.search(rf"\b(?:{option}) (= )?", words):
                self._collation = unquote_name(tokens[words.count(" ", 0, match.end())]).strip("'")

    def _convert_texts(self) -> None:
        """Apply CONVERT TO. The server may also choose longer types for text, which are read in the same way."""
        collation = self._server.resolve_collation(self._collation)
        if (collation not in self._server.collations.values() and "_" not in collation) or collation == "binary":
            raise UnknownSyntax
        for name, column in self._kept.items():
            self._kept[name] = replace(column, collation=column.collation and collation)
        self._need_load("its text was converted to another character set")

    def apply_column_clause(self, verb: str, tokens: Sequence[str], *, optional: bool) -> None:
        """Apply a clause on a column.

        `tokens`: the tokens after the verb. `optional`: it has IF EXISTS or IF NOT EXISTS.
        """
        if verb == "ADD":
            definitions = split_lists(tokens[1:-1]) if tokens[0] == "(" else [tokens]
            for definition in definitions:
                self._add_column(definition, optional=optional)
            return

        name = unquote_name(tokens[0]).lower()
        if name not in self._kept:
            is_in_other_clause = name in self._old or any(new.column.name.lower() == name for new in self._placed)
            if not optional or is_in_other_clause:
                raise UnknownSyntax
        elif verb == "DROP":
            self._drop_column(self._kept.pop(name))
        elif verb == "RENAME":
            renamed = replace(self._kept[name], name=unquote_name(tokens[-1]))
            # `says_null`: a rename keeps the definition, so it implies no NOT NULL for a timestamp.
            self._change_column(name, ParsedColumn(renamed, says_null=True))
        elif verb in ("CHANGE", "MODIFY"):
            definition = tokens[1:] if verb == "CHANGE" else tokens  # CHANGE names the old column first
            self._change_column(name, parse_column(definition, self._collation, self._server))
        elif not re.match(r"((SET|DROP) DEFAULT|SET (IN)?VISIBLE)\b", join_words(tokens[1:])):  # an ALTER COLUMN
            raise UnknownSyntax

    def _add_column(self, tokens: Sequence[str], *, optional: bool) -> None:
        if optional and unquote_name(tokens[0]).lower() in self._old:
            return
        parsed = parse_column(tokens, self._collation, self._server)
        name = parsed.column.name
        self._placed.append(parsed)
        if parsed.is_primary:
            self._key = [name]

        try:
            value = find_fill_value(parsed)
        except ValueError:
            reason = f"column {name} was added with values that the log does not tell"
            self._need_load(reason, is_compatible=True, keeps_old_values=True)
            return
        if value == "" and self._sql_mode & _EMPTY_STRING_IS_NULL:
            raise UnknownSyntax
        if value is not None:
            self._change.filled[name] = value

    def _drop_column(self, column: FormColumn) -> None:
        if column.name in self._form.key:
            self._need_load("its key has changed")
        elif column.is_copied:
            self._change.dropped.append(column.name)

    def _change_column(self, name: str, parsed: ParsedColumn) -> None:
        old = self._old[name]
        new = parsed.column
        is_key = old.name in self._form.key
        if parsed.is_primary:
            self._key = [new.name]
        if new.name != old.name and old.is_copied:
            self._change.renamed[old.name] = new.name

        if new.storage != old.storage:
            may_feed_generated = any(column.is_generated for column in self._old.values()) and not new.collation
            changes_key_collation = is_key and new.collation != old.collation
            if is_widening(old, new) and not may_feed_generated and not changes_key_collation:
                self._change.widened.append(new.name)
            else:
                self._need_load(f"the type of column {old.name} has changed")
        if self._may_replace_values(old, parsed):
            self._need_load(f"the server may have given column {old.name} other values")

        if parsed.after is None:
            self._kept[name] = new
        else:
            del self._kept[name]
            self._placed.append(parsed)

    def _may_replace_values(self, old: FormColumn, parsed: ParsedColumn) -> bool:
        new = parsed.column
        if replace(new, name=old.name) == old and not (new.is_generated or new.type_name == "timestamp"):
            return False
        if new.type_name == "timestamp":  # NOT NULL may be implied, and turns NULL into the current time
            return old.is_nullable and not parsed.says_null
        loses_nulls = old.is_nullable and not new.is_nullable and not self._sql_mode & _STRICT_MODES
        return loses_nulls or new.is_generated or new.is_counter > old.is_counter

    def finish(self, *, may_cascade: bool) -> FormChange:
        """Put the new and the moved columns in their places, and find the key. Raises UnknownSyntax."""
        form = self._form
        columns = list(self._kept.values())
        for parsed in self._placed:
            places = ["", *(column.name.lower() for column in columns)]
            if parsed.after is not None and parsed.after.lower() not in places:
                raise UnknownSyntax
            columns.insert(len(columns) if parsed.after is None else places.index(parsed.after.lower()), parsed.column)
        spellings = {column.name.lower(): column.name for column in columns}
        if len(spellings) < len(columns):
            raise UnknownSyntax

        kept_key = tuple(self._change.renamed.get(name, name) for name in form.key)
        wanted = kept_key if self._key is None else self._key
        key = tuple(spellings[name.lower()] for name in wanted if name.lower() in spellings)
        if key != kept_key:
            self._need_load("its key has changed")

        columns = [replace(column, is_nullable=False) if column.name in key else column for column in columns]
        columns += form.columns[len(form.columns) - form.hidden :]
        self._change.form = TableForm(columns, form.hidden, key, self._collation, form.may_cascade or may_cascade)
        return self._change
