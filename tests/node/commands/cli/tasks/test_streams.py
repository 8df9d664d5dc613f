"""Tasks with several streams, through a real node. Plain SELECTs on source and copy judge the result."""

import json
from pathlib import Path
from typing import Any

import duckdb
import pytest

from node.commands.cli.app import run_command
from node.commands.terminal.failures import FAILED, OK, PARTLY, USAGE
from tests.node.commands.cli.tasks.shops import INCREMENTAL, TO_FOLDER, TO_TABLES, Shop, shop
from tests.plugins.sample_data import read_published_jsonl

__all__ = ["shop"]


pytestmark = [pytest.mark.slow, pytest.mark.core]


def count_read(streams: dict[str, Any]) -> dict[str, int]:
    return {name: stream["records"]["read"] for name, stream in streams.items()}


def test_each_table_has_its_own_key_and_cursor(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_TABLES)
    shop.check_tables("orders", "items", "countries")
    shop.execute("""
        UPDATE orders SET total = 1.5, at = 300 WHERE id = 1; UPDATE items SET qty = 7, at = 7 WHERE line = 1;
        DELETE FROM countries WHERE code = 'FR';
        CREATE TABLE returns (sku TEXT PRIMARY KEY, at INTEGER); INSERT INTO returns VALUES ('a', 1);
    """)
    streams = shop.run()
    shop.check_tables("orders", "items", "countries", "returns")
    assert {name: (stream["key"], stream["cursor"]) for name, stream in streams.items()} == {
        "countries": ([], None),
        "items": (["order_id", "line"], 7),
        "orders": (["id"], 300),
        "returns": (["sku"], 1),
    }
    shown = shop.collect("show NAME")
    assert "at = 300" in shown
    assert "countries: copied in full, because it has no field 'at'" in shown
    assert "has its own cursor" in shop.collect("state set NAME 5 --yes", FAILED)
    assert json.loads(shop.collect("state get NAME"))["streams"] == {"items": 7, "orders": 300, "returns": 1}
    shop.collect("state reset NAME --yes")
    assert json.loads(shop.collect("state get NAME"))["streams"] == {}


def test_the_cursor_of_one_table_can_be_set(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_TABLES)
    saved = shop.folder / "state.json"
    saved.write_text(shop.collect("state get NAME"))
    before = json.loads(saved.read_text())["streams"]
    assert "choose from items, orders" in shop.collect("state set NAME 5 --stream countries --yes", FAILED)
    assert "not a value" in shop.collect("state set NAME yesterday --stream orders --yes", FAILED)
    shop.collect("state set NAME 400 --stream orders --yes")
    assert json.loads(shop.collect("state get NAME"))["streams"] == before | {"orders": 400}
    shop.execute("INSERT INTO orders VALUES (3, 1.5, 300), (4, 1.5, 500); INSERT INTO items VALUES (3, 1, 1, 7)")
    assert count_read(shop.run())["orders"] == 1
    shop.check_tables("items")
    assert json.loads(shop.collect("state get NAME"))["streams"] == {"items": 7, "orders": 500}
    shop.collect(f"state set NAME --file {saved} --yes")
    assert json.loads(shop.collect("state get NAME"))["streams"] == before
    shop.run()
    shop.check_tables("orders", "items")


def test_a_folder_sink_makes_a_subfolder_for_each_stream(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_FOLDER)
    shop.execute("INSERT INTO orders VALUES (3, 1.5, 200); INSERT INTO items VALUES (3, 1, 1, 7); DROP TABLE countries")
    streams = shop.run()
    shop.check_folders("orders", "items")
    assert streams["countries"]["state"] == "missing"
    assert len(read_published_jsonl(shop.folder / "out/countries")) == 2


def test_names_cannot_leave_the_folder_or_collide(shop: Shop) -> None:
    names = ["../up", "a/b", "a%2Fb", "x.jsonl", "r:s", "größe", "y" * 300, "y" * 301]
    for number, name in enumerate(names):
        shop.execute(f'CREATE TABLE "{name}" (id INTEGER PRIMARY KEY); INSERT INTO "{name}" VALUES ({number})')
    shop.submit(TO_FOLDER + "streams = {orders.skip = true, items.skip = true, countries.skip = true}")
    found = [read_published_jsonl(folder) for folder in (shop.folder / "out").iterdir()]
    assert sorted(found, key=repr) == [[{"id": number}] for number in range(len(names))]


