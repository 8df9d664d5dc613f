"""The options of a crawl."""

from collections.abc import Iterator
from typing import Annotated

import msgspec

from collect_node._data.types import parse_type
from collect_node._plugin.options import (
    InvalidOption,
    MaybeSecret,
    OptionProblem,
    PluginUsage,
    about,
    check_headers,
    report_ignored,
    require_package,
)
from collect_node.plugin import PluginOptions
from plugins.files.stores.address import check_store
from plugins.files.stores.bucket import S3
from plugins.files.stores.clouds import Azure, Gcs
from plugins.files.stores.sftp import Sftp
from plugins.http.options import MAX_RESPONSE_BYTES
from plugins.http.session import CONNECTIONS_PER_HOST
from plugins.shared.options.proxy import ProxyName
from plugins.shared.records.added_fields import AddedFields
from plugins.shared.text.decoding import EncodingOption, check_encoding_label
from plugins.web.selectors import AnySelector, FieldSelector, TypeOptions, check_selector, split_attribute
from plugins.web.urls import check_web_url

DEFAULT_MAX_PAGES = 100_000

_Store = Annotated[
    list[str], about("Only pages whose path and query match give rows. `*` matches any text.", ["/products/*"])
]
_Items = Annotated[str, about("The repeated element of a list page, in CSS or XPath. Each gives a row.", ".product")]
_JsonLd = Annotated[
    bool | str, about("Take the properties of the JSON-LD objects of this type. `true`: of any type.", "Product")
]
_Table = Annotated[bool | str, about("Collect the rows of this HTML table. `true`: of all tables.", "#prices")]
_Fields = Annotated[
    dict[str, AnySelector],
    about(
        "Fields with their selectors. `@name` takes an attribute. A selector in a list takes all matches.",
        {"price": {"css": ".price", "type": "decimal"}, "images": ["img@src"]},
    ),
]
_Types = Annotated[
    dict[str, str | TypeOptions],
    about("The types of fields, also of those from tables and JSON-LD.", {"year": "integer"}),
]
_Key = Annotated[
    list[str], about("The fields that identify an item. Default: the URL of its own page, if it has one.", ["sku"])
]


class DetailOptions(PluginOptions, kw_only=True):
    link: Annotated[str | FieldSelector, about("The link from an item to its detail page.", "h2 a")] = "a"
    fields: _Fields = {}
    jsonld: _JsonLd = False

    def __post_init__(self) -> None:
        check_selector("link", self.link)
        if not (self.fields or self.jsonld):
            raise InvalidOption("fields", "is missing", remedy='fields = { description = ".description" }')
        for name, selector in self.fields.items():
            check_selector("fields", selector, name)


_Detail = Annotated[
    DetailOptions | None,
    about("Follow a link of each item, and add fields of that page.", {"link": "h2 a", "fields": {"sku": ".sku"}}),
]


