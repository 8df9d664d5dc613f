"""Sinks whose tables or publications an administrator has prepared. psql is the judge."""

import uuid

import pytest

from tests.node.commands.copy.conftest import ONE_BY_ONE, _home, read_result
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


@pytest.mark.parametrize(
    "options",
    [(), ("-t", "t", *ONE_BY_ONE), ("-t", "t", "--key", "id", "--set=sink.mode=upsert", "--set=sink.on_delete=delete")],
    ids=["group", "shard", "key table"],
)
def test_tables_without_a_key_work_under_a_publication_of_all_tables(postgresql: str, options: tuple[str, ...]) -> None:
    """The server refuses UPDATE and DELETE on a published table without a replica identity."""
    shop = create_database(postgresql, f"{NUMBERS}; CREATE TABLE other AS TABLE t")
    reports = create_database(postgresql, "CREATE PUBLICATION everything FOR ALL TABLES")
    read_result(shop, reports, *options)
    run_psql(shop, "DELETE FROM t WHERE id = 1")
    read_result(shop, reports, *options)
    assert run_psql(reports, "TABLE t") == ["2"]


@pytest.mark.core("routes")
@pytest.mark.parametrize(
    "action", ["INSERT INTO child VALUES (NEW.*); RETURN NULL", "RETURN NEW"], ids=["routes", "keeps"]
)
def test_rows_that_a_trigger_routes_into_a_child_are_never_doubled(postgresql: str, action: str) -> None:
    shop = create_database(postgresql, NUMBERS)
    reports = create_database(
        postgresql,
        f"""CREATE TABLE t (id int); CREATE TABLE child () INHERITS (t);
        CREATE FUNCTION route() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {action}; END';
        CREATE TRIGGER route BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION route()""",
    )
    read_result(shop, reports, "-t", "t")
    run_psql(shop, "UPDATE t SET id = id + 10")
    if "child" in action:
        assert "declarative partitioning" in str(read_result(shop, reports, "-t", "t", code=1).error)
        assert run_psql(reports, "TABLE t ORDER BY 1") == ["1", "2"]
    else:
        read_result(shop, reports, "-t", "t")
        assert run_psql(reports, "TABLE t ORDER BY 1") == ["11", "12"]