def test_a_failing_stream_keeps_its_cursor_and_holds_back_no_other(shop: Shop) -> None:
    freeze = '[streams.items]\ntransform = [{plugin = "schema", new_fields = "freeze"}]'
    shop.submit(INCREMENTAL + TO_FOLDER + freeze)
    shop.execute("""
        ALTER TABLE items ADD note TEXT; INSERT INTO items VALUES (2, 1, 1, 9, 'x');
        INSERT INTO orders VALUES (3, 1.5, 300)
    """)
    streams = shop.run(code=PARTLY)
    assert (streams["items"]["state"], streams["items"]["cursor"], streams["orders"]["cursor"]) == ("failed", 6, 300)
    assert "table items failed" in shop.collect("show NAME")
    shop.check_folders("orders", "countries")

    shop.execute("ALTER TABLE items DROP note")
    shop.collect("task retry NAME")
    shop.collect("task watch NAME")
    shop.check_folders("orders", "items", "countries")
    assert count_read(shop.run()) == {"countries": 2, "items": 0, "orders": 0}


def test_changes_and_their_remedies_name_the_stream(shop: Shop) -> None:
    task = INCREMENTAL + TO_TABLES
    shop.submit(task)
    shop.execute("""
        ALTER TABLE orders ADD note TEXT; INSERT INTO orders VALUES (3, 1.5, 300, 'x');
        DROP TABLE items; CREATE TABLE items (sku TEXT PRIMARY KEY, at INTEGER); INSERT INTO items VALUES ('a', 9)
    """)
    remedy = shop.run(code=PARTLY)["items"]["error"].split("`")[1]
    assert "orders: column note was added" in shop.collect("show NAME")
    assert remedy == f"collect run {shop.name} --full-refresh --stream items"
    shop.collect(f"{remedy.removeprefix('collect')} --wait --yes")
    assert [row["sku"] for row in shop.select("items")] == ["a"]
    shop.write_task(task + 'streams = {orders.mode = "append", items.skip = true}')
    (warning,) = (line for line in shop.collect("task apply task.toml --yes").splitlines() if "warning" in line)
    assert "table 'orders' have changed" in warning


def test_a_stream_whose_table_was_emptied_stops_until_it_is_refreshed(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_TABLES + 'streams.items.mode = "append"')
    shop.execute("DELETE FROM items", "copy.db")
    shop.execute("INSERT INTO orders VALUES (3, 1.5, 300)")
    assert "--full-refresh --stream items" in shop.run(code=PARTLY)["items"]["error"]
    assert "no table 'item'" in shop.collect("run NAME --full-refresh --stream item", FAILED)
    assert count_read(shop.run("--yes --full-refresh --stream items")) == {"countries": 2, "items": 2, "orders": 0}
    shop.check_tables("orders", "items", "countries")
    assert count_read(shop.run())["items"] == 0
    assert count_read(shop.run("--yes --full-refresh")) == {"countries": 2, "items": 2, "orders": 3}
    shop.check_tables("orders", "items", "countries")


def test_changing_or_skipping_one_stream_leaves_the_others_alone(shop: Shop) -> None:
    def apply(streams: str) -> dict[str, int]:
        shop.write_task(INCREMENTAL + TO_FOLDER + streams)
        shop.collect("task apply task.toml --yes")
        return count_read(shop.run())

    shop.submit(INCREMENTAL + TO_FOLDER)
    drop = 'streams.items.transform = [{plugin = "fields", drop = ["qty"]}]\n'
    assert apply(drop + 'streams."c*".skip = true') == {"countries": 0, "items": 2, "orders": 0}
    assert [[*row] for row in read_published_jsonl(shop.folder / "out/items")] == [["order_id", "line", "at"]] * 2
    assert apply("streams.orders.skip = true") == {"countries": 2, "items": 2, "orders": 0}
    assert apply("") == {"countries": 2, "items": 0, "orders": 0}
    shop.check_folders("orders", "items", "countries")


def test_a_changed_primary_key_stops_only_its_stream(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_TABLES)
    shop.execute(
        "DROP TABLE items; CREATE TABLE items (order_id INTEGER PRIMARY KEY, line INTEGER, qty INTEGER, at INTEGER)"
    )
    for _ in range(2):
        assert "its key has changed from order_id, line to order_id" in shop.run(code=PARTLY)["items"]["error"]


