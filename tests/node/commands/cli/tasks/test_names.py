"""A name binds, or the table stops; masks fail closed. Every kind of source, through a real node.

The copy is a SQLite file. Its bytes and plain SELECTs judge the result.
"""

import json
import os
import sqlite3
import subprocess
from pathlib import Path
from typing import Any

import pytest
from redis import Redis

from node.commands.terminal.failures import FAILED, OK, PARTLY
from tests.node.commands.copy.conftest import COMMAND
from tests.node.running import RunningNode
from tests.support.masked_sources import (
    SECRET,
    Origin,
    Rows,
    build_hash_mask,
    build_rows,
    for_kinds,
    list_hashes,
    node,
    origin,
    store_key,
)
from tests.support.waiting import HANG_TIMEOUT

__all__ = ["node", "origin"]


pytestmark = [pytest.mark.slow, pytest.mark.core]

MASK = {"plugin": "fields", "mask": {"email": "redact"}}
KINDS = ("csv", "parquet", "jsonl", "http", "sqlite", "mongodb", "postgresql-changes", "mongodb-changes")
DATABASES = ("sqlite", "mongodb", "postgresql-changes", "mongodb-changes")


@for_kinds(*KINDS)
def test_a_misspelt_mask_stops_before_a_row_is_written(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "fields", "mask": {"emial": "redact"}}])
    assert "did you mean 'email'?" in origin.run(fails=True)
    assert not origin.has_leaked()


@pytest.mark.parametrize(
    "options",
    [
        {"drop": ["emial"]},
        {"keep": ["id", "emial"]},
        {"rename": {"emial": "mail"}},
        {"types": {"emial": "text"}},
        {"where": "emial <> ''"},
        {"compute": {"lower": "lower(emial)"}},
        {"flatten": ".", "mask": {"EMAIL": "redact"}},
    ],
    ids=str,
)
@for_kinds("jsonl")
def test_every_option_binds(origin: Origin, options: dict[str, Any]) -> None:
    origin.write_task(transform=[{"plugin": "fields", **options}])
    assert "did you mean 'email'?" in origin.run(fails=True)
    assert not origin.has_leaked()


@pytest.mark.parametrize("option", [{"partition": ["citty"]}, {"columns": ["id", "citty"]}])
def test_the_names_in_a_sink_bind(origin: Origin, option: dict[str, Any]) -> None:
    origin.write_task({"plugin": "csv", "path": f"{origin.name}/out", **option})
    assert "did you mean 'city'?" in origin.run(fails=True)


@pytest.mark.parametrize("option", [{"key": ["citty"]}, {"types": {"City": "text"}}], ids=str)
@for_kinds("jsonl", "http")
def test_the_names_in_a_sink_bind_to_a_sample(origin: Origin, option: dict[str, Any]) -> None:
    origin.write_task({"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people", **option})
    assert "did you mean 'city'?" in origin.run(fails=True)
    assert not origin.has_leaked()


def test_a_value_that_is_left_out_before_the_mask_is_not_quoted(origin: Origin) -> None:
    origin.write_table(build_rows("email", "backup"))
    origin.write_task(transform=[{"plugin": "schema", "new_fields": "discard", "fields": ["id", "email"]}, MASK])
    told = origin.run()
    assert "people.backup" in told
    assert SECRET not in told


@for_kinds("csv", "http", *DATABASES)
def test_a_copied_column_is_held_back_until_it_is_accepted(origin: Origin) -> None:
    origin.write_task(transform=[MASK])
    assert "held back" not in origin.run()
    origin.write_table([row | {"city": "Bonn"} for row in build_rows("email", "backup")])
    told = origin.run()
    assert "held back: backup" in told
    assert SECRET not in told
    assert not origin.has_leaked()
    assert origin.select("email, city") == [("***", "Bonn")] * 2
    assert "accepted" in origin.run("--accept-new")
    origin.write_table(build_rows("email", "backup"))
    assert "held back" not in origin.run()
    assert origin.select("email, backup") == [("***", f"{SECRET}-1"), ("***", f"{SECRET}-2")]


