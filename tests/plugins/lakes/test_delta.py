"""Delta Lake next to the package deltalake: its tables, its commits and its clean-up."""

import datetime as dt
import json
import shutil
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake

from collect_node._data.values import to_json_value
from collect_node.plugin import Permanent, RecordsRefused, build_schema
from collect_node.plugin.testing import TASK_ID, FolderRoots, check_failure, check_source
from plugins.delta import table as delta_table
from plugins.delta.plugin import DeltaSource, DeltaSourceOptions
from plugins.files.stores.bucket import build_storage_options
from tests.plugins.buckets import Container, Files
from tests.plugins.lakes.delta_tables import write_deletion_vector, write_table_by_hand
from tests.plugins.lakes.formats import FORMATS, Lake


@pytest.fixture
def lake(tmp_path: Path) -> Lake:
    return Lake(FORMATS["delta"], tmp_path)


async def read_table(lake: Lake, **options: Any) -> list[Any]:
    given = msgspec.convert({"path": "t"} | options, DeltaSourceOptions)
    records = await check_source(DeltaSource, given, roots=FolderRoots(lake.root), sizes=(2,))
    return sorted(records, key=lambda record: record["id"])


@pytest.mark.parametrize("server", ["s3", "azurite"])
@pytest.mark.slow
@pytest.mark.campaign("*azurite*")
async def test_a_table_in_a_remote_store(lake: Lake, request: pytest.FixtureRequest, server: str) -> None:
    place = (Files if server == "s3" else Container)(request.getfixturevalue(server))
    location = {"path": f"{place.base}/a table", **msgspec.to_builtins(place.options)}
    options = {**location, "partition": ["v"], "compact_files": 2, "retention_days": 0}
    for run in range(3):
        records = [{"id": 0, "v": str(run)}, {"id": run + 1, "v": "a/b"}]
        await lake.load(records, mode="upsert", key=["id"], options=options)
    wanted = [{"id": 0, "v": "2"}, *({"id": number, "v": "a/b"} for number in (1, 2, 3))]
    storage = build_storage_options(next(iter(place.options.values())), gateway="")
    stored = DeltaTable(f"{place.base}/a%20table", storage_options=storage).scan().read_all()
    assert sorted(pa.table(stored).to_pylist(), key=lambda row: row["id"]) == wanted
    assert await read_table(lake, **location) == wanted


@pytest.mark.costly
async def test_the_marker_outlives_other_writers_and_their_clean_up(lake: Lake, monkeypatch: Any) -> None:
    monkeypatch.setattr(delta_table, "CHECKPOINT_INTERVAL", 2)
    for number in range(3):
        await lake.load([{"id": number}])
    assert (lake.root / "t/_delta_log/_last_checkpoint").exists()
    write_deltalake(table := DeltaTable(lake.root / "t"), pa.table({"id": [3]}), mode="append")
    table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    table.optimize.compact()
    table.vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    table.create_checkpoint()
    table.cleanup_metadata()
    assert not (lake.root / f"t/_delta_log/{0:020d}.json").exists()
    assert await (await lake.create_sink()).verify_published(TASK_ID, accept=False) == ""
    await lake.load([{"id": 4}])
    assert lake.read_rows() == [{"id": number} for number in range(5)]


@pytest.mark.parametrize("column", ["text", "day", "at", "price", "flag"])
async def test_a_partitioned_table_of_another_program_is_read(lake: Lake, column: str) -> None:
    at = dt.datetime(2024, 1, 31, 10, 0, 0, 5, tzinfo=dt.UTC)
    first = {"id": 1, "text": "a %20/é", "day": at.date(), "at": at, "price": Decimal("1.50"), "flag": True}
    rows = [first, {**dict.fromkeys(first), "id": 2}]
    write_deltalake(lake.root / "t", pa.Table.from_pylist(rows), partition_by=[column])
    assert await read_table(lake) == to_json_value(rows)


@pytest.mark.costly
async def test_rows_are_upserted_into_a_table_of_another_program(lake: Lake) -> None:
    schema = pa.schema([pa.field("id", pa.int64(), nullable=False), ("Group", pa.string()), ("v", pa.int64())])
    write_deltalake(lake.root / "t", pa.table([[1, 2, 3], ["a b%"] * 3, [0] * 3], schema), partition_by=["Group"])
    await lake.load([{"id": 1, "group": "c", "v": 1, "new": True}], mode="upsert", key=["id"], replaces=True)
    assert [[*row.values()] for row in lake.read_rows("t", "id", "Group", "v", "new")] == [
        [1, "c", 1, True],
        [2, "a b%", 0, None],
        [3, "a b%", 0, None],
    ]
    for record, reason in (({"group": "c"}, "NOT NULL"), ({"id": 4, "group": ""}, "empty partition value")):
        with pytest.raises(RecordsRefused, match=reason):
            await lake.load([record])
    DeltaTable(lake.root / "t").alter.add_constraint({"positive": "v >= 0"})
    with pytest.raises(Permanent, match="it has constraints"):
        await lake.load([{"id": 5, "v": -1}])


