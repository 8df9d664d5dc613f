"""Every source into every sink: an exact copy is equal, and each planted difference is found and repaired.

The differences are planted in the source after the copy, with its own client. So the test knows them, whatever the sink
makes of the values.
"""

import csv
import datetime as dt
import json
import math
import random
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from collect_node._plugin.copies import RowSelection
from collect_node.plugin import Permanent
from tests.node.features.diff.routes import DATABASES, Route, list_keys, open_sink, summarize
from tests.plugins.databases import open_session
from tests.plugins.key_types import KEY_TYPES, SETUP
from tests.support.typed_tables import Rows, System, generate_rows, open_system, to_sql_value

SYSTEMS = (*DATABASES, "parquet", "csv", "jsonl")
BASE = {
    "big": 2**62,
    "flag": True,
    "ratio": 0.1,
    "price": Decimal("1.50"),
    "exact": Decimal("12345678901234567890.1234567890"),
    "name": "a",
    "data": b"a",
    "day": dt.date(2024, 1, 31),
    "seen": dt.datetime(2024, 1, 31, 10),  # noqa: DTZ001
    "doc": {"a": [1, 2], "b": "1"},
}
CHANGES: list[dict[str, Any]] = [
    {"big": 2**62 + 1},
    {"flag": False},
    {"ratio": math.nextafter(0.1, 1)},
    {"price": Decimal("1.51")},
    {"exact": Decimal("12345678901234567890.1234567891")},
    *({"name": text} for text in ("A", "a ", "á", "")),
    {"data": b"a\0"},
    {"day": dt.date(2024, 2, 1)},
    {"seen": dt.datetime(2024, 1, 31, 10, 0, 0, 1000)},  # noqa: DTZ001
    {"doc": {"a": [2, 1], "b": "1"}},
    {"doc": {"a": [1, 2], "b": 1}},
    *({name: None} for name in BASE),
    {"big": 0, "name": "b"},
]


class TextFile(System):
    def __init__(self, path: Path) -> None:
        self.path, self.plugin = path, {"plugin": path.suffix[1:], "path": path.name}

    def load(self, rows: Rows) -> None:
        rows = [
            row | {"data": row["data"] and row["data"].hex()} if row["data"] else row | {"data": None} for row in rows
        ]
        with self.path.open("w", newline="", encoding="utf-8") as file:
            if self.path.suffix == ".jsonl":
                file.writelines(json.dumps(row, default=str) + "\n" for row in rows)
            else:
                csv.writer(file).writerows([rows[0], *(map(to_sql_value, row.values()) for row in rows)])


def load_source(request: pytest.FixtureRequest, system: str, path: Path, rows: Rows) -> dict[str, Any]:
    is_text = system in ("csv", "jsonl")
    source = TextFile(path.with_suffix(f".{system}")) if is_text else open_system(request, system, path)
    source.load(rows)
    return source.plugin


@pytest.mark.usefixtures("postgresql", "mysql8", "mongodb")
@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.campaign("csv", "sqlite", "mongodb", "jsonl", "mysql")
async def test_planted_differences_are_found(request: pytest.FixtureRequest, tmp_path: Path, system: str) -> None:
    rows = generate_rows(random.Random(system))[550:]
    before = [*rows, *({"id": 2000 + at} | BASE for at in range(len(CHANGES))), {"id": 3000} | BASE]
    after = [*rows, *({"id": 2000 + at} | BASE | change for at, change in enumerate(CHANGES)), {"id": 3001} | BASE]
    planted: set[tuple[Any, ...]] = {("changed", 2000 + at, *change) for at, change in enumerate(CHANGES)}
    planted |= {("extra", 3000), ("missing", 3001)}
    old, new = (load_source(request, system, tmp_path / at, data) for at, data in (("old", before), ("new", after)))
    key = ["_id" if system == "mongodb" else "id"]
    for name in SYSTEMS:
        sink = open_sink(request, name, tmp_path / f"to_{name}")
        await (route := Route(tmp_path, old, sink, key)).copy()
        result = await route.compare()
        assert (summarize(result), result.is_equal, result.stored_rows) == (set(), True, len(before)), name
        assert (await Route(tmp_path, old, sink, ()).compare()).is_equal, name

        result = await (route := Route(tmp_path, new, sink, key)).compare()
        assert summarize(result) == planted, name
        assert summarize(await route.compare(RowSelection(keys=list_keys(result)))) == planted, name
        assert summarize(await route.compare(RowSelection(above=2000, up_to=3000))) == {
            row for row in planted if 2000 < row[1] <= 3000
        }, name
        keyless = await Route(tmp_path, new, sink, ()).compare()
        assert keyless.counts == dict.fromkeys(("missing", "extra"), len(CHANGES) + 1), name

        if name in DATABASES:
            assert len(await route.repair(result)) == len(planted), name
            assert summarize(await route.compare()) == set(), name
        else:
            with pytest.raises(Permanent, match="--full-refresh"):
                await route.repair(result)


@pytest.mark.usefixtures("postgresql", "mysql8", "mariadb", "mongodb")
@pytest.mark.parametrize("server", KEY_TYPES)
@pytest.mark.campaign("mariadb")
async def test_extreme_values_raise_no_false_alarm(request: pytest.FixtureRequest, tmp_path: Path, server: str) -> None:
    """Each row has one value of one type. Only the rows that a sink has refused may differ."""
    declared = {name.partition(" --")[0]: values for name, values in KEY_TYPES[server].items()}
    cells = [(column, value) for column, values in enumerate(declared.values()) for value in values]
    with open_session(request, server, tmp_path) as session:
        columns = ", ".join(f"c{column} {name} NULL" for column, name in enumerate(declared))
        for statement in (*SETUP.get(server, ()), f"CREATE TABLE t (id bigint PRIMARY KEY, {columns})"):
            session.run(statement)
        for number, (column, value) in enumerate(cells):
            session.run(f"INSERT INTO t (id, c{column}) VALUES ({number}, {value})")
        source = {"plugin": "sql", "table": "t", "url": session.url}
    for name in SYSTEMS:
        sink = open_sink(request, name, tmp_path / f"to_{name}")
        sink.pop("partition", None)
        await (route := Route(tmp_path, source, sink)).copy()
        assert summarize(await route.compare()) == {("missing", row["id"]) for row in route.refused}, name
