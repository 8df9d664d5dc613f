"""Normalizes URLs, and decides which URLs belong to a crawl."""

import fnmatch
import functools
import re
from collections.abc import Callable, Iterable

from yarl import URL

from collect_node._plugin.hosts import normalize_host
from collect_node._plugin.options import InvalidOption, check_hosts

MAX_URL_LENGTH = 2048
"""Characters of a URL, as in the sitemap protocol."""
_TRACKING = re.compile(
    r"utm_|mtm_|pk_(?:campaign|kwd)=|aspsessionid"
    r"|(?:[dg]clid|[gw]braid|fbclid|msclkid|ttclid|twclid|yclid|igshid|srsltid|mc_[ce]id|_ga|_gl|_hs(?:enc|mi)"
    r"|phpsessid|jsessionid|oscsid|zenid|cfid|cftoken)=",
    re.IGNORECASE,
)
"""Parameters that identify a visit or a session, and never select content. See also `parameters`."""
_PATH_SESSION = re.compile(r";jsessionid=[^/;]*", re.IGNORECASE)
_LOGOUT = re.compile(r"[/=_](?:log|sign)[-_]?(?:out|off)(?:\.\w+)?/?(?:[?;&]|$)", re.IGNORECASE)
_match_plain_path = re.compile(r"/?[\w~-][\w.~-]*+(?>/[\w~-][\w.~-]*+)*+/?", re.ASCII).fullmatch
"""A path that has only one spelling. Most links are such paths, and parsing them would take most of a crawl's time."""
_SITEMAP = re.compile(r"sitemap|\.(xml|txt|gz)(\?|$)", re.IGNORECASE)
_LOGIN = re.compile(
    r"https?://(?:accounts?|auth|login|signin|sso)\.[^/]*/"
    r"|[^?]*/(?:(?:wp-)?log-?[io]n|sign[-_]?in|sso|authorize|sessions?/new)(?:\.\w+)?/?(?:[?;]|$)",
    re.IGNORECASE,
)


@functools.lru_cache(maxsize=1 << 14)
def normalize_url(link: str, base: str = "") -> str | None:
    """Return the absolute URL in RFC 3986 normal form, without fragment and tracking; None if it cannot be visited."""
    try:
        url = URL(base, encoded=True).join(URL(link)) if base else URL(link)
        if url.scheme not in ("http", "https") or not url.raw_host or "@" in url.raw_authority:
            return None
        normalize_host(url.raw_host)
        query = "&".join(part for part in url.raw_query_string.split("&") if not _TRACKING.match(part))
        path = _PATH_SESSION.sub("", url.raw_path)
        text = f"{url.scheme}://{url.host_port_subcomponent}{path}{'?' if query else ''}{query}"
    except ValueError:
        return None
    return text if len(text) <= MAX_URL_LENGTH else None


def resolve_links(links: Iterable[str], base: str) -> list[str]:
    """Return the links of a page as distinct normalized URLs. `base`: a normalized URL."""
    origin = get_origin(base)
    folder = base.partition("?")[0].rpartition("/")[0] + "/"
    max_length = MAX_URL_LENGTH - len(folder)
    urls: dict[str, None] = {}
    for href in links:
        link = href.partition("#")[0].strip()
        if not 0 < len(link) <= MAX_URL_LENGTH:
            continue
        if _match_plain_path(link) and len(link) <= max_length:
            urls[(origin if link[0] == "/" else folder) + link] = None
        elif url := normalize_url(link, base if link[0] == "?" else folder):
            urls[url] = None
    return list(urls)


def get_origin(url: str) -> str:
    """Return scheme, host and port of a normalized URL."""
    return url[: url.index("/", len("https://"))]


def get_site(url: str) -> str:
    """Return host and port of a normalized URL. With and without www it is the same site."""
    return url.split("/", 3)[2].removeprefix("www.")


def is_robots_url(url: str) -> bool:
    return url.partition("?")[0].endswith("/robots.txt")


def may_be_start(url: str) -> bool:
    """Check whether the URL looks like that of a sitemap or a home page."""
    return _SITEMAP.search(url) is not None or url == f"{get_origin(url)}/"


def is_login_url(url: str) -> bool:
    return _LOGIN.match(url) is not None


def is_logout_url(url: str) -> bool:
    return _LOGOUT.search(url) is not None


def check_web_url(field: str, url: str) -> None:
    check_hosts(field, url)  # first, because `URL` takes minutes to encode a very long host
    if normalize_url(url) is None:
        raise InvalidOption(field, "must be http or https, without a user", allowed="https://example.org/…")


class CrawlScope:
    """Decides which URLs belong to a crawl. `sites`, `include`, `exclude`: patterns, in which * matches any text."""

    def __init__(self, sites: Iterable[str], include: Iterable[str], exclude: Iterable[str]) -> None:
        self._sites = _compile_globs(site.lower().removeprefix("www.") for site in sites)
        self._include = _compile_globs(list(include) or ["*"])
        self._exclude = _compile_globs(exclude)

    def has_site(self, url: str) -> bool:
        return self._sites.match(get_site(url)) is not None

    def has_url(self, url: str) -> bool:
        path = url[len(get_origin(url)) :]
        return self.has_site(url) and bool(self._include.match(path)) and not self._exclude.match(path)


def compile_path_patterns(patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a test of whether the path and query of a normalized URL match one of the patterns."""
    match = _compile_globs(patterns).match
    return lambda url: match(url, len(get_origin(url))) is not None


def _compile_globs(patterns: Iterable[str]) -> re.Pattern[str]:
    literal = (re.sub(r"[?\[]", r"[\g<0>]", pattern) for pattern in patterns)
    return re.compile("|".join(map(fnmatch.translate, literal)) or "(?!)")
