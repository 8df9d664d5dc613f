"""A task that older nodes run differently gets a warning, but only while there are some."""

from typing import Any

import pytest

from tests.node.spec.test_steps import LOAD, check_task

API = {"plugin": "http", "url": "https://api.example.org/items"}
SHOP = {"url": "postgresql://me@db/shop", "table": "t"}
DELETING = {"mode": "incremental", "sink": {"connection": "dwh", "table": "t", "key": ["id"], "on_delete": "delete"}}


@pytest.mark.parametrize(
    ("task", "differs"),
    [
        ({"source": API}, True),
        ({"source": API | {"next": ""}}, False),
        ({"source": API | {"params": {"p": "{page:0}"}}}, False),
        (DELETING | {"source": SHOP | {"plugin": "sql"}, "incremental": {"field": "id"}}, True),
        (DELETING | {"source": SHOP | {"plugin": "sql"}, "mode": "full"}, False),
        (DELETING | {"source": SHOP | {"plugin": "postgresql-changes"}}, False),
    ],
)
def test_an_outdated_node_is_named(task: dict[str, Any], *, differs: bool) -> None:
    assert ("upgrade berlin" in str(check_task(LOAD | task, outdated_nodes=["berlin"]).hints)) == differs
    assert "upgrade" not in str(check_task(LOAD | task).hints)
