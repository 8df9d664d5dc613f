"""Selectors, types, JSON-LD, tables, and sitemaps and feeds as they are in the wild."""

import datetime as dt
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.web.extraction import Extractor
from plugins.web.feed import FeedSource
from plugins.web.options import CrawlOptions
from plugins.web.page import extract_html_page
from plugins.web.selectors import FieldConverter, FieldSelector
from tests.plugins.web.site import Site, site

__all__ = ["site"]

PAGE = """<h1>Tea</h1><ul><li data-id=1 @click=x><a href=a>A <!-- c -->1</a><dl><dt>SKU<dd>x-1\x0b</dl>
<b>3 left</b><fb:like><li data-id=2><a href=b>B</a></ul><script>var stock = 17;</script>"""


def extract_items(html: str, **options: Any) -> list[Any]:
    extractor = Extractor(decode_options(CrawlOptions, {"urls": ["http://h/"], **options}))
    return [item.error or item.fields for item in extract_html_page("http://h/", html.encode(), None, extractor).items]


@pytest.mark.parametrize("items", ["li", "//ul/li", "li, ul > li"])
@pytest.mark.parametrize(
    ("selector", "values"),
    [
        ("a", ["A 1", "B"]),
        ("a::text", ["A 1", "B"]),
        ("./a/text()", ["A 1", "B"]),
        ("@data-id", ["1", "2"]),
        ("a::attr(href)", ["http://h/a", "http://h/b"]),
        (".//a/@href", ["http://h/a", "http://h/b"]),
        (".//dt[.='SKU']/following-sibling::dd", ["x-1", None]),
        ("//h1", ["Tea", "Tea"]),
        ("count(.//b)", ["1", "0"]),
        (["b", "./a"], [["3 left", "A 1"], ["B"]]),
        ({"css": "b", "regex": r"(\d+) left"}, ["3", None]),
        ({"regex": r"\d", "xpath": "dl", "all": True}, [["1"], []]),
        ({"regex": r'href="(\w)"'}, ["a", "b"]),
    ],
    ids=str,
)
def test_css_xpath_and_regex_can_be_mixed(items: str, selector: Any, values: list[Any]) -> None:
    assert [item["x"] for item in extract_items(PAGE, items=items, fields={"x": selector})] == values


@pytest.mark.costly
@given(st.decimals(-(10**12), 10**12, places=2), st.sampled_from(["{}", "${}", "{}\xa0€", "CHF {}"]), st.booleans())
def test_prices_are_exact(price: Decimal, form: str, is_german: bool) -> None:
    text = form.format(f"{price:,}".translate(str.maketrans(",.", ".,") if is_german else {}))
    assert (
        FieldConverter.parse("decimal", FieldSelector(decimal_separator="," if is_german else ".")).convert_field(text)
        == price
    )


@pytest.mark.parametrize("text", ["12,99", "1.299,00", "0,500", "3 for 2", "1 2", "10-20", "free", "$", "5 kg"])
def test_a_number_is_never_guessed(text: str) -> None:
    with pytest.raises(ValueError, match="not a number"):
        FieldConverter.parse("decimal", FieldSelector()).convert_field(text)


@pytest.mark.parametrize(
    ("text", "point", "comma"),
    [("1.299 €", "1.299", "1299"), ("-12.500", "-12.5", "-12500"), ("1,299\xa0€", "1299", "1.299")],
)
def test_an_ambiguous_number_needs_a_separator(text: str, point: str, comma: str) -> None:
    with pytest.raises(ValueError, match="set decimal_separator"):
        FieldConverter.parse("decimal", FieldSelector()).convert_field(text)
    selectors = (
        FieldSelector(decimal_separator="."),
        FieldSelector(jsonld="price"),
        FieldSelector(decimal_separator=","),
    )
    values = [FieldConverter.parse("decimal", selector).convert_field(text) for selector in selectors]
    assert values == [*map(Decimal, (point, point, comma))]


