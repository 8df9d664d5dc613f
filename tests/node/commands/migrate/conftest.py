"""Runs `collect migrate` as a process of its own, into a database whose owner is no superuser.

A `Gate` holds a migration at a chosen statement. So a test can kill it there, or write at exactly that moment.
"""

import contextlib
import os
import random
import re
import signal
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from node.commands.migrate.databases.record import MigrationReport
from tests.node.commands.cli.conftest import _short_pauses, mesh, node
from tests.node.commands.copy.conftest import COMMAND, _home, locate_state
from tests.plugins.databases import connect_session
from tests.support.psql import run_psql
from tests.support.servers import POSTGRESQL, find_program
from tests.support.waiting import block_until

__all__ = ["_home", "_short_pauses", "mesh", "node"]

SHOP = """
    CREATE SCHEMA audit;
    CREATE TABLE customers (id serial PRIMARY KEY, mail text NOT NULL UNIQUE, profile jsonb DEFAULT '{"a": [1]}');
    CREATE TABLE orders (
      id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer int NOT NULL REFERENCES customers ON DELETE CASCADE,
      total numeric(9, 2) CONSTRAINT positive CHECK (total > 0), twice numeric GENERATED ALWAYS AS (total * 2) STORED,
      at timestamptz DEFAULT clock_timestamp());
    CREATE INDEX by_customer ON orders (customer);
    CREATE TABLE audit.events (what text);
    CREATE TABLE tags (code uuid, day date, uses int, PRIMARY KEY (code, day));
    CREATE FUNCTION note_order() RETURNS trigger LANGUAGE plpgsql
      AS 'BEGIN INSERT INTO audit.events VALUES (TG_OP); RETURN NULL; END';
    CREATE TRIGGER note_order AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION note_order();
    CREATE VIEW totals AS SELECT sum(total) FROM orders;
    INSERT INTO customers (mail) SELECT md5(n::text) FROM generate_series(1, 300) AS n;
    INSERT INTO orders (customer, total) SELECT n % 300 + 1, 1 + random() * 900 FROM generate_series(1, 3000) AS n;
    INSERT INTO tags SELECT gen_random_uuid(), current_date - n, n FROM generate_series(1, 50) AS n
"""
"""`audit.events` has no key, so the log does not cover it."""
SHOP_WRITES = (
    "INSERT INTO customers (mail) VALUES (random()::text)",
    "INSERT INTO orders (customer, total) SELECT max(id), 1 + random() FROM customers",
    "UPDATE orders SET total = total + 1 WHERE id % 500 = {n} % 500",
    "UPDATE customers SET mail = random()::text WHERE id = {n} % 300",
    "UPDATE tags SET uses = uses + 1, day = day + {n} % 2 WHERE uses % 7 = 0 OR uses = {n} % 50",
    "DELETE FROM customers WHERE id = {n} % 100 + 1",
)
STEPS = {
    "prepare": "CREATE TABLE public.orders",
    "load": "CREATE TABLE .*_collect_(?!migration)",
    "stage": "CREATE TABLE .*_collect_[0-9a-f]{16}",
    "index": "CREATE INDEX by_customer",
    "compare": "CREATE TRIGGER _collect_migration_guard",
    "cut over": "FOREIGN KEY",
    "validate": "VALIDATE CONSTRAINT",
    "verdict": "DROP FUNCTION",
    "clean up": "DROP SCHEMA IF EXISTS _collect",
}
"""A statement of each step."""
READY = "Ready to cut over"


def create_sink(server: str, statements: str = "") -> str:
    """Return the URL of a new database, for its owner."""
    name = f"app{uuid.uuid4().hex[:8]}"
    run_psql(f"{server}/postgres", f"CREATE ROLE {name} LOGIN")
    run_psql(f"{server}/postgres", f"CREATE DATABASE {name} OWNER {name}")
    url = f"{server.replace('postgres@', f'{name}@')}/{name}"
    run_psql(url, statements)
    return url


def dump_database(url: str, *options: str) -> list[str]:
    """Return the lines of pg_dump in a fixed order: the structure, all rows and the values of the sequences."""
    command = [find_program("pg_dump", *map(str, POSTGRESQL)), "--no-owner", "--no-privileges", *options, url]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return sorted(line for line in lines if line and not line.startswith(("--", "\\restrict", "\\unrestrict")))


