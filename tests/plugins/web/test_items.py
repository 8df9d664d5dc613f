"""Items, detail pages and incremental crawls, on the generated shop."""

import contextlib
import re
from collections.abc import AsyncIterator, Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from msgspec.structs import replace

from collect_node._plugin.context import replace_internal
from collect_node._plugin.outcomes import Doubt
from collect_node.plugin import Batch, CollectContext, CollectError, CollectRequest, Permanent, Record
from collect_node.plugin.testing import FolderRoots, MemoryCache, make_context
from plugins.shared.options.decoding import decode_options
from plugins.web.crawl import CrawlSource
from plugins.web.options import CrawlOptions
from tests.plugins.web.shop import Shop, generate_product, serve_shop

PRICE = {"css": ".price", "type": "decimal"}
DETAIL = {"link": "h2 a", "fields": {"sku": ".sku", "description": "//p[@class='description']"}}
LISTS: dict[str, Any] = {"follow": ["/category/*"], "items": ".product", "fields": {"name": "h2", "price": PRICE}}
WAYS: dict[str, dict[str, Any]] = {
    "pages": {"store": ["/products/*"], "fields": {"name": "h1", "price": PRICE}},
    "details": {**LISTS, "detail": DETAIL},
    "details, all links": {**LISTS, "follow": [], "detail": DETAIL},
    "a key of the detail page": {**LISTS, "detail": DETAIL, "key": ["sku"]},
    "lists": {**LISTS, "follow": ["nav a", "a.next"], "key": ["name"]},
    "json-ld": {
        "jsonld": "Product",
        "key": ["sku"],
        "fields": {"price": {"jsonld": "offers.price", "type": "decimal"}},
    },
}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=list(WAYS))


class Crawler:
    """Runs crawls as a node would. A run that does not raise is published."""

    def __init__(self, shop: Shop, folder: Path) -> None:
        self.folder, self.shop, self.cache, self.runs = folder, shop, MemoryCache(), 0
        self.state: dict[str, Any] = {}
        self.batches: list[Batch] = []
        self.alerts: list[str] = []
        self.warnings: list[str] = []
        self.notes: list[str] = []
        self.replaces_rows = False
        self.is_preview = False

    async def _raise_alert(self, text: str, **_: object) -> None:
        self.alerts.append(text)

    async def crawl(self, mode: str = "incremental", *, interrupts: bool = False, **given: Any) -> list[Record]:
        """`interrupts`: a new attempt begins after each batch."""
        self.runs, self.batches, self.source = self.runs + 1, [], CrawlSource()
        options = decode_options(CrawlOptions, {"urls": [self.shop.build_url()], **given})
        context = make_context(options, roots=FolderRoots(self.folder), http=self.shop.api.pool.get_session)
        context = replace_internal(context, replaces_rows=self.replaces_rows, note=self.notes.append)
        await self.source.initialize(
            replace(context, cache=self.cache, alert=self._raise_alert, warn=self.warnings.append)
        )
        request = CollectRequest(task="t", run=f"r{self.runs}", mode=mode, source_state=self.state)
        for plan in await self.source.plan(request):
            position, is_done = None, False
            while not is_done:
                batches: Any = self.source.collect(
                    CollectContext(
                        request=request, shard=plan, resume=position, batch_records=3, is_preview=self.is_preview
                    )
                )
                async for batch in batches:
                    assert batch.start == position != batch.end
                    self.batches.append(batch)
                    position = batch.end
                    if interrupts:
                        await batches.aclose()
                        break
                else:
                    is_done = True
        self.state = dict(self.source.source_state)
        return self.records

    @property
    def records(self) -> list[Record]:
        return [record for batch in self.batches for record in batch.records]

    def list_products(self, *numbers: int) -> list[tuple[str, Decimal]]:
        return sorted(
            (each.name, each.price) for each in self.shop.products.values() if each.id in numbers or not numbers
        )

    def answer_path(self, path: str, **response: Any) -> None:
        async def answer(request: web.Request) -> web.Response | None:
            return web.Response(**response) if request.path_qs == path else None

        self.shop.before_request = answer


def list_prices(records: list[Record]) -> list[tuple[str, Decimal]]:
    return sorted((record["name"], record["price"]) for record in records if record.get("_change") != "delete")


