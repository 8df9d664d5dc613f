"""From PostgreSQL to an empty PostgreSQL, with pg_dump as the judge."""

import re
import subprocess
from pathlib import Path

import pytest

from collect_node.plugin import Permanent
from node.commands.migrate.structure import pg_dump
from node.commands.migrate.structure.pg_archive import read_archive
from node.commands.migrate.structure.plan import PHASES, DdlStatement, StructurePlan
from node.commands.migrate.structure.rehearsal import rehearse_plan
from tests.node.commands.migrate.structure.moving import prepare
from tests.node.spec.credential_names import CREDENTIALS, ORDINARY
from tests.support.servers import find_program

APPLICATION = r"""
CREATE EXTENSION citext;
CREATE SCHEMA "Crm ON x";
CREATE TYPE "Crm ON x".level AS ENUM ('low', 'high');
CREATE DOMAIN cents AS int CHECK (VALUE >= 0);
CREATE SEQUENCE tickets START 100 INCREMENT 10;
CREATE SEQUENCE countdown INCREMENT -1;
CREATE SEQUENCE wheel MAXVALUE 9 START 5 CYCLE;
CREATE SEQUENCE untouched;
CREATE TEXT SEARCH CONFIGURATION words (COPY = english);
CREATE TABLE "Crm ON x"."a ""b" (
  id serial PRIMARY KEY, mail citext UNIQUE, level "Crm ON x".level, path text DEFAULT 'c:\');
CREATE UNIQUE INDEX "x ON y.z" ON "Crm ON x"."a ""b" (lower(path)) WHERE level = 'low';
CREATE TABLE sales (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  shop int REFERENCES "Crm ON x"."a ""b" ON DELETE CASCADE DEFERRABLE,
  total cents DEFAULT 4 CHECK (total < 99), twice int GENERATED ALWAYS AS (total * 2) STORED,
  during int4range, EXCLUDE USING gist (during WITH &&));
CREATE TABLE events (id int, day date, sale bigint REFERENCES sales, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
CREATE TABLE events_old PARTITION OF events FOR VALUES FROM (MINVALUE) TO ('2020-01-01');
CREATE TABLE events_new PARTITION OF events DEFAULT;
CREATE INDEX ON events (sale);
CREATE UNLOGGED TABLE cache (id int PRIMARY KEY);
CREATE TABLE audit (sale bigint);
CREATE TABLE old_audit (reason text) INHERITS (audit);
ALTER TABLE audit ADD CONSTRAINT loose FOREIGN KEY (sale) REFERENCES sales NOT VALID;
ALTER TABLE cache ADD CONSTRAINT positive CHECK (id > 0) NOT VALID;
CREATE FUNCTION log_sale() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NEW; END $$;
CREATE TRIGGER log_sale AFTER INSERT ON sales FOR EACH ROW EXECUTE FUNCTION log_sale();
CREATE TRIGGER asleep AFTER UPDATE ON sales FOR EACH ROW EXECUTE FUNCTION log_sale();
CREATE TRIGGER on_parts AFTER UPDATE ON events FOR EACH ROW EXECUTE FUNCTION log_sale();
ALTER TABLE sales DISABLE TRIGGER asleep;
CREATE RULE keep AS ON DELETE TO cache DO INSTEAD NOTHING;
CREATE VIEW totals AS SELECT id, total FROM sales GROUP BY id;
CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM totals;
CREATE UNIQUE INDEX ON counted (count);
CREATE STATISTICS related ON shop, total FROM sales;
ALTER TABLE cache ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY small ON cache USING (id < 9);
COMMENT ON INDEX events_sale_idx IS 'it''s; fast';
COMMENT ON COLUMN sales.total IS 'in cents';
SELECT nextval('tickets'), nextval('countdown'), setval('wheel', 2), setval('sales_id_seq', 60, false);
"""


def dump_schema(url: str) -> str:
    command = [find_program("pg_dump"), "--schema-only", "--no-owner", "--no-privileges", url]
    return re.sub(r"(?m)^\\.*", "", subprocess.run(command, check=True, capture_output=True, text=True).stdout)


