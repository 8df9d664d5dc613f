"""A feature that older nodes run differently is refused, unless the task may have had it before the upgrade."""

from typing import Any

import pytest

from node.spec.mixed_versions import check_differences
from node.spec.problems import InvalidSpec
from tests.node.spec.test_steps import LOAD, REGISTRY, check_task

API = {"plugin": "http", "url": "https://api.example.org/items"}
CHILD = API | {"url": "https://api.example.org/items/{parent.id}"}
PAGES = {"params": {"p": "{page:0}"}}
SHOP = {"url": "postgresql://me@db/shop", "table": "t"}
DELETING = {"mode": "incremental", "sink": {"connection": "dwh", "table": "t", "key": ["id"], "on_delete": "delete"}}
BY_CURSOR = DELETING | {"incremental": {"field": "id"}}


def list_warnings(task: dict[str, Any], before: dict[str, Any] | None = None) -> list[str]:
    earlier = None if before is None else check_task(LOAD | before).spec
    return check_differences(check_task(LOAD | task).spec, earlier, ["berlin"], REGISTRY)


@pytest.mark.parametrize(
    "task",
    [
        {"source": API},
        {"source": CHILD | PAGES | {"parent": {"url": API["url"]}}},
        {"source": CHILD | {"parent": [{"url": API["url"], **PAGES}]}},
        BY_CURSOR | {"source": SHOP | {"plugin": "sql"}},
    ],
)
def test_only_a_new_use_is_refused(task: dict[str, Any]) -> None:
    for after, before in [(task, None), (task, LOAD), (task | {"name": None, "schedule": "0 3 * * *"}, None)]:
        with pytest.raises(InvalidSpec) as refusal:
            list_warnings(after, before)
        assert "upgrade berlin, or" in str(refusal.value.items)

    assert "upgrade berlin" in str(list_warnings(task | {"priority": 7}, task))
    assert "upgrade berlin" in str(list_warnings(task | {"name": None}))


@pytest.mark.parametrize(
    "task",
    [
        {"source": API | {"next": ""}},
        {"source": API | PAGES},
        BY_CURSOR | {"source": API | PAGES},
        DELETING | {"source": SHOP | {"plugin": "sql"}, "mode": "full"},
        DELETING | {"source": SHOP | {"plugin": "postgresql-changes"}},
    ],
)
def test_a_task_that_all_versions_run_alike_gets_no_warning(task: dict[str, Any]) -> None:
    assert not list_warnings(task)
