"""Sinks whose tables or publications an administrator has prepared. psql is the judge."""

import uuid

import pytest

from tests.node.copy.conftest import _home, read_result
from tests.support.psql import create_database, run_psql

__all__ = ["_home"]

pytestmark = pytest.mark.processes

NUMBERS = "CREATE TABLE t (id int); INSERT INTO t VALUES (1), (2)"


@pytest.mark.core
def test_a_policy_that_keeps_replaced_rows_fails_the_run(postgresql: str) -> None:
    """Without a policy for DELETE, the server deletes nothing and reports no error."""
    user = f"writer{uuid.uuid4().hex[:8]}"
    shop = create_database(postgresql, NUMBERS)
    reports = create_database(
        postgresql,
        f"""CREATE ROLE {user} LOGIN; CREATE TABLE t (id int); GRANT ALL ON t TO {user};
        GRANT ALL ON SCHEMA public TO {user}; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
        CREATE POLICY reads ON t FOR SELECT USING (true); CREATE POLICY adds ON t FOR INSERT WITH CHECK (true)""",
    )
    arguments = (shop, reports.replace("postgres@", f"{user}@"), "-t", "t")
    read_result(*arguments)
    run_psql(shop, "UPDATE t SET id = id + 10")
    error = read_result(*arguments, code=1).error
    assert error is not None
    assert "a policy FOR DELETE" in error.message
    assert run_psql(reports, "TABLE t ORDER BY 1") == ["1", "2"]

    run_psql(reports, "CREATE POLICY deletes ON t FOR DELETE USING (true)")
    read_result(*arguments)
    assert run_psql(reports, "TABLE t ORDER BY 1") == ["11", "12"]