@pytest.mark.costly
async def test_deletion_vectors_and_column_mapping_are_read(lake: Lake) -> None:
    """The inline vector is the example of the protocol, in the format of today. It deletes the rows 3, 4, 7, ..."""
    write_deltalake(lake.root / "t", pa.table({"col-1": range(40)}))
    log = lake.root / f"t/_delta_log/{0:020d}.json"
    actions = {kind: action for line in log.read_text().splitlines() for kind, action in json.loads(line).items()}
    features = ["columnMapping", "deletionVectors"]
    actions["protocol"] = {"minReaderVersion": 3, "minWriterVersion": 7}
    actions["protocol"] |= {"readerFeatures": features, "writerFeatures": features}
    mapping = {"delta.columnMapping.id": 1, "delta.columnMapping.physicalName": "col-1"}
    fields = [{"name": "id", "type": "long", "nullable": True, "metadata": mapping}]
    actions["metaData"]["schemaString"] = json.dumps({"type": "struct", "fields": fields})
    actions["metaData"]["configuration"] = {"delta.columnMapping.mode": "name", "delta.columnMapping.maxColumnId": "1"}
    vector = {"storageType": "i", "pathOrInlineDv": "^Bg9^0rr910000000000iXQKl0rr91000f55c8Xg0@@D72lkbi5=-{L"}
    actions["add"]["deletionVector"] = vector | {"sizeInBytes": 44, "cardinality": 6}
    log.write_text("".join(json.dumps({kind: action}) + "\n" for kind, action in actions.items()))
    assert await read_table(lake) == [{"id": at} for at in range(40) if at not in (3, 4, 7, 11, 18, 29)]
    with pytest.raises(Permanent, match="column mapping"):
        await lake.load([{"id": 50}])


def map_column(name: str, number: int, kind: Any = "long") -> dict[str, Any]:
    mapping = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": f"col-{number}"}
    return {"name": name, "type": kind, "metadata": mapping}


def build_rows(columns: dict[str, tuple[int, list[int]]]) -> pa.Table:
    """`columns`: the field id and the values of each."""
    fields = [pa.field(name, pa.int64(), metadata={"PARQUET:field_id": str(columns[name][0])}) for name in columns]
    return pa.table([values for _, values in columns.values()], schema=pa.schema(fields))


@pytest.mark.costly
@pytest.mark.parametrize(
    "server", ["folder", *(pytest.param(name, marks=pytest.mark.slow) for name in ("s3", "azurite"))]
)
async def test_files_with_one_name_keep_their_own_deletion_vectors(
    lake: Lake, request: pytest.FixtureRequest, server: str
) -> None:
    folder = lake.root / "t"
    files = {}
    for row, name in enumerate(["p=a/0.parquet", "p=b c/0.parquet", "x/p=a/0.parquet", "0.parquet"]):
        keys = {"partitionValues": {"p": name}, "deletionVector": write_deletion_vector(folder, row)}
        files[name] = pa.table({"id": range(4 * row, 4 * row + 4)}), keys
    write_table_by_hand(folder, files, [{"name": "id", "type": "long"}, {"name": "p", "type": "string"}])
    expected = sorted(pa.table(DeltaTable(folder).scan().read_all()).to_pylist(), key=lambda row: row["id"])
    assert len(expected) == 12
    options = {}
    if server != "folder":
        place = (Files if server == "s3" else Container)(request.getfixturevalue(server))
        for path in filter(Path.is_file, folder.rglob("*")):
            place.put(f"a table/{path.relative_to(folder)}", path.read_bytes())
        options = {"path": f"{place.base}/a table", **msgspec.to_builtins(place.options)}
    assert await read_table(lake, **options) == expected


async def test_columns_that_are_mapped_by_id_are_found_under_any_name(lake: Lake) -> None:
    partition = {"partitionValues": {"col-3": "a"}}
    files = {
        "renamed.parquet": (build_rows({"id": (1, [1]), "old": (2, [10])}), partition),
        "swapped.parquet": (build_rows({"col-2": (1, [2]), "col-1": (2, [20])}), partition),
        "dropped.parquet": (build_rows({"col-1": (1, [3]), "col-2": (9, [30])}), partition),
    }
    fields = [map_column("id", 1), map_column("stock", 2), map_column("p", 3, "string")]
    write_table_by_hand(lake.root / "t", files, fields, "id")
    expected = [{"id": 1, "stock": 10, "p": "a"}, {"id": 2, "stock": 20, "p": "a"}, {"id": 3, "stock": None, "p": "a"}]
    assert await read_table(lake) == expected
    pq.write_table(pa.table({"col-1": [1], "col-2": [10]}), lake.root / "t/renamed.parquet")
    error = await check_failure(DeltaSource, DeltaSourceOptions(path="t"), roots=FolderRoots(lake.root))
    assert "renamed.parquet has no field ids" in str(error)


