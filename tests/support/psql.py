"""Creates and queries PostgreSQL databases with `psql`, and defines a table of orders for them."""

import subprocess
import uuid

from tests.support.servers import POSTGRESQL, find_program

ORDERS = """
    CREATE TABLE orders (id int PRIMARY KEY, total numeric(12, 2), note text);
    INSERT INTO orders SELECT n, (random() * 1e6)::numeric(12, 2), md5(n::text) FROM generate_series(1, 3000) n
"""
ROWS = "SELECT id || '|' || total || '|' || note FROM {} ORDER BY id"


def run_psql(url: str, statement: str) -> list[str]:
    command = [find_program("psql", *map(str, POSTGRESQL)), "-XqAt", "-v", "ON_ERROR_STOP=1", url, "-c", statement]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()


def create_database(server: str, statements: str = "") -> str:
    run_psql(f"{server}/postgres", f"CREATE DATABASE {(name := f'shop{uuid.uuid4().hex[:8]}')}")
    run_psql(f"{server}/{name}", statements)
    return f"{server}/{name}"


def set_defaults(url: str, *settings: str) -> None:
    run_psql(url, "; ".join(f"ALTER DATABASE {url.rpartition('/')[2]} SET {setting}" for setting in settings))
