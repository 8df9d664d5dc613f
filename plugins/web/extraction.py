"""Applies the selectors of a stream to a parsed page. Values stay texts here; `plugins.web.items` converts them.

A page is parsed once, as a browser would. For XPath that tree is copied element by element, so CSS and XPath see the
same document and can be mixed freely.
"""

import functools
import itertools
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from collect_node.platform.processes import CpuLimitExceeded, call_with_cpu_limit
from collect_node.plugin import Permanent, Record
from plugins.web.options import CrawlOptions, is_url_pattern
from plugins.web.selectors import AnySelector, FieldSelector, expand_selector, is_xpath, split_attribute
from plugins.web.structured import extract_text, find_tables, find_typed_objects, follow_path, parse_jsonld, read_table
from plugins.web.urls import compile_path_patterns, resolve_links

if TYPE_CHECKING:
    from selectolax.lexbor import LexborNode

MAX_REGEX_SECONDS = 5.0
"""CPU time for one text. Without a limit, the worker would hold up its other tasks until the node kills it."""
_NOT_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_NOT_IN_NAME = re.compile(r"^[^a-zA-Z_]|[^\w.-]", re.ASCII)
_Fields = Mapping[str, list[FieldSelector]]
_split_attribute = functools.lru_cache(maxsize=1024)(split_attribute)


class Item(msgspec.Struct, array_like=True):
    """What becomes one record. `link`: the URL of its detail page. `error`: why it cannot be read."""

    fields: Record
    link: str | None = None
    error: str = ""


class Document:
    """A parsed page. `base`: the URL to which its links are relative."""

    def __init__(self, root: "LexborNode", base: str) -> None:
        self.root = root
        self._base = base
        self._elements: dict[int, Any] = {}
        """`mem_id` of a node -> its copy for XPath."""
        self._nodes: dict[Any, LexborNode] = {}
        self.lossy_scripts: set[bytes] = set()
        """The JSON-LD that was read, and in which an object repeats a key."""

    @functools.cached_property
    def jsonld(self) -> tuple[list[Record], list[str]]:
        return parse_jsonld(self.root, self.lossy_scripts)

    @functools.cached_property
    def _graph(self) -> dict[str, Record]:
        return {str(data["@id"]): data for data in self.jsonld[0] if "@id" in data}

    def find_nodes(self, selector: str) -> list["LexborNode"]:
        if is_xpath(selector):
            return [node for node in self._evaluate_xpath(self.root, selector) if not isinstance(node, str)]
        return _select_nodes(self.root, selector)

    def extract_fields(self, fields: _Fields, node: "LexborNode", data: Record | None = None) -> Record:
        """Extract fields from within a node. `data`: the JSON-LD object of the item, if it has one."""
        record: Record = {}
        for name, parts in fields.items():
            if parts[0].all:
                record[name] = [value for part in parts for value in self.find_values(part, node, data)]
            else:
                record[name] = next(self.find_values(parts[0], node, data), None)
        return record

    def find_links(self, selector: FieldSelector, node: "LexborNode", data: Record | None = None) -> list[str]:
        values = self.find_values(selector, node, data, is_link=True)
        return resolve_links((value for value in values if isinstance(value, str)), self._base)

    def find_values(
        self, selector: FieldSelector, node: "LexborNode", data: Record | None, *, is_link: bool = False
    ) -> Iterator[Any]:
        """Yield what a selector finds in a node. `is_link`: an element gives its link instead of its text."""
        values: Iterator[Any]
        if selector.jsonld:
            values = iter(follow_path(self.jsonld[0] if data is None else [data], selector.jsonld, self._graph))
        elif selector.xpath:
            matches = self._evaluate_xpath(node, selector.xpath)
            values = (
                each if isinstance(each, str) else self._read_node(each, None, is_link=is_link) for each in matches
            )
        elif selector.css:
            css, attribute = _split_attribute(selector.css)
            values = (self._read_node(each, attribute, is_link=is_link) for each in _select_nodes(node, css))
        else:
            values = iter([node.html])  # there is only a regex, which searches the HTML
        limit = None if selector.all or is_link else 1
        return _match_regex(selector.regex, values, limit) if selector.regex else values

    def _read_node(self, node: "LexborNode", attribute: str | None, *, is_link: bool) -> str | None:
        if attribute is None and is_link:
            link = node if "href" in node.attrs else node.css_first("a[href]")
            return link.attrs.get("href") if link else None
        if attribute is None:
            return extract_text(node)
        return node.html if attribute == "html" else self._resolve_attribute(attribute, node.attributes.get(attribute))

    def _resolve_attribute(self, name: str | None, value: str | None) -> str | None:
        return next(iter(resolve_links([value], self._base)), value) if value and name in ("href", "src") else value

    def _evaluate_xpath(self, node: "LexborNode", xpath: str) -> list["LexborNode | str"]:
        from lxml import etree

        if not self._elements:
            self._copy_tree()
        try:
            result = _compile_xpath(xpath)(self._elements[node.mem_id])
        except etree.XPathError as error:
            raise _build_selector_error(xpath, error) from None
        if isinstance(result, bool | float):
            return [str(result).lower().removesuffix(".0")]

        matches: list[LexborNode | str] = []
        for each in result if isinstance(result, list) else [result]:
            if isinstance(each, str):  # a text or the value of an attribute
                if text := self._resolve_attribute(getattr(each, "attrname", None), " ".join(each.split())):
                    matches.append(text)
            elif (original := self._nodes.get(each)) is not None:
                matches.append(original)
        return matches

    def _copy_tree(self) -> None:
        """Copy the page into an lxml tree for XPath. Names and characters that XML forbids are replaced."""
        from lxml import etree

        stack = [(self.root, etree.Element("html"))]
        while stack:
            node, element = stack.pop()
            self._elements[node.mem_id] = element
            self._nodes[element] = node
            last = None
            for name, value in node.attributes.items():
                element.set(_NOT_IN_NAME.sub("_", name), _NOT_XML.sub(" ", value or ""))
            for child in node.iter(include_text=True):
                if child.is_element_node:
                    last = etree.SubElement(element, _NOT_IN_NAME.sub("_", child.tag or "_"))
                    stack.append((child, last))
                # lxml keeps text before the first child in `text`, and later text in the `tail` of a child.
                elif child.is_text_node and last is None:
                    element.text = (element.text or "") + _NOT_XML.sub(" ", child.text_content or "")
                elif child.is_text_node and last is not None:
                    last.tail = (last.tail or "") + _NOT_XML.sub(" ", child.text_content or "")


