"""Crawls and feeds, against a site on loopback."""

import asyncio
import gzip
from typing import Any

import pytest

from collect_node.plugin import Permanent, Retryable
from collect_node.plugin.testing import check_source
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.web.crawl import CrawlSource
from plugins.web.extraction import Extractor
from plugins.web.feed import FeedSource
from plugins.web.options import CrawlOptions
from plugins.web.page import extract_html_page
from plugins.web.urls import resolve_links
from tests.plugins.web.site import Site, make_links, site
from tests.support.waiting import wait_until

__all__ = ["site"]


@pytest.mark.parametrize(
    ("link", "url"),
    [
        ("c.html#top", "http://h/a/c.html"),
        (" ../x/./y ", "http://h/x/y"),
        ("x/..", "http://h/a/"),
        ("?p=2&utm_source=x", "http://h/a/b?p=2"),
        ("HTTP://H:80", "http://h/"),
        ("//other/%7ea b", "http://other/~a%20b"),
        ("https://bücher.example/ä", "https://xn--bcher-kva.example/%C3%A4"),
        ("http://[::1]:81/", "http://[::1]:81/"),
        *((link, None) for link in ("mailto:a@h", "file:///etc", "http://u:p@h/", "http://[", "//h:x", "x" * 2045)),
    ],
)
def test_a_url_has_one_spelling(link: str, url: str | None) -> None:
    assert resolve_links([link], "http://h/a/b?q=/1") == ([url] if url else [])


def test_selectors_become_fields() -> None:
    html = """<meta charset="koi8-r"><base href="/shop/"><title> Чай </title><img src="t.png"><a href>x</a>
    <div><p>1<b>2</b></p><p>3</p><script>{"a": 1}</script></div>"""
    fields: Any = {
        "text": "div",
        "all": ["p"],
        "image": "img@src",
        "data": "script",
        "b": "b@html",
        "no": "h1",
    }
    options = CrawlOptions(urls=["http://h/"], fields=fields)
    assert extract_html_page("http://h/", html.encode("koi8-r"), None, Extractor(options)).fields == {
        "title": "Чай", "text": "12 3", "all": ["12", "3"], "image": "http://h/shop/t.png", "data": '{"a": 1}',
        "b": "<b>2</b>", "no": None,
    }  # fmt: skip


@pytest.mark.parametrize(
    "wrong",
    [{"fields": {"a": "p["}}, {"urls": ["example.org"]}, {"include": ["docs"]}, {"hosts": ["http://h"]}],
)
def test_wrong_options_are_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(OptionErrors, match=f"/{next(iter(wrong))}"):
        decode_options(CrawlOptions, {"urls": ["http://h"], **wrong})


async def test_a_crawl_keeps_the_contract(site: Site) -> None:
    site.pages["/d"] = '<link rel="canonical" href="/a">'
    records = await check_source(
        CrawlSource, CrawlOptions(urls=[site.api.build_url("/")]), http=site.api.pool.get_session
    )
    assert [(record["url"][-1], record["depth"]) for record in records] == [
        ("/", 0),
        ("a", 1),
        ("b", 1),
        ("c", 2),
    ]


async def test_the_scope_limits_a_crawl(site: Site) -> None:
    assert await site.crawl_paths(depth=1) == await site.crawl_paths(max_pages=3) == ["/", "/a", "/b"]
    assert await site.crawl_paths(exclude=["/b*"]) == await site.crawl_paths(include=["/a", "*c"]) == ["/", "/a", "/c"]
    site.pages["/"] = make_links(other := site.api.build_url("/c", "localhost"))
    assert await site.crawl_paths() == ["/"]
    assert await site.crawl_paths(hosts=["localhost"], headers={"X-Key": "k"}) == ["/", other]
    assert {request.url.host for request in site.api.requests if "X-Key" in request.headers} == {"127.0.0.1"}


async def test_what_is_left_out_is_counted(site: Site) -> None:
    site.pages |= {
        "/robots.txt": "User-agent: collect-node\nDisallow: /b",
        "/": make_links("a", "b", "gone", "film", "old", "away"),
        "/a": '<meta name="robots" content="noindex,nofollow">' + make_links("c"),
        "/film": {"content_type": "video/mp4"},
        "/old": {"status": 301, "headers": {"Location": "/d"}},
        "/away": {"status": 302, "headers": {"Location": "http://169.254.169.254/"}},
    }
    assert await site.crawl_paths() == ["/", "/d"]
    assert len({drop.reason for batch in site.batches for drop in batch.dropped}) == 5
    assert not {"/b", "/c"} & set(site.requested_paths)
    with pytest.raises(Permanent, match=r"cannot start: robots\.txt forbids it"):
        await site.crawl_paths("/b")