def test_the_key_of_the_sink_serves_the_streams_that_have_it(shop: Shop) -> None:
    sink = TO_TABLES.replace('}"}', '}", key = ["line"]}')
    shop.submit(sink + 'transform = [{plugin = "fields", drop = ["at"]}]')
    keys = {name: stream["key"] for name, stream in shop.read_streams().items()}
    assert keys == {"countries": ["code"], "items": ["line"], "orders": ["id"]}


def test_keys_follow_renames_but_not_masks(shop: Shop) -> None:
    shop.submit(f"""{INCREMENTAL}{TO_TABLES}
        streams.orders.transform = [{{plugin = "fields", rename = {{id = "order_id"}}}}]
        streams.items.transform = [{{plugin = "fields", mask = {{line = "redact"}}}}]
    """)
    streams = shop.run()
    assert streams["orders"]["key"] == ["order_id"]
    assert (streams["items"]["mode"], len(shop.select("items"))) == ("full", 2)
    assert "'line' of its primary key" in streams["items"]["warnings"][0]


@pytest.mark.parametrize(
    ("kind", "keys"), [("integer", ("007", "7")), ("date", ("2024-01-01T10:00", "2024-01-01T11:00"))]
)
def test_a_cast_that_can_merge_keys_drops_the_key(shop: Shop, kind: str, keys: tuple[str, str]) -> None:
    shop.execute("CREATE TABLE t (k TEXT PRIMARY KEY, at INTEGER); INSERT INTO t VALUES ('%s', 1), ('%s', 2)" % keys)  # noqa: UP031
    cast = f'transform = [{{plugin = "fields", types = {{k = "{kind}"}}}}]'
    shop.submit(INCREMENTAL + TO_TABLES + cast, source='table = "t"')
    assert len(shop.select("t")) == 2
    assert "'k' of its primary key" in shop.collect("show NAME")


ODD_ROW = """CREATE TABLE t (id INTEGER PRIMARY KEY, at INTEGER NOT NULL, n TEXT, doc JSON_TEXT, nothing_ JSON_TEXT);
INSERT INTO t VALUES (1, 1, '1', '1', '1'), (2, 1, 'NA', '{"a":[0.12345678901234567890123]}', 'null')"""
CAST = 'transform = [{plugin = "fields", types = {n = "integer"}}]'
REPAIRED_CAST = CAST.replace("}}]", '}, null = ["NA"]}]')


@pytest.mark.parametrize("mode", ["", INCREMENTAL])
def test_a_replay_keeps_types_and_digits(shop: Shop, mode: str) -> None:
    shop.execute(ODD_ROW)
    shop.submit(mode + TO_TABLES + CAST, PARTLY, source='table = "t"')
    Path("edited.jsonl").write_text(
        shop.collect("task errors NAME --dead-letters").splitlines()[0].replace('"NA"', "2")
    )
    shop.collect("task retry NAME --file edited.jsonl")
    assert "may now be null" not in shop.collect("task watch NAME") + shop.collect("show NAME")
    assert [row | {"n": 0} for row in shop.select("t")] == [row | {"n": 0} for row in shop.select("t", "shop.db")]


@pytest.mark.parametrize("source", ['table = "t"', 'schema = "main"'])
def test_a_task_that_starts_over_drops_the_dead_letters_that_it_has_read_again(shop: Shop, source: str) -> None:
    shop.execute(ODD_ROW)
    shop.submit(INCREMENTAL + TO_FOLDER + CAST, PARTLY, source=source)
    shop.write_task(INCREMENTAL + TO_FOLDER + REPAIRED_CAST, source=source)
    shop.collect("task apply task.toml --yes")
    shop.run()
    assert json.loads(shop.collect("show NAME -o json"))["dead_letters"] == 0
    shop.execute("INSERT INTO t VALUES (3, 2, 'odd', '1', '1')")
    for _ in range(2):  # the second run does not read it again
        shop.collect("run NAME")
        run_command(["task", "watch", shop.name])
    shop.collect("task errors NAME --dead-letters")
    assert json.loads(shop.collect("show NAME -o json"))["dead_letters"] == 1


