"""The check of a submit and the queue of a steward agree on which tasks have the same shape."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.check import SpecChecker
from node.spec.shape_keys import SHAPE_OPTIONS, derive_shapes
from node.spec.shapes import ShapeChecker
from tests.node.spec.batch_lines import CONTEXT, HTTP, REGISTRY, make_line


def derive_shape(source: dict[str, Any], **more: Any) -> bytes:
    task = {"source": {"plugin": "http", "url": "https://example.org/1", **source}, "sink": [{"plugin": "discard"}]}
    return derive_shapes([msgspec.json.encode(task | more)])[0]


def test_plain_options_of_the_source_are_not_part_of_a_shape() -> None:
    assert derive_shape({}) == derive_shape({"url": "https://example.com/2", "params": {"page": 3}})


def test_everything_else_is_part_of_a_shape() -> None:
    shapes = [
        derive_shape({}),
        derive_shape({"plugin": "web"}),
        derive_shape({"connection": "a"}),
        derive_shape({"connection": "b"}),
        derive_shape({"placement": {"region": "eu"}}),
        derive_shape({"headers": {"X-Key": {"secret": "A"}}}),
        derive_shape({"headers": {"X-Key": {"secret": "B"}}}),
        derive_shape({}, priority=1),
        derive_shape({}, placement={"region": "eu", "nodes": ["a"]}),
        derive_shape({}, limits={"rate_key": "a"}),
        derive_shape({}, sink=[{"plugin": "discard", "key": ["id"]}]),
        derive_shape({}, transform=[{"plugin": "fields", "drop": ["a"]}]),
    ]
    assert len(set(shapes)) == len(shapes)


@pytest.mark.parametrize("section", sorted(set(TaskSpec.__struct_encode_fields__) - {"source"}))
def test_each_other_section_is_part_of_a_shape(section: str) -> None:
    assert derive_shape({}, **{section: "a"}) != derive_shape({}, **{section: "b"})


@pytest.mark.parametrize("option", SHAPE_OPTIONS)
def test_an_option_of_the_shape_separates_tasks_in_the_queue_and_in_the_check(option: str) -> None:
    assert derive_shape({}) != derive_shape({option: "other"})

    checker = ShapeChecker(SpecChecker(REGISTRY, CONTEXT))
    checker.check_in_full(make_line(HTTP))
    assert checker.check_by_shape(make_line(HTTP | {"url": "https://example.org/items/2"})) is not None
    assert checker.check_by_shape(make_line(HTTP | {option: "other"})) is None
