"""The rows and sequences that only a prepared sink has."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from collect_node.plugin import Permanent
from node.commands.migrate.structure.sink_sequences import advance_sink_sequences
from tests.node.commands.migrate.structure.moving import Move, create_owned_database, run_script
from tests.plugins.databases import ScratchDatabase

pytestmark = pytest.mark.core
SEEDS = [
    # The table, its columns, its rows in the source and in the sink, and the finding.
    ("django_migrations", "{id}, app text, name text, applied date",
     "(1, 'a', '01', '2020-01-01'), (2, 'b', '01', '2020-01-01')",
     "(1, 'b', '01', '2024-01-01'), (2, 'a', '01', '2024-01-01')", ""),
    ("django_site", "{id}, domain varchar(20) UNIQUE", "(1, 'shop.test')", "(1, 'example.com')", ""),
    ("schema_migrations", "version varchar(20) PRIMARY KEY", "('1'), ('2'), ('3')", "('2'), ('3')", ""),
    ("migrations", "{id}, migration text, batch int", "(1, 'a', 1), (2, 'ü', 2)", "(1, 'a', 1), (2, 'ü', 1)", ""),
    ("positions", "last_event int", "(90)", "(0)", ""),
    ("ar_internal_metadata", "name varchar(20) PRIMARY KEY, value text, updated_at date",
     "('environment', 'production', NULL)", "('environment', 'test', NULL), ('sha1', 'f0', NULL)", "note sink-rows"),
    ("roles", "id int PRIMARY KEY, parent int, FOREIGN KEY (parent) REFERENCES roles (id)",
     "(1, NULL)", "(1, NULL), (2, 1)", "note sink-rows"),
    ("settings", "{id}, name varchar(20) UNIQUE", "(1, 'a'), (2, 'b')", "(1, 'a'), (2, 'B')", "loss sink-rows"),
    ("steps", "file text", "('01.sqlite')", "('01.postgres')", "loss sink-rows"),
    ("locks", "taken date", "", "(NULL)", "loss sink-rows"),
    ("schema_history", "step int PRIMARY KEY, checksum int", "(1, 77)", "(1, 78)", "loss schema-history"),
    ("version", "{id}, number int", "(1, 300)", "(1, 301)", "loss schema-history"),
]  # fmt: skip


def create_file(folder: Path, script: str) -> Path:
    with contextlib.closing(sqlite3.connect(folder / "old.db")) as db:
        db.executescript(script)
    return folder / "old.db"


def build_seeds(system: str, *, is_sink: bool) -> str:
    counter = {"sqlite": "integer", "postgresql": "serial", "mariadb": "int AUTO_INCREMENT"}[system]
    statements = []
    for table, columns, old_rows, new_rows, _ in SEEDS:
        statements.append(f"CREATE TABLE {table} ({columns.format(id=f'id {counter} PRIMARY KEY')})")
        if rows := new_rows if is_sink else old_rows:
            statements.append(f"INSERT INTO {table} VALUES {rows}")
    return ";".join(statements)


@pytest.mark.parametrize(
    ("old", "new"),
    [("sqlite", "postgresql"), ("mariadb", "postgresql"), ("postgresql", "postgresql"), ("mariadb", "mariadb")],
)
async def test_rows_that_only_the_sink_has_are_named_and_ordinary_seeds_stop_nothing(
    old: str, new: str, postgresql: str, mariadb: str, tmp_path: Path
) -> None:
    servers = {"postgresql": postgresql, "mariadb": mariadb}
    script = build_seeds(old, is_sink=False)
    source = create_file(tmp_path, script) if old == "sqlite" else ScratchDatabase(servers[old]).url
    if isinstance(source, str):
        await run_script(source, script)
    move = Move(source, ScratchDatabase(servers[new]).url)
    await run_script(move.sink, build_seeds(new, is_sink=True))
    findings = (await move.make_plan()).findings
    expected = {table: finding for table, *_, finding in SEEDS if finding}
    assert {finding.subject: f"{finding.severity} {finding.kind}" for finding in findings} == expected
    await move.make_plan(*(finding.remedy.rpartition("--exclude ")[2] for finding in findings if finding.remedy))
    assert move.list_names("loss") == []


@pytest.mark.parametrize(("old", "new"), [("sqlite", "postgresql"), ("mariadb", "mariadb")])
async def test_a_foreign_key_that_would_mean_other_rows_is_a_loss(
    old: str, new: str, postgresql: str, mariadb: str, tmp_path: Path
) -> None:
    child = "(role_id int, FOREIGN KEY (role_id) REFERENCES roles (id))"
    tables = f"CREATE TABLE roles (id int PRIMARY KEY, name varchar(9) UNIQUE); CREATE TABLE users {child}"
    script = f"{tables}; INSERT INTO roles VALUES (1, 'admin'), (2, 'user'), (3, 'guest'); INSERT INTO users VALUES (2)"
    source = create_file(tmp_path, script) if old == "sqlite" else ScratchDatabase(mariadb).url
    if isinstance(source, str):
        await run_script(source, script)
    move = Move(source, ScratchDatabase(mariadb if new == "mariadb" else postgresql).url)
    await run_script(
        move.sink,
        f"""{tables}; INSERT INTO roles VALUES (1, 'user'), (2, 'admin'), (3, 'guest'); CREATE TABLE unused {child};
        CREATE TABLE rights {child}; INSERT INTO rights VALUES (2);
        CREATE TABLE quotas {child}; INSERT INTO quotas VALUES (3)""",
    )
    await move.make_plan()
    assert move.list_names("loss") == ["references:rights.role_id"]
    await move.make_plan("roles")
    assert move.list_names("loss") == ["references:users.role_id"]


async def test_a_sequence_is_set_from_its_owner_or_named_or_set_past_all_ids(postgresql: str, tmp_path: Path) -> None:
    posts = "CREATE TABLE posts (id int PRIMARY KEY, place int, made bigint, code text)"
    sink = create_owned_database(postgresql)
    await run_script(
        sink.url,
        f"""{posts}; CREATE TABLE own (id serial); CREATE SEQUENCE owned OWNED BY posts.id;
        CREATE SEQUENCE invoices; ALTER TABLE posts ALTER code SET DEFAULT 'N' || nextval('invoices');
        CREATE SCHEMA ids; CREATE SEQUENCE ids."Feed"; CREATE SEQUENCE ids.blocks INCREMENT 50;
        CREATE SEQUENCE ids.down INCREMENT -1; CREATE SEQUENCE ids.ahead START 900""",
    )
    move = Move(create_file(tmp_path, posts), sink.url)
    plan = await move.make_plan()
    names = ["ids.Feed", "ids.ahead", "ids.blocks", "ids.down", "invoices"]
    assert move.list_names("loss") == [f"sink-sequence:{name}" for name in names]
    async with move.connect_both() as (_, db):
        advance_sink_sequences(db, plan, ["ids.*"])
        with pytest.raises(Permanent, match="invoices"):
            advance_sink_sequences(db, plan, ["invoice"])
    assert move.list_names("loss") == ["sink-sequence:invoices"]

    sink.run("INSERT INTO posts VALUES (7, -23, 1700000000, '')")
    await move.build()
    assert await move.check() == []
    expected = {"owned": 8, "invoices": 1, 'ids."Feed"': 24, "ids.blocks": 73, "ids.down": -24, "ids.ahead": 900}
    assert {name: sink.fetch_rows(f"SELECT nextval('{name}') AS n")[0]["n"] for name in expected} == expected
    async with move.connect_both() as (_, db):
        advance_sink_sequences(db, plan, ["invoices"])
    sink.run("INSERT INTO posts VALUES (8, 0, 0, 'N9000')")
    await move.build()
    assert sink.fetch_rows("SELECT nextval('invoices') AS n") == [{"n": 9001}]
    sink.run("INSERT INTO posts VALUES (2000000000, 0, 0, '')")
    await move.build()
    assert sink.fetch_rows("SELECT nextval('ids.ahead') AS n") == [{"n": 2_000_000_001}]
