"""The specs that stay decoded."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.check import SpecChecker
from node.spec.effective import MAX_CACHED_SPECS, cache_checked_spec, decode_spec
from plugins.catalog.registry import Registry
from tests.node.spec.batch_lines import CONTEXT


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
