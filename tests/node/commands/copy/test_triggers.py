"""An upsert into a table whose trigger sets a copied column is partial only if a value has really changed."""

import pytest

from tests.node.commands.copy.conftest import read_result
from tests.support.psql import create_database, run_psql

pytestmark = pytest.mark.slow
TABLE = "CREATE TABLE t (id int PRIMARY KEY, mail text, at timestamptz, price numeric(9, 2), seen timestamp(3));"
TRIGGER = """
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
        NEW.mail := lower(NEW.mail); NEW.price := abs(NEW.price); NEW.seen := NEW.seen;
        IF TG_OP = 'UPDATE' THEN NEW.at := now(); END IF;
        RETURN NEW;
    END$$;
    CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION touch()
"""


def test_an_upsert_notices_a_changed_value(postgresql: str) -> None:
    time = "'2024-01-02 03:04:05.678'"
    rows = f"INSERT INTO t VALUES (1, 'ada', {time}, 1.10, {time}), (2, NULL, NULL, NULL, NULL)"
    source = create_database(postgresql, TABLE + rows)
    copy = (source, create_database(postgresql, TABLE + TRIGGER), "--table", "t", "--write-mode", "upsert")
    for _ in range(2):
        read_result(*copy)

    run_psql(source, "UPDATE t SET mail = 'bob' WHERE id = 1")
    error = read_result(*copy, code=3).error
    assert error is not None
    assert "differs from its source in at because of a trigger" in error.message
    read_result(*copy, "--set", "expect.dismiss=changed-by-trigger")
