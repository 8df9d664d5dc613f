"""Runs the table suite on every built-in sink that writes tables."""

from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from collect_node.plugin import Batch, Permanent, Record, build_schema
from collect_node.plugin.table_suite import CASES, SinkDriver, check_table_sink
from tests.plugins.shared.tables import stores
from tests.plugins.shared.tables.stores import STORES

pytestmark = [pytest.mark.core, pytest.mark.slow]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("system", STORES)
async def test_sink(system: str, case: str, request: pytest.FixtureRequest) -> None:
    await check_table_sink(STORES[system](request.getfixturevalue), case)


@pytest.mark.parametrize("system", ["postgresql", "sqlite", "sqlalchemy"])
async def test_an_equal_row_is_not_updated(system: str, request: pytest.FixtureRequest) -> None:
    store = STORES[system](request.getfixturevalue)
    assert isinstance(store, stores.SqlStore)
    store.fetch_rows("CREATE TABLE items (id bigint PRIMARY KEY, v bigint, touched bigint)")
    store.fetch_rows("INSERT INTO items VALUES (1, 1, 0), (2, 1, 0)")
    if system != "postgresql":
        action = "BEGIN UPDATE items SET touched = 1 WHERE id = NEW.id; END"
        store.fetch_rows(f"CREATE TRIGGER touch AFTER UPDATE OF v ON items {action}")
    else:
        body = "BEGIN NEW.touched = 1; RETURN NEW; END"
        store.fetch_rows(f"CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
        store.fetch_rows("CREATE TRIGGER touch BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION touch()")
    await SinkDriver(store).load([{"id": 1, "v": 1}, {"id": 2, "v": 2}])
    assert store.fetch_rows("SELECT * FROM items ORDER BY id") == [(1, 1, 0), (2, 2, 1)]


async def test_sqlalchemy_updates_a_row_that_only_seems_equal_or_cannot_be_read(tmp_path: Path) -> None:
    store = stores.SqlAlchemyStore(tmp_path)
    store.fetch_rows("CREATE TABLE items (id bigint PRIMARY KEY, v text COLLATE NOCASE, day date)")
    store.fetch_rows("INSERT INTO items VALUES (1, 'a', NULL), (2, 'a', 'never')")
    for key in (1, 2):
        schema = build_schema(id="int64", v="text", day="date")
        await SinkDriver(store).load([{"id": key, "v": "A", "day": None}], schema=schema, task=f"task-{key}")
    assert store.fetch_rows("SELECT * FROM items ORDER BY id") == [(1, "A", None), (2, "A", None)]


@pytest.mark.parametrize("system", ["sqlite", "sqlalchemy", "mongodb", "delta"])
async def test_a_late_field_of_a_first_run_does_not_warn(system: str, request: pytest.FixtureRequest) -> None:
    driver = SinkDriver(STORES[system](request.getfixturevalue))
    driver.target.create_table("items", build_schema(("id",), id="int64", note="text"), [{"id": 1, "note": "mine"}])
    run = driver.begin_run()
    rows: list[Record] = [{"id": 2}, {"id": 1, "note": "theirs"}]
    await driver.write_shard(run, *([Batch("items", [row], None, None)] for row in rows))
    await driver.publish_run(run)
    driver.expect_rows({1: "theirs", 2: None}, "an upsert overwrites", "note")
    assert not driver.warnings


async def test_a_site_whose_claims_are_lost_warns_instead_of_stopping(tmp_path: Path) -> None:
    store = stores.SqliteStore(tmp_path)
    driver = SinkDriver(store)
    driver.site = "a"

    async def load_row(**fields: str) -> None:
        row: Record = {"_site": "a", "id": 1, **fields}
        await driver.load([row], schema=build_schema(_site="text", id="int64"), key=("_site", "id"))

    await load_row(note="old")
    store.fetch_rows("DELETE FROM _collect_owned")
    await load_row()
    await load_row(note="new")
    driver.expect_rows({1: "new"}, "the site may have written the column itself", "note")
    assert ["column note" in text for text in driver.warnings] == [True]


def create_spark_table(folder: Path, kind: pa.DataType, declaration: str) -> None:
    column = pa.field("v", kind, metadata={"__CHAR_VARCHAR_TYPE_STRING": declaration})
    DeltaTable.create(folder / "items", pa.schema([pa.field("id", pa.int64()), column]))


@pytest.mark.parametrize("declaration", ["varchar(3)", "char(3)"])
async def test_delta_refuses_a_text_that_is_too_long(tmp_path: Path, declaration: str) -> None:
    create_spark_table(tmp_path, pa.string(), declaration)
    driver = SinkDriver(stores.LakeStore("delta", tmp_path))
    rows: list[Record] = [{"id": 1, "v": "äöü"}, {"id": 2, "v": "abcd"}, {"id": 3, "v": None}]
    for _ in range(2):
        await driver.load(rows, "replace", build_schema(id="int64", v="text"))
    driver.expect_rows({1: "äöü", 3: None}, "the length counts characters")
    driver.expect_refused([2, 2], "the column keeps its length")


async def test_delta_refuses_a_table_whose_lengths_it_cannot_check(tmp_path: Path) -> None:
    create_spark_table(tmp_path, pa.list_(pa.string()), "array<varchar(3)>")
    with pytest.raises(Permanent, match="its column v has a char or varchar inside"):
        await SinkDriver(stores.LakeStore("delta", tmp_path)).load([{"id": 1}], "append", build_schema(id="int64"))


async def test_mongodb_names_the_remedy_for_a_key_that_is_not_unique(mongodb: str) -> None:
    store = stores.MongoStore(mongodb)
    store.create_table("items", build_schema(("id",), id="int64"), [{"id": 1, "v": 0}, {"id": 2, "v": 0}])
    with pytest.raises(Permanent, match="have the same v, or none; correct or delete them"):
        await SinkDriver(store).load([{"id": 3, "v": 1}], key=("v",))


@pytest.mark.parametrize("system", ["sqlite", "sqlalchemy"])
async def test_a_full_upsert_keeps_the_values_of_other_columns(system: str, request: pytest.FixtureRequest) -> None:
    store = STORES[system](request.getfixturevalue)
    assert isinstance(store, stores.SqlStore)
    store.fetch_rows("CREATE TABLE items (id bigint PRIMARY KEY, v bigint, memo text)")
    driver = SinkDriver(store)
    driver.options = {"on_delete": "delete"}
    await driver.load([{"id": 1, "v": 1}, {"id": 2, "v": 1}], replaces=True)
    store.fetch_rows("UPDATE items SET memo = 'mine'")
    await driver.load([{"id": 2, "v": 2}, {"id": 3, "v": 2}], replaces=True)
    assert store.fetch_rows("SELECT id, v, memo FROM items ORDER BY id") == [(2, 2, "mine"), (3, 2, None)]


@pytest.mark.parametrize(
    ("system", "damage", "query"),
    [
        (
            "sqlalchemy",
            "UPDATE _collect_writers SET content = CAST('{}' AS BLOB)",
            "SELECT * FROM _collect_writers",
        ),
        (
            "clickhouse",
            "INSERT INTO _collect_state SELECT id, label, number + 1, '{}' FROM _collect_state FINAL",
            "SELECT * FROM _collect_state FINAL ORDER BY id",
        ),
    ],
)
async def test_a_journal_without_a_format_is_refused(
    system: str, damage: str, query: str, request: pytest.FixtureRequest
) -> None:
    store = STORES[system](request.getfixturevalue)
    assert isinstance(store, stores.SqlStore)
    driver = SinkDriver(store)
    await driver.load([{"id": 1, "v": 1}])
    store.fetch_rows(damage)
    state = store.fetch_rows(query)
    with pytest.raises(Permanent, match="older version"):
        await driver.load([{"id": 1, "v": 2}])
    assert store.fetch_rows(query) == state
    driver.expect_rows({1: 1}, "an older state is left untouched")


@pytest.mark.parametrize("system", ["sqlalchemy", "clickhouse"])
async def test_an_edited_default_stops_a_replacement(system: str, request: pytest.FixtureRequest) -> None:
    driver = SinkDriver(STORES[system](request.getfixturevalue))
    schema = build_schema(id="int64")
    await driver.load([{"id": 1}], "replace", schema)
    assert driver.target.add_defaulted_column("items", "note")
    await driver.load([{"id": 2}], "replace", schema)

    assert driver.target.fill_column("items", "note", "edited")
    with pytest.raises(Permanent, match="lost-values"):
        await driver.load([{"id": 3}], "replace", schema)
    driver.expect_rows({2: "edited"}, "the values stay", "note")