def count_deleted(records: list[Record]) -> int:
    return sum(record["_change"] == "delete" for record in records)


@pytest.fixture
async def crawler(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Crawler]:
    monkeypatch.setattr("plugins.web.crawl.RETRY_DELAY", 0)
    async with serve_shop(21, page_size=4) as shop:
        yield Crawler(shop, tmp_path)


@pytest.mark.slow
@each_way
@pytest.mark.parametrize("interrupts", [False, True])
async def test_each_product_comes_once_and_then_only_changes(crawler: Crawler, way: Any, *, interrupts: bool) -> None:
    products, way = crawler.shop.products, {**way, "report_deleted": True, "interrupts": interrupts}
    assert list_prices(await crawler.crawl(**way)) == crawler.list_products()
    assert await crawler.crawl(**way) == []
    for number in (2, 10, 21):
        products[number].price += 1
    products[22] = generate_product(22)
    del products[1], products[3], products[4], products[6]  # the others move to earlier list pages
    records = await crawler.crawl(**way)
    assert list_prices(records) == crawler.list_products(2, 10, 21, 22)
    assert sorted(record["_change"] for record in records) == ["delete"] * 4 + ["insert"] + ["update"] * 3
    assert await crawler.crawl(**way) == []
    assert crawler.alerts == crawler.warnings == []


async def test_a_field_named_change_is_not_overwritten(crawler: Crawler) -> None:
    fields = {"_change": {"jsonld": "offers.price"}}
    with pytest.raises(Permanent, match="under another name"):
        await crawler.crawl(**WAYS["json-ld"] | {"fields": fields, "report_deleted": True})


async def test_a_detail_page_adds_its_fields_and_is_requested_once(crawler: Crawler) -> None:
    records = await crawler.crawl("full", **WAYS["details, all links"])
    assert sorted(records, key=lambda record: record["sku"]) == [
        {"url": crawler.shop.build_url(each.path)}
        | {name: getattr(each, name) for name in ("name", "price", "sku", "description")}
        for each in crawler.shop.products.values()
    ]
    assert len(set(crawler.shop.requested_paths)) == len(crawler.shop.requested_paths)


async def test_items_without_a_key_are_told_apart_by_their_content(crawler: Crawler) -> None:
    assert len(await crawler.crawl("full", interrupts=True, **LISTS)) == 23  # two are in two categories
    crawler.state = {}
    assert list_prices(await crawler.crawl(**LISTS)) == crawler.list_products()
    del crawler.shop.products[1]
    crawler.shop.products[5].price += 1
    assert list_prices(await crawler.crawl(**LISTS)) == crawler.list_products(5)


@pytest.mark.costly
async def test_streams_have_their_own_records(crawler: Crawler) -> None:
    streams = {"products": WAYS["pages"], "properties": {"store": ["/products/*"], "table": True}}
    await crawler.crawl("full", follow=["/category/*"], streams=streams)
    found = {
        name: [each for batch in crawler.batches if batch.stream == name for each in batch.records] for name in streams
    }
    assert list_prices(found["products"]) == crawler.list_products()
    assert sorted(record["Value"] for record in found["properties"]) == sorted(f"{n * 10} g" for n in range(1, 22))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["full", "incremental"])
@pytest.mark.parametrize(
    ("way", "old", "named"),
    [
        ("pages", 'class="price"', "'price'"),
        ("lists", 'class="price"', "'price'"),
        ("lists", 'class="product"', "items = '.product'"),
        ("lists", 'class="next"', "no link that the task follows"),
        ("details", 'class="sku"', "'sku'"),
        ("details", "<p class=", "detail page"),
        ("json-ld", "ld+json", "jsonld = 'Product'"),
    ],
)
async def test_a_selector_that_breaks_changes_nothing(
    crawler: Crawler, mode: str, way: str, old: str, named: str
) -> None:
    options = {**WAYS[way], "report_deleted": mode == "incremental"}
    good = await crawler.crawl(mode, **options)
    crawler.shop.rewrite = lambda text: text.replace(old, "<p id=" if old[0] == "<" else "new")
    with pytest.raises(Permanent, match="collect state reset"):
        await crawler.crawl(mode, interrupts=True, **options)
    assert named in crawler.alerts[0]
    assert [record for record in crawler.records if record not in good] == []
    crawler.shop.rewrite = str
    assert await crawler.crawl(mode, **options) == (good if mode == "full" else [])


