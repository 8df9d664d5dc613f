"""Splits the SQL of MySQL and SQLite into tokens. What stands in parentheses becomes one token that holds others."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

TokenKind = Literal["word", "name", "text", "hex", "bits", "number", "symbol", "group"]

NAME_CHARACTER = r"(?:[0-9A-Za-z_$]|[^\x00-\x7f])"
"""A character of a name without quotes. A range of all that are not ASCII would take 2 ms to compile, each time."""
_COMMON = rf"""
    |[xX]'(?P<hex>[0-9a-fA-F]*)'
    |(?P<number>(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)(?!{NAME_CHARACTER})
    |(?P<word>{NAME_CHARACTER}+)|(?P<symbol><=>|<>|<=|>=|!=|==|\|\||->>|->|<<|>>|\S)"""
_MYSQL = re.compile(
    rf"""/\*M?!\d*|\*/|/\*.*?\*/|(?:\#|--\s)[^\n]*|(?P<name>`(?:[^`]|``)*`)
    |(?P<text>'(?:[^'\\]|''|\\.)*'|"(?:[^"\\]|""|\\.)*")|0x(?P<hex_>[0-9a-fA-F]+)(?!{NAME_CHARACTER})
    |b'(?P<bits>[01]*)'|(?<={NAME_CHARACTER}|[`"])(?P<dot>\.)"""
    + _COMMON,
    re.DOTALL | re.VERBOSE,
)
"""Skips comments, but not the code in versioned ones such as `/*!80000 INVISIBLE */`. `shop.2024` has no number."""
_SQLITE = re.compile(
    r"""/\*.*?(?:\*/|\Z)|--[^\n]*|(?P<name>`(?:[^`]|``)*`|"(?:[^"]|"")*"|\[[^\]]*\])|(?P<text>'(?:[^']|'')*')"""
    + _COMMON,
    re.DOTALL | re.VERBOSE,
)
_KINDS: dict[str | None, TokenKind] = {
    "word": "word", "name": "name", "text": "text", "hex": "hex", "hex_": "hex", "bits": "bits", "number": "number",
    "symbol": "symbol", "dot": "symbol",
}  # fmt: skip
_ESCAPES = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a", "%": "\\%", "_": "\\_"}


class NotUnderstood(Exception):
    """SQL has no certain translation. The text names the part of it."""


class Token(NamedTuple):
    """One token of a statement, or a group in parentheses.

    `value`: without quotes and escapes. `start`, `end`: its place in the SQL. `items`: the tokens in a group.
    """

    kind: TokenKind
    value: str
    start: int
    end: int
    items: Sequence["Token"] = ()

    @property
    def keyword(self) -> str:
        """A word in upper case, or a symbol; "" for other tokens."""
        return self.value.upper() if self.kind in ("word", "symbol") else ""


class TokenReader:
    """Takes tokens from the front of a list."""

    def __init__(self, tokens: Sequence[Token]) -> None:
        self.tokens = tokens
        self.position = 0

    def __bool__(self) -> bool:
        return self.position < len(self.tokens)

    def peek(self) -> Token:
        """Return the next token, or an empty one at the end."""
        return self.tokens[self.position] if self else Token("symbol", "", 0, 0)

    def take(self) -> Token:
        """Raise NotUnderstood at the end."""
        if not self:
            raise NotUnderstood("the end of the text")
        self.position += 1
        return self.tokens[self.position - 1]

    def accept(self, *phrases: str) -> str:
        """Take the first of these phrases that comes next, such as "NOT NULL", and return it; "" if none does."""
        for phrase in phrases:
            words = phrase.split()
            if [token.keyword for token in self.tokens[self.position : self.position + len(words)]] == words:
                self.position += len(words)
                return phrase
        return ""

    def take_group(self) -> Sequence[Token]:
        """Take the tokens in parentheses. Raises NotUnderstood if something else comes next."""
        if (token := self.take()).kind != "group":
            raise NotUnderstood(token.value)
        return token.items

    def take_rest(self) -> Sequence[Token]:
        rest = self.tokens[self.position :]
        self.position = len(self.tokens)
        return rest


def split_tokens(sql: str, *, is_mysql: bool) -> list[Token]:
    """Return the tokens outside of all parentheses."""
    levels: list[tuple[int, list[Token]]] = [(0, [])]
    for match in (_MYSQL if is_mysql else _SQLITE).finditer(sql):
        kind = _KINDS.get(match.lastgroup)
        if kind is None:  # a comment
            continue
        if match[0] == "(":
            levels.append((match.start(), []))
        elif match[0] == ")" and len(levels) > 1:
            start, items = levels.pop()
            levels[-1][1].append(Token("group", "(", start, match.end(), items))
        else:
            value = match[match.lastgroup or 0]
            if kind in ("name", "text"):
                value = _remove_quotes(value, has_escapes=is_mysql and kind == "text")
            levels[-1][1].append(Token(kind, value, match.start(), match.end()))
    return levels[0][1]


def list_mysql_lexemes(sql: str) -> list[str]:
    """Return the tokens as they are spelled, without semicolons. Parentheses form no groups, so need not be paired."""
    return [match[0] for match in _MYSQL.finditer(sql) if match.lastgroup and match[0] != ";"]


def _remove_quotes(quoted: str, *, has_escapes: bool) -> str:
    quote = quoted[0]
    if not has_escapes:
        return quoted[1:-1] if quote == "[" else quoted[1:-1].replace(quote * 2, quote)
    return re.sub(rf"(?s)\\(.)|{quote}({quote})", lambda m: m[2] or _ESCAPES.get(m[1], m[1]), quoted[1:-1])


def split_commas(tokens: Sequence[Token]) -> list[list[Token]]:
    """Split a list at its commas."""
    parts: list[list[Token]] = [[]] if tokens else []
    for token in tokens:
        if token.keyword == ",":
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


def walk_tokens(tokens: Sequence[Token]) -> Iterator[Token]:
    """Yield all tokens in their order, also those in groups."""
    for token in tokens:
        yield token
        yield from walk_tokens(token.items)


def replace_code(pattern: str, new: str | Callable[[str], str], sql: str) -> str:
    """Replace the matches in MySQL's SQL, except those that begin within a literal or a quoted name."""
    quoted = [match.span() for match in _MYSQL.finditer(sql) if match.lastgroup in ("name", "text")]

    def replace_match(match: re.Match[str]) -> str:
        if any(start < match.start() < end for start, end in quoted):
            return match[0]
        return new if isinstance(new, str) else new(match[0])

    return re.sub(pattern, replace_match, sql)
