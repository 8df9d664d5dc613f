"""From MySQL, MariaDB and SQLite to an empty PostgreSQL. The source is the judge: the sink must behave as it does."""

import contextlib
import datetime as dt
import random
import sqlite3
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin import Permanent
from node.commands.migrate.structure.plan import PHASES
from plugins.sql.database import Database
from tests.node.commands.migrate.structure.moving import Move, connect, create_owned_database, run_script
from tests.plugins.databases import ScratchDatabase

pytestmark = pytest.mark.core

MYSQL = r"""
CREATE TABLE shops (
  id bigint unsigned AUTO_INCREMENT PRIMARY KEY, code int, login varchar(9) UNIQUE,
  token varchar(9) COLLATE utf8mb4_bin, url text,
  UNIQUE KEY code (code), UNIQUE (token), UNIQUE KEY short (url(3)), KEY by_url (url(20)) COMMENT 'fast'
) AUTO_INCREMENT = 50 CHARSET utf8mb4 COMMENT 'it''s, (all)';
CREATE TABLE sales (
  id int PRIMARY KEY, shop bigint unsigned, code int, amount int unsigned DEFAULT 3 COMMENT 'a\\b',
  state enum('open', 'it''s', 'a,b') NOT NULL, tags set('x', 'y') DEFAULT 'x,y', price decimal(6, 2) DEFAULT -1.5,
  title varchar(20) NOT NULL DEFAULT 'a\\b''c\n😀?', raw binary(4) DEFAULT '', magic varbinary(4) DEFAULT 0xff00fe,
  shown tinyint(1) DEFAULT 1, level tinyint(1) DEFAULT 2, flag bit(1) DEFAULT b'1', mask bit(4) DEFAULT b'101',
  day date DEFAULT '2020-02-29', at_time time DEFAULT '10:00:00', sum int DEFAULT (1 + 2), ratio double DEFAULT 1e-7,
  twice bigint AS (amount * 2) STORED, label varchar(40) AS (concat(state, '-', id)) VIRTUAL,
  UNIQUE KEY code (code), KEY by_amount (amount DESC, id), CONSTRAINT few CHECK (amount < 100 OR shown = 0),
  FOREIGN KEY (shop) REFERENCES shops (id) ON DELETE CASCADE ON UPDATE SET NULL) CHARSET utf8mb4;
CREATE TABLE notes (
  id int PRIMARY KEY, body json, made datetime NOT NULL DEFAULT CURRENT_TIMESTAMP,
  touched timestamp(3) NULL ON UPDATE CURRENT_TIMESTAMP(3))"""
