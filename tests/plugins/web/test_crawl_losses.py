"""A crawl that could read only a part of a site fails, and a crawl of a site that has really changed does not."""

import gzip
from typing import Any

import pytest

from collect_node.plugin import CollectError, Permanent
from plugins.web.crawl import CrawlSource
from plugins.web.page import extract_html_page
from tests.plugins.web.site import Site, make_links, site

__all__ = ["site"]

FORM = '<title>Sign in</title><input type="Password">'
CAPTCHA = "<title>Just a moment</title>"


def make_page(title: str, *targets: str, canonical: str = "") -> str:
    return f'<title>{title}</title><link rel="canonical" href="{canonical}">{make_links(*targets)}'


def make_redirect(target: str, status: int = 302) -> dict[str, Any]:
    return {"status": status, "headers": {"Location": target}}


def make_sitemap(site: Site, root: str, *paths: str) -> dict[str, Any]:
    tag = "url" if root == "urlset" else "sitemap"
    items = "".join(f"<{tag}><loc>{site.api.build_url(path)}</loc></{tag}>" for path in paths)
    return {"text": f"<{root}>{items}</{root}>", "content_type": "text/xml"}


def forget_robots(site: Site) -> None:
    site.cache.entries = {key: value for key, value in site.cache.entries.items() if "robots.txt" not in str(key)}


@pytest.fixture
async def shop(site: Site) -> Site:
    """A site that was crawled once. Like most, it has links that never give a record."""
    site.pages = {f"/{name}": make_page(name) for name in "abcde"} | {
        "/": make_page("home", *"abcde", "dead", "admin", "account", "private", "broken", "login"),
        "/robots.txt": "User-agent: *\nDisallow: /private",
        "/admin": {"status": 403},
        "/account": make_redirect("/login?next=account"),
        "/broken": {"status": 500},
        "/login": FORM,
    }
    assert len(await site.crawl_and_publish()) == 7
    forget_robots(site)
    return site


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        *({"/b": {"status": status}} for status in (202, 400, 401, 403, 500, 503)),
        {"/b": FORM},
        {"/b": FORM + '<link rel="canonical" href="/login">'},
        {"/b": make_redirect("/login?next=b")},
        {"/b": make_redirect("/gate", 301), "/gate": FORM},
        {"/b": make_redirect("/gate"), "/gate": CAPTCHA},
        {"/b": make_redirect("https://idp.example/x")},
        {"/b": make_redirect("/b")},
        {"/b": make_redirect("/")},
        {f"/{name}": make_redirect("/", 301) for name in "abcde"},
        {"/b": {"text": "{}", "content_type": "application/json"}},
        {"/b": '<meta name="robots" content="noindex">'},
        {"/b": CAPTCHA, "/c": CAPTCHA},
        {"/robots.txt": "User-agent: *\nDisallow: /b"},
        {"/": CAPTCHA},
        {"/": FORM},
    ],
    ids=str,
)
async def test_a_crawl_that_loses_pages_fails_until_that_is_accepted(shop: Site, change: dict[str, Any]) -> None:
    shop.pages |= change
    for _ in range(2):
        with pytest.raises(CollectError, match="collect state reset"):
            await shop.crawl_and_publish()
    await shop.crawl_and_publish(max_lost_pages=10)
    await shop.crawl_and_publish()


@pytest.mark.parametrize(
    ("change", "count"),
    [
        ({}, 7),
        ({"/b": {"status": 404}, "/c": {"status": 410}}, 5),
        ({f"/{name}": {"status": 404} for name in "abcde"}, 2),
        (
            {"/": make_page("home"), "/login": {"status": 404}} | {f"/{name}": {"status": 404} for name in "abcde"},
            1,
        ),
        ({"/": make_page("home", *"abcd")}, 5),
        ({"/b": make_redirect("/new"), "/new": make_page("b"), "/c": make_redirect("/", 301)}, 6),
        ({"/a": make_page("a") + '<input type="password">'}, 7),
        ({"/a": make_page("a2", "new"), "/b": make_page("b2"), "/new": {"status": 403}}, 7),
    ],
    ids=str,
)
async def test_a_site_may_change(shop: Site, change: dict[str, Any], count: int) -> None:
    shop.pages |= change
    assert len(await shop.crawl_and_publish()) == count


