"""The rules for tasks with `on_delete`."""

from typing import Any

import pytest

from node.spec.problems import InvalidSpec
from tests.node.spec.steps import LOAD, check_task

HIDING = {"plugin": "sql", "url": "postgresql://me@db/shop", "table": "t", "allow_hidden_rows": True}


def build_task(on_delete: str) -> dict[str, Any]:
    return LOAD | {"source": HIDING, "sink": {"connection": "dwh", "table": "t", "key": ["id"], "on_delete": on_delete}}


@pytest.mark.parametrize("on_delete", ["delete", "soft_delete"])
def test_hidden_rows_are_refused_if_the_task_removes_rows(on_delete: str) -> None:
    check_task(build_task("keep"))
    with pytest.raises(InvalidSpec) as refused:
        check_task(build_task(on_delete))
    assert [item.pointer for item in refused.value.items] == ["/source/allow_hidden_rows"]
