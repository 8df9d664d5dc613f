"""A node refuses the absolute path of a database file, which a connection may also bring."""

import pytest

from node.spec.check import SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.catalog.registry import Registry


@pytest.mark.parametrize("role", ["source", "sink"])
def test_an_absolute_path_is_refused_with_its_field(role: str) -> None:
    task = {side: {"plugin": "sql", "path": f"{side}.db", "table": "orders"} for side in ("source", "sink")}
    task[role]["path"] = "/srv/shop.db"
    context = SpecContext(roots={"default": False}, secrets=frozenset(), nodes=frozenset())

    with pytest.raises(InvalidSpec) as caught:
        SpecChecker(Registry.from_entry_points(), context).check_file(task)
    assert (f"/{role}/path", "lies outside its root") in [(item.pointer, item.message) for item in caught.value.items]
