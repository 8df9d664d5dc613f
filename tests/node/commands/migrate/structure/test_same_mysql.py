"""From MySQL to an empty MySQL, with SHOW CREATE as the judge."""

import pytest

from collect_node.plugin import Permanent
from node.commands.migrate.structure.plan import PHASES, DdlStatement, StructurePlan
from tests.node.commands.migrate.structure.moving import Move
from tests.plugins.databases import ScratchDatabase
from tests.support.mysql_application import APPLICATION, prepare_move, show_objects


@pytest.mark.parametrize("server", ["mariadb", "mysql8"])
async def test_the_schema_arrives_whole(server: str, request: pytest.FixtureRequest) -> None:
    url = request.getfixturevalue(server)
    source, sink, move = prepare_move(url, url, APPLICATION)
    assert (await move.make_plan()).list_open_findings([]) == []
    await move.build(PHASES[:1])
    sink.run("INSERT INTO sales VALUES ('2020-01-01', 1, 404, 1)")
    source.run("SET sql_mode = ''", "ANALYZE TABLE shops", "ALTER TABLE shops AUTO_INCREMENT = 90")
    await move.build(PHASES[1:])
    assert await move.check() == []
    assert show_objects(sink) == show_objects(source)
    sink.run("INSERT INTO shops (opened) VALUES (now())", "INSERT INTO sales VALUES ('2020-01-02', NULL, 90, 1)")
    assert [row["total"] for row in sink.read_table("sales")] == [1, 20]

    sink.run("DROP TRIGGER z_first", "ALTER TABLE sales DROP FOREIGN KEY sold")
    source.run("SET sql_mode = ''", "ALTER TABLE shops AUTO_INCREMENT = 99")
    assert await move.check() == ["foreign-key:sales.sold", "sequence:shops", "trigger:sales.z_first"]

    move.sink = ScratchDatabase(url).url
    await move.make_plan("shops")
    assert move.list_names("loss") == ["foreign-key:sales.sold", "view:a_sum", "view:z_totals"]


async def test_mariadb_gets_its_own_collations_and_transactions(mysql8: str, mariadb: str) -> None:
    script = "CREATE TABLE words (word varchar(9) PRIMARY KEY, n int CHECK (n > 0)) ENGINE MyISAM ROW_FORMAT FIXED"
    _, sink, move = prepare_move(mysql8, mariadb, script)
    assert (await move.make_plan()).list_open_findings([]) == []
    assert "engine:words" in move.list_names("note")
    await move.build()
    assert await move.check() == []
    with pytest.raises(Exception, match="Duplicate"):
        sink.run("INSERT INTO words (word) VALUES ('a'), ('A')")


async def test_mysql_takes_the_checks_of_mariadb(mariadb: str, mysql8: str) -> None:
    _, sink, move = prepare_move(
        mariadb,
        mysql8,
        """CREATE TABLE a (props json, n int CHECK (n > 0), CHECK (n < 9)); CREATE TABLE b (n int, CHECK (n < 9));
        CREATE VIEW elsewhere AS SELECT 1 FROM mysql.user; CREATE VIEW broken AS SELECT n FROM b;
        CREATE OR REPLACE TABLE b (m int, CHECK (m < 9));
        CREATE TABLE c (bad char(1) CHARSET cp1250, good char(1) CHARSET cp1250) SELECT x'81' AS bad, x'e9' AS good""",
    )
    await move.make_plan()
    assert move.list_names("obstacle") == []
    assert move.list_names("loss") == ["characters:c.bad", "view:broken", "view:elsewhere"]
    await move.build()
    assert await move.check() == []
    sink.run("ALTER TABLE a DROP CHECK a_chk_2")
    assert await move.check() == ["constraint:a.a_chk_2"]


async def test_values_that_json_text_cannot_hold_are_a_loss(mysql8: str) -> None:
    script = """CREATE TABLE t (day json, digits json, plain json); INSERT INTO t VALUES (
        json_array(DATE '2020-01-01'), json_array(0.12345678901234567890123), '[0.1, 1e300, "2020-01-01", {"é": null}]'
    ), (NULL, NULL, NULL)"""
    _, _, move = prepare_move(mysql8, mysql8, script)
    await move.make_plan()
    assert move.list_names("loss") == ["json-types:t.day", "json-types:t.digits"]


async def test_an_invalid_member_of_an_enum_is_an_obstacle(mariadb: str) -> None:
    script = "CREATE TABLE t (bad enum('a'), good enum('', 'a')); INSERT IGNORE INTO t VALUES ('x', ''), (NULL, 'a')"
    _, _, move = prepare_move(mariadb, mariadb, script)
    await move.make_plan()
    assert move.list_names("obstacle") == ["invalid-enum:t.bad"]