@pytest.mark.costly
async def test_a_few_items_and_optional_fields_may_lose_their_values(crawler: Crawler) -> None:
    options = {**WAYS["pages"], "fields": {"sku": ".sku", "price": {"css": ".price", "optional": True}}}
    await crawler.crawl(**options)
    crawler.shop.products[1].sku = ""
    assert [record["sku"] for record in await crawler.crawl(interrupts=True, **options)] == [""]
    crawler.shop.rewrite = lambda text: text.replace('class="price"', "")
    assert [record["price"] for record in await crawler.crawl(**options)] == [None] * 21


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/category/tea", "/category/tea?page=2", "/products/3"])
@pytest.mark.parametrize("way", ["pages", "details", "a key of the detail page"])
async def test_a_partial_crawl_deletes_nothing(crawler: Crawler, way: str, path: str) -> None:
    options = {**WAYS[way], "report_deleted": True}
    await crawler.crawl(**options)
    crawler.answer_path(path, status=403)
    with pytest.raises(CollectError, match="collect state reset"):
        await crawler.crawl(**options)
    assert crawler.records == []
    for _ in range(2):
        assert await crawler.crawl(max_lost_pages=30, **options) == []
    crawler.shop.before_request = None
    assert len(records := await crawler.crawl(**options)) <= 1
    assert not count_deleted(records)
    del crawler.shop.products[3]
    assert count_deleted(await crawler.crawl(**options)) == 1


async def test_a_crawl_that_reaches_max_pages_deletes_nothing(crawler: Crawler) -> None:
    await crawler.crawl(report_deleted=True, **WAYS["lists"])
    assert await crawler.crawl(report_deleted=True, max_pages=7, max_lost_pages=9, **WAYS["lists"]) == []
    assert "not reported as deleted" in crawler.warnings[0]
    assert "unapplied-deletes" in crawler.warnings[0]


async def test_a_tolerated_page_is_a_gap_only_if_it_holds_back_a_delete(crawler: Crawler) -> None:
    options = {**WAYS["pages"], "report_deleted": True, "max_lost_pages": 5}
    await crawler.crawl(**options)
    crawler.answer_path("/products/3", status=403)
    assert await crawler.crawl(**options) == []
    assert crawler.warnings == []

    crawler.answer_path("/products/5", status=403)
    del crawler.shop.products[4]
    assert not count_deleted(await crawler.crawl(**options))
    assert ["1 item" in text and "unapplied-deletes" in text for text in crawler.warnings] == [True]


async def test_a_start_url_with_a_route_is_a_doubt(crawler: Crawler) -> None:
    url = crawler.shop.build_url()
    with pytest.raises(Doubt, match="route after a #"):
        await crawler.crawl("full", urls=[f"{url}#/products"])
    assert await crawler.crawl("full", urls=[f"{url}#/"], max_pages=2)
    assert crawler.warnings == []


async def test_what_a_failed_run_has_sent_is_corrected(crawler: Crawler) -> None:
    options, products = {**WAYS["lists"], "report_deleted": True}, crawler.shop.products
    await crawler.crawl(**options)
    products[1].price += 1
    products[22] = generate_product(22)
    crawler.answer_path("/category/cups?page=2", status=403)
    with pytest.raises(Permanent):
        await crawler.crawl(**options)
    assert list_prices(crawler.records) == crawler.list_products(1, 22)
    products[1].price -= 1
    del products[22]
    crawler.shop.before_request = None
    records = await crawler.crawl(**options)
    assert (list_prices(records), count_deleted(records)) == (crawler.list_products(1), 1)


@pytest.mark.costly
async def test_a_value_that_does_not_convert_is_a_dead_letter(crawler: Crawler) -> None:
    options, price = {**WAYS["details"], "report_deleted": True}, f"${crawler.shop.products[10].price:,}"
    await crawler.crawl(**options)
    crawler.shop.rewrite = lambda text: text.replace(price, "on request")
    assert await crawler.crawl(**options) == []
    (letter,) = (letter for batch in crawler.batches for letter in batch.rejected)
    assert (letter.code, letter.raw["sku"]) == ("type", "SKU-00010")
    assert "price = 'on request' is not of type decimal" in letter.reason


