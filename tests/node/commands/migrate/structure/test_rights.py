"""A migration gives no role a right that it lacked. The servers' own checks of privileges are the judge."""

import pytest

from node.commands.migrate.databases.guards import install_guards
from node.commands.migrate.databases.record import RecordTable
from node.commands.migrate.structure.plan import PHASES
from tests.node.commands.migrate.structure.moving import Move, create_owned_database, prepare, run_script
from tests.plugins.databases import ScratchDatabase
from tests.support.mysql_application import prepare_move

PUBLIC_RIGHTS = """
SELECT oid::regprocedure::text AS name FROM pg_proc
WHERE oid >= 16384 AND has_function_privilege('public', oid, 'EXECUTE')
UNION SELECT oid::regtype::text FROM pg_type
WHERE oid >= 16384 AND typname !~ '_collect_' AND has_type_privilege('public', oid, 'USAGE')
UNION SELECT 'rows of ' || relname FROM pg_class WHERE oid >= 16384 AND has_table_privilege('public', oid, 'SELECT')
ORDER BY 1"""


@pytest.mark.core
async def test_revocations_arrive_with_their_objects(postgresql: str) -> None:
    source, sink, move = await prepare(
        postgresql,
        """CREATE EXTENSION tablefunc; CREATE EXTENSION pg_stat_statements;
        CREATE TABLE pay (id int); CREATE TYPE mood AS ENUM (); CREATE DOMAIN cents int; CREATE TYPE pair AS (n int);
        CREATE TYPE span AS RANGE (subtype = int);
        CREATE FUNCTION "it's"(mood) RETURNS int LANGUAGE sql SECURITY DEFINER AS 'SELECT 1';
        CREATE PROCEDURE tidy(n int, OUT m int) LANGUAGE sql AS 'SELECT 1';
        CREATE AGGREGATE total(int) (sfunc = int4pl, stype = int);
        CREATE AGGREGATE tally(*) (sfunc = int8inc, stype = int8, initcond = 0);
        REVOKE ALL ON ALL ROUTINES IN SCHEMA public FROM PUBLIC;
        REVOKE ALL ON TYPE mood, cents, pair, pay, span FROM PUBLIC;
        REVOKE ALL ON pg_stat_statements FROM PUBLIC;
        CREATE FUNCTION "it's"() RETURNS int LANGUAGE sql RETURN 1""",
    )
    await move.make_plan()
    assert move.list_names("loss") == [
        "definer:public.it's(public.mood)",
        "extension:pg_stat_statements",
        "revocation:tablefunc",
    ]

    sink = ScratchDatabase(postgresql)
    move.sink = sink.url
    assert [finding.name for finding in (await move.make_plan()).findings] == ["grants"]
    await move.build(PHASES[:1])
    async with move.connect_both() as (_, db):
        await install_guards(RecordTable(db, "public"), move.plan.tables)
    assert sink.fetch_rows(PUBLIC_RIGHTS) == source.fetch_rows(PUBLIC_RIGHTS)


@pytest.mark.parametrize("place", ["SCHEMA public", "DATABASE {}"])
async def test_a_function_that_was_out_of_reach_stays_so(postgresql: str, place: str) -> None:
    source, sink, move = await prepare(postgresql, "CREATE FUNCTION f() RETURNS int SECURITY DEFINER RETURN 1")
    source.run(f"REVOKE ALL ON {place.format(source.name)} FROM PUBLIC")
    await move.make_plan()
    await move.build(PHASES[:1])
    assert "public-rights" in move.list_names("note")
    assert not sink.fetch_rows(PUBLIC_RIGHTS)