@pytest.mark.parametrize(("server", "losses"), [("mariadb", []), ("mysql8", ["emoji:checked", "emoji:unused.mood"])])
async def test_an_emoji_in_a_definition_arrives_or_is_a_loss(
    server: str, losses: list[str], request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(server)
    source, sink, move = prepare_move(
        url,
        url,
        r"""CREATE TABLE t (
          optional varchar(9) DEFAULT 'a\\''😀', required char(9) NOT NULL DEFAULT '😀',
          asked char(9) NOT NULL DEFAULT '?', wide varchar(9) CHARSET utf16 DEFAULT '😀') CHARSET utf8mb4;
        CREATE TABLE checked (word varchar(9), CHECK (word <> '😀')) CHARSET utf8mb4;
        CREATE TABLE unused (mood enum('😀', 'why?'), tags set('a')) CHARSET utf8mb4""",
    )
    await move.make_plan()
    assert move.list_names("loss") == losses
    await move.build(PHASES[:1])
    for db in source, sink:
        db.run("INSERT INTO t () VALUES ()", "INSERT INTO unused (mood) VALUES (1), (2)")
    assert sink.read_table("t") == source.read_table("t")
    assert (sink.read_table("unused") == source.read_table("unused")) == (not losses)


async def test_missing_privileges_and_types_are_named(mariadb: str, mysql8: str) -> None:
    source, sink, move = prepare_move(
        mariadb,
        mysql8,
        """CREATE TABLE hosts (address inet6); CREATE TABLE notes (id int);
        CREATE TABLE bills (year int, id int AUTO_INCREMENT, PRIMARY KEY (year, id)) ENGINE MyISAM;
        CREATE TRIGGER stamp BEFORE INSERT ON notes FOR EACH ROW SET NEW.id = 1""",
    )
    for db, privileges in (source, "SELECT, TRIGGER"), (sink, "CREATE, CREATE TEMPORARY TABLES, SELECT"):
        db.run(*(f"CREATE USER {db.name}@'{host}'" for host in ("%", "localhost")))
        db.run(f"GRANT {privileges} ON {db.name}.* TO {db.name}@'%', {db.name}@localhost")
    move = Move(*(db.url.replace("root@", f"{db.name}@") for db in (source, sink)))
    await move.make_plan()
    assert move.list_names("obstacle") == [
        "counter:bills",
        "privileges",
        "privileges:triggers",
        "table:bills",
        "table:hosts",
    ]
    assert move.list_names("loss") == ["hidden:routines"]


async def test_sequences_of_mariadb_continue(mariadb: str) -> None:
    script = "CREATE SEQUENCE ids NOCACHE; CREATE TABLE notes (id int DEFAULT nextval(ids)); DO setval(ids, 40)"
    source, sink, move = prepare_move(mariadb, mariadb, script)
    await move.make_plan()
    await move.build()
    assert await move.check() == []
    assert sink.fetch_rows("INSERT INTO notes () VALUES () RETURNING id") == [{"id": 41}]
    assert source.fetch_rows("SELECT nextval(ids) AS id") == [{"id": 41}]


async def test_comments_and_defaults_are_not_taken_for_code(mariadb: str, mysql8: str) -> None:
    script = """CREATE TABLE `');CREATE TABLE planted (n int);#` (
        n int COMMENT 'CHECK (`n` > 0)' CHECK (n > 0), word varchar(50) DEFAULT 'COLLATE utf8mb4_nopad_bin'
    ) ENGINE MyISAM COMMENT 'ENGINE=MyISAM ROW_FORMAT=FIXED'"""
    _, sink, move = prepare_move(mariadb, mysql8, script)
    assert (await move.make_plan()).list_open_findings([]) == []
    assert not sink.fetch_rows("SHOW TABLES")
    await move.build()
    [shown] = sink.fetch_rows("SHOW CREATE TABLE `');CREATE TABLE planted (n int);#`")
    for text in ("'CHECK (`n` > 0)'", "'COLLATE utf8mb4_nopad_bin'", "'ENGINE=MyISAM ROW_FORMAT=FIXED'"):
        assert text in shown["Create Table"]

    _, _, move = prepare_move(mysql8, mariadb, "CREATE PROCEDURE p() BEGIN /*M! DROP TABLE t; */ SELECT 1; END")
    await move.make_plan()
    assert move.list_names("loss") == ["procedure:p"]


@pytest.mark.parametrize("server", [pytest.param("mariadb", marks=pytest.mark.core), "mysql8"])
async def test_a_definition_cannot_bring_a_second_statement(server: str, request: pytest.FixtureRequest) -> None:
    sink = ScratchDatabase(request.getfixturevalue(server))
    move = Move(sink.url, sink.url)
    statement = DdlStatement("tables", "table", "t", "CREATE TABLE t (n int); CREATE TABLE planted (n int)")
    move.plan = StructurePlan(route="same engine", statements=[statement])
    with pytest.raises(Permanent, match="SQL syntax"):
        await move.build(PHASES[:1])
    assert not sink.fetch_rows("SHOW TABLES")
