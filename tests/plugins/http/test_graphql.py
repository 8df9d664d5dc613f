"""The errors that GraphQL reports beside its data fail the page. Ordinary fields named `errors` do not."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from collect_node.plugin import Permanent, Retryable
from tests.plugins.http_server import FakeApi, respond_with, serve_api

ORDERS = [{"id": 1, "margin": 7}, {"id": 2, "margin": None}]
DATA = {"orders": ORDERS}
DOWN = {"message": "pricing is down", "path": ["orders", 1, "margin"]}
QUERY: dict[str, Any] = {"method": "POST", "body": {"query": "query { orders { id margin } }"}}
ACCEPT = [{"when": "errors", "action": "accept"}]


@pytest.fixture
async def api() -> AsyncIterator[FakeApi]:
    async with serve_api() as server:
        yield server


def serve_document(api: FakeApi, document: Any) -> None:
    api.handler = respond_with(lambda: web.json_response(document))


@pytest.mark.parametrize(
    ("document", "options"),
    [
        ({"data": DATA, "errors": [DOWN]}, {}),
        ({"data": {**DATA, "long": "x" * 5000}, "errors": [{"message": "pricing is down"}], "extensions": {}}, {}),
        ({"data": DATA, "errors": [DOWN], "account_id": 5}, {}),
        ({"data": DATA, "errors": [{"message": "pricing is down: quota"}]}, {}),
        ({"data": DATA, "errors": ["pricing is down"], "status": 200}, QUERY),
        ({"data": DATA, "errors": [DOWN]}, {"next": ""}),
        ({"data": DATA, "errors": [DOWN]}, {"records": "data"}),
        ({"data": DATA, "errors": [DOWN]}, {"records": "data.orders[].{id: id}"}),
        ({"data": {"order": ORDERS[1]}, "errors": [DOWN]}, {"records": ""}),
        ({"data": DATA, "errors": [DOWN]}, {"response_actions": [{"when": "errors[0].code", "action": "accept"}]}),
        ({"data": {"orders": None}, "errors": [DOWN]}, {"response_actions": ACCEPT}),
        ({"errors": [DOWN]}, {**QUERY, "records": ""}),
        ([{"data": DATA, "errors": [DOWN]}], {**QUERY, "body": [QUERY["body"]], "records": "[].data.orders[]"}),
    ],
)
async def test_errors_fail_the_page_with_the_words_of_the_server(api: FakeApi, document: Any, options: Any) -> None:
    serve_document(api, document)
    with pytest.raises(Permanent, match=r"reports 1 error: .*pricing is down"):
        await api.collect_batches(**{"records": "data.orders", **options})


async def test_a_rule_accepts_the_errors(api: FakeApi) -> None:
    serve_document(api, {"data": DATA, "errors": [DOWN]})
    with pytest.raises(Permanent, match=r'orders\.1\.margin.*when = "errors", action = "accept"'):
        await api.collect_batches(records="data.orders")
    (batch,) = await api.collect_batches(records="data.orders", response_actions=ACCEPT)
    assert (batch.records, api.warnings) == (ORDERS, [])

    serve_document(api, {"data": {"orders": []}, "errors": [DOWN]})
    assert await api.collect_ids(records="data.orders", response_actions=ACCEPT) == []


async def test_a_rate_limit_without_rows_is_waited_for(api: FakeApi) -> None:
    serve_document(api, {"errors": [{"message": "Slow down", "extensions": {"code": "THROTTLED"}}]})
    with pytest.raises(Retryable, match="Slow down"):
        await api.collect_batches(records="data.orders", **QUERY)


async def test_the_error_shows_no_credential(api: FakeApi) -> None:
    serve_document(api, {"data": DATA, "errors": [{"message": "canary-12345 may not see margin"}]})
    with pytest.raises(Permanent, match="may not see") as failure:
        await api.collect_batches(records="data.orders", params={"api_key": "canary-12345"})
    assert "canary" not in str(failure.value)


@pytest.mark.parametrize(
    ("document", "options"),
    [
        ({"data": DATA, "errors": []}, {**QUERY, "records": "data.orders"}),
        ({"data": DATA, "errors": None}, {**QUERY, "records": "data.orders"}),
        ({"data": {**DATA, "errors": [DOWN]}}, {**QUERY, "records": "data.orders"}),
        ({"data": {"orders": [{"id": 1, "errors": [DOWN]}]}}, {**QUERY, "records": "data.orders"}),
        ([{"id": 1, "data": DATA, "errors": [DOWN]}], {}),
        ({"id": 1, "data": DATA, "errors": [DOWN]}, {"records": "@"}),
        ({"data": DATA, "errors": 3}, {"records": "data.orders"}),
        ({"data": ORDERS, "errors": [{"line": 3, "message": "an earlier import failed"}]}, {"records": "data"}),
        ({"orders": ORDERS, "errors": [{"message": "an earlier import failed"}]}, {"records": "orders"}),
        ({"data": DATA, "errors": [DOWN]}, {"records": "errors"}),
    ],
)
async def test_an_ordinary_field_named_errors_is_data(api: FakeApi, document: Any, options: Any) -> None:
    serve_document(api, document)
    (batch,) = await api.collect_batches(**options)
    assert batch.records
    assert api.warnings == []
