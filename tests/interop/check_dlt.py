"""The task of the guide to warehouses loads PostgreSQL through `examples/dlt_step.py`. A plain SELECT is the judge."""

import json
import os
import shutil
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.docs.blocks import DOCS, read_blocks
from tests.interop.downloads import install_application
from tests.node.commands.copy.conftest import COMMAND, read_result, run_copy
from tests.support.following import wait_for
from tests.support.psql import create_database, run_psql
from tests.support.servers import ROOT

SHOP = r"""
CREATE TABLE orders (id bigint PRIMARY KEY, updated_at int, "netTotal" numeric(38,10), note text, ratio float8,
    paid bool, day date, local timestamp, sold timestamptz, hour time, raw bytea, token uuid, doc jsonb, tags int[]);
INSERT INTO orders SELECT n, n, 1e27 + n / 7.0, (ARRAY['', NULL, E'"a''\\\r\n%s,ü😀', E'\uf026 1', 'NULL'])[n % 5 + 1],
    n / 7e300::float8, n % 2 = 0, date '0001-01-01' + n, '9999-12-31 23:59:59.999999', now(), '01:02:03.000004',
    '\x00ff', md5(n::text)::uuid, '{"a": [12345678901234567890.123456789]}', ARRAY[n, NULL]
    FROM generate_series(1, 300) n;
INSERT INTO orders (id, updated_at) VALUES (9223372036854775807, 0);
CREATE TABLE countries AS SELECT * FROM (VALUES ('DE'), ('DE'), ('FR')) AS codes (code)
"""
ORDERS = """SELECT (id, updated_at, {}, note, ratio, paid, day, local, sold, hour, raw, token, doc::jsonb,
    to_jsonb(tags)) FROM {}.orders ORDER BY id"""
GATE = """
CREATE TABLE gate AS SELECT 1 AS closed;
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    WHILE EXISTS (SELECT FROM public.gate) LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN NULL; END $$;
CREATE TRIGGER wait AFTER INSERT ON {} EXECUTE FUNCTION wait()
"""
WAITING = "FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
TASK = ("shop.toml", "--set", "retry.attempts=1")


@dataclass
class Route:
    shop: str
    warehouse: str

    def change_rows(self, note: str) -> None:
        later = "(SELECT max(updated_at) + 1 FROM orders)"
        run_psql(self.shop, f"UPDATE orders SET note = '{note}', updated_at = {later} WHERE id < 4")
        run_psql(self.shop, f"INSERT INTO orders (id, updated_at) VALUES ({later}, {later})")
        run_psql(self.shop, f"UPDATE countries SET code = '{note}' WHERE code <> 'DE'")

    def expect_equal_tables(self) -> None:
        for query in (ORDERS, "SELECT code FROM {1}.countries ORDER BY 1"):
            copied = run_psql(self.warehouse, query.format("net_total", "shop"))
            assert copied == run_psql(self.shop, query.format('"netTotal"', "public"))


