"""The warning of an edit that takes tables away from sites."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from node.spec.leftovers import REMOVED_TABLES, list_leftover_warnings
from plugins.catalog.registry import Registry

SOURCE = {"plugin": "postgresql-changes", "url": "postgresql://db/shop", "tables": ["a", "b"]}
SPEC = {"source": SOURCE, "sink": [{"plugin": "sql", "path": "copy.db", "table": "{stream}"}], "sites": {}}


@pytest.mark.parametrize(
    ("edit", "warns"),
    [
        ({"source": {**SOURCE, "tables": ["a"]}}, True),
        ({"source": {**SOURCE, "exclude": ["a"]}}, True),
        ({"streams": {"a": {"skip": True}}}, True),
        ({"source": {**SOURCE, "tables": ["a", "b", "c"]}}, False),
    ],
)
def test_removing_a_table_says_that_sites_may_still_deliver_it(edit: dict[str, Any], *, warns: bool) -> None:
    before = msgspec.convert(SPEC, TaskSpec)
    after = msgspec.convert(SPEC | edit, TaskSpec)
    assert list_leftover_warnings(before, after, Registry.from_entry_points()) == [REMOVED_TABLES] * warns
