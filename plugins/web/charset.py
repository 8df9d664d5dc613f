"""Finds the character encoding of an HTML page as browsers do (WHATWG HTML, "Determining the character encoding").

A byte order mark decides first, then the header Content-Type, then the first meta element that names an encoding,
however late it comes, then an XML declaration. Labels mean what the WHATWG Encoding standard says, so `iso-8859-1` is
Windows-1252, and an unknown label is skipped. A page that names nothing is UTF-8 if it can be, and else Windows-1252.
"""

import codecs
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from selectolax.lexbor import LexborHTMLParser

_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16le", codecs.BOM_UTF16_BE: "utf-16be"}
_IN_CONTENT = re.compile(r"""charset\s*=\s*["']?([^\s"';]+)""", re.IGNORECASE)
_IN_XML = re.compile(rb"""<\?xml[^>]*?encoding\s*=\s*["']([\w-]+)""")
_IN_PAGE = {"utf-16le": "utf-8", "utf-16be": "utf-8", "x-user-defined": "windows-1252"}
"""What a page means if it names these encodings itself. A declaration that is readable as ASCII is not UTF-16."""
_SUPERSETS = {"gbk": "gb18030", "euc-jp": "euc_jis_2004"}
"""Python's codecs of these names lack characters that browsers decode."""


def parse_html(body: bytes, declared: str | None) -> "LexborHTMLParser":
    """The tree of a page. `declared`: the charset in its header Content-Type."""
    import webencodings
    from selectolax.lexbor import LexborHTMLParser

    for mark, name in _MARKS.items():
        if body.startswith(mark):
            return LexborHTMLParser(body[len(mark) :].decode(name, "replace"))
    if encoding := webencodings.lookup(declared or ""):
        return LexborHTMLParser(_decode(body, encoding.name))
    tree = LexborHTMLParser(_decode(body, "utf-8"))
    encoding = next(filter(None, map(webencodings.lookup, _find_labels(tree, body))), None)
    name = _IN_PAGE.get(encoding.name, encoding.name) if encoding else "utf-8"
    return tree if name == "utf-8" else LexborHTMLParser(_decode(body, name))


def _find_labels(tree: "LexborHTMLParser", body: bytes) -> Iterator[str]:
    """The encodings that a page names. The parser has already left out those in comments and scripts."""
    for attributes in (node.attributes for node in tree.tags("meta")):
        yield attributes.get("charset") or ""
        if (attributes.get("http-equiv") or "").lower() == "content-type":
            yield from _IN_CONTENT.findall(attributes.get("content") or "")
    if declaration := _IN_XML.match(body):
        yield declaration[1].decode()


def _decode(body: bytes, name: str) -> str:
    """The text. Many servers say UTF-8 by default, so a page that is mostly invalid as UTF-8 is Windows-1252."""
    import webencodings

    if name in _SUPERSETS:
        return body.decode(_SUPERSETS[name], "replace")
    text: str = webencodings.decode(body, name)[0]
    damaged = text.count("\ufffd") - body.count("\ufffd".encode()) if name == "utf-8" else 0
    if damaged and 2 * damaged >= len(text) - len(text.encode("ascii", "ignore")):
        return body.decode("cp1252", "replace")
    return text
