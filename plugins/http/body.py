"""Parses response bodies: JSON, JSON Lines, CSV and XML, compressed with gzip or not.

Every format becomes one JSON value, the *document*, so the same paths lead into all of them. CSV is a list of lists.
XML is an object: elements by name, repeated ones as a list, attributes as `@name`, text next to them as `#text`.
"""

import contextlib
import csv
import gzip
import io
import json
import re
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from collect_node._data.exact_json import has_long_numbers, parse_exact_number
from collect_node._data.nesting import check_json_depth
from collect_node._plugin.duplicate_keys import has_all_members, has_duplicate_keys
from collect_node._plugin.remedies import Phrase
from plugins.shared.text.delimiters import Quoting, detect_delimiter

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

BodyFormat = Literal["auto", "json", "jsonl", "csv", "xml"]
_Constant = Callable[[str], Any]

_FORMAT_PATTERNS: tuple[tuple[BodyFormat, re.Pattern[str]], ...] = (
    ("jsonl", re.compile(r"ndjson|jsonl|json-?lines|json-seq|stream\+json|\.(jsonl|ndjson)$")),
    ("csv", re.compile(r"csv|tab-separated|\.tsv$")),
)
"""By content type or by the end of the URL's path. JSON and XML are known by their first character."""
_HTML_START = re.compile(rb"\s*(<!--.*?-->\s*)*<(!doctype\s+html|html|head|body)\b", re.IGNORECASE | re.DOTALL)
_CSV_HEADER = re.compile(r'(?>(?<![^,;\t|\r\n])(?>"[^"]*+")++|[^\r\n])++')
"""The first row. A name in quotes may have line breaks."""
_HALF_CHARACTER = re.compile(rb"(?<!\\)\\u[dD][89abAB][0-9a-fA-F]{2}(?=[^\\])")
"""The first half of a surrogate pair without the second, as an API leaves it when it cuts an emoji off."""
WEB_PAGE = "a web page"
USE_CRAWL = Phrase("use-crawl", "to collect fields of web pages, use the source `crawl`")


class UnreadableBody(ValueError):
    """The body is not in the expected format. Gateways in trouble send such bodies, so the request is repeated."""


def parse_body(body: bytes, body_format: BodyFormat, on_nan: _Constant = lambda _: None) -> Any:
    """Parse a body in UTF-8 into a document. `on_nan`: see `decode_json`. Raises UnreadableBody."""
    if _HTML_START.match(body[:4096]):
        raise UnreadableBody(WEB_PAGE)
    match body_format:
        case "csv":
            return _parse_csv(body.decode())
        case "xml":
            return _parse_xml(body)
        case "jsonl":
            return [_parse_json_line(line, on_nan) for line in body.splitlines() if line.strip()]
        case _:
            return _parse_json(body, on_nan)


def count_lossy_documents(document: Any, body: bytes) -> int:
    """Count the JSON texts in a body that have lost a value in `document`, because an object repeats a key."""
    if has_all_members(document if isinstance(document, list) else [document], body):
        return 0
    text = body.decode()
    return sum(map(has_duplicate_keys, re.split(r"[\r\n]+", text))) or int(has_duplicate_keys(text))


def decompress_body(body: bytes, limit: int) -> bytes:
    """Decompress a gzip body; return other bodies as they are. Raises OverflowError above `limit` bytes."""
    if not body.startswith(b"\x1f\x8b\x08"):
        return body
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:  # it reads all members, not only the first
            content = file.read(limit + 1)
    except EOFError:
        raise UnreadableBody("gzip that ends too early") from None
    except (zlib.error, gzip.BadGzipFile) as error:
        raise UnreadableBody(f"damaged gzip ({error})") from None
    if len(content) > limit:
        raise OverflowError
    return content


def detect_format(body: bytes, content_type: str, path: str) -> BodyFormat:
    """Detect the format of a body. `path`: the path of the URL."""
    if content_type != "application/json":  # the usual one needs no search
        path = path.lower().removesuffix(".gz")
        for body_format, pattern in _FORMAT_PATTERNS:
            if pattern.search(content_type) or ("json" not in content_type and pattern.search(path)):
                return body_format
    return "xml" if body.lstrip()[:1] == b"<" else "json"


def decode_json(data: bytes, on_nan: _Constant) -> Any:
    """Decode JSON; a decimal that no float holds stays text. `on_nan` returns the value for NaN and for Infinity."""
    check_json_depth(data)
    try:
        return _exact_decoder.decode(data) if has_long_numbers(data) else msgspec.json.decode(data)
    except msgspec.DecodeError:
        if not re.search(rb"\b(NaN|Infinity)\b", data):
            raise
        return json.loads(data, parse_constant=on_nan, parse_float=_parse_float)


def _parse_float(text: str) -> float | str:
    with contextlib.suppress(ValueError):
        if isinstance(number := parse_exact_number(text), float):
            return number
    return text


_exact_decoder = msgspec.json.Decoder(float_hook=_parse_float)


def _parse_json(body: bytes, on_nan: _Constant) -> Any:
    try:
        return decode_json(body, on_nan)
    except ValueError as error:
        lines = body.splitlines()
        if len(lines) > 1 and "trailing characters" in str(error):  # JSON Lines that say they are JSON
            items = [_parse_json_line(line, on_nan) for line in lines if line.strip()]
            if not any(isinstance(item, str) for item in items):
                return items
        if half := _HALF_CHARACTER.search(body):
            raise UnreadableBody(f"not valid JSON, because {half[0].decode()} is only half of a character") from None
        raise UnreadableBody(f"not JSON ({error})") from None


def _parse_json_line(line: bytes, on_nan: _Constant) -> Any:
    """Parse a line as JSON, or return the line itself if it is not JSON."""
    try:
        return decode_json(line, on_nan)
    except ValueError:
        return line.decode("utf-8", "replace")


def _parse_csv(text: str) -> list[list[str]]:
    # Only the header decides, or a single column of values such as "a;b" would be split.
    header = _CSV_HEADER.search(text)
    delimiter = detect_delimiter([header[0]] if header else [], Quoting())
    try:
        return [row for row in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True) if row]
    except csv.Error as error:
        raise UnreadableBody(f"not CSV ({error})") from None


def _parse_xml(body: bytes) -> Any:
    from xml.etree import ElementTree as ET  # every job imports this module, and few read XML

    if b"<!ENTITY" in body:
        raise UnreadableBody("XML with entities of its own, which are not read")
    try:
        # As text, because the declaration may name the encoding that the body had before it was decoded.
        root = ET.fromstring(body.decode())  # noqa: S314 -- without entities, expat expands nothing
    except (ET.ParseError, ValueError, LookupError) as error:
        raise UnreadableBody(f"not XML ({error})") from None
    return {_strip_namespace(root.tag): _convert_element(root)}


def _convert_element(element: "Element") -> Any:
    fields: dict[str, Any] = {f"@{_strip_namespace(key)}": value for key, value in element.items()}
    for child in element:
        name = _strip_namespace(child.tag)
        value = _convert_element(child)
        if name not in fields:
            fields[name] = value
        elif isinstance(fields[name], list):
            fields[name].append(value)
        else:
            fields[name] = [fields[name], value]

    text = (element.text or "").strip()
    if not fields:
        return text or None
    return {**fields, "#text": text} if text else fields


def _strip_namespace(tag: str) -> str:
    return tag.rpartition("}")[2]
