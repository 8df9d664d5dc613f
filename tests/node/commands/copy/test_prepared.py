"""Copies into tables that the user has prepared, judged by plain SELECTs. PostgreSQL is written without a superuser."""

import contextlib
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import COMMAND, read_result
from tests.plugins.databases import ScratchDatabase, Session, connect_session, open_session, query_file

pytestmark = pytest.mark.slow
SERVERS = ["postgresql", "mariadb", "sqlite"]
SHOPS = [
    "CREATE TABLE towns (id int PRIMARY KEY, name varchar(9) UNIQUE)",
    """CREATE TABLE shops (id int PRIMARY KEY, town int NOT NULL, boss int NOT NULL{},
                           FOREIGN KEY (town) REFERENCES towns (id) ON DELETE CASCADE)""",
    "CREATE TABLE people (id int PRIMARY KEY, shop int NOT NULL, FOREIGN KEY (shop) REFERENCES shops (id))",
    "CREATE TABLE sales (id int PRIMARY KEY, seller int, FOREIGN KEY (seller) REFERENCES people (id))",
]
SHOP_TABLES = ["towns", "shops", "people", "sales"]
OpenDatabase = Callable[[str], Session]


@pytest.fixture
def open_database(request: pytest.FixtureRequest) -> Iterator[OpenDatabase]:
    """Opens a new database on a server. The source is the SQLite file of `open_session`."""

    def open_one(server: str) -> Session:
        if server != "sqlite":
            return stack.enter_context(connect_session(ScratchDatabase(request.getfixturevalue(server)).url))
        folder = Path(uuid.uuid4().hex)
        folder.mkdir()
        return stack.enter_context(open_session(request, server, folder))._replace(url=f"{folder}/source.db")

    with contextlib.ExitStack() as stack:
        yield open_one


def run_all(session: Session, *statements: str) -> None:
    for statement in statements:
        session.run(statement)


def create_shops(session: Session) -> None:
    boss = "FOREIGN KEY (boss) REFERENCES people (id)"
    is_file = "://" not in session.url
    run_all(session, *(table.format(f", {boss}" * is_file) for table in SHOPS))
    if not is_file:
        session.run(f"ALTER TABLE shops ADD {boss}")


def replace_rows(session: Session, **tables: str) -> None:
    for name, rows in tables.items():
        run_all(session, f"DELETE FROM {name}", f"INSERT INTO {name} VALUES {rows}")


