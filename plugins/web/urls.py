"""Gives each URL one spelling, and decides which URLs belong to a crawl."""

import fnmatch
import functools
import re
from collections.abc import Iterable

from yarl import URL

from collect_node.plugin.hosts import normalize_host
from collect_node.plugin.options import InvalidOption, check_hosts

LONGEST = 2048
"""Characters of a URL, as in the sitemap protocol."""
_TRACKING = ("utm_", "gclid=", "fbclid=")
_PLAIN = re.compile(r"/?[\w~-][\w.~-]*+(?:/[\w~-][\w.~-]*+)*+/?", re.ASCII).fullmatch
"""A path that has only one spelling. Most links are such paths, and parsing them would take most of a crawl's time."""
_LOGIN = re.compile(
    r"https?://(?:accounts?|auth|login|signin|sso)\.[^/]*/"
    r"|[^?]*/(?:(?:wp-)?log-?[io]n|sign[-_]?in|sso|authorize|sessions?/new)(?:\.\w+)?/?(?:[?;]|$)",
    re.IGNORECASE,
)


@functools.lru_cache(maxsize=1 << 14)
def normal(link: str, base: str = "") -> str | None:
    """The absolute URL as RFC 3986 normalizes it, without fragment and tracking. None: it cannot be visited."""
    try:
        url = URL(base, encoded=True).join(URL(link)) if base else URL(link)
        if url.scheme not in ("http", "https") or not url.raw_host or "@" in url.raw_authority:
            return None
        normalize_host(url.raw_host)
        query = "&".join(part for part in url.raw_query_string.split("&") if not part.startswith(_TRACKING))
        text = f"{url.scheme}://{url.host_port_subcomponent}{url.raw_path}{'?' if query else ''}{query}"
    except ValueError:
        return None
    return text if len(text) <= LONGEST else None


def absolute(links: Iterable[str], base: str) -> list[str]:
    """The links of a page as normal URLs, each once. `base`: a normal URL."""
    origin, folder = origin_of(base), base.partition("?")[0].rpartition("/")[0] + "/"
    room = LONGEST - len(folder)
    found: dict[str, None] = {}
    for written in links:
        link = written.partition("#")[0].strip()
        if not 0 < len(link) <= LONGEST:
            continue
        if _PLAIN(link) and len(link) <= room:
            found[(origin if link[0] == "/" else folder) + link] = None
        elif url := normal(link, base if link[0] == "?" else folder):
            found[url] = None
    return list(found)


def origin_of(url: str) -> str:
    """Scheme, host and port of a normal URL."""
    return url[: url.index("/", len("https://"))]


def site_of(url: str) -> str:
    """Host and port of a normal URL. With and without www it is the same site."""
    return url.split("/", 3)[2].removeprefix("www.")


def is_login_url(url: str) -> bool:
    return _LOGIN.match(url) is not None


def leads_to_login(url: str, target: str) -> bool:
    """Whether a redirect leads from an ordinary URL to one that looks like a login page."""
    return is_login_url(target) and not is_login_url(url)


def check_address(field: str, url: str) -> None:
    check_hosts(field, url)  # first, because `URL` takes minutes to encode a very long host
    if normal(url) is None:
        raise InvalidOption(field, "must be http or https, without a user", allowed="https://example.org/…")


class Scope:
    """`sites`, `include`, `exclude`: patterns, in which * matches any text."""

    def __init__(self, sites: Iterable[str], include: Iterable[str], exclude: Iterable[str]) -> None:
        self._sites = _any_of(site.lower().removeprefix("www.") for site in sites)
        self._include, self._exclude = _any_of(list(include) or ["*"]), _any_of(exclude)

    def has_site(self, url: str) -> bool:
        return self._sites.match(site_of(url)) is not None

    def has(self, url: str) -> bool:
        path = url[len(origin_of(url)) :]
        return self.has_site(url) and bool(self._include.match(path)) and not self._exclude.match(path)


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    literal = (re.sub(r"[?\[]", r"[\g<0>]", pattern) for pattern in patterns)
    return re.compile("|".join(map(fnmatch.translate, literal)) or "(?!)")