def require_no_traces(source: str) -> None:
    """Check the source's slots and this host's state. `dump_database` shows all else."""
    assert run_psql(source, "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()") == []
    assert [*locate_state().glob("migrations/*")] == []


class Migration:
    """A running command."""

    def __init__(self, arguments: Sequence[str]) -> None:
        self._log = Path(f"{uuid.uuid4().hex}.log")
        with self._log.open("w") as log, self._log.with_suffix(".out").open("w") as output:
            command = [COMMAND[0], "migrate", *arguments]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=log)

    def read_text(self) -> str:
        return self._log.read_text() + self._log.with_suffix(".out").read_text()

    def wait_for(self, condition: Callable[[], object]) -> None:
        block_until(lambda: condition() or self.process.poll() is not None, self.read_text)
        assert self.process.poll() is None, self.read_text()

    def wait_until_ready(self, count: int = 1) -> None:
        self.wait_for(lambda: self.read_text().count(READY) >= count)

    def wait_for_end(self, code: int) -> str:
        """Return all that it has printed."""
        block_until(lambda: self.process.poll() is not None, self.read_text)
        text = self.read_text()
        assert self.process.returncode == code, text
        assert "Traceback" not in text, text
        assert code == 0 or not re.search('Safe to switch|"safe to switch|The rows are equal|"rows equal', text), text
        return text

    def read_report(self, code: int) -> MigrationReport:
        self.wait_for_end(code)
        return msgspec.json.decode(self._log.with_suffix(".out").read_bytes(), type=MigrationReport)

    def kill(self) -> None:
        if self.process.poll() is None:
            os.kill(self.process.pid, signal.SIGKILL)
        self.process.wait()


@contextlib.contextmanager
def start_migration(*arguments: str) -> Iterator[Migration]:
    """Run the command during the block, and then kill it."""
    migration = Migration(arguments)
    try:
        yield migration
    finally:
        migration.kill()


def run_migration(*arguments: str, code: int = 0) -> str:
    with start_migration(*arguments) as migration:
        return migration.wait_for_end(code)


def read_report(*arguments: str, code: int = 0) -> MigrationReport:
    with start_migration(*arguments, "-o", "json") as migration:
        return migration.read_report(code)


def list_problems(report: MigrationReport) -> list[str]:
    return [problem.name for problem in report.problems]


class Gate:
    """Holds each DDL statement that matches a pattern, once the sink has the record of a migration."""

    def __init__(self, sink: str) -> None:
        self._url = re.sub(r"//\w+@", "//postgres@", sink)
        run_psql(
            self._url,
            """
            CREATE SCHEMA gate;
            CREATE FUNCTION gate.wait() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
              WHILE current_query() ~ shobj_description(
                (SELECT oid FROM pg_database WHERE datname = current_database()), 'pg_database'
              ) AND to_regclass('public._collect_migration') IS NOT NULL LOOP
                PERFORM pg_sleep(0.05);
              END LOOP;
            END $$;
            CREATE EVENT TRIGGER gate ON ddl_command_start EXECUTE FUNCTION gate.wait()
            """,
        )

    def close_at(self, pattern: str) -> None:
        run_psql(self._url, f"COMMENT ON DATABASE {self._url.rpartition('/')[2]} IS '{pattern}'")

    def open(self) -> None:
        self.close_at("")

    def is_holding(self) -> bool:
        sleepers = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
        return bool(run_psql(self._url, sleepers))

    def remove(self) -> None:
        run_psql(self._url, "DROP SCHEMA gate CASCADE")


@contextlib.contextmanager
def run_application(url: str, statements: Sequence[str]) -> Iterator[None]:
    """Keep writing during the block. `{n}` in a statement stands for a random number."""
    has_stopped = threading.Event()
    failures = []

    def write_rows() -> None:
        chance = random.Random(1)
        try:
            with connect_session(url) as session:
                while not has_stopped.wait(0.01):
                    session.run(chance.choice(statements).format(n=chance.randrange(10_000)))
        except Exception as error:  # noqa: BLE001 -- the test reports it
            failures.append(error)

    thread = threading.Thread(target=write_rows)
    thread.start()
    try:
        yield
    finally:
        has_stopped.set()
        thread.join()
    assert not failures
