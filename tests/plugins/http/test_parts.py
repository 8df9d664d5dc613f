"""The small parts of the HTTP source, each by itself: values in requests, values from responses, and bodies."""

import gzip
import json
from typing import Any

import pytest
from multidict import CIMultiDict
from yarl import URL

from collect_node.plugin import Permanent
from plugins.http.body import UnreadableBody, decompress_body, detect_format, parse_body
from plugins.http.fetch import HttpResponse
from plugins.http.request import HttpRequest
from plugins.http.selector import Selector, is_truthy
from plugins.http.template import find_misspelling, render_template, render_url
from plugins.shared.text.decoding import decode_text

DAY = "2024-01-05T10:00:00Z"


@pytest.mark.parametrize(
    ("template", "placed"),
    [
        ("{since}", DAY),
        ("{since:%Y/%m/%d}", "2024/01/05"),
        ("{since:epoch}", 1704448800),
        ("{since:epoch_ms}", 1704448800000),
        ("updated >= '{since:%Y-%m-%dT%H:%M}'", "updated >= '2024-01-05T10:00'"),
        ("{cursor}", None),
        ("after {cursor}", None),
        ("{page:0}", 7),
        ({"page": "{page}", "after": "{cursor}", "sort": None}, {"page": 7, "sort": None}),
        (["{parent.id}", {"deep": ["{cursor}"]}], ["a/b", {"deep": []}]),
        ("query { issues(id: 5) {id} }", "query { issues(id: 5) {id} }"),
    ],
)
def test_placeholders_are_filled_in(template: Any, placed: Any) -> None:
    assert render_template(template, {"since": DAY, "page": 7, "parent.id": "a/b"}) == placed


def test_a_cursor_that_counts_seconds_is_a_time_too() -> None:
    assert render_template("{since:%Y-%m-%d}", {"since": 1704448800}) == "2024-01-05"
    assert render_template("{since:epoch}", {"since": 1704448800000}) == 1704448800


def test_values_in_a_url_are_escaped_but_a_url_stays_one() -> None:
    values = {"parent.id": "a/b?c", "parent.url": "https://files.example/x?sig=1%2F2", "since": None}
    assert render_url("http://x/rooms/{parent.id}/visitors", values) == "http://x/rooms/a%2Fb%3Fc/visitors"
    assert render_url("{parent.url}", values) == "https://files.example/x?sig=1%2F2"
    with pytest.raises(Permanent, match=r"set incremental\.start"):
        render_url("http://x/{since}", values)


def test_a_format_needs_a_time() -> None:
    with pytest.raises(Permanent, match=r"'soon' is not a time"):
        render_template("{since:epoch}", {"since": "soon"})


def test_a_misspelt_placeholder_is_noticed() -> None:
    assert find_misspelling({"a": ["{page}", "{curser}"]}) == "{curser} is not a placeholder; did you mean {cursor}?"
    assert find_misspelling("{ viewer {login} }") is None


def make_response(
    body: Any, headers: dict[str, str] | None = None, links: dict[str, URL] | None = None
) -> HttpResponse:
    url = URL("http://x/items")
    return HttpResponse(
        request=HttpRequest(method="GET", url=url, headers={}),
        url=url,
        status=200,
        reason="",
        cookies={},
        charset=None,
        headers=CIMultiDict(headers or {}),
        links=links or {},
        body=json.dumps(body).encode(),
    )


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("meta.next-cursor", "c1"),
        ("@odata.nextLink", "http://x/2"),
        ("meta.@odata.count", 3),
        ('"@odata.nextLink"', "http://x/2"),
        ("data[-1].id", 2),
        ("data.-1.id", 2),
        ("length(data) == `2`", True),
        ("meta.page < meta.pages", True),
        ("length(nothing)", None),
        ("meta.nothing.at.all", None),
        ("header:x-next", "h"),
        ("link:next", "http://x/l"),
        ("@", ...),
    ],
)
def test_selectors_find_values_in_a_response(path: str, value: Any) -> None:
    document = {
        "@odata.nextLink": "http://x/2",
        "meta": {"next-cursor": "c1", "page": 1, "pages": 2, "@odata.count": 3},
        "data": [{"id": 1}, {"id": 2}],
    }
    response = make_response(document, {"X-Next": "h"}, {"next": URL("http://x/l")})
    assert Selector(path).extract_value(response) == (document if value is ... else value)


