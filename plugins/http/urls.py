"""Builds the URLs of requests, and keeps the spelling that the user or the server has chosen.

yarl normalises what it parses or changes: `%24` becomes `$`, and a space in a query becomes `+`. That breaks signed
links, and servers for which a plus is a plus, as in OData. So yarl only checks the scheme and the host here.
"""

import re
import string
from collections.abc import Callable, Iterable
from urllib.parse import quote, unquote_plus

from yarl import URL

Params = Iterable[tuple[str, str]]

SAFE_IN_SEGMENT = ":@!$'()*,"
"""The signs that a value may contain without an escape, in a segment of the path as well as in the query."""
_SAFE_IN_PARAM = SAFE_IN_SEGMENT + "/?"
_SAFE_IN_URL = _SAFE_IN_PARAM + "%&+;="
_STRAY_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})")
_PLAIN_URL = re.compile(
    r"(?P<origin>https?://[\w.:-]+)(?P<path>(?:/[\w~-][\w.~-]*)+/?)(?:\?(?P<query>[\w.~=&,:-]*))?", re.ASCII
)
"""A URL without a sign to escape, and without the segments `.` and `..`."""


def parse_url(text: str) -> URL:
    """Parse a URL that the user wrote, and escape only what RFC 3986 does not allow there. Raises ValueError."""
    if plain := _PLAIN_URL.fullmatch(text):  # only its origin needs a check, which yarl remembers
        return _build_url(URL(plain["origin"]), path=plain["path"], query=plain["query"] or "")
    return _parse_reference(text, safe=_SAFE_IN_URL)


def resolve_link(base: URL, link: str) -> URL:
    """Return the target of a link that a server wrote. Only what cannot be sent is escaped. Raises ValueError."""
    reference = _parse_reference(link.strip(), safe=string.punctuation)
    if reference.raw_path:  # if `join` has to cut off the last segment itself, it decodes the other ones
        base = base.with_path(base.raw_path.rpartition("/")[0] + "/", encoded=True)
    return base.join(reference)


def add_params(url: URL, params: Params) -> URL:
    """Append parameters to the query. A space becomes `%20`, which every server understands."""
    added = ["=".join(_escape_signs(text, _SAFE_IN_PARAM) for text in pair) for pair in params]
    return _replace_query(url, filter(None, [url.raw_query_string, *added]))


def set_params(url: URL, params: Params) -> URL:
    """Append parameters to the query, and remove the earlier ones of the same names."""
    params = list(params)
    if not (params or url.raw_query_string or url.raw_fragment):
        return url
    names = {name for name, _ in params}
    return add_params(remove_params(url, lambda name, _: name in names), params)


def remove_params(url: URL, is_unwanted: Callable[[str, str], bool]) -> URL:
    """Remove parameters by their decoded name and value. The other ones keep their order and spelling."""
    kept = []
    for part in url.raw_query_string.split("&"):
        name, _, value = part.partition("=")
        if not is_unwanted(unquote_plus(name), unquote_plus(value)):
            kept.append(part)
    return _replace_query(url, kept)


def _parse_reference(text: str, *, safe: str) -> URL:
    checked = URL(text)
    written = URL(_STRAY_PERCENT.sub("%25", text), encoded=True)
    path = _escape_signs(written.raw_path, safe)
    if checked.absolute:  # resolve the segments `.` and `..`
        path = URL("/").join(URL.build(path=path, encoded=True)).raw_path
    return _build_url(checked, path=path, query=_escape_signs(written.raw_query_string, safe))


def _replace_query(url: URL, parts: Iterable[str]) -> URL:
    return _build_url(url, path=url.raw_path, query="&".join(parts))


def _build_url(origin: URL, *, path: str, query: str) -> URL:
    return URL.build(scheme=origin.scheme, authority=origin.raw_authority, path=path, query_string=query, encoded=True)


def _escape_signs(text: str, safe: str) -> str:
    return quote(text, safe=safe, errors="surrogateescape")  # a header may have bytes that are not UTF-8


def is_same_origin(url: URL, other: URL) -> bool:
    """Check whether credentials for the first URL may be sent to the second.

    They may if host and port are the same, or if the same host switches from HTTP to HTTPS on the default ports.
    """
    if (url.scheme, url.raw_authority) == (other.scheme, other.raw_authority):
        return True
    if url.host != other.host:
        return False
    upgraded = (url.scheme, other.scheme) == ("http", "https") and url.is_default_port()
    return url.origin() == other.origin() or (upgraded and other.is_default_port())