@pytest.fixture
async def shop_without_notes(shop: Site) -> Site:
    """The task has changed since the crawl."""
    shop.notes = {}
    return shop


@pytest.mark.costly
@pytest.mark.parametrize(
    "change",
    [
        {"/b": {"status": 403}},
        {"/b": make_redirect("/login?next=b")},
        {"/b": FORM, "/c": FORM},
        {"/": CAPTCHA},
        {"/": FORM},
    ],
    ids=str,
)
@pytest.mark.parametrize("options", [{"fields": {"link": "a"}}, {"hosts": ["other.example"]}], ids=str)
async def test_losses_are_noticed_after_an_edit_or_an_upgrade(
    shop_without_notes: Site, change: dict[str, Any], options: dict[str, Any]
) -> None:
    shop_without_notes.pages |= change
    with pytest.raises(Permanent, match="collect state reset"):
        await shop_without_notes.crawl_paths(**options)


async def test_a_site_may_change_after_an_edit_or_an_upgrade(shop_without_notes: Site) -> None:
    shop_without_notes.pages |= {"/b": {"status": 404}, "/c": make_page("c2")}
    assert len(await shop_without_notes.crawl_paths(fields={"link": "a"})) == 6


@pytest.mark.parametrize("options", [{"depth": 0}, {"max_pages": 1}, {"include": ["/"]}], ids=str)
async def test_an_edit_may_narrow_a_crawl(shop: Site, options: dict[str, Any]) -> None:
    shop.notes = {}
    assert await shop.crawl_paths(**options) == ["/"]


async def test_refused_pages_are_dead_letters(shop: Site) -> None:
    codes = {letter.raw.rpartition("/")[2]: letter.code for batch in shop.batches for letter in batch.rejected}
    assert codes == {"admin": "refused", "account": "login", "broken": "http-500"}
    with pytest.raises(Permanent, match="redirects to the login page"):
        await shop.crawl_paths("/account")


async def test_pages_behind_a_lost_page_count_as_lost(shop: Site) -> None:
    shop.pages |= {"/a": make_page("a", "x", "y"), "/x": make_page("x"), "/y": make_page("y")}
    await shop.crawl_and_publish()
    shop.pages["/a"] = {"status": 403}
    with pytest.raises(Permanent, match="could not read 3 pages"):
        await shop.crawl_and_publish(max_lost_pages=2)


async def test_a_loss_is_remembered_after_a_takeover(shop: Site) -> None:
    shop.pages["/b"] = {"status": 403}
    with pytest.raises(Permanent, match="403"):
        await shop.crawl_and_publish()
    with pytest.raises(Permanent, match="403"):
        await shop.crawl_and_publish(resume=shop.batches[-1].end)


async def test_without_the_last_list_of_pages_every_failure_counts(shop: Site) -> None:
    shop.cache.entries.clear()
    with pytest.raises(Permanent, match="4 pages that the last result may have"):
        await shop.crawl_and_publish()


@pytest.mark.costly
@pytest.mark.parametrize("name", ["/2.xml", "/renamed.xml"])
@pytest.mark.parametrize(
    "answer",
    [
        {"status": 404},
        {"status": 500},
        {"text": "<urlset><url><loc>http", "content_type": "text/xml"},
        {"text": "<urlset/>", "content_type": "text/xml"},
        {"text": "", "content_type": "text/xml"},
        make_page("Not found"),
        make_redirect("/nowhere.xml"),
        make_redirect("/a"),
        make_redirect("https://cdn.example/2.xml"),
    ],
    ids=str,
)
async def test_a_sitemap_that_breaks_fails_the_crawl(site: Site, name: str, answer: Any) -> None:
    site.pages = {f"/{name}": make_page(name) for name in "abcd"} | {
        "/": make_sitemap(site, "sitemapindex", "/1.xml", "/2.xml", "/never.xml"),
        "/1.xml": make_sitemap(site, "urlset", "/a", "/b", "/c", "/dead"),
        "/2.xml": make_sitemap(site, "urlset", "/d"),
    }
    await site.crawl_and_publish()
    assert [letter.code for batch in site.batches for letter in batch.rejected] == ["sitemap"]
    site.pages["/1.xml"] = make_sitemap(site, "urlset", "/a", "/b")
    assert await site.crawl_and_publish() == ["/a", "/b", "/d"]
    site.pages |= {"/": make_sitemap(site, "sitemapindex", "/1.xml", name, "/never.xml"), name: answer}
    with pytest.raises(CollectError, match="collect state reset"):
        await site.crawl_and_publish()


