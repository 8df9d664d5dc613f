"""Reads response bodies: JSON, JSON Lines, CSV and XML, packed with gzip or not, in any charset.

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
from codecs import BOM_UTF8 as BOM
from collections.abc import Iterator
from typing import Any, Literal
from xml.etree import ElementTree as ET

import msgspec

from collect_node.plugin.exact_json import has_long_numbers, parse_exact_number

Format = Literal["auto", "json", "jsonl", "csv", "xml"]

_TYPES = (
    ("jsonl", re.compile(r"ndjson|jsonl|json-?lines|json-seq|stream\+json|\.(jsonl|ndjson)$")),
    ("csv", re.compile(r"csv|tab-separated|\.tsv$")),
)
"""By content type or by the end of the URL's path. JSON and XML are known by their first character."""
_PAGE = re.compile(rb"\s*(<!--.*?-->\s*)*<(!doctype\s+html|html|head|body)\b", re.IGNORECASE | re.DOTALL)
_UTF_16 = (b"\xff\xfe", b"\xfe\xff")
_DELIMITERS = ",;\t|"


class Unreadable(ValueError):
    """The body is not in the expected format. Gateways in trouble send such bodies, so the request is repeated."""


def read(body: bytes, form: Format, charset: str | None) -> Any:
    """The document. Raises Unreadable."""
    if _PAGE.match(body[:4096]):
        raise Unreadable("a web page")
    match form:
        case "csv":
            return _csv(decoded(body, charset))
        case "xml":
            return _xml(body)
        case "jsonl":
            return [_line(line) for line in body.removeprefix(BOM).splitlines() if line.strip()]
        case _:
            return _json(body, charset)


def unpack(body: bytes, limit: int) -> bytes:
    """The content of a gzip file, other bodies as they are. Raises OverflowError above `limit` bytes."""
    if not body.startswith(b"\x1f\x8b\x08"):
        return body
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:  # it reads all members, not only the first
            content = file.read(limit + 1)
    except EOFError:
        raise Unreadable("gzip that ends too early") from None
    except (zlib.error, gzip.BadGzipFile) as error:
        raise Unreadable(f"damaged gzip ({error})") from None
    if len(content) > limit:
        raise OverflowError
    return content


def detect(body: bytes, content_type: str, path: str) -> Format:
    """The format of a body. `path`: the path of the URL."""
    path = path.lower().removesuffix(".gz")
    for form, known in _TYPES:
        if known.search(content_type) or (known.search(path) and "json" not in content_type):
            return form  # type: ignore[return-value]
    return "xml" if body.lstrip(BOM + b" \t\r\n")[:1] == b"<" else "json"


def decode(data: bytes) -> Any:
    """JSON with every digit kept: a decimal that no float holds exactly stays text. NaN and Infinity become null."""
    try:
        return _exactly.decode(data) if has_long_numbers(data) else msgspec.json.decode(data)
    except msgspec.DecodeError:
        if not re.search(rb"\b(NaN|Infinity)\b", data):
            raise
        return json.loads(data, parse_constant=lambda _: None, parse_float=_number)


def _number(text: str) -> float | str:
    with contextlib.suppress(ValueError):
        if isinstance(number := parse_exact_number(text), float):
            return number
    return text


_exactly = msgspec.json.Decoder(float_hook=_number)


def _json(body: bytes, charset: str | None) -> Any:
    try:
        return decode(body.removeprefix(BOM))
    except (ValueError, RecursionError) as error:
        if "UTF-8" in str(error) or body.startswith(_UTF_16):
            return _json(decoded(body, charset).encode(), None)
        lines = body.splitlines()
        if len(lines) > 1 and "trailing characters" in str(error):  # JSON Lines that say they are JSON
            items = [_line(line) for line in lines if line.strip()]
            if not any(isinstance(item, str) for item in items):
                return items
        raise Unreadable(f"not JSON ({error})") from None


def _line(line: bytes) -> Any:
    """The value of a line; the line itself if it is not JSON."""
    try:
        return decode(line)
    except (ValueError, RecursionError):
        return line.decode("utf-8", "replace")


def decoded(body: bytes, charset: str | None) -> str:
    """The text as its byte order mark says, else in the declared charset, else in UTF-8, else in Windows-1252."""
    if body.startswith((BOM, *_UTF_16)):
        charset = "utf-8-sig" if body.startswith(BOM) else "utf-16"
    elif charset is not None and charset.lower() in ("iso-8859-1", "latin1"):
        charset = "cp1252"  # as browsers read it
    for name in (charset, "utf-8-sig"):
        try:
            return body.decode(name or "utf-8-sig")
        except (LookupError, ValueError):
            continue
    return body.decode("cp1252", "replace")


def _csv(text: str) -> list[list[str]]:
    header = text[: text.find("\n") + 1 or None]
    delimiter = max(_DELIMITERS, key=header.count)
    try:
        return [row for row in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True) if row]
    except csv.Error as error:
        raise Unreadable(f"not CSV ({error})") from None


def _xml(body: bytes) -> Any:
    if b"<!ENTITY" in body:
        raise Unreadable("XML with entities of its own, which are not read")
    try:
        root = ET.fromstring(body)  # noqa: S314 -- without entities, expat expands nothing
    except (ET.ParseError, ValueError, LookupError) as error:
        raise Unreadable(f"not XML ({error})") from None
    return {_name(root.tag): _element(root)}


def _element(element: ET.Element) -> Any:
    found: dict[str, Any] = {f"@{_name(key)}": value for key, value in element.items()}
    for name, value in _children(element):
        if name not in found:
            found[name] = value
        elif isinstance(found[name], list):
            found[name].append(value)
        else:
            found[name] = [found[name], value]
    text = (element.text or "").strip()
    if not found:
        return text or None
    return {**found, "#text": text} if text else found


def _children(element: ET.Element) -> Iterator[tuple[str, Any]]:
    return ((_name(child.tag), _element(child)) for child in element)


def _name(tag: str) -> str:
    """The name without its namespace."""
    return tag.rpartition("}")[2]
