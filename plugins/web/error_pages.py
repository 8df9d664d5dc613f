"""Tells a web page that a server sends in place of a file from a page that the task means to download."""

import re
from collections.abc import Iterator

from plugins.web.page import parse_html

_DOWNLOAD_ADDRESS = re.compile(
    r"/(get[-_]?)?(download|attachment|export|file)(\.\w+)?(\?|$)|/(download|attachment|file)s?/\d+/?(\?|$)"
    r"|\?.*[.=](pdf|zip|gz|csv|docx?|xlsx?|pptx?)(&|$)",
    re.IGNORECASE,
)
_ERROR_HEADING = re.compile(
    r"^\W*(sorry|oops|log ?in|sign in|forbidden|unauthori[sz]ed|maintenance)\W*($|[-|:,!.])|\berror\W*($|[-|:!\d])"
    r"|\b(not found|access denied|(has|session|link|token) expired|unavailable|not available|too many requests"
    r"|try (again )?later|please (log|sign) in|log ?in required|error (has )?occurred|went wrong|limit exceeded)\b"
    r"|出错|不存在|已过期|请登录|稍后再试",
    re.IGNORECASE,
)
MAX_MESSAGE_LENGTH = 200
"""The text of a page counts as a heading if it has at most so many characters."""


def explain_error_page(url: str, body: bytes, charset: str | None) -> str:
    """Say why this web page is not the download that was meant; "" if nothing in it or in its URL suggests that."""
    if body:
        for heading in _list_headings(body, charset):
            if _ERROR_HEADING.search(heading):
                return f"it says {heading[:80]!r}"
    return "its address is that of a file" if _DOWNLOAD_ADDRESS.search(url) else ""


def _list_headings(body: bytes, charset: str | None) -> Iterator[str]:
    tree = parse_html(body, charset)
    for tag in ("title", "h1", "body"):
        node = tree.css_first(tag)
        text = " ".join(node.text(separator=" ").split()) if node else ""
        if len(text) <= MAX_MESSAGE_LENGTH:
            yield text
