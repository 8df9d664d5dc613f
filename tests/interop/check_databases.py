"""Copies real databases with no option, and compares every value."""

import functools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.interop import oracle
from tests.interop.databases import SOURCES, Workshop, find_postgresql_program, manage_wagtail, publish_pages, run_psql
from tests.interop.downloads import run_program

pytestmark = pytest.mark.slow
SINKS = ["postgresql", "mysql", "sqlite", "duckdb", "parquet"]
OpenSource = Callable[[str], tuple[str, dict[str, oracle.Table]]]


@pytest.fixture(scope="session")
def workshop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Workshop:
    return Workshop(request, tmp_path_factory.mktemp("databases"))


@pytest.fixture(scope="session")
def open_source(workshop: Workshop) -> OpenSource:
    """Creates a source once, and returns its address and its rows."""

    @functools.cache
    def create(name: str) -> tuple[str, dict[str, oracle.Table]]:
        address = SOURCES[name](workshop)
        tables = oracle.read_tables(address)
        assert sum(map(oracle.count_rows, tables.values())) > 80
        return address, tables

    return create


def check_copy(home: Path, source: str, tables: dict[str, oracle.Table], sink: str, *options: str) -> None:
    done = subprocess.run(
        [Path(sys.executable).with_name("collect"), "copy", source, sink, *options],
        env={**os.environ, "HOME": str(home), "XDG_STATE_HOME": str(home / "state")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    print(*(line for line in done.stderr.splitlines() if sink.rstrip("/") not in line), sep="\n")
    assert done.returncode == 0, done.stderr[-1500:]
    assert not (differences := oracle.find_differences(tables, oracle.read_tables(sink))), "\n".join(differences)


@pytest.mark.parametrize("sink", SINKS)
@pytest.mark.parametrize("source", SOURCES)
def test_a_copy_equals_its_source(
    workshop: Workshop, open_source: OpenSource, tmp_path: Path, source: str, sink: str
) -> None:
    check_copy(tmp_path, *open_source(source), workshop.create_database(sink))


@pytest.mark.parametrize("source", ["zabbix", "postgis"])
def test_a_prepared_schema_is_filled(workshop: Workshop, open_source: OpenSource, tmp_path: Path, source: str) -> None:
    address, tables = open_source(source)
    sink = workshop.create_database("postgresql")
    run_psql(sink, run_program(find_postgresql_program("pg_dump"), "--schema-only", address).encode())
    check_copy(tmp_path, address, tables, sink, "--yes")


def test_wagtail_works_on_a_prepared_copy(workshop: Workshop, open_source: OpenSource, tmp_path: Path) -> None:
    """The second copy must also remove what the application has written since the first."""
    sink = workshop.create_database("postgresql")
    manage_wagtail(workshop, sink, "migrate")
    for _ in range(2):
        check_copy(tmp_path, *open_source("wagtail_on_pg"), sink, "--yes")
        publish_pages(workshop, sink)