@for_kinds("sqlite")
@pytest.mark.parametrize("step", [MASK, {"plugin": "fields", "keep": ["id", "city"]}], ids=["mask", "keep"])
def test_swapped_names_stop_a_table_until_they_are_accepted(origin: Origin, step: dict[str, Any]) -> None:
    def swap_names() -> None:
        for old, new in (("email", "spare"), ("city", "email"), ("spare", "city")):
            origin.execute(f"ALTER TABLE people RENAME {old} TO {new}")

    origin.write_table([row | {"zip": "1"} for row in build_rows("email")])
    origin.write_task(transform=[step])
    origin.run()
    origin.execute("ALTER TABLE people DROP zip")
    assert "swapped" not in origin.run()
    swap_names()
    for options in ("", "--full-refresh --yes"):
        assert "now has city before email" in origin.run(options, fails=True)
        assert not origin.has_leaked()
    origin.run("--accept-new")
    assert origin.select("city") == [(f"{SECRET}-1",), (f"{SECRET}-2",)]
    assert "swapped" not in origin.run()
    swap_names()
    assert "now has email before city" in origin.run(fails=True)


@for_kinds(*KINDS)
def test_a_renamed_column_never_empties_a_filtered_copy(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "fields", "where": "email <> ''"}])
    origin.run()
    origin.write_table(build_rows("e_mail"))
    assert "did you mean 'e_mail'?" in origin.run(fails=True)
    assert origin.select("id") == [(1,), (2,)]


@for_kinds(*DATABASES)
def test_a_new_table_is_held_back_even_by_a_full_refresh(origin: Origin) -> None:
    origin.write_task(streams={"people": {"transform": [{"plugin": "fields", "drop": ["email"]}]}})
    origin.run()
    origin.write_table(build_rows("email"), "shadow")
    for options in ("", "--full-refresh --yes"):
        assert "the new table 'shadow' is held back" in origin.run(options)
        assert not origin.has_leaked()
    assert "held back" not in origin.run("--accept-new")
    assert origin.select("id", "shadow") == [(1,), (2,)]