async def test_requests_keep_the_delay_of_robots_txt(site: Site) -> None:
    site.pages["/robots.txt"] = "User-agent: *\nCrawl-delay: 3600"
    crawl = asyncio.create_task(site.crawl_paths())
    await wait_until(lambda: "/" in site.requested_paths, "the first page is requested")
    await asyncio.wait([crawl], timeout=0.3)
    crawl.cancel()
    await asyncio.wait([crawl])
    assert site.requested_paths == ["/robots.txt", "/"]


async def test_sitemaps_lead_to_pages(site: Site) -> None:
    index = f"<sitemapindex><sitemap><loc>{site.api.build_url('/1.xml.gz')}</loc></sitemap></sitemapindex>"
    urls = "".join(f"<url><loc>{site.api.build_url(path)}</loc></url>" for path in ("/a", "/b", "/d"))
    site.pages["/map"] = {"text": index, "content_type": "text/xml"}
    site.pages["/1.xml.gz"] = {"body": gzip.compress(f'<urlset xmlns="urn:map">{urls}</urlset>'.encode())}
    assert await site.crawl_paths("/map", depth=0, include=["/a", "/c", "/d"]) == ["/a", "/d"]


async def test_a_second_crawl_downloads_only_what_has_changed(site: Site) -> None:
    await site.crawl_paths()
    site.pages |= {"/d": make_links("e"), "/e": ""}
    assert await site.crawl_paths() == ["/", "/a", "/b", "/c", "/d", "/e"]
    assert sorted(site.unchanged) == ["/", "/a", "/b", "/c"]
    assert site.requested_paths.count("/robots.txt") == 1


async def test_a_304_replaces_the_headers_of_a_page(site: Site) -> None:
    def build_page(**headers: str) -> dict[str, Any]:
        return {"text": make_links("c"), "content_type": "text/html", "headers": {"ETag": '"1"', **headers}}

    def build_304(**headers: str) -> dict[str, Any]:
        return {"status": 304, "headers": headers}

    closed, opened = ({"X-Robots-Tag": rules} for rules in ("nofollow", "all"))
    site.pages["/"] = build_page(**closed)
    assert await site.crawl_paths() == ["/"]
    site.pages["/"] = [build_304(**closed, ETag='W/"1"'), build_304()]
    assert await site.crawl_paths() == await site.crawl_paths() == ["/"]
    assert site.api.requests[-1].headers["If-None-Match"] == 'W/"1"'

    site.pages["/"] = [build_304(**opened), build_page(**opened)]
    assert await site.crawl_paths() == ["/", "/c"]


async def test_only_a_page_that_keeps_failing_becomes_a_dead_letter(site: Site) -> None:
    busy = {"status": 429, "headers": {"Retry-After": "0"}}
    site.pages |= {"/a": {"status": 500}, "/c": [{"status": 502}, ""], "/d": [busy, busy, ""]}
    assert await site.crawl_paths() == ["/", "/b", "/c", "/d"]
    assert [letter.raw for batch in site.batches for letter in batch.rejected] == [site.api.build_url("/a")]


async def test_a_crawl_continues_after_an_outage_although_the_site_has_changed(site: Site) -> None:
    site.pages |= {"/": [site.pages["/"], {"status": 503}], "/b": {"status": 503}}
    with pytest.raises(Retryable, match="503"):
        await site.crawl_paths()
    position = site.batches[-1].end
    site.pages |= {"/": "", "/a": "", "/b": make_links("a", "d")}
    assert await site.crawl_paths(resume=position) == ["/b", "/c", "/d"]
    site.cache.entries.clear()
    with pytest.raises(Retryable, match="no live node has the frontier"):
        await site.crawl_paths(resume=position)


async def test_a_crawl_that_is_locked_out_does_not_succeed(site: Site) -> None:
    site.pages["/b"] = {"status": 403}
    assert await site.crawl_paths() == ["/", "/a", "/c"]
    site.pages["/"] = [site.pages["/"], {"status": 403}]
    with pytest.raises(Retryable, match="raise delay"):
        await site.crawl_paths()


def make_atom_feed(**days: int) -> str:
    entries = (
        f"<entry><id>{name}</id><updated>2024-01-0{day}T00:00:00Z</updated></entry>" for name, day in days.items()
    )
    return f'<feed xmlns="http://www.w3.org/2005/Atom">{"".join(entries)}</feed>'


