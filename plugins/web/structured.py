"""Reads what a page has in a structured form, and therefore needs no selectors: JSON-LD and tables."""

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from collect_node._plugin.duplicate_keys import has_lost_member
from collect_node.plugin import Record
from plugins.http.body import decode_json

if TYPE_CHECKING:
    from selectolax.lexbor import LexborNode

MAX_COLUMNS = 1000
"""Of one cell, as in the HTML standard."""
_WRAPPER = re.compile(r"^(?:\s|<!--|//|/\*|\*/|<!\[CDATA\[)+")
_CONTROL = re.compile(r"[\x00-\x1f]")
_BLOCKS = "p, div, br, li, td, th, dt, dd, h1, h2, h3, h4, h5, h6"
_SET_APART = "sup, sub, del, ins, s, strike"
"""Digits in these elements do not continue the number before or after them, as in `12<sup>99</sup>`."""
_BETWEEN_DIGITS = re.compile(r"(?<=\d)\uffff+(?=\d)")


def extract_text(node: "LexborNode") -> str:
    """Return the text as a reader sees it, on one line."""
    child = node.child
    has_elements = child is not None and (child.next is not None or not child.is_text_node)
    special = f"script, style, {_BLOCKS}, {_SET_APART}"
    if not has_elements or node.tag in ("script", "style") or node.css_first(special) is None:
        return " ".join(node.text().split())

    node = node.clone()
    node.strip_tags(["script", "style"])
    for selector, mark in ((_BLOCKS, " "), (_SET_APART, "\uffff")):
        for element in node.css(selector):
            if element.parent is not None:
                element.insert_before(mark)
                element.insert_after(mark)
    return " ".join(_BETWEEN_DIGITS.sub(" ", node.text()).replace("\uffff", "").split())


def parse_jsonld(node: "LexborNode", lossy: set[bytes]) -> tuple[list[Record], list[str]]:
    """Return the top-level objects of all JSON-LD scripts, and the scripts that are not JSON.

    `lossy`: gets the scripts in which an object repeats a key.
    """
    objects: list[Any] = []
    damaged = []
    for script in node.css('script[type^="application/ld+json" i]'):
        # Many sites leave line breaks in strings, or wrap the data in a comment.
        text = _CONTROL.sub(" ", _WRAPPER.sub("", script.text()))
        try:
            content = re.sub(r"(?<=[}\]])(?>\s|;|//|/\*|\*/|-->|\]\]>)++$", "", text).encode()
            data = decode_json(content, lambda _: None)
        except (ValueError, RecursionError):
            if text.strip():
                damaged.append(text)
            continue
        if has_lost_member(data, content):
            lossy.add(content)

        for part in _as_list(data):
            if not isinstance(part, dict):
                continue
            if "@graph" not in part or "@type" in part:  # otherwise it only wraps the graph
                objects.append({name: value for name, value in part.items() if name != "@graph"})
            objects += _as_list(part.get("@graph"))
    return [part for part in objects if isinstance(part, dict)], damaged


def find_typed_objects(objects: list[Record], name: str) -> Iterator[Record]:
    """Yield the objects with this `@type` at any depth, except those within such an object."""
    stack: list[Any] = objects[::-1]
    while stack:
        if isinstance(value := stack.pop(), list):
            stack += reversed(value)
        elif isinstance(value, dict):
            if any(re.split("[/:#]", str(kind))[-1] == name for kind in _as_list(value.get("@type"))):
                yield value
            else:
                stack += reversed(value.values())


def follow_path(objects: list[Record], path: str, graph: Mapping[str, Record]) -> list[Any]:
    """Return the values at a path such as `offers.price`, through all lists. The path may begin with a type.

    `graph`: `@id` -> an object to which others may refer.
    """
    names = path.split(".")
    values: list[Any] = objects
    if names[0][:1].isupper():
        values = list(find_typed_objects(objects, names.pop(0)))
    for name in names:
        owners = (value for value in values if isinstance(value, dict))
        owners = (owner if name in owner else graph.get(str(owner.get("@id")), owner) for owner in owners)
        values = [item for owner in owners for item in _as_list(owner.get(name))]
    return values


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def find_tables(node: "LexborNode") -> Iterator["LexborNode"]:
    """Yield the node if it is a table, and otherwise the outermost tables within it."""
    stack = [node]
    while stack:
        if (node := stack.pop()).tag == "table":
            yield node
        else:
            stack += reversed([child for child in node.iter() if child.is_element_node])


def read_table(table: "LexborNode") -> Iterator[tuple["LexborNode", Record]]:
    """Yield each row below the header, with its cells by column name. A merged cell counts for all that it covers."""
    headers: list[list[str]] = []
    names: list[str] = []
    for row, texts, is_header in _expand_rows(table):
        if is_header and not names:
            headers.append(texts)
        elif any(texts) and not (is_header and texts in headers):
            if len(names) < len(texts):
                names = _name_columns(headers, len(texts))
            yield row, dict.fromkeys(names) | {name: text or None for name, text in zip(names, texts, strict=False)}


def _expand_rows(table: "LexborNode") -> Iterator[tuple["LexborNode", list[str], bool]]:
    """Yield each row with the text of each column, and whether it looks like a header."""
    for section in (child for child in table.iter() if child.tag in ("thead", "tbody", "tfoot")):
        rows = [row for row in section.iter() if row.tag == "tr"]
        above: dict[int, tuple[str, int]] = {}  # column -> a text, and the last row that it covers
        for number, row in enumerate(rows):
            above = {column: cell for column, cell in above.items() if cell[1] >= number}
            cells = [cell for cell in row.iter() if cell.tag in ("td", "th")]
            column = 0
            for cell in cells:
                text = extract_text(cell)
                # `rowspan="0"` covers the rest of the section.
                last = number + (_read_span(cell, "rowspan") or len(rows)) - 1
                for _ in range(max(1, min(_read_span(cell, "colspan"), MAX_COLUMNS - column))):
                    while column in above:
                        column += 1
                    above[column] = text, last

            texts = [above.get(column, ("", 0))[0] for column in range(max(above, default=-1) + 1)]
            has_empty_corner = number == 0 and cells and not cells[0].text().strip()  # it may be a td in a header
            tags = {cell.tag for cell in (cells[1:] if has_empty_corner else cells)}
            yield row, texts, section.tag == "thead" or tags == {"th"}


def _read_span(cell: "LexborNode", name: str) -> int:
    text = (cell.attributes.get(name) or "").strip()
    return int(text) if text.isdecimal() and len(text) < 6 else 1


def _name_columns(headers: list[list[str]], count: int) -> list[str]:
    names: dict[str, None] = {}
    for column in range(max([count, *map(len, headers)])):
        parts = dict.fromkeys(header[column] for header in headers if column < len(header) and header[column])
        name = " ".join(parts) or f"column_{column + 1}"
        names[f"{name}_{column + 1}" if name in names else name] = None
    return list(names)
