"""An upsert with a cursor and `on_delete` removes the rows that its source has deleted, and no others."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from bson import Decimal128, ObjectId
from pymongo import MongoClient

from collect_node._plugin.data import MAX_VERIFIED_ROWS
from plugins.mongodb.scopes import TASKS
from tests.node.commands.copy.conftest import read_error, read_result, run_copy
from tests.node.commands.copy.nightly_copies import (
    CURSOR,
    DELETE,
    FULL,
    NIGHTLY,
    UPSERT,
    build_transform,
    change,
    create_shop,
    follow_remedy,
    open_mongodb,
    open_sink,
    read_numbers,
    run_night,
)
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow
KEYS = {
    "integers": ["hashtextextended(n::text, 1)"],
    "numerics": ["(1e20 + n / 1000.0)::numeric(30, 4)"],
    "unbounded": ["round(n / 7.0, 2 + n % 5)"],
    "uuids": ["md5(n::text)::uuid"],
    "texts": ["((ARRAY['a', 'A', 'ä', '', ' ', '0', '😀', '''%'])[1 + n % 8] || n / 8)::varchar(20) COLLATE \"C\""],
    "padded": ["n::char(8)"],
    "binaries": ["decode(md5(n::text), 'hex')"],
    "composite": ["n % 3", "date '2024-02-28' + n % 5", "timestamptz '2024-01-01' + n / 15 * interval '1.001s'"],
}
"""The expressions of the primary key of each table. `n` numbers the rows, and is their cursor."""


def insert_by_hand(url: str, key: int) -> None:
    if url.startswith("mongodb"):
        with MongoClient[Any](url) as client:
            client.get_database().t.insert_one({"id": key, "n": key})
    else:
        change(f"INSERT INTO t VALUES ({key}, {key})", url)


@pytest.mark.parametrize(
    "sink", [pytest.param("postgresql", marks=pytest.mark.core), "mariadb", "copy.db", "copy.duckdb", "mongodb"]
)
def test_the_copy_follows_deletes_with_any_key(postgresql: str, sink: str, request: pytest.FixtureRequest) -> None:
    shop = create_database(postgresql)
    for table, parts in KEYS.items():
        names = ", ".join(f"k{index}" for index in range(len(parts)))
        rows = f"SELECT n, {', '.join(parts)} FROM generate_series(1, 1200) n"
        run_psql(shop, f"CREATE TABLE {table} (n, {names}) AS {rows}; ALTER TABLE {table} ADD PRIMARY KEY ({names})")
    url, read_table = open_sink(sink, request)
    run_night(shop, url, *UPSERT, *CURSOR, *DELETE)

    for table in KEYS:
        run_psql(shop, f"DELETE FROM {table} WHERE hashint4(n) % 2 = 0 AND n < 1200")
    assert run_night(shop, url, *UPSERT, *CURSOR, *DELETE, "--set", "expect.hold_deletes_percent=90") == []
    for table in KEYS:
        assert read_table(table) == list(map(int, run_psql(shop, f"SELECT n FROM {table} ORDER BY n"))), table


@pytest.mark.parametrize("sink", ["mongodb", "copy.db"])
def test_documents_are_listed_whatever_their_filter(sink: str, request: pytest.FixtureRequest) -> None:
    source, shop = open_mongodb(request)
    ids: dict[str, Callable[[int], object]] = {
        "objects": lambda _: ObjectId(),
        "texts": str,
        "decimals": lambda number: Decimal128(f"{number}.10"),
    }
    for name, build_id in ids.items():
        shop[name].insert_many([{"_id": build_id(number), "n": number, "open": True} for number in range(300)])
    url, read_table = open_sink(sink, request)
    job = (source, url, *UPSERT, *CURSOR, "--set", "source.filter.open=true")
    run_night(*job)

    for name in ids:
        shop[name].delete_many({"n": {"$mod": [2, 0]}})
        shop[name].update_one({"n": 1}, {"$set": {"open": False}})
    assert run_night(*job, *DELETE, "--set", "expect.hold_deletes_percent=90") == []
    assert {name: read_table(name) for name in ids} == {name: list(range(1, 300, 2)) for name in ids}


@pytest.mark.parametrize(
    "options",
    [
        ("--set", build_transform(rename={"id": "ref"}, types={"id": "text"})),
        ("--compute", "ref='k' || id"),
        ("--set", build_transform(rename={"id": "ref"}, mask={"id": "hash"}, mask_key={"secret": "KEY"})),
    ],
)
def test_keys_are_compared_after_the_transforms(options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "a key that is long enough for a mask")
    create_shop()
    job = (*NIGHTLY, *DELETE, *options, "--key", "ref")
    run_night(*job)
    change("DELETE FROM t WHERE id = 2")
    assert (run_night(*job), read_numbers()) == ([], [1, 3, 4, 5])


def test_a_key_that_the_sink_spells_differently_stays() -> None:
    change("CREATE TABLE t (id text PRIMARY KEY, n integer); INSERT INTO t VALUES ('a', 1), ('b', 2), ('c', 3)")
    change("CREATE TABLE t (id text COLLATE NOCASE PRIMARY KEY, n integer)", "copy.db")
    run_night(*NIGHTLY, *DELETE)
    change("UPDATE t SET id = 'A' WHERE id = 'a'; DELETE FROM t WHERE id = 'b'")
    assert (run_night(*NIGHTLY, *DELETE), read_numbers()) == ([], [1, 3])


@pytest.mark.parametrize("weekly", [pytest.param(FULL, marks=pytest.mark.core), NIGHTLY])
def test_a_weekly_run_removes_what_the_nights_wrote(weekly: tuple[str, ...]) -> None:
    create_shop()
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id = 2")
    assert (run_night(*weekly, *DELETE), read_numbers()) == ([], [1, 3, 4, 5])

    change("INSERT INTO t VALUES (6, 6), (7, 7)")
    change("INSERT INTO t VALUES (0, 0)", "copy.db")
    assert run_night(*NIGHTLY) == []
    change("DELETE FROM t WHERE id = 6")
    [warning] = run_night(*weekly, *DELETE)
    assert "keeps" in warning
    assert read_numbers() == [0, 1, 3, 4, 5, 7]


@pytest.mark.parametrize("nights", [0, 1])
def test_a_row_from_before_the_first_weekly_run_is_not_taken_for_a_copy(nights: int) -> None:
    create_shop()
    job = ("shop.db", "copy.db", *UPSERT)
    run_night(*job, *CURSOR)
    change("INSERT INTO t VALUES (0, 0)", "copy.db")
    for _ in range(nights):
        assert run_night(*job, *CURSOR) == []
    assert "somebody else has added rows" in run_night(*job, *DELETE)[0]
    assert read_numbers() == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("sink", ["copy.db", "postgresql"])
def test_a_weekly_run_that_deletes_the_newest_row_is_no_restore(sink: str, request: pytest.FixtureRequest) -> None:
    create_shop()
    url, read_table = open_sink(sink, request)
    job = ("shop.db", url, *FULL[2:])
    run_night(*job, *CURSOR)
    change("DELETE FROM t WHERE id = 5")
    run_night(*job, *DELETE, *follow_remedy(run_night(*job, *DELETE)))
    assert "lacked its newest rows" not in str(run_night(*job, *CURSOR))
    change("INSERT INTO t VALUES (6, 6); DELETE FROM t WHERE id = 2")
    assert run_night(*job, *CURSOR) == []
    assert (run_night(*job, *DELETE), read_table("t")) == ([], [1, 3, 4, 6])


def test_a_restore_after_a_weekly_run_is_read_from_the_highest_value() -> None:
    create_shop()
    run_night(*NIGHTLY)
    run_night(*FULL, *DELETE)
    change("UPDATE t SET n = 0 WHERE id = 5", "copy.db")
    assert "again from n = 4" in run_night(*NIGHTLY)[0]
    assert read_numbers() == [1, 2, 3, 4, 5]


def test_a_weekly_run_follows_nights_that_copied_tables_in_groups() -> None:
    create_shop()
    job = ("shop.db", "copy.db", *UPSERT)
    for key in (6, 7, 8):
        change(f"INSERT INTO t VALUES ({key}, {key}); DELETE FROM t WHERE id = {key - 5}")
        run_night(*job, *CURSOR)
    assert (run_night(*job, *DELETE), read_numbers()) == ([], [4, 5, 6, 7, 8])


@pytest.mark.parametrize("job", [FULL, NIGHTLY])
def test_a_moving_window_deletes_no_history(job: tuple[str, ...]) -> None:
    create_shop()
    change("ALTER TABLE t ADD expires timestamp DEFAULT '2999-01-01T00:00:00Z'")
    window = ("--where", "expires > now()")
    run_night(*NIGHTLY, *window)
    change("UPDATE t SET expires = '2000-01-01T00:00:00Z' WHERE id = 1; DELETE FROM t WHERE id = 2")
    assert (run_night(*job, *window, *DELETE), read_numbers()) == ([], [1, 3, 4, 5])


@pytest.mark.parametrize("on_delete", [(), DELETE])
def test_a_reload_asks_before_it_deletes_the_history_of_a_moving_window(on_delete: tuple[str, ...]) -> None:
    create_shop()
    change("ALTER TABLE t ADD expires timestamp DEFAULT '2999-01-01T00:00:00Z'")
    job = (*NIGHTLY, "--where", "expires > now()")
    run_night(*job, *on_delete)
    change("UPDATE t SET expires = '2000-01-01T00:00:00Z' WHERE id = 1")

    assert "too old for its filter" in read_error(*job, *on_delete, "--reload", code=2)[1]
    run_night(*job, "--reload", "--set", "sink.on_delete=keep")
    assert read_numbers() == [1, 2, 3, 4, 5]
    run_night(*job, *on_delete, "--reload", "--yes")
    assert read_numbers() == [2, 3, 4, 5]


def test_a_confirmed_refresh_says_what_it_destroys() -> None:
    create_shop()
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id = 1")

    errors = run_copy(*NIGHTLY, "--full-refresh", "--yes").stderr
    assert re.search("confirmed: the copy would start over.*5 rows", errors)
    assert read_numbers() == [2, 3, 4, 5]
    assert "confirmed" not in run_copy(*NIGHTLY, "--yes").stderr


def test_the_nights_may_follow_a_full_load() -> None:
    create_shop()
    run_night(*FULL)
    change("INSERT INTO t VALUES (6, 6), (7, 7)")
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id IN (2, 6)")
    assert (run_night(*FULL, *DELETE), read_numbers()) == ([], [1, 3, 4, 5, 7])
    assert run_night(*NIGHTLY) == []


def test_a_later_start_marks_no_history() -> None:
    create_shop()
    run_night(*NIGHTLY)
    change("DELETE FROM t WHERE id = 2")
    run_night(*NIGHTLY, "--set", "sink.on_delete=soft_delete", "--set", "incremental.start=9")
    assert (read_numbers("_deleted_at IS NULL"), read_numbers()) == ([1, 3, 4, 5], [1, 2, 3, 4, 5])
    change("INSERT INTO t VALUES (2, 6)")
    run_night(*NIGHTLY)
    assert read_numbers("_deleted_at IS NULL") == [1, 3, 4, 5, 6]


@pytest.mark.parametrize("first", [DELETE, ()])
def test_the_rows_of_another_source_stay(first: tuple[str, ...]) -> None:
    create_shop()
    create_shop("west.db", range(4, 8))
    run_night(*NIGHTLY, *first)
    run_night("west.db", *NIGHTLY[1:])
    change("DELETE FROM t WHERE id IN (1, 4)")
    said = "\n".join(run_night(*NIGHTLY, *DELETE))
    assert ("copied before it was set" in said) == (not first)
    [dismiss] = re.findall(r"keeps .* if that is intended, add --set (.*)", said)
    assert run_night(*NIGHTLY, *DELETE, "--set", dismiss) == []
    assert read_numbers() == list(range(2 if first else 1, 8))


@pytest.mark.core
def test_a_restored_source_deletes_nothing_until_it_is_confirmed() -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t WHERE id > 3")
    run_night(*NIGHTLY, *DELETE)
    change("INSERT INTO t VALUES (6, 6)")  # it has passed the cursor again
    assert follow_remedy(run_night(*FULL, *DELETE))
    remedy = follow_remedy(run_night(*NIGHTLY, *DELETE))
    assert read_numbers() == [1, 2, 3, 4, 5, 6]
    assert (run_night(*NIGHTLY, *DELETE, *remedy), read_numbers()) == ([], [1, 2, 3, 6])


@pytest.mark.parametrize("sink", ["copy.db", "mongodb"])
def test_deleted_rows_that_a_restore_brings_back_can_be_removed(sink: str, request: pytest.FixtureRequest) -> None:
    create_shop()
    url, read_table = open_sink(sink, request)
    job = ("shop.db", url, *NIGHTLY[2:], *DELETE)
    run_night(*job)
    change("DELETE FROM t WHERE id = 2")
    run_night(*job)
    insert_by_hand(url, 2)
    remedy = follow_remedy(run_night(*job))
    change("DELETE FROM t WHERE id = 3")
    assert (run_night(*job, *remedy), read_table("t")) == ([], [1, 4, 5])

    insert_by_hand(url, 0)
    assert follow_remedy(run_night(*job, *remedy)) != remedy
    assert read_table("t") == [0, 1, 4, 5]


@pytest.mark.parametrize("job", [FULL, ("shop.db", "copy.db", *UPSERT)])
def test_a_weekly_run_is_the_first_to_see_a_restored_source(job: tuple[str, ...]) -> None:
    create_shop()
    run_night(*job, *CURSOR)
    change("DELETE FROM t WHERE id > 3")
    remedy = follow_remedy(run_night(*job, *DELETE))
    assert read_numbers() == [1, 2, 3, 4, 5]
    assert (run_night(*job, *DELETE, *remedy), read_numbers()) == ([], [1, 2, 3])
    change("DELETE FROM t WHERE id = 1")
    assert (run_night(*job, *DELETE), read_numbers()) == ([], [2, 3])


def test_a_weekly_run_is_the_first_to_see_an_emptied_source() -> None:
    create_shop()
    run_night(*NIGHTLY)
    change("DELETE FROM t")
    remedy = follow_remedy(run_night(*FULL, *DELETE))
    assert read_numbers() == [1, 2, 3, 4, 5]
    assert (run_night(*FULL, *DELETE, *remedy), read_numbers()) == ([], [])


def test_twins_share_a_collection(request: pytest.FixtureRequest) -> None:
    create_shop()
    url, read_table = open_sink("mongodb", request)
    job = ("shop.db", url, *FULL[2:])
    for key in (6, 8):
        change(f"INSERT INTO t VALUES ({key}, {key}), ({key + 1}, {key + 1})")
        run_night(*job, *CURSOR)
        change(f"DELETE FROM t WHERE id = {key}")
        assert run_night(*job, *DELETE) == []
    assert read_table("t") == [1, 2, 3, 4, 5, 7, 9]


def test_a_weekly_run_remembers_a_restored_collection(request: pytest.FixtureRequest) -> None:
    source, shop = open_mongodb(request)
    job = (source, *FULL[1:])
    shop.t.insert_many([{"_id": number, "n": number} for number in (1, 2)])
    run_night(*job, *CURSOR)
    shop.t.delete_one({"n": 2})
    remedy = follow_remedy(run_night(*job, *DELETE))
    shop.t.insert_one({"_id": 3, "n": 3})
    assert (follow_remedy(run_night(*job, *DELETE)), read_numbers()) == (remedy, [1, 2, 3])


def test_a_reload_notices_a_restored_source() -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t WHERE id > 3")
    assert follow_remedy(run_night(*NIGHTLY, *DELETE, "--reload"))
    assert read_numbers() == [1, 2, 3, 4, 5]


def test_an_emptied_source_deletes_nothing_until_it_is_confirmed() -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t")
    remedy = follow_remedy(run_night(*NIGHTLY, *DELETE))
    assert read_numbers() == [1, 2, 3, 4, 5]
    assert (run_night(*NIGHTLY, *DELETE, *remedy), read_numbers()) == ([], [])


def test_an_emptied_source_that_gets_a_row_still_deletes_nothing() -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t")
    run_night(*NIGHTLY, *DELETE)
    change("INSERT INTO t VALUES (6, 6)")
    assert follow_remedy(run_night(*FULL, *DELETE))
    remedy = follow_remedy(run_night(*NIGHTLY, *DELETE))
    assert read_numbers() == [1, 2, 3, 4, 5, 6]
    assert (run_night(*NIGHTLY, *DELETE, *remedy), read_numbers()) == ([], [6])


def test_confirming_one_delete_does_not_confirm_an_emptied_source() -> None:
    create_shop()
    run_night(*NIGHTLY, *DELETE)
    change("DELETE FROM t WHERE id = 5")
    remedy = follow_remedy(run_night(*NIGHTLY, *DELETE))
    change("DELETE FROM t")
    assert re.search(r"went back.*also.*none of", run_night(*NIGHTLY, *DELETE)[-1])
    change("INSERT INTO t VALUES (6, 6)")
    assert follow_remedy(run_night(*NIGHTLY, *DELETE, *remedy))
    assert read_numbers() == [1, 2, 3, 4, 5, 6]


def test_a_recreated_collection_is_no_sign_of_a_restore(request: pytest.FixtureRequest) -> None:
    source, shop = open_mongodb(request)
    job = (source, *NIGHTLY[1:], *DELETE)
    shop.t.insert_many([{"_id": number, "n": number} for number in (1, 2)])
    run_night(*job)
    shop.t.drop()
    shop.t.insert_many([{"_id": number, "n": number} for number in (2, 3)])
    assert (run_night(*job), read_numbers()) == ([], [2, 3])


def test_on_delete_of_a_query_needs_a_full_run() -> None:
    create_shop()
    job = ("shop.db", "copy.db", "--query", "SELECT * FROM t", "--sink-table", "t", "--key", "id", *DELETE)
    [dismissal] = re.findall(r"finds no deleted rows.* add --set (\S+)", read_error(*job, *CURSOR, code=2)[1])
    assert run_night(*job, *CURSOR, "--set", dismissal) == []
    change("DELETE FROM t WHERE id = 2")
    assert (run_night(*job, *CURSOR, "--set", dismissal), read_numbers()) == ([], [1, 2, 3, 4, 5])
    assert (run_night(*job), read_numbers()) == ([], [1, 3, 4, 5])


def test_a_lake_says_that_it_cannot_compare_keys() -> None:
    create_shop()
    job = ("shop.db", "lake/", *NIGHTLY[2:], *DELETE, "--set", "sink.plugin=delta")
    assert "cannot compare keys" in read_error(*job, code=2)[1]


@pytest.mark.core
def test_on_delete_that_a_submit_has_let_pass_makes_each_run_partial() -> None:
    create_shop()
    Path("steps.py").write_text("def keep(row):\n    return row\n")
    steps = 'streams.t.transform=[{"plugin": "python", "function": "steps.py:keep"}]'
    job = ("shop.db", "copy.db", *UPSERT, *CURSOR, *DELETE, "--key", "id", "--set", steps)
    for key in (6, 7):
        change(f"INSERT INTO t VALUES ({key}, {key})")
        [dismissal] = re.findall(r"was not applied.* add --set (\S+)", " ".join(run_night(*job)))
    assert (run_night(*job, "--set", dismissal), read_numbers()) == ([], [1, 2, 3, 4, 5, 6, 7])


def test_an_incomplete_list_deletes_nothing() -> None:
    change("CREATE TABLE t (id text PRIMARY KEY, n integer); INSERT INTO t VALUES ('1', 1), ('2', 2), ('3', 3)")
    job = (*NIGHTLY, *DELETE, "--key", "id", "--set", build_transform(types={"id": "integer"}))
    run_night(*job)
    change("UPDATE t SET id = 'one' WHERE n = 1; DELETE FROM t WHERE n = 2")
    assert "on_delete was not applied" in str(run_night(*job))
    assert read_numbers() == [1, 2, 3]


def test_a_role_without_temp_deletes_all_but_the_referenced_rows(postgresql: str) -> None:
    create_shop(ids=range(1, 3001))
    sink = create_database(postgresql)
    role = sink.rpartition("/")[2]
    run_psql(
        sink, f"CREATE USER {role}; REVOKE TEMP ON DATABASE {role} FROM PUBLIC; GRANT ALL ON SCHEMA public TO {role}"
    )
    job = ("shop.db", sink.replace("//postgres@", f"//{role}@"), *NIGHTLY[2:])
    run_night(*job)
    run_psql(
        sink,
        f"SET ROLE {role}; CREATE TABLE notes (id bigint REFERENCES t ON DELETE CASCADE); INSERT INTO notes VALUES (7)",
    )
    change("DELETE FROM t WHERE id < 3000")
    warnings = run_night(*job, *DELETE, "--set", "expect.hold_deletes_percent=100")
    assert "1 deleted row to which other rows refer" in warnings[0]
    assert run_psql(sink, "SELECT id FROM t UNION ALL TABLE notes ORDER BY 1") == ["7", "7", "3000"]


@pytest.mark.parametrize("sink", ["copy.db", "postgresql"])
def test_a_target_deletes_only_its_own_rows(sink: str, request: pytest.FixtureRequest) -> None:
    create_shop("a.db", range(1, 4))
    create_shop("b.db", range(2, 5))
    Path("list.csv").write_text("id\na\nb\n")
    url, read_table = open_sink(sink, request)
    job = ("{target.id}.db", url, *NIGHTLY[2:], "--targets", "list.csv")
    run_night(*job)
    change("DELETE FROM t WHERE id = 2", "a.db")
    assert (run_night(*job, *DELETE), read_table("t")) == ([], [1, 2, 3, 3, 4])


@pytest.mark.parametrize("tables", [(), ("-t", "t"), ("--query", "SELECT * FROM t", "--sink-table", "t")])
def test_the_weekly_run_of_a_target_must_keep_its_cursor(tables: tuple[str, ...]) -> None:
    create_shop("a.db")
    Path("list.csv").write_text("id\na\n")
    job = ("{target.id}.db", "copy.db", *tables, "--key", "id", "--targets", "list.csv")
    run_night(*job, *CURSOR)
    change("DELETE FROM t WHERE id > 3", "a.db")

    for options in (("--reload",), ()):
        assert "--incremental n" in read_result(*job, *DELETE, *options, code=1).failed_targets["a"]
    accepted = ("--set", "expect.dismiss=unapplied-deletes") if "--query" in tables else ()  # it cannot list its keys
    assert ("went back" in str(run_night(*job, *DELETE, *CURSOR, *accepted))) == (not accepted)
    assert read_numbers() == [1, 2, 3, 4, 5]

    run_night(*job, *DELETE, "--full-refresh", "--yes")
    assert read_numbers() == [1, 2, 3]


@pytest.mark.parametrize("cursor", [(), ("--incremental", "seen")], ids=["weekly", "nightly"])
@pytest.mark.parametrize("hide", [{"mask": {"seen": "redact"}}, {"drop": ["seen"]}], ids=["mask", "drop"])
def test_a_hidden_cursor_deletes_nothing_until_it_is_confirmed(cursor: tuple[str, ...], hide: dict[str, Any]) -> None:
    create_shop()
    change("ALTER TABLE t ADD seen integer; UPDATE t SET seen = n")
    job: tuple[str, ...] = (*FULL, "--set", build_transform(**hide))
    run_night(*job, "--incremental", "seen")
    job += (*cursor, *DELETE)
    assert "on_delete" not in str(run_night(*job))

    change("DELETE FROM t WHERE id > 3")
    warnings = run_night(*job)
    assert read_numbers() == [1, 2, 3, 4, 5]
    run_night(*job, *follow_remedy(warnings))
    assert read_numbers() == [1, 2, 3]


def test_a_mask_key_lets_the_weekly_run_check_a_hidden_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "a key that is long enough for a mask")
    create_shop()
    change("ALTER TABLE t ADD seen integer; UPDATE t SET seen = n")
    job = (*FULL, "--set", build_transform(mask={"seen": "hash"}, mask_key={"secret": "KEY"}))
    run_night(*job, "--incremental", "seen")
    change("DELETE FROM t WHERE id = 2")
    assert (run_night(*job, *DELETE), read_numbers()) == ([], [1, 3, 4, 5])
    change("DELETE FROM t WHERE id = 5")
    assert "went back" in run_night(*job, *DELETE)[0]


@pytest.mark.parametrize("job", [FULL, NIGHTLY])
def test_the_first_deletes_in_a_large_table_need_a_confirmation(job: tuple[str, ...]) -> None:
    create_shop(ids=range(1, MAX_VERIFIED_ROWS + 10))
    run_night(*NIGHTLY)
    insert_by_hand("copy.db", 0)

    warnings = run_night(*job, *DELETE)
    assert read_numbers("n < 3") == [0, 1, 2]
    assert run_night(*job, *DELETE, *follow_remedy(warnings)) == []
    change("DELETE FROM t WHERE id = 1")
    assert (run_night(*job, *DELETE), read_numbers("n < 3")) == ([], [2])


def test_the_first_deletes_in_a_large_collection_need_a_confirmation(request: pytest.FixtureRequest) -> None:
    create_shop()
    url, copy = open_mongodb(request)
    job = ("shop.db", url, *NIGHTLY[2:])
    run_night(*job)
    insert_by_hand(url, 0)
    # Only the recorded count is large, because upserting that many documents is slow.
    copy[TASKS].update_many({}, {"$set": {"min_documents": MAX_VERIFIED_ROWS}})
    assert "inserted by hand" in str(run_night(*job, *DELETE))
    assert copy.t.count_documents({}) == 6


@pytest.mark.parametrize(
    "runs", [[FULL], [FULL, FULL], [FULL, NIGHTLY], [(*FULL, *DELETE), NIGHTLY], [NIGHTLY, (*NIGHTLY, "--reload")]]
)
def test_a_row_inserted_after_a_full_run_is_not_taken_for_a_copy(runs: list[tuple[str, ...]]) -> None:
    create_shop()
    run_night(*runs[0])
    insert_by_hand("copy.db", 0)
    for job in runs[1:]:
        run_night(*job)
    warnings = run_night(*NIGHTLY, *DELETE)
    assert read_numbers() == [0, 1, 2, 3, 4, 5]
    assert follow_remedy(warnings)


@pytest.mark.parametrize("first", [DELETE, ()])
def test_a_full_run_into_a_shared_table_is_not_advised_to_replace_it(first: tuple[str, ...]) -> None:
    create_shop()
    create_shop("west.db", range(4, 8))
    run_night(*FULL, *first)
    run_night("west.db", *FULL[1:])
    change("DELETE FROM t WHERE id = 4")
    warnings = str(run_night(*FULL, *DELETE))
    assert "--full-refresh" not in warnings
    assert "`collect diff`" in warnings
