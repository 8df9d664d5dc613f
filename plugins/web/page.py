"""Takes fields and links out of an HTML page or a sitemap.

A page names its encoding in the first meta element that has a known label, however late it comes, or else in an XML
declaration. `plugins.shared.text.decoding` weighs that against the header and the bytes.
"""

import html
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Literal

import msgspec

from collect_node.plugin import Permanent, Record
from plugins.http.body import UnreadableBody
from plugins.shared.text.decoding import DecodedText, decode_text, find_xml_labels
from plugins.web.extraction import Document, Extractor, Item
from plugins.web.options import has_items
from plugins.web.urls import get_origin, is_robots_url, normalize_url, resolve_links

if TYPE_CHECKING:
    from selectolax.lexbor import LexborHTMLParser

_REFRESH = re.compile(r"""url\s*=\s*["']?([^"']+)""", re.IGNORECASE)
_CRAWLER = re.compile(r"(?!max-|unavailable_after)([\w-]+):", re.IGNORECASE)
_HTML_START = re.compile(rb"(\xef\xbb\xbf)?\s*<(!doctype\s+html|html|head|title)\b", re.IGNORECASE)
_SITEMAP_LINE = re.compile(r"^[ \t]*sitemap[ \t]*:[ \t]*(\S+)", re.IGNORECASE | re.MULTILINE)
_COMMENT_OR_CDATA = re.compile(r"<!--.*?(?:-->|\Z)|<!\[CDATA\[(.*?)(?:\]\]>|\Z)", re.DOTALL)
_ROOT = re.compile(r"<(\w+:)?(urlset|sitemapindex|rss|feed|html|body)(?:[\s/][^<>]*)?>", re.IGNORECASE)
_ENTITY = re.compile(r"&(?:amp|lt|gt|quot|apos|#\d{1,7}|#x[\da-fA-F]{1,6});")
_RELATED = frozenset({"next", "prev", "index", "search", "author", "help", "license", "copyright"})
"""Values of `rel` with which a link element leads to a page."""
_HEAD_AND_FRAMES = ("title", "link", "meta", "base", "area", "frame", "iframe")
_IN_CONTENT = re.compile(r"""charset\s*=\s*["']?([^\s"';]+)""", re.IGNORECASE)


class WebPage(msgspec.Struct, array_like=True):
    """What a URL holds. `kind` "index": a sitemap of sitemaps. "file": something else, which is to be downloaded.

    `validators`: the headers that ask for changes.
    `login`: the page has a password field. `temporary`: the redirect is not a permanent one.
    `detail`: its fields as the detail page of an item. `followed`: selector in `follow` -> the links that it finds.
    `duplicate_keys`: the JSON-LD scripts in which an object repeats a key.
    `robots_header`: the rules for this crawler in the header X-Robots-Tag, which `noindex` and `nofollow` include.
    `unloaded`: describes the requests of its scripts that have failed.
    """

    kind: Literal["html", "redirect", "sitemap", "index", "file"]
    links: list[str] = []
    fields: Record = {}
    canonical: str | None = None
    noindex: bool = False
    nofollow: bool = False
    validators: dict[str, str] = {}
    login: bool = False
    temporary: bool = False
    items: list[Item] = []
    detail: Record = {}
    followed: dict[str, list[str]] = {}
    duplicate_keys: int = 0
    robots_header: str = ""
    unloaded: tuple[str, ...] = ()


def extract_html_page(url: str, body: bytes, charset: str | None, extractor: Extractor | None = None) -> WebPage:
    """Parse a page, and apply the selectors of a stream. Raises Permanent if one cannot be applied."""
    tree = parse_html(body, charset)
    page = WebPage("html", fields={"title": None})
    base = _read_links_and_head(page, tree, url)
    page.login = tree.css_first('input[type="password" i]') is not None

    if extractor is not None and tree.root is not None:
        try:
            _apply_selectors(page, Document(tree.root, base), extractor, is_stored=extractor.is_stored(url))
        except Permanent as error:
            extractor.failure = error
            raise
    return page


def _read_links_and_head(page: WebPage, tree: "LexborHTMLParser", url: str) -> str:
    """Set the title, the robots rules, the links and the canonical URL of a page. Returns the base of its links."""
    base = None
    canonical = ""
    links = [node.attrs.get("href") or "" for node in tree.tags("a")]

    for node in (node for tag in _HEAD_AND_FRAMES for node in tree.tags(tag)):
        tag = node.tag
        attributes = node.attributes
        target = attributes.get("href") or attributes.get("src") or ""
        relations = (attributes.get("rel") or "").lower().split()
        if tag == "title":
            page.fields["title"] = page.fields["title"] or " ".join(node.text().split())
        elif tag == "meta":
            links += _read_meta_element(page, attributes)
        elif tag == "base":
            base = base or normalize_url(target, url)
        elif "canonical" in relations:
            canonical = target
        elif tag != "link" or _RELATED.intersection(relations):
            links.append(target)

    base = base or url
    page.links = resolve_links(links, base)
    page.canonical = normalize_url(canonical, base) if canonical else None
    return base


