"""The option `parent` of an API may be one request or a list of them. A health check must consider each."""

from typing import Any

import pytest

from collect_node.schema.spec import TaskSpec
from node.core.scheduling.health_checks import can_repeat_request
from node.execution.jobs.health_check import build_check_source

API = {"plugin": "http", "url": "https://example.org/projects/{parent.id}/issues"}
GET = {"url": "https://example.org/projects"}
POST = GET | {"method": "POST"}


@pytest.mark.parametrize(
    ("parent", "may_repeat"), [(GET, True), ([GET, GET], True), (POST, False), ([GET, POST], False)]
)
def test_the_post_of_a_parent_is_never_repeated(parent: Any, *, may_repeat: bool) -> None:
    spec = TaskSpec(source=API | {"parent": parent}, sink=[{"plugin": "discard"}])
    assert can_repeat_request(spec) == may_repeat


def test_no_parent_is_read_from_the_cache() -> None:
    cached = GET | {"cache": 60}
    assert build_check_source(API | {"parent": cached})["parent"] == GET
    assert build_check_source(API | {"parent": [cached, cached]})["parent"] == [GET, GET]