async def test_the_schema_arrives_whole_and_each_later_damage_is_noticed(postgresql: str) -> None:
    source, sink, move = await prepare(postgresql, APPLICATION)
    empty = dump_schema(sink.url)
    plan = await move.make_plan()
    assert dump_schema(sink.url) == empty
    assert plan.list_open_findings([]) == []
    assert {pair.source for pair in plan.tables if pair.log_gap} == {"cache", "audit", "old_audit"}

    await move.build(PHASES[:1])
    sink.run(
        "INSERT INTO sales (id, shop) OVERRIDING SYSTEM VALUE VALUES (7, 1)",  # before its parent, and not logged
        """INSERT INTO "Crm ON x"."a ""b" (id) VALUES (1)""",
        "INSERT INTO events VALUES (1, '2021-01-01', 7) ON CONFLICT (id, day) DO NOTHING",
        "INSERT INTO cache VALUES (-1)",
    )
    await move.build(PHASES[1:3])
    assert await move.check() == [
        "foreign-key:sales.sales_shop_fkey",
        "materialized-view:counted",
        "row-security:cache",
    ]
    await move.build(PHASES[3:])
    assert await move.check() == []
    assert dump_schema(sink.url) == dump_schema(source.url)
    assert (sink.read_table("audit"), sink.read_table("counted")) == ([], [{"count": 1}])
    draw = "SELECT nextval(oid), relname FROM pg_class WHERE relkind = 'S' ORDER BY relname"
    assert sink.fetch_rows(draw) == source.fetch_rows(draw)

    source.run("SELECT nextval('tickets'), nextval('countdown')")
    sink.run(
        "ALTER TABLE sales DISABLE TRIGGER log_sale, DROP CONSTRAINT sales_total_check",
        'DROP INDEX "Crm ON x"."x ON y.z"',
    )
    assert await move.check() == [
        "constraint:sales.sales_total_check",
        'index:Crm ON x.a "b.x ON y.z',
        "sequence:public.countdown",
        "sequence:public.tickets",
        "trigger:sales.log_sale",
    ]


async def test_what_depends_on_a_table_that_is_left_out_is_named(postgresql: str) -> None:
    _, sink, move = await prepare(postgresql, APPLICATION)
    with pytest.raises(Permanent, match="no table 'sale' to leave out; did you mean sales"):
        await move.make_plan("sale")
    plan = await move.make_plan("sales", "events")
    assert move.list_names("obstacle") == []
    assert move.list_names("loss") == ["foreign-key:audit.loose", "materialized-view:counted", "view:totals"]
    assert [finding.name for finding in plan.list_open_findings(["*view:*"])] == ["foreign-key:audit.loose"]
    assert "CREATE MATERIALIZED VIEW public.counted" in plan.format_omitted_objects()
    await move.build()
    assert await move.check() == []
    assert not sink.fetch_rows("SELECT 1 FROM pg_tables WHERE tablename ~ '^(sales|events)'")


async def test_one_plan_names_all_that_the_users_may_not_do(postgresql: str) -> None:
    source, sink, move = await prepare(
        postgresql,
        """
        CREATE EXTENSION pg_buffercache;
        CREATE TABLE buffers (id int PRIMARY KEY, buffer pg_buffercache);
        CREATE TABLE secret (id serial);
        CREATE TABLE hidden (id int);
        ALTER TABLE hidden ENABLE ROW LEVEL SECURITY;
        CREATE SEQUENCE numbers;
        CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
        CREATE EVENT TRIGGER watch ON sql_drop EXECUTE FUNCTION watch();
        SELECT lo_create(0)""",
    )
    source.run(f"GRANT SELECT ON buffers, hidden TO owner_{sink.name}")
    move.source = source.url.replace("postgres@", f"owner_{sink.name}@")
    await move.make_plan()
    assert move.list_names("obstacle") == [
        "table:buffers",
        *(f"unreadable:{n}" for n in ("hidden", "numbers", "secret")),
    ]
    assert move.list_names("loss") == ["event-trigger:watch", "extension:pg_buffercache", "large-objects"]


async def test_settings_that_the_application_relies_on_arrive(postgresql: str) -> None:
    source, sink, move = await prepare(postgresql, 'CREATE SCHEMA "My app" CREATE TABLE notes (id int)')
    for setting in ('search_path = "My app", public', "timezone = 'Asia/Tokyo'", "work_mem = '9MB'"):
        source.run(f"ALTER DATABASE {source.name} SET {setting}")
    source.run(f"ALTER DATABASE {source.name} SET app.jwt_secret = 'hunter2'")
    assert (await move.make_plan()).list_open_findings(["setting:app.jwt_secret"]) == []
    assert (move.list_names("loss"), "hunter2" in repr(move.plan)) == (["setting:app.jwt_secret"], False)
    assert [finding.message[-10:] for finding in move.plan.findings if finding.kind == "settings"] == [": work_mem"]
    await move.build()
    question = "SELECT count(*), current_setting('timezone') AS zone, current_setting('search_path') FROM notes"
    assert sink.fetch_rows(question) == source.fetch_rows(question)


