"""A lake table that another program has created keeps its definition, and the values of its other columns."""

import random
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table import StaticTable

from collect_node.plugin import Permanent, Record, RecordsRefused, build_schema
from plugins.lakes import merging
from tests.plugins.lakes.formats import FORMATS, Lake

UPSERT: dict[str, Any] = {"mode": "upsert", "key": ["id"]}


class UserTable:
    """The table `t`, as the library of its format writes and reads it."""

    def __init__(self, kind: str, root: Path) -> None:
        self.lake = Lake(FORMATS[kind], root)
        self._folder = root / "t"
        self._options = {} if kind == "delta" else {"catalog": {"url": "sqlite:catalog.db"}}

    def create(self, rows: pa.Table) -> None:
        if not self._options:
            write_deltalake(self._folder, rows)
            return
        with SqlCatalog("default", uri=f"sqlite:///{self.lake.root}/catalog.db") as catalog:
            catalog.create_namespace("default")
            catalog.create_table("default.t", rows.schema, location=str(self._folder)).append(rows)

    def read(self) -> pa.Table:
        if not self._options:
            return pa.table(DeltaTable(self._folder).scan().read_all())
        return StaticTable.from_metadata(str(max(self._folder.glob("metadata/*.json")))).scan().to_arrow()

    def read_rows(self) -> list[tuple[Any, ...]]:
        return sorted((tuple(row.values()) for row in self.read().to_pylist()), key=lambda row: row[0])

    async def load(self, *commits: list[Record], **run: Any) -> None:
        await self.lake.load(*commits, options=self._options, **run)


@pytest.fixture(params=FORMATS)
def table(request: pytest.FixtureRequest, tmp_path: Path) -> UserTable:
    return UserTable(request.param, tmp_path)


@pytest.mark.costly
async def test_an_upsert_keeps_the_other_columns(table: UserTable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "MAX_KEYS", 7)
    chance = random.Random(1)
    wanted: dict[int, tuple[Any, ...]] = {number: (number, 0, f"memo {number}") for number in range(20)}
    table.create(pa.table([*zip(*wanted.values(), strict=True)], ["id", "v", "memo"]))
    for _ in range(3):
        commits = [[{"id": chance.randrange(30), "v": chance.randrange(99)} for _ in range(6)] for _ in range(3)]
        await table.load(*commits, **UPSERT)
        for record in (record for commit in commits for record in commit):
            wanted[record["id"]] = record["id"], record["v"], wanted.get(record["id"], [None])[-1]
        assert table.read_rows() == sorted(wanted.values())
    await table.load([{"id": 0}], **UPSERT)
    assert table.read_rows()[0] == (0, None, "memo 0")


@pytest.mark.costly
async def test_an_upsert_does_not_choose_between_two_rows(table: UserTable) -> None:
    table.create(pa.table({"id": [1, 1], "memo": ["a", "b"]}))
    with pytest.raises(Permanent, match="several rows with id = 1"):
        await table.load([{"id": 1}], **UPSERT)
    assert len(table.read_rows()) == 2


@pytest.mark.costly
async def test_values_are_converted_to_the_types_of_the_table(table: UserTable) -> None:
    table.create(pa.table({"id": [1], "n": pa.array([5], pa.int32()), "price": [Decimal("0.50")]}))
    schema = table.read().schema
    await table.load([{"id": 2, "n": 6, "price": "0.25"}], schema=build_schema(id="int64", n="int64", price="text"))
    for misfit in ({"n": 1.5}, {"n": 2**40}, {"price": "oops"}, {"price": 0.125}):
        with pytest.raises(RecordsRefused, match="change the column"):
            await table.load([{"id": 3, **misfit}])
    assert table.read_rows() == [(1, 5, Decimal("0.50")), (2, 6, Decimal("0.25"))]
    assert table.read().schema == schema


@pytest.mark.costly
async def test_a_replace_changes_only_the_columns_of_the_sink(table: UserTable) -> None:
    schema = pa.schema([pa.field("id", pa.int32(), nullable=False), ("memo", pa.int64())])
    table.create(schema.empty_table())
    for generation, value in enumerate([5, "text"]):
        await table.load([{"added": value, "id": 1}], mode="replace", replaces=True, generation=generation)
        assert table.read_rows() == [(1, None, value)]
        assert table.read().schema.remove(2) == schema


async def test_a_full_run_keeps_a_column_that_the_user_has_added(tmp_path: Path) -> None:
    lake = Lake(FORMATS["delta"], tmp_path)
    run: dict[str, Any] = {"replaces": True, "options": {"on_delete": "delete"}, **UPSERT}
    await lake.load([{"id": 1, "v": 1}, {"id": 2, "v": 1}], **run)
    rows = pa.table({"id": [1, 2], "v": [1, 1], "memo": ["a", "b"]})
    write_deltalake(tmp_path / "t", rows, mode="overwrite", schema_mode="merge")
    await lake.load([{"id": 2, "v": 1.5}, {"id": 3, "v": 2}], **run)
    assert lake.read_rows() == [{"id": 2, "v": 1.5, "memo": "b"}, {"id": 3, "v": 2, "memo": None}]


async def test_a_row_stays_in_a_partition_that_the_source_lacks(tmp_path: Path) -> None:
    write_deltalake(tmp_path / "t", pa.table({"id": [1, 2], "v": [0, 0], "part": ["a", "b"]}), partition_by=["part"])
    lake = Lake(FORMATS["delta"], tmp_path)
    await lake.load([{"id": number, "v": 1} for number in (1, 2, 3)], **UPSERT)
    assert lake.read_rows("t", "id", "v", "part") == [
        {"id": number, "v": 1, "part": part} for number, part in ((1, "a"), (2, "b"), (3, None))
    ]


async def test_two_fields_never_become_one_column(table: UserTable) -> None:
    await table.load([{"id": 1, "userId": 1}])
    with pytest.raises(Permanent, match="'userid' and 'userId' differ only in upper and lower case"):
        await table.load([{"id": 2, "userid": 2}, {"id": 3, "userId": 3}])
