"""Takes fields and links out of an HTML page or a sitemap.

The character encoding of a page is found as in browsers (WHATWG HTML, "Determining the character encoding").
A byte order mark decides first, then the header Content-Type, then the first meta element that names an encoding,
however late it comes, then an XML declaration. Labels mean what the WHATWG Encoding standard says, so `iso-8859-1` is
Windows-1252, and an unknown label is skipped. A page that names nothing is UTF-8 if it can be, and else Windows-1252.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from collect_node.plugin import Record
from plugins.http.body import decode_text, parse_body
from plugins.web.urls import normalize_url, resolve_links

if TYPE_CHECKING:
    from selectolax.lexbor import LexborHTMLParser, LexborNode

Selectors = dict[str, str | list[str]]

MAX_PARENTHESES = 24
"""In one selector. Nested pseudo-classes such as `:has(...)` multiply the work."""
_REFRESH = re.compile(r"""url\s*=\s*["']?([^"']+)""", re.IGNORECASE)
_CRAWLER = re.compile(r"(?!max-|unavailable_after)([\w-]+):", re.IGNORECASE)
_ATTRIBUTE = re.compile(r"(.*)@([\w:-]+)", re.DOTALL)
_RELATED = frozenset({"next", "prev", "index", "search", "author", "help", "license", "copyright"})
"""Values of `rel` with which a link element leads to a page."""
_BLOCKS = "p, div, br, li, td, th, dt, dd, h1, h2, h3, h4, h5, h6"
_BYTE_ORDER_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16le", codecs.BOM_UTF16_BE: "utf-16be"}
_IN_CONTENT = re.compile(r"""charset\s*=\s*["']?([^\s"';]+)""", re.IGNORECASE)
_IN_XML = re.compile(rb"""<\?xml[^>]*?encoding\s*=\s*["']([\w-]+)""")
_IN_PAGE = {"utf-16le": "utf-8", "utf-16be": "utf-8", "x-user-defined": "windows-1252"}
"""What a page means if it names these encodings itself. A declaration that is readable as ASCII is not UTF-16."""
_SUPERSETS = {"gbk": "gb18030", "euc-jp": "euc_jis_2004"}
"""Python's codecs of these names lack characters that browsers decode."""


class WebPage(msgspec.Struct, array_like=True):
    """What a URL holds. `kind` "index": a sitemap of sitemaps. `validators`: the headers that ask for changes.

    `login`: the page has a password field. `temporary`: the redirect is not a permanent one.
    """

    kind: Literal["html", "redirect", "sitemap", "index"]
    links: list[str] = []
    fields: Record = {}
    canonical: str | None = None
    noindex: bool = False
    nofollow: bool = False
    validators: dict[str, str] = {}
    login: bool = False
    temporary: bool = False


def extract_html_page(url: str, body: bytes, charset: str | None, selectors: Selectors) -> WebPage:
    tree = parse_html(body, charset)
    page, base, canonical = WebPage("html", fields={"title": None}), None, ""
    links = [node.attrs.get("href") or "" for node in tree.tags("a")]
    for node in tree.css("title, link, meta, base, area, frame, iframe"):
        tag, attributes = node.tag, node.attributes
        target = attributes.get("href") or attributes.get("src") or ""
        relations = (attributes.get("rel") or "").lower().split()
        if tag == "title":
            page.fields["title"] = page.fields["title"] or " ".join(node.text().split())
        elif tag == "meta":
            if (attributes.get("name") or "").lower() == "robots":
                apply_robots_rules(page, attributes.get("content") or "")
            elif (attributes.get("http-equiv") or "").lower() == "refresh":
                links += _REFRESH.findall(attributes.get("content") or "")
        elif tag == "base":
            base = base or normalize_url(target, url)
        elif "canonical" in relations:
            canonical = target
        elif tag != "link" or _RELATED.intersection(relations):
            links.append(target)
    base = base or url
    page.links = resolve_links(links, base)
    page.login = tree.css_first('input[type="password" i]') is not None
    page.canonical = normalize_url(canonical, base) if canonical else None
    page.fields |= {name: _extract_field(tree, selector, base) for name, selector in selectors.items()}
    return page


def filter_robots_headers(agent: str, headers: Iterable[str]) -> str:
    """Return the X-Robots-Tag headers, without those that name another crawler."""
    named = ((_CRAWLER.match(header), header) for header in headers)
    own = agent.partition("/")[0].lower()
    return ",".join(
        header[match.end() if match else 0 :] for match, header in named if not match or match[1].lower() == own
    )


def apply_robots_rules(page: WebPage, rules: str) -> None:
    """Apply the rules of a robots meta tag, or of the header X-Robots-Tag."""
    words = set(rules.lower().replace(",", " ").split())
    page.noindex |= bool(words & {"noindex", "none"})
    page.nofollow |= bool(words & {"nofollow", "none"})


def parse_sitemap(url: str, body: bytes) -> WebPage | None:
    """Parse a sitemap, or return None if the body is not one. Raises UnreadableBody if it is damaged."""
    if url.partition("?")[0].endswith((".txt", ".txt.gz")) and re.match(rb"\W*https?://", body):
        return WebPage("sitemap", resolve_links(decode_text(body, None).splitlines(), url))
    if not re.search(rb"<(\w+:)?(urlset|sitemapindex)\b", body[:4096]):
        return None
    ((root, content),) = parse_body(body.lstrip(), "xml", None).items()
    items = (content.get("url") or content.get("sitemap")) if isinstance(content, dict) else None
    locations = (item.get("loc") for item in (items if isinstance(items, list) else [items]) if isinstance(item, dict))
    links = resolve_links((location for location in locations if isinstance(location, str)), url)
    return WebPage("sitemap" if root == "urlset" else "index", links)


def find_selector_error(selector: str | list[str]) -> str | None:
    from selectolax.lexbor import LexborHTMLParser, SelectolaxError

    # The library cannot parse a selector without applying it. This runs in the node, so the page is empty.
    if str(selector).count("(") > MAX_PARENTHESES:
        return f"the selector has more than {MAX_PARENTHESES} parentheses"
    try:
        _extract_field(LexborHTMLParser(""), selector, "")
    except SelectolaxError:
        return f"{selector!r} is no CSS selector"
    return None


def _extract_field(tree: "LexborHTMLParser", selector: str | list[str], base: str) -> Any:
    if isinstance(selector, list):
        return [
            _extract_value(node, name, base) for css, name in map(_split_selector, selector) for node in tree.css(css)
        ]
    css, name = _split_selector(selector)
    node = tree.css_first(css)
    return None if node is None else _extract_value(node, name, base)


def _split_selector(selector: str) -> tuple[str, str | None]:
    """Return the CSS selector, and the attribute after it."""
    match = _ATTRIBUTE.fullmatch(selector)
    return (match[1], match[2]) if match else (selector, None)


def _extract_value(node: "LexborNode", attribute: str | None, base: str) -> str | None:
    if attribute is None:
        return _extract_text(node)
    value = node.html if attribute == "html" else node.attributes.get(attribute)
    return next(iter(resolve_links([value], base)), value) if value and attribute in ("href", "src") else value


def _extract_text(node: "LexborNode") -> str:
    """Return the text as a reader sees it, on one line."""
    if node.tag not in ("script", "style") and node.css_first(f"script, style, {_BLOCKS}") is not None:
        node = node.clone()
        node.strip_tags(["script", "style"])
        for block in node.css(_BLOCKS):
            if block.parent is not None:
                block.insert_before(" ")
                block.insert_after(" ")
    return " ".join(node.text().split())


def parse_html(body: bytes, declared: str | None) -> "LexborHTMLParser":
    """Parse a page into a tree. `declared`: the charset in its header Content-Type."""
    import webencodings
    from selectolax.lexbor import LexborHTMLParser

    for mark, name in _BYTE_ORDER_MARKS.items():
        if body.startswith(mark):
            return LexborHTMLParser(body[len(mark) :].decode(name, "replace"))
    if encoding := webencodings.lookup(declared or ""):
        return LexborHTMLParser(_decode_page(body, encoding.name))
    tree = LexborHTMLParser(_decode_page(body, "utf-8"))
    encoding = next(filter(None, map(webencodings.lookup, _find_charset_labels(tree, body))), None)
    name = _IN_PAGE.get(encoding.name, encoding.name) if encoding else "utf-8"
    return tree if name == "utf-8" else LexborHTMLParser(_decode_page(body, name))


def _find_charset_labels(tree: "LexborHTMLParser", body: bytes) -> Iterator[str]:
    """Yield the encodings that a page names. The parser has already left out those in comments and scripts."""
    for attributes in (node.attributes for node in tree.tags("meta")):
        yield attributes.get("charset") or ""
        if (attributes.get("http-equiv") or "").lower() == "content-type":
            yield from _IN_CONTENT.findall(attributes.get("content") or "")
    if declaration := _IN_XML.match(body):
        yield declaration[1].decode()


def _decode_page(body: bytes, name: str) -> str:
    """Decode a page. Many servers say UTF-8 by default, so a page that is mostly invalid as UTF-8 is Windows-1252."""
    import webencodings

    if name in _SUPERSETS:
        return body.decode(_SUPERSETS[name], "replace")
    text: str = webencodings.decode(body, name)[0]
    damaged = text.count("\ufffd") - body.count("\ufffd".encode()) if name == "utf-8" else 0
    if damaged and 2 * damaged >= len(text) - len(text.encode("ascii", "ignore")):
        return body.decode("cp1252", "replace")
    return text