@pytest.mark.costly
async def test_a_failed_download_is_tried_again_by_the_next_run(crawler: Crawler) -> None:
    options: dict[str, Any] = {
        "store": ["/products/*"],
        "fields": {"manual": ".manual@href"},
        "follow": ["/category/*"],
    }
    options |= {"download": {"fields": ["manual"], "path": "manuals"}}
    crawler.answer_path("/manuals/2.pdf", status=404)
    await crawler.crawl(**options)
    crawler.shop.before_request = None
    assert [bool(record["manual_path"]) for record in await crawler.crawl(**options)] == [True, True]


@pytest.mark.parametrize("mode", ["full", "incremental"])
@pytest.mark.parametrize("headers", [{}, {"ETag": '"2"'}], ids=str)
async def test_a_file_that_changes_is_replaced(crawler: Crawler, mode: str, headers: dict[str, str]) -> None:
    options: dict[str, Any] = {"urls": [crawler.shop.build_url("/products/4")], "depth": 0}
    options |= {"fields": {"manual": ".manual@href"}, "download": {"fields": ["manual"], "path": "manuals"}}
    (record,) = await crawler.crawl(mode, **options)
    file = crawler.folder / record["manual_path"]
    crawler.answer_path("/manuals/2.pdf", body=b"second edition", headers=headers)
    await crawler.crawl(mode, **options)
    assert file.read_bytes() == b"second edition"
    inode = file.stat().st_ino
    await crawler.crawl(mode, **options)
    assert (file.stat().st_ino, crawler.warnings) == (inode, [])
    crawler.answer_path("/manuals/2.pdf", text="<h1>Sorry", content_type="text/html")
    assert all(record["manual_path"] for record in await crawler.crawl(mode, **options))
    assert file.read_bytes() == b"second edition"
    assert re.search(r"may be out of date.*unchecked-download", crawler.warnings[-1])


@pytest.mark.parametrize("mode", ["full", "incremental"])
@pytest.mark.parametrize(("status", "is_gap"), [(403, True), (404, False), (410, False)])
async def test_a_stored_file_that_fails_is_a_gap_unless_it_was_removed(
    crawler: Crawler, mode: str, status: int, *, is_gap: bool
) -> None:
    options: dict[str, Any] = {"urls": [crawler.shop.build_url("/products/4")], "depth": 0}
    options |= {"fields": {"manual": ".manual@href"}, "download": {"fields": ["manual"], "path": "manuals"}}
    (record,) = await crawler.crawl(mode, **options)
    crawler.answer_path("/manuals/2.pdf", status=status)
    await crawler.crawl(mode, **options)
    assert (crawler.folder / record["manual_path"]).exists()
    assert ["unchecked-download" in text for text in crawler.warnings] == ([True] if is_gap else [])
    assert any("gone from the site" in text for text in crawler.notes) != is_gap


async def test_selectors_that_find_nothing_are_named(crawler: Crawler) -> None:
    with pytest.raises(Doubt, match=r"the selector cost = '\.cost' finds nothing in any page"):
        await crawler.crawl("full", **WAYS["details"] | {"fields": {"name": "h2", "cost": ".cost"}})
    found = {each.name: bool(each.hits) for each in crawler.source.list_selector_matches()}
    assert [name for name in found if not found[name]] == ["cost"]
    assert {"items", "detail.link", "detail.sku"} < found.keys()

    crawler.is_preview = True
    assert await crawler.crawl("full", **LISTS | {"fields": {"name": "h2", "cost": ".cost"}})
    assert ["'.cost' finds nothing" in text for text in crawler.warnings] == [True]


async def test_a_rare_field_that_has_matched_may_be_absent(crawler: Crawler) -> None:
    for badge in ("<b>new</b>", "", ""):
        serve_pages(crawler, f"<li><q>1</q>{badge}<li><q>2</q><li><q>3</q>".format)
        assert len(await crawler.crawl("full", items="li", fields={"n": "q", "badge": "b"})) == 3
    assert crawler.warnings == []


async def test_a_selector_must_match_on_one_of_the_sites(crawler: Crawler) -> None:
    async with serve_shop(0) as empty:
        urls = [empty.build_url(), crawler.shop.build_url()]
        with pytest.raises(Doubt, match=r"'\.products' finds nothing"):
            await crawler.crawl("full", urls=urls, **LISTS | {"items": ".products"})
        for order in (urls, urls[::-1]):
            crawler.state = {}
            assert len(await crawler.crawl("full", urls=order, **LISTS)) == 23
    assert crawler.warnings == []