MYSQL_STEPS = [
    "INSERT INTO shops (code, login, token, url) VALUES (1, 'Ada', 'x', 'abcd')",
    "SELECT id FROM shops",
    *(f"INSERT INTO shops (id, {column}) VALUES ({n}, {value})" for n, (column, value) in enumerate([
        ("code", "1"), ("login", "'ADA'"), ("login", "'Bob'"), ("token", "'X'"), ("token", "'x'"), ("url", "'abcx'"),
        ("url", "'abx'"), ("login", "'much too long'"),
    ], 1)),
    "INSERT INTO sales (id, shop, code) VALUES (1, 50, 1), (2, 3, 2), (3, 4, 3)",
    *(f"UPDATE sales SET {change} WHERE id = 1" for change in (
        "code = 2", "shop = 99", "amount = -1", "amount = 100", "amount = 3000000000, shown = false", "state = 'lost'",
        "state = 'it''s'", "state = 'a,b'", "state = NULL", "tags = 'z'", "tags = ''", "tags = 'y'", "level = 7",
    )),
    "DELETE FROM shops WHERE id = 3",
    "UPDATE shops SET id = 40 WHERE id = 4",
    "SELECT * FROM sales ORDER BY id",
    "INSERT INTO notes (id, body, touched) VALUES (1, '[1]', '2020-01-01'), (2, '[1]', '2020-01-01'), (3, NULL, NULL)",
    "UPDATE notes SET body = 'no JSON'",
    "UPDATE notes SET body = '[1]' WHERE id = 1",
    "UPDATE notes SET body = '[2]', touched = '2021-01-01' WHERE id = 2",
    "UPDATE notes SET body = '[2]' WHERE id = 3",
    "SELECT touched > '2020-06-01', touched > '2021-06-01', made BETWEEN '2024-01-01' AND now() FROM notes ORDER BY id",
]  # fmt: skip
SQLITE = """
CREATE TABLE [lists] ( -- a comment, with (a parenthesis
  id INTEGER PRIMARY KEY AUTOINCREMENT, "name" TEXT NOT NULL DEFAULT "inbox" COLLATE NOCASE UNIQUE,
  shared BOOLEAN DEFAULT 0, price DECIMAL DEFAULT -1.5, raw BLOB DEFAULT x'00ff', mood VARCHAR(2) DEFAULT happy,
  made TEXT DEFAULT CURRENT_TIMESTAMP, epoch INT DEFAULT (strftime('%s', 'now')),
  props TEXT CHECK ((JSON_VALID("props") OR "props" IS NULL)));
CREATE TABLE items (
  id INTEGER, list REFERENCES LISTS ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED, place INTEGER CHECK (Place >= 0),
  gone TEXT, half INT AS (place / 2), PRIMARY KEY (ID) CONSTRAINT short CHECK (length(gone) < 4));
CREATE UNIQUE INDEX one_place ON items (list, place DESC) WHERE gone IS NULL;
CREATE UNIQUE INDEX one_word ON items (lower(gone));
CREATE TABLE units (code TEXT PRIMARY KEY, added DATETIME DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'NOW')));
CREATE TABLE sizes (unit INTEGER REFERENCES units, added TEXT DEFAULT (strftime('%Y-%m-%d %H:%M', CURRENT_TIMESTAMP)));
INSERT INTO lists (id, price) VALUES (40, 1);
DELETE FROM lists"""
SQLITE_STEPS = [
    "INSERT INTO lists DEFAULT VALUES",
    "SELECT id, name, shared, price, raw, mood, length(made), epoch > 1700000000 FROM lists",
    *(f"INSERT INTO lists (id, name) VALUES ({n}, '{name}')" for n, name in enumerate(["INBOX", "ä", "Ä"])),
    *(f"UPDATE lists SET {change}" for change in ("props = '{'", "props = '{}'", "mood = 'very long'", "name = NULL")),
    "INSERT INTO items (list, place) VALUES (41, 5), (1, 5)",
    *(f"INSERT INTO items (id, list, place, gone) VALUES ({n}, {values})" for n, values in enumerate([
        "41, 5, NULL", "41, 5, 'yes'", "41, 6, 'YES'", "41, -1, NULL", "99, 1, NULL", "1, 1, 'long'", "1, 1, 'äöü'",
    ], 10)),
    "DELETE FROM lists WHERE id = 1",
    "SELECT * FROM items ORDER BY id",
    "INSERT INTO units (code) VALUES ('7')",
    *(f"INSERT INTO sizes (unit) VALUES ({unit})" for unit in (7, 8)),
    "SELECT units.added > '2024-01-01', length(sizes.added) FROM units, sizes",
]  # fmt: skip


async def try_statement(db: Database, statement: str) -> object:
    """The rows in a form that all engines share, or "refused"."""
    try:
        async with db.transaction():
            if not statement.startswith("SELECT"):
                await db.execute(statement)
                return "accepted"
            return [[*map(simplify_value, row)] for row in await db.fetch_rows(statement)]
    except Permanent:
        await db.end_transaction(commit=False)  # SQLite keeps it open after a COMMIT that has failed
        return "refused"


def simplify_value(value: Any) -> object:
    if isinstance(value, bytes) and len(value) == 1:  # a BIT
        return float(value[0])
    if isinstance(value, str | dt.date | dt.time):
        with contextlib.suppress(ValueError):
            return float(str(value))
        return str(value)
    return float(value) if isinstance(value, int | Decimal) else value