def _select_nodes(node: "LexborNode", css: str) -> list["LexborNode"]:
    """Select each element once. The parser returns it for each selector of a list that it matches."""
    nodes = node.css(css) if css else [node]
    return list({each.mem_id: each for each in nodes}.values()) if "," in css else nodes


@functools.lru_cache(maxsize=256)
def _compile_xpath(xpath: str) -> Any:
    from lxml import etree

    return etree.XPath(xpath, regexp=False)


def _match_regex(regex: str, values: Iterator[Any], limit: int | None) -> Iterator[str]:
    try:
        pattern = re.compile(regex)
    except re.error as error:
        raise _build_selector_error(regex, error) from None
    for value in values:
        matches = [] if value is None else _list_matches(pattern, str(value), limit)
        for match in matches:
            yield next((group for group in match.groups() if group is not None), match[0])


def _list_matches(pattern: re.Pattern[str], text: str, limit: int | None) -> list[re.Match[str]]:
    try:
        return call_with_cpu_limit(lambda: list(itertools.islice(pattern.finditer(text), limit)), MAX_REGEX_SECONDS)
    except CpuLimitExceeded:
        error = TimeoutError(f"it takes more than {MAX_REGEX_SECONDS:g} s for one text")
        raise _build_selector_error(pattern.pattern, error) from None


def _build_selector_error(selector: str, error: Exception) -> Permanent:
    return Permanent(f"the selector {selector!r} cannot be applied: {error}; correct it", code="selector")


def _expand_fields(fields: Mapping[str, AnySelector]) -> _Fields:
    return {name: expand_selector(selector) for name, selector in fields.items()}


class Extractor:
    """The selectors of one stream. `options`: see `CrawlOptions.select_stream`."""

    def __init__(self, options: CrawlOptions) -> None:
        self.options = options
        detail = options.detail
        self.is_stored = compile_path_patterns(options.store or ["*"])
        self.fields = _expand_fields(options.fields)
        self.detail_fields = _expand_fields(detail.fields if detail else {})
        self._link = expand_selector(detail.link)[0] if detail else None
        self._follow = {text: expand_selector(text)[0] for text in options.follow if not is_url_pattern(text)}
        self.failure: Permanent | None = None
        """Why a selector cannot be applied. It is not tried on further pages."""

    def find_followed_links(self, document: Document) -> dict[str, list[str]]:
        """Return the links that each selector in `follow` finds."""
        return {text: document.find_links(selector, document.root) for text, selector in self._follow.items()}

    def extract_items(self, document: Document) -> list[Item]:
        items = [
            Item(
                given | document.extract_fields(self.fields, node, data),
                next(iter(document.find_links(self._link, node, data)), None) if self._link else None,
            )
            for node, given, data in self._find_items(document)
        ]
        if wanted := self.options.jsonld:
            damaged = (text for text in document.jsonld[1] if wanted is True or wanted in text)
            items += (Item({"jsonld": text}, error="its JSON-LD is not valid JSON") for text in damaged)
        return items

    def extract_detail(self, document: Document) -> Record:
        """Extract what the page adds to an item that links to it. Any page may turn out to be a detail page."""
        wanted = self.options.detail and self.options.detail.jsonld
        data = next(_find_objects(document, wanted), None) if wanted else None
        return (data or {}) | document.extract_fields(self.detail_fields, document.root, data)

    def _find_items(self, document: Document) -> Iterator[tuple["LexborNode", Record, Record | None]]:
        """Yield the node of each item, the fields that it has without selectors, and its JSON-LD object."""
        options = self.options
        if options.jsonld:
            yield from ((document.root, data, data) for data in _find_objects(document, options.jsonld))
        elif options.table:
            nodes = document.find_nodes("table" if options.table is True else options.table)
            for table in {table.mem_id: table for node in nodes for table in find_tables(node)}.values():
                yield from ((row, cells, None) for row, cells in read_table(table))
        else:
            nodes = document.find_nodes(options.items) if options.items else [document.root]
            # If fields use JSON-LD, each item reads the first object in its own element, not those of the whole page.
            uses_jsonld = options.items and any(parts[0].jsonld for parts in self.fields.values())
            for node in nodes:
                yield node, {}, next(iter(parse_jsonld(node, document.lossy_scripts)[0]), {}) if uses_jsonld else None


def _find_objects(document: Document, wanted: bool | str) -> Iterator[Record]:  # noqa: FBT001 -- an option
    objects = document.jsonld[0]
    for data in find_typed_objects(objects, wanted) if isinstance(wanted, str) else objects:
        yield {name: value for name, value in data.items() if name != "@context"}