@pytest.mark.parametrize(
    ("text", "value"), [("0.299", "0.299"), ("1.29 €", "1.29"), ("$1,299", "1299"), ("1299.500", "1299.5")]
)
def test_a_plain_number_needs_no_separator(text: str, value: str) -> None:
    assert FieldConverter.parse("decimal", FieldSelector()).convert_field(text) == Decimal(value)


def test_a_date_has_a_format() -> None:
    assert FieldConverter.parse("date", FieldSelector(format="%d.%m.%Y")).convert_field("31.01.2024") == dt.date(
        2024, 1, 31
    )


def test_jsonld_is_found_wherever_it_is() -> None:
    scripts = [
        '//<![CDATA[\n{"@context": "s", "@type": "Product", "name": "a\nb"}\n//]]>',
        '{"@graph": [{"@type": "WebSite"}, {"@type": ["Thing", "http://schema.org/Product"], "name": "c"}]}',
        '[{"@type": "ItemList", "itemListElement": [{"item": {"@type": "Product", "offers": [{"price": 1}]}}]}]',
        '{"@type": "Product",}',
    ]
    html = "".join(f'<script type="application/ld+json">{text}</script>' for text in scripts)
    *items, error = extract_items(html, jsonld="Product", fields={"price": {"jsonld": "offers.price"}})
    assert [(item.get("name"), item["price"]) for item in items] == [("a b", None), ("c", None), (None, 1)]
    assert error == "its JSON-LD is not valid JSON"


def test_a_table_may_have_merged_cells() -> None:
    html = """<table><tr><td>layout</table><div id=t><table><tr><th rowspan=2>City<th colspan=2>People<th rowspan=2>City
    <tr><th>2000<th>2020<tr><th rowspan=2>Rome<td>1<td><table><tr><td>2</table><td>x<tr><td colspan=2>3</table></div>"""
    assert extract_items(html, table="#t") == [
        {"City": "Rome", "People 2000": "1", "People 2020": "2", "City_4": "x"},
        {"City": "Rome", "People 2000": "3", "People 2020": "3", "City_4": None},
    ]
    assert extract_items(html, table=True)[0] == {"column_1": "layout"}


@pytest.mark.parametrize(
    "wrong",
    [
        {"fields": {"a": "//p["}},
        {"fields": {"a": {"regex": "("}}},
        {"fields": {"a": {"css": "p", "type": "money"}}},
        {"fields": {"a": {"ccs": "p"}}},
        {"items": "li"},
        {"table": True, "jsonld": True},
        {"key": ["sku"]},
        {"store": ["products"]},
        {"follow": ["a["]},
        {"report_deleted": True, "table": True},
        {"table": True, "streams": {"a": {}}},
        {"streams": {"a": {"items": "["}}},
    ],
    ids=str,
)
def test_wrong_options_are_named(wrong: dict[str, Any]) -> None:
    with pytest.raises(OptionErrors, match=f"/{next(iter(wrong))}"):
        decode_options(CrawlOptions, {"urls": ["http://h"], **wrong})


@pytest.mark.parametrize("content_type", ["text/html", "text/plain", "application/xml"])
@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ('\n <?xml version="1.0"?><urlset><url><loc>\n SITE/x?a=1&copy=2 </loc></url></urlset>', "utf-8-sig"),
        ("<urlset><url><loc><![CDATA[SITE/x?a=1&copy=2]]></loc></url><!-- <loc>SITE/c</loc> --></urlset>", "utf-16"),
        (
            "<b>Warning</b><s:urlset><s:url><s:loc>/x?a=1&amp;copy=2</s:loc><i:loc>/c</i:loc></s:url></s:urlset>x",
            "ascii",
        ),
        ("<rss><channel><item><link>SITE/x?a=1&#38;copy=2</link></item></channel></rss>", "utf-8"),
        ('<feed><link rel="self" href="/c"/><entry><link href="x?a=1&amp;copy=2"/></entry></feed>', "utf-8"),
        ("\r\nSITE/x?a=1&copy=2\r\n", "utf-8-sig"),
    ],
)
async def test_robots_txt_leads_to_wild_sitemaps(site: Site, content_type: str, text: str, encoding: str) -> None:
    site.pages |= {
        "/robots.txt": {"text": "User-agent: *\nDisallow: /r\n sitemap : /map # all\n"},
        "/map": {"body": text.replace("SITE", site.api.build_url("")).encode(encoding), "content_type": content_type},
        "/x?a=1&copy=2": "",
    }
    assert await site.crawl_paths("/robots.txt") == ["/x?a=1&copy=2"]