def _read_meta_element(page: WebPage, attributes: Mapping[str, str | None]) -> list[str]:
    """Apply the robots rules of a meta element, or return the target of its refresh."""
    content = attributes.get("content") or ""
    if (attributes.get("name") or "").lower() == "robots":
        apply_robots_rules(page, content)
    elif (attributes.get("http-equiv") or "").lower() == "refresh":
        return _REFRESH.findall(content)
    return []


def _apply_selectors(page: WebPage, document: Document, extractor: Extractor, *, is_stored: bool) -> None:
    if extractor.failure is not None:
        raise extractor.failure
    page.followed = extractor.find_followed_links(document)
    if extractor.options.detail:
        page.detail = extractor.extract_detail(document)
    if is_stored and has_items(extractor.options):
        page.items = extractor.extract_items(document)
    elif is_stored:
        page.fields |= document.extract_fields(extractor.fields, document.root)
    page.duplicate_keys = len(document.lossy_scripts)


def filter_robots_headers(agent: str, headers: Iterable[str]) -> str:
    """Return the X-Robots-Tag headers, without those that name another crawler."""
    own = agent.partition("/")[0].lower()
    rules = []
    for header in headers:
        crawler = _CRAWLER.match(header)
        if crawler is None:
            rules.append(header)
        elif crawler[1].lower() == own:
            rules.append(header[crawler.end() :])
    return ",".join(rules)


def apply_robots_rules(page: WebPage, rules: str) -> None:
    """Apply the rules of a robots meta tag, or of the header X-Robots-Tag."""
    words = set(rules.lower().replace(",", " ").split())
    page.noindex |= bool(words & {"noindex", "none"})
    page.nofollow |= bool(words & {"nofollow", "none"})


def parse_sitemap(url: str, body: bytes) -> WebPage | None:
    """Parse a sitemap, a feed or robots.txt; None if the body is none of them. Raises UnreadableBody if it is cut off.

    Many sitemaps are not well-formed XML: they have a bare ampersand, or a warning of the server before the root. So
    no XML parser is used.
    """
    if _HTML_START.match(body[:4096]):
        return None
    text = decode_text(body).data.decode()
    if is_robots_url(url):
        # As a start URL, robots.txt stands for the sitemaps that it lists, or else for the home page.
        links = resolve_links(_SITEMAP_LINE.findall(text), url)
        return WebPage("index", links) if links else WebPage("sitemap", [f"{get_origin(url)}/"])
    if re.match(r"\s*https?://\S+\s*?(\n|$)", text):  # a plain list of URLs
        return WebPage("sitemap", resolve_links(text.splitlines(), url))

    # Remove comments, and turn CDATA sections into escaped text.
    text = _COMMENT_OR_CDATA.sub(lambda match: (match[1] or "").replace("&", "&amp;").replace("<", "&lt;"), text)
    root = _ROOT.search(text, 0, 16_384)
    if not root or root[2].lower() in ("html", "body"):
        return None
    prefix = root[1] or ""
    name = root[2].lower()
    if not root[0].endswith("/>") and f"</{prefix}{root[2]}" not in text:
        raise UnreadableBody("a sitemap that is cut off")

    if name == "feed":  # Atom: a link without `rel` is an "alternate", the page of an entry
        pages = (tag for tag in re.findall(r"<link\b[^<>]*>", text) if "rel=" not in tag or "alternate" in tag)
        locations = [link for tag in pages for link in re.findall(r"""href=["']([^"']*)""", tag)]
    else:
        locations = re.findall(
            rf"<{prefix}{'link' if name == 'rss' else 'loc'}(?:\s[^<>]*)?>([^<]*)", text, re.IGNORECASE
        )
    links = resolve_links((_ENTITY.sub(lambda match: html.unescape(match[0]), link) for link in locations), url)
    return WebPage("index" if name == "sitemapindex" else "sitemap", links)


def reserve_parser_memory() -> None:
    """Keep glibc from returning the memory of each parsed page to the system, which doubles the time to parse one.

    After it has freed a large block, it keeps twice that much; see M_MMAP_THRESHOLD in mallopt(3).
    """
    bytes(4 << 20)


def parse_html(body: bytes, declared: str | None) -> "LexborHTMLParser":
    """Parse a page into a tree. `declared`: the charset in its header Content-Type."""
    from selectolax.lexbor import LexborHTMLParser

    return LexborHTMLParser(decode_page(body, declared).data.decode())


def decode_page(body: bytes, declared: str | None, stated: str = "") -> DecodedText:
    """Decode a page. `declared`: the charset in its header Content-Type. `stated`: the option `encoding`."""
    return decode_text(body, declared, stated, _find_charset_labels)


def _find_charset_labels(body: bytes) -> Iterator[str]:
    """Yield the encodings that a page names. The parser leaves out those in comments and scripts."""
    from selectolax.lexbor import LexborHTMLParser

    tree = LexborHTMLParser(body.decode("latin-1"))
    for attributes in (node.attributes for node in tree.tags("meta")):
        yield attributes.get("charset") or ""
        if (attributes.get("http-equiv") or "").lower() == "content-type":
            yield from _IN_CONTENT.findall(attributes.get("content") or "")
    yield from find_xml_labels(body)
