"""The options of a crawl."""

from typing import Annotated

import msgspec

from collect_node.plugin import PluginOptions
from collect_node.plugin.options import InvalidOption, MaybeSecret, about, check_headers, require_package
from plugins.http.options import MAX_RESPONSE_BYTES
from plugins.http.session import CONNECTIONS_PER_HOST
from plugins.web.page import Selectors, find_selector_error
from plugins.web.urls import check_web_url


class CrawlOptions(PluginOptions, kw_only=True):
    urls: Annotated[
        list[str],
        about("Where to start: pages or sitemaps.", ["https://example.org/sitemap.xml"], min_length=1),
    ]
    hosts: Annotated[list[str], about("Also follow links to these hosts.", ["*.example.org"])] = []
    include: Annotated[
        list[str], about("Follow a link only if its path and query match. `*` matches any text.", ["/docs/*"])
    ] = []
    exclude: Annotated[list[str], about("Skip links whose path and query match.", ["*?sort=*"])] = []
    depth: Annotated[
        Annotated[int, msgspec.Meta(ge=0)] | None,
        about("Follow at most this many links in a row. 0: only `urls` and the pages of sitemaps.", 2),
    ] = None
    max_pages: Annotated[int, about("The most URLs to visit for each site.", 1000, ge=1)] = 100_000
    max_lost_pages: Annotated[
        int,
        about(
            "How many pages of the last result a site may lose to errors, logins or robots.txt before the run fails.",
            20,
            ge=0,
        ),
    ] = 0
    fields: Annotated[
        Selectors,
        about(
            "Fields with their CSS selectors. `@name` takes an attribute. A selector in a list takes all matches.",
            {"price": ".price", "images": ["img@src"]},
        ),
    ] = {}
    links: Annotated[bool, about("Add the field `links`: all URLs that the page links to.", True)] = False
    canonical: Annotated[bool, about("Leave out a page that is a duplicate of its canonical page.", False)] = True
    robots: Annotated[bool, about("Obey robots.txt, and `noindex` and `nofollow` in pages.", False)] = True
    concurrency: Annotated[int, about("Requests at once to each host, up to 16.", 1, ge=1, le=CONNECTIONS_PER_HOST)] = 4
    delay: Annotated[float, about("Seconds between two requests to a host.", 0.5, ge=0)] = 0.0
    user_agent: Annotated[str, about("The name of the crawler, also for robots.txt.", "examplebot")] = "collect-node"
    headers: Annotated[
        dict[str, MaybeSecret],
        about("Headers. Only the servers of `urls` get them.", {"Accept-Language": "de"}),
    ] = {}
    timeout: Annotated[float, about("Seconds for one request.", 60, gt=0)] = 30.0
    max_bytes: Annotated[int, about("The largest page or sitemap.", 52_428_800, ge=1, le=MAX_RESPONSE_BYTES)] = 16 << 20
    stream: Annotated[str, about("A label for the records.", "pages")] = ""

    def __post_init__(self) -> None:
        for package in ("selectolax", "protego", "webencodings"):
            require_package("urls", package, "web")
        check_headers({**self.headers, "User-Agent": self.user_agent})
        for url in self.urls:
            check_web_url("urls", url)
        if any("/" in host for host in self.hosts):
            raise InvalidOption("hosts", "must be names, not URLs", remedy='hosts = ["docs.example.org"]')
        for field, patterns in (("include", self.include), ("exclude", self.exclude)):
            if not all(pattern.startswith(("/", "*")) for pattern in patterns):
                raise InvalidOption(field, "must begin with / or *", remedy=f'{field} = ["/docs/*"]')
        for name, selector in self.fields.items():
            if name in ("url", "depth"):
                raise InvalidOption("fields", f"every record has {name!r} already", remedy="choose another name")
            if fault := find_selector_error(selector):
                raise InvalidOption("fields", f"{name}: {fault}", allowed='"h1", "a.next@href" or ["li"]')