def test_a_replay_does_not_overwrite_a_newer_row(shop: Shop) -> None:
    shop.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL CHECK (total < 10), at INTEGER)", "copy.db")
    shop.submit(INCREMENTAL + TO_TABLES, PARTLY, source='table = "orders"')
    shop.execute("UPDATE orders SET total = 5, at = 300 WHERE id = 2")
    shop.collect("run NAME")
    run_command(["task", "watch", shop.name])
    shop.execute("PRAGMA writable_schema = 1; UPDATE sqlite_master SET sql = replace(sql, '< 10', '< 99')", "copy.db")
    shop.collect("task retry NAME --dead-letters")
    shop.collect("task watch NAME", PARTLY)
    shop.check_tables("orders")


@pytest.mark.parametrize(("mode", "rows"), [("", 2), (', mode = "upsert"', 2), (', mode = "append"', 3)])
def test_a_single_table_is_upserted_by_its_primary_key(shop: Shop, mode: str, rows: int) -> None:
    shop.submit(INCREMENTAL + TO_TABLES.replace('}"}', f'}}"{mode}}}'), source='table = "items"')
    shop.execute("UPDATE items SET qty = 7, at = 7 WHERE line = 1")
    shop.run()
    assert len(shop.select("items")) == rows


def test_dead_letters_are_replayed_into_their_own_streams(shop: Shop) -> None:
    shop.execute(
        """
        CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL CHECK (total < 10), at INTEGER);
        CREATE TABLE items (order_id INTEGER, line INTEGER, qty INTEGER CHECK (qty < 2), at INTEGER,
            PRIMARY KEY (order_id, line));
    """,
        "copy.db",
    )
    shop.submit(INCREMENTAL + TO_TABLES, PARTLY)
    assert {name: row["dead_letters"] for name, row in shop.read_streams().items()} == {
        "countries": 0,
        "items": 1,
        "orders": 1,
    }
    letters = shop.collect("task errors NAME --dead-letters")
    Path("fixed.jsonl").write_text(letters.replace("20.5", "2.5").replace('"qty":2', '"qty":1'))
    shop.execute("UPDATE orders SET total = 2.5 WHERE id = 2; UPDATE items SET qty = 1")
    shop.collect("task retry NAME --file fixed.jsonl")
    shop.collect("task watch NAME")
    shop.check_tables("orders", "items")
    assert shop.run()["orders"]["cursor"] == 200


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TO_TABLES.replace("{stream}", "everything"), "put {stream} into its option table"),
        (TO_FOLDER.replace("/out", "/out.jsonl"), "put {stream} into its option path"),
        (TO_FOLDER + "streams.oders.skip = true", "did you mean orders?"),
        (TO_FOLDER + "streams.orders.cursr = 1", "cursor"),
        (TO_FOLDER + 'streams.orders.cursor = "id"', "needs an incremental task"),
        (TO_FOLDER + 'streams.orders.transform = [{plugin = "fields", dorp = []}]', "dorp"),
        (INCREMENTAL.replace('"at"', '"att"') + TO_FOLDER, "no table has the field 'att'"),
    ],
)
def test_mistakes_are_refused(shop: Shop, text: str, message: str) -> None:
    assert message in shop.submit(text, FAILED if "oders" in text or "att" in text else USAGE)
    assert [path.name for path in shop.folder.iterdir()] == ["shop.db"]


def test_streams_share_one_place_on_request(shop: Shop) -> None:
    shop.submit(TO_FOLDER + "combine_streams = true")
    assert len(read_published_jsonl(shop.folder / "out")) == 6
    shop.write_task(TO_FOLDER)
    shop.collect("task apply task.toml --yes")
    assert "those of the earlier runs are still directly at" in shop.run()["countries"]["warnings"][0]
    shop.check_folders("orders", "items", "countries")
    shop.collect("task erase code DE --task NAME --yes")
    assert not [file for file in shop.folder.glob("out/**/*.jsonl") if "Germany" in file.read_text()]


def test_tables_that_share_one_table_do_not_share_a_primary_key(shop: Shop) -> None:
    shop.execute("DROP TABLE items; DROP TABLE countries; CREATE TABLE refunds AS SELECT * FROM orders")
    shop.submit(TO_TABLES.replace("{stream}", "everything") + "combine_streams = true")
    assert [row["id"] for row in shop.select("everything")] == [1, 1, 2, 2]


