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


TABLE = {"plugin": "sql", "url": "postgresql://me@db/shop", "table": "t"}
DELETING = {"connection": "dwh", "table": "t", "mode": "upsert", "key": ["id"], "on_delete": "delete"}
NIGHTLY = {"source": TABLE, "sink": DELETING, "mode": "incremental", "incremental": {"field": "n"}}


@pytest.mark.parametrize(
    "change",
    [
        {"source": {"plugin": "sql", "url": "postgresql://me@db/shop", "query": "SELECT * FROM t"}},
        {"source": {"plugin": "http", "url": "https://example.org/t?since={since}"}},
        {"source": {"plugin": "sql", "url": "postgresql://me@db/shop"}, "combine_streams": True},
    ],
)
def test_an_incremental_task_that_cannot_list_keys_is_refused(change: dict[str, Any]) -> None:
    check_task(LOAD | NIGHTLY)
    with pytest.raises(InvalidSpec, match="finds no deleted rows") as refused:
        check_task(LOAD | NIGHTLY | change)
    assert [item.pointer for item in refused.value.items] == ["/sink/on_delete"]
    check_task(LOAD | NIGHTLY | change | {"expect": {"dismiss": "unapplied-deletes"}})
