"""Translates the expressions in defaults, checks, indexes and generated columns from MySQL and SQLite to PostgreSQL.

Only what is listed here is translated, and only for the types with which it means the same. All else raises
NotUnderstood. A general transpiler does not serve, because it does not know the types of the columns:
MySQL's `flag = 1` needs a boolean, and its `state = 'open'` ignores case.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from collect_node._data import types
from collect_node.plugin import Type
from node.commands.migrate.structure.quoting import quote_text
from plugins.sql.tokens import NotUnderstood, Token, TokenReader, split_commas

_NUMBERS = {"integer", "decimal", "float"}
_MOMENTS = {"date", "datetime", "timestamp"}
_COMPARISONS = {"=": "=", "==": "=", "<>": "<>", "!=": "<>", "<": "<", "<=": "<=", ">": ">", ">=": ">="}
_CLOCKS = {
    **dict.fromkeys(("CURRENT_TIMESTAMP", "NOW", "LOCALTIMESTAMP", "LOCALTIME", "UTC_TIMESTAMP"), "datetime"),
    **dict.fromkeys(("CURRENT_DATE", "CURDATE", "UTC_DATE"), "date"),
    **dict.fromkeys(("CURRENT_TIME", "CURTIME", "UTC_TIME"), "time"),
}
_CLOCK_FORMATS = {"datetime": "YYYY-MM-DD HH24:MI:SS", "date": "YYYY-MM-DD", "time": "HH24:MI:SS"}
_TIME_FIELDS = {
    "%Y": "YYYY", "%m": "MM", "%d": "DD", "%H": "HH24", "%M": "MI", "%S": "SS", "%f": "SS.MS", "T": '"T"', "Z": '"Z"',
}  # fmt: skip
_EPOCH = "floor(extract(epoch FROM CURRENT_TIMESTAMP))::bigint"
_TEXT_FUNCTIONS = {
    "LOWER": "lower", "LCASE": "lower", "UPPER": "upper", "UCASE": "upper", "TRIM": "btrim", "LTRIM": "ltrim",
    "RTRIM": "rtrim",
}  # fmt: skip
_PORTABLE_PATTERN = re.compile(r"(?:(?!\(\?|[*+?}]\+|\[\[:[<>])[^\\]|\\[^\w<>]|\\[dsw])*")
"""A regular expression without the escapes and groups that differ between the engines."""


class Term(NamedTuple):
    """An expression for PostgreSQL. `kind`: the kind of its type, but "integer" and "float" for all sizes.

    `literal`: its text, if it is a constant. `fold`: a format that makes texts equal which the source takes for equal.
    `is_clock`: it is the present time.
    """

    sql: str
    kind: str
    literal: str | None = None
    fold: str = ""
    is_clock: bool = False


def classify_type(column_type: Type) -> str:
    """Return the `Term.kind` of a type."""
    if column_type.kind in types.INTEGER_RANGES:
        return "integer"
    return "float" if column_type.kind in types.FLOAT_KINDS else column_type.kind


class ExpressionTranslator:
    """Translates the expressions of one table for PostgreSQL.

    `columns`: the columns of the table, by their names in lower case. `sequences`: the sink's quoted ones, by name.
    """

    def __init__(self, columns: Mapping[str, Term], sequences: Mapping[str, str], *, is_mysql: bool) -> None:
        self._columns = columns
        self._sequences = sequences
        self._is_mysql = is_mysql

    def translate(self, tokens: Sequence[Token]) -> Term:
        reader = TokenReader(tokens)
        term = self._read_or(reader)
        if reader:
            raise NotUnderstood(reader.peek().value)
        return term

    def translate_condition(self, tokens: Sequence[Token]) -> str:
        return _to_condition(self.translate(tokens))

    def translate_default(self, tokens: Sequence[Token], kind: str) -> Term:
        """In the default of SQLite, a name stands for a text."""
        first = tokens[0]
        is_name = first.kind in ("word", "name") and first.keyword not in ("NULL", "TRUE", "FALSE", *_CLOCKS)
        if is_name and len(tokens) == 1 and not self._is_mysql:
            tokens = [first._replace(kind="text")]
        return convert_term(self.translate(tokens), kind)

    def _read_or(self, reader: TokenReader) -> Term:
        term = self._read_and(reader)
        while reader.accept("OR"):
            term = Term(f"({_to_condition(term)} OR {_to_condition(self._read_and(reader))})", "boolean")
        return term

    def _read_and(self, reader: TokenReader) -> Term:
        term = self._read_not(reader)
        while reader.accept("AND"):
            term = Term(f"({_to_condition(term)} AND {_to_condition(self._read_not(reader))})", "boolean")
        return term

    def _read_not(self, reader: TokenReader) -> Term:
        return _negate_term(self._read_not(reader)) if reader.accept("NOT") else self._read_predicate(reader)

    def _read_predicate(self, reader: TokenReader) -> Term:
        """Read a comparison, or in MySQL a chain of comparisons, which it evaluates from the left.

        SQLite's comparison operators have two levels of precedence, so a chain needs parentheses there.
        """
        term = self._read_test(reader, self._read_sum(reader))
        while self._is_mysql and reader.peek().keyword in (*_COMPARISONS, "IS", "<=>"):
            term = self._read_test(reader, term)
        return term

    def _read_test(self, reader: TokenReader, left: Term) -> Term:
        if operator := reader.accept(*_COMPARISONS):
            return _compare_terms(left, _COMPARISONS[operator], self._read_sum(reader))
        if test := reader.accept("IS NULL", "IS NOT NULL", "ISNULL", "NOTNULL", "NOT NULL"):
            check = "IS NOT NULL" if "NOT" in test else "IS NULL"
            return Term(f"({left.sql} {check})", "boolean")
        if test := reader.accept("IS TRUE", "IS FALSE", "IS NOT TRUE", "IS NOT FALSE"):
            return Term(f"({_to_condition(left)} {test})", "boolean")
        if test := reader.accept("IS NOT", "IS", "<=>"):
            operator = "IS DISTINCT FROM" if test == "IS NOT" else "IS NOT DISTINCT FROM"
            return _compare_terms(left, operator, self._read_sum(reader))
        if reader.accept("NOT"):
            return _negate_term(self._read_membership(reader, left))
        if reader.peek().keyword in ("IN", "BETWEEN", "LIKE", "REGEXP"):
            return self._read_membership(reader, left)
        return left

    def _read_membership(self, reader: TokenReader, left: Term) -> Term:
        word = reader.take().keyword
        if word == "IN":
            terms = _unify_terms([left, *map(self.translate, split_commas(reader.take_group()))])
            first, *members = _fold_texts(terms)
            return Term(f"({first} IN ({', '.join(members)}))", "boolean")
        right = self._read_sum(reader)
        if word == "BETWEEN" and reader.accept("AND"):
            bounds = (_compare_terms(left, ">=", right), _compare_terms(left, "<=", self._read_sum(reader)))
            return Term(f"({bounds[0].sql} AND {bounds[1].sql})", "boolean")
        if word == "LIKE" and left.kind == right.kind == "text":
            if self._is_mysql:
                return Term(f"({left.sql} {'ILIKE' if _choose_fold([left, right]) else 'LIKE'} {right.sql})", "boolean")
            return Term(f"""({left.sql} COLLATE "C" ILIKE {right.sql} ESCAPE '')""", "boolean")
        if word == "REGEXP":
            return self._match_pattern(left, right)
        raise NotUnderstood(word)

    def _match_pattern(self, text: Term, pattern: Term) -> Term:
        is_portable = pattern.literal is not None and _PORTABLE_PATTERN.fullmatch(pattern.literal)
        if not (self._is_mysql and text.kind == "text" and is_portable):
            raise NotUnderstood("this regular expression")
        return Term(f"({text.sql} {'~*' if text.fold else '~'} {pattern.sql})", "boolean")

    def _read_sum(self, reader: TokenReader) -> Term:
        term = self._read_product(reader)
        while operator := reader.accept("+", "-"):
            term = self._calculate(term, operator, self._read_product(reader))
        return term

    def _read_product(self, reader: TokenReader) -> Term:
        term = self._read_concatenation(reader)
        while operator := reader.accept("*", "/", "%", "MOD", "DIV"):
            term = self._calculate(term, operator, self._read_concatenation(reader))
        return term

    def _calculate(self, left: Term, operator: str, right: Term) -> Term:
        """Translate an arithmetic operator. Both engines calculate with 64 bits, and give NULL for a division by 0."""
        left, right = (convert_term(term, "integer") if term.kind == "boolean" else term for term in (left, right))
        kinds = {left.kind, right.kind}
        if not kinds <= _NUMBERS or (operator in ("%", "MOD", "DIV") and kinds != {"integer"}):
            raise NotUnderstood(f"{operator} for {left.kind} and {right.kind}")

        kind = next(kind for kind in ("float", "decimal", "integer") if kind in kinds)

        # MySQL's `/` gives a decimal for two integers. SQLite truncates, as PostgreSQL does.
        if operator == "/" and kind == "integer" and self._is_mysql:
            kind = "decimal"
        cast = {"integer": "::bigint", "decimal": "::numeric", "float": "::float8"}[kind]
        operand = right.sql if operator in "+-*" else f"nullif({right.sql}, 0)"
        return Term(f"({left.sql}{cast} {({'MOD': '%', 'DIV': '/'}).get(operator, operator)} {operand})", kind)

    def _read_concatenation(self, reader: TokenReader) -> Term:
        terms = [self._read_operand(reader)]
        while not self._is_mysql and reader.accept("||"):
            terms.append(self._read_operand(reader))
        return self._concatenate(terms) if terms[1:] else terms[0]

    def _concatenate(self, terms: Sequence[Term]) -> Term:
        sql = " || ".join(convert_term(term, "text").sql for term in terms)
        return Term(f"({sql})", "text", fold=self._inherit_fold(terms))

    def _inherit_fold(self, terms: Sequence[Term]) -> str:
        """In MySQL the result of a function has the collation of its arguments. In SQLite it has none."""
        return min(_list_folds(terms), default="") if self._is_mysql else ""

    def _read_operand(self, reader: TokenReader) -> Term:
        """Read a group, a prefix operator with its operand, a CASE, a call, a column or a literal."""
        token = reader.take()
        word = token.keyword
        if token.kind == "group":
            return self.translate(token.items)
        if word in ("-", "+"):
            term = self._read_operand(reader)
            if term.kind in _NUMBERS:
                literal = term.literal and (word + term.literal).removeprefix("+").removeprefix("--")
                return Term(f"({word}{term.sql})", term.kind, literal)
        if word == "!":
            return _negate_term(self._read_operand(reader))
        if word == "CASE":
            return self._read_case(reader)
        if self._is_mysql and word.startswith("_") and reader.peek().kind in ("text", "hex"):  # a character set
            term = _read_literal(reader.take())

            # Text in another character set is certain to mean the same only if it is ASCII.
            if word.startswith("_UTF8") or word == "_BINARY" or (term.literal or "").isascii():
                return convert_term(term, "binary" if word == "_BINARY" else "text")
        return self._read_name_or_literal(reader, token)

    def _read_name_or_literal(self, reader: TokenReader, token: Token) -> Term:
        """Translate the call, the column or the literal that begins with a token which was just taken."""
        word = token.keyword
        has_arguments = token.kind == "word" and reader.peek().kind == "group"
        is_bare_clock = token.kind == "word" and word in _CLOCKS and "_" in word  # such as CURRENT_DATE
        if has_arguments or is_bare_clock:
            return self._call_function(word, split_commas(reader.take_group()) if has_arguments else [])

        if token.kind in ("word", "name"):
            if reader.accept("."):  # the name of the table
                return self._read_operand(reader)
            if word != "NULL" and token.value.lower() in self._columns:
                return self._columns[token.value.lower()]

        if token.kind == "name" and not self._is_mysql:  # SQLite takes a quoted name that is no column for a text
            token = token._replace(kind="text")
        return _read_literal(token)

    def _read_case(self, reader: TokenReader) -> Term:
        subject = None if reader.peek().keyword == "WHEN" else self._read_or(reader)
        conditions = []
        results = []
        while reader.accept("WHEN"):
            term = self._read_or(reader)
            conditions.append(_to_condition(term if subject is None else _compare_terms(subject, "=", term)))
            reader.accept("THEN")
            results.append(self._read_or(reader))
        results.append(self._read_or(reader) if reader.accept("ELSE") else Term("NULL", "null"))
        if not reader.accept("END"):
            raise NotUnderstood("CASE")
        return self._choose_result(conditions, results)

    def _choose_result(self, conditions: Sequence[str], results: Sequence[Term]) -> Term:
        results = _unify_terms(results)
        branches = "".join(f"WHEN {test} THEN {result.sql} " for test, result in zip(conditions, results, strict=False))
        return Term(
            f"(CASE {branches}ELSE {results[-1].sql} END)", _join_kinds(results), None, self._inherit_fold(results)
        )

    def _call_function(self, name: str, arguments: Sequence[Sequence[Token]]) -> Term:
        if name == "NEXTVAL" and len(arguments) == 1 and arguments[0][-1].value in self._sequences:
            return Term(f"nextval({quote_text(self._sequences[arguments[0][-1].value])})", "integer")
        terms = list(map(self.translate, arguments))

        # To `_call_constant`, the present time as an argument is the same as SQLite's 'now'.
        literals = ["now" if term.is_clock and term.kind == "datetime" else term.literal for term in terms]
        term = self._call_constant(name, literals) if None not in literals else None
        if term is None and terms:
            term = self._call_text_function(name, terms) or self._call_other_function(name, terms)
        if term is None:
            raise NotUnderstood(f"{name.lower()}()")
        return term

    def _call_constant(self, name: str, literals: Sequence[str | None]) -> Term | None:
        """Translate a function that needs no column. The clock of SQLite shows UTC, and neither engine rounds it."""
        literals = [text.lower() if text and text.lower() in ("now", "localtime") else text for text in literals]
        kind = _CLOCKS.get(name)
        is_utc = name.startswith("UTC") or not self._is_mysql
        is_now = literals in ([], ["now"], ["now", "localtime"])
        if not self._is_mysql and name in ("DATETIME", "DATE", "TIME") and is_now:
            kind = name.lower()
            is_utc = "localtime" not in literals
        if kind:
            # MySQL's NOW(n) has n digits of a second. All other clocks have whole seconds.
            has_fraction = self._is_mysql and literals not in ([], ["0"])
            now = "CURRENT_TIMESTAMP" if has_fraction else "date_trunc('second', CURRENT_TIMESTAMP)"
            if is_utc:
                now = f"({now} AT TIME ZONE 'UTC')"
            return Term(now if kind == "datetime" else f"{now}::{kind}", kind, is_clock=True)

        match name, literals:
            case ("UNIX_TIMESTAMP" | "UNIXEPOCH", [] | ["now"]) | ("STRFTIME", ["%s"] | ["%s", "now"]):
                return Term(_EPOCH, "integer")
            case "STRFTIME", [str(layout)] | [str(layout), "now"] if re.fullmatch(r"(%[YmdHMSf]|[-:. TZ])+", layout):
                pattern = re.sub("%.|[TZ]", lambda part: _TIME_FIELDS[part[0]], layout)
                return Term(f"to_char(CURRENT_TIMESTAMP AT TIME ZONE 'UTC', '{pattern}')", "text", is_clock=True)
            case "UUID", []:
                return Term("gen_random_uuid()", "uuid")
            case "JSON_ARRAY" | "JSON_OBJECT", []:
                empty = "[]" if name == "JSON_ARRAY" else "{}"
                return Term(quote_text(empty), "text", empty)
        return None

    def _call_text_function(self, name: str, terms: Sequence[Term]) -> Term | None:
        """Translate a function of texts. None: it is unknown for these arguments."""
        text, *others = terms
        fold = self._inherit_fold(terms)

        # PostgreSQL treats a position or length of zero or less differently, so only positive constants are translated.
        is_counted = all((term.literal or "").isdigit() and term.literal != "0" for term in others)
        if text.kind == "integer" and name.endswith("LENGTH"):
            text = convert_term(text, "text")

        match name, text.kind, len(others):
            case _, "text", 0 if name in _TEXT_FUNCTIONS:
                collate = "" if self._is_mysql else ' COLLATE "C"'  # SQLite changes only the case of ASCII letters
                return Term(f"{_TEXT_FUNCTIONS[name]}({text.sql}{collate})", "text", fold=fold)
            case "LENGTH" | "OCTET_LENGTH" | "CHAR_LENGTH" | "CHARACTER_LENGTH", "text" | "binary", 0:
                counts_bytes = name == "OCTET_LENGTH" or (name == "LENGTH" and self._is_mysql)
                function = "octet_length" if counts_bytes else "length"
                return Term(f"{function}({text.sql})", "integer")
            case ("SUBSTR" | "SUBSTRING", "text", 1 | 2) | ("LEFT" | "RIGHT", "text", 1) if is_counted:
                function = name.lower().removesuffix("ing")
                return Term(f"{function}({', '.join(term.sql for term in terms)})", "text", fold=fold)
            case "REPLACE", "text", 2 if all(term.kind == "text" for term in others):
                return Term(f"replace({', '.join(term.sql for term in terms)})", "text", fold=fold)
            case "CONCAT", _, _ if self._is_mysql:
                return self._concatenate(terms)
            case "REGEXP_LIKE", _, 1:
                return self._match_pattern(*terms)
        return None

    def _call_other_function(self, name: str, terms: Sequence[Term]) -> Term | None:
        """Translate a conditional, numeric, date or JSON function. None: it is unknown for these arguments."""
        first, *others = terms

        match name, first.kind, len(others):
            case "COALESCE" | "IFNULL", _, _:
                terms = _unify_terms(terms)
                listed = ", ".join(term.sql for term in terms)
                return Term(f"coalesce({listed})", _join_kinds(terms), fold=self._inherit_fold(terms))
            case "NULLIF", _, 1:
                return self._choose_result([_compare_terms(first, "=", others[0]).sql], [Term("NULL", "null"), first])
            case "IF" | "IIF", _, 2:
                return self._choose_result([_to_condition(first)], others)
            case "ABS", "integer" | "decimal" | "float", 0:
                return Term(f"abs({first.sql})", first.kind)
            case "ROUND", "decimal", 0 | 1 if self._is_mysql:
                return Term(f"round({', '.join(term.sql for term in terms)})", "decimal")
            case "YEAR" | "MONTH" | "DAYOFMONTH", "date" | "datetime", 0:
                return Term(f"extract({name.removesuffix('OFMONTH')} FROM {first.sql})::int", "integer")
            case "JSON_VALID", "json", 0:
                return Term("true", "boolean")
            case "JSON_VALID", "text", 0:
                return Term(f"(CASE WHEN {first.sql}{_JSON_TEST} THEN true END)", "boolean")
        return None


_JSON_TEST = "::json IS NOT NULL"
"""It fails with an error for other text, so it cannot be negated."""


def _read_literal(token: Token) -> Term:
    match token.kind, token.keyword:
        case "text", _:
            return Term(quote_text(token.value), "text", token.value)
        case "hex", _ if len(token.value) % 2 == 0:
            return Term(quote_text(f"\\x{token.value}") + "::bytea", "binary", token.value)
        case "bits", _:
            return _read_literal(token._replace(kind="number", value=str(int(token.value or "0", 2))))
        case "number", _:
            return Term(token.value, "integer" if token.value.isdigit() else "decimal", token.value)
        case _, "NULL":
            return Term("NULL", "null")
        case _, "TRUE" | "FALSE":
            return Term(token.value.lower(), "boolean", "1" if token.keyword == "TRUE" else "0")
    raise NotUnderstood(token.value)


def convert_term(term: Term, kind: str) -> Term:
    """Return a term as a value of another kind, if the source would convert it to the same value."""
    if term.kind == "text" and kind != "binary" and "\0" in (term.literal or ""):
        raise NotUnderstood("the character NUL")
    if term.kind in (kind, "null") or {term.kind, kind} <= _NUMBERS:
        return term
    if term.literal is not None:
        return _convert_literal(term, term.literal, kind)

    if term.is_clock and term.kind == "text" and kind in _MOMENTS:
        term = term._replace(sql=f"{term.sql}::timestamp", kind="datetime")
    if term.is_clock and kind == "text":
        return Term(f"to_char({term.sql}, '{_CLOCK_FORMATS[term.kind]}')", kind)

    # A clock in UTC has no time zone, so PostgreSQL would read it in the zone of the session.
    if term.is_clock and kind == "timestamp" and "'UTC'" in term.sql:
        return Term(f"({term.sql}::timestamp AT TIME ZONE 'UTC')", kind)

    if {term.kind, kind} <= _MOMENTS:
        return term._replace(kind=kind)
    if term.kind == "boolean" and kind in _NUMBERS:
        return Term(f"{term.sql}::int", "integer")
    if term.kind in ("integer", "uuid") and kind == "text":
        return Term(f"{term.sql}::text", kind)
    raise NotUnderstood(f"{term.kind} in the place of {kind}")


def _convert_literal(term: Term, literal: str, kind: str) -> Term:
    """Return a constant as one of another kind. `literal`: its text, or its hexadecimal digits if it is binary."""
    if term.kind == "binary":
        try:
            literal = bytes.fromhex(literal).decode()
        except ValueError:
            raise NotUnderstood("bytes in the place of text") from None
        return convert_term(Term(quote_text(literal), "text", literal), kind)
    if kind == "binary":
        return _read_literal(Token("hex", literal.encode().hex(), 0, 0))
    if kind == "boolean" and literal.lower() in ("0", "1", "f", "t", "false", "true"):
        return Term("true" if literal[0] in "1tT" else "false", kind, literal)
    if kind in _NUMBERS and re.fullmatch(r"-?\d+(\.\d+)?(e[+-]?\d+)?", literal):
        return Term(f"({literal})" if literal[0] == "-" else literal, kind, literal)
    is_time = kind in (*_MOMENTS, "time", "interval") and re.fullmatch(r"-?\d+[-:][\d:. T-]+", literal)
    if is_time or kind in ("text", "json", "uuid"):
        return Term(quote_text(literal), kind, literal)
    raise NotUnderstood(f"{literal!r} in the place of {kind}")


def _to_condition(term: Term) -> str:
    if term.kind in _NUMBERS:
        return f"({term.sql} <> 0)"
    return convert_term(term, "boolean").sql


def _negate_term(term: Term) -> Term:
    if _JSON_TEST in term.sql:
        raise NotUnderstood("NOT json_valid()")
    return Term(f"(NOT {_to_condition(term)})", "boolean")


def _join_kinds(terms: Sequence[Term]) -> str:
    kinds = [term.kind for term in terms if term.kind != "null"] or ["null"]
    return next((kind for kind in ("float", "decimal") if kind in kinds), kinds[0])


def _unify_terms(terms: Sequence[Term]) -> list[Term]:
    """Give constants the kind of the other terms. A boolean is a number where a constant is neither 0 nor 1."""
    kinds = {term.kind for term in terms if term.literal is None} - {"null"}
    if not kinds:  # all are constants
        kinds = {term.kind for term in terms} - {"null"}
    if "boolean" in kinds and (len(kinds) > 1 or any(term.literal not in (None, "0", "1") for term in terms)):
        kinds = kinds - {"boolean"} | {"integer"}

    is_text_and_number = kinds == {"text"} and any(term.kind in _NUMBERS for term in terms)
    if is_text_and_number or (len(kinds) > 1 and not (kinds <= _NUMBERS or kinds <= _MOMENTS)):
        raise NotUnderstood(f"a comparison of {' and '.join(sorted({term.kind for term in terms}))}")
    return [convert_term(term, min(kinds, default="null")) for term in terms]


def _list_folds(terms: Sequence[Term]) -> set[str]:
    return {term.fold for term in terms if term.kind == "text" and term.literal is None}


def _choose_fold(terms: Sequence[Term]) -> str:
    folds = _list_folds(terms)
    if len(folds) > 1:
        raise NotUnderstood("a comparison of two collations")
    return min(folds, default="")


def _fold_texts(terms: Sequence[Term]) -> list[str]:
    """Return the SQL of terms, folded as the source compares them. A comparison with an empty text needs no fold."""
    has_letters = any(term.literal != "" for term in terms[1:])
    fold = _choose_fold(terms) if has_letters else ""
    return [_fold_text(term, fold or "{}") for term in terms]


def _fold_text(term: Term, fold: str) -> str:
    """Fold a constant here, because some servers cannot do that in a generated column."""
    if fold.startswith("lower") and term.literal is not None and term.literal.isascii():
        return quote_text(term.literal.lower())
    return fold.format(term.sql)


def _compare_terms(left: Term, operator: str, right: Term) -> Term:
    terms = _unify_terms([left, right])
    if terms[0].kind in ("text", "json") and operator in ("<", "<=", ">", ">=") and right.literal != "":
        raise NotUnderstood(f"{operator} for text, whose order depends on the collation")
    return Term(f"({f' {operator} '.join(_fold_texts(terms))})", "boolean")
