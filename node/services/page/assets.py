"""Prepares the files of the page for the browser: without their comment lines, and compressed.

Comments are a tenth of the compressed page. Since they are not sent, its size limit is no reason to leave one out.
"""

import functools
import gzip
import hashlib
import re
from dataclasses import dataclass
from pathlib import Path

FILES = {path.name: path for path in Path(__file__).with_name("files").iterdir()}
MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}

_LEADING_COMMENT = re.compile(r"^ *(//.*|/\*(?s:.*?)\*/)", re.MULTILINE)
"""A comment at the start of a line. So do not begin a line inside a template literal with `//` or `/*`."""


@dataclass(frozen=True, slots=True)
class Asset:
    """A file as it is sent. `gzipped` is the compressed `body`, and `etag` its digest, which is equal on all nodes."""

    media_type: str
    body: bytes
    gzipped: bytes
    etag: str


def remove_comments(text: str) -> str:
    """Remove the comments that begin a line of JavaScript or CSS. Line numbers stay, for the browser's errors."""
    return _LEADING_COMMENT.sub(lambda comment: "\n" * comment[0].count("\n"), text)


@functools.cache
def load_asset(name: str) -> Asset:
    """Read one of `FILES`, once in the life of the process."""
    path = FILES[name]
    body = remove_comments(path.read_text(encoding="utf-8")).encode()
    return Asset(MEDIA_TYPES[path.suffix], body, gzip.compress(body, mtime=0), hashlib.sha256(body).hexdigest()[:32])