class StreamOptions(PluginOptions, kw_only=True):
    """One kind of record."""

    store: _Store = []
    items: _Items = ""
    jsonld: _JsonLd = False
    table: _Table = False
    fields: _Fields = {}
    detail: _Detail = None
    types: _Types = {}
    key: _Key = []

    def __post_init__(self) -> None:
        _check_stream(self)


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
        list[str],
        about(
            "The fields that hold URLs. Each gets a field `NAME_path`. With `url`, a start URL may be a file.",
            ["manual"],
            min_length=1,
        ),
    ] = msgspec.field(default_factory=lambda: ["url"])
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
    follow: Annotated[
        list[str],
        about(
            "The links to follow, as patterns of paths or as selectors. Default: all. Links to pages in `store` are "
            "always followed.",
            ["/category/*", "a.next"],
        ),
    ] = []
    store: _Store = []
    items: _Items = ""
    jsonld: _JsonLd = False
    table: _Table = False
    fields: _Fields = {}
    detail: _Detail = None
    types: _Types = {}
    key: _Key = []
    streams: Annotated[
        dict[str, StreamOptions],
        about(
            "Several tables, by name. Each has the options from `store` to `key`.",
            {"articles": {"store": ["/blog/*"], "fields": {"headline": "h1"}}},
        ),
    ] = {}
    add_fields: AddedFields = {}
    report_deleted: Annotated[
        bool, about("In an incremental task, add `_change`, and report the items that have disappeared.", True)
    ] = False
    include: Annotated[list[str], about("Never leave these paths, whatever `follow` says.", ["/docs/*"])] = []
    exclude: Annotated[list[str], about("Skip links whose path and query match.", ["*?sort=*"])] = []
    depth: Annotated[
        Annotated[int, msgspec.Meta(ge=0)] | None,
        about("Follow at most this many links in a row. 0: only `urls` and the pages of sitemaps.", 2),
    ] = None
    max_pages: Annotated[
        Annotated[int, msgspec.Meta(ge=1)] | None,
        about("The most URLs to visit for each site. Without it, a crawl does not succeed beyond 100,000.", 1000),
    ] = None
    max_lost_pages: Annotated[
        int,
        about(
            "How many pages of the last result a site may lose to errors, logins or robots.txt before the run fails.",
            20,
            ge=0,
        ),
    ] = 0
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
    proxy: ProxyName = ""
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
    download: Annotated[Download | None, about("Store the files that rows link to.")] = None
    encoding: EncodingOption = ""
    stream: Annotated[str, about("A label for the rows.", "pages")] = ""

    def __post_init__(self) -> None:
        for package in ("selectolax", "protego"):
            require_package("urls", package, "web")
        self._check_browser_options()
        check_encoding_label(self.encoding)
        check_headers({**self.headers, "User-Agent": self.user_agent})

        for url in self.urls:
            check_web_url("urls", url)
        if any("/" in host for host in self.hosts):
            raise InvalidOption("hosts", "must be names, not URLs", remedy='hosts = ["docs.example.org"]')
        _check_patterns("include", self.include)
        _check_patterns("exclude", self.exclude)
        for text in self.follow:
            if not is_url_pattern(text):
                check_selector("follow", text)

        _check_stream(self)
        if self.streams:
            for name in (*StreamOptions.__struct_fields__, "stream"):
                if getattr(self, name):
                    raise InvalidOption(name, "has no effect next to streams", remedy="move it into each table")
            if not all(self.streams):
                raise InvalidOption("streams", "a table needs a name", remedy="[source.streams.products]")
        if not self.stream:  # after `select_stream`, the fields may belong to another stream
            self._check_download_fields()
        if self.report_deleted and not all(map(choose_key, self.streams.values() or [self])):
            raise InvalidOption("report_deleted", "needs the fields that identify an item", remedy='key = ["name"]')

    @property
    def page_limit(self) -> int:
        return self.max_pages or DEFAULT_MAX_PAGES

    def _check_download_fields(self) -> None:
        if self.download is None:
            return
        streams: list[StreamOptions | CrawlOptions] = list(self.streams.values()) if self.streams else [self]
        parts = streams + [stream.detail for stream in streams if stream.detail]
        if any(part.jsonld for part in parts) or any(stream.table for stream in streams):  # the pages name the fields
            return

        known = {"url", *(["links"] if self.links else []), *(name for part in parts for name in part.fields)}
        if unknown := sorted(set(self.download.fields) - known):
            raise InvalidOption("download", f"there is no field {unknown[0]!r}", allowed=sorted(known))

    def _check_browser_options(self) -> None:
        if self.render:
            require_package("render", "playwright", "render")
        elif self.wait_for:
            raise InvalidOption("wait_for", "has no effect without render", remedy="set render = true")
        if isinstance(self.render, list) and not all(pattern.startswith(("/", "*")) for pattern in self.render):
            raise InvalidOption("render", "must begin with / or *", remedy='render = ["/products/*"]')
        for field, selector in (("wait_for", self.wait_for), ("login", self.login and self.login.logged_in)):
            if selector:
                check_selector(field, FieldSelector(css=f"{selector}@id"))

    def find_ignored(self, usage: PluginUsage) -> Iterator[OptionProblem]:
        if self.report_deleted and usage.mode != "incremental":
            yield report_ignored("report_deleted", "in a full run", 'set mode = "incremental"')
        if self.links and all(map(has_items, self.streams.values() or [self])):
            yield report_ignored("links", "for items", 'add a field links = ["a@href"]')

    def select_stream(self, name: str) -> "CrawlOptions":
        """Return the options for the crawl of one stream. It follows the links to the pages of all streams.

        The streams may run at once, so each gets its share of `concurrency`.
        """
        if not self.streams:
            return self
        stored = [pattern for stream in self.streams.values() for pattern in stream.store]
        return msgspec.structs.replace(
            self,
            **msgspec.structs.asdict(self.streams[name]),
            streams={},
            stream=name,
            follow=self.follow and [*self.follow, *stored],
            concurrency=max(1, self.concurrency // len(self.streams)),
        )


def is_url_pattern(text: str) -> bool:
    """Tell a pattern such as `/docs/*` from a selector such as `a.next` or `//a`."""
    return text.startswith(("/", "*")) and not text.startswith("//")


def has_items(stream: StreamOptions | CrawlOptions) -> bool:
    """Check whether a record is something else than a page with its title."""
    return bool(stream.items or stream.jsonld or stream.table or stream.detail)


def choose_key(stream: StreamOptions | CrawlOptions) -> list[str]:
    return stream.key or (["url"] if stream.detail or not has_items(stream) else [])


def _check_patterns(option: str, patterns: list[str]) -> None:
    if not all(pattern.startswith(("/", "*")) for pattern in patterns):
        raise InvalidOption(option, "must begin with / or *", remedy=f'{option} = ["/docs/*"]')


def _check_stream(stream: StreamOptions | CrawlOptions) -> None:
    _check_patterns("store", stream.store)
    _check_item_selectors(stream)

    for name, selector in stream.fields.items():
        if name in ("url", "depth") and not has_items(stream):
            raise InvalidOption("fields", f"every row has {name!r} already", remedy="choose another name")
        check_selector("fields", selector, name)
    for name, kind in stream.types.items():
        try:
            parse_type(kind if isinstance(kind, str) else kind.type)
        except ValueError as error:
            raise InvalidOption("types", str(error), key=name) from None
    _check_field_names(stream)


def _check_item_selectors(stream: StreamOptions | CrawlOptions) -> None:
    given = [name for name in ("items", "jsonld", "table") if getattr(stream, name)]
    if len(given) > 1:
        raise InvalidOption(given[1], f"cannot be combined with {given[0]}", remedy="make a table of each in `streams`")

    for option, text in (("items", stream.items), ("table", stream.table)):
        if text and isinstance(text, str):
            check_selector(option, text)
            # Refuse a CSS selector that ends with `@href` or `::text`. In XPath, which has slashes, @ is ordinary.
            if "/" not in text and split_attribute(text)[0] != text:
                raise InvalidOption(option, "must select elements", remedy="take attributes and texts in fields")
    if stream.items and not (stream.fields or stream.detail):
        raise InvalidOption("items", "needs fields", remedy='fields = { name = "h2" }')


def _check_field_names(stream: StreamOptions | CrawlOptions) -> None:
    """Raise InvalidOption if `key` or `types` names a field that no row can have."""
    if stream.jsonld or stream.table or (stream.detail and stream.detail.jsonld):  # the pages name the fields
        return

    known = {"url", *stream.fields, *(stream.detail.fields if stream.detail else ())}
    if not has_items(stream):
        known |= {"title", "depth"}
    for option, names in (("key", stream.key), ("types", stream.types)):
        if unknown := sorted(set(names) - known):
            raise InvalidOption(option, f"there is no field {unknown[0]!r}", allowed=sorted(known))