async def test_a_compressed_sitemap_may_have_a_query_and_several_members(site: Site) -> None:
    members = [gzip.compress(f"{site.api.build_url(path)}\n".encode()) for path in ("/c", "/d")]
    site.pages |= {
        "/": make_sitemap(site, "sitemapindex", "/1.txt.gz?v=7"),
        "/1.txt.gz?v=7": {"body": b"".join(members)},
    }
    assert await site.crawl_paths() == ["/c", "/d"]


async def test_a_long_header_is_read(site: Site) -> None:
    site.pages["/"] = {"text": "", "content_type": "text/html", "headers": {"X-Policy": "x" * 20_000}}
    assert await site.crawl_paths() == ["/"]


@pytest.mark.parametrize("order", [1, -1])
async def test_a_record_has_the_content_of_its_own_url(site: Site, order: int) -> None:
    pages = {
        "/list?page=2": make_page("page 2", canonical="/list") + "<p>2</p>",
        "/list?sort=up": make_page("sorted", canonical="/list") + "<p>1</p>",
        "/list": make_page("page 1", canonical="/list") + "<p>1</p>",
        "/copy": make_page("original", canonical="/unlinked"),
        "/wrong": make_page("wrong", canonical="/"),
        "/orphan": make_page("orphan", canonical="/dead"),
        "/x": make_page("same", canonical="/y"),
        "/y": make_page("same", canonical="/x"),
    }
    site.pages = pages | {"/": make_page("home", *list(pages)[::order]), "/unlinked": make_page("original")}
    records = await site.read(CrawlSource, urls=[site.api.build_url("/")], fields={"text": "p"})
    titles = sorted(record["title"] for record in records)
    assert titles == ["home", "original", "orphan", "page 1", "page 2", "same", "wrong"]
    for record in records:
        assert f"<title>{record['title']}<" in site.pages[record["url"].removeprefix(site.api.build_url(""))]
    assert site.requested_paths.count("/list") == site.requested_paths.count("/unlinked") == 1


@pytest.mark.parametrize(
    ("header", "head", "encoding", "title"),
    [
        ("iso-8859-1", "", "utf-8-sig", "Größe"),
        ("utf-8", "", "utf-16", "Größe"),
        ("koi8-r", '<meta charset="windows-1251">', "koi8-r", "Привет"),
        (None, f'<!--{"x" * 5000}--><meta charset="windows-1251">', "cp1251", "Привет"),
        (None, '<!-- <meta charset="koi8-r"> --><script>"<meta charset=gbk>"</script>', "utf-8", "Привет"),
        (None, '<meta name="description" content="charset=koi8-r">', "utf-8", "Привет"),
        ("none", '<meta charset=x><META HTTP-EQUIV=Content-Type content="a;charset=x-cp1251">', "cp1251", "Я"),
        (None, '<?xml version="1.0" encoding="ISO-8859-2"?>', "iso-8859-2", "Łódź"),
        (None, '<meta charset="utf-16">', "utf-8", "Größe"),
        ("us-ascii", "", "cp1252", "5 €"),
        ("latin5", "", "cp1254", "ş €"),
        ("gb2312", "", "gb18030", "中文😀"),
        ("ks_c_5601-1987", "", "cp949", "똠방"),
        ("utf-7", "", "utf-8", "1+AGE-"),
        (None, "", "cp1252", "Größe"),
    ],
    ids=lambda value: ascii(value)[:30],
)  # fmt: skip
def test_charsets_are_found_as_in_a_browser(header: str | None, head: str, encoding: str, title: str) -> None:
    body = f"{head}<title>{title}</title>".encode(encoding)
    assert extract_html_page("http://h/", body, header).fields["title"] == title
