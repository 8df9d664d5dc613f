"""A copy that hides fields holds back new columns and tables, even if each call writes to another sink."""

from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import locate_state, read_result, run_copy
from tests.plugins.databases import query_sqlite

pytestmark = pytest.mark.slow

SHOP = Path("shop.db")
MASK = ("--set", 'transform=[{"plugin": "fields", "mask": {"email": "redact"}}]')
USERS = ("--table", "users", *MASK)


@pytest.fixture(autouse=True)
def _shop(_home):
    query_sqlite(SHOP, "CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT); INSERT INTO users VALUES (1, 'ada@x')")


def migrate():
    query_sqlite(SHOP, "ALTER TABLE users ADD email_before TEXT; UPDATE users SET email_before = email")


def read_folder(name):
    return "".join(file.read_text() for file in Path(name).rglob("*.jsonl"))


def test_a_daily_file_gets_a_new_column_only_once_it_is_accepted():
    assert read_result("shop.db", "1.csv", *USERS, "--where", "id < 10").warnings == []
    migrate()

    assert "held back: email_before" in str(read_result("shop.db", "2.csv", *USERS, "--where", "id < 20").warnings)
    assert Path("2.csv").read_text() == Path("1.csv").read_text()

    read_result("shop.db", "3.csv", *USERS, "--where", "id < 30", "--accept-new")
    assert read_result("shop.db", "4.csv", *USERS, "--where", "id < 40").warnings == []
    assert "ada@x" in Path("4.csv").read_text()


def test_masking_one_new_column_does_not_release_another():
    read_result("shop.db", "1.csv", *USERS)
    migrate()
    query_sqlite(SHOP, "ALTER TABLE users ADD phone TEXT; UPDATE users SET phone = '555'")
    both = 'transform=[{"plugin": "fields", "mask": {"email": "redact", "phone": "redact"}}]'

    assert "held back: email_before" in str(read_result("shop.db", "2.csv", "--table", "users", "--set", both).warnings)
    assert Path("2.csv").read_text().split() == ["id,email,phone", "1,***,***"]


def test_a_daily_database_gets_no_new_table_or_column():
    read_result("shop.db", "1.db", *MASK)
    migrate()
    query_sqlite(SHOP, "CREATE TABLE users_old AS SELECT id, email AS address FROM users")

    assert "'users_old' is held back" in str(read_result("shop.db", "2.db", *MASK).warnings)
    assert b"ada@x" not in Path("2.db").read_bytes()
    assert query_sqlite(Path("2.db"), "SELECT id FROM users") == [(1,)]


def test_a_daily_folder_of_targets_gets_no_new_column():
    Path("shops.txt").write_text("shop\n")
    options = (*USERS, "--targets", "shops.txt", "--format", "jsonl")
    read_result("{target.id}.db", "1/", *options)
    migrate()

    read_result("{target.id}.db", "2/", *options)
    assert read_folder("2") == read_folder("1") != ""


def test_another_source_has_its_own_first_run_and_a_damaged_record_stops_the_copy():
    read_result("shop.db", "1.csv", *USERS)
    [record] = (locate_state() / "columns").glob("*/*")
    query_sqlite(SHOP, "CREATE TABLE staff (email TEXT, desk INT); INSERT INTO staff VALUES ('bo@x', 7)")
    assert read_result("shop.db", "staff.csv", "--table", "staff", *MASK).warnings == []

    record.write_text("{")
    done = run_copy("shop.db", "2.csv", *USERS)
    assert (done.returncode, "--accept-new" in done.stderr, Path("2.csv").exists()) == (2, True, False)
