"""JSON and nested values in every sink: a copy equals its source, and each value differs from all others."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest

from tests.node.features.diff.routes import DATABASES, Route, open_sink
from tests.plugins.databases import ScratchDatabase
from tests.support.typed_tables import Mongo

LAKES = ("delta", "iceberg")
SINKS = (*DATABASES, "parquet", "jsonl", *LAKES)
SCALARS: list[Any] = [1, "1", '"1"', True, "true", "null", "a", '"a"']
OBJECTS: list[Any] = [{"a": 1}, {"a": "1"}, {"a": [1]}, {"a": "[1]"}, {"a": None}, {}]
VALUES = {
    "mixed": [*SCALARS, {"a": 1}, '{"a":1}', [1], "[1]", ["1"], []],
    "objects": OBJECTS,
    "structs": [{"city": "x", "zip": 1}, {"city": "x", "zip": 2}, {"city": "y", "zip": 1}],
    "lists": [["a"], ["a", "b"], ["b", "a"], ['["a"]'], []],
}


def spell_as_text(value: Any) -> str:
    """Return what a lake stores for a value whose type was only inferred. The column is text, so a string is bare."""
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))


def load_values(request: pytest.FixtureRequest, system: str, path: Path, values: list[Any]) -> dict[str, Any]:
    """Create a source whose column `v` has these values, in the order of `_id`."""
    rows = [{"_id": number, "v": value} for number, value in enumerate(values)]
    if system == "mongodb":
        collection = Mongo(request.getfixturevalue("mongodb"))
        collection.insert(rows)
        return collection.plugin
    if system == "jsonl":
        path.with_suffix(".jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        return {"plugin": "jsonl", "path": f"{path.name}.jsonl"}
    database = ScratchDatabase(request.getfixturevalue("postgresql"))
    tuples = ", ".join(f"({row['_id']}, '{json.dumps(row['v'])}')" for row in rows)
    database.run("CREATE TABLE t (_id int PRIMARY KEY, v jsonb)", f"INSERT INTO t VALUES {tuples}")
    return {"plugin": "sql", "url": database.url, "table": "t"}


@pytest.mark.usefixtures("postgresql", "mysql8", "mongodb")
@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("system", ["postgresql", "mongodb", "jsonl"])
@pytest.mark.campaign("*-structs", "postgresql-objects", "mongodb-lists", "jsonl-lists")
async def test_each_value_equals_only_itself(
    request: pytest.FixtureRequest, tmp_path: Path, system: str, kind: str
) -> None:
    pairs = [*itertools.product(VALUES[kind], repeat=2)]
    old = load_values(request, system, tmp_path / "old", [before for before, _ in pairs])
    new = load_values(request, system, tmp_path / "new", [after for _, after in pairs])
    wrong = {}
    for name in SINKS:
        sink = open_sink(request, name, tmp_path / f"to_{name}")
        sink.pop("partition", None)
        await Route(tmp_path, old, sink, ["_id"]).copy()
        result = await Route(tmp_path, new, sink, ["_id"]).compare()
        changed = {difference.key["_id"] for difference in result.differences}
        spell = spell_as_text if name in LAKES and system != "postgresql" else json.dumps
        wrong[name] = [
            (before, after)
            for number, (before, after) in enumerate(pairs)
            if (number in changed) == (spell(before) == spell(after))
        ]
    assert wrong == {name: [] for name in SINKS}
