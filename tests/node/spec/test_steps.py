"""The checks of a task of steps alone, and of a manual schedule."""

import json
from typing import Any

import pytest

from collect_node.schema.connections import ConnectionInfo
from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from tests.node.fake_plugins import make_spec_context
from tests.node.spec.steps import LOAD, REGISTRY, check_task

STEPS = {"steps": [{"connection": "dwh", "sql": "ANALYZE"}]}
MANUAL = LOAD | {"schedule": "manual"}


def test_only_the_steps_are_stored_and_their_address_cannot_be_forged() -> None:
    data = check_task(STEPS).data
    stored = json.loads(data)
    assert list(stored) == ["steps"]
    stored["steps"][0]["database"]["url"] = "postgresql://me@elsewhere/dwh"
    assert check_task(stored).data == data


@pytest.mark.parametrize(
    ("task", "pointers"),
    [
        ({"steps": []}, ["/sink", "/source"]),
        ({"steps": [{"sql": "ANALYZE"}]}, ["/steps/0/connection"]),
        ({"steps": [{"sql": "ANALYZE", "timeot": 1}]}, ["/steps/0/timeot"]),
        (STEPS | {"tenant": "other"}, ["/steps/0/connection"]),
        (STEPS | {"sites": {}, "expect": {"records": 1}}, ["/expect/records", "/sites"]),
        (STEPS | LOAD, ["/steps/0/connection"]),
        (LOAD | {"steps": [{"sql": "ANALYZE", "database": {"path": "other.db"}}]}, ["/steps/0/database"]),
        (MANUAL | {"after": ["orders"], "spread": "1m"}, ["/after", "/spread"]),
    ],
)
def test_a_mistake_is_refused_at_its_field(task: dict[str, Any], pointers: list[str]) -> None:
    with pytest.raises(InvalidSpec) as refused:
        check_task(task)
    assert sorted(item.pointer for item in refused.value.items) == pointers


def test_a_database_file_must_lie_in_its_root() -> None:
    def check_url(url: str) -> None:
        info = ConnectionInfo(name="dwh", tenant="default", url=url, plugin="sql", allow_sql=True)
        checker = SpecChecker(REGISTRY, make_spec_context(connections={"dwh@default": info}))
        checker.check_line(json.dumps(STEPS).encode())

    check_url("sqlite:dwh.db")
    with pytest.raises(InvalidSpec) as refused:
        check_url("sqlite:/srv/dwh.db")
    assert [item.message for item in refused.value.items] == ["the file of the connection dwh lies outside its root"]
