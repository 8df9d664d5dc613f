"""A placeholder that nothing fills in is refused at submit."""

from typing import Any

import pytest

from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context

REGISTRY = Registry.from_entry_points()
API = {"plugin": "http", "url": "https://example.org/items"}
TABLE = {"plugin": "sql", "url": "postgresql://me@db/shop", "table": "orders"}
FILES = {"plugin": "csv", "path": "out"}


def check_task(source: dict[str, Any], sink: dict[str, Any]) -> None:
    SpecChecker(REGISTRY, make_spec_context()).check_task_object({"source": source, "sink": sink})


@pytest.mark.parametrize("text", ["${STAGE}", "${stage:-dev}", "$STAGE", "{stage}", "{{ ds }}", "{day:%Y}", "%(env)s"])
@pytest.mark.parametrize(
    ("role", "table", "option", "template"),
    [
        ("sink", FILES, "path", "out/@/rows"),
        ("sink", TABLE, "table", "@"),
        ("source", TABLE, "url", "postgresql://me@db/@"),
        ("source", API, "url", "https://example.org/@/items"),
    ],
)
def test_an_unknown_placeholder_is_refused(
    role: str, table: dict[str, Any], option: str, template: str, text: str
) -> None:
    given = table | {option: text.join(template.rsplit("@", 1))}
    with pytest.raises(InvalidSpec) as refused:
        check_task(**{"source": API, "sink": FILES, role: given})
    assert any(item.pointer == f"/{role}/{option}" and "placeholder" in item.message for item in refused.value.items)


@pytest.mark.parametrize(
    "source", [API | {"params": {"stage": "${STAGE}"}}, {"plugin": "sql", "path": "a.db", "query": "SELECT '${STAGE}'"}]
)
def test_a_variable_in_a_request_is_refused(source: dict[str, Any]) -> None:
    with pytest.raises(InvalidSpec) as refused:
        check_task(source, FILES)
    assert any("${STAGE}" in item.message for item in refused.value.items)


@pytest.mark.parametrize(
    ("source", "sink"),
    [
        (TABLE | {"table": "Order$Lines"}, FILES | {"path": "out/{stream}"}),
        (API | {"url": "https://example.org/$metadata?page={page}&$TOP=5"}, FILES),
        (API | {"url": "https://example.org/graphql?query={items{id}}"}, FILES),
    ],
)
def test_known_placeholders_and_plain_dollars_pass(source: dict[str, Any], sink: dict[str, Any]) -> None:
    check_task(source, sink)