@pytest.fixture
def route(postgresql: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Route:
    python = install_application("dlt", "dlt[parquet,postgres]==1.31.0") / "python"
    route = Route(create_database(postgresql, SHOP), create_database(postgresql, "SELECT 1"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("WAREHOUSE_URL", route.warehouse.replace("@", ":unused@"))  # dlt requires a password
    Path("step").write_text(f'#!/bin/sh\necho $$ > pid\nexec "{python}" "{ROOT}/examples/dlt_step.py" "$@"\n')
    Path("step").chmod(0o700)
    Path("node.toml").write_text(f"[exec.programs]\ndlt = {json.dumps([str(tmp_path / 'step')])}")
    task = read_blocks(DOCS / "guides/warehouses.md", "toml dlt")[-1]
    Path("shop.toml").write_text(task.replace("postgresql://me@db.example.org/shop", route.shop))
    return route


def run_step(*options: str, folder: str = "out/shop", **variables: str) -> str:
    variables |= os.environ | {"DESTINATION__CREDENTIALS": os.environ["WAREHOUSE_URL"]}
    command = ["./step", folder, "postgres", "shop", *options]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else done.stdout


def test_the_tables_follow_their_source(route: Route) -> None:
    read_result(*TASK)
    route.expect_equal_tables()
    shutil.copytree("out/shop", "stale")
    run_psql(route.shop, "ALTER TABLE orders ADD extra int DEFAULT 7")
    route.change_rows("second")
    read_result(*TASK)
    route.expect_equal_tables()
    assert run_psql(route.warehouse, "SELECT count(extra), count(DISTINCT _collect_load) FROM shop.orders") == ["4|2"]
    assert "from newer files" in run_step("--merge", "orders=id", folder="stale")
    assert "lacks the files" in run_step(COLLECT_RUN="elsewhere", COLLECT_RECORDS="1")
    assert "add --merge orders=KEY" in run_step()
    run_psql(route.shop, "DELETE FROM orders WHERE id % 2 = 0; DELETE FROM countries; ALTER TABLE orders DROP extra")
    read_result(*TASK, "--full-refresh", "--yes")
    route.expect_equal_tables()


def test_the_next_run_makes_up_for_killed_steps(route: Route) -> None:
    read_result(*TASK)
    for table in ("shop.countries", "shop_staging.orders", "shop.orders"):
        before = run_psql(route.warehouse, f"SELECT t FROM {table} t ORDER BY 1")
        route.change_rows(table)
        run_psql(route.warehouse, GATE.format(table))
        with subprocess.Popen([*COMMAND, *TASK]) as copy:
            try:
                wait_for(lambda: bool(run_psql(route.warehouse, f"SELECT 1 {WAITING}")))
                os.kill(int(Path("pid").read_text()), signal.SIGKILL)
                run_psql(route.warehouse, f"SELECT pg_terminate_backend(pid) {WAITING}")
            finally:
                run_psql(route.warehouse, "DELETE FROM gate")
        assert copy.returncode == 1
        run_psql(route.warehouse, "DROP FUNCTION wait CASCADE; DROP TABLE gate")
        assert run_psql(route.warehouse, f"SELECT t FROM {table} t ORDER BY 1") == before
    shutil.rmtree("state")
    read_result(*TASK)
    route.expect_equal_tables()


def test_a_wider_type_is_not_rounded(route: Route) -> None:
    run_psql(route.shop, 'ALTER TABLE orders ALTER "netTotal" TYPE numeric(30,1)')
    task = (*TASK, "--set", 'sink.partition=["paid"]')
    read_result(*task)
    run_psql(route.shop, 'ALTER TABLE orders ALTER "netTotal" TYPE numeric(33,4)')
    run_psql(route.shop, 'UPDATE orders SET "netTotal" = 0.1234, paid = NOT paid, updated_at = 999 WHERE id < 3')
    assert "net_total has a new type" in run_copy(*task).stderr
    run_psql(route.warehouse, "DROP TABLE shop.orders")
    read_result(*task)
    route.expect_equal_tables()


def test_a_table_that_would_differ_is_refused(route: Route) -> None:
    cases = {
        "twins": ('{"aB": 1, "a_b": 2}', "renames both aB and a_b"),
        "nul": (r'{"a": "x\u0000"}', "has a NUL character"),
        "tied": ('{"id": 1}\n{"id": 1}', "two rows with the same key"),
        "taken": ('{"id": 1}', "the step has not created"),
        "versions": ('{"id": 1, "v": 1}\n{"id": 1, "v": 3}\n{"id": 1, "v": 2}', ""),
    }
    for name, (rows, _) in cases.items():
        Path(f"{name}.jsonl").write_text(f"{rows}\n")
        read_result(f"{name}.jsonl", "out/shop/")
    run_psql(route.warehouse, "CREATE SCHEMA shop; CREATE TABLE shop.taken AS SELECT 9 AS id")
    errors = run_step("--merge", "tied=id", "--merge", "versions=id", "--cursor", "v")
    assert all(message in errors for _, message in cases.values()), errors
    assert run_psql(route.warehouse, "SELECT taken.id, v FROM shop.taken, shop.versions") == ["9|3"]
