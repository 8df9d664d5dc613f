"""The source reads the tables of other programs without their catalog, and with equality deletes."""

import contextlib
import shutil
from pathlib import Path
from typing import Any

import fastavro
import pyarrow as pa
import pytest
from pyiceberg.catalog.sql import SqlCatalog

from collect_node._plugin.base import read_source
from collect_node.plugin import Permanent
from collect_node.plugin.testing import FolderRoots, make_context
from plugins.iceberg.plugin import IcebergOptions, IcebergSource
from tests.plugins.iceberg.equality_deletes import create_table, delete_rows
from tests.plugins.lakes.formats import FORMATS, Lake
from tests.support.plugin_contexts import change_context


async def read_table(root: Path, path: str) -> tuple[list[Any], list[str]]:
    """Return the rows, and the warnings and notes."""
    warnings: list[str] = []
    options = IcebergOptions(path=path)
    context = change_context(make_context(options, roots=FolderRoots(root)), warn=warnings.append, note=warnings.append)
    rows = [row async for batch in read_source(IcebergSource(), context, options) for row in batch.records]
    return sorted(rows, key=lambda row: row["id"]), warnings


def open_catalog(root: Path) -> contextlib.closing[SqlCatalog]:
    return contextlib.closing(SqlCatalog("default", uri=f"sqlite:///{root}/catalog.db"))


def create_versions(root: Path, count: int) -> list[str]:
    """Create the table `t` anew, and return the name of its metadata file after each row."""
    with open_catalog(root) as catalog:
        catalog.create_namespace_if_not_exists("db")
        table = catalog.create_table("db.t", pa.schema({"id": pa.int64()}), location=str(root / "t"))
        names = []
        for number in range(count):
            table.append(pa.table({"id": [number]}))
            names.append(Path(table.metadata_location).name)
        catalog.drop_table("db.t")
    return names


@pytest.mark.costly
async def test_a_table_is_read_by_its_folder_or_its_metadata_file(tmp_path: Path) -> None:
    first, second = create_versions(tmp_path, 2)
    shutil.move(tmp_path / "t", tmp_path / "moved")
    rows = [{"id": 0}, {"id": 1}]
    assert await read_table(tmp_path, f"moved/metadata/{first}") == (rows[:1], [])
    found, warnings = await read_table(tmp_path, "moved")
    assert (found, "only the catalog" in warnings[0]) == (rows, True)
    (hint := tmp_path / "moved/metadata/version-hint.text").write_text(second.removesuffix(".metadata.json"))
    assert await read_table(tmp_path, "moved") == (rows, [])
    hint.write_text(f"{first}\n")
    with pytest.raises(Permanent, match=f"{second} is newer.*newer-metadata"):
        await read_table(tmp_path, "moved")
    with pytest.raises(Permanent, match="there is no file metadata/v7"):
        await read_table(tmp_path, "moved/metadata/v7.metadata.json")


@pytest.mark.costly
@pytest.mark.parametrize("rival", ["00002-lost.metadata.json", "v1.metadata.json", "another table"])
async def test_a_folder_without_a_clear_newest_version_is_refused(tmp_path: Path, rival: str) -> None:
    first, _ = create_versions(tmp_path, 2)
    if rival == "another table":
        create_versions(tmp_path, 1)
    else:
        shutil.copy(tmp_path / "t/metadata" / first, tmp_path / "t/metadata" / rival)
    with pytest.raises(Permanent, match="several metadata files may be the current one"):
        await read_table(tmp_path, "t")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_equality_deletes_are_applied(tmp_path: Path, seed: int) -> None:
    """`make interop` compares this model with Spark."""
    file, rows = create_table(tmp_path, seed)
    assert await read_table(tmp_path, str(Path(file).relative_to(tmp_path))) == (rows, [])
    with open_catalog(tmp_path) as catalog:
        (table := catalog.load_table("db.t")).update_schema().delete_column("label").commit()
    found, _ = await read_table(tmp_path, str(Path(table.metadata_location).relative_to(tmp_path)))
    assert [row["id"] for row in found] == [row["id"] for row in rows]
    with pytest.raises(Permanent, match="it has equality deletes"):
        await Lake(FORMATS["iceberg"], tmp_path).load(
            [{"id": 0}], options={"catalog": {"url": "sqlite:catalog.db", "table": "db.t"}}
        )


@pytest.mark.costly
async def test_an_equality_delete_on_a_list_is_refused(tmp_path: Path) -> None:
    rows = pa.table({"id": [1, 2], "tags": [["a"], ["b"]]})
    with open_catalog(tmp_path) as catalog:
        catalog.create_namespace("db")
        table = catalog.create_table("db.t", rows.schema, location=str(tmp_path / "t"))
        table.append(rows)
        delete_rows(table, ("tags.element",), {"tags": ["a"]}, is_global=True)
    with pytest.raises(Permanent, match="an equality delete names a part of the list or map tags"):
        await read_table(tmp_path, str(Path(table.metadata_location).relative_to(tmp_path)))


async def test_the_names_in_a_manifest_are_ascii(tmp_path: Path) -> None:
    await (lake := Lake(FORMATS["iceberg"], tmp_path)).load([{"省份": "a"}], options={"partition": ["省份"]})
    assert lake.read_rows() == [{"省份": "a"}]
    [manifest] = lake.root.glob("t/metadata/*-m0.avro")
    with manifest.open("rb") as file:
        entries: list[Any] = [*fastavro.reader(file)]
    assert [[*entry["data_file"]["partition"]] for entry in entries] == [["_x7701_x4EFD"]]