@pytest.mark.parametrize("order", [(True, False), (False, True)])
def test_separating_or_combining_streams_replaces_the_rows_in_their_tables(
    shop: Shop, order: tuple[bool, bool]
) -> None:
    first, second = (f"{TO_TABLES}combine_streams = {str(combined).lower()}" for combined in order)
    shop.submit(first)
    shop.execute("DELETE FROM orders WHERE id = 1")
    shop.write_task(second)
    shop.collect("task apply task.toml --yes")
    shop.run()
    shop.check_tables("orders", "items", "countries")


@pytest.mark.parametrize("mode", ["", INCREMENTAL])
def test_foreign_keys_in_the_sink_decide_the_order_of_the_streams(shop: Shop, mode: str) -> None:
    tables = """
        CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL, at INTEGER);
        CREATE TABLE items (
            order_id INTEGER REFERENCES orders (id), line INTEGER, qty INTEGER, at INTEGER, PRIMARY KEY (order_id, line)
        );
    """
    shop.execute(tables, "copy.db")
    shop.submit(mode + TO_TABLES)
    shop.execute("INSERT INTO orders VALUES (3, 1.5, 300); INSERT INTO items VALUES (3, 1, 1, 9)")
    assert not shop.run()["items"].get("warnings")
    shop.check_tables("orders", "items")
    if not mode:
        shop.execute("DELETE FROM items WHERE order_id = 1; DELETE FROM orders WHERE id = 1")
        shop.run()
        shop.check_tables("orders", "items")


def test_export_verify_and_erase_find_each_stream(shop: Shop) -> None:
    shop.submit(INCREMENTAL + TO_FOLDER)
    assert "--stream: countries, items, orders" in shop.collect("task export NAME all.jsonl", FAILED)
    shop.collect("task export NAME items.jsonl --stream items")
    assert [*map(json.loads, Path("items.jsonl").read_text().splitlines())] == shop.select("items", "shop.db")
    assert run_command(["cluster", "verify"]) in (OK, PARTLY)  # it names the SQL sinks of other tests as unchecked
    shop.collect("task erase name France --task NAME --yes")
    assert read_published_jsonl(shop.folder / "out/countries") == [{"code": "DE", "name": "Germany"}]
    part = next((shop.folder / "out/items").glob("0-submit*.jsonl"))
    hidden = part.rename(shop.folder / "hidden")
    try:
        assert part.name in shop.collect("cluster verify", FAILED)
    finally:
        hidden.rename(part)


@pytest.mark.parametrize("refresh", ["", "--full-refresh --yes", "--full-refresh --stream '*s' --yes"])
def test_a_table_that_has_missed_a_refresh_asks_on_its_return(shop: Shop, refresh: str) -> None:
    shop.submit(INCREMENTAL + TO_TABLES)
    shop.execute("DELETE FROM orders WHERE id = 1")
    shop.write_task(INCREMENTAL + TO_TABLES, 'schema = "main", exclude = ["orders", "countries"]')
    shop.collect("task apply task.toml")
    shop.run(refresh)

    shop.write_task(INCREMENTAL + TO_TABLES, 'schema = "main", exclude = ["orders"]')
    shop.collect("task apply task.toml")  # a full copy has nothing to lose
    shop.write_task(INCREMENTAL + TO_TABLES)
    if refresh:
        assert "start over" in shop.collect("task apply task.toml", USAGE)
    shop.collect("task apply task.toml --yes" if refresh else "task apply task.toml")
    shop.run()
    assert len(shop.select("orders")) == (1 if refresh else 2)


@pytest.mark.parametrize("targets", ["", 'targets.values = [{id = "a"}]\n'])
def test_an_edit_applies_a_new_type_or_says_why_not(shop: Shop, targets: str) -> None:
    task = INCREMENTAL + targets + 'sink.plugin = "sql"\nsink.path = "NAME/copy.db"\n'
    shop.submit(task + 'sink.table = "first"', source='table = "orders"')
    for table in ("first", "second"):
        shop.write_task(task + f'sink.table = "{table}"\nsink.types.total = "text"', 'table = "orders"')
        answers = [shop.collect(f"task apply task.toml {option}") for option in ("--plan --yes", "--yes")]
        shop.collect("run NAME --wait")
        keeps_type = shop.select(table)[0]["total"] != "9.5"
        assert keeps_type == bool(targets and table == "first")
        assert ["have total, write to a new table" in answer for answer in answers] == [keeps_type] * 2


