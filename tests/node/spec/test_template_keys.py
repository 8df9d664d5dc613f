"""The check of a submit and the queue of a steward agree on which tasks have the same template."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.check import SpecChecker
from node.spec.template_keys import TEMPLATE_OPTIONS, derive_templates
from node.spec.templates import TemplateChecker
from tests.node.spec.test_templates import CONTEXT, HTTP, REGISTRY, make_line


def derive_template(source: dict[str, Any], **more: Any) -> bytes:
    task = {"source": {"plugin": "http", "url": "https://example.org/1", **source}, "sink": [{"plugin": "discard"}]}
    return derive_templates([msgspec.json.encode(task | more)])[0]


def test_plain_options_of_the_source_are_not_part_of_a_template() -> None:
    assert derive_template({}) == derive_template({"url": "https://example.com/2", "params": {"page": 3}})


def test_everything_else_is_part_of_a_template() -> None:
    templates = [
        derive_template({}),
        derive_template({"plugin": "web"}),
        derive_template({"connection": "a"}),
        derive_template({"connection": "b"}),
        derive_template({"placement": {"region": "eu"}}),
        derive_template({"headers": {"X-Key": {"secret": "A"}}}),
        derive_template({"headers": {"X-Key": {"secret": "B"}}}),
        derive_template({}, priority=1),
        derive_template({}, placement={"region": "eu", "nodes": ["a"]}),
        derive_template({}, limits={"rate_key": "a"}),
        derive_template({}, sink=[{"plugin": "discard", "key": ["id"]}]),
        derive_template({}, transform=[{"plugin": "fields", "drop": ["a"]}]),
    ]
    assert len(set(templates)) == len(templates)


@pytest.mark.parametrize("section", sorted(set(TaskSpec.__struct_encode_fields__) - {"source"}))
def test_each_other_section_is_part_of_a_template(section: str) -> None:
    assert derive_template({}, **{section: "a"}) != derive_template({}, **{section: "b"})


@pytest.mark.parametrize("option", TEMPLATE_OPTIONS)
def test_an_option_of_the_template_separates_tasks_in_the_queue_and_in_the_check(option: str) -> None:
    assert derive_template({}) != derive_template({option: "other"})

    checker = TemplateChecker(SpecChecker(REGISTRY, CONTEXT))
    checker.check_in_full(make_line(HTTP))
    assert checker.check_by_template(make_line(HTTP | {"url": "https://example.org/items/2"})) is not None
    assert checker.check_by_template(make_line(HTTP | {option: "other"})) is None
