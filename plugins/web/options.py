"""The options of a crawl."""

from typing import Annotated

import msgspec

from collect_node.plugin import PluginOptions
from collect_node.plugin.options import InvalidOption, MaybeSecret, about, check_headers, require_package
from plugins.files.stores.address import check_store
from plugins.files.stores.bucket import S3
from plugins.files.stores.clouds import Azure, Gcs
from plugins.files.stores.sftp import Sftp
from plugins.http.options import MAX_RESPONSE_BYTES
from plugins.http.session import CONNECTIONS_PER_HOST
from plugins.web.page import Selectors, find_selector_error
from plugins.web.urls import check_web_url


class Login(PluginOptions, kw_only=True):
    url: Annotated[str, about("The page with the login form.", "https://shop.example.org/login")]
    fields: Annotated[
        dict[str, MaybeSecret],
        about(
            "What to enter, by the `name` of each input. Hidden inputs are sent as they are.",
            {"user": "ada", "password": {"secret": "SHOP_PASSWORD"}},
            min_length=1,
        ),
    ]
    logged_in: Annotated[
        str, about("A CSS selector that every page matches while the session lasts.", "a[href*=logout]")
    ] = ""

    def __post_init__(self) -> None:
        check_web_url("url", self.url)


class Download(PluginOptions, kw_only=True):
    fields: Annotated[
        list[str], about("The fields that hold URLs. Each gets a field `NAME_path`.", ["manual"], min_length=1)
    ]
    path: Annotated[str, about("A folder below a root, or an address such as `s3://bucket/folder`.", "out/manuals")]
    s3: S3 | None = None
    azure: Azure | None = None
    gcs: Gcs | None = None
    sftp: Sftp | None = None

    def __post_init__(self) -> None:
        check_store(self)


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
    ignore_parameters: Annotated[
        list[str], about("Remove these parameters from links. `*` matches any text.", ["ref", "track_*"])
    ] = []
    keep_parameters: Annotated[list[str], about("Never take these parameters for a session id.", ["sid"])] = []
    render: Annotated[
        bool | list[str],
        about("Run the JavaScript of all pages, or of those whose path and query match.", ["/products/*"]),
    ] = False
    wait_for: Annotated[str, about("With `render`: wait until this CSS selector matches.", ".price")] = ""
    login: Annotated[Login | None, about("Log in with a form first, and again when the session expires.")] = None
    download: Annotated[Download | None, about("Store the files that records link to.")] = None
    stream: Annotated[str, about("A label for the records.", "pages")] = ""

    def __post_init__(self) -> None:
        for package in ("selectolax", "protego", "webencodings"):
            require_package("urls", package, "web")
        self._check_browser_options()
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

    def _check_browser_options(self) -> None:
        if self.render:
            require_package("render", "playwright", "render")
        elif self.wait_for:
            raise InvalidOption("wait_for", "has no effect without render", remedy="set render = true")
        if isinstance(self.render, list) and not all(pattern.startswith(("/", "*")) for pattern in self.render):
            raise InvalidOption("render", "must begin with / or *", remedy='render = ["/products/*"]')
        for field, selector in (("wait_for", self.wait_for), ("login", self.login and self.login.logged_in)):
            if selector and (fault := find_selector_error(f"{selector}@id")):
                raise InvalidOption(field, fault, allowed='".price" or "#list li"')