async def test_a_feed_gives_new_and_changed_entries(site: Site) -> None:
    since = None
    feeds = [make_atom_feed(a=5, b=5), make_atom_feed(a=5, b=5), make_atom_feed(b=6, c=1), make_atom_feed(a=5, b=5)]
    for feed, new in zip(feeds, ["ab", "", "bc", ""], strict=True):
        site.pages["/"] = feed
        records = await site.read(FeedSource, url=site.api.build_url("/"), since=since)
        assert [record["id"] for record in records] == list(new)
        since = site.batches[-1].end
    assert site.unchanged == ["/"]
    with pytest.raises(Permanent, match="collect state set"):
        await site.read(FeedSource, url=site.api.build_url("/"), since="2024-03-01")


async def test_rss_keeps_the_contract(site: Site) -> None:
    site.pages["/"] = """<rss version="2.0"><channel><title>News</title><item><title>Tea & more</title><link>/tea</link>
    <pubDate>Mon, 01 Jan 2024 10:00:00 +0200</pubDate><enclosure url="http://h/t.mp3"/></item></channel></rss>"""
    options = FeedSource.Options(url=site.api.build_url("/"))
    (record,) = await check_source(FeedSource, options, http=site.api.pool.get_session, sizes=[1])
    assert (record["feed"], record["title"], record["url"]) == ("News", "Tea & more", site.api.build_url("/tea"))
    assert (record["published"], record["enclosures"]) == ("2024-01-01T08:00:00Z", ["http://h/t.mp3"])


@pytest.mark.parametrize("body", ["<html>Sign in</html>", "", make_atom_feed(a=1, b=1)[:-30]])
async def test_what_is_no_whole_feed_fails(site: Site, body: str) -> None:
    site.pages["/"] = body
    with pytest.raises(Retryable, match="feed"):
        await site.read(FeedSource, url=site.api.build_url("/"))


@pytest.mark.parametrize(
    ("charset", "data", "title"),
    [
        ("Shift_JIS", "日本①".encode("cp932"), "日本①"),
        ("iso-8859-1", b"5 \x80", "5 €"),
        ("utf-8", "Größe".encode() + b"\xc3", "Größe\ufffd"),
        ("utf-8", "Größe".encode("cp1252"), "Größe"),
    ],
)
def test_a_slightly_wrong_charset_is_tolerated(charset: str, data: bytes, title: str) -> None:
    assert extract_html_page("http://h/", b"<title>%s</title>" % data, charset).fields["title"] == title


async def test_a_sitemap_of_text_and_a_refresh_lead_to_pages(site: Site) -> None:
    site.pages["/map.txt"] = {"text": site.api.build_url("/c") + "\r\nhttps://other.example/\n"}
    site.pages["/c"] = """<meta http-equiv="Refresh" content="0; URL='d'">"""
    assert await site.crawl_paths("/map.txt") == ["/c", "/d"]
    assert [drop.example for batch in site.batches for drop in batch.dropped] == ["https://other.example/"]


async def test_a_loop_of_redirects_is_counted(site: Site) -> None:
    site.pages = {path: {"status": 302, "headers": {"Location": to}} for path, to in (("/", "/a"), ("/a", "/"))}
    assert await site.crawl_paths() == []
    assert [drop.reason for batch in site.batches for drop in batch.dropped] == ["redirect to itself"]


@pytest.mark.parametrize(
    ("rules", "pages"),
    [("otherbot: noindex", 1), ("collect-node:noindex", 0), ("max-snippet: 5, noindex", 0)],
)
async def test_rules_for_another_crawler_do_not_count(site: Site, rules: str, pages: int) -> None:
    site.pages["/"] = {"text": "", "content_type": "text/html", "headers": {"X-Robots-Tag": rules}}
    assert len(await site.crawl_paths()) == pages


async def test_entries_with_one_id_and_halves_of_characters(site: Site) -> None:
    titles = ["&#55357;&#xDE00;", "a&#xD800;", "b&#99999999;", "twice", "twice"]
    items = "".join(f"<item><guid>1</guid><title>{title}</title></item>" for title in titles)
    site.pages["/"] = f'<rss version="2.0"><channel>{items}</channel></rss>'
    entries = await site.read(FeedSource, url=site.api.build_url("/"))
    assert [entry["title"] for entry in entries] == ["😀", "a\ufffd", "b\ufffd", "twice"]
    assert await site.read(FeedSource, url=site.api.build_url("/"), since=site.batches[-1].end) == []