async def compare_behaviour(move: Move, statements: Sequence[str], settings: Sequence[str] = ()) -> list[object]:
    """Run the statements on both sides, and return what they gave. `settings`: statements for the source."""
    source = await connect(move.source, "application")
    sink = await connect(move.sink, "application")
    try:
        await source.writer.enforce_constraints()
        for setting in settings:
            await source.execute(setting)
        outcomes = []
        for statement in statements:
            outcomes.append(await try_statement(source, statement))
            assert await try_statement(sink, statement) == outcomes[-1], statement
        return outcomes
    finally:
        await source.close()
        await sink.close()


async def prepare_move(server: str | Path, postgresql: str, script: str) -> tuple[Move, ScratchDatabase]:
    sink = create_owned_database(postgresql)
    if isinstance(server, Path):
        with contextlib.closing(sqlite3.connect(server / "old.db")) as db:
            db.executescript(script)
        return Move(server / "old.db", sink.url), sink
    source = ScratchDatabase(server)
    await run_script(source.url, script)
    return Move(source.url, sink.url), sink


@pytest.mark.parametrize("server", ["mariadb", "mysql8"])
@pytest.mark.campaign("*mysql8*")
async def test_mysql_tables_behave_as_before(server: str, postgresql: str, request: pytest.FixtureRequest) -> None:
    move, sink = await prepare_move(request.getfixturevalue(server), postgresql, MYSQL)
    plan = await move.make_plan()
    assert plan.list_open_findings([]) == []
    assert [pair.source for pair in plan.tables if pair.log_gap] == ["sales"]
    await move.build()
    assert await move.check() == []
    assert (await compare_behaviour(move, MYSQL_STEPS)).count("refused") == 13
    comments = sink.fetch_rows("SELECT description FROM pg_description WHERE objoid >= 16384")
    assert {row["description"] for row in comments} == {"fast", "it's, (all)", "a\\b"}
    assert sink.fetch_rows("SELECT 1 FROM pg_indexes WHERE indexname = 'by_amount' AND indexdef ~ 'amount DESC, id'")
    sink.run("DROP TRIGGER notes_on_update ON notes", "ALTER TABLE sales DROP CONSTRAINT few")
    assert {"constraint:sales.few", "trigger:notes.notes_on_update"} <= {*await move.check()}


@pytest.mark.parametrize(("server", "losses"), [("mariadb", []), ("mysql8", ["emoji:t.mood", "emoji:t.tags"])])
async def test_an_unused_emoji_member_is_allowed_or_is_a_loss(
    server: str, losses: list[str], postgresql: str, request: pytest.FixtureRequest
) -> None:
    script = "CREATE TABLE t (id int PRIMARY KEY, mood enum('a', '😀'), tags set('a', '😀')) CHARSET utf8mb4"
    move, _ = await prepare_move(request.getfixturevalue(server), postgresql, script)
    await move.make_plan()
    assert move.list_names("loss") == losses
    await move.build()
    if not losses:
        assert await compare_behaviour(move, ["INSERT INTO t VALUES (1, '😀', 'a,😀')"]) == ["accepted"]


async def test_sqlite_tables_behave_as_before(tmp_path: Path, postgresql: str) -> None:
    move, _ = await prepare_move(tmp_path, postgresql, SQLITE)
    assert (await move.make_plan()).list_open_findings([]) == []
    await move.build()
    assert await move.check() == []
    assert (await compare_behaviour(move, SQLITE_STEPS)).count("refused") == 9


async def test_long_values_are_indexed(tmp_path: Path, postgresql: str) -> None:
    text = random.Random(47).randbytes(5000).hex()
    insert = f"INSERT INTO pages (url, body) VALUES ('{text}', '{text}')"
    script = "CREATE TABLE pages (url TEXT UNIQUE, body TEXT, seen BOOLEAN DEFAULT 'f'); CREATE INDEX b ON pages (body)"
    move, sink = await prepare_move(tmp_path, postgresql, f"{script}; CREATE INDEX c ON pages (seen, body); {insert}")
    assert (await move.make_plan()).list_open_findings([]) == []
    await move.build(PHASES[:1])
    sink.run(insert)
    await move.build(PHASES[1:])
    assert await compare_behaviour(move, [insert, insert.replace("('", "('x")]) == ["refused", "accepted"]