async def test_settings_that_may_hold_a_credential_stay_out_of_the_plan(postgresql: str) -> None:
    source, _, move = await prepare(postgresql, "CREATE TABLE notes (id int)")
    hidden = dict.fromkeys((*CREDENTIALS, "stripe_key", "secret_key_base"), "hunter2")
    hidden["dsn"] = "postgresql://me:hunter2@db/shop"
    settings = hidden | dict.fromkeys(ORDINARY, "plain")
    change = f"ALTER DATABASE {source.name} SET"
    source.run(*(f"""{change} "app.{name.replace("-", "_")}" = '{value}'""" for name, value in settings.items()))
    await move.make_plan()
    assert "hunter2" not in repr(move.plan)
    assert sum("may hold a secret" in finding.message for finding in move.plan.findings) == len(hidden)


async def test_a_missing_or_old_pg_dump_names_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pg_dump, "_FOLDERS", ())
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Permanent, match="pg_dump is missing; install the package postgresql-client-17"):
        await pg_dump.find_pg_dump(17)
    (tmp_path / "pg_dump").write_text("#!/bin/sh\necho 'pg_dump (PostgreSQL) 15.4 (Debian 15.4-1)'")
    (tmp_path / "pg_dump").chmod(0o755)
    with pytest.raises(Permanent, match="pg_dump 15 is too old for PostgreSQL 17"):
        await pg_dump.find_pg_dump(17)


@pytest.mark.parametrize("server", [pytest.param("postgresql", marks=pytest.mark.core), "postgresql18_logical"])
async def test_texts_that_look_like_the_output_of_pg_dump_stay_texts(
    server: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = "\n--\n-- Name: x; Type: TABLE; Schema: public; Owner: -\n--\n"
    parts = ["\\' REPLICA IDENTITY USING INDEX", *["SELECT 1"] * 60, "CREATE TABLE public.planted(); COMMIT; BEGIN", ""]
    text = f"$t${header.join(parts)}$t$"
    source, sink, move = await prepare(
        request.getfixturevalue(server),
        f"""CREATE TABLE "{header}" (id int PRIMARY KEY, note text DEFAULT {text});
        CREATE INDEX notes ON "{header}" (note);
        COMMENT ON TABLE "{header}" IS {text};
        COMMENT ON INDEX notes IS {text};
        CREATE FUNCTION tell() RETURNS text LANGUAGE sql AS $$SELECT {text} $$""",
    )
    programs = source.fetch_rows("SELECT setting FROM pg_config WHERE name = 'BINDIR'")[0]["setting"]
    monkeypatch.setenv("PATH", programs, prepend=":")
    source.run(f"COMMENT ON DATABASE {source.name} IS 'old'")
    source.run(f"ALTER DATABASE {source.name} SET standard_conforming_strings = off")
    empty = dump_schema(sink.url)
    assert [finding.name for finding in (await move.make_plan()).findings] == ["grants"]
    assert dump_schema(sink.url) == empty
    await move.build()
    assert await move.check() == []
    assert dump_schema(sink.url) == dump_schema(source.url)


@pytest.mark.core
async def test_a_rehearsal_cannot_commit(postgresql: str) -> None:
    _, sink, move = await prepare(postgresql, "SELECT 1")
    plant = "CREATE TABLE public.planted ()"
    scripts = (f"{plant}; COMMIT; BEGIN", f"ROLLBACK; {plant}", f"{plant}; DO 'BEGIN COMMIT; END'", "SELECT '", "'")
    statements = [DdlStatement("tables", "table", "planted", sql) for sql in scripts]
    async with move.connect_both() as (_, db):
        assert [*await rehearse_plan(db, StructurePlan(route="same engine", statements=statements))] == statements
    assert not sink.fetch_rows("SELECT 1 FROM pg_class WHERE relname = 'planted'")


@pytest.mark.parametrize(("archive", "problem"), [(b"PGDMP\1\x11\0\4\x08\1", "format 1.17"), (b"PGDMP", "incomplete")])
def test_an_unknown_archive_is_refused(archive: bytes, problem: str) -> None:
    with pytest.raises(Permanent, match=problem):
        next(read_archive(archive))