@pytest.mark.core
async def test_only_objects_that_would_get_other_rights_are_losses(postgresql: str) -> None:
    source = create_owned_database(postgresql)
    as_owner = source.url
    source.url = as_owner.replace(f"owner_{source.name}@", "postgres@")
    source.run(
        "CREATE TABLE secret (id int)",
        "CREATE TABLE tenants (id int)",
        "ALTER TABLE tenants ENABLE ROW LEVEL SECURITY",
        "GRANT SELECT ON tenants TO PUBLIC",
    )
    await run_script(
        as_owner,
        """CREATE FUNCTION checked(int) RETURNS bool RETURN true; CREATE FUNCTION plain() RETURNS int RETURN 1;
        CREATE FUNCTION filled() RETURNS int RETURN 1; CREATE FUNCTION own() RETURNS int SECURITY DEFINER RETURN 1;
        CREATE TABLE notes (id int DEFAULT plain() CHECK (checked(id)));
        CREATE VIEW ordinary AS SELECT id, plain() FROM notes;
        CREATE VIEW inner_view AS SELECT filled(); CREATE MATERIALIZED VIEW stored AS TABLE inner_view;
        CREATE VIEW peek AS TABLE secret; CREATE VIEW filtered AS TABLE tenants;
        CREATE VIEW invoked WITH (security_invoker) AS TABLE tenants;
        CREATE RULE wipe AS ON INSERT TO notes DO DELETE FROM secret""",
    )
    move = Move(source.url, create_owned_database(postgresql).url)
    await move.make_plan()
    losses = ["definer:filtered", "definer:notes", "definer:own()", "definer:peek"]
    assert move.list_names("loss") == losses
    move.sink = ScratchDatabase(postgresql).url
    await move.make_plan()
    assert move.list_names("loss") == ["definer:checked(integer)", "definer:filled()", *losses]


@pytest.mark.core
async def test_built_in_functions_and_catalogues_gain_no_rights(postgresql: str) -> None:
    source = create_owned_database(postgresql)
    query = "query_to_xml('SELECT rolpassword FROM pg_authid', true, true, '')::text"
    stored = {
        "query": f"SELECT {query}",
        "nested": "TABLE plain",
        "whole": "SELECT table_to_xml('pg_authid', true, true, '')::text",
        "words": "SELECT * FROM ts_stat('SELECT 1')",
        "file": "SELECT pg_read_file('pg_hba.conf')",
        "setting": "SELECT current_setting('primary_conninfo')",
        "samples": "SELECT histogram_bounds::text FROM pg_stats",
        "sessions": "SELECT query FROM pg_stat_activity",
        "operated": "SELECT 'a'::tsquery ### 'SELECT 1'",
        "pivot": "SELECT * FROM crosstab('SELECT 1') AS t(a text, b text)",
        "indirect": "TABLE invoked",
    }
    await run_script(
        source.url,
        f"""CREATE EXTENSION tablefunc; CREATE EXTENSION citext;
        CREATE OPERATOR ### (leftarg = tsquery, rightarg = text, function = ts_rewrite);
        CREATE FUNCTION negated(int, int) RETURNS bool RETURN true;
        CREATE OPERATOR !== (leftarg = int, rightarg = int, function = negated);
        CREATE OPERATOR === (leftarg = int, rightarg = int, function = int4eq, negator = !==);
        CREATE TABLE notes (id serial CHECK (NOT id === 0), body citext UNIQUE DEFAULT {query},
                            at date CHECK (at < now()), twice int GENERATED ALWAYS AS (abs(id) * 2) STORED);
        CREATE INDEX ON notes (lower(body));
        CREATE VIEW plain AS SELECT {query}; CREATE VIEW listed AS SELECT relname FROM pg_class;
        CREATE MATERIALIZED VIEW ordinary AS
          SELECT count(*), rank() OVER (), to_char(now(), 'YYYY'), random(), gen_random_uuid(), jsonb_agg(body)
          FROM notes, listed, pg_roles, information_schema.columns, generate_series(1, 2);
        CREATE VIEW peek AS SELECT rolpassword FROM pg_authid;
        CREATE VIEW invoked WITH (security_invoker) AS SELECT passwd FROM pg_shadow;
        CREATE TABLE checked (n int CHECK ({query} > '')); CREATE DOMAIN limited int CHECK (lo_import('x') > 0);
        CREATE TABLE sampled (n int); CREATE STATISTICS s ON (n || {query}) FROM sampled;
        CREATE TABLE ruled (n int); CREATE RULE r AS ON INSERT TO ruled DO UPDATE pg_authid SET rolsuper = true;"""
        + ";".join(f"CREATE MATERIALIZED VIEW {name} AS {sql} WITH NO DATA" for name, sql in stored.items()),
    )
    move = Move(source.url, ScratchDatabase(postgresql).url)
    await move.make_plan()
    names = [*stored, "negated(integer, integer)", "peek", "invoked", "checked", "limited", "sampled", "ruled"]
    assert move.list_names("loss") == sorted(f"definer:{name}" for name in names)
    move.sink = create_owned_database(postgresql).url
    await move.make_plan()
    assert move.list_names("loss") == ["definer:invoked", "definer:peek", "definer:ruled"]


