"""The parts of URLs that are masked when a task or a message is shown, and those that stay visible."""

from typing import Any

import pytest

from node.services.audit.journal import diff_for_audit
from node.spec.endpoints import describe_endpoint, describe_sink
from node.spec.plain_requests import split_request
from plugins.shared.options.url_masks import find_masks, mask_document

HOOK = "https://chat.example/services/T01/s3cret"
MASKED_HOOK = "https://chat.example/***"


@pytest.mark.parametrize(
    ("task", "shown"),
    [
        ({"sink": [{"plugin": "http", "url": HOOK}]}, {"sink": [{"plugin": "http", "url": MASKED_HOOK}]}),
        ({"sink": {"plugin": "http", "url": "T01/s3cret"}}, {"sink": {"plugin": "http", "url": "***"}}),
        ({"source": {"url": "items?api_key=s3cret&page=2"}}, {"source": {"url": "items?api_key=***&page=2"}}),
        ({"source": {"path": "a.csv?sv=1&sig=s3cret%3D"}}, {"source": {"path": "a.csv?sv=1&sig=***"}}),
        ({"source": {"url": "a?auth%5Btoken%5D=s3cret"}}, {"source": {"url": "a?auth%5Btoken%5D=***"}}),
        ({"source": {"parent": [{"params": {"token": 7}}]}}, {"source": {"parent": [{"params": {"token": "***"}}]}}),
        ({"source": {"url": "amqp://me:s3cret@host/"}}, {"source": {"url": "amqp://me:***@host/"}}),
    ],
)
def test_each_mask_in_a_task_is_recognized(task: Any, shown: Any) -> None:
    assert mask_document(task) == shown
    assert list(find_masks(shown))
    assert not list(find_masks(task))


@pytest.mark.parametrize(
    "value",
    [
        {"source": {"plugin": "http", "url": "https://api.example/v1/orders?page_token=abc&sort_key=id&q=***"}},
        {"source": {"params": {"token": {"secret": "TOKEN"}, "key": "{parent.key}", "code": "DE", "q": "***"}}},
        {"sink": [{"plugin": "http", "url": {"secret": "HOOK"}}, {"plugin": "http", "url": "https://chat.example/"}]},
        {"sink": [{"plugin": "iceberg", "url": "https://catalog.example/api"}]},
        {"reason": "source http: POST https://api.example/graphql: 500"},
        {"record": {"link": "https://shop.example/?token=abc"}},
    ],
)
def test_harmless_values_are_neither_masked_nor_refused(value: Any) -> None:
    assert mask_document(value) == value
    assert not list(find_masks(value))


@pytest.mark.parametrize(
    "stored",
    [
        {"reason": f"sink http: POST {HOOK}: 404 Not Found: Cannot POST /services/T01/s3cret"},
        {"step": "sink http", "reason": f"POST {HOOK}: 400 Bad Request"},
        {"part": "sink.url", "value": HOOK},
        {"action": "set sink", "value": [{"plugin": "http", "url": HOOK}]},
        {"part": "source.params.token", "value": "s3cret"},
    ],
)
def test_stored_errors_and_lost_edits_are_masked(stored: Any) -> None:
    assert "s3cret" not in str(mask_document(stored))


def test_lists_and_the_audit_log_have_the_path_of_a_source_but_not_of_a_webhook() -> None:
    table = {"plugin": "http", "url": HOOK}
    assert describe_sink(table).place == "chat.example/***"
    assert describe_endpoint(table).place == "chat.example/services/T01/s3cret"
    assert describe_endpoint({"plugin": "csv", "connection": "c", "path": "a.csv?sig=x"}).objects == "a.csv?sig=***"
    changes = diff_for_audit(None, {"source": table, "sink": [table]})
    assert (changes["/source/url"][1], changes["/sink/0/url"][1]) == (HOOK, MASKED_HOOK)


def test_a_masked_parameter_does_not_share_the_check_of_another_task() -> None:
    real, masked = (split_request({"url": HOOK, "params": {"token": value}}) for value in ("s3cret", "***"))
    assert real
    assert masked
    assert real.key != masked.key