async def test_robots_txt_without_a_sitemap_leads_to_the_home_page(site: Site) -> None:
    site.pages["/robots.txt"] = {"text": "User-agent: *\nDisallow: /b"}
    assert await site.crawl_paths("/robots.txt", follow=["/a"], store=["/c"]) == ["/c"]


@pytest.mark.costly
async def test_links_in_a_feed_become_absolute(site: Site) -> None:
    site.pages["/blog/feed"] = """<feed xmlns="http://www.w3.org/2005/Atom"><entry><id>2</id><link href="?p=2"/></entry>
    <entry xml:base="2024/"><id>urn:1</id>
    <link href="tea"/><link rel="enclosure" href="../t.mp3"/><summary type="html">&lt;a href="/x">x&lt;/a></summary>
    </entry></feed>"""
    second, first = await site.read(FeedSource, url=site.api.build_url("/blog/feed"))
    assert [first["url"], *first["enclosures"], second["url"]] == [
        site.api.build_url(path) for path in ("/blog/2024/tea", "/blog/t.mp3", "/blog/feed?p=2")
    ]
    assert (first["summary"], second["id"]) == (f'<a href="{site.api.build_url("/x")}">x</a>', "2")


@pytest.mark.parametrize(
    ("html", "kind", "value"),
    [
        ("12€99", "decimal", None),
        ("<del>$10</del><ins>$8</ins>", "decimal", None),
        ("<s>10</s>8", "decimal", None),
        ("$12<sup>99</sup>", "decimal", None),
        ("1.5 MIO", "decimal", None),
        ("50¢", "decimal", None),
        ("5.000", "integer", None),
        ("5,000", "integer", 5000),
        ("<sup>$</sup>12<sup>.99</sup>", "decimal", Decimal("12.99")),
        ("-US$ 5", "decimal", -5),
        ("Fr. 1\u2019200.\u2013", "decimal", 1200),
        ("5 m<sup>2</sup>", "text", "5 m2"),
    ],
)
def test_digits_are_never_joined_or_scaled(html: str, kind: str, value: Any) -> None:
    ((text,),) = (item.values() for item in extract_items(f"<p>{html}", items="p", fields={"x": "p"}))
    convert = FieldConverter.parse(kind, FieldSelector()).convert_field
    if value is None:
        with pytest.raises(ValueError, match="not a number"):
            convert(text)
    else:
        assert convert(text) == value


def test_a_year_is_never_guessed() -> None:
    with pytest.raises(ValueError, match="no year"):
        FieldConverter.parse("date", FieldSelector(format="%d.%m.")).convert_field("31.01.")


def test_each_match_comes_once() -> None:
    assert extract_items(PAGE, items="ul", fields={"x": ["a, li > a"]}) == [{"x": ["A 1", "B"]}]
    html = "<div><table><tr><td>1</table><p><table><tr><td>2</table></div>"
    assert extract_items(html, table="div, p") == [{"column_1": "1"}, {"column_1": "2"}]


def test_a_path_follows_references_in_a_graph() -> None:
    graph = '{"@graph": [{"@type": "Product", "offers": {"@id": "#o"}}, {"@id": "#o", "price": 5}]}'
    html = f'<script type="application/ld+json">{graph}</script>'
    assert extract_items(html, jsonld="Product", fields={"price": {"jsonld": "offers.price"}})[0]["price"] == 5
