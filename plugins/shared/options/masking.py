"""Masks secrets in text: known values, also where a server has encoded them, and all values of a quoted request."""

import base64
import json
import re
from collections.abc import Iterator
from functools import lru_cache
from urllib.parse import quote, quote_plus

from plugins.shared.options.decoding import MASK

MIN_LENGTH = 4
"""Shortest part of a secret that is masked, in characters. Shorter parts occur in any text."""
MIN_LENGTH_IN_DATA = 8
"""Shortest secret that is masked in a successful response. A shorter one would match ordinary data."""
MAX_MIXED_LENGTH = 256
"""Longest secret that is found in any mixture of escapes. The pattern of a longer one takes too long to compile."""
_BASE64_SIGNS = {"+": "(?:[+-]|%2[Bb]|\\\\u002[Bb])", "/": "(?:[/_]|%2[Ff]|\\\\/)"}
REQUEST_TABLES = ("cookies", "headers", "params")
"""The names of the tables whose values no log keeps."""
_REQUEST_VALUES = re.compile(
    rf"""
      (://) [^/\s]+ (?=@)                                           # the login of a URL
    | (\S\?(?=[\w$%&\[]) | [&;\#][\w.$%\[\]-]{{1,64}}=) \S*[^\s:;,'")]  # its query, or a parameter after a space in it
    | ((?i:{"|".join(REQUEST_TABLES)})['"]?\ ?[=:]\ ?) \w{{0,32}}[{{<(\[] .*  # a printed table
    | ((?:(?i:authorization|cookie|api-?key)|\bX-[\w-]{{1,64}})['"]?:\ ) .+  # a single header
    """,
    re.VERBOSE,
)


def mask_requests(text: str) -> str:
    """Mask the logins, parameters and headers that a text quotes, since no list of credentials' names is complete."""
    return _REQUEST_VALUES.sub(rf"\1\2\3\4{MASK}", text)


def mask_text(text: str, values: frozenset[str]) -> str:
    """Replace each value by `***`.

    A value is also found in another case, with the escapes of URLs, JSON, XML and HTML, and inside Base64.
    """
    return _compile_pattern(values).sub(MASK, text) if values else text


def may_contain_secret(data: bytes, values: frozenset[str]) -> bool:
    """Tell quickly whether `mask_text` could find a value. It assumes that letters and digits are not escaped."""
    return max(map(data.lower().find, _list_plain_parts(values)), default=-1) >= 0


@lru_cache(maxsize=64)
def _list_plain_parts(values: frozenset[str]) -> set[bytes]:
    """List the longest run of letters and digits in each value and in each of its Base64 forms."""
    texts = (text for value in values for text in (value, *_list_base64_forms(value)))
    parts = {max(re.split(r"[^A-Za-z0-9]", text), key=len).lower().encode() for text in texts}
    return {part for part in parts if not any(other in part for other in parts - {part})}  # the shorter one is found


@lru_cache(maxsize=64)
def _compile_pattern(values: frozenset[str]) -> re.Pattern[str]:
    """Compile one pattern, longest value first, so that a value that begins with another is masked completely."""
    ordered = sorted(values, key=lambda value: (-len(value), value))
    return re.compile("|".join(pattern for value in ordered for pattern in _list_patterns(value)))


def _list_patterns(value: str) -> Iterator[str]:
    for form in _list_escaped_forms(value):
        if len(form) < MIN_LENGTH:  # masking it inside words would garble the text, and so reveal it
            yield f"(?<![A-Za-z0-9]){re.escape(form)}(?![A-Za-z0-9])"
        else:
            yield f"(?i:{re.escape(form)})" if len(form) > MIN_LENGTH else re.escape(form)
    if MIN_LENGTH < len(value) <= MAX_MIXED_LENGTH:
        yield f"(?i:{''.join(map(_match_character, value))})"
    for form in _list_base64_forms(value):
        yield "".join(_BASE64_SIGNS.get(character, character) for character in form)


def _list_escaped_forms(value: str) -> list[str]:
    data = value.encode("utf-8", "surrogatepass")
    in_urls = [escape(data, safe=safe) for escape in (quote, quote_plus) for safe in ("", "/", "?/:@!$'()*,")]
    quoted = (json.dumps(value), json.dumps(value, ensure_ascii=False), repr(value))
    return sorted({value, *in_urls, *(text[1:-1] for text in quoted)}, key=lambda form: (-len(form), form))


def _match_character(character: str) -> str:
    """Build a pattern for all escapes of a character. The group is atomic, so that matching takes linear time."""
    from html.entities import codepoint2name  # a copy without secrets starts faster without it

    code = ord(character)
    units = character.encode("utf-16-be", "surrogatepass").hex(" ", 2).split()
    spellings = [
        "".join(f"%(?:25)?{byte:02x}" for byte in character.encode("utf-8", "surrogatepass")),
        "".join(rf"\\{{1,2}}u{unit}" for unit in units),
        f"&#(?:0{{0,3}}{code}|x0{{0,3}}{code:x});",
    ]
    if name := (codepoint2name | {ord("'"): "apos"}).get(code):
        spellings.append(f"&{name};")
    if character in "/\"'\\":
        spellings.append(r"\\{1,3}" + re.escape(character))
    if character == " ":
        spellings.append(r"\+|%2b")
    return f"(?>{'|'.join(spellings)}|{re.escape(character)})"


def _list_base64_forms(value: str) -> Iterator[str]:
    """Yield the Base64 text that the value alone determines, for each of its three possible byte alignments."""
    for form in _list_escaped_forms(value) if len(value) <= MAX_MIXED_LENGTH else [value]:
        data = form.encode("utf-8", "surrogatepass")
        for offset, start in enumerate((0, 2, 3)):
            encoded = base64.b64encode(b"\0" * offset + data).decode()[start : (offset + len(data)) * 4 // 3]
            if len(encoded) > MIN_LENGTH:
                yield encoded