async def test_a_forgotten_crawl_does_not_append_its_items_again(crawler: Crawler) -> None:
    await crawler.crawl(**LISTS)
    crawler.cache = MemoryCache()
    with pytest.raises(Doubt, match="no longer known"):
        await crawler.crawl(**LISTS)
    assert crawler.records == []


def serve_pages(crawler: Crawler, build: Callable[[str], str]) -> None:
    async def answer(request: web.Request) -> web.Response:
        return web.Response(text=build(request.path_qs), content_type="text/html")

    crawler.shop.before_request = answer


async def test_what_a_failed_first_run_has_sent_is_deleted(crawler: Crawler) -> None:
    options = {**WAYS["lists"], "report_deleted": True}
    crawler.answer_path("/category/cups?page=2", status=429, headers={"Retry-After": "600"})
    with pytest.raises(CollectError):
        await crawler.crawl(**options)
    gone = crawler.shop.products.pop(1)
    assert gone.name in [record["name"] for record in crawler.records]
    crawler.shop.before_request = None
    *others, last = await crawler.crawl(**options)
    assert last == {"name": gone.name, "_change": "delete"}
    assert [record["_change"] for record in others] == ["insert"] * 20


@pytest.mark.costly
@pytest.mark.parametrize("way", ["pages", "details", "lists"])
async def test_dead_letters_do_not_replace_a_good_result(crawler: Crawler, way: str) -> None:
    await crawler.crawl("full", **WAYS[way])
    crawler.shop.rewrite = lambda text: text.replace("$", "from $")
    with pytest.raises(Permanent, match=r"21 of 21 items have become dead letters, .* price = 'from"):
        await crawler.crawl("full", **WAYS[way])


async def test_an_error_page_with_status_200_deletes_nothing(crawler: Crawler) -> None:
    options = {**WAYS["lists"], "report_deleted": True}
    await crawler.crawl(**options)
    crawler.answer_path("/category/cups?page=2", text="<title>Oops</title>", content_type="text/html")
    with pytest.raises(Permanent, match="another title now, and no items"):
        await crawler.crawl(**options)
    assert crawler.records == []


async def test_items_that_share_a_detail_page_need_a_key(crawler: Crawler) -> None:
    quotes = "".join(f"<li><q>{number}</q><a href=/ada></a>" for number in range(3))
    serve_pages(crawler, lambda path: quotes if path == "/" else "<h1>Ada</h1>")
    options: dict[str, Any] = {"items": "li", "fields": {"text": "q"}, "detail": {"fields": {"author": "h1"}}}
    records = await crawler.crawl("full", key=["text"], **options)
    assert [(each["text"], each["author"]) for each in records] == [("0", "Ada"), ("1", "Ada"), ("2", "Ada")]
    assert (crawler.shop.requested_paths.count("/ada"), crawler.warnings) == (1, [])
    crawler.state = {}
    with pytest.raises(Doubt, match=r"share the detail page .*/ada"):
        await crawler.crawl("full", interrupts=True, **options)
    assert (len(await crawler.crawl("full", key=["url"], **options)), crawler.warnings) == (1, [])


async def test_the_home_page_is_no_detail_page(crawler: Crawler) -> None:
    crawler.answer_path("/products/3", status=301, headers={"Location": "/"})
    assert len(await crawler.crawl("full", **LISTS, detail={"fields": {"title": "title"}})) == 20
    assert ["redirects to" in letter.reason for batch in crawler.batches for letter in batch.rejected] == [True]


@pytest.mark.costly
@pytest.mark.parametrize("after_end", ["", "<li>40</li>"])
async def test_an_endless_list_ends(crawler: Crawler, after_end: str) -> None:
    def build_page(path: str) -> str:
        number = int(path.partition("=")[2] or 0)
        return (f"<li>{number}</li>" if number <= 40 else after_end) + f"<a href=?page={number + 1}>{number}</a>"

    serve_pages(crawler, build_page)
    assert len(await crawler.crawl(items="li", fields={"n": "li"}, max_pages=200)) == 41
    assert len(crawler.shop.requested_paths) < 80
    assert "30 pages without new items" in crawler.warnings[0]

    crawler.state = {}
    crawler.replaces_rows = True
    with pytest.raises(Doubt, match=r"page=7[12] after 30 pages"):
        await crawler.crawl("full", interrupts=True, items="li", fields={"n": "li"}, max_pages=200, concurrency=1)