def test_a_trial_lists_the_streams_and_reads_one(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shop.folder.parent)
    shop.write_task(INCREMENTAL + TO_FOLDER + 'streams.orders.transform = [{plugin = "fields", drop = ["total"]}]')
    shown = shop.collect("try task.toml")
    assert all(text in shown for text in ("out/{stream}", "countries: copied in full", "Germany"))
    sample = json.loads(shop.collect("try task.toml --stream orders -o json"))
    assert sample["records"] == [{"id": 1, "at": 100}, {"id": 2, "at": 200}]
    assert "out/{stream}" in shop.collect("submit task.toml --plan")


@pytest.mark.parametrize("sink", ["parquet", "jsonl"])
@pytest.mark.parametrize("source", ['schema = "main"', 'table = "orders"'])
def test_late_rows_reach_files_once_with_their_load_time(shop: Shop, sink: str, source: str) -> None:
    shop.execute("""WITH RECURSIVE n(i) AS (SELECT 10 UNION SELECT i + 1 FROM n LIMIT 99)
        INSERT INTO orders SELECT i, 1, i FROM n""")
    task = f"""{INCREMENTAL}incremental.lag = 60
        errors.dead_letters = false
        retry.attempts = 1
        sink = {{plugin = "{sink}", path = "NAME/out/{{stream}}"}}
        [[transform]]
        plugin = "fields"
        types = {{total = "number"}}
        set = {{_loaded_at = "{{load_time}}", _run = "{{run}}"}}
    """
    shop.submit(task, source=source)
    shop.execute("UPDATE orders SET total = 3, at = 150 WHERE id = 1; INSERT INTO items VALUES (2, 1, 1, 1)")
    shop.run()
    shop.execute("INSERT INTO orders VALUES (3, 'x', 190), (4, 1, 201), (5, 1, 400)")
    shop.run(code=PARTLY if "schema" in source else FAILED)
    shop.execute("UPDATE orders SET total = 2 WHERE id = 3")
    shop.collect("task retry NAME")
    shop.collect("task watch NAME")
    shop.run()
    with duckdb.connect() as oracle:
        oracle.execute(f"CREATE TABLE copy AS FROM '{shop.folder}/out/orders/**/*.{sink}'")
        runs = "SELECT count(*), count(DISTINCT _run) FROM copy GROUP BY _loaded_at ORDER BY _loaded_at"
        assert oracle.sql(runs).fetchall() == [(101, 1), (1, 1), (3, 1)]
        assert str(oracle.sql("SELECT _loaded_at FROM copy").types[0]).startswith("TIMESTAMP")
        newest = "row_number() OVER (PARTITION BY id ORDER BY _loaded_at DESC) = 1"
        latest = f'SELECT id, total, "at" FROM copy QUALIFY {newest}'
        assert set(oracle.sql(latest).fetchall()) == {tuple(row.values()) for row in shop.select("orders", "shop.db")}
        if "schema" in source:
            assert len(oracle.sql(f"FROM '{shop.folder}/out/items/**/*.{sink}'")) == 3


def test_a_task_that_already_replaces_a_table_goes_on_despite_a_stated_append(shop: Shop) -> None:
    """Version 3.0.0 has stored no such mode, so this edit equals applying its file again."""
    shop.submit(INCREMENTAL + TO_FOLDER)
    shop.write_task(INCREMENTAL + TO_FOLDER.replace("}", ', mode = "append"}'))
    shop.collect("task apply task.toml")
    assert count_read(shop.run()) == {"countries": 2, "items": 0, "orders": 0}
    assert "countries: each run still replaces its copy" in shop.collect("show NAME")
    shop.check_folders("orders", "items", "countries")


def test_merged_tables_do_not_overwrite_each_other(shop: Shop) -> None:
    shop.execute("DROP TABLE items; DROP TABLE countries; CREATE TABLE refunds AS SELECT * FROM orders")
    sink = TO_TABLES.replace('"{stream}"', '"everything", mode = "upsert", key = ["id"]')
    assert "orders and refunds have rows with the same key (id)" in shop.submit(sink + "combine_streams = true", FAILED)