@pytest.mark.parametrize("mode", ["name", "id"])
async def test_the_fields_of_structs_are_mapped_at_any_depth(lake: Lake, mode: str) -> None:
    """The stored fields are in another order, one was dropped, and one was added later."""

    def store_field(number: int, kind: pa.DataType) -> pa.Field:
        return pa.field(f"col-{number}", kind, metadata={"PARQUET:field_id": str(number)})

    def build_struct(first: int) -> tuple[dict[str, Any], pa.DataType, dict[str, int]]:
        fields = [{"nullable": True, **map_column(name, first + index)} for index, name in enumerate("abc")]
        stored = pa.struct([store_field(number, pa.int64()) for number in (first + 1, first + 3, first)])
        return {"type": "struct", "fields": fields}, stored, {f"col-{first + index}": index for index in (0, 1, 3)}

    (plain, item, value), (plain_type, item_type, value_type), stored = zip(
        *map(build_struct, (10, 20, 30)), strict=True
    )
    array = {"type": "array", "elementType": item, "containsNull": True}
    mapping = {"type": "map", "keyType": "string", "valueType": value, "valueContainsNull": True}
    kinds = [pa.int64(), plain_type, pa.list_(item_type), pa.map_(pa.string(), value_type)]
    rows = pa.table(
        [[1, 2], [stored[0], None], [[None, stored[1]], None], [[("k", stored[2])], None]],
        pa.schema(map(store_field, range(1, 5), kinds)),
    )
    fields = map(map_column, ["id", "s", "l", "m", "p"], range(1, 6), ["long", plain, array, mapping, "string"])
    write_table_by_hand(lake.root / "t", {"a.parquet": (rows, {"partitionValues": {"col-5": "x"}})}, [*fields], mode)
    seen = {"a": 0, "b": 1, "c": None}
    assert await read_table(lake) == [
        {"id": 1, "s": seen, "l": [None, seen], "m": [["k", seen]], "p": "x"},
        {"id": 2, "s": None, "l": None, "m": None, "p": "x"},
    ]


@pytest.mark.parametrize(
    ("feature", "kind", "named"),
    [
        ("timeTravel9", "long", "timeTravel9"),
        ("variantShredding", "long", "variantShredding"),
        ("variantType", "variant", "column v of the type variant"),
    ],
)
async def test_an_unknown_feature_is_refused_by_name(lake: Lake, feature: str, kind: str, named: str) -> None:
    write_table_by_hand(lake.root / "t", {}, [{"name": "v", "type": kind}, {"name": "p", "type": "string"}])
    log = lake.root / f"t/_delta_log/{0:020d}.json"
    log.write_text(log.read_text().replace('"deletionVectors"', json.dumps([*{"variantType", feature}])[1:-1]))
    error = await check_failure(DeltaSource, DeltaSourceOptions(path="t"), roots=FolderRoots(lake.root))
    assert named in str(error)


@pytest.mark.parametrize(("mode", "stored"), [("none", ["ID", "p"]), ("name", ["COL-1", "col-2"])])
async def test_a_column_is_found_in_another_case(lake: Lake, mode: str, stored: list[str]) -> None:
    fields = [{"name": "id", "type": "long"}, {"name": "p", "type": "string"}]
    if mode == "name":
        fields = [map_column("id", 1), map_column("p", 2, "string")]
    files = {"a.parquet": (pa.table({stored[0]: [1]}), {"partitionValues": {stored[1]: "a"}})}
    write_table_by_hand(lake.root / "t", files, fields, mode)
    assert await read_table(lake) == [{"id": 1, "p": "a"}]


async def test_statistics_never_hide_a_row(lake: Lake) -> None:
    record = {"id": -5, "day": "1969-12-31", "at": "2024-01-31T10:00:00.000999Z", "local": "1960-01-01T00:00:00.000001"}
    await lake.load([record], schema=build_schema(id="int16", day="date", at="timestamp", local="datetime"))
    for name, value in record.items():
        assert pa.table(DeltaTable(lake.root / "t").scan(predicate=f"\"{name}\" = '{value}'").read_all()).num_rows == 1


@pytest.mark.costly
async def test_a_log_cannot_lead_out_of_the_table(lake: Lake) -> None:
    await lake.load([{"id": 1}])
    log = lake.root / f"t/_delta_log/{0:020d}.json"
    log.write_text(log.read_text().replace('"path":"part', '"path":"../other/part'))
    error = await check_failure(DeltaSource, DeltaSourceOptions(path="t"), roots=FolderRoots(lake.root))
    assert "outside of its folder" in str(error)
    log.write_text("{")
    error = await check_failure(DeltaSource, DeltaSourceOptions(path="t"), roots=FolderRoots(lake.root))
    assert "cannot be read" in str(error)


@pytest.mark.parametrize("path", ["%2E%2E%2Ft", "..\\t"])
async def test_a_path_cannot_lead_the_package_out_of_the_root(lake: Lake, path: str) -> None:
    await lake.load([{"id": 1}])
    shutil.copytree(lake.root / "t", lake.root / "root" / path)
    error = await check_failure(DeltaSource, DeltaSourceOptions(path=path), roots=FolderRoots(lake.root / "root"))
    assert "choose another name" in str(error)