CONDITIONS = [
    "a > b", "a + b * 2 <> 5", "a / b > 1", "a % 2 = 0", "-a < b - 1", "a * 2000000000 > b", "NOT a",
    "a BETWEEN 1 AND b",
    "a NOT IN (1, 2)", "flag = 1", "flag + a > 1", "flag IN (0, 2)", "flag", "abs(a) = coalesce(b, 1)", "s = 'ab'",
    "s IN ('AB', 'c')", "t <> 'AB'", "s LIKE 'a%'", "t NOT LIKE '_b'", "length(s) = 2", "lower(t) = t", "trim(t) <> ''",
    "substr(t, 2, 1) = 'b'", "(a IS NULL) = (s IS NULL)", "CASE WHEN a > 0 THEN b ELSE 1 END = 1", "nullif(a, 1) > 0",
    "CASE s WHEN 'ab' THEN 1 ELSE 0 END", "d >= '2020-01-01'", "replace(t, 'a', '') = 'b'", "flag IS NOT TRUE",
]  # fmt: skip
MYSQL_CONDITIONS = ["a <=> b", "a DIV 2 = 1", "concat(s, a) = 'ab1'", "s REGEXP '^a[a-c]$'", "if(flag, a, b) > 0"]
SQLITE_CONDITIONS = ["a IS b", "t || a = 'ab1'", "a == 1 OR b NOTNULL AND flag", 't <> "ab"']
VALUES = {
    **dict.fromkeys("ab", ("-3", "0", "1", "2", "3")),
    **dict.fromkeys("st", ("'ab'", "'AB'", "'c'", "''", "'ñ'")),
    "flag": ("true", "false"),
    "d": ("'2019-12-31'", "'2020-01-01'"),
}


@pytest.mark.parametrize("server", ["mariadb", "mysql8", "tmp_path"])
async def test_expressions_give_the_same_values(server: str, postgresql: str, request: pytest.FixtureRequest) -> None:
    """Generated columns show the value of each condition for many rows with one statement."""
    is_sqlite = server == "tmp_path"
    conditions = CONDITIONS + (SQLITE_CONDITIONS if is_sqlite else MYSQL_CONDITIONS)
    loose, exact = ("NOCASE", "BINARY") if is_sqlite else ("utf8mb4_general_ci", "utf8mb4_bin")
    columns = f"id int, a int, b int, s varchar(5) COLLATE {loose}, t varchar(5) COLLATE {exact}, flag boolean, d date"
    computed = "".join(
        f", c{n} int AS (CASE WHEN {c} THEN 1 WHEN NOT ({c}) THEN 0 END)" for n, c in enumerate(conditions)
    )
    move, _ = await prepare_move(request.getfixturevalue(server), postgresql, f"CREATE TABLE x ({columns}{computed})")
    assert (await move.make_plan()).list_open_findings([]) == []
    await move.build(PHASES[:1])
    chance = random.Random(47)
    rows = (f"({n}, {', '.join(chance.choice([*values, 'NULL']) for values in VALUES.values())})" for n in range(300))
    insert = f"INSERT INTO x (id, {', '.join(VALUES)}) VALUES {', '.join(rows)}"
    lenient = [] if is_sqlite else ["SET sql_mode = ''"]  # a strict server refuses to store a division by zero
    selects = [f"SELECT c{n} /* {condition} */ FROM x ORDER BY id" for n, condition in enumerate(conditions)]
    assert "refused" not in await compare_behaviour(move, [insert, *selects], lenient)