async def test_default_privileges_are_a_loss_unless_the_role_had_them(postgresql: str, mariadb: str) -> None:
    source, sink, move = await prepare(
        postgresql, "CREATE TABLE pay (id int); CREATE FUNCTION f() RETURNS int RETURN 1"
    )
    role = f"reader_{sink.name}"
    grant = f"ALTER DEFAULT PRIVILEGES FOR ROLE owner_{sink.name} GRANT"
    source.run(f"CREATE ROLE {role}")
    sink.run(f"{grant} SELECT ON TABLES TO {role}", f"{grant} ALL ON FUNCTIONS TO {role}")
    loss = [f"default-privileges:{role}"]
    for change, losses in (
        ("SELECT 1", loss),
        (f"GRANT SELECT ON pay TO {role}", []),
        ("REVOKE ALL ON FUNCTION f FROM PUBLIC", loss),
        ("DROP FUNCTION f", []),
        ("ALTER TABLE pay ENABLE ROW LEVEL SECURITY", loss),
    ):
        source.run(change)
        await move.make_plan()
        assert move.list_names("loss") == losses, change
    other = ScratchDatabase(mariadb)
    other.run("CREATE TABLE pay (id int)")
    move.source = other.url
    await move.make_plan()
    assert move.list_names("loss") == loss
    for change, losses in ("CREATE TABLE pay (id int)", []), (f"REVOKE ALL ON pay FROM {role}", loss):
        sink.run(change)
        await move.make_plan()
        assert move.list_names("loss") == losses, change


@pytest.mark.parametrize("server", [pytest.param("mariadb", marks=pytest.mark.core), "mysql8"])
async def test_a_definer_of_mysql_gains_no_rights(server: str, request: pytest.FixtureRequest) -> None:
    url = request.getfixturevalue(server)
    source, sink, move = prepare_move(url, url, "CREATE TABLE t (n int); CREATE VIEW of_root AS SELECT n FROM t")
    for db in source, sink:
        accounts = f"{db.name}@'%', {db.name}@localhost"
        db.run(f"CREATE USER {accounts}", f"GRANT ALL ON {db.name}.* TO {accounts}")
    create = f"CREATE DEFINER = {source.name}@localhost"
    source.run(
        f"{create} VIEW v AS SELECT n FROM t",
        f"{create} SQL SECURITY INVOKER VIEW invoked AS SELECT n FROM t",
        f"{create} PROCEDURE p() DELETE FROM t",
        f"{create} TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.n = 1",
        f"{create} EVENT e ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' DO DELETE FROM t",
    )
    losses = ["definer:e", "definer:g", "definer:p", "definer:v"]
    await move.make_plan()
    assert move.list_names("loss") == losses
    move.sink = sink.url.replace("root@", f"{sink.name}@")
    await move.make_plan()
    assert move.list_names("loss") == []
    source.run(f"REVOKE DELETE ON {source.name}.* FROM {source.name}@localhost")
    await move.make_plan()
    assert move.list_names("loss") == losses