def test_false_and_zero_as_text_count_as_false() -> None:
    assert [is_truthy(value) for value in ("false", "0", "", None, 0, "1", "x", True)] == [False] * 5 + [True] * 3


def test_every_digit_is_kept_and_nan_is_null() -> None:
    text = (
        b'[{"id": 18446744073709551616, "sum": 955031734.1681486901, "pi": 3.141592653589793, "e": 1e2},'
        b' {"id": 1, "sum": 0.30000000000000004, "money": 99999999999999.99}'
    )
    first, second = parse_body(text + b"]", "json")
    assert first == {
        "id": 18446744073709551616,
        "sum": "955031734.1681486901",
        "pi": 3.141592653589793,
        "e": 100,
    }
    assert second == {"id": 1, "sum": 0.30000000000000004, "money": "99999999999999.99"}
    odd = parse_body(text + b', {"a": NaN, "b": -Infinity, "c": 0.1}]', "json", (counted := list[str]()).append)
    assert counted == ["NaN", "-Infinity"]
    assert odd == [first, second, {"a": None, "b": None, "c": 0.1}]


@pytest.mark.parametrize(
    ("body", "content_type", "path", "document"),
    [
        (b'\xef\xbb\xbf{"a": 1}', "text/html", "/x", {"a": 1}),
        ('{"a": "ä"}'.encode("latin-1"), "application/json", "/x", {"a": "ä"}),
        ('{"a": "ä"}'.encode("utf-16"), "application/json", "/x", {"a": "ä"}),
        (b'{"a": 1}\n\n{"a": 2}\n', "application/x-ndjson", "/x", [{"a": 1}, {"a": 2}]),
        (b'{"a": 1}\n{"a": 2}', "application/json", "/x", [{"a": 1}, {"a": 2}]),
        (b'{"a": 1}\noops\n', "text/plain", "/export.jsonl.gz", [{"a": 1}, "oops"]),
        (b'a,b\r\n1,"x,\ny"\r\n', "text/csv; header=present", "/x", [["a", "b"], ["1", "x,\ny"]]),
        (b'"a, b, c";d\r\n1;2\r\n', "text/csv", "/x", [["a, b, c", "d"], ["1", "2"]]),
        (b"tags\na;b\nc;d\n", "text/csv", "/x", [["tags"], ["a;b"], ["c;d"]]),
        (b'a;"b\nc"\n1;2\n', "text/csv", "/x", [["a", "b\nc"], ["1", "2"]]),
        ("a;b\n1,5;ä\n".encode("cp1252"), "text/plain", "/report.csv", [["a", "b"], ["1,5", "ä"]]),
        (b"a\tb\n1\t2\n", "text/tab-separated-values", "/x", [["a", "b"], ["1", "2"]]),
        (
            b'<?xml version="1.0"?><r xmlns="urn:x"><i id="1"><t> x </t></i><i id="2">y</i><n/></r>',
            "application/xml",
            "/x",
            {"r": {"i": [{"@id": "1", "t": "x"}, {"@id": "2", "#text": "y"}], "n": None}},
        ),
    ],
)
def test_bodies_are_read_in_their_format(body: bytes, content_type: str, path: str, document: Any) -> None:
    body = decode_text(body).data
    assert parse_body(body, detect_format(body, content_type, path)) == document


@pytest.mark.parametrize(
    ("body", "form"),
    [
        (b"<!DOCTYPE html><html>", "csv"),
        (b" <HTML><body>", "xml"),
        (b"<r><i></r>", "xml"),
        (b'<!DOCTYPE r [<!ENTITY a "aaaa">]><r>&a;</r>', "xml"),
        (b'a,b\n"1,2', "csv"),
        (b'{"a": 1', "json"),
    ],
)
def test_other_bodies_are_unreadable(body: bytes, form: Any) -> None:
    with pytest.raises(UnreadableBody):
        parse_body(body, form)


def test_gzip_files_are_unpacked_up_to_the_limit() -> None:
    packed = gzip.compress(b"x" * 1000)
    assert decompress_body(packed, 1000) == b"x" * 1000
    assert decompress_body(b"plain", 1) == b"plain"
    with pytest.raises(OverflowError):
        decompress_body(packed, 999)
    with pytest.raises(UnreadableBody, match="too early"):
        decompress_body(packed[:-8], 1000)