def log_in_as_loader(sink: Session, *, sequences: str = "ALL") -> str:
    """Return the address for a user of PostgreSQL who may write the tables, but does not own them."""
    if not sink.url.startswith("postgresql"):
        return sink.url
    role = f"loader{uuid.uuid4().hex[:8]}"
    run_all(sink, f"CREATE ROLE {role} LOGIN", f"GRANT ALL ON SCHEMA public TO {role}")
    sink.run(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    sink.run(f"GRANT {sequences} ON ALL SEQUENCES IN SCHEMA public TO {role}")
    return sink.url.replace("postgres@", f"{role}@")


def read_tables(session: Session, names: Sequence[str]) -> dict[str, list[tuple[object, ...]]]:
    return {name: sorted(map(tuple, session.run(f"SELECT * FROM {name}"))) for name in names}


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.campaign("sqlite", "mariadb")
def test_tables_that_refer_to_each_other_are_filled_and_replaced(open_database: OpenDatabase, server: str) -> None:
    source = open_database("sqlite")
    sink = open_database(server)
    create_shops(source)
    create_shops(sink)
    sink.run("INSERT INTO towns VALUES (1, 'seed')")
    url = log_in_as_loader(sink)
    versions = [
        {"towns": "(1, 'a'), (2, 'b')", "shops": "(1, 1, 1), (2, 2, 2)", "people": "(1, 2), (2, 1)", "sales": "(1, 2)"},
        {"towns": "(1, 'a'), (3, 'c')", "shops": "(1, 3, 3), (3, 1, 1)", "people": "(1, 3), (3, 1)", "sales": "(1, 3)"},
        {"towns": "(1, 'c'), (3, 'a')"},  # no order of updates satisfies the unique index
    ]
    for rows in versions:
        replace_rows(source, **rows)
        assert read_result(source.url, url, "--yes").warnings == []
        assert read_tables(sink, SHOP_TABLES) == read_tables(source, SHOP_TABLES)
    before = read_tables(sink, SHOP_TABLES)
    replace_rows(source, shops="(1, 3, 99), (3, 1, 1)")
    assert "boss" in str(read_result(source.url, url, code=3))
    assert read_tables(sink, SHOP_TABLES) == before


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.campaign
def test_rows_of_another_table_keep_their_parents(open_database: OpenDatabase, server: str) -> None:
    source = open_database("sqlite")
    sink = open_database(server)
    create_shops(source)
    create_shops(sink)
    replace_rows(source, towns="(1, 'a')", shops="(1, 1, 1)", people="(1, 1), (2, 1)", sales="(1, 1)")
    read_result(source.url, sink.url)
    sink.run("CREATE TABLE notes (who int, FOREIGN KEY (who) REFERENCES people (id) ON DELETE CASCADE)")
    sink.run("INSERT INTO notes VALUES (2)")
    replace_rows(source, shops="(2, 1, 3)", people="(2, 2), (3, 2)", sales="(1, 3)")
    read_result(source.url, sink.url)
    expected = {**read_tables(source, SHOP_TABLES), "notes": [(2,)]}
    assert read_tables(sink, [*expected]) == expected
    replace_rows(source, people="(3, 2)")
    assert "notes" in str(read_result(source.url, sink.url, code=3))
    assert read_tables(sink, [*expected]) == expected


def create_trigger(sink: Session, name: str, event: str, code: str) -> None:
    if sink.url.startswith("postgresql"):
        sink.run(f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {code}; RETURN NEW; END$$")
        sink.run(f"CREATE TRIGGER {name} {event} FOR EACH ROW EXECUTE FUNCTION {name}()")
    else:
        sink.run(f"CREATE TRIGGER {name} {event} FOR EACH ROW BEGIN {code}; END")


def create_stamp(sink: Session, event: str) -> None:
    name = f"stamp_{event.lower()}"
    if "://" in sink.url:
        create_trigger(sink, name, f"BEFORE {event} ON films", "SET " * sink.url.startswith("mysql") + "NEW.seen = 0")
    else:
        create_trigger(sink, name, f"AFTER {event} ON films", "UPDATE films SET seen = 0 WHERE id = NEW.id")


@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.campaign("mariadb")
def test_triggers_change_no_copied_value_unnoticed(open_database: OpenDatabase, server: str) -> None:
    source = open_database("sqlite")
    sink = open_database(server)
    tables = ["films", "catalog"]
    for session in (source, sink):
        run_all(session, *(f"CREATE TABLE {name} (id int PRIMARY KEY, seen int)" for name in tables))
    create_stamp(sink, "INSERT")
    create_trigger(sink, "list_film", "AFTER INSERT ON films", "INSERT INTO catalog VALUES (NEW.id, 0)")
    url = log_in_as_loader(sink)
    for rows in ("(1, 5), (2, 6)", "(2, 7), (3, 8)"):
        replace_rows(source, films=rows, catalog=rows)
        assert read_result(source.url, url).warnings == []
        assert read_tables(sink, tables) == read_tables(source, tables)
    create_stamp(sink, "UPDATE")
    warning = str(read_result(source.url, url, code=3))
    assert "table films differs from its source in seen" in warning
    assert "stamp_update" in warning


def test_sequences_end_up_past_the_copied_values(open_database: OpenDatabase) -> None:
    source = open_database("sqlite")
    sink = open_database("postgresql")
    run_all(source, "CREATE TABLE t (a int PRIMARY KEY, b int, c int, d int, e int, at int)")
    run_all(sink, "CREATE SEQUENCE down INCREMENT -1", "CREATE SEQUENCE ahead START 500", "CREATE SEQUENCE one")
    sink.run(
        "CREATE TABLE t (a int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, b bigserial, c int DEFAULT nextval('down'), "
        "d int DEFAULT nextval('ahead'), e numeric DEFAULT nextval('one'), at int)"
    )
    replace_rows(source, t="(7, 20, -4, 9, 1, 1)")
    warnings = read_result(source.url, log_in_as_loader(sink, sequences="USAGE")).warnings
    assert "grant SELECT and UPDATE on the sequence" in warnings[0]
    insert = "INSERT INTO t DEFAULT VALUES RETURNING a, b, c, d, e"
    assert read_result(source.url, sink.url, "--yes").warnings == []
    assert tuple(sink.run(insert)[0]) == (8, 21, -5, 500, 2)
    replace_rows(source, t="(40, 1, -1, 600, 1, 2)")
    read_result(source.url, sink.url, "--incremental", "at", "--yes")
    assert tuple(sink.run(insert)[0]) == (41, 22, -6, 601, 3)


def test_mariadb_keeps_an_id_of_zero_and_advances_its_sequences(open_database: OpenDatabase) -> None:
    source = open_database("sqlite")
    sink = open_database("mariadb")
    run_all(source, "CREATE TABLE t (a int PRIMARY KEY, b int)", "INSERT INTO t VALUES (0, 1), (7, 20)")
    run_all(sink, "CREATE SEQUENCE s", "CREATE TABLE t (a int AUTO_INCREMENT PRIMARY KEY, b int DEFAULT nextval(s))")
    read_result(source.url, sink.url)
    sink.run("INSERT INTO t VALUES ()")
    zero, seven, (new_id, new_number) = sink.run("SELECT * FROM t ORDER BY a")
    assert (zero, seven, new_id > 7, new_number) == ((0, 1), (7, 20), True, 21)


def test_duckdb_advances_its_sequences(open_database: OpenDatabase) -> None:
    source = open_database("sqlite")
    run_all(source, "CREATE TABLE t (a int PRIMARY KEY, b int)", "INSERT INTO t VALUES (7, 20)")
    sink = Path("copy.duckdb")
    table = "CREATE TABLE t (a int PRIMARY KEY DEFAULT nextval('s'), b int DEFAULT nextval('ahead'))"
    query_file(sink, f"CREATE SEQUENCE s; CREATE SEQUENCE ahead START 500; {table}")
    read_result(source.url, str(sink))
    assert query_file(sink, "INSERT INTO t DEFAULT VALUES RETURNING a, b") == [(8, 500)]


@pytest.mark.campaign
def test_a_mirror_fills_cycles_and_partitions_and_advances_sequences(open_database: OpenDatabase) -> None:
    source = open_database("postgresql_logical")
    sink = open_database("postgresql_logical")
    tables = [*SHOP_TABLES, "bills"]
    for session in (source, sink):
        create_shops(session)
        run_all(
            session,
            "ALTER TABLE shops ALTER boss DROP NOT NULL",
            "CREATE TABLE bills (id serial PRIMARY KEY, who int) PARTITION BY RANGE (id)",
            "CREATE TABLE old_bills PARTITION OF bills FOR VALUES FROM (0) TO (5)",
            "CREATE TABLE new_bills PARTITION OF bills DEFAULT",
            "ALTER TABLE new_bills ADD FOREIGN KEY (who) REFERENCES people",
        )
    add_shop = "WITH shop AS (INSERT INTO shops VALUES ({0}, 1, {0})) INSERT INTO people VALUES ({0}, {0})"
    run_all(source, "INSERT INTO towns VALUES (1, 'a')", add_shop.format(1), "INSERT INTO bills VALUES (1, 99), (7, 1)")
    source.run("INSERT INTO sales SELECT n, 1 FROM generate_series(1, 70000) AS n")

    def wait_until_equal() -> None:
        deadline = time.monotonic() + 120
        while read_tables(sink, tables) != read_tables(source, tables):
            assert follower.poll() is None, Path("log").read_text()
            assert time.monotonic() < deadline, Path("log").read_text()
            time.sleep(0.5)

    command = [*COMMAND, source.url, log_in_as_loader(sink), "--follow"]
    with Path("log").open("w") as log, subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log) as follower:
        try:
            wait_until_equal()
            assert sink.run("SELECT nextval('bills_id_seq')")[0][0] == 8
            run_all(source, add_shop.format(2), "INSERT INTO bills VALUES (30, 2)")
            wait_until_equal()
            assert sink.run("SELECT nextval('bills_id_seq')")[0][0] == 31
        finally:
            follower.terminate()
    source.run(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = current_database()"
    )