async def test_one_plan_names_all_that_mysql_loses(mysql8: str, postgresql: str) -> None:
    move, sink = await prepare_move(
        mysql8,
        postgresql,
        r"""
        SET sql_mode = '', foreign_key_checks = 0;
        CREATE TABLE logs (id int PRIMARY KEY);
        CREATE TABLE teams (id int PRIMARY KEY, founded date NOT NULL, closed datetime NOT NULL DEFAULT 0, size int,
          place point, motto text, mood enum('ok'), chance double DEFAULT (rand()), hash char(32) AS (md5(motto)),
          FULLTEXT KEY words (motto), KEY (size), CONSTRAINT late CHECK (motto > 'a'));
        CREATE TABLE players (id int PRIMARY KEY, team int, log int, size int, next int AS (id + 1),
          later int AS (next + 1), CONSTRAINT plays FOREIGN KEY (team) REFERENCES teams (id),
          CONSTRAINT logged FOREIGN KEY (log) REFERENCES logs (id),
          CONSTRAINT sized FOREIGN KEY (size) REFERENCES teams (id));
        INSERT INTO teams (id, founded, closed, motto, mood) VALUES (1, 0, now(), 'b\0', 'bad');
        INSERT INTO players (id, team) VALUES (1, 404);
        CREATE VIEW everyone AS SELECT * FROM players;
        CREATE TRIGGER shout BEFORE INSERT ON teams FOR EACH ROW SET NEW.motto = upper(NEW.motto);
        CREATE TRIGGER unseen BEFORE INSERT ON logs FOR EACH ROW SET NEW.id = 1;
        CREATE PROCEDURE tidy() DELETE FROM teams;
        CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY DISABLE DO CALL tidy()""",
    )
    plan = await move.make_plan("logs")
    assert move.list_names("obstacle") == ["nul:teams.motto"]
    assert move.list_names("loss") == [
        "constraint:teams.late",
        "default:teams.chance",
        "event:nightly",
        "foreign-key:players.logged",
        "generated:teams.hash",
        "index:teams.words",
        "orphans:players.plays",
        "procedure:tidy",
        "trigger:shout",
        "type:teams.place",
        "view:everyone",
        "zero-date:teams.closed",
        "zero-date:teams.founded",
    ]
    assert "SET NEW.motto = upper(NEW.motto);" in plan.format_omitted_objects()
    await move.build(PHASES[:1])
    sink.run("INSERT INTO teams (id, mood) VALUES (1, '')", "INSERT INTO players (id, team) VALUES (1, 404)")
    await move.build(PHASES[1:])
    assert await move.check() == []
    with pytest.raises(Exception, match="plays"):
        sink.run("INSERT INTO players (id, team) VALUES (2, 404)")


async def test_one_plan_names_all_that_sqlite_loses(tmp_path: Path, postgresql: str) -> None:
    move, _ = await prepare_move(
        tmp_path,
        postgresql,
        """
        CREATE TABLE tags (name TEXT PRIMARY KEY, slug TEXT UNIQUE ON CONFLICT REPLACE CHECK (slug GLOB '[a-z]*'),
                           parent TEXT REFERENCES tags, kind TEXT REFERENCES tags (parent), lost REFERENCES nowhere);
        CREATE TABLE _collect_mine (id INT);
        CREATE TABLE _collection (mixed BLOB);
        CREATE TABLE twins (Ä TEXT, ä TEXT);
        INSERT INTO _collection VALUES (x'00'), ('text');
        CREATE VIRTUAL TABLE search USING fts5(body);
        CREATE VIEW names AS SELECT name FROM tags;
        CREATE TRIGGER keep BEFORE DELETE ON tags BEGIN SELECT RAISE(ABORT, 'no'); END;
        INSERT INTO tags (name, slug, parent) VALUES (NULL, 'a' || char(0), 'gone')""",
    )
    await move.make_plan()
    assert move.list_names("obstacle") == ["name:twins.ä", "nul:tags.slug"]
    assert "primary-key:tags" in move.list_names("note")
    assert move.list_names("loss") == [
        "blobs:_collection.mixed",
        "clause:tags.1",
        "constraint:tags.tags_slug_check",
        "foreign-key:tags.tags_kind_fkey",
        "foreign-key:tags.tags_lost_fkey",
        "orphans:tags.tags_parent_fkey",
        "table:_collect_mine",
        "trigger:keep",
        "view:names",
        "virtual-table:search",
    ]