@for_kinds("sqlite", "postgresql-changes")
def test_a_name_for_all_tables_stays_bound_where_it_has_matched(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.write_table(build_rows("email"), "staff")
    origin.write_task(transform=[MASK, {"plugin": "schema", "new_fields": "evolve"}])
    origin.run()
    assert origin.select("city", "cities") == [("Ulm",)] * 2
    origin.execute("ALTER TABLE staff RENAME email TO mail")
    assert "'staff' no longer has any such field" in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("sqlite", "postgresql-changes")
def test_a_named_table_may_not_disappear(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.write_task(streams={"people": {"transform": [MASK]}})
    origin.run()
    origin.execute("ALTER TABLE people RENAME TO peoples")
    assert "but [streams] names it" in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("sqlite", "postgresql-changes", "mongodb-changes")
def test_a_misspelt_exclusion_is_refused(origin: Origin) -> None:
    origin.options["exclude"] = ["peopel"]
    origin.write_task()
    assert "did you mean 'people'?" in origin.run(fails=True)
    assert not origin.has_leaked()


def test_an_excluded_table_may_disappear(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    origin.options["exclude"] = ["people"]
    origin.write_task()
    origin.run()
    origin.execute("DROP TABLE people")
    origin.run()


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ({"transform": [MASK | {"stream": "peopel"}]}, "did you mean 'people'?"),
        ({"streams": {"peopel*": {"transform": [MASK]}}}, "did you mean 'people'?"),
        ({"transform": [{"plugin": "fields", "where": 'city = "Ulm"'}]}, "put it in single quotes: 'Ulm'"),
        ({"transform": [{"plugin": "fields", "where": "id > '1,5'"}]}, "write a number as 12.5"),
        ({"transform": [{"plugin": "fields", "where": "city > 1"}]}, "city is text"),
        ({"transform": [{"plugin": "schema", "new_fields": "evolve", "required": ["emial"]}]}, "did you mean 'email'?"),
    ],
)
def test_a_transform_that_would_miss_its_target_is_refused(origin: Origin, task: dict[str, Any], words: str) -> None:
    origin.write_task(**task)
    assert words in origin.run(fails=True)
    assert not origin.has_leaked()


@for_kinds("jsonl")
def test_rare_and_nested_fields_are_masked_when_they_come(origin: Origin) -> None:
    origin.write_table([{"id": 1, "user": {"name": "Ada"}}, {"id": 2, "user": {"email": SECRET}}])
    masks = {"user.email": "redact", "phone": "redact"}
    origin.write_task(transform=[{"plugin": "fields", "flatten": ".", "mask": masks, "optional": ["phone"]}])
    origin.run()
    origin.write_table([{"id": 1, "phone": SECRET}, {"id": 2, "user": {"email": SECRET, "mail": SECRET}}])
    assert "held back: user.mail" in origin.run()
    assert origin.select("phone") == [("***",), (None,)]
    assert not origin.has_leaked()


def test_the_commands_that_wait_name_what_is_held_back(origin: Origin) -> None:
    origin.write_task(transform=[MASK])
    origin.run()
    origin.write_table(build_rows("email", "backup"))
    for line in ("run NAME --wait", "task wait NAME", "task watch NAME"):
        told = origin.collect(line)
        assert "people.backup" in told
        assert f"`collect run {origin.name} --accept-new`" in told
    assert "held back" not in origin.collect("run NAME --accept-new --wait")


def add_row(origin: Origin, number: int) -> None:
    origin.execute(f"INSERT INTO people (id, email) VALUES ({number}, '{SECRET}-{number}')")
    origin.execute(f"INSERT INTO cities (id) VALUES ({number})")


@for_kinds("sqlite", "postgresql-changes")
def test_another_mask_key_stops_a_table_until_it_is_restored_or_refreshed(origin: Origin) -> None:
    origin.write_table(build_rows(), "cities")
    cursor = {} if origin.follows_log else {"incremental": {"field": "id"}}
    origin.write_task(transform=[build_hash_mask(store_key("first key"))], mode="incremental", **cursor)
    origin.run()
    store_key("second key")
    add_row(origin, 3)
    told = origin.run(fails=True)
    assert "the mask_key HASH_KEY has changed" in told
    assert f"`collect run {origin.name} --full-refresh --stream people`" in told
    assert origin.select("email") == list_hashes("first key", 2)
    assert len(origin.select("id", "cities")) == 3
    assert "HASH_KEY has changed" in origin.run(fails=True)
    store_key("first key")
    origin.run()
    assert origin.select("email") == list_hashes("first key", 3)
    for key, options in (("second key", "--stream people"), ("third key", "")):
        store_key(key)
        origin.run(f"--full-refresh --yes {options}")
        assert origin.select("email") == list_hashes(key, 3)
    store_key("first key")
    add_row(origin, 4)
    assert "HASH_KEY has changed" in origin.run(fails=True)
    assert origin.select("email") == list_hashes("third key", 3)


@pytest.mark.parametrize("mode", ["replace", "append", "upsert"])
def test_another_mask_key_stops_a_full_run_only_if_it_keeps_rows(origin: Origin, mode: str) -> None:
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "{stream}", "mode": mode}
    origin.write_task(sink, transform=[build_hash_mask(store_key("first key"))])
    origin.run()
    store_key("second key")
    if mode != "replace":
        assert "HASH_KEY has changed" in origin.run(fails=True)
        assert origin.select("email") == list_hashes("first key", 2)
    origin.run("" if mode == "replace" else "--full-refresh --yes")
    assert origin.select("email") == list_hashes("second key", 2)


def test_a_mask_key_stays_bound_between_copies_and_after_their_handover(origin: Origin, mesh: RunningNode) -> None:
    def copy(key: str, *options: str, code: int = OK) -> str:
        arguments = [f"{origin.name}/source.db", f"{origin.name}/copy.db", "--table=people", "--incremental=id"]
        arguments += [f"--set=name={origin.name}", f"--set=transform={json.dumps([build_hash_mask('HASH_KEY')])}"]
        done = subprocess.run(
            [*COMMAND, *arguments, *options], cwd=mesh.root, env=os.environ | {"HASH_KEY": key}, capture_output=True,
            text=True, check=False,
        )  # fmt: skip
        assert done.returncode == code, done.stderr
        return done.stderr

    origin.write_table(build_rows(), "cities")
    copy("first key")
    add_row(origin, 3)
    told = copy("second key", code=FAILED)
    assert "the mask_key HASH_KEY has changed" in told
    assert "repeat the command with --full-refresh" in told
    assert origin.select("email") == list_hashes("first key", 2)
    copy("second key", "--full-refresh", "--yes")
    copy("second key", "--save", str(file := mesh.root / f"{origin.name}.toml"))
    store_key("first key")
    add_row(origin, 4)
    origin.is_submitted = True
    origin.collect(f"submit {file}")
    origin.collect(f"task wait NAME --timeout {HANG_TIMEOUT:g}s", OK, FAILED)
    assert "HASH_KEY has changed" in origin.run(fails=True)
    assert origin.select("email") == list_hashes("second key", 3)
    store_key("second key")
    origin.run()
    assert origin.select("email") == list_hashes("second key", 4)


