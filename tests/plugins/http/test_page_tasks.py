"""Which sources differ only in their page or offset. `N` stands for the number in which they differ."""

import json

import pytest

from plugins.http.page_tasks import PageTaskDetector


def find_problem(options: str) -> str | None:
    detector = PageTaskDetector()
    for number in "123":
        detector.add_source({"plugin": "http", "url": "/items", **json.loads(options.replace("N", number))})
    return detector.problem


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ('{"url": "/items?page=N&per_page=50"}', "page"),
        ('{"url": "/items?limit=10&offset=N0"}', "offset"),
        ('{"url": "/items?page%5Bnumber%5D=N"}', "page[number]"),
        ('{"url": "/items?$skip=N00"}', "$skip"),
        ('{"url": "/items?start=N00"}', "start"),
        ('{"url": "/items/page/N/"}', "page"),
        ('{"params": {"page": N}, "add_fields": {"part": N}}', "page"),
        ('{"params": {"startAt": "N0"}}', "startAt"),
        ('{"body": {"variables": {"page": N, "offset": N0}}}', "offset"),
        ('{"body": {"query": "{ items(page: N) { id } }"}}', "page"),
    ],
)
def test_the_refusal_names_the_parameter(options: str, name: str) -> None:
    assert repr(name) in str(find_problem(options))


@pytest.mark.parametrize(
    "options",
    [
        '{"url": "/items?page=1"}',
        '{"url": "/items/N?page=1"}',
        '{"url": "/items?shop=N&page=N"}',
        '{"url": "/items?page=N", "connection": "shopN"}',
        '{"url": "/items?id=N"}',
        '{"url": "/items?page_id=N"}',
        '{"url": "/items?per_page=N"}',
        '{"url": "/wiki/page/N"}',
        '{"url": "/items?start=202N"}',
        '{"url": "/items?start=202N-01-01"}',
        '{"url": "/items?start=170000000N"}',
        '{"url": "/items?page=N", "next": ""}',
        '{"url": "/items?page=N", "next": "links.next"}',
        '{"url": "/items?page={page:N}"}',
        '{"url": "/items?page=N&offset={offset}"}',
        '{"url": "/items?page=N", "plugin": "crawl"}',
    ],
)
def test_other_differences_and_stated_paging_are_no_problem(options: str) -> None:
    assert find_problem(options) is None