async def test_only_an_unstated_page_limit_is_reported(crawler: Crawler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.web.options.DEFAULT_MAX_PAGES", 5)
    await crawler.crawl("full", max_pages=5)
    assert crawler.warnings == []
    await crawler.crawl("full")
    assert ["has more than 5 URLs" in text for text in crawler.warnings] == [True]
    crawler.replaces_rows = True
    with pytest.raises(Doubt, match="has more than 5 URLs"):
        await crawler.crawl("full")


@pytest.mark.parametrize(
    ("pages", "reason"),
    [
        ({"/docs/1": "<title>Tea</title>", "/docs/2": "<title>Handling errors in tea making</title>"}, ""),
        ({"/docs/1": "<title>Tea</title>", "/images/2": "a file"}, ""),
        ({"/docs/1": "<title>Tea</title>", "/docs/2": "a file"}, "other downloads from there are files"),
        ({"/docs/1": "<title>Shop</title>", "/docs/2": "<title>Shop</title>"}, "gives the same page"),
        ({"/docs/1": "<h1>Your session has expired</h1>"}, "it says 'Your session"),
        ({"/download?id=1": "<title>Shop</title>"}, "its address is that of a file"),
    ],
)
async def test_a_download_may_be_a_page_but_no_error(crawler: Crawler, pages: dict[str, str], reason: str) -> None:
    serve_pages(crawler, lambda path: pages.get(path) or "".join(f'<a href="{link}"></a>' for link in pages))
    for _ in range(2):
        with pytest.raises(Doubt, match=reason) if reason else contextlib.nullcontext():
            await crawler.crawl("full", depth=0, fields={"a": ["a@href"]}, download={"fields": ["a"], "path": "files"})
        assert (len(crawler.records), crawler.warnings) == (0 if reason else 1, [])


async def test_a_regex_that_backtracks_fails_the_run(crawler: Crawler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.web.extraction.MAX_REGEX_SECONDS", 0.05)
    serve_pages(crawler, lambda path: "<a href=x></a>" if path == "/" else "a" * 60 + "!")
    with pytest.raises(Permanent, match="takes more than"):
        await crawler.crawl("full", store=["/x"], fields={"x": {"regex": "(a+)+$"}})


async def test_a_misspelt_follow_is_named(crawler: Crawler) -> None:
    with pytest.raises(Doubt, match=r"follow = \['/categories/\*'\] finds nothing in any page"):
        await crawler.crawl("full", follow=["/categories/*"])


@pytest.mark.parametrize("options", [{"follow": ["/page/*"], "items": "li"}, {"follow": ["a.next"]}], ids=str)
async def test_a_list_may_have_only_one_page(crawler: Crawler, options: dict[str, Any]) -> None:
    serve_pages(crawler, lambda _: "<li><b>tea</b></li><a href=/about></a>")
    assert len(await crawler.crawl("full", fields={"name": "b"}, **options)) == 1
    assert "matches no new link" in crawler.warnings[0]


async def test_follow_may_match_only_start_pages(crawler: Crawler) -> None:
    serve_pages(crawler, lambda _: "<a href=/docs/a></a><a href=/about></a>")
    assert len(await crawler.crawl("full", urls=[crawler.shop.build_url("/docs/a")], follow=["/docs/*"])) == 1


async def test_a_column_named_url_is_content(crawler: Crawler) -> None:
    for link in ("a", "b"):
        serve_pages(crawler, f"<table><tr><th>id<th>url<tr><td>1<td>{link}</table>".format)
        assert await crawler.crawl(table=True, key=["id"]) == [{"url": link, "id": "1"}]


async def test_a_decimal_key_has_one_spelling(crawler: Crawler) -> None:
    types = {"size": {"type": "decimal", "decimal_separator": ","}}
    for size in ("1.000,5", "1.000,50"):
        serve_pages(crawler, f"<table><tr><th>size<tr><td>{size}</table>".format)
        (record,) = await crawler.crawl(table=True, key=["size"], types=types, report_deleted=True)
        assert record["size"] == Decimal("1000.5")
