"""A migration gives no role a right that it lacked. The servers' own checks of privileges are the judge."""

import pytest

from plugins.migration.guards import install_guards
from plugins.migration.record import RecordTable
from plugins.structure.plan import PHASES
from tests.plugins.databases import ScratchDatabase
from tests.plugins.structure.moving import Move, create_owned_database, run_script
from tests.plugins.structure.test_same_mysql import prepare_move
from tests.plugins.structure.test_same_postgresql import prepare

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