def test_holding_back_can_be_turned_off(origin: Origin) -> None:
    origin.write_task(transform=[{"plugin": "schema", "new_fields": "evolve"}, MASK])
    origin.run()
    origin.write_table(build_rows("email", "note"))
    origin.write_table(build_rows(), "cities")
    assert "held back" not in origin.run()
    assert len(origin.select("note")) == len(origin.select("id", "cities")) == 2


@for_kinds("jsonl")
def test_a_dead_letter_shows_no_hidden_value_and_replays_the_stored_one(origin: Origin) -> None:
    rows: Rows = [{"id": 1, "mail": "", "pin": 1}, {"id": "two", "mail": f"{SECRET}-1234", "pin": 2}]
    origin.write_table([*rows, {"id": 3, "mail": "", "pin": SECRET}])
    with (origin.folder / "people.jsonl").open("a") as file:
        file.write(f'{{"id": 4, "mail": "{SECRET}\n')
    cast = {"plugin": "fields", "types": {"id": "integer", "pin": "integer"}, "rename": {"mail": "email"}}
    origin.write_task(transform=[cast, {"plugin": "fields", "mask": {"email": "last4"}, "drop": ["pin"]}])
    told = origin.run(fails=True) + origin.collect("logs NAME")
    exported = origin.collect("task errors NAME --dead-letters")
    assert len(exported.splitlines()) == 3
    assert SECRET not in told + exported
    Path("letters.jsonl").write_text(exported.replace('"id":"two"', '"id":2'))
    assert SECRET not in origin.collect("task retry NAME --file letters.jsonl --wait", PARTLY)
    assert origin.select("id, email") == [(1, ""), (2, "***1234")]


def test_a_column_that_is_renamed_during_a_run_is_not_split(origin: Origin) -> None:
    origin.execute(
        "WITH RECURSIVE n(id) AS (SELECT 3 UNION ALL SELECT id + 1 FROM n WHERE id < 40000) "
        "INSERT INTO people SELECT id, id, id FROM n"
    )
    origin.write_task(limits={"shards": 4, "concurrency": 1, "rate": "2000/s"})
    origin.is_submitted = True
    origin.collect("submit task.json")
    origin.wait_for_records("read", 1)
    origin.collect("task pause NAME")
    origin.execute("ALTER TABLE people RENAME city TO town")
    origin.collect("task set NAME rate=none")
    origin.collect("task resume NAME")
    origin.collect("task wait NAME", FAILED)
    assert "a column was renamed" in origin.collect("task errors NAME")
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        origin.select("id")


def test_a_first_run_without_end_holds_back_a_renamed_field(origin: Origin, redis: str) -> None:
    origin.options = {"plugin": "redis-stream", "url": redis, "key": origin.name, "idle_timeout": "never"}
    sink = {"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people"}
    origin.write_task(sink, mode="incremental", transform=[MASK])
    origin.is_submitted = True
    with Redis.from_url(redis) as client:
        client.xadd(origin.name, {"id": 1, "email": SECRET})
        origin.collect("submit task.json")
        origin.wait_for_records("written", 1)
        client.xadd(origin.name, {"id": 2, "mail": SECRET})
        origin.wait_for_records("written", 2)
    assert "held back: mail" in origin.collect("show NAME")
    assert not origin.has_leaked()


def test_a_run_without_end_alerts_of_lost_entries_and_goes_on(origin: Origin, redis: str) -> None:
    origin.options = {"plugin": "redis-stream", "url": redis, "key": origin.name, "idle_timeout": "never"}
    origin.write_task({"plugin": "sql", "path": f"{origin.name}/copy.db", "table": "people"}, mode="incremental")
    origin.is_submitted = True
    with Redis.from_url(redis) as client, client.pipeline() as transaction:
        client.xadd(origin.name, {"id": 1})
        origin.collect("submit task.json")
        origin.wait_for_records("written", 1)
        transaction.xadd(origin.name, {"id": 2})
        transaction.xadd(origin.name, {"id": 3}, maxlen=1, approximate=False)
        transaction.execute()
        origin.wait_for_records("written", 2)
    assert "has lost 1 unread message" in origin.collect("logs NAME")
