"""The fields of a spec that decide how its task is queued, and the specs that stay decoded."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.check import SpecChecker
from node.spec.effective import MAX_CACHED_SPECS, cache_checked_spec, decode_spec, derive_templates
from plugins.registry import Registry
from tests.node.spec.test_templates import CONTEXT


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


@pytest.mark.parametrize(
    "more",
    [
        {"priority": 5, "limits": {}},
        {"limits": {"rate": "60/m", "timeout": 3}, "retry": {"delay": "1s"}, "schedule": "every 1h"},
        {"mode": "range", "range": {"to": "2013-04-01", "from": "2013-03-01", "field": "at", "step": "week"}},
        {"source": {"url": "https://example.org", "plugin": "http", "params": {"b": "1", "a": "2"}}},
        {
            "source": {
                "url": "https://example.org",
                "plugin": "http",
                "method": "POST",
                "body": {"a": float("inf")},
            }
        },
    ],
)
def test_a_remembered_spec_is_what_other_nodes_decode(more: dict[str, Any]) -> None:
    task = {
        "source": {"plugin": "csv", "path": "https://example.org/a.csv"},
        "sink": {"plugin": "discard"},
        **more,
    }
    checked = SpecChecker(Registry.from_entry_points(), CONTEXT).check_task_object(task)
    cache_checked_spec(checked.data, checked.spec)
    assert repr(decode_spec(checked.data)) == repr(msgspec.json.decode(checked.data, type=TaskSpec))


def test_only_recent_specs_stay_decoded() -> None:
    oldest, *later = (b'{"source":{"n":%d},"sink":[]}' % number for number in range(MAX_CACHED_SPECS + 1))
    first = decode_spec(oldest)
    assert decode_spec(oldest) is first
    for raw in later:
        decode_spec(raw)
    assert decode_spec(oldest) is not first
